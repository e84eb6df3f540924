//! Tests of agents that keep a replica up to date, including during outages of either repository.

use std::path::PathBuf;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::process::notice_text;
use etcdr_tests::s3::S3Server;
use etcdr_tests::trees::{move_tree, swap_trees};
use etcdr_tests::versions;
use etcdr_tests::wording::{wording, wording_with};
use serde_json::{Value, json};

/// A cluster, a primary repository in a directory, and a replica in an S3 bucket.
struct ReplicationFixture {
    backup: BackupFixture,
    cluster: Cluster,
    s3: S3Server,
}

impl ReplicationFixture {
    fn new() -> Self {
        let backup = BackupFixture::new();
        let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
        cluster.put("/a", "1");

        let s3 = S3Server::start();
        let lines =
            s3.env(&s3.address).into_iter().map(|(name, value)| format!("{name}={value}\n"));
        std::fs::write(backup.path("bucket.env"), lines.collect::<String>()).unwrap();

        let fixture = Self { backup, cluster, s3 };
        let file = fixture.agent("init", "@daily", json!({})).config_file().display().to_string();
        let recipient = fixture.backup.recipient();
        let init_args =
            ["--config", &file, "--repository", "bucket", "init", "--recipient", &recipient];
        fixture.backup.run(&init_args).assert_ok();
        fixture
    }

    /// Configures, but does not start, an agent that copies to the bucket. `replica_settings` are
    /// added to the replica's configuration.
    fn agent(&self, name: &str, cron: &str, replica_settings: Value) -> Agent {
        let mut agent = Agent::new(&self.backup, name, self.cluster.endpoint(), cron);
        let mut replica = json!({
            "name": "bucket", "url": self.s3.url(),
            "credentials_file": self.backup.path("bucket.env"),
        });
        replica.as_object_mut().unwrap().extend(replica_settings.as_object().unwrap().clone());
        agent.config["repositories"] = json!([replica]);
        agent.write_config();
        agent
    }

    /// Returns the IDs of the snapshots in the bucket.
    fn copied_ids(&self) -> Vec<String> {
        let keys = self.s3.object_keys().into_iter();
        let manifests = keys.filter(|key| key.contains("/manifests/") && key.ends_with(".json"));
        manifests.map(|key| key.rsplit('/').next().unwrap().replace(".json", "")).collect()
    }
}

/// Returns the value of the metric `name` for the replica `bucket`.
fn replica_metric(agent: &Agent, name: &str) -> Option<f64> {
    let text = agent.http_get("/metrics").1;
    let prefix = format!("{name}{{repository=\"bucket\"}} ");
    text.lines().find_map(|line| line.strip_prefix(&prefix)).and_then(|value| value.parse().ok())
}

fn late_copies_warning(agent: &Agent) -> Option<Value> {
    let status = agent.status();
    let mut warnings = status["warnings"].as_array().unwrap().iter();
    warnings.find(|warning| warning["code"] == "copies.late").cloned()
}

