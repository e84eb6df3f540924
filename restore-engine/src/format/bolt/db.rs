//! Ordered, bounds-checked reading of the buckets in a bbolt database.
//!
//! A scan is depth-first, and holds only one path of page IDs and one read buffer. Neighboring
//! pages are read together, because leaves that were written together are adjacent in the file.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use etcdr_schemas::ReadAt;

use super::meta::{self, Meta, MetaPages};
use super::page::{
    self, BUCKET_FLAG, BUCKET_HEADER, HEADER, Header, MAX_DEPTH, MAX_LOGICAL_PAGE, Node,
};
use super::{Problem, read_at_offset};
use crate::disk::outfile::OutFile;
use crate::disk::temporary::TemporaryKey;
use crate::{Error, Result};

/// The maximum number of buckets in a database. etcd has 10.
pub(crate) const MAX_BUCKETS: usize = 1024;
/// The maximum size of an inline bucket. bbolt inlines up to a quarter of a page, and a page is at
/// most 64 KiB.
const MAX_INLINE_BUCKET_BYTES: usize = 64 * 1024;
/// A callback that receives the key and value of a record, and returns whether to continue.
pub type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>> + 'a;
/// A callback that receives a leaf and its page ID, and returns whether to continue.
type LeafCallback<'a> = dyn FnMut(u64, &Node<'_>) -> Result<ControlFlow<()>> + 'a;

/// A bbolt database that is open for reading.
#[derive(Debug)]
pub struct Db<R> {
    source: R,
    meta_pages: MetaPages,
    size: u64,
    scratch_dir: Option<PathBuf>,
    /// The key for a temporary file that holds keys and values.
    scratch_key: Option<TemporaryKey>,
    /// Whether the scanned records are written to the disk of `scratch_dir`.
    pub(crate) is_scratch_with_output: bool,
}

/// A named collection of records in a bbolt database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bucket {
    /// The name of the bucket.
    pub name: Vec<u8>,
    /// The location of the bucket's records.
    pub root: Root,
}

/// The location of a bucket's records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Root {
    /// The records are in a B+ tree whose root page has this ID.
    Page(u64),
    /// The records are in a small leaf that is stored inline, as the bucket's value.
    Inline {
        /// The ID of the page that contains the inline leaf.
        page: u64,
        /// The bytes of the inline leaf, starting with its page header.
        image: Vec<u8>,
    },
}

impl<R: ReadAt> Db<R> {
    /// Opens a database. `source` may be longer than the database, as live files and snapshot files
    /// are.
    ///
    /// # Errors
    /// Returns [`Error::NotBolt`] if there is no valid meta page, or if the meta page refers to
    /// pages that the file does not contain.
    pub fn open(source: R) -> Result<Self> {
        let metas = meta::find_meta_pages(&source)?;
        let not_bolt = |problem| Error::NotBolt { problem };
        metas.active.check_page_bounds(Some(source.size())).map_err(not_bolt)?;
        let size = metas.active.database_size().ok_or(not_bolt(Problem::NoMeta))?;
        Ok(Self::without_scratch(source, metas, size))
    }

    const fn without_scratch(source: R, meta_pages: MetaPages, size: u64) -> Self {
        Self {
            source,
            meta_pages,
            size,
            scratch_dir: None,
            scratch_key: None,
            is_scratch_with_output: false,
        }
    }

    /// Opens a corrupt or truncated database, using meta page `page` (0 or 1) or else the newest
    /// one.
    ///
    /// Pages past the end of the file are ignored. Also returns the problem with the chosen meta
    /// page, if any. The older meta page describes the previous transaction, whose pages may have
    /// been reused.
    ///
    /// # Errors
    /// Returns [`Error::NotBolt`] if no meta page is valid, and [`Error::Request`] if the requested
    /// one is invalid.
    pub(crate) fn open_damaged(source: R, page: Option<usize>) -> Result<(Self, Option<Problem>)> {
        let mut metas = meta::find_meta_pages(&source)?;
        if let Some(page) = page {
            let not_valid = || Error::invalid_request(format!("meta page {page} is not valid"));
            metas.active = metas.valid_pages.get(page).copied().flatten().ok_or_else(not_valid)?;
        }

        let problem = metas.active.check_page_bounds(Some(source.size())).err();
        let pages = source.size() / u64::from(metas.active.page_size);
        let meta = &mut metas.active;
        meta.high_water_mark = meta.high_water_mark.min(pages);
        meta.freelist = meta.freelist.filter(|id| problem.is_none() || *id < meta.high_water_mark);
        let size = meta.database_size().unwrap_or_default();
        Ok((Self::without_scratch(source, metas, size), problem))
    }

