//! Reads what decisions need.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_repository::{
    Error as RepositoryError, Identities, ListedSegment, Listing, OpenSegment, Repository,
    StoreFault,
};
use etcdr_schemas::ClusterName;
use futures_util::{StreamExt as _, stream};
use tokio::sync::Mutex;

use super::{Content, KnownCluster, Object, Read, Unread, bodies};

/// Objects that are read at once.
const AT_ONCE: usize = 16;

/// How often the listings are made anew while agents pack what they show.
const MOST_OUTDATED: usize = 10;

/// Reads a cluster of a repository.
pub(crate) struct Reader<'a> {
    pub(crate) repository: &'a Repository,
    pub(crate) cluster: &'a ClusterName,
    /// Keys that open snapshots and segments.
    pub(crate) identities: &'a Identities,
    /// The segment that was opened last: its times are wanted, and often its rows, too.
    opened: Mutex<Option<(String, Arc<OpenSegment>)>>,
}

impl<'a> Reader<'a> {
    pub(crate) fn new(
        repository: &'a Repository,
        cluster: &'a ClusterName,
        identities: &'a Identities,
    ) -> Self {
        Self { repository, cluster, identities, opened: Mutex::default() }
    }

    /// What is known before anything was read.
    pub(crate) fn nothing(&self, now: DateTime<Utc>) -> KnownCluster {
        let (name, id) = (self.cluster.clone(), self.repository.id().to_owned());
        KnownCluster::new(name, id, now, !self.identities.is_empty())
    }

    /// Asks until there is an answer, and reads what it lacks each time.
    ///
    /// # Errors
    /// When the store does not answer, or what it lists vanishes again and again.
    pub(crate) async fn decide<T>(
        &self,
        known: &mut KnownCluster,
        decide: impl Fn(&KnownCluster) -> Result<T, Unread>,
    ) -> Result<T, RepositoryError> {
        let mut outdated = 0;
        loop {
            let wanted = match decide(known) {
                Ok(answer) => return Ok(answer),
                Err(unread) => unread.into_objects(),
            };
            match self.read(known, wanted).await {
                // An agent has packed what was listed, or a prune has deleted it.
                Err(error)
                    if error.store_fault() == Some(StoreFault::Missing)
                        && outdated < MOST_OUTDATED =>
                {
                    outdated += 1;
                    known.forget_listings();
                }
                read => read?,
            }
        }
    }

    async fn read(
        &self,
        known: &mut KnownCluster,
        wanted: Vec<Object>,
    ) -> Result<(), RepositoryError> {
        let listing = known.snapshots().ok().cloned().unwrap_or_default();
        let now = known.now;
        let reads = wanted.into_iter().map(|object| self.content(object, &listing, now));
        let mut reads = stream::iter(reads).buffered(AT_ONCE);
        while let Some(content) = reads.next().await {
            known.add(content?);
        }
        Ok(())
    }

    async fn content(
        &self,
        object: Object,
        listing: &Listing,
        now: DateTime<Utc>,
    ) -> Result<Content, RepositoryError> {
        let (repository, cluster) = (self.repository, self.cluster);
        Ok(match object {
            Object::Snapshots => Content::Snapshots(Arc::new(repository.list(cluster).await?)),
            Object::Histories => Content::Histories(repository.histories(cluster).await?),
            Object::Ledger => Content::Ledger(repository.ledger(cluster).await?),
            Object::Segments(id) => Content::Segments(id, repository.segments(cluster, id).await?),
            Object::Record(id) => {
                let record = match repository.history(cluster, id).await {
                    // Its segments say what it said.
                    Err(error) if error.store_fault() == Some(StoreFault::Missing) => {
                        Err(Arc::new(error))
                    }
                    record => of_object(record)?,
                };
                Content::Record(id, record)
            }
            Object::Manifest(id) => {
                let manifest = repository.manifest(cluster, &id).await;
                Content::Manifest(id, Box::new(of_object(manifest)?))
            }
            Object::Named(name) => {
                let found = repository.resolve_in(cluster, listing, &name, now).await;
                Content::Named(name.to_string(), of_object(found)?.map(|found| found.id))
            }
            Object::Head(one) => {
                let head = repository.segment_head(&one).await;
                Content::Head(one.key().to_owned(), Box::new(of_object(head)?))
            }
            Object::Times(one) => {
                let key = one.key().to_owned();
                let read = async { bodies::times(key.clone(), self.open(&one).await?).await };
                Content::Times(key.clone(), of_object(read.await)?)
            }
            Object::LastRows(one, up_to) => {
                let key = one.key().to_owned();
                let read =
                    async { bodies::last_rows(key.clone(), self.open(&one).await?, up_to).await };
                Content::LastRows((key.clone(), up_to), of_object(read.await)?)
            }
            Object::SharedRows { snapshot, image, compacted, rows } => {
                let places = rows.iter().map(|(at, _)| *at).collect();
                let read = async {
                    let opened = repository.open_image(&image, self.identities).await?.random();
                    bodies::share(image.key.clone(), opened, rows, compacted).await
                };
                Content::SharedRows((snapshot, places), of_object(read.await)?)
            }
        })
    }

    async fn open(&self, one: &ListedSegment) -> Result<Arc<OpenSegment>, RepositoryError> {
        let mut last = self.opened.lock().await;
        if let Some((_, opened)) = last.as_ref().filter(|(key, _)| key == one.key()) {
            return Ok(Arc::clone(opened));
        }
        let (_, opened) = self.repository.open_segment(one, self.identities).await?;
        let opened = Arc::new(opened);
        *last = Some((one.key().to_owned(), Arc::clone(&opened)));
        Ok(opened)
    }
}

/// A store that does not answer says nothing of an object; other errors do.
fn of_object<T>(read: Result<T, RepositoryError>) -> Result<Read<T>, RepositoryError> {
    match read {
        Err(error) if error.store_fault().is_some() => Err(error),
        read => Ok(read.map_err(Arc::new)),
    }
}
