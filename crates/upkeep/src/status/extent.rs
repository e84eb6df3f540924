//! Determines how far back a cluster's snapshots reach, and how much space its other objects take.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use etcdr_repository::{ClusterObjects, ListingScope, StoreWatch, VerificationStatus, layout};
use etcdr_schemas::{ClusterName, SnapshotId};
use etcdr_setup::settings::Settings;

use crate::Error;

/// The number of objects that one listing request returns.
const OBJECTS_PER_REQUEST: u64 = 1000;
/// The time until the next measurement, for each request that the last one took.
const DELAY_PER_REQUEST: Duration = Duration::from_secs(15 * 60);
/// The maximum time between two measurements.
const MAX_DELAY: Duration = Duration::from_secs(86_400);

/// The size of a cluster's objects other than snapshot data.
#[derive(Debug, Clone, Copy)]
pub struct OtherSize {
    /// The size in bytes.
    pub bytes: u64,
    /// The time until the next measurement, which keeps a large archive from costing more requests.
    pub valid_for: Duration,
}

/// Measures the change archive and the metadata. This lists all of the cluster's objects.
///
/// # Errors
/// Fails if the repository cannot be listed.
pub async fn measure_other_size(settings: &Settings) -> Result<OtherSize, Error> {
    // A long listing must not count as an outage of the storage backend.
    let settings = Settings { watch: StoreWatch::default(), ..settings.clone() };
    let repository = settings.open().await?;
    let objects =
        repository.list_objects(&settings.config.cluster, ListingScope::Everything).await?;

    let images = objects.image_bytes();
    let requests = u32::try_from(objects.count / OBJECTS_PER_REQUEST + 1).unwrap_or(u32::MAX);
    Ok(OtherSize {
        bytes: objects.bytes.saturating_sub(images.listed).saturating_sub(images.unlisted),
        valid_for: DELAY_PER_REQUEST.saturating_mul(requests).min(MAX_DELAY),
    })
}

/// Returns the oldest snapshot that has its data and any required signature, and that no audit has
/// found to be corrupt.
#[must_use]
pub fn find_oldest_snapshot(
    cluster: &ClusterName,
    objects: &ClusterObjects,
    audited: &BTreeMap<SnapshotId, VerificationStatus>,
    requires_signature: bool,
) -> Option<SnapshotId> {
    let keys = objects.images.keys();
    let with_data: BTreeSet<_> = keys.filter_map(|key| layout::parse_image_id(key)).collect();
    let is_usable = |id: &&SnapshotId| {
        let staging_key = || layout::staging(cluster, id.time(), id.nonce());
        (with_data.contains(id) || objects.images.contains_key(staging_key().as_ref()))
            && (!requires_signature || objects.signatures.contains_key(id))
            && audited.get(id) != Some(&VerificationStatus::Damaged)
    };
    objects.ids.iter().filter(is_usable).min().copied()
}

#[cfg(test)]
mod tests {
    use chrono::DateTime;
    use etcdr_repository::StoredObject;
    use etcdr_schemas::Revision;

    use super::*;

    #[test]
    fn oldest_snapshot_has_data_and_a_signature_and_is_not_corrupt() {
        let id = |n| SnapshotId::new(DateTime::from_timestamp(n, 0).unwrap(), Revision(n), 1);
        let object = StoredObject { size: 1, modified: DateTime::UNIX_EPOCH };
        let cluster = ClusterName::default();
        let mut objects =
            ClusterObjects { ids: [5, 4, 3, 2, 1].map(id).into(), ..Default::default() };
        for n in [2, 3, 5] {
            objects.images.insert(format!("default/images/{}.db", id(n)).into(), object);
        }
        objects.images.insert(layout::staging(&cluster, id(4).time(), 1).as_ref().into(), object);
        objects.signatures.extend([1, 2, 4, 5].map(|n| (id(n), object)));
        let audited = BTreeMap::from([(id(2), VerificationStatus::Damaged)]);

        assert_eq!(find_oldest_snapshot(&cluster, &objects, &audited, false), Some(id(3)));
        assert_eq!(find_oldest_snapshot(&cluster, &objects, &audited, true), Some(id(4)));
    }
}
