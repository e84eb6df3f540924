//! Positions, which identify a state of a timeline by its content, and the other checksums in a
//! segment header.
//!
//! The stored forms may be encrypted, and can only be compared. That needs no key, so every reader
//! comes to the same result. Only a writer and a replay need the plain forms, to extend them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{RowSum, SegmentHeader, StreamHash};
use crate::checksums::{Checksum, ChecksumSecret};
use crate::revision::Revision;

/// The name of the header field that contains the position before the segment's first revision.
const START_FIELD: &str = "position";

/// The name of the header field that contains the position after its last revision. Only a header
/// with encrypted checksums has it.
const END_FIELD: &str = "end_position";

/// A state of a timeline: the checksum of all records after `anchor` and up to `revision`. It does
/// not depend on how the records are divided into segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Position {
    /// The revision after which the checksum starts.
    pub anchor: Revision,
    /// The last revision that the checksum includes.
    pub revision: Revision,
    /// The checksum of the records.
    pub sum: RowSum,
}

impl Position {
    /// Returns the position at which a new checksum starts.
    #[must_use]
    pub fn anchored_at(revision: Revision) -> Self {
        Self { anchor: revision, revision, sum: RowSum::default() }
    }

    /// Returns the position at `revision`, given the checksum of the records since this position.
    #[must_use]
    pub fn advance(self, revision: Revision, records: RowSum) -> Self {
        let length = usize::try_from(records.bytes).unwrap_or(usize::MAX);
        let crc32c = crc32c::crc32c_combine(self.sum.crc32c, records.crc32c, length);
        let bytes = self.sum.bytes.saturating_add(records.bytes);
        Self { revision, sum: RowSum { crc32c, bytes }, ..self }
    }

    /// Returns whether two positions in one timeline are the same state, or `None` if they do not
    /// cover the same revisions.
    #[must_use]
    pub fn matches(&self, other: &Self) -> Option<bool> {
        let is_comparable = (self.anchor, self.revision) == (other.anchor, other.revision);
        is_comparable.then_some(self.sum == other.sum)
    }
}

/// A [`RowSum`] as a segment header stores it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredSum {
    crc32c: Checksum,
    /// The number of bytes covered.
    pub bytes: u64,
}

impl StoredSum {
    fn encrypted(self, secret: &ChecksumSecret, context: &str) -> Self {
        Self { crc32c: self.crc32c.encrypted(secret, context), ..self }
    }

    fn plain(self, secret: Option<&ChecksumSecret>, context: &str) -> Option<RowSum> {
        Some(RowSum { crc32c: self.crc32c.plain(secret, context)?, bytes: self.bytes })
    }
}

impl From<RowSum> for StoredSum {
    fn from(RowSum { crc32c, bytes }: RowSum) -> Self {
        Self { crc32c: Checksum::Plain(crc32c), bytes }
    }
}

/// A [`Position`] as a segment header stores it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredPosition {
    /// The revision after which the checksum starts.
    pub anchor: Revision,
    /// The last revision that the checksum includes.
    pub revision: Revision,
    sum: StoredSum,
}

impl StoredPosition {
    /// Returns whether two positions in one timeline are the same state, or `None` if they do not
    /// cover the same revisions or are not encrypted alike.
    #[must_use]
    pub fn matches(&self, other: &Self) -> Option<bool> {
        if (self.anchor, self.revision) != (other.anchor, other.revision) {
            return None;
        }
        let is_same = self.sum.crc32c.matches(&other.sum.crc32c)?;
        Some(is_same && self.sum.bytes == other.sum.bytes)
    }

    fn encrypted(self, secret: &ChecksumSecret) -> Self {
        Self { sum: self.sum.encrypted(secret, &self.context()), ..self }
    }

    fn plain(self, secret: Option<&ChecksumSecret>) -> Option<Position> {
        let sum = self.sum.plain(secret, &self.context())?;
        Some(Position { anchor: self.anchor, revision: self.revision, sum })
    }

    fn context(&self) -> String {
        format!("position {} {}", self.anchor, self.revision)
    }
}

impl From<Position> for StoredPosition {
    fn from(Position { anchor, revision, sum }: Position) -> Self {
        Self { anchor, revision, sum: sum.into() }
    }
}

impl SegmentHeader {
    /// Returns the position that the segment continues. Older versions do not store one, and an
    /// invalid one counts as absent.
    #[must_use]
    pub fn start_position(&self) -> Option<StoredPosition> {
        let start = StoredPosition::deserialize(self.extra.get(START_FIELD)?).ok()?;
        let is_own = start.revision.0.checked_add(1) == Some(self.first.0);
        (is_own && start.anchor <= start.revision).then_some(start)
    }

    /// Returns the position after the segment's last revision.
    #[must_use]
    pub fn end_position(&self) -> Option<StoredPosition> {
        if let Checksum::Plain(_) = self.sum.crc32c {
            return self.plain_end().map(StoredPosition::from);
        }
        let end = StoredPosition::deserialize(self.extra.get(END_FIELD)?).ok()?;
        ((end.anchor, end.revision) == (self.start_position()?.anchor, self.last)).then_some(end)
    }

    /// Returns the checksum of the records, or `None` if its secret is not known.
    #[must_use]
    pub fn plain_sum(&self) -> Option<RowSum> {
        self.sum.plain(self.known_secret.as_ref(), &self.sum_context())
    }

    /// Like [`Self::start_position`], but also `None` if the secret is not known.
    #[must_use]
    pub fn plain_start(&self) -> Option<Position> {
        self.start_position()?.plain(self.known_secret.as_ref())
    }

    /// Like [`Self::end_position`], but also `None` if the secret is not known.
    #[must_use]
    pub fn plain_end(&self) -> Option<Position> {
        Some(self.plain_start()?.advance(self.last, self.plain_sum()?))
    }

    /// Returns the members' hashes, or `None` if there are none or their secret is not known.
    #[must_use]
    pub fn plain_hash_kv(&self) -> Option<StreamHash> {
        self.hash_kv.as_ref()?.plain(self.known_secret.as_ref())
    }

    /// Stores the position that the segment continues.
    pub fn set_start_position(&mut self, start: Position) {
        self.set_position(START_FIELD, start.into());
    }

    /// Encrypts all checksums with `secret`, which then counts as known.
    pub fn encrypt_checksums(&mut self, secret: ChecksumSecret) {
        self.known_secret = Some(secret);
        if let Some((start, end)) = self.plain_start().zip(self.plain_end()) {
            self.set_position(START_FIELD, StoredPosition::from(start).encrypted(&secret));
            self.set_position(END_FIELD, StoredPosition::from(end).encrypted(&secret));
        }
        self.sum = self.sum.encrypted(&secret, &self.sum_context());
        let encrypt = |hash: Checksum, context: &str| Some(hash.encrypted(&secret, context));
        self.hash_kv = self.hash_kv.as_ref().and_then(|hashes| hashes.try_map(encrypt));
    }

    fn set_position(&mut self, field: &str, position: StoredPosition) {
        if let Ok(value) = serde_json::to_value(position) {
            self.extra.insert(field.to_owned(), value);
        }
    }

    fn sum_context(&self) -> String {
        format!("sum {} {}", self.first, self.last)
    }
}
