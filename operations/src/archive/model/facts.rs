//! What the model knows about the repository without asking the product: the states that it
//! contains, and whether the evidence to tell them apart ever existed.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_schemas::SnapshotId;
use etcdr_schemas::stream::HistoryId;

use super::etcd::{Data, Etcd};
use super::store::{Segment, Snapshot, Store};

#[derive(Default)]
pub(super) struct Facts {
    /// The furthest state of each run that the stored objects lead to.
    pub(super) furthest: BTreeMap<usize, Data>,
    /// Whether two clusters have run at the same time.
    pub(super) has_split: bool,
    pub(super) has_old_writer: bool,
    pub(super) has_wrong_clock: bool,
    /// The timelines that have had a segment without a position.
    pub(super) timelines_by_revision: BTreeSet<HistoryId>,
    /// The stored states that a later save could see the cluster lack.
    lacked: Vec<Data>,
    seen_snapshots: BTreeSet<SnapshotId>,
}

impl Facts {
    /// Takes note of the objects that a step has stored or deleted.
    pub(super) fn update(&mut self, store: &Store) {
        let old = store.segments().filter(|it| it.head.start_position().is_none());
        self.timelines_by_revision.extend(old.map(|it| it.head.history));
        for snapshot in store.snapshots() {
            if self.seen_snapshots.insert(snapshot.manifest.id) {
                self.note_evidence(store, snapshot);
            }
        }

        self.furthest.clear();
        for snapshot in store.snapshots() {
            self.note_reachable(snapshot.etcd.run, &snapshot.etcd.data);
        }
        for history in store.timelines() {
            let base = store.records()[&history].base;
            let mut chain: Vec<&Segment> = Vec::new();
            for segment in store.segments_of(history) {
                let continues =
                    |data: &Data| data.revision() >= segment.before() && segment.end.includes(data);
                let is_base = |it: &Snapshot| {
                    (it.manifest.id == base || it.etcd.run == segment.run && it.manifest.id > base)
                        && continues(&it.etcd.data)
                };
                if chain.iter().any(|it| continues(&it.end)) || store.snapshots().any(is_base) {
                    self.note_reachable(segment.run, &segment.end);
                    chain.push(segment);
                }
            }
        }
    }

    fn note_reachable(&mut self, run: usize, data: &Data) {
        if self.furthest.get(&run).is_none_or(|known| known.revision() < data.revision()) {
            self.furthest.insert(run, data.clone());
        }
    }

    /// Notes the stored states that the save of `snapshot` could see the cluster lack.
    fn note_evidence(&mut self, store: &Store, snapshot: &Snapshot) {
        let Etcd { id, data, compacted, .. } = &snapshot.etcd;
        for other in store.snapshots().map(|it| &it.etcd).filter(|it| !data.includes(&it.data)) {
            let has_records = compacted.0 == 0 && other.compacted.0 == 0;
            if other.id != *id || data.revision() < other.revision() || has_records {
                self.lacked.push(other.data.clone());
            }
        }

        let compares_archive = !snapshot.state.timeline_checks.is_empty();
        for segment in store.segments().filter(|it| !data.includes(&it.end)) {
            let is_visible = data.revision() < segment.head.last || *compacted < segment.head.first;
            if segment.head.history.cluster_id != *id || compares_archive && is_visible {
                self.lacked.push(segment.end.clone());
            }
        }
    }

    /// Returns the state of the newest backup, unless a split makes that a matter of chance.
    pub(super) fn serving(&self) -> Option<&Data> {
        self.furthest.values().next_back().filter(|_| !self.has_split)
    }

    /// Returns `true` if `end` has a write that some save saw a cluster lack, and that `serving`
    /// lacks too.
    pub(super) fn is_proved_lost(&self, end: &Data, serving: &Data) -> bool {
        self.lacked.iter().any(|lacked| end.includes(lacked) && !serving.includes(lacked))
    }
}

/// Returns `true` if a timeline has a segment that does not continue the ones before it.
pub(super) fn has_gap_or_conflict(store: &Store, history: HistoryId) -> bool {
    let mut reached: Option<&Data> = None;
    for segment in store.segments_of(history) {
        let is_continued = reached.is_none_or(|reached| {
            segment.before() <= reached.revision()
                && (segment.end.includes(reached) || reached.includes(&segment.end))
        });
        if !is_continued {
            return true;
        }
        reached = reached.filter(|it| it.revision() > segment.head.last).or(Some(&segment.end));
    }
    let base = store.records()[&history].base.revision();
    let start = base.max(store.pruned_until(history).unwrap_or(base));
    store.segments_of(history).first().is_some_and(|first| first.before() > start)
}
