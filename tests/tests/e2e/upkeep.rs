//! The keys and the checks of an upkeep host. `tests/systemd/year.py` covers its installation.

use etcdr_tests::backup::BackupFixture;
use serde_json::json;

use crate::one_member_cluster;

#[test]
fn config_check_asks_a_drill_host_only_for_what_drills_need() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let key = |name: &str| backup.path(&format!("keys/{name}"));
    let file = backup.path("drill.yaml");

    for (signing_key, code) in [("drill.key", 0), ("signing.key", 3), ("missing.key", 1)] {
        let config = json!({
            "etcd": {"endpoint": cluster.endpoint()},
            "repository": {"url": backup.repository, "public_key": key("signing.pub")},
            "restore": {"identities": [key("identity.txt")]},
            "drills": {"signing_key": key(signing_key), "public_keys": [key("drill.pub")]},
        });
        std::fs::write(&file, config.to_string()).unwrap();
        let output = backup.run(&["config", "check", "--config", &file, "-o", "json"]);
        let report = output.assert_code(code).json();

        let mut checks = report["checks"].as_array().unwrap().iter();
        let write = checks.find(|check| check["name"] == "store.create").unwrap();
        assert_eq!(write["result"], "skipped");
    }
}
