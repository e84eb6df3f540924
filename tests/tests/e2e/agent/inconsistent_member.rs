//! Tests how an agent reports a member whose data differs from the other members' data.

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::versions;
use etcdr_tests::wording::{wording, wording_with};
use serde_json::Value;

use crate::snapshot_save::member_consistency::{
    inconsistent_member_id, saved_value, start_inconsistent_cluster,
};

#[test]
#[ignore = "extended: slow"]
fn inconsistent_member_is_reported_in_log_manifest_metrics_and_status() {
    let version = versions::newest();
    let mut backup = BackupFixture::new();
    let cluster = start_inconsistent_cluster(&mut backup, version);
    let inconsistent_id = inconsistent_member_id(&cluster);

    // The agent runs next to the inconsistent member.
    let count_before = backup.snapshot_ids().len();
    let mut agent = Agent::new(&backup, "beside", &cluster.endpoints[2], "@yearly");
    agent.start(&backup);
    wait_until("a snapshot", || backup.snapshot_ids().len() > count_before, || agent.log());
    agent.wait_for_warning("members.dissent");
    let log = agent.log();
    let line = log.lines().find(|line| line.contains(wording("log.hash-mismatch"))).unwrap();
    assert!(line.contains(&inconsistent_id) && line.contains("ERROR"), "{line}");

    let details = backup.run_json(&["snapshot", "show", "latest"]);
    let manifest = &details["manifest"];
    let dissented = manifest["hash_kv"]["dissented"].as_array().unwrap();
    assert_eq!(dissented.len(), 1, "{details}");
    assert_eq!(dissented[0]["member_id"], inconsistent_id, "{details}");
    assert_eq!(manifest["hash_kv"]["agreed"].as_array().unwrap().len(), 2, "{details}");
    assert!(!manifest["suspect"].as_array().unwrap().is_empty(), "{details}");
    assert_ne!(manifest["source"]["member_id"], inconsistent_id, "{details}");
    assert_eq!(saved_value(&backup, &details), "agreed", "the majority's data is saved");

    let metrics = agent.http_get("/metrics").1;
    for metric in ["etcdr_members_dissenting 1", "etcdr_dissents_total 1"] {
        assert!(metrics.lines().any(|line| line == metric), "no {metric} in\n{metrics}");
    }

    let page = agent.http_get("/").1;
    assert!(page.contains(&format!("{}</span>", wording("page.hash-mismatch"))), "{page}");
    assert!(page.contains(&wording_with("status.hash-mismatch", &[&"m2"])), "{page}");

    let status = agent.http_get("/status.json").1;
    let status: Value = serde_json::from_str(status.split_once("\r\n\r\n").unwrap().1).unwrap();
    let flagged_members =
        status["members"].as_array().unwrap().iter().filter(|member| member["dissents"] == true);
    let flagged_members: Vec<_> =
        flagged_members.map(|member| member["id"].as_str().unwrap()).collect();
    assert_eq!(flagged_members, [inconsistent_id.as_str()], "{status}");
    let is_urgent_mismatch =
        |warning: &Value| warning["code"] == "members.dissent" && warning["urgent"] == true;
    assert!(status["warnings"].as_array().unwrap().iter().any(is_urgent_mismatch), "{status}");
}
