//! Finds the unknown contents of a streamed database.
//!
//! A leaf's bucket is not known until the end, and free pages look like used ones. The collector
//! therefore keeps every page except the ordinary leaves of keys and leases, and walks them last.

use std::collections::HashMap;

use super::leaves::{KeyBucketLeafScanner, WholePages};
use crate::format::bolt::page::Node;
use crate::format::bolt::{Bucket, Meta, Root, parse_bucket, parse_inline_bucket_page};
use crate::format::buckets;
use crate::format::mvcc::RowKey;
use crate::format::schema::{ContentsSurvey, UntestedData, find_unknown_part};

/// The maximum memory for the kept pages. The branches of an 8 GiB database need about 20 MiB.
const MAX_KEPT_BYTES: usize = 64 << 20;
/// The estimated memory for a kept page or record, apart from its contents.
const ENTRY_OVERHEAD_BYTES: usize = 64;

type Record = (Vec<u8>, Vec<u8>);

#[derive(Debug)]
enum KeptPage {
    Branch(Vec<u64>),
    /// A leaf of the root bucket.
    Buckets(Vec<Bucket>),
    Records(Vec<Record>),
}

#[derive(Debug)]
pub(super) struct ContentsCollector {
    input: WholePages,
    scanner: KeyBucketLeafScanner,
    root: u64,
    pages: HashMap<u64, KeptPage>,
    kept_bytes: usize,
    is_complete: bool,
}

impl ContentsCollector {
    pub(super) fn new(meta: &Meta) -> Self {
        let page_size = meta.page_size as usize;
        Self {
            input: WholePages::new(page_size),
            scanner: KeyBucketLeafScanner::new(page_size).with_all_buckets(),
            root: meta.root,
            pages: HashMap::new(),
            kept_bytes: 0,
            is_complete: true,
        }
    }

    /// Processes the next bytes of the database, which need not end at a page boundary.
    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.input.push(bytes, |bytes| {
            if !self.is_complete {
                return;
            }
            let scanned = self.scanner.push(bytes, &mut |header, node| {
                if let Some((page, size)) = keep_page(header.id, *node) {
                    self.kept_bytes += size + ENTRY_OVERHEAD_BYTES;
                    self.pages.insert(header.id, page);
                }
            });
            self.is_complete = scanned.is_some() && self.kept_bytes <= MAX_KEPT_BYTES;
        });
    }

    /// Returns `None` for the data of a tested version. If the limit was exceeded, the data counts
    /// as that of `server`, because its markers may be missing.
    pub(super) fn finish(mut self, server: &[u8]) -> Option<UntestedData> {
        let mut survey = ContentsSurvey::default();
        if !self.is_complete {
            survey.add_record(buckets::CLUSTER, buckets::cluster::VERSION, server);
            survey.add_unknown("more unusual pages than a save can examine".to_owned());
        }

        let all_buckets = self.take_leaves(self.root).into_iter().flat_map(|leaf| match leaf {
            KeptPage::Buckets(found) => found,
            KeptPage::Branch(_) | KeptPage::Records(_) => Vec::new(),
        });
        for Bucket { name, root } in all_buckets {
            if survey.add_bucket(&name) {
                for (key, value) in self.take_records(&root) {
                    survey.add_record(&name, &key, &value);
                }
            }
        }
        survey.finish()
    }

    fn take_records(&mut self, root: &Root) -> Vec<Record> {
        match root {
            Root::Inline { image, .. } => {
                parse_inline_bucket_page(image).map(copy_records).unwrap_or_default()
            }
            Root::Page(id) => {
                let records = self.take_leaves(*id).into_iter().flat_map(|leaf| match leaf {
                    KeptPage::Records(records) => records,
                    KeptPage::Branch(_) | KeptPage::Buckets(_) => Vec::new(),
                });
                records.collect()
            }
        }
    }

    /// Returns the kept leaves below `root`. Each page is removed, so a cycle ends.
    fn take_leaves(&mut self, root: u64) -> Vec<KeptPage> {
        let (mut pending, mut leaves) = (vec![root], Vec::new());
        while let Some(id) = pending.pop() {
            match self.pages.remove(&id) {
                Some(KeptPage::Branch(children)) => pending.extend(children),
                leaf => leaves.extend(leaf),
            }
        }
        leaves
    }
}

/// Returns what the walk needs of a page, and its size. Returns `None` for an ordinary leaf.
fn keep_page(id: u64, node: Node<'_>) -> Option<(KeptPage, usize)> {
    if !node.is_leaf() {
        let children: Vec<_> = node.children().flatten().map(|element| element.child).collect();
        let size = size_of_val(children.as_slice());
        return Some((KeptPage::Branch(children), size));
    }

    let rows = || node.rows().flatten();
    let size = || rows().map(|it| it.key.len() + it.value.len() + ENTRY_OVERHEAD_BYTES).sum();
    let parsed = (0..).zip(rows()).map(|(index, row)| parse_bucket(id, index, row).ok());
    if let Some(found) = parsed.collect() {
        return Some((KeptPage::Buckets(found), size()));
    }

    let is_ordinary = |bucket, is_its_key: fn(&[u8]) -> bool| {
        rows().all(|it| is_its_key(it.key) && find_unknown_part(bucket, it.key, it.value).is_none())
    };
    let is_ordinary = is_ordinary(buckets::KEY, |key| RowKey::parse(key).is_some())
        || is_ordinary(buckets::LEASE, |key| key.len() == size_of::<i64>());
    (!is_ordinary).then(|| (KeptPage::Records(copy_records(node)), size()))
}

fn copy_records(leaf: Node<'_>) -> Vec<Record> {
    leaf.rows().flatten().map(|row| (row.key.to_vec(), row.value.to_vec())).collect()
}
