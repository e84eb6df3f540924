//! Decides whether several etcd clusters are being backed up under one cluster name, which makes
//! `latest` ambiguous.

use std::collections::BTreeSet;
use std::iter::{once, successors};

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::lineage::{BreakKind, Relation, relate};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::{ClusterId, Revision, SnapshotId};

use super::{LOSS_WARNING_PERIOD, Lineages, Member, Run, SnapshotStates, is_bumped};
use crate::newest::{self, Candidate, Clusters, SnapshotTime, Succession};

/// The maximum number of earlier etcd clusters that are checked for signs of life.
const MAX_HANDOVERS: usize = 4;

/// A restored etcd cluster, and the cluster that it replaced, which still runs on other hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SplitBrain {
    /// The ID of the restored cluster.
    pub restored: ClusterId,
    /// The ID of the cluster from before the restore.
    pub stale: ClusterId,
    /// The time of the restored cluster's first snapshot.
    pub since: DateTime<Utc>,
}

/// The passing of a cluster name to the etcd cluster with the newest snapshot. It holds only if the
/// earlier cluster has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Handover {
    pub(crate) from: ClusterId,
    pub(crate) to: ClusterId,
    /// The revision of the earlier cluster's last snapshot.
    pub(crate) saved_until: Revision,
    /// The snapshot of the new cluster after which the earlier one must have made no change.
    pub(crate) since: SnapshotId,
    /// The time of the new cluster's last snapshot.
    last_saved_at: DateTime<Utc>,
}

impl Handover {
    /// Returns `false` if the new cluster has outlasted a change by as long as an alarm lasts.
    pub(crate) fn is_recent(&self, changed_at: DateTime<Utc>) -> bool {
        self.last_saved_at - changed_at <= LOSS_WARNING_PERIOD
    }
}

fn count_shared(hosts: &[u32], others: &[u32]) -> usize {
    hosts.iter().filter(|host| others.contains(host)).count()
}

impl Lineages {
    /// Returns the split brain that followed the last restore, unless it is over. `serving` is the
    /// ID of a cluster that is known to have a quorum now.
    ///
    /// The restored cluster has taken some of the other's hosts, unlike a clone, but has left it
    /// enough for a quorum.
    #[must_use]
    pub fn split_brain(
        &self,
        serving: Option<ClusterId>,
        now: DateTime<Utc>,
    ) -> Option<SplitBrain> {
        let is_restored = |run: &&Run| {
            let own_id = run.tip().candidate.cluster_id;
            run.origin.is_some_and(|it| is_bumped(&it) && it.previous_cluster_id != own_id)
        };
        let restored = self.runs.iter().rfind(is_restored)?;
        let stale_id = restored.origin?.previous_cluster_id?;
        let (_, stale) = self.latest_run(|run| run.tip().candidate.cluster_id == Some(stale_id))?;

        let hosts = &stale.tip().state.hosts;
        let taken = count_shared(hosts, &restored.tip().state.hosts);
        let was_saved_since =
            stale.end() > restored.start() && now - stale.end() < LOSS_WARNING_PERIOD;
        // Members that lose their data also return to the old cluster ID.
        let is_empty = self.parent_of(restored).is_some_and(|original| {
            relate(&original.tip().state, &stale.tip().state).relation == Relation::Unrelated
        });
        let is_running = was_saved_since || serving == Some(stale_id);

        (taken > 0 && taken * 2 < hosts.len() && is_running && !is_empty).then_some(SplitBrain {
            restored: restored.tip().candidate.cluster_id?,
            stale: stale_id,
            since: restored.start(),
        })
    }

    /// Finds the etcd clusters in the recent snapshots among `candidates`.
    ///
    /// Clusters are interleaved if their *lineages* alternate, because a cluster ID also returns
    /// when a restored cluster restarts without data. They stay so until one side has been chosen,
    /// or has been the only one for as long as an alarm lasts.
    #[must_use]
    pub fn clusters(&self, candidates: &[Candidate]) -> Clusters {
        let recent = newest::recent_snapshots(candidates);
        let mut order: Vec<_> = recent.iter().filter_map(|(id, _)| self.index_of(id)).collect();
        order.dedup();

        let newest = order.first().and_then(|index| self.runs.get(*index));
        let is_live = |index: &usize| {
            newest.zip(self.runs.get(*index)).is_some_and(|(newest, run)| {
                // A lineage stays ended when the one that took over is restored in turn.
                let ancestors = successors(self.parent_of(newest), |it| self.parent_of(it));
                let outlasting = ancestors.take(self.runs.len()).filter(|it| it.end() >= run.end());
                !once(newest).chain(outlasting).any(|it| self.has_taken_over(it, run, &order))
            })
        };
        let live: Vec<_> = order.iter().copied().filter(is_live).collect();
        let cluster_id = |index: usize| self.runs.get(index)?.tip().candidate.cluster_id;
        let interleaved: BTreeSet<_> =
            newest::find_alternating(&live).into_iter().filter_map(cluster_id).collect();

        Clusters {
            interleaved: if interleaved.len() > 1 { interleaved } else { BTreeSet::new() },
            current: newest::current_cluster_id(candidates),
        }
    }

