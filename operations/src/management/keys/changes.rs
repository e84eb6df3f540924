//! Finds the segments of the change archive that need to be re-encrypted.

use etcdr_repository::{Error, ListedSegment, Recipients, Repository, StoreFault};
use etcdr_schemas::ClusterName;

use super::survey::recipient_set;

/// Returns the encrypted segments whose recipients differ from `wanted`. This includes segments
/// with a corrupt header, and segments from earlier versions that do not record their recipients.
pub(super) async fn segments_to_rotate(
    repository: &Repository,
    cluster: &ClusterName,
    wanted: &Recipients,
) -> Result<Vec<ListedSegment>, Error> {
    let wanted = recipient_set(wanted.texts());
    let mut due = Vec::new();
    for history in repository.histories(cluster).await? {
        for segment in repository.segments(cluster, history).await? {
            if !segment.is_encrypted() {
                continue;
            }
            match repository.segment_head(&segment).await {
                Ok(head) if recipient_set(&head.body.recipients) == wanted => {}
                // The segment was merged or has expired since the listing.
                Err(error) if error.store_fault() == Some(StoreFault::Missing) => {}
                Err(error) if error.store_fault().is_some() => return Err(error),
                _ => due.push(segment),
            }
        }
    }
    Ok(due)
}
