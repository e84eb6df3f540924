//! The change archive under a continuous write load. Set `ETCDR_TEST_ROUNDS=60` to run each looping
//! test for an hour.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use etcdr_node::{Client, ConnectOptions};
use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::scan::hash_kv_before_bump;
use etcdr_schemas::Revision;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::{Cluster, ClusterSettings};
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::s3::S3Server;
use etcdr_tests::trees::remove_tree;
use etcdr_tests::wording::wording;
use etcdr_tests::workload::{Churn, Rng};
use etcdr_tests::{rounds, versions};
use tokio::runtime::Runtime;

use super::{archiving_agent, durable_revision, restore_exact, wait_for_archive};
use crate::reported_hash_kv;

/// The time between two changes, which matches the write rate of 300 Kubernetes nodes.
const CHANGE_INTERVAL: Duration = Duration::from_millis(24);
/// The number of rounds between two compactions.
const ROUNDS_PER_COMPACTION: usize = 5;
/// The number of recent revisions that a compaction keeps.
const RETAINED_REVISIONS: i64 = 5000;
/// The limit on the growth of the agent's memory after the first quarter of the test.
const MAX_MEMORY_GROWTH_BYTES: u64 = 12 << 20;

/// Returns the length of a round: a minute if `ETCDR_TEST_ROUNDS` is set, and otherwise 10 seconds.
fn round_duration() -> Duration {
    Duration::from_secs(if rounds(0) > 0 { 60 } else { 10 })
}

/// The HashKV and compact revision that a cluster reported for each sampled revision.
type HashesByRevision = BTreeMap<i64, (u64, i64)>;

/// Samples the cluster's HashKV twice a second for `duration`, from the first member that responds.
fn sample_hashes(cluster: &Cluster, duration: Duration) -> HashesByRevision {
    let mut hashes = HashesByRevision::new();
    let started = Instant::now();
    while started.elapsed() < duration {
        hashes
            .extend(cluster.endpoints.iter().find_map(|endpoint| current_hash(cluster, endpoint)));
        std::thread::sleep(Duration::from_millis(500));
    }
    hashes
}

/// Returns a member's current revision and its HashKV, or `None` if the member does not respond.
fn current_hash(cluster: &Cluster, endpoint: &str) -> Option<(i64, (u64, i64))> {
    let query = |args: &[&str]| {
        let flags = ["--command-timeout=2s", "--dial-timeout=1s", "-w", "json"];
        let output = cluster.ctl_at(endpoint, &[&flags, args].concat());
        (output.code == 0).then(|| output.json())
    };
    let revision = query(&["get", "no-such-key"])?["header"]["revision"].as_i64()?;
    let response = query(&["endpoint", "hashkv", "--rev", &revision.to_string()])?;
    let kv = &response[0]["HashKV"];
    Some((revision, (kv["hash"].as_u64()?, kv["compact_revision"].as_i64().unwrap_or(0))))
}

/// Stops an agent, a member or the storage backend for the first fifth of a round. Returns the
/// HashKV values that were sampled throughout the round.
fn run_outage_round(
    number: usize,
    cluster: &mut Cluster,
    agents: &mut [Agent],
    s3: &mut S3Server,
    backup: &BackupFixture,
) -> HashesByRevision {
    let duration = round_duration();
    let index = number / 3 % agents.len();
    match number % 3 {
        0 => agents[index].kill(),
        1 => cluster.kill_member(index),
        _ => s3.stop(),
    }
    let mut hashes = sample_hashes(cluster, duration / 5);

    match number % 3 {
        0 => agents[index].start(backup),
        1 => cluster.start_member(index),
        _ => s3.restart(),
    }

    if number % ROUNDS_PER_COMPACTION == ROUNDS_PER_COMPACTION - 1 {
        let revision = (cluster.revision() - RETAINED_REVISIONS).max(2).to_string();
        cluster.ctl(&["compaction", &revision]);
    }
    hashes.extend(sample_hashes(cluster, duration * 4 / 5));
    hashes
}

