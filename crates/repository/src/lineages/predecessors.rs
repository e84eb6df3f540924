//! Assigns a new snapshot to a lineage by comparing it with the snapshots before it.

use std::cmp::Reverse;

use etcdr_schemas::lineage::{
    Break, BreakKind, Check, Evidence, Fingerprint, LineageRecord, MAX_CHECKS, RecordRange,
    Relation, RelationVerdict, State, relate,
};
use etcdr_schemas::manifest::{ImageKind, Manifest};
use etcdr_schemas::{ClusterId, Revision, SnapshotId};

/// The last snapshots of the most recent lineages. They must be read before the new snapshot
/// starts, which orders them before it without relying on a clock.
#[derive(Debug, Clone, Default)]
pub struct Predecessors(Vec<State>);

impl Predecessors {
    /// Selects the predecessors of a snapshot of `cluster_id` from manifests, newest first.
    #[must_use]
    pub fn select<'a>(
        manifests: impl IntoIterator<Item = &'a Manifest>,
        cluster_id: Option<ClusterId>,
    ) -> Self {
        let is_evidence =
            |manifest: &&Manifest| manifest.kind == ImageKind::Full && manifest.suspect.is_empty();
        let states = manifests.into_iter().filter(is_evidence).map(State::from_manifest);
        Self::from_states(states, cluster_id)
    }

    pub(super) fn from_states(
        states: impl Iterator<Item = State>,
        cluster_id: Option<ClusterId>,
    ) -> Self {
        let lineage_of = |state: &State| (state.cluster_id, state.record().map(|record| record.id));
        let progress_of =
            |state: &State| state.record().map(|record| (state.revision, record.number));

        let mut tips: Vec<State> = Vec::new();
        for state in states {
            match tips.iter_mut().find(|tip| lineage_of(tip) == lineage_of(&state)) {
                // Snapshots from the same second, or from a wrong clock, are listed out of order.
                Some(tip) if progress_of(&state) > progress_of(tip) => *tip = state,
                Some(_) => {}
                None => tips.push(state),
            }
        }
        move_successor_first(&mut tips);

        // Other etcd clusters that share the cluster name must not displace this one.
        let own = State::new(cluster_id, Revision::FIRST, None);
        if let Some(position) = tips.iter().position(|tip| !tip.is_other_cluster(&own))
            && position >= MAX_CHECKS
        {
            tips.swap(position, MAX_CHECKS - 1);
        }
        tips.truncate(MAX_CHECKS);
        Self(tips)
    }

    /// Returns the ranges that the new snapshot must measure.
    #[must_use]
    pub fn ranges(&self) -> Vec<RecordRange> {
        self.0.iter().flat_map(|tip| &tip.fingerprint.ranges).copied().collect()
    }

    /// Returns the lineage record for snapshot `id`. `state` has measured [`Self::ranges`], and
    /// `fingerprint` is the part of it that may be stored.
    #[must_use]
    pub fn assign(&self, id: SnapshotId, state: &State, fingerprint: Fingerprint) -> LineageRecord {
        let compare = |tip| {
            let tip: &State = tip;
            let (snapshot, record) = tip.snapshot.as_ref()?;
            let lineage = record.as_ref().map(|record| record.id);
            Some((tip, Check::new(*snapshot, lineage, relate(tip, state))))
        };
        let mut compared: Vec<_> = self.0.iter().filter_map(compare).collect();
        let mut record = LineageRecord::first(id, fingerprint);
        record.checks = compared.iter().map(|(_, check)| *check).collect();

        // A second name for one history is not a lineage that the cluster can return to.
        let is_superseded = |check: &Check| {
            let mut later = self.0.iter().filter_map(State::record).flat_map(|tip| &tip.checks);
            later.any(|later| later.snapshot == check.snapshot && !later.verdict.is_break())
        };
        compared.retain(|(_, check)| !is_superseded(check));

        // Every state continues an empty one, so that is no reason to prefer an older lineage.
        let has_all_data = |(tip, check): &&(&State, Check)| {
            tip.revision > Revision::FIRST && check.verdict.shared_until >= Some(tip.revision)
        };
        let mut own_cluster = compared.iter().filter(|(tip, _)| !tip.is_other_cluster(state));
        let continued = own_cluster
            .clone()
            .filter(has_all_data)
            .filter(|(_, check)| check.verdict.relation == Relation::Continues)
            // A disk that comes back also continues a rollback that had no writes of its own.
            .min_by_key(|(tip, _)| Reverse(tip.revision));
        let is_replaced = |(tip, check): &&(&State, Check)| {
            self.0.iter().any(|later| is_replaced_by(tip, later, &check.verdict))
        };
        let closest = own_cluster.next().filter(|own| !is_replaced(own));

        let ended = match continued.or(closest).filter(|(_, check)| !check.verdict.is_break()) {
            Some((tip, _)) => {
                if let Some(previous) = tip.record() {
                    record.id = previous.id;
                    record.number = previous.number.saturating_add(1);
                    record.origin = previous.origin;
                    record.most_unleased_keys =
                        record.most_unleased_keys.max(previous.most_unleased_keys);
                }
                // The first save of this lineage may not have seen the snapshots before it.
                let is_missed = |(other, check): &&(&State, Check)| {
                    // A snapshot that is dated in the future may have any age.
                    let time = check.snapshot.time();
                    let may_be_older = time < record.id.started_at() || time > id.time();
                    let is_recorded = other.record().is_some() && tip.record().is_some();
                    let was_unchecked = tip.record().is_some_and(|tip| tip.checks.is_empty());
                    may_be_older && is_recorded && was_unchecked && check.verdict.is_break()
                };
                compared.iter().find(is_missed).filter(|_| record.origin.is_none())
            }
            None => {
                // A split after a restore does not repeat that restore.
                let is_restored_in_closest = |(_, source): &&(&State, Check)| {
                    closest.is_some_and(|(tip, check)| {
                        let origin = tip.record().and_then(|record| record.origin);
                        check.verdict.evidence != Evidence::RevisionBump
                            && origin.is_some_and(|it| {
                                it.kind == BreakKind::Restore && it.previous == source.snapshot
                            })
                    })
                };
                let mut sources = compared.iter().filter(has_all_data);
                sources.find(|it| !is_restored_in_closest(it)).or(closest).or(compared.first())
            }
        };
        if let Some((tip, check)) = ended {
            record.origin = Break::from_check(check, (tip, state), record.id.started_at());
        }
        record
    }
}

