//! Measures how a save affects the latency of concurrent writes (`ETCDR_BENCH_ONLY=harm`).
//!
//! An open-loop client puts 1 KiB values at a steady rate. Latency is measured from the scheduled
//! start of each put, so that a stalled server cannot hide the puts that it delayed (coordinated
//! omission). Each round covers all scenarios: no backup, etcdctl, etcdr, etcdr with a rate limit,
//! and a drill on the same host. The medians over all rounds are compared.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use etcdr_node::{Client, ConnectOptions, EtcdBinary};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};

use crate::measure::measure;
use crate::{BenchRepository, Settings, fill_with_used_data, start_etcd};

const VALUE_BYTES: usize = 1 << 10;
/// The number of distinct keys that the puts are spread over.
const KEY_COUNT: u64 = 10_000;
/// The duration of a round in which no command runs.
const BASELINE_DURATION: Duration = Duration::from_secs(5);

/// The scenario names in the report. The drill restores a snapshot from the preceding saves.
const SCENARIOS: [&str; 5] = ["nothing", "etcdctl", "etcdr", "etcdr_limited", "etcdr_drill"];

/// Runs the benchmark on a database of `megabytes`.
pub(crate) async fn run(settings: &Settings, megabytes: u64) -> anyhow::Result<Value> {
    let env_or = |name: &str, default: &str| std::env::var(name).unwrap_or(default.to_owned());
    let rate: u32 = env_or("ETCDR_BENCH_PUTS", "200").parse()?;
    let rate_limit = env_or("ETCDR_BENCH_RATE_LIMIT", "50MiB");

    let temp_dir = tempfile::tempdir()?;
    let binary = EtcdBinary::locate(Some(&settings.etcd), None).await?;
    println!("\n== harm: {megabytes} MB, {rate} puts a second, etcd {} ==", binary.version());
    let cluster = start_etcd(&binary, &temp_dir.path().join("source")).await?;
    let endpoint = cluster.endpoints().first().context("no endpoint")?.clone();
    let client = Client::connect(&ConnectOptions::new(&endpoint)).await?;
    fill_with_used_data(&endpoint, megabytes).await?;
    let repo = BenchRepository::init(settings, temp_dir.path())?;

    let mut rounds: [Vec<LatencyRound>; 5] = Default::default();
    for _ in 0..settings.rounds {
        for (name, rounds) in SCENARIOS.iter().zip(&mut rounds) {
            let command = scenario_command(name, settings, &repo, &endpoint, &rate_limit);
            let activity = command.map_or(Activity::Idle(BASELINE_DURATION), Activity::Command);
            let round = measure_put_latency(&client, rate, activity).await?;
            println!("{name:<14} {round}");
            rounds.push(round);
        }
    }

    let report = SCENARIOS
        .iter()
        .zip(&rounds)
        .map(|(name, rounds)| ((*name).to_owned(), summarize_rounds(rounds)));
    Ok(json!({
        "megabytes": megabytes,
        "puts_a_second": rate,
        "rate_limit": rate_limit,
        "contestants": report.collect::<serde_json::Map<_, _>>(),
    }))
}

/// Returns the command that runs during the puts in the scenario `name`, or `None` for the
/// baseline.
fn scenario_command(
    name: &str,
    settings: &Settings,
    repo: &BenchRepository,
    endpoint: &str,
    rate_limit: &str,
) -> Option<Command> {
    let save = ["snapshot", "save", "--endpoints", endpoint];
    match name {
        "etcdctl" => {
            let mut command = Command::new(settings.tool("etcdctl"));
            let flags = ["--endpoints", endpoint, "--command-timeout", "600s", "snapshot", "save"];
            command.args(flags).arg(repo.dir.join("plain.db"));
            Some(command)
        }
        "etcdr" => {
            let mut command = repo.etcdr(settings);
            command.args(save);
            Some(command)
        }
        "etcdr_limited" => {
            let mut command = repo.etcdr(settings);
            command.args(save).args(["--rate-limit", rate_limit]);
            Some(command)
        }
        "etcdr_drill" => {
            let mut command = repo.etcdr(settings);
            command.args(["drill", "latest", "--sandbox"]).arg(&repo.dir);
            command.env("ETCD_BIN_DIR", &settings.etcd);
            Some(command)
        }
        _ => None,
    }
}

