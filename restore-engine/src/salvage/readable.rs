//! Copies every readable record of a corrupt database into a new one.
//!
//! A row never changes once it is written, so a copy on any page is valid, even on a free one. But
//! a compaction may have removed it. Pages that the tree does not reach therefore contribute rows
//! up to the compact revision only where a part of the tree is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Seek, Write};
use std::path::Path;

use etcdr_schemas::report::RevisionRange;
use etcdr_schemas::{Progress, RaftIndex, ReadAt, Revision, RunningSha256, Sha256Digest};

use super::base::{WithMeta, page_size};
use crate::check::inspect::{Tolerant, disk_damage};
use crate::check::structure::strays;
use crate::disk::local::LocalFile;
use crate::format::bolt::db::Window;
use crate::format::bolt::meta::{self, Meta};
use crate::format::bolt::page::Node;
use crate::format::bolt::writer::Writer;
use crate::format::bolt::{Bucket, Db, Root, inline_node};
use crate::format::buckets;
use crate::format::mvcc::{KeyValue, RowKey};
use crate::replay::BucketRows;
use crate::{Error, Result};

/// Enough for a 16 GiB database.
const MAX_PAGES: u64 = 4 << 20;
/// The limit for rows that wait for overlapping pages, and for all small buckets together.
const MAX_BUFFERED_BYTES: usize = 48 << 20;
const ROW_OVERHEAD_BYTES: usize = 96;
/// Further ranges are merged into the last one.
const MAX_LOST_RANGES: usize = 100;

/// What was copied from a corrupt database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadableRecords {
    /// Its consistent index, or 0 if that is lost.
    pub index: RaftIndex,
    /// The revision of the copy.
    pub revision: Revision,
    /// Revisions that are missing or may be incomplete.
    pub lost_revisions: Vec<RevisionRange>,
    /// Buckets other than `key` that are missing or incomplete.
    pub lost_buckets: Vec<String>,
    /// Whether the end of the tree is lost, so that there may have been later revisions.
    pub is_end_lost: bool,
    /// Identifies the content of the copy.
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
    let file = Tolerant::new(LocalFile::open(path)?, disk_damage);
    let (db, roots) = open_any_root(&file)?;
    let (small, lost_buckets) = read_small_buckets(&db, &roots)?;
    let meta_row = |key: &[u8]| small.get(buckets::META)?.get(key);
    let markers = [buckets::meta::SCHEDULED_COMPACT, buckets::meta::FINISHED_COMPACT];
    let compacted = markers.iter().filter_map(|key| RowKey::parse(meta_row(key)?)).max();
    let compacted = compacted.map_or(Revision::FIRST, |marker| marker.main.max(Revision::FIRST));

    let mut copy =
        Output { writer: Writer::create(out, db.page_size())?, sha: RunningSha256::new() };
    let mut rows = KeyRows::find(&db, find(&roots, buckets::KEY), compacted)?;
    progress.begin("salvage", Some(db.size()));
    for name in buckets::ALL {
        copy.writer.bucket(name)?;
        if name == buckets::KEY {
            rows.copy(&db, &mut copy, progress)?;
        }
        small.get(name).into_iter().flatten().try_for_each(|(key, value)| copy.row(key, value))?;
    }
    progress.end();

    let records = ReadableRecords {
        index: RaftIndex(consistent_index(&small)),
        revision: rows.last.main.max(compacted),
        lost_revisions: rows.lost_revisions(),
        lost_buckets,
        is_end_lost: rows.damaged.last().is_some_and(|range| range.last.0 == i64::MAX),
        content: copy.sha.finish(),
    };
    Ok((copy.writer.finish()?, records))
}

struct Output<W> {
    writer: Writer<W>,
    sha: RunningSha256,
}

impl<W: Write + Seek> Output<W> {
    fn row(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        self.sha.update(key);
        self.sha.update(value);
        self.writer.row(key, value)
    }
}

