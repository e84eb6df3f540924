//! `etcdr drill history`: lists the recent drills, or the evidence for a period.

use std::path::PathBuf;

use chrono::NaiveDate;
use etcdr_agent::format::{
    moment, period_audits, period_result, period_summary, period_unprotected, period_warnings,
    seconds, span,
};
use etcdr_agent::pages;
use etcdr_backup::reports::period::{self, Period};
use etcdr_schemas::report::{DrillDay, DrillHistory, DrillPeriod, DrillSummary, DrillVerdict};
use etcdr_schemas::{ExitCode, NoticeKind};
use etcdr_upkeep::exit_code;

use super::reports::{load_drills, warn_about_untrusted_reports, write_file};
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::overrides::ConfigOverrides;
use crate::short_ids::ShortSnapshotIds;
use crate::{context, details, files, output, text_wrap, times};

/// The maximum number of unusable reports that get a warning without `--wide`.
const MAX_REPORT_WARNINGS: usize = 3;

/// List past drills and their results
///
/// Without flags, it lists the last 60 drills. With --from, --to or --html, it reads every drill
/// and audit report of a period, and shows each day's result, recovery time and longest time
/// without protection. A period consists of whole days in UTC. That report has the schema
/// `etcdr/drill-period/v1`.
///
/// Exit codes for a period: 0 if a drill passed on every past day, and every drill and audit passed
/// without warnings and has a valid signature. Otherwise 3.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr drill history
  etcdr drill history --from 2026-10-01 --to 2026-12-31 --html q4.html")]
pub(super) struct Args {
    /// First day of the period, such as 2026-10-01 or 30d (ago) [default: up to 90 days]
    #[arg(long, value_name = "DAY", value_parser = times::parse_utc_day)]
    from: Option<NaiveDate>,

    /// Last day of the period, which is included [default: today]
    #[arg(long, value_name = "DAY", value_parser = times::parse_utc_day)]
    to: Option<NaiveDate>,

    /// Write the period as one self-contained HTML page
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,

    /// Signing key of the drills. Only the drill.pub beside it is read [config: drills.signing_key]
    #[arg(long, value_name = "FILE")]
    signing_key: Option<PathBuf>,
}

impl Args {
    /// Adds the flags that override settings in the configuration file.
    pub(super) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        overrides.set_path("--signing-key", "drills.signing_key", self.signing_key.as_deref());
    }

    pub(super) async fn run(&self, global: &Global) -> Result<ExitCode> {
        if self.from.is_some() || self.to.is_some() || self.html.is_some() {
            return self.print_period(global).await;
        }

        let history =
            load_drills(global, &files::cluster_for_reports(global).await?).await?.history;
        warn_about_untrusted_reports(&history);
        output::print(global.output, history, render_drill_history)?;
        Ok(ExitCode::Done)
    }

    async fn print_period(&self, global: &Global) -> Result<ExitCode> {
        let now = context::now();
        let days = Period::new(self.from, self.to, now.date_naive())
            .map_err(|error| CliError::usage(error.to_string(), "Correct --from or --to."))?;
        let cluster = files::cluster_for_reports(global).await?;
        let repository = global.open_reports_repository().await?;
        let period = period::read(&global.settings, &repository, &cluster, days, now).await?;

        warn_about_unusable_reports(&period);
        if let Some(file) = &self.html {
            write_file(file, pages::render_period(&period).as_bytes())?;
        }
        let code = exit_code::of_period(period.result);
        output::print(global.output, period, render_period)?;
        Ok(code)
    }
}

fn warn_about_unusable_reports(period: &DrillPeriod) {
    let drills = period.drills().map(|it| (format!("drill {}", it.drill), &it.problem));
    let audits = period.audits.iter().map(|it| (format!("audit {}", it.audit), &it.problem));
    let mut texts = Vec::new();
    for (name, problem) in drills.chain(audits) {
        if let Some(problem) = problem {
            texts.push(format!("cannot use the report of {name}: {problem}"));
        }
    }

    if texts.len() > MAX_REPORT_WARNINGS && !details::are_enabled() {
        let omitted = texts.split_off(MAX_REPORT_WARNINGS - 1).len();
        texts.push(format!("cannot use {omitted} more reports; add --wide to list them"));
    }
    for text in texts {
        output::print_notice(&NoticeKind::DrillReportUntrusted.with(text));
    }
}

