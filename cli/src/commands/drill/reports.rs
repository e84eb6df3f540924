//! What is done with the report of a drill: kept, written as a page or for a CI, and shown again.

use std::path::{Path, PathBuf};

use etcdr_agent::pages;
use etcdr_agent::pages::format::{moment, seconds};
use etcdr_operations::drill_reports::{self, KeptDrills};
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
    /// Drill nothing: show what the last drill found, whoever ran it
    #[arg(long)]
    pub(super) last: bool,

    /// Write the report as one page for a browser, with all drills before it
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,

    /// Write the report as JUnit XML, for a CI
    #[arg(long, value_name = "FILE")]
    junit: Option<PathBuf>,

    /// Keep no report in the repository, and call no webhook
    #[arg(long)]
    no_report: bool,

    /// minisign secret key (without password) that signs the report [default: that of the
    /// configuration]
    #[arg(long, value_name = "FILE")]
    signing_key: Option<PathBuf>,

    /// The agent that runs this drill: for etcdr's own use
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
                        .with(format!("the report could not be kept: {error:#}")),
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
        let code = code_of(newest.verdict);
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
                .with(format!("the report of drill {} is not believed: {}", one.drill, one.reason)),
        );
    }
}

fn none(cluster: &str) -> CliError {
    CliError {
        what: format!("cluster {cluster} has no report of a drill that is to be believed"),
        safe: "Nothing was done.".into(),
        next: message!["Make one: ", Subcommand::Drill, "."],
        code: ExitCode::NotCovered,
    }
}

/// As the drill itself ended, as far as its report says.
pub(super) const fn code_of(verdict: DrillVerdict) -> ExitCode {
    match verdict {
        DrillVerdict::Proven => ExitCode::Done,
        DrillVerdict::ProvenWithWarnings => ExitCode::Warnings,
        DrillVerdict::NotCarriedOut => ExitCode::Failed,
        DrillVerdict::BackupBad => ExitCode::Damaged,
    }
}

fn human(history: &DrillHistory) -> String {
    if history.drills.is_empty() {
        return "no drills".to_owned();
    }
    let proven = history.drills.iter().filter_map(|one| one.proven.as_ref());
    let ids = ShortIds::of(proven.map(|proven| &proven.snapshot.id));
    let rows: Vec<_> = history.drills.iter().map(|one| row(one, &ids)).collect();
    let columns = [("STARTED", 0), ("RESULT", 0), ("BACK IN", 0), ("SNAPSHOT", 3), ("BY", 4)];
    let mut text = output::table(columns, &rows);
    if history.earlier > 0 {
        text.push_str(&format!("\n… and {} earlier ones", history.earlier));
    }
    text
}

fn row(one: &DrillSummary, ids: &ShortIds) -> [String; 5] {
    let result = match one.verdict {
        DrillVerdict::Proven => "proven",
        DrillVerdict::ProvenWithWarnings => "proven, with warnings",
        DrillVerdict::NotCarriedOut => "not carried out",
        DrillVerdict::BackupBad => "BACKUP IS BAD",
    };
    let proven = one.proven.as_ref();
    [
        moment(one.started_at),
        result.to_owned(),
        proven.map_or("-".to_owned(), |proven| seconds(proven.rto_seconds)),
        proven.map_or("-".to_owned(), |proven| ids.shown(&proven.snapshot.id)),
        one.by.clone().unwrap_or_else(|| "a command".to_owned()),
    ]
}
