//! Tests that supervisors who propose recovery plans at the same time leave one valid plan.

use std::sync::Arc;
use std::time::Duration;

use etcdr_repository::{Location, PublicKey, Repository, SigningKey, sign};
use etcdr_schemas::recovery::{RECOVERY_FORMAT, RecoveryPlan};
use etcdr_schemas::{ClusterId, ClusterName};
use object_store::memory::InMemory;
use object_store::throttle::{ThrottleConfig, ThrottledStore};

use crate::support::{
    AgeKeys, Store, id_at_hour, init_test_repository, test_retry_policy, time_at_hour,
};

const LOST: ClusterId = ClusterId(7);

/// Proposes a plan with `token` after `delay`, over a connection on which each request takes
/// `latency`. Both are in milliseconds. Returns `true` if the plan was the first.
async fn propose(
    store: &Store,
    key: &SigningKey,
    token: &str,
    (delay, latency): (u64, u64),
) -> bool {
    let throttled = Arc::new(ThrottledStore::new(Arc::clone(store), ThrottleConfig::default()));
    let connection: Store = Arc::clone(&throttled) as _;
    let repository =
        Repository::open_on(connection, &Location::memory(), test_retry_policy()).await.unwrap();
    throttled.config_mut(|config| {
        config.wait_get_per_call = Duration::from_millis(latency);
        config.wait_put_per_call = Duration::from_millis(latency);
    });

    let plan = RecoveryPlan {
        format: RECOVERY_FORMAT,
        lost: LOST,
        repository_id: None,
        snapshot: id_at_hour(1),
        token: token.to_owned(),
        bump: 0,
        cluster_id: ClusterId(8),
        members: Vec::new(),
        given_up: Vec::new(),
        planned_at: time_at_hour(1),
    };
    tokio::time::sleep(Duration::from_millis(delay)).await;
    let proposed = repository.propose_recovery(&ClusterName::default(), &plan, Some(key)).await;
    proposed.unwrap_or_else(|error| panic!("{token}, {delay} ms, {latency} ms: {error}"))
}

/// The clock is paused, so the delays and latencies select the order of the requests.
#[tokio::test(start_paused = true)]
async fn concurrent_proposals_leave_the_first_plan_with_its_own_signature() {
    let keys = AgeKeys::new();
    let pair = sign::generate().unwrap();
    let key = SigningKey::parse(&pair.secret_file, "test").unwrap();

    for (delay, latency) in (0..120).step_by(3).flat_map(|ms| [(ms, 1), (ms, 4), (ms, 11)]) {
        let store: Store = Arc::new(InMemory::new());
        let reader = init_test_repository(Arc::clone(&store), &keys).await;
        let reader = reader.with_public_key(PublicKey::parse(&pair.public_file, "test").unwrap());

        let (a, b) = tokio::join!(
            propose(&store, &key, "a", (0, 10)),
            propose(&store, &key, "b", (delay, latency))
        );

        let plan = reader.recovery_plan(&ClusterName::default(), LOST).await;
        let plan = plan.unwrap_or_else(|error| panic!("{delay} ms, {latency} ms: {error}"));
        assert_ne!(a, b, "{delay} ms, {latency} ms");
        assert_eq!(plan.unwrap().token, if a { "a" } else { "b" }, "{delay} ms, {latency} ms");
    }
}
