//! Measures saves, local restores and drills of both kinds of data (`ETCDR_BENCH_ONLY=saving`).
//!
//! The peer of a save is `etcdctl snapshot save`: alone, followed by zstd and age for the same
//! result, or followed by rclone with its defaults for a bucket.

use std::path::Path;
use std::process::Command;

use etcdr_tests::memory_bucket::{self, MemoryBucket};
use etcdr_tests::used::Compression;
use serde_json::{Value, json};

use crate::downloading::{BUCKET_DELAY, CONNECTION_BYTES_PER_SECOND, PLAIN_OBJECT, rclone_copy};
use crate::measure::{Samples, check_goals, measure};
use crate::{BenchRepository, NO_FSYNC, Settings, UsedEtcd, measure_restores, measure_saves};

pub(crate) async fn run(settings: &Settings) -> anyhow::Result<Value> {
    let megabytes = std::env::var("ETCDR_BENCH_SAVE_MB").unwrap_or("400".to_owned()).parse()?;
    let mut results = Vec::new();
    for (compression, [save_goal, upload_goal, restore_goal]) in [
        (Compression::FourToOne, ["<= 0.45", "<= 0.33", "<= 0.5"]),
        (Compression::None, ["<= 0.5", "<= 0.5", "<= 0.65"]),
    ] {
        let temp_dir = tempfile::tempdir()?;
        let dir = temp_dir.path();
        println!("\n== {megabytes} MB of a used database, saved ==");
        let etcd = UsedEtcd::start_with(settings, dir, megabytes, &[NO_FSYNC], compression).await?;
        let repo = BenchRepository::init(settings, dir)?;
        let plain_file = dir.join("plain.db");

        let [drain, etcdctl, save] = measure_saves(settings, &etcd.endpoint, &repo, &plain_file)?;
        let seal = measure_zstd_and_age(settings, dir)?;
        let [rclone, upload] = measure_uploads(settings, &etcd.endpoint, &repo, &plain_file)?;
        etcd.cluster.stop().await?;
        let [etcdutl, restore, verify, disk_copy] = measure_restores(settings, &repo, &plain_file)?;
        let drill = measure_drills(settings, &repo)?;

        let after_etcdctl = |step: &Samples| etcdctl.median() + step.median();
        let ratios = [
            ("local save / etcdctl", save.median() / etcdctl.median(), "-"),
            ("local save / with zstd and age", save.median() / after_etcdctl(&seal), save_goal),
            (
                "bucket save / etcdctl and rclone",
                upload.median() / after_etcdctl(&rclone),
                upload_goal,
            ),
            ("restore / etcdutl", restore.median() / etcdutl.median(), restore_goal),
            ("drill / restore", drill.median() / restore.median(), "<= 5"),
        ];

        let size = std::fs::metadata(&plain_file)?.len();
        let samples = [
            drain, etcdctl, seal, save, rclone, upload, etcdutl, restore, disk_copy, verify, drill,
        ];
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

/// Measures compressing, encrypting and syncing `plain.db` in `dir`.
fn measure_zstd_and_age(settings: &Settings, dir: &Path) -> anyhow::Result<Samples> {
    let script = "zstd -q -T0 -c plain.db | age -R keys/recipient.txt -o sealed && sync sealed";
    let mut samples = Samples::new("zstd and age");
    for _ in 0..settings.rounds {
        let mut shell = Command::new("bash");
        shell.args(["-o", "pipefail", "-c", script]).current_dir(dir);
        samples.push(measure(&mut shell)?.without_usage());
        std::fs::remove_file(dir.join("sealed"))?;
    }
    Ok(samples)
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

/// Measures a drill with all its checks.
fn measure_drills(settings: &Settings, repo: &BenchRepository) -> anyhow::Result<Samples> {
    let mut drill = Samples::new("etcdr drill");
    for _ in 0..settings.rounds {
        let mut command = repo.etcdr(settings);
        command.args(["drill", "latest", "--nice", "0", "--sandbox"]).arg(&repo.dir);
        drill.push(measure(command.env("ETCD_BIN_DIR", &settings.etcd))?);
    }
    Ok(drill)
}
