//! Reads the results of a cluster's recent drills and its last audit.

use chrono::{DateTime, Utc};
use etcdr_backup::lookup::files::ClusterFiles;
use etcdr_backup::reports::{self, ReportReadError, drills, upkeep};
use etcdr_repository::newest::SKEW;
use etcdr_repository::{Error, Overview, PublicKey, Repository};
use etcdr_schemas::report::{
    AuditOutcome, AuditReport, AuditVerdict, ClusterStatus, DrillReport, DrillVerdict, FileState,
    ProblemKind, Upkeep, UpkeepRun,
};
use etcdr_schemas::{ClusterName, SnapshotId};
use etcdr_setup::settings::Settings;

/// The maximum number of audit reports that are read to find a valid one.
const MAX_AUDIT_REPORTS: usize = 3;

/// The results of a cluster's recent drills and its last audit.
#[derive(Debug, Default)]
pub(super) struct DrillAndAuditResults {
    /// The newest valid drill report.
    newest_drill: Option<DrillReport>,
    /// The time and verdict of the last audit.
    last_audit: Option<(DateTime<Utc>, AuditVerdict)>,
    /// The last audit, as the upkeep shows it.
    audit_run: Option<UpkeepRun>,
    /// The snapshots that a drill restored, with the time of the drill, newest first.
    drilled_snapshots: Vec<(SnapshotId, DateTime<Utc>)>,
    /// The snapshots that were found corrupt, with the time and a description of the failed check.
    corrupt_snapshots: Vec<(SnapshotId, DateTime<Utc>, &'static str)>,
}

/// A reader of drill and audit reports.
#[derive(Clone, Copy)]
pub(super) struct DrillAndAuditReader<'a> {
    pub(super) repository: &'a Repository,
    /// Additional public keys that may sign drill reports.
    pub(super) drill_public_keys: &'a [PublicKey],
    pub(super) now: DateTime<Utc>,
}

/// Annotates external snapshots with the results of the drills and audits that ran on this host.
///
/// # Errors
/// Fails if the reports cannot be read.
pub async fn mark_files(
    settings: &Settings,
    files: &mut ClusterFiles,
    now: DateTime<Utc>,
) -> Result<(), crate::Error> {
    let repository = settings.open_reports_or_empty().await?;
    let keys = settings.drill_public_keys()?;
    let reader = DrillAndAuditReader { repository: &repository, drill_public_keys: &keys, now };

    let overview = repository.overview(&files.cluster).await?.overview;
    let results = reader.read_results(&files.cluster, &overview, drills::MAX_REPORTS).await?;
    results.apply_to_files(files);
    Ok(())
}

impl DrillAndAuditReader<'_> {
    /// Reads drill reports, newest first, until `max_successes` successful restores are found. Then
    /// reads the last audit report.
    pub(super) async fn read_results(
        &self,
        cluster: &ClusterName,
        overview: &Overview,
        max_successes: usize,
    ) -> Result<DrillAndAuditResults, Error> {
        let Self { repository, drill_public_keys: keys, now } = *self;
        let mut results = DrillAndAuditResults::default();

        for (drill, stored_at) in overview.drills.iter().rev().take(drills::MAX_REPORTS) {
            if results.drilled_snapshots.len() >= max_successes {
                break;
            }
            let listed = [(*drill, *stored_at)];
            let stored = drills::read(repository, cluster, &listed, keys, 1, now).await?;
            if let Some(report) = stored.newest {
                results.add_drill(report);
            }
        }

        let past_audits =
            overview.audits.keys().rev().filter(|name| name.audit.time() <= now + SKEW);
        for name in past_audits.take(MAX_AUDIT_REPORTS).copied().collect::<Vec<_>>() {
            match reports::read(repository, cluster, name, &[]).await {
                Ok(Some(report)) => {
                    results.add_audit(&report);
                    break;
                }
                Err(ReportReadError::Store(error)) => return Err(error),
                Ok(None) | Err(_) => {}
            }
        }
        Ok(results)
    }
}

impl DrillAndAuditResults {
    fn add_drill(&mut self, report: DrillReport) {
        let ended_at = report.ended_at;
        self.drilled_snapshots.extend(report.proven().map(|proven| (proven.snapshot.id, ended_at)));

        let failed = report.scenarios.iter().filter(|run| run.verdict == DrillVerdict::BackupBad);
        // If a point-in-time recovery failed, the archived changes may be at fault rather than the
        // base snapshot.
        let failed = failed
            .filter_map(|run| run.snapshot.as_ref())
            .filter(|snapshot| snapshot.point.is_none());
        self.corrupt_snapshots
            .extend(failed.map(|snapshot| (snapshot.id, ended_at, "it failed a drill")));
        self.newest_drill.get_or_insert(report);
    }

    fn add_audit(&mut self, report: &AuditReport) {
        self.last_audit = Some((report.written_at, report.verdict));
        self.audit_run = Some(upkeep::summarize_audit(report));
        let failed = report.results.iter().filter(|result| result.outcome == AuditOutcome::Damaged);
        self.corrupt_snapshots
            .extend(failed.map(|result| (result.id, result.at, "it failed an audit")));
    }

    /// Combines the last audit and drill with the last prune.
    pub(super) fn to_upkeep(&self, prune: Option<UpkeepRun>) -> Upkeep {
        Upkeep::new(prune, self.audit_run, self.newest_drill.as_ref().map(upkeep::summarize_drill))
    }

    /// Returns `true` if a drill or an audit found the snapshot corrupt.
    pub(super) fn is_damaged(&self, id: &SnapshotId) -> bool {
        self.corrupt_snapshots.iter().any(|(damaged, ..)| damaged == id)
    }

    /// Marks each file as corrupt or as successfully drilled. Results from before the file's last
    /// modification are ignored.
    pub(super) fn apply_to_files(&self, files: &mut ClusterFiles) {
        for file in files.files.iter_mut().filter(|file| file.facts.reason.is_none()) {
            let applies = |id, time| file.has_id(id) && time >= file.modified();
            let proven_at = self
                .drilled_snapshots
                .iter()
                .find(|(id, time)| applies(id, *time))
                .map(|(_, time)| *time);
            let mut failures = self.corrupt_snapshots.iter();
            match failures.find(|(id, time, _)| applies(id, *time) && Some(*time) > proven_at) {
                Some((.., reason)) => file.mark_unusable(FileState::Damaged, (*reason).to_owned()),
                None => file.facts.proven_at = proven_at,
            }
        }
    }

    /// Adds the drill and audit results, and the resulting problems, to a cluster's status.
    pub(super) fn apply_to_status(&self, status: &mut ClusterStatus) {
        status.proven_at = self.drilled_snapshots.first().map(|(_, time)| *time);
        (status.audited_at, status.audit) = self.last_audit.unzip();
        if status.audit == Some(AuditVerdict::Damaged) {
            status.add(ProblemKind::Damaged, "the last audit found corruption");
        }

        let Some(drill) = &self.newest_drill else { return };
        status.drilled_at = Some(drill.started_at);
        status.drill = Some(drill.verdict);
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
