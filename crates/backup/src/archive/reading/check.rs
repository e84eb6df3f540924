//! Verifies the change archive, for `etcdr verify --stream` and for audits.
//!
//! The levels are the same as for snapshots. `manifest` reads the segment headers, `object`
//! compares the stored bytes with the headers, and `content` decrypts the records and verifies
//! their checksums. `semantic` replays each timeline up to its newest recorded HashKV and compares
//! that hash.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use chrono::TimeDelta;
use etcdr_repository::{Error as RepositoryError, ListedSegment};
use etcdr_schemas::report::{Finding, FindingKind, Level, Severity, StreamVerifyReport};
use etcdr_schemas::stream::{SegmentKind, StoredPosition, TimelineId};
use etcdr_schemas::units::format_point_time;
use etcdr_schemas::{
    Diagnose as _, ExitCode, MemberId, Progress, Revision, SnapshotId, Subcommand,
};
use etcdr_setup::Error as SetupError;
use etcdr_setup::trust::memory::changes::MissingChanges;

use super::finder::Finder;
use super::survey::{SurveyedSegment, SurveyedTimeline, timelines_of};
use crate::Error;
use crate::archive::graph::base_snapshots::Candidates;
use crate::archive::graph::recovery_point::PointName;
use crate::archive::graph::timeline_records::describe_unverified_record;

mod bodies;
mod headers;

pub use bodies::{SegmentOutcome, take_batch, verify_batch};
pub use headers::ArchiveHeaders;

const NEW_SNAPSHOT_ADVICE: &str = "Take a snapshot now with `etcdr snapshot save`. Recovery \
    points between the affected revision and the next snapshot cannot be restored. Snapshots are \
    not affected.";
const REPAIR_ADVICE: &str = "Take a snapshot now with `etcdr snapshot save`. Recovery points \
    between the affected revision and the next snapshot cannot be restored. Snapshots are not \
    affected. If another repository has these changes, delete any corrupt segment from this \
    repository, then copy the changes back with `etcdr copy --all`. Pass the other repository as \
    --repository and this one as --to. If the bucket has versioning, see \
    docs/how-to/recover-old-versions.md.";

/// A segment is corrupt.
pub const DAMAGED: FindingKind = FindingKind {
    code: "stream.damaged",
    severity: Severity::Damage,
    advice: REPAIR_ADVICE,
    commands: &[(Subcommand::SnapshotSave, &[]), (Subcommand::Copy, &["--all"])],
};
/// A timeline record is missing or corrupt.
pub(crate) const LOST_RECORD: FindingKind = FindingKind {
    code: "stream.record",
    severity: Severity::Warning,
    advice: "Find out who changed or deleted the timeline record. An agent that is writing this \
             timeline will rewrite the record within an hour. If the bucket has versioning, see \
             docs/how-to/recover-old-versions.md.",
    commands: &[],
};
/// A range of revisions is missing from a timeline.
pub(crate) const HOLE: FindingKind = FindingKind {
    code: "stream.hole",
    severity: Severity::Damage,
    advice: REPAIR_ADVICE,
    commands: &[(Subcommand::SnapshotSave, &[]), (Subcommand::Copy, &["--all"])],
};
/// Replaying the archive does not produce the HashKV that a member reported, or a segment continues
/// other records than its timeline has.
pub(crate) const DIFFERS: FindingKind = FindingKind {
    code: "stream.differs",
    severity: Severity::Damage,
    advice: NEW_SNAPSHOT_ADVICE,
    commands: &[(Subcommand::SnapshotSave, &[])],
};
/// The members reported different hashes for the same revision.
pub(crate) const DISSENT: FindingKind = FindingKind {
    code: "stream.dissent",
    severity: Severity::Warning,
    advice: "Run `etcdr snapshot save --agreement full` to compare all members, then replace the \
         inconsistent member.",
    commands: &[(Subcommand::SnapshotSave, &["--agreement", "full"])],
};
/// Changes that this host has seen in the repository no longer exist.
pub(crate) const MISSING: FindingKind = FindingKind {
    code: "stream.missing",
    severity: Severity::Damage,
    advice: "Check who has delete permission on the repository. Recovery points that depend on \
        these changes cannot be restored. Snapshots are not affected. If the bucket has \
        versioning, see docs/how-to/recover-old-versions.md.",
    commands: &[],
};
/// Archived changes have no base snapshot to be replayed on.
pub(crate) const UNANCHORED: FindingKind = FindingKind {
    code: "stream.unanchored",
    severity: Severity::Warning,
    advice: "Find out who deleted the base snapshot. These recovery points cannot be restored \
             without it. Take a new snapshot so that later recovery points can be restored. If \
             the bucket has versioning, see docs/how-to/recover-old-versions.md.",
    commands: &[],
};
/// Archiving has stopped, although newer snapshots exist.
pub(crate) const ENDED: FindingKind = FindingKind {
    code: "stream.ended",
    severity: Severity::Notice,
    advice: "If continuous backup should be running (`stream.enabled`), run `etcdr status` to see \
        why no agent is archiving changes.",
    commands: &[(Subcommand::Status, &[])],
};

