//! Reads which periods of the change archive can be restored, and whether changes were deleted.

use std::time::Duration;

use etcdr_backup::archive;
use etcdr_repository::lineages::ArchivedTimeline;
use etcdr_repository::{Listing, Repository};
use etcdr_setup::trust::memory::Memory;
use etcdr_setup::trust::memory::changes::MissingChanges;
use tokio::time::Instant;

use super::SharedState;
use crate::event::{ArchiveUpdate, Event};

/// The minimum interval between checks while nothing has happened. A check runs with a listing of
/// the repository, so this selects every third listing.
const ARCHIVE_CHECK_INTERVAL: Duration = Duration::from_secs(12 * 60);

/// The result of the last check of the change archive.
#[derive(Debug, Default)]
pub(super) struct ArchiveMonitor {
    /// The time of the last check, or `None` if the next one is due.
    checked_at: Option<Instant>,
    missing_changes: Vec<MissingChanges>,
    /// The start and the end of each timeline.
    pub(super) timelines: Vec<ArchivedTimeline>,
}

impl ArchiveMonitor {
    /// Makes the next check due.
    pub(super) const fn expire(&mut self) {
        self.checked_at = None;
    }

    pub(super) fn is_due(&self) -> bool {
        self.checked_at.is_none_or(|at| at.elapsed() >= ARCHIVE_CHECK_INTERVAL)
    }

    /// Checks the archive if that is due, and returns the changes that are missing from it.
    pub(super) async fn check_if_due(
        &mut self,
        shared: &SharedState,
        repository: &Repository,
        listing: &Listing,
    ) -> &[MissingChanges] {
        if !self.is_due() && self.missing_changes.is_empty() {
            return &[];
        }

        let settings = shared.settings();
        let (cluster, memory) = (&settings.config.cluster, Memory::from_settings(&settings));
        let now = (shared.clock)();
        // The archiver makes a check due when it stores a fork.
        let may_have_forks = self.checked_at.is_none() || !shared.upkeep.forks.borrow().is_empty();
        if may_have_forks && settings.config.stream.enabled {
            match Box::pin(archive::forked_changes(repository, cluster)).await {
                Ok(forks) => drop(shared.upkeep.forks.send_replace(forks)),
                Err(error) => tracing::debug!(%error, "cannot list the forks"),
            }
        }

        match archive::archived_times_and_losses(repository, cluster, listing, &memory, now).await {
            Ok((times, timelines, missing_changes)) => {
                *self = Self { checked_at: Some(Instant::now()), missing_changes, timelines };
                if settings.config.stream.enabled {
                    shared.emit_event(&Event::Stream(ArchiveUpdate::Kept(times)));
                }
            }
            Err(error) => tracing::debug!(%error, "cannot list the change archive"),
        }
        &self.missing_changes
    }
}
