//! Tests how an agent reports failing members in its log, status page and metrics, and on the
//! command line.

use std::path::PathBuf;

use etcdr_tests::backup::Backup;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, until};
use etcdr_tests::versions;
use etcdr_tests::wording::{wording, wording_with};
use serde_json::Value;

/// Returns the codes of the urgent warnings in `status`, or of the other warnings if `urgent` is
/// `false`.
fn warning_codes(status: &Value, urgent: bool) -> Vec<&str> {
    let warnings = status["warnings"].as_array().unwrap().iter();
    warnings
        .filter(|warning| warning["urgent"] == urgent)
        .map(|warning| warning["code"].as_str().unwrap())
        .collect()
}

#[test]
#[ignore = "extended: slow"]
fn quorum_loss_raises_one_warning_and_snapshots_continue() {
    let backup = Backup::new();
    let mut cluster = Cluster::new(versions::newest(), 3, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    let mut agent = Agent::new(&backup, "one", cluster.endpoint(), "@every 2s");
    agent.start(&backup);
    until("a snapshot", || !backup.ids().is_empty(), || agent.said());
    until("it is ready", || agent.get("/readyz").0 == 200, || agent.said());

    cluster.kill_member(2);
    agent.says(wording("log.member-down"));
    cluster.kill_member(1);
    let no_quorum_message = wording_with("status.no-quorum", &[&1, &3]);
    agent.says(&no_quorum_message);

    // A snapshot that started before the agent detected the loss logs the same text as a warning,
    // so match the longer message.
    let saving_message = format!("{no_quorum_message}{}", wording("log.saving-without-quorum"));
    agent.says(&saving_message);
    let log = agent.said();
    let line = log.lines().find(|line| line.contains(&saving_message)).unwrap();
    assert!(line.contains("ERROR"), "{line}");

    let is_latest_suspect = || {
        let details = backup.json(&["snapshot", "show", "latest"]);
        details["manifest"]["suspect"].to_string().contains(&no_quorum_message)
    };
    until("snapshots go on", is_latest_suspect, || agent.said());
    let has_one_warning = || warning_codes(&agent.status(), true) == ["cluster.no_quorum"];
    until("it is one urgent item", has_one_warning, || agent.status().to_string());

    let status = agent.status();
    assert_eq!(warning_codes(&status, false), [""; 0], "{status}");
    assert!(status["warnings"][0]["text"].to_string().contains(&no_quorum_message), "{status}");
    assert_eq!(status["quorum"]["held"], false, "{status}");
    assert_eq!(status["ready"], true, "it saves: {status}");

    assert_eq!(agent.get("/readyz").0, 200);
    assert!(agent.get("/").1.contains(&no_quorum_message), "{}", agent.get("/").1);
    let metrics = agent.get("/metrics").1;
    assert!(metrics.lines().any(|line| line == "etcdr_quorum{} 0.0"), "{metrics}");

    let socket = agent.config["agent"]["admin"]["listen"].as_str().unwrap().to_owned();
    let text = backup.run(&["status", "--agent", &socket]).ends_with(1).stdout_text();
    assert!(
        text.contains(&no_quorum_message) && text.contains(wording("status.can-save")),
        "{text}"
    );
    assert!(
        text.trim_end().lines().last().unwrap().starts_with(wording("status.no-quorum-first-step")),
        "{text}"
    );

    let saving_message = format!("{no_quorum_message}{}", wording("log.saving-without-quorum"));
    assert_eq!(agent.said().matches(&saving_message).count(), 1, "said once\n{}", agent.said());
}

#[test]
#[ignore = "extended: slow"]
fn agent_saves_from_another_member_while_its_own_is_down() {
    let backup = Backup::new();
    let mut cluster = Cluster::new(versions::newest(), 3, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    let mut agent = Agent::new(&backup, "one", cluster.endpoint(), "@every 2s");
    agent.start(&backup);
    until("a snapshot", || !backup.ids().is_empty(), || agent.said());

    // A stopped process still accepts connections, but never responds.
    cluster.signal_member(0, "STOP");
    agent.says(wording("log.local-member-down"));
    let count_before = backup.ids().len();
    until("snapshots go on", || backup.ids().len() > count_before + 1, || agent.said());

    let status = agent.status();
    assert_eq!(status["ready"], true, "{status}");
    assert_eq!(warning_codes(&status, true), ["member.own_down"], "{status}");
    assert_eq!(status["quorum"]["held"], true, "{status}");
    assert_eq!(agent.get("/readyz").0, 200);

    let page = agent.get("/").1;
    let member_down_message = wording_with("status.member-down", &[&"m0"]);
    for text in
        [member_down_message.as_str(), wording("page.can-save"), wording("page.member-down")]
    {
        assert!(page.contains(text), "no {text:?} in\n{page}");
    }

    let own_member =
        status["members"].as_array().unwrap().iter().find(|member| member["own"] == true);
    let id = own_member.unwrap()["id"].as_str().unwrap();
    let metrics = agent.get("/metrics").1;
    let gauge = format!("etcdr_member_up{{member=\"{id}\"}} 0");
    assert!(metrics.contains(&gauge) && metrics.contains("etcdr_ready 1"), "{metrics}");

    let socket = agent.config["agent"]["admin"]["listen"].as_str().unwrap().to_owned();
    let text = backup.run(&["status", "--agent", &socket]).ends_with(3).stdout_text();
    let quorum = wording_with("status.quorum", &[&2, &3]);
    let urgent = format!("{}: {member_down_message}", wording("status.urgent"));
    for part in [wording("status.can-save"), &quorum, &urgent] {
        assert!(text.contains(part), "no {part:?} in\n{text}");
    }

    cluster.signal_member(0, "CONT");
    agent.says(wording("log.member-up"));
    until("all is well", || warning_codes(&agent.status(), true).is_empty(), || agent.said());

    cluster.kill();
    let reports_no_member = || {
        let (code, text) = agent.get("/readyz");
        code == 503 && text.contains(wording("ready.no-member"))
    };
    until("nobody can be saved from", reports_no_member, || agent.said());
    let status = agent.status();
    assert_eq!(warning_codes(&status, true), ["member.own_down"], "one cause, one item: {status}");
    assert_eq!(status["health"]["state"], "etcd_down", "{status}");
    assert!(agent.get("/").1.contains(wording("page.title-etcd-down")), "{}", agent.get("/").1);
    backup.run(&["status", "--agent", &socket]).ends_with(1);
}
