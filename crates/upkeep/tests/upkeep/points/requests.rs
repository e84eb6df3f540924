//! Tests that the number of storage requests depends on the question, and not on the age of the
//! change archive.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use etcdr_backup::archive::{self, Finder, HistoryQuestion, PointName};
use etcdr_backup::list::timeline::read_backups;
use etcdr_backup::lookup::Query;
use etcdr_repository::{Identities, Location, Repository};
use etcdr_restore_engine::kubernetes::Selector;
use etcdr_schemas::NoProgress;
use etcdr_schemas::report::PeriodKind;
use etcdr_schemas::units::Span;
use etcdr_setup::settings::Settings;
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use tokio::time::Instant;

use super::OLD;
use super::world::Step::{Archive, BeginTimeline, Save};
use super::world::{TestRepository, at_second, live, now};
use crate::support::test_retry_policy;

/// Builds an archive that has run for this many hours before the last one: a snapshot every hour, a
/// merged segment every five minutes, and a short one every five seconds since the last of those.
async fn archive_of_age(hours: i64) -> TestRepository {
    let mut revision = 20;
    let mut steps = vec![Save(OLD, -hours * 3600, revision, 0), BeginTimeline(OLD, 0, None)];
    for second in (-hours * 3600..3300).step_by(300) {
        if second % 3600 == 0 && revision > 20 {
            steps.push(Save(OLD, second, revision, 0));
        }
        steps.push(Archive(live(OLD, 0, revision + 1..=revision + 2, second + 290).packed()));
        revision += 2;
    }
    for second in (3300..3600).step_by(5) {
        revision += 1;
        steps.push(Archive(live(OLD, 0, revision..=revision, second)));
    }
    TestRepository::build(&steps).await
}

/// Returns the number of segment reads since the last call.
fn take_segment_reads(world: &TestRepository) -> usize {
    world.store.take_requests().iter().filter(|request| request.contains(".seg.")).count()
}

/// Returns the segment reads of `timeline`, of a search of ten minutes, and of three lookups.
async fn count_segment_reads(world: &TestRepository) -> Vec<usize> {
    let TestRepository { repository, cluster, .. } = world;
    let identities = Identities::none();
    let finder = Finder::new(repository, cluster, &identities, now()).with_memory(world.memory());
    let mut reads = Vec::new();

    let mut settings = Settings::default();
    settings.config.stream.keep = Span::seconds(2 * 3600).into();
    let mut periods = read_backups(&settings, repository, now()).await.unwrap().periods;
    periods.retain(|period| period.kind != PeriodKind::Snapshot);
    let times: Vec<_> = periods.iter().map(|period| (period.from, period.to)).collect();
    assert_eq!(times, [(at_second(-2 * 3600), at_second(3597))]);
    reads.push(take_segment_reads(world));

    let selector = Selector { keys: vec![b"k".to_vec()], prefix: true, ..Selector::default() };
    let question =
        HistoryQuestion { selector, since: at_second(3000), to: None, hides_noise: false };
    let report =
        archive::key_history(&finder, question, archive::LabeledKeys::default()).await.unwrap();
    assert_eq!((report.changes.len(), report.since), (62, at_second(3000)));
    assert_eq!((report.missing, report.restored), (vec![], vec![]));
    reads.push(take_segment_reads(world));

    for name in ["latest".to_owned(), "now".to_owned(), PointName::At(at_second(-2000)).to_string()]
    {
        Query::new(&name.parse().unwrap(), false).find(&finder, &mut Vec::new()).await.unwrap();
        reads.push(take_segment_reads(world));
    }
    reads
}

#[tokio::test]
async fn segment_reads_do_not_grow_with_the_archive() {
    let young = count_segment_reads(&archive_of_age(8).await).await;
    let old = count_segment_reads(&archive_of_age(16).await).await;

    assert_eq!(young, old);
    let limits = [118, 62, 12, 89, 37];
    assert!(old.iter().zip(limits).all(|(reads, limit)| *reads <= limit), "{old:?}");
}

/// The clock is simulated, so the elapsed time counts the requests that wait for one another.
#[tokio::test(start_paused = true)]
async fn few_requests_wait_for_one_another() {
    // A comparison with a later snapshot would block a thread, which stops the simulated clock.
    let world = archive_of_age(0).await;
    let latency = Duration::from_millis(50);
    let delays = ThrottleConfig {
        wait_get_per_call: latency,
        wait_list_per_call: latency,
        wait_list_with_delimiter_per_call: latency,
        ..ThrottleConfig::default()
    };
    let store = Arc::new(ThrottledStore::new(Arc::clone(&world.store), delays));
    let repository = Repository::open_on(store, &Location::memory(), test_retry_policy()).await;
    let (repository, identities) = (repository.unwrap(), Identities::none());
    let finder = Finder::new(&repository, &world.cluster, &identities, now());

    let time = PointName::At(at_second(2000)).to_string();
    let mut sequences = Vec::new();
    for name in ["latest", "now", &time] {
        let start = Instant::now();
        Query::new(&name.parse().unwrap(), false).find(&finder, &mut Vec::new()).await.unwrap();
        sequences.push(start.elapsed().as_millis() / latency.as_millis());
    }
    let limits = [12, 18, 16];
    assert!(sequences.iter().zip(limits).all(|(count, limit)| *count <= limit), "{sequences:?}");
}

#[tokio::test]
async fn replay_does_not_read_small_segments_again() {
    let world = archive_of_age(0).await;
    let identities = Identities::none();
    let finder = Finder::new(&world.repository, &world.cluster, &identities, now());

    let point = finder.find(PointName::Now, None).await.unwrap().unwrap();
    finder.verify_hash(&point, Arc::new(NoProgress)).await.unwrap();

    let mut reads = world.store.take_requests();
    reads.retain(|request| request.contains(".seg."));
    assert_eq!((point.segments(), reads.len()), (71, 71));
    assert_eq!(BTreeSet::from_iter(&reads).len(), 71);
}
