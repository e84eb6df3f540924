//! How long a member does not vote after its data directory was deleted: three nodes (`etcdr node`
//! with `on_data_loss: join`), of which one comes back as a new member.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use etcdr_node::{Client, ConnectOptions};
use etcdr_schemas::MemberId;
use etcdr_tests::backup::Backup;
use etcdr_tests::node::Node;
use etcdr_tests::versions;
use serde_json::{Value, json};

use crate::measure::goals;
use crate::streaming::put_all;
use crate::{Settings, fill};

/// Longest wait for each step.
const PATIENCE: Duration = Duration::from_secs(900);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Entries of its log that etcd keeps after a raft snapshot, and those between two of them here.
const KEPT_ENTRIES: u64 = 5000;
const SNAPSHOT_COUNT: u64 = 1000;

/// A leader sends its `log` as long as it has all of it, as in a cluster that was just filled. One
/// that has run for a while sends its `database`.
pub(crate) fn run(settings: &Settings, megabytes: u64) -> anyhow::Result<Vec<Value>> {
    ["log", "database"].into_iter().map(|sent| run_one(settings, megabytes, sent)).collect()
}

/// In a process of its own: the nodes are told by its environment which etcdr they are.
fn run_one(settings: &Settings, megabytes: u64, sent: &str) -> anyhow::Result<Value> {
    println!("\n== a member of {megabytes} MB comes back, and the leader sends its {sent} ==");
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["rejoin", &megabytes.to_string(), sent]).env("ETCDR_BIN", &settings.etcdr);
    let output = command.output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "the nodes did not come back: {stderr}");
    let line = output.stdout.split(|byte| *byte == b'\n').rfind(|line| line.starts_with(b"{"));
    let mut figures: Value = serde_json::from_slice(line.context("no figures")?)?;
    let [bytes, started, voter] = ["database_bytes", "started_seconds", "voter_again_seconds"]
        .map(|name| figures[name].as_f64().unwrap_or(f64::NAN));
    figures["ratios"] = json!(goals(&[
        ("seconds until etcd is started", started, "-"),
        ("seconds until it votes", voter, "-"),
        ("seconds for each GB", voter / (bytes / 1e9), "<= 7"),
    ]));
    Ok(figures)
}

/// Measures, and prints one line of JSON.
pub(crate) async fn rejoin(megabytes: u64, sent: &str) -> anyhow::Result<()> {
    let (place, version) = (Backup::new(), versions::newest());
    let mut nodes = Node::fleet(&place, version, &["a", "b", "c"]);
    for node in &mut nodes {
        node.config["node"]["on_data_loss"] = json!("join");
        let flags = &mut node.config["node"]["flags"];
        // As in production: on the disk, and with room.
        flags["unsafe-no-fsync"] = json!(false);
        flags["quota-backend-bytes"] = json!(8_i64 << 30);
        if sent == "database" {
            flags["snapshot-count"] = json!(SNAPSHOT_COUNT);
        }
        node.write();
        node.start(&place);
    }
    let client = wait("a leader", async || {
        let client = Client::connect(&ConnectOptions::new(&nodes[0].client)).await.ok()?;
        client.current_revision().await.ok().map(|_| client)
    });
    let client = client.await?;
    fill(&client, megabytes << 20).await?;
    if sent == "database" {
        put_all(&client, KEPT_ENTRIES + 2 * SNAPSHOT_COUNT).await?;
    }
    wait("the member is known", async || nodes[2].state("member.json").exists().then_some(()))
        .await?;
    let votes = async |wanted: &str| -> Option<MemberId> {
        let members = client.member_list(true).await.ok()?;
        members.iter().find(|one| one.name == wanted && !one.learner).map(|one| one.id)
    };
    let before = votes("c").await.context("c does not vote")?;
    nodes[2].kill();
    nodes[2].kill_etcd();
    let size = std::fs::metadata(nodes[2].data_dir().join("member/snap/db"))?.len();
    std::fs::remove_dir_all(nodes[2].data_dir())?;
    // It says that the node runs, which is over.
    std::fs::remove_file(nodes[2].state("status.json"))?;
    let began = Instant::now();
    nodes[2].start(&place);
    let running = wait("it has started", async || {
        (nodes[2].status()["phase"] == "running").then(|| began.elapsed())
    });
    let running = running.await?;
    wait("it votes", async || votes("c").await.filter(|id| *id != before)).await?;
    let figures = json!({
        "sent": sent,
        "database_bytes": size,
        "started_seconds": running.as_secs_f64(),
        "voter_again_seconds": began.elapsed().as_secs_f64(),
    });
    println!("{figures}");
    Ok(())
}

/// Asks again and again until there is an answer.
async fn wait<T>(what: &str, ask: impl AsyncFn() -> Option<T>) -> anyhow::Result<T> {
    let began = Instant::now();
    loop {
        if let Some(answer) = ask().await {
            return Ok(answer);
        }
        ensure!(began.elapsed() < PATIENCE, "not within {PATIENCE:?}: {what}");
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
