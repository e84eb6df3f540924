//! Whether the newest snapshots that this machine has seen are still there, and the changes between
//! them ([`changes`]). The chain of manifests shows a gap in the middle; a missing end shows only
//! to whoever remembers it.

use std::fmt;

use chrono::{DateTime, Utc};
use etcdr_repository::{
    Candidate, Error, Listing, LoadedManifest, Recent, Repository, StoreFault, Taken,
};
use etcdr_schemas::manifest::{ImageKind, Manifest};
use etcdr_schemas::units::Span;
use etcdr_schemas::{
    ClusterId, ClusterName, Notice, NoticeKind, Sha256Digest, SnapshotId, Subcommand, message,
};

use crate::setup::settings::Settings;
use crate::setup::state::{SeenSnapshot, StateFolder};
use changes::MissingChanges;

pub mod changes;

/// Windows of manifests that are read to find something newer than what is gone.
const MAX_WINDOWS: usize = 8;

/// A snapshot that this machine has seen as the newest, or changes after one, where that is not
/// what it was.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Missing {
    /// The snapshot, or the one that its changes followed.
    pub id: SnapshotId,
    /// The etcd cluster that it was of.
    pub cluster_id: Option<ClusterId>,
    /// What is wrong with it.
    pub fault: Fault,
    /// The newest of that cluster that is there now.
    pub now: Option<SnapshotId>,
}

/// What is wrong with a snapshot that was seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// It is gone.
    Gone,
    /// Its manifest has other bytes.
    Changed,
    /// Its manifest cannot be believed any more.
    Unusable,
    /// It is there, and the store's listing does not show it: some are late by seconds.
    Unlisted,
    /// It may be there, and archived changes after it are gone.
    Changes(MissingChanges),
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.notice().text)
    }
}

impl Missing {
    /// Returns the warning about this snapshot.
    #[must_use]
    pub fn notice(&self) -> Notice {
        let what = match self.fault {
            Fault::Gone => "is missing",
            Fault::Changed => "has a modified manifest",
            Fault::Unusable => "has an untrusted or unusable manifest",
            Fault::Unlisted => {
                "exists, but is not in the storage backend's listing yet: run the command again in \
                 a minute"
            }
            Fault::Changes(gone) => return gone.notice(),
        };
        let problem = format!("{}, the latest snapshot seen by this host, {what}", self.id);
        if self.fault == Fault::Unlisted {
            return NoticeKind::SnapshotUnlisted.with(problem);
        }

        let newest = match self.now {
            Some(now) => format!("; the latest is now the older snapshot {now}"),
            None => "; no snapshot of its etcd cluster remains".to_owned(),
        };
        NoticeKind::SnapshotsMissing.with(message![
            problem,
            newest,
            ". If this was intended, accept it on this host with ",
            Subcommand::RepositoryAccept.args(["--missing"]).value(self.id),
            ". Otherwise, recover the snapshot using bucket versioning, and check who has delete \
             permission"
        ])
    }
}

/// What a listing has of a snapshot that was seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Found {
    Same,
    Fault(Fault),
}

/// Judges one snapshot that was seen. What is gone was pruned, where something newer is there.
fn judge(seen: &SeenSnapshot, found: Found, newest: Option<SnapshotId>) -> Option<Missing> {
    let Found::Fault(fault) = found else { return None };
    // By the second: of two of one second the ids do not show which is newer.
    let newer = newest.is_some_and(|now| now != seen.id && now.time() >= seen.id.time());
    let (id, cluster_id) = (seen.id, seen.cluster_id);
    (!newer).then_some(Missing { id, cluster_id, fault, now: newest })
}

/// What this machine has seen of a repository. Nothing depends on it: what cannot be read or
/// written is logged.
#[derive(Debug, Clone, Default)]
pub struct Memory {
    folder: Option<StateFolder>,
    /// How long changes are kept.
    keep: Span,
}

impl Memory {
    /// That of the repository of the settings.
    #[must_use]
    pub fn of(settings: &Settings) -> Self {
        let folder = settings.state().unwrap_or_else(|error| {
            tracing::debug!(%error, "no state directory is available");
            None
        });
        Self { folder, keep: settings.config.stream.keep }
    }

