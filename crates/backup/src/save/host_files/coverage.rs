//! Decides when a host needs an extra snapshot because no retained snapshot has its current files.
//!
//! Agents cannot decrypt host files, so they compare the fingerprints in the snapshot manifests.
//! This needs no local state, so restarting an agent does not trigger a snapshot.

use std::collections::VecDeque;
use std::time::Duration;

use etcdr_platform::collection::{FileSelection, collect};
use etcdr_repository::{Error as RepositoryError, Repository};
use etcdr_schemas::{ClusterName, Sha256Digest, SnapshotId};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use crate::Error;

/// The number of recent snapshots to search. Older ones are ignored, so that a recovery finds every
/// host's files quickly.
pub(super) const MAX_SEARCHED_SNAPSHOTS: usize = 100;
/// The time after which the search is repeated, even if the matching snapshot still exists.
const SNAPSHOT_SEARCH_INTERVAL: Duration = Duration::from_secs(3600);
/// Each snapshot in this period doubles the pause before the next one.
const SNAPSHOT_BACKOFF_WINDOW: Duration = Duration::from_secs(24 * 3600);
/// The maximum pause between two attempts.
const MAX_SNAPSHOT_BACKOFF: Duration = Duration::from_secs(6 * 3600);
/// The maximum number of times that the pause is doubled.
const MAX_BACKOFF_DOUBLINGS: usize = 16;

/// Tracks whether a recent snapshot contains the current files of an agent's host.
#[derive(Debug, Default)]
pub struct Coverage {
    matching_snapshot: Option<SnapshotWithHostFiles>,
    backoff: ExtraSnapshotBackoff,
    /// Whether a snapshot was requested and no search has checked its outcome yet.
    is_snapshot_unconfirmed: bool,
}

/// A snapshot that contains the host files with the given fingerprint.
#[derive(Debug, Clone, Copy)]
struct SnapshotWithHostFiles {
    id: SnapshotId,
    fingerprint: Sha256Digest,
    found_at: Instant,
}

impl Coverage {
    /// Returns `true` if the caller should take a snapshot now, and records the attempt. Attempts
    /// are at least `min_pause` apart.
    ///
    /// # Errors
    /// Fails if the repository cannot be read. No snapshot should be taken in that case.
    pub async fn claim_snapshot(
        &mut self,
        repository: &Repository,
        cluster: &ClusterName,
        selection: FileSelection,
        min_pause: Duration,
    ) -> Result<bool, Error> {
        let collected = spawn_blocking(move || collect(selection)).await?;
        if collected.files.is_empty() {
            return Ok(false);
        }
        let fingerprint = collected.fingerprint();

        let now = Instant::now();
        let unchanged =
            self.matching_snapshot.filter(|covering| covering.fingerprint == fingerprint);
        if let Some(covering) = unchanged
            && now - covering.found_at < SNAPSHOT_SEARCH_INTERVAL
            && repository.has_manifest(cluster, &covering.id).await?
        {
            return Ok(false);
        }

        // The last attempt succeeded. If a prune has deleted that snapshot, do not back off.
        if unchanged.is_some() {
            self.backoff.keep_only_last_attempt();
        }

        // A search reads many manifests, so during a pause it runs only once, to check the last
        // attempt.
        let is_allowed = self.backoff.allows_attempt(now, min_pause);
        if !is_allowed && !self.is_snapshot_unconfirmed {
            return Ok(false);
        }

        let id = find_snapshot_with_files(repository, cluster, fingerprint).await?;
        self.matching_snapshot =
            id.map(|id| SnapshotWithHostFiles { id, fingerprint, found_at: now });
        let is_due = is_allowed && id.is_none();
        if is_due {
            self.backoff.record_attempt(now);
        }
        self.is_snapshot_unconfirmed = is_due;
        Ok(is_due)
    }
}

/// Returns the newest snapshot that has an intact host file archive with this fingerprint.
async fn find_snapshot_with_files(
    repository: &Repository,
    cluster: &ClusterName,
    fingerprint: Sha256Digest,
) -> Result<Option<SnapshotId>, RepositoryError> {
    let has_files = async |id| {
        let manifest = repository.manifest(cluster, &id).await?.manifest;
        let matches =
            manifest.files.as_ref().is_some_and(|files| files.fingerprint == Some(fingerprint));
        Ok::<_, RepositoryError>(
            matches && repository.sealed_host_files(&manifest).await?.is_some(),
        )
    };

    for id in repository.list(cluster).await?.ids.into_iter().take(MAX_SEARCHED_SNAPSHOTS) {
        match has_files(id).await {
            Ok(true) => return Ok(Some(id)),
            Err(error) if error.store_fault().is_some() => return Err(error),
            // A snapshot that is corrupt, untrusted or just deleted does not count.
            Ok(false) | Err(_) => {}
        }
    }
    Ok(None)
}

/// An exponential backoff that limits extra snapshots when files change constantly or cannot be
/// saved.
#[derive(Debug, Default)]
struct ExtraSnapshotBackoff {
    /// The times of recent attempts, oldest first.
    attempts: VecDeque<Instant>,
}

impl ExtraSnapshotBackoff {
    fn allows_attempt(&self, now: Instant, min_pause: Duration) -> bool {
        let Some(last) = self.attempts.back() else { return true };
        let recent =
            self.attempts.iter().filter(|time| now - **time < SNAPSHOT_BACKOFF_WINDOW).count();
        let pause =
            min_pause.saturating_mul(1 << recent.saturating_sub(1)).min(MAX_SNAPSHOT_BACKOFF);
        now - *last >= pause
    }

    fn record_attempt(&mut self, now: Instant) {
        if self.attempts.len() > MAX_BACKOFF_DOUBLINGS {
            self.attempts.pop_front();
        }
        self.attempts.push_back(now);
    }

    fn keep_only_last_attempt(&mut self) {
        self.attempts.drain(..self.attempts.len().saturating_sub(1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN_PAUSE: Duration = Duration::from_secs(120);

    /// Returns the minutes at which a snapshot is allowed if one is always needed.
    fn attempt_minutes(minutes: u64, is_pruned: bool) -> Vec<u64> {
        let start = Instant::now();
        let mut backoff = ExtraSnapshotBackoff::default();
        let mut allowed = Vec::new();
        for minute in 0..minutes {
            let now = start + Duration::from_secs(minute * 60);
            if is_pruned {
                backoff.keep_only_last_attempt();
            }
            if backoff.allows_attempt(now, MIN_PAUSE) {
                backoff.record_attempt(now);
                allowed.push(minute);
            }
        }
        allowed
    }

    #[test]
    fn repeated_failures_back_off_exponentially() {
        assert_eq!(attempt_minutes(60, false), [0, 2, 6, 14, 30]);

        let month = attempt_minutes(30 * 1440, false);
        assert!((4 * 30..=10 * 30).contains(&month.len()), "{}", month.len());
    }

    #[test]
    fn pruned_files_are_saved_again_after_the_shortest_pause() {
        assert_eq!(attempt_minutes(9, true), [0, 2, 4, 6, 8]);
    }
}
