//! Finds recovery points in a repository.

use chrono::{DateTime, Utc};
use etcdr_repository::{Identities, Repository};
use etcdr_schemas::stream::HistoryId;
use etcdr_schemas::{ClusterId, ClusterName, Revision};

use super::revision_times::{complete_until, newest_head};
use super::timelines::Timeline;
use super::{Decision, search, split_pending_reads, staleness};
use crate::Error;
use crate::setup::trust::known::{CacheLoader, ClusterCache};
use crate::setup::trust::memory::Memory;
use crate::setup::trust::memory::changes::compare_with_local_state;

pub use super::recovery_point::{FoundMoment, LastChange, MomentName, NextChange};

/// Finds and rebuilds the recovery points of one cluster in a repository.
pub struct Finder<'a> {
    /// The repository to search.
    pub repository: &'a Repository,
    /// The cluster name under which the backups are stored.
    pub cluster: &'a ClusterName,
    /// The decryption keys for snapshots and segments.
    pub identities: &'a Identities,
    /// The current time.
    pub now: DateTime<Utc>,
    /// This host's local state, used to reject recovery points whose changes have disappeared.
    pub(crate) memory: Option<Memory>,
}

/// A cache of the objects that a finder has read, shared by consecutive queries.
pub(super) struct SearchSession<'a> {
    reader: CacheLoader<'a>,
    pub(crate) cache: ClusterCache,
    memory: Option<&'a Memory>,
}

impl<'a> Finder<'a> {
    /// Creates a finder that does not use local state.
    #[must_use]
    pub const fn new(
        repository: &'a Repository,
        cluster: &'a ClusterName,
        identities: &'a Identities,
        now: DateTime<Utc>,
    ) -> Self {
        Self { repository, cluster, identities, now, memory: None }
    }

    /// Makes the finder compare the repository with this host's local state, to detect deleted
    /// changes.
    #[must_use]
    pub fn with_memory(self, memory: Memory) -> Self {
        Self { memory: Some(memory), ..self }
    }

    /// Starts a search session with an empty cache.
    pub(super) fn start_search(&self) -> SearchSession<'_> {
        let reader = CacheLoader::new(self.repository, self.cluster, self.identities);
        SearchSession { cache: reader.empty_cache(self.now), reader, memory: self.memory.as_ref() }
    }

    /// Evaluates `decide` in a new session, reading the objects that it needs.
    async fn decide<T>(&self, decide: impl Fn(&ClusterCache) -> Decision<T>) -> Result<T, Error> {
        let mut search = self.start_search();
        let result = search.decide(decide).await;
        drop(search);
        result.map_err(Error::unwrap_shared)
    }

    /// Finds a recovery point in the newest timeline that can contain it. Returns `None` if nothing
    /// is archived.
    ///
    /// Without `cluster_id`, the timelines of all etcd cluster IDs are searched, because a restore
    /// can change the ID.
    ///
    /// # Errors
    /// Returns [`Error::NotCovered`] with the nearest revisions if the point is not archived, or
    /// [`Error::Gone`] if it was archived earlier. Also returns repository errors, for example if
    /// two clusters share one name and `cluster_id` is needed to choose between them.
    pub async fn find(
        &self,
        name: MomentName,
        cluster_id: Option<ClusterId>,
    ) -> Result<Option<FoundMoment>, Error> {
        let mut search = self.start_search();
        let result = search.find(name, cluster_id).await;
        drop(search);
        result.map_err(Error::unwrap_shared)
    }

    /// Finds a recovery point in the given timeline.
    ///
    /// # Errors
    /// See [`Finder::find`].
    pub async fn find_in_timeline(
        &self,
        history: HistoryId,
        name: MomentName,
    ) -> Result<FoundMoment, Error> {
        self.decide(|cache| search::find_by_timeline_id(cache, history, name)).await
    }

    /// Returns the last change of the newest timeline, or `None` if nothing is archived.
    ///
    /// # Errors
    /// Fails if the storage backend is unavailable.
    pub async fn last_change(&self) -> Result<Option<LastChange>, Error> {
        let find_last = |cache: &ClusterCache| -> Decision<_> {
            match Timeline::load_all(cache, None)?.last() {
                Some(timeline) => staleness::last_change(cache, timeline.id),
                None => Ok(None),
            }
        };
        self.decide(find_last).await
    }

    /// Like [`Finder::last_change`], but `at` is the time up to which the archive is known to be
    /// complete.
    ///
    /// # Errors
    /// Fails if the storage backend is unavailable.
    pub async fn archived_until(&self) -> Result<Option<LastChange>, Error> {
        let find_last = |cache: &ClusterCache| -> Decision<_> {
            let timelines = Timeline::load_all(cache, None)?;
            let Some(history) = timelines.last().map(|timeline| timeline.id) else {
                return Ok(None);
            };

            let listed = cache.segments(history)?;
            let any_revision = MomentName::Revision(Revision(0));
            let Some(head) = newest_head(cache, listed, any_revision)? else { return Ok(None) };
            let at = complete_until(cache, listed, head)?;
            Ok(Some(LastChange { cluster_id: history.cluster_id, revision: head.last, at }))
        };
        self.decide(find_last).await
    }

    /// Returns the last change of the given timeline.
    pub(crate) async fn last_change_in(
        &self,
        history: HistoryId,
    ) -> Result<Option<LastChange>, Error> {
        self.decide(|cache| staleness::last_change(cache, history)).await
    }

    /// Returns all timelines, oldest first.
    pub(crate) async fn timelines(&self) -> Result<Vec<Timeline>, Error> {
        self.decide(|cache| Ok(Timeline::load_all(cache, None)?)).await
    }
}

impl SearchSession<'_> {
    async fn decide<T>(
        &mut self,
        decide: impl Fn(&ClusterCache) -> Decision<T>,
    ) -> Result<T, Error> {
        self.reader.decide(&mut self.cache, |cache| split_pending_reads(decide(cache))).await?
    }

    /// Finds a recovery point like [`Finder::find`], and records the existing changes in the local
    /// state.
    pub(crate) async fn find(
        &mut self,
        name: MomentName,
        cluster_id: Option<ClusterId>,
    ) -> Result<Option<FoundMoment>, Error> {
        let seen = self.memory.map(|memory| memory.read_seen_archive(self.cache.now));
        let result =
            self.decide(|cache| search::find(cache, seen.as_ref(), name, cluster_id)).await;

        if let (Some(memory), Some(seen)) = (self.memory, &seen)
            && let Ok(comparison) = compare_with_local_state(&self.cache, seen)
        {
            memory.record_comparison(seen, &comparison);
        }
        result
    }
}