/// Part of the archive cannot be read at present, so nothing is known about its contents.
pub const UNCHECKED: FindingKind = FindingKind {
    code: "stream.unchecked",
    severity: Severity::Warning,
    advice: "Fix the reported problem, for example by retrieving the objects from cold storage, \
             and run the check again. Snapshots, and recovery points that do not need these \
             objects, are not affected.",
    commands: &[],
};

/// A timeline record has no valid signature, and the segments have no copy of it.
const UNVERIFIED_RECORD: FindingKind = FindingKind {
    code: "stream.record_unverified",
    severity: Severity::Notice,
    advice: "No action is needed if an older version started this timeline. Otherwise, find out \
             who changed the timeline record.",
    commands: &[],
};

/// The kinds of defects that this module reports whether or not a public key is configured.
pub const KINDS: [FindingKind; 8] =
    [DAMAGED, LOST_RECORD, HOLE, DIFFERS, DISSENT, MISSING, UNANCHORED, ENDED];

/// Archiving is reported as stopped if a snapshot is this much newer than the last archived change.
const MAX_ARCHIVE_LAG: TimeDelta = TimeDelta::minutes(10);

/// Verifies all archived changes of a cluster at the given level.
///
/// # Errors
/// Fails if a check cannot run, for example because the storage backend is unavailable or no
/// decryption key matches a segment.
pub async fn check(
    finder: &Finder<'_>,
    level: Level,
    progress: &Arc<dyn Progress>,
) -> Result<StreamVerifyReport, Error> {
    let Finder { repository, cluster, now, .. } = *finder;
    let headers = ArchiveHeaders::read(repository, cluster).await?;
    let timelines = &headers.timelines;
    let snapshots = repository.list(cluster).await?.ids;
    let mut report = StreamVerifyReport {
        cluster: cluster.clone(),
        at: now,
        level,
        ok: true,
        parts: timelines.iter().flat_map(SurveyedTimeline::parts).collect(),
        segments: 0,
        bytes: 0,
        rows: 0,
        proven: Vec::new(),
        findings: headers.findings(&snapshots),
    };
    for id in &headers.unverified {
        report.findings.push(UNVERIFIED_RECORD.at(id.to_string(), describe_unverified_record(*id)));
    }
    if let Some(memory) = &finder.local_state {
        let missing_changes = memory.missing_changes(repository, cluster, now).await?;
        let findings = missing_change_findings(&missing_changes, &report.findings);
        report.findings.extend(findings);
    }

    verify_segments(finder, &headers, progress, &mut report).await?;
    if level == Level::Semantic {
        for timeline in timelines {
            verify_timeline_hash_kv(finder, timeline, progress, &mut report).await?;
        }
    }
    report.ok = report.findings.iter().all(|finding| finding.severity < Severity::Damage);
    Ok(report)
}

/// Returns a finding for each range of deleted changes, unless `findings` already reports a gap in
/// its timeline.
#[must_use]
pub fn missing_change_findings(
    missing_changes: &[MissingChanges],
    findings: &[Finding],
) -> Vec<Finding> {
    let is_reported = |timeline: &str| {
        findings.iter().any(|finding| finding.code == HOLE.code && finding.place == timeline)
    };
    let candidates = missing_changes
        .iter()
        .map(|changes| MISSING.at(changes.timeline.to_string(), changes.to_string()));
    candidates.filter(|finding| !is_reported(&finding.place)).collect()
}

/// Returns the problems that can be detected from the segment headers and the list of snapshots
/// alone.
#[must_use]
pub fn check_headers(timelines: &[SurveyedTimeline], snapshots: &[SnapshotId]) -> Vec<Finding> {
    header_findings(timelines, snapshots, &BTreeMap::new())
}

