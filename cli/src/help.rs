//! Lays out the help text.
//!
//! `-h` fits on two screens and shows a command's common flags with short descriptions. `--help`
//! shows the full description, every flag and the examples, with the global flags last. clap's own
//! long format is not used, because it fits only six flags on a screen.
//!
//! Both show only the first paragraph of a flag's doc comment. Further paragraphs appear in the man
//! pages and in the generated reference, docs/cli.md.

use clap::builder::PossibleValue;
use clap::{Arg, ArgAction, ArgGroup, Command, Id};

use crate::text_wrap;

/// The level of detail of the help text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HelpDetail {
    /// The summary that `-h` prints.
    Short,
    /// The complete help that `--help` prints.
    Full,
}

impl HelpDetail {
    /// Returns the level that the command line requests. All commands use the same flag, so this
    /// works before the arguments are parsed.
    pub(crate) fn from_arguments() -> Self {
        let is_full = std::env::args_os().any(|arg| arg == "--help");
        if is_full { Self::Full } else { Self::Short }
    }
}

/// The help heading of the global flags.
pub(crate) const GLOBAL_OPTIONS_HEADING: &str = "Global options";

/// The IDs of rarely used flags, which `-h` omits.
const RARELY_USED_FLAGS: [&str; 27] = [
    "tls_server_name",
    "insecure_skip_tls_verify",
    "insecure_transport",
    "password",
    "password_file",
    "dial_timeout",
    "command_timeout",
    "stall_timeout",
    "agent_cacert",
    "agent_cert",
    "agent_key",
    "signing_key",
    "compression_level",
    "agreement",
    "prefix_depth",
    "meta",
    "wal_dir",
    "seed",
    "checkpoint",
    "time_zone",
    "grace",
    "skip_hash_check",
    "repeat_after",
    "discovery_srv",
    "discovery_srv_name",
    "insecure_discovery",
    "auth_jwt_token",
];

/// Additional flags that `-h` omits for commands whose help would otherwise exceed two screens, as
/// (command, space-separated argument IDs).
const RARELY_USED_FLAGS_BY_COMMAND: [(&str, &str); 6] = [
    (
        "etcdr restore",
        "mark_compacted target_version snapshot_only initial_cluster_token \
         initial_advertise_peer_urls rebuild history drop_leases drop_expired taken_at drop_auth \
         keep_alarms no_replay",
    ),
    (
        "etcdr drill",
        "snapshot_only defects shard target_version max_size max_memory max_time nice no_report \
         expect_prefix endpoints cacert cert key user",
    ),
    ("etcdr recover", "manifests leases clients_stopped discard_v2_keys seed_revision"),
    ("etcdr diff", "snapshot_only"),
    ("etcdr revert", "snapshot_only watch prefix"),
    (
        "etcdr undelete",
        "snapshot_only labels incident watch receipt recipient passphrase_file user",
    ),
];

/// The global flags that `recover -h` shows, because a replacement machine has no configuration.
const RECOVER_GLOBAL_FLAGS: [&str; 2] = ["repository", "identity"];

/// The start of a list of exit codes, which ends a command's description.
const EXIT_CODE_LIST: &str = "\n\nExit codes:\n";

/// The clap template for `--help`. The description goes in `before-help`, because a command's
/// one-line `about` text is needed for the command list of its parent.
const FULL_HELP_TEMPLATE: &str = "{before-help}{usage-heading} {usage}\n\n{all-args}{after-help}";

/// The commands in the top-level help, grouped by task. `etcdr help --all` also lists the others.
const COMMAND_GROUPS: [(&str, &[&str]); 4] = [
    (
        "Recover from an outage or data loss",
        &["recover", "diff", "revert", "undelete", "restore", "open", "timeline", "stream history"],
    ),
    ("Back up", &["agent install", "agent", "snapshot", "status"]),
    ("Test backups", &["verify", "drill", "audit", "inspect"]),
    (
        "Set up and maintain",
        &["demo", "init", "keygen", "key", "config", "upkeep", "prune", "copy"],
    ),
];

