//! What was written in the last minutes, until it is packed into one object.

use etcdr_schemas::Revision;
use etcdr_schemas::config::StreamConfig;
use etcdr_schemas::stream::StreamHash;
use tokio::time::Instant;

use super::changes::Rows;

/// What will be in the next pack.
#[derive(Debug)]
pub(super) struct Packing {
    rows: Rows,
    /// The last hash that was recorded of a revision in it.
    hash: Option<StreamHash>,
    since: Instant,
}

impl Default for Packing {
    fn default() -> Self {
        Self { rows: Rows::default(), hash: None, since: Instant::now() }
    }
}

impl Packing {
    pub(super) const fn is_empty(&self) -> bool {
        self.rows.bytes() == 0
    }

    /// Adds what is in the repository now.
    pub(super) fn add(&mut self, rows: Rows, hash: Option<StreamHash>) {
        self.rows.append(rows);
        // That members held other data must not be forgotten.
        let dissent = |hash: &Option<StreamHash>| {
            hash.as_ref().is_some_and(|hash| !hash.dissented.is_empty())
        };
        if hash.is_some() && dissent(&hash) >= dissent(&self.hash) {
            self.hash = hash;
        }
    }

    fn is_full(&self, config: &StreamConfig) -> bool {
        self.rows.bytes() as u64 > config.memory.0 / 4
    }

    /// Whether it is time for a pack.
    pub(super) fn is_due(&self, config: &StreamConfig) -> bool {
        !self.is_empty() && (self.is_full(config) || self.since.elapsed() >= config.pack.0)
    }

    /// Forgets everything where it is too much: the short segments stay then.
    pub(super) fn bound(&mut self, config: &StreamConfig) {
        if self.is_full(config) {
            *self = Self::default();
        }
    }

    /// Takes everything out.
    pub(super) fn take(&mut self) -> Option<Pack> {
        let (first, last) = (self.rows.first()?, self.rows.last()?);
        let Self { rows, hash, .. } = std::mem::take(self);
        Some(Pack { first, last, rows, hash })
    }
}

/// Revisions that make one object.
#[derive(Debug)]
pub(super) struct Pack {
    pub first: Revision,
    pub last: Revision,
    pub rows: Rows,
    pub hash: Option<StreamHash>,
}
