//! A repository that is crafted object by object, in memory, and a store that counts requests.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use chrono::{DateTime, TimeDelta, Utc};
use etcdr_operations::archive::{Error, Finder, FoundMoment, MomentName};
use etcdr_operations::settings::Settings;
use etcdr_operations::trust::memory::Memory;
use etcdr_repository::{
    Identities, Location, PackedBlocks, Repository, SealOptions, SealedSegment,
};
use etcdr_restore_engine::bolt::writer::Writer;
use etcdr_restore_engine::mvcc::RowKey;
use etcdr_restore_engine::segment::{Encoder, Received};
use etcdr_schemas::manifest::{Manifest, Source};
use etcdr_schemas::repository::RepositoryInfo;
use etcdr_schemas::stream::{
    HistoryAfter, HistoryId, HistoryRecord, STREAM_FORMAT, SegmentBody, SegmentHead, SegmentKind,
    SegmentWriter,
};
use etcdr_schemas::{
    ClusterId, ClusterName, MemberId, RaftIndex, Revision, RunningSha256, Sha256Digest, SnapshotId,
};
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt as _, PutMultipartOptions, PutOptions, PutPayload, PutResult,
};
use tempfile::TempDir;

use super::support::{Keys, info, keys_in, manifest, patience, time};

/// Counts requests, and says when objects were stored.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    inner: InMemory,
    asked: Mutex<Vec<String>>,
    stored: Mutex<BTreeMap<Path, DateTime<Utc>>>,
    /// What an agent does when a short segment is read next: it writes objects, or deletes them.
    meanwhile: Mutex<Vec<(Path, Option<Bytes>)>>,
}

impl Requests {
    fn note(&self, what: &str, key: &dyn fmt::Display) {
        self.asked.lock().unwrap().push(format!("{what} {key}"));
    }

    /// Those since the last look.
    pub(crate) fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.asked.lock().unwrap())
    }
}

impl fmt::Display for Requests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a store that counts")
    }
}

type Stored<T> = object_store::Result<T>;

#[async_trait::async_trait]
impl ObjectStore for Requests {
    async fn put_opts(&self, at: &Path, body: PutPayload, how: PutOptions) -> Stored<PutResult> {
        self.inner.put_opts(at, body, how).await
    }

    async fn put_multipart_opts(
        &self,
        at: &Path,
        how: PutMultipartOptions,
    ) -> Stored<Box<dyn MultipartUpload>> {
        self.inner.put_multipart_opts(at, how).await
    }

    async fn get_opts(&self, at: &Path, how: GetOptions) -> Stored<GetResult> {
        self.note("get", at);
        if at.as_ref().contains("/live/") {
            let meanwhile = std::mem::take(&mut *self.meanwhile.lock().unwrap());
            for (key, bytes) in meanwhile {
                match bytes {
                    Some(bytes) => drop(self.inner.put(&key, bytes.into()).await?),
                    None => self.inner.delete(&key).await?,
                }
            }
        }
        self.inner.get_opts(at, how).await
    }

    fn delete_stream(
        &self,
        all: BoxStream<'static, Stored<Path>>,
    ) -> BoxStream<'static, Stored<Path>> {
        self.inner.delete_stream(all)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Stored<ObjectMeta>> {
        self.note("list", &prefix.cloned().unwrap_or_default());
        let stored = self.stored.lock().unwrap().clone();
        let dated = move |one: Stored<ObjectMeta>| {
            one.map(|one| {
                let last_modified = stored.get(&one.location).copied().unwrap_or(one.last_modified);
                ObjectMeta { last_modified, ..one }
            })
        };
        self.inner.list(prefix).map(dated).boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Stored<ListResult> {
        self.note("folders", &prefix.cloned().unwrap_or_default());
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, how: CopyOptions) -> Stored<()> {
        self.inner.copy_opts(from, to, how).await
    }
}

/// A cluster. Its rows have the value of the last state that had begun by their revision, and
/// `index` is that of raft's log at revision 0.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Line {
    pub(crate) cluster: u64,
    pub(crate) states: &'static [(i64, &'static str)],
    pub(crate) index: i64,
}

