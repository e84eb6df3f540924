//! Determines which breaks between lineages must be reported, and for how long.

use std::cmp::Reverse;
use std::fmt;
use std::iter::successors;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::lineage::{Break, BreakKind, Check, Evidence, Relation, State, relate};
use etcdr_schemas::report::BreakReport;
use etcdr_schemas::stream::TimelineAnswer;
use etcdr_schemas::{ClusterId, Message, Revision, SnapshotId, Subcommand, message};

use super::predecessors::is_replaced_by;
use super::{ArchivedChange, Lineages, MAX_SEARCHED_LINEAGES, Member, Run, is_bumped};
use crate::newest::WINDOW;

/// The time for which a loss is still reported although the cluster has passed the lost revision.
pub const LOSS_WARNING_PERIOD: TimeDelta = TimeDelta::days(1);

/// The number of losses through which a reader follows a lineage back to the lost data.
pub const MAX_LOSSES_IN_A_ROW: usize = 16;

/// If etcd gets its disk back within this time, what it wrote without it was only a start-up.
const MAX_EMPTY_START: TimeDelta = TimeDelta::hours(1);

/// A break that may have lost data, with the last snapshot that contains that data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub struct Loss {
    /// The break.
    pub origin: Break,
    /// The newest healthy snapshot on the other side of the break.
    pub last: SnapshotId,
    /// The last archived change on that side, if it is later than `last`.
    pub last_change: Option<ArchivedChange>,
    /// The etcd cluster ID of `last`.
    pub cluster_id: Option<ClusterId>,
    /// Whether the snapshot that was asked about is one of the first [`WINDOW`] after the break and
    /// has a lower revision than `last`.
    pub is_behind: bool,
    /// Whether the alarm is active. It clears when the cluster is restored, after [`WINDOW`]
    /// snapshots, or when both [`LOSS_WARNING_PERIOD`] and the lost revision have been passed. It
    /// stays until a cluster that started empty has had half as many keys without a lease as it
    /// lost. An operator can end it at any time.
    pub is_active: bool,
    /// Whether the cluster may have started empty and has not filled up, so that the alarm does not
    /// expire.
    pub is_still_empty: bool,
    /// Whether the cluster is proved to lack data of the other side. Otherwise, only the break is.
    pub is_proved: bool,
}

impl Lineages {
    /// Ends the alarms of the losses whose last snapshots are `accepted`.
    #[must_use]
    pub fn with_accepted_losses(self, accepted: Vec<SnapshotId>) -> Self {
        Self { accepted_losses: accepted, ..self }
    }

    /// Returns `true` if there is a break for which [`Self::with_accepted_losses`] can matter.
    #[must_use]
    pub fn has_loss(&self) -> bool {
        self.runs.iter().filter_map(|run| run.origin).any(|origin| origin.kind.is_loss())
    }

    /// Returns `true` if an operator has accepted the loss of `ended` as it is now. A re-encrypted
    /// copy of a snapshot has another ID, but the same time and revision.
    fn is_accepted(&self, ended: &Run) -> bool {
        let point = |id: &SnapshotId| (id.time(), id.revision());
        let ends = [Some(ended.tip().candidate.id), ended.last_healthy];
        let ends: Vec<_> = ends.iter().flatten().map(point).collect();
        self.accepted_losses.iter().any(|accepted| ends.contains(&point(accepted)))
    }

    /// Returns the first of [`Self::losses_before`].
    #[must_use]
    pub fn loss_before(&self, id: &SnapshotId, now: DateTime<Utc>) -> Option<Loss> {
        self.losses_before(id, now).into_iter().next()
    }

