//! Points to the right command when the user types a verb from another backup tool.

use clap::CommandFactory as _;
use clap::error::{ContextKind, ErrorKind};
use etcdr_schemas::{Message, Subcommand, message};

use super::Cli;
use crate::exit::CliError;

/// Returns an error that names the intended command, if the unknown command is a common guess.
pub(crate) fn suggest_command(error: &clap::Error) -> Option<CliError> {
    if error.kind() != ErrorKind::InvalidSubcommand {
        return None;
    }
    let unknown = error.get(ContextKind::InvalidSubcommand)?.to_string();
    let advice = advice_for_unknown_command(&unknown)?;

    // Suggest only for top-level commands: `etcdr key get` does not mean `etcdr snapshot get`.
    let program = Cli::command();
    let mut earlier_words = std::env::args_os().skip(1).take_while(|word| *word != *unknown);
    if earlier_words.any(|word| program.find_subcommand(word).is_some()) {
        return None;
    }
    Some(CliError::usage(format!("unrecognized subcommand '{unknown}'"), advice))
}

/// Returns the commands to suggest for an unknown subcommand, or `None` if it is not a common
/// guess.
fn advice_for_unknown_command(unknown: &str) -> Option<Message> {
    Some(match unknown {
        "backup" => message![
            "Run ",
            Subcommand::SnapshotSave,
            " to take a snapshot now, or ",
            Message::code("etcdr agent"),
            " to take snapshots on a schedule."
        ],
        "install" => message![
            "Run ",
            Subcommand::AgentInstall,
            " on each etcd host, and ",
            Subcommand::UpkeepInstall,
            " on one other host."
        ],
        "list" => message![
            "Run ",
            Subcommand::SnapshotList,
            " to list snapshots, or ",
            Subcommand::Timeline,
            " to list all recovery points."
        ],
        "get" => message![
            "Run ",
            Subcommand::SnapshotGet.args(["latest", "KEY"]),
            " to read a key from a backup."
        ],
        "history" => message![
            "Run ",
            Subcommand::StreamHistory.args(["KEY"]),
            " to see when a key changed, or ",
            Subcommand::DrillHistory,
            " to list past drills."
        ],
        _ => return None,
    })
}