#[test]
#[ignore = "extended: randomized loop"]
fn every_revision_survives_outages_under_load() {
    let mut s3 = S3Server::start();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let mut cluster = Cluster::new(versions::newest(), 3, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    backup.use_cluster(&cluster);

    let start_agent = |(number, endpoint): (usize, &String)| {
        let name = format!("a{number}");
        let mut agent = archiving_agent(&backup, &name, endpoint).with_short_takeover();
        agent.config["agent"]["state_dir"] = backup.path(&format!("{name}.state")).into();
        agent.write_config();
        agent.start(&backup);
        agent
    };
    let mut agents: Vec<_> = cluster.endpoints.iter().enumerate().map(start_agent).collect();
    let logs = |agents: &[Agent]| agents.iter().map(Agent::log).collect::<String>();
    let is_archiving =
        |agents: &[Agent]| agents.iter().any(|agent| durable_revision(agent).is_some());
    wait_until("a history", || is_archiving(&agents), || logs(&agents));

    let churn = Churn::start(&cluster.endpoints, CHANGE_INTERVAL);
    let mut hashes = HashesByRevision::new();
    let round_count = rounds(3);
    for number in 0..round_count {
        hashes.extend(run_outage_round(number, &mut cluster, &mut agents, &mut s3, &backup));
    }
    drop(churn);
    wait_for_archive(&cluster, &agents);

    // The agents probed the storage concurrently. None may mistake another's probe for a fault.
    assert!(!logs(&agents).contains(wording("log.conditional-writes-lost")), "{}", logs(&agents));

    let all_hashes: Vec<_> = hashes.into_iter().collect();
    let mut rng = Rng(3);
    let sample: Vec<_> =
        (0..(round_count * 4).min(200)).map(|_| all_hashes[rng.below(all_hashes.len())]).collect();
    eprintln!(
        "{} of {} revisions are restored, up to {}",
        sample.len(),
        all_hashes.len(),
        cluster.revision()
    );

    let next_index = AtomicUsize::new(0);
    let exact_matches = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while let Some((revision, live_hash)) =
                    sample.get(next_index.fetch_add(1, Ordering::Relaxed))
                {
                    if assert_restored_hash(&backup, *revision, *live_hash) {
                        exact_matches.fetch_add(1, Ordering::Relaxed);
                    }
                }
            });
        }
    });

    let exact_matches = exact_matches.into_inner();
    eprintln!("all have the hash that the cluster said, {exact_matches} of them as they are");
    let min_exact_matches =
        if round_count < ROUNDS_PER_COMPACTION { sample.len() } else { sample.len() * 9 / 10 };
    assert!(exact_matches >= min_exact_matches, "{exact_matches} of {}", sample.len());
}

/// Restores `revision`, and checks it against the HashKV that the cluster reported. Returns `true`
/// if the compact revisions were equal, so that the hashes could be compared directly.
fn assert_restored_hash(backup: &BackupFixture, revision: i64, live_hash: (u64, i64)) -> bool {
    let target_name = format!("{revision}-{:?}", std::thread::current().id());
    let receipt = restore_exact(backup, &format!("@r{revision}"), &target_name);
    let (hash, compacted) = reported_hash_kv(&receipt);

    // Agents detect a compaction a few seconds late. Until then, a restore has more history than
    // the cluster had, so its hash is computed as if it were compacted.
    assert!(compacted <= live_hash.1, "at {revision}: {compacted}, {live_hash:?}");
    let dir = backup.path(&format!("restored/{target_name}"));
    let is_exact = compacted == live_hash.1;
    if is_exact {
        assert_eq!(hash, live_hash.0, "at {revision}");
    } else {
        let compacted_hash = hash_after_compaction(&dir, revision, live_hash.1);
        assert_eq!(
            compacted_hash, live_hash.0,
            "at {revision}, compacted {compacted}, {live_hash:?}"
        );
    }

    remove_tree(dir).unwrap();
    is_exact
}

/// Returns the HashKV that a freshly restored data directory would have after a compaction.
fn hash_after_compaction(dir: &str, revision: i64, compacted: i64) -> u64 {
    let db = LocalFile::open(Path::new(dir).join("member/snap/db").as_path()).unwrap();
    let result = hash_kv_before_bump(&Db::open(db).unwrap(), Revision(revision), compacted, 1);
    result.unwrap().hash.into()
}

/// Returns the age of the newest archived point in time, from the agent's metrics.
fn archive_age_seconds(agent: &Agent) -> Option<f64> {
    let text = agent.http_get("/metrics").1;
    let line = text.lines().find(|line| line.starts_with("etcdr_stream_age_seconds"))?;
    line.rsplit(' ').next()?.parse().ok()
}

/// The size limit of a watch response (see docs/format.md). A larger change reaches the repository
/// through a snapshot instead.
const MAX_WATCH_RESPONSE_BYTES: usize = 64 << 20;

