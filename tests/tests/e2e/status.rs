//! `status` and the readiness probe suggest how to repair etcd, with or without an agent.

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::process::CommandOutput;
use etcdr_tests::versions::newest;
use etcdr_tests::wording::{wording, wording_with};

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
