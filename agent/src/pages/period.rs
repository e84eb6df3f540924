//! Renders the drills and audits of a period as a self-contained HTML page for an auditor.

use chrono::Datelike as _;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    AuditEvidence, AuditTotals, DrillDay, DrillEvidence, DrillPeriod, PeriodResult, ReportSignature,
};

use super::drill::{truncate_text, write_card};
use super::html::Html;
use crate::format::{
    drill_warning, moment, period_audits, period_result, period_summary, period_unprotected,
    period_warnings, seconds, span,
};

/// Renders the evidence for a period as a complete HTML document.
#[must_use]
pub fn render_period(period: &DrillPeriod) -> String {
    let DrillPeriod { cluster, from, to, .. } = period;
    let mut html = Html::start_report(format!("Recovery drills · {cluster} · {from} to {to}"));
    html.push_text_between("<header><h1>Recovery drills · ", cluster, "</h1>");
    html.push_text_between("<span>", format!("{from} to {to}, in UTC"), "</span></header>");

    write_verdict(&mut html, period);
    write_figures(&mut html, period);
    write_calendar(&mut html, &period.days);
    write_days(&mut html, &period.days);
    write_audits(&mut html, &period.audits);
    write_method(&mut html, period);

    html.push_text_between("<footer><span class=\"mono\">", &period.repository, "</span>");
    html.push_text_between("<span>page generated ", moment(period.at), "</span></footer>");
    html.push_markup("</main></body></html>");
    html.finish()
}

/// The presentation of a result, which never depends on color alone.
struct ResultStyle {
    class: &'static str,
    symbol: &'static str,
    meaning: &'static str,
}

const fn style_of(result: PeriodResult) -> ResultStyle {
    let (class, symbol, meaning) = match result {
        PeriodResult::Pending => ("none", "…", "The day is not over."),
        PeriodResult::Passed => ("good", "✓", "Signed reports show a verified restore."),
        PeriodResult::Warnings => {
            ("near", "!", "Signed reports show a verified restore, but something needed attention.")
        }
        PeriodResult::Unverified => {
            ("near", "~", "The reports show a restore, but no valid signature confirms them.")
        }
        PeriodResult::NotTested => ("near", "○", "A drill started, but verified no restore."),
        PeriodResult::NoDrill => ("none", "–", "The repository has no drill report."),
        PeriodResult::Unknown => {
            ("bad", "?", "A report cannot be read or is not trusted, and may be that of a failure.")
        }
        PeriodResult::Failed => {
            ("bad", "✕", "A drill found a bad backup. A later success does not cancel that.")
        }
    };
    ResultStyle { class, symbol, meaning }
}

/// Writes the overall result, followed by everything that needs attention.
fn write_verdict(html: &mut Html, period: &DrillPeriod) {
    let (class, label) = match period.result {
        PeriodResult::Failed => ("bad", "Bad backup found"),
        result if result.is_success() => (style_of(result).class, period_result(result)),
        _ => ("near", "Incomplete evidence"),
    };
    html.push_text_between("<section class=\"head ", class, "\"><span class=\"pill\">");
    html.push_text_between("", label, "</span>");
    html.push_text_between("<p class=\"verdict\">", period_summary(period), "</p><dl>");

    for (result, title) in [
        (PeriodResult::Failed, "Days with a bad backup"),
        (PeriodResult::Unknown, "Days with an unreadable or untrusted report"),
        (PeriodResult::NoDrill, "Days without a drill"),
        (PeriodResult::NotTested, "Days on which no drill verified a restore"),
    ] {
        let days = list_days(&period.days, result);
        if !days.is_empty() {
            html.push_text_between("<dt>", title, "</dt>").push_text_between("<dd>", days, "</dd>");
        }
    }
    html.push_markup("<dt>Longest time without protection</dt>");
    html.push_text_between("<dd>", period_unprotected(period), "</dd>");

    let warnings = period_warnings(period);
    if !warnings.is_empty() {
        html.push_markup("<dt>Warnings of the drills</dt><dd>");
        for warning in warnings {
            html.push_text_between("<p>", truncate_text(&warning), "</p>");
        }
        html.push_markup("</dd>");
    }
    html.push_text_between("<dt>Audits</dt><dd>", period_audits(period), "</dd></dl></section>");
}

/// Lists the days that have `result`, with consecutive days as a range.
fn list_days(days: &[DrillDay], result: PeriodResult) -> String {
    let mut ranges = Vec::new();
    for run in days.chunk_by(|a, b| a.result == b.result) {
        match run {
            [only] if only.result == result => ranges.push(only.date.to_string()),
            [first, .., last] if first.result == result => {
                ranges.push(format!("{} to {}", first.date, last.date));
            }
            _ => {}
        }
    }
    ranges.join(", ")
}

