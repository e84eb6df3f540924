//! Tests the `node` crate against every installed etcd version.
//!
//! The tests cover each way to connect, each way in which a connection is rejected, and the bytes
//! of a snapshot compared with those that `etcdctl` saves.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use etcdr_node::{
    Client, ClusterOptions, ConnectOptions, Error, EtcdBinary, LocalCluster, MemberSpec, Metrics,
    ServerTls, TlsFault, Tool, free_urls,
};
use etcdr_schemas::{Diagnose, Revision, Sha256Digest};
use etcdr_tests::certs::Certs;
use etcdr_tests::test_each_version;
use etcdr_tests::versions::{EtcdVersion, newest};
use etcdr_tests::wording::wording;
use futures_util::StreamExt;
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(30);

async fn locate_etcd(dir: &Path) -> EtcdBinary {
    EtcdBinary::locate(Some(dir), None).await.expect("an etcd")
}

async fn start_single_member(
    binary: &EtcdBinary,
    dir: &TempDir,
    options: &ClusterOptions,
) -> LocalCluster {
    let member = MemberSpec::new("one", dir.path().join("one"));
    LocalCluster::start(binary, &[member], options).await.expect("a member that serves")
}

async fn run_etcdctl(binary: &EtcdBinary, endpoint: &str, args: &[&str]) -> String {
    let all_args = [&["--endpoints", endpoint], args].concat();
    let output = binary.run(Tool::Etcdctl, &all_args, TIMEOUT).await.expect("etcdctl");
    assert!(output.success, "{args:?}: {}", output.stderr);
    output.stdout
}

async fn put_keys(client: &Client, key_count: usize, value_bytes: usize) -> Revision {
    let mut last_revision = Revision(0);
    for chunk in (0..key_count).collect::<Vec<_>>().chunks(100) {
        let pair =
            |n: &usize| (Bytes::from(format!("/key/{n:08}")), Bytes::from(vec![b'v'; value_bytes]));
        last_revision = client.writer().txn_put(chunk.iter().map(pair), 0).await.expect("a write");
    }
    last_revision
}

/// Reads a complete snapshot stream into memory.
async fn download_snapshot(client: &Client) -> Result<Vec<u8>, Error> {
    let mut stream = client.snapshot(TIMEOUT).await?;
    let mut file = Vec::new();
    while let Some(chunk) = stream.next().await {
        file.extend_from_slice(&chunk?);
    }
    assert_eq!(file.len() as u64, stream.total());
    Ok(file)
}

/// Asserts that a snapshot file ends with the SHA-256 of the preceding data.
fn assert_valid_checksum(file: &[u8]) {
    let (data, digest) = file.split_at(file.len() - Sha256Digest::LEN);
    assert_eq!(Sha256Digest::of(data).as_bytes().as_slice(), digest);
    assert_eq!(data.len() % 512, 0);
}

