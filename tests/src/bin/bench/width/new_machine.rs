//! Measures the time from the first `recover` on a blank machine until etcd serves.
//!
//! The bucket has a week of generated backups, followed by a snapshot of a used database.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use chrono::Utc;
use etcdr_node::EtcdBinary;
use etcdr_tests::aged::AgedRepository;
use etcdr_tests::kubelet::{CONTAINER_DATA_DIR, Kubelet};
use etcdr_tests::memory_bucket::Object;
use etcdr_tests::process::{CommandOutput, run_to_exit};
use serde_json::{Value, json};
use tokio::runtime::Handle;

use super::row::measure_row;
use crate::downloading::{PLAIN_OBJECT, rclone_copy};
use crate::measure::check_goals;
use crate::recovering::recover_with_etcdutl;
use crate::{Settings, fill_with_used_data};

const HOURS_PER_WEEK: usize = 168;
const MAX_RECOVERY_TIME: Duration = Duration::from_secs(600);

pub(super) fn run(settings: &Settings, mut aged: AgedRepository) -> anyhow::Result<Value> {
    let megabytes = std::env::var("ETCDR_BENCH_DOWNLOAD_MB").unwrap_or("400".to_owned()).parse()?;
    println!("\n== a blank machine, with a week of backups and {megabytes} MB in the bucket ==");
    let runtime = Handle::current();
    aged.set_hours(HOURS_PER_WEEK, true);
    runtime.block_on(fill_with_used_data(aged.cluster.endpoint(), megabytes))?;
    let revision = aged.cluster.revision();
    let plain_file = aged.backup.path("plain.db");
    aged.cluster.ctl(&["--command-timeout=600s", "snapshot", "save", &plain_file]);

    let manifests = aged.backup.path("kubernetes/manifests");
    fs::create_dir_all(&manifests)?;
    let pod = format!("{manifests}/etcd.yaml");
    fs::write(&pod, pod_manifest(&aged))?;
    aged.add_host_files(&pod, "lost-host");
    aged.cluster.kill();
    fs::remove_file(pod)?;

    let bin = aged.backup.dir().join("bin");
    fs::create_dir(&bin)?;
    symlink("/bin/sleep", bin.join("kubelet"))?;
    symlink("/bin/false", bin.join("systemctl"))?;
    aged.backup.set_env("PATH", &format!("{}:{}", bin.display(), std::env::var("PATH")?));
    let kubelet = Kubelet::start(aged.backup.dir().to_owned(), None);

    let home = tempfile::tempdir()?;
    let measure = |name: &str, args: &[&str]| {
        let mut command = aged.backup.command(args);
        measure_row(name, command.env("HOME", home.path()).arg("--quiet"), &[&aged.bucket])
    };
    let restore = measure("restore now", &["restore", "now", "--kubernetes", "--data-dir=now"]);
    let recent = measure("diff", &["diff", "--warnings-ok"]);
    let diagnosis = measure("recover", &["recover", "--manifests", &manifests]);
    let endpoint = aged.cluster.endpoint().to_owned();
    let etcdctl = settings.tool("etcdctl");
    let watcher = std::thread::spawn(move || wait_until_served(&etcdctl, &endpoint));
    let recovery = measure(
        "recover --yes",
        &["recover", "--manifests", &manifests, "--clients-stopped", "--yes"],
    );
    let ended = Instant::now();
    let (served, served_at) = watcher.join().map_err(|_| anyhow!("cannot wait for etcd"))?;
    let is_serving =
        served.code == 0 && served.json()["header"]["revision"].as_i64() > Some(revision);
    ensure!(is_serving, "etcd does not serve the restored data: {served:?}");
    drop(kubelet);

    let plain = Object { bytes: fs::read(&plain_file)?.into(), modified: Utc::now() };
    aged.bucket.contents().objects.insert("plain.db".to_owned(), plain);
    fs::remove_file(&plain_file)?;
    let mut rclone = rclone_copy(&aged.bucket);
    let download = measure_row("rclone", rclone.args([PLAIN_OBJECT, &plain_file]), &[&aged.bucket]);
    let binary = runtime.block_on(EtcdBinary::locate(Some(&settings.etcd), None))?;
    let (etcdutl, until_served) =
        runtime.block_on(recover_with_etcdutl(settings, &binary, plain_file.as_ref()))?;
    let start = until_served - etcdutl;
    println!("etcdutl: {etcdutl:.1} s; etcd's start: {start:.1} s");

    let seconds = |row: &Value| row["seconds"].as_f64().unwrap_or(f64::NAN);
    let parts = seconds(&diagnosis) + seconds(&restore) + start;
    // The command goes on to save a snapshot, for which nobody waits.
    let outage = seconds(&recovery) - ended.saturating_duration_since(served_at).as_secs_f64();
    println!("recover --yes, until etcd serves: {outage:.1} s");
    let waited = seconds(&diagnosis) + outage;
    let ratios = check_goals(&[
        ("diff, s", seconds(&recent), "<= 5"),
        ("diagnosis, s", seconds(&diagnosis), "<= 5"),
        ("--yes / diagnosis, restore, start", outage / parts, "<= 1"),
        ("both / rclone, etcdutl, start", waited / (seconds(&download) + until_served), "-"),
    ]);
    Ok(json!({
        "rows": [restore, recent, diagnosis, recovery, download],
        "seconds_until_served": outage,
        "etcdutl_seconds": etcdutl,
        "etcd_start_seconds": start,
        "ratios": ratios,
    }))
}

/// Reads a key as soon as etcd listens. Returns the response, and the time at which it came.
fn wait_until_served(etcdctl: &Path, endpoint: &str) -> (CommandOutput, Instant) {
    let started = Instant::now();
    let address = endpoint.trim_start_matches("http://");
    while TcpStream::connect(address).is_err() && started.elapsed() < MAX_RECOVERY_TIME {
        std::thread::sleep(Duration::from_millis(20));
    }
    let get = ["--endpoints", endpoint, "--command-timeout=60s", "get", "/base", "-w=json"];
    (run_to_exit(Command::new(etcdctl).args(get), &[]), Instant::now())
}

/// Returns a static pod manifest for the cluster's only member.
fn pod_manifest(aged: &AgedRepository) -> String {
    let members = aged.cluster.ctl_json(&["member", "list"]);
    let peer = members["members"][0]["peerURLs"][0].as_str().unwrap_or_default();
    let (client, data_dir) = (aged.cluster.endpoint(), aged.backup.path("etcd"));
    format!(
        "metadata:\n  name: etcd\nspec:\n  containers:\n  - command:\n    - etcd\n    \
         - --name=m0\n    - --data-dir={CONTAINER_DATA_DIR}\n    \
         - --listen-client-urls={client}\n    - --advertise-client-urls={client}\n    \
         - --listen-peer-urls={peer}\n    - --initial-advertise-peer-urls={peer}\n    \
         - --initial-cluster=m0={peer}\n    name: etcd\n    \
         volumeMounts: [{{name: data, mountPath: {CONTAINER_DATA_DIR}}}]\n  volumes:\n  \
         - name: data\n    hostPath:\n      type: DirectoryOrCreate\n      path: {data_dir}\n"
    )
}
