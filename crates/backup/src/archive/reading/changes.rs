//! Visits the archived changes of selected keys in order, with a few segments in memory at a time.

use std::collections::HashMap;
use std::sync::Arc;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::lineages::ArchivedChange;
use etcdr_repository::{Identities, OpenSegment, Repository, Work};
use etcdr_restore_engine::kubernetes::Metadata;
use etcdr_restore_engine::kubernetes::facts::Reference;
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_restore_engine::segment::{Decoder, blocks_with_keys};
use etcdr_schemas::escape::shortened;
use etcdr_schemas::stream::TimelineId;
use etcdr_schemas::{ClusterId, Diagnose as _, ExitCode, Revision, workers};
use etcdr_setup::backup_cache::ChangeReceiveTimes;
use etcdr_setup::support::at_rest::EncryptionConfig;
use futures_util::StreamExt as _;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

use super::finder::Finder;
use super::gaps::{Gaps, Stretch, find_stretches};
use super::survey::{SurveyedSegment, SurveyedTimeline, survey_since};
use crate::Error;
use crate::archive::graph::timelines::shares_revision_history;

/// The usual size of a record block. A segment is decompressed one block at a time.
const BLOCK_BYTES: u64 = 4 << 20;

/// The maximum number of corrupt segments that a scan lists.
const MAX_REPORTED_CORRUPT_SEGMENTS: usize = 20;

/// The age at which a `managedFields` entry belongs to an earlier write. An undelete writes an
/// object with its old entries.
const MAX_MANAGED_FIELDS_ENTRY_AGE: TimeDelta = TimeDelta::seconds(30);

/// A predicate for etcd keys.
pub(crate) type KeyFilter = Arc<dyn Fn(&[u8]) -> bool + Send + Sync>;

/// The changes that [`scan_changes`] visits.
#[derive(Clone)]
pub struct ChangeQuery {
    /// Selects the keys whose changes are visited.
    pub selects: KeyFilter,
    /// The start of the period. Changes that were received earlier are excluded.
    pub since: DateTime<Utc>,
    /// The end of the period, or `None` for no limit.
    pub to: Option<DateTime<Utc>>,
    /// Decrypts the values whose metadata is read.
    pub encryption: EncryptionConfig,
    /// Whether [`ScannedChange::value`] is filled.
    pub loads_values: bool,
}

/// One archived write or deletion of a key.
#[derive(Debug)]
pub struct ScannedChange {
    /// The timeline, the revision and the time of the change.
    pub id: ArchivedChange,
    /// The index of the change's stretch in [`ScannedPeriod::stretches`].
    pub stretch: usize,
    /// Whether the change was received late, so that its time is only an upper bound.
    pub is_late: bool,
    /// The etcd key.
    pub key: Vec<u8>,
    /// Whether the key was deleted, and not written.
    pub is_deletion: bool,
    /// The number of writes since the key was created, starting at 1.
    pub version: i64,
    /// The ID of the attached lease, or 0 if there is none.
    pub lease: i64,
    /// The size of the stored value in bytes.
    pub value_size: u64,
    /// The stored value, if [`ChangeQuery::loads_values`] is set.
    pub value: Vec<u8>,
    /// The metadata of a written Kubernetes object. It is empty if the value is unreadable.
    pub metadata: Option<Box<Metadata>>,
    /// The claim of a written PersistentVolume.
    pub claim: Option<Box<Reference>>,
    /// The field manager whose `managedFields` entry changed in this write.
    pub writer: Option<String>,
}

/// The part of the archive that a scan has covered.
#[derive(Debug, Default)]
pub struct ScannedPeriod {
    /// The start of the period, or of the archive if that is later.
    pub since: DateTime<Utc>,
    /// The time up to which changes are archived.
    pub until: Option<DateTime<Utc>>,
    /// The corrupt data that was skipped, one sentence each.
    pub damaged: Vec<String>,
    /// The latest time at which a change in that data can have been received.
    pub damaged_until: Option<DateTime<Utc>>,
    /// The parts of the period whose changes are not archived.
    pub gaps: Gaps,
    /// The uninterrupted ranges of the archive, oldest first. Those that began before the period
    /// may lack their start.
    pub stretches: Vec<Stretch>,
    /// The etcd cluster of the newest timeline.
    pub newest: Option<ClusterId>,
}

