//! Flags of etcdctl and etcdutl work in every position and spelling that those tools accept.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, UdpSocket};
use std::path::Path;
use std::thread;

use etcdr_tests::certs::Certs;
use etcdr_tests::etcd::{Cluster, ClusterSettings};
use etcdr_tests::namespaces;
use etcdr_tests::process::{command, run_to_exit};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions::newest;

use super::unconfigured_fixture;

#[test]
fn restore_writes_the_same_directory_as_etcdutl() {
    let file = SourceSnapshot::for_version(newest()).file.display().to_string();
    let cases = [
        ("--data-dir a snapshot restore FILE", "a"),
        ("snapshot --data-dir=b restore FILE", "b"),
        ("--data-dir unused snap rest FILE --data-dir -c", "-c"),
        ("--data-dir snapshot --wal-dir= snapshot restore -- FILE", "snapshot"),
        ("--skip-hash-check=t snapshot restore FILE --data-dir=", "default.etcd"),
        ("--name m --initial-cluster m=http://localhost:2380 s r FILE --data-dir=", "m.etcd"),
        ("--initial-cluster-token= --data-dir d snapshot restore FILE", "d"),
    ];

    // etcd 3.4 has no etcdutl, and its etcdctl rejects some of these lines.
    let etcdutl = Some(newest().tool("etcdutl")).filter(|path| path.exists());
    if etcdutl.is_none() {
        etcdr_tests::skip::record_unless_ci("the comparison needs etcdutl, from etcd 3.5 or later");
    }

    let backup = unconfigured_fixture();
    let etcdutl_dir = tempfile::tempdir().unwrap();
    for (line, directory) in cases {
        let line = line.replace("FILE", &file);
        let args: Vec<_> = line.split(' ').collect();
        let database = Path::new(directory).join("member/snap/db");
        backup.run(&args).assert_ok();
        assert!(backup.dir().join(&database).is_file(), "{line}");

        if let Some(etcdutl) = &etcdutl {
            run_to_exit(command(etcdutl).args(&args).current_dir(&etcdutl_dir), &[]).assert_ok();
            assert!(etcdutl_dir.path().join(&database).is_file(), "{line}");
        }
    }
}

#[test]
fn auth_token_replaces_user_and_password() {
    let backup = unconfigured_fixture();
    let cluster = Cluster::new(newest(), 1, Path::new(&backup.path("live")));
    for line in ["user add root:secret", "user grant-role root root", "auth enable"] {
        cluster.ctl(&line.split(' ').collect::<Vec<_>>());
    }
    let token = fetch_root_token(cluster.endpoint());

    for (token, exit_code) in [("not-a-token.1", 1), (token.as_str(), 0)] {
        let flags = ["--endpoints", cluster.endpoint(), "--auth-jwt-token", token];
        let output = backup.run(&[&flags[..], &["snapshot", "save", "saved.db"]].concat());
        assert!(!output.assert_code(exit_code).stderr.contains(token));
        assert_eq!(backup.dir().join("saved.db").exists(), exit_code == 0);
    }
}

