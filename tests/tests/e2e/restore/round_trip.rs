//! A restore reproduces the saved data, on the same or another etcd version, with one member or
//! three.

use std::path::{Path, PathBuf};

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::{Cluster, TestMember, initial_cluster};
use etcdr_tests::oracle::{ClusterContents, keys_at};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions::EtcdVersion;
use etcdr_tests::wording::wording;
use etcdr_tests::{test_each_version, versions, workload};

use crate::{boot_restored, one_member_layout, reported_hash_kv, restore, three_member_layout};

fn restored_three_member_cluster_has_all_saved_data(version: &EtcdVersion) {
    let mut backup = BackupFixture::new();
    let mut cluster = Cluster::new(version, 1, &PathBuf::from(backup.path("live")));
    let load = workload::write(&cluster, 1, 16);
    let revisions =
        [load.compact_revision, (load.compact_revision + load.revision) / 2, load.revision - 1];
    let history: Vec<_> = revisions.map(|revision| keys_at(&cluster, Some(revision))).into();
    workload::enable_auth(&mut cluster);
    let before = ClusterContents::read(&cluster);
    let live_hash = cluster.hash_kv(load.revision)[0];

    backup.use_cluster(&cluster);
    backup.save();
    let manifest = backup.run_json(&["snapshot", "show"]);
    assert_eq!(reported_hash_kv(&manifest["manifest"]), live_hash, "recorded from the live member");
    assert_eq!(manifest["manifest"]["revision"], load.revision);
    assert_eq!(manifest["manifest"]["compact_revision"], load.compact_revision);
    drop(cluster);

    let members = three_member_layout(&backup);
    let receipt = restore(&backup, &["latest"], &members, &["--bump-revision", "0"]);
    assert_eq!(reported_hash_kv(&receipt), live_hash, "computed offline");
    assert_eq!(receipt["live_keys"], before.keys.len());

    let mut restored = boot_restored(version, members);
    restored.login("root:root-password");
    assert_eq!(restored.hash_kv(load.revision), [live_hash; 3], "asked of each member");
    before.assert_same(&ClusterContents::read(&restored));
    for (revision, keys) in revisions.into_iter().zip(&history) {
        assert_eq!(&keys_at(&restored, Some(revision)), keys, "history at {revision}");
    }

    let compacted_revision = (load.compact_revision - 1).to_string();
    let output = restored.ctl_at(restored.endpoint(), &["get", "x", "--rev", &compacted_revision]);
    output.assert_code(1).assert_stderr("compacted");
    assert_one_cluster(&restored, receipt["plan"]["cluster_id"].as_str().unwrap());
}
test_each_version!(restored_three_member_cluster_has_all_saved_data);

/// Asserts that all members have the cluster ID `id`, are voters, accept a write, and report the
/// same hash.
fn assert_one_cluster(cluster: &Cluster, id: &str) {
    let id = u64::from_str_radix(id, 16).unwrap();
    for endpoint in &cluster.endpoints {
        let status = cluster.ctl_json_at(endpoint, &["endpoint", "status"]);
        assert_eq!(status[0]["Status"]["header"]["cluster_id"].as_u64(), Some(id), "{status}");
    }

    let members = cluster.ctl_json(&["member", "list"]);
    let members = members["members"].as_array().unwrap();
    assert_eq!(members.len(), 3);
    assert!(members.iter().all(|member| member.get("isLearner").is_none()), "{members:?}");

    for endpoint in &cluster.endpoints {
        cluster.ctl_at(endpoint, &["put", "/written-after/restore", endpoint]).assert_ok();
    }
    let hashes = cluster.hash_kv(cluster.revision());
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
}

fn revision_is_bumped_by_default_and_old_revisions_are_compacted(version: &EtcdVersion) {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(version, 1, &PathBuf::from(backup.path("live")));
    let load = workload::write(&cluster, 2, 8);
    let before = ClusterContents::read(&cluster);
    backup.use_cluster(&cluster);
    backup.save();
    drop(cluster);

    let members = one_member_layout(&backup);
    let receipt = restore(&backup, &["latest"], &members, &[]);
    let bumped_revision = receipt["plan"]["bump"]["to"].as_i64().expect("a bump");
    assert!(bumped_revision >= load.revision + 1_000_000_000, "{bumped_revision}");

    let restored = boot_restored(version, members);
    assert_eq!(restored.revision(), bumped_revision);
    before.assert_same(&ClusterContents::read(&restored));
    let old_revision = load.revision.to_string();
    restored
        .ctl_at(restored.endpoint(), &["get", "x", "--rev", &old_revision])
        .assert_code(1)
        .assert_stderr("compacted");

    // etcd runs the compaction that the restore scheduled, and hashes the remaining keys. The
    // request uses 0 (the current revision), because etcd 3.4 rejects the compact revision by
    // number.
    assert_eq!(restored.hash_kv(0), [reported_hash_kv(&receipt)]);
    restored.ctl(&["put", "/new", "x"]);
    assert_eq!(restored.revision(), bumped_revision + 1);
}
test_each_version!(revision_is_bumped_by_default_and_old_revisions_are_compacted);

