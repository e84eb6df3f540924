//! A repository in memory. It answers the requests of the product's decisions, and remembers the
//! truth about each object.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::lineages::SnapshotStates;
use etcdr_repository::{
    Candidate, Error as RepositoryError, Lineages, ListedSegment, Listing, LoadedManifest,
    SnapshotName, newest,
};
use etcdr_schemas::checksums::{SecretId, WrappedSecret};
use etcdr_schemas::ledger::LedgerChanges;
use etcdr_schemas::lineage::State;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::SignatureState;
use etcdr_schemas::stream::{SegmentHeader, SegmentKind, TimelineId, TimelineRecord};
use etcdr_schemas::{ClusterName, Revision, Sha256Digest, SnapshotId};
use etcdr_setup::backup_cache::{
    ALL_REVISIONS, ChangeReceiveTimes, ClusterBackupCache, ObjectContent, ObjectRequest,
    SegmentQuery, UncachedObjects, digest_each_revision,
};

use super::etcd::{Change, Data, Etcd};
use crate::Error;
use crate::archive::graph::{CacheQueryResult, separate_cache_misses};

mod uploads;

pub(super) use uploads::{Object, Stalled, Uploads};

/// The number of rounds of requests after which a decision counts as stuck.
const MAX_READ_ROUNDS: usize = 500;

/// The process that writes an object.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Host {
    /// Whether it runs a version that stores neither positions nor answers about timelines.
    pub(super) is_old: bool,
    pub(super) clock_error: TimeDelta,
}

#[derive(Clone)]
pub(super) struct Snapshot {
    pub(super) manifest: Manifest,
    /// The manifest as a reader without its secret sees it.
    pub(super) stored: Manifest,
    pub(super) secret: Option<WrappedSecret>,
    /// The secrets of the stored objects that the save could not decrypt.
    pub(super) unknown_secrets: BTreeSet<SecretId>,
    /// What the manifest records, which is slow to parse.
    pub(super) state: State,
    pub(super) stored_at: DateTime<Utc>,
    /// The cluster at the time of the snapshot.
    pub(super) etcd: Etcd,
    pub(super) host: Host,
}

#[derive(Clone)]
pub(super) struct Segment {
    /// The header, with the secret that the body contains.
    pub(super) header: SegmentHeader,
    /// The block with the receive times.
    pub(super) times: Vec<u8>,
    /// The state after the segment's last change.
    pub(super) end: Data,
    /// The [`Etcd::run`] that the writer watched.
    pub(super) run: usize,
}

impl Segment {
    pub(super) fn changes(&self) -> Vec<&Change> {
        self.end.changes_after(self.before())
    }

    /// Returns the revision that the segment continues.
    pub(super) const fn before(&self) -> Revision {
        Revision(self.header.first.0 - 1)
    }

    /// Returns the header as a reader without a signing key sees it.
    fn stored_header(&self) -> SegmentHeader {
        SegmentHeader { known_secret: None, ..self.header.clone() }
    }

    pub(super) const fn key(&self) -> SegmentKey {
        (self.header.timeline, self.header.first, self.header.kind)
    }
}

pub(super) type SegmentKey = (TimelineId, Revision, SegmentKind);

/// A hold that keeps the plan for the start of a fork.
#[derive(Clone, Copy)]
pub(super) struct HeldPoint {
    pub(super) base: SnapshotId,
    pub(super) timeline: TimelineId,
    pub(super) revision: Revision,
}

pub(super) struct Store {
    /// The true time, which is also that of the storage backend and of all readers.
    pub(super) now: DateTime<Utc>,
    snapshots: BTreeMap<SnapshotId, Snapshot>,
    /// The records of the timelines and the forks.
    records: BTreeMap<TimelineId, TimelineRecord>,
    segments: BTreeMap<SegmentKey, (ListedSegment, Segment)>,
    pruned_until: BTreeMap<TimelineId, Revision>,
    pub(super) holds: Vec<HeldPoint>,
    pub(super) uploads: Uploads,
    /// The number of changes to the repository.
    pub(super) version: u64,
    /// A reader without any key, and one with a decryption key.
    readers: [Reader; 2],
}

struct Reader {
    cache: RefCell<ClusterBackupCache>,
    /// The version and the time for which the cache has the listings.
    listed_at: Cell<Option<(u64, DateTime<Utc>)>>,
}

impl Reader {
    fn new(now: DateTime<Utc>, has_key: bool) -> Self {
        let cache = ClusterBackupCache::new(ClusterName::default(), String::new(), now, has_key);
        Self { cache: RefCell::new(cache), listed_at: Cell::new(None) }
    }

    fn both(now: DateTime<Utc>) -> [Self; 2] {
        [false, true].map(|has_key| Self::new(now, has_key))
    }
}

