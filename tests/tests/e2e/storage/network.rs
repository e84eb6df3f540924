//! Object stores behind a proxy or a slow link.

use std::fs;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::namespaces::run_isolated;
use etcdr_tests::proxy::{Fault, Proxy};
use etcdr_tests::s3::S3Server;
use etcdr_tests::workload::Rng;

use crate::one_member_cluster;

fn configure_repository(backup: &mut BackupFixture, settings: &str) {
    let config = backup.path("etcdr.yaml");
    fs::write(&config, format!("repository: {{url: '{}', {settings}}}", backup.repository))
        .unwrap();
    backup.set_env("ETCDR_CONFIG", &config);
}

/// Nothing listens at the proxy's address, so only a direct request succeeds.
#[test]
fn no_proxy_is_honored_in_the_forms_that_go_accepts() {
    run_isolated(|| {
        fs::write("/etc/hosts", "127.0.0.1 localhost s3.corp.test\n").unwrap();
        let s3 = S3Server::start();
        let port = s3.address.rsplit_once(':').unwrap().1;
        let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
        configure_repository(&mut backup, "retries: 0");
        backup.set_env("HTTP_PROXY", "http://127.0.0.1:1");

        let cases = [
            ("s3.corp.test", "other.test, .corp.test", 0),
            ("s3.corp.test", "*.corp.test", 0),
            ("s3.corp.test", "S3.corp.test:PORT", 0),
            ("s3.corp.test", "s3.corp.test:1", 1),
            ("s3.corp.test", "*.s3.corp.test", 1),
            ("127.0.0.1", "127.0.0.0/8", 0),
            ("127.0.0.1", "127.0.0.1:PORT", 0),
            ("127.0.0.1", "*", 0),
        ];
        for (host, no_proxy, code) in cases {
            for (name, value) in s3.env(&format!("{host}:{port}")) {
                backup.set_env(name, &value);
            }
            backup.set_env("NO_PROXY", &no_proxy.replace("PORT", port));
            assert_eq!(backup.run(&["snapshot", "list"]).code, code, "{no_proxy} for {host}");
        }
    });
}

#[test]
#[ignore = "extended: slow"]
fn transfer_that_outlasts_the_request_timeout_completes_while_it_makes_progress() {
    run_isolated(|| {
        // Large socket buffers would accept the whole upload at once.
        for setting in ["tcp_wmem", "tcp_rmem"] {
            fs::write(format!("/proc/sys/net/ipv4/{setting}"), "4096 65536 65536").unwrap();
        }
        let s3 = S3Server::start();
        let link = Proxy::start(&s3.address, Fault::Slow(100_000));
        let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&link.address));
        // The last 5 s of an upload wait in buffers, where their progress does not show.
        configure_repository(&mut backup, "request_timeout: 12s, retries: 0");

        let cluster = one_member_cluster(&mut backup);
        cluster.ctl_with_stdin(&["put", "/large"], &Rng(34).bytes(1_500_000));
        backup.run(&["verify", &backup.save()]).assert_ok();
    });
}
