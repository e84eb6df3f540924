//! Bulk-loads a bbolt database from sorted records, building each tree bottom-up in one pass.
//!
//! Pages are written as they fill, so the writer holds only one page per tree level, regardless of
//! the size of the database. The meta pages are written last.

use std::io::{Seek, SeekFrom, Write};

use super::meta::Meta;
use super::page::{
    BRANCH, BUCKET_FLAG, BUCKET_HEADER, ELEMENT, HEADER, Header, LEAF, MAX_KEY_BYTES,
    MAX_LOGICAL_PAGE, MAX_PAGE_SIZE, MIN_PAGE_SIZE,
};
use crate::format::buckets::display;
use crate::{Error, Result};

/// The transaction ID of a newly written database.
pub(crate) const FIRST_TXID: u64 = 1;

/// Writes a new database. Buckets must be added in name order, and records in key order.
#[derive(Debug)]
pub struct Writer<W> {
    out: PageWriter<W>,
    /// The tree that lists the finished buckets.
    root_bucket: TreeBuilder,
    page_size: u32,
    /// The name and tree of the bucket that is being written.
    current_bucket: Option<(Vec<u8>, TreeBuilder)>,
}

impl<W: Write + Seek> Writer<W> {
    /// Starts a database at the beginning of `out`.
    ///
    /// # Errors
    /// Fails if the page size is not a power of two from 1 KiB to 64 KiB, or if writing fails.
    pub fn create(mut out: W, page_size: u32) -> Result<Self> {
        if !page_size.is_power_of_two() || !(MIN_PAGE_SIZE..=MAX_PAGE_SIZE).contains(&page_size) {
            let limit = u64::from(MAX_PAGE_SIZE);
            return Err(Error::Limit { what: "bytes in a page", limit });
        }

        // Reserve the meta pages. They point to the root, so they are written last, and until then
        // the file is not a valid database.
        let zeros = vec![0; 2 * page_size as usize];
        let to_error = |source| Error::Write { page: 0, source };
        out.seek(SeekFrom::Start(0)).map_err(to_error)?;
        out.write_all(&zeros).map_err(to_error)?;

        let out = PageWriter::new(out, page_size, 2);
        Ok(Self { out, root_bucket: TreeBuilder::default(), page_size, current_bucket: None })
    }

    /// Finishes the current bucket, if any, and starts a new one.
    ///
    /// # Errors
    /// Fails if the finished bucket's name does not sort after the one before it, or if writing
    /// fails.
    pub fn bucket(&mut self, name: &[u8]) -> Result<()> {
        self.finish_bucket()?;
        self.current_bucket = Some((name.to_vec(), TreeBuilder::default()));
        Ok(())
    }

    /// Adds a record to the current bucket.
    ///
    /// # Errors
    /// Fails if no bucket has been started, if `key` does not sort after the previous key, or if
    /// writing fails.
    pub fn row(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let Some((name, tree)) = &mut self.current_bucket else {
            let bucket = String::new();
            return Err(Error::Rows { bucket, problem: "no bucket is open" });
        };
        tree.push(&mut self.out, 0, key, value).map_err(|error| error.into_bucket_error(name))
    }

    /// Writes the remaining pages and the meta pages. Returns the output, positioned at the end of
    /// the database.
    ///
    /// # Errors
    /// Fails if the last bucket is out of order or the output cannot be written.
    pub fn finish(mut self) -> Result<W> {
        self.finish_bucket()?;
        let tree = std::mem::take(&mut self.root_bucket).finish(&mut self.out, 0)?;
        let TreeRoot::Page(root) = tree else {
            return Err(Error::Limit { what: "bytes in a page", limit: MAX_LOGICAL_PAGE });
        };

        let page_size = self.page_size;
        let high_water_mark = self.out.next_page_id();
        let meta = Meta { page_size, root, freelist: None, high_water_mark, txid: FIRST_TXID };
        let mut out = self.out.into_inner();
        write_meta_pages(&mut out, &meta)?;
        Ok(out)
    }

