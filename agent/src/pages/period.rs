//! Renders the drills and audits of a period as a self-contained HTML page for an auditor.

use chrono::Datelike as _;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    AuditEvidence, AuditTotals, DrillDay, DrillEvidence, DrillPeriod, PeriodResult, ReportSignature,
};
use maud::{Html, html};

use super::drill::{card, truncate_text};
use super::html::{PageKind, document, or_dash, table};
use crate::format::{
    drill_warning, moment, period_audits, period_result, period_summary, period_unprotected,
    period_warnings, seconds, span,
};

/// Renders the evidence for a period as a complete HTML document.
#[must_use]
pub fn render_period(period: &DrillPeriod) -> String {
    let DrillPeriod { cluster, from, to, .. } = period;
    let heading = format!("Recovery drills · {cluster}");
    let body = html! {
        header { h1 { (heading) } span { (from) " to " (to) ", in UTC" } }
        (verdict(period))
        (figures(period))
        (calendar(&period.days))
        (drills(&period.days))
        (audits(&period.audits))
        (method(period))
        footer { span.mono { (period.repository) } span { "page generated " (moment(period.at)) } }
    };
    document(&PageKind::Report, &format!("{heading} · {from} to {to}"), &body)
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

/// Renders the overall result, followed by everything that needs attention.
fn verdict(period: &DrillPeriod) -> Html {
    let (class, label) = match period.result {
        PeriodResult::Failed => ("bad", "Bad backup found"),
        result if result.is_success() => (style_of(result).class, period_result(result)),
        _ => ("near", "Incomplete evidence"),
    };
    let doubts = [
        (PeriodResult::Failed, "Days with a bad backup"),
        (PeriodResult::Unknown, "Days with an unreadable or untrusted report"),
        (PeriodResult::NoDrill, "Days without a drill"),
        (PeriodResult::NotTested, "Days on which no drill verified a restore"),
    ];
    let warnings = period_warnings(period);

    html! {
        section.head.(class) {
            span.pill { (label) }
            p.verdict { (period_summary(period)) }
            dl {
                @for (result, title) in doubts {
                    @let days = list_days(&period.days, result);
                    @if !days.is_empty() { dt { (title) } dd { (days) } }
                }
                dt { "Longest time without protection" } dd { (period_unprotected(period)) }
                @if !warnings.is_empty() {
                    dt { "Warnings of the drills" }
                    dd { @for warning in warnings { p { (truncate_text(&warning)) } } }
                }
                dt { "Audits" } dd { (period_audits(period)) }
            }
        }
    }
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

fn figures(period: &DrillPeriod) -> Html {
    let longest = period.days.iter().filter_map(|day| day.recovery_seconds).reduce(f64::max);
    let unprotected = period.longest_unprotected().map(|time| span(time.seconds()));
    let without_drill = period.days.iter().filter(|day| day.result == PeriodResult::NoDrill);
    let drills = format!("{} in the period", counted(period.drills().count(), "drill report"));
    let (valid, reports) = period.count_signatures();

    let no_backup = "the longest time for which the repository shows no backup";
    html! {
        div.cards {
            (card("Recovery time", &or_dash(longest.map(seconds)), "the longest of any drill"))
            (card("Without protection", &or_dash(unprotected), no_backup))
            (card("Days without a drill", &without_drill.count().to_string(), &drills))
            (card("Valid signatures", &format!("{valid} of {reports}"), "drill and audit reports"))
        }
    }
}

/// Renders one row for each month, with one cell for each day.
fn calendar(days: &[DrillDay]) -> Html {
    html! {
        section {
            h2 { "Calendar" }
            div.scroll { table.calendar {
                thead { tr { td {} @for number in 1..=31 { th scope="col" { (number) } } } }
                tbody {
                    @for month in days.chunk_by(|a, b| a.date.month() == b.date.month()) {
                        (month_row(month))
                    }
                }
            } }
            p.key {
                @for result in distinct_results(days) {
                    span { (symbol(result)) (period_result(result)) }
                }
            }
        }
    }
}

fn month_row(month: &[DrillDay]) -> Html {
    let Some(first) = month.first() else { return Html::default() };
    html! {
        tr {
            th scope="row" { (first.date.format("%b %Y")) }
            @for _ in 1..first.date.day() { td {} }
            @for day in month {
                td title={ (day.date) ": " (period_result(day.result)) } { (symbol(day.result)) }
            }
        }
    }
}

fn symbol(result: PeriodResult) -> Html {
    let ResultStyle { class, symbol, .. } = style_of(result);
    html! { span.day.(class) { (symbol) } }
}

fn distinct_results(days: &[DrillDay]) -> Vec<PeriodResult> {
    let mut results: Vec<_> = days.iter().map(|day| day.result).collect();
    results.sort_unstable();
    results.dedup();
    results
}

fn drills(days: &[DrillDay]) -> Html {
    let columns = [
        ("Day", ""),
        ("Result", ""),
        ("Recovery time", "num"),
        ("Age of the backup", "num"),
        ("Without protection", "num"),
        ("Report and signature", ""),
    ];
    let rows = html! {
        @for day in days {
            tr {
                td.date { (day.date) }
                (result_cell(day.result))
                td.num { (or_dash(day.recovery_seconds.map(seconds))) }
                td.num { (or_dash(day.data_loss_seconds.map(span))) }
                td.num { (or_dash(day.unprotected.map(|time| span(time.seconds())))) }
                td {
                    @for drill in &day.drills {
                        (signed_report(drill.drill, drill.signature, explain_drill(drill)))
                        @for warning in &drill.warnings { (explanation(&drill_warning(warning))) }
                    }
                }
            }
        }
    };
    html! { section { h2 { "Drills" } (table(&columns, &rows)) } }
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

fn audits(audits: &[AuditEvidence]) -> Html {
    let columns = ["Started", "Result", "Level", "Snapshots", "Report and signature"];
    let rows = html! { @for audit in audits { (audit_row(audit)) } };
    html! {
        section {
            h2 { "Audits" }
            @if audits.is_empty() {
                p { "The repository has no audit report for this period." }
            } @else {
                (table(&columns.map(|title| (title, "")), &rows))
            }
        }
    }
}

fn audit_row(AuditEvidence { audit, result, signature, report, problem }: &AuditEvidence) -> Html {
    let is_unfinished = *result == PeriodResult::NotTested;
    let detail = if is_unfinished { Some("The audit did not finish.") } else { problem.as_deref() };
    html! {
        tr {
            td.date { (audit.time().date_naive()) }
            (result_cell(*result))
            td { (or_dash(report.as_ref().map(|report| report.level))) }
            td { (or_dash(report.as_ref().map(|report| describe_totals(&report.totals)))) }
            td { (signed_report(audit, *signature, detail)) }
        }
    }
}

fn describe_totals(AuditTotals { chosen, good, damaged, .. }: &AuditTotals) -> String {
    match damaged {
        0 => format!("{good} of {chosen} intact"),
        _ => format!("{good} of {chosen} intact, {damaged} corrupt"),
    }
}

fn result_cell(result: PeriodResult) -> Html {
    html! { td class=(style_of(result).class) { span.tone { (period_result(result)) } } }
}

/// Renders the ID of a report, the state of its signature and an explanation.
fn signed_report(
    id: impl std::fmt::Display,
    signature: ReportSignature,
    detail: Option<&str>,
) -> Html {
    let (class, label) = match signature {
        ReportSignature::Valid => ("good", "valid"),
        ReportSignature::Invalid => ("bad", "invalid"),
        ReportSignature::Unsigned => ("near", "not signed"),
        ReportSignature::NotChecked => ("near", "not checked"),
    };
    html! {
        p { span.mono.soft { (id) } " " span.pill.(class) { (label) } }
        @if let Some(detail) = detail { (explanation(detail)) }
    }
}

fn explanation(detail: &str) -> Html {
    html! { p.soft.why { (truncate_text(detail)) } }
}

/// Renders the terms, the keys and the limits of the evidence.
fn method(period: &DrillPeriod) -> Html {
    html! {
        section {
            h2 { "Method" }
            p {
                "A drill restores a backup into a temporary etcd, and compares the result with \
                 what was saved. Its recovery time ends when that etcd is healthy. The age of the \
                 backup is that at the start of the drill. A day with several drills shows the \
                 worst values. An audit checks the stored backups without restoring them."
            }
            p.note {
                "A time without protection lies between two backups: snapshots, including pruned \
                 ones, archived changes, and the points that drills restored. It is an upper \
                 bound on the potential data loss, because an idle cluster and expired changes \
                 leave no evidence. It does not affect the results."
            }
            p.note {
                "This page is not signed. It covers the reports that were in the repository when \
                 it was generated, and cannot show that a report was deleted."
            }
            dl {
                @for (kind, keys) in [("drill", &period.drill_keys), ("audit", &period.audit_keys)]
                {
                    dt { "Public keys for " (kind) " reports" }
                    dd { @if keys.is_empty() { "none" } @else { (keys.join(", ")) } }
                }
                @for result in distinct_results(&period.days) {
                    dt { (period_result(result)) } dd { (style_of(result).meaning) }
                }
            }
        }
    }
}
