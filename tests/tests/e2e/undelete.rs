//! `etcdr undelete` restores deleted objects exactly, and changes nothing else. The tests with a
//! real API server are in `tests/kube`.

mod batches;
mod corruption;
mod incidents;
mod login;
mod other_cluster;
mod random_incidents;
mod recovery_point;
mod safety;
mod stale_state;
mod transfer;

use etcdr_tests::backup::{BackupFixture, etcdr_binary};
use etcdr_tests::etcd::{Cluster, ClusterSettings};
use etcdr_tests::process::{CommandOutput, command, run_to_exit};
use etcdr_tests::versions;
use etcdr_tests::wording::{wording, wording_with};
use serde_json::{Value, json};

use crate::docs::assert_guide_shows;
use crate::one_member_cluster;

/// Flags that apply the writes and check them immediately, as there are no controllers to wait for.
const APPLY_FLAGS: [&str; 2] = ["--yes", "--watch=0s"];

/// The keys of the namespace `shop` and its objects.
const SHOP_KEYS: [&str; 6] = [
    "/registry/namespaces/shop",
    "/registry/configmaps/shop/prices",
    "/registry/deployments/shop/web",
    "/registry/example.com/widgets/shop/a",
    "/registry/pods/shop/web-1",
    "/registry/secrets/shop/db",
];

/// Returns a Kubernetes object as JSON. If `is_marked`, the object has a deletion timestamp.
fn object_json(name: &str, is_marked: bool) -> String {
    let deleted_at = is_marked.then_some("2026-12-24T01:43:40Z");
    let controller = json!({"kind": "ReplicaSet", "name": "web", "uid": "8", "controller": true});
    let owners = name.contains("/pods/").then_some([controller]);
    let metadata = json!({
    "name": name,
    "uid": "7",
    "deletionTimestamp": deleted_at,
    "ownerReferences": owners,
    });
    json!({ "metadata": metadata }).to_string()
}

/// Returns the entry of a report for an object name or a key.
#[track_caller]
fn report_entry<'r>(report: &'r Value, name: &str) -> &'r Value {
    let mut objects = report["objects"].as_array().unwrap().iter();
    objects.find(|object| object["name"] == name).unwrap_or_else(|| panic!("{name}: {report}"))
}

fn put(cluster: &Cluster, key: &str, get_value: &str) {
    cluster.put(key, get_value);
}

fn get_value(cluster: &Cluster, key: &str) -> String {
    cluster.ctl(&["get", key, "--print-value-only"]).trim().to_owned()
}

/// Starts a cluster with the namespaces `shop` and `blog`, marks the `shop` objects for deletion as
/// Kubernetes does, and takes a snapshot. Then deletes all objects and rewrites one `blog` secret.
fn cluster_with_deleted_shop(backup: &mut BackupFixture) -> Cluster {
    let cluster = one_member_cluster(backup);
    for key in SHOP_KEYS {
        put(&cluster, key, &object_json(key, false));
    }
    put(&cluster, "/registry/namespaces/blog", &object_json("blog", false));
    put(&cluster, "/registry/secrets/blog/db", &object_json("db", false));

    for key in SHOP_KEYS {
        put(&cluster, key, &object_json(key, true));
    }
    backup.save();

    cluster.ctl(&["del", "/registry/", "--prefix"]);
    put(&cluster, "/registry/secrets/blog/db", &object_json("changed", false));
    cluster
}

/// Returns the kinds of objects that the report lists as lost.
fn lost_kinds(report: &Value) -> Vec<&str> {
    report["lost"].as_array().unwrap().iter().map(|entry| entry["kind"].as_str().unwrap()).collect()
}

