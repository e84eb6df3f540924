//! What the model knows about the repository without asking the product: the states that it
//! contains, and whether the evidence to tell them apart ever existed.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_repository::SnapshotName;
use etcdr_schemas::SnapshotId;
use etcdr_schemas::checksums::WrappedSecret;
use etcdr_schemas::stream::TimelineId;

use super::etcd::{Data, Etcd};
use super::save::CONCLUSIVE_RECORDS;
use super::store::{Segment, Snapshot, Store};

#[derive(Default)]
pub(super) struct Facts {
    /// The furthest state of each run that the stored objects lead to.
    pub(super) furthest: BTreeMap<usize, Data>,
    /// Whether two clusters have run at the same time.
    pub(super) has_split: bool,
    last_saved_run: usize,
    /// Whether only that run is still going on.
    has_survivor: bool,
    pub(super) has_wrong_clock: bool,
    pub(super) has_old_writer: bool,
    /// Whether a host has saved a snapshot without the secret of an object that was stored then.
    pub(super) has_unknown_secret: bool,
    /// The timelines that have had a segment without a position.
    pub(super) timelines_by_revision: BTreeSet<TimelineId>,
    /// The stored states that a later save could see the cluster lack.
    lacked: Vec<Data>,
    /// The stored states that a later save could not see the cluster lack.
    overlooked: Vec<Data>,
    /// The names of the points that a save could prove the cluster to have, by the cluster's run.
    contained: BTreeSet<(usize, String)>,
    seen_snapshots: BTreeSet<SnapshotId>,
}

