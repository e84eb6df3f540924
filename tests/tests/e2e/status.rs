//! `status` and the readiness probe suggest how to repair etcd, with or without an agent.
//! `status` also shows the last prune, audit and drill.

use std::path::PathBuf;

use etcdr_tests::backup::{BackupFixture, assert_matches_schema};
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::process::CommandOutput;
use etcdr_tests::versions::newest;
use etcdr_tests::wording::{wording, wording_with};
use serde_json::Value;

use crate::reclaim::SmallCluster;

const RECLAIM_COMMAND: &str = "etcdr recover --reclaim-space";

fn suggests_recover(text: &str) -> bool {
    text.contains(&wording_with("status.run-recover", &[&"etcdr recover"]))
}

/// Runs `etcdr` with the agent's configuration file.
fn run_with_config(backup: &BackupFixture, agent: &Agent, args: &[&str]) -> CommandOutput {
    backup.run(&[args, &["--config", agent.config_file().to_str().unwrap()]].concat())
}

/// Returns stdout and stderr as a single line, so that line wrapping does not affect a search.
fn flatten_output(output: &CommandOutput) -> String {
    let text = format!("{} {}", output.stdout_text(), output.stderr);
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn status_without_an_agent_does_not_count_a_snapshot_that_failed_an_audit() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(newest(), 1, backup.path("live").as_ref());
    backup.use_cluster(&cluster);
    let agent = Agent::new(&backup, "one", cluster.endpoint(), "@yearly");
    agent.write_config();
    backup.save();
    let status = || flatten_output(&run_with_config(&backup, &agent, &["status"]));
    assert!(status().contains(wording("status.latest-point")), "{}", status());

    let key = backup.object_keys().into_iter().find(|key| key.contains("images/")).unwrap();
    let mut data = std::fs::read(backup.object_path(&key)).unwrap();
    *data.last_mut().unwrap() ^= 1;
    std::fs::write(backup.object_path(&key), data).unwrap();
    backup.run(&["audit"]).assert_code(20);

    assert!(status().contains(wording("status.no-point")), "{}", status());
}

#[test]
fn status_probes_the_member_instead_of_reporting_the_last_poll() {
    let backup = BackupFixture::new();
    let mut cluster = Cluster::new(newest(), 1, backup.path("live").as_ref());
    let mut agent = Agent::new(&backup, "one", cluster.endpoint(), "@yearly");
    agent.config["maintenance"]["every"] = "10m".into();
    agent.write_config();
    agent.start(&backup);
    agent.wait_for_status("healthy", |status| status["health"]["level"] == "good");
    let assert_down = || {
        let status = run_with_config(&backup, &agent, &["status", "--output", "json"]);
        assert_eq!(status.assert_code(1).json()["health"]["state"], "etcd_down");
    };

    cluster.signal_member(0, "STOP");
    assert_down();

    cluster.signal_member(0, "CONT");
    let status = || run_with_config(&backup, &agent, &["status"]);
    wait_until("healthy again", || status().code == 0, || flatten_output(&status()));

    cluster.kill();
    assert_down();
}

#[test]
fn status_suggests_reclaim_when_etcd_is_full_and_recover_when_it_is_down() {
    let mut backup = BackupFixture::new();
    let mut small = SmallCluster::new(newest(), 1, &[]);
    backup.use_cluster(&small.cluster);
    let mut agent = Agent::new(&backup, "one", small.cluster.endpoint(), "@yearly");
    agent.config["maintenance"]["every"] = "1s".into();
    agent.write_config();
    let healthy = flatten_output(&run_with_config(&backup, &agent, &["status"]));
    assert!(!healthy.contains("etcdr recover"), "{healthy}");

    small.fill_quota(|_| "/hot".to_owned());
    for command in [&["status"][..], &["snapshot", "save"]] {
        let text = flatten_output(&run_with_config(&backup, &agent, command));
        assert!(
            text.contains(wording("etcd.writes-rejected")) && text.contains(RECLAIM_COMMAND),
            "{text}"
        );
    }

    agent.start(&backup);
    let status = || flatten_output(&run_with_config(&backup, &agent, &["status"]));
    wait_until(
        "the agent reports the alarm",
        || status().contains(wording("status.writes-rejected")),
        status,
    );
    assert!(
        status().contains(RECLAIM_COMMAND) && !status().contains(wording("status.quota-left")),
        "{}",
        status()
    );

    small.cluster.kill();
    wait_until(
        "etcd is down",
        || status().contains(&wording_with("status.first-step", &[&"etcdr recover"])),
        status,
    );
    wait_until("the agent is not ready", || agent.http_get("/readyz").0 == 503, status);
    let ready = flatten_output(&run_with_config(
        &backup,
        &agent,
        &["agent", "ready", "--through", "kubectl exec"],
    ));
    assert!(suggests_recover(&ready), "{ready}");

    agent.kill();
    let text = flatten_output(&run_with_config(&backup, &agent, &["status"]).assert_code(1));
    assert!(
        text.contains(wording("status.cannot-query-etcd")) && suggests_recover(&text),
        "{text}"
    );
    // Only `recover` finds out which recovery point has the data, and where to restore it.
    assert!(!backup.snapshot_ids().is_empty() && !text.contains("etcdr restore"), "{text}");
}

