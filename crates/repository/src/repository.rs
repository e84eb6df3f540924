//! Creates and opens a repository, and wraps the requests to its storage backend.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use etcdr_schemas::manifest::Image;
use etcdr_schemas::repository::{FORMAT, RepositoryInfo};
use etcdr_schemas::{ClusterName, SnapshotId};
use futures_util::Stream;
use object_store::limit::LimitStore;
use object_store::path::Path;
use object_store::{ListResult, ObjectMeta, ObjectStore, ObjectStoreExt as _, UpdateVersion};
use serde::Deserialize;
use tokio::sync::{Mutex, OnceCell};

use crate::cache::{ManifestCache, Stamp};
use crate::checksum_keys::ChecksumKeys;
use crate::download_cache::{DownloadCache, ObjectCache};
use crate::error::{Error, Result, StoreFault};
use crate::keys::Recipients;
use crate::layout;
use crate::sign::{FoundKeys, PublicKey, SigningKey};
use crate::store::location::{Location, StoreKind, StoreOptions};
use crate::store::objects::{self, VerifiedWrite, WriteCondition, read_small_object};
use crate::store::overlap::{JobLimit, Overlap, Pace, Work};
use crate::store::retry::{RetryPolicy, with_retries, with_timeout, with_transfer_retries};
use crate::store::unfinished::IncompleteUploadBackend;
use crate::store::upload::{
    UploadPartReceiver, UploadPartSize, UploadPartWriter, upload_part_channel,
};
use crate::store::window::DownloadWindow;
use crate::store::{self, OpenedStore, Store};

mod signed;

pub use signed::InfoSignature;

/// The maximum number of snapshots listed for one cluster. The same limit applies to each kind of
/// object that accompanies a snapshot.
pub const MAX_SNAPSHOTS: usize = 200_000;

/// The maximum size of `etcdr.json`.
const MAX_REPOSITORY_INFO_BYTES: u64 = 1 << 20;

/// The number of bytes that may be downloaded ahead of their consumer on any link.
const MIN_READ_AHEAD_BYTES: u64 = 8 << 20;

/// The number of overlapping jobs of all operations on a repository together.
const MAX_SHARED_JOBS: usize = 256;

/// A handle to an open backup repository. Cloning the handle is cheap.
#[derive(Clone)]
pub struct Repository {
    pub(crate) store: Store,
    pub(crate) incomplete_uploads: IncompleteUploadBackend,
    /// A client that deletes in batches, if `store` does not.
    pub(crate) batch_store: Option<Store>,
    pub(crate) location: Location,
    pub(crate) info: Arc<RepositoryInfo>,
    /// The exact bytes of `etcdr.json`, which its signature covers. Empty if the file is lost.
    info_bytes: Bytes,
    /// The repository ID to use instead of the one in `etcdr.json`, if that file is not trusted.
    trusted_repository_id: Option<Arc<str>>,
    /// Cached copy record lookups, by cluster and source repository ID. The value is `true` if
    /// backups were deliberately copied from that repository.
    pub(crate) copy_record_cache: Arc<Mutex<BTreeMap<(ClusterName, String), bool>>>,
    pub(crate) public_key: Option<PublicKey>,
    pub(crate) found_keys: FoundKeys,
    /// The key that signs deletion log pages and timeline records.
    pub(crate) signer: Option<Arc<SigningKey>>,
    pub(crate) checksum_keys: ChecksumKeys,
    pub(crate) retry_policy: RetryPolicy,
    /// Whether the storage backend was found to ignore conditional writes after `init`.
    ignores_write_condition: bool,
    /// The local cache of manifests and signatures, if enabled.
    pub(crate) manifest_cache: Option<ManifestCache>,
    /// The cache of downloaded snapshot data and segments, if enabled.
    download_cache: Option<Arc<dyn DownloadCache>>,
    pub(crate) download_window: DownloadWindow,
    pace: Pace,
    job_limit: JobLimit,
    /// Whether the storage backend permits deletes. Set by the first successful probe.
    pub(crate) delete_permission: Arc<OnceCell<bool>>,
    /// The key of the snapshot data whose reads simulate corruption, for drills.
    pub(crate) simulated_damage_key: Option<Arc<str>>,
}