fn write_figures(html: &mut Html, period: &DrillPeriod) {
    let longest = period.days.iter().filter_map(|day| day.recovery_seconds).reduce(f64::max);
    let unprotected = period.longest_unprotected().map(|time| span(time.seconds()));
    let without_drill = period.days.iter().filter(|day| day.result == PeriodResult::NoDrill);
    let drills = format!("{} in the period", counted(period.drills().count(), "drill report"));
    let (valid, reports) = period.count_signatures();

    html.push_markup("<div class=\"cards\">");
    write_card(html, "Recovery time", &or_dash(longest.map(seconds)), "the longest of any drill");
    let detail = "the longest time for which the repository shows no backup";
    write_card(html, "Without protection", &or_dash(unprotected), detail);
    write_card(html, "Days without a drill", &without_drill.count().to_string(), &drills);
    write_card(
        html,
        "Valid signatures",
        &format!("{valid} of {reports}"),
        "drill and audit reports",
    );
    html.push_markup("</div>");
}

/// Writes one row for each month, with one cell for each day.
fn write_calendar(html: &mut Html, days: &[DrillDay]) {
    html.push_markup("<section><h2>Calendar</h2><div class=\"scroll\"><table class=\"calendar\">");
    html.push_markup("<thead><tr><td></td>");
    for number in 1..=31 {
        html.push_text_between("<th scope=\"col\">", number, "</th>");
    }
    html.push_markup("</tr></thead><tbody>");

    for month in days.chunk_by(|a, b| a.date.month() == b.date.month()) {
        let Some(first) = month.first() else { continue };
        html.push_text_between("<tr><th scope=\"row\">", first.date.format("%b %Y"), "</th>");
        for _ in 1..first.date.day() {
            html.push_markup("<td></td>");
        }
        for day in month {
            let title = format!("{}: {}", day.date, period_result(day.result));
            html.push_text_between("<td title=\"", title, "\">");
            write_symbol(html, day.result);
            html.push_markup("</td>");
        }
        html.push_markup("</tr>");
    }

    html.push_markup("</tbody></table></div><p class=\"key\">");
    for result in distinct_results(days) {
        html.push_markup("<span>");
        write_symbol(html, result);
        html.push_text_between("", period_result(result), "</span>");
    }
    html.push_markup("</p></section>");
}

fn write_symbol(html: &mut Html, result: PeriodResult) {
    let ResultStyle { class, symbol, .. } = style_of(result);
    html.push_text_between("<span class=\"day ", class, "\">");
    html.push_text_between("", symbol, "</span>");
}

fn distinct_results(days: &[DrillDay]) -> Vec<PeriodResult> {
    let mut results: Vec<_> = days.iter().map(|day| day.result).collect();
    results.sort_unstable();
    results.dedup();
    results
}

fn write_days(html: &mut Html, days: &[DrillDay]) {
    html.push_markup(
        "<section><h2>Drills</h2><div class=\"scroll\"><table><thead><tr>\
         <th scope=\"col\">Day</th><th scope=\"col\">Result</th>\
         <th scope=\"col\" class=\"num\">Recovery time</th>\
         <th scope=\"col\" class=\"num\">Age of the backup</th>\
         <th scope=\"col\" class=\"num\">Without protection</th>\
         <th scope=\"col\">Report and signature</th></tr></thead><tbody>",
    );
    for day in days {
        html.push_text_between("<tr><td class=\"date\">", day.date, "</td>");
        write_result_cell(html, day.result);
        let age = day.data_loss_seconds.map(span);
        let unprotected = day.unprotected.map(|time| span(time.seconds()));
        for figure in [day.recovery_seconds.map(seconds), age, unprotected] {
            html.push_text_between("<td class=\"num\">", or_dash(figure), "</td>");
        }
        html.push_markup("<td>");
        for drill in &day.drills {
            write_report(html, drill.drill, drill.signature, explain_drill(drill));
            for warning in &drill.warnings {
                write_detail(html, &drill_warning(warning));
            }
        }
        html.push_markup("</td></tr>");
    }
    html.push_markup("</tbody></table></div></section>");
}

/// Returns the reason why a drill did not simply pass, unless its warnings are that reason.
fn explain_drill(drill: &DrillEvidence) -> Option<&str> {
    match &drill.report {
        None => drill.problem.as_deref(),
        Some(_) if drill.result == PeriodResult::Passed => None,
        Some(_) if drill.result.is_success() && !drill.warnings.is_empty() => None,
        Some(report) => Some(&report.summary),
    }
}

