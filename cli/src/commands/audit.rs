//! `etcdr audit`: checks the integrity of the backups of one cluster or all clusters.

use std::cell::Cell;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::ValueEnum;
use etcdr_repository::{Identities, Repository, SnapshotName};
use etcdr_schemas::report::{
    AuditOrder, AuditOutcome, AuditReport, AuditSample, AuditSet, AuditState, Finding, Level,
};
use etcdr_schemas::units::Span;
use etcdr_schemas::{ClusterName, ExitCode, Progress};
use etcdr_setup::support::stop::{Interrupted, StopFlag};
use etcdr_setup::trust::TrustedRecipients;
use etcdr_setup::trust::memory::Memory;
use etcdr_upkeep::audit::{
    self, AuditRequest, Audited, Budget, Destination, Limits, Selection, Stop, kinds,
};
use etcdr_upkeep::{Error, exit_code};
use futures_util::StreamExt as _;

use super::verify::LevelArg;
use crate::failure::Result;
use crate::files::{self, ExternalSnapshots};
use crate::options::{Global, parse_duration};
use crate::overrides::ConfigOverrides;
use crate::shard::{ClusterFlags, RepeatFlag};
use crate::signals::SAVE_RESULTS_GRACE_PERIOD;
use crate::{context, output, progress, replicas};

mod render;
mod value_parsers;

