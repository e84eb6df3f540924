//! The benchmarks behind `make bench`, which compare etcdr with etcd's own tools.
//!
//! A real etcd is filled with Kubernetes-like objects, which are updated and compacted until its
//! pages are scattered. The commands under comparison then run in turn as separate processes for
//! several rounds, and dirty pages are flushed before each run. The medians and their ratios are
//! printed and written as JSON. Peak memory is the kernel's `VmHWM`.
//!
//! A missed goal does not fail the run, because timings vary between hosts. Ratios vary less.
#![allow(clippy::print_stdout, clippy::unwrap_used, clippy::disallowed_methods)]

mod aging;
mod baseline;
mod checking;
mod clusters;
mod costs;
mod downloading;
mod harm;
mod measure;
mod pods;
mod rebuilding;
mod recovering;
mod rejoining;
mod replaying;
mod requests;
mod reverting;
mod salvaging;
mod saving;
mod shapes;
mod standbys;
mod streaming;
mod undeleting;
mod width;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use etcdr_node::{Client, ClusterOptions, ConnectOptions, EtcdBinary, LocalCluster, MemberSpec};
use etcdr_tests::used::{self, Compression, UsedDatabase};
use futures_util::StreamExt as _;
use measure::{Samples, check_goals, measure};
use rebuilding::RecordKind;
use serde_json::json;

/// An etcd flag that speeds up filling, for benchmarks that do not measure etcd itself.
const NO_FSYNC: &str = "--unsafe-no-fsync";

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if let Some((subcommand, args)) = args.split_first() {
        return run_subcommand(subcommand, args).await;
    }
    let settings = Settings::from_env()?;

    let only = std::env::var("ETCDR_BENCH_ONLY").ok();
    let mut sizes = Vec::new();
    let mut rebuilding = Vec::new();
    let mut harm = Vec::new();
    let mut rejoining = Vec::new();

    if matches!(only.as_deref(), None | Some("harm")) {
        // Only one size is measured: large enough for a save to affect writers, but quick to fill.
        let megabytes = std::env::var("ETCDR_BENCH_HARM_MB").unwrap_or("500".to_owned());
        harm.push(harm::run(&settings, megabytes.parse()?).await?);
    }

    if let Some(name) = only.as_deref()
        && let Some(results) = run_separate_benchmark(&settings, name).await?
    {
        return write_results(&settings, &format!("{name}.json"), &results);
    }

    let mut streaming = Vec::new();
    if matches!(only.as_deref(), None | Some("streaming")) {
        let megabytes = std::env::var("ETCDR_BENCH_STREAM_MB").unwrap_or("336".to_owned());
        streaming.push(streaming::run(&settings, megabytes.parse()?).await?);
    }

    for megabytes in &settings.megabytes {
        match only.as_deref() {
            Some("recovering") => {
                sizes.push(recovering::run_standalone(&settings, *megabytes).await?);
            }
            Some("snapshots") => sizes.push(run_snapshot_benchmark(&settings, *megabytes).await?),
            Some("checking") => sizes.push(checking::run_standalone(&settings, *megabytes).await?),
            Some("downloading" | "harm" | "streaming" | "scaling") => {}
            Some("rejoining") => rejoining.extend(rejoining::run(&settings, *megabytes)?),
            Some("rebuilding") => rebuilding.push(rebuilding::run(&settings, *megabytes).await?),
            _ => {
                sizes.push(run_snapshot_benchmark(&settings, *megabytes).await?);
                rebuilding.push(rebuilding::run(&settings, *megabytes).await?);
                rejoining.extend(rejoining::run(&settings, *megabytes)?);
            }
        }
    }

    let mut downloading = json!(null);
    if matches!(only.as_deref(), None | Some("downloading")) {
        downloading = downloading::run(&settings).await?;
    }

    let mut scaling = Vec::new();
    if matches!(only.as_deref(), None | Some("scaling")) {
        scaling = run_scaling_benchmarks(&settings)?;
    }

    let mut results = json!({
        "sizes": sizes,
        "rebuilding": rebuilding,
        "downloading": downloading,
        "harm": harm,
        "streaming": streaming,
        "rejoining": rejoining,
        "scaling": scaling,
    });
    for name in ["saving", "clusters"].into_iter().filter(|_| only.is_none()) {
        results[name] = run_separate_benchmark(&settings, name).await?.into();
    }
    write_results(&settings, "bench.json", &results)
}

