//! Measures databases that are unlike those of Kubernetes (`ETCDR_BENCH_ONLY=shapes`).

use std::path::Path;
use std::process::Command;

use anyhow::Context as _;
use bytes::Bytes;
use etcdr_node::{Client, ClusterOptions, ConnectOptions, EtcdBinary, LocalCluster, MemberSpec};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::measure::{Samples, measure};
use crate::{BenchRepository, NO_FSYNC, Settings, measure_restores, measure_saves};

#[derive(Clone, Copy)]
struct Shape {
    keys: usize,
    value_bytes: usize,
    keys_per_transaction: usize,
}

const SHAPES: [Shape; 2] = [
    Shape { keys: 3_000_000, value_bytes: 32, keys_per_transaction: 125 },
    Shape { keys: 400, value_bytes: 1 << 20, keys_per_transaction: 1 },
];

pub(crate) async fn run(settings: &Settings) -> anyhow::Result<Value> {
    let mut results = Vec::new();
    for shape in SHAPES {
        println!("\n== {} keys with random values of {} bytes ==", shape.keys, shape.value_bytes);
        results.push(run_with_shape(settings, shape).await?);
    }
    Ok(results.into())
}

async fn run_with_shape(settings: &Settings, shape: Shape) -> anyhow::Result<Value> {
    let temp_dir = tempfile::tempdir()?;
    let dir = temp_dir.path();
    let binary = EtcdBinary::locate(Some(&settings.etcd), None).await?;
    let options = ClusterOptions { extra_args: vec![NO_FSYNC.into()], ..ClusterOptions::default() };
    let members = [MemberSpec::new("m", dir.join("source"))];
    let cluster = LocalCluster::start(&binary, &members, &options).await?;
    let endpoint = cluster.endpoints().first().context("no endpoint")?.clone();
    fill(&endpoint, shape).await?;

    let repo = BenchRepository::init(settings, dir)?;
    let plain_file = dir.join("plain.db");
    let mut samples = Vec::from(measure_saves(settings, &endpoint, &repo, &plain_file)?);
    let baseline = settings.baseline.as_deref();
    if let Some(build) = baseline {
        let mut save = repo.command(build);
        save.args(["snapshot", "save", "--endpoints", &endpoint]);
        samples.push(measure_rounds(settings, "save, baseline", &mut save, None)?);
    }
    cluster.stop().await?;

    samples.extend(measure_restores(settings, &repo, &plain_file)?);
    let target = dir.join("restored");
    for (name, build, flags) in [
        ("restore, baseline", baseline, &[][..]),
        ("etcdr restore --rebuild", Some(settings.etcdr.as_path()), &["--rebuild"]),
        ("rebuild, baseline", baseline, &["--rebuild"]),
    ] {
        let Some(build) = build else { continue };
        let mut restore = repo.command(build);
        restore.args(["restore", "latest", "--name", "m", "--data-dir"]).arg(&target).args(flags);
        samples.push(measure_rounds(settings, name, &mut restore, Some(&target))?);
    }

    let size = std::fs::metadata(&plain_file)?.len();
    println!("snapshot: {} MB", size / 1_000_000);
    for sample in &samples {
        sample.print(size);
    }
    Ok(json!({
        "keys": shape.keys,
        "snapshot_bytes": size,
        "samples": samples.iter().map(Samples::to_json).collect::<Vec<_>>(),
    }))
}

/// Measures `command`, and removes its `output` directory after each round.
fn measure_rounds(
    settings: &Settings,
    name: &'static str,
    command: &mut Command,
    output: Option<&Path>,
) -> anyhow::Result<Samples> {
    let mut samples = Samples::new(name);
    for _ in 0..settings.rounds {
        samples.push(measure(command)?);
        if let Some(directory) = output {
            std::fs::remove_dir_all(directory)?;
        }
    }
    Ok(samples)
}

async fn fill(endpoint: &str, shape: Shape) -> anyhow::Result<()> {
    let client = Client::connect(&ConnectOptions::new(endpoint)).await?;
    let writer = client.writer();
    let puts = (0..shape.keys).step_by(shape.keys_per_transaction).map(|start| {
        let numbers = start..start + shape.keys_per_transaction;
        writer.txn_put(numbers.map(|number| generate_pair(number, shape.value_bytes)), 0)
    });
    stream::iter(puts).buffer_unordered(8).try_collect::<Vec<_>>().await?;
    Ok(())
}

fn generate_pair(number: usize, value_bytes: usize) -> (Bytes, Bytes) {
    let key = format!("/app/{number}");
    let mut value = Vec::with_capacity(value_bytes);
    let mut block = Sha256::digest(&key);
    while value.len() < value_bytes {
        value.extend_from_slice(&block);
        block = Sha256::digest(block);
    }
    (key.into(), value.into())
}
