//! Renders the status page. The most important information comes first, and no state is conveyed by
//! color alone.

use etcdr_node::survey::parse_alarm;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    BreakReport, CopyStatus, MemberStatus, PruneStatus, QuotaStatus, ScheduleStatus, StatusReport,
    StoredStatus, UpkeepTask, VerifyStatus,
};
use etcdr_schemas::units::format_bytes;
use maud::{Html, html};

use super::html::{PageKind, document, notes, or_dash, table, tone};
use super::{changes, chart, headline};
use crate::format::{moment, relative, span, stored_size, upkeep_run};

/// The maximum number of rows in the tables of snapshots and breaks.
const MAX_ROWS: usize = 20;
const MAX_MEMBER_ERRORS: usize = 3;

/// Renders the status page as a complete HTML document, with a table of the `breaks` between
/// lineages.
#[must_use]
pub fn render(report: &StatusReport, breaks: &[BreakReport]) -> String {
    let health = &report.health;
    let body = html! {
        header {
            h1 { "etcdr · " (report.cluster) }
            span { "agent " (report.agent) }
            @if let Some(repository) = &report.repository { span.mono { (repository) } }
            span { "version " (report.version) }
            span { "started " (relative(report.started_at, report.at)) }
        }
        (headline::health_card(report, health))
        (headline::warnings(report, health))
        (cards(report))
        (upkeep(report))
        (snapshot_history(report))
        @if !breaks.is_empty() { (history_breaks(breaks)) }
        @if let Some(stream) = &report.stream { (changes::change_archive(report, stream)) }
        div.two { (members(report)) (schedules(report)) }
        @if !report.copies.is_empty() { (replicas(report)) }
        @if let Some(own) = &report.recipients { (recipients(report, own)) }
        footer {
            span { "updated " (moment(report.at)) ", refreshes every 15 s" }
            @for name in ["status.json", "metrics", "readyz", "livez"] {
                a href={ "/" (name) } { (name) }
            }
        }
    };
    let title = format!("{} · {} · etcdr", health.title, report.cluster);
    document(&PageKind::Live { refresh_seconds: 15 }, &title, &body)
}

fn upkeep(report: &StatusReport) -> Html {
    let Some(upkeep) = &report.upkeep else { return Html::default() };
    html! {
        section {
            h2 { "Upkeep, by any host" }
            dl {
                @for task in UpkeepTask::ALL {
                    // The health card states the drill.
                    @if task != UpkeepTask::Drill || report.drills.is_none() {
                        dt { "Last " (task.name()) }
                        dd { (upkeep_run(upkeep.last(task), report.at)) }
                    }
                }
            }
            (notes(&report.notices))
        }
    }
}

fn snapshot_history(report: &StatusReport) -> Html {
    let columns = [
        ("Time", ""),
        ("Result", ""),
        ("Schedule", "wide"),
        ("Size", "num wide"),
        ("Duration", "num wide"),
    ];
    let rows = html! {
        @for entry in report.timeline.iter().take(MAX_ROWS) {
            tr {
                td.when { (moment(entry.at)) }
                td {
                    (chart::outcome_label(entry))
                    @if let Some(id) = entry.id { " " span.mono.id.soft { (id) } }
                    @if let Some(error) = &entry.error { ": " (error) }
                }
                td.wide { (or_dash(entry.schedule.as_ref())) }
                td.num.wide { (or_dash(entry.stored_size.map(format_bytes))) }
                td.num.wide { (or_dash(entry.seconds.map(|seconds| format!("{seconds:.1} s")))) }
            }
        }
    };
    html! {
        section {
            h2 { "Snapshot history" }
            @if report.timeline.is_empty() {
                p.soft { "No snapshots to show yet." }
            } @else {
                (chart::snapshot_age_chart(report))
                details { summary { "Show recent snapshots as a table" } (table(&columns, &rows)) }
            }
        }
    }
}

fn history_breaks(breaks: &[BreakReport]) -> Html {
    let columns = [("First seen", ""), ("Event", "")];
    let rows = html! {
        @for report in breaks.iter().rev().take(MAX_ROWS) {
            tr {
                td.when { (moment(report.origin.seen_at)) }
                td { (report.origin.kind) "; " (report.other_side()) }
            }
        }
    };
    html! { section { h2 { "Breaks in the history" } (table(&columns, &rows)) } }
}

// The summary cards.

