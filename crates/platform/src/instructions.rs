//! Builds the instructions and the lists that a recovery prints.

use std::borrow::Borrow;
use std::path::{Path, PathBuf};

use etcdr_schemas::message::quote;
use etcdr_schemas::report::RecoverInstruction;

/// Creates an instruction to run a single command on the named host.
pub(crate) fn host_instruction(
    host: &str,
    why: impl Into<String>,
    command: String,
) -> RecoverInstruction {
    RecoverInstruction { host: Some(host.to_owned()), why: why.into(), commands: vec![command] }
}

/// Creates an instruction that is not tied to one host. The explanation `why` tells the operator
/// where to run the commands.
pub(crate) fn instruction_without_host(
    why: &str,
    commands: impl IntoIterator<Item = String>,
) -> RecoverInstruction {
    RecoverInstruction { host: None, why: why.to_owned(), commands: commands.into_iter().collect() }
}

/// Formats a list of paths for a message, abbreviating a long list.
pub fn format_paths(files: &[PathBuf]) -> String {
    let paths: Vec<_> = files.iter().map(|file| file.display().to_string()).collect();
    format_abbreviated_list(&paths)
}

/// Joins the first three names with commas, and appends the number of remaining names.
pub fn format_abbreviated_list(names: &[impl Borrow<str>]) -> String {
    let (shown, rest) = names.split_at(names.len().min(3));
    match rest.len() {
        0 => shown.join(", "),
        count => format!("{} and {count} more", shown.join(", ")),
    }
}

/// Returns paths as the arguments of a shell command.
pub fn quote_paths(paths: &[impl AsRef<Path>]) -> String {
    let paths = paths.iter().map(|path| quote(&path.as_ref().to_string_lossy()));
    paths.collect::<Vec<_>>().join(" ")
}

/// Turns a clause into the start of a sentence.
pub fn capitalize(clause: &str) -> String {
    let mut characters = clause.chars();
    let Some(first) = characters.next() else { return String::new() };
    first.to_uppercase().chain(characters).collect()
}