    /// Lets scans spill to an unnamed file in `dir` when they run out of memory. Without a
    /// directory, they reread the records for each subset of the keys.
    #[must_use]
    pub fn with_scratch_dir(self, dir: Option<&Path>) -> Self {
        Self { scratch_dir: dir.map(Path::to_owned), ..self }
    }

    /// Keeps temporary files next to `output`, and encrypts their keys and values if `output` is
    /// encrypted.
    #[must_use]
    pub fn with_scratch_for(self, output: &OutFile) -> Self {
        Self {
            scratch_key: output.scratch_key(),
            is_scratch_with_output: true,
            ..self.with_scratch_dir(Some(output.dir()))
        }
    }

    pub(crate) const fn scratch_key(&self) -> Option<TemporaryKey> {
        self.scratch_key
    }

    pub(crate) fn scratch_dir(&self) -> Option<&Path> {
        self.scratch_dir.as_deref()
    }

    /// Returns the page size in bytes.
    #[must_use]
    pub const fn page_size(&self) -> u32 {
        self.meta_pages.active.page_size
    }

    /// Returns the size of the database in bytes, up to the high-water mark.
    #[must_use]
    pub const fn size(&self) -> u64 {
        self.size
    }

    /// Returns the meta page that is in use.
    #[must_use]
    pub const fn meta(&self) -> &Meta {
        &self.meta_pages.active
    }

    /// Returns the underlying reader.
    #[must_use]
    pub const fn source(&self) -> &R {
        &self.source
    }

    pub(crate) const fn meta_pages(&self) -> &MetaPages {
        &self.meta_pages
    }

