//! Checks the page structure of a bbolt database: each page of each B+tree must be used exactly
//! once, have valid contents for its position, and have its keys in order.
//!
//! This finds the same problems as `bbolt check` (FORMATS.md 1.9). It also checks inline buckets,
//! and that the keys of the `key` bucket are revisions. Several threads read batches of pages in
//! file order, so that compressed snapshot data is decompressed about once. The results are
//! evaluated in key order, and the check continues after a finding wherever the remaining pages are
//! readable. It needs one bit of memory per page (two if a freelist is stored) and one batch per
//! tree level.

use std::ops::ControlFlow;

use etcdr_schemas::report::{Finding, Severity};
use etcdr_schemas::{Progress, ReadAt};
use findings::{FindingCollector, LostKeyRange};
use page::{
    BranchChildren, BucketTreeId, PageBitmap, PageCheckResult, PageContent, PendingPageBatch,
    check_leaf, check_page,
};

use super::error_to_finding;
use crate::Result;
use crate::format::bolt::db::ReadWindow;
use crate::format::bolt::page_reader::{
    LeafBatchConsumer, LeafVisitor, NoopLeafVisitor, PageReader, PageRequestSizes, ScanBudget,
};
use crate::format::bolt::{Bucket, Db, MAX_BUCKETS, Problem, Root, parse_inline_bucket_page};
use crate::format::buckets;
use crate::format::facts::{self, ImageFacts};

mod findings;
mod outline;
mod page;
mod strays;

pub use outline::Outline;
pub(crate) use strays::{UnreachablePages, scan_all_pages_as_unreachable};

/// Checks the page structure of a database on `workers` threads. An empty result means that the
/// structure is intact.
///
/// # Errors
/// Fails only if the database cannot be read. Corruption is reported as a finding.
pub fn check<R: ReadAt>(
    db: &Db<R>,
    workers: usize,
    progress: &dyn Progress,
) -> Result<Vec<Finding>> {
    check_with_visitor(db, workers, progress, &NoopLeafVisitor, &mut |_| {
        Ok(ControlFlow::Continue(()))
    })
}

/// Like [`check`], but stays within `budget` and also passes each leaf of the `key` bucket to
/// `visitor`.
///
/// `consume_leaves` receives the visitor's results in key order. The results are reliable only if
/// the check finds no corruption.
///
/// # Errors
/// Fails if the database cannot be read, or if `consume_leaves` returns an error.
pub(crate) fn check_with_visitor<R: ReadAt, L: LeafVisitor>(
    db: &Db<R>,
    budget: impl Into<ScanBudget>,
    progress: &dyn Progress,
    visitor: &L,
    consume_leaves: &mut LeafBatchConsumer<'_, L::Out>,
) -> Result<Vec<Finding>> {
    let result =
        check_with_observer(db, budget, progress, visitor, consume_leaves, &mut NoopPageObserver)?;
    Ok(result.findings)
}

/// Returns `true` if `finding` is corruption that affects more than the stored freelist. A restore
/// discards the freelist, and etcd builds a new one.
#[must_use]
pub fn is_damage_beyond_freelist(finding: &Finding) -> bool {
    let is_in_freelist = finding.code.starts_with("bolt.freelist.")
        || [Problem::FreelistId(0), Problem::Unreachable]
            .map(Problem::code)
            .contains(&&*finding.code);
    finding.severity == Severity::Damage && !is_in_freelist
}

/// The detailed result of the structural check.
#[derive(Debug, Clone)]
pub(crate) struct StructureCheckResult {
    /// The problems found.
    pub(crate) findings: Vec<Finding>,
    /// The number of pages in use, including the meta pages and the freelist.
    pub(crate) used_pages: u64,
    /// The number of subtrees that could not be read.
    pub(crate) lost_subtrees: u64,
    /// A summary of the unreachable pages, or `None` if no subtree was lost.
    pub(crate) unreachable_pages: Option<UnreachablePages>,
}