/// Calls `visit` for each selected change, oldest first.
///
/// # Errors
/// Fails if the storage backend is unavailable or no decryption key matches a segment. Corrupt
/// segments are listed in the result instead.
pub async fn scan_changes(
    finder: &Finder<'_>,
    query: ChangeQuery,
    visit: impl FnMut(ScannedChange),
) -> Result<ScannedPeriod, Error> {
    let Finder { repository, cluster, identities, .. } = *finder;
    let timelines = survey_since(repository, cluster, query.since).await?;
    scan_timelines(repository, identities, &timelines, query, visit).await
}

/// Like [`scan_changes`], for `timelines` that have been surveyed since the start of the query.
///
/// # Errors
/// Returns the same errors as [`scan_changes`].
pub async fn scan_timelines(
    repository: &Repository,
    identities: &Identities,
    timelines: &[SurveyedTimeline],
    query: ChangeQuery,
    mut visit: impl FnMut(ScannedChange),
) -> Result<ScannedPeriod, Error> {
    let query = Arc::new(query);
    let archive_start = timelines.iter().find_map(|timeline| Some(timeline.parts().first()?.from));
    let newest_part = timelines.last().and_then(|last| last.parts().pop());
    let mut period = ScannedPeriod {
        since: archive_start.unwrap_or(query.since).max(query.since),
        until: newest_part.map(|part| part.until.unwrap_or(part.to).max(part.to)),
        damaged: Vec::new(),
        damaged_until: None,
        gaps: Gaps::in_changes_since(timelines, query.since),
        stretches: find_stretches(timelines),
        newest: timelines.last().map(|timeline| timeline.record.timeline.cluster_id),
    };

    // Each segment that is being searched holds a block, so only one per worker is.
    let cores = &Semaphore::new(workers::for_decoding());
    let mut reads = Vec::new();
    for (surveyed, after) in query.select_segments(timelines) {
        let query = Arc::clone(&query);
        let read = async move {
            let (header, segment) = repository.open_segment(&surveyed.listed, identities).await?;
            let _core = cores.acquire().await;
            spawn_blocking(move || query.read_changes(header.timeline, &segment, after)).await?
        };
        let record_bytes = surveyed.header.as_ref().map_or(0, |header| header.sum.bytes);
        let bytes = surveyed.listed.size.max(record_bytes.min(BLOCK_BYTES));
        reads.push((bytes, async move { (surveyed, read.await) }));
    }
    let mut reads = repository.overlap(Work::Request).run_sized(reads);

    let mut writers = WriterTracker::new(period.since);
    let mut stretch = 0;
    while let Some((segment, result)) = reads.next().await {
        // Only the next segment shows where one without a readable header ends.
        if let Ok(header) = &segment.header
            && period.damaged_until == Some(DateTime::<Utc>::MAX_UTC)
        {
            period.damaged_until = Some(header.from);
        }
        let changes = match result {
            Err(error) if error.exit_code() == ExitCode::Damaged => {
                period.add_damage(segment, &error);
                writers =
                    WriterTracker::new(segment.header.as_ref().map_or(period.since, |h| h.to));
                continue;
            }
            result => result?,
        };

        for mut change in changes {
            if let Some(index) = period.stretches.iter().position(|it| it.contains(change.id))
                && index != stretch
            {
                stretch = index;
                writers = WriterTracker::new(period.stretches[index].from.max(period.since));
            }
            change.stretch = stretch;
            change.writer = writers.writer_of(&change);
            visit(change);
        }
    }
    Ok(period)
}

