//! Determines whether an alarm or a missing permission may have rejected a past request.

use std::collections::BTreeMap;
use std::ops::Range;

use prost::Message as _;

use crate::Result;
use crate::format::buckets::{ALARM, AUTH, AUTH_ROLES, AUTH_USERS};
use crate::format::request::{AuthChange, KvOperation, RaftProposal, RaftRequest};
use crate::format::wal::survey::{Survey, Tail};
use crate::salvage::apply::Alarm;
use crate::salvage::auth::{CallerPermissions, ROOT_USER_AND_ROLE, auth_revision, is_auth_enabled};
use crate::salvage::base::Base;
use crate::salvage::keys::LiveKeys;
use crate::salvage::outcome::{ApplyEntryError, RequestOutcome};
use crate::salvage::small_buckets::InMemoryBuckets;

/// A condition under which etcd rejects some requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Restriction {
    Auth,
    Alarm { member: u64, kind: u64 },
}

/// The restrictions over the course of a WAL, for a reader that goes from the newest entry to the
/// oldest.
pub(super) struct AccessHistory {
    /// The indexes at which each restriction may have applied. `None` if that is unknown.
    periods: Option<Vec<(Restriction, Range<u64>)>>,
    /// The alarms, users and roles of the base.
    buckets: InMemoryBuckets,
    has_later_auth_change: bool,
    /// An upper bound for the auth revision at the current entry.
    max_auth_revision: u64,
}

impl AccessHistory {
    pub(super) fn read(base: &Base, wal: &Survey, tail: &Tail) -> Result<Self> {
        let names = [ALARM, AUTH, AUTH_ROLES, AUTH_USERS];
        let buckets = match InMemoryBuckets::load_buckets(base.db(), names) {
            Ok(buckets) => Some(buckets),
            Err(ApplyEntryError::NotReproducible(_)) => None,
            Err(ApplyEntryError::Failed(error)) => return Err(error),
        };

        let periods = buckets.as_ref().zip(wal.access_changes(tail)).map(|(buckets, entries)| {
            let changes = entries.iter().filter_map(|entry| {
                let (restriction, is_on) = decode_change(&RaftProposal::decode(entry)?)?;
                Some((entry.index, restriction, is_on))
            });
            let starts_unrestricted = tail.covered_from == Some(1) && wal.starts_at_bootstrap();
            find_periods(changes, active_restrictions(buckets), base.index(), starts_unrestricted)
        });
        let buckets = buckets.unwrap_or_default();
        let max_auth_revision = auth_revision(&buckets);
        Ok(Self { periods, buckets, has_later_auth_change: false, max_auth_revision })
    }

    /// Steps back over an entry. `was_applied` is `true` if the base has its records.
    pub(super) fn step_back(&mut self, proposal: &RaftProposal<'_>, was_applied: bool) {
        self.has_later_auth_change |= matches!(proposal.request, RaftRequest::Auth(_));
        if was_applied && !proposal.caller.user.is_empty() {
            self.max_auth_revision = self.max_auth_revision.min(proposal.caller.auth_revision);
        }
    }

    /// Returns `true` if it is certain that etcd admitted the current entry.
    pub(super) fn was_admitted(&self, index: u64, proposal: &RaftProposal<'_>) -> bool {
        self.periods.as_ref().is_some_and(|periods| {
            let mut active = periods.iter().filter(|(_, indexes)| indexes.contains(&index));
            active
                .all(|(restriction, _)| *restriction == Restriction::Auth && self.permits(proposal))
        })
    }

    fn permits(&self, proposal: &RaftProposal<'_>) -> bool {
        let caller = proposal.caller;
        if caller.user == ROOT_USER_AND_ROLE && caller.auth_revision >= self.max_auth_revision {
            return true;
        }

        // The permission to use a lease depends on the keys that were attached to it.
        let uses_lease =
            |it: &KvOperation<'_>| matches!(it, KvOperation::Put(put) if put.lease != 0);
        let RaftRequest::Kv(operation) = &proposal.request else { return false };
        !self.has_later_auth_change
            && !operation.matches_recursively(&uses_lease)
            && CallerPermissions::for_caller(&self.buckets, caller).is_ok_and(|permissions| {
                permissions.check_operation(operation, &LiveKeys::default())
                    == RequestOutcome::Accepted
            })
    }
}

fn active_restrictions(buckets: &InMemoryBuckets) -> Vec<Restriction> {
    let alarms = buckets.keys(ALARM).filter_map(|key| Alarm::decode(key).ok());
    let alarms = alarms.map(|Alarm { member, kind }| Restriction::Alarm { member, kind });
    alarms.chain(is_auth_enabled(buckets).then_some(Restriction::Auth)).collect()
}

/// Returns the restriction that a request may have turned on, or has certainly turned off.
fn decode_change(proposal: &RaftProposal<'_>) -> Option<(Restriction, bool)> {
    match proposal.request {
        RaftRequest::Alarm { activate, member, kind } => {
            Some((Restriction::Alarm { member, kind }, activate))
        }
        RaftRequest::Auth(AuthChange::Enable) => Some((Restriction::Auth, true)),
        RaftRequest::Auth(AuthChange::Disable) if proposal.caller.user == ROOT_USER_AND_ROLE => {
            Some((Restriction::Auth, false))
        }
        _ => None,
    }
}

/// Returns the indexes at which each restriction may have applied. `in_base` lists those that apply
/// at `base_index`.
fn find_periods(
    changes: impl Iterator<Item = (u64, Restriction, bool)>,
    in_base: Vec<Restriction>,
    base_index: u64,
    starts_unrestricted: bool,
) -> Vec<(Restriction, Range<u64>)> {
    let mut periods = Vec::new();
    let mut on_since = BTreeMap::new();
    for (index, restriction, is_on) in changes {
        // Turning a restriction on is idempotent, so it may have applied before its first change.
        let was_on = match is_on {
            _ if in_base.contains(&restriction) && index > base_index => true,
            true if index > base_index => false,
            true => !starts_unrestricted,
            false => true,
        };
        let since = on_since.entry(restriction).or_insert(was_on.then_some(0));
        if is_on {
            since.get_or_insert(index);
        } else {
            periods.extend(since.take().map(|since| (restriction, since..index)));
        }
    }

    for restriction in in_base {
        on_since.entry(restriction).or_insert(Some(0));
    }
    let open = on_since.into_iter().filter_map(|(it, since)| Some((it, since?..u64::MAX)));
    periods.into_iter().chain(open).collect()
}
