//! Compares the result of a replay with the cluster's backups.
//!
//! The WAL of a lagging member lacks writes that the majority has acknowledged, and a new leader
//! may have replaced its uncommitted entries. A backup can reveal both problems, but only if it
//! belongs to the same lineage: a backup from before a rollback has a higher revision too.

use std::io::Write as _;
use std::path::Path;

use chrono::{DateTime, Utc};
use etcdr_backup::archive::{Finder, FoundPoint, PointName};
use etcdr_backup::lookup::Resolver;
use etcdr_backup::lookup::keyspace::Keyspace;
use etcdr_backup::lookup::records::{Record, RecordSummary};
use etcdr_repository::{Error as RepositoryError, Identities, Repository, SnapshotName};
use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::outfile::OutFile;
use etcdr_restore_engine::salvage::Replay;
use etcdr_restore_engine::stream::as_snapshot_file;
use etcdr_schemas::lineage::{Relation, State};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::{ClusterId, ClusterName, Revision};
use etcdr_setup::settings::secondaries::open_optional;
use etcdr_setup::support::download_cache::{DATABASES_PER_RESTORE, with_cache};
use tokio::task::spawn_blocking;

use crate::Error;

/// The newest backups of one etcd cluster in the configured repository.
pub(crate) struct NewestBackups {
    repository: Repository,
    cluster: ClusterName,
    cluster_id: Option<ClusterId>,
    identities: Identities,
    now: DateTime<Utc>,
    /// The manifest of the newest snapshot.
    pub(super) snapshot: Manifest,
    /// The end of the change archive, if there is one.
    last_archived_point: Result<Option<FoundPoint>, Error>,
}

impl NewestBackups {
    /// Finds the newest snapshot and archived revision of the etcd cluster. Returns `None` if no
    /// repository is configured, or if the repository has no snapshot of the cluster.
    pub(crate) async fn find(
        resolver: &Resolver<'_>,
        cluster_id: Option<ClusterId>,
    ) -> Result<Option<Self>, Error> {
        let Resolver { settings, now, .. } = *resolver;
        if settings.config.repository.url.is_empty() {
            return Ok(None);
        }

        // The comparisons and the replay may all read the same snapshot.
        let repository = open_optional(settings).await?;
        let repository = with_cache(&repository, &resolver.scratch, DATABASES_PER_RESTORE);
        let cluster = settings.config.cluster.clone();

        let latest: SnapshotName = format!("latest{}", cluster_id_suffix(cluster_id)).parse()?;
        let id = match repository.resolve(&cluster, &latest, now).await {
            Err(RepositoryError::UnknownSnapshot { .. }) => return Ok(None),
            id => id?,
        };
        let snapshot = repository.manifest(&cluster, &id).await?.manifest;

        // Revisions can be compared without a decryption key.
        let identities = settings.identities().unwrap_or_else(|_| Identities::none());
        let finder = Finder::new(&repository, &cluster, &identities, now);
        let archived = finder.find(PointName::Now, cluster_id).await;
        Ok(Some(Self {
            repository,
            cluster,
            cluster_id,
            identities,
            now,
            snapshot,
            last_archived_point: archived.map_err(Error::from),
        }))
    }

    /// Returns the name and the revision of the newest recovery point.
    pub(crate) fn newest_recovery_point(&self) -> (String, Revision) {
        match self.point_after_snapshot() {
            Some(point) => (point.pinned_name(), point.revision),
            None => (self.snapshot.id.to_string(), self.snapshot.revision),
        }
    }

    /// Returns the end of the change archive if it is newer than the snapshot. An archive that
    /// ended before the snapshot can have a higher revision only if it belongs to an earlier
    /// lineage.
    fn point_after_snapshot(&self) -> Option<&FoundPoint> {
        let point = self.last_archived_point.as_ref().ok()?.as_ref()?;
        let is_later = point.base == self.snapshot.id
            || point.at.is_none_or(|at| at >= self.snapshot.id.time());
        (point.revision > self.snapshot.revision && is_later).then_some(point)
    }

