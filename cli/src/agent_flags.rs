//! The global flags that an agent rejects, because it reads those settings from its configuration.

use etcdr_schemas::{Subcommand, SuggestedCommand};

/// The global flags that an agent rejects, as (argument ID, flag, setting to use instead). A value
/// passed as a flag would not change when the file is reloaded, and the other agents would not see
/// it.
pub(crate) const FLAGS_REJECTED_BY_AGENT: [(&str, &str, &str); 6] = [
    ("repository", "--repository", "repository.url"),
    ("named_cluster", "--cluster", "cluster"),
    ("identity", "--identity", "restore.identities"),
    ("public_key", "--public-key", "repository.public_key"),
    ("store_cacert", "--store-cacert", "repository.cacert"),
    ("credentials", "--credentials", "repository.credentials_file"),
];

/// The global flags that `upkeep install` rejects, as (argument ID, flag). It writes its own
/// configuration, and takes the keys from `--keys`.
pub(crate) const FLAGS_REJECTED_BY_UPKEEP: [(&str, &str); 2] =
    [("config", "--config"), ("identity", "--identity")];

/// Returns `true` if `command` rejects `flag`.
pub(crate) fn command_rejects_flag(command: &SuggestedCommand, flag: &str) -> bool {
    if command.is(Subcommand::UpkeepInstall) {
        return FLAGS_REJECTED_BY_UPKEEP.iter().any(|(_, name)| *name == flag);
    }
    let starts_agent = command.subcommand == ["agent"] || command.subcommand == ["node"];
    starts_agent && FLAGS_REJECTED_BY_AGENT.iter().any(|(_, name, _)| *name == flag)
}
