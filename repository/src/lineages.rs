//! Groups a cluster's snapshots into lineages, and determines which breaks must be reported.
//!
//! These functions are pure. A save records its verdicts in the new manifest ([`Predecessors`]), and
//! every reader derives the same [`Lineages`] from the manifests. Snapshots without such a record
//! are placed by their counters. Consecutive snapshots of one etcd cluster belong to one lineage
//! unless a break is proved.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::lineage::{Break, BreakKind, Check, Evidence, LineageId, State, relate};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::BreakReport;
use etcdr_schemas::{ClusterId, SnapshotId};

use crate::newest::{self, Candidate, SKEW, VerificationStatus, WINDOW};

mod predecessors;

pub use predecessors::Predecessors;

/// The time for which a loss is still reported although the cluster has passed the lost revision.
pub const LOSS_WARNING_PERIOD: TimeDelta = TimeDelta::days(1);

/// The evidence from the manifests of some snapshots.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotStates(BTreeMap<SnapshotId, (State, bool)>);

impl SnapshotStates {
    /// Adds a trusted manifest. Its ranges are dropped, because they would use most of the memory.
    pub fn insert(&mut self, manifest: &Manifest) {
        self.insert_state(
            manifest.id,
            State::from_manifest(manifest),
            !manifest.suspect.is_empty(),
        );
    }

    /// Adds the state of a snapshot, given whether its manifest marks it as suspect.
    pub fn insert_state(&mut self, id: SnapshotId, mut state: State, is_suspect: bool) {
        state.fingerprint.ranges = Vec::new();
        self.0.insert(id, (state, is_suspect));
    }

    /// Returns the state of a snapshot, if its manifest was added.
    #[must_use]
    pub fn get(&self, id: &SnapshotId) -> Option<&State> {
        self.0.get(id).map(|(state, _)| state)
    }

    /// Adds the snapshots of `other`.
    pub fn extend(&mut self, other: &Self) {
        self.0.extend(other.0.clone());
    }

