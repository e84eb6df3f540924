//! Verifies the bodies of segments, several at a time and within a fixed amount of memory.

use etcdr_repository::{
    Error as RepositoryError, ListedSegment, OpenSegment, Repository, StoreFault, Work,
};
use etcdr_restore_engine::segment::Decoder;
use etcdr_schemas::report::{Finding, Level};
use etcdr_schemas::stream::SegmentHeader;
use etcdr_setup::backup_cache::{is_corruption, is_unavailable};
use futures_util::StreamExt as _;
use tokio::task::spawn_blocking;

use super::{DAMAGED, UNCHECKED};
use crate::Error;
use crate::archive::reading::finder::Finder;

/// The maximum number of segments that are decoded at once. Each needs a block of 4 MiB.
const MAX_CONCURRENT_DECODERS: usize = 16;

/// The result of verifying one segment.
#[derive(Debug)]
pub enum SegmentOutcome {
    /// No defect was found.
    Valid,
    /// The segment is damaged, or cannot be read at present.
    Failed(Finding),
    /// An agent has merged the segment since it was listed, or a prune has deleted it.
    Gone,
}

/// Returns the first of `segments` that may be verified together, within `max_bytes` in total.
pub fn take_batch<'a>(
    repository: &Repository,
    segments: impl Iterator<Item = &'a ListedSegment>,
    max_bytes: u64,
) -> Vec<&'a ListedSegment> {
    let overlap = repository.overlap(Work::Request);
    let mut batch = Vec::new();
    let mut bytes = 0_u64;
    for segment in segments.take(overlap.max_jobs()) {
        bytes = bytes.saturating_add(segment.size);
        if bytes > max_bytes {
            break;
        }
        batch.push(segment);
    }
    batch.truncate(overlap.count_fitting(batch.iter().map(|segment| segment.size)));
    batch
}

/// Verifies a batch from [`take_batch`], and returns a result for each segment. A result is an
/// error if the storage backend fails or no decryption key matches.
pub async fn verify_batch(
    finder: &Finder<'_>,
    batch: &[&ListedSegment],
    level: Level,
) -> Vec<Result<SegmentOutcome, Error>> {
    let mut overlap = finder.repository.overlap(Work::Request);
    if level > Level::Object {
        overlap = overlap.at_most(MAX_CONCURRENT_DECODERS);
    }
    overlap.run(batch.iter().map(|segment| verify_segment(finder, segment, level))).collect().await
}

async fn verify_segment(
    finder: &Finder<'_>,
    segment: &ListedSegment,
    level: Level,
) -> Result<SegmentOutcome, Error> {
    let Finder { repository, identities, .. } = *finder;
    let read = match level {
        Level::Manifest => Ok(None),
        Level::Object => repository.check_segment(segment).await.map(|()| None),
        _ => match repository.open_segment(segment, identities).await {
            Ok((header, opened)) => {
                spawn_blocking(move || find_record_defect(&header, opened)).await?
            }
            Err(error) => Err(error),
        },
    };

    Ok(match read {
        Ok(None) => SegmentOutcome::Valid,
        Ok(Some(defect)) => SegmentOutcome::Failed(DAMAGED.at(segment.key(), defect)),
        Err(error) if error.store_fault() == Some(StoreFault::Missing) => SegmentOutcome::Gone,
        Err(error) if is_unavailable(&error) => {
            SegmentOutcome::Failed(UNCHECKED.at(segment.key(), error.to_string()))
        }
        Err(error) if is_corruption(&error) => {
            SegmentOutcome::Failed(DAMAGED.at(segment.key(), error.to_string()))
        }
        Err(error) => return Err(error.into()),
    })
}

/// Decodes the records of a segment, and describes how they differ from its header, if they do.
fn find_record_defect(
    header: &SegmentHeader,
    mut opened: OpenSegment,
) -> Result<Option<String>, RepositoryError> {
    let mut decoder = Decoder::default();
    let mut block = Vec::new();
    while opened.next_block(&mut block)? {
        if let Err(error) = decoder.block(&block, &mut |_, _| Ok(())) {
            return Ok(Some(error.to_string()));
        }
    }

    let (last, rows, sum) = decoder.finish();
    let matches_header =
        (last, rows, Some(sum)) == (Some(header.last), header.rows, header.plain_sum());
    Ok((!matches_header).then(|| "the records of the segment do not match its header".to_owned()))
}
