//! Measures how fast etcdr checks a snapshot file and reads keys from a snapshot.
//!
//! The checks are compared with hashing the file with SHA-256, which is a lower bound, and with
//! `etcdutl snapshot status` and `etcdutl hashkv`. The `hashkv` command was added in etcd 3.6. It
//! modifies the file, so it runs on a copy.
//!
//! etcdr's status hash and HashKV run in this process, because no command computes only those.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::scan::hash_kv;
use etcdr_restore_engine::status;
use etcdr_schemas::RunningSha256;
use etcdr_tests::proxy::{Fault, Proxy};
use etcdr_tests::s3::S3Server;
use etcdr_tests::used::object_key;
use serde_json::{Value, json};

use super::measure::{Samples, check_goals, measure, measure_in_process};
use super::{BenchRepository, Settings, import_used_snapshot};

/// Runs the benchmark on a used database of `megabytes`.
pub(super) async fn run_standalone(settings: &Settings, megabytes: u64) -> anyhow::Result<Value> {
    let temp_dir = tempfile::tempdir()?;
    println!("\n== {megabytes} MB of a used database, checked ==");
    let (_, plain_file) = import_used_snapshot(settings, temp_dir.path(), megabytes).await?;
    run(settings, &plain_file)
}

fn for_each_chunk(path: &Path, mut visit: impl FnMut(&[u8])) -> anyhow::Result<()> {
    let mut file = File::open(path)?;
    let mut chunk = vec![0; 1 << 20];
    loop {
        let len = file.read(&mut chunk)?;
        if len == 0 {
            return Ok(());
        }
        visit(chunk.get(..len).unwrap_or_default());
    }
}

/// Measures every check on `file` in turn, for the configured number of rounds.
pub(super) fn run(settings: &Settings, file: &Path) -> anyhow::Result<Value> {
    let mut samples = CheckSamples::default();
    for _ in 0..settings.rounds {
        samples.measure_round(settings, file)?;
    }
    Ok(samples.report(std::fs::metadata(file)?.len()))
}

/// The measurements of each check of a snapshot file.
struct CheckSamples {
    sha256: Samples,
    structure: Samples,
    semantic: Samples,
    status: Samples,
    etcdutl_status: Samples,
    hash_kv: Samples,
    etcdutl_hash_kv: Samples,
}

impl Default for CheckSamples {
    fn default() -> Self {
        Self {
            sha256: Samples::new("read and sha256"),
            structure: Samples::new("etcdr verify --file structure"),
            semantic: Samples::new("etcdr verify --file semantic"),
            status: Samples::new("status hash"),
            etcdutl_status: Samples::new("etcdutl snapshot status"),
            hash_kv: Samples::new("HashKV"),
            etcdutl_hash_kv: Samples::new("etcdutl hashkv"),
        }
    }
}

impl CheckSamples {
    fn measure_round(&mut self, settings: &Settings, file: &Path) -> anyhow::Result<()> {
        self.sha256.push(measure_in_process(|| {
            let mut sha = RunningSha256::new();
            for_each_chunk(file, |chunk| sha.update(chunk))?;
            std::hint::black_box(sha.finish());
            Ok(())
        })?);

        for (level, samples) in
            [("structure", &mut self.structure), ("semantic", &mut self.semantic)]
        {
            let mut verify = Command::new(&settings.etcdr);
            verify.args(["--quiet", "verify", "--level", level, "--file"]).arg(file);
            samples.push(measure(&mut verify)?);
        }

        self.status.push(measure_in_process(|| {
            std::hint::black_box(status(&Db::open(LocalFile::open(file)?)?, 2)?);
            Ok(())
        })?);

        let mut etcdutl = Command::new(settings.tool("etcdutl"));
        self.etcdutl_status.push(measure(etcdutl.args(["snapshot", "status"]).arg(file))?);

        self.hash_kv.push(measure_in_process(|| {
            std::hint::black_box(hash_kv(&Db::open(LocalFile::open(file)?)?, None, 2)?);
            Ok(())
        })?);

        if let Some(tool) = etcdutl_with_hash_kv(settings) {
            let copy = file.with_extension("copy");
            std::fs::copy(file, &copy)?;
            self.etcdutl_hash_kv.push(measure(Command::new(tool).arg("hashkv").arg(&copy))?);
            std::fs::remove_file(&copy)?;
        }
        Ok(())
    }

