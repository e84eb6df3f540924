//! Detects the deletion of archived changes that this host has seen.
//!
//! A gap between two segments is visible in the repository itself. Only a local record can reveal
//! that the end of a timeline, or a whole timeline, is missing.

use std::collections::BTreeSet;
use std::fmt;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::{Error, Ledger, ListedSegment, Listing, Repository, SnapshotName};
use etcdr_schemas::stream::{SegmentHeader, SegmentKind, TimelineId};
use etcdr_schemas::{
    ClusterId, ClusterName, Notice, NoticeKind, Revision, SnapshotId, Subcommand, message,
};

use super::{Fault, Memory, Missing};
use crate::backup_cache::{BackupCacheLoader, ClusterBackupCache, UncachedObjects};
use crate::state::{SeenChanges, StateFolder};

/// A range of archived changes that is missing although retention has not deleted it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MissingChanges {
    /// The timeline that the changes belong to.
    pub timeline: TimelineId,
    /// The snapshot that the timeline starts from.
    pub base: SnapshotId,
    /// The first missing revision.
    pub first: Revision,
    /// The last revision that is known to be missing.
    pub last: Revision,
    /// The time at which the last known missing change was received.
    pub at: DateTime<Utc>,
}

impl fmt::Display for MissingChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.notice().text.to_string())
    }
}

impl From<MissingChanges> for Missing {
    fn from(changes: MissingChanges) -> Self {
        let cluster_id = Some(changes.timeline.cluster_id);
        Self { id: changes.base, cluster_id, fault: Fault::Changes(changes), now: None }
    }
}

impl MissingChanges {
    /// Returns the warning about these changes.
    #[must_use]
    pub fn notice(&self) -> Notice {
        let Self { base, first, last, .. } = self;
        NoticeKind::ArchiveChangesMissing.with(message![
            format!(
                "archived changes are missing from the repository: revisions {first} to {last}, \
                 after snapshot {base}. If this was intended, accept it on this host with "
            ),
            Subcommand::RepositoryAccept.args(["--missing"]).value(base),
            ". Otherwise, recover the changes using bucket versioning \
             (docs/how-to/recover-old-versions.md), and check who has delete permission"
        ])
    }

    /// Returns the pinned name of `revision` if it precedes these changes in their timeline.
    #[must_use]
    pub fn pin_earlier_revision(&self, revision: Revision) -> Option<SnapshotName> {
        // The timeline may have disappeared together with its first changes.
        let is_in_timeline = self.base.revision() < revision && revision < self.first;
        is_in_timeline.then(|| SnapshotName::in_timeline(revision, self.timeline))
    }

    /// Returns `true` if these changes precede the given state of an etcd cluster, by time or by
    /// revision. In that case, the latest state has not been lost.
    #[must_use]
    pub fn is_before(
        &self,
        cluster_id: Option<ClusterId>,
        revision: Revision,
        time: DateTime<Utc>,
    ) -> bool {
        let is_same_cluster = cluster_id == Some(self.timeline.cluster_id);
        time >= self.at || is_same_cluster && revision >= self.last
    }
}

/// The first and last revision that a segment contains.
type RevisionRange = (Revision, Revision);

/// A change that is known to have been archived.
#[derive(Debug, Clone, Copy)]
struct ArchivedChange {
    /// The revision of the timeline's base snapshot.
    base_snapshot_revision: Revision,
    revision: Revision,
    received_at: DateTime<Utc>,
}

/// Returns the first and last revision of the gap around `change`, or `None` if the change is not
/// missing.
///
/// `ranges` contains the revisions of the neighboring segments. A change is not missing if
/// retention has deleted it (up to `pruned_until`), or if it was received before `retained_since`.
fn find_revision_gap(
    change: ArchivedChange,
    ranges: &[RevisionRange],
    pruned_until: Option<Revision>,
    retained_since: DateTime<Utc>,
) -> Option<(Revision, Revision)> {
    let ArchivedChange { base_snapshot_revision: base, revision, received_at } = change;
    let is_present = ranges.iter().any(|(first, last)| (*first..=*last).contains(&revision));
    if is_present || received_at < retained_since || pruned_until >= Some(revision) {
        return None;
    }

    let before_gap = ranges.iter().map(|(_, last)| *last).filter(|last| *last < revision).max();
    let before_gap = before_gap.max(pruned_until).unwrap_or_default().max(base);
    let after_gap = ranges.iter().map(|(first, _)| *first).filter(|first| *first > revision).min();
    Some((Revision(before_gap.0 + 1), after_gap.map_or(revision, |next| Revision(next.0 - 1))))
}