    /// Returns a handover from each other etcd cluster in the recent snapshots, if a save found
    /// that the newest cluster started with existing data.
    pub(crate) fn handovers(&self, candidates: &[Candidate]) -> Vec<Handover> {
        let mut seen = BTreeSet::new();
        let mut last_runs = newest::recent_snapshots(candidates)
            .into_iter()
            .filter(|(_, cluster_id)| seen.insert(*cluster_id))
            .filter_map(|(id, cluster_id)| Some((cluster_id, self.runs.get(self.index_of(&id)?)?)));
        let is_restored = |(_, run): &(ClusterId, &Run)| {
            run.is_origin_recorded && run.origin.is_some_and(|it| it.kind != BreakKind::Reset)
        };
        let Some((to, newest)) = last_runs.next().filter(is_restored) else { return Vec::new() };

        let to_handover = |(from, earlier): (ClusterId, &Run)| {
            // Hosts that join the new cluster end a split brain, whatever they wrote before.
            let hosts = &earlier.tip().state.hosts;
            let holds_quorum =
                |it: &&Member| count_shared(hosts, &it.state.hosts) * 2 > hosts.len();
            let since = newest.members.iter().find(holds_quorum).or(newest.members.first())?;
            Some(Handover {
                from,
                to,
                saved_until: earlier.tip().state.revision,
                since: since.candidate.id,
                last_saved_at: newest.end(),
            })
        };
        last_runs.take(MAX_HANDOVERS).filter_map(to_handover).collect()
    }

    /// Returns `true` if the lineage `other` has ended, given that `newest` has a later
    /// snapshot. `order` lists the lineages of the recent snapshots, newest first.
    fn has_taken_over(&self, newest: &Run, other: &Run, order: &[usize]) -> bool {
        if std::ptr::eq(newest, other) {
            return false;
        }
        let is_restore = |run: &Run, of: &Run| {
            run.origin.as_ref().is_some_and(is_bumped)
                && self.parent_of(run).is_some_and(|parent| std::ptr::eq(parent, of))
        };
        let is_other =
            |index: &&usize| self.runs.get(**index).is_some_and(|it| std::ptr::eq(it, other));
        let hosts = &other.tip().state.hosts;
        let holds_quorum = |own: &[u32]| count_shared(hosts, own) * 2 > hosts.len();

        let was_restored = is_restore(newest, other) && other.end() <= newest.start();
        // A restore that ran once on the same hosts, and was undone.
        let was_undone = is_restore(other, newest)
            && order.iter().filter(is_other).count() == 1
            && !hosts.is_empty()
            && *hosts == newest.tip().state.hosts;
        // A stale member list shows nothing, so the hosts must have been added.
        let was_joined = holds_quorum(&newest.tip().state.hosts)
            && newest.members.iter().any(|member| !holds_quorum(&member.state.hosts));
        // etcd started without data, and then got its disk back.
        let was_empty = other.tip().state.revision <= Revision::FIRST
            && other.origin.is_some_and(|origin| origin.kind == BreakKind::Reset)
            && self.parent_of(other).is_some_and(|parent| std::ptr::eq(parent, newest));
        let has_ended = was_restored || was_undone || was_joined || was_empty;
        has_ended || newest.end() - other.end() > LOSS_WARNING_PERIOD
    }
}

/// Determines how the new snapshot `manifest` relates to the `earlier` ones.
pub(crate) fn succession(
    earlier: &[Candidate],
    mut states: SnapshotStates,
    manifest: &Manifest,
) -> Succession {
    // The new snapshot is the most recent, regardless of the dates on the existing ones.
    let times = earlier.iter().filter_map(|snapshot| snapshot.taken.ordering_time());
    let time = times.fold(manifest.finished_at, Ord::max) + TimeDelta::nanoseconds(1);
    let own = Candidate::from_manifest(manifest, None, time);
    let own = Candidate { taken: SnapshotTime::At(time), imported: false, ..own };
    let all = [earlier, &[own]].concat();
    states.insert(manifest);

    let clusters = Lineages::new(&all, &states).clusters(&all);
    let previous = newest::recent_snapshots(earlier).first().map(|(_, cluster_id)| *cluster_id);
    match manifest.cluster_id.zip(previous) {
        Some(_) if clusters.ambiguous().is_some() => {
            Succession::Interleaved { clusters: clusters.interleaved }
        }
        Some((own, from)) if own != from => Succession::Switched { from },
        _ => Succession::Same,
    }
}