#[tokio::main(flavor = "current_thread")]
async fn client_calls_return_the_expected_results(version: &EtcdVersion) {
    let etcd = locate_etcd(&version.dir).await;
    let dir = TempDir::new().unwrap();
    let cluster = start_single_member(&etcd, &dir, &ClusterOptions::default()).await;
    let client = cluster.client(0).await.unwrap();

    let status = client.status().await.unwrap();
    assert_eq!(status.version, etcd.version().to_string());
    assert!(status.is_leader() && !status.learner && status.db_size > 0, "{status:?}");
    let members = client.member_list(true).await.unwrap();
    assert_eq!(members.len(), 1);
    assert_eq!((members[0].id, members[0].name.as_str()), (status.member_id, "one"));
    assert_eq!(members[0].client_urls, cluster.endpoints());
    assert!(client.alarms().await.unwrap().is_empty());

    let lease = client.writer().lease_grant(600).await.unwrap();
    assert_eq!(client.lease_ids().await.unwrap(), [lease]);
    let put_revision = client.writer().put("a", "1", lease).await.unwrap();
    let filled_revision = put_keys(&client, 300, 100).await;
    assert_eq!(filled_revision.0, put_revision.0 + 3);
    assert_eq!(client.writer().delete_range("/key/", "/key/00000100").await.unwrap(), 100);
    let current_revision = client.current_revision().await.unwrap();
    assert_eq!(current_revision.0, filled_revision.0 + 1);
    assert_eq!(client.status().await.unwrap().revision, current_revision);

    assert_hash_kv_matches_etcdctl(&etcd, &client, current_revision).await;
    client.writer().compact(filled_revision).await.unwrap();
    assert_hash_kv_matches_etcdctl(&etcd, &client, current_revision).await;

    let compacted_error = client.hash_kv(Some(put_revision)).await.unwrap_err();
    assert!(matches!(compacted_error, Error::Revision { .. }), "{compacted_error}");
    let future_error = client.hash_kv(Some(Revision(current_revision.0 + 9))).await.unwrap_err();
    assert!(matches!(future_error, Error::Revision { .. }), "{future_error}");

    check_maintenance_and_metrics(&client, &cluster).await;
    cluster.stop().await.unwrap();
}
test_each_version!(client_calls_return_the_expected_results);

/// Tests defragmentation and a non-physical compaction, and the metrics that they affect.
async fn check_maintenance_and_metrics(client: &Client, cluster: &LocalCluster) {
    let options = cluster.connect_options(0).unwrap();
    let before = Metrics::read(&options, None).await.unwrap();
    assert_eq!(before.quota, Some(8 << 30), "as it was started");
    assert!(before.wal_fsync.count() > 0 && before.backend_commit.count() > 0, "{before:?}");

    let last = put_keys(client, 300, 100).await;
    client.maintenance().compact(last, false).await.unwrap();
    let repeat_error = client.maintenance().compact(last, false).await.unwrap_err();
    assert!(matches!(repeat_error, Error::Revision { .. }), "{repeat_error}");
    client.maintenance().defragment().await.unwrap();
    assert_eq!(client.current_revision().await.unwrap(), last);

    let url = format!("{}/metrics", options.endpoint);
    let after = Metrics::read(&options, Some(&url)).await.unwrap();
    let new_commits = after.backend_commit.since(&before.backend_commit).unwrap();
    assert!(
        new_commits.count() > 0 && new_commits.quantile(0.99).unwrap() < TIMEOUT,
        "{new_commits:?}"
    );
    assert!(after.wal_fsync.since(&before.wal_fsync).unwrap().count() > 0);

    let wrong_path = Metrics::read(&options, Some(&format!("{}/nothing", options.endpoint))).await;
    assert!(matches!(wrong_path, Err(Error::InvalidReply { .. })), "{wrong_path:?}");
    let unreachable = Metrics::read(&options, Some("http://127.0.0.1:1/metrics")).await;
    assert!(matches!(unreachable, Err(Error::Lost { .. })), "{unreachable:?}");
}

async fn assert_hash_kv_matches_etcdctl(etcd: &EtcdBinary, client: &Client, revision: Revision) {
    let ours = client.hash_kv(Some(revision)).await.expect("a hash");
    let args = ["endpoint", "hashkv", "--rev", &revision.to_string(), "-w", "json"];
    let response: serde_json::Value =
        serde_json::from_str(&run_etcdctl(etcd, client.endpoint(), &args).await).expect("JSON");
    let theirs = &response[0]["HashKV"];
    assert_eq!(theirs["hash"].as_u64(), Some(u64::from(ours.hash)));

    // etcd omits zero values from its JSON.
    assert_eq!(theirs["compact_revision"].as_i64().unwrap_or(0), ours.compact_revision);
    assert_eq!(ours.revision, revision);
    assert_eq!(client.hash_kv(None).await.expect("a hash").hash, ours.hash);
}

