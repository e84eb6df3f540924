//! Compares the CPU time of a save and a restore with that of another build of etcdr.

use anyhow::Context as _;
use etcdr_node::{Client, ConnectOptions};
use serde_json::json;

use crate::measure::{Samples, check_goals, measure};
use crate::{BenchRepository, Settings, UsedEtcd, streaming};

/// The number of changes that are archived, so that each save has a timeline to compare.
const ARCHIVED_CHANGES: u64 = 2000;

/// Measures both builds in turn, on one etcd and one repository with a change archive.
pub(crate) async fn run(settings: &Settings) -> anyhow::Result<serde_json::Value> {
    let baseline = settings.baseline.as_ref().context("set ETCDR_BENCH_BASELINE")?;
    let megabytes = *settings.megabytes.last().context("no database size")?;
    let temp_dir = tempfile::tempdir()?;
    let dir = temp_dir.path();

    let etcd = UsedEtcd::start(settings, dir, megabytes, &[]).await?;
    let endpoint = etcd.endpoint.clone();
    let client = Client::connect(&ConnectOptions::new(&endpoint)).await?;
    let repo = BenchRepository::init(settings, dir)?;
    streaming::archive_changes(settings, &repo, (&endpoint, &client), ARCHIVED_CHANGES).await?;

    let builds = [&settings.etcdr, baseline];
    let mut saves = ["save", "save, baseline"].map(Samples::new);
    let mut restores = ["restore", "restore, baseline"].map(Samples::new);
    let target = dir.join("restored");
    for _ in 0..settings.rounds {
        for ((build, save), restore) in builds.iter().zip(&mut saves).zip(&mut restores) {
            let mut command = repo.command(build);
            save.push(measure(command.args(["snapshot", "save", "--endpoints", &endpoint]))?);

            let mut command = repo.command(build);
            command.args(["restore", "latest", "--name", "m", "--data-dir"]).arg(&target);
            restore.push(measure(&mut command)?);
            std::fs::remove_dir_all(&target)?;
        }
    }

    let ratio = |[own, baseline]: &[Samples; 2]| {
        own.cpu_seconds().zip(baseline.cpu_seconds()).map_or(f64::NAN, |(own, other)| own / other)
    };
    let samples = || saves.iter().chain(&restores);
    samples().for_each(|sample| sample.print(megabytes << 20));
    Ok(json!({
        "megabytes": megabytes,
        "samples": samples().map(Samples::to_json).collect::<Vec<_>>(),
        "ratios": check_goals(&[
            ("save cpu / baseline", ratio(&saves), "<= 1.05"),
            ("restore cpu / baseline", ratio(&restores), "<= 1.05"),
        ]),
    }))
}
