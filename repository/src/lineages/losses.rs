//! Determines which breaks between lineages must be reported, and for how long.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::lineage::{Break, BreakKind, Check, Evidence, State, relate};
use etcdr_schemas::{ClusterId, SnapshotId};

use super::predecessors::is_replaced_by;
use super::{Lineages, Run};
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
    /// Returns the loss that a user of snapshot `id` must know about: the most recent one before
    /// the snapshot, unless the cluster has been restored since.
    #[must_use]
    pub fn loss_before(&self, id: &SnapshotId, now: DateTime<Utc>) -> Option<Loss> {
        let &(index, mut saved_since) = self.run_of_snapshot.get(id)?;
        let mut run = self.runs.get(index)?;
        let mut chosen: Option<Loss> = None;
        for _ in 0..WINDOW {
            let Some((origin, parent)) = run.origin.zip(self.parent_of(run)) else {
                break;
            };
            if !origin.kind.is_loss() || answers_loss(run, parent) {
                break;
            }

            if let Some(last) = parent.last_healthy {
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
            saved_since = saved_since.saturating_add(parent.snapshot_count);
            run = parent;
        }
        chosen.or_else(|| self.fork_from(index, id, now))
    }

    /// Returns the latest fork if it split off from lineage `index` before its snapshot `id`.
    fn fork_from(&self, index: usize, id: &SnapshotId, now: DateTime<Utc>) -> Option<Loss> {
        let child = self.runs.last().filter(|run| run.parent == Some(index))?;
        let origin = child.origin.filter(|origin| origin.kind == BreakKind::Fork)?;
        (id.time() >= child.start()).then_some(Loss {
            origin,
            last: child.last_healthy?,
            cluster_id: child.tip().candidate.cluster_id,
            is_behind: false,
            is_active: self.is_fork_active(child, self.runs.get(index)?, now),
        })
    }

    fn is_alarm_active(
        &self,
        run: &Run,
        parent: &Run,
        last: SnapshotId,
        now: DateTime<Utc>,
    ) -> bool {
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
            current = self.parent_of(later).filter(|its| is_loss && !answers_loss(later, its));
        }

        // Older versions stopped reporting a rollback once the revision had been passed.
        let is_recent = run.is_origin_recorded && now - origin.seen_at < LOSS_WARNING_PERIOD;
        current.is_some()
            && parent.end() <= run.start().max(origin.previous.time())
            && saved_since.saturating_add(run.snapshot_count) <= WINDOW as u64
            && (is_recent || run.tip().state.revision < last.revision())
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
        let loss = Loss { origin, last, cluster_id: state.cluster_id, is_behind, is_active: true };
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

/// Returns `true` if `run` began with a restore in response to the loss that began `parent`.
fn answers_loss(run: &Run, parent: &Run) -> bool {
    let is_restore = run.origin.is_some_and(|origin| origin.evidence == Evidence::RevisionBump);
    let is_recent_loss =
        |origin: Break| origin.kind.is_loss() && run.start() - origin.seen_at < LOSS_WARNING_PERIOD;
    is_restore && parent.origin.is_some_and(is_recent_loss)
}
