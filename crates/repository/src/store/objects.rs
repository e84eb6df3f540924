//! Reads, writes, deletes and lists small objects. Reads have a size limit, and every write is
//! verified by reading the object back.

use std::time::Duration;

use bytes::Bytes;
use etcdr_schemas::Diagnose as _;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt as _, Stream, StreamExt, TryStreamExt as _, stream};
use object_store::path::Path;
use object_store::{
    ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, PutOptions, PutPayload, UpdateVersion,
};
use tokio::time::Instant;

use crate::error::{Error, Result, StoreFault, WRITE_OPERATION};
use crate::layout;
use crate::store::retry::{RetryPolicy, catch_panic, with_retries, with_timeout};

/// A storage backend's support for conditional writes, which create an object only if it is absent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteCondition {
    /// The backend was tested and supports conditional writes, so exactly one of several writers
    /// succeeds.
    Kept,
    /// The backend was tested and ignores or rejects the condition, so two writers can both
    /// acquire a lock. The change archive and holds are protected by additional objects.
    NotKept,
    /// The backend was not tested, because an earlier version of etcdr created the repository.
    Unknown,
}

/// Evidence that an object was read back unchanged after it was written.
///
/// A backend can acknowledge a write and still lose or alter the data. Only [`create`],
/// [`replace`] and [`put`] return this type.
#[derive(Debug)]
pub(crate) struct VerifiedWrite(());

/// Lists the objects under `prefix`.
///
/// Each entry must arrive within the request timeout, because no backend's own timeout covers a
/// whole listing. A listing that repeats itself or never ends yields an error.
pub(crate) fn list_prefix<'a>(
    store: &'a dyn ObjectStore,
    prefix: &'a Path,
    retry_policy: &'a RetryPolicy,
) -> impl Stream<Item = Result<ObjectMeta>> + Send + Unpin + 'a {
    let listing = (store.list(Some(prefix)), EndlessListingDetector::default());
    Box::pin(stream::unfold(Some(listing), move |listing| async move {
        let (mut listing, mut guard) = listing?;
        match next_entry(&mut listing, &mut guard, prefix, retry_policy).await {
            Ok(entry) => Some((Ok(entry?), Some((listing, guard)))),
            Err(error) => Some((Err(error), None)),
        }
    }))
}

/// Returns the next entry of a listing of `prefix`, within the limits of [`list_prefix`].
pub(crate) async fn next_entry(
    listing: &mut BoxStream<'static, object_store::Result<ObjectMeta>>,
    guard: &mut EndlessListingDetector,
    prefix: &Path,
    retry_policy: &RetryPolicy,
) -> Result<Option<ObjectMeta>> {
    // Most entries are on a page that has arrived, and a timer costs more than such an entry.
    let next = match catch_panic(listing.try_next()).now_or_never() {
        Some(next) => next?.map_err(|error| Error::from_store_error("list", prefix, error))?,
        None => with_timeout(retry_policy, "list", prefix, listing.try_next()).await?,
    };
    let Some(entry) = next else { return Ok(None) };
    guard.check_entry(&entry.location).map_err(|reason| {
        let error = object_store::Error::Generic { store: "etcdr", source: reason.into() };
        Error::from_store_error("list", prefix, error).with_store_fault(StoreFault::Endless)
    })?;
    Ok(Some(entry))
}

/// Reads a whole object. Fails if it exceeds `max_bytes`, regardless of the size that the backend
/// reports.
pub(crate) async fn read_small_object(
    store: &dyn ObjectStore,
    key: &Path,
    max_bytes: u64,
    retry_policy: &RetryPolicy,
) -> Result<Bytes> {
    Ok(read_with_version(store, key, max_bytes, retry_policy).await?.0)
}

/// Reads a whole object like [`read_small_object`], and also returns its version for use with
/// [`replace`].
pub(crate) async fn read_with_version(
    store: &dyn ObjectStore,
    key: &Path,
    max_bytes: u64,
    retry_policy: &RetryPolicy,
) -> Result<(Bytes, UpdateVersion)> {
    with_retries(retry_policy, || read_object_once(store, key, max_bytes, retry_policy)).await
}

