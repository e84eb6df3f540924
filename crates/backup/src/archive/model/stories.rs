//! Fixed histories in which etcdr once returned wrong data or raised a wrong alarm.

use etcdr_repository::{Loss, SnapshotName};
use etcdr_schemas::lineage::BreakKind;
use etcdr_schemas::stream::TimelineAnswer;

use super::etcd::Data;
use super::invariants::{Trial, alarms, fork_alarms, lineages};
use super::restore::{Failure, restore_now, restore_point, restore_printed};
use super::steps::Break::*;
use super::steps::Step::{self, *};
use super::world::World;
use crate::archive::{PointName, SearchScope};

/// Applies `steps`, and checks the invariants after each of them without any exception.
#[track_caller]
fn tell(steps: &[&[Step]]) -> World {
    let mut run = Trial::new();
    for step in steps.concat() {
        run.step(step).unwrap_or_else(|fault| panic!("after {step:?}: {fault:?}"));
    }
    assert_eq!(run.excuses, [""; 0]);
    run.world
}

fn break_kinds(world: &World) -> Vec<BreakKind> {
    lineages(&world.store).breaks().iter().map(|report| report.origin.kind).collect()
}

#[test]
fn disk_that_is_reverted_to_after_the_last_snapshot_is_a_break() {
    let world = tell(&[
        &[Write(0, 20), Run(0), Write(0, 5), CopyDisk, Write(0, 15), Run(0)],
        &[Break(RevertDisk), Run(0), Write(0, 5), Run(0), Save(0)],
    ]);
    assert_eq!(break_kinds(&world), [BreakKind::Rollback]);
    let revisions: Vec<_> = alarms(&world.store).iter().map(|loss| loss.revision().0).collect();
    assert_eq!(revisions, [41]);
}

#[test]
fn lossless_restore_raises_no_alarm() {
    let world = tell(&[
        &[Write(0, 20), Run(0), Write(0, 10), Run(0)],
        &[Break(LosslessRestore), Run(0), Write(0, 10), Run(0)],
    ]);
    assert_eq!(alarms(&world.store), []);
    let now = restore_now(&world.store).unwrap();
    assert_eq!((now.data, now.plan.unwrap().set_back), (world.sides[0].data.clone(), None));
}

#[test]
fn cluster_id_that_returns_after_a_reset_is_not_a_second_cluster() {
    let world = tell(&[
        &[Write(0, 20), Save(0), Break(RestoreNow), Write(0, 5), Save(0)],
        &[Break(Reset), Save(0)],
    ]);
    assert!(world.store.latest(&SnapshotName::latest()).is_ok());
    assert_eq!(break_kinds(&world), [BreakKind::Restore, BreakKind::Reset]);
    assert_eq!(alarms(&world.store).len(), 1);
}

#[test]
fn restored_cluster_that_starts_empty_once_is_not_a_second_cluster() {
    let world = tell(&[
        &[Write(0, 20), Save(0), Break(RestoreNow), Write(0, 5), Save(0)],
        &[Break(Reset), Save(0), Break(DiskComesBack), Save(0)],
    ]);
    assert_eq!(restore_now(&world.store).unwrap().data, world.sides[0].data);
}

#[test]
fn overlapping_spools_do_not_hide_the_last_writes() {
    for first in [0, 1] {
        let world = tell(&[
            &[Write(0, 5), Run(0), Write(0, 5), Run(0), Run(1), CutOff(0), CutOff(1)],
            &[Write(0, 1), Run(1), Stop(1), Write(0, 1), Run(0)],
            &[Write(0, 1), Run(0)].repeat(3),
            &[Stop(0), Write(0, 15), Run(1)],
            &[Reconnect(1 - first), Reconnect(first), Upload(first), Upload(1 - first)],
        ]);
        assert_eq!(restore_now(&world.store).unwrap().data, world.sides[0].data);
    }
}

