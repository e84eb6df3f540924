//! `make bench`: saving and restoring, side by side with etcd's own tools, in one run.
//!
//! Method: one real etcd is filled with Kubernetes-like objects. Each contestant then runs as a
//! whole process, in turn, several rounds, with dirty pages written back before each run. Medians
//! and their ratios are printed and written as JSON. Peak memory is VmHWM as the kernel counts it.
//! Nothing here passes or fails: this machine and yours differ, the ratios less so.
#![allow(clippy::print_stdout, clippy::unwrap_used, clippy::disallowed_methods)]

mod checking;
mod costs;
mod harm;
mod measure;
mod pods;
mod rebuilding;
mod recovering;
mod rejoining;
mod replaying;
mod requests;
mod salvaging;
mod streaming;
mod undeleting;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use etcdr_node::{Client, ClusterOptions, ConnectOptions, EtcdBinary, LocalCluster, MemberSpec};
use futures_util::{StreamExt as _, stream};
use serde_json::json;

use measure::{Samples, goals, measure};
use rebuilding::Rows;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if let Some((verb, args)) = args.split_first() {
        return alone(verb, args).await;
    }
    let settings = Settings::from_env()?;
    // `checking`, `rebuilding`, `recovering` and `rejoining` need no etcd that is filled first.
    let only = std::env::var("ETCDR_BENCH_ONLY").ok();
    let (mut sizes, mut rebuilding, mut harm) = (Vec::new(), Vec::new(), Vec::new());
    let mut rejoining = Vec::new();
    if matches!(only.as_deref(), None | Some("harm")) {
        // One size: larger than what etcd sends before anybody notices, and soon filled.
        let megabytes = std::env::var("ETCDR_BENCH_HARM_MB").unwrap_or("500".to_owned());
        harm.push(harm::run(&settings, megabytes.parse()?).await?);
    }
    if only.as_deref() == Some("costs") {
        let figures = costs::run(&settings).await?;
        return write(&settings, "costs.json", &figures);
    }
    if only.as_deref() == Some("requests") {
        let figures = requests::run(&settings).await?;
        return write(&settings, "requests.json", &figures);
    }
    if only.as_deref() == Some("salvaging") {
        let megabytes = std::env::var("ETCDR_BENCH_SALVAGE_MB").unwrap_or("1400".to_owned());
        let figures = salvaging::run(&settings, megabytes.parse()?).await?;
        return write(&settings, "salvaging.json", &figures);
    }
    if only.as_deref() == Some("undeleting") {
        let figures = undeleting::run(&settings).await?;
        return write(&settings, "undeleting.json", &figures);
    }
    let mut streaming = Vec::new();
    if matches!(only.as_deref(), None | Some("streaming")) {
        let megabytes = std::env::var("ETCDR_BENCH_STREAM_MB").unwrap_or("336".to_owned());
        streaming.push(streaming::run(&settings, megabytes.parse()?).await?);
    }
    for megabytes in &settings.megabytes {
        match only.as_deref() {
            Some("recovering") => sizes.push(recovering::standalone(&settings, *megabytes).await?),
            Some("snapshots") => sizes.push(run(&settings, *megabytes).await?),
            Some("checking") => sizes.push(checking::standalone(&settings, *megabytes)?),
            Some("harm" | "streaming" | "scaling") => {}
            Some("rejoining") => rejoining.extend(rejoining::run(&settings, *megabytes)?),
            Some("rebuilding") => rebuilding.push(rebuilding::run(&settings, *megabytes)?),
            _ => {
                sizes.push(run(&settings, *megabytes).await?);
                rebuilding.push(rebuilding::run(&settings, *megabytes)?);
                rejoining.extend(rejoining::run(&settings, *megabytes)?);
            }
        }
    }
    let mut scaling = Vec::new();
    if matches!(only.as_deref(), None | Some("scaling")) {
        let megabytes = std::env::var("ETCDR_BENCH_LARGE_MB").unwrap_or("7500".to_owned());
        for rows in [Rows::Pods, Rows::Small] {
            scaling.push(rebuilding::scaling(&settings, megabytes.parse()?, rows)?);
        }
    }
    let figures = json!({
        "sizes": sizes,
        "rebuilding": rebuilding,
        "harm": harm,
        "streaming": streaming,
        "rejoining": rejoining,
        "scaling": scaling,
    });
    write(&settings, "bench.json", &figures)
}

/// Contestants that are a whole process like the others, and what measurements by hand need: the
/// same data in an etcd of one's own.
async fn alone(verb: &str, args: &[String]) -> anyhow::Result<()> {
    match (verb, args) {
        ("drain", [endpoint]) => drain(endpoint).await,
        ("fill", [endpoint, megabytes]) => {
            let client = Client::connect(&ConnectOptions::new(endpoint)).await?;
            fill(&client, megabytes.parse::<u64>()? << 20).await
        }
        ("change", [endpoint, changes]) => {
            let client = Client::connect(&ConnectOptions::new(endpoint)).await?;
            streaming::put_all(&client, changes.parse()?).await
        }
        ("small-rows", [file, megabytes]) => {
            rebuilding::write_snapshot(Path::new(file), megabytes.parse()?, Rows::Small)
        }
        ("replay", [dir, name, history]) => replaying::replay(Path::new(dir), name, history).await,
        ("rejoin", [megabytes, sent]) => rejoining::rejoin(megabytes.parse()?, sent).await,
        _ => anyhow::bail!("no such measurement: {verb}"),
    }
}

