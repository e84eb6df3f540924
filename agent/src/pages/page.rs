//! Renders the status page. The most important information comes first, and no state is conveyed by
//! color alone.

use etcdr_operations::save::parse_alarm;
use etcdr_schemas::report::{BreakReport, CopyStatus, MemberStatus, StatusReport, UpkeepTask};
use etcdr_schemas::units::format_bytes;

use super::html::{Html, write_notes};
use super::{changes, chart, headline};
use crate::format::{moment, relative, span, stored_size, upkeep_run};
use crate::status::health;

/// Renders the status page as a complete HTML document, with a table of the `breaks` between
/// lineages.
#[must_use]
pub fn render(report: &StatusReport, breaks: &[BreakReport]) -> String {
    let health = report.health.clone().unwrap_or_else(|| health(report, None));

    let mut html = Html::default();
    html.push_markup("<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\">");
    html.push_markup("<meta name=\"viewport\" content=\"width=device-width,initial-scale=1\">");
    html.push_markup("<meta http-equiv=\"refresh\" content=\"15\"><title>");
    html.push_text(&health.title)
        .push_markup(" · ")
        .push_text(&report.cluster)
        .push_markup(" · etcdr</title><style>");
    html.push_markup(include_str!("style.css")).push_markup("</style></head><body><main>");

    write_header(&mut html, report);
    headline::write_health_card(&mut html, report, &health);
    headline::write_warnings(&mut html, report, &health);
    write_summary_cards(&mut html, report);
    write_upkeep(&mut html, report);
    write_snapshot_history(&mut html, report);
    write_breaks(&mut html, breaks);
    changes::write_change_archive_section(&mut html, report);
    html.push_markup("<div class=\"two\">");
    write_members(&mut html, report);
    write_schedules(&mut html, report);
    html.push_markup("</div>");
    write_replicas(&mut html, report);
    write_recipients(&mut html, report);
    write_footer(&mut html, report);

    html.push_markup("</main></body></html>");
    html.finish()
}

fn write_header(html: &mut Html, report: &StatusReport) {
    html.push_text_between("<header><h1>etcdr · ", &report.cluster, "</h1>");
    html.push_text_between("<span>agent ", &report.agent, "</span>");
    if let Some(repository) = &report.repository {
        html.push_text_between("<span class=\"mono\">", repository, "</span>");
    }
    html.push_text_between("<span>version ", &report.version, "</span><span>started ");
    html.push_text_between("", relative(report.started_at, report.at), "</span></header>");
}

fn write_upkeep(html: &mut Html, report: &StatusReport) {
    let Some(upkeep) = &report.upkeep else { return };

    html.push_markup("<section><h2>Upkeep, by any host</h2><dl>");
    for task in UpkeepTask::ALL {
        // The health card states the drill.
        if task == UpkeepTask::Drill && report.drills.is_some() {
            continue;
        }
        html.push_text_between("<dt>Last ", task.name(), "</dt>");
        html.push_text_between("<dd>", upkeep_run(upkeep.last(task), report.at), "</dd>");
    }
    html.push_markup("</dl>");
    write_notes(html, &report.notices);
    html.push_markup("</section>");
}