#[test]
fn prune_keeps_both_sides_of_a_split() {
    let split = [
        &[Write(0, 5), Run(0), Write(0, 5), Run(0), CopyDisk, Write(0, 10), Run(0)][..],
        &[Split, Write(1, 22), Save(1), Write(0, 10), Run(0), Run(1), Stop(0)],
        &[Write(1, 3), Run(1), Stop(1)],
    ];
    let world = tell(&[&split.concat(), &[WaitDays(10), Save(1), Prune(2)].repeat(3)]);
    let first_side = restore_printed(&world.store, "@r31@0000000000000001-0000").unwrap();
    assert_eq!(first_side.data, world.sides[0].data);
}

#[test]
fn spool_of_one_side_is_not_spliced_into_the_timeline_of_the_other() {
    let world = tell(&[
        &[Write(0, 3), Run(0), Write(0, 3), Run(0), CopyDisk, CutOff(0)],
        &[Write(0, 5), Run(0)].repeat(4),
        &[Split, Run(1), Write(1, 8), Run(1), Reconnect(0), Upload(0)],
    ]);
    assert_eq!(restore_now(&world.store).unwrap().data, world.sides[1].data);
    let [fork] = &fork_alarms(&world.store)[..] else { panic!("expected one fork") };
    assert_eq!(restore_printed(&world.store, fork).unwrap().data, world.sides[0].data);
}

#[test]
fn disk_that_comes_back_after_a_rollback_clears_the_alarm() {
    let saved = [Write(0, 20), CopyDisk, Write(0, 3), Save(0), Break(RevertDisk), Save(0)];
    let archived = [Write(0, 20), Run(0), CopyDisk, Write(0, 3), Run(0), Break(RevertDisk), Run(0)];
    for start in [&saved[..], &archived] {
        assert_eq!(alarms(&tell(&[start]).store).len(), 1, "{start:?}");
        let world = tell(&[start, &[Break(DiskComesBack), Save(0)]]);
        assert_eq!(alarms(&world.store), [], "{start:?}");
    }
}

#[test]
fn prune_keeps_a_lost_end_that_only_an_earlier_timeline_has() {
    let world = tell(&[
        &[Run(0), Write(0, 5), Compact(0), Run(0), Run(1), Write(0, 1), Run(0)],
        &[Break(Reset), WaitDays(10), Save(1), Prune(1)],
    ]);
    assert!(restore_printed(&world.store, "@r7@0000000000000001-0000").is_ok());
}

#[test]
fn now_reaches_the_last_change_whichever_timeline_has_it() {
    let split = [Run(0), Split, Write(0, 5), Run(0), Run(1)];
    let stories: [&[&[Step]]; 4] = [
        &[&split, &[Save(0), Write(0, 3), Run(0)]],
        &[&split, &[Write(0, 20), Run(0), EndSplit(0), Run(1), Write(0, 3), Run(0)]],
        &[&[Run(0), Compact(0), SetClock(0, -120), Write(0, 8), Run(0)]],
        &[
            &[Run(0), CutOff(0), Write(0, 3), Run(0), Break(LosslessRestore), Save(1)],
            &[Write(0, 8), Run(0), Reconnect(0), Upload(0)],
        ],
    ];
    for story in stories {
        let mut world = World::new();
        story.concat().into_iter().for_each(|step| world.apply(step));
        assert_eq!(restore_now(&world.store).unwrap().data, world.sides[0].data, "{story:?}");
    }
}

#[test]
fn prune_keeps_both_sides_if_each_continues_one_of_two_overlapping_timelines() {
    let world = tell(&[
        &[Run(0), Write(0, 5), Compact(0), Run(0), Run(1), CopyDisk, Split],
        &[Write(0, 1), Run(0), Write(1, 20), Run(1), WaitDays(10), Save(1), Prune(1)],
    ]);
    assert!(restore_printed(&world.store, "@r7@0000000000000001-0000").is_ok());
}

/// Tells each story, and reports all that break an invariant.
#[track_caller]
fn tell_each(stories: &[(&str, &[&[Step]])]) {
    let to_failure = |(name, steps): &(&str, &[&[Step]])| {
        let mut run = Trial::new();
        let fault = steps.concat().into_iter().find_map(|step| run.step(step).err());
        (fault.is_some() || !run.excuses.is_empty())
            .then(|| format!("{name}: {fault:?} {:?}", run.excuses))
    };
    let failed: Vec<_> = stories.iter().filter_map(to_failure).collect();
    assert!(failed.is_empty(), "{failed:#?}");
}