fn write_audits(html: &mut Html, audits: &[AuditEvidence]) {
    html.push_markup("<section><h2>Audits</h2>");
    if audits.is_empty() {
        html.push_markup("<p>The repository has no audit report for this period.</p></section>");
        return;
    }

    html.push_markup(
        "<div class=\"scroll\"><table><thead><tr><th scope=\"col\">Started</th>\
         <th scope=\"col\">Result</th><th scope=\"col\">Level</th>\
         <th scope=\"col\">Snapshots</th><th scope=\"col\">Report and signature</th>\
         </tr></thead><tbody>",
    );
    for AuditEvidence { audit, result, signature, report, problem } in audits {
        html.push_text_between("<tr><td class=\"date\">", audit.time().date_naive(), "</td>");
        write_result_cell(html, *result);
        let level = report.as_ref().map(|report| report.level.to_string());
        let totals = report.as_ref().map(|report| describe_totals(&report.totals));
        html.push_text_between("<td>", or_dash(level), "</td>");
        html.push_text_between("<td>", or_dash(totals), "</td><td>");

        let is_unfinished = *result == PeriodResult::NotTested;
        let detail =
            if is_unfinished { Some("The audit did not finish.") } else { problem.as_deref() };
        write_report(html, audit, *signature, detail);
        html.push_markup("</td></tr>");
    }
    html.push_markup("</tbody></table></div></section>");
}

fn describe_totals(AuditTotals { chosen, good, damaged, .. }: &AuditTotals) -> String {
    match damaged {
        0 => format!("{good} of {chosen} intact"),
        _ => format!("{good} of {chosen} intact, {damaged} corrupt"),
    }
}

fn write_result_cell(html: &mut Html, result: PeriodResult) {
    html.push_text_between("<td class=\"", style_of(result).class, "\"><span class=\"tone\">");
    html.push_text_between("", period_result(result), "</span></td>");
}

/// Writes the ID of a report, the state of its signature and an explanation.
fn write_report(
    html: &mut Html,
    id: impl std::fmt::Display,
    signature: ReportSignature,
    detail: Option<&str>,
) {
    let (class, label) = match signature {
        ReportSignature::Valid => ("good", "valid"),
        ReportSignature::Invalid => ("bad", "invalid"),
        ReportSignature::Unsigned => ("near", "not signed"),
        ReportSignature::NotChecked => ("near", "not checked"),
    };
    html.push_text_between("<p><span class=\"mono soft\">", id, "</span> ");
    html.push_text_between("<span class=\"pill ", class, "\">");
    html.push_text_between("", label, "</span></p>");
    if let Some(detail) = detail {
        write_detail(html, detail);
    }
}

fn write_detail(html: &mut Html, detail: &str) {
    html.push_text_between("<p class=\"soft why\">", truncate_text(detail), "</p>");
}

/// Writes the terms, the keys and the limits of the evidence.
fn write_method(html: &mut Html, period: &DrillPeriod) {
    html.push_markup(
        "<section><h2>Method</h2><p>A drill restores a backup into a temporary etcd, and compares \
         the result with what was saved. Its recovery time ends when that etcd is healthy. The \
         age of the backup is that at the start of the drill. A day with several drills shows \
         the worst values. An audit checks the stored backups without restoring them.</p>\
         <p class=\"note\">A time without protection lies between two backups: snapshots, \
         including pruned ones, archived changes, and the points that drills restored. It is an \
         upper bound on the potential data loss, because an idle cluster and expired changes \
         leave no evidence. It does not affect the results.</p>\
         <p class=\"note\">This page is not signed. It covers the reports that were in the \
         repository when it was generated, and cannot show that a report was deleted.</p><dl>",
    );
    for (label, keys) in [("drill", &period.drill_keys), ("audit", &period.audit_keys)] {
        let keys = if keys.is_empty() { "none".to_owned() } else { keys.join(", ") };
        html.push_text_between("<dt>Public keys for ", label, " reports</dt>");
        html.push_text_between("<dd>", keys, "</dd>");
    }
    for result in distinct_results(&period.days) {
        html.push_text_between("<dt>", period_result(result), "</dt>");
        html.push_text_between("<dd>", style_of(result).meaning, "</dd>");
    }
    html.push_markup("</dl></section>");
}

fn or_dash(text: Option<String>) -> String {
    text.unwrap_or_else(|| "–".to_owned())
}
