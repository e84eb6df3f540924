//! Chooses the disk for the databases that the checks of a recovery build.

use std::path::{Path, PathBuf};

use super::facts::HostFacts;
use crate::recover::context::Context;

/// The room for what a WAL or the archived changes add to a small database.
const MIN_ROOM_BYTES: u64 = 1 << 20;

/// Returns the data directory if only its disk has room, and `None` for the temporary directory.
pub(super) fn find_spare_dir(context: &Context<'_>, facts: &HostFacts) -> Option<PathBuf> {
    if !has_ample_room(context, facts, None)
        && has_ample_room(context, facts, Some(&facts.data_dir))
    {
        return Some(facts.data_dir.clone());
    }
    None
}

/// Returns `true` if temporary files `near` a directory can hold a base and the replayed database.
pub(crate) fn has_ample_room(
    context: &Context<'_>,
    facts: &HostFacts,
    near: Option<&Path>,
) -> bool {
    let mut largest_bytes = 0;
    for data in facts.database.iter().chain(&facts.requested_database) {
        if let Ok(metadata) = data.path.metadata() {
            largest_bytes = metadata.len().max(largest_bytes);
        }
    }
    if let Some(manifest) = &facts.backups.snapshot_manifest {
        largest_bytes = manifest.db_size.max(largest_bytes);
    }

    let needed_bytes = largest_bytes.saturating_mul(2).max(MIN_ROOM_BYTES);
    let Ok(file) = (context.new_file)(near) else { return false };
    file.require_room(needed_bytes).is_ok()
}
