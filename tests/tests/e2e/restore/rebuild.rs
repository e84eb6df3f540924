//! Restores that rebuild the database. Without filters, the result equals the saved cluster, and
//! with filters, exactly the selected data remains. Real servers of every version check the result.

use std::collections::BTreeMap;
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::{Cluster, ClusterSettings, TestMember};
use etcdr_tests::oracle::{ClusterContents, keys_at};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::trees::remove_tree;
use etcdr_tests::versions::EtcdVersion;
use etcdr_tests::wording::{wording, wording_with};
use etcdr_tests::{test_each_version, versions, workload};
use serde_json::{Value, json};

use crate::{
    assert_nothing_restored, boot_restored, one_member_layout, reported_hash_kv, restore,
    three_member_layout, try_restore,
};

/// Decodes a key from the Base64 that etcdctl uses in JSON output.
pub(crate) fn decode_base64(text: &str) -> Vec<u8> {
    STANDARD.decode(text).unwrap()
}

/// Returns a single member whose data directory is under `name`, so that a test can restore
/// repeatedly.
fn single_member_in(backup: &BackupFixture, name: &str) -> Vec<TestMember> {
    vec![TestMember::new("m0", PathBuf::from(backup.path(&format!("{name}/m0"))))]
}

/// Returns a copy of `state` with only the keys for which `keeps` returns `true`.
fn filter_keys(state: &ClusterContents, keeps: impl Fn(&[u8], &Value) -> bool) -> ClusterContents {
    let mut filtered = state.clone();
    filtered.keys.retain(|key, row| keeps(&decode_base64(key), row));
    for lease in filtered.leases.values_mut() {
        let keys = lease["keys"].as_array_mut().unwrap();
        keys.retain(|key| filtered.keys.contains_key(key.as_str().unwrap()));
    }
    filtered
}

fn has_lease(row: &Value) -> bool {
    row["lease"].as_i64().is_some_and(|lease| lease != 0)
}

#[test]
#[ignore = "extended: slow"]
fn rebuilt_three_member_cluster_matches_the_saved_cluster() {
    for version in versions::versions() {
        let mut backup = BackupFixture::new();
        let mut cluster = Cluster::new(version, 1, &PathBuf::from(backup.path("live")));
        let load = workload::write(&cluster, 11, 16);
        let revisions =
            [load.compact_revision, (load.compact_revision + load.revision) / 2, load.revision - 1];
        let history: Vec<_> = revisions.map(|revision| keys_at(&cluster, Some(revision))).into();
        workload::enable_auth(&mut cluster);
        let before = ClusterContents::read(&cluster);
        let live_hash = cluster.hash_kv(load.revision)[0];
        backup.use_cluster(&cluster);
        backup.save();
        drop(cluster);

        let members = three_member_layout(&backup);
        let receipt =
            restore(&backup, &["latest"], &members, &["--bump-revision", "0", "--rebuild"]);
        assert_eq!(reported_hash_kv(&receipt), live_hash, "computed offline");
        let rebuilt = &receipt["rebuilt"];
        assert_eq!(rebuilt["rows_read"], rebuilt["rows_kept"]);
        assert!(rebuilt["bytes"].as_u64() < rebuilt["source_bytes"].as_u64(), "{rebuilt}");
        let read_database =
            |member: &TestMember| std::fs::read(member.data_dir.join("member/snap/db")).unwrap();
        assert!(members.iter().all(|member| read_database(member) == read_database(&members[0])));

        let mut restored = boot_restored(version, members);
        restored.login("root:root-password");
        assert_eq!(restored.hash_kv(load.revision), [live_hash; 3], "asked of each member");
        before.assert_same(&ClusterContents::read(&restored));
        for (revision, keys) in revisions.into_iter().zip(&history) {
            assert_eq!(&keys_at(&restored, Some(revision)), keys, "history at {revision}");
        }
        restored.put("/after", "x");
        drop(restored);

        // With `--drop-auth`, no password is needed, and all keys are restored.
        let members = single_member_in(&backup, "without-auth");
        let receipt =
            restore(&backup, &["latest"], &members, &["--bump-revision", "0", "--drop-auth"]);
        assert_eq!(
            (&receipt["rebuilt"]["users_dropped"], &receipt["rebuilt"]["roles_dropped"]),
            (&2.into(), &2.into())
        );

        let unauthenticated = boot_restored(version, members);
        assert_eq!(unauthenticated.hash_kv(load.revision), [live_hash]);
        let after = ClusterContents::read(&unauthenticated);
        assert_eq!(
            (&after.keys, &after.leases, after.auth.len()),
            (&before.keys, &before.leases, 0)
        );
        unauthenticated.put("/after", "x");

        // Authentication can be enabled again.
        let mut unauthenticated = unauthenticated;
        workload::enable_auth(&mut unauthenticated);
        unauthenticated.put("/after", "y");
    }
}