    /// Removes the snapshots for which `keep` returns `false`.
    pub fn retain(&mut self, keep: impl Fn(&SnapshotId) -> bool) {
        self.0.retain(|id, _| keep(id));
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
#[non_exhaustive]
pub struct Lineages {
    /// The lineages in the order of their first snapshots.
    runs: Vec<Run>,
    run_of_snapshot: BTreeMap<SnapshotId, usize>,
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
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Member {
    candidate: Candidate,
    state: State,
    /// Whether the snapshot may be inconsistent or out of date, so that it proves nothing.
    is_suspect: bool,
}

/// A break that may have lost data, with the last snapshot that contains that data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Loss {
    /// The break.
    pub origin: Break,
    /// The newest healthy snapshot on the other side of the break.
    pub last: SnapshotId,
    /// The etcd cluster ID of `last`.
    pub cluster_id: Option<ClusterId>,
    /// Whether the snapshot that was asked about is one of the first [`WINDOW`] after the break and
    /// has a lower revision than `last`.
    pub is_behind: bool,
    /// Whether the alarm is active. It clears when the cluster is restored, after [`WINDOW`]
    /// snapshots, or when both [`LOSS_WARNING_PERIOD`] and the lost revision have been passed.
    pub is_active: bool,
}

impl Lineages {
    /// Groups `candidates`, which may be in any order. A snapshot that `states` lacks is placed by
    /// its revision and cluster ID alone.
    #[must_use]
    pub fn new(candidates: &[Candidate], states: &SnapshotStates) -> Self {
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

        // A wrong clock can date a lineage before its parent, so the parents are found last.
        let parents: Vec<_> =
            (0..lineages.runs.len()).map(|index| lineages.find_parent(index)).collect();
        for (run, parent) in lineages.runs.iter_mut().zip(parents) {
            run.parent = parent;
        }
        lineages
    }

    /// Returns the lineage that `member` joins, or else the break that starts its own, if one is
    /// known. `following` starts with `member`.
    fn place(
        &self,
        member: &Member,
        following: &[Member],
        apart: &BTreeSet<(LineageId, LineageId)>,
    ) -> Result<usize, Option<Box<Break>>> {
        let name = member.name();
        let is_named = |run: &Run| name.is_some_and(|name| run.names.contains(&name));
        if let Some(index) = self.runs.iter().rposition(is_named) {
            return Ok(index);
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
        let is_apart = |own| run.names.iter().any(|other| apart.contains(&(own, *other)));
        if declared.is_some_and(is_parent) || name.is_some_and(is_apart) {
            return Err(declared.map(Box::new));
        }
        match run.find_break(member, following) {
            Some(derived) => Err(Some(Box::new(declared.unwrap_or(derived)))),
            None => Ok(index),
        }
    }

    /// Returns the lineage with the newest snapshot among those that `accepts`.
    fn latest_run(&self, accepts: impl Fn(&Run) -> bool) -> Option<(usize, &Run)> {
        let runs = self.runs.iter().enumerate().filter(|(_, run)| accepts(run));
        runs.max_by_key(|(_, run)| run.end())
    }

    /// Returns the lineage that was ended by the origin of lineage `index`.
    fn find_parent(&self, index: usize) -> Option<usize> {
        let origin = self.runs.get(index)?.origin?;
        let is_named = |run: &Run| origin.parent.is_some_and(|name| run.names.contains(&name));
        let is_unnamed = |run: &Run| {
            run.names.is_empty()
                && run.tip().candidate.cluster_id == origin.previous_cluster_id
                && run.start() <= origin.previous.time()
        };
        let by_snapshot = self.run_of_snapshot.get(&origin.previous).copied();
        let parent = by_snapshot
            .or_else(|| self.runs.iter().rposition(is_named))
            .or_else(|| self.runs.iter().rposition(is_unnamed));
        parent.filter(|parent| *parent != index)
    }

    fn add(&mut self, index: usize, member: &Member) {
        let Some(run) = self.runs.get_mut(index) else { return };
        run.names.extend(member.name());
        run.members.push(member.clone());
        self.run_of_snapshot.insert(member.candidate.id, index);
    }

    fn run_of(&self, id: &SnapshotId) -> Option<&Run> {
        self.runs.get(*self.run_of_snapshot.get(id)?)
    }

    /// Returns `true` if a break is known to separate two snapshots.
    #[must_use]
    pub fn are_apart(&self, a: &SnapshotId, b: &SnapshotId) -> bool {
        let runs = self.run_of_snapshot.get(a).zip(self.run_of_snapshot.get(b));
        runs.is_some_and(|(a, b)| a != b)
    }

    /// Returns the snapshots that retention must keep because a lineage ends with them.
    #[must_use]
    pub fn last_snapshots(&self) -> BTreeSet<SnapshotId> {
        // With a wrong clock, an ended lineage can look like the newest.
        let is_parent = |index: &usize| self.runs.iter().any(|run| run.parent == Some(*index));
        let current = self.latest_run(|_| true).map(|(index, _)| index);
        let current = current.filter(|index| !is_parent(index));
        let mut last = BTreeSet::new();
        for (_, run) in self.runs.iter().enumerate().filter(|(index, _)| Some(*index) != current) {
            last.extend(run.last_healthy(|_| true));
            // An older version may have saved the first snapshots after the break without seeing it.
            last.extend(run.last_healthy(|member| member.name().is_some()));
        }
        last
    }

    /// Returns the breaks, oldest first.
    #[must_use]
    pub fn breaks(&self) -> Vec<BreakReport> {
        let to_report = |run: &Run| {
            let last = self.parent_of(run).and_then(|parent| parent.last_healthy(|_| true));
            Some(BreakReport::new(self.origin_of(run)?, run.members.first()?.candidate.id, last))
        };
        self.runs.iter().filter_map(to_report).collect()
    }

    fn parent_of(&self, run: &Run) -> Option<&Run> {
        self.runs.get(run.parent?)
    }

    /// Returns the break that started a lineage. Only later snapshots can show that it was a fork.
    fn origin_of(&self, run: &Run) -> Option<Break> {
        let mut origin = run.origin?;
        if let Some(parent) = self.parent_of(run)
            && !parent.tip().state.is_other_cluster(&run.tip().state)
            && let since = run.start().max(origin.previous.time())
            && parent.members.iter().any(|other| since < other.time() && other.time() < run.end())
            && origin.kind == BreakKind::Rollback
        {
            origin.kind = BreakKind::Fork;
        }
        Some(origin)
    }

    /// Returns the loss that a user of snapshot `id` must know about: the most recent one before
    /// the snapshot, unless the cluster has been restored since.
    #[must_use]
    pub fn loss_before(&self, id: &SnapshotId, now: DateTime<Utc>) -> Option<Loss> {
        let mut run = self.run_of(id)?;
        let mut saved_since = run.snapshots_until(id);
        let mut chosen: Option<Loss> = None;
        for _ in 0..WINDOW {
            let Some((origin, parent)) = self.origin_of(run).zip(self.parent_of(run)) else {
                break;
            };
            if !origin.kind.is_loss() || self.answers_loss(run, parent) {
                break;
            }

            if let Some(last) = parent.last_healthy(|_| true) {
                let loss = Loss {
                    origin,
                    last,
                    cluster_id: parent.tip().candidate.cluster_id,
                    is_behind: saved_since <= WINDOW as u64 && id.revision() < last.revision(),
                    is_active: self.is_alarm_active(run, parent, last, now),
                };
                // If etcd restarted empty twice, the data is on the far side of the first break.
                let replaces_empty = parent.origin.is_some_and(|of| of.kind == BreakKind::Reset);
                if chosen.is_none() || loss.is_reported() {
                    chosen = Some(loss);
                }
                if loss.is_reported() && !replaces_empty {
                    break;
                }
            }
            saved_since = saved_since.saturating_add(parent.snapshot_count());
            run = parent;
        }
        chosen.or_else(|| self.fork_from(id, now))
    }

    /// Returns the active fork that split off from the lineage of snapshot `id`.
    fn fork_from(&self, id: &SnapshotId, now: DateTime<Utc>) -> Option<Loss> {
        let index = self.run_of_snapshot.get(id).copied();
        let child = self.runs.iter().rfind(|run| run.parent == index)?;
        let origin = self.origin_of(child).filter(|origin| origin.kind == BreakKind::Fork)?;
        (id.time() >= child.start()).then_some(Loss {
            origin,
            last: child.last_healthy(|_| true)?,
            cluster_id: child.tip().candidate.cluster_id,
            is_behind: false,
            is_active: self.is_fork_active(child, self.run_of(id)?, now),
        })
    }

    /// Returns `true` if `run` began with a restore in response to the loss that began `parent`.
    fn answers_loss(&self, run: &Run, parent: &Run) -> bool {
        let is_restore = run.origin.is_some_and(|origin| origin.evidence == Evidence::RevisionBump);
        let is_recent_loss = |origin: Break| {
            origin.kind.is_loss() && run.start() - origin.seen_at < LOSS_WARNING_PERIOD
        };
        is_restore && self.origin_of(parent).is_some_and(is_recent_loss)
    }

    fn is_alarm_active(
        &self,
        run: &Run,
        parent: &Run,
        last: SnapshotId,
        now: DateTime<Utc>,
    ) -> bool {
        let Some(origin) = self.origin_of(run) else { return false };
        if origin.kind == BreakKind::Fork {
            return self.is_fork_active(run, parent, now);
        }

        // Follow the later losses back from the newest lineage. A restore ends the search.
        let mut current = self.latest_run(|_| true).map(|(_, current)| current);
        let mut saved_since = 0_u64;
        while let Some(later) = current.filter(|later| !std::ptr::eq(*later, run))
            && saved_since <= WINDOW as u64
        {
            saved_since = saved_since.saturating_add(later.snapshot_count());
            let is_loss = later.origin.is_some_and(|origin| origin.kind.is_loss());
            current = self.parent_of(later).filter(|its| is_loss && !self.answers_loss(later, its));
        }

        // Older versions stopped reporting a rollback once the revision had been passed.
        let is_recorded = run.members.iter().any(Member::has_recorded_origin);
        let is_recent = is_recorded && now - origin.seen_at < LOSS_WARNING_PERIOD;
        current.is_some()
            && parent.end() <= run.start().max(origin.previous.time())
            && saved_since.saturating_add(run.snapshot_count()) <= WINDOW as u64
            && (is_recent || run.tip().state.revision < last.revision())
    }

    /// Returns `true` if both sides of a fork were backed up recently, and nothing came after them.
    fn is_fork_active(&self, run: &Run, parent: &Run, now: DateTime<Utc>) -> bool {
        let is_newest = self.runs.last().is_some_and(|last| std::ptr::eq(last, run));
        is_newest && now - run.end().min(parent.end()) < LOSS_WARNING_PERIOD
    }

    /// Returns the loss that separates a live cluster from the newest snapshots of its etcd cluster,
    /// if no snapshot has been taken since.
    #[must_use]
    pub fn loss_before_live(&self, live: &State, now: DateTime<Utc>) -> Option<Loss> {
        let (_, run) = self.latest_run(|run| run.tip().candidate.cluster_id == live.cluster_id)?;
        let last = run.last_healthy(|_| true)?;
        let state = &run.members.iter().rfind(|member| member.candidate.id == last)?.state;

        let check = Check::new(last, run.names.first().copied(), relate(state, live));
        let origin = Break::from_check(&check, (state, live), now)?;
        let is_behind = live.revision < last.revision();
        let loss = Loss { origin, last, cluster_id: live.cluster_id, is_behind, is_active: true };
        origin.kind.is_loss().then_some(loss)
    }
}

impl Loss {
    /// Returns `true` if the loss calls for a warning rather than a note.
    #[must_use]
    pub const fn is_reported(&self) -> bool {
        self.is_active || self.is_behind
    }
}

impl Run {
    /// Returns the newest snapshot that is not suspect, or else the newest.
    #[expect(clippy::expect_used, reason = "a lineage is created together with its first snapshot")]
    fn tip(&self) -> &Member {
        let trusted = self.members.iter().rfind(|member| !member.is_suspect);
        trusted.or(self.members.last()).expect("a lineage has a snapshot")
    }

    fn start(&self) -> DateTime<Utc> {
        self.members.first().map(Member::time).unwrap_or_default()
    }

    fn end(&self) -> DateTime<Utc> {
        self.tip().time()
    }

    fn last_healthy(&self, accepts: impl Fn(&Member) -> bool) -> Option<SnapshotId> {
        let healthy = self.members.iter().filter(|member| member.candidate.proof.is_healthy());
        let last = healthy.filter(|member| accepts(member)).max_by(|a, b| {
            // Within a lineage, the revision orders snapshots even if a clock was wrong.
            let by_revision = a.state.revision.cmp(&b.state.revision);
            by_revision.then_with(|| newest::order(&a.candidate, &b.candidate))
        });
        last.map(|member| member.candidate.id)
    }

    /// Returns the number of snapshots that were saved up to `id`, including pruned ones.
    fn snapshots_until(&self, id: &SnapshotId) -> u64 {
        let mut members = self.members.iter().zip(1..);
        let found = members.find(|(member, _)| member.candidate.id == *id);
        found.map_or(0, |(member, count)| member.number().saturating_add(1).max(count))
    }

    fn snapshot_count(&self) -> u64 {
        self.members.last().map_or(0, |last| self.snapshots_until(&last.candidate.id))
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
        let (state, is_suspect) = states.0.get(&candidate.id).cloned().unwrap_or_else(|| {
            let state = State::new(candidate.cluster_id, candidate.id.revision(), None);
            (state, candidate.proof == VerificationStatus::Suspect)
        });
        Self { candidate: *candidate, state, is_suspect }
    }

    fn name(&self) -> Option<LineageId> {
        self.state.record().map(|record| record.id)
    }

    fn number(&self) -> u64 {
        self.state.record().map_or(0, |record| record.number)
    }

    fn has_recorded_origin(&self) -> bool {
        self.state.record().is_some_and(|record| record.origin.is_some())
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

/// Returns the pairs of names between which some save found a break, in both orders.
fn names_found_apart(members: &[Member]) -> BTreeSet<(LineageId, LineageId)> {
    let mut pairs = BTreeSet::new();
    for record in members.iter().filter_map(|member| member.state.record()) {
        let broken = record.checks.iter().filter(|check| check.verdict.is_break());
        for other in broken.filter_map(|check| check.lineage) {
            pairs.extend([(record.id, other), (other, record.id)]);
        }
    }
    pairs
}

#[cfg(test)]
mod tests;
