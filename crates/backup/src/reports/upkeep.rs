//! Reads when a cluster was last pruned, audited and drilled, and notes the tasks that are missing.
//!
//! Audits and drills are known from their reports, and a prune leaves one small record. None of the
//! three lookups gets more expensive as reports accumulate.

use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_repository::newest::SKEW;
use etcdr_repository::reports::ReportCursor;
use etcdr_repository::{
    AuditReportName, Error as RepositoryError, PublicKey, ReportName, Repository,
};
use etcdr_schemas::config::Config;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    AuditReport, AuditState, AuditVerdict, DrillReport, DrillVerdict, Upkeep, UpkeepOutcome,
    UpkeepRun, UpkeepTask,
};
use etcdr_schemas::units::Span;
use etcdr_schemas::{ClusterName, DrillId, Message, Notice, NoticeKind, Subcommand, message};
use etcdr_setup::settings::Settings;

use crate::Error;
use crate::reports::{self, ReportReadError, drills};

/// The time without a prune or an audit after which it counts as stopped. It allows for a weekly
/// schedule. The example alert rules use the same limit.
const MAX_UPKEEP_AGE: Span = Span(Duration::from_secs(8 * 86_400));
/// The maximum number of reports of one kind that are read to find a valid one.
const MAX_REPORTS_TO_TRY: usize = 5;

/// A reader of one cluster's upkeep. After its first read, it looks only at new reports.
#[derive(Debug, Default)]
pub struct UpkeepReader {
    /// The inputs that the known reports are valid for: the repository ID, cluster and public keys.
    scope: Option<(String, ClusterName, Vec<String>)>,
    audits: LastReport<AuditReportName>,
    drills: LastReport<DrillId>,
}

impl UpkeepReader {
    /// Opens the configured repository, and reads the upkeep of the configured cluster.
    ///
    /// # Errors
    /// Fails if the storage backend fails or a public key cannot be read.
    pub async fn read(&mut self, settings: &Settings, now: DateTime<Utc>) -> Result<Upkeep, Error> {
        let Config { cluster, repository: location, drills, .. } = &settings.config;
        let repository = settings.open().await?;
        let drill_keys = settings.drill_public_keys()?;

        let key_files = location.public_key.iter().chain(&drills.public_keys).cloned().collect();
        let scope = Some((repository.id().to_owned(), cluster.clone(), key_files));
        if self.scope != scope {
            *self = Self { scope, ..Self::default() };
        }
        let mut upkeep = self.read_from(&repository, cluster, &drill_keys, now).await?;
        if upkeep.prune.is_none() {
            upkeep.prune_scheduled_at = repository.prune_policy(cluster).await?.map(|(_, at)| at);
        }
        Ok(upkeep)
    }

    /// Reads the upkeep of `cluster`. Every call must pass the same repository, cluster and keys.
    ///
    /// # Errors
    /// Fails if the storage backend fails.
    pub async fn read_from(
        &mut self,
        repository: &Repository,
        cluster: &ClusterName,
        drill_keys: &[PublicKey],
        now: DateTime<Utc>,
    ) -> Result<Upkeep, RepositoryError> {
        let source = ReportSource { repository, cluster, drill_keys, now };
        let (prune, audit, drill) = tokio::try_join!(
            read_last_prune(repository, cluster, now),
            self.audits.refresh(source),
            self.drills.refresh(source),
        )?;
        Ok(Upkeep::new(prune, audit, drill))
    }
}

/// Reads the record of the last prune. A record from the future is ignored, because it would hide a
/// stopped prune until that date.
pub async fn read_last_prune(
    repository: &Repository,
    cluster: &ClusterName,
    now: DateTime<Utc>,
) -> Result<Option<UpkeepRun>, RepositoryError> {
    Ok(repository.last_prune(cluster).await?.filter(|run| run.at <= now + SKEW))
}

