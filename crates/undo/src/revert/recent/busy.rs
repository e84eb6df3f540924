//! Counts the writes of controllers and applications, by writer and kind.

use std::collections::BTreeMap;

use etcdr_backup::archive::ScannedChange;
use etcdr_repository::SnapshotName;
use etcdr_repository::lineages::ArchivedChange;
use etcdr_restore_engine::kubernetes::{ObjectKey, PLAIN_KEYS};
use etcdr_revert::UNKNOWN_MANAGER;
use etcdr_schemas::escape::shortened;
use etcdr_schemas::report::BusyWriter;
use etcdr_schemas::{Revision, Subcommand};

use crate::revert::commands::Commands;

/// The maximum number of pairs of writer and kind. Further writers count as unknown.
const MAX_COUNTERS: usize = 10_000;
const MAX_LISTED_WRITERS: usize = 3;
/// What a writer must have added to count as one that keeps growing etcd.
const MIN_GROWTH_BYTES: i64 = 8 << 20;
const MIN_GROWTH_OBJECTS: i64 = 10;

/// The counters, by field manager and kind.
#[derive(Debug, Default)]
pub(super) struct BusyWriters(BTreeMap<(String, String), Counter>);

#[derive(Debug, Clone, Copy)]
struct Counter {
    writes: u64,
    bytes: u64,
    added_objects: i64,
    added_bytes: i64,
    first: ArchivedChange,
    last: ArchivedChange,
}

impl BusyWriters {
    /// Counts a change that adds no object, or one whose removal would not be noticed.
    pub(super) fn add(&mut self, manager: Option<&str>, change: &ScannedChange) {
        self.add_growth(manager, change, 0, 0);
    }

    /// Counts a change that creates or deletes `objects` with a size of `bytes`.
    pub(super) fn add_growth(
        &mut self,
        manager: Option<&str>,
        change: &ScannedChange,
        objects: i64,
        bytes: i64,
    ) {
        let kind =
            ObjectKey::parse(&change.key).map_or(PLAIN_KEYS.into(), |key| key.full_resource());
        let mut name = (shortened(manager.unwrap_or(UNKNOWN_MANAGER)).into_owned(), kind);
        if self.0.len() >= MAX_COUNTERS && !self.0.contains_key(&name) {
            name = (UNKNOWN_MANAGER.to_owned(), PLAIN_KEYS.to_owned());
        }
        let (first, last) = (change.id, change.id);
        let counter = Counter {
            writes: 1,
            bytes: change.value_size,
            added_objects: objects,
            added_bytes: bytes,
            first,
            last,
        };
        self.merge(name, counter);
    }

    pub(super) fn absorb(&mut self, other: Self) {
        for (name, counter) in other.0 {
            self.merge(name, counter);
        }
    }

    fn merge(&mut self, name: (String, String), added: Counter) {
        let Some(counter) = self.0.get_mut(&name) else {
            self.0.insert(name, added);
            return;
        };
        counter.writes += added.writes;
        counter.bytes += added.bytes;
        counter.added_objects += added.added_objects;
        counter.added_bytes += added.added_bytes;
        let order = |change: &ArchivedChange| (change.at, change.revision);
        counter.first = std::cmp::min_by_key(counter.first, added.first, order);
        counter.last = std::cmp::max_by_key(counter.last, added.last, order);
    }

    /// Returns the writers that keep growing etcd, and then those that have written the most.
    pub(super) fn describe(&self, commands: &Commands) -> Vec<BusyWriter> {
        let mut writers = Vec::new();
        for ((manager, kind), counter) in &self.0 {
            let mut command = None;
            if counter.added_bytes >= MIN_GROWTH_BYTES
                && counter.added_objects >= MIN_GROWTH_OBJECTS
            {
                let points = [point_before(counter.first), counter.last.pinned_name()];
                let flags = ["-A".to_owned(), "--by".to_owned(), manager.clone()];
                let points = points.each_ref().map(String::as_str);
                command = Some(commands.build(
                    Subcommand::Revert,
                    &points,
                    std::slice::from_ref(kind),
                    &flags,
                ));
            }
            let Counter { writes, bytes, added_objects: added, .. } = *counter;
            writers.push(BusyWriter {
                manager: manager.clone(),
                kind: kind.clone(),
                writes,
                bytes,
                added,
                command,
            });
        }
        writers.sort_by_key(|writer| std::cmp::Reverse((writer.command.is_some(), writer.bytes)));
        writers.truncate(MAX_LISTED_WRITERS);
        writers
    }
}

/// Returns the pinned name of the revision before a change.
pub(super) fn point_before(change: ArchivedChange) -> String {
    let revision = Revision(change.revision.0.saturating_sub(1));
    SnapshotName::in_timeline(revision, change.timeline).to_string()
}