/// The agent copies each snapshot after saving it, and a replica outage does not block saves.
#[test]
#[ignore = "extended: slow"]
fn agent_copies_after_each_save_and_replica_outage_does_not_block_saves() {
    let mut fixture = ReplicationFixture::new();
    let mut agent = fixture.agent("one", "@every 3s", json!({"within": "5s"}));
    agent.write_config();
    agent.start(&fixture.backup);

    // Copies yield to saves, so on a slow host they catch up only while no snapshot is due.
    let set_schedule = |agent: &mut Agent, cron: &str| {
        agent.config["schedules"][0]["cron"] = cron.into();
        agent.write_config();
    };
    wait_until("three are copied", || fixture.copied_ids().len() >= 3, || agent.log());
    set_schedule(&mut agent, "@daily");
    wait_until(
        "nothing waits",
        || replica_metric(&agent, "etcdr_copy_lag_seconds") == Some(0.0),
        || agent.http_get("/metrics").1,
    );
    assert_eq!(replica_metric(&agent, "etcdr_copy_within_seconds"), Some(5.0));
    assert!(
        agent.http_get("/").1.contains(&format!("<h2>{}</h2>", wording("page.copies-heading")))
    );

    fixture.s3.stop();
    let count_before = fixture.backup.snapshot_ids().len();
    set_schedule(&mut agent, "@every 3s");
    wait_until(
        "it is late",
        || late_copies_warning(&agent).is_some(),
        || agent.status().to_string(),
    );
    wait_until(
        "snapshots are taken",
        || fixture.backup.snapshot_ids().len() > count_before + 3,
        || agent.log(),
    );
    assert!(replica_metric(&agent, "etcdr_copy_lag_seconds").unwrap() > 5.0);
    assert_eq!(agent.http_get("/readyz").0, 200, "{}", agent.http_get("/readyz").1);

    let status = agent.status();
    assert!(!status["warnings"].to_string().contains("store.failed"), "{status}");
    assert_eq!(status["last_failure"], Value::Null, "no save has failed");
    let warning = late_copies_warning(&agent).unwrap();
    assert_eq!(warning["urgent"], false);
    assert!(
        warning["text"]
            .as_str()
            .unwrap()
            .contains(&wording_with("status.copies-late", &[&"bucket"])),
        "{warning}"
    );

    let socket = agent.config["agent"]["admin"]["listen"].as_str().unwrap().to_owned();
    let text = fixture.backup.run(&["status", "--agent", &socket]).assert_code(3).stdout_text();
    assert!(
        text.contains(wording("status.copies-heading"))
            && text.contains(wording("status.copies-late-mark")),
        "{text}"
    );

    set_schedule(&mut agent, "@daily");
    fixture.s3.restart();
    wait_until(
        "it catches up",
        || late_copies_warning(&agent).is_none(),
        || agent.status().to_string(),
    );
    wait_until("all are there", || fixture.copied_ids().len() > count_before, || agent.log());
    assert!(agent.process().is_running());
}

#[test]
#[ignore = "extended: slow"]
fn only_one_agent_copies_and_another_takes_over_when_it_dies() {
    let fixture = ReplicationFixture::new();
    let mut agents = [
        fixture.agent("a", "@every 4s", json!({"within": "3s"})),
        fixture.agent("b", "@every 4s", json!({"within": "3s"})),
    ];
    agents.iter_mut().for_each(|agent| agent.start(&fixture.backup));
    let combined_logs = |agents: &[Agent]| agents.iter().map(Agent::log).collect::<String>();
    wait_until("five are copied", || fixture.copied_ids().len() >= 5, || combined_logs(&agents));

    let copied_total =
        |agent: &Agent| replica_metric(agent, "etcdr_copied_snapshots_total").unwrap_or_default();
    let copied_by_agents = copied_total(&agents[0]) + copied_total(&agents[1]);
    let replica_count = fixture.copied_ids().len() as f64;
    assert!(
        copied_by_agents <= replica_count + 1.0,
        "{copied_by_agents} were copied, and {replica_count} are there"
    );

    let busier_agent = usize::from(copied_total(&agents[1]) > copied_total(&agents[0]));
    agents[busier_agent].kill();
    let count_before = fixture.copied_ids().len();
    wait_until(
        "the other one goes on",
        || fixture.copied_ids().len() > count_before + 2,
        || combined_logs(&agents),
    );
}

/// The agent copies only snapshots newer than `since` and prunes the replica. With `copy: false`,
/// it only monitors the replica.
#[test]
#[ignore = "extended: slow"]
fn agent_copies_recent_snapshots_and_prunes_replicas_unless_copying_is_off() {
    let fixture = ReplicationFixture::new();
    let snapshot_file = etcdr_tests::source::SourceSnapshot::for_version(versions::newest())
        .file
        .display()
        .to_string();
    fixture.backup.run(&["snapshot", "import", &snapshot_file]).assert_ok();
    std::thread::sleep(std::time::Duration::from_secs(3));

    let replica_settings = json!({"since": "2s", "retention": {"keep_last": 2}});
    let mut agent = fixture.agent("one", "@every 2s", replica_settings);
    agent.config["prune"] = json!({"cron": "@every 3s"});
    agent.config["retention"] = json!({"keep_last": 100});
    agent.write_config();
    agent.start(&fixture.backup);

    agent.wait_for_log(&format!("{} repository=\"bucket\"", wording("log.pruned")));
    wait_until("some are pruned there", || fixture.backup.snapshot_ids().len() > 6, || agent.log());
    wait_until(
        "few are there",
        || fixture.copied_ids().len() <= 4,
        || format!("{:?}", fixture.copied_ids()),
    );
    let imported = fixture.backup.snapshot_ids().pop().unwrap();
    assert!(!fixture.copied_ids().contains(&imported), "it is older than `since`");

    agent.config["repositories"][0]["copy"] = false.into();
    agent.config["repositories"][0]["since"] = "1h".into();
    agent.write_config();
    wait_until(
        "it only looks",
        || replica_metric(&agent, "etcdr_copy_missing_snapshots") > Some(3.0),
        || agent.http_get("/metrics").1,
    );
}

