//! The first card and the list below it: the worst that is the matter, then everything else that
//! needs a look. What the card says is not said again.

use chrono::{DateTime, Utc};
use etcdr_schemas::report::{
    DrillStatus, DrillVerdict, Health, HealthLevel, HealthState, StatusReport, StatusWarning,
};

use super::format::{self, relative, span};
use super::html::{Html, prose};

const fn tone(health: &Health) -> &'static str {
    match health.level {
        HealthLevel::Good => "good",
        HealthLevel::Warning => "near",
        HealthLevel::Urgent | HealthLevel::Lost => "bad",
    }
}

/// The first card.
pub(super) fn card(html: &mut Html, report: &StatusReport, health: &Health) {
    html.put("<section class=\"head ", tone(health), "\">");
    match health.level {
        HealthLevel::Good | HealthLevel::Warning => newest(html, report, health),
        HealthLevel::Urgent | HealthLevel::Lost => trouble(html, report, health),
    }
    html.raw("<div class=\"state\">");
    ready(html, report);
    if let Some(drills) = &report.drills {
        drilled(html, drills, report.at);
    }
    html.raw("</div></section>");
}

/// How old the newest snapshot is, where nothing is urgent.
fn newest(html: &mut Html, report: &StatusReport, health: &Health) {
    html.raw("<h2>Newest restorable snapshot</h2><div class=\"row\"><p class=\"age\">");
    match report.newest.age_seconds {
        Some(age) => html.text(span(age)).raw(" ago"),
        None if report.newest.id.is_some() => html.raw("of unknown age"),
        None if health.state == HealthState::Starting => html.raw("not known yet"),
        None => html.raw("none"),
    };
    html.put("</p><span class=\"pill\">", &health.title, "</span><span class=\"soft\">");
    html.put("target ", span(report.newest.target_age_seconds), "</span></div>");
    if let Some(id) = report.newest.id {
        html.put("<p class=\"mono soft\">", id, "</p>");
    }
    if report.stream.as_ref().is_some_and(|stream| stream.until.is_some()) {
        html.put("<p>Would be lost now: ", &health.loss, "</p>");
    }
}

/// What is the matter, what it would cost, and what to begin with.
fn trouble(html: &mut Html, report: &StatusReport, health: &Health) {
    html.put("<p class=\"age\">", &health.title, "</p><p class=\"what\">");
    prose(html, &health.message());
    html.put("</p><dl><dt>Would be lost now</dt><dd>", &health.loss, "</dd>");
    if let Some(command) = &health.command {
        html.put("<dt>Begin with</dt><dd><code>", command, "</code></dd>");
    }
    if !health.next.is_empty() {
        html.raw("<dt>What to do</dt><dd>");
        prose(html, &health.advice());
        html.raw("</dd>");
    }
    // What is gone with its repository can be restored no more.
    if health.state != HealthState::RepositoryGone || report.newest.repository.is_some() {
        html.raw("<dt>Newest restorable snapshot</dt><dd>");
        match (report.newest.age_seconds, report.newest.id) {
            (Some(age), _) => html.text(span(age)).raw(" ago"),
            (None, Some(_)) => html.raw("of unknown age"),
            (None, None) => html.raw("none"),
        };
        html.put(", target ", span(report.newest.target_age_seconds), "");
        if let Some(id) = report.newest.id {
            html.put("<br><span class=\"mono soft\">", id, "</span>");
        }
        if let Some(repository) = &report.newest.repository {
            html.put("<br>in the repository ", repository, "");
        }
        html.raw("</dd>");
    }
    html.raw("</dl>");
}

/// Whether the next snapshot can be taken, and when it will be.
fn ready(html: &mut Html, report: &StatusReport) {
    html.raw("<div class=\"row\">");
    if report.ready {
        html.raw("<span class=\"good\"><span class=\"pill\">Ready</span></span>");
        html.raw(if report.members.iter().all(|one| one.answered) {
            "<span>etcd and the store answer</span>"
        } else {
            "<span>snapshots can be taken</span>"
        });
    } else {
        html.raw("<span class=\"bad\"><span class=\"pill\">Cannot save</span></span>");
        for (index, reason) in report.not_ready.iter().enumerate() {
            let code = report.not_ready_codes.get(index);
            if !code.is_some_and(|code| report.has_warning(&[code])) {
                html.put("<span>", reason, "</span>");
            }
        }
    }
    if let Some(capture) = &report.capture {
        html.put("<span>capture going on since ", relative(capture.since, report.at), "</span>");
    } else if report.paused {
        html.raw("<span class=\"near\"><span class=\"pill\">Paused</span></span>");
    } else if let Some(next) = report.schedules.iter().filter_map(|one| one.next).min() {
        html.put("<span>next snapshot ", relative(next, report.at), "</span>");
    }
    html.raw("</div>");
}

/// What drills say of the backups; the page of the last one says more.
fn drilled(html: &mut Html, drills: &DrillStatus, now: DateTime<Utc>) {
    let (tone, word) = match drills.last.as_ref().map(|last| last.verdict) {
        Some(DrillVerdict::BackupBad) => ("bad", "Backup is bad"),
        _ if drills.on_target => ("good", "Proven"),
        _ => ("near", "Not proven"),
    };
    html.put("<div class=\"row drilled\"><span class=\"", tone, "\"><span class=\"pill\">");
    html.put("", word, "</span></span><span>").put("", format::proven(drills, now), "</span>");
    if drills.last.is_some() {
        html.raw("<a href=\"/drill\">last drill</a>");
    }
    html.raw("</div>");
}

/// Everything that needs a look, but for what the card says.
pub(super) fn warnings(html: &mut Html, report: &StatusReport, health: &Health) {
    let others = if health.level >= HealthLevel::Urgent {
        report.warnings_besides(health)
    } else {
        report.warnings.iter().collect()
    };
    if others.is_empty() {
        return;
    }
    let title =
        if others.len() < report.warnings.len() { "Needs a look, too" } else { "Needs a look" };
    html.put("<section><h2>", title, " (").put("", others.len(), ")</h2><ul class=\"warn\">");
    for one in others {
        warning(html, one, report.at);
    }
    html.raw("</ul></section>");
}

fn warning(html: &mut Html, one: &StatusWarning, now: DateTime<Utc>) {
    let (tone, word) = if one.urgent { ("bad", "Urgent") } else { ("near", "Note") };
    html.put("<li class=\"", tone, "\"><span class=\"pill\">").put("", word, "</span><strong>");
    prose(html, &one.message());
    html.raw("</strong> <span class=\"soft\">");
    match (now - one.since).num_seconds().max(0).unsigned_abs() {
        0..5 => html.raw("just now"),
        seconds => html.put("since ", span(seconds), ""),
    };
    if one.count > 1 {
        html.put(", seen ", one.count, " times");
    }
    html.raw("</span><p>");
    prose(html, &one.advice());
    html.raw("</p></li>");
}
