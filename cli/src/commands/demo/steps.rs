//! The steps of the demo. Each returns its result, and a line that describes what it has observed.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::PathBuf;
use std::time::Duration;

use etcdr_node::{
    Client, ClusterOptions, EtcdBinary, HelperProcess, LocalCluster, MemberSpec, free_urls,
};
use etcdr_schemas::pb::etcd::RangeRequest;
use etcdr_schemas::report::DemoReport;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::objects::{self, KeyValue};
use super::stage_log::DemoStageLog;
use super::terminal::Terminal;
use crate::failure::{Failure, FailureContext as _, Result};

/// The inputs of the demo.
pub(super) struct DemoSetup {
    /// The number of keys to write.
    pub(super) key_count: u32,
    /// The etcd binary to run.
    pub(super) etcd_binary: EtcdBinary,
    /// The temporary directory that contains all files of the demo.
    pub(super) root_dir: PathBuf,
}

const MEMBER_NAMES: [&str; 3] = ["a", "b", "c"];
const KEYS_PER_REQUEST: u32 = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The first snapshot of the most keys that the demo accepts takes minutes in a debug build.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(600);

/// Runs all steps in order and returns the report.
pub(super) async fn run(setup: &DemoSetup, quiet: bool) -> Result<DemoReport> {
    let mut log = DemoStageLog::new(quiet);
    let terminal = Terminal::open(&setup.root_dir, quiet);
    let cluster = log.run_stage("Start a temporary etcd", start_etcd(setup)).await?;
    let client = cluster.client(0).await?;

    let started = Agent::start(setup, &terminal, &cluster);
    let mut agent = log.run_stage("Start an agent, which archives every change", started).await?;
    log.run_stage("Make two mistakes", make_mistakes(&client, &mut agent)).await?;
    log.run_stage("Find them", find_mistakes(&terminal)).await?;
    log.run_stage("Put the deleted object back", undelete(&terminal, &client)).await?;

    let destroyed = destroy_cluster(setup, cluster, agent);
    let original = log.run_stage("Write once more, and destroy the cluster", destroyed).await?;
    let cluster = log.run_stage("Restore three new members", restore(setup, &terminal)).await?;
    let identical = log.run_stage("Read from each member", compare(&cluster, original)).await?;

    cluster.stop().await?;
    Ok(DemoReport {
        etcd_version: setup.etcd_binary.version().to_string(),
        stages: log.into_stages(),
        identical,
    })
}

async fn start_etcd(setup: &DemoSetup) -> Result<(LocalCluster, String)> {
    let members = [MemberSpec::new("lost", setup.root_dir.join("lost"))];
    let cluster =
        LocalCluster::start(&setup.etcd_binary, &members, &ClusterOptions::default()).await?;

    let client = cluster.client(0).await?;
    let writer = client.writer();
    writer.txn_put(objects::namespaces(), 0).await?;
    writer.txn_put([objects::web_deployment(3), prices()], 0).await?;
    let count = setup.key_count;
    for first in (0..count).step_by(KEYS_PER_REQUEST as usize) {
        let last = first.saturating_add(KEYS_PER_REQUEST).min(count);
        writer.txn_put((first..last).map(objects::generate_kubernetes_object), 0).await?;
    }

    let version = setup.etcd_binary.version();
    Ok((cluster, format!("etcd {version} has a shop, and {count} other Kubernetes objects")))
}

fn prices() -> KeyValue {
    objects::config_map("shop", "prices", &json!({ "tea": "4.20" }))
}

/// The running agent.
struct Agent<'a> {
    process: HelperProcess,
    terminal: &'a Terminal,
}

impl<'a> Agent<'a> {
    async fn start(
        setup: &DemoSetup,
        terminal: &'a Terminal,
        cluster: &LocalCluster,
    ) -> Result<(Self, String)> {
        let path = |name: &str| setup.root_dir.join(name).display().to_string();
        let config = json!({
            "etcd": { "endpoint": cluster.connect_options(0)?.endpoint },
            "repository": {
                "url": path("backups"),
                "signing_key": path("keys/signing.key"),
                "public_key": path("keys/signing.pub"),
            },
            "restore": { "identities": [path("keys/identity.txt")] },
            // `latest` must stay the snapshot that the change archive starts with.
            "schedules": [],
            "stream": { "enabled": true, "interval": "1s" },
            "agent": {
                "state_dir": path("state"),
                "http": "",
                "admin": { "listen": format!("unix://{}", path("agent.sock")) },
            },
        });
        std::fs::write(path("etcdr.yaml"), config.to_string())?;

        terminal.run("keygen --dir keys").await?;
        terminal.run("init --recipient keys/recipient.txt").await?;
        let mut agent = Self { process: terminal.start_agent()?, terminal };
        agent.wait_for_archive(&cluster.client(0).await?).await?;
        Ok((agent, "The first snapshot is encrypted, signed and verified".to_owned()))
    }