#[test]
fn namespace_is_restored_to_state_before_deletion_started() {
    let mut backup = BackupFixture::new();
    let cluster = cluster_with_deleted_shop(&mut backup);

    let preview = backup.run(&["undelete", "latest", "-n", "shop"]).assert_ok();
    assert!(
        preview.stdout_text().contains(&wording_with("undelete.preview", &[&5])),
        "{preview:?}"
    );
    assert_eq!(get_value(&cluster, SHOP_KEYS[0]), "", "nothing was changed");
    assert_guide_shows("restore-deleted-objects.md", "Read the preview", &[&preview]);

    let report =
        backup.run_json(&["undelete", "latest", "-n", "shop", APPLY_FLAGS[0], APPLY_FLAGS[1]]);
    assert_eq!(report_entry(&report, "web-1")["verdict"], "skipped");
    // The pod is skipped, because its controller creates it again.
    assert_eq!(
        lost_kinds(&report),
        ["configmaps", "deployments", "namespaces", "secrets", "widgets.example.com"]
    );
    assert_eq!(report["back"], 5, "{report}");

    for key in SHOP_KEYS {
        let expected = if key.contains("/pods/") { String::new() } else { object_json(key, false) };
        assert_eq!(get_value(&cluster, key), expected, "{key}");
    }

    let undo = report["undo_commands"].as_array().unwrap();
    assert!(undo.contains(&"kubectl delete secrets -n shop db".into()), "{report}");
    assert_eq!(get_value(&cluster, "/registry/namespaces/blog"), "");
    backup.run(&["undelete", "latest", "-n", "shop", "--yes"]).assert_code(3);
}

#[test]
fn selected_objects_are_restored_and_existing_ones_are_kept() {
    let mut backup = BackupFixture::new();
    let cluster = cluster_with_deleted_shop(&mut backup);
    let undelete =
        |args: &[&str]| backup.run(&[&["undelete", "latest", APPLY_FLAGS[1]], args].concat());

    // The objects need their namespace, so it is restored too.
    undelete(&["secret/db", "po", "-n", "shop", "--yes"]).assert_code(3);
    assert_eq!(get_value(&cluster, SHOP_KEYS[5]), object_json(SHOP_KEYS[5], false));
    assert_eq!(get_value(&cluster, SHOP_KEYS[4]), "", "the pod's owner is missing");

    undelete(&["po", "-n", "shop", "--yes", "--force"])
        .assert_code(2)
        .assert_stderr(wording("undelete.force-needs-names"));
    undelete(&["po/web-1", "-n", "shop", "--yes", "--force"]).assert_ok();
    assert_eq!(get_value(&cluster, SHOP_KEYS[4]), object_json(SHOP_KEYS[4], false));
    assert_eq!(get_value(&cluster, SHOP_KEYS[0]), object_json(SHOP_KEYS[0], false));
    assert_eq!(get_value(&cluster, SHOP_KEYS[1]), "");

    undelete(&["/registry/configmaps/", "--prefix", "--yes"]).assert_ok();
    assert_eq!(get_value(&cluster, SHOP_KEYS[1]), object_json(SHOP_KEYS[1], false));

    let output = undelete(&["secret/db", "-n", "blog", "--yes"]).assert_code(3);
    assert!(output.stdout_text().contains(wording("undelete.add-replace")), "{output:?}");
    assert_eq!(get_value(&cluster, "/registry/secrets/blog/db"), object_json("changed", false));
    undelete(&["secret/db", "-n", "blog", "--replace", "--yes"]).assert_ok();
    assert_eq!(get_value(&cluster, "/registry/secrets/blog/db"), object_json("db", false));
}

#[test]
fn terminating_objects_and_invalid_selectors_are_rejected() {
    let mut backup = BackupFixture::new();
    let cluster = cluster_with_deleted_shop(&mut backup);
    put(&cluster, SHOP_KEYS[0], &object_json(SHOP_KEYS[0], true));
    let undelete =
        |args: &[&str]| backup.run(&[&["undelete", "latest", APPLY_FLAGS[1]], args].concat());

    undelete(&["-n", "shop", "--yes"])
        .assert_code(11)
        .assert_stderr(wording("undelete.still-deleting"));
    undelete(&["secret/", "-n", "shop"]).assert_code(2);
    undelete(&["secret/db", "/registry/a"])
        .assert_code(2)
        .assert_stderr(wording("undelete.objects-and-keys"));
    undelete(&[]).assert_code(2);
    assert_eq!(get_value(&cluster, SHOP_KEYS[5]), "");

    // After a compaction, only the versions with a deletion timestamp are left.
    put(&cluster, SHOP_KEYS[1], &object_json(SHOP_KEYS[1], false));
    cluster.ctl(&["compact", "--physical", &cluster.revision().to_string()]);
    backup.save();
    cluster.ctl(&["del", "/registry/", "--prefix"]);
    let report = undelete(&["-n", "shop", "--yes", "-o", "json"]).assert_code(3).json();
    assert_eq!(report["being_deleted"], json!([SHOP_KEYS[1], SHOP_KEYS[0]]));
    assert_eq!(get_value(&cluster, SHOP_KEYS[0]) + &get_value(&cluster, SHOP_KEYS[1]), "");
}