impl Line {
    const fn history(self, number: u16) -> HistoryId {
        HistoryId { cluster_id: ClusterId(self.cluster), number }
    }

    /// The row of a revision: three keys take turns.
    fn row(self, revision: i64) -> (RowKey, Vec<u8>) {
        let value = self.states.iter().rfind(|(since, _)| *since <= revision).unwrap().1;
        let key = format!("k{}", revision % 3);
        let revision_field = |number: u8| [vec![number << 3], varint(revision)].concat();
        let text = |number: u8, text: &str| {
            let size = u8::try_from(text.len()).unwrap();
            [&[number << 3 | 2, size], text.as_bytes()].concat()
        };
        let fields = [text(1, &key), revision_field(2), revision_field(3), vec![0x20, 1]].concat();
        (RowKey::put(Revision(revision), 0), [fields, text(5, value)].concat())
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

/// Changes that an agent archives.
#[derive(Debug, Clone)]
pub(crate) struct Segment {
    kind: SegmentKind,
    line: Line,
    number: u16,
    revisions: RangeInclusive<i64>,
    /// When the first revision came; the others come second by second.
    second: i64,
    /// By how much the writer's clock is ahead.
    ahead: i64,
    late: bool,
}

pub(crate) const fn live(
    line: Line,
    number: u16,
    revisions: RangeInclusive<i64>,
    second: i64,
) -> Segment {
    let kind = SegmentKind::Live;
    Segment { kind, line, number, revisions, second, ahead: 0, late: false }
}

impl Segment {
    pub(crate) fn packed(self) -> Self {
        Self { kind: SegmentKind::Pack, ..self }
    }

    pub(crate) fn ahead(self, ahead: i64) -> Self {
        Self { ahead, ..self }
    }

    pub(crate) fn late(self) -> Self {
        Self { late: true, ..self }
    }
}

/// The history before another one, and whether etcd had other rows.
#[derive(Debug, Clone, Copy)]
pub(crate) struct After {
    pub(crate) cluster: u64,
    pub(crate) number: u16,
    pub(crate) apart: bool,
    pub(crate) agreed_until: Option<i64>,
}

pub(crate) const fn after(cluster: u64, number: u16, apart: bool) -> Option<After> {
    Some(After { cluster, number, apart, agreed_until: None })
}

/// What happens to a repository.
#[derive(Debug, Clone)]
pub(crate) enum Step {
    /// A member gives a snapshot, at a second, of a revision, compacted up to another one.
    Saved(Line, i64, i64, i64),
    /// Somebody imports one.
    Imported(Line, i64, i64),
    /// A history begins with the last snapshot.
    Begun(Line, u16, Option<After>),
    /// Changes are archived.
    Archived(Segment),
    /// An object is overwritten that has this in its key, and this number.
    Spoiled(&'static str, i64),
    /// One bit at its end is another one.
    Flipped(&'static str, i64),
    /// Objects are deleted; 0: whatever their number is.
    Deleted(&'static str, i64),
    /// This machine looks at what is there.
    Looked,
}

/// A repository, and what this machine remembers of it.
pub(crate) struct World {
    pub(crate) store: Arc<Requests>,
    pub(crate) repository: Repository,
    pub(crate) cluster: ClusterName,
    state: TempDir,
    last: Option<SnapshotId>,
    nonce: u32,
}

pub(crate) fn at(second: i64) -> DateTime<Utc> {
    time(0) + TimeDelta::seconds(second)
}

/// When somebody looks.
pub(crate) fn now() -> DateTime<Utc> {
    at(3600)
}

impl World {
    pub(crate) async fn after(steps: &[Step]) -> Self {
        let store = Arc::new(Requests::default());
        let info =
            RepositoryInfo { recipients: Vec::new(), unencrypted: true, ..info(&Keys::new()) };
        let location = Location::memory();
        let repository = Repository::init_on(Arc::clone(&store) as _, &location, patience(), info);
        let mut world = Self {
            repository: repository.await.unwrap(),
            store,
            cluster: ClusterName::default(),
            state: tempfile::tempdir().unwrap(),
            last: None,
            nonce: 0,
        };
        for step in steps {
            world.step(step).await;
        }
        world.store.take();
        world
    }

    async fn step(&mut self, step: &Step) {
        match step {
            Step::Saved(line, second, revision, compacted) => {
                self.save(*line, *second, *revision, *compacted, Some(MemberId(1))).await;
            }
            Step::Imported(line, second, revision) => {
                self.save(*line, *second, *revision, 0, None).await;
            }
            Step::Begun(line, number, after) => self.begin(*line, *number, *after).await,
            Step::Archived(segment) => self.archive(segment).await,
            Step::Looked => {
                let memory = self.memory();
                memory.missing_changes(&self.repository, &self.cluster, now()).await.unwrap();
            }
            Step::Spoiled(part, number) => {
                for key in self.named(part, *number).await {
                    let bytes = Bytes::from_static(b"etcdr-segment 1\nno head\n-\n\n");
                    self.store.put(&key, bytes.into()).await.unwrap();
                }
            }
            Step::Flipped(part, number) => {
                for key in self.named(part, *number).await {
                    let bytes = self.store.get(&key).await.unwrap().bytes().await.unwrap();
                    let mut bytes = bytes.to_vec();
                    *bytes.last_mut().unwrap() ^= 1;
                    self.store.put(&key, bytes.into()).await.unwrap();
                }
            }
            Step::Deleted(part, number) => {
                for key in self.named(part, *number).await {
                    self.store.delete(&key).await.unwrap();
                }
            }
        }
    }

    async fn named(&self, part: &str, number: i64) -> Vec<Path> {
        let all = keys_in(self.store.as_ref()).await;
        let number = if number == 0 { String::new() } else { format!("{number:020}") };
        let wanted = all.iter().filter(|key| key.contains(part) && key.contains(&number));
        wanted.map(|key| Path::from(key.as_str())).collect()
    }

    async fn save(
        &mut self,
        line: Line,
        second: i64,
        revision: i64,
        compacted: i64,
        member_id: Option<MemberId>,
    ) {
        self.nonce += 1;
        let id = SnapshotId::new(at(second), Revision(revision), self.nonce);
        let mut writer = Writer::create(std::io::Cursor::new(Vec::new()), 4096).unwrap();
        writer.bucket(b"key").unwrap();
        // Of what is compacted, the last change of each key stays.
        for revision in (compacted - 2).max(revision - 300).max(1)..=revision {
            let (at, message) = line.row(revision);
            writer.row(&at.encode(), &message).unwrap();
        }
        let mut data = writer.finish().unwrap().into_inner();
        data.extend(Sha256Digest::of(&data).as_bytes().to_vec());
        let options = SealOptions { level: 1, workers: 1, ..SealOptions::new(None) };
        let (repository, hasher) = (&self.repository, RunningSha256::new());
        let begun = repository.begin_image(&self.cluster, options, id.time(), self.nonce, hasher);
        let mut upload = begun.await.unwrap();
        upload.write(Bytes::from(data.clone())).await.unwrap();
        let (staged, _) = upload.finish().await.unwrap();
        let stored = repository.publish_image(staged, &id).await.unwrap();
        let image = repository.read_back(&stored).await.unwrap().describe(Sha256Digest::of(&data));
        let manifest = Manifest {
            cluster_id: Some(ClusterId(line.cluster)),
            source: Source { member_id, ..Source::default() },
            raft_index: u64::try_from(revision + line.index).ok().map(RaftIndex),
            compact_revision: (compacted > 0).then_some(Revision(compacted)),
            ..manifest(&id, &data, image)
        };
        repository.commit(manifest, None).await.unwrap();
        self.last = Some(id);
    }

    async fn begin(&self, line: Line, number: u16, after: Option<After>) {
        let base = self.last.unwrap();
        let after = after.map(|after| HistoryAfter {
            history: HistoryId { cluster_id: ClusterId(after.cluster), number: after.number },
            why: "a test".to_owned(),
            apart: after.apart,
            agreed_until: after.agreed_until.map(Revision),
        });
        let (cluster, history, begun_at) =
            (self.cluster.clone(), line.history(number), base.time());
        let (format, by) = (STREAM_FORMAT, "a".to_owned());
        let record = HistoryRecord { format, cluster, history, begun_at, base, after, by };
        assert!(self.repository.begin_history(&record).await.unwrap());
    }

    async fn archive(&self, segment: &Segment) {
        let Segment { kind, line, number, revisions, second, ahead, late } = segment.clone();
        let (first, last) = (*revisions.start(), *revisions.end());
        let time = |revision: i64| at(second + ahead + revision - first);
        let (mut encoder, mut times) = (Encoder::default(), Vec::new());
        for revision in revisions {
            let (at, message) = line.row(revision);
            encoder.row(at, &message).unwrap();
            let millis = u64::try_from(time(revision).timestamp_millis()).unwrap();
            times.push(Received { revision: Revision(revision), millis, late });
        }
        let encoded = encoder.finish(&times, b"");
        let head = SegmentHead {
            format: STREAM_FORMAT,
            kind,
            cluster: self.cluster.clone(),
            history: line.history(number),
            repository_id: None,
            first: Revision(first),
            last: Revision(last),
            rows: encoded.rows,
            sum: encoded.sum,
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
            begun: None,
            extra: serde_json::Map::new(),
        };
        let sealed =
            SealedSegment::seal(head, PackedBlocks::of(&encoded.blocks).unwrap(), None, None)
                .await
                .unwrap();
        assert!(self.repository.write_segment(&sealed).await.unwrap());
        let part = if kind == SegmentKind::Live { "/live/" } else { "/packs/" };
        let stored = at(second + last - first + 1);
        for key in self.named(&format!("{part}{}", line.history(number)), first).await {
            self.store.stored.lock().unwrap().insert(key, stored);
        }
    }

    /// Lets an agent put a pack in the place of its short segments while somebody looks.
    pub(crate) async fn pack_meanwhile(&self, pack: Segment) {
        let (first, last) = (*pack.revisions.start(), *pack.revisions.end());
        self.archive(&pack).await;
        let mut changes = Vec::new();
        for key in self.named("/packs/", first).await {
            let bytes = self.store.get(&key).await.unwrap().bytes().await.unwrap();
            self.store.delete(&key).await.unwrap();
            changes.push((key, Some(bytes)));
        }
        for revision in first..=last {
            let short = self.named("/live/", revision).await;
            changes.extend(short.into_iter().map(|key| (key, None)));
        }
        *self.store.meanwhile.lock().unwrap() = changes;
    }

    pub(crate) fn memory(&self) -> Memory {
        let mut settings = Settings::default();
        settings.config.repository.url = "file:///repository".to_owned();
        settings.user_state = Some(self.state.path().to_owned());
        Memory::of(&settings)
    }

    /// Looks for a moment: `now`, `r50`, or `t50` for second 50; `now@7` of one etcd cluster.
    pub(crate) async fn find(&self, question: &str) -> Result<Option<FoundMoment>, Error> {
        let (name, cluster_id) = question.split_once('@').unwrap_or((question, ""));
        let name = match name.split_at(1) {
            ("r", revision) => MomentName::Revision(revision.parse().unwrap()),
            ("t", second) => MomentName::At(at(second.parse().unwrap())),
            _ => MomentName::Now,
        };
        let identities = Identities::none();
        let finder = Finder::new(&self.repository, &self.cluster, &identities, now());
        let finder = finder.with_memory(self.memory());
        finder.find(name, cluster_id.parse().ok().map(ClusterId)).await
    }
}
