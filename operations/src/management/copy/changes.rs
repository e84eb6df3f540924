//! Copies the change archive to another repository byte for byte.

use std::collections::BTreeSet;

use etcdr_repository::{
    Error as RepositoryError, Ledger, ListedSegment, Repository, StoreFault, TransferError,
};
use etcdr_schemas::report::CopiedChanges;
use etcdr_schemas::repository::CopyRecord;
use etcdr_schemas::stream::{HistoryId, SegmentHead, SegmentKind};
use etcdr_schemas::{ClusterName, Diagnose as _, Revision};

use super::Error;
use crate::archive::timeline_records::{
    ResolvedTimelineRecord, is_corruption, read_timeline_record,
};

/// The parameters of a copy of a cluster's change archive.
pub struct CopyChanges<'a> {
    /// The source repository.
    pub from: &'a Repository,
    /// The destination repository.
    pub to: &'a Repository,
    /// The name of the cluster.
    pub cluster: &'a ClusterName,
}

/// The position up to which the newest timeline has been copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopiedUntil {
    /// The ID of the timeline.
    pub history: HistoryId,
    /// The last revision that has been copied.
    pub last: Revision,
    /// Whether the newest segment is encrypted, which determines the object key of the next
    /// segment.
    is_newest_segment_encrypted: bool,
}

