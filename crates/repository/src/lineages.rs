//! Groups a cluster's backups into lineages, and determines where each of them ends.
//!
//! These functions are pure. A save records its verdicts in the new manifest ([`Predecessors`]),
//! and every reader derives the same [`Lineages`] from the manifests. Snapshots without such a
//! record are placed by their counters. Consecutive snapshots of one etcd cluster belong to one
//! lineage unless a break is proved.
//!
//! This is the part of the model of restorable data that needs no segments, so that name resolution
//! can use it too: [`evidence`] decides whether a state lies on a timeline, `timelines` adds the
//! ends of the change archive, `losses` decides which ends raise an alarm, and `clusters` whether
//! `latest` is ambiguous.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, Utc};
use etcdr_schemas::SnapshotId;
use etcdr_schemas::checksums::SecretId;
use etcdr_schemas::lineage::{Break, BreakKind, Check, Evidence, LineageId, State, relate};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::BreakReport;
use etcdr_schemas::stream::TimelineId;

use crate::newest::{self, Candidate, SKEW, VerificationStatus, WINDOW};

mod clusters;
pub mod evidence;
mod losses;
mod predecessors;
mod timelines;
mod uncompared;

pub use clusters::SplitBrain;
pub(crate) use clusters::succession;
pub use evidence::{ArchivedChange, ArchivedTimeline};
pub use losses::{LOSS_WARNING_PERIOD, Loss, MAX_LOSSES_IN_A_ROW};
pub use predecessors::Predecessors;
pub(crate) use timelines::CONCURRENT_CLUSTER_THRESHOLD;

/// The number of most recently started lineages in which a snapshot's predecessor is searched.
const MAX_SEARCHED_LINEAGES: usize = 64;

/// The evidence from the manifests of some snapshots, and from the change archive if it was read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SnapshotStates {
    /// Each snapshot's state, and whether the snapshot is suspect.
    snapshots: BTreeMap<SnapshotId, (State, bool)>,
    /// The secret of each snapshot that has encrypted checksums.
    secrets: BTreeMap<SnapshotId, SecretId>,
    timelines: Vec<ArchivedTimeline>,
}

impl SnapshotStates {
    /// Adds a trusted manifest. Its ranges are dropped, because they would use most of the memory.
    pub fn insert(&mut self, manifest: &Manifest) {
        self.insert_state(
            manifest.id,
            State::from_manifest(manifest),
            !manifest.suspect.is_empty(),
        );
        if let Some(checksums) = manifest.encrypted_checksums() {
            self.insert_secret(manifest.id, checksums.secret.id);
        }
    }

    /// Adds the name of the secret with which the checksums of a snapshot are encrypted.
    pub fn insert_secret(&mut self, id: SnapshotId, secret: SecretId) {
        self.secrets.insert(id, secret);
    }

    /// Adds the state of a snapshot, given whether its manifest marks it as suspect.
    pub fn insert_state(&mut self, id: SnapshotId, mut state: State, is_suspect: bool) {
        state.fingerprint.ranges = Vec::new();
        self.snapshots.insert(id, (state, is_suspect));
    }

    /// Returns the state of a snapshot, if its manifest was added.
    #[must_use]
    pub fn get(&self, id: &SnapshotId) -> Option<&State> {
        self.snapshots.get(id).map(|(state, _)| state)
    }

    /// Returns the name of a snapshot's secret, if its checksums are encrypted.
    #[must_use]
    pub fn secret_of(&self, id: &SnapshotId) -> Option<SecretId> {
        self.secrets.get(id).copied()
    }

    /// Replaces the timelines, which must be in chronological order.
    pub fn set_timelines(&mut self, timelines: Vec<ArchivedTimeline>) {
        self.timelines = timelines;
    }

    /// Adds the snapshots of `other`, and takes over its timelines.
    pub fn extend(&mut self, other: &Self) {
        self.snapshots.extend(other.snapshots.clone());
        self.secrets.extend(&other.secrets);
        self.timelines.clone_from(&other.timelines);
    }