/// Like [`check_headers`], but reports nothing that the `unavailable` segments may explain.
fn header_findings(
    timelines: &[SurveyedTimeline],
    snapshots: &[SnapshotId],
    unavailable: &BTreeMap<TimelineId, Vec<ListedSegment>>,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (surveyed, timeline) in timelines.iter().zip(timelines_of(timelines)) {
        let name = surveyed.record.timeline.to_string();
        let unavailable = unavailable.get(&surveyed.record.timeline).map_or(&[][..], Vec::as_slice);
        let may_exist = |revisions| may_contain(unavailable, surveyed, &revisions);
        findings.extend(segment_findings(surveyed));

        if let Some(problem) = &surveyed.lost {
            let message = format!("the timeline record needs to be rewritten: {problem}");
            findings.push(LOST_RECORD.at(name.as_str(), message));
        }
        findings.extend(hash_mismatch_finding(surveyed));

        let parts = surveyed.recorded_parts();
        let base_revision = (!parts.is_empty()).then(|| surveyed.record.base.revision());
        let ends = base_revision.into_iter().chain(parts.iter().map(|part| part.last));
        for (before, after) in ends.zip(&parts) {
            let from = before.0 + 1;
            let to = after.first.0 - 1;
            if from > to || surveyed.pruned_until.is_some_and(|until| to <= until.0) {
                continue;
            }
            let message = format!("revisions {from} to {to} are missing from the change archive");
            findings.extend((!may_exist(from..=to)).then(|| HOLE.at(name.as_str(), message)));
        }

        let bases = Candidates::new(&timeline, snapshots, Revision(i64::MAX)).in_window;
        // A timeline whose changes have all expired needs no base snapshot.
        for part in parts.iter().filter(|part| part.segments > 0) {
            let mut revisions = bases.iter().map(|id| id.revision().0);
            let base = revisions.find(|it| (part.first.0 - 1..=part.last.0).contains(it));
            // A prune has started to delete this range.
            if surveyed.pruned_until.is_some_and(|until| part.last <= until) {
                continue;
            }
            // A segment may start before its base snapshot, because older data is deleted.
            let first = part.first;
            let last = base.map_or(part.last.0, |base| base - 1);
            if base.is_none_or(|base| base > surveyed.end_of_segment(first).0)
                && !may_exist(first.0 - 1..=first.0 - 1)
            {
                let message = format!("revisions {first} to {last} have no base snapshot");
                findings.push(UNANCHORED.at(name.as_str(), message));
            }
        }

        if let (None, Some(newest), Some(part)) =
            (timeline.next_base_snapshot, bases.last(), parts.last())
            && newest.revision() > part.last
            && newest.time() > part.to + MAX_ARCHIVE_LAG
            && !may_exist(part.last.0.saturating_add(1)..=i64::MAX)
        {
            let last = part.last;
            let to = format_point_time(part.to) + " UTC";
            let message = format!("no changes have been archived since {to} (revision {last})");
            findings.push(ENDED.at(name.as_str(), message));
        }
    }
    findings
}

/// Returns `true` if the `unavailable` segments of a timeline may contain any of these revisions.
/// A segment ends before the next one of its kind starts, unless two agents wrote them.
fn may_contain(
    unavailable: &[ListedSegment],
    timeline: &SurveyedTimeline,
    revisions: &RangeInclusive<i64>,
) -> bool {
    let is_last_of_kind = |kind: SegmentKind| {
        let has_started = |it: &&ListedSegment| it.kind == kind && it.first.0 <= *revisions.end();
        let Some(last) = unavailable.iter().rfind(has_started) else { return false };
        let mut others = timeline.segments.iter().map(|it| &it.listed).filter(has_started);
        last.first.0 >= *revisions.start() || others.all(|other| other.first < last.first)
    };
    [SegmentKind::Pack, SegmentKind::Live].into_iter().any(is_last_of_kind)
}

/// Returns a finding for each segment whose header is damaged or does not fit the other segments.
fn segment_findings(timeline: &SurveyedTimeline) -> impl Iterator<Item = Finding> {
    let spliced = find_splices(timeline).into_iter().map(|segment| {
        let message = "the segment belongs to another history than the segments that it joins";
        DIFFERS.at(segment.key(), message)
    });
    timeline.segments.iter().filter_map(damaged_header_finding).chain(spliced)
}

fn damaged_header_finding(SurveyedSegment { listed, header }: &SurveyedSegment) -> Option<Finding> {
    header.as_ref().err().map(|problem| DAMAGED.at(listed.key(), problem.as_str()))
}

