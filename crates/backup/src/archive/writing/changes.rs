//! Reads changes from an etcd watch, and buffers them as the MVCC records that etcd stores.

use std::future::{Future, pending};
use std::time::Duration;

use bytes::Bytes;
use chrono::{DateTime, TimeDelta, Utc};
use etcdr_node::{Change, Watch, WatchEvent};
use etcdr_repository::{PackedBlocks, Recipients, SealedSegment, SigningKey};
use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_restore_engine::segment::{EncodedSegment, Encoder, ReceiveTime, deletion};
use etcdr_schemas::Revision;
use etcdr_schemas::stream::{RowSum, SegmentHeader};
use etcdr_setup::Clock;
use tokio::task::spawn_blocking;
use tokio::time::{Interval, interval};

use super::placement::RevisionSums;
use crate::Error;
use crate::archive::reading::joins::add_record;

/// The memory that a buffered record uses in addition to its message. The record is copied while
/// its segment is built.
const RECORD_OVERHEAD_BYTES: usize = 2 * size_of::<ReceivedMvccRecord>();
/// The maximum number of changes that are accepted from one response. The key index of their
/// segment takes about 240 bytes for each, and a witness builds a second one.
const MAX_RESPONSE_CHANGES: usize = 400_000;
/// The minimum time between two entries in a segment's table of receive times.
const RECEIVE_TIME_RESOLUTION_MILLIS: u64 = 10;
/// Buffered changes are written early once they exceed `stream.memory` divided by this value.
const EARLY_FLUSH_MEMORY_DIVISOR: u64 = 8;
/// The interval at which a reader checks the clock to detect that it was suspended.
const SUSPEND_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A longer gap between heartbeats means that the host was suspended. The reader then receives
/// changes later than they were made.
const HOST_SUSPEND_THRESHOLD: TimeDelta = TimeDelta::seconds(5);

/// An MVCC record received from a watch.
#[derive(Debug, Clone)]
pub(super) struct ReceivedMvccRecord {
    /// The revision, sub revision and tombstone flag of the record.
    pub key: RowKey,
    /// The encoded `KeyValue`, as etcd stores it.
    encoded_key_value: Bytes,
    /// The time at which the record was received, in Unix milliseconds.
    received_at_millis: u64,
    is_late: bool,
}

impl ReceivedMvccRecord {
    /// Returns the time at which the record was received.
    pub(super) fn received_at(&self) -> DateTime<Utc> {
        let millis = i64::try_from(self.received_at_millis).unwrap_or_default();
        DateTime::from_timestamp_millis(millis).unwrap_or_default()
    }

    /// Returns `true` if the record arrived while the watch was catching up. Its receive time is
    /// then only an upper bound for the time of the change.
    pub(super) const fn is_late(&self) -> bool {
        self.is_late
    }

    /// Returns the ID of the lease attached to a put, or `None` for a deletion or a put without a
    /// lease.
    pub(super) fn lease_id(&self) -> Option<i64> {
        let lease = KeyValue::parse(&self.encoded_key_value)?.lease;
        (!self.key.tombstone && lease != 0).then_some(lease)
    }
}

/// An ordered buffer of MVCC records that contains only complete revisions.
#[derive(Debug, Default, Clone)]
pub(super) struct MvccRecordBuffer {
    records: Vec<ReceivedMvccRecord>,
    memory_bytes: usize,
}

impl MvccRecordBuffer {
    /// Appends the changes of one watch response. Changes up to revision `caught_up` predate the
    /// watch and are marked as late.
    ///
    /// etcd does not send sub revisions, so they are derived from the order of the changes.
    ///
    /// # Errors
    /// Fails if a change is not a valid `KeyValue` message. The buffer is then left unchanged.
    fn append_watch_changes(
        &mut self,
        changes: impl IntoIterator<Item = Change>,
        now: DateTime<Utc>,
        caught_up: Revision,
    ) -> Result<(), EngineError> {
        let received_at_millis = u64::try_from(now.timestamp_millis()).unwrap_or_default();
        let original_len = self.records.len();
        let original_bytes = self.memory_bytes;

        for Change { deletes, message } in changes {
            let Some(row) = KeyValue::parse(&message) else {
                // The remaining records get stored, so they must not end within a revision.
                self.records.truncate(original_len);
                self.memory_bytes = original_bytes;
                return Err(EngineError::Stream {
                    problem: "etcd sent a change that is not a valid KeyValue message",
                });
            };

            let previous = self.records.last().filter(|last| last.key.main == row.mod_revision);
            let sub = previous.map_or(0, |last| last.key.sub + 1);
            let key = RowKey { main: row.mod_revision, sub, tombstone: deletes };
            let is_late = key.main <= caught_up;
            let message = if deletes { key_only(&message, row.key) } else { message.clone() };
            self.push(ReceivedMvccRecord {
                key,
                encoded_key_value: message,
                received_at_millis,
                is_late,
            });
        }
        Ok(())
    }

