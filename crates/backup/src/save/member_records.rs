//! Compares the last segments of a timeline with the records that an etcd member has.
//!
//! A segment header has the checksum of its records, so the comparison needs only the secret of
//! that checksum, and no decryption key. Saving a snapshot and joining a timeline both use it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::RangeInclusive;

use etcdr_node::{Change, Client, WatchEvent};
use etcdr_repository::precedence::outranks;
use etcdr_repository::{Error as RepositoryError, ListedSegment, Repository, StoreFault};
use etcdr_restore_engine::lineage::RecordSum;
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_restore_engine::segment::{Encoder, deletion};
use etcdr_schemas::lineage::RecordRange;
use etcdr_schemas::stream::{SegmentHeader, TimelineId};
use etcdr_schemas::{ClusterName, MemberId, Revision};
use etcdr_setup::backup_cache::{BackupCacheLoader, is_corruption};
use futures_util::future::join_all;

use super::watch_gate::WatchGate;
use crate::Error;

/// The maximum number of revisions that a new watch may start behind the cluster. etcd rereads the
/// backlog repeatedly while a watch catches up, which delays writes (docs/format.md, "Timelines").
pub(crate) const MAX_CATCH_UP_REVISIONS: i64 = 5000;

/// The maximum number of segments before the newest one that are compared with the member.
const MAX_COMPARED_SEGMENTS: usize = 16;

/// The maximum number of revisions that the comparison looks back, because the member must read
/// them again.
const MAX_COMPARED_REVISIONS: i64 = 2000;

/// The number of probed revisions after which no further segment is added to a comparison. A save
/// waits only briefly for the comparison.
const MAX_PROBED_COMPARISON_REVISIONS: u64 = 1000;

/// The number of matching records that can show that the earlier ones match too.
const MIN_CONCLUSIVE_RECORDS: usize = 16;

/// The number of those records whose key and value must not repeat. A heartbeat writes the same
/// value to the same key in both histories.
const MIN_UNIQUE_RECORDS: usize = 4;

/// The maximum number of different records that are remembered to recognize repetitions.
const MAX_REMEMBERED_RECORDS: usize = 4096;

/// The result of comparing segments with a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordComparison {
    /// The member has the same records after revision `after`, up to the last compared revision.
    Same {
        after: Revision,
        /// Whether those records are too varied for another history to have written them too.
        is_conclusive: bool,
    },
    /// The member has other records than the segment that starts at revision `first`.
    Different { first: Revision, archived_from: MemberId },
    /// There is nothing to compare, or the member cannot send the records.
    Impossible,
}

/// Lists the segments at the end of a timeline, and returns the header of the shortest one that
/// reaches furthest.
///
/// # Errors
/// Fails if the storage backend fails, or if the segment that starts last is unreadable, because
/// the timeline may then end anywhere.
pub(crate) async fn read_last_segments(
    repository: &Repository,
    cluster: &ClusterName,
    timeline: TimelineId,
) -> Result<(Vec<ListedSegment>, Option<SegmentHeader>), Error> {
    let (segments, furthest, is_unreadable) =
        BackupCacheLoader::decide(repository, cluster, |cache| {
            let segments = cache.last_segments(timeline)?;
            let furthest = cache.last_segment_header(timeline)?.cloned();
            let last = segments.last().map(|last| cache.segment_header(last)).transpose()?;
            Ok((segments, furthest, last.is_some_and(Result::is_err)))
        })
        .await?;

    // A second read gives the caller an error of its own, unless the fault has passed.
    let Some(last) = segments.last().filter(|_| is_unreadable) else {
        return Ok((segments, furthest));
    };
    let last = repository.segment_header(last).await?;
    Ok((segments, furthest.filter(|head| head.last > last.last).or(Some(last))))
}