#[test]
fn names_select_the_right_data_when_timelines_overlap() {
    let split = [Write(0, 20), Run(0), CopyDisk, Split, Write(0, 20), Run(0), Write(1, 3), Run(1)];
    tell_each(&[
        ("no save compares the side that goes on", &[&split, &[Save(0), Save(0)], &more(0)]),
        (
            "only the earlier timeline knows when a change was made",
            &[
                &[Run(0), Write(0, 2), Run(0), Write(0, 5), Compact(0), Run(1), Run(0)],
                &[Write(0, 20), Run(0), Write(0, 5), Run(0), Upload(1), Run(1)],
            ],
        ),
        (
            "the disk comes back after an empty snapshot",
            &[&[Write(0, 5), Run(0), Break(Reset), Save(0), Break(DiskComesBack)], &more(0)],
        ),
        (
            "the cluster returns to an earlier lineage",
            &[
                &[Write(0, 20), Run(0), CopyDisk, Break(Reset), Write(0, 8), Run(0), WaitDays(10)],
                &[Write(0, 20), Save(1), Prune(1), Break(RevertDisk), Save(0)],
            ],
        ),
        (
            "a spooled segment starts earlier and ends later than the stored ones",
            &[
                &[Run(0), CutOff(0), Write(0, 20), Run(1), CopyDisk, Split, Write(0, 8), Run(0)],
                &[Write(1, 8), Save(1), Reconnect(0), Write(0, 2), Run(0)],
            ],
        ),
    ]);
}

#[test]
fn prune_changes_no_name_and_keeps_the_right_base() {
    tell_each(&[
        (
            "a later snapshot refutes a base",
            &[
                &[Run(0), Write(0, 20), Run(0), CopyDisk, Split, Write(1, 8), Save(1)],
                &[Write(0, 20), Run(0), EndSplit(0), WaitDays(10), Write(0, 8), Save(1), Prune(2)],
            ],
        ),
        (
            "another side has the revision of a pruned base",
            &[
                &[Write(0, 5), Split, Write(1, 20), Run(1), Run(0), Save(1), WaitDays(10)],
                &[Write(0, 2), Save(0), Prune(2)],
            ],
        ),
        (
            "a cluster ID returns after its timeline has expired",
            &[
                &[Run(0), Break(RestoreNow), Run(1), WaitDays(10), Save(1), Prune(1)],
                &[Break(DiskComesBack), Run(1)],
                &more(1),
            ],
        ),
        (
            "a wrong clock dates a lost snapshot into the next timeline",
            &[
                &[Write(0, 20), Run(0), SetClock(1, -120), Break(Reset), Run(1), WaitDays(10)],
                &[Save(1), Prune(2), Write(0, 5), SetClock(1, 0), Run(1), Save(1), Prune(2)],
            ],
        ),
    ]);
}

#[test]
fn base_from_another_history_is_never_replayed_on() {
    tell_each(&[
        (
            "it has the revision of the start",
            &[
                &[HotKeys, Write(0, 5), CopyDisk, Write(0, 2), Compact(0), Write(0, 1), Run(0)],
                &[Split, Write(1, 3), Save(1), Write(0, 2), Run(0)],
            ],
        ),
        (
            "it inherits an answer across a break that left no evidence",
            &[
                &[HotKeys, Run(0), Split, Write(0, 2), Run(0), Write(1, 8), Run(1), Write(0, 20)],
                &[Run(0), Save(1), CutOff(1), Write(1, 20), Run(1), Break(RevertDisk), Write(0, 8)],
                &[CompactKeeping(0, 2), Save(0), Reconnect(1), Upload(1)],
            ],
        ),
    ]);
}

