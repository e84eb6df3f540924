//! Collects what a search for a recovery point has seen or skipped, if it may be newer than the
//! result.

use etcdr_repository::{Repository, SnapshotName};
use etcdr_setup::OperationError as _;
use etcdr_setup::backup_cache::{
    BackupCacheLoader, ClusterBackupCache, is_corruption, is_unavailable,
};
use etcdr_setup::support::skipped::SkippedData;

use crate::Error;
use crate::archive::graph::recovery_point::{FoundPoint, PointName, SearchScope};
use crate::archive::graph::seen::{Position, Seen};
use crate::archive::graph::skipped::{
    Choice, FailedSegment, failed_segments, newest_readable_point, skipped_snapshots,
};

/// Returns what a search for `name` has seen in the repository, given its `result`.
pub(super) async fn seen_by_search(
    loader: &mut BackupCacheLoader<'_>,
    (name, scope): (PointName, SearchScope),
    result: &Result<Option<FoundPoint>, Error>,
) -> Result<Seen, Error> {
    let mut seen = Seen::new(name, scope.cluster_id());
    seen.skipped = skipped_by_search(loader, (name, scope), result).await?;
    if !seen.is_choice() {
        return Ok(seen);
    }

    if let Err(error) = result
        && (matches!(error, Error::NotCovered { .. } | Error::Gone { .. })
            || error.repository_error().is_some_and(is_unavailable) && !seen.skipped.is_empty())
    {
        seen.readable = loader.load_until_decided(|it| newest_readable_point(it, scope)).await?;
    }
    let chosen = result.iter().flatten().map(Position::from).next().or(seen.readable);
    Ok(loader.load_until_decided(|cache| seen.clone().with_archive(cache, name, chosen)).await?)
}

/// Returns the unusable objects that may be newer than the `result` of a search for `name`. If the
/// name falls back to a snapshot, the code that resolves it reports the skipped snapshots.
async fn skipped_by_search(
    loader: &mut BackupCacheLoader<'_>,
    (name, scope): (PointName, SearchScope),
    result: &Result<Option<FoundPoint>, Error>,
) -> Result<Vec<SkippedData>, Error> {
    // A search that succeeds has read all that it needs of its own timeline.
    let own = result.iter().flatten().map(|point| point.timeline).next();
    let timelines = loader.cache.timeline_ids().unwrap_or_default().iter();
    let timelines = timelines.filter(|id| scope.includes(**id) && Some(**id) != own);
    let failed: Vec<_> = timelines.flat_map(|id| failed_segments(&loader.cache, *id)).collect();

    let mut skipped = Vec::new();
    let choice = match result {
        Ok(Some(_)) if name != PointName::Now => return Ok(skipped),
        Ok(Some(point)) => {
            let choice = Choice { name, base: Some(point.base), revision: point.revision };
            skipped = loader.load_until_decided(|it| skipped_snapshots(it, &choice)).await?;
            choice
        }
        _ if failed.is_empty() => return Ok(skipped),
        Ok(None) => {
            let suffix = scope.cluster_id().map(|id| format!("@{id}")).unwrap_or_default();
            let fallback: SnapshotName = format!("{name}{suffix}").parse()?;
            let resolve = |it: &ClusterBackupCache| it.resolve_snapshot_name(&fallback).cloned();
            // Without a usable snapshot, every segment may be newer.
            Choice::of_snapshot(name, loader.load_until_decided(resolve).await?.ok())
        }
        Err(Error::NotCovered { before: Some(before), .. }) => {
            Choice { name, base: None, revision: *before }
        }
        Err(_) => {
            let readable = loader.load_until_decided(|it| newest_readable_point(it, scope)).await?;
            readable.map_or(Choice::of_snapshot(name, None), |it| Choice {
                name: PointName::Now,
                base: Some(it.base),
                revision: it.revision,
            })
        }
    };

    for segment in failed {
        skipped.extend(describe_if_newer(loader.source.repository, segment, &choice).await);
    }
    Ok(skipped)
}

/// Describes a failed segment, unless it cannot have changes that `choice` lacks.
async fn describe_if_newer(
    repository: &Repository,
    failed: FailedSegment,
    choice: &Choice,
) -> Option<SkippedData> {
    let FailedSegment { segment, error, mut last, timeline_end } = failed;
    let mut until = segment.modified;
    let mut skipped = SkippedData::from_error(segment.key(), &*error);

    // An untrusted header decides only whether to warn. Whoever can forge it can also delete it.
    if is_corruption(&error) && repository.checks_signatures() {
        skipped = match repository.unverified_segment_header(&segment).await {
            Ok(header) => {
                (last, until) = (Some(header.last), header.to);
                SkippedData::untrusted(segment.key())
            }
            Err(error) => SkippedData::from_error(segment.key(), &error),
        };
    }
    // The later segments cannot be replayed without this one.
    let reaches = last.map(|last| last.max(timeline_end));
    choice.may_lack_changes(last, until).then(|| skipped.reaching(reaches))
}
