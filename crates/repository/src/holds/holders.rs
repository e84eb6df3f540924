//! Combines the holders of a snapshot into one hold, and separates them again.

use chrono::{DateTime, Utc};
use etcdr_schemas::SnapshotId;
use etcdr_schemas::hold::{Hold, Holder, StreamHold};
use serde_json::Map;

/// The reason stored in a hold that the archive places on its base snapshots. Earlier builds
/// identify such holds by this text.
const ARCHIVE_HOLD_REASON: &str = "the stream goes on from it";
/// The maximum length of the combined reason of several holders.
const MAX_COMBINED_REASON_BYTES: usize = 1_000;

/// Returns `true` if `hold` was placed by the change archive rather than by a user.
#[must_use]
pub fn is_archive_hold(hold: &Hold) -> bool {
    hold.of_archive.unwrap_or(hold.reason == ARCHIVE_HOLD_REASON)
}

/// Creates the hold that the archive places on a base snapshot.
#[must_use]
pub fn new_archive_hold(
    snapshot: SnapshotId,
    by: Option<&str>,
    now: DateTime<Utc>,
    until: DateTime<Utc>,
) -> Hold {
    Hold {
        snapshot,
        reason: ARCHIVE_HOLD_REASON.to_owned(),
        by: by.map(str::to_owned),
        created_at: now,
        expires_at: Some(until),
        stream: None,
        holders: Vec::new(),
        of_archive: Some(true),
        extra: Map::new(),
    }
}

/// Merges a new hold into an existing one. If a holder protects the same recovery points again, the
/// new entry replaces the old one.
#[must_use]
pub fn merge_holds(existing: Hold, requested: Hold) -> Hold {
    if is_archive_hold(&existing) {
        return extend_hold_for_archive(requested, existing.expires_at);
    }

    let needed_until = existing.stream.and_then(|stream| stream.needed_until);
    let mut merged = list_holders(&existing);
    let added = list_holders(&requested);
    let identity = |holder: &Holder| (holder.by.clone(), holder.points);
    merged.retain(|old| added.iter().all(|new| identity(new) != identity(old)));
    merged.extend(added);
    extend_hold_for_archive(combine_holders(merged, &requested).unwrap_or(requested), needed_until)
}

/// Returns the holders of `hold`. A hold without a list of holders describes a single holder.
#[must_use]
pub fn list_holders(hold: &Hold) -> Vec<Holder> {
    if !hold.holders.is_empty() {
        return hold.holders.clone();
    }
    vec![Holder {
        reason: hold.reason.clone(),
        by: hold.by.clone(),
        created_at: hold.created_at,
        expires_at: hold.expires_at,
        points: hold.stream.and_then(|stream| stream.points),
    }]
}

/// Combines `holders` into one hold that replaces `hold`. Returns `None` if `holders` is empty.
#[must_use]
pub fn combine_holders(holders: Vec<Holder>, hold: &Hold) -> Option<Hold> {
    let has_several = holders.len() > 1;
    let describe = |holder: &Holder| match &holder.by {
        Some(by) if has_several => format!("{by}: {}", holder.reason),
        _ => holder.reason.clone(),
    };

    let mut reasons: Vec<_> = holders.iter().map(describe).collect();
    reasons.dedup();
    let mut reason = reasons.join("; ");
    if has_several && reason.len() > MAX_COMBINED_REASON_BYTES {
        reason = format!("{} people or tools hold it", holders.len());
    }

    let newest = holders.iter().max_by_key(|holder| holder.created_at)?;
    let by = newest.by.clone().filter(|_| !has_several);
    let created_at = newest.created_at;
    let expiries: Option<Vec<_>> = holders.iter().map(|holder| holder.expires_at).collect();
    let points = holders.iter().filter_map(|holder| holder.points).max_by_key(|points| points.last);
    Some(Hold {
        reason,
        by,
        created_at,
        expires_at: expiries.and_then(|expiries| expiries.into_iter().max()),
        stream: points.map(|points| StreamHold { points: Some(points), needed_until: None }),
        of_archive: Some(!has_several && is_archive_hold(hold)),
        holders: if has_several { holders } else { Vec::new() },
        ..hold.clone()
    })
}

/// Extends a user's hold so that it lasts at least until `until`, the time up to which the archive
/// needs the snapshot.
#[must_use]
pub fn extend_hold_for_archive(hold: Hold, until: Option<DateTime<Utc>>) -> Hold {
    let Some(until) = until else { return hold };
    let stream = hold.stream.unwrap_or_default();
    Hold {
        expires_at: hold.expires_at.map(|end| end.max(until)),
        stream: Some(StreamHold { needed_until: Some(until), ..stream }),
        ..hold
    }
}