impl Repository {
    /// Creates a repository by writing `etcdr.json`, and tests whether the storage backend supports
    /// conditional writes.
    ///
    /// The directory of a `file:` repository is created if its parent exists.
    ///
    /// # Errors
    /// Returns [`Error::AlreadyRepository`] if the repository exists, [`Error::NoRecipients`] if
    /// `info` has no recipients and is not marked as unencrypted, or the storage backend's error.
    pub async fn init(
        location: &Location,
        options: &StoreOptions,
        info: RepositoryInfo,
    ) -> Result<Self> {
        validate_recipients(&info)?;
        let OpenedStore { store, uploads, batch_store } =
            store::open_store(location, options, true).await?;
        let repository = Self::init_on(store, location, store::retry_policy(options), info).await?;
        Ok(Self { incomplete_uploads: uploads, batch_store, ..repository })
    }

    /// Creates a repository in an already opened storage backend. Keys are relative to `store`.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::init`].
    pub async fn init_on(
        store: Store,
        location: &Location,
        patience: RetryPolicy,
        info: RepositoryInfo,
    ) -> Result<Self> {
        validate_recipients(&info)?;

        let written =
            signed::create_info_file(store.as_ref(), &repository_info_key(), &patience, info).await;
        match written.map_err(|error| to_missing_repository_error(location, error)) {
            Ok((info, bytes)) => Ok(Self::new(store, location, info, bytes, patience)),
            Err(Error::AlreadyExists { .. }) => Err(Error::AlreadyRepository {
                location: location.to_string(),
                id: Self::open_on(store, location, patience).await?.info.repository_id.clone(),
            }),
            Err(error) => Err(error),
        }
    }

    /// Opens an existing repository.
    ///
    /// # Errors
    /// Returns [`Error::RepositoryMissing`] or [`Error::BucketMissing`] if the repository or its
    /// bucket does not exist, [`Error::UnknownFormat`] if the format is newer than this version
    /// supports, and [`Error::Store`] if the storage backend is unreachable or denies the request.
    pub async fn open(location: &Location, options: &StoreOptions) -> Result<Self> {
        let OpenedStore { store, uploads, batch_store } =
            store::open_store(location, options, false).await?;
        let repository = Self::open_on(store, location, store::retry_policy(options)).await?;
        Ok(Self { incomplete_uploads: uploads, batch_store, ..repository })
    }

    /// Opens a repository in an already opened storage backend. Keys are relative to `store`.
    ///
    /// Garbage collection does not look for incomplete uploads in a repository opened this way.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::open`].
    pub async fn open_on(store: Store, location: &Location, patience: RetryPolicy) -> Result<Self> {
        let read = read_small_object(
            store.as_ref(),
            &repository_info_key(),
            MAX_REPOSITORY_INFO_BYTES,
            &patience,
        )
        .await;
        let bytes = read.map_err(|error| to_missing_repository_error(location, error))?;
        let info = parse_repository_info(location, &bytes)?;
        Ok(Self::new(store, location, info, bytes, patience))
    }

    pub(crate) fn new(
        store: Store,
        location: &Location,
        info: RepositoryInfo,
        info_bytes: Bytes,
        retry_policy: RetryPolicy,
    ) -> Self {
        Self {
            store,
            incomplete_uploads: IncompleteUploadBackend::Unsupported,
            batch_store: None,
            location: location.clone(),
            info: Arc::new(info),
            info_bytes,
            trusted_repository_id: None,
            copy_record_cache: Arc::default(),
            public_key: None,
            found_keys: FoundKeys::default(),
            signer: None,
            checksum_keys: ChecksumKeys::default(),
            retry_policy,
            ignores_write_condition: false,
            manifest_cache: None,
            download_cache: None,
            download_window: DownloadWindow::default(),
            pace: Pace::Background,
            job_limit: JobLimit::new(MAX_SHARED_JOBS),
            delete_permission: Arc::default(),
            simulated_damage_key: None,
        }
    }

