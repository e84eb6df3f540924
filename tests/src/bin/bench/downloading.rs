//! Measures restores of a used database from a distant bucket (`ETCDR_BENCH_ONLY=downloading`).
//!
//! The peer is rclone with its defaults, followed by `etcdutl snapshot restore`. It downloads a
//! plain snapshot file, and cannot restore the hour of changes that follows the snapshot.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use chrono::Utc;
use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::local::LocalFile;
use etcdr_tests::downloads::StoredRepository;
use etcdr_tests::memory_bucket::{self, MemoryBucket, Object};
use etcdr_tests::{process, used};
use serde_json::{Value, json};

use crate::measure::{Samples, check_goals, measure};
use crate::{BenchRepository, NO_FSYNC, Settings, UsedEtcd, configured_compression, streaming};

pub(crate) const BUCKET_DELAY: Duration = Duration::from_millis(50);
pub(crate) const CONNECTION_BYTES_PER_SECOND: u32 = 50_000_000;
/// The name of the plain snapshot for rclone.
pub(crate) const PLAIN_OBJECT: &str = ":s3:bucket/plain.db";
/// The Kubernetes API server compacts every five minutes.
const COMPACTION_INTERVAL_SECONDS: usize = 300;
const COMPACTIONS_PER_HOUR: usize = 12;
const RESTORE_NOW: &str = "restore now --kubernetes";
/// The other commands that read the hour of changes.
const READERS: [&str; 3] = ["diff", "diff latest now -A", "stream history -A --within=3650d"];

/// Runs the benchmark for each size, and compares the time per byte of the last and the first.
pub(crate) async fn run(settings: &Settings) -> anyhow::Result<Value> {
    let sizes = std::env::var("ETCDR_BENCH_DOWNLOAD_MB").unwrap_or("400".to_owned());
    let mut results = Vec::new();
    for megabytes in sizes.split(',') {
        results.push(run_with_size(settings, megabytes.parse()?).await?);
    }

    let mut ratios = Vec::new();
    if let [first, .., last] = results.as_slice() {
        let growth = |name: &str| Some(last[name].as_f64()? / first[name].as_f64()?);
        let cost = |name| Some(growth(name)? / growth("snapshot_bytes")?);
        ratios = check_goals(&[
            (
                "latest per byte, large / small",
                cost("latest_seconds").context("no time")?,
                "<= 1.5",
            ),
            ("now per byte, large / small", cost("now_seconds").context("no time")?, "<= 1.5"),
        ]);
    }
    Ok(json!({ "sizes": results, "ratios": ratios }))
}

