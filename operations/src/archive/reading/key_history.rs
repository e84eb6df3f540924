//! Lists the archived changes of a key or key prefix, so that an operator can find the exact time
//! and revision of a change, such as the deletion of a namespace.

use std::sync::Arc;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::OpenSegment;
use etcdr_restore_engine::kubernetes::{Metadata, ObjectKey, Selector};
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_restore_engine::segment::{Decoder, blocks_with_keys};
use etcdr_schemas::escape::key_text;
use etcdr_schemas::report::{KeyChange, KeyHistoryReport};
use etcdr_schemas::{ClusterId, Diagnose as _, ExitCode, Revision};
use futures_util::{StreamExt as _, stream};
use tokio::task::spawn_blocking;

use super::finder::Finder;
use super::gaps::Gaps;
use super::survey::{SurveyedSegment, SurveyedTimeline, survey_since};
use crate::Error;
use crate::archive::graph::timelines::shares_revision_history;
use crate::backup_cache::ChangeReceiveTimes;

/// The maximum number of changes in a report. The newest changes are kept.
const MAX_REPORTED_CHANGES: usize = 10_000;

/// The number of segments that are read concurrently.
const SEGMENT_READ_CONCURRENCY: usize = 8;

/// The maximum number of corrupt segments listed in a report.
const MAX_REPORTED_CORRUPT_SEGMENTS: usize = 20;

/// The length at which keys are truncated in a report.
const MAX_REPORTED_KEY_BYTES: usize = 2048;

/// The age at which a `managedFields` entry is attributed to an earlier write rather than to the
/// change itself. A write that only removes fields records no time in `managedFields`.
const MAX_MANAGED_FIELDS_ENTRY_AGE: TimeDelta = TimeDelta::seconds(30);

/// Selects which changes of the matching keys are reported.
#[derive(Clone, Copy)]
pub(super) struct KeyChangeFilter {
    /// Returns `true` if a change belongs in the report.
    pub(super) predicate: fn(&KeyChange) -> bool,
    /// The maximum number of changes. Beyond it, the oldest changes are dropped.
    pub(super) max_changes: usize,
}

/// A query for the changes of selected keys or objects within a period.
#[derive(Debug, Clone)]
pub struct HistoryQuestion {
    /// The keys or objects to report.
    pub selector: Selector,
    /// The start of the period. Changes that were received earlier are excluded.
    pub since: DateTime<Utc>,
    /// The end of the period, or `None` for no limit. Changes that were received later are
    /// excluded.
    pub to: Option<DateTime<Utc>>,
}

impl HistoryQuestion {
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
        cluster_id: ClusterId,
        segment: &OpenSegment,
        after: Revision,
        filter: KeyChangeFilter,
    ) -> Result<Vec<KeyChange>, Error> {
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
            matching_blocks =
                matching_blocks.or(blocks_with_keys(&block, &|key| self.selector.matches(key))?);
            times.append_block(&block)?;
        }

        let block_numbers = (0..record_blocks as u64)
            .filter(|number| matching_blocks.as_ref().is_none_or(|blocks| blocks.contains(number)));
        let mut changes = Vec::new();
        for number in block_numbers {
            segment.unpack(usize::try_from(number).unwrap_or(usize::MAX), &mut block)?;
            let mut visit_row = |row_key: RowKey, message: &[u8]| {
                if let Some(row) = KeyValue::parse(message)
                    && row_key.main > after
                    && self.selector.matches(row.key)
                {
                    let change = key_change_from_record(cluster_id, row_key, &row, &times);
                    if (filter.predicate)(&change) && self.overlaps_period(change.at, change.at) {
                        changes.push(change);
                    }
                }
                Ok(())
            };
            Decoder::for_single_block().block(&block, &mut visit_row)?;

            // Keep one extra change, so that the caller can detect truncation.
            changes.drain(..changes.len().saturating_sub(filter.max_changes + 1));
        }
        Ok(changes)
    }
}

/// Reads the changes of the selected keys from the archive, with only a few segments in memory at a
/// time.
///
/// # Errors
/// Fails if the storage backend is unavailable or no decryption key matches a segment. Corrupt
/// segments are listed in the report instead.
pub async fn key_history(
    finder: &Finder<'_>,
    query: HistoryQuestion,
) -> Result<KeyHistoryReport, Error> {
    let filter = KeyChangeFilter { predicate: |_| true, max_changes: MAX_REPORTED_CHANGES };
    filtered_key_history(finder, query, filter).await
}

