//! Every encoding that Kubernetes stores is read exactly, and any other one is "not checked".

mod oracle;

use std::collections::BTreeSet;
use std::fs;

use etcdr_tests::backup::{BackupFixture, assert_matches_schema};
use serde_json::{Value, json};

use crate::stream::{start_archiving, wait_for_archive};
use crate::{one_member_cluster, one_member_layout, restore};

/// A value in an encoding that no Kubernetes has.
const INVENTED: &[u8] = b"\x01k9s invented";
/// [`INVENTED`], encrypted by `openssl enc -aes-128-cbc` with the key `0123456789abcdef`.
pub(crate) const ENCRYPTED_INVENTED: &[u8] = b"k8s:enc:aescbc:v1:old:xxxxxxxxxxxxxxxx\
    \xfe\x95\x2f\xd7\xa5\x0b\xfd\xba\xd3\x06\x8b\x42\x2c\xe6\xf3\x03";

/// Returns the codes of the findings about Kubernetes values.
fn finding_codes(report: &Value) -> BTreeSet<&str> {
    let findings = report["findings"].as_array().unwrap().iter();
    let codes = findings.map(|finding| finding["code"].as_str().unwrap());
    codes.filter(|code| code.starts_with("kubernetes.")).collect()
}

#[test]
fn invented_encoding_is_not_checked_in_any_command() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    // Each object's path and value, and the verdict of an undelete.
    let objects = [
        ("namespaces/default", INVENTED, "create"),
        ("configmaps/default/prices", INVENTED, "create"),
        ("persistentvolumes/disk", INVENTED, "blocked"),
        ("secrets/default/db", ENCRYPTED_INVENTED, "blocked"),
    ];
    for (path, value, _) in objects {
        cluster.put(&format!("/registry/{path}"), value);
    }
    let before = backup.save();
    cluster.put("/registry/configmaps/default/prices", [INVENTED, b"!"].concat());
    let after = backup.save();

    let config = backup.path("encryption.json");
    let keys = json!({"aescbc": {"keys": [{"name": "old", "secret": "MDEyMzQ1Njc4OWFiY2RlZg=="}]}});
    let rules = json!({"resources": [{"resources": ["secrets"], "providers": [keys]}]});
    fs::write(&config, rules.to_string()).unwrap();
    let run = |args: &[&str]| {
        backup.run(&[args, &["--encryption-config", &config, "-o", "json"]].concat())
    };

    let verified = backup.run_json(&["verify", &before, "--level", "semantic"]);
    assert_eq!(finding_codes(&verified), ["kubernetes.sealed", "kubernetes.unchecked"].into());

    backup.run(&["audit", "--level", "semantic"]).assert_ok();
    let members = one_member_layout(&backup);
    let receipt = restore(&backup, &[&before], &members, &["--kubernetes"]);
    assert_eq!(receipt["live_keys"], objects.len());

    // Exit code 12 would blame the key.
    for name in ["configmap/prices", "secret/db"] {
        run(&["snapshot", "get", &before, name, "--decode"]).assert_code(2);
    }

    let diff = run(&["diff", &before, &after]).json();
    assert_matches_schema(&diff);
    assert_eq!(diff["objects"][0]["undecoded"], true, "{diff:#}");

    cluster.ctl(&["del", "/registry/", "--prefix"]);
    let undelete = ["undelete", &before, "/registry/", "--prefix", "--yes", "--watch=0s"];
    let report = run(&undelete).assert_code(3).json();
    for (path, _, verdict) in objects {
        let mut entries = report["objects"].as_array().unwrap().iter();
        let entry =
            entries.find(|entry| entry["name"] == path.rsplit('/').next().unwrap()).unwrap();
        assert_eq!(entry["verdict"], verdict, "{entry:#}");
        assert_eq!(entry["reasons"][0]["code"], "unchecked", "{entry:#}");
        let live = cluster.ctl(&["get", &format!("/registry/{path}"), "--keys-only"]);
        assert_eq!(live.trim().is_empty(), verdict == "blocked", "{path}");
    }
}

#[test]
fn invented_encoding_passes_through_the_change_archive_and_a_salvage() {
    let mut backup = BackupFixture::new();
    let (mut cluster, mut agents) = start_archiving(&mut backup, |_| ());
    let key = "/registry/configmaps/default/prices";
    let last = [INVENTED, b"!"].concat();
    cluster.put(key, INVENTED);
    cluster.put(key, &last);
    wait_for_archive(&cluster, &agents);
    agents[0].kill();
    cluster.kill();

    // Labels that cannot be read do not hide an object.
    for selection in [&["configmap/prices"][..], &["configmaps", "-l", "app=shop"]] {
        let history = backup.run_json(&[&["stream", "history"], selection].concat());
        assert_eq!(history["changes"].as_array().unwrap().len(), 2, "{history:#}");
        assert_eq!(history["damaged"].as_array().map_or(0, Vec::len), 0, "{history:#}");
    }

    let data_dir = cluster.members[0].data_dir.display().to_string();
    let inspected = backup.run(&["inspect", &data_dir, "-o", "json"]).stdout_text();
    assert!(!inspected.contains("kubernetes.value"), "{inspected}");
    for (name, source) in [("archive", &["now"][..]), ("salvage", &["--file", &data_dir])] {
        let target = backup.path(name);
        let flags = ["--data-dir", &target, "--kubernetes", "--warnings-ok"];
        backup.run(&[&["restore"], source, &flags].concat()).assert_ok();
        let value = backup.run(&["snapshot", "get", &target, key]).assert_ok().stdout;
        assert_eq!(value, last, "{name}");
    }
}
