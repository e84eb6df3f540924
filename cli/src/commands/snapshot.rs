//! `etcdr snapshot`: the subcommands that work on individual snapshots, with one file each.

mod delete;
mod export;
pub(super) mod get;
mod hold;
mod import;
mod list;
mod save;
mod show;
mod status;

use clap::Subcommand;
use etcdr_schemas::ExitCode;
use etcdr_setup::support::stop::StopFlag;
pub(super) use import::import_snapshot_file;
pub(super) use save::{StoringFlags, report_saved_snapshot, try_save_snapshot};

use super::restore::etcdutl_compat;
use crate::failure::Result;
use crate::options::Global;
use crate::overrides::ConfigOverrides;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    Save(Box<save::Args>),
    List(list::Args),
    Show(show::Args),
    Export(export::Args),
    Get(get::Args),
    Status(status::Args),
    Restore(etcdutl_compat::Args),
    Import(import::Args),
    Hold(hold::Args),
    Delete(delete::Args),
}

impl Command {
    /// Adds the subcommand's flags to the configuration overrides.
    pub(super) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        match self {
            Self::Save(args) => args.add_overrides(overrides),
            Self::Import(args) => args.add_overrides(overrides),
            Self::Delete(args) => args.add_overrides(overrides),
            _ => {}
        }
    }

    pub(super) async fn run(self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        match self {
            Self::Save(args) => args.run(global).await,
            Self::List(args) => args.run(global).await,
            Self::Show(args) => args.run(global).await,
            Self::Export(args) => args.run(global, stop).await,
            Self::Get(args) => args.run(global).await,
            Self::Status(args) => args.run(global).await,
            Self::Restore(args) => args.run(global, stop).await,
            Self::Import(args) => args.run(global, stop).await,
            Self::Hold(args) => args.run(global).await,
            Self::Delete(args) => args.run(global).await,
        }
    }
}
