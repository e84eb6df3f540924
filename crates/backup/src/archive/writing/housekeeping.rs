//! Applies the retention policy of the change archive after each merge of segments.
//!
//! This runs beside the writer, so that slow or denied deletions never delay archiving.

use std::collections::BTreeMap;
use std::future::pending;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, Repository, SnapshotName};
use etcdr_schemas::backoff::Backoff;
use etcdr_schemas::stream::{SegmentKind, TimelineId};
use etcdr_schemas::{ClusterName, Revision};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::archiver::Archiver;
use crate::archive::graph::timeline_records::is_corrupt_or_unsigned;
use crate::archive::retention::expiration::ArchiveRetentionWindow;
use crate::archive::retention::merged::delete_merged_segments;

/// The minimum time between two attempts to prune expired changes.
const PRUNE_INTERVAL: Duration = Duration::from_secs(3600);

/// The time for which no short segment is deleted after a denial. The agent's policy may forbid it.
const DENIAL_BACKOFF: Backoff =
    Backoff { first: Duration::from_secs(900), most: Duration::from_secs(24 * 3600) };

/// The number of merges that may await their cleanup. `prune` cleans up after any others.
const MAX_QUEUED_MERGES: usize = 16;

/// A merged segment that the writer has stored.
pub(super) struct Merge {
    pub(super) repository: Repository,
    pub(super) timeline: TimelineId,
    pub(super) first: Revision,
    pub(super) last: Revision,
    pub(super) is_encrypted: bool,
    /// The first and last revision of the short segments that the writer wrote or read.
    pub(super) short_segments: BTreeMap<Revision, Revision>,
}

/// Creates the queue from a writer to [`Archiver::clean_up_after_merges`].
pub(super) fn merge_queue() -> (mpsc::Sender<Merge>, mpsc::Receiver<Merge>) {
    mpsc::channel(MAX_QUEUED_MERGES)
}

impl Archiver<'_> {
    /// Deletes the short segments of each merge once the next merge has been stored. Periodically,
    /// also places a hold on a snapshot that later changes can be applied to, and prunes expired
    /// changes. The first prune is delayed, because a host that has just started may have a wrong
    /// clock.
    pub(super) async fn clean_up_after_merges(&self, mut merges: mpsc::Receiver<Merge>) -> ! {
        let mut previous = None;
        let mut base_snapshot_held_at = None;
        let mut pruned_at = Instant::now();
        let mut denials = 0;
        let mut delete_after = Instant::now();

        loop {
            let Some(merge) = merges.recv().await else { pending().await };
            match self.hold_snapshot_if_due(&merge, base_snapshot_held_at).await {
                Ok(held_at) => base_snapshot_held_at = held_at,
                Err(error) => tracing::warn!(%error, "cannot place a hold on the newest snapshot"),
            }

            // The credentials of the previous merge may have been revoked since.
            let repository = merge.repository.clone();
            if let Some(merge) = previous.replace(merge).filter(|_| Instant::now() >= delete_after)
            {
                let merge = Merge { repository, ..merge };
                match delete_short_segments(&self.settings.config.cluster, &merge).await {
                    Ok(0) => denials = 0,
                    Ok(_) => {
                        denials += 1;
                        delete_after = Instant::now() + DENIAL_BACKOFF.pause(denials, u32::MAX);
                    }
                    Err(error) => tracing::debug!(%error, "cannot delete old segments"),
                }
            }

            if pruned_at.elapsed() >= PRUNE_INTERVAL {
                (self.prune)().await;
                pruned_at = Instant::now();
            }
        }
    }

    /// Places a hold on the newest snapshot if one is due, and returns the time of the last hold.
    async fn hold_snapshot_if_due(
        &self,
        Merge { repository, timeline, .. }: &Merge,
        held_at: Option<DateTime<Utc>>,
    ) -> Result<Option<DateTime<Utc>>, RepositoryError> {
        let config = &self.settings.config;
        let now = (self.clock)();
        let retention = ArchiveRetentionWindow::new(config.stream.keep.span(), now);
        if !retention.is_hold_due(held_at) {
            return Ok(held_at);
        }

        let latest = SnapshotName::latest_of(timeline.cluster_id);
        match repository.resolve(&config.cluster, &latest, now).await {
            Err(error) if is_corrupt_or_unsigned(&error) => {}
            newest => {
                retention.hold_snapshot(repository, &config.cluster, newest?, self.agent).await?;
            }
        }
        Ok(Some(now))
    }
}

/// Deletes the short segments that a merged segment contains, and returns the number of refusals.
async fn delete_short_segments(
    cluster: &ClusterName,
    merge: &Merge,
) -> Result<u64, RepositoryError> {
    let Merge { repository, timeline, first, last, is_encrypted, short_segments } = merge;
    // Another agent may have stored a shorter merged segment under the same key.
    let pack =
        repository.find_segment(cluster, *timeline, SegmentKind::Pack, *first, *is_encrypted);
    let Some(pack) = pack.await? else { return Ok(0) };
    delete_merged_segments(repository, (cluster, *timeline), (&pack, *last), short_segments).await
}