#[test]
#[ignore = "extended: needs several etcd versions"]
fn snapshot_from_any_version_boots_on_every_other() {
    for source_version in versions::versions() {
        let source = SourceSnapshot::for_version(source_version);
        let file = source.file.display().to_string();
        for target_version in
            versions::versions().iter().filter(|target_version| *target_version != source_version)
        {
            let backup = BackupFixture::without_repository();
            let members = one_member_layout(&backup);
            let bump = ["--bump-revision", "0"];
            let receipt = restore(&backup, &["--file", &file], &members, &bump);
            assert_eq!(reported_hash_kv(&receipt), source.hash_kv);

            let restored = boot_restored(target_version, members);
            assert_eq!(
                restored.hash_kv(source.workload.revision),
                [source.hash_kv],
                "{source_version:?} to {target_version:?}"
            );
            source.contents.assert_same(&ClusterContents::read(&restored));
            restored.put("/new", "x");
        }
    }
}

#[test]
fn members_restored_one_by_one_form_one_cluster_when_they_share_a_token() {
    let version = versions::newest();
    let source = SourceSnapshot::for_version(version);
    let file = source.file.display().to_string();
    let backup = BackupFixture::without_repository();
    let mut members = three_member_layout(&backup);
    members[1].wal_dir = Some(PathBuf::from(backup.path("wal-of-m1")));
    let cluster = initial_cluster(&members);

    for member in &members {
        let data_dir = member.data_dir.display().to_string();
        let mut args =
            vec!["restore", "--file", &file, "--name", &member.name, "--data-dir", &data_dir];
        args.extend(["--initial-cluster", &cluster, "--initial-cluster-token", "fresh-token"]);
        args.extend(["--initial-advertise-peer-urls", &member.peer_url]);
        args.extend(["--bump-revision", "500", "--mark-compacted"]);
        let wal = member.wal_dir.as_ref().map(|dir| dir.display().to_string());
        if let Some(wal) = &wal {
            args.extend(["--wal-dir", wal]);
        }
        let receipt = backup.run_json(&args);
        assert_eq!(receipt["plan"]["cluster_token"], "fresh-token");
        assert_eq!(receipt["plan"]["bump"]["to"], source.workload.revision + 500);
    }

    let restored = boot_restored(version, members);
    assert_eq!(restored.revision(), source.workload.revision + 500);
    // 0 means the current revision, which older etcd rejects by number once it is compacted.
    let hashes = restored.hash_kv(0);
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
    source.contents.assert_same(&ClusterContents::read(&restored));
}

#[test]
fn save_compares_the_hashes_of_all_members_and_reads_from_a_follower() {
    let version = versions::newest();
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(version, 3, &PathBuf::from(backup.path("live")));
    workload::write(&cluster, 3, 4);
    backup.use_cluster(&cluster);
    backup.save();

    let report = backup.run_json(&["snapshot", "show"]);
    let manifest = &report["manifest"];
    assert_eq!(manifest["members"].as_array().unwrap().len(), 3, "{manifest}");
    assert_eq!(manifest["hash_kv"]["agreed"].as_array().unwrap().len(), 3, "{manifest}");

    let statuses = cluster.ctl_json(&["endpoint", "status"]);
    let leader = statuses[0]["Status"]["leader"].as_u64().unwrap();
    let source = manifest["source"]["member_id"].as_str().unwrap();
    assert_ne!(u64::from_str_radix(source, 16).unwrap(), leader, "a follower is asked to stream");
    assert!(manifest.get("suspect").is_none(), "{manifest}");
}

#[test]
fn snapshot_is_saved_over_mutual_tls() {
    let certs = etcdr_tests::certs::Certs::new();
    let mut backup = BackupFixture::new();
    let extra = etcdr_tests::etcd::ClusterSettings::mutual_tls(&certs);
    let dir = PathBuf::from(backup.path("live"));
    let cluster = Cluster::with_settings(versions::newest(), 1, &dir, extra);
    let load = workload::write(&cluster, 4, 2);
    backup.use_cluster(&cluster);

    let client = &certs.client;
    for (name, path) in [
        ("ETCDCTL_CACERT", &certs.ca),
        ("ETCDCTL_CERT", &client.cert),
        ("ETCDCTL_KEY", &client.key),
    ] {
        backup.set_env(name, &path.display().to_string());
    }
    let id = backup.save();
    assert!(id.contains(&format!("-r{:020}-", load.revision)), "{id}");
}

