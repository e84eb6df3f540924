//! Reads batches of pages in file order on several threads, and returns them in request order.
//!
//! The pages of a long-lived tree are scattered across its file, and stored snapshot data is
//! compressed in 4 MiB frames. Reading in key order would decompress each frame about a thousand
//! times. Pages are therefore requested in batches of tens of thousands, and only a small result is
//! kept for each page. If the results still exceed the memory budget, only the first part of the
//! batch is returned.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

use etcdr_schemas::{Diagnose as _, ExitCode, NoProgress, Progress, ReadAt};

use super::db::{ReadWindow, read_ahead_pages};
use super::page::{MAX_DEPTH, Node};
use super::{Bucket, Db, Problem, Root, parse_inline_bucket_page};
use crate::{Error, Result};

/// The size of the file region that one thread reads. It equals the frame size of stored snapshot
/// data, so that no two threads decompress the same frame.
const THREAD_READ_REGION_BYTES: u64 = 4 << 20;
/// The minimum number of pages in a request that justifies a second thread.
const MIN_PAGES_FOR_PARALLEL_READ: usize = 64;

/// The limits on threads and memory for one scan of a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScanBudget {
    /// The maximum number of threads.
    pub workers: usize,
    /// The memory in bytes for the results of one batch of pages. The results are copied twice on
    /// their way to the caller. With less memory, the frames of a fragmented database are
    /// decompressed more often.
    pub answers: usize,
    /// The memory in bytes for the key table. With less memory, a large key space takes more
    /// passes.
    pub table: usize,
}

/// The default memory limits, which allow a typical 16 GiB database to be scanned in one pass.
const DEFAULT_SCAN_BUDGET: ScanBudget =
    ScanBudget { workers: 1, answers: 24 << 20, table: 48 << 20 };

impl From<usize> for ScanBudget {
    /// Creates a budget with `workers` threads and the default memory limits.
    fn from(workers: usize) -> Self {
        Self { workers, ..DEFAULT_SCAN_BUDGET }
    }
}

/// A parallel reader for batches of database pages.
pub(crate) struct PageReader<'a, R> {
    pub(crate) db: &'a Db<R>,
    pub(crate) budget: ScanBudget,
    pub(crate) progress: &'a dyn Progress,
    /// The number of pages that may still be read. A page occurs at most once in a tree, so reading
    /// more pages than the database has indicates a cycle.
    pages_left: AtomicU64,
    /// Whether a corrupt frame of snapshot data marks its pages as unreadable instead of failing
    /// the read.
    tolerates_corrupt_frames: bool,
}

/// The number of pages to request at once for each tree level, adapted so that the results fit in
/// the memory budget.
#[derive(Debug, Default)]
pub(crate) struct PageRequestSizes(Vec<Option<usize>>);

/// The size of the smallest request.
const MIN_REQUEST_PAGES: usize = 16;
/// The assumed size of a result before the first request. A request that is too large is cut short
/// at no cost, whereas one that is too small costs another pass over a scattered file.
const ASSUMED_RESULT_BYTES: usize = 128;
/// The maximum number of pages in one request.
const MAX_REQUEST_PAGES: usize = 256 * 1024;

impl PageRequestSizes {
    /// Returns the number of pages to request at `depth`.
    pub(crate) fn pages_at_depth(&self, budget: ScanBudget, depth: u32) -> usize {
        let size = usize::try_from(depth).ok().and_then(|depth| self.0.get(depth));
        size.copied().flatten().unwrap_or(Self::pages_for(budget, ASSUMED_RESULT_BYTES))
    }

    fn pages_for(budget: ScanBudget, bytes_per_result: usize) -> usize {
        (budget.answers / 4 * 3 / bytes_per_result).clamp(MIN_REQUEST_PAGES, MAX_REQUEST_PAGES)
    }

    /// Adjusts the request size at `depth` to the average size of `results`.
    pub(crate) fn adjust_to_results<T>(
        &mut self,
        budget: ScanBudget,
        depth: u32,
        results: &PageReadResults<T>,
    ) {
        let bytes_per_result = results.memory_bytes / results.values.len().max(1) + 1;
        let depth = usize::try_from(depth).unwrap_or_default();
        if self.0.len() <= depth {
            self.0.resize(depth + 1, None);
        }
        if let Some(size) = self.0.get_mut(depth) {
            *size = Some(Self::pages_for(budget, bytes_per_result));
        }
    }
}

