//! Applies the retention policy of the change archive after each merge of segments.

use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, Repository, SnapshotName};
use etcdr_schemas::Revision;
use etcdr_schemas::stream::{HistoryId, SegmentKind};
use tokio::time::Instant;

use super::archiver::Archiver;
use crate::archive::reading::timeline_records::is_corrupt_or_unsigned;
use crate::archive::retention::expiration::ArchiveRetentionWindow;

/// The minimum time between two attempts to prune expired changes.
const PRUNE_INTERVAL: Duration = Duration::from_secs(3600);

/// The retention state of the agent that merges segments.
#[derive(Debug)]
pub(super) struct ArchiveRetention {
    /// The revision range of the previous merged segment. Its short segments are deleted after the
    /// next merge.
    previous_merged_range: Option<(Revision, Revision)>,
    /// The time at which a hold was last placed on a base snapshot.
    base_snapshot_held_at: Option<DateTime<Utc>>,
    /// The time of the last prune, initially the time of creation. The first prune is delayed
    /// because the clock of a host that has just started may be wrong.
    last_prune_at: Instant,
}

impl ArchiveRetention {
    pub(super) fn new() -> Self {
        Self {
            previous_merged_range: None,
            base_snapshot_held_at: None,
            last_prune_at: Instant::now(),
        }
    }

    /// Deletes the short segments that the previous merge replaced. Periodically, also prunes
    /// expired changes and places a hold on a snapshot that later changes can be applied to.
    pub(super) async fn run_after_merge(
        &mut self,
        archiver: &Archiver<'_>,
        repository: &Repository,
        history: HistoryId,
        merged_range: (Revision, Revision),
    ) -> Result<(), RepositoryError> {
        let config = &archiver.settings.config;
        let now = (archiver.clock)();
        let cluster = &config.cluster;

        let retention = ArchiveRetentionWindow::new(config.stream.keep, now);
        if retention.is_hold_due(self.base_snapshot_held_at) {
            let latest = SnapshotName::latest_of(history.cluster_id);
            match repository.resolve(cluster, &latest, now).await {
                Err(error) if is_corrupt_or_unsigned(&error) => {}
                newest => {
                    retention.hold_snapshot(repository, cluster, newest?, archiver.agent).await?;
                }
            }
            self.base_snapshot_held_at = Some(now);
        }

        if self.last_prune_at.elapsed() >= PRUNE_INTERVAL {
            self.last_prune_at = Instant::now();
            (archiver.prune)().await;
        }

        // Delete last, because these credentials may lack the delete permission.
        if let Some((from, to)) = self.previous_merged_range.replace(merged_range) {
            for segment in &repository.segments_of(cluster, history, SegmentKind::Live).await? {
                if (from..=to).contains(&segment.first) {
                    repository.delete_segment(segment).await?;
                }
            }
        }
        Ok(())
    }
}