type SmallBuckets = BTreeMap<&'static [u8], BucketRows>;

/// Opens the file so that all of its pages can be read, and lists its buckets. They come from the
/// newest meta page that has a readable root, or else from the newest root on any page.
fn open_any_root<R: ReadAt>(file: &R) -> Result<(Db<WithMeta<&R>>, Vec<Bucket>)> {
    let page_size = page_size(file);
    let high_water_mark = file.size() / u64::from(page_size);
    if high_water_mark > MAX_PAGES {
        return Err(Error::Limit { what: "pages in a corrupt database", limit: MAX_PAGES });
    }
    let open = |root| {
        let meta = Meta { page_size, root, freelist: None, high_water_mark, txid: 0 };
        Db::open(WithMeta { file, meta })
    };
    let with_buckets = |root| {
        let db = open(root).ok()?;
        let roots = db.buckets().ok().filter(|roots| find(roots, buckets::KEY).is_some())?;
        Some((db, roots))
    };

    let mut metas: Vec<_> =
        meta::discover(file).into_iter().flat_map(|m| m.pair).flatten().collect();
    metas.sort_by_key(|meta| std::cmp::Reverse(meta.txid));
    if let Some(found) = metas.iter().find_map(|meta| with_buckets(meta.root)) {
        return Ok(found);
    }

    let stray_roots = strays(file, page_size)?.roots.into_iter().filter_map(with_buckets);
    let newest = stray_roots.max_by_key(|(db, roots)| {
        read_small_buckets(db, roots).map_or(0, |(small, _)| consistent_index(&small))
    });
    newest.map_or_else(|| Ok((open(2)?, Vec::new())), Ok)
}

fn find<'a>(roots: &'a [Bucket], name: &[u8]) -> Option<&'a Bucket> {
    roots.iter().find(|bucket| bucket.name == name)
}

fn consistent_index(small: &SmallBuckets) -> u64 {
    let row = small.get(buckets::META).and_then(|rows| rows.get(buckets::meta::CONSISTENT_INDEX));
    row.and_then(|bytes| bytes.as_slice().try_into().ok()).map_or(0, u64::from_be_bytes)
}