#[test]
#[ignore = "extended: slow"]
fn snapshots_go_to_the_replica_during_a_primary_outage_and_are_copied_back() {
    let mut fixture = ReplicationFixture::new();
    fixture.backup.unset_env("ETCDR_REPOSITORY");
    let mut agents =
        ["a", "b"].map(|name| fixture.agent(name, "@every 4s", json!({"within": "3s"})));
    for agent in &mut agents {
        // A lock that is not renewed within half of this period is given up.
        agent.config["agent"]["takeover"] = json!("8s");
        agent.write_config();
        agent.start(&fixture.backup);
    }
    agents.iter().for_each(Agent::wait_until_listening);
    let log = || agents[0].log();
    let file = agents[0].config_file().display().to_string();
    let run = |args: &[&str]| fixture.backup.run(&[args, &["--config", &file]].concat());
    wait_until("there is a copy", || !fixture.copied_ids().is_empty(), log);

    let primary_dir = fixture.backup.path("repository");
    let moved_dir = fixture.backup.path("away");
    // Put a file in place of the directory, so that a write in progress cannot recreate it.
    std::fs::write(&moved_dir, "").unwrap();
    swap_trees(&primary_dir, &moved_dir);
    fixture.cluster.ctl(&["put", "/a", "2"]);

    let reports_newest_in_replica = |agent: &Agent| {
        agent.status().to_string().contains(&wording_with("status.newest-in-replica", &[&"bucket"]))
    };
    wait_until("both say where it is", || agents.iter().all(reports_newest_in_replica), log);
    assert!(agents[0].status().to_string().contains("store.failed"));
    let newest_id = fixture.copied_ids().into_iter().max().unwrap();

    // The status includes the replica's newest snapshot, even on an agent that starts during the
    // outage.
    let mut late_agent = fixture.agent("c", "@daily", json!({}));
    late_agent.start(&fixture.backup);
    late_agent.wait_until_listening();
    for agent in agents.iter().chain([&late_agent]) {
        let is_counted = || {
            let newest = agent.status()["newest"].take();
            newest["repository"] == "bucket" && newest["id"].as_str() >= Some(&newest_id)
        };
        wait_until("the snapshot counts", is_counted, || agent.status().to_string());
    }
    late_agent.kill();

    let output = run(&["snapshot", "get", "now", "/a"])
        .assert_ok()
        .assert_stderr(&wording_with("replica.used", &[&"bucket"]));
    assert_eq!(output.stdout_text().trim(), "2");

    // The primary repository returns, but lacks the newest snapshots.
    agents.iter_mut().for_each(Agent::kill);
    move_tree(&moved_dir, &primary_dir);
    let restored = run(&["restore", "now", "--data-dir", "restored", "--output", "json"]);
    let receipt = restored.assert_ok().assert_notice("replica.newest").json();
    assert!(notice_text(&receipt, "replica.newest").contains("bucket"), "{receipt}");
    assert_eq!(receipt["plan"]["revision"], 3);

    agents[0].start(&fixture.backup);
    wait_until("it is copied back", || run(&["verify", &newest_id]).code == 0, || agents[0].log());
    let is_in_primary = |id: &String| run(&["verify", id]).code == 0;
    wait_until("all are", || fixture.copied_ids().iter().all(is_in_primary), || agents[0].log());
    run(&["audit"]).assert_ok();
}
