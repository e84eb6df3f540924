//! Evaluates an attempt to save a snapshot.

use etcdr_repository::Repository;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::{Diagnose as _, Notice, NoticeKind};

use crate::Error;

/// Returns whether another attempt could succeed without creating a duplicate snapshot.
#[must_use]
pub fn may_retry(error: &Error) -> bool {
    !error.is_permanent() && !matches!(error, Error::CommitUnsure { .. })
}

/// Returns a warning for an unsigned snapshot if the previous snapshot is signed.
///
/// Returns `None` if the repository cannot be listed.
pub async fn unsigned_warning(repository: &Repository, manifest: &Manifest) -> Option<Notice> {
    let listing = repository.list(&manifest.cluster).await.ok()?;
    let previous = listing.ids.iter().filter(|id| **id < manifest.id).max()?;
    listing.shown.get(previous)?.signature.as_ref()?;

    Some(NoticeKind::SnapshotUnsigned.with(
        "this snapshot is unsigned but the previous one is signed, so hosts that verify signatures \
         will reject it. Pass --signing-key FILE, or have an agent take the snapshot with --agent",
    ))
}
