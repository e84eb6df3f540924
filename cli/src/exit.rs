//! Prints errors on stderr; the only place that turns them into exit codes.

use std::borrow::Cow;
use std::error::Error;
use std::ffi::OsString;
use std::fmt::Write as _;
use std::process;
use std::sync::{Arc, Mutex, PoisonError};

use clap::ValueEnum as _;
use etcdr_operations::stop::Interrupted;
use etcdr_restore_engine::quote;
use etcdr_schemas::diagnose::carried;
use etcdr_schemas::report::{ErrorReport, Named as _};
use etcdr_schemas::secrets::hide;
use etcdr_schemas::{Diagnose, Diagnosis, ExitCode};

use crate::failure::Failure;
use crate::options::OutputFormat;
use crate::output;

/// An error of the command line itself: what was typed, or what it found.
#[derive(Debug, thiserror::Error)]
#[error("{what}")]
pub(crate) struct CliError {
    pub(crate) what: String,
    pub(crate) safe: Cow<'static, str>,
    pub(crate) next: Cow<'static, str>,
    pub(crate) code: ExitCode,
}

impl CliError {
    /// What was typed cannot be done.
    pub(crate) fn usage(what: impl Into<String>, next: impl Into<Cow<'static, str>>) -> Self {
        Self {
            what: what.into(),
            safe: "Nothing was done.".into(),
            next: next.into(),
            code: ExitCode::Usage,
        }
    }
}

impl Diagnose for CliError {
    fn diagnosis(&self) -> Diagnosis {
        Diagnosis::permanent(self.code, self.safe.clone(), self.next.clone())
    }
}

/// The error after a panic, whose own words are in the log line above it.
pub(crate) fn unexpected() -> CliError {
    CliError {
        what: "the program failed unexpectedly; the line above says where".to_owned(),
        safe: "Every snapshot that is listed is whole, and as it was.".into(),
        next: "Report it with that line: no input may do this.".into(),
        code: ExitCode::Failed,
    }
}

/// Reports an error and gives the exit code. A reader that closed our stdout is not an error.
/// `typed` are the flags of every command that were typed for this one.
pub(crate) fn report(error: &Failure, format: OutputFormat, typed: &str) -> process::ExitCode {
    if error.is::<output::ReaderGone>() {
        return process::ExitCode::from(ExitCode::Done as u8);
    }
    // `etcdr help`.
    if let Some(help) = error.downcast_ref() {
        return not_understood(help);
    }
    let mut report = explain(error);
    report.next = complete(&report.next, typed);
    let code = report.exit_code;
    if format == OutputFormat::Table {
        output::say(format!("error: {}", report.error));
        output::say(format!(" safe: {}", report.safe));
        output::say(format!(" next: {}", report.next));
    } else if let Ok(json) = serde_json::to_string(&report.report()) {
        output::say_exactly(&json);
    }
    process::ExitCode::from(code)
}

/// The end of a command that a signal has stopped and that does not end by itself.
#[derive(Clone)]
pub(crate) struct Interruption {
    format: OutputFormat,
    typed: String,
    /// Whether the command has ended by itself, and says so.
    over: Arc<Mutex<bool>>,
}

impl Interruption {
    pub(crate) fn new(format: OutputFormat, typed: String) -> Self {
        Self { format, typed, over: Arc::default() }
    }

    /// The command has ended: what it reports counts.
    pub(crate) fn over(&self) {
        *self.over.lock().unwrap_or_else(PoisonError::into_inner) = true;
    }

    /// Ends the process, unless the command has ended by itself.
    pub(crate) fn now(&self) {
        // Held to the end, so that only one of the two speaks.
        let over = self.over.lock().unwrap_or_else(PoisonError::into_inner);
        if !*over {
            report(&Interrupted.into(), self.format, &self.typed);
            process::exit(ExitCode::Interrupted as i32);
        }
    }
}

/// Adds the flags that were typed to the commands of ours in a sentence: without them, they would
/// look at another repository or cluster. Those that a command has already stay as they are.
fn complete(next: &str, typed: &str) -> String {
    let mut parts: Vec<String> = next.split('`').map(str::to_owned).collect();
    // Every second part is between backticks.
    for part in parts.iter_mut().skip(1).step_by(2) {
        let needs =
            !["etcdr keygen", "etcdr config example"].iter().any(|own| part.starts_with(own));
        if !part.starts_with("etcdr ") || !needs {
            continue;
        }
        let command = part.clone();
        for flag in typed.split(BETWEEN).filter(|flag| !flag.is_empty()) {
            let name = flag.split(' ').next();
            if !command.split(' ').any(|word| word.split('=').next() == name) {
                part.push(' ');
                part.push_str(flag);
            }
        }
    }
    parts.join("`")
}

/// Stands before each flag that was typed; no argument can hold it.
const BETWEEN: char = '\0';

/// The flags of every command that are typed in a command line, and that decide what it works on.
pub(crate) fn typed(matches: &clap::ArgMatches) -> String {
    let mut typed = String::new();
    let mut matches = matches;
    while let Some((_, inner)) = matches.subcommand() {
        matches = inner;
    }
    for name in ["config", "repository", "cluster", "identity", "public_key", "store_cacert"] {
        let id = if name == "cluster" { "named_cluster" } else { name };
        if matches.value_source(id) != Some(clap::parser::ValueSource::CommandLine) {
            continue;
        }
        let flag = name.replace('_', "-");
        for value in matches.get_raw(id).into_iter().flatten() {
            let _ = write!(typed, "{BETWEEN}--{flag} {}", quote(&value.to_string_lossy()));
        }
    }
    typed
}

