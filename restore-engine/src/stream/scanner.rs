//! Extracts the checksums, size and metadata of a snapshot file in a single pass.

use std::fmt;

use etcdr_schemas::{Sha256Digest, Sha256State};

use super::intake::{
    DatabaseExtractor, DatabaseLayout, DatabaseSink, ReceivedDatabaseFile, SnapshotFileHasher,
};
use super::pages::PageSummaryCollector;
use crate::error::{Error, Result};
use crate::format::facts::ImageFacts;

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
        let Self { extractor: splitter, hasher: sha, facts_sink: mut facts } = self;
        let (size, shape) = splitter.finish(&mut facts)?;
        let received = ReceivedDatabaseFile::from_digests(size, shape, sha.finish());
        received.verify_checksums(None, false)?;

        let facts = facts.finish()?;
        Ok(ScannedSnapshot { plain_size: size, plain_sha256: received.sha256, facts })
    }
}

/// A sink that extracts [`ImageFacts`] from the pages of a database as they arrive.
#[derive(Debug, Default)]
pub(super) struct ImageFactsSink(Option<(DatabaseLayout, Box<PageSummaryCollector>)>);

impl DatabaseSink for ImageFactsSink {
    fn begin(&mut self, shape: &DatabaseLayout) -> Result<()> {
        self.0 = Some((*shape, Box::new(PageSummaryCollector::new(&shape.meta))));
        Ok(())
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        if let Some((_, tracker)) = &mut self.0 {
            tracker.push(bytes);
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
        let (shape, tracker) = self.0.as_ref().ok_or_else(empty_file_error)?;
        tracker.image_facts(&shape.meta, shape.db_size)
    }
}
