//! Reads and writes the lease and compaction metadata of a segment: JSON lines, each with the
//! revision from which it applies (docs/format.md, "Segment body").

use std::collections::{BTreeMap, BTreeSet};

use etcdr_node::Client;
use etcdr_restore_engine::replay::ENDED_LEASE_TTL;
use etcdr_schemas::Revision;
use serde_json::{Value, json};

use crate::Error;

/// The maximum number of compactions to remember, which is more than one merged segment can span.
const MAX_REMEMBERED_COMPACTIONS: usize = 1024;

/// The lease and compaction metadata read from one or more segments.
#[derive(Debug, Default)]
pub(super) struct SegmentMetadata {
    /// The TTL of each lease in seconds, by lease ID.
    pub lease_ttls: BTreeMap<i64, i64>,
    /// Leases that had ended when a writer requested their TTL.
    pub ended_leases: BTreeSet<i64>,
    pub compactions: CompactionLog,
}

impl SegmentMetadata {
    /// Adds the lines of a metadata (`S`) block. Ignores other blocks and invalid lines.
    pub(crate) fn read_block(&mut self, block: &[u8]) {
        let Some((b'S', lines)) = block.split_first() else { return };
        for line in lines.split(|byte| *byte == b'\n') {
            let Ok(line) = serde_json::from_slice::<Value>(line) else { continue };

            let id = line["lease"].as_str().and_then(|id| u64::from_str_radix(id, 16).ok());
            if let (Some(id), Some(ttl)) = (id, line["ttl"].as_i64()) {
                if line["ended"] == true {
                    self.ended_leases.insert(id.cast_signed());
                } else {
                    self.lease_ttls.insert(id.cast_signed(), ttl);
                }
            }

            if let (Some(revision), Some(compacted)) =
                (line["at"].as_i64(), line["compacted"].as_i64())
            {
                self.compactions.record(Revision(revision), Revision(compacted));
            }
        }
    }
}

/// The response of etcd to a request for the TTL of a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseState {
    /// The granted TTL in seconds.
    Granted(i64),
    /// The lease has expired or was revoked.
    Ended,
}

/// Formats the JSON line for a lease that the change at `revision` refers to.
pub(crate) fn lease_metadata_line(revision: Revision, id: i64, state: LeaseState) -> String {
    let id = format!("{id:x}");
    let line = match state {
        LeaseState::Granted(ttl) => json!({ "at": revision, "lease": id, "ttl": ttl }),
        // Older readers ignore `ended`, and use the short TTL.
        LeaseState::Ended => {
            json!({ "at": revision, "lease": id, "ttl": ENDED_LEASE_TTL, "ended": true })
        }
    };
    format!("{line}\n")
}

/// The compact revisions of a cluster, keyed by the revision from which each is known to apply.
#[derive(Debug, Default)]
pub(crate) struct CompactionLog(BTreeMap<Revision, Revision>);

impl CompactionLog {
    /// Records that the cluster had been compacted up to `compacted` when it reached revision
    /// `from`.
    pub(crate) fn record(&mut self, from: Revision, compacted: Revision) {
        if self.compact_revision_at(from).is_none_or(|recorded| recorded < compacted) {
            self.0.insert(from, compacted);
        }
        if self.0.len() > MAX_REMEMBERED_COMPACTIONS {
            self.0.pop_first();
        }
    }

    /// Fetches the compact revision from a member, and returns `true` if it has advanced.
    ///
    /// A failure to fetch it is ignored, because the only effect is that a recovery point keeps
    /// more revision history.
    pub(crate) async fn refresh_from_etcd(&mut self, client: &Client) -> Result<bool, Error> {
        let previous = self.latest_compact_revision();
        let compacted = client.compact_revision(previous).await.unwrap_or_default();
        let Some(compacted) = compacted.filter(|compacted| Some(*compacted) > previous) else {
            return Ok(false);
        };

        // The compaction applies from the next revision, because a client may still have read the
        // uncompacted history at the current one.
        let current = client.current_revision().await?;
        self.record(Revision(current.0.saturating_add(1)), compacted);
        Ok(true)
    }

