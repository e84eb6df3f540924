//! Copies every readable record of a corrupt database into a new one.
//!
//! A record never changes once it is written, so a copy on any page is valid, even on a free page.
//! However, a compaction may have deleted the record. Records up to the compact revision are
//! therefore taken from unreachable pages only where part of the tree is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Seek, Write};
use std::path::Path;

use etcdr_schemas::report::RevisionRange;
use etcdr_schemas::{Progress, RaftIndex, ReadAt, Revision, RunningSha256, Sha256Digest};

use super::base::{MetaPageOverlay, detect_page_size};
use crate::check::inspect::{BadSectorReader, is_bad_sector_error};
use crate::check::structure::scan_all_pages_as_unreachable;
use crate::disk::local::LocalFile;
use crate::format::bolt::db::ReadWindow;
use crate::format::bolt::meta::{self, Meta};
use crate::format::bolt::page::Node;
use crate::format::bolt::writer::Writer;
use crate::format::bolt::{Bucket, Db, Root, parse_inline_bucket_page};
use crate::format::buckets;
use crate::format::mvcc::{KeyValue, RowKey};
use crate::replay::BucketRows;
use crate::{Error, Result};

/// The maximum number of pages to salvage, which is enough for a 16 GiB database.
const MAX_SALVAGED_PAGES: u64 = 4 << 20;
/// The memory limit for records that wait to be merged with overlapping pages. The same limit
/// applies to all small buckets together.
const MAX_BUFFERED_BYTES: usize = 48 << 20;
const RECORD_OVERHEAD_BYTES: usize = 96;
/// The maximum number of lost revision ranges to report. Further ranges are merged into the last
/// one.
const MAX_LOST_REVISION_RANGES: usize = 100;
/// The number of records in a [`RecordSample`].
const MAX_SAMPLED_RECORDS: usize = 256;

/// A summary of the records that were copied from a corrupt database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadableRecords {
    /// The database's consistent index, or 0 if it was lost.
    pub index: RaftIndex,
    /// The revision of the copy.
    pub revision: Revision,
    /// Revisions that are missing or may be incomplete.
    pub lost_revisions: Vec<RevisionRange>,
    /// Buckets other than `key` that are missing or incomplete.
    pub lost_buckets: Vec<String>,
    /// Whether the end of the tree is lost, so that there may have been later revisions.
    pub is_end_lost: bool,
    /// A SHA-256 that identifies the contents of the copy.
    pub content: Sha256Digest,
}

/// Writes the readable records of the database at `path` to `out`.
///
/// # Errors
/// Fails if the file cannot be opened or is too large, or if `out` cannot be written.
pub fn write_readable_records<W: Write + Seek>(
    path: &Path,
    out: W,
    progress: &dyn Progress,
) -> Result<(W, ReadableRecords)> {
    let file = BadSectorReader::new(LocalFile::open(path)?, is_bad_sector_error);
    let (db, roots) = open_newest_readable_root(&file)?;
    let (small_buckets, lost_buckets) = read_small_buckets(&db, &roots)?;
    let meta_record = |key: &[u8]| small_buckets.get(buckets::META)?.get(key);
    let markers = [buckets::meta::SCHEDULED_COMPACT, buckets::meta::FINISHED_COMPACT];
    let compacted = markers.iter().filter_map(|key| RowKey::parse(meta_record(key)?)).max();
    let compacted = compacted.map_or(Revision::FIRST, |marker| marker.main.max(Revision::FIRST));

    let mut output =
        HashingWriter { writer: Writer::create(out, db.page_size())?, sha: RunningSha256::new() };
    let mut merger = KeyRecordMerger::scan(&db, find_bucket(&roots, buckets::KEY), compacted)?;
    progress.begin("salvage", Some(db.size()));
    for name in buckets::ALL {
        output.writer.bucket(name)?;
        if name == buckets::KEY {
            merger.copy_records(&db, &mut output, progress)?;
        }
        small_buckets
            .get(name)
            .into_iter()
            .flatten()
            .try_for_each(|(key, value)| output.write_record(key, value))?;
    }
    progress.end();

    let records = ReadableRecords {
        index: RaftIndex(consistent_index(&small_buckets)),
        revision: merger.last_written.main.max(compacted),
        lost_revisions: merger.lost_revisions(),
        lost_buckets,
        is_end_lost: merger.damaged_ranges.last().is_some_and(|range| range.last.0 == i64::MAX),
        content: output.sha.finish(),
    };
    Ok((output.writer.finish()?, records))
}