/// Sets the top-level help, which lists the commands in groups and then the global flags. If
/// `list_all` is set, commands that belong to no group are listed too.
pub(crate) fn with_top_level_help(program: Command, list_all: bool) -> Command {
    let header = program.get_styles().get_header();
    let heading = |text: &str| format!("{header}{text}:{header:#}\n");
    let command_entry = |name: &str| {
        let command = name.split(' ').try_fold(&program, Command::find_subcommand)?;
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        Some(text_wrap::wrap_indented_for_stdout(&format!("  {name:<14} {about}"), 17) + "\n")
    };

    let mut text = String::new();
    for (name, commands) in COMMAND_GROUPS {
        let lines: String = commands.iter().copied().filter_map(command_entry).collect();
        text += &(heading(name) + &lines + "\n");
    }

    let is_grouped =
        |name: &str| COMMAND_GROUPS.iter().any(|(_, commands)| commands.contains(&name));
    let ungrouped: Vec<&str> = program
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
        .map(Command::get_name)
        .filter(|name| !is_grouped(name))
        .collect();
    if list_all {
        text += &heading("Other commands");
        text.extend(ungrouped.into_iter().filter_map(command_entry));
    } else {
        text += &format!("Run `etcdr help --all` to list {} more commands.\n", ungrouped.len());
    }

    text += concat!("Manual: docs/README.md in ", env!("CARGO_PKG_REPOSITORY"), "\n");

    let options = heading("Options");
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{text}\n{options}{{options}}{{after-help}}"
    );
    program.help_template(template)
}

/// Applies the help layout for `detail` to `command` and its subcommands. `command` must already be
/// built.
pub(crate) fn apply_help_layout(command: Command, detail: HelpDetail) -> Command {
    let command = match detail {
        HelpDetail::Short => command,
        HelpDetail::Full => arrange_full_help(command),
    };

    let misplaced = find_misplaced_flags(&command);
    let rare =
        RARELY_USED_FLAGS_BY_COMMAND.iter().find(|(name, _)| command.get_bin_name() == Some(name));
    let is_rare =
        |arg: &Arg| rare.is_some_and(|(_, ids)| ids.split(' ').any(|id| arg.get_id() == id));
    let is_recover = command.get_bin_name() == Some("etcdr recover");
    let is_needed = |arg: &Arg| is_recover && RECOVER_GLOBAL_FLAGS.contains(&arg.get_id().as_str());

    command
        .mut_args(|arg| match detail {
            HelpDetail::Short if is_needed(&arg) => summarize(arg).display_order(0),
            HelpDetail::Short if is_rare(&arg) => arg.hide_short_help(true),
            HelpDetail::Short => configure_for_short_help(arg),
            HelpDetail::Full if misplaced.contains(arg.get_id()) => {
                configure_for_full_help(arg.help_heading(None::<&str>))
            }
            HelpDetail::Full => configure_for_full_help(arg),
        })
        .mut_subcommands(|command| apply_help_layout(command, detail))
}

/// Puts the description before the flags, and a list of exit codes and the examples after them.
fn arrange_full_help(command: Command) -> Command {
    let text = command.get_long_about().or(command.get_about());
    let text = text.map(ToString::to_string).unwrap_or_default();
    let (description, exit_codes) = text.split_at(text.find(EXIT_CODE_LIST).unwrap_or(text.len()));

    let examples = command.get_after_long_help().map(ToString::to_string).unwrap_or_default();
    let sections = [exit_codes.trim_start(), &examples].into_iter().filter(|it| !it.is_empty());
    let sections: Vec<_> = sections.map(|section| style_heading(&command, section)).collect();

    let command = command.before_help(description.to_owned()).help_template(FULL_HELP_TEMPLATE);
    if sections.is_empty() { command } else { command.after_help(sections.join("\n\n")) }
}

