//! Builds the database of a moment: a snapshot, and what the segments have after it.

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::io::{self, BufWriter, Read as _, Seek, Write};
use std::iter::Peekable;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use etcdr_repository::{Identities, ListedSegment, OpenSegment, RandomImage, Repository};
use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::facts::facts;
use etcdr_restore_engine::mvcc::{RowKey, TakeRow};
use etcdr_restore_engine::outfile::OutFile;
use etcdr_restore_engine::replay::{GuessReason, GuessedTtl, Moment, Replayed, RowSource, replay};
use etcdr_restore_engine::segment::Decoder;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::History;
use etcdr_schemas::stream::{SegmentHead, StreamHash};
use etcdr_schemas::{
    Diagnose as _, ExitCode, Notice, NoticeKind, Progress, Revision, RunningSha256, Sha256Digest,
};
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, spawn_blocking};

use super::finder::Finder;
use super::metadata::SegmentMetadata;
use super::recovery_point::FoundMoment;
use crate::Error;

/// Segments that are asked for a compaction before there was none.
const MOST_SILENT: usize = 3;
/// Blocks at the end of a segment, of which one may tell it.
const LAST_BLOCKS: usize = 2;
/// Lease IDs that one notice lists.
const MAX_LISTED_LEASES: usize = 5;

/// What is taken from the repository to build a moment.
struct Parts {
    base: RandomImage,
    segments: Segments,
    /// What members had said up to there.
    hashes: Vec<StreamHash>,
    at: Revision,
    /// The snapshot and the history. With the revision, they say what the database holds.
    source: String,
}

impl Finder<'_> {
    /// Writes the database of a moment, and compares its rows with what members said on the way.
    ///
    /// # Errors
    /// [`Error`]; the file is removed then.
    pub async fn write(
        &self,
        moment: &FoundMoment,
        history: History,
        file: OutFile,
        progress: Arc<dyn Progress>,
    ) -> Result<WrittenMoment, Error> {
        let failed = Arc::new(OnceLock::new());
        let written = self.replay(moment, history, file, progress, &failed).await;
        written.map_err(|error| {
            if error.diagnosis().code != ExitCode::Damaged {
                return error;
            }
            let source = Box::new(error);
            match failed.get().cloned() {
                Some(key) => Error::DamagedSegment { key, before: None, source },
                None => Error::Damaged { revision: moment.revision, base: moment.base, source },
            }
        })
    }

    async fn replay(
        &self,
        moment: &FoundMoment,
        history: History,
        file: OutFile,
        progress: Arc<dyn Progress>,
        failed: &Arc<OnceLock<String>>,
    ) -> Result<WrittenMoment, Error> {
        let mut parts = self.parts_of(moment).await?;
        parts.segments.failed = Arc::clone(failed);
        let work = move || {
            let dir = file.dir().to_owned();
            let out = BufWriter::with_capacity(1 << 20, file);
            let source = parts.source.clone();
            let (done, target, proven) =
                parts.replay(history, out, Some(&dir), progress.as_ref())?;
            let content = format!("{source} {} {:?}", target.at, target.compacted);
            let mut file = done.out.into_inner().map_err(io::IntoInnerError::into_error)?;
            file.end_write_behind()?;
            let size = file.now_at().metadata()?.len();
            Ok(WrittenMoment {
                file,
                size,
                content: Sha256Digest::of(content.as_bytes()),
                history: match target.compacted {
                    Some(compacted) if compacted == target.at => History::Current,
                    _ => History::All,
                },
                proven,
                guessed_ttls: done.guessed_ttls,
            })
        };
        spawn_blocking(work).await?
    }

    /// Reads all that leads to a moment, and compares it with what members said on the way. Nothing
    /// is written. `None`: they have said nothing.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn prove(
        &self,
        moment: &FoundMoment,
        progress: Arc<dyn Progress>,
    ) -> Result<Option<StreamHash>, Error> {
        let parts = self.parts_of(moment).await?;
        let work = move || parts.replay(History::All, io::empty(), None, progress.as_ref());
        spawn_blocking(work).await?.map(|(_, _, proven)| proven)
    }

    /// The rows that lead from its snapshot to a moment. Reading them blocks.
    pub(crate) fn changes_to(&self, moment: &FoundMoment) -> Segments {
        Segments {
            reader: SegmentReader {
                handle: Handle::current(),
                repository: self.repository.clone(),
                identities: self.identities.clone(),
            },
            segments: moment.segments.clone(),
            metadata: SegmentMetadata::default(),
            failed: Arc::default(),
        }
    }

    async fn parts_of(&self, moment: &FoundMoment) -> Result<Parts, Error> {
        let manifest = self.repository.manifest(self.cluster, &moment.base).await?.manifest;
        let image = self.repository.open_image(&manifest.image, self.identities).await?;
        let hashes = moment.segments.iter().filter_map(|(_, head)| head.hash_kv.clone());
        Ok(Parts {
            base: image.random(),
            segments: self.changes_to(moment),
            hashes: of_snapshot(&manifest).into_iter().chain(hashes).collect(),
            at: moment.revision,
            source: format!("{} {}", manifest.image.plain_sha256, moment.history),
        })
    }
}

