//! Selects records from a database that may be corrupt.
//!
//! Records are stored in revision order, so a search for a key must read all of them. The threads
//! that read the pages also filter the records. As a result, little data is buffered, and the file
//! is read sequentially.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use etcdr_schemas::report::UnreadRevisions;
use etcdr_schemas::{Diagnose as _, ExitCode, NoProgress, Progress, ReadAt, Revision};

use crate::error::DIVERGED_TIMELINE_MESSAGE;
use crate::format::bolt::page::Node;
use crate::format::bolt::page_reader::{LeafVisitor, walk_leaves};
use crate::format::bolt::{Bucket, Db, ScanBudget};
use crate::format::buckets;
use crate::format::facts::missing_key_bucket_error;
use crate::format::mvcc::{KeyValue, RowKey, TakeRow};
use crate::{Error, Result};

/// The maximum size of the selected records that are buffered until earlier records are ready.
const MAX_BUFFERED_BYTES: usize = 12 << 20;
/// The maximum size of the records that are selected before the B+tree has been read. This is
/// enough for about 3 GB of pods.
const MAX_PRELOAD_BYTES: usize = 24 << 20;
/// The maximum number of unreadable revision ranges reported. The last range is extended to cover
/// any further corruption.
const MAX_UNREADABLE_RANGES: usize = 16;

/// A callback that maps a record to a value and its heap size in bytes, or to `None` to skip it.
///
/// The callback runs on any thread, and may also be called for records on free pages.
pub type Choose<'a, T> = dyn Fn(RowKey, &KeyValue<'_>) -> Option<(T, usize)> + Sync + 'a;

