//! The host files that are saved with each snapshot (the `files` setting).

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use etcdr_tests::backup::{BackupFixture, files_under};
use etcdr_tests::etcd::Cluster;
use etcdr_tests::versions::newest;
use etcdr_tests::wording::{wording, wording_with};

const TOKEN: &str = "a short token";

/// Starts etcd, and configures `files` to save a directory. The directory contains a static pod
/// manifest that refers to a file outside it.
fn set_up_host(backup: &mut BackupFixture) -> Cluster {
    let cluster = Cluster::new(newest(), 1, &backup.dir().join("etcd"));
    backup.use_cluster(&cluster);

    fs::create_dir(backup.path("pki")).unwrap();
    fs::write(backup.path("pki/token"), TOKEN).unwrap();
    fs::set_permissions(backup.path("pki/token"), fs::Permissions::from_mode(0o640)).unwrap();
    symlink("token", backup.path("pki/current")).unwrap();
    fs::write(backup.path("at-rest.yaml"), "keys").unwrap();
    let flag = format!("- --encryption-provider-config={}\n", backup.path("at-rest.yaml"));
    fs::write(backup.path("pki/kube-apiserver.yaml"), flag).unwrap();

    fs::write(backup.path("host.yaml"), format!("files: [{}]\n", backup.path("pki"))).unwrap();
    backup.set_env("ETCDR_CONFIG", &backup.path("host.yaml"));
    cluster
}

/// Returns the object keys of the host file tarballs.
fn tarball_keys(backup: &BackupFixture) -> Vec<String> {
    backup.object_keys().into_iter().filter(|key| key.contains("/files/")).collect()
}

/// Exports the host files of the latest snapshot, and checks their contents and permissions.
#[track_caller]
fn assert_exported(backup: &BackupFixture, directory: &str, flags: &[&str]) {
    let directory = backup.path(directory);
    backup.run_json(&[&["snapshot", "export", "latest", "--files", &directory], flags].concat());

    let exported = |name| format!("{directory}{}", backup.path(name));
    let mode = |path: &str| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(fs::read_to_string(exported("pki/token")).unwrap(), TOKEN);
    assert_eq!(fs::read_to_string(exported("at-rest.yaml")).unwrap(), "keys");
    assert_eq!(fs::read_link(exported("pki/current")).unwrap(), Path::new("token"));
    assert_eq!((mode(&directory), mode(&exported("pki/token"))), (0o700, 0o640));
}

#[test]
fn files_are_saved_copied_rotated_and_deleted_with_their_snapshot() {
    let mut backup = BackupFixture::new();
    let _etcd = set_up_host(&mut backup);
    let first_id = backup.save();
    backup.save();
    for key in backup.object_keys() {
        let bytes = fs::read(backup.object_path(&key)).unwrap();
        assert!(!String::from_utf8_lossy(&bytes).contains("token"), "{key}");
    }

    assert_exported(&backup, "one", &[]);
    backup.run(&["snapshot", "export", "latest", "--files", &backup.path("one")]).assert_code(1);
    backup.run(&["audit"]).assert_ok();

    let replica = format!("file://{}", backup.path("second"));
    backup.run(&["init", "--repository", &replica, "--recipient", &backup.recipient()]).assert_ok();
    backup.run(&["copy", "--all", "--to", &replica]).assert_ok();
    assert_exported(&backup, "two", &["--repository", &replica]);

    backup.run(&["snapshot", "delete", &first_id, "--force", "--yes"]).assert_ok();
    backup.run(&["keygen", "--dir", &backup.path("new")]).assert_ok();
    let [old_identity, new_identity] =
        ["keys", "new"].map(|dir| backup.path(&format!("{dir}/identity.txt")));
    let origin = || {
        let files = backup.run_json(&["snapshot", "show", "latest"])["manifest"]["files"].clone();
        ["host", "fingerprint"].map(|field| files[field].as_str().unwrap().to_owned())
    };
    let before_rotation = origin();
    backup.run(&["key", "replace", &backup.path("new/recipient.txt")]).assert_ok();
    backup
        .run(&["key", "rotate", "--identity", &old_identity, "--identity", &new_identity])
        .assert_ok();
    assert_eq!(origin(), before_rotation);
    assert_exported(&backup, "three", &["--identity", &new_identity]);
    backup.run(&["snapshot", "export", "latest", "--files", &backup.path("no")]).assert_code(12);

    assert_eq!(tarball_keys(&backup).len(), 3);
    backup.run(&["prune", "--keep-last", "1", "--grace", "0"]).assert_ok();
    assert_eq!(
        tarball_keys(&backup),
        [format!("default/files/{}.tar.age", backup.snapshot_ids()[0])]
    );
}

#[test]
fn lost_host_files_are_reported_without_failing_the_snapshot() {
    let mut backup = BackupFixture::new();
    let _etcd = set_up_host(&mut backup);
    backup.save();
    let tarball = backup.object_path(&tarball_keys(&backup)[0]);

    let defects: [fn(&Path); 2] =
        [|path| fs::write(path, "other").unwrap(), |path| fs::remove_file(path).unwrap()];
    for (number, inject) in defects.into_iter().enumerate() {
        inject(&tarball);
        backup.run(&["verify", "latest"]).assert_code(3).assert_stderr("tar.age");
        backup
            .run(&["snapshot", "export", "latest", "--files", &backup.path("no")])
            .assert_code(20);
        let replica_dir = backup.path(&format!("second{number}"));
        let url = format!("file://{replica_dir}");
        backup.run(&["init", "--repository", &url, "--recipient", &backup.recipient()]).assert_ok();
        backup
            .run(&["copy", "--all", "--to", &url])
            .assert_ok()
            .assert_stderr(wording("copy.without-host-files"));
        assert!(files_under(Path::new(&replica_dir)).iter().any(|key| key.contains("manifests")));
    }

    fs::remove_file(backup.path("at-rest.yaml")).unwrap();
    backup
        .run(&["snapshot", "save"])
        .assert_code(3)
        .assert_stderr(&wording_with("save.host-file-skipped", &[&backup.path("at-rest.yaml")]));
}

#[test]
fn host_files_are_not_saved_to_unencrypted_repository() {
    let mut backup = BackupFixture::new();
    let _etcd = set_up_host(&mut backup);
    backup.set_env("ETCDR_REPOSITORY", &format!("file://{}", backup.path("plain")));
    backup.run(&["init", "--no-encryption", "--warnings-ok"]).assert_ok();
    backup
        .run(&["snapshot", "save", "-o", "json"])
        .assert_code(3)
        .assert_notice("files.unencrypted");
    assert!(!backup.dir().join("plain/default/files").exists());
    backup.run(&["snapshot", "export", "latest", "--files", &backup.path("no")]).assert_code(21);
}
