//! Reads the backups and the live cluster for the search for a deletion, each at most once.

use std::collections::{HashMap, HashSet};
use std::fmt::Display;
use std::sync::Arc;

use bytes::Bytes;
use etcdr_backup::Error;
use etcdr_backup::archive::reading::incidents::removals::Removals;
use etcdr_backup::archive::{Finder, PointName, Position, SearchScope};
use etcdr_backup::lookup::keyspace::{Keyspace, KnownDeletions};
use etcdr_node::Client;
use etcdr_repository::{RecentSnapshots, newest};
use etcdr_restore_engine::kubernetes::Selector;
use etcdr_schemas::lineage::{State, relate};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::stream::TimelineId;
use etcdr_schemas::{Diagnose as _, ExitCode, NoProgress, Progress, Revision, SnapshotId};
use etcdr_setup::support::at_rest::EncryptionConfig;
use etcdr_setup::support::skipped::{SkipReason, SkippedData};

use super::loss::Point;
use super::max_object_bytes;
use super::reads::get_each_key;
use super::states::{KeyStates, PointStates, read_facts, read_states};

/// The maximum number of recovery points that one search reads.
pub(super) const MAX_POINTS_READ: usize = 100;

/// The sources of a search, and what it has read from them.
pub(super) struct Backups<'a> {
    pub(super) finder: &'a Finder<'a>,
    /// The cluster to restore into. Only it shows a deletion that is not archived yet.
    pub(super) target: Option<&'a Client>,
    pub(super) encryption: &'a EncryptionConfig,
    /// The selection, with the custom kinds that have been resolved so far.
    pub(super) selector: Selector,
    /// The snapshots, with the newest data first.
    pub(super) snapshots: Vec<SnapshotId>,
    newest_state: Option<State>,
    /// The selected keys at each point that was read, or `None` if it is unusable.
    states: HashMap<Point, Option<Arc<KeyStates>>>,
    /// The deletions of named keys that the snapshots have shown so far.
    deletions: KnownDeletions,
    /// The unusable backups that would have been preferred.
    pub(super) skipped: Vec<SkippedData>,
    /// Whether data that may be newer than the end of the archive is corrupt or unreadable.
    pub(super) is_newest_unusable: bool,
}

impl<'a> Backups<'a> {
    pub(super) async fn list(
        finder: &'a Finder<'a>,
        target: Option<&'a Client>,
        selector: &Selector,
        encryption: &'a EncryptionConfig,
    ) -> Result<Self, Error> {
        let listing = finder.repository.list(finder.cluster).await?;
        let mut recent =
            RecentSnapshots::new(finder.repository, finder.cluster, &listing, finder.now);
        recent.load_until_usable().await?;
        let mut candidates = recent.candidates();
        newest::sort(&mut candidates);

        // The manifests order the snapshots that were read. The others keep their places.
        let mut by_data = candidates.iter().map(|candidate| candidate.id);
        let mut snapshots = recent.order().to_vec();
        for id in &mut snapshots {
            if candidates.iter().any(|candidate| candidate.id == *id) {
                *id = by_data.next().unwrap_or(*id);
            }
        }

        let newest_id = candidates.first().map(|candidate| candidate.id);
        let newest = recent.manifests().find(|manifest| Some(manifest.id) == newest_id);
        Ok(Self {
            finder,
            target,
            encryption,
            selector: selector.clone(),
            snapshots,
            newest_state: newest.map(State::from_manifest),
            states: HashMap::new(),
            deletions: KnownDeletions::new(),
            skipped: Vec::new(),
            is_newest_unusable: false,
        })
    }

    /// Records the data that may be newer than the end of the archive, such as a spool.
    pub(super) async fn check_end_of_archive(&mut self) -> Result<(), Error> {
        let search = self.finder.find_in_scope(PointName::Now, SearchScope::Cluster(None)).await;
        let (end, seen) = search.into_parts();
        self.skipped.extend(seen.left_behind(end.iter().flatten().map(Position::from).next()));
        if !matches!(end, Err(Error::NotCovered { .. })) {
            self.skip_if_unusable(PointName::Now, end)?;
        }

        // A newer snapshot that can be restored is searched too.
        let mut lost = self.skipped.iter().filter(|skipped| skipped.alternative.is_none());
        self.is_newest_unusable = lost
            .any(|skipped| matches!(skipped.reason, SkipReason::Corrupt | SkipReason::Unreadable));
        Ok(())
    }

