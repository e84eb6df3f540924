//! Measures saves of both kinds of data, and a whole drill (`ETCDR_BENCH_ONLY=saving`).
//!
//! The peer of a save is `etcdctl snapshot save`. For a bucket, rclone then uploads the file with
//! its defaults.

use std::path::Path;

use etcdr_tests::memory_bucket::{self, MemoryBucket};
use etcdr_tests::used::Compression;
use serde_json::{Value, json};

use crate::downloading::{BUCKET_DELAY, CONNECTION_BYTES_PER_SECOND, PLAIN_OBJECT, rclone_copy};
use crate::measure::{Samples, check_goals, measure};
use crate::{BenchRepository, NO_FSYNC, Settings, UsedEtcd, measure_saves};

pub(crate) async fn run(settings: &Settings) -> anyhow::Result<Value> {
    let megabytes = std::env::var("ETCDR_BENCH_SAVE_MB").unwrap_or("400".to_owned()).parse()?;
    let mut results = Vec::new();
    for (compression, goal) in [(Compression::FourToOne, "<= 0.65"), (Compression::None, "<= 1")] {
        let temp_dir = tempfile::tempdir()?;
        let dir = temp_dir.path();
        println!("\n== {megabytes} MB of a used database, saved ==");
        let etcd = UsedEtcd::start_with(settings, dir, megabytes, &[NO_FSYNC], compression).await?;
        let repo = BenchRepository::init(settings, dir)?;
        let plain_file = dir.join("plain.db");

        let [drain, etcdctl, save] = measure_saves(settings, &etcd.endpoint, &repo, &plain_file)?;
        let mut ratios = vec![("local save / etcdctl", save.median() / etcdctl.median(), goal)];
        let [peer, own] = if matches!(compression, Compression::None) {
            let [rclone, upload] = measure_uploads(settings, &etcd.endpoint, &repo, &plain_file)?;
            let ratio = upload.median() / (etcdctl.median() + rclone.median());
            ratios.push(("bucket save / etcdctl and rclone", ratio, "<= 0.8"));
            [rclone, upload]
        } else {
            let [restore, drill] = measure_drills(settings, &repo)?;
            ratios.push(("drill / restore", drill.median() / restore.median(), "<= 5"));
            [restore, drill]
        };

        let size = std::fs::metadata(&plain_file)?.len();
        let samples = [drain, etcdctl, save, peer, own];
        samples.iter().for_each(|samples| samples.print(size));
        results.push(json!({
            "compression": format!("{compression:?}"),
            "snapshot_bytes": size,
            "samples": samples.each_ref().map(Samples::to_json),
            "ratios": check_goals(&ratios),
        }));
    }
    Ok(results.into())
}

/// Measures in turn an upload of `plain_file` with rclone, and a save to the same bucket.
fn measure_uploads(
    settings: &Settings,
    endpoint: &str,
    repo: &BenchRepository,
    plain_file: &Path,
) -> anyhow::Result<[Samples; 2]> {
    let mut rclone = Samples::new("rclone copyto");
    let mut save = Samples::new("etcdr save to a bucket");
    for round in 0..settings.rounds {
        let bucket = MemoryBucket::start();
        let etcdr = || {
            let mut etcdr = repo.etcdr(settings);
            etcdr.envs(bucket.env()).env("ETCDR_REPOSITORY", memory_bucket::URL);
            etcdr.env("XDG_STATE_HOME", repo.dir.join(format!("state-{round}")));
            etcdr
        };
        measure(etcdr().args(["init", "--recipient"]).arg(repo.dir.join("keys/recipient.txt")))?;
        bucket.contents().delay = BUCKET_DELAY;
        bucket.contents().bytes_per_second = Some(CONNECTION_BYTES_PER_SECOND);

        rclone.push(measure(rclone_copy(&bucket).arg(plain_file).arg(PLAIN_OBJECT))?);
        bucket.contents().delete("plain.db");
        save.push(measure(etcdr().args(["snapshot", "save", "--endpoints", endpoint]))?);
    }
    Ok([rclone, save])
}

/// Measures in turn a restore, and a drill with all its checks.
fn measure_drills(settings: &Settings, repo: &BenchRepository) -> anyhow::Result<[Samples; 2]> {
    let target = repo.dir.join("restored");
    let mut restore = Samples::new("etcdr restore");
    let mut drill = Samples::new("etcdr drill");
    for _ in 0..settings.rounds {
        let mut command = repo.etcdr(settings);
        command.args(["restore", "latest", "--name", "m", "--data-dir"]).arg(&target);
        restore.push(measure(&mut command)?);
        std::fs::remove_dir_all(&target)?;

        let mut command = repo.etcdr(settings);
        command.args(["drill", "latest", "--nice", "0", "--sandbox"]).arg(&repo.dir);
        drill.push(measure(command.env("ETCD_BIN_DIR", &settings.etcd))?);
    }
    Ok([restore, drill])
}
