//! Compares the records of a base with the requests in a WAL, from the newest to the oldest.
//!
//! Each revision is matched with the last entry that can have produced it. The real entry is never
//! later, so a key without a matched record is still in its final state. A request that certainly
//! changed such a key is missing from the base. FORMATS.md 9.4 lists all rules.

use std::collections::HashSet;

use etcdr_schemas::Revision;
use etcdr_schemas::pb::disk::Entry;

use super::access::AccessHistory;
use super::effect::{KnownState, LaterLeaseRequests, has_lease};
use super::inherited::{InheritedValues, keeps_value};
use super::recent::RecentRevisions;
use super::records::{KeyState, RecordIndex, RevisionRecords, RevisionsBackward, fingerprint};
use crate::Result;
use crate::format::mvcc::{KeyValue, RowKey};
use crate::format::request::{KeyRange, KvOperation, PutOperation, RaftProposal, RaftRequest};
use crate::salvage::apply::MAX_LEASE_TTL_SECONDS;
use crate::salvage::base::Base;
use crate::salvage::keys::KeysNeededByBatch;
use crate::scan::fingerprint::FingerprintTableKey;
use crate::scan::rows::for_each_key_record;

/// The length from which equal values are not considered a coincidence.
const MIN_DISTINCTIVE_VALUE_BYTES: usize = 16;
// The comparison ends early if it reaches one of these limits.
const MAX_KEY_RANGE_BYTES: usize = 32 << 20;
const MAX_REMEMBERED_KEYS: usize = 1_800_000;

/// The outcome of the comparison so far.
#[derive(Default)]
pub(super) struct Findings {
    /// The first evidence that the base is not the result of the entries.
    pub(super) conflict: Option<String>,
    pub(super) has_writes: bool,
    pub(super) has_matches: bool,
    /// The number of requests that may or may not have changed a key whose final state is known.
    pub(super) undecided_requests: u64,
    /// The newest revision that has records but no matching entry.
    pub(super) unmatched_revision: Option<Revision>,
    /// Whether the base has no records, or none after a restore bumped its revision.
    pub(super) has_nothing_to_match: bool,
}

/// The state of a comparison.
pub(super) struct WriteComparison<'a> {
    base: &'a Base,
    index: &'a RecordIndex<'a>,
    access: AccessHistory,
    later_leases: LaterLeaseRequests,
    recent: RecentRevisions<'a>,
    older_revisions: RevisionsBackward<'a>,
    /// The newest revision that is not matched yet.
    next: Option<RevisionRecords>,
    /// The revision before `next`.
    before_next: Option<RevisionRecords>,
    doubts: Doubts,
    inherited: InheritedValues,
    /// The ranges and leases whose keys a later entry has certainly deleted.
    deleted: KeysNeededByBatch,
    compacted: CompactedDeletions,
    findings: Findings,
}

/// Signs that the next revision is corrupt, rather than older than the WAL.
#[derive(Default)]
struct Doubts {
    /// An entry differs from the revision only in the bytes of a value, or matches it but follows
    /// the consistent index.
    has_near_match: bool,
    /// An entry has the value of an older record, or can have written the preceding revision.
    has_older_match: bool,
    /// The revision that these doubts are about, if it was then matched with a put that has no
    /// value. Such a match proves nothing, so the doubts last until a distinctive value matches.
    weakly_matched: Option<Revision>,
    /// A missing revision between the next one and the last matched one.
    missing_revision: Option<Revision>,
}

impl Doubts {
    /// Drops the doubts after a revision was matched with `request`, unless that may be chance.
    fn settle(&mut self, matched: &RevisionRecords, request: &RaftRequest<'_>) {
        let inherits = |kv: &KeyValue<'_>| match request {
            RaftRequest::Kv(operation) => keeps_value(operation, kv.key),
            _ => false,
        };
        let remains = self.has_near_match
            && (self.weakly_matched.is_some() || matched.iter().any(|(_, kv)| inherits(&kv)))
            && matched
                .iter()
                .all(|(_, kv)| kv.value.len() < MIN_DISTINCTIVE_VALUE_BYTES || inherits(&kv));
        if remains {
            self.weakly_matched.get_or_insert(matched.revision);
        } else {
            *self = Self::default();
        }
    }
}

/// The keys that are absent from the base, but may have existed until a deletion whose tombstone
/// was compacted.
#[derive(Default)]
struct CompactedDeletions {
    keys: HashSet<FingerprintTableKey>,
    ranges: KeysNeededByBatch,
    has_revocation: bool,
    /// The keys that any entry so far attaches to a lease, if a revocation follows that entry.
    leased_keys: HashSet<FingerprintTableKey>,
    /// Requests that conflict with the base, unless a revocation deleted the key that they test.
    suspects: Vec<(u64, FingerprintTableKey)>,
}