    /// Checks that the repository was not opened with [`Repository::open_without_info`].
    ///
    /// # Errors
    /// Returns [`Error::RepositoryMissing`] if it was.
    pub fn require_info(&self) -> Result<()> {
        if !self.info_bytes.is_empty() {
            return Ok(());
        }
        let detail =
            format!("{} is missing or damaged, so the backups are read-only", layout::REPOSITORY);
        Err(Error::RepositoryMissing { location: self.location.to_string(), detail })
    }

    /// Returns the storage backend's support for conditional writes, as detected by `init` or
    /// overridden by [`Repository::without_write_condition`].
    #[must_use]
    pub fn write_condition(&self) -> WriteCondition {
        match self.info.conditional_writes {
            _ if self.ignores_write_condition => WriteCondition::NotKept,
            Some(true) => WriteCondition::Kept,
            Some(false) => WriteCondition::NotKept,
            None => WriteCondition::Unknown,
        }
    }

    /// Enables a cache of listed manifests and their signatures in the directory `root`.
    ///
    /// A local repository is not cached, because reading it is as fast as reading the cache.
    #[must_use]
    pub fn with_cache(mut self, root: &std::path::Path) -> Self {
        if !self.location.is_local() {
            let cache_key = format!("{} {}", self.location, self.info.repository_id);
            self.manifest_cache = ManifestCache::open(root, &cache_key);
        }
        self
    }

    /// Lets at most `max_requests` requests to a bucket run at once, for this value and its clones.
    /// A local directory has a limit of its own.
    #[must_use]
    pub fn with_request_limit(mut self, max_requests: usize) -> Self {
        if !self.location.is_local() {
            self.store = Arc::new(LimitStore::new(self.store, max_requests.max(1)));
            self.job_limit = JobLimit::new(max_requests);
        }
        self
    }

    /// Downloads with as many concurrent requests as the link can carry, for a user who is waiting.
    /// Each open snapshot then keeps up to 48 MiB of downloaded data in memory. Uploads adapt in
    /// the same way, with up to 40 MiB, and [`Repository::overlap`] runs more jobs at once.
    ///
    /// Without this setting, a transfer uses at most four requests, which leaves room for etcd's
    /// own traffic. A local repository keeps to that limit.
    #[must_use]
    pub fn with_fast_downloads(mut self) -> Self {
        if self.location.is_local() {
            self.pace = Pace::FastDirectory;
        } else {
            self.pace = Pace::FastBucket;
            self.download_window = DownloadWindow::adaptive(self.retry_policy.request_timeout());
        }
        self
    }

    /// Creates the two halves of an upload of about `max_bytes` at most, or 0 if that is unknown.
    pub(crate) fn upload_part_channel(
        &self,
        max_bytes: u64,
    ) -> (UploadPartWriter, UploadPartReceiver) {
        let (writer, parts) =
            upload_part_channel(UploadPartSize::for_location(&self.location).for_object(max_bytes));
        (writer, parts.with_window_like(&self.download_window))
    }

    /// Returns the number of bytes that a caller may download ahead of their use.
    ///
    /// The result is 8 MiB by default. After [`Repository::with_fast_downloads`], it follows the
    /// rate of the latest download up to 40 MiB, so call this method before each request.
    #[must_use]
    pub fn read_ahead_bytes(&self) -> u64 {
        self.download_window.bytes().max(MIN_READ_AHEAD_BYTES)
    }