    /// Removes the snapshots for which `keep` returns `false`.
    pub fn retain(&mut self, keep: impl Fn(&SnapshotId) -> bool) {
        self.snapshots.retain(|id, _| keep(id));
        self.secrets.retain(|id, _| keep(id));
    }
}

impl<'a> FromIterator<&'a Manifest> for SnapshotStates {
    fn from_iter<I: IntoIterator<Item = &'a Manifest>>(manifests: I) -> Self {
        let mut states = Self::default();
        for manifest in manifests {
            states.insert(manifest);
        }
        states
    }
}

/// The snapshots under one cluster name, grouped into lineages. Imported snapshots belong to none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lineages {
    /// The lineages in the order of their first snapshots.
    runs: Vec<Run>,
    /// Each snapshot's lineage, and the number of snapshots in it up to that one, including pruned
    /// ones.
    run_of_snapshot: BTreeMap<SnapshotId, (usize, u64)>,
    run_of_name: BTreeMap<LineageId, usize>,
    /// The last snapshots before the losses that an operator has accepted.
    accepted_losses: Vec<SnapshotId>,
}

/// The last backups of a lineage that has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct End {
    /// The newest healthy snapshot.
    pub last_snapshot: SnapshotId,
    /// The last archived change, if it is later than `last_snapshot`.
    pub last_change: Option<ArchivedChange>,
    /// The timelines of the lineage that still have a snapshot, oldest first.
    pub timelines: Vec<TimelineId>,
    /// Whether a rollback, reset or fork ended the lineage.
    pub is_lost: bool,
}

/// One lineage.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Run {
    /// The names that writers gave this lineage. There are several if they did not see each other's
    /// snapshots, and none if they were older versions.
    names: BTreeSet<LineageId>,
    origin: Option<Break>,
    /// The index of the lineage that `origin` ended, if any of its snapshots remain.
    parent: Option<usize>,
    /// The snapshots, oldest first. Never empty.
    members: Vec<Member>,
    /// The index in `members` of the newest snapshot that is not suspect, or else of the first.
    tip: usize,
    /// The number of snapshots that were saved, including pruned ones.
    snapshot_count: u64,
    /// The healthy snapshot with the most recent data.
    last_healthy: Option<SnapshotId>,
    /// Whether a save recorded `origin`, rather than a reader deriving it from the counters.
    is_origin_recorded: bool,
    /// The number of snapshots that were saved under the same name before `origin`.
    earlier_snapshots: u64,
    /// The timelines that follow the snapshots, oldest first.
    timelines: Vec<ArchivedTimeline>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Member {
    candidate: Candidate,
    state: State,
    /// Whether the snapshot may be inconsistent or out of date, so that it proves nothing.
    is_suspect: bool,
    /// The secret of its checksums, if they are encrypted.
    secret: Option<SecretId>,
}

impl Lineages {
    /// Groups `candidates`, which may be in any order. A snapshot that `states` lacks is placed by
    /// its revision and cluster ID alone.
    #[must_use]
    pub fn new(candidates: &[Candidate], states: &SnapshotStates) -> Self {
        Self::with_timelines(candidates, states, &states.timelines)
    }

    fn from_snapshots(candidates: &[Candidate], states: &SnapshotStates) -> Self {
        let mut members: Vec<_> = candidates
            .iter()
            .filter(|candidate| !candidate.imported)
            .map(|candidate| Member::new(candidate, states))
            .collect();
        members.sort_by_key(|member| (member.time(), member.number(), member.candidate.id));
        let apart = names_found_apart(&members);

        let mut lineages = Self::default();
        for (position, member) in members.iter().enumerate() {
            let following = members.get(position..).unwrap_or_default();
            let index = match lineages.place(member, following, &apart) {
                Ok(index) => index,
                Err(origin) => {
                    lineages
                        .runs
                        .push(Run { origin: origin.map(|origin| *origin), ..Run::default() });
                    lineages.runs.len() - 1
                }
            };
            lineages.add(index, member);
        }

        (0..lineages.runs.len()).for_each(|index| lineages.complete(index));
        lineages
    }

