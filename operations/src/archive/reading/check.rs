//! Verifies the change archive.
//!
//! The levels are the same as for snapshots. `manifest` reads the segment headers, `object`
//! compares the stored bytes with the headers, and `content` decrypts the records and verifies
//! their checksums. `semantic` replays each timeline up to its newest recorded HashKV and compares
//! that hash.

use std::sync::Arc;

use chrono::TimeDelta;
use etcdr_repository::{Error as RepositoryError, StoreFault};
use etcdr_restore_engine::segment::Decoder;
use etcdr_schemas::report::{Finding, FindingKind, Level, Severity, StreamVerifyReport};
use etcdr_schemas::stream::{SegmentHead, StreamHash};
use etcdr_schemas::{Diagnose as _, ExitCode, MemberId, Progress, SnapshotId, Subcommand};

use super::finder::Finder;
use super::survey::{SurveyedHistory, SurveyedSegment, survey};
use crate::Error;
use crate::archive::graph::recovery_point::MomentName;
use crate::archive::graph::timeline_records::{
    describe_unverified_record, is_corruption, read_timeline_record,
};
use crate::archive::graph::timelines::Timeline;
use crate::setup::trust::memory::changes::MissingChanges;

#[doc(hidden)]
#[expect(deprecated, reason = "re-exports previous names")]
pub use crate::deprecated::{missing, surface};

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
pub const LOST_RECORD: FindingKind = FindingKind {
    code: "stream.record",
    severity: Severity::Warning,
    advice: "Find out who changed or deleted the timeline record. An agent that is writing this \
             timeline will rewrite the record within an hour. If the bucket has versioning, see \
             docs/how-to/recover-old-versions.md.",
    commands: &[],
};
/// A range of revisions is missing from a timeline.
pub const HOLE: FindingKind = FindingKind {
    code: "stream.hole",
    severity: Severity::Damage,
    advice: REPAIR_ADVICE,
    commands: &[(Subcommand::SnapshotSave, &[]), (Subcommand::Copy, &["--all"])],
};
/// Replaying the archive does not produce the HashKV that a member reported.
pub const DIFFERS: FindingKind = FindingKind {
    code: "stream.differs",
    severity: Severity::Damage,
    advice: NEW_SNAPSHOT_ADVICE,
    commands: &[(Subcommand::SnapshotSave, &[])],
};
/// The members reported different hashes for the same revision.
pub const DISSENT: FindingKind = FindingKind {
    code: "stream.dissent",
    severity: Severity::Warning,
    advice: "Run `etcdr snapshot save --agreement full` to compare all members, then replace the \
         inconsistent member.",
    commands: &[(Subcommand::SnapshotSave, &["--agreement", "full"])],
};
/// Changes that this host has seen in the repository no longer exist.
pub const MISSING: FindingKind = FindingKind {
    code: "stream.missing",
    severity: Severity::Damage,
    advice: "Check who has delete permission on the repository. Recovery points that depend on \
        these changes cannot be restored. Snapshots are not affected. If the bucket has \
        versioning, see docs/how-to/recover-old-versions.md.",
    commands: &[],
};
/// Archived changes have no base snapshot to be replayed on.
pub const UNANCHORED: FindingKind = FindingKind {
    code: "stream.unanchored",
    severity: Severity::Warning,
    advice: "Find out who deleted the base snapshot. These recovery points cannot be restored \
             without it. Take a new snapshot so that later recovery points can be restored. If \
             the bucket has versioning, see docs/how-to/recover-old-versions.md.",
    commands: &[],
};
/// Archiving has stopped, although newer snapshots exist.
pub const ENDED: FindingKind = FindingKind {
    code: "stream.ended",
    severity: Severity::Notice,
    advice: "If continuous backup should be running (`stream.enabled`), run `etcdr status` to see \
        why no agent is archiving changes.",
    commands: &[(Subcommand::Status, &[])],
};

/// A timeline record has no valid signature, and the segments have no copy of it.
const UNVERIFIED_RECORD: FindingKind = FindingKind {
    code: "stream.record_unverified",
    severity: Severity::Notice,
    advice: "No action is needed if an older version started this timeline. Otherwise, find out \
             who changed the timeline record.",
    commands: &[],
};