impl ScannedPeriod {
    fn add_damage(&mut self, segment: &SurveyedSegment, error: &Error) {
        let range = match &segment.header {
            Ok(header) => format!(" from @r{} to @r{}", header.first, header.last),
            Err(_) => String::new(),
        };
        self.damaged.push(format!("cannot read archived changes{range}: {error}"));
        self.damaged.truncate(MAX_REPORTED_CORRUPT_SEGMENTS);
        let until = segment.header.as_ref().map_or(DateTime::<Utc>::MAX_UTC, |header| header.to);
        self.damaged_until = self.damaged_until.max(Some(until));
    }
}

impl ChangeQuery {
    fn overlaps_period(&self, from: DateTime<Utc>, to: DateTime<Utc>) -> bool {
        to >= self.since && self.to.is_none_or(|end| from <= end)
    }

    /// Returns the segments that overlap the period, each with the revision up to which its changes
    /// are already covered and must be skipped.
    fn select_segments<'h>(
        &self,
        timelines: &'h [SurveyedTimeline],
    ) -> Vec<(&'h SurveyedSegment, Revision)> {
        let mut selected = Vec::new();
        let mut previous = None;
        for timeline in timelines {
            // If segments or timelines overlap, the later one takes over where the earlier one
            // ends.
            let mut covered_until = timeline.record.base.revision();
            if let Some((record, reached)) = previous
                && shares_revision_history(record, &timeline.record)
            {
                covered_until = covered_until.max(reached);
            }
            for segment in &timeline.segments {
                let Ok(header) = &segment.header else {
                    // Read the segment anyway, so that its error appears in the report.
                    selected.push((segment, covered_until));
                    continue;
                };
                if header.last > covered_until && self.overlaps_period(header.from, header.to) {
                    selected.push((segment, covered_until));
                    covered_until = header.last;
                }
            }
            previous = Some((&timeline.record, covered_until.min(timeline.agreed_until)));
        }
        selected
    }

    /// Returns the matching changes in a segment after revision `after`. Decompresses only the
    /// record blocks that contain matching keys.
    fn read_changes(
        &self,
        timeline: TimelineId,
        segment: &OpenSegment,
        after: Revision,
    ) -> Result<Vec<ScannedChange>, Error> {
        let mut block = Vec::new();
        let mut times = ChangeReceiveTimes::default();
        let mut matching_blocks = None;

        // The key index and the receive times follow the record blocks.
        let mut record_blocks = segment.blocks();
        while let Some(number) = record_blocks.checked_sub(1) {
            segment.unpack(number, &mut block)?;
            if block.first() == Some(&b'R') {
                break;
            }
            record_blocks = number;
            matching_blocks = matching_blocks.or(blocks_with_keys(&block, &*self.selects)?);
            times.append_block(&block)?;
        }

        let mut changes = Vec::new();
        let mut visit_row = |row_key: RowKey, message: &[u8]| {
            if let Some(row) = KeyValue::parse(message)
                && row_key.main > after
                && (self.selects)(row.key)
            {
                let received = times.change_at_revision(row_key.main);
                let (at, is_late) = received.map(|it| (it.at, it.late)).unwrap_or_default();
                if self.overlaps_period(at, at) {
                    let id = ArchivedChange { timeline, revision: row_key.main, at };
                    changes.push(ScannedChange { is_late, ..self.to_change(id, row_key, &row) });
                }
            }
            Ok(())
        };
        for number in 0..record_blocks {
            if matching_blocks.as_ref().is_none_or(|blocks| blocks.contains(&(number as u64))) {
                segment.unpack(number, &mut block)?;
                Decoder::for_single_block().block(&block, &mut visit_row)?;
            }
        }
        Ok(changes)
    }

    fn to_change(&self, id: ArchivedChange, row_key: RowKey, row: &KeyValue<'_>) -> ScannedChange {
        let object = self.encryption.object(row.key, row.value);
        let mut metadata = None;
        // Under a custom etcd prefix, only the value shows that it is an object.
        if !row_key.tombstone && (object.name().is_some() || !object.metadata().uid.is_empty()) {
            metadata = Some(Box::new(object.metadata().clone()));
        }
        ScannedChange {
            id,
            stretch: 0,
            is_late: false,
            key: row.key.to_vec(),
            is_deletion: row_key.tombstone,
            version: row.version,
            lease: row.lease,
            value_size: row.value.len() as u64,
            value: if self.loads_values { row.value.to_vec() } else { Vec::new() },
            metadata,
            claim: object.bound_claim().map(Box::new),
            writer: None,
        }
    }
}

