//! Resolves timeline records, which describe where each timeline starts.
//!
//! A missing or corrupt record is reconstructed from the segments and snapshots, so that the loss
//! of one small object does not make the whole timeline unusable.

use std::cmp::Reverse;
use std::sync::Arc;

use chrono::TimeDelta;
use etcdr_repository::{Error as RepositoryError, StoreFault};
use etcdr_schemas::stream::{
    STREAM_FORMAT, SegmentHeader, TimelineBeginning, TimelineId, TimelineRecord,
};
use etcdr_schemas::{Revision, SnapshotId};
use etcdr_setup::backup_cache::{ClusterBackupCache, UncachedObjects};

pub(crate) use etcdr_setup::backup_cache::is_corrupt_or_unsigned;
pub use etcdr_setup::backup_cache::is_corruption;

/// The tolerated difference between the clocks of two hosts.
const MAX_CLOCK_SKEW: TimeDelta = TimeDelta::minutes(10);
/// The maximum number of segments that are tried when searching for the first intact one.
const MAX_SEGMENT_READS: usize = 16;
/// The maximum number of manifests that are read to find the base snapshot of a timeline.
const MAX_MANIFEST_READS: usize = 16;

/// A timeline record that was either read from the repository or reconstructed.
#[derive(Debug, Clone)]
pub struct ResolvedTimelineRecord {
    /// The stored record, or its reconstruction if the stored record is unusable.
    pub record: TimelineRecord,
    /// The reason why the stored record is unusable, or `None` if it is valid.
    pub(crate) stored_record_problem: Option<String>,
    /// Whether the record was accepted without a required signature, and without a signed segment
    /// header to compare it with.
    pub(crate) is_unverified: bool,
}

/// Returns the record of a timeline, reconstructing it if necessary.
///
/// Returns `None` if the record is missing, corrupt or lacks a required signature, and there is no
/// intact segment to reconstruct it from.
pub(crate) fn read_or_rebuild_record(
    cache: &ClusterBackupCache,
    timeline: TimelineId,
) -> Result<Option<ResolvedTimelineRecord>, UncachedObjects> {
    let resolved = |record, stored_record_problem, is_unverified| {
        Ok(Some(ResolvedTimelineRecord { record, stored_record_problem, is_unverified }))
    };
    let (mut unsigned, problem) = match cache.timeline_record(timeline)? {
        Ok((record, true)) => return resolved(record.clone(), None, false),
        Ok((record, false)) => {
            let problem = "the record is unsigned and does not match the archived changes";
            (Some(record), problem.to_owned())
        }
        Err(error) if error.store_fault() == Some(StoreFault::Missing) => {
            (None, "the record is missing".to_owned())
        }
        Err(error) => (None, error.to_string()),
    };

    let mut segments = cache.first_segments(timeline)?;
    segments.truncate(MAX_SEGMENT_READS);
    // The oldest segments may be in cold storage, or signed with a former key, like the record.
    segments.extend(cache.last_segments(timeline)?.into_iter().rev().take(MAX_SEGMENT_READS));

    for segment in &segments {
        let Ok(header) = cache.segment_header(segment)? else { continue };
        // Anyone with write access can create an unsigned record, so it must match the signed
        // segment header. Headers written by some versions do not include the timeline's beginning.
        let matches_header = |record: &TimelineRecord| {
            let is_same_beginning = |beginning: &TimelineBeginning| {
                (&beginning.base, &beginning.after) == (&record.base, &record.after)
            };
            header.begun.as_ref().is_none_or(is_same_beginning)
                && header.secret.map(|it| it.id) == record.secret.map(|it| it.id)
        };
        if let Some(record) = unsigned.take_if(|record| matches_header(record)) {
            return resolved(record.clone(), None, header.begun.is_none());
        }

        let beginning = match header.begun.clone() {
            Some(beginning) => beginning,
            None => TimelineBeginning {
                base: infer_base_snapshot(cache, timeline, header)?,
                after: None,
            },
        };
        let record = TimelineRecord {
            format: STREAM_FORMAT,
            cluster: cache.name.clone(),
            timeline,
            begun_at: header.from,
            base: beginning.base,
            after: beginning.after,
            by: header.writer.agent.clone(),
            secret: header.secret,
        };
        return resolved(record, Some(problem), false);
    }
    Ok(None)
}

/// Returns the timelines that [`read_or_rebuild_record`] omits only because their objects are
/// unavailable, with the reasons. Such a timeline must not be taken for one that does not exist.
pub(crate) fn unreadable_timelines(
    cache: &ClusterBackupCache,
) -> Result<Vec<(TimelineId, Arc<RepositoryError>)>, UncachedObjects> {
    let unreadable = cache.unavailable_records().map(|(id, error)| {
        Ok(read_or_rebuild_record(cache, id)?.is_none().then(|| (id, Arc::clone(error))))
    });
    Ok(UncachedObjects::collect_all(unreadable)?.into_iter().flatten().collect())
}

/// Describes a timeline record that is [`ResolvedTimelineRecord::is_unverified`].
pub(in crate::archive) fn describe_unverified_record(timeline: TimelineId) -> String {
    format!(
        "the record of timeline {timeline} has no valid signature, and its segments are too old to \
         confirm it"
    )
}

/// Infers the base snapshot of a timeline from the header of its first segment, because earlier
/// versions store the base only in the timeline record. The first change directly follows the base
/// snapshot, unless it has expired.
fn infer_base_snapshot(
    cache: &ClusterBackupCache,
    timeline: TimelineId,
    header: &SegmentHeader,
) -> Result<SnapshotId, UncachedObjects> {
    let preceding_revision = Revision(header.first.0 - 1);
    let mut candidates = cache.snapshots()?.ids.clone();
    candidates.retain(|id| {
        id.revision() <= preceding_revision && id.time() <= header.from + MAX_CLOCK_SKEW
    });
    candidates.sort_by_key(|id| Reverse((id.revision() == preceding_revision, id.time())));

    for id in candidates.into_iter().take(MAX_MANIFEST_READS) {
        if cache.state(&id)?.is_some_and(|it| it.cluster_id == Some(timeline.cluster_id)) {
            return Ok(id);
        }
    }
    Ok(SnapshotId::new(header.from, preceding_revision, 0))
}