fn write_snapshot_history(html: &mut Html, report: &StatusReport) {
    html.push_markup("<section><h2>Snapshot history</h2>");
    if report.timeline.is_empty() {
        html.push_markup("<p class=\"soft\">No snapshots to show yet.</p></section>");
        return;
    }

    chart::write_snapshot_age_chart(html, report);
    html.push_markup(
        "<details><summary>Show recent snapshots as a table</summary><div \
         class=\"scroll\"><table><thead><tr>",
    );
    html.push_markup(
        "<th scope=\"col\">Time</th><th scope=\"col\">Result</th><th scope=\"col\" \
         class=\"wide\">Schedule</th>",
    );
    html.push_markup(
        "<th scope=\"col\" class=\"num wide\">Size</th><th scope=\"col\" class=\"num \
         wide\">Duration</th></tr></thead><tbody>",
    );

    for entry in report.timeline.iter().take(20) {
        html.push_text_between("<tr><td class=\"when\">", moment(entry.at), "</td><td>");
        html.push_text(chart::outcome_label(entry));
        if let Some(id) = entry.id {
            html.push_text_between(" <span class=\"mono id soft\">", id, "</span>");
        }
        if let Some(error) = &entry.error {
            html.push_text_between(": ", error, "");
        }
        html.push_text_between(
            "</td><td class=\"wide\">",
            entry.schedule.as_deref().unwrap_or("–"),
            "</td>",
        );
        html.push_markup("<td class=\"num wide\">");
        html.push_text(entry.stored_size.map_or("–".to_owned(), format_bytes));
        let duration =
            entry.seconds.map_or("–".to_owned(), |duration| format!("{duration:.1} s"));
        html.push_text_between("</td><td class=\"num wide\">", duration, "</td></tr>");
    }
    html.push_markup("</tbody></table></div></details></section>");
}

fn write_breaks(html: &mut Html, breaks: &[BreakReport]) {
    if breaks.is_empty() {
        return;
    }

    html.push_markup("<section><h2>Breaks in the history</h2><div class=\"scroll\"><table>");
    html.push_markup("<thead><tr><th scope=\"col\">First seen</th><th scope=\"col\">Event</th>");
    html.push_markup("</tr></thead><tbody>");
    for report in breaks.iter().rev().take(20) {
        html.push_text_between("<tr><td class=\"when\">", moment(report.origin.seen_at), "</td>");
        html.push_text_between("<td>", report.origin.kind, "; ");
        html.push_text_between("", report.other_side(), "</td></tr>");
    }
    html.push_markup("</tbody></table></div></section>");
}

fn write_footer(html: &mut Html, report: &StatusReport) {
    html.push_text_between(
        "<footer><span>updated ",
        moment(report.at),
        ", refreshes every 15 s</span>",
    );
    html.push_markup("<a href=\"/status.json\">status.json</a><a href=\"/metrics\">metrics</a>");
    html.push_markup("<a href=\"/readyz\">readyz</a><a href=\"/livez\">livez</a></footer>");
}

// The individual sections of the page.

/// Writes the cards for the repository, the last verification, the last prune and the quota.
fn write_summary_cards(html: &mut Html, report: &StatusReport) {
    html.push_markup("<div class=\"cards\">");
    write_repository_card(html, report);
    write_verification_card(html, report);
    write_prune_card(html, report);
    write_quota_card(html, report);
    html.push_markup("</div>");
}

/// Writes a summary card. `class` is the CSS class that colors `value`.
fn write_card(
    html: &mut Html,
    title: &'static str,
    class: &'static str,
    value: &str,
    detail: &str,
) {
    html.push_text_between("<section><h2>", title, "</h2><b class=\"")
        .push_text_between("", class, "\">");
    if class == "bad" {
        html.push_text_between("<span class=\"tone\">", value, "</span>");
    } else {
        html.push_text(value);
    }
    html.push_text_between("</b><p>", detail, "</p></section>");
}

fn write_repository_card(html: &mut Html, report: &StatusReport) {
    match &report.stored {
        None => write_card(html, "Repository", "", "–", "not listed yet"),
        Some(stored) => {
            let noun = if stored.snapshots == 1 { "snapshot" } else { "snapshots" };
            let value = format!("{} {noun}", stored.snapshots);
            let listed = relative(stored.at, report.at);
            let mut detail = format!("{}; listed {listed}", stored_size(stored));
            if stored.unlisted_images > 0 {
                let size = format_bytes(stored.unlisted_bytes);
                detail =
                    format!("{detail}; plus {size} from deleted snapshots or unfinished uploads");
            }
            if report.store.as_ref().is_some_and(|store| store.gone) {
                let detail =
                    format!("had {value} when last listed, {}", relative(stored.at, report.at));
                return write_card(html, "Repository", "bad", "Not found", &detail);
            }
            write_card(html, "Repository", "", &value, &detail);
        }
    }
}

