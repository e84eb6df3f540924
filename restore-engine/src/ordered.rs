//! Reads the records of the `key` bucket in revision order, while reading the file in file order.
//!
//! Updates and compaction scatter the leaves of a database across its file. Following the tree then
//! costs a seek for each leaf, or a download of 4 MiB if the file is stored snapshot data. An
//! [`IndexedDb`] instead reads the file from start to end twice:
//!
//! 1. The first pass keeps the tree, the small buckets and a summary of each record. That is enough
//!    to decide which records are wanted, and to put the leaves in order.
//! 2. The second pass hands the wanted records to a `sorter`, which returns them in order. If
//!    the source has cheap seeks, as a local copy has, this pass follows the tree instead.
//!
//! If the index exceeds its memory limit or a page is corrupt, batches of pages that are read in
//! file order take the place of the first pass. That takes about one more pass for each gigabyte.

use std::path::Path;
use std::sync::{Mutex, OnceLock, PoisonError};

use etcdr_schemas::diagnose::take_wrapped_error;
use etcdr_schemas::{Diagnose as _, ExitCode, Progress, ReadAt, Revision, workers};
use sorter::{RecordSorter, SortLimits};

use crate::check::structure::Outline;
use crate::check::summaries::{LeafSummaries, LeafSummarySink, Summarize};
use crate::disk::pipe::read_ahead;
use crate::disk::space::TemporarySpace;
use crate::disk::temporary::TemporaryFile;
use crate::format::bolt::db::ReadWindow;
use crate::format::bolt::page::Node;
use crate::format::bolt::page_reader::{LeafVisitor, PageReader, walk_leaves};
use crate::format::bolt::{Bucket, Db, Root, ScanBudget, Visit, parse_inline_bucket_page};
use crate::format::buckets;
use crate::format::facts::{ImageFacts, facts, missing_key_bucket_error};
use crate::format::mvcc::{CrcCombiner, RowKey, RunningCrc};
use crate::scan::hash::{LeafSummarizer, SummarizedLeaves, check_leaf_errors};
use crate::scan::rows::{LeafRecordSummary, Row, check_revision_order};
use crate::stream::intake::{DatabaseLayout, DatabaseSink};
use crate::{Error, Result};

mod sorter;
#[cfg(test)]
mod tests;

/// The size above which the summaries move to a scratch file. This is about a million records.
const SUMMARY_SPILL_BYTES: usize = 24 << 20;
/// The number of leaves that are requested at once.
const LEAVES_PER_REQUEST: usize = 1 << 16;

/// A predicate on a record's zero-based position in revision order, and its revision.
pub(crate) type RecordFilter<'a> = dyn Fn(u32, RowKey) -> bool + Sync + 'a;

/// A sink that indexes a database as it streams past.
pub(crate) struct Indexer {
    sink: LeafSummarySink<'static, ()>,
    up_to: Revision,
}

impl Indexer {
    /// Creates an indexer for the records up to revision `up_to`.
    pub(crate) fn new(up_to: Revision, scratch_dir: Option<&Path>) -> Self {
        let new_summarizer = |_| -> Box<Summarize<'static, ()>> {
            let summarizer = LeafSummarizer::with_keys(up_to);
            Box::new(move |page, node| Some(summarizer.summarize(page, node)))
        };
        let summarizers = (0..workers::for_pages()).map(new_summarizer);
        Self { sink: LeafSummarySink::new(summarizers, SUMMARY_SPILL_BYTES, scratch_dir), up_to }
    }

    /// Returns the index of `db`, whose bytes this indexer has received.
    pub(crate) fn finish<R: ReadAt>(self, db: &Db<R>) -> IndexedDb<'_, R> {
        let is_usable = |(outline, _): &(Db<Outline>, _)| {
            outline.meta() == db.meta() && Outline::intact_structure(outline).is_some()
        };
        let (outline, summaries) = self.sink.finish().filter(is_usable).unzip();
        let summaries = Mutex::new(summaries);
        IndexedDb { db, up_to: self.up_to, outline, summaries, limits: SortLimits::DEFAULT }
    }
}

