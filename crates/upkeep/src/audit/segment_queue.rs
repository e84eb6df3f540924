//! Orders the segments that an audit verifies, and tracks their results. Performs no I/O.
//!
//! Audits visit all segments in passes. A report lists the ranges that the current pass has
//! verified, so the next audit continues with the others, whatever was merged or pruned since.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use chrono::{DateTime, Utc};
use etcdr_backup::archive::graph::coverage;
use etcdr_backup::archive::reading::check::{self, ArchiveHeaders, SegmentOutcome};
use etcdr_backup::reports::audits::EarlierPass;
use etcdr_repository::ListedSegment;
use etcdr_schemas::Revision;
use etcdr_schemas::report::{
    ArchiveAudit, AuditSample, AuditSettings, DamagedChanges, Finding, Level, SegmentRange,
    Severity,
};
use etcdr_schemas::stream::{SegmentKind, TimelineId};

use super::choose::sample_size;
use super::sharing::Reverification;

/// The maximum number of ranges in a report. The segments of further ranges are verified again.
const MAX_VERIFIED_RANGES: usize = 10_000;

/// The changes of a timeline after a snapshot, which a recovery point needs.
#[derive(Debug, Clone, Copy)]
pub(super) struct NeededChanges {
    pub(super) timeline: TimelineId,
    /// The revision of the snapshot.
    pub(super) after: Revision,
}

/// The recovery points whose segments every audit verifies first.
#[derive(Debug, Default)]
pub(super) struct Needs {
    /// The changes that `now` needs, and the time of its snapshot.
    pub(super) now: Option<(NeededChanges, DateTime<Utc>)>,
    pub(super) lost_ends: Vec<NeededChanges>,
}

/// The reason to verify a segment, most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    Now,
    LostEnd,
    /// The last audit found the segment damaged, and it may have been repaired since.
    Damaged,
    Rest,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Status {
    Pending,
    Valid,
    Damaged,
    Unchecked,
    Gone,
}

#[derive(Debug)]
struct Entry {
    timeline: TimelineId,
    listed: ListedSegment,
    last: Revision,
    /// The time at which the last change was received.
    to: DateTime<Utc>,
    /// Whether the segment continues other records than the timeline has.
    is_spliced: bool,
    priority: Priority,
    status: Status,
    /// Whether `status` comes from an earlier report.
    is_inherited: bool,
}

impl Entry {
    const fn sort_key(&self) -> (TimelineId, SegmentKind, Revision) {
        (self.timeline, self.listed.kind, self.listed.first)
    }
}

/// The segments of one audit that have an intact header.
#[derive(Debug, Default)]
pub(super) struct SegmentQueue {
    /// The segments, in the order of [`Entry::sort_key`].
    entries: Vec<Entry>,
    /// The indexes of the entries to verify, in order.
    pending: VecDeque<usize>,
    /// The findings, by the index of their entry.
    findings: BTreeMap<usize, Finding>,
    /// The number of segments of [`Priority::Rest`] that the sample still allows.
    sample_left: usize,
    /// Whether the next pass starts when this one ends. A resumed audit ends with its pass.
    may_start_pass: bool,
    now: Option<(NeededChanges, DateTime<Utc>)>,
    /// The timeline and first revision of each segment whose header is damaged.
    damaged_headers: Vec<(TimelineId, Revision)>,
    unavailable: BTreeMap<TimelineId, Vec<ListedSegment>>,
}

impl SegmentQueue {
    /// Creates the queue. A new audit verifies again what is needed and what was damaged. With a
    /// `schedule`, it instead verifies again what has failed, what has become due, and the
    /// accompanying keys, which other audits found damaged.
    pub(super) fn new(
        headers: ArchiveHeaders,
        needs: &Needs,
        settings: &AuditSettings,
        earlier: Option<EarlierPass>,
        is_resumed: bool,
        schedule: Option<(Reverification, &BTreeSet<String>)>,
    ) -> Self {
        let may_start_pass = !is_resumed && schedule.is_none();
        let mut queue = Self { may_start_pass, now: needs.now, ..Self::default() };
        queue.add_segments(headers, needs);
        if settings.level == Level::Manifest {
            queue.entries.iter_mut().for_each(|entry| entry.status = Status::Valid);
            return queue;
        }

        let shared = schedule.zip(earlier.as_ref().map(|earlier| earlier.started_at));
        if let Some(earlier) = earlier {
            queue.inherit_results(earlier);
        }
        for entry in queue.entries.iter_mut().filter(|_| !is_resumed) {
            if entry.status == Status::Damaged {
                entry.priority = entry.priority.min(Priority::Damaged);
            }
            let is_due = match shared {
                None => entry.priority < Priority::Rest,
                Some(((schedule, damaged), valid_at)) => {
                    let key = entry.listed.key();
                    entry.status != Status::Valid
                        || damaged.contains(key)
                        || schedule.is_due(key, valid_at)
                }
            };
            if is_due {
                (entry.status, entry.is_inherited) = (Status::Pending, false);
            }
        }

        let rest = queue.entries.iter().filter(|entry| entry.priority == Priority::Rest).count();
        queue.sample_left = match settings.sample {
            AuditSample::All => usize::MAX,
            sample => sample_size(sample, rest),
        };
        queue.refill();
        queue
    }