    /// Fills in what depends on later snapshots. A wrong clock can date a lineage before its
    /// parent.
    fn complete(&mut self, index: usize) {
        let parent = self.find_parent(index);
        let runs = self.runs.get(index).zip(parent.and_then(|parent| self.runs.get(parent)));
        let is_fork = runs.is_some_and(|(run, parent)| run.is_fork_of(parent));

        let Some(run) = self.runs.get_mut(index) else { return };
        run.parent = parent;
        run.last_healthy = run.find_last_healthy(|_| true);
        if let Some(origin) = run.origin.as_mut().filter(|_| is_fork) {
            origin.kind = BreakKind::Fork;
        }
        // Older versions recorded a restore over another Kubernetes cluster as a replacement.
        let is_restore = |it: &&mut Break| it.kind == BreakKind::Replacement && is_bumped(it);
        if let Some(origin) = run.origin.as_mut().filter(is_restore) {
            origin.kind = BreakKind::Restore;
        }
    }

    /// Returns the lineage that `member` joins, or else the break that starts its own, if one is
    /// known. `following` starts with `member`.
    fn place(
        &self,
        member: &Member,
        following: &[Member],
        apart: &NamesApart,
    ) -> Result<usize, Option<Box<Break>>> {
        let name = member.name();
        if let Some(index) = name.and_then(|name| self.run_of_name.get(&name)) {
            return Ok(*index);
        }

        // A later save may have found the break, if this one could not read the earlier manifests.
        let mut same_name = following.iter().take(WINDOW).filter(|other| other.name() == name);
        let declared = same_name.find_map(|other| other.state.record()?.origin);
        let same_cluster = self.latest_run(|run| !run.tip().state.is_other_cluster(&member.state));
        let Some((index, run)) = same_cluster else {
            let previous = self.latest_run(|_| true).map(|(_, run)| run.tip());
            let derived = previous.and_then(|previous| previous.break_before(member, false));
            return Err(declared.or(derived).map(Box::new));
        };

        // A lineage that started after the declared break may be another name for this one.
        let is_parent = |origin: Break| run.start() <= origin.previous.time();
        let is_apart = |own| {
            let mut others = apart.get(&own).into_iter().flatten();
            others.any(|other| self.run_of_name.get(other) == Some(&index))
        };
        if declared.is_some_and(is_parent) || name.is_some_and(is_apart) {
            return Err(declared.map(Box::new));
        }
        match run.find_break(member, following) {
            Some(derived) => Err(Some(Box::new(declared.unwrap_or(derived)))),
            None => Ok(index),
        }
    }

    /// Returns the recent lineage with the newest snapshot among those that `accepts`.
    fn latest_run(&self, accepts: impl Fn(&Run) -> bool) -> Option<(usize, &Run)> {
        let runs = self.runs.iter().enumerate().rev().take(MAX_SEARCHED_LINEAGES);
        runs.filter(|(_, run)| accepts(run)).max_by_key(|(index, run)| (run.end(), *index))
    }

    /// Returns the lineage that was ended by the origin of lineage `index`.
    fn find_parent(&self, index: usize) -> Option<usize> {
        let origin = self.runs.get(index)?.origin?;
        let is_unnamed = |(_, run): &(usize, &Run)| {
            run.names.is_empty()
                && run.tip().candidate.cluster_id == origin.previous_cluster_id
                && run.start() <= origin.previous.time()
        };
        let mut earlier =
            self.runs.iter().enumerate().take(index).rev().take(MAX_SEARCHED_LINEAGES);
        let parent = self
            .index_of(&origin.previous)
            .or_else(|| self.run_of_name.get(&origin.parent?).copied())
            .or_else(|| earlier.find(is_unnamed).map(|(index, _)| index));
        parent.filter(|parent| *parent != index)
    }

    fn add(&mut self, index: usize, member: &Member) {
        let Some(run) = self.runs.get_mut(index) else { return };
        if !member.is_suspect {
            run.tip = run.members.len();
        }
        run.members.push(member.clone());
        let number = member.number().saturating_sub(run.earlier_snapshots);
        run.snapshot_count = run.snapshot_count.max(number).saturating_add(1);
        self.run_of_snapshot.insert(member.candidate.id, (index, run.snapshot_count));

        let Some(record) = member.state.record() else { return };
        run.names.insert(record.id);
        self.run_of_name.insert(record.id, index);
        // A suspect snapshot may have come first, which records no origin.
        run.origin =
            run.origin.or(record.origin.filter(|origin| origin.previous.time() < run.start()));
        run.is_origin_recorded |= record.origin.is_some();
    }