/// Returns the readable rows of every bucket except `key`, and the names of the incomplete ones.
fn read_small_buckets<R: ReadAt>(
    db: &Db<R>,
    roots: &[Bucket],
) -> Result<(SmallBuckets, Vec<String>)> {
    let mut small = SmallBuckets::new();
    let mut lost = Vec::new();
    let mut bytes = 0;
    for name in buckets::ALL.into_iter().filter(|name| *name != buckets::KEY) {
        let rows = small.entry(name).or_default();
        let mut is_complete = !roots.is_empty();
        walk(db, find(roots, name), &mut |leaf| {
            is_complete &= leaf.is_some();
            for row in leaf.into_iter().flat_map(|(_, node)| node.rows()) {
                bytes += row.map_or(0, |row| row.key.len() + row.value.len() + ROW_OVERHEAD_BYTES);
                // Rows of bucket `key` show that the page has been reused.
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
    Ok((small, lost))
}

/// Takes a leaf and its page, which an inline bucket lacks, or `None` for a lost part of the tree.
type VisitLeaf<'a> = dyn FnMut(Option<(Option<u64>, Node<'_>)>) + 'a;

/// Visits the leaves of a bucket in key order, and continues after damage.
fn walk<R: ReadAt>(db: &Db<R>, bucket: Option<&Bucket>, visit: &mut VisitLeaf<'_>) -> Result<()> {
    let mut pending = match bucket.map(|bucket| &bucket.root) {
        None => return Ok(()),
        Some(Root::Inline { image, .. }) => {
            visit(inline_node(image).ok().map(|node| (None, node)));
            return Ok(());
        }
        Some(Root::Page(root)) => vec![*root],
    };

    let mut window = Window::default();
    let mut seen = BTreeSet::new();
    while let Some(page) = pending.pop() {
        let is_new = page < db.meta().high_water_mark && seen.insert(page);
        let node = if is_new { db.try_load(&mut window, page, 0)?.ok() } else { None };
        match node {
            Some(node) if node.is_leaf() => visit(Some((Some(page), node))),
            Some(node) if node.count() > 0 && (pending.len() as u64) < MAX_PAGES => {
                let children = node.children().map(|child| child.map_or(0, |child| child.child));
                pending.extend(children.collect::<Vec<_>>().into_iter().rev());
            }
            _ => visit(None),
        }
    }
    Ok(())
}

/// Returns the rows of a leaf that are valid rows of bucket `key`.
fn key_rows(node: Node<'_>) -> impl Iterator<Item = (RowKey, &[u8])> {
    node.rows().filter_map(|row| {
        let row = row.ok().filter(|row| row.flags == 0)?;
        let (key, kv) = (RowKey::parse(row.key)?, KeyValue::parse(row.value)?);
        let is_valid = if key.tombstone {
            kv.is_bare() && !kv.key.is_empty()
        } else {
            kv.mod_revision == key.main && !kv.key.is_empty() || row.value.is_empty()
        };
        is_valid.then_some((key, row.value))
    })
}

/// Merges the rows of all leaves of bucket `key`.
struct KeyRows {
    /// The first revision and the page of each leaf, and whether the tree reaches it.
    leaves: Vec<(Revision, u64, bool)>,
    /// Rows that may still be preceded by those of a later leaf.
    pending: BTreeMap<RowKey, Vec<u8>>,
    pending_bytes: usize,
    /// The revisions around each lost part of the tree.
    damaged: Vec<RevisionRange>,
    /// Missing revisions above the compact revision.
    holes: Vec<RevisionRange>,
    compacted: Revision,
    last: RowKey,
}

impl KeyRows {
    fn find<R: ReadAt>(db: &Db<R>, bucket: Option<&Bucket>, compacted: Revision) -> Result<Self> {
        let mut rows = Self {
            leaves: Vec::new(),
            pending: BTreeMap::new(),
            pending_bytes: 0,
            damaged: Vec::new(),
            holes: Vec::new(),
            compacted,
            last: RowKey::put(Revision::FIRST, 0),
        };
        let reached = rows.walk_tree(db, bucket)?;

        let mut window = Window::default();
        let mut page = 2;
        while page < db.meta().high_water_mark {
            let node = db.try_load(&mut window, page, u64::MAX)?.ok().filter(Node::is_leaf);
            let first = node.and_then(|node| key_rows(node).map(|(key, _)| key.main).min());
            rows.leaves.extend(first.map(|first| (first, page, reached.contains(&page))));
            // Only a live leaf is certain to own its overflow pages.
            let live = node.filter(|_| reached.contains(&page));
            page += live.map_or(1, |node| node.size() / u64::from(db.page_size()));
        }
        rows.leaves.sort_unstable();
        Ok(rows)
    }

    /// Records the lost parts of the tree, and returns the leaves that it reaches.
    fn walk_tree<R: ReadAt>(
        &mut self,
        db: &Db<R>,
        bucket: Option<&Bucket>,
    ) -> Result<BTreeSet<u64>> {
        let mut reached = BTreeSet::new();
        let mut previous = Revision::FIRST;
        let mut is_in_loss = bucket.is_none();
        walk(db, bucket, &mut |leaf| {
            let Some((page, node)) = leaf else {
                is_in_loss = true;
                return;
            };
            let rows: Vec<_> = key_rows(node).collect();
            let is_partial = rows.len() < usize::from(node.count());
            reached.extend(page);
            if let (Some((first, _)), Some((last, _))) = (rows.first(), rows.last()) {
                if is_in_loss || is_partial {
                    let end = if is_partial { last.main } else { first.main };
                    add_range(&mut self.damaged, previous, end);
                }
                previous = last.main;
                is_in_loss = false;
            }
            is_in_loss |= is_partial;
            if page.is_none() {
                rows.into_iter().for_each(|(key, message)| self.buffer(key, message, true));
            }
        })?;

        if is_in_loss {
            add_range(&mut self.damaged, previous, Revision(i64::MAX));
        }
        Ok(reached)
    }

    fn copy<R: ReadAt, W: Write + Seek>(
        &mut self,
        db: &Db<R>,
        out: &mut Output<W>,
        progress: &dyn Progress,
    ) -> Result<()> {
        let mut window = Window::default();
        for (first, page, is_reached) in std::mem::take(&mut self.leaves) {
            progress.go_on().map_err(|source| Error::Source { source })?;
            self.flush(Some(first), out)?;

            let node = db.load(&mut window, page, 0)?;
            progress.advance(node.size());
            for (key, message) in key_rows(node) {
                let is_lost =
                    |range: &RevisionRange| (range.first..=range.last).contains(&key.main);
                if is_reached || key.main > self.compacted || self.damaged.iter().any(is_lost) {
                    self.buffer(key, message, is_reached);
                }
            }
        }
        self.flush(None, out)
    }

    /// The tree's own copy of a row takes precedence: a free page may be partly overwritten.
    fn buffer(&mut self, key: RowKey, message: &[u8], is_reached: bool) {
        if is_reached || !self.pending.contains_key(&key) {
            let old = self.pending.insert(key, message.to_vec());
            self.pending_bytes += message.len() + ROW_OVERHEAD_BYTES;
            self.pending_bytes -= old.map_or(0, |old| old.len() + ROW_OVERHEAD_BYTES);
        }
    }

    /// Writes the pending rows before a revision, and more if they take too much memory.
    fn flush<W: Write + Seek>(
        &mut self,
        before: Option<Revision>,
        out: &mut Output<W>,
    ) -> Result<()> {
        while let Some(entry) = self.pending.first_entry() {
            let must_wait = before.is_some_and(|before| entry.key().main >= before);
            if must_wait && self.pending_bytes <= MAX_BUFFERED_BYTES {
                break;
            }
            let (key, message) = entry.remove_entry();
            self.pending_bytes -= message.len() + ROW_OVERHEAD_BYTES;
            if (key.main, key.sub) > (self.last.main, self.last.sub) {
                self.record_hole_before(key);
                out.row(&key.encode(), &message)?;
                self.last = key;
            }
        }
        Ok(())
    }

    fn record_hole_before(&mut self, key: RowKey) {
        let is_same_revision = key.main == self.last.main;
        let expected_sub = if is_same_revision { self.last.sub + 1 } else { 0 };
        let first = if is_same_revision { key.main.0 } else { self.last.main.0 + 1 };
        let last = if key.sub == expected_sub { key.main.0 - 1 } else { key.main.0 };
        let first = first.max(self.compacted.0.saturating_add(1));
        add_range(&mut self.holes, Revision(first), Revision(last));
    }

    /// Up to the compact revision, holes are normal, so every damaged range counts as lost.
    fn lost_revisions(&self) -> Vec<RevisionRange> {
        let mut lost = Vec::new();
        for range in self.damaged.iter().filter(|_| self.compacted > Revision::FIRST) {
            add_range(&mut lost, range.first, range.last.min(self.compacted));
        }
        self.holes.iter().for_each(|hole| add_range(&mut lost, hole.first, hole.last));
        lost
    }
}

/// Appends a range unless it is empty, and merges it with the last one if they touch.
fn add_range(ranges: &mut Vec<RevisionRange>, first: Revision, last: Revision) {
    let is_full = ranges.len() >= MAX_LOST_RANGES;
    match ranges.last_mut() {
        _ if first > last => {}
        Some(previous) if is_full || first.0 - 1 <= previous.last.0 => {
            previous.first = previous.first.min(first);
            previous.last = previous.last.max(last);
        }
        _ => ranges.push(RevisionRange { first, last }),
    }
}