fn write_verification_card(html: &mut Html, report: &StatusReport) {
    match &report.last_verify {
        None => write_card(html, "Last verification", "", "–", "none since the agent started"),
        Some(verification) => {
            let when = relative(verification.at, report.at);
            match &verification.failure {
                None => {
                    let detail = format!("level {}, {when}", verification.level);
                    write_card(html, "Last verification", "good", "Passed", &detail);
                }
                Some(failure) => {
                    let detail = error_detail(report, &["verify.failed"], failure, &when);
                    write_card(html, "Last verification", "bad", "Corrupt", &detail);
                }
            }
        }
    }
}

/// Returns the time of an error, and the error unless a warning with one of `codes` reports it.
fn error_detail(report: &StatusReport, codes: &[&str], error: &str, when: &str) -> String {
    if report.has_warning(codes) { when.to_owned() } else { format!("{error} ({when})") }
}

fn write_prune_card(html: &mut Html, report: &StatusReport) {
    let Some(prune) = &report.last_prune else {
        return write_card(html, "Prune by this agent", "", "–", "none since the agent started");
    };
    let when = relative(prune.at, report.at);
    if let Some(error) = &prune.error {
        let detail = error_detail(report, &["prune.failed", "store.failed"], error, &when);
        return write_card(html, "Prune by this agent", "bad", "Failed", &detail);
    }

    let value = format!("{} deleted", prune.deleted);
    let mut detail = format!("{} kept, {when}", prune.kept);
    if prune.withheld > 0 {
        detail = format!("{detail}; objects that could not be deleted: {}", prune.withheld);
    }
    write_card(html, "Prune by this agent", "", &value, &detail);
}

fn write_quota_card(html: &mut Html, report: &StatusReport) {
    let Some(quota) = &report.quota else {
        return write_card(html, "etcd quota", "", "–", "unknown");
    };

    let value = match quota.seconds_left {
        _ if report.refuses_writes() => "Writes refused".to_owned(),
        None => "No forecast".to_owned(),
        Some(0) => "Reached".to_owned(),
        Some(left) => format!("{} left", span(left)),
    };
    let percent_used = quota.size as f64 / quota.quota.max(1) as f64 * 100.0;

    html.push_text_between("<section><h2>etcd quota</h2><b>", value, "</b><p>");
    html.push_text(format!(
        "{} of {}, {percent_used:.0}\u{a0}%",
        format_bytes(quota.size),
        format_bytes(quota.quota)
    ));

    html.push_text_between(
        "</p><meter aria-label=\"quota usage\" max=\"100\" low=\"70\" high=\"85\" optimum=\"0\" \
         value=\"",
        format!("{percent_used:.0}"),
        "\"></meter></section>",
    );
}

fn write_members(html: &mut Html, report: &StatusReport) {
    html.push_markup("<section><h2>Members</h2>");
    if report.members.is_empty() {
        html.push_markup("<p class=\"soft\">etcd has not responded yet.</p></section>");
        return;
    }

    html.push_markup(
        "<div class=\"scroll\"><table><thead><tr><th scope=\"col\">Member</th>\
         <th scope=\"col\">State</th>",
    );
    html.push_markup(
        "<th scope=\"col\" class=\"wide\">Version</th>\
         <th scope=\"col\" class=\"num\">Database</th>",
    );
    html.push_markup("<th scope=\"col\" class=\"num wide\">Revision</th></tr></thead><tbody>");
    for member in &report.members {
        write_member_rows(html, member, report);
    }
    html.push_markup("</tbody></table></div>");

    if let Some(compared_at) = report.compared_at {
        let when = relative(compared_at, report.at);
        html.push_text_between("<p class=\"soft\">Last full consistency check: ", when, ".</p>");
    }
    html.push_markup("</section>");
}

