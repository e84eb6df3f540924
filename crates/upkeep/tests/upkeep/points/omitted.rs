//! Tests that a prune deletes nothing more if its listings omit an object, or end early.

use std::collections::BTreeSet;

use etcdr_repository::{SigningKey, layout, sign};
use etcdr_schemas::config::Retention;
use etcdr_schemas::hold::{HeldPoints, StreamHold};
use etcdr_schemas::units::Span;
use etcdr_schemas::{Hold, Revision};
use etcdr_upkeep::prune::{self, Mode, Rules, WhenFull};
use object_store::ObjectStoreExt as _;
use object_store::path::Path;

use super::world::Step::{Archive, BeginTimeline, Delete, KeepStagingKeys, Save};
use super::world::{Omission, Step, TestRepository, after, at_second, live, now};
use super::{OLD, OLDER_DISK, one_timeline};
use crate::support::{list_object_keys, test_hold};

/// What happened to the snapshot of a revision before the prune.
#[derive(Debug, Clone, Copy)]
enum Event {
    /// A hold on the snapshot and the changes up to revision 30.
    Held(i64),
    /// A deletion whose grace period has not ended.
    Deleted(i64),
    /// A deletion long ago, after which the manifest was copied back.
    Undeleted(i64),
}

struct Case {
    name: &'static str,
    steps: Vec<Step>,
    events: &'static [Event],
    omission: Omission,
}

async fn build(case: &Case, signer: &str) -> TestRepository {
    let mut world = TestRepository::build(&case.steps).await;
    world.repository =
        world.repository.with_signer(Some(SigningKey::parse(signer, "a test").unwrap()));
    let TestRepository { repository, cluster, store, .. } = &world;
    let ids = repository.list(cluster).await.unwrap().ids;

    let mut recent = Vec::new();
    for event in case.events {
        let (Event::Held(revision) | Event::Deleted(revision) | Event::Undeleted(revision)) = event;
        let id = *ids.iter().find(|id| id.revision().0 == *revision).unwrap();
        if let Event::Held(_) = event {
            let timeline = repository.timelines(cluster).await.unwrap()[0];
            let points = Some(HeldPoints { timeline, last: Revision(30) });
            let stream = Some(StreamHold { points, needed_until: None });
            repository.hold(cluster, &Hold { snapshot: id, stream, ..test_hold(0) }).await.unwrap();
            continue;
        }

        prune::delete(repository, cluster, &[id], true, at_second(0)).await.unwrap();
        let tombstone = layout::tombstone(cluster, &id);
        match event {
            Event::Undeleted(_) => {
                let manifest = store.get(&tombstone).await.unwrap().bytes().await.unwrap();
                store.put(&layout::manifest(cluster, &id), manifest.into()).await.unwrap();
            }
            _ => recent.push(tombstone),
        }
    }

    for key in list_object_keys(store.as_ref()).await.into_iter().map(Path::from) {
        let saved_at = layout::parse_manifest(cluster, &key).map(|id| id.time());
        let other = if recent.contains(&key) { now() } else { at_second(0) };
        store.set_stored_at(key, saved_at.unwrap_or(other));
    }
    world
}

/// Prunes with one key missing from the listings, and returns the keys that were deleted. Keys are
/// given by their index, because some have a random part.
async fn deleted_keys(case: &Case, signer: &str, omitted: Option<usize>) -> BTreeSet<usize> {
    let world = build(case, signer).await;
    let TestRepository { repository, cluster, store, .. } = &world;
    let before = list_object_keys(store.as_ref()).await;

    store.omit_from_listings(omitted.map(|index| (before[index].as_str().into(), case.omission)));
    let retention = &Retention { keep_last: Some(2), ..Retention::default() };
    let rules = Rules { retention, grace: Span::seconds(500), changes: Span::seconds(1000) };
    let mode = Mode::Execute { by: None };
    prune::run(repository, cluster, rules, &world.memory(), now(), mode, WhenFull::Fail)
        .await
        .unwrap();
    store.omit_from_listings(None);

    let after = list_object_keys(store.as_ref()).await;
    (0..before.len()).filter(|index| !after.contains(&before[*index])).collect()
}