/// Runs a benchmark that does not depend on `ETCDR_BENCH_MB`. Returns `None` for any other name.
async fn run_separate_benchmark(
    settings: &Settings,
    name: &str,
) -> anyhow::Result<Option<serde_json::Value>> {
    Ok(Some(match name {
        "baseline" => baseline::run(settings).await?,
        "costs" => costs::run(settings).await?,
        "requests" => requests::run(settings).await?,
        "salvaging" => {
            let megabytes = std::env::var("ETCDR_BENCH_SALVAGE_MB").unwrap_or("1400".to_owned());
            salvaging::run(settings, megabytes.parse()?).await?
        }
        "saving" => saving::run(settings).await?,
        "shapes" => shapes::run(settings).await?,
        "undeleting" => undeleting::run(settings).await?,
        // These use the test harness, which blocks and takes the binary from `ETCDR_BIN`.
        "aging" => tokio::task::spawn_blocking(aging::run).await??,
        "clusters" => {
            let settings = settings.clone();
            tokio::task::spawn_blocking(move || clusters::run(&settings)).await??
        }
        "reverting" => {
            let rounds = settings.rounds;
            tokio::task::spawn_blocking(move || reverting::run(rounds)).await??
        }
        "standbys" => tokio::task::spawn_blocking(standbys::run).await??,
        "width" => {
            let settings = settings.clone();
            tokio::task::spawn_blocking(move || width::run(&settings)).await??
        }
        _ => return Ok(None),
    }))
}

/// Runs the scaling benchmark for each kind of record.
fn run_scaling_benchmarks(settings: &Settings) -> anyhow::Result<Vec<serde_json::Value>> {
    let megabytes = std::env::var("ETCDR_BENCH_LARGE_MB").unwrap_or("7500".to_owned());
    let mut results = Vec::new();
    for record_kind in [RecordKind::Pods, RecordKind::Small] {
        results.push(rebuilding::measure_scaling(settings, megabytes.parse()?, record_kind)?);
    }
    Ok(results)
}

/// Runs a subcommand. Some run a measured step in a separate process, and the others load the
/// benchmark data into an etcd or a file for manual measurements.
async fn run_subcommand(subcommand: &str, args: &[String]) -> anyhow::Result<()> {
    match (subcommand, args) {
        ("drain", [endpoint]) => drain_snapshot_stream(endpoint).await,
        ("fill", [endpoint, megabytes]) => {
            fill_with_used_data(endpoint, megabytes.parse()?).await.map(drop)
        }
        ("change", [endpoint, changes]) => {
            let client = Client::connect(&ConnectOptions::new(endpoint)).await?;
            streaming::put_changes(&client, changes.parse()?).await
        }
        ("small-rows", [file, megabytes]) => {
            rebuilding::write_snapshot(Path::new(file), megabytes.parse()?, RecordKind::Small)
        }
        ("replay", [dir, name, history]) => replaying::replay(Path::new(dir), name, history).await,
        ("rejoin", [megabytes, transfer]) => rejoining::rejoin(megabytes.parse()?, transfer).await,
        _ => anyhow::bail!("no such measurement: {subcommand}"),
    }
}

fn write_results(
    settings: &Settings,
    name: &str,
    results: &serde_json::Value,
) -> anyhow::Result<()> {
    let path = settings.results_dir.join(name);
    std::fs::create_dir_all(&settings.results_dir)?;
    std::fs::write(&path, serde_json::to_vec_pretty(results)?)?;
    println!("\nfigures: {}", path.display());
    Ok(())
}

/// The benchmark settings, read from the `ETCDR_BENCH_*` environment variables.
#[derive(Clone)]
struct Settings {
    /// The directory with the binaries of one etcd version, including `etcdutl`.
    etcd: PathBuf,
    /// The path of the etcdr binary to measure.
    etcdr: PathBuf,
    /// Another build of etcdr, which is measured in the same run.
    baseline: Option<PathBuf>,
    /// The directory that the JSON results are written to.
    results_dir: PathBuf,
    /// The database sizes to measure, in MiB.
    megabytes: Vec<u64>,
    /// The number of times to run each command.
    rounds: usize,
}

