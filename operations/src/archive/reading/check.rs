//! Looks at everything that is archived between the snapshots.
//!
//! The levels are those of snapshots: `manifest` reads the heads, `object` compares the stored
//! bytes with them, `content` decrypts and compares every row with the sums. `semantic` reads up to
//! the newest revision of each history of which a member has said its hash, and compares that.

use std::sync::Arc;

use chrono::TimeDelta;
use etcdr_repository::{Error as RepositoryError, StoreFault};
use etcdr_restore_engine::segment::Decoder;
use etcdr_schemas::Subcommand;
use etcdr_schemas::report::{Finding, FindingKind, Level, Severity, StreamVerifyReport};
use etcdr_schemas::stream::{SegmentHead, StreamHash};
use etcdr_schemas::{Diagnose as _, ExitCode, MemberId, Progress, SnapshotId};

use super::finder::Finder;
use super::recovery_point::MomentName;
use super::survey::{SurveyedHistory, SurveyedSegment, survey};
use super::timeline_records::is_damage;
use super::timelines::History;
use crate::Error;
use crate::setup::trust::memory::changes::MissingChanges;

const OTHERS: &str = "Take a snapshot now with `etcdr snapshot save`. Recovery points between the \
    affected revision and the next snapshot cannot be restored. Snapshots are not affected.";
const REPAIR: &str = "Take a snapshot now with `etcdr snapshot save`. Recovery points between the \
                      affected revision and the next snapshot cannot be restored. Snapshots are \
                      not affected. If another repository has these changes, delete any corrupt \
                      segment from this repository, then copy the changes back with `etcdr copy \
                      --all`.";

/// A segment is not what it should be.
pub const DAMAGED: FindingKind = FindingKind {
    code: "stream.damaged",
    severity: Severity::Damage,
    advice: REPAIR,
    commands: &[(Subcommand::SnapshotSave, &[]), (Subcommand::Copy, &["--all"])],
};
/// The record of a history is missing or damaged.
pub const LOST_RECORD: FindingKind = FindingKind {
    code: "stream.record",
    severity: Severity::Warning,
    advice: "Find out who changed or deleted the timeline record. An agent that archives changes \
             will rewrite the record within an hour.",
    commands: &[],
};
/// Revisions are archived nowhere.
pub const HOLE: FindingKind = FindingKind {
    code: "stream.hole",
    severity: Severity::Damage,
    advice: REPAIR,
    commands: &[(Subcommand::SnapshotSave, &[]), (Subcommand::Copy, &["--all"])],
};
/// What is archived does not give what a member said that it held.
pub const DIFFERS: FindingKind = FindingKind {
    code: "stream.differs",
    severity: Severity::Damage,
    advice: OTHERS,
    commands: &[(Subcommand::SnapshotSave, &[])],
};
/// Members held other data at one revision.
pub const DISSENT: FindingKind = FindingKind {
    code: "stream.dissent",
    severity: Severity::Warning,
    advice: "Run `etcdr snapshot save --agreement full` to compare all members, then replace the \
         inconsistent member.",
    commands: &[(Subcommand::SnapshotSave, &["--agreement", "full"])],
};
/// Changes are gone that this machine has seen.
pub const MISSING: FindingKind = FindingKind {
    code: "stream.missing",
    severity: Severity::Damage,
    advice: "Check who has delete permission on the repository. Recovery points that depend on \
        these changes cannot be restored. Snapshots are not affected.",
    commands: &[],
};
/// There is no snapshot that the changes can be added to.
pub const UNANCHORED: FindingKind = FindingKind {
    code: "stream.unanchored",
    severity: Severity::Warning,
    advice: "Find out who deleted the base snapshot. These recovery points cannot be restored \
             without it. Take a new snapshot so that later recovery points can be restored.",
    commands: &[],
};
/// There are newer snapshots, and no changes since.
pub const ENDED: FindingKind = FindingKind {
    code: "stream.ended",
    severity: Severity::Notice,
    advice: "If continuous backup should be running (`stream.enabled`), run `etcdr status` to see \
        why no agent is archiving changes.",
    commands: &[(Subcommand::Status, &[])],
};

