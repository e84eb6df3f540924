//! Receives the input of a restore or a check. The calling thread splits and writes the data while
//! a second thread hashes it.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

use bytes::Bytes;
use etcdr_schemas::report::History;
use etcdr_schemas::{RunningSha256, Sha256Digest, Sha256State};

use crate::error::{Error, Result};
use crate::format::bolt::meta::{self, Meta};
use crate::format::bolt::page::MAX_PAGE_SIZE;

/// The size and checksums of a file that has been received completely.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReceivedDatabaseFile {
    /// The size of the whole file in bytes.
    pub(crate) size: u64,
    /// The SHA-256 of the whole file.
    pub(crate) sha256: Sha256Digest,
    /// The last 32 bytes of the file, and the SHA-256 of the bytes before them. `None` if the file
    /// was not hashed here.
    trailer: Option<(Sha256Digest, Sha256Digest)>,
    layout: DatabaseLayout,
}

/// Splits and hashes a file as its chunks arrive.
#[derive(Debug)]
pub(crate) struct DatabaseFileReceiver {
    extractor: DatabaseExtractor,
    digest_source: DigestSource,
}

/// The origin of a file's SHA-256.
#[derive(Debug)]
enum DigestSource {
    /// The SHA-256 is computed from the received chunks.
    Computed(HashingThread),
    /// The SHA-256 is provided by the caller, who is responsible for verifying it.
    Provided(Sha256Digest),
}

impl DatabaseFileReceiver {
    /// Prepares to receive a file. If `expected` is given, the file must not exceed its size.
    pub(crate) fn new(expected: Option<ExpectedChecksum>) -> Self {
        let max_bytes = expected.map_or(u64::MAX, |expected| expected.size);
        let digest_source = match expected {
            None | Some(ExpectedChecksum { checked: HashVerifier::Here, .. }) => {
                DigestSource::Computed(HashingThread::start())
            }
            Some(ExpectedChecksum { sha256, .. }) => DigestSource::Provided(sha256),
        };
        Self { extractor: DatabaseExtractor::for_any_format(max_bytes), digest_source }
    }

    /// Processes the next chunk, and passes its database bytes to `sink`.
    ///
    /// # Errors
    /// Fails if the file is not a database or is too long, or if `sink` fails.
    pub(crate) fn push(&mut self, chunk: Bytes, sink: &mut dyn DatabaseSink) -> Result<()> {
        if let DigestSource::Computed(hasher) = &self.digest_source {
            hasher.feed(chunk.clone())?;
        }
        self.extractor.push(&chunk, sink)
    }

    /// Ends the input and returns the file's size and checksums.
    ///
    /// # Errors
    /// Fails if the file is not a database or is truncated.
    pub(crate) fn finish(self, sink: &mut dyn DatabaseSink) -> Result<ReceivedDatabaseFile> {
        let (size, layout) = self.extractor.finish(sink)?;
        Ok(match self.digest_source {
            DigestSource::Provided(sha256) => {
                ReceivedDatabaseFile { size, sha256, trailer: None, layout }
            }
            DigestSource::Computed(hasher) => {
                ReceivedDatabaseFile::from_digests(size, layout, hasher.finish()?)
            }
        })
    }
}

impl ReceivedDatabaseFile {
    /// Creates the description of a complete file that was hashed while it was received.
    pub(crate) fn from_digests(size: u64, layout: DatabaseLayout, digests: FileDigests) -> Self {
        let FileDigests { whole_file, without_trailer, trailer } = digests;
        Self { size, sha256: whole_file, trailer: Some((trailer, without_trailer)), layout }
    }

    /// Returns the file format, which determines whether the file ends with etcd's checksum.
    pub(crate) const fn file_format(&self) -> FileFormat {
        FileFormat::of_size(self.size)
    }

    /// Returns the SHA-256 of the file without etcd's checksum, or `None` if the file was not
    /// hashed here.
    pub(crate) fn content_sha256(&self) -> Option<Sha256Digest> {
        let (_, without_trailer) = self.trailer?;
        Some(match self.file_format() {
            FileFormat::Snapshot => without_trailer,
            FileFormat::RawDatabase => self.sha256,
        })
    }

