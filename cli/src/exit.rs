//! Prints errors to stderr and converts them into exit codes. No other module does this conversion.

use std::borrow::Cow;
use std::error::Error;
use std::ffi::OsString;
use std::process;
use std::sync::{Arc, Mutex, PoisonError};

use clap::ValueEnum as _;
use etcdr_schemas::diagnose::wrapped_error;
use etcdr_schemas::report::{ErrorReport, Named as _};
use etcdr_schemas::secrets::hide;
use etcdr_schemas::{Diagnose, Diagnosis, ExitCode, Message, MessagePart};
use etcdr_setup::support::stop::Interrupted;

use crate::failure::Failure;
use crate::options::OutputFormat;
use crate::output;
use crate::typed_flags::{self, TypedFlag};

/// An error raised by the `cli` crate itself, such as invalid usage.
#[derive(Debug, thiserror::Error)]
#[error("{what}")]
pub(crate) struct CliError {
    /// The description of the problem, printed after `error:`.
    pub(crate) what: String,
    /// The exit code, what is safe and what to do next.
    pub(crate) diagnosis: Diagnosis,
}

impl CliError {
    /// Creates an error for an invalid command line, with `next` as the advice.
    pub(crate) fn usage(what: impl Into<String>, next: impl Into<Message>) -> Self {
        let diagnosis = Diagnosis::permanent(ExitCode::Usage, "Nothing was changed.", next);
        Self { what: what.into(), diagnosis }
    }

    /// Replaces the exit code.
    pub(crate) fn with_code(self, code: ExitCode) -> Self {
        Self { diagnosis: Diagnosis { code, ..self.diagnosis }, ..self }
    }
}

impl Diagnose for CliError {
    fn diagnosis(&self) -> Diagnosis {
        self.diagnosis.clone()
    }
}

/// Creates the error to report after a panic. The panic message has already been logged.
pub(crate) fn internal_error() -> CliError {
    CliError {
        what: "internal error; see the log line above for details".to_owned(),
        diagnosis: Diagnosis::permanent(
            ExitCode::Failed,
            "None of the snapshots listed in the repository was modified or left incomplete.",
            "Report this bug, and include that log line.",
        ),
    }
}

/// Prints `error` to stderr and returns the exit code for it.
///
/// If the reader of stdout closed the pipe, the command counts as successful.
pub(crate) fn report_error(error: &Failure, format: OutputFormat) -> process::ExitCode {
    if error.is::<output::StdoutClosed>() {
        return process::ExitCode::from(ExitCode::Done as u8);
    }
    // `etcdr help` returns its output as a clap error.
    if let Some(help) = error.downcast_ref() {
        return report_clap_error(help);
    }

    let report = build_error_report(error, typed_flags::recorded());
    let code = report.exit_code;
    if format == OutputFormat::Table {
        output::print_stderr(format!("error: {}", report.error));
        output::print_stderr(format!(" safe: {}", report.safe));
        output::print_stderr(format!(" next: {}", report.next));
    } else if let Ok(json) = serde_json::to_string(&report.report()) {
        output::print_stderr_raw(&json);
    }
    process::ExitCode::from(code)
}

/// A handle that exits the process when a command does not finish in time after a signal.
#[derive(Clone)]
pub(crate) struct ForcedExitHandle {
    format: OutputFormat,
    /// Whether the command has finished and will report its own result.
    is_command_finished: Arc<Mutex<bool>>,
}

impl ForcedExitHandle {
    pub(crate) fn new(format: OutputFormat) -> Self {
        Self { format, is_command_finished: Arc::default() }
    }

    /// Records that the command has finished, so that its own result is reported.
    pub(crate) fn mark_command_finished(&self) {
        *self.is_command_finished.lock().unwrap_or_else(PoisonError::into_inner) = true;
    }

    /// Reports the interruption and exits the process, unless the command has already finished.
    pub(crate) fn exit_unless_finished(&self) {
        // The lock is held until the process exits, so that the command cannot also report a
        // result.
        let is_finished = self.is_command_finished.lock().unwrap_or_else(PoisonError::into_inner);
        if !*is_finished {
            let _ = report_error(&Interrupted.into(), self.format);
            process::exit(ExitCode::Interrupted as i32);
        }
    }
}

/// Reports an error for a command line that could not be parsed, in the output format that the
/// command line requests.
pub(crate) fn report_error_before_parsing(error: CliError) -> process::ExitCode {
    report_error(&error.into(), requested_output_format(std::env::args_os().skip(1)))
}

/// Reports a clap parse error, or prints the requested help. If the command line requests JSON or
/// YAML, the error is machine-readable too.
pub(crate) fn report_clap_error(error: &clap::Error) -> process::ExitCode {
    let format = requested_output_format(std::env::args_os().skip(1));
    if !error.use_stderr() || format == OutputFormat::Table {
        // A closed pipe is not a command-line error, so write errors are ignored.
        match hide(&error.render().to_string()) {
            Cow::Borrowed(_) => _ = error.print(),
            Cow::Owned(text) => output::print_stderr_raw(text.trim_end()),
        }
        return process::ExitCode::from(error.exit_code().try_into().unwrap_or(1));
    }

    let text = error.render().to_string();
    let text = text.strip_prefix("error: ").unwrap_or(&text);
    let summary = text.split("\n\n").next().unwrap_or_default();
    let summary = summary.split_whitespace().collect::<Vec<_>>().join(" ");
    report_error_before_parsing(CliError::usage(
        summary,
        "Run the command with --help to see its usage.",
    ))
}

