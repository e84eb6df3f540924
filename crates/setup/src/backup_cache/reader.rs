//! Reads the repository objects that a decision requests.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_repository::{
    Error as RepositoryError, Identities, ListedSegment, Listing, OpenSegment, Repository,
    StoreFault, Work,
};
use etcdr_schemas::stream::{SegmentKind, TimelineId};
use etcdr_schemas::{ClusterName, Revision};
use futures_util::StreamExt as _;
use tokio::sync::Mutex;

use super::{
    CachedRead, ClusterBackupCache, ObjectContent, ObjectRequest, SegmentQuery, UncachedObjects,
    bodies, is_unavailable,
};

/// The maximum number of concurrent reads if any of them opens a segment or a snapshot.
const MAX_CONCURRENT_BODY_READS: usize = 16;

/// The maximum number of times that the listings are refreshed because listed objects have been
/// merged or deleted.
const MAX_LISTING_REFRESHES: usize = 10;

/// Fills a [`ClusterBackupCache`] with objects from one cluster's part of a repository.
pub struct BackupCacheLoader<'a> {
    /// The objects that have been read.
    pub cache: ClusterBackupCache,
    /// The repository and the keys with which further objects are read.
    pub source: ObjectSource<'a>,
}

pub struct ObjectSource<'a> {
    pub repository: &'a Repository,
    pub cluster: &'a ClusterName,
    /// The decryption keys for snapshots and segments.
    identities: Identities,
    /// Whether an unavailable snapshot is cached as unusable, instead of ending the decision. Only
    /// a caller that reports the skipped snapshots may set this.
    pub skips_unavailable_snapshots: bool,
    /// The most recently opened segment and its object key. A read of a segment's times is often
    /// followed by a read of its records.
    last_opened_segment: Mutex<Option<(String, Arc<OpenSegment>)>>,
}

impl<'a> BackupCacheLoader<'a> {
    /// Starts with an empty cache and no decryption key.
    pub fn new(repository: &'a Repository, cluster: &'a ClusterName, now: DateTime<Utc>) -> Self {
        let (identities, last_opened_segment) = Default::default();
        Self {
            cache: ClusterBackupCache::new(cluster.clone(), repository.id().to_owned(), now, false),
            source: ObjectSource {
                repository,
                cluster,
                identities,
                skips_unavailable_snapshots: false,
                last_opened_segment,
            },
        }
    }

    /// Lets the decisions read the bodies of segments and snapshots.
    pub fn with_keys(mut self, identities: &Identities) -> Self {
        self.cache.has_decryption_key = !identities.is_empty();
        self.source.identities = identities.clone();
        self
    }

    /// Uses a listing that the caller already has.
    pub fn with_listing(mut self, snapshots: &Listing) -> Self {
        self.cache.add(ObjectContent::SnapshotListing(Arc::new(snapshots.clone())));
        self
    }

    /// Evaluates a decision that needs neither a decryption key nor the current time.
    ///
    /// # Errors
    /// Returns the errors of [`BackupCacheLoader::load_until_decided`].
    pub async fn decide<T>(
        repository: &Repository,
        cluster: &ClusterName,
        decide: impl Fn(&ClusterBackupCache) -> Result<T, UncachedObjects>,
    ) -> Result<T, RepositoryError> {
        let mut loader = BackupCacheLoader::new(repository, cluster, DateTime::<Utc>::MIN_UTC);
        loader.load_until_decided(decide).await
    }

    /// Calls `decide` repeatedly, reading the objects that it requests, until it returns a result.
    ///
    /// # Errors
    /// Fails if the storage backend is unreachable, or if listed objects keep disappearing.
    pub async fn load_until_decided<T>(
        &mut self,
        decide: impl Fn(&ClusterBackupCache) -> Result<T, UncachedObjects>,
    ) -> Result<T, RepositoryError> {
        let Self { cache, source } = self;
        let mut refreshes = 0;
        loop {
            let objects = match decide(cache) {
                Ok(decision) => return Ok(decision),
                Err(unread) => unread.into_requests(),
            };

            match Box::pin(source.read_into_cache(cache, objects)).await {
                // An agent has merged a listed segment, or a prune has deleted a listed object.
                Err(error) if is_missing(&error) && refreshes < MAX_LISTING_REFRESHES => {
                    refreshes += 1;
                    cache.forget_listings();
                }
                result => result?,
            }
        }
    }
}