/// The results of one request for pages.
pub(crate) struct PageReadResults<T> {
    /// One result per page, in the requested order. The list may end before the last page.
    pub(crate) values: Vec<Result<T, Problem>>,
    /// The memory that the results occupy.
    memory_bytes: usize,
}

/// The result of parsing one page.
struct PageReadResult<T> {
    /// The position of the page in the request.
    request_index: usize,
    /// The number of pages read, including overflow pages.
    pages_read: u64,
    memory_bytes: usize,
    value: Result<T, Problem>,
}

/// The state of a request that the reader threads share.
struct SharedPageRequest {
    /// The index of the next group of pages to read.
    next_page_group: AtomicUsize,
    /// Results at this index and later are discarded.
    first_discarded_index: AtomicUsize,
    /// The memory that the results of all threads occupy.
    memory_bytes: AtomicUsize,
    /// Set when a thread fails, so that the other threads stop.
    should_stop: AtomicBool,
}

impl<'a, R: ReadAt> PageReader<'a, R> {
    pub(crate) fn new(
        db: &'a Db<R>,
        budget: impl Into<ScanBudget>,
        progress: &'a dyn Progress,
    ) -> Self {
        let pages_left = AtomicU64::new(db.meta().high_water_mark);
        let budget = budget.into();
        Self {
            db,
            budget: ScanBudget { workers: budget.workers.max(1), ..budget },
            progress,
            pages_left,
            tolerates_corrupt_frames: false,
        }
    }