    /// Returns the losses that a user of snapshot `id` must know about: those since the cluster was
    /// last restored that are still reported, or else the most recent one.
    ///
    /// Every branch counts, not only the ancestors of the snapshot. One that the snapshot's own
    /// lineage outlasted is a fork, because that lineage was not rolled back.
    ///
    /// The most recent loss comes first. If etcd restarted without data several times in a row, the
    /// lineage with the most writes does, because the others may only have been starting up.
    #[must_use]
    pub fn losses_before(&self, id: &SnapshotId, now: DateTime<Utc>) -> Vec<Loss> {
        let Some(&(index, own_count)) = self.run_of_snapshot.get(id) else { return Vec::new() };
        let Some(serving) = self.runs.get(index) else { return Vec::new() };
        // The cluster may have returned to the data of an earlier loss.
        let own = serving.members.iter().rev().skip_while(|it| it.candidate.id != *id);
        let own = own.take(WINDOW + 1);
        let branches = self.branches(serving);

        let to_loss = |ended: &Run| {
            let later = self.accidents_between(&branches, ended, serving)?;
            let mut has_end = own.clone().map(|it| self.has_end_of(it, ended)).peekable();
            // What an earlier snapshot lacked may have returned across a break that no save saw.
            let differs = has_end.peek() == Some(&Some(false));
            if ended.reached() <= Revision::FIRST || has_end.any(|it| it == Some(true)) {
                return None;
            }
            let is_proved = serving.lacks_end_of(ended, differs);
            let (origin, is_active) = match later.first() {
                Some(next) => (next.origin?, self.is_alarm_active(&branches, ended, next, now)),
                None if ended.start() > id.time() => return None,
                None => {
                    (ended.fork_from(serving, is_proved)?, self.is_fork_active(ended, serving, now))
                }
            };
            let between = later.split_last().map(|(_, between)| count_snapshots(between));
            let is_recent = between.is_some_and(|it| it.saturating_add(own_count) <= WINDOW as u64);
            let last = ended.last_healthy?;
            let is_accepted = self.is_accepted(ended);
            Some(Loss {
                origin,
                last,
                last_change: ended.last_change(),
                cluster_id: ended.tip().candidate.cluster_id,
                is_behind: is_recent && id.revision() < last.revision() && !is_accepted,
                is_active: is_active && !is_accepted,
                is_still_empty: !later.is_empty() && is_still_empty(ended, &later),
                is_proved,
            })
        };
        // Each loss, and whether the lineage that it ended had started without data.
        let is_reset = |run: &Run| run.origin.is_some_and(|it| it.kind == BreakKind::Reset);
        let others = branches.iter().rev().filter(|run| !std::ptr::eq(**run, serving));
        let mut losses: Vec<_> =
            others.filter_map(|it| Some((to_loss(it)?, is_reset(it)))).collect();

        let most_recent = losses.first().map(|(loss, _)| *loss);
        losses.retain(|(loss, _)| loss.is_reported());
        if losses.is_empty() {
            return Vec::from_iter(most_recent);
        }
        let resets = losses.iter().take_while(|(_, started_empty)| *started_empty).count();
        let count = losses.len().min(resets + 1);
        if let Some(in_a_row) = losses.get_mut(..count) {
            in_a_row.sort_by_key(|(loss, _)| Reverse(loss.revision()));
        }
        losses.sort_by_key(|(loss, _)| !loss.is_active);
        losses.into_iter().map(|(loss, _)| loss).collect()
    }

    /// Returns the recent lineages that have an ancestor in common with `own`, in the order in
    /// which they started. A replacement is another cluster under the same name.
    fn branches(&self, own: &Run) -> Vec<&Run> {
        let ancestry = |run| {
            let is_related =
                |run: &Run| run.origin.is_some_and(|it| it.kind != BreakKind::Replacement);
            let all = successors(Some(run), move |run: &&Run| {
                self.parent_of(run).filter(|_| is_related(run))
            });
            all.take(self.runs.len())
        };
        let root = |run| ancestry(run).last().map(std::ptr::from_ref);
        let recent = self.runs.iter().skip(self.runs.len().saturating_sub(MAX_SEARCHED_LINEAGES));
        let mut branches: Vec<_> = recent.filter(|run| root(run) == root(own)).collect();
        // A wrong clock can date a lineage before its parent.
        branches
            .sort_by_cached_key(|run| (ancestry(run).map(Run::start).max(), ancestry(run).count()));
        branches
    }

