//! A restored copy runs next to its ancestor, and both have an agent with the same cluster name.

use std::net::TcpListener;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::versions;
use serde_json::{Value, json};

use crate::stream::{archiving_agent, start_archiving, wait_for_archive};
use crate::{boot_restored, one_member_layout, restore};

const WAITING: &str = "cluster.ancestor_running";
const TWO_CLUSTERS: &str = "cluster.interleaved";

#[test]
#[ignore = "extended: slow"]
fn rehearsal_cannot_replace_production() {
    let mut backup = BackupFixture::new();
    let (production, agents) = start_archiving(&mut backup, |_| ());
    production.put("/owner", "production");
    wait_for_archive(&production, &agents);

    let members = one_member_layout(&backup);
    restore(&backup, &["now"], &members, &[]);
    let copy = boot_restored(versions::newest(), members);
    copy.put("/owner", "rehearsal");
    let mut agent = start_waiting_agent(&backup, (&production, &agents), &copy);
    assert_eq!(read_owner(&backup, "now"), Ok("production".to_owned()));

    // An operator's snapshot ends the wait.
    let config = agent.config_file().display().to_string();
    backup.use_cluster(&copy);
    let diagnosis = diagnose(&backup, &agent);
    assert!(diagnosis["instructions"].to_string().contains("--take-over"), "{diagnosis:#}");
    let save = backup.run(&["snapshot", "save", "--config", &config, "--output=json"]);
    save.assert_code(3).assert_notice(TWO_CLUSTERS);
    copy.put("/archived", "1");
    wait_for_archive(&copy, std::slice::from_ref(&agent));
    let copy_id = cluster_id(&agent);
    agent.kill();

    backup.use_cluster(&production);
    // Production has stored nothing since, but it is serving.
    assert_eq!(diagnose(&backup, &agents[0])["situation"], "other_cluster");
    check_readers(&backup, (&production, &agents[0]), &copy_id);
    check_removal(&backup, &agents[0], &copy_id);
}

/// Starts an agent for the copy, and checks that it waits, even once production is silent.
fn start_waiting_agent(
    backup: &BackupFixture,
    (production, agents): (&Cluster, &[Agent]),
    copy: &Cluster,
) -> Agent {
    let heartbeat = TcpListener::bind("127.0.0.1:0").unwrap();
    heartbeat.set_nonblocking(true).unwrap();
    let url = format!("http://{}/", heartbeat.local_addr().unwrap());

    let mut agent = archiving_agent(backup, "copy", copy.endpoint());
    agent.config["schedules"] = json!([{"name": "daily", "cron": "@daily"}]);
    agent.config["agent"]["state_dir"] = backup.path("copy.state").into();
    agent.config["watch"] = json!({"heartbeat_url": url});
    // The agent watches for two intervals, which must outlast a stall of this machine.
    agent.config["stream"]["interval"] = "15s".into();
    agent.write_config();
    production.put("/tick", "0");
    wait_for_archive(production, agents);
    agent.start(backup);
    agent.wait_until_listening();
    let is_waiting = || {
        production.put("/tick", "1");
        has_urgent_warning(&agent.status(), WAITING)
    };
    wait_until("the agent waits", is_waiting, || agent.log());

    agent.kill();
    wait_for_archive(production, agents);
    agent.config["stream"]["interval"] = "1s".into();
    agent.write_config();
    agent.start(backup);
    agent.wait_for_status("it still waits", |status| status["health"]["code"] == WAITING);

    let list = backup.run_json(&["snapshot", "list"]);
    assert_eq!(list["cluster_id"], cluster_id(&agents[0]).as_str());
    assert!(heartbeat.accept().is_err(), "the heartbeat was called");
    agent
}

