//! `etcdr copy`: snapshots of one repository, copied into another.

use std::path::PathBuf;

use chrono::{DateTime, TimeDelta, Utc};
use clap::ArgGroup;
use etcdr_operations::alias::{self, Relation};
use etcdr_operations::copy::{
    self, Attendants, Copied, CopyChanges, CopyFiles, CopyRequest, Survey, Wanted,
};
use etcdr_operations::{exit_code, key_pairs, trust};
use etcdr_repository::{Repository, SnapshotName};
use etcdr_schemas::report::{CopiedSnapshot, CopyOutcome, CopyReport, CopySet};
use etcdr_schemas::units::Span;
use etcdr_schemas::{ExitCode, HasNotices as _, NoticeKind, NoticeLevel, SnapshotId};

use crate::exit::CliError;
use crate::failure::{Failure, Result};
use crate::files::Files;
use crate::layers::Layers;
use crate::options::Global;
use crate::shard::{ClusterFlags, Outcomes};
use crate::short_ids::ShortIds;
use crate::{context, output, progress, resolve, times};

/// Copy snapshots to another repository
///
/// Snapshots are copied byte for byte. No decryption key is needed, and a copy is decrypted with
/// the same keys as the original. Snapshots that the destination already has are skipped, so you
/// can resume an interrupted copy by running it again.
///
/// A snapshot that was deliberately deleted from the destination is copied only if you name it.
/// Holds are copied, but deletions are not. With --all or --since, the change archive is copied
/// too.
#[derive(Debug, clap::Args)]
#[command(group = ArgGroup::new("which").args(["names", "all", "since"]).required(true))]
#[command(after_long_help = "Examples:
  etcdr copy --all --to s3://other-bucket/etcd
  etcdr copy --all --repository files+s3://backups/k3s --to s3://bucket/etcd")]
pub(super) struct Args {
    /// Snapshots to copy. Each is latest, latest~N, a snapshot ID or a unique part of one, @TIME or
    /// @rREVISION
    #[arg(value_name = "NAME")]
    names: Vec<SnapshotName>,

    /// Copy all snapshots of the cluster, newest first
    #[arg(long)]
    all: bool,

    /// Copy the snapshots saved since this time, such as 2026-11-22T07:00:00Z or 7d
    #[arg(long, value_name = "TIME", value_parser = since)]
    since: Option<Since>,

    /// Destination repository, by URL or configured name. It must already exist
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

/// From when on.
#[derive(Debug, Clone, Copy)]
enum Since {
    Time(DateTime<Utc>),
    Last(Span),
}

fn since(text: &str) -> Result<Since, String> {
    text.parse().map(Since::Last).or_else(|_| times::time(text).map(Since::Time))
}

impl Args {
    /// What was typed, over the file.
    pub(super) fn layer(&self, over: &mut Layers) {
        over.path("--signing-key", "repository.signing_key", self.signing_key.as_deref());
    }

    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        let from = match Files::open(global).await? {
            Some(files) => Source::Files(files),
            None => Source::Snapshots(global.open().await?),
        };
        let to = global.settings.at(&self.to)?.open().await?;
        let to = to.with_signer(global.settings.signing_key()?);
        if self.clusters.all_clusters {
            return self.all_clusters(global, &from, &to).await;
        }
        refuse_itself(global, &from, &to).await?;
        let done = self.one(global, &from, &to).await?;
        let code = conclude(&done);
        output::print(global.output, done.report, human)?;
        // What was copied is shown, and the command fails.
        done.failure.map_or(Ok(code), Err)
    }