    /// Returns a number that the snapshots of one lineage share, or `None` for an unknown snapshot.
    #[must_use]
    pub fn index_of(&self, id: &SnapshotId) -> Option<usize> {
        self.run_of_snapshot.get(id).map(|(index, _)| *index)
    }

    /// Returns `true` if a break is known to separate two snapshots.
    #[must_use]
    pub fn are_apart(&self, a: &SnapshotId, b: &SnapshotId) -> bool {
        self.index_of(a).zip(self.index_of(b)).is_some_and(|(a, b)| a != b)
    }

    /// Returns the snapshots that retention must keep because a lineage ends with them.
    #[must_use]
    pub fn last_snapshots(&self) -> BTreeSet<SnapshotId> {
        let mut last = BTreeSet::new();
        for (_, run) in self.ended_runs() {
            last.extend(run.last_healthy);
            // An older version may have saved snapshots after the break without seeing it.
            last.extend(run.find_last_healthy(|member| member.name().is_some()));
        }
        last
    }

    /// Returns the intact snapshot with the highest revision of each lineage. It may be suspect,
    /// like the last one of a member that has outlived its quorum, and still have the last writes.
    #[must_use]
    pub(crate) fn highest_snapshots(&self) -> BTreeSet<SnapshotId> {
        let mut highest = BTreeSet::new();
        for run in &self.runs {
            let snapshots = run.members.iter().map(|member| member.candidate);
            let intact = snapshots.filter(|other| other.proof != VerificationStatus::Damaged);
            let best = intact.max_by_key(|other| (other.id.revision(), other.proof.is_healthy()));
            highest.extend(best.map(|snapshot| snapshot.id));
        }
        highest
    }

    /// Returns the snapshots of each lineage that was backed up at the same time as another one.
    #[must_use]
    pub(crate) fn concurrent_sides(&self) -> Vec<BTreeSet<SnapshotId>> {
        let mut sides = Vec::new();
        for (index, run) in self.runs.iter().enumerate() {
            let mut others = self.runs.iter().enumerate().filter(|(other, _)| *other != index);
            if others.any(|(_, other)| other.start() < run.end() && run.start() < other.end()) {
                sides.push(run.members.iter().map(|member| member.candidate.id).collect());
            }
        }
        sides
    }

    /// Returns the ends of the lineages that have ended and still have a healthy snapshot, oldest
    /// first.
    #[must_use]
    pub fn ends(&self) -> Vec<End> {
        let to_end = |(index, run): (usize, &Run)| {
            let children = self.runs.iter().filter(|child| child.parent == Some(index));
            Some(End {
                last_snapshot: run.last_healthy?,
                last_change: run.last_change(),
                timelines: run.timelines.iter().map(|timeline| timeline.id).collect(),
                is_lost: children.filter_map(|child| child.origin).any(|it| it.kind.is_loss()),
            })
        };
        self.ended_runs().filter_map(to_end).collect()
    }

    fn ended_runs(&self) -> impl Iterator<Item = (usize, &Run)> {
        // With a wrong clock, an ended lineage can look like the newest.
        let has_successor = |(index, own): &(usize, &Run)| {
            self.runs.iter().any(|run| run.parent == Some(*index) && !own.has_returned_from(run))
        };
        let current = self.latest_run(|_| true).filter(|it| !has_successor(it));
        let current = current.map(|(index, _)| index);
        self.runs.iter().enumerate().filter(move |(index, _)| Some(*index) != current)
    }

