//! What stays of the archive: the changes of the last days, and snapshots that they can be added
//! to.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::{
    Error as RepositoryError, HoldState, ListedSegment, Repository, StoreFault,
};
use etcdr_schemas::ledger::LedgerChanges;
use etcdr_schemas::report::PrunedStream;
use etcdr_schemas::stream::{HistoryId, SegmentKind};
use etcdr_schemas::units::Span;
use etcdr_schemas::{ClusterName, Revision, SnapshotId};
use serde_json::Map;

use super::dependencies::{KnownSnapshots, OldSegments, based_histories};
use super::holds::{is_of_archive, needed_until, of_archive};
use crate::archive::reading::coverage;
use crate::archive::reading::timeline_records::is_damage;

/// How long changes are kept, and what a moment of that time needs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Keep {
    /// Since when every moment can be restored.
    since: DateTime<Utc>,
    /// How much longer its snapshot and the changes after that stay: there may be a day between two
    /// snapshots.
    reserve: TimeDelta,
    now: DateTime<Utc>,
}

impl Keep {
    pub(crate) fn new(keep: Span, now: DateTime<Utc>) -> Self {
        let keep = TimeDelta::from_std(keep.0).unwrap_or(TimeDelta::days(7));
        Self { since: now - keep, reserve: keep / 4 + TimeDelta::days(1), now }
    }

    /// Whether the newest snapshot is to be held, too, where one was held at `held`.
    pub(crate) fn is_due(&self, held: Option<DateTime<Utc>>) -> bool {
        let apart = (self.now - self.since) / 8;
        held.is_none_or(|held| self.now - held >= apart)
    }

    /// Holds a snapshot as long as a moment after it may be wanted. A hold of somebody else stays,
    /// and then lasts as long at least.
    pub(crate) async fn hold(
        &self,
        repository: &Repository,
        cluster: &ClusterName,
        snapshot: SnapshotId,
        by: &str,
    ) -> Result<(), RepositoryError> {
        let until = self.now + (self.now - self.since) + self.reserve;
        let held = |state| match state {
            Some(HoldState::Holds(hold)) if !is_of_archive(&hold) => {
                Some(needed_until(hold, Some(until)))
            }
            None | Some(HoldState::Expired(_) | HoldState::Holds(_)) => {
                Some(of_archive(snapshot, Some(by), self.now, until))
            }
            Some(HoldState::Unreadable(_) | HoldState::Vanished | HoldState::Needed) => None,
        };
        repository.change_hold(cluster, &snapshot, self.now, held).await.map(drop)
    }
}