    /// One cluster after the other. What is there already is not sent again, so a shard that is
    /// started again needs no report.
    async fn all_clusters(
        &self,
        global: &Global,
        from: &Source<'_>,
        to: &Repository,
    ) -> Result<ExitCode> {
        let files = if let Source::Files(files) = from { Some(files) } else { None };
        let clusters = self.clusters.list(global, files).await?;
        if let Some(first) = clusters.first() {
            refuse_itself(&global.of_cluster(first), from, to).await?;
        }
        let (mut copies, mut outcomes) = (Vec::new(), Outcomes::default());
        for cluster in clusters {
            let done = self.one(&global.of_cluster(&cluster), from, to).await;
            let failure = done.map_or_else(Some, |done| {
                outcomes.codes.push(conclude(&done));
                copies.push(done.report);
                done.failure
            });
            failure.map_or(Ok(()), |error| outcomes.fail(cluster, error))?;
        }
        let code = outcomes.code();
        output::print(global.output, CopySet { copies, failures: outcomes.failures }, |set| {
            let each = set.copies.iter().map(|one| format!("{}:\n{}", one.cluster, human(one)));
            each.collect::<Vec<_>>().join("\n\n")
        })?;
        Ok(code)
    }

    async fn one(&self, global: &Global, from: &Source<'_>, to: &Repository) -> Result<Done> {
        match from {
            Source::Snapshots(from) => self.snapshots(global, from, to).await,
            Source::Files(from) => self.files(global, from, to).await,
        }
    }

    async fn snapshots(&self, global: &Global, from: &Repository, to: &Repository) -> Result<Done> {
        let (mut ids, mut warned) = (Vec::new(), false);
        for name in &self.names {
            let (id, code) = resolve::snapshot_in(global, from, name).await?;
            warned |= code == ExitCode::Warnings;
            ids.push(id);
        }
        let cluster = &global.cluster;
        let request = CopyRequest { from, to, cluster, wanted: self.wanted(ids)? };
        let changes = self.names.is_empty().then_some(CopyChanges { from, to, cluster });
        if self.dry_run {
            let mut report = request.plan(context::now()).await?;
            if let Some(changes) = changes {
                report.changes = Some(changes.plan().await?);
            }
            return Ok(Done { report, warned, failure: None });
        }
        let progress = progress::for_stderr(global.quiet);
        let attendants = Attendants {
            clock: &context::now,
            progress: progress.as_ref(),
            turn: &|| Box::pin(std::future::ready(())),
            goes_on: &|| true,
        };
        let survey = Survey::take(from, to, cluster, None).await?;
        let Copied { mut report, mut failure } = request.run(&survey, &attendants).await;
        if let Some(changes) = changes.filter(|_| failure.is_none()) {
            match changes.all(&|| true).await {
                Ok((changes, _)) => report.changes = Some(changes),
                Err(error) => failure = Some(error),
            }
        }
        Ok(Done { report, warned, failure: failure.map(Into::into) })
    }

    async fn files(&self, global: &Global, from: &Files<'_>, to: &Repository) -> Result<Done> {
        let (files, target) = (&from.of(&global.cluster).await?, &global.settings.at(&self.to)?);
        let mut ids = Vec::new();
        for name in &self.names {
            let file = files.find(name)?;
            output::notices(&files.choice_notices(name, file), global.quiet);
            ids.push(file.facts.id);
        }
        let request = CopyFiles {
            fetcher: from.fetcher(),
            files,
            wanted: self.wanted(ids)?,
            to,
            target,
            cluster: &global.cluster,
            seed: u32::from_le_bytes(context::random()?),
            tool_version: context::VERSION,
        };
        if self.dry_run {
            return Ok(Done { report: request.plan().await?, warned: false, failure: None });
        }
        let chosen = trust::recipients(target, to, context::now()).await?;
        let (mut report, failure) = request.run(chosen.recipients.as_ref(), &context::now).await?;
        report.add_notices(chosen.notices_at(NoticeLevel::Warning));
        report.add_notices(
            key_pairs::signing(target)
                .map(|fault| NoticeKind::KeysSigningMismatch.with(fault.text)),
        );
        Ok(Done { report, warned: false, failure: failure.map(Into::into) })
    }