#[tokio::main(flavor = "current_thread")]
async fn snapshot_matches_the_file_that_etcdctl_saves(version: &EtcdVersion) {
    let etcd = locate_etcd(&version.dir).await;
    let dir = TempDir::new().unwrap();
    let cluster = start_single_member(&etcd, &dir, &ClusterOptions::default()).await;
    let client = cluster.client(0).await.unwrap();
    put_keys(&client, 2000, 5000).await;

    // The database stops changing only after etcd has written its consistent index.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let ours = download_snapshot(&client).await.unwrap();

    let our_path = dir.path().join("ours.db");
    let their_path = dir.path().join("theirs.db");
    std::fs::write(&our_path, &ours).unwrap();
    let save = ["snapshot", "save", &their_path.display().to_string()];
    run_etcdctl(&etcd, client.endpoint(), &save).await;
    let theirs = std::fs::read(&their_path).unwrap();

    assert_valid_checksum(&ours);
    assert!(ours.len() > 10_000_000);
    assert_eq!(ours.len(), theirs.len());
    // Since 3.5, each snapshot commits a transaction, which changes the counter in the meta page.
    // The files therefore differ, but `snapshot status` reports the same for both.
    assert_eq!(snapshot_status(&etcd, &our_path).await, snapshot_status(&etcd, &their_path).await);
    if etcd.version().minor == 4 {
        assert!(ours == theirs, "etcd {}: the bytes differ", etcd.version());
    }
}
test_each_version!(snapshot_matches_the_file_that_etcdctl_saves);

async fn snapshot_status(etcd: &EtcdBinary, file: &Path) -> String {
    let tool = if etcd.tool(Tool::Etcdutl).is_some() { Tool::Etcdutl } else { Tool::Etcdctl };
    let args = ["snapshot", "status", &file.display().to_string(), "-w", "json"];
    let output = etcd.run(tool, args, TIMEOUT).await.expect("a tool");
    assert!(output.success && output.stdout.contains("\"hash\""), "{}", output.stderr);
    output.stdout
}

#[tokio::test]
async fn three_member_cluster_survives_a_killed_member() {
    let etcd = locate_etcd(&newest().dir).await;
    let dir = TempDir::new().unwrap();
    let specs: Vec<MemberSpec> =
        ["a", "b", "c"].map(|name| MemberSpec::new(name, dir.path().join(name))).into();
    let mut cluster =
        LocalCluster::start(&etcd, &specs, &ClusterOptions::default()).await.expect("three");
    assert_eq!((cluster.endpoints().len(), cluster.pids().len()), (3, 3));
    let client = cluster.client(1).await.unwrap();
    assert_eq!(client.member_list(true).await.unwrap().len(), 3);

    cluster.kill_member(0).await.unwrap();
    assert_eq!(cluster.pids().len(), 2);
    let error = Client::connect(&cluster.connect_options(0).unwrap()).await.unwrap_err();
    assert!(matches!(error, Error::Connect { .. }) && !error.is_permanent(), "{error}");
    assert!(error.to_string().to_lowercase().contains("refused"), "{error}");

    cluster.start_member(0).await.unwrap();
    assert!(cluster.client(0).await.unwrap().current_revision().await.is_ok());
    cluster.stop().await.unwrap();
}

/// Returns the number of established TCP connections to `endpoint`.
fn count_connections(endpoint: &str) -> usize {
    let port: u16 = endpoint.rsplit(':').next().and_then(|port| port.parse().ok()).expect("a port");
    let port_suffix = format!(":{port:04X}");
    let established = "01";
    let table = std::fs::read_to_string("/proc/self/net/tcp").expect("Linux");
    let rows = table.lines().map(|row| row.split_whitespace().collect::<Vec<_>>());
    rows.filter(|row| row[2].ends_with(&port_suffix) && row[3] == established).count()
}

