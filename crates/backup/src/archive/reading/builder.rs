//! Rebuilds the database at a recovery point by replaying segments on a base snapshot.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::iter::Peekable;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use etcdr_repository::{
    Identities, ListedSegment, OpenSegment, RandomImage, Repository, SealedImage,
};
use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::facts::{ImageFacts, facts};
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::local_copy::{LocalCopy, ReplaySpace};
use etcdr_restore_engine::mvcc::{RowKey, TakeRow};
use etcdr_restore_engine::outfile::OutFile;
use etcdr_restore_engine::replay::{
    FirstPass, GuessReason, GuessedTtl, ReplayTarget, RowSource, complete_replay, replay_hash,
};
use etcdr_restore_engine::restore::WrittenRecords;
use etcdr_restore_engine::segment::Decoder;
use etcdr_restore_engine::{Error as EngineError, write_in_background};
use etcdr_schemas::checksums::{Checksum, ChecksumSecret};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::History;
use etcdr_schemas::stream::{Position, SegmentHeader, StreamHash};
use etcdr_schemas::{
    Diagnose as _, ExitCode, Notice, NoticeKind, Progress, ReadAt as _, Revision, RunningSha256,
    Sha256Digest,
};
use etcdr_setup::support::download_cache::{DATABASES_PER_RESTORE, with_private_cache};
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, spawn_blocking};

use super::finder::Finder;
use super::joins::JoinCheck;
use super::metadata::SegmentMetadata;
use super::read_plan::{MAX_PREFETCHED_SEGMENTS, ReadPlan};
use crate::Error;
use crate::archive::graph::recovery_point::FoundPoint;

/// The maximum number of segments that are searched for a compact revision before assuming that
/// there was no compaction.
const MAX_COMPACTION_LOOKUPS: usize = 3;
/// The number of blocks at the end of a segment that are searched for compaction metadata.
const TRAILING_METADATA_BLOCKS: usize = 2;
/// The maximum number of lease IDs listed in one notice.
const MAX_LEASES_PER_NOTICE: usize = 5;

/// The data from the repository that is needed to rebuild a recovery point.
struct ArchiveReplayInput {
    snapshot_data: SealedImage,
    base_snapshot: Arc<RandomImage>,
    /// The disk space that a sort of the snapshot takes: its stored data, and its pages in use.
    sort_bytes: u64,
    changes: ArchivedChanges,
    /// The snapshot's checksum and the timeline ID. Together with the revision, they identify the
    /// database contents.
    source_identity: String,
}

/// The changes that lead from a base snapshot to a recovery point.
struct ArchivedChanges {
    segments: SegmentRecordSource,
    /// The HashKV values that the members reported, from the base snapshot and the segments.
    reported_kv_hashes: Vec<StreamHash<Checksum>>,
    revision: Revision,
}

