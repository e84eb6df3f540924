//! A system without CA certificates, such as a minimal container image.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::certs::Certs;
use etcdr_tests::s3::S3Server;

use crate::one_member_cluster;

/// Returns a fixture whose commands find no system CA certificates.
fn without_system_certificates() -> BackupFixture {
    let mut backup = BackupFixture::without_repository();
    std::fs::create_dir(backup.path("no-certificates")).unwrap();
    backup.set_env("SSL_CERT_DIR", &backup.path("no-certificates"));
    backup.set_env("SSL_CERT_FILE", "/dev/null");
    backup
}

#[test]
fn only_https_needs_a_ca() {
    let certs = Certs::new();
    let ca = certs.ca.display().to_string();
    // The server's certificate, extra flags, and the expected exit code.
    let cases: [(_, &[&str], _); 3] = [
        (None, &[], 0),
        (Some(&certs.server), &["--store-cacert", &ca], 0),
        (Some(&certs.server), &[], 2),
    ];
    for (certificate, flags, exit_code) in cases {
        let s3 = S3Server::start_with(Arc::new(|_, _| None), certificate);
        let mut backup = without_system_certificates();
        backup.set_env("ETCDR_REPOSITORY", &s3.url());
        for (name, value) in s3.env(&s3.address) {
            backup.set_env(name, &value);
        }

        let recipient = backup.recipient();
        backup.run(&[&["init", "--recipient", &recipient], flags].concat()).assert_code(exit_code);
        assert_eq!(s3.object_keys().is_empty(), exit_code != 0, "{flags:?}");
    }
}

/// Starts a server that responds with 404. Returns its URL and a channel that signals requests.
fn start_http_server() -> (String, mpsc::Receiver<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sender, requests) = mpsc::sync_channel(1);
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.read(&mut [0; 8192]);
            let _ = sender.try_send(());
            let _ = stream.write_all(b"HTTP/1.0 404 Not Found\r\nContent-Length: 0\r\n\r\n");
        }
    });
    (url, requests)
}

#[test]
fn azure_and_google_cloud_storage_need_no_ca_over_http() {
    let cases = [
        ("az://container/etcd", "AZURE_STORAGE_ENDPOINT", "AZURE_STORAGE_TOKEN"),
        ("gs://bucket/etcd", "GOOGLE_BASE_URL", "GOOGLE_BEARER_TOKEN"),
    ];
    for (repository, endpoint, token) in cases {
        let (url, requests) = start_http_server();
        let mut backup = without_system_certificates();
        backup.set_env(endpoint, &url);
        // With a token and without signatures, no metadata service is contacted.
        backup.set_env(token, "test-token");
        backup.set_env("AZURE_SKIP_SIGNATURE", "true");
        backup.set_env("GOOGLE_SKIP_SIGNATURE", "true");
        backup.set_env("AZURE_STORAGE_ACCOUNT_NAME", "account");

        let output = backup.run(&["snapshot", "list", "--repository", repository]);
        assert!(requests.try_recv().is_ok(), "{repository}: {output:?}");
    }
}

#[test]
fn a_heartbeat_needs_no_ca_over_http() {
    let (url, requests) = start_http_server();
    let mut backup = without_system_certificates();
    backup.run(&["init", "--recipient", &backup.recipient()]).assert_ok();
    let cluster = one_member_cluster(&mut backup);
    let config = serde_json::json!({
        "etcd": {"endpoint": cluster.endpoint()},
        "repository": {"url": backup.repository, "recipients": [backup.recipient()]},
        "watch": {"heartbeat_url": url},
        "agent": {"http": "", "admin": {"listen": ""}},
    });
    std::fs::write(backup.path("agent.yaml"), config.to_string()).unwrap();

    let agent = backup.spawn(&["agent", "--config", &backup.path("agent.yaml")]);
    assert!(requests.recv_timeout(Duration::from_secs(90)).is_ok(), "{}", agent.log());
}