impl CopyChanges<'_> {
    /// Copies the timelines and segments that the destination lacks, oldest first. Segments that
    /// are corrupt in the source are skipped.
    ///
    /// The returned position is `None` if there is no timeline, or if `should_continue` stopped the
    /// copy.
    ///
    /// # Errors
    /// Fails if either repository fails. Segments that were already copied are complete, and the
    /// next run copies the rest.
    pub async fn copy_all(
        &self,
        should_continue: &(dyn Fn() -> bool + Send + Sync),
    ) -> Result<(CopiedChanges, Option<CopiedUntil>), Error> {
        self.copy(should_continue, false).await.map_err(|error| self.map_transfer_error(error))
    }

    /// Reports what [`CopyChanges::copy_all`] would copy.
    ///
    /// # Errors
    /// Fails if either repository cannot be read.
    pub async fn plan(&self) -> Result<CopiedChanges, Error> {
        let planned = self.copy(&|| true, true).await;
        planned.map(|(planned, _)| planned).map_err(|error| self.map_transfer_error(error))
    }

    /// Copies the segments that follow `until`, in order, and advances `until`. This needs no
    /// listing.
    ///
    /// # Errors
    /// Fails if either repository fails or a segment is corrupt.
    pub async fn copy_new_segments(&self, until: &mut CopiedUntil) -> Result<CopiedChanges, Error> {
        let mut copied = CopiedChanges::default();
        loop {
            let first = Revision(until.last.0.saturating_add(1));
            let next = self.from.live_segment(
                self.cluster,
                until.history,
                first,
                until.is_newest_segment_encrypted,
            );
            let Some(next) = next.await.map_err(Error::CopySource)? else { return Ok(copied) };
            let result = self.copy_segment(&next, &mut copied).await;
            let head = result.map_err(|error| self.map_transfer_error(error))?;
            until.last = head.last;
        }
    }

    async fn copy(
        &self,
        should_continue: &(dyn Fn() -> bool + Send + Sync),
        dry_run: bool,
    ) -> Result<(CopiedChanges, Option<CopiedUntil>), TransferError> {
        let Self { from, to, cluster } = *self;
        let mut copied = CopiedChanges::default();
        let mut until = None;
        let histories = from.histories(cluster).await.map_err(TransferError::Source)?;
        if histories.is_empty() {
            return Ok((copied, None));
        }

        let source_log = from.ledger(cluster).await.map_err(TransferError::Source)?;
        let target_log = to.ledger(cluster).await.map_err(TransferError::Target)?;
        for history in histories {
            let source_record = read_timeline_record(from, cluster, history)
                .await
                .map_err(TransferError::Source)?;
            let Some(ResolvedTimelineRecord { record, .. }) = source_record else { continue };

            // Once a timeline differs between the repositories, so do all later timelines of that
            // etcd cluster.
            if copied.apart.iter().any(|diverged| diverged.cluster_id == history.cluster_id) {
                copied.apart.push(history);
                continue;
            }
            // An existing timeline record in the destination is never overwritten.
            if dry_run || !to.begin_history(&record).await.map_err(TransferError::Target)? {
                let target_record = read_timeline_record(to, cluster, history)
                    .await
                    .map_err(TransferError::Target)?;
                if target_record.is_some_and(|existing| existing.record.base != record.base) {
                    copied.apart.push(history);
                    continue;
                }
            }

            if !dry_run {
                self.log_expired_changes(history, &source_log, &target_log).await?;
            }

            let listed = from.segments(cluster, history).await.map_err(TransferError::Source)?;
            let newest = NewestSegmentHeaders::read(from, &listed).await?;
            for segment in self.segments_to_copy(history, &listed, &newest).await? {
                if !should_continue() {
                    return Ok((copied, None));
                }
                if dry_run {
                    add_to_totals(&mut copied, segment);
                    continue;
                }
                match self.copy_segment(segment, &mut copied).await {
                    Err(TransferError::Source(error)) if is_corruption(&error) => {
                        copied.damaged.push(segment.key().to_owned());
                    }
                    // The segment was merged or has expired since the listing. The next run copies
                    // the merged segment.
                    Err(TransferError::Source(error))
                        if error.store_fault() == Some(StoreFault::Missing) => {}
                    Ok(head) if head.kind == SegmentKind::Pack => {
                        self.delete_merged_segments(&head).await?;
                    }
                    result => drop(result?),
                }
            }

            let last = newest.last_revision().unwrap_or(record.base.revision());
            let encrypted = listed.last().is_some_and(ListedSegment::is_encrypted);
            until = Some(CopiedUntil { history, last, is_newest_segment_encrypted: encrypted });
        }
        Ok((copied, until))
    }

    /// Copies one segment and returns its header. The segment is added to `copied` if it was
    /// written.
    async fn copy_segment(
        &self,
        segment: &ListedSegment,
        copied: &mut CopiedChanges,
    ) -> Result<SegmentHead, TransferError> {
        let received = match self.to.receive_segment(self.from, segment).await {
            // The destination has no copy record for the segment's origin yet.
            Err(TransferError::Target(RepositoryError::OtherRepository {
                found: origin_id,
                ..
            })) => {
                let record = CopyRecord {
                    copy_of: origin_id,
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
            add_to_totals(copied, segment);
        }
        Ok(head)
    }

    /// Copies the deletion log entry for a timeline's expired changes, so that they are not
    /// reported as missing in the destination.
    async fn log_expired_changes(
        &self,
        history: HistoryId,
        source_log: &Ledger,
        target_log: &Ledger,
    ) -> Result<(), TransferError> {
        let Self { to, cluster, .. } = *self;
        let Some(mut changes) = source_log.changes_of(history).cloned() else { return Ok(()) };
        // Do not log changes as expired if the destination still has them.
        let in_target = to.segments(cluster, history).await.map_err(TransferError::Target)?;
        let first = in_target.first().map_or(Revision(i64::MAX), |first| first.first);
        changes.until = changes.until.min(Revision(first.0 - 1));
        if changes.until > target_log.changes_until(history).unwrap_or_default() {
            to.record_old_changes(cluster, changes).await.map_err(TransferError::Target)?;
        }
        Ok(())
    }

    /// Returns the segments that the destination lacks, or has with outdated recipients.
    async fn segments_to_copy<'s>(
        &self,
        history: HistoryId,
        listed: &'s [ListedSegment],
        newest: &NewestSegmentHeaders,
    ) -> Result<Vec<&'s ListedSegment>, TransferError> {
        let in_target =
            self.to.segments(self.cluster, history).await.map_err(TransferError::Target)?;
        let in_target: BTreeSet<_> =
            in_target.iter().map(|segment| (segment.kind, segment.first)).collect();

        // Skip the short segments that the newest merged segment contains. Those of older merged
        // segments have already been deleted.
        let is_merged = |segment: &ListedSegment| {
            let pack = newest.merged.as_ref();
            segment.kind == SegmentKind::Live
                && pack.is_some_and(|pack| merged_segment_contains(pack, segment))
        };

        let is_in_target =
            |segment: &&ListedSegment| in_target.contains(&(segment.kind, segment.first));
        let copied: Vec<_> = listed.iter().filter(is_in_target).collect();

        // A key rotation rewrites all segments in order, so it is enough to check the first and the
        // last.
        let mut was_rotated = false;
        for segment in copied.first().into_iter().chain(copied.last()) {
            was_rotated |= self.has_outdated_recipients(segment).await?;
        }

        let needs_copy = |segment: &&ListedSegment| {
            (was_rotated || !is_in_target(segment)) && !is_merged(segment)
        };
        Ok(listed.iter().filter(needs_copy).collect())
    }

    /// Returns `true` if the destination's copy of a segment is still encrypted to the recipients
    /// from before a key rotation.
    async fn has_outdated_recipients(
        &self,
        segment: &ListedSegment,
    ) -> Result<bool, TransferError> {
        let source_head = match self.from.segment_head(segment).await {
            Err(error) if error.is_permanent() => return Ok(false),
            source_head => source_head.map_err(TransferError::Source)?,
        };
        let target_head = self.to.segment_head(segment).await;
        Ok(target_head.is_ok_and(|target_head| self.from.is_rotated(&source_head, &target_head)))
    }

    /// Deletes the destination's short segments that `pack` contains, ignoring failed deletions.
    async fn delete_merged_segments(&self, pack: &SegmentHead) -> Result<(), TransferError> {
        let live = self.to.segments_of(self.cluster, pack.history, SegmentKind::Live).await;
        let live = live.map_err(TransferError::Target)?;
        for segment in live.iter().filter(|segment| merged_segment_contains(pack, segment)) {
            // A leftover short segment is harmless.
            let _ = self.to.delete_segment(segment).await;
        }
        Ok(())
    }

    fn map_transfer_error(&self, error: TransferError) -> Error {
        match error {
            TransferError::Source(error) => Error::CopySource(error),
            TransferError::Target(error) => Error::from_copy_target_error(self.to, error),
        }
    }
}

