//! Changes as a member sends them, with the place that each has in etcd's database.

use std::future::{Future, pending};
use std::time::Duration;

use bytes::Bytes;
use chrono::{DateTime, TimeDelta, Utc};
use etcdr_node::{Change, Watch, Watched};
use etcdr_repository::{PackedBlocks, Recipients, SealedSegment, SigningKey};
use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_restore_engine::segment::{Encoded, Encoder, Received, deletion};
use etcdr_schemas::Revision;
use etcdr_schemas::stream::{RowSum, SegmentHead};
use tokio::task::spawn_blocking;
use tokio::time::{Interval, interval};

use crate::Clock;
use crate::Error;

/// Most revisions that a watch may begin behind: etcd reads a backlog again and again, and writes
/// wait meanwhile (docs/format.md, "The stream").
pub(super) const MOST_BEHIND: i64 = 5000;
/// What a row takes in memory besides its message.
const ROW: usize = 64;
/// Least time between two entries of times, in milliseconds.
const TIMES_EVERY: u64 = 10;
/// Part of the memory for changes that is written before its time.
const ENOUGH: u64 = 8;
/// How often a reader notes that it is awake.
const AWAKE_EVERY: Duration = Duration::from_secs(1);
/// A reader that was not awake for so long, as its machine stood still, reads what was made in that
/// time.
const ASLEEP: TimeDelta = TimeDelta::seconds(5);

/// A change that was received.
#[derive(Debug, Clone)]
pub(super) struct Row {
    pub at: RowKey,
    message: Bytes,
    millis: u64,
    late: bool,
}

impl Row {
    /// When it was received.
    pub(super) fn time(&self) -> DateTime<Utc> {
        let millis = i64::try_from(self.millis).unwrap_or_default();
        DateTime::from_timestamp_millis(millis).unwrap_or_default()
    }

    /// Whether it came when the watch caught up: its time is an upper bound.
    pub(super) const fn is_late(&self) -> bool {
        self.late
    }

    /// The lease of what was put.
    pub(super) fn lease(&self) -> Option<i64> {
        let lease = KeyValue::parse(&self.message)?.lease;
        (!self.at.tombstone && lease != 0).then_some(lease)
    }
}

/// Changes in order, of whole revisions.
#[derive(Debug, Default, Clone)]
pub(super) struct Rows {
    rows: Vec<Row>,
    bytes: usize,
}

impl Rows {
    /// Adds what a member sent. The number of a change inside its revision is not sent: changes
    /// come in that order, and are counted. Those up to `caught_up` were there before the watch.
    ///
    /// # Errors
    /// For what is no `KeyValue`.
    fn receive(
        &mut self,
        changes: Vec<Change>,
        now: DateTime<Utc>,
        caught_up: Revision,
    ) -> Result<(), EngineError> {
        let millis = u64::try_from(now.timestamp_millis()).unwrap_or_default();
        let (count, bytes) = (self.rows.len(), self.bytes);
        for Change { deletes, message } in changes {
            let Some(row) = KeyValue::parse(&message) else {
                // The rows that remain get stored, so they must not end within a revision.
                self.rows.truncate(count);
                self.bytes = bytes;
                return Err(EngineError::Stream {
                    problem: "etcd sent a change that is not a valid KeyValue message",
                });
            };
            let before = self.rows.last().filter(|last| last.at.main == row.mod_revision);
            let sub = before.map_or(0, |last| last.at.sub + 1);
            let at = RowKey { main: row.mod_revision, sub, tombstone: deletes };
            // A deletion is stored as its key alone.
            let late = at.main <= caught_up;
            let message = if deletes { deletion(row.key).into() } else { message.clone() };
            self.push(Row { at, message, millis, late });
        }
        Ok(())
    }

    fn push(&mut self, row: Row) {
        self.bytes += row.message.len() + ROW;
        self.rows.push(row);
    }

    /// Adds those that follow.
    pub(super) fn append(&mut self, others: Self) {
        others.rows.into_iter().for_each(|row| self.push(row));
    }