/// Like [`check_with_visitor`], but also reports buckets and pages to `observer`. For a corrupt
/// database, it reports those that are readable.
///
/// # Errors
/// See [`check_with_visitor`].
pub(crate) fn check_with_observer<R: ReadAt, L: LeafVisitor>(
    db: &Db<R>,
    budget: impl Into<ScanBudget>,
    progress: &dyn Progress,
    visitor: &L,
    consume_leaves: &mut LeafBatchConsumer<'_, L::Out>,
    observer: &mut dyn PageObserver,
) -> Result<StructureCheckResult> {
    progress.begin("structure", Some(db.size()));
    let mut checker = StructureChecker::new(
        PageReader::new(db, budget, progress),
        visitor,
        consume_leaves,
        observer,
    );
    let result = checker.run();
    progress.end();

    result.map(|unreachable_pages| StructureCheckResult {
        used_pages: checker.used_pages.count(),
        lost_subtrees: checker.findings.lost_subtree_count(),
        findings: checker.findings.into_findings(),
        unreachable_pages,
    })
}

/// Walks every B+tree of a database level by level, and collects the findings.
struct StructureChecker<'a, 'b, R, L: LeafVisitor> {
    reader: PageReader<'a, R>,
    request_sizes: PageRequestSizes,
    visitor: &'a L,
    consume_leaves: &'a mut LeafBatchConsumer<'b, L::Out>,
    observer: &'a mut dyn PageObserver,
    used_pages: PageBitmap,
    findings: FindingCollector,
    /// The buckets listed in the root bucket that have not been checked yet.
    pending_buckets: Vec<Bucket>,
}

impl<'a, 'b, R: ReadAt, L: LeafVisitor> StructureChecker<'a, 'b, R, L> {
    fn new(
        reader: PageReader<'a, R>,
        visitor: &'a L,
        consume_leaves: &'a mut LeafBatchConsumer<'b, L::Out>,
        observer: &'a mut dyn PageObserver,
    ) -> Self {
        let used_pages = PageBitmap::new(reader.db.meta().high_water_mark);
        let findings = FindingCollector::new(reader.db.page_size());
        let request_sizes = PageRequestSizes::default();
        let buckets = Vec::new();
        Self {
            reader,
            request_sizes,
            visitor,
            consume_leaves,
            observer,
            used_pages,
            findings,
            pending_buckets: buckets,
        }
    }

    /// Runs the check. Returns a summary of the unreachable pages if any subtree was lost.
    fn run(&mut self) -> Result<Option<UnreachablePages>> {
        let db = self.reader.db;
        self.check_meta_pages();

        let mut roots = PendingPageBatch::default();
        self.enqueue_root_page(&mut roots, db.meta().root, BucketTreeId::ROOT_BUCKET);
        self.check_page_batch(&roots, 0)?;
        self.check_buckets()?;

        // The freelist comes last, so that its findings never displace those of a tree.
        let mut window = ReadWindow::default();
        let free_pages =
            strays::read_freelist(db, &mut window, &mut self.used_pages, &mut self.findings)?;
        if let Some(free_pages) = &free_pages {
            strays::check_pages_used_or_free(free_pages, &self.used_pages, &mut self.findings);
        }
        if self.findings.lost_subtree_count() == 0 {
            return Ok(None);
        }
        strays::count_lost_subtree_pages(
            db,
            &self.used_pages,
            free_pages.as_ref(),
            &mut self.findings,
        )
        .map(Some)
    }

    fn check_meta_pages(&mut self) {
        let metas = self.reader.db.meta_pages();
        for (page, (is_valid, has_header)) in
            (0..).zip(metas.is_valid.into_iter().zip(metas.has_valid_header))
        {
            if !is_valid {
                self.findings.add_page_problem(page, Problem::OneMeta);
            } else if !has_header {
                self.findings.add_page_problem(page, Problem::MetaHeader);
            }
            self.used_pages.insert(page);
        }
    }

