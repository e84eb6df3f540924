//! A system without CA certificates, such as a minimal container image.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use etcdr_tests::backup::Backup;
use etcdr_tests::certs::Certs;
use etcdr_tests::s3::S3;

use crate::one_member_cluster;

fn without_system_certificates() -> Backup {
    let mut place = Backup::without_repository();
    std::fs::create_dir(place.path("no-certificates")).unwrap();
    place.set("SSL_CERT_DIR", &place.path("no-certificates"));
    place.set("SSL_CERT_FILE", "/dev/null");
    place
}

#[test]
fn only_https_needs_a_ca() {
    let certs = Certs::new();
    let ca = certs.ca.display().to_string();
    // The server's certificate, more flags, and the exit code.
    let cases: [(_, &[&str], _); 3] = [
        (None, &[], 0),
        (Some(&certs.server), &["--store-cacert", &ca], 0),
        (Some(&certs.server), &[], 2),
    ];
    for (certificate, flags, exit_code) in cases {
        let s3 = S3::start_with(Arc::new(|_, _| None), certificate);
        let mut place = without_system_certificates();
        place.set("ETCDR_REPOSITORY", &s3.url());
        for (name, value) in s3.env(&s3.address) {
            place.set(name, &value);
        }

        let recipient = place.recipient();
        place.run(&[&["init", "--recipient", &recipient], flags].concat()).ends_with(exit_code);
        assert_eq!(s3.objects().is_empty(), exit_code != 0, "{flags:?}");
    }
}

/// Starts a server that responds with 404, and reports each request.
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
        let mut place = without_system_certificates();
        place.set(endpoint, &url);
        // With a token and without signatures, no metadata service is contacted.
        place.set(token, "test-token");
        place.set("AZURE_SKIP_SIGNATURE", "true");
        place.set("GOOGLE_SKIP_SIGNATURE", "true");
        place.set("AZURE_STORAGE_ACCOUNT_NAME", "account");

        let output = place.run(&["snapshot", "list", "--repository", repository]);
        assert!(requests.try_recv().is_ok(), "{repository}: {output:?}");
    }
}

#[test]
fn a_heartbeat_needs_no_ca_over_http() {
    let (url, requests) = start_http_server();
    let mut place = without_system_certificates();
    place.run(&["init", "--recipient", &place.recipient()]).ok();
    let cluster = one_member_cluster(&mut place);
    let config = serde_json::json!({
        "etcd": {"endpoint": cluster.endpoint()},
        "repository": {"url": place.repository, "recipients": [place.recipient()]},
        "watch": {"heartbeat_url": url},
        "agent": {"http": "", "admin": {"listen": ""}},
    });
    std::fs::write(place.path("agent.yaml"), config.to_string()).unwrap();

    let agent = place.spawn(&["agent", "--config", &place.path("agent.yaml")]);
    assert!(requests.recv_timeout(Duration::from_secs(90)).is_ok(), "{}", agent.log());
}