/// Returns the flags of `command` that inherited the heading of a flattened struct declared before
/// them.
///
/// clap creates a group for each flattened struct, named after the struct. `PointFlags` is
/// excluded because it has no heading of its own.
fn find_misplaced_flags(command: &Command) -> Vec<Id> {
    let is_struct = |id: &str| id.starts_with(char::is_uppercase) && id != "MomentFlags";
    let groups = command.get_groups().filter(|group| is_struct(group.get_id().as_str()));
    let flattened_ids: Vec<&Id> = groups.flat_map(ArgGroup::get_args).collect();

    let (flattened, direct): (Vec<&Arg>, Vec<&Arg>) =
        command.get_arguments().partition(|arg| flattened_ids.contains(&arg.get_id()));
    let misplaced = direct.into_iter().filter(|arg| {
        let heading = arg.get_help_heading();
        !arg.is_global_set() && flattened.iter().any(|other| other.get_help_heading() == heading)
    });
    misplaced.map(|arg| arg.get_id().clone()).collect()
}

/// Styles the first line of `text` as a help heading.
fn style_heading(command: &Command, text: &str) -> String {
    let header = command.get_styles().get_header();
    match text.split_once('\n') {
        Some((heading, body)) => format!("{header}{heading}{header:#}\n{body}"),
        None => text.into(),
    }
}

/// Configures `arg` for `--help`.
fn configure_for_full_help(arg: Arg) -> Arg {
    match arg.get_id().as_str() {
        "help" => {
            let arg = arg.help_heading(GLOBAL_OPTIONS_HEADING).action(ArgAction::HelpShort);
            arg.help("Print help (-h for a summary)")
        }
        "version" => arg.help_heading(GLOBAL_OPTIONS_HEADING),
        _ if arg.is_global_set() => arg.hide_env_values(true),
        _ => describe_possible_values(arg).hide_env_values(true),
    }
}

/// Appends the possible values of `arg` and their descriptions to its help text.
fn describe_possible_values(arg: Arg) -> Arg {
    let values = arg.get_possible_values();
    let name_and_help =
        |value: &PossibleValue| Some((value.get_name().to_owned(), value.get_help()?.to_string()));
    let described: Vec<_> =
        values.iter().filter(|value| !value.is_hide_set()).filter_map(name_and_help).collect();
    if described.is_empty() || arg.is_hide_possible_values_set() {
        return arg;
    }

    let name_width = described.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let lines = described.iter().map(|(name, help)| format!("\n  {name:<name_width$}  {help}"));
    let text = arg.get_help().map(ToString::to_string).unwrap_or_default();
    arg.help(format!("{text}:{}", lines.collect::<String>())).hide_possible_values(true)
}

/// Configures `arg` for `-h`, which hides global and rarely used flags and shortens the others.
fn configure_for_short_help(arg: Arg) -> Arg {
    match arg.get_id().as_str() {
        "help" => {
            arg.action(ArgAction::HelpShort).help("Print help (--help for all flags and details)")
        }
        "version" => arg.hide_short_help(true),
        id if arg.is_global_set() || RARELY_USED_FLAGS.contains(&id) => arg.hide_short_help(true),
        _ => summarize(arg),
    }
}

/// Shortens the help of `arg`, and lists it without a heading.
fn summarize(arg: Arg) -> Arg {
    let text = arg.get_help().map(|text| help_summary(&text.to_string()).to_owned());
    arg.help_heading(None::<&str>).hide_env(true).help(text.unwrap_or_default())
}

/// Returns the start of a help text, up to the end of its first sentence, its first semicolon, or a
/// `[config` or `[default` annotation.
fn help_summary(text: &str) -> &str {
    let is_sentence_end = |index: &usize| {
        text.get(index + 2..).is_some_and(|rest| rest.starts_with(char::is_uppercase))
    };
    let sentence_end = text.match_indices(". ").map(|(index, _)| index).find(is_sentence_end);
    let detail_starts = ["; ", " [config", " [default"].map(|marker| text.find(marker));

    let end = detail_starts.into_iter().chain([sentence_end]).flatten().min();
    end.and_then(|end| text.get(..end)).unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_summary_ends_before_details() {
        for (text, expected) in [
            ("Delete; without it, nothing is", "Delete"),
            ("Most bytes, e.g. 50MiB [default: none]", "Most bytes, e.g. 50MiB"),
            ("Name it. With a stream, more", "Name it"),
            ("Timeout [config: a.b] [default: 5s]", "Timeout"),
            ("The file", "The file"),
        ] {
            assert_eq!(help_summary(text), expected);
        }
    }
}