    /// Notes snapshots that were read: the newest captured ones of each lineage are remembered.
    /// What is dated ahead is not, or one wrong clock would hide all that follows.
    pub fn note<'a>(
        &self,
        snapshots: impl IntoIterator<Item = &'a LoadedManifest>,
        now: DateTime<Utc>,
    ) {
        let seen = |one: &LoadedManifest| seen(&one.manifest, one.sha256, now);
        self.note_all(snapshots.into_iter().filter_map(seen).collect());
    }

    /// Notes snapshots that were saved from here.
    pub fn saved<'a>(&self, manifests: impl IntoIterator<Item = &'a Manifest>, now: DateTime<Utc>) {
        let saved = manifests.into_iter().filter_map(|manifest| {
            // What was written, byte by byte.
            let sha256 = Sha256Digest::of(&manifest.to_json().ok()?);
            seen(manifest, sha256, now)
        });
        self.note_all(saved.collect());
    }

    fn note_all(&self, all: Vec<SeenSnapshot>) {
        self.change(|seen| all.into_iter().fold(false, |changed, one| seen.note(one) | changed));
    }

    /// Forgets snapshots that are deleted on purpose, here.
    pub fn forget(&self, ids: &[SnapshotId]) {
        self.change(|seen| seen.forget(ids));
    }

    pub(super) fn seen(&self) -> crate::setup::state::Seen {
        let seen =
            self.folder.as_ref().map(StateFolder::seen).transpose().unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot read the snapshot records in the local state");
                None
            });
        seen.unwrap_or_default()
    }

    pub(super) fn change(&self, change: impl FnOnce(&mut crate::setup::state::Seen) -> bool) {
        let Some(folder) = &self.folder else { return };
        if let Err(error) = folder.change_seen(change) {
            tracing::debug!(%error, "cannot write the snapshot records to the local state");
        }
    }

    /// Forgets a snapshot that is missing, and changes that are missing after it; `false` when
    /// neither was known.
    ///
    /// # Errors
    /// When what is known cannot be read or written.
    pub fn accept(&self, id: &SnapshotId) -> std::io::Result<bool> {
        let Some(folder) = &self.folder else { return Ok(false) };
        let mut known = false;
        folder.change_seen(|seen| {
            known = seen.forget(&[*id]);
            known
        })?;
        Ok(self.accept_changes(id)? || known)
    }

    /// What this machine has seen of a cluster and is not there any more.
    ///
    /// # Errors
    /// [`Error::Store`] when the store does not answer.
    pub async fn missing(
        &self,
        repository: &Repository,
        cluster: &ClusterName,
        listing: &Listing,
        now: DateTime<Utc>,
    ) -> Result<Vec<Missing>, Error> {
        let seen = self.seen();
        let mut missing = Vec::new();
        let mut recent = Recent::of(repository, cluster, listing, now);
        for one in seen.of(cluster) {
            let found = look(repository, listing, one).await?;
            let newest = match found {
                Found::Same => None,
                Found::Fault(_) => newest_of(&mut recent, one.cluster_id).await?,
            };
            missing.extend(judge(one, found, newest));
        }
        let gone = self.missing_changes(repository, cluster, now).await?;
        missing.extend(gone.into_iter().map(|gone| Missing {
            id: gone.base,
            cluster_id: Some(gone.history.cluster_id),
            fault: Fault::Changes(gone),
            now: None,
        }));
        Ok(missing)
    }
}

fn seen(manifest: &Manifest, sha256: Sha256Digest, now: DateTime<Utc>) -> Option<SeenSnapshot> {
    let dated = matches!(Taken::captured(&manifest.id, None, now), Taken::At(_));
    (dated && manifest.kind == ImageKind::Full).then(|| SeenSnapshot {
        cluster: manifest.cluster.clone(),
        cluster_id: manifest.cluster_id,
        id: manifest.id,
        manifest_sha256: sha256,
        seen_at: now,
    })
}

async fn look(
    repository: &Repository,
    listing: &Listing,
    one: &SeenSnapshot,
) -> Result<Found, Error> {
    let listed = listing.ids.contains(&one.id);
    Ok(match repository.manifest(&one.cluster, &one.id).await {
        Ok(loaded) if loaded.sha256 == one.manifest_sha256 => {
            if listed {
                Found::Same
            } else {
                Found::Fault(Fault::Unlisted)
            }
        }
        Ok(_) => Found::Fault(Fault::Changed),
        Err(Error::UnknownSnapshot { .. }) => Found::Fault(Fault::Gone),
        Err(error) if error.store_fault().is_some_and(StoreFault::passes) => return Err(error),
        Err(_) => Found::Fault(Fault::Unusable),
    })
}

/// The newest captured snapshot of an etcd cluster that can be believed.
async fn newest_of(
    recent: &mut Recent<'_>,
    cluster_id: Option<ClusterId>,
) -> Result<Option<SnapshotId>, Error> {
    for _ in 0..MAX_WINDOWS {
        let own = |one: &Candidate| {
            !one.imported && one.cluster_id == cluster_id && one.taken.time().is_some()
        };
        let found = etcdr_repository::newest::newest(&recent.candidates(), own).map(|one| one.id);
        if found.is_some() || !recent.more().await? {
            return Ok(found);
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
    fn what_is_gone_is_missing_unless_something_newer_is_there() {
        let seen = SeenSnapshot {
            cluster: ClusterName::default(),
            cluster_id: None,
            id: id(100, 1),
            manifest_sha256: Sha256Digest::of(b"x"),
            seen_at: DateTime::UNIX_EPOCH,
        };
        let gone = Found::Fault(Fault::Gone);
        let changed = Found::Fault(Fault::Changed);
        let unusable = Found::Fault(Fault::Unusable);
        let unlisted = Found::Fault(Fault::Unlisted);
        // What the listing has of it; the newest that can be believed; whether it is missed.
        let rows = [
            (Found::Same, Some(id(100, 1)), false),
            (Found::Same, None, false),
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
        for (number, (found, newest, missed)) in rows.into_iter().enumerate() {
            let judged = judge(&seen, found, newest);
            assert_eq!(judged.is_some(), missed, "row {number}");
            if let Some(judged) = judged {
                let next = if found == unlisted { "in a minute" } else { "--missing" };
                assert!(judged.to_string().contains(next), "{judged}");
            }
        }
    }
}
