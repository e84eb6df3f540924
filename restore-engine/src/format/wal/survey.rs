//! Reads a WAL that may be corrupt, and finds the entries that can be trusted.
//!
//! A survey divides the log into runs: sequences of consecutive entries with an unbroken checksum
//! chain. Entries that a later leader overwrote are removed. Only the locations of entries are kept
//! in memory, and [`Survey::read`] reads them again.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, Seek as _, SeekFrom};
use std::ops::{ControlFlow, RangeInclusive};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use etcdr_schemas::pb::disk::{ConfChange, Entry, HardState, WalMetadata, WalSnapshot};
use etcdr_schemas::report::{ReplayStop, StopReason, WalPosition};
use etcdr_schemas::{ClusterId, MemberId, RaftIndex, Term};
use forced::{DiscardedEntries, Voters};
use prost::Message as _;

use super::resync::{IntactRecordFinder, RecordPosition};
use super::{ENTRY_CONF_CHANGE, RESTORE_TERM, RecordKind, Segment, list_segments};
use crate::disk::local::{LocalFile, is_locked_for_writing};
use crate::error::{Error, Result};
use crate::format::fields::ProtobufFields;

mod forced;

/// The size at which etcd starts a new WAL segment.
const FULL_SEGMENT_BYTES: u64 = 64_000_000;
/// The size at which a span ends, so that reading can start close to any entry.
const MAX_ENTRY_SPAN_BYTES: u64 = 1 << 20;
const MAX_ENTRY_SPANS: usize = 200_000;
const MAX_ENTRY_SEQUENCES: usize = 1000;
const MAX_MEMBERS: usize = 10_000;
/// The memory limit for the entries that change an alarm or the authentication setting.
const MAX_ACCESS_CHANGE_BYTES: usize = 4 << 20;

/// The result of scanning a WAL: the locations of its readable entries, and any breaks.
#[derive(Debug, Default)]
pub struct Survey {
    segment_paths: Vec<PathBuf>,
    metadata: Option<WalMetadata>,
    /// The finished runs, in file order.
    finished_sequences: Vec<WalEntrySequence>,
    /// The run that is being read. After the scan, this is the last run.
    current_sequence: WalEntrySequence,
    span_count: usize,
    /// The index of the first membership change for each member.
    members: BTreeMap<MemberId, u64>,
    voters: Voters,
    is_from_restore: bool,
    access_change_bytes: usize,
    read_failure: Option<String>,
}

/// Consecutive entries with an unbroken checksum chain.
#[derive(Debug, Default)]
struct WalEntrySequence {
    /// The index and term of the leader's snapshot that this run continues from.
    leader_snapshot: Option<(u64, u64)>,
    spans: Vec<WalEntrySpan>,
    /// The highest commit index recorded up to the end of this run.
    commit_index: u64,
    /// Whether this run was found by searching past corruption and has not reached the end of a
    /// segment. Such a run could be part of a stored value that contains WAL records.
    may_be_embedded_in_value: bool,
    /// The break that ended this run, if any.
    ended_by: Option<Damage>,
    /// The highest index that an entry at or after the break can have, if that is known.
    max_index_after_break: Option<u64>,
    /// The entries that a forced new cluster discarded, in file order.
    discarded: Vec<DiscardedEntries>,
    /// The entries that change an alarm or the authentication setting.
    access_changes: Vec<Entry>,
}

/// Consecutive entries of one term in one segment.
#[derive(Debug, Clone, Copy)]
struct WalEntrySpan {
    /// The index of the first entry.
    first_index: u64,
    /// The index of the last entry.
    last_index: u64,
    term: u64,
    /// The position of the segment in [`Survey::segment_paths`].
    segment_index: usize,
    start: RecordPosition,
}

/// A break in a WAL, such as a corrupt record or missing entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// The kind of break.
    pub reason: StopReason,
    /// A description of the problem and its location.
    pub message: String,
}