impl Store {
    pub(super) fn new(now: DateTime<Utc>) -> Self {
        let (snapshots, records, segments, pruned_until, holds) = Default::default();
        Self {
            now,
            snapshots,
            records,
            segments,
            pruned_until,
            holds,
            uploads: Uploads::default(),
            version: 0,
            readers: Reader::both(now),
        }
    }

    /// Returns the snapshots, newest first by their IDs.
    pub(super) fn snapshots(&self) -> impl Iterator<Item = &Snapshot> + Clone {
        self.snapshots.values().rev()
    }

    pub(super) fn snapshot(&self, id: &SnapshotId) -> Option<&Snapshot> {
        self.snapshots.get(id)
    }

    pub(super) const fn records(&self) -> &BTreeMap<TimelineId, TimelineRecord> {
        &self.records
    }

    /// Returns the IDs of the timelines in ascending order, without the forks.
    pub(super) fn timelines(&self) -> impl DoubleEndedIterator<Item = TimelineId> {
        self.records.keys().copied().filter(|id| !id.is_fork())
    }

    pub(super) fn forks(&self) -> impl Iterator<Item = TimelineId> {
        self.records.keys().copied().filter(|id| id.is_fork())
    }

    pub(super) fn segments(&self) -> impl Iterator<Item = &Segment> + Clone {
        self.segments.values().map(|(_, segment)| segment)
    }

    /// Returns the segments of a timeline by ascending first revision.
    pub(super) fn segments_of(&self, timeline: TimelineId) -> Vec<&Segment> {
        self.entries_of(timeline).map(|(_, segment)| segment).collect()
    }

    fn entries_of(&self, timeline: TimelineId) -> impl Iterator<Item = &(ListedSegment, Segment)> {
        let first = (timeline, Revision(0), SegmentKind::Live);
        let last = (timeline, Revision(i64::MAX), SegmentKind::Pack);
        self.segments.range(first..=last).map(|(_, entry)| entry)
    }

    pub(super) fn segment(&self, key: &SegmentKey) -> Option<&Segment> {
        self.segments.get(key).map(|(_, segment)| segment)
    }

    pub(super) fn pruned_until(&self, timeline: TimelineId) -> Option<Revision> {
        self.pruned_until.get(&timeline).copied()
    }

    /// Returns the revision after which a timeline's changes have not been pruned.
    pub(super) fn first_revision(&self, timeline: TimelineId) -> Revision {
        self.records[&timeline].base.revision().max(self.pruned_until(timeline).unwrap_or_default())
    }

    pub(super) fn candidates(&self) -> Vec<Candidate> {
        let to_candidate =
            |it: &Snapshot| Candidate::from_manifest(&it.manifest, Some(it.stored_at), self.now);
        let mut candidates: Vec<_> = self.snapshots().map(to_candidate).collect();
        newest::sort(&mut candidates);
        candidates
    }

    pub(super) fn states(&self) -> SnapshotStates {
        let mut states = SnapshotStates::default();
        for snapshot in self.snapshots() {
            states.insert_state(snapshot.manifest.id, snapshot.state.clone(), false);
            if let Some(secret) = snapshot.secret {
                states.insert_secret(snapshot.manifest.id, secret.id);
            }
        }
        states
    }

    // Writes.

    pub(super) fn put_snapshot(&mut self, snapshot: Snapshot) {
        self.version += 1;
        self.snapshots.insert(snapshot.manifest.id, Snapshot { stored_at: self.now, ..snapshot });
    }

    pub(super) fn delete_snapshot(&mut self, id: &SnapshotId) {
        self.version += 1;
        self.snapshots.remove(id);
        // The caches may have the manifest.
        self.readers = Reader::both(self.now);
    }

    pub(super) fn put_record(&mut self, record: TimelineRecord) {
        self.version += 1;
        self.records.insert(record.timeline, record);
    }

    pub(super) fn delete_record(&mut self, timeline: TimelineId) {
        self.version += 1;
        self.records.remove(&timeline);
    }

    /// Creates a segment, or returns `false` if its key is taken.
    pub(super) fn create_segment(&mut self, segment: Segment) -> bool {
        let key @ (timeline, first, kind) = segment.key();
        if self.segments.contains_key(&key) {
            return false;
        }

        // The key may have been used before.
        let listed = ListedSegment::new(&ClusterName::default(), timeline, kind, first, self.now);
        if self.readers[0].cache.get_mut().segment_header(&listed).is_ok()
            || self.readers[1].cache.get_mut().segment_header(&listed).is_ok()
        {
            self.readers = Reader::both(self.now);
        }
        for reader in &mut self.readers {
            let header = Box::new(Ok(segment.stored_header()));
            reader
                .cache
                .get_mut()
                .add(ObjectContent::SegmentHeader(listed.key().to_owned(), header));
        }

        self.version += 1;
        self.segments.insert(key, (listed, segment));
        true
    }

