//! Chooses the disk for the databases that the checks of a recovery build.

use std::path::{Path, PathBuf};

use super::facts::RecoveryFacts;
use crate::recover::context::Context;

/// The room for what a WAL or the archived changes add to a small database.
const MIN_ROOM_BYTES: u64 = 1 << 20;

/// Returns the data directory if only its disk has room, and `None` for the temporary directory.
pub(super) fn find_spare_dir(context: &Context<'_>, facts: &RecoveryFacts) -> Option<PathBuf> {
    let has_room = |near| has_ample_room(context, facts, near);
    (!has_room(None) && has_room(Some(&facts.data_dir))).then(|| facts.data_dir.clone())
}

/// Returns `true` if temporary files `near` a directory can hold a base and the replayed database.
pub(crate) fn has_ample_room(
    context: &Context<'_>,
    facts: &RecoveryFacts,
    near: Option<&Path>,
) -> bool {
    let files = facts.database.iter().chain(&facts.requested_database);
    let on_disk = files.flat_map(|data| data.path.metadata()).map(|file| file.len());
    let saved = facts.backups.snapshot_manifest.as_ref().map(|manifest| manifest.db_size);
    let bytes = on_disk.chain(saved).max().unwrap_or_default().saturating_mul(2);
    (context.new_file)(near).is_ok_and(|file| file.require_room(bytes.max(MIN_ROOM_BYTES)).is_ok())
}
