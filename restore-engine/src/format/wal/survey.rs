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
use prost::Message as _;

use super::resync::{RecordFinder, RecordPosition};
use super::{ENTRY_CONF_CHANGE, RESTORE_TERM, RecordKind, Segment, list_segments};
use crate::disk::local::{LocalFile, is_locked_for_writing};
use crate::error::{Error, Result};

/// The size at which etcd starts a new WAL segment.
const FULL_SEGMENT_BYTES: u64 = 64_000_000;
/// The size at which a span ends, so that reading can start close to any entry.
const MAX_SPAN_BYTES: u64 = 1 << 20;
const MAX_SPANS: usize = 200_000;
const MAX_RUNS: usize = 1000;
const MAX_MEMBERS: usize = 10_000;

/// The result of scanning a WAL: the locations of its readable entries, and any breaks.
#[derive(Debug, Default)]
pub struct Survey {
    segments: Vec<PathBuf>,
    metadata: Option<WalMetadata>,
    /// The finished runs, in file order.
    runs: Vec<EntryRun>,
    /// The run that is being read. After the scan, this is the last run.
    current: EntryRun,
    span_count: usize,
    /// The index of the first membership change for each member.
    members: BTreeMap<MemberId, u64>,
    is_from_restore: bool,
}

/// Consecutive entries with an unbroken checksum chain.
#[derive(Debug, Default)]
struct EntryRun {
    /// The index and term of the leader's snapshot that this run continues from.
    snapshot: Option<(u64, u64)>,
    spans: Vec<Span>,
    /// The highest commit index recorded up to the end of this run.
    commit: u64,
    /// Whether this run was found by searching past corruption and has not reached the end of a
    /// segment. Such a run could be part of a stored value that contains WAL records.
    is_unanchored: bool,
    /// The break that ended this run, if any.
    end: Option<Damage>,
}

/// Consecutive entries of one term in one segment.
#[derive(Debug, Clone, Copy)]
struct Span {
    /// The index of the first entry.
    first: u64,
    /// The index of the last entry.
    last: u64,
    term: u64,
    /// The position of the segment in [`Survey::segments`].
    segment: usize,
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
    run: usize,
}

