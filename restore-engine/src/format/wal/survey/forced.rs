//! Tracks the WAL entries that `etcd --force-new-cluster` discarded (FORMATS.md 9.5).
//!
//! An entry that a new leader overwrites was never applied. A forced new cluster, however,
//! overwrites every entry after the recorded commit index, and the database may already contain
//! the first few of them. etcd then skips the new entries with those indexes.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, RangeInclusive};

use etcdr_schemas::pb::disk::{ConfChange, Entry};

use super::{MAX_MEMBERS, Survey, Tail, WalEntrySequence, WalEntrySpan};
use crate::error::Result;

// The values of `raftpb.ConfChangeType`.
const CONF_CHANGE_ADD_NODE: i32 = 0;
const CONF_CHANGE_REMOVE_NODE: i32 = 1;

/// The maximum number of forced new clusters to track in one run, dropping the oldest.
const MAX_FORCED_NEW_CLUSTERS: usize = 100;
/// The maximum number of alternatives for one tail. Each costs a replay.
const MAX_POSSIBLE_TAILS: usize = 8;

/// The entries that one forced new cluster discarded.
#[derive(Debug)]
pub(super) struct DiscardedEntries {
    indexes: RangeInclusive<u64>,
    spans: Vec<WalEntrySpan>,
}

/// Whether each member is a voter. `None` until the WAL has shown the whole membership.
#[derive(Debug, Default)]
pub(super) struct Voters(Option<BTreeMap<u64, bool>>);

impl Voters {
    /// Adds the voters of a raft snapshot, which can be older than a removal that precedes it.
    pub(super) fn add_from_snapshot(&mut self, ids: &[u64]) {
        let voters = self.0.get_or_insert_default();
        for id in ids.iter().take(MAX_MEMBERS.saturating_sub(voters.len())) {
            voters.entry(*id).or_insert(true);
        }
    }

    pub(super) fn add_entry(&mut self, index: u64, change: Option<&ConfChange>) {
        if index == 1 {
            self.0.get_or_insert_default();
        }
        if let (Some(voters), Some(change)) = (&mut self.0, change)
            && [CONF_CHANGE_ADD_NODE, CONF_CHANGE_REMOVE_NODE].contains(&change.r#type)
            && voters.len() < MAX_MEMBERS
        {
            voters.insert(change.node_id, change.r#type == CONF_CHANGE_ADD_NODE);
        }
    }

    fn is_only_voter(&self, member: u64) -> bool {
        let voters = self.0.iter().flatten().filter(|(_, is_voter)| **is_voter);
        voters.map(|(id, _)| *id).eq([member])
    }
}

impl Survey {
    /// Returns the tails that etcd may have applied to a database with this consistent index. The
    /// first is [`Self::tail`], and the others include discarded entries for which `has_effect`
    /// returns `true`.
    pub(crate) fn possible_tails(
        &self,
        index: u64,
        has_effect: &dyn Fn(&Entry) -> bool,
    ) -> Result<Vec<Tail>> {
        let tail = self.tail(index);
        let groups = self.sequence(&tail).map_or(&[][..], |run| &run.discarded);
        let reachable = tail.last;
        let mut tails = vec![tail];

        for (position, discarded) in groups.iter().enumerate() {
            let (first, last) = discarded.indexes.clone().into_inner();
            let unapplied = first.max(index.saturating_add(1))..=last;
            let earlier = tails.clone();
            for span in discarded.spans.iter().filter(|_| first <= reachable) {
                let _ = self.read_span(span, &unapplied, &mut |entry| {
                    for mut tail in earlier.iter().filter(|_| has_effect(&entry)).cloned() {
                        tail.applied_discarded.push((position, entry.index));
                        tail.last = tail.last.max(entry.index);
                        tails.push(tail);
                    }
                    tails.truncate(MAX_POSSIBLE_TAILS);
                    Ok(ControlFlow::Continue(()))
                })?;
            }
        }
        Ok(tails)
    }

    /// Returns `true` if a forced new cluster discarded an entry with this index. etcd applied
    /// either that entry or its replacement.
    pub(crate) fn is_contested(&self, tail: &Tail, index: u64) -> bool {
        let mut groups = self.sequence(tail).into_iter().flat_map(|run| &run.discarded);
        groups.any(|discarded| discarded.indexes.contains(&index))
    }

    /// Keeps the entries that the next entry overwrites, if a forced new cluster wrote it. `change`
    /// is the membership change in that entry.
    pub(super) fn keep_discarded_entries(&mut self, index: u64, change: Option<&ConfChange>) {
        let run = &mut self.current_sequence;
        let Some(last) = run.spans.last().map(|span| span.last_index) else { return };
        // If etcd kept entries after the commit index, it kept all that the database contained.
        if index > last || index > run.commit_index.saturating_add(1) {
            return;
        }

        // The forced membership changes have no request ID. A single voter needs none, but it has
        // no other leader that could overwrite its entries.
        let is_forced = change.is_some_and(|change| change.id == 0)
            || self.metadata.is_some_and(|wal| self.voters.is_only_voter(wal.node_id));
        if is_forced {
            let overwritten = run.spans.iter().filter(|span| span.last_index >= index);
            let spans: Vec<_> = overwritten.copied().collect();
            if run.discarded.len() == MAX_FORCED_NEW_CLUSTERS {
                run.discarded.remove(0);
            }
            self.span_count += spans.len();
            run.discarded.push(DiscardedEntries { indexes: index..=last, spans });
        }
    }
}

impl WalEntrySequence {
    /// Divides `range` into parts, each with the spans that contain its applied entries.
    pub(super) fn splice_discarded(
        &self,
        applied: &[(usize, u64)],
        range: RangeInclusive<u64>,
    ) -> Vec<(&[WalEntrySpan], RangeInclusive<u64>)> {
        let (mut next, end) = range.into_inner();
        let mut parts = Vec::new();
        for (position, last_applied) in applied {
            let Some(discarded) = self.discarded.get(*position) else { continue };
            let first = *discarded.indexes.start();
            parts.push((&self.spans[..], next..=end.min(first - 1)));
            parts.push((&discarded.spans[..], next.max(first)..=end.min(*last_applied)));
            next = next.max(last_applied + 1);
        }
        parts.push((&self.spans[..], next..=end));
        parts
    }

    /// Returns the current and the discarded spans in file order, each with its first index.
    pub(super) fn spans_with_discarded(&self) -> Vec<(&WalEntrySpan, u64)> {
        let discarded = self.discarded.iter().flat_map(|discarded| {
            discarded.spans.iter().map(|span| (span, *discarded.indexes.start()))
        });
        let mut spans: Vec<_> = self.spans.iter().map(|span| (span, 0)).chain(discarded).collect();
        spans.sort_by_key(|(span, first)| (span.segment_index, span.start.offset, *first));
        spans
    }
}