/// Checksums of the oldest and newest records on any page of a database, which may be corrupt. They
/// show whether a replay on another base reproduces what the member stored.
#[derive(Debug, Default)]
pub struct RecordSample {
    pub(super) checksums: BTreeMap<RowKey, u32>,
}

impl RecordSample {
    /// Samples the database at `path`. The sample is empty if the file cannot be read.
    #[must_use]
    pub fn read(path: &Path) -> Self {
        Self::try_read(path).unwrap_or_default()
    }

    /// Covers only the start of a record, which for a leaf's first record is on the first page.
    pub(super) fn checksum(message: &[u8]) -> u32 {
        crc32c::crc32c(message.get(..512).unwrap_or(message))
    }

    fn try_read(path: &Path) -> Result<Self> {
        let file = BadSectorReader::new(LocalFile::open(path)?, is_bad_sector_error);
        let db = open_with_root(&file, detect_page_size(&file), 2)?;

        let mut oldest = BTreeMap::new();
        let mut newest = BTreeMap::new();
        let mut window = ReadWindow::default();
        for page in 2..db.meta().high_water_mark.min(MAX_SALVAGED_PAGES) {
            let leaf = db.try_load_node(&mut window, page, u64::MAX)?.ok().filter(Node::is_leaf);
            let Some(leaf) = leaf else { continue };
            // The overflow pages of a free leaf may have been reused.
            let reliable = if leaf.size() > db.page_size().into() { 1 } else { usize::MAX };
            for (row, message) in valid_key_records(leaf).take(reliable) {
                oldest.entry(row).or_insert_with(|| Self::checksum(message));
                if oldest.len() > MAX_SAMPLED_RECORDS / 2 {
                    newest.extend(oldest.pop_last());
                }
                if newest.len() > MAX_SAMPLED_RECORDS / 2 {
                    newest.pop_first();
                }
            }
        }
        oldest.append(&mut newest);
        Ok(Self { checksums: oldest })
    }
}

/// A database writer that also hashes the records it writes.
struct HashingWriter<W> {
    writer: Writer<W>,
    sha: RunningSha256,
}

impl<W: Write + Seek> HashingWriter<W> {
    fn write_record(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        self.sha.update(key);
        self.sha.update(value);
        self.writer.row(key, value)
    }
}

type RecordsByBucket = BTreeMap<&'static [u8], BucketRows>;

/// Opens the file so that all of its pages can be read, and lists its buckets. The buckets come
/// from the newest meta page with a readable root, or else from the newest root found on any page.
fn open_newest_readable_root<R: ReadAt>(
    file: &R,
) -> Result<(Db<MetaPageOverlay<&R>>, Vec<Bucket>)> {
    let page_size = detect_page_size(file);
    let high_water_mark = file.size() / u64::from(page_size);
    if high_water_mark > MAX_SALVAGED_PAGES {
        return Err(Error::Limit {
            what: "pages in a corrupt database",
            limit: MAX_SALVAGED_PAGES,
        });
    }
    let open = |root| open_with_root(file, page_size, root);
    let with_buckets = |root| {
        let db = open(root).ok()?;
        let roots = db.buckets().ok().filter(|roots| find_bucket(roots, buckets::KEY).is_some())?;
        Some((db, roots))
    };

    let mut metas: Vec<_> = meta::find_meta_pages(file)
        .into_iter()
        .flat_map(|metas| metas.valid_pages)
        .flatten()
        .collect();
    metas.sort_by_key(|meta| std::cmp::Reverse(meta.txid));
    if let Some(opened) = metas.iter().find_map(|meta| with_buckets(meta.root)) {
        return Ok(opened);
    }

    let stray_roots = scan_all_pages_as_unreachable(file, page_size)?
        .root_candidates
        .into_iter()
        .filter_map(with_buckets);
    let newest = stray_roots.max_by_key(|(db, roots)| {
        read_small_buckets(db, roots)
            .map_or(0, |(small_buckets, _)| consistent_index(&small_buckets))
    });
    newest.map_or_else(|| Ok((open(2)?, Vec::new())), Ok)
}

