//! Compares the WAL replay of `etcdr restore --file DIR` with `etcd --force-new-cluster` on a copy.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use etcdr_node::{ClusterOptions, EtcdBinary, LocalCluster, MemberSpec};
use etcdr_tests::used::MEAN_OBJECT_BYTES;
use serde_json::{Value, json};

use crate::measure::{Samples, check_goals, measure, median};
use crate::{Settings, fill_with_used_data};

const WAL_MEGABYTES: u64 = 256;

/// Runs the benchmark on a database of `megabytes` that has not applied the last 256 MB of its WAL.
pub(crate) async fn run(settings: &Settings, megabytes: u64) -> anyhow::Result<Value> {
    let temp_dir = tempfile::tempdir()?;
    let binary = EtcdBinary::locate(Some(&settings.etcd), None).await?;
    println!("\n== {megabytes} MB and {WAL_MEGABYTES} MB of WAL, etcd {} ==", binary.version());
    let source = temp_dir.path().join("source");
    let revision = write_lagging_member(&binary, &source, megabytes).await?;

    let mut salvage = Samples::new("etcdr restore --file DIR");
    let mut etcd_seconds = Vec::new();
    let mut etcd_with_copy_seconds = Vec::new();
    let target = temp_dir.path().join("target");
    for _ in 0..settings.rounds {
        let copy_seconds = copy_and_sync(&source, &target)?;
        let seconds = force_new_cluster(&binary, &target).await?;
        etcd_seconds.push(seconds);
        etcd_with_copy_seconds.push(copy_seconds + seconds);
        std::fs::remove_dir_all(&target)?;

        let mut restore = Command::new(&settings.etcdr);
        restore.args(["restore", "--quiet", "--file"]).arg(&source).arg("--data-dir").arg(&target);
        salvage.push(measure(&mut restore)?);
        let receipt = std::fs::read(target.with_extension("etcdr-receipt.json"))?;
        let receipt: Value = serde_json::from_slice(&receipt)?;
        ensure!(receipt["plan"]["revision"] == revision, "writes were lost: {}", receipt["plan"]);
        std::fs::remove_dir_all(&target)?;
    }

    let etcd_seconds = median(etcd_seconds);
    let etcd_with_copy_seconds = median(etcd_with_copy_seconds);
    println!("{:<28} {etcd_seconds:>8.2} s", "etcd --force-new-cluster");
    println!("{:<28} {etcd_with_copy_seconds:>8.2} s", "the same, with its copy");
    salvage.print((megabytes + WAL_MEGABYTES) << 20);
    let ratios = [
        ("salvage / force-new-cluster", salvage.median() / etcd_seconds, "<= 1"),
        ("salvage / the same with copy", salvage.median() / etcd_with_copy_seconds, "<= 1"),
        ("salvage: peak MiB", salvage.peak_mib().unwrap_or(f64::NAN), "<= 256"),
    ];
    Ok(json!({
        "megabytes": megabytes,
        "force_new_cluster_seconds": etcd_seconds,
        "force_new_cluster_with_copy_seconds": etcd_with_copy_seconds,
        "salvage": salvage.to_json(),
        "ratios": check_goals(&ratios),
    }))
}

/// Creates a member whose database lags behind its WAL, by updating objects and then restoring an
/// earlier copy of the database. Returns the last revision in the WAL.
async fn write_lagging_member(
    binary: &EtcdBinary,
    dir: &Path,
    megabytes: u64,
) -> anyhow::Result<i64> {
    let database = dir.join("member/snap/db");
    let earlier_database = dir.with_file_name("earlier.db");

    // A Raft snapshot at the end of the first phase lets etcd skip that part of the WAL.
    let cluster = start_with_flag(binary, dir, "--snapshot-count=10").await?;
    let mut used = fill_with_used_data(cluster.client(0).await?.endpoint(), megabytes).await?;
    cluster.stop().await?;
    std::fs::copy(&database, &earlier_database)?;

    let cluster = start_with_flag(binary, dir, "--snapshot-count=1000000").await?;
    let client = cluster.client(0).await?;
    used.update_objects(&client, usize::try_from(WAL_MEGABYTES << 20)? / MEAN_OBJECT_BYTES).await;
    let revision = client.writer().put("last", "write", 0).await?;
    cluster.stop().await?;
    std::fs::rename(&earlier_database, &database)?;
    Ok(revision.0)
}

/// Copies the data directory and returns the seconds that this took. etcd needs the copy in order
/// to leave the original unchanged, as etcdr does.
fn copy_and_sync(source: &Path, copy: &Path) -> anyhow::Result<f64> {
    rustix::fs::sync();
    let start = Instant::now();
    measure(Command::new("cp").arg("-a").arg(source).arg(copy))?;
    rustix::fs::sync();
    Ok(start.elapsed().as_secs_f64())
}

/// Returns the seconds until etcd serves a linearizable read from the copy.
async fn force_new_cluster(binary: &EtcdBinary, copy: &Path) -> anyhow::Result<f64> {
    let start = Instant::now();
    let cluster = start_with_flag(binary, copy, "--force-new-cluster").await?;
    let seconds = start.elapsed().as_secs_f64();
    cluster.stop().await.context("cannot stop etcd")?;
    Ok(seconds)
}

async fn start_with_flag(
    binary: &EtcdBinary,
    dir: &Path,
    flag: &str,
) -> anyhow::Result<LocalCluster> {
    let options = ClusterOptions {
        extra_args: vec![flag.to_owned()],
        ready_timeout: Duration::from_secs(600),
        ..ClusterOptions::default()
    };
    Ok(LocalCluster::start(binary, &[MemberSpec::new("m", dir)], &options).await?)
}
