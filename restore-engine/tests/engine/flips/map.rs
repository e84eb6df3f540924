//! Classifies every byte of a valid database by its role in the bbolt format.

use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::bolt::page::{
    BUCKET_FLAG, BUCKET_HEADER, ELEMENT, FREELIST, HEADER, Header, LEAF, Node,
};

/// The role of a byte in a bbolt file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ByteKind {
    /// The magic number, version, other fields and checksum of a meta page.
    Meta,
    /// The page ID and flags in the header of a meta page.
    MetaHeader,
    /// The rest of a meta page's header, which no reader uses.
    MetaHeaderUnused,
    /// Free pages, and the padding after a page's last element or after the meta fields.
    Unused,
    /// The page ID in a page header.
    PageId,
    /// The flags in the header of a page or an inline bucket.
    PageFlags,
    /// The element count in the header of a page or an inline bucket.
    Count,
    /// The overflow page count in a page header.
    Overflow,
    /// The flags of a leaf element.
    ElementFlags,
    /// An element's position and sizes, except for the sizes that have their own variants.
    Element,
    /// The key and value sizes of a leaf's last element. Only padding follows the element, so a
    /// wrong size can go undetected.
    LastSize,
    /// The size of the last key in a branch page.
    LastBranchKeySize,
    /// The page ID of a branch's child or of a bucket's root.
    Child,
    /// A key in a branch page.
    BranchKey,
    /// A key in a leaf page, including a bucket name.
    Key,
    /// A value in a leaf page.
    Value,
    /// The sequence number of a bucket, which etcd does not use.
    Sequence,
    /// The page ID and overflow count in the header of an inline page, which are ignored.
    InlineHeaderUnused,
    /// The key and value sizes of an inline page's last element, which must end where the enclosing
    /// value ends.
    InlineLastSize,
    /// The count and the page IDs of a freelist.
    Freelist,
}

impl ByteKind {
    pub(crate) const ALL: [Self; 20] = [
        Self::Meta,
        Self::MetaHeader,
        Self::MetaHeaderUnused,
        Self::Unused,
        Self::PageId,
        Self::PageFlags,
        Self::Count,
        Self::Overflow,
        Self::ElementFlags,
        Self::Element,
        Self::LastSize,
        Self::LastBranchKeySize,
        Self::Child,
        Self::BranchKey,
        Self::Key,
        Self::Value,
        Self::Sequence,
        Self::InlineHeaderUnused,
        Self::InlineLastSize,
        Self::Freelist,
    ];
}

/// A file whose bytes are being classified.
struct ByteMap<'a> {
    bytes: &'a [u8],
    page_size: usize,
    kinds: Vec<ByteKind>,
}

/// Returns the kind of each byte in the file.
pub(crate) fn classify_bytes(bytes: &[u8]) -> Vec<ByteKind> {
    build_map(bytes).kinds
}

/// Returns the IDs of the pages that no tree uses.
pub(crate) fn free_pages(bytes: &[u8]) -> Vec<u64> {
    let map = build_map(bytes);
    let pages = map.kinds.chunks(map.page_size).zip(0u64..);
    let free = pages.filter(|(page, _)| page.iter().all(|kind| *kind == ByteKind::Unused));
    // Overflow pages of large values are excluded, because their bytes are classified as values.
    free.map(|(_, id)| id).collect()
}

/// Returns the IDs of all pages below `page`, or an empty list if it is not a branch page.
pub(crate) fn descendants(bytes: &[u8], page: u64) -> Vec<u64> {
    let page_size = u64::from(Db::open(bytes).unwrap().page_size());
    let offset = page.checked_mul(page_size).and_then(|offset| usize::try_from(offset).ok());
    let Some(node) =
        offset.and_then(|offset| bytes.get(offset..)).and_then(|page| Node::parse(page).ok())
    else {
        return Vec::new();
    };
    if node.is_leaf() {
        return Vec::new();
    }

    let children = node.children().map_while(|child| Some(child.ok()?.child));
    children.flat_map(|child| [vec![child], descendants(bytes, child)].concat()).collect()
}