    fn check_buckets(&mut self) -> Result<()> {
        let buckets = std::mem::take(&mut self.pending_buckets);
        for (index, bucket) in (0..).zip(&buckets) {
            self.findings.push_bucket_name(bucket.name.clone());
            self.observer.observe_bucket(bucket);
            let tree = BucketTreeId::from_bucket(index, &bucket.name);

            match &bucket.root {
                Root::Page(root) => {
                    let mut batch = PendingPageBatch::default();
                    self.enqueue_root_page(&mut batch, *root, tree);
                    // The size of the results differs between buckets, so discard the previous
                    // estimate.
                    self.request_sizes = PageRequestSizes::default();
                    self.check_page_batch(&batch, 0)?;
                }
                Root::Inline { page, image } => self.check_inline_bucket(*page, tree, image)?,
            }
        }
        Ok(())
    }

    fn check_inline_bucket(&mut self, page: u64, tree: BucketTreeId, image: &[u8]) -> Result<()> {
        match parse_inline_bucket_page(image) {
            Ok(node) => {
                let defects = check_leaf(&node, tree, None, None);
                // An inline page must end exactly where its last value ends.
                let has_gap = defects.unreadable_tail.is_none()
                    && defects.problems.is_empty()
                    && !node.has_no_trailing_bytes();
                let gap = has_gap.then_some(Problem::Gap);
                self.findings.add_unreadable_tail(
                    page,
                    tree,
                    defects.unreadable_tail.as_ref(),
                    LostKeyRange::WHOLE_TREE,
                );
                self.findings.add_tree_problems(page, tree, &defects.problems);
                self.findings.add_tree_problems(page, tree, gap.as_slice());

                let output = if tree.is_key_bucket() {
                    Some(self.visitor.visit_leaf(&mut L::ThreadCache::default(), page, &node))
                } else {
                    self.visitor.visit_non_key_bucket_leaf(&node)
                };
                if let Some((output, _)) = output {
                    self.flush_leaves(&mut vec![(page, output)])?;
                }
            }
            Err(problem) => {
                self.findings.add_lost_subtree(page, tree, problem, LostKeyRange::WHOLE_TREE);
            }
        }
        Ok(())
    }

    fn enqueue_root_page(&mut self, batch: &mut PendingPageBatch, page: u64, tree: BucketTreeId) {
        match self.mark_page_used(page) {
            Ok(()) => batch.push(page, tree, None),
            Err(problem) => {
                self.findings.add_lost_subtree(page, tree, problem, LostKeyRange::WHOLE_TREE);
            }
        }
    }

    /// Marks a page as used. Fails if the page number is out of range or the page is already in
    /// use.
    fn mark_page_used(&mut self, page: u64) -> Result<(), Problem> {
        let high_water_mark = self.reader.db.meta().high_water_mark;
        if !(2..high_water_mark).contains(&page) {
            return Err(Problem::Range(high_water_mark));
        }
        if self.used_pages.insert(page) { Ok(()) } else { Err(Problem::Shared) }
    }

