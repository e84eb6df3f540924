//! `etcdr audit`: from the flags to an audit of one cluster or all, and its exit code.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use etcdr_operations::audit::{
    self, AuditRequest, Audited, Budget, Destination, Error, Limits, Selection, Stop, kinds,
};
use etcdr_operations::exit_code;
use etcdr_operations::stop::{Interrupted, StopFlag};
use etcdr_operations::trust::TrustedRecipients;
use etcdr_operations::trust::memory::Memory;
use etcdr_repository::{Identities, Repository, SnapshotName};
use etcdr_schemas::report::{
    AuditOrder, AuditOutcome, AuditReport, AuditSample, AuditSet, AuditState, Level,
};
use etcdr_schemas::units::Span;
use etcdr_schemas::{ClusterName, ExitCode, Progress};

use super::verify::LevelArg;
use crate::failure::Result;
use crate::files::{self, Files};
use crate::layers::Layers;
use crate::options::{Global, duration};
use crate::shard::{ClusterFlags, RepeatFlag};
use crate::signals::WIND_UP;
use crate::{context, output, progress, replicas};

mod show;
mod sizes;

/// Check the integrity of all backups of a cluster
///
/// Every audit reads all snapshot manifests and compares them with the stored objects. This finds
/// missing snapshot data, orphaned objects, a broken manifest chain, invalid signatures, and stale
/// or suspect snapshots. It then verifies the selected snapshots at --level. The levels content,
/// structure and semantic need a decryption key. The audit continues past snapshots that are
/// damaged or cannot be checked.
///
/// The only thing that an audit writes to the repository is its report, under
/// <cluster>/reports/audits.
///
/// Exit codes: 3 if something needs attention, 12 if no snapshot could be checked because a key is
/// missing, 20 if data is damaged.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr audit --max-age 2h
  etcdr audit --level semantic --sample 10% --identity keys/identity.txt")]
pub(super) struct Args {
    /// Verification level [default: object, or structure for external snapshots]
    #[arg(long, value_enum)]
    level: Option<LevelArg>,

    #[command(flatten)]
    clusters: ClusterFlags,

    #[command(flatten)]
    repeat: RepeatFlag,

    /// Which snapshots to check first [default: newest]
    #[arg(long, value_enum)]
    order: Option<OrderArg>,

    /// Check only a random sample, such as 10% or 5 [default: all]
    #[arg(long, value_name = "PART", value_parser = sizes::sample)]
    sample: Option<AuditSample>,

    /// Repeat the sample of an earlier audit, using the seed from its report
    #[arg(long, value_name = "HEX", value_parser = sizes::seed)]
    seed: Option<u64>,

    /// Maximum amount of data to read, such as 50GiB. Continue later with --resume
    #[arg(long, value_name = "SIZE", value_parser = sizes::bytes)]
    max_bytes: Option<u64>,

    /// Start no more checks after this long, such as 2h. Continue later with --resume
    #[arg(long, value_name = "TIME", value_parser = duration)]
    max_time: Option<Duration>,

    /// Resume the last audit if it did not finish; otherwise start a new one
    #[arg(long)]
    resume: bool,

    /// Warn if the latest snapshot is older than this
    #[arg(long, value_name = "TIME", value_parser = duration)]
    max_age: Option<Duration>,

    /// Warn if the latest snapshot that passed an audit is older than this
    #[arg(long, value_name = "TIME", value_parser = duration)]
    max_verified_age: Option<Duration>,

    /// Minimum age of an orphaned object. Newer objects may belong to a snapshot in progress
    /// [config: prune.grace] [default: 1d]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    grace: Option<Duration>,

    /// Key for signing the report (minisign secret key without a password) [config:
    /// repository.signing_key]
    #[arg(long, value_name = "FILE", env = "ETCDR_SIGNING_KEY")]
    signing_key: Option<PathBuf>,

    /// Do not write a report to the repository
    #[arg(long)]
    no_report: bool,

    /// Minimum interval between checkpoints, from which --resume continues a killed audit
    #[arg(long, value_name = "TIME", value_parser = duration, default_value = "30s")]
    checkpoint: Duration,