fn add_to_totals(copied: &mut CopiedChanges, segment: &ListedSegment) {
    copied.segments += 1;
    copied.bytes = copied.bytes.saturating_add(segment.size);
}

/// Returns `true` if `segment` starts within the revision range of the merged segment `pack`.
fn merged_segment_contains(pack: &SegmentHead, segment: &ListedSegment) -> bool {
    (pack.first..=pack.last).contains(&segment.first)
}

/// The headers of the newest segments in a listing. A corrupt header is treated as absent.
struct NewestSegmentHeaders {
    /// The header of the newest merged segment.
    merged: Option<SegmentHead>,
    /// The header of the last listed segment of any kind.
    last_listed: Option<SegmentHead>,
}

impl NewestSegmentHeaders {
    async fn read(from: &Repository, listed: &[ListedSegment]) -> Result<Self, TransferError> {
        let read_head = async |segment: Option<&ListedSegment>| {
            let Some(segment) = segment else { return Ok(None) };
            match from.segment_head(segment).await {
                Err(error) if is_corruption(&error) => Ok(None),
                head => head.map(Some).map_err(TransferError::Source),
            }
        };

        let pack = listed.iter().rfind(|segment| segment.kind == SegmentKind::Pack);
        Ok(Self { merged: read_head(pack).await?, last_listed: read_head(listed.last()).await? })
    }

    fn last_revision(&self) -> Option<Revision> {
        self.merged.iter().chain(&self.last_listed).map(|head| head.last).max()
    }
}
