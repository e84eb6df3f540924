//! Tests the note that the restore of a snapshot leaves out archived changes.

use etcdr_recovery::restore;
use etcdr_repository::Identities;
use etcdr_restore_engine::membership::InitialCluster;
use etcdr_restore_engine::plan::{RestoreOptions, Target};
use etcdr_schemas::{HasNotices as _, NoticeKind};

use super::world::Step::{Archive, BeginTimeline, Deny, Save};
use super::world::{Step, TestRepository, after, live, now};
use super::{BUMPED, OLD, one_timeline};

/// Plans the restore of the snapshot with this revision, and returns the text of the note.
async fn note(steps: &[Step], revision: i64) -> Option<String> {
    let world = TestRepository::build(&[one_timeline(), steps.to_vec()].concat()).await;
    let TestRepository { repository, cluster, .. } = &world;
    let ids = repository.list(cluster).await.unwrap().ids;
    let id = ids.into_iter().find(|id| id.revision().0 == revision).unwrap();

    let (identities, memory) = (Identities::none(), world.memory());
    let opened = restore::open_snapshot(repository, cluster, id, &identities, &memory, now());
    let dir = tempfile::tempdir().unwrap();
    let targets = vec![Target {
        name: "a".to_owned(),
        data_dir: dir.path().join("a"),
        wal_dir: None,
        advertise: None,
    }];
    let members = InitialCluster::parse("a=http://127.0.0.1:2380").unwrap();
    let options = RestoreOptions::new(String::new(), members, "token".to_owned(), targets, now());

    let notices = opened.await.unwrap().plan(options).unwrap().report().notices();
    let note = notices.into_iter().find(|notice| notice.is(NoticeKind::RestoreLaterChanges))?;
    assert!(!note.is_warning());
    Some(note.text.to_string())
}

#[tokio::test]
async fn restore_of_any_snapshot_names_the_point_that_has_later_changes() {
    const BUMP: i64 = 1_000_000_000;
    let restarted = vec![Save(OLD, 100, 50, 0), BeginTimeline(OLD, 1, after(7, 0, false))];
    let restored = vec![
        Save(BUMPED, 100, BUMP, 0),
        BeginTimeline(BUMPED, 0, after(7, 0, true)),
        Archive(live(BUMPED, 0, BUMP + 1..=BUMP + 2, 110)),
    ];

    let cases = [
        ("the latest snapshot", vec![], 20, Some("`now`")),
        ("an older snapshot", vec![Save(OLD, 100, 40, 0)], 20, Some("`now`")),
        ("no later change", vec![Save(OLD, 100, 40, 0)], 40, None),
        ("an empty newest timeline", restarted.clone(), 20, Some("`now`")),
        ("the base of that timeline", restarted, 50, None),
        ("an earlier restore", restored, 20, Some("`now@")),
        ("an unreadable archive", vec![Deny("/deltas/", 0)], 20, None),
    ];
    for (name, steps, revision, expected) in cases {
        let note = note(&steps, revision).await;
        assert_eq!(note.is_some(), expected.is_some(), "{name}: {note:?}");
        assert!(note.unwrap_or_default().contains(expected.unwrap_or_default()), "{name}");
    }
}