/// A timeline that exists in the repository.
struct Timeline {
    timeline_id: TimelineId,
    /// The snapshot that the timeline starts from.
    base_snapshot: SnapshotId,
    first_segments: Vec<ListedSegment>,
}

/// A change that must exist in the archive, with the revisions of the segments around it.
struct ExpectedArchivedChange {
    /// The timeline ID and the base snapshot.
    timeline: (TimelineId, SnapshotId),
    change: ArchivedChange,
    adjacent_segment_ranges: Vec<RevisionRange>,
}

/// The archived changes that this host has seen, as loaded from the local state.
#[derive(Debug, Clone)]
pub struct SeenChangeArchive {
    /// The entries for all clusters, including those from an earlier repository at the same URL.
    pub entries: Vec<SeenChanges>,
    /// The start of the retention period. Older changes need not exist.
    retained_since: DateTime<Utc>,
}

/// The result of comparing the change archive with the local state.
#[derive(Debug)]
pub struct ArchiveComparison {
    /// The changes that are missing.
    pub missing_changes: Vec<MissingChanges>,
    /// The entries to store in the local state.
    updated_entries: Vec<SeenChanges>,
}

impl Memory {
    /// Returns the archived changes of `cluster` that are missing according to the local state, and
    /// records any new changes.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the storage backend is unreachable.
    pub async fn missing_changes(
        &self,
        repository: &Repository,
        cluster: &ClusterName,
        now: DateTime<Utc>,
    ) -> Result<Vec<MissingChanges>, Error> {
        self.find_missing_changes(&mut BackupCacheLoader::new(repository, cluster, now)).await
    }

    /// Like [`Memory::missing_changes`], for a caller that only wants snapshots. A fault of the
    /// change archive must not block those, so it is only logged.
    pub(super) async fn missing_changes_if_readable(
        &self,
        repository: &Repository,
        cluster: &ClusterName,
        listing: &Listing,
        now: DateTime<Utc>,
    ) -> Vec<MissingChanges> {
        let mut loader = BackupCacheLoader::new(repository, cluster, now).with_listing(listing);
        let found = self.find_missing_changes(&mut loader).await;
        found.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot check whether archived changes are missing");
            Vec::new()
        })
    }

    /// Like [`Memory::missing_changes`], for a caller that has read some of the objects already.
    pub async fn find_missing_changes(
        &self,
        loader: &mut BackupCacheLoader<'_>,
    ) -> Result<Vec<MissingChanges>, Error> {
        let seen = self.read_seen_archive(loader.cache.now);
        let compare = |cache: &ClusterBackupCache| compare_with_local_state(cache, &seen);
        let comparison = loader.load_until_decided(compare).await?;
        self.record_archive_comparison(&seen, &comparison);
        Ok(comparison.missing_changes)
    }

    /// Reads the archived changes that this host has seen. Logs a failure and returns an empty
    /// record.
    pub fn read_seen_archive(&self, now: DateTime<Utc>) -> SeenChangeArchive {
        let retention = TimeDelta::from_std(self.archive_retention.0).unwrap_or(TimeDelta::MAX);
        let retained_since = now.checked_sub_signed(retention).unwrap_or(DateTime::<Utc>::MIN_UTC);

        let result = self.state_folder.as_ref().map(StateFolder::changes).transpose();
        let entries = result.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the change archive records in the local state");
            None
        });
        SeenChangeArchive { entries: entries.unwrap_or_default(), retained_since }
    }

    /// Writes the updated entries of `comparison` to the local state if they differ from
    /// `previous`.
    pub fn record_archive_comparison(
        &self,
        previous: &SeenChangeArchive,
        comparison: &ArchiveComparison,
    ) {
        let Some(folder) = &self.state_folder else { return };
        if comparison.updated_entries != previous.entries
            && let Err(error) = folder.write_changes(comparison.updated_entries.clone())
        {
            tracing::debug!(%error, "cannot write the change archive records to the local state");
        }
    }

    /// Records changes that this host has uploaded, unless later changes of the same timeline are
    /// already recorded.
    pub fn record_uploaded_changes(&self, stored: SeenChanges) {
        let previous = self.read_seen_archive(stored.at);
        let is_same_timeline = |entry: &&mut SeenChanges| {
            (&entry.repository_id, &entry.cluster) == (&stored.repository_id, &stored.cluster)
                && entry.timeline_key() == stored.timeline_key()
        };

        let mut entries = previous.entries.clone();
        match entries.iter_mut().find(is_same_timeline) {
            Some(existing) if existing.last >= stored.last => return,
            Some(existing) => *existing = SeenChanges { accepted: existing.accepted, ..stored },
            None => entries.push(stored),
        }
        self.record_archive_comparison(
            &previous,
            &ArchiveComparison { missing_changes: Vec::new(), updated_entries: entries },
        );
    }

    /// Accepts the loss of the archived changes after the snapshot `base`. Returns `false` if none
    /// were recorded.
    pub(super) fn accept_lost_changes(&self, base: &SnapshotId) -> std::io::Result<bool> {
        let Some(folder) = &self.state_folder else { return Ok(false) };
        let mut entries = folder.changes()?;

        let mut was_recorded = false;
        for entry in entries.iter_mut().filter(|entry| entry.base == *base) {
            entry.last = base.revision();
            entry.accepted = true;
            was_recorded = true;
        }

        if was_recorded {
            folder.write_changes(entries)?;
        }
        Ok(was_recorded)
    }
}