#[test]
fn fork_is_not_replayed_on_what_an_older_agent_uploaded_from_the_other_side() {
    let steps = [
        &[SwitchVersion(0), Run(0), Split, CutOff(0), Write(0, 8), Run(0), Write(1, 5)][..],
        &[Write(0, 1), Run(0), EndSplit(1), Run(1), CutOff(1), Write(0, 5), Run(1)],
        &[Reconnect(0), Upload(0), Reconnect(1), Upload(1)],
    ];
    let mut world = World::new();
    steps.concat().into_iter().for_each(|step| world.apply(step));
    let [fork] = &fork_alarms(&world.store)[..] else { panic!("expected one fork") };
    assert!(!matches!(restore_printed(&world.store, fork), Err(Failure::Spliced(..))));
}

/// A later snapshot may have users and roles that the first one lacks.
#[test]
fn later_snapshot_with_the_records_of_the_start_is_the_base() {
    let world = tell(&[&[HotKeys, Write(0, 8), Run(0), Compact(0), Save(0)], &more(0)]);
    let later = world.store.snapshots().next().unwrap();
    assert_eq!(later.state.timeline_checks[0].answer, TimelineAnswer::Unknown);
    let plan = restore_now(&world.store).unwrap().plan.unwrap();
    assert_eq!((plan.base, plan.is_base_unproved), (later.manifest.id, false));
}

#[test]
fn upkeep_keeps_the_only_base_of_retained_or_lost_changes() {
    tell_each(&[
        (
            "a wrong clock dates it after its timeline",
            &[
                &[Run(0), WaitDays(10), Save(0), Prune(1), Write(1, 2), Run(1), SetClock(1, -120)],
                &[Break(RevertDisk), Run(1), Save(0), Prune(1)],
            ],
        ),
        (
            "a fork starts from it",
            &[
                &[Run(0), CutOff(0), Write(0, 3), Run(0), Break(RevertDisk), Write(0, 2), Run(1)],
                &[Reconnect(0), Upload(0), WaitDays(10), Save(1), CopyRecent],
            ],
        ),
        (
            "a later one is not proved",
            &[
                &[Run(0), Split, Write(1, 3), Save(1), Write(0, 8), Run(0)],
                &[WaitDays(10), CopyRecent, Run(1)],
            ],
        ),
    ]);
}

#[test]
fn end_that_a_save_found_missing_outlasts_repeated_prunes() {
    let expiry = [Save(1), Prune(1), WaitDays(10), Save(1), Prune(1)];
    let older_saver = [
        &[Run(0), Split, Write(0, 8), Run(0), Write(1, 3), Save(1)][..],
        &[SwitchVersion(1), Write(1, 5)],
    ];
    let overlapping = [
        &[Run(0), Write(0, 3), CompactKeeping(1, 2), CopyDisk, Split, Run(0), Write(1, 20)][..],
        &[Run(1), Split, Write(0, 5), Run(0)],
    ];
    for start in [older_saver.concat(), overlapping.concat()] {
        let mut world = World::new();
        start.iter().chain(&expiry).for_each(|step| world.apply(*step));
        let restored = restore_printed(&world.store, "@r9@0000000000000001-0000");
        assert_eq!(restored.unwrap().data, world.sides[0].data, "{start:?}");
    }
}

#[test]
fn loss_is_proved_only_by_the_newest_snapshot() {
    let start =
        [HotKeys, Write(0, 20), CopyDisk, Write(0, 20), Save(0), Break(RevertDisk), Save(0)];
    let cases: [(&str, &[Step], bool); 4] = [
        ("still behind", &[Write(0, 5), Compact(0)], true),
        ("other records", &[Write(0, 30)], true),
        ("nothing to compare", &[Write(0, 30), Compact(0)], false),
        ("the disk is back", &[Break(DiskComesBack), Write(0, 10), Compact(0)], false),
    ];
    for (name, later, expected) in cases {
        let alarms = alarms(&tell(&[&start, later, &[Save(0)]]).store);
        assert_eq!(alarms.iter().map(|it| it.is_proved).collect::<Vec<_>>(), [expected], "{name}");
    }
}

#[test]
fn wrong_clock_neither_refutes_a_confirmed_base_nor_lists_a_false_time() {
    let behind = [Run(0), SetClock(0, -120), Write(0, 1)];
    let pruned = [
        &[Save(1), Run(0), Write(0, 20), Run(0), Write(1, 2), Run(1)][..],
        &[WaitDays(10), Write(0, 3), Save(0), Prune(2)],
    ];
    tell_each(&[("the time", &[&behind, &[Run(0)]]), ("the base", &[&behind, &pruned.concat()])]);
}