/// The object `{}` encrypted at rest, by `openssl enc -aes-128-cbc` with the key
/// `0123456789abcdef`.
pub(crate) const ENCRYPTED_OBJECT: &[u8] = b"k8s:enc:aescbc:v1:old:xxxxxxxxxxxxxxxx\
    \xc9\xa9\x92\xb1\x07\x94\x0e\x63\xf1\x68\x9e\x1a\x8c\xbd\x95\x8a";
/// An object with a deletion timestamp, encrypted with the same key as [`ENCRYPTED_OBJECT`].
const ENCRYPTED_MARKED_OBJECT: &[u8] = b"k8s:enc:aescbc:v1:old:xxxxxxxxxxxxxxxx\
    \x4f\x78\x9d\xba\x48\xbd\x07\x9c\xe0\x91\xe7\x61\x0b\x14\xf2\xea\
    \x8d\x78\x20\x13\x7b\x62\x80\xc1\x03\x5a\x29\x23\xca\x9f\x54\x5b\
    \x26\x05\xcd\x51\x8e\x3d\xba\x77\x07\xdb\x7b\x72\xe4\xf3\xd2\xcd";

#[test]
fn encrypted_value_is_restored_only_with_matching_encryption_config() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let key = "/registry/secrets/default/sealed";
    cluster.ctl_with_stdin(&["put", key], ENCRYPTED_OBJECT);
    let before = cluster.ctl_json(&["get", key]);
    cluster.ctl_with_stdin(&["put", key], ENCRYPTED_MARKED_OBJECT);
    backup.save();
    cluster.ctl(&["del", key]);

    let args = ["undelete", "latest", "secret/sealed", APPLY_FLAGS[0], APPLY_FLAGS[1]];
    backup.run(&args).assert_code(12).assert_stderr("aescbc:v1 old");

    let undelete_with_config = |config: String| {
        let file = backup.path("encryption.yaml");
        std::fs::write(&file, config).unwrap();
        backup.run(&[&args[..], &["--encryption-config", &file]].concat())
    };
    let config = |kind: &str, secret: &str| {
        let provider = json!({"aescbc": {"keys": [{"name": "old", "secret": secret}]}});
        json!({"resources": [{"resources": [kind], "providers": [provider]}]}).to_string()
    };

    let correct_key = "MDEyMzQ1Njc4OWFiY2RlZg==";
    let wrong_key = "ZmVkY2JhOTg3NjU0MzIxMA==";
    undelete_with_config(config("secrets", wrong_key))
        .assert_code(12)
        .assert_stderr("aescbc:v1 old");
    undelete_with_config(config("configmaps", correct_key))
        .assert_code(12)
        .assert_stderr("aescbc:v1 old");
    assert!(
        !undelete_with_config(format!("- secret: {correct_key}"))
            .assert_code(12)
            .stderr
            .contains(correct_key)
    );
    assert_eq!(get_value(&cluster, key), "");

    undelete_with_config(config("secrets", correct_key)).assert_ok();
    assert_eq!(cluster.ctl_json(&["get", key])["kvs"][0]["value"], before["kvs"][0]["value"]);
}

