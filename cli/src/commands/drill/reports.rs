//! Stores drill reports, exports them as HTML or JUnit XML, and prints the last report.

use std::path::{Path, PathBuf};

use etcdr_agent::pages;
use etcdr_backup::reports::drills::{self, StoredDrills};
use etcdr_restore_engine::outfile;
use etcdr_schemas::report::{DrillHistory, DrillReport};
use etcdr_schemas::{ClusterName, Diagnosis, ExitCode, NoticeKind, Subcommand, message};
use etcdr_upkeep::exit_code;

use super::render;
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::overrides::ConfigOverrides;
use crate::{context, files, junit, output};

/// The flags that control how the drill report is stored and exported.
#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Report")]
pub(super) struct ReportFlags {
    /// Show the latest report instead of running a drill
    #[arg(long)]
    pub(super) last: bool,

    /// Write an HTML report, including the drill history
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,

    /// Write a JUnit XML report for CI
    ///
    /// The report shows a bad backup as a failure, and a drill that could not run as an error.
    #[arg(long, value_name = "FILE")]
    junit: Option<PathBuf>,

    /// Do not store the report or call the webhook
    #[arg(long)]
    no_report: bool,

    /// Key for signing the report (minisign secret key without a password) [config:
    /// drills.signing_key]
    #[arg(long, value_name = "FILE")]
    signing_key: Option<PathBuf>,

    /// Name of the agent that runs this drill (for internal use)
    #[arg(long, value_name = "NAME", hide = true)]
    pub(super) by: Option<String>,
}

impl ReportFlags {
    /// Adds the flags that override settings in the configuration file.
    pub(super) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        overrides.set_path("--signing-key", "drills.signing_key", self.signing_key.as_deref());
    }

    /// Stores the report of a finished drill and calls the webhook, unless `--no-report` is set. A
    /// failure to do either does not change the verdict.
    pub(super) async fn store_and_notify(
        &self,
        global: &Global,
        report: DrillReport,
    ) -> DrillReport {
        if self.no_report {
            return report;
        }

        let repository = match global.open_reports_repository().await {
            Ok(repository) => repository,
            Err(error) => {
                output::print_notice(
                    &NoticeKind::DrillReportNotStored
                        .with(format!("cannot store the drill report: {error:#}")),
                );
                return report;
            }
        };

        let random = || context::random_bytes().map_or(0, u32::from_le_bytes);
        let settings = &global.settings;
        let concluded = drills::conclude(settings, &repository, report, &random).await;
        output::print_notices(&concluded.notices, false);
        concluded.report
    }

    /// Writes the files requested by `--junit` and `--html`.
    pub(super) async fn write_report_files(
        &self,
        global: &Global,
        report: &DrillReport,
    ) -> Result<()> {
        if let Some(file) = &self.junit {
            write_file(file, &junit::render_junit_xml(report)?)?;
        }
        if let Some(file) = &self.html {
            // The page is still useful if the drill history cannot be loaded.
            let history = load_drills(global, &report.cluster).await.unwrap_or_default().history;
            let page = pages::render_drill(report, &history, context::now());
            write_file(file, page.as_bytes())?;
        }
        Ok(())
    }

    /// Prints the latest trusted drill report, and returns the exit code for its verdict.
    pub(super) async fn print_last_report(&self, global: &Global) -> Result<ExitCode> {
        let StoredDrills { newest, history } =
            load_drills(global, &files::cluster_for_reports(global).await?).await?;
        warn_about_untrusted_reports(&history);
        let newest = newest.ok_or_else(|| no_report_error(&global.cluster.to_string()))?;

        self.write_report_files(global, &newest).await?;
        let code = exit_code::of_drill(newest.verdict);
        output::print(global.output, newest, render::render_report)?;
        Ok(code)
    }
}

/// Loads the drill history of `cluster` and its latest trusted report.
pub(super) async fn load_drills(global: &Global, cluster: &ClusterName) -> Result<StoredDrills> {
    let repository = global.open_reports_repository().await?;
    let now = context::now();
    let max_reports = drills::MAX_REPORTS;
    Ok(drills::read_for_cluster(&global.settings, &repository, cluster, max_reports, now).await?)
}

/// Atomically replaces `file`, and prints its path to stderr.
pub(super) fn write_file(file: &Path, bytes: &[u8]) -> Result<()> {
    outfile::replace(file, bytes)?;
    output::print_stderr(format!("wrote {}", file.display()));
    Ok(())
}

/// Prints a warning for each untrusted report in `history`.
pub(super) fn warn_about_untrusted_reports(history: &DrillHistory) {
    for untrusted in &history.doubtful {
        output::print_notice(&NoticeKind::DrillReportUntrusted.with(format!(
            "the report of drill {} is not trusted: {}",
            untrusted.drill, untrusted.reason
        )));
    }
}

fn no_report_error(cluster: &str) -> CliError {
    CliError {
        what: format!("no trusted drill report found for cluster {cluster}"),
        diagnosis: Diagnosis::permanent(
            ExitCode::NotCovered,
            "Nothing was changed.",
            message!["Run ", Subcommand::Drill, "."],
        ),
    }
}