impl Parts {
    fn replay<W: Write + Seek>(
        mut self,
        history: History,
        out: W,
        scratch_dir: Option<&Path>,
        progress: &dyn Progress,
    ) -> Result<(Replayed<W>, Moment, Option<StreamHash>), Error> {
        let (db, at) = (Db::open(self.base)?.with_scratch_dir(scratch_dir), self.at);
        // What the snapshot had lost to a compaction by then is in no later hash.
        let facts = facts(&db)?;
        let dropped = facts.compact_revision.map_or(-1, |compacted| compacted.0);
        // Where members disagree, nobody can say which one is right.
        let fits = |hash: &&StreamHash| {
            hash.revision <= at && hash.compact_revision >= dropped && hash.dissented.is_empty()
        };
        let proof = self.hashes.iter().filter(fits).max_by_key(|hash| hash.revision).cloned();
        let compacted = match history {
            History::Current => Some(at),
            History::All => {
                let recorded = proof.as_ref().map(|proof| Revision(proof.compact_revision));
                recorded.max(self.segments.compacted_at(at)?)
            }
        };
        let target = Moment {
            at,
            snapshot: facts.revision,
            compacted: compacted.filter(|compacted| (dropped + 1..=at.0).contains(&compacted.0)),
            hashed: proof.as_ref().map(|proof| (proof.revision, proof.compact_revision)),
        };
        let done = replay(&db, &mut self.segments, target, out, progress)?;
        if let (Some(found), Some(StreamHash { revision, hash: expected, .. })) =
            (done.hash, &proof)
            && found != *expected
        {
            return Err(Error::Differs { revision: *revision, found, expected: *expected });
        }
        Ok((done, target, proof))
    }
}

/// A database that was written for a moment. Dropping this deletes it.
#[derive(Debug)]
pub struct WrittenMoment {
    file: OutFile,
    /// Bytes.
    pub size: u64,
    /// The same for all that were written for this moment in the same way, and for no other.
    pub(crate) content: Sha256Digest,
    /// Which revisions it has.
    pub(crate) history: History,
    /// What a member had said last before that moment: the rows come to it.
    pub proven: Option<StreamHash>,
    guessed_ttls: Vec<GuessedTtl>,
}

impl WrittenMoment {
    /// Returns notes about the leases whose TTL had to be guessed.
    #[must_use]
    pub fn lease_notices(&self) -> Vec<Notice> {
        self.guessed_ttls.iter().map(guessed_ttl_notice).collect()
    }