/// Check the integrity of all backups of a cluster
///
/// Every audit reads all snapshot manifests and compares them with the stored objects. This finds
/// missing snapshot data, orphaned objects, a broken manifest chain, invalid signatures, and stale
/// or suspect snapshots. It then verifies the selected snapshots at --level. The levels content,
/// structure and semantic need a decryption key. The audit continues past snapshots that are
/// damaged or cannot be checked.
///
/// The segments of the change archive are verified at the same level: first those that `now` needs,
/// then those before a loss, and then the others, from where the last audit stopped.
///
/// The only thing that an audit writes to the repository is its report, under
/// <cluster>/reports/audits.
///
/// Exit codes: 3 if something needs attention, 12 if no snapshot could be checked because a key is
/// missing, 20 if data is damaged.
///
/// If the audit cannot check a snapshot, it lists the snapshot as `not checked`. The finding code
/// gives the reason: `snapshot.key` if no decryption key matches the snapshot, or
/// `snapshot.unchecked` for other errors. If the storage backend is unreachable for three snapshots
/// in a row, the audit stops and leaves those snapshots for the next run.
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
    ///
    /// To find out when each snapshot was verified, the audit reads up to 200 earlier reports,
    /// starting with the newest report.
    #[arg(long, value_enum)]
    order: Option<OrderArg>,

    /// Check only a random sample, such as 10% or 5 [default: all]
    ///
    /// The sample also limits the number of older segments that one audit verifies.
    #[arg(long, value_name = "PART", value_parser = value_parsers::parse_audit_sample)]
    sample: Option<AuditSample>,

    /// Repeat the sample of an earlier audit, using the seed from its report
    #[arg(long, value_name = "HEX", value_parser = value_parsers::parse_sampling_seed)]
    seed: Option<u64>,

    /// Read data that has already passed an audit only once in this period, such as 30d
    ///
    /// Use this for scheduled audits. They then share their work through their reports, on any
    /// number of hosts: with 30d, one night's audits read the new data, whatever has failed before,
    /// and about a thirtieth of the rest. The report includes the earlier results at the same
    /// level. If another audit is running, this one first waits for up to an hour. The flag has no
    /// effect on external snapshots.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, conflicts_with = "sample")]
    reverify: Option<Duration>,

    /// Maximum amount of data to read, such as 50GiB. Continue later with --resume
    ///
    /// The audit stops when the next snapshot would exceed the limit. Each level above `manifest`
    /// adds one pass over the data, so with `--level content`, for example, a snapshot counts as
    /// twice its stored size. A segment counts once. Reaching this limit or --max-time is not a
    /// failure, so the audit exits with code 0 and reports the state `out_of_budget`.
    #[arg(long, value_name = "SIZE", value_parser = value_parsers::parse_size)]
    max_bytes: Option<u64>,

    /// Start no more checks after this long, such as 2h. Continue later with --resume
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    max_time: Option<Duration>,

    /// Resume the last audit if it did not finish; otherwise start a new one
    ///
    /// If you also pass `--level`, `--order`, `--sample` or `--seed`, etcdr considers only audits
    /// that used the same values. Because audit reports are stored in the repository, an audit
    /// needs no local storage, and you can resume it on any host.
    #[arg(long)]
    resume: bool,

    /// Warn if the latest snapshot is older than this
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    max_age: Option<Duration>,

    /// Warn if the latest snapshot that passed an audit is older than this
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    max_verified_age: Option<Duration>,

    /// Minimum age of an orphaned object. Newer objects may belong to a snapshot in progress
    /// [config: prune.grace] [default: 1d]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    grace: Option<Duration>,

    /// Key for signing the report (minisign secret key without a password) [config:
    /// repository.signing_key]
    ///
    /// With `--public-key`, an audit ignores unsigned reports. It cannot resume from an unsigned
    /// report, or use one to decide which snapshots to check first. For this reason, pass
    /// `--signing-key` whenever you pass `--public-key`, so that the audit signs the reports that
    /// it stores.
    #[arg(long, value_name = "FILE", env = "ETCDR_SIGNING_KEY")]
    signing_key: Option<PathBuf>,

    /// Do not write a report to the repository
    ///
    /// If the audit cannot store its report, it still prints the result, adds the finding
    /// `report.unwritten` and exits with code 3.
    #[arg(long)]
    no_report: bool,

    /// Minimum interval between checkpoints, from which --resume continues a killed audit
    ///
    /// The interval between checkpoints is this value or 5% of the elapsed time, whichever is
    /// longer.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "30s")]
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
    /// Adds the flags that override settings in the configuration file.
    pub(super) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        overrides.set_path("--signing-key", "repository.signing_key", self.signing_key.as_deref());
        overrides.set("--grace", "prune.grace", self.grace.map(Span));
    }

    pub(super) async fn run(self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        let repository = if self.no_report && global.has_repository() {
            global.settings.open_reports_or_empty().await?
        } else {
            match global.open_reports_repository().await {
                Ok(repository) => repository,
                Err(error) => {
                    return Err(replicas::with_replica_hint(
                        global,
                        &SnapshotName::latest(),
                        error,
                    )
                    .await);
                }
            }
        };

        if self.last {
            let (report, key) =
                audit::last(&repository, &files::cluster_for_reports(global).await?).await?;
            output::print_stderr(format!("{key}:"));
            let code = exit_code::of_audit(&report, false);
            output::print(global.output, report, |report| render::render_report(report, true))?;
            return Ok(code);
        }

        if let Some(level) = self.level {
            files::ensure_verify_level_supported(global, level.into())?;
        }

        let auditor = Auditor {
            external_snapshots: ExternalSnapshots::open(global).await?,
            stop: Stop::new(stop.request_grace_period(SAVE_RESULTS_GRACE_PERIOD)),
            stop_flag: stop,
            progress: progress::for_stderr(global.quiet),
            quiet: global.quiet,
        };
        let mut budget = self.size_and_time_budget();
        if self.clusters.all_clusters {
            return self.audit_all_clusters(global, &repository, budget, auditor).await;
        }

        let now = context::now();
        let trusted = TrustedRecipients::load(&global.settings, &repository, now).await?;
        let cluster = match &auditor.external_snapshots {
            Some(files) => files.resolve_cluster().await?,
            None => global.cluster.clone(),
        };
        let request = self.build_request(global, cluster, trusted).await?;
        let report = auditor.print_result(auditor.audit(&repository, &request, &mut budget).await?);

        let code = exit_code::of_audit(&report, auditor.stop_flag.is_raised());

        let damaged: Vec<_> = report
            .results
            .iter()
            .filter(|result| {
                result.outcome == AuditOutcome::Damaged && auditor.external_snapshots.is_none()
            })
            .map(|result| result.id)
            .collect();
        for advice in replicas::repair_from_replica_advice(global, &damaged).await {
            output::print_stderr(advice.to_string());
        }

        output::print(global.output, report, |report| {
            render::render_report(report, !self.no_report)
        })?;
        Ok(code)
    }

    /// Audits each selected cluster. A cluster that cannot be audited does not stop the others.
    async fn audit_all_clusters(
        &self,
        global: &Global,
        repository: &Repository,
        budget: Budget,
        auditor: Auditor<'_>,
    ) -> Result<ExitCode> {
        let unknown_keys = if self.clusters.is_first_shard() {
            repository.unknown_root_keys().await?
        } else {
            Vec::new()
        };
        let unknown_key_finding = |key: String| {
            kinds::OBJECT_UNKNOWN.at(key, "this object is not part of an etcdr repository")
        };
        let mut findings: Vec<_> = unknown_keys.into_iter().map(unknown_key_finding).collect();

        let mut audits = Vec::new();
        let now = context::now();
        let trusted = TrustedRecipients::load(&global.settings, repository, now).await?;
        let clusters =
            self.clusters.list_clusters(global, auditor.external_snapshots.as_ref()).await?;
        let budget = Cell::new(budget);
        let audit = |cluster| {
            self.audit_or_reuse(global, repository, (cluster, &trusted), &budget, &auditor)
        };
        let level = self.level.map(Level::from);
        let mut results = Box::pin(audit::for_each_cluster(repository, clusters, level, audit));
        while let Some(result) = results.next().await {
            match result? {
                ClusterAudit::Reused(last) => {
                    if !global.quiet {
                        output::print_stderr(format!(
                            "{}: skipped, reusing the recent audit {}",
                            last.cluster, last.audit
                        ));
                    }
                    render::print_findings(&last);
                    audits.push(last);
                    continue;
                }
                ClusterAudit::Finished(audited) => audits.push(auditor.print_result(audited)),
                ClusterAudit::Failed(finding) => findings.push(finding),
            }
            if auditor.stop_flag.is_raised() {
                break;
            }
        }

        let is_interrupted = auditor.stop_flag.is_raised();
        let codes: Vec<_> =
            audits.iter().map(|audit| exit_code::of_audit(audit, is_interrupted)).collect();
        for finding in &findings {
            output::print_stderr(format!(
                "{}: {}: {}",
                finding.code, finding.place, finding.message
            ));
        }

        let code = exit_code::of_audits(&codes, !findings.is_empty());
        output::print(global.output, AuditSet { audits, findings }, |set| {
            render::render_reports(set, !self.no_report)
        })?;
        Ok(code)
    }

    /// Audits one of several clusters, unless it has a recent report.
    async fn audit_or_reuse(
        &self,
        global: &Global,
        repository: &Repository,
        (cluster, trusted): (ClusterName, &TrustedRecipients),
        budget: &Cell<Budget>,
        auditor: &Auditor<'_>,
    ) -> Result<ClusterAudit> {
        let mut request = self.build_request(global, cluster, trusted.clone()).await?;
        if let Some(last) = self.find_recent_report(global, repository, &request).await {
            if last.state == AuditState::Complete {
                return Ok(ClusterAudit::Reused(last));
            }
            request.resume = true;
            request.selection.level = Some(last.settings.level);
        }

        let mut remaining = budget.get();
        let result = auditor.audit(repository, &request, &mut remaining).await;
        budget.set(remaining);
        match result {
            Ok(audited) => Ok(ClusterAudit::Finished(audited)),
            Err(Error::AuditInterrupted) => Err(Interrupted.into()),
            Err(error) => Ok(ClusterAudit::Failed(
                kinds::CLUSTER_UNCHECKED.at(request.cluster.to_string(), error.to_string()),
            )),
        }
    }

    /// Returns a recent report that covers `request`, so that a restarted shard can reuse or resume
    /// it. Always returns `None` without `--shard`.
    async fn find_recent_report(
        &self,
        global: &Global,
        repository: &Repository,
        request: &AuditRequest,
    ) -> Option<AuditReport> {
        self.clusters.shard?;
        let (last, _) = audit::last(repository, &request.cluster).await.ok()?;
        let has_files = global.settings.config.repository.has_files();
        let is_covered = request.selection.is_covered_by(&last, has_files);
        (self.repeat.is_report_recent(last.written_at) && is_covered).then_some(last)
    }

    /// Returns the size and time limits from `--max-bytes` and `--max-time`.
    fn size_and_time_budget(&self) -> Budget {
        let span = self.max_time.and_then(|time| chrono::Duration::from_std(time).ok());
        let until = span.and_then(|span| context::now().checked_add_signed(span));
        Budget { bytes: self.max_bytes, until, ..Budget::default() }
    }

    /// Builds the request for auditing `cluster`.
    async fn build_request(
        &self,
        global: &Global,
        cluster: ClusterName,
        recipients: TrustedRecipients,
    ) -> Result<AuditRequest> {
        let level = self.level.map(Level::from);
        // Do not read the key files for levels that need no decryption key. A resumed audit may use
        // a higher level than the default.
        let identities = match level {
            _ if global.settings.config.repository.has_files() => Identities::none(),
            Some(Level::Manifest | Level::Object) => Identities::none(),
            None if !self.resume => Identities::none(),
            _ => global.load_identities()?,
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
        let to_time_delta =
            |time: Duration| chrono::Duration::from_std(time).unwrap_or(chrono::Duration::MAX);
        let secondaries = replicas::list_secondary_snapshots(global, &cluster).await;

        Ok(AuditRequest {
            cluster,
            secondaries,
            selection: Selection { level, order, sample: self.sample, seed: self.seed },
            resume: self.resume,
            reverify: self.reverify,
            limits: Limits {
                max_age: self.max_age.map(to_time_delta),
                max_verified_age: self.max_verified_age.map(to_time_delta),
                grace: to_time_delta(global.settings.config.prune.grace.0),
            },
            recipients,
            memory: Memory::from_settings(&global.settings),
            identities,
            scratch_dir: Some(std::env::temp_dir()),
            destination,
            checkpoint: to_time_delta(self.checkpoint),
            nonce: u32::from_le_bytes(context::random_bytes()?),
            seed: u64::from_le_bytes(context::random_bytes()?),
            tool_version: context::VERSION.to_owned(),
        })
    }
}

