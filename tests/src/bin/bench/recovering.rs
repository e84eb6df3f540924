//! From a snapshot to a cluster that answers: `etcdr drill` beside `etcdutl snapshot restore` and
//! the start of etcd on what it wrote.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use etcdr_node::{ClusterOptions, EtcdBinary, LocalCluster, MemberSpec, free_urls};
use serde_json::{Value, json};

use crate::measure::{goals, measure, median};
use crate::rebuilding::{Rows, write_snapshot};
use crate::{Keys, Settings};

/// Steps of a drill that write the data directories; the members are started after them.
const RESTORING: [&str; 4] = ["list", "fetch", "write", "prove"];

/// Without an etcd that is filled first: the engine writes the snapshot.
pub(crate) async fn standalone(settings: &Settings, megabytes: u64) -> anyhow::Result<Value> {
    let folder = tempfile::tempdir()?;
    let plain = folder.path().join("plain.db");
    println!("\n== {megabytes} MB, restored and started ==");
    write_snapshot(&plain, megabytes, Rows::Pods)?;
    let keys = Keys::make(settings, folder.path())?;
    measure(keys.etcdr(settings).args(["snapshot", "import"]).arg(&plain))?;
    run(settings, &keys, &plain).await
}

/// Interleaved pairs on the same snapshot: the newest of the repository, and its plain file.
pub(crate) async fn run(settings: &Settings, keys: &Keys, plain: &Path) -> anyhow::Result<Value> {
    let binary = EtcdBinary::locate(Some(&settings.etcd), None).await?;
    let (mut drills, mut official) = (Vec::new(), Vec::new());
    for _ in 0..settings.rounds {
        official.push(by_etcdutl(settings, &binary, plain).await?);
        drills.push(Drill::run(settings, keys)?);
    }
    let of_drills = |part: fn(&Drill) -> f64| median(drills.iter().map(part).collect());
    let (restore, whole) = (of_drills(|drill| drill.restore), of_drills(|drill| drill.whole));
    let restore_official = median(official.iter().map(|(restore, _)| *restore).collect());
    let whole_official = median(official.iter().map(|(_, whole)| *whole).collect());
    #[allow(clippy::cast_precision_loss)]
    let gigabytes = std::fs::metadata(plain)?.len() as f64 / 1e9;
    println!(
        "recovery: etcdutl and etcd      {whole_official:>8.2} s, restore {restore_official:.2}"
    );
    println!("recovery: etcdr drill           {whole:>8.2} s, restore {restore:.2}");
    let ratios = [
        ("drill's restore / etcdutl", restore / restore_official, "<= 0.5"),
        ("drill / etcdutl and etcd", whole / whole_official, "<= 0.7"),
        ("etcd's start / etcdutl and etcd", (whole - restore) / whole_official, "-"),
        ("seconds for each GB", whole / gigabytes, "<= 10"),
    ];
    Ok(json!({
        "etcdutl_restore_seconds": restore_official,
        "etcdutl_healthy_seconds": whole_official,
        "drill_restore_seconds": restore,
        "drill_healthy_seconds": whole,
        "drill_steps": drills.iter().map(|drill| &drill.steps).collect::<Vec<_>>(),
        "ratios": goals(&ratios),
    }))
}

struct Drill {
    restore: f64,
    whole: f64,
    steps: Value,
}

impl Drill {
    fn run(settings: &Settings, keys: &Keys) -> anyhow::Result<Self> {
        rustix::fs::sync();
        let mut command = keys.etcdr(settings);
        command.args(["drill", "latest", "--output", "json", "--sandbox"]).arg(&keys.dir);
        let output = command.env("ETCD_BIN_DIR", &settings.etcd).output()?;
        let report: Value = serde_json::from_slice(&output.stdout).with_context(|| {
            format!("the drill says: {}", String::from_utf8_lossy(&output.stderr))
        })?;
        let drilled = report.pointer("/scenarios/0").context("a drill without a scenario")?;
        let whole = drilled["rto_seconds"].as_f64();
        let whole =
            whole.with_context(|| format!("no cluster came back: {}", report["summary"]))?;
        let steps = drilled["steps"].as_array().context("a drill without steps")?;
        let restoring = steps
            .iter()
            .filter(|step| step["step"].as_str().is_some_and(|name| RESTORING.contains(&name)));
        let restore = restoring.filter_map(|step| step["seconds"].as_f64()).sum();
        Ok(Self { restore, whole, steps: drilled["steps"].clone() })
    }
}

/// Seconds of the restore alone, and until the member answers.
async fn by_etcdutl(
    settings: &Settings,
    binary: &EtcdBinary,
    plain: &Path,
) -> anyhow::Result<(f64, f64)> {
    let target = plain.with_file_name("recovered");
    let peer = free_urls(1)?.pop().context("no free port")?;
    let mut restore = Command::new(settings.tool("etcdutl"));
    restore.args(["snapshot", "restore"]).arg(plain).arg("--data-dir").arg(&target);
    restore.args(["--name", "m", "--initial-cluster", &format!("m={peer}")]);
    restore.args(["--initial-advertise-peer-urls", &peer]);
    rustix::fs::sync();
    let began = Instant::now();
    measure(&mut restore)?;
    let restored = began.elapsed().as_secs_f64();
    let member = MemberSpec { peer_url: Some(peer), ..MemberSpec::new("m", &target) };
    let cluster = LocalCluster::start(binary, &[member], &ClusterOptions::default()).await?;
    let healthy = began.elapsed().as_secs_f64();
    ensure!(!cluster.endpoints().is_empty(), "no member");
    cluster.stop().await?;
    std::fs::remove_dir_all(&target)?;
    Ok((restored, healthy))
}