impl Settings {
    fn from_env() -> anyhow::Result<Self> {
        let env_or = |name: &str, default: &str| std::env::var(name).unwrap_or(default.to_owned());
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("no workspace root")?;
        let etcd = match std::env::var_os("ETCDR_BENCH_ETCD") {
            Some(dir) => PathBuf::from(dir),
            None => find_newest_etcd_with_etcdutl(&root.join(".cache/etcd"))?,
        };

        let megabytes = env_or("ETCDR_BENCH_MB", "100,1500");
        Ok(Self {
            etcd,
            etcdr: env_or(
                "ETCDR_BENCH_BINARY",
                &root.join("target/release/etcdr").to_string_lossy(),
            )
            .into(),
            baseline: std::env::var_os("ETCDR_BENCH_BASELINE").map(PathBuf::from),
            results_dir: env_or(
                "ETCDR_BENCH_RESULTS",
                &root.join("bench-results").to_string_lossy(),
            )
            .into(),
            megabytes: megabytes.split(',').map(str::parse).collect::<Result<_, _>>()?,
            rounds: env_or("ETCDR_BENCH_ROUNDS", "5").parse()?,
        })
    }

    fn tool(&self, name: &str) -> PathBuf {
        self.etcd.join(name)
    }
}

fn find_newest_etcd_with_etcdutl(cache_dir: &Path) -> anyhow::Result<PathBuf> {
    let dirs = std::fs::read_dir(cache_dir)
        .with_context(|| format!("no {}: run `make setup`", cache_dir.display()))?;
    let paths = dirs.filter_map(Result::ok).map(|entry| entry.path());
    paths
        .filter(|path| path.join("etcdutl").exists())
        .max()
        .context("no etcd with etcdutl: run `make setup`, or set ETCDR_BENCH_ETCD")
}

/// Fills an etcd with `megabytes` of data, and measures saving, restoring and checking it.
async fn run_snapshot_benchmark(
    settings: &Settings,
    megabytes: u64,
) -> anyhow::Result<serde_json::Value> {
    let temp_dir = tempfile::tempdir()?;
    let dir = temp_dir.path();
    println!("\n== {megabytes} MB of a used database ==");
    let UsedEtcd { cluster, endpoint, used } =
        UsedEtcd::start(settings, dir, megabytes, &[NO_FSYNC]).await?;

    let repo = BenchRepository::init(settings, dir)?;
    let plain_file = dir.join("plain.db");
    let saving = measure_saves(settings, &endpoint, &repo, &plain_file)?;
    drop(cluster);

    let restoring = measure_restores(settings, &repo, &plain_file)?;
    let recovering = recovering::run(settings, &repo, &plain_file).await?;
    let checking = checking::run(settings, &plain_file)?;

    let size = std::fs::metadata(&plain_file)?.len();
    let mut report = report_snapshot_results(megabytes, size, saving, restoring);
    report["checking"] = checking;
    report["recovering"] = recovering;
    let read_keys = || checking::measure_key_reads(settings, &repo, size, used.object_count());
    report["getting"] = tokio::task::block_in_place(read_keys)?;
    Ok(report)
}

/// Measures draining the snapshot stream, `etcdctl snapshot save` and `etcdr snapshot save` in
/// turn. The last file that `etcdctl` writes is kept for the restore benchmarks.
fn measure_saves(
    settings: &Settings,
    endpoint: &str,
    repo: &BenchRepository,
    plain_file: &Path,
) -> anyhow::Result<[Samples; 3]> {
    let mut drain = Samples::new("drain etcd's stream");
    let mut etcdctl = Samples::new("etcdctl snapshot save");
    let mut save = Samples::new("etcdr snapshot save");

    for _ in 0..settings.rounds {
        drain.push(measure(Command::new(std::env::current_exe()?).args(["drain", endpoint]))?);

        let mut baseline = Command::new(settings.tool("etcdctl"));
        let flags = ["--endpoints", endpoint, "--command-timeout", "600s", "snapshot", "save"];
        etcdctl.push(measure(baseline.args(flags).arg(plain_file))?);

        let mut command = repo.etcdr(settings);
        save.push(measure(command.args(["snapshot", "save", "--endpoints", endpoint]))?);
    }
    Ok([drain, etcdctl, save])
}

