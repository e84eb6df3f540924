//! `etcdr key rotate`: re-encrypts existing backups to other recipients, and prints the results.

use std::path::PathBuf;

use etcdr_repository::Recipients;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{KeyRotateReport, RotateOutcome, RotatedSnapshot};
use etcdr_schemas::units::format_bytes;
use etcdr_schemas::{ExitCode, HasNotices as _, Subcommand, message};
use etcdr_setup::trust::memory::Memory;
use etcdr_setup::{OperationKind, trust};
use etcdr_upkeep::exit_code;
use etcdr_upkeep::keys::{RotateRequest, Rotated};

use crate::exit::CliError;
use crate::failure::{Failure, Result};
use crate::options::Global;
use crate::overrides::ConfigOverrides;
use crate::shard::ClusterFlags;
use crate::short_ids::ShortSnapshotIds;
use crate::{context, output, progress};

/// Re-encrypt existing backups to the current recipients
///
/// Covers the snapshots and change archives of all clusters, or only of --cluster. Each snapshot is
/// rewritten with the same time, revision and content, and is read back before it replaces the old
/// one. The content itself is not decrypted. You need a decryption key for the old snapshots and
/// one for the new snapshots. If the command is interrupted, no data is lost and you can run it
/// again.
///
/// Rotation cannot revoke data that was already read with an old key. Anyone with an old key who
/// kept the header of an old snapshot can also decrypt the new one. The old snapshot data remains
/// until `prune` runs after the grace period.
///
/// A re-encrypted snapshot keeps its timestamp, its revision and any hold, but the random part of
/// its ID changes. If `key rotate` cannot process a snapshot, it leaves that snapshot unchanged and
/// continues with the remaining snapshots.
///
/// Exit codes: 3 if the storage backend did not delete an original snapshot or some data is not
/// encrypted, 12 if no decryption key can decrypt one of the snapshots, 20 if a snapshot is
/// corrupt.
///
/// All of the data passes through the host where you run `key rotate`. The repository also needs
/// enough space for both the old and the new copies until you prune it.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr key rotate --dry-run
  etcdr key rotate --identity old/identity.txt --identity new/identity.txt")]
pub(in crate::commands) struct Args {
    /// Encrypt only to these recipients; repeatable. Each is a public key, or a file with one per
    /// line [default: the recipients of new snapshots]
    ///
    /// If a second repository has no retention policy, or contains snapshots that the primary
    /// repository no longer has, do not use `copy`. Instead, run
    /// `etcdr key rotate --repository NAME --to NEW-RECIPIENT`, and prune that repository after the
    /// grace period. The `--to` flag is required because each repository has its own list of
    /// recipients.
    #[arg(long, value_name = "RECIPIENT")]
    to: Vec<String>,

    /// Show what would be re-encrypted, without changing anything
    ///
    /// A dry run needs no key.
    #[arg(long)]
    dry_run: bool,

    /// Delete the old snapshots even if no available key can decrypt the new ones
    #[arg(long)]
    untried: bool,

    /// Key for signing the new snapshots (minisign secret key without a password) [config:
    /// repository.signing_key]
    #[arg(long, value_name = "FILE", env = "ETCDR_SIGNING_KEY")]
    signing_key: Option<PathBuf>,

    #[command(flatten)]
    clusters: ClusterFlags,
}

