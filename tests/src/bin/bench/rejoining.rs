//! Measures how long a member takes to become a voter again after losing its data directory.
//!
//! The cluster has three supervisors (`etcdr node` with `on_data_loss: join`), one of which rejoins
//! as a new member.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use etcdr_node::{Client, ConnectOptions};
use etcdr_schemas::MemberId;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::node::Node;
use etcdr_tests::versions;
use serde_json::{Value, json};

use crate::measure::check_goals;
use crate::streaming::put_changes;
use crate::{Settings, fill_with_used_data};

/// The timeout for each step of the benchmark.
const STEP_TIMEOUT: Duration = Duration::from_secs(900);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The number of log entries that etcd retains after a Raft snapshot.
const RETAINED_RAFT_ENTRIES: u64 = 5000;
/// The number of log entries between Raft snapshots in the `database` case.
const SNAPSHOT_COUNT: u64 = 1000;

/// Runs the benchmark for both ways in which the leader can update a new member.
///
/// The leader sends its `log` if the log is still complete, as in a freshly filled cluster. A
/// leader that has run for longer sends its `database` instead.
pub(crate) fn run(settings: &Settings, megabytes: u64) -> anyhow::Result<Vec<Value>> {
    ["log", "database"]
        .into_iter()
        .map(|transfer| run_in_subprocess(settings, megabytes, transfer))
        .collect()
}

/// Runs [`rejoin`] in a child process, because the harness selects the etcdr binary through the
/// `ETCDR_BIN` environment variable.
fn run_in_subprocess(settings: &Settings, megabytes: u64, transfer: &str) -> anyhow::Result<Value> {
    println!("\n== a member of {megabytes} MB comes back, and the leader sends its {transfer} ==");
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["rejoin", &megabytes.to_string(), transfer]).env("ETCDR_BIN", &settings.etcdr);
    let output = command.output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "the nodes did not come back: {stderr}");

    let line = output.stdout.split(|byte| *byte == b'\n').rfind(|line| line.starts_with(b"{"));
    let mut results: Value = serde_json::from_slice(line.context("no figures")?)?;
    let [bytes, started, voter] = ["database_bytes", "started_seconds", "voter_again_seconds"]
        .map(|name| results[name].as_f64().unwrap_or(f64::NAN));
    results["ratios"] = json!(check_goals(&[
        ("seconds until etcd is started", started, "-"),
        ("seconds until it votes", voter, "-"),
        ("seconds for each GB", voter / (bytes / 1e9), "<= 7"),
    ]));
    Ok(results)
}

/// Measures one rejoin and prints the result as a line of JSON. `transfer` is `log` or `database`.
pub(crate) async fn rejoin(megabytes: u64, transfer: &str) -> anyhow::Result<()> {
    let fixture = BackupFixture::new();
    let version = versions::newest();
    let mut nodes = Node::new_cluster(&fixture, version, &["a", "b", "c"]);
    for node in &mut nodes {
        node.config["node"]["on_data_loss"] = json!("join");
        let flags = &mut node.config["node"]["flags"];
        // Use production settings: fsync enabled and a large quota.
        flags["unsafe-no-fsync"] = json!(false);
        flags["quota-backend-bytes"] = json!(8_i64 << 30);
        if transfer == "database" {
            flags["snapshot-count"] = json!(SNAPSHOT_COUNT);
        }
        node.write_config();
        node.start(&fixture);
    }

    let client = wait_for("a leader", async || {
        let client = Client::connect(&ConnectOptions::new(&nodes[0].client_url)).await.ok()?;
        client.current_revision().await.ok().map(|_| client)
    });
    let client = client.await?;
    fill_with_used_data(client.endpoint(), megabytes).await?;
    if transfer == "database" {
        put_changes(&client, RETAINED_RAFT_ENTRIES + 2 * SNAPSHOT_COUNT).await?;
    }
    wait_for("the member is known", async || {
        nodes[2].state_file("member.json").exists().then_some(())
    })
    .await?;

    let voter_id = async |name: &str| -> Option<MemberId> {
        let members = client.member_list(true).await.ok()?;
        members.iter().find(|member| member.name == name && !member.learner).map(|member| member.id)
    };
    let old_id = voter_id("c").await.context("c does not vote")?;

    nodes[2].kill();
    nodes[2].kill_etcd();
    let size = std::fs::metadata(nodes[2].data_dir().join("member/snap/db"))?.len();
    std::fs::remove_dir_all(nodes[2].data_dir())?;
    // The stale status file still reports the node as running.
    std::fs::remove_file(nodes[2].state_file("status.json"))?;

    let start = Instant::now();
    nodes[2].start(&fixture);
    let time_to_start = wait_for("it has started", async || {
        (nodes[2].status()["phase"] == "running").then(|| start.elapsed())
    });
    let time_to_start = time_to_start.await?;
    wait_for("it votes", async || voter_id("c").await.filter(|id| *id != old_id)).await?;

    let results = json!({
        "sent": transfer,
        "database_bytes": size,
        "started_seconds": time_to_start.as_secs_f64(),
        "voter_again_seconds": start.elapsed().as_secs_f64(),
    });
    println!("{results}");
    Ok(())
}

/// Calls `poll` until it returns a value, or fails after [`STEP_TIMEOUT`].
async fn wait_for<T>(description: &str, poll: impl AsyncFn() -> Option<T>) -> anyhow::Result<T> {
    let start = Instant::now();
    loop {
        if let Some(value) = poll().await {
            return Ok(value);
        }
        ensure!(start.elapsed() < STEP_TIMEOUT, "not within {STEP_TIMEOUT:?}: {description}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
