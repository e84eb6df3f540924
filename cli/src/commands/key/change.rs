//! `etcdr key add`, `remove` and `replace`: change the list of recipients in `etcdr.json`.

use std::path::PathBuf;

use etcdr_schemas::ExitCode;
use etcdr_schemas::report::KeyChangeReport;
use etcdr_upkeep::keys::{self, KeyChange};

use crate::failure::Result;
use crate::options::Global;
use crate::overrides::ConfigOverrides;
use crate::{context, output};

/// The recipients to add or remove, and the key that signs the resulting list.
#[derive(Debug, clap::Args)]
pub(in crate::commands) struct Args {
    /// age or SSH public key, or a file with one per line
    #[arg(required = true, value_name = "RECIPIENT")]
    recipients: Vec<String>,

    /// Show the resulting recipients, without changing them
    #[arg(long)]
    dry_run: bool,

    /// Key for signing the recipient list (minisign secret key without a password). Hosts that have
    /// the public key then accept the change automatically [config: repository.signing_key]
    #[arg(long, value_name = "FILE", env = "ETCDR_SIGNING_KEY")]
    signing_key: Option<PathBuf>,
}

impl Args {
    /// Adds the command's flags to the configuration overrides.
    pub(super) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        overrides.set_path("--signing-key", "repository.signing_key", self.signing_key.as_deref());
    }

    /// Adds the given recipients to the list.
    pub(super) async fn add_recipients(self, global: &Global) -> Result<ExitCode> {
        let change = KeyChange { add: self.recipients, remove: Vec::new() };
        apply_recipient_change(global, &change, self.dry_run).await
    }

    /// Removes the given recipients from the list.
    pub(super) async fn remove_recipients(self, global: &Global) -> Result<ExitCode> {
        let change = KeyChange { add: Vec::new(), remove: self.recipients };
        apply_recipient_change(global, &change, self.dry_run).await
    }

    /// Replaces the whole list with the given recipients.
    pub(super) async fn replace_recipients(self, global: &Global) -> Result<ExitCode> {
        let change =
            KeyChange::replace_all(&global.open_unaliased_repository().await?, &self.recipients)?;
        apply_recipient_change(global, &change, self.dry_run).await
    }
}

/// Applies `change` to the recipient list unless `dry_run` is set, and prints the resulting list.
async fn apply_recipient_change(
    global: &Global,
    change: &KeyChange,
    dry_run: bool,
) -> Result<ExitCode> {
    let repository = global.open_unaliased_repository().await?;
    let settings = &global.settings;
    let report = change.carry_out(settings, &repository, context::now(), dry_run).await?;

    let warning = keys::change_warning(settings, &report);
    warning.iter().for_each(output::print_notice);
    output::print(global.output, report, render_text)?;
    Ok(if warning.is_none() { ExitCode::Done } else { ExitCode::Warnings })
}

fn render_text(report: &KeyChangeReport) -> String {
    let verb = if report.dry_run { "would be" } else { "will be" };
    let mut lines = vec![format!("new snapshots {verb} encrypted to:")];
    lines.extend(report.recipients.iter().map(|recipient| format!("  {recipient}")));
    if report.dry_run {
        return lines.join("\n");
    }

    let recipient_flags =
        report.recipients.iter().map(|recipient| format!(" --recipient '{recipient}'"));
    let recipient_flags: String = recipient_flags.collect();
    lines.extend([
        "Installed agents pin their recipients, and ignore this list. On each of their hosts, run:"
            .to_owned(),
        format!("  etcdr agent install --update{recipient_flags} --yes"),
        "Wherever else repository.recipients is set, change that setting.".to_owned(),
    ]);
    lines.push(if report.signed {
        "Other hosts accept this list automatically if they have the public key. On the rest, run:"
            .to_owned()
    } else {
        "Other hosts keep using the previous list and report a warning. On each of them, run:"
            .to_owned()
    });
    lines.push(format!("  etcdr repository accept{recipient_flags}"));

    if !report.added.is_empty() || !report.removed.is_empty() {
        lines.push(
            "Existing snapshots are unchanged. To re-encrypt them to these recipients, run:"
                .to_owned(),
        );
        lines.push("  etcdr key rotate".to_owned());
    }
    lines.join("\n")
}