    fn add_segments(&mut self, headers: ArchiveHeaders, needs: &Needs) {
        let spliced = headers.timelines.iter().flat_map(check::find_splices);
        let spliced: BTreeSet<_> = spliced.map(ListedSegment::key).collect();
        for (timeline, segment) in headers.segments() {
            let Ok(header) = &segment.header else {
                self.damaged_headers.push((timeline, segment.listed.first));
                continue;
            };
            let needs_it = |it: &NeededChanges| it.timeline == timeline && it.after < header.last;
            let priority = if needs.now.as_ref().is_some_and(|(now, _)| needs_it(now)) {
                Priority::Now
            } else if timeline.is_fork() || needs.lost_ends.iter().any(needs_it) {
                Priority::LostEnd
            } else {
                Priority::Rest
            };
            self.entries.push(Entry {
                timeline,
                listed: segment.listed.clone(),
                last: header.last,
                to: header.to,
                is_spliced: spliced.contains(segment.listed.key()),
                priority,
                status: Status::Pending,
                is_inherited: false,
            });
        }
        self.entries.sort_by_key(Entry::sort_key);
        self.unavailable = headers.unavailable;
    }

    fn inherit_results(&mut self, EarlierPass { archive, findings, .. }: EarlierPass) {
        for range in archive.verified.iter().take(MAX_VERIFIED_RANGES) {
            let key = |revision| (range.timeline, range.kind, revision);
            let start = self.entries.partition_point(|it| it.sort_key() < key(range.first));
            let end = self.entries.partition_point(|it| it.sort_key() <= key(range.last));
            for entry in self.entries.get_mut(start..end).unwrap_or_default() {
                (entry.status, entry.is_inherited) = (Status::Valid, true);
            }
        }

        let is_about_body = |finding: &Finding| {
            [check::DAMAGED.code, check::UNCHECKED.code].contains(&finding.code.as_str())
        };
        let findings = findings.into_iter().filter(is_about_body);
        let mut by_key: BTreeMap<_, _> = findings.map(|it| (it.place.clone(), it)).collect();
        for (index, entry) in self.entries.iter_mut().enumerate() {
            if let Some(finding) = by_key.remove(entry.listed.key()) {
                (entry.status, entry.is_inherited) = (status_after(&finding), true);
                self.findings.insert(index, finding);
            }
        }
    }

    /// Queues the pending segments. If there are none, a new pass starts, so an audit without
    /// limits reads every segment itself.
    fn refill(&mut self) {
        let is_pending = |entry: &Entry| entry.status == Status::Pending;
        if !self.entries.iter().any(is_pending) && std::mem::take(&mut self.may_start_pass) {
            for entry in self.entries.iter_mut().filter(|entry| entry.is_inherited) {
                (entry.status, entry.is_inherited) = (Status::Pending, false);
            }
        }

        let mut pending: Vec<_> =
            self.entries.iter().enumerate().filter(|(_, entry)| is_pending(entry)).collect();
        // A replay stops at the first damaged segment. Otherwise, recent changes matter most.
        pending.sort_by_key(|(_, entry)| {
            let replayed_at = (entry.priority < Priority::Rest).then_some(entry.listed.first);
            (entry.priority, replayed_at, Reverse(entry.to))
        });
        let urgent = pending.partition_point(|(_, entry)| entry.priority < Priority::Rest);
        pending.truncate(urgent.saturating_add(self.sample_left));
        self.sample_left -= pending.len() - urgent;
        self.pending = pending.into_iter().map(|(index, _)| index).collect();
    }

    fn pending_entries(&self) -> impl Iterator<Item = &Entry> {
        self.pending.iter().filter_map(|index| self.entries.get(*index))
    }

    /// Returns `true` if the next segment takes precedence over snapshots.
    pub(super) fn is_next_urgent(&self) -> bool {
        self.pending_entries().next().is_some_and(|entry| entry.priority < Priority::Rest)
    }

    /// Returns the next segments, which are either all urgent or all not.
    pub(super) fn next_segments(&self) -> impl Iterator<Item = &ListedSegment> {
        let is_urgent = self.is_next_urgent();
        let alike = move |entry: &&Entry| (entry.priority < Priority::Rest) == is_urgent;
        self.pending_entries().take_while(alike).map(|entry| &entry.listed)
    }

