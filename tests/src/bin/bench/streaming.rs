//! Measures continuous backup and point-in-time recovery (`ETCDR_BENCH_ONLY=streaming`).
//!
//! The first phase measures puts at a steady rate with no watcher, with `etcdctl watch` and with an
//! agent. These run in the order A B C C B A, so that drift over time affects them equally. The
//! second phase writes changes as fast as etcd accepts them, and waits until all are archived. The
//! last phase rebuilds the latest recovery point from a snapshot and these changes.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use etcdr_node::{Client, ConnectOptions, EtcdBinary};
use etcdr_tests::etcd::free_port;
use etcdr_tests::fleet::http_get;
use futures_util::{StreamExt as _, stream};
use serde_json::{Value, json};

use crate::harm::{Activity, LatencyRound, measure_put_latency, summarize_rounds};
use crate::measure::{check_goals, median, read_cpu_seconds, read_peak_memory_kib};
use crate::{BenchRepository, Settings, fill_with_used_data, replaying, start_etcd};

/// The number of distinct keys that the changes overwrite.
const KEY_COUNT: u64 = 50_000;
/// The duration of one latency round. A p99 over only a few seconds would be unreliable.
const ROUND_DURATION: Duration = Duration::from_secs(15);
/// The interval at which the agent writes changes to the archive (`stream.interval`).
const ARCHIVE_INTERVAL: Duration = Duration::from_secs(5);
/// The time to wait for the agent to catch up with the cluster.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(1200);

/// The configuration file of an agent, and the addresses in it.
struct AgentConfig {
    path: PathBuf,
    /// The client endpoint of etcd.
    endpoint: String,
    /// The port on which the agent serves metrics.
    port: u16,
}

/// An archiving agent or an `etcdctl watch` process, which is killed when dropped.
pub(crate) struct WatcherProcess(Child);

