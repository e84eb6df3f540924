//! Checks a single page, given its tree and the bounds of its keys. These checks run on any thread.

use crate::format::bolt::page::{self, MAX_DEPTH, Node};
use crate::format::bolt::page_reader::LeafVisitor;
use crate::format::bolt::{Bucket, Problem, parse_bucket};
use crate::format::mvcc::RowKey;

/// The maximum size of a branch page. bbolt splits a branch that exceeds one page, so even 32 KiB
/// keys cannot produce a branch this large.
const MAX_BRANCH_PAGE_BYTES: u64 = 4 << 20;

/// A problem that makes the rest of a page unreadable.
pub(super) struct UnreadablePageTail {
    pub(super) problem: Problem,
    /// The last key before the problem. In a branch, the subtree under this key is still readable.
    pub(super) last_readable_key: Option<Vec<u8>>,
    /// Whether the unreadable part consists of the records of a leaf, rather than the children of a
    /// branch.
    pub(super) is_in_leaf: bool,
}

impl UnreadablePageTail {
    /// Creates a cutoff that makes the entire page unusable.
    const fn whole_page(problem: Problem) -> Self {
        Self { problem, last_readable_key: None, is_in_leaf: false }
    }
}

/// The result of checking one page.
pub(super) struct PageCheckResult<O> {
    pub(super) unreadable_tail: Option<UnreadablePageTail>,
    pub(super) problems: Vec<Problem>,
    pub(super) content: PageContent<O>,
}

/// The data that the structural check extracts from a page.
pub(super) enum PageContent<O> {
    /// A page that is corrupt, or a leaf that the visitor ignores.
    Skipped,
    /// A leaf page, with the result of the visitor.
    Leaf(O),
    /// A leaf page of the root bucket, with the buckets that it lists.
    RootBucketLeaf(Vec<Result<Bucket, Problem>>),
    /// A branch page, with its children.
    Branch(BranchChildren),
}

/// The children of a branch page, each with the lower bound of its keys.
#[derive(Default)]
pub(super) struct BranchChildren {
    /// The page number of each child, and the offset in `keys` at which its key ends.
    pages_and_key_ends: Vec<(u64, usize)>,
    keys: Vec<u8>,
}

impl BranchChildren {
    fn push(&mut self, child: u64, key: &[u8]) {
        self.keys.extend_from_slice(key);
        self.pages_and_key_ends.push((child, self.keys.len()));
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let mut start = 0;
        self.pages_and_key_ends.iter().map(move |&(child, end)| {
            let key = self.keys.get(start..end).unwrap_or_default();
            start = end;
            (child, key)
        })
    }
}

/// Checks the page at `index` in a batch. Returns the result and its heap size in bytes.
pub(super) fn check_page<L: LeafVisitor>(
    visitor: &L,
    cache: &mut L::ThreadCache,
    batch: &PendingPageBatch,
    index: usize,
    depth: u32,
    node: &Node<'_>,
) -> (PageCheckResult<L::Out>, usize) {
    let mut result = PageCheckResult {
        unreadable_tail: None,
        problems: Vec::new(),
        content: PageContent::Skipped,
    };
    let Some(item) = batch.get(index) else { return (result, 0) };
    let (lower, upper) = batch.key_bounds(item);

    let mut heap_bytes = 0;
    if depth > 0 && node.count() == 0 {
        result.unreadable_tail = Some(UnreadablePageTail::whole_page(Problem::Empty));
    } else if node.is_leaf() {
        let defects = check_leaf(node, item.tree, lower, upper);
        result.unreadable_tail = defects.unreadable_tail;
        result.problems = defects.problems;

        let output = if item.tree.is_root_bucket() {
            result.content = PageContent::RootBucketLeaf(parse_buckets(item.page, node));
            None
        } else if item.tree.is_key_bucket() {
            Some(visitor.visit_leaf(cache, item.page, node))
        } else {
            visitor.visit_non_key_bucket_leaf(node)
        };
        if let Some((output, output_bytes)) = output {
            result.content = PageContent::Leaf(output);
            heap_bytes = output_bytes;
        }
    } else if depth + 1 >= MAX_DEPTH {
        result.unreadable_tail = Some(UnreadablePageTail::whole_page(Problem::Depth(MAX_DEPTH)));
    } else if node.size() > MAX_BRANCH_PAGE_BYTES {
        result.unreadable_tail =
            Some(UnreadablePageTail::whole_page(Problem::PageSize(node.size())));
    } else if node.count() == 0 {
        result.unreadable_tail = Some(UnreadablePageTail::whole_page(Problem::Empty));
    } else {
        let children = check_branch(node, lower, upper, &mut result);
        heap_bytes =
            children.pages_and_key_ends.len() * size_of::<(u64, usize)>() + children.keys.len();
        result.content = PageContent::Branch(children);
    }

    heap_bytes += result.problems.len() * size_of::<Problem>();
    (result, heap_bytes)
}