async fn run_with_size(settings: &Settings, megabytes: u64) -> anyhow::Result<Value> {
    let temp_dir = tempfile::tempdir()?;
    let dir = temp_dir.path();
    println!("\n== {megabytes} MB and an hour of changes, from a bucket 50 ms away ==");
    let data_dir = std::env::var_os("ETCDR_BENCH_DATA").map_or(dir.to_owned(), PathBuf::from);
    let (repo, size) = open_or_generate(settings, &data_dir, megabytes).await?;

    let stored = StoredRepository::read(&repo.dir.join("repository"));
    let bucket = stored.serve();
    bucket.contents().delay = BUCKET_DELAY;
    bucket.contents().bytes_per_second = Some(CONNECTION_BYTES_PER_SECOND);

    let plain_file = dir.join("plain.db");
    let has_peer = std::env::var_os("ETCDR_BENCH_NO_PEER").is_none();
    if has_peer {
        let export = ["snapshot", "export", "latest", "--snapshot-only"];
        measure(repo.etcdr(settings).args(export).arg(&plain_file))?;
        let plain = Object { bytes: std::fs::read(&plain_file)?.into(), modified: Utc::now() };
        std::fs::remove_file(&plain_file)?;
        bucket.contents().objects.insert("plain.db".to_owned(), plain);
    }

    let mut rclone = Samples::new("rclone copyto");
    let mut etcdutl = Samples::new("etcdutl snapshot restore");
    let mut latest = Restores::new("restore latest --snapshot-only");
    let mut now = Restores::new(RESTORE_NOW);
    let mut baseline =
        Restores { samples: Samples::new("now, baseline"), ..Restores::new(RESTORE_NOW) };
    let mut readers = READERS.map(Samples::new);
    let target = dir.join("restored");
    for _ in 0..settings.rounds {
        if has_peer {
            rclone.push(measure(rclone_copy(&bucket).arg(PLAIN_OBJECT).arg(&plain_file))?);
            let mut restore = Command::new(settings.tool("etcdutl"));
            restore.args(["snapshot", "restore"]).arg(&plain_file).arg("--data-dir").arg(&target);
            etcdutl.push(measure(&mut restore)?);
            std::fs::remove_file(&plain_file)?;
            std::fs::remove_dir_all(&target)?;
        }

        latest.run(repo.etcdr(settings), &bucket, &target)?;
        now.run(repo.etcdr(settings), &bucket, &target)?;
        for (line, samples) in READERS.iter().zip(&mut readers) {
            let mut command = repo.etcdr(settings);
            command.envs(bucket.env()).env("ETCDR_REPOSITORY", memory_bucket::URL);
            command.env("XDG_STATE_HOME", dir.join("state")).arg("--warnings-ok");
            samples.push(measure(command.args(line.split(' ')))?);
        }
        if let Some(binary) = &settings.baseline {
            baseline.run(repo.command(binary), &bucket, &target)?;
        }
    }

    let stored_bytes = [stored.snapshot_bytes(), stored.bytes_up_to(i64::MAX)];
    let [recent, diff, history] = &readers;
    let others = [&rclone, &etcdutl, &baseline.samples, recent, diff, history];
    Ok(report(size, stored_bytes, others, [&latest, &now]))
}

/// Returns a repository under `data_dir`, and the size of its snapshot's database. Generates it,
/// unless an earlier run has.
async fn open_or_generate(
    settings: &Settings,
    data_dir: &Path,
    megabytes: u64,
) -> anyhow::Result<(BenchRepository, u64)> {
    let dir = data_dir.join(format!("{megabytes}-{:?}", configured_compression()?));
    let size_file = dir.join("size");
    if !size_file.exists() {
        std::fs::create_dir_all(&dir)?;
        let repo = BenchRepository::init(settings, &dir)?;
        std::fs::write(&size_file, archive_an_hour(settings, &repo, megabytes).await?.to_string())?;
    }
    Ok((BenchRepository { dir }, std::fs::read_to_string(size_file)?.parse()?))
}

/// Saves a used database to the repository, and archives an hour of changes. Returns the size of
/// the saved database.
async fn archive_an_hour(
    settings: &Settings,
    repo: &BenchRepository,
    megabytes: u64,
) -> anyhow::Result<u64> {
    let mut etcd = UsedEtcd::start(settings, &repo.dir, megabytes, &[NO_FSYNC]).await?;
    let size = Db::open(LocalFile::open(&repo.dir.join("source/member/snap/db"))?)?.size();
    let client = used::connect(&etcd.endpoint).await;
    etcd.used.deploy(&client).await;
    let mut agent = streaming::start_archiving(settings, repo, (&etcd.endpoint, &client)).await?;

    for _ in 0..COMPACTIONS_PER_HOUR {
        etcd.used.compact(&client).await;
        etcd.used.run_for(&client, COMPACTION_INTERVAL_SECONDS).await;
        etcd.used.deploy(&client).await;
        let gaps = agent.wait_until_archived(settings, repo, &client).await?;
        ensure!(gaps == 0, "the change archive has a gap");
    }

    drop(agent);
    etcd.cluster.stop().await?;
    std::fs::remove_dir_all(repo.dir.join("source"))?;
    Ok(size)
}