/// Finds the requested output format in arguments that clap could not parse.
fn requested_output_format(args: impl Iterator<Item = OsString>) -> OutputFormat {
    let mut format = OutputFormat::Table;
    let mut args = args.map(|arg| arg.to_string_lossy().into_owned());
    while let Some(arg) = args.next() {
        let value = match arg.as_str() {
            "--" => break,
            "--output" => args.next(),
            long if long.starts_with("--") => long.strip_prefix("--output=").map(str::to_owned),
            // `-o json`, `-ojson`, `-o=json`, `-qo json`.
            short if short.starts_with('-') => match short.split_once('o') {
                Some((before, "")) if before.chars().all(|c| "-q".contains(c)) => args.next(),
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

/// Returns the exit code for `error`.
pub(crate) fn exit_code_for_error(error: &Failure) -> ExitCode {
    error.diagnosis.code
}

/// Builds the report for `error`: what happened, what is safe and what to do next.
pub(crate) fn build_error_report(error: &Failure, flags: &[TypedFlag]) -> ErrorReport {
    let diagnosis = &error.diagnosis;
    let next = typed_flags::add_to_commands(as_sentence(&diagnosis.next), flags);
    ErrorReport {
        error: error.to_string(),
        safe: text_as_sentence(&diagnosis.safe),
        next,
        exit_code: diagnosis.code as u8,
    }
}

/// Returns `true` if `error` was caused by a repository, rather than by the command line or this
/// host.
pub(crate) fn is_repository_failure(error: &Failure) -> bool {
    use etcdr_setup::Error::{FurtherMissing, Repository};
    let is_repository_error = |cause: &(dyn Error + 'static)| cause.is::<etcdr_repository::Error>();
    let wraps_repository_error = |cause: &(dyn Error + 'static)| {
        cause.downcast_ref().and_then(wrapped_error).is_some_and(|inner| is_repository_error(inner))
    };
    matches!(error.downcast_ref(), Some(Repository(_) | FurtherMissing { .. }))
        || error.chain().any(|cause| is_repository_error(cause) || wraps_repository_error(cause))
}

/// Formats `text` as a sentence. Adds a final period, and capitalizes the first word unless it is a
/// name or a command.
pub(crate) fn text_as_sentence(text: &str) -> String {
    as_sentence(&text.to_owned().into()).to_string()
}

/// Formats `message` as a sentence, in the same way as [`text_as_sentence`].
pub(crate) fn as_sentence(message: &Message) -> Message {
    let mut parts = message.parts().to_vec();
    if let Some(MessagePart::Text(text)) = parts.first_mut() {
        *text = capitalize_first_word(text);
    }

    let needs_period = match parts.last() {
        Some(MessagePart::Text(text)) => {
            text.ends_with(|last: char| last.is_alphanumeric() || last == ')' || last == '`')
        }
        Some(MessagePart::Code(_) | MessagePart::Command(_)) => true,
        None => false,
    };
    Message::from_iter(parts).then(if needs_period { "." } else { "" })
}

/// Capitalizes the first letter of `text`, unless the first word looks like a name or a path.
fn capitalize_first_word(text: &str) -> String {
    let first_word = text.split(' ').next().unwrap_or_default();
    let is_name = first_word.starts_with("etcd") || first_word.contains(['/', ':', '.', '_', '-']);
    let mut chars = text.chars();
    match chars.next() {
        Some(first_char) if !is_name => first_char.to_uppercase().chain(chars).collect(),
        _ => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn global_flags_are_added_to_commands_and_never_to_text() {
        use etcdr_schemas::{Subcommand, message};

        let flags = [
            ("config", "c.yaml"),
            ("repository", "usb"),
            ("cluster", "my prod"),
            ("keep-last", "1"),
        ]
        .map(|(name, value)| TypedFlag { name, value: value.into() });
        let all_flags = "--config c.yaml --repository usb --cluster 'my prod'";
        let cases = [
            (message!["Run ", Subcommand::Audit], format!("Run `etcdr audit {all_flags}`.")),
            // The wording does not matter, even with an unbalanced backtick before the command.
            (
                message!["try ` or ", Subcommand::Audit, "!"],
                format!("Try ` or `etcdr audit {all_flags}`!"),
            ),
            (
                message![Subcommand::SnapshotList, " and ", Message::code("etcdctl x")],
                format!("`etcdr snapshot list {all_flags}` and `etcdctl x`."),
            ),
            (
                message![Subcommand::Init.args(["--repository", "b", "--config=d.yaml"])],
                "`etcdr init --repository b --config=d.yaml --cluster 'my prod'`.".to_owned(),
            ),
            (message![Subcommand::Keygen], "`etcdr keygen`.".to_owned()),
            (message![Subcommand::Prune], format!("`etcdr prune {all_flags} --keep-last 1`.")),
            // The agent reads everything else from its configuration file.
            (message![Subcommand::Agent], "`etcdr agent --config c.yaml`.".to_owned()),
            (message![Subcommand::AgentResume], format!("`etcdr agent resume {all_flags}`.")),
            (message![Subcommand::ConfigExample], "`etcdr config example`.".to_owned()),
            // Plain text, such as a name that the user chose, is never modified.
            (message!["Delete `etcdr audit`."], "Delete `etcdr audit`.".to_owned()),
        ];

        for (advice, expected) in cases {
            let report = build_error_report(&CliError::usage("failed", advice).into(), &flags);
            assert_eq!(report.next.to_string(), expected);
        }
    }

    #[test]
    fn output_format_is_found_in_unparsable_arguments() {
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
        for (args, format) in cases {
            let args = args.split(' ').map(OsString::from);
            assert_eq!(requested_output_format(args.clone()), format, "{args:?}");
        }
    }
}
