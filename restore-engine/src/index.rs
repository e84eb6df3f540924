//! The index of a database: under which revisions a key may be found. Rows are ordered by revision,
//! so without it a search for one key reads all of them.
//!
//! It is made of the bytes that pass, and so it has the rows of free pages, too: only the tree says
//! whether a row is there. docs/format.md, "The index of keys", has the layout.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_schemas::Revision;
use prost::encoding::{decode_varint, encode_varint};

use crate::format::bolt::meta;
use crate::format::mvcc::{RowKey, key_of};
use crate::kubernetes::Selector;
use crate::stream::leaves::LeafScanner;

/// Most keys that are looked up: for more, one pass over all rows is as quick.
const MAX_KEYS: usize = 16;
/// The newest rows of a key that are tried.
const MAX_ROWS: usize = 8;

/// Writes the entries of an index.
#[derive(Debug, Default)]
pub struct IndexWriter {
    scanner: Option<(usize, LeafScanner)>,
    last: i64,
}

impl IndexWriter {
    /// Returns the entries of the next pages of a snapshot file. After `None` there is no index.
    pub fn push(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        if self.scanner.is_none() {
            let page_size = meta::discover(bytes).ok()?.chosen.page_size as usize;
            self.scanner = Some((page_size, LeafScanner::new(page_size)));
        }
        let (page_size, scanner) = self.scanner.as_mut()?;
        // etcd's digest follows the last page.
        let pages = bytes.get(..bytes.len() - bytes.len().checked_rem(*page_size)?)?;
        let mut entries = Vec::new();
        scanner.push(pages, &mut |_, node| {
            for row in node.rows().map_while(Result::ok) {
                let Some((at, key)) = RowKey::parse(row.key).zip(key_of(row.value)) else {
                    continue;
                };
                let (folder, name) = split(key);
                encode_varint(at.main.0.wrapping_sub(self.last).cast_unsigned(), &mut entries);
                encode_varint(at.sub.cast_unsigned() << 1 | u64::from(at.tombstone), &mut entries);
                encode_varint(folder.len() as u64, &mut entries);
                entries.extend_from_slice(folder);
                entries.extend(hash(name));
                self.last = at.main.0;
            }
        })?;
        Some(entries)
    }
}

/// Finds the rows of some keys in the entries of an index.
#[derive(Debug)]
pub struct IndexSearch<'a> {
    selector: &'a Selector,
    names: Vec<([u8; 3], &'a [u8])>,
    last: i64,
    /// For each key that is meant, the newest rows that may be its own.
    pub candidates: BTreeMap<Vec<u8>, BTreeSet<RowKey>>,
}

impl<'a> IndexSearch<'a> {
    /// Searches the keys and objects that a selector names one by one.
    #[must_use]
    pub fn new(selector: &'a Selector) -> Self {
        let names =
            selector.names().map(|name| split(name).1).map(|name| (hash(name), name)).collect();
        Self { selector, names, last: 0, candidates: BTreeMap::new() }
    }

    /// Takes the next entries. `None` where they are none, or too many keys are meant.
    pub fn push(&mut self, mut entries: &[u8]) -> Option<()> {
        while !entries.is_empty() {
            let mut number = || decode_varint(&mut entries).ok();
            let (step, sub, length) = (number()?, number()?, number()?);
            let (folder, rest) = entries.split_at_checked(length.try_into().ok()?)?;
            let (hashed, rest) = rest.split_first_chunk()?;
            (entries, self.last) = (rest, self.last.wrapping_add(step.cast_signed()));
            let names = self.names.iter().filter(|(hash, _)| hash == hashed);
            for key in
                names.map(|(_, name)| [folder, name].concat()).filter(|key| self.selector.fits(key))
            {
                let rows = self.candidates.entry(key).or_default();
                rows.insert(RowKey {
                    main: Revision(self.last),
                    sub: (sub >> 1).cast_signed(),
                    tombstone: sub & 1 == 1,
                });
                if rows.len() > MAX_ROWS {
                    rows.pop_first();
                }
            }
            if self.candidates.len() > MAX_KEYS {
                return None;
            }
        }
        Some(())
    }
}

/// A key up to its last slash, and the rest.
fn split(key: &[u8]) -> (&[u8], &[u8]) {
    key.split_at(key.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1))
}

fn hash(name: &[u8]) -> [u8; 3] {
    let [low @ .., _] = crc32c::crc32c(name).to_le_bytes();
    low
}