#[test]
fn objects_are_transferred_encrypted_to_host_without_decryption_key() {
    let mut backup = BackupFixture::new();
    let cluster = cluster_with_deleted_shop(&mut backup);
    let mut node = BackupFixture::without_repository();
    node.use_cluster(&cluster);
    let [passphrase_bundle, recipient_bundle, right_file, wrong_file] =
        ["1.age", "2.age", "right", "wrong"].map(|name| node.path(name));
    std::fs::write(&right_file, "a long passphrase\n").unwrap();
    std::fs::write(&wrong_file, "another one\n").unwrap();

    let send = |args: &[&str]| backup.run(&[&["undelete", "latest", "-n", "shop"], args].concat());
    send(&["--to", &passphrase_bundle])
        .assert_code(2)
        .assert_stderr(wording("undelete.file-needs-encryption"));
    send(&["secret/db", "--to", &passphrase_bundle, "--passphrase-file", &right_file]).assert_ok();
    send(&["--to", &recipient_bundle, "--recipient", &node.recipient()]).assert_ok();

    let receive = |args: &[&str]| {
        node.run(&[&["undelete", APPLY_FLAGS[0], APPLY_FLAGS[1], "--from"], args].concat())
    };
    receive(&[&passphrase_bundle]).assert_code(12);
    receive(&[&passphrase_bundle, "--passphrase-file", &wrong_file]).assert_code(12);

    let bytes = std::fs::read(&recipient_bundle).unwrap();
    assert!(!String::from_utf8_lossy(&bytes).contains("/registry/"));
    std::fs::write(&wrong_file, &bytes[..bytes.len() - 1]).unwrap();
    receive(&[&wrong_file]).assert_code(20);
    assert_eq!(get_value(&cluster, SHOP_KEYS[0]), "");

    receive(&[&passphrase_bundle, "--passphrase-file", &right_file]).assert_ok();
    assert_eq!(get_value(&cluster, SHOP_KEYS[5]), object_json(SHOP_KEYS[5], false));
    let args = ["undelete", "--from", &recipient_bundle, APPLY_FLAGS[0], APPLY_FLAGS[1]];
    assert_eq!(node.run_json(&args)["back"], 3);
    assert_eq!(get_value(&cluster, SHOP_KEYS[3]), object_json(SHOP_KEYS[3], false));
}

/// Runs a bash script in which `etcdctl` connects to the cluster.
fn run_bash(cluster: &Cluster, script: &str) {
    let mut bash = command("bash");
    let script = format!("PATH={}:$PATH\n{script}", versions::newest().dir.display());
    run_to_exit(bash.args(["-ec", &script]).env("ETCDCTL_ENDPOINTS", cluster.endpoint()), &[])
        .assert_ok();
}

/// Runs a command that etcdr printed, in bash, from another directory and with a clean environment.
fn run_as_printed(printed: &Value) -> CommandOutput {
    let script = format!("etcdr() {{ \"$0\" \"$@\"; }}; {}", printed.as_str().unwrap());
    run_to_exit(command("bash").args(["-ec", &script]).arg(etcdr_binary()).current_dir("/"), &[])
}

#[test]
fn receipt_of_partial_undelete_lists_results_and_undo_commands() {
    let mut backup = BackupFixture::new();
    backup.set_env("XDG_STATE_HOME", &backup.path("state"));
    let first = one_member_cluster(&mut backup);
    run_bash(
        &first,
        r#"for K in /a /changed $'/\xff\e[2J\n' '/$(false) '\'; do etcdctl put "$K" 1; done"#,
    );
    first.ctl_with_stdin(&["put", "/big"], &[b'x'; 100_000]);
    backup.save();

    let extra = ClusterSettings {
        server_args: vec!["--max-request-bytes=9999".into()],
        ..ClusterSettings::default()
    };
    let mut small =
        Cluster::with_settings(versions::newest(), 1, &backup.dir().join("small"), extra);
    backup.use_cluster(&small);
    put(&small, "/changed", "two\nlines");

    let args =
        ["undelete", "latest", "/", "--prefix", "--yes", "--replace", "--allow-other-cluster"];
    let output = backup
        .run(&args)
        .assert_code(1)
        .assert_stderr(&wording_with("undelete.write-failed", &[&"/big"]))
        .assert_stderr(&wording_with("undelete.progress", &[&4, &5]));
    assert!(!output.stdout.contains(&0x1b), "{output:?}");

    let file = output.stdout_text().split_whitespace().last().unwrap().to_owned();
    let receipt: Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    assert_eq!(receipt["not_back"], json!([{"kind": "keys", "names": ["/big"]}]));

    small.kill();
    let large = crate::boot_restored(versions::newest(), small.members.clone());
    backup.use_cluster(&large);
    assert_eq!(backup.run_json(&args)["back"], 1);

    for undo in receipt["undo_commands"].as_array().unwrap() {
        // The restarted member listens on another port.
        let printed = receipt["target"]["endpoint"].as_str().unwrap();
        run_as_printed(&undo.as_str().unwrap().replace(printed, large.endpoint()).into())
            .assert_ok();
    }
    let remaining_keys = large.ctl(&["get", "/", "--prefix", "--keys-only"]);
    assert_eq!(remaining_keys.split_whitespace().collect::<Vec<_>>(), ["/big", "/changed"]);
    assert_eq!(large.ctl_json(&["get", "/changed"])["kvs"][0]["value"], "dHdvCmxpbmVz");
}