    /// Deletes a segment and returns its object key.
    pub(super) fn delete_segment(&mut self, key: &SegmentKey) -> Option<String> {
        self.version += 1;
        self.segments.remove(key).map(|(listed, _)| listed.key().to_owned())
    }

    pub(super) fn log_pruned(&mut self, timeline: TimelineId, until: Revision) {
        self.version += 1;
        self.pruned_until.insert(timeline, until.max(self.pruned_until(timeline).unwrap_or(until)));
    }

    // Reads.

    /// Evaluates a decision of an agent or a listing. It gets no key, not even for the checksums.
    pub(super) fn decide<T>(
        &self,
        decide: impl Fn(&ClusterBackupCache) -> Result<T, UncachedObjects>,
    ) -> T {
        self.decide_with(&self.readers[0], &[], decide)
    }

    /// Evaluates a search as a restore does, which has found the `damaged` segments unusable.
    pub(super) fn search<T>(
        &self,
        damaged: &[String],
        search: impl Fn(&ClusterBackupCache) -> CacheQueryResult<T>,
    ) -> Result<T, Error> {
        self.decide_with(&self.readers[1], damaged, |cache| separate_cache_misses(search(cache)))
    }

    fn decide_with<T>(
        &self,
        Reader { cache, listed_at }: &Reader,
        damaged: &[String],
        decide: impl Fn(&ClusterBackupCache) -> Result<T, UncachedObjects>,
    ) -> T {
        let cache = &mut *cache.borrow_mut();
        let has_key = cache.has_decryption_key;
        let read = |request| self.read(request, has_key);
        if listed_at.replace(Some((self.version, self.now))) != Some((self.version, self.now)) {
            cache.now = self.now;
            cache.forget_listings();
            self.common_requests().into_iter().for_each(|request| cache.add(read(request)));
        }
        cache.damaged_segments.clear();
        cache.damaged_segments.extend(damaged.iter().cloned());

        for _ in 0..MAX_READ_ROUNDS {
            match decide(cache) {
                Ok(decision) => return decision,
                Err(missing) => {
                    missing.into_requests().into_iter().for_each(|it| cache.add(read(it)));
                }
            }
        }
        panic!("a decision keeps requesting objects");
    }

    /// Returns the requests that most decisions make. Answering them at once saves evaluations.
    fn common_requests(&self) -> Vec<ObjectRequest> {
        let mut requests = vec![ObjectRequest::SnapshotListing, ObjectRequest::TimelineListing];
        for timeline in self.records.keys().copied() {
            requests.push(ObjectRequest::TimelineRecord(timeline));
            requests.extend([SegmentKind::Live, SegmentKind::Pack].map(|kind| {
                let query = SegmentQuery { timeline, kind, starts: ALL_REVISIONS, limit: None };
                ObjectRequest::SegmentListing(query)
            }));
        }
        requests
    }

    fn read(&self, request: ObjectRequest, has_key: bool) -> ObjectContent {
        match request {
            ObjectRequest::SnapshotListing => ObjectContent::SnapshotListing(Arc::new(Listing {
                ids: self.snapshots.keys().rev().copied().collect(),
                stored_at: self.snapshots.iter().map(|(id, it)| (*id, it.stored_at)).collect(),
                ..Listing::default()
            })),
            ObjectRequest::TimelineListing => {
                ObjectContent::TimelineListing(self.timelines().collect())
            }
            ObjectRequest::AcceptedLosses => ObjectContent::AcceptedLosses(Vec::new()),
            ObjectRequest::DeletionLog => {
                let to_entry = |(timeline, until): (&TimelineId, &Revision)| {
                    let extra = serde_json::Map::new();
                    LedgerChanges { timeline: *timeline, until: *until, noted_at: self.now, extra }
                };
                ObjectContent::DeletionLog(self.pruned_until.iter().map(to_entry).collect())
            }
            ObjectRequest::SegmentListing(query) => {
                let listed = self.entries_of(query.timeline).map(|(listed, _)| listed);
                let listed =
                    listed.filter(|it| it.kind == query.kind && query.starts.contains(&it.first));
                let listed = listed.take(query.limit.unwrap_or(usize::MAX)).cloned().collect();
                ObjectContent::SegmentListing(query, listed)
            }
            ObjectRequest::MergedSegment(start @ (timeline, first)) => {
                let found = self.segments.get(&(timeline, first, SegmentKind::Pack));
                ObjectContent::MergedSegment(start, found.map(|(listed, _)| listed.clone()))
            }
            ObjectRequest::TimelineRecord(id) => {
                let record = self.records.get(&id).map(|record| (record.clone(), true));
                ObjectContent::TimelineRecord(id, record.ok_or_else(|| missing(&id)))
            }
            ObjectRequest::Manifest(id) => {
                let loaded = self.snapshots.get(&id).map(|snapshot| LoadedManifest {
                    manifest: if has_key { &snapshot.manifest } else { &snapshot.stored }.clone(),
                    signature: SignatureState::Unsigned,
                    sha256: Sha256Digest::of(b""),
                });
                ObjectContent::Manifest(id, Box::new(loaded.ok_or_else(|| missing(&id))))
            }
            ObjectRequest::SnapshotIdForName(name) => {
                ObjectContent::SnapshotIdForName(name.to_string(), self.latest(&name))
            }
            request => self.read_body(request),
        }
    }

