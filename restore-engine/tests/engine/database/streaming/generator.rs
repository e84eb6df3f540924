//! Generates valid databases in which a test chooses the size and the position of every page.
//!
//! The bulk writer cannot do this: it fills pages in order, and leaves no free ones.

use etcdr_restore_engine::bolt::Meta;
use etcdr_restore_engine::bolt::page::{BRANCH, BUCKET_FLAG, ELEMENT, HEADER, Header, LEAF};
use etcdr_restore_engine::mvcc::RowKey;
use etcdr_schemas::Revision;

use crate::support::{Row, delete_record, put_record};

/// The number of members in a generated database.
pub(super) const MEMBER_COUNT: usize = 3;

/// The contents and the arrangement of a generated database.
#[derive(Debug, Clone)]
pub(super) struct Shape {
    pub(super) page_size: usize,
    /// The key of the newest record.
    pub(super) newest: RowKey,
    /// The etcd key of the newest record, which directly follows the record's key.
    pub(super) newest_key: String,
    /// The offset of the newest record's key in its leaf, modulo the page size.
    pub(super) newest_offset: usize,
    /// The number of records in the last leaf. At least 2.
    pub(super) last_leaf_records: usize,
    /// The number of leaves before the last one. They all share one branch.
    pub(super) earlier_leaves: usize,
    /// The number of bytes that precede the fields in the root, `meta` and `members` buckets.
    pub(super) metadata_padding: usize,
    /// Whether the `meta` and `members` buckets have their own pages.
    pub(super) has_paged_metadata: bool,
    /// The number of buckets in the first of two root leaves, or 0 for a single leaf.
    pub(super) root_split: usize,
    /// The number of free pages with old copies of the root bucket's leaves, before all others.
    pub(super) old_root_copies: usize,
    /// Whether free pages hold the first pages of another tree, which claim the pages after them.
    pub(super) has_stale_tree: bool,
    /// The seed for the order of the pages.
    pub(super) order: u64,
}

impl Default for Shape {
    fn default() -> Self {
        Self {
            page_size: 1024,
            newest: RowKey::put(Revision(70_000), 0),
            newest_key: "/newest".to_owned(),
            newest_offset: 500,
            last_leaf_records: 2,
            earlier_leaves: 1,
            metadata_padding: 0,
            has_paged_metadata: false,
            root_split: 0,
            old_root_copies: 0,
            has_stale_tree: false,
            order: 0,
        }
    }
}

impl Shape {
    /// Returns the bytes of the database.
    pub(super) fn build(&self) -> Vec<u8> {
        // Sizes do not depend on page IDs, so a first pass with arbitrary IDs yields the sizes.
        let (draft, _) = self.write_nodes(Vec::new());
        let mut order: Vec<_> = (0..draft.len()).collect();
        order.sort_by_key(|index| crc32c::crc32c(&(*index as u64 ^ self.order).to_le_bytes()));

        let mut ids = vec![0; draft.len()];
        let mut next_id = 2 + self.old_root_copies as u64;
        for index in &order {
            ids[*index] = next_id;
            next_id += (draft[*index].len() / self.page_size) as u64;
        }
        let (nodes, root) = self.write_nodes(ids);

        let page_size = u32::try_from(self.page_size).unwrap();
        let meta = Meta { page_size, root, freelist: None, high_water_mark: next_id, txid: 9 };
        let mut db = Vec::new();
        for id in [0, 1] {
            db.extend(meta.encode(id));
            db.resize(db.len().next_multiple_of(self.page_size), 0);
        }
        self.append_old_root_copies(&mut db);
        order.iter().for_each(|index| db.extend_from_slice(&nodes[*index]));
        db
    }