/// Like [`key_history()`], but excludes leases and events, which make up most changes in a cluster.
///
/// # Errors
/// See [`key_history()`].
pub async fn key_history_without_noise(
    finder: &Finder<'_>,
    query: HistoryQuestion,
) -> Result<KeyHistoryReport, Error> {
    let predicate = |change: &KeyChange| {
        !ObjectKey::parse(change.key.as_bytes()).is_some_and(|object| {
            let noise = ["events", "leases", "masterleases", "peerserverleases"];
            object.group.is_none() && noise.contains(&object.resource)
        })
    };
    let filter = KeyChangeFilter { predicate, max_changes: MAX_REPORTED_CHANGES };
    filtered_key_history(finder, query, filter).await
}

/// Like [`key_history()`], but reports only the changes that `filter` selects.
pub(super) async fn filtered_key_history(
    finder: &Finder<'_>,
    query: HistoryQuestion,
    filter: KeyChangeFilter,
) -> Result<KeyHistoryReport, Error> {
    let Finder { repository, cluster, identities, .. } = *finder;
    let query = Arc::new(query);
    let timelines = survey_since(repository, cluster, query.since).await?;
    let Gaps { missing, restored } = Gaps::in_changes_since(&timelines, query.since);

    // The report covers only the period that was archived.
    let archive_start = timelines.iter().find_map(|timeline| Some(timeline.parts().first()?.from));
    let since = archive_start.map_or(query.since, |archive_start| archive_start.max(query.since));
    let newest_part = timelines.last().and_then(|last| last.parts().pop());
    let until = newest_part.map(|part| part.until.unwrap_or(part.to).max(part.to));

    let mut reads = stream::iter(query.select_segments(&timelines))
        .map(|(surveyed, after)| {
            let query = Arc::clone(&query);
            let read = async move {
                let (header, segment) =
                    repository.open_segment(&surveyed.listed, identities).await?;
                let cluster_id = header.timeline.cluster_id;
                spawn_blocking(move || query.read_changes(cluster_id, &segment, after, filter))
                    .await?
            };
            async move { (surveyed, read.await) }
        })
        .buffered(SEGMENT_READ_CONCURRENCY);

    let mut changes = Vec::new();
    let mut damaged = Vec::new();
    let mut is_truncated = false;
    while let Some((segment, result)) = reads.next().await {
        match result {
            Err(error) if error.exit_code() == ExitCode::Damaged => {
                let range = segment
                    .header
                    .as_ref()
                    .map(|header| format!(" from @r{} to @r{}", header.first, header.last));
                damaged.push(format!(
                    "cannot read archived changes{}: {error}",
                    range.unwrap_or_default()
                ));
                damaged.truncate(MAX_REPORTED_CORRUPT_SEGMENTS);
            }
            result => changes.extend(result?),
        }
        if changes.len() > filter.max_changes {
            changes.drain(..changes.len() - filter.max_changes);
            is_truncated = true;
        }
    }

    Ok(KeyHistoryReport {
        cluster: cluster.clone(),
        key: query.selector.to_string(),
        to: query.to,
        damaged,
        since,
        until,
        changes,
        cut: is_truncated,
        missing,
        restored,
        newest: timelines.last().map(|timeline| timeline.record.timeline.cluster_id),
    })
}

fn key_change_from_record(
    cluster_id: ClusterId,
    row_key: RowKey,
    row: &KeyValue<'_>,
    times: &ChangeReceiveTimes,
) -> KeyChange {
    let received = times.change_at_revision(row_key.main);
    let (time, late) = received.map(|received| (received.at, received.late)).unwrap_or_default();
    let metadata = Metadata::parse(row.value);

    // Kubernetes does not record who requested a deletion.
    let manager = metadata.last_manager().filter(|_| !metadata.is_being_deleted());

    KeyChange {
        cluster_id,
        revision: row_key.main,
        at: time,
        late,
        key: match row.key.split_at_checked(MAX_REPORTED_KEY_BYTES) {
            Some((start, [_, ..])) => key_text(start) + "…",
            _ => key_text(row.key),
        },
        deleted: row_key.tombstone,
        deleting: metadata.is_being_deleted(),
        manager: manager
            .filter(|(_, written_at)| late || time - *written_at < MAX_MANAGED_FIELDS_ENTRY_AGE)
            .map(|(name, _)| name),
        version: row.version,
        size: row.value.len() as u64,
        lease: (row.lease != 0).then(|| format!("{:x}", row.lease)),
    }
}
