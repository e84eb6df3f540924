//! The key index, which maps each etcd key to the revisions at which it may have records.
//!
//! A database orders its records by revision, so without the index a search for one key must read
//! every record. The index is built from the snapshot stream, so it also covers stale records on
//! free pages. Only the B+ tree determines whether a record exists. See "Key index" in
//! docs/format.md for the layout.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_schemas::{ReadAt, Revision};
use prost::encoding::{decode_varint, encode_varint};

use crate::format::bolt::meta;
use crate::format::mvcc::{RowKey, key_of};
use crate::kubernetes::{PREFIXES, Selector};
use crate::scan::{Rows, Unread};
use crate::stream::leaves::KeyBucketLeafScanner;

/// The maximum number of keys to look up. With more keys, a full scan is just as fast.
const MAX_LOOKUP_KEYS: usize = 16;
/// The maximum number of candidate records per key. The newest records are kept.
const MAX_CANDIDATES_PER_KEY: usize = 8;
/// The maximum size of a record that is looked up.
const MAX_RECORD_BYTES: usize = 16 << 20;

/// The result of an [`IndexSearch`].
#[derive(Debug)]
pub struct NewestRecords {
    /// The newest record of each key, which may be a deletion, with its `KeyValue` message.
    pub records: BTreeMap<Vec<u8>, (RowKey, Vec<u8>)>,
    /// Whether the database has no other selected key.
    pub is_exhaustive: bool,
    /// Whether the database has keys of Kubernetes.
    pub has_objects: bool,
}

/// Builds the entries of a key index from the pages of a snapshot file.
#[derive(Debug, Default)]
pub struct IndexWriter {
    /// The page size and the leaf scanner. `None` until the meta pages have been read.
    scanner: Option<(usize, KeyBucketLeafScanner)>,
    /// The main revision of the previous entry. Each entry stores only the difference.
    previous_revision: i64,
}

impl IndexWriter {
    /// Returns the encoded index entries for the next pages of a snapshot file.
    ///
    /// Returns `None` if the index cannot be built. The caller must then discard the whole index.
    pub fn push(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        if self.scanner.is_none() {
            let page_size = meta::find_meta_pages(bytes).ok()?.active.page_size as usize;
            self.scanner = Some((page_size, KeyBucketLeafScanner::new(page_size)));
        }
        let (page_size, scanner) = self.scanner.as_mut()?;

        // Skip etcd's checksum, which follows the last page.
        let pages = bytes.get(..bytes.len() - bytes.len().checked_rem(*page_size)?)?;
        let mut entries = Vec::new();

        scanner.push(pages, &mut |_, node| {
            for row in node.rows().map_while(Result::ok) {
                let Some((row_key, key)) = RowKey::parse(row.key).zip(key_of(row.value)) else {
                    continue;
                };

                let (prefix, name) = split_after_last_slash(key);
                let revision_delta = row_key.main.0.wrapping_sub(self.previous_revision);
                let sub_and_tombstone =
                    row_key.sub.cast_unsigned() << 1 | u64::from(row_key.tombstone);
                encode_varint(revision_delta.cast_unsigned(), &mut entries);
                encode_varint(sub_and_tombstone, &mut entries);
                encode_varint(prefix.len() as u64, &mut entries);
                entries.extend_from_slice(prefix);
                entries.extend(hash_key_name(name));
                self.previous_revision = row_key.main.0;
            }
        })?;
        Some(entries)
    }
}

/// What a key index has of one record.
struct Entry<'a> {
    at: RowKey,
    /// The key up to and including its last `/`.
    prefix: &'a [u8],
    name_hash: [u8; 3],
}

/// Decodes the entries of a key index, in order.
#[derive(Debug, Default)]
struct EntryReader {
    /// The main revision of the previous entry. Each entry stores only the difference.
    previous_revision: i64,
}

