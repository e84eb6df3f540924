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

/// Returns `true` if two segments overlap, and the records of `header` count there. A segment of an
/// older version, which has no position, outranks none, because its writer compared nothing.
#[must_use]
pub fn outranks(header: &SegmentHeader, other: &SegmentHeader) -> bool {
    overlap(header, other) && rank(header) > rank(other) && header.start_position().is_some()
}

/// Returns `true` if two segments have a revision in common.
#[must_use]
pub fn overlap(one: &SegmentHeader, other: &SegmentHeader) -> bool {
    one.first <= other.last && other.first <= one.last
}

/// Returns `true` if a segment replaces the short segments within it. One that comes from a spool
/// has only the key of a merged segment.
#[must_use]
pub fn is_merged(header: &SegmentHeader) -> bool {
    header.kind == SegmentKind::Pack && sent_at(header).is_none()
}

/// Returns the header with which a spooled segment is sent at `now`, to the key of a `kind`.
#[must_use]
pub fn sent_header(
    spooled: &SegmentHeader,
    kind: SegmentKind,
    now: DateTime<Utc>,
) -> SegmentHeader {
    let mut header = SegmentHeader { kind, ..spooled.clone() };
    header.extra.insert(SENT_AT_FIELD.to_owned(), serde_json::json!(now));
    header
}

fn rank(header: &SegmentHeader) -> Rank {
    if is_merged(header) {
        return Rank::Merged;
    }
    Rank::Sent(sent_at(header).or(header.until).map_or(header.to, |time| time.max(header.to)))
}

fn sent_at(header: &SegmentHeader) -> Option<DateTime<Utc>> {
    DateTime::deserialize(header.extra.get(SENT_AT_FIELD)?).ok()
}