    /// Returns the most recent compact revision.
    pub(crate) fn latest_compact_revision(&self) -> Option<Revision> {
        self.0.last_key_value().map(|(_, compacted)| *compacted)
    }

    /// Returns the compact revision that applied at `revision`.
    pub(crate) fn compact_revision_at(&self, revision: Revision) -> Option<Revision> {
        self.0.range(..=revision).next_back().map(|(_, compacted)| *compacted)
    }

    /// Returns the JSON lines for a segment: the compact revision at `first`, and each later
    /// compaction up to `last`.
    pub(crate) fn metadata_lines(&self, first: Revision, last: Revision) -> String {
        let start = self.0.range(..=first).next_back().map_or(first, |(from, _)| *from);
        let within = self.0.range(start..).take_while(|(from, _)| **from <= last);
        let line = |(from, compacted)| {
            let line = json!({ "at": from, "compacted": compacted });
            format!("{line}\n")
        };
        within.map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_metadata_has_initial_and_later_compactions() {
        let mut log = CompactionLog::default();
        for (from, compacted) in [(10, 3), (20, 3), (30, 25), (40, 25), (50, 45)] {
            log.record(Revision(from), Revision(compacted));
        }
        assert_eq!(log.latest_compact_revision(), Some(Revision(45)));

        // The segment's first and last revision, and the expected compact revisions at 9, 15, 30,
        // 49 and 60.
        for (first, last, expected) in [
            (1, 9, [None, None, None, None, None]),
            (1, 30, [None, Some(3), Some(25), Some(25), Some(25)]),
            (12, 60, [None, Some(3), Some(25), Some(25), Some(45)]),
            (31, 49, [None, None, Some(25), Some(25), Some(25)]),
        ] {
            let mut metadata = SegmentMetadata::default();
            let lines = log.metadata_lines(Revision(first), Revision(last));
            metadata.read_block(format!("S{lines}").as_bytes());
            let actual = [9, 15, 30, 49, 60]
                .map(|revision| metadata.compactions.compact_revision_at(Revision(revision)));
            assert_eq!(
                actual,
                expected.map(|revision| revision.map(Revision)),
                "{first} to {last}: {lines}"
            );
        }
    }

    #[test]
    fn ended_lease_does_not_replace_recorded_ttl() {
        let states =
            [(1, LeaseState::Granted(900)), (1, LeaseState::Ended), (2, LeaseState::Ended)];
        let lines = states.map(|(id, state)| lease_metadata_line(Revision(7), id, state)).concat();

        let mut metadata = SegmentMetadata::default();
        metadata.read_block(format!("S{lines}").as_bytes());

        assert_eq!(metadata.lease_ttls, BTreeMap::from([(1, 900)]));
        assert_eq!(metadata.ended_leases, BTreeSet::from([1, 2]));
    }

    #[test]
    fn other_blocks_and_invalid_lines_are_ignored() {
        let mut metadata = SegmentMetadata::default();
        metadata.read_block(b"R{\"at\":1,\"compacted\":1}");
        let lease = lease_metadata_line(Revision(7), -2, LeaseState::Granted(60));
        metadata.read_block(
            format!("S\n{{\n[]\n{{\"at\":\"x\",\"compacted\":1}}\n{lease}\n").as_bytes(),
        );
        assert_eq!(metadata.lease_ttls, BTreeMap::from([(-2, 60)]));
        assert_eq!(metadata.compactions.latest_compact_revision(), None);

        for revision in 0..5000 {
            metadata.compactions.record(Revision(revision), Revision(revision));
        }
        assert_eq!(metadata.compactions.0.len(), MAX_REMEMBERED_COMPACTIONS);
    }
}
