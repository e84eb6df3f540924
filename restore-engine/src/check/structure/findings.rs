//! Collects the findings of the structural check in a bounded list, and counts the rest.

use etcdr_schemas::plural::counted;
use etcdr_schemas::report::Finding;

use super::BucketTreeId;
use super::page::UnreadablePageTail;
use crate::findings;
use crate::format::bolt::Problem;
use crate::format::buckets::display;
use crate::format::mvcc::RowKey;

/// The maximum number of findings listed. Further findings are only counted.
const MAX_LISTED_FINDINGS: usize = 100;

/// The findings of the structural check, and the subtrees that they made unreadable.
#[derive(Debug)]
pub(super) struct FindingCollector {
    page_size: u64,
    bucket_names: Vec<Vec<u8>>,
    listed: Vec<Finding>,
    omitted_count: u64,
    lost_subtrees: Vec<LostSubtree>,
    lost_subtree_count: u64,
}

impl FindingCollector {
    pub(super) fn new(page_size: u32) -> Self {
        Self {
            page_size: u64::from(page_size),
            bucket_names: Vec::new(),
            listed: Vec::new(),
            omitted_count: 0,
            lost_subtrees: Vec::new(),
            lost_subtree_count: 0,
        }
    }

    /// Registers the name of the next bucket, for use in the locations of findings.
    pub(super) fn push_bucket_name(&mut self, name: Vec<u8>) {
        self.bucket_names.push(name);
    }

    /// Reports a problem in a page that does not belong to a particular bucket.
    pub(super) fn add_page_problem(&mut self, page: u64, problem: Problem) {
        self.add_finding(page, String::new(), problem);
    }

    /// Reports a problem in a page of a B+tree.
    pub(super) fn add_tree_problem(&mut self, page: u64, tree: BucketTreeId, problem: Problem) {
        let suffix = self.bucket_location_suffix(tree);
        self.add_finding(page, suffix, problem);
    }

    /// Reports the unreadable remainder of a page, if there is one. `bounds` is the key range of
    /// the whole page.
    pub(super) fn add_unreadable_tail(
        &mut self,
        page: u64,
        tree: BucketTreeId,
        cutoff: Option<&UnreadablePageTail>,
        bounds: LostKeyRange<'_>,
    ) {
        let Some(cutoff) = cutoff else { return };
        let bounds = bounds.after_key(cutoff.last_readable_key.as_deref(), cutoff.is_in_leaf);
        self.add_lost_subtree(page, tree, cutoff.problem, bounds);
    }

    /// Reports a problem in a B+tree page that makes the keys in `bounds` unreadable.
    pub(super) fn add_lost_subtree(
        &mut self,
        page: u64,
        tree: BucketTreeId,
        problem: Problem,
        bounds: LostKeyRange<'_>,
    ) {
        self.record_lost_subtree(tree, bounds);
        self.add_tree_problem(page, tree, problem);
    }

    /// Reports an invalid reference from the branch `parent` to `page`, which makes the keys in
    /// `bounds` unreadable.
    pub(super) fn add_lost_child(
        &mut self,
        page: u64,
        parent: u64,
        tree: BucketTreeId,
        problem: Problem,
        bounds: LostKeyRange<'_>,
    ) {
        self.record_lost_subtree(tree, bounds);
        let suffix = format!(" below page {parent}{}", self.bucket_location_suffix(tree));
        self.add_finding(page, suffix, problem);
    }

    /// Records a lost subtree and links it to the next finding that is added.
    fn record_lost_subtree(&mut self, tree: BucketTreeId, bounds: LostKeyRange<'_>) {
        self.lost_subtree_count += 1;
        if self.listed.len() < MAX_LISTED_FINDINGS {
            self.lost_subtrees.push(LostSubtree::new(self.listed.len(), tree, bounds));
        }
    }

    /// Returns the number of subtrees that could not be read.
    pub(super) const fn lost_subtree_count(&self) -> u64 {
        self.lost_subtree_count
    }

    /// Returns the lost subtrees of the listed findings, so that the caller can add page counts to
    /// them.
    pub(super) fn lost_subtrees_mut(&mut self) -> &mut [LostSubtree] {
        &mut self.lost_subtrees
    }

    pub(super) fn add_tree_problems(
        &mut self,
        page: u64,
        tree: BucketTreeId,
        problems: &[Problem],
    ) {
        for problem in problems {
            self.add_tree_problem(page, tree, *problem);
        }
    }

    /// Returns the findings, with a description of each lost subtree appended to its message.
    pub(super) fn into_findings(mut self) -> Vec<Finding> {
        for subtree in &self.lost_subtrees {
            if let Some(finding) = self.listed.get_mut(subtree.finding_index()) {
                finding.message.push_str(&subtree.message_suffix());
            }
        }

        if self.omitted_count > 0 {
            let message = format!("{} not shown", counted(self.omitted_count, "more finding"));
            self.listed.push(findings::MORE.at("database", message));
        }
        self.listed
    }

    /// Formats the part of a finding's location that names the bucket.
    fn bucket_location_suffix(&self, tree: BucketTreeId) -> String {
        let name = tree.bucket_index().and_then(|bucket_index| self.bucket_names.get(bucket_index));
        name.map_or_else(
            || ", root bucket".to_owned(),
            |name| format!(", bucket {}", display(name.get(..64).unwrap_or(name))),
        )
    }

