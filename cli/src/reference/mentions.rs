//! Checks that the commands and flags that the documentation names exist.

use std::fs;
use std::path::{Path, PathBuf};

use clap::{Arg, Command, CommandFactory as _};

use crate::commands::Cli;

/// Returns the Markdown files under `path`.
fn documents(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| documents(&entry.unwrap().path())).collect(),
        Err(_) => Vec::from_iter(path.extension().filter(|it| *it == "md").map(|_| path.into())),
    }
}

/// Returns the inline code and the lines of the shell blocks of a document.
fn code(document: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (index, part) in document.split("```").enumerate() {
        if index % 2 == 0 {
            found.extend(part.split('`').skip(1).step_by(2).map(str::to_owned));
        } else if part.starts_with("sh") {
            found.extend(part.replace("\\\n", " ").lines().map(str::to_owned));
        }
    }
    found
}

/// Returns the words of `code` that stand for a command or a flag of etcdr, but are neither.
fn unknown_words<'a>(program: &Command, code: &'a str) -> Vec<&'a str> {
    let mut unknown = Vec::new();
    let lines =
        code.split(" #").take(1).flat_map(|it| it.split(['|', ';', '&', '(', ')', '>', '\'']));
    for line in lines {
        let mut words = line.split_whitespace().skip_while(|it| *it == "sudo" || it.contains('='));
        if words.next() != Some("etcdr") {
            continue;
        }

        let (mut command, mut flags, mut is_value) = (program, Vec::new(), false);
        for word in words.take_while(|word| *word != "--") {
            let may_be_command = !is_value && word.starts_with(|it: char| it.is_ascii_lowercase());
            is_value = find_flag(command, word).is_some_and(|it| it.get_action().takes_values())
                && !word.contains('=');
            flags.extend(word.starts_with("--").then_some(word));
            match command.find_subcommand(word) {
                _ if !may_be_command || !command.has_subcommands() => {}
                Some(subcommand) => command = subcommand,
                None => unknown.extend(command.get_positionals().next().is_none().then_some(word)),
            }
        }
        unknown.extend(flags.into_iter().filter(|flag| find_flag(command, flag).is_none()));
    }
    unknown
}

fn find_flag<'a>(command: &'a Command, word: &str) -> Option<&'a Arg> {
    let name = word.strip_prefix("--")?.split('=').next()?;
    command.get_arguments().find(|flag| {
        flag.get_long() == Some(name) || flag.get_all_aliases().is_some_and(|it| it.contains(&name))
    })
}

fn program() -> Command {
    let mut program = Cli::command();
    program.build();
    program
}

#[test]
fn documentation_names_only_commands_and_flags_that_exist() {
    let (program, root) = (program(), Path::new(env!("CARGO_MANIFEST_DIR")).join(".."));
    let mut findings = Vec::new();
    let paths = ["README.md", "SECURITY.md", "docs"].map(|it| documents(&root.join(it))).concat();
    // The comments of signatures also start with the program's name.
    for path in paths.iter().filter(|path| !path.ends_with("format.md")) {
        for code in code(&fs::read_to_string(path).unwrap()) {
            let describe = |word| format!("{}: {word} in `{code}`", path.display());
            findings.extend(unknown_words(&program, &code).into_iter().map(describe));
        }
    }
    assert!(findings.is_empty(), "{findings:#?}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_commands_and_flags_are_found() {
        let program = program();
        for (document, expected) in [
            ("`etcdr snapshot hold ID --release`, not `etcdctl snapshot keep`", ""),
            ("`etcdr snapshot\nrelease`", "release"),
            ("`etcdr --repository backups snapshot list --release`", "--release"),
            (
                "```sh\nA=b sudo etcdr prune \\\n  --keep-some 1 | grep --color x # --no\n```",
                "--keep-some",
            ),
            ("```text\netcdr cannot do that\n```", ""),
        ] {
            let code = code(document);
            let unknown: Vec<_> = code.iter().flat_map(|it| unknown_words(&program, it)).collect();
            assert_eq!(unknown.join(" "), expected, "{document}");
        }
    }
}
