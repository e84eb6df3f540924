//! Renders the top of the status page: a card with the most severe problem, and a list of the
//! remaining warnings. A problem shown in the card is not repeated in the list.

use chrono::{DateTime, Utc};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    DrillStatus, DrillVerdict, Health, HealthLevel, HealthState, PeriodKind, StatusReport,
    StatusWarning,
};
use maud::{Html, html};

use super::html::{message_text, pill};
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

/// Renders the health card: the overall health, then the potential data loss, then the details.
pub(super) fn health_card(report: &StatusReport, health: &Health) -> Html {
    // Milder problems are listed below the card.
    let is_urgent = health.level >= HealthLevel::Urgent;
    // A snapshot that disappeared with its repository cannot be restored.
    let has_repository = health.state != HealthState::RepositoryGone;
    let loss = summarize_data_loss(report);

    html! {
        section.head.(health_css_class(health)) {
            p.health { (health.title) }
            @if is_urgent { p.what { (message_text(&health.text)) } }
            div.loss {
                h2 { "Potential data loss if etcd were destroyed now" }
                div.row { p.age { (loss.amount) } p.soft { (loss.explanation) } }
            }
            dl {
                @if is_urgent { (advice(health)) }
                @if has_repository || report.newest.repository.is_some() {
                    (newest_snapshot(report))
                }
                @if has_repository { (oldest_recovery_points(report)) }
            }
            div.state {
                (readiness(report))
                @if let Some(drills) = &report.drills { (drill_status(drills, report.at)) }
            }
        }
    }
}

fn advice(health: &Health) -> Html {
    html! {
        @if let Some(command) = &health.command {
            dt { "Suggested command" } dd { code { (command) } }
        }
        @if !health.next.is_empty() { dt { "What to do" } dd { (message_text(&health.next)) } }
    }
}

fn newest_snapshot(report: &StatusReport) -> Html {
    let newest = &report.newest;
    html! {
        dt { "Newest restorable snapshot" }
        dd {
            @if let Some(age) = newest.age_seconds { (span(age)) " ago" }
            @else if newest.id.is_some() { "age unknown" }
            @else if report.stored.is_none() { "not known yet" }
            @else { "none" }
            " " span.soft { "(target age " (span(newest.target_age_seconds)) ")" }
            @if let Some(id) = newest.id { br; span.mono.soft { (id) } }
            @if let Some(repository) = &newest.repository { br; "in repository " (repository) }
        }
    }
}

/// Renders how far back the snapshots and the change archive reach.
fn oldest_recovery_points(report: &StatusReport) -> Html {
    let Some(oldest) = report.stored.as_ref().and_then(|stored| stored.oldest) else {
        return Html::default();
    };
    let periods = report.stream.iter().flat_map(|stream| &stream.periods);
    let mut periods = periods.skip_while(|period| period.kind != PeriodKind::Changes);
    let first = periods.next();
    let gaps = periods.filter(|period| period.kind == PeriodKind::Gap).count();

    html! {
        dt { "Snapshots go back to" }
        dd {
            (moment(oldest.time())) " " span.soft { "(" (relative(oldest.time(), report.at)) ")" }
        }
        @if let Some(first) = first {
            dt { "Point-in-time recovery goes back to" }
            dd {
                (moment(first.from)) " "
                span.soft {
                    "(" (relative(first.from, report.at))
                    @if gaps > 0 { ", with " (counted(gaps, "gap")) }
                    ")"
                }
            }
        }
    }
}

/// Renders whether a snapshot can be taken, and when the next one is due.
fn readiness(report: &StatusReport) -> Html {
    let next = report.schedules.iter().filter_map(|schedule| schedule.next).min();
    html! {
        div.row {
            @if report.ready {
                (pill("good", "Ready"))
                @if report.members.iter().all(|member| member.answered) {
                    span { "etcd and the repository are reachable" }
                } @else {
                    span { "snapshots can be taken" }
                }
            } @else {
                (pill("bad", "Not ready"))
                @for (index, reason) in report.not_ready.iter().enumerate() {
                    @let code = report.not_ready_codes.get(index);
                    @if !code.is_some_and(|code| report.has_warning(&[code])) { span { (reason) } }
                }
            }

            @if let Some(capture) = &report.capture {
                span { "snapshot in progress, started " (relative(capture.since, report.at)) }
            } @else if report.paused {
                (pill("near", "Paused"))
            } @else if let Some(next) = next {
                span { "next snapshot " (relative(next, report.at)) }
            }
        }
    }
}

/// Renders the drill status, with a link to the report of the last drill.
fn drill_status(drills: &DrillStatus, now: DateTime<Utc>) -> Html {
    let (class, label) = match drills.last.as_ref().map(|last| last.verdict) {
        Some(DrillVerdict::BackupBad) => ("bad", "Drill failed"),
        _ if drills.on_target => ("good", "Restore tested"),
        _ => ("near", "Drill overdue"),
    };
    html! {
        div.row.drilled {
            (pill(class, label))
            span { (format::last_passed_drill(drills, now)) }
            @if drills.last.is_some() { a href="/drill" { "drill report" } }
        }
    }
}

/// Renders the list of warnings, except those already shown in the health card.
pub(super) fn warnings(report: &StatusReport, health: &Health) -> Html {
    let others = if health.level >= HealthLevel::Urgent {
        report.warnings_besides(health)
    } else {
        report.warnings.iter().collect()
    };
    if others.is_empty() {
        return Html::default();
    }

    let title = if others.len() < report.warnings.len() { "Other warnings" } else { "Warnings" };
    html! {
        section {
            h2 { (title) " (" (others.len()) ")" }
            ul.warn { @for warning in others { (warning_item(warning, report.at)) } }
        }
    }
}

fn warning_item(warning: &StatusWarning, now: DateTime<Utc>) -> Html {
    let (class, label) = if warning.urgent { ("bad", "Urgent") } else { ("near", "Warning") };
    let seconds = (now - warning.since).num_seconds().max(0).unsigned_abs();
    html! {
        li class=(class) {
            span.pill { (label) }
            strong { (message_text(&warning.text)) } " "
            span.soft {
                @if seconds < 5 { "just now" } @else { "active for " (span(seconds)) }
                @if warning.count > 1 { ", seen " (warning.count) " times" }
            }
            p { (message_text(&warning.next)) }
        }
    }
}