/// Reads the headers of those `segments` that shortly precede revision `newest` and start after
/// revision `compacted`. Corrupt segments are left out.
///
/// # Errors
/// Fails if the storage backend fails.
pub(crate) async fn read_earlier_headers(
    repository: &Repository,
    segments: &[ListedSegment],
    newest: Revision,
    compacted: Revision,
) -> Result<Vec<SegmentHeader>, RepositoryError> {
    let is_recent =
        |it: &&ListedSegment| it.first < newest && newest.0 - it.first.0 <= MAX_COMPARED_REVISIONS;
    let recent = segments.iter().rev().filter(is_recent).take(MAX_COMPARED_SEGMENTS);
    let reads: Vec<_> =
        recent.filter(|it| it.first > compacted).map(|it| repository.segment_header(it)).collect();

    let mut heads = Vec::new();
    for head in join_all(reads).await {
        match head {
            Err(error) if is_corruption(&error) => {}
            // An agent has just merged this segment.
            Err(error) if error.store_fault() == Some(StoreFault::Missing) => {}
            head => heads.push(head?),
        }
    }
    Ok(heads)
}

/// Returns the gate for the watches that compare a timeline with a member, or that continue it.
pub(crate) const fn timeline_watch_gate(client: &Client) -> WatchGate<'_> {
    WatchGate::new(client, MAX_CATCH_UP_REVISIONS + MAX_COMPARED_REVISIONS)
}

/// Compares a member's records with the latest of `heads`, as far back as `gate` allows. The
/// cluster must have reached their revisions.
///
/// # Errors
/// Fails if the watch fails.
pub(crate) async fn compare_with_member(
    gate: &mut WatchGate<'_>,
    mut heads: Vec<SegmentHeader>,
) -> Result<RecordComparison, Error> {
    let Some(last) = heads.iter().map(|head| head.last).max() else {
        return Ok(RecordComparison::Impossible);
    };

    heads.retain(|head| head.plain_sum().is_some());
    heads.sort_by_key(|head| Reverse(head.first));
    let max_probed = gate.probed_revisions().saturating_add(MAX_PROBED_COMPARISON_REVISIONS);
    let mut earliest = None;
    for head in &heads {
        if !gate.allows(head.first).await? {
            break;
        }
        earliest = Some(head.first);
        if gate.probed_revisions() >= max_probed {
            break;
        }
    }

    // A match that does not reach the last revision would be no evidence about it.
    heads.retain(|head| earliest.is_some_and(|earliest| head.first >= earliest));
    let Some(first) = earliest.filter(|_| heads.iter().any(|head| head.last == last)) else {
        return Ok(RecordComparison::Impossible);
    };

    let mut records = MemberRecords::new(&heads);
    let is_complete = watch_records(gate, first..=last, |record| records.add(record)).await?;
    Ok(if is_complete { records.compare() } else { RecordComparison::Impossible })
}

/// Returns whether a member has the records of a range in a snapshot's fingerprint, or `None` if it
/// cannot or must not send them. The cluster must have reached the end of the range.
///
/// # Errors
/// Fails if the watch fails.
pub(crate) async fn has_record_range(
    gate: &mut WatchGate<'_>,
    range: RecordRange,
) -> Result<Option<bool>, Error> {
    let mut sum = RecordSum::default();
    let add = |MemberRecord { key, message, .. }: MemberRecord<'_>| {
        if key.main <= range.last && (range.deletions || !key.tombstone) {
            sum.add(key, message);
        }
        Some(())
    };
    let is_complete = watch_records(gate, range.first..=range.last, add).await?;
    Ok(is_complete.then(|| sum.to_range(range.first, range.last, range.deletions) == range))
}

/// A change from a watch, as etcd stores it.
#[derive(Clone, Copy)]
struct MemberRecord<'a> {
    key: RowKey,
    message: &'a [u8],
    /// The etcd key and its value.
    content: (&'a [u8], &'a [u8]),
}