#[test]
#[ignore = "extended: three members"]
fn status_without_agent_suggests_recover_after_quorum_loss() {
    let backup = BackupFixture::new();
    let mut cluster = Cluster::new(newest(), 3, &backup.dir().join("live"));
    let agent = Agent::new(&backup, "absent", cluster.endpoint(), "@yearly");
    cluster.kill_member(1);
    cluster.kill_member(2);

    // The surviving member keeps reporting a leader until the election timeout has passed.
    let status = || flatten_output(&run_with_config(&backup, &agent, &["status"]).assert_code(1));
    let points_to_recover =
        |text: String| text.contains(wording("status.no-quorum-title")) && suggests_recover(&text);
    wait_until("the lost quorum is reported", || points_to_recover(status()), status);
}

/// Returns the codes of the notices in a JSON report.
fn notice_codes(report: &Value) -> Vec<&str> {
    let notices = report["notices"].as_array().unwrap_or_else(|| panic!("no notices: {report}"));
    notices.iter().map(|notice| notice["code"].as_str().unwrap()).collect()
}

#[test]
fn upkeep_by_other_processes_is_shown_and_missing_upkeep_is_only_a_note() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(newest(), 1, &PathBuf::from(backup.path("live")));
    backup.use_cluster(&cluster);
    let oldest = backup.save();
    let mut agent = Agent::new(&backup, "one", cluster.endpoint(), "@yearly");
    agent.start(&backup);
    agent.wait_for_status("the upkeep is read", |status| {
        status["upkeep"].is_object() && status["health"]["level"] == "good"
    });

    let run = |args: &[&str]| run_with_config(&backup, &agent, args);
    let json = |args: &[&str]| {
        let report =
            serde_json::from_str(&run(&[args, &["--output", "json"]].concat()).stdout_text());
        let report: Value = report.unwrap();
        assert_matches_schema(&report);
        report
    };
    let commands = [&["status"][..], &["status", "--all-clusters"], &["config", "check"]];
    for command in commands {
        assert_eq!(notice_codes(&json(command)), ["upkeep.not_recorded"; 3], "{command:?}");
        let text = flatten_output(&run(command));
        assert!(text.contains("etcdr upkeep install") && !text.contains("Helm"), "{text}");
    }
    let (_, page) = agent.http_get("/");
    assert!(page.contains("<code>etcdr prune</code>"), "{page}");
    assert!(!page.contains('`') && !page.contains("Helm"), "{page}");
    agent.wait_for_status("the extent of the backups is known", |status| {
        let stored = &status["stored"];
        stored["other_bytes"].as_u64() > Some(0) && stored["oldest"] == oldest
    });
    run(&["status"]).assert_ok();

    backup.run(&["prune", "--keep-last", "5"]).assert_ok();
    backup.run(&["audit"]).assert_ok();
    let is_shown = |upkeep: &Value| {
        upkeep["prune"]["outcome"] == "ok"
            && upkeep["audit"]["outcome"] == "ok"
            && upkeep["drill"].is_null()
    };
    let status = || json(&["status"]);
    wait_until("status shows both", || is_shown(&status()["upkeep"]), || status().to_string());
    assert!(is_shown(&json(commands[1])["upkeep"][0]) && is_shown(&json(commands[2])["upkeep"]));
    for command in commands {
        assert_eq!(notice_codes(&json(command)), ["upkeep.not_recorded"], "{command:?}");
    }

    let (_, page) = agent.http_get("/");
    assert!(page.contains("<code>etcdr drill<") && !page.contains("<code>etcdr prune<"), "{page}");
    let (_, metrics) = agent.http_get("/metrics");
    for (task, outcome) in [("prune", "ok"), ("audit", "ok"), ("drill", "not_recorded")] {
        let series = format!("etcdr_upkeep_outcome{{task=\"{task}\",outcome=\"{outcome}\"}} 1");
        assert!(metrics.contains(&series), "{metrics}");
    }

    let etcd_dir = newest().dir.display().to_string();
    backup.run(&["drill", "--etcd-bin-dir", &etcd_dir]).assert_ok();
    agent.kill();
    agent.start(&backup);
    agent.wait_for_status("the drill is read", |status| {
        status["drills"]["proven"].is_object() && status["upkeep"]["drill"].is_object()
    });
    let text = run_with_config(&backup, &agent, &["status"]).stdout_text();
    assert_eq!(text.matches("drill").count(), 1, "{text}");
}

#[test]
fn helm_values_are_advised_in_the_pods_of_the_chart() {
    let mut backup = BackupFixture::new();
    backup.set_env("ETCDR_INSTALLER", "helm");
    let cluster = crate::one_member_cluster(&mut backup);
    backup.save();
    let mut agent = Agent::new(&backup, "one", cluster.endpoint(), "@yearly");
    agent.start(&backup);
    agent.wait_for_status("the upkeep is read", |status| status["upkeep"].is_object());

    for command in [&["status"][..], &["status", "--all-clusters"], &["config", "check"]] {
        let text = flatten_output(&run_with_config(&backup, &agent, command));
        assert!(text.contains("prune.enabled=true"), "{command:?}: {text}");
    }
    assert!(agent.http_get("/").1.contains("<code>drill.enabled=true</code>"));
}
