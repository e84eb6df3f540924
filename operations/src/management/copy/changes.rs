//! Copies what is archived between the snapshots, byte by byte.

use std::collections::BTreeSet;

use etcdr_repository::{
    Error as RepositoryError, Ledger, ListedSegment, Repository, StoreFault, TransferError,
};
use etcdr_schemas::report::CopiedChanges;
use etcdr_schemas::repository::CopyRecord;
use etcdr_schemas::stream::{HistoryId, SegmentHead, SegmentKind};
use etcdr_schemas::{ClusterName, Diagnose as _, Revision};

use super::Error;
use crate::archive::timeline_records::{FoundRecord, is_damage, record_of};

/// The changes of a cluster, and where they are copied to.
pub struct CopyChanges<'a> {
    /// Where they are archived.
    pub from: &'a Repository,
    /// Where they are copied to.
    pub to: &'a Repository,
    /// The cluster.
    pub cluster: &'a ClusterName,
}

/// Up to where the newest history is copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopiedUntil {
    /// The history.
    pub history: HistoryId,
    /// Its last revision that is there.
    pub last: Revision,
    /// Whether the newest segment is encrypted: the name of the next one says so, too.
    encrypted: bool,
}

impl CopyChanges<'_> {
    /// Copies histories and segments that are not there yet, the oldest first. What is damaged
    /// where it is, is not copied, and the others are. `None` where there is no history, or the
    /// work was ended.
    ///
    /// # Errors
    /// [`Error`]; what was copied is whole, and the next run goes on.
    pub async fn all(
        &self,
        goes_on: &(dyn Fn() -> bool + Send + Sync),
    ) -> Result<(CopiedChanges, Option<CopiedUntil>), Error> {
        self.copy(goes_on, false).await.map_err(|error| self.of_transfer(error))
    }

    /// Says what [`CopyChanges::all`] would copy.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn plan(&self) -> Result<CopiedChanges, Error> {
        let planned = self.copy(&|| true, true).await;
        planned.map(|(planned, _)| planned).map_err(|error| self.of_transfer(error))
    }

    /// Copies the segments that have come since, one after the other, without a listing.
    ///
    /// # Errors
    /// As [`CopyChanges::all`]; also for a segment that is damaged.
    pub async fn next(&self, until: &mut CopiedUntil) -> Result<CopiedChanges, Error> {
        let mut copied = CopiedChanges::default();
        loop {
            let first = Revision(until.last.0.saturating_add(1));
            let next = self.from.live_segment(self.cluster, until.history, first, until.encrypted);
            let Some(next) = next.await.map_err(Error::CopySource)? else { return Ok(copied) };
            let head =
                self.segment(&next, &mut copied).await.map_err(|error| self.of_transfer(error))?;
            until.last = head.last;
        }
    }

    async fn copy(
        &self,
        goes_on: &(dyn Fn() -> bool + Send + Sync),
        dry_run: bool,
    ) -> Result<(CopiedChanges, Option<CopiedUntil>), TransferError> {
        let Self { from, to, cluster } = *self;
        let (mut copied, mut until) = (CopiedChanges::default(), None);
        let histories = from.histories(cluster).await.map_err(TransferError::Source)?;
        if histories.is_empty() {
            return Ok((copied, None));
        }
        let gone = from.ledger(cluster).await.map_err(TransferError::Source)?;
        let known = to.ledger(cluster).await.map_err(TransferError::Target)?;
        for history in histories {
            let found = record_of(from, cluster, history).await.map_err(TransferError::Source)?;
            let Some(FoundRecord { record, .. }) = found else { continue };
            // Where one has another meaning, the numbers after it have, too.
            if copied.apart.iter().any(|one| one.cluster_id == history.cluster_id) {
                copied.apart.push(history);
                continue;
            }
            // Where there is one already, it stays.
            if dry_run || !to.begin_history(&record).await.map_err(TransferError::Target)? {
                let there = record_of(to, cluster, history).await.map_err(TransferError::Target)?;
                if there.is_some_and(|there| there.record.base != record.base) {
                    copied.apart.push(history);
                    continue;
                }
            }
            if !dry_run {
                self.explain(history, &gone, &known).await?;
            }
            let listed = from.segments(cluster, history).await.map_err(TransferError::Source)?;
            let newest = NewestSegment::of(from, &listed).await?;
            for segment in self.missing(history, &listed, &newest).await? {
                if !goes_on() {
                    return Ok((copied, None));
                }
                if dry_run {
                    count(&mut copied, segment);
                    continue;
                }
                match self.segment(segment, &mut copied).await {
                    Err(TransferError::Source(error)) if is_damage(&error) => {
                        copied.damaged.push(segment.key().to_owned());
                    }
                    // Packed, or too old, since it was listed: the next run copies the pack.
                    Err(TransferError::Source(error))
                        if error.store_fault() == Some(StoreFault::Missing) => {}
                    Ok(head) if head.kind == SegmentKind::Pack => self.replaced(&head).await?,
                    done => drop(done?),
                }
            }
            let last = newest.last().unwrap_or(record.base.revision());
            let encrypted = listed.last().is_some_and(ListedSegment::is_encrypted);
            until = Some(CopiedUntil { history, last, encrypted });
        }
        Ok((copied, until))
    }

    async fn segment(
        &self,
        segment: &ListedSegment,
        copied: &mut CopiedChanges,
    ) -> Result<SegmentHead, TransferError> {
        let received = match self.to.receive_segment(self.from, segment).await {
            // Nothing says yet that it is copied on purpose.
            Err(TransferError::Target(RepositoryError::OtherRepository { found, .. })) => {
                let record = CopyRecord {
                    copy_of: found,
                    repository_id: self.to.id().to_owned(),
                    cluster: self.cluster.clone(),
                    written_at: segment.modified,
                };
                let recorded = self.to.record_copy(&record, self.to.signer()).await;
                recorded.map_err(TransferError::Target)?;
                self.to.receive_segment(self.from, segment).await
            }
            received => received,
        };
        let (head, written) = received?;
        if written {
            count(copied, segment);
        }
        Ok(head)
    }

    /// What was deleted for its age does not come, and must not be missed there either.
    async fn explain(
        &self,
        history: HistoryId,
        gone: &Ledger,
        known: &Ledger,
    ) -> Result<(), TransferError> {
        let Self { to, cluster, .. } = *self;
        let Some(mut changes) = gone.changes_of(history).cloned() else { return Ok(()) };
        // What is kept longer there is not gone.
        let there = to.segments(cluster, history).await.map_err(TransferError::Target)?;
        let first = there.first().map_or(Revision(i64::MAX), |first| first.first);
        changes.until = changes.until.min(Revision(first.0 - 1));
        if changes.until > known.changes_until(history).unwrap_or_default() {
            to.record_old_changes(cluster, changes).await.map_err(TransferError::Target)?;
        }
        Ok(())
    }

    /// Segments that are not in the target, and are needed there.
    async fn missing<'s>(
        &self,
        history: HistoryId,
        listed: &'s [ListedSegment],
        newest: &NewestSegment,
    ) -> Result<Vec<&'s ListedSegment>, TransferError> {
        let there = self.to.segments(self.cluster, history).await.map_err(TransferError::Target)?;
        let there: BTreeSet<_> = there.iter().map(|one| (one.kind, one.first)).collect();
        // The short segments of older packs are deleted already.
        let packed = |one: &ListedSegment| {
            let pack = newest.pack.as_ref();
            one.kind == SegmentKind::Live && pack.is_some_and(|pack| holds(pack, one))
        };
        let is_there = |one: &&ListedSegment| there.contains(&(one.kind, one.first));
        let copied: Vec<_> = listed.iter().filter(is_there).collect();
        // A rotation of keys writes all of them again, one after the other.
        let mut rotated = false;
        for one in copied.first().into_iter().chain(copied.last()) {
            rotated |= self.is_rotated(one).await?;
        }
        let wanted = |one: &&ListedSegment| (rotated || !is_there(one)) && !packed(one);
        Ok(listed.iter().filter(wanted).collect())
    }

    /// Whether a segment that is there is encrypted to the recipients of before.
    async fn is_rotated(&self, one: &ListedSegment) -> Result<bool, TransferError> {
        let own = match self.from.segment_head(one).await {
            Err(error) if error.is_permanent() => return Ok(false),
            own => own.map_err(TransferError::Source)?,
        };
        Ok(self.to.segment_head(one).await.is_ok_and(|copy| self.from.is_rotated(&own, &copy)))
    }

    /// Deletes the short segments that a pack holds, where that is allowed.
    async fn replaced(&self, pack: &SegmentHead) -> Result<(), TransferError> {
        let live = self.to.segments_of(self.cluster, pack.history, SegmentKind::Live).await;
        for one in live.map_err(TransferError::Target)?.iter().filter(|one| holds(pack, one)) {
            // One that stays does no harm.
            let _ = self.to.delete_segment(one).await;
        }
        Ok(())
    }

    fn of_transfer(&self, error: TransferError) -> Error {
        match error {
            TransferError::Source(error) => Error::CopySource(error),
            TransferError::Target(error) => Error::target(self.to, error),
        }
    }
}

fn count(copied: &mut CopiedChanges, segment: &ListedSegment) {
    copied.segments += 1;
    copied.bytes = copied.bytes.saturating_add(segment.size);
}

fn holds(pack: &SegmentHead, one: &ListedSegment) -> bool {
    (pack.first..=pack.last).contains(&one.first)
}

/// The heads of the newest segments of a listing, as far as they are sound.
struct NewestSegment {
    pack: Option<SegmentHead>,
    any: Option<SegmentHead>,
}

impl NewestSegment {
    async fn of(from: &Repository, listed: &[ListedSegment]) -> Result<Self, TransferError> {
        let head = async |one: Option<&ListedSegment>| {
            let Some(one) = one else { return Ok(None) };
            match from.segment_head(one).await {
                Err(error) if is_damage(&error) => Ok(None),
                head => head.map(Some).map_err(TransferError::Source),
            }
        };
        let pack = listed.iter().rfind(|one| one.kind == SegmentKind::Pack);
        Ok(Self { pack: head(pack).await?, any: head(listed.last()).await? })
    }

    fn last(&self) -> Option<Revision> {
        self.pack.iter().chain(&self.any).map(|head| head.last).max()
    }
}