/// Checks the elements of a branch page, adds any problems to `result`, and returns the readable
/// children.
fn check_branch<O>(
    node: &Node<'_>,
    lower: Option<&[u8]>,
    upper: Option<&[u8]>,
    result: &mut PageCheckResult<O>,
) -> BranchChildren {
    let mut order = KeyOrderChecker::new(lower, upper);
    let mut children = BranchChildren::default();

    for (index, child) in (0..).zip(node.children()) {
        match child {
            Ok(child) => {
                order.check_key(index, child.key);
                children.push(child.child, child.key);
            }
            Err(problem) => {
                result.unreadable_tail = Some(UnreadablePageTail {
                    problem,
                    last_readable_key: order.last_key(),
                    is_in_leaf: false,
                });
                break;
            }
        }
    }

    if result.unreadable_tail.is_none() && !node.has_contiguous_data(children.keys.len()) {
        result.problems.push(Problem::Gap);
    }
    result.problems.extend(order.finish());
    children
}

/// Parses the buckets listed in a leaf of the root bucket.
fn parse_buckets(page: u64, node: &Node<'_>) -> Vec<Result<Bucket, Problem>> {
    // Stop at the first unreadable element, which `check_leaf` already reports.
    let rows = (0..).zip(node.rows()).map_while(|(index, row)| Some((index, row.ok()?)));
    rows.map(|(index, row)| parse_bucket(page, index, row)).collect()
}

/// The problems found in a leaf page.
pub(super) struct LeafProblems {
    pub(super) unreadable_tail: Option<UnreadablePageTail>,
    pub(super) problems: Vec<Problem>,
}

/// Checks the elements of a leaf page, whose keys must be at least `lower` and less than `upper`.
pub(super) fn check_leaf(
    node: &Node<'_>,
    tree: BucketTreeId,
    lower: Option<&[u8]>,
    upper: Option<&[u8]>,
) -> LeafProblems {
    let mut order = KeyOrderChecker::new(lower, upper);
    let mut unreadable_tail = None;
    let mut data_bytes = 0;
    let mut elements = LeafElementChecker::new(tree);

    for (index, row) in (0..).zip(node.rows()) {
        match row {
            Ok(row) => {
                data_bytes += row.key.len() + row.value.len();
                order.check_key(index, row.key);
                elements.check_element(index, row);
            }
            Err(problem) => {
                unreadable_tail = Some(UnreadablePageTail {
                    problem,
                    last_readable_key: order.last_key(),
                    is_in_leaf: true,
                });
                break;
            }
        }
    }

    let has_gap = unreadable_tail.is_none() && !node.has_contiguous_data(data_bytes);
    let mut problems = order.finish();
    problems.extend(elements.first_problem);
    problems.extend(has_gap.then_some(Problem::Gap));
    LeafProblems { unreadable_tail, problems }
}

/// Checks that the keys of a page are in order and within the bounds set by its parent. Each kind
/// of problem is reported at most once per page.
struct KeyOrderChecker<'a> {
    lower_bound: Option<&'a [u8]>,
    upper_bound: Option<&'a [u8]>,
    last_index_and_key: Option<(u16, &'a [u8])>,
    order_problem: Option<Problem>,
    is_below_lower_bound: bool,
}

impl<'a> KeyOrderChecker<'a> {
    fn new(lower_bound: Option<&'a [u8]>, upper_bound: Option<&'a [u8]>) -> Self {
        Self {
            lower_bound,
            upper_bound,
            last_index_and_key: None,
            order_problem: None,
            is_below_lower_bound: false,
        }
    }