#[test]
fn old_data_that_replaces_a_later_lineage_raises_an_alarm() {
    let start = [Write(0, 8), Run(0), CopyDisk];
    let restored = [Break(RestoreNow), Write(0, 1), Run(0), Break(StockRestore), Run(0)];
    let late =
        [Write(0, 5), Break(LosslessRestore), Run(1), Break(RevertDisk), WaitDays(2), Save(0)];
    let passed = [
        &more(1)[..],
        &[Break(LosslessRestore), Run(1), WaitDays(10), Break(RevertDisk), Write(0, 20), Save(0)],
    ];
    for story in [&restored[..], &late, &passed.concat()] {
        assert_eq!(alarms(&tell(&[&start, story]).store).len(), 1, "{story:?}");
    }
}

#[test]
fn agent_waits_for_a_segment_that_it_can_compare() {
    let world = tell(&[
        &[Write(0, 5), Run(0), Write(0, 5), Run(0), Compact(0), Run(1), Write(0, 3), Run(0)],
        &[Compact(0), Run(1), Stop(0)],
        &more(1),
    ]);
    assert_eq!(world.store.timelines().count(), 1);
    assert_eq!(restore_now(&world.store).unwrap().data, world.sides[0].data);
}

#[test]
fn timeline_that_goes_on_after_a_lossless_restore_raises_no_alarm() {
    let restored = [Write(0, 20), Run(0), Write(0, 20), Run(0), Break(LosslessRestore), Save(1)];
    let world = tell(&[&restored, &more(0)]);
    assert_eq!((break_kinds(&world), alarms(&world.store)), (vec![BreakKind::Restore], vec![]));
}

#[test]
fn snapshot_of_a_side_without_an_agent_is_the_lost_end() {
    let world =
        tell(&[&[Run(0), Split, Write(0, 20), Write(1, 3), Save(1), Run(0), EndSplit(0), Save(0)]]);
    let revisions: Vec<_> = alarms(&world.store).iter().map(|loss| loss.revision().0).collect();
    assert_eq!(revisions, [4]);
}

#[test]
fn agent_does_not_join_a_timeline_on_its_counters() {
    let world = tell(&[
        &[NoHashes, Write(0, 20), CompactKeeping(0, 2), CopyDisk, Write(0, 5), Run(0), Stop(0)],
        &[Break(RevertDisk), Write(0, 12), Run(0)],
    ]);
    assert_eq!(restore_now(&world.store).unwrap().data, world.sides[0].data);
}

/// Returns the kind of each active alarm, and the state that it names.
fn named_ends(world: &World) -> Vec<(BreakKind, Data)> {
    let restore = |loss: &Loss| restore_printed(&world.store, &loss.pinned_name()).unwrap().data;
    alarms(&world.store).iter().map(|loss| (loss.origin.kind, restore(loss))).collect()
}

#[test]
fn alarm_names_the_restored_cluster_if_an_earlier_disk_returns() {
    let start = [Write(0, 20), Run(0), Write(0, 20), Run(0), CopyDisk];
    let restored = [Break(RestoreNow), Run(0), Write(0, 20), Run(0)];
    for (between, kind) in [(&more(0)[..], BreakKind::Rollback), (&[], BreakKind::Fork)] {
        let lost = tell(&[&start, between, &restored]).sides[0].revision();
        let world = tell(&[&start, between, &restored, &[Break(RevertDisk), Run(0)], &more(0)]);
        let ends = named_ends(&world).into_iter().map(|(kind, data)| (kind, data.revision()));
        assert_eq!(ends.collect::<Vec<_>>(), [(kind, lost)]);
    }
}