/// An agent runs for days, so finished calls must not leak connections.
#[tokio::test]
async fn dropped_watch_closes_its_connection() {
    let dir = tempfile::tempdir().unwrap();
    let etcd = locate_etcd(&newest().dir).await;
    let cluster = start_single_member(&etcd, &dir, &ClusterOptions::default()).await;
    let endpoint = cluster.endpoints()[0].clone();
    let client = Client::connect(&ConnectOptions::new(&endpoint)).await.unwrap();
    let last = put_keys(&client, 5, 10).await;
    client.writer().compact(last).await.unwrap();

    let before = count_connections(&endpoint);
    for _ in 0..3 {
        let other = Client::connect(&ConnectOptions::new(&endpoint)).await.unwrap();
        assert_eq!(other.compact_revision(None).await.unwrap(), Some(last));
        let mut watch = other.watch_all(Revision(last.0 + 1)).await.unwrap();
        watch.next().await.unwrap();
    }

    for _ in 0..100 {
        if count_connections(&endpoint) == before {
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("{} connections are left", count_connections(&endpoint));
}

#[tokio::test]
async fn calls_that_need_a_quorum_time_out_without_one() {
    let etcd = locate_etcd(&newest().dir).await;
    let dir = TempDir::new().unwrap();
    let specs: Vec<MemberSpec> =
        ["a", "b"].map(|name| MemberSpec::new(name, dir.path().join(name))).into();
    let mut options = ClusterOptions::default();
    options.connect.command_timeout = Duration::from_secs(2);
    let mut cluster = LocalCluster::start(&etcd, &specs, &options).await.expect("two");
    cluster.kill_member(1).await.unwrap();
    let client = cluster.client(0).await.unwrap();

    let error = client.current_revision().await.unwrap_err();
    assert!(!error.is_permanent(), "{error}");
    assert!(matches!(error, Error::Timeout { .. } | Error::Unavailable { .. }), "{error}");

    // A snapshot needs no quorum, so a cluster that has lost its quorum can still be backed up.
    assert_valid_checksum(&download_snapshot(&client).await.unwrap());
    assert_eq!(client.member_list(false).await.unwrap().len(), 2);
}

fn tls_options(certs: &Certs, client_ca: bool) -> ClusterOptions {
    let mut options = ClusterOptions {
        tls: Some(ServerTls {
            cert: certs.server.cert.clone(),
            key: certs.server.key.clone(),
            client_ca: client_ca.then(|| certs.ca.clone()),
        }),
        ..ClusterOptions::default()
    };
    options.connect.cacert = Some(certs.ca.clone());
    if client_ca {
        options.connect.cert = Some(certs.client.cert.clone());
        options.connect.key = Some(certs.client.key.clone());
    }
    options
}

/// Connects, sends a request and returns the error. The request is needed because the server may
/// reject a client certificate only after the handshake.
async fn connection_error(options: &ConnectOptions) -> Error {
    let attempt = async { Client::connect(options).await?.status().await };
    attempt.await.expect_err("it was let in")
}

async fn tls_fault(options: &ConnectOptions) -> TlsFault {
    match connection_error(options).await {
        error @ Error::Tls { fault, .. } => {
            assert!(error.is_permanent(), "{error}");
            fault
        }
        other => panic!("not a TLS error: {other}"),
    }
}

#[tokio::main(flavor = "current_thread")]
async fn tls_requires_the_right_ca_and_host_name(version: &EtcdVersion) {
    let etcd = locate_etcd(&version.dir).await;
    let dir = TempDir::new().unwrap();
    let certs = Certs::new();
    let cluster = start_single_member(&etcd, &dir, &tls_options(&certs, false)).await;
    let valid = cluster.connect_options(0).unwrap();
    assert!(valid.endpoint.starts_with("https://127.0.0.1"));
    assert_valid_checksum(&download_snapshot(&cluster.client(0).await.unwrap()).await.unwrap());

    // An endpoint without a scheme uses TLS if a CA is configured.
    let port = valid.endpoint.rsplit(':').next().unwrap().to_owned();
    let by_host_name = valid.with_endpoint(format!("localhost:{port}"));
    assert!(Client::connect(&by_host_name).await.unwrap().status().await.is_ok());

    let wrong_ca = ConnectOptions { cacert: Some(certs.wrong_ca.clone()), ..valid.clone() };
    assert_eq!(tls_fault(&wrong_ca).await, TlsFault::UnknownIssuer);
    let system_roots = ConnectOptions { cacert: None, ..valid.clone() };
    assert_eq!(tls_fault(&system_roots).await, TlsFault::UnknownIssuer);

    let other_name = valid.with_endpoint(format!("https://127.0.0.2:{port}"));
    // etcd listens only on 127.0.0.1, so a forwarder provides an address that the certificate
    // lacks.
    let proxied = start_forwarder("127.0.0.2", &port)
        .await
        .map(|address| valid.with_endpoint(format!("https://{address}")));
    assert_eq!(tls_fault(&proxied.unwrap_or(other_name)).await, TlsFault::NameMismatch);

    let plaintext = valid.with_endpoint(format!("http://127.0.0.1:{port}"));
    let error = connection_error(&plaintext).await;
    assert!(
        matches!(error, Error::Lost { .. })
            && error.diagnosis().next.to_string().contains("https://"),
        "{error}"
    );
}
test_each_version!(tls_requires_the_right_ca_and_host_name);

/// Listens on the loopback address `listen_ip` and forwards connections to `port` on 127.0.0.1.
/// Returns the listening address, or `None` if it cannot be bound.
async fn start_forwarder(listen_ip: &str, port: &str) -> Option<String> {
    let listener = tokio::net::TcpListener::bind((listen_ip, 0)).await.ok()?;
    let address = listener.local_addr().ok()?.to_string();
    let upstream = format!("127.0.0.1:{port}");
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = tokio::net::TcpStream::connect(&upstream).await.expect("etcd");
            let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
        }
    });
    Some(address)
}

