//! Builds an in-memory repository object by object, on a storage backend that records requests.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use chrono::{DateTime, TimeDelta, Utc};
use etcdr_backup::Error;
use etcdr_backup::archive::{Finder, FoundPoint, PointName};
use etcdr_repository::{
    Identities, Location, PackedBlocks, Repository, SealOptions, SealedSegment, SigningKey,
};
use etcdr_restore_engine::bolt::writer::Writer;
use etcdr_restore_engine::mvcc::RowKey;
use etcdr_restore_engine::segment::{Encoder, ReceiveTime};
use etcdr_schemas::manifest::{Manifest, Source};
use etcdr_schemas::repository::RepositoryInfo;
use etcdr_schemas::stream::{
    Position, STREAM_FORMAT, SegmentBody, SegmentHeader, SegmentKind, SegmentWriter, TimelineAfter,
    TimelineId, TimelineRecord,
};
use etcdr_schemas::{
    ClusterId, ClusterName, MemberId, RaftIndex, Revision, RunningSha256, Sha256Digest, SnapshotId,
};
use etcdr_setup::settings::Settings;
use etcdr_setup::trust::memory::Memory;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt as _, PutMultipartOptions, PutOptions, PutPayload, PutResult,
};
use tempfile::TempDir;

use crate::support::{
    AgeKeys, list_object_keys, test_manifest, test_repository_info, test_retry_policy, time_at_hour,
};

/// The listings that omit an object.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Omission {
    All,
    /// Only the listings of the whole cluster, as if the object were at the end of a page.
    WholeCluster,
    /// Each listing silently ends before the object, unless it starts there.
    EndOfPage,
    /// Each listing silently ends before the object, unless its offset is a prefix of the key.
    EndOfListing,
}

/// An in-memory storage backend that records read requests and reports preset modification times.
#[derive(Debug, Default)]
pub(crate) struct RecordingStore {
    inner: InMemory,
    requests: Mutex<Vec<String>>,
    /// The objects that cannot be read, as in cold storage.
    unreadable: Mutex<Vec<Path>>,
    /// The modification times that are reported instead of the real ones.
    stored_at: Mutex<BTreeMap<Path, DateTime<Utc>>>,
    /// The writes and deletions (`None`) to apply when a short segment is next read, to simulate a
    /// concurrent agent.
    pending_writes: Mutex<Vec<(Path, Option<Bytes>)>>,
    omitted: Mutex<Option<(Path, Omission)>>,
    /// Whether the cluster's directories were listed after the directory of the omitted key.
    is_listing_cluster: AtomicBool,
    refuses_copies: AtomicBool,
}

impl RecordingStore {
    fn record_request(&self, operation: &str, key: &dyn fmt::Display) {
        self.requests.lock().unwrap().push(format!("{operation} {key}"));
    }

    pub(crate) fn set_stored_at(&self, key: Path, time: DateTime<Utc>) {
        self.stored_at.lock().unwrap().insert(key, time);
    }

    pub(crate) fn omit_from_listings(&self, omitted: Option<(Path, Omission)>) {
        *self.omitted.lock().unwrap() = omitted;
    }

    fn apply_omission(&self, objects: &mut Vec<ObjectMeta>, offset: &str) {
        let Some((key, omission)) = self.omitted.lock().unwrap().clone() else { return };
        let Some(index) = objects.iter().position(|object| object.location == key) else { return };
        match omission {
            Omission::WholeCluster if !self.is_listing_cluster.swap(false, Ordering::SeqCst) => {}
            Omission::All | Omission::WholeCluster => drop(objects.remove(index)),
            Omission::EndOfPage if index == 0 => {}
            Omission::EndOfListing if !offset.is_empty() && key.as_ref().starts_with(offset) => {}
            Omission::EndOfPage | Omission::EndOfListing => objects.truncate(index),
        }
    }

    /// Returns and clears the requests recorded since the last call.
    pub(crate) fn take_requests(&self) -> Vec<String> {
        std::mem::take(&mut self.requests.lock().unwrap())
    }
}

impl fmt::Display for RecordingStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a store that counts")
    }
}

type StoreResult<T> = object_store::Result<T>;