/// Renders a period. Without `--wide`, consecutive days with the same result share a row.
fn render_period(period: &DrillPeriod) -> String {
    let runs = period.days.chunk_by(|a, b| a.result == b.result && !details::are_enabled());
    let rows: Vec<_> = runs.filter_map(days_table_row).collect();
    let columns = [("DAYS (UTC)", 0), ("RESULT", 0), ("RECOVERY TIME", 1), ("UNPROTECTED", 2)];

    let (valid, reports) = period.count_signatures();
    let mut signatures = format!("Signatures: {valid} of {reports} valid");
    if reports > 0 && period.drill_keys.is_empty() {
        signatures.push_str("; to check them, pass --public-key keys/signing.pub");
    }

    let mut summary = vec![period_summary(period)];
    summary.push(format!("Longest time without protection: {}", period_unprotected(period)));
    summary.extend(period_warnings(period).iter().map(|warning| format!("Warning: {warning}")));
    summary.extend([format!("Audits: {}", period_audits(period)), signatures]);
    let summary: Vec<_> =
        summary.iter().map(|line| text_wrap::wrap_indented_for_stdout(line, 2)).collect();
    format!("{}\n\n{}", output::render_table(columns, &rows), summary.join("\n"))
}

/// Returns the row for days with the same result, with their worst figures.
fn days_table_row(days: &[DrillDay]) -> Option<[String; 4]> {
    let (first, last) = (days.first()?, days.last()?);
    let recovery = days.iter().filter_map(|day| day.recovery_seconds).reduce(f64::max);
    let unprotected = days.iter().filter_map(|day| day.unprotected).map(|time| time.seconds());
    Some([
        if days.len() == 1 {
            first.date.to_string()
        } else {
            format!("{} to {}", first.date, last.date)
        },
        period_result(first.result).to_lowercase(),
        recovery.map_or("-".to_owned(), seconds),
        unprotected.max().map_or("-".to_owned(), span),
    ])
}

/// Renders the drill history as a table.
fn render_drill_history(history: &DrillHistory) -> String {
    if history.drills.is_empty() {
        return "no drills found".to_owned();
    }
    let proven = history.drills.iter().filter_map(|drill| drill.proven.as_ref());
    let ids = ShortSnapshotIds::new(proven.map(|proven| &proven.snapshot.id));
    let rows: Vec<_> = history.drills.iter().map(|drill| drill_table_row(drill, &ids)).collect();

    let columns =
        [("STARTED", 0), ("RESULT", 0), ("RECOVERY TIME", 0), ("SNAPSHOT", 3), ("RUN BY", 4)];
    let mut text = output::render_table(columns, &rows);
    if history.earlier > 0 {
        text.push_str(&format!(
            "\n… and {} more; add --from DAY to read a period",
            history.earlier
        ));
    }
    text
}

fn drill_table_row(drill: &DrillSummary, ids: &ShortSnapshotIds) -> [String; 5] {
    let result = match drill.verdict {
        DrillVerdict::Proven => "passed",
        DrillVerdict::ProvenWithWarnings => "passed with warnings",
        DrillVerdict::NotCarriedOut => "could not run",
        DrillVerdict::BackupBad => "BAD BACKUP",
    };
    let proven = drill.proven.as_ref();
    [
        moment(drill.started_at),
        result.to_owned(),
        proven.map_or("-".to_owned(), |proven| seconds(proven.rto_seconds)),
        proven.map_or("-".to_owned(), |proven| ids.abbreviate(&proven.snapshot.id)),
        drill.by.clone().unwrap_or_else(|| "command line".to_owned()),
    ]
}