impl Finder<'_> {
    /// Writes the database at a recovery point to `file`, and verifies it against the HashKV that
    /// the members reported.
    ///
    /// # Errors
    /// Fails if the snapshot or a segment is unreadable or corrupt, or if the file cannot be
    /// written. The file is then removed.
    pub async fn write(
        &self,
        point: &FoundPoint,
        history: History,
        file: OutFile,
        progress: Arc<dyn Progress>,
    ) -> Result<WrittenPoint, Error> {
        let repository = with_private_cache(self.repository, file.dir());
        let finder = self.with_repository(&repository);

        finder.write_or_name_segment(point, history, file, progress, &Arc::default()).await
    }

    /// Like [`Finder::write`]. If a segment is unusable, stores its key in `failed_segment`.
    pub(super) async fn write_or_name_segment(
        &self,
        point: &FoundPoint,
        history: History,
        file: OutFile,
        progress: Arc<dyn Progress>,
        failed_segment: &Arc<OnceLock<String>>,
    ) -> Result<WrittenPoint, Error> {
        let written = self.replay_to_file(point, history, file, progress, failed_segment).await;
        written.map_err(|error| name_corrupt_object(error, point, failed_segment))
    }

    /// Replays the changes into `file`. If a segment is unreadable, stores its object key in
    /// `failed_segment`.
    async fn replay_to_file(
        &self,
        point: &FoundPoint,
        history: History,
        file: OutFile,
        progress: Arc<dyn Progress>,
        failed_segment: &Arc<OnceLock<String>>,
    ) -> Result<WrittenPoint, Error> {
        let input = self.open_replay_input(point, failed_segment).await?;
        let needs_summary = self.summarizes_records;

        let work = move || {
            let ArchiveReplayInput {
                snapshot_data,
                base_snapshot,
                sort_bytes,
                mut changes,
                source_identity,
            } = input;
            let changed_bytes = changes.segments.record_bytes().unwrap_or_default();
            let database_bytes = base_snapshot.size().saturating_add(changed_bytes);
            let reserved = database_bytes.saturating_mul(DATABASES_PER_RESTORE);
            let space = ReplaySpace { reserved, saved: sort_bytes };
            let base = LocalCopy::beside(&file, &*base_snapshot, space);
            if base.has_file() {
                snapshot_data.expect_single_pass();
            }

            let db = Db::open(base)?.with_scratch_for(&file);
            let first = FirstPass::read(&db, &mut changes.segments, changes.revision, &*progress)?;
            let (target, reported) = changes.choose_target(&first.facts()?, history)?;
            let (mut file, (hash, guessed_ttls, records)) = write_in_background(file, |out| {
                let (segments, progress) = (&mut changes.segments, progress.as_ref());
                let (replayed, records) =
                    complete_replay(&first, segments, target, needs_summary, out, progress)?;
                Ok((replayed.hash, replayed.guessed_ttls, records))
            })?;
            let proven = changes.require_reported_hash(hash, reported)?;

            let content = format!("{source_identity} {} {:?}", target.at, target.compacted);
            drop(first);
            // Freeing the copy takes about as long as the sync. The restore then needs its space.
            std::thread::scope(|scope| {
                scope.spawn(move || drop(db));
                file.end_write_behind()
            })?;
            let size = file.current_path().metadata()?.len();

            Ok(WrittenPoint {
                file,
                size,
                fingerprint: Sha256Digest::of(content.as_bytes()),
                history: target.history(),
                records: records.map(Arc::new),
                proven,
                guessed_ttls,
            })
        };
        spawn_blocking(work).await?
    }

    /// Replays the changes up to a recovery point without writing anything, and verifies the result
    /// against the members' HashKV. Returns that hash, or `None` if no usable hash was recorded.
    ///
    /// # Errors
    /// Fails if the snapshot or a segment is unreadable or corrupt, or if the hash does not match.
    pub async fn verify_hash(
        &self,
        point: &FoundPoint,
        progress: Arc<dyn Progress>,
    ) -> Result<Option<StreamHash>, Error> {
        self.replay_to_hash(point, progress, &Arc::default()).await
    }

    /// Like [`Finder::verify_hash`]. If a segment is unusable, stores its key in `failed_segment`.
    pub(super) async fn replay_to_hash(
        &self,
        point: &FoundPoint,
        progress: Arc<dyn Progress>,
        failed_segment: &Arc<OnceLock<String>>,
    ) -> Result<Option<StreamHash>, Error> {
        let ArchiveReplayInput { base_snapshot, mut changes, .. } =
            self.open_replay_input(point, failed_segment).await?;
        let work = move || {
            let db = Db::open(&*base_snapshot)?;
            let (target, reported) = changes.choose_target(&facts(&db)?, History::All)?;
            let hash = replay_hash(&db, &mut changes.segments, target, progress.as_ref())?;
            changes.require_reported_hash(hash, reported)
        };
        spawn_blocking(work).await?
    }

    /// Returns a blocking reader for the records between the base snapshot and a recovery point.
    pub fn segment_record_source(&self, point: &FoundPoint) -> SegmentRecordSource {
        SegmentRecordSource {
            reader: SegmentReader {
                runtime_handle: Handle::current(),
                repository: self.repository.clone(),
                identities: self.identities.clone(),
            },
            segments: point.segments.clone(),
            base_position: point.base_position,
            secret: None,
            base_snapshot: None,
            metadata: SegmentMetadata::default(),
            unreadable_segment_key: Arc::default(),
        }
    }

    /// Returns the manifest of the base snapshot, and reads it only if the search has not kept it.
    pub async fn base_manifest(&self, point: &FoundPoint) -> Result<Arc<Manifest>, Error> {
        match &point.base_manifest {
            Some(manifest) if manifest.id == point.base => Ok(Arc::clone(manifest)),
            _ => Ok(self.repository.manifest(self.cluster, &point.base).await?.manifest.into()),
        }
    }

    async fn open_replay_input(
        &self,
        point: &FoundPoint,
        failed_segment: &Arc<OnceLock<String>>,
    ) -> Result<ArchiveReplayInput, Error> {
        let manifest = self.base_manifest(point).await?;
        let mut segments = self.segment_record_source(point);
        segments.unreadable_segment_key = Arc::clone(failed_segment);
        if let Some(cache) = self.repository.download_cache() {
            let changed_bytes = segments.record_bytes().unwrap_or_default();
            cache.expect_database(manifest.image.plain_size.saturating_add(changed_bytes));
        }

        let image = self.repository.open_image(&manifest.image, self.identities).await?;
        let base_snapshot = Arc::new(image.random());
        segments.base_snapshot = Some(Arc::clone(&base_snapshot));
        let hashes = point.segments.iter().filter_map(|(_, header)| header.hash_kv.clone());
        let reported_kv_hashes = snapshot_hash_kv(&manifest).into_iter().chain(hashes).collect();
        let used_bytes = manifest.db_size_in_use.unwrap_or(manifest.db_size);
        Ok(ArchiveReplayInput {
            base_snapshot,
            sort_bytes: manifest.image.stored_size.saturating_add(used_bytes),
            changes: ArchivedChanges { segments, reported_kv_hashes, revision: point.revision },
            source_identity: format!("{} {}", image.sha256().await?, point.timeline),
            snapshot_data: image,
        })
    }
}