async fn read_object_once(
    store: &dyn ObjectStore,
    key: &Path,
    max_bytes: u64,
    retry_policy: &RetryPolicy,
) -> Result<(Bytes, UpdateVersion)> {
    let too_large = || Error::damaged(key, format!("it is larger than {max_bytes} bytes"));
    let object = with_timeout(retry_policy, "read", key, store.get(key)).await?;
    if object.meta.size > max_bytes {
        return Err(too_large());
    }

    let version =
        UpdateVersion { e_tag: object.meta.e_tag.clone(), version: object.meta.version.clone() };
    let mut bytes = Vec::with_capacity(usize::try_from(object.meta.size).unwrap_or_default());
    let mut stream = object.into_stream();
    while let Some(chunk) =
        with_timeout(retry_policy, "read", key, async { stream.next().await.transpose() }).await?
    {
        bytes.extend_from_slice(&chunk);
        if bytes.len() as u64 > max_bytes {
            return Err(too_large());
        }
    }
    Ok((bytes.into(), version))
}

/// Writes an object that must not exist yet. Manifest commits and locks depend on this function.
///
/// If the backend supports conditional writes, exactly one of several writers succeeds. If support
/// is missing or unknown, the key is checked before and after the write, and two concurrent writers
/// may still both succeed.
///
/// A request whose response was lost may have written the object, in which case the retry finds
/// it. An existing object with identical contents therefore counts as success, and only different
/// contents cause [`Error::AlreadyExists`]. An acknowledged write that does not read back
/// correctly fails with [`StoreFault::NotAsWritten`].
pub(crate) async fn create(
    store: &dyn ObjectStore,
    key: &Path,
    bytes: &Bytes,
    retry_policy: &RetryPolicy,
    condition: WriteCondition,
) -> Result<VerifiedWrite> {
    let writer = ObjectWriter { store, key, bytes, retry_policy };
    if condition != WriteCondition::Kept
        && let Some(comparison) = writer.compare_stored().await?
    {
        return comparison.into_result(key);
    }

    if condition == WriteCondition::NotKept {
        upload(store, key, bytes.clone(), retry_policy).await?;
    } else if let Some(proven) =
        with_retries(retry_policy, || writer.put_conditional_once(&PutMode::Create)).await?
    {
        return Ok(proven);
    }
    writer.verify_by_reading_back().await
}

/// Replaces the given `version` of an object.
///
/// Fails with [`Error::AlreadyExists`] if another writer has changed the object since that version
/// was read. If the backend cannot detect such a change, the last write wins.
pub(crate) async fn replace(
    store: &dyn ObjectStore,
    key: &Path,
    bytes: &Bytes,
    version: &UpdateVersion,
    retry_policy: &RetryPolicy,
) -> Result<VerifiedWrite> {
    let writer = ObjectWriter { store, key, bytes, retry_policy };
    if version.e_tag.is_none() && version.version.is_none() {
        return writer.put().await;
    }

    let mut written = writer.put_conditional(&PutMode::Update(version.clone())).await;
    for mode in alternative_conditions(version) {
        // A backend may ignore these conditions, so they are never sent for a changed object.
        let is_rejected = matches!(written, Err(Error::AlreadyExists { .. }));
        if !is_rejected || !writer.is_current(version).await? {
            break;
        }
        written = writer.put_conditional(&mode).await;
    }
    match written {
        Err(error) if error.store_fault() == Some(StoreFault::Unsupported) => writer.put().await,
        written => written,
    }
}

/// Returns the conditions to try if the backend rejects a write although `version` is current.
///
/// Ceph RGW returns ETags in quotes, but responds with 412 if `If-Match` has them. In a versioned
/// bucket, it rejects every `If-Match`, and ignores `If-None-Match`. The last condition is the
/// probe for that: the object exists, so only a backend without conditional writes accepts it.
fn alternative_conditions(version: &UpdateVersion) -> Vec<PutMode> {
    let quoted = version.e_tag.iter().filter(|e_tag| e_tag.starts_with('"'));
    let unquoted = quoted.map(|e_tag| {
        let e_tag = Some(e_tag.trim_matches('"').to_owned());
        PutMode::Update(UpdateVersion { e_tag, version: version.version.clone() })
    });
    unquoted.chain([PutMode::Create]).collect()
}

/// Writes an object unconditionally, overwriting any existing object.
pub(crate) async fn put(
    store: &dyn ObjectStore,
    key: &Path,
    bytes: &Bytes,
    retry_policy: &RetryPolicy,
) -> Result<VerifiedWrite> {
    ObjectWriter { store, key, bytes, retry_policy }.put().await
}

/// Like [`put`], but does not read the object back.
pub(crate) async fn upload(
    store: &dyn ObjectStore,
    key: &Path,
    bytes: Bytes,
    retry_policy: &RetryPolicy,
) -> Result<()> {
    with_retries(retry_policy, || async {
        let put = store.put(key, PutPayload::from(bytes.clone()));
        with_timeout(retry_policy, WRITE_OPERATION, key, put).await.map(drop)
    })
    .await
}

