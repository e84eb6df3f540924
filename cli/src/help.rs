//! How help looks. `-h` fits a screen where it can: the flags of the command itself, in few words.
//! `--help` has every flag, those of all commands last, and examples. (The long form of clap takes
//! a screen for six flags.)

use clap::builder::{PossibleValue, StyledStr};
use clap::{Arg, ArgAction, ArgGroup, Command, Id};

use crate::prose;

/// How much help shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Detail {
    Short,
    Full,
}

impl Detail {
    /// What was typed. It is the same for all commands, and so nothing has to be parsed before.
    pub(crate) fn typed() -> Self {
        let full = std::env::args_os().any(|word| word == "--help");
        if full { Self::Full } else { Self::Short }
    }
}

/// The heading of the flags that every command takes.
pub(crate) const GLOBAL: &str = "Global options";

/// Flags that few people need; the short help goes without.
const RARE: [&str; 19] = [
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
];

/// Text, usage, flags: the text has a place of its own, because the one-line text of a command is
/// shown among the commands of its parent.
const FULL: &str = "{before-help}{usage-heading} {usage}\n\n{all-args}{after-help}";

/// What people look for, and the commands that do it. `etcdr help --all` shows the others, too.
const GROUPS: [(&str, &[&str]); 4] = [
    (
        "Cluster down or data gone",
        &["recover", "undelete", "restore", "open", "timeline", "stream history"],
    ),
    ("Back up", &["agent", "snapshot", "status"]),
    ("Prove that it can be restored", &["verify", "drill", "audit"]),
    ("Set up and keep", &["demo", "init", "keygen", "key", "config", "prune", "copy"]),
];

/// The help of the whole program: its commands in groups, and the flags that all of them take.
pub(crate) fn front(program: Command, all: bool) -> Command {
    let header = program.get_styles().get_header();
    let heading = |text: &str| format!("{header}{text}:{header:#}\n");
    let line = |name: &str| {
        let command = name.split(' ').try_fold(&program, Command::find_subcommand)?;
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        Some(prose::hanging(&format!("  {name:<14} {about}"), 17) + "\n")
    };
    let mut text = String::new();
    for (name, commands) in GROUPS {
        let lines: String = commands.iter().copied().filter_map(line).collect();
        text += &(heading(name) + &lines + "\n");
    }
    let is_shown = |name: &str| GROUPS.iter().any(|(_, commands)| commands.contains(&name));
    let others = program.get_subcommands().filter(|one| !one.is_hide_set());
    let others: Vec<_> = others.filter(|one| !is_shown(one.get_name())).collect();
    text += &if all {
        heading("More")
            + &others.into_iter().map(Command::get_name).filter_map(line).collect::<String>()
    } else {
        format!("`etcdr help --all` shows {} more commands.\n", others.len())
    };
    let options = heading("Options");
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{text}\n{options}{{options}}{{after-help}}"
    );
    program.help_template(template)
}

/// Gives a command that is built, and those below it, their help.
pub(crate) fn shaped(command: Command, detail: Detail) -> Command {
    let command = match detail {
        Detail::Short => command,
        Detail::Full => {
            let text = command.get_long_about().or(command.get_about()).cloned();
            let examples = command.get_after_long_help().map(|text| headed(&command, text));
            let command = command.before_help(text.unwrap_or_default()).help_template(FULL);
            match examples {
                Some(examples) => command.after_help(examples),
                None => command,
            }
        }
    };
    let misplaced = misplaced(&command);
    command
        .mut_args(|arg| match detail {
            Detail::Short => short(arg),
            Detail::Full if misplaced.contains(arg.get_id()) => {
                full(arg.help_heading(None::<&str>))
            }
            Detail::Full => full(arg),
        })
        .mut_subcommands(|command| shaped(command, detail))
}

/// Flags of a command itself that stand under the heading of a struct of flags, because that was
/// declared before them. clap makes a group of each such struct, named like it; `MomentFlags` has
/// no heading of its own either.
fn misplaced(command: &Command) -> Vec<Id> {
    let is_struct = |id: &str| id.starts_with(char::is_uppercase) && id != "MomentFlags";
    let groups = command.get_groups().filter(|one| is_struct(one.get_id().as_str()));
    let own: Vec<&Id> = groups.flat_map(ArgGroup::get_args).collect();
    let (inside, outside): (Vec<&Arg>, Vec<&Arg>) =
        command.get_arguments().partition(|arg| own.contains(&arg.get_id()));
    let misplaced = outside.into_iter().filter(|arg| {
        let heading = arg.get_help_heading();
        !arg.is_global_set() && inside.iter().any(|one| one.get_help_heading() == heading)
    });
    misplaced.map(|arg| arg.get_id().clone()).collect()
}

/// A heading that looks like the others.
fn headed(command: &Command, text: &StyledStr) -> StyledStr {
    let header = command.get_styles().get_header();
    let text = text.to_string();
    match text.strip_prefix("Examples:") {
        Some(examples) => format!("{header}Examples:{header:#}{examples}").into(),
        None => text.into(),
    }
}

fn full(arg: Arg) -> Arg {
    match arg.get_id().as_str() {
        "help" => {
            let arg = arg.help_heading(GLOBAL).action(ArgAction::HelpShort);
            arg.help("Print help; -h prints less")
        }
        "version" => arg.help_heading(GLOBAL),
        _ if arg.is_global_set() => arg.hide_env_values(true),
        _ => with_values(arg).hide_env_values(true),
    }
}

/// What each possible value means stands below the text.
fn with_values(arg: Arg) -> Arg {
    let values = arg.get_possible_values();
    let shown =
        |value: &PossibleValue| Some((value.get_name().to_owned(), value.get_help()?.to_string()));
    let shown: Vec<_> =
        values.iter().filter(|value| !value.is_hide_set()).filter_map(shown).collect();
    if shown.is_empty() || arg.is_hide_possible_values_set() {
        return arg;
    }
    let long = shown.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let lines = shown.iter().map(|(name, help)| format!("\n  {name:<long$}  {help}"));
    let text = arg.get_help().map(ToString::to_string).unwrap_or_default();
    arg.help(format!("{text}:{}", lines.collect::<String>())).hide_possible_values(true)
}

fn short(arg: Arg) -> Arg {
    match arg.get_id().as_str() {
        "help" => {
            arg.action(ArgAction::HelpShort).help("Print this; --help has all flags, and more")
        }
        "version" => arg.hide_short_help(true),
        id if arg.is_global_set() || RARE.contains(&id) => arg.hide_short_help(true),
        _ => {
            let text = arg.get_help().map(|text| first_words(&text.to_string()).to_owned());
            arg.help_heading(None::<&str>).hide_env(true).help(text.unwrap_or_default())
        }
    }
}

/// What a text says before it goes into details.
fn first_words(text: &str) -> &str {
    let next_sentence = |at: usize| text.get(at + 2..)?.chars().next().filter(|c| c.is_uppercase());
    let sentence = text.match_indices(". ").find(|(at, _)| next_sentence(*at).is_some());
    let ends = [text.find("; "), text.find(" [default"), sentence.map(|(at, _)| at)];
    let end = ends.into_iter().flatten().min();
    end.and_then(|end| text.get(..end)).unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_words_end_before_the_details() {
        for (text, first) in [
            ("Delete; without it, nothing is", "Delete"),
            ("Most bytes, e.g. 50MiB [default: none]", "Most bytes, e.g. 50MiB"),
            ("Name it. With a stream, more", "Name it"),
            ("The file", "The file"),
        ] {
            assert_eq!(first_words(text), first);
        }
    }
}