    /// Checks the pages of a batch and all their descendants. Recurses once per tree level, and the
    /// depth of a tree is limited.
    fn check_page_batch(&mut self, batch: &PendingPageBatch, depth: u32) -> Result<()> {
        let pages = batch.page_ids();
        let mut start = 0;
        let mut next_level = PendingPageBatch::default();

        while start < pages.len() {
            let remaining = pages.get(start..).unwrap_or_default();
            let request_pages = self.request_sizes.pages_at_depth(self.reader.budget, depth);
            let requested = remaining.get(..request_pages).unwrap_or(remaining);
            let visitor = self.visitor;
            let results = self.reader.read_pages(requested, &|cache, index, node| {
                let (result, heap_bytes) =
                    check_page(visitor, cache, batch, start + index, depth, node);
                ((node.size(), result), heap_bytes)
            })?;
            self.request_sizes.adjust_to_results(self.reader.budget, depth, &results);

            let mut leaves = Vec::new();
            for (index, read_result) in (start..).zip(results.values) {
                start = index + 1;
                let output =
                    self.record_page_result(batch, index, depth, read_result, &mut next_level);
                // A valid tree has all its leaves on one level. If leaves and branches are mixed,
                // flush at each change of kind, so that the leaves stay in key order.
                let kind_changed =
                    if output.is_some() { next_level.len() > 0 } else { !leaves.is_empty() };
                if kind_changed || next_level.is_full(self.reader.budget.answers) {
                    self.flush_leaves(&mut leaves)?;
                    self.check_page_batch(&std::mem::take(&mut next_level), depth + 1)?;
                }
                leaves.extend(output);
            }

            self.flush_leaves(&mut leaves)?;
        }

        drop(pages);
        if next_level.len() == 0 { Ok(()) } else { self.check_page_batch(&next_level, depth + 1) }
    }

    /// Passes the buffered results of the visitor to `consume_leaves`, and empties the buffer.
    fn flush_leaves(&mut self, leaves: &mut Vec<(u64, L::Out)>) -> Result<()> {
        if leaves.is_empty() {
            return Ok(());
        }
        // Ignore a request to stop early, because the check must read every page.
        (self.consume_leaves)(std::mem::take(leaves)).map(|_| ())
    }

    /// Records the findings for one page, and queues its children in `next_level`. Returns the page
    /// number and the visitor's result if the page is a leaf.
    fn record_page_result(
        &mut self,
        batch: &PendingPageBatch,
        index: usize,
        depth: u32,
        read_result: Result<(u64, PageCheckResult<L::Out>), Problem>,
        next_level: &mut PendingPageBatch,
    ) -> Option<(u64, L::Out)> {
        let item = batch.get(index)?;
        let page = item.page;
        let tree = item.tree;
        let (lower, upper) = batch.key_bounds(item);
        let bounds = LostKeyRange::new(lower, upper);

        let (size, result) = match read_result {
            Ok(read_result) => read_result,
            Err(problem) => {
                self.findings.add_lost_subtree(page, tree, problem, bounds);
                return None;
            }
        };

        self.findings.add_unreadable_tail(page, tree, result.unreadable_tail.as_ref(), bounds);

        let page_count = size / u64::from(self.reader.db.page_size());
        for overflow_page in page + 1..page + page_count {
            if let Err(problem) = self.mark_page_used(overflow_page) {
                self.findings.add_tree_problem(overflow_page, tree, problem);
            }
        }

        match result.content {
            PageContent::Skipped => {}
            PageContent::Leaf(output) => {
                self.findings.add_tree_problems(page, tree, &result.problems);
                return Some((page, output));
            }
            PageContent::RootBucketLeaf(buckets) => {
                self.observer.observe_root_page(page_count);
                self.enqueue_buckets(page, buckets);
            }
            PageContent::Branch(children) => {
                if tree.is_root_bucket() {
                    self.observer.observe_root_page(page_count);
                } else {
                    self.observer.observe_branch(page_count, depth);
                }
                self.enqueue_children(page, tree, upper, &children, next_level);
            }
        }
        self.findings.add_tree_problems(page, tree, &result.problems);
        None
    }

    /// Queues the children of a branch page, and reports those that cannot be followed.
    fn enqueue_children(
        &mut self,
        page: u64,
        tree: BucketTreeId,
        upper: Option<&[u8]>,
        children: &BranchChildren,
        next_level: &mut PendingPageBatch,
    ) {
        let mut entries = children.iter().peekable();
        while let Some((child, key)) = entries.next() {
            match self.mark_page_used(child) {
                Ok(()) => next_level.push(child, tree, Some(key)),
                Err(problem) => {
                    next_level.skip_child(key);
                    let next_key = entries.peek().map(|(_, next_key)| *next_key).or(upper);
                    let bounds = LostKeyRange::new(Some(key), next_key);
                    self.findings.add_lost_child(child, page, tree, problem, bounds);
                }
            }
        }
        next_level.end_branch(upper);
    }