fn build_map(bytes: &[u8]) -> ByteMap<'_> {
    let meta = *Db::open(bytes).unwrap().meta();
    let page_size = usize::try_from(meta.page_size).unwrap();
    let mut map = ByteMap { bytes, page_size, kinds: vec![ByteKind::Unused; bytes.len()] };

    for page in 0..2 {
        let offset = page * page_size;
        map.mark(offset, 10, ByteKind::MetaHeader);
        map.mark(offset + 10, 6, ByteKind::MetaHeaderUnused);
        map.mark(offset + 16, 64, ByteKind::Meta);
    }

    map.classify_page(meta.root);
    if let Some(id) = meta.freelist {
        let offset = usize::try_from(id).unwrap() * page_size;
        let header = map.header(offset);
        assert_eq!(header.flags, FREELIST);
        map.mark(offset, 8, ByteKind::PageId);
        map.mark(offset + 8, 2, ByteKind::PageFlags);
        map.mark(offset + 10, 2, ByteKind::Freelist);
        map.mark(offset + 12, 4, ByteKind::Overflow);
        map.mark(offset + HEADER, usize::from(header.count) * 8, ByteKind::Freelist);
    }
    map
}

impl ByteMap<'_> {
    fn mark(&mut self, offset: usize, len: usize, kind: ByteKind) {
        self.kinds[offset..offset + len].fill(kind);
    }

    fn header(&self, offset: usize) -> Header {
        Header::parse(&self.bytes[offset..]).unwrap()
    }

    fn read_u32(&self, offset: usize) -> usize {
        u32::from_le_bytes(self.bytes[offset..offset + 4].try_into().unwrap()) as usize
    }

    fn read_u64(&self, offset: usize) -> u64 {
        u64::from_le_bytes(self.bytes[offset..offset + 8].try_into().unwrap())
    }

    fn classify_page(&mut self, id: u64) {
        let offset = usize::try_from(id).unwrap() * self.page_size;
        self.mark(offset, 8, ByteKind::PageId);
        self.mark(offset + 12, 4, ByteKind::Overflow);
        self.classify_elements(offset, false);
    }

    /// Classifies the flags, count and elements of the page that starts at `offset`.
    fn classify_elements(&mut self, offset: usize, is_inline: bool) {
        let header = self.header(offset);
        self.mark(offset + 8, 2, ByteKind::PageFlags);
        self.mark(offset + 10, 2, ByteKind::Count);
        for index in 0..usize::from(header.count) {
            let element = offset + HEADER + index * ELEMENT;
            let is_last = index + 1 == usize::from(header.count);
            if header.flags == LEAF {
                self.classify_leaf_element(element, is_last, is_inline);
            } else {
                self.classify_branch_element(element, is_last);
            }
        }
    }

    fn classify_leaf_element(&mut self, offset: usize, is_last: bool, is_inline: bool) {
        let flags = self.read_u32(offset);
        let position = self.read_u32(offset + 4);
        let key_size = self.read_u32(offset + 8);
        let value_size = self.read_u32(offset + 12);
        let sizes = match (is_last, is_inline) {
            (false, _) => ByteKind::Element,
            (true, false) => ByteKind::LastSize,
            (true, true) => ByteKind::InlineLastSize,
        };

        self.mark(offset, 4, ByteKind::ElementFlags);
        self.mark(offset + 4, 4, ByteKind::Element);
        self.mark(offset + 8, 8, sizes);

        let start = offset + position;
        self.mark(start, key_size, ByteKind::Key);
        if flags == BUCKET_FLAG as usize {
            self.classify_bucket(start + key_size, value_size);
        } else {
            self.mark(start + key_size, value_size, ByteKind::Value);
        }
    }

    fn classify_bucket(&mut self, offset: usize, len: usize) {
        let root = self.read_u64(offset);
        self.mark(offset, 8, ByteKind::Child);
        self.mark(offset + 8, 8, ByteKind::Sequence);
        if root == 0 {
            let page = offset + BUCKET_HEADER;
            assert!(len > BUCKET_HEADER);
            self.mark(page, 8, ByteKind::InlineHeaderUnused);
            self.mark(page + 12, 4, ByteKind::InlineHeaderUnused);
            self.classify_elements(page, true);
        } else {
            self.classify_page(root);
        }
    }

    fn classify_branch_element(&mut self, offset: usize, is_last: bool) {
        let position = self.read_u32(offset);
        let key_size = self.read_u32(offset + 4);
        let child = self.read_u64(offset + 8);

        self.mark(offset, 4, ByteKind::Element);
        self.mark(
            offset + 4,
            4,
            if is_last { ByteKind::LastBranchKeySize } else { ByteKind::Element },
        );
        self.mark(offset + 8, 8, ByteKind::Child);
        self.mark(offset + position, key_size, ByteKind::BranchKey);
        self.classify_page(child);
    }
}