/// All kinds that are found here.
pub const KINDS: [FindingKind; 8] =
    [DAMAGED, LOST_RECORD, HOLE, DIFFERS, DISSENT, MISSING, UNANCHORED, ENDED];

/// So much newer is a snapshot that the archive should have gone on to.
const BEHIND: TimeDelta = TimeDelta::minutes(10);

/// Checks all that is archived of a cluster.
///
/// # Errors
/// When a check cannot be made: the store does not answer, no key opens a segment.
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
        findings: surface(&histories, &snapshots),
    };
    if let Some(memory) = &finder.memory {
        let gone = memory.missing_changes(repository, cluster, now).await?;
        let gone = missing(&gone, &report.findings);
        report.findings.extend(gone);
    }
    let all = histories.iter().flat_map(|history| &history.segments);
    let bytes = all.clone().map(|one| one.listed.size).fold(0, u64::saturating_add);
    progress.begin("checking", (level > Level::Manifest).then_some(bytes));
    for one in all {
        let Ok(head) = &one.head else { continue };
        report.segments += 1;
        report.bytes = report.bytes.saturating_add(one.listed.size);
        report.rows = report.rows.saturating_add(head.rows);
        report.findings.extend(segment(finder, one, head, level).await?);
        progress.advance(one.listed.size);
    }
    progress.end();
    if level == Level::Semantic {
        for history in &histories {
            prove(finder, history, progress, &mut report).await?;
        }
    }
    report.ok = report.findings.iter().all(|finding| finding.severity < Severity::Damage);
    Ok(report)
}

/// Changes that are gone, where no hole shows it already.
#[must_use]
pub fn missing(gone: &[MissingChanges], findings: &[Finding]) -> Vec<Finding> {
    let is_told = |history: &str| {
        findings.iter().any(|finding| finding.code == HOLE.code && finding.place == history)
    };
    let gone = gone.iter().map(|one| MISSING.at(one.history.to_string(), one.to_string()));
    gone.filter(|finding| !is_told(&finding.place)).collect()
}

/// What the heads say, beside the snapshots that are there.
#[must_use]
pub fn surface(histories: &[SurveyedHistory], snapshots: &[SnapshotId]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let records: Vec<_> = histories.iter().map(|one| &one.record).collect();
    for (history, line) in histories.iter().zip(History::of(&records)) {
        let name = history.record.history.to_string();
        for SurveyedSegment { listed, head } in &history.segments {
            findings.extend(head.as_ref().err().map(|why| DAMAGED.at(listed.key(), why.as_str())));
        }
        let lost = history.lost.as_ref();
        let lost = lost.map(|why| format!("the timeline record needs to be rewritten: {why}"));
        findings.extend(lost.map(|message| LOST_RECORD.at(name.as_str(), message)));
        findings.extend(dissent(history));
        let parts = history.parts();
        let begun = Some(history.record.base.revision()).filter(|_| !parts.is_empty());
        let ends = begun.into_iter().chain(parts.iter().map(|part| part.last));
        for (before, after) in ends.zip(&parts) {
            let (from, to) = (before.0 + 1, after.first.0 - 1);
            if from > to || history.pruned_until.is_some_and(|until| to <= until.0) {
                continue;
            }
            let message = format!("revisions {from} to {to} are missing from the change archive");
            findings.push(HOLE.at(name.as_str(), message));
        }
        let window = line.window();
        let own = |id: &&SnapshotId| window.holds(id);
        // Of a history whose changes were all deleted for their age, nothing is missed.
        for part in parts.iter().filter(|part| part.segments > 0) {
            let leading = snapshots.iter().filter(own).map(|id| id.revision().0);
            let base = leading.filter(|at| (part.first.0 - 1..=part.last.0).contains(at)).min();
            // A prune has begun to delete it.
            if history.pruned_until.is_some_and(|until| part.last <= until) {
                continue;
            }
            // A segment may begin before its snapshot: what was older is deleted.
            let (first, last) = (part.first, base.map_or(part.last.0, |base| base - 1));
            if base.is_none_or(|base| base > history.end_of_segment(first).0) {
                let message = format!("revisions {first} to {last} have no base snapshot");
                findings.push(UNANCHORED.at(name.as_str(), message));
            }
        }
        let newest = snapshots.iter().filter(own).max_by_key(|id| id.revision());
        if let (None, Some(newest), Some(part)) = (line.ended, newest, parts.last())
            && newest.revision() > part.last
            && newest.time() > part.to + BEHIND
        {
            let (last, to) = (part.last, part.to.format("%Y-%m-%d %H:%M:%S UTC"));
            let message = format!("no changes have been archived since {to} (revision {last})");
            findings.push(ENDED.at(name.as_str(), message));
        }
    }
    findings
}

