//! Stores the receipt: durably before the first write, and again with the results.

use std::path::{Path, PathBuf};

use etcdr_operations::undelete::{Outcome, Plan, UndoTools};
use etcdr_restore_engine::outfile;
use etcdr_schemas::report::{Named as _, UndeleteReport};
use etcdr_schemas::{ExitCode, Revision, Subcommand, SuggestedCommand};

use super::Args;
use super::connection::Connection;
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::{context, output};

/// A receipt that was stored before the first write.
pub(super) struct ReceiptStore {
    path: PathBuf,
    tools: UndoTools,
    before: Revision,
}

impl ReceiptStore {
    /// Stores a receipt that covers every planned write.
    pub(super) fn begin(
        global: &Global,
        args: &Args,
        etcd: &Connection,
        plan: &Plan,
        preview: &UndeleteReport,
    ) -> Result<Self> {
        let paths = match &args.receipt {
            Some(path) => vec![context::absolute(path)?],
            None => default_paths(global),
        };
        let flags = [etcd.flags(global)?, args.etcd.login_flags()].concat();

        let mut problem = "neither HOME nor XDG_STATE_HOME is set".to_owned();
        for path in paths {
            let undo = Subcommand::Undelete.args(["--undo"]).value(path.display());
            let undo = flags.iter().fold(undo, SuggestedCommand::value).args(["--yes"]);
            let tools = UndoTools { kubectl: etcd.kubectl(), undo: undo.to_string() };
            let store = Self { path, tools, before: etcd.status.revision };

            // It may be the only record of an earlier run.
            if store.path.symlink_metadata().is_ok() {
                problem = format!("{} exists", store.path.display());
                continue;
            }
            match store.write(&store.receipt(plan, preview.clone(), None)) {
                Ok(()) => {
                    if !global.quiet {
                        output::say(format!("stored the receipt in {}", store.path.display()));
                    }
                    return Ok(store);
                }
                Err(error) => problem = error.to_string(),
            }
        }

        Err(CliError {
            what: format!("cannot store the receipt: {problem}"),
            safe: "Nothing was changed.".into(),
            next: "Name a new file in a writable directory with --receipt FILE.".into(),
            code: ExitCode::Failed,
        }
        .into())
    }

    /// Adds the results, and returns the final report.
    pub(super) fn finish(
        self,
        plan: &Plan,
        preview: UndeleteReport,
        outcome: &Outcome<'_>,
    ) -> UndeleteReport {
        let report = self.receipt(plan, preview, Some(outcome));
        if let Err(error) = self.write(&report) {
            output::say(format!("the receipt lists the planned writes, not the results: {error}"));
        }
        report
    }

    fn receipt(
        &self,
        plan: &Plan,
        preview: UndeleteReport,
        outcome: Option<&Outcome<'_>>,
    ) -> UndeleteReport {
        let receipt = Some(self.path.display().to_string());
        UndeleteReport { receipt, ..plan.receipt(preview, self.before, outcome, &self.tools) }
    }

    fn write(&self, receipt: &UndeleteReport) -> Result<()> {
        Ok(outfile::replace(&self.path, &serde_json::to_vec_pretty(&receipt.clone().report())?)?)
    }
}

/// In the agent's pod, only the agent's state directory is writable.
fn default_paths(global: &Global) -> Vec<PathBuf> {
    let name = context::now().format("undelete-%Y%m%dT%H%M%S%.3fZ.json").to_string();
    let of_agent = global.settings.config.agent.state_dir.as_ref();
    let of_agent = of_agent.and_then(|directory| context::absolute(Path::new(directory)).ok());
    let directories = context::user_state().into_iter().chain(of_agent);
    directories.map(|directory| directory.join("receipts").join(&name)).collect()
}