impl ArchivedChanges {
    /// Returns the target of a replay on a snapshot, and the hash to verify the result against.
    fn choose_target(
        &self,
        facts: &ImageFacts,
        history: History,
    ) -> Result<(ReplayTarget, Option<StreamHash<Checksum>>), Error> {
        let at = self.revision;

        // A hash from before the snapshot's last compaction includes records that the snapshot
        // lacks.
        let snapshot_compacted = facts.compact_revision.map_or(-1, |compacted| compacted.0);
        // If the members disagreed, the correct hash is unknown.
        let is_usable = |hash: &&StreamHash<Checksum>| {
            hash.revision <= at
                && hash.compact_revision >= snapshot_compacted
                && hash.dissented.is_empty()
        };
        let reference_hash = self
            .reported_kv_hashes
            .iter()
            .filter(is_usable)
            .max_by_key(|hash| hash.revision)
            .cloned();

        let compacted = match history {
            History::Current => Some(at),
            History::All => {
                let recorded = reference_hash.as_ref().map(|hash| Revision(hash.compact_revision));
                recorded.max(self.segments.compact_revision_at(at)?)
            }
        };
        let target = ReplayTarget {
            at,
            snapshot: facts.revision,
            compacted: compacted
                .filter(|compacted| (snapshot_compacted + 1..=at.0).contains(&compacted.0)),
            hashed: reference_hash.as_ref().map(|hash| (hash.revision, hash.compact_revision)),
        };
        Ok((target, reference_hash))
    }

    /// Fails if the hash of a finished replay differs from the one that the members reported.
    /// Returns the reported hash, which the replayed segments allow to be decrypted.
    fn require_reported_hash(
        &self,
        found: Option<u32>,
        reported: Option<StreamHash<Checksum>>,
    ) -> Result<Option<StreamHash>, Error> {
        let reported = reported.and_then(|hash| hash.plain(self.segments.secret.as_ref()));
        match found.zip(reported.as_ref()) {
            Some((found, reported)) if found != reported.hash => {
                Err(Error::Differs { revision: reported.revision })
            }
            _ => Ok(reported),
        }
    }
}

/// Attributes corruption to `failed_segment`, or else to the base snapshot.
pub(super) fn name_corrupt_object(
    error: Error,
    point: &FoundPoint,
    failed_segment: &OnceLock<String>,
) -> Error {
    if error.diagnosis().code != ExitCode::Damaged {
        return error;
    }

    let source = Box::new(error);
    match failed_segment.get().cloned() {
        Some(key) => Error::DamagedSegment { key, before: None, source },
        None => Error::Damaged { revision: point.revision, base: point.base, source },
    }
}