/// Measures in turn `etcdutl` on the plain file, `etcdr restore` and `etcdr verify` on the
/// encrypted snapshot, and a synced copy of the plain file.
fn measure_restores(
    settings: &Settings,
    repo: &BenchRepository,
    plain_file: &Path,
) -> anyhow::Result<[Samples; 4]> {
    let target = plain_file.with_file_name("restored");
    let mut etcdutl = Samples::new("etcdutl snapshot restore");
    let mut restore = Samples::new("etcdr restore (encrypted)");
    let mut verify = Samples::new("etcdr verify structure");
    let mut disk_copy = Samples::new("copy and sync the plain file");

    for _ in 0..settings.rounds {
        let mut baseline = Command::new(settings.tool("etcdutl"));
        baseline.args(["snapshot", "restore"]).arg(plain_file).arg("--data-dir").arg(&target);
        etcdutl.push(measure(&mut baseline)?);
        std::fs::remove_dir_all(&target)?;

        let mut command = repo.etcdr(settings);
        command.args(["restore", "latest", "--name", "m", "--data-dir"]).arg(&target);
        restore.push(measure(&mut command)?);
        std::fs::remove_dir_all(&target)?;

        verify.push(measure(repo.etcdr(settings).args(["verify", "latest"]))?);

        let files = [format!("if={}", plain_file.display()), format!("of={}", target.display())];
        disk_copy.push(measure(Command::new("dd").args(files).args(["bs=128k", "conv=fsync"]))?);
        std::fs::remove_file(&target)?;
    }
    Ok([etcdutl, restore, verify, disk_copy])
}

fn report_snapshot_results(
    megabytes: u64,
    size: u64,
    [drain, etcdctl, save]: [Samples; 3],
    [etcdutl, restore, verify, disk_copy]: [Samples; 4],
) -> serde_json::Value {
    let ratios = [
        ("save / drain", save.median() / drain.median(), "<= 1.25"),
        ("save / etcdctl", save.median() / etcdctl.median(), "< 1"),
        ("restore / etcdutl", restore.median() / etcdutl.median(), "<= 0.45"),
        ("verify / restore", verify.median() / restore.median(), "<= 0.6"),
        ("restore / copy and sync", restore.median() / disk_copy.median(), "-"),
        ("copy and sync / etcdutl", disk_copy.median() / etcdutl.median(), "-"),
        ("verify s/GB", verify.median() / (size as f64 / 1e9), "<= 1.45"),
        ("save cpu s/GB", save.cpu_seconds().unwrap_or(f64::NAN) / (size as f64 / 1e9), "<= 3.3"),
        ("restore MiB", restore.peak_mib().unwrap_or(f64::NAN), "<= 64"),
        ("verify MiB", verify.peak_mib().unwrap_or(f64::NAN), "<= 64"),
    ];

    let samples = [drain, etcdctl, save, etcdutl, restore, verify, disk_copy];
    samples.iter().for_each(|sample| sample.print(size));
    json!({
        "megabytes": megabytes,
        "snapshot_bytes": size,
        "samples": samples.iter().map(Samples::to_json).collect::<Vec<_>>(),
        "ratios": check_goals(&ratios),
    })
}

/// Reads and discards etcd's snapshot stream, which is the minimum cost of any backup.
async fn drain_snapshot_stream(endpoint: &str) -> anyhow::Result<()> {
    let client = Client::connect(&ConnectOptions::new(endpoint)).await?;
    let mut stream = client.snapshot(Duration::from_secs(30)).await?;
    while let Some(chunk) = stream.next().await {
        chunk?;
    }
    Ok(())
}

/// Starts a single-member etcd cluster on `data_dir`.
async fn start_etcd(binary: &EtcdBinary, data_dir: &Path) -> anyhow::Result<LocalCluster> {
    let members = [MemberSpec::new("m", data_dir)];
    Ok(LocalCluster::start(binary, &members, &ClusterOptions::default()).await?)
}

fn configured_compression() -> anyhow::Result<Compression> {
    match std::env::var("ETCDR_BENCH_COMPRESSION").as_deref() {
        Ok("4") | Err(_) => Ok(Compression::FourToOne),
        Ok("1") => Ok(Compression::None),
        Ok(other) => anyhow::bail!("cannot use ETCDR_BENCH_COMPRESSION={other}: it must be 4 or 1"),
    }
}

/// Turns an empty etcd into a used database of about `megabytes`, and returns its generator.
async fn fill_with_used_data(endpoint: &str, megabytes: u64) -> anyhow::Result<UsedDatabase> {
    fill_with_compression(endpoint, megabytes, configured_compression()?).await
}