fn write(settings: &Settings, name: &str, figures: &serde_json::Value) -> anyhow::Result<()> {
    let path = settings.results.join(name);
    std::fs::create_dir_all(&settings.results)?;
    std::fs::write(&path, serde_json::to_vec_pretty(figures)?)?;
    println!("\nfigures: {}", path.display());
    Ok(())
}

struct Settings {
    /// Binaries of one etcd version, etcdutl among them.
    etcd: PathBuf,
    etcdr: PathBuf,
    results: PathBuf,
    megabytes: Vec<u64>,
    rounds: usize,
}

impl Settings {
    fn from_env() -> anyhow::Result<Self> {
        let variable =
            |name: &str, default: &str| std::env::var(name).unwrap_or(default.to_owned());
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("no workspace root")?;
        let etcd = match std::env::var_os("ETCDR_BENCH_ETCD") {
            Some(dir) => PathBuf::from(dir),
            None => newest_with_etcdutl(&root.join(".cache/etcd"))?,
        };
        let megabytes = variable("ETCDR_BENCH_MB", "100,1500");
        Ok(Self {
            etcd,
            etcdr: variable(
                "ETCDR_BENCH_BINARY",
                &root.join("target/release/etcdr").to_string_lossy(),
            )
            .into(),
            results: variable("ETCDR_BENCH_RESULTS", &root.join("bench-results").to_string_lossy())
                .into(),
            megabytes: megabytes.split(',').map(str::parse).collect::<Result<_, _>>()?,
            rounds: variable("ETCDR_BENCH_ROUNDS", "5").parse()?,
        })
    }

    fn tool(&self, name: &str) -> PathBuf {
        self.etcd.join(name)
    }
}

fn newest_with_etcdutl(cache: &Path) -> anyhow::Result<PathBuf> {
    let dirs = std::fs::read_dir(cache)
        .with_context(|| format!("no {}: run `make setup`", cache.display()))?;
    let with_tool = dirs.filter_map(Result::ok).map(|entry| entry.path());
    with_tool
        .filter(|path| path.join("etcdutl").exists())
        .max()
        .context("no etcd with etcdutl: run `make setup`, or set ETCDR_BENCH_ETCD")
}

async fn run(settings: &Settings, megabytes: u64) -> anyhow::Result<serde_json::Value> {
    let folder = tempfile::tempdir()?;
    let dir = folder.path();
    let binary = EtcdBinary::locate(Some(&settings.etcd), None).await?;
    println!("\n== {megabytes} MB of Kubernetes-like data, etcd {} ==", binary.version());
    let cluster = start(&binary, &dir.join("source")).await?;
    let endpoint = cluster.endpoints().first().context("no endpoint")?.clone();
    let client = Client::connect(&ConnectOptions::new(&endpoint)).await?;
    fill(&client, megabytes << 20).await?;
    let keys = Keys::make(settings, dir)?;
    let plain = dir.join("plain.db");
    let saving = saving(settings, &endpoint, &keys, &plain)?;
    drop(cluster);
    let restoring = restoring(settings, &keys, &plain)?;
    let recovering = recovering::run(settings, &keys, &plain).await?;
    let checking = checking::run(settings, &plain)?;
    let size = std::fs::metadata(&plain)?.len();
    let mut report = report(megabytes, size, saving, restoring);
    report["checking"] = checking;
    report["recovering"] = recovering;
    report["getting"] = tokio::task::block_in_place(|| checking::getting(settings, &keys, size))?;
    Ok(report)
}

/// etcd's stream drained, etcdctl, and us, in turn. The last plain file stays for the restores.
fn saving(
    settings: &Settings,
    endpoint: &str,
    keys: &Keys,
    plain: &Path,
) -> anyhow::Result<[Samples; 3]> {
    let mut drain = Samples::new("drain etcd's stream");
    let mut etcdctl = Samples::new("etcdctl snapshot save");
    let mut save = Samples::new("etcdr snapshot save");
    for _ in 0..settings.rounds {
        drain.push(measure(Command::new(std::env::current_exe()?).args(["drain", endpoint]))?);
        let mut official = Command::new(settings.tool("etcdctl"));
        let flags = ["--endpoints", endpoint, "--command-timeout", "600s", "snapshot", "save"];
        etcdctl.push(measure(official.env("ETCDCTL_API", "3").args(flags).arg(plain))?);
        let mut command = keys.etcdr(settings);
        save.push(measure(command.args(["snapshot", "save", "--endpoints", endpoint]))?);
    }
    Ok([drain, etcdctl, save])
}

