//! Ranks segments that have the same revisions (docs/format.md, "Precedence").
//!
//! A conditional write protects only its own key. An upload that stalls can therefore arrive next
//! to the segments with which another history has continued the timeline. Headers rarely show that
//! two such segments differ, so all readers and writers prefer the same one in any case.

use chrono::{DateTime, Utc};
use etcdr_schemas::stream::{SegmentHeader, SegmentKind};
use serde::Deserialize as _;

/// The header field with the time at which a segment was sent from a spool.
const SENT_AT_FIELD: &str = "sent_at";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// A writer sent the segment at this time, and had found nothing that contradicts it. Of two
    /// that differ, the earlier one had therefore not arrived yet.
    Sent(DateTime<Utc>),
    /// The segment repeats records that the timeline already had.
    Merged,
}

/// Returns `true` if two segments overlap, and the records of `head` count there. A segment of an
/// older version, which has no position, outranks none, because its writer compared nothing.
#[must_use]
pub fn outranks(head: &SegmentHeader, other: &SegmentHeader) -> bool {
    overlap(head, other) && rank(head) > rank(other) && head.start_position().is_some()
}

/// Returns `true` if two segments have a revision in common.
#[must_use]
pub fn overlap(one: &SegmentHeader, other: &SegmentHeader) -> bool {
    one.first <= other.last && other.first <= one.last
}

/// Returns `true` if a segment replaces the short segments within it. One that comes from a spool
/// has only the key of a merged segment.
#[must_use]
pub fn is_merged(head: &SegmentHeader) -> bool {
    head.kind == SegmentKind::Pack && sent_at(head).is_none()
}

/// Returns the header with which a spooled segment is sent at `now`, to the key of a `kind`.
#[must_use]
pub fn sent_header(
    spooled: &SegmentHeader,
    kind: SegmentKind,
    now: DateTime<Utc>,
) -> SegmentHeader {
    let mut head = SegmentHeader { kind, ..spooled.clone() };
    head.extra.insert(SENT_AT_FIELD.to_owned(), serde_json::json!(now));
    head
}

fn rank(head: &SegmentHeader) -> Rank {
    if is_merged(head) {
        return Rank::Merged;
    }
    Rank::Sent(sent_at(head).or(head.until).map_or(head.to, |time| time.max(head.to)))
}

fn sent_at(head: &SegmentHeader) -> Option<DateTime<Utc>> {
    DateTime::deserialize(head.extra.get(SENT_AT_FIELD)?).ok()
}
