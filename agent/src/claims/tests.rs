//! Tests of lock contention, with an in-memory repository and a paused Tokio clock.

use etcdr_repository::{Location, StoreOptions};
use etcdr_schemas::repository::RepositoryInfo;

use super::*;

pub(crate) const TAKEOVER: Duration = Duration::from_secs(60);

pub(crate) async fn repository() -> Repository {
    let info = RepositoryInfo {
        format: etcdr_schemas::repository::FORMAT,
        repository_id: "x".to_owned(),
        created_at: clock(),
        recipients: Vec::new(),
        unencrypted: true,
        conditional_writes: None,
        extra: serde_json::Map::new(),
    };
    Repository::init(&Location::memory(), &StoreOptions::default(), info).await.unwrap()
}

pub(crate) fn clock() -> DateTime<Utc> {
    "2026-11-22T07:00:00Z".parse().unwrap()
}

pub(crate) fn lineage(cluster_id: Option<u64>) -> Lineage {
    let cluster_id = cluster_id.map(etcdr_schemas::ClusterId);
    Lineage { name: etcdr_schemas::ClusterName::default(), cluster_id }
}

pub(crate) fn agent(number: usize) -> AgentIdentity {
    AgentIdentity { instance_id: format!("i{number}"), name: format!("a{number}") }
}

fn slot() -> Slot {
    Slot { lineage: lineage(Some(7)), schedule: "hourly".to_owned(), tick: clock() }
}

async fn acquire_as<'a>(
    store: &'a Repository,
    identity: &'a AgentIdentity,
    agent_rank: usize,
) -> LockAcquisition<'a> {
    let terms = LockParameters {
        agent_rank,
        peers_inactive_since: Instant::now(),
        local_member: None,
        takeover_period: TAKEOVER,
    };
    acquire_run_lock(store, slot(), identity, terms, &clock, |_| {}).await.unwrap()
}

fn snapshot_id() -> SnapshotId {
    SnapshotId::new(clock(), etcdr_schemas::Revision(1), 7)
}

fn manifest(cluster: Option<u64>) -> Manifest {
    let checksum = "ab".repeat(32);
    let document = serde_json::json!({
        "format": 1, "kind": "full", "id": snapshot_id().to_string(), "cluster": "default",
        "cluster_id": cluster.map(etcdr_schemas::ClusterId),
        "members": [], "source": {"endpoint": "http://127.0.0.1:2379"}, "revision": 1, "db_size": 1,
        "started_at": clock(), "finished_at": clock(),
        "image": {
            "key": "default/images/x.db.zst", "plain_size": 1, "plain_sha256": checksum,
            "stored_size": 1, "stored_sha256": checksum, "codec": {}
        },
        "alarms": [], "tool_version": "0"
    });
    serde_json::from_value(document).unwrap()
}

#[tokio::test(start_paused = true)]
async fn clusters_with_the_same_name_use_separate_locks() {
    let store = repository().await;
    let (first, second) = (agent(1), agent(2));
    let terms = LockParameters {
        agent_rank: 0,
        peers_inactive_since: Instant::now(),
        local_member: None,
        takeover_period: TAKEOVER,
    };

    for (identity, cluster) in [(&first, 7), (&second, 8)] {
        let slot = Slot { lineage: lineage(Some(cluster)), ..slot() };
        let result = acquire_run_lock(&store, slot, identity, terms, &clock, |_| {}).await.unwrap();
        let LockAcquisition::Held(held, _) = result else { panic!("{cluster} lost its tick") };
        held.may_commit(&manifest(Some(cluster))).await.unwrap();
        held.mark_run_complete(vec![snapshot_id()]).await.unwrap();
    }

    // Another agent of the first cluster finds that its cluster's run is complete.
    let LockAcquisition::RunAlreadyComplete(record) = acquire_as(&store, &second, 0).await else {
        panic!()
    };
    assert_eq!(record.agent, first.name);
}

