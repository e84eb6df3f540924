//! The state directory of an earlier build is still used, including its spool.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use etcdr_operations::state::StateFolder;
use etcdr_schemas::Revision;
use etcdr_tests::backup::{Backup, files_under};
use etcdr_tests::etcd::free_port;
use etcdr_tests::fleet::until;
use serde_json::json;

use super::{WITH_HOST_FILES, opened};
use crate::stream::streaming;

const NEWEST: &str = "20261226T012751Z-r00000000000000000025-560432d7";

/// Opens the fixture with its state directory in use, and returns the state of its repository.
fn opened_with_state() -> (Backup, StateFolder) {
    let place = opened(&WITH_HOST_FILES);
    let state_dir = PathBuf::from(place.path("written/state"));
    let config = json!({"agent": {"state_dir": state_dir}});
    fs::write(place.path("etcdr.yaml"), config.to_string()).unwrap();

    // State is filed under a hash of the URL, and the copy of the repository has another URL. The
    // rename fails if the hash is no longer computed as it was.
    let state_of = |url: &str| StateFolder::of(&state_dir, url, &BTreeMap::new());
    let original = state_of("file:///var/backups/etcd");
    let current = state_of(&place.repository);
    let directory = |state: &StateFolder| state.pin_file().parent().unwrap().to_owned();
    fs::rename(directory(&original), directory(&current)).unwrap();

    (place, current)
}

#[test]
fn every_state_file_is_read() {
    let (place, state) = opened_with_state();

    let pin = state.pin().unwrap().unwrap();
    let recipients = fs::read_to_string(place.path("written/keys/recipient.txt")).unwrap();
    assert_eq!(pin.recipients, [recipients.trim()]);

    let seen = state.seen().unwrap();
    assert_eq!(seen.newest[0].id.to_string(), NEWEST);
    assert_eq!(seen.held.first().unwrap().id.to_string(), WITH_HOST_FILES.held);
    assert_eq!(state.changes().unwrap()[0].last, Revision(24));

    let list = place.json(&["snapshot", "list"]);
    let snapshots = list["snapshots"].as_array().unwrap();
    let verified: Vec<_> = snapshots.iter().map(|row| row["verified"] == true).collect();
    assert_eq!(verified, [false, true, false], "{list:#}");
}

#[test]
fn the_loss_of_the_newest_snapshot_is_detected() {
    let (place, _) = opened_with_state();
    for key in place.objects().iter().filter(|key| key.contains(NEWEST)) {
        fs::remove_file(place.object(key)).unwrap();
    }

    place.run(&["verify", "latest", "--level", "manifest"]).ends_with(3).saying(NEWEST);
}

#[test]
fn spooled_changes_are_uploaded() {
    let (place, _) = opened_with_state();
    let last_archived = || place.json(&["stream", "status"])["parts"][0]["last"].clone();
    assert_eq!(last_archived(), 24);

    // No etcd is running, so the change can only come from the spool.
    let mut agent = streaming(&place, "cp1", &format!("http://127.0.0.1:{}", free_port()));
    agent.config["cluster"] = "prod".into();
    agent.config["agent"]["state_dir"] = place.path("written/state").into();
    agent.config["repository"]["signing_key"] = place.path("written/keys/signing.key").into();
    agent.write();
    agent.start(&place);

    let state_files = || files_under(Path::new(&place.path("written/state")));
    let spool_is_empty = || !state_files().iter().any(|name| name.contains("/stream/"));
    until("the spool is empty", spool_is_empty, || agent.said());
    assert_eq!(last_archived(), 25);
    let key = place.path("written/keys/signing.pub");
    place.run(&["verify", "--stream", "--level", "content", "--public-key", &key]).ok();
}