/// The unbroken sequence of WAL entries after a given raft index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tail {
    /// The index of the last entry, or the given index if no entries follow it.
    pub last: u64,
    /// The highest commit index recorded before any later break.
    pub commit: u64,
    /// The break after the last entry, if any. Entries beyond the break cannot be used.
    pub damage: Option<Damage>,
    /// The first index of the run that contains the given index. `None` if the WAL does not cover
    /// it.
    pub covered_from: Option<u64>,
    /// The position of that run in the survey.
    sequence_index: usize,
    /// The discarded entries that count as applied: the position of each group in the run, and the
    /// index of its last applied entry.
    applied_discarded: Vec<(usize, u64)>,
}

impl Survey {
    /// Reads the WAL in `dir`. Every problem, including a missing directory, is part of the result.
    #[must_use]
    pub fn from_dir(dir: &Path) -> Self {
        let mut survey = Self::default();
        match list_segments(dir) {
            Ok(segments) => {
                survey.segment_paths = segments.into_iter().map(|(_, path)| path).collect();
            }
            Err(error) => survey.current_sequence.ended_by = Some(survey.record_error(&error)),
        }

        let mut crc = 0;
        for segment in 0..survey.segment_paths.len() {
            crc = survey.read_segment(segment, crc).unwrap_or_else(|error| {
                let damage = survey.record_error(&error);
                survey.end_sequence(damage);
                0
            });
        }
        survey
    }

    /// Returns `true` if a running etcd has locked the last segment in `dir`.
    #[must_use]
    pub fn is_locked(dir: &Path) -> bool {
        let last = list_segments(dir).ok().and_then(|mut segments| segments.pop());
        last.is_some_and(|(_, path)| is_locked_for_writing(&path).unwrap_or(false))
    }

    /// Returns the WAL's member, cluster and last entry, or `None` if they cannot be read.
    #[must_use]
    pub fn position(&self) -> Option<WalPosition> {
        let metadata = self.metadata?;
        let (index, term) =
            self.trusted_sequences().rev().find_map(|(_, run)| run.last_index_and_term())?;
        Some(WalPosition {
            member_id: MemberId(metadata.node_id),
            cluster_id: ClusterId(metadata.cluster_id),
            last_term: Term(term),
            last_index: RaftIndex(index),
            commit: RaftIndex(self.current_sequence.commit_index),
        })
    }

    /// Returns the first damage in the log. A gap left by a leader's snapshot is not damage.
    #[must_use]
    pub fn first_damage(&self) -> Option<&Damage> {
        let ends = self.all_sequences().filter_map(|run| run.ended_by.as_ref());
        ends.into_iter().find(|damage| damage.reason != StopReason::Gap)
    }

    /// Returns the last I/O error, if a part of the WAL exists but could not be read. Unlike
    /// corruption, this proves nothing about the entries.
    #[must_use]
    pub fn read_failure(&self) -> Option<&str> {
        self.read_failure.as_deref()
    }

    /// Returns `true` if a restore wrote the start of the WAL. The restored keys were then never in
    /// the WAL.
    #[must_use]
    pub const fn is_from_restore(&self) -> bool {
        self.is_from_restore
    }

    /// Returns `true` if the WAL starts with the bootstrap of an empty cluster. This requires an
    /// entry from an elected leader, because the WAL could otherwise be the truncated WAL of a
    /// restore.
    #[must_use]
    pub fn starts_at_bootstrap(&self) -> bool {
        let tail = self.tail(0);
        !self.is_from_restore && self.term_at(&tail, tail.last) > Some(RESTORE_TERM)
    }

    /// Returns the members that the log mentions, each with the index of its first membership
    /// change, or 0 if only a snapshot record lists it.
    #[must_use]
    pub const fn members(&self) -> &BTreeMap<MemberId, u64> {
        &self.members
    }