/// Returns the segments that have another position than an earlier segment has at the same
/// revision. Replaying both would produce a state that never existed.
pub fn find_splices(timeline: &SurveyedTimeline) -> Vec<&ListedSegment> {
    let mut known = BTreeMap::new();
    let mut spliced = Vec::new();
    for SurveyedSegment { listed, header } in &timeline.segments {
        let Ok(header) = header else { continue };
        let positions = header.start_position().into_iter().chain(header.end_position());
        let mut differs = false;
        for position in positions.filter(|it| it.revision <= timeline.agreed_until) {
            let earlier: &mut Vec<StoredPosition> = known.entry(position.revision).or_default();
            let matches = earlier.iter().filter_map(|other| other.matches(&position)).max();
            differs |= matches == Some(false);
            // Both sides are kept, so that the segments that continue either one are not reported.
            earlier.extend((matches != Some(true)).then_some(position));
        }
        spliced.extend(differs.then_some(listed));
    }
    spliced
}

/// Returns a finding for the most recent hash mismatch between members, if there was one.
fn hash_mismatch_finding(timeline: &SurveyedTimeline) -> Option<Finding> {
    let hashes = timeline.intact_headers().filter_map(|header| header.hash_kv.as_ref());
    let last = hashes.filter(|hash| !hash.dissented.is_empty()).max_by_key(|hash| hash.revision)?;

    let join_ids = |ids: &mut dyn Iterator<Item = MemberId>| {
        ids.map(|id| id.to_string()).collect::<Vec<_>>().join(", ")
    };
    let mismatched = join_ids(&mut last.dissented.iter().map(|dissenter| dissenter.member_id));
    let agreed = join_ids(&mut last.agreed.iter().copied());
    let revision = last.revision;
    let message = format!(
        "hash mismatch at revision {revision}: the data on {mismatched} differed from the data on \
         {agreed}"
    );
    Some(DISSENT.at(timeline.record.timeline.to_string(), message))
}

/// Verifies the segments that have an intact header, and adds the outcomes to `report`.
async fn verify_segments(
    finder: &Finder<'_>,
    headers: &ArchiveHeaders,
    progress: &Arc<dyn Progress>,
    report: &mut StreamVerifyReport,
) -> Result<(), Error> {
    let segments = headers.segments().map(|(_, segment)| segment);
    let (segments, rows): (Vec<_>, Vec<_>) =
        segments.filter_map(|it| Some((&it.listed, it.header.as_ref().ok()?.rows))).unzip();
    let bytes = segments.iter().map(|segment| segment.size).fold(0, u64::saturating_add);
    progress.begin("checking", (report.level > Level::Manifest).then_some(bytes));

    let mut rest = segments.as_slice();
    let mut rows = rows.into_iter();
    while !rest.is_empty() {
        let batch = take_batch(finder.repository, rest.iter().copied(), u64::MAX);
        rest = rest.get(batch.len()..).unwrap_or_default();
        let outcomes = verify_batch(finder, &batch, report.level).await;
        for ((segment, outcome), rows) in batch.iter().zip(outcomes).zip(&mut rows) {
            if let SegmentOutcome::Failed(finding) = outcome? {
                report.findings.push(finding);
            }
            report.segments += 1;
            report.bytes = report.bytes.saturating_add(segment.size);
            report.rows = report.rows.saturating_add(rows);
            progress.advance(segment.size);
        }
    }
    progress.end();
    Ok(())
}

/// Replays a timeline up to its newest revision with a recorded HashKV, and adds the outcome to
/// `report`.
async fn verify_timeline_hash_kv(
    finder: &Finder<'_>,
    timeline: &SurveyedTimeline,
    progress: &Arc<dyn Progress>,
    report: &mut StreamVerifyReport,
) -> Result<(), Error> {
    let Some(revision) = timeline.last_hashed_revision() else { return Ok(()) };
    let id = timeline.record.timeline;
    let place = id.to_string();
    let verification = async {
        let point = finder.find_in_timeline(id, PointName::Revision(revision)).await?;
        finder.verify_hash(&point, Arc::clone(progress)).await
    };
    match verification.await {
        Ok(_) => report.proven.push(revision),
        // The corruption was already reported, or the revision is unreachable.
        Err(
            Error::NotCovered { .. }
            | Error::Setup(SetupError::Repository(RepositoryError::Damaged { .. })),
        ) => {}
        Err(error) if error.diagnosis().code == ExitCode::Damaged => {
            report.findings.push(DIFFERS.at(place, error.to_string()));
        }
        // The segments that cannot be read were already reported too.
        Err(_)
            if report.findings.iter().any(|it| it.code == UNCHECKED.code && it.place == place) => {}
        Err(error) => return Err(error),
    }
    Ok(())
}
