//! Tests which changes expire, and which snapshots the others need, weeks after they were archived.

use std::collections::BTreeMap;

use etcdr_backup::archive::{self, KnownSnapshots};
use etcdr_schemas::Revision;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::stream::TimelineAnswer::{Contains, Lacks};
use etcdr_schemas::stream::{TimelineAnswer, TimelineCheck, TimelineId};
use etcdr_schemas::units::Span;
use object_store::ObjectStoreExt as _;
use object_store::path::Path;

use super::world::Step::{BeginTimeline, Delete, Overwrite, Save};
use super::world::{Step, TestCluster, TestRepository, after, now};
use super::{OLD, OLDER_DISK, OTHER, RESTORED, one_timeline, summarize};
use crate::support::list_object_keys;

/// The revision of a snapshot, and its answer about a revision of the first timeline.
type Answer = (i64, TimelineAnswer, i64);

/// Builds a timeline from revision 20 to 40, with segments that start at 21, 26 and 31, and applies
/// `steps`. Returns the repository and the ID of that timeline.
async fn build(steps: &[Step], answers: &[Answer]) -> (TestRepository, TimelineId) {
    let world = TestRepository::build(&[one_timeline(), steps.to_vec()].concat()).await;
    let timeline = world.repository.timelines(&world.cluster).await.unwrap()[0];

    let keys = list_object_keys(world.store.as_ref()).await;
    for (snapshot, answer, revision) in answers {
        let name = format!("{snapshot:020}");
        let key = keys.iter().find(|key| key.contains("/manifests/") && key.contains(&name));
        let key = Path::from(key.unwrap().as_str());
        let json = world.store.get(&key).await.unwrap().bytes().await.unwrap();

        let mut manifest: Manifest = serde_json::from_slice(&json).unwrap();
        let check = TimelineCheck::new(timeline, Revision(*revision), None, *answer);
        manifest.set_timeline_checks(&[check]);
        world.store.put(&key, serde_json::to_vec(&manifest).unwrap().into()).await.unwrap();
    }
    (world, timeline)
}

/// Prunes what is 1,000 s older than the last snapshot. Returns the first revisions of the segments
/// that remain in `history`, and the revisions of the required snapshots.
async fn prune(world: &TestRepository, timeline: TimelineId) -> (Vec<i64>, Vec<i64>) {
    let TestRepository { repository, cluster, .. } = world;
    let mut inventory = repository.inventory(cluster).await.unwrap();
    inventory.objects.stored_at.iter_mut().for_each(|(id, stored_at)| *stored_at = id.time());
    let candidates = inventory.candidates(&BTreeMap::new(), now());
    let known = KnownSnapshots { inventory: &inventory, candidates: &candidates };
    archive::prune(repository, cluster, known, Span::seconds(1000), now(), false).await.unwrap();

    let left = repository.segments(cluster, timeline).await.unwrap();
    let required = archive::required_snapshots(repository, cluster, known, None, now()).await;
    let required = required.unwrap().iter().map(|id| id.revision().0).collect();
    (left.iter().map(|segment| segment.first.0).collect(), required)
}

/// Returns `earlier`, followed by a timeline of `etcd` from revision 50 and a much later snapshot.
fn then_timeline(earlier: &[Step], etcd: TestCluster, apart: bool) -> Vec<Step> {
    let start = BeginTimeline(etcd, u16::from(etcd.id == OLD.id), after(7, 0, apart));
    [earlier, &[Save(etcd, 100, 50, 0), start, Save(etcd, 3000, 60, 0)]].concat()
}