    /// Memory that they take, in bytes.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn all(&self) -> &[Row] {
        &self.rows
    }

    /// The first revision.
    pub(super) fn first(&self) -> Option<Revision> {
        self.rows.first().map(|row| row.at.main)
    }

    /// The last revision.
    pub(super) fn last(&self) -> Option<Revision> {
        self.rows.last().map(|row| row.at.main)
    }

    /// The revision with which the rows reach `max_bytes`, or else the last one.
    pub(super) fn last_within(&self, max_bytes: usize) -> Option<Revision> {
        let mut bytes = 0;
        let reached = self.rows.iter().find(|row| {
            bytes += row.message.len() + ROW;
            bytes >= max_bytes
        });
        reached.map(|row| row.at.main).or(self.last())
    }

    /// Takes out all up to a revision.
    pub(super) fn take_until(&mut self, last: Revision) -> Self {
        let count = self.rows.partition_point(|row| row.at.main <= last);
        let mut taken = Self::default();
        self.rows.drain(..count).for_each(|row| taken.push(row));
        self.bytes -= taken.bytes;
        taken
    }

    /// A copy of all after a revision.
    pub(super) fn after(&self, revision: Revision) -> Self {
        let mut part = Self::default();
        let rows = self.rows.iter().filter(|row| row.at.main > revision);
        rows.for_each(|row| part.push(row.clone()));
        part
    }

    /// A copy of all up to a revision. The changes themselves are not copied.
    pub(super) fn until(&self, last: Revision) -> Self {
        let rows = self.rows.iter().take_while(|row| row.at.main <= last);
        let mut part = Self::default();
        rows.for_each(|row| part.push(row.clone()));
        part
    }

    /// The sum that a segment of them has. The watch is read meanwhile: a member makes those wait
    /// long that fall behind.
    ///
    /// # Errors
    /// When a row is missing.
    pub(super) async fn sum(self) -> Result<RowSum, Error> {
        Ok(spawn_blocking(move || self.encode("", &mut |_| Ok(()))).await??.sum)
    }

    /// Makes a segment of them. The head is completed with what they are.
    ///
    /// # Errors
    /// When a row is missing, or the keys cannot be used.
    pub(super) async fn seal(
        self,
        head: SegmentHead,
        metadata: String,
        recipients: Option<Recipients>,
        key: Option<&SigningKey>,
    ) -> Result<SealedSegment, Error> {
        let time = |row: Option<&Row>| row.map(Row::time).unwrap_or_default();
        let (from, to) = (time(self.rows.first()), time(self.rows.last()));
        let (first, last) = (self.first(), self.last());
        let late = self.rows.iter().all(Row::is_late);
        let pack = move || {
            let mut packed = PackedBlocks::new()?;
            let encoded = self.encode(&metadata, &mut |block| Ok(packed.push(block)?))?;
            Ok::<_, Error>((encoded, packed))
        };
        let (encoded, packed) = spawn_blocking(pack).await??;
        let head = SegmentHead {
            first: first.unwrap_or(head.first),
            last: last.unwrap_or(head.last),
            rows: encoded.rows,
            sum: encoded.sum,
            from,
            to,
            late,
            ..head
        };
        Ok(SealedSegment::seal(head, packed, recipients, key).await?)
    }

    /// Gives each block to `take` as soon as it is full, so that they are not all in memory.
    fn encode(
        &self,
        metadata: &str,
        take: &mut dyn FnMut(&[u8]) -> Result<(), Error>,
    ) -> Result<Encoded, Error> {
        let (mut encoder, mut times) = (Encoder::default(), Vec::<Received>::new());
        for row in &self.rows {
            encoder.row(row.at, &row.message)?;
            encoder.full_blocks().try_for_each(|block| take(&block))?;
            let (revision, millis, late) = (row.at.main, row.millis, row.late);
            let due = |one: &Received| {
                one.revision < revision && millis >= one.millis.saturating_add(TIMES_EVERY)
            };
            if times.last().is_none_or(due) {
                times.push(Received { revision, millis, late });
            }
        }
        let mut encoded = encoder.finish(&times, metadata.as_bytes());
        encoded.blocks.drain(..).try_for_each(|block| take(&block))?;
        Ok(encoded)
    }
}

