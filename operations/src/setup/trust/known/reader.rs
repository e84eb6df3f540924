//! Reads the repository objects that a decision requests.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_repository::{
    Error as RepositoryError, Identities, ListedSegment, Listing, OpenSegment, Repository,
    StoreFault,
};
use etcdr_schemas::ClusterName;
use futures_util::{StreamExt as _, stream};
use tokio::sync::Mutex;

use super::{
    CachedRead, ClusterBackupCache, ObjectContent, ObjectRequest, UncachedObjects, bodies,
};

/// The maximum number of objects to read concurrently.
const MAX_CONCURRENT_READS: usize = 16;

/// The maximum number of times that the listings are refreshed because listed objects have been
/// merged or deleted.
const MAX_LISTING_REFRESHES: usize = 10;

/// Fills a [`ClusterBackupCache`] with objects from one cluster's part of a repository.
pub(crate) struct BackupCacheLoader<'a> {
    pub(crate) repository: &'a Repository,
    pub(crate) cluster: &'a ClusterName,
    /// The decryption keys for snapshots and segments.
    pub(crate) identities: &'a Identities,
    /// The most recently opened segment and its object key. A read of a segment's times is often
    /// followed by a read of its records.
    last_opened_segment: Mutex<Option<(String, Arc<OpenSegment>)>>,
}

impl<'a> BackupCacheLoader<'a> {
    pub(crate) fn new(
        repository: &'a Repository,
        cluster: &'a ClusterName,
        identities: &'a Identities,
    ) -> Self {
        Self { repository, cluster, identities, last_opened_segment: Mutex::default() }
    }

    /// Creates an empty cache for this reader's cluster.
    pub(crate) fn empty_cache(&self, now: DateTime<Utc>) -> ClusterBackupCache {
        let repository_id = self.repository.id().to_owned();
        ClusterBackupCache::new(
            self.cluster.clone(),
            repository_id,
            now,
            !self.identities.is_empty(),
        )
    }

    /// Calls `decide` repeatedly, reading the objects that it requests, until it returns a result.
    ///
    /// # Errors
    /// Fails if the storage backend is unreachable, or if listed objects keep disappearing.
    pub(crate) async fn load_until_decided<T>(
        &self,
        cache: &mut ClusterBackupCache,
        decide: impl Fn(&ClusterBackupCache) -> Result<T, UncachedObjects>,
    ) -> Result<T, RepositoryError> {
        let mut refreshes = 0;
        loop {
            let objects = match decide(cache) {
                Ok(decision) => return Ok(decision),
                Err(unread) => unread.into_requests(),
            };

            match self.read_into_cache(cache, objects).await {
                // An agent has merged a listed segment, or a prune has deleted a listed object.
                Err(error)
                    if error.store_fault() == Some(StoreFault::Missing)
                        && refreshes < MAX_LISTING_REFRESHES =>
                {
                    refreshes += 1;
                    cache.forget_listings();
                }
                result => result?,
            }
        }
    }

    /// Reads `objects` concurrently and adds them to `cache`.
    async fn read_into_cache(
        &self,
        cache: &mut ClusterBackupCache,
        objects: Vec<ObjectRequest>,
    ) -> Result<(), RepositoryError> {
        let listing = cache.snapshots().ok().cloned().unwrap_or_default();
        let now = cache.now;

        let reads = objects.into_iter().map(|object| self.read_object(object, &listing, now));
        let mut reads = stream::iter(reads).buffered(MAX_CONCURRENT_READS);
        while let Some(content) = reads.next().await {
            cache.add(content?);
        }
        Ok(())
    }

