//! Determines which breaks between lineages must be reported, and for how long.

use std::cmp::Reverse;
use std::fmt;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::lineage::{Break, BreakKind, Check, State, relate};
use etcdr_schemas::report::BreakReport;
use etcdr_schemas::{ClusterId, Revision, SnapshotId};

use super::predecessors::is_replaced_by;
use super::{ArchivedChange, Lineages, Run, is_bumped};
use crate::newest::WINDOW;

/// The time for which a loss is still reported although the cluster has passed the lost revision.
pub const LOSS_WARNING_PERIOD: TimeDelta = TimeDelta::days(1);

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
    /// The most recent loss comes first. If etcd restarted without data several times in a row, the
    /// lineage with the most writes does, because the others may only have been starting up.
    #[must_use]
    pub fn losses_before(&self, id: &SnapshotId, now: DateTime<Utc>) -> Vec<Loss> {
        let Some(&(index, mut saved_since)) = self.run_of_snapshot.get(id) else {
            return Vec::new();
        };
        let mut next = self.runs.get(index);
        // The cluster may have returned to the data of an earlier loss.
        let own = next.map_or(&[][..], |run| &run.members);
        let own = || own.iter().rev().skip_while(|it| it.candidate.id != *id).take(WINDOW + 1);
        let is_back = |lost: &Run| own().any(|member| self.has_end_of(member, lost));

        // Each loss, and whether the lineage that it ended had started without data.
        let mut losses = Vec::new();
        for _ in 0..WINDOW {
            let Some(run) = next else { break };
            let Some((origin, parent)) = run.origin.zip(self.parent_of(run)) else { break };
            if !origin.kind.is_loss() || self.answers_loss(run, parent) {
                break;
            }

            let has_lost_writes = parent.reached() > Revision::FIRST && !is_back(parent);
            if let Some(last) = parent.last_healthy.filter(|_| has_lost_writes) {
                let loss = Loss {
                    origin,
                    last,
                    last_change: parent.last_change(),
                    cluster_id: parent.tip().candidate.cluster_id,
                    is_behind: saved_since <= WINDOW as u64 && id.revision() < last.revision(),
                    is_active: self.is_alarm_active(run, parent, now),
                };
                losses.push((loss, parent.origin.is_some_and(|of| of.kind == BreakKind::Reset)));
            }
            saved_since = saved_since.saturating_add(parent.snapshot_count);
            next = Some(parent);
        }

        let most_recent = losses.first().map(|(loss, _)| *loss);
        losses.retain(|(loss, _)| loss.is_reported());
        if losses.is_empty() {
            return Vec::from_iter(most_recent.or_else(|| self.fork_from(index, id, now)));
        }
        let resets = losses.iter().take_while(|(_, started_empty)| *started_empty).count();
        let count = losses.len().min(resets + 1);
        if let Some(in_a_row) = losses.get_mut(..count) {
            in_a_row.sort_by_key(|(loss, _)| Reverse(loss.revision()));
        }
        losses.into_iter().map(|(loss, _)| loss).collect()
    }

    /// Returns the latest fork if it split off from lineage `index` before its snapshot `id`.
    fn fork_from(&self, index: usize, id: &SnapshotId, now: DateTime<Utc>) -> Option<Loss> {
        let child = self.runs.last().filter(|run| run.parent == Some(index))?;
        let origin = child.origin.filter(|origin| origin.kind == BreakKind::Fork)?;
        (id.time() >= child.start()).then_some(Loss {
            origin,
            last: child.last_healthy?,
            last_change: child.last_change(),
            cluster_id: child.tip().candidate.cluster_id,
            is_behind: false,
            is_active: self.is_fork_active(child, self.runs.get(index)?, now),
        })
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

    /// Returns `true` if both sides of a fork were backed up recently, and nothing came after them.
    fn is_fork_active(&self, run: &Run, parent: &Run, now: DateTime<Utc>) -> bool {
        let is_newest = self.runs.last().is_some_and(|last| std::ptr::eq(last, run));
        is_newest && now - run.end().min(parent.end()) < LOSS_WARNING_PERIOD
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
        let loss = Loss { origin, last, last_change, cluster_id, is_behind, is_active: true };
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
