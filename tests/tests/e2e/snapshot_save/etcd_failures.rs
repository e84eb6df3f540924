//! A save fails with a clear error and stores nothing if etcd is down, rejects the client, drops
//! the connection or stalls, or if the endpoint is not etcd.

use std::path::PathBuf;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::certs::Certs;
use etcdr_tests::etcd::{Cluster, ClusterSettings, free_port};
use etcdr_tests::proxy::{Fault, Proxy};
use etcdr_tests::versions::EtcdVersion;
use etcdr_tests::wording::wording;
use etcdr_tests::{rounds, test_each_version, versions, workload};

/// Asserts that the repository contains only what `init` wrote.
#[track_caller]
fn assert_repository_empty(backup: &BackupFixture) {
    assert_eq!(backup.object_keys(), ["etcdr.json"]);
    assert_eq!(backup.snapshot_ids(), Vec::<String>::new());
}

fn start_populated_member(backup: &mut BackupFixture, transactions: usize) -> Cluster {
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    workload::write(&cluster, 6, transactions);
    backup.use_cluster(&cluster);
    cluster
}

fn host_and_port(cluster: &Cluster) -> &str {
    cluster.endpoint().trim_start_matches("http://").trim_start_matches("https://")
}

#[test]
fn save_fails_if_endpoint_is_down_or_not_etcd() {
    let mut backup = BackupFixture::new();
    backup.set_env("ETCDCTL_ENDPOINTS", &format!("http://127.0.0.1:{}", free_port()));
    backup.run(&["snapshot", "save"]).assert_code(1).assert_stderr(wording("etcd.cannot-connect"));
    assert_repository_empty(&backup);

    // A server that responds, but does not implement etcd's API.
    let s3_server = etcdr_tests::s3::S3Server::start();
    backup.set_env("ETCDCTL_ENDPOINTS", &s3_server.address);
    backup
        .run(&["snapshot", "save", "--command-timeout", "2s"])
        .assert_code(1)
        .assert_stderr(&s3_server.address);

    // A server that accepts connections and never responds.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = listener.local_addr().unwrap().to_string();
    backup.set_env("ETCDCTL_ENDPOINTS", &silent);
    let flags = ["snapshot", "save", "--dial-timeout", "1s", "--command-timeout", "1s"];
    backup.run(&flags).assert_code(1).assert_stderr(&silent);
    assert_repository_empty(&backup);

    backup.run(&["snapshot", "save", "--endpoints", "ftp://x"]).assert_code(2);
    assert_repository_empty(&backup);
}

#[test]
fn certificate_errors_name_the_cause() {
    let certs = Certs::new();
    let mut backup = BackupFixture::new();
    let dir = PathBuf::from(backup.path("live"));
    let cluster =
        Cluster::with_settings(versions::newest(), 1, &dir, ClusterSettings::mutual_tls(&certs));
    backup.use_cluster(&cluster);

    let path = |path: &PathBuf| path.display().to_string();
    let ca = path(&certs.ca);
    let wrong_ca = path(&certs.wrong_ca);
    let (cert, key) = (path(&certs.client.cert), path(&certs.client.key));
    let (expired_cert, expired_key) =
        (path(&certs.expired_client.cert), path(&certs.expired_client.key));
    let cases: [(&str, Vec<&str>); 5] = [
        ("wrong CA", vec!["--cacert", &wrong_ca, "--cert", &cert, "--key", &key]),
        ("missing client certificate", vec!["--cacert", &ca]),
        (
            "expired client certificate",
            vec!["--cacert", &ca, "--cert", &expired_cert, "--key", &expired_key],
        ),
        ("certificate without its key", vec!["--cacert", &ca, "--cert", &cert]),
        ("no such CA file", vec!["--cacert", "/no/such/ca.pem", "--cert", &cert, "--key", &key]),
    ];

    for (case, flags) in cases {
        let output = backup.run(&[&["snapshot", "save"][..], &flags].concat());
        assert!(matches!(output.code, 1 | 2), "{case}: {output:?}");
        let mentions_certificate =
            ["cert", "CA ", "ca.pem"].iter().any(|part| output.stderr.contains(part));
        assert!(mentions_certificate, "{case}: {output:?}");
        assert_repository_empty(&backup);
    }

    let valid_args = ["snapshot", "save", "--cacert", &ca, "--cert", &cert, "--key", &key];
    backup.run(&valid_args).assert_ok();

    // Plain HTTP to a TLS port fails too.
    let plain = format!("http://{}", host_and_port(&cluster));
    backup
        .run(&["snapshot", "save", "--endpoints", &plain, "--command-timeout", "3s"])
        .assert_code(1);
    assert_eq!(backup.snapshot_ids().len(), 1);
}

