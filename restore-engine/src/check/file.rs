//! Verifies a snapshot file or a raw database at the `content` and `structure` levels.

use std::io;

use bytes::Bytes;
use etcdr_schemas::report::{Finding, Level, Severity};
use etcdr_schemas::{Progress, ReadAt, Sha256Digest};

use super::error_to_finding;
use super::structure::{Outline, Structure, structure};
use crate::error::{Error, Result};
use crate::findings;
use crate::stream::intake::{DatabaseFileReceiver, DatabaseSink};
use crate::stream::{ExpectedChecksum, FileFormat};

/// The result of verifying a snapshot file.
#[derive(Debug, Clone)]
pub struct FileVerdict {
    /// The result of the `content` level, which checks the length and checksum of the file.
    pub content: Content,
    /// The result of the `structure` level, or `None` if that level was not requested or the
    /// content is corrupt.
    pub structure: Option<Structure>,
}

impl FileVerdict {
    /// Returns the findings of all levels that were checked.
    pub fn findings(&self) -> impl Iterator<Item = &Finding> {
        let structure = self.structure.iter().flat_map(|structure| &structure.findings);
        self.content.findings.iter().chain(structure)
    }
}

/// Verifies a snapshot file or a raw database up to `level`, but no further than `structure`.
///
/// For the `semantic` level, use [`crate::check::semantic::examine`].
///
/// # Errors
/// Returns [`Error::Source`] or [`Error::Read`] if the file cannot be read.
pub fn file<R: ReadAt>(image: R, level: Level, progress: &dyn Progress) -> Result<FileVerdict> {
    let content = content(image.read_in_order(), None, progress)?;
    let is_intact = content.findings.iter().all(|finding| finding.severity < Severity::Damage);
    let structure = match level {
        Level::Structure | Level::Semantic if is_intact => Some(structure(&image, 1, progress)?),
        _ => None,
    };
    Ok(FileVerdict { content, structure })
}

// The `content` level, which checks the length and checksum of a file.

/// The result of verifying a file at the `content` level.
#[derive(Debug, Clone)]
pub struct Content {
    /// The size of the file, in bytes.
    pub size: u64,
    /// The SHA-256 of the file, or `None` if it could not be read to the end.
    pub sha256: Option<Sha256Digest>,
    /// The form of the file (with or without etcd's trailing checksum), or `None` if it could not
    /// be read to the end.
    pub form: Option<FileFormat>,
    /// The problems found.
    pub findings: Vec<Finding>,
}

/// Verifies a file at the `content` level: checks its length and trailing checksum, and compares it
/// with the `expected` values from a snapshot manifest.
///
/// # Errors
/// Returns [`Error::Source`] if `chunks` yields an error.
pub fn content(
    chunks: impl Iterator<Item = io::Result<Bytes>>,
    expected: Option<ExpectedChecksum>,
    progress: &dyn Progress,
) -> Result<Content> {
    check_content_chunks(chunks, expected, &mut NullSink, progress)
}

/// Like [`content`], but also builds the [`Outline`] that the `structure` level needs.
///
/// # Errors
/// See [`content`].
pub fn content_and_outline(
    chunks: impl Iterator<Item = io::Result<Bytes>>,
    expected: Option<ExpectedChecksum>,
    progress: &dyn Progress,
) -> Result<(Content, Outline)> {
    let mut outline = Outline::default();
    Ok((check_content_chunks(chunks, expected, &mut outline, progress)?, outline))
}

/// Verifies `chunks` at the `content` level while passing the database bytes to `sink`.
pub(super) fn check_content_chunks(
    chunks: impl Iterator<Item = io::Result<Bytes>>,
    expected: Option<ExpectedChecksum>,
    sink: &mut dyn DatabaseSink,
    progress: &dyn Progress,
) -> Result<Content> {
    progress.begin("read", expected.map(|expected| expected.size));
    let mut intake = DatabaseFileReceiver::new(expected);
    let mut content = Content { size: 0, sha256: None, form: None, findings: Vec::new() };

    for chunk in chunks {
        let chunk = chunk.map_err(|source| Error::Source { source })?;
        content.size += chunk.len() as u64;
        progress.advance(chunk.len() as u64);
        if let Err(error) = intake.push(chunk, sink) {
            content.findings.push(error_to_finding(error)?);
            return Ok(content);
        }
    }
    progress.end();

    match intake.finish(sink) {
        Ok(received) => {
            content.sha256 = Some(received.sha256);
            content.form = Some(received.file_format());
            if let Err(error) = received.verify_checksums(expected, false) {
                content.findings.push(error_to_finding(error)?);
            }
        }
        Err(error) => content.findings.push(error_to_finding(error)?),
    }

    if content.form == Some(FileFormat::RawDatabase) && expected.is_none() {
        let message = "the file is a raw database, so it has no checksum";
        content.findings.push(findings::DIGEST_NONE.at("the end of the file", message));
    }
    Ok(content)
}

/// A sink that discards all bytes.
struct NullSink;

impl DatabaseSink for NullSink {
    fn write(&mut self, _: &[u8]) -> Result<()> {
        Ok(())
    }
}
