//! Tracks the TTLs of the leases that changes refer to.
//!
//! A change contains only the ID of its lease, so the TTL must be requested from etcd separately.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_node::Client;
use etcdr_schemas::Revision;

use super::changes::{MvccRecordBuffer, ReceivedMvccRecord};
use crate::archive::reading::metadata::{self, LeaseState};

/// The maximum number of TTL requests in one batch, which limits the load on the member.
const MAX_TTL_REQUESTS_PER_BATCH: usize = 1000;
/// The maximum number of leases in the TTL cache, and in the queue of pending requests.
const MAX_TRACKED_LEASES: usize = 1 << 18;

/// A cache of the TTLs of the leases that changes refer to, by lease ID.
#[derive(Debug, Default)]
pub(super) struct LeaseTracker {
    states: BTreeMap<i64, LeaseState>,
    /// Leases that changes refer to and whose TTL has not been fetched yet.
    awaiting_ttl: BTreeSet<i64>,
    /// Leases whose TTL was fetched after the last segment was built. The next segment includes
    /// them, because the segment that refers to them may already have been written.
    newly_fetched: BTreeSet<i64>,
    /// The last revision that has been scanned for leases.
    scanned_until: Revision,
}

impl LeaseTracker {
    /// Queues the leases that `rows` refer to, so that their TTLs can be fetched while the member
    /// is still available. Skips records that were already scanned.
    pub(super) fn queue_referenced_leases(&mut self, rows: &MvccRecordBuffer) {
        let scanned_count =
            rows.as_slice().partition_point(|row| row.key.main <= self.scanned_until);
        for lease in
            rows.as_slice().iter().skip(scanned_count).filter_map(ReceivedMvccRecord::lease_id)
        {
            // Clients can choose lease IDs, so an ID that has ended may have been granted again.
            let is_granted = matches!(self.states.get(&lease), Some(LeaseState::Granted(_)));
            if !is_granted && self.awaiting_ttl.len() < MAX_TRACKED_LEASES {
                self.states.remove(&lease);
                self.awaiting_ttl.insert(lease);
            }
        }
        self.scanned_until = self.scanned_until.max(rows.last_revision().unwrap_or_default());
    }

    /// Returns the JSON lines for the leases that `rows` refer to, and for earlier leases whose TTL
    /// has since been fetched. Fetches missing TTLs first if `client` is given.
    pub(super) async fn segment_metadata_lines(
        &mut self,
        rows: &MvccRecordBuffer,
        client: Option<&Client>,
    ) -> String {
        self.queue_referenced_leases(rows);

        let mut first_uses = BTreeMap::new();
        for row in rows.as_slice() {
            if let Some(lease) = row.lease_id() {
                first_uses.entry(lease).or_insert(row.key.main);
            }
        }

        let uncached = first_uses.keys().filter(|lease| !self.states.contains_key(lease));
        let free_slots = MAX_TRACKED_LEASES.saturating_sub(self.awaiting_ttl.len());
        self.awaiting_ttl.extend(uncached.take(free_slots));
        if let Some(client) = client {
            self.fetch_ttls(client).await;
        }

        for lease in std::mem::take(&mut self.newly_fetched) {
            if let Some(first) = rows.first_revision() {
                first_uses.entry(lease).or_insert(first);
            }
        }

        let mut lines = String::new();
        for (lease, revision) in first_uses {
            if let Some(state) = self.states.get(&lease) {
                lines.push_str(&metadata::lease_metadata_line(revision, lease, *state));
            }
        }
        lines
    }

    /// Fetches the TTLs of one batch of pending leases. The remaining leases wait for a later call.
    pub(super) async fn fetch_ttls(&mut self, client: &Client) {
        if self.states.len() >= MAX_TRACKED_LEASES {
            self.states.clear();
            self.newly_fetched.clear();
        }

        for _ in 0..MAX_TTL_REQUESTS_PER_BATCH {
            let Some(lease) = self.awaiting_ttl.first().copied() else { return };
            let Ok(ttl) = client.granted_ttl(lease).await else { return };
            self.record_lease_state(lease, ttl.map_or(LeaseState::Ended, LeaseState::Granted));
        }
    }

    fn record_lease_state(&mut self, lease: i64, state: LeaseState) {
        self.awaiting_ttl.remove(&lease);
        self.states.insert(lease, state);
        self.newly_fetched.insert(lease);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_lease_id_is_requested_again_after_lease_ended() {
        for (state, is_requested) in [(LeaseState::Ended, true), (LeaseState::Granted(5), false)] {
            let mut leases = LeaseTracker::default();
            leases.queue_referenced_leases(&MvccRecordBuffer::from_leased_puts(2..=2, 7));
            leases.record_lease_state(7, state);

            leases.queue_referenced_leases(&MvccRecordBuffer::from_leased_puts(2..=2, 7));
            assert!(leases.awaiting_ttl.is_empty(), "{state:?}: the same change");

            leases.queue_referenced_leases(&MvccRecordBuffer::from_leased_puts(3..=3, 7));
            assert_eq!(leases.awaiting_ttl.contains(&7), is_requested, "{state:?}");
            assert_eq!(leases.states.contains_key(&7), !is_requested, "{state:?}");
        }
    }
}