/// Opens the file as a database that spans all of its pages and has the given root page.
fn open_with_root<R: ReadAt>(
    file: &R,
    page_size: u32,
    root: u64,
) -> Result<Db<MetaPageOverlay<&R>>> {
    let high_water_mark = file.size() / u64::from(page_size);
    let meta = Meta { page_size, root, freelist: None, high_water_mark, txid: 0 };
    Db::open(MetaPageOverlay { file, meta })
}

fn find_bucket<'a>(roots: &'a [Bucket], name: &[u8]) -> Option<&'a Bucket> {
    roots.iter().find(|bucket| bucket.name == name)
}

fn consistent_index(small_buckets: &RecordsByBucket) -> u64 {
    let row =
        small_buckets.get(buckets::META).and_then(|rows| rows.get(buckets::meta::CONSISTENT_INDEX));
    row.and_then(|bytes| bytes.as_slice().try_into().ok()).map_or(0, u64::from_be_bytes)
}

/// Returns the readable records of every bucket except `key`, and the names of the incomplete
/// buckets.
fn read_small_buckets<R: ReadAt>(
    db: &Db<R>,
    roots: &[Bucket],
) -> Result<(RecordsByBucket, Vec<String>)> {
    let mut small_buckets = RecordsByBucket::new();
    let mut lost = Vec::new();
    let mut bytes = 0;
    for name in buckets::ALL.into_iter().filter(|name| *name != buckets::KEY) {
        let rows = small_buckets.entry(name).or_default();
        let mut is_complete = !roots.is_empty();
        walk_leaves(db, find_bucket(roots, name), &mut |leaf| {
            is_complete &= leaf.is_some();
            for row in leaf.into_iter().flat_map(|(_, node)| node.rows()) {
                bytes +=
                    row.map_or(0, |row| row.key.len() + row.value.len() + RECORD_OVERHEAD_BYTES);
                // A record from the `key` bucket shows that the page has been reused.
                let belongs = |key| name == buckets::META || RowKey::parse(key).is_none();
                match row.ok().filter(|row| row.flags == 0 && belongs(row.key)) {
                    Some(row) if bytes <= MAX_BUFFERED_BYTES => {
                        rows.insert(row.key.to_vec(), row.value.to_vec());
                    }
                    _ => is_complete = false,
                }
            }
        })?;
        lost.extend((!is_complete).then(|| buckets::display(name)));
    }
    Ok((small_buckets, lost))
}

/// A callback that receives a leaf and its page ID (`None` for an inline bucket), or `None` for a
/// lost part of the tree.
type LeafVisitor<'a> = dyn FnMut(Option<(Option<u64>, Node<'_>)>) + 'a;

/// Visits the leaves of a bucket in key order, continuing past corrupt pages.
fn walk_leaves<R: ReadAt>(
    db: &Db<R>,
    bucket: Option<&Bucket>,
    visit: &mut LeafVisitor<'_>,
) -> Result<()> {
    let mut pending = match bucket.map(|bucket| &bucket.root) {
        None => return Ok(()),
        Some(Root::Inline { image, .. }) => {
            visit(parse_inline_bucket_page(image).ok().map(|node| (None, node)));
            return Ok(());
        }
        Some(Root::Page(root)) => vec![*root],
    };

    let mut window = ReadWindow::default();
    let mut seen = BTreeSet::new();
    while let Some(page) = pending.pop() {
        let is_new = page < db.meta().high_water_mark && seen.insert(page);
        let node = if is_new { db.try_load_node(&mut window, page, 0)?.ok() } else { None };
        match node {
            Some(node) if node.is_leaf() => visit(Some((Some(page), node))),
            Some(node) if node.count() > 0 && (pending.len() as u64) < MAX_SALVAGED_PAGES => {
                let children = node.children().map(|child| child.map_or(0, |child| child.child));
                pending.extend(children.collect::<Vec<_>>().into_iter().rev());
            }
            _ => visit(None),
        }
    }
    Ok(())
}