/// Renders the cards that have something to show.
fn cards(report: &StatusReport) -> Html {
    let cards = [
        report.stored.as_ref().map(|stored| repository_card(report, stored)),
        report.last_verify.as_ref().map(|verification| verification_card(report, verification)),
        report.last_prune.as_ref().map(|prune| prune_card(report, prune)),
        report.quota.as_ref().map(|quota| quota_card(report, quota)),
    ];
    if cards.iter().all(Option::is_none) {
        return Html::default();
    }
    html! { div.cards { @for card in cards.into_iter().flatten() { (card) } } }
}

/// Renders a summary card. `class` is the CSS class that colors `value`.
fn card(title: &str, class: &str, value: &str, detail: &str) -> Html {
    html! {
        section {
            h2 { (title) }
            b class=(class) { @if class == "bad" { span.tone { (value) } } @else { (value) } }
            p { (detail) }
        }
    }
}

fn repository_card(report: &StatusReport, stored: &StoredStatus) -> Html {
    const TITLE: &str = "Repository";
    let value = counted(stored.snapshots, "snapshot");
    let listed = relative(stored.at, report.at);
    if report.store.as_ref().is_some_and(|store| store.gone) {
        return card(TITLE, "bad", "Not found", &format!("had {value} when last listed, {listed}"));
    }

    let mut detail = format!("{}; listed {listed}", stored_size(stored));
    if stored.unlisted_images > 0 {
        let size = format_bytes(stored.unlisted_bytes);
        detail = format!("{detail}; plus {size} from deleted snapshots or unfinished uploads");
    }
    card(TITLE, "", &value, &detail)
}

fn verification_card(report: &StatusReport, verification: &VerifyStatus) -> Html {
    const TITLE: &str = "Last verification";
    let when = relative(verification.at, report.at);
    if let Some(failure) = &verification.failure {
        let detail = error_detail(report, &["verify.failed"], failure, &when);
        return card(TITLE, "bad", "Corrupt", &detail);
    }
    card(TITLE, "good", "Passed", &format!("level {}, {when}", verification.level))
}

/// Returns the time of an error, and the error unless a warning with one of `codes` reports it.
fn error_detail(report: &StatusReport, codes: &[&str], error: &str, when: &str) -> String {
    if report.has_warning(codes) { when.to_owned() } else { format!("{error} ({when})") }
}

fn prune_card(report: &StatusReport, prune: &PruneStatus) -> Html {
    const TITLE: &str = "Prune by this agent";
    let when = relative(prune.at, report.at);
    if let Some(error) = &prune.error {
        let detail = error_detail(report, &["prune.failed", "store.failed"], error, &when);
        return card(TITLE, "bad", "Failed", &detail);
    }

    let mut detail = format!("{} kept, {when}", prune.kept);
    if prune.withheld > 0 {
        detail = format!("{detail}; objects that could not be deleted: {}", prune.withheld);
    }
    card(TITLE, "", &format!("{} deleted", prune.deleted), &detail)
}

fn quota_card(report: &StatusReport, quota: &QuotaStatus) -> Html {
    let value = match quota.seconds_left {
        _ if report.refuses_writes() => "Writes refused".to_owned(),
        None => "No forecast".to_owned(),
        Some(0) => "Reached".to_owned(),
        Some(left) => format!("{} left", span(left)),
    };
    let percent = format!("{:.0}", quota.size as f64 / quota.quota.max(1) as f64 * 100.0);
    let (size, limit) = (format_bytes(quota.size), format_bytes(quota.quota));
    html! {
        section {
            h2 { "etcd quota" }
            b { (value) }
            p { (size) " of " (limit) ", " (percent) "\u{a0}%" }
            meter aria-label="quota usage" max="100" low="70" high="85" optimum="0"
                value=(percent) {}
        }
    }
}

// The tables.

fn members(report: &StatusReport) -> Html {
    let columns = [
        ("Member", ""),
        ("State", ""),
        ("Version", "wide"),
        ("Database", "num"),
        ("Revision", "num wide"),
    ];
    let rows = html! { @for member in &report.members { (member_rows(member, report)) } };
    html! {
        section {
            h2 { "Members" }
            @if report.members.is_empty() {
                p.soft { "etcd has not responded yet." }
            } @else {
                (table(&columns, &rows))
                @if let Some(time) = report.compared_at {
                    p.soft { "Last full consistency check: " (relative(time, report.at)) "." }
                }
            }
        }
    }
}