#[async_trait::async_trait]
impl ObjectStore for RecordingStore {
    async fn put_opts(
        &self,
        location: &Path,
        body: PutPayload,
        options: PutOptions,
    ) -> StoreResult<PutResult> {
        self.inner.put_opts(location, body, options).await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> StoreResult<Box<dyn MultipartUpload>> {
        self.inner.put_multipart_opts(location, options).await
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> StoreResult<GetResult> {
        self.record_request("get", location);
        if self.unreadable.lock().unwrap().contains(location) {
            let path = location.to_string();
            return Err(object_store::Error::PermissionDenied { path, source: "a test".into() });
        }
        if location.as_ref().contains("/live/") {
            let pending_writes = std::mem::take(&mut *self.pending_writes.lock().unwrap());
            for (key, bytes) in pending_writes {
                match bytes {
                    Some(bytes) => drop(self.inner.put(&key, bytes.into()).await?),
                    None => self.inner.delete(&key).await?,
                }
            }
        }
        let mut result = self.inner.get_opts(location, options).await?;
        if let Some(stored_at) = self.stored_at.lock().unwrap().get(location) {
            result.meta.last_modified = *stored_at;
        }
        Ok(result)
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, StoreResult<Path>>,
    ) -> BoxStream<'static, StoreResult<Path>> {
        self.inner.delete_stream(locations)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, StoreResult<ObjectMeta>> {
        self.list_with_offset(prefix, &Path::default())
    }

    fn list_with_offset(
        &self,
        prefix: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, StoreResult<ObjectMeta>> {
        self.record_request("list", &prefix.cloned().unwrap_or_default());
        let listing = self.inner.list_with_offset(prefix, offset).map(Result::unwrap);
        let mut objects: Vec<_> = listing.collect().now_or_never().unwrap();
        self.apply_omission(&mut objects, offset.as_ref());

        let stored_at = self.stored_at.lock().unwrap();
        for object in &mut objects {
            let preset = stored_at.get(&object.location).copied();
            object.last_modified = preset.unwrap_or(object.last_modified);
        }
        stream::iter(objects).map(Ok).boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> StoreResult<ListResult> {
        self.record_request("folders", &prefix.cloned().unwrap_or_default());
        let is_cluster = prefix.is_some_and(|prefix| prefix.parts().count() == 1);
        self.is_listing_cluster.fetch_or(is_cluster, Ordering::SeqCst);
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> StoreResult<()> {
        if self.refuses_copies.load(Ordering::SeqCst) {
            let path = to.to_string();
            return Err(object_store::Error::PermissionDenied { path, source: "a test".into() });
        }
        self.inner.copy_opts(from, to, options).await
    }
}

/// A simulated etcd cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TestCluster {
    /// The etcd cluster ID.
    pub(crate) id: u64,
    /// Pairs of a revision and the value that is written from that revision on.
    pub(crate) values: &'static [(i64, &'static str)],
    /// The Raft index at revision 0.
    pub(crate) raft_offset: i64,
}

impl TestCluster {
    const fn timeline(self, number: u16) -> TimelineId {
        TimelineId { cluster_id: ClusterId(self.id), number }
    }

    /// Returns the MVCC record for a revision. The writes cycle through three keys.
    fn row(self, revision: i64) -> (RowKey, Vec<u8>) {
        let value = self.values.iter().rfind(|(since, _)| *since <= revision).unwrap().1;
        let key = format!("k{}", revision % 3);
        let revision_field = |number: u8| [vec![number << 3], varint(revision)].concat();
        let string_field = |number: u8, text: &str| {
            let size = u8::try_from(text.len()).unwrap();
            [&[number << 3 | 2, size], text.as_bytes()].concat()
        };
        let fields =
            [string_field(1, &key), revision_field(2), revision_field(3), vec![0x20, 1]].concat();
        (RowKey::put(Revision(revision), 0), [fields, string_field(5, value)].concat())
    }
}

fn varint(mut number: i64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push(u8::try_from(number & 0x7f).unwrap() | 0x80);
        number >>= 7;
    }
    bytes.push(u8::try_from(number).unwrap());
    bytes
}

/// The description of a segment to write to the change archive.
#[derive(Debug, Clone)]
pub(crate) struct Segment {
    kind: SegmentKind,
    etcd: TestCluster,
    /// The timeline number.
    number: u16,
    revisions: RangeInclusive<i64>,
    /// The second at which the first revision arrived. Each further revision arrives one second
    /// later.
    second: i64,
    /// The number of seconds by which the writer's clock is ahead.
    ahead: i64,
    /// Whether the changes are marked as received late.
    late: bool,
    /// The anchor of the position in the header, or `None` for a header without one.
    anchor: Option<i64>,
}

/// Returns a short segment of timeline `number` whose first revision arrived at `second`.
pub(crate) const fn live(
    etcd: TestCluster,
    number: u16,
    revisions: RangeInclusive<i64>,
    second: i64,
) -> Segment {
    let kind = SegmentKind::Live;
    Segment { kind, etcd, number, revisions, second, ahead: 0, late: false, anchor: None }
}

impl Segment {
    pub(crate) fn packed(self) -> Self {
        Self { kind: SegmentKind::Pack, ..self }
    }