#[tokio::main(flavor = "current_thread")]
async fn https_to_a_plaintext_etcd_reports_missing_tls(version: &EtcdVersion) {
    let etcd = locate_etcd(&version.dir).await;
    let dir = TempDir::new().unwrap();
    let certs = Certs::new();
    let cluster = start_single_member(&etcd, &dir, &ClusterOptions::default()).await;
    let endpoint = cluster.endpoints()[0].replace("http://", "https://");
    let mut options = ConnectOptions::new(endpoint);
    options.cacert = Some(certs.ca.clone());
    let error = connection_error(&options).await;
    assert!(matches!(error, Error::Tls { fault: TlsFault::NotTls, .. }), "{error}");
}
test_each_version!(https_to_a_plaintext_etcd_reports_missing_tls);

#[tokio::main(flavor = "current_thread")]
async fn mutual_tls_requires_a_valid_client_certificate(version: &EtcdVersion) {
    let etcd = locate_etcd(&version.dir).await;
    let dir = TempDir::new().unwrap();
    let certs = Certs::new();
    let cluster = start_single_member(&etcd, &dir, &tls_options(&certs, true)).await;
    let valid = cluster.connect_options(0).unwrap();
    assert_valid_checksum(&download_snapshot(&cluster.client(0).await.unwrap()).await.unwrap());

    assert!(Metrics::read(&valid, None).await.unwrap().wal_fsync.count() > 0);
    let no_cert = ConnectOptions { cert: None, key: None, ..valid.clone() };
    assert!(Metrics::read(&no_cert, None).await.is_err());
    assert_eq!(tls_fault(&no_cert).await, TlsFault::ClientCertificateMissing);

    let expired = ConnectOptions {
        cert: Some(certs.expired_client.cert.clone()),
        key: Some(certs.expired_client.key.clone()),
        ..valid.clone()
    };
    assert_eq!(tls_fault(&expired).await, TlsFault::ClientCertificateRefused);

    let cert_without_key = ConnectOptions { key: None, ..valid.clone() };
    assert!(matches!(connection_error(&cert_without_key).await, Error::Config { .. }));
    let missing_file =
        ConnectOptions { cert: Some(PathBuf::from("/nowhere.pem")), ..valid.clone() };
    assert!(matches!(connection_error(&missing_file).await, Error::File { .. }));
    let cert_as_key = ConnectOptions { key: valid.cert.clone(), ..valid };
    assert_eq!(tls_fault(&cert_as_key).await, TlsFault::OwnFiles);
}
test_each_version!(mutual_tls_requires_a_valid_client_certificate);

