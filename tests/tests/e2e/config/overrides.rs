//! Tests the check for resources that the API server keeps in another etcd.

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::versions;

use crate::run_in_namespace;

#[test]
fn config_check_warns_about_durable_kinds_in_another_etcd() {
    let backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 1, backup.path("live").as_ref());
    let (endpoint, url) = (cluster.endpoint(), &backup.repository);
    let config = format!("etcd: {{endpoint: '{endpoint}'}}\nrepository: {{url: '{url}'}}\n");
    std::fs::write(backup.path("checked.yaml"), config).unwrap();

    for (resource, warns) in [("events", false), ("secrets", true)] {
        let script = format!(
            "mkdir -p etc/kubernetes/manifests && cp /etc/passwd /etc/group /etc/hosts etc/
            echo '[\"--etcd-servers-overrides=/{resource}#https://other:2379\"]' \
                >etc/kubernetes/manifests/kube-apiserver.yaml
            mount --bind etc /etc || exit 99
            \"$1\" config check --config checked.yaml --output json"
        );
        let Some(output) = run_in_namespace(&backup, &script) else { return };

        let report = output.json();
        let mut checks = report["checks"].as_array().unwrap().iter();
        let check = checks.find(|check| check["name"] == "etcd.overrides");
        assert_eq!(check.is_some(), warns, "{report}");
        if let Some(check) = check {
            assert_eq!((output.code, check["result"].as_str()), (3, Some("warning")));
            assert!(check["detail"].as_str().unwrap().contains(resource), "{check}");
        }
    }
}