    /// `named` are the ids of the names that were typed.
    fn wanted(&self, named: Vec<SnapshotId>) -> Result<Wanted, CliError> {
        let time = match self.since {
            None if self.all => return Ok(Wanted::All),
            None => return Ok(Wanted::Named(named)),
            Some(Since::Time(time)) => Some(time),
            Some(Since::Last(Span(span))) => TimeDelta::from_std(span)
                .ok()
                .and_then(|span| context::now().checked_sub_signed(span)),
        };
        let long = || {
            CliError::usage("the --since duration is too long", "Pass --all to copy all snapshots.")
        };
        time.map(Wanted::Since).ok_or_else(long)
    }
}

/// What is copied from.
enum Source<'a> {
    Snapshots(Repository),
    Files(Files<'a>),
}

/// What became of one cluster.
struct Done {
    report: CopyReport,
    /// Whether there was a warning on the way to a snapshot that was named.
    warned: bool,
    /// What ended the copy early.
    failure: Option<Failure>,
}

/// A repository cannot be copied into itself, however it is reached.
async fn refuse_itself(global: &Global, from: &Source<'_>, to: &Repository) -> Result<()> {
    let Source::Snapshots(from) = from else { return Ok(()) };
    let instance = context::random_hex::<8>()?;
    let by = context::by(&instance);
    let one = match alias::compare(to, from, &global.cluster, by, context::now()).await {
        Relation::Distinct | Relation::Replica => false,
        Relation::Same => true,
        // What keeps it from being found out, keeps the copy from being made.
        Relation::Unknown(_) => from.location() == to.location(),
    };
    let location = to.location().to_string();
    if one { Err(copy::Error::CopyIntoItself { location }.into()) } else { Ok(()) }
}

/// Says the warnings, and gives the exit code.
fn conclude(Done { report, warned, .. }: &Done) -> ExitCode {
    output::notices(&report.notices(), false);
    exit_code::with_warnings(exit_code::of_copy(report), *warned)
}

fn human(report: &CopyReport) -> String {
    let ids = ShortIds::of(report.snapshots.iter().map(|row| &row.id));
    let rows: Vec<_> = report
        .snapshots
        .iter()
        .map(|row| {
            let why = row.reason.clone().unwrap_or_default();
            [ids.shown(&row.id), output::bytes(row.stored_size), describe(row, report.dry_run), why]
        })
        .collect();
    let totals = &report.totals;
    let would = if report.dry_run { "would be " } else { "" };
    let mut text = String::new();
    if !rows.is_empty() {
        let columns = [("ID", 0), ("STORED", 1), ("STATUS", 0), ("REASON", 0)];
        text = output::table(columns, &rows) + "\n\n";
    }
    let size = output::bytes(totals.copied_bytes);
    text += &format!("{} {would}copied ({size}), {} already present", totals.copied, totals.there);
    if let Some(changes) = &report.changes {
        if changes.segments > 0 {
            text +=
                &format!("\n{} of archived changes {would}copied", output::bytes(changes.bytes));
        }
        for key in &changes.damaged {
            text += &format!("\nNOT COPIED: {key} is damaged in the source repository");
        }
        for history in &changes.apart {
            text += &format!(
                "\nNOT COPIED: the destination has different changes for timeline {history}; copy \
                 to another directory or prefix"
            );
        }
    }
    for (count, what) in [
        (
            totals.deleted_there,
            "skipped (deliberately deleted from the destination): pass the ID to copy a snapshot \
             anyway",
        ),
        (totals.damaged, "NOT COPIED: damaged or unusable in the source repository"),
        (totals.missing, "still missing: run the command again"),
    ] {
        if count > 0 {
            text += &format!("\n{count} {what}");
        }
    }
    text
}

/// What became of one, for people.
fn describe(row: &CopiedSnapshot, dry_run: bool) -> String {
    let text = match row.outcome {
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
