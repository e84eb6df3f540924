//! Goes on with a history that is there, where the member has the same changes.

use etcdr_repository::{Identities, ListedSegment, Repository, StoreFault};
use etcdr_schemas::Revision;
use etcdr_schemas::stream::{HistoryId, SegmentHead};

use super::archiver::{Archiver, Position, Session, newest};
use super::changes::MOST_BEHIND;
use super::offline_start::OfflineReader;
use super::timeline_start::Joined;
use crate::Error;
use crate::archive::reading::base_snapshots::{goes_on, state};
use crate::archive::reading::finder::Finder;
use crate::archive::reading::recovery_point::{FoundMoment, MomentName};
use crate::archive::reading::timeline_records::{FoundRecord, is_damage, record_of};

/// Segments before the newest one that are compared.
const MOST_COMPARED: usize = 16;
/// The same in revisions: a member reads them again.
const FARTHEST: i64 = 2000;

impl<'a> Archiver<'a> {
    /// Goes on with the newest history of the cluster. The watch begins where the newest segment
    /// does, so that its rows can be compared with those that this member has. `offline` may have
    /// read them already; it is taken only on success.
    pub(super) async fn join(
        &self,
        session: &Session,
        offline: &mut Option<OfflineReader<'a>>,
    ) -> Result<Joined<'a>, Error> {
        let Session { repository, client, status } = session;
        let cluster = &self.settings.config.cluster;
        let no_base = |why: String| Err(Error::NoBase { why });
        let Some(history) = newest(repository.histories(cluster).await?, status) else {
            return no_base("no changes have been archived for this cluster".to_owned());
        };
        // As when a restore was undone: the old cluster goes on, and is the newest one again.
        if self
            .last_history(repository)
            .await?
            .is_some_and(|last| last.cluster_id != history.cluster_id)
        {
            return no_base("another etcd cluster was archived in the meantime".to_owned());
        }
        let segments = repository.segments(cluster, history).await?;
        let newest = match segments.last() {
            Some(newest) => Some(repository.segment_head(newest).await?),
            None => None,
        };
        let (after, last) = match &newest {
            Some(head) => (Revision(head.first.0 - 1), head.last),
            None => {
                let Some(found) = record_of(repository, cluster, history).await? else {
                    return no_base(format!("timeline {history} no longer exists"));
                };
                let base = found.record.base.revision();
                (base, base)
            }
        };
        let base = self.is_whole(repository, history).await?.base;
        // An answer that all members agree on: one that is behind for a moment does not count.
        let current = client.current_revision().await?;
        if current < last {
            let what = format!("the cluster went back from revision {last} to {current}");
            return Err(Error::Parted { what, first: Revision(current.0 + 1) });
        }
        let index = client.status().await?.raft_index;
        if let Ok(base) = repository.manifest(cluster, &base).await
            && !goes_on(state(&base.manifest), (current, Some(index)))
        {
            let what = "the cluster has a new Raft log".to_owned();
            return Err(Error::Parted { what, first: Revision(base.manifest.revision.0 + 1) });
        }
        let compacted = client.compact_revision(None).await?.unwrap_or_default();
        if let Some(newest) = &newest {
            self.compare_before(session, &segments, newest, compacted).await?;
        }
        let position = Position { history, base, after, newest };
        if let Some(OfflineReader { reader, .. }) = offline.take_if(|it| it.reader.after <= after) {
            return Ok(Joined { position, reader });
        }
        if compacted > after {
            return no_base(
                "etcd has compacted the revisions needed to resume archiving".to_owned(),
            );
        }
        if current.0 - after.0 > MOST_BEHIND {
            return no_base(format!(
                "the change archive ends at revision {last}, which is too far behind to catch up"
            ));
        }
        let reader = self.read(client, after).await?;
        *offline = None;
        Ok(Joined { position, reader })
    }

    /// Compares what was archived before the newest segment. A cluster that was set back may have
    /// the same changes as that one again: a deployment that is repeated ends with the same words.
    async fn compare_before(
        &self,
        session: &Session,
        segments: &[ListedSegment],
        newest: &SegmentHead,
        compacted: Revision,
    ) -> Result<(), Error> {
        let last = Revision(newest.first.0 - 1);
        let near = |one: &&ListedSegment| one.first <= last && last.0 - one.first.0 < FARTHEST;
        let mut heads = Vec::new();
        let before = segments.iter().rev().filter(near).take(MOST_COMPARED);
        for one in before.filter(|one| one.first > compacted) {
            match session.repository.segment_head(one).await {
                Err(error) if is_damage(&error) => {}
                // Another agent has packed it just now.
                Err(error) if error.store_fault() == Some(StoreFault::Missing) => {}
                head => heads.extend(Some(head?).filter(|head| head.last <= newest.last)),
            }
        }
        let Some(first) = heads.iter().map(|head| head.first).min() else { return Ok(()) };
        let last = heads.iter().map(|head| head.last).fold(last, Revision::max);
        let mut reader = self.read(&session.client, Revision(first.0 - 1)).await?;
        match reader.until(last).await {
            // There is more than fits into memory.
            Err(Error::NoBase { .. }) => return Ok(()),
            read => read?,
        }
        for SegmentHead { first, last, sum, writer, .. } in heads.into_iter().rev() {
            let ours = reader.rows().after(Revision(first.0 - 1)).until(last);
            if ours.sum().await? != sum {
                let (ours, theirs) = (session.status.member_id, writer.member);
                let what = format!(
                    "the changes on member {ours} differ from those archived from member {theirs}"
                );
                return Err(Error::Parted { what, first });
            }
        }
        Ok(())
    }

    /// Returns the newest moment of a history, and fails if no snapshot leads to it.
    /// The record of the history is written again where it is lost.
    pub(super) async fn is_whole(
        &self,
        repository: &Repository,
        history: HistoryId,
    ) -> Result<FoundMoment, Error> {
        let (identities, now) = (&Identities::default(), (self.clock)());
        let cluster = &self.settings.config.cluster;
        if let Some(FoundRecord { record, lost: Some(why) }) =
            record_of(repository, cluster, history).await?
            && (self.rank)() == 0
        {
            tracing::warn!(%history, why, "rewriting the timeline record");
            repository.mend_history(&record).await?;
        }
        let finder = Finder::new(repository, cluster, identities, now);
        match finder.find_of(history, MomentName::Now).await {
            Err(Error::NotCovered { .. }) => {
                Err(Error::NoBase { why: "the change archive has a gap".to_owned() })
            }
            found => found,
        }
    }
}
