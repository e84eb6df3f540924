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

use super::{CachedRead, ClusterCache, ObjectContent, ObjectRequest, UnreadObjects, bodies};

/// The maximum number of objects to read concurrently.
const MAX_CONCURRENT_READS: usize = 16;

/// The maximum number of times that the listings are refreshed because listed objects have been
/// merged or deleted.
const MAX_LISTING_REFRESHES: usize = 10;

/// Fills a [`ClusterCache`] with objects from one cluster's part of a repository.
pub(crate) struct CacheLoader<'a> {
    pub(crate) repository: &'a Repository,
    pub(crate) cluster: &'a ClusterName,
    /// The decryption keys for snapshots and segments.
    pub(crate) identities: &'a Identities,
    /// The most recently opened segment and its object key. A read of a segment's times is often
    /// followed by a read of its records.
    last_segment: Mutex<Option<(String, Arc<OpenSegment>)>>,
}

impl<'a> CacheLoader<'a> {
    pub(crate) fn new(
        repository: &'a Repository,
        cluster: &'a ClusterName,
        identities: &'a Identities,
    ) -> Self {
        Self { repository, cluster, identities, last_segment: Mutex::default() }
    }

    /// Creates an empty cache for this reader's cluster.
    pub(crate) fn empty_cache(&self, now: DateTime<Utc>) -> ClusterCache {
        let repository_id = self.repository.id().to_owned();
        ClusterCache::new(self.cluster.clone(), repository_id, now, !self.identities.is_empty())
    }

    /// Calls `decide` repeatedly, reading the objects that it requests, until it returns a result.
    ///
    /// # Errors
    /// Fails if the storage backend is unreachable, or if listed objects keep disappearing.
    pub(crate) async fn decide<T>(
        &self,
        cache: &mut ClusterCache,
        decide: impl Fn(&ClusterCache) -> Result<T, UnreadObjects>,
    ) -> Result<T, RepositoryError> {
        let mut refreshes = 0;
        loop {
            let objects = match decide(cache) {
                Ok(decision) => return Ok(decision),
                Err(unread) => unread.into_objects(),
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
        cache: &mut ClusterCache,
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
        let repository = self.repository;
        let cluster = self.cluster;

        Ok(match object {
            ObjectRequest::Snapshots => {
                ObjectContent::Snapshots(Arc::new(repository.list(cluster).await?))
            }
            ObjectRequest::Histories => {
                ObjectContent::Histories(repository.histories(cluster).await?)
            }
            ObjectRequest::Ledger => ObjectContent::Ledger(repository.ledger(cluster).await?),
            ObjectRequest::Segments(id) => {
                ObjectContent::Segments(id, repository.segments(cluster, id).await?)
            }
            ObjectRequest::Record(id) => {
                let record = match repository.history(cluster, id).await {
                    // A missing record is not fatal, because the segments contain the same
                    // information.
                    Err(error) if error.store_fault() == Some(StoreFault::Missing) => {
                        Err(Arc::new(error))
                    }
                    record => propagate_storage_error(record)?,
                };
                ObjectContent::Record(id, record)
            }
            ObjectRequest::Manifest(id) => {
                let manifest = repository.manifest(cluster, &id).await;
                ObjectContent::Manifest(id, Box::new(propagate_storage_error(manifest)?))
            }
            ObjectRequest::Named(name) => {
                let resolved = repository.resolve_in(cluster, listing, &name, now).await;
                let id = propagate_storage_error(resolved)?.map(|resolved| resolved.id);
                ObjectContent::Named(name.to_string(), id)
            }
            ObjectRequest::Head(segment) => {
                let head = propagate_storage_error(repository.segment_head(&segment).await)?;
                ObjectContent::Head(segment.key().to_owned(), Box::new(head))
            }
            ObjectRequest::Times(segment) => {
                let key = segment.key().to_owned();
                let read = async {
                    bodies::read_times(key.clone(), self.open_segment(&segment).await?).await
                };
                ObjectContent::Times(key.clone(), propagate_storage_error(read.await)?)
            }
            ObjectRequest::LastRows(segment, up_to) => {
                let key = segment.key().to_owned();
                let read = async {
                    bodies::read_last_rows(key.clone(), self.open_segment(&segment).await?, up_to)
                        .await
                };
                ObjectContent::LastRows((key.clone(), up_to), propagate_storage_error(read.await)?)
            }
            ObjectRequest::SharedRows { snapshot, image, compacted, rows } => {
                let row_keys = rows.iter().map(|(row_key, _)| *row_key).collect();
                let read = async {
                    let image_reader =
                        repository.open_image(&image, self.identities).await?.random();
                    bodies::check_shared_rows(image.key.clone(), image_reader, rows, compacted)
                        .await
                };
                let shared_rows = propagate_storage_error(read.await)?;
                ObjectContent::SharedRows((snapshot, row_keys), shared_rows)
            }
        })
    }

    /// Opens a segment, reusing the most recently opened one if it is the same.
    async fn open_segment(
        &self,
        segment: &ListedSegment,
    ) -> Result<Arc<OpenSegment>, RepositoryError> {
        let mut cached = self.last_segment.lock().await;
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