async fn fill_with_compression(
    endpoint: &str,
    megabytes: u64,
    compression: Compression,
) -> anyhow::Result<UsedDatabase> {
    let start = Instant::now();
    let client = used::connect(endpoint).await;
    let used = UsedDatabase::create(&client, 1, megabytes << 20, compression).await;
    println!("filled in {:.0} s ({compression:?})", start.elapsed().as_secs_f64());
    Ok(used)
}

/// A running etcd with a used database.
struct UsedEtcd {
    cluster: LocalCluster,
    endpoint: String,
    used: UsedDatabase,
}

impl UsedEtcd {
    /// Starts a member under `dir` with additional etcd flags, and fills it.
    async fn start(
        settings: &Settings,
        dir: &Path,
        megabytes: u64,
        flags: &[&str],
    ) -> anyhow::Result<Self> {
        Self::start_with(settings, dir, megabytes, flags, configured_compression()?).await
    }

    async fn start_with(
        settings: &Settings,
        dir: &Path,
        megabytes: u64,
        flags: &[&str],
        compression: Compression,
    ) -> anyhow::Result<Self> {
        let binary = EtcdBinary::locate(Some(&settings.etcd), None).await?;
        let data_dir = dir.join("source");
        let extra_args = flags.iter().map(ToString::to_string).collect();
        let options = ClusterOptions { extra_args, ..ClusterOptions::default() };
        let cluster =
            LocalCluster::start(&binary, &[MemberSpec::new("m", &data_dir)], &options).await?;
        let endpoint = cluster.endpoints().first().context("no endpoint")?.clone();

        let used = fill_with_compression(&endpoint, megabytes, compression).await?;
        let passes = used::assert_scattered(&data_dir.join("member/snap/db")).passes();
        println!("etcd {}; a read in revision order takes {passes} passes", binary.version());
        Ok(Self { cluster, endpoint, used })
    }

    /// Saves a snapshot to `file` with `etcdctl`.
    fn save_plain(&self, settings: &Settings, file: &Path) -> anyhow::Result<()> {
        let mut etcdctl = Command::new(settings.tool("etcdctl"));
        let flags = ["--endpoints", &self.endpoint, "--command-timeout=600s", "snapshot", "save"];
        measure(etcdctl.args(flags).arg(file)).map(drop)
    }
}

/// Imports a snapshot of a used database into a new repository under `dir`. Returns the repository
/// and the plain snapshot file.
async fn import_used_snapshot(
    settings: &Settings,
    dir: &Path,
    megabytes: u64,
) -> anyhow::Result<(BenchRepository, PathBuf)> {
    let plain_file = dir.join("plain.db");
    let etcd = UsedEtcd::start(settings, dir, megabytes, &[NO_FSYNC]).await?;
    etcd.save_plain(settings, &plain_file)?;
    etcd.cluster.stop().await?;

    let repo = BenchRepository::init(settings, dir)?;
    measure(repo.etcdr(settings).args(["snapshot", "import"]).arg(&plain_file))?;
    Ok((repo, plain_file))
}

/// A local encrypted repository and its keys, stored together in one directory.
struct BenchRepository {
    dir: PathBuf,
}

impl BenchRepository {
    /// Generates keys and initializes a repository under `dir`.
    fn init(settings: &Settings, dir: &Path) -> anyhow::Result<Self> {
        let repo = Self { dir: dir.to_owned() };
        measure(
            Command::new(&settings.etcdr)
                .args(["keygen", "--quiet", "--dir"])
                .arg(dir.join("keys")),
        )?;
        let recipient = dir.join("keys/recipient.txt");
        measure(repo.etcdr(settings).args(["init", "--recipient"]).arg(recipient))?;
        Ok(repo)
    }

    /// Returns an `etcdr` command that uses this repository and its decryption key.
    fn etcdr(&self, settings: &Settings) -> Command {
        self.command(&settings.etcdr)
    }

    fn command(&self, etcdr: &Path) -> Command {
        let mut command = Command::new(etcdr);
        command
            .env("ETCDR_REPOSITORY", format!("file://{}", self.dir.join("repository").display()))
            .env("ETCDR_IDENTITY", self.dir.join("keys/identity.txt"))
            .arg("--quiet");
        command
    }
}