/// Like etcdctl and curl, etcdr trusts the certificate that it is given, even if that is not a CA
/// certificate.
#[test]
fn single_self_signed_certificate_works_for_server_and_client() {
    let certs = etcdr_tests::certs::Certs::new();
    let self_signed = certs.self_signed();
    let path_string = |path: &Path| path.display().to_string();
    let cert = path_string(&self_signed.cert);
    let key = path_string(&self_signed.key);
    let mut backup = BackupFixture::new();

    let server_args = [("--cert-file", &cert), ("--key-file", &key), ("--trusted-ca-file", &cert)];
    let client_args = [("--cacert", &cert), ("--cert", &cert), ("--key", &key)];
    let flags = |pairs: &[(&str, &String)]| {
        pairs.iter().map(|(flag, path)| format!("{flag}={path}")).collect::<Vec<_>>()
    };
    let extra = etcdr_tests::etcd::ClusterSettings {
        server_args: flags(&server_args),
        tls: true,
        client_args: flags(&client_args),
    };
    let dir = PathBuf::from(backup.path("live"));
    let cluster = Cluster::with_settings(versions::newest(), 1, &dir, extra);

    backup.use_cluster(&cluster);
    backup.set_env("ETCDCTL_CACERT", &cert);
    backup.set_env("ETCDCTL_CERT", &cert);
    backup.set_env("ETCDCTL_KEY", &key);
    backup.save();

    // The server is not trusted with any other CA certificate.
    for wrong_ca in [path_string(&certs.ca), path_string(&certs.wrong_ca)] {
        backup.set_env("ETCDCTL_CACERT", &wrong_ca);
        backup.run(&["snapshot", "save"]).assert_code(1).assert_stderr(wording("etcd.unknown-ca"));
    }

    backup.set_env("ETCDCTL_CACERT", &cert);
    for encrypted_header in
        ["BEGIN ENCRYPTED PRIVATE KEY", "BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED"]
    {
        let path = backup.path("locked.key");
        std::fs::write(&path, format!("-----{encrypted_header}-----\nMIIB\n-----END\n")).unwrap();
        backup.set_env("ETCDCTL_KEY", &path);
        let output = backup.run(&["snapshot", "save"]).assert_code(1);
        output.assert_stderr(wording("etcd.encrypted-client-key")).assert_stderr("openssl pkey");
    }
}

#[test]
fn each_restore_creates_a_distinct_cluster() {
    let source = SourceSnapshot::for_version(versions::newest());
    let file = source.file.display().to_string();
    let ids: Vec<_> = (0..2)
        .map(|_| {
            let backup = BackupFixture::without_repository();
            let dir = PathBuf::from(backup.path("restored/same"));
            let member = TestMember {
                peer_url: "http://10.0.0.1:2380".into(),
                ..TestMember::new("same", dir)
            };
            let receipt = restore(&backup, &["--file", &file], &[member], &[]);
            receipt["plan"]["cluster_id"].as_str().unwrap().to_owned()
        })
        .collect();
    assert_ne!(
        ids[0], ids[1],
        "a fresh token each time: survivors of the one cannot join the other"
    );
}

#[test]
fn id_of_a_restored_cluster_depends_on_the_values_only_if_they_cannot_be_guessed() {
    let mut backup = BackupFixture::new();
    let cluster = crate::one_member_cluster(&mut backup);
    let file = backup.path("snapshot.db");
    let id_with = |pin: &[u8]| {
        let mut bytes = std::fs::read(&file).unwrap();
        bytes.truncate(bytes.len() - 32);
        while let Some(at) = bytes.windows(8).position(|window| window == b"pin=0000") {
            bytes[at + 4..at + 8].copy_from_slice(pin);
        }
        let guess = backup.path("guess.db");
        std::fs::write(&guess, bytes).unwrap();
        let restore = ["restore", "--file", &guess, "--skip-hash-check", "--data-dir", "new"];
        let flags = ["--initial-cluster-token", "known", "--dry-run", "--force", "--warnings-ok"];
        backup.run_json(&[&restore[..], &flags].concat())["cluster_id"].as_str().unwrap().to_owned()
    };

    cluster.put("/secret", "pin=0000");
    cluster.ctl(&["snapshot", "save", &file]);
    let first = id_with(b"1234");
    assert_eq!(first, id_with(b"4321"));

    cluster.put("/other", "1");
    cluster.ctl(&["snapshot", "save", &file]);
    assert_ne!(first, id_with(b"1234"), "members from different snapshots must not join");

    let gateway = etcdr_tests::gateway::Gateway::new(cluster.endpoint());
    for _ in 0..1000 {
        gateway.put("/other", b"2");
    }
    cluster.ctl(&["snapshot", "save", &file]);
    assert_ne!(id_with(b"1234"), id_with(b"4321"));
}
