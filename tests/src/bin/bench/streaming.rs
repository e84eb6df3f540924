//! `ETCDR_BENCH_ONLY=streaming`: what it costs to archive every change, and to build a moment.
//!
//! First, puts at a steady rate with nothing, with `etcdctl watch`, and with an agent, in the order
//! A B C C B A, so that what grows with time counts for all. Then as many changes as etcd takes,
//! until all are archived; and the newest moment, built from a snapshot and these changes.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use etcdr_node::{Client, ConnectOptions, EtcdBinary};
use etcdr_tests::etcd::free_port;
use etcdr_tests::fleet::get;
use futures_util::{StreamExt as _, stream};
use serde_json::{Value, json};

use crate::harm::{Beside, Round, contest, json as figures};
use crate::measure::{goals, high_water, median, processor};
use crate::{Keys, Settings, fill, replaying, start};

/// Keys that are written again and again.
const KEYS: u64 = 50_000;
/// How long puts are timed at once: 99 of 100 say little of a few seconds.
const TIMED: Duration = Duration::from_secs(15);
/// How often changes are written.
const INTERVAL: Duration = Duration::from_secs(5);
/// Longest wait for an agent.
const PATIENCE: Duration = Duration::from_secs(300);

/// The configuration of an agent.
struct Config {
    path: PathBuf,
    /// Where etcd listens.
    endpoint: String,
    /// Where it tells its metrics.
    port: u16,
}

/// An agent that archives, or another reader; it is killed when this is dropped.
struct Agent(Child);

