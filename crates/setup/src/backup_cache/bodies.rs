//! Reads receive times and MVCC records from the bodies of segments and snapshots.

use std::collections::BTreeMap;
use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, OpenSegment, RandomImage};
use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::lineage::RecordSum;
use etcdr_restore_engine::mvcc::RowKey;
use etcdr_restore_engine::segment::{self, Decoder, ReceiveTime};
use etcdr_restore_engine::{Error as EngineError, buckets};
use etcdr_schemas::diagnose::take_wrapped_error;
use etcdr_schemas::lineage::RecordRange;
use etcdr_schemas::{Diagnose as _, ExitCode, Revision};
use tokio::task::spawn_blocking;

/// An MVCC record as etcd stores it: the revision key and the encoded key-value message.
pub type RawMvccRecord = (RowKey, Vec<u8>);

/// The first archived change after a point in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NextChange {
    /// The time at which the change was received.
    pub at: DateTime<Utc>,
    /// Whether the change was received late. If so, it may have been made before the point in time.
    pub late: bool,
}

/// The times at which the changes of one segment were received, in revision order.
#[derive(Debug, Default)]
pub struct ChangeReceiveTimes(Vec<ReceiveTime>);

impl ChangeReceiveTimes {
    /// Appends the times stored in a segment block.
    pub fn append_block(&mut self, block: &[u8]) -> Result<(), EngineError> {
        self.0.extend(segment::times(block)?);
        Ok(())
    }

    /// Returns the last revision received at or before `time`, or `None` if all of the segment's
    /// changes had been received by then.
    pub fn last_revision_at(&self, time: DateTime<Utc>) -> Option<Revision> {
        let millis = u64::try_from(time.timestamp_millis()).unwrap_or_default();
        let next = self.0.get(self.0.partition_point(|entry| entry.millis <= millis))?;
        Some(Revision(next.revision.0 - 1))
    }

    /// Returns the time at which `revision` was received.
    pub fn received_at(&self, revision: Revision) -> Option<DateTime<Utc>> {
        self.change_at_revision(revision).map(|change| change.at)
    }

    /// Returns the time at which `revision` was received, and whether it was received late.
    pub fn change_at_revision(&self, revision: Revision) -> Option<NextChange> {
        let next_index = self.0.partition_point(|entry| entry.revision <= revision);
        let entry = next_index.checked_sub(1).and_then(|index| self.0.get(index))?;
        let at = DateTime::from_timestamp_millis(i64::try_from(entry.millis).ok()?)?;
        Some(NextChange { at, late: entry.late })
    }
}

/// Reads the receive times of a segment. They are stored in the blocks after the MVCC records.
pub(super) async fn read_receive_times(
    key: String,
    segment: Arc<OpenSegment>,
) -> Result<ChangeReceiveTimes, RepositoryError> {
    let read = move || {
        let mut times = ChangeReceiveTimes::default();
        let mut block = Vec::new();
        for index in (0..segment.blocks()).rev() {
            segment.unpack(index, &mut block)?;
            if block.first() == Some(&b'R') {
                break;
            }
            times.append_block(&block).map_err(|error| to_repository_error(error, &key))?;
        }
        Ok(times)
    };
    run_blocking(read).await
}

/// Reads the MVCC records up to revision `up_to`, from the last block of a segment that has any.
pub(super) async fn read_last_mvcc_records(
    key: String,
    segment: Arc<OpenSegment>,
    up_to: Revision,
) -> Result<Vec<RawMvccRecord>, RepositoryError> {
    let read = move || {
        let mut block = Vec::new();
        let mut rows = Vec::new();
        for index in (0..segment.blocks()).rev() {
            segment.unpack(index, &mut block)?;
            let mut collect_row = |row_key: RowKey, message: &[u8]| {
                rows.extend((row_key.main <= up_to).then(|| (row_key, message.to_vec())));
                Ok(())
            };
            let decoded = Decoder::for_single_block().block(&block, &mut collect_row);
            decoded.map_err(|error| to_repository_error(error, &key))?;

            if !rows.is_empty() {
                break;
            }
        }
        Ok(rows)
    };
    run_blocking(read).await
}

/// Looks up `row_keys` in snapshot data, and returns a digest per revision. Corrupt snapshot data
/// is reported later, when a point in time is rebuilt from it.
pub(super) async fn digest_snapshot_records(
    key: String,
    image: RandomImage,
    row_keys: Vec<RowKey>,
) -> Result<Vec<RecordRange>, RepositoryError> {
    let read = move || -> Result<_, EngineError> {
        let db = Db::open(image)?;
        let Some(bucket) = db.bucket(buckets::KEY)? else { return Ok(Vec::new()) };

        let keys: Vec<_> = row_keys.iter().map(RowKey::encode).collect();
        let messages = db.get_each(&bucket, &keys, &|_, message| message.to_vec())?;
        Ok(digest_each_revision(row_keys.into_iter().zip(messages.iter().map(Option::as_deref))))
    };
    run_blocking(move || read().map_err(|error| to_repository_error(error, &key))).await
}

/// Returns one range for each revision in `rows`. A record without a message counts as absent.
pub fn digest_each_revision<'a>(
    rows: impl IntoIterator<Item = (RowKey, Option<&'a [u8]>)>,
) -> Vec<RecordRange> {
    let mut sums = BTreeMap::<Revision, RecordSum>::new();
    for (row_key, message) in rows {
        let sum = sums.entry(row_key.main).or_default();
        if let Some(message) = message {
            sum.add(row_key, message);
        }
    }
    sums.into_iter().map(|(revision, sum)| sum.to_range(revision, revision, true)).collect()
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RepositoryError> + Send + 'static,
) -> Result<T, RepositoryError> {
    let result = spawn_blocking(work).await;
    result.map_err(|error| RepositoryError::Worker(error.to_string()))?
}

/// Converts an engine error for the object `key`. If the engine error wraps a repository error,
/// returns that original error.
fn to_repository_error(error: EngineError, key: &str) -> RepositoryError {
    let is_corrupt = error.exit_code() == ExitCode::Damaged;
    let reason = error.to_string();
    let original = match error {
        EngineError::Source { source } | EngineError::Read { source, .. } => {
            take_wrapped_error(source).ok()
        }
        _ => None,
    };

    match original {
        Some(error) => error,
        None if is_corrupt => {
            RepositoryError::Damaged { key: key.to_owned(), reason, truncated: false }
        }
        None => RepositoryError::Worker(reason),
    }
}