    /// Verifies the file against `expected` and against etcd's trailing checksum. A raw database
    /// has no checksum, so only its size is checked.
    ///
    /// # Errors
    /// Returns [`Error::NotAsPlanned`], [`Error::Digest`] or [`Error::NoDigest`] on a mismatch.
    pub(crate) fn verify_checksums(
        &self,
        expected: Option<ExpectedChecksum>,
        skip_hash_check: bool,
    ) -> Result<()> {
        if let Some(expected) = expected {
            let ensure_equal = |what, expected: String, actual: String| {
                let is_equal = expected == actual;
                if is_equal { Ok(()) } else { Err(Error::NotAsPlanned { what, expected, actual }) }
            };
            ensure_equal("the size", expected.size.to_string(), self.size.to_string())?;
            ensure_equal("the SHA-256", expected.sha256.to_string(), self.sha256.to_string())?;
        }

        let Some((expected, actual)) = self.trailer.filter(|_| !skip_hash_check) else {
            return Ok(());
        };
        match self.file_format() {
            FileFormat::Snapshot if expected == actual => Ok(()),
            FileFormat::Snapshot => Err(Error::Digest { expected, actual }),
            FileFormat::RawDatabase
                if self.size.is_multiple_of(self.layout.meta.page_size.into()) =>
            {
                Ok(())
            }
            FileFormat::RawDatabase => Err(Error::NoDigest { size: self.size }),
        }
    }
}

// The properties of a file that are known before it is read.

/// The format of a database file: with or without etcd's trailing checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileFormat {
    /// A database followed by its checksum, as written by `etcdctl snapshot save`.
    Snapshot,
    /// A copy of `member/snap/db`, which consists of whole pages and has no checksum.
    RawDatabase,
}

impl FileFormat {
    /// Determines the format from the file size. As in etcd, a file has a checksum if its size is
    /// 32 bytes more than a multiple of 512.
    #[must_use]
    pub(crate) const fn of_size(size: u64) -> Self {
        if size % 512 == Sha256Digest::LEN as u64 { Self::Snapshot } else { Self::RawDatabase }
    }
}

/// The expected size and checksum of a file, usually taken from its manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExpectedChecksum {
    /// The size of the snapshot file in bytes.
    pub size: u64,
    /// The SHA-256 of the snapshot file.
    pub sha256: Sha256Digest,
    /// The component that verifies the file against `sha256`.
    pub checked: HashVerifier,
}

/// The component that verifies a source against its checksum. Hashing is most of the work of a
/// restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HashVerifier {
    /// The restore hashes the data as it arrives.
    Here,
    /// The reader that supplies the data verifies it, and on a mismatch fails before returning the
    /// last bytes. etcd's own checksum is part of the data, and was verified before the manifest
    /// was written.
    ByReader,
    /// The file is not hashed, because this process has just written it from verified records. The
    /// checksum only identifies the file and is not a hash of its contents. The writer has already
    /// omitted the revisions that the given [`History`] excludes.
    ByWriter(History),
}

// Separating the database from the rest of a snapshot file or raw copy.
//
// The meta pages at the start give the size of the database. An empty, zero-filled or random file
// is rejected as soon as they have been read. A compressed file that expands beyond the possible
// size of its database is rejected soon after. Only the database reaches the sink: past the
// high-water mark, a raw copy contains garbage and a snapshot contains its checksum.

/// The number of bytes at the start of a file that contain both meta pages at any page size.
const META_PAGES_BYTES: usize = 2 * MAX_PAGE_SIZE as usize;

/// The allowance for space that bbolt preallocates. A raw copy may be this much larger than twice
/// its database.
const MAX_PREALLOCATED_BYTES: u64 = 64 << 20;

