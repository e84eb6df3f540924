//! An etcd that is healthy, but refuses the agent.

use std::fs;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::fleet::{Agent, wait_until};

use crate::one_member_cluster;

#[test]
fn refused_login_is_not_reported_as_an_outage_and_ends_without_a_restart() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    cluster.ctl(&["user", "add", "root:right"]);
    cluster.ctl(&["user", "grant-role", "root", "root"]);
    cluster.ctl(&["auth", "enable"]);

    let password_file = backup.path("password");
    fs::write(&password_file, "wrong").unwrap();
    let mut agent = Agent::new(&backup, "one", cluster.endpoint(), "@every 2s");
    agent.config["etcd"]["user"] = "root".into();
    agent.config["etcd"]["password_file"] = password_file.clone().into();
    agent.write_config();

    let status = ["status", "--config", &agent.config_file().display().to_string()];
    let without_agent = backup.run(&status);
    assert!(without_agent.stderr.contains("authenticat"), "{without_agent:?}");
    assert!(!without_agent.stderr.contains("etcdr recover"), "{without_agent:?}");

    agent.start(&backup);
    let is_reported = || agent.http_get("/status.json").1.contains("member.no_access");
    wait_until("the cause is reported", is_reported, || agent.log());
    for page in ["/status.json", "/readyz", "/"] {
        let text = agent.http_get(page).1;
        assert!(!text.contains("etcdr recover") && !text.contains("etcd_down"), "{page}: {text}");
    }

    fs::write(&password_file, "right").unwrap();
    let has_recovered = || !is_reported() && !backup.snapshot_ids().is_empty();
    wait_until("the agent saves", has_recovered, || agent.log());
}
