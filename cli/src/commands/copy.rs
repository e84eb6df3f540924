//! `etcdr copy`: copies snapshots from one repository to another.

use std::path::PathBuf;

use chrono::{DateTime, TimeDelta, Utc};
use clap::ArgGroup;
use etcdr_repository::{Repository, SnapshotName};
use etcdr_schemas::config::Period;
use etcdr_schemas::report::{CopiedSnapshot, CopyOutcome, CopyReport, CopySet};
use etcdr_schemas::units::format_bytes;
use etcdr_schemas::{ExitCode, HasNotices as _, NoticeKind, SnapshotId};
use etcdr_setup::alias::{self, Relation};
use etcdr_setup::{key_pairs, trust};
use etcdr_upkeep::copy::{
    Copied, CopyChanges, CopyContext, CopyFiles, CopyRequest, Survey, Wanted,
};
use etcdr_upkeep::exit_code;

use super::rerun::require_clear_period;
use crate::exit::CliError;
use crate::failure::{Failure, Result};
use crate::files::ExternalSnapshots;
use crate::options::Global;
use crate::overrides::ConfigOverrides;
use crate::shard::{ClusterFlags, ClusterOutcomes};
use crate::short_ids::ShortSnapshotIds;
use crate::{context, output, progress, resolve, times};

/// Copy snapshots to another repository
///
/// Snapshots are copied byte for byte. No decryption key is needed, and a copy is decrypted with
/// the same keys as the original. Snapshots that the destination already has are skipped, so you
/// can resume an interrupted copy by running it again.
///
/// A snapshot that was deliberately deleted from the destination is copied only if you name it.
/// Holds are copied, but deletions are not. With --all or --since, the change archive is copied
/// too. An interrupted copy of it may leave holes. Until the next run fills them, a restore that
/// needs the missing changes is refused, and names the last point before them.
///
/// To verify each copy, the command checks the snapshot data against the snapshot's manifest while
/// reading from the source, and then reads the copy back from the destination. It writes the
/// manifest to the destination last. If a snapshot is corrupt in the source repository, etcdr skips
/// it, copies the remaining snapshots and exits with code 20.
#[derive(Debug, clap::Args)]
#[command(group = ArgGroup::new("which").args(["names", "all", "since"]).required(true))]
#[command(after_long_help = "Examples:
  etcdr copy --all --to s3://other-bucket/etcd
  etcdr copy --all --repository files+s3://backups/k3s --to s3://bucket/etcd")]
pub(super) struct Args {
    /// Snapshots to copy. Each is latest, latest~N, a snapshot ID or a unique part of one, @TIME or
    /// @rREVISION
    ///
    /// If you name a snapshot that already exists in the destination, etcdr verifies the existing
    /// copy, and uploads the snapshot again if the copy's data is corrupt or missing. Snapshots
    /// that were deliberately deleted from the destination in the last 90 days are copied only if
    /// you name them.
    #[arg(value_name = "NAME")]
    names: Vec<SnapshotName>,

    /// Copy all snapshots of the cluster, newest first
    #[arg(long)]
    all: bool,

    /// Copy the snapshots saved since this time, such as 2026-11-22T07:00:00Z or 7d
    ///
    /// Older snapshots are copied too if they are needed to restore `now`, or the last point
    /// before a restore, rollback, reset or fork.
    ///
    /// Write `6mo` for months, or `6min` for minutes. `6m` and a number without a unit are refused.
    #[arg(long, value_name = "TIME", value_parser = parse_copy_cutoff)]
    since: Option<CopyCutoff>,

    /// Destination repository, by URL or configured name. It must already exist
    ///
    /// If its URL is not in your configuration, etcdr accesses it with the settings from the
    /// `repository` section and from environment variables. The name `primary` refers to the
    /// repository that is defined in the `repository` section of the configuration file.
    #[arg(long, value_name = "URL|NAME")]
    to: String,

    /// Key for signing the record that marks these snapshots as copies (minisign secret key).
    /// Readers that verify signatures need this record, which is written once [config:
    /// repository.signing_key]
    #[arg(long, value_name = "FILE", env = "ETCDR_SIGNING_KEY")]
    signing_key: Option<PathBuf>,