/// Deletes changes that no moment of the last `keep` needs, of all histories of a cluster, except
/// for those that lead to a moment that is held. What no sound snapshot has stays, however old it
/// is. Gives which ones these are.
///
/// # Errors
/// When the store fails: what was deleted until then was too old, and the next run goes on.
pub async fn prune(
    repository: &Repository,
    cluster: &ClusterName,
    known: KnownSnapshots<'_>,
    keep: Span,
    now: DateTime<Utc>,
    dry_run: bool,
) -> Result<Option<(PrunedStream, OldSegments)>, RepositoryError> {
    let histories = based_histories(repository, cluster, known, now).await?;
    if histories.is_empty() {
        return Ok(None);
    }
    // Ages count back from the newest object, by the store's clock. So a clock that is ahead makes
    // nothing old, and the last changes stay where nothing is archived any more.
    let modified = histories.iter().flat_map(|one| &one.segments).map(|one| one.modified);
    let stored = modified.chain(known.inventory.objects.stored_at.values().copied()).max();
    let since = Keep::new(keep, stored.map_or(now, |stored| stored.min(now))).since;
    let holds = repository.holds(cluster, now).await?;
    let ledger = repository.ledger(cluster).await?;
    let (mut pruned, mut all_old) = (PrunedStream::default(), OldSegments::new());
    for (at, one) in histories.iter().enumerate() {
        let later = histories.iter().skip(at + 1).filter(|later| later.past(since).is_some());
        let ended = later.clone().any(|later| later.history.cluster_id == one.history.cluster_id);
        if one.segments.is_empty() && !dry_run && later.count() > 0 {
            repository.delete_history(cluster, one.history).await?;
        }
        // What was held until now may be older than what is gone.
        let gone = ledger.changes_until(one.history);
        let past = if ended { Some(Revision(i64::MAX)) } else { one.past(since).max(gone) };
        let past = past.unwrap_or_default();
        let still_held = held(&one.segments, one.history, &holds);
        let packed = packed(repository, &one.segments).await?;
        let (mut old, mut until) = (Vec::new(), Revision(0));
        for (at, segment) in one.segments.iter().enumerate() {
            if packed.contains(&at) {
                count(&mut pruned, segment, Some(false));
                old.push((at, segment));
                continue;
            }
            let end = ends_before(repository, &one.segments, at, past).await?;
            let is_held = still_held.iter().any(|range| range.contains(&at));
            count(&mut pruned, segment, (end <= past).then_some(is_held));
            if end <= past && !is_held {
                old.push((at, segment));
                until = until.max(end);
            }
        }
        all_old.extend(old.iter().map(|(_, segment)| segment.key().to_owned()));
        if dry_run || old.is_empty() {
            continue;
        }
        if until > Revision(0) {
            let until = gone.map_or(until, |gone| gone.max(until));
            if !record(repository, cluster, one.history, until, now).await? {
                pruned.withheld += old.len() as u64;
                continue;
            }
            // Whoever holds a moment from now on reads in the ledger that it goes.
            let held = held(&one.segments, one.history, &repository.holds(cluster, now).await?);
            let is_held = |at: &usize| held.iter().any(|range| range.contains(at));
            old.retain(|(at, _)| packed.contains(at) || !is_held(at));
        }
        pruned.withheld += delete(repository, old.into_iter().map(|(_, segment)| segment)).await?;
    }
    Ok(Some((pruned, all_old)))
}

/// Counts a segment. `old` says of one that is too old whether it is held.
fn count(pruned: &mut PrunedStream, one: &ListedSegment, old: Option<bool>) {
    let (count, bytes) = match old {
        Some(false) => (&mut pruned.deleted, &mut pruned.deleted_bytes),
        Some(true) | None => (&mut pruned.kept, &mut pruned.kept_bytes),
    };
    *count = count.saturating_add(1);
    *bytes = bytes.saturating_add(one.size);
    if old == Some(true) {
        pruned.held = pruned.held.saturating_add(1);
        pruned.held_bytes = pruned.held_bytes.saturating_add(one.size);
    }
}

/// Records up to where changes will be deleted: otherwise an audit would miss them. `false` where
/// that is not allowed.
async fn record(
    repository: &Repository,
    cluster: &ClusterName,
    history: HistoryId,
    until: Revision,
    now: DateTime<Utc>,
) -> Result<bool, RepositoryError> {
    let changes = LedgerChanges { history, until, noted_at: now, extra: Map::new() };
    repository.record_old_changes(cluster, changes).await
}

/// Deletes segments. Gives how many the store does not let go.
async fn delete(
    repository: &Repository,
    old: impl Iterator<Item = &ListedSegment>,
) -> Result<u64, RepositoryError> {
    let mut withheld = 0;
    for one in old {
        match repository.delete_segment(one).await {
            Err(error) if error.store_fault().is_some_and(StoreFault::is_withheld) => withheld += 1,
            deleted => drop(deleted?),
        }
    }
    Ok(withheld)
}