    /// Print the latest report instead of running an audit. With --public-key, its signature is
    /// verified
    #[arg(long, conflicts_with_all = ["resume", "no_report", "all_clusters"])]
    last: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum OrderArg {
    /// Newest snapshots first
    Newest,
    /// Unverified snapshots first, then the least recently verified
    OldestVerified,
}

impl Args {
    /// What was typed, over the file.
    pub(super) fn layer(&self, over: &mut Layers) {
        over.path("--signing-key", "repository.signing_key", self.signing_key.as_deref());
        over.set("--grace", "prune.grace", self.grace.map(Span));
    }

    pub(super) async fn run(self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        let repository = if self.no_report && global.names_repository() {
            global.settings.open_reports_or_empty().await?
        } else {
            match global.open_reports().await {
                Ok(repository) => repository,
                Err(error) => {
                    return Err(replicas::advised(global, &SnapshotName::latest(), error).await);
                }
            }
        };
        if self.last {
            let (report, key) = audit::last(&repository, &files::cluster(global).await?).await?;
            output::say(format!("{key}:"));
            let code = exit_code::of_audit(&report, false);
            output::print(global.output, report, show::one)?;
            return Ok(code);
        }
        if let Some(level) = self.level {
            files::check_level(global, level.into())?;
        }
        let tools = Tools {
            files: Files::open(global).await?,
            stop: Stop::new(stop.wind_up(WIND_UP)),
            flag: stop,
            progress: progress::for_stderr(global.quiet),
            quiet: global.quiet,
        };
        let mut budget = self.budget();
        if self.clusters.all_clusters {
            return self.all(global, &repository, &mut budget, tools).await;
        }
        let now = context::now();
        let trusted = TrustedRecipients::of(&global.settings, &repository, now).await?;
        let cluster = match &tools.files {
            Some(files) => files.cluster().await?,
            None => global.cluster.clone(),
        };
        let request = self.request(global, cluster, trusted).await?;
        let report = tools.audit(&repository, &request, &mut budget).await?;
        let code = exit_code::of_audit(&report, tools.flag.is_raised());
        let damaged = report.results.iter().filter(|one| one.outcome == AuditOutcome::Damaged);
        let damaged: Vec<_> = damaged.map(|one| one.id).filter(|_| tools.files.is_none()).collect();
        for advice in replicas::mending(global, &damaged).await {
            output::say(advice.to_string());
        }
        output::print(global.output, report, show::one)?;
        Ok(code)
    }

    /// One cluster after the other; one that cannot be audited does not stop the others.
    async fn all(
        &self,
        global: &Global,
        repository: &Repository,
        budget: &mut Budget,
        tools: Tools<'_>,
    ) -> Result<ExitCode> {
        let unknown_keys = if self.clusters.is_first() {
            repository.unknown_root_keys().await?
        } else {
            Vec::new()
        };
        let unknown = |key: String| {
            kinds::OBJECT_UNKNOWN.at(key, "this object is not part of an etcdr repository")
        };
        let mut findings: Vec<_> = unknown_keys.into_iter().map(unknown).collect();
        let mut audits = Vec::new();
        let now = context::now();
        let trusted = TrustedRecipients::of(&global.settings, repository, now).await?;
        for cluster in self.clusters.list(global, tools.files.as_ref()).await? {
            let mut request = self.request(global, cluster.clone(), trusted.clone()).await?;
            match self.reported(global, repository, &request).await {
                Some(last) if last.state == AuditState::Complete => {
                    if !global.quiet {
                        output::say(format!(
                            "{cluster}: skipped, reusing the recent audit {}",
                            last.audit
                        ));
                    }
                    show::findings(&last);
                    audits.push(last);
                    continue;
                }
                Some(last) => {
                    (request.resume, request.selection.level) = (true, Some(last.settings.level));
                }
                None => {}
            }
            match tools.audit(repository, &request, budget).await {
                Ok(report) => audits.push(report),
                Err(Error::AuditInterrupted) => return Err(Interrupted.into()),
                Err(error) => findings
                    .push(kinds::CLUSTER_UNCHECKED.at(cluster.to_string(), error.to_string())),
            }
            if tools.flag.is_raised() {
                break;
            }
        }
        let stopped = tools.flag.is_raised();
        let codes: Vec<_> =
            audits.iter().map(|report| exit_code::of_audit(report, stopped)).collect();
        for finding in &findings {
            output::say(format!("{}: {}: {}", finding.code, finding.place, finding.message));
        }
        let code = exit_code::of_audits(&codes, !findings.is_empty());
        output::print(global.output, AuditSet { audits, findings }, show::all)?;
        Ok(code)
    }

