//! An agent in monitor-only mode runs drills on external snapshots and reports their problems.

use std::fs;

use etcdr_tests::backup::{assert_matches_schema, files_under};
use etcdr_tests::etcd::{Cluster, free_port};
use etcdr_tests::fleet::{http_get, wait_until};
use etcdr_tests::trees::remove_tree;
use etcdr_tests::versions;
use etcdr_tests::wording::wording_with;
use serde_json::json;

use super::{
    SNAPSHOT_TIME, backdate, external_fixture, flip_middle_bit, run_json, snapshot_bytes,
    write_file,
};

#[test]
#[ignore = "extended: slow"]
fn monitor_only_agent_drills_the_newest_files_and_reports_each_problem() {
    let (backup, dir) = external_fixture();
    let bytes = snapshot_bytes();
    let port = free_port();
    write_file(&dir, "good/a.db", &bytes);
    write_file(&dir, format!("bad/a-{SNAPSHOT_TIME}"), &flip_middle_bit(bytes.clone()));

    let config = json!({
        "etcd": "none",
        "repositories": [
            { "name": "cron", "url": dir, "files": true },
            { "name": "away", "url": backup.path("unmounted"), "files": true },
        ],
        "drills": { "cron": "0 0 1 1 *", "etcd_bin_dirs": [versions::newest().dir] },
        "watch": { "every": "200ms", "files_target_age": "3h" },
        "agent": { "http": format!("127.0.0.1:{port}") },
    });
    fs::write(backup.path("etcdr.yaml"), config.to_string()).unwrap();
    let check_text = backup.run(&["config", "check"]).assert_code(1).stdout_text();
    assert!(
        check_text.contains(&wording_with("config.cluster-count", &[&2]))
            && check_text.contains("watched.away"),
        "{check_text}"
    );

    let before = files_under(&dir);
    let mut agent = backup.spawn(&["agent"]);
    let wait_for_metric = |line: &str| {
        let log = || fs::read_to_string(backup.path("spawned.log")).unwrap();
        wait_until(
            line,
            || http_get(port, "/metrics").1.contains(line),
            || http_get(port, "/metrics").1 + &log(),
        );
    };
    let wait_for_problem = |cluster: &str, kind: &str, value: u8| {
        wait_for_metric(&format!("etcd_cluster=\"{cluster}\",problem=\"{kind}\"}} {value}"));
    };

    wait_for_problem("good", "unproven", 0);
    wait_for_problem("good", "stale", 0);
    ["damaged", "stale", "unproven"].iter().for_each(|kind| wait_for_problem("bad", kind, 1));
    wait_for_metric("etcdr_watch_repository_up{repository=\"away\"} 0");
    wait_for_metric(
        "etcdr_watch_target_age_seconds{repository=\"cron\",etcd_cluster=\"good\"} 10800",
    );

    let (_, response) = http_get(port, "/status.json");
    assert_matches_schema(
        &serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap(),
    );
    let drill_failure = wording_with("drill.bad-file", &[&format!("bad/a-{SNAPSHOT_TIME}")]);
    assert!(http_get(port, "/").1.contains(&drill_failure));
    assert_eq!(files_under(&dir), before);

    agent.signal("TERM");
    assert_eq!(agent.wait(), 0);
    let _agent = backup.spawn(&["agent"]);

    // The cluster has lost all its data, and the cron job keeps saving snapshots of it.
    let empty_cluster = Cluster::new(versions::newest(), 1, &backup.dir().join("live"));
    empty_cluster.ctl(&["snapshot", "save", dir.join("good/b.db").to_str().unwrap()]);
    wait_for_problem("good", "shrunk", 1);

    backdate(&write_file(&dir, "good/c.db", b""));
    wait_for_problem("good", "unreadable", 1);
    remove_tree(dir.join("bad")).unwrap();
    wait_for_problem("bad", "gone", 1);
    write_file(&dir, "new/a.db", &bytes);
    wait_for_problem("new", "unproven", 0);

    let history = run_json(&backup, "drill history --cluster good", 0);
    assert_eq!(history["drills"].as_array().unwrap().len(), 1, "a restart repeats no drill");
}
