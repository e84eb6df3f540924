//! Data that looks like a secret is printed and stored whole, and real credentials are not.

use std::{fs, slice};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::fleet::Agent;
use etcdr_tests::trees::read_tree;
use etcdr_tests::versions;
use serde_json::json;

use crate::one_member_cluster;

/// A credential of the storage backend, which every command registers for redaction.
const REGISTERED: &str = "prod-2027";
/// A cluster name that contains both the prefix of a key and that credential.
const CLUSTER: &str = "backstage-plugin-of-the-prod-2027-cluster";

/// One text for each way in which a secret is recognized.
const LOOKALIKES: [&str; 9] = [
    "backstage-plugin-catalog-backend-config",
    "AGE-SECRET-KEY-1QQPZRY9X8GF2TVDW0S3JN54KHCE6MUA7L",
    "AGE-PLUGIN-YUBIKEY-1QQPZRY9X8GF2TVDW0S3JN54KHCE6MUA7L",
    "RWRTY0IyaB3aB3",
    "AKIAIOSFODNN7EXAMPLE",
    "ASIAPACIFICPRODUCTION",
    "postgres://app:pw@db/shop",
    "https://h/?token=abc",
    REGISTERED,
];

fn fixture() -> BackupFixture {
    let mut backup = BackupFixture::new();
    backup.set_env("ETCD_BIN_DIR", &versions::newest().dir.display().to_string());
    backup.set_env("ETCDR_CLUSTER", CLUSTER);
    backup.set_env("AWS_SECRET_ACCESS_KEY", REGISTERED);
    backup
}

#[track_caller]
fn assert_has_all(place: &str, text: &str, parts: &[String]) {
    for part in parts {
        assert!(text.contains(part), "{place} lacks {part}:\n{text}");
    }
}

#[test]
fn results_commands_and_reports_keep_data_that_looks_like_a_secret() {
    let mut backup = fixture();
    let cluster = one_member_cluster(&mut backup);
    let keys = LOOKALIKES.map(|text| format!("/app/{text}"));
    // The base64 form of this value begins like an AWS access key ID.
    let value = [1, 0x22, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    for key in &keys {
        cluster.ctl_with_stdin(&["put", key], &value);
    }
    cluster.put("/kept", "the cluster is never empty");
    backup.save();

    let got = backup.run_json(&["snapshot", "get", "latest", "/app/", "--prefix"]);
    let records = got["keys"].as_array().unwrap();
    assert_eq!(records.len(), keys.len());
    assert!(records.iter().all(|record| record["value"] == BASE64_STANDARD.encode(value)), "{got}");

    cluster.ctl(&["del", "/app/", "--prefix"]);
    backup.save();
    for format in ["table", "json", "yaml"] {
        let diff = backup.run(&["diff", "latest~1", "latest", "--wide", "-o", format]);
        assert_has_all(format, &diff.stdout_text(), &keys);
    }
    for key in &keys {
        let diff = backup.run_json(&["diff", "latest~1", "latest", key]);
        assert_has_all("the command", &diff["revert_commands"].to_string(), slice::from_ref(key));
    }

    // A page names the key of a check that has failed.
    let mut drill = vec!["drill", "--html", "a.html", "-o", "json"];
    drill.extend(keys.iter().flat_map(|key| ["--expect-key", key]));
    let drilled = backup.run(&drill).assert_code(20).json();
    assert_eq!(backup.run(&["drill", "--last", "-o", "json"]).json(), drilled);
    assert_has_all("the report", &drilled.to_string(), &keys);
    assert_has_all("the page", &fs::read_to_string(backup.path("a.html")).unwrap(), &keys);

    let mut agent = Agent::new(&backup, "one", cluster.endpoint(), "@yearly");
    agent.config["cluster"] = json!(CLUSTER);
    agent.write_config();
    agent.start(&backup);
    agent.wait_for_status("the drill", |_| agent.http_get("/drill").0 == 200);
    assert_has_all("/drill", &agent.http_get("/drill").1, &keys);
    assert_eq!(agent.status()["cluster"], CLUSTER);
}

#[test]
fn inline_decryption_key_and_output_of_exec_stay_out_of_what_is_shared() {
    let mut backup = fixture();
    let cluster = one_member_cluster(&mut backup);
    cluster.put("/token", "hunter2");
    backup.save();
    let file = fs::read_to_string(backup.path("keys/identity.txt")).unwrap();
    let identity = file.lines().last().unwrap();
    backup.set_env("ETCDR_IDENTITY", identity);
    let config = json!({
        "repository": {"url": backup.repository},
        "restore": {"identities": [identity]},
        "watch": {"heartbeat_url": "http://127.0.0.1:1/?token=hunter2"},
        "etcd": {"user": "root:hunter2"},
    });
    fs::write(backup.path("inline.yaml"), config.to_string()).unwrap();

    // A failed check has its details in every form of the report.
    let etcdctl = versions::newest().dir.join("etcdctl");
    let exec = format!("{} get /token; echo {identity} {REGISTERED}x; false", etcdctl.display());
    let files = ["--html", "a.html", "--junit", "a.xml"];
    let drill = [&["drill", "--scenario", "lost-config", "--exec", &exec], &files[..]].concat();
    let printed = backup.run(&drill).assert_code(20).stdout_text();
    assert!(printed.contains("hunter2") && !printed.contains(identity), "{printed}");
    assert!(!printed.contains(&format!("{REGISTERED}x")), "{printed}");
    backup.run(&["drill", "--scenario", "lost-config", "--warnings-ok"]).assert_ok();

    let mut shared: Vec<_> =
        read_tree(&backup.object_path("")).into_iter().map(|it| it.1).collect();
    shared.extend(["a.html", "a.xml"].map(|name| fs::read(backup.path(name)).unwrap()));
    for line in ["key test", "key test -o json", "config show --config inline.yaml"] {
        let output = backup.run(&line.split(' ').collect::<Vec<_>>()).assert_ok();
        shared.extend([output.stdout, output.stderr.into_bytes()]);
    }
    for bytes in shared {
        let text = String::from_utf8_lossy(&bytes);
        assert!(!text.contains(identity) && !text.contains("hunter2"), "{text}");
    }
}
