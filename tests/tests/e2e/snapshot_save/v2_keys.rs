//! Snapshots do not contain keys of etcd's v2 API, so every command that detects such keys warns.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use etcdr_tests::backup::{BackupFixture, assert_matches_schema};
use etcdr_tests::etcd::{Cluster, ClusterSettings};
use etcdr_tests::{skip, versions};
use serde_json::Value;

const V2_KEYS: &str = "etcd.v2_keys";
const EMPTY: &str = "snapshot.empty";

/// Starts a member that serves the v2 API, if an etcd before 3.6 is installed.
fn start_v2_member(backup: &mut BackupFixture, snapshot_count: u32) -> Option<Cluster> {
    let mut installed = versions::versions().iter();
    let Some(version) = installed.rfind(|version| ["3.4", "3.5"].contains(&&*version.minor()))
    else {
        skip::record("the v2 API needs etcd 3.4 or 3.5");
        return None;
    };
    let server_args = vec!["--enable-v2".to_owned(), format!("--snapshot-count={snapshot_count}")];
    let extra = ClusterSettings { server_args, ..ClusterSettings::default() };
    let cluster = Cluster::with_settings(version, 1, &backup.dir().join("live"), extra);
    backup.use_cluster(&cluster);
    Some(cluster)
}

/// Sends a `PUT` or a `DELETE` for a v2 key.
pub(crate) fn change_v2_key(endpoint: &str, method: &str) {
    let mut stream = TcpStream::connect(endpoint.trim_start_matches("http://")).unwrap();
    stream
        .write_all(format!("{method} /v2/keys/config?value=x HTTP/1.0\r\n\r\n").as_bytes())
        .unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.0 20"), "{response}");
}

/// Runs a command that must exit with `code`, and returns its validated JSON report.
#[track_caller]
fn json_report(backup: &BackupFixture, command_line: &str, code: i32) -> Value {
    let args: Vec<_> = command_line.split(' ').chain(["--output", "json"]).collect();
    let report = backup.run(&args).assert_code(code).json();
    assert_matches_schema(&report);
    report
}

/// Returns the sorted, distinct codes about missing keys from a list of notices or findings.
fn missing_key_codes(list: &Value) -> Vec<&str> {
    let all_codes =
        list.as_array().into_iter().flatten().filter_map(|entry| entry["code"].as_str());
    let mut codes: Vec<_> =
        all_codes.filter(|code| [V2_KEYS, EMPTY, "store.v2_keys"].contains(code)).collect();
    codes.sort_unstable();
    codes.dedup();
    codes
}

#[test]
fn a_save_and_a_restore_report_v2_keys_and_an_empty_snapshot() {
    let mut backup = BackupFixture::new();
    let Some(cluster) = start_v2_member(&mut backup, 10_000) else { return };
    let restore =
        |dir: &str, code| json_report(&backup, &format!("restore latest --data-dir {dir}"), code);

    // The v2 API is enabled but unused.
    assert_eq!(missing_key_codes(&json_report(&backup, "snapshot save", 0)["notices"]), [EMPTY]);
    assert_eq!(missing_key_codes(&restore("empty", 0)["plan"]["notices"]), [EMPTY]);

    cluster.ctl(&["put", "a", "1"]);
    change_v2_key(cluster.endpoint(), "PUT");
    assert_eq!(missing_key_codes(&json_report(&backup, "snapshot save", 3)["notices"]), [V2_KEYS]);
    assert_eq!(missing_key_codes(&restore("v2", 3)["plan"]["notices"]), [V2_KEYS]);
    assert_eq!(
        missing_key_codes(&json_report(&backup, "snapshot save plain.db", 0)["notices"]),
        [V2_KEYS]
    );

    cluster.ctl(&["del", "a"]);
    json_report(&backup, "snapshot save", 3);
    assert_eq!(missing_key_codes(&restore("deleted", 3)["plan"]["notices"]), [V2_KEYS, EMPTY]);
}

#[test]
#[ignore = "extended: starts etcd several times"]
fn v2_keys_are_found_in_the_wal_and_in_the_raft_snapshot_of_a_data_directory() {
    // With the lower count, a raft snapshot follows the v2 write.
    for snapshot_count in [10_000, 2] {
        let mut backup = BackupFixture::new();
        let Some(mut cluster) = start_v2_member(&mut backup, snapshot_count) else { return };
        cluster.put("a", "1");
        backup.save();
        change_v2_key(cluster.endpoint(), "PUT");
        (0..6).for_each(|_| cluster.put("a", "2"));
        // A snapshot makes etcd commit its database.
        cluster.ctl(&["snapshot", "save", &backup.path("flushed.db")]);
        cluster.kill();

        let dir = cluster.members[0].data_dir.display();
        for (command_line, code, list_pointer, expected) in [
            (format!("inspect {dir}"), 0, "/findings", "store.v2_keys"),
            (format!("restore --file {dir} --data-dir copy"), 3, "/plan/notices", V2_KEYS),
            (format!("restore latest --data-dir {dir} --replace"), 3, "/plan/notices", V2_KEYS),
        ] {
            let report = json_report(&backup, &command_line, code);
            assert_eq!(
                missing_key_codes(report.pointer(list_pointer).unwrap()),
                [expected],
                "{command_line}"
            );
        }
    }
}

#[test]
#[ignore = "extended: runs a drill"]
fn drill_of_cluster_with_v2_keys_passes_with_warnings() {
    let mut backup = BackupFixture::new();
    let Some(cluster) = start_v2_member(&mut backup, 10_000) else { return };
    change_v2_key(cluster.endpoint(), "PUT");
    json_report(&backup, "snapshot save", 3);

    let drill = json_report(
        &backup,
        &format!("drill --etcd-bin-dir {}", versions::newest().dir.display()),
        3,
    );
    assert_eq!(drill["verdict"], "proven_with_warnings");
}
