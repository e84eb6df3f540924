//! Keeps a command's downloads in an encrypted temporary file, so that each byte is downloaded once
//! however often it is read.
//!
//! The cache is only an optimization. It never takes the space that the command needs for its
//! databases, and is not used on tmpfs. Without it, each pass downloads the data again:
//!
//! - The restore of a snapshot makes one pass, and reads a few chunks again.
//! - Building a point in time takes two, unless it keeps a copy of the snapshot. The HashKV check
//!   of the change archive always downloads twice, because it uses no cache.
//! - Thousands of leases add up to two passes to a `semantic` check, a drill and `inspect`.
//! - `inspect`, a search that selects most keys, and a point in time whose index exceeds its memory
//!   limit add about one pass for each gigabyte.
//! - `--kubernetes` reads a rebuilt point in time three more times if the backups record no
//!   compaction, or if its keys have more than 65,000 leases.

use std::collections::HashMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use etcdr_repository::{DownloadCache, Repository, temporary_key};
use etcdr_restore_engine::temporary::{TemporaryFile, TemporaryKey};
use etcdr_schemas::buffers::BufferPool;

/// The maximum number of cached chunks and segments. Their names take about 20 MB.
const MAX_ENTRIES: usize = 100_000;

/// The number of databases that a restore needs room for: the result, and a staged copy.
pub const DATABASES_PER_RESTORE: u64 = 2;

/// Returns `repository` with a cache in `dir`, unless it already has one. The cache leaves room for
/// the given number of `databases`.
pub fn with_cache(repository: &Repository, dir: &Path, databases: u64) -> Repository {
    match repository.download_cache() {
        Some(_) => repository.clone(),
        None => repository.clone().with_download_cache(new_cache(vec![dir.to_owned()], databases)),
    }
}

/// Like [`with_cache`], for the one reader of a restore. A new cache then keeps no snapshot data
/// after [`etcdr_repository::SealedImage::expect_single_pass`].
pub fn with_private_cache(repository: &Repository, dir: &Path) -> Repository {
    if repository.download_cache().is_some() {
        return repository.clone();
    }
    let (dirs, databases) = (vec![dir.to_owned()], DATABASES_PER_RESTORE);
    let cache = FileCache { dirs, databases, is_private: true, ..FileCache::default() };
    repository.clone().with_download_cache(Arc::new(cache))
}

/// Returns a cache whose file is created on first use, in the first of `dirs` that is on a disk.
pub(crate) fn new_cache(dirs: Vec<PathBuf>, databases: u64) -> Arc<dyn DownloadCache> {
    Arc::new(FileCache { dirs, databases, ..FileCache::default() })
}

#[derive(Default)]
struct FileCache {
    dirs: Vec<PathBuf>,
    databases: u64,
    /// The size of the largest database that the command may write.
    database_bytes: AtomicU64,
    is_private: bool,
    files: Mutex<Arc<Files>>,
}

struct Files {
    for_plaintext: Contents,
    /// The entries that are not encrypted a second time.
    for_ciphertext: Contents,
}

impl Default for Files {
    fn default() -> Self {
        let key = Some(TemporaryKey::new(temporary_key()));
        Self {
            for_plaintext: Contents { key, ..Contents::default() },
            for_ciphertext: Contents::default(),
        }
    }
}

/// A file with its entries. Both are replaced together, so that no offset is reused with one key.
#[derive(Default)]
struct Contents {
    key: Option<TemporaryKey>,
    file: OnceLock<Option<TemporaryFile>>,
    /// The end of the space that has been assigned to entries.
    end: AtomicU64,
    entries: Mutex<HashMap<String, Range<u64>>>,
}

impl Contents {
    fn file(&self, dirs: &[PathBuf]) -> Option<&TemporaryFile> {
        let create = |dir: &PathBuf| {
            let file = TemporaryFile::create(dir, self.key);
            file.ok().filter(TemporaryFile::is_on_disk)
        };
        self.file.get_or_init(|| dirs.iter().find_map(create)).as_ref()
    }