/// Returns the records of a leaf that are valid records of the `key` bucket.
fn valid_key_records(node: Node<'_>) -> impl Iterator<Item = (RowKey, &[u8])> {
    node.rows().filter_map(|row| {
        let row = row.ok().filter(|row| row.flags == 0)?;
        let key = RowKey::parse(row.key)?;
        let kv = KeyValue::parse(row.value)?;
        let is_valid = if key.tombstone {
            kv.has_only_key() && !kv.key.is_empty()
        } else {
            kv.mod_revision == key.main && !kv.key.is_empty() || row.value.is_empty()
        };
        is_valid.then_some((key, row.value))
    })
}

/// The state for merging the records from all leaves of the `key` bucket into revision order.
struct KeyRecordMerger {
    /// The first revision and page ID of each leaf, and whether the leaf is reachable from the
    /// root.
    leaves: Vec<(Revision, u64, bool)>,
    /// Records that are held back because a later leaf may contain earlier records.
    pending_records: BTreeMap<RowKey, Vec<u8>>,
    pending_bytes: usize,
    /// The revisions around each lost part of the tree.
    damaged_ranges: Vec<RevisionRange>,
    /// Missing revisions above the compact revision.
    revision_gaps: Vec<RevisionRange>,
    compact_revision: Revision,
    /// The last record that was written.
    last_written: RowKey,
}

impl KeyRecordMerger {
    /// Finds every leaf in the file that contains records of the `key` bucket, reachable or not.
    fn scan<R: ReadAt>(
        db: &Db<R>,
        bucket: Option<&Bucket>,
        compact_revision: Revision,
    ) -> Result<Self> {
        let mut rows = Self {
            leaves: Vec::new(),
            pending_records: BTreeMap::new(),
            pending_bytes: 0,
            damaged_ranges: Vec::new(),
            revision_gaps: Vec::new(),
            compact_revision,
            last_written: RowKey::put(Revision::FIRST, 0),
        };
        let reachable = rows.find_reachable_leaves(db, bucket)?;

        let mut window = ReadWindow::default();
        let mut page = 2;
        while page < db.meta().high_water_mark {
            let node = db.try_load_node(&mut window, page, u64::MAX)?.ok().filter(Node::is_leaf);
            let first =
                node.and_then(|node| valid_key_records(node).map(|(key, _)| key.main).min());
            rows.leaves.extend(first.map(|first| (first, page, reachable.contains(&page))));
            // Only a live leaf is certain to own its overflow pages.
            let live = node.filter(|_| reachable.contains(&page));
            page += live.map_or(1, |node| node.size() / u64::from(db.page_size()));
        }
        rows.leaves.sort_unstable();
        Ok(rows)
    }

    /// Records the lost parts of the tree, and returns the page IDs of the reachable leaves.
    fn find_reachable_leaves<R: ReadAt>(
        &mut self,
        db: &Db<R>,
        bucket: Option<&Bucket>,
    ) -> Result<BTreeSet<u64>> {
        let mut reachable = BTreeSet::new();
        let mut previous = Revision::FIRST;
        let mut in_lost_range = bucket.is_none();
        walk_leaves(db, bucket, &mut |leaf| {
            let Some((page, node)) = leaf else {
                in_lost_range = true;
                return;
            };
            let rows: Vec<_> = valid_key_records(node).collect();
            let is_partial = rows.len() < usize::from(node.count());
            reachable.extend(page);
            if let (Some((first, _)), Some((last, _))) = (rows.first(), rows.last()) {
                if in_lost_range || is_partial {
                    let end = if is_partial { last.main } else { first.main };
                    add_revision_range(&mut self.damaged_ranges, previous, end);
                }
                previous = last.main;
                in_lost_range = false;
            }
            in_lost_range |= is_partial;
            if page.is_none() {
                rows.into_iter().for_each(|(key, message)| self.buffer_record(key, message, true));
            }
        })?;

        if in_lost_range {
            add_revision_range(&mut self.damaged_ranges, previous, Revision(i64::MAX));
        }
        Ok(reachable)
    }

