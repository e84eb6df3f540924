//! Sums the MVCC records of a streamed database, as evidence about its lineage.
//!
//! Free pages look like used ones and contain records that compaction has removed. Each leaf is
//! therefore summed on its own, and the sums count only if the final walk reaches the leaf.

use std::collections::HashMap;

use etcdr_schemas::Revision;
use etcdr_schemas::lineage::RecordRange;

use super::intake::DatabaseLayout;
use super::leaves::{KeyBucketLeafScanner, WholePages};
use crate::format::bolt::page::Node;
use crate::format::bolt::parse_inline_bucket_page;
use crate::format::facts::{ImageFacts, KeyBucketRoot};
use crate::lineage::{LeafFinding, Measured, RangeSums, RecordSum};

/// The maximum memory for the pages' sums and links. An 8 GiB database of small values needs about
/// 49 MiB. Beyond the limit, the snapshot is saved without a fingerprint.
const MAX_COLLECTED_BYTES: usize = 64 << 20;

/// The estimated memory for a branch or a landmark, apart from a branch's children.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// The sum of a leaf's records in one slot.
#[derive(Debug, Clone, Copy)]
struct LeafSum {
    page: u32,
    slot: u16,
    records: u16,
    sum: u64,
}

/// Collects the sums of all leaves and the children of all branches of the `key` bucket.
#[derive(Debug)]
pub(super) struct RecordCollector {
    input: WholePages,
    scanner: KeyBucketLeafScanner,
    /// The collected pages, or `None` once a limit has been exceeded.
    pages: Option<CollectedPages>,
}

#[derive(Debug)]
struct CollectedPages {
    sums: RangeSums,
    leaves: Vec<LeafSum>,
    /// The findings other than sums, with their pages.
    landmarks: Vec<(u32, LeafFinding)>,
    branches: HashMap<u32, Box<[u32]>>,
    bytes: usize,
}

impl RecordCollector {
    pub(super) fn new(layout: &DatabaseLayout, expected: Revision, wanted: &[RecordRange]) -> Self {
        let page_size = layout.meta.page_size as usize;
        let pages = CollectedPages {
            sums: RangeSums::new(expected, wanted, layout.db_size / page_size as u64),
            leaves: Vec::new(),
            landmarks: Vec::new(),
            branches: HashMap::new(),
            bytes: 0,
        };
        let scanner = KeyBucketLeafScanner::new(page_size).with_branches();
        Self { input: WholePages::new(page_size), scanner, pages: Some(pages) }
    }

    /// Processes the next bytes of the database, which need not end at a page boundary.
    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.input.push(bytes, |bytes| {
            let Some(pages) = &mut self.pages else { return };
            let scanned = self.scanner.push(bytes, &mut |header, node| pages.add(header.id, node));
            if scanned.is_none() || pages.bytes > MAX_COLLECTED_BYTES {
                self.pages = None;
            }
        });
    }

    /// Walks the `key` bucket and returns its evidence, or `None` if a limit was exceeded or a page
    /// of the bucket was not recognized.
    pub(super) fn finish(self, root: &KeyBucketRoot, facts: &ImageFacts) -> Option<Measured> {
        let mut pages = self.pages?;
        match root {
            KeyBucketRoot::Inline { image, .. } => {
                for finding in pages.sums.examine_leaf(0, &parse_inline_bucket_page(image).ok()?) {
                    pages.sums.add(finding);
                }
            }
            KeyBucketRoot::Page(root) => pages.add_leaves_below(u32::try_from(*root).ok()?)?,
        }
        Some(pages.sums.finish(facts))
    }
}

impl CollectedPages {
    fn add(&mut self, id: u64, node: &Node<'_>) {
        let Ok(page) = u32::try_from(id) else { return };
        if !node.is_leaf() {
            let children = node.children().map(|element| u32::try_from(element.ok()?.child).ok());
            if let Some(children) = children.collect::<Option<Box<[u32]>>>() {
                self.bytes += size_of_val(&*children) + ENTRY_OVERHEAD_BYTES;
                self.branches.insert(page, children);
            }
            return;
        }

        for finding in self.sums.examine_leaf(id, node) {
            if let LeafFinding::Records { slot, sum: RecordSum { records, sum } } = finding {
                // A leaf has at most `u16::MAX` records.
                let records = u16::try_from(records).unwrap_or(u16::MAX);
                self.bytes += size_of::<LeafSum>();
                self.leaves.push(LeafSum { page, slot, records, sum });
            } else {
                self.bytes += ENTRY_OVERHEAD_BYTES;
                self.landmarks.push((page, finding));
            }
        }
    }

    /// Adds the findings of the leaves that can be reached from `root` to the sums.
    fn add_leaves_below(&mut self, root: u32) -> Option<()> {
        self.leaves.sort_unstable_by_key(|leaf| leaf.page);
        self.landmarks.sort_unstable_by_key(|(page, _)| *page);

        // A branch is removed when it is visited, so a cycle ends at a page that is not recognized.
        let mut pending = vec![root];
        while let Some(page) = pending.pop() {
            if let Some(children) = self.branches.remove(&page) {
                pending.extend(children);
                continue;
            }

            let leaves = entries_of(&self.leaves, page, |leaf| leaf.page);
            leaves.first()?;
            for &LeafSum { slot, records, sum, .. } in leaves {
                let sum = RecordSum { records: records.into(), sum };
                self.sums.add(LeafFinding::Records { slot, sum });
            }
            for (_, finding) in entries_of(&self.landmarks, page, |(page, _)| *page) {
                self.sums.add(finding.clone());
            }
        }
        Some(())
    }
}

/// Returns the entries of one page from a list that is sorted by page.
fn entries_of<T>(sorted: &[T], page: u32, page_of: impl Fn(&T) -> u32) -> &[T] {
    let start = sorted.partition_point(|entry| page_of(entry) < page);
    let end = sorted.partition_point(|entry| page_of(entry) <= page);
    sorted.get(start..end).unwrap_or_default()
}
