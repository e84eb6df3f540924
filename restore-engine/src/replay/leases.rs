//! Chooses a TTL for each lease that replayed records refer to but that the base snapshot lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use etcdr_schemas::ReadAt;
use etcdr_schemas::pb::disk::Lease;
use prost::Message as _;

use super::{ReplayTarget, RowSource};
use crate::error::Result;
use crate::format::bolt::Bucket;
use crate::format::mvcc::{KeyValue, RowKey};
use crate::ordered::IndexedDb;
use crate::scan::fingerprint::KeyFingerprint;

/// The TTL, in seconds, of a lease that ended before its TTL was recorded. Its keys expire soon,
/// but a client that still holds the lease has time to renew it.
pub const ENDED_LEASE_TTL: i64 = 60;
/// The minimum TTL for a lease that may still have been alive when the change archive ended.
const MIN_UNKNOWN_LEASE_TTL_SECONDS: i64 = 3600;
/// The maximum number of leased keys to track. The leases of any further keys are assumed to be in
/// use.
const MAX_TRACKED_LEASED_KEYS: usize = 1 << 19;

/// A group of leases that were assigned the same guessed TTL for the same reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuessedTtl {
    /// The reason why the TTL is not known.
    pub reason: GuessReason,
    /// The TTL in seconds.
    pub ttl: i64,
    /// The lease IDs, ascending.
    pub leases: Vec<i64>,
}

/// The reason why the granted TTL of a lease is not known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum GuessReason {
    /// The lease expired or was revoked before its TTL was recorded. It gets [`ENDED_LEASE_TTL`].
    Ended,
    /// No TTL was recorded. The lease gets the longest known TTL, so that no key expires too early.
    NotRecorded,
}

/// The leases that replayed records refer to, and the keys that are attached to them.
#[derive(Debug, Default)]
pub(super) struct LeaseUsage {
    referenced_lease_ids: BTreeSet<i64>,
    lease_by_key: BTreeMap<[u8; 9], i64>,
    assumed_in_use_ids: BTreeSet<i64>,
}

/// The leases to add to the `lease` bucket.
#[derive(Debug)]
pub(super) struct LeasesToAdd {
    /// TTLs in seconds, by lease ID.
    pub(super) ttls: BTreeMap<i64, i64>,
    /// The guessed TTLs. Leases without keys are omitted, because their TTL does not affect the
    /// data.
    pub(super) guessed_ttls: Vec<GuessedTtl>,
}

impl LeaseUsage {
    /// Updates the lease usage with the next record of the `key` bucket.
    pub(super) fn observe_record(&mut self, row: RowKey, message: &[u8]) {
        let Some(KeyValue { key, lease, .. }) = KeyValue::parse(message) else { return };
        let is_leased = !row.tombstone && lease != 0;
        if !is_leased && self.lease_by_key.is_empty() {
            return;
        }

        let key = KeyFingerprint::from_key(key).to_bytes();
        self.lease_by_key.remove(&key);
        if !is_leased {
            return;
        }

        self.referenced_lease_ids.insert(lease);
        if self.lease_by_key.len() < MAX_TRACKED_LEASED_KEYS {
            self.lease_by_key.insert(key, lease);
        } else {
            self.assumed_in_use_ids.insert(lease);
        }
    }

    /// Chooses the leases to add for `point`, given the `lease` bucket of the base snapshot.
    pub(super) fn choose_leases_to_add<R: ReadAt>(
        &self,
        base: &IndexedDb<'_, R>,
        bucket: &Bucket,
        source: &dyn RowSource,
        replay_target: ReplayTarget,
    ) -> Result<LeasesToAdd> {
        let mut missing = self.referenced_lease_ids.clone();
        let mut longest = 0;
        base.scan_small_bucket(bucket, &mut |id, value| {
            if let Ok(id) = id.try_into() {
                missing.remove(&i64::from_be_bytes(id));
            }
            let ttl = Lease::decode(value).ok().and_then(|lease| lease.ttl);
            longest = longest.max(ttl.unwrap_or_default());
            Ok(ControlFlow::Continue(()))
        })?;

        // A snapshot taken after the target revision contains every lease that was still alive.
        let has_ended =
            |id| replay_target.at < replay_target.snapshot || source.has_lease_ended(id);
        Ok(self.choose_ttls(&missing, source.leases(), longest, &has_ended))
    }

