//! What is read out of images and segments: when changes were received, and some of their rows.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, OpenSegment, RandomImage};
use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::mvcc::RowKey;
use etcdr_restore_engine::segment::{self, Decoder, Received};
use etcdr_restore_engine::{Error as EngineError, buckets};
use etcdr_schemas::diagnose::uncarry;
use etcdr_schemas::{Diagnose as _, ExitCode, Revision};
use tokio::task::spawn_blocking;

/// A row, as etcd stores it.
pub(crate) type Row = (RowKey, Vec<u8>);

/// The change after a moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NextChange {
    /// When it was received.
    pub at: DateTime<Utc>,
    /// Whether that was late: it may have been made before the moment.
    pub late: bool,
}

/// The times of one segment, in order.
#[derive(Debug, Default)]
pub(crate) struct Times(Vec<Received>);

impl Times {
    /// Adds those of a block.
    pub(crate) fn read(&mut self, block: &[u8]) -> Result<(), EngineError> {
        self.0.extend(segment::times(block)?);
        Ok(())
    }

    /// The last revision that was there at a time; `None` where all were.
    pub(crate) fn until(&self, time: DateTime<Utc>) -> Option<Revision> {
        let millis = u64::try_from(time.timestamp_millis()).unwrap_or_default();
        let next = self.0.get(self.0.partition_point(|one| one.millis <= millis))?;
        Some(Revision(next.revision.0 - 1))
    }

    /// When a revision was received.
    pub(crate) fn at(&self, revision: Revision) -> Option<DateTime<Utc>> {
        self.change(revision).map(|change| change.at)
    }

    /// The same, and whether that was late.
    pub(crate) fn change(&self, revision: Revision) -> Option<NextChange> {
        let after = self.0.partition_point(|one| one.revision <= revision);
        let one = after.checked_sub(1).and_then(|at| self.0.get(at))?;
        let at = DateTime::from_timestamp_millis(i64::try_from(one.millis).ok()?)?;
        Some(NextChange { at, late: one.late })
    }
}

/// Reads the times of a segment, which come after its rows.
pub(super) async fn times(
    key: String,
    segment: Arc<OpenSegment>,
) -> Result<Times, RepositoryError> {
    let read = move || {
        let (mut times, mut block) = (Times::default(), Vec::new());
        for number in (0..segment.blocks()).rev() {
            segment.unpack(number, &mut block)?;
            if block.first() == Some(&b'R') {
                break;
            }
            times.read(&block).map_err(|error| of_engine(error, &key))?;
        }
        Ok(times)
    };
    blocking(read).await
}

/// Reads the rows of the last block of a segment that has any up to a revision.
pub(super) async fn last_rows(
    key: String,
    segment: Arc<OpenSegment>,
    up_to: Revision,
) -> Result<Vec<Row>, RepositoryError> {
    let read = move || {
        let (mut block, mut rows) = (Vec::new(), Vec::new());
        for number in (0..segment.blocks()).rev() {
            segment.unpack(number, &mut block)?;
            let mut take = |at: RowKey, message: &[u8]| {
                rows.extend((at.main <= up_to).then(|| (at, message.to_vec())));
                Ok(())
            };
            let decoded = Decoder::of_one_block().block(&block, &mut take);
            decoded.map_err(|error| of_engine(error, &key))?;
            if !rows.is_empty() {
                break;
            }
        }
        Ok(rows)
    };
    blocking(read).await
}

/// Whether an image has rows, as [`super::KnownCluster::shares_rows`] says. That it is damaged is
/// told when a moment is built from it.
pub(super) async fn share(
    key: String,
    image: RandomImage,
    rows: Vec<Row>,
    compacted: Revision,
) -> Result<Option<bool>, RepositoryError> {
    let compare = move || {
        let compared = compare(&rows, image, compacted);
        compared.map_err(|error| of_engine(error, &key))
    };
    blocking(compare).await
}

fn compare(
    rows: &[Row],
    image: RandomImage,
    compacted: Revision,
) -> Result<Option<bool>, EngineError> {
    let db = Db::open(image)?;
    let Some(bucket) = db.bucket(buckets::KEY)? else { return Ok(None) };
    let mut common = None;
    for (at, message) in rows {
        match db.get(&bucket, &at.encode())? {
            Some(there) if there == *message => common = Some(true),
            None if at.main <= compacted => {}
            _ => return Ok(Some(false)),
        }
    }
    Ok(common)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RepositoryError> + Send + 'static,
) -> Result<T, RepositoryError> {
    let done = spawn_blocking(work).await;
    done.map_err(|error| RepositoryError::Worker(error.to_string()))?
}

/// What the engine says of an object. An error of the repository comes out of it as it went in.
fn of_engine(error: EngineError, key: &str) -> RepositoryError {
    let (is_damage, reason) = (error.exit_code() == ExitCode::Damaged, error.to_string());
    let carried = match error {
        EngineError::Source { source } | EngineError::Read { source, .. } => uncarry(source).ok(),
        _ => None,
    };
    match carried {
        Some(error) => error,
        None if is_damage => {
            RepositoryError::Damaged { key: key.to_owned(), reason, truncated: false }
        }
        None => RepositoryError::Worker(reason),
    }
}
