//! Measures the requests, downloads and lag of three agents (`ETCDR_BENCH_ONLY=standbys`).
//!
//! Three members receive five writes a second, and the agents sign and encrypt their changes into a
//! bucket that is 50 ms away. The writing agent and its member are then frozen, like a host without
//! power. The lag of a write is the time from its acknowledgment until a segment with it is stored.

use std::time::{Duration, Instant};

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::Agent;
use etcdr_tests::gateway::{Gateway, encode_base64};
use etcdr_tests::memory_bucket::{self, LoggedRequest, MemoryBucket};
use etcdr_tests::versions;
use etcdr_tests::workload::Rng;
use serde_json::{Value, json};

use crate::costs::S3_PRICES_USD;

const SECONDS_PER_MONTH: f64 = 30.0 * 86_400.0;
const HOST_FAILURES: usize = 3;

pub(crate) fn run() -> anyhow::Result<Value> {
    let seconds = std::env::var("ETCDR_BENCH_SECONDS").unwrap_or("900".to_owned()).parse()?;
    let duration = Duration::from_secs(seconds);
    Ok(std::thread::scope(|scope| {
        let runs = ["5s", "1s"].map(|interval| scope.spawn(move || measure(interval, duration)));
        runs.map(|run| run.join().unwrap()).into()
    }))
}

fn measure(interval: &str, duration: Duration) -> Value {
    let bucket = MemoryBucket::start();
    let mut backup = BackupFixture::without_repository();
    memory_bucket::URL.clone_into(&mut backup.repository);
    backup.set_env("ETCDR_REPOSITORY", memory_bucket::URL);
    bucket.env().iter().for_each(|(name, value)| backup.set_env(name, value));
    backup
        .run(&["init", "--recipient", &backup.recipient(), "--signing-key=keys/signing.key"])
        .assert_ok();
    bucket.contents().delay = Duration::from_millis(50);

    let cluster = Cluster::new(versions::newest(), 3, backup.path("live").as_ref());
    let mut agents = [0, 1, 2].map(|index| start_agent(&backup, &cluster, index, interval));
    let mut rng = Rng(1);
    write(cluster.endpoint(), Duration::from_secs(40), &mut rng);

    drop((bucket.take_log(), bucket.take_sent_bytes()));
    let writes = write(cluster.endpoint(), duration, &mut rng);
    let gigabytes =
        bucket.take_sent_bytes() as f64 / 1e9 * SECONDS_PER_MONTH / duration.as_secs_f64();
    let price = |request: &LoggedRequest| match request.operation.as_str() {
        "DELETE" | "BATCH" => 0.0,
        "GET" | "HEAD" => S3_PRICES_USD[1] / 1000.0,
        _ => S3_PRICES_USD[0] / 1000.0,
    };
    let dollars = bucket.contents().log.iter().map(price).sum::<f64>() * SECONDS_PER_MONTH
        / duration.as_secs_f64();
    let lags = sorted_lags(&bucket, &writes);
    let lag = lags[(lags.len() - 1) * 99 / 100];

    let mut takeover_lags = Vec::<f64>::new();
    for _ in 0..HOST_FAILURES {
        let writer =
            agents.iter().position(|agent| agent.status()["stream"]["writes"] == true).unwrap();
        let survivor = &cluster.endpoints[(writer + 1) % 3];
        let mut writes = write(survivor, Duration::from_secs(6), &mut rng);
        agents[writer].process().signal("STOP");
        cluster.signal_member(writer, "STOP");
        writes.extend(write(survivor, Duration::from_secs(35), &mut rng));
        takeover_lags.extend(sorted_lags(&bucket, &writes).last());

        cluster.signal_member(writer, "CONT");
        agents[writer].start(&backup);
        write(survivor, Duration::from_secs(25), &mut rng);
    }

    let result = json!({
        "interval": interval, "dollars_a_month": dollars, "downloaded_gb_a_month": gigabytes,
        "lag_p99": lag, "takeover_lags": takeover_lags,
    });
    println!("{result}");
    result
}

fn start_agent(backup: &BackupFixture, cluster: &Cluster, index: usize, interval: &str) -> Agent {
    let name = format!("a{index}");
    let mut agent = Agent::new(backup, &name, &cluster.endpoints[index], "@hourly");
    agent.config["stream"] = json!({ "enabled": true, "interval": interval });
    agent.config["repository"] = json!({
        "url": backup.repository,
        "signing_key": backup.path("keys/signing.key"),
        "public_key": backup.path("keys/signing.pub"),
    });
    agent.config["agent"]["takeover"] = "60s".into();
    agent.config["agent"]["state_dir"] = backup.path(&name).into();
    agent.config.as_object_mut().unwrap().remove("maintenance");
    agent.write_config();
    agent.start(backup);
    agent
}

/// Writes at random intervals, and returns each acknowledged revision with its time.
fn write(endpoint: &str, duration: Duration, rng: &mut Rng) -> Vec<(i64, Instant)> {
    let (gateway, start) = (Gateway::new(endpoint), Instant::now());
    let mut writes = Vec::new();
    while start.elapsed() < duration {
        let key = encode_base64(format!("/k{}", rng.below(50)));
        let response =
            gateway.send("kv/put", &json!({ "key": key, "value": encode_base64(rng.bytes(200)) }));
        let revision = response["header"]["revision"].as_str().and_then(|text| text.parse().ok());
        writes.extend(revision.map(|revision| (revision, Instant::now())));
        std::thread::sleep(Duration::from_millis(rng.below(400) as u64));
    }
    writes
}

/// Waits until the last of `writes` is stored, and returns the lags in seconds.
fn sorted_lags(bucket: &MemoryBucket, writes: &[(i64, Instant)]) -> Vec<f64> {
    let stored_at = |revision: i64| {
        let contents = bucket.contents();
        contents.log.iter().find(|it| it.stored_revision >= Some(revision)).map(|it| it.at)
    };
    let is_stored = || writes.last().is_none_or(|(last, _)| stored_at(*last).is_some());
    etcdr_tests::fleet::wait_until("the last write is archived", is_stored, String::new);

    let lag = |(revision, at): &(i64, Instant)| {
        stored_at(*revision).unwrap().duration_since(*at).as_secs_f64()
    };
    let mut lags: Vec<_> = writes.iter().map(lag).collect();
    lags.sort_by(f64::total_cmp);
    lags
}
