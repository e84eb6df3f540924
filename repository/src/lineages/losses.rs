//! Determines which breaks between lineages must be reported, and for how long.

use std::cmp::Reverse;
use std::fmt;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::lineage::{Break, BreakKind, Check, Evidence, State, relate};
use etcdr_schemas::report::BreakReport;
use etcdr_schemas::{ClusterId, Revision, SnapshotId};

use super::predecessors::is_replaced_by;
use super::{ArchivedChange, Lineages, MAX_SEARCHED_LINEAGES, Member, Run, is_bumped};
use crate::newest::WINDOW;

/// The time for which a loss is still reported although the cluster has passed the lost revision.
pub const LOSS_WARNING_PERIOD: TimeDelta = TimeDelta::days(1);

/// If etcd gets its disk back within this time, what it wrote without it was only a start-up.
const MAX_EMPTY_START: TimeDelta = TimeDelta::hours(1);

/// A break that may have lost data, with the last snapshot that contains that data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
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
    /// snapshots, or when both [`LOSS_WARNING_PERIOD`] and the lost revision have been passed.
    pub is_active: bool,
    /// Whether the cluster is proved to lack data of the other side. Otherwise, only the break is.
    pub is_proved: bool,
}

impl Lineages {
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
        let Some(&(index, mut saved_since)) = self.run_of_snapshot.get(id) else {
            return Vec::new();
        };
        let Some(serving) = self.runs.get(index) else { return Vec::new() };
        // The cluster may have returned to the data of an earlier loss.
        let own = serving.members.iter().rev().skip_while(|it| it.candidate.id != *id);
        let own = own.take(WINDOW + 1);
        let is_lost = |ended: &&Run| {
            ended.reached() > Revision::FIRST && !own.clone().any(|it| self.has_end_of(it, ended))
        };

        // Each loss, and whether the lineage that it ended had started without data.
        let mut losses = Vec::new();
        for other in self.last_of_branches(serving, None, id.time()).iter().copied().filter(is_lost)
        {
            losses.extend(self.fork_from(serving, other, now).map(|loss| (loss, false)));
        }
        let mut run = serving;
        for _ in 0..WINDOW {
            let Some((origin, parent)) = run.origin.zip(self.parent_of(run)) else { break };
            if !origin.kind.is_loss() || self.answers_loss(run, parent) {
                break;
            }

            let ends = self.last_of_branches(parent, Some(run), run.start());
            for ended in ends.iter().copied().filter(is_lost) {
                let Some(loss) = ended.lost_at(origin, serving) else { continue };
                let loss = Loss {
                    is_behind: saved_since <= WINDOW as u64 && id.revision() < loss.last.revision(),
                    is_active: self.is_alarm_active(run, ended, now),
                    ..loss
                };
                losses.push((loss, ended.origin.is_some_and(|of| of.kind == BreakKind::Reset)));
            }
            saved_since = saved_since.saturating_add(parent.snapshot_count);
            run = parent;
        }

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