fn write_member_rows(html: &mut Html, member: &MemberStatus, report: &StatusReport) {
    let name = if member.name.is_empty() { "(not started)" } else { &member.name };
    html.push_text_between("<tr><td>", name, "");
    if member.own {
        html.push_markup(" <span class=\"soft\">(local)</span>");
    }
    html.push_text_between("<br><span class=\"mono soft\">", member.id, "</span></td><td>");
    write_member_state(html, member);

    html.push_text_between(
        "</td><td class=\"wide\">",
        member.version.as_deref().unwrap_or("–"),
        "</td>",
    );
    html.push_text_between(
        "<td class=\"num\">",
        member.db_size.map_or("–".to_owned(), format_bytes),
        "",
    );
    if let Some(used) = member.db_size_in_use {
        html.push_text_between("<br><span class=\"soft\">", format_bytes(used), " in use</span>");
    }
    let revision = member.revision.map_or("–".to_owned(), |revision| revision.to_string());
    html.push_text_between("</td><td class=\"num wide\">", revision, "</td></tr>");

    // Each error gets its own row, so that it can use the full width of the table.
    let errors =
        member.errors.iter().filter(|error| !is_member_error_reported(report, member, error));
    for error in errors.take(3) {
        html.push_text_between(
            "<tr class=\"more\"><td colspan=\"5\" class=\"soft\">",
            error,
            "</td></tr>",
        );
    }
}

fn write_member_state(html: &mut Html, member: &MemberStatus) {
    if !member.answered {
        html.push_markup("<span class=\"bad\"><span class=\"tone\">Unreachable</span></span>");
    } else if member.dissents {
        html.push_markup("<span class=\"bad\"><span class=\"tone\">Hash mismatch</span></span>");
    } else if member.leader {
        html.push_markup("Leader");
    } else if member.learner {
        html.push_markup("Learner");
    } else {
        html.push_markup("Follower");
    }
}

fn write_schedules(html: &mut Html, report: &StatusReport) {
    html.push_markup("<section><h2>Schedules</h2>");
    if report.schedules.is_empty() {
        html.push_markup(
            "<p class=\"soft\">No schedules are configured. Snapshots are taken on demand \
             only.</p></section>",
        );
        return;
    }

    html.push_markup("<div class=\"scroll\"><table><thead><tr><th scope=\"col\">Schedule</th>");
    html.push_markup(
        "<th scope=\"col\">Next run</th><th scope=\"col\">Last snapshot</th></tr></thead><tbody>",
    );
    for schedule in &report.schedules {
        html.push_text_between("<tr><td>", &schedule.name, "<br><span class=\"mono soft\">");
        html.push_text_between("", &schedule.cron, "</span></td><td>");
        match schedule.next {
            _ if schedule.paused_for_all.is_some() => html.push_markup(
                "<span class=\"near\"><span class=\"tone\">Paused on all agents</span></span>",
            ),
            _ if schedule.paused => {
                html.push_markup("<span class=\"near\"><span class=\"tone\">Paused</span></span>")
            }
            None => html.push_markup("never"),
            Some(next) => {
                html.push_text_between("", relative(next, report.at), "<br><span class=\"soft\">");
                html.push_text_between("", next.format("%b %-d %H:%M UTC"), "</span>")
            }
        };
        let last = schedule.last.map_or("–".to_owned(), |last| relative(last, report.at));
        html.push_text_between("</td><td>", last, "</td></tr>");
    }
    html.push_markup("</tbody></table></div></section>");
}

