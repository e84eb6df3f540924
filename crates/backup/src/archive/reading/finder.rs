//! Finds recovery points in a repository.

use chrono::{DateTime, Utc};
use etcdr_repository::{Identities, Listing, Repository, SnapshotName};
use etcdr_schemas::stream::TimelineId;
use etcdr_schemas::{ClusterId, ClusterName, Revision, SnapshotId};
use etcdr_setup::backup_cache::{BackupCacheLoader, ClusterBackupCache};
use etcdr_setup::support::skipped::SkippedData;
use etcdr_setup::trust::memory::Memory;
use etcdr_setup::trust::memory::changes::compare_with_local_state;

use super::local_state::add_spools;
use super::skipped::seen_by_search;
use crate::Error;
use crate::archive::graph::base_snapshots::find_base_snapshot;
use crate::archive::graph::nearest::without_expired_points;
use crate::archive::graph::ranges::newest_range;
use crate::archive::graph::recovery_point::SearchScope;
pub use crate::archive::graph::recovery_point::{FoundPoint, LastChange, PointName};
use crate::archive::graph::seen::{Position, Seen};
use crate::archive::graph::skipped::{Choice, newest_readable_point, skipped_snapshots};
use crate::archive::graph::timeline_records::unreadable_timelines;
use crate::archive::graph::timelines::Timeline;
use crate::archive::graph::{CacheQueryResult, search, separate_cache_misses, staleness};

/// The outcome of a search that chooses data.
#[must_use]
pub struct Search<T> {
    /// The recovery point, or `None` if nothing usable is archived.
    pub(super) result: Result<Option<T>, Error>,
    pub(super) seen: Seen,
}

impl<T> Search<T> {
    /// Returns the result, and what it must be checked against. Other modules cannot obtain one
    /// without the other.
    pub fn into_parts(self) -> (Result<Option<T>, Error>, Seen) {
        (self.result, self.seen)
    }

    pub(crate) fn map<U>(self, convert: impl FnOnce(T) -> U) -> Search<U> {
        Search { result: self.result.map(|found| found.map(convert)), seen: self.seen }
    }
}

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
    pub(crate) local_state: Option<Memory>,
    /// Whether a rebuilt database comes with the summary that speeds up a restore for Kubernetes.
    pub(super) summarizes_records: bool,
}

impl<'a> Finder<'a> {
    /// Returns the same finder for another handle on the repository.
    pub(crate) fn with_repository<'r>(&'r self, repository: &'r Repository) -> Finder<'r> {
        Finder { repository, local_state: self.local_state.clone(), ..*self }
    }

    /// Returns the same finder for a database that is not restored for Kubernetes.
    pub fn without_summary(&self) -> Self {
        Self { local_state: self.local_state.clone(), summarizes_records: false, ..*self }
    }

    /// Creates a finder that does not use local state.
    #[must_use]
    pub const fn new(
        repository: &'a Repository,
        cluster: &'a ClusterName,
        identities: &'a Identities,
        now: DateTime<Utc>,
    ) -> Self {
        Self { repository, cluster, identities, now, local_state: None, summarizes_records: true }
    }

    /// Makes the finder compare the repository with this host's local state, to detect deleted
    /// changes.
    #[must_use]
    pub fn with_memory(self, memory: Memory) -> Self {
        Self { local_state: Some(memory), ..self }
    }

