//! Evaluates a past request on the part of the state that a base still shows.

use std::collections::BTreeMap;

use super::records::KeyState;
use crate::Result;
use crate::format::buckets;
use crate::format::mvcc::KeyValue;
use crate::format::request::{KvOperation, RaftRequest, TxnCompare};
use crate::salvage::base::Base;

/// The maximum number of leases to track, which needs about 40 MB.
const MAX_TRACKED_LEASES: usize = 500_000;

/// The lease requests that follow the current entry, for a reader that goes from the newest entry
/// to the oldest.
#[derive(Default)]
pub(super) struct LaterLeaseRequests(BTreeMap<i64, LeaseRequests>);

#[derive(Default)]
struct LeaseRequests {
    is_granted: bool,
    /// The index of the last revocation, or 0 if there is none.
    last_revoked_at: u64,
    /// Whether the earliest request is a grant.
    starts_with_grant: bool,
}

impl LaterLeaseRequests {
    /// Steps back over an entry. Returns `true` if it is the last request for some lease.
    pub(super) fn step_back(&mut self, index: u64, request: &RaftRequest<'_>) -> bool {
        let (id, is_grant) = match request {
            RaftRequest::LeaseGrant { id, .. } => (*id, true),
            RaftRequest::LeaseRevoke { id } => (*id, false),
            _ => return false,
        };
        let is_last = !self.0.contains_key(&id);
        let requests = self.0.entry(id).or_default();
        requests.is_granted |= is_grant;
        requests.starts_with_grant = is_grant;
        if !is_grant {
            requests.last_revoked_at = requests.last_revoked_at.max(index);
        }
        is_last
    }

    pub(super) fn is_full(&self) -> bool {
        self.0.len() >= MAX_TRACKED_LEASES
    }

    pub(super) fn is_revoked(&self, id: i64) -> bool {
        self.0.get(&id).is_some_and(|requests| requests.last_revoked_at > 0)
    }

    /// Returns the index of the last revocation of a lease that is older than the entries so far,
    /// or 0 if there is none.
    pub(super) fn last_revocation_of_older_lease(&self) -> u64 {
        let older = self.0.values().filter(|requests| !requests.starts_with_grant);
        older.map(|requests| requests.last_revoked_at).max().unwrap_or(0)
    }
}

/// Returns `true` if the base has the lease.
pub(super) fn has_lease(base: &Base, id: i64) -> Result<bool> {
    Ok(base.read_bucket_record(buckets::LEASE, &id.to_be_bytes())?.is_some())
}

/// What is known about the state before a request.
pub(super) struct KnownState<'a> {
    pub(super) base: &'a Base,
    pub(super) later_leases: &'a LaterLeaseRequests,
    pub(super) state_of: &'a dyn Fn(&[u8]) -> KeyState,
}

impl KnownState<'_> {
    /// Returns the puts and deletes that an admitted request performed, or `None` if they depend on
    /// unknown state.
    pub(super) fn writes<'r, 'e>(
        &self,
        operation: &'r KvOperation<'e>,
    ) -> Result<Option<Vec<&'r KvOperation<'e>>>> {
        let is_certain = match operation {
            KvOperation::Range { revision, .. } => return Ok((*revision == 0).then(Vec::new)),
            KvOperation::Delete { .. } => true,
            KvOperation::Put(put) => {
                let needs_key = put.ignore_value || put.ignore_lease;
                (!needs_key || matches!((self.state_of)(put.key), KeyState::Live(_)))
                    && (put.lease == 0 || self.had_lease(put.lease)?)
            }
            KvOperation::Txn(txn) => {
                let Some(succeeded) = self.evaluate_all(&txn.compares)? else { return Ok(None) };
                let mut writes = Vec::new();
                for inner in if succeeded { &txn.success } else { &txn.failure } {
                    let Some(inner_writes) = self.writes(inner)? else { return Ok(None) };
                    writes.extend(inner_writes);
                }
                return Ok(Some(writes));
            }
        };
        Ok(is_certain.then(|| vec![operation]))
    }

    /// Returns `true` if a put or delete certainly changed a key whose state is known.
    pub(super) fn changes_known_key(&self, write: &KvOperation<'_>) -> bool {
        match write {
            KvOperation::Put(put) => (self.state_of)(put.key) != KeyState::Unknown,
            KvOperation::Delete { range, .. } => {
                range.end.is_empty() && matches!((self.state_of)(range.key), KeyState::Live(_))
            }
            KvOperation::Range { .. } | KvOperation::Txn(_) => false,
        }
    }

    fn had_lease(&self, id: i64) -> Result<bool> {
        let is_granted_later = self.later_leases.0.get(&id).is_some_and(|it| it.is_granted);
        Ok(!is_granted_later && has_lease(self.base, id)?)
    }

    fn evaluate_all(&self, compares: &[TxnCompare<'_>]) -> Result<Option<bool>> {
        let mut result = Some(true);
        for compare in compares {
            match self.evaluate(compare)? {
                Some(true) => {}
                Some(false) => return Ok(Some(false)),
                None => result = None,
            }
        }
        Ok(result)
    }

    fn evaluate(&self, compare: &TxnCompare<'_>) -> Result<Option<bool>> {
        Ok(match (self.state_of)(compare.range.key) {
            _ if !compare.range.end.is_empty() => None,
            KeyState::Unknown => None,
            KeyState::Absent => Some(compare.holds_for(None)),
            KeyState::Live(row) => {
                let message = self.base.get_record(row)?;
                message.as_deref().and_then(KeyValue::parse).map(|kv| compare.holds_for(Some(&kv)))
            }
        })
    }
}
