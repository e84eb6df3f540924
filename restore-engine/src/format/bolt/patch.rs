//! Modifies a few records of a staged database by appending one copy-on-write transaction.
//!
//! This lets a restore write only the pages that differ, however large the database is. The meta
//! pages are the only existing pages that are overwritten. New pages go after the high-water mark,
//! and the pages that they replace become free. No freelist is stored, because etcd rebuilds it
//! when it opens the file.
//!
//! The file must be a staged copy that no other process has open. A crash can leave it unusable, in
//! which case the restore removes the staging directory and starts over.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::io::{BufWriter, Seek, SeekFrom};
use std::path::Path;

use merge::BucketMerger;

use super::db::{ReadWindow, parse_inline_bucket_page};
use super::meta::Meta;
use super::page::BUCKET_FLAG;
use super::writer::{
    PageWriter, TreeBuilder, TreeRoot, encode_bucket_value, max_inline_bucket_bytes,
    write_meta_pages,
};
use super::{Bucket, Db, Problem, Root};
use crate::disk::local::LocalFile;
use crate::{Error, Result};

mod merge;

/// The page ID and first key of each child of a branch.
type BranchChildren = Vec<(u64, Vec<u8>)>;
/// The key and value of a record.
pub type Row = (Vec<u8>, Vec<u8>);

/// A set of changes to the records of a database.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Patch {
    /// Buckets whose contents are replaced, by name. The records may be in any order, and an empty
    /// list clears the bucket. Missing buckets are created.
    pub replace: BTreeMap<Vec<u8>, Vec<Row>>,
    /// Records to add after the last record of their bucket, as (bucket, key, value).
    pub append: Vec<(Vec<u8>, Vec<u8>, Vec<u8>)>,
    /// Records to insert, by bucket name and key. Each overwrites any record with the same key. The
    /// bucket's branches and the affected leaves are rewritten.
    pub insert: BTreeMap<Vec<u8>, BTreeMap<Vec<u8>, Vec<u8>>>,
    /// Keys to remove, by bucket name. Their records remain in free pages.
    pub remove: BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>,
}

/// Applies `patch` to the file at `path`, truncates the file to the size of its database, and
/// returns the new meta page. The caller must sync the file.
///
/// # Errors
/// Fails if the file is corrupt or cannot be written, if a key is empty or duplicated, or if an
/// appended key does not sort after the existing keys. The file is unusable after an error.
pub fn apply(path: &Path, patch: &Patch) -> Result<Meta> {
    let local_error =
        |action| move |source| Error::Local { action, path: path.to_path_buf(), source };
    let db = Db::open(LocalFile::open(path)?)?;
    let mut file = OpenOptions::new().write(true).open(path).map_err(local_error("open"))?;
    // A raw copy can extend past its high-water mark. That space is not part of the database, so it
    // can be overwritten.
    file.seek(SeekFrom::Start(db.size())).map_err(local_error("seek in"))?;

    let out = BufWriter::with_capacity(1 << 16, file);
    let out = PageWriter::new(out, db.page_size(), db.meta().high_water_mark);
    let mut patcher = PatchWriter { db: &db, patch, out };
    let root = patcher.write_buckets()?;

    let high_water_mark = patcher.out.next_page_id();
    let txid = db.meta().txid.checked_add(1).ok_or(Error::NotBolt { problem: Problem::NoMeta })?;
    let page_size = db.page_size();
    // The old freelist describes the previous transaction, so drop it. bbolt then walks the trees
    // when it opens the file, and finds that the replaced pages are free.
    let meta = Meta { page_size, root, freelist: None, high_water_mark, txid };

    let file = patcher.out.into_inner().into_inner();
    let mut file: File = file.map_err(|error| local_error("write")(error.into_error()))?;
    // Write the new root to both meta pages. Otherwise, a reader that falls back to the older one
    // would see the members and revision of the original cluster.
    write_meta_pages(&mut file, &meta)?;

    let size = meta.database_size().ok_or(Error::NotBolt { problem: Problem::NoMeta })?;
    // Remove a snapshot's trailing checksum, or a raw copy's preallocated space.
    file.set_len(size).map_err(local_error("truncate"))?;
    Ok(meta)
}

/// Writes the new pages for a [`Patch`].
struct PatchWriter<'a> {
    db: &'a Db<LocalFile>,
    patch: &'a Patch,
    out: PageWriter<BufWriter<File>>,
}

