//! Copies the change archive to another repository byte for byte.
//!
//! A timeline's record is written first, and its segments side by side. An interrupted copy may
//! therefore leave holes, which the next run fills. A reader finds the end of a timeline in a
//! listing, so it takes a hole for missing changes and never for that end.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_backup::archive::graph::timeline_records::{ResolvedTimelineRecord, is_corruption};
use etcdr_backup::archive::{
    MergedSegmentCheck, ShortSegmentPasses, delete_merged_segments, find_merged_segments,
    read_timeline_record,
};
use etcdr_repository::{
    Error as RepositoryError, Ledger, ListedSegment, Repository, StoreFault, TransferError, Turn,
};
use etcdr_schemas::report::CopiedChanges;
use etcdr_schemas::repository::CopyRecord;
use etcdr_schemas::stream::{SegmentHeader, SegmentKind, TimelineId};
use etcdr_schemas::{ClusterName, Diagnose as _, Revision};
use etcdr_setup::backup_cache::{BackupCacheLoader, merge_listings};

use super::Error;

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
    pub timeline: TimelineId,
    /// The last revision that has been copied.
    pub last: Revision,
    /// Whether the newest segment is encrypted, which determines the object key of the next
    /// segment.
    is_newest_segment_encrypted: bool,
}

/// A segment that the destination lacks, or has with outdated recipients.
struct DueSegment<'s> {
    segment: &'s ListedSegment,
    /// The short segments that are copied instead if this merged segment is corrupt.
    substitutes: Vec<&'s ListedSegment>,
    /// Whether it replaces a copy with outdated recipients.
    is_replacement: bool,
    /// Whether it is written only after all segments that are due before it.
    is_ordered: bool,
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
                until.timeline,
                first,
                until.is_newest_segment_encrypted,
            );
            let Some(next) = next.await.map_err(Error::CopySource)? else { return Ok(copied) };
            let result = self.copy_segment(&next, &mut Turn::default(), &mut copied).await;
            let header = result.map_err(|error| self.map_transfer_error(error))?;
            until.last = header.last;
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
        let timelines = from.timelines(cluster).await.map_err(TransferError::Source)?;
        if timelines.is_empty() {
            return Ok((copied, None));
        }

        let source_log = from.ledger(cluster).await.map_err(TransferError::Source)?;
        let target_log = to.ledger(cluster).await.map_err(TransferError::Target)?;
        for timeline in timelines {
            let source_record = read_timeline_record(from, cluster, timeline)
                .await
                .map_err(TransferError::Source)?;
            let Some(ResolvedTimelineRecord { record, .. }) = source_record else { continue };

            // Once a timeline differs between the repositories, so do all later timelines of that
            // etcd cluster.
            if copied.apart.iter().any(|diverged| diverged.cluster_id == timeline.cluster_id) {
                copied.apart.push(timeline);
                continue;
            }
            // An existing timeline record in the destination is never overwritten.
            if dry_run || !to.begin_timeline(&record).await.map_err(TransferError::Target)? {
                let target_record = read_timeline_record(to, cluster, timeline)
                    .await
                    .map_err(TransferError::Target)?;
                if target_record.is_some_and(|existing| existing.record.base != record.base) {
                    copied.apart.push(timeline);
                    continue;
                }
            }

            if !dry_run {
                self.log_expired_changes(timeline, &source_log, &target_log).await?;
            }

            let last = self.copy_timeline(timeline, should_continue, dry_run, &mut copied).await?;
            let Some(last) = last else { return Ok((copied, None)) };
            until = Some(CopiedUntil { last: last.last.max(record.base.revision()), ..last });
        }

        let is_complete = Box::pin(self.copy_forks(should_continue, dry_run, &mut copied)).await?;
        Ok((copied, until.filter(|_| is_complete)))
    }

    /// Copies the forks, which may be the only copy of one side of a split brain. Returns `false`
    /// if `should_continue` stopped the copy.
    async fn copy_forks(
        &self,
        should_continue: &(dyn Fn() -> bool + Send + Sync),
        dry_run: bool,
        copied: &mut CopiedChanges,
    ) -> Result<bool, TransferError> {
        let Self { from, to, cluster } = *self;
        for fork in from.forks(cluster).await.map_err(TransferError::Source)? {
            let source = read_timeline_record(from, cluster, fork).await;
            let Some(ResolvedTimelineRecord { record, .. }) =
                source.map_err(TransferError::Source)?
            else {
                continue;
            };
            if record.after.as_ref().is_some_and(|after| copied.apart.contains(&after.timeline)) {
                continue;
            }

            // The destination may have given the same ID to a fork of its own.
            if dry_run || !to.begin_timeline(&record).await.map_err(TransferError::Target)? {
                let target = read_timeline_record(to, cluster, fork).await;
                let target = target.map_err(TransferError::Target)?;
                let start = record.after.as_ref().map(|after| (after.timeline, after.agreed_until));
                if target.is_some_and(|ResolvedTimelineRecord { record: other, .. }| {
                    let other_start = other.after.map(|after| (after.timeline, after.agreed_until));
                    other.by != record.by || other_start != start
                }) {
                    copied.apart.push(fork);
                    continue;
                }
            }
            if self.copy_timeline(fork, should_continue, dry_run, copied).await?.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Copies the segments of one timeline, and returns its end. Returns `None` if
    /// `should_continue` stopped the copy.
    async fn copy_timeline(
        &self,
        timeline: TimelineId,
        should_continue: &(dyn Fn() -> bool + Send + Sync),
        dry_run: bool,
        copied: &mut CopiedChanges,
    ) -> Result<Option<CopiedUntil>, TransferError> {
        let Self { from, cluster, .. } = *self;
        let packs = from.segments_of(cluster, timeline, SegmentKind::Pack).await;
        let packs = packs.map_err(TransferError::Source)?;
        let mut last_short = None;

        let mut passes = ShortSegmentPasses::new(from, cluster, timeline);
        while let Some(pass) = passes.next().await.map_err(TransferError::Source)? {
            let listed = merge_listings([pass.own_packs(&packs), &pass.short]);
            let due = self.segments_to_copy(timeline, &listed).await?;
            let short = due.iter().map(|it| it.segment).filter(|it| it.kind == SegmentKind::Live);
            let short: Vec<_> = short.collect();
            let (known_ends, check) = (BTreeMap::new(), MergedSegmentCheck::Header);
            let merged = find_merged_segments(from, &packs, &short, &known_ends, check).await;
            let due = in_order(without_merged(due, &merged.map_err(TransferError::Source)?));

            if dry_run {
                due.iter().for_each(|it| add_to_totals(copied, it.segment));
            } else if !self.copy_segments(&due, should_continue, copied).await? {
                return Ok(None);
            }
            last_short = pass.short.last().cloned().or(last_short);
        }

        let last = merge_listings([last_short.as_slice(), packs.last().cloned().as_slice()]);
        Ok(Some(CopiedUntil {
            timeline,
            last: last_revision(from, &last).await?,
            is_newest_segment_encrypted: last.last().is_some_and(ListedSegment::is_encrypted),
        }))
    }

    /// Copies the `due` segments. Returns `false` if `should_continue` stopped the copy.
    async fn copy_segments(
        &self,
        due: &[DueSegment<'_>],
        should_continue: &(dyn Fn() -> bool + Send + Sync),
        copied: &mut CopiedChanges,
    ) -> Result<bool, TransferError> {
        // The oldest copy stands for all in `has_outdated_copies`, so no hole may precede it.
        let mut parts = Vec::new();
        for group in <[_; 2]>::from(due.split_at(due.len().min(1))) {
            let jobs = group.iter().take_while(|_| should_continue()).zip(Turn::series());
            let jobs = jobs.map(|(due, turn)| (due.segment.size, self.copy_in_turn(due, turn)));
            let (done, result) = self.to.overlap_copies(self.from).complete_sized(jobs).await;
            result?;
            let is_stopped = done.len() < group.len();
            parts.extend(done);
            if is_stopped {
                break;
            }
        }

        let is_complete = parts.len() == due.len();
        for part in parts {
            copied.segments += part.segments;
            copied.bytes = copied.bytes.saturating_add(part.bytes);
            copied.damaged.extend(part.damaged);
        }
        Ok(is_complete)
    }

    /// Copies a segment or its substitutes, and passes `turn` on unless that fails.
    async fn copy_in_turn(
        &self,
        due: &DueSegment<'_>,
        mut turn: Turn,
    ) -> Result<CopiedChanges, TransferError> {
        let mut copied = CopiedChanges::default();
        if due.is_ordered {
            turn.wait().await.map_err(TransferError::Target)?;
        }
        if !self.copy_if_intact(due.segment, &mut turn, &mut copied).await? {
            for short in &due.substitutes {
                self.copy_if_intact(short, &mut turn, &mut copied).await?;
            }
        }
        turn.pass().await.map_err(TransferError::Target)?;
        Ok(copied)
    }

    /// Copies a listed segment. Returns `false` if it is corrupt in the source.
    async fn copy_if_intact(
        &self,
        segment: &ListedSegment,
        turn: &mut Turn,
        copied: &mut CopiedChanges,
    ) -> Result<bool, TransferError> {
        match self.copy_segment(segment, turn, copied).await {
            Err(TransferError::Source(error)) if is_corruption(&error) => {
                copied.damaged.push(segment.key().to_owned());
                return Ok(false);
            }
            // The segment was merged or has expired since the listing. The next run copies the
            // merged segment.
            Err(TransferError::Source(error))
                if error.store_fault() == Some(StoreFault::Missing) => {}
            Ok(header) if header.kind == SegmentKind::Pack => {
                let (timeline, pack) = ((self.cluster, header.timeline), (segment, header.last));
                // A leftover short segment is harmless.
                let _ = delete_merged_segments(self.to, timeline, pack, &BTreeMap::new()).await;
            }
            result => drop(result?),
        }
        Ok(true)
    }

    /// Copies one segment and returns its header. The segment is added to `copied` if it was
    /// written.
    async fn copy_segment(
        &self,
        segment: &ListedSegment,
        turn: &mut Turn,
        copied: &mut CopiedChanges,
    ) -> Result<SegmentHeader, TransferError> {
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
                // Two writers of the record could leave it with the other one's signature.
                turn.wait().await.map_err(TransferError::Target)?;
                let recorded = self.to.record_copy(&record, self.to.signer()).await;
                recorded.map_err(TransferError::Target)?;
                self.to.receive_segment(self.from, segment).await
            }
            received => received,
        };

        let (header, written) = received?;
        if written {
            add_to_totals(copied, segment);
        }
        Ok(header)
    }

    /// Copies the deletion log entry for a timeline's expired changes, so that they are not
    /// reported as missing in the destination.
    async fn log_expired_changes(
        &self,
        timeline: TimelineId,
        source_log: &Ledger,
        target_log: &Ledger,
    ) -> Result<(), TransferError> {
        let Self { to, cluster, .. } = *self;
        let Some(mut changes) = source_log.changes_of(timeline).cloned() else { return Ok(()) };
        // Do not log changes as expired if the destination still has them.
        let in_target = BackupCacheLoader::decide(to, cluster, |cache| {
            cache.next_segments(timeline, Revision(0))
        });
        let in_target = in_target.await.map_err(TransferError::Target)?;
        let first = in_target.first().map_or(Revision(i64::MAX), |first| first.first);
        changes.until = changes.until.min(Revision(first.0 - 1));
        if changes.until > target_log.changes_until(timeline).unwrap_or_default() {
            to.explain_missing_changes(cluster, changes).await.map_err(TransferError::Target)?;
        }
        Ok(())
    }

    /// Returns the segments that the destination lacks, or has with outdated recipients.
    async fn segments_to_copy<'s>(
        &self,
        timeline: TimelineId,
        listed: &'s [ListedSegment],
    ) -> Result<Vec<DueSegment<'s>>, TransferError> {
        let mut in_target = BTreeSet::new();
        for kind in [SegmentKind::Pack, SegmentKind::Live] {
            // The destination may have far more segments than the source.
            let of_kind = || listed.iter().filter(|it| it.kind == kind).map(|it| it.first);
            let Some((first, last)) = of_kind().min().zip(of_kind().max()) else { continue };
            let starts = first..=last;
            let stored = self.to.list_segments(self.cluster, timeline, kind, starts, None).await;
            in_target
                .extend(stored.map_err(TransferError::Target)?.iter().map(|it| (kind, it.first)));
        }

        let is_in_target =
            |segment: &&ListedSegment| in_target.contains(&(segment.kind, segment.first));
        let copied: Vec<_> = listed.iter().filter(is_in_target).collect();
        let was_rotated = self.has_outdated_copies(listed, &copied).await?;

        let mut due = Vec::new();
        for segment in listed {
            let is_replacement = is_in_target(&segment);
            if was_rotated || !is_replacement {
                due.push(DueSegment {
                    segment,
                    substitutes: Vec::new(),
                    is_replacement,
                    is_ordered: false,
                });
            }
        }
        Ok(due)
    }

    /// Returns `true` if a key rotation has finished with the `listed` segments, and those that
    /// were `copied` are not all replaced yet. Rotations and copies both handle the oldest segment
    /// last, so that it stands for all of them.
    async fn has_outdated_copies(
        &self,
        listed: &[ListedSegment],
        copied: &[&ListedSegment],
    ) -> Result<bool, TransferError> {
        let Some((segment, header)) = self.oldest_intact(copied.iter().copied()).await? else {
            return Ok(false);
        };
        let target_header = self.to.segment_header(segment).await;
        if !target_header.is_ok_and(|copy| self.from.is_rotated(&header, &copy)) {
            return Ok(false);
        }
        let oldest = self.oldest_intact(listed.iter()).await?;
        Ok(oldest.is_none_or(|(_, oldest)| !self.from.is_rotated(&header, &oldest)))
    }

    /// Returns the first of `segments` that has a usable header in the source, with that header.
    async fn oldest_intact<'s>(
        &self,
        segments: impl Iterator<Item = &'s ListedSegment> + Send,
    ) -> Result<Option<(&'s ListedSegment, SegmentHeader)>, TransferError> {
        for segment in segments {
            match self.from.segment_header(segment).await {
                Err(error) if error.is_permanent() => {}
                header => return Ok(Some((segment, header.map_err(TransferError::Source)?))),
            }
        }
        Ok(None)
    }

    fn map_transfer_error(&self, error: TransferError) -> Error {
        match error {
            TransferError::Source(error) => Error::CopySource(error),
            TransferError::Target(error) => Error::from_copy_target_error(self.to, error),
        }
    }
}