    fn check_key(&mut self, index: u16, key: &'a [u8]) {
        match self.last_index_and_key {
            None => self.is_below_lower_bound = self.lower_bound.is_some_and(|lower| key < lower),
            Some((_, last)) if key <= last => {
                self.order_problem = self.order_problem.or(Some(Problem::KeyOrder(index)));
            }
            Some(_) => {}
        }
        self.last_index_and_key = Some((index, key));
    }

    fn last_key(&self) -> Option<Vec<u8>> {
        self.last_index_and_key.map(|(_, key)| key.to_vec())
    }

    /// Returns the problems found.
    fn finish(self) -> Vec<Problem> {
        // If the keys are in order, only the last one needs to be compared with the upper bound.
        let above_upper = match (self.last_index_and_key, self.upper_bound) {
            (Some((index, key)), Some(upper)) if key >= upper => {
                Some(Problem::KeyBeyondNext(index))
            }
            _ => None,
        };
        let below_lower = self.is_below_lower_bound.then_some(Problem::KeyBelowParent);
        [self.order_problem, below_lower, above_upper].into_iter().flatten().collect()
    }
}

/// Checks that the elements of a leaf are valid for its bucket. Only the first problem in a page is
/// reported.
struct LeafElementChecker {
    tree: BucketTreeId,
    first_problem: Option<Problem>,
}

impl LeafElementChecker {
    const fn new(tree: BucketTreeId) -> Self {
        Self { tree, first_problem: None }
    }

    fn check_element(&mut self, index: u16, row: page::LeafElement<'_>) {
        if self.tree.is_root_bucket() || self.first_problem.is_some() {
            return;
        }

        self.first_problem = match row.flags {
            0 if self.tree.is_key_bucket() && RowKey::parse(row.key).is_none() => {
                Some(Problem::Revision(index))
            }
            0 => None,
            page::BUCKET_FLAG => Some(Problem::NestedBucket(index)),
            flags => Some(Problem::ElementFlags { index, flags }),
        };
    }
}

// Batches of pages that are waiting to be checked.

/// The maximum number of pages in a batch. In a typical database, this is 1 GiB of leaves.
const MAX_BATCH_PAGES: usize = 256 * 1024;
/// The maximum total size of the boundary keys stored in a batch.
const MAX_BATCH_KEY_BYTES: usize = 16 << 20;

/// Identifies the B+tree that a page belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct BucketTreeId {
    bucket_index: u16,
    is_key_bucket: bool,
}

impl BucketTreeId {
    /// The tree of the root bucket, which lists all other buckets.
    pub(super) const ROOT_BUCKET: Self = Self { bucket_index: u16::MAX, is_key_bucket: false };

    pub(super) const fn new(bucket_index: u16, is_key_bucket: bool) -> Self {
        Self { bucket_index, is_key_bucket }
    }

    pub(super) fn is_root_bucket(self) -> bool {
        self == Self::ROOT_BUCKET
    }

    pub(super) const fn is_key_bucket(self) -> bool {
        self.is_key_bucket
    }

    /// Returns the position of the bucket in the root bucket, or `None` for the root bucket itself.
    pub(super) fn bucket_index(self) -> Option<usize> {
        (!self.is_root_bucket()).then_some(usize::from(self.bucket_index))
    }
}

/// The location of a key in the key buffer of a [`PendingPageBatch`].
#[derive(Debug, Clone, Copy)]
struct KeyBufferSpan {
    start: u32,
    len: u32,
}

impl KeyBufferSpan {
    /// The empty span, which represents a missing bound.
    const NONE: Self = Self { start: 0, len: 0 };
}

/// A page that is waiting to be checked, with the bounds of its keys.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingPage {
    pub(super) page: u64,
    pub(super) tree: BucketTreeId,
    lower_bound: KeyBufferSpan,
    upper_bound: KeyBufferSpan,
}

/// A batch of pages that are waiting to be checked. Each boundary key is stored once, because the
/// lower bound of a page is the upper bound of its left sibling.
#[derive(Debug, Default)]
pub(super) struct PendingPageBatch {
    items: Vec<PendingPage>,
    boundary_keys: Vec<u8>,
    /// Whether the upper bound of the most recently added page is still unknown.
    needs_last_upper_bound: bool,
}

