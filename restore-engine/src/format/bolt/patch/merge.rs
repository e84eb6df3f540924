//! Merges inserted and removed records into the tree of a bucket. All branches are rewritten, but
//! a leaf is read only if the branches show that it may change.

use std::collections::{BTreeSet, btree_map};
use std::io::Write;
use std::iter::Peekable;
use std::ops::{Bound, ControlFlow};

use crate::Result;
use crate::disk::local::LocalFile;
use crate::format::bolt::db::ReadWindow;
use crate::format::bolt::page::Node;
use crate::format::bolt::writer::{PageWriter, TreeBuilder};
use crate::format::bolt::{Bucket, Db, Problem, Root};

pub(super) struct BucketMerger<'a, W> {
    pub(super) db: &'a Db<LocalFile>,
    pub(super) name: &'a [u8],
    /// The records that have not been inserted yet.
    pub(super) insert: Peekable<btree_map::Iter<'a, Vec<u8>, Vec<u8>>>,
    pub(super) remove: &'a BTreeSet<Vec<u8>>,
    pub(super) tree: &'a mut TreeBuilder,
    pub(super) out: &'a mut PageWriter<W>,
    /// The number of pages that may still be read, which ends a cycle.
    pub(super) pages_left: u64,
}

impl<W: Write> BucketMerger<'_, W> {
    /// Adds the merged records to the tree. `old` has `height` levels of branches.
    pub(super) fn run(mut self, old: Option<&Bucket>, height: usize) -> Result<()> {
        match old {
            Some(Bucket { root: Root::Page(root), .. }) => {
                self.merge_subtree(*root, height, None)?;
            }
            Some(inline) => {
                let db = self.db;
                db.walk_bucket(inline, &mut |page, node| self.merge_leaf(page, node, true))?;
            }
            None => {}
        }
        while let Some((key, value)) = self.insert.next() {
            self.push(key, value)?;
        }
        Ok(())
    }

    /// Merges the leaves below `page`, whose keys are less than `end`.
    fn merge_subtree(&mut self, page: u64, height: usize, end: Option<&[u8]>) -> Result<()> {
        let db = self.db;
        let page_error = |problem| db.page_error(page, problem);
        self.pages_left = self.pages_left.checked_sub(1).ok_or(page_error(Problem::Shared))?;
        let mut window = ReadWindow::default();
        let node = db.load_node(&mut window, page, 0)?;
        if height == 0 || node.is_leaf() || node.count() == 0 {
            return db.walk_subtree(page, &mut |page, node| self.merge_leaf(page, node, false));
        }

        let children = node.children().collect::<Result<Vec<_>, _>>().map_err(page_error)?;
        let ends = children.iter().skip(1).map(|next| Some(next.key)).chain([end]);
        for (element, end) in children.iter().zip(ends) {
            if height == 1 && end.is_some_and(|end| !self.may_change(element.key, end)) {
                self.push_leaf(element.child, [element.key; 2])?;
            } else {
                self.merge_subtree(element.child, height - 1, end)?;
            }
        }
        Ok(())
    }

    /// Returns `true` if the next leaf may change, given that its keys are in `start..end`.
    fn may_change(&mut self, start: &[u8], end: &[u8]) -> bool {
        let removed =
            self.remove.range::<[u8], _>((Bound::Included(start), Bound::Unbounded)).next();
        let inserted = self.insert.peek().map(|(key, _)| *key);
        removed.into_iter().chain(inserted).any(|key| key.as_slice() < end)
    }

    fn merge_leaf(
        &mut self,
        page: u64,
        node: &Node<'_>,
        is_inline: bool,
    ) -> Result<ControlFlow<()>> {
        let rows = node.rows().collect::<Result<Vec<_>, _>>();
        let rows = rows.map_err(|problem| self.db.page_error(page, problem))?;
        if let (Some(first), Some(last)) = (rows.first(), rows.last())
            && !is_inline
            && self.insert.peek().is_none_or(|(key, _)| key.as_slice() > last.key)
            && !rows.iter().any(|row| self.remove.contains(row.key))
        {
            return self.push_leaf(page, [first.key, last.key]).map(ControlFlow::Continue);
        }

        for row in rows {
            let mut is_kept = !self.remove.contains(row.key);
            while let Some((key, value)) = self.insert.next_if(|(key, _)| key.as_slice() <= row.key)
            {
                self.push(key, value)?;
                is_kept &= key != row.key;
            }
            if is_kept {
                self.push(row.key, row.value)?;
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    fn push(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        self.tree.push(self.out, 0, key, value).map_err(|error| error.into_bucket_error(self.name))
    }

    fn push_leaf(&mut self, page: u64, keys: [&[u8]; 2]) -> Result<()> {
        self.tree
            .push_leaf(self.out, page, keys)
            .map_err(|error| error.into_bucket_error(self.name))
    }
}