/// The database file that was rebuilt for a recovery point. Dropping this value deletes the file.
#[derive(Debug)]
pub struct WrittenPoint {
    file: OutFile,
    /// The size of the file in bytes.
    pub size: u64,
    /// A fingerprint that is equal for exactly those databases that were rebuilt for the same
    /// recovery point in the same way.
    pub fingerprint: Sha256Digest,
    /// Whether the database contains the revision history or only the current revision.
    pub history: History,
    /// What was noted about the records while they were written, if anything.
    pub records: Option<Arc<WrittenRecords>>,
    /// The members' most recent HashKV up to the recovery point, which the rebuilt records match.
    /// `None` if no usable hash was recorded.
    pub proven: Option<StreamHash>,
    guessed_ttls: Vec<GuessedTtl>,
}

impl WrittenPoint {
    /// Returns notes about the leases whose TTL had to be guessed.
    #[must_use]
    pub(crate) fn lease_notices(&self) -> Vec<Notice> {
        self.guessed_ttls.iter().map(guessed_lease_ttl_notice).collect()
    }

    /// Returns the path at which the file can be read for as long as this value exists.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.file.current_path()
    }

    /// Opens the database. Unlike [`Self::path`], this also works if the file is encrypted.
    pub fn reader(&self) -> Result<LocalFile, EngineError> {
        self.file.reader()
    }

    /// Converts the database into a snapshot file by appending etcd's checksum. Returns the SHA-256
    /// of the whole file.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written.
    pub async fn append_checksum(&mut self) -> Result<Sha256Digest, Error> {
        let reader = self.reader()?;
        let mut hasher = spawn_blocking(move || hash_file(&reader)).await??;
        let trailer = hasher.clone().finish();
        self.file.seek(SeekFrom::Start(self.size))?;
        self.file.write_all(trailer.as_bytes())?;

        self.size += Sha256Digest::LEN as u64;
        hasher.update(trailer.as_bytes());
        Ok(hasher.finish())
    }

    /// Moves the file to its final path, so that it is not deleted on drop.
    ///
    /// # Errors
    /// Fails if the final path already exists or an I/O error occurs. The file is then deleted.
    pub fn keep(self) -> Result<(), Error> {
        Ok(self.file.commit()?)
    }
}

fn guessed_lease_ttl_notice(GuessedTtl { reason, ttl, leases }: &GuessedTtl) -> Notice {
    let listed = leases.iter().take(MAX_LEASES_PER_NOTICE).map(|id| format!("{id:016x}"));
    let listed = listed.collect::<Vec<_>>().join(", ");
    let subject = match leases.len() {
        1 => format!("lease {listed}"),
        ..=MAX_LEASES_PER_NOTICE => format!("leases {listed}"),
        count => format!("{count} leases ({listed}, ...)"),
    };

    match reason {
        GuessReason::Ended => NoticeKind::PitrLeaseEnded.with(format!(
            "{subject} ended before the TTL was recorded, so etcdr uses a guessed TTL of {ttl} s"
        )),
        GuessReason::NotRecorded => NoticeKind::PitrLeaseTtlUnknown.with(format!(
            "no TTL was recorded for {subject}, so etcdr uses a guessed TTL of {ttl} s. To \
             release a lock sooner, revoke its lease with `etcdctl lease revoke`"
        )),
    }
}

/// Returns the HashKV recorded in a snapshot manifest, unless the members disagreed.
fn snapshot_hash_kv(manifest: &Manifest) -> Option<StreamHash<Checksum>> {
    let recorded = manifest.hash_kv.as_ref().filter(|recorded| recorded.dissented.is_empty())?;
    Some(StreamHash {
        revision: recorded.revision,
        compact_revision: recorded.compact_revision,
        hash: Checksum::Plain(recorded.hash),
        agreed: recorded.agreed.clone(),
        dissented: Vec::new(),
    })
}

/// Returns the state of the SHA-256 after all bytes of `file`.
fn hash_file(file: &LocalFile) -> io::Result<RunningSha256> {
    const READ_BYTES: usize = 1 << 20;

    let mut hasher = RunningSha256::new();
    let mut buffer = vec![0; READ_BYTES];
    for offset in (0..file.size()).step_by(READ_BYTES) {
        buffer.truncate(usize::try_from(file.size() - offset).unwrap_or(READ_BYTES));
        file.read_exact_at(&mut buffer, offset)?;
        hasher.update(&buffer);
    }
    Ok(hasher)
}