    /// Returns the `branches` that took over from `ended`, up to `serving`. There are none if
    /// `serving` started first. Returns `None` if one of them was a restore, which gave `ended` up.
    fn accidents_between<'a>(
        &self,
        branches: &[&'a Run],
        ended: &Run,
        serving: &Run,
    ) -> Option<Vec<&'a Run>> {
        let position = |run| branches.iter().position(|it| std::ptr::eq(*it, run));
        let mut later =
            branches.get(position(ended)? + 1..=position(serving)?).unwrap_or_default().to_vec();
        later.retain(|run| run.follows(ended) || std::ptr::eq(*run, serving));
        later.iter().all(|run| self.is_accident(run)).then_some(later)
    }

    /// Returns whether `member` has the end of the lineage `ended`, if a save compared them.
    fn has_end_of(&self, member: &Member, ended: &Run) -> Option<bool> {
        let (last, end) = (ended.last_member()?, ended.reached());
        let timelines = self.runs.iter().flat_map(|run| &run.timelines);
        let last_timeline = ended.last_timeline();
        let with_end = timelines.filter(|it| match last_timeline {
            Some(own) => own.id == it.id,
            None => last.place(it, end).is_proved(),
        });
        let has_end = |it: &Member| {
            with_end.clone().filter_map(|own| it.place(own, end).has_same_data()).max()
        };

        let mut checks = member.state.record().into_iter().flat_map(|record| &record.checks);
        let verdict = checks.find(|it| it.snapshot == last.candidate.id).map(|it| it.verdict);
        if has_end(member) == Some(true) || verdict.is_some_and(|it| it.shared_until >= Some(end)) {
            return Some(true);
        }
        let leads_to_end =
            last_timeline.is_none_or(|it| last.place(it, last.state.revision).is_proved());
        // A missing compaction proves a break, but also explains why the records differ.
        let lacks_compaction = member.state.revision > last.state.revision
            && member.state.compact_revision < last.state.compact_revision;
        let differs = leads_to_end
            && verdict.is_some_and(|it| {
                let has_other_records = it.evidence == Evidence::Records && !lacks_compaction;
                it.is_break() && (has_other_records || it.evidence == Evidence::KubernetesUid)
            });
        // A manifest repeats the answers of its lineage, which may only have been behind, or may
        // hide a break.
        let mut members = self.runs.iter().flat_map(|run| &run.members);
        let may_be_source = |it: &Member| {
            let is_uncertain = it.state.revision < end
                || it.number() < member.number() && !member.continues_its_lineage();
            is_uncertain && it.name() == member.name() && has_end(it).is_some()
        };
        let is_comparable = member.state.compact_revision < Some(end);
        (differs || is_comparable && has_end(member).is_some() && !members.any(may_be_source))
            .then_some(false)
    }

    /// Returns `true` if the break between `ended` and `next` is still reported.
    fn is_alarm_active(
        &self,
        branches: &[&Run],
        ended: &Run,
        next: &Run,
        now: DateTime<Utc>,
    ) -> bool {
        let Some(origin) = next.origin.filter(|origin| origin.kind != BreakKind::Fork) else {
            return self.is_fork_active(next, ended, now);
        };
        let newest = self.latest_run(|_| true);
        let later = newest.and_then(|(_, newest)| self.accidents_between(branches, ended, newest));
        let Some(later) = later.filter(|later| !later.is_empty() && next.follows(ended)) else {
            return false;
        };
        if is_still_empty(ended, &later) {
            return true;
        }

        // Older versions stopped reporting a rollback once the revision had been passed.
        let is_recent = next.is_origin_recorded && now - origin.seen_at < LOSS_WARNING_PERIOD;
        count_snapshots(&later) <= WINDOW as u64 && (is_recent || next.reached() < ended.reached())
    }

    /// Returns `true` if the backups recently changed sides, and nothing came after the fork.
    fn is_fork_active(&self, run: &Run, parent: &Run, now: DateTime<Utc>) -> bool {
        let is_newest = self.runs.last().is_some_and(|last| std::ptr::eq(last, run));
        // A disk that returns after a long time is noticed by its first snapshot.
        let mut pairs = parent.members.iter().zip(parent.members.iter().skip(1));
        let returned = pairs.find(|(before, after)| {
            before.time() <= run.start()
                && run.end() < after.time()
                && after.number().checked_sub(before.number()) == Some(1)
        });
        let since = returned.map_or(run.end().min(parent.end()), |(_, after)| after.time());
        is_newest && now - since < LOSS_WARNING_PERIOD
    }

    /// Returns the loss that separates a live cluster from the newest snapshots of its etcd
    /// cluster, or of the restore that replaced it, if no snapshot has been taken since.
    #[must_use]
    pub fn loss_before_live(&self, live: &State, now: DateTime<Utc>) -> Option<Loss> {
        let (_, own) = self.latest_run(|run| run.tip().candidate.cluster_id == live.cluster_id)?;
        let verdict = relate(&own.tip().state, live);
        let restored =
            self.latest_run(|run| is_replaced_by(&own.tip().state, &run.tip().state, &verdict));
        let run = restored.map_or(own, |(_, run)| run);
        let (last, state) = (run.last_healthy?, &run.last_member()?.state);

        let check = Check::new(last, run.names.first().copied(), relate(state, live));
        let origin = Break::from_check(&check, (state, live), now)?;
        let is_behind = live.revision < last.revision();
        let (last_change, cluster_id) = (run.last_change(), state.cluster_id);
        let (is_active, is_proved) = (true, is_behind || origin.kind == BreakKind::Reset);
        let loss = Loss {
            origin,
            last,
            last_change,
            cluster_id,
            is_behind,
            is_active,
            is_still_empty: false,
            is_proved,
        };
        origin.kind.is_loss().then_some(loss)
    }

    /// Returns `true` if `run` began with a loss, and not with a restore in response to one. That
    /// loss began its parent, or ended it if the restore went back to its data.
    fn is_accident(&self, run: &Run) -> bool {
        let earlier = self.runs.iter().take_while(|other| !std::ptr::eq(*other, run));
        let siblings = earlier.filter(|other| other.parent == run.parent);
        let mut breaks = siblings.chain(self.parent_of(run)).filter_map(|it| it.origin);
        let is_response =
            breaks.any(|it| it.kind.is_loss() && run.start() - it.seen_at < LOSS_WARNING_PERIOD);
        run.origin.is_some_and(|it| it.kind.is_loss() && !(is_response && is_bumped(&it)))
    }
}