    /// Returns `root` and the lineages that descend from it by `until`, other than through
    /// `excluded`, newest first. Those that ended before the last restore among them were given up.
    fn last_of_branches<'a>(
        &'a self,
        root: &'a Run,
        excluded: Option<&Run>,
        until: DateTime<Utc>,
    ) -> Vec<&'a Run> {
        let mut branches = vec![root];
        let mut restored: Option<&Run> = None;
        let recent = self.runs.iter().skip(self.runs.len().saturating_sub(MAX_SEARCHED_LINEAGES));
        for run in recent.filter(|run| run.start() <= until && !std::ptr::eq(*run, root)) {
            let Some((origin, parent)) = run.origin.zip(self.parent_of(run)) else { continue };
            // A replacement is another cluster under the same name.
            if origin.kind != BreakKind::Replacement
                && !excluded.is_some_and(|excluded| std::ptr::eq(excluded, run))
                && branches.iter().any(|known| std::ptr::eq(*known, parent))
            {
                branches.push(run);
                if !origin.kind.is_loss() || self.answers_loss(run, parent) {
                    restored = Some(run);
                }
            }
        }

        branches.retain(|run| {
            restored.is_none_or(|it| std::ptr::eq(it, *run) || run.end() > it.start())
        });
        branches.sort_by_key(|run| Reverse(run.end()));
        branches
    }

    /// Returns the fork, if `other` branched off `serving`, which went on, and had its own writes.
    fn fork_from(&self, serving: &Run, other: &Run, now: DateTime<Utc>) -> Option<Loss> {
        let mut origin = other.origin.filter(|_| !std::ptr::eq(serving, other))?;
        let has_writes = other.has_own_writes();
        let was_in_use = other.end() - origin.seen_at > MAX_EMPTY_START;
        let is_copy = match origin.kind {
            BreakKind::Fork => true,
            BreakKind::Rollback => has_writes || was_in_use || origin.evidence == Evidence::Records,
            BreakKind::Reset => was_in_use,
            // A restore onto some of the hosts is a split brain, and onto others a migration.
            BreakKind::Restore => {
                has_writes && other.tip().state.hosts == serving.tip().state.hosts
            }
            _ => false,
        };
        origin.kind = BreakKind::Fork;
        let loss = other.lost_at(origin, serving)?;
        is_copy.then(|| Loss { is_active: self.is_fork_active(other, serving, now), ..loss })
    }

    fn is_alarm_active(&self, run: &Run, parent: &Run, now: DateTime<Utc>) -> bool {
        let Some(origin) = run.origin else { return false };
        if origin.kind == BreakKind::Fork {
            return self.is_fork_active(run, parent, now);
        }

        // Follow the later losses back from the newest lineage. A restore ends the search.
        let mut current = self.latest_run(|_| true).map(|(_, current)| current);
        let mut saved_since = 0_u64;
        while let Some(later) = current.filter(|later| !std::ptr::eq(*later, run))
            && saved_since <= WINDOW as u64
        {
            saved_since = saved_since.saturating_add(later.snapshot_count);
            let is_loss = later.origin.is_some_and(|origin| origin.kind.is_loss());
            current = self.parent_of(later).filter(|its| is_loss && !self.answers_loss(later, its));
        }

        // Older versions stopped reporting a rollback once the revision had been passed.
        let is_recent = run.is_origin_recorded && now - origin.seen_at < LOSS_WARNING_PERIOD;
        current.is_some()
            && parent.end() <= run.start().max(origin.previous.time())
            && saved_since.saturating_add(run.snapshot_count) <= WINDOW as u64
            && (is_recent || run.reached() < parent.reached())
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
        let last = run.last_healthy?;
        let state = &run.members.iter().rfind(|member| member.candidate.id == last)?.state;

        let check = Check::new(last, run.names.first().copied(), relate(state, live));
        let origin = Break::from_check(&check, (state, live), now)?;
        let is_behind = live.revision < last.revision();
        let (last_change, cluster_id) = (run.last_change(), state.cluster_id);
        let (is_active, is_proved) = (true, is_behind || origin.kind == BreakKind::Reset);
        let loss = Loss { origin, last, last_change, cluster_id, is_behind, is_active, is_proved };
        origin.kind.is_loss().then_some(loss)
    }

    /// Returns `true` if `run` began with a restore in response to a loss. That loss began
    /// `parent`, or ended it if the restore went back to its data.
    fn answers_loss(&self, run: &Run, parent: &Run) -> bool {
        let is_restore = run.origin.as_ref().is_some_and(is_bumped);
        let earlier = self.runs.iter().take_while(|other| !std::ptr::eq(*other, run));
        let siblings = earlier.filter(|other| other.parent == run.parent);
        let is_recent_loss = |origin: Break| {
            origin.kind.is_loss() && run.start() - origin.seen_at < LOSS_WARNING_PERIOD
        };
        is_restore && siblings.chain([parent]).filter_map(|it| it.origin).any(is_recent_loss)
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

    /// Describes the loss of this lineage's end, which `origin` separates from `serving`.
    fn lost_at(&self, origin: Break, serving: &Self) -> Option<Loss> {
        Some(Loss {
            origin,
            last: self.last_healthy?,
            last_change: self.last_change(),
            cluster_id: self.tip().candidate.cluster_id,
            is_behind: false,
            is_active: false,
            is_proved: self.is_end_missing_from(serving).unwrap_or(false),
        })
    }

    /// Returns `Some(true)` if `serving` is proved to lack the end of this lineage.
    fn is_end_missing_from(&self, serving: &Self) -> Option<bool> {
        let (first, newest, end) = (serving.members.first()?, serving.tip(), self.last_change());
        let last = self.members.iter().rfind(|it| Some(it.candidate.id) == self.last_healthy)?;

        let is_only_bumped = self.origin.as_ref().is_some_and(is_bumped) && !self.has_own_writes();
        // Every state continues an empty one, and a side that changed later may be serving by now.
        let may_have_returned = first.state.revision <= Revision::FIRST
            && serving.reached() >= self.reached()
            || end.is_some_and(|end| end.at.timestamp() > serving.end().timestamp());

        let leads_to = |end: ArchivedChange| {
            let starts = self
                .timelines
                .iter()
                .any(|it| (it.id, it.base) == (end.history, last.candidate.id));
            starts || last.contains(end.history, last.state.revision)
        };
        let differs = serving.lacked_timeline.is_none()
            && end.is_none_or(leads_to)
            && serving.origin.is_some_and(|origin| {
                origin.previous == last.candidate.id
                    && matches!(origin.evidence, Evidence::Records | Evidence::KubernetesUid)
            });
        let ended_at = end.map_or(self.end(), |end| end.at.max(self.end()));
        let is_behind = first.time().timestamp() >= ended_at.timestamp()
            && first.state.revision < self.reached();
        let is_lacked = end.is_some_and(|end| newest.lacks(end));
        Some(!is_only_bumped && !may_have_returned && (differs || is_behind || is_lacked))
    }
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut report = BreakReport::new(self.origin, self.last, Some(self.last));
        report.last_change = self.last_change.map(|change| change.pinned_name());
        write!(f, "{}; {}", self.origin, report.other_side())
    }
}

impl Loss {
    /// Returns `true` if the loss calls for a warning rather than a note.
    #[must_use]
    pub const fn is_reported(&self) -> bool {
        self.is_active || self.is_behind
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
