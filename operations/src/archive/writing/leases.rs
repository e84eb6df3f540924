//! How long leases last. A change names its lease, and etcd tells its time to live only when asked.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_node::Client;
use etcdr_schemas::Revision;

use super::changes::{Row, Rows};
use crate::archive::reading::metadata::{self, LeaseState};

/// Leases that are asked for in one turn: a member has other work, too.
const MOST_ASKED: usize = 1000;
/// Leases that are remembered.
const MOST_KNOWN: usize = 1 << 18;

/// The leases that the changes name.
#[derive(Debug, Default)]
pub(super) struct Leases {
    known: BTreeMap<i64, LeaseState>,
    /// Those that changes have named, and that were not asked for yet.
    unknown: BTreeSet<i64>,
    /// Those that became known after the segment that names them was written.
    late: BTreeSet<i64>,
    /// The last revision whose leases are noted.
    noted: Revision,
}

impl Leases {
    /// Notes the leases that rows name, so that the member is asked for them while it is there. Of
    /// rows that are noted already, nothing is looked at again.
    pub(super) fn note(&mut self, rows: &Rows) {
        let before = rows.all().partition_point(|row| row.at.main <= self.noted);
        for lease in rows.all().iter().skip(before).filter_map(Row::lease) {
            // Clients can choose lease IDs, so an ID that has ended may have been granted again.
            let is_granted = matches!(self.known.get(&lease), Some(LeaseState::Granted(_)));
            if !is_granted && self.unknown.len() < MOST_KNOWN {
                self.known.remove(&lease);
                self.unknown.insert(lease);
            }
        }
        self.noted = self.noted.max(rows.last().unwrap_or_default());
    }

    /// Lines of JSON for all leases that rows name, and for those before that have become known
    /// since. The member is asked, where there is one.
    pub(super) async fn of(&mut self, rows: &Rows, client: Option<&Client>) -> String {
        self.note(rows);
        let mut named = BTreeMap::new();
        for row in rows.all() {
            if let Some(lease) = row.lease() {
                named.entry(lease).or_insert(row.at.main);
            }
        }
        let new = named.keys().filter(|lease| !self.known.contains_key(lease));
        let room = MOST_KNOWN.saturating_sub(self.unknown.len());
        self.unknown.extend(new.take(room));
        if let Some(client) = client {
            self.ask(client).await;
        }
        for lease in std::mem::take(&mut self.late) {
            named
                .extend(rows.first().filter(|_| !named.contains_key(&lease)).map(|at| (lease, at)));
        }
        let line =
            |(lease, at): (&i64, _)| Some(metadata::lease(at, *lease, *self.known.get(lease)?));
        named.iter().filter_map(|(lease, at)| line((lease, *at))).collect()
    }

    /// Asks for leases that are not known yet: there may be more than a member can tell at once.
    pub(super) async fn ask(&mut self, client: &Client) {
        if self.known.len() >= MOST_KNOWN {
            self.known.clear();
            self.late.clear();
        }
        for _ in 0..MOST_ASKED {
            let Some(lease) = self.unknown.first().copied() else { return };
            let Ok(ttl) = client.granted_ttl(lease).await else { return };
            self.record(lease, ttl.map_or(LeaseState::Ended, LeaseState::Granted));
        }
    }

    fn record(&mut self, lease: i64, state: LeaseState) {
        self.unknown.remove(&lease);
        self.known.insert(lease, state);
        self.late.insert(lease);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_id_that_is_used_after_it_ended_is_requested_again() {
        for (state, is_requested) in [(LeaseState::Ended, true), (LeaseState::Granted(5), false)] {
            let mut leases = Leases::default();
            leases.note(&Rows::of_leased_puts(2..=2, 7));
            leases.record(7, state);

            leases.note(&Rows::of_leased_puts(2..=2, 7));
            assert!(leases.unknown.is_empty(), "{state:?}: the same change");

            leases.note(&Rows::of_leased_puts(3..=3, 7));
            assert_eq!(leases.unknown.contains(&7), is_requested, "{state:?}");
            assert_eq!(leases.known.contains_key(&7), !is_requested, "{state:?}");
        }
    }
}