/// Names the writer of each change, by comparing its `managedFields` with the previous version's.
struct WriterTracker {
    /// The time since which every write has been seen.
    since: DateTime<Utc>,
    previous: HashMap<Vec<u8>, Vec<(String, DateTime<Utc>)>>,
}

impl WriterTracker {
    fn new(since: DateTime<Utc>) -> Self {
        Self { since, previous: HashMap::new() }
    }

    /// Returns the managers whose entries are the newest among those that `change` has set.
    /// Times have a resolution of one second, so several may tie. They are then joined by ` or `.
    fn writer_of(&mut self, change: &ScannedChange) -> Option<String> {
        let previous = self.previous.remove(&change.key);
        let metadata = change.metadata.as_ref()?;
        let entries = metadata.managers().to_vec();

        let mut changed = Vec::new();
        for entry in &entries {
            let is_recent = change.is_late || change.id.at - entry.1 < MAX_MANAGED_FIELDS_ENTRY_AGE;
            let has_changed = match &previous {
                Some(previous) => !previous.contains(entry),
                None => change.version == 1 || entry.1 >= self.since,
            };
            if has_changed && is_recent {
                changed.push(entry.clone());
            }
        }
        self.previous.insert(change.key.clone(), entries);

        // Kubernetes does not record who requested a deletion.
        if metadata.is_being_deleted() {
            return None;
        }
        let newest = changed.iter().map(|(_, at)| *at).max()?;
        changed.retain(|(_, at)| *at == newest);
        let mut names: Vec<_> = changed.into_iter().map(|(name, _)| name).collect();
        names.dedup();
        Some(shortened(&names.join(" or ")).into_owned())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::archive::reading::scripted::change;

    #[test]
    fn a_writer_is_named_only_if_its_entry_changed() {
        // The scan starts at second 100. Each write has its second, version, entries and writer.
        type Write = (i64, i64, &'static [(&'static str, i64)], &'static str);
        let cases: [&[Write]; 6] = [
            &[(101, 1, &[("helm", 101)], "helm"), (111, 2, &[("helm", 101)], "")],
            &[(101, 1, &[("helm", 101)], "helm"), (101, 2, &[("helm", 101), ("ed", 101)], "ed")],
            &[(105, 7, &[("helm", 95)], ""), (106, 8, &[("helm", 106)], "helm")],
            &[(105, 7, &[("a", 104), ("b", 104), ("c", 50)], "a or b")],
            &[(200, 7, &[("helm", 101)], "")],
            &[(200, 1, &[("helm", 101)], "")],
        ];
        let time = |second| DateTime::from_timestamp(second, 0).unwrap();
        for writes in cases {
            let mut tracker = WriterTracker::new(time(100));
            for (second, version, entries, expected) in writes {
                let entries =
                    entries.iter().map(|(it, at)| json!({"manager": it, "time": time(*at)}));
                let metadata = json!({"managedFields": entries.collect::<Vec<_>>()});
                let write = change(1, second * 1000, "/registry/secrets/a/b", &metadata);
                let writer = tracker.writer_of(&ScannedChange { version: *version, ..write });
                assert_eq!(writer.unwrap_or_default(), *expected, "{writes:?}");
            }
        }
    }
}