    /// Returns the budget for a series of jobs in this repository. Their bytes are limited by
    /// [`Repository::read_ahead_bytes`].
    pub fn overlap(&self, work: Work) -> Overlap<'_> {
        let (limit, jobs) = (self.job_limit.clone(), self.pace.max_jobs(work));
        Overlap::within(limit, jobs, || self.read_ahead_bytes(), || self.throttled_requests())
    }

    /// Returns the budget for a series of copies from `source`, which both repositories can reduce.
    pub fn overlap_copies<'a>(&'a self, source: &'a Self) -> Overlap<'a> {
        Overlap::within(
            self.job_limit.clone(),
            self.pace.max_jobs(Work::Transfer).max(source.pace.max_jobs(Work::Transfer)),
            || self.read_ahead_bytes().min(source.read_ahead_bytes()),
            || self.throttled_requests().saturating_add(source.throttled_requests()),
        )
    }

    /// Returns the number of requests so far that the storage backend has throttled or failed with
    /// a server error. A caller that sees it rise should send fewer requests at a time.
    #[must_use]
    pub fn throttled_requests(&self) -> u64 {
        self.retry_policy.throttled_requests()
    }

    /// Looks up chunks of snapshot data and opened segments in `cache` before downloading them, and
    /// stores them there afterwards.
    ///
    /// A local directory is not cached, because reading it is as fast as reading the cache. Neither
    /// is snapshot data without chunk checksums, which version 0.1 wrote.
    #[must_use]
    pub fn with_download_cache(mut self, cache: Arc<dyn DownloadCache>) -> Self {
        if !matches!(self.location.kind(), StoreKind::File(_)) {
            self.download_cache = Some(cache);
        }
        self
    }

    /// Returns the cache from [`Repository::with_download_cache`], if this repository uses it.
    #[must_use]
    pub fn download_cache(&self) -> Option<&Arc<dyn DownloadCache>> {
        self.download_cache.as_ref()
    }

    /// Returns the download cache's entries for an object of `size` bytes.
    pub(crate) fn object_cache(&self, key: &str, size: u64) -> Option<ObjectCache> {
        // A cached chunk would hide the simulated damage.
        let is_damaged = self.simulated_damage_key.as_deref() == Some(key);
        let cache = self.download_cache.clone().filter(|_| !is_damaged)?;
        // Buckets on different servers can have the same URL.
        let name = format!("{} {} {key} {size}", self.location, self.info.repository_id);
        Some(ObjectCache::new(cache, &name, key.ends_with(".age")))
    }

    /// Treats conditional writes as unsupported, regardless of what `init` detected. The repository
    /// then checks whether an object exists before creating it.
    #[must_use]
    pub const fn without_write_condition(mut self) -> Self {
        self.ignores_write_condition = true;
        self
    }

    /// Requires manifests to have a signature that `key` verifies.
    #[must_use]
    pub fn with_public_key(mut self, key: PublicKey) -> Self {
        self.public_key = Some(key);
        self
    }

    /// Accepts manifests and segments with any signature, or none.
    #[must_use]
    pub fn without_public_key(mut self) -> Self {
        self.public_key = None;
        // A copy record that counts here must not count under the key.
        self.copy_record_cache = Arc::default();
        self
    }

    /// Sets the keys with which the checksums in manifests and segment headers are decrypted.
    #[must_use]
    pub fn with_checksum_keys(mut self, keys: ChecksumKeys) -> Self {
        self.checksum_keys = keys;
        self
    }

    /// Returns the keys from [`Repository::with_checksum_keys`].
    #[must_use]
    pub const fn checksum_keys(&self) -> &ChecksumKeys {
        &self.checksum_keys
    }

    /// Sets the key that signs deletion log pages and timeline records. `None` disables signing.
    #[must_use]
    pub fn with_signer(mut self, key: Option<SigningKey>) -> Self {
        self.signer = key.map(Arc::new);
        self
    }

    /// Returns the key that signs deletion log pages and timeline records, if any.
    #[must_use]
    pub fn signer(&self) -> Option<&SigningKey> {
        self.signer.as_deref()
    }

    /// Overrides the repository ID in `etcdr.json`. Manifests that were written to the repository
    /// with this ID are accepted as belonging to this repository.
    #[must_use]
    pub fn with_id(mut self, id: &str) -> Self {
        self.trusted_repository_id = Some(id.into());
        self
    }

    /// Simulates a corrupt byte whenever this snapshot data is read, for drills. The stored object
    /// is not modified.
    #[must_use]
    pub fn with_damaged_image(mut self, image: &Image) -> Self {
        self.simulated_damage_key = Some(image.key.as_str().into());
        self
    }

    /// Returns the repository ID from [`Repository::with_id`], or else from `etcdr.json`.
    #[must_use]
    pub fn id(&self) -> &str {
        self.trusted_repository_id.as_deref().unwrap_or(&self.info.repository_id)
    }

    /// Checks that `signer` matches the configured public key, if there is one.
    ///
    /// # Errors
    /// Returns [`Error::BadKey`] if the keys do not match.
    pub fn check_signer(&self, signer: &SigningKey) -> Result<()> {
        self.public_key.as_ref().map_or(Ok(()), |public| signer.check_matches(public))
    }

    /// Returns `true` if a public key is configured, so that signatures are verified.
    #[must_use]
    pub const fn checks_signatures(&self) -> bool {
        self.public_key.is_some()
    }

    /// Returns the parsed contents of `etcdr.json`.
    #[must_use]
    pub fn info(&self) -> &RepositoryInfo {
        &self.info
    }

    /// Returns the location of the repository.
    #[must_use]
    pub const fn location(&self) -> &Location {
        &self.location
    }

    /// Returns the recipients to encrypt to when a save does not specify any, or `None` if the
    /// repository was created with `--no-encryption`.
    ///
    /// # Errors
    /// Returns [`Error::BadRecipient`] or [`Error::NoRecipients`] if the recipients in `etcdr.json`
    /// are invalid or missing.
    pub fn default_recipients(&self) -> Result<Option<Recipients>> {
        if self.info.unencrypted && self.info.recipients.is_empty() {
            return Ok(None);
        }
        Recipients::parse_allowing_mixed_kinds(&self.info.recipients).map(Some)
    }
}

