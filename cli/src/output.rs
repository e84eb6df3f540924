//! Prints results to stdout as text, JSON or YAML, and diagnostics to stderr.
//!
//! Only this module and `progress` print anything. Untrusted text from etcd, storage backends and
//! snapshot manifests is therefore escaped in one place. A report is escaped before it is rendered,
//! because afterward a newline in a name would look like one of etcdr's own line breaks. The
//! rendered text is then escaped once more. JSON and YAML output includes the name of its schema.
//!
//! Only log lines are redacted here, because all other output may contain data or a command.

use std::io::{self, Write as _};
use std::os::fd::AsFd;

use etcdr_repository::StoreWait;
use etcdr_schemas::escape::{escape, escape_all, escape_lines};
use etcdr_schemas::file_watch::{self, Access};
use etcdr_schemas::report::{BreakReport, Named, Report};
use etcdr_schemas::secrets::hide;
use etcdr_schemas::{Notice, NoticeLevel};
use rustix::fs::{FileType, fstat};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tracing_subscriber::fmt::MakeWriter;

use crate::failure::{Failure, Result};
use crate::options::OutputFormat;
use crate::table::{self, Column};
use crate::{details, text_wrap, typed_flags};

/// Prints a command's result to stdout in the given format.
///
/// `render_text` is called only for `--output table`, and receives the result with all strings
/// escaped. A closed pipe is ignored, so that the exit code still reflects the result.
pub(crate) fn print<T: Named + Serialize + DeserializeOwned>(
    format: OutputFormat,
    body: T,
    render_text: impl FnOnce(&T) -> String,
) -> Result<()> {
    match print_streaming(format, body, render_text) {
        Err(error) if error.is::<StdoutClosed>() => Ok(()),
        result => result,
    }
}

/// Prints one result in a series. Unlike [`print()`], fails with [`StdoutClosed`] if stdout was
/// closed.
pub(crate) fn print_streaming<T: Named + Serialize + DeserializeOwned>(
    format: OutputFormat,
    body: T,
    render_text: impl FnOnce(&T) -> String,
) -> Result<()> {
    match format {
        OutputFormat::Table => print_text(&render_text(&escape_report_strings(body))),
        OutputFormat::Json => print_stdout_raw(&serde_json::to_string_pretty(&body.report())?),
        OutputFormat::Yaml => print_stdout_raw(&to_yaml(&body.report())?),
    }
}

/// Prints a result as text to stderr, for commands that write data to stdout.
pub(crate) fn print_result_to_stderr<T: Serialize + DeserializeOwned>(
    body: T,
    render_text: impl FnOnce(&T) -> String,
) {
    print_stderr_raw(&escape_lines(&render_text(&escape_report_strings(body))));
}

/// Escapes every string in a report for display on a terminal.
pub(crate) fn escape_report_strings<T: Serialize + DeserializeOwned>(body: T) -> T {
    let escaped_body: serde_json::Result<T> = serde_json::to_value(&body).and_then(|mut value| {
        escape_all(&mut value);
        serde_json::from_value(value)
    });
    // Every report survives the round trip through JSON. If one did not, the rendered text would
    // still have all control characters escaped, except for newlines.
    debug_assert!(escaped_body.is_ok(), "{:?}", escaped_body.as_ref().err());
    escaped_body.unwrap_or(body)
}

fn to_yaml<T: Serialize>(report: &Report<T>) -> Result<String> {
    // Convert through JSON, so that both formats have the same field names and numbers.
    serde_saphyr::to_string(&serde_json::to_value(report)?).map_err(Failure::from_undiagnosed_error)
}

/// The error for a stdout pipe that its reader has closed, as `head` does. It does not fail the
/// command.
///
/// This applies only to text output. A broken pipe during an export or on a network connection is
/// an ordinary error.
#[derive(Debug, thiserror::Error)]
#[error("stdout was closed")]
pub(crate) struct StdoutClosed;

/// Prints `lines` to stdout, with control characters escaped.
pub(crate) fn print_lines(lines: &[String]) -> Result<()> {
    let escaped_lines: Vec<_> = lines.iter().map(|line| escape(line)).collect();
    print_stdout_raw(&escaped_lines.join("\n"))
}

/// Prints rendered text to stdout, with all control characters except newlines escaped.
fn print_text(text: &str) -> Result<()> {
    print_stdout_raw(&escape_lines(text))
}

/// Clears the terminal, for a report that is refreshed repeatedly.
pub(crate) fn clear_screen() -> Result<()> {
    // Move the cursor to the top left, then erase the screen.
    write_stdout(|stdout| stdout.write_all(b"\x1b[H\x1b[2J"))
}

/// Prints machine-readable text to stdout without escaping it. The output ends with exactly one
/// newline.
pub(crate) fn print_stdout_raw(text: &str) -> Result<()> {
    write_stdout(|stdout| writeln!(stdout, "{}", text.trim_end_matches('\n')))
}

/// Returns an unfiltered writer to stdout, for snapshot data.
pub(crate) fn stdout() -> Box<dyn io::Write + Send> {
    Box::new(io::stdout())
}

/// Returns `true` if stdout is a pipe or a socket.
pub(crate) fn stdout_is_pipe() -> bool {
    is_pipe(io::stdout())
}