    /// Returns the breaks, oldest first.
    #[must_use]
    pub fn breaks(&self) -> Vec<BreakReport> {
        let to_report = |(index, run): (usize, &Run)| {
            let mut origin = run.origin?;
            let replaced = self.restored_cluster_replaced_by(index);
            let ended = replaced.or(self.parent_of(run)).map(|ended| ended.before_restore_of(run));
            let last = ended.as_ref().and_then(|ended| ended.last_healthy);
            if let Some(tip) = replaced.map(Run::tip) {
                origin.previous = last.unwrap_or(tip.candidate.id);
                origin.parent = tip.name();
                origin.previous_cluster_id = tip.state.cluster_id;
                origin.shared_until = None;
            }

            let mut report = BreakReport::new(origin, run.members.first()?.candidate.id, last);
            report.last_change = ended.and_then(|it| it.last_change()).map(|it| it.pinned_name());
            Some(report)
        };
        self.runs.iter().enumerate().filter_map(to_report).collect()
    }

    /// Returns the restored lineage that ran until another restore started lineage `index`, unless
    /// that is its parent. A save chooses as the parent a lineage of which no data is missing, and
    /// that can be the source of any number of restores in a row.
    fn restored_cluster_replaced_by(&self, index: usize) -> Option<&Run> {
        let run = self.runs.get(index).filter(|run| run.is_restored())?;
        let earlier = self.runs.iter().enumerate().take(index).rev().take(MAX_SEARCHED_LINEAGES);
        let (position, last) = earlier
            .max_by_key(|(position, other)| (other.last_backup_until(run.start()), *position))?;
        (last.is_restored() && Some(position) != run.parent).then_some(last)
    }

    fn parent_of(&self, run: &Run) -> Option<&Run> {
        self.runs.get(run.parent?)
    }
}

impl Run {
    #[expect(clippy::expect_used, reason = "a lineage is created together with its first snapshot")]
    fn tip(&self) -> &Member {
        self.members.get(self.tip).expect("a lineage has a snapshot")
    }

    fn start(&self) -> DateTime<Utc> {
        self.members.first().map(Member::time).unwrap_or_default()
    }

    fn end(&self) -> DateTime<Utc> {
        self.tip().time()
    }

    fn is_restored(&self) -> bool {
        self.origin.is_some_and(|origin| origin.kind == BreakKind::Restore || is_bumped(&origin))
    }

    /// Returns the time of the last snapshot or end of a timeline that is not later than `until`.
    fn last_backup_until(&self, until: DateTime<Utc>) -> Option<DateTime<Utc>> {
        let changes = self.timelines.iter().filter_map(|timeline| Some(timeline.last_change?.at));
        self.members.iter().map(Member::time).chain(changes).filter(|time| *time <= until).max()
    }

    /// Returns `true` if this etcd cluster was last saved after it had been in the lineage `other`.
    /// That save read the last snapshot of `other`, which orders the two without a clock.
    fn has_returned_from(&self, other: &Self) -> bool {
        let mut checks = self.tip().state.record().into_iter().flat_map(|record| &record.checks);
        !self.tip().state.is_other_cluster(&other.tip().state)
            && checks.any(|check| check.snapshot == other.tip().candidate.id)
    }

    fn find_last_healthy(&self, accepts: impl Fn(&Member) -> bool) -> Option<SnapshotId> {
        let healthy = self.members.iter().filter(|member| member.candidate.proof.is_healthy());
        let last = healthy.filter(|member| accepts(member)).max_by(|a, b| {
            // Within a lineage, the revision orders snapshots even if a clock was wrong.
            let by_revision = a.state.revision.cmp(&b.state.revision);
            by_revision.then_with(|| newest::compare_dates(&a.candidate, &b.candidate))
        });
        last.map(|member| member.candidate.id)
    }

