//! Checks that the newest revisions of a base account for every request that must have written.
//!
//! A lost write can be identical to the write before it, so that only the number of revisions
//! reveals the loss. This check therefore follows every possible assignment of entries to
//! revisions, not just one.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_schemas::Revision;

use super::effect::{KnownState, LaterLeaseRequests};
use super::records::{RECENT_REVISION_COUNT, RecordIndex, RevisionRecords};
use crate::Result;
use crate::format::request::{KvOperation, RaftRequest};
use crate::salvage::base::Base;

/// The possible revisions at the current entry, for a reader that goes from the newest entry to the
/// oldest.
pub(super) struct RecentRevisions<'a> {
    base: &'a Base,
    index: &'a RecordIndex<'a>,
    records: BTreeMap<Revision, RevisionRecords>,
    possible: BTreeSet<Revision>,
    /// The revision at which the check ends, because older records are not loaded or compacted.
    floor: Revision,
}

impl<'a> RecentRevisions<'a> {
    pub(super) fn read(base: &'a Base, index: &'a RecordIndex<'a>) -> Result<Self> {
        let facts = base.facts();
        let floor = Revision(facts.revision.0 - RECENT_REVISION_COUNT);
        let floor = facts.compact_revision.map_or(floor, |compacted| compacted.max(floor));

        let mut records = BTreeMap::new();
        let mut revisions = index.revisions();
        while let Some(next) = revisions.read_next()?.filter(|next| next.revision > floor) {
            records.insert(next.revision, next);
        }
        Ok(Self { base, index, records, possible: [facts.revision].into(), floor })
    }

    /// Steps back over a request that can write. Returns `false` if no revision accounts for it.
    pub(super) fn step_back(
        &mut self,
        request: &RaftRequest<'_>,
        was_admitted: &dyn Fn() -> bool,
        later_leases: &LaterLeaseRequests,
    ) -> Result<bool> {
        if self.possible.first().is_none_or(|lowest| *lowest <= self.floor) {
            self.records.clear();
            return Ok(true);
        }

        for revision in std::mem::take(&mut self.possible) {
            if self.records.get(&revision).is_some_and(|it| it.can_result_from(request)) {
                self.possible.insert(Revision(revision.0 - 1));
            }

            let state_of = &|key: &[u8]| self.index.state_at(key, revision);
            let state = KnownState { base: self.base, later_leases, state_of };
            let writes = match request {
                RaftRequest::Kv(operation) if was_admitted() => state.writes(operation)?,
                _ => None,
            };
            let has_effect = |it: &KvOperation<'_>| it.is_put() || state.changes_known_key(it);
            if !writes.into_iter().flatten().any(has_effect) {
                self.possible.insert(revision);
            }
        }
        Ok(!self.possible.is_empty())
    }
}