type OpenSegmentResult = Result<OpenSegment, etcdr_repository::Error>;
/// A listed segment with its header.
type SegmentWithHeader = (ListedSegment, SegmentHeader);

/// A blocking source of the records in a sequence of segments.
pub struct SegmentRecordSource {
    reader: SegmentReader,
    segments: Vec<SegmentWithHeader>,
    base_position: Option<Position>,
    /// The secret of the timeline's checksums, once a segment has been read.
    secret: Option<ChecksumSecret>,
    /// The snapshot that a replay reads. If they take turns, the segments reuse its memory.
    base_snapshot: Option<Arc<RandomImage>>,
    metadata: SegmentMetadata,
    /// Receives the object key of the first segment that cannot be read.
    unreadable_segment_key: Arc<OnceLock<String>>,
}

/// Downloads and opens segments on the async runtime, for use from a blocking thread.
#[derive(Clone)]
struct SegmentReader {
    runtime_handle: Handle,
    repository: Repository,
    identities: Identities,
}

impl SegmentReader {
    /// Starts reading a segment in the background.
    fn start_read(&self, segment: &ListedSegment) -> JoinHandle<OpenSegmentResult> {
        let reader = self.clone();
        let segment = segment.clone();
        let read = async move {
            let opened = reader.repository.open_segment(&segment, &reader.identities).await;
            opened.map(|(_, opened)| opened)
        };
        self.runtime_handle.spawn(read)
    }

    /// Blocks until a read from [`SegmentReader::start_read`] completes.
    fn finish_read(&self, task: JoinHandle<OpenSegmentResult>) -> Result<OpenSegment, EngineError> {
        let source_error = |source| EngineError::Source { source };
        let opened = self
            .runtime_handle
            .block_on(task)
            .map_err(|error| source_error(io::Error::other(error)))?;
        opened.map_err(into_engine_error)
    }
}

/// Yields segments in order, and reads the following segments in the background.
struct SegmentPrefetcher<'a, I: Iterator<Item = &'a SegmentWithHeader>> {
    reader: &'a SegmentReader,
    plan: ReadPlan,
    remaining: Peekable<I>,
    in_flight: VecDeque<(&'a SegmentWithHeader, JoinHandle<OpenSegmentResult>)>,
}

impl<'a, I: Iterator<Item = &'a SegmentWithHeader>> SegmentPrefetcher<'a, I> {
    /// Starts background reads until a prefetch limit is reached. A single segment may exceed the
    /// limit on bytes.
    fn start_background_reads(&mut self) {
        let max_bytes = self.plan.prefetched_bytes(self.reader.repository.read_ahead_bytes());
        let mut bytes: u64 = self.in_flight.iter().map(|((segment, _), _)| segment.size).sum();
        while self.in_flight.len() < MAX_PREFETCHED_SEGMENTS
            && let Some(next) = self.remaining.next_if(|(segment, _)| {
                self.in_flight.is_empty() || bytes.saturating_add(segment.size) <= max_bytes
            })
        {
            bytes = bytes.saturating_add(next.0.size);
            self.in_flight.push_back((next, self.reader.start_read(&next.0)));
        }
    }

    /// Waits for the next segment, and starts reading the segments after it.
    fn next(&mut self) -> Option<(&'a SegmentWithHeader, Result<OpenSegment, EngineError>)> {
        self.start_background_reads();
        let (segment, task) = self.in_flight.pop_front()?;
        let opened = self.reader.finish_read(task);
        self.start_background_reads();
        Some((segment, opened))
    }
}

fn into_engine_error(error: etcdr_repository::Error) -> EngineError {
    EngineError::Source { source: etcdr_schemas::diagnose::wrap_in_io_error(error) }
}

impl SegmentRecordSource {
    fn read_plan(&self) -> ReadPlan {
        let base_bytes = self.base_snapshot.as_deref().map(RandomImage::size);
        ReadPlan::choose(
            base_bytes,
            self.segments.iter().map(|(it, header)| (it.size, header.rows)),
        )
    }

    /// Frees the caches of the base snapshot, unless there is enough memory for both.
    fn make_room(&self) {
        if let Some(snapshot) = self.base_snapshot.as_deref()
            && !self.can_be_read_with_base()
        {
            snapshot.end_pass();
        }
    }