/// Requests an authentication token for the root user from etcd's JSON gateway.
fn fetch_root_token(endpoint: &str) -> String {
    let body = r#"{"name": "root", "password": "secret"}"#;
    let mut stream = std::net::TcpStream::connect(endpoint.trim_start_matches("http://")).unwrap();
    let request = format!(
        "POST /v3/auth/authenticate HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).unwrap();

    let response = std::io::read_to_string(stream).unwrap();
    let (_, body) = response.split_once("\r\n\r\n").unwrap();
    let body: serde_json::Value = serde_json::from_str(body).unwrap();
    body["token"].as_str().unwrap().to_owned()
}

#[test]
fn endpoints_are_discovered_in_srv_records() {
    namespaces::run_isolated(|| {
        let backup = unconfigured_fixture();
        let certs = Certs::new();
        let plain = Cluster::new(newest(), 1, Path::new(&backup.path("plain")));
        let extra = ClusterSettings::mutual_tls(&certs);
        let tls = Cluster::with_settings(newest(), 1, Path::new(&backup.path("tls")), extra);
        tls.put("a", "b");

        std::fs::write("/etc/resolv.conf", "nameserver 127.0.0.1\nsearch test\n").unwrap();
        let port = |cluster: &Cluster| cluster.endpoint().rsplit(':').next()?.parse().ok();
        serve_srv_records(vec![
            ("_etcd-client._tcp.plain.test", port(&plain).unwrap()),
            ("_etcd-client-ssl-b._tcp.tls.test", port(&tls).unwrap()),
            ("_etcd-client-ssl._tcp.localhost", port(&tls).unwrap()),
        ]);

        // Each case has the flags and the revision of the cluster that they select, or `None` if
        // the save must fail. The server certificate is valid for `localhost` but not for
        // `tls.test`.
        let cases = [
            ("-d plain.test", Some(1)),
            ("--discovery-srv plain --endpoints 127.0.0.1:1", Some(1)),
            ("-d tls.test --discovery-srv-name b", Some(2)),
            ("-d localhost --insecure-discovery=false", Some(2)),
            ("-d tls.test --discovery-srv-name b --insecure-discovery=false", None),
            ("-d plain.test --insecure-discovery=false", None),
            (&format!("-d missing.test --endpoints {}", plain.endpoint()), None),
        ];
        for (flags, revision) in cases {
            let line = format!("{flags} snapshot save saved.db -o json");
            let mut save = backup.command(&line.split(' ').collect::<Vec<_>>());
            save.env("ETCDCTL_CACERT", &certs.ca);
            save.env("ETCDCTL_CERT", &certs.client.cert).env("ETCDCTL_KEY", &certs.client.key);

            let output = run_to_exit(&mut save, &[]);
            assert_eq!(output.code, i32::from(revision.is_none()), "{flags}: {output:?}");
            if let Some(revision) = revision {
                assert_eq!(output.json()["revision"], revision, "{flags}");
            }
        }
    });
}

/// Starts a DNS server whose SRV records point to the given ports on `localhost`. The server
/// truncates UDP responses for TLS services, so that those lookups need TCP.
fn serve_srv_records(records: Vec<(&'static str, u16)>) {
    let udp = UdpSocket::bind("127.0.0.1:53").unwrap();
    let tcp = TcpListener::bind("127.0.0.1:53").unwrap();
    let udp_records = records.clone();

    thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, client)) = udp.recv_from(&mut query) {
            let mut response = build_dns_response(&udp_records, &query[..length]);
            if query[..length].windows(4).any(|part| part == b"-ssl") {
                response.truncate(length);
                response[2] |= 0x02;
            }
            udp.send_to(&response, client).unwrap();
        }
    });
    thread::spawn(move || {
        for mut stream in tcp.incoming().flatten() {
            let mut length = [0; 2];
            stream.read_exact(&mut length).unwrap();
            let mut query = vec![0; u16::from_be_bytes(length).into()];
            stream.read_exact(&mut query).unwrap();

            let response = build_dns_response(&records, &query);
            stream.write_all(&u16::try_from(response.len()).unwrap().to_be_bytes()).unwrap();
            stream.write_all(&response).unwrap();
        }
    });
}

/// Builds the response to a DNS query: the matching SRV record, or NXDOMAIN if there is none.
fn build_dns_response(records: &[(&str, u16)], query: &[u8]) -> Vec<u8> {
    let encode_name = |name: &str| -> Vec<u8> {
        let labels = name.split('.').chain([""]);
        labels
            .flat_map(|label| [&[label.len().try_into().unwrap()], label.as_bytes()].concat())
            .collect()
    };
    let mut response = query.to_vec();
    response[2] |= 0x80;

    match records.iter().find(|(name, _)| query[12..].starts_with(&encode_name(name))) {
        None => response[3] = 3,
        Some((_, port)) => {
            response[7] = 1;
            // The 16-bit fields are owner, type, class, TTL (two fields), length, priority, weight
            // and port.
            response.extend([0xc00c, 33, 1, 0, 60, 17, 0, 0, *port].map(u16::to_be_bytes).concat());
            response.extend(encode_name("localhost"));
        }
    }
    response
}