/// Returns `true` if a state with the cluster ID of `own` and this `verdict` against it must be
/// compared with `later` instead. A restore assigns a new cluster ID, and etcd returns to the old
/// one if it then starts without data. The data that is lost is that of the restored cluster.
pub(super) fn is_replaced_by(own: &State, later: &State, verdict: &RelationVerdict) -> bool {
    let saved_at = own.snapshot.as_ref().map(|(id, _)| id.time());
    let is_later_restore =
        |origin: Break| origin.kind == BreakKind::Restore && Some(origin.seen_at) >= saved_at;
    (verdict.is_break() || own.revision <= Revision::FIRST)
        && later.is_other_cluster(own)
        && later.record().and_then(|record| record.origin).is_some_and(is_later_restore)
}

/// Moves a snapshot ahead of the first one if it was compared with that one, and so came later. IDs
/// order snapshots only to the second, and only if the clocks were right.
fn move_successor_first(tips: &mut [State]) {
    let follows = |later: &State, earlier: &State| {
        let checks = later.record().map_or(&[][..], |record| &record.checks);
        let earlier_id = earlier.snapshot.as_ref().map(|(id, _)| *id);
        checks.iter().any(|check| Some(check.snapshot) == earlier_id)
    };
    if let Some(first) = tips.first()
        && let Some(position) = tips.iter().position(|tip| follows(tip, first))
    {
        tips.swap(0, position);
    }
}