    /// Returns all branches and leaves, numbered with `ids`, and the ID of the root page.
    fn write_nodes(&self, ids: Vec<u64>) -> (Vec<Vec<u8>>, u64) {
        let mut writer = NodeWriter { page_size: self.page_size, ids, nodes: Vec::new() };
        if self.has_stale_tree {
            let newest = RowKey { main: Revision(self.newest.main.0 + 7), ..self.newest };
            Self { newest, ..self.clone() }.write_tree(&mut writer);
            writer.nodes.iter_mut().for_each(|node| node.truncate(self.page_size));
        }
        let root = self.write_tree(&mut writer);
        (writer.nodes, root)
    }

    fn append_old_root_copies(&self, db: &mut Vec<u8>) {
        let old =
            Self { page_size: self.page_size, root_split: self.root_split, ..Self::default() };
        let (nodes, _) = old.write_nodes(Vec::new());
        let is_root_leaf = |node: &&Vec<u8>| {
            Header::parse(node).unwrap().flags == LEAF && u32::from(node[HEADER]) == BUCKET_FLAG
        };
        for leaf in nodes.iter().filter(is_root_leaf).cycle().take(self.old_root_copies) {
            db.extend(((db.len() / self.page_size) as u64).to_le_bytes());
            db.extend_from_slice(&leaf[8..self.page_size]);
        }
    }

    /// Writes all buckets, and returns the ID of the root page.
    fn write_tree(&self, writer: &mut NodeWriter) -> u64 {
        let padding = vec![b' '; self.metadata_padding];
        let key_bucket = bucket_header(self.write_key_bucket(writer));
        let mut write_bucket = |rows: &[Row]| {
            if self.has_paged_metadata {
                bucket_header(writer.write_leaf(0, rows))
            } else {
                inline_bucket(rows)
            }
        };
        let members = write_bucket(&member_rows(&padding));
        let meta = write_bucket(&self.meta_rows(&padding));

        let buckets = [
            ("alarm", inline_bucket(&[])),
            ("cluster", inline_bucket(&[(b"clusterVersion".to_vec(), padding)])),
            ("key", key_bucket),
            ("members", members),
            ("members_removed", inline_bucket(&[(b"ff".to_vec(), b"removed".to_vec())])),
            ("meta", meta),
        ]
        .map(|(name, value)| (name.as_bytes().to_vec(), value));
        if self.root_split == 0 {
            return writer.write_leaf(BUCKET_FLAG, &buckets);
        }

        let (first, second) = buckets.split_at(self.root_split);
        let children =
            [first, second].map(|rows| (rows[0].0.clone(), writer.write_leaf(BUCKET_FLAG, rows)));
        writer.write_branch(&children)
    }

    /// Writes the `key` bucket, and returns the ID of its root page.
    fn write_key_bucket(&self, writer: &mut NodeWriter) -> u64 {
        let RowKey { main: Revision(main), sub, tombstone } = self.newest;
        let older_count = i64::try_from(self.earlier_leaves + self.last_leaf_records - 1).unwrap();
        let mut rows: Vec<_> =
            (main - older_count..main).map(|main| put_record(main, 0, "/older", b"v")).collect();
        let mut last_rows = rows.split_off(self.earlier_leaves);

        // Pad the record before the newest, whose length has two or three bytes in any case.
        let padded = |len| put_record(main - 1, 0, "/padding", &vec![b'p'; len]);
        last_rows.pop();
        let data_bytes: usize = last_rows.iter().map(|(key, value)| key.len() + value.len()).sum();
        let offset = HEADER + self.last_leaf_records * ELEMENT + data_bytes + RowKey::LEN;
        let offset = (offset + padded(128).1.len()) % self.page_size;
        let missing = (self.newest_offset + self.page_size - offset) % self.page_size;
        last_rows.push(padded(128 + missing));
        last_rows.push(if tombstone {
            delete_record(main, sub, &self.newest_key)
        } else {
            put_record(main, sub, &self.newest_key, b"newest")
        });

        let leaves = rows.chunks(1).chain([last_rows.as_slice()]);
        let children: Vec<_> =
            leaves.map(|rows| (rows[0].0.clone(), writer.write_leaf(0, rows))).collect();
        match children.as_slice() {
            [(_, only_leaf)] => *only_leaf,
            _ => writer.write_branch(&children),
        }
    }