impl DatabaseSink for Indexer {
    fn begin(&mut self, layout: &DatabaseLayout) -> Result<()> {
        self.sink.begin(layout)
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.sink.write(bytes)
    }
}

/// A database whose records up to a revision can be read in order, without scattered reads.
pub(crate) struct IndexedDb<'a, R> {
    db: &'a Db<R>,
    up_to: Revision,
    /// The outline, if it shows that the structure is intact.
    outline: Option<Db<Outline>>,
    /// The summaries of the outline's leaves, until a scan needs their memory.
    summaries: Mutex<Option<LeafSummaries<()>>>,
    limits: SortLimits,
}

/// The totals of a scan.
#[derive(Debug, Default)]
pub(crate) struct ScanTotals {
    /// The number of records, whether or not they were visited.
    pub(crate) records: u32,
    /// The checksum of the records that were to be summed.
    pub(crate) checksum: RunningCrc,
    /// The last record, whether or not it was visited.
    pub(crate) last: Option<(RowKey, Vec<u8>)>,
}

/// A leaf of the `key` bucket.
#[derive(Debug, Clone, Copy)]
struct Leaf {
    page: u64,
    /// The position of its first record in revision order.
    first_index: u32,
    /// An upper bound of the space that its wanted records take in a sorter.
    sort_bytes: u32,
}

impl<'a, R: ReadAt> IndexedDb<'a, R> {
    /// Reads the whole file, and indexes the records up to revision `up_to`.
    pub(crate) fn read(db: &'a Db<R>, up_to: Revision, progress: &dyn Progress) -> Result<Self> {
        let mut indexer = Indexer::new(up_to, db.scratch_dir());
        progress.begin("load", Some(db.size()));
        match copy_to_sink(db, &mut indexer, progress) {
            // The corrupt part may hold only free pages. If not, a later read reports it.
            Err(error) if error.exit_code() == ExitCode::Damaged => {
                indexer = Indexer::new(up_to, None);
            }
            result => result?,
        }
        progress.end();
        Ok(indexer.finish(db))
    }

    /// Wraps `db` without reading it, for a caller that needs only the small buckets.
    pub(crate) fn without_index(db: &'a Db<R>) -> Self {
        Indexer::new(Revision(i64::MAX), None).finish(db)
    }