/// A callback that visits all archived records up to a revision, and possibly some later ones. It
/// may be called several times.
type ArchivedRecordSource = dyn Fn(Revision, &mut TakeRow<'_>) -> Result<()> + Send + Sync;

/// A reader for the records of a snapshot, or of a point in time whose database has not been
/// written.
pub struct Rows<R> {
    db: Db<R>,
    bucket: Bucket,
    workers: usize,
    archived_changes: Option<Changes>,
    includes_bumps: bool,
    progress: Arc<dyn Progress>,
}

/// The archived changes that lead from a snapshot to a point in time.
#[derive(Clone)]
pub struct Changes {
    /// The callback that reads the archived records.
    pub source: Arc<ArchivedRecordSource>,
    /// The revision of the snapshot.
    pub after: Revision,
    /// The revision of the point in time, which may be earlier than the snapshot.
    pub up_to: Revision,
}

/// The revisions that a scan could not read, because their pages are corrupt.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[must_use = "a key that was written in these revisions is missing or has an older value"]
pub struct Unread {
    ranges: Vec<UnreadRevisions>,
    /// The last revision that can be affected.
    until: Option<Revision>,
}

impl Unread {
    /// Returns `true` if every record was read.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns the ranges, oldest first.
    #[must_use]
    pub fn ranges(&self) -> &[UnreadRevisions] {
        &self.ranges
    }

    /// Returns the last revision that may be incomplete. A key that has a readable record of this
    /// revision or a later one has no newer record that is unread.
    #[must_use]
    pub const fn until(&self) -> Option<Revision> {
        self.until
    }

    /// Returns `true` if a record of `revision` may be unread.
    #[must_use]
    pub fn contains(&self, revision: Revision) -> bool {
        let has_revision = |range: &UnreadRevisions| {
            range.first <= revision && range.last.is_none_or(|last| revision <= last)
        };
        Some(revision) <= self.until && self.ranges.iter().any(has_revision)
    }

    /// Requires that every record was read.
    ///
    /// # Errors
    /// Returns [`Error::Unread`] otherwise.
    pub fn require_none(&self) -> Result<()> {
        match (self.ranges.first(), self.ranges.last()) {
            (Some(first), Some(last)) => Err(Error::Unread { first: first.first, last: last.last }),
            _ => Ok(()),
        }
    }
}

/// An archived record that a snapshot should have too.
pub(crate) struct RepeatedRecord {
    at: RowKey,
    message: Vec<u8>,
}

impl Changes {
    /// Passes each value that `choose` returns to `take`, in revision order. Returns the last
    /// record of `snapshot_revision` if the archive repeats it, for [`Rows::confirm`].
    pub(crate) fn select<T>(
        &self,
        snapshot_revision: Revision,
        progress: &dyn Progress,
        choose: &Choose<'_, T>,
        take: &mut dyn FnMut(T),
    ) -> Result<Option<RepeatedRecord>> {
        let mut repeated = None;
        (self.source)(self.up_to, &mut |at, message| {
            progress.advance((RowKey::LEN + message.len()) as u64);
            let problem = "a change is not a valid KeyValue message";
            let kv = KeyValue::parse(message).ok_or(Error::Stream { problem })?;
            if at.main == snapshot_revision {
                repeated = Some(RepeatedRecord { at, message: message.to_vec() });
            }
            if (at.main > self.after && at.main <= self.up_to)
                && let Some((selected, _)) = choose(at, &kv)
            {
                take(selected);
            }
            Ok(())
        })?;
        Ok(repeated)
    }
}

impl<R: ReadAt> Rows<R> {
    /// Opens a database for reading on `workers` threads.
    ///
    /// # Errors
    /// Fails if `source` is not an etcd database, or if its first pages are corrupt.
    pub fn open(source: R, changes: Option<Changes>, workers: usize) -> Result<Self> {
        let db = Db::open(source)?;
        let bucket = db.bucket(buckets::KEY)?.ok_or_else(missing_key_bucket_error)?;
        let progress = Arc::new(NoProgress);
        Ok(Self { db, bucket, workers, archived_changes: changes, includes_bumps: false, progress })
    }

    /// Reports each [`Self::select`] to `progress`.
    #[must_use]
    pub fn with_progress(self, progress: Arc<dyn Progress>) -> Self {
        Self { progress, ..self }
    }

    /// Also selects the records with an empty key, which a restore writes to raise the revision.
    #[must_use]
    pub fn with_bump_records(self) -> Self {
        Self { includes_bumps: true, ..self }
    }

    /// Returns the revision of the point in time, or else that of the snapshot's last record.
    ///
    /// # Errors
    /// Fails if a page on the path to that record is corrupt or unreadable.
    pub fn last_revision(&self) -> Result<Revision> {
        if let Some(changes) = &self.archived_changes {
            return Ok(changes.up_to);
        }
        let last = self.db.last(&self.bucket)?.and_then(|(key, _)| RowKey::parse(&key));
        Ok(last.map_or(Revision(0), |row_key| row_key.main))
    }

    /// Passes each value that `choose` returns to `take`, in revision order.
    ///
    /// # Errors
    /// Fails on an I/O error, or if a page or the archived changes are corrupt.
    pub fn select<T: Send>(&self, choose: &Choose<'_, T>, take: &mut dyn FnMut(T)) -> Result<()> {
        self.select_readable(choose, take)?.require_none()
    }

    /// Like [`Self::select`], but skips corrupt pages, and returns what they may have contained.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the archived changes are corrupt.
    pub fn select_readable<T: Send>(
        &self,
        choose: &Choose<'_, T>,
        take: &mut dyn FnMut(T),
    ) -> Result<Unread> {
        self.select_buffered(MAX_BUFFERED_BYTES, choose, take)
    }

    /// Like [`Self::select_readable`], with the caller's limit for the values that wait for earlier
    /// ones. Each time that they reach it, a scattered database takes another pass.
    ///
    /// # Errors
    /// See [`Self::select_readable`].
    pub fn select_buffered<T: Send>(
        &self,
        buffer_bytes: usize,
        choose: &Choose<'_, T>,
        take: &mut dyn FnMut(T),
    ) -> Result<Unread> {
        let up_to =
            self.archived_changes.as_ref().map_or(Revision(i64::MAX), |changes| changes.up_to);
        let budget = ScanBudget { answers: buffer_bytes, ..self.workers.into() };
        let mut unread = Vec::<UnreadRevisions>::new();
        let mut last_read = Revision(1);
        let select_record = |row_key, kv: &KeyValue<'_>| {
            (self.includes_bumps || !kv.key.is_empty()).then(|| choose(row_key, kv))?
        };

        let progress = self.progress.as_ref();
        progress.begin("search", Some(self.db.size()));
        walk_leaves(
            &self.db,
            &self.bucket,
            budget,
            &RecordSelectionVisitor {
                select_record: &select_record,
                max_revision: up_to,
                progress,
            },
            &mut |leaves| {
                for (_, leaf) in leaves {
                    let is_full = unread.len() == MAX_UNREADABLE_RANGES;
                    match (leaf, unread.last_mut()) {
                        (Some(SelectedLeafRecords { records: rows, revision_range }), range) => {
                            if let Some(range) = range {
                                range.last.get_or_insert(revision_range.0);
                            }
                            last_read = revision_range.1;
                            rows.into_iter().for_each(&mut *take);
                        }
                        (None, Some(range)) if is_full || range.last.is_none() => range.last = None,
                        (None, _) => unread.push(UnreadRevisions { first: last_read, last: None }),
                    }
                }
                Ok(ControlFlow::Continue(()))
            },
        )?;
        progress.end();

        if let Some(changes) = &self.archived_changes {
            progress.begin("changes", None);
            if let Some(repeated) = changes.select(last_read, progress, choose, take)? {
                self.confirm(&repeated)?;
            }
            progress.end();
        }

        unread.retain(|range| range.first <= up_to);
        let snapshot_end = self.archived_changes.as_ref().map_or(up_to, |changes| changes.after);
        let until = unread.last().map(|range| range.last.unwrap_or(snapshot_end).min(up_to));
        Ok(Unread { ranges: unread, until })
    }

    /// Fails if the snapshot has another record at the revision of an archived one.
    pub(crate) fn confirm(&self, repeated: &RepeatedRecord) -> Result<()> {
        match self.message(repeated.at) {
            Ok(Some(saved)) if saved != repeated.message => {
                Err(Error::Stream { problem: DIVERGED_TIMELINE_MESSAGE })
            }
            // The scan has already reported a corrupt page.
            Err(error) if error.exit_code() != ExitCode::Damaged => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the encoded `KeyValue` message of the snapshot's record at revision `at`.
    ///
    /// # Errors
    /// Fails if a page on the path to the record is corrupt or unreadable.
    pub fn message(&self, at: RowKey) -> Result<Option<Vec<u8>>> {
        self.db.get(&self.bucket, &at.encode())
    }

    /// Returns the etcd value stored in the record at revision `at`.
    ///
    /// # Errors
    /// Fails if a page on the path to the record is corrupt or unreadable.
    pub fn value(&self, at: RowKey) -> Result<Option<Vec<u8>>> {
        Ok(self.values(&BTreeSet::from([at]))?.remove(&at))
    }

    /// Like [`Self::value`] for several records, but reads the archived changes only once.
    ///
    /// # Errors
    /// Fails if a page or a change is corrupt or unreadable.
    pub fn values(&self, records: &BTreeSet<RowKey>) -> Result<BTreeMap<RowKey, Vec<u8>>> {
        let parse = |at, message: &[u8]| KeyValue::parse(message).map(|kv| (at, kv.value.to_vec()));
        let changes = self.archived_changes.as_ref();
        let is_archived = |at: &RowKey| changes.is_some_and(|changes| at.main > changes.after);

        let mut values = BTreeMap::new();
        for at in records.iter().filter(|at| !is_archived(at)) {
            values.extend(self.message(*at)?.and_then(|message| parse(*at, &message)));
        }
        if let Some((changes, last)) = changes.zip(records.last().filter(|at| is_archived(at))) {
            (changes.source)(last.main, &mut |at, message| {
                if records.contains(&at) {
                    values.extend(parse(at, message));
                }
                Ok(())
            })?;
        }
        Ok(values)
    }
}

/// The values selected from an intact leaf page.
struct SelectedLeafRecords<T> {
    records: Vec<T>,
    /// The first and last revision in the leaf.
    revision_range: (Revision, Revision),
}

/// Applies a [`Choose`] callback to the records of each leaf page, up to `max_revision`.
struct RecordSelectionVisitor<'a, T> {
    select_record: &'a Choose<'a, T>,
    max_revision: Revision,
    progress: &'a dyn Progress,
}

impl<T: Send> LeafVisitor for RecordSelectionVisitor<'_, T> {
    type ThreadCache = ();
    type Out = Option<SelectedLeafRecords<T>>;

    fn visit_leaf(&self, (): &mut (), _: u64, node: &Node<'_>) -> (Self::Out, usize) {
        self.progress.advance(node.size());
        let mut records = Vec::new();
        let mut revision_range = None;
        let mut heap_bytes = 0;

        for element in node.rows() {
            let parsed = element
                .ok()
                .and_then(|element| RowKey::parse(element.key).zip(KeyValue::parse(element.value)));
            let Some((row_key, kv)) = parsed else { return (None, 0) };

            let first = revision_range.map_or(row_key.main, |(first, _)| first);
            revision_range = Some((first, row_key.main));

            if row_key.main <= self.max_revision
                && let Some((selected, selected_bytes)) = (self.select_record)(row_key, &kv)
            {
                records.push(selected);
                heap_bytes += selected_bytes;
            }
        }

        heap_bytes += records.capacity() * size_of::<T>();
        let revision_range = revision_range.unwrap_or((Revision(1), Revision(1)));
        (Some(SelectedLeafRecords { records, revision_range }), heap_bytes)
    }

    fn corrupt_page_substitute(&self) -> Option<Self::Out> {
        Some(None)
    }

    fn preload_bytes(&self) -> usize {
        MAX_PRELOAD_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A file that sends the offset of every read to a channel.
    struct RecordingFile(crate::local::LocalFile, std::sync::mpsc::SyncSender<u64>);

    impl ReadAt for RecordingFile {
        fn size(&self) -> u64 {
            self.0.size()
        }

        fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> std::io::Result<()> {
            self.1.try_send(offset).unwrap();
            self.0.read_exact_at(buf, offset)
        }
    }

    #[test]
    fn changes_that_repeat_the_last_record_must_agree_with_it() {
        let open = |changes| {
            let file = crate::local::LocalFile::open("tests/data/busy-3.5.30.db".as_ref()).unwrap();
            Rows::open(file, changes, 1).unwrap()
        };
        let (snapshot, mut keys) = (open(None), Vec::new());
        snapshot.select(&|at, _| Some((at, 0)), &mut |at| keys.push(at)).unwrap();
        let (first, last) = (keys[0], keys[keys.len() - 1]);
        let next = RowKey::put(Revision(last.main.0 + 1), 0);

        for (copied, agrees) in [(last, true), (first, false)] {
            let message = snapshot.message(copied).unwrap().unwrap();
            let source = Arc::new(move |_, take: &mut TakeRow<'_>| {
                take(last, &message)?;
                take(next, &message)
            });
            let rows = open(Some(Changes { source, after: last.main, up_to: next.main }));
            assert_eq!(rows.select(&|_, _| Some(((), 0)), &mut drop).is_ok(), agrees);

            let value_of = |at| snapshot.value(at).unwrap().unwrap();
            let expected = BTreeMap::from([(first, value_of(first)), (next, value_of(copied))]);
            assert_eq!(rows.values(&BTreeSet::from([first, next])).unwrap(), expected);
        }
    }

    #[test]
    fn each_corrupt_page_fails_a_selection_or_is_reported() {
        const PAGE_BYTES: usize = 4096;
        let intact = std::fs::read("tests/data/busy-3.5.30.db").unwrap();
        let mut all = Vec::new();
        let rows = Rows::open(&intact[..], None, 1).unwrap();
        rows.select(&|at, _| Some((at, 0)), &mut |at| all.push(at)).unwrap();

        let mut incomplete_scans = 0;
        for page in 2..intact.len() / PAGE_BYTES {
            let mut corrupt = intact.clone();
            corrupt[page * PAGE_BYTES..][..16].fill(0xff);
            let Ok(rows) = Rows::open(corrupt, None, 1) else { continue };

            let mut read = BTreeSet::new();
            let mut take = |at| assert!(read.insert(at));
            let unread = rows.select_readable(&|at, _| Some((at, 0)), &mut take).unwrap();
            assert!(all.iter().all(|at| read.contains(at) || unread.contains(at.main)), "{page}");

            let is_complete = read.len() == all.len();
            assert_eq!(rows.select(&|_, _| Some(((), 0)), &mut drop).is_ok(), is_complete);
            incomplete_scans += usize::from(!is_complete);
        }
        assert!(incomplete_scans > 0);
    }

    #[test]
    fn select_never_seeks_backward() {
        let (sender, offsets) = std::sync::mpsc::sync_channel(1000);
        let file = crate::local::LocalFile::open("tests/data/busy-3.5.30.db".as_ref()).unwrap();
        let rows = Rows::open(RecordingFile(file, sender), None, 1).unwrap();
        offsets.try_iter().for_each(drop);

        let mut selected = Vec::new();
        rows.select(&|row_key, _| Some((row_key, 0)), &mut |row_key| selected.push(row_key))
            .unwrap();

        assert!(selected.len() > 2 && selected.is_sorted());
        assert!(offsets.try_iter().is_sorted());
    }
}
