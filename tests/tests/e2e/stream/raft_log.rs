//! Agents detect changed users and roles, and otherwise leave etcd's Raft log alone.

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::certs::Certs;
use etcdr_tests::etcd::{Cluster, ClusterSettings, free_port};
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::test_each_version;
use etcdr_tests::versions::EtcdVersion;
use etcdr_tests::versions::of_minor;
use serde_json::{Value, json};

use super::{
    archiving_agent, durable_revision, segment_keys, wait_for_archive, wait_for_next_flush,
};

/// Writes to the cluster until the newest segment records accounts that satisfy `condition`. The
/// agents compare later states with those.
#[track_caller]
pub(super) fn wait_for_saved_accounts(
    backup: &BackupFixture,
    cluster: &Cluster,
    agents: &[Agent],
    condition: impl Fn(&Value) -> bool,
) {
    let is_recorded = || {
        cluster.put("/next-segment", "1");
        wait_for_archive(cluster, agents);
        let accounts = &newest_segment_header(backup)["accounts"];
        accounts.is_object() && condition(accounts)
    };
    wait_until("a segment records the accounts", is_recorded, || agents[0].log());
}

fn newest_segment_header(backup: &BackupFixture) -> Value {
    let key = segment_keys(backup, "live").into_iter().max().unwrap();
    let bytes = std::fs::read(backup.object_path(&key)).unwrap();
    serde_json::from_slice(bytes.split(|byte| *byte == b'\n').nth(1).unwrap()).unwrap()
}

fn raft_index(cluster: &Cluster) -> u64 {
    cluster.ctl_json(&["endpoint", "status"])[0]["Status"]["raftIndex"].as_u64().unwrap()
}

test_each_version!(agents_saves_and_status_append_nothing_to_the_raft_log);
fn agents_saves_and_status_append_nothing_to_the_raft_log(version: &EtcdVersion) {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(version, 1, backup.path("live").as_ref());
    backup.use_cluster(&cluster);
    cluster.wait_for_cluster_version();
    let lease = super::grant_lease(&cluster);
    let before = raft_index(&cluster);

    let mut agents = ["one", "two"].map(|name| archiving_agent(&backup, name, cluster.endpoint()));
    for agent in &mut agents {
        agent.start(&backup);
        wait_until("a timeline", || durable_revision(agent).is_some(), || agent.log());
    }
    // The agents request the TTL of this lease.
    cluster.ctl(&["put", &lease, "/leased", "1"]);
    wait_for_archive(&cluster, &agents);
    backup.run(&["snapshot", "save", "--agreement", "full"]).assert_ok();
    for agent in &agents {
        let config = agent.config_file().to_str().unwrap();
        let status = backup.run(&["status", "--config", config, "--output", "json"]).json();
        assert_eq!(status["members"][0]["answered"], true);
        wait_for_next_flush(agent);
    }

    assert_eq!(raft_index(&cluster), before + 1);
}

/// Unlike other changes to the accounts, this one does not advance the auth revision.
fn check_enabling_authentication(version: &EtcdVersion, certs: Option<&Certs>) {
    let backup = BackupFixture::new();
    let settings = certs.map(ClusterSettings::mutual_tls).unwrap_or_default();
    let mut cluster = Cluster::with_settings(version, 1, backup.path("live").as_ref(), settings);
    for user in ["root", "client"] {
        cluster.ctl(&["user", "add", &format!("{user}:root-password")]);
        cluster.ctl(&["user", "grant-role", user, "root"]);
    }

    let mut agents = [archiving_agent(&backup, "one", cluster.endpoint())];
    let password_file = backup.path("password");
    std::fs::write(&password_file, "root-password").unwrap();
    let endpoint = cluster.endpoint();
    agents[0].config["etcd"] = match certs {
        Some(Certs { ca, client, .. }) => {
            json!({"endpoint": endpoint, "cacert": ca, "cert": client.cert, "key": client.key})
        }
        None => json!({"endpoint": endpoint, "user": "root", "password_file": password_file}),
    };
    agents[0].write_config();
    agents[0].start(&backup);
    wait_until("a timeline", || durable_revision(&agents[0]).is_some(), || agents[0].log());
    wait_for_saved_accounts(&backup, &cluster, &agents, |saved| saved["enabled"] == false);

    let snapshots = backup.snapshot_ids().len();
    cluster.ctl(&["auth", "enable"]);
    let before = certs.map(|_| raft_index(&cluster));
    wait_until("a snapshot", || backup.snapshot_ids().len() > snapshots, || agents[0].log());
    assert_eq!(certs.map(|_| raft_index(&cluster)), before, "a certificate needs no login");

    cluster.login("root:root-password");
    wait_for_saved_accounts(&backup, &cluster, &agents, |saved| saved["enabled"] == true);
}

#[test]
#[ignore = "extended: waits for the poll of the accounts"]
fn enabling_authentication_triggers_a_snapshot_for_an_agent_with_a_password() {
    check_enabling_authentication(etcdr_tests::versions::oldest(), None);
}

#[test]
#[ignore = "extended: waits for the poll of the accounts"]
fn enabling_authentication_triggers_a_snapshot_for_an_agent_with_a_certificate() {
    let version = etcdr_tests::versions::newest();
    if version.number < (3, 5, 10) {
        return etcdr_tests::skip::record("needs etcd 3.5.10 or later");
    }
    check_enabling_authentication(version, Some(&Certs::new()));
}

/// `AuthStatus` goes through Raft, and etcd 3.4 members can panic when they apply it.
#[test]
#[ignore = "extended: older etcd versions"]
fn without_metrics_auth_status_waits_for_the_end_of_an_upgrade_from_3_4() {
    let (Some(old), Some(new)) = (of_minor(4), of_minor(5)) else { return };

    let backup = BackupFixture::new();
    let mut cluster = Cluster::new(old, 3, backup.path("live").as_ref());
    let requests =
        |cluster: &Cluster| cluster.metric(0, "grpc_server_started_total", &["AuthStatus"]);
    cluster.upgrade_member(0, new);

    let mut agent = archiving_agent(&backup, "one", cluster.endpoint());
    agent.config["etcd"]["metrics_url"] = format!("http://127.0.0.1:{}", free_port()).into();
    agent.write_config();
    agent.start(&backup);
    agent.wait_until_listening();
    let has_note = || {
        let status = agent.status();
        let mut notices = status["notices"].as_array().into_iter().flatten();
        notices.any(|notice| notice["code"] == "stream.auth_not_watched")
    };
    wait_until("the note", has_note, || agent.log());
    assert!(requests(&cluster) < 1.0);

    cluster.upgrade_member(1, new);
    cluster.upgrade_member(2, new);
    wait_until("the agent reads the accounts", || requests(&cluster) >= 1.0, || agent.log());
    wait_until("the note is gone", || !has_note(), || agent.log());
}
