//! Sequential processing of snapshot data: splitting it, limiting its size and hashing it.
//!
//! All callers share the `DatabaseExtractor` in `intake`. Each caller provides a `DatabaseSink`
//! that consumes the bytes of the database.

use std::io;

use bytes::Bytes;
use etcdr_schemas::{ReadAt, RunningSha256, Sha256Digest};
use intake::{DatabaseFileReceiver, DatabaseSink};
use scanner::ImageFactsSink;

use crate::error::{Error, Result};
use crate::format::bolt::Db;
use crate::format::facts::{self, FormerMember, ImageFacts, read_alarm_kinds};

mod contents;
pub(crate) mod intake;
mod kubernetes;
pub(crate) mod leaves;
mod pages;
mod records;
mod scanner;

pub use intake::{ExpectedChecksum, FileFormat, HashVerifier};
pub use kubernetes::has_kubernetes_data;
pub use scanner::{ScannedSnapshot, SnapshotScanner};

// The source of a restore.

/// A description of the snapshot or database that is being restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreSource {
    /// The snapshot ID or file path to show to the user.
    pub label: String,
    /// The revision, raft position and size read from the database.
    pub facts: ImageFacts,
    /// The file format, which determines whether the file ends with etcd's checksum.
    pub form: FileFormat,
    /// The SHA-256 of the file, excluding etcd's trailing checksum. With
    /// [`HashVerifier::ByWriter`], the file is not hashed and this value only identifies it.
    pub sha256: Sha256Digest,
    /// The active alarms in the database, such as `NOSPACE` or `CORRUPT`.
    pub alarms: Vec<String>,
    /// The members of the cluster that the snapshot was taken from.
    pub members: Vec<FormerMember>,
    /// The size and checksum from the manifest, for a snapshot in a repository.
    pub expected: Option<ExpectedChecksum>,
}

impl RestoreSource {
    /// Reads the facts that a restore plan needs from a file that supports random access.
    ///
    /// This normally reads only a few pages and verifies nothing, because the restore does the
    /// verification. The whole file is hashed if its trailing checksum is missing or not trusted.
    ///
    /// # Errors
    /// Returns the error for the first corrupt page.
    pub fn inspect<R: ReadAt>(
        label: String,
        image: R,
        expected: Option<ExpectedChecksum>,
        skip_hash_check: bool,
    ) -> Result<Self> {
        let form = FileFormat::of_size(image.size());
        let db = Db::open(image)?;
        let facts = facts::facts(&db)?;
        let members = facts::read_former_members(&db);

        // If there is a manifest, the trailing checksum was verified when the snapshot was saved.
        let trust_trailer =
            form == FileFormat::Snapshot && (expected.is_some() || !skip_hash_check);
        let sha256 = match expected {
            Some(ExpectedChecksum { sha256, checked: HashVerifier::ByWriter(_), .. }) => sha256,
            _ if trust_trailer => read_checksum_trailer(db.source())?,
            _ => hash_without_trailer(db.source(), form)?,
        };

        Ok(Self { label, facts, form, sha256, alarms: read_alarm_kinds(&db)?, members, expected })
    }

    /// Reads the facts that a restore plan needs from a sequential source, such as a tarball.
    ///
    /// The source is read twice: once here and once by the restore. The result has no alarms.
    ///
    /// # Errors
    /// Returns [`Error::Source`] if reading fails, and the same errors as [`crate::restore`] if the
    /// data is corrupt.
    pub fn inspect_stream(
        label: String,
        chunks: impl Iterator<Item = io::Result<Bytes>>,
    ) -> Result<Self> {
        let mut intake = DatabaseFileReceiver::new(None);
        let mut sink = ImageFactsSink::default();
        for chunk in chunks {
            intake.push(chunk.map_err(|source| Error::Source { source })?, &mut sink)?;
        }

        let received = intake.finish(&mut sink)?;
        let facts = sink.finish()?;
        Ok(Self {
            label,
            members: facts.membership.records.clone(),
            facts,
            form: received.file_format(),
            sha256: received.content_sha256().unwrap_or(received.sha256),
            alarms: Vec::new(),
            expected: None,
        })
    }
}

/// The size of each read while a file is hashed.
const HASH_BUFFER_BYTES: usize = 1 << 20;

/// Reads the checksum at the end of a snapshot file.
fn read_checksum_trailer<R: ReadAt>(file: &R) -> Result<Sha256Digest> {
    let mut digest = [0; Sha256Digest::LEN];
    let offset = file.size().saturating_sub(digest.len() as u64);
    read_at(file, &mut digest, offset)?;
    Ok(Sha256Digest::from_bytes(digest))
}

/// Computes the SHA-256 of a file, excluding its trailing checksum if it has one.
fn hash_without_trailer<R: ReadAt>(file: &R, form: FileFormat) -> Result<Sha256Digest> {
    let end = match form {
        FileFormat::Snapshot => file.size().saturating_sub(Sha256Digest::LEN as u64),
        FileFormat::RawDatabase => file.size(),
    };

    let mut sha = RunningSha256::new();
    let mut buffer = vec![0; HASH_BUFFER_BYTES];
    let mut offset = 0;
    while offset < end {
        let length = usize::try_from((end - offset).min(HASH_BUFFER_BYTES as u64)).unwrap_or(0);
        let chunk = buffer.get_mut(..length).unwrap_or_default();
        read_at(file, chunk, offset)?;
        sha.update(chunk);
        offset += length as u64;
    }
    Ok(sha.finish())
}

fn read_at<R: ReadAt>(file: &R, buffer: &mut [u8], offset: u64) -> Result<()> {
    file.read_exact_at(buffer, offset).map_err(|source| Error::Read { offset, source })
}

// Converting any source to a snapshot file.
//
// A repository stores only one format: the database up to its high-water mark, followed by its
// checksum. `etcdctl snapshot save` already writes this format. For a raw copy of `member/snap/db`,
// the preallocated space is dropped and the checksum is appended.

/// Converts `chunks` to a snapshot file, passes its bytes to `out`, and returns the format of the
/// input.
///
/// If this fails, the caller must discard the output, because a checksum mismatch is detected only
/// at the end.
///
/// # Errors
/// Fails if the input is corrupt, truncated or not a database. Returns [`Error::Source`] if the
/// input cannot be read or `out` fails.
pub fn as_snapshot_file(
    chunks: impl Iterator<Item = io::Result<Bytes>>,
    out: &mut dyn FnMut(Bytes) -> io::Result<()>,
) -> Result<FileFormat> {
    let mut sink = ForwardingSink { sha: RunningSha256::new(), out };
    let mut intake = DatabaseFileReceiver::new(None);
    for chunk in chunks {
        intake.push(chunk.map_err(|source| Error::Source { source })?, &mut sink)?;
    }

    let received = intake.finish(&mut sink)?;
    received.verify_checksums(None, false)?;

    let ForwardingSink { sha, out } = sink;
    let digest = sha.finish();
    out(Bytes::copy_from_slice(digest.as_bytes())).map_err(|source| Error::Source { source })?;
    Ok(received.file_format())
}

/// A sink that hashes the database while forwarding it to a callback.
struct ForwardingSink<'a> {
    sha: RunningSha256,
    out: &'a mut dyn FnMut(Bytes) -> io::Result<()>,
}

impl DatabaseSink for ForwardingSink<'_> {
    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.sha.update(bytes);
        (self.out)(Bytes::copy_from_slice(bytes)).map_err(|source| Error::Source { source })
    }
}
