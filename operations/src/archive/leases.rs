//! How long leases last. A change names its lease, and etcd tells its time to live only when asked.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_node::Client;
use etcdr_schemas::Revision;

use super::metadata;
use super::received::{Row, Rows};

/// Leases that are asked for in one turn: a member has other work, too.
const MOST_ASKED: usize = 1000;
/// Leases that are remembered.
const MOST_KNOWN: usize = 1 << 18;

/// The times to live that are known, in seconds.
#[derive(Debug, Default)]
pub(super) struct Leases {
    known: BTreeMap<i64, i64>,
    /// Those that changes have named, and that were not asked for yet.
    unknown: BTreeSet<i64>,
    /// Those that became known after the segment that names them was written.
    late: Vec<i64>,
    /// The last revision whose leases are noted.
    noted: Revision,
}

impl Leases {
    /// Notes the leases that rows name, so that the member is asked for them while it is there. Of
    /// rows that are noted already, nothing is looked at again.
    pub(super) fn note(&mut self, rows: &Rows) {
        let before = rows.all().partition_point(|row| row.at.main <= self.noted);
        for lease in rows.all().iter().skip(before).filter_map(Row::lease) {
            if !self.known.contains_key(&lease) && self.unknown.len() < MOST_KNOWN {
                self.unknown.insert(lease);
            }
        }
        self.noted = rows.last().unwrap_or(self.noted);
    }

    /// Lines of JSON for all leases that rows name, and for those before that have become known
    /// since. The member is asked, where there is one.
    pub(super) async fn of(&mut self, rows: &Rows, client: Option<&Client>) -> String {
        if self.known.len() >= MOST_KNOWN {
            self.known.clear();
        }
        let mut named = BTreeMap::new();
        for row in rows.all() {
            if let Some(lease) = row.lease() {
                named.entry(lease).or_insert(row.at.main);
            }
        }
        let new = named.keys().filter(|lease| !self.known.contains_key(lease));
        let room = MOST_KNOWN.saturating_sub(self.unknown.len());
        self.unknown.extend(new.take(room));
        let mut late = std::mem::take(&mut self.late);
        if let Some(client) = client {
            self.ask(client).await;
        }
        late.append(&mut self.late);
        for lease in late {
            named
                .extend(rows.first().filter(|_| !named.contains_key(&lease)).map(|at| (lease, at)));
        }
        let line =
            |(lease, at): (&i64, _)| Some(metadata::lease(at, *lease, *self.known.get(lease)?));
        named.iter().filter_map(|(lease, at)| line((lease, *at))).collect()
    }

    /// Asks for leases that are not known yet: there may be more than a member can tell at once.
    pub(super) async fn ask(&mut self, client: &Client) {
        for _ in 0..MOST_ASKED {
            let Some(lease) = self.unknown.pop_first() else { return };
            match client.granted_ttl(lease).await {
                Ok(Some(ttl)) => {
                    self.known.insert(lease, ttl);
                    self.late.push(lease);
                }
                // It has ended.
                Ok(None) => {}
                Err(_) => {
                    self.unknown.insert(lease);
                    return;
                }
            }
        }
    }
}
