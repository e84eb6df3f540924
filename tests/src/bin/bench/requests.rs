//! Counts the storage requests of common operations (`ETCDR_BENCH_ONLY=requests`).
//!
//! The operations are a save, a scheduled run of an agent, a restore and an audit. To compare with
//! another build, set `ETCDR_BENCH_BINARY`.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use etcdr_node::{Client, ConnectOptions, EtcdBinary};
use etcdr_tests::backup::files_under;
use serde_json::{Value, json};

use crate::costs::CountingBucket;
use crate::{Settings, pods, start_etcd};

/// The number of scheduled runs over which an agent's requests are averaged.
const SCHEDULED_RUNS: u32 = 5;
/// The time allowed for one scheduled run to start and finish.
const SCHEDULED_RUN_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn run(settings: &Settings) -> anyhow::Result<Value> {
    let temp_dir = tempfile::tempdir()?;
    let dir = temp_dir.path();
    let binary = EtcdBinary::locate(Some(&settings.etcd), None).await?;
    let cluster = start_etcd(&binary, &dir.join("source")).await?;
    let endpoint = cluster.endpoints().first().context("no endpoint")?.clone();
    let client = Client::connect(&ConnectOptions::new(&endpoint)).await?;
    for number in 0..500 {
        let (key, value) = pods::pod(number);
        client.writer().put(key, value, 0).await?;
    }

    let bucket = CountingBucket::start();
    let config_path = dir.join("etcdr.yaml");
    let config = json!({
        "etcd": { "endpoint": endpoint },
        "repository": { "url": bucket.server.url() },
        "schedules": [{ "name": "often", "cron": "@every 10s" }],
        "agent": { "http": "", "admin": { "listen": "" } },
    });
    std::fs::write(&config_path, config.to_string())?;

    let command = |args: &[&str]| {
        let mut command = Command::new(&settings.etcdr);
        command.args(args).arg("--config").arg(&config_path).env("HOME", dir).stdout(Stdio::null());
        command.envs(bucket.server.env(&bucket.server.address));
        command
    };
    let count_requests = |args: &[&str]| -> anyhow::Result<[u64; 2]> {
        let before = bucket.requests();
        // Exit code 3 means success with warnings.
        let status = command(args).status()?;
        ensure!(matches!(status.code(), Some(0 | 3)), "etcdr {} failed", args.join(" "));
        let after = bucket.requests();
        Ok([after[0] - before[0], after[1] - before[1]])
    };

    count_requests(&["init", "--no-encryption"])?;
    count_requests(&["snapshot", "save"])?;
    let mut results = vec![("save", count_requests(&["snapshot", "save"])?)];
    let target = dir.join("target").display().to_string();
    results.push((
        "restore",
        count_requests(&["restore", "latest", "--name", "m", "--data-dir", &target])?,
    ));
    results.push(("audit", count_requests(&["audit"])?));

    let mut agent = command(&["agent"]).spawn()?;
    let per_run = average_requests_per_run(&bucket, &bucket.server.bucket_dir());
    agent.kill()?;
    agent.wait()?;
    results.push(("tick", per_run?));

    for (operation, [writes, reads]) in &results {
        println!("{operation:>8}: {writes} writes and lists, {reads} reads");
    }
    let entries = results.iter().map(|(operation, [writes, reads])| {
        ((*operation).to_owned(), json!({ "writes_and_lists": writes, "reads": reads }))
    });
    Ok(Value::Object(entries.collect()))
}

/// Returns the agent's average writes and reads from one snapshot to the next, including the
/// requests of its monitors.
fn average_requests_per_run(
    bucket: &CountingBucket,
    bucket_dir: &Path,
) -> anyhow::Result<[u64; 2]> {
    let snapshot_count = || {
        let is_manifest = |key: &&String| key.contains("/manifests/") && key.ends_with(".json");
        files_under(bucket_dir).iter().filter(is_manifest).count()
    };
    let wait_for = |count: usize| -> anyhow::Result<[u64; 2]> {
        let start = Instant::now();
        while snapshot_count() < count {
            ensure!(
                start.elapsed() < SCHEDULED_RUN_TIMEOUT * SCHEDULED_RUNS,
                "the agent takes no snapshot"
            );
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(bucket.requests())
    };

    let first = snapshot_count() + 2;
    let before = wait_for(first)?;
    let after = wait_for(first + SCHEDULED_RUNS as usize)?;
    Ok([0, 1].map(|index| (after[index] - before[index]) / u64::from(SCHEDULED_RUNS)))
}
