//! Measures the recovery time from a snapshot to a cluster that serves requests.
//!
//! `etcdr drill` is compared with `etcdutl snapshot restore` followed by starting etcd.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use etcdr_node::{ClusterOptions, EtcdBinary, LocalCluster, MemberSpec, free_urls};
use serde_json::{Value, json};

use crate::measure::{check_goals, measure, median};
use crate::{BenchRepository, Settings, import_used_snapshot};

/// The drill steps that restore the data directories, before the members are started.
const RESTORE_STEPS: [&str; 4] = ["list", "fetch", "write", "prove"];

/// Runs the benchmark on a used database of `megabytes`.
pub(crate) async fn run_standalone(settings: &Settings, megabytes: u64) -> anyhow::Result<Value> {
    let temp_dir = tempfile::tempdir()?;
    println!("\n== {megabytes} MB, restored and started ==");
    let (repo, plain_file) = import_used_snapshot(settings, temp_dir.path(), megabytes).await?;
    run(settings, &repo, &plain_file).await
}

/// Alternates between a drill of the latest snapshot in `repo` and a recovery with `etcdutl` from
/// `plain_file`, which holds the same snapshot.
pub(crate) async fn run(
    settings: &Settings,
    repo: &BenchRepository,
    plain_file: &Path,
) -> anyhow::Result<Value> {
    let binary = EtcdBinary::locate(Some(&settings.etcd), None).await?;
    let mut drills = Vec::new();
    let mut etcdutl_runs = Vec::new();
    for _ in 0..settings.rounds {
        etcdutl_runs.push(recover_with_etcdutl(settings, &binary, plain_file).await?);
        drills.push(DrillTimings::run(settings, repo)?);
    }

    let drill_median = |field: fn(&DrillTimings) -> f64| median(drills.iter().map(field).collect());
    let restore_seconds = drill_median(|drill| drill.restore_seconds);
    let total_seconds = drill_median(|drill| drill.total_seconds);
    let etcdutl_restore =
        median(etcdutl_runs.iter().map(|(restore_seconds, _)| *restore_seconds).collect());
    let etcdutl_total =
        median(etcdutl_runs.iter().map(|(_, total_seconds)| *total_seconds).collect());
    #[allow(clippy::cast_precision_loss)]
    let gigabytes = std::fs::metadata(plain_file)?.len() as f64 / 1e9;

    println!(
        "recovery: etcdutl and etcd      {etcdutl_total:>8.2} s, restore {etcdutl_restore:.2}"
    );
    println!(
        "recovery: etcdr drill           {total_seconds:>8.2} s, restore {restore_seconds:.2}"
    );

    let ratios = [
        ("drill's restore / etcdutl", restore_seconds / etcdutl_restore, "<= 0.5"),
        ("drill / etcdutl and etcd", total_seconds / etcdutl_total, "<= 0.7"),
        ("etcd's start / etcdutl and etcd", (total_seconds - restore_seconds) / etcdutl_total, "-"),
        ("seconds for each GB", total_seconds / gigabytes, "<= 10"),
    ];
    Ok(json!({
        "etcdutl_restore_seconds": etcdutl_restore,
        "etcdutl_healthy_seconds": etcdutl_total,
        "drill_restore_seconds": restore_seconds,
        "drill_healthy_seconds": total_seconds,
        "drill_steps": drills.iter().map(|drill| &drill.steps).collect::<Vec<_>>(),
        "ratios": check_goals(&ratios),
    }))
}

/// The durations that one drill reported.
struct DrillTimings {
    restore_seconds: f64,
    total_seconds: f64,
    steps: Value,
}

impl DrillTimings {
    fn run(settings: &Settings, repo: &BenchRepository) -> anyhow::Result<Self> {
        rustix::fs::sync();
        let mut command = repo.etcdr(settings);
        command.args(["drill", "latest", "--output", "json", "--sandbox"]).arg(&repo.dir);
        let output = command.env("ETCD_BIN_DIR", &settings.etcd).output()?;
        let report: Value = serde_json::from_slice(&output.stdout).with_context(|| {
            format!("the drill says: {}", String::from_utf8_lossy(&output.stderr))
        })?;

        let scenario = report.pointer("/scenarios/0").context("a drill without a scenario")?;
        let total_seconds = scenario["rto_seconds"].as_f64();
        let total_seconds = total_seconds
            .with_context(|| format!("no cluster came back: {}", report["summary"]))?;

        let steps = scenario["steps"].as_array().context("a drill without steps")?;
        let restore_steps = steps
            .iter()
            .filter(|step| step["step"].as_str().is_some_and(|name| RESTORE_STEPS.contains(&name)));
        let restore_seconds = restore_steps.filter_map(|step| step["seconds"].as_f64()).sum();
        Ok(Self { restore_seconds, total_seconds, steps: scenario["steps"].clone() })
    }
}

/// Restores with `etcdutl` and starts etcd. Returns the seconds until the restore finished and the
/// seconds until the member was ready.
pub(crate) async fn recover_with_etcdutl(
    settings: &Settings,
    binary: &EtcdBinary,
    plain_file: &Path,
) -> anyhow::Result<(f64, f64)> {
    let target = plain_file.with_file_name("recovered");
    let peer = free_urls(1)?.pop().context("no free port")?;
    let mut restore = Command::new(settings.tool("etcdutl"));
    restore.args(["snapshot", "restore"]).arg(plain_file).arg("--data-dir").arg(&target);
    restore.args(["--name", "m", "--initial-cluster", &format!("m={peer}")]);
    restore.args(["--initial-advertise-peer-urls", &peer]);

    rustix::fs::sync();
    let start = Instant::now();
    measure(&mut restore)?;
    let restore_seconds = start.elapsed().as_secs_f64();
    let member = MemberSpec { peer_url: Some(peer), ..MemberSpec::new("m", &target) };
    let cluster = LocalCluster::start(binary, &[member], &ClusterOptions::default()).await?;
    let total_seconds = start.elapsed().as_secs_f64();

    ensure!(!cluster.endpoints().is_empty(), "no member");
    cluster.stop().await?;
    std::fs::remove_dir_all(&target)?;
    Ok((restore_seconds, total_seconds))
}