/// Compares a cluster's change archive with the changes that this host has seen.
pub fn compare_with_local_state(
    cache: &ClusterBackupCache,
    archive: &SeenChangeArchive,
) -> Result<ArchiveComparison, UncachedObjects> {
    let is_same_cluster = |entry: &SeenChanges| {
        (entry.repository_id.as_str(), &entry.cluster)
            == (cache.repository_id.as_str(), &cache.name)
    };
    let retained_since = archive.retained_since;
    // The entries of other clusters are carried over unchanged.
    let (mut seen, mut updated_entries): (Vec<_>, Vec<_>) =
        archive.entries.iter().cloned().partition(is_same_cluster);
    seen.retain(|entry| entry.at >= retained_since);

    let timelines = timelines_to_check(cache, &seen)?;
    let expected = expected_archived_changes(cache, &timelines, &seen)?;
    let mut missing = collect_missing_changes(&expected, None, retained_since);
    if !missing.is_empty() {
        // Read the deletion log only when needed, to exclude changes that retention has deleted.
        missing = collect_missing_changes(&expected, Some(cache.deletion_log()?), retained_since);
    }
    let has_gap = |id| missing.iter().any(|changes| (changes.timeline, changes.base) == id);

    let latest_headers = UncachedObjects::collect_all(
        timelines.iter().map(|timeline| timeline.latest_segment_header(cache)),
    )?;
    for (timeline, latest_header) in timelines.iter().zip(latest_headers) {
        let recorded =
            seen.iter().find(|entry| entry.timeline_key() == timeline.id_and_base_snapshot());
        let current = latest_header.map(|header| SeenChanges {
            repository_id: cache.repository_id.clone(),
            cluster: cache.name.clone(),
            timeline: timeline.timeline_id,
            base: timeline.base_snapshot,
            last: header.last,
            // The writer's clock may be ahead of this host's.
            at: header.to.min(cache.now),
            accepted: recorded.is_some_and(|entry| entry.accepted),
        });

        // Keep the entry for missing changes until they reappear, are accepted or expire. Also keep
        // it if the latest segment is unreadable, because that segment may be deleted later.
        updated_entries.extend(if has_gap(timeline.id_and_base_snapshot()) {
            recorded.cloned().or(current)
        } else {
            current.or(recorded.cloned())
        });
    }

    let exists = |entry: &SeenChanges| {
        timelines.iter().any(|timeline| timeline.id_and_base_snapshot() == entry.timeline_key())
    };
    let should_keep =
        |entry: &SeenChanges| !exists(entry) && (entry.accepted || has_gap(entry.timeline_key()));
    updated_entries.extend(seen.into_iter().filter(should_keep));
    updated_entries.sort_by_key(|entry| std::cmp::Reverse((entry.at, entry.timeline)));
    Ok(ArchiveComparison { missing_changes: missing, updated_entries })
}