    /// Writes the rest of the current bucket, if any, and adds the bucket to the root bucket.
    fn finish_bucket(&mut self) -> Result<()> {
        let Some((name, tree)) = self.current_bucket.take() else { return Ok(()) };
        let tree = tree.finish(&mut self.out, max_inline_bucket_bytes(self.page_size as usize))?;
        self.root_bucket
            .push(&mut self.out, BUCKET_FLAG, &name, &encode_bucket_value(&tree))
            .map_err(|error| error.into_bucket_error(&name))
    }
}

/// Writes `meta` to both meta pages, with the transaction IDs `meta.txid` and `meta.txid - 1`.
/// Leaves `out` positioned at the end of the database.
pub(crate) fn write_meta_pages<W: Write + Seek>(out: &mut W, meta: &Meta) -> Result<()> {
    let page_size = u64::from(meta.page_size);
    for txid in [meta.txid.saturating_sub(1), meta.txid] {
        // bbolt writes transaction T to meta page T mod 2. As in a snapshot from etcd, both pages
        // have the same contents, so there is no older state to fall back to.
        let page = txid % 2;
        let bytes = Meta { txid, ..*meta }.encode(page);
        let to_error = |source| Error::Write { page, source };
        out.seek(SeekFrom::Start(page * page_size)).map_err(to_error)?;
        out.write_all(&bytes).map_err(to_error)?;
    }

    let end = SeekFrom::Start(meta.high_water_mark.saturating_mul(page_size));
    out.seek(end).map_err(|source| Error::Write { page: meta.high_water_mark, source })?;
    out.flush().map_err(|source| Error::Write { page: meta.high_water_mark, source })
}

// Building a single tree bottom-up from sorted records.
//
// Each page is written when it is full, so a tree needs one page of memory per level. `Writer` and
// the `patch` module both use this code.

/// The number of pages at which a leaf stops growing to fill its last page.
const MAX_LEAF_GROWTH_PAGES: usize = 8;

/// Writes logical pages sequentially and assigns their page IDs.
#[derive(Debug)]
pub(crate) struct PageWriter<W> {
    out: W,
    page_size: usize,
    next_page_id: u64,
    buffer: Vec<u8>,
}

impl<W: Write> PageWriter<W> {
    /// Creates a page writer. `out` must be positioned at the start of page `next_page_id`.
    pub(crate) fn new(out: W, page_size: u32, next_page_id: u64) -> Self {
        Self { out, page_size: page_size as usize, next_page_id, buffer: Vec::new() }
    }

    pub(crate) const fn page_size(&self) -> usize {
        self.page_size
    }

    /// Returns the ID that the next page will get.
    pub(crate) const fn next_page_id(&self) -> u64 {
        self.next_page_id
    }

    pub(crate) fn into_inner(self) -> W {
        self.out
    }

    /// Writes one logical page and returns its ID.
    fn write_page(&mut self, flags: u16, page: &PageBuilder) -> Result<u64> {
        let id = self.next_page_id;
        let pages = page.encoded_len().div_ceil(self.page_size);
        let overflow = u32::try_from(pages - 1)
            .map_err(|_| Error::Limit { what: "bytes in a page", limit: MAX_LOGICAL_PAGE })?;

        self.buffer.clear();
        page.encode_header_and_elements(
            &mut self.buffer,
            Header { id, flags, count: page.element_count(), overflow },
        );
        let head_len = self.buffer.len();
        self.buffer.resize(pages * self.page_size - page.data.len(), 0);
        let (head, padding) = self.buffer.split_at(head_len);
        for part in [head, &page.data, padding] {
            self.out.write_all(part).map_err(|source| Error::Write { page: id, source })?;
        }

        self.next_page_id = id + pages as u64;
        Ok(id)
    }
}

/// The contents of a leaf or branch that has not been written yet.
#[derive(Debug, Default)]
struct PageBuilder {
    elements: Vec<PendingElement>,
    /// The keys and values of all elements, concatenated.
    data: Vec<u8>,
}