fn prefix_filters_select_the_restored_keys(version: &EtcdVersion) {
    let source = SourceSnapshot::for_version(version);
    let file = source.file.display().to_string();
    let backup = BackupFixture::without_repository();

    let has_any_prefix = |key: &[u8], prefixes: &[&str]| {
        prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
    };
    let excluded_prefixes = ["/registry/events/", "/registry/big"];
    let exclude_args =
        ["--exclude-prefix", excluded_prefixes[0], "--exclude-prefix", excluded_prefixes[1]];
    let only_args = ["--only-prefix", "/registry/pods/", "--only-prefix", "/registry/empty"];
    let included_prefixes = ["/registry/pods/", "/registry/empty"];

    let unfiltered = single_member_in(&backup, "whole");
    restore(&backup, &["--file", &file], &unfiltered, &["--bump-revision", "0"]);
    let unfiltered = boot_restored(version, unfiltered);
    let middle = (source.workload.compact_revision + source.workload.revision) / 2;
    let keys_at_middle = keys_at(&unfiltered, Some(middle));

    for (name, flags, keeps) in [
        (
            "exclude",
            &exclude_args,
            Box::new(|key: &[u8]| !has_any_prefix(key, &excluded_prefixes))
                as Box<dyn Fn(&[u8]) -> bool>,
        ),
        ("only", &only_args, Box::new(|key: &[u8]| has_any_prefix(key, &included_prefixes))),
    ] {
        for bump in [&["--bump-revision", "0"][..], &[]] {
            let members = single_member_in(&backup, &format!("{name}-{}", bump.len()));
            let extra_args = [&flags[..], bump].concat();
            let receipt = restore(&backup, &["--file", &file], &members, &extra_args);

            let expected = filter_keys(&source.contents, |key, _| keeps(key));
            assert!(!expected.keys.is_empty() && expected.keys.len() < source.contents.keys.len());
            assert_eq!(receipt["live_keys"], expected.keys.len());
            let dropped: u64 = receipt["rebuilt"]["dropped"]
                .as_array()
                .unwrap()
                .iter()
                .map(|row| row["keys"].as_u64().unwrap())
                .sum();
            assert_eq!(
                dropped,
                (source.contents.keys.len() - expected.keys.len()) as u64,
                "{receipt}"
            );

            let restored = boot_restored(version, members);
            let revision =
                receipt["plan"]["bump"]["to"].as_i64().unwrap_or(source.workload.revision);
            assert_eq!(restored.revision(), revision, "{version:?} {extra_args:?}");
            assert_eq!(restored.hash_kv(0), [reported_hash_kv(&receipt)]);
            expected.assert_same(&ClusterContents::read(&restored));
            if !bump.is_empty() {
                let mut history = keys_at_middle.clone();
                history.retain(|key, _| keeps(&decode_base64(key)));
                assert_eq!(keys_at(&restored, Some(middle)), history, "{version:?} {extra_args:?}");
            }
            restored.put("/after", "x");
            assert_eq!(restored.revision(), revision + 1);
        }
    }
}
test_each_version!(prefix_filters_select_the_restored_keys);

