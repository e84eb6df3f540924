//! The leaves of revisions in a database whose bytes pass once.
//!
//! Only the tree says which pages are used, and it is known at the end. So every page counts that
//! has its own number and looks like such a leaf: free ones too, and what a value imitates.

use crate::format::bolt::page::{ELEMENT, HEADER, Header, LEAF, MAX_LOGICAL_PAGE, Node, u32_at};
use crate::format::mvcc::RowKey;

/// Leaves that may reach over the end of a chunk: one that is used, and some that are free.
const MAX_OPEN: usize = 16;
/// Bytes of them.
const MAX_OPEN_BYTES: usize = 64 << 20;

/// Takes a leaf with all its pages.
pub(crate) type VisitLeaf<'a> = dyn FnMut(Header, &Node<'_>) + 'a;

/// Finds the leaves.
#[derive(Debug, Default)]
pub(crate) struct LeafScanner {
    page_size: usize,
    next_page: u64,
    /// Leaves of which only a part has passed, with their lengths.
    open: Vec<(Vec<u8>, usize)>,
    /// Rows and bytes of all leaves: overlapping ones must not cost much more than the file is
    /// long.
    rows: u64,
    bytes: u64,
}

impl LeafScanner {
    pub(crate) fn new(page_size: usize) -> Self {
        Self { page_size, ..Self::default() }
    }

    /// Takes whole pages. `None` when it gives up: not every leaf is visited then.
    pub(crate) fn push(&mut self, bytes: &[u8], visit: &mut VisitLeaf<'_>) -> Option<()> {
        bytes.len().checked_rem(self.page_size).filter(|rest| *rest == 0)?;
        let mut visit = |leaf: &[u8]| {
            if let (Some(header), Ok(node)) = (Header::parse(leaf), Node::parse(leaf)) {
                visit(header, &node);
            }
        };
        for (mut part, len) in std::mem::take(&mut self.open) {
            part.extend_from_slice(bytes.get(..len - part.len()).unwrap_or(bytes));
            if part.len() < len {
                self.open.push((part, len));
            } else {
                visit(&part);
            }
        }
        for at in (0..bytes.len()).step_by(self.page_size) {
            let (rest, id) = (bytes.get(at..)?, self.next_page);
            self.next_page += 1;
            let header = Header::parse(rest).filter(|header| header.id == id);
            let Some(header) = header.filter(|header| has_revisions(header, rest)) else {
                continue;
            };
            let len = self.charge(&header)?;
            match rest.get(..len) {
                Some(leaf) => visit(leaf),
                None => self.open.push((rest.to_vec(), len)),
            }
        }
        (self.open.iter().map(|(part, _)| part.len()).sum::<usize>() <= MAX_OPEN_BYTES)
            .then_some(())
    }

    /// Returns the bytes of a leaf, as long as the limits hold.
    fn charge(&mut self, header: &Header) -> Option<usize> {
        let len = (u64::from(header.overflow) + 1) * self.page_size as u64;
        let passed = self.next_page * self.page_size as u64;
        self.rows += u64::from(header.count);
        self.bytes += len;
        let fits = self.open.len() < MAX_OPEN
            && self.rows <= passed / ELEMENT as u64 + u64::from(u16::MAX)
            && self.bytes <= 4 * passed + MAX_LOGICAL_PAGE;
        usize::try_from(len).ok().filter(|_| fits)
    }
}

/// Whether the first key of a page has the length of a revision.
pub(crate) fn has_revisions(header: &Header, page: &[u8]) -> bool {
    let key_size = u32_at(page, HEADER + 8).unwrap_or_default() as usize;
    header.flags == LEAF && header.count > 0 && (RowKey::LEN..=RowKey::LEN + 1).contains(&key_size)
}