    /// Returns the number of `changes` that form whole revisions and fit into the buffer without
    /// exceeding `max_bytes` or [`MAX_RESPONSE_CHANGES`], or `None` if all of them fit.
    fn count_fitting(
        &self,
        changes: impl Iterator<Item = Change>,
        max_bytes: u64,
    ) -> Option<usize> {
        let mut bytes = self.memory_bytes;
        let mut revision = None;
        let mut revision_start = 0;
        for (index, change) in changes.enumerate() {
            let own = KeyValue::parse(&change.message).map(|row| row.mod_revision);
            if own.is_some() && own != revision {
                revision = own;
                revision_start = index;
            }
            bytes += change.message.len() + RECORD_OVERHEAD_BYTES;
            if bytes as u64 > max_bytes || index >= MAX_RESPONSE_CHANGES {
                return Some(revision_start);
            }
        }
        None
    }

    fn push(&mut self, row: ReceivedMvccRecord) {
        self.memory_bytes += row.encoded_key_value.len() + RECORD_OVERHEAD_BYTES;
        self.records.push(row);
    }

    /// Appends the records of `later`, which must follow the records in this buffer.
    pub(super) fn append(&mut self, later: Self) {
        if self.records.is_empty() {
            *self = later;
        } else {
            later.records.into_iter().for_each(|row| self.push(row));
        }
    }

    /// Returns the memory that the records use, in bytes.
    pub(super) const fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    pub(super) fn as_slice(&self) -> &[ReceivedMvccRecord] {
        &self.records
    }

    pub(super) fn first_revision(&self) -> Option<Revision> {
        self.records.first().map(|row| row.key.main)
    }

    pub(super) fn last_revision(&self) -> Option<Revision> {
        self.records.last().map(|row| row.key.main)
    }

    /// Returns the revision at which the records reach `max_bytes` in total, or the last revision
    /// if they are smaller.
    pub(super) fn last_revision_within(&self, max_bytes: usize) -> Option<Revision> {
        let mut bytes = 0;
        let reached = self.records.iter().find(|row| {
            bytes += row.encoded_key_value.len() + RECORD_OVERHEAD_BYTES;
            bytes >= max_bytes
        });
        reached.map(|row| row.key.main).or(self.last_revision())
    }

    /// Removes and returns the records up to and including revision `last`.
    pub(super) fn take_until(&mut self, last: Revision) -> Self {
        let count = self.records.partition_point(|row| row.key.main <= last);
        if count == self.records.len() {
            // This also frees the capacity that a large revision has needed.
            return std::mem::take(self);
        }
        let mut taken = Self::default();
        self.records.drain(..count).for_each(|row| taken.push(row));
        self.memory_bytes -= taken.memory_bytes;
        taken
    }

    /// Returns a copy of the records after `revision`.
    pub(super) fn clone_after(&self, revision: Revision) -> Self {
        let mut copy = Self::default();
        let rows = self.records.iter().filter(|row| row.key.main > revision);
        rows.for_each(|row| copy.push(row.clone()));
        copy
    }

    /// Returns a copy of the records up to and including revision `last`. The messages are shared
    /// rather than copied.
    pub(super) fn clone_until(&self, last: Revision) -> Self {
        let rows = self.records.iter().take_while(|row| row.key.main <= last);
        let mut copy = Self::default();
        rows.for_each(|row| copy.push(row.clone()));
        copy
    }

    /// Returns the checksum of the records up to each revision.
    pub(super) fn revision_sums(&self) -> RevisionSums {
        let mut sums = RevisionSums::new();
        let mut sum = RowSum::default();
        for row in &self.records {
            sum = add_record(sum, row.key, &row.encoded_key_value);
            sums.pop_if(|(revision, _)| *revision == row.key.main);
            sums.push((row.key.main, sum));
        }
        sums
    }

