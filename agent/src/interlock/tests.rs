//! Tests of snapshots and defragmentation that start in either order or simultaneously, and of dead
//! lock holders. The tests use an in-memory repository and a paused Tokio clock.

use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::claim::ClaimStage;

use super::*;
use crate::claims::tests::{TAKEOVER, agent, lineage, repository};
use crate::claims::{self, AgentIdentity, LockParameters, MAX_LOCK_POLL_INTERVAL};

/// Returns a unique time within the same second, so that two lock records of one agent differ.
fn clock() -> DateTime<Utc> {
    static CALL_COUNT: AtomicI64 = AtomicI64::new(0);
    let call_count = CALL_COUNT.fetch_add(1, Ordering::Relaxed);
    claims::tests::clock() + TimeDelta::nanoseconds(call_count)
}

fn slot(schedule: &str) -> Slot {
    Slot { lineage: lineage(Some(7)), schedule: schedule.to_owned(), tick: clock() }
}

fn lock_parameters() -> LockParameters {
    LockParameters {
        agent_rank: 0,
        peers_inactive_since: Instant::now(),
        local_member: None,
        takeover_period: TAKEOVER,
    }
}

async fn acquire_lock<'a>(
    store: &'a Repository,
    identity: &'a AgentIdentity,
    schedule: &str,
) -> HeldRunLock<'a> {
    claims::acquire_unscheduled_lock(store, slot(schedule), identity, lock_parameters(), &clock)
        .await
        .unwrap()
}

/// Keeps renewing `held` for `duration`, and then marks the run as complete.
async fn hold_and_finish(held: &HeldRunLock<'_>, duration: Duration) {
    tokio::select! {
        () = sleep(duration) => {}
        () = held.renew_until_lost() => panic!("lost"),
    }
    held.mark_run_complete(Vec::new()).await.unwrap();
}

/// Runs the check that a defragmentation round performs before it acquires its lock.
async fn check_blocker(store: &Repository, liveness: &mut LockLivenessTracker) -> Option<Refusal> {
    find_defragmentation_blocker(store, &slot(DEFRAGMENT_LOCK_NAME), liveness, TAKEOVER)
        .await
        .unwrap()
}

/// Waits for defragmentation as a snapshot does. Returns the agent that it waited for, if any.
async fn wait_as_snapshot(
    store: &Repository,
    liveness: &Mutex<LockLivenessTracker>,
) -> Option<String> {
    let mut holder = None;
    let on_wait = |record: &ClaimRecord| holder = Some(record.agent.clone());
    wait_for_defragmentation(store, &lineage(Some(7)), liveness, TAKEOVER, on_wait).await.unwrap();
    holder
}

fn blocked_by_snapshot(agent: &str, schedule: Option<&str>) -> Option<Refusal> {
    Some(Refusal::SavingBy(agent.to_owned(), schedule.map(str::to_owned)))
}

