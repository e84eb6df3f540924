//! Stores spooled segments that cannot be added to their timeline as a fork (docs/format.md,
//! "Forks").

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, Identities, Repository, SealedSegment};
use etcdr_schemas::hold::{Hold, StreamHold};
use etcdr_schemas::stream::{
    STREAM_FORMAT, SegmentHeader, TimelineAfter, TimelineId, TimelineRecord,
};
use etcdr_schemas::{Revision, SnapshotId};
use etcdr_setup::backup_cache::{BackupCacheLoader, UncachedObjects};

use crate::Error;
use crate::archive::graph::forks::Fork;
use crate::archive::graph::recovery_point::PointName;
use crate::archive::reading::finder::Finder;
use crate::archive::retention::holds::hold;

/// The forks of one etcd cluster.
#[derive(Debug)]
pub(super) struct ForkWriter<'a> {
    /// The repository, with the key that signs records and headers.
    repository: &'a Repository,
    /// The IDs that are taken, in ascending order.
    ids: Vec<TimelineId>,
    forks: Vec<Fork>,
}

impl<'a> ForkWriter<'a> {
    /// Reads those of the forks `ids` that belong to the etcd cluster of `header`.
    pub(super) async fn load(
        repository: &'a Repository,
        header: &SegmentHeader,
        mut ids: Vec<TimelineId>,
    ) -> Result<Self, RepositoryError> {
        ids.retain(|id| id.cluster_id == header.timeline.cluster_id);
        let forks = BackupCacheLoader::decide(repository, &header.cluster, |cache| {
            UncachedObjects::collect_all(ids.iter().map(|id| Fork::load(cache, *id)))
        });
        let forks = forks.await?.into_iter().flatten().collect();
        Ok(Self { repository, ids, forks })
    }

    /// Returns the index of the fork that `header` continues. Two agents may have stored the same
    /// changes, and each keeps to its own fork.
    fn find(&self, header: &SegmentHeader) -> Option<usize> {
        let taking = self.forks.iter().enumerate().filter(|(_, fork)| fork.takes(header));
        let own = taking.max_by_key(|(_, fork)| fork.end.writer.agent == header.writer.agent);
        own.map(|(index, _)| index)
    }

    /// Returns `true` if `header` continues changes that differ from its timeline.
    pub(super) fn follows_conflict(&self, header: &SegmentHeader) -> bool {
        self.find(header).and_then(|index| self.forks.get(index)).is_some_and(|fork| fork.differs)
    }

    /// Adds a segment to the fork that it continues, or to a new one. `differs` is `true` if it is
    /// proved to conflict with its timeline. Returns `false` if another agent interfered, so that
    /// the forks must be read again.
    pub(super) async fn store(
        &mut self,
        segment: SealedSegment,
        differs: bool,
        now: DateTime<Utc>,
    ) -> Result<bool, RepositoryError> {
        let repository = self.repository;
        let header = segment.header();
        let existing = self.find(header).map(|index| self.forks.swap_remove(index));
        let is_stored = existing.as_ref().is_some_and(|fork| fork.end.first == header.first);
        let record = match existing {
            Some(fork) if fork.differs || !differs => fork.record,
            Some(Fork { mut record, .. }) => {
                record.after.iter_mut().for_each(|after| after.apart = true);
                repository.repair_timeline(&record).await?;
                self.announce(&record).await;
                record
            }
            None => {
                let record = new_record(header, self.next_id(header)?, differs, now);
                self.ids.push(record.timeline);
                if !repository.begin_timeline(&record).await? {
                    return Ok(false);
                }
                self.announce(&record).await;
                record
            }
        };

        let segment = segment.into_fork(&record, repository.signer())?;
        if !is_stored && !repository.write_segment(&segment).await? {
            return Ok(false);
        }
        self.forks.extend(Fork::new(record, segment.header().clone()));
        Ok(true)
    }

    fn next_id(&self, header: &SegmentHeader) -> Result<TimelineId, RepositoryError> {
        let ids = TimelineId::FORK_NUMBERS.map(|number| TimelineId { number, ..header.timeline });
        ids.into_iter().find(|id| !self.ids.contains(id)).ok_or_else(|| {
            RepositoryError::Worker("all fork numbers of the cluster are taken".to_owned())
        })
    }

    /// Logs a fork, and keeps `prune` from deleting the point at which a conflicting one starts.
    async fn announce(&self, record: &TimelineRecord) {
        let fork = record.timeline;
        let Some(after) = record.after.as_ref().filter(|after| after.apart) else {
            tracing::info!(%fork, "cannot compare spooled changes; storing them as a fork");
            return;
        };
        tracing::warn!(%fork, "spooled changes differ from the archive; storing them as a fork");
        if let Err(error) = Box::pin(self.hold_start(record, after)).await {
            tracing::warn!(%error, %fork, "cannot place a hold on the start of the fork");
        }
    }

    async fn hold_start(
        &self,
        record: &TimelineRecord,
        after: &TimelineAfter,
    ) -> Result<(), Error> {
        let no_identities = Identities::none();
        let finder = Finder::new(self.repository, &record.cluster, &no_identities, record.begun_at);
        let shared = PointName::Revision(after.agreed_until.unwrap_or_default());
        let start = finder.find_in_timeline(after.timeline, shared).await?;
        let requested = Hold {
            snapshot: start.base,
            reason: format!("fork {} starts from it", record.timeline),
            by: Some(format!("fork {}", record.timeline)),
            created_at: record.begun_at,
            expires_at: None,
            stream: start.to_hold().map(|it| StreamHold { points: Some(it), needed_until: None }),
            holders: Vec::new(),
            of_archive: Some(false),
            extra: serde_json::Map::new(),
        };
        hold(self.repository, &record.cluster, requested).await.map(drop)
    }
}

/// Returns the record of a fork whose first segment is `header`.
pub(in crate::archive) fn new_record(
    header: &SegmentHeader,
    id: TimelineId,
    differs: bool,
    now: DateTime<Utc>,
) -> TimelineRecord {
    let shared_until = Revision(header.first.0.saturating_sub(1));
    let base = header.begun.as_ref().map(|begun| begun.base);
    TimelineRecord {
        format: STREAM_FORMAT,
        cluster: header.cluster.clone(),
        timeline: id,
        begun_at: now,
        base: base.unwrap_or_else(|| SnapshotId::new(header.from, shared_until, 0)),
        after: Some(TimelineAfter {
            timeline: header.timeline,
            why: "spooled changes could not be added to it".to_owned(),
            apart: differs,
            agreed_until: Some(shared_until),
        }),
        by: header.writer.agent.clone(),
        secret: header.secret,
    }
}
