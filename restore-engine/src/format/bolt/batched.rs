//! Scans and lookups that read their pages in file order, for a source where each seek is costly.

use std::ops::ControlFlow;

use etcdr_schemas::{NoProgress, ReadAt, workers};

use super::page::{MAX_DEPTH, Node};
use super::page_reader::{LeafVisitor, PageReader, walk_leaves};
use super::{Bucket, Db, Problem, Root, ScanBudget, Visit};
use crate::Result;

/// A page that a lookup reads, with the positions of the keys that can only be below it.
type PendingLookups = (u64, Vec<usize>);

/// The result of looking up some keys in one page.
type LookupStep<T> = Result<(Vec<PendingLookups>, Vec<(usize, T)>), Problem>;

impl<R: ReadAt> Db<R> {
    /// Like [`Self::scan`], but reads batches of leaves in file order. Each batch of about 20 MB
    /// takes at most one pass over the file.
    pub(crate) fn scan_in_batches(&self, bucket: &Bucket, visit: &mut Visit<'_>) -> Result<()> {
        self.scan_on_threads(bucket, workers::for_pages(), visit)
    }

    /// Like [`Self::scan_in_batches`], on `workers` threads.
    pub(crate) fn scan_on_threads(
        &self,
        bucket: &Bucket,
        workers: usize,
        visit: &mut Visit<'_>,
    ) -> Result<()> {
        walk_leaves(self, bucket, workers, &LeafCopier, &mut |leaves| {
            for (page, copy) in leaves {
                let page_error = |problem| self.page_error(page, problem);
                for element in Node::parse(&copy).map_err(page_error)?.rows() {
                    let element = element.map_err(page_error)?;
                    if visit(element.key, element.value)?.is_break() {
                        return Ok(ControlFlow::Break(()));
                    }
                }
            }
            Ok(ControlFlow::Continue(()))
        })
    }

    /// Looks up all `keys`, and returns the result of `read` for the value of each key that exists.
    /// `read` also receives the position of the key.
    ///
    /// Each level of the tree takes at most one pass over the file, however many keys there are.
    ///
    /// # Errors
    /// Fails if a page on the path to a key is corrupt or unreadable.
    pub fn get_each<T: Send>(
        &self,
        bucket: &Bucket,
        keys: &[Vec<u8>],
        read: &(dyn Fn(usize, &[u8]) -> T + Sync),
    ) -> Result<Vec<Option<T>>> {
        let Root::Page(root) = bucket.root else {
            let get = |(position, key): (usize, &Vec<u8>)| {
                Ok(self.get(bucket, key)?.map(|value| read(position, &value)))
            };
            return keys.iter().enumerate().map(get).collect();
        };

        let mut values: Vec<_> = keys.iter().map(|_| None).collect();
        let mut level = vec![(root, (0..keys.len()).collect::<Vec<_>>())];
        // The results are bounded by the number of keys, so none has to be discarded.
        let budget = ScanBudget { answers: usize::MAX, ..workers::for_pages().into() };
        let reader = PageReader::new(self, budget, &NoProgress);

        for depth in 0..MAX_DEPTH {
            let pages: Vec<_> = level.iter().map(|(page, _)| *page).collect();
            let results = reader.read_pages(&pages, &|(): &mut (), index, node| {
                let positions = level.get(index).map_or(&[][..], |(_, positions)| positions);
                let is_empty = depth > 0 && node.count() == 0;
                let step = look_up_in_page(node, keys, positions, read);
                (if is_empty { Err(Problem::Empty) } else { step }, 0)
            })?;

            level.clear();
            for (page, result) in pages.into_iter().zip(results.values) {
                let step = result.flatten().map_err(|problem| self.page_error(page, problem));
                let (children, found) = step?;
                level.extend(children);
                for (position, value) in found {
                    if let Some(slot) = values.get_mut(position) {
                        *slot = Some(value);
                    }
                }
            }
            if level.is_empty() {
                return Ok(values);
            }
        }
        Err(self.page_error(root, Problem::Depth(MAX_DEPTH)))
    }
}

/// Returns the children of a branch that may hold the keys at `positions`, or the values that a
/// leaf has for them.
fn look_up_in_page<T>(
    node: &Node<'_>,
    keys: &[Vec<u8>],
    positions: &[usize],
    read: &dyn Fn(usize, &[u8]) -> T,
) -> LookupStep<T> {
    let wanted = positions.iter().filter_map(|at| Some((*at, keys.get(*at)?.as_slice())));
    if node.is_leaf() {
        let rows = node.rows().collect::<Result<Vec<_>, _>>()?;
        let find = |(position, key): (usize, &[u8])| {
            let row = rows.get(rows.binary_search_by_key(&key, |row| row.key).ok()?)?;
            Some((position, read(position, row.value)))
        };
        return Ok((Vec::new(), wanted.filter_map(find).collect()));
    }

    let children = node.children().collect::<Result<Vec<_>, _>>()?;
    let mut lookups: Vec<_> = children.iter().map(|child| (child.child, Vec::new())).collect();
    for (position, key) in wanted {
        let index = children.partition_point(|child| child.key <= key).saturating_sub(1);
        lookups.get_mut(index).ok_or(Problem::Empty)?.1.push(position);
    }
    lookups.retain(|(_, positions)| !positions.is_empty());
    Ok((lookups, Vec::new()))
}

/// Copies leaf pages, so that they can be buffered until the preceding leaves have been read.
struct LeafCopier;

impl LeafVisitor for LeafCopier {
    type ThreadCache = ();
    type Out = Vec<u8>;

    fn visit_leaf(&self, (): &mut (), _: u64, node: &Node<'_>) -> (Vec<u8>, usize) {
        let copy = node.bytes().to_vec();
        let heap_bytes = copy.len();
        (copy, heap_bytes)
    }
}