/// Returns the changes that must exist: the first change of each timeline, and the last one that
/// this host has seen.
fn expected_archived_changes(
    cache: &ClusterBackupCache,
    timelines: &[Timeline],
    seen: &[SeenChanges],
) -> Result<Vec<ExpectedArchivedChange>, UncachedObjects> {
    let mut changes = Vec::new();
    for timeline in timelines {
        let base = timeline.base_snapshot.revision();
        let recorded =
            seen.iter().find(|entry| entry.timeline_key() == timeline.id_and_base_snapshot());
        let is_accepted = recorded.is_some_and(|entry| entry.accepted);

        let first = (!timeline.first_segments.is_empty() && !is_accepted)
            .then_some((Revision(base.0 + 1), timeline.base_snapshot.time()));
        let last = recorded.filter(|entry| entry.last > base).map(|entry| (entry.last, entry.at));
        for (revision, received_at) in first.into_iter().chain(last) {
            changes.push((
                timeline,
                ArchivedChange { base_snapshot_revision: base, revision, received_at },
            ));
        }
    }

    let with_ranges = changes.into_iter().map(|(timeline, change)| {
        let ranges = timeline.segment_ranges_around(cache, change.revision)?;
        Ok(ExpectedArchivedChange {
            timeline: timeline.id_and_base_snapshot(),
            change,
            adjacent_segment_ranges: ranges,
        })
    });
    let mut expected = UncachedObjects::collect_all(with_ranges)?;

    // Add the last seen change of each timeline that no longer exists.
    let exists = |entry: &&SeenChanges| {
        timelines.iter().any(|timeline| timeline.id_and_base_snapshot() == entry.timeline_key())
    };
    let deleted = seen.iter().filter(|entry| !exists(entry) && entry.last > entry.base.revision());
    expected.extend(deleted.map(|entry| ExpectedArchivedChange {
        timeline: entry.timeline_key(),
        change: ArchivedChange {
            base_snapshot_revision: entry.base.revision(),
            revision: entry.last,
            received_at: entry.at,
        },
        adjacent_segment_ranges: Vec::new(),
    }));
    Ok(expected)
}

/// Returns one range of missing revisions for each affected timeline, excluding changes that the
/// deletion log accounts for.
fn collect_missing_changes(
    expected: &[ExpectedArchivedChange],
    ledger: Option<&Ledger>,
    retained_since: DateTime<Utc>,
) -> Vec<MissingChanges> {
    let mut missing = Vec::<MissingChanges>::new();
    for ExpectedArchivedChange {
        timeline: (timeline, base),
        change,
        adjacent_segment_ranges: ranges,
    } in expected
    {
        let pruned_until = ledger.and_then(|ledger| ledger.changes_until(*timeline));
        let Some((first, last)) = find_revision_gap(*change, ranges, pruned_until, retained_since)
        else {
            continue;
        };

        let gap = MissingChanges {
            timeline: *timeline,
            base: *base,
            first,
            last,
            at: change.received_at,
        };
        match missing.iter_mut().find(|other| (other.timeline, other.base) == (*timeline, *base)) {
            Some(existing) => {
                existing.first = existing.first.min(gap.first);
                existing.last = existing.last.max(gap.last);
                existing.at = existing.at.max(gap.at);
            }
            None => missing.push(gap),
        }
    }
    missing
}

/// Returns the existing timelines that this host has seen, and the latest timeline of each etcd
/// cluster.
fn timelines_to_check(
    cache: &ClusterBackupCache,
    seen: &[SeenChanges],
) -> Result<Vec<Timeline>, UncachedObjects> {
    let listed_ids = cache.timeline_ids()?;
    let mut selected_ids: BTreeSet<_> = seen.iter().map(|entry| entry.timeline).collect();
    selected_ids.retain(|timeline| listed_ids.contains(timeline));

    // The IDs are sorted, so a cluster's latest timeline is the last one with its cluster ID.
    for (index, id) in listed_ids.iter().enumerate() {
        if listed_ids.get(index + 1).is_none_or(|next| next.cluster_id != id.cluster_id) {
            selected_ids.insert(*id);
        }
    }

    let load_timeline = |timeline| {
        let first_segments = cache.first_segments(timeline)?;
        let (record_base, is_trusted) = match cache.timeline_record(timeline)? {
            Ok((record, is_trusted)) => (Some(record.base), *is_trusted),
            Err(_) => (None, false),
        };

        // The first segment also names the base snapshot. Older etcdr versions signed segments, but
        // not timeline records.
        let segment_base = match first_segments.first().filter(|_| !is_trusted) {
            Some(first) => usable_segment_header(cache, first)?
                .and_then(|header| Some(header.begun.as_ref()?.base)),
            None => None,
        };
        let seen_base =
            seen.iter().find(|entry| entry.timeline == timeline).map(|entry| entry.base);

        let base = segment_base.or(record_base).or(seen_base);
        Ok(base.map(|base| Timeline { timeline_id: timeline, base_snapshot: base, first_segments }))
    };
    Ok(UncachedObjects::collect_all(selected_ids.into_iter().map(load_timeline))?
        .into_iter()
        .flatten()
        .collect())
}