/// The layout of a database, as recorded in its meta pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DatabaseLayout {
    /// The newest meta page.
    pub(crate) meta: Meta,
    /// The size of the database in bytes.
    pub(crate) db_size: u64,
}

impl DatabaseLayout {
    /// Returns the size in bytes of a snapshot file: the database plus its checksum.
    pub(crate) const fn snapshot_size(&self) -> u64 {
        self.db_size.saturating_add(Sha256Digest::LEN as u64)
    }
}

/// A consumer of the bytes of a database.
pub(crate) trait DatabaseSink {
    /// Called once the meta pages have been parsed, before the first write.
    fn begin(&mut self, _: &DatabaseLayout) -> Result<()> {
        Ok(())
    }

    /// Consumes the next bytes of the database.
    fn write(&mut self, bytes: &[u8]) -> Result<()>;
}

/// The rule for the allowed size of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FileSizeRule {
    /// The file must contain the whole database, and at most this many bytes.
    AtMost(u64),
    /// The file must consist of exactly the database and its checksum.
    ExactSnapshot,
}

/// Checks the size of an incoming file, and forwards only its database bytes to a [`DatabaseSink`].
#[derive(Debug)]
pub(crate) struct DatabaseExtractor {
    size_rule: FileSizeRule,
    max_bytes: u64,
    /// The start of the file, buffered until both meta pages have arrived.
    meta_pages_buffer: Vec<u8>,
    layout: Option<DatabaseLayout>,
    received_bytes: u64,
    forwarded_bytes: u64,
}

impl DatabaseExtractor {
    /// Creates a splitter for a snapshot file or a raw database of at most `max_bytes`.
    pub(crate) const fn for_any_format(max_bytes: u64) -> Self {
        Self::new(FileSizeRule::AtMost(max_bytes), max_bytes)
    }

    /// Creates a splitter that accepts only a snapshot file.
    pub(crate) const fn for_snapshot_file() -> Self {
        Self::new(FileSizeRule::ExactSnapshot, u64::MAX)
    }

    const fn new(size_rule: FileSizeRule, max_bytes: u64) -> Self {
        Self {
            size_rule,
            max_bytes,
            meta_pages_buffer: Vec::new(),
            layout: None,
            received_bytes: 0,
            forwarded_bytes: 0,
        }
    }

    /// Returns the layout of the database, or `None` until the meta pages have been parsed.
    pub(crate) const fn layout(&self) -> Option<&DatabaseLayout> {
        self.layout.as_ref()
    }

    /// Returns the number of bytes received so far.
    pub(crate) const fn received_bytes(&self) -> u64 {
        self.received_bytes
    }

    /// Processes the next bytes of the file.
    ///
    /// # Errors
    /// Returns [`Error::NotBolt`] if the file is not a database, [`Error::Length`] if it is too
    /// long, and any error from `sink`.
    pub(crate) fn push(&mut self, mut chunk: &[u8], sink: &mut dyn DatabaseSink) -> Result<()> {
        self.received_bytes = self.received_bytes.saturating_add(chunk.len() as u64);
        self.check_size_limit()?;

        if self.layout.is_none() {
            let (part, rest) =
                chunk.split_at(chunk.len().min(META_PAGES_BYTES - self.meta_pages_buffer.len()));
            self.meta_pages_buffer.extend_from_slice(part);
            if self.meta_pages_buffer.len() < META_PAGES_BYTES {
                return Ok(());
            }
            chunk = rest;
            self.process_meta_pages(sink)?;
        }

        self.forward_to_sink(chunk, sink)
    }

    fn check_size_limit(&self) -> Result<()> {
        if self.received_bytes > self.max_bytes {
            Err(Error::Length { expected: self.max_bytes, actual: self.received_bytes })
        } else {
            Ok(())
        }
    }

