//! `etcdr key add` and `etcdr key remove`: changes the list of recipients in etcdr.json.

use std::path::PathBuf;

use etcdr_operations::keys::KeyChange;
use etcdr_schemas::report::KeyChangeReport;
use etcdr_schemas::{ExitCode, NoticeKind};

use crate::failure::Result;
use crate::layers::Layers;
use crate::options::Global;
use crate::{context, output};

/// Who, and who vouches for it.
#[derive(Debug, clap::Args)]
pub(in crate::commands) struct Args {
    /// An age or SSH public key, or a file with one a line
    #[arg(required = true, value_name = "RECIPIENT")]
    recipients: Vec<String>,

    /// Show the list as it would be, and write nothing
    #[arg(long)]
    dry_run: bool,

    /// minisign secret key (without password) that signs the list, so that all machines with the
    /// public key follow it [default: that of the configuration]
    #[arg(long, value_name = "FILE", env = "ETCDR_SIGNING_KEY")]
    signing_key: Option<PathBuf>,
}

impl Args {
    /// What was typed, over the file.
    pub(super) fn layer(&self, over: &mut Layers) {
        over.path("--signing-key", "repository.signing_key", self.signing_key.as_deref());
    }

    pub(super) async fn add(self, global: &Global) -> Result<ExitCode> {
        let change = KeyChange { add: self.recipients, remove: Vec::new() };
        carry_out(global, &change, self.dry_run).await
    }

    pub(super) async fn remove(self, global: &Global) -> Result<ExitCode> {
        let change = KeyChange { add: Vec::new(), remove: self.recipients };
        carry_out(global, &change, self.dry_run).await
    }

    pub(super) async fn replace(self, global: &Global) -> Result<ExitCode> {
        let change = KeyChange::to_only(&global.open_distinct().await?, &self.recipients)?;
        carry_out(global, &change, self.dry_run).await
    }
}

async fn carry_out(global: &Global, change: &KeyChange, dry_run: bool) -> Result<ExitCode> {
    let (repository, settings) = (global.open_distinct().await?, &global.settings);
    let report = change.carry_out(settings, &repository, context::now(), dry_run).await?;
    let configured = !settings.config.repository.recipients.is_empty();
    if configured {
        output::notice(&NoticeKind::KeysConfiguredRecipients.with(
            "this machine encrypts to repository.recipients of its configuration, whatever \
             etcdr.json says: change it there, too",
        ));
    }
    let accepted = dry_run || report.accepted_here || configured;
    if !accepted {
        output::notice(&NoticeKind::KeysChangeNotSaved.with(
            "this machine has no folder to remember the list in: set agent.state_dir, or \
             repository.recipients",
        ));
    }
    output::print(global.output, report, human)?;
    Ok(if accepted && !configured { ExitCode::Done } else { ExitCode::Warnings })
}

fn human(report: &KeyChangeReport) -> String {
    let would = if report.dry_run { "would be" } else { "are" };
    let mut lines = vec![format!("new snapshots {would} encrypted to:")];
    lines.extend(report.recipients.iter().map(|one| format!("  {one}")));
    if report.dry_run {
        return lines.join("\n");
    }
    lines.push(if report.signed {
        "Machines with the public key follow this list by themselves. On each other one, \
         accept it:"
            .to_owned()
    } else {
        "Every other machine stays with the list that it knows, and warns. On each one, \
          accept this one:"
            .to_owned()
    });
    let named = report.recipients.iter().map(|one| format!(" --recipient '{one}'"));
    lines.push(format!("  etcdr repository accept{}", named.collect::<String>()));
    if !report.added.is_empty() || !report.removed.is_empty() {
        lines.push("Old snapshots are as they were. To encrypt them to this list, too:".to_owned());
        lines.push("  etcdr key rotate".to_owned());
    }
    lines.join("\n")
}
