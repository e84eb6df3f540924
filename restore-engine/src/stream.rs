//! An image that streams by from its first to its last byte: split, bounded and hashed.
//!
//! One [`Splitter`](intake::Splitter) serves all callers; what a caller does with the bytes of the
//! database is its `Sink`.

use std::io;

use bytes::Bytes;
use etcdr_schemas::{ReadAt, RunningSha256, Sha256Digest};

use crate::error::{Error, Result};
use crate::format::bolt::Db;
use crate::format::facts::{self, FormerMember, ImageFacts, alarms};
use intake::{Intake, Sink};
use scanner::FactsSink;

pub(crate) mod intake;
pub(crate) mod leaves;
mod pages;
mod scanner;

pub use intake::{Checked, Expected, Form};
pub use scanner::{ScannedSnapshot, SnapshotScanner};

// The source of a restore and its facts.

/// What is restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Source {
    /// A snapshot's id or a file's path, for people.
    pub label: String,
    /// What the image says of itself.
    pub facts: ImageFacts,
    /// Whether it ends with etcd's digest.
    pub form: Form,
    /// SHA-256 of the file without etcd's digest at its end. What tells it from others, where
    /// nothing is hashed ([`crate::stream::intake::Checked::ByWriter`]).
    pub sha256: Sha256Digest,
    /// Alarms in the image: `NOSPACE`, `CORRUPT`.
    pub alarms: Vec<String>,
    /// The members of the cluster that it was taken from.
    pub members: Vec<FormerMember>,
    /// What the manifest says, for a snapshot of a repository.
    pub expected: Option<Expected>,
}

impl Source {
    /// Reads what a plan must know from an image that can be read at random. Only a few pages are
    /// read and nothing is verified: the restore does that. A file is read as a whole where no
    /// digest ends it, or where that is not to be believed.
    ///
    /// # Errors
    /// The error of the first damaged page.
    pub fn inspect<R: ReadAt>(
        label: String,
        image: R,
        expected: Option<Expected>,
        skip_hash_check: bool,
    ) -> Result<Self> {
        let form = Form::of_size(image.size());
        let db = Db::open(image)?;
        let facts = facts::facts(&db)?;
        let members = facts::members(&db);
        // What a manifest vouches for has the digest that it ends with.
        let believed = form == Form::Snapshot && (expected.is_some() || !skip_hash_check);
        let sha256 = match expected {
            Some(Expected { sha256, checked: Checked::ByWriter(_), .. }) => sha256,
            _ if believed => trailer(db.source())?,
            _ => hashed(db.source(), form)?,
        };
        Ok(Self { label, facts, form, sha256, alarms: alarms(&db)?, members, expected })
    }

    /// Reads what a plan must know from an image that can only be read from end to end, such as an
    /// archive. It is read twice, here and by the restore; alarms and members are not found this
    /// way.
    ///
    /// # Errors
    /// [`Error::Source`] when the stream fails, and what [`crate::restore`] says of a damaged one.
    pub fn inspect_stream(
        label: String,
        chunks: impl Iterator<Item = io::Result<Bytes>>,
    ) -> Result<Self> {
        let mut intake = Intake::new(None);
        let mut sink = FactsSink::default();
        for chunk in chunks {
            intake.push(chunk.map_err(|source| Error::Source { source })?, &mut sink)?;
        }
        let received = intake.finish(&mut sink)?;
        Ok(Self {
            label,
            facts: sink.finish()?,
            form: received.form(),
            sha256: received.content().unwrap_or(received.sha256),
            alarms: Vec::new(),
            members: Vec::new(),
            expected: None,
        })
    }
}

/// Bytes that are hashed at once.
const PIECE: usize = 1 << 20;

/// The digest at the end of a snapshot file.
fn trailer<R: ReadAt>(file: &R) -> Result<Sha256Digest> {
    let mut digest = [0; Sha256Digest::LEN];
    let at = file.size().saturating_sub(digest.len() as u64);
    read(file, &mut digest, at)?;
    Ok(Sha256Digest::from_bytes(digest))
}

/// SHA-256 of a file without the digest at its end, if it has one.
fn hashed<R: ReadAt>(file: &R, form: Form) -> Result<Sha256Digest> {
    let end = match form {
        Form::Snapshot => file.size().saturating_sub(Sha256Digest::LEN as u64),
        Form::RawDatabase => file.size(),
    };
    let mut sha = RunningSha256::new();
    let mut piece = vec![0; PIECE];
    let mut at = 0;
    while at < end {
        let length = usize::try_from((end - at).min(PIECE as u64)).unwrap_or(0);
        let part = piece.get_mut(..length).unwrap_or_default();
        read(file, part, at)?;
        sha.update(part);
        at += length as u64;
    }
    Ok(sha.finish())
}

fn read<R: ReadAt>(file: &R, part: &mut [u8], offset: u64) -> Result<()> {
    file.read_exact_at(part, offset).map_err(|source| Error::Read { offset, source })
}

// Any source as the bytes of a snapshot file.
//
// A repository keeps one form only: the database to its high-water mark, then its digest. A file
// of `etcdctl snapshot save` is that already; a raw copy of `member/snap/db` loses what it has
// grown ahead and gains the digest.

/// Gives `out` the bytes of a snapshot file, made from `chunks`. The caller must drop what it got
/// when this fails: a wrong digest shows at the end only.
///
/// # Errors
/// Those of a damaged, truncated or foreign source; [`Error::Source`] when it cannot be read or
/// `out` does not take the bytes.
pub fn as_snapshot_file(
    chunks: impl Iterator<Item = io::Result<Bytes>>,
    out: &mut dyn FnMut(Bytes) -> io::Result<()>,
) -> Result<Form> {
    let mut sink = Refile { sha: RunningSha256::new(), out };
    let mut intake = Intake::new(None);
    for chunk in chunks {
        intake.push(chunk.map_err(|source| Error::Source { source })?, &mut sink)?;
    }
    let received = intake.finish(&mut sink)?;
    received.check(None, false)?;
    let Refile { sha, out } = sink;
    let digest = sha.finish();
    out(Bytes::copy_from_slice(digest.as_bytes())).map_err(|source| Error::Source { source })?;
    Ok(received.form())
}

struct Refile<'a> {
    sha: RunningSha256,
    out: &'a mut dyn FnMut(Bytes) -> io::Result<()>,
}

impl Sink for Refile<'_> {
    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.sha.update(bytes);
        (self.out)(Bytes::copy_from_slice(bytes)).map_err(|source| Error::Source { source })
    }
}