    /// Parses the meta pages in the buffered head, sets the size limit, and forwards the head to
    /// `sink`.
    fn process_meta_pages(&mut self, sink: &mut dyn DatabaseSink) -> Result<()> {
        let head = std::mem::take(&mut self.meta_pages_buffer);
        let meta = meta::find_meta_pages(&head[..])?.active;
        meta.check_page_bounds(None).map_err(|problem| Error::NotBolt { problem })?;
        let shape = DatabaseLayout { meta, db_size: meta.database_size().unwrap_or(u64::MAX) };

        self.max_bytes = match self.size_rule {
            FileSizeRule::AtMost(max_bytes) => max_bytes
                .min(shape.db_size.saturating_mul(2).saturating_add(MAX_PREALLOCATED_BYTES)),
            FileSizeRule::ExactSnapshot => shape.snapshot_size(),
        };
        self.layout = Some(shape);
        self.check_size_limit()?;

        sink.begin(&shape)?;
        self.forward_to_sink(&head, sink)
    }

    /// Writes `bytes` to `sink`, dropping any bytes past the end of the database.
    fn forward_to_sink(&mut self, bytes: &[u8], sink: &mut dyn DatabaseSink) -> Result<()> {
        let remaining =
            self.layout.map_or(0, |shape| shape.db_size.saturating_sub(self.forwarded_bytes));
        let part = bytes.get(..usize::try_from(remaining).unwrap_or(usize::MAX)).unwrap_or(bytes);
        self.forwarded_bytes += part.len() as u64;
        if part.is_empty() { Ok(()) } else { sink.write(part) }
    }

    /// Forwards the start of the file, if that is still buffered.
    pub(crate) fn flush(&mut self, sink: &mut dyn DatabaseSink) -> Result<()> {
        if self.layout.is_none() { self.process_meta_pages(sink) } else { Ok(()) }
    }

    /// Ends the input, and returns the file's size in bytes and the layout of its database.
    ///
    /// # Errors
    /// Fails if the file is not a database or is truncated.
    pub(crate) fn finish(mut self, sink: &mut dyn DatabaseSink) -> Result<(u64, DatabaseLayout)> {
        self.flush(sink)?;

        let size = self.received_bytes;
        let truncated_error = |expected| Error::Length { expected, actual: size };
        let shape = self.layout.ok_or_else(|| truncated_error(Sha256Digest::LEN as u64))?;
        let min_bytes = match self.size_rule {
            FileSizeRule::AtMost(_) => shape.db_size,
            FileSizeRule::ExactSnapshot => shape.snapshot_size(),
        };
        if size < min_bytes {
            Err(truncated_error(shape.snapshot_size()))
        } else {
            Ok((size, shape))
        }
    }
}

// Hashing a file whose last 32 bytes may be a checksum of the rest.

/// The capacity of the hashing thread's queue. A chunk is at most a few MiB.
const MAX_QUEUED_CHUNKS: usize = 2;

/// The size of the checksum at the end of a snapshot file.
const CHECKSUM_TRAILER_BYTES: usize = Sha256Digest::LEN;

/// The checksums of a complete file.
pub(crate) struct FileDigests {
    /// The SHA-256 of the whole file.
    pub(super) whole_file: Sha256Digest,
    /// The SHA-256 of the file without its last 32 bytes.
    pub(super) without_trailer: Sha256Digest,
    /// The last 32 bytes of the file. In a snapshot file, these are etcd's checksum.
    pub(super) trailer: Sha256Digest,
}

/// A background thread that hashes the chunks sent to its queue. Without it, the restore of a file
/// takes at least a quarter longer. The repository has its own, because neither crate depends on
/// the other.
#[derive(Debug)]
pub(super) struct HashingThread {
    queue: Option<SyncSender<Bytes>>,
    worker: Option<JoinHandle<SnapshotFileHasher>>,
}

impl HashingThread {
    pub(super) fn start() -> Self {
        let (queue, chunks) = sync_channel::<Bytes>(MAX_QUEUED_CHUNKS);
        let worker = std::thread::spawn(move || {
            let mut sha = SnapshotFileHasher::default();
            chunks.iter().for_each(|chunk| sha.update(&chunk));
            sha
        });
        Self { queue: Some(queue), worker: Some(worker) }
    }

