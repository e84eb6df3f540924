//! Prunes and copies the simulated repository. The product decides what remains.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::retention::Policy;
use etcdr_repository::{HoldState, Inventory};
use etcdr_schemas::config::Retention;
use etcdr_schemas::units::Span;

use super::store::{Segment, Snapshot, Store};
use crate::archive::graph::retained::RetainedPlans;
use crate::archive::{KnownSnapshots, Wanted, decide_snapshot_retention};

/// The value of `stream.keep`.
pub(super) const KEEP: TimeDelta = TimeDelta::days(7);

fn inventory(store: &Store) -> Inventory {
    let mut inventory = Inventory { states: store.states(), ..Inventory::default() };
    inventory.objects.ids = store.snapshots().map(|it| it.manifest.id).collect();
    inventory.objects.stored_at =
        store.snapshots().map(|it| (it.manifest.id, it.stored_at)).collect();
    inventory
}

pub(super) fn prune(store: &mut Store, keep_last: u32) {
    let (inventory, candidates) = (inventory(store), store.candidates());
    let known = KnownSnapshots { inventory: &inventory, candidates: &candidates };
    let keep = Span(KEEP.to_std().unwrap());
    let expired =
        store.decide(|cache| RetainedPlans::new(cache, known)?.expired_changes(keep, store.now));

    let mut deleted = BTreeSet::new();
    for part in expired {
        let timeline = part.timeline;
        let cutoff = part.until.max(store.pruned_until(timeline).unwrap_or_default());
        let is_held = |segment: &Segment| {
            store.holds.iter().any(|hold| {
                hold.timeline == timeline
                    && segment.header.last > hold.base.revision()
                    && segment.header.first <= hold.revision
            })
        };
        let segments = store.segments_of(timeline).into_iter();
        let old = segments.filter(|it| it.header.last <= cutoff && !is_held(it));
        for (key, last) in old.map(|it| (it.key(), it.header.last)).collect::<Vec<_>>() {
            store.log_pruned(timeline, last);
            deleted.extend(store.delete_segment(&key));
        }
        if part.is_record_obsolete {
            store.delete_record(timeline);
        }
    }

    let (required, archived) = store.decide(|cache| {
        let plans = RetainedPlans::new(cache, known)?;
        Ok((plans.required_snapshots(Some(&deleted))?, plans.archived))
    });
    // An agent holds the snapshot that it starts a timeline from.
    let started = store.timelines().map(|timeline| store.records()[&timeline].base);
    let started = started.filter(|base| store.now - base.time() < KEEP);
    let held = required.into_iter().chain(started).chain(store.holds.iter().map(|it| it.base));
    let holds: BTreeMap<_, _> = held.map(|id| (id, HoldState::Needed)).collect();
    let retention = Retention { keep_last: Some(keep_last), ..Retention::default() };
    let policy = Policy::new(&retention).unwrap();
    let verdicts = decide_snapshot_retention(&policy, &inventory, candidates, &archived, &holds);
    for verdict in verdicts.iter().filter(|verdict| !verdict.keeps()) {
        store.delete_snapshot(&verdict.candidate.id);
    }
}

/// Returns a copy of the repository, in which every object has a new modification time. With
/// `since`, it has only the snapshots that `copy --since` selects.
pub(super) fn copy(source: &Store, since: Option<DateTime<Utc>>) -> Store {
    let (inventory, candidates) = (inventory(source), source.candidates());
    let known = KnownSnapshots { inventory: &inventory, candidates: &candidates };
    let forks: Vec<_> = source.forks().collect();
    let needed = source.decide(|cache| RetainedPlans::new(cache, known)?.snapshots_of_ends(&forks));
    let wanted = since.map_or(Wanted::All, Wanted::Since);
    let is_wanted =
        |it: &&Snapshot| wanted.includes(&it.manifest.id, &inventory, Some(&needed), source.now);

    let mut target = Store::new(source.now);
    target.version = source.version;
    target.uploads.ignores_conditions = source.uploads.ignores_conditions;
    target.uploads.late_rivals.clone_from(&source.uploads.late_rivals);
    target.holds.clone_from(&source.holds);
    source.snapshots().filter(is_wanted).for_each(|snapshot| target.put_snapshot(snapshot.clone()));
    for (timeline, record) in source.records() {
        target.put_record(record.clone());
        source.pruned_until(*timeline).into_iter().for_each(|it| target.log_pruned(*timeline, it));
    }
    source.segments().for_each(|segment| assert!(target.create_segment(segment.clone())));
    target
}
