//! Tests how an agent reports failing members in its log, status page and metrics, and on the
//! command line.

use std::path::PathBuf;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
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
    let backup = BackupFixture::new();
    let mut cluster = Cluster::new(versions::newest(), 3, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    let mut agent =
        Agent::new(&backup, "one", cluster.endpoint(), "@every 2s").with_short_takeover();
    agent.start(&backup);
    wait_until("a snapshot", || !backup.snapshot_ids().is_empty(), || agent.log());
    wait_until("it is ready", || agent.http_get("/readyz").0 == 200, || agent.log());

    cluster.kill_member(2);
    agent.wait_for_log(wording("log.member-down"));
    cluster.kill_member(1);
    let no_quorum_message = wording_with("status.no-quorum", &[&1, &3]);
    agent.wait_for_log(&no_quorum_message);

    // A snapshot that started before the agent detected the loss logs the same text as a warning,
    // so match the longer message.
    let saving_message = format!("{no_quorum_message}{}", wording("log.saving-without-quorum"));
    agent.wait_for_log(&saving_message);
    let log = agent.log();
    let line = log.lines().find(|line| line.contains(&saving_message)).unwrap();
    assert!(line.contains("ERROR"), "{line}");

    let is_latest_suspect = || {
        let details = backup.run_json(&["snapshot", "show", "latest"]);
        details["manifest"]["suspect"].to_string().contains(&no_quorum_message)
    };
    wait_until("snapshots go on", is_latest_suspect, || agent.log());
    let has_one_warning = || warning_codes(&agent.status(), true) == ["cluster.no_quorum"];
    wait_until("it is one urgent item", has_one_warning, || agent.status().to_string());

    let status = agent.status();
    assert_eq!(warning_codes(&status, false), [""; 0], "{status}");
    assert!(status["warnings"][0]["text"].to_string().contains(&no_quorum_message), "{status}");
    assert_eq!(status["quorum"]["held"], false, "{status}");
    assert_eq!(status["ready"], true, "it saves: {status}");

    assert_eq!(agent.http_get("/readyz").0, 200);
    assert!(agent.http_get("/").1.contains(&no_quorum_message), "{}", agent.http_get("/").1);
    let metrics = agent.http_get("/metrics").1;
    assert!(metrics.lines().any(|line| line == "etcdr_quorum 0.0"), "{metrics}");

    let socket = agent.config["agent"]["admin"]["listen"].as_str().unwrap().to_owned();
    let text = backup.run(&["status", "--agent", &socket]).assert_code(1).stdout_text();
    assert!(
        text.contains(&no_quorum_message) && text.contains(wording("status.can-save")),
        "{text}"
    );
    assert!(
        text.trim_end().lines().last().unwrap().starts_with(wording("status.no-quorum-first-step")),
        "{text}"
    );

    let saving_message = format!("{no_quorum_message}{}", wording("log.saving-without-quorum"));
    assert_eq!(agent.log().matches(&saving_message).count(), 1, "said once\n{}", agent.log());
}

#[test]
#[ignore = "extended: slow"]
fn agent_saves_from_another_member_while_its_own_is_down() {
    let backup = BackupFixture::new();
    let mut cluster = Cluster::new(versions::newest(), 3, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    let mut agent =
        Agent::new(&backup, "one", cluster.endpoint(), "@every 2s").with_short_takeover();
    agent.start(&backup);
    wait_until("a snapshot", || !backup.snapshot_ids().is_empty(), || agent.log());

    // A stopped process still accepts connections, but never responds.
    cluster.signal_member(0, "STOP");
    agent.wait_for_log(wording("log.local-member-down"));
    let count_before = backup.snapshot_ids().len();
    wait_until(
        "snapshots go on",
        || backup.snapshot_ids().len() > count_before + 1,
        || agent.log(),
    );

    let status = agent.status();
    assert_eq!(status["ready"], true, "{status}");
    assert_eq!(warning_codes(&status, true), ["member.own_down"], "{status}");
    assert_eq!(status["quorum"]["held"], true, "{status}");
    assert_eq!(agent.http_get("/readyz").0, 200);

    let page = agent.http_get("/").1;
    let member_down_message = wording_with("status.member-down", &[&"m0"]);
    for text in
        [member_down_message.as_str(), wording("page.can-save"), wording("page.member-down")]
    {
        assert!(page.contains(text), "no {text:?} in\n{page}");
    }

    let own_member =
        status["members"].as_array().unwrap().iter().find(|member| member["own"] == true);
    let id = own_member.unwrap()["id"].as_str().unwrap();
    let metrics = agent.http_get("/metrics").1;
    let gauge = format!("etcdr_member_up{{member=\"{id}\"}} 0");
    assert!(metrics.contains(&gauge) && metrics.contains("etcdr_ready 1"), "{metrics}");

    let socket = agent.config["agent"]["admin"]["listen"].as_str().unwrap().to_owned();
    let text = backup.run(&["status", "--agent", &socket]).assert_code(3).stdout_text();
    let quorum = wording_with("status.quorum", &[&2, &3]);
    let urgent = format!("{}: {member_down_message}", wording("status.urgent"));
    for part in [wording("status.can-save"), &quorum, &urgent] {
        assert!(text.contains(part), "no {part:?} in\n{text}");
    }

    cluster.signal_member(0, "CONT");
    agent.wait_for_log(wording("log.member-up"));
    wait_until("all is well", || warning_codes(&agent.status(), true).is_empty(), || agent.log());

    cluster.kill();
    let reports_no_member = || {
        let (code, text) = agent.http_get("/readyz");
        code == 503 && text.contains(wording("ready.no-member"))
    };
    wait_until("nobody can be saved from", reports_no_member, || agent.log());
    let status = agent.status();
    assert_eq!(warning_codes(&status, true), ["member.own_down"], "one cause, one item: {status}");
    assert_eq!(status["health"]["state"], "etcd_down", "{status}");
    let page = agent.http_get("/").1;
    assert!(page.contains(&format!("<title>{} ·", wording("page.title-etcd-down"))), "{page}");
    backup.run(&["status", "--agent", &socket]).assert_code(1);
}
