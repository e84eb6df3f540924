//! Tests that a local repository is private to its owner, regardless of the umask.
//!
//! The test runs in a process of its own, because a umask would also affect the other tests.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use etcdr_repository::{Location, Repository, StoreOptions};
use etcdr_schemas::ClusterName;
use rustix::fs::Mode;

use crate::support::{
    AgeKeys, compressible_bytes, id_at_hour, save, test_hold, test_repository_info,
    test_seal_options, time_at_hour,
};

/// Returns the path, the mode and an is-directory flag for `root` and everything under it.
fn list_modes(root: &Path) -> Vec<(PathBuf, u32, bool)> {
    let mut entries = Vec::new();
    let mut pending = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
        let meta = path.symlink_metadata().unwrap();
        if meta.is_dir() {
            pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        }
        entries.push((path, meta.permissions().mode() & 0o777, meta.is_dir()));
    }
    entries
}

/// Saves two snapshots, holds the first and deletes the second.
async fn write_all_object_kinds(repository: &Repository, keys: &AgeKeys, hour: u32) {
    let cluster = ClusterName::default();
    // Use a large and a small snapshot, to cover both multipart and single-part uploads.
    for (hour, size) in [(hour, 9_000_000), (hour + 1, 20_000)] {
        save(repository, hour, &compressible_bytes(size), test_seal_options(keys), None)
            .await
            .unwrap();
    }
    repository.hold(&cluster, &test_hold(hour)).await.unwrap();

    let inventory = repository.inventory(&cluster).await.unwrap();
    let deletions = vec![(id_at_hour(hour + 1), "a test".to_owned())];
    let recorded = repository
        .record_pruned(&cluster, &inventory, deletions, None, time_at_hour(9))
        .await
        .unwrap();
    let deleted_id = id_at_hour(hour + 1);
    repository
        .delete_snapshot(&cluster, &deleted_id, &recorded, time_at_hour(9), false)
        .await
        .unwrap();
}

fn assert_modes(root: &Path, dir_mode: u32, file_mode: u32, context: &str) {
    let entries = list_modes(root);
    assert!(entries.len() > 10, "{entries:?}");
    for (path, mode, is_directory) in entries {
        let expected = match path.ends_with(".etcdr-reserve") {
            true => 0o600,
            false if is_directory => dir_mode,
            false => file_mode,
        };
        assert_eq!(mode, expected, "{context}: {} is {mode:o}", path.display());
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the test starts itself again")]
fn local_repository_is_private_regardless_of_umask() {
    const CHILD_MARKER: &str = "ETCDR_TEST_OWN_PROCESS";
    if std::env::var_os(CHILD_MARKER).is_some() {
        return check_each_umask();
    }

    let mut child = std::process::Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", std::thread::current().name().unwrap()]).env(CHILD_MARKER, "1");
    let output = String::from_utf8(child.output().unwrap().stdout).unwrap();
    assert!(output.contains(" 1 passed;"), "{output}");
}

#[tokio::main]
async fn check_each_umask() {
    let keys = AgeKeys::new();
    let original_umask = rustix::process::umask(Mode::empty());
    for (umask, group_readable, dir_mode, file_mode) in [
        (0o000, false, 0o700, 0o600),
        (0o022, false, 0o700, 0o600),
        (0o277, false, 0o700, 0o600),
        (0o000, true, 0o750, 0o640),
        (0o077, true, 0o750, 0o640),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("repository");
        rustix::process::umask(Mode::from_raw_mode(umask));
        let location = Location::directory(root.clone());
        let options = StoreOptions::default();
        let init_options = StoreOptions { group_readable, ..options.clone() };
        Repository::init(&location, &init_options, test_repository_info(&keys)).await.unwrap();

        // Later writers open the repository without the `group_readable` option.
        let repository = Repository::open(&location, &options).await.unwrap();
        write_all_object_kinds(&repository, &keys, 1).await;
        rustix::process::umask(original_umask);
        assert_modes(&root, dir_mode, file_mode, &format!("umask {umask:o}, {group_readable}"));
        assert!(root.join(".etcdr-reserve").exists());

        // Simulate a repository created by an earlier version, whose modes must be preserved.
        for (path, _, is_directory) in list_modes(&root) {
            let mode = if is_directory { 0o755 } else { 0o644 };
            fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        }
        fs::remove_file(root.join(".etcdr-reserve")).unwrap();
        let repository = Repository::open(&location, &options).await.unwrap();
        write_all_object_kinds(&repository, &keys, 5).await;
        assert_modes(&root, 0o755, 0o644, "as it was");

        let unknown_keys = repository.unknown_root_keys().await.unwrap();
        assert_eq!(unknown_keys, Vec::<String>::new(), "the reserve is no key");
    }
}