    /// Reads `pages`, and returns the result of calling `parse` on each, in the same order.
    ///
    /// `parse` receives a per-thread cache, the index of the page in `pages`, and the page. It
    /// returns a result and that result's heap size in bytes. If the memory budget runs out, only
    /// the first results are returned, but always at least one. The caller must request the
    /// remaining pages again.
    pub(crate) fn read_pages<S: Default, T: Send>(
        &self,
        pages: &[u64],
        parse: &(dyn Fn(&mut S, usize, &Node<'_>) -> (T, usize) + Sync),
    ) -> Result<PageReadResults<T>> {
        let mut file_order: Vec<(u64, usize)> =
            pages.iter().copied().enumerate().map(|(index, page)| (page, index)).collect();
        file_order.sort_unstable();
        let region_of = |page: u64| {
            page.saturating_mul(u64::from(self.db.page_size())) / THREAD_READ_REGION_BYTES
        };
        let groups: Vec<&[(u64, usize)]> =
            file_order.chunk_by(|a, b| region_of(a.0) == region_of(b.0)).collect();

        let shared = SharedPageRequest {
            next_page_group: AtomicUsize::new(0),
            first_discarded_index: AtomicUsize::new(pages.len()),
            memory_bytes: AtomicUsize::new(0),
            should_stop: AtomicBool::new(false),
        };
        let work = || {
            let results = self.read_page_groups(&groups, &shared, parse);
            if results.is_err() {
                shared.should_stop.store(true, Relaxed);
            }
            results
        };
        let threads = if pages.len() < MIN_PAGES_FOR_PARALLEL_READ {
            1
        } else {
            self.budget.workers.min(groups.len())
        };
        let mut results = run_on_threads(threads, &work)?;

        let index_limit = shared.first_discarded_index.load(Relaxed);
        self.discard_results(&mut results, &shared, index_limit);
        results.sort_unstable_by_key(|result| result.request_index);
        let memory_bytes = shared.memory_bytes.load(Relaxed);
        Ok(PageReadResults {
            values: results.into_iter().map(|result| result.value).collect(),
            memory_bytes,
        })
    }

    /// Runs on each reader thread, and reads groups of pages until none are left. Each group holds
    /// the page IDs and request indexes for one file region.
    fn read_page_groups<S: Default, T>(
        &self,
        groups: &[&[(u64, usize)]],
        shared: &SharedPageRequest,
        parse: &(dyn Fn(&mut S, usize, &Node<'_>) -> (T, usize) + Sync),
    ) -> Result<Vec<PageReadResult<T>>> {
        let mut window = ReadWindow::default();
        let mut cache = S::default();
        let mut results = Vec::new();

        while let Some(group) = groups.get(shared.next_page_group.fetch_add(1, Relaxed)) {
            // After a corrupt frame, skip the rest of its pages instead of fetching the frame
            // again.
            let mut is_damaged = false;
            for (position, &(page, index)) in group.iter().enumerate() {
                if shared.should_stop.load(Relaxed) {
                    return Ok(results);
                }
                if index >= shared.first_discarded_index.load(Relaxed) {
                    continue;
                }

                let following =
                    group.get(position + 1..).unwrap_or_default().iter().map(|(page, _)| *page);
                let pages = read_ahead_pages(page, following, self.db.source().has_cheap_seeks());
                let read_ahead = pages * u64::from(self.db.page_size());
                let loaded = if is_damaged {
                    Err(Problem::Unreadable)
                } else {
                    self.load_node(&mut window, page, read_ahead)?
                };
                is_damaged = matches!(loaded, Err(Problem::Unreadable));

                let result = match loaded {
                    Ok(node) => {
                        self.progress.advance(node.size());
                        self.progress.go_on().map_err(|source| {
                            let offset = page.saturating_mul(self.db.page_size().into());
                            Error::Read { offset, source }
                        })?;
                        let pages_read = node.size() / u64::from(self.db.page_size());
                        let (value, heap_bytes) = parse(&mut cache, index, &node);
                        let memory_bytes = heap_bytes + size_of::<PageReadResult<T>>();
                        PageReadResult {
                            request_index: index,
                            pages_read,
                            memory_bytes,
                            value: Ok(value),
                        }
                    }
                    Err(problem) => PageReadResult {
                        request_index: index,
                        pages_read: 0,
                        memory_bytes: 0,
                        value: Err(problem),
                    },
                };

                let total_bytes = shared.memory_bytes.fetch_add(result.memory_bytes, Relaxed)
                    + result.memory_bytes;
                results.push(result);
                if total_bytes > self.budget.answers {
                    self.shrink_to_budget(&mut results, shared);
                }
            }
        }
        Ok(results)
    }

    /// Loads one page. If `tolerates_corrupt_frames` is set, a corrupt frame yields
    /// [`Problem::Unreadable`].
    fn load_node<'w>(
        &self,
        window: &'w mut ReadWindow,
        page: u64,
        read_ahead: u64,
    ) -> Result<Result<Node<'w>, Problem>> {
        match self.db.load_node_with_budget(window, page, read_ahead, &self.pages_left) {
            Err(error)
                if self.tolerates_corrupt_frames && error.exit_code() == ExitCode::Damaged =>
            {
                Ok(Err(Problem::Unreadable))
            }
            loaded => loaded,
        }
    }

    /// Repeatedly discards the later half of the results until the rest fits the memory budget. The
    /// first results are kept, because the caller consumes them in order and requests the rest
    /// again.
    fn shrink_to_budget<T>(
        &self,
        results: &mut Vec<PageReadResult<T>>,
        shared: &SharedPageRequest,
    ) {
        // Another thread may have lowered the limit already.
        self.discard_results(results, shared, shared.first_discarded_index.load(Relaxed));
        while shared.memory_bytes.load(Relaxed) > self.budget.answers {
            let index_limit = shared.first_discarded_index.load(Relaxed);
            if index_limit <= 1 {
                return;
            }
            let previous_limit =
                shared.first_discarded_index.fetch_min(index_limit.div_ceil(2), Relaxed);
            self.discard_results(results, shared, previous_limit.min(index_limit.div_ceil(2)));
        }
    }

    /// Drops the results at `index_limit` and later, and refunds their memory and pages.
    fn discard_results<T>(
        &self,
        results: &mut Vec<PageReadResult<T>>,
        shared: &SharedPageRequest,
        index_limit: usize,
    ) {
        results.retain(|result| {
            let keep = result.request_index < index_limit;
            if !keep {
                shared.memory_bytes.fetch_sub(result.memory_bytes, Relaxed);
                self.pages_left.fetch_add(result.pages_read, Relaxed);
            }
            keep
        });
    }
}

/// Runs `work` on `threads` threads, including the current one, and concatenates the results.
pub(crate) fn run_on_threads<T: Send>(
    threads: usize,
    work: &(dyn Fn() -> Result<Vec<T>> + Sync),
) -> Result<Vec<T>> {
    if threads <= 1 {
        return work();
    }
    std::thread::scope(|scope| {
        let handles: Vec<_> = (1..threads).map(|_| scope.spawn(work)).collect();
        let mut combined = work();
        for handle in handles {
            let thread_results = handle.join().unwrap_or(Err(Error::Stopped));
            combined = match (combined, thread_results) {
                (Ok(mut combined), Ok(thread_results)) => {
                    combined.extend(thread_results);
                    Ok(combined)
                }
                (Err(error), _) | (_, Err(error)) => Err(error),
            };
        }
        combined
    })
}

// Walking the leaves of a bucket. Several threads read them in file order, and the calling thread
// consumes the results in key order.

/// Computes a result for each leaf. Its methods may be called on any thread and in any order.
pub(crate) trait LeafVisitor: Sync {
    /// The state that each thread reuses between leaves.
    type ThreadCache: Default;
    /// The result for one leaf.
    type Out: Send;

    /// Processes one leaf, and returns the result and its heap size in bytes.
    fn visit_leaf(
        &self,
        cache: &mut Self::ThreadCache,
        page: u64,
        node: &Node<'_>,
    ) -> (Self::Out, usize);

    /// Returns the result that stands in for a corrupt page and its subtree. With `None`, a corrupt
    /// page ends the walk with an error.
    fn corrupt_page_substitute(&self) -> Option<Self::Out> {
        None
    }

    /// Returns the memory in bytes for results that are computed before the tree is known,
    /// including those for free pages.
    ///
    /// Branches are scattered across the file. With 0, the snapshot data is therefore read twice:
    /// once for the branches and once for the leaves.
    fn preload_bytes(&self) -> usize {
        0
    }

    /// Processes a leaf of a bucket other than `key`. Only the structural check calls this, and
    /// most visitors ignore such leaves.
    fn visit_non_key_bucket_leaf(&self, _: &Node<'_>) -> Option<(Self::Out, usize)> {
        None
    }
}

/// A callback that receives batches of page IDs and leaf results in key order, and returns whether
/// to continue.
pub(crate) type LeafBatchConsumer<'a, O> = dyn FnMut(Vec<(u64, O)>) -> Result<ControlFlow<()>> + 'a;

/// A visitor that ignores all leaves.
pub(crate) struct NoopLeafVisitor;

impl LeafVisitor for NoopLeafVisitor {
    type ThreadCache = ();
    type Out = ();

    fn visit_leaf(&self, (): &mut (), _: u64, _: &Node<'_>) -> ((), usize) {
        ((), 0)
    }
}

/// Runs `visitor` on each leaf of a bucket, and passes the results to `consume_leaves` in key
/// order.
///
/// The database does not need to have passed the structural check. A corrupt page is an error,
/// unless the visitor provides a substitute result.
pub(crate) fn walk_leaves<R: ReadAt, L: LeafVisitor>(
    db: &Db<R>,
    bucket: &Bucket,
    budget: impl Into<ScanBudget>,
    visitor: &L,
    consume_leaves: &mut LeafBatchConsumer<'_, L::Out>,
) -> Result<()> {
    match &bucket.root {
        Root::Inline { page, image } => {
            let node =
                parse_inline_bucket_page(image).map_err(|problem| db.page_error(*page, problem))?;
            let (output, _) = visitor.visit_leaf(&mut L::ThreadCache::default(), *page, &node);
            consume_leaves(vec![(*page, output)]).map(|_| ())
        }
        Root::Page(root) => {
            let tolerates_corrupt_frames = visitor.corrupt_page_substitute().is_some();
            let reader =
                PageReader { tolerates_corrupt_frames, ..PageReader::new(db, budget, &NoProgress) };
            let preloaded = PreloadedPages::read(&reader, visitor)?;
            let mut walker = TreeWalker {
                reader,
                preloaded,
                request_sizes: PageRequestSizes::default(),
                visitor,
                consume_leaves,
            };
            walker.walk_level(&[*root], 0).map(|_| ())
        }
    }
}

/// The number of collected child pages at which the walk descends to the next level.
const MAX_PENDING_CHILD_PAGES: usize = 256 * 1024;

/// The state of a [`walk_leaves`] over a bucket that is not inline.
struct TreeWalker<'a, 'b, R, L: LeafVisitor> {
    reader: PageReader<'a, R>,
    preloaded: PreloadedPages<L::Out>,
    request_sizes: PageRequestSizes,
    visitor: &'a L,
    consume_leaves: &'a mut LeafBatchConsumer<'b, L::Out>,
}

/// The result for a leaf, or the child page IDs of a branch.
enum VisitedPage<O> {
    Leaf(O),
    Branch(Vec<u64>),
}

impl<R: ReadAt, L: LeafVisitor> TreeWalker<'_, '_, R, L> {
    /// Walks the subtrees of `pages`, which are all at `depth`. The recursion is limited to
    /// [`MAX_DEPTH`] levels.
    fn walk_level(&mut self, pages: &[u64], depth: u32) -> Result<ControlFlow<()>> {
        let db = self.reader.db;
        let mut rest = pages;
        let mut children = Vec::new();
        while let Some(first) = rest.first() {
            if depth >= MAX_DEPTH {
                return Err(db.page_error(*first, Problem::Depth(MAX_DEPTH)));
            }

            let request_pages = self.request_sizes.pages_at_depth(self.reader.budget, depth);
            let requested = rest.get(..request_pages).unwrap_or(rest);
            let visitor = self.visitor;
            let results = self.visit_pages(requested, depth)?;
            let (visited_pages, unvisited) = rest.split_at(results.len());
            rest = unvisited;

            let mut leaves = Vec::new();
            for (page, result) in visited_pages.iter().zip(results) {
                let substitute = |problem| {
                    // A cycle must end the walk, so it never gets a substitute.
                    let output =
                        visitor.corrupt_page_substitute().filter(|_| problem != Problem::Shared);
                    output.map(VisitedPage::Leaf).ok_or_else(|| db.page_error(*page, problem))
                };
                match result.or_else(substitute)? {
                    // A valid tree has all its leaves on one level. Flushing the earlier branches
                    // keeps the key order even if it does not.
                    VisitedPage::Leaf(output) => {
                        if self
                            .flush_leaves_and_children(&mut Vec::new(), &mut children, depth)?
                            .is_break()
                        {
                            return Ok(ControlFlow::Break(()));
                        }
                        leaves.push((*page, output));
                    }
                    VisitedPage::Branch(page_ids) => {
                        children.extend(page_ids);
                        let is_full = children.len() >= MAX_PENDING_CHILD_PAGES;
                        if (is_full || !leaves.is_empty())
                            && self
                                .flush_leaves_and_children(&mut leaves, &mut children, depth)?
                                .is_break()
                        {
                            return Ok(ControlFlow::Break(()));
                        }
                    }
                }
            }
            if !leaves.is_empty() && (self.consume_leaves)(leaves)?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        self.flush_leaves_and_children(&mut Vec::new(), &mut children, depth)
    }

    /// Returns the results for the first pages of `pages`, at least one, using preloaded results
    /// where possible.
    fn visit_pages(
        &mut self,
        pages: &[u64],
        depth: u32,
    ) -> Result<Vec<Result<VisitedPage<L::Out>, Problem>>> {
        let mut unloaded = pages.to_vec();
        unloaded.retain(|page| self.preloaded.slot(*page).is_none());

        let visitor = self.visitor;
        let visit = |cache: &mut L::ThreadCache, index: usize, node: &Node<'_>| {
            let page = unloaded.get(index).copied().unwrap_or_default();
            visit_page(visitor, cache, page, node, depth)
        };
        let results = self.reader.read_pages(&unloaded, &visit)?;
        if !unloaded.is_empty() {
            self.request_sizes.adjust_to_results(self.reader.budget, depth, &results);
        }

        let mut results = results.values.into_iter();
        let next_result = |page: &u64| match self.preloaded.slot(*page) {
            Some(slot) => Some(slot.take().ok_or(Problem::Shared)),
            None => results.next().map(Result::flatten),
        };
        Ok(pages.iter().map_while(next_result).collect())
    }

    /// Passes the collected leaves to the consumer, and then walks the collected children.
    fn flush_leaves_and_children(
        &mut self,
        leaves: &mut Vec<(u64, L::Out)>,
        children: &mut Vec<u64>,
        depth: u32,
    ) -> Result<ControlFlow<()>> {
        if !leaves.is_empty() && (self.consume_leaves)(std::mem::take(leaves))?.is_break() {
            return Ok(ControlFlow::Break(()));
        }
        if children.is_empty() {
            return Ok(ControlFlow::Continue(()));
        }
        self.walk_level(&std::mem::take(children), depth + 1)
    }
}

/// The results for the pages of one file region, sorted by page ID. Each can be taken once.
type PreloadedRegion<O> = Vec<(u64, Option<VisitedPage<O>>)>;

/// The results computed before the walk starts, keyed by the first page ID of their region.
struct PreloadedPages<O>(BTreeMap<u64, PreloadedRegion<O>>);

impl<O: Send> PreloadedPages<O> {
    /// Visits pages in file order until the visitor's preload budget is used up.
    fn read<R: ReadAt, L: LeafVisitor<Out = O>>(
        reader: &PageReader<'_, R>,
        visitor: &L,
    ) -> Result<Self> {
        let db = reader.db;
        let bytes_left = AtomicUsize::new(visitor.preload_bytes());
        let page_size = u64::from(db.page_size());
        let end = db.meta().high_water_mark;
        let region_pages = (THREAD_READ_REGION_BYTES / page_size).max(1);
        let next_region = AtomicU64::new(0);
        // Allow twice the page count, because free pages can overlap pages that are in use.
        let reader = PageReader { pages_left: AtomicU64::new(end.saturating_mul(2)), ..*reader };

        let work = || {
            let mut window = ReadWindow::default();
            let mut cache = L::ThreadCache::default();
            let mut regions = Vec::new();
            while bytes_left.load(Relaxed) > 0
                && let first = next_region.fetch_add(region_pages, Relaxed)
                && first < end
            {
                let mut pages = Vec::new();
                for page in (first..end.min(first + region_pages))
                    .take_while(|_| bytes_left.load(Relaxed) > 0)
                {
                    let loaded = reader.load_node(
                        &mut window,
                        page,
                        (first + region_pages - page) * page_size,
                    );
                    let node = match loaded.inspect_err(|_| bytes_left.store(0, Relaxed))? {
                        Ok(node) => node,
                        Err(Problem::Unreadable) => break,
                        Err(_) => continue,
                    };

                    if let (Ok(visited), heap_bytes) =
                        visit_page(visitor, &mut cache, page, &node, 1)
                    {
                        let memory_bytes = heap_bytes + size_of::<(u64, VisitedPage<O>)>();
                        let _ = bytes_left.try_update(Relaxed, Relaxed, |bytes_left| {
                            Some(bytes_left.saturating_sub(memory_bytes))
                        });
                        pages.push((page, Some(visited)));
                    }
                }
                pages.shrink_to_fit();
                regions.push((first, pages));
            }
            Ok(regions)
        };

        let threads = if visitor.preload_bytes() > 0 { reader.budget.workers } else { 1 };
        Ok(Self(run_on_threads(threads, &work)?.into_iter().collect()))
    }

    /// Returns the slot of a preloaded page. The slot is empty once its result has been taken.
    fn slot(&mut self, page: u64) -> Option<&mut Option<VisitedPage<O>>> {
        let (_, pages) = self.0.range_mut(..=page).next_back()?;
        let index = pages.binary_search_by_key(&page, |(page, _)| *page).ok()?;
        pages.get_mut(index).map(|(_, slot)| slot)
    }
}

/// Runs `visitor` on a leaf, or lists the children of a branch. Also returns the result's heap size
/// in bytes.
fn visit_page<L: LeafVisitor>(
    visitor: &L,
    cache: &mut L::ThreadCache,
    page: u64,
    node: &Node<'_>,
    depth: u32,
) -> (Result<VisitedPage<L::Out>, Problem>, usize) {
    if depth > 0 && node.count() == 0 {
        return (Err(Problem::Empty), 0);
    }
    if node.is_leaf() {
        let (output, memory_bytes) = visitor.visit_leaf(cache, page, node);
        return (Ok(VisitedPage::Leaf(output)), memory_bytes);
    }

    let children: Result<Vec<_>, _> =
        node.children().map(|element| element.map(|element| element.child)).collect();
    match children {
        Ok(children) if children.is_empty() => (Err(Problem::Empty), 0),
        Ok(children) => {
            let memory_bytes = children.len() * 8;
            (Ok(VisitedPage::Branch(children)), memory_bytes)
        }
        Err(problem) => (Err(problem), 0),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use etcdr_schemas::NoProgress;

    use super::*;
    use crate::format::bolt::writer::Writer;

    fn database() -> Vec<u8> {
        let mut writer = Writer::create(Cursor::new(Vec::new()), 1024).unwrap();
        writer.bucket(b"key").unwrap();
        for n in 0u32..2000 {
            writer.row(&n.to_be_bytes(), &[7; 300]).unwrap();
        }
        writer.finish().unwrap().into_inner()
    }

    #[test]
    fn results_are_returned_in_request_order() {
        let db = Db::open(database()).unwrap();
        let mut pages: Vec<u64> = (2..600).collect();
        pages.reverse();
        pages.swap(3, 400);
        for workers in [1, 2, 5] {
            let reader = PageReader::new(&db, workers, &NoProgress);
            let results =
                reader.read_pages(&pages, &|(): &mut (), index, _: &Node<'_>| (index, 1)).unwrap();
            let indexes: Vec<_> = results.values.into_iter().map(Result::unwrap).collect();
            assert_eq!(indexes, (0..pages.len()).collect::<Vec<_>>(), "{workers}");
        }
    }

    #[test]
    fn results_over_the_memory_budget_are_requested_again() {
        let db = Db::open(database()).unwrap();
        let pages: Vec<u64> = (2..600).collect();
        for workers in [1, 3] {
            let reader = PageReader::new(&db, workers, &NoProgress);
            let mut start = 0;
            let mut calls = 0;
            while start < pages.len() {
                let parse = |(): &mut (), index, _: &Node<'_>| {
                    (start + index, ScanBudget::from(1).answers / 10)
                };
                let results = reader.read_pages(&pages[start..], &parse).unwrap().values;
                assert!(!results.is_empty() && results.len() <= 10, "{}", results.len());
                for (index, result) in (start..).zip(&results) {
                    assert_eq!(result.as_ref().unwrap(), &index);
                }
                start += results.len();
                calls += 1;
            }
            assert!(calls >= 60, "{calls}");
        }
    }

    #[test]
    fn page_reads_are_limited_to_the_size_of_the_database() {
        let db = Db::open(database()).unwrap();
        let reader = PageReader::new(&db, 2, &NoProgress);
        let pages = vec![5; 5000];
        let results =
            reader.read_pages(&pages, &|(): &mut (), _, _: &Node<'_>| ((), 1)).unwrap().values;
        let ok_count = results.iter().filter(|result| result.is_ok()).count() as u64;
        assert!(ok_count <= db.meta().high_water_mark, "{ok_count}");
        assert!(results.contains(&Err(Problem::Shared)));
    }

    /// Counts the records in each leaf. The field is the preload budget in bytes.
    struct RowCounter(usize);

    impl LeafVisitor for RowCounter {
        type ThreadCache = ();
        type Out = u16;

        fn visit_leaf(&self, (): &mut (), _: u64, node: &Node<'_>) -> (u16, usize) {
            (node.count(), 0)
        }

        fn preload_bytes(&self) -> usize {
            self.0
        }
    }

    #[test]
    fn walk_returns_the_same_leaves_for_any_preload_budget() {
        let file = crate::local::LocalFile::open("tests/data/busy-3.5.30.db".as_ref()).unwrap();
        let db = Db::open(file).unwrap();
        let bucket = db.bucket(b"key").unwrap().unwrap();
        let leaves = |preload_bytes| {
            let mut batches = Vec::new();
            let mut consume = |leaves| {
                batches.push(leaves);
                Ok(ControlFlow::Continue(()))
            };
            walk_leaves(&db, &bucket, 2, &RowCounter(preload_bytes), &mut consume).unwrap();
            batches.concat()
        };
        assert!(leaves(0).len() > 1);
        for preload_bytes in [1, 100, 200, 400, 1 << 20] {
            assert_eq!(leaves(preload_bytes), leaves(0), "{preload_bytes}");
        }
    }
}