    /// Returns all buckets, sorted by name.
    ///
    /// # Errors
    /// Fails if a page of the root bucket is corrupt.
    pub fn buckets(&self) -> Result<Vec<Bucket>> {
        let mut buckets = Vec::new();
        self.walk_subtree(self.meta().root, &mut |page, node| {
            for (index, row) in (0..).zip(node.rows()) {
                let row = row.map_err(|problem| self.page_error(page, problem))?;
                let bucket = parse_bucket(page, index, row);
                buckets.push(bucket.map_err(|problem| self.page_error(page, problem))?);
                if buckets.len() > MAX_BUCKETS {
                    return Err(self.page_error(page, Problem::Buckets(MAX_BUCKETS)));
                }
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(buckets)
    }

    /// Returns the bucket called `name`, or `None` if it does not exist.
    ///
    /// # Errors
    /// See [`Self::buckets`].
    pub fn bucket(&self, name: &[u8]) -> Result<Option<Bucket>> {
        Ok(self.buckets()?.into_iter().find(|bucket| bucket.name == name))
    }

    /// Calls `visit` for each record of a bucket in key order, until `visit` returns `Break`.
    ///
    /// # Errors
    /// Fails if a page is corrupt or unreadable, or if `visit` fails.
    pub fn scan(&self, bucket: &Bucket, visit: &mut Visit<'_>) -> Result<()> {
        self.walk_bucket(bucket, &mut |page, node| {
            for row in node.rows() {
                let row = row.map_err(|problem| self.page_error(page, problem))?;
                if visit(row.key, row.value)?.is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
            Ok(ControlFlow::Continue(()))
        })
    }

    /// Returns the value stored under `key` in a bucket, or `None` if the key does not exist.
    ///
    /// # Errors
    /// Fails if a page on the search path is corrupt or unreadable.
    pub fn get(&self, bucket: &Bucket, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let choose_child = |node: &Node<'_>| {
            let mut chosen = 0;
            for (index, child) in (0..).zip(node.children()) {
                if child?.key > key {
                    break;
                }
                chosen = index;
            }
            Ok(chosen)
        };
        let find_value = |node: &Node<'_>| {
            for row in node.rows() {
                let row = row?;
                if row.key == key {
                    return Ok(Some(row.value.to_vec()));
                }
            }
            Ok(None)
        };
        self.descend_to_leaf(bucket, choose_child, find_value)
    }

    /// Returns the key and value of the last record in a bucket, or `None` if the bucket is empty.
    ///
    /// # Errors
    /// Fails if a page on the path to the last leaf is corrupt or unreadable.
    pub fn last(&self, bucket: &Bucket) -> Result<Option<(Vec<u8>, Vec<u8>)>> {
        let last_index = |node: &Node<'_>| node.count().checked_sub(1);
        let read_last_row = |node: &Node<'_>| match last_index(node) {
            Some(index) => {
                let row = node.row(index)?;
                Ok(Some((row.key.to_vec(), row.value.to_vec())))
            }
            None => Ok(None),
        };
        self.descend_to_leaf(bucket, |node| last_index(node).ok_or(Problem::Empty), read_last_row)
    }

    /// Descends from the root of a bucket by following `choose_child`, and calls `read_leaf` on the
    /// leaf.
    ///
    /// An empty page below the root is an error. bbolt never leaves one behind, and it could hide
    /// the record being searched for.
    fn descend_to_leaf<T>(
        &self,
        bucket: &Bucket,
        choose_child: impl Fn(&Node<'_>) -> Result<u16, Problem>,
        read_leaf: impl Fn(&Node<'_>) -> Result<T, Problem>,
    ) -> Result<T> {
        let mut id = match &bucket.root {
            Root::Page(id) => *id,
            Root::Inline { page, image } => {
                let result = parse_inline_bucket_page(image).and_then(|node| read_leaf(&node));
                return result.map_err(|problem| self.page_error(*page, problem));
            }
        };

        let mut window = ReadWindow::default();
        for depth in 0..MAX_DEPTH {
            let node = self.load_node(&mut window, id, 0)?;
            let to_error = |problem| self.page_error(id, problem);
            if depth > 0 && node.count() == 0 {
                return Err(to_error(Problem::Empty));
            }
            if node.is_leaf() {
                return read_leaf(&node).map_err(to_error);
            }
            let child = choose_child(&node).and_then(|index| node.child(index));
            id = child.map_err(to_error)?.child;
        }
        Err(self.page_error(id, Problem::Depth(MAX_DEPTH)))
    }

    /// Calls `visit` for each leaf of a bucket, in key order.
    pub(crate) fn walk_bucket(&self, bucket: &Bucket, visit: &mut LeafCallback<'_>) -> Result<()> {
        match &bucket.root {
            Root::Page(root) => self.walk_subtree(*root, visit),
            Root::Inline { page, image } => {
                let node = parse_inline_bucket_page(image)
                    .map_err(|problem| self.page_error(*page, problem))?;
                visit(*page, &node).map(|_| ())
            }
        }
    }

    /// Calls `visit` for each leaf below the page `root`, in key order.
    pub(super) fn walk_subtree(&self, root: u64, visit: &mut LeafCallback<'_>) -> Result<()> {
        let mut window = ReadWindow::default();
        let mut path = vec![ChildPageCursor { ids: vec![root], next: 0 }];
        // A page occurs at most once in a tree, so reading more pages than the file has indicates a
        // cycle.
        let mut pages_left = self.meta().high_water_mark;

        while let Some(level) = path.last_mut() {
            let Some(id) = level.next_id() else {
                path.pop();
                continue;
            };

            let read_ahead = level.read_ahead_page_count(id, self.source().has_cheap_seeks());
            let read_ahead = read_ahead * u64::from(self.page_size());
            let node = self.load_node(&mut window, id, read_ahead)?;
            let pages = node.size() / u64::from(self.page_size());
            pages_left = pages_left
                .checked_sub(pages)
                .ok_or_else(|| self.page_error(id, Problem::Shared))?;

            if node.is_leaf() {
                if visit(id, &node)?.is_break() {
                    return Ok(());
                }
                continue;
            }

            let children = node.children().map(|element| element.map(|element| element.child));
            let ids = children
                .collect::<Result<Vec<_>, _>>()
                .map_err(|problem| self.page_error(id, problem))?;
            if ids.is_empty() {
                return Err(self.page_error(id, Problem::Empty));
            }
            path.push(ChildPageCursor { ids, next: 0 });
            if path.len() > MAX_DEPTH as usize {
                return Err(self.page_error(id, Problem::Depth(MAX_DEPTH)));
            }
        }
        Ok(())
    }

    /// Returns an [`Error::Page`] for a problem in the given page.
    pub(crate) fn page_error(&self, page: u64, problem: Problem) -> Error {
        let offset = page.saturating_mul(u64::from(self.page_size()));
        Error::Page { page, offset, problem }
    }
}

/// Parses the page of an inline bucket, which must be a leaf.
pub(crate) fn parse_inline_bucket_page(image: &[u8]) -> Result<Node<'_>, Problem> {
    let node = Node::parse(image)?;
    if node.is_leaf() { Ok(node) } else { Err(Problem::Kind(page::BRANCH)) }
}

/// Parses an element of the root bucket as a [`Bucket`].
pub(crate) fn parse_bucket(
    page: u64,
    index: u16,
    row: page::LeafElement<'_>,
) -> Result<Bucket, Problem> {
    match row.flags {
        BUCKET_FLAG => {}
        0 => return Err(Problem::PlainInRoot(index)),
        flags => return Err(Problem::ElementFlags { index, flags }),
    }

    let invalid = Problem::BucketHeader(index);
    let root = page::u64_at(row.value, 0).ok_or(invalid)?;
    let image = row.value.get(BUCKET_HEADER..).ok_or(invalid)?;
    let root = match root {
        0 if image.len() >= HEADER && image.len() <= MAX_INLINE_BUCKET_BYTES => {
            Root::Inline { page, image: image.to_vec() }
        }
        id if id != 0 && image.is_empty() => Root::Page(id),
        _ => return Err(invalid),
    };
    Ok(Bucket { name: row.key.to_vec(), root })
}

/// A cursor over the child page IDs of one branch.
struct ChildPageCursor {
    ids: Vec<u64>,
    next: usize,
}

impl ChildPageCursor {
    fn next_id(&mut self) -> Option<u64> {
        let id = self.ids.get(self.next).copied();
        self.next += 1;
        id
    }

    /// Returns the number of pages from `id` onward that are worth reading together.
    fn read_ahead_page_count(&self, id: u64, has_cheap_seeks: bool) -> u64 {
        let following = self.ids.get(self.next..).unwrap_or_default().iter().copied();
        read_ahead_pages(id, following, has_cheap_seeks)
    }
}

// Loading and validating logical pages.

impl<R: ReadAt> Db<R> {
    /// Loads the logical page `id` into `window` and parses it. `read_ahead` is the number of bytes
    /// worth reading from the start of the page.
    pub(crate) fn load_node<'w>(
        &self,
        window: &'w mut ReadWindow,
        id: u64,
        read_ahead: u64,
    ) -> Result<Node<'w>> {
        match self.try_load_node(window, id, read_ahead)? {
            Ok(node) => Ok(node),
            Err(problem) => Err(self.page_error(id, problem)),
        }
    }