#[tokio::main(flavor = "current_thread")]
async fn client_connects_over_a_unix_socket(version: &EtcdVersion) {
    let etcd = locate_etcd(&version.dir).await;
    let dir = TempDir::new().unwrap();
    let mut member = MemberSpec::new("one", dir.path().join("one"));
    // etcd requires a host and port, and creates a socket of that name in the working directory.
    let socket = free_urls(1).unwrap().remove(0).replace("http://127.0.0.1", "localhost");
    member.client_url = Some(format!("unix://{socket}"));
    let cluster = LocalCluster::start(&etcd, &[member], &ClusterOptions::default()).await;
    let cluster = cluster.expect("a member on a socket");
    assert_valid_checksum(&download_snapshot(&cluster.client(0).await.unwrap()).await.unwrap());

    let absolute = std::env::current_dir().unwrap().join(&socket);
    let by_path = ConnectOptions::new(format!("unix://{}", absolute.display()));
    assert!(Client::connect(&by_path).await.unwrap().status().await.is_ok());
    cluster.stop().await.unwrap();
    let _ = std::fs::remove_file(absolute);

    let missing_socket = ConnectOptions::new("unix:///nowhere/etcd.sock");
    assert!(matches!(connection_error(&missing_socket).await, Error::Connect { .. }));
}
test_each_version!(client_connects_over_a_unix_socket);

async fn enable_auth(etcd: &EtcdBinary, endpoint: &str) {
    for args in [
        &["user", "add", "root:rootpw"][..],
        &["user", "grant-role", "root", "root"],
        &["user", "add", "bob:bobpw"],
        &["role", "add", "reader"],
        &["role", "grant-permission", "reader", "--prefix=true", "readwrite", ""],
        &["user", "grant-role", "bob", "reader"],
    ] {
        run_etcdctl(etcd, endpoint, args).await;
    }
    run_etcdctl(etcd, endpoint, &["auth", "enable"]).await;
}

