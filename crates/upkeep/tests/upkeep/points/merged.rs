//! Tests that leftover short segments are deleted only if merged segments can replace them, and are
//! used if those cannot.

use std::collections::BTreeMap;

use etcdr_backup::archive::{self, KnownSnapshots};
use etcdr_schemas::stream::SegmentKind;
use etcdr_schemas::units::Span;

use super::world::Step::{Archive, BeginTimeline, FlipBit, Overwrite, Save};
use super::world::{Step, TestRepository, live, now};
use super::{OLD, summarize};

/// Returns the steps for short and merged segments with these first and last revisions. A revision
/// takes `seconds`.
fn timeline(short: &[(i64, i64)], merged: &[(i64, i64)], seconds: i64) -> Vec<Step> {
    let segment = |&(first, last): &(i64, i64)| live(OLD, 0, first..=last, (last - 20) * seconds);
    let short = short.iter().map(segment);
    let segments = short.chain(merged.iter().map(|range| segment(range).packed())).map(Archive);
    [Save(OLD, 0, 20, 0), BeginTimeline(OLD, 0, None)].into_iter().chain(segments).collect()
}

/// Prunes, and returns the first revisions of the remaining short segments.
async fn prune(world: &TestRepository) -> Vec<i64> {
    let TestRepository { repository, cluster, .. } = world;
    let inventory = repository.inventory(cluster).await.unwrap();
    let candidates = inventory.candidates(&BTreeMap::new(), now());
    let known = KnownSnapshots { inventory: &inventory, candidates: &candidates };
    archive::prune(repository, cluster, known, Span::days(7), now(), false).await.unwrap();

    let timeline = repository.timelines(cluster).await.unwrap()[0];
    let left = repository.segments_of(cluster, timeline, SegmentKind::Live).await.unwrap();
    left.iter().map(|segment| segment.first.0).collect()
}

#[tokio::test]
async fn prune_deletes_only_short_segments_that_intact_merged_ones_contain() {
    let regular = [(21, 25), (26, 30), (31, 35), (36, 40), (41, 45), (46, 50)];
    let merged = [(21, 30), (31, 40), (41, 50)];
    // The short and merged segments, a fault, and the short segments that must remain.
    type Case<'a> = (&'a [(i64, i64)], &'a [(i64, i64)], Option<Step>, &'a [i64]);
    let cases: [Case<'_>; 7] = [
        (&regular, &merged, None, &[41, 46]),
        (&regular, &[(21, 30), (41, 50)], None, &[31, 36, 41, 46]),
        (&regular, &merged, Some(FlipBit("/packs/", 31)), &[31, 36, 41, 46]),
        (&regular, &merged, Some(Overwrite("/packs/", 21)), &[21, 26, 41, 46]),
        // A short segment straddles two merged ones, or the end of one.
        (&[(21, 25), (26, 35), (36, 50)], &merged, None, &[]),
        (&[(21, 25), (26, 40)], &[(21, 30), (41, 50)], None, &[26]),
        // The start of the next short segment does not show where one ends.
        (&[(21, 40), (23, 25), (26, 30)], &[(21, 30), (41, 50)], None, &[21]),
    ];
    // Hours between the segments let their times show what they cannot contain.
    for seconds in [1, 1000] {
        for (short, merged, fault, expected) in &cases {
            let mut steps = timeline(short, merged, seconds);
            steps.extend(fault.clone());
            let world = TestRepository::build(&steps).await;
            let before = summarize(world.find("r50").await);

            assert_eq!(prune(&world).await, *expected, "{short:?} {merged:?} {fault:?} {seconds}");
            assert!(before.starts_with("50 of"), "{before}");
            assert_eq!(summarize(world.find("r50").await), before, "{short:?} {merged:?}");
        }
    }
}

/// Each listing starts a few snapshots before its revision, and goes further back if it must.
#[tokio::test]
async fn every_revision_and_time_is_found_among_many_snapshots_and_gaps() {
    let mut steps = vec![Save(OLD, -86_400, 20, 0), BeginTimeline(OLD, 0, None)];
    for first in (21..420).step_by(4) {
        steps.push(Archive(live(OLD, 0, first..=first + 1, first)));
        steps.push(Archive(live(OLD, 0, first + 2..=first + 3, first + 2)));
        // Merging stops for long and for short periods.
        if !(150..300).contains(&first) && first % 28 != 1 {
            steps.push(Archive(live(OLD, 0, first..=first + 3, first).packed()));
        }
        if first % 12 == 1 {
            steps.push(Save(OLD, first + 1, first + 1, 0));
        }
    }
    steps.push(Overwrite("/packs/", 101));
    let world = TestRepository::build(&steps).await;

    assert!(summarize(world.find("now").await).starts_with("420 of"));
    for revision in (21..=420).step_by(7) {
        for name in [format!("r{revision}"), format!("t{revision}")] {
            let found = summarize(world.find(&name).await);
            assert!(found.starts_with(&format!("{revision} of")), "{name}: {found}");
        }
    }
}
