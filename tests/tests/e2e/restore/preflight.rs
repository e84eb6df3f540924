//! Invalid targets and memberships are rejected before anything is written, and existing data is
//! never lost.

use std::path::{Path, PathBuf};

use etcdr_tests::backup::{BackupFixture, files_under};
use etcdr_tests::etcd::Cluster;
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions;

use crate::{
    assert_nothing_restored, boot_restored, one_member_layout, restore, three_member_layout,
    try_restore,
};

fn snapshot_file() -> String {
    SourceSnapshot::for_version(versions::newest()).file.display().to_string()
}

#[test]
fn existing_data_directory_is_rejected_or_moved_aside_with_replace() {
    let version = versions::newest();
    let backup = BackupFixture::without_repository();
    let members = one_member_layout(&backup);
    let target = members[0].data_dir.clone();
    std::fs::create_dir_all(target.join("member/snap")).unwrap();
    std::fs::write(target.join("member/snap/db"), "the only copy").unwrap();

    let output = try_restore(&backup, &["--file", &snapshot_file()], &members, &[]).assert_code(1);
    assert!(output.stderr.contains("--replace"), "{}", output.stderr);
    assert_eq!(files_under(target.parent().unwrap()), ["m0/member/snap/db"]);

    let receipt = restore(&backup, &["--file", &snapshot_file()], &members, &["--replace"]);
    let moved = &receipt["moved_aside"][0];
    assert_eq!(moved["from"], target.display().to_string());
    let moved_to = PathBuf::from(moved["to"].as_str().unwrap());
    assert_eq!(std::fs::read_to_string(moved_to.join("member/snap/db")).unwrap(), "the only copy");
    boot_restored(version, members).ctl(&["put", "a", "b"]);
}

/// Moving the data directory of a running etcd would lose all its later writes.
#[test]
fn data_directory_of_a_running_member_is_not_moved() {
    let backup = BackupFixture::without_repository();
    let members = one_member_layout(&backup);
    let dir = members[0].data_dir.parent().unwrap().to_owned();
    let cluster = Cluster::from_members(
        versions::newest(),
        members.clone(),
        etcdr_tests::etcd::ClusterSettings::default(),
    );
    cluster.ctl(&["put", "a", "b"]);

    let output = try_restore(&backup, &["--file", &snapshot_file()], &members, &["--replace"]);
    assert!(matches!(output.code, 1 | 11), "{output:?}");

    cluster.ctl(&["put", "a", "c"]);
    let entries: Vec<_> =
        dir.read_dir().unwrap().flatten().map(|entry| entry.file_name()).collect();
    assert_eq!(entries, ["m0"]);
}

#[test]
fn invalid_initial_clusters_are_rejected() {
    let backup = BackupFixture::without_repository();
    let members_dir = backup.path("restored");
    let cases = [
        ("a=http://127.0.0.1:1,a=http://127.0.0.1:2,a=nonsense", "nonsense"),
        ("a=http://127.0.0.1:1,b=http://127.0.0.1:1", "127.0.0.1:1"),
        ("a=http://127.0.0.1:1/path", "path"),
        ("a=http://127.0.0.1", "port"),
        ("a=ftp://127.0.0.1:1", "scheme"),
        ("a", "a"),
        ("", "cluster"),
        ("../evil=http://127.0.0.1:1", "evil"),
    ];

    for (cluster, expected_error) in cases {
        let args = [
            "restore",
            "--file",
            &snapshot_file(),
            "--all-members",
            &members_dir,
            "--initial-cluster",
            cluster,
        ];
        backup.run(&args).assert_code(2).assert_stderr(expected_error);
        assert_nothing_restored(&backup);
    }

    let data_dir = backup.path("restored/x");
    let single_member_args = [
        "restore",
        "--file",
        &snapshot_file(),
        "--data-dir",
        &data_dir,
        "--initial-cluster",
        "a=http://127.0.0.1:1",
    ];

    backup
        .run(&[&single_member_args[..], &["--name", "b"]].concat())
        .assert_code(2)
        .assert_stderr("b");
    let advertise = ["--name", "a", "--initial-advertise-peer-urls", "http://127.0.0.1:2"];
    backup
        .run(&[&single_member_args[..], &advertise].concat())
        .assert_code(2)
        .assert_stderr("advertise");
    let bump = ["--name", "a", "--bump-revision", "100"];
    backup
        .run(&[&single_member_args[..], &bump].concat())
        .assert_code(2)
        .assert_stderr("mark-compacted");
    backup
        .run(&[&single_member_args[..], &["--name", "a", "--bump-revision", "-1"]].concat())
        .assert_code(2);
    assert_nothing_restored(&backup);
}

#[test]
fn even_number_of_members_works_with_a_warning() {
    let backup = BackupFixture::without_repository();
    let mut members = three_member_layout(&backup);
    members.truncate(2);

    let output = try_restore(&backup, &["--file", &snapshot_file()], &members, &[]);
    output.assert_code(3).assert_notice("restore.even_members");
    boot_restored(versions::newest(), members).ctl(&["put", "a", "b"]);
}

#[test]
fn dry_run_prints_the_plan_and_writes_nothing() {
    let backup = BackupFixture::without_repository();
    let args = ["--file", &snapshot_file()];
    let plan = restore_plan(&backup, &args);
    assert_eq!(plan["schema"], "etcdr/restore-plan/v1");
    assert!(plan["steps"].as_array().unwrap().len() > 3, "{plan}");
    assert_nothing_restored(&backup);
    assert!(!Path::new(&backup.path("restored")).exists());

    // A dry run also reports an existing target, and still prints the plan.
    std::fs::create_dir_all(backup.path("restored/m0/member")).unwrap();
    let output = try_restore(&backup, &args, &one_member_layout(&backup), &["--dry-run"]);
    let output = output.assert_code(1).assert_stderr("--replace");
    assert_eq!(output.json()["schema"], "etcdr/restore-plan/v1");

    let output =
        try_restore(&backup, &args, &one_member_layout(&backup), &["--dry-run", "--replace"]);
    assert_eq!(output.code, 0, "{output:?}");
}

fn restore_plan(backup: &BackupFixture, source: &[&str]) -> serde_json::Value {
    restore(backup, source, &one_member_layout(backup), &["--dry-run"])
}

#[test]
fn restored_files_are_private_and_a_receipt_is_written_next_to_them() {
    use std::os::unix::fs::PermissionsExt as _;
    let backup = BackupFixture::without_repository();
    let members = one_member_layout(&backup);
    let target = &members[0].data_dir;
    let receipt = restore(&backup, &["--file", &snapshot_file()], &members, &[]);

    let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(target), 0o700);
    assert_eq!(mode(&target.join("member/snap/db")), 0o600);

    let receipt_files: Vec<_> = files_under(target.parent().unwrap())
        .into_iter()
        .filter(|name| !name.starts_with("m0/") && name.ends_with(".json"))
        .collect();
    assert_eq!(receipt_files.len(), 1, "{receipt_files:?}");
    let stored = std::fs::read(target.parent().unwrap().join(&receipt_files[0])).unwrap();
    let stored: serde_json::Value = serde_json::from_slice(&stored).unwrap();
    assert_eq!(stored["hash_kv"], receipt["hash_kv"]);

    let command = receipt["start_commands"][0].as_str().unwrap();
    assert!(command.contains("--name") && command.contains("--initial-cluster-token"), "{command}");
}