/// An element of a [`PageBuilder`].
#[derive(Debug, Clone, Copy)]
struct PendingElement {
    /// The offset of the key in [`PageBuilder::data`].
    key_offset: usize,
    key_size: u32,
    value_size: u32,
    /// The element flags in a leaf, or the child page ID in a branch.
    flags_or_child_page: u64,
}

impl PageBuilder {
    fn push(&mut self, flags_or_child_page: u64, key: &[u8], value: &[u8]) -> Result<()> {
        let size = |bytes: &[u8]| u32::try_from(bytes.len()).ok();
        let too_large = Error::Limit { what: "bytes in a record", limit: MAX_LOGICAL_PAGE };
        let (Some(key_size), Some(value_size)) = (size(key), size(value)) else {
            return Err(too_large);
        };
        let key_offset = self.data.len();
        let len = self.encoded_len() + ELEMENT + key.len() + value.len();
        if len as u64 > MAX_LOGICAL_PAGE - u64::from(MAX_PAGE_SIZE) {
            return Err(too_large);
        }

        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
        self.elements.push(PendingElement {
            key_offset,
            key_size,
            value_size,
            flags_or_child_page,
        });
        Ok(())
    }

    fn element_count(&self) -> u16 {
        u16::try_from(self.elements.len()).unwrap_or(u16::MAX)
    }

    fn encoded_len(&self) -> usize {
        HEADER + self.elements.len() * ELEMENT + self.data.len()
    }

    /// Returns `true` if this leaf must be written before a record of `row_len` bytes is added.
    ///
    /// If the leaf's last page would remain mostly empty, the leaf accepts the record and grows
    /// instead. Otherwise, records of one and a half pages would waste a quarter of the file.
    fn is_full(&self, row_len: usize, page_size: usize) -> bool {
        let used = self.encoded_len();
        let pages = used.div_ceil(page_size);
        let capacity = pages * page_size;
        let unused = capacity - used;
        self.element_count() > 0
            && !self.has_room_for(row_len, capacity)
            && (unused <= capacity / 8
                || pages >= MAX_LEAF_GROWTH_PAGES
                || !self.has_room_for(row_len, usize::MAX))
    }

    /// Returns `true` if the page can take another element of `row_len` bytes within `limit` bytes.
    fn has_room_for(&self, row_len: usize, limit: usize) -> bool {
        self.encoded_len() + ELEMENT + row_len <= limit
            && self.elements.len() < usize::from(u16::MAX - 1)
    }

    /// Removes the last element of a branch, and returns its child page ID and key.
    fn pop(&mut self) -> Option<(u64, Vec<u8>)> {
        let element = self.elements.pop()?;
        let key = self.data.split_off(element.key_offset);
        Some((element.flags_or_child_page, key))
    }

    fn first_key(&self) -> Vec<u8> {
        let end = self.elements.first().map_or(0, |element| element.key_size as usize);
        self.data.get(..end).unwrap_or_default().to_vec()
    }

    fn clear(&mut self) {
        self.elements.clear();
        self.data.clear();
        self.data.shrink_to(MAX_PAGE_SIZE as usize);
    }

    /// Appends the page header and the element array to `out`. The keys and values follow them.
    fn encode_header_and_elements(&self, out: &mut Vec<u8>, header: Header) {
        out.extend_from_slice(&header.encode());
        for (index, element) in self.elements.iter().enumerate() {
            // `pos` is the distance from the start of the element to its key, not an offset in the
            // page.
            let pos = (self.elements.len() - index) * ELEMENT + element.key_offset;
            let pos = u32::try_from(pos).unwrap_or(u32::MAX).to_le_bytes();
            if header.flags == LEAF {
                let flags = u32::try_from(element.flags_or_child_page).unwrap_or_default();
                out.extend_from_slice(&flags.to_le_bytes());
                out.extend_from_slice(&pos);
                out.extend_from_slice(&element.key_size.to_le_bytes());
                out.extend_from_slice(&element.value_size.to_le_bytes());
            } else {
                out.extend_from_slice(&pos);
                out.extend_from_slice(&element.key_size.to_le_bytes());
                out.extend_from_slice(&element.flags_or_child_page.to_le_bytes());
            }
        }
    }
}

