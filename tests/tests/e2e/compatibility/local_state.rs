//! Tests that the local state written by an earlier version, including its spool, remains usable.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use etcdr_schemas::Revision;
use etcdr_setup::state::StateFolder;
use etcdr_tests::backup::{BackupFixture, files_under};
use etcdr_tests::etcd::free_port;
use etcdr_tests::fleet::wait_until;
use serde_json::json;

use super::{
    ArchivedRepository, COMMIT_2A36FDA4, COMMIT_4C0D6582, COMMIT_78A751FE, COMMIT_80F844F7,
    COMMIT_A8672EA4, WITH_ENCRYPTED_CHECKSUMS, WITH_HOST_FILES, WITH_LINEAGES, WITH_POSITIONS,
    open_archived_repository,
};
use crate::stream::archiving_agent;

/// A repository with the state directory of the agent that wrote it.
struct ArchivedState {
    repository: ArchivedRepository,
    newest_id: &'static str,
    /// The last archived revision. The next one is in the spool.
    last_archived: i64,
    /// Whether each snapshot is listed as verified, newest first.
    verified: &'static [bool],
}

const ARCHIVED_STATES: [ArchivedState; 9] = [
    ArchivedState {
        repository: WITH_HOST_FILES,
        newest_id: "20261226T012751Z-r00000000000000000025-560432d7",
        last_archived: 24,
        verified: &[false, true, false],
    },
    ArchivedState {
        repository: WITH_LINEAGES,
        newest_id: "20261229T125816Z-r00000000000000000007-535c8d73",
        last_archived: 8,
        verified: &[true; 7],
    },
    ArchivedState {
        repository: WITH_POSITIONS,
        newest_id: "20261230T230512Z-r00000000000000000007-62187c40",
        last_archived: 8,
        verified: &[true; 3],
    },
    ArchivedState {
        repository: COMMIT_4C0D6582,
        newest_id: "20270101T104016Z-r00000000000000000007-b1807e16",
        last_archived: 8,
        verified: &[true; 3],
    },
    ArchivedState {
        repository: COMMIT_78A751FE,
        newest_id: "20270102T141742Z-r00000000000000000007-0fb042fc",
        last_archived: 8,
        verified: &[true; 4],
    },
    ArchivedState {
        repository: COMMIT_A8672EA4,
        newest_id: "20270103T151930Z-r00000000000000000007-dee16c1f",
        last_archived: 8,
        verified: &[true; 4],
    },
    ArchivedState {
        repository: COMMIT_2A36FDA4,
        newest_id: "20270104T221136Z-r00000000000000000007-1618c542",
        last_archived: 8,
        verified: &[true; 3],
    },
    ArchivedState {
        repository: WITH_ENCRYPTED_CHECKSUMS,
        newest_id: "20270105T180506Z-r00000000000000000007-9bfde4ba",
        last_archived: 8,
        verified: &[true; 4],
    },
    ArchivedState {
        repository: COMMIT_80F844F7,
        newest_id: "20270108T185643Z-r00000000000000000007-aecb5e1a",
        last_archived: 8,
        verified: &[true; 3],
    },
];

/// Returns a fixture that is configured to use the archived state directory, and the local state
/// for its repository.
fn open_with_state(archived: &ArchivedState) -> (BackupFixture, StateFolder) {
    let backup = open_archived_repository(&archived.repository);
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
    for archived in &ARCHIVED_STATES {
        let (backup, state) = open_with_state(archived);

        let pin = state.pin().unwrap().unwrap();
        let recipients = fs::read_to_string(backup.path("written/keys/recipient.txt")).unwrap();
        assert_eq!(pin.recipients, [recipients.trim()]);

        let seen = state.seen().unwrap();
        assert_eq!(seen.newest.last().unwrap().id.to_string(), archived.newest_id);
        let held_id = archived.repository.held_id;
        assert!(seen.held.iter().any(|held| held.id.to_string() == held_id), "{held_id}");
        assert_eq!(state.changes().unwrap()[0].last, Revision(archived.last_archived));

        let list = backup.run_json(&["snapshot", "list"]);
        let snapshots = list["snapshots"].as_array().unwrap();
        let verified: Vec<_> =
            snapshots.iter().map(|snapshot| snapshot["verified"] == true).collect();
        assert_eq!(verified, archived.verified, "{list:#}");
    }
}

#[test]
fn loss_of_the_newest_snapshot_is_detected() {
    for archived in &ARCHIVED_STATES {
        let (backup, _) = open_with_state(archived);
        for key in backup.object_keys().iter().filter(|key| key.contains(archived.newest_id)) {
            fs::remove_file(backup.object_path(key)).unwrap();
        }

        backup
            .run(&["verify", "latest", "--level", "manifest"])
            .assert_code(3)
            .assert_stderr(archived.newest_id);
    }
}

#[test]
fn spooled_changes_are_uploaded() {
    for archived in &ARCHIVED_STATES {
        let (backup, _) = open_with_state(archived);
        let last_archived = || {
            let status = backup.run_json(&["stream", "status"]);
            status["parts"].as_array().unwrap().last().unwrap()["last"].clone()
        };
        assert_eq!(last_archived(), archived.last_archived);

        // No etcd is running, so the change can only come from the spool.
        let mut agent =
            archiving_agent(&backup, "cp1", &format!("http://127.0.0.1:{}", free_port()));
        agent.config["cluster"] = "prod".into();
        agent.config["agent"]["state_dir"] = backup.path("written/state").into();
        agent.config["repository"]["signing_key"] = backup.path("written/keys/signing.key").into();
        agent.write_config();
        agent.start(&backup);

        let state_files = || files_under(Path::new(&backup.path("written/state")));
        let spool_is_empty = || !state_files().iter().any(|name| name.contains("/stream/"));
        wait_until("the spool is empty", spool_is_empty, || agent.log());
        assert_eq!(last_archived(), archived.last_archived + 1);
        let public_key = backup.path("written/keys/signing.pub");
        backup
            .run(&["verify", "--stream", "--level", "content", "--public-key", &public_key])
            .assert_ok();
    }
}