/// Turns the short segments that start at one of the `merged` revisions into substitutes for the
/// merged segment before them.
fn without_merged<'s>(
    due: Vec<DueSegment<'s>>,
    merged: &BTreeSet<Revision>,
) -> Vec<DueSegment<'s>> {
    let mut kept: Vec<DueSegment<'s>> = Vec::new();
    let mut last_pack = None;
    for next in due {
        if next.segment.kind == SegmentKind::Pack {
            last_pack = Some(kept.len());
        } else if merged.contains(&next.segment.first) {
            if let Some(pack) = last_pack.and_then(|index| kept.get_mut(index)) {
                pack.substitutes.push(next.segment);
            }
            continue;
        }
        kept.push(next);
    }
    kept
}

/// Puts the replacements after the new segments, newest first. Only the oldest waits for the
/// others.
fn in_order(due: Vec<DueSegment<'_>>) -> Vec<DueSegment<'_>> {
    let (mut replacements, mut ordered): (Vec<_>, Vec<_>) =
        due.into_iter().partition(|it| it.is_replacement);
    if let Some(oldest) = replacements.first_mut() {
        oldest.is_ordered = true;
    }
    ordered.extend(replacements.into_iter().rev());
    ordered
}

fn add_to_totals(copied: &mut CopiedChanges, segment: &ListedSegment) {
    copied.segments += 1;
    copied.bytes = copied.bytes.saturating_add(segment.size);
}

/// Returns the last revision in these segments, ignoring corrupt ones.
async fn last_revision(
    from: &Repository,
    segments: &[ListedSegment],
) -> Result<Revision, TransferError> {
    let mut last = Revision(0);
    for segment in segments {
        match from.segment_header(segment).await {
            Err(error) if is_corruption(&error) => {}
            header => last = last.max(header.map_err(TransferError::Source)?.last),
        }
    }
    Ok(last)
}