    /// Returns the entries that can be applied to a database with this consistent index.
    #[must_use]
    pub fn tail(&self, index: u64) -> Tail {
        let next = index.saturating_add(1);
        let starts_early_enough = |(_, run): &(usize, &WalEntrySequence)| {
            run.first_index().is_some_and(|first| first <= next)
        };
        let Some((run_index, run)) = self.trusted_sequences().rev().find(starts_early_enough)
        else {
            let damage = Some(self.explain_missing_entry(next));
            return Tail {
                last: index,
                commit: 0,
                damage,
                covered_from: None,
                sequence_index: usize::MAX,
                applied_discarded: Vec::new(),
            };
        };

        // Uncommitted entries are obsolete from the point where a later run overwrites them. A
        // snapshot from the leader replaces all of them.
        let later_runs = || self.all_sequences().skip(run_index + 1);
        let first_overwritten = match later_runs().next() {
            Some(WalEntrySequence { leader_snapshot: Some(_), .. }) => Some(0),
            _ => later_runs().filter_map(WalEntrySequence::first_index).min(),
        };
        let valid_to = first_overwritten.map_or(u64::MAX, |first| first.saturating_sub(1));
        let last = run
            .last_index_and_term()
            .map_or(0, |(last, _)| last)
            .min(valid_to.max(run.commit_index).max(index));

        let committed = index.max(run.commit_index);
        let ends_early = || {
            Damage::gap(format!(
                "the WAL ends at entry {last}, but entries up to {committed} were committed"
            ))
        };
        // A break loses nothing if the result already contains every entry that it can hide.
        let reached = last.max(index);
        let is_complete = run
            .max_index_after_break
            .is_some_and(|max| max.max(self.current_sequence.commit_index) <= reached);
        let damage = run.ended_by.clone().or_else(|| (last < committed).then(ends_early));
        Tail {
            last: reached,
            commit: run.commit_index,
            damage: damage.filter(|_| !is_complete),
            covered_from: run.first_index().filter(|_| last >= index),
            sequence_index: run_index,
            applied_discarded: Vec::new(),
        }
    }

    /// Returns the term of entry `index`, or `None` if the entry is not in the run of `tail`.
    #[must_use]
    pub(crate) fn term_at(&self, tail: &Tail, index: u64) -> Option<u64> {
        self.sequence(tail)?.term_at(index)
    }

    /// Describes a replay that stops after entry `index`.
    #[must_use]
    pub fn stop_after(&self, index: u64, damage: Damage) -> ReplayStop {
        let last = self.position().map_or(0, |wal| wal.last_index.max(wal.commit).0);
        ReplayStop {
            reason: damage.reason,
            message: damage.message,
            entries_left: last.saturating_sub(index),
        }
    }