impl<'a> WriteComparison<'a> {
    pub(super) fn new(
        base: &'a Base,
        index: &'a RecordIndex<'a>,
        access: AccessHistory,
    ) -> Result<Self> {
        let mut older_revisions = index.revisions();
        let next = older_revisions.read_next()?;
        let before_next = older_revisions.read_next()?;
        let is_bump = |next: &RevisionRecords| next.iter().all(|(_, kv)| kv.key.is_empty());
        let is_empty = base.facts().revision == Revision::FIRST;
        let has_nothing_to_match = next.as_ref().map_or(is_empty, is_bump);
        Ok(Self {
            base,
            index,
            access,
            later_leases: LaterLeaseRequests::default(),
            recent: RecentRevisions::read(base, index)?,
            older_revisions,
            next,
            before_next,
            doubts: Doubts::default(),
            inherited: InheritedValues::default(),
            deleted: KeysNeededByBatch::default(),
            compacted: CompactedDeletions::default(),
            findings: Findings { has_nothing_to_match, ..Findings::default() },
        })
    }

    /// Steps back over an entry. `is_contested` is `true` if etcd may have skipped it. Returns
    /// `false` if the comparison cannot continue.
    pub(super) fn step_back(&mut self, entry: &Entry, is_contested: bool) -> Result<bool> {
        let is_in_base = entry.index <= self.base.index();
        let Some(proposal) = RaftProposal::decode(entry) else { return Ok(!is_in_base) };
        let request = &proposal.request;
        let is_last_for_lease = self.later_leases.step_back(entry.index, request);
        let matches_next = self.next.as_ref().is_some_and(|next| next.can_result_from(request));
        self.access.step_back(&proposal, matches_next && is_in_base);
        if !is_in_base {
            self.doubts.has_near_match |= matches_next;
            return Ok(true);
        }

        let was_admitted = || !is_contested && self.access.was_admitted(entry.index, &proposal);
        let mut is_missing =
            is_last_for_lease && was_admitted() && self.lacks_lease_change(request)?;
        let can_write = matches!(request, RaftRequest::Kv(_) | RaftRequest::LeaseRevoke { .. });
        if can_write && request.can_change_data() {
            is_missing |= !self.recent.step_back(request, &was_admitted, &self.later_leases)?;
            let was_admitted = was_admitted();
            if let RaftRequest::Kv(operation) = request {
                let matched = self.next.as_ref().filter(|_| matches_next);
                self.inherited.step_back(operation, matched, self.doubts.has_near_match);
            }
            if matches_next {
                self.accept_next_revision(request)?;
            } else if self.doubts.has_near_match {
                self.doubts.has_older_match |= self.before_next.as_ref().is_some_and(|older| {
                    older.iter().any(|(row, _)| !row.tombstone) && older.can_result_from(request)
                });
            }
            is_missing |= self.lacks_write(entry.index, request, was_admitted, matches_next)?;
        }

        if is_missing {
            self.report(missing_write_message(entry.index));
        }
        Ok(self.findings.conflict.is_none() && !self.is_at_memory_limit())
    }

    /// Ends the comparison. `has_whole_history` is `true` if it went back to an empty cluster.
    pub(super) fn finish(mut self, has_whole_history: bool) -> Result<Findings> {
        self.findings.unmatched_revision = self.next.as_ref().map(|next| next.revision);
        if let Some(revision) = self.findings.unmatched_revision {
            let has_foreign_records =
                has_whole_history && self.findings.has_writes && !self.findings.has_matches;
            if has_foreign_records || self.doubts.has_near_match && self.doubts.has_older_match {
                let revision = self.doubts.weakly_matched.unwrap_or(revision);
                self.report(format!("the records of revision {revision} differ from the WAL"));
            }
            if self.findings.conflict.is_none() && self.deleted.memory_bytes() > 0 {
                self.check_older_records(revision)?;
            }
        } else if has_whole_history {
            self.report_missing_revision();
        }

        let starts_empty = has_whole_history && self.findings.unmatched_revision.is_none();
        if let Some(revision) = self.inherited.find_altered(starts_empty) {
            self.report(format!("a value at revision {revision} differs from the WAL"));
        }

        // Either the similar entry failed and the value is older than the WAL, or it was altered.
        if self.doubts.has_near_match && self.next.is_some() || self.inherited.has_near_match() {
            self.findings.undecided_requests = self.findings.undecided_requests.max(1);
        }

        // A key that is older than the entries can only have a lease that is older too.
        let last_revocation = self.later_leases.last_revocation_of_older_lease();
        for (index, key) in std::mem::take(&mut self.compacted.suspects) {
            if self.compacted.leased_keys.contains(&key) || index < last_revocation && !starts_empty
            {
                self.findings.undecided_requests += 1;
            } else {
                self.report(missing_write_message(index));
            }
        }
        Ok(self.findings)
    }

