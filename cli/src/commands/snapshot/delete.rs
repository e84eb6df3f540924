//! `etcdr snapshot delete`: deletes snapshots by name, after it was confirmed by a flag.

use std::path::PathBuf;

use etcdr_operations::trust::memory::Memory;
use etcdr_operations::{Work, prune};
use etcdr_repository::SnapshotName;
use etcdr_schemas::report::{DeleteReport, PruneOutcome};
use etcdr_schemas::{ExitCode, HasNotices as _};

use crate::commands::prune::verdict;
use crate::exit::CliError;
use crate::failure::{Failure, Result};
use crate::layers::Layers;
use crate::options::Global;
use crate::{context, output, resolve};

/// Delete snapshots by name
///
/// The manifest goes now, so that the snapshot is not listed any more; its image goes with a
/// `prune` after the grace. Until then the manifest is under `deleted/` in the repository. Held
/// snapshots, and the newest that is known to be restorable, are refused unless --force is said.
#[derive(Debug, clap::Args)]
pub(in crate::commands) struct Args {
    /// latest, latest~N, an id or an unambiguous part of one, @TIME, @rREVISION
    #[arg(required = true, value_name = "NAME")]
    names: Vec<SnapshotName>,

    /// Delete; without it, what would be deleted is only said
    #[arg(long)]
    yes: bool,

    /// Also what is held, what a restore would be made of, and what cannot be read
    #[arg(long)]
    force: bool,

    /// minisign secret key (without password) that signs the note of what is deleted, for those who
    /// check signatures [default: that of the configuration]
    #[arg(long, value_name = "FILE", env = "ETCDR_SIGNING_KEY")]
    signing_key: Option<PathBuf>,
}

impl Args {
    /// What was typed, over the file.
    pub(super) fn layer(&self, over: &mut Layers) {
        over.path("--signing-key", "repository.signing_key", self.signing_key.as_deref());
    }

    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        let repository = global.open_distinct().await?.with_signer(global.settings.signing_key()?);
        let mut ids = Vec::new();
        for name in &self.names {
            let (id, _) = resolve::snapshot_in(global, &repository, name).await?;
            if !ids.contains(&id) {
                ids.push(id);
            }
        }
        if !self.yes {
            let list: Vec<_> = ids.iter().map(ToString::to_string).collect();
            let what = format!("deleting needs --yes; this would delete {}", list.join(", "));
            return Err(CliError::usage(what, "Say --yes if that is what you mean.").into());
        }
        let (cluster, now) = (&global.cluster, context::now());
        let report = prune::delete(&repository, cluster, &ids, self.force, now)
            .await
            .map_err(Failure::after(Work::Delete))?;
        // Its own deletions are no loss.
        Memory::of(&global.settings).forget(&ids);
        output::notices(&report.notices(), false);
        let deleted = |outcome: Option<PruneOutcome>| outcome == Some(PruneOutcome::Deleted);
        if report.snapshots.iter().any(|row| deleted(row.outcome)) && !global.quiet {
            output::say(format!(
                "{} snapshots of cluster {cluster} are left; images of deleted ones go with \
                 `etcdr prune`, after its --grace",
                report.left
            ));
        }
        let code = if report.warnings.is_empty() { ExitCode::Done } else { ExitCode::Warnings };
        output::print(global.output, report, human)?;
        Ok(code)
    }
}

fn human(report: &DeleteReport) -> String {
    let rows = report.snapshots.iter();
    let lines = rows.map(|row| format!("{} {}", row.id, verdict(row)));
    lines.collect::<Vec<_>>().join("\n")
}