impl PendingPageBatch {
    /// Appends a page. Its lower bound becomes the upper bound of its left sibling.
    pub(super) fn push(&mut self, page: u64, tree: BucketTreeId, lower_bound: Option<&[u8]>) {
        let lower_bound = lower_bound.map_or(KeyBufferSpan::NONE, |key| self.store_key(key));
        self.set_last_upper_bound(lower_bound);
        self.items.push(PendingPage { page, tree, lower_bound, upper_bound: KeyBufferSpan::NONE });
        self.needs_last_upper_bound = true;
    }

    /// Skips a child that will not be checked. Its lower bound still becomes the upper bound of its
    /// left sibling.
    pub(super) fn skip_child(&mut self, lower: &[u8]) {
        if self.needs_last_upper_bound {
            let lower = self.store_key(lower);
            self.set_last_upper_bound(lower);
        }
    }

    /// Ends the children of a branch. The last child inherits the upper bound of the branch.
    pub(super) fn end_branch(&mut self, upper: Option<&[u8]>) {
        if self.needs_last_upper_bound {
            let upper = upper.map_or(KeyBufferSpan::NONE, |key| self.store_key(key));
            self.set_last_upper_bound(upper);
        }
    }

    fn set_last_upper_bound(&mut self, upper: KeyBufferSpan) {
        if self.needs_last_upper_bound
            && let Some(last) = self.items.last_mut()
        {
            last.upper_bound = upper;
        }
        self.needs_last_upper_bound = false;
    }

    fn store_key(&mut self, key: &[u8]) -> KeyBufferSpan {
        let span = u32::try_from(self.boundary_keys.len()).ok().zip(u32::try_from(key.len()).ok());
        self.boundary_keys.extend_from_slice(key);
        span.map_or(KeyBufferSpan::NONE, |(start, len)| KeyBufferSpan { start, len })
    }

    pub(super) fn len(&self) -> usize {
        self.items.len()
    }

    /// Returns `true` if the batch must be checked before more pages are added. The page entries
    /// and the keys may each use up to `max_bytes`.
    pub(super) fn is_full(&self, max_bytes: usize) -> bool {
        self.items.len() >= MAX_BATCH_PAGES.min(max_bytes / size_of::<PendingPage>())
            || self.boundary_keys.len() >= MAX_BATCH_KEY_BYTES.min(max_bytes)
    }

    pub(super) fn get(&self, index: usize) -> Option<&PendingPage> {
        self.items.get(index)
    }

    pub(super) fn page_ids(&self) -> Vec<u64> {
        self.items.iter().map(|item| item.page).collect()
    }

    /// Returns the inclusive lower bound and the exclusive upper bound of a page's keys.
    pub(super) fn key_bounds(&self, item: &PendingPage) -> (Option<&[u8]>, Option<&[u8]>) {
        (self.key_at(item.lower_bound), self.key_at(item.upper_bound))
    }

    fn key_at(&self, span: KeyBufferSpan) -> Option<&[u8]> {
        let start = usize::try_from(span.start).ok()?;
        let end = start.checked_add(usize::try_from(span.len).ok()?)?;
        self.boundary_keys.get(start..end).filter(|key| !key.is_empty())
    }
}

/// A set of page numbers, stored as one bit per page.
#[derive(Debug)]
pub(super) struct PageBitmap {
    words: Vec<u64>,
    len: u64,
}

impl PageBitmap {
    /// Creates an empty set for `len` pages. The caller must have checked that the file is that
    /// large.
    pub(super) fn new(len: u64) -> Self {
        let words = usize::try_from(len.div_ceil(64)).unwrap_or(usize::MAX);
        Self { words: vec![0; words], len }
    }

    pub(super) const fn len(&self) -> u64 {
        self.len
    }

    /// Adds a page to the set. Returns `false` if it was already present or is beyond the end of
    /// the bitmap.
    pub(super) fn insert(&mut self, page: u64) -> bool {
        let index = usize::try_from(page / 64).unwrap_or(usize::MAX);
        let Some(word) = self.words.get_mut(index) else { return false };

        let mask = 1 << (page % 64);
        let was_clear = *word & mask == 0;
        *word |= mask;
        was_clear
    }

    /// Returns the number of pages in the set.
    pub(super) fn count(&self) -> u64 {
        self.words.iter().map(|word| u64::from(word.count_ones())).sum()
    }

    pub(super) fn contains(&self, page: u64) -> bool {
        let index = usize::try_from(page / 64).unwrap_or(usize::MAX);
        self.words.get(index).is_some_and(|word| word >> (page % 64) & 1 == 1)
    }
}
