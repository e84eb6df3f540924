//! Reads many pages in file order on several threads, and returns them in the order of the request.
//!
//! The pages of an old tree are scattered over its file, and a sealed image is decompressed in
//! frames of 4 MiB: reading it in key order would decompress each frame a thousand times. So pages
//! are requested by the ten thousand, and little is kept of each. When the answers still exceed
//! their budget, fewer come back than were requested.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

use etcdr_schemas::{Diagnose as _, ExitCode, Hidden, Progress, ReadAt};

use super::db::{Window, run};
use super::page::{MAX_DEPTH, Node};
use super::{Bucket, Db, Problem, Root, inline_node};
use crate::{Error, Result};

/// Bytes of a stretch of the file, which one thread reads: a frame of a sealed image, so that no
/// two threads decompress the same one.
const STRETCH: u64 = 4 << 20;
/// Fewer pages than these are not worth a second thread.
const FEW: usize = 64;

/// The threads and memory that one reading of a database may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScanBudget {
    /// Threads.
    pub workers: usize,
    /// Bytes of the answers to one request, which are copied twice on their way. With less, a
    /// scattered image is decompressed more often.
    pub answers: usize,
    /// Bytes of a table of keys. With less, many keys take more passes.
    pub table: usize,
}

/// Enough for 16 GiB of an ordinary database in one pass.
const AMPLE: ScanBudget = ScanBudget { workers: 1, answers: 24 << 20, table: 48 << 20 };

impl From<usize> for ScanBudget {
    /// That many threads, and ample memory.
    fn from(workers: usize) -> Self {
        Self { workers, ..AMPLE }
    }
}

/// How pages are read.
pub(crate) struct PageReader<'a, R> {
    pub(crate) db: &'a Db<R>,
    pub(crate) budget: ScanBudget,
    pub(crate) progress: &'a dyn Progress,
    // Pages that may still be read. No page belongs to a tree twice, so a reading that exceeds the
    // number of pages follows a cycle.
    pages_left: AtomicU64,
    // Whether a damaged frame of an image is a problem of its pages, and no error.
    passes_damage: bool,
}

/// How many pages to request at once, at each level of a tree: as many as their answers have room
/// for.
#[derive(Debug, Default)]
pub(crate) struct RequestSizes(Vec<usize>);

/// Pages of a first request: enough to learn how large answers are.
const FIRST_STEP: usize = 16;
/// Pages of one request at most.
const MAX_STEP: usize = 256 * 1024;

impl RequestSizes {
    pub(crate) fn pages(&self, depth: u32) -> usize {
        let known = usize::try_from(depth).ok().and_then(|depth| self.0.get(depth));
        known.copied().unwrap_or(FIRST_STEP)
    }

    pub(crate) fn learn<T>(&mut self, budget: ScanBudget, depth: u32, answers: &Answers<T>) {
        let each = answers.weight / answers.values.len().max(1) + 1;
        let step = (budget.answers / 4 * 3 / each).clamp(FIRST_STEP, MAX_STEP);
        let depth = usize::try_from(depth).unwrap_or_default();
        if self.0.len() <= depth {
            self.0.resize(depth + 1, FIRST_STEP);
        }
        if let Some(known) = self.0.get_mut(depth) {
            *known = step;
        }
    }
}

/// The answers to one request.
pub(crate) struct Answers<T> {
    /// In the order of the request: one for each page, or fewer.
    pub(crate) values: Vec<Result<T, Problem>>,
    weight: usize,
}

/// The answer for one page.
struct PageAnswer<T> {
    index: usize,
    pages: u64,
    weight: usize,
    value: Result<T, Problem>,
}

/// What the threads share.
struct SharedRequest {
    next: AtomicUsize,
    // Answers from this index on are discarded.
    limit: AtomicUsize,
    weight: AtomicUsize,
    stop: AtomicBool,
}

impl<'a, R: ReadAt> PageReader<'a, R> {
    pub(crate) fn new(
        db: &'a Db<R>,
        budget: impl Into<ScanBudget>,
        progress: &'a dyn Progress,
    ) -> Self {
        let pages_left = AtomicU64::new(db.meta().high_water_mark);
        let budget = budget.into();
        Self {
            db,
            budget: ScanBudget { workers: budget.workers.max(1), ..budget },
            progress,
            pages_left,
            passes_damage: false,
        }
    }

