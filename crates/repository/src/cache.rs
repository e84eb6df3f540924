//! Caches manifests and signatures on the local disk.
//!
//! With the cache, listing snapshots needs requests only for the listing itself and for new
//! objects.
//!
//! Cached data is not trusted. An entry is used only if its checksum is valid and the listing shows
//! the same ETag, size and modification time as when the object was read. If a public key is
//! configured, the signature is still verified every time. A corrupt, foreign or oversized entry is
//! a cache miss rather than an error.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use etcdr_schemas::Sha256Digest;
use object_store::ObjectMeta;
use object_store::path::Path as Key;

use crate::ownership::write_as_directory_owner;

/// The maximum size of a cached object. A manifest is about 3 KiB.
const MAX_CACHED_OBJECT_BYTES: u64 = 64 << 10;
/// The maximum total size of the cache for one repository.
const MAX_CACHE_BYTES: u64 = 256 << 20;
/// The maximum number of cached objects for one repository.
const MAX_CACHED_OBJECTS: u64 = 100_000;
/// The maximum number of repositories that have a cache.
const MAX_CACHED_REPOSITORIES: usize = 16;
/// The first line of every cache file.
const CACHE_FILE_MAGIC: &[u8] = b"etcdr cache 1\n";

/// A hash of an object's size, modification time and ETag, which changes when the object is
/// rewritten.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp(Sha256Digest);

impl Stamp {
    pub(crate) fn from_metadata(meta: &ObjectMeta) -> Self {
        let etag = meta.e_tag.as_deref().unwrap_or_default();
        let time = meta.last_modified.timestamp_micros();
        Self(Sha256Digest::of(format!("{} {time} {etag}", meta.size).as_bytes()))
    }
}

/// The local manifest cache for one repository. Cloning it is cheap.
#[derive(Debug, Clone)]
pub(crate) struct ManifestCache {
    directory: Arc<Path>,
    total_bytes: Arc<AtomicU64>,
    object_count: Arc<AtomicU64>,
}

impl ManifestCache {
    /// Opens or creates the cache for `repository` under `root`. Returns `None` if the cache
    /// directory is unusable.
    pub(crate) fn open(root: &Path, repository: &str) -> Option<Self> {
        let parent = root.join("manifests");
        let directory = parent.join(Sha256Digest::of(repository.as_bytes()).to_string());
        let create = || DirBuilder::new().recursive(true).mode(0o700).create(&directory);
        write_as_directory_owner(&directory, create).ok()?;
        // Do not use a directory that other users can access.
        let metadata = fs::symlink_metadata(&directory).ok()?;
        if !metadata.is_dir() || metadata.mode() & 0o077 != 0 {
            return None;
        }

        // Update the directory's modification time, which determines the order of eviction.
        let marker = directory.join("used");
        let _ = fs::write(&marker, b"").and_then(|()| fs::remove_file(&marker));
        evict_least_recently_used(&parent);

        let mut total_bytes = 0;
        let mut object_count = 0;
        for entry in fs::read_dir(&directory).ok()?.flatten() {
            total_bytes += entry.metadata().map_or(0, |metadata| metadata.len());
            object_count += 1;
        }
        if total_bytes > MAX_CACHE_BYTES || object_count > MAX_CACHED_OBJECTS {
            // Start over. The next listing caches the objects that are still needed.
            fs::remove_dir_all(&directory).ok()?;
            write_as_directory_owner(&directory, create).ok()?;
            total_bytes = 0;
            object_count = 0;
        }

        Some(Self {
            directory: directory.into(),
            total_bytes: Arc::new(total_bytes.into()),
            object_count: Arc::new(object_count.into()),
        })
    }

    fn entry_path(&self, key: &Key) -> PathBuf {
        self.directory.join(Sha256Digest::of(key.as_ref().as_bytes()).to_string())
    }

    /// Returns the cached object, or `None` if there is no intact entry with this stamp.
    pub(crate) fn get(&self, key: &Key, stamp: Stamp) -> Option<Bytes> {
        let file = fs::File::open(self.entry_path(key)).ok()?;
        let mut contents = Vec::new();
        file.take(MAX_CACHED_OBJECT_BYTES + 1024).read_to_end(&mut contents).ok()?;

        let rest = contents.strip_prefix(CACHE_FILE_MAGIC)?.strip_prefix(stamp.0.as_bytes())?;
        let (digest, bytes) = rest.split_at_checked(stamp.0.as_bytes().len())?;
        (Sha256Digest::of(bytes).as_bytes() == digest).then(|| Bytes::copy_from_slice(bytes))
    }