/// The last time that members held other data.
fn dissent(history: &SurveyedHistory) -> Option<Finding> {
    let heads = history.segments.iter().filter_map(|one| one.head.as_ref().ok());
    let hashes = heads.filter_map(|head| head.hash_kv.as_ref());
    let last = hashes.filter(|hash| !hash.dissented.is_empty()).max_by_key(|hash| hash.revision)?;
    let names = |ids: &mut dyn Iterator<Item = MemberId>| {
        ids.map(|id| id.to_string()).collect::<Vec<_>>().join(", ")
    };
    let others = names(&mut last.dissented.iter().map(|one| one.member_id));
    let agreed = names(&mut last.agreed.iter().copied());
    let revision = last.revision;
    let message = format!(
        "hash mismatch at revision {revision}: the data on {others} differed from the data on \
         {agreed}"
    );
    Some(DISSENT.at(history.record.history.to_string(), message))
}

/// Checks the body of a segment.
async fn segment(
    finder: &Finder<'_>,
    one: &SurveyedSegment,
    head: &SegmentHead,
    level: Level,
) -> Result<Option<Finding>, Error> {
    let bad = |why: String| Some(DAMAGED.at(one.listed.key(), why));
    let read = match level {
        Level::Manifest => return Ok(None),
        Level::Object => finder.repository.check_segment(&one.listed).await.map(|()| Vec::new()),
        _ => {
            let read = finder.repository.read_segment(&one.listed, finder.identities).await;
            read.map(|(_, blocks)| blocks)
        }
    };
    let blocks = match read {
        Err(error) if is_damage(&error) => {
            return Ok(bad(error.to_string()));
        }
        // An agent has packed it since it was listed.
        Err(error) if error.store_fault() == Some(StoreFault::Missing) => return Ok(None),
        read => read?,
    };
    if level == Level::Object {
        return Ok(None);
    }
    let mut decoder = Decoder::default();
    for block in &blocks {
        if let Err(error) = decoder.block(block, &mut |_, _| Ok(())) {
            return Ok(bad(error.to_string()));
        }
    }
    let whole = decoder.finish() == (Some(head.last), head.rows, head.sum);
    Ok((!whole)
        .then(|| bad("the records of the segment do not match its header".to_owned()))
        .flatten())
}

/// Builds the newest revision of a history that a member has said the hash of.
async fn prove(
    finder: &Finder<'_>,
    history: &SurveyedHistory,
    progress: &Arc<dyn Progress>,
    report: &mut StreamVerifyReport,
) -> Result<(), Error> {
    let heads = history.segments.iter().filter_map(|one| one.head.as_ref().ok());
    let hashes = heads.filter_map(|head| head.hash_kv.as_ref());
    let Some(StreamHash { revision, .. }) = hashes.max_by_key(|hash| hash.revision) else {
        return Ok(());
    };
    let id = history.record.history;
    let proven = async {
        let point = finder.find_of(id, MomentName::Revision(*revision)).await?;
        finder.prove(&point, Arc::clone(progress)).await
    };
    match proven.await {
        Ok(_) => report.proven.push(*revision),
        // Told above, or a moment that nothing leads to.
        Err(Error::NotCovered { .. } | Error::Repository(RepositoryError::Damaged { .. })) => {}
        Err(error) if error.diagnosis().code == ExitCode::Damaged => {
            report.findings.push(DIFFERS.at(id.to_string(), error.to_string()));
        }
        Err(error) => return Err(error),
    }
    Ok(())
}