#[test]
fn cluster_that_was_cloned_was_not_rolled_back() {
    let start = [Run(0), Write(0, 20), Run(0), CopyDisk, Write(0, 20), Run(0), Split];
    let clone = [Run(1), Write(1, 3), Run(1), EndSplit(0), Stop(1)];
    for noticed in [&[][..], &[Stop(0), Run(0)]] {
        let world = tell(&[&start, &clone, &more(0), noticed]);
        let kinds: Vec<_> = named_ends(&world).into_iter().map(|(kind, _)| kind).collect();
        assert_eq!(kinds, [BreakKind::Fork], "{noticed:?}");
    }
}

#[test]
fn snapshot_from_the_other_side_of_a_split_is_not_newer_data() {
    let split = [Run(0), Split, Write(1, 2), Run(1), Write(0, 20), Run(0)];
    let world = tell(&[&split, &[EndSplit(1), Run(0)], &more(1)]);
    assert_eq!(restore_now(&world.store).unwrap().data.revision().0, 6);
}

/// Returns the steps in which an agent archives a few more writes.
const fn more(agent: usize) -> [Step; 2] {
    [Write(agent, 3), Run(agent)]
}

#[test]
fn late_uploads_overwrite_nothing_without_conditional_writes() {
    // The stalled uploads of a writer, of a writer and its successor, and of a merge.
    let stalls: [&[Step]; 3] = [
        &[StallAfter(2), Run(0)],
        &[StallAfter(2), Run(0), Write(0, 2), StallAfter(3), Run(1)],
        &[Run(0), StallAfter(2), Merge(0)],
    ];
    for stall in stalls {
        let world = tell(&[
            &[IgnoreConditions, Write(0, 20), Run(0), Run(1), Run(2), Write(0, 2)],
            stall,
            &[Write(0, 5), Run(2), Merge(2), Write(0, 5), Run(2), Deliver(0), Deliver(0)],
        ]);
        assert_eq!(restore_now(&world.store).unwrap().data, world.sides[0].data, "{stall:?}");
        assert_eq!(world.store.records().len(), 1, "{stall:?}");
    }
}

#[test]
fn late_upload_from_another_history_changes_no_archived_state() {
    let stall = [Run(0), Split, Write(0, 3), StallAfter(0), Run(0)];
    let rollback = [Run(0), Write(0, 3), StallAfter(0), Run(0), Stop(0), Break(RevertDisk)];
    let merged = [Write(1, 3), Run(1), Merge(1)];
    tell_each(&[
        ("a merge has freed its key", &[&stall, &merged, &[Deliver(0)]]),
        ("after a rollback", &[&rollback, &merged, &[Deliver(0)], &more(1)]),
        ("a save compares it", &[&stall, &merged, &[Deliver(0), Save(1)]]),
        ("its writer returns", &[&stall, &merged, &more(1), &[Deliver(0), EndSplit(1), Run(0)]]),
        (
            "it precedes the records that place a snapshot",
            &[&stall, &merged, &[Write(1, 2), Save(1), Deliver(0)], &more(1)],
        ),
        (
            "an older version has sent it",
            &[&[Run(0), SwitchVersion(0)], &stall[1..], &merged, &[Deliver(0)]],
        ),
        (
            "it overlaps the timeline, and comes from a spool",
            &[
                &[Run(0), Write(0, 1), Run(1), CopyDisk, Split, CutOff(0), Write(0, 3), Run(0)],
                &[Write(1, 3), StallAfter(0), Run(2), Reconnect(0), StallAfter(0), Run(0), Run(2)],
                &[Deliver(0), Deliver(0)],
            ],
        ),
        (
            "it comes from a spool, and starts with changes that both sides have",
            &[
                &[Run(0), Write(0, 20), Run(0), Run(1), CutOff(1), Write(0, 2), Run(1), Run(0)],
                &[Write(0, 5), Run(0), CopyDisk, Split, Write(1, 2), Run(1), Reconnect(1)],
                &[StallAfter(0), Run(1), Write(0, 5), Run(0), Deliver(0)],
            ],
        ),
    ]);
}

