//! Tests that the local state written by an earlier version, including its spool, remains usable.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use etcdr_operations::state::StateFolder;
use etcdr_schemas::Revision;
use etcdr_tests::backup::{BackupFixture, files_under};
use etcdr_tests::etcd::free_port;
use etcdr_tests::fleet::wait_until;
use serde_json::json;

use super::{WITH_HOST_FILES, open_archived_repository};
use crate::stream::archiving_agent;

const NEWEST_ID: &str = "20261226T012751Z-r00000000000000000025-560432d7";

/// Returns a fixture that is configured to use the archived state directory, and the local state
/// for its repository.
fn open_with_state() -> (BackupFixture, StateFolder) {
    let backup = open_archived_repository(&WITH_HOST_FILES);
    let state_dir = PathBuf::from(backup.path("written/state"));
    let config = json!({"agent": {"state_dir": state_dir}});
    fs::write(backup.path("etcdr.yaml"), config.to_string()).unwrap();

    // Local state is stored under a hash of the repository URL, and the copy has a different URL.
    // The rename fails if the hash function has changed.
    let state_of = |url: &str| StateFolder::new(&state_dir, url, &BTreeMap::new());
    let original = state_of("file:///var/backups/etcd");
    let current = state_of(&backup.repository);
    let directory = |state: &StateFolder| state.pin_file().parent().unwrap().to_owned();
    fs::rename(directory(&original), directory(&current)).unwrap();

    (backup, current)
}

#[test]
fn every_state_file_is_read() {
    let (backup, state) = open_with_state();

    let pin = state.pin().unwrap().unwrap();
    let recipients = fs::read_to_string(backup.path("written/keys/recipient.txt")).unwrap();
    assert_eq!(pin.recipients, [recipients.trim()]);

    let seen = state.seen().unwrap();
    assert_eq!(seen.newest[0].id.to_string(), NEWEST_ID);
    assert_eq!(seen.held.first().unwrap().id.to_string(), WITH_HOST_FILES.held_id);
    assert_eq!(state.changes().unwrap()[0].last, Revision(24));

    let list = backup.run_json(&["snapshot", "list"]);
    let snapshots = list["snapshots"].as_array().unwrap();
    let verified: Vec<_> = snapshots.iter().map(|snapshot| snapshot["verified"] == true).collect();
    assert_eq!(verified, [false, true, false], "{list:#}");
}

#[test]
fn loss_of_the_newest_snapshot_is_detected() {
    let (backup, _) = open_with_state();
    for key in backup.object_keys().iter().filter(|key| key.contains(NEWEST_ID)) {
        fs::remove_file(backup.object_path(key)).unwrap();
    }

    backup
        .run(&["verify", "latest", "--level", "manifest"])
        .assert_code(3)
        .assert_stderr(NEWEST_ID);
}

#[test]
fn spooled_changes_are_uploaded() {
    let (backup, _) = open_with_state();
    let last_archived = || backup.run_json(&["stream", "status"])["parts"][0]["last"].clone();
    assert_eq!(last_archived(), 24);

    // No etcd is running, so the change can only come from the spool.
    let mut agent = archiving_agent(&backup, "cp1", &format!("http://127.0.0.1:{}", free_port()));
    agent.config["cluster"] = "prod".into();
    agent.config["agent"]["state_dir"] = backup.path("written/state").into();
    agent.config["repository"]["signing_key"] = backup.path("written/keys/signing.key").into();
    agent.write_config();
    agent.start(&backup);

    let state_files = || files_under(Path::new(&backup.path("written/state")));
    let spool_is_empty = || !state_files().iter().any(|name| name.contains("/stream/"));
    wait_until("the spool is empty", spool_is_empty, || agent.log());
    assert_eq!(last_archived(), 25);
    let public_key = backup.path("written/keys/signing.pub");
    backup
        .run(&["verify", "--stream", "--level", "content", "--public-key", &public_key])
        .assert_ok();
}