/// Deletes an object. Returns `false` if the object did not exist.
///
/// An endpoint or a proxy without deletions also responds with "not found", so that response counts
/// only if the object is really absent. Otherwise, this fails with [`StoreFault::NotAsWritten`].
pub(crate) async fn delete(
    store: &dyn ObjectStore,
    key: &Path,
    retry_policy: &RetryPolicy,
) -> Result<bool> {
    let deleted =
        with_retries(retry_policy, || with_timeout(retry_policy, "delete", key, store.delete(key)));
    match deleted.await {
        Err(error) if error.store_fault() == Some(StoreFault::Missing) => {}
        other => return other.map(|()| true),
    }

    if head(store, key, retry_policy).await?.is_some() {
        let reason = "the response was \"not found\", but the object still exists";
        return Err(write_not_applied_error("delete", key, reason));
    }
    Ok(false)
}

/// Like [`delete`], but also verifies that the object is gone after the backend reported success.
pub(crate) async fn delete_and_verify(
    store: &dyn ObjectStore,
    key: &Path,
    retry_policy: &RetryPolicy,
) -> Result<bool> {
    let existed = delete(store, key, retry_policy).await?;
    if existed && head(store, key, retry_policy).await?.is_some() {
        let reason = "the object still exists after it was deleted";
        return Err(write_not_applied_error("delete", key, reason));
    }
    Ok(existed)
}

/// Returns an object's metadata, or `None` if the object does not exist.
pub(crate) async fn head(
    store: &dyn ObjectStore,
    key: &Path,
    retry_policy: &RetryPolicy,
) -> Result<Option<ObjectMeta>> {
    let metadata =
        with_retries(retry_policy, || with_timeout(retry_policy, "stat", key, store.head(key)));
    match metadata.await {
        Err(error) if error.store_fault() == Some(StoreFault::Missing) => Ok(None),
        other => other.map(Some),
    }
}

/// The result of comparing a stored object with the bytes to be written.
enum StoredObjectComparison {
    Identical,
    Different,
}

impl StoredObjectComparison {
    /// Treats an identical object as a successful write, and a different one as another writer's.
    fn into_result(self, key: &Path) -> Result<VerifiedWrite> {
        match self {
            Self::Identical => Ok(VerifiedWrite(())),
            Self::Different => Err(Error::AlreadyExists { key: key.to_string() }),
        }
    }
}

/// Writes the given bytes to one object key and verifies the result.
struct ObjectWriter<'a> {
    store: &'a dyn ObjectStore,
    key: &'a Path,
    bytes: &'a Bytes,
    retry_policy: &'a RetryPolicy,
}

