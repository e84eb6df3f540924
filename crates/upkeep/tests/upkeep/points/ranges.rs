//! Tests that listings show only points that can be restored, and that the potential data loss
//! counts only those.

use std::slice;
use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_backup::archive::{self, Finder, PointName};
use etcdr_backup::list::timeline::read_backups;
use etcdr_backup::lookup::{BuildOptions, Purpose, Query};
use etcdr_backup::reports::period;
use etcdr_repository::Identities;
use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::report::{History, PeriodKind, TimelinePeriod};
use etcdr_schemas::{NoProgress, Progress, Revision};
use etcdr_setup::settings::Settings;

use super::world::Step::{Archive, BeginTimeline, Delete, Import, Overwrite, Save};
use super::world::{Step, TestRepository, at_second, live, now};
use super::{OLD, OLDER_DISK, RESTORED, one_timeline};

fn to_second(time: DateTime<Utc>) -> i64 {
    (time - at_second(0)).num_seconds()
}

/// The first and last revision of a period, and its first and last second.
type Period = (i64, i64, i64, i64);

fn periods_of_changes(periods: &[TimelinePeriod]) -> Vec<Period> {
    let changes = periods.iter().filter(|period| period.kind == PeriodKind::Changes);
    let summarize = |it: &TimelinePeriod| {
        (it.first.unwrap().0, it.last.unwrap().0, to_second(it.from), to_second(it.to))
    };
    changes.map(summarize).collect()
}

/// Returns each case's name, its repository, and the periods that `timeline` shows.
fn cases() -> Vec<(&'static str, Vec<Step>, &'static [Period])> {
    let and = |more: &[Step]| [one_timeline(), more.to_vec()].concat();
    let gap = Delete("/live/", 26);
    let pruned = Delete("/manifests/", 20);
    vec![
        ("complete", and(&[]), &[(20, 40, 0, 41)]),
        ("overlapping", and(&[Archive(live(OLD, 0, 33..=34, 32))]), &[(20, 40, 0, 41)]),
        ("a gap", and(slice::from_ref(&gap)), &[(20, 25, 0, 16)]),
        ("a corrupt header", and(&[Overwrite("/live/", 26)]), &[(20, 25, 0, 16)]),
        ("an import after a gap", and(&[gap.clone(), Import(OLD, 34, 35)]), &[(20, 25, 0, 16)]),
        (
            "a snapshot after a gap",
            and(&[gap.clone(), Save(OLD, 34, 35, 35)]),
            &[(20, 25, 0, 16), (35, 40, 34, 41)],
        ),
        (
            "a snapshot at the end of a gap",
            and(&[gap, Save(OLD, 25, 30, 30)]),
            &[(20, 25, 0, 16), (30, 40, 25, 41)],
        ),
        ("no base snapshot", and(slice::from_ref(&pruned)), &[]),
        // The ID has the second in which the save began, which precedes the snapshot's revision.
        ("a pruned start", and(&[Save(OLD, 33, 35, 35), pruned]), &[(35, 40, 33, 41)]),
        (
            "a snapshot of another lineage",
            and(&[Delete("/live/", 26), Save(RESTORED, 34, 35, 35)]),
            &[(20, 25, 0, 16)],
        ),
        (
            "a segment of another history",
            vec![
                Save(OLD, 0, 20, 0),
                BeginTimeline(OLD, 0, None),
                Archive(live(OLD, 0, 21..=35, 10).anchored_at(20)),
                Archive(live(OLDER_DISK, 0, 36..=45, 30).anchored_at(20)),
            ],
            &[(20, 35, 0, 26)],
        ),
    ]
}

