//! Finds the snapshot that was named, and says what a person must know of how it was found: that
//! newer ones were passed over, or are gone.

use etcdr_operations::trust::memory::{Memory, Missing};
use etcdr_repository::{Repository, SnapshotName};
use etcdr_schemas::{ExitCode, Notice, SnapshotId};

use crate::failure::Result;
use crate::options::Global;
use crate::{context, name_cache, output};

/// A snapshot that was found.
pub(crate) struct ResolvedSnapshot {
    /// Which.
    pub(crate) id: SnapshotId,
    /// What needs a look; it was said already.
    pub(crate) warnings: Vec<Notice>,
}

impl ResolvedSnapshot {
    /// The exit code of a command that has done its work.
    pub(crate) fn code(&self) -> ExitCode {
        if self.warnings.is_empty() { ExitCode::Done } else { ExitCode::Warnings }
    }
}

/// Finds a snapshot, and says what needs a look.
pub(crate) async fn find(
    global: &Global,
    repository: &Repository,
    name: &SnapshotName,
) -> Result<ResolvedSnapshot> {
    let (cluster, now) = (&global.cluster, context::now());
    let listing = repository.list(cluster).await?;
    name_cache::note_snapshots(global, listing.ids.clone());
    let memory = Memory::of(&global.settings);

    let resolved = repository.resolve_in(cluster, &listing, name, now).await;
    let missing = memory.missing(repository, cluster, &listing, now).await?;
    let mut warnings: Vec<_> = missing.iter().map(Missing::notice).collect();
    if let Ok(resolved) = &resolved {
        warnings.extend(resolved.notice());
    }
    warnings.iter().for_each(output::notice);
    let id = resolved?.id;
    if let Ok(loaded) = repository.manifest(cluster, &id).await {
        memory.note([&loaded], now);
    }
    Ok(ResolvedSnapshot { id, warnings })
}