impl ObjectWriter<'_> {
    async fn put(&self) -> Result<VerifiedWrite> {
        upload(self.store, self.key, self.bytes.clone(), self.retry_policy).await?;
        self.verify_by_reading_back().await
    }

    /// Writes the object under the condition in `mode`, with retries, and verifies the result.
    async fn put_conditional(&self, mode: &PutMode) -> Result<VerifiedWrite> {
        match with_retries(self.retry_policy, || self.put_conditional_once(mode)).await? {
            Some(proven) => Ok(proven),
            None => self.verify_by_reading_back().await,
        }
    }

    /// Returns `true` if the object still has the ETag of `version`.
    async fn is_current(&self, version: &UpdateVersion) -> Result<bool> {
        let current = head(self.store, self.key, self.retry_policy).await?;
        Ok(current.is_some_and(|it| it.e_tag.is_some() && it.e_tag == version.e_tag))
    }

    /// Verifies that the backend returns the bytes that were written.
    async fn verify_by_reading_back(&self) -> Result<VerifiedWrite> {
        let reason = match self.compare_stored().await? {
            Some(StoredObjectComparison::Identical) => return Ok(VerifiedWrite(())),
            Some(StoredObjectComparison::Different) => {
                "the data that was read back differs from the data that was written"
            }
            None => "the object was not found after it was written",
        };
        Err(write_not_applied_error(WRITE_OPERATION, self.key, reason))
    }

    /// Attempts one conditional write. Returns `None` if the backend acknowledged the write, which
    /// then still needs to be read back.
    async fn put_conditional_once(&self, mode: &PutMode) -> Result<Option<VerifiedWrite>> {
        let options = PutOptions::from(mode.clone());
        let payload = PutPayload::from(self.bytes.clone());
        let put = self.store.put_opts(self.key, payload, options);
        let Err(error) = with_timeout(self.retry_policy, WRITE_OPERATION, self.key, put).await
        else {
            return Ok(None);
        };

        let already_exists = error.store_fault() == Some(StoreFault::Exists);
        if !already_exists && error.is_permanent() {
            return Err(error);
        }

        match self.compare_stored_once().await {
            Ok(Some(StoredObjectComparison::Identical)) => Ok(Some(VerifiedWrite(()))),
            Ok(Some(StoredObjectComparison::Different)) if already_exists => {
                Err(Error::AlreadyExists { key: self.key.to_string() })
            }
            // The version that was to be replaced has been deleted.
            Ok(None) if already_exists && matches!(mode, PutMode::Update(_)) => {
                Err(Error::AlreadyExists { key: self.key.to_string() })
            }
            // The object reportedly exists but is not found: a concurrent request is in progress.
            Ok(None) if already_exists => Err(conflict_error(self.key)),
            Err(read_error) if already_exists && read_error.is_permanent() => {
                Err(Error::AlreadyExists { key: self.key.to_string() })
            }
            Err(read_error) if already_exists => Err(read_error),
            _ => Err(error),
        }
    }

    /// Compares the stored object with `self.bytes`. Returns `None` if the object does not exist.
    async fn compare_stored(&self) -> Result<Option<StoredObjectComparison>> {
        with_retries(self.retry_policy, || self.compare_stored_once()).await
    }

    async fn compare_stored_once(&self) -> Result<Option<StoredObjectComparison>> {
        let max_bytes = self.bytes.len() as u64;
        match read_object_once(self.store, self.key, max_bytes, self.retry_policy).await {
            Ok((stored, _)) if stored == *self.bytes => Ok(Some(StoredObjectComparison::Identical)),
            // `Damaged` means that the stored object is larger than `self.bytes`.
            Ok(_) | Err(Error::Damaged { .. }) => Ok(Some(StoredObjectComparison::Different)),
            Err(error) if error.store_fault() == Some(StoreFault::Missing) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Returns the error for a backend that acknowledged an operation but did not apply it.
pub(crate) fn write_not_applied_error(
    operation: &'static str,
    key: &Path,
    reason: &'static str,
) -> Error {
    let error = Error::from_store_error(
        operation,
        key,
        object_store::Error::Generic { store: "etcdr", source: reason.into() },
    );
    error.with_store_fault(StoreFault::NotAsWritten)
}

/// Returns a retryable error that is classified as [`StoreFault::Conflict`].
pub(crate) fn conflict_error(key: &Path) -> Error {
    let source = "<Code>OperationAborted</Code>".into();
    Error::from_store_error(
        WRITE_OPERATION,
        key,
        object_store::Error::Generic { store: "etcdr", source },
    )
}

// Limits on a listing, so that a backend whose listing never ends cannot block etcdr forever.

/// The maximum number of entries in a listing. A cluster may have 200,000 snapshots with about ten
/// objects each.
const MAX_LISTING_ENTRIES: u64 = 5_000_000;
/// The number of segments that count as one entry. A year has 31 million at one per second.
const SEGMENTS_PER_ENTRY: u64 = 20;
/// The time that each listed segment adds to [`LISTING_TIMEOUT`]: a second for each page.
const LISTING_TIME_PER_SEGMENT: Duration = Duration::from_millis(1);
/// The maximum duration of a listing.
const LISTING_TIMEOUT: Duration = Duration::from_secs(1800);
/// The maximum number of times that a key may be repeated. Some backends repeat the last key of a
/// page.
const MAX_KEY_REPEATS: u32 = 2;

/// The reason why a listing is considered endless.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum EndlessListingError {
    #[error(
        "stopped listing objects after {entries} results because the storage backend repeatedly \
         returned the same key ({key})"
    )]
    RepeatedKey { key: Path, entries: u64 },
    #[error("the listing exceeded the limit of {MAX_LISTING_ENTRIES} objects")]
    TooManyEntries,
    #[error("listing the repository did not finish within {} minutes ({entries} objects listed)",
        LISTING_TIMEOUT.as_secs() / 60)]
    TimedOut { entries: u64 },
}

/// Detects a listing that loops or exceeds its limits.
///
/// The guard remembers one key, and replaces it each time the number of entries doubles. A listing
/// that loops eventually returns the remembered key repeatedly, however long the loop is.
#[derive(Debug)]
pub(crate) struct EndlessListingDetector {
    deadline: Instant,
    entry_count: u64,
    /// The number of entries that are segments of the change archive, or votes for them.
    segment_count: u64,
    checkpoint_key: Path,
    /// The entry count at which `checkpoint_key` is next replaced.
    next_checkpoint: u64,
    /// The number of times that `checkpoint_key` has been listed again.
    checkpoint_key_repeats: u32,
}