    fn copy_records<R: ReadAt, W: Write + Seek>(
        &mut self,
        db: &Db<R>,
        out: &mut HashingWriter<W>,
        progress: &dyn Progress,
    ) -> Result<()> {
        let mut window = ReadWindow::default();
        for (first, page, is_reachable) in std::mem::take(&mut self.leaves) {
            progress.go_on().map_err(|source| Error::Source { source })?;
            self.flush(Some(first), out)?;

            let node = db.load_node(&mut window, page, 0)?;
            progress.advance(node.size());
            for (key, message) in valid_key_records(node) {
                let is_lost =
                    |range: &RevisionRange| (range.first..=range.last).contains(&key.main);
                if is_reachable
                    || key.main > self.compact_revision
                    || self.damaged_ranges.iter().any(is_lost)
                {
                    self.buffer_record(key, message, is_reachable);
                }
            }
        }
        self.flush(None, out)
    }

    /// Buffers a record. A copy from a reachable page takes precedence, because a free page may be
    /// partly overwritten.
    fn buffer_record(&mut self, key: RowKey, message: &[u8], is_reachable: bool) {
        if is_reachable || !self.pending_records.contains_key(&key) {
            let old = self.pending_records.insert(key, message.to_vec());
            self.pending_bytes += message.len() + RECORD_OVERHEAD_BYTES;
            self.pending_bytes -= old.map_or(0, |old| old.len() + RECORD_OVERHEAD_BYTES);
        }
    }

    /// Writes the pending records with a revision below `before`, or all of them if it is `None`.
    /// Writes more if the buffer exceeds its limit.
    fn flush<W: Write + Seek>(
        &mut self,
        before: Option<Revision>,
        out: &mut HashingWriter<W>,
    ) -> Result<()> {
        while let Some(entry) = self.pending_records.first_entry() {
            let must_wait = before.is_some_and(|before| entry.key().main >= before);
            if must_wait && self.pending_bytes <= MAX_BUFFERED_BYTES {
                break;
            }
            let (key, message) = entry.remove_entry();
            self.pending_bytes -= message.len() + RECORD_OVERHEAD_BYTES;
            if (key.main, key.sub) > (self.last_written.main, self.last_written.sub) {
                self.record_gap_before(key);
                out.write_record(&key.encode(), &message)?;
                self.last_written = key;
            }
        }
        Ok(())
    }

    /// Records any revisions that are missing between the last written record and `key`.
    fn record_gap_before(&mut self, key: RowKey) {
        let is_same_revision = key.main == self.last_written.main;
        let expected_sub = if is_same_revision { self.last_written.sub + 1 } else { 0 };
        let first = if is_same_revision { key.main.0 } else { self.last_written.main.0 + 1 };
        let last = if key.sub == expected_sub { key.main.0 - 1 } else { key.main.0 };
        let first = first.max(self.compact_revision.0.saturating_add(1));
        add_revision_range(&mut self.revision_gaps, Revision(first), Revision(last));
    }

    /// Returns the revisions that may be lost. Gaps are normal up to the compact revision, so every
    /// damaged range there counts as lost.
    fn lost_revisions(&self) -> Vec<RevisionRange> {
        let mut lost = Vec::new();
        for range in self.damaged_ranges.iter().filter(|_| self.compact_revision > Revision::FIRST)
        {
            add_revision_range(&mut lost, range.first, range.last.min(self.compact_revision));
        }
        self.revision_gaps
            .iter()
            .for_each(|hole| add_revision_range(&mut lost, hole.first, hole.last));
        lost
    }
}

/// Appends a range unless it is empty, and merges it with the last one if they touch.
fn add_revision_range(ranges: &mut Vec<RevisionRange>, first: Revision, last: Revision) {
    let is_full = ranges.len() >= MAX_LOST_REVISION_RANGES;
    match ranges.last_mut() {
        _ if first > last => {}
        Some(previous) if is_full || first.0 - 1 <= previous.last.0 => {
            previous.first = previous.first.min(first);
            previous.last = previous.last.max(last);
        }
        _ => ranges.push(RevisionRange { first, last }),
    }
}