#[tokio::main(flavor = "current_thread")]
async fn only_root_can_take_snapshots_with_authentication(version: &EtcdVersion) {
    let etcd = locate_etcd(&version.dir).await;
    let dir = TempDir::new().unwrap();
    let mut cluster = start_single_member(&etcd, &dir, &ClusterOptions::default()).await;
    let no_credentials = cluster.connect_options(0).unwrap();

    let as_user = |user: &str, password: &str| {
        let mut options = no_credentials.clone();
        options.user = Some(user.to_owned());
        options.password = Some(password.into());
        options
    };

    // Like etcdctl, the client accepts credentials even though authentication is disabled.
    let early_client = Client::connect(&as_user("root", "rootpw")).await.unwrap();
    assert_valid_checksum(&download_snapshot(&early_client).await.unwrap());

    // In etcd 3.4, the role "root" does not exist until it is added explicitly.
    let _ = etcd
        .run(
            Tool::Etcdctl,
            ["--endpoints", &no_credentials.endpoint, "role", "add", "root"],
            TIMEOUT,
        )
        .await;
    enable_auth(&etcd, &no_credentials.endpoint).await;

    let root = Client::connect(&as_user("root", "rootpw")).await.unwrap();
    assert_valid_checksum(&download_snapshot(&root).await.unwrap());
    root.hash_kv(None).await.unwrap();
    // A client that connected before authentication was enabled logs in when etcd requires a token.
    early_client.hash_kv(None).await.unwrap();

    let bob = Client::connect(&as_user("bob", "bobpw")).await.unwrap();
    bob.current_revision().await.unwrap();
    for error in [download_snapshot(&bob).await.unwrap_err(), bob.hash_kv(None).await.unwrap_err()]
    {
        assert!(matches!(error, Error::Denied { .. }), "{error}");
        assert!(
            error.to_string().contains("bob")
                && error.diagnosis().next.to_string().contains(wording("etcd.root-role-needed"))
        );
    }

    let anonymous = Client::connect(&no_credentials).await.unwrap();
    for error in [
        download_snapshot(&anonymous).await.unwrap_err(),
        anonymous.hash_kv(None).await.unwrap_err(),
        anonymous.current_revision().await.unwrap_err(),
        Client::connect(&as_user("root", "wrong")).await.unwrap_err(),
        Client::connect(&as_user("nobody", "wrong")).await.unwrap_err(),
    ] {
        assert!(error.is_auth_error() && error.is_permanent(), "{error}");
    }

    // A restart invalidates etcd's simple tokens, so the client must log in again.
    cluster.stop_member(0).await.unwrap();
    cluster.start_member(0).await.unwrap();
    root.hash_kv(None).await.unwrap();
    cluster.stop_member(0).await.unwrap();
    cluster.start_member(0).await.unwrap();
    assert_valid_checksum(&download_snapshot(&root).await.unwrap());
}
test_each_version!(only_root_can_take_snapshots_with_authentication);

#[tokio::test]
async fn failed_start_includes_the_etcd_log() {
    let etcd = locate_etcd(&newest().dir).await;
    let dir = TempDir::new().unwrap();
    let options = ClusterOptions {
        extra_args: vec!["--heartbeat-interval=99999999".into()],
        ..ClusterOptions::default()
    };
    let member = MemberSpec::new("one", dir.path().join("one"));
    let error = LocalCluster::start(&etcd, &[member], &options).await.unwrap_err();
    let Error::Died { log, .. } = &error else { panic!("{error}") };
    assert!(log.contains("heartbeat-interval"), "{log}");
}

#[tokio::test]
async fn port_conflict_is_reported_and_automatic_ports_avoid_it() {
    let etcd = locate_etcd(&newest().dir).await;
    let dir = TempDir::new().unwrap();
    let url = free_urls(1).unwrap().remove(0);
    let listener = std::net::TcpListener::bind(url.trim_start_matches("http://")).unwrap();
    // Close every connection, so that no readiness probe has to wait for its timeout.
    std::thread::spawn(move || listener.incoming().for_each(drop));

    let mut member = MemberSpec::new("one", dir.path().join("one"));
    member.client_url = Some(url);
    let error = LocalCluster::start(&etcd, &[member.clone()], &ClusterOptions::default()).await;
    assert!(matches!(error, Err(Error::PortTaken { .. })), "{error:?}");

    member.client_url = None;
    LocalCluster::start(&etcd, &[member], &ClusterOptions::default()).await.expect("other ports");
}

#[tokio::test]
async fn dropping_the_cluster_kills_its_members() {
    let etcd = locate_etcd(&newest().dir).await;
    let dir = TempDir::new().unwrap();
    let cluster = start_single_member(&etcd, &dir, &ClusterOptions::default()).await;
    let pid = cluster.pids()[0];
    drop(cluster);
    for _ in 0..250 {
        if !Path::new(&format!("/proc/{pid}")).exists() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("etcd {pid} lives on");
}