/// Summarizes an audit. An audit that used up its budget did all that it was asked to do.
pub fn summarize_audit(report: &AuditReport) -> UpkeepRun {
    let outcome = match (report.verdict, report.state) {
        (AuditVerdict::Damaged, _) => UpkeepOutcome::Damaged,
        (_, AuditState::Running | AuditState::Interrupted) => UpkeepOutcome::Incomplete,
        (AuditVerdict::Warnings, _) => UpkeepOutcome::Warnings,
        (AuditVerdict::Good, _) => UpkeepOutcome::Ok,
    };
    let mut run = UpkeepRun::new(report.written_at, outcome);
    run.damaged_changes = report.archive.as_ref().and_then(|archive| archive.damaged_changes);
    run
}

/// Returns the time and the outcome of a drill, as the list of upkeep tasks shows them.
pub const fn summarize_drill(report: &DrillReport) -> UpkeepRun {
    let outcome = match report.verdict {
        DrillVerdict::Proven => UpkeepOutcome::Ok,
        DrillVerdict::ProvenWithWarnings => UpkeepOutcome::Warnings,
        DrillVerdict::NotCarriedOut => UpkeepOutcome::Incomplete,
        DrillVerdict::BackupBad => UpkeepOutcome::Damaged,
    };
    UpkeepRun::new(report.ended_at, outcome)
}

// The search for the newest valid report.

/// The location of a cluster's reports, and what is needed to validate them.
#[derive(Clone, Copy)]
struct ReportSource<'a> {
    repository: &'a Repository,
    cluster: &'a ClusterName,
    drill_keys: &'a [PublicKey],
    now: DateTime<Utc>,
}

/// The name of a report that records a run.
trait RunName: ReportName {
    fn started_at(self) -> DateTime<Utc>;

    /// Reads the report. Returns `None` if it is missing or invalid.
    fn read(
        self,
        stored_at: DateTime<Utc>,
        source: ReportSource<'_>,
    ) -> impl Future<Output = Result<Option<UpkeepRun>, RepositoryError>> + Send;
}

impl RunName for AuditReportName {
    fn started_at(self) -> DateTime<Utc> {
        self.audit.time()
    }

    async fn read(
        self,
        _: DateTime<Utc>,
        source: ReportSource<'_>,
    ) -> Result<Option<UpkeepRun>, RepositoryError> {
        match reports::read(source.repository, source.cluster, self, &[]).await {
            Ok(report) => {
                Ok(report.as_ref().map(summarize_audit).filter(|run| run.at <= source.now + SKEW))
            }
            Err(ReportReadError::Store(error)) => Err(error),
            Err(_) => Ok(None),
        }
    }
}

impl RunName for DrillId {
    fn started_at(self) -> DateTime<Utc> {
        self.time()
    }

    async fn read(
        self,
        stored_at: DateTime<Utc>,
        source: ReportSource<'_>,
    ) -> Result<Option<UpkeepRun>, RepositoryError> {
        let ReportSource { repository, cluster, drill_keys, now } = source;
        let listed = [(self, stored_at)];
        let stored = drills::read(repository, cluster, &listed, drill_keys, 1, now).await?;
        Ok(stored.newest.as_ref().map(summarize_drill))
    }
}

/// The newest valid report of one kind, as far as the reports have been listed.
#[derive(Debug)]
struct LastReport<N> {
    cursor: ReportCursor<N>,
    run: Option<UpkeepRun>,
}

impl<N> Default for LastReport<N> {
    fn default() -> Self {
        Self { cursor: ReportCursor::default(), run: None }
    }
}

impl<N: RunName> LastReport<N> {
    /// Returns the last run. Reads a report only if one was added since the previous call.
    async fn refresh(
        &mut self,
        source: ReportSource<'_>,
    ) -> Result<Option<UpkeepRun>, RepositoryError> {
        let ReportSource { repository, cluster, now, .. } = source;
        let mut cursor = self.cursor;
        let listed = repository.newest_reports_if_changed(cluster, &mut cursor, 1, now).await?;
        let Some(listed) = listed else { return Ok(self.run) };

        let mut run = read_first_valid(&listed, source).await?;
        if run.is_none() && !listed.is_empty() {
            let listed = repository.newest_reports::<N>(cluster, MAX_REPORTS_TO_TRY, now).await?;
            run = read_first_valid(&listed, source).await?;
        }
        *self = Self { cursor, run: run.or(self.run) };
        Ok(self.run)
    }
}

