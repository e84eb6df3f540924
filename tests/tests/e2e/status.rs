//! `status` and the readiness probe suggest how to repair etcd, with or without an agent.

use etcdr_tests::backup::Backup;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, until};
use etcdr_tests::process::Said;
use etcdr_tests::versions::newest;
use etcdr_tests::wording::{wording, wording_with};

use crate::reclaim::SmallCluster;

const RECLAIM_COMMAND: &str = "etcdr recover --reclaim-space";

fn suggests_recover(text: &str) -> bool {
    text.contains(&wording_with("status.run-recover", &[&"etcdr recover"]))
}

/// Runs `etcdr` with the agent's configuration file.
fn run_with_config(backup: &Backup, agent: &Agent, args: &[&str]) -> Said {
    backup.run(&[args, &["--config", agent.file().to_str().unwrap()]].concat())
}

/// Returns stdout and stderr as a single line, so that line wrapping does not affect a search.
fn flatten_output(output: &Said) -> String {
    let text = format!("{} {}", output.stdout_text(), output.stderr);
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn status_suggests_reclaim_when_etcd_is_full_and_recover_when_it_is_down() {
    let mut backup = Backup::new();
    let mut small = SmallCluster::new(newest(), 1, &[]);
    backup.watch(&small.cluster);
    let mut agent = Agent::new(&backup, "one", small.cluster.endpoint(), "@yearly");
    agent.config["maintenance"]["every"] = "1s".into();
    agent.write();
    let healthy = flatten_output(&run_with_config(&backup, &agent, &["status"]));
    assert!(!healthy.contains("etcdr recover"), "{healthy}");

    small.fill(|_| "/hot".to_owned());
    for command in [&["status"][..], &["snapshot", "save"]] {
        let text = flatten_output(&run_with_config(&backup, &agent, command));
        assert!(
            text.contains(wording("etcd.writes-rejected")) && text.contains(RECLAIM_COMMAND),
            "{text}"
        );
    }

    agent.start(&backup);
    let status = || flatten_output(&run_with_config(&backup, &agent, &["status"]));
    until(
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
    until(
        "etcd is down",
        || status().contains(&wording_with("status.first-step", &[&"etcdr recover"])),
        status,
    );
    until("the agent is not ready", || agent.get("/readyz").0 == 503, status);
    let ready = flatten_output(&run_with_config(
        &backup,
        &agent,
        &["agent", "ready", "--through", "kubectl exec"],
    ));
    assert!(suggests_recover(&ready), "{ready}");

    agent.kill();
    let text = flatten_output(&run_with_config(&backup, &agent, &["status"]).ends_with(1));
    assert!(
        text.contains(wording("status.cannot-query-etcd")) && suggests_recover(&text),
        "{text}"
    );
}

#[test]
#[ignore = "extended: three members"]
fn status_without_agent_suggests_recover_after_quorum_loss() {
    let backup = Backup::new();
    let mut cluster = Cluster::new(newest(), 3, &backup.dir().join("live"));
    let agent = Agent::new(&backup, "absent", cluster.endpoint(), "@yearly");
    cluster.kill_member(1);
    cluster.kill_member(2);

    // The surviving member keeps reporting a leader until the election timeout has passed.
    let status = || flatten_output(&run_with_config(&backup, &agent, &["status"]).ends_with(1));
    let points_to_recover =
        |text: String| text.contains(wording("status.no-quorum-title")) && suggests_recover(&text);
    until("the lost quorum is reported", || points_to_recover(status()), status);
}