/// Returns the header of a segment, or `None` if the header is corrupt or lacks a required
/// signature.
fn usable_segment_header<'a>(
    cache: &'a ClusterBackupCache,
    segment: &ListedSegment,
) -> Result<Option<&'a SegmentHeader>, UncachedObjects> {
    Ok(cache.segment_header(segment)?.as_ref().ok())
}

impl Timeline {
    const fn id_and_base_snapshot(&self) -> (TimelineId, SnapshotId) {
        (self.timeline_id, self.base_snapshot)
    }

    /// Returns the revision ranges of the segments on either side of `revision`.
    ///
    /// An unreadable segment is assumed to contain the revision, because it is reported as corrupt
    /// rather than as missing.
    fn segment_ranges_around(
        &self,
        cache: &ClusterBackupCache,
        revision: Revision,
    ) -> Result<Vec<RevisionRange>, UncachedObjects> {
        let listed = if revision.0 - 1 == self.base_snapshot.revision().0 {
            self.first_segments.clone()
        } else {
            cache.segments_around(self.timeline_id, revision..=revision)?
        };

        let mut ranges = Vec::new();
        for kind in [SegmentKind::Pack, SegmentKind::Live] {
            let has_started = |it: &&ListedSegment| it.kind == kind && it.first <= revision;
            if let Some(previous) = listed.iter().rfind(has_started) {
                let last = usable_segment_header(cache, previous)?.map(|header| header.last);
                ranges.push((previous.first, last.unwrap_or(Revision(i64::MAX))));
            }
        }

        if ranges.iter().all(|(_, last)| *last < revision) {
            let next = match listed.iter().find(|segment| segment.first > revision) {
                Some(next) => Some(next.first),
                None => cache.next_segments(self.timeline_id, revision)?.first().map(|it| it.first),
            };
            ranges.extend(next.map(|next| (next, next)));
        }
        Ok(ranges)
    }

    /// Returns the header of the segment that ends at the highest revision.
    fn latest_segment_header<'a>(
        &self,
        cache: &'a ClusterBackupCache,
    ) -> Result<Option<&'a SegmentHeader>, UncachedObjects> {
        Ok(cache
            .final_headers(self.timeline_id)?
            .into_iter()
            .max_by_key(|header| (header.last, header.kind == SegmentKind::Pack)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absent_change_is_reported_unless_pruned_or_expired() {
        let at_hour = |hour| DateTime::UNIX_EPOCH + TimeDelta::hours(hour);
        // The change at revision 50 belongs to a timeline that starts after revision 10, and
        // changes are retained since hour 100. Each case has a name, the segment ranges, the last
        // pruned revision, the hour at which the change was received, and the expected gap.
        type Case = (&'static str, &'static [(i64, i64)], Option<i64>, i64, Option<(i64, i64)>);
        let cases: [Case; 12] = [
            ("it is there", &[(11, 60)], None, 150, None),
            ("in a short one beside its pack", &[(11, 40), (45, 50)], None, 150, None),
            ("everything is gone", &[], None, 150, Some((11, 50))),
            ("the end is gone", &[(11, 30)], None, 150, Some((31, 50))),
            ("an agent has gone on since", &[(51, 51)], None, 150, Some((11, 50))),
            ("it is gone between others", &[(11, 30), (71, 71)], None, 150, Some((31, 70))),
            ("deleted for its age", &[], Some(50), 150, None),
            ("and everything after it, too", &[(71, 71)], Some(70), 150, None),
            ("what was older was deleted for its age", &[], Some(30), 150, Some((31, 50))),
            ("no longer kept", &[], None, 99, None),
            ("a segment that cannot be read may have it", &[(11, i64::MAX)], None, 150, None),
            ("the next one begins at once", &[(11, 49), (51, 51)], None, 150, Some((50, 50))),
        ];

        for (name, ranges, pruned, hour, expected) in cases {
            let to_range = |(first, last): (i64, i64)| (Revision(first), Revision(last));
            let ranges: Vec<_> = ranges.iter().copied().map(to_range).collect();
            let change = ArchivedChange {
                base_snapshot_revision: Revision(10),
                revision: Revision(50),
                received_at: at_hour(hour),
            };
            let gap = find_revision_gap(change, &ranges, pruned.map(Revision), at_hour(100));
            assert_eq!(gap, expected.map(to_range), "{name}");
        }
    }
}