impl EntryReader {
    /// Removes the first entry from `entries`. Returns `None` if it is malformed.
    fn read<'a>(&mut self, entries: &mut &'a [u8]) -> Option<Entry<'a>> {
        let revision_delta = decode_varint(entries).ok()?;
        let sub_and_tombstone = decode_varint(entries).ok()?;
        let prefix_len = decode_varint(entries).ok()?;
        let (prefix, rest) = entries.split_at_checked(prefix_len.try_into().ok()?)?;
        let (name_hash, rest) = rest.split_first_chunk()?;
        *entries = rest;

        self.previous_revision = self.previous_revision.wrapping_add(revision_delta.cast_signed());
        let at = RowKey {
            main: Revision(self.previous_revision),
            sub: (sub_and_tombstone >> 1).cast_signed(),
            tombstone: sub_and_tombstone & 1 == 1,
        };
        Some(Entry { at, prefix, name_hash: *name_hash })
    }
}

impl Entry<'_> {
    /// Returns `true` unless the record's key is known not to be selected.
    fn may_match(&self, selector: &Selector) -> bool {
        let matches_name = |name: &[u8]| selector.matches(&[self.prefix, name].concat());
        // A selection that has this name, which no object can have, has every name.
        if matches_name(b"\0") {
            return true;
        }

        for selected in selector.names().chain(selector.namespace.as_deref().map(str::as_bytes)) {
            let name = split_after_last_slash(selected).1;
            if (selector.prefix || hash_key_name(name) == self.name_hash) && matches_name(name) {
                return true;
            }
        }
        false
    }
}

/// Checks with a key index that the unread records of a database belong to other keys than the
/// selected ones.
#[derive(Debug)]
pub struct UnreadSearch<'a> {
    selectors: &'a [Selector],
    unread: &'a Unread,
    reader: EntryReader,
}

impl<'a> UnreadSearch<'a> {
    /// Creates a search for the keys that any of the `selectors` matches.
    #[must_use]
    pub fn new(selectors: &'a [Selector], unread: &'a Unread) -> Self {
        Self { selectors, unread, reader: EntryReader::default() }
    }

    /// Searches the next index entries. Returns `None` if an unread record may be selected, or if
    /// the entries are malformed.
    pub fn push(&mut self, mut entries: &[u8]) -> Option<()> {
        while !entries.is_empty() {
            let entry = self.reader.read(&mut entries)?;
            if self.unread.contains(entry.at.main)
                && self.selectors.iter().any(|selector| entry.may_match(selector))
            {
                return None;
            }
        }
        Some(())
    }
}

/// Searches a key index for the records of the selected keys.
#[derive(Debug)]
pub struct IndexSearch<'a> {
    selector: &'a Selector,
    /// The hash and the text of each selected name, which is the part of a key after its last `/`.
    hashed_key_names: Vec<([u8; 3], &'a [u8])>,
    reader: EntryReader,
    /// Whether any entry has a prefix of Kubernetes.
    has_objects: bool,
    /// The newest records that may belong to each selected key.
    pub candidates: BTreeMap<Vec<u8>, BTreeSet<RowKey>>,
}

impl<'a> IndexSearch<'a> {
    /// Creates a search for the keys and objects that `selector` names individually.
    #[must_use]
    pub fn new(selector: &'a Selector) -> Self {
        let names = selector
            .names()
            .map(|name| split_after_last_slash(name).1)
            .map(|name| (hash_key_name(name), name))
            .collect();
        Self {
            selector,
            hashed_key_names: names,
            reader: EntryReader::default(),
            has_objects: false,
            candidates: BTreeMap::new(),
        }
    }

    /// Searches the next index entries and adds the matches to `candidates`.
    ///
    /// Returns `None` if the entries are malformed or too many keys match.
    pub fn push(&mut self, mut entries: &[u8]) -> Option<()> {
        while !entries.is_empty() {
            let Entry { at, prefix, name_hash } = self.reader.read(&mut entries)?;
            self.has_objects =
                self.has_objects || PREFIXES.iter().any(|it| prefix.starts_with(it.as_bytes()));

            let matching_keys = self
                .hashed_key_names
                .iter()
                .filter(|(hash, _)| *hash == name_hash)
                .map(|(_, name)| [prefix, name].concat())
                .filter(|key| self.selector.matches(key));
            for key in matching_keys {
                let rows = self.candidates.entry(key).or_default();
                rows.insert(at);
                if rows.len() > MAX_CANDIDATES_PER_KEY {
                    rows.pop_first();
                }
            }

            if self.candidates.len() > MAX_LOOKUP_KEYS {
                return None;
            }
        }
        Some(())
    }