/// Returns `true` if `stream` is a pipe or a socket. Some shells and ssh connect commands with
/// sockets.
pub(crate) fn is_pipe(stream: impl AsFd) -> bool {
    let file_type = fstat(stream).map(|stat| FileType::from_raw_mode(stat.st_mode));
    matches!(file_type, Ok(FileType::Fifo | FileType::Socket))
}

/// Calls `write` with stdout locked, then flushes. A broken pipe is returned as [`StdoutClosed`].
fn write_stdout(write: impl FnOnce(&mut io::StdoutLock<'_>) -> io::Result<()>) -> Result<()> {
    let mut stdout = io::stdout().lock();
    match write(&mut stdout).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
            Err(Failure::from_undiagnosed_error(StdoutClosed))
        }
        other => Ok(other?),
    }
}

/// Prints one escaped line to stderr, wrapped to the terminal width. Write errors are ignored, so
/// that a closed stderr does not abort the command.
pub(crate) fn print_stderr(text: impl AsRef<str>) {
    print_stderr_raw(&text_wrap::wrap_for_stderr(&escape(text.as_ref())));
}

/// Prints a warning or a note to stderr.
pub(crate) fn print_notice(notice: &Notice) {
    let label = match notice.level {
        NoticeLevel::Warning => "warning",
        NoticeLevel::Note => "note",
    };
    let message = typed_flags::add_to_commands(notice.text.clone(), typed_flags::recorded());
    print_stderr(format!("{label}: {message}"));
}

/// Prints warnings, and then notes unless `quiet` is set. Routine notes need `--wide`.
pub(crate) fn print_notices(notices: &[Notice], quiet: bool) {
    notices.iter().filter(|notice| notice.is_warning()).for_each(print_notice);
    if !quiet {
        let notes = notices.iter().filter(|notice| !notice.is_warning());
        notes.filter(|note| !details::should_hide_notice(note)).for_each(print_notice);
    }
}

/// Prints `text` to stderr without escaping or wrapping it.
pub(crate) fn print_stderr_raw(text: &str) {
    let _ = writeln!(io::stderr(), "{text}");
}

/// Creates the writers to stderr for log lines.
pub(crate) struct LogWriters {
    /// Whether stderr is connected to the journal, which takes a line's priority from its prefix.
    is_journal: bool,
}

impl LogWriters {
    /// `journal_stream` is systemd's variable with the device and inode of the journal's socket. A
    /// child process inherits it even if its stderr is redirected.
    pub(crate) fn new(journal_stream: Option<&str>) -> Self {
        let stderr = fstat(io::stderr()).map(|stat| format!("{}:{}", stat.st_dev, stat.st_ino));
        Self { is_journal: stderr.is_ok_and(|stderr| journal_stream == Some(&stderr)) }
    }
}

impl MakeWriter<'_> for LogWriters {
    type Writer = RedactingWriter;

    fn make_writer(&self) -> RedactingWriter {
        RedactingWriter { prefix: "" }
    }

    fn make_writer_for(&self, event: &tracing::Metadata<'_>) -> RedactingWriter {
        let prefix = match *event.level() {
            _ if !self.is_journal => "",
            tracing::Level::ERROR => "<3>",
            tracing::Level::WARN => "<4>",
            tracing::Level::INFO => "<6>",
            _ => "<7>",
        };
        RedactingWriter { prefix }
    }
}

/// A writer that redacts secrets in log output. Each call to `write` must contain a whole line.
pub(crate) struct RedactingWriter {
    prefix: &'static str,
}

impl io::Write for RedactingWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = format!("{}{}", self.prefix, hide(&String::from_utf8_lossy(line)));
        let write = move |_: &_| io::stderr().write_all(text.as_bytes());
        // The line is dropped, because the logger would report the error on stderr too.
        drop(file_watch::access(Access::Write, "standard error".as_ref(), write));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Renders a table that fits the terminal. If necessary, the columns with the highest drop order
/// are omitted first.
pub(crate) fn render_table<const N: usize>(
    columns: [Column<'_>; N],
    rows: &[[String; N]],
) -> String {
    table::render(columns, rows, table::max_width())
}

/// Returns the text that follows a table of backups: one paragraph for each break between them.
pub(crate) fn render_breaks(breaks: &[BreakReport]) -> String {
    let render = |report: &BreakReport| {
        let origin = report.origin;
        let time = origin.seen_at.format("%Y-%m-%d %H:%M:%S");
        let text = format!("{time}  {}; {}", origin.kind, report.other_side());
        format!("\n\n{}", text_wrap::wrap_with_indent(&text, table::max_width(), 2))
    };
    breaks.iter().map(render).collect()
}

/// Reports on stderr that the command is waiting for the storage backend, or that the wait is over.
pub(crate) fn report_storage_wait(wait: &StoreWait) {
    match wait {
        StoreWait::Waiting { so_far, why: reason } => {
            let reason = reason.as_deref().unwrap_or("no response yet");
            print_stderr(format!(
                "waiting for the storage backend ({} s so far): {reason}",
                so_far.as_secs()
            ));
        }
        StoreWait::Over { after } => {
            print_stderr(format!("the storage backend responded after {} s", after.as_secs()));
        }
        // The error that follows reports the failure.
        StoreWait::GivenUp { .. } => {}
    }
}