    /// Records that `segment` cannot be read.
    fn mark_segment_unreadable(&self, segment: &ListedSegment) {
        let _ = self.unreadable_segment_key.set(segment.key().to_owned());
    }

    /// Passes each record to `visit`, through the end of the segment that contains revision
    /// `up_to`.
    fn visit_records(
        &mut self,
        up_to: Revision,
        visit: &mut TakeRow<'_>,
    ) -> Result<(), EngineError> {
        let mut joins = JoinCheck::new(self.base_position);
        let mut following = self.segments.iter().skip(1).map(|(_, header)| header);
        let mut block = Vec::new();
        let needed = self.segments.iter().take_while(|(_, header)| header.first <= up_to).count();
        let remaining = self.segments.iter().take(needed.max(1)).peekable();
        let mut prefetcher = SegmentPrefetcher {
            reader: &self.reader,
            plan: self.read_plan(),
            remaining,
            in_flight: VecDeque::new(),
        };

        while let Some(((listed, header), opened)) = prefetcher.next() {
            self.secret = opened.as_ref().ok().and_then(OpenSegment::secret);
            let header = &SegmentHeader { known_secret: self.secret, ..header.clone() };
            let mut join = joins.begin(header, following.next());
            let is_unreadable = opened.is_err();
            let read = || {
                let mut visit_new = |row: RowKey, message: &[u8]| {
                    if join.record(row, message) { visit(row, message) } else { Ok(()) }
                };
                let mut opened = opened?;
                let mut decoder = Decoder::default();
                while opened.next_block(&mut block).map_err(into_engine_error)? {
                    decoder.block(&block, &mut visit_new)?;
                    self.metadata.read_block(&block);
                }
                let (last, rows, sum) = decoder.finish();
                if (last, rows, Some(sum)) != (Some(header.last), header.rows, header.plain_sum()) {
                    return Err(EngineError::Stream {
                        problem: "the records of a segment do not match its header",
                    });
                }
                join.finish()
            };
            if let Err(error) = read() {
                // `visit` also fails if the replay is stopped, as by an unreadable base snapshot.
                if is_unreadable || error.exit_code() == ExitCode::Damaged {
                    self.mark_segment_unreadable(listed);
                }
                return Err(error);
            }
        }
        Ok(())
    }

    /// Returns the cluster's compact revision at `revision`, from the newest segment that records
    /// one. Earlier segments are searched too, because an agent that had just started may not have
    /// known the compact revision.
    fn compact_revision_at(&self, revision: Revision) -> Result<Option<Revision>, EngineError> {
        self.make_room();
        for (segment, _) in self.segments.iter().rev().take(MAX_COMPACTION_LOOKUPS) {
            let read = || {
                let opened = self.reader.finish_read(self.reader.start_read(segment))?;
                let mut metadata = SegmentMetadata::default();
                let mut block = Vec::new();
                // The metadata blocks follow the record blocks.
                for number in (0..opened.blocks()).rev().take(TRAILING_METADATA_BLOCKS) {
                    opened.unpack(number, &mut block).map_err(into_engine_error)?;
                    metadata.read_block(&block);
                }
                Ok(metadata.compactions.compact_revision_at(revision))
            };
            let compacted = read().inspect_err(|_| self.mark_segment_unreadable(segment))?;
            if compacted.is_some() {
                return Ok(compacted);
            }
        }
        Ok(None)
    }
}

impl RowSource for SegmentRecordSource {
    fn can_be_read_with_base(&self) -> bool {
        self.read_plan() == ReadPlan::WithBase
    }

    fn record_bytes(&self) -> Option<u64> {
        Some(self.segments.iter().fold(0, |sum, (_, header)| sum.saturating_add(header.sum.bytes)))
    }

    fn leases(&self) -> &BTreeMap<i64, i64> {
        &self.metadata.lease_ttls
    }

    fn has_lease_ended(&self, id: i64) -> bool {
        self.metadata.ended_leases.contains(&id)
    }

    fn rows(&mut self, up_to: Revision, visit: &mut TakeRow<'_>) -> Result<(), EngineError> {
        self.make_room();
        self.visit_records(up_to, visit)
    }
}