/// Writes the replication status of each secondary repository.
fn write_replicas(html: &mut Html, report: &StatusReport) {
    if report.copies.is_empty() {
        return;
    }

    html.push_markup("<section><h2>Replicas</h2><div class=\"scroll\"><table><thead><tr>");
    html.push_markup("<th scope=\"col\">Repository</th><th scope=\"col\">State</th>");
    html.push_markup("<th scope=\"col\" class=\"wide\">Newest snapshot</th></tr></thead><tbody>");
    for replica in &report.copies {
        html.push_text_between("<tr><td>", &replica.repository, "<br><span class=\"mono soft\">");
        html.push_text_between("", &replica.url, "</span></td><td>");
        let (class, label) = replica_class_and_label(replica);
        html.push_text_between("<span class=\"", class, "\"><span class=\"tone\">");
        html.push_text_between("", label, "</span></span>");
        if replica.lag_seconds > 0 {
            html.push_text_between(
                "<br><span class=\"soft\">replication lag ",
                span(replica.lag_seconds),
                "",
            );
            html.push_text_between(" (target ", span(replica.within_seconds), ")</span>");
        }
        if replica.missing > 0 {
            html.push_text_between("<br><span class=\"soft\">", replica.missing, " pending</span>");
        }

        let newest = replica.newest.map_or("–".to_owned(), |id| relative(id.time(), report.at));
        html.push_text_between("</td><td class=\"wide\">", newest, "");
        if let Some(until) = replica.changes_until {
            let until = relative(until, report.at);
            html.push_text_between("<br><span class=\"soft\">changes up to ", until, "</span>");
        }
        html.push_markup("</td></tr>");

        if let Some(error) =
            replica.error.as_ref().filter(|_| !is_replica_error_reported(report, replica))
        {
            html.push_text_between(
                "<tr class=\"more\"><td colspan=\"3\" class=\"soft\">",
                error,
                "</td></tr>",
            );
        }
    }
    html.push_markup("</tbody></table></div></section>");
}

/// Writes the encryption recipients of this agent, and of each agent whose recipients differ.
fn write_recipients(html: &mut Html, report: &StatusReport) {
    let Some(recipients) = &report.recipients else { return };
    html.push_markup("<section><h2>Encryption recipients</h2>");
    write_recipient_list(html, recipients);
    for other in &report.other_recipients {
        html.push_text_between(
            "<p><span class=\"near\"><span class=\"tone\">Agent ",
            &other.agent,
            "",
        );
        html.push_markup(" uses different recipients</span></span></p>");
        write_recipient_list(html, &other.recipients);
    }
    html.push_markup("</section>");
}

fn write_recipient_list(html: &mut Html, recipients: &[String]) {
    if recipients.is_empty() {
        html.push_markup(
            "<p class=\"bad\"><span class=\"tone\">Not encrypted: anyone with access to the ",
        );
        html.push_markup("repository can read all secrets in the cluster</span></p>");
    }
    for recipient in recipients {
        html.push_text_between("<p class=\"mono soft\">", recipient, "</p>");
    }
}

/// Returns the CSS class and the label for the state of a replica.
const fn replica_class_and_label(replica: &CopyStatus) -> (&'static str, &'static str) {
    if replica.lag_seconds > replica.within_seconds {
        ("bad", "Behind")
    } else if replica.error.is_some() {
        ("near", "Error")
    } else if replica.missing > 0 {
        ("near", "Replicating")
    } else {
        ("good", "Up to date")
    }
}

/// Returns `true` if a warning already reports this error of a member.
fn is_member_error_reported(report: &StatusReport, member: &MemberStatus, error: &str) -> bool {
    if member.answered {
        // etcd lists alarms among a member's errors, but the `member.errors` warning omits them.
        return report.has_warning(&["member.errors"]) && parse_alarm(error).is_none();
    }

    let all_down = report.members.iter().all(|other| !other.answered);
    if member.own || all_down {
        report.has_warning(&["member.own_down", "member.no_access"])
    } else {
        report.has_warning(&["member.down"])
    }
}

/// Returns `true` if a warning already reports why this replica is behind.
fn is_replica_error_reported(report: &StatusReport, replica: &CopyStatus) -> bool {
    let changes_lag = replica.changes_until.and_then(|until| (report.at - until).to_std().ok());
    let lag_seconds = replica.lag_seconds.max(changes_lag.unwrap_or_default().as_secs());
    lag_seconds > replica.within_seconds && report.has_warning(&["copies.late"])
}