    pub(super) fn feed(&self, chunk: Bytes) -> Result<()> {
        let sent = self.queue.as_ref().is_some_and(|queue| queue.send(chunk).is_ok());
        if sent { Ok(()) } else { Err(hasher_stopped_error()) }
    }

    pub(super) fn finish(mut self) -> Result<FileDigests> {
        self.queue = None;
        let worker = self.worker.take().ok_or_else(hasher_stopped_error)?;
        worker.join().map(SnapshotFileHasher::finish).map_err(|_| hasher_stopped_error())
    }
}

fn hasher_stopped_error() -> Error {
    Error::Source { source: std::io::Error::other("the checksum thread stopped unexpectedly") }
}

/// Computes the SHA-256 of a file both with and without its last 32 bytes, in one pass.
#[derive(Debug, Default)]
pub(super) struct SnapshotFileHasher {
    sha: RunningSha256,
    /// The last 32 bytes received, which have not been hashed yet.
    unhashed_tail: Vec<u8>,
}

impl SnapshotFileHasher {
    pub(super) fn update(&mut self, chunk: &[u8]) {
        match chunk.len().checked_sub(CHECKSUM_TRAILER_BYTES) {
            Some(body_len) => {
                self.sha.update(&self.unhashed_tail);
                let (body, tail) = chunk.split_at(body_len);
                self.sha.update(body);
                self.unhashed_tail.clear();
                self.unhashed_tail.extend_from_slice(tail);
            }
            None => {
                self.unhashed_tail.extend_from_slice(chunk);
                let excess = self.unhashed_tail.len().saturating_sub(CHECKSUM_TRAILER_BYTES);
                self.sha.update(self.unhashed_tail.get(..excess).unwrap_or_default());
                self.unhashed_tail.drain(..excess);
            }
        }
    }

    /// Returns the SHA-256 state for all bytes so far, or `None` if they are not whole blocks.
    pub(super) fn state(&self) -> Option<Sha256State> {
        let mut whole = self.sha.clone();
        whole.update(&self.unhashed_tail);
        whole.state()
    }

