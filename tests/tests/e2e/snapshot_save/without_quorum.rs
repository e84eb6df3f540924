//! Saves from a cluster without quorum or from a learner, when a backup matters most.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::{Cluster, TestMember, free_port, initial_cluster};
use etcdr_tests::fleet::wait_until;
use etcdr_tests::process::{self, BackgroundProcess};
use etcdr_tests::test_each_version;
use etcdr_tests::versions::{self, EtcdVersion};
use etcdr_tests::wording::{wording, wording_with};
use serde_json::Value;

/// The time limit for a save without quorum, with headroom for a busy host.
const MAX_SAVE_DURATION: Duration = Duration::from_secs(8);

/// Returns the optional requests that the report's manifest lists as unanswered.
fn unanswered_questions(report: &Value) -> Vec<&str> {
    let entries = report["manifest"]["unasked"].as_array().into_iter().flatten();
    entries.map(|entry| entry["question"].as_str().unwrap()).collect()
}

/// A member that starts without quorum serves no clients, so its database file is the only way to
/// back it up.
#[test]
#[ignore = "extended: slow"]
fn member_restarted_without_quorum_is_saved_by_importing_its_database() {
    let backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 3, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/the/last", "1"]);
    // etcd commits its database ten times a second, and also before it defragments.
    cluster.ctl(&["defrag"]);
    let members = cluster.members.clone();
    let client_url = cluster.endpoints[0].clone();
    drop(cluster);

    let member = &members[0];
    let dir = members[0].data_dir.display().to_string();
    let mut etcd = process::command(versions::newest().tool("etcd"));
    etcd.args(["--name", &member.name, "--data-dir", &dir, "--listen-client-urls", &client_url]);
    etcd.args(["--advertise-client-urls", &client_url, "--listen-peer-urls", &member.peer_url]);
    etcd.args(["--initial-advertise-peer-urls", &member.peer_url]);
    etcd.args(["--initial-cluster", &initial_cluster(&members)]);
    let alone = BackgroundProcess::start(&mut etcd, &backup.dir().join("alone.log"));
    let is_electing = || alone.log().contains("elect");
    wait_until("it looks for the others", is_electing, || alone.log());

    let output = backup.run(&["snapshot", "save", "--endpoints", &client_url]).assert_code(1);
    output
        .assert_stderr(wording("etcd.member-not-serving"))
        .assert_stderr("snapshot import DATA-DIR/member/snap/db");

    drop(alone);
    backup.run(&["snapshot", "import", &format!("{dir}/member/snap/db")]).assert_code(3);
    backup.run(&["verify", "latest", "--level", "semantic"]).assert_ok();
    let text = backup.run(&["inspect", "latest"]).assert_ok().stdout_text();
    assert!(text.contains("/the"), "{text}");
}

/// Returns the index of the member that is the leader.
pub(crate) fn leader_index(cluster: &Cluster) -> usize {
    let is_leader = |endpoint: &String| {
        let status = cluster.ctl_json_at(endpoint, &["endpoint", "status"]);
        status[0]["Status"]["leader"] == status[0]["Status"]["header"]["member_id"]
    };
    cluster.endpoints.iter().position(is_leader).expect("a leader")
}

/// Adds a learner to a cluster at revision 2, and returns its process and its client URL.
fn start_learner(backup: &BackupFixture, cluster: &Cluster) -> (BackgroundProcess, String) {
    let client_url = format!("http://127.0.0.1:{}", free_port());
    let learner = TestMember::new("m9", PathBuf::from(backup.path("live/m9.etcd")));
    cluster.wait_for_cluster_version();
    cluster.ctl(&["member", "add", "m9", "--learner", "--peer-urls", &learner.peer_url]);
    let all_members = [&cluster.members[..], std::slice::from_ref(&learner)].concat();

    let mut etcd = process::command(cluster.version.tool("etcd"));
    let dir = learner.data_dir.display().to_string();
    etcd.args(["--name", "m9", "--data-dir", &dir, "--initial-cluster-state", "existing"]);
    etcd.args([
        "--listen-peer-urls",
        &learner.peer_url,
        "--initial-advertise-peer-urls",
        &learner.peer_url,
    ]);
    etcd.args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url]);
    etcd.args(["--initial-cluster", &initial_cluster(&all_members)]);
    let process = BackgroundProcess::start(&mut etcd, &backup.dir().join("m9.log"));
    let has_caught_up = || {
        let output = cluster.ctl_at(&client_url, &["endpoint", "status", "-w", "json"]);
        output.code == 0 && output.json()[0]["Status"]["header"]["revision"] == 2
    };
    wait_until("the learner has caught up", has_caught_up, String::new);
    (process, client_url)
}

