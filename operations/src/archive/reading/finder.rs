//! Finds any moment of a cluster in a repository.

use chrono::{DateTime, Utc};
use etcdr_repository::{Identities, Repository};
use etcdr_schemas::stream::HistoryId;
use etcdr_schemas::{ClusterId, ClusterName, Revision};

use super::Decided;
use super::revision_times::{newest_head, until};
use super::settled;
use super::timelines::History;
use super::{search, staleness};
use crate::Error;
use crate::setup::trust::known::{KnownCluster, Reader};
use crate::setup::trust::memory::Memory;
use crate::setup::trust::memory::changes::compare;

pub use super::recovery_point::{FoundMoment, LastChange, MomentName, NextChange};

/// Where moments are looked for.
pub struct Finder<'a> {
    /// The repository.
    pub repository: &'a Repository,
    /// The cluster's name.
    pub cluster: &'a ClusterName,
    /// Keys that open snapshots and segments.
    pub identities: &'a Identities,
    /// The time.
    pub now: DateTime<Utc>,
    /// What this machine has seen: a moment that is not covered any more is refused.
    pub(crate) memory: Option<Memory>,
}

/// What a finder has read so far, for questions that follow one another.
pub(super) struct Search<'a> {
    reader: Reader<'a>,
    pub(crate) known: KnownCluster,
    memory: Option<&'a Memory>,
}

impl<'a> Finder<'a> {
    /// Looks in a repository, with these keys.
    #[must_use]
    pub const fn new(
        repository: &'a Repository,
        cluster: &'a ClusterName,
        identities: &'a Identities,
        now: DateTime<Utc>,
    ) -> Self {
        Self { repository, cluster, identities, now, memory: None }
    }

    /// Compares with what this machine has seen.
    #[must_use]
    pub fn with_memory(self, memory: Memory) -> Self {
        Self { memory: Some(memory), ..self }
    }

    /// Begins to read.
    pub(super) fn search(&self) -> Search<'_> {
        let reader = Reader::new(self.repository, self.cluster, self.identities);
        Search { known: reader.nothing(self.now), reader, memory: self.memory.as_ref() }
    }

    async fn decide<T>(&self, decide: impl Fn(&KnownCluster) -> Decided<T>) -> Result<T, Error> {
        let mut search = self.search();
        let decided = search.decide(decide).await;
        drop(search);
        decided.map_err(Error::of_repository)
    }

    /// Finds a moment of the newest history that can have it. A restore can change the id of the
    /// cluster, so that those of all ids count where none is named. `None` where nothing is
    /// archived.
    ///
    /// # Errors
    /// [`Error::NotCovered`] with the nearest revisions, and those of the repository: two clusters
    /// that save under one name must be told apart. [`Error::Gone`] where it was covered.
    pub async fn find(
        &self,
        name: MomentName,
        cluster_id: Option<ClusterId>,
    ) -> Result<Option<FoundMoment>, Error> {
        let mut search = self.search();
        let found = search.find(name, cluster_id).await;
        drop(search);
        found.map_err(Error::of_repository)
    }

    /// Finds a moment of one history.
    ///
    /// # Errors
    /// As [`Finder::find`].
    pub async fn find_of(
        &self,
        history: HistoryId,
        name: MomentName,
    ) -> Result<FoundMoment, Error> {
        self.decide(|known| search::find_of(known, history, name)).await
    }

    /// The last change of the newest history, and when it was received. `None` where nothing is
    /// archived.
    ///
    /// # Errors
    /// When the store does not answer.
    pub async fn last_change(&self) -> Result<Option<LastChange>, Error> {
        let last = |known: &KnownCluster| -> Decided<_> {
            match History::all(known, None)?.last() {
                Some(history) => staleness::last_change(known, history.id),
                None => Ok(None),
            }
        };
        self.decide(last).await
    }

    /// The last change of the newest history, with the time up to which nothing is missing. `None`
    /// where nothing is archived.
    ///
    /// # Errors
    /// When the store does not answer.
    pub async fn archived_until(&self) -> Result<Option<LastChange>, Error> {
        let last = |known: &KnownCluster| -> Decided<_> {
            let histories = History::all(known, None)?;
            let Some(history) = histories.last().map(|history| history.id) else { return Ok(None) };
            let listed = known.segments(history)?;
            let any = MomentName::Revision(Revision(0));
            let Some(head) = newest_head(known, listed, any)? else { return Ok(None) };
            let (cluster_id, at) = (history.cluster_id, until(known, listed, head)?);
            Ok(Some(LastChange { cluster_id, revision: head.last, at }))
        };
        self.decide(last).await
    }

    /// The last change of a history.
    pub(crate) async fn last_of(&self, history: HistoryId) -> Result<Option<LastChange>, Error> {
        self.decide(|known| staleness::last_change(known, history)).await
    }

    /// The histories, the oldest first.
    pub(crate) async fn histories(&self) -> Result<Vec<History>, Error> {
        self.decide(|known| Ok(History::all(known, None)?)).await
    }
}

impl Search<'_> {
    async fn decide<T>(
        &mut self,
        decide: impl Fn(&KnownCluster) -> Decided<T>,
    ) -> Result<T, Error> {
        self.reader.decide(&mut self.known, |known| settled(decide(known))).await?
    }

    /// Finds a moment, as [`Finder::find`] does, and remembers which changes are there.
    pub(crate) async fn find(
        &mut self,
        name: MomentName,
        cluster_id: Option<ClusterId>,
    ) -> Result<Option<FoundMoment>, Error> {
        let seen = self.memory.map(|memory| memory.archive(self.known.now));
        let found = self.decide(|known| search::find(known, seen.as_ref(), name, cluster_id)).await;
        if let (Some(memory), Some(seen)) = (self.memory, &seen)
            && let Ok(compared) = compare(&self.known, seen)
        {
            memory.remember(seen, &compared);
        }
        found
    }
}