    pub(super) fn has_reached_limit(&self) -> bool {
        self.states.len() >= MAX_POINTS_READ
    }

    /// Returns the selected keys at `point`, or `None` if that is corrupt or cannot be rebuilt.
    pub(super) async fn states_at(
        &mut self,
        point: Point,
    ) -> Result<Option<Arc<KeyStates>>, Error> {
        if let Some(states) = self.states.get(&point) {
            return Ok(states.clone());
        }

        let result = match point {
            Point::Snapshot(id) => self.read_snapshot(id).await,
            Point::Archived(timeline, revision) => self.read_archived(timeline, revision).await,
        };
        let Some(found) = self.skip_if_unusable(point, result)? else {
            self.states.insert(point, None);
            return Ok(None);
        };

        if found.selector != self.selector {
            self.selector = found.selector;
            self.states.clear();
        }
        self.deletions.extend(found.deletions);
        let states = Arc::new(found.states);
        self.states.insert(point, Some(Arc::clone(&states)));
        Ok(Some(states))
    }

    async fn read_snapshot(&self, id: SnapshotId) -> Result<PointStates, Error> {
        let manifest = self.manifest(id).await?;
        let known = deletions_in(&self.deletions, id.revision(), self.is_discontinued(&manifest));
        let selector = self.selector.clone();
        match Keyspace::snapshot_if_it_may_match(self.finder, &manifest, &selector, known).await? {
            Some(keyspace) => self.read(keyspace).await,
            None => Ok(PointStates { selector, ..PointStates::default() }),
        }
    }

    async fn read_archived(
        &self,
        timeline: TimelineId,
        revision: Revision,
    ) -> Result<PointStates, Error> {
        let in_place = async { self.read(self.open(timeline, revision).await?).await };
        let error = match in_place.await {
            Err(error) if error.exit_code() == ExitCode::Damaged => error,
            result => return result,
        };

        // Another snapshot, or other segments, may lead to the same point.
        let hidden: Arc<dyn Progress> = Arc::new(NoProgress);
        let (name, scope) = (PointName::Revision(revision), SearchScope::Timeline(timeline));
        match Box::pin(self.finder.verify_in_scope(name, scope, &hidden)).await.into_parts() {
            (Ok(Some(intact)), _) if intact.found.revision == revision => {
                self.read(Keyspace::point(self.finder, &intact.found).await?).await
            }
            _ => Err(error),
        }
    }

    async fn read(&self, keyspace: Keyspace) -> Result<PointStates, Error> {
        let selector = self.selector.clone();
        let keyspace =
            keyspace.with_encryption(self.encryption).with_memory_limit(max_object_bytes());
        keyspace.read(move |reader| read_states(reader, &selector)).await
    }

    /// Reads the last values of the removed keys that were not written in the scanned period.
    pub(super) async fn complete_facts(&self, removals: &mut Removals) -> Result<(), Error> {
        let unknown = removals.all.iter().filter(|removal| removal.facts.is_none());
        let Some(first) = unknown.clone().next() else { return Ok(()) };
        let (timeline, revision) = (first.start.timeline, Revision(first.start.revision.0 - 1));
        let keys: HashSet<_> = unknown.map(|removal| removal.key.clone()).collect();

        let selector = self.selector.clone();
        let read = async {
            let keyspace = self.open(timeline, revision).await?.with_encryption(self.encryption);
            keyspace.read(move |reader| read_facts(reader, &keys, &selector)).await
        };
        let mut facts = match read.await {
            // Without the facts, more deletions count as deliberate, which only causes a question.
            Err(error) if is_unusable(&error) => return Ok(()),
            result => result?,
        };
        for removal in removals.all.iter_mut().filter(|removal| removal.facts.is_none()) {
            removal.facts = facts.remove(&removal.key).map(Box::new);
        }
        Ok(())
    }