/// Reads `listed`, which is sorted newest first, up to the first valid report.
async fn read_first_valid<N: RunName>(
    listed: &[(N, DateTime<Utc>)],
    source: ReportSource<'_>,
) -> Result<Option<UpkeepRun>, RepositoryError> {
    let future = listed.partition_point(|(name, _)| name.started_at() > source.now + SKEW);
    for (name, stored_at) in listed.iter().skip(future).take(MAX_REPORTS_TO_TRY) {
        if let Some(run) = name.read(*stored_at, source).await? {
            return Ok(Some(run));
        }
    }
    Ok(None)
}

// Notes on missing upkeep.

/// Returns a note for each task that is not recorded or has stopped.
#[must_use]
pub fn notes(upkeep: &Upkeep, settings: &Settings, now: DateTime<Utc>) -> Vec<Notice> {
    let config = &settings.config;
    let note = |task: UpkeepTask| {
        let lapse = find_lapse(task, upkeep.last(task), config, now)?;
        let is_scheduled =
            upkeep.prune_scheduled_at.is_some_and(|at| (now - at).num_days().abs() < 2);
        let advice = match agent_schedule_key(task, config) {
            _ if task == UpkeepTask::Prune && is_scheduled => "The first one is scheduled".into(),
            Some(key) => message!["Agents run it on the schedule ", Message::code(key)],
            None => advise_scheduling(task, settings),
        };
        Some(lapse.kind().with(message![lapse.describe(task), ". ", advice]))
    };
    UpkeepTask::ALL.into_iter().filter_map(note).collect()
}

/// Like [`notes`] for one task of many clusters, with one note for all that have the same lapse.
pub fn notes_for_clusters(
    task: UpkeepTask,
    last_runs: impl Iterator<Item = Option<UpkeepRun>>,
    settings: &Settings,
    now: DateTime<Utc>,
) -> Vec<Notice> {
    let mut lapses: Vec<_> =
        last_runs.filter_map(|run| find_lapse(task, run, &settings.config, now)).collect();
    lapses.sort_unstable_by_key(|lapse| lapse.kind().code());

    let note = |same: &[Lapse]| {
        let lapse = same.first()?;
        let text = format!("{} for {}. ", lapse.describe(task), counted(same.len(), "cluster"));
        Some(lapse.kind().with(message![text, advise_scheduling(task, settings)]))
    };
    lapses.chunk_by(|a, b| a == b).filter_map(note).collect()
}

/// The way in which a task is missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lapse {
    NotRecorded,
    /// The last run is older than this.
    Stopped(Span),
}

impl Lapse {
    const fn kind(self) -> NoticeKind {
        match self {
            Self::NotRecorded => NoticeKind::UpkeepNotRecorded,
            Self::Stopped(_) => NoticeKind::UpkeepStopped,
        }
    }

    fn describe(self, task: UpkeepTask) -> String {
        match self {
            Self::NotRecorded => format!("no {} is recorded", task.name()),
            Self::Stopped(limit) => format!("no {} has run in the last {limit}", task.name()),
        }
    }
}

fn find_lapse(
    task: UpkeepTask,
    last_run: Option<UpkeepRun>,
    config: &Config,
    now: DateTime<Utc>,
) -> Option<Lapse> {
    let Some(run) = last_run else { return Some(Lapse::NotRecorded) };
    let limit = if task == UpkeepTask::Drill { config.drills.target_age } else { MAX_UPKEEP_AGE };
    let age = (now - run.at).to_std().unwrap_or_default();
    (age > limit.0).then_some(Lapse::Stopped(limit))
}

