//! Tests of an agent that runs drills on a schedule and gives snapshots priority over them.

use std::path::PathBuf;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use serde_json::json;

/// A drill must end before the next one is due, which the default priority can prevent while other
/// tests keep the host busy.
const NORMAL_PRIORITY: u8 = 0;

/// A scheduled drill yields to a snapshot and restarts. Its result then appears on every agent.
#[test]
#[ignore = "extended: slow"]
fn scheduled_drill_yields_to_a_snapshot_and_every_agent_shows_its_result() {
    let backup = BackupFixture::new();
    let version = versions::newest();
    let cluster = Cluster::new(version, 1, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);

    let mut agents = ["drills", "looks"].map(|name| {
        let mut agent = Agent::new(&backup, name, cluster.endpoint(), "@yearly");
        agent.config["schedules"][0]["on_start"] = "overdue".into();
        agent
    });
    // A drill with three members takes long enough for a snapshot to interrupt it.
    agents[0].config["drills"] = json!({
        "cron": "@every 45s", "members": 3, "etcd_bin_dirs": [version.dir],
        "sandbox": backup.path(""), "nice": NORMAL_PRIORITY,
    });
    agents[0].config["restore"] = json!({"identities": [backup.path("keys/identity.txt")]});
    for agent in &mut agents {
        agent.write_config();
        agent.start(&backup);
    }

    agents[0].wait_for_log(wording("log.drill-started"));
    let socket = format!("unix://{}", backup.path("drills.sock"));
    backup.run(&["snapshot", "save", "--agent", &socket]).assert_ok();
    agents[0].wait_for_log(wording("log.drill-yields"));
    agents[0].wait_for_log(wording("log.drill-passed"));
    let log = agents[0].log();
    assert!(log.matches(wording("log.drill-started")).count() > 1, "{log}");

    let shows_passed_drill = || {
        let drills = agents[1].status()["drills"].clone();
        drills["last"]["verdict"] == "proven" && drills["last"]["by"] == "drills"
    };
    // An agent lists the repository again after writing to it, so trigger a save.
    let socket = format!("unix://{}", backup.path("looks.sock"));
    backup.run(&["snapshot", "save", "--agent", &socket]).assert_ok();
    wait_until("the other agent shows it", shows_passed_drill, || agents[1].status().to_string());

    let (code, metrics) = agents[1].http_get("/metrics");
    assert_eq!(code, 200);
    assert!(metrics.contains("etcdr_drill_outcome{outcome=\"proven\"} 1"), "{metrics}");
    let (code, page) = agents[1].http_get("/drill");
    assert!(code == 200 && page.contains(wording("drill.passed")), "{page}");

    for agent in &mut agents {
        agent.process().signal("TERM");
        assert_eq!(agent.process().wait(), 0, "{}", agent.log());
    }
}

#[test]
#[ignore = "extended: slow"]
fn drill_completes_despite_continuous_snapshots() {
    let backup = BackupFixture::new();
    let version = versions::newest();
    let cluster = Cluster::new(version, 1, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);

    let mut agent =
        Agent::new(&backup, "busy", cluster.endpoint(), "@every 1s").with_short_takeover();
    agent.config["drills"] = json!({
        "cron": "@every 45s", "members": 1, "etcd_bin_dirs": [version.dir],
        "sandbox": backup.path(""), "nice": NORMAL_PRIORITY,
    });
    agent.config["restore"] = json!({"identities": [backup.path("keys/identity.txt")]});
    agent.write_config();
    agent.start(&backup);

    agent.wait_for_log(wording("log.drill-yields"));
    agent.wait_for_log(wording("log.drill-passed"));
}