    /// The report that this shard wrote before it was started again.
    async fn reported(
        &self,
        global: &Global,
        repository: &Repository,
        request: &AuditRequest,
    ) -> Option<AuditReport> {
        self.clusters.shard?;
        let (last, _) = audit::last(repository, &request.cluster).await.ok()?;
        let has_files = global.settings.config.repository.has_files();
        let is_covered = request.selection.is_covered_by(&last, has_files);
        (self.repeat.counts(last.written_at) && is_covered).then_some(last)
    }

    fn budget(&self) -> Budget {
        let span = self.max_time.and_then(|time| chrono::Duration::from_std(time).ok());
        let until = span.and_then(|span| context::now().checked_add_signed(span));
        Budget { bytes: self.max_bytes, until, ..Budget::default() }
    }

    async fn request(
        &self,
        global: &Global,
        cluster: ClusterName,
        recipients: TrustedRecipients,
    ) -> Result<AuditRequest> {
        let level = self.level.map(Level::from);
        // Levels that need no key must not ask for the file that holds one. A resumed audit may be
        // deeper.
        let identities = match level {
            _ if global.settings.config.repository.has_files() => Identities::none(),
            Some(Level::Manifest | Level::Object) => Identities::none(),
            None if !self.resume => Identities::none(),
            _ => global.identities()?,
        };
        let destination = if self.no_report {
            Destination::Nowhere
        } else {
            Destination::Repository(global.settings.signing_key()?)
        };
        let order = self.order.map(|order| match order {
            OrderArg::Newest => AuditOrder::Newest,
            OrderArg::OldestVerified => AuditOrder::OldestVerified,
        });
        let span =
            |time: Duration| chrono::Duration::from_std(time).unwrap_or(chrono::Duration::MAX);
        let secondaries = replicas::snapshots(global, &cluster).await;
        Ok(AuditRequest {
            cluster,
            secondaries,
            selection: Selection { level, order, sample: self.sample, seed: self.seed },
            resume: self.resume,
            limits: Limits {
                max_age: self.max_age.map(span),
                max_verified_age: self.max_verified_age.map(span),
                grace: span(global.settings.config.prune.grace.0),
            },
            recipients,
            memory: Memory::of(&global.settings),
            identities,
            scratch_dir: Some(std::env::temp_dir()),
            destination,
            checkpoint: span(self.checkpoint),
            nonce: u32::from_le_bytes(context::random()?),
            seed: u64::from_le_bytes(context::random()?),
            tool_version: context::VERSION.to_owned(),
        })
    }
}

struct Tools<'a> {
    /// What is audited, where the repository holds other programs' files.
    files: Option<Files<'a>>,
    stop: Stop,
    flag: StopFlag,
    progress: Arc<dyn Progress>,
    quiet: bool,
}

impl Tools<'_> {
    /// Audits one cluster and prints on stderr what was found.
    async fn audit(
        &self,
        repository: &Repository,
        request: &AuditRequest,
        budget: &mut Budget,
    ) -> Result<AuditReport, Error> {
        let (mut stop, progress) = (self.stop.clone(), &self.progress);
        let (clock, stop) = (&context::now, &mut stop);
        let audited = match self.files.as_ref().map(Files::fetcher) {
            Some(files) => {
                audit::run_on_files(files, repository, request, budget, clock, stop).await?
            }
            None => audit::run(repository, request, budget, clock, stop, progress).await?,
        };
        let Audited { report, resumed, key } = audited;
        if resumed && !self.quiet {
            output::say(format!(
                "resumed audit {}, started at {}",
                report.audit, report.started_at
            ));
        }
        show::findings(&report);
        if let Some(key) = key.filter(|_| !self.quiet) {
            output::say(format!("report: {key}"));
        }
        Ok(report)
    }
}