    /// Like [`Self::load_node`], but returns a defect as the inner error, so that the caller can
    /// continue.
    pub(crate) fn try_load_node<'w>(
        &self,
        window: &'w mut ReadWindow,
        id: u64,
        read_ahead: u64,
    ) -> Result<Result<Node<'w>, Problem>> {
        self.load_node_with_budget(window, id, read_ahead, &AtomicU64::new(u64::MAX))
    }

    /// Like [`Self::try_load_node`], but subtracts the pages from `budget`. The budget is checked
    /// before the overflow pages are read, so that a cycle through a huge page stays cheap.
    pub(crate) fn load_node_with_budget<'w>(
        &self,
        window: &'w mut ReadWindow,
        id: u64,
        read_ahead: u64,
        budget: &AtomicU64,
    ) -> Result<Result<Node<'w>, Problem>> {
        let len = match self.load_raw_page_with_budget(window, id, read_ahead, budget)? {
            Ok((_, len)) => len,
            Err(problem) => return Ok(Err(problem)),
        };
        let offset = id * u64::from(self.page_size());
        Ok(Node::parse(window.slice(offset, len).unwrap_or_default()))
    }

    /// Loads the logical page `id` into `window`, and returns its header and its length in bytes.
    pub(crate) fn load_raw_page(
        &self,
        window: &mut ReadWindow,
        id: u64,
        read_ahead: u64,
    ) -> Result<Result<(Header, u64), Problem>> {
        self.load_raw_page_with_budget(window, id, read_ahead, &AtomicU64::new(u64::MAX))
    }

    fn load_raw_page_with_budget(
        &self,
        window: &mut ReadWindow,
        id: u64,
        read_ahead: u64,
        budget: &AtomicU64,
    ) -> Result<Result<(Header, u64), Problem>> {
        let high_water_mark = self.meta().high_water_mark;
        if !(2..high_water_mark).contains(&id) {
            return Ok(Err(Problem::Range(high_water_mark)));
        }

        let page_size = u64::from(self.page_size());
        let offset = id * page_size;
        let read_ahead =
            read_ahead.min(MAX_READ_AHEAD_BYTES).min(self.size() - offset).max(page_size);
        if window.slice(offset, page_size).is_none() {
            window.fill(self.source(), offset, read_ahead)?;
        }

        let Some(header) = window.slice(offset, HEADER as u64).and_then(Header::parse) else {
            return Ok(Err(Problem::Range(high_water_mark)));
        };
        let len = match logical_page_len(&header, id, page_size, high_water_mark) {
            Ok(len) => len,
            Err(problem) => return Ok(Err(problem)),
        };

        let charge = |pages_left: u64| pages_left.checked_sub(len / page_size);
        if budget.try_update(Ordering::Relaxed, Ordering::Relaxed, charge).is_err() {
            return Ok(Err(Problem::Shared));
        }

        if window.slice(offset, len).is_none() {
            window.fill(self.source(), offset, len.max(read_ahead))?;
        }
        Ok(Ok((header, len)))
    }
}

