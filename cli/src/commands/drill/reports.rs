//! What is done with the report of a drill: kept, written as a page or for a CI, and shown again.

use std::path::{Path, PathBuf};

use etcdr_agent::pages;
use etcdr_agent::pages::format::{moment, seconds};
use etcdr_operations::drill_reports::{self, KeptDrills};
use etcdr_operations::exit_code;
use etcdr_restore_engine::outfile;
use etcdr_schemas::report::{DrillHistory, DrillReport, DrillSummary, DrillVerdict};
use etcdr_schemas::{ClusterName, ExitCode, HasNotices as _, NoticeKind, Subcommand, message};

use super::show;
use crate::exit::CliError;
use crate::failure::Result;
use crate::layers::Layers;
use crate::options::Global;
use crate::short_ids::ShortIds;
use crate::{context, files, junit, output};

/// What becomes of the report.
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
    pub(super) fn layer(&self, over: &mut Layers) {
        over.path("--signing-key", "drills.signing_key", self.signing_key.as_deref());
    }

    /// Keeps the report of a drill that is over, and tells whoever is to be told. What fails here
    /// changes no verdict.
    pub(super) async fn conclude(&self, global: &Global, report: DrillReport) -> DrillReport {
        if self.no_report {
            return report;
        }
        let repository = match global.open_reports().await {
            Ok(repository) => repository,
            Err(error) => {
                output::notice(
                    &NoticeKind::DrillReportNotStored
                        .with(format!("cannot store the drill report: {error:#}")),
                );
                return report;
            }
        };
        let random = || context::random().map_or(0, u32::from_le_bytes);
        let settings = &global.settings;
        let concluded = drill_reports::conclude(settings, &repository, report, &random).await;
        output::notices(&concluded.notices(), false);
        concluded.report
    }

    /// Writes the files that were asked for.
    pub(super) async fn write(&self, global: &Global, report: &DrillReport) -> Result<()> {
        if let Some(file) = &self.junit {
            put(file, &junit::document(report)?)?;
        }
        if let Some(file) = &self.html {
            // The page is worth having without those before it.
            let history = kept(global, &report.cluster).await.unwrap_or_default().history;
            let page = pages::render_drill(report, &history, context::now());
            put(file, page.as_bytes())?;
        }
        Ok(())
    }

    /// Shows the newest report that is to be believed.
    pub(super) async fn show_last(&self, global: &Global) -> Result<ExitCode> {
        let KeptDrills { newest, history } = kept(global, &files::cluster(global).await?).await?;
        warn(&history);
        let newest = newest.ok_or_else(|| none(&global.cluster.to_string()))?;
        self.write(global, &newest).await?;
        let code = exit_code::of_drill(newest.verdict);
        output::print(global.output, newest, show::human)?;
        Ok(code)
    }
}

/// Lists the drills of the cluster.
pub(super) async fn list(global: &Global) -> Result<ExitCode> {
    let history = kept(global, &files::cluster(global).await?).await?.history;
    warn(&history);
    output::print(global.output, history, human)?;
    Ok(ExitCode::Done)
}

async fn kept(global: &Global, cluster: &ClusterName) -> Result<KeptDrills> {
    let repository = global.open_reports().await?;
    let (settings, now) = (&global.settings, context::now());
    let most = drill_reports::MOST;
    Ok(drill_reports::of_cluster(settings, &repository, cluster, most, now).await?)
}

fn put(file: &Path, bytes: &[u8]) -> Result<()> {
    outfile::replace(file, bytes)?;
    output::say(format!("wrote {}", file.display()));
    Ok(())
}

fn warn(history: &DrillHistory) {
    for one in &history.doubtful {
        output::notice(
            &NoticeKind::DrillReportUntrusted
                .with(format!("the report of drill {} is not trusted: {}", one.drill, one.reason)),
        );
    }
}

fn none(cluster: &str) -> CliError {
    CliError {
        what: format!("no trusted drill report found for cluster {cluster}"),
        safe: "Nothing was changed.".into(),
        next: message!["Run ", Subcommand::Drill, "."],
        code: ExitCode::NotCovered,
    }
}

fn human(history: &DrillHistory) -> String {
    if history.drills.is_empty() {
        return "no drills found".to_owned();
    }
    let proven = history.drills.iter().filter_map(|one| one.proven.as_ref());
    let ids = ShortIds::of(proven.map(|proven| &proven.snapshot.id));
    let rows: Vec<_> = history.drills.iter().map(|one| row(one, &ids)).collect();
    let columns =
        [("STARTED", 0), ("RESULT", 0), ("RECOVERY TIME", 0), ("SNAPSHOT", 3), ("RUN BY", 4)];
    let mut text = output::table(columns, &rows);
    if history.earlier > 0 {
        text.push_str(&format!("\n… and {} more", history.earlier));
    }
    text
}

fn row(one: &DrillSummary, ids: &ShortIds) -> [String; 5] {
    let result = match one.verdict {
        DrillVerdict::Proven => "passed",
        DrillVerdict::ProvenWithWarnings => "passed with warnings",
        DrillVerdict::NotCarriedOut => "could not run",
        DrillVerdict::BackupBad => "BAD BACKUP",
    };
    let proven = one.proven.as_ref();
    [
        moment(one.started_at),
        result.to_owned(),
        proven.map_or("-".to_owned(), |proven| seconds(proven.rto_seconds)),
        proven.map_or("-".to_owned(), |proven| ids.shown(&proven.snapshot.id)),
        one.by.clone().unwrap_or_else(|| "command line".to_owned()),
    ]
}
