//! Tests of the commands that the Helm chart runs in the agent's pod.

use std::fs;

use etcdr_tests::backup::{BackupFixture, etcdr_binary};
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::process::run;

use crate::one_member_cluster;

#[test]
fn readiness_probe_fails_and_suggests_init_until_the_repository_exists() {
    let mut backup = BackupFixture::without_repository();
    let cluster = one_member_cluster(&mut backup);
    let mut agent = Agent::new(&backup, "probed", cluster.endpoint(), "@every 2s");
    agent.start(&backup);
    let config = agent.config_file().display().to_string();
    let probe =
        || backup.run(&["agent", "ready", "--config", &config, "--through", "kubectl exec"]);

    let advises_init = || probe().stdout_text().contains("`kubectl exec etcdr init --recipient");
    wait_until("the probe advises init", advises_init, || format!("{:?}", probe()));
    let advice = probe().assert_code(1).stdout_text();
    assert!(advice.contains("repository.url") && !advice.contains("--repository"), "{advice}");

    backup.run(&["init", "--recipient", &backup.recipient()]).assert_ok();
    wait_until("the agent is ready", || probe().code == 0, || agent.log());
}

#[test]
fn host_tools_installs_a_working_binary_and_its_configuration() {
    let backup = BackupFixture::without_repository();
    for directory in ["host", "mounted"] {
        fs::create_dir(backup.path(directory)).unwrap();
    }
    fs::write(backup.path("mounted/etcdr.yaml"), "cluster: prod\n").unwrap();

    backup.run(&["agent", "host-tools", "host", "--from", "mounted", "--once"]).assert_ok();

    assert_eq!(fs::read_to_string(backup.path("host/etcdr.yaml")).unwrap(), "cluster: prod\n");
    let installed = run(&backup.dir().join("host/etcdr"), &["--version"]).assert_ok();
    assert_eq!(installed.stdout, run(etcdr_binary(), &["--version"]).stdout);
}