    /// Returns each revision with the CRC-32C of its own records.
    pub(super) fn checksum_of_each_revision(&self) -> impl Iterator<Item = (Revision, u32)> {
        let add = |sum, row: &ReceivedMvccRecord| add_record(sum, row.key, &row.encoded_key_value);
        let revisions = self.records.chunk_by(|left, right| left.key.main == right.key.main);
        revisions.filter_map(move |rows| {
            Some((rows.first()?.key.main, rows.iter().fold(RowSum::default(), add).crc32c))
        })
    }

    /// Computes the checksum that a segment with these records would have.
    ///
    /// The work runs on a blocking thread so that the watch can still be read, because etcd makes
    /// watchers that fall behind wait for a long time.
    ///
    /// # Errors
    /// Fails if a record is missing.
    pub(super) async fn checksum(self) -> Result<RowSum, Error> {
        Ok(spawn_blocking(move || self.encode("", &mut |_| Ok(()))).await??.sum)
    }

    /// Encodes, compresses and encrypts the records as a segment. Fills in the fields of `header`
    /// that describe the records.
    ///
    /// # Errors
    /// Fails if a record is missing, or if the recipients or the signing key are unusable.
    pub(super) async fn into_segment(
        self,
        header: SegmentHeader,
        metadata: String,
        recipients: Option<Recipients>,
        key: Option<&SigningKey>,
    ) -> Result<SealedSegment, Error> {
        let from = self.records.first().map(ReceivedMvccRecord::received_at).unwrap_or_default();
        let to = self.records.last().map(ReceivedMvccRecord::received_at).unwrap_or_default();
        let first = self.first_revision();
        let last = self.last_revision();
        let late = self.records.iter().all(ReceivedMvccRecord::is_late);

        let compress = move || {
            let mut packed = PackedBlocks::new()?;
            let encoded = self.encode(&metadata, &mut |block| Ok(packed.push(block)?))?;
            Ok::<_, Error>((encoded, packed))
        };
        let (encoded, packed) = spawn_blocking(compress).await??;

        let header = SegmentHeader {
            first: first.unwrap_or(header.first),
            last: last.unwrap_or(header.last),
            rows: encoded.rows,
            sum: encoded.sum.into(),
            from,
            to,
            late,
            ..header
        };
        Ok(SealedSegment::seal(header, packed, recipients, key).await?)
    }

    /// Encodes the records, and passes each block to `write_block` as soon as it is full, so that
    /// the blocks are not all in memory at once.
    fn encode(
        &self,
        metadata: &str,
        write_block: &mut dyn FnMut(&[u8]) -> Result<(), Error>,
    ) -> Result<EncodedSegment, Error> {
        let mut encoder = Encoder::default();
        let mut times = Vec::<ReceiveTime>::new();
        for row in &self.records {
            encoder.row(row.key, &row.encoded_key_value)?;
            encoder.full_blocks().try_for_each(|block| write_block(&block))?;

            let revision = row.key.main;
            let millis = row.received_at_millis;
            let needs_entry = times.last().is_none_or(|previous| {
                previous.revision < revision
                    && millis >= previous.millis.saturating_add(RECEIVE_TIME_RESOLUTION_MILLIS)
            });
            if needs_entry {
                times.push(ReceiveTime { revision, millis, late: row.is_late });
            }
        }

        let mut encoded = encoder.finish(&times, metadata.as_bytes());
        encoded.blocks.drain(..).try_for_each(|block| write_block(&block))?;
        Ok(encoded)
    }
}

/// Returns the message of a deletion as etcd stores it, which has only the key. etcd sends the key
/// first, so the message normally needs no allocation of its own.
fn key_only(message: &Bytes, key: &[u8]) -> Bytes {
    let stored = deletion(key);
    if message.starts_with(&stored) { message.slice(..stored.len()) } else { stored.into() }
}

/// The state of the batch of changes that a reader is collecting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChangeBatchStatus {
    /// The batch is still collecting changes.
    Collecting,
    /// The batch must be written now.
    ReadyToWrite,
}

