//! Detects the deletion or modification of the latest snapshots that this host has seen.
//!
//! The manifest chain reveals a gap in the middle, but only a local record can reveal that its end
//! is missing. [`changes`] does the same for the change archive.

use std::fmt;
use std::path::PathBuf;

use changes::MissingChanges;
use chrono::{DateTime, Utc};
use etcdr_repository::{
    Candidate, Error, Listing, LoadedManifest, RecentSnapshots, Repository, SnapshotTime,
    StoreFault,
};
use etcdr_schemas::manifest::{ImageKind, Manifest};
use etcdr_schemas::units::Span;
use etcdr_schemas::{
    ClusterId, ClusterName, Notice, NoticeKind, Sha256Digest, SnapshotId, Subcommand, message,
};

use crate::settings::Settings;
use crate::state::{SeenSnapshot, StateFolder};

pub mod changes;

/// The maximum number of manifest batches to read when searching for a snapshot that is newer than
/// a missing one.
const MAX_MANIFEST_BATCHES: usize = 8;

/// A problem with the latest snapshot that this host has seen, or with the archived changes after a
/// snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Missing {
    /// The affected snapshot or, for missing changes, the base snapshot of their timeline.
    pub id: SnapshotId,
    /// The ID of the snapshot's etcd cluster.
    pub cluster_id: Option<ClusterId>,
    /// The kind of problem.
    pub fault: Fault,
    /// The latest snapshot of the same etcd cluster that currently exists, if any. Always `None`
    /// for missing changes.
    pub now: Option<SnapshotId>,
}

/// The kind of problem with a previously seen snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The snapshot no longer exists.
    Gone,
    /// The manifest has been modified.
    Changed,
    /// The manifest is no longer trusted or readable.
    Unusable,
    /// The snapshot exists, but is not in the listing. Listings on some storage backends lag by a
    /// few seconds.
    Unlisted,
    /// Archived changes after the snapshot are missing. The snapshot itself may still exist.
    Changes(MissingChanges),
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.notice().text.to_string())
    }
}

impl Missing {
    /// Returns the warning about this snapshot.
    #[must_use]
    pub fn notice(&self) -> Notice {
        let description = match self.fault {
            Fault::Gone => "is missing",
            Fault::Changed => "has a modified manifest",
            Fault::Unusable => "has an untrusted or unusable manifest",
            Fault::Unlisted => {
                "exists, but is not in the storage backend's listing yet: run the command again in \
                 a minute"
            }
            Fault::Changes(changes) => return changes.notice(),
        };
        let problem = format!("{}, the latest snapshot seen by this host, {description}", self.id);
        if self.fault == Fault::Unlisted {
            return NoticeKind::SnapshotUnlisted.with(problem);
        }

        let newest = match self.now {
            Some(current) => format!("; the latest is now the older snapshot {current}"),
            None => "; no snapshot of its etcd cluster remains".to_owned(),
        };
        NoticeKind::SnapshotsMissing.with(message![
            problem,
            newest,
            ". If this was intended, accept it on this host with ",
            Subcommand::RepositoryAccept.args(["--missing"]).value(self.id),
            ". Otherwise, recover the snapshot using bucket versioning \
             (docs/how-to/recover-old-versions.md), and check who has delete permission"
        ])
    }
}

/// The current state of a previously seen snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SeenSnapshotState {
    Unchanged,
    Fault(Fault),
}

/// Returns the problem to report for a previously seen snapshot. If a newer snapshot exists, the
/// old one is assumed to have been pruned, and nothing is reported.
fn seen_snapshot_problem(
    seen: &SeenSnapshot,
    state: SeenSnapshotState,
    newest: Option<SnapshotId>,
) -> Option<Missing> {
    let SeenSnapshotState::Fault(fault) = state else { return None };

    // Compare only the times, because random nonces do not order snapshots from the same second.
    let is_superseded = newest.is_some_and(|id| id != seen.id && id.time() >= seen.id.time());
    (!is_superseded).then_some(Missing {
        id: seen.id,
        cluster_id: seen.cluster_id,
        fault,
        now: newest,
    })
}

/// This host's record of the snapshots, holds and archived changes that it has seen in a
/// repository.
///
/// No operation depends on this record, so failures to read or write it are only logged.
#[derive(Debug, Clone, Default)]
pub struct Memory {
    state_folder: Option<StateFolder>,
    /// That directory, and the one of an agent on this host.
    host_state: Vec<StateFolder>,
    /// The retention period of the change archive.
    archive_retention: Span,
}

impl Memory {
    /// Opens the record for the repository that `settings` selects.
    #[must_use]
    pub fn from_settings(settings: &Settings) -> Self {
        let folder = settings.state().unwrap_or_else(|error| {
            tracing::debug!(%error, "no state directory is available");
            None
        });
        Self {
            state_folder: folder,
            host_state: settings.host_state(),
            archive_retention: settings.config.stream.keep.span(),
        }
    }