/// How far a turn is in which changes are gathered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Turn {
    GoesOn,
    /// What has come is written now.
    Over,
}

/// Reads a watch while other work goes on: etcd must never wait for a reader.
pub(super) struct Reader<'a> {
    /// `None` once it has failed. The rows that were read remain.
    watch: Option<Watch>,
    /// A failure that [`Reader::complete`] has not returned.
    deferred: Option<Error>,
    clock: &'a Clock,
    /// Most bytes that wait here.
    limit: u64,
    /// The revision after which it reads.
    pub(super) after: Revision,
    caught_up: Revision,
    /// The last revision that has come.
    reached: Revision,
    rows: Rows,
    beat: Interval,
    /// When it was awake last.
    awake: DateTime<Utc>,
    /// Whether it stood still, and has not caught up since.
    slept: bool,
}

impl<'a> Reader<'a> {
    pub(super) fn new(watch: Watch, after: Revision, clock: &'a Clock, limit: u64) -> Self {
        Self {
            watch: Some(watch),
            deferred: None,
            clock,
            limit,
            after,
            caught_up: Revision(0),
            reached: after,
            rows: Rows::default(),
            beat: interval(AWAKE_EVERY),
            awake: clock(),
            slept: false,
        }
    }

    /// Notes that it is awake, and whether it stood still before. Gives the time.
    fn wake(&mut self) -> DateTime<Utc> {
        let now = (self.clock)();
        self.slept |= now - self.awake > ASLEEP;
        self.awake = now;
        now
    }

