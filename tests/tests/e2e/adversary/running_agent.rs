//! Tests that a running agent detects tampering with its repository.

use std::fs;
use std::path::PathBuf;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::trees::{copy_tree, move_tree, remove_tree};
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use serde_json::{Value, json};

use super::scenario::edit_json;

/// A running agent with a signed repository and an etcd cluster.
struct AgentFixture {
    backup: BackupFixture,
    agent: Agent,
    socket: String,
    _cluster: Cluster,
}

impl AgentFixture {
    /// Starts an agent and waits for its first snapshot. Its schedule takes no further snapshots.
    fn new() -> Self {
        let mut backup = BackupFixture::without_repository();
        let keys = ["signing.key", "signing.pub"].map(|name| backup.path(&format!("keys/{name}")));
        backup.set_env("ETCDR_SIGNING_KEY", &keys[0]);
        backup.set_env("ETCDR_PUBLIC_KEY", &keys[1]);
        backup.run(&["init", "--recipient", &backup.recipient()]).assert_ok();

        let cluster = Cluster::new(versions::newest(), 1, &backup.dir().join("live"));
        let mut agent = Agent::new(&backup, "a", cluster.endpoint(), "@yearly");
        agent.config["repository"]["signing_key"] = json!(keys[0]);
        agent.config["repository"]["public_key"] = json!(keys[1]);
        agent.config["agent"]["state_dir"] = json!(backup.path("state"));
        agent.write_config();
        agent.start(&backup);
        agent.wait_for_log(wording("log.snapshot-saved"));

        let socket = agent.config["agent"]["admin"]["listen"].as_str().unwrap().to_owned();
        let fixture = Self { backup, agent, socket, _cluster: cluster };
        fixture.refresh_and_wait("it is on target", |status| status["newest"]["on_target"] == true);
        fixture
    }

    fn cluster_dir(&self) -> PathBuf {
        PathBuf::from(self.backup.repository.trim_start_matches("file://")).join("default")
    }

    /// Pauses and resumes the agent, which makes it list the repository immediately.
    fn trigger_listing(&self) {
        for subcommand in ["pause", "resume"] {
            self.backup.run(&["agent", subcommand, "--all", "--agent", &self.socket]).assert_ok();
        }
    }

    /// Makes the agent list the repository, and waits until its status satisfies `condition`.
    #[track_caller]
    fn refresh_and_wait(&self, description: &str, condition: impl Fn(&Value) -> bool) {
        self.trigger_listing();
        self.wait_for_status(description, condition);
    }

    /// Waits until the agent's status satisfies `condition`, without triggering a listing.
    #[track_caller]
    fn wait_for_status(&self, description: &str, condition: impl Fn(&Value) -> bool) {
        wait_until(
            description,
            || condition(&self.agent.status()),
            || self.agent.status().to_string(),
        );
    }
}

fn has_warning(status: &Value, code: &str) -> bool {
    status["warnings"].as_array().unwrap().iter().any(|warning| warning["code"] == code)
}

#[test]
#[ignore = "extended: slow"]
fn running_agent_detects_tampering_with_its_repository() {
    let fixture = AgentFixture::new();
    let id = fixture.backup.snapshot_ids().remove(0);
    let saved_copy = fixture.backup.path("kept");
    let images = fixture.cluster_dir().join("images");
    copy_tree(&images, &saved_copy);

    // An unsigned manifest dated in the future is ignored, and the genuine snapshot stays the
    // newest.
    let manifest = fixture.cluster_dir().join(format!("manifests/{id}.json"));
    let forged_id = id.replacen(&id[..4], "9999", 1);
    let forged_manifest = fixture.cluster_dir().join(format!("manifests/{forged_id}.json"));
    fs::copy(&manifest, &forged_manifest).unwrap();
    edit_json(&forged_manifest, |value| value["id"] = json!(forged_id));
    fixture.refresh_and_wait("the true one is the newest", |status| {
        status["newest"]["id"] == id.as_str() && status["newest"]["on_target"] == true
    });
    fs::remove_file(forged_manifest).unwrap();

    // Delete only the snapshot data, so that the manifest still exists. The agent checks the data
    // every minute, or every 10 s while paused. The sleep lets the listing that the pause triggers
    // finish first.
    let run_agent_command = |subcommand| {
        fixture.backup.run(&["agent", subcommand, "--all", "--agent", &fixture.socket]).assert_ok()
    };
    run_agent_command("pause");
    std::thread::sleep(std::time::Duration::from_secs(2));
    remove_tree(&images).unwrap();
    fixture.wait_for_status("there is none", |status| {
        status["newest"]["on_target"] == false && has_warning(status, "snapshots.missing")
    });
    run_agent_command("resume");

    let page = fixture.agent.http_get("/").1;
    assert!(page.contains(wording("status.snapshot-data-missing")), "{page}");
    assert!(fixture.agent.http_get("/metrics").1.contains("etcdr_on_target 0"));

    move_tree(&saved_copy, &images);
    fixture.refresh_and_wait("it is over", |status| {
        status["newest"]["on_target"] == true && !has_warning(status, "snapshots.missing")
    });

    // Delete everything. For one minute, the agent trusts its own latest snapshot over a listing.
    remove_tree(fixture.cluster_dir()).unwrap();
    fixture.refresh_and_wait("it is missed", |status| has_warning(status, "snapshots.missing"));
}