impl ObjectSource<'_> {
    /// Reads `objects` concurrently and adds them to `cache`.
    async fn read_into_cache(
        &self,
        cache: &mut ClusterBackupCache,
        objects: Vec<ObjectRequest>,
    ) -> Result<(), RepositoryError> {
        let listing = cache.snapshots().ok().cloned().unwrap_or_default();
        let now = cache.now;

        let mut overlap = self.repository.overlap(Work::Request);
        if objects.iter().any(|object| object.identity().is_none()) {
            overlap = overlap.at_most(MAX_CONCURRENT_BODY_READS);
        }
        let max_reads = overlap.max_jobs();

        // These make concurrent requests of their own, so other reads leave room for them.
        let own_requests = |object: &ObjectRequest| match object {
            ObjectRequest::SnapshotIdForName(_) | ObjectRequest::DeletionLog => max_reads,
            ObjectRequest::TimelineListing | ObjectRequest::MvccRecordsInSnapshot { .. } => 2,
            _ => 0,
        };
        let reserved: usize = objects.iter().map(own_requests).sum();

        let reads = objects.into_iter().map(|object| self.read_object(object, &listing, now));
        let mut reads = overlap.at_most(max_reads.saturating_sub(reserved)).run(reads);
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

        Ok(match object {
            ObjectRequest::SnapshotListing => {
                ObjectContent::SnapshotListing(Arc::new(repository.list(cluster).await?))
            }
            ObjectRequest::TimelineListing => {
                ObjectContent::TimelineListing(repository.timelines(cluster).await?)
            }
            ObjectRequest::DeletionLog => {
                ObjectContent::DeletionLog(repository.ledger(cluster).await?)
            }
            ObjectRequest::AcceptedLosses => {
                ObjectContent::AcceptedLosses(Box::pin(repository.accepted_losses(cluster)).await)
            }
            ObjectRequest::SegmentListing(query) => {
                let SegmentQuery { timeline, kind, starts, limit } = query.clone();
                let listed = repository.list_segments(cluster, timeline, kind, starts, limit);
                ObjectContent::SegmentListing(query, listed.await?)
            }
            ObjectRequest::MergedSegment(start) => self.find_merged_segment(start).await?,
            ObjectRequest::TimelineRecord(id) => {
                let record = match repository.timeline(cluster, id).await {
                    // A missing record is not fatal, because the segments contain the same
                    // information.
                    Err(error) if is_missing(&error) => Err(Arc::new(error)),
                    record => keep_unavailable(record)?,
                };
                ObjectContent::TimelineRecord(id, record)
            }
            ObjectRequest::Manifest(id) => {
                let manifest = repository.listed_manifest(cluster, listing, &id).await;
                ObjectContent::Manifest(id, Box::new(self.keep_snapshot_error(manifest)?))
            }
            ObjectRequest::SnapshotIdForName(name) => {
                let resolved = repository.resolve_in(cluster, listing, &name, now).await;
                let id = propagate_storage_error(resolved)?.map(|resolved| resolved.id);
                ObjectContent::SnapshotIdForName(name.to_string(), id)
            }
            ObjectRequest::SegmentHeader(segment) => self.read_segment_header(segment).await?,
            ObjectRequest::ReceiveTimes(segment) => {
                let key = segment.key().to_owned();
                let read = async {
                    let opened = self.open_segment(&segment).await?;
                    bodies::read_receive_times(key.clone(), opened).await
                };
                ObjectContent::ReceiveTimes(key.clone(), keep_unavailable(read.await)?)
            }
            ObjectRequest::LastMvccRecords(segment, up_to) => {
                let key = segment.key().to_owned();
                let read = async {
                    let opened = self.open_segment(&segment).await?;
                    bodies::read_last_mvcc_records(key.clone(), opened, up_to).await
                };
                let records = keep_unavailable(read.await)?;
                ObjectContent::LastMvccRecords((key, up_to), records)
            }
            ObjectRequest::MvccRecordsInSnapshot { snapshot, image, row_keys } => {
                let read = async {
                    let reader = repository.open_image(&image, &self.identities).await?.random();
                    let key = image.key.clone();
                    bodies::digest_snapshot_records(key, reader, row_keys.clone()).await
                };
                let digests = self.keep_snapshot_error(read.await)?;
                ObjectContent::MvccRecordsInSnapshot((snapshot, row_keys), digests)
            }
        })
    }

    fn keep_snapshot_error<T>(
        &self,
        result: Result<T, RepositoryError>,
    ) -> Result<CachedRead<T>, RepositoryError> {
        if self.skips_unavailable_snapshots {
            keep_unavailable(result)
        } else {
            propagate_storage_error(result)
        }
    }

    async fn find_merged_segment(
        &self,
        start @ (timeline, first): (TimelineId, Revision),
    ) -> Result<ObjectContent, RepositoryError> {
        let Self { repository, cluster, .. } = *self;
        let (kind, encrypted) = (SegmentKind::Pack, !repository.info().unencrypted);
        let found = repository.find_segment(cluster, timeline, kind, first, encrypted).await;
        Ok(ObjectContent::MergedSegment(start, keep_unavailable(found)?.unwrap_or_default()))
    }

    async fn read_segment_header(
        &self,
        segment: ListedSegment,
    ) -> Result<ObjectContent, RepositoryError> {
        match self.repository.prefetch_segment(&segment).await {
            // Nothing replaces a merged segment, so the listings remain valid without it.
            Err(error) if is_missing(&error) && segment.kind == SegmentKind::Pack => {
                Ok(ObjectContent::DeletedSegment(segment))
            }
            Ok((header, Some(whole))) => {
                Ok(ObjectContent::PrefetchedSegment(whole, Box::new(header)))
            }
            read => {
                let header = Box::new(keep_unavailable(read.map(|(header, _)| header))?);
                Ok(ObjectContent::SegmentHeader(segment.key().to_owned(), header))
            }
        }
    }

    /// Opens a segment, reusing the most recently opened one if it is the same.
    async fn open_segment(
        &self,
        segment: &ListedSegment,
    ) -> Result<Arc<OpenSegment>, RepositoryError> {
        let cached = self.last_opened_segment.lock().await.clone();
        if let Some((_, opened)) = cached.filter(|(key, _)| key == segment.key()) {
            return Ok(opened);
        }

        let (_, opened) = self.repository.open_segment(segment, &self.identities).await?;
        let opened = Arc::new(opened);
        *self.last_opened_segment.lock().await =
            Some((segment.key().to_owned(), Arc::clone(&opened)));
        Ok(opened)
    }
}

fn is_missing(error: &RepositoryError) -> bool {
    error.store_fault() == Some(StoreFault::Missing)
}

/// Like [`propagate_storage_error`], for an object of the change archive. One that is unavailable
/// must affect only the decisions that need it.
fn keep_unavailable<T>(
    result: Result<T, RepositoryError>,
) -> Result<CachedRead<T>, RepositoryError> {
    match result {
        Err(error) if is_unavailable(&error) => Ok(Err(Arc::new(error))),
        result => propagate_storage_error(result),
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