    fn meta_rows(&self, padding: &[u8]) -> Vec<Row> {
        let revision = self.newest.main.0;
        let encode_revision = |main| RowKey::put(Revision(main), 0).encode();
        [
            ("confState", [b"{}", padding].concat()),
            ("consistent_index", (revision + 11).to_be_bytes().to_vec()),
            ("finishedCompactRev", encode_revision(2)),
            ("scheduledCompactRev", encode_revision(3)),
            ("storageVersion", b"3.6.0".to_vec()),
            ("term", 5u64.to_be_bytes().to_vec()),
        ]
        .map(|(key, value)| (key.as_bytes().to_vec(), value))
        .into()
    }
}

fn member_rows(padding: &[u8]) -> Vec<Row> {
    let member_row = |number| {
        let padding = if number == 0 { padding } else { &[] };
        (format!("a1b2c3d4e5f6070{number}").into_bytes(), [b"{}", padding].concat())
    };
    (0..MEMBER_COUNT).map(member_row).collect()
}

/// Collects the branches and leaves of a database, each padded to whole pages.
struct NodeWriter {
    page_size: usize,
    /// The page ID of each node, or nothing if the IDs do not matter.
    ids: Vec<u64>,
    nodes: Vec<Vec<u8>>,
}

impl NodeWriter {
    fn write_leaf(&mut self, element_flags: u32, rows: &[Row]) -> u64 {
        self.write_node(LEAF, rows.len(), &leaf_body(element_flags, rows))
    }

    fn write_branch(&mut self, children: &[(Vec<u8>, u64)]) -> u64 {
        let mut body = Vec::new();
        let mut key_offset = children.len() * ELEMENT;
        for (key, child) in children {
            let position = key_offset - body.len();
            body.extend([position, key.len()].into_iter().flat_map(encode_u32));
            body.extend(child.to_le_bytes());
            key_offset += key.len();
        }
        children.iter().for_each(|(key, _)| body.extend_from_slice(key));
        self.write_node(BRANCH, children.len(), &body)
    }

    fn write_node(&mut self, flags: u16, count: usize, body: &[u8]) -> u64 {
        let id = self.ids.get(self.nodes.len()).copied().unwrap_or(2);
        let pages = (HEADER + body.len()).div_ceil(self.page_size);
        let overflow = u32::try_from(pages - 1).unwrap();
        let header = Header { id, flags, count: u16::try_from(count).unwrap(), overflow };

        let mut node = [&header.encode(), body].concat();
        node.resize(pages * self.page_size, 0);
        self.nodes.push(node);
        id
    }
}

/// Encodes the elements, keys and values of a leaf.
fn leaf_body(element_flags: u32, rows: &[Row]) -> Vec<u8> {
    let mut body = Vec::new();
    let mut key_offset = rows.len() * ELEMENT;
    for (key, value) in rows {
        let position = key_offset - body.len();
        body.extend(element_flags.to_le_bytes());
        body.extend([position, key.len(), value.len()].into_iter().flat_map(encode_u32));
        key_offset += key.len() + value.len();
    }
    for (key, value) in rows {
        body.extend_from_slice(key);
        body.extend_from_slice(value);
    }
    body
}

fn bucket_header(root: u64) -> Vec<u8> {
    [root.to_le_bytes(), [0; 8]].concat()
}

fn inline_bucket(rows: &[Row]) -> Vec<u8> {
    let count = u16::try_from(rows.len()).unwrap();
    let header = Header { id: 0, flags: LEAF, count, overflow: 0 };
    [bucket_header(0), header.encode().to_vec(), leaf_body(0, rows)].concat()
}

fn encode_u32(number: usize) -> [u8; 4] {
    u32::try_from(number).unwrap().to_le_bytes()
}