    /// Reads `pages` and gives each to `parse`, with its index in the list and a cache that a
    /// thread keeps from page to page. `parse` returns its answer and the bytes that the answer
    /// takes. The answers come in the order of the list. There is at least one; the rest must be
    /// requested again.
    pub(crate) fn read<S: Default, T: Send>(
        &self,
        pages: &[u64],
        parse: &(dyn Fn(&mut S, usize, &Node<'_>) -> (T, usize) + Sync),
    ) -> Result<Answers<T>> {
        let mut order: Vec<(u64, usize)> =
            pages.iter().copied().enumerate().map(|(index, page)| (page, index)).collect();
        order.sort_unstable();
        let stretch = |page: u64| page.saturating_mul(u64::from(self.db.page_size())) / STRETCH;
        let groups: Vec<&[(u64, usize)]> =
            order.chunk_by(|a, b| stretch(a.0) == stretch(b.0)).collect();
        let shared = SharedRequest {
            next: AtomicUsize::new(0),
            limit: AtomicUsize::new(pages.len()),
            weight: AtomicUsize::new(0),
            stop: AtomicBool::new(false),
        };
        let work = || {
            let answers = self.work(&groups, &shared, parse);
            if answers.is_err() {
                shared.stop.store(true, Relaxed);
            }
            answers
        };
        let threads = if pages.len() < FEW { 1 } else { self.budget.workers.min(groups.len()) };
        let mut answers = on_threads(threads, &work)?;
        let limit = shared.limit.load(Relaxed);
        self.give_up(&mut answers, &shared, limit);
        answers.sort_unstable_by_key(|answer| answer.index);
        let weight = shared.weight.load(Relaxed);
        Ok(Answers { values: answers.into_iter().map(|answer| answer.value).collect(), weight })
    }

    /// The work of one thread: stretch after stretch, until there is none left.
    fn work<S: Default, T>(
        &self,
        groups: &[&[(u64, usize)]],
        shared: &SharedRequest,
        parse: &(dyn Fn(&mut S, usize, &Node<'_>) -> (T, usize) + Sync),
    ) -> Result<Vec<PageAnswer<T>>> {
        let (mut window, mut cache, mut answers) = (Window::default(), S::default(), Vec::new());
        while let Some(group) = groups.get(shared.next.fetch_add(1, Relaxed)) {
            // A damaged frame is not fetched again for each of its pages.
            let mut is_damaged = false;
            for (at, &(page, index)) in group.iter().enumerate() {
                if shared.stop.load(Relaxed) {
                    return Ok(answers);
                }
                if index >= shared.limit.load(Relaxed) {
                    continue;
                }
                let after = group.get(at + 1..).unwrap_or_default().iter().map(|(page, _)| *page);
                let read_ahead = run(page, after) * u64::from(self.db.page_size());
                let loaded = if is_damaged {
                    Err(Problem::Unreadable)
                } else {
                    self.load(&mut window, page, read_ahead)?
                };
                is_damaged = matches!(loaded, Err(Problem::Unreadable));
                let answer = match loaded {
                    Ok(node) => {
                        self.progress.advance(node.size());
                        self.progress.go_on().map_err(|source| {
                            let offset = page.saturating_mul(self.db.page_size().into());
                            Error::Read { offset, source }
                        })?;
                        let pages = node.size() / u64::from(self.db.page_size());
                        let (value, heap) = parse(&mut cache, index, &node);
                        let weight = heap + size_of::<PageAnswer<T>>();
                        PageAnswer { index, pages, weight, value: Ok(value) }
                    }
                    Err(problem) => PageAnswer { index, pages: 0, weight: 0, value: Err(problem) },
                };
                let weight = shared.weight.fetch_add(answer.weight, Relaxed) + answer.weight;
                answers.push(answer);
                if weight > self.budget.answers {
                    self.lighten(&mut answers, shared);
                }
            }
        }
        Ok(answers)
    }

    fn load<'w>(
        &self,
        window: &'w mut Window,
        page: u64,
        read_ahead: u64,
    ) -> Result<Result<Node<'w>, Problem>> {
        match self.db.load_within(window, page, read_ahead, &self.pages_left) {
            Err(error) if self.passes_damage && error.exit_code() == ExitCode::Damaged => {
                Ok(Err(Problem::Unreadable))
            }
            loaded => loaded,
        }
    }

    /// Discards the later half of the answers, until the rest fits the budget. The first ones stay,
    /// because the caller takes them in order and requests the rest again.
    fn lighten<T>(&self, answers: &mut Vec<PageAnswer<T>>, shared: &SharedRequest) {
        // Another thread may have done it already.
        self.give_up(answers, shared, shared.limit.load(Relaxed));
        while shared.weight.load(Relaxed) > self.budget.answers {
            let limit = shared.limit.load(Relaxed);
            if limit <= 1 {
                return;
            }
            let limit = shared.limit.fetch_min(limit.div_ceil(2), Relaxed).min(limit.div_ceil(2));
            self.give_up(answers, shared, limit);
        }
    }

    fn give_up<T>(&self, answers: &mut Vec<PageAnswer<T>>, shared: &SharedRequest, limit: usize) {
        answers.retain(|answer| {
            let keep = answer.index < limit;
            if !keep {
                shared.weight.fetch_sub(answer.weight, Relaxed);
                self.pages_left.fetch_add(answer.pages, Relaxed);
            }
            keep
        });
    }
}

/// Runs `work` on several threads and joins their results.
pub(crate) fn on_threads<T: Send>(
    threads: usize,
    work: &(dyn Fn() -> Result<Vec<T>> + Sync),
) -> Result<Vec<T>> {
    if threads <= 1 {
        return work();
    }
    std::thread::scope(|scope| {
        let helpers: Vec<_> = (1..threads).map(|_| scope.spawn(work)).collect();
        let mut all = work();
        for helper in helpers {
            let more = helper.join().unwrap_or(Err(Error::Stopped));
            all = match (all, more) {
                (Ok(mut all), Ok(more)) => {
                    all.extend(more);
                    Ok(all)
                }
                (Err(error), _) | (_, Err(error)) => Err(error),
            };
        }
        all
    })
}

// All leaves of one bucket: several threads read them in file order, one takes the results in key
// order.

/// Reads leaves, on any thread, in any order.
pub(crate) trait LeafVisitor: Sync {
    /// What a thread keeps from leaf to leaf.
    type ThreadCache: Default;
    /// What is kept of a leaf.
    type Out: Send;

    /// Reads one leaf. Returns the result and the bytes of heap that it takes.
    fn leaf(&self, cache: &mut Self::ThreadCache, page: u64, node: &Node<'_>)
    -> (Self::Out, usize);

    /// What stands for a damaged page, and all below it, where the visitor goes on after one.
    fn damaged(&self) -> Option<Self::Out> {
        None
    }

    /// Bytes of results that may be made before the tree is known, also of free pages. Branches lie
    /// all over a file: with 0, an image is read once for them and once for the leaves.
    fn preload(&self) -> usize {
        0
    }

    /// Reads a leaf of another bucket than `key`; only the structural check shows these. Most
    /// visitors ignore them.
    fn other(&self, _: &Node<'_>) -> Option<(Self::Out, usize)> {
        None
    }
}

/// Takes leaves with their page numbers, all in key order, one call after the other, and says
/// whether to go on.
pub(crate) type Take<'a, O> = dyn FnMut(Vec<(u64, O)>) -> Result<ControlFlow<()>> + 'a;

/// Ignores all leaves.
pub(crate) struct NoVisitor;

impl LeafVisitor for NoVisitor {
    type ThreadCache = ();
    type Out = ();

    fn leaf(&self, (): &mut (), _: u64, _: &Node<'_>) -> ((), usize) {
        ((), 0)
    }
}

/// Gives the leaves of a bucket to `visitor`, and its results to `take`. The structure need not
/// have been checked: damage is an error, unless the visitor goes on after it.
pub(crate) fn walk<R: ReadAt, L: LeafVisitor>(
    db: &Db<R>,
    bucket: &Bucket,
    budget: impl Into<ScanBudget>,
    visitor: &L,
    take: &mut Take<'_, L::Out>,
) -> Result<()> {
    match &bucket.root {
        Root::Inline { page, image } => {
            let node = inline_node(image).map_err(|problem| db.damaged(*page, problem))?;
            let (out, _) = visitor.leaf(&mut L::ThreadCache::default(), *page, &node);
            take(vec![(*page, out)]).map(|_| ())
        }
        Root::Page(root) => {
            let passes_damage = visitor.damaged().is_some();
            let reader = PageReader { passes_damage, ..PageReader::new(db, budget, &Hidden) };
            let preloaded = Preloaded::read(&reader, visitor)?;
            let mut walk =
                Walk { reader, preloaded, sizes: RequestSizes::default(), visitor, take };
            walk.below(&[*root], 0).map(|_| ())
        }
    }
}

/// Branches that are expanded together.
const MAX_BELOW: usize = 256 * 1024;

struct Walk<'a, 'b, R, L: LeafVisitor> {
    reader: PageReader<'a, R>,
    preloaded: Preloaded<L::Out>,
    sizes: RequestSizes,
    visitor: &'a L,
    take: &'a mut Take<'b, L::Out>,
}

enum Visited<O> {
    Leaf(O),
    Branch(Vec<u64>),
}

impl<R: ReadAt, L: LeafVisitor> Walk<'_, '_, R, L> {
    /// Recurses once for each level of the tree; [`MAX_DEPTH`] bounds it.
    fn below(&mut self, pages: &[u64], depth: u32) -> Result<ControlFlow<()>> {
        let db = self.reader.db;
        let mut rest = pages;
        let mut children = Vec::new();
        while let Some(first) = rest.first() {
            if depth >= MAX_DEPTH {
                return Err(db.damaged(*first, Problem::Depth(MAX_DEPTH)));
            }
            let (asked, _) = rest.split_at(self.sizes.pages(depth).min(rest.len()));
            let (visitor, answers) = (self.visitor, self.visit(asked, depth)?);
            let (done, left) = rest.split_at(answers.len());
            rest = left;
            let mut leaves = Vec::new();
            for (page, answer) in done.iter().zip(answers) {
                let damaged = |problem| {
                    // A cycle must end the walk.
                    let out = visitor.damaged().filter(|_| problem != Problem::Shared);
                    out.map(Visited::Leaf).ok_or_else(|| db.damaged(*page, problem))
                };
                match answer.or_else(damaged)? {
                    // Trees have their leaves on one level; one that has not is still taken in
                    // order.
                    Visited::Leaf(out) => {
                        if self.flush(&mut Vec::new(), &mut children, depth)?.is_break() {
                            return Ok(ControlFlow::Break(()));
                        }
                        leaves.push((*page, out));
                    }
                    Visited::Branch(more) => {
                        children.extend(more);
                        let full = children.len() >= MAX_BELOW;
                        if (full || !leaves.is_empty())
                            && self.flush(&mut leaves, &mut children, depth)?.is_break()
                        {
                            return Ok(ControlFlow::Break(()));
                        }
                    }
                }
            }
            if !leaves.is_empty() && (self.take)(leaves)?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        self.flush(&mut Vec::new(), &mut children, depth)
    }

    /// Answers for the first of these pages: at least one.
    fn visit(
        &mut self,
        pages: &[u64],
        depth: u32,
    ) -> Result<Vec<Result<Visited<L::Out>, Problem>>> {
        let mut missing = pages.to_vec();
        missing.retain(|page| self.preloaded.slot(*page).is_none());
        let visitor = self.visitor;
        let visit = |cache: &mut L::ThreadCache, index: usize, node: &Node<'_>| {
            let page = missing.get(index).copied().unwrap_or_default();
            visit_page(visitor, cache, page, node, depth)
        };
        let read = self.reader.read(&missing, &visit)?;
        if !missing.is_empty() {
            self.sizes.learn(self.reader.budget, depth, &read);
        }
        let mut read = read.values.into_iter();
        let answer = |page: &u64| match self.preloaded.slot(*page) {
            Some(slot) => Some(slot.take().ok_or(Problem::Shared)),
            None => read.next().map(Result::flatten),
        };
        Ok(pages.iter().map_while(answer).collect())
    }

    /// Gives on the leaves so far, then what is below the branches that came after them.
    fn flush(
        &mut self,
        leaves: &mut Vec<(u64, L::Out)>,
        children: &mut Vec<u64>,
        depth: u32,
    ) -> Result<ControlFlow<()>> {
        if !leaves.is_empty() && (self.take)(std::mem::take(leaves))?.is_break() {
            return Ok(ControlFlow::Break(()));
        }
        if children.is_empty() {
            return Ok(ControlFlow::Continue(()));
        }
        self.below(&std::mem::take(children), depth + 1)
    }
}

/// Results of the pages of a stretch, ascending. Each is taken once.
type Stretch<O> = Vec<(u64, Option<Visited<O>>)>;

/// The whole pages from the start of a file on, by the first page of their stretch.
struct Preloaded<O>(BTreeMap<u64, Stretch<O>>);

impl<O: Send> Preloaded<O> {
    /// Visits every page in file order, as long as the visitor has room.
    fn read<R: ReadAt, L: LeafVisitor<Out = O>>(
        reader: &PageReader<'_, R>,
        visitor: &L,
    ) -> Result<Self> {
        let (db, room) = (reader.db, AtomicUsize::new(visitor.preload()));
        let (page_size, end) = (u64::from(db.page_size()), db.meta().high_water_mark);
        let (step, next) = ((STRETCH / page_size).max(1), AtomicU64::new(0));
        // Free pages may overlap those that are used.
        let reader = PageReader { pages_left: AtomicU64::new(end.saturating_mul(2)), ..*reader };
        let work = || {
            let (mut window, mut cache) = (Window::default(), L::ThreadCache::default());
            let mut stretches = Vec::new();
            while room.load(Relaxed) > 0
                && let first = next.fetch_add(step, Relaxed)
                && first < end
            {
                let mut pages = Vec::new();
                for page in (first..end.min(first + step)).take_while(|_| room.load(Relaxed) > 0) {
                    let loaded = reader.load(&mut window, page, (first + step - page) * page_size);
                    let node = match loaded.inspect_err(|_| room.store(0, Relaxed))? {
                        Ok(node) => node,
                        Err(Problem::Unreadable) => break,
                        Err(_) => continue,
                    };
                    if let (Ok(visited), heap) = visit_page(visitor, &mut cache, page, &node, 1) {
                        let weight = heap + size_of::<(u64, Visited<O>)>();
                        let _ = room.fetch_update(Relaxed, Relaxed, |room| {
                            Some(room.saturating_sub(weight))
                        });
                        pages.push((page, Some(visited)));
                    }
                }
                pages.shrink_to_fit();
                stretches.push((first, pages));
            }
            Ok(stretches)
        };
        let threads = if visitor.preload() > 0 { reader.budget.workers } else { 1 };
        Ok(Self(on_threads(threads, &work)?.into_iter().collect()))
    }

    fn slot(&mut self, page: u64) -> Option<&mut Option<Visited<O>>> {
        let (_, pages) = self.0.range_mut(..=page).next_back()?;
        let at = pages.binary_search_by_key(&page, |(page, _)| *page).ok()?;
        pages.get_mut(at).map(|(_, slot)| slot)
    }
}

fn visit_page<L: LeafVisitor>(
    visitor: &L,
    cache: &mut L::ThreadCache,
    page: u64,
    node: &Node<'_>,
    depth: u32,
) -> (Result<Visited<L::Out>, Problem>, usize) {
    if depth > 0 && node.count() == 0 {
        return (Err(Problem::Empty), 0);
    }
    if node.is_leaf() {
        let (out, weight) = visitor.leaf(cache, page, node);
        return (Ok(Visited::Leaf(out)), weight);
    }
    let children: Result<Vec<_>, _> =
        node.children().map(|child| child.map(|child| child.child)).collect();
    match children {
        Ok(children) if children.is_empty() => (Err(Problem::Empty), 0),
        Ok(children) => {
            let weight = children.len() * 8;
            (Ok(Visited::Branch(children)), weight)
        }
        Err(problem) => (Err(problem), 0),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use etcdr_schemas::Hidden;

    use super::*;
    use crate::format::bolt::writer::Writer;

    fn database() -> Vec<u8> {
        let mut writer = Writer::create(Cursor::new(Vec::new()), 1024).unwrap();
        writer.bucket(b"key").unwrap();
        for n in 0u32..2000 {
            writer.row(&n.to_be_bytes(), &[7; 300]).unwrap();
        }
        writer.finish().unwrap().into_inner()
    }

    #[test]
    fn answers_come_in_the_order_of_the_question() {
        let db = Db::open(database()).unwrap();
        let mut pages: Vec<u64> = (2..600).collect();
        pages.reverse();
        pages.swap(3, 400);
        for workers in [1, 2, 5] {
            let reader = PageReader::new(&db, workers, &Hidden);
            let read = reader.read(&pages, &|(): &mut (), index, _: &Node<'_>| (index, 1)).unwrap();
            let got: Vec<_> = read.values.into_iter().map(Result::unwrap).collect();
            assert_eq!(got, (0..pages.len()).collect::<Vec<_>>(), "{workers}");
        }
    }

    #[test]
    fn too_heavy_answers_are_asked_for_again() {
        let db = Db::open(database()).unwrap();
        let pages: Vec<u64> = (2..600).collect();
        for workers in [1, 3] {
            let reader = PageReader::new(&db, workers, &Hidden);
            let (mut from, mut calls) = (0, 0);
            while from < pages.len() {
                let parse = |(): &mut (), index, _: &Node<'_>| {
                    (from + index, ScanBudget::from(1).answers / 10)
                };
                let read = reader.read(&pages[from..], &parse).unwrap().values;
                assert!(!read.is_empty() && read.len() <= 10, "{}", read.len());
                for (index, answer) in (from..).zip(&read) {
                    assert_eq!(answer.as_ref().unwrap(), &index);
                }
                from += read.len();
                calls += 1;
            }
            assert!(calls >= 60, "{calls}");
        }
    }

    #[test]
    fn no_page_is_read_more_often_than_a_tree_could_hold_it() {
        let db = Db::open(database()).unwrap();
        let reader = PageReader::new(&db, 2, &Hidden);
        let pages = vec![5; 5000];
        let read = reader.read(&pages, &|(): &mut (), _, _: &Node<'_>| ((), 1)).unwrap().values;
        let good = read.iter().filter(|answer| answer.is_ok()).count() as u64;
        assert!(good <= db.meta().high_water_mark, "{good}");
        assert!(read.contains(&Err(Problem::Shared)));
    }

    /// Counts the rows of each leaf, with so much room.
    struct Counter(usize);

    impl LeafVisitor for Counter {
        type ThreadCache = ();
        type Out = u16;

        fn leaf(&self, (): &mut (), _: u64, node: &Node<'_>) -> (u16, usize) {
            (node.count(), 0)
        }

        fn preload(&self) -> usize {
            self.0
        }
    }

    #[test]
    fn a_walk_gives_the_same_leaves_however_many_were_preloaded() {
        let file = crate::local::LocalFile::open("tests/data/busy-3.5.30.db".as_ref()).unwrap();
        let db = Db::open(file).unwrap();
        let bucket = db.bucket(b"key").unwrap().unwrap();
        let leaves = |room| {
            let mut all = Vec::new();
            let mut take = |leaves| {
                all.push(leaves);
                Ok(ControlFlow::Continue(()))
            };
            walk(&db, &bucket, 2, &Counter(room), &mut take).unwrap();
            all.concat()
        };
        assert!(leaves(0).len() > 1);
        for room in [1, 100, 200, 400, 1 << 20] {
            assert_eq!(leaves(room), leaves(0), "{room}");
        }
    }
}