#[tokio::test]
async fn changes_expire_only_behind_a_snapshot_that_has_them() {
    const ALL: &[i64] = &[21, 26, 31];
    let reverted = |earlier: &[Step]| then_timeline(earlier, OLDER_DISK, true);
    let own = [Save(OLD, 16, 25, 0), Save(OLD, 20, 30, 0)];
    let other_side = [Save(OLDER_DISK, 20, 45, 0)];
    let unarchived = vec![Save(OLDER_DISK, 20, 35, 0), Save(OLDER_DISK, 3000, 60, 0)];
    let unbroken = vec![own[1].clone(), Save(OLD, 3000, 40, 0)];
    let deleted = [Delete("/manifests/", 20)];

    // The steps, the answers, the remaining segments and the required snapshots.
    type Case<'a> = (&'a str, Vec<Step>, &'a [Answer], &'a [i64], &'a [i64]);
    let cases: [Case<'_>; 15] = [
        ("no break", unbroken.clone(), &[(30, Contains, 30)], &[31], &[30, 40]),
        ("the same, and a restore must compare the base", unbroken, &[], &[26, 31], &[30, 40]),
        ("a gap", then_timeline(&own, OLD, false), &[], &[], &[60]),
        ("a reverted disk", reverted(&own), &[(30, Contains, 30)], &[31], &[30, 60]),
        (
            "the same, and the archive trailed each snapshot",
            reverted(&own),
            &[(25, Contains, 22), (30, Contains, 28)],
            // Only the next save proves the base, so a restore may have to compare its records.
            ALL,
            &[20, 25, 30, 60],
        ),
        ("the same, without answers", reverted(&own), &[], ALL, &[20, 30, 60]),
        ("a split", reverted(&other_side), &[(45, Lacks, 35)], ALL, &[20, 60]),
        ("the same, without answers", reverted(&other_side), &[], ALL, &[20, 45, 60]),
        (
            "a split before the first side's changes were archived",
            unarchived.clone(),
            &[(35, Contains, 30), (60, Lacks, 40)],
            ALL,
            &[20, 35],
        ),
        (
            "only the other side is saved",
            unarchived,
            &[(35, Lacks, 40), (60, Lacks, 40)],
            ALL,
            &[20],
        ),
        (
            "a restore that only the counters show",
            vec![Save(RESTORED, 60, 45, 0), Save(RESTORED, 3000, 60, 0)],
            &[],
            ALL,
            &[20],
        ),
        (
            "another cluster",
            then_timeline(&own, OTHER, true),
            &[(30, Contains, 30)],
            &[31],
            &[30, 60],
        ),
        ("a lost end without snapshots", reverted(&deleted), &[], &[], &[60]),
        ("the same, of another cluster", then_timeline(&deleted, OTHER, true), &[], &[], &[60]),
        ("an unreadable manifest", reverted(&[Overwrite("/manifests/", 20)]), &[], ALL, &[60]),
    ];

    let mut failures = Vec::new();
    for (name, steps, answers, segments, required) in cases {
        let (world, timeline) = build(&steps, answers).await;
        // A second prune finds the same ends.
        let actual = [prune(&world, timeline).await, prune(&world, timeline).await];
        if actual.iter().any(|actual| *actual != (segments.to_vec(), required.to_vec())) {
            failures.push(format!("{name}: {actual:?}, not {segments:?} {required:?}"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

/// Each snapshot has the same last records as the timeline, so only its manifest can exclude it.
#[tokio::test]
async fn restore_follows_the_recorded_answer() {
    for (etcd, answer, expected) in [
        (OLDER_DISK, (Lacks, 28), "30 of 7-0: 20 + 2, at 19"),
        (OLDER_DISK, (Contains, 25), "30 of 7-0: 30 + 0"),
        // A restore that lost nothing has a new Raft log.
        (RESTORED, (Contains, 30), "30 of 7-0: 30 + 0"),
        (RESTORED, (Contains, 25), "30 of 7-0: 20 + 2, at 19"),
    ] {
        let (world, _) = build(&[Save(etcd, 20, 30, 30)], &[(30, answer.0, answer.1)]).await;
        assert_eq!(summarize(world.find("r30").await), expected, "{etcd:?} {answer:?}");
    }
}

/// The snapshot at revision 30 cannot be read, so its records cannot be compared.
#[tokio::test]
async fn unproved_base_gives_way_to_a_proved_one_that_leads_there() {
    for (lost, compacted, contained, expected) in [
        (None, 30, 25, "35 of 7-0: 20 + 3, at 34"),
        (None, 30, 30, "35 of 7-0: 30 + 1, at 34"),
        (Some(Delete("/live/", 21)), 30, 25, "35 of 7-0: 30 + 1, at 34"),
        // Without a compaction, the snapshot is merely corrupt, which the restore reports.
        (None, 0, 25, "35 of 7-0: 30 + 1, at 34"),
    ] {
        let unreadable = [Save(OLD, 20, 30, compacted), Overwrite("/images/", 30)];
        let steps: Vec<_> = unreadable.into_iter().chain(lost).collect();
        let (world, _) = build(&steps, &[(30, Contains, contained)]).await;
        assert_eq!(summarize(world.find("r35").await), expected, "{compacted} {contained}");
    }
}
