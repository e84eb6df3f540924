//! Finds the leaf pages of the `key` bucket in a single sequential pass over a database.
//!
//! Only the B+ tree determines which pages are in use, and the tree is not known until the end. The
//! scanner therefore visits every page that has the correct ID and looks like such a leaf. This
//! includes free pages, and stored values that imitate a page.

use crate::format::bolt::page::{
    BRANCH, ELEMENT, HEADER, Header, LEAF, MAX_LOGICAL_PAGE, Node, u32_at,
};
use crate::format::mvcc::RowKey;

/// The maximum number of leaves that may extend past the end of a chunk. At most one of them is in
/// use, and the rest are free pages.
const MAX_PARTIAL_LEAVES: usize = 16;
/// The maximum number of buffered bytes across all partial leaves.
const MAX_PARTIAL_LEAF_BYTES: usize = 64 << 20;

/// A callback that receives a complete leaf, including its overflow pages.
pub(crate) type VisitLeaf<'a> = dyn FnMut(Header, &Node<'_>) + 'a;

/// A streaming scanner for pages that look like leaves of the `key` bucket.
#[derive(Debug, Default)]
pub(crate) struct KeyBucketLeafScanner {
    page_size: usize,
    /// Whether the bucket's branches are visited as well.
    includes_branches: bool,
    /// Whether the leaves and branches of all other buckets are visited as well.
    includes_other_buckets: bool,
    next_page: u64,
    /// The bytes received so far and the full length of each incomplete leaf.
    partial_leaves: Vec<(Vec<u8>, usize)>,
    /// The number of records in all leaves so far. This total and `total_bytes` are limited, so
    /// that overlapping leaves cannot cause much more work than the file size justifies.
    total_records: u64,
    /// The combined size of all leaves so far.
    total_bytes: u64,
}

impl KeyBucketLeafScanner {
    pub(crate) fn new(page_size: usize) -> Self {
        Self { page_size, ..Self::default() }
    }

    /// Makes the scanner also visit the pages that look like branches of the `key` bucket.
    pub(crate) fn with_branches(self) -> Self {
        Self { includes_branches: true, ..self }
    }

    /// Makes the scanner visit every page that looks like a leaf or a branch of any bucket.
    pub(crate) fn with_all_buckets(self) -> Self {
        Self { includes_other_buckets: true, ..self }
    }

    /// Scans the next whole pages, and calls `visit` for each leaf that is complete.
    ///
    /// Returns `None` if `bytes` is not a whole number of pages or a limit is exceeded. Some leaves
    /// are then not visited.
    pub(crate) fn push(&mut self, bytes: &[u8], visit: &mut VisitLeaf<'_>) -> Option<()> {
        bytes.len().checked_rem(self.page_size).filter(|remainder| *remainder == 0)?;
        let mut visit = |leaf: &[u8]| {
            if let (Some(header), Ok(node)) = (Header::parse(leaf), Node::parse(leaf)) {
                visit(header, &node);
            }
        };

        for (mut partial, len) in std::mem::take(&mut self.partial_leaves) {
            partial.extend_from_slice(bytes.get(..len - partial.len()).unwrap_or(bytes));
            if partial.len() < len {
                self.partial_leaves.push((partial, len));
            } else {
                visit(&partial);
            }
        }

        for offset in (0..bytes.len()).step_by(self.page_size) {
            let rest = bytes.get(offset..)?;
            let id = self.next_page;
            self.next_page += 1;
            let header = Header::parse(rest).filter(|header| header.id == id);
            let is_wanted = |header: &Header| {
                looks_like_key_bucket_leaf(header, rest)
                    || self.includes_branches && starts_with_revision(header, rest, BRANCH)
                    || self.includes_other_buckets && [LEAF, BRANCH].contains(&header.flags)
            };
            let Some(header) = header.filter(is_wanted) else { continue };

            let len = self.count_leaf(&header)?;
            match rest.get(..len) {
                Some(leaf) => visit(leaf),
                None => self.partial_leaves.push((rest.to_vec(), len)),
            }
        }

        let buffered_bytes: usize =
            self.partial_leaves.iter().map(|(partial, _)| partial.len()).sum();
        (buffered_bytes <= MAX_PARTIAL_LEAF_BYTES).then_some(())
    }

    /// Adds a leaf to the totals and returns its size in bytes, or `None` if a limit is exceeded.
    fn count_leaf(&mut self, header: &Header) -> Option<usize> {
        let len = (u64::from(header.overflow) + 1) * self.page_size as u64;
        let scanned_bytes = self.next_page * self.page_size as u64;
        self.total_records += u64::from(header.count);
        self.total_bytes += len;

        let is_within_limits = self.partial_leaves.len() < MAX_PARTIAL_LEAVES
            && self.total_records <= scanned_bytes / ELEMENT as u64 + u64::from(u16::MAX)
            && self.total_bytes <= 4 * scanned_bytes + MAX_LOGICAL_PAGE;
        usize::try_from(len).ok().filter(|_| is_within_limits)
    }
}

/// Regroups chunks of any size into whole pages.
#[derive(Debug)]
pub(super) struct WholePages {
    page_size: usize,
    /// The start of a page that was split across chunks.
    partial_page: Vec<u8>,
}

impl WholePages {
    pub(super) const fn new(page_size: usize) -> Self {
        Self { page_size, partial_page: Vec::new() }
    }

    /// Passes the pages that `bytes` complete to `consume`.
    pub(super) fn push(&mut self, mut bytes: &[u8], mut consume: impl FnMut(&[u8])) {
        if !self.partial_page.is_empty() {
            let missing = self.page_size - self.partial_page.len();
            let (head, rest) = bytes.split_at(bytes.len().min(missing));
            self.partial_page.extend_from_slice(head);
            bytes = rest;
            if head.len() == missing {
                consume(&std::mem::take(&mut self.partial_page));
            }
        }

        let (pages, rest) = bytes.split_at(bytes.len() - bytes.len() % self.page_size);
        consume(pages);
        self.partial_page.extend_from_slice(rest);
    }
}

/// Returns `true` if the page is a leaf whose first key has the length of a revision.
pub(crate) fn looks_like_key_bucket_leaf(header: &Header, page: &[u8]) -> bool {
    starts_with_revision(header, page, LEAF)
}

/// Returns the first key of the page at the start of `bytes`, if it looks like such a leaf.
pub(crate) fn first_revision_of_leaf(bytes: &[u8]) -> Option<RowKey> {
    Header::parse(bytes).filter(|header| looks_like_key_bucket_leaf(header, bytes))?;
    let key = bytes.get(HEADER..)?.get(u32_at(bytes, HEADER + 4)? as usize..)?;
    RowKey::parse(key.get(..RowKey::LEN)?)
}

/// Returns `true` if the page is of the given kind, and its first key has the length of a revision.
fn starts_with_revision(header: &Header, page: &[u8], kind: u16) -> bool {
    let key_size_offset = if kind == LEAF { HEADER + 8 } else { HEADER + 4 };
    let key_size = u32_at(page, key_size_offset).unwrap_or_default() as usize;
    header.flags == kind && header.count > 0 && (RowKey::LEN..=RowKey::LEN + 1).contains(&key_size)
}