    pub(crate) fn start_search(&self) -> BackupCacheLoader<'a> {
        BackupCacheLoader::new(self.repository, self.cluster, self.now).with_keys(self.identities)
    }

    /// Evaluates `decide` in a new session, reading the objects that it needs.
    async fn run_cache_query<T>(
        &self,
        decide: impl Fn(&ClusterBackupCache) -> CacheQueryResult<T>,
    ) -> Result<T, Error> {
        let result = decide_with_newest_timelines(&mut self.start_search(), decide).await;
        result.map_err(Error::unwrap_shared_object_error)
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
        name: PointName,
        cluster_id: Option<ClusterId>,
    ) -> Result<Option<FoundPoint>, Error> {
        let scope = SearchScope::Cluster(cluster_id);
        let result = self.find_with(&mut self.start_search(), name, scope).await;
        result.map_err(Error::unwrap_shared_object_error)
    }

    /// Starts a search that skips unavailable snapshots. The caller must report them.
    pub(super) fn start_tolerant_search(&self) -> BackupCacheLoader<'a> {
        let mut loader = self.start_search();
        loader.source.skips_unavailable_snapshots = true;
        loader
    }

    /// Like [`Finder::find`], for a choice of data. It skips the objects that cannot be read, and
    /// returns those that may be newer.
    pub async fn find_in_scope(&self, name: PointName, scope: SearchScope) -> Search<FoundPoint> {
        let Search { result, seen } =
            self.choose_with(&mut self.start_tolerant_search(), name, scope).await;
        Search { result: result.map_err(Error::unwrap_shared_object_error), seen }
    }

    pub(super) async fn choose_with(
        &self,
        loader: &mut BackupCacheLoader<'_>,
        name: PointName,
        scope: SearchScope,
    ) -> Search<FoundPoint> {
        let result = self.find_with(loader, name, scope).await;
        let mut seen = match Box::pin(seen_by_search(loader, (name, scope), &result)).await {
            Ok(seen) => seen,
            Err(error) => return Search { result: result.and(Err(error)), seen: Seen::default() },
        };
        if let Some(chosen) = result.iter().flatten().map(Position::from).next().or(seen.readable) {
            self.add_spools(&mut seen, chosen);
        }
        Search { result, seen }
    }

    /// Adds the changes in this host's spool, if the finder uses the local state.
    pub(crate) fn add_spools(&self, seen: &mut Seen, chosen: Position) {
        if let Some(memory) = &self.local_state {
            add_spools(seen, memory, self.cluster, chosen);
        }
    }

    /// Adds the snapshots in `listing` that are newer than the one that `name` resolves to, or that
    /// are unusable and may be.
    pub async fn add_snapshots(
        &self,
        seen: &mut Seen,
        listing: &Listing,
        (name, chosen): (PointName, Option<SnapshotId>),
    ) -> Result<(), Error> {
        let add = |cache: &ClusterBackupCache| {
            let mut seen = seen.clone();
            seen.skipped.extend(skipped_snapshots(cache, &Choice::of_snapshot(name, chosen))?);
            match chosen {
                Some(id) => seen.with_snapshots(cache, &id.into()),
                None => Ok(seen),
            }
        };
        let mut loader = self.start_tolerant_search().with_listing(listing);
        *seen = Box::pin(loader.load_until_decided(add)).await?;
        Ok(())
    }

    /// Returns the pinned name of the newest point in time that needs no `skipped` segment.
    pub async fn newest_point_without(
        &self,
        cluster_id: Option<ClusterId>,
        skipped: &[SkippedData],
    ) -> Result<Option<SnapshotName>, Error> {
        let mut loader = self.start_tolerant_search();
        loader.cache.damaged_segments.extend(skipped.iter().map(|it| it.entry.name.clone()));
        let find = |cache: &_| newest_readable_point(cache, SearchScope::Cluster(cluster_id));
        let point = loader.load_until_decided(find).await?;
        Ok(point.map(|position| position.pinned_name()))
    }

    /// Finds a recovery point, and records the existing changes in the local state.
    pub(super) async fn find_with(
        &self,
        loader: &mut BackupCacheLoader<'_>,
        name: PointName,
        scope: SearchScope,
    ) -> Result<Option<FoundPoint>, Error> {
        let seen = self.local_state.as_ref().map(|memory| memory.read_seen_archive(self.now));
        let find = |cache: &_| {
            let result = search::find_recovery_point(cache, seen.as_ref(), name, scope);
            without_expired_points(cache, scope, result)
        };
        let result = decide_with_newest_timelines(loader, find).await;
        if let (Some(memory), Some(seen)) = (&self.local_state, &seen)
            && let Ok(comparison) = compare_with_local_state(&loader.cache, seen)
        {
            memory.record_archive_comparison(seen, &comparison);
        }
        result
    }

    /// Returns the pinned name of the change with this revision that was archived at `at`, or
    /// `None` if no timeline has such a change.
    ///
    /// # Errors
    /// Fails if the storage backend is unavailable.
    pub async fn pin_change(
        &self,
        cluster_id: Option<ClusterId>,
        revision: Revision,
        at: DateTime<Utc>,
    ) -> Result<Option<SnapshotName>, Error> {
        let find = |cache: &_| search::find_timeline_of_point(cache, cluster_id, (revision, at));
        let timeline = self.run_cache_query(find).await?;
        Ok(timeline.map(|timeline| SnapshotName::in_timeline(revision, timeline)))
    }

    /// Replaces a pinned name with the ID of its timeline's last snapshot at or before that
    /// revision. Returns the name unchanged if it has no timeline or there is no such snapshot.
    pub async fn snapshot_name(&self, name: &SnapshotName) -> Result<SnapshotName, Error> {
        let Some((timeline_id, revision)) = name.timeline().zip(name.revision()) else {
            return Ok(name.clone());
        };
        let find = |cache: &ClusterBackupCache| {
            let timelines = Timeline::load_all(cache, Some(timeline_id.cluster_id))?;
            let timeline = timelines.iter().find(|timeline| timeline.id == timeline_id);
            timeline.map_or(Ok(None), |timeline| find_base_snapshot(cache, timeline, revision))
        };
        let id = Box::pin(self.run_cache_query(find)).await?;
        Ok(id.map_or_else(|| name.clone(), |(id, _)| id.into()))
    }

    /// Finds a recovery point in the given timeline.
    ///
    /// # Errors
    /// See [`Finder::find`].
    pub async fn find_in_timeline(
        &self,
        timeline: TimelineId,
        name: PointName,
    ) -> Result<FoundPoint, Error> {
        self.run_cache_query(|cache| search::find_by_timeline_id(cache, timeline, name)).await
    }

    /// Returns the last change of the newest timeline, or `None` if nothing is archived.
    ///
    /// # Errors
    /// Fails if the storage backend is unavailable.
    pub async fn last_change(&self) -> Result<Option<LastChange>, Error> {
        Ok(self.last_change_and_timelines().await?.0)
    }

    /// Like [`Finder::last_change`], but also returns the IDs of all timelines, oldest first.
    pub async fn last_change_and_timelines(
        &self,
    ) -> Result<(Option<LastChange>, Vec<TimelineId>), Error> {
        let find_last = |cache: &ClusterBackupCache| -> CacheQueryResult<_> {
            let ids: Vec<_> = Timeline::load_all(cache, None)?.iter().map(|it| it.id).collect();
            let last = ids.last().map(|id| staleness::last_change_of_timeline(cache, *id));
            Ok((last.transpose()?.flatten(), ids))
        };
        self.run_cache_query(find_last).await
    }

    /// Returns the newest archived change that can be restored, judging by the manifests and the
    /// segment headers. `at` is the time up to which no further change was made. Changes after a
    /// gap, or without a base snapshot, do not count.
    ///
    /// # Errors
    /// Fails if the storage backend is unavailable.
    pub async fn archived_until(&self) -> Result<Option<LastChange>, Error> {
        let result = Self::archived_until_in(&mut self.start_search(), None).await;
        result.map_err(Error::unwrap_shared_object_error)
    }

    /// Like [`Finder::archived_until`], but with a given cache, and optionally for one cluster ID.
    pub(super) async fn archived_until_in(
        loader: &mut BackupCacheLoader<'_>,
        cluster_id: Option<ClusterId>,
    ) -> Result<Option<LastChange>, Error> {
        let find_last = |cache: &ClusterBackupCache| -> CacheQueryResult<_> {
            for timeline in Timeline::load_all(cache, cluster_id)?.iter().rev() {
                let Some(range) = newest_range(cache, timeline, &cache.snapshots()?.ids)? else {
                    continue;
                };
                let cluster_id = timeline.id.cluster_id;
                let last = LastChange { cluster_id, revision: range.last, at: range.until };
                return Ok(range.last_at.map(|_| last));
            }
            Ok(None)
        };
        decide_with_newest_timelines(loader, find_last).await
    }

    /// Returns the last change of the given timeline.
    pub async fn last_change_in_timeline(
        &self,
        timeline: TimelineId,
    ) -> Result<Option<LastChange>, Error> {
        self.run_cache_query(|cache| staleness::last_change_of_timeline(cache, timeline)).await
    }
}

/// Like [`BackupCacheLoader::load_until_decided`], but fails if a cluster's newest timeline is
/// unavailable, because the cluster would seem to end at an older state.
pub(in crate::archive) async fn decide_with_newest_timelines<T>(
    loader: &mut BackupCacheLoader<'_>,
    decide: impl Fn(&ClusterBackupCache) -> CacheQueryResult<T>,
) -> Result<T, Error> {
    let decide_if_readable = |cache: &ClusterBackupCache| {
        let decision = separate_cache_misses(decide(cache))?;
        for (id, error) in unreadable_timelines(cache)? {
            let is_newer = |other: &TimelineId| other.cluster_id == id.cluster_id && *other > id;
            if !cache.timeline_ids()?.iter().any(is_newer) {
                return Ok(Err(error.into()));
            }
        }
        Ok(decision)
    };
    loader.load_until_decided(decide_if_readable).await?
}
