//! Measures how scattered the pages of a database are, without the bbolt reader under test.

use std::collections::VecDeque;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

/// The size of a frame of a stored snapshot. A small database is divided into smaller frames, so
/// that it has [`MIN_FRAMES`].
const MAX_FRAME_BYTES: u64 = 4 << 20;
const MIN_FRAMES: u64 = 16;
const CACHED_FRAMES: usize = 6;
/// A newly filled database takes fewer than two passes.
const MIN_SCATTERED_PASSES: u64 = 5;

// The layout of bbolt's pages, from `page.go` and `db.go`.
const HEADER_BYTES: u64 = 16;
const ELEMENT_BYTES: u64 = 16;
const BRANCH_FLAG: u64 = 1;

/// The cost of reading a bucket in key order through a cache of six frames.
#[derive(Debug, Clone, Copy)]
pub struct Scatter {
    /// The number of times that a frame was not in the cache.
    pub loads: u64,
    /// The number of frames in the database.
    pub frames: u64,
}

impl Scatter {
    /// Measures a bucket of a snapshot file, or of the database of an idle member.
    ///
    /// # Panics
    /// Panics if the file is not a database, or if the bucket is missing or has no pages.
    #[must_use]
    pub fn measure(database: &Path, bucket: &str) -> Self {
        let file = BoltFile::open(database);
        let frame_bytes = MAX_FRAME_BYTES.min(file.size / MIN_FRAMES);

        let mut cache = VecDeque::new();
        let mut loads = 0;
        let mut pending = vec![file.bucket_root(bucket)];
        while let Some(page) = pending.pop() {
            pending.extend(file.children(page).into_iter().rev());
            let frame = page * file.page_bytes / frame_bytes;
            loads += u64::from(!cache.contains(&frame));
            cache.retain(|cached| *cached != frame);
            cache.push_front(frame);
            cache.truncate(CACHED_FRAMES);
        }
        Self { loads, frames: file.size.div_ceil(frame_bytes) }
    }

    /// Returns the number of times that the loads add up to the whole database.
    #[must_use]
    pub const fn passes(&self) -> u64 {
        self.loads / self.frames
    }
}

/// Asserts that the records of a database are scattered over its file, and returns the measurement.
///
/// # Panics
/// Panics if reading them in revision order takes fewer than five passes.
#[track_caller]
pub fn assert_scattered(database: &Path) -> Scatter {
    let scatter = Scatter::measure(database, "key");
    assert!(scatter.passes() >= MIN_SCATTERED_PASSES, "the pages are in order: {scatter:?}");
    scatter
}

struct BoltFile {
    file: File,
    page_bytes: u64,
    root: u64,
    size: u64,
}

impl BoltFile {
    fn open(path: &Path) -> Self {
        let file = File::open(path).expect("a database");
        let page_bytes = read_integer(&file, 24, 4);
        let transaction_id = |meta: &u64| read_integer(&file, meta + 64, 8);
        let meta = [0, page_bytes].into_iter().max_by_key(transaction_id).expect("a meta page");
        let root = read_integer(&file, meta + 32, 8);
        let size = read_integer(&file, meta + 56, 8) * page_bytes;
        Self { file, page_bytes, root, size }
    }

    /// Returns the file offsets of a page's elements.
    fn elements(&self, page: u64) -> impl Iterator<Item = u64> + use<> {
        let start = page * self.page_bytes;
        let count = read_integer(&self.file, start + 10, 2);
        (0..count).map(move |index| start + HEADER_BYTES + index * ELEMENT_BYTES)
    }

    /// Returns the pages that a branch refers to, or none for a leaf.
    fn children(&self, page: u64) -> Vec<u64> {
        if read_integer(&self.file, page * self.page_bytes + 8, 2) != BRANCH_FLAG {
            return Vec::new();
        }
        self.elements(page).map(|element| read_integer(&self.file, element + 8, 8)).collect()
    }

    fn bucket_root(&self, name: &str) -> u64 {
        let root_if_named = |element: u64| {
            let key_offset = element + read_integer(&self.file, element + 4, 4);
            let key_len = read_integer(&self.file, element + 8, 4);
            let mut key = vec![0; usize::try_from(key_len).expect("a length")];
            self.file.read_exact_at(&mut key, key_offset).expect("a key");
            (key == name.as_bytes()).then(|| read_integer(&self.file, key_offset + key_len, 8))
        };

        // Small buckets are stored inline, so the list of buckets may take several leaves.
        let children = self.children(self.root);
        let leaves = if children.is_empty() { vec![self.root] } else { children };
        let root = leaves.into_iter().flat_map(|leaf| self.elements(leaf)).find_map(root_if_named);
        root.filter(|page| *page != 0).unwrap_or_else(|| panic!("the bucket {name} has no pages"))
    }
}

/// Reads a little-endian integer of `len` bytes.
fn read_integer(file: &File, offset: u64, len: usize) -> u64 {
    let mut bytes = [0; 8];
    file.read_exact_at(&mut bytes[..len], offset).expect("a complete page");
    u64::from_le_bytes(bytes)
}
