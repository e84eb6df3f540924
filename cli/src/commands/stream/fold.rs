//! `etcdr stream fold`: saves a point in time as a standalone snapshot.

use etcdr_backup::archive::PointName;
use etcdr_backup::export;
use etcdr_backup::lookup::Reference;
use etcdr_repository::SnapshotName;
use etcdr_schemas::{Diagnosis, ExitCode, Subcommand, message};
use etcdr_setup::support::stop::StopFlag;
use etcdr_upkeep::holds::hold_folded;

use crate::commands::choice::use_choice;
use crate::commands::snapshot::{StoringFlags, import_snapshot_file, report_saved_snapshot};
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::overrides::ConfigOverrides;
use crate::resolve::{PointFlags, RecoveryPointLookup};
use crate::{context, scratch};

/// Save a point in time as a standalone snapshot
///
/// A point in time can be restored only for as long as `stream.keep` allows. The new snapshot is
/// held, so it is kept until you run `etcdr snapshot hold ID --release`. It is built from the
/// preceding snapshot and the archived changes, without contacting etcd.
///
/// The new snapshot's timestamp is the time of the recovery point, not the time when you ran the
/// command. The snapshot is listed as `imported`.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr stream fold @2026-11-29T02:41:09Z
  etcdr stream fold @r190411")]
pub(in crate::commands) struct Args {
    /// Point in time to save: @TIME, @rREVISION or now
    name: SnapshotName,

    #[command(flatten)]
    storing: StoringFlags,
}

impl Args {
    /// Adds the command's flags to the configuration overrides.
    pub(super) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        self.storing.add_overrides(overrides);
    }

    pub(super) async fn run(self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        let name = &self.name;
        if PointName::from_snapshot_name(name).is_none() {
            let what = format!("{name} is already a snapshot");
            return Err(CliError::usage(
                what,
                "Specify a point in time as `@TIME`, `@rREVISION` or `now`.",
            )
            .into());
        }

        let repository = global.open_repository().await?;
        let lookup = RecoveryPointLookup::in_one_repository(global, PointFlags::default());
        let reference = Reference::Name(name.clone());
        let options = lookup.to_read(&scratch::create_file_in_temp_dir);
        let chosen = lookup.resolver.choose(&reference, options).await;
        let (built, code) =
            Box::pin(use_choice(global, (name, "fold"), chosen, export::temporary_snapshot))
                .await?;
        let Some(built) = built else {
            return Err(CliError {
                what: format!("cluster {} has no archived changes", global.cluster),
                diagnosis: Diagnosis::permanent(
                    ExitCode::NotCovered,
                    "Nothing was written.",
                    "Set `stream.enabled: true` in the agents' configuration.",
                ),
            }
            .into());
        };

        let label = built.found.label();
        let taken_at = built.found.taken_at();
        let path = built.written.path();
        let (mut saved, is_signed) =
            import_snapshot_file(global, &repository, &path, label.clone(), taken_at, &stop)
                .await?;

        let id = saved.manifest.id;
        let hold = hold_folded(&repository, &mut saved, &label, context::now()).await;
        let hold = hold.map_err(|error| CliError {
            what: format!("cannot hold the new snapshot {id}: {error}"),
            diagnosis: Diagnosis::permanent(
                ExitCode::Failed,
                "The snapshot was saved, but a prune may delete it.",
                message![
                    "Run ",
                    Subcommand::SnapshotHold.command().value(id).args(["--reason", "folded"]),
                    ". If the snapshot is gone, fold the point again."
                ],
            ),
        })?;

        let import_code = report_saved_snapshot(global, saved, is_signed, Some(hold.reason))?;
        Ok(if import_code == ExitCode::Done { code } else { import_code })
    }
}