impl std::fmt::Debug for Repository {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Repository({})", self.location)
    }
}

fn repository_info_key() -> Path {
    Path::from(layout::REPOSITORY)
}

fn validate_recipients(info: &RepositoryInfo) -> Result<()> {
    if info.unencrypted && info.recipients.is_empty() {
        return Ok(());
    }
    Recipients::parse(&info.recipients).map(drop)
}

/// Parses `etcdr.json`. The format version is checked first, so that a file from a newer version is
/// reported as unsupported rather than malformed.
fn parse_repository_info(location: &Location, bytes: &[u8]) -> Result<RepositoryInfo> {
    #[derive(Deserialize)]
    struct FormatVersionOnly {
        format: u64,
    }

    let malformed =
        |error: serde_json::Error| Error::damaged(layout::REPOSITORY, error.to_string());
    let FormatVersionOnly { format } = serde_json::from_slice(bytes).map_err(malformed)?;
    if format != u64::from(FORMAT) {
        return Err(Error::UnknownFormat { location: location.to_string(), found: format });
    }

    serde_json::from_slice(bytes).map_err(malformed)
}

/// Converts a "not found" error into [`Error::RepositoryMissing`] or [`Error::BucketMissing`].
fn to_missing_repository_error(location: &Location, error: Error) -> Error {
    let location = location.to_string();
    match error.store_fault() {
        // A 404 response to a write is a refusal, and says nothing about the file.
        Some(StoreFault::Missing) if !error.is_refused_write() => {
            let detail = format!("{} does not exist", layout::REPOSITORY);
            Error::RepositoryMissing { location, detail }
        }
        Some(StoreFault::NoBucket) => Error::BucketMissing { location },
        _ => error,
    }
}

// Requests to the storage backend. Each request is retried, has a timeout, and reports its waits.

impl Repository {
    /// Returns the storage backend for a write.
    ///
    /// Fails if the disk of a local repository has been unmounted since the repository was opened.
    /// Otherwise, the write would go to the empty mount point.
    pub(crate) async fn writable_store(&self) -> Result<&dyn ObjectStore> {
        self.require_info()?;
        let store = self.store.as_ref();
        if self.location.is_local() {
            let read = read_small_object(
                store,
                &repository_info_key(),
                MAX_REPOSITORY_INFO_BYTES,
                &self.retry_policy,
            )
            .await;
            read.map_err(|error| to_missing_repository_error(&self.location, error))?;
        }
        Ok(store)
    }