/// Returns the setting that makes the agents run `task`, if it is set.
fn agent_schedule_key(task: UpkeepTask, config: &Config) -> Option<&'static str> {
    match task {
        UpkeepTask::Prune => config.prune.cron.as_ref().map(|_| "prune.cron"),
        UpkeepTask::Drill => config.drills.cron.as_ref().map(|_| "drills.cron"),
        UpkeepTask::Audit => None,
    }
}

fn advise_scheduling(task: UpkeepTask, settings: &Settings) -> Message {
    let command = match task {
        UpkeepTask::Prune => Subcommand::Prune,
        UpkeepTask::Audit => Subcommand::Audit,
        UpkeepTask::Drill => Subcommand::Drill,
    };
    let mut advice = message!["Schedule ", command, ": "];
    if settings.is_in_helm_chart {
        let value = Message::code(format!("{}.enabled=true", task.name()));
        advice = message![advice, "set ", value, " in the Helm chart, or "];
    }
    message![advice, "run ", Subcommand::UpkeepInstall, " on a host without etcd"]
}

#[cfg(test)]
mod tests {
    use chrono::TimeDelta;

    use super::*;

    const NOW: DateTime<Utc> = DateTime::UNIX_EPOCH;

    fn run(hours_ago: Option<i64>) -> Option<UpkeepRun> {
        hours_ago.map(|hours| UpkeepRun::new(NOW - TimeDelta::hours(hours), UpkeepOutcome::Ok))
    }

    #[test]
    fn each_missing_or_stopped_task_gets_a_note_with_its_command() {
        const MISSING: &str = "upkeep.not_recorded";
        const STOPPED: &str = "upkeep.stopped";
        let cases: [(_, &[(&str, &str)]); 5] = [
            ([None; 3], &[(MISSING, "prune"), (MISSING, "audit"), (MISSING, "drill")]),
            ([Some(192), Some(192), Some(48)], &[]),
            ([Some(193), Some(1), None], &[(STOPPED, "prune"), (MISSING, "drill")]),
            ([Some(1), Some(193), Some(49)], &[(STOPPED, "audit"), (STOPPED, "drill")]),
            ([Some(-1); 3], &[]),
        ];
        for (ages, expected) in cases {
            let [prune, audit, drill] = ages.map(run);
            let notes = notes(&Upkeep::new(prune, audit, drill), &Settings::default(), NOW);
            assert_eq!(notes.len(), expected.len(), "{ages:?}");
            for (note, (code, command)) in notes.iter().zip(expected) {
                assert!(note.code == *code && !note.is_warning(), "{note:?}");
                assert!(note.text.commands().any(|it| it.code == *command), "{note:?}");
            }
        }
    }

    #[test]
    fn a_task_that_the_agents_run_needs_no_other_schedule() {
        let mut settings = Settings::default();
        settings.config.prune.cron = Some("@daily".to_owned());
        settings.config.drills.cron = Some("@daily".to_owned());
        let notes = notes(&Upkeep::default(), &settings, NOW);
        let commands: Vec<_> = notes.iter().map(|note| note.text.commands().count()).collect();
        assert_eq!(commands, [0, 2, 0]);
    }

    #[test]
    fn helm_values_are_advised_only_in_the_chart() {
        for is_in_helm_chart in [false, true] {
            let settings = Settings { is_in_helm_chart, ..Settings::default() };
            let text = &notes(&Upkeep::default(), &settings, NOW)[0].text;
            assert_eq!(text.to_string().contains("prune.enabled=true"), is_in_helm_chart, "{text}");
        }
    }

    #[test]
    fn clusters_with_the_same_lapse_share_a_note() {
        let runs = [None, Some(200), Some(1), None, Some(300)].map(run).into_iter();
        let notes = notes_for_clusters(UpkeepTask::Prune, runs, &Settings::default(), NOW);
        let codes: Vec<_> = notes.iter().map(|note| note.code.as_str()).collect();
        assert_eq!(codes, ["upkeep.not_recorded", "upkeep.stopped"]);
    }
}
