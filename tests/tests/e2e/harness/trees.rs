//! The harness changes and reads directories while another thread writes to them.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::thread;
use std::time::SystemTime;

use etcdr_tests::trees::{
    copy_tree, move_tree, read_objects, read_tree, remove_tree, replace_with_copy,
};

const ROUNDS: usize = 40;
const STABLE_FILES: usize = 100;

/// Calls `check` repeatedly with a directory in which another thread stages, commits and
/// deletes objects, and with an unused path.
fn check_beside_a_writer(check: impl Fn(&Path, &Path) + Sync) {
    let parent = tempfile::tempdir().unwrap();
    let live = parent.path().join("live");
    let run_round = |round: usize| {
        fs::create_dir_all(live.join("stable")).unwrap();
        for number in 0..STABLE_FILES {
            File::create(live.join(format!("stable/{number}"))).unwrap();
        }
        check(&live, &parent.path().join(round.to_string()));
    };

    thread::scope(|scope| {
        let checker = scope.spawn(|| (0..ROUNDS).for_each(run_round));
        for number in (1_u64..).take_while(|_| !checker.is_finished()) {
            let staged = live.join(format!("{number}#1"));
            drop(fs::create_dir(&live));
            drop(fs::write(&staged, "object"));
            drop(fs::rename(staged, live.join(number.to_string())));
            drop(fs::remove_file(live.join((number - 1).to_string())));
        }
    });
}

#[test]
fn directory_is_removed_beside_a_writer() {
    check_beside_a_writer(|live, _| {
        remove_tree(live).unwrap();
        assert!(!live.join("stable").exists());
    });
}

#[test]
fn directory_is_moved_back_after_a_writer_has_recreated_it() {
    check_beside_a_writer(|live, away| {
        move_tree(live, away);
        fs::create_dir_all(live.join("stray")).unwrap();
        move_tree(away, live);
        assert!(live.join("stable").exists() && !live.join("stray").exists() && !away.exists());
    });
}

#[test]
fn directory_is_copied_and_read_beside_a_writer() {
    check_beside_a_writer(|live, copy| {
        replace_with_copy(live, copy);
        for mut objects in [live, copy].map(read_objects) {
            objects.retain(|_, bytes| bytes != b"object");
            assert_eq!(objects.len(), STABLE_FILES);
        }
    });
}

#[test]
fn copy_keeps_modes_times_holes_and_empty_directories() {
    let parent = tempfile::tempdir().unwrap();
    let original = parent.path().join("original");
    fs::create_dir_all(original.join("empty")).unwrap();
    let file = File::create(original.join("wal")).unwrap();
    file.write_all_at(b"record", 1_000_001).unwrap();
    file.set_len(4 << 20).unwrap();
    file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    file.set_permissions(fs::Permissions::from_mode(0o640)).unwrap();

    let copy = copy_tree(&original, parent.path().join("copy"));
    assert!(read_tree(&copy) == read_tree(&original) && copy.join("empty").is_dir());
    let metadata = copy.join("wal").metadata().unwrap();
    assert_eq!((metadata.mode() & 0o777, metadata.mtime()), (0o640, 0));
    assert!(metadata.blocks() < 1024, "{} blocks", metadata.blocks());
}