impl Default for EndlessListingDetector {
    fn default() -> Self {
        Self {
            deadline: Instant::now() + LISTING_TIMEOUT,
            entry_count: 0,
            segment_count: 0,
            checkpoint_key: Path::default(),
            next_checkpoint: 1,
            checkpoint_key_repeats: 0,
        }
    }
}

impl EndlessListingDetector {
    /// Counts one entry, and returns an error if the listing must be stopped.
    pub(super) fn check_entry(&mut self, key: &Path) -> Result<(), EndlessListingError> {
        self.entry_count = self.entry_count.saturating_add(1);
        if layout::parse_stream_segment(key).is_some() || layout::parse_vote(key).is_some() {
            self.segment_count += 1;
            self.deadline += LISTING_TIME_PER_SEGMENT;
        }
        if *key == self.checkpoint_key {
            self.checkpoint_key_repeats = self.checkpoint_key_repeats.saturating_add(1);
        }
        if self.entry_count >= self.next_checkpoint {
            self.checkpoint_key = key.clone();
            self.next_checkpoint = self.next_checkpoint.saturating_mul(2);
            self.checkpoint_key_repeats = 0;
        }

        let entries = self.entry_count;
        let weighted = entries - self.segment_count + self.segment_count / SEGMENTS_PER_ENTRY;
        if self.checkpoint_key_repeats > MAX_KEY_REPEATS {
            Err(EndlessListingError::RepeatedKey { key: key.clone(), entries })
        } else if weighted > MAX_LISTING_ENTRIES {
            Err(EndlessListingError::TooManyEntries)
        } else if Instant::now() > self.deadline {
            Err(EndlessListingError::TimedOut { entries })
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(n: u64) -> Path {
        Path::from(format!("default/manifests/{n}.json"))
    }

    /// Lists `keys`, and returns the position and reason at which the guard stops the listing.
    fn first_rejection(keys: impl Iterator<Item = u64>) -> Option<(u64, EndlessListingError)> {
        let mut guard = EndlessListingDetector::default();
        let mut keys = keys.map(key).zip(1..);
        keys.find_map(|(key, position)| Some((position, guard.check_entry(&key).err()?)))
    }

    #[test]
    fn loop_is_detected_for_any_start_and_length() {
        for (lead_in, loop_length) in [(0, 1), (0, 1000), (5000, 1000), (1, 3), (777, 12_345)] {
            let keys = (0..lead_in).chain((lead_in..lead_in + loop_length).cycle());
            let (position, reason) = first_rejection(keys).unwrap();
            assert!(matches!(reason, EndlessListingError::RepeatedKey { .. }), "{reason}");
            assert!(
                position < 8 * (lead_in + loop_length) + 16,
                "{lead_in} {loop_length}: {position}"
            );
        }
    }

    #[test]
    #[ignore = "extended: slow"]
    fn endless_listing_is_stopped_and_finite_listing_is_accepted() {
        let (position, reason) = first_rejection(0..).unwrap();
        assert_eq!(position, MAX_LISTING_ENTRIES + 1, "{reason}");
        assert_eq!(first_rejection(0..200_000), None);

        // The last key of each page is repeated.
        let pages =
            (0..200_000).flat_map(|n| std::iter::repeat_n(n, 1 + usize::from(n % 1000 == 0)));
        assert_eq!(first_rejection(pages), None);
    }

    #[test]
    fn listing_of_a_year_of_segments_is_accepted_and_an_endless_one_is_not() {
        let segment = Path::from("default/deltas/live/x/00000000000000000001.seg.zst");
        for (count, is_accepted) in [(366 * 86_400, true), (101_000_000, false)] {
            let (entry_count, segment_count) = (count, count);
            let mut guard = EndlessListingDetector { entry_count, segment_count, ..<_>::default() };
            assert_eq!(guard.check_entry(&segment).is_ok(), is_accepted, "{count}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_listing_times_out() {
        let mut guard = EndlessListingDetector::default();
        for n in 0.. {
            tokio::time::advance(Duration::from_secs(100)).await;
            if let Err(reason) = guard.check_entry(&key(n)) {
                assert!(reason.to_string().contains("30 min"), "{reason}");
                assert_eq!(n, 18);
                return;
            }
        }
    }
}