    /// Passes the entries of the tail's run that are within `range` to `visit`, in order.
    ///
    /// # Errors
    /// Fails if a segment has changed or become unreadable since the survey, or if `visit` fails.
    pub fn read(
        &self,
        tail: &Tail,
        range: RangeInclusive<u64>,
        visit: &mut dyn FnMut(&Entry) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        let Some(run) = self.sequence(tail) else { return Ok(()) };
        for (spans, part) in run.splice_discarded(&tail.applied_discarded, range) {
            for span in spans {
                if self.read_span(span, &part, &mut |entry| visit(&entry))?.is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Passes the entries of the tail's run up to index `last` to `visit`, newest first. This
    /// includes discarded entries; see [`Self::is_contested`].
    pub(crate) fn read_backward(
        &self,
        tail: &Tail,
        last: u64,
        visit: &mut dyn FnMut(&Entry) -> Result<ControlFlow<()>>,
    ) -> Result<()> {
        let spans = self.sequence(tail).map(WalEntrySequence::spans_with_discarded);
        for (span, first) in spans.unwrap_or_default().into_iter().rev() {
            let mut entries = Vec::new();
            let _ = self.read_span(span, &(first..=last), &mut |entry| {
                entries.push(entry);
                Ok(ControlFlow::Continue(()))
            })?;
            for entry in entries.iter().rev() {
                if visit(entry)?.is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Returns the entries of the tail's run that change an alarm or the authentication setting, or
    /// `None` if there are too many to list.
    pub(crate) fn access_changes(&self, tail: &Tail) -> Option<&[Entry]> {
        let run = self.sequence(tail)?;
        (self.access_change_bytes <= MAX_ACCESS_CHANGE_BYTES).then_some(&run.access_changes)
    }

    fn read_span(
        &self,
        span: &WalEntrySpan,
        range: &RangeInclusive<u64>,
        visit: &mut dyn FnMut(Entry) -> Result<ControlFlow<()>>,
    ) -> Result<ControlFlow<()>> {
        let last = span.last_index.min(*range.end());
        if last < span.first_index.max(*range.start()) {
            return Ok(ControlFlow::Continue(()));
        }

        let mut segment = self.open_segment(span.segment_index, span.start)?;
        for index in span.first_index..=last {
            let entry = read_entry(&mut segment, index)?;
            if range.contains(&index) && visit(entry)?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    fn sequence(&self, tail: &Tail) -> Option<&WalEntrySequence> {
        self.all_sequences().nth(tail.sequence_index)
    }

    fn all_sequences(&self) -> impl Iterator<Item = &WalEntrySequence> {
        self.finished_sequences.iter().chain([&self.current_sequence])
    }

    /// Returns the runs that are known to be real WAL records, each with its position.
    fn trusted_sequences(&self) -> impl DoubleEndedIterator<Item = (usize, &WalEntrySequence)> {
        let runs = self
            .finished_sequences
            .iter()
            .enumerate()
            .chain([(self.finished_sequences.len(), &self.current_sequence)]);
        runs.filter(|(_, run)| !run.may_be_embedded_in_value)
    }

    /// Explains why no run contains entry `next`.
    fn explain_missing_entry(&self, next: u64) -> Damage {
        let first = self.trusted_sequences().filter_map(|(_, run)| run.first_index()).min();
        let starts_late = first.map(|first| {
            Damage::gap(format!(
                "the WAL starts at entry {first}, but the replay must start at entry {next}"
            ))
        });
        let at_start = self.all_sequences().next().filter(|run| run.first_index().is_none());
        let damage = at_start.and_then(|run| run.ended_by.clone());
        damage.or(starts_late).unwrap_or_else(|| Damage::gap("the WAL has no entries".to_owned()))
    }

    fn open_segment(
        &self,
        segment_index: usize,
        start: RecordPosition,
    ) -> Result<Segment<BufReader<File>>> {
        let path = self.segment_paths.get(segment_index).cloned().unwrap_or_default();
        let to_error = |source| Error::io("read", &path, source);
        let mut file = File::open(&path).map_err(to_error)?;
        let size = file.metadata().map_err(to_error)?.len();
        file.seek(SeekFrom::Start(start.offset)).map_err(to_error)?;

        let input = BufReader::with_capacity(1 << 16, file);
        let is_last = segment_index + 1 == self.segment_paths.len();
        Ok(Segment {
            next_frame_offset: start.offset,
            ..Segment::new(input, path, size, start.preceding_crc, is_last)
        })
    }
}

// Building the survey.

impl Survey {
    /// Returns the break that `error` causes, and remembers an I/O error.
    fn record_error(&mut self, error: &Error) -> Damage {
        if error.is_io_failure() {
            self.read_failure = Some(error.to_string());
        }
        Damage::from_error(error)
    }

    /// Reads every intact part of a segment. Returns the checksum at its end, or 0 after damage.
    fn read_segment(&mut self, segment_index: usize, preceding_crc: u32) -> Result<u32> {
        let mut start = RecordPosition { offset: 0, preceding_crc };
        let mut segment = self.open_segment(segment_index, start)?;
        let file = LocalFile::open(&segment.path)?;
        let mut finder = IntactRecordFinder::new(&file, &segment.path);

        loop {
            let damage = match self.read_records(segment_index, &mut segment, &mut start) {
                Ok(()) => damage_at_segment_end(&segment, &finder)?,
                Err(error) => Some(self.record_error(&error)),
            };
            let Some(damage) = damage else {
                self.current_sequence.may_be_embedded_in_value = false;
                if segment.is_last_in_wal && segment.next_frame_offset >= FULL_SEGMENT_BYTES {
                    let path = segment.path.display();
                    self.end_sequence(Damage::gap(format!("the segment after {path} is missing")));
                }
                return Ok(segment.crc);
            };

            if damage.reason == StopReason::TornRecord
                && !finder.has_data_after(segment.frame_end)?
            {
                self.current_sequence.may_be_embedded_in_value = false;
            }
            // At offset 0, a whole segment may be missing.
            let is_in_last_records = segment.is_last_in_wal && start.offset > 0;
            if damage.reason == StopReason::CorruptRecord
                && is_in_last_records
                && !self.is_at_size_limit()
                && let Some((last, _)) = self.current_sequence.last_index_and_term()
            {
                let entries = finder.count_entries_after(start.offset)?;
                self.current_sequence.max_index_after_break =
                    entries.map(|entries| last.saturating_add(entries));
            }
            self.end_sequence(damage);
            let next =
                if self.is_at_size_limit() { None } else { finder.next_record(start.offset)? };
            let Some(next) = next else { return Ok(0) };

            self.current_sequence.may_be_embedded_in_value = true;
            segment = self.open_segment(segment_index, next)?;
        }
    }

    /// Reads records until the segment ends. On return, `start` is the position after the last
    /// accepted record.
    fn read_records(
        &mut self,
        segment_index: usize,
        segment: &mut Segment<BufReader<File>>,
        start: &mut RecordPosition,
    ) -> Result<()> {
        loop {
            *start =
                RecordPosition { offset: segment.next_frame_offset, preceding_crc: segment.crc };
            let Some((kind, data)) = segment.next_record()? else { return Ok(()) };
            self.add_record(kind, data, segment_index, *start).map_err(|reason| Error::Wal {
                path: segment.path.clone(),
                offset: start.offset,
                reason: reason.to_owned(),
            })?;
        }
    }

    fn add_record(
        &mut self,
        kind: RecordKind,
        data: Bytes,
        segment: usize,
        start: RecordPosition,
    ) -> Result<(), &'static str> {
        let malformed = |_| "the record cannot be decoded";
        if self.is_at_size_limit() {
            return Err("the WAL is too fragmented");
        }
        match kind {
            RecordKind::Crc => {}
            RecordKind::Metadata => {
                let metadata = WalMetadata::decode(data).map_err(malformed)?;
                if *self.metadata.get_or_insert(metadata) != metadata {
                    // Stop the survey, because later records cannot be attributed to either member.
                    self.span_count = MAX_ENTRY_SPANS;
                    return Err("the segment belongs to another member");
                }
            }
            RecordKind::State => {
                let state = HardState::decode(data).map_err(malformed)?;
                // A new cluster holds no election in term 1, but a restore records a vote.
                self.is_from_restore |= state.term == RESTORE_TERM && state.vote != 0;
                self.current_sequence.commit_index =
                    self.current_sequence.commit_index.max(state.commit);
            }
            RecordKind::Snapshot => {
                self.add_snapshot(&WalSnapshot::decode(data).map_err(malformed)?);
            }
            RecordKind::Entry => {
                let entry = Entry::decode(data).map_err(malformed)?;
                if !(1..u64::MAX).contains(&entry.index) {
                    return Err("the entry has an invalid index");
                }
                self.add_entry(&entry, segment, start);
            }
        }
        Ok(())
    }

    fn add_snapshot(&mut self, mark: &WalSnapshot) {
        if mark.index == 0 {
            return;
        }
        self.is_from_restore |= mark.term == RESTORE_TERM;
        let member_ids =
            mark.conf_state.iter().flat_map(|state| state.voters.iter().chain(&state.learners));
        for id in member_ids {
            self.add_member(*id, 0);
        }
        mark.conf_state.iter().for_each(|state| self.voters.add_from_snapshot(&state.voters));

        // A member takes its own snapshots only at entries that it has. Any other snapshot came
        // from the leader.
        let is_own = mark.index <= self.current_sequence.commit_index
            || self.current_sequence.term_at(mark.index) == Some(mark.term);
        if !is_own {
            let message = format!(
                "the member received a raft snapshot from the leader instead of \
                 the entries up to {}",
                mark.index
            );
            self.end_sequence_at_gap(message);
            self.current_sequence.leader_snapshot = Some((mark.index, mark.term));
        }
    }

    fn add_entry(&mut self, entry: &Entry, segment_index: usize, start: RecordPosition) {
        let index = entry.index;
        if self.current_sequence.leader_snapshot.is_some_and(|(snapshot, _)| index <= snapshot) {
            self.discard_leader_snapshot();
        }
        if let Some((last, _)) =
            self.current_sequence.last_index_and_term().filter(|(last, _)| index - 1 > *last)
        {
            self.end_sequence_at_gap(format!(
                "entries {} to {} are not in the WAL",
                last + 1,
                index - 1
            ));
        }
        let change = (entry.r#type == ENTRY_CONF_CHANGE)
            .then(|| ConfChange::decode(entry.data.clone().unwrap_or_default()).ok())
            .flatten();
        self.keep_discarded_entries(index, change.as_ref());
        self.voters.add_entry(index, change.as_ref());
        if let Some(change) = change {
            self.add_member(change.node_id, index);
        }
        self.track_access_change(entry);

        // An entry replaces the existing entry with the same index and all later entries.
        let spans = &mut self.current_sequence.spans;
        let is_overwrite = spans.last().is_some_and(|span| span.last_index >= index);
        spans.truncate(spans.partition_point(|span| span.first_index < index));
        if let Some(span) = spans.last_mut() {
            let extends_span = !is_overwrite
                && span.term == entry.term
                && span.segment_index == segment_index
                && start.offset - span.start.offset < MAX_ENTRY_SPAN_BYTES;
            span.last_index = if extends_span { index } else { index - 1 };
            if extends_span {
                return;
            }
        }
        spans.push(WalEntrySpan {
            first_index: index,
            last_index: index,
            term: entry.term,
            segment_index,
            start,
        });
        self.span_count += 1;
    }

    fn track_access_change(&mut self, entry: &Entry) {
        let changes = &mut self.current_sequence.access_changes;
        while changes.pop_if(|change| change.index >= entry.index).is_some() {}

        if let Some(request) = &entry.data
            && entry.r#type != ENTRY_CONF_CHANGE
            && is_access_change(request)
        {
            self.access_change_bytes += request.len() + 2 * size_of::<Entry>();
            changes.extend(
                (self.access_change_bytes <= MAX_ACCESS_CHANGE_BYTES).then(|| entry.clone()),
            );
        }
    }

    /// Discards the leader's snapshot and resumes the previous run, because the member restarted
    /// before it had committed the snapshot.
    fn discard_leader_snapshot(&mut self) {
        self.current_sequence.leader_snapshot = None;
        let was_split =
            |run: &mut WalEntrySequence| run.ended_by.as_ref().is_some_and(Damage::is_gap);
        if self.current_sequence.spans.is_empty()
            && let Some(previous) = self.finished_sequences.pop_if(was_split)
        {
            self.current_sequence = WalEntrySequence {
                ended_by: None,
                commit_index: self.current_sequence.commit_index,
                ..previous
            };
        }
    }

    fn add_member(&mut self, id: u64, index: u64) {
        if self.members.len() < MAX_MEMBERS {
            self.members.entry(MemberId(id)).or_insert(index);
        }
    }

    /// Ends the current run because entries are missing, although the checksum chain is intact.
    fn end_sequence_at_gap(&mut self, message: String) {
        if self.current_sequence.first_index().is_some() {
            let is_unanchored = self.current_sequence.may_be_embedded_in_value;
            self.end_sequence(Damage::gap(message));
            self.current_sequence.may_be_embedded_in_value = is_unanchored;
        }
    }

    fn end_sequence(&mut self, damage: Damage) {
        if self.finished_sequences.len() < MAX_ENTRY_SEQUENCES {
            let next = WalEntrySequence {
                commit_index: self.current_sequence.commit_index,
                ..WalEntrySequence::default()
            };
            let ended = std::mem::replace(&mut self.current_sequence, next);
            self.finished_sequences.push(WalEntrySequence { ended_by: Some(damage), ..ended });
        } else {
            self.current_sequence.ended_by = Some(damage);
        }
    }

    /// Returns `true` if the survey has reached its limit on runs or spans.
    fn is_at_size_limit(&self) -> bool {
        self.finished_sequences.len() >= MAX_ENTRY_SEQUENCES || self.span_count >= MAX_ENTRY_SPANS
    }
}

impl WalEntrySequence {
    /// Returns the index at which the run starts, or `None` if it is empty.
    fn first_index(&self) -> Option<u64> {
        let after_snapshot = self.leader_snapshot.map(|(index, _)| index.saturating_add(1));
        after_snapshot.or(self.spans.first().map(|span| span.first_index))
    }

    /// Returns the index and term of the run's last entry, or of its snapshot if it has no entries.
    fn last_index_and_term(&self) -> Option<(u64, u64)> {
        self.spans.last().map(|span| (span.last_index, span.term)).or(self.leader_snapshot)
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        let span = self.spans.get(self.spans.partition_point(|span| span.last_index < index));
        let entry_term = span.filter(|span| span.first_index <= index).map(|span| span.term);
        let snapshot = self.leader_snapshot.filter(|(snapshot_index, _)| *snapshot_index == index);
        entry_term.or(snapshot.map(|(_, term)| term))
    }
}

impl Damage {
    const fn gap(message: String) -> Self {
        Self { reason: StopReason::Gap, message }
    }

    fn is_gap(&self) -> bool {
        self.reason == StopReason::Gap
    }

    fn from_error(error: &Error) -> Self {
        let reason = match error {
            Error::Wal { path, .. } if !path.is_dir() => StopReason::CorruptRecord,
            _ => StopReason::Unreadable,
        };
        Self { reason, message: error.to_string() }
    }
}

/// Returns `true` if a request raises or disarms an alarm, or enables or disables authentication
/// (FORMATS.md 9.1). An alarm request without fields only lists the alarms.
fn is_access_change(request: &[u8]) -> bool {
    ProtobufFields::new(request).flatten().any(|(number, body)| match number {
        10 => body.as_bytes().is_some_and(|body| !body.is_empty()),
        _ => matches!(number, 1000 | 1011),
    })
}

/// Returns the break at the position where a segment's reader stopped, or `None` for a clean end.
fn damage_at_segment_end<R>(
    segment: &Segment<R>,
    finder: &IntactRecordFinder<'_>,
) -> Result<Option<Damage>> {
    let offset = segment.next_frame_offset;
    let (reason, problem) = if segment.torn.is_some() {
        (StopReason::TornRecord, format!("has a torn record at byte {offset}"))
    } else if finder.has_data_after(offset)? {
        (StopReason::DataAfterEnd, format!("has data after its apparent end at byte {offset}"))
    } else if offset == 0 {
        (StopReason::Unreadable, "is empty".to_owned())
    } else {
        return Ok(None);
    };
    Ok(Some(Damage { reason, message: format!("{} {problem}", segment.path.display()) }))
}

/// Reads the next raft entry from `segment`, and fails unless it has the given index.
fn read_entry(segment: &mut Segment<BufReader<File>>, index: u64) -> Result<Entry> {
    while let Some((kind, data)) = segment.next_record()? {
        if kind == RecordKind::Entry {
            match Entry::decode(data) {
                Ok(entry) if entry.index == index => return Ok(entry),
                _ => break,
            }
        }
    }
    Err(segment.corruption_error("the segment changed while it was being read".to_owned()))
}