/// Checks that one more change of production is enough for every reader to report both clusters.
fn check_readers(backup: &BackupFixture, (production, agent): (&Cluster, &Agent), copy_id: &str) {
    let snapshots = backup.run_json(&["snapshot", "list"])["snapshots"].clone();
    let is_ambiguous = || {
        production.put("/tick", "2");
        read_owner(backup, "now") == Err(21)
    };
    wait_until("`now` is ambiguous", is_ambiguous, || agent.log());
    let time = format!("@{}", snapshots[0]["time"].as_str().unwrap());
    for name in ["latest", &time] {
        assert_eq!(read_owner(backup, name), Err(21), "{name}");
    }
    for (id, owner) in [(&*cluster_id(agent), "production"), (copy_id, "rehearsal")] {
        assert_eq!(read_owner(backup, &format!("now@{id}")), Ok(owner.to_owned()));
    }

    let reports: [(&[&str], &str); 3] = [
        (&["audit", "--no-report"], "\"snapshot.cluster.interleaved\""),
        (&["status", "--all-clusters"], "\"two_clusters\""),
        (&["status", "--all-clusters", "--no-size"], "\"two_clusters\""),
    ];
    for (command, code) in reports {
        let report = backup.run(&[command, &["--output=json"]].concat()).stdout_text();
        assert!(report.contains(code), "{report}");
    }
    let offered = diagnose(backup, agent)["moments"].to_string();
    for id in [&*cluster_id(agent), copy_id] {
        assert!(offered.contains(id), "{offered}");
    }
    let warns = || has_urgent_warning(&request_status(backup, agent), TWO_CLUSTERS);
    wait_until("production's agent warns", warns, || agent.log());

    let list = backup.run_json(&["snapshot", "list"]);
    assert_eq!(list["live_clusters"].as_array().map(Vec::len), Some(2), "{list:#}");
    assert_eq!(list["cluster_id"], copy_id, "production has saved no snapshot since");
}

/// Follows the steps of the guide that remove the copy's backups.
fn check_removal(backup: &BackupFixture, agent: &Agent, copy_id: &str) {
    let delete =
        |id: &str| backup.run(&["snapshot", "delete", "--etcd-cluster", id, "--force", "--yes"]);
    backup.run(&["snapshot", "save", "--agent", address(agent), "--warnings-ok"]).assert_ok();
    delete(&cluster_id(agent)).assert_code(1);
    delete(copy_id).assert_ok();
    delete(copy_id).assert_code(1);

    assert_eq!(read_owner(backup, "now"), Ok("production".to_owned()));
    backup.run(&["audit", "--no-report"]).assert_ok();
    let is_healthy = || request_status(backup, agent)["health"]["level"] == "good";
    wait_until("production is healthy", is_healthy, || agent.status().to_string());
}

/// Returns the value of `/owner` at a recovery point, or else the exit code.
fn read_owner(backup: &BackupFixture, name: &str) -> Result<String, i32> {
    let output = backup.run(&["snapshot", "get", name, "/owner"]);
    if output.code == 0 { Ok(output.stdout_text().trim().to_owned()) } else { Err(output.code) }
}

/// Runs `etcdr status`, which makes the agent list the repository again.
fn request_status(backup: &BackupFixture, agent: &Agent) -> Value {
    backup.run(&["status", "--agent", address(agent), "--output=json"]).json()
}

fn diagnose(backup: &BackupFixture, agent: &Agent) -> Value {
    let config = agent.config_file().to_str().unwrap();
    backup.run(&["recover", "--config", config, "--output=json"]).json()
}

fn address(agent: &Agent) -> &str {
    agent.config["agent"]["admin"]["listen"].as_str().unwrap()
}

fn cluster_id(agent: &Agent) -> String {
    agent.status()["cluster_id"].as_str().unwrap().to_owned()
}

fn has_urgent_warning(status: &Value, code: &str) -> bool {
    let mut warnings = status["warnings"].as_array().into_iter().flatten();
    warnings.any(|warning| warning["code"] == code && warning["urgent"] == true)
}