    fn read_body(&self, request: ObjectRequest) -> ObjectContent {
        let find = |listed: &ListedSegment| {
            let found = self.segments.values().find(|(it, _)| it.key() == listed.key());
            (listed.key().to_owned(), &found.unwrap().1)
        };
        match request {
            ObjectRequest::SegmentHeader(listed) => {
                let (key, segment) = find(&listed);
                ObjectContent::SegmentHeader(key, Box::new(Ok(segment.stored_header())))
            }
            ObjectRequest::ReceiveTimes(listed) => {
                let (key, segment) = find(&listed);
                let mut times = ChangeReceiveTimes::default();
                times.append_block(&segment.times).unwrap();
                ObjectContent::ReceiveTimes(key, Ok(times))
            }
            ObjectRequest::LastMvccRecords(listed, up_to) => {
                let (key, segment) = find(&listed);
                let changes = segment.changes().into_iter().filter(|it| it.revision <= up_to);
                let records = changes.map(|it| (it.row_key(), it.message.clone())).collect();
                ObjectContent::LastMvccRecords((key, up_to), Ok(records))
            }
            ObjectRequest::MvccRecordsInSnapshot { snapshot, row_keys, .. } => {
                let etcd = &self.snapshots[&snapshot].etcd;
                let records = etcd.data.records(etcd.compacted);
                let digests = digest_each_revision(row_keys.iter().map(|key| {
                    let index = records.binary_search_by_key(&key.main.0, |it| it.revision.0);
                    (*key, index.ok().map(|index| &records[index].message[..]))
                }));
                ObjectContent::MvccRecordsInSnapshot((snapshot, row_keys), Ok(digests))
            }
            other => panic!("{other:?} is not part of the model"),
        }
    }

    /// Resolves `latest`, with or without a cluster ID.
    pub(super) fn latest(&self, name: &SnapshotName) -> Result<SnapshotId, Arc<RepositoryError>> {
        assert!(name.is_latest(), "{name} is not part of the model");
        let (cluster, text) = (ClusterName::default(), name.to_string());
        let candidates = self.candidates();
        let clusters = Lineages::new(&candidates, &self.states()).clusters(&candidates);
        if name.cluster_id().is_none() && clusters.ambiguous().is_some() {
            let error = RepositoryError::TwoClusters { cluster, name: text, clusters: Vec::new() };
            return Err(Arc::new(error));
        }

        let cluster_id = name.cluster_id().or(clusters.current);
        let newest = newest::newest(&candidates, |it| it.cluster_id == cluster_id);
        newest.map(|it| it.id).ok_or_else(|| {
            Arc::new(RepositoryError::UnknownSnapshot { cluster, name: text, nearest: Vec::new() })
        })
    }
}

/// Lists each object with its true state and the evidence that it records.
impl fmt::Display for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |it: TimelineId| format!("{}-{}", it.cluster_id.0, it.number);
        for (id, Snapshot { state, etcd, .. }) in &self.snapshots {
            write!(f, "\n      {id}: {:?}, compacted {}", etcd.data, etcd.compacted)?;
            if let Some(record) = state.record() {
                let origin = record.origin.map(|it| (it.kind, it.previous.time().time()));
                write!(f, ", lineage of {} after {origin:?}", record.id.started_at().time())?;
            }
            for check in &state.timeline_checks {
                write!(f, ", {:?} {} of {}", check.answer, check.revision, name(check.timeline))?;
            }
        }
        for (timeline, TimelineRecord { base, after, .. }) in &self.records {
            let apart = after.as_ref().is_some_and(|after| after.apart);
            write!(f, "\n      {} from {base}, apart {apart}:", name(*timeline))?;
            for Segment { header, end, .. } in self.segments_of(*timeline) {
                write!(f, " [{} to {end:?} at {}]", header.first, header.to.time())?;
            }
        }
        Ok(())
    }
}

/// Returns the error for an object that has been deleted.
fn missing(name: &dyn ToString) -> Arc<RepositoryError> {
    let (cluster, name) = (ClusterName::default(), name.to_string());
    Arc::new(RepositoryError::UnknownSnapshot { cluster, name, nearest: Vec::new() })
}
