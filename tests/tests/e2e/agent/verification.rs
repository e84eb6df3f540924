//! Tests of the verification that an agent runs after each snapshot.
//!
//! A verification has three outcomes: `ok`, `damaged` and `unchecked`. A snapshot that could not be
//! checked must not be reported as damaged.

use etcdr_tests::backup::{BackupFixture, assert_matches_schema};
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::wording::wording;
use serde_json::{Value, json};

use crate::one_member_cluster;

/// Starts a cluster and an agent that takes one snapshot, with `patch` applied to the agent's
/// configuration. Waits for the verification, and returns the cluster, the agent and its status.
fn start_verifying_agent(
    backup: &mut BackupFixture,
    name: &str,
    patch: Value,
) -> (Cluster, Agent, Value) {
    let cluster = one_member_cluster(backup);
    let mut agent = Agent::new(backup, name, cluster.endpoint(), "@yearly");
    for (key, value) in patch.as_object().unwrap() {
        agent.config[key] = value.clone();
    }
    agent.write_config();
    agent.start(backup);

    let has_outcome = |outcome: &str| {
        let labels = format!("level=\"content\",outcome=\"{outcome}\"}} ");
        let metrics = agent.http_get("/metrics").1;
        metrics.lines().any(|line| {
            line.starts_with("etcdr_verifications_total")
                && line.contains(&labels)
                && !line.ends_with(" 0")
        })
    };
    let has_any_outcome =
        || has_outcome("ok") || has_outcome("damaged") || has_outcome("unchecked");
    wait_until("it is verified", has_any_outcome, || agent.log());

    let status = agent.wait_for_status("the status has the outcome", |status| {
        !status["last_verify"].is_null()
            || warning_codes(status).iter().any(|code| code.starts_with("verify."))
    });
    assert_matches_schema(&status);
    (cluster, agent, status)
}

fn warning_codes(status: &Value) -> Vec<String> {
    let warnings = status["warnings"].as_array().unwrap().iter();
    warnings.map(|warning| warning["code"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn missing_decryption_key_is_not_reported_as_damage_and_snapshot_stays_restorable() {
    let mut backup = BackupFixture::new();
    let patch = json!({"watch": {"verify": "content"}});
    let (_cluster, mut agent, status) = start_verifying_agent(&mut backup, "keyless", patch);

    let id = backup.snapshot_ids().remove(0);
    assert_eq!(status["newest"]["id"], id, "it is restorable: {status}");
    assert_eq!(status["newest"]["on_target"], true, "{status}");
    assert!(status["last_verify"].is_null(), "nothing was learned: {status}");
    assert!(warning_codes(&status).contains(&"verify.unchecked".to_owned()), "{status}");
    assert!(!warning_codes(&status).contains(&"verify.failed".to_owned()), "{status}");

    let metrics = agent.http_get("/metrics").1;
    assert!(metrics.contains("level=\"content\",outcome=\"damaged\"} 0"), "{metrics}");
    assert!(!metrics.contains("etcdr_last_verify_ok 0"), "{metrics}");

    let page = agent.http_get("/").1;
    assert!(
        page.contains(wording("status.not-verified")) && !page.contains(wording("page.damaged")),
        "{page}"
    );
    assert!(!agent.log().contains(wording("log.snapshot-damaged")), "{}", agent.log());

    // Once the decryption key is configured, the next verification clears the warning.
    let identities = json!({"identities": [backup.path("keys/identity.txt")]});
    agent.config["restore"] = identities;
    agent.config["schedules"] = json!([{"name": "now", "cron": "@every 1s"}]);
    agent.write_config();
    agent.process().signal("HUP");
    let is_warning_cleared = || !agent.http_get("/status.json").1.contains("verify.unchecked");
    wait_until("the warning ends", is_warning_cleared, || agent.log());
    agent.wait_for_log(wording("log.snapshot-verified"));
    agent.kill();
}

#[test]
fn completed_verification_appears_in_status() {
    let mut backup = BackupFixture::new();
    let patch = json!({
        "watch": {"verify": "content"},
        "restore": {"identities": [backup.path("keys/identity.txt")]},
    });
    let (_cluster, mut agent, status) = start_verifying_agent(&mut backup, "keyed", patch);

    assert_eq!(status["last_verify"]["failure"], Value::Null, "{status}");
    assert_eq!(status["last_verify"]["level"], "content", "{status}");
    assert!(warning_codes(&status).iter().all(|code| !code.starts_with("verify.")), "{status}");
    agent.kill();
}
