//! An expired server certificate locks clients out, but does not affect etcd or its data.

use std::fs;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::certs::{CertKeyPair, Certs};
use etcdr_tests::fleet::wait_until;
use etcdr_tests::node::Node;
use etcdr_tests::process::{CommandOutput, run};
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use serde_json::json;

use super::wait_for_member_id;

#[test]
fn expired_certificate_is_reported_and_renewal_needs_no_restart() {
    let backup = BackupFixture::new();
    let version = versions::newest();
    let certs = Certs::new();
    let server_file = |extension: &str| backup.path(&format!("server{extension}"));
    let install = |pair: &CertKeyPair| {
        fs::copy(&pair.cert, server_file(".pem")).unwrap();
        fs::copy(&pair.key, server_file(".key")).unwrap();
    };

    let mut node = Node::new_cluster(&backup, version, &["a"]).remove(0);
    let url = node.client_url.replace("http:", "https:");
    let mut settings = node.config["node"]["flags"].take();
    settings["listen-client-urls"] = json!(url);
    settings["advertise-client-urls"] = json!(url);
    settings["client-transport-security"] = json!({
        "cert-file": server_file(".pem"),
        "key-file": server_file(".key"),
        "trusted-ca-file": certs.ca,
        "client-cert-auth": true,
    });
    fs::write(backup.path("etcd.yaml"), settings.to_string()).unwrap();
    node.config["node"]["flags"] = json!({});
    node.config["node"]["config_file"] = json!(backup.path("etcd.yaml"));
    let cert = &certs.client.cert;
    let key = &certs.client.key;
    node.config["etcd"] = json!({"endpoint": url, "cacert": certs.ca, "cert": cert, "key": key});
    node.write_config();
    install(&certs.server);
    node.start(&backup);

    let etcdctl = |args: &[&str]| -> CommandOutput {
        let flags = [("endpoints", url.clone()), ("cacert", certs.ca.display().to_string())];
        let client_flags =
            [("cert", cert.display().to_string()), ("key", key.display().to_string())];
        let flags =
            flags.into_iter().chain(client_flags).map(|(flag, value)| format!("--{flag}={value}"));
        let args = args.iter().map(|word| (*word).to_owned());
        let all_args: Vec<_> =
            flags.chain(["--command-timeout=3s".to_owned()]).chain(args).collect();
        run(&version.tool("etcdctl"), &all_args)
    };

    wait_until("it serves", || etcdctl(&["put", "k", "v"]).code == 0, || node.log());
    let member_id = wait_for_member_id(&node);
    node.stop();

    install(&certs.expired_client);
    node.start(&backup);
    let is_reported = || node.log().contains(wording("node.certificate-expired"));
    wait_until("it is said", is_reported, || node.log());
    node.wait_for_phase("running", wording("node.healthy"));
    assert_ne!(etcdctl(&["get", "k"]).code, 0, "clients refuse it");
    let pid = node.etcd_pid();

    install(&certs.server);
    wait_until("it serves again", || etcdctl(&["get", "k"]).code == 0, || node.log());
    assert_eq!(etcdctl(&["get", "k", "--command-timeout=20s"]).assert_ok().stdout_text(), "k\nv\n");
    assert_eq!(
        (node.etcd_pid(), wait_for_member_id(&node)),
        (pid, member_id),
        "etcd and its data stay"
    );
    let mut entries = fs::read_dir(backup.path("a.etcd")).unwrap().flatten();
    assert!(!entries.any(|entry| entry.file_name().to_string_lossy().starts_with("member.")));
    node.stop();
}
