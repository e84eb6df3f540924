//! Tests for connections to an etcd that generates its own certificate.

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::{Cluster, ClusterSettings};
use etcdr_tests::fleet::Agent;
use etcdr_tests::process::CommandOutput;
use etcdr_tests::versions;

/// Starts etcd with `--auto-tls`. Its certificate has no CA, and names only `127.0.0.1`.
fn start_with_auto_tls() -> (BackupFixture, Cluster) {
    let backup = BackupFixture::new();
    let settings = ClusterSettings {
        server_args: vec!["--auto-tls".to_owned()],
        tls: true,
        client_args: vec!["--insecure-skip-tls-verify".into(), "--insecure-transport=false".into()],
    };
    let cluster =
        Cluster::with_settings(versions::newest(), 1, &backup.dir().join("live"), settings);
    (backup, cluster)
}

fn save(backup: &BackupFixture, endpoint: &str, flags: &[&str]) -> CommandOutput {
    backup.run(&[&["snapshot", "save", "--endpoints", endpoint], flags].concat())
}

#[test]
fn only_the_flag_turns_off_certificate_verification() {
    const SKIP: &str = "--insecure-skip-tls-verify";
    let (mut backup, cluster) = start_with_auto_tls();
    let url = cluster.endpoint();

    save(&backup, url, &[SKIP]).assert_ok().assert_stderr("note:").assert_stderr(SKIP);
    let address = url.trim_start_matches("https://");
    save(&backup, address, &["backup.db", SKIP, "--insecure-transport=false"]).assert_ok();
    assert!(backup.dir().join("backup.db").is_file());

    // With this CA, the result does not depend on the system's certificates.
    let certs = etcdr_tests::certs::Certs::new();
    backup.set_env("ETCDCTL_CACERT", certs.ca.to_str().unwrap());
    backup.set_env("ETCDCTL_INSECURE_SKIP_TLS_VERIFY", "true");
    for flags in [&[][..], &["--insecure-skip-tls-verify=false"]] {
        save(&backup, url, flags).assert_code(1).assert_stderr("ETCDCTL_INSECURE_SKIP_TLS_VERIFY");
    }
    backup.run(&["agent", SKIP]).assert_code(2);
}

#[test]
fn server_name_replaces_the_endpoints_host() {
    let (backup, cluster) = start_with_auto_tls();
    let cert = cluster.members[0].data_dir.join("fixtures/client/cert.pem").display().to_string();
    let url = cluster.endpoint().replace("127.0.0.1", "localhost");
    let save_as = |name| save(&backup, &url, &["--cacert", &cert, "--tls-server-name", name]);

    save(&backup, &url, &["--cacert", &cert]).assert_code(1).assert_stderr("--tls-server-name");
    save_as("127.0.0.1").assert_ok();
    save_as("other.test").assert_code(1);

    let mut agent = Agent::new(&backup, "cp1", &url, "0 0 1 1 *");
    agent.config["etcd"]["cacert"] = cert.as_str().into();
    for (name, is_accepted) in [("127.0.0.1", true), ("other.test", false)] {
        agent.config["etcd"]["server_name"] = name.into();
        agent.write_config();
        let config = agent.config_file().to_str().unwrap();
        let report = backup.run(&["config", "check", "--config", config, "-o", "json"]).json();
        let checks = report["checks"].as_array().unwrap().iter();
        let mut checks = checks.filter(|it| it["name"].as_str().unwrap().starts_with("etcd."));
        assert_eq!(checks.all(|it| it["result"] != "failed"), is_accepted, "{report:#}");
    }

    // The error quotes an invalid name.
    assert_ne!(save_as("no name").assert_stderr("no name").code, 0);
}