    /// Reads one object. Only storage failures are returned as errors; other failures become part
    /// of the content.
    async fn read_object(
        &self,
        object: ObjectRequest,
        listing: &Listing,
        now: DateTime<Utc>,
    ) -> Result<ObjectContent, RepositoryError> {
        let Self { repository, cluster, .. } = *self;
        let is_missing = |error: &RepositoryError| error.store_fault() == Some(StoreFault::Missing);

        Ok(match object {
            ObjectRequest::SnapshotListing => {
                ObjectContent::SnapshotListing(Arc::new(repository.list(cluster).await?))
            }
            ObjectRequest::TimelineListing => {
                ObjectContent::TimelineListing(repository.histories(cluster).await?)
            }
            ObjectRequest::DeletionLog => {
                ObjectContent::DeletionLog(repository.ledger(cluster).await?)
            }
            ObjectRequest::SegmentListing(id) => {
                ObjectContent::SegmentListing(id, repository.segments(cluster, id).await?)
            }
            ObjectRequest::TimelineRecord(id) => {
                let record = match repository.history(cluster, id).await {
                    // A missing record is not fatal, because the segments contain the same
                    // information.
                    Err(error) if is_missing(&error) => Err(Arc::new(error)),
                    record => propagate_storage_error(record)?,
                };
                ObjectContent::TimelineRecord(id, record)
            }
            ObjectRequest::Manifest(id) => {
                let manifest = repository.manifest(cluster, &id).await;
                ObjectContent::Manifest(id, Box::new(propagate_storage_error(manifest)?))
            }
            ObjectRequest::SnapshotIdForName(name) => {
                let resolved = repository.resolve_in(cluster, listing, &name, now).await;
                let id = propagate_storage_error(resolved)?.map(|resolved| resolved.id);
                ObjectContent::SnapshotIdForName(name.to_string(), id)
            }
            ObjectRequest::SegmentHeader(segment) => {
                let head = propagate_storage_error(repository.segment_head(&segment).await)?;
                ObjectContent::SegmentHeader(segment.key().to_owned(), Box::new(head))
            }
            ObjectRequest::ReceiveTimes(segment) => {
                let key = segment.key().to_owned();
                let read = async {
                    let opened = self.open_segment(&segment).await?;
                    bodies::read_receive_times(key.clone(), opened).await
                };
                ObjectContent::ReceiveTimes(key.clone(), propagate_storage_error(read.await)?)
            }
            ObjectRequest::LastMvccRecords(segment, up_to) => {
                let key = segment.key().to_owned();
                let read = async {
                    let opened = self.open_segment(&segment).await?;
                    bodies::read_last_mvcc_records(key.clone(), opened, up_to).await
                };
                let records = propagate_storage_error(read.await)?;
                ObjectContent::LastMvccRecords((key, up_to), records)
            }
            ObjectRequest::MvccRecordsInSnapshot { snapshot, image, row_keys } => {
                let read = async {
                    let reader = repository.open_image(&image, self.identities).await?.random();
                    let key = image.key.clone();
                    bodies::digest_snapshot_records(key, reader, row_keys.clone()).await
                };
                let digests = propagate_storage_error(read.await)?;
                ObjectContent::MvccRecordsInSnapshot((snapshot, row_keys), digests)
            }
        })
    }

    /// Opens a segment, reusing the most recently opened one if it is the same.
    async fn open_segment(
        &self,
        segment: &ListedSegment,
    ) -> Result<Arc<OpenSegment>, RepositoryError> {
        let mut cached = self.last_opened_segment.lock().await;
        if let Some((_, opened)) = cached.as_ref().filter(|(key, _)| key == segment.key()) {
            return Ok(Arc::clone(opened));
        }

        let (_, opened) = self.repository.open_segment(segment, self.identities).await?;
        let opened = Arc::new(opened);
        *cached = Some((segment.key().to_owned(), Arc::clone(&opened)));
        Ok(opened)
    }
}

/// Returns a storage failure as the outer error, because it reveals nothing about the object. Any
/// other error describes the object, and is returned as a cacheable inner error.
fn propagate_storage_error<T>(
    result: Result<T, RepositoryError>,
) -> Result<CachedRead<T>, RepositoryError> {
    match result {
        Err(error) if error.store_fault().is_some() => Err(error),
        result => Ok(result.map_err(Arc::new)),
    }
}