    /// Returns the lowest revision that the cluster can have had after the current entry.
    fn lowest_revision(&self) -> Revision {
        self.next.as_ref().map_or(Revision::FIRST, |next| next.revision)
    }

    /// Returns `true` if a compaction may have removed records of the current or a later entry.
    fn is_compacted(&self) -> bool {
        Some(self.lowest_revision()) <= self.base.facts().compact_revision
    }

    fn accept_next_revision(&mut self, request: &RaftRequest<'_>) -> Result<()> {
        self.report_missing_revision();
        let older = std::mem::replace(&mut self.before_next, self.older_revisions.read_next()?);
        let Some(matched) = std::mem::replace(&mut self.next, older) else { return Ok(()) };
        if let Some(conflict) = matched.iter().find_map(|(row, kv)| self.find_undeleted(row, &kv)) {
            self.report(conflict);
        }

        let previous = Revision(matched.revision.0 - 1);
        let is_missing = previous > self.lowest_revision()
            && Some(previous) > self.base.facts().compact_revision;
        self.doubts.settle(&matched, request);
        self.doubts.missing_revision = is_missing.then_some(previous);
        self.findings.has_matches = true;
        Ok(())
    }

    /// Returns `true` if the base lacks the effect of the last request for a lease.
    fn lacks_lease_change(&self, request: &RaftRequest<'_>) -> Result<bool> {
        Ok(match *request {
            RaftRequest::LeaseGrant { id, ttl } => {
                id != 0 && ttl <= MAX_LEASE_TTL_SECONDS && !has_lease(self.base, id)?
            }
            RaftRequest::LeaseRevoke { id } => has_lease(self.base, id)?,
            _ => false,
        })
    }

    /// Returns `true` if a request certainly changed a key that has no record of that change or of
    /// a later one.
    fn lacks_write(
        &mut self,
        index: u64,
        request: &RaftRequest<'_>,
        was_admitted: bool,
        is_matched: bool,
    ) -> Result<bool> {
        let operation = match request {
            RaftRequest::Kv(operation) => operation,
            RaftRequest::LeaseRevoke { id } => {
                self.compacted.has_revocation |= self.is_compacted();
                self.deleted.add_lease(if was_admitted { *id } else { 0 });
                return Ok(false);
            }
            _ => return Ok(false),
        };
        self.findings.has_writes = true;
        if self.is_compacted() {
            operation.visit_recursively(&mut |write| self.remember_compacted_deletion(write));
        }

        let state_of = &|key: &[u8]| self.final_state(key);
        let state = KnownState { base: self.base, later_leases: &self.later_leases, state_of };
        let is_range = |it: &KvOperation<'_>| deleted_range(it).is_some();
        if !operation.matches_recursively(&|it| is_range(it) || state.changes_known_key(it)) {
            return Ok(false);
        }

        let writes = if was_admitted { state.writes(operation)? } else { None };
        let is_missing = writes.iter().flatten().any(|write| state.changes_known_key(write));
        if !is_matched {
            self.collect_doubts(operation)?;
        }

        let has_effect = is_missing || writes.iter().flatten().any(|write| is_range(write));
        let absent_keys = self.absent_keys_that_may_have_expired(operation);
        match absent_keys.as_slice() {
            [] if has_effect => {
                let ranges = writes.into_iter().flatten().filter_map(deleted_range);
                ranges.for_each(|range| self.deleted.add_range(range));
                return Ok(is_missing);
            }
            [key] if is_missing => self.compacted.suspects.push((index, *key)),
            // Between two matched revisions that are not compacted, there is no room for a write.
            _ if is_matched || self.findings.has_matches && !self.is_compacted() => {}
            _ => self.findings.undecided_requests += u64::from(writes.is_none() || has_effect),
        }
        Ok(false)
    }

    /// Returns the state of a key before the current entry, if that is also its final state.
    fn final_state(&self, key: &[u8]) -> KeyState {
        let CompactedDeletions { keys, ranges, .. } = &self.compacted;
        let may_be_deleted = || {
            keys.contains(&fingerprint(key))
                || ranges.contains(&KeyValue { key, ..KeyValue::default() })
        };
        match self.index.state_if_unchanged_since(key, self.lowest_revision()) {
            KeyState::Absent if self.is_compacted() && may_be_deleted() => KeyState::Unknown,
            state => state,
        }
    }