/// Passes a member's records to `add`, until it has had those of `revisions`. Returns `false` if
/// `gate` refuses the watch, if the member cannot send them, or if `add` returns `None`.
async fn watch_records(
    gate: &mut WatchGate<'_>,
    revisions: RangeInclusive<Revision>,
    mut add: impl FnMut(MemberRecord<'_>) -> Option<()> + Send,
) -> Result<bool, Error> {
    let Some(mut watch) = gate.open(*revisions.start()).await? else { return Ok(false) };
    let mut last_key = None::<RowKey>;
    while last_key.is_none_or(|key| key.main < *revisions.end()) {
        let is_usable = match watch.next().await? {
            WatchEvent::Begun { .. } => true,
            WatchEvent::Changes(mut changes) => {
                changes.all(|it| pass_record(&it, &mut last_key, &mut add).is_some())
            }
            WatchEvent::Compacted(_) | WatchEvent::TooLarge => false,
        };
        if !is_usable {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Passes the change that follows the record `last_key` to `add`.
fn pass_record(
    change: &Change,
    last_key: &mut Option<RowKey>,
    add: impl FnOnce(MemberRecord<'_>) -> Option<()>,
) -> Option<()> {
    let row = KeyValue::parse(&change.message)?;
    let main = row.mod_revision;
    let sub = last_key.filter(|last| last.main == main).map_or(0, |last| last.sub + 1);
    let key = *last_key.insert(RowKey { main, sub, tombstone: change.deletes });
    let tombstone = change.deletes.then(|| deletion(row.key));
    let message = tombstone.as_deref().unwrap_or(&change.message);
    add(MemberRecord { key, message, content: (row.key, row.value) })
}

/// The checksums of a member's records, divided as some segments are.
struct MemberRecords<'a> {
    /// Each header with the encoder of its revisions, latest first revision first.
    segments: Vec<(&'a SegmentHeader, Encoder)>,
    /// The revision after which the segments reach their end without a gap.
    contiguous_after: Revision,
    /// The number of records after `contiguous_after`, by the hash of their key and value.
    occurrences: BTreeMap<u64, usize>,
}

impl<'a> MemberRecords<'a> {
    fn new(heads: &'a [SegmentHeader]) -> Self {
        let mut segments: Vec<_> = heads.iter().map(|head| (head, Encoder::default())).collect();
        segments.sort_by_key(|(head, _)| Reverse(head.first));

        let mut contiguous_after = heads.iter().map(|head| head.last).max().unwrap_or_default();
        for (head, _) in &segments {
            if head.last >= contiguous_after {
                contiguous_after = contiguous_after.min(Revision(head.first.0.saturating_sub(1)));
            }
        }
        Self { segments, contiguous_after, occurrences: BTreeMap::new() }
    }

    /// Adds the next change of the watch. Returns `None` if no segment could store it.
    fn add(&mut self, MemberRecord { key, message, content }: MemberRecord<'_>) -> Option<()> {
        let main = key.main;
        let mut is_compared = false;
        for (head, encoder) in &mut self.segments {
            if (head.first..=head.last).contains(&main) {
                encoder.row(key, message).ok()?;
                encoder.full_blocks().for_each(drop);
                is_compared = true;
            }
        }

        let has_room = self.occurrences.len() < MAX_REMEMBERED_RECORDS;
        if is_compared && main > self.contiguous_after && has_room {
            let mut hasher = DefaultHasher::new();
            content.hash(&mut hasher);
            *self.occurrences.entry(hasher.finish()).or_default() += 1;
        }
        Some(())
    }

    fn compare(self) -> RecordComparison {
        let compared = self.segments.into_iter().rev();
        let compared =
            compared.map(|(head, it)| (head, Some(it.finish(&[], b"").sum) == head.plain_sum()));
        if let Some(head) = first_difference(&compared.collect::<Vec<_>>()) {
            let archived_from = head.writer.member;
            return RecordComparison::Different { first: head.first, archived_from };
        }

        let total: usize = self.occurrences.values().sum();
        let unique = self.occurrences.values().filter(|count| **count == 1).count();
        let is_conclusive = total >= MIN_CONCLUSIVE_RECORDS && unique >= MIN_UNIQUE_RECORDS;
        RecordComparison::Same { after: self.contiguous_after, is_conclusive }
    }
}

/// Returns the first segment that shows a member to differ from a timeline. `compared` has the
/// segments by first revision, each with whether the member has its records.
///
/// A segment that arrived late from another history shows nothing if the member has all of its
/// revisions from the segments that readers use instead.
pub(crate) fn first_difference<'a>(
    compared: &[(&'a SegmentHeader, bool)],
) -> Option<&'a SegmentHeader> {
    let matching = compared.iter().filter(|(_, is_same)| *is_same).map(|(head, _)| *head);
    let is_replaced = |head: &SegmentHeader| {
        let mut next = head.first;
        for other in matching.clone() {
            if other.first <= next {
                next = next.max(Revision(other.last.0.saturating_add(1)));
            }
        }
        next > head.last && matching.clone().any(|other| outranks(other, head))
    };
    compared.iter().find(|(head, is_same)| !is_same && !is_replaced(head)).map(|(head, _)| *head)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns one put per letter, from revision 2. A digit is a heartbeat with a constant value.
    fn changes(writes: &str) -> Vec<(RowKey, Change)> {
        let to_change = |(revision, name): (u8, u8)| {
            let message = vec![0x0a, 1, name, 0x10, 1, 0x18, revision, 0x20, 1, 0x2a, 1, b'v'];
            let key = RowKey::put(Revision(revision.into()), 0);
            (key, Change { deletes: false, message: message.into() })
        };
        (2..).zip(writes.bytes()).map(to_change).collect()
    }

    fn header(writes: &str, (first, last): (i64, i64)) -> SegmentHeader {
        let mut encoder = Encoder::default();
        for (key, change) in changes(writes) {
            if (first..=last).contains(&key.main.0) {
                encoder.row(key, &change.message).unwrap();
            }
        }
        let time = "2026-01-01T00:00:00Z";
        let head = json!({
            "format": 1, "kind": "live", "cluster": "a", "history": "0000000000000007-0000",
            "first": Revision(first), "last": Revision(last), "rows": 0, "from": time, "to": time,
            "sum": encoder.finish(&[], b"").sum,
            "writer": { "agent": "a", "instance": "1", "member": MemberId(1), "server": "" },
            "body": { "stored_size": 0, "stored_sha256": "0".repeat(64), "frames": 0 },
        });
        serde_json::from_value(head).unwrap()
    }

    #[test]
    fn only_varied_and_contiguous_records_are_conclusive() {
        let same =
            |after, is_conclusive| RecordComparison::Same { after: Revision(after), is_conclusive };
        let different = |first| RecordComparison::Different {
            first: Revision(first),
            archived_from: MemberId(1),
        };
        let varied = "abcdefghijklmnopqrst";
        // The archived writes, the member's writes, the compared segments, and the result.
        type Case<'a> = (&'a str, &'a str, &'a [(i64, i64)], RecordComparison);
        let cases: [Case<'_>; 9] = [
            (varied, varied, &[(2, 11), (12, 21)], same(1, true)),
            (varied, varied, &[(2, 21), (8, 9), (12, 21)], same(1, true)),
            (varied, varied, &[(12, 21)], same(11, false)),
            (varied, varied, &[(2, 17), (20, 21)], same(19, false)),
            // Later writes of the member are no evidence.
            ("abc", varied, &[(2, 4)], same(1, false)),
            ("a1111111111111111111", "b1111111111111111111", &[(3, 21)], same(2, false)),
            ("a1234512345123451234", "b1234512345123451234", &[(3, 21)], same(2, false)),
            ("a1111111111111111111", "b1111111111111111111", &[(2, 2), (3, 21)], different(2)),
            ("abcd", "abcx", &[(2, 3), (4, 5)], different(4)),
        ];
        for (archived, member, segments, expected) in cases {
            let heads: Vec<_> = segments.iter().map(|range| header(archived, *range)).collect();
            let mut records = MemberRecords::new(&heads);
            let mut last_key = None;
            for (_, change) in changes(member) {
                pass_record(&change, &mut last_key, |record| records.add(record)).unwrap();
            }
            assert_eq!(records.compare(), expected, "{archived} {member} {segments:?}");
        }
    }
}
