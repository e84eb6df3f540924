//! Applies requests to keys, leases and alarms, as etcd does (FORMATS.md 9.2).

use std::rc::Rc;

use bytes::Bytes;
use etcdr_schemas::pb::disk;
use etcdr_schemas::{Behavior, Revision};
use prost::Message;

use super::auth::{self, CallerPermissions, PlaintextPasswords};
use super::base::Base;
use super::keys::{KeyVersion, LiveKeys, RecordLocation};
use super::members;
use super::outcome::{ApplyEntryError, ApplyEntryResult, RequestOutcome};
use super::small_buckets::InMemoryBuckets;
use super::spool::ReplayedRecordSpool;
use crate::format::buckets::{ALARM, LEASE};
use crate::format::mvcc::{KeyValue, RowKey};
use crate::format::request::{
    CompareOperator, CompareTarget, KvOperation, PutOperation, RaftProposal, RaftRequest,
    TxnCompare,
};
use crate::replay::lease_row;

/// The longest lease TTL that etcd accepts.
pub(super) const MAX_LEASE_TTL_SECONDS: i64 = 9_000_000_000;

/// A request that names a higher revision than this is a client's mistake.
const MAX_PLAUSIBLE_REVISION: i64 = 1 << 48;

// The values of `etcdserverpb.AlarmType`.
const ALARM_NOSPACE: u64 = 1;
const ALARM_CORRUPT: u64 = 2;

/// The key of a record in the `alarm` bucket.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Alarm {
    #[prost(uint64, tag = "1")]
    pub(super) member: u64,
    #[prost(uint64, tag = "2")]
    pub(super) kind: u64,
}

/// The changes that a replay has made on top of its base.
pub(super) struct ReplayState {
    pub(super) revision: Revision,
    /// The compact revision, or -1 if the database was never compacted.
    pub(super) compact_revision: i64,
    /// The highest revision that a compaction or a comparison for equality has named.
    pub(super) named_revision: i64,
    /// The new records. Any above `revision` belong to a request that was only partly applied.
    pub(super) new_records: ReplayedRecordSpool,
    pub(super) buckets: InMemoryBuckets,
    pub(super) passwords: PlaintextPasswords,
    /// Whether the NOSPACE and CORRUPT alarms were active at the same time, and one is still
    /// active.
    pub(super) had_nospace_and_corrupt: bool,
}

/// The state for applying one batch of WAL entries.
pub(super) struct WalEntryApplier<'a> {
    pub(super) base: &'a Base,
    pub(super) state: &'a mut ReplayState,
    /// Every live key that the batch uses.
    pub(super) live_keys: LiveKeys,
}