    /// Returns the newest candidate of each key that is a record of `rows`.
    ///
    /// Returns `None` if a record is unreadable or very large, or if only a candidate that was
    /// dropped could be the newest.
    #[must_use]
    pub fn confirm<R: ReadAt>(self, rows: &Rows<R>) -> Option<NewestRecords> {
        let is_exhaustive = self.is_exhaustive();
        let mut records = BTreeMap::new();
        for (key, candidates) in self.candidates {
            let mut newest = None;
            for at in candidates.iter().rev() {
                // The entry may come from a free page, or belong to another key with the same hash.
                if let Some(message) = rows.message(*at).ok()?
                    && key_of(&message)? == key
                {
                    newest = Some((*at, message));
                    break;
                }
            }
            match newest {
                Some((_, message)) if message.len() > MAX_RECORD_BYTES => return None,
                Some(newest) => drop(records.insert(key, newest)),
                None if candidates.len() == MAX_CANDIDATES_PER_KEY => return None,
                None => {}
            }
        }
        Some(NewestRecords { records, is_exhaustive, has_objects: self.has_objects })
    }

    /// Returns `true` if the entries so far show that the database has no selected key.
    #[must_use]
    pub fn excludes_all(&self) -> bool {
        self.candidates.is_empty() && self.is_exhaustive()
    }

    /// Returns `true` if only the candidates can be selected.
    fn is_exhaustive(&self) -> bool {
        let has_all_names = !self.has_objects || self.selector.names_every_object();
        has_all_names && !self.selector.prefix
    }
}

/// Splits a key into the prefix up to and including its last `/`, and the remaining name.
fn split_after_last_slash(key: &[u8]) -> (&[u8], &[u8]) {
    key.split_at(key.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1))
}

/// Returns the low three bytes of the CRC-32C of `name`.
fn hash_key_name(name: &[u8]) -> [u8; 3] {
    let [low_bytes @ .., _] = crc32c::crc32c(name).to_le_bytes();
    low_bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kubernetes::ObjectName;

    #[test]
    fn entry_may_match_exactly_the_selectors_that_could_have_its_key() {
        let keys =
            |key: &str, prefix| Selector { keys: vec![key.into()], prefix, ..Selector::default() };
        let objects = |name: &str| Selector {
            objects: ObjectName::parse(name).into_iter().collect(),
            namespace: Some("shop".to_owned()),
            ..Selector::default()
        };
        let cases = [
            (keys("/app/a", false), "/app/a", true),
            (keys("/app/a", false), "/app/b", false),
            (keys("/app/a", false), "/web/a", false),
            (keys("/ap", true), "/app/a", true),
            (keys("/app/a", true), "/app/ab", true),
            (keys("/app/a/", true), "/app/a", false),
            (keys("/app/", true), "/web/a", false),
            (objects(""), "/registry/namespaces/shop", true),
            (objects(""), "/registry/namespaces/blog", false),
            (objects(""), "/registry/secrets/shop/db", true),
            (objects("secrets"), "/registry/secrets/shop/db", true),
            (objects("secrets"), "/registry/secrets/blog/db", false),
            (objects("secret/db"), "/registry/secrets/shop/db", true),
            (objects("secret/db"), "/registry/secrets/shop/tls", false),
        ];
        for (selector, key, expected) in cases {
            let (prefix, name) = split_after_last_slash(key.as_bytes());
            let at = RowKey::put(Revision(2), 0);
            let entry = Entry { at, prefix, name_hash: hash_key_name(name) };
            assert_eq!(entry.may_match(&selector), expected, "{selector} {key}");
        }
    }
}