#[tokio::test(start_paused = true)]
async fn locks_conflict_unless_they_belong_to_another_cluster() {
    for (cluster, conflicts) in [(Some(7), true), (Some(8), false), (None, true)] {
        let store = repository().await;
        let other = agent(2);
        let save = Slot { lineage: lineage(cluster), ..slot("hourly") };
        let held =
            claims::acquire_unscheduled_lock(&store, save, &other, lock_parameters(), &clock)
                .await
                .unwrap();
        let open = find_conflicting_locks(&store, &slot(DEFRAGMENT_LOCK_NAME)).await.unwrap();
        assert_eq!(!open.is_empty(), conflicts, "a save of {cluster:?}");
        held.mark_run_complete(Vec::new()).await.unwrap();

        let round = Slot { lineage: lineage(cluster), ..slot(DEFRAGMENT_LOCK_NAME) };
        let _held =
            claims::acquire_unscheduled_lock(&store, round, &other, lock_parameters(), &clock)
                .await
                .unwrap();
        let wait_result =
            tokio::time::timeout(TAKEOVER / 2, wait_as_snapshot(&store, &Mutex::default())).await;
        assert_eq!(wait_result.is_err(), conflicts, "a round of {cluster:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_waits_for_running_defragmentation_and_reports_its_agent() {
    let store = repository().await;
    let (first, second) = (agent(1), agent(2));
    let round = acquire_lock(&store, &first, DEFRAGMENT_LOCK_NAME).await;
    let refusal = release_lock_on_conflict(&store, &round, &mut LockLivenessTracker::default())
        .await
        .unwrap();
    assert_eq!(refusal, None);

    let start = Instant::now();
    let save = async {
        let held = acquire_lock(&store, &second, "hourly").await;
        let holder = tokio::select! {
            holder = async { wait_as_snapshot(&store, &Mutex::default()).await } => holder,
            () = held.renew_until_lost() => panic!("lost"),
        };
        (holder, start.elapsed())
    };

    let ((holder, elapsed), ()) = tokio::join!(save, hold_and_finish(&round, TAKEOVER * 5));
    assert_eq!(holder.as_deref(), Some("a1"));
    assert!(
        elapsed >= TAKEOVER * 5 && elapsed <= TAKEOVER * 5 + MAX_LOCK_POLL_INTERVAL,
        "{elapsed:?}"
    );
    assert_eq!(wait_as_snapshot(&store, &Mutex::default()).await, None, "it is over");
}

#[tokio::test(start_paused = true)]
async fn defragmentation_is_refused_while_a_snapshot_is_running() {
    let store = repository().await;
    let (first, second) = (agent(1), agent(2));
    for (schedule, expected_schedule) in [("hourly", Some("hourly")), (ON_DEMAND_LOCK_NAME, None)] {
        let save = acquire_lock(&store, &first, schedule).await;
        let round = async {
            let start = Instant::now();
            let refusal = check_blocker(&store, &mut LockLivenessTracker::default()).await;
            assert_eq!(refusal, blocked_by_snapshot("a1", expected_schedule));
            assert!(start.elapsed() < TAKEOVER / 2, "{:?}", start.elapsed());
            // The refused round has not blocked any snapshot.
            assert_eq!(wait_as_snapshot(&store, &Mutex::default()).await, None);
        };
        tokio::join!(round, hold_and_finish(&save, TAKEOVER * 2));

        let mut liveness = LockLivenessTracker::default();
        assert_eq!(check_blocker(&store, &mut liveness).await, None, "it is over");
        let round = acquire_lock(&store, &second, DEFRAGMENT_LOCK_NAME).await;
        assert_eq!(release_lock_on_conflict(&store, &round, &mut liveness).await.unwrap(), None);
        round.mark_run_complete(Vec::new()).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_wins_over_simultaneous_defragmentation() {
    let store = repository().await;
    let (first, second) = (agent(1), agent(2));
    let mut liveness = LockLivenessTracker::default();
    assert_eq!(check_blocker(&store, &mut liveness).await, None);

    let round = acquire_lock(&store, &first, DEFRAGMENT_LOCK_NAME).await;
    let save = acquire_lock(&store, &second, "hourly").await;
    let run_save = async {
        let holder = wait_as_snapshot(&store, &Mutex::default()).await;
        assert_eq!(holder.as_deref(), Some("a1"));
        hold_and_finish(&save, TAKEOVER).await;
    };
    let refuse_round = async {
        sleep(Duration::from_secs(1)).await;
        let refusal = release_lock_on_conflict(&store, &round, &mut liveness).await.unwrap();
        assert_eq!(refusal, blocked_by_snapshot("a2", Some("hourly")));
        let claim = store.newest_claim(round.slot()).await.unwrap().unwrap();
        assert!(matches!(claim.record.stage, ClaimStage::Failed { .. }), "{claim:?}");
    };

    let start = Instant::now();
    tokio::join!(run_save, refuse_round);
    assert!(start.elapsed() <= TAKEOVER + MAX_LOCK_POLL_INTERVAL, "{:?}", start.elapsed());

    assert_eq!(check_blocker(&store, &mut liveness).await, None);
    let round = acquire_lock(&store, &first, DEFRAGMENT_LOCK_NAME).await;
    assert_eq!(release_lock_on_conflict(&store, &round, &mut liveness).await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn stale_snapshot_lock_delays_defragmentation_by_one_takeover_period() {
    let store = repository().await;
    let (first, second) = (agent(1), agent(2));
    drop(acquire_lock(&store, &first, "hourly").await);

    let start = Instant::now();
    let mut liveness = LockLivenessTracker::default();
    assert_eq!(check_blocker(&store, &mut liveness).await, None);
    let elapsed = start.elapsed();
    assert!(elapsed >= TAKEOVER && elapsed <= TAKEOVER + MAX_LOCK_POLL_INTERVAL, "{elapsed:?}");

    let round = acquire_lock(&store, &second, DEFRAGMENT_LOCK_NAME).await;
    assert_eq!(release_lock_on_conflict(&store, &round, &mut liveness).await.unwrap(), None);

    // A holder that has never been observed is not known to be dead.
    let refusal = release_lock_on_conflict(&store, &round, &mut LockLivenessTracker::default())
        .await
        .unwrap();
    assert_eq!(refusal, blocked_by_snapshot("a1", Some("hourly")));
}

#[tokio::test(start_paused = true)]
async fn stale_defragmentation_lock_delays_only_the_first_snapshot() {
    let store = repository().await;
    let first = agent(1);
    drop(acquire_lock(&store, &first, DEFRAGMENT_LOCK_NAME).await);

    let start = Instant::now();
    let liveness = Mutex::default();
    assert_eq!(wait_as_snapshot(&store, &liveness).await.as_deref(), Some("a1"));
    let elapsed = start.elapsed();
    assert!(elapsed >= TAKEOVER && elapsed <= TAKEOVER + MAX_LOCK_POLL_INTERVAL, "{elapsed:?}");

    assert_eq!(wait_as_snapshot(&store, &liveness).await, None, "known to be dead");
    assert!(start.elapsed() == elapsed, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn older_snapshot_runs_and_other_rounds_block_defragmentation() {
    let store = repository().await;
    let (first, second) = (agent(1), agent(2));
    let slow_capture = acquire_lock(&store, &first, "hourly").await;
    let mut newest = acquire_lock(&store, &second, "daily").await;
    newest.mark_run_complete(Vec::new()).await.unwrap();
    for _ in 1..MAX_SNAPSHOT_RUNS_TO_CHECK {
        // Each lock takes the next one-second slot, so these are newer runs.
        newest = acquire_lock(&store, &second, "hourly").await;
        newest.mark_run_complete(Vec::new()).await.unwrap();
        acquire_lock(&store, &second, "_prune").await;
    }
    assert_eq!(newest.slot().tick - slow_capture.slot().tick, TimeDelta::seconds(31), "32 ticks");

    let mut liveness = LockLivenessTracker::default();
    let (refusal, ()) = tokio::join!(
        check_blocker(&store, &mut liveness),
        hold_and_finish(&slow_capture, TAKEOVER)
    );
    assert_eq!(refusal, blocked_by_snapshot("a1", Some("hourly")));

    let round = acquire_lock(&store, &first, DEFRAGMENT_LOCK_NAME).await;
    let mut liveness = LockLivenessTracker::default();
    let other_round = Slot { tick: clock() - TimeDelta::hours(1), ..slot(DEFRAGMENT_LOCK_NAME) };
    let blocker = find_defragmentation_blocker(&store, &other_round, &mut liveness, TAKEOVER);
    let (refusal, ()) = tokio::join!(blocker, hold_and_finish(&round, TAKEOVER));
    assert_eq!(refusal.unwrap(), Some(Refusal::NotMine));
    assert_eq!(max_runs_to_check("_compact"), None);
}

/// An agent that was suspended for longer than the takeover period must not continue its round,
/// because the other agents have stopped waiting for it.
#[tokio::test(start_paused = true)]
async fn defragmentation_lock_expires_without_renewal() {
    let store = repository().await;
    let first = agent(1);
    let round = acquire_lock(&store, &first, DEFRAGMENT_LOCK_NAME).await;
    let renewal = tokio::time::timeout(TAKEOVER * 10, round.renew_until_lost_or_expired()).await;
    assert!(renewal.is_err(), "it shows signs of life");

    tokio::time::advance(TAKEOVER).await;
    tokio::time::timeout(TAKEOVER, round.renew_until_lost_or_expired()).await.unwrap();
    assert!(matches!(round.mark_run_complete(Vec::new()).await, Err(Error::ClaimLost { .. })));
}

/// Returns four pseudorandom delays for each of five agents: before acquiring the lock, before
/// checking for conflicts, before starting the work, and for the work itself.
fn random_agent_delays(seed: u64) -> Vec<[Duration; 4]> {
    let mut random = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let mut random_delay = move |max_millis: u64| {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        Duration::from_millis(random % max_millis)
    };
    (0..5)
        .map(|_| {
            [
                random_delay(20_000),
                random_delay(3_000),
                random_delay(3_000),
                random_delay(90_000) + TAKEOVER / 4,
            ]
        })
        .collect()
}

/// Three agents repeatedly take snapshots and two agents defragment, with random delays between
/// their reads and writes. Counters of the running tasks verify that the two kinds never overlap.
#[tokio::test(start_paused = true)]
async fn snapshots_and_defragmentation_never_overlap_under_random_timing() {
    let (mut saves, mut rounds) = (0, 0);
    for seed in 1..=60u64 {
        let store = repository().await;
        let agents: Vec<_> = (0..5).map(agent).collect();
        let (saving, defragmenting) = (AtomicUsize::new(0), AtomicUsize::new(0));
        let agent_delays = random_agent_delays(seed);

        let agent_tasks =
            agents.iter().zip(&agent_delays).enumerate().map(|(index, (identity, delays))| {
                let (store, saving, defragmenting) = (&store, &saving, &defragmenting);
                async move {
                    let mut done = 0;
                    for _ in 0..4 {
                        // The snapshot agents wait longer, which leaves time for defragmentation.
                        sleep(delays[0] * if index < 3 { 10 } else { 1 }).await;
                        let held = if index < 3 {
                            acquire_lock(store, identity, &format!("s{index}")).await
                        } else {
                            acquire_lock(store, identity, DEFRAGMENT_LOCK_NAME).await
                        };
                        let run_once = async {
                            sleep(delays[1]).await;
                            let (own_count, other_count) = if index < 3 {
                                wait_as_snapshot(store, &Mutex::default()).await;
                                (saving, defragmenting)
                            } else {
                                let admission = release_lock_on_conflict(
                                    store,
                                    &held,
                                    &mut LockLivenessTracker::default(),
                                )
                                .await;
                                if admission.unwrap().is_some() {
                                    return 0;
                                }
                                (defragmenting, saving)
                            };

                            sleep(delays[2]).await;
                            own_count.fetch_add(1, Ordering::Relaxed);
                            assert_eq!(
                                other_count.load(Ordering::Relaxed),
                                0,
                                "seed {seed}, side {index}"
                            );
                            sleep(delays[3]).await;
                            assert_eq!(
                                other_count.load(Ordering::Relaxed),
                                0,
                                "seed {seed}, side {index}"
                            );
                            own_count.fetch_sub(1, Ordering::Relaxed);
                            held.mark_run_complete(Vec::new()).await.unwrap();
                            1
                        };
                        done += tokio::select! {
                            done = run_once => done,
                            () = held.renew_until_lost() => panic!("lost"),
                        };
                    }
                    done
                }
            });

        let done = futures_util::future::join_all(agent_tasks).await;
        saves += done.iter().take(3).sum::<usize>();
        rounds += done.iter().skip(3).sum::<usize>();
    }

    assert_eq!(saves, 60 * 3 * 4, "no save is lost");
    assert!(rounds > 20, "{rounds} rounds went");
}

#[tokio::test(start_paused = true)]
async fn drill_waits_for_the_running_snapshot_but_not_for_those_that_follow_it() {
    let store = repository().await;
    let other = agent(2);
    let mut held = acquire_lock(&store, &other, "even").await;
    let overlapping_snapshots = async {
        for schedule in ["odd", "even"].into_iter().cycle().take(10) {
            let tick = held.slot().tick + TimeDelta::minutes(1);
            let next = Slot { tick, ..slot(schedule) };
            sleep(TAKEOVER / 4).await;
            let next =
                claims::acquire_unscheduled_lock(&store, next, &other, lock_parameters(), &clock);
            let next = next.await.unwrap();
            hold_and_finish(&std::mem::replace(&mut held, next), TAKEOVER / 4).await;
        }
    };

    let start = Instant::now();
    let (drill, mut liveness, mut blocker) = (slot(DRILL_LOCK_NAME), Default::default(), None);
    let on_wait = |description| blocker = Some(description);
    tokio::select! {
        result = wait_for_drill_blockers(&store, &drill, &mut liveness, TAKEOVER, on_wait) => {
            result.unwrap();
        }
        () = overlapping_snapshots => panic!("the drill is still waiting"),
    }
    assert!(start.elapsed() >= TAKEOVER / 2, "{:?}", start.elapsed());
    assert_eq!(blocker, Some(format!("a snapshot by agent {}", other.name)));
}