    /// Returns the total size of the segments that this audit may read.
    pub(super) fn total_bytes(&self) -> u64 {
        let may_be_read = |entry: &&Entry| self.may_start_pass || entry.status == Status::Pending;
        let entries = self.entries.iter().filter(may_be_read).filter(|_| !self.pending.is_empty());
        entries.map(|entry| entry.listed.size).fold(0, u64::saturating_add)
    }

    /// Records the result of the next segment.
    pub(super) fn finish_next(&mut self, outcome: SegmentOutcome) {
        let Some(index) = self.pending.pop_front() else { return };
        let Some(entry) = self.entries.get_mut(index) else { return };
        self.findings.remove(&index);
        entry.status = match outcome {
            SegmentOutcome::Valid => Status::Valid,
            SegmentOutcome::Gone => Status::Gone,
            SegmentOutcome::Failed(finding) => {
                status_after(self.findings.entry(index).or_insert(finding))
            }
        };
        if self.pending.is_empty() {
            self.refill();
        }
    }

    /// Returns the findings about segment bodies. One remains until its segment is read again.
    pub(super) fn findings(&self) -> impl Iterator<Item = Finding> {
        self.findings.values().cloned()
    }

    /// Returns the archive section of a report, or `None` if nothing is archived. The headers were
    /// read at `listed_at`.
    pub(super) fn summarize(&self, listed_at: DateTime<Utc>) -> Option<ArchiveAudit> {
        let mut summary = ArchiveAudit {
            damaged: self.damaged_headers.len() as u64,
            unchecked: self.unavailable.values().map(|segments| segments.len() as u64).sum(),
            ..ArchiveAudit::default()
        };
        for entry in &self.entries {
            match entry.status {
                Status::Valid => summary.valid += 1,
                Status::Damaged => summary.damaged += 1,
                Status::Unchecked => summary.unchecked += 1,
                Status::Gone => {}
                Status::Pending => {
                    summary.pending += 1;
                    summary.pending_bytes = summary.pending_bytes.saturating_add(entry.listed.size);
                    summary.pending_needed += u64::from(entry.priority <= Priority::LostEnd);
                }
            }
        }
        summary.segments = summary.valid + summary.damaged + summary.unchecked + summary.pending;
        summary.verified = self.verified_ranges();
        summary.damaged_changes =
            self.last_time_before_damage().map(|until| DamagedChanges::new(until, listed_at));
        (summary.segments > 0).then_some(summary)
    }

    fn verified_ranges(&self) -> Vec<SegmentRange> {
        let group = |it: &Entry| (it.timeline, it.listed.kind, it.status == Status::Valid);
        let to_range = |entries: &[Entry]| {
            let first = entries.first().filter(|first| first.status == Status::Valid)?;
            let last = entries.last()?.listed.first;
            Some(SegmentRange::new(first.timeline, first.listed.kind, first.listed.first, last))
        };
        let groups = self.entries.chunk_by(|left, right| group(left) == group(right));
        groups.filter_map(to_range).take(MAX_VERIFIED_RANGES).collect()
    }

    /// Returns the time up to which the changes that `now` needs can be replayed, if damage that no
    /// other segment makes up for stops the replay.
    fn last_time_before_damage(&self) -> Option<DateTime<Utc>> {
        let (NeededChanges { timeline, after }, snapshot_at) = self.now?;
        let is_cold = |segment: &ListedSegment| segment.first > after;
        if self.unavailable.get(&timeline).is_some_and(|cold| cold.iter().any(is_cold)) {
            return None;
        }

        let needed = self.entries.iter().enumerate().filter(|(_, it)| it.priority == Priority::Now);
        let headless = self.damaged_headers.iter().filter(|(id, _)| *id == timeline);
        let ends = needed.clone().map(|(_, entry)| entry.last).chain(headless.map(|it| it.1));
        let end = ends.max()?;

        let is_usable = |(index, entry): &(usize, &Entry)| {
            let finding = self.findings.get(index);
            !entry.is_spliced && finding.is_none_or(|it| it.severity < Severity::Damage)
        };
        let mut usable: Vec<_> = needed.filter(is_usable).map(|(_, entry)| entry).collect();
        usable.sort_by_key(|entry| entry.listed.first);
        let spans = usable.iter().map(|entry| (entry.listed.first, entry.last));
        let reached = coverage::find_path(&coverage::contiguous_ranges(spans), after, end).err()?;

        let times = usable.iter().filter(|entry| entry.last <= reached).map(|entry| entry.to);
        times.chain([snapshot_at]).max()
    }
}

fn status_after(finding: &Finding) -> Status {
    if finding.severity == Severity::Damage { Status::Damaged } else { Status::Unchecked }
}
