//! Buffers recently written changes until they are merged into one segment.

use etcdr_schemas::Revision;
use etcdr_schemas::config::StreamConfig;
use etcdr_schemas::stream::StreamHash;
use tokio::time::Instant;

use super::changes::RowBuffer;

/// The changes that the next merged segment will contain.
#[derive(Debug)]
pub(super) struct MergeBuffer {
    rows: RowBuffer,
    /// The most recent HashKV result for a buffered revision. A mismatch takes precedence.
    hash: Option<StreamHash>,
    /// The time at which the buffer was created or last emptied.
    started_at: Instant,
}

impl Default for MergeBuffer {
    fn default() -> Self {
        Self { rows: RowBuffer::default(), hash: None, started_at: Instant::now() }
    }
}

impl MergeBuffer {
    pub(super) const fn is_empty(&self) -> bool {
        self.rows.memory_bytes() == 0
    }

    /// Appends records that have been written as a short segment, along with that segment's hash.
    pub(super) fn add(&mut self, rows: RowBuffer, hash: Option<StreamHash>) {
        self.rows.append(rows);

        // A later matching hash must not replace a recorded mismatch.
        let has_mismatch = |hash: &Option<StreamHash>| {
            hash.as_ref().is_some_and(|hash| !hash.dissented.is_empty())
        };
        if hash.is_some() && has_mismatch(&hash) >= has_mismatch(&self.hash) {
            self.hash = hash;
        }
    }

    fn is_full(&self, config: &StreamConfig) -> bool {
        self.rows.memory_bytes() as u64 > config.memory.0 / 4
    }

    /// Returns `true` if the buffer has records and is either full or older than `stream.pack`.
    pub(super) fn is_due(&self, config: &StreamConfig) -> bool {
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
    pub(super) fn take(&mut self) -> Option<MergeBatch> {
        let first = self.rows.first_revision()?;
        let last = self.rows.last_revision()?;
        let Self { rows, hash, .. } = std::mem::take(self);
        Some(MergeBatch { first, last, rows, hash })
    }
}

/// The contents of one merged segment, covering the revisions `first..=last`.
#[derive(Debug)]
pub(super) struct MergeBatch {
    pub first: Revision,
    pub last: Revision,
    pub rows: RowBuffer,
    pub hash: Option<StreamHash>,
}
