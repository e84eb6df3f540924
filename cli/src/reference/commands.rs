//! Renders the commands and their flags from the clap definition.

use std::collections::BTreeMap;

use clap::{Arg, Command, CommandFactory as _};

use super::{definition, join_paragraphs, markdown_paragraphs};
use crate::commands::Cli;
use crate::help::{HelpDetail, apply_help_layout};

/// For the text of each argument, a link to the first command that has it.
type FirstUses = BTreeMap<String, String>;

/// Returns an index of the commands, the global flags, and a section for each command.
pub(super) fn render() -> String {
    let mut program = Cli::command();
    program.build();
    let program = apply_help_layout(program, HelpDetail::Full);
    let commands = visible_descendants(&program);

    let mut text = "| Command | Purpose |\n|---|---|\n".to_owned();
    for command in &commands {
        let about = markdown_paragraphs(&command.get_about().unwrap().to_string()).concat();
        text += &format!("| {} | {about} |\n", link(command));
    }

    text += "\n### Global flags\n\n";
    text.extend(documented_arguments(&program).map(render_argument));
    let mut first_uses = FirstUses::new();
    text.extend(commands.into_iter().map(|command| render_command(command, &mut first_uses)));
    text
}

/// Returns all commands below `parent` in alphabetical order, each followed by its subcommands.
fn visible_descendants(parent: &Command) -> Vec<&Command> {
    let mut children: Vec<_> = parent.get_subcommands().filter(|c| !c.is_hide_set()).collect();
    children.sort_by_key(|child| child.get_name());
    children.into_iter().flat_map(|c| [vec![c], visible_descendants(c)].concat()).collect()
}

fn documented_arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    let is_built_in = |arg: &Arg| arg.get_id() == "help" || arg.get_id() == "version";
    command.get_arguments().filter(move |arg| !arg.is_hide_set() && !is_built_in(arg))
}

fn link(command: &Command) -> String {
    let name = command.get_bin_name().unwrap();
    format!("[`{name}`](#{})", name.replace(' ', "-"))
}

fn render_command(command: &Command, first_uses: &mut FirstUses) -> String {
    let about = command.get_long_about().or(command.get_about()).unwrap().to_string();
    let usage = command.clone().render_usage().to_string().replace("Usage:", "");
    let usage: Vec<_> = usage.lines().map(str::trim).collect();
    let mut text = format!(
        "\n### {}\n\n{}\n\n```text\n{}\n```\n",
        command.get_bin_name().unwrap(),
        join_paragraphs(&as_sentences(markdown_paragraphs(&about)), ""),
        usage.join("\n"),
    );

    // Arguments without a heading come first, and the other groups keep their order.
    let arguments: Vec<_> = documented_arguments(command).filter(|a| !a.is_global_set()).collect();
    let group_position = |arg: &&Arg| {
        let heading = arg.get_help_heading()?;
        arguments.iter().position(|other| other.get_help_heading() == Some(heading))
    };
    let mut sorted = arguments.clone();
    sorted.sort_by_key(group_position);
    for group in sorted.chunk_by(|a, b| a.get_help_heading() == b.get_help_heading()) {
        if let Some(heading) = group.first().and_then(|arg| arg.get_help_heading()) {
            text += &format!("\n**{}**\n", markdown_paragraphs(heading).concat());
        }
        text += "\n";
        text += &render_group(group, &link(command), first_uses);
    }

    if let Some(examples) = command.get_after_long_help().map(ToString::to_string) {
        let (heading, body) = examples.split_once('\n').unwrap();
        let to_shell = |line: &str| line.strip_prefix("  ").map_or(format!("# {line}"), Into::into);
        let body: Vec<_> = body.lines().map(to_shell).collect();
        text += &format!("\n{heading}\n\n```sh\n{}\n```\n", body.join("\n"));
    }
    text
}

/// Renders arguments. Adjacent flags that an earlier command has described become one link to it.
fn render_group(group: &[&Arg], own_link: &str, first_uses: &mut FirstUses) -> String {
    let mut with_home = |arg: &Arg| {
        let text = render_argument(arg);
        // A single line is easier to read than to look up, unless it is part of a named group.
        let is_shared = arg.get_help_heading().is_some() || text.lines().count() > 1;
        let home = first_uses.entry(text.clone()).or_insert_with(|| own_link.to_owned());
        if is_shared && !arg.is_positional() && home != own_link {
            (Some(home.clone()), format!("`{arg}`"))
        } else {
            (None, text)
        }
    };
    let items: Vec<_> = group.iter().map(|arg| with_home(arg)).collect();
    let runs = items.chunk_by(|a, b| a.0 == b.0).map(|run| {
        let texts: Vec<_> = run.iter().map(|(_, text)| text.as_str()).collect();
        match run.first() {
            Some((Some(home), _)) => definition(&texts.join(", "), &[format!("See {home}.")]),
            _ => texts.concat(),
        }
    });
    runs.collect()
}

fn render_argument(arg: &Arg) -> String {
    // The help layout has appended one line for each possible value that has a description.
    let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
    let mut lines = help.lines();
    let summary = lines.next().unwrap_or_default().trim_end_matches(':');
    let summary = format!("{summary}{}", annotations(arg));
    let values = lines.filter_map(|line| line.trim().split_once(' '));
    let values: String = values.map(|(name, help)| format!("\n\n- `{name}`: {help}")).collect();

    let long_help = arg.get_long_help().map(ToString::to_string).unwrap_or_default();
    let details = long_help.split_once("\n\n").map_or("", |(_, details)| details);

    let short = arg.get_short().map(|letter| format!("-{letter}, ")).unwrap_or_default();
    let paragraphs = markdown_paragraphs(&format!("{summary}{values}\n\n{details}"));
    definition(&format!("`{short}{arg}`"), &paragraphs)
}

/// Returns the environment variable, the default and the possible values, as `--help` shows them.
fn annotations(arg: &Arg) -> String {
    let variable = arg.get_env().map(|name| name.to_string_lossy().into_owned());
    let defaults = arg.get_default_values().iter().map(|v| v.to_string_lossy().into_owned());
    let values = arg.get_possible_values().into_iter().filter(|value| !value.is_hide_set());
    let values = values.map(|value| value.get_name().to_owned());

    let takes_values = arg.get_action().takes_values();
    let lists: [(&str, bool, Vec<String>); 3] = [
        ("env", true, variable.into_iter().collect()),
        ("default", takes_values && !arg.is_hide_default_value_set(), defaults.collect()),
        ("possible values", takes_values && !arg.is_hide_possible_values_set(), values.collect()),
    ];
    let shown = lists.into_iter().filter(|(_, is_shown, items)| *is_shown && !items.is_empty());
    shown.map(|(label, _, items)| format!(" [{label}: `{}`]", items.join("`, `"))).collect()
}

/// Ends the first paragraph with a period, which the one-line summary of a command omits.
fn as_sentences(mut paragraphs: Vec<String>) -> Vec<String> {
    if let Some(summary) = paragraphs.first_mut().filter(|summary| !summary.ends_with('.')) {
        summary.push('.');
    }
    paragraphs
}
