//! Renders the top of the status page: a card with the most severe problem, and a list of the
//! remaining warnings. A problem shown in the card is not repeated in the list.

use chrono::{DateTime, Utc};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    DrillStatus, DrillVerdict, Health, HealthLevel, HealthState, PeriodKind, StatusReport,
    StatusWarning,
};

use super::html::{Html, write_message};
use crate::format::{self, moment, relative, span};
use crate::status::summarize_data_loss;

/// Returns the CSS class that colors the health card.
const fn health_css_class(health: &Health) -> &'static str {
    match health.level {
        HealthLevel::Good => "good",
        HealthLevel::Warning => "near",
        HealthLevel::Urgent | HealthLevel::Lost => "bad",
    }
}

/// Writes the health card: the overall health, then the potential data loss, then the details.
pub(super) fn write_health_card(html: &mut Html, report: &StatusReport, health: &Health) {
    // Milder problems are listed below the card.
    let is_urgent = health.level >= HealthLevel::Urgent;

    html.push_text_between("<section class=\"head ", health_css_class(health), "\">");
    html.push_text_between("<p class=\"health\">", &health.title, "</p>");
    if is_urgent {
        html.push_markup("<p class=\"what\">");
        write_message(html, &health.message());
        html.push_markup("</p>");
    }

    write_data_loss(html, report);

    html.push_markup("<dl>");
    if is_urgent {
        write_advice(html, health);
    }
    // A snapshot that disappeared with its repository cannot be restored.
    if health.state != HealthState::RepositoryGone || report.newest.repository.is_some() {
        write_newest_snapshot(html, report);
    }
    if health.state != HealthState::RepositoryGone {
        write_oldest_recovery_points(html, report);
    }

    html.push_markup("</dl><div class=\"state\">");
    write_readiness(html, report);
    if let Some(drills) = &report.drills {
        write_drill_status(html, drills, report.at);
    }
    html.push_markup("</div></section>");
}

fn write_data_loss(html: &mut Html, report: &StatusReport) {
    let loss = summarize_data_loss(report);
    html.push_markup("<div class=\"loss\"><h2>Potential data loss if etcd were destroyed now</h2>");
    html.push_text_between("<div class=\"row\"><p class=\"age\">", loss.amount, "</p>");
    html.push_text_between("<p class=\"soft\">", loss.explanation, "</p></div></div>");
}

fn write_advice(html: &mut Html, health: &Health) {
    if let Some(command) = &health.command {
        html.push_text_between("<dt>Suggested command</dt><dd><code>", command, "</code></dd>");
    }
    if !health.next.is_empty() {
        html.push_markup("<dt>What to do</dt><dd>");
        write_message(html, &health.advice());
        html.push_markup("</dd>");
    }
}

fn write_newest_snapshot(html: &mut Html, report: &StatusReport) {
    let newest = &report.newest;
    html.push_markup("<dt>Newest restorable snapshot</dt><dd>");
    match (newest.age_seconds, newest.id) {
        (Some(age), _) => html.push_text(span(age)).push_markup(" ago"),
        (None, Some(_)) => html.push_markup("age unknown"),
        (None, None) if report.stored.is_none() => html.push_markup("not known yet"),
        (None, None) => html.push_markup("none"),
    };

    html.push_text_between(
        " <span class=\"soft\">(target age ",
        span(newest.target_age_seconds),
        ")</span>",
    );
    if let Some(id) = newest.id {
        html.push_text_between("<br><span class=\"mono soft\">", id, "</span>");
    }
    if let Some(repository) = &newest.repository {
        html.push_text_between("<br>in repository ", repository, "");
    }
    html.push_markup("</dd>");
}

/// Writes how far back the snapshots and the change archive reach.
fn write_oldest_recovery_points(html: &mut Html, report: &StatusReport) {
    let Some(oldest) = report.stored.as_ref().and_then(|stored| stored.oldest) else { return };
    let mut write = |label, time, detail: &str| {
        html.push_text_between(label, moment(time), " <span class=\"soft\">(");
        html.push_text(relative(time, report.at)).push_text_between("", detail, ")</span></dd>");
    };
    write("<dt>Snapshots go back to</dt><dd>", oldest.time(), "");

    let periods = report.stream.iter().flat_map(|stream| &stream.periods);
    let mut periods = periods.skip_while(|period| period.kind != PeriodKind::Changes);
    if let Some(first) = periods.next() {
        let detail = match periods.filter(|period| period.kind == PeriodKind::Gap).count() {
            0 => String::new(),
            gaps => format!(", with {}", counted(gaps, "gap")),
        };
        write("<dt>Point-in-time recovery goes back to</dt><dd>", first.from, &detail);
    }
}