/// `--history current` gives the same result as an etcd compaction at the current revision.
fn current_history_matches_a_compaction(version: &EtcdVersion) {
    let source = SourceSnapshot::for_version(version);
    let file = source.file.display().to_string();
    let backup = BackupFixture::without_repository();
    let revision = source.workload.revision;
    let [all_history, current_only] = ["all", "current"].map(|history| {
        let members = single_member_in(&backup, history);
        let extra_args = ["--bump-revision", "0", "--history", history];
        let receipt = restore(&backup, &["--file", &file], &members, &extra_args);
        assert_eq!(receipt["live_keys"], source.contents.keys.len());
        boot_restored(version, members)
    });

    all_history.ctl(&["compaction", "--physical", &revision.to_string()]);
    for cluster in [&all_history, &current_only] {
        assert_eq!(cluster.revision(), revision, "{version:?}");
        source.contents.assert_same(&ClusterContents::read(cluster));
        let get_old_revision = ["get", "x", "--rev", &(revision - 1).to_string()];
        cluster
            .ctl_at(cluster.endpoint(), &get_old_revision)
            .assert_code(1)
            .assert_stderr("compacted");
        cluster.put("/after", "x");
    }
    assert_eq!(
        all_history.hash_kv(revision + 1),
        current_only.hash_kv(revision + 1),
        "{version:?}"
    );

    // The same holds with the default revision bump.
    let members = single_member_in(&backup, "raised");
    let receipt = restore(&backup, &["--file", &file], &members, &["--history", "current"]);
    let bumped = boot_restored(version, members);
    assert_eq!(bumped.hash_kv(0), [reported_hash_kv(&receipt)]);
    source.contents.assert_same(&ClusterContents::read(&bumped));
}
test_each_version!(current_history_matches_a_compaction);

fn leases_are_dropped_with_or_without_their_keys(version: &EtcdVersion) {
    let source = SourceSnapshot::for_version(version);
    let file = source.file.display().to_string();
    let backup = BackupFixture::without_repository();
    let restore_with = |name: &str, flags: &[&str]| {
        let members = single_member_in(&backup, name);
        let extra_args = [&["--bump-revision", "0"], flags].concat();
        let receipt = restore(&backup, &["--file", &file], &members, &extra_args);
        let cluster = boot_restored(version, members);
        assert_eq!(cluster.hash_kv(0), [reported_hash_kv(&receipt)]);
        (receipt, ClusterContents::read(&cluster), cluster)
    };

    let (receipt, detached, cluster) = restore_with("detached", &["--drop-leases"]);
    let mut expected = source.contents.clone();
    for row in expected.keys.values_mut() {
        row.as_object_mut().unwrap().remove("lease");
    }
    expected.leases = BTreeMap::new();
    expected.assert_same(&detached);
    assert_ne!(reported_hash_kv(&receipt), source.hash_kv);
    assert!(receipt["plan"]["notes"].to_string().contains("HashKV"));
    cluster.ctl(&["put", "--ignore-lease", &find_key(&source, has_lease), "x"]);

    let (receipt, state, _cluster) =
        restore_with("expired", &["--drop-expired", "--taken-at", "2020-01-01T00:00:00Z"]);
    let mut expected = filter_keys(&source.contents, |_, row| !has_lease(row));
    expected.leases = BTreeMap::new();
    expected.assert_same(&state);
    assert_eq!(receipt["rebuilt"]["leases_dropped"], source.contents.leases.len());

    // Leases that have not expired are kept.
    let future_time = "2099-01-01T00:00:00Z";
    let (receipt, state, _cluster) =
        restore_with("fresh", &["--drop-expired", "--taken-at", future_time]);
    source.contents.assert_same(&state);
    assert_eq!(reported_hash_kv(&receipt), source.hash_kv);
}
test_each_version!(leases_are_dropped_with_or_without_their_keys);

/// Returns the first key of the source whose record matches `predicate`.
fn find_key(source: &SourceSnapshot, predicate: impl Fn(&Value) -> bool) -> String {
    let row = source.contents.keys.values().find(|row| predicate(row)).unwrap();
    String::from_utf8(decode_base64(row["key"].as_str().unwrap())).unwrap()
}