    pub(crate) fn ahead(self, ahead: i64) -> Self {
        Self { ahead, ..self }
    }

    pub(crate) fn anchored_at(self, anchor: i64) -> Self {
        Self { anchor: Some(anchor), ..self }
    }

    pub(crate) fn late(self) -> Self {
        Self { late: true, ..self }
    }
}

/// The timeline that precedes a new timeline. The fields mirror [`TimelineAfter`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Predecessor {
    pub(crate) cluster: u64,
    pub(crate) number: u16,
    pub(crate) apart: bool,
    pub(crate) agreed_until: Option<i64>,
}

/// Returns the predecessor for a new timeline. `apart` is set if the cluster's data has diverged
/// from it.
pub(crate) const fn after(cluster: u64, number: u16, apart: bool) -> Option<Predecessor> {
    Some(Predecessor { cluster, number, apart, agreed_until: None })
}

/// One step in building a test repository.
#[derive(Debug, Clone)]
pub(crate) enum Step {
    /// Saves a snapshot from a member, given the second, the revision and the compact revision.
    Save(TestCluster, i64, i64, i64),
    /// Imports a snapshot, given the second and the revision.
    Import(TestCluster, i64, i64),
    /// Starts the timeline with this number, based on the last snapshot.
    BeginTimeline(TestCluster, u16, Option<Predecessor>),
    /// Writes a segment to the change archive.
    Archive(Segment),
    /// Overwrites with garbage the objects whose key contains this substring and revision.
    Overwrite(&'static str, i64),
    /// Flips a bit in the last byte of the objects whose key contains this substring and revision.
    FlipBit(&'static str, i64),
    /// Deletes the objects whose key contains this substring and revision. Revision 0 matches any
    /// key.
    Delete(&'static str, i64),
    /// Makes the objects unreadable whose key contains this substring and revision.
    Deny(&'static str, i64),
    /// Records the current change archive in the local state.
    RecordLocalState,
    /// Makes later snapshots keep their data under its staging key.
    KeepStagingKeys,
}

/// A test repository and the local state that belongs to it.
pub(crate) struct TestRepository {
    pub(crate) store: Arc<RecordingStore>,
    pub(crate) repository: Repository,
    pub(crate) cluster: ClusterName,
    state_dir: TempDir,
    last_snapshot: Option<SnapshotId>,
    nonce: u32,
    /// The key that signs manifests and segments, but not timeline records.
    signer: Option<SigningKey>,
}

/// Returns the time `second` seconds after the start of the test timeline.
pub(crate) fn at_second(second: i64) -> DateTime<Utc> {
    time_at_hour(0) + TimeDelta::seconds(second)
}

/// Returns the time at which lookups take place.
pub(crate) fn now() -> DateTime<Utc> {
    at_second(3600)
}

impl TestRepository {
    /// Creates a repository and applies `steps` to it.
    pub(crate) async fn build(steps: &[Step]) -> Self {
        Self::build_signed(steps, None).await
    }

    /// Like [`Self::build`], but signs manifests and segments as older versions did.
    pub(crate) async fn build_signed(steps: &[Step], signer: Option<SigningKey>) -> Self {
        let store = Arc::new(RecordingStore::default());
        let info = RepositoryInfo {
            recipients: Vec::new(),
            unencrypted: true,
            ..test_repository_info(&AgeKeys::new())
        };
        let location = Location::memory();
        let repository =
            Repository::init_on(Arc::clone(&store) as _, &location, test_retry_policy(), info);
        let mut world = Self {
            repository: repository.await.unwrap(),
            store,
            cluster: ClusterName::default(),
            state_dir: tempfile::tempdir().unwrap(),
            last_snapshot: None,
            nonce: 0,
            signer,
        };

        for apply_step in steps {
            world.apply_step(apply_step).await;
        }
        world.store.take_requests();
        world
    }

    async fn apply_step(&mut self, apply_step: &Step) {
        match apply_step {
            Step::Save(etcd, second, revision, compacted) => {
                self.save(*etcd, *second, *revision, *compacted, Some(MemberId(1))).await;
            }
            Step::Import(etcd, second, revision) => {
                self.save(*etcd, *second, *revision, 0, None).await;
            }
            Step::BeginTimeline(etcd, number, after) => {
                self.begin_timeline(*etcd, *number, *after).await;
            }
            Step::Archive(segment) => self.archive(segment).await,
            Step::Deny(substring, revision) => {
                let keys = self.keys_matching(substring, *revision).await;
                self.store.unreadable.lock().unwrap().extend(keys);
            }
            Step::KeepStagingKeys => self.store.refuses_copies.store(true, Ordering::SeqCst),
            Step::RecordLocalState => {
                let memory = self.memory();
                memory.missing_changes(&self.repository, &self.cluster, now()).await.unwrap();
            }
            Step::Overwrite(substring, revision) => {
                for key in self.keys_matching(substring, *revision).await {
                    let bytes = Bytes::from_static(b"etcdr-segment 1\nno head\n-\n\n");
                    self.store.put(&key, bytes.into()).await.unwrap();
                }
            }
            Step::FlipBit(substring, revision) => {
                for key in self.keys_matching(substring, *revision).await {
                    let bytes = self.store.get(&key).await.unwrap().bytes().await.unwrap();
                    let mut bytes = bytes.to_vec();
                    *bytes.last_mut().unwrap() ^= 1;
                    self.store.put(&key, bytes.into()).await.unwrap();
                }
            }
            Step::Delete(substring, revision) => {
                for key in self.keys_matching(substring, *revision).await {
                    self.store.delete(&key).await.unwrap();
                }
            }
        }
    }

    /// Returns the object keys that contain `substring` and, unless it is 0, `revision`.
    async fn keys_matching(&self, substring: &str, revision: i64) -> Vec<Path> {
        let keys = list_object_keys(self.store.as_ref()).await;
        let revision = if revision == 0 { String::new() } else { format!("{revision:020}") };
        let matching = keys.iter().filter(|key| key.contains(substring) && key.contains(&revision));
        matching.map(|key| Path::from(key.as_str())).collect()
    }

    async fn save(
        &mut self,
        etcd: TestCluster,
        second: i64,
        revision: i64,
        compacted: i64,
        member_id: Option<MemberId>,
    ) {
        self.nonce += 1;
        let id = SnapshotId::new(at_second(second), Revision(revision), self.nonce);

        let mut writer = Writer::create(std::io::Cursor::new(Vec::new()), 4096).unwrap();
        writer.bucket(b"key").unwrap();
        // Compaction keeps the last change to each of the three keys.
        for revision in (compacted - 2).max(revision - 300).max(1)..=revision {
            let (row_key, message) = etcd.row(revision);
            writer.row(&row_key.encode(), &message).unwrap();
        }
        let mut data = writer.finish().unwrap().into_inner();
        data.extend(Sha256Digest::of(&data).as_bytes().to_vec());

        let options = SealOptions { level: 1, workers: 1, ..SealOptions::new(None) };
        let repository = &self.repository;
        let hasher = RunningSha256::new();
        let upload =
            repository.begin_image(&self.cluster, options, id.time(), self.nonce, hasher, 0);
        let mut upload = upload.await.unwrap();
        upload.write(Bytes::from(data.clone())).await.unwrap();
        let (staged, _) = upload.finish().await.unwrap();
        let stored = repository.publish_image(staged, &id).await.unwrap();
        let image = repository.read_back(&stored).await.unwrap().describe(Sha256Digest::of(&data));

        let manifest = Manifest {
            cluster_id: Some(ClusterId(etcd.id)),
            source: Source { member_id, ..Source::default() },
            raft_index: u64::try_from(revision + etcd.raft_offset).ok().map(RaftIndex),
            compact_revision: (compacted > 0).then_some(Revision(compacted)),
            ..test_manifest(&id, &data, image)
        };
        repository.commit(manifest, self.signer.as_ref()).await.unwrap();
        self.last_snapshot = Some(id);
    }

    async fn begin_timeline(&self, etcd: TestCluster, number: u16, after: Option<Predecessor>) {
        let base = self.last_snapshot.unwrap();
        let after = after.map(|after| TimelineAfter {
            timeline: TimelineId { cluster_id: ClusterId(after.cluster), number: after.number },
            why: "a test".to_owned(),
            apart: after.apart,
            agreed_until: after.agreed_until.map(Revision),
        });
        let record = TimelineRecord {
            format: STREAM_FORMAT,
            cluster: self.cluster.clone(),
            timeline: etcd.timeline(number),
            begun_at: base.time(),
            base,
            after,
            by: "a".to_owned(),
            secret: None,
        };
        assert!(self.repository.begin_timeline(&record).await.unwrap());
    }

    async fn archive(&self, segment: &Segment) {
        let Segment { kind, etcd, number, revisions, second, ahead, late, anchor } =
            segment.clone();
        let (first, last) = (*revisions.start(), *revisions.end());
        let time = |revision: i64| at_second(second + ahead + revision - first);

        let mut encoder = Encoder::default();
        let mut times = Vec::new();
        for revision in revisions {
            let (row_key, message) = etcd.row(revision);
            encoder.row(row_key, &message).unwrap();
            let millis = u64::try_from(time(revision).timestamp_millis()).unwrap();
            times.push(ReceiveTime { revision: Revision(revision), millis, late });
        }
        let encoded = encoder.finish(&times, b"");

        let mut header = SegmentHeader {
            format: STREAM_FORMAT,
            kind,
            cluster: self.cluster.clone(),
            timeline: etcd.timeline(number),
            repository_id: None,
            first: Revision(first),
            last: Revision(last),
            rows: encoded.rows,
            sum: encoded.sum.into(),
            from: time(first),
            to: time(last),
            until: Some(time(last + 2)),
            late,
            writer: SegmentWriter {
                agent: "a".to_owned(),
                instance: "1".to_owned(),
                member: MemberId(1),
                server: "3.6.0".to_owned(),
            },
            body: SegmentBody {
                stored_size: 0,
                stored_sha256: Sha256Digest::of(b""),
                frames: 0,
                recipients: Vec::new(),
            },
            hash_kv: None,
            accounts: None,
            changed_accounts: None,
            secret: None,
            known_secret: None,
            begun: None,
            extra: serde_json::Map::new(),
        };

        if let Some(anchor) = anchor {
            let mut earlier = Encoder::default();
            for (row_key, message) in (anchor + 1..first).map(|revision| etcd.row(revision)) {
                earlier.row(row_key, &message).unwrap();
            }
            let start = Position::anchored_at(Revision(anchor));
            header.set_start_position(
                start.advance(Revision(first - 1), earlier.finish(&[], b"").sum),
            );
        }

        let sealed = SealedSegment::seal(
            header,
            PackedBlocks::from_blocks(&encoded.blocks).unwrap(),
            None,
            self.signer.as_ref(),
        )
        .await
        .unwrap();
        assert!(self.repository.write_segment(&sealed).await.unwrap());

        let prefix = if kind == SegmentKind::Live { "/live/" } else { "/packs/" };
        let stored_at = at_second(second + last - first + 1);
        for key in self.keys_matching(&format!("{prefix}{}", etcd.timeline(number)), first).await {
            self.store.stored_at.lock().unwrap().insert(key, stored_at);
        }
    }

    /// Simulates an agent that replaces short segments with the merged segment `pack` during the
    /// next read of a short segment.
    pub(crate) async fn merge_on_next_read(&self, pack: Segment) {
        let (first, last) = (*pack.revisions.start(), *pack.revisions.end());
        self.archive(&pack).await;

        let mut changes = Vec::new();
        for key in self.keys_matching("/packs/", first).await {
            let bytes = self.store.get(&key).await.unwrap().bytes().await.unwrap();
            self.store.delete(&key).await.unwrap();
            changes.push((key, Some(bytes)));
        }
        for revision in first..=last {
            let short = self.keys_matching("/live/", revision).await;
            changes.extend(short.into_iter().map(|key| (key, None)));
        }
        *self.store.pending_writes.lock().unwrap() = changes;
    }

    pub(crate) fn memory(&self) -> Memory {
        let mut settings = Settings::default();
        settings.config.repository.url = "file:///repository".to_owned();
        settings.user_state = Some(self.state_dir.path().to_owned());
        Memory::from_settings(&settings)
    }

    /// Resolves a name: `now`, `r50` for revision 50, or `t50` for second 50. A suffix such as `@7`
    /// selects an etcd cluster.
    pub(crate) async fn find(&self, query: &str) -> Result<Option<FoundPoint>, Error> {
        let (name, cluster_id) = query.split_once('@').unwrap_or((query, ""));
        let name = match name.split_at(1) {
            ("r", revision) => PointName::Revision(revision.parse().unwrap()),
            ("t", second) => PointName::At(at_second(second.parse().unwrap())),
            _ => PointName::Now,
        };

        let identities = Identities::none();
        let finder = Finder::new(&self.repository, &self.cluster, &identities, now());
        let finder = finder.with_memory(self.memory());
        finder.find(name, cluster_id.parse().ok().map(ClusterId)).await
    }
}
