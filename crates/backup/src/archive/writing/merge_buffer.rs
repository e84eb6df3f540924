//! Buffers recently written changes until they are merged into one segment.

use std::collections::BTreeMap;

use etcdr_schemas::Revision;
use etcdr_schemas::config::StreamConfig;
use etcdr_schemas::stream::{Position, StreamHash};
use tokio::time::Instant;

use super::changes::MvccRecordBuffer;

/// The changes that the next merged segment will contain.
#[derive(Debug)]
pub(super) struct SegmentMergeBuffer {
    records: MvccRecordBuffer,
    /// The position before the first record.
    start: Option<Position>,
    /// The most recent HashKV result for a buffered revision. A mismatch takes precedence.
    hash_kv: Option<StreamHash>,
    /// The first and last revision of the short segments that are known to be stored.
    short_segments: BTreeMap<Revision, Revision>,
    /// The time at which the buffer was created or last emptied.
    started_at: Instant,
}

impl Default for SegmentMergeBuffer {
    fn default() -> Self {
        Self {
            records: MvccRecordBuffer::default(),
            start: None,
            hash_kv: None,
            short_segments: BTreeMap::new(),
            started_at: Instant::now(),
        }
    }
}

impl SegmentMergeBuffer {
    pub(super) const fn is_empty(&self) -> bool {
        self.records.memory_bytes() == 0
    }

    /// Appends records that have been written as a short segment, along with the position before
    /// them and that segment's hash.
    pub(super) fn add(
        &mut self,
        start: Position,
        rows: MvccRecordBuffer,
        hash: Option<StreamHash>,
    ) {
        self.start.get_or_insert(start);
        self.records.append(rows);

        // A later matching hash must not replace a recorded mismatch.
        let has_mismatch = |hash: &Option<StreamHash>| {
            hash.as_ref().is_some_and(|hash| !hash.dissented.is_empty())
        };
        if hash.is_some() && has_mismatch(&hash) >= has_mismatch(&self.hash_kv) {
            self.hash_kv = hash;
        }
    }

    /// Records where a stored short segment ends, which saves reading its header before deleting
    /// it.
    pub(super) fn record_short_segment(&mut self, first: Revision, last: Revision) {
        if !self.is_empty() {
            self.short_segments.insert(first, last);
        }
    }

    fn is_full(&self, config: &StreamConfig) -> bool {
        self.records.memory_bytes() as u64 > config.memory.0 / 4
    }

    /// Returns `true` if the buffer has records and is either full or older than `stream.pack`.
    pub(super) fn is_merge_due(&self, config: &StreamConfig) -> bool {
        !self.is_empty() && (self.is_full(config) || self.started_at.elapsed() >= config.pack.0)
    }

    /// Discards the buffered records if the buffer is full. Their short segments then stay
    /// unmerged.
    pub(super) fn clear_if_full(&mut self, config: &StreamConfig) {
        if self.is_full(config) {
            *self = Self::default();
        }
    }

    /// Empties the buffer and returns its contents, or `None` if it has no records.
    pub(super) fn take(&mut self) -> Option<MergedSegmentContents> {
        let first_revision = self.records.first_revision()?;
        let last_revision = self.records.last_revision()?;
        let start = self.start?;
        let Self { records, hash_kv, short_segments, .. } = std::mem::take(self);
        Some(MergedSegmentContents {
            start,
            first_revision,
            last_revision,
            records,
            hash_kv,
            short_segments,
        })
    }
}

/// The contents of one merged segment, covering the revisions `first_revision..=last_revision`.
#[derive(Debug)]
pub(super) struct MergedSegmentContents {
    pub start: Position,
    pub first_revision: Revision,
    pub last_revision: Revision,
    pub records: MvccRecordBuffer,
    pub hash_kv: Option<StreamHash>,
    pub short_segments: BTreeMap<Revision, Revision>,
}