    /// Queues the buckets listed in a leaf of the root bucket, and reports invalid entries.
    fn enqueue_buckets(&mut self, page: u64, entries: Vec<Result<Bucket, Problem>>) {
        for entry in entries {
            match entry {
                Ok(_) if self.pending_buckets.len() >= MAX_BUCKETS => {
                    return self.findings.add_page_problem(page, Problem::Buckets(MAX_BUCKETS));
                }
                Ok(bucket) => self.pending_buckets.push(bucket),
                Err(problem) => self.findings.add_page_problem(page, problem),
            }
        }
    }
}

impl BucketTreeId {
    fn from_bucket(index: u16, name: &[u8]) -> Self {
        Self::new(index, name == buckets::KEY)
    }
}

/// An observer that receives each bucket of the structural check, followed by its branch pages.
///
/// Leaf pages are passed to a [`LeafVisitor`] instead.
pub(crate) trait PageObserver {
    /// Receives a page of the root bucket that spans `page_count` physical pages.
    fn observe_root_page(&mut self, page_count: u64);

    /// Receives a bucket before any of its pages.
    fn observe_bucket(&mut self, bucket: &Bucket);

    /// Receives a branch page of the current bucket. The branch spans `page_count` physical pages
    /// and has `depth` levels above it.
    fn observe_branch(&mut self, page_count: u64, depth: u32);
}

/// An observer that ignores all pages and buckets.
pub(crate) struct NoopPageObserver;

impl PageObserver for NoopPageObserver {
    fn observe_root_page(&mut self, _: u64) {}

    fn observe_bucket(&mut self, _: &Bucket) {}

    fn observe_branch(&mut self, _: u64, _: u32) {}
}

// The `structure` level, which combines the structural check with the database's metadata.

/// The result of verifying a database at the `structure` level.
#[derive(Debug, Clone)]
pub struct Structure {
    /// The metadata stored in the database, or `None` if it cannot be read.
    pub facts: Option<ImageFacts>,
    /// The problems found.
    pub findings: Vec<Finding>,
}

/// Verifies a database at the `structure` level: checks the page graph, and that etcd's metadata
/// records are readable. It reads the database on `workers` threads.
///
/// # Errors
/// Returns [`Error::Read`](crate::Error::Read) if the database cannot be read.
pub fn structure<R: ReadAt>(
    image: R,
    workers: usize,
    progress: &dyn Progress,
) -> Result<Structure> {
    let mut structure = Structure { facts: None, findings: Vec::new() };
    let db = match Db::open(image) {
        Ok(db) => db,
        Err(error) => {
            structure.findings.push(error_to_finding(error)?);
            return Ok(structure);
        }
    };

    let findings = check(&db, workers, progress)?;
    Structure::from_findings(&db, findings)
}

impl Structure {
    /// Combines the findings of the structural check with the metadata read from `db`.
    pub(crate) fn from_findings<R: ReadAt>(db: &Db<R>, findings: Vec<Finding>) -> Result<Self> {
        let mut structure = Self { facts: None, findings };
        match facts::facts(db) {
            Ok(facts) => structure.facts = Some(facts),
            // If the page graph is corrupt, its findings already explain this error.
            Err(error) if !structure.findings.iter().any(is_damage_beyond_freelist) => {
                structure.findings.push(error_to_finding(error)?);
            }
            Err(_) => {}
        }
        Ok(structure)
    }

    /// Returns `true` if any finding indicates corruption.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.findings.iter().any(|finding| finding.severity == Severity::Damage)
    }
}