/// Builds one B+ tree from records in key order.
#[derive(Debug, Default)]
pub(crate) struct TreeBuilder {
    /// The unfinished page at each level. Level 0 is the leaf, and the higher levels are branches.
    unfinished_pages: Vec<PageBuilder>,
    /// The most recently added key. The next key must sort after it.
    last_key: Vec<u8>,
}

/// The root of a finished tree.
pub(crate) enum TreeRoot {
    /// A single leaf that was not written, encoded for storage in an inline bucket.
    Inline(Vec<u8>),
    /// The ID of the tree's root page.
    Page(u64),
}

impl TreeBuilder {
    /// Adds a record. `flag` is [`BUCKET_FLAG`] if the value is a bucket, and 0 otherwise.
    pub(crate) fn push<W: Write>(
        &mut self,
        out: &mut PageWriter<W>,
        flag: u32,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), PushRecordError> {
        self.advance_to_key(key)?;

        if self.unfinished_pages.is_empty() {
            self.unfinished_pages.push(PageBuilder::default());
        }
        let row_len = key.len() + value.len();
        if self.unfinished_pages.first().is_some_and(|leaf| leaf.is_full(row_len, out.page_size()))
        {
            self.flush_level(out, 0)?;
        }
        if let Some(leaf) = self.unfinished_pages.first_mut() {
            leaf.push(u64::from(flag), key, value)?;
        }
        Ok(())
    }

    /// Adds the existing leaf `page`, whose keys range from `first` to `last`.
    pub(crate) fn push_leaf<W: Write>(
        &mut self,
        out: &mut PageWriter<W>,
        page: u64,
        [first, last]: [&[u8]; 2],
    ) -> Result<(), PushRecordError> {
        self.advance_to_key(first)?;
        last.clone_into(&mut self.last_key);

        if self.unfinished_pages.first().is_some_and(|leaf| leaf.element_count() > 0) {
            self.flush_level(out, 0)?;
        }
        Ok(self.add_child(out, 1, page, first)?)
    }

    /// Checks that `key` may follow the previous key, and remembers it.
    fn advance_to_key(&mut self, key: &[u8]) -> Result<(), PushRecordError> {
        if key.is_empty() || key.len() > MAX_KEY_BYTES as usize {
            return Err(PushRecordError::InvalidKey("a key is empty or too long"));
        }
        if !self.last_key.is_empty() && key <= self.last_key.as_slice() {
            return Err(PushRecordError::InvalidKey("keys are not in strictly ascending order"));
        }
        key.clone_into(&mut self.last_key);
        Ok(())
    }

    /// Requires all further keys to sort after `key`.
    pub(crate) fn resume_after_key(&mut self, key: Vec<u8>) {
        self.last_key = key;
    }

    /// Writes the remaining pages and returns the root. A single leaf of at most
    /// `inline_limit_bytes` is returned inline instead of being written.
    pub(crate) fn finish<W: Write>(
        mut self,
        out: &mut PageWriter<W>,
        inline_limit_bytes: usize,
    ) -> Result<TreeRoot> {
        if self.unfinished_pages.is_empty() {
            self.unfinished_pages.push(PageBuilder::default());
        }

        if let [leaf] = self.unfinished_pages.as_slice()
            && leaf.encoded_len() <= inline_limit_bytes
        {
            let mut image = Vec::new();
            let header = Header { id: 0, flags: LEAF, count: leaf.element_count(), overflow: 0 };
            leaf.encode_header_and_elements(&mut image, header);
            image.extend_from_slice(&leaf.data);
            return Ok(TreeRoot::Inline(image));
        }

        let mut level = 0;
        loop {
            let is_top = level + 1 == self.unfinished_pages.len();
            let Some(page) = self.unfinished_pages.get(level) else { break };
            if is_top {
                // If the top branch has a single child, that child is the root.
                if level > 0
                    && let [only] = page.elements.as_slice()
                {
                    return Ok(TreeRoot::Page(only.flags_or_child_page));
                }
                let flags = if level == 0 { LEAF } else { BRANCH };
                return out.write_page(flags, page).map(TreeRoot::Page);
            }
            if page.element_count() > 0 {
                self.flush_level(out, level)?;
            }
            level += 1;
        }
        Err(Error::Limit { what: "levels in a tree", limit: 64 })
    }