fn cases() -> Vec<Case> {
    let case = |name, steps: &[Vec<Step>], events| Case {
        name,
        steps: steps.concat(),
        events,
        omission: Omission::All,
    };
    let saves = || vec![Save(OLD, 0, 20, 0), Save(OLD, 20, 30, 0), Save(OLD, 3000, 40, 0)];
    let staged = || vec![KeepStagingKeys];
    let later_saves = || vec![Save(OLD, 40, 40, 0), Save(OLD, 3000, 41, 0)];
    let rollback = || {
        let saves = [(100, 15), (200, 16), (3000, 17)];
        let [first, second, third] = saves.map(|(at, revision)| Save(OLDER_DISK, at, revision, 0));
        vec![first, BeginTimeline(OLDER_DISK, 1, after(7, 0, true)), second, third]
    };

    vec![
        case("renamed data", &[saves()], &[]),
        case("data under its staging key", &[staged(), saves()], &[]),
        Case {
            omission: Omission::WholeCluster,
            ..case(
                "the same, without chunk checksums",
                &[staged(), saves(), vec![Delete("/pieces/", 0)]],
                &[],
            )
        },
        case("a recent deletion", &[saves()], &[Event::Deleted(30)]),
        case("the same, staged", &[staged(), saves()], &[Event::Deleted(30)]),
        case("an undone deletion", &[staged(), saves()], &[Event::Undeleted(30)]),
        case("held changes", &[one_timeline(), later_saves()], &[Event::Held(20)]),
        case("the end of a lost timeline", &[one_timeline(), rollback()], &[]),
        case("the end of a lost lineage", &[saves(), rollback()], &[]),
    ]
}

#[tokio::test]
async fn an_object_that_a_listing_omits_causes_no_deletion() {
    check_each_key(cases()).await;
}

#[tokio::test]
async fn a_listing_that_ends_early_causes_no_deletion() {
    // Only the segment after the gap shows that the snapshot before it is needed.
    let gap = vec![
        Save(OLD, 3000, 10, 0),
        BeginTimeline(OLD, 0, None),
        Archive(live(OLD, 0, 11..=15, 3001)),
        Save(OLD, 3100, 20, 0),
        Archive(live(OLD, 0, 21..=40, 3101)),
        Save(OLD, 3200, 40, 0),
        Save(OLD, 3300, 41, 0),
    ];
    let omission = Omission::EndOfPage;
    let gap = Case { name: "changes after a gap", steps: gap, events: &[], omission };
    check_each_key(cases().into_iter().map(|case| Case { omission, ..case }).chain([gap])).await;
}

#[tokio::test]
async fn a_listing_that_cannot_be_continued_deletes_no_staged_data() {
    // The second snapshot ends the grace period, and no other key names the third.
    let steps = vec![
        KeepStagingKeys,
        Save(OLD, 0, 20, 0),
        Save(OLD, 3000, 30, 0),
        Save(OLD, 3100, 40, 0),
        Delete("/pieces/", 0),
    ];
    let omission = Omission::EndOfListing;
    check_each_key([Case { name: "staged data", steps, events: &[], omission }]).await;
}

async fn check_each_key(cases: impl IntoIterator<Item = Case>) {
    let signer = sign::generate().unwrap().secret_file;
    let mut failures = Vec::new();
    for case in cases {
        let expected = deleted_keys(&case, &signer, None).await;
        let keys = list_object_keys(build(&case, &signer).await.store.as_ref()).await;
        for (index, key) in keys.iter().enumerate() {
            let deleted = deleted_keys(&case, &signer, Some(index)).await;
            let lost: Vec<_> = deleted.difference(&expected).map(|index| &keys[*index]).collect();
            if !lost.is_empty() {
                failures.push(format!("{}: omitting {key} deletes {lost:?}", case.name));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