fn kubernetes_restore_drops_api_server_leases_and_prints_a_checklist(version: &EtcdVersion) {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(version, 1, &PathBuf::from(backup.path("live")));

    let grant = |seconds: &str| {
        let output = cluster.ctl(&["lease", "grant", seconds]);
        output.split_whitespace().nth(1).unwrap().to_owned()
    };
    let api_server_lease = grant("600");
    let shared_lease = grant("600");
    let put = |key: &str, value: &str, lease: &str| {
        let lease = format!("--lease={lease}");
        cluster.ctl(&["put", &lease, key, value]);
    };
    put("/registry/masterleases/10.0.0.1", "k8s-endpoint", &api_server_lease);
    put("/registry/peerserverleases/apiserver-abc", "k8s-endpoint", &api_server_lease);
    put("/registry/masterleases/10.0.0.2", "k8s-endpoint", &shared_lease);
    put("/registry/events/default/e1", "k8s-event", &shared_lease);
    for (key, value) in [
        ("/registry/minions/node-1", "k8s-node"),
        ("/registry/pods/default/p", "k8s-pod"),
        ("/registry/secrets/default/s", "k8s:enc:kms:v2:key7:xxxx"),
        ("/registry/leases/kube-node-lease/node-1", "k8s-lease"),
        ("/registry/services/endpoints/default/kubernetes", "k8s-endpoints"),
        ("compact_rev_key", "3"),
        ("/registry/leases/kube-system/apiserver-abc", "k8s-lease"),
    ] {
        cluster.put(key, value);
    }

    let before = ClusterContents::read(&cluster);
    backup.use_cluster(&cluster);
    backup.save();
    drop(cluster);

    let members = one_member_layout(&backup);
    let receipt = restore(&backup, &["latest"], &members, &["--kubernetes"]);
    let dropped_prefixes: [&[u8]; 2] = [b"/registry/masterleases/", b"/registry/peerserverleases/"];
    let mut expected = filter_keys(&before, |key, _| {
        !dropped_prefixes.iter().any(|prefix| key.starts_with(prefix))
    });
    expected.leases.remove(&api_server_lease);
    let restored = boot_restored(version, members);
    expected.assert_same(&ClusterContents::read(&restored));

    assert_eq!(receipt["kubernetes"]["encryption_keys"][0]["key"], "key7");
    let checklist_items = receipt["plan"]["checklist"].as_array().unwrap();
    let checklist = receipt["plan"]["checklist"].to_string();
    for expected_text in [
        "key7",
        "webhooks",
        "compact_rev_key",
        &wording_with("restore.checklist-nodes", &[&1]),
        &wording_with("restore.checklist-leases", &[&1]),
        &wording_with("restore.checklist-pods", &[&1]),
        "kubectl get nodes",
        "tokens",
    ] {
        assert!(checklist.contains(expected_text), "{expected_text}: {checklist}");
    }
    assert!(
        checklist_items[0]["why"]
            .as_str()
            .unwrap()
            .contains(wording("restore.encryption-key-needed")),
        "keys come first"
    );
}
test_each_version!(kubernetes_restore_drops_api_server_leases_and_prints_a_checklist);

#[test]
fn checklist_has_the_diff_that_names_later_nodes_and_volumes() {
    let mut backup = BackupFixture::new();
    let mut cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    backup.use_cluster(&cluster);
    let put = |resource: &str, kind: &str, name: &str| {
        let object = json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}});
        cluster.put(&format!("/registry/{resource}/{name}"), object.to_string());
    };
    put("minions", "Node", "kept-node");
    put("minions", "Node", "removed-node");
    let first = backup.save();
    cluster.ctl(&["del", "/registry/minions/removed-node"]);
    put("persistentvolumes", "PersistentVolume", "added-volume");
    put("namespaces", "Namespace", "added-namespace");
    let last = backup.save();
    cluster.kill();

    let diff_of = |receipt: &Value| {
        let steps = receipt["plan"]["checklist"].as_array().unwrap().iter();
        let mut commands = steps.filter_map(|step| step["commands"][0].as_str());
        commands.find_map(|line| line.strip_prefix("etcdr diff ")).map(str::to_owned)
    };
    let receipt = restore(&backup, &[&last], &single_member_in(&backup, "last"), &["--kubernetes"]);
    assert_eq!(diff_of(&receipt), None);

    let members = one_member_layout(&backup);
    let arguments = diff_of(&restore(&backup, &[&first], &members, &["--kubernetes"])).unwrap();

    // The period still ends before the loss once the old member has restarted without its data.
    remove_tree(&cluster.members[0].data_dir).unwrap();
    cluster.start_member(0);
    cluster.put("/registry/namespaces/default", "{}");
    backup.run(&["snapshot", "save", "--warnings-ok"]).assert_ok();
    drop(cluster);
    let flags = ["--kubernetes", "--warnings-ok"];
    let receipt = restore(&backup, &[&first], &single_member_in(&backup, "again"), &flags);
    assert_eq!(diff_of(&receipt).as_ref(), Some(&arguments));

    // The command also keeps its meaning after the restored cluster has been backed up.
    let restored = boot_restored(versions::newest(), members);
    backup.use_cluster(&restored);
    backup.run(&["snapshot", "save", "--warnings-ok"]).assert_ok();

    backup.unset_env("ETCDR_REPOSITORY");
    backup.unset_env("ETCDR_IDENTITY");
    let words: Vec<_> = ["diff"].into_iter().chain(arguments.split(' ')).collect();
    let text = backup.run(&words).assert_code(0).stdout_text();
    for (name, is_listed) in [
        ("removed-node", true),
        ("added-volume", true),
        ("kept-node", false),
        ("added-namespace", false),
    ] {
        assert_eq!(text.contains(name), is_listed, "{name}: {text}");
    }
}

