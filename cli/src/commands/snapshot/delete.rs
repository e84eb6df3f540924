//! `etcdr snapshot delete`: deletes the named snapshots, if confirmed with `--yes`.

use std::path::PathBuf;

use etcdr_repository::{Repository, SnapshotName};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{DeleteReport, PruneOutcome};
use etcdr_schemas::{ClusterId, ExitCode, HasNotices as _, SnapshotId};
use etcdr_setup::OperationKind;
use etcdr_upkeep::prune;

use crate::commands::prune::prune_action_label;
use crate::exit::CliError;
use crate::failure::{Failure, Result};
use crate::options::Global;
use crate::overrides::ConfigOverrides;
use crate::{context, output, resolve};

/// Delete specific snapshots
///
/// The snapshot disappears from listings immediately. `prune` deletes its data after the grace
/// period, and until then its manifest is kept under `deleted/` in the repository. Deleting a held
/// snapshot, or the latest one known to be restorable, requires --force.
#[derive(Debug, clap::Args)]
pub(in crate::commands) struct Args {
    /// Snapshots to delete. Each is latest, latest~N, a snapshot ID or a unique part of one, @TIME
    /// or @rREVISION
    #[arg(required_unless_present = "etcd_cluster", value_name = "NAME")]
    names: Vec<SnapshotName>,

    /// Delete all snapshots and archived changes of the etcd cluster with this ID. Needs --force
    ///
    /// Use this to remove the backups that a rehearsal stored under another cluster's name. The
    /// newest snapshot must be from another etcd cluster. Archived changes have no grace period.
    #[arg(long, value_name = "ID", conflicts_with = "names", requires = "force")]
    etcd_cluster: Option<ClusterId>,

    /// Delete the snapshots instead of only listing them
    ///
    /// Without `--yes`, the command lists what it would delete and exits with code 2.
    #[arg(long)]
    yes: bool,

    /// Also delete snapshots that are held, needed for a restore, or unreadable
    ///
    /// Unless you pass `--force`, the following snapshots are protected from `snapshot delete`:
    ///
    /// - Snapshots that are on hold.
    ///
    /// - Snapshots whose manifest etcdr cannot use, for example because it is corrupt.
    ///
    /// - Snapshots that `prune` always keeps, such as the newest healthy snapshot of each etcd
    ///   cluster.
    ///
    /// - Snapshots that are needed as the starting point for a point-in-time restore.
    ///
    /// If your command includes a protected snapshot, etcdr deletes none of the snapshots and exits
    /// with code 1. If the storage backend denies a deletion, the command exits with code 3.
    #[arg(long)]
    force: bool,

    /// Key for signing the deletion log (minisign secret key without a password) [config:
    /// repository.signing_key]
    #[arg(long, value_name = "FILE", env = "ETCDR_SIGNING_KEY")]
    signing_key: Option<PathBuf>,
}

impl Args {
    /// Adds the command's flags to the configuration overrides.
    pub(super) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        overrides.set_path("--signing-key", "repository.signing_key", self.signing_key.as_deref());
    }

    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        let repository =
            global.open_unaliased_repository().await?.with_signer(global.settings.signing_key()?);
        let ids = self.find_snapshots(global, &repository).await?;

        if !self.yes {
            let changes =
                self.etcd_cluster.map(|id| format!("all archived changes of etcd cluster {id}"));
            let list: Vec<_> = ids.iter().map(ToString::to_string).chain(changes).collect();
            let what =
                format!("this command would delete {}, so it requires --yes", list.join(", "));
            return Err(CliError::usage(what, "Add --yes to confirm.").into());
        }

        let cluster = &global.cluster;
        let settings = &global.settings;
        let now = context::now();
        let deleted = match self.etcd_cluster {
            Some(id) => {
                Box::pin(prune::delete_etcd_cluster(settings, &repository, cluster, id, now)).await
            }
            None => {
                prune::delete_and_forget(settings, &repository, cluster, &ids, self.force, now)
                    .await
            }
        };
        let report = deleted.map_err(Failure::during_operation(OperationKind::Delete))?;

        output::print_notices(&report.notices(), false);
        let is_deleted = |outcome: Option<PruneOutcome>| outcome == Some(PruneOutcome::Deleted);
        if report.snapshots.iter().any(|snapshot| is_deleted(snapshot.outcome)) && !global.quiet {
            output::print_stderr(format!(
                "cluster {cluster} has {} left; `etcdr prune` removes the data of deleted \
                 snapshots after the grace period",
                counted(report.left, "snapshot")
            ));
        }

        let code = if report.warnings.is_empty() { ExitCode::Done } else { ExitCode::Warnings };
        output::print(global.output, report, render_text)?;
        Ok(code)
    }

    async fn find_snapshots(
        &self,
        global: &Global,
        repository: &Repository,
    ) -> Result<Vec<SnapshotId>> {
        if let Some(id) = self.etcd_cluster {
            let now = context::now();
            return Ok(
                prune::snapshots_of_etcd_cluster(repository, &global.cluster, id, now).await?
            );
        }

        let mut ids = Vec::new();
        for name in &self.names {
            let (id, _) = resolve::find_snapshot_in(global, repository, name).await?;
            if !ids.contains(&id) {
                ids.push(id);
            }
        }
        Ok(ids)
    }
}

fn render_text(report: &DeleteReport) -> String {
    let lines = report
        .snapshots
        .iter()
        .map(|snapshot| format!("{} {}", snapshot.id, prune_action_label(snapshot)));
    lines.collect::<Vec<_>>().join("\n")
}