/// The short segments that a pack holds, which another pack follows. The agent that packed them may
/// have ended then, or not be allowed to delete.
async fn packed(
    repository: &Repository,
    segments: &[ListedSegment],
) -> Result<BTreeSet<usize>, RepositoryError> {
    let mut found = BTreeSet::new();
    let is_pack = |at: &usize| segments.get(*at).is_some_and(|one| one.kind == SegmentKind::Pack);
    let packs: Vec<usize> = (0..segments.len()).filter(is_pack).collect();
    for (from, to) in packs.iter().zip(packs.iter().skip(1)) {
        let Some(pack) = segments.get(*from).filter(|_| to - from > 1) else { continue };
        let last = match repository.segment_head(pack).await {
            Err(error) if is_damage(&error) => continue,
            head => head?.last,
        };
        // Each ends where the next one begins, at the latest.
        let ends = |at: &usize| segments.get(at + 1).is_some_and(|next| next.first.0 - 1 <= last.0);
        found.extend((from + 1..*to).filter(ends));
    }
    Ok(found)
}

/// The last revision that a segment can hold: the next one of its kind says where it ends. Its head
/// does where that matters: there may be a hole between them.
async fn ends_before(
    repository: &Repository,
    segments: &[ListedSegment],
    at: usize,
    past: Revision,
) -> Result<Revision, RepositoryError> {
    let Some(one) = segments.get(at) else { return Ok(Revision(i64::MAX)) };
    let mut later = segments.iter().skip(at + 1);
    let next = later.find(|next| next.kind == one.kind && next.first > one.first);
    if let Some(next) = next.filter(|next| next.first.0 - 1 <= past.0) {
        return Ok(Revision(next.first.0 - 1));
    }
    if one.first > past {
        return Ok(one.first);
    }
    match repository.segment_head(one).await {
        Err(error) if is_damage(&error) => Ok(one.first),
        head => Ok(head?.last),
    }
}

/// How long agents keep the changes, as far as the snapshots tell that they hold: each is held as
/// long as a moment after it may be wanted.
///
/// # Errors
/// When the store fails.
pub async fn kept_by_agents(
    repository: &Repository,
    cluster: &ClusterName,
    now: DateTime<Utc>,
) -> Result<Span, RepositoryError> {
    let needed = |(id, state): (SnapshotId, HoldState)| {
        let HoldState::Holds(hold) = state else { return None };
        let needed = hold.stream.and_then(|stream| stream.needed_until);
        let own = hold.expires_at.filter(|_| is_of_archive(&hold));
        needed.or(own).filter(|until| *until > now).map(|_| id.time())
    };
    let oldest = repository.holds(cluster, now).await?.into_iter().filter_map(needed).min();
    Ok(Span(oldest.and_then(|oldest| (now - oldest).to_std().ok()).unwrap_or_default()))
}

/// The segments that lead to moments that are held.
fn held(
    segments: &[ListedSegment],
    history: HistoryId,
    holds: &BTreeMap<SnapshotId, HoldState>,
) -> Vec<Range<usize>> {
    let moments = |(id, state): (&SnapshotId, &HoldState)| {
        let HoldState::Holds(hold) = state else { return None };
        let moments = hold.stream?.moments.filter(|moments| moments.history == history)?;
        Some(coverage::between(segments, id.revision(), moments.last))
    };
    holds.iter().filter_map(moments).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_is_always_a_held_snapshot_before_the_oldest_moment() {
        for (keep, every) in [(Span::days(1), 24), (Span::days(7), 24), (Span::days(7), 1)] {
            let (mut held, mut holds) = (None, Vec::new());
            for hour in (0..2000).step_by(every) {
                let now = DateTime::UNIX_EPOCH + TimeDelta::hours(hour);
                let rule = Keep::new(keep, now);
                if rule.is_due(held) {
                    held = Some(now);
                    holds.push((now, now + (now - rule.since) + rule.reserve));
                }
                let anchored = |(from, to): &(DateTime<Utc>, DateTime<Utc>)| {
                    *from <= rule.since && *to > now && *from >= rule.since - rule.reserve
                };
                if rule.since > DateTime::UNIX_EPOCH {
                    assert!(holds.iter().any(anchored), "{keep} {every} {now}");
                }
            }
        }
    }
}