#[test]
fn alarms_are_cleared_unless_keep_alarms_is_set() {
    let version = versions::newest();
    let backup = BackupFixture::without_repository();
    let quota = ClusterSettings {
        server_args: vec!["--quota-backend-bytes=200000".into()],
        ..ClusterSettings::default()
    };
    let dir = PathBuf::from(backup.path("live"));
    let cluster = Cluster::with_settings(version, 1, &dir, quota);

    let value = "x".repeat(100_000);
    while cluster.ctl_at(cluster.endpoint(), &["put", "/fill", &value]).code == 0 {}
    assert!(cluster.ctl(&["alarm", "list"]).contains("NOSPACE"));
    let file = backup.path("full.db");
    cluster.ctl(&["snapshot", "save", &file]);
    drop(cluster);

    for mode_args in [&[][..], &["--rebuild"]] {
        let members = single_member_in(&backup, &format!("cleared-{}", mode_args.len()));
        let receipt = restore(&backup, &["--file", &file], &members, mode_args);
        assert!(receipt["changes"].to_string().contains(wording("restore.alarms-cleared")));
        boot_restored(version, members).ctl(&["put", "/after", "x"]);

        let members = single_member_in(&backup, &format!("kept-{}", mode_args.len()));
        restore(&backup, &["--file", &file], &members, &[mode_args, &["--keep-alarms"]].concat());
        let with_alarm = boot_restored(version, members);
        assert!(with_alarm.ctl(&["alarm", "list"]).contains("NOSPACE"));
        assert_ne!(with_alarm.ctl_at(with_alarm.endpoint(), &["put", "/after", "x"]).code, 0);
        with_alarm.ctl(&["alarm", "disarm"]);
        with_alarm.put("/after", "x");
    }
}

#[test]
fn invalid_flags_are_rejected_before_anything_is_read() {
    let backup = BackupFixture::new();
    let source = SourceSnapshot::for_version(versions::newest());
    let file = source.file.display().to_string();
    backup.run(&["snapshot", "import", &file]).assert_ok();

    let cases: [(&[&str], &str); 14] = [
        (&["--exclude-prefix", "/a", "--only-prefix", "/b"], "cannot be used with"),
        (&["--exclude-prefix", ""], wording("restore.empty-prefix")),
        (&["--only-prefix", ""], wording("restore.empty-prefix")),
        (&["--only-prefix", "registry/"], wording("restore.no-matching-key")),
        (&["--history", "recent"], "current"),
        (&["--drop-expired"], "--taken-at"),
        (&["--taken-at", "2026-01-01T00:00:00Z"], "--drop-expired"),
        (&["--drop-expired", "--taken-at", "yesterday"], "taken-at"),
        (&["--bump-revision", "5"], "--mark-compacted"),
        (&["--bump-revision", "0", "--mark-compacted"], "--bump-revision"),
        (&["--bump-revision", "-5", "--mark-compacted"], "-5"),
        (
            &["--bump-revision", "9223372036854775807", "--mark-compacted"],
            wording("restore.bump-out-of-range"),
        ),
        (&["--bump-revision", "99999999999999999999", "--mark-compacted"], "positive"),
        (&["--target-version", "3.8"], "3.7"),
    ];

    for source in [&["--file", &file][..], &["latest"]] {
        for (flags, expected_text) in cases {
            // The manifest of an imported snapshot has its time, so `--taken-at` is not required.
            if source == ["latest"] && flags == ["--drop-expired"] {
                continue;
            }
            let output = try_restore(&backup, source, &one_member_layout(&backup), flags);
            let output = output.assert_code(2);
            assert!(output.stderr.contains(expected_text), "{flags:?}: {}", output.stderr);
            assert_nothing_restored(&backup);
        }
    }
}