    /// Returns the directories in which an agent on this host may have spooled changes.
    pub fn spool_dirs(&self, cluster: &ClusterName) -> Vec<PathBuf> {
        self.host_state.iter().map(|folder| folder.stream(cluster)).collect()
    }

    /// Records the latest of `snapshots` for each etcd cluster.
    ///
    /// Imported snapshots are ignored. So are snapshots dated in the future, because one wrong
    /// clock would otherwise hide all later snapshots.
    pub fn note<'a>(
        &self,
        snapshots: impl IntoIterator<Item = &'a LoadedManifest>,
        now: DateTime<Utc>,
    ) {
        let to_entry =
            |loaded: &LoadedManifest| to_seen_snapshot(&loaded.manifest, loaded.sha256, now);
        self.record_seen_snapshots(snapshots.into_iter().filter_map(to_entry).collect());
    }

    /// Records snapshots that this host has just saved.
    pub fn saved<'a>(&self, manifests: impl IntoIterator<Item = &'a Manifest>, now: DateTime<Utc>) {
        let entries = manifests.into_iter().filter_map(|manifest| {
            // This serialization is identical to the stored manifest.
            let sha256 = Sha256Digest::of(&manifest.to_json().ok()?);
            to_seen_snapshot(manifest, sha256, now)
        });
        self.record_seen_snapshots(entries.collect());
    }

    fn record_seen_snapshots(&self, snapshots: Vec<SeenSnapshot>) {
        self.update_seen_snapshots(|seen| {
            let mut is_changed = false;
            for snapshot in snapshots {
                is_changed |= seen.note(snapshot);
            }
            is_changed
        });
    }

    /// Removes the records of snapshots that this host deletes deliberately.
    pub fn forget(&self, ids: &[SnapshotId]) {
        self.update_seen_snapshots(|seen| seen.forget(ids));
    }

    /// Reads the recorded snapshots and holds. Logs a failure and returns an empty record.
    pub fn read_seen_snapshots(&self) -> crate::state::SeenSnapshots {
        let seen =
            self.state_folder.as_ref().map(StateFolder::seen).transpose().unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot read the snapshot records in the local state");
                None
            });
        seen.unwrap_or_default()
    }

    /// Applies `update` to the recorded snapshots and holds, and writes them if it returns `true`.
    /// Failures are logged.
    pub(super) fn update_seen_snapshots(
        &self,
        update: impl FnOnce(&mut crate::state::SeenSnapshots) -> bool,
    ) {
        let Some(folder) = &self.state_folder else { return };
        if let Err(error) = folder.change_seen(update) {
            tracing::debug!(%error, "cannot write the snapshot records to the local state");
        }
    }

    /// Accepts the loss of snapshot `id` and of the archived changes after it, so that they are no
    /// longer reported. Returns `false` if neither was recorded.
    ///
    /// # Errors
    /// Fails if the local state cannot be read or written.
    pub fn accept(&self, id: &SnapshotId) -> std::io::Result<bool> {
        let Some(folder) = &self.state_folder else { return Ok(false) };

        let mut was_recorded = false;
        folder.change_seen(|seen| {
            was_recorded = seen.forget(&[*id]);
            was_recorded
        })?;
        Ok(self.accept_lost_changes(id)? || was_recorded)
    }

    /// Returns the snapshots and archived changes of `cluster` that this host has seen, but that
    /// are now missing or modified.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the storage backend is unreachable.
    pub async fn missing(
        &self,
        repository: &Repository,
        cluster: &ClusterName,
        listing: &Listing,
        now: DateTime<Utc>,
    ) -> Result<Vec<Missing>, Error> {
        let mut missing = self.missing_snapshots(repository, cluster, listing, now).await?;
        let changes = self.missing_changes_if_readable(repository, cluster, listing, now).await;
        missing.extend(changes.into_iter().map(Missing::from));
        Ok(missing)
    }

    /// Like [`Memory::missing`], but ignores the change archive.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the storage backend is unreachable.
    pub async fn missing_snapshots(
        &self,
        repository: &Repository,
        cluster: &ClusterName,
        listing: &Listing,
        now: DateTime<Utc>,
    ) -> Result<Vec<Missing>, Error> {
        let seen = self.read_seen_snapshots();
        let mut missing = Vec::new();
        let mut recent = RecentSnapshots::new(repository, cluster, listing, now);

        for snapshot in seen.for_cluster(cluster) {
            let state = check_seen_snapshot(repository, listing, snapshot).await?;
            let newest = match state {
                SeenSnapshotState::Unchanged => None,
                SeenSnapshotState::Fault(_) => {
                    find_newest_trusted_snapshot(&mut recent, snapshot.cluster_id).await?
                }
            };
            missing.extend(seen_snapshot_problem(snapshot, state, newest));
        }
        Ok(missing)
    }
}