    /// Writes the unfinished page at `level`, and adds it to its parent.
    fn flush_level<W: Write>(&mut self, out: &mut PageWriter<W>, level: usize) -> Result<()> {
        let Some(page) = self.unfinished_pages.get_mut(level) else { return Ok(()) };
        let id = out.write_page(if level == 0 { LEAF } else { BRANCH }, page)?;
        let key = page.first_key();
        page.clear();
        self.add_child(out, level + 1, id, &key)
    }

    /// Adds a child to the unfinished branch at `level`, which must be at least 1.
    ///
    /// To append to an existing tree, first add the children along its right edge, highest level
    /// first.
    pub(crate) fn add_child<W: Write>(
        &mut self,
        out: &mut PageWriter<W>,
        level: usize,
        child: u64,
        key: &[u8],
    ) -> Result<()> {
        while self.unfinished_pages.len() <= level {
            self.unfinished_pages.push(PageBuilder::default());
        }

        let page_size = out.page_size();
        let Some(branch) = self.unfinished_pages.get_mut(level) else { return Ok(()) };
        // Every branch needs at least two children, even if the keys are as large as a page. A full
        // branch therefore passes its last child on to the next branch.
        if branch.element_count() > 2 && !branch.has_room_for(key.len(), page_size) {
            let last_child = branch.pop();
            self.flush_level(out, level)?;
            if let (Some((last_id, last_key)), Some(branch)) =
                (last_child, self.unfinished_pages.get_mut(level))
            {
                branch.push(last_id, &last_key, &[])?;
            }
        }

        match self.unfinished_pages.get_mut(level) {
            Some(branch) => branch.push(child, key, &[]),
            None => Ok(()),
        }
    }
}

/// An error from adding a record to a [`TreeBuilder`].
pub(crate) enum PushRecordError {
    /// The key has an invalid length or is out of order.
    InvalidKey(&'static str),
    /// Writing failed, or a size limit was exceeded.
    Other(Error),
}

impl From<Error> for PushRecordError {
    fn from(error: Error) -> Self {
        Self::Other(error)
    }
}

impl PushRecordError {
    /// Converts this error to an [`Error`], naming the bucket if the record was invalid.
    pub(crate) fn into_bucket_error(self, name: &[u8]) -> Error {
        match self {
            Self::InvalidKey(problem) => Error::Rows { bucket: display(name), problem },
            Self::Other(error) => error,
        }
    }
}

/// Encodes a tree as the value of its entry in the root bucket.
pub(crate) fn encode_bucket_value(tree: &TreeRoot) -> Vec<u8> {
    let (root, image) = match tree {
        TreeRoot::Inline(image) => (0, image.as_slice()),
        TreeRoot::Page(id) => (*id, [].as_slice()),
    };

    let mut value = Vec::with_capacity(BUCKET_HEADER + image.len());
    value.extend_from_slice(&root.to_le_bytes());
    value.extend_from_slice(&0u64.to_le_bytes());
    value.extend_from_slice(image);
    value
}

/// Returns the maximum size of an inline bucket. bbolt inlines up to a quarter of a page.
pub(crate) const fn max_inline_bucket_bytes(page_size: usize) -> usize {
    page_size / 4
}