impl PatchWriter<'_> {
    /// Writes all changed buckets and a new root bucket, and returns the ID of the new root page.
    fn write_buckets(&mut self) -> Result<u64> {
        let mut existing: BTreeMap<Vec<u8>, Bucket> = BTreeMap::new();
        for bucket in self.db.buckets()? {
            existing.insert(bucket.name.clone(), bucket);
        }

        let appended = self.patch.append.iter().map(|(name, ..)| name);
        let names = existing.keys().chain(self.patch.replace.keys()).chain(appended).cloned();
        let names: BTreeSet<Vec<u8>> = names.chain(self.patch.insert.keys().cloned()).collect();

        let mut root = TreeBuilder::default();
        for name in names {
            let tree = self.write_bucket(&name, existing.remove(&name))?;
            let value = encode_bucket_value(&tree);
            root.push(&mut self.out, BUCKET_FLAG, &name, &value)
                .map_err(|error| error.into_bucket_error(&name))?;
        }

        // The inline limit is 0 because the meta page must point to a real page for the root
        // bucket.
        match root.finish(&mut self.out, 0)? {
            TreeRoot::Page(root) => Ok(root),
            TreeRoot::Inline(_) => Err(Error::NotBolt { problem: Problem::Root(0) }),
        }
    }

    /// Writes the patched tree of one bucket. Returns the old tree if the bucket is unchanged.
    fn write_bucket(&mut self, name: &[u8], old: Option<Bucket>) -> Result<TreeRoot> {
        let mut append: Vec<(&[u8], &[u8])> = Vec::new();
        for (bucket, key, value) in &self.patch.append {
            if bucket == name {
                append.push((key, value));
            }
        }

        let mut tree = TreeBuilder::default();
        match (self.patch.replace.get(name), old) {
            (None, old) if self.inserts_or_removes_records(name) => {
                self.merge_records(&mut tree, name, old.as_ref())?;
            }
            (Some(rows), _) => {
                let mut rows: Vec<&Row> = rows.iter().collect();
                rows.sort();
                append.splice(0..0, rows.iter().map(|(key, value)| (&key[..], &value[..])));
            }
            (None, Some(old)) if append.is_empty() => {
                return Ok(match old.root {
                    Root::Page(id) => TreeRoot::Page(id),
                    Root::Inline { image, .. } => TreeRoot::Inline(image),
                });
            }
            // Appending rewrites only the right edge of the tree. This matters for the `key`
            // bucket, which can hold gigabytes and gains a single record in a revision bump.
            (None, Some(old)) => self.prepare_tree_for_append(&mut tree, &old)?,
            (None, None) => {}
        }

        for (key, value) in append {
            tree.push(&mut self.out, 0, key, value)
                .map_err(|error| error.into_bucket_error(name))?;
        }
        let max_inline = max_inline_bucket_bytes(self.out.page_size());
        tree.finish(&mut self.out, max_inline)
    }

    /// Returns `true` if the patch inserts or removes records in the bucket `name`.
    fn inserts_or_removes_records(&self, name: &[u8]) -> bool {
        self.patch.insert.contains_key(name) || self.patch.remove.contains_key(name)
    }

    /// Adds the remaining records of `old` and the inserted records to `tree`, in key order. An
    /// inserted record replaces an old record with the same key.
    fn merge_records(
        &mut self,
        tree: &mut TreeBuilder,
        name: &[u8],
        old: Option<&Bucket>,
    ) -> Result<()> {
        let no_inserts = BTreeMap::new();
        let no_removals = BTreeSet::new();
        let height = match old {
            Some(old @ Bucket { root: Root::Page(root), .. }) if self.db.last(old)?.is_some() => {
                self.read_path_to_last_leaf(*root)?.1.len()
            }
            _ => 0,
        };
        let merger = BucketMerger {
            db: self.db,
            name,
            insert: self.patch.insert.get(name).unwrap_or(&no_inserts).iter().peekable(),
            remove: self.patch.remove.get(name).unwrap_or(&no_removals),
            tree,
            out: &mut self.out,
            pages_left: self.db.meta().high_water_mark,
        };
        merger.run(old, height)
    }

    /// Prepares `tree` for appending to `bucket`, without reading any leaf other than the last.
    fn prepare_tree_for_append(&mut self, tree: &mut TreeBuilder, bucket: &Bucket) -> Result<()> {
        let root = match &bucket.root {
            Root::Page(root) => *root,
            Root::Inline { page, image } => {
                let to_error = |problem| self.db.page_error(*page, problem);
                for row in parse_inline_bucket_page(image).map_err(to_error)?.rows() {
                    let row = row.map_err(to_error)?;
                    tree.push(&mut self.out, row.flags, row.key, row.value)
                        .map_err(|error| error.into_bucket_error(&bucket.name))?;
                }
                return Ok(());
            }
        };

        let Some((last_key, _)) = self.db.last(bucket)? else { return Ok(()) };
        let (first_key, mut edge) = self.read_path_to_last_leaf(root)?;
        if edge.is_empty() {
            edge.push(vec![(root, first_key)]);
        }

        // `edge` runs from the root down to the parent of the last leaf. Drop the last child of
        // every branch except the lowest, because the builder rewrites that child to include the
        // new records.
        let height = edge.len();
        for (depth, mut children) in edge.into_iter().enumerate() {
            let level = height - depth;
            if level > 1 {
                children.pop();
            }
            for (child, key) in children {
                tree.add_child(&mut self.out, level, child, &key)?;
            }
        }

        tree.resume_after_key(last_key);
        Ok(())
    }

    /// Returns the first key of the last leaf, and the children of each branch on the path to that
    /// leaf, starting at the root.
    fn read_path_to_last_leaf(&self, root: u64) -> Result<(Vec<u8>, Vec<BranchChildren>)> {
        let mut window = ReadWindow::default();
        let mut edge = Vec::new();
        let mut id = root;
        while edge.len() < super::page::MAX_DEPTH as usize {
            let to_error = |problem| self.db.page_error(id, problem);
            let node = self.db.try_load_node(&mut window, id, 0)?.map_err(to_error)?;
            if node.is_leaf() {
                return Ok((node.row(0).map_err(to_error)?.key.to_vec(), edge));
            }

            let children = node
                .children()
                .map(|element| element.map(|element| (element.child, element.key.to_vec())));
            let children: Vec<_> = children.collect::<Result<_, _>>().map_err(to_error)?;
            id = children.last().map(|(child, _)| *child).ok_or(to_error(Problem::Empty))?;
            edge.push(children);
        }
        Err(self.db.page_error(id, Problem::Depth(super::page::MAX_DEPTH)))
    }
}