impl WalEntryApplier<'_> {
    /// Applies one request. A request that etcd would have rejected has no effect.
    pub(super) fn apply(&mut self, proposal: &RaftProposal<'_>) -> ApplyEntryResult {
        let request = &proposal.request;
        let named = named_revision(request).filter(|it| *it < MAX_PLAUSIBLE_REVISION);
        self.state.named_revision = self.state.named_revision.max(named.unwrap_or_default());
        if let RaftRequest::Kv(operation) = request {
            let mut writes = Vec::new();
            let validity = self.collect_writes(operation, 0, &mut writes)?;
            let has_effect = writes.iter().any(|write| match write {
                KvOperation::Delete { range, .. } => self.live_keys.range(*range).next().is_some(),
                _ => true,
            });
            if has_effect
                && validity.max(self.check_alarms_and_permissions(proposal)?).should_apply()?
            {
                self.apply_writes(&writes)?;
            }
            return Ok(());
        }

        let verdict = self.check_alarms_and_permissions(proposal)?;
        let is_irrelevant =
            matches!(verdict, RequestOutcome::Unknown(_)) && self.has_no_effect(request)?;
        if is_irrelevant || !verdict.should_apply()? {
            return Ok(());
        }

        let ReplayState { buckets, passwords, revision, compact_revision, .. } = &mut *self.state;
        match request {
            RaftRequest::NoEffect | RaftRequest::Kv(_) => Ok(()),
            RaftRequest::Compact { revision: requested } => {
                if *requested <= revision.0 {
                    *compact_revision = (*compact_revision).max(*requested);
                }
                Ok(())
            }
            RaftRequest::LeaseGrant { id, ttl } => grant_lease(buckets, *id, *ttl),
            RaftRequest::LeaseRevoke { id } => self.revoke_lease(*id),
            RaftRequest::LeaseCheckpoint(leases) => leases
                .iter()
                .try_for_each(|(id, remaining)| checkpoint_lease(buckets, *id, *remaining)),
            RaftRequest::Alarm { activate, member, kind } => {
                self.set_alarm(Alarm { member: *member, kind: *kind }, *activate)
            }
            RaftRequest::Auth(change) => auth::AuthStore { buckets, passwords }.apply(*change),
            RaftRequest::Cluster(change) => members::apply_cluster_change(buckets, change),
        }
    }

    /// Returns `true` if a request would change nothing, even if etcd accepted it.
    fn has_no_effect(&self, request: &RaftRequest<'_>) -> ApplyEntryResult<bool> {
        Ok(match request {
            RaftRequest::Auth(change) => auth::is_noop_auth_change(&self.state.buckets, *change)?,
            RaftRequest::LeaseRevoke { id } => !self.has_lease(*id),
            RaftRequest::Compact { revision } => {
                *revision <= self.state.compact_revision || *revision > self.state.revision.0
            }
            _ => false,
        })
    }

    /// Checks the active alarms and the caller's permissions.
    fn check_alarms_and_permissions(
        &self,
        proposal: &RaftProposal<'_>,
    ) -> ApplyEntryResult<RequestOutcome> {
        let request = &proposal.request;
        let access = || CallerPermissions::for_caller(&self.state.buckets, proposal.caller);
        let permission = match request {
            RaftRequest::Kv(operation) => access()?.check_operation(operation, &self.live_keys),
            RaftRequest::LeaseRevoke { id } => access()?.check_lease(*id, &self.live_keys),
            RaftRequest::Auth(_) => access()?.check_admin(),
            _ => RequestOutcome::Accepted,
        };

        let alarms: Vec<_> = [ALARM_NOSPACE, ALARM_CORRUPT]
            .into_iter()
            .filter(|kind| self.has_alarm(*kind))
            .map(|kind| outcome_under_alarm(kind, request))
            .collect();
        let Some(strictest) = alarms.iter().copied().max() else { return Ok(permission) };

        if members::all_have(&self.state.buckets, Behavior::CombinesAlarms) {
            return Ok(strictest.max(permission));
        }

        let is_certain =
            !self.state.had_nospace_and_corrupt || alarms == [RequestOutcome::Rejected; 2];
        let alarm = match strictest {
            _ if is_certain => strictest,
            _ => strictest.unknown_if_rejected(
                "its result depends on the etcd version, because two alarms \
                 were active at once",
            ),
        };
        Ok(alarm.max(permission.unknown_if_rejected(
            "some etcd versions skip permission checks while an alarm is active",
        )))
    }

    /// Collects the writes of the transaction branches that are taken, and validates them against
    /// the state before the request. `depth` is the number of enclosing transactions.
    fn collect_writes<'r, 'e>(
        &self,
        operation: &'r KvOperation<'e>,
        depth: usize,
        writes: &mut Vec<&'r KvOperation<'e>>,
    ) -> ApplyEntryResult<RequestOutcome> {
        Ok(match operation {
            KvOperation::Range { revision, .. } => {
                let readable = self.state.compact_revision..=self.state.revision.0;
                let verdict =
                    RequestOutcome::accepted_if(*revision == 0 || readable.contains(revision));
                if depth != 1
                    || members::all_have(&self.state.buckets, Behavior::ChecksReadsOnAllMembers)
                {
                    return Ok(verdict);
                }
                verdict.unknown_if_rejected(
                    "the request reads a compacted or future revision, and such a read fails only \
                     on some members",
                )
            }
            KvOperation::Put(put) => {
                writes.push(operation);
                let has_lease = put.lease == 0 || self.has_lease(put.lease);
                let needs_key = put.ignore_value || put.ignore_lease;
                RequestOutcome::accepted_if(
                    has_lease && (!needs_key || self.live_keys.get(put.key).is_some()),
                )
            }
            KvOperation::Delete { .. } => {
                writes.push(operation);
                RequestOutcome::Accepted
            }
            KvOperation::Txn(txn) => {
                let mut succeeded = true;
                for compare in &txn.compares {
                    succeeded = succeeded && self.evaluate_compare(compare)?;
                }
                let mut verdict = RequestOutcome::Accepted;
                for inner in if succeeded { &txn.success } else { &txn.failure } {
                    verdict = verdict.max(self.collect_writes(inner, depth + 1, writes)?);
                }
                verdict
            }
        })
    }

    /// Returns `true` if a transaction condition holds for every key in its range.
    fn evaluate_compare(&self, compare: &TxnCompare<'_>) -> ApplyEntryResult<bool> {
        let mut versions = self.live_keys.range(compare.range).peekable();
        if versions.peek().is_none() {
            return Ok(compare.holds_for(None));
        }

        let needs_value = matches!(compare.target, CompareTarget::Value(_));
        for (key, version) in versions {
            let value = needs_value.then(|| self.read_value(version)).transpose()?;
            let kv = KeyValue {
                key,
                create_revision: Revision(version.create_revision),
                mod_revision: Revision(version.mod_revision),
                version: version.version,
                value: value.as_deref().unwrap_or_default(),
                lease: version.lease,
            };
            if !compare.holds_for(Some(&kv)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Performs the writes of one request, which together form one revision.
    fn apply_writes(&mut self, writes: &[&KvOperation<'_>]) -> ApplyEntryResult {
        let mut next = self.next_revision_key()?;
        for write in writes {
            match write {
                KvOperation::Put(put) => self.put(put, &mut next)?,
                KvOperation::Delete { range, .. } => {
                    let keys =
                        self.live_keys.range(*range).map(|(key, _)| Rc::clone(key)).collect();
                    self.delete(keys, &mut next)?;
                }
                KvOperation::Range { .. } | KvOperation::Txn(_) => {}
            }
        }
        self.advance_revision(next);
        Ok(())
    }

    fn put(&mut self, put: &PutOperation<'_>, next: &mut RowKey) -> ApplyEntryResult {
        let old = self.live_keys.get(put.key).copied();
        if old.is_none() && (put.ignore_value || put.ignore_lease) {
            return Err(ApplyEntryError::NotReproducible(
                "the request deletes a key and then updates the same key",
            ));
        }

        let old =
            old.unwrap_or(KeyVersion { create_revision: next.main.0, ..KeyVersion::default() });
        let old_value = put.ignore_value.then(|| self.read_value(&old)).transpose()?;
        let kv = KeyValue {
            key: put.key,
            create_revision: Revision(old.create_revision),
            mod_revision: next.main,
            version: old.version.saturating_add(1),
            value: old_value.as_deref().unwrap_or(put.value),
            lease: if put.ignore_lease { old.lease } else { put.lease },
        };
        self.append_record(&kv, false, next)
    }

    fn delete(&mut self, keys: Vec<Rc<[u8]>>, next: &mut RowKey) -> ApplyEntryResult {
        let mut tombstones = keys.iter().map(|key| KeyValue { key, ..KeyValue::default() });
        tombstones.try_for_each(|kv| self.append_record(&kv, true, next))
    }

    fn append_record(
        &mut self,
        kv: &KeyValue<'_>,
        tombstone: bool,
        next: &mut RowKey,
    ) -> ApplyEntryResult {
        let row = RowKey { tombstone, ..*next };
        let offset = self.state.new_records.push(row, &encode_key_value(kv))?;
        self.live_keys.apply_record(row, kv, RecordLocation::Spool { offset });
        next.sub += 1;
        Ok(())
    }

    fn next_revision_key(&self) -> ApplyEntryResult<RowKey> {
        let main = self.state.revision.checked_add(1);
        Ok(RowKey::put(
            main.ok_or(ApplyEntryError::NotReproducible("the revision would overflow"))?,
            0,
        ))
    }

    /// Advances the revision if at least one record was written.
    const fn advance_revision(&mut self, next: RowKey) {
        if next.sub > 0 {
            self.state.revision = next.main;
        }
    }

    fn read_value(&self, version: &KeyVersion) -> ApplyEntryResult<Vec<u8>> {
        let message = match version.location {
            RecordLocation::Spool { offset } => {
                Some(self.state.new_records.read_key_value(offset)?)
            }
            RecordLocation::BaseDatabase { sub } => {
                self.base.get_record(RowKey::put(Revision(version.mod_revision), sub))?
            }
        };
        let kv = message.as_deref().and_then(KeyValue::parse);
        Ok(kv
            .ok_or(ApplyEntryError::NotReproducible(
                "the request depends on a value that is corrupt",
            ))?
            .value
            .to_vec())
    }

    fn has_lease(&self, id: i64) -> bool {
        self.state.buckets.get(LEASE, &id.to_be_bytes()).is_some()
    }

    fn revoke_lease(&mut self, id: i64) -> ApplyEntryResult {
        if self.has_lease(id) {
            let mut next = self.next_revision_key()?;
            self.delete(self.live_keys.attached_to_lease(id).cloned().collect(), &mut next)?;
            self.advance_revision(next);
            self.state.buckets.remove(LEASE, &id.to_be_bytes());
        }
        Ok(())
    }

    fn has_alarm(&self, kind: u64) -> bool {
        has_alarm(&self.state.buckets, kind)
    }

    fn set_alarm(&mut self, alarm: Alarm, activate: bool) -> ApplyEntryResult {
        if ![ALARM_NOSPACE, ALARM_CORRUPT].contains(&alarm.kind) {
            return Ok(());
        }
        if activate {
            self.state.buckets.put(ALARM, &alarm.encode_to_vec(), Vec::new())?;
        } else {
            self.state.buckets.remove(ALARM, &alarm.encode_to_vec());
        }

        let has_any = self.has_alarm(ALARM_NOSPACE) || self.has_alarm(ALARM_CORRUPT);
        self.state.had_nospace_and_corrupt = has_nospace_and_corrupt(&self.state.buckets)
            || self.state.had_nospace_and_corrupt && has_any;
        Ok(())
    }
}

/// Returns the highest revision that the client of `request` claims to have seen.
fn named_revision(request: &RaftRequest<'_>) -> Option<i64> {
    let compared = |compare: &TxnCompare<'_>| match (compare.operator, compare.target) {
        (
            CompareOperator::Equal,
            CompareTarget::CreateRevision(revision) | CompareTarget::ModRevision(revision),
        ) => Some(revision),
        _ => None,
    };
    match request {
        RaftRequest::Compact { revision } => Some(*revision),
        RaftRequest::Kv(KvOperation::Txn(txn)) => txn.compares.iter().filter_map(compared).max(),
        _ => None,
    }
}

pub(super) fn has_nospace_and_corrupt(buckets: &InMemoryBuckets) -> bool {
    has_alarm(buckets, ALARM_NOSPACE) && has_alarm(buckets, ALARM_CORRUPT)
}

fn has_alarm(buckets: &InMemoryBuckets, kind: u64) -> bool {
    buckets.keys(ALARM).any(|key| Alarm::decode(key).is_ok_and(|alarm| alarm.kind == kind))
}

/// Returns etcd's verdict on `request` while an alarm of type `kind` is active.
fn outcome_under_alarm(kind: u64, request: &RaftRequest<'_>) -> RequestOutcome {
    match (kind, request) {
        (_, RaftRequest::LeaseGrant { .. } | RaftRequest::Kv(KvOperation::Put(_)))
        | (
            ALARM_CORRUPT,
            RaftRequest::Kv(_) | RaftRequest::Compact { .. } | RaftRequest::LeaseRevoke { .. },
        ) => RequestOutcome::Rejected,
        (_, RaftRequest::Kv(KvOperation::Txn(txn)))
            if txn.branch_operations().any(KvOperation::is_put) =>
        {
            RequestOutcome::Rejected
        }
        (_, RaftRequest::Kv(operation)) if operation.matches_recursively(&KvOperation::is_put) => {
            RequestOutcome::Unknown(
                "only some etcd versions reject a put in a nested transaction during \
                 a NOSPACE alarm",
            )
        }
        _ => RequestOutcome::Accepted,
    }
}

/// Adds a lease, unless etcd would reject it. etcd raises a short TTL to its minimum whenever it
/// loads the lease.
fn grant_lease(buckets: &mut InMemoryBuckets, id: i64, ttl: i64) -> ApplyEntryResult {
    let (key, record) = lease_row(id, ttl.max(1));
    if id == 0 || ttl > MAX_LEASE_TTL_SECONDS || buckets.get(LEASE, &key).is_some() {
        return Ok(());
    }
    buckets.put(LEASE, &key, record)
}

/// Stores a lease's remaining TTL. Before 3.6, etcd persists checkpoints only if a flag is set,
/// which is inferred from the lease already having one.
fn checkpoint_lease(buckets: &mut InMemoryBuckets, id: i64, remaining: i64) -> ApplyEntryResult {
    let key = id.to_be_bytes();
    let Some(Ok(lease)) = buckets.get(LEASE, &key).map(disk::Lease::decode) else { return Ok(()) };
    let always_stores = members::all_have(buckets, Behavior::StoresLeaseCheckpoints);
    if !always_stores && lease.remaining_ttl.is_none() {
        return Ok(());
    }
    let remaining_ttl = (remaining != 0).then_some(remaining);
    buckets.put(LEASE, &key, disk::Lease { remaining_ttl, ..lease }.encode_to_vec())
}

/// Encodes a `KeyValue` message as etcd does, omitting zero and empty fields.
fn encode_key_value(kv: &KeyValue<'_>) -> Vec<u8> {
    let non_zero = |number: i64| (number != 0).then_some(number);
    let non_empty = |bytes: &[u8]| (!bytes.is_empty()).then(|| Bytes::copy_from_slice(bytes));
    let message = disk::KeyValue {
        key: non_empty(kv.key),
        create_revision: non_zero(kv.create_revision.0),
        mod_revision: non_zero(kv.mod_revision.0),
        version: non_zero(kv.version),
        value: non_empty(kv.value),
        lease: non_zero(kv.lease),
    };
    message.encode_to_vec()
}