    /// Show what would be copied, without copying
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    clusters: ClusterFlags,
}

/// The value of `--since`: an absolute time, or a duration before now.
#[derive(Debug, Clone)]
enum CopyCutoff {
    Time(DateTime<Utc>),
    Ago(Period),
}

fn parse_copy_cutoff(text: &str) -> Result<CopyCutoff, String> {
    match text.strip_prefix('-').unwrap_or(text).parse() {
        Ok(period) => Ok(CopyCutoff::Ago(period)),
        Err(_) => times::parse_time(text).map(CopyCutoff::Time),
    }
}

impl Args {
    /// Adds the flags that override settings in the configuration file.
    pub(super) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        overrides.set_path("--signing-key", "repository.signing_key", self.signing_key.as_deref());
    }

    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        if let Some(CopyCutoff::Ago(period)) = &self.since {
            require_clear_period("--since", Some(period))?;
        }

        let from = match ExternalSnapshots::open(global).await? {
            Some(files) => CopySource::ExternalSnapshots(files),
            None => CopySource::NativeRepository(global.open_repository().await?),
        };
        let target = global.settings.at(&self.to)?;
        output::print_notices(&target.server_encryption_notices(), global.quiet);
        let to = target.open().await?.with_signer(global.settings.signing_key()?);

        if self.clusters.all_clusters {
            return self.copy_all_clusters(global, &from, &to).await;
        }

        reject_self_copy(global, &from, &to).await?;
        let result = self.copy_cluster(global, &from, &to).await?;
        let code = report_warnings(&result);
        output::print(global.output, result.report, render_text)?;
        // After a failure, the report of what was copied is still printed before the command fails.
        result.failure.map_or(Ok(code), Err)
    }

    /// Copies each selected cluster in turn. Snapshots that the destination already has are
    /// skipped, so a restarted shard does not need a report to avoid repeating work.
    async fn copy_all_clusters(
        &self,
        global: &Global,
        from: &CopySource<'_>,
        to: &Repository,
    ) -> Result<ExitCode> {
        let files =
            if let CopySource::ExternalSnapshots(files) = from { Some(files) } else { None };
        let clusters = self.clusters.list_clusters(global, files).await?;
        if let Some(first) = clusters.first() {
            reject_self_copy(&global.for_cluster(first), from, to).await?;
        }

        let mut copies = Vec::new();
        let mut outcomes = ClusterOutcomes::default();
        for cluster in clusters {
            let failure = match self.copy_cluster(&global.for_cluster(&cluster), from, to).await {
                Ok(result) => {
                    outcomes.exit_codes.push(report_warnings(&result));
                    copies.push(result.report);
                    result.failure
                }
                Err(error) => Some(error),
            };
            if let Some(error) = failure {
                outcomes.record_failure(cluster, error)?;
            }
        }

        let code = outcomes.exit_code();
        output::print(global.output, CopySet { copies, failures: outcomes.failures }, |set| {
            let sections = set
                .copies
                .iter()
                .map(|report| format!("{}:\n{}", report.cluster, render_text(report)));
            sections.collect::<Vec<_>>().join("\n\n")
        })?;
        Ok(code)
    }

    /// Copies the cluster that `global` selects.
    async fn copy_cluster(
        &self,
        global: &Global,
        from: &CopySource<'_>,
        to: &Repository,
    ) -> Result<ClusterCopyResult> {
        match from {
            CopySource::NativeRepository(from) => self.copy_snapshots(global, from, to).await,
            CopySource::ExternalSnapshots(from) => self.copy_external_files(global, from, to).await,
        }
    }

    /// Copies snapshots from a native repository. Unless specific snapshots were named, also copies
    /// the change archive.
    async fn copy_snapshots(
        &self,
        global: &Global,
        from: &Repository,
        to: &Repository,
    ) -> Result<ClusterCopyResult> {
        let mut ids = Vec::new();
        let mut has_lookup_warnings = false;
        for name in &self.names {
            let (id, code) = resolve::find_snapshot_in(global, from, name).await?;
            has_lookup_warnings |= code == ExitCode::Warnings;
            ids.push(id);
        }

        let cluster = &global.cluster;
        let request = CopyRequest { from, to, cluster, wanted: self.select_snapshots(ids)? };
        let changes = self.names.is_empty().then_some(CopyChanges { from, to, cluster });

        if self.dry_run {
            let mut report = request.plan(context::now()).await?;
            if let Some(changes) = changes {
                report.changes = Some(changes.plan().await?);
            }
            return Ok(ClusterCopyResult { report, has_lookup_warnings, failure: None });
        }

        let progress = progress::for_stderr(global.quiet);
        let attendants = CopyContext {
            clock: &context::now,
            progress: progress.as_ref(),
            turn: &|| Box::pin(std::future::ready(())),
            goes_on: &|| true,
        };
        let survey = Survey::take(from, to, cluster, None).await?;
        let Copied { mut report, mut failure } = request.run(&survey, &attendants).await;

        if let Some(changes) = changes.filter(|_| failure.is_none()) {
            match changes.copy_all(&|| true).await {
                Ok((changes, _)) => report.changes = Some(changes),
                Err(error) => failure = Some(error),
            }
        }
        Ok(ClusterCopyResult { report, has_lookup_warnings, failure: failure.map(Into::into) })
    }

    /// Imports external snapshots into the destination repository.
    async fn copy_external_files(
        &self,
        global: &Global,
        from: &ExternalSnapshots<'_>,
        to: &Repository,
    ) -> Result<ClusterCopyResult> {
        let files = &from.list_cluster_files(&global.cluster).await?;
        let target = &global.settings.at(&self.to)?;

        let mut ids = Vec::new();
        for name in &self.names {
            let mut ordered = files.clone();
            let disorder = from.fetcher().order_for_name(&mut ordered, name).await;
            let file = ordered.find(name)?;
            output::print_notices(&ordered.choice_notices(name, file), global.quiet);
            output::print_notices(disorder.as_slice(), global.quiet);
            ids.push(file.facts.id);
        }

        let request = CopyFiles {
            fetcher: from.fetcher(),
            files,
            wanted: self.select_snapshots(ids)?,
            to,
            target,
            cluster: &global.cluster,
            seed: u32::from_le_bytes(context::random_bytes()?),
            tool_version: context::VERSION,
        };

        if self.dry_run {
            return Ok(ClusterCopyResult {
                report: request.plan().await?,
                has_lookup_warnings: false,
                failure: None,
            });
        }

        let trusted = trust::assess_recipients(target, to, context::now()).await?.record()?;
        let (mut report, failure) = request.run(trusted.recipients.as_ref(), &context::now).await?;
        report.add_notices(trusted.warning().cloned());
        report.add_notices(
            key_pairs::check_signing_keys(target)
                .map(|fault| NoticeKind::KeysSigningMismatch.with(fault.text)),
        );
        Ok(ClusterCopyResult {
            report,
            has_lookup_warnings: false,
            failure: failure.map(Into::into),
        })
    }

    /// Returns the selection of snapshots to copy. `named_ids` are the IDs that the `NAME`
    /// arguments resolved to.
    fn select_snapshots(&self, named_ids: Vec<SnapshotId>) -> Result<Wanted, CliError> {
        let time = match &self.since {
            None if self.all => return Ok(Wanted::All),
            None => return Ok(Wanted::Named(named_ids)),
            Some(CopyCutoff::Time(time)) => Some(*time),
            Some(CopyCutoff::Ago(period)) => TimeDelta::from_std(period.span().0)
                .ok()
                .and_then(|span| context::now().checked_sub_signed(span)),
        };
        let too_long_error = || {
            CliError::usage("the --since duration is too long", "Pass --all to copy all snapshots.")
        };
        time.map(Wanted::Since).ok_or_else(too_long_error)
    }
}

