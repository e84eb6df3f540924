//! `etcdr complete`: prints the shell completion candidates for the word under the cursor.
//!
//! This command reads only the configuration and the name cache, never a storage backend, and
//! ignores their errors.

use std::collections::BTreeSet;

use clap::{Arg, Command, FromArgMatches as _};
use etcdr_restore_engine::kubernetes::ObjectKind;
use etcdr_schemas::ExitCode;

use super::build_clap_command;
use crate::failure::Result;
use crate::help::HelpDetail;
use crate::options::Global;
use crate::overrides::ConfigOverrides;
use crate::{name_cache, output, times};

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The words after `etcdr`, up to the cursor; the last one may be empty
    #[arg(last = true)]
    words: Vec<String>,
}

impl Args {
    pub(super) fn run(self) -> Result<ExitCode> {
        if let Some(names) = complete_last_word(&self.words).filter(|names| !names.is_empty()) {
            output::print_lines(&names)?;
        }
        Ok(ExitCode::Done)
    }
}

/// Returns the candidates that start with the last of `words`, or `None` if that word is not the
/// value of an argument.
fn complete_last_word(words: &[String]) -> Option<Vec<String>> {
    // `--flag=value` counts as two words.
    let words =
        words.iter().flat_map(|word| word.splitn(if word.starts_with("--") { 2 } else { 1 }, '='));
    let words: Vec<_> = words.collect();
    let (prefix, preceding) = words.split_last()?;

    let grammar = build_clap_command(HelpDetail::Short);
    let arg = argument_to_complete(&grammar, preceding)?.clone();
    let values = completion_candidates(&arg, resolve_global_options(grammar, preceding).as_ref());

    // Kind names come from snapshots, and the shell inserts them into the command line unquoted.
    let is_shell_safe = |c: char| c.is_alphanumeric() || "-_.:/+".contains(c);
    Some(
        values
            .into_iter()
            .filter(|name| name.starts_with(prefix) && name.chars().all(is_shell_safe))
            .collect(),
    )
}

/// Returns the argument whose value would follow `words`.
fn argument_to_complete<'c>(mut command: &'c Command, words: &[&str]) -> Option<&'c Arg> {
    let mut pending_flag = None;
    let mut position = 0;

    for word in words {
        if pending_flag.take().is_some() {
            continue;
        }
        if let Some(name) = word.strip_prefix('-') {
            let has_name = |arg: &&Arg| match name.strip_prefix('-') {
                Some(long) => arg.get_long() == Some(long),
                None => arg.get_short().is_some_and(|short| name.chars().eq([short])),
            };
            let has_value =
                |arg: &&Arg| arg.get_action().takes_values() && !arg.is_require_equals_set();
            pending_flag = command.get_arguments().find(has_name).filter(has_value);
        } else if let Some(subcommand) = command.find_subcommand(word) {
            command = subcommand;
        } else {
            position += 1;
        }
    }

    let is_repeatable = |arg: &&Arg| matches!(arg.get_action(), clap::ArgAction::Append);
    let repeatable_last = command.get_positionals().last().filter(is_repeatable);
    pending_flag.or_else(|| command.get_positionals().nth(position)).or(repeatable_last)
}

/// Resolves the settings that the partial command line `words` would have.
fn resolve_global_options(grammar: Command, words: &[&str]) -> Option<Global> {
    let global_flags = words
        .windows(2)
        .filter(|pair| matches!(pair, ["--repository" | "--cluster" | "--config", _]));
    let args = ["etcdr", "version"].iter().chain(global_flags.flatten());

    let mut global = Global::from_arg_matches(&grammar.try_get_matches_from(args).ok()?).ok()?;
    global.resolve_settings(ConfigOverrides::default()).ok()?;
    Some(global)
}

/// Returns `true` if `arg` accepts a name such as `latest`.
fn takes_recovery_point(arg: &Arg) -> bool {
    let value_name = arg.get_value_names().and_then(<[_]>::first).map_or("", |name| name.as_str());
    times::is_snapshot_name_arg(arg) || value_name.contains("NAME") && value_name.contains("FILE")
}

/// Returns all known values of `arg`, from built-in lists, the configuration and the name cache.
fn completion_candidates(arg: &Arg, global: Option<&Global>) -> BTreeSet<String> {
    let cached = global.and_then(name_cache::cached_completions).unwrap_or_default();
    let value_name = arg.get_value_names().and_then(<[_]>::first).map_or("", |name| name.as_str());

    match value_name {
        "KEY|OBJECT" => {
            ObjectKind::built_in().map(|kind| kind.plural).chain(cached.kinds).collect()
        }
        "URL|NAME" => {
            let mut names: BTreeSet<_> = name_cache::cached_repositories().collect();
            if let Some(global) = global {
                let config = &global.settings.config;
                names.extend(config.repositories.iter().map(|replica| replica.name.clone()));
                if global.has_repository() {
                    names.insert(config.repository.display_name().to_owned());
                }
            }
            names
        }
        _ if arg.get_id() == "named_cluster" => {
            let cached_clusters = global.into_iter().flat_map(name_cache::cached_clusters);
            cached_clusters
                .map(|entry| entry.cluster)
                .chain(global.map(|global| global.cluster.to_string()))
                .collect()
        }
        _ if takes_recovery_point(arg) => {
            ["latest", "now"].map(str::to_owned).into_iter().chain(cached.snapshots).collect()
        }
        _ => BTreeSet::new(),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::commands::Cli;

    fn add_commands(command: &Command, words: &str, found: &mut BTreeSet<String>) {
        if command.get_arguments().any(takes_recovery_point) {
            found.insert(words.trim().to_owned());
        }
        for subcommand in command.get_subcommands() {
            add_commands(subcommand, &format!("{words} {}", subcommand.get_name()), found);
        }
    }

    #[test]
    fn every_command_that_takes_a_recovery_point_has_a_row_in_the_matrix() {
        let mut commands = BTreeSet::new();
        add_commands(&Cli::command(), "", &mut commands);

        let table = include_str!("../../../tests/tests/e2e/rules/commands.txt");
        let rows = table.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        let listed = rows.map(|row| row.split('|').next().unwrap().trim().to_owned());
        assert_eq!(commands, listed.collect());
    }
}
