//! What this machine has verified, so that a list does not call unverified what `verify` has just
//! called good. The repository is only read by a verification: it learns nothing of this.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;

use etcdr_schemas::SnapshotId;
use etcdr_schemas::report::{Level, VerifyReport};

use crate::setup::settings::Settings;
use crate::setup::state;

/// Most snapshots that are remembered; the oldest go first.
const MOST: usize = 2000;

/// The snapshots that this machine has found good at level `object` or deeper. What cannot be read
/// is not known.
#[must_use]
pub fn found_good(settings: &Settings) -> BTreeSet<SnapshotId> {
    let read = file(settings).map(|file| state::read(&file)).transpose();
    let found = read.unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot read earlier verification results");
        None
    });
    found.flatten().unwrap_or_default()
}

/// Remembers what a verification found of a snapshot. Nothing depends on it: what cannot be written
/// is forgotten.
pub fn remember(settings: &Settings, id: &SnapshotId, report: &VerifyReport) {
    let Some(file) = file(settings) else { return };
    let mut good = found_good(settings);
    let changed = match report.ok {
        true if report.level < Level::Object => false,
        true => good.insert(*id),
        false => good.remove(id),
    };
    while good.len() > MOST {
        good.pop_first();
    }
    let written = if changed { state::write(&file, &good) } else { io::Result::Ok(()) };
    if let Err(error) = written {
        tracing::debug!(%error, "cannot save the verification result");
    }
}

fn file(settings: &Settings) -> Option<PathBuf> {
    let folder = settings.state().ok().flatten()?;
    Some(folder.pin_file().with_file_name("verified.json"))
}
