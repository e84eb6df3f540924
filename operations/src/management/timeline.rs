//! Lists the periods of a cluster that can be restored.

use chrono::{DateTime, Utc};
use etcdr_repository::Repository;
use etcdr_schemas::report::{SnapshotSummary, TimelinePeriod};

use crate::management::list;
use crate::setup::settings::Settings;
use crate::setup::trust::memory::Memory;
use crate::{Error, archive};

/// Returns the restorable periods, oldest first, and the snapshots, newest first.
///
/// # Errors
/// Fails if the repository or a public key cannot be read.
pub async fn read(
    settings: &Settings,
    repository: &Repository,
    now: DateTime<Utc>,
) -> Result<(Vec<TimelinePeriod>, Vec<SnapshotSummary>), Error> {
    let cluster = &settings.config.cluster;
    let keys = settings.drill_public_keys()?;
    let listed =
        list::snapshots(repository, cluster, &Memory::from_settings(settings), &keys, now).await?;
    let histories = archive::survey(repository, cluster).await?;

    let snapshots = listed.list.snapshots;
    Ok((archive::timeline(&snapshots, &histories), snapshots))
}