    /// Caches an object under the stamp that it had when it was read. Does nothing if the object is
    /// too large or the cache is full.
    pub(crate) fn put(&self, key: &Key, stamp: Stamp, bytes: &[u8]) {
        let size = bytes.len() as u64;
        let is_full = self.total_bytes.load(Ordering::Relaxed).saturating_add(size)
            > MAX_CACHE_BYTES
            || self.object_count.load(Ordering::Relaxed) >= MAX_CACHED_OBJECTS;
        if size > MAX_CACHED_OBJECT_BYTES || is_full {
            return;
        }

        self.total_bytes.fetch_add(size, Ordering::Relaxed);
        self.object_count.fetch_add(1, Ordering::Relaxed);
        // A failed write only causes a cache miss later.
        let write = || self.write_entry(key, stamp, bytes);
        let _ = write_as_directory_owner(&self.entry_path(key), write);
    }

    fn write_entry(&self, key: &Key, stamp: Stamp, bytes: &[u8]) -> std::io::Result<()> {
        let path = self.entry_path(key);
        let temp_path = path.with_extension(std::process::id().to_string());
        let mut options = OpenOptions::new();
        let mut file =
            options.write(true).create(true).truncate(true).mode(0o600).open(&temp_path)?;

        let digest = Sha256Digest::of(bytes);
        let parts: [&[u8]; 4] = [CACHE_FILE_MAGIC, stamp.0.as_bytes(), digest.as_bytes(), bytes];
        file.write_all(&parts.concat())?;
        fs::rename(&temp_path, &path).inspect_err(|_| drop(fs::remove_file(&temp_path)))
    }
}

/// Deletes the caches of all but the [`MAX_CACHED_REPOSITORIES`] most recently used repositories.
fn evict_least_recently_used(parent: &Path) {
    let Ok(entries) = fs::read_dir(parent) else { return };
    let last_used =
        |entry: fs::DirEntry| Some((entry.metadata().ok()?.modified().ok()?, entry.path()));
    let mut caches: Vec<_> = entries.flatten().filter_map(last_used).collect();
    caches.sort_unstable_by(|a, b| b.cmp(a));
    for (_, path) in caches.into_iter().skip(MAX_CACHED_REPOSITORIES) {
        let _ = fs::remove_dir_all(path);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn stamp(tag: &str) -> Stamp {
        Stamp::from_metadata(&ObjectMeta {
            location: Key::from("k"),
            last_modified: chrono::DateTime::UNIX_EPOCH,
            size: 3,
            e_tag: Some(tag.to_owned()),
            version: None,
        })
    }

    #[test]
    fn cache_returns_only_intact_entries_with_a_matching_stamp() {
        let dir = tempfile::tempdir().unwrap();
        let cache = ManifestCache::open(dir.path(), "s3://b/p").unwrap();
        let key = Key::from("default/manifests/a.json");
        assert_eq!(cache.get(&key, stamp("1")), None);
        cache.put(&key, stamp("1"), b"one");
        assert_eq!(cache.get(&key, stamp("1")).as_deref(), Some(b"one".as_slice()));
        assert_eq!(cache.get(&key, stamp("2")), None, "it was written anew");
        assert_eq!(cache.get(&Key::from("other"), stamp("1")), None);
        let other = ManifestCache::open(dir.path(), "s3://b/other").unwrap();
        assert_eq!(other.get(&key, stamp("1")), None, "of another repository");

        let file = cache.entry_path(&key);
        assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600);
        assert_eq!(cache.directory.metadata().unwrap().mode() & 0o777, 0o700);

        let intact = fs::read(&file).unwrap();
        for offset in 0..intact.len() {
            let mut corrupt = intact.clone();
            corrupt[offset] ^= 1;
            fs::write(&file, &corrupt).unwrap();
            assert_eq!(cache.get(&key, stamp("1")), None, "byte {offset}");
            fs::write(&file, &intact[..offset]).unwrap();
            assert_eq!(cache.get(&key, stamp("1")), None, "length {offset}");
        }
        cache.put(&key, stamp("1"), b"one");
        assert!(cache.get(&key, stamp("1")).is_some(), "what is broken is replaced");
    }

    #[test]
    fn cache_is_bounded_and_skips_unusable_directories() {
        let dir = tempfile::tempdir().unwrap();
        let cache = ManifestCache::open(dir.path(), "r").unwrap();
        let key = Key::from("k");
        cache.put(
            &key,
            stamp("1"),
            &vec![0; usize::try_from(MAX_CACHED_OBJECT_BYTES).unwrap() + 1],
        );
        assert_eq!(cache.get(&key, stamp("1")), None, "too large");

        for n in 0..MAX_CACHED_REPOSITORIES + 3 {
            ManifestCache::open(dir.path(), &n.to_string()).unwrap();
        }
        let count = fs::read_dir(dir.path().join("manifests")).unwrap().count();
        assert_eq!(count, MAX_CACHED_REPOSITORIES);

        assert!(ManifestCache::open(Path::new("/proc/nowhere"), "r").is_none());
        let directory = cache.directory.to_path_buf();
        let _ = fs::create_dir_all(&directory);
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o755)).unwrap();
        assert!(ManifestCache::open(dir.path(), "r").is_none(), "others may look into it");
    }
}