/// Writes whether a snapshot can be taken, and when the next one is due.
fn write_readiness(html: &mut Html, report: &StatusReport) {
    html.push_markup("<div class=\"row\">");
    if report.ready {
        html.push_markup("<span class=\"good\"><span class=\"pill\">Ready</span></span>");
        html.push_markup(if report.members.iter().all(|member| member.answered) {
            "<span>etcd and the repository are reachable</span>"
        } else {
            "<span>snapshots can be taken</span>"
        });
    } else {
        html.push_markup("<span class=\"bad\"><span class=\"pill\">Not ready</span></span>");
        for (index, reason) in report.not_ready.iter().enumerate() {
            let code = report.not_ready_codes.get(index);
            if !code.is_some_and(|code| report.has_warning(&[code])) {
                html.push_text_between("<span>", reason, "</span>");
            }
        }
    }

    if let Some(capture) = &report.capture {
        html.push_text_between(
            "<span>snapshot in progress, started ",
            relative(capture.since, report.at),
            "</span>",
        );
    } else if report.paused {
        html.push_markup("<span class=\"near\"><span class=\"pill\">Paused</span></span>");
    } else if let Some(next) = report.schedules.iter().filter_map(|schedule| schedule.next).min() {
        html.push_text_between("<span>next snapshot ", relative(next, report.at), "</span>");
    }
    html.push_markup("</div>");
}

/// Writes the drill status, with a link to the report of the last drill.
fn write_drill_status(html: &mut Html, drills: &DrillStatus, now: DateTime<Utc>) {
    let (class, label) = match drills.last.as_ref().map(|last| last.verdict) {
        Some(DrillVerdict::BackupBad) => ("bad", "Drill failed"),
        _ if drills.on_target => ("good", "Restore tested"),
        _ => ("near", "Drill overdue"),
    };

    html.push_text_between(
        "<div class=\"row drilled\"><span class=\"",
        class,
        "\"><span class=\"pill\">",
    );
    html.push_text_between("", label, "</span></span><span>").push_text_between(
        "",
        format::last_passed_drill(drills, now),
        "</span>",
    );
    if drills.last.is_some() {
        html.push_markup("<a href=\"/drill\">drill report</a>");
    }
    html.push_markup("</div>");
}

/// Writes the list of warnings, except those already shown in the health card.
pub(super) fn write_warnings(html: &mut Html, report: &StatusReport, health: &Health) {
    let others = if health.level >= HealthLevel::Urgent {
        report.warnings_besides(health)
    } else {
        report.warnings.iter().collect()
    };
    if others.is_empty() {
        return;
    }

    let title = if others.len() < report.warnings.len() { "Other warnings" } else { "Warnings" };
    html.push_text_between("<section><h2>", title, " (").push_text_between(
        "",
        others.len(),
        ")</h2><ul class=\"warn\">",
    );
    for warning in others {
        write_warning(html, warning, report.at);
    }
    html.push_markup("</ul></section>");
}

fn write_warning(html: &mut Html, warning: &StatusWarning, now: DateTime<Utc>) {
    let (class, label) = if warning.urgent { ("bad", "Urgent") } else { ("near", "Warning") };
    html.push_text_between("<li class=\"", class, "\"><span class=\"pill\">").push_text_between(
        "",
        label,
        "</span><strong>",
    );
    write_message(html, &warning.message());
    html.push_markup("</strong> <span class=\"soft\">");

    match (now - warning.since).num_seconds().max(0).unsigned_abs() {
        0..5 => html.push_markup("just now"),
        seconds => html.push_text_between("active for ", span(seconds), ""),
    };
    if warning.count > 1 {
        html.push_text_between(", seen ", warning.count, " times");
    }
    html.push_markup("</span><p>");
    write_message(html, &warning.advice());
    html.push_markup("</p></li>");
}
