//! Tests for the harness itself: its workload, oracle, clusters and proxy.

mod trees;

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::thread;

use etcdr_tests::certs::Certs;
use etcdr_tests::etcd::{Cluster, ClusterSettings};
use etcdr_tests::oracle::{ClusterContents, keys_at};
use etcdr_tests::proxy::{Fault, Proxy};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions::EtcdVersion;
use etcdr_tests::{test_each_version, versions, workload};

fn oracle_detects_everything_that_the_workload_writes(version: &EtcdVersion) {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new(version, 1, dir.path());
    let summary = workload::write(&cluster, 7, 6);
    workload::enable_auth(&mut cluster);

    let before = ClusterContents::read(&cluster);
    assert!(before.keys.len() > 40, "{} keys", before.keys.len());
    assert_eq!(before.leases.len(), 3, "{:?}", before.leases);
    assert!(before.keys.values().any(|kv| kv["lease"].as_i64().is_some()));
    assert_eq!(before.auth.len(), 4, "{:?}", before.auth);
    assert!(summary.compact_revision > 1 && summary.compact_revision < summary.revision);
    assert_eq!(cluster.hash_kv(summary.revision).len(), 1);

    let earlier_keys = keys_at(&cluster, Some(summary.compact_revision + 1));
    assert_ne!(earlier_keys, before.keys);
    before.assert_same(&ClusterContents::read(&cluster));

    cluster.ctl(&["put", "/registry/empty", ""]);
    assert_eq!(
        before.difference(&ClusterContents::read(&cluster)).len(),
        1,
        "a new version is a difference"
    );

    let lease = before.leases.keys().next().unwrap();
    cluster.ctl(&["lease", "revoke", lease]);
    assert!(
        before.difference(&ClusterContents::read(&cluster)).len() > 1,
        "a revoked lease is a difference"
    );
}
test_each_version!(oracle_detects_everything_that_the_workload_writes);

#[test]
fn source_snapshot_has_a_checksum_and_its_raw_copy_does_not() {
    let source = SourceSnapshot::for_version(versions::newest());
    assert_eq!(source.bytes().len() % 512, 32);
    assert_eq!(std::fs::metadata(&source.raw_db).unwrap().len() % 4096, 0);
    assert!(source.hash_kv.0 > 0);
}

#[test]
fn three_member_and_tls_clusters_start() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::new(versions::newest(), 3, dir.path());
    assert_eq!(cluster.ctl_json(&["member", "list"])["members"].as_array().unwrap().len(), 3);

    let certs = Certs::new();
    let tls_dir = tempfile::tempdir().unwrap();
    let tls_cluster = Cluster::with_settings(
        versions::newest(),
        1,
        tls_dir.path(),
        ClusterSettings::mutual_tls(&certs),
    );
    assert_eq!(tls_cluster.revision(), 1);
}

#[test]
fn proxy_cuts_the_connection_at_the_exact_byte_limit() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let upstream = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            drop(socket.write_all(&[7; 100_000]));
        }
    });

    for limit in [0, 1, 50_000, 99_999] {
        let proxy = Proxy::start(&upstream, Fault::CutAfter(limit));
        let mut received = Vec::new();
        drop(TcpStream::connect(&proxy.address).unwrap().read_to_end(&mut received));
        assert_eq!(received.len() as u64, limit);
    }

    let faultless = Proxy::start(&upstream, Fault::None);
    let mut received = Vec::new();
    TcpStream::connect(&faultless.address).unwrap().read_to_end(&mut received).unwrap();
    assert_eq!(received.len(), 100_000);
}
