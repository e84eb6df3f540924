//! Compares the revision of a restored cluster with the revision of the data that it replaces.

use etcdr_restore_engine::plan::Bump;
use etcdr_schemas::{Notice, NoticeKind, Revision};

/// Returns a warning if an explicit `bump` does not raise the `source` revision above `reached`,
/// the highest revision of the replaced data directories.
#[must_use]
pub fn low_revision_warning(
    bump: Bump,
    source: Revision,
    reached: Option<Revision>,
) -> Option<Notice> {
    let start = match bump {
        Bump::Auto { .. } => return None,
        Bump::By(amount) => source.0.saturating_add(amount),
        Bump::None => source.0,
    };
    let reached = reached.filter(|reached| reached.0 >= start)?;

    Some(NoticeKind::RestoreRevisionBelowReplaced.with(format!(
        "The replaced data directory was at revision {reached}, but the new cluster starts at \
         {start}, so clients that are not restarted will silently miss updates. To start the new \
         cluster at a higher revision, omit --bump-revision."
    )))
}