/// Reads an etcd watch into a buffer while other work runs, so that etcd never waits for the agent.
pub(super) struct WatchReader<'a> {
    /// The watch, or `None` once it has failed. The records that were already read remain buffered.
    watch: Option<Watch>,
    /// A watch failure that [`WatchReader::read_during_deferring_error`] saved for the next read.
    deferred_error: Option<Error>,
    clock: &'a Clock,
    /// The maximum size of the buffered records.
    max_buffered_bytes: u64,
    /// The revision before the first one that this reader provides.
    pub(super) start_after: Revision,
    /// The cluster's revision when the watch was created. Changes up to this revision are late.
    revision_at_creation: Revision,
    /// The last revision that has been received.
    last_received_revision: Revision,
    records: MvccRecordBuffer,
    suspend_check_timer: Interval,
    /// The time of the last heartbeat or received change.
    last_awake_at: DateTime<Utc>,
    /// The time at which the reader resumed after a suspension, until it has caught up.
    resumed_at: Option<DateTime<Utc>>,
}

impl<'a> WatchReader<'a> {
    pub(super) fn new(
        watch: Watch,
        start_after: Revision,
        clock: &'a Clock,
        max_buffered_bytes: u64,
    ) -> Self {
        Self {
            watch: Some(watch),
            deferred_error: None,
            clock,
            max_buffered_bytes,
            start_after,
            revision_at_creation: Revision(0),
            last_received_revision: start_after,
            records: MvccRecordBuffer::default(),
            suspend_check_timer: interval(SUSPEND_CHECK_INTERVAL),
            last_awake_at: clock(),
            resumed_at: None,
        }
    }

    /// Records a heartbeat, detects whether the reader was suspended since the previous one, and
    /// returns the current time.
    fn detect_suspension(&mut self) -> DateTime<Utc> {
        let now = (self.clock)();
        if now - self.last_awake_at > HOST_SUSPEND_THRESHOLD {
            self.resumed_at = Some(now);
        }
        self.last_awake_at = now;
        now
    }

    /// Reads the watch until `work` completes, and returns the output of `work`.
    ///
    /// # Errors
    /// Returns [`Error::NoBase`] if the changes exceed the memory limit or etcd has compacted them.
    /// Also fails if the watch fails.
    pub(super) async fn read_during<T>(
        &mut self,
        work: impl Future<Output = T>,
    ) -> Result<T, Error> {
        tokio::pin!(work);
        loop {
            tokio::select! {
                output = &mut work => return Ok(output),
                result = self.read_next() => result?,
            }
        }
    }

    /// Like [`WatchReader::read_during`], but `work` continues if the watch fails, and the next
    /// read returns that failure. Use this for work without which the records cannot be stored.
    pub(super) async fn read_during_deferring_error<T>(
        &mut self,
        work: impl Future<Output = T>,
    ) -> T {
        tokio::pin!(work);
        match self.read_during(&mut work).await {
            Ok(output) => output,
            Err(error) => {
                self.deferred_error = Some(error);
                work.await
            }
        }
    }

    /// Reads the watch until `timer` completes, or until enough changes are buffered to write them
    /// early.
    ///
    /// # Errors
    /// See [`WatchReader::read_during`].
    pub(super) async fn read_batch(
        &mut self,
        timer: impl Future<Output = ChangeBatchStatus>,
    ) -> Result<ChangeBatchStatus, Error> {
        tokio::pin!(timer);
        loop {
            tokio::select! {
                biased;
                status = &mut timer => return Ok(status),
                result = self.read_next() => result?,
            }
            if self.records.memory_bytes() as u64
                > self.max_buffered_bytes / EARLY_FLUSH_MEMORY_DIVISOR
            {
                return Ok(ChangeBatchStatus::ReadyToWrite);
            }
        }
    }

    /// Reads the watch until `revision` has been received. The cluster must have reached that
    /// revision.
    ///
    /// # Errors
    /// See [`WatchReader::read_during`].
    pub(super) async fn read_until(&mut self, revision: Revision) -> Result<(), Error> {
        while self.last_received_revision < revision {
            self.read_next().await?;
        }
        Ok(())
    }

    /// Records that every change made before `time` has been received. Later receive times are
    /// accurate again, unless the reader was suspended after that time.
    pub(super) fn record_caught_up(&mut self, time: DateTime<Utc>) {
        self.resumed_at.take_if(|resumed_at| *resumed_at <= time);
    }