fn auth_errors_name_the_required_role(version: &EtcdVersion) {
    let mut backup = BackupFixture::new();
    let mut cluster = Cluster::new(version, 1, &PathBuf::from(backup.path("live")));
    workload::enable_auth(&mut cluster);
    backup.use_cluster(&cluster);
    backup.unset_env("ETCDCTL_USER");

    for flags in [&[][..], &["--user", "anna:anna-password"], &["--user", "root:wrong"]] {
        let output = backup.run(&[&["snapshot", "save"], flags].concat()).assert_code(1);
        assert!(
            !output.stderr.contains("anna-password"),
            "a password was printed: {}",
            output.stderr
        );
        assert!(output.stderr.to_lowercase().contains("user"), "{}", output.stderr);
        assert_repository_empty(&backup);
    }
    backup
        .run(&["snapshot", "save", "--user", "anna:anna-password"])
        .assert_code(1)
        .assert_stderr("root");

    let password = backup.path("password");
    std::fs::write(&password, "root-password\n").unwrap();
    backup.run(&["snapshot", "save", "--user", "root", "--password-file", &password]).assert_ok();
}
test_each_version!(auth_errors_name_the_required_role);

#[test]
#[ignore = "extended: randomized loop"]
fn truncated_snapshot_stream_is_never_committed() {
    let mut backup = BackupFixture::new();
    let cluster = start_populated_member(&mut backup, 10);
    let counting_proxy = Proxy::start(host_and_port(&cluster), Fault::None);
    backup.set_env("ETCDCTL_ENDPOINTS", &format!("http://{}", counting_proxy.address));
    backup.save();
    let total_bytes = counting_proxy.bytes_transferred();
    let before = backup.object_keys();

    let mut rng = workload::Rng(11);
    let count = rounds(40);
    for round in 0..count {
        // Cut anywhere, but in every third round near the end, where the stream has its checksum.
        let limit = match round % 3 {
            0 => total_bytes - 1 - rng.next_u64() % 200,
            _ => rng.next_u64() % total_bytes,
        };
        let proxy = Proxy::start(host_and_port(&cluster), Fault::CutAfter(limit));
        backup.set_env("ETCDCTL_ENDPOINTS", &format!("http://{}", proxy.address));
        let output =
            backup.run(&["snapshot", "save", "--dial-timeout", "1s", "--command-timeout", "2s"]);
        if output.code == 0 || output.code == 3 {
            // The cut came after the last byte of the snapshot, so the snapshot must be intact.
            let id = output.stdout_text();
            backup.run(&["verify", id.trim(), "--level", "structure"]).assert_ok();
            assert!(total_bytes - limit < 2000, "cut {} bytes before the end", total_bytes - limit);
        } else {
            output.assert_code(1);
            let new_objects: Vec<_> =
                backup.object_keys().into_iter().filter(|key| !before.contains(key)).collect();
            let snapshot_ids = backup.snapshot_ids();
            assert!(
                new_objects.iter().all(|key| snapshot_ids.iter().any(|id| key.contains(id))),
                "left: {new_objects:?}"
            );
        }
    }
}

#[test]
#[ignore = "extended: slow"]
fn stalled_snapshot_stream_times_out() {
    let mut backup = BackupFixture::new();
    let cluster = start_populated_member(&mut backup, 10);
    workload::write_bulk(&cluster, 8, 4);
    for limit in [200_000, 2_000_000] {
        let proxy = Proxy::start(host_and_port(&cluster), Fault::StallAfter(limit));
        backup.set_env("ETCDCTL_ENDPOINTS", &format!("http://{}", proxy.address));
        let flags = ["snapshot", "save", "--stall-timeout", "2s", "--command-timeout", "2s"];
        let output = backup.run(&flags).assert_code(1);
        assert!(
            output.stderr.contains("2 s") || output.stderr.contains("stall"),
            "{}",
            output.stderr
        );
        assert_repository_empty(&backup);
    }
}

#[test]
fn one_dead_endpoint_of_several_does_not_stop_a_save() {
    let mut backup = BackupFixture::new();
    let cluster = start_populated_member(&mut backup, 2);
    let dead = format!("http://127.0.0.1:{}", free_port());
    backup.set_env("ETCDCTL_ENDPOINTS", &format!("{dead},{}", cluster.endpoint()));
    let output = backup.run(&["snapshot", "save"]);
    assert!(matches!(output.code, 0 | 3), "{output:?}");
    assert_eq!(backup.snapshot_ids().len(), 1);
}
