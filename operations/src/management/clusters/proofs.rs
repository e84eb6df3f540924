//! What the last drills and the last audit of a cluster say.

use chrono::{DateTime, Utc};
use etcdr_repository::newest::SKEW;
use etcdr_repository::{Error, Overview, PublicKey, Repository};
use etcdr_schemas::report::{
    AuditOutcome, AuditReport, AuditVerdict, ClusterStatus, DrillReport, DrillVerdict, FileState,
    ProblemKind,
};
use etcdr_schemas::{ClusterName, SnapshotId};

use crate::management::drill_reports;
use crate::management::reports::{self, Distrust};
use crate::setup::settings::Settings;
use crate::snapshots::files::ClusterFiles;

/// Most reports of audits that are read to find one that is believed.
const MAX_AUDITS: usize = 3;

/// What the last drills and the last audit say.
#[derive(Debug, Default)]
pub(super) struct Proofs {
    drill: Option<DrillReport>,
    audit: Option<(DateTime<Utc>, AuditVerdict)>,
    /// What was restored and when, the latest first.
    proven: Vec<(SnapshotId, DateTime<Utc>)>,
    /// What was found damaged, when, and by whom.
    damaged: Vec<(SnapshotId, DateTime<Utc>, &'static str)>,
}

/// Reads reports.
#[derive(Clone, Copy)]
pub(super) struct ProofReader<'a> {
    pub(super) repository: &'a Repository,
    /// Keys that vouch for reports of drills.
    pub(super) keys: &'a [PublicKey],
    pub(super) now: DateTime<Utc>,
}

/// Notes of each file what drills and audits on this machine have found.
///
/// # Errors
/// When their reports cannot be read.
pub async fn mark_files(
    settings: &Settings,
    all: &mut ClusterFiles,
    now: DateTime<Utc>,
) -> Result<(), crate::Error> {
    let (repository, keys) =
        (settings.open_reports_or_empty().await?, settings.drill_public_keys()?);
    let reader = ProofReader { repository: &repository, keys: &keys, now };
    let listed = repository.overview(&all.cluster).await?;
    reader.proofs(&all.cluster, &listed, drill_reports::MOST).await?.mark(all);
    Ok(())
}

impl ProofReader<'_> {
    /// Reads reports of drills until `enough` have proven a restore, and that of the last audit.
    pub(super) async fn proofs(
        &self,
        cluster: &ClusterName,
        listed: &Overview,
        enough: usize,
    ) -> Result<Proofs, Error> {
        let (Self { repository, keys, now }, mut found) = (*self, Proofs::default());
        for (drill, at) in listed.drills.iter().rev().take(drill_reports::MOST) {
            if found.proven.len() >= enough {
                break;
            }
            let one = [(*drill, *at)];
            let read = drill_reports::read(repository, cluster, &one, keys, 1, now).await?;
            read.newest.into_iter().for_each(|report| found.note_drill(report));
        }
        let past = listed.audits.keys().rev().filter(|name| name.audit.time() <= now + SKEW);
        for name in past.take(MAX_AUDITS).copied().collect::<Vec<_>>() {
            match reports::read::<AuditReport>(repository, cluster, name, &[]).await {
                Ok(Some(report)) => {
                    found.note_audit(&report);
                    break;
                }
                Err(Distrust::Store(error)) => return Err(error),
                Ok(None) | Err(_) => {}
            }
        }
        Ok(found)
    }
}

impl Proofs {
    fn note_drill(&mut self, report: DrillReport) {
        let at = report.ended_at;
        self.proven.extend(report.proven().map(|proven| (proven.snapshot.id, at)));
        let bad = report.scenarios.iter().filter(|run| run.verdict == DrillVerdict::BackupBad);
        // Of a moment, the changes may be at fault and not the snapshot before them.
        let bad = bad.filter_map(|run| run.snapshot.as_ref()).filter(|one| one.moment.is_none());
        self.damaged.extend(bad.map(|snapshot| (snapshot.id, at, "it failed a drill")));
        self.drill.get_or_insert(report);
    }

    fn note_audit(&mut self, report: &AuditReport) {
        self.audit = Some((report.written_at, report.verdict));
        let bad = report.results.iter().filter(|one| one.outcome == AuditOutcome::Damaged);
        self.damaged.extend(bad.map(|one| (one.id, one.at, "it failed an audit")));
    }

    /// Whether a snapshot was found damaged.
    pub(super) fn is_damaged(&self, id: &SnapshotId) -> bool {
        self.damaged.iter().any(|(damaged, ..)| damaged == id)
    }

    /// What was found before a file was last written says nothing of it.
    pub(super) fn mark(&self, all: &mut ClusterFiles) {
        for file in all.files.iter_mut().filter(|file| file.facts.reason.is_none()) {
            let counts = |id, at| file.is(id) && at >= file.modified();
            let proven = self.proven.iter().find(|(id, at)| counts(id, *at)).map(|(_, at)| *at);
            match self.damaged.iter().find(|(id, at, _)| counts(id, *at) && Some(*at) > proven) {
                Some((.., by)) => file.mark(FileState::Damaged, (*by).to_owned()),
                None => file.facts.proven_at = proven,
            }
        }
    }

    pub(super) fn fill(&self, status: &mut ClusterStatus) {
        status.proven_at = self.proven.first().map(|(_, at)| *at);
        (status.audited_at, status.audit) = self.audit.unzip();
        if status.audit == Some(AuditVerdict::Damaged) {
            status.add(ProblemKind::Damaged, "the last audit found corruption");
        }
        let Some(drill) = &self.drill else { return };
        (status.drilled_at, status.drill) = (Some(drill.started_at), Some(drill.verdict));
        let outcome = drill.deciding_run().map_or(&drill.summary, |run| &run.summary);
        match drill.verdict {
            DrillVerdict::BackupBad => status.add(ProblemKind::Damaged, outcome),
            DrillVerdict::NotCarriedOut => {
                status.add(ProblemKind::Unproven, format!("last drill: {outcome}"));
            }
            DrillVerdict::Proven | DrillVerdict::ProvenWithWarnings => {}
        }
    }
}
