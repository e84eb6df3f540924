//! Keys of etcd's v2 API are in no snapshot, and every command that can detect them warns.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use etcdr_tests::backup::{Backup, assert_valid};
use etcdr_tests::etcd::{Cluster, Extra};
use etcdr_tests::{skip, versions};
use serde_json::Value;

const V2_KEYS: &str = "etcd.v2_keys";
const EMPTY: &str = "snapshot.empty";

/// Starts a member that serves the v2 API, if an etcd before 3.6 is installed.
fn v2_member(place: &mut Backup, snapshot_count: u32) -> Option<Cluster> {
    let mut all = versions::versions().iter();
    let Some(version) = all.rfind(|version| ["3.4", "3.5"].contains(&&*version.minor())) else {
        skip::record("the v2 API needs etcd 3.4 or 3.5");
        return None;
    };
    let server_args = vec!["--enable-v2".to_owned(), format!("--snapshot-count={snapshot_count}")];
    let extra = Extra { server_args, ..Extra::default() };
    let cluster = Cluster::new_with(version, 1, &place.dir().join("live"), extra);
    place.watch(&cluster);
    Some(cluster)
}

fn put_v2_key(cluster: &Cluster) {
    let mut stream = TcpStream::connect(cluster.endpoint().trim_start_matches("http://")).unwrap();
    stream.write_all(b"PUT /v2/keys/service/config?value=x HTTP/1.0\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.0 201"), "{response}");
}

/// Runs a command, and returns its report.
#[track_caller]
fn report(place: &Backup, line: &str, code: i32) -> Value {
    let words: Vec<_> = line.split(' ').chain(["--output", "json"]).collect();
    let report = place.run(&words).ends_with(code).json();
    assert_valid(&report);
    report
}

/// Those codes in a list that are about missing keys.
fn codes(list: &Value) -> Vec<&str> {
    let all = list.as_array().into_iter().flatten().filter_map(|entry| entry["code"].as_str());
    let mut found: Vec<_> =
        all.filter(|code| [V2_KEYS, EMPTY, "store.v2_keys"].contains(code)).collect();
    found.sort_unstable();
    found.dedup();
    found
}

#[test]
fn a_save_and_a_restore_report_v2_keys_and_an_empty_snapshot() {
    let mut place = Backup::new();
    let Some(cluster) = v2_member(&mut place, 10_000) else { return };
    let restore =
        |dir: &str, code| report(&place, &format!("restore latest --data-dir {dir}"), code);

    // The v2 API is enabled but unused.
    assert_eq!(codes(&report(&place, "snapshot save", 0)["notices"]), [EMPTY]);
    assert_eq!(codes(&restore("empty", 0)["plan"]["notices"]), [EMPTY]);

    cluster.ctl(&["put", "a", "1"]);
    put_v2_key(&cluster);
    assert_eq!(codes(&report(&place, "snapshot save", 3)["notices"]), [V2_KEYS]);
    assert_eq!(codes(&restore("v2", 3)["plan"]["notices"]), [V2_KEYS]);
    assert_eq!(codes(&report(&place, "snapshot save plain.db", 0)["notices"]), [V2_KEYS]);

    cluster.ctl(&["del", "a"]);
    report(&place, "snapshot save", 3);
    assert_eq!(codes(&restore("deleted", 3)["plan"]["notices"]), [V2_KEYS, EMPTY]);
}

#[test]
#[ignore = "extended: starts etcd several times"]
fn v2_keys_are_found_in_the_wal_and_in_the_raft_snapshot_of_a_data_directory() {
    // With the lower count, a raft snapshot follows the v2 write.
    for snapshot_count in [10_000, 2] {
        let mut place = Backup::new();
        let Some(mut cluster) = v2_member(&mut place, snapshot_count) else { return };
        cluster.ctl(&["put", "a", "1"]);
        place.save();
        put_v2_key(&cluster);
        (0..6).for_each(|_| drop(cluster.ctl(&["put", "a", "2"])));
        // A snapshot makes etcd commit its database.
        cluster.ctl(&["snapshot", "save", &place.path("flushed.db")]);
        cluster.kill();

        let dir = cluster.members[0].data_dir.display();
        for (line, code, list, expected) in [
            (format!("inspect {dir}"), 0, "/findings", "store.v2_keys"),
            (format!("restore --file {dir} --data-dir copy"), 3, "/plan/notices", V2_KEYS),
            (format!("restore latest --data-dir {dir} --replace"), 3, "/plan/notices", V2_KEYS),
        ] {
            let report = report(&place, &line, code);
            assert_eq!(codes(report.pointer(list).unwrap()), [expected], "{line}");
        }
    }
}

#[test]
#[ignore = "extended: runs a drill"]
fn a_drill_of_a_cluster_with_v2_keys_is_only_proven_with_warnings() {
    let mut place = Backup::new();
    let Some(cluster) = v2_member(&mut place, 10_000) else { return };
    put_v2_key(&cluster);
    report(&place, "snapshot save", 3);

    let drill =
        report(&place, &format!("drill --etcd-bin-dir {}", versions::newest().dir.display()), 3);
    assert_eq!(drill["verdict"], "proven_with_warnings");
}