impl Args {
    /// Adds the command's flags to the configuration overrides.
    pub(super) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        overrides.set_path("--signing-key", "repository.signing_key", self.signing_key.as_deref());
    }

    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        let settings = &global.settings;
        let signing_key = settings.signing_key()?;
        let repository =
            global.open_unaliased_repository().await?.with_signer(settings.signing_key()?);

        let recipients = match self.to.as_slice() {
            [] => {
                let chosen = trust::recipients(settings, &repository, context::now()).await?;
                if let Some(warning) = chosen.warning() {
                    output::print_notice(warning);
                }
                chosen.recipients.ok_or_else(|| {
                    let what = "this repository is not encrypted";
                    CliError::usage(
                        what,
                        message![
                            "Pass the recipients with --to, or add them with ",
                            Subcommand::KeyAdd,
                            "."
                        ],
                    )
                })?
            }
            to => Recipients::parse_or_read(to)?,
        };

        let clusters = match global.explicit_cluster().filter(|_| !self.clusters.all_clusters) {
            Some(cluster) => {
                repository.require_cluster(cluster).await?;
                vec![cluster.clone()]
            }
            None => self.clusters.list_clusters(global, None).await?,
        };

        let identities = global.load_identities()?;
        let memory = Memory::from_settings(settings);
        let request = RotateRequest {
            repository: &repository,
            clusters: &clusters,
            identities: &identities,
            recipients: &recipients,
            are_named: !self.to.is_empty(),
            signing_key: signing_key.as_ref(),
            untried: self.untried,
            memory: &memory,
            seed: u64::from_be_bytes(context::random_bytes()?),
            tool_version: context::VERSION,
        };

        if self.dry_run {
            return print_report(global, request.plan().await?);
        }

        let progress = progress::for_stderr(global.quiet);
        let Rotated { report, failure } = request
            .run(&context::now, progress.as_ref())
            .await
            .map_err(Failure::during_operation(OperationKind::Rotate))?;
        let code = print_report(global, report)?;
        // After a partial failure, the report shows the completed work, but the command fails.
        failure.map_or(Ok(code), |failure| {
            Err(Failure::during_operation(OperationKind::Rotate)(failure))
        })
    }
}

/// Prints the report and its notices, and returns the exit code.
fn print_report(global: &Global, report: KeyRotateReport) -> Result<ExitCode> {
    output::print_notices(&report.notices(), false);
    let code = exit_code::of_rotation(&report);
    output::print(global.output, report, render_text)?;
    Ok(code)
}

fn render_text(report: &KeyRotateReport) -> String {
    let all_ids = report
        .snapshots
        .iter()
        .flat_map(|snapshot| std::iter::once(&snapshot.id).chain(&snapshot.replaced_by));
    let ids = ShortSnapshotIds::new(all_ids);
    let rows: Vec<_> = report
        .snapshots
        .iter()
        .map(|snapshot| {
            let new_id =
                snapshot.replaced_by.as_ref().map_or("-".to_owned(), |id| ids.abbreviate(id));
            let reason = snapshot.reason.clone().unwrap_or_default();
            let status = rotation_status_label(snapshot, report.dry_run).to_owned();
            [snapshot.cluster.to_string(), ids.abbreviate(&snapshot.id), new_id, status, reason]
        })
        .collect();

    let mut text = String::new();
    if !rows.is_empty() {
        let columns = [("CLUSTER", 2), ("ID", 0), ("NEW ID", 1), ("STATUS", 0), ("REASON", 0)];
        text = output::render_table(columns, &rows) + "\n\n";
    }

    let outcome = if report.dry_run { RotateOutcome::Due } else { RotateOutcome::Rotated };
    let rotated = report.snapshots.iter().filter(|snapshot| snapshot.outcome == outcome);
    let bytes = format_bytes(rotated.clone().map(|snapshot| snapshot.stored_size).sum());
    let would = if report.dry_run { "would be " } else { "" };
    let count = rotated.count();
    let current = report.current;
    let snapshots = counted(count, "snapshot");
    text += &format!("{snapshots} {would}re-encrypted ({bytes}), {current} already up to date");

    let changes = &report.changes;
    if changes.segments > 0 {
        let bytes = format_bytes(changes.bytes);
        text += &format!("\n{bytes} of archived changes {would}re-encrypted");
    }
    if changes.left > 0 {
        text += &format!(
            "\n{} in the change archive can still be decrypted only with an old key",
            counted(changes.left, "object")
        );
    }

    if count > 0 && !report.dry_run {
        text += "\nThe old keys can decrypt the old snapshot data until `etcdr prune` deletes it \
                 after the grace period";
    }
    text
}

/// Returns the text of a snapshot's STATUS column.
const fn rotation_status_label(snapshot: &RotatedSnapshot, dry_run: bool) -> &'static str {
    match snapshot.outcome {
        RotateOutcome::Due if dry_run => "would be re-encrypted",
        RotateOutcome::Due => "not re-encrypted yet",
        RotateOutcome::Rotated => "re-encrypted",
        RotateOutcome::Withheld => "re-encrypted; cannot delete the old one",
        RotateOutcome::Unopened => "FAILED: no matching decryption key",
        RotateOutcome::Damaged => "FAILED: damaged",
        RotateOutcome::Plain => "not encrypted",
        RotateOutcome::Gone => "deleted during rotation",
    }
}