    pub(super) fn finish(self) -> FileDigests {
        let without_trailer = self.sha.clone().finish();
        let mut whole = self.sha;
        whole.update(&self.unhashed_tail);

        let mut trailer = [0; CHECKSUM_TRAILER_BYTES];
        // `unhashed_tail` is shorter only if the whole file is, and the trailer is then never used.
        trailer.iter_mut().zip(&self.unhashed_tail).for_each(|(to, from)| *to = *from);
        FileDigests {
            whole_file: whole.finish(),
            without_trailer,
            trailer: Sha256Digest::from_bytes(trailer),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::bolt::{Meta, Problem};

    #[derive(Default)]
    struct CollectingSink(Vec<u8>, Option<DatabaseLayout>);

    impl DatabaseSink for CollectingSink {
        fn begin(&mut self, shape: &DatabaseLayout) -> Result<()> {
            self.1 = Some(*shape);
            Ok(())
        }
        fn write(&mut self, bytes: &[u8]) -> Result<()> {
            self.0.extend_from_slice(bytes);
            Ok(())
        }
    }

    fn database_bytes(pages: u64) -> Vec<u8> {
        let mut db = vec![7; usize::try_from(pages).unwrap() * 4096];
        for id in [0, 1] {
            let offset = usize::try_from(id).unwrap() * 4096;
            let meta = Meta {
                page_size: 4096,
                root: 2,
                freelist: None,
                high_water_mark: pages,
                txid: 5 + id,
            };
            let bytes = meta.encode(id);
            db[offset..offset + bytes.len()].copy_from_slice(&bytes);
        }
        db
    }

    fn snapshot_bytes(pages: u64) -> Vec<u8> {
        let mut file = database_bytes(pages);
        let digest = Sha256Digest::of(&file);
        file.extend_from_slice(digest.as_bytes());
        file
    }

    fn receive(
        file: &[u8],
        chunk_size: usize,
        skip_hash_check: bool,
    ) -> Result<(ReceivedDatabaseFile, Vec<u8>)> {
        let mut sink = CollectingSink::default();
        let mut intake = DatabaseFileReceiver::new(None);
        for chunk in file.chunks(chunk_size) {
            intake.push(Bytes::copy_from_slice(chunk), &mut sink)?;
        }
        let received = intake.finish(&mut sink)?;
        received.verify_checksums(None, skip_hash_check)?;
        Ok((received, sink.0))
    }

    #[test]
    fn snapshots_and_raw_copies_yield_the_database_at_any_chunk_size() {
        for pages in [3, 31, 40, 100] {
            let db = database_bytes(pages);
            let mut grown = db.clone();
            grown.resize(db.len() + 8192, 0);
            let mut grown_snapshot = grown.clone();
            grown_snapshot.extend_from_slice(Sha256Digest::of(&grown).as_bytes());

            for file in [&db, &snapshot_bytes(pages), &grown, &grown_snapshot] {
                for chunk_size in [1000, 4096, 131_073, 1 << 20] {
                    let (received, forwarded) = receive(file, chunk_size, false).unwrap();
                    assert!(forwarded == db);
                    assert_eq!(received.sha256, Sha256Digest::of(file));
                    assert_eq!(received.size, file.len() as u64);
                }
            }
        }
    }

    #[test]
    #[ignore = "extended: exhaustive loop"]
    fn every_truncation_is_rejected() {
        let file = snapshot_bytes(5);
        for length in (0..file.len()).filter(|length| *length != 5 * 4096) {
            assert!(receive(&file[..length], 4096, false).is_err(), "{length}");
        }
        // Without its checksum the file looks like a raw copy, so only the structural check
        // applies.
        assert!(receive(&file[..5 * 4096], 4096, false).is_ok());
    }

    #[test]
    fn flipped_bit_fails_the_hash_check_unless_it_is_skipped() {
        let mut file = snapshot_bytes(5);
        file[9000] ^= 1;
        assert!(matches!(receive(&file, 999, false), Err(Error::Digest { .. })));
        assert_eq!(receive(&file, 999, true).unwrap().1.len(), 5 * 4096);
    }

    #[test]
    fn garbage_and_oversized_input_are_rejected_early() {
        for file in [&[][..], &[0; 10], &[0; 300_000], &[0x55; 300_000]] {
            assert!(matches!(receive(file, 4096, true), Err(Error::NotBolt { .. })));
        }

        let mut sink = CollectingSink::default();
        let mut intake = DatabaseFileReceiver::new(None);
        intake.push(Bytes::from(database_bytes(40)), &mut sink).unwrap();
        let zeroes = Bytes::from(vec![0; 1 << 20]);
        let accepted =
            (0..1000).take_while(|_| intake.push(zeroes.clone(), &mut sink).is_ok()).count();
        assert!(accepted < 70, "{accepted} MiB");
        assert_eq!(sink.0.len(), 40 * 4096);
    }

    #[test]
    fn input_that_differs_from_the_manifest_is_rejected() {
        let file = snapshot_bytes(40);
        let expected = ExpectedChecksum {
            size: file.len() as u64,
            sha256: Sha256Digest::of(&file),
            checked: HashVerifier::Here,
        };

        let (received, _) = receive(&file, 4096, false).unwrap();
        received.verify_checksums(Some(expected), false).unwrap();
        let other = ExpectedChecksum { sha256: Sha256Digest::of(b""), ..expected };
        assert!(received.verify_checksums(Some(other), true).is_err());

        let mut intake =
            DatabaseFileReceiver::new(Some(ExpectedChecksum { size: 100, ..expected }));
        let too_long = intake.push(Bytes::from(file), &mut CollectingSink::default());
        assert!(matches!(too_long, Err(Error::Length { expected: 100, .. })));

        let empty = DatabaseFileReceiver::new(None).finish(&mut CollectingSink::default());
        assert!(matches!(empty, Err(Error::NotBolt { problem: Problem::TooShort { .. } })));
    }
}
