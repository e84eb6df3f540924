//! What a segment has beside its rows: lines of JSON, each with the revision from which it was true
//! (docs/format.md, "The stream").

use std::collections::{BTreeMap, BTreeSet};

use etcdr_node::Client;
use etcdr_restore_engine::replay::ENDED_LEASE_TTL;
use etcdr_schemas::Revision;
use serde_json::{Value, json};

use crate::Error;

/// Changes of the compact revision that are remembered: more than a pack can have.
const MOST_COMPACTIONS: usize = 1024;

/// What the lines say.
#[derive(Debug, Default)]
pub(super) struct SegmentMetadata {
    /// Times to live in seconds, by the id of the lease.
    pub leases: BTreeMap<i64, i64>,
    /// Leases that had ended when a writer requested their TTL.
    pub ended_leases: BTreeSet<i64>,
    pub compactions: Compactions,
}

impl SegmentMetadata {
    /// Reads a block, where it is one of lines.
    pub(crate) fn read(&mut self, block: &[u8]) {
        let Some((b'S', lines)) = block.split_first() else { return };
        for line in lines.split(|byte| *byte == b'\n') {
            let Ok(line) = serde_json::from_slice::<Value>(line) else { continue };
            let id = line["lease"].as_str().and_then(|id| u64::from_str_radix(id, 16).ok());
            if let (Some(id), Some(ttl)) = (id, line["ttl"].as_i64()) {
                if line["ended"] == true {
                    self.ended_leases.insert(id.cast_signed());
                } else {
                    self.leases.insert(id.cast_signed(), ttl);
                }
            }
            if let (Some(at), Some(compacted)) = (line["at"].as_i64(), line["compacted"].as_i64()) {
                self.compactions.note(Revision(at), Revision(compacted));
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

/// The line of a lease that a change at this revision names.
pub(crate) fn lease(at: Revision, id: i64, state: LeaseState) -> String {
    let id = format!("{id:x}");
    let line = match state {
        LeaseState::Granted(ttl) => json!({ "at": at, "lease": id, "ttl": ttl }),
        // Older readers ignore `ended`, and use the short TTL.
        LeaseState::Ended => {
            json!({ "at": at, "lease": id, "ttl": ENDED_LEASE_TTL, "ended": true })
        }
    };
    format!("{line}\n")
}

/// The compact revisions of a cluster, by the revision from which each was known to be true.
#[derive(Debug, Default)]
pub(crate) struct Compactions(BTreeMap<Revision, Revision>);

impl Compactions {
    /// Notes that history was dropped up to `compacted` when the cluster came to `from`.
    pub(crate) fn note(&mut self, from: Revision, compacted: Revision) {
        if self.at(from).is_none_or(|known| known < compacted) {
            self.0.insert(from, compacted);
        }
        if self.0.len() > MOST_COMPACTIONS {
            self.0.pop_first();
        }
    }

    /// Asks a member up to where the cluster has dropped history. Where that is not known, a moment
    /// has more. Gives whether it is new.
    pub(crate) async fn ask(&mut self, client: &Client) -> Result<bool, Error> {
        let before = self.last();
        let compacted = client.compact_revision(before).await.unwrap_or_default();
        let Some(compacted) = compacted.filter(|compacted| Some(*compacted) > before) else {
            return Ok(false);
        };
        // At that revision itself, somebody may have seen more.
        let current = client.current_revision().await?;
        self.note(Revision(current.0.saturating_add(1)), compacted);
        Ok(true)
    }

    /// The newest one.
    pub(crate) fn last(&self) -> Option<Revision> {
        self.0.last_key_value().map(|(_, compacted)| *compacted)
    }

    /// The one that the cluster had at a revision.
    pub(crate) fn at(&self, revision: Revision) -> Option<Revision> {
        self.0.range(..=revision).next_back().map(|(_, compacted)| *compacted)
    }

    /// Lines for a segment: what was true when it began, and what came within it.
    pub(crate) fn lines(&self, first: Revision, last: Revision) -> String {
        let begun = self.0.range(..=first).next_back().map_or(first, |(from, _)| *from);
        let within = self.0.range(begun..).take_while(|(from, _)| **from <= last);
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
    fn a_segment_says_what_was_true_when_it_began_and_what_changed_in_it() {
        let mut known = Compactions::default();
        for (from, compacted) in [(10, 3), (20, 3), (30, 25), (40, 25), (50, 45)] {
            known.note(Revision(from), Revision(compacted));
        }
        assert_eq!(known.last(), Some(Revision(45)));
        // First and last revision, and the compact revisions at 9, 15, 30, 49 and 60.
        for (first, last, want) in [
            (1, 9, [None, None, None, None, None]),
            (1, 30, [None, Some(3), Some(25), Some(25), Some(25)]),
            (12, 60, [None, Some(3), Some(25), Some(25), Some(45)]),
            (31, 49, [None, None, Some(25), Some(25), Some(25)]),
        ] {
            let mut metadata = SegmentMetadata::default();
            let lines = known.lines(Revision(first), Revision(last));
            metadata.read(format!("S{lines}").as_bytes());
            let found = [9, 15, 30, 49, 60].map(|at| metadata.compactions.at(Revision(at)));
            assert_eq!(found, want.map(|one| one.map(Revision)), "{first} to {last}: {lines}");
        }
    }

    #[test]
    fn an_ended_lease_does_not_replace_a_recorded_ttl() {
        let states =
            [(1, LeaseState::Granted(900)), (1, LeaseState::Ended), (2, LeaseState::Ended)];
        let lines = states.map(|(id, state)| lease(Revision(7), id, state)).concat();

        let mut metadata = SegmentMetadata::default();
        metadata.read(format!("S{lines}").as_bytes());

        assert_eq!(metadata.leases, BTreeMap::from([(1, 900)]));
        assert_eq!(metadata.ended_leases, BTreeSet::from([1, 2]));
    }

    #[test]
    fn what_is_no_line_of_ours_is_passed_over() {
        let mut metadata = SegmentMetadata::default();
        metadata.read(b"R{\"at\":1,\"compacted\":1}");
        let lease = lease(Revision(7), -2, LeaseState::Granted(60));
        metadata.read(format!("S\n{{\n[]\n{{\"at\":\"x\",\"compacted\":1}}\n{lease}\n").as_bytes());
        assert_eq!(metadata.leases, BTreeMap::from([(-2, 60)]));
        assert_eq!(metadata.compactions.last(), None);
        (0..5000).for_each(|at| metadata.compactions.note(Revision(at), Revision(at)));
        assert_eq!(metadata.compactions.0.len(), MOST_COMPACTIONS);
    }
}