/// The repository that snapshots are copied from.
enum CopySource<'a> {
    /// A native etcdr repository.
    NativeRepository(Repository),
    /// A repository of external snapshots.
    ExternalSnapshots(ExternalSnapshots<'a>),
}

/// The result of copying one cluster.
struct ClusterCopyResult {
    report: CopyReport,
    /// Whether resolving a snapshot name produced a warning.
    has_lookup_warnings: bool,
    /// The error that ended the copy early, if any.
    failure: Option<Failure>,
}

/// Returns an error if the source and destination are the same repository, even under different
/// URLs.
async fn reject_self_copy(global: &Global, from: &CopySource<'_>, to: &Repository) -> Result<()> {
    let CopySource::NativeRepository(from) = from else { return Ok(()) };
    let instance = context::random_hex::<8>()?;
    let prober = context::storage_probe_writer(&instance);

    let is_same_repository =
        match alias::compare(to, from, &global.cluster, prober, context::now()).await {
            Relation::Distinct | Relation::Replica => false,
            Relation::Same => true,
            // Any error that prevents the comparison will also make the copy fail.
            Relation::Unknown(_) => from.location() == to.location(),
        };
    let location = to.location().to_string();
    if is_same_repository {
        Err(etcdr_upkeep::Error::CopyIntoItself { location }.into())
    } else {
        Ok(())
    }
}