    /// Returns this lineage without what was backed up after `child` was restored from it. Hosts
    /// that the restore gave up may have come back and continued it.
    fn before_restore_of(&self, child: &Self) -> Cow<'_, Self> {
        let is_new_cluster = child.tip().state.is_other_cluster(&self.tip().state);
        let restore = child.origin.filter(|origin| is_new_cluster && is_bumped(origin));
        let Some(until) = restore.map(|origin| child.start().max(origin.previous.time())) else {
            return Cow::Borrowed(self);
        };
        let mut timelines = self.timelines.clone();
        timelines.retain(|timeline| timeline.last_change.is_none_or(|change| change.at <= until));
        let last_healthy = self.find_last_healthy(|member| member.candidate.id.time() <= until);
        Cow::Owned(Self { last_healthy, timelines, ..Self::default() })
    }

    /// Returns `true` if `parent` was still being backed up between two snapshots of this lineage.
    fn is_fork_of(&self, parent: &Self) -> bool {
        let Some(origin) = self.origin.filter(|origin| origin.kind == BreakKind::Rollback) else {
            return false;
        };
        let since = self.start().max(origin.previous.time());
        let next =
            parent.members.get(parent.members.partition_point(|other| other.time() <= since));
        !parent.tip().state.is_other_cluster(&self.tip().state)
            && next.is_some_and(|next| next.time() < self.end())
    }

    /// Returns the break that the manifests show between this lineage and `member`.
    fn find_break(&self, member: &Member, following: &[Member]) -> Option<Break> {
        let tip = self.tip();
        // Saves that start close together may read etcd in either order, so a lower revision counts
        // only if two snapshots that are further apart confirm it.
        let is_confirmed = || {
            let before = self.members.iter().rev().take(WINDOW);
            let after = following.iter().take(WINDOW).filter(|later| !later.is_suspect);
            let mut after = after.filter(|later| !later.state.is_other_cluster(&tip.state));
            after.any(|later| {
                before.clone().any(|earlier| {
                    earlier.clearly_precedes(later) && later.state.revision < earlier.state.revision
                })
            })
        };
        let is_ordered = tip.clearly_precedes(member)
            || member.state.revision < tip.state.revision && is_confirmed();
        tip.break_before(member, is_ordered)
    }
}

impl Member {
    fn new(candidate: &Candidate, states: &SnapshotStates) -> Self {
        let (mut state, is_suspect) =
            states.snapshots.get(&candidate.id).cloned().unwrap_or_else(|| {
                let state = State::new(candidate.cluster_id, candidate.id.revision(), None);
                (state, candidate.proof == VerificationStatus::Suspect)
            });
        state.snapshot.get_or_insert((candidate.id, None));
        state.timeline_checks.retain(|_| !is_suspect);
        Self { candidate: *candidate, state, is_suspect, secret: states.secret_of(&candidate.id) }
    }

    fn name(&self) -> Option<LineageId> {
        self.state.record().map(|record| record.id)
    }

    fn number(&self) -> u64 {
        self.state.record().map_or(0, |record| record.number)
    }

    fn time(&self) -> DateTime<Utc> {
        self.candidate.taken.ordering_time().unwrap_or(self.candidate.id.time())
    }

    /// Returns `true` if this snapshot was taken before `later` even if the clocks differ slightly.
    fn clearly_precedes(&self, later: &Self) -> bool {
        let times = self.candidate.taken.time().zip(later.candidate.taken.time());
        !self.is_suspect && times.is_some_and(|(own, later)| later - own > SKEW)
    }

    /// Returns the break between this snapshot and `later`. A suspect snapshot never starts one.
    fn break_before(&self, later: &Self, is_ordered: bool) -> Option<Break> {
        if self.is_suspect || later.is_suspect {
            return None;
        }

        let mut state = later.state.clone();
        state.is_current = is_ordered;
        let check = Check::new(self.candidate.id, self.name(), relate(&self.state, &state));
        Break::from_check(&check, (&self.state, &state), later.time())
    }
}

/// Returns `true` if a restore raised the revision at this break.
fn is_bumped(origin: &Break) -> bool {
    origin.evidence == Evidence::RevisionBump
        || origin.evidence == Evidence::KubernetesUid && origin.kind != BreakKind::Reset
}

/// For each name, the names from which some save found it to be separated by a break.
type NamesApart = BTreeMap<LineageId, BTreeSet<LineageId>>;

fn names_found_apart(members: &[Member]) -> NamesApart {
    let mut apart = NamesApart::new();
    for record in members.iter().filter_map(|member| member.state.record()) {
        let broken = record.checks.iter().filter(|check| check.verdict.is_break());
        for other in broken.filter_map(|check| check.lineage) {
            apart.entry(record.id).or_default().insert(other);
            apart.entry(other).or_default().insert(record.id);
        }
    }
    apart
}

#[cfg(test)]
mod tests;
