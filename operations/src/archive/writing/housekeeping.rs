//! Applies the retention of the change archive after each merge of segments.

use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, Repository, SnapshotName};
use etcdr_schemas::Revision;
use etcdr_schemas::stream::{HistoryId, SegmentKind};
use tokio::time::Instant;

use super::archiver::Archiver;
use crate::archive::reading::timeline_records::is_unusable;
use crate::archive::retention::expiration::Keep;

/// Least time between two looks at what is too old.
const PRUNE_EVERY: Duration = Duration::from_secs(3600);

/// What an agent that packs remembers of what it keeps.
#[derive(Debug)]
pub(super) struct Keeper {
    /// The revisions of the last pack: its short segments are deleted with the next one.
    packed: Option<(Revision, Revision)>,
    /// When a snapshot was held for the archive.
    held: Option<DateTime<Utc>>,
    /// When it was looked last at what is too old. Not at once: a machine that has just started may
    /// not know the time.
    looked: Instant,
}

impl Keeper {
    pub(super) fn new() -> Self {
        Self { packed: None, held: None, looked: Instant::now() }
    }

    /// Deletes the short segments of the pack before this one. From time to time, it deletes what
    /// is too old, too, and holds a snapshot that later changes can be added to.
    pub(super) async fn packed(
        &mut self,
        with: &Archiver<'_>,
        repository: &Repository,
        history: HistoryId,
        packed: (Revision, Revision),
    ) -> Result<(), RepositoryError> {
        let (config, now) = (&with.settings.config, (with.clock)());
        let cluster = &config.cluster;
        let keep = Keep::new(config.stream.keep, now);
        if keep.is_due(self.held) {
            let latest = SnapshotName::latest_of(history.cluster_id);
            match repository.resolve(cluster, &latest, now).await {
                Err(error) if is_unusable(&error) => {}
                newest => keep.hold(repository, cluster, newest?, with.agent).await?,
            }
            self.held = Some(now);
        }
        if self.looked.elapsed() >= PRUNE_EVERY {
            self.looked = Instant::now();
            (with.prune)().await;
        }
        // Last: these credentials may not be allowed to delete.
        if let Some((from, to)) = self.packed.replace(packed) {
            for one in &repository.segments_of(cluster, history, SegmentKind::Live).await? {
                if (from..=to).contains(&one.first) {
                    repository.delete_segment(one).await?;
                }
            }
        }
        Ok(())
    }
}