/// Validates the header of page `id`, and returns the length of the logical page in bytes.
fn logical_page_len(
    header: &Header,
    id: u64,
    page_size: u64,
    high_water_mark: u64,
) -> Result<u64, Problem> {
    if header.id != id {
        return Err(Problem::WrongId(header.id));
    }
    let pages = u64::from(header.overflow) + 1;
    if pages > high_water_mark.saturating_sub(id) {
        return Err(Problem::Overflow(header.overflow));
    }
    let len = pages * page_size;
    if len > MAX_LOGICAL_PAGE { Err(Problem::PageSize(len)) } else { Ok(len) }
}

// Read-ahead, which fetches neighboring pages with a single read.

/// The maximum size of a single read of neighboring pages.
const MAX_READ_AHEAD_BYTES: u64 = 256 * 1024;
/// The largest distance between two wanted pages that are read together instead of with a seek.
const MAX_READ_AHEAD_GAP_PAGES: u64 = 16;

/// A buffer that holds the most recently read range of a database file.
#[derive(Debug, Default)]
pub(crate) struct ReadWindow {
    bytes: Vec<u8>,
    /// The file offset of the first buffered byte.
    file_offset: u64,
    /// The number of valid bytes in `bytes`.
    len: usize,
}

impl ReadWindow {
    /// Returns `len` bytes at the file offset `offset`, or `None` if they are not buffered.
    pub(crate) fn slice(&self, offset: u64, len: u64) -> Option<&[u8]> {
        let start = usize::try_from(offset.checked_sub(self.file_offset)?).ok()?;
        let end = start.checked_add(usize::try_from(len).ok()?)?;
        self.bytes.get(..self.len)?.get(start..end)
    }

    /// Replaces the contents of the buffer with `len` bytes of `source`, starting at `offset`.
    pub(crate) fn fill<R: ReadAt>(&mut self, source: &R, offset: u64, len: u64) -> Result<()> {
        let len = usize::try_from(len)
            .map_err(|_| Error::Limit { what: "bytes in a page", limit: MAX_LOGICAL_PAGE })?;

        // Free an oversized buffer, so that one large value does not hold memory for the whole
        // scan.
        if len as u64 <= MAX_READ_AHEAD_BYTES && self.bytes.len() as u64 > 4 * MAX_READ_AHEAD_BYTES
        {
            self.bytes = Vec::new();
        }
        if self.bytes.len() < len {
            self.bytes.resize(len, 0);
        }

        self.len = 0;
        read_at_offset(source, self.bytes.get_mut(..len).unwrap_or_default(), offset)?;
        self.file_offset = offset;
        self.len = len;
        Ok(())
    }
}

/// Returns the number of pages from `first` onward that are worth reading together, given the IDs
/// of the pages needed next. If seeks are cheap, no page between them is worth copying.
pub(crate) fn read_ahead_pages(
    first: u64,
    following: impl Iterator<Item = u64>,
    has_cheap_seeks: bool,
) -> u64 {
    let max_gap = if has_cheap_seeks { 1 } else { MAX_READ_AHEAD_GAP_PAGES };
    let max_pages = MAX_READ_AHEAD_BYTES / 1024;
    let mut last = first;
    for id in following {
        if id <= last || id - last > max_gap || id - first >= max_pages {
            break;
        }
        last = id;
    }
    last - first + 1
}