/// Prints the warnings and notes of a copy, and returns its exit code.
fn report_warnings(result: &ClusterCopyResult) -> ExitCode {
    let ClusterCopyResult { report, has_lookup_warnings, .. } = result;
    output::print_notices(&report.notices(), false);
    exit_code::with_warnings(exit_code::of_copy(report), *has_lookup_warnings)
}

/// Renders a table of the snapshots, followed by the totals.
fn render_text(report: &CopyReport) -> String {
    let ids = ShortSnapshotIds::new(report.snapshots.iter().map(|snapshot| &snapshot.id));
    let rows: Vec<_> = report
        .snapshots
        .iter()
        .map(|snapshot| {
            let reason = snapshot.reason.clone().unwrap_or_default();
            [
                ids.abbreviate(&snapshot.id),
                format_bytes(snapshot.stored_size),
                copy_status_text(snapshot, report.dry_run),
                reason,
            ]
        })
        .collect();

    let totals = &report.totals;
    let verb_prefix = if report.dry_run { "would be " } else { "" };
    let mut text = String::new();
    if !rows.is_empty() {
        let columns = [("ID", 0), ("STORED", 1), ("STATUS", 0), ("REASON", 0)];
        text = output::render_table(columns, &rows) + "\n\n";
    }
    let size = format_bytes(totals.copied_bytes);
    text += &format!(
        "{} {verb_prefix}copied ({size}), {} already present",
        totals.copied, totals.there
    );

    if let Some(changes) = &report.changes {
        if changes.segments > 0 {
            text += &format!(
                "\n{} of archived changes {verb_prefix}copied",
                format_bytes(changes.bytes)
            );
        }
        for key in &changes.damaged {
            text += &format!("\nNOT COPIED: {key} is damaged in the source repository");
        }
        for timeline in &changes.apart {
            text += &format!(
                "\nNOT COPIED: the destination has different changes for timeline {timeline}; copy \
                 to another directory or prefix"
            );
        }
    }

    for (count, description) in [
        (
            totals.deleted_there,
            "skipped (deliberately deleted from the destination): pass the ID to copy a snapshot \
             anyway",
        ),
        (totals.damaged, "NOT COPIED: damaged or unusable in the source repository"),
        (totals.missing, "still missing: run the command again"),
    ] {
        if count > 0 {
            text += &format!("\n{count} {description}");
        }
    }
    text
}

/// Returns the text of the STATUS column for one snapshot.
fn copy_status_text(snapshot: &CopiedSnapshot, dry_run: bool) -> String {
    let text = match snapshot.outcome {
        CopyOutcome::Missing if dry_run => "would be copied",
        CopyOutcome::Missing => "missing",
        CopyOutcome::Copied => "copied",
        CopyOutcome::There => "already present",
        CopyOutcome::DeletedThere => "deleted in destination",
        CopyOutcome::Damaged => "DAMAGED",
        CopyOutcome::Refused => "REJECTED",
        CopyOutcome::Gone => "no longer in source",
        CopyOutcome::Incomplete => "incomplete",
    };
    text.to_owned()
}
