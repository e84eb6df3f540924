//! What is archived between the snapshots, and is not encrypted to whom it should be.

use etcdr_repository::{Error, ListedSegment, Recipients, Repository, StoreFault};
use etcdr_schemas::ClusterName;

use super::survey::set;

/// Encrypted segments whose recipients are others, or are not named: those of earlier versions. A
/// segment whose head is damaged is among them.
pub(super) async fn due(
    repository: &Repository,
    cluster: &ClusterName,
    wanted: &Recipients,
) -> Result<Vec<ListedSegment>, Error> {
    let (wanted, mut due) = (set(wanted.texts()), Vec::new());
    for history in repository.histories(cluster).await? {
        for segment in repository.segments(cluster, history).await? {
            if !segment.is_encrypted() {
                continue;
            }
            match repository.segment_head(&segment).await {
                Ok(head) if set(&head.body.recipients) == wanted => {}
                // Packed, or too old, since the listing.
                Err(error) if error.store_fault() == Some(StoreFault::Missing) => {}
                Err(error) if error.store_fault().is_some() => return Err(error),
                _ => due.push(segment),
            }
        }
    }
    Ok(due)
}