fn learner_is_reachable_with_a_password(version: &EtcdVersion) {
    let mut backup = BackupFixture::new();
    let mut cluster = Cluster::new(version, 1, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    let _learner = start_learner(&backup, &cluster);
    etcdr_tests::workload::enable_auth(&mut cluster);
    backup.use_cluster(&cluster);

    backup.run(&["snapshot", "save"]).assert_ok();
}
test_each_version!(learner_is_reachable_with_a_password);

fn save_from_learner_behaves_like_etcdctl(version: &EtcdVersion) {
    let backup = BackupFixture::new();
    let cluster = Cluster::new(version, 1, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    let (_learner, client_url) = start_learner(&backup, &cluster);

    let save = ["snapshot", "save", "--stall-timeout", "5s", "-o", "json"];
    let output = backup.run(&[&save[..], &["--endpoints", &client_url]].concat());
    if version.text().starts_with("3.4.") {
        // etcd 3.4 does not serve snapshots from a learner, not even to etcdctl.
        output.assert_code(1);
        return;
    }

    let report = output.assert_code(3).json();
    assert!(report["manifest"].get("suspect").is_none(), "{report}");
    // A learner lists no alarms on request, but its status has them.
    assert_eq!(unanswered_questions(&report), ["linearizable_read", "members"], "{report}");
    let id = report["manifest"]["id"].as_str().unwrap();
    backup.run(&["verify", id, "--level", "semantic"]).assert_ok();
}
test_each_version!(save_from_learner_behaves_like_etcdctl);

mod timing {
    use super::*;

    fn save_without_quorum_is_fast_and_records_unanswered_requests(version: &EtcdVersion) {
        let mut backup = BackupFixture::new();
        let mut cluster = Cluster::new(version, 3, &PathBuf::from(backup.path("live")));
        cluster.put("/a", "1");
        backup.use_cluster(&cluster);
        crate::snapshot_save::save_at_normal_priority(&backup);

        let leader = leader_index(&cluster);
        let survivor = (0..3).find(|number| *number != leader).unwrap();
        let other_follower =
            (0..3).find(|number| *number != leader && *number != survivor).unwrap();
        cluster.kill_member(other_follower);

        // With one of three members down, the save warns, but the snapshot is not suspect.
        let report = backup.run(&["snapshot", "save", "-o", "json"]).assert_code(3).json();
        assert!(report["manifest"].get("suspect").is_none(), "{report}");
        assert_eq!(unanswered_questions(&report), ["member_status"], "{report}");

        // Just after the leader is killed, the surviving member still reports it as the leader.
        cluster.kill_member(leader);
        let no_quorum = wording_with("status.no-quorum", &[&1, &3]);
        for phase in ["at once", "later"] {
            let started = Instant::now();
            let output = backup.run(&["snapshot", "save", "-o", "json"]).assert_code(3);
            assert!(
                started.elapsed() < MAX_SAVE_DURATION,
                "{phase} {version:?}: {:?}",
                started.elapsed()
            );
            let output = output.assert_stderr(&no_quorum);
            let report = output.json();
            let suspect = report["manifest"]["suspect"][0].as_str().unwrap();
            assert!(suspect.contains(&no_quorum), "{report}");
            for question in ["linearizable_read", "alarms", "member_status"] {
                assert!(unanswered_questions(&report).contains(&question), "{phase}: {report}");
            }
            assert_eq!(report["manifest"]["members"].as_array().unwrap().len(), 3, "{report}");

            let id = report["manifest"]["id"].as_str().unwrap();
            let output = backup.run(&["verify", id, "--level", "semantic"]).assert_code(3);
            output.assert_stderr(&wording_with("snapshot.suspect", &[&no_quorum]));

            let has_no_leader = || {
                let status =
                    cluster.ctl_json_at(&cluster.endpoints[survivor], &["endpoint", "status"]);
                status[0]["Status"]["leader"].as_u64().unwrap_or(0) == 0
            };
            wait_until("it forgets its leader", has_no_leader, String::new);
        }

        let text = backup.run(&["snapshot", "show"]).assert_ok().stdout_text();
        assert!(text.contains(wording("show.unknown")) && text.contains("alarms"), "{text}");
    }
    test_each_version!(save_without_quorum_is_fast_and_records_unanswered_requests);
}
