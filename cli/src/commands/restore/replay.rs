//! The flags that control the replay of a WAL.

use std::path::{Path, PathBuf};

use etcdr_operations::salvage::ReplayOptions;
use etcdr_restore_engine::quote;

use crate::context::absolute_path;
use crate::failure::Result;

#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "WAL replay")]
pub(super) struct ReplayFlags {
    /// Replay the WAL in DIR on top of the source. DIR is a data directory or a WAL directory
    /// [default: the WAL of a data directory given with --file]
    #[arg(long, value_name = "DIR", conflicts_with = "skip_hash_check")]
    replay: Option<PathBuf>,

    /// Restore only the database of a data directory, without the later writes in its WAL
    #[arg(long, conflicts_with_all = ["replay", "allow_data_loss"])]
    no_replay: bool,

    /// Salvage a corrupt database as a last resort. Keeps the readable records, so deleted or
    /// outdated objects may reappear
    #[arg(long, conflicts_with = "snapshot")]
    allow_data_loss: bool,
}

impl ReplayFlags {
    /// The flag values that correspond to `--no-replay`.
    pub(super) const NO_REPLAY: Self =
        Self { replay: None, no_replay: true, allow_data_loss: false };

    /// Returns the replay options, or `None` for `--no-replay`. `source_wal_dir` is the source's
    /// separate WAL directory, if known.
    pub(super) fn to_replay_options(&self, source_wal_dir: Option<&Path>) -> Option<ReplayOptions> {
        (!self.no_replay).then(|| ReplayOptions {
            wal: self.replay.as_deref().or(source_wal_dir).map(Path::to_owned),
            allow_empty_base: true,
            allow_data_loss: self.allow_data_loss,
        })
    }

    /// Returns the flags that repeat this replay on another host, each preceded by a space.
    pub(super) fn flags_for_other_host(
        &self,
        file: Option<&Path>,
        source_wal_dir: Option<&Path>,
    ) -> Result<String> {
        let Some(options) = self.to_replay_options(source_wal_dir) else {
            return Ok(if file.is_some_and(Path::is_dir) { " --no-replay" } else { "" }.to_owned());
        };

        let mut flags = String::new();
        if let Some(wal) = &options.wal {
            flags += &format!(" --replay {}", quote(&absolute_path(wal)?.display().to_string()));
        }
        if options.allow_data_loss {
            flags += " --allow-data-loss";
        }
        Ok(flags)
    }
}
