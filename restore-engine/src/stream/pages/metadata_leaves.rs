//! Keeps the contents of the streamed leaves that may belong to the root, `meta` or `members`
//! bucket.
//!
//! Every commit writes a new copy of the root bucket's leaves. While a read transaction is open,
//! bbolt does not reuse the old copies, so free pages can hold any number of them.

use std::collections::BTreeMap;

use crate::format::bolt::page::{self, BUCKET_FLAG, HEADER, Header, Node};
use crate::format::buckets;
use crate::format::facts::{
    self, BucketRoots, KeyBucketRoot, MembersBucketRoot, Membership, MetaBucketValues,
    parse_member_id, read_meta_bucket_values,
};
use crate::format::mvcc::RowKey;

/// The maximum memory for all leaves, which is enough for about 200,000 of them.
const MAX_METADATA_BYTES: usize = 64 << 20;
/// The estimated memory for a leaf, apart from its members and its inline `key` bucket.
const LEAF_OVERHEAD_BYTES: usize = size_of::<MetadataLeaf>() + 128;
/// The maximum number of leaves to keep that span all of etcd's buckets. The root page is read
/// separately, so such a leaf is needed only if another program has added buckets after `meta`.
const MAX_WHOLE_ROOT_LEAVES: usize = 16 * 1024;
/// The maximum number of pages in a leaf, which also limits the number of incomplete leaves. A leaf
/// of the root bucket has at most two pages, and a member is rarely larger than 1 KiB.
const MAX_LEAF_PAGES: usize = 16;

/// The parsed contents of a leaf that the final walk may need.
#[derive(Debug, Clone)]
pub(super) enum MetadataLeaf {
    /// A leaf of the root bucket, with the roots of buckets such as `key` and `meta`.
    RootBucket(BucketRoots),
    /// A leaf of the `meta` bucket. `None` if its records are invalid.
    MetaBucket(Option<MetaBucketValues>),
    /// A leaf of the `members` bucket.
    Members(Membership),
}

impl MetadataLeaf {
    /// Parses a leaf that appears to belong to the root, `meta` or `members` bucket.
    fn parse(id: u64, node: Node<'_>) -> Option<Self> {
        let first = node.row(0).ok()?;
        if first.flags == BUCKET_FLAG {
            let mut roots = BucketRoots::default();
            roots.add_from_root_leaf(id, node).ok()?;
            Some(Self::RootBucket(roots))
        } else if facts::META_BUCKET_KEYS.contains(&first.key)
            || first.key == buckets::meta::CONF_STATE
        {
            Some(Self::MetaBucket(read_meta_bucket_values(node).ok()))
        } else if first.value.first() == Some(&b'{') && parse_member_id(first.key).is_some() {
            Some(Self::Members(Membership::from_leaf(node)))
        } else {
            None
        }
    }

    /// Returns the estimated memory for the leaf in bytes.
    fn memory_bytes(&self) -> usize {
        let contents = match self {
            Self::RootBucket(roots) => {
                let records = match &roots.key_bucket {
                    Some(KeyBucketRoot::Inline { image, .. }) => image.len(),
                    _ => 0,
                };
                let members = match &roots.members_bucket {
                    Some(MembersBucketRoot::Inline(members)) => members.heap_bytes(),
                    _ => 0,
                };
                records + members
            }
            Self::MetaBucket(_) => 0,
            Self::Members(members) => members.heap_bytes(),
        };
        LEAF_OVERHEAD_BYTES + contents
    }
}

/// A leaf whose overflow pages have not all arrived.
#[derive(Debug)]
struct IncompleteLeaf {
    page: u64,
    bytes: Vec<u8>,
    missing_pages: usize,
}

/// The leaves that may belong to the root, `meta` or `members` bucket, by page ID.
#[derive(Debug, Default)]
pub(super) struct MetadataLeaves {
    leaves: BTreeMap<u64, Box<MetadataLeaf>>,
    incomplete_leaves: Vec<IncompleteLeaf>,
    whole_root_leaves: usize,
    memory_bytes: usize,
}

impl MetadataLeaves {
    pub(super) fn get(&self, page: u64) -> Option<&MetadataLeaf> {
        self.leaves.get(&page).map(Box::as_ref)
    }

    /// Appends the next page of the database to the leaves that claim it as an overflow page.
    pub(super) fn continue_leaves(&mut self, bytes: &[u8]) {
        for mut leaf in std::mem::take(&mut self.incomplete_leaves) {
            leaf.bytes.extend_from_slice(bytes);
            leaf.missing_pages -= 1;
            if leaf.missing_pages == 0 {
                self.record_leaf(leaf.page, &leaf.bytes);
            } else {
                self.incomplete_leaves.push(leaf);
            }
        }
    }

    /// Processes the first page of a leaf that has at least one element.
    pub(super) fn start_leaf(&mut self, header: &Header, bytes: &[u8]) {
        let missing_pages = usize::try_from(header.overflow).unwrap_or(usize::MAX);
        if missing_pages == 0 {
            self.record_leaf(header.id, bytes);
        } else if missing_pages < MAX_LEAF_PAGES && !starts_with_record(bytes) {
            let bytes = bytes.to_vec();
            self.incomplete_leaves.push(IncompleteLeaf { page: header.id, bytes, missing_pages });
        }
    }

    /// Keeps the contents of a whole leaf, if it is a candidate and no limit has been reached.
    fn record_leaf(&mut self, id: u64, bytes: &[u8]) {
        let Ok(node) = Node::parse(bytes) else { return };
        let Some(leaf) = MetadataLeaf::parse(id, node) else { return };

        let is_whole_root = node.row(0).is_ok_and(|first| first.key <= buckets::ALARM)
            && matches!(&leaf, MetadataLeaf::RootBucket(roots) if roots.meta_bucket.is_some());
        let memory_bytes = self.memory_bytes + leaf.memory_bytes();
        if memory_bytes > MAX_METADATA_BYTES
            || is_whole_root && self.whole_root_leaves >= MAX_WHOLE_ROOT_LEAVES
        {
            return;
        }

        self.memory_bytes = memory_bytes;
        self.whole_root_leaves += usize::from(is_whole_root);
        self.leaves.insert(id, Box::new(leaf));
    }
}

/// Returns `true` if the first page of a leaf shows that the leaf starts with an MVCC record.
fn starts_with_record(page: &[u8]) -> bool {
    let field = |offset| usize::try_from(page::u32_at(page, HEADER + offset)?).ok();
    let read_key = || page.get(HEADER..)?.get(field(4)?..)?.get(..field(8)?);
    read_key().and_then(RowKey::parse).is_some()
}