/// Reports that the command line is not understood, or prints the help that was asked for. Where
/// JSON or YAML was asked for, the error has that form too.
pub(crate) fn not_understood(error: &clap::Error) -> process::ExitCode {
    let format = wanted_format(std::env::args_os().skip(1));
    if !error.use_stderr() || format == OutputFormat::Table {
        // A reader that is gone is no error of the command line.
        match hide(&error.render().to_string()) {
            Cow::Borrowed(_) => _ = error.print(),
            Cow::Owned(text) => output::say_exactly(text.trim_end()),
        }
        return process::ExitCode::from(error.exit_code().try_into().unwrap_or(1));
    }
    let text = error.render().to_string();
    let text = text.strip_prefix("error: ").unwrap_or(&text);
    let what = text.split("\n\n").next().unwrap_or_default();
    let what = what.split_whitespace().collect::<Vec<_>>().join(" ");
    report(
        &CliError::usage(what, "Run the command with --help to see what it takes.").into(),
        format,
        "",
    )
}

/// The form of the output that was asked for, in words that are not understood as a whole.
fn wanted_format(words: impl Iterator<Item = OsString>) -> OutputFormat {
    let mut format = OutputFormat::Table;
    let mut words = words.map(|word| word.to_string_lossy().into_owned());
    while let Some(word) = words.next() {
        let value = match word.as_str() {
            "--" => break,
            "--output" => words.next(),
            long if long.starts_with("--") => long.strip_prefix("--output=").map(str::to_owned),
            // `-o json`, `-ojson`, `-o=json`, `-qo json`.
            short if short.starts_with('-') => match short.split_once('o') {
                Some((before, "")) if before.chars().all(|c| "-q".contains(c)) => words.next(),
                Some((before, value)) if before.chars().all(|c| "-q".contains(c)) => {
                    Some(value.trim_start_matches('=').to_owned())
                }
                _ => None,
            },
            _ => None,
        };
        if let Some(value) = value {
            format = OutputFormat::from_str(&value, false).unwrap_or(format);
        }
    }
    format
}

/// The exit code that an error ends the process with.
pub(crate) fn code(error: &Failure) -> ExitCode {
    error.diagnosis.code
}

/// What happened, what is safe, and what to do next.
pub(crate) fn explain(error: &Failure) -> ErrorReport {
    let found = &error.diagnosis;
    ErrorReport {
        error: sentence(error),
        safe: capital(&found.safe),
        next: capital(&found.next),
        exit_code: found.code as u8,
    }
}

/// Whether a repository is at fault, and not what was typed or this machine.
pub(crate) fn is_of_repository(error: &Failure) -> bool {
    use etcdr_operations::Error::{FurtherMissing, Repository};
    let ours = |cause: &(dyn Error + 'static)| cause.is::<etcdr_repository::Error>();
    let inside = |cause: &(dyn Error + 'static)| {
        cause.downcast_ref().and_then(carried).is_some_and(|inner| ours(inner))
    };
    matches!(error.downcast_ref(), Some(Repository(_) | FurtherMissing { .. }))
        || error.chain().any(|cause| ours(cause) || inside(cause))
}

/// A text of a library as a sentence: with a capital, unless it begins with a name or a command,
/// and with a full stop.
pub(crate) fn capital(text: &str) -> String {
    let first = text.split(' ').next().unwrap_or_default();
    let is_name = first.starts_with("etcd") || first.contains(['/', ':', '.', '_', '-']);
    let mut chars = text.chars();
    let mut sentence = match chars.next() {
        Some(head) if !is_name => head.to_uppercase().chain(chars).collect(),
        _ => text.to_owned(),
    };
    if sentence.ends_with(|last: char| last.is_alphanumeric() || last == ')' || last == '`') {
        sentence.push('.');
    }
    sentence
}

/// All causes in one line; a cause that is already in the text is left out.
fn sentence(error: &Failure) -> String {
    let mut text = String::new();
    for cause in error.chain() {
        let cause = cause.to_string();
        if text.is_empty() {
            text = cause;
        } else if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_in_advice_work_on_what_the_command_worked_on() {
        let typed = "\0--config c.yaml\0--repository usb\0--cluster 'my prod'";
        let all = "--config c.yaml --repository usb --cluster 'my prod'";
        for (next, expected) in [
            ("Run `etcdr audit`.", format!("Run `etcdr audit {all}`.")),
            ("`etcdr snapshot list` and `etcdctl x`", {
                format!("`etcdr snapshot list {all}` and `etcdctl x`")
            }),
            (
                "`etcdr init --repository second`",
                "`etcdr init --repository second --config c.yaml --cluster 'my prod'`".to_owned(),
            ),
            ("Say --recipient (`etcdr keygen --dir DIR`).", {
                "Say --recipient (`etcdr keygen --dir DIR`).".to_owned()
            }),
            ("etcdr `", "etcdr `".to_owned()),
        ] {
            assert_eq!(complete(next, typed), expected);
            assert_eq!(complete(next, ""), next);
        }
    }

    #[test]
    fn the_form_of_errors_is_found_in_words_that_are_not_understood() {
        let cases = [
            ("verify nosuch", OutputFormat::Table),
            ("verify nosuch -o json", OutputFormat::Json),
            ("verify nosuch -ojson", OutputFormat::Json),
            ("verify -o=json nosuch", OutputFormat::Json),
            ("verify -qo json nosuch", OutputFormat::Json),
            ("--output yaml nosuch", OutputFormat::Yaml),
            ("--output=json nosuch", OutputFormat::Json),
            ("--output nonsense", OutputFormat::Table),
            ("verify --repository json", OutputFormat::Table),
            ("verify -- -o json", OutputFormat::Table),
        ];
        for (words, format) in cases {
            let words = words.split(' ').map(OsString::from);
            assert_eq!(wanted_format(words.clone()), format, "{words:?}");
        }
    }
}