impl WatcherProcess {
    /// Waits until the cluster's current revision is archived, and returns the number of gaps in
    /// the archive.
    pub(crate) async fn wait_until_archived(
        &mut self,
        settings: &Settings,
        repo: &BenchRepository,
        client: &Client,
    ) -> anyhow::Result<usize> {
        let revision = client.current_revision().await?;
        let start = Instant::now();
        loop {
            let mut status = repo.etcdr(settings);
            let output = status.args(["stream", "status", "--output", "json"]).output()?;
            let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            let last = report["parts"].as_array().and_then(|parts| parts.last()?["last"].as_i64());
            if last.is_some_and(|last| last >= revision.0) {
                return Ok(report["parts"].as_array().map_or(0, |parts| parts.len() - 1));
            }

            ensure!(self.0.try_wait()?.is_none(), "the agent has ended");
            ensure!(start.elapsed() < ARCHIVE_TIMEOUT, "revision {revision} is not archived");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}

impl Drop for WatcherProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Writes at `rate`, and returns the archive's maximum age beyond its interval, in seconds.
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
async fn measure_archive_delay(
    config: &AgentConfig,
    client: &Client,
    rate: f64,
) -> anyhow::Result<f64> {
    let mut puts =
        std::pin::pin!(measure_put_latency(client, rate as u32, Activity::Idle(ROUND_DURATION)));
    let mut max_age = 0f64;
    loop {
        tokio::select! {
            round = &mut puts => {
                println!("at half of that rate: {}", round?);
                return Ok((max_age - ARCHIVE_INTERVAL.as_secs_f64()).max(0.0));
            }
            () = tokio::time::sleep(Duration::from_millis(100)) => {}
        }

        let (_, metrics) = http_get(config.port, "/metrics");
        let age = metrics.lines().find(|line| line.starts_with("etcdr_stream_age_seconds"));
        let age = age.and_then(|line| line.rsplit(' ').next()?.parse().ok());
        max_age = max_age.max(age.unwrap_or(f64::INFINITY));
    }
}

/// Runs the benchmark on a database of `megabytes`.
pub(crate) async fn run(settings: &Settings, megabytes: u64) -> anyhow::Result<Value> {
    let env_or = |name: &str, default: &str| std::env::var(name).unwrap_or(default.to_owned());
    let rate: u32 = env_or("ETCDR_BENCH_PUTS", "200").parse()?;
    let revisions: u64 = env_or("ETCDR_BENCH_REVISIONS", "1000000").parse()?;

    let temp_dir = tempfile::tempdir()?;
    let binary = EtcdBinary::locate(Some(&settings.etcd), None).await?;
    println!("\n== stream: {megabytes} MB and {revisions} changes, etcd {} ==", binary.version());
    let cluster = start_etcd(&binary, &temp_dir.path().join("source")).await?;
    let endpoint = cluster.endpoints().first().context("no endpoint")?.clone();
    let client = Client::connect(&ConnectOptions::new(&endpoint)).await?;
    fill_with_used_data(&endpoint, megabytes).await?;

    // Keep the repository in memory. Its fsyncs on etcd's disk would distort the measurement.
    let shm_dir = Path::new("/dev/shm");
    let store_dir =
        if shm_dir.is_dir() { tempfile::tempdir_in(shm_dir)? } else { tempfile::tempdir()? };
    let repo = BenchRepository::init(settings, store_dir.path())?;
    let config = write_config(store_dir.path(), &endpoint, ARCHIVE_INTERVAL)?;

    let etcd_proc_dir = cluster.pids().first().map(|pid| PathBuf::from(format!("/proc/{pid}")));
    let etcd_proc_dir = etcd_proc_dir.context("no etcd")?;
    let (puts, ratios) =
        measure_watcher_overhead(settings, &repo, &config, &client, (rate, &etcd_proc_dir)).await?;

    let mut agent = start_agent(settings, &repo, &config, &client).await?;
    let gaps_before = agent.wait_until_archived(settings, &repo, &client).await?;
    let start = Instant::now();
    put_changes(&client, revisions).await?;
    let write_seconds = start.elapsed().as_secs_f64();
    let gaps =
        agent.wait_until_archived(settings, &repo, &client).await?.saturating_sub(gaps_before);
    let catch_up_seconds = start.elapsed().as_secs_f64() - write_seconds;

    let agent_proc_dir = PathBuf::from(format!("/proc/{}", agent.0.id()));
    let cpu_seconds = read_cpu_seconds(&agent_proc_dir);
    let peak_kib = read_peak_memory_kib(&agent_proc_dir);
    println!("{revisions} changes in {write_seconds:.1} s, agent's cpu {cpu_seconds:?} s");
    let peak_mb = peak_kib.map_or(f64::NAN, |kib| kib as f64 * 1024.0 / 1e6);
    let archive_goals = check_goals(&[
        ("seconds behind at the end", catch_up_seconds, "<= 5"),
        ("agent's MB", peak_mb, "<= 128"),
        ("gaps", gaps as f64, "< 1"),
    ]);

    let delay_at_half_rate =
        measure_archive_delay(&config, &client, revisions as f64 / write_seconds / 2.0).await?;
    println!("{:<28} {delay_at_half_rate:>8.2} s   wanted <= 1", "written late at most");

    drop(agent);
    drop(cluster);
    let replaying = replaying::run(settings, &repo, temp_dir.path(), revisions).await?;
    Ok(json!({
        "megabytes": megabytes,
        "revisions": revisions,
        "puts_a_second": rate,
        "puts": puts,
        "ratios": ratios,
        "archive": archive_goals,
        "written_seconds": write_seconds,
        "archived_later_seconds": catch_up_seconds,
        "late_at_half_of_the_rate_seconds": delay_at_half_rate,
        "agent_cpu_seconds": cpu_seconds,
        "agent_peak_kib": peak_kib,
        "replaying": replaying,
    }))
}

/// The process that watches etcd while put latency is measured.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Watcher {
    None,
    /// `etcdctl watch` on all keys, which shows the cost to etcd of any such watcher.
    Etcdctl,
    Agent,
}

const WATCHERS: [(Watcher, &str); 3] =
    [(Watcher::None, "nothing"), (Watcher::Etcdctl, "watched"), (Watcher::Agent, "archived")];

/// Measures puts at a steady rate with each watcher. Returns the latencies, and the ratios of
/// latency and etcd's CPU time to those without a watcher.
async fn measure_watcher_overhead(
    settings: &Settings,
    repo: &BenchRepository,
    config: &AgentConfig,
    client: &Client,
    (rate, etcd_proc_dir): (u32, &Path),
) -> anyhow::Result<(Value, Value)> {
    let mut rounds: [Vec<RoundWithCpu>; 3] = Default::default();
    for round in 0..settings.rounds {
        for index in if round % 2 == 0 { [0, 1, 2] } else { [2, 1, 0] } {
            let (watcher, name) = WATCHERS[index];
            let process = match watcher {
                Watcher::None => None,
                Watcher::Etcdctl => Some(start_etcdctl_watch(settings, config)?),
                Watcher::Agent => Some(start_agent(settings, repo, config, client).await?),
            };

            let cpu_before = read_cpu_seconds(etcd_proc_dir).context("no processor time")?;
            let round = measure_put_latency(client, rate, Activity::Idle(ROUND_DURATION)).await?;
            let cpu_seconds =
                read_cpu_seconds(etcd_proc_dir).context("no processor time")? - cpu_before;
            drop(process);
            println!("{name:<14} {round}");
            rounds[index].push((round, cpu_seconds));
        }
    }

    let [baseline, watched, archived] = &rounds;
    let p99 = |(round, _): &RoundWithCpu| round.quantile(990);
    let overhead = [
        ("p99 of puts", ratio_spread(baseline, archived, p99), "<= 1.25"),
        ("p99 beside etcdctl watch", ratio_spread(baseline, watched, p99), "-"),
        ("etcd's cpu a put", ratio_spread(baseline, archived, cpu_per_put), "<= 1.05"),
        ("the same beside etcdctl watch", ratio_spread(baseline, watched, cpu_per_put), "-"),
    ];
    for (name, [min, median, max], goal) in &overhead {
        println!("{name:<30} {median:>6.2}     ({min:.2} to {max:.2})  wanted {goal}");
    }

    let overhead = overhead.map(|(name, [min, median, max], goal)| {
        json!({ "name": name, "ratio": median, "from": min, "to": max, "wanted": goal })
    });
    let puts = WATCHERS.iter().zip(rounds).map(|((_, name), rounds)| {
        let rounds: Vec<_> = rounds.into_iter().map(|(round, _)| round).collect();
        ((*name).to_owned(), summarize_rounds(&rounds))
    });
    Ok((puts.collect::<serde_json::Map<_, _>>().into(), json!(overhead)))
}

/// A round of puts, and the CPU seconds that etcd used during it.
type RoundWithCpu = (LatencyRound, f64);

#[allow(clippy::cast_precision_loss)]
fn cpu_per_put((round, cpu_seconds): &RoundWithCpu) -> f64 {
    cpu_seconds / round.put_count() as f64
}

/// Returns the minimum, median and maximum ratio of `metric` to its baseline, compared by round.
fn ratio_spread(
    baseline: &[RoundWithCpu],
    watched: &[RoundWithCpu],
    metric: impl Fn(&RoundWithCpu) -> f64,
) -> [f64; 3] {
    let pairs = baseline.iter().zip(watched);
    let ratios: Vec<_> = pairs.map(|(base, watched)| metric(watched) / metric(base)).collect();

    let min = ratios.iter().copied().fold(f64::INFINITY, f64::min);
    let max = ratios.iter().copied().fold(0.0, f64::max);
    [min, median(ratios), max]
}

/// Returns the size of each written value in bytes (`ETCDR_BENCH_VALUE`).
pub(crate) fn value_size() -> anyhow::Result<usize> {
    let configured = std::env::var("ETCDR_BENCH_VALUE");
    Ok(configured.map_or(Ok(400), |size| size.parse())?)
}

/// Sends `count` puts, several at a time, that cycle through a fixed set of keys.
pub(crate) async fn put_changes(client: &Client, count: u64) -> anyhow::Result<()> {
    let writer = client.writer();
    let size = value_size()?;

    let put =
        |number: u64| writer.put(format!("/stream/{:06}", number % KEY_COUNT), vec![b'v'; size], 0);
    let mut puts = stream::iter(0..count).map(put).buffer_unordered(64);
    while let Some(result) = puts.next().await {
        result?;
    }
    Ok(())
}

fn write_config(dir: &Path, endpoint: &str, interval: Duration) -> anyhow::Result<AgentConfig> {
    let port = free_port();
    let config = json!({
        "etcd": { "endpoint": endpoint },
        "repository": { "url": format!("file://{}", dir.join("repository").display()) },
        "agent": {
            "name": "bench",
            "http": format!("127.0.0.1:{port}"),
            "admin": { "listen": format!("unix://{}", dir.join("agent.sock").display()) },
        },
        "stream": { "enabled": true, "interval": format!("{}s", interval.as_secs()) },
        // The default schedule would take a daily snapshot, starting immediately.
        "schedules": [],
    });
    let path = dir.join("agent.yaml");
    std::fs::write(&path, config.to_string())?;
    Ok(AgentConfig { path, endpoint: endpoint.to_owned(), port })
}

/// Starts `etcdctl watch` on all keys.
fn start_etcdctl_watch(
    settings: &Settings,
    config: &AgentConfig,
) -> anyhow::Result<WatcherProcess> {
    let mut command = Command::new(settings.tool("etcdctl"));
    command.args(["--endpoints", &config.endpoint, "watch", "--prefix", ""]);
    Ok(WatcherProcess(command.stdout(Stdio::null()).stderr(Stdio::inherit()).spawn()?))
}

/// Writes `count` changes while an agent runs, and stops the agent once it has archived them.
pub(crate) async fn archive_changes(
    settings: &Settings,
    repo: &BenchRepository,
    (endpoint, client): (&str, &Client),
    count: u64,
) -> anyhow::Result<()> {
    let mut agent = start_archiving(settings, repo, (endpoint, client)).await?;
    put_changes(client, count).await?;
    agent.wait_until_archived(settings, repo, client).await.map(drop)
}

/// Starts an agent that uploads every second, for benchmarks that only need its archive.
pub(crate) async fn start_archiving(
    settings: &Settings,
    repo: &BenchRepository,
    (endpoint, client): (&str, &Client),
) -> anyhow::Result<WatcherProcess> {
    let config = write_config(&repo.dir, endpoint, Duration::from_secs(1))?;
    start_agent(settings, repo, &config, client).await
}

/// Starts an agent, and waits until it has archived the current revision.
async fn start_agent(
    settings: &Settings,
    repo: &BenchRepository,
    config: &AgentConfig,
    client: &Client,
) -> anyhow::Result<WatcherProcess> {
    let mut command = Command::new(&settings.etcdr);
    command.arg("agent").arg("--config").arg(&config.path).env("HOME", &repo.dir);
    let mut agent = WatcherProcess(command.stdout(Stdio::null()).stderr(Stdio::inherit()).spawn()?);
    client.writer().put("/stream/begin", "", 0).await?;
    agent.wait_until_archived(settings, repo, client).await?;
    Ok(agent)
}
