//! Keys of drills.

use serde_json::{Value, json};

use super::{By, Here, Row, Stage};

pub(super) fn rows() -> Vec<Row> {
    const KEPT: &str = "each_drill_leaves_a_signed_report_and_a_webhook_hears_of_changes_once";
    const AGENT: &str =
        "an_agent_drills_on_schedule_gives_way_to_a_snapshot_and_every_agent_shows_the_proof";
    vec![
        ("drills.cron", "agent", By(AGENT)),
        ("drills.time_zone", "agent", By("all_problems_of_a_file_are_told_with_their_keys")),
        (
            "drills.scenarios[]",
            "drill",
            Here(|stage| {
                drill(stage, json!({"scenarios": ["lost-key"]}), |run| {
                    run["scenario"] == "lost-key"
                });
            }),
        ),
        (
            "drills.members",
            "drill",
            Here(|stage| drill(stage, json!({"members": 3}), |run| run["members"] == 3)),
        ),
        (
            "drills.sandbox",
            "drill",
            Here(|stage| refused(stage, json!({"sandbox": "/dev/null/none"}), "sandbox")),
        ),
        (
            "drills.etcd_bin_dirs",
            "drill",
            Here(|stage| {
                refused(stage, json!({"etcd_bin_dirs": ["/no/such/folder"]}), "etcd.binary");
            }),
        ),
        (
            "drills.target_version",
            "drill",
            Here(|stage| {
                drill(stage, json!({"target_version": "3.5"}), |run| {
                    run["etcd_version"].as_str().is_some_and(|version| version.starts_with("3.5."))
                });
            }),
        ),
        (
            "drills.max_size",
            "drill",
            Here(|stage| refused(stage, json!({"max_size": 1}), "limit.size")),
        ),
        (
            "drills.max_memory",
            "drill",
            Here(|stage| refused(stage, json!({"max_memory": 1}), "limit.memory")),
        ),
        (
            "drills.max_time",
            "drill",
            Here(|stage| refused(stage, json!({"max_time": "1ms"}), "limit.time")),
        ),
        ("drills.nice", "drill", Here(nice)),
        ("drills.signing_key", "drill", By(KEPT)),
        ("drills.public_keys", "agent, drill", By("only_keys_that_are_trusted_vouch_for_a_report")),
        (
            "drills.target_age",
            "agent",
            By("status_and_metrics_tell_what_was_proven_last_and_what_went_wrong_since"),
        ),
        ("notify.url_file", "drill", By(KEPT)),
        ("notify.retry_for", "drill", By(KEPT)),
    ]
}

/// What a drill with these keys reports.
fn run(stage: &Stage, patch: Value, more: &[&str]) -> Value {
    if stage.json(json!({}), &["snapshot", "list"])["snapshots"] == json!([]) {
        stage.save(json!({})).ok();
    }
    let dirs: Vec<_> = etcdr_tests::versions::versions().iter().map(|one| &one.dir).collect();
    let mut drills = json!({"etcd_bin_dirs": dirs, "sandbox": stage.place.path("")});
    super::merge(&mut drills, patch);
    let identity = stage.place.path("keys/identity.txt");
    let patch = json!({"drills": drills, "restore": {"identities": [identity]}});
    let args = [&["drill", "--no-report", "--output", "json"], more].concat();
    let said = stage.run(patch, &args);
    let report = said.json();
    report["scenarios"][0].clone()
}

fn drill(stage: &Stage, patch: Value, fits: fn(&Value) -> bool) {
    let run = run(stage, patch, &[]);
    assert!(fits(&run) && run["verdict"] == "proven", "{run:#}");
}

/// A drill that ends at this check, which says nothing about the backup.
fn refused(stage: &Stage, patch: Value, check: &str) {
    let run = run(stage, patch, &[]);
    assert_eq!(run["verdict"], "not_carried_out", "{run:#}");
    let failed = run["checks"]
        .as_array()
        .unwrap()
        .iter()
        .any(|one| one["name"] == check && one["outcome"] != "passed");
    assert!(failed, "{check}: {run:#}");
}

fn nice(stage: &Stage) {
    // The priority of every etcd with a parent that drills, as the kernel says it.
    let script = "for p in /proc/[0-9]*; do grep -qx etcd $p/comm 2>/dev/null && \
                  cut -d' ' -f19 $p/stat; done | grep -qx 13";
    let run = run(stage, json!({"nice": 13}), &["--exec", script]);
    assert_eq!(run["verdict"], "proven", "{run:#}");
}
