//! Extracts the checksums, size and metadata of a snapshot file in a single pass.

use std::fmt;

use etcdr_schemas::lineage::RecordRange;
use etcdr_schemas::{EtcdVersion, Revision, Sha256Digest, Sha256State};

use super::contents::ContentsCollector;
use super::intake::{
    DatabaseExtractor, DatabaseLayout, DatabaseSink, ReceivedDatabaseFile, SnapshotFileHasher,
};
use super::pages::PageSummaryCollector;
use super::records::RecordCollector;
use crate::error::{Error, Result};
use crate::format::facts::ImageFacts;
use crate::format::schema::UntestedData;
use crate::lineage::Measured;

/// The result of scanning a complete, intact snapshot file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScannedSnapshot {
    /// The size of the file in bytes: the database plus its checksum.
    pub plain_size: u64,
    /// The SHA-256 of the whole file.
    pub plain_sha256: Sha256Digest,
    /// The revision, raft position and size read from the database.
    pub facts: ImageFacts,
}

/// Scans a snapshot file that arrives in chunks of any size, and hashes it on the caller's thread.
///
/// The scanner uses 4 bytes of memory per database page. The file is not verified until
/// [`finish`](Self::finish) succeeds.
pub struct SnapshotScanner {
    extractor: DatabaseExtractor,
    hasher: SnapshotFileHasher,
    facts_sink: ImageFactsSink,
}

impl Default for SnapshotScanner {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for SnapshotScanner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let received_bytes = self.extractor.received_bytes();
        f.debug_struct("SnapshotScanner").field("taken", &received_bytes).finish_non_exhaustive()
    }
}

impl SnapshotScanner {
    /// Creates a scanner that is positioned at the start of a file.
    #[must_use]
    pub fn new() -> Self {
        let splitter = DatabaseExtractor::for_snapshot_file();
        Self {
            extractor: splitter,
            hasher: SnapshotFileHasher::default(),
            facts_sink: ImageFactsSink::default(),
        }
    }

    /// Makes the scanner also read the evidence about the database's lineage, including the
    /// `wanted` ranges of other states. `expected` is a revision that the cluster had just reached.
    ///
    /// This uses about 20 more bytes of memory per database page, and at most 64 MiB.
    #[must_use]
    pub fn measuring(mut self, expected: Revision, wanted: Vec<RecordRange>) -> Self {
        self.facts_sink.request = Some((expected, wanted));
        self
    }

    /// Makes the scanner also look for unknown contents if the `server` that sends the file is of
    /// an untested version. This uses at most 64 MiB more.
    #[must_use]
    pub fn sent_by(mut self, server: Option<EtcdVersion>) -> Self {
        self.facts_sink.untested_server = server.filter(|version| version.is_untested());
        self
    }

    /// Returns what [`Self::sent_by`] has found. Call this once, after the last chunk.
    pub fn take_untested_data(&mut self) -> Option<UntestedData> {
        let server = self.facts_sink.untested_server?.to_string();
        // A file that is shorter than the two largest meta pages is still buffered.
        self.extractor.flush(&mut self.facts_sink).ok()?;
        self.facts_sink.contents.take()?.finish(server.as_bytes())
    }

    /// Returns the expected size of the file in bytes, or `None` until 128 KiB have been pushed.
    #[must_use]
    pub fn expected_size(&self) -> Option<u64> {
        self.extractor.layout().map(DatabaseLayout::snapshot_size)
    }

    /// Processes the next bytes of the file.
    ///
    /// # Errors
    /// Returns [`Error::NotBolt`] if the file is not a database, and [`Error::Length`] if it is
    /// longer than its meta page allows. The scanner is unusable after an error.
    pub fn push(&mut self, chunk: &[u8]) -> Result<()> {
        self.extractor.push(chunk, &mut self.facts_sink)?;
        self.hasher.update(chunk);
        Ok(())
    }

    /// Returns the state of the file's SHA-256, or `None` unless a multiple of 64 bytes has been
    /// pushed.
    #[must_use]
    pub fn sha256_state(&self) -> Option<Sha256State> {
        self.hasher.state()
    }

    /// Verifies the file and returns its size, checksum and metadata.
    ///
    /// # Errors
    /// Returns [`Error::Length`] if the file is truncated, and [`Error::Digest`] if it does not
    /// match etcd's checksum. Returns other errors if the revision cannot be read from its pages.
    pub fn finish(self) -> Result<ScannedSnapshot> {
        self.finish_measuring().map(|(scanned, _)| scanned)
    }

    /// Like [`Self::finish`], but also returns the evidence that [`Self::measuring`] asked for,
    /// unless the database is too large or malformed.
    ///
    /// # Errors
    /// See [`Self::finish`].
    pub fn finish_measuring(self) -> Result<(ScannedSnapshot, Option<Measured>)> {
        let Self { extractor: splitter, hasher: sha, facts_sink: mut sink } = self;
        let (size, shape) = splitter.finish(&mut sink)?;
        let received = ReceivedDatabaseFile::from_digests(size, shape, sha.finish());
        received.verify_checksums(None, false)?;

        let facts = sink.finish()?;
        let measured = sink.into_measured(&facts);
        Ok((ScannedSnapshot { plain_size: size, plain_sha256: received.sha256, facts }, measured))
    }
}

/// A sink that extracts [`ImageFacts`] from the pages of a database as they arrive.
#[derive(Debug, Default)]
pub(super) struct ImageFactsSink {
    pages: Option<(DatabaseLayout, Box<PageSummaryCollector>)>,
    /// The arguments of [`SnapshotScanner::measuring`], until the page size is known.
    request: Option<(Revision, Vec<RecordRange>)>,
    records: Option<Box<RecordCollector>>,
    untested_server: Option<EtcdVersion>,
    contents: Option<Box<ContentsCollector>>,
}

impl DatabaseSink for ImageFactsSink {
    fn begin(&mut self, shape: &DatabaseLayout) -> Result<()> {
        self.pages = Some((*shape, Box::new(PageSummaryCollector::new(&shape.meta))));
        self.records = self
            .request
            .take()
            .map(|(expected, wanted)| Box::new(RecordCollector::new(shape, expected, &wanted)));
        self.contents = self.untested_server.map(|_| Box::new(ContentsCollector::new(&shape.meta)));
        Ok(())
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        if let Some((_, tracker)) = &mut self.pages {
            tracker.push(bytes);
        }
        if let Some(records) = &mut self.records {
            records.push(bytes);
        }
        if let Some(contents) = &mut self.contents {
            contents.push(bytes);
        }
        Ok(())
    }
}

impl ImageFactsSink {
    /// Returns the facts of the database. Call this after all pages have been written.
    ///
    /// # Errors
    /// Fails if the revision cannot be read from the pages.
    pub(super) fn finish(&self) -> Result<ImageFacts> {
        let empty_file_error = || Error::Length { expected: Sha256Digest::LEN as u64, actual: 0 };
        let (shape, tracker) = self.pages.as_ref().ok_or_else(empty_file_error)?;
        tracker.image_facts(&shape.meta, shape.db_size)
    }

    fn into_measured(self, facts: &ImageFacts) -> Option<Measured> {
        let (_, tracker) = self.pages?;
        self.records?.finish(&tracker.bucket_roots().ok()?.key_bucket?, facts)
    }
}