    fn remember_compacted_deletion(&mut self, write: &KvOperation<'_>) {
        let (key, is_leased, may_be_deleted) = match write {
            KvOperation::Put(put) if put.lease != 0 || put.ignore_lease => {
                let is_revoked = put.ignore_lease || self.later_leases.is_revoked(put.lease);
                (put.key, true, is_revoked && self.compacted.has_revocation)
            }
            KvOperation::Delete { range, .. } if range.end.is_empty() => (range.key, false, true),
            KvOperation::Delete { range, .. } => return self.compacted.ranges.add_range(*range),
            _ => return,
        };
        if may_be_deleted
            && self.index.state_if_unchanged_since(key, self.lowest_revision()) == KeyState::Absent
        {
            self.compacted.keys.insert(fingerprint(key));
            self.compacted.leased_keys.extend(is_leased.then(|| fingerprint(key)));
        }
    }

    /// Returns the absent keys that a request tests, if a later revocation may have deleted them.
    /// Only the earlier entries show whether those keys had a lease.
    fn absent_keys_that_may_have_expired(
        &self,
        operation: &KvOperation<'_>,
    ) -> Vec<FingerprintTableKey> {
        let mut keys = Vec::new();
        operation.visit_recursively(&mut |operation| {
            if let KvOperation::Txn(txn) = operation
                && self.compacted.has_revocation
            {
                let tested = txn.compares.iter().map(|compare| compare.range.key);
                let absent = tested.filter(|key| self.final_state(key) == KeyState::Absent);
                keys.extend(absent.map(fingerprint));
            }
        });
        keys.dedup();
        keys
    }

    /// Compares the values of an unmatched request with the last records of their keys.
    fn collect_doubts(&mut self, operation: &KvOperation<'_>) -> Result<()> {
        let mut puts: Vec<PutOperation<'_>> = Vec::new();
        operation.visit_recursively(&mut |operation| match operation {
            KvOperation::Put(put) if put.value.len() >= MIN_DISTINCTIVE_VALUE_BYTES => {
                puts.push(*put);
            }
            _ => {}
        });

        for put in puts {
            let KeyState::Live(row) = self.final_state(put.key) else { continue };
            let message = self.base.get_record(row)?;
            let Some(kv) = message.as_deref().and_then(KeyValue::parse) else { continue };
            if row.main < self.lowest_revision() {
                self.doubts.has_older_match |= kv.value == put.value;
            } else {
                self.doubts.has_near_match |=
                    kv.value.len() == put.value.len() && kv.value != put.value;
            }
        }
        Ok(())
    }

    /// Describes the conflict if a record is the final state of a key that a later entry deleted.
    fn find_undeleted(&self, row: RowKey, kv: &KeyValue<'_>) -> Option<String> {
        let is_undeleted = self.deleted.memory_bytes() > 0
            && self.deleted.contains(kv)
            && self.index.state_if_unchanged_since(kv.key, row.main) == KeyState::Live(row);
        is_undeleted.then(|| {
            format!("the database still has a key from revision {} that the WAL deletes", row.main)
        })
    }

    fn check_older_records(&mut self, last: Revision) -> Result<()> {
        let mut conflict = None;
        for_each_key_record(self.base.db(), self.base.key_bucket(), &mut |row| {
            if conflict.is_none() && row.at.main <= last {
                conflict = self.find_undeleted(row.at, &row.kv);
            }
            Ok(())
        })?;
        self.findings.conflict = conflict;
        Ok(())
    }

    fn is_at_memory_limit(&self) -> bool {
        let CompactedDeletions { keys, ranges, leased_keys, suspects, .. } = &self.compacted;
        self.later_leases.is_full()
            || keys.len() + leased_keys.len() + suspects.len() > MAX_REMEMBERED_KEYS
            || ranges.memory_bytes() + self.deleted.memory_bytes() > MAX_KEY_RANGE_BYTES
    }

    fn report_missing_revision(&mut self) {
        if let Some(revision) = self.doubts.missing_revision {
            self.report(format!("the database lacks revision {revision}, which is in the WAL"));
        }
    }

    fn report(&mut self, conflict: String) {
        self.findings.conflict.get_or_insert(conflict);
    }
}

fn missing_write_message(index: u64) -> String {
    format!("the database lacks the write from WAL entry {index}")
}

/// Returns the range of a delete, unless it is a single key.
fn deleted_range<'e>(operation: &KvOperation<'e>) -> Option<KeyRange<'e>> {
    match operation {
        KvOperation::Delete { range, .. } if !range.end.is_empty() => Some(*range),
        _ => None,
    }
}