    fn choose_ttls(
        &self,
        missing: &BTreeSet<i64>,
        recorded: &BTreeMap<i64, i64>,
        longest_in_base: i64,
        has_ended: &dyn Fn(i64) -> bool,
    ) -> LeasesToAdd {
        let longest = recorded.values().copied().fold(longest_in_base, i64::max);
        let in_use: BTreeSet<_> =
            self.lease_by_key.values().chain(&self.assumed_in_use_ids).collect();
        let mut ttls = recorded.clone();
        let mut guessed = BTreeMap::<_, Vec<_>>::new();

        for id in missing.iter().filter(|id| !recorded.contains_key(id)) {
            let (reason, ttl) = if has_ended(*id) {
                (GuessReason::Ended, ENDED_LEASE_TTL)
            } else {
                (GuessReason::NotRecorded, longest.max(MIN_UNKNOWN_LEASE_TTL_SECONDS))
            };
            ttls.insert(*id, ttl);
            if in_use.contains(id) {
                guessed.entry((reason, ttl)).or_default().push(*id);
            }
        }

        let guessed =
            guessed.into_iter().map(|((reason, ttl), leases)| GuessedTtl { reason, ttl, leases });
        LeasesToAdd { ttls, guessed_ttls: guessed.collect() }
    }
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::Revision;

    use super::GuessReason::{Ended, NotRecorded};
    use super::*;

    const MONTH: i64 = 30 * 86_400;

    /// Builds the usage for a list of changes to one-byte keys. Each change is a put with a lease
    /// ID (0 for no lease), or a deletion (`None`).
    fn usage(changes: &[(u8, Option<u8>)]) -> LeaseUsage {
        let mut usage = LeaseUsage::default();
        for (revision, (key, lease)) in (2..).zip(changes) {
            let row = RowKey { main: Revision(revision), sub: 0, tombstone: lease.is_none() };
            let mut message = vec![0x0a, 1, *key];
            message.extend(lease.iter().flat_map(|lease| [0x30, *lease]));
            usage.observe_record(row, &message);
        }
        usage
    }

    #[test]
    fn guessed_ttl_depends_on_lease_state_and_is_reported_only_if_in_use() {
        let attached: &[_] = &[(b'a', Some(1))];
        let deleted: &[_] = &[(b'a', Some(1)), (b'a', None)];
        let detached: &[_] = &[(b'a', Some(1)), (b'a', Some(0))];
        let shared: &[_] = &[(b'a', Some(1)), (b'b', Some(1)), (b'a', None)];
        // Name, changes, recorded TTL, lease ended, longest TTL in the base, expected TTL and
        // reason.
        let cases = [
            ("recorded", attached, Some(5), false, MONTH, 5, None),
            ("recorded, then ended", attached, Some(900), true, MONTH, 900, None),
            ("ended", attached, None, true, MONTH, 60, Some(Ended)),
            ("not recorded", attached, None, false, MONTH, MONTH, Some(NotRecorded)),
            ("not recorded, no long lease", attached, None, false, 15, 3600, Some(NotRecorded)),
            ("key deleted", deleted, None, true, MONTH, 60, None),
            ("key detached", detached, None, false, 15, 3600, None),
            ("one of two keys deleted", shared, None, true, MONTH, 60, Some(Ended)),
        ];
        for (name, changes, recorded, has_ended, longest, ttl, reason) in cases {
            let usage = usage(changes);
            let recorded = recorded.map(|ttl| (1, ttl)).into_iter().collect();

            let plan =
                usage.choose_ttls(&usage.referenced_lease_ids, &recorded, longest, &|_| has_ended);

            let guessed = reason.map(|reason| GuessedTtl { reason, ttl, leases: vec![1] });
            assert_eq!(plan.ttls, BTreeMap::from([(1, ttl)]), "{name}");
            assert_eq!(plan.guessed_ttls, Vec::from_iter(guessed), "{name}");
        }
    }
}
