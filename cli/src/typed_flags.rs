//! Repeats the flags that the user typed in the commands that etcdr suggests, which would otherwise
//! operate on another repository or cluster, or apply another retention policy.

use std::sync::OnceLock;

use clap::ArgMatches;
use clap::parser::ValueSource;
use etcdr_schemas::message::quote;
use etcdr_schemas::{Message, Subcommand, SuggestedCommand};

use crate::agent_flags;
use crate::given_secrets::repeatable_value;

/// The global flags that select the configuration, repository, cluster and keys.
const GLOBAL_FLAGS: [&str; 7] =
    ["config", "repository", "cluster", "identity", "public-key", "store-cacert", "credentials"];

/// The flags of `prune` that decide what it deletes, and how it logs that.
const PRUNE_FLAGS: [&str; 11] = [
    "keep-last",
    "keep-hourly",
    "keep-daily",
    "keep-weekly",
    "keep-monthly",
    "keep-yearly",
    "keep-within",
    "max-total-size",
    "time-zone",
    "grace",
    "signing-key",
];

static TYPED: OnceLock<Vec<TypedFlag>> = OnceLock::new();

/// A flag that the user passed, such as `--repository usb`.
#[derive(Debug, Clone)]
pub(crate) struct TypedFlag {
    /// The flag name, without the leading dashes.
    pub(crate) name: &'static str,
    pub(crate) value: String,
}

impl TypedFlag {
    fn is_missing_from(&self, command: &SuggestedCommand) -> bool {
        let flag = format!("--{}", self.name);
        command.takes_global_flags
            && (command.is(Subcommand::Prune) || !PRUNE_FLAGS.contains(&self.name))
            && !agent_flags::command_rejects_flag(command, &flag)
            && !command.has_flag(&flag)
    }
}

/// Records the flags of this process's command line.
pub(crate) fn record(mut matches: &ArgMatches) {
    let own_flags = if matches.subcommand_name() == Some("prune") { &PRUNE_FLAGS[..] } else { &[] };
    while let Some((_, subcommand_matches)) = matches.subcommand() {
        matches = subcommand_matches;
    }

    let mut flags = Vec::new();
    for &name in GLOBAL_FLAGS.iter().chain(own_flags) {
        let id =
            if name == "cluster" { "named_cluster".to_owned() } else { name.replace('-', "_") };
        if matches.value_source(&id) == Some(ValueSource::CommandLine) {
            for value in matches.get_raw(&id).into_iter().flatten() {
                let value = repeatable_value(name, &value.to_string_lossy());
                flags.push(TypedFlag { name, value });
            }
        }
    }
    TYPED.get_or_init(|| flags);
}

/// Returns the recorded flags.
pub(crate) fn recorded() -> &'static [TypedFlag] {
    TYPED.get().map_or(&[], Vec::as_slice)
}

/// Adds `flags` to the commands in `message`. A flag that a command already has takes precedence.
pub(crate) fn add_to_commands(message: Message, flags: &[TypedFlag]) -> Message {
    message.edit_commands(|command| {
        let missing: Vec<_> = flags.iter().filter(|flag| flag.is_missing_from(command)).collect();
        for flag in missing {
            command.args.extend([format!("--{}", flag.name), quote(&flag.value)]);
        }
    })
}