/// etcdutl on the plain file, us on the encrypted image, in turn; and a verification.
fn restoring(settings: &Settings, keys: &Keys, plain: &Path) -> anyhow::Result<[Samples; 4]> {
    let target = plain.with_file_name("restored");
    let mut etcdutl = Samples::new("etcdutl snapshot restore");
    let mut restore = Samples::new("etcdr restore (encrypted)");
    let mut verify = Samples::new("etcdr verify structure");
    let mut disk = Samples::new("copy and sync the plain file");
    for _ in 0..settings.rounds {
        let mut official = Command::new(settings.tool("etcdutl"));
        official.args(["snapshot", "restore"]).arg(plain).arg("--data-dir").arg(&target);
        etcdutl.push(measure(&mut official)?);
        std::fs::remove_dir_all(&target)?;
        let mut ours = keys.etcdr(settings);
        ours.args(["restore", "latest", "--name", "m", "--data-dir"]).arg(&target);
        restore.push(measure(&mut ours)?);
        std::fs::remove_dir_all(&target)?;
        verify.push(measure(keys.etcdr(settings).args(["verify", "latest"]))?);
        let files = [format!("if={}", plain.display()), format!("of={}", target.display())];
        disk.push(measure(Command::new("dd").args(files).args(["bs=128k", "conv=fsync"]))?);
        std::fs::remove_file(&target)?;
    }
    Ok([etcdutl, restore, verify, disk])
}

fn report(
    megabytes: u64,
    size: u64,
    [drain, etcdctl, save]: [Samples; 3],
    [etcdutl, restore, verify, disk]: [Samples; 4],
) -> serde_json::Value {
    let ratios = [
        ("save / drain", save.median() / drain.median(), "<= 1.25"),
        ("save / etcdctl", save.median() / etcdctl.median(), "< 1"),
        ("restore / etcdutl", restore.median() / etcdutl.median(), "<= 0.45"),
        ("verify / restore", verify.median() / restore.median(), "<= 0.6"),
        ("restore / copy and sync", restore.median() / disk.median(), "-"),
        ("copy and sync / etcdutl", disk.median() / etcdutl.median(), "-"),
        ("verify s/GB", verify.median() / (size as f64 / 1e9), "<= 1.45"),
        ("save cpu s/GB", save.cpu_seconds().unwrap_or(f64::NAN) / (size as f64 / 1e9), "<= 3.3"),
        ("restore MiB", restore.peak_mib().unwrap_or(f64::NAN), "<= 64"),
        ("verify MiB", verify.peak_mib().unwrap_or(f64::NAN), "<= 64"),
    ];
    let samples = [drain, etcdctl, save, etcdutl, restore, verify, disk];
    samples.iter().for_each(|sample| sample.print(size));
    json!({
        "megabytes": megabytes,
        "snapshot_bytes": size,
        "samples": samples.iter().map(Samples::json).collect::<Vec<_>>(),
        "ratios": goals(&ratios),
    })
}

/// Takes etcd's stream and throws it away: what any backup costs at least.
async fn drain(endpoint: &str) -> anyhow::Result<()> {
    let client = Client::connect(&ConnectOptions::new(endpoint)).await?;
    let mut stream = client.snapshot(Duration::from_secs(30)).await?;
    while let Some(chunk) = stream.next().await {
        chunk?;
    }
    Ok(())
}

async fn start(binary: &EtcdBinary, data_dir: &Path) -> anyhow::Result<LocalCluster> {
    let members = [MemberSpec::new("m", data_dir)];
    Ok(LocalCluster::start(binary, &members, &ClusterOptions::default()).await?)
}

/// Puts pods until the database has about `bytes`.
async fn fill(client: &Client, bytes: u64) -> anyhow::Result<()> {
    const PER_TXN: u64 = 64;
    /// What an object takes in the database: bbolt fills pages of `key` to nine tenths.
    const BYTES_PER_OBJECT: u64 = 4700;
    let began = Instant::now();
    let writer = client.writer();
    let txns = bytes / BYTES_PER_OBJECT / PER_TXN;
    let mut done = stream::iter(0..txns)
        .map(|txn| writer.txn_put((txn * PER_TXN..(txn + 1) * PER_TXN).map(pods::pod), 0))
        .buffer_unordered(8);
    while let Some(result) = done.next().await {
        result?;
    }
    println!("filled in {:.0} s", began.elapsed().as_secs_f64());
    Ok(())
}

struct Keys {
    dir: PathBuf,
}

impl Keys {
    fn make(settings: &Settings, dir: &Path) -> anyhow::Result<Self> {
        let keys = Self { dir: dir.to_owned() };
        measure(
            Command::new(&settings.etcdr)
                .args(["keygen", "--quiet", "--dir"])
                .arg(dir.join("keys")),
        )?;
        let recipient = dir.join("keys/recipient.txt");
        measure(keys.etcdr(settings).args(["init", "--recipient"]).arg(recipient))?;
        Ok(keys)
    }

    fn etcdr(&self, settings: &Settings) -> Command {
        let mut command = Command::new(&settings.etcdr);
        command
            .env("ETCDR_REPOSITORY", format!("file://{}", self.dir.join("repository").display()))
            .env("ETCDR_IDENTITY", self.dir.join("keys/identity.txt"))
            .arg("--quiet");
        command
    }
}