    fn entries(&self) -> MutexGuard<'_, HashMap<String, Range<u64>>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl FileCache {
    fn files(&self) -> MutexGuard<'_, Arc<Files>> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn append(&self, contents: &Contents, key: &str, bytes: &[u8]) {
        let len = bytes.len() as u64;
        if contents.entries().len() >= MAX_ENTRIES {
            return;
        }
        let Some(file) = contents.file(&self.dirs).filter(|file| self.has_room(file, len)) else {
            return;
        };

        // No offset is written twice, which the encryption requires.
        let start = contents.end.fetch_add(len, Relaxed);
        if file.write_at(bytes, start).is_ok() {
            contents.entries().insert(key.to_owned(), start..start + len);
        }
    }

    /// Returns `true` if the disk would keep enough free space after `len` more bytes.
    fn has_room(&self, file: &TemporaryFile, len: u64) -> bool {
        let reserved = self.database_bytes.load(Relaxed).saturating_mul(self.databases);
        file.can_spare(reserved.saturating_add(len))
    }
}

impl DownloadCache for FileCache {
    fn get(&self, key: &str, buffers: &BufferPool) -> Option<Bytes> {
        let files = Arc::clone(&self.files());
        let (contents, range) = [&files.for_ciphertext, &files.for_plaintext]
            .into_iter()
            .find_map(|contents| Some((contents, contents.entries().get(key)?.clone())))?;
        let mut bytes = buffers.take_filled(usize::try_from(range.end - range.start).ok()?);
        contents.file(&self.dirs)?.read_at(&mut bytes, range.start).ok()?;
        Some(buffers.to_pooled_bytes(bytes))
    }

    fn contains(&self, key: &str) -> bool {
        let files = Arc::clone(&self.files());
        files.for_ciphertext.entries().contains_key(key)
            || files.for_plaintext.entries().contains_key(key)
    }

    fn put(&self, key: &str, bytes: &[u8]) {
        let files = Arc::clone(&self.files());
        self.append(&files.for_plaintext, key, bytes);
    }

    fn put_encrypted(&self, key: &str, bytes: &[u8]) {
        let files = Arc::clone(&self.files());
        self.append(&files.for_ciphertext, key, bytes);
    }

    fn expect_database(&self, bytes: u64) {
        self.database_bytes.fetch_max(bytes, Relaxed);
    }

    fn is_private(&self) -> bool {
        self.is_private
    }

    fn clear(&self) {
        *self.files() = Arc::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_kept_only_on_a_disk_with_room_for_the_databases() {
        let disk = std::env::current_exe().unwrap().parent().unwrap().to_owned();
        let unusable = ["/no/such/directory", "/dev/shm"].map(PathBuf::from);
        let buffers = BufferPool::new(1);
        let exabyte = 1 << 60;
        // The directories, the number and the size of the databases, and whether entries are kept.
        let cases = [
            (vec![disk.clone()], 2, 1000, true),
            (vec![disk.clone()], 0, exabyte, true),
            (vec![disk.clone()], 2, exabyte, false),
            (unusable.to_vec(), 0, 0, false),
            ([&unusable[..], &[disk]].concat(), 0, 0, true),
        ];
        for (dirs, databases, bytes, is_kept) in cases {
            let cache = new_cache(dirs.clone(), databases);
            cache.expect_database(bytes);
            cache.put("evicted", b"text");
            cache.clear();
            cache.put("a", b"first");
            cache.put_encrypted("b", b"second");

            let expected = ["first", "second"].map(|text| is_kept.then(|| Bytes::from(text)));
            assert_eq!(
                ["a", "b"].map(|key| cache.get(key, &buffers)),
                expected,
                "{dirs:?} {bytes}"
            );
            assert_eq!(cache.get("evicted", &buffers), None);
        }
    }

    #[test]
    fn plaintext_goes_to_the_file_with_a_key() {
        let disk = std::env::current_exe().unwrap().parent().unwrap().to_owned();
        let cache = FileCache { dirs: vec![disk], ..FileCache::default() };
        cache.put("plain", b"text");

        let contents = &cache.files().for_plaintext;
        assert!(contents.key.is_some() && contents.entries().contains_key("plain"));
    }
}
