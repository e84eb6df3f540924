//! Compares the result of a replay with the cluster's backups.
//!
//! The WAL of a lagging member lacks writes that the majority acknowledged, and its uncommitted
//! entries may have been replaced by a new leader. A backup can reveal both.

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, Identities, Repository, SnapshotName};
use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::salvage::Replay;
use etcdr_restore_engine::wal::survey::{Survey, Tail};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::{ClusterId, ClusterName, Revision, SnapshotId};
use tokio::task::spawn_blocking;

use crate::Error;
use crate::archive::{Finder, MomentName};
use crate::snapshots::resolve::Resolver;

/// The newest backups of one etcd cluster in the configured repository.
pub(crate) struct Backups {
    repository: Repository,
    cluster: ClusterName,
    cluster_id: Option<ClusterId>,
    identities: Identities,
    now: DateTime<Utc>,
    snapshot: Manifest,
    /// The last revision of the change archive, if there is one.
    archived: Result<Option<Revision>, Error>,
}

/// What the backups can restore.
#[derive(Debug, Clone)]
pub(crate) struct Summary {
    /// The name and the revision of the newest recovery point.
    pub(crate) newest: (String, Revision),
    /// The newest snapshot and the entries after it, if the WAL covers its index.
    pub(crate) replayable: Option<(SnapshotId, Tail)>,
}

impl Backups {
    /// Returns `None` if no repository is configured, or it has no snapshot of the cluster.
    pub(crate) async fn find(
        resolver: &Resolver<'_>,
        cluster_id: Option<ClusterId>,
    ) -> Result<Option<Self>, Error> {
        let Resolver { settings, now, .. } = *resolver;
        if settings.config.repository.url.is_empty() {
            return Ok(None);
        }
        let repository = settings.open().await?;
        let cluster = settings.config.cluster.clone();

        let latest: SnapshotName = format!("latest{}", lineage(cluster_id)).parse()?;
        let id = match repository.resolve(&cluster, &latest, now).await {
            Err(RepositoryError::UnknownSnapshot { .. }) => return Ok(None),
            id => id?,
        };
        let snapshot = repository.manifest(&cluster, &id).await?.manifest;

        // Revisions can be compared without a decryption key.
        let identities = settings.identities().unwrap_or_else(|_| Identities::none());
        let finder = Finder::new(&repository, &cluster, &identities, now);
        let archived = finder.find(MomentName::Now, cluster_id).await;
        let archived = archived.map(|found| found.map(|found| found.revision));
        Ok(Some(Self { repository, cluster, cluster_id, identities, now, snapshot, archived }))
    }

    /// Returns the name and the revision of the newest recovery point.
    pub(crate) fn newest(&self) -> (String, Revision) {
        let archived = self.archived.as_ref().ok().copied().flatten();
        match archived.filter(|archived| *archived > self.snapshot.revision) {
            Some(revision) => (format!("@r{revision}{}", lineage(self.cluster_id)), revision),
            None => (self.snapshot.id.to_string(), self.snapshot.revision),
        }
    }

    /// Returns why the change archive could not be read. The snapshots still count.
    pub(crate) fn archive_error(&self) -> Option<&Error> {
        self.archived.as_ref().err()
    }

    pub(crate) fn summary(&self, wal: &Survey) -> Summary {
        let index = self.snapshot.raft_index.filter(|index| index.0 > 0);
        let tail = index.map(|index| wal.tail(index.0)).filter(|tail| tail.covered_from.is_some());
        Summary { newest: self.newest(), replayable: tail.map(|tail| (self.snapshot.id, tail)) }
    }

    /// Returns the replay, and whether a backup has other rows for its uncommitted revisions.
    pub(crate) async fn check_uncommitted(
        &self,
        replay: Replay,
    ) -> Result<(Replay, Result<bool, Error>), Error> {
        let last = replay.report().revision.min(self.newest().1);
        if last <= replay.committed_revision() {
            return Ok((replay, Ok(false)));
        }

        let finder = Finder::new(&self.repository, &self.cluster, &self.identities, self.now);
        let opened = async {
            let is_archived = last > self.snapshot.revision;
            let moment = match is_archived.then_some(MomentName::Revision(last)) {
                Some(name) => finder.find(name, self.cluster_id).await?,
                None => None,
            };
            let image = self.repository.open_image(&self.snapshot.image, &self.identities).await?;
            Ok((image.random(), moment.map(|moment| finder.changes_to(&moment))))
        };
        let (image, changes) = match opened.await {
            Ok(opened) => opened,
            Err(error) => return Ok((replay, Err(error))),
        };

        let snapshot_has_tail = self.snapshot.revision > replay.committed_revision();
        let compare = move || {
            let differs = || {
                if snapshot_has_tail && replay.is_contradicted_by_snapshot(&Db::open(image)?)? {
                    return Ok(true);
                }
                changes.map_or(Ok(false), |mut changes| {
                    replay.is_contradicted_by_changes(&mut changes)
                })
            };
            let differs = differs().map_err(Error::from);
            (replay, differs)
        };
        Ok(spawn_blocking(compare).await?)
    }
}

/// Returns the suffix that restricts a name to one etcd cluster.
fn lineage(cluster_id: Option<ClusterId>) -> String {
    cluster_id.map_or_else(String::new, |id| format!("@{id}"))
}