    /// Creates an object, or fails with [`Error::AlreadyExists`] if the key is taken.
    pub(crate) async fn create_object(&self, key: &Path, bytes: &Bytes) -> Result<VerifiedWrite> {
        let store = self.writable_store().await?;
        let condition = self.write_condition();
        objects::create(store, key, bytes, &self.retry_policy, condition).await
    }

    /// Creates an object with a conditional write, without first checking whether it exists.
    pub(crate) async fn create_without_precheck(
        &self,
        key: &Path,
        bytes: &Bytes,
    ) -> Result<VerifiedWrite> {
        let store = self.writable_store().await?;
        objects::create(store, key, bytes, &self.retry_policy, WriteCondition::Kept).await
    }

    /// Writes an object, overwriting any existing object.
    pub(crate) async fn put_object(&self, key: &Path, bytes: &Bytes) -> Result<VerifiedWrite> {
        objects::put(self.writable_store().await?, key, bytes, &self.retry_policy).await
    }

    /// Reads a whole object of at most `limit` bytes.
    pub(crate) async fn read_small_object(&self, key: &Path, limit: u64) -> Result<Bytes> {
        read_small_object(self.store.as_ref(), key, limit, &self.retry_policy).await
    }

    /// Reads a whole object of at most `limit` bytes, and returns it with its version.
    pub(crate) async fn read_with_version(
        &self,
        key: &Path,
        limit: u64,
    ) -> Result<(Bytes, UpdateVersion)> {
        objects::read_with_version(self.store.as_ref(), key, limit, &self.retry_policy).await
    }

    /// Overwrites an object if it still has the given version. Fails with [`Error::AlreadyExists`]
    /// if the object has changed.
    pub(crate) async fn put_if_version(
        &self,
        key: &Path,
        bytes: &Bytes,
        version: &UpdateVersion,
    ) -> Result<VerifiedWrite> {
        objects::replace(self.writable_store().await?, key, bytes, version, &self.retry_policy)
            .await
    }

    /// Reads an object like [`Repository::read_small_object`], but uses the cached copy if it
    /// matches `stamp` from a listing.
    pub(crate) async fn read_cached_object(
        &self,
        key: &Path,
        limit: u64,
        stamp: Option<Stamp>,
    ) -> Result<Bytes> {
        let (Some(cache), Some(stamp)) = (&self.manifest_cache, stamp) else {
            return self.read_small_object(key, limit).await;
        };
        let worker_error = |error: tokio::task::JoinError| Error::Worker(error.to_string());

        let lookup = tokio::task::spawn_blocking({
            let cache = cache.clone();
            let key = key.clone();
            move || cache.get(&key, stamp)
        });
        let cached = lookup.await.map_err(worker_error)?;
        if let Some(bytes) = cached.filter(|bytes| bytes.len() as u64 <= limit) {
            return Ok(bytes);
        }

        let bytes = self.read_small_object(key, limit).await?;
        let insertion = tokio::task::spawn_blocking({
            let cache = cache.clone();
            let key = key.clone();
            let bytes = bytes.clone();
            move || cache.put(&key, stamp, &bytes)
        });
        insertion.await.map_err(worker_error)?;
        Ok(bytes)
    }