/// The kinds of findings that this module reports whether or not a public key is configured.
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
    let histories = survey(repository, cluster).await?;
    let snapshots = repository.list(cluster).await?.ids;
    let mut report = StreamVerifyReport {
        cluster: cluster.clone(),
        at: now,
        level,
        ok: true,
        parts: histories.iter().flat_map(SurveyedHistory::parts).collect(),
        segments: 0,
        bytes: 0,
        rows: 0,
        proven: Vec::new(),
        findings: check_headers(&histories, &snapshots),
    };
    for history in histories.iter().map(|history| history.record.history) {
        let resolved = read_timeline_record(repository, cluster, history).await?;
        if resolved.is_some_and(|resolved| resolved.is_unverified) {
            let message = describe_unverified_record(history);
            report.findings.push(UNVERIFIED_RECORD.at(history.to_string(), message));
        }
    }
    if let Some(memory) = &finder.local_state {
        let missing_changes = memory.missing_changes(repository, cluster, now).await?;
        let findings = missing_change_findings(&missing_changes, &report.findings);
        report.findings.extend(findings);
    }

    let segments = histories.iter().flat_map(|history| &history.segments);
    let bytes = segments.clone().map(|segment| segment.listed.size).fold(0, u64::saturating_add);
    progress.begin("checking", (level > Level::Manifest).then_some(bytes));
    for segment in segments {
        let Ok(head) = &segment.head else { continue };
        report.segments += 1;
        report.bytes = report.bytes.saturating_add(segment.listed.size);
        report.rows = report.rows.saturating_add(head.rows);
        report.findings.extend(check_segment(finder, segment, head, level).await?);
        progress.advance(segment.listed.size);
    }
    progress.end();

    if level == Level::Semantic {
        for history in &histories {
            verify_timeline_hash_kv(finder, history, progress, &mut report).await?;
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
    let is_reported = |history: &str| {
        findings.iter().any(|finding| finding.code == HOLE.code && finding.place == history)
    };
    let candidates = missing_changes
        .iter()
        .map(|changes| MISSING.at(changes.history.to_string(), changes.to_string()));
    candidates.filter(|finding| !is_reported(&finding.place)).collect()
}

/// Returns the problems that can be detected from the segment headers and the list of snapshots
/// alone.
#[must_use]
pub fn check_headers(histories: &[SurveyedHistory], snapshots: &[SnapshotId]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let records: Vec<_> = histories.iter().map(|history| &history.record).collect();
    for (history, timeline) in histories.iter().zip(Timeline::from_records(&records)) {
        let name = history.record.history.to_string();
        for SurveyedSegment { listed, head } in &history.segments {
            if let Err(problem) = head {
                findings.push(DAMAGED.at(listed.key(), problem.as_str()));
            }
        }

        if let Some(problem) = &history.lost {
            let message = format!("the timeline record needs to be rewritten: {problem}");
            findings.push(LOST_RECORD.at(name.as_str(), message));
        }
        findings.extend(hash_mismatch_finding(history));

        let parts = history.parts();
        let base_revision = Some(history.record.base.revision()).filter(|_| !parts.is_empty());
        let ends = base_revision.into_iter().chain(parts.iter().map(|part| part.last));
        for (before, after) in ends.zip(&parts) {
            let from = before.0 + 1;
            let to = after.first.0 - 1;
            if from > to || history.pruned_until.is_some_and(|until| to <= until.0) {
                continue;
            }
            let message = format!("revisions {from} to {to} are missing from the change archive");
            findings.push(HOLE.at(name.as_str(), message));
        }

        let window = timeline.time_window();
        let is_in_timeline = |id: &&SnapshotId| window.contains(id);
        // A timeline whose changes have all expired needs no base snapshot.
        for part in parts.iter().filter(|part| part.segments > 0) {
            let base_revisions = snapshots.iter().filter(is_in_timeline).map(|id| id.revision().0);
            let base = base_revisions
                .filter(|revision| (part.first.0 - 1..=part.last.0).contains(revision))
                .min();
            // A prune has started to delete this range.
            if history.pruned_until.is_some_and(|until| part.last <= until) {
                continue;
            }
            // A segment may start before its base snapshot, because older data is deleted.
            let first = part.first;
            let last = base.map_or(part.last.0, |base| base - 1);
            if base.is_none_or(|base| base > history.end_of_segment(first).0) {
                let message = format!("revisions {first} to {last} have no base snapshot");
                findings.push(UNANCHORED.at(name.as_str(), message));
            }
        }

        let newest = snapshots.iter().filter(is_in_timeline).max_by_key(|id| id.revision());
        if let (None, Some(newest), Some(part)) =
            (timeline.next_base_snapshot, newest, parts.last())
            && newest.revision() > part.last
            && newest.time() > part.to + MAX_ARCHIVE_LAG
        {
            let last = part.last;
            let to = part.to.format("%Y-%m-%d %H:%M:%S UTC");
            let message = format!("no changes have been archived since {to} (revision {last})");
            findings.push(ENDED.at(name.as_str(), message));
        }
    }
    findings
}

/// Returns a finding for the most recent hash mismatch between members, if there was one.
fn hash_mismatch_finding(history: &SurveyedHistory) -> Option<Finding> {
    let heads = history.segments.iter().filter_map(|segment| segment.head.as_ref().ok());
    let hashes = heads.filter_map(|head| head.hash_kv.as_ref());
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
    Some(DISSENT.at(history.record.history.to_string(), message))
}

/// Verifies the body of a segment, and returns a finding if it is corrupt.
async fn check_segment(
    finder: &Finder<'_>,
    segment: &SurveyedSegment,
    head: &SegmentHead,
    level: Level,
) -> Result<Option<Finding>, Error> {
    let corrupt = |problem: String| Some(DAMAGED.at(segment.listed.key(), problem));
    let read = match level {
        Level::Manifest => return Ok(None),
        Level::Object => {
            finder.repository.check_segment(&segment.listed).await.map(|()| Vec::new())
        }
        _ => {
            let read = finder.repository.read_segment(&segment.listed, finder.identities).await;
            read.map(|(_, blocks)| blocks)
        }
    };
    let blocks = match read {
        Err(error) if is_corruption(&error) => {
            return Ok(corrupt(error.to_string()));
        }
        // An agent has merged the segment since it was listed.
        Err(error) if error.store_fault() == Some(StoreFault::Missing) => return Ok(None),
        read => read?,
    };
    if level == Level::Object {
        return Ok(None);
    }

    let mut decoder = Decoder::default();
    for block in &blocks {
        if let Err(error) = decoder.block(block, &mut |_, _| Ok(())) {
            return Ok(corrupt(error.to_string()));
        }
    }
    if decoder.finish() != (Some(head.last), head.rows, head.sum) {
        return Ok(corrupt("the records of the segment do not match its header".to_owned()));
    }
    Ok(None)
}

/// Replays a timeline up to its newest revision with a recorded HashKV, and adds the outcome to
/// `report`.
async fn verify_timeline_hash_kv(
    finder: &Finder<'_>,
    history: &SurveyedHistory,
    progress: &Arc<dyn Progress>,
    report: &mut StreamVerifyReport,
) -> Result<(), Error> {
    let heads = history.segments.iter().filter_map(|segment| segment.head.as_ref().ok());
    let hashes = heads.filter_map(|head| head.hash_kv.as_ref());
    let Some(StreamHash { revision, .. }) = hashes.max_by_key(|hash| hash.revision) else {
        return Ok(());
    };

    let id = history.record.history;
    let verification = async {
        let point = finder.find_in_timeline(id, MomentName::Revision(*revision)).await?;
        finder.verify_hash(&point, Arc::clone(progress)).await
    };
    match verification.await {
        Ok(_) => report.proven.push(*revision),
        // The corruption was already reported, or the revision is unreachable.
        Err(Error::NotCovered { .. } | Error::Repository(RepositoryError::Damaged { .. })) => {}
        Err(error) if error.diagnosis().code == ExitCode::Damaged => {
            report.findings.push(DIFFERS.at(id.to_string(), error.to_string()));
        }
        Err(error) => return Err(error),
    }
    Ok(())
}