    /// Waits for the next response or heartbeat. After it has returned an error, it never returns.
    async fn read_next(&mut self) -> Result<(), Error> {
        if let Some(error) = self.deferred_error.take() {
            return Err(error);
        }
        let Some(watch) = &mut self.watch else { return pending().await };

        let response = tokio::select! {
            biased;
            _ = self.suspend_check_timer.tick() => {
                self.detect_suspension();
                return Ok(());
            }
            response = watch.next() => response,
        };
        let received =
            response.map_err(Error::from).and_then(|response| self.handle_watch_event(response));
        if received.is_err() {
            self.watch = None;
        }
        received
    }

    fn handle_watch_event(&mut self, response: WatchEvent) -> Result<(), Error> {
        match response {
            WatchEvent::Begun { revision, .. } => self.revision_at_creation = revision,
            WatchEvent::Compacted(revision) => {
                return Err(Error::NoBase {
                    why: format!("etcd has compacted all revisions before revision {revision}"),
                });
            }
            WatchEvent::TooLarge => {
                let why = "a watch response from etcd exceeds the size limit";
                return Err(Error::NoBase { why: why.to_owned() });
            }
            WatchEvent::Changes(changes) => {
                let now = self.detect_suspension();
                let caught_up =
                    self.resumed_at.map_or(self.revision_at_creation, |_| Revision(i64::MAX));
                // The revisions before one that is too large are still stored.
                let fitting = self.records.count_fitting(changes.clone(), self.max_buffered_bytes);
                let accepted = changes.take(fitting.unwrap_or(usize::MAX));
                self.records.append_watch_changes(accepted, now, caught_up)?;
                self.last_received_revision =
                    self.records.last_revision().unwrap_or(self.last_received_revision);
                if fitting.is_some() {
                    let why = format!(
                        "the changes waiting to be uploaded exceed `stream.memory`, or etcd sent \
                         more than {MAX_RESPONSE_CHANGES} at once"
                    );
                    return Err(Error::NoBase { why });
                }
            }
        }
        Ok(())
    }

    pub(super) const fn has_failed(&self) -> bool {
        self.watch.is_none()
    }

    /// Returns the number of revisions up to `current` that have not been received yet.
    pub(super) fn revisions_behind(&self, current: Revision) -> i64 {
        current.0.saturating_sub(self.last_received_revision.0)
    }

    /// Returns the records that have been received and not yet taken.
    pub(super) const fn records(&self) -> &MvccRecordBuffer {
        &self.records
    }

    /// Removes and returns the records up to and including revision `until`, and moves
    /// `start_after` there.
    pub(super) fn discard_until(&mut self, until: Revision) -> MvccRecordBuffer {
        self.start_after = until;
        self.records.take_until(until)
    }