#[test]
fn rebuild_gives_the_same_result_for_every_kind_of_source() {
    let version = versions::newest();
    let source = SourceSnapshot::for_version(version);
    let backup = BackupFixture::new();
    let [file, raw] = [&source.file, &source.raw_db].map(|path| path.display().to_string());
    let archive = backup.path("a.tar.gz");
    let dir = source.file.parent().unwrap().display().to_string();
    let mut tar = etcdr_tests::process::command("tar");
    tar.args(["-czf", &archive, "-C", &dir, "snapshot.db"]);
    etcdr_tests::process::run_to_exit(&mut tar, &[]).assert_ok();
    backup.run(&["snapshot", "import", &file]).assert_ok();

    let mut databases = Vec::new();
    for (index, source_args) in
        [&["--file", &file][..], &["--file", &archive], &["latest"]].into_iter().enumerate()
    {
        let mut members = single_member_in(&backup, &format!("form-{index}"));
        members[0].peer_url = "http://127.0.0.1:2380".into();
        let extra_args = ["--rebuild", "--bump-revision", "0", "--initial-cluster-token", "one"];
        let receipt = restore(&backup, source_args, &members, &extra_args);
        assert_eq!(reported_hash_kv(&receipt), source.hash_kv);
        databases.push(std::fs::read(members[0].data_dir.join("member/snap/db")).unwrap());
    }
    assert!(databases.iter().all(|database| *database == databases[0]));

    // The raw copy was made later than the snapshot, so only its keys are compared, not its bytes.
    let members = single_member_in(&backup, "raw");
    let receipt =
        restore(&backup, &["--file", &raw], &members, &["--rebuild", "--bump-revision", "0"]);
    assert_eq!(reported_hash_kv(&receipt), source.hash_kv);
    source.contents.assert_same(&ClusterContents::read(&boot_restored(version, members)));
}

/// Members with different keys never converge, so the printed commands for the other members must
/// include every flag that affects the data.
#[test]
fn members_restored_one_by_one_with_the_printed_flags_agree() {
    let version = versions::newest();
    let source = SourceSnapshot::for_version(version);
    let file = source.file.display().to_string();
    let backup = BackupFixture::without_repository();
    let members = three_member_layout(&backup);
    let cluster = etcdr_tests::etcd::initial_cluster(&members);

    let restore_member = |member: &TestMember, flags: &[&str]| {
        let data_dir = member.data_dir.display().to_string();
        let member_args =
            ["restore", "--file", &file, "--name", &member.name, "--data-dir", &data_dir];
        backup.run_json(&[&member_args, &["--initial-cluster", &cluster][..], flags].concat())
    };

    let filter_args =
        ["--exclude-prefix", "/registry/events/", "--taken-at", "2020-01-01T00:00:00Z"];
    let first_receipt = restore_member(
        &members[0],
        &[&filter_args[..], &["--drop-expired", "--history", "current"]].concat(),
    );

    let command = first_receipt["plan"]["member_commands"][0]["command"].as_str().unwrap();
    let flags_start = command.find("--initial-cluster-token").unwrap();
    let flags: Vec<_> = command[flags_start..].split_whitespace().collect();
    let other_receipts = [&members[1], &members[2]].map(|member| restore_member(member, &flags));
    for receipt in &other_receipts {
        assert_eq!(receipt["hash_kv"], first_receipt["hash_kv"], "{flags:?}");
        assert_eq!(receipt["rebuilt"], first_receipt["rebuilt"], "{flags:?}");
        assert_eq!(receipt["plan"]["cluster_id"], first_receipt["plan"]["cluster_id"], "{flags:?}");
    }

    let restored = boot_restored(version, members);
    assert_eq!(restored.hash_kv(0), [reported_hash_kv(&first_receipt); 3]);
}

