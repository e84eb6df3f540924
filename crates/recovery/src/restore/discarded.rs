//! Names the period that a restore takes back, for the `diff` in its checklist.

use std::time::Duration;

use etcdr_backup::archive::{Finder, PointName, read_losses_before};
use etcdr_node::response_timeout;
use etcdr_repository::SnapshotName;
use etcdr_schemas::{ClusterId, Revision, SnapshotId};

use crate::Error;

/// The time after which a restore continues with a name that is not pinned.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The place of a restore's source in its repository.
pub(super) struct Origin {
    pub(super) pinned_name: String,
    pub(super) cluster_id: ClusterId,
    /// The snapshot that the source is, or is built from.
    pub(super) base: SnapshotId,
    pub(super) revision: Revision,
}

/// Returns the names of the source and of its cluster's last recovery point, unless the source is
/// that point.
pub(super) async fn find_period(finder: &Finder<'_>, origin: Origin) -> Option<[String; 2]> {
    let search = response_timeout(SEARCH_TIMEOUT, find_end(finder, &origin)).await;
    let end = match search {
        Ok(Ok(end)) => end?,
        // The fault must not prevent the restore. `diff` reports it, if it lasts.
        Ok(Err(_)) | Err(_) => SnapshotName::now_of(origin.cluster_id).to_string(),
    };
    Some([origin.pinned_name, end])
}

/// Returns a pinned name, because a former member that starts empty has the same cluster ID, and
/// would change the meaning of `now`. For the same reason, the period ends at an unresolved loss.
async fn find_end(finder: &Finder<'_>, origin: &Origin) -> Result<Option<String>, Error> {
    let Finder { repository, cluster, now, .. } = *finder;
    let listing = repository.list(cluster).await?;
    let latest = SnapshotName::latest_of(origin.cluster_id);
    let latest = repository.resolve_in(cluster, &listing, &latest, now).await?.id;
    let manifest = repository.listed_manifest(cluster, &listing, &latest).await?.manifest;

    for loss in read_losses_before(repository, &listing, &manifest, now).await {
        if loss.is_active && origin.base.time() <= loss.last.time() {
            return Ok((loss.revision() > origin.revision).then(|| loss.pinned_name()));
        }
    }

    let (name, revision) = match finder.find(PointName::Now, Some(origin.cluster_id)).await? {
        Some(point) => (point.pinned_name(), point.revision),
        None => (latest.to_string(), latest.revision()),
    };
    Ok((revision > origin.revision).then_some(name))
}
