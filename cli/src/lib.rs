//! `etcdr`: backup, restore and disaster recovery for etcd.
//!
//! This crate parses the command line, renders results and chooses the exit code. The library
//! crates do the actual work. Only this crate reads arguments, the environment, the clock and
//! random numbers, or prints text. It is a library only so that it builds sooner.
//!
//! `commands` has one file for each command. They share `failure` (their error type), `exit` (which
//! reports errors), `output` (which prints results) and `context` (the clock, random numbers and
//! the environment).

mod agent_flags;
mod child;
mod commands;
mod config;
mod context;
mod details;
mod document;
mod environment;
mod exit;
mod failure;
mod files;
mod given_secrets;
mod help;
mod junit;
mod name_cache;
mod options;
mod output;
mod overrides;
mod progress;
#[cfg(test)]
mod reference;
mod replicas;
mod resolve;
mod restart;
mod scratch;
mod shard;
mod short_ids;
mod signals;
mod table;
mod text_wrap;
mod times;
mod typed_flags;

use std::io::IsTerminal as _;
use std::time::Duration;
use std::{fmt, process};

use clap::FromArgMatches as _;
use etcdr_schemas::{ExitCode, escape};
use etcdr_setup::support::stop::{Interrupted, StopFlag};
use tracing::field::Field;
use tracing_subscriber::field::MakeExt as _;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::{Writer, debug_fn};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::commands::Cli;
use crate::failure::Result;
use crate::help::HelpDetail;
use crate::options::{LogFormat, OutputFormat};

/// The stack size of each runtime thread. In unoptimized builds, taking a snapshot needs more than
/// tokio's default of 2 MiB.
const THREAD_STACK_BYTES: usize = 8 << 20;

/// The time that runtime threads have to exit after the command has finished.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the `etcdr` program. It exists for `main.rs`, and is not an interface for other programs.
#[doc(hidden)]
pub fn main() -> process::ExitCode {
    if let Some(code) = child::exec_child_if_requested() {
        return code;
    }
    restart::reexec_with_tuned_environment();

    let matches = match commands::parse_arguments(HelpDetail::from_arguments()) {
        Ok(matches) => matches,
        Err(error) => match commands::suggest_command(&error) {
            Some(suggestion) => return exit::report_error_before_parsing(suggestion),
            None => return exit::report_clap_error(&error),
        },
    };
    let mut cli = match Cli::from_arg_matches(&matches) {
        Ok(cli) => cli,
        Err(error) => return exit::report_clap_error(&error),
    };

    if cli.global.wide {
        table::disable_width_limit();
    }
    if cli.global.wide || cli.global.output != OutputFormat::Table {
        details::enable();
    }
    times::start_printing_notes(cli.global.quiet);

    configure_repository_crate();

    let format = cli.global.output;
    let warnings_ok = cli.global.warnings_ok;
    typed_flags::record(&matches);
    let validation =
        config::reject_private_keys(&matches).and_then(|()| cli.reject_ignored_flags(&matches));
    if let Err(error) = validation.and_then(|()| cli.resolve_settings()) {
        return exit::report_error(&error.into(), format);
    }

    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let nice = cli.process_nice_value();
    if nice > 0 {
        // On Linux, the nice value applies to each thread separately.
        builder.on_thread_start(move || set_thread_priority(nice));
    }
    // Idle blocking threads take turns, so with a longer wait, routine work keeps them all alive.
    builder.thread_keep_alive(Duration::from_millis(500));
    if let Some(threads) = cli.worker_threads() {
        builder.worker_threads(threads);
    }

    if !cli.has_own_logging() {
        start_logging(
            cli.global.log_format.unwrap_or(LogFormat::Text),
            "warn,kube_client=off",
            false,
        );
    }

    let runtime = match builder.enable_all().thread_stack_size(THREAD_STACK_BYTES).build() {
        Ok(runtime) => runtime,
        Err(error) => return exit::report_error(&error.into(), format),
    };

    std::panic::set_hook(Box::new(log_panic));
    let stop = StopFlag::default();
    let interruption = exit::ForcedExitHandle::new(format);
    let on_signal = interruption.clone();
    if let Err(error) = signals::spawn_listener(stop.clone(), cli.reloads_on_hangup(), move || {
        on_signal.exit_unless_finished();
    }) {
        return exit::report_error(&error.into(), format);
    }

    // A panic is reported as an ordinary error, with one of etcdr's documented exit codes.
    let run = std::panic::AssertUnwindSafe(|| runtime.block_on(run_until_stopped(cli, stop)));
    let result =
        std::panic::catch_unwind(run).unwrap_or_else(|_| Err(exit::internal_error().into()));

    // Blocking threads that a signal interrupted detect this at their next chunk, and then clean
    // up.
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
    commands::demo::remove_demo_dir();
    interruption.mark_command_finished();

    match result {
        Ok(ExitCode::Warnings) if warnings_ok => process::ExitCode::SUCCESS,
        Ok(code) => process::ExitCode::from(code as u8),
        Err(error) => exit::report_error(&error, format),
    }
}