/// Agents with and without the cluster ID use different locks for the same run. Both locks can be
/// held at once, but only one of them may produce a snapshot.
#[tokio::test(start_paused = true)]
async fn lock_allows_commits_only_for_its_own_cluster() {
    let terms = LockParameters {
        agent_rank: 0,
        peers_inactive_since: Instant::now(),
        local_member: None,
        takeover_period: TAKEOVER,
    };
    // A snapshot without a cluster ID, from a member too overloaded to report its status, is
    // accepted under any lock.
    let cases = [
        (None, None, true),
        (None, Some(7), false),
        (Some(7), None, true),
        (Some(7), Some(7), true),
        (Some(7), Some(8), false),
    ];
    for (lock_cluster, snapshot_cluster, is_allowed) in cases {
        let store = repository().await;
        let identity = agent(1);
        let slot = Slot { lineage: lineage(lock_cluster), ..slot() };
        let result =
            acquire_run_lock(&store, slot.clone(), &identity, terms, &clock, |_| {}).await.unwrap();
        let LockAcquisition::Held(held, _) = result else { panic!("{lock_cluster:?}") };

        let commit_result = held.may_commit(&manifest(snapshot_cluster)).await;
        assert_eq!(
            commit_result.is_ok(),
            is_allowed,
            "{lock_cluster:?} {snapshot_cluster:?}: {commit_result:?}"
        );
        if let Err(error) = commit_result {
            assert!(matches!(error, Error::OtherCluster { .. }), "{error:?}");
            // The lock record must not suggest that a snapshot may have been committed.
            let newest = store.newest_claim(&slot).await.unwrap().unwrap();
            assert!(matches!(newest.record.stage, ClaimStage::Working), "{newest:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_one_of_many_equally_ranked_agents_acquires_the_lock() {
    let store = repository().await;
    let agents: Vec<_> = (0..16).map(agent).collect();
    let attempts = agents.iter().map(|identity| async {
        match acquire_as(&store, identity, 0).await {
            LockAcquisition::Held(held, _) => {
                held.may_commit(&manifest(Some(7))).await.unwrap();
                held.mark_run_complete(vec![snapshot_id()]).await.unwrap();
                1
            }
            LockAcquisition::RunAlreadyComplete(_) => 0,
        }
    });

    let winners: usize = futures_util::future::join_all(attempts).await.into_iter().sum();
    assert_eq!(winners, 1);
}

#[tokio::test(start_paused = true)]
async fn stale_lock_is_taken_over_and_previous_holder_cannot_commit() {
    let store = repository().await;
    let (first, second) = (agent(1), agent(2));
    let LockAcquisition::Held(first_lock, ClaimOutcome::Won) = acquire_as(&store, &first, 0).await
    else {
        panic!()
    };

    let start = Instant::now();
    let LockAcquisition::Held(second_lock, ClaimOutcome::TakenOver) =
        acquire_as(&store, &second, 1).await
    else {
        panic!()
    };
    assert!(start.elapsed() >= TAKEOVER, "{:?}", start.elapsed());
    assert!(start.elapsed() < TAKEOVER * 2, "{:?}", start.elapsed());

    let commit_result = first_lock.may_commit(&manifest(Some(7))).await;
    assert!(
        matches!(commit_result, Err(Error::ClaimLost { unanswered: false, .. })),
        "{commit_result:?}"
    );
    second_lock.may_commit(&manifest(Some(7))).await.unwrap();
    assert!(matches!(first_lock.mark_run_complete(vec![]).await, Err(Error::ClaimLost { .. })));
}

#[tokio::test(start_paused = true)]
async fn renewed_lock_is_not_taken_over() {
    let store = repository().await;
    let (first, second) = (agent(1), agent(2));
    let LockAcquisition::Held(held, _) = acquire_as(&store, &first, 0).await else { panic!() };

    let work = async {
        tokio::select! {
            () = sleep(TAKEOVER * 10) => {}
            () = held.renew_until_lost() => panic!("lost"),
        }
        held.mark_run_complete(vec![snapshot_id()]).await.unwrap();
    };

    let (second_result, ()) = tokio::join!(acquire_as(&store, &second, 1), work);
    let LockAcquisition::RunAlreadyComplete(record) = second_result else {
        panic!("taken from a holder that is alive")
    };
    assert_eq!(record.agent, "a1");
}

#[tokio::test(start_paused = true)]
async fn released_lock_is_acquired_without_waiting() {
    let store = repository().await;
    let (first, second) = (agent(1), agent(2));
    let LockAcquisition::Held(held, _) = acquire_as(&store, &first, 0).await else { panic!() };
    held.release(&etcdr_backup::Error::NoEndpoint).await.unwrap();

    let start = Instant::now();
    let LockAcquisition::Held(..) = acquire_as(&store, &second, 1).await else { panic!() };
    assert!(start.elapsed() < TAKEOVER / 2, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn agent_reacquires_its_own_open_lock_without_waiting() {
    let store = repository().await;
    let first = agent(1);
    let LockAcquisition::Held(held, _) = acquire_as(&store, &first, 0).await else { panic!() };
    drop(held);

    let start = Instant::now();
    let LockAcquisition::Held(..) = acquire_as(&store, &first, 0).await else { panic!() };
    assert!(start.elapsed() < TAKEOVER / 2, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn second_ranked_agent_waits_one_takeover_period() {
    let store = repository().await;
    let second = agent(2);
    let start = Instant::now();
    let LockAcquisition::Held(_, ClaimOutcome::Won) = acquire_as(&store, &second, 1).await else {
        panic!()
    };
    assert!(start.elapsed() >= TAKEOVER, "{:?}", start.elapsed());
}