    /// Streams the metadata of all objects under `prefix`. The caller must retry a failed listing.
    pub(crate) fn list_prefix<'a>(
        &'a self,
        prefix: &'a Path,
    ) -> impl Stream<Item = Result<ObjectMeta>> + Send + Unpin + 'a {
        objects::list_prefix(self.store.as_ref(), prefix, &self.retry_policy)
    }

    /// Lists the objects and directories directly under `prefix`, or under the root if it is
    /// `None`.
    pub(crate) async fn list_directory(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let display_name = prefix.map_or_else(|| self.location.to_string(), ToString::to_string);
        with_retries(&self.retry_policy, || {
            with_timeout(
                &self.retry_policy,
                "list",
                &display_name,
                self.store.list_with_delimiter(prefix),
            )
        })
        .await
    }

    /// Returns an object's metadata, or `None` if the object does not exist.
    pub(crate) async fn head_object(&self, key: &Path) -> Result<Option<ObjectMeta>> {
        objects::head(self.store.as_ref(), key, &self.retry_policy).await
    }

    /// Deletes an object. Returns `false` if it did not exist.
    pub(crate) async fn delete_object(&self, key: &Path) -> Result<bool> {
        self.require_info()?;
        objects::delete(self.store.as_ref(), key, &self.retry_policy).await
    }

    /// Deletes an object like [`Repository::delete_object`], then verifies that the object is gone.
    pub(crate) async fn delete_and_verify(&self, key: &Path) -> Result<bool> {
        self.require_info()?;
        objects::delete_and_verify(self.store.as_ref(), key, &self.retry_policy).await
    }

    /// Copies an object to a key that must not exist yet.
    ///
    /// If the storage backend has no conditional copy, checks for the target first. That check is
    /// not atomic, but the random part of a snapshot ID keeps concurrent writers from sharing a
    /// key.
    pub(crate) async fn copy_if_absent(&self, from: &Path, to: &Path, size: u64) -> Result<()> {
        self.require_info()?;
        let conditional_copy = with_transfer_retries(&self.retry_policy, size, || {
            with_timeout(&self.retry_policy, "copy", from, self.store.copy_if_not_exists(from, to))
        });
        match conditional_copy.await {
            Err(error) if error.store_fault() == Some(StoreFault::Unsupported) => {}
            other => return other,
        }

        if self.head_object(to).await?.is_some() {
            return Err(Error::AlreadyExists { key: to.to_string() });
        }
        with_transfer_retries(&self.retry_policy, size, || {
            with_timeout(&self.retry_policy, "copy", from, self.store.copy(from, to))
        })
        .await
    }

    /// Returns `true` if the storage backend permits deleting objects next to `staging_key`.
    ///
    /// The first call probes the permission by deleting a key that never exists. This works because
    /// backends check permissions before they look up the key.
    pub(crate) async fn probe_delete_permission(&self, staging_key: &Path) -> bool {
        let probe = self.delete_permission.get_or_try_init(|| async {
            match self.delete_object(&layout::delete_probe(staging_key)).await {
                Ok(_) => Ok(true),
                Err(error) if error.store_fault().is_some_and(StoreFault::is_protected) => {
                    Ok(false)
                }
                Err(error) => Err(error),
            }
        });
        // If the probe fails, assume the common case that deletes are allowed.
        probe.await.copied().unwrap_or(true)
    }

    /// Returns `true` if deleted objects still take up space in the storage backend.
    ///
    /// S3 reveals versioning only for objects that were written since it was enabled, so the answer
    /// comes from the manifest of the cluster's `newest` snapshot, or else from `etcdr.json`.
    pub async fn keeps_old_versions(
        &self,
        cluster: &ClusterName,
        newest: Option<&SnapshotId>,
    ) -> bool {
        let key = newest.map_or_else(repository_info_key, |id| layout::manifest(cluster, id));
        self.retains_deleted_objects(&key).await
    }

    /// Returns `true` if the object would still be stored, and billed, after it is deleted.
    ///
    /// GCS and Azure keep deleted objects for a week unless soft delete is disabled. S3 keeps them
    /// as older versions in versioned buckets, which include all buckets with Object Lock.
    pub(crate) async fn retains_deleted_objects(&self, key: &Path) -> bool {
        match self.location.kind() {
            StoreKind::S3(_) => {}
            StoreKind::Gcs(_) | StoreKind::Azure(_) => return true,
            StoreKind::File(_) | StoreKind::Memory => return false,
        }

        // S3 reports the version "null" for an object that was written while versioning was off.
        let is_versioned = |meta: ObjectMeta| meta.version.is_some_and(|version| version != "null");
        // If the request fails, assume the common case of an unversioned bucket.
        self.head_object(key).await.ok().flatten().is_some_and(is_versioned)
    }
}