#[test]
#[ignore = "extended: slow"]
fn very_large_keys_values_and_transactions_are_restored() {
    let mut backup = BackupFixture::new();
    let server_args = ["--max-request-bytes=100000000", super::LONG_REQUEST_TIMEOUT];
    let server_args = server_args.map(str::to_owned).to_vec();
    let extra = ClusterSettings { server_args, ..ClusterSettings::default() };
    let dir = PathBuf::from(backup.path("live"));
    let cluster = Cluster::with_settings(versions::newest(), 1, &dir, extra);
    cluster.ctl(&["put", "/a", "1"]);
    backup.use_cluster(&cluster);
    let mut agents = [archiving_agent(&backup, "one", cluster.endpoint())];
    agents[0].start(&backup);
    wait_until("a history", || durable_revision(&agents[0]).is_some(), || agents[0].log());

    let runtime = Runtime::new().unwrap();
    let mut rng = Rng(5);
    let mut options = ConnectOptions::new(cluster.endpoint());
    options.command_timeout = Duration::from_secs(60);
    let client = runtime.block_on(Client::connect(&options)).unwrap();
    let mut bytes = |size: usize| Bytes::from(rng.bytes(size));
    let mut cases = Vec::new();
    for (name, pairs) in [
        ("a small one", vec![("/a".into(), bytes(3 << 20))]),
        ("after it, a larger one", vec![("/b".into(), bytes(15 << 20))]),
        ("a value of 16 MiB", vec![("/c".into(), bytes(16 << 20))]),
        ("a large key", vec![(bytes(17 << 20), bytes(1))]),
        (
            "a large transaction",
            (0..30).map(|n| (format!("/t/{n}").into(), bytes(1 << 20))).collect(),
        ),
        (
            "more than one answer may have",
            vec![("/d".into(), bytes(MAX_WATCH_RESPONSE_BYTES + (1 << 20)))],
        ),
        ("a small one after it", vec![("/a".into(), bytes(3))]),
    ] {
        let revision = runtime.block_on(client.writer().txn_put(pairs, 0)).unwrap().0;
        cases.push((name, revision, cluster.hash_kv(revision)[0]));
    }
    runtime.block_on(client.writer().delete_range("\0", "\0")).unwrap();
    let last = wait_for_archive(&cluster, &agents);
    cases.push(("all deleted", last, cluster.hash_kv(last)[0]));

    for (name, revision, live_hash) in &cases {
        let receipt = restore_exact(&backup, &format!("@r{revision}"), &revision.to_string());
        assert_eq!(reported_hash_kv(&receipt), *live_hash, "{name}");
        remove_tree(backup.path(&format!("restored/{revision}"))).unwrap();
    }
    backup.run(&["verify", "--stream", "--level", "semantic"]).assert_ok();
}

mod timing {
    use super::*;

    #[test]
    #[ignore = "extended: randomized loop"]
    fn agent_memory_and_archive_lag_stay_bounded_under_load() {
        let mut backup = BackupFixture::new();
        let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
        cluster.put("/a", "1");
        backup.use_cluster(&cluster);
        let mut agent = archiving_agent(&backup, "one", cluster.endpoint());
        agent.config["stream"] = serde_json::json!({ "enabled": true });
        agent.write_config();
        agent.start(&backup);
        wait_until("a history", || durable_revision(&agent).is_some(), || agent.log());

        // A short run uses a higher write rate, so that a change is nearly always in flight when
        // the agent checks the cluster. An hour-long run hits that case at the normal rate too.
        let is_full_run = rounds(0) > 0;
        let churn = Churn::start(
            &cluster.endpoints,
            if is_full_run { CHANGE_INTERVAL } else { CHANGE_INTERVAL / 12 },
        );
        let duration = round_duration() * u32::try_from(rounds(2)).unwrap();
        let mut ages = Vec::new();
        let mut early_memory = None;
        let started = Instant::now();
        while started.elapsed() < duration {
            std::thread::sleep(Duration::from_secs(1));
            ages.push(archive_age_seconds(&agent).expect("an age"));
            if started.elapsed() > duration / 4 {
                early_memory.get_or_insert_with(|| agent.resident_bytes());
            }
        }
        drop(churn);

        ages.sort_by(f64::total_cmp);
        let [median_age, p99_age] =
            [500, 990].map(|permille| ages[(ages.len() - 1) * permille / 1000]);
        let early_memory = early_memory.expect("it was long enough");
        let late_memory = agent.resident_bytes();
        eprintln!("behind by {median_age:.1} s, and {p99_age:.1} s at most in 99 of 100 seconds");
        eprintln!(
            "memory: {early_memory} B after a quarter of {duration:?}, {late_memory} B at the end"
        );
        assert!(
            late_memory < early_memory + MAX_MEMORY_GROWTH_BYTES,
            "{early_memory} bytes have become {late_memory}"
        );
        // In a short run, the slowest samples mostly reflect the load on the host, so the median
        // is used.
        let (behind, limit) = if is_full_run { (p99_age, 10.0) } else { (median_age, 7.0) };
        assert!(behind <= limit, "{behind} s behind, with an interval of 5 s");
    }
}