    fn report(&self, size: u64) -> Value {
        let ratios = [
            ("semantic / sha256", self.semantic.median() / self.sha256.median(), "<= 1.5"),
            ("status / etcdutl", self.status.median() / self.etcdutl_status.median(), "<= 1"),
            ("HashKV / etcdutl", self.hash_kv.median() / self.etcdutl_hash_kv.median(), "<= 1"),
        ];

        let all_samples = [
            &self.sha256,
            &self.structure,
            &self.semantic,
            &self.status,
            &self.etcdutl_status,
            &self.hash_kv,
            &self.etcdutl_hash_kv,
        ];
        all_samples.iter().for_each(|samples| samples.print(size));
        json!({
            "snapshot_bytes": size,
            "samples": all_samples.map(Samples::to_json),
            "ratios": check_goals(&ratios),
        })
    }
}

/// Returns the path of `etcdutl` if it has the `hashkv` command, which was added in 3.6.
fn etcdutl_with_hash_kv(settings: &Settings) -> Option<PathBuf> {
    let tool = settings.tool("etcdutl");
    let help = Command::new(&tool).arg("--help").output().ok()?;
    String::from_utf8_lossy(&help.stdout).contains("hashkv").then_some(tool)
}

// Reading keys from a snapshot in a local S3 server, and the comparison that a dry run prints.

/// Copies `repo` to a local S3 server and measures reads from it. `size` is the size of each
/// snapshot in bytes.
pub(crate) fn measure_key_reads(
    settings: &Settings,
    repo: &BenchRepository,
    size: u64,
    object_count: usize,
) -> anyhow::Result<Value> {
    let s3 = S3Server::start();
    let proxy = Proxy::start(&s3.address, Fault::None);
    let run_via = |address: &str, args: &[&str]| {
        let mut command = repo.etcdr(settings);
        command.envs(s3.env(address)).env("ETCDR_REPOSITORY", s3.url());
        measure(command.current_dir(&repo.dir).args(args))
    };
    let run_direct = |args: &[&str]| run_via(&s3.address, args);

    run_direct(&["init", "--recipient", "keys/recipient.txt"])?;
    let mut copy = repo.etcdr(settings);
    measure(copy.envs(s3.env(&s3.address)).args(["copy", "--all", "--to", &s3.url()]))?;

    let mut single_key = Samples::new("get one key");
    let mut namespace = Samples::new("get a namespace");
    let mut semantic = Samples::new("verify semantic");
    let mut dry_run = Samples::new("restore --dry-run");
    let rounds = settings.rounds;
    let mut max_bytes_read = 0;
    for round in 0..rounds {
        // Objects with even numbers are never deleted.
        let key = object_key((object_count - 1) * (round + 1) / rounds / 2 * 2);
        let bytes_before = proxy.bytes_transferred();
        single_key.push(run_via(&proxy.address, &["snapshot", "get", "latest", &key])?);
        max_bytes_read = max_bytes_read.max(proxy.bytes_transferred() - bytes_before);
        namespace.push(run_direct(&["snapshot", "get", "latest", "-n", "team-1"])?);
        semantic.push(run_direct(&["verify", "latest", "--level", "semantic"])?);
        if rounds > 1 {
            dry_run.push(run_direct(&["restore", "latest~1", "--data-dir", "none", "--dry-run"])?);
        }
    }

    let all_samples = [&single_key, &namespace, &semantic, &dry_run];
    let peak_mib = [&single_key, &namespace, &dry_run]
        .into_iter()
        .filter_map(Samples::peak_mib)
        .fold(0.0, f64::max);
    let results = [
        ("one key, seconds", single_key.median(), "<= 1"),
        ("one key, MiB read", max_bytes_read as f64 / f64::from(1 << 20), "<= 32"),
        ("a namespace, seconds", namespace.median(), "<= 3"),
        ("comparison / semantic", dry_run.median() / semantic.median(), "<= 1.5"),
        ("MiB of these", peak_mib, "<= 128"),
    ];
    all_samples.iter().for_each(|samples| samples.print(size));
    Ok(json!({ "samples": all_samples.map(Samples::to_json), "ratios": check_goals(&results) }))
}