impl Survey {
    /// Reads the WAL in `dir`. Every problem, including a missing directory, is part of the result.
    #[must_use]
    pub fn from_dir(dir: &Path) -> Self {
        let mut survey = Self::default();
        match list_segments(dir) {
            Ok(segments) => survey.segments = segments.into_iter().map(|(_, path)| path).collect(),
            Err(error) => survey.current.end = Some(Damage::from_error(&error)),
        }

        let mut crc = 0;
        for segment in 0..survey.segments.len() {
            crc = survey.read_segment(segment, crc).unwrap_or_else(|error| {
                survey.end_run(Damage::from_error(&error));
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
        let (index, term) = self.anchored_runs().rev().find_map(|(_, run)| run.last())?;
        Some(WalPosition {
            member_id: MemberId(metadata.node_id),
            cluster_id: ClusterId(metadata.cluster_id),
            last_term: Term(term),
            last_index: RaftIndex(index),
            commit: RaftIndex(self.current.commit),
        })
    }

    /// Returns the first damage in the log. A gap left by a leader's snapshot is not damage.
    #[must_use]
    pub fn first_damage(&self) -> Option<&Damage> {
        let ends = self.all_runs().filter_map(|run| run.end.as_ref());
        ends.into_iter().find(|damage| damage.reason != StopReason::Gap)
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
        let starts_early_enough =
            |(_, run): &(usize, &EntryRun)| run.first().is_some_and(|first| first <= next);
        let Some((run_index, run)) = self.anchored_runs().rev().find(starts_early_enough) else {
            let damage = Some(self.explain_missing_start(next));
            return Tail { last: index, commit: 0, damage, covered_from: None, run: usize::MAX };
        };

        // Uncommitted entries are obsolete from the point where a later run overwrites them. A
        // snapshot from the leader replaces all of them.
        let later_runs = || self.all_runs().skip(run_index + 1);
        let first_overwritten = match later_runs().next() {
            Some(EntryRun { snapshot: Some(_), .. }) => Some(0),
            _ => later_runs().filter_map(EntryRun::first).min(),
        };
        let valid_to = first_overwritten.map_or(u64::MAX, |first| first.saturating_sub(1));
        let last = run.last().map_or(0, |(last, _)| last).min(valid_to.max(run.commit).max(index));

        let committed = index.max(run.commit);
        let ends_early = || {
            Damage::gap(format!(
                "the WAL ends at entry {last}, but entries up to {committed} were committed"
            ))
        };
        Tail {
            last: last.max(index),
            commit: run.commit,
            damage: run.end.clone().or_else(|| (last < committed).then(ends_early)),
            covered_from: run.first().filter(|_| last >= index),
            run: run_index,
        }
    }

    /// Returns the term of entry `index`, or `None` if the entry is not in the run of `tail`.
    #[must_use]
    pub fn term_at(&self, tail: &Tail, index: u64) -> Option<u64> {
        self.all_runs().nth(tail.run)?.term_at(index)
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
        let spans = self.all_runs().nth(tail.run).map_or(&[][..], |run| &run.spans);
        for span in spans {
            let last = span.last.min(*range.end());
            if last < span.first.max(*range.start()) {
                continue;
            }

            let mut segment = self.open_segment(span.segment, span.start)?;
            for index in span.first..=last {
                let entry = read_entry(&mut segment, index)?;
                if range.contains(&index) && visit(&entry)?.is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    fn all_runs(&self) -> impl Iterator<Item = &EntryRun> {
        self.runs.iter().chain([&self.current])
    }

    /// Returns the runs that are known to be real WAL records, each with its position.
    fn anchored_runs(&self) -> impl DoubleEndedIterator<Item = (usize, &EntryRun)> {
        let runs = self.runs.iter().enumerate().chain([(self.runs.len(), &self.current)]);
        runs.filter(|(_, run)| !run.is_unanchored)
    }

    /// Explains why no run contains entry `next`.
    fn explain_missing_start(&self, next: u64) -> Damage {
        let first = self.anchored_runs().filter_map(|(_, run)| run.first()).min();
        let starts_late = first.map(|first| {
            Damage::gap(format!(
                "the WAL starts at entry {first}, but the replay must start at entry {next}"
            ))
        });
        let at_start = self.all_runs().next().filter(|run| run.first().is_none());
        let damage = at_start.and_then(|run| run.end.clone());
        damage.or(starts_late).unwrap_or_else(|| Damage::gap("the WAL has no entries".to_owned()))
    }

    fn open_segment(
        &self,
        segment_index: usize,
        start: RecordPosition,
    ) -> Result<Segment<BufReader<File>>> {
        let path = self.segments.get(segment_index).cloned().unwrap_or_default();
        let to_error = |source| Error::io("read", &path, source);
        let mut file = File::open(&path).map_err(to_error)?;
        let size = file.metadata().map_err(to_error)?.len();
        file.seek(SeekFrom::Start(start.offset)).map_err(to_error)?;

        let input = BufReader::with_capacity(1 << 16, file);
        let is_last = segment_index + 1 == self.segments.len();
        Ok(Segment { offset: start.offset, ..Segment::new(input, path, size, start.crc, is_last) })
    }
}

// Building the survey.

impl Survey {
    /// Reads every intact part of a segment. Returns the checksum at its end, or 0 after damage.
    fn read_segment(&mut self, segment_index: usize, crc: u32) -> Result<u32> {
        let mut start = RecordPosition { offset: 0, crc };
        let mut segment = self.open_segment(segment_index, start)?;
        let file = LocalFile::open(&segment.path)?;
        let mut finder = RecordFinder::new(&file, &segment.path);

        loop {
            let damage = match self.read_records(segment_index, &mut segment, &mut start) {
                Ok(()) => damage_at_end(&segment, &finder)?,
                Err(error) => Some(Damage::from_error(&error)),
            };
            let Some(damage) = damage else {
                self.current.is_unanchored = false;
                if segment.is_last && segment.offset >= FULL_SEGMENT_BYTES {
                    let path = segment.path.display();
                    self.end_run(Damage::gap(format!("the segment after {path} is missing")));
                }
                return Ok(segment.crc);
            };

            if damage.reason == StopReason::TornRecord
                && !finder.has_data_after(segment.frame_end)?
            {
                self.current.is_unanchored = false;
            }
            self.end_run(damage);
            let next = if self.is_full() { None } else { finder.next_record(start.offset)? };
            let Some(next) = next else { return Ok(0) };

            self.current.is_unanchored = true;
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
            *start = RecordPosition { offset: segment.offset, crc: segment.crc };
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
        if self.is_full() {
            return Err("the WAL is too fragmented");
        }
        match kind {
            RecordKind::Crc => {}
            RecordKind::Metadata => {
                let metadata = WalMetadata::decode(data).map_err(malformed)?;
                if *self.metadata.get_or_insert(metadata) != metadata {
                    // Stop the survey, because later records cannot be attributed to either member.
                    self.span_count = MAX_SPANS;
                    return Err("the segment belongs to another member");
                }
            }
            RecordKind::State => {
                let state = HardState::decode(data).map_err(malformed)?;
                // A new cluster holds no election in term 1, but a restore records a vote.
                self.is_from_restore |= state.term == RESTORE_TERM && state.vote != 0;
                self.current.commit = self.current.commit.max(state.commit);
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

        // A member takes its own snapshots only at entries that it has. Any other snapshot came
        // from the leader.
        let is_own = mark.index <= self.current.commit
            || self.current.term_at(mark.index) == Some(mark.term);
        if !is_own {
            let message = format!(
                "the member received a raft snapshot from the leader instead of \
                 the entries up to {}",
                mark.index
            );
            self.split_run(message);
            self.current.snapshot = Some((mark.index, mark.term));
        }
    }

    fn add_entry(&mut self, entry: &Entry, segment: usize, start: RecordPosition) {
        let index = entry.index;
        if self.current.snapshot.is_some_and(|(snapshot, _)| index <= snapshot) {
            self.abandon_snapshot();
        }
        if let Some((last, _)) = self.current.last().filter(|(last, _)| index - 1 > *last) {
            self.split_run(format!("entries {} to {} are not in the WAL", last + 1, index - 1));
        }
        if entry.r#type == ENTRY_CONF_CHANGE
            && let Ok(change) = ConfChange::decode(entry.data.clone().unwrap_or_default())
        {
            self.add_member(change.node_id, index);
        }

        // An entry replaces the existing entry with the same index and all later entries.
        let spans = &mut self.current.spans;
        let is_overwrite = spans.last().is_some_and(|span| span.last >= index);
        spans.truncate(spans.partition_point(|span| span.first < index));
        if let Some(span) = spans.last_mut() {
            let extends_span = !is_overwrite
                && span.term == entry.term
                && span.segment == segment
                && start.offset - span.start.offset < MAX_SPAN_BYTES;
            span.last = if extends_span { index } else { index - 1 };
            if extends_span {
                return;
            }
        }
        spans.push(Span { first: index, last: index, term: entry.term, segment, start });
        self.span_count += 1;
    }

    /// Discards the leader's snapshot and resumes the previous run, because the member restarted
    /// before it had committed the snapshot.
    fn abandon_snapshot(&mut self) {
        self.current.snapshot = None;
        let was_split = |run: &mut EntryRun| run.end.as_ref().is_some_and(Damage::is_gap);
        if self.current.spans.is_empty()
            && let Some(previous) = self.runs.pop_if(was_split)
        {
            self.current = EntryRun { end: None, commit: self.current.commit, ..previous };
        }
    }

    fn add_member(&mut self, id: u64, index: u64) {
        if self.members.len() < MAX_MEMBERS {
            self.members.entry(MemberId(id)).or_insert(index);
        }
    }

    /// Ends the current run because entries are missing, although the checksum chain is intact.
    fn split_run(&mut self, message: String) {
        if self.current.first().is_some() {
            let is_unanchored = self.current.is_unanchored;
            self.end_run(Damage::gap(message));
            self.current.is_unanchored = is_unanchored;
        }
    }

    fn end_run(&mut self, damage: Damage) {
        if self.runs.len() < MAX_RUNS {
            let next = EntryRun { commit: self.current.commit, ..EntryRun::default() };
            let ended = std::mem::replace(&mut self.current, next);
            self.runs.push(EntryRun { end: Some(damage), ..ended });
        } else {
            self.current.end = Some(damage);
        }
    }

    /// Returns `true` if the survey has reached its limit on runs or spans.
    fn is_full(&self) -> bool {
        self.runs.len() >= MAX_RUNS || self.span_count >= MAX_SPANS
    }
}

impl EntryRun {
    /// Returns the index at which the run starts, or `None` if it is empty.
    fn first(&self) -> Option<u64> {
        let after_snapshot = self.snapshot.map(|(index, _)| index.saturating_add(1));
        after_snapshot.or(self.spans.first().map(|span| span.first))
    }

    /// Returns the index and term of the run's last entry, or of its snapshot if it has no entries.
    fn last(&self) -> Option<(u64, u64)> {
        self.spans.last().map(|span| (span.last, span.term)).or(self.snapshot)
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        let span = self.spans.get(self.spans.partition_point(|span| span.last < index));
        let entry_term = span.filter(|span| span.first <= index).map(|span| span.term);
        let snapshot = self.snapshot.filter(|(snapshot_index, _)| *snapshot_index == index);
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

/// Returns the break at the position where a segment's reader stopped, or `None` for a clean end.
fn damage_at_end<R>(segment: &Segment<R>, finder: &RecordFinder<'_>) -> Result<Option<Damage>> {
    let offset = segment.offset;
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