/// Creates the local state entry for a manifest. Returns `None` for a snapshot that was imported or
/// is dated in the future.
fn to_seen_snapshot(
    manifest: &Manifest,
    sha256: Sha256Digest,
    now: DateTime<Utc>,
) -> Option<SeenSnapshot> {
    let has_valid_time =
        matches!(SnapshotTime::saved(&manifest.id, None, now), SnapshotTime::At(_));
    (has_valid_time && manifest.kind == ImageKind::Full).then(|| SeenSnapshot {
        cluster: manifest.cluster.clone(),
        cluster_id: manifest.cluster_id,
        id: manifest.id,
        manifest_sha256: sha256,
        seen_at: now,
    })
}

/// Compares a previously seen snapshot with its current manifest and the listing.
async fn check_seen_snapshot(
    repository: &Repository,
    listing: &Listing,
    snapshot: &SeenSnapshot,
) -> Result<SeenSnapshotState, Error> {
    let is_listed = listing.ids.contains(&snapshot.id);
    Ok(match repository.manifest(&snapshot.cluster, &snapshot.id).await {
        Ok(loaded) if loaded.sha256 == snapshot.manifest_sha256 => {
            if is_listed {
                SeenSnapshotState::Unchanged
            } else {
                SeenSnapshotState::Fault(Fault::Unlisted)
            }
        }
        Ok(_) => SeenSnapshotState::Fault(Fault::Changed),
        Err(Error::UnknownSnapshot { .. }) => SeenSnapshotState::Fault(Fault::Gone),
        Err(error) if error.store_fault().is_some_and(StoreFault::is_transient) => {
            return Err(error);
        }
        Err(_) => SeenSnapshotState::Fault(Fault::Unusable),
    })
}

/// Returns the newest trusted snapshot that was taken from the etcd cluster `cluster_id`, ignoring
/// imported snapshots.
async fn find_newest_trusted_snapshot(
    recent: &mut RecentSnapshots<'_>,
    cluster_id: Option<ClusterId>,
) -> Result<Option<SnapshotId>, Error> {
    for _ in 0..MAX_MANIFEST_BATCHES {
        let is_eligible = |candidate: &Candidate| {
            !candidate.imported
                && candidate.cluster_id == cluster_id
                && candidate.taken.time().is_some()
        };
        let newest_id = etcdr_repository::newest::last_dated(&recent.candidates(), is_eligible)
            .map(|candidate| candidate.id);
        if newest_id.is_some() || !recent.load_next_window().await? {
            return Ok(newest_id);
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::Revision;

    use super::*;

    fn id(second: i64, nonce: u32) -> SnapshotId {
        SnapshotId::new(DateTime::from_timestamp(second, 0).unwrap(), Revision(1), nonce)
    }

    #[test]
    fn missing_snapshot_is_reported_unless_a_newer_one_exists() {
        let seen = SeenSnapshot {
            cluster: ClusterName::default(),
            cluster_id: None,
            id: id(100, 1),
            manifest_sha256: Sha256Digest::of(b"x"),
            seen_at: DateTime::UNIX_EPOCH,
        };
        let gone = SeenSnapshotState::Fault(Fault::Gone);
        let changed = SeenSnapshotState::Fault(Fault::Changed);
        let unusable = SeenSnapshotState::Fault(Fault::Unusable);
        let unlisted = SeenSnapshotState::Fault(Fault::Unlisted);

        // The snapshot's state, the newest trusted snapshot, and whether a problem is reported.
        let cases = [
            (SeenSnapshotState::Unchanged, Some(id(100, 1)), false),
            (SeenSnapshotState::Unchanged, None, false),
            (gone, None, true),
            (gone, Some(id(99, 2)), true),
            (gone, Some(id(100, 2)), false),
            (gone, Some(id(101, 2)), false),
            (changed, Some(id(100, 1)), true),
            (changed, Some(id(101, 2)), false),
            (unusable, Some(id(99, 2)), true),
            (unusable, Some(id(101, 2)), false),
            (unlisted, Some(id(99, 2)), true),
            (unlisted, Some(id(101, 2)), false),
        ];

        for (index, (state, newest, is_reported)) in cases.into_iter().enumerate() {
            let problem = seen_snapshot_problem(&seen, state, newest);
            assert_eq!(problem.is_some(), is_reported, "row {index}");
            if let Some(problem) = problem {
                let advice = if state == unlisted { "in a minute" } else { "--missing" };
                assert!(problem.to_string().contains(advice), "{problem}");
            }
        }
    }
}
