//! The flags that control the replay of a WAL.

use std::path::{Path, PathBuf};

use etcdr_recovery::salvage::ReplayOptions;
use etcdr_schemas::message::quote;

use crate::context::absolute_path;
use crate::failure::Result;

#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "WAL replay")]
pub(super) struct ReplayFlags {
    /// Replay the WAL in DIR on top of the source. DIR is a data directory or a WAL directory
    /// [default: the WAL of a data directory given with --file]
    ///
    /// etcdr replays the WAL entries on top of a starting database, called the base. It picks the
    /// base that recovers the most data or, if several recover the same amount, the one listed
    /// first in docs/notices.md#replay-bases. If you restore from a data directory and etcdr has to
    /// use a base other than an intact `member/snap/db`, the command exits with code 3.
    ///
    /// Keep the following in mind when you replay a WAL:
    ///
    /// - Uncommitted entries are replayed too, because etcd may have acknowledged them to clients.
    ///   However, etcdr drops an uncommitted entry that conflicts with the newest snapshot or with
    ///   the changes archived by continuous backup.
    ///
    /// - The replay can stop early. The command then reports the entries that it did not replay,
    ///   and exits with code 3. The causes include a gap, a corrupt record, and a request whose
    ///   outcome etcdr cannot determine.
    ///
    /// - A lagging member has an incomplete WAL. Its WAL lacks writes that the majority of the
    ///   cluster acknowledged. The command prints a warning if the configured repository has a
    ///   later revision than the last one replayed.
    ///
    /// During a replay, etcdr stores the recovered changes in a temporary file. If the base is a
    /// snapshot, etcdr also makes a temporary copy of that snapshot. Make sure that the target file
    /// system has room for these files. A dry run writes them to the temporary directory.
    ///
    /// The restore plan and the receipt both describe the replay in their `salvage` field.
    ///
    /// A dry run omits the plan's `comparison` field if the replay changes any keys.
    #[arg(long, value_name = "DIR", conflicts_with = "skip_hash_check")]
    replay: Option<PathBuf>,

    /// Restore only the database of a data directory, without the later writes in its WAL
    #[arg(long, conflicts_with_all = ["replay", "allow_data_loss"])]
    no_replay: bool,

    /// Salvage a corrupt database as a last resort. Keeps the readable records, so deleted or
    /// outdated objects may reappear
    ///
    /// `--allow-data-loss` keeps the readable records of a corrupt database only if they reach a
    /// higher revision than any base. It replays nothing, lists the lost revisions and exits with
    /// code 3.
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
