//! Decides when a host needs a snapshot of its own, because no retained one has its current files.
//!
//! Agents cannot decrypt, so they compare the fingerprint in the snapshot manifests. That needs no
//! local state, and a restart causes no snapshot.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::time::Duration;

use etcdr_repository::{Error as RepositoryError, Repository};
use etcdr_schemas::{ClusterName, Sha256Digest, SnapshotId};
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::collect;
use crate::Error;

/// Only this many of the newest snapshots count, so that a recovery finds every host's files soon.
const MAX_SEARCHED_SNAPSHOTS: usize = 100;
/// How long a snapshot that was found counts as long as its manifest exists.
const SEARCH_INTERVAL: Duration = Duration::from_secs(3600);
/// Each snapshot in this period doubles the pause before the next one.
const BACKOFF_WINDOW: Duration = Duration::from_secs(24 * 3600);
const MAX_PAUSE: Duration = Duration::from_secs(6 * 3600);
const MAX_DOUBLINGS: usize = 16;

/// What an agent knows about the snapshots of its host's files.
#[derive(Debug, Default)]
pub struct Coverage {
    found: Option<Found>,
    backoff: Backoff,
    is_attempt_unconfirmed: bool,
}

/// A snapshot that has the files.
#[derive(Debug, Clone, Copy)]
struct Found {
    id: SnapshotId,
    fingerprint: Sha256Digest,
    at: Instant,
}

impl Coverage {
    /// Returns whether the caller should take a snapshot now, and counts that as an attempt.
    /// Attempts are at least `min_pause` apart.
    ///
    /// # Errors
    /// When the repository cannot be read. No snapshot is due then.
    pub async fn claim_snapshot(
        &mut self,
        repository: &Repository,
        cluster: &ClusterName,
        paths: Vec<PathBuf>,
        min_pause: Duration,
    ) -> Result<bool, Error> {
        let collected = spawn_blocking(move || collect(&paths)).await?;
        if collected.files.is_empty() {
            return Ok(false);
        }
        let fingerprint = collected.fingerprint();

        let now = Instant::now();
        let unchanged = self.found.filter(|found| found.fingerprint == fingerprint);
        if let Some(found) = unchanged
            && now - found.at < SEARCH_INTERVAL
            && repository.has_manifest(cluster, &found.id).await?
        {
            return Ok(false);
        }
        // The last snapshot did its job, so a prune that deletes it is no reason to back off.
        if unchanged.is_some() {
            self.backoff.forgive_all_but_last();
        }
        // A search reads many manifests. During a pause it runs once, to find the last attempt.
        let is_allowed = self.backoff.allows(now, min_pause);
        if !is_allowed && !self.is_attempt_unconfirmed {
            return Ok(false);
        }

        let id = find_snapshot(repository, cluster, fingerprint).await?;
        self.found = id.map(|id| Found { id, fingerprint, at: now });
        let is_due = is_allowed && id.is_none();
        if is_due {
            self.backoff.record(now);
        }
        self.is_attempt_unconfirmed = is_due;
        Ok(is_due)
    }
}

/// Returns the newest snapshot with an intact archive of these files.
async fn find_snapshot(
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

/// Limits the snapshots for files that change constantly or cannot be saved.
#[derive(Debug, Default)]
struct Backoff {
    /// The oldest first.
    attempts: VecDeque<Instant>,
}

impl Backoff {
    fn allows(&self, now: Instant, min_pause: Duration) -> bool {
        let Some(last) = self.attempts.back() else { return true };
        let recent = self.attempts.iter().filter(|at| now - **at < BACKOFF_WINDOW).count();
        let pause = min_pause.saturating_mul(1 << recent.saturating_sub(1)).min(MAX_PAUSE);
        now - *last >= pause
    }

    fn record(&mut self, now: Instant) {
        if self.attempts.len() > MAX_DOUBLINGS {
            self.attempts.pop_front();
        }
        self.attempts.push_back(now);
    }

    fn forgive_all_but_last(&mut self) {
        self.attempts.drain(..self.attempts.len().saturating_sub(1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN_PAUSE: Duration = Duration::from_secs(120);

    /// Returns the minutes at which a snapshot is allowed if one is always needed.
    fn attempts(minutes: u64, is_pruned: bool) -> Vec<u64> {
        let start = Instant::now();
        let mut backoff = Backoff::default();
        let mut allowed = Vec::new();
        for minute in 0..minutes {
            let now = start + Duration::from_secs(minute * 60);
            if is_pruned {
                backoff.forgive_all_but_last();
            }
            if backoff.allows(now, MIN_PAUSE) {
                backoff.record(now);
                allowed.push(minute);
            }
        }
        allowed
    }

    #[test]
    fn files_that_never_stay_saved_cause_few_snapshots() {
        assert_eq!(attempts(60, false), [0, 2, 6, 14, 30]);

        let month = attempts(30 * 1440, false);
        assert!((4 * 30..=10 * 30).contains(&month.len()), "{}", month.len());
    }

    #[test]
    fn pruned_files_are_saved_again_after_the_shortest_pause() {
        assert_eq!(attempts(9, true), [0, 2, 4, 6, 8]);
    }
}
