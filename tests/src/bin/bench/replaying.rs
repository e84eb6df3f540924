//! Measures point-in-time recovery from a snapshot and the changes archived after it.
//!
//! The baseline sends the same changes to a running etcd, as a tool without an offline replay must.
//!
//! The cost of the changes is the extra time that the latest recovery point takes over the snapshot
//! alone. It is reported for the replay, which only writes the database, and for the whole restore,
//! which also checks every record. A snapshot of the same recovery point is restored for
//! comparison, because it has the same number of records to check.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Context as _;
use chrono::Utc;
use etcdr_backup::archive::{Finder, PointName};
use etcdr_node::{Client, ConnectOptions, EtcdBinary};
use etcdr_repository::{Identities, Repository, StoreOptions};
use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::ClusterName;
use etcdr_schemas::io::NoProgress;
use etcdr_schemas::report::History;
use serde_json::{Value, json};

use crate::measure::{Samples, check_goals, measure};
use crate::streaming::{put_changes, value_size};
use crate::{BenchRepository, Settings, start_etcd};

/// Each `--history` mode, with its goal for the CPU seconds to replay a million 400-byte changes.
const HISTORY_MODES: [(&str, f64); 2] = [("current", 1.6), ("all", 0.8)];
/// The baseline sends only one in this many changes to etcd, and extrapolates the time.
const BASELINE_DIVISOR: u64 = 10;

/// Runs the benchmark. `changes` is the number of changes archived after the latest snapshot.
#[allow(clippy::cast_precision_loss)]
pub(crate) async fn run(
    settings: &Settings,
    repo: &BenchRepository,
    dir: &Path,
    changes: u64,
) -> anyhow::Result<Value> {
    let target = dir.join("restored");
    let mut samples = [
        (Samples::new("latest, --history current"), "latest", "current"),
        (Samples::new("now, --history current"), "now", "current"),
        (Samples::new("latest, --history all"), "latest", "all"),
        (Samples::new("now, --history all"), "now", "all"),
    ];
    let mut folded = [
        (Samples::new("folded, --history current"), "latest", "current"),
        (Samples::new("folded, --history all"), "latest", "all"),
    ];

    measure_restores(settings, repo, &target, &mut samples)?;
    measure(repo.etcdr(settings).args(["stream", "fold", "now"]))?;
    measure_restores(settings, repo, &target, &mut folded)?;

    let size = changes * value_size()? as u64;
    samples.iter().chain(&folded).for_each(|(samples, ..)| samples.print(size));

    let millions = changes as f64 / 1e6;
    let mut ratios = Vec::new();
    for ((history, goal), pair) in HISTORY_MODES.iter().zip(samples.as_chunks().0) {
        let [(snapshot, ..), (recovery_point, ..)] = pair;
        let base_replay = measure_replay(settings, repo, "base", history)?;
        let full_replay = measure_replay(settings, repo, "now", history)?;
        for (work, [before, after], goal) in [
            ("replay", [&base_replay, &full_replay], format!("<= {goal}")),
            ("restore", [snapshot, recovery_point], "<= 1.6".to_owned()),
        ] {
            let cost = before.cpu_seconds().zip(after.cpu_seconds());
            let cost = cost.map(|(before, after)| (after - before) / millions);
            let cost = cost.context("no processor time")?;
            let name = format!("{work} cpu s/million, {history}");
            ratios.extend(check_goals(&[(&name, cost, &goal)]));
        }
    }

    let etcd_seconds = time_puts_through_etcd(settings, repo, &target, changes / BASELINE_DIVISOR)
        .await?
        * BASELINE_DIVISOR as f64;
    println!(
        "{:<28} {etcd_seconds:>8.2} s   for all, measured with a part",
        "through etcd's client"
    );
    let samples: Vec<_> = samples.into_iter().chain(folded).map(|case| case.0.to_json()).collect();
    Ok(json!({
        "samples": samples,
        "ratios": ratios,
        "through_etcd_seconds": etcd_seconds,
    }))
}

/// Measures [`replay`] in a child process.
fn measure_replay(
    settings: &Settings,
    repo: &BenchRepository,
    name: &str,
    history: &str,
) -> anyhow::Result<Samples> {
    let mut samples = Samples::new("replay");
    for _ in 0..settings.rounds {
        let mut replay = Command::new(std::env::current_exe()?);
        samples.push(measure(replay.arg("replay").arg(&repo.dir).args([name, history]))?);
    }
    Ok(samples)
}

/// Rebuilds the database at a recovery point and discards it. `name` is `now` for the latest
/// recovery point, or `base` for the snapshot that it builds on.
pub(crate) async fn replay(dir: &Path, name: &str, history: &str) -> anyhow::Result<()> {
    let location = format!("file://{}", dir.join("repository").display()).parse()?;
    let repository = Repository::open(&location, &StoreOptions::default()).await?;
    let identities = Identities::read(&[dir.join("keys/identity.txt")])?;
    let cluster = ClusterName::default();
    let now = Utc::now();
    let finder = Finder::new(&repository, &cluster, &identities, now);

    let mut recovery_point =
        finder.find(PointName::Now, None).await?.context("nothing is archived")?;
    if name == "base" {
        let base = PointName::Revision(recovery_point.base.revision());
        recovery_point = finder.find(base, None).await?.context("nothing is archived")?;
    }

    let history = if history == "all" { History::All } else { History::Current };
    let file = OutFile::create(&dir.join("moment.db"))?;
    finder.write(&recovery_point, history, file, Arc::new(NoProgress)).await?;
    Ok(())
}

/// The samples, the name of the recovery point and the `--history` mode of one restore benchmark.
type RestoreCase = (Samples, &'static str, &'static str);

fn measure_restores(
    settings: &Settings,
    repo: &BenchRepository,
    target: &Path,
    cases: &mut [RestoreCase],
) -> anyhow::Result<()> {
    for _ in 0..settings.rounds {
        for (samples, source, history) in &mut *cases {
            let mut restore = repo.etcdr(settings);
            restore.args(["restore", source, "--history", history, "--name", "m", "--data-dir"]);
            samples.push(measure(restore.arg(target))?);
            std::fs::remove_dir_all(target)?;
        }
    }
    Ok(())
}

/// Starts etcd on the restored snapshot, and returns the seconds that it takes to apply `changes`
/// puts.
async fn time_puts_through_etcd(
    settings: &Settings,
    repo: &BenchRepository,
    target: &Path,
    changes: u64,
) -> anyhow::Result<f64> {
    let mut restore = repo.etcdr(settings);
    measure(
        restore
            .args(["restore", "latest", "--snapshot-only", "--name", "m", "--data-dir"])
            .arg(target),
    )?;

    let binary = EtcdBinary::locate(Some(&settings.etcd), None).await?;
    let cluster = start_etcd(&binary, target).await?;
    let endpoint = cluster.endpoints().first().context("no endpoint")?.clone();
    let client = Client::connect(&ConnectOptions::new(&endpoint)).await?;

    let start = Instant::now();
    put_changes(&client, changes).await?;
    Ok(start.elapsed().as_secs_f64())
}