    /// Relates the committed result of a replay to the newest recovery point, by comparing their
    /// records. The relation is [`Relation::Continues`] if either includes the other, and
    /// [`Relation::Unknown`] if the backup cannot be read.
    pub(crate) async fn relate_to(&self, replay: Replay) -> Result<(Replay, Relation), Error> {
        let finder = Finder::new(&self.repository, &self.cluster, &self.identities, self.now);
        let read = async {
            let source = match self.point_after_snapshot() {
                Some(point) => Keyspace::point(&finder, point).await?,
                None => Keyspace::snapshot(&finder, &self.snapshot.id).await?,
            };
            RecordSummary::read(source).await
        };
        let Ok(saved) = Box::pin(read).await else { return Ok((replay, Relation::Unknown)) };
        let saved_state = saved.state(State::new(None, self.newest_recovery_point().1, None));

        let relate = move || {
            let mut local = RecordSummary::default();
            let visited =
                replay.visit_committed_records(&mut |row, it| local.add(Record::new(row, it)));
            let local_state = local.state(State::new(None, replay.committed_revision(), None));

            let mut states = [local_state, saved_state];
            states.sort_by_key(|state| state.revision);
            let [earlier, later] = states;
            let relation = local.compare(&saved).relate(&earlier, &later).relation;
            (replay, if visited.is_ok() { relation } else { Relation::Unknown })
        };
        Ok(spawn_blocking(relate).await?)
    }

    /// Returns the error from reading the change archive, if any. The snapshots remain usable.
    pub(crate) fn archive_error(&self) -> Option<&Error> {
        self.last_archived_point.as_ref().err()
    }

    /// Fails unless the snapshot's data exists and can be decrypted.
    pub(super) async fn require_readable(&self) -> Result<(), Error> {
        self.repository.open_image(&self.snapshot.image, &self.identities).await?;
        Ok(())
    }

    /// Copies the snapshot to a temporary file in `scratch`, and verifies its checksums.
    pub(super) async fn download_snapshot(&self, scratch: &Path) -> Result<OutFile, Error> {
        let image = self.repository.open_image(&self.snapshot.image, &self.identities).await?;
        let mut copy = OutFile::create(&scratch.join(".etcdr-replay-base"))?.temporary()?;
        copy.require_room(self.snapshot.image.plain_size)?;
        let chunks = image.chunks();
        let download = move || {
            as_snapshot_file(chunks, &mut |chunk| copy.write_all(&chunk))?;
            Ok(copy)
        };
        spawn_blocking(download).await?
    }

    /// Checks the replay's uncommitted revisions against the backups. Returns the replay, together
    /// with `true` if a backup has different records for those revisions.
    pub(crate) async fn check_uncommitted_revisions(
        &self,
        replay: Replay,
    ) -> Result<(Replay, Result<bool, Error>), Error> {
        let last_revision = replay.report().revision.min(self.newest_recovery_point().1);
        if last_revision <= replay.committed_revision() {
            return Ok((replay, Ok(false)));
        }

        let finder = Finder::new(&self.repository, &self.cluster, &self.identities, self.now);
        let opened = async {
            let is_archived = last_revision > self.snapshot.revision;
            let point = match is_archived.then_some(PointName::Revision(last_revision)) {
                Some(name) => finder.find(name, self.cluster_id).await?,
                None => None,
            };
            let image = self.repository.open_image(&self.snapshot.image, &self.identities).await?;
            Ok((image.random(), point.map(|point| finder.segment_record_source(&point))))
        };
        let (image, changes) = match opened.await {
            Ok(opened) => opened,
            Err(error) => return Ok((replay, Err(error))),
        };

        let snapshot_has_uncommitted = self.snapshot.revision > replay.committed_revision();
        let compare = move || {
            let differs = || {
                if snapshot_has_uncommitted
                    && replay.is_contradicted_by_snapshot(&Db::open(image)?)?
                {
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

/// Returns the `@ID` suffix that restricts a snapshot name to one etcd cluster.
fn cluster_id_suffix(cluster_id: Option<ClusterId>) -> String {
    cluster_id.map_or_else(String::new, |id| format!("@{id}"))
}