    fn add_finding(&mut self, page: u64, suffix: String, problem: Problem) {
        if self.listed.len() >= MAX_LISTED_FINDINGS {
            self.omitted_count += 1;
            return;
        }

        let offset = page.saturating_mul(self.page_size);
        let place = format!("page {page} (byte {offset}){suffix}");
        self.listed.push(problem.kind().at(place, problem.to_string()));
    }
}

// The key ranges and page counts of lost subtrees.
//
// A branch stores the key range of each child, so the range is known even if the child is
// unreadable.

/// The maximum number of bytes of a boundary key that are stored and displayed.
const MAX_BOUNDARY_KEY_BYTES: usize = 80;

/// A range of keys that cannot be read. A bound of `None` means that the range is open at that end.
#[derive(Debug, Clone, Copy)]
pub(super) struct LostKeyRange<'a> {
    lower: Option<&'a [u8]>,
    upper: Option<&'a [u8]>,
    /// Whether the range consists of records within one leaf, rather than whole pages.
    is_in_leaf: bool,
}

impl<'a> LostKeyRange<'a> {
    /// The range that covers an entire tree.
    pub(super) const WHOLE_TREE: Self = Self { lower: None, upper: None, is_in_leaf: false };

    /// Creates the range of one child of a branch, from `lower` (inclusive) to `upper` (exclusive).
    pub(super) const fn new(lower: Option<&'a [u8]>, upper: Option<&'a [u8]>) -> Self {
        Self { lower, upper, is_in_leaf: false }
    }

    /// Returns the part of this range that follows `key`.
    pub(super) fn after_key(self, key: Option<&'a [u8]>, is_in_leaf: bool) -> Self {
        Self { lower: key.or(self.lower), is_in_leaf, ..self }
    }
}

/// A part of a B+tree that cannot be read, linked to the finding that reports it.
#[derive(Debug)]
pub(super) struct LostSubtree {
    finding_index: usize,
    tree: BucketTreeId,
    lower: Option<Vec<u8>>,
    upper: Option<Vec<u8>>,
    is_in_leaf: bool,
    /// The number of stray pages that may belong to the subtree.
    page_count: u64,
    /// Whether `page_count` excludes free pages. Otherwise, it is an upper bound.
    is_page_count_exact: bool,
}

impl LostSubtree {
    pub(super) fn new(finding_index: usize, tree: BucketTreeId, bounds: LostKeyRange<'_>) -> Self {
        let truncate = |key: &[u8]| key.get(..MAX_BOUNDARY_KEY_BYTES).unwrap_or(key).to_vec();
        let lower = bounds.lower.map(truncate);
        let upper = bounds.upper.map(truncate);
        Self {
            finding_index,
            tree,
            lower,
            upper,
            is_in_leaf: bounds.is_in_leaf,
            page_count: 0,
            is_page_count_exact: false,
        }
    }

    /// Sets whether lost pages can be distinguished from free pages. If not, the page count is an
    /// upper bound.
    pub(super) const fn set_page_count_exact(&mut self, is_exact: bool) {
        self.is_page_count_exact = is_exact;
    }

    /// Adds to the number of stray pages that may belong to this subtree.
    pub(super) const fn add_pages(&mut self, page_count: u64) {
        self.page_count = self.page_count.saturating_add(page_count);
    }

    pub(super) const fn finding_index(&self) -> usize {
        self.finding_index
    }

    /// Returns `true` if a stray page that starts with `first_key` may belong to this subtree.
    pub(super) fn may_contain_page(&self, first_key: &[u8], lists_buckets: bool) -> bool {
        let in_bounds = self.lower.as_deref().is_none_or(|lower| first_key >= lower)
            && self.upper.as_deref().is_none_or(|upper| first_key < upper);
        let is_revision = RowKey::parse(first_key).is_some();

        !self.is_in_leaf
            && in_bounds
            && (self.tree.is_root_bucket()
                || is_revision == self.tree.is_key_bucket() && !lists_buckets)
    }

    /// Returns the description of the lost keys that is appended to the finding's message.
    pub(super) fn message_suffix(&self) -> String {
        let mut text = format!("; unreadable as a result: {}", self.describe_key_range());
        if self.page_count > 0 {
            let qualifier = if self.is_page_count_exact { "" } else { "at most " };
            let plural_suffix = if self.page_count == 1 { "" } else { "s" };
            text.push_str(&format!(" ({qualifier}{} child page{plural_suffix})", self.page_count));
        }
        text
    }

    fn describe_key_range(&self) -> String {
        let noun = match self.tree {
            tree if tree.is_root_bucket() => "buckets",
            tree if tree.is_key_bucket() => "revisions",
            _ => "keys",
        };
        let preposition = if self.is_in_leaf { "after" } else { "from" };
        let format_key = |key: &Vec<u8>| self.format_boundary_key(key);
        match (self.lower.as_ref().map(format_key), self.upper.as_ref().map(format_key)) {
            (None, None) => format!("all {noun}"),
            (Some(lower), None) => format!("{noun} {preposition} {lower} onward"),
            (None, Some(upper)) => format!("{noun} before {upper}"),
            (Some(lower), Some(upper)) => {
                format!("{noun} {preposition} {lower} up to but not including {upper}")
            }
        }
    }

    fn format_boundary_key(&self, key: &[u8]) -> String {
        match RowKey::parse(key).filter(|_| self.tree.is_key_bucket()) {
            Some(RowKey { main, sub: 0, .. }) => main.to_string(),
            Some(RowKey { main, sub, .. }) => format!("{main}/{sub}"),
            None => format!("{:?}", display(key)),
        }
    }
}