#[test]
fn printed_member_command_names_that_members_own_directory() {
    let file = SourceSnapshot::for_version(versions::newest()).file.display().to_string();
    let backup = BackupFixture::without_repository();
    let (own, other) = (backup.path("etcd-1.etcd"), backup.path("etcd-2.etcd"));
    let cluster = "--initial-cluster=etcd-1=http://10.0.0.1:2380,etcd-2=http://10.0.0.2:2380";
    let args = ["restore", "--file", &file, "--name=etcd-1", "--data-dir", &own, cluster];
    let plan = backup.run_json(&[&args[..], &["--dry-run"]].concat());

    let command = plan["member_commands"][0]["command"].as_str().unwrap();
    assert!(command.contains(&other) && !command.contains(&own), "{command}");
}

/// The cluster ID is derived from all flags that affect a member's data. If the printed command
/// lacked one of those flags, it would restore a member of a different cluster.
#[test]
fn printed_member_command_includes_every_flag_that_affects_the_cluster_id() {
    let file = SourceSnapshot::for_version(versions::newest()).file.display().to_string();
    let cases: [&[&str]; 13] = [
        &[],
        &["--bump-revision", "0"],
        &["--bump-revision", "7", "--mark-compacted"],
        &["--target-version", "3.5"],
        &["--keep-alarms"],
        &["--skip-hash-check"],
        &["--rebuild"],
        &["--only-prefix", "/"],
        &["--exclude-prefix", "/registry/", "--exclude-prefix", "it's"],
        &["--history", "current"],
        &["--drop-leases", "--drop-auth"],
        &["--drop-expired", "--taken-at", "2020-01-01T00:00:00Z"],
        &["--kubernetes"],
    ];

    let cluster = "a=http://10.0.0.1:2380,b=http://10.0.0.2:2380";
    let mut ids = std::collections::BTreeSet::new();
    for case in cases {
        let backup = BackupFixture::without_repository();
        let dir = backup.path("d");
        let args = ["restore", "--file", &file, "--name", "a", "--data-dir", &dir];
        let extra_args =
            ["--initial-cluster", cluster, "--initial-cluster-token", "t", "--dry-run"];
        let plan = backup.run_json(&[&args[..], &extra_args, case].concat());

        let command = plan["member_commands"][0]["command"].as_str().unwrap();
        let command = command.strip_prefix("etcdr ").unwrap();
        let script = format!("\"$0\" {command} --dry-run --output json");
        let etcdr = etcdr_tests::backup::etcdr_binary().canonicalize().unwrap();
        let mut shell = etcdr_tests::process::command("/bin/sh");
        shell.arg("-c").arg(script).arg(etcdr);
        let other_plan = etcdr_tests::process::run_to_exit(&mut shell, &[]).json();

        for field in ["cluster_id", "content_sha256"] {
            assert!(plan[field].is_string(), "{plan}");
            assert_eq!(other_plan[field], plan[field], "{case:?}: {command}");
        }
        ids.insert(plan["cluster_id"].to_string());
    }

    // `--skip-hash-check` has no effect on a file with a valid checksum, so two cases share an ID.
    assert_eq!(ids.len(), cases.len() - 1);
}

#[test]
fn kubernetes_restore_names_the_prefixes_that_it_does_not_know() {
    let mut backup = BackupFixture::new();
    let cluster = crate::one_member_cluster(&mut backup);
    let restore = |name| {
        backup.save();
        backup.run(&[
            "restore",
            "latest",
            "--kubernetes",
            "--data-dir",
            &backup.path(name),
            "-o",
            "json",
        ])
    };
    cluster.ctl(&["put", "/registry/namespaces/kube-system", "x"]);
    cluster.ctl(&["put", "/registry/configmaps/namespaces/kube-system", "x"]);
    restore("standard").assert_ok();

    cluster.ctl(&["put", "/tenant1/namespaces/kube-system", "x"]);
    cluster.ctl(&["put", "/registry/tenant2/registry/namespaces/kube-system", "x"]);
    let report = restore("tenants").assert_code(3).json().to_string();
    assert!(report.contains("under /registry/tenant2/registry/, /tenant1/ was"), "{report}");
}
