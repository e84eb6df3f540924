//! Stands in for the supervisor of a member that has lost its data, for `node recover`.

use std::fs;
use std::path::Path;

use etcdr_repository::{Repository, SigningKey, StoreOptions};
use etcdr_schemas::recovery::LossDeclaration;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::process::CommandOutput;
use serde_json::json;

/// The copy of a signing key that has been rotated, if the host still trusts only that one.
pub(super) const STALE_SIGNING_KEY: &str = "stale.key";

/// Records that the first member of the backed-up cluster was alone, and has lost its data.
pub(super) fn declare_loss(backup: &BackupFixture) {
    let shown = backup.run(&["snapshot", "show", "latest", "--output", "json"]).json();
    let (manifest, member) = (&shown["manifest"], &shown["manifest"]["members"][0]);
    let mut record = json!({
        "format": 1, "cluster_id": manifest["cluster_id"], "member_id": member["id"],
        "members": [member], "why": "a test", "declared_at": "2026-01-01T00:00:00Z",
    });
    let loss: LossDeclaration = serde_json::from_value(record.clone()).unwrap();

    record["at"] = record["declared_at"].clone();
    record["disk"] = json!({"id": "", "file_system": 0});
    record["clean"] = json!(true);
    fs::create_dir_all(backup.path("node")).unwrap();
    fs::write(backup.path("node/member.json"), record.to_string()).unwrap();

    let keys = [STALE_SIGNING_KEY, "keys/signing.key"].map(|name| backup.path(name));
    let key = keys.iter().find_map(|path| SigningKey::read(Path::new(path)).ok());
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let location = backup.repository.parse().unwrap();
        let repository = Repository::open(&location, &StoreOptions::default()).await.unwrap();
        repository.declare_loss(&"default".parse().unwrap(), &loss, key.as_ref()).await.unwrap();
    });
}

/// Returns the ID of the snapshot in a printed plan.
pub(super) fn planned_snapshot(output: &CommandOutput) -> String {
    let text = output.stdout_text();
    text.lines().find_map(|line| line.strip_prefix("snapshot ")).unwrap().trim().to_owned()
}