#[tokio::test]
async fn every_listed_point_has_a_plan() {
    for (name, steps, expected) in cases() {
        let world = TestRepository::build(&steps).await;
        let backups = read_backups(&Settings::default(), &world.repository, now()).await.unwrap();
        assert_eq!(periods_of_changes(&backups.periods), expected, "{name}");

        let identities = Identities::none();
        let finder = Finder::new(&world.repository, &world.cluster, &identities, now());
        let timeline = world.repository.timelines(&world.cluster).await.unwrap()[0];
        let select = async |point: PointName| {
            let found = finder.find_in_timeline(timeline, point).await;
            found.unwrap_or_else(|error| panic!("{name}: {point}: {error}")).revision.0
        };
        for &(first, last, from, to) in expected {
            for revision in first..=last {
                assert_eq!(
                    select(PointName::Revision(Revision(revision))).await,
                    revision,
                    "{name}"
                );
            }
            let mut selected = Vec::new();
            for second in from..=to {
                selected.push(select(PointName::At(at_second(second))).await);
            }
            assert!(selected.is_sorted(), "{name}: {selected:?}");
            assert_eq!((selected[0], selected[selected.len() - 1]), (first, last), "{name}");
        }
    }
}

#[tokio::test]
async fn catching_up_does_not_hide_a_time_without_protection() {
    let caught_up = Archive(live(OLD, 0, 41..=45, 80));
    // The steps after second 41, the current second, and the longest time without protection.
    let cases = [
        (vec![], 45, (0, 10)),
        (vec![], 90, (41, 90)),
        (vec![caught_up.clone()], 90, (41, 80)),
        (vec![Save(OLD, 70, 42, 0), caught_up.clone()], 90, (41, 70)),
        (vec![caught_up, Overwrite("/live/", 31)], 90, (21, 80)),
    ];
    for (steps, second, expected) in cases {
        let world = TestRepository::build(&[one_timeline(), steps].concat()).await;
        let (settings, now) = (Settings::default(), at_second(second));
        let day = period::Period::new(Some(now.date_naive()), None, now.date_naive()).unwrap();
        let read = period::read(&settings, &world.repository, &world.cluster, day, now).await;

        let time = read.unwrap().longest_unprotected().unwrap();
        assert_eq!((to_second(time.from), to_second(time.to)), expected);
    }
}

#[tokio::test]
async fn potential_data_loss_ends_with_the_last_listed_period() {
    for (name, steps, periods) in cases() {
        let TestRepository { repository, cluster, .. } = &TestRepository::build(&steps).await;
        let expected = periods.last().map(|&(_, last, _, to)| (last, to));

        let identities = Identities::none();
        let finder = Finder::new(repository, cluster, &identities, now());
        let last = finder.archived_until().await.unwrap();
        assert_eq!(last.map(|last| (last.revision.0, to_second(last.at))), expected, "{name}");

        let snapshots = repository.list(cluster).await.unwrap().ids;
        let times = archive::archived_times(repository, cluster, &snapshots).await.unwrap();
        let last = periods_of_changes(&times.periods).pop();
        assert_eq!(last.map(|(_, last, _, to)| (last, to)), expected, "{name}");
    }
}

#[tokio::test]
async fn base_that_nothing_proves_is_reported_in_a_note() {
    let later = [Save(OLD, 25, 30, 30), Delete("/manifests/", 20)];
    let uncompared = [Delete("/live/", 21), Delete("/live/", 26)];
    for (deleted, has_note) in [(&[][..], false), (&uncompared, true)] {
        let world = TestRepository::build(&[&one_timeline()[..], &later, deleted].concat()).await;
        let identities = Identities::none();
        let finder = Finder::new(&world.repository, &world.cluster, &identities, now());
        let dir = tempfile::tempdir().unwrap();
        let file = || Ok(OutFile::create(&dir.path().join("db"))?);
        let progress: Arc<dyn Progress> = Arc::new(NoProgress);
        let options = BuildOptions {
            purpose: Purpose::Restore,
            history: History::All,
            file: &file,
            progress: &progress,
        };

        let (name, mut notices) = ("now".parse().unwrap(), Vec::new());
        Query::new(&name, false).build(&finder, options, &mut notices).await.unwrap();
        let text = format!("{notices:?}");
        assert_eq!(text.contains("pitr.base_unproved"), has_note, "{text}");
    }
}