    /// Waits until the repository has everything that etcd has.
    async fn wait_for_archive(&mut self, client: &Client) -> Result<()> {
        let revision = client.current_revision().await?;
        let deadline = Instant::now() + ARCHIVE_TIMEOUT;
        while Instant::now() < deadline {
            let status = self.terminal.agent_status().await?;
            if status["stream"]["durable"].as_i64() >= Some(revision.0) {
                return Ok(());
            }
            tokio::select! {
                _ = self.process.wait_for_exit() => break,
                () = sleep(POLL_INTERVAL) => {}
            }
        }
        let log = self.process.last_lines();
        Err(Failure::from_message(format!("the agent did not archive revision {revision}:\n{log}")))
    }
}

async fn make_mistakes(client: &Client, agent: &mut Agent<'_>) -> Result<((), String)> {
    client.writer().txn_put([objects::web_deployment(0)], 0).await?;
    client.writer().delete_range(prices().0, "").await?;
    agent.wait_for_archive(client).await?;
    Ok(((), "Scaled a Deployment to zero, and deleted a ConfigMap".to_owned()))
}

async fn find_mistakes(terminal: &Terminal) -> Result<((), String)> {
    terminal.run_and_show("diff latest now -n shop").await?;
    Ok(((), "This needed no API server".to_owned()))
}

async fn undelete(terminal: &Terminal, client: &Client) -> Result<((), String)> {
    terminal.run("undelete configmap/prices -n shop --yes --watch 1s").await?;
    require_value(client, prices()).await?;
    Ok(((), "etcd has the ConfigMap again".to_owned()))
}

fn last_write() -> KeyValue {
    objects::config_map("shop", "last-order", &json!({ "item": "tea" }))
}

/// Returns a hash of the contents that the cluster had.
async fn destroy_cluster(
    setup: &DemoSetup,
    cluster: LocalCluster,
    mut agent: Agent<'_>,
) -> Result<(u64, String)> {
    let client = cluster.client(0).await?;
    client.writer().txn_put([last_write()], 0).await?;
    agent.wait_for_archive(&client).await?;
    let contents = hash_contents(&client).await?;

    agent.process.stop(Duration::ZERO).await?;
    drop(client);
    cluster.stop().await?;
    std::fs::remove_dir_all(setup.root_dir.join("lost"))?;
    Ok((contents, "etcd and its data are gone, and no snapshot has the last write".to_owned()))
}

async fn restore(setup: &DemoSetup, terminal: &Terminal) -> Result<(LocalCluster, String)> {
    let mut members = Vec::new();
    let mut peers = Vec::new();
    for (name, url) in MEMBER_NAMES.into_iter().zip(free_urls(MEMBER_NAMES.len())?) {
        peers.push(format!("{name}={url}"));
        let member = MemberSpec::new(name, setup.root_dir.join("new").join(name));
        members.push(MemberSpec { peer_url: Some(url), ..member });
    }

    let peers = peers.join(",");
    terminal.run(&format!("restore now --all-members new --initial-cluster \\\n  {peers}")).await?;
    let cluster =
        LocalCluster::start(&setup.etcd_binary, &members, &ClusterOptions::default()).await?;
    Ok((cluster, "The members have started and elected a leader".to_owned()))
}

/// Returns `true` if every member has the `original` contents.
async fn compare(cluster: &LocalCluster, original: u64) -> Result<(bool, String)> {
    for (index, name) in MEMBER_NAMES.into_iter().enumerate() {
        let client = cluster.client(index).await?;
        let is_whole_cluster = client.member_list(true).await?.len() == MEMBER_NAMES.len();
        if !is_whole_cluster || hash_contents(&client).await? != original {
            return Ok((false, format!("Member {name} is DIFFERENT")));
        }
    }

    let client = cluster.client(0).await?;
    require_value(&client, last_write()).await?;
    client.writer().put("/etcdr/demo", "alive", 0).await?;
    Ok((true, "All keys and values match, and the cluster accepts writes".to_owned()))
}

async fn require_value(client: &Client, (key, value): KeyValue) -> Result<()> {
    let name = String::from_utf8_lossy(&key).into_owned();
    let found = client.range(RangeRequest { key, ..RangeRequest::default() }).await?.kvs;
    found.iter().find(|kv| kv.value == value).context(format!("etcd does not have {name}"))?;
    Ok(())
}

/// Hashes the member's own keys and values. A restore changes the HashKV, by its revision bump.
async fn hash_contents(client: &Client) -> Result<u64> {
    let mut hasher = DefaultHasher::new();
    let mut key = vec![0];
    loop {
        let request = RangeRequest {
            key: key.into(),
            range_end: vec![0].into(),
            limit: 10 * i64::from(KEYS_PER_REQUEST),
            ..RangeRequest::default()
        };
        let page = client.range(request).await?.kvs;
        let Some(last) = page.last() else { return Ok(hasher.finish()) };
        key = [&last.key[..], &[0]].concat();
        for kv in &page {
            (&kv.key, &kv.value).hash(&mut hasher);
        }
    }
}