impl Run {
    /// Returns `true` if the backups show a write after the break that started this lineage.
    fn has_own_writes(&self) -> bool {
        let Some(Member { state: first, .. }) = self.members.first() else { return false };
        let restored = self.origin.filter(|it| {
            it.kind == BreakKind::Restore || it.evidence == Evidence::RaftLog || is_bumped(it)
        });
        let restored = restored.and_then(|it| first.fingerprint.last_bump.max(it.shared_until));
        self.reached() > restored.unwrap_or(first.revision)
    }

    /// Returns `true` if this lineage provably lacks a write of `ended`, given whether their data
    /// `differs`. One that was only behind may have got its disk back, which leaves no break.
    fn lacks_end_of(&self, ended: &Self, differs: bool) -> bool {
        let is_only_bumped =
            ended.origin.as_ref().is_some_and(is_bumped) && !ended.has_own_writes();
        // A side that changed later may be the one that is serving by now.
        let ended_at = ended.last_change().map_or(ended.end(), |it| it.at.max(ended.end()));
        let is_behind = self.reached() < ended.reached() && !self.may_have_extended(ended);
        (differs || is_behind) && !is_only_bumped && ended_at.timestamp() <= self.end().timestamp()
    }

    /// Returns `true` if the last changes of `ended` may be this lineage's own, whatever their
    /// times: they were archived after its newest save, and it has no timeline.
    fn may_have_extended(&self, ended: &Self) -> bool {
        let Some(timeline) = ended.last_timeline() else { return false };
        let mut checks = self.tip().state.timeline_checks.iter();
        self.timelines.is_empty()
            && checks.any(|it| {
                it.timeline == timeline.id
                    && it.answer != TimelineAnswer::Lacks
                    && it.revision < timeline.end()
            })
    }

    fn last_member(&self) -> Option<&Member> {
        self.members.iter().rfind(|it| Some(it.candidate.id) == self.last_healthy)
    }

    /// Returns `true` if this lineage started after the last snapshot of `other`.
    fn follows(&self, other: &Self) -> bool {
        self.origin.is_some_and(|origin| other.end() <= self.start().max(origin.previous.time()))
    }