    pub(crate) const fn db(&self) -> &'a Db<R> {
        self.db
    }

    /// Returns `true` if indexing has shown that the page structure is intact.
    pub(crate) const fn is_known_intact(&self) -> bool {
        self.outline.is_some()
    }

    pub(crate) fn facts(&self) -> Result<ImageFacts> {
        self.outline.as_ref().map_or_else(|| facts(self.db), facts)
    }

    pub(crate) fn buckets(&self) -> Result<Vec<Bucket>> {
        self.outline.as_ref().map_or_else(|| self.db.buckets(), Db::buckets)
    }

    /// Calls `visit` for each record of a bucket other than `key`, in key order.
    pub(crate) fn scan_small_bucket(&self, bucket: &Bucket, visit: &mut Visit<'_>) -> Result<()> {
        match &self.outline {
            Some(outline) => outline.scan(bucket, visit),
            None => self.db.scan_in_batches(bucket, visit),
        }
    }

    /// Passes batches of leaf summaries to `consume`, in revision order.
    pub(crate) fn visit_summaries(&self, consume: &mut SummarizedLeaves<'_>) -> Result<()> {
        let summarizer = LeafSummarizer::with_keys(self.up_to);
        let consume = &mut |mut leaves: Vec<_>| {
            let flow = check_leaf_errors(&mut leaves)?;
            consume(&leaves).map(|()| flow)
        };

        let bucket = self.key_bucket()?;
        let summaries = self.summaries.lock().unwrap_or_else(PoisonError::into_inner);
        match (self.outline.as_ref().zip(summaries.as_ref()), &bucket.root) {
            (Some((outline, summaries)), Root::Page(_)) => {
                let budget = ScanBudget {
                    answers: Outline::RESULT_BUDGET_BYTES,
                    ..workers::for_pages().into()
                };
                let visitor = SummaryLookup { db: self.db, summaries, summarizer };
                walk_leaves(outline, &bucket, budget, &visitor, consume)
            }
            _ => walk_leaves(self.db, &bucket, workers::for_pages(), &summarizer, consume),
        }
    }

    /// Calls `visit` for every record, on any thread and in any order.
    pub(crate) fn visit_unordered(
        &self,
        visit: &(dyn Fn(&Row<'_>) -> Result<()> + Sync),
        progress: &dyn Progress,
    ) -> Result<()> {
        let leaves = self.list_leaves(&|_, _| true)?.leaves;
        let visit_leaf =
            |leaf: &Leaf, node: &Node<'_>| self.rows(leaf, node).try_for_each(|row| visit(&row?));
        progress.begin("scan", Some(self.db.size()));
        self.read_leaves(&leaves, &visit_leaf, progress)?;
        progress.end();
        Ok(())
    }

    /// Calls `visit` for each record that `is_wanted`, in revision order, and computes the checksum
    /// of the records that `is_summed`. This frees the summaries, so call it last.
    ///
    /// The wanted records pass through a temporary file in the scratch directory, which shrinks as
    /// they are visited. If that file cannot be written, each batch that fits in memory takes a
    /// pass instead, unless the output, which is larger still, goes to the same disk.
    pub(crate) fn scan(
        &self,
        is_wanted: &RecordFilter<'_>,
        is_summed: &RecordFilter<'_>,
        visit: &mut dyn FnMut(Row<'_>) -> Result<()>,
        progress: &dyn Progress,
    ) -> Result<ScanTotals> {
        let LeafList { leaves, records, min_wanted_bytes } = self.list_leaves(is_wanted)?;
        self.require_room_for_output(min_wanted_bytes)?;
        *self.summaries.lock().unwrap_or_else(PoisonError::into_inner) = None;

        let last = OnceLock::new();
        let sort = |leaves: &[Leaf], file| {
            let sorter = RecordSorter::new(leaves, file, self.limits);
            let sort_leaf = |leaf: &Leaf, node: &Node<'_>| {
                let mut checksum = RunningCrc::default();
                for row in self.rows(leaf, node) {
                    let row = row?;
                    if is_summed(row.index, row.at) {
                        checksum.update_with_record(row.at, row.message);
                    }
                    if is_wanted(row.index, row.at) {
                        sorter.add(&row)?;
                    }
                    if row.index.checked_add(1) == Some(records) {
                        last.get_or_init(|| (row.at, row.message.to_vec()));
                    }
                }
                Ok(checksum)
            };
            let checksums = self.read_leaves(leaves, &sort_leaf, progress)?;
            Ok((sorter, checksums))
        };

        let combiner = CrcCombiner::new();
        let mut checksum = RunningCrc::default();
        let mut drain = |(sorter, checksums): (RecordSorter, Vec<RunningCrc>), stage| {
            checksum = checksums.into_iter().fold(checksum, |sum, it| combiner.combine(sum, it));
            sorter.drain(visit, stage, progress)
        };

        progress.begin("sort", Some(self.db.size()));
        match self.create_sort_file(&leaves).map(|file| sort(&leaves, Some(file))) {
            Some(Err(Error::Write { source, .. })) if self.db.is_scratch_with_output => {
                let path = self.db.scratch_dir().map(Path::to_owned).unwrap_or_default();
                let failure =
                    |source| Error::Local { action: "write the database in", path, source };
                return Err(take_wrapped_error(source).unwrap_or_else(failure));
            }
            None if self.can_read_in_order(&leaves) => {
                let batches = self.limits.small_batches(&leaves);
                read_ahead(batches.map(|batch| sort(batch, None)), 1, |batches| {
                    for batch in batches {
                        drain(batch?, None)?;
                    }
                    Ok::<_, Error>(())
                })?;
            }
            None | Some(Err(Error::Write { .. })) => {
                for batch in self.limits.batches_in_memory(&leaves) {
                    drain(sort(batch, None)?, None)?;
                }
            }
            Some(sorted) => {
                // The regions take over the memory of the source's caches.
                self.db.source().end_pass();
                drain(sorted?, Some("rebuild"))?;
            }
        }
        progress.end();
        Ok(ScanTotals { records, checksum, last: last.into_inner() })
    }

    fn require_room_for_output(&self, bytes: u64) -> Result<()> {
        let Some(dir) = self.db.scratch_dir().filter(|_| self.db.is_scratch_with_output) else {
            return Ok(());
        };
        TemporarySpace::in_dir(dir).map_err(|e| Error::io("access", dir, e))?.require(0, bytes)
    }

    fn key_bucket(&self) -> Result<Bucket> {
        let bucket = match &self.outline {
            Some(outline) => outline.bucket(buckets::KEY),
            None => self.db.bucket(buckets::KEY),
        };
        bucket?.ok_or_else(missing_key_bucket_error)
    }

    /// Creates the temporary file for sorting `leaves`. Returns `None` if that is impossible or
    /// useless.
    fn create_sort_file(&self, leaves: &[Leaf]) -> Option<TemporaryFile> {
        let is_needed = !self.can_read_in_order(leaves)
            && self.limits.batches_in_memory(leaves).nth(1).is_some();
        let dir = self.db.scratch_dir().filter(|_| is_needed)?;
        TemporaryFile::create(dir, self.db.scratch_key()).ok()
    }

    /// Returns `true` if small batches of `leaves` cost no more than a single pass.
    fn can_read_in_order(&self, leaves: &[Leaf]) -> bool {
        self.db.source().has_cheap_seeks() || leaves.is_sorted_by_key(|leaf| leaf.page)
    }

    fn list_leaves(&self, is_wanted: &RecordFilter<'_>) -> Result<LeafList> {
        let mut min_wanted_bytes = 0u64;
        let mut leaves = Vec::new();
        let mut records = 0u32;
        let mut previous = None;
        self.visit_summaries(&mut |summaries| {
            for (page, summary) in summaries {
                let Some((first, last)) = summary.revision_range else { continue };
                check_revision_order(previous.replace(last), first)?;

                let first_index = records;
                let count = u32::try_from(summary.records.len()).ok();
                records =
                    count.and_then(|count| records.checked_add(count)).ok_or(Error::Limit {
                        what: "records in a database",
                        limit: u32::MAX.into(),
                    })?;

                let rows = (first_index..records).zip(&summary.records);
                let wanted = rows.filter(|(index, row)| is_wanted(*index, row.row_key())).count();
                if wanted == summary.records.len() {
                    min_wanted_bytes = min_wanted_bytes.saturating_add(summary.checksum.len());
                }
                let sort_bytes = if wanted > 0 { sorter::sort_bytes(summary) } else { 0 };
                leaves.push(Leaf { page: *page, first_index, sort_bytes });
            }
            Ok(())
        })?;
        Ok(LeafList { leaves, records, min_wanted_bytes })
    }

    /// Reads `leaves` in file order, and returns the results of `read` in the order of `leaves`.
    fn read_leaves<T: Send + Default + Clone>(
        &self,
        leaves: &[Leaf],
        read: &(dyn Fn(&Leaf, &Node<'_>) -> Result<T> + Sync),
        progress: &dyn Progress,
    ) -> Result<Vec<T>> {
        if let Root::Inline { page, image } = &self.key_bucket()?.root {
            let node = parse_inline_bucket_page(image);
            let node = node.map_err(|problem| self.db.page_error(*page, problem))?;
            return leaves.iter().map(|leaf| read(leaf, &node)).collect();
        }

        let mut file_order: Vec<_> = leaves.iter().enumerate().collect();
        file_order.sort_unstable_by_key(|(_, leaf)| leaf.page);
        // No result may be discarded, because `read` has side effects.
        let budget = ScanBudget { answers: usize::MAX, ..workers::for_pages().into() };
        let reader = PageReader::new(self.db, budget, progress);

        let mut outputs = vec![T::default(); leaves.len()];
        for request in file_order.chunks(LEAVES_PER_REQUEST) {
            let pages: Vec<_> = request.iter().map(|(_, leaf)| leaf.page).collect();
            let results = reader.read_pages(&pages, &|(): &mut (), index, node| {
                let output = request.get(index).map(|(_, leaf)| read(leaf, node));
                (output.unwrap_or(Err(Error::Stopped)).map_err(Box::new), 0)
            })?;

            for ((position, leaf), result) in request.iter().zip(results.values) {
                let result = result.map_err(|problem| self.db.page_error(leaf.page, problem))?;
                if let Some(output) = outputs.get_mut(*position) {
                    *output = result.map_err(|error| *error)?;
                }
            }
        }
        Ok(outputs)
    }

    /// Returns the records of a leaf, up to the revision of the index.
    fn rows<'n>(&self, leaf: &Leaf, node: &Node<'n>) -> impl Iterator<Item = Result<Row<'n>>> {
        let rows = (leaf.first_index..=u32::MAX).zip(node.rows()).map(|(index, element)| {
            let element = element.map_err(|problem| self.db.page_error(leaf.page, problem))?;
            Row::parse(index, element.key, element.value)
        });
        rows.take_while(|row| !row.as_ref().is_ok_and(|row| row.at.main > self.up_to))
    }
}

/// Passes all pages of `db` to `sink`. A second thread reads them, because decompressing snapshot
/// data takes longer than indexing it.
fn copy_to_sink<R: ReadAt>(
    db: &Db<R>,
    sink: &mut dyn DatabaseSink,
    progress: &dyn Progress,
) -> Result<()> {
    sink.begin(&DatabaseLayout { meta: *db.meta(), db_size: db.size() })?;
    read_ahead(db.source().read_in_order(), 0, |chunks| {
        let mut offset = 0;
        for chunk in chunks {
            let chunk =
                progress.go_on().and(chunk).map_err(|source| Error::Read { offset, source })?;
            // A file may continue after its database.
            let remaining = usize::try_from(db.size() - offset).unwrap_or(usize::MAX);
            let pages = chunk.get(..remaining).unwrap_or(&chunk);
            sink.write(pages)?;
            progress.advance(pages.len() as u64);
            offset += pages.len() as u64;
        }
        Ok(())
    })
}

/// Visits the leaves of an outline, and returns the summaries of the real leaves.
struct SummaryLookup<'a, R> {
    db: &'a Db<R>,
    summaries: &'a LeafSummaries<()>,
    summarizer: LeafSummarizer,
}

impl<R: ReadAt> LeafVisitor for SummaryLookup<'_, R> {
    type ThreadCache = ReadWindow;
    type Out = LeafRecordSummary<()>;

    fn visit_leaf(&self, window: &mut ReadWindow, page: u64, _: &Node<'_>) -> (Self::Out, usize) {
        // A leaf with an invalid record has no summary. Reading it again gives the error.
        let summary = self.summaries.get(page, window).unwrap_or_else(|| {
            match self.db.load_node(&mut ReadWindow::default(), page, 0) {
                Ok(node) => self.summarizer.summarize(page, &node),
                Err(error) => LeafRecordSummary { error: Some(error), ..Default::default() },
            }
        });
        let heap_bytes = summary.heap_bytes();
        (summary, heap_bytes)
    }
}

/// The leaves of the key bucket in revision order.
struct LeafList {
    leaves: Vec<Leaf>,
    records: u32,
    /// The size of the records in the leaves that have only wanted ones.
    min_wanted_bytes: u64,
}