impl Agent {
    /// Waits until all that the cluster has is archived, and counts the gaps.
    async fn archived(
        &mut self,
        settings: &Settings,
        keys: &Keys,
        client: &Client,
    ) -> anyhow::Result<usize> {
        let (revision, began) = (client.current_revision().await?, Instant::now());
        loop {
            let mut status = keys.etcdr(settings);
            let said = status.args(["stream", "status", "--output", "json"]).output()?;
            let report: Value = serde_json::from_slice(&said.stdout).unwrap_or_default();
            let last = report["parts"].as_array().and_then(|parts| parts.last()?["last"].as_i64());
            if last.is_some_and(|last| last >= revision.0) {
                return Ok(report["parts"].as_array().map_or(0, |parts| parts.len() - 1));
            }
            ensure!(self.0.try_wait()?.is_none(), "the agent has ended");
            ensure!(began.elapsed() < PATIENCE, "revision {revision} is not archived");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Puts at a rate, and gives the most seconds for which the store did not have what was due.
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
async fn lateness(config: &Config, client: &Client, rate: f64) -> anyhow::Result<f64> {
    let mut puts = std::pin::pin!(contest(client, rate as u32, Beside::Nothing(TIMED)));
    let mut most = 0f64;
    loop {
        tokio::select! {
            round = &mut puts => {
                println!("at half of that rate: {}", round?);
                return Ok((most - INTERVAL.as_secs_f64()).max(0.0));
            }
            () = tokio::time::sleep(Duration::from_millis(100)) => {}
        }
        let (_, metrics) = get(config.port, "/metrics");
        let age = metrics.lines().find(|line| line.starts_with("etcdr_stream_age_seconds"));
        let age = age.and_then(|line| line.rsplit(' ').next()?.parse().ok());
        most = most.max(age.unwrap_or(f64::INFINITY));
    }
}

/// One database size.
pub(crate) async fn run(settings: &Settings, megabytes: u64) -> anyhow::Result<Value> {
    let variable = |name: &str, default: &str| std::env::var(name).unwrap_or(default.to_owned());
    let rate: u32 = variable("ETCDR_BENCH_PUTS", "200").parse()?;
    let revisions: u64 = variable("ETCDR_BENCH_REVISIONS", "1000000").parse()?;
    let folder = tempfile::tempdir()?;
    let binary = EtcdBinary::locate(Some(&settings.etcd), None).await?;
    println!("\n== stream: {megabytes} MB and {revisions} changes, etcd {} ==", binary.version());
    let cluster = start(&binary, &folder.path().join("source")).await?;
    let endpoint = cluster.endpoints().first().context("no endpoint")?.clone();
    let client = Client::connect(&ConnectOptions::new(&endpoint)).await?;
    fill(&client, megabytes << 20).await?;
    // A store that syncs etcd's own disk would be timed, and not the agent.
    let elsewhere = Path::new("/dev/shm");
    let store =
        if elsewhere.is_dir() { tempfile::tempdir_in(elsewhere)? } else { tempfile::tempdir()? };
    let keys = Keys::make(settings, store.path())?;
    let config = write_config(store.path(), &endpoint)?;
    let etcd = cluster.pids().first().map(|pid| PathBuf::from(format!("/proc/{pid}")));
    let etcd = etcd.context("no etcd")?;
    let (puts, ratios) = beside_puts(settings, &keys, &config, &client, (rate, &etcd)).await?;
    let mut agent = archive(settings, &keys, &config, &client).await?;
    let gaps_before = agent.archived(settings, &keys, &client).await?;
    let began = Instant::now();
    put_all(&client, revisions).await?;
    let written = began.elapsed().as_secs_f64();
    let gaps = agent.archived(settings, &keys, &client).await?.saturating_sub(gaps_before);
    let late = began.elapsed().as_secs_f64() - written;
    let proc = format!("/proc/{}", agent.0.id());
    let (cpu, peak) = (processor(Path::new(&proc)), high_water(Path::new(&proc)));
    println!("{revisions} changes in {written:.1} s, agent's cpu {cpu:?} s");
    let peak_mb = peak.map_or(f64::NAN, |kib| kib as f64 * 1024.0 / 1e6);
    let archive = goals(&[
        ("seconds behind at the end", late, "<= 5"),
        ("agent's MB", peak_mb, "<= 128"),
        ("gaps", gaps as f64, "< 1"),
    ]);
    let late_at_half = lateness(&config, &client, revisions as f64 / written / 2.0).await?;
    println!("{:<28} {late_at_half:>8.2} s   wanted <= 1", "written late at most");
    drop(agent);
    drop(cluster);
    let replaying = replaying::run(settings, &keys, folder.path(), revisions).await?;
    Ok(json!({
        "megabytes": megabytes,
        "revisions": revisions,
        "puts_a_second": rate,
        "puts": puts,
        "ratios": ratios,
        "archive": archive,
        "written_seconds": written,
        "archived_later_seconds": late,
        "late_at_half_of_the_rate_seconds": late_at_half,
        "agent_cpu_seconds": cpu,
        "agent_peak_kib": peak,
        "replaying": replaying,
    }))
}

/// What runs beside the puts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reader {
    Nothing,
    /// `etcdctl watch` on all keys: what etcd takes for any reader of all changes.
    Watch,
    Agent,
}

const READERS: [(Reader, &str); 3] =
    [(Reader::Nothing, "nothing"), (Reader::Watch, "watched"), (Reader::Agent, "archived")];

/// Puts at a steady rate, with and without a reader: their times, and what the reader makes of them
/// and of the work of etcd's processor.
async fn beside_puts(
    settings: &Settings,
    keys: &Keys,
    config: &Config,
    client: &Client,
    (rate, etcd): (u32, &Path),
) -> anyhow::Result<(Value, Value)> {
    let mut rounds: [Vec<Timed>; 3] = Default::default();
    for round in 0..settings.rounds {
        for at in if round % 2 == 0 { [0, 1, 2] } else { [2, 1, 0] } {
            let (reader, name) = READERS[at];
            let beside = match reader {
                Reader::Nothing => None,
                Reader::Watch => Some(watch(settings, config)?),
                Reader::Agent => Some(archive(settings, keys, config, client).await?),
            };
            let before = processor(etcd).context("no processor time")?;
            let round = contest(client, rate, Beside::Nothing(TIMED)).await?;
            let spent = processor(etcd).context("no processor time")? - before;
            drop(beside);
            println!("{name:<14} {round}");
            rounds[at].push((round, spent));
        }
    }
    let [alone, watched, archived] = &rounds;
    let p99 = |(round, _): &Timed| round.quantile(990);
    let harm = [
        ("p99 of puts", compare(alone, archived, p99), "<= 1.25"),
        ("p99 beside etcdctl watch", compare(alone, watched, p99), "-"),
        ("etcd's cpu a put", compare(alone, archived, cpu_of_put), "<= 1.05"),
        ("the same beside etcdctl watch", compare(alone, watched, cpu_of_put), "-"),
    ];
    for (name, [low, middle, high], wanted) in &harm {
        println!("{name:<30} {middle:>6.2}     ({low:.2} to {high:.2})  wanted {wanted}");
    }
    let harm = harm.map(|(name, [low, middle, high], wanted)| {
        json!({ "name": name, "ratio": middle, "from": low, "to": high, "wanted": wanted })
    });
    let puts = READERS.iter().zip(rounds).map(|((_, name), rounds)| {
        let rounds: Vec<_> = rounds.into_iter().map(|(round, _)| round).collect();
        ((*name).to_owned(), figures(&rounds))
    });
    Ok((puts.collect::<serde_json::Map<_, _>>().into(), json!(harm)))
}

/// A round of puts, and the seconds that etcd's processor worked for it.
type Timed = (Round, f64);

#[allow(clippy::cast_precision_loss)]
fn cpu_of_put((round, spent): &Timed) -> f64 {
    spent / round.puts() as f64
}

/// What the agent makes of a figure, pair by pair: the least, the middle and the most.
fn compare(alone: &[Timed], beside: &[Timed], of: impl Fn(&Timed) -> f64) -> [f64; 3] {
    let ratios: Vec<_> =
        alone.iter().zip(beside).map(|(alone, beside)| of(beside) / of(alone)).collect();
    let least = ratios.iter().copied().fold(f64::INFINITY, f64::min);
    let most = ratios.iter().copied().fold(0.0, f64::max);
    [least, median(ratios), most]
}

/// Bytes of a value.
pub(crate) fn value_size() -> anyhow::Result<usize> {
    let asked = std::env::var("ETCDR_BENCH_VALUE");
    Ok(asked.map_or(Ok(400), |size| size.parse())?)
}

/// Puts over and over the same keys, many at once.
pub(crate) async fn put_all(client: &Client, count: u64) -> anyhow::Result<()> {
    let (writer, size) = (client.writer(), value_size()?);
    let put =
        |number: u64| writer.put(format!("/stream/{:06}", number % KEYS), vec![b'v'; size], 0);
    let mut puts = stream::iter(0..count).map(put).buffer_unordered(64);
    while let Some(done) = puts.next().await {
        done?;
    }
    Ok(())
}

fn write_config(dir: &Path, endpoint: &str) -> anyhow::Result<Config> {
    let port = free_port();
    let config = json!({
        "etcd": { "endpoint": endpoint },
        "repository": { "url": format!("file://{}", dir.join("repository").display()) },
        "agent": {
            "name": "bench",
            "http": format!("127.0.0.1:{port}"),
            "admin": { "listen": format!("unix://{}", dir.join("agent.sock").display()) },
        },
        "stream": { "enabled": true, "interval": format!("{}s", INTERVAL.as_secs()) },
        // Without one there would be a daily snapshot, and the first at once.
        "schedules": [],
    });
    let path = dir.join("agent.yaml");
    std::fs::write(&path, config.to_string())?;
    Ok(Config { path, endpoint: endpoint.to_owned(), port })
}

/// Starts etcd's own reader of all changes.
fn watch(settings: &Settings, config: &Config) -> anyhow::Result<Agent> {
    let mut command = Command::new(settings.tool("etcdctl"));
    command.env("ETCDCTL_API", "3").args([
        "--endpoints",
        &config.endpoint,
        "watch",
        "--prefix",
        "",
    ]);
    Ok(Agent(command.stdout(Stdio::null()).stderr(Stdio::inherit()).spawn()?))
}

/// Starts an agent, and waits until it has archived what there is.
async fn archive(
    settings: &Settings,
    keys: &Keys,
    config: &Config,
    client: &Client,
) -> anyhow::Result<Agent> {
    let mut command = Command::new(&settings.etcdr);
    command.arg("agent").arg("--config").arg(&config.path).env("HOME", &keys.dir);
    let mut agent = Agent(command.stdout(Stdio::null()).stderr(Stdio::inherit()).spawn()?);
    client.writer().put("/stream/begin", "", 0).await?;
    agent.archived(settings, keys, client).await?;
    Ok(agent)
}