    /// Reads until the work is done, and gives what came of it.
    ///
    /// # Errors
    /// [`Error::NoBase`] when more has changed than there is room for, or etcd has compacted it;
    /// those of the member.
    pub(super) async fn during<T>(&mut self, work: impl Future<Output = T>) -> Result<T, Error> {
        tokio::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return Ok(done),
                read = self.read_next() => read?,
            }
        }
    }

    /// Like [`Reader::during`], for work without which the rows cannot be stored: it continues if
    /// the watch fails, and the next read returns that failure.
    pub(super) async fn complete<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::pin!(work);
        match self.during(&mut work).await {
            Ok(done) => done,
            Err(error) => {
                self.deferred = Some(error);
                work.await
            }
        }
    }

    /// Reads until the turn says more, or so much has come that it is to be written now.
    ///
    /// # Errors
    /// As [`Reader::during`].
    pub(super) async fn gather(&mut self, turn: impl Future<Output = Turn>) -> Result<Turn, Error> {
        tokio::pin!(turn);
        loop {
            tokio::select! {
                biased;
                turn = &mut turn => return Ok(turn),
                read = self.read_next() => read?,
            }
            if self.rows.bytes() as u64 > self.limit / ENOUGH {
                return Ok(Turn::Over);
            }
        }
    }

    /// Reads all up to a revision that the cluster has.
    ///
    /// # Errors
    /// As [`Reader::during`].
    pub(super) async fn until(&mut self, revision: Revision) -> Result<(), Error> {
        while self.reached < revision {
            self.read_next().await?;
        }
        // It read all that there was.
        self.slept = false;
        Ok(())
    }

    /// Waits for the next response or heartbeat. After it has returned an error, it never returns.
    async fn read_next(&mut self) -> Result<(), Error> {
        if let Some(error) = self.deferred.take() {
            return Err(error);
        }
        let Some(watch) = &mut self.watch else { return pending().await };

        let watched = tokio::select! {
            biased;
            _ = self.beat.tick() => {
                self.wake();
                return Ok(());
            }
            watched = watch.next() => watched,
        };
        let received = watched.map_err(Error::from).and_then(|watched| self.receive(watched));
        if received.is_err() {
            self.watch = None;
        }
        received
    }

    fn receive(&mut self, watched: Watched) -> Result<(), Error> {
        match watched {
            Watched::Begun { revision, .. } => self.caught_up = revision,
            Watched::Compacted(at) => {
                return Err(Error::NoBase {
                    why: format!("etcd has compacted all revisions before revision {at}"),
                });
            }
            Watched::TooLarge => {
                let why = "a watch response from etcd exceeds the size limit";
                return Err(Error::NoBase { why: why.to_owned() });
            }
            Watched::Changes(changes) => {
                let now = self.wake();
                let caught_up = if self.slept { Revision(i64::MAX) } else { self.caught_up };
                self.rows.receive(changes, now, caught_up)?;
                self.reached = self.rows.last().unwrap_or(self.reached);
            }
        }
        if self.rows.bytes() as u64 > self.limit {
            let why = "the changes waiting to be uploaded exceed `stream.memory`";
            return Err(Error::NoBase { why: why.to_owned() });
        }
        Ok(())
    }

    /// Revisions that the cluster has and that have not come.
    pub(super) fn behind(&self, current: Revision) -> i64 {
        current.0.saturating_sub(self.reached.0)
    }

    /// What has come and was not taken.
    pub(super) const fn rows(&self) -> &Rows {
        &self.rows
    }

    /// Drops all up to a revision: it reads from there on.
    pub(super) fn forget(&mut self, until: Revision) {
        self.rows.take_until(until);
        self.after = until;
    }

    /// What has come since the last call.
    pub(super) fn take(&mut self) -> Rows {
        std::mem::take(&mut self.rows)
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

    impl Rows {
        /// One put with this lease for each revision.
        pub(in crate::archive) fn of_leased_puts(revisions: RangeInclusive<u8>, lease: u8) -> Self {
            let put = |revision| {
                let message = [&change(revision, false).message[..], &[0x30, lease]].concat();
                Change { deletes: false, message: message.into() }
            };
            let mut rows = Self::default();
            rows.receive(revisions.map(put).collect(), DateTime::UNIX_EPOCH, Revision(0)).unwrap();
            rows
        }
    }

    #[test]
    fn a_malformed_response_leaves_no_partial_revision() {
        let mut rows = Rows::of_leased_puts(2..=3, 1);
        let bytes = rows.bytes();
        let malformed = Change { deletes: false, message: vec![0xff].into() };

        let changes = vec![change(4, false), malformed];
        assert!(rows.receive(changes, DateTime::UNIX_EPOCH, Revision(0)).is_err());

        assert_eq!((rows.last(), rows.bytes()), (Some(Revision(3)), bytes));
    }

    #[test]
    fn a_size_limit_cuts_between_revisions_and_never_yields_nothing() {
        let rows = Rows::of_leased_puts(2..=5, 1);
        let row = rows.bytes() / 4;
        for (limit, last) in [(0, 2), (row, 2), (row + 1, 3), (4 * row, 5), (usize::MAX, 5)] {
            assert_eq!(rows.last_within(limit), Some(Revision(last)), "{limit}");
        }
    }

    #[test]
    fn changes_are_counted_within_their_revision_and_taken_out_whole() {
        let mut rows = Rows::default();
        let now = DateTime::from_timestamp(1_796_000_000, 0).unwrap();
        rows.receive(vec![change(7, false), change(8, false), change(8, true)], now, Revision(7))
            .unwrap();
        rows.receive(vec![change(9, false)], now, Revision(7)).unwrap();
        let places: Vec<_> = rows.all().iter().map(|row| (row.at.main.0, row.at.sub)).collect();
        assert_eq!(places, [(7, 0), (8, 0), (8, 1), (9, 0)]);
        assert!(rows.all()[0].is_late() && !rows.all()[1].is_late());
        let sum = |rows: &Rows| rows.encode("", &mut |_| Ok(())).unwrap().sum;
        let (all, whole) = (rows.bytes(), sum(&rows));
        let begun = rows.until(Revision(8));
        let mut first = rows.take_until(Revision(8));
        assert_eq!((first.last(), rows.first()), (Some(Revision(8)), Some(Revision(9))));
        assert_ne!(sum(&first), whole);
        assert_eq!((sum(&first), first.bytes()), (sum(&begun), begun.bytes()));
        first.append(rows);
        assert_eq!((sum(&first), first.bytes()), (whole, all));
        // A hole is seen.
        let mut holed = first.clone();
        holed.rows.remove(1);
        holed.rows.remove(1);
        assert!(holed.encode("", &mut |_| Ok(())).is_err());
    }
}
