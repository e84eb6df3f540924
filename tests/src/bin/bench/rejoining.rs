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

use crate::{Settings, fill};

/// Longest wait for each step.
const PATIENCE: Duration = Duration::from_secs(900);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// In a process of its own: the nodes are told by its environment which etcdr they are.
pub(crate) fn run(settings: &Settings, megabytes: u64) -> anyhow::Result<Value> {
    println!("\n== a member of {megabytes} MB comes back ==");
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["rejoin", &megabytes.to_string()]).env("ETCDR_BIN", &settings.etcdr);
    let output = command.output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "the nodes did not come back: {said}");
    let line = output.stdout.split(|byte| *byte == b'\n').rfind(|line| line.starts_with(b"{"));
    let figures: Value = serde_json::from_slice(line.context("no figures")?)?;
    println!("{figures:#}\nwanted: a voter again after at most 7 s for each GB");
    Ok(figures)
}

/// Measures, and prints one line of JSON.
pub(crate) async fn rejoin(megabytes: u64) -> anyhow::Result<()> {
    let (place, version) = (Backup::new(), versions::newest());
    let mut nodes = Node::fleet(&place, version, &["a", "b", "c"]);
    for node in &mut nodes {
        node.config["node"]["on_data_loss"] = json!("join");
        let flags = &mut node.config["node"]["flags"];
        // As in production: on the disk, and with room.
        flags["unsafe-no-fsync"] = json!(false);
        flags["quota-backend-bytes"] = json!(8_i64 << 30);
        node.write();
        node.start(&place);
    }
    let client = wait("a leader", async || {
        let client = Client::connect(&ConnectOptions::new(&nodes[0].client)).await.ok()?;
        client.current_revision().await.ok().map(|_| client)
    });
    let client = client.await?;
    fill(&client, megabytes << 20).await?;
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