    /// Returns those of `keys` that the target lacks or is deleting. Without a target, the `newest`
    /// backup stands for it.
    pub(super) async fn missing_keys(
        &self,
        mut keys: HashSet<Vec<u8>>,
        newest: Option<&KeyStates>,
    ) -> Result<HashSet<Vec<u8>>, Error> {
        let Some(client) = self.target else {
            let state_of = |key: &Vec<u8>| newest?.get(key);
            keys.retain(|key| state_of(key).is_none_or(|state| state.is_terminating));
            return Ok(keys);
        };

        let requests: Vec<_> = keys.iter().map(|key| Bytes::copy_from_slice(key)).collect();
        get_each_key(client, requests, |live| {
            if !self.encryption.object(&live.key, &live.value).metadata().has_deletion_begun() {
                keys.remove(&live.key[..]);
            }
        })
        .await?;
        Ok(keys)
    }

    /// Returns `true` if the newest snapshot does not continue the snapshot `id`, or may not.
    pub(super) async fn precedes_break(&self, id: SnapshotId) -> Result<bool, Error> {
        if self.newest_state.is_none() || self.snapshots.first() == Some(&id) {
            return Ok(false);
        }
        match self.manifest(id).await {
            Ok(manifest) => Ok(self.is_discontinued(&manifest)),
            Err(error) if is_unusable(&error) => Ok(true),
            Err(error) => Err(error),
        }
    }

    fn is_discontinued(&self, manifest: &Manifest) -> bool {
        let Some(newest) = &self.newest_state else { return false };
        relate(&State::from_manifest(manifest), newest).is_break()
    }

    async fn manifest(&self, id: SnapshotId) -> Result<Manifest, Error> {
        Ok(self.finder.repository.manifest(self.finder.cluster, &id).await?.manifest)
    }

    async fn open(&self, timeline: TimelineId, revision: Revision) -> Result<Keyspace, Error> {
        let found = self.finder.find_in_timeline(timeline, PointName::Revision(revision));
        Keyspace::point(self.finder, &found.await?).await
    }

    /// Records a backup that is corrupt or cannot be rebuilt, and returns `None` for it.
    fn skip_if_unusable<T>(
        &mut self,
        name: impl Display,
        result: Result<T, Error>,
    ) -> Result<Option<T>, Error> {
        match result {
            Err(error) if is_unusable(&error) => {
                self.record(SkippedData::from_error(name, &error));
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    pub(super) fn record(&mut self, skipped: SkippedData) {
        if self.skipped.iter().all(|other| other.entry.name != skipped.entry.name) {
            self.skipped.push(skipped);
        }
    }
}

fn is_unusable(error: &Error) -> bool {
    matches!(error, Error::NotCovered { .. }) || error.exit_code() == ExitCode::Damaged
}

/// Returns the `known` deletions that happened before a snapshot of `revision`, in its history. Its
/// free pages can also have records that were written during the save, or before a restore.
fn deletions_in(
    known: &KnownDeletions,
    revision: Revision,
    precedes_break: bool,
) -> KnownDeletions {
    let mut deletions = known.clone();
    deletions.retain(|_, at| !precedes_break && at.main <= revision);
    deletions
}

#[cfg(test)]
mod tests {
    use etcdr_restore_engine::mvcc::RowKey;

    use super::*;

    #[test]
    fn known_deletion_applies_only_to_later_snapshots_of_its_history() {
        let at = RowKey { main: Revision(10), sub: 0, tombstone: true };
        let known = KnownDeletions::from([(b"key".to_vec(), at)]);
        for (revision, precedes_break, expected) in
            [(9, false, 0), (10, false, 1), (11, false, 1), (11, true, 0)]
        {
            let deletions = deletions_in(&known, Revision(revision), precedes_break);
            assert_eq!(deletions.len(), expected, "{revision} {precedes_break}");
        }
    }
}
