//! `etcdr snapshot save FILE`: saves to a plain file like etcdctl, but with etcdr's checks.

use std::path::{Path, PathBuf};

use clap::ArgMatches;
use clap::parser::ValueSource;
use etcdr_backup::export::{self, Destination, LiveRequest};
use etcdr_backup::save::Pace;
use etcdr_schemas::report::SavedFileReport;
use etcdr_schemas::{ExitCode, HasNotices as _};
use etcdr_setup::OperationKind;
use tokio::task::JoinSet;

use crate::exit::CliError;
use crate::failure::{Failure, FailureContext as _, Result};
use crate::options::{Global, OutputFormat};
use crate::{output, progress};

/// The flags that apply only when saving to a repository or through an agent, as (clap ID, flag).
const REPOSITORY_ONLY_FLAGS: [(&str, &str); 11] = [
    ("repository", "--repository"),
    ("named_cluster", "--cluster"),
    ("identity", "--identity"),
    ("public_key", "--public-key"),
    ("store_cacert", "--store-cacert"),
    ("credentials", "--credentials"),
    ("recipient", "--recipient"),
    ("signing_key", "--signing-key"),
    ("compression_level", "--compression-level"),
    ("agreement", "--agreement"),
    ("agent", "--agent"),
];

/// Rejects repository flags on the command line, because the user would expect them to apply.
/// Environment variables are allowed, since they may be set for other commands.
pub(super) fn reject_ignored_flags(matches: &ArgMatches) -> Result<(), CliError> {
    let mut matches = matches;
    while let Some((_, inner)) = matches.subcommand() {
        matches = inner;
    }

    let is_on_command_line = |id: &str| matches.value_source(id) == Some(ValueSource::CommandLine);
    let Some((_, flag)) = REPOSITORY_ONLY_FLAGS.into_iter().find(|(id, _)| is_on_command_line(id))
    else {
        return Ok(());
    };
    Err(CliError::usage(
        format!("{flag} cannot be used when saving to a plain file"),
        format!("Remove {flag}, or omit FILE to save to the repository."),
    ))
}

/// Takes a snapshot and writes it to `file`, or to stdout if `file` is `-`.
pub(super) async fn save_snapshot_to_file(global: &Global, file: PathBuf) -> Result<ExitCode> {
    let to_stdout = file == Path::new("-");
    // Replace an existing file, because a nightly job may write to the same path on every run.
    let destination = if to_stdout {
        Destination::stream(output::stdout())
    } else {
        Destination::in_place_of(file.clone())
    };

    let config = &global.settings.config;
    let request = LiveRequest {
        endpoints: global.settings.endpoints()?,
        max_lag: config.capture.max_lag,
        stall_timeout: config.etcd.stall_timeout.0,
        pace: Pace::new(&config.capture, config.etcd.metrics_url.clone()),
    };

    let progress = progress::for_stderr(global.quiet);
    // Run on a worker thread, like the etcd connection. Dropping the set cancels the task.
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { export::live(request, destination, &progress).await });
    let saved = tasks
        .join_next()
        .await
        .context("the snapshot task exited unexpectedly")?
        .map_err(Failure::from_undiagnosed_error)?;
    let saved = saved.map_err(Failure::during_operation(OperationKind::Save))?;

    let notices = saved.notices.clone();
    output::print_notices(&notices, global.quiet);
    // Exit with 0 even after warnings: the file is complete, and scripts written for etcdctl treat
    // any other code as a failure.
    if to_stdout {
        // The snapshot is on stdout, so a report would corrupt it.
        return Ok(ExitCode::Done);
    }

    let version = saved.server_version;
    let report = SavedFileReport {
        file: file.display().to_string(),
        revision: saved.scanned.facts.revision,
        size: saved.scanned.plain_size,
        sha256: saved.scanned.plain_sha256,
        endpoint: saved.endpoint,
        member_id: saved.member_id,
        cluster_id: saved.cluster_id,
        warnings: Vec::new(),
        notices: Vec::new(),
    }
    .with_notices(notices);
    if !global.quiet && global.output == OutputFormat::Table {
        let SavedFileReport { size, revision, sha256, .. } = &report;
        output::print_stderr(format!("{size} bytes, revision {revision}, sha256 {sha256}"));
    }
    output::print(global.output, report, |report| render_text(report, version.as_deref()))?;
    Ok(ExitCode::Done)
}

/// Renders the lines that etcdctl prints. The server version is available from etcd 3.6 on.
fn render_text(report: &SavedFileReport, version: Option<&str>) -> String {
    let version = version.map(|version| format!("\nServer version {version}"));
    format!("Snapshot saved at {}{}", report.file, version.unwrap_or_default())
}