#[test]
fn late_upload_that_goes_beyond_another_history_is_refused() {
    let mut world = World::new();
    let steps = [
        &[Run(0), Split, Write(0, 8), StallAfter(0), Run(0)][..],
        &[Write(1, 2), Run(1), Merge(1), Deliver(0)],
    ];
    steps.concat().into_iter().for_each(|step| world.apply(step));

    let restore = |name| restore_printed(&world.store, name);
    assert_eq!(restore("@r3@0000000000000001-0000").unwrap().data, world.sides[1].data);
    assert!(matches!(restore("@r9@0000000000000001-0000"), Err(Failure::Refused(_))));
    assert!(matches!(restore_now(&world.store), Err(Failure::Refused(_))));
}

#[test]
fn time_is_not_resolved_by_a_late_upload_from_before_a_rollback() {
    let before = [Run(0), Write(0, 3), StallAfter(0), Run(0), Stop(0)];
    let after = [Break(RevertDisk), Write(1, 5), Run(1), Merge(1), Deliver(0)];
    let time = PointName::At(tell(&[&before]).store.now);
    let world = tell(&[&before, &after]);
    let restored = restore_point(&world.store, time, SearchScope::Cluster(None)).unwrap();
    assert_eq!(restored.data, Data::default());
}

#[test]
fn segment_of_an_older_agent_that_is_two_merges_behind_is_found() {
    let mut world = World::new();
    let steps = [
        &[SwitchVersion(1), Run(1), Write(0, 1), Run(2), Merge(2)][..],
        &[Write(0, 2), Run(2), Merge(2)],
        &more(1).repeat(2),
    ];
    steps.concat().into_iter().for_each(|step| world.apply(step));
    assert_eq!(restore_now(&world.store).unwrap().data, world.sides[0].data);
}

#[test]
fn late_merge_of_an_older_agent_hides_no_segment() {
    tell(&[
        &[Run(0), SwitchVersion(1), StallAfter(0), Write(0, 1), Run(2), Write(0, 5), Run(1)],
        &[Stop(1), Deliver(0), StallAfter(1), Write(0, 1), Run(1), Merge(1), StallAfter(0)],
        &[Write(0, 8), Run(1), Run(2), Deliver(0)],
    ]);
}

#[test]
fn snapshot_after_a_rollback_is_the_base_of_the_changes_that_continue_it() {
    let world = tell(&[
        &[IgnoreConditions, StallAfter(3), Run(0), Write(0, 20), Run(0), CopyDisk, WaitDays(10)],
        &[Write(0, 3), Save(1), Save(1), Prune(2), Break(RevertDisk), Write(0, 1), StallAfter(4)],
        &[Run(0), Write(0, 20), Run(1)],
    ]);
    assert_eq!(restore_now(&world.store).unwrap().data, world.sides[0].data);
}

#[test]
fn late_timeline_record_hides_no_state() {
    tell_each(&[
        (
            "the other side has saved since, and the first snapshot is pruned",
            &[
                &[IgnoreConditions, Write(0, 3), Split, Write(1, 2), Run(1), Run(0), StallAfter(4)],
                &[Run(1), Run(0), EndSplit(1), Save(0), WaitDays(10), Prune(2)],
            ],
        ),
        (
            "a wrong clock dates it before the last snapshot",
            &[
                &[Run(2), WaitDays(10), Write(0, 2), Save(0), Prune(1), SetClock(0, -120)],
                &[StallAfter(1), Run(0), Break(RevertDisk), Run(0), Deliver(0)],
            ],
        ),
    ]);
}

#[test]
fn listing_omits_changes_whose_only_base_a_restore_rejects() {
    let misdated = [SetClock(1, 120), Write(0, 5), Save(1), Run(0)];
    let spooled = [Write(0, 20), CompactKeeping(0, 2), StallAfter(0), Run(0)];
    let pruned = [WaitDays(10), Save(0), Prune(1), Run(0)];
    tell_each(&[
        ("within the timeline", &[&[Run(0)], &misdated, &spooled, &pruned]),
        ("at its start", &[&[HotKeys], &misdated, &spooled, &pruned]),
    ]);
}

#[test]
fn end_that_a_spool_adds_to_a_much_earlier_timeline_is_kept() {
    tell(&[
        &[NoHashes, Write(0, 20), CompactKeeping(0, 2), StallAfter(0), Run(1), Run(0), CopyDisk],
        &[Split, Write(0, 8), StallAfter(0), Run(0), Write(2, 8), Run(2), Write(1, 2), Run(1)],
        &[EndSplit(1), Write(0, 5), Run(0), WaitDays(10), CopyRecent],
    ]);
}

