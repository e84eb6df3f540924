//! Measures a revert of 1,000 ConfigMaps on a real API server (`ETCDR_BENCH_ONLY=reverting`).
//!
//! The peer is `kubectl apply` of the same objects, which makes the mistake.

use anyhow::{Context as _, ensure};
use etcdr_tests::api_server::ApiServer;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::wait_until;
use etcdr_tests::process::{BackgroundProcess, run_to_exit};
use etcdr_tests::versions;
use serde_json::{Value, json};

use crate::measure::{Samples, check_goals, measure};

const OBJECTS: usize = 1_000;
/// The flags of each peer, its name, and the name of the ratio.
const PEERS: [(&str, &str, &str); 2] = [
    ("", "kubectl apply", "revert / apply"),
    ("--server-side", "kubectl apply --server-side", "revert / server-side apply"),
];

pub(crate) fn run(rounds: usize) -> anyhow::Result<Value> {
    println!("\n== A revert of {OBJECTS} objects ==");
    let server = ApiServer::find().context("run `make setup`, which provides Kubernetes")?;
    let backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 1, &backup.dir().join("live"));
    let flags = server.prepare(&backup, cluster.endpoint());
    let flags: Vec<_> = flags.iter().map(String::as_str).collect();
    let mut command = backup.command_of(&server.bin.join("kube-apiserver"), &flags);
    let process = BackgroundProcess::start(&mut command, &backup.dir().join("api-server.log"));

    let sh = |script: &str| run_to_exit(&mut server.shell(&backup, script), &[]);
    let is_ready = || sh("kubectl get namespace kube-system && kubectl create ns shop").code == 0;
    wait_until("the API server", is_ready, || process.log());
    let save = format!("etcdr snapshot save --warnings-ok --endpoints {}", cluster.endpoint());

    let (mut samples, mut goals) = (Vec::new(), Vec::new());
    for (number, (flags, peer, ratio)) in PEERS.into_iter().enumerate() {
        write_manifests(&backup, number)?;
        sh(&format!("kubectl apply {flags} -f good.json")).assert_ok();

        let (mut apply, mut revert) = (Samples::new(peer), Samples::new("etcdr revert"));
        for _ in 0..rounds {
            sh(&save).assert_ok();
            let mistake = format!("kubectl apply {flags} -f bad.json");
            apply.push(measure(&mut server.shell(&backup, &mistake))?);
            sh(&save).assert_ok();
            let undo = "etcdr revert latest~1 latest -n shop --yes";
            revert.push(measure(&mut server.shell(&backup, undo))?);
            let versions = sh("kubectl get configmaps -o jsonpath={.items[*].data.version}");
            ensure!(
                !versions.assert_ok().stdout_text().contains("bad"),
                "the revert is incomplete"
            );
        }

        apply.print(0);
        revert.print(0);
        goals.push((ratio, revert.median() / apply.median(), "<= 1"));
        samples.extend([apply.to_json(), revert.to_json()]);
    }
    Ok(json!({"samples": samples, "ratios": check_goals(&goals)}))
}

/// Writes `good.json` and `bad.json`, whose objects have `set` in their names.
fn write_manifests(backup: &BackupFixture, set: usize) -> std::io::Result<()> {
    for version in ["good", "bad"] {
        let config_map = |number| {
            json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"version": version},
                "metadata": {"name": format!("c{set}-{number}")}})
        };
        let items: Vec<_> = (0..OBJECTS).map(config_map).collect();
        let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
        std::fs::write(backup.path(&format!("{version}.json")), list.to_string())?;
    }
    Ok(())
}