    /// Returns the fork, if this lineage had its own writes, and `serving` went on after it.
    fn fork_from(&self, serving: &Self, is_lacked: bool) -> Option<Break> {
        let mut origin = self.origin?;
        let has_writes = is_lacked || self.has_own_writes();
        let was_in_use = self.end() - origin.seen_at > MAX_EMPTY_START;
        let is_copy = match origin.kind {
            BreakKind::Fork => true,
            BreakKind::Rollback => has_writes || was_in_use || origin.evidence == Evidence::Records,
            BreakKind::Reset => was_in_use,
            // A restore onto some of the hosts is a split brain, and onto others a migration.
            BreakKind::Restore => has_writes && self.tip().state.hosts == serving.tip().state.hosts,
            _ => false,
        };
        origin.kind = BreakKind::Fork;
        is_copy.then_some(origin)
    }
}

impl Member {
    /// Returns `true` if the save proved that the snapshot continues the last one of its lineage.
    fn continues_its_lineage(&self) -> bool {
        let mut checks = self.state.record().into_iter().flat_map(|record| &record.checks);
        checks.any(|it| it.lineage == self.name() && it.verdict.relation == Relation::Continues)
    }
}

/// Returns `true` if the `later` lineages have not taken the place of the data of `ended`. A health
/// check or an API server also writes to a cluster that has started empty.
fn is_still_empty(ended: &Run, later: &[&Run]) -> bool {
    if later.iter().all(|run| run.reached() <= Revision::FIRST) {
        return true;
    }

    let mut has_started_empty = false;
    let mut most_keys = None;
    for run in later {
        has_started_empty |= run.origin.as_ref().is_some_and(may_be_empty_start);
        for record in run.members.iter().filter_map(|member| member.state.record()) {
            most_keys = most_keys.max(record.most_unleased_keys);
        }
    }

    let lost_keys = ended.last_member().and_then(|last| last.state.fingerprint.unleased_keys);
    match (most_keys, lost_keys) {
        (Some(most), Some(lost)) => has_started_empty && most.saturating_mul(2) < lost,
        _ => false,
    }
}

/// Returns `true` unless the cluster is known to have kept some data at this break. After a first
/// write, an empty start often looks like a rollback.
fn may_be_empty_start(origin: &Break) -> bool {
    let shares_nothing = origin.shared_until <= Some(Revision::FIRST) && !is_bumped(origin);
    origin.kind == BreakKind::Reset || origin.kind == BreakKind::Rollback && shares_nothing
}

fn count_snapshots(runs: &[&Run]) -> u64 {
    runs.iter().map(|run| run.snapshot_count).fold(0, u64::saturating_add)
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut report = BreakReport::new(self.origin, self.last, Some(self.last));
        report.last_change = self.last_change.map(|change| change.pinned_name());
        write!(f, "{}; {}", self.origin, report.other_side())?;
        match self.acceptance_advice() {
            Some(advice) => write!(f, ". {advice}"),
            None => Ok(()),
        }
    }
}

impl Loss {
    /// Returns `true` if the loss calls for a warning rather than a note.
    #[must_use]
    pub const fn is_reported(&self) -> bool {
        self.is_active || self.is_behind
    }

    /// Returns the way to end an alarm that may never expire.
    #[must_use]
    pub fn acceptance_advice(&self) -> Option<Message> {
        if !self.is_active || !self.is_still_empty {
            return None;
        }
        let command = Subcommand::RepositoryAccept.args(["--loss"]).value(self.last);
        Some(message!["If the cluster was rebuilt on purpose, run ", command])
    }

    /// Returns the pinned name of the last recovery point before the loss.
    #[must_use]
    pub fn pinned_name(&self) -> String {
        self.last_change.map_or_else(|| self.last.to_string(), |change| change.pinned_name())
    }

    /// Returns the revision of that recovery point.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.last_change.map_or(self.last.revision(), |change| change.revision)
    }

    /// Returns the time of that recovery point.
    #[must_use]
    pub fn time(&self) -> DateTime<Utc> {
        self.last_change.map_or(self.last.time(), |change| change.at)
    }
}
