//! Records in the local state which snapshots this host has verified.
//!
//! Verification never writes to the repository. Without this record, a listing would show a
//! snapshot as unverified right after `verify` succeeded.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use etcdr_schemas::SnapshotId;
use etcdr_schemas::report::{Level, VerifyReport};
use etcdr_setup::settings::Settings;
use etcdr_setup::state;

/// The maximum number of snapshots in the record. The oldest ones are dropped first.
const MAX_RECORDED_SNAPSHOTS: usize = 2000;

/// Returns the snapshots that passed verification at level `object` or higher on this host. Returns
/// an empty set if the record cannot be read.
#[must_use]
pub fn verified_snapshots(settings: &Settings) -> BTreeSet<SnapshotId> {
    let read = results_file_path(settings).map(|path| state::read_json(&path)).transpose();
    let verified = read.unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot read earlier verification results");
        None
    });
    verified.flatten().unwrap_or_default()
}

/// Records the result of verifying a snapshot. A write error is only logged, because nothing
/// depends on the record.
pub fn remember(settings: &Settings, id: &SnapshotId, report: &VerifyReport) {
    let Some(path) = results_file_path(settings) else { return };

    let mut verified = verified_snapshots(settings);
    let changed = match report.ok {
        true if report.level < Level::Object => false,
        true => verified.insert(*id),
        false => verified.remove(id),
    };
    while verified.len() > MAX_RECORDED_SNAPSHOTS {
        verified.pop_first();
    }

    let written = if changed { state::write_json(&path, &verified) } else { io::Result::Ok(()) };
    if let Err(error) = written {
        tracing::debug!(%error, "cannot save the verification result");
    }
}

fn results_file_path(settings: &Settings) -> Option<PathBuf> {
    let state_dir = settings.state().ok().flatten()?;
    Some(state_dir.pin_file().with_file_name("verified.json"))
}
