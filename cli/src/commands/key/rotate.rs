//! `etcdr key rotate`: encrypts what is there to other recipients, and shows what became of it.

use std::path::PathBuf;

use etcdr_operations::keys::{RotateRequest, Rotated};
use etcdr_operations::trust::memory::Memory;
use etcdr_operations::{Work, trust};
use etcdr_repository::Recipients;
use etcdr_schemas::report::{KeyRotateReport, RotateOutcome, RotatedSnapshot};
use etcdr_schemas::{ExitCode, HasNotices as _, NoticeLevel, Subcommand, message};

use crate::exit::CliError;
use crate::failure::{Failure, Result};
use crate::layers::Layers;
use crate::options::Global;
use crate::shard::ClusterFlags;
use crate::short_ids::ShortIds;
use crate::{context, output, progress};

/// Encrypt all snapshots, and the changes between them, to the recipients of today
///
/// Each snapshot is written again with the same time, revision and content, is read back, and takes
/// the place of the old one. Its content is not decrypted. With --cluster, only that one. Needs an
/// identity that opens the old snapshots, and one that opens the new ones. Killed at any moment, it
/// loses nothing; run it again.
///
/// This does not take back what somebody has read with an old key, and who has kept the beginning
/// of an old image can open the new one, too. Old images stay until a `prune` after its grace.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr key rotate --dry-run
  etcdr key rotate --identity old/identity.txt --identity new/identity.txt")]
pub(in crate::commands) struct Args {
    /// Encrypt to these and to nobody else: public keys, or files with one a line (repeatable)
    /// [default: as new snapshots are]
    #[arg(long, value_name = "RECIPIENT")]
    to: Vec<String>,

    /// Show what would be written again, and write nothing
    #[arg(long)]
    dry_run: bool,

    /// Delete old snapshots though none of the identities at hand opens the new ones
    #[arg(long)]
    untried: bool,

    /// minisign secret key (without password) that signs the new snapshots [default: that of the
    /// configuration]
    #[arg(long, value_name = "FILE", env = "ETCDR_SIGNING_KEY")]
    signing_key: Option<PathBuf>,

    #[command(flatten)]
    clusters: ClusterFlags,
}

impl Args {
    /// What was typed, over the file.
    pub(super) fn layer(&self, over: &mut Layers) {
        over.path("--signing-key", "repository.signing_key", self.signing_key.as_deref());
    }

    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        let settings = &global.settings;
        let signing_key = settings.signing_key()?;
        let repository = global.open_distinct().await?.with_signer(settings.signing_key()?);
        let recipients = match self.to.as_slice() {
            [] => {
                let chosen = trust::recipients(settings, &repository, context::now()).await?;
                chosen.notices_at(NoticeLevel::Warning).iter().for_each(output::notice);
                chosen.recipients.ok_or_else(|| {
                    let what = "the snapshots of this repository are not encrypted";
                    CliError::usage(
                        what,
                        message!["Name the recipients with --to, or ", Subcommand::KeyAdd, "."],
                    )
                })?
            }
            to => Recipients::parse_or_read(to)?,
        };
        let clusters = match global.typed_cluster().filter(|_| !self.clusters.all_clusters) {
            Some(cluster) => {
                repository.require_cluster(cluster).await?;
                vec![cluster.clone()]
            }
            None => self.clusters.list(global, None).await?,
        };
        let (identities, memory) = (global.identities()?, Memory::of(settings));
        let request = RotateRequest {
            repository: &repository,
            clusters: &clusters,
            identities: &identities,
            recipients: &recipients,
            are_named: !self.to.is_empty(),
            signing_key: signing_key.as_ref(),
            untried: self.untried,
            memory: &memory,
            seed: u64::from_be_bytes(context::random()?),
            tool_version: context::VERSION,
        };
        if self.dry_run {
            return finish(global, request.plan().await?);
        }
        let progress = progress::for_stderr(global.quiet);
        let Rotated { report, failure } = request
            .run(&context::now, progress.as_ref())
            .await
            .map_err(Failure::after(Work::Rotate))?;
        let code = finish(global, report)?;
        // What was done is shown, and the command fails.
        failure.map_or(Ok(code), |failure| Err(Failure::after(Work::Rotate)(failure)))
    }
}

fn finish(global: &Global, report: KeyRotateReport) -> Result<ExitCode> {
    output::notices(&report.notices(), false);
    let any = |outcome| report.snapshots.iter().any(|row| row.outcome == outcome);
    let code = match () {
        () if any(RotateOutcome::Damaged) => ExitCode::Damaged,
        () if any(RotateOutcome::Unopened) => ExitCode::Key,
        () if any(RotateOutcome::Withheld) || any(RotateOutcome::Plain) => ExitCode::Warnings,
        () if report.changes.left > 0 || !report.warnings.is_empty() => ExitCode::Warnings,
        () => ExitCode::Done,
    };
    output::print(global.output, report, human)?;
    Ok(code)
}

fn human(report: &KeyRotateReport) -> String {
    let all =
        report.snapshots.iter().flat_map(|row| std::iter::once(&row.id).chain(&row.replaced_by));
    let ids = ShortIds::of(all);
    let rows: Vec<_> = report
        .snapshots
        .iter()
        .map(|row| {
            let new = row.replaced_by.as_ref().map_or("-".to_owned(), |id| ids.shown(id));
            let why = row.reason.clone().unwrap_or_default();
            let describe = describe(row, report.dry_run).to_owned();
            [row.cluster.to_string(), ids.shown(&row.id), new, describe, why]
        })
        .collect();
    let mut text = String::new();
    if !rows.is_empty() {
        let columns = [("CLUSTER", 2), ("ID", 0), ("NOW", 1), ("KEYS", 0), ("WHY", 0)];
        text = output::table(columns, &rows) + "\n\n";
    }
    let outcome = if report.dry_run { RotateOutcome::Due } else { RotateOutcome::Rotated };
    let done = report.snapshots.iter().filter(|row| row.outcome == outcome);
    let bytes = output::bytes(done.clone().map(|row| row.stored_size).sum());
    let would = if report.dry_run { "would be " } else { "" };
    let (count, current) = (done.count(), report.current);
    text += &format!("{count} snapshots {would}encrypted anew ({bytes}), {current} were so before");
    let changes = &report.changes;
    if changes.segments > 0 {
        let bytes = output::bytes(changes.bytes);
        text += &format!("\n{bytes} of changes between them {would}encrypted anew");
    }
    if changes.left > 0 {
        text += &format!("\n{} objects of changes still open with an old key only", changes.left);
    }
    if count > 0 && !report.dry_run {
        text += "\nOld images open with the old keys until they are deleted: `etcdr prune`, after \
                 its --grace";
    }
    text
}

/// What became of one, for people.
const fn describe(row: &RotatedSnapshot, dry_run: bool) -> &'static str {
    match row.outcome {
        RotateOutcome::Due if dry_run => "would be new",
        RotateOutcome::Due => "still old",
        RotateOutcome::Rotated => "new",
        RotateOutcome::Withheld => "both: the store keeps the old one",
        RotateOutcome::Unopened => "OLD: no identity opens it",
        RotateOutcome::Damaged => "OLD: damaged",
        RotateOutcome::Plain => "not encrypted",
        RotateOutcome::Gone => "deleted meanwhile",
    }
}
