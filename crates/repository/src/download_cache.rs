//! The interface of a cache that lets several passes over stored data share one download.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use etcdr_schemas::buffers::BufferPool;
use tokio::runtime::Handle;

use crate::bridge;
use crate::error::Result;

/// A cache for downloaded chunks of snapshot data and for segments of the change archive.
///
/// The bytes are as stored, so they are plaintext if the repository is not encrypted. An entry is
/// verified before it is added and again after it is returned, and an invalid entry is downloaded
/// again. The methods are called on blocking threads, possibly on several at once.
pub trait DownloadCache: Send + Sync {
    /// Returns the bytes that were stored under `key`, if the cache still has them. It may take
    /// their memory from `buffers`.
    fn get(&self, key: &str, buffers: &BufferPool) -> Option<Bytes>;

    /// Returns `true` if [`Self::get`] would find `key`. This must not block.
    fn contains(&self, key: &str) -> bool;

    /// Stores `bytes` under `key`, which may already have an entry. The cache may discard them.
    fn put(&self, key: &str, bytes: &[u8]);

    /// Like [`Self::put`], for bytes that the repository has already encrypted.
    fn put_encrypted(&self, key: &str, bytes: &[u8]) {
        self.put(key, bytes);
    }

    /// Announces that the next entries belong to a database of up to `bytes`, for which the cache
    /// may have to leave room.
    fn expect_database(&self, _bytes: u64) {}

    /// Returns `true` if the cache serves a single reader, which knows what it will read again.
    fn is_private(&self) -> bool {
        false
    }

    /// Announces that the current entries will not be read again.
    fn clear(&self) {}
}

/// The entries of a [`DownloadCache`] that belong to one stored object.
#[derive(Clone)]
pub(crate) struct ObjectCache {
    cache: Arc<dyn DownloadCache>,
    /// The text that identifies the repository, the object and its size.
    object_name: Arc<str>,
    is_encrypted: bool,
}

impl ObjectCache {
    pub(crate) fn new(
        cache: Arc<dyn DownloadCache>,
        object_name: &str,
        is_encrypted: bool,
    ) -> Self {
        Self { cache, object_name: object_name.into(), is_encrypted }
    }

    /// Returns the cached bytes of `range`, which the caller must verify.
    pub(crate) async fn get(
        &self,
        range: &Range<u64>,
        buffers: &BufferPool,
    ) -> Result<Option<Bytes>> {
        let (cache, buffers) = (Arc::clone(&self.cache), buffers.clone());
        let key = self.entry_key(range);
        let read = move || Ok(cache.get(&key, &buffers));
        bridge::spawn_blocking(&Handle::current(), read).join().await
    }

    pub(crate) fn is_private(&self) -> bool {
        self.cache.is_private()
    }

    /// Returns `true` if the cache has bytes for `range`.
    pub(crate) fn has(&self, range: &Range<u64>) -> bool {
        self.cache.contains(&self.entry_key(range))
    }

    /// Stores the verified bytes of `range`.
    pub(crate) async fn put(&self, range: &Range<u64>, bytes: Bytes) -> Result<()> {
        let cache = Arc::clone(&self.cache);
        let key = self.entry_key(range);
        let is_encrypted = self.is_encrypted;
        let insertion = bridge::spawn_blocking(&Handle::current(), move || {
            if is_encrypted {
                cache.put_encrypted(&key, &bytes);
            } else {
                cache.put(&key, &bytes);
            }
            Ok(())
        });
        insertion.join().await
    }

    fn entry_key(&self, range: &Range<u64>) -> String {
        format!("{} {range:?}", self.object_name)
    }
}
