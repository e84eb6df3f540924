//! Reports that a prune frees no space in a bucket that keeps deleted objects.

use etcdr_repository::Repository;
use etcdr_schemas::report::PruneReport;
use etcdr_schemas::{Notice, NoticeKind};

const VERSIONS_KEPT_NOTE: &str = "a prune frees no space in a bucket with versioning or soft \
    delete, whatever the grace period. The bucket stores deleted objects until its own rules \
    expire them: see docs/how-to/save-to-s3.md#5-protect-against-stolen-credentials";

/// Returns a note if `report` counts deleted data that the storage backend continues to store.
pub(super) async fn note(repository: &Repository, report: &PruneReport) -> Option<Notice> {
    let totals = &report.totals;
    let segments = report.stream.as_ref().map_or(0, |archive| archive.deleted);
    if [totals.deleted, totals.swept, totals.waiting, segments] == [0; 4] {
        return None;
    }

    let newest = report.snapshots.first().map(|snapshot| &snapshot.id);
    let is_kept = repository.keeps_old_versions(&report.cluster, newest).await;
    is_kept.then(|| NoticeKind::PruneVersionsKept.with(VERSIONS_KEPT_NOTE))
}
