//! The layout of a bbolt page, and bounds-checked access to its elements.
//!
//! A logical page is one page plus its overflow pages. It consists of a 16-byte header, an array of
//! 16-byte elements, and then the keys and values. An inline bucket uses the same layout at any
//! alignment, so numbers are always copied out of the bytes.

use super::Problem;

/// The size of a page header in bytes.
pub const HEADER: usize = 16;
/// The size of a branch or leaf element in bytes.
pub const ELEMENT: usize = 16;
/// The smallest supported page size in bytes.
pub(crate) const MIN_PAGE_SIZE: u32 = 1024;
/// The largest page size of any supported platform, in bytes.
pub const MAX_PAGE_SIZE: u32 = 64 * 1024;
/// The maximum size of a logical page in bytes. etcd's requests are far smaller than this.
pub(crate) const MAX_LOGICAL_PAGE: u64 = 128 << 20;
/// The maximum depth of a B+ tree. No tree that fits on a disk is this deep.
pub const MAX_DEPTH: u32 = 64;
/// The maximum length of a bbolt key in bytes.
pub const MAX_KEY_BYTES: u32 = 32768;
/// The size in bytes of a bucket header, which holds the root page ID and a sequence number.
pub const BUCKET_HEADER: usize = 16;

/// The page flag of a branch page.
pub const BRANCH: u16 = 0x01;
/// The page flag of a leaf page.
pub const LEAF: u16 = 0x02;
/// The page flag of a meta page.
pub const META: u16 = 0x04;
/// The page flag of a freelist page.
pub const FREELIST: u16 = 0x10;
/// The flag of a leaf element whose value is a bucket.
pub const BUCKET_FLAG: u32 = 0x01;

/// Reads a little-endian `u16` at `offset`, or returns `None` if it is out of bounds.
pub(crate) fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    let raw = bytes.get(offset..offset.checked_add(2)?)?;
    raw.try_into().ok().map(u16::from_le_bytes)
}

/// Reads a little-endian `u32` at `offset`, or returns `None` if it is out of bounds.
pub(crate) fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    let raw = bytes.get(offset..offset.checked_add(4)?)?;
    raw.try_into().ok().map(u32::from_le_bytes)
}

/// Reads a little-endian `u64` at `offset`, or returns `None` if it is out of bounds.
pub(crate) fn u64_at(bytes: &[u8], offset: usize) -> Option<u64> {
    let raw = bytes.get(offset..offset.checked_add(8)?)?;
    raw.try_into().ok().map(u64::from_le_bytes)
}

/// The header at the start of every page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The page's own ID, or 0 in an inline bucket.
    pub id: u64,
    /// The page type: [`BRANCH`], [`LEAF`], [`META`] or [`FREELIST`].
    pub flags: u16,
    /// The number of elements in the page.
    pub count: u16,
    /// The number of overflow pages that directly follow this page and belong to it.
    pub overflow: u32,
}

impl Header {
    /// Parses the first 16 bytes of `page`. Returns `None` if `page` is shorter than that.
    #[must_use]
    pub fn parse(page: &[u8]) -> Option<Self> {
        Some(Self {
            id: u64_at(page, 0)?,
            flags: u16_at(page, 8)?,
            count: u16_at(page, 10)?,
            overflow: u32_at(page, 12)?,
        })
    }

    /// Encodes the header in its 16-byte on-disk format.
    #[must_use]
    pub fn encode(&self) -> [u8; HEADER] {
        let mut bytes = [0; HEADER];
        bytes[..8].copy_from_slice(&self.id.to_le_bytes());
        bytes[8..10].copy_from_slice(&self.flags.to_le_bytes());
        bytes[10..12].copy_from_slice(&self.count.to_le_bytes());
        bytes[12..].copy_from_slice(&self.overflow.to_le_bytes());
        bytes
    }
}

/// An element of a leaf page: a record or a bucket.
#[derive(Debug, Clone, Copy)]
pub struct LeafElement<'a> {
    /// [`BUCKET_FLAG`] if the value is a bucket, and 0 otherwise.
    pub flags: u32,
    /// The key, which is 1 to [`MAX_KEY_BYTES`] bytes long.
    pub key: &'a [u8],
    /// The value of the record, or the encoded bucket.
    pub value: &'a [u8],
}

/// An element of a branch page, which points to one child page.
#[derive(Debug, Clone, Copy)]
pub struct BranchElement<'a> {
    /// The lower bound of the keys in the child.
    pub key: &'a [u8],
    /// The ID of the child page. It has not been validated.
    pub child: u64,
}

