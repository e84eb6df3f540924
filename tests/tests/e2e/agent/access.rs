//! An etcd that is healthy, but refuses the agent.

use std::fs;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::certs::{CertKeyPair, Certs};
use etcdr_tests::etcd::{Cluster, ClusterSettings};
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::versions;
use serde_json::json;

use crate::one_member_cluster;

#[test]
fn refused_login_is_not_reported_as_an_outage_and_ends_without_a_restart() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    cluster.ctl(&["user", "add", "root:right"]);
    cluster.ctl(&["user", "grant-role", "root", "root"]);
    cluster.ctl(&["auth", "enable"]);

    let password_file = backup.path("password");
    fs::write(&password_file, "wrong").unwrap();
    let mut agent = Agent::new(&backup, "one", cluster.endpoint(), "@every 2s");
    agent.config["etcd"]["user"] = "root".into();
    agent.config["etcd"]["password_file"] = password_file.clone().into();
    agent.write_config();

    let status = ["status", "--config", &agent.config_file().display().to_string()];
    let without_agent = backup.run(&status);
    assert!(without_agent.stderr.contains("authenticat"), "{without_agent:?}");
    assert!(!without_agent.stderr.contains("etcdr recover"), "{without_agent:?}");

    agent.start(&backup);
    let is_reported = || agent.http_get("/status.json").1.contains("member.no_access");
    wait_until("the cause is reported", is_reported, || agent.log());
    for page in ["/status.json", "/readyz", "/"] {
        let text = agent.http_get(page).1;
        assert!(!text.contains("etcdr recover") && !text.contains("etcd_down"), "{page}: {text}");
    }

    fs::write(&password_file, "right").unwrap();
    let has_recovered = || !is_reported() && !backup.snapshot_ids().is_empty();
    wait_until("the agent saves", has_recovered, || agent.log());
}

#[test]
fn status_is_no_longer_urgent_once_an_expired_certificate_has_been_renewed() {
    let (backup, certs) = (BackupFixture::new(), Certs::new());
    let settings = ClusterSettings::mutual_tls(&certs);
    let cluster =
        Cluster::with_settings(versions::newest(), 1, &backup.dir().join("live"), settings);
    let [cert, key] = ["client.pem", "client.key"].map(|name| backup.path(name));
    let install = |pair: &CertKeyPair| {
        fs::copy(&pair.cert, &cert).unwrap();
        fs::copy(&pair.key, &key).unwrap();
    };
    install(&certs.client);

    let mut agent = Agent::new(&backup, "one", cluster.endpoint(), "@every 24h");
    agent.config["etcd"] =
        json!({"endpoint": cluster.endpoint(), "cacert": certs.ca, "cert": cert, "key": key});
    agent.write_config();
    agent.start(&backup);
    let status = || agent.http_get("/status.json").1;
    wait_until("the agent saves", || !backup.snapshot_ids().is_empty(), || agent.log());

    install(&certs.expired_client);
    wait_until("the expiry is reported", || status().contains("certificate.expired"), status);
    let address = agent.config["agent"]["admin"]["listen"].as_str().unwrap();
    assert_ne!(backup.run(&["snapshot", "save", "--agent", address]).code, 0);

    install(&certs.client);
    let is_calm = || {
        agent.status()["warnings"]
            .as_array()
            .unwrap()
            .iter()
            .all(|warning| warning["urgent"] == false)
    };
    wait_until("nothing is urgent", is_calm, status);
    assert_eq!(backup.snapshot_ids().len(), 1, "no snapshot has cleared the warning");
}