/// Returns a command that copies a file. Its source and destination are missing.
pub(crate) fn rclone_copy(bucket: &MemoryBucket) -> Command {
    let mut rclone = process::command("rclone");
    for (name, value) in bucket.env() {
        rclone.env(name.replace("AWS_ENDPOINT_URL", "RCLONE_S3_ENDPOINT"), value);
    }
    rclone.args(["--config=/dev/null", "--s3-provider=Other", "--s3-env-auth"]);
    rclone.args(["--s3-no-check-bucket", "copyto"]);
    rclone
}

/// The measurements of one `etcdr restore` command line.
struct Restores {
    line: &'static str,
    samples: Samples,
    /// The most that one round downloaded.
    downloaded_bytes: u64,
}

impl Restores {
    const fn new(line: &'static str) -> Self {
        Self { line, samples: Samples::new(line), downloaded_bytes: 0 }
    }

    fn run(&mut self, mut etcdr: Command, bucket: &MemoryBucket, dir: &Path) -> anyhow::Result<()> {
        etcdr.envs(bucket.env()).env("ETCDR_REPOSITORY", memory_bucket::URL);
        etcdr.env("XDG_STATE_HOME", dir.with_file_name("state"));
        etcdr.args(self.line.split(' ')).args(["--name", "m", "--data-dir"]).arg(dir);

        let _ = bucket.take_sent_bytes();
        self.samples.push(measure(&mut etcdr)?);
        self.downloaded_bytes = self.downloaded_bytes.max(bucket.take_sent_bytes());
        Ok(std::fs::remove_dir_all(dir)?)
    }
}

fn report(
    size: u64,
    [snapshot_bytes, stored_bytes]: [u64; 2],
    [rclone, etcdutl, baseline, recent, diff, history]: [&Samples; 6],
    [latest, now]: [&Restores; 2],
) -> Value {
    let samples = [rclone, etcdutl, &latest.samples, &now.samples, baseline, recent, diff, history];
    samples.iter().for_each(|samples| samples.print(size));
    let [plain_mb, snapshot_mb, stored_mb, latest_mb, now_mb] =
        [size, snapshot_bytes, stored_bytes, latest.downloaded_bytes, now.downloaded_bytes]
            .map(|bytes| bytes as f64 / 1e6);
    println!(
        "snapshot: {plain_mb:.0} MB, {snapshot_mb:.0} MB stored, {latest_mb:.0} MB downloaded"
    );
    println!("with the changes: {stored_mb:.0} MB stored, {now_mb:.0} MB downloaded");

    let peer = rclone.median() + etcdutl.median();
    let (latest_goal, now_goal) =
        if plain_mb / snapshot_mb > 2.0 { ("<= 0.35", "<= 0.33") } else { ("<= 0.4", "<= 0.45") };
    let peak = |restores: &Restores| restores.samples.peak_mib().unwrap_or(f64::NAN);
    let ratios = check_goals(&[
        ("latest / rclone and etcdutl", latest.samples.median() / peer, latest_goal),
        ("now / rclone and etcdutl", now.samples.median() / peer, now_goal),
        ("now / baseline", now.samples.median() / baseline.median(), "<= 1.05"),
        ("latest, downloaded / stored", latest_mb / snapshot_mb, "-"),
        ("now, downloaded / stored", now_mb / stored_mb, "<= 1.2"),
        ("latest MiB", peak(latest), "<= 256"),
        ("now MiB", peak(now), "<= 256"),
        ("diff without a point, seconds", recent.median(), "<= 5"),
        ("diff / now", diff.median() / now.samples.median(), "<= 1"),
        ("diff MiB / now MiB", diff.peak_mib().unwrap_or(f64::NAN) / peak(now), "<= 1"),
    ]);
    json!({
        "snapshot_bytes": size,
        "stored_snapshot_bytes": snapshot_bytes,
        "stored_bytes": stored_bytes,
        "latest_downloaded_bytes": latest.downloaded_bytes,
        "now_downloaded_bytes": now.downloaded_bytes,
        "latest_seconds": latest.samples.median(),
        "now_seconds": now.samples.median(),
        "samples": samples.map(Samples::to_json),
        "ratios": ratios,
    })
}