/// A B+ tree node: a logical page that is a branch or a leaf.
#[derive(Debug, Clone, Copy)]
pub struct Node<'a> {
    bytes: &'a [u8],
    header: Header,
}

impl<'a> Node<'a> {
    /// Parses a node from the bytes of a whole logical page.
    ///
    /// # Errors
    /// Fails if the page is neither a branch nor a leaf, or is too small for its element count.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, Problem> {
        let header = Header::parse(bytes).ok_or(Problem::Element(0))?;
        if header.flags != BRANCH && header.flags != LEAF {
            return Err(Problem::Kind(header.flags));
        }
        if HEADER + usize::from(header.count) * ELEMENT > bytes.len() {
            return Err(Problem::Element(header.count));
        }
        Ok(Self { bytes, header })
    }

    /// Returns the size of the logical page in bytes.
    #[must_use]
    pub const fn size(&self) -> u64 {
        self.bytes.len() as u64
    }

    /// Returns the bytes of the whole logical page.
    #[must_use]
    pub const fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// Returns the number of elements.
    #[must_use]
    pub const fn count(&self) -> u16 {
        self.header.count
    }

    /// Returns `true` for a leaf and `false` for a branch.
    #[must_use]
    pub const fn is_leaf(&self) -> bool {
        self.header.flags == LEAF
    }

    /// Returns an iterator over the records of a leaf, in stored order. Stop at the first error.
    pub fn rows(self) -> impl Iterator<Item = Result<LeafElement<'a>, Problem>> {
        let mut data_end = self.data_start();
        (0..self.header.count).map(move |index| self.parse_leaf_element(index, &mut data_end))
    }

    /// Returns an iterator over the children of a branch, in stored order.
    pub fn children(self) -> impl Iterator<Item = Result<BranchElement<'a>, Problem>> {
        let mut data_end = self.data_start();
        (0..self.header.count).map(move |index| self.parse_branch_element(index, &mut data_end))
    }

    /// Returns the record at `index` in a leaf.
    ///
    /// # Errors
    /// Fails if the element points outside the page, or its key has an invalid length.
    pub fn row(&self, index: u16) -> Result<LeafElement<'a>, Problem> {
        self.parse_leaf_element(index, &mut self.data_start())
    }

    /// Returns the child at `index` in a branch.
    ///
    /// # Errors
    /// See [`Self::row`].
    pub fn child(&self, index: u16) -> Result<BranchElement<'a>, Problem> {
        self.parse_branch_element(index, &mut self.data_start())
    }

    /// Returns `true` if the keys and values, `data_len` bytes in total, directly follow the
    /// elements without gaps. bbolt always writes them this way, so a gap indicates a corrupt count
    /// or length.
    pub(crate) fn has_contiguous_data(&self, data_len: usize) -> bool {
        match self.header.count {
            // An empty page contains only zeros after its header.
            0 => self.bytes.iter().skip(HEADER).all(|byte| *byte == 0),
            _ => self.data_end() == self.data_start() + data_len,
        }
    }

    /// Returns `true` if the data of the last element ends exactly at the end of the page, as it
    /// does in an inline bucket.
    pub(crate) fn has_no_trailing_bytes(&self) -> bool {
        self.data_end() == self.bytes.len()
    }

    /// Returns the offset at which the data of the last element ends.
    fn data_end(&self) -> usize {
        let Some(last) = self.header.count.checked_sub(1) else { return HEADER };
        let element = HEADER + usize::from(last) * ELEMENT;
        let field = |offset| u32_at(self.bytes, element + offset).map_or(0, |field| field as usize);
        if self.is_leaf() {
            element + field(4) + field(8) + field(12)
        } else {
            element + field(0) + field(4)
        }
    }

    /// Returns the offset of the first byte after the element array.
    fn data_start(&self) -> usize {
        HEADER + usize::from(self.header.count) * ELEMENT
    }

    /// Parses the leaf element at `index`, and advances `data_end` past its key and value.
    ///
    /// The element's data must not start before `data_end`. bbolt writes the data in order, and
    /// enforcing this prevents a small page from referring to the same large range many times.
    fn parse_leaf_element(
        &self,
        index: u16,
        data_end: &mut usize,
    ) -> Result<LeafElement<'a>, Problem> {
        let invalid = Problem::Element(index);
        let element = self.element_offset(index).ok_or(invalid)?;
        let field = |offset| u32_at(self.bytes, element + offset).ok_or(invalid);

        let flags = field(0)?;
        let pos = field(4)?;
        let key_size = field(8)?;
        let value_size = field(12)?;

        let key = self.read_key(index, element, pos, key_size, data_end)?;
        let value = self.slice(*data_end, value_size).ok_or(invalid)?;
        *data_end += value.len();
        Ok(LeafElement { flags, key, value })
    }

    /// Like [`Self::parse_leaf_element`], but for a branch element.
    fn parse_branch_element(
        &self,
        index: u16,
        data_end: &mut usize,
    ) -> Result<BranchElement<'a>, Problem> {
        let invalid = Problem::Element(index);
        let element = self.element_offset(index).ok_or(invalid)?;
        let pos = u32_at(self.bytes, element).ok_or(invalid)?;
        let key_size = u32_at(self.bytes, element + 4).ok_or(invalid)?;
        let child = u64_at(self.bytes, element + 8).ok_or(invalid)?;
        Ok(BranchElement { key: self.read_key(index, element, pos, key_size, data_end)?, child })
    }

    /// Returns the offset of the element at `index`, or `None` if there is no such element.
    fn element_offset(&self, index: u16) -> Option<usize> {
        (index < self.header.count).then(|| HEADER + usize::from(index) * ELEMENT)
    }

    /// Returns the key that starts `pos` bytes after the offset `element`, and advances `data_end`.
    fn read_key(
        &self,
        index: u16,
        element: usize,
        pos: u32,
        key_size: u32,
        data_end: &mut usize,
    ) -> Result<&'a [u8], Problem> {
        if key_size == 0 || key_size > MAX_KEY_BYTES {
            return Err(Problem::KeySize { index, size: key_size });
        }

        let start = usize::try_from(pos).ok().and_then(|pos| element.checked_add(pos));
        let start = start.filter(|start| *start >= *data_end).ok_or(Problem::Element(index))?;
        let key = self.slice(start, key_size).ok_or(Problem::Element(index))?;
        *data_end = start + key.len();
        Ok(key)
    }

    fn slice(&self, start: usize, len: u32) -> Option<&'a [u8]> {
        let end = start.checked_add(usize::try_from(len).ok()?)?;
        self.bytes.get(start..end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // The inline leaf of the `auth` bucket, from a new cluster on a real server (FORMATS.md 1.6).
    const AUTH_LEAF: &[u8] = b"\0\0\0\0\0\0\0\0\x02\0\x01\0\0\0\0\0\
        \0\0\0\0\x10\0\0\0\x0c\0\0\0\x08\0\0\0authRevision\0\0\0\0\0\0\0\x07";

    #[test]
    fn real_inline_page_is_parsed() {
        let node = Node::parse(AUTH_LEAF).unwrap();
        let row = node.row(0).unwrap();
        assert_eq!((row.flags, row.key), (0, b"authRevision".as_slice()));
        assert_eq!(row.value, 7u64.to_be_bytes());
        assert_eq!(node.row(1).unwrap_err(), Problem::Element(1));
    }

    #[test]
    fn malformed_elements_are_rejected() {
        let cases: [(usize, u8, Problem); 5] = [
            (8, 0x10, Problem::Kind(0x10)),
            (10, 9, Problem::Element(9)),
            (20, 0x0f, Problem::Element(0)),
            (24, 0, Problem::KeySize { index: 0, size: 0 }),
            (28, 9, Problem::Element(0)),
        ];
        for (offset, value, expected) in cases {
            let mut bytes = AUTH_LEAF.to_vec();
            bytes[offset] = value;
            let result = Node::parse(&bytes).and_then(|node| node.row(0).map(|_| ()));
            assert_eq!(result.unwrap_err(), expected, "byte {offset} = {value}");
        }
    }

    #[test]
    fn overlapping_elements_are_rejected() {
        let mut bytes = vec![0; 64];
        bytes[8] = 2;
        bytes[10] = 2;
        for (element, pos) in [(16, 32), (32, 16)] {
            bytes[element + 4] = pos;
            bytes[element + 8] = 4;
            bytes[element + 12] = 4;
        }

        let node = Node::parse(&bytes).unwrap();
        assert!(node.row(1).is_ok());
        assert_eq!(node.rows().nth(1).unwrap().unwrap_err(), Problem::Element(1));
    }
}