#[test]
fn changes_expire_after_the_cluster_has_returned_to_an_earlier_lineage() {
    tell(&[
        &[Write(0, 5), Run(0), Break(DiskComesBack), Write(0, 5), Run(0), Break(DiskComesBack)],
        &[Run(0), Write(0, 5), Run(0), Write(0, 8), CompactKeeping(0, 2), StallAfter(0), Run(1)],
        &[WaitDays(10), Save(0), Prune(2)],
    ]);
}

#[test]
fn loss_of_data_that_the_cluster_has_is_not_called_proved() {
    tell_each(&[
        (
            "only a compaction is lost",
            &[
                &[HotKeys, Write(0, 20), CopyDisk, Compact(0), Save(0)],
                &[Break(RevertDisk), Write(0, 2), Save(0)],
            ],
        ),
        (
            "a wrong clock dates a change before the restore",
            &[
                &[Write(0, 20), Run(0), CopyDisk, SetClock(1, -2), Break(StockRestore)],
                &[StallAfter(0), Run(0), Write(1, 1), Run(1)],
            ],
        ),
        (
            "an answer is repeated across a break that left no evidence",
            &[
                &[HotKeys, Run(0), CopyDisk, Split, Write(0, 20), Run(0), Write(1, 20), Save(1)],
                &[EndSplit(0), Write(0, 5), CompactKeeping(0, 20), Save(0)],
            ],
        ),
    ]);
}

#[test]
fn end_that_no_snapshot_is_proved_to_have_outlasts_the_retention_period() {
    let stories: [&[&[Step]]; 5] = [
        // The other side of a split was ahead, and was then restored.
        &[
            &[Run(0), Split, Write(0, 3), Write(1, 20), Save(1), Run(0), Break(RestoreNow)],
            &[WaitDays(10), Save(0), Prune(1)],
        ],
        // A late spool extends a timeline beyond the start of the next one.
        &[
            &[Write(0, 20), Run(0), CutOff(0), Write(0, 20), Run(0), CompactKeeping(1, 20), Run(1)],
            &[CopyDisk, Split, Write(0, 5), Save(1), Reconnect(0), Run(0), Write(1, 5), Save(1)],
            &[WaitDays(10), Save(1), Prune(1)],
        ],
        // The same for a copy, with a clock that hides the overlap.
        &[
            &[NoHashes, SetClock(0, -120), Break(BumpedStockRestore), Save(1), Run(0), CopyDisk],
            &[Split, CutOff(0), Write(0, 5), Run(0), Write(1, 20), Run(1), Reconnect(0)],
            &[Write(0, 20), Run(0), WaitDays(10), Save(1), CopyRecent],
        ],
        // Only the records place a base whose clock was ahead.
        &[
            &[Run(0), SetClock(1, 2), WaitDays(10), Write(1, 8), Save(1), CopyRecent, Run(0)],
            &[Split, Write(0, 1), Run(0), Run(1), WaitDays(10), Save(1), Prune(1)],
        ],
        // The surviving side has the lower revision, and its changes have expired.
        &[
            &[Run(0), Split, Write(1, 20), Save(1), Write(0, 2), Run(0), EndSplit(0), Save(1)],
            &[WaitDays(10), Save(1), Prune(2)],
        ],
    ];
    for story in stories {
        let mut trial = Trial::new();
        for step in story.concat() {
            trial.step(step).unwrap_or_else(|fault| panic!("{story:?}: {fault:?}"));
        }
    }
}

#[test]
fn now_is_the_highest_snapshot_of_a_lineage_whatever_its_date() {
    for minutes in [-120, 120] {
        let mut world = World::new();
        let steps = [Write(0, 20), Run(0), Stop(0), Write(0, 20), SetClock(1, minutes), Save(1)];
        steps.into_iter().for_each(|step| world.apply(step));
        assert_eq!(restore_now(&world.store).unwrap().data, world.sides[0].data, "{minutes}");
    }
}