/// The result for one of several clusters, which has not been printed yet.
enum ClusterAudit {
    Reused(AuditReport),
    Finished(Audited),
    Failed(Finding),
}

/// The state that is shared by the audits of all clusters in one run.
struct Auditor<'a> {
    /// The external snapshots to audit, or `None` for a native repository.
    external_snapshots: Option<ExternalSnapshots<'a>>,
    stop: Stop,
    stop_flag: StopFlag,
    progress: Arc<dyn Progress>,
    quiet: bool,
}

impl Auditor<'_> {
    /// Audits one cluster.
    async fn audit(
        &self,
        repository: &Repository,
        request: &AuditRequest,
        budget: &mut Budget,
    ) -> Result<Audited, Error> {
        let stop = &mut self.stop.clone();
        let progress = &self.progress;
        let clock = &context::now;

        match self.external_snapshots.as_ref().map(ExternalSnapshots::fetcher) {
            Some(files) => {
                audit::run_on_files(files, repository, request, budget, clock, stop).await
            }
            None => audit::run(repository, request, budget, clock, stop, progress).await,
        }
    }

    /// Prints the findings of an audit to stderr, and returns its report.
    fn print_result(&self, audited: Audited) -> AuditReport {
        let Audited { report, resumed, key } = audited;

        if resumed && !self.quiet {
            output::print_stderr(format!(
                "resumed audit {}, started at {}",
                report.audit, report.started_at
            ));
        }
        render::print_findings(&report);
        if let Some(key) = key.filter(|_| !self.quiet) {
            output::print_stderr(format!("report: {key}"));
        }
        report
    }
}