/// Provides what that library must not read by itself.
fn configure_repository_crate() {
    etcdr_repository::sign::set_clock(context::now);
    if let Ok(list) = std::env::var("NO_PROXY").or_else(|_| std::env::var("no_proxy")) {
        etcdr_repository::set_no_proxy(list);
    }
}

/// Logs a panic as a single line in the normal log format. A backtrace follows if `RUST_BACKTRACE`
/// enables it.
fn log_panic(panic: &std::panic::PanicHookInfo<'_>) {
    let place = panic.location().map(ToString::to_string).unwrap_or_default();
    let what = panic.payload_as_str().unwrap_or("no panic message");
    let backtrace = std::backtrace::Backtrace::capture();
    match backtrace.status() {
        std::backtrace::BacktraceStatus::Captured => {
            tracing::error!(place, what, "internal error (panic)");
            backtrace.to_string().lines().for_each(|line| tracing::error!("{line}"));
        }
        _ => tracing::error!(place, what, "internal error (panic)"),
    }
}

/// Runs the command until it finishes or a signal stops it.
///
/// A signal drops the command's future, which aborts uploads, stops child processes and removes
/// partial output. A command that requested a grace period can first use it to save its results.
async fn run_until_stopped(cli: Cli, stop: StopFlag) -> Result<ExitCode> {
    // The future is large, so it is boxed. This also allows it to be dropped explicitly below.
    let mut command = Box::pin(cli.run(stop.clone()));
    tokio::select! {
        result = &mut command => return result,
        () = stop.raised() => {}
    }

    if let Some(grace) = stop.grace()
        && let Ok(result) = tokio::time::timeout(grace, &mut command).await
    {
        return result;
    }

    drop(command);
    wait_for_cleanup_tasks().await;
    Err(Interrupted.into())
}

/// Waits until all tasks have finished. A dropped command may leave cleanup tasks behind, because
/// aborting an upload requires further requests.
async fn wait_for_cleanup_tasks() {
    let metrics = tokio::runtime::Handle::current().metrics();
    while metrics.num_alive_tasks() > 0 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Sets the nice value of the calling thread. Errors are ignored, because the work can proceed at
/// normal priority.
fn set_thread_priority(nice: u8) {
    let _ = rustix::process::setpriority_process(None, i32::from(nice));
}

/// Initializes logging to stderr.
///
/// `ETCDR_LOG` accepts standard `tracing` filter directives and overrides `default_filter`.
/// Long-running processes set `with_timestamps` to include the time in text logs.
pub(crate) fn start_logging(format: LogFormat, default_filter: &str, with_timestamps: bool) {
    let filter: Targets = environment::non_empty_variable("ETCDR_LOG")
        .and_then(|directives| directives.parse().ok())
        .or_else(|| default_filter.parse().ok())
        .unwrap_or_else(|| Targets::new().with_default(LevelFilter::INFO));

    let journal_stream = environment::non_empty_variable("JOURNAL_STREAM");
    let layer = tracing_subscriber::fmt::layer()
        .with_writer(output::LogWriters::new(journal_stream.as_deref()))
        .with_ansi(std::io::stderr().is_terminal())
        .with_target(false);
    let text_fields = debug_fn(format_log_field).delimited(" ");
    let subscriber = tracing_subscriber::registry().with(filter);
    match format {
        LogFormat::Text if with_timestamps => subscriber.with(layer.fmt_fields(text_fields)).init(),
        LogFormat::Text => subscriber.with(layer.fmt_fields(text_fields).without_time()).init(),
        LogFormat::Json => subscriber.with(layer.json().flatten_event(true)).init(),
    }
}

/// Formats one field of a text log line. The value is escaped, so that text from etcd or a storage
/// backend cannot start a new line.
fn format_log_field(writer: &mut Writer<'_>, field: &Field, value: &dyn fmt::Debug) -> fmt::Result {
    let text = format!("{value:?}");
    match field.name() {
        "message" => writer.write_str(&escape(&text)),
        name => write!(writer, "{name}={}", escape(&text)),
    }
}