fn member_rows(member: &MemberStatus, report: &StatusReport) -> Html {
    let errors =
        member.errors.iter().filter(|error| !is_member_error_reported(report, member, error));
    html! {
        tr {
            td {
                @if member.name.is_empty() { "(not started)" } @else { (member.name) }
                @if member.own { " " span.soft { "(local)" } }
                br; span.mono.soft { (member.id) }
            }
            td {
                @if !member.answered { (tone("bad", "Unreachable")) }
                @else if member.dissents { (tone("bad", "Hash mismatch")) }
                @else if member.leader { "Leader" }
                @else if member.learner { "Learner" }
                @else { "Follower" }
            }
            td.wide { (or_dash(member.version.as_ref())) }
            td.num {
                (or_dash(member.db_size.map(format_bytes)))
                @if let Some(used) = member.db_size_in_use {
                    br; span.soft { (format_bytes(used)) " in use" }
                }
            }
            td.num.wide { (or_dash(member.revision)) }
        }
        // Each error gets its own row, so that it can use the full width of the table.
        @for error in errors.take(MAX_MEMBER_ERRORS) { tr.more { td.soft colspan="5" { (error) } } }
    }
}

fn schedules(report: &StatusReport) -> Html {
    let columns = [("Schedule", ""), ("Next run", ""), ("Last snapshot", "")];
    let rows = html! { @for schedule in &report.schedules { (schedule_row(schedule, report)) } };
    html! {
        section {
            h2 { "Schedules" }
            @if report.schedules.is_empty() {
                p.soft { "No schedules are configured. Snapshots are taken on demand only." }
            } @else {
                (table(&columns, &rows))
            }
        }
    }
}

fn schedule_row(schedule: &ScheduleStatus, report: &StatusReport) -> Html {
    html! {
        tr {
            td { (schedule.name) br; span.mono.soft { (schedule.cron) } }
            td {
                @if schedule.paused_for_all.is_some() {
                    (tone("near", "Paused on all agents"))
                } @else if schedule.paused {
                    (tone("near", "Paused"))
                } @else if let Some(next) = schedule.next {
                    (relative(next, report.at)) br; span.soft { (next.format("%b %-d %H:%M UTC")) }
                } @else {
                    "never"
                }
            }
            td { (or_dash(schedule.last.map(|last| relative(last, report.at)))) }
        }
    }
}

/// Renders the replication status of each secondary repository.
fn replicas(report: &StatusReport) -> Html {
    let columns = [("Repository", ""), ("State", ""), ("Newest snapshot", "wide")];
    let rows = html! { @for replica in &report.copies { (replica_rows(replica, report)) } };
    html! { section { h2 { "Replicas" } (table(&columns, &rows)) } }
}

fn replica_rows(replica: &CopyStatus, report: &StatusReport) -> Html {
    let (class, label) = replica_class_and_label(replica);
    let (lag, target) = (span(replica.lag_seconds), span(replica.within_seconds));
    html! {
        tr {
            td { (replica.repository) br; span.mono.soft { (replica.url) } }
            td {
                (tone(class, label))
                @if replica.lag_seconds > 0 {
                    br; span.soft { "replication lag " (lag) " (target " (target) ")" }
                }
                @if replica.missing > 0 { br; span.soft { (replica.missing) " pending" } }
            }
            td.wide {
                (or_dash(replica.newest.map(|id| relative(id.time(), report.at))))
                @if let Some(until) = replica.changes_until {
                    br; span.soft { "changes up to " (relative(until, report.at)) }
                }
            }
        }
        @if let Some(error) = &replica.error {
            @if !is_replica_error_reported(report, replica) {
                tr.more { td.soft colspan="3" { (error) } }
            }
        }
    }
}

/// Renders the encryption recipients of this agent, and of each agent whose recipients differ.
fn recipients(report: &StatusReport, own: &[String]) -> Html {
    html! {
        section {
            h2 { "Encryption recipients" }
            (recipient_list(own))
            @for other in &report.other_recipients {
                p { (tone("near", &format!("Agent {} uses different recipients", other.agent))) }
                (recipient_list(&other.recipients))
            }
        }
    }
}

fn recipient_list(recipients: &[String]) -> Html {
    html! {
        @if recipients.is_empty() {
            p.bad { span.tone {
                "Not encrypted: anyone with access to the repository can read all secrets in the "
                "cluster"
            } }
        }
        @for recipient in recipients { p.mono.soft { (recipient) } }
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