    /// Removes and returns all buffered records.
    pub(super) fn take_records(&mut self) -> MvccRecordBuffer {
        std::mem::take(&mut self.records)
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use super::*;

    fn change(revision: u8, deletes: bool) -> Change {
        let put = [0x0a, 1, b'k', 0x10, 1, 0x18, revision, 0x20, 1, 0x2a, 1, b'v'];
        let message = if deletes { vec![0x0a, 1, b'k', 0x18, revision] } else { put.to_vec() };
        Change { deletes, message: message.into() }
    }

    impl MvccRecordBuffer {
        /// Creates a buffer with one put for each revision, attached to `lease`.
        pub(in crate::archive) fn from_leased_puts(
            revisions: RangeInclusive<u8>,
            lease: u8,
        ) -> Self {
            let put = |revision| {
                let message = [&change(revision, false).message[..], &[0x30, lease]].concat();
                Change { deletes: false, message: message.into() }
            };
            let mut rows = Self::default();
            rows.append_watch_changes(revisions.map(put), DateTime::UNIX_EPOCH, Revision(0))
                .unwrap();
            rows
        }
    }

    #[test]
    fn malformed_response_leaves_no_partial_revision() {
        let mut rows = MvccRecordBuffer::from_leased_puts(2..=3, 1);
        let bytes = rows.memory_bytes();
        let malformed = Change { deletes: false, message: vec![0xff].into() };

        let changes = vec![change(4, false), malformed];
        assert!(rows.append_watch_changes(changes, DateTime::UNIX_EPOCH, Revision(0)).is_err());

        assert_eq!((rows.last_revision(), rows.memory_bytes()), (Some(Revision(3)), bytes));
    }

    #[test]
    fn only_whole_revisions_that_fit_are_accepted() {
        let buffered = MvccRecordBuffer::from_leased_puts(2..=3, 1);
        let deletion_bytes = change(4, true).message.len() + RECORD_OVERHEAD_BYTES;
        // The revision of each deletion, the number for which there is room, and the accepted.
        let cases: [(&[u8], usize, Option<usize>); 6] = [
            (&[4, 5, 5], 3, None),
            (&[4, 5, 5], 2, Some(1)),
            (&[4, 4, 5], 2, Some(2)),
            (&[4, 4, 4], 2, Some(0)),
            (&[4, 5, 5, 5, 6], 3, Some(1)),
            (&[4], 0, Some(0)),
        ];
        for (revisions, room, expected) in cases {
            let changes = revisions.iter().map(|revision| change(*revision, true));
            let limit = (buffered.memory_bytes() + room * deletion_bytes) as u64;
            assert_eq!(buffered.count_fitting(changes, limit), expected, "{revisions:?}, {room}");
        }

        let range_deletion = std::iter::repeat_n(change(5, true), MAX_RESPONSE_CHANGES);
        let changes = std::iter::once(change(4, false)).chain(range_deletion);
        assert_eq!(buffered.count_fitting(changes, u64::MAX), Some(1));
    }

    #[test]
    fn deletion_is_stored_as_its_key_in_any_field_order() {
        for message in [[0x0a, 1, b'k', 0x18, 4], [0x18, 4, 0x0a, 1, b'k']] {
            assert_eq!(key_only(&message.to_vec().into(), b"k"), deletion(b"k"));
        }
    }

    #[test]
    fn size_limit_selects_at_least_one_whole_revision() {
        let rows = MvccRecordBuffer::from_leased_puts(2..=5, 1);
        let row_bytes = rows.memory_bytes() / 4;
        for (limit, last) in
            [(0, 2), (row_bytes, 2), (row_bytes + 1, 3), (4 * row_bytes, 5), (usize::MAX, 5)]
        {
            assert_eq!(rows.last_revision_within(limit), Some(Revision(last)), "{limit}");
        }
    }

    #[test]
    fn buffer_assigns_sub_revisions_and_splits_between_revisions() {
        let mut rows = MvccRecordBuffer::default();
        let now = DateTime::from_timestamp(1_796_000_000, 0).unwrap();
        rows.append_watch_changes(
            vec![change(7, false), change(8, false), change(8, true)],
            now,
            Revision(7),
        )
        .unwrap();
        rows.append_watch_changes(vec![change(9, false)], now, Revision(7)).unwrap();

        let positions: Vec<_> =
            rows.as_slice().iter().map(|row| (row.key.main.0, row.key.sub)).collect();
        assert_eq!(positions, [(7, 0), (8, 0), (8, 1), (9, 0)]);
        assert!(rows.as_slice()[0].is_late() && !rows.as_slice()[1].is_late());

        let sum = |rows: &MvccRecordBuffer| rows.encode("", &mut |_| Ok(())).unwrap().sum;
        let total_bytes = rows.memory_bytes();
        let total_sum = sum(&rows);
        let copied = rows.clone_until(Revision(8));
        let mut first = rows.take_until(Revision(8));
        assert_eq!(
            (first.last_revision(), rows.first_revision()),
            (Some(Revision(8)), Some(Revision(9)))
        );
        assert_ne!(sum(&first), total_sum);
        assert_eq!((sum(&first), first.memory_bytes()), (sum(&copied), copied.memory_bytes()));
        first.append(rows);
        assert_eq!((sum(&first), first.memory_bytes()), (total_sum, total_bytes));
        assert_eq!(
            first.revision_sums()[1..],
            [(Revision(8), sum(&copied)), (Revision(9), total_sum)]
        );

        // Encoding detects a missing revision.
        let mut with_gap = first.clone();
        with_gap.records.remove(1);
        with_gap.records.remove(1);
        assert!(with_gap.encode("", &mut |_| Ok(())).is_err());
    }
}