impl Facts {
    /// Takes note of the objects that a step has stored or deleted.
    pub(super) fn update(&mut self, store: &Store, sides: &[Etcd]) {
        let old = store.segments().filter(|it| it.header.start_position().is_none());
        self.timelines_by_revision.extend(old.map(|it| it.header.timeline));
        // An older version also uploads the spool of a newer one by revision.
        let spliced =
            store.timelines().filter(|it| self.has_old_writer && has_gap_or_conflict(store, *it));
        self.timelines_by_revision.extend(spliced);
        for snapshot in store.snapshots() {
            if self.seen_snapshots.insert(snapshot.manifest.id) {
                self.last_saved_run = snapshot.etcd.run;
                self.has_unknown_secret |= !snapshot.unknown_secrets.is_empty();
                self.note_lacked(store, snapshot);
                self.note_contained(store, snapshot);
            }
        }
        self.has_survivor = sides.iter().all(|side| side.run == self.last_saved_run);

        self.furthest.clear();
        for snapshot in store.snapshots() {
            self.note_reachable(snapshot.etcd.run, &snapshot.etcd.data);
        }
        for timeline in store.timelines() {
            let base = store.records()[&timeline].base;
            let mut chain: Vec<&Segment> = Vec::new();
            for segment in store.segments_of(timeline) {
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

    /// Notes the stored states that the cluster lacked at the time of `snapshot`, by whether the
    /// save could see that. If not, the snapshot seems to continue them from then on.
    fn note_lacked(&mut self, store: &Store, snapshot: &Snapshot) {
        let Etcd { id, data, compacted, .. } = &snapshot.etcd;
        let is_known = |secret: Option<WrappedSecret>| {
            secret.is_none_or(|secret| !snapshot.unknown_secrets.contains(&secret.id))
        };
        let saved = store.snapshots().map(|Snapshot { etcd: other, secret, .. }| {
            let has_records = compacted.0 == 0 && other.compacted.0 == 0 && is_known(*secret);
            (&other.data, other.id != *id || data.revision() < other.revision() || has_records)
        });
        let archived = store.segments().map(|Segment { header, end, .. }| {
            let is_visible = data.revision() < header.last
                || *compacted < header.first && is_known(header.secret);
            (end, header.timeline.cluster_id != *id || !snapshot.host.is_old && is_visible)
        });

        let lacked = saved.chain(archived).filter(|(state, _)| !data.includes(state));
        let (seen, unseen): (Vec<_>, Vec<_>) = lacked.partition(|(_, is_visible)| *is_visible);
        let seen = seen.into_iter().map(|(state, _)| state.clone());
        self.lacked.extend(seen.filter(|state| !self.overlooked.contains(state)));
        self.overlooked.extend(unseen.into_iter().map(|(state, _)| state.clone()));
    }

    /// Notes the stored states that the save of `snapshot` could prove the cluster to have.
    fn note_contained(&mut self, store: &Store, snapshot: &Snapshot) {
        let Etcd { id, run, data, compacted, .. } = &snapshot.etcd;
        if compacted.0 > 0 || snapshot.host.is_old || !snapshot.unknown_secrets.is_empty() {
            return;
        }
        let earlier = store.snapshots().filter(|it| it.manifest.id != snapshot.manifest.id);
        // A manifest has no fingerprint of records with only a few keys.
        let comparable = earlier.clone().filter(|it| {
            let mut ranges = it.state.fingerprint.ranges.iter();
            it.etcd.compacted.0 == 0 && ranges.any(|range| range.last == it.etcd.revision())
        });
        let mut states: Vec<_> =
            comparable.map(|it| (it.manifest.id.to_string(), &it.etcd.data)).collect();
        let name = |it: &Segment| {
            SnapshotName::in_timeline(it.header.last, it.header.timeline).to_string()
        };

        // A few matching records prove nothing, unless they start at the previous snapshot.
        let previous =
            earlier.max_by_key(|it| (it.stored_at, it.manifest.id)).map(|it| it.manifest.id);
        let own = store.timelines().rev().filter(|timeline| timeline.cluster_id == *id);
        for timeline in own.filter(|it| store.records()[it].base != snapshot.manifest.id).take(1) {
            let segments = store.segments_of(timeline);
            let Some(last) = segments.iter().max_by_key(|it| it.header.last) else { continue };
            let is_conclusive = last.header.last.0 - segments[0].before().0 >= CONCLUSIVE_RECORDS
                || previous == Some(store.records()[&timeline].base);
            if is_conclusive && !has_gap_or_conflict(store, timeline) {
                states.push((name(last), &last.end));
            }
            if !data.includes(&last.end) {
                let forks = store.forks().filter(|fork| fork.cluster_id == *id);
                let ends = forks.filter_map(|fork| store.segments_of(fork).pop());
                states.extend(ends.map(|last| (name(last), &last.end)));
            }
        }
        states.retain(|(_, state)| data.includes(state));
        self.contained.extend(states.into_iter().map(|(name, _)| (*run, name)));
    }

    /// Returns `true` if a save could prove that the cluster of this run has the point `name`.
    pub(super) fn is_proved_contained(&self, name: &str, run: usize) -> bool {
        self.contained.contains(&(run, name.to_owned()))
    }

    /// Returns the state of the newest backup, unless a split makes that a matter of chance.
    pub(super) fn serving(&self) -> Option<&Data> {
        if self.has_split {
            self.furthest.get(&self.last_saved_run).filter(|_| self.has_survivor)
        } else {
            self.furthest.values().next_back()
        }
    }

    /// Returns `true` if `end` has a write that some save saw a cluster lack, and that `serving`
    /// lacks too.
    pub(super) fn is_proved_lost(&self, end: &Data, serving: &Data) -> bool {
        self.is_proved_lost_by_all(end, || [serving].into_iter())
    }

    /// Like [`Self::is_proved_lost`], for a write that none of several states has.
    pub(super) fn is_proved_lost_by_all<'a, I: Iterator<Item = &'a Data>>(
        &self,
        end: &Data,
        states: impl Fn() -> I,
    ) -> bool {
        let is_lost = |lacked: &Data| !states().any(|state| state.includes(lacked));
        self.lacked.iter().any(|lacked| end.includes(lacked) && is_lost(lacked))
    }
}

/// Returns `true` if a timeline has a segment that does not continue the ones before it.
pub(super) fn has_gap_or_conflict(store: &Store, timeline: TimelineId) -> bool {
    let mut reached: Option<&Data> = None;
    for segment in store.segments_of(timeline) {
        let is_continued = reached.is_none_or(|reached| {
            segment.before() <= reached.revision()
                && (segment.end.includes(reached) || reached.includes(&segment.end))
        });
        if !is_continued {
            return true;
        }
        reached = reached.filter(|it| it.revision() > segment.header.last).or(Some(&segment.end));
    }
    let start = store.first_revision(timeline);
    store.segments_of(timeline).first().is_some_and(|first| first.before() > start)
}
