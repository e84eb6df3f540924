//! `etcdr key`: manages the recipients of snapshots, and tests decryption keys against them.

mod change;
mod rotate;

use etcdr_schemas::ExitCode;
use etcdr_schemas::report::{KeyListReport, KeyTestReport};
use etcdr_setup::trust;
use etcdr_upkeep::keys;

use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::overrides::ConfigOverrides;
use crate::short_ids::ShortSnapshotIds;
use crate::{context, output};

/// The subcommands of `etcdr key`.
#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// List the recipients that snapshots are encrypted to, for all clusters
    ///
    /// Also counts the segments of archived changes. Exits with code 3 if a backup cannot be read,
    /// because it may need a key that is not listed.
    List,
    /// Test decryption keys against the latest snapshot of each cluster
    ///
    /// Downloads very little data. Exits with code 12 if none of the keys can decrypt the latest
    /// snapshot of a cluster.
    #[command(after_long_help = "Examples:
  etcdr key test --identity keys/identity.txt")]
    Test,
    /// Add a recipient for new snapshots; existing snapshots are unchanged
    #[command(after_long_help = "Examples:
  etcdr key add new/recipient.txt")]
    Add(change::Args),
    /// Remove a recipient for new snapshots; existing snapshots are unchanged
    ///
    /// Removing the last recipient fails with exit code 2.
    #[command(after_long_help = "Examples:
  etcdr key remove age1qqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqq")]
    Remove(change::Args),
    /// Replace all recipients for new snapshots; existing snapshots are unchanged
    ///
    /// Use this to switch to post-quantum recipients, which cannot be combined with other kinds.
    #[command(after_long_help = "Examples:
  etcdr key replace new/recipient.txt")]
    Replace(change::Args),
    Rotate(rotate::Args),
}

impl Command {
    /// Adds the subcommand's flags to the configuration overrides.
    pub(super) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        match self {
            Self::List | Self::Test => {}
            Self::Add(args) | Self::Remove(args) | Self::Replace(args) => {
                args.add_overrides(overrides);
            }
            Self::Rotate(args) => args.add_overrides(overrides),
        }
    }

    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        match self {
            Self::List => list_recipients(global).await,
            Self::Test => test_decryption_keys(global).await,
            Self::Add(args) => args.add_recipients(global).await,
            Self::Remove(args) => args.remove_recipients(global).await,
            Self::Replace(args) => args.replace_recipients(global).await,
            Self::Rotate(args) => args.run(global).await,
        }
    }
}

/// Prints the recipients of existing and new snapshots.
async fn list_recipients(global: &Global) -> Result<ExitCode> {
    let repository = global.open_repository().await?;
    let now = context::now();
    let chosen = trust::assess_recipients(&global.settings, &repository, now).await?.record()?;
    let current =
        chosen.recipients.map(|recipients| recipients.texts().to_vec()).unwrap_or_default();

    let report = keys::list(&repository, &current).await?;
    output::print_notices(&report.notices, global.quiet);
    let code = if report.warnings.is_empty() { ExitCode::Done } else { ExitCode::Warnings };
    output::print(global.output, report, render_recipients)?;
    Ok(code)
}

/// Tests the decryption keys against the latest snapshot of each cluster, and prints the results.
async fn test_decryption_keys(global: &Global) -> Result<ExitCode> {
    let repository = global.open_repository().await?;
    let now = context::now();
    let identity_files = &global.settings.config.restore.identities;
    if identity_files.is_empty() {
        let next = "Pass --identity FILE, or set restore.identities in the configuration.";
        return Err(CliError::usage("no decryption key specified", next).into());
    }

    let report = keys::test(&repository, identity_files, now).await?;
    let code = if report.ok { ExitCode::Done } else { ExitCode::Key };
    output::print(global.output, report, render_key_test_results)?;
    Ok(code)
}

fn render_recipients(report: &KeyListReport) -> String {
    let ids =
        ShortSnapshotIds::new(report.recipients.iter().filter_map(|entry| entry.newest.as_ref()));
    let rows = report.recipients.iter().map(|entry| {
        let newest = entry.newest.as_ref().map_or("-".to_owned(), |id| ids.abbreviate(id));
        let current = if entry.current { "yes" } else { "no" };
        let (snapshots, segments) = (entry.snapshots.to_string(), entry.segments.to_string());
        [entry.recipient.clone(), snapshots, segments, newest, current.to_owned()]
    });

    let columns =
        [("RECIPIENT", 0), ("SNAPSHOTS", 0), ("SEGMENTS", 0), ("LATEST", 3), ("CURRENT", 2)];
    let mut text = output::render_table(columns, &rows.collect::<Vec<_>>());
    if report.plain > 0 {
        text.push_str(&format!("\nunencrypted snapshots: {}", report.plain));
    }
    text
}

fn render_key_test_results(report: &KeyTestReport) -> String {
    if report.tried.is_empty() {
        return "no snapshots to test".to_owned();
    }

    let ids = ShortSnapshotIds::new(report.tried.iter().map(|attempt| &attempt.snapshot));
    let rows = report.tried.iter().map(|attempt| {
        let decrypts = if attempt.opens { "yes" } else { "NO" };
        let cluster = attempt.cluster.to_string();
        let identity = attempt.identity.clone();
        [cluster, ids.abbreviate(&attempt.snapshot), identity, decrypts.to_owned()]
    });

    let columns = [("CLUSTER", 0), ("LATEST", 1), ("KEY", 0), ("DECRYPTS", 0)];
    output::render_table(columns, &rows.collect::<Vec<_>>())
}
