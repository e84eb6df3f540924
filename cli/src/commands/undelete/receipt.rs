//! Stores the receipt: durably before the first write, and again with the results.

use std::path::{Path, PathBuf};

use etcdr_restore_engine::outfile;
use etcdr_schemas::report::{Named as _, UndeleteReport};
use etcdr_schemas::{Diagnosis, ExitCode, Revision, Subcommand, SuggestedCommand};
use etcdr_undo::undelete::{Outcome, Plan, UndoTools};

use super::Args;
use super::connection::TargetEtcdConnection;
use super::transfer::is_stdio;
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::{context, output};

/// Writes the receipt of an undelete to a file, to stdout, or to both.
pub(super) struct UndeleteReceiptWriter {
    /// The path of the receipt file, or `-` if no file is writable and the receipt is only on
    /// stdout.
    path: PathBuf,
    /// Whether the receipt is also printed, as one line of JSON each time.
    prints_to_stdout: bool,
    /// Whether the user is on another host.
    is_user_remote: bool,
    /// The flags with which the undo command connects to etcd.
    connection_flags: Vec<String>,
    /// The kubectl command to use in the undo commands.
    kubectl_command: String,
    /// etcd's revision before the first write.
    revision_before_writes: Revision,
}

impl UndeleteReceiptWriter {
    /// Stores a receipt that covers every planned write.
    pub(super) fn record_planned_writes(
        global: &Global,
        args: &Args,
        etcd: &TargetEtcdConnection,
        plan: &Plan,
        preview: &UndeleteReport,
    ) -> Result<Self> {
        let prints_to_stdout = args.prints_receipt();
        let is_user_remote = args.transfer.reads_stdin();
        let mut store = Self {
            path: PathBuf::new(),
            prints_to_stdout,
            is_user_remote,
            connection_flags: [etcd.command_line_flags(global)?, args.etcd.login_flags()].concat(),
            kubectl_command: if is_user_remote {
                "kubectl".to_owned()
            } else {
                etcd.kubectl_command()
            },
            revision_before_writes: etcd.initial_status.revision,
        };
        let paths = match &args.receipt {
            Some(dash) if prints_to_stdout => {
                [default_receipt_paths(global), vec![dash.clone()]].concat()
            }
            Some(path) => vec![context::absolute_path(path)?],
            None => default_receipt_paths(global),
        };

        let mut problem = "neither HOME nor XDG_STATE_HOME is set".to_owned();
        for path in paths {
            // Never overwrite a file, because it may be the only record of an earlier run.
            if !is_stdio(&path) && path.symlink_metadata().is_ok() {
                problem = format!("{} already exists", path.display());
                continue;
            }

            store.path = path;
            match store.write(&store.build_receipt(plan, preview.clone(), None)) {
                Ok(()) => {
                    if !global.quiet && !prints_to_stdout {
                        output::print_stderr(format!(
                            "stored the receipt in {}",
                            store.path.display()
                        ));
                    }
                    return Ok(store);
                }
                Err(error) => problem = error.to_string(),
            }
        }

        Err(CliError {
            what: format!("cannot store the receipt: {problem}"),
            diagnosis: Diagnosis::permanent(
                ExitCode::Failed,
                "Nothing was changed.",
                "Choose a new file with --receipt FILE, or print the receipt with --receipt -.",
            ),
        }
        .into())
    }

    /// Rewrites the receipt with the results of the writes, and returns the final report.
    pub(super) fn record_write_results(
        self,
        plan: &Plan,
        preview: UndeleteReport,
        outcome: &Outcome<'_>,
    ) -> UndeleteReport {
        let report = self.build_receipt(plan, preview, Some(outcome));
        if let Err(error) = self.write(&report) {
            output::print_stderr(format!(
                "cannot add the results to the receipt, so it lists only the planned writes: \
                 {error}"
            ));
        }
        report
    }

    /// Builds the receipt with its undo commands. `outcome` is `None` before the writes.
    fn build_receipt(
        &self,
        plan: &Plan,
        preview: UndeleteReport,
        outcome: Option<&Outcome<'_>>,
    ) -> UndeleteReport {
        let undo = Subcommand::Undelete.args(["--undo"]).value(self.path.display());
        let undo = self.connection_flags.iter().fold(undo, SuggestedCommand::value).args(["--yes"]);
        let tools = UndoTools { kubectl: self.kubectl_command.clone(), undo: undo.to_string() };

        let mut receipt = plan.receipt(preview, self.revision_before_writes, outcome, &tools);
        receipt.receipt = (!is_stdio(&self.path)).then(|| self.path.display().to_string());
        if !receipt.undo_entries.is_empty() && (self.is_user_remote || is_stdio(&self.path)) {
            receipt.undo_limits.push(
                "Run the undo command in the same place as this one, for example through the same \
                 `kubectl exec -i`. With --undo -, it reads the receipt from stdin."
                    .to_owned(),
            );
        }
        receipt
    }

    fn write(&self, receipt: &UndeleteReport) -> Result<()> {
        let document = receipt.clone().report();
        if !is_stdio(&self.path) {
            outfile::replace(&self.path, &serde_json::to_vec_pretty(&document)?)?;
        }
        if self.prints_to_stdout {
            output::print_stdout_raw(&serde_json::to_string(&document)?)?;
        }
        Ok(())
    }
}

/// Returns the paths to try for the receipt: in the user's state directory, then in the agent's. In
/// the agent's pod, only the latter is writable.
fn default_receipt_paths(global: &Global) -> Vec<PathBuf> {
    let name = context::now().format("undelete-%Y%m%dT%H%M%S%.3fZ.json").to_string();
    let agent_state_dir = global.settings.config.agent.state_dir.as_ref();
    let agent_state_dir =
        agent_state_dir.and_then(|directory| context::absolute_path(Path::new(directory)).ok());
    let directories = context::user_state_dir().into_iter().chain(agent_state_dir);
    directories.map(|directory| directory.join("receipts").join(&name)).collect()
}