/// The put latencies measured in one round.
pub(crate) struct LatencyRound {
    /// The latency of each successful put, in ascending order.
    latencies_ms: Vec<f64>,
    /// The number of puts that failed.
    failed: u64,
    /// The duration of the round.
    seconds: f64,
}

impl LatencyRound {
    /// Returns the number of successful puts.
    pub(crate) const fn put_count(&self) -> usize {
        self.latencies_ms.len()
    }

    /// Returns the latency in milliseconds at a quantile given in thousandths, such as 990 for p99.
    pub(crate) fn quantile(&self, permille: usize) -> f64 {
        let index = self.latencies_ms.len().saturating_sub(1) * permille / 1000;
        self.latencies_ms.get(index).copied().unwrap_or(f64::NAN)
    }
}

impl std::fmt::Display for LatencyRound {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [p50, p99, max] = [500, 990, 1000].map(|permille| self.quantile(permille));
        write!(
            f,
            "p50 {p50:>7.2} ms  p99 {p99:>8.2} ms  max {max:>8.2} ms  {} puts, {} failed, {:.1} s",
            self.latencies_ms.len(),
            self.failed,
            self.seconds
        )
    }
}

/// Returns the median latencies and the total put counts of all rounds, as JSON.
pub(crate) fn summarize_rounds(rounds: &[LatencyRound]) -> Value {
    let median = |metric: &dyn Fn(&LatencyRound) -> f64| {
        let mut values: Vec<_> = rounds.iter().map(metric).collect();
        values.sort_by(f64::total_cmp);
        values.get(values.len() / 2).copied()
    };
    json!({
        "p50_ms": median(&|round| round.quantile(500)),
        "p99_ms": median(&|round| round.quantile(990)),
        "max_ms": median(&|round| round.quantile(1000)),
        "seconds": median(&|round| round.seconds),
        "puts": rounds.iter().map(|round| round.latencies_ms.len()).sum::<usize>(),
        "failed": rounds.iter().map(|round| round.failed).sum::<u64>(),
    })
}

/// The activity during which put latency is measured.
pub(crate) enum Activity {
    /// Runs a command and measures until it exits.
    Command(Command),
    /// Runs no command and measures for this duration.
    Idle(Duration),
}

/// Measures the latency of `rate` puts per second during `activity`. The puts stop when the
/// activity ends, because later ones would dilute its effect.
pub(crate) async fn measure_put_latency(
    client: &Client,
    rate: u32,
    activity: Activity,
) -> anyhow::Result<LatencyRound> {
    let stop = Arc::new(AtomicBool::new(false));
    let puts = tokio::spawn(put_at_steady_rate(client.clone(), rate, Arc::clone(&stop)));
    let start = Instant::now();
    match activity {
        Activity::Command(mut command) => {
            tokio::task::spawn_blocking(move || measure(&mut command)).await??;
        }
        Activity::Idle(duration) => tokio::time::sleep(duration).await,
    }

    let seconds = start.elapsed().as_secs_f64();
    stop.store(true, Ordering::Relaxed);
    let (mut latencies_ms, failed) = puts.await?;
    latencies_ms.sort_by(f64::total_cmp);
    Ok(LatencyRound { latencies_ms, failed, seconds })
}

/// Sends `rate` puts per second until `stop` is set. Returns the latencies in milliseconds and the
/// number of failures.
async fn put_at_steady_rate(client: Client, rate: u32, stop: Arc<AtomicBool>) -> (Vec<f64>, u64) {
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / rate.max(1));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);

    let mut in_flight = JoinSet::new();
    let mut latencies_ms = Vec::new();
    let mut failed = 0;
    let mut number = 0u64;
    let mut record_result = |result: Result<Option<f64>, _>| match result {
        Ok(Some(latency)) => latencies_ms.push(latency),
        _ => failed += 1,
    };

    while !stop.load(Ordering::Relaxed) {
        let scheduled_at = ticks.tick().await;
        let client = client.clone();
        let key = format!("/harm/{:05}", number % KEY_COUNT);
        number += 1;
        in_flight.spawn(async move {
            client.writer().put(key, vec![b'v'; VALUE_BYTES], 0).await.ok()?;
            Some(scheduled_at.elapsed().as_secs_f64() * 1000.0)
        });
        while let Some(result) = in_flight.try_join_next() {
            record_result(result);
        }
    }

    while let Some(result) = in_flight.join_next().await {
        record_result(result);
    }
    (latencies_ms, failed)
}