    /// Where it can be read as long as this exists.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.file.now_at()
    }

    /// Makes it a snapshot file, which ends with etcd's digest. Gives SHA-256 of the whole file.
    ///
    /// # Errors
    /// When the disk fails.
    pub async fn seal(&mut self) -> Result<Sha256Digest, Error> {
        let path = self.path();
        let (size, sha256) = spawn_blocking(move || append_digest(&path)).await??;
        self.size = size;
        Ok(sha256)
    }

    /// Gives it the name that its file was made for, and leaves it there.
    ///
    /// # Errors
    /// When there is something of this name by now, or the disk fails. The file is deleted then.
    pub fn keep(self) -> Result<(), Error> {
        Ok(self.file.commit()?)
    }
}

fn guessed_ttl_notice(GuessedTtl { reason, ttl, leases }: &GuessedTtl) -> Notice {
    let listed = leases.iter().take(MAX_LISTED_LEASES).map(|id| format!("{id:016x}"));
    let listed = listed.collect::<Vec<_>>().join(", ");
    let subject = match leases.len() {
        1 => format!("lease {listed}"),
        ..=MAX_LISTED_LEASES => format!("leases {listed}"),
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

/// What the members had said when a snapshot was taken, where they agreed.
fn of_snapshot(manifest: &Manifest) -> Option<StreamHash> {
    let recorded = manifest.hash_kv.as_ref().filter(|recorded| recorded.dissented.is_empty())?;
    Some(StreamHash {
        revision: recorded.revision,
        compact_revision: recorded.compact_revision,
        hash: recorded.hash,
        agreed: recorded.agreed.clone(),
        dissented: Vec::new(),
    })
}

/// Puts etcd's digest behind a database, as a snapshot file has it. Gives the size of the file and
/// its own digest.
fn append_digest(path: &Path) -> Result<(u64, Sha256Digest), Error> {
    let mut file = fs::OpenOptions::new().read(true).append(true).open(path)?;
    let (mut hasher, mut piece, mut size) = (RunningSha256::new(), vec![0; 1 << 20], 0);
    loop {
        let read = file.read(&mut piece)?;
        if read == 0 {
            break;
        }
        hasher.update(piece.get(..read).unwrap_or_default());
        size += read as u64;
    }
    let digest = hasher.clone().finish();
    file.write_all(digest.as_bytes())?;
    hasher.update(digest.as_bytes());
    Ok((size + digest.as_bytes().len() as u64, hasher.finish()))
}

type Opened = Result<OpenSegment, etcdr_repository::Error>;
/// One of the listing, with its head.
type Segment = (ListedSegment, SegmentHead);

/// Rows of segments.
pub(crate) struct Segments {
    reader: SegmentReader,
    segments: Vec<Segment>,
    metadata: SegmentMetadata,
    /// Becomes the key of one that cannot be read.
    failed: Arc<OnceLock<String>>,
}

/// Reads segments.
#[derive(Clone)]
struct SegmentReader {
    handle: Handle,
    repository: Repository,
    identities: Identities,
}

impl SegmentReader {
    /// Begins to read a segment; other work can go on meanwhile.
    fn begin(&self, segment: &ListedSegment) -> JoinHandle<Opened> {
        let (reader, segment) = (self.clone(), segment.clone());
        let read = async move {
            let opened = reader.repository.open_segment(&segment, &reader.identities).await;
            opened.map(|(_, opened)| opened)
        };
        self.handle.spawn(read)
    }

    fn end(&self, begun: JoinHandle<Opened>) -> Result<OpenSegment, EngineError> {
        let source = |source| EngineError::Source { source };
        let opened =
            self.handle.block_on(begun).map_err(|error| source(io::Error::other(error)))?;
        opened.map_err(bad)
    }
}

/// Most segments that are read while one is unpacked: a store takes as long to answer for a short
/// one as for one of a megabyte.
const MAX_PREFETCHED: usize = 16;
/// Most bytes of them, where there are several.
const MAX_PREFETCHED_BYTES: u64 = 8 << 20;

/// Segments in order, some of which are read already.
struct Prefetcher<'a, I: Iterator<Item = &'a Segment>> {
    reader: &'a SegmentReader,
    coming: Peekable<I>,
    begun: VecDeque<(&'a Segment, JoinHandle<Opened>)>,
}

impl<'a, I: Iterator<Item = &'a Segment>> Prefetcher<'a, I> {
    fn begin(&mut self) {
        let mut bytes: u64 = self.begun.iter().map(|((segment, _), _)| segment.size).sum();
        while self.begun.len() < MAX_PREFETCHED
            && let Some(next) = self.coming.next_if(|(segment, _)| {
                self.begun.is_empty() || bytes.saturating_add(segment.size) <= MAX_PREFETCHED_BYTES
            })
        {
            bytes = bytes.saturating_add(next.0.size);
            self.begun.push_back((next, self.reader.begin(&next.0)));
        }
    }

    /// The next one; those after it are read meanwhile.
    fn next(&mut self) -> Option<(&'a Segment, Result<OpenSegment, EngineError>)> {
        self.begin();
        let (segment, begun) = self.begun.pop_front()?;
        let opened = self.reader.end(begun);
        self.begin();
        Some((segment, opened))
    }
}

fn bad(error: etcdr_repository::Error) -> EngineError {
    EngineError::Source { source: etcdr_schemas::diagnose::carry(error) }
}

impl Segments {
    /// Notes that one cannot be read.
    fn failed(&self, one: &ListedSegment) {
        let _ = self.failed.set(one.key().to_owned());
    }

    fn read(&mut self, up_to: Revision, visit: &mut TakeRow<'_>) -> Result<(), EngineError> {
        // Of segments that overlap, the later ones begin where those before end.
        let (mut last, mut block) = (Revision(0), Vec::new());
        let before = self.segments.iter().take_while(|(_, head)| head.last < up_to).count();
        let coming = self.segments.iter().take(before + 1).peekable();
        let mut prefetcher = Prefetcher { reader: &self.reader, coming, begun: VecDeque::new() };
        while let Some(((listed, head), opened)) = prefetcher.next() {
            let mut take = |row: RowKey, message: &[u8]| {
                if row.main <= last { Ok(()) } else { visit(row, message) }
            };
            let read = || {
                let (mut opened, mut decoder) = (opened?, Decoder::default());
                while opened.next_block(&mut block).map_err(bad)? {
                    decoder.block(&block, &mut take)?;
                    self.metadata.read(&block);
                }
                if decoder.finish() != (Some(head.last), head.rows, head.sum) {
                    return Err(EngineError::Stream {
                        problem: "the records of a segment do not match its header",
                    });
                }
                Ok(())
            };
            read().inspect_err(|_| drop(self.failed.set(listed.key().to_owned())))?;
            last = head.last;
        }
        Ok(())
    }

    /// The compact revision that the cluster had at a revision, as the segment of it says, or the
    /// last one before it that says any: an agent that has just begun may not have known it.
    fn compacted_at(&self, at: Revision) -> Result<Option<Revision>, EngineError> {
        for (segment, _) in self.segments.iter().rev().take(MOST_SILENT) {
            let read = || {
                let opened = self.reader.end(self.reader.begin(segment))?;
                let (mut metadata, mut block) = (SegmentMetadata::default(), Vec::new());
                // What tells of the rows comes last.
                for number in (0..opened.blocks()).rev().take(LAST_BLOCKS) {
                    opened.unpack(number, &mut block).map_err(bad)?;
                    metadata.read(&block);
                }
                Ok(metadata.compactions.at(at))
            };
            let found = read().inspect_err(|_| self.failed(segment))?;
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }
}

impl RowSource for Segments {
    fn leases(&self) -> &BTreeMap<i64, i64> {
        &self.metadata.leases
    }

    fn has_lease_ended(&self, id: i64) -> bool {
        self.metadata.ended_leases.contains(&id)
    }

    fn rows(&mut self, up_to: Revision, visit: &mut TakeRow<'_>) -> Result<(), EngineError> {
        self.read(up_to, visit)
    }
}
