//! Renders a drill report as a self-contained HTML page for nontechnical readers. The verdict comes
//! first, followed by the evidence.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    DrillCheck, DrillHistory, DrillOutcome, DrillReport, DrillRun, DrillScenario, DrillStage,
    DrillStep, DrillSummary, DrillVerdict, ProvenRestore,
};
use etcdr_schemas::units::format_bytes;
use etcdr_schemas::{Subcommand, message};
use maud::{Html, html};

use super::html::{
    Marker, PageKind, document, message_text, or_dash, round_coordinate, table, table_head,
};
use crate::format::{grouped, moment, relative, seconds, span};

/// Renders a drill report as a complete HTML document. `now` is the page's generation time.
#[must_use]
pub fn render_drill(report: &DrillReport, history: &DrillHistory, now: DateTime<Utc>) -> String {
    let report = &report.without_command_output();
    let seconds_taken = (report.ended_at - report.started_at).num_seconds().max(0).unsigned_abs();
    let body = html! {
        header { h1 { "Recovery drill · " (report.cluster) } span { (moment(report.started_at)) } }
        (verdict(report, history, now))
        @if let Some(proven) = report.proven() { (headline_figures(&proven)) }
        @for run in report.scenarios.iter().take(MAX_SCENARIOS_SHOWN) {
            (scenario(run, report.deciding_run() != Some(run)))
        }
        (drill_history(report, history, now))
        footer {
            span { "drill " (report.drill) }
            span { "etcdr " (truncate_text(&report.tool_version)) }
            @if let Some(agent) = &report.by { span { "by agent " (truncate_text(agent)) } }
            span { "took " (span(seconds_taken)) }
            span { "page generated " (moment(now)) }
        }
    };
    let title = format!("{} · {} · recovery drill", verdict_label(report.verdict), report.cluster);
    document(&PageKind::Report, &title, &body)
}

/// The maximum number of scenarios on the page, which exceeds the number of scenario kinds.
const MAX_SCENARIOS_SHOWN: usize = 20;

/// Returns a short label for a verdict.
const fn verdict_label(verdict: DrillVerdict) -> &'static str {
    match verdict {
        DrillVerdict::Proven => "Passed",
        DrillVerdict::ProvenWithWarnings => "Passed with warnings",
        DrillVerdict::NotCarriedOut => "Could not run",
        DrillVerdict::BackupBad => "Failed",
    }
}

/// Returns the CSS class that colors a verdict.
const fn verdict_css_class(verdict: DrillVerdict) -> &'static str {
    match verdict {
        DrillVerdict::Proven => "good",
        DrillVerdict::ProvenWithWarnings | DrillVerdict::NotCarriedOut => "near",
        DrillVerdict::BackupBad => "bad",
    }
}

const fn verdict_sentence(verdict: DrillVerdict) -> &'static str {
    match verdict {
        DrillVerdict::Proven => "The backup was restored successfully.",
        DrillVerdict::ProvenWithWarnings => {
            "The backup was restored, but some checks need attention."
        }
        DrillVerdict::NotCarriedOut => {
            "The drill could not be completed. This does not mean that the backup is bad."
        }
        DrillVerdict::BackupBad => "The backup cannot be relied on.",
    }
}

/// Returns a plain-language title for a scenario.
const fn scenario_title(scenario: DrillScenario) -> &'static str {
    match scenario {
        DrillScenario::Latest => "Loss of the whole cluster",
        DrillScenario::RandomSecond => "Restore to a random point in time",
        DrillScenario::MemberLoss => "Loss of one of three members",
        DrillScenario::QuorumLoss => "Loss of quorum (two of three members)",
        DrillScenario::StoreLoss => "Loss of the primary repository",
        DrillScenario::LostConfig => "Loss of the cluster and the etcdr configuration",
        DrillScenario::OldVersion => "Restore to an older etcd version",
        DrillScenario::NewVersion => "Restore and upgrade to a newer etcd version",
        DrillScenario::CorruptLatest => "Corruption of the newest snapshot",
        DrillScenario::LostKey => "Loss of the decryption key",
    }
}

/// Renders the verdict. If the drill did not pass, adds advice and the time of the last successful
/// drill.
fn verdict(report: &DrillReport, history: &DrillHistory, now: DateTime<Utc>) -> Html {
    let advice = match report.verdict {
        DrillVerdict::BackupBad => Some(message![
            "Take a new snapshot now. Then check the other snapshots with ",
            Subcommand::Audit.args(["--level", "semantic"]),
            "."
        ]),
        DrillVerdict::NotCarriedOut => Some("Fix the error above and run the drill again.".into()),
        DrillVerdict::Proven | DrillVerdict::ProvenWithWarnings => None,
    };
    let last_passed =
        history.drills.iter().find(|drill| drill.proven.is_some() && drill.drill < report.drill);

    html! {
        section.head.(verdict_css_class(report.verdict)) {
            span.pill { (verdict_label(report.verdict)) }
            p.verdict { (verdict_sentence(report.verdict)) }
            p.soft { (truncate_text(&report.summary)) }
            @if let Some(advice) = advice {
                div.state { p {
                    (message_text(&advice))
                    @if let Some(drill) = last_passed {
                        " The last successful drill was " (relative(drill.ended_at, now)) "."
                    } @else {
                        " No earlier drill has passed."
                    }
                } }
            }
        }
    }
}

/// Renders the key figures: recovery time, potential data loss, verification result and snapshot
/// time.
fn headline_figures(proven: &ProvenRestore) -> Html {
    let recovery = "from the start of the restore to a healthy cluster";

    let age = proven.rpo.and_then(|rpo| rpo.age_seconds);
    let behind = match proven.rpo.and_then(|rpo| rpo.revisions_behind) {
        Some(1) => "; 1 revision behind".to_owned(),
        Some(count @ 0..) => format!("; {} revisions behind", grouped(count.unsigned_abs())),
        _ => String::new(),
    };
    let data_loss = age.map_or_else(|| "Unknown".to_owned(), span);
    let loss_detail = format!("age of the backup when the drill started{behind}");

    let differences = match proven.differences {
        0 => "No differences".to_owned(),
        count => counted(count, "difference"),
    };

    let snapshot = &proven.snapshot;
    let taken = snapshot.taken_at.map(|time| time.format("%b %-d, %H:%M UTC").to_string());
    let taken = taken.unwrap_or_else(|| "Unknown".to_owned());
    let size = format!("{}, revision {}", format_bytes(snapshot.db_size), snapshot.revision);
    html! {
        div.cards {
            (card("Recovery time", &seconds(proven.rto_seconds), recovery))
            (card("Potential data loss", &data_loss, &loss_detail))
            (card("Verification", &differences, &format!("checks run: {}", proven.checks)))
            (card("Snapshot time", &taken, &size))
        }
    }
}

pub(super) fn card(title: &str, value: &str, detail: &str) -> Html {
    html! { section { h2 { (title) } b { (value) } p { (detail) } } }
}

/// Renders the section for one scenario: its verdict, step durations and checks.
fn scenario(run: &DrillRun, show_summary: bool) -> Html {
    let mut details = Vec::new();
    if run.members > 0 {
        details.push(counted(run.members, "member"));
    }
    if let Some(version) = &run.etcd_version {
        details.push(format!("etcd {}", truncate_text(version)));
    }
    if let Some(snapshot) = &run.snapshot {
        details.extend(snapshot.point.as_deref().map(truncate_text));
        details.push(snapshot.id.to_string());
    }

    html! {
        section.run.(verdict_css_class(run.verdict)) {
            div.row {
                h3 { (scenario_title(run.scenario)) }
                span.pill { (verdict_label(run.verdict)) }
            }
            // The scenario that decided the verdict has its summary at the top of the page.
            @if show_summary { p.soft { (truncate_text(&run.summary)) } }
            (recovery_steps(run))
            @if !run.checks.is_empty() { (checks_table(run)) }
            @if !details.is_empty() { p.mono.soft.about { (details.join(" · ")) } }
        }
    }
}

/// The maximum number of characters shown per text. The output of a custom check can be long.
const MAX_TEXT_CHARS: usize = 600;

pub(super) fn truncate_text(text: &str) -> String {
    match text.char_indices().nth(MAX_TEXT_CHARS) {
        Some((end, _)) => {
            format!("{}… (truncated; see the JSON report)", text.get(..end).unwrap_or(text))
        }
        None => text.to_owned(),
    }
}

// The table of checks, with failures first.

/// The maximum number of checks shown per scenario.
const MAX_CHECKS_SHOWN: usize = 200;

/// Returns the sort rank of a check outcome. Higher ranks are listed first.
const fn severity_rank(outcome: DrillOutcome) -> u8 {
    match outcome {
        DrillOutcome::Failed => 3,
        DrillOutcome::Warning => 2,
        DrillOutcome::Unchecked => 1,
        DrillOutcome::Passed => 0,
    }
}

const fn outcome_class_and_label(outcome: DrillOutcome) -> (&'static str, &'static str) {
    match outcome {
        DrillOutcome::Passed => ("good", "Passed"),
        DrillOutcome::Warning => ("near", "Warning"),
        DrillOutcome::Failed => ("bad", "Failed"),
        DrillOutcome::Unchecked => ("none", "Not checked"),
    }
}

/// The plain-language title of each check, by check name.
const CHECK_TITLES: [(&str, &str); 29] = [
    ("sandbox", "A private sandbox can be created"),
    ("space", "Enough disk space is available"),
    ("limit.size", "The backup is within the size limit"),
    ("limit.memory", "Enough memory is available"),
    ("limit.time", "The drill is within the time limit"),
    ("etcd.binary", "A compatible etcd binary is available"),
    ("snapshot.opens", "The backup exists and can be decrypted"),
    ("snapshot.content", "The snapshot data is intact"),
    ("snapshot.fresh", "The newest external snapshot is not stale"),
    ("hashkv.saved", "The data matches the source cluster"),
    ("members.identity", "All members belong to the same cluster"),
    ("etcd.boots", "etcd starts"),
    ("etcd.healthy", "The cluster is healthy"),
    ("members.voters", "All members are voting members"),
    ("hashkv.members", "All members have the same data"),
    ("keys", "All keys are present"),
    ("leases", "All leases are present"),
    ("auth", "All users and roles are present"),
    ("alarms", "No alarms are active"),
    ("revision.compacted", "Watches from before the restore are rejected"),
    ("revision.raised", "New revisions are higher than all earlier ones"),
    ("expect.key", "Custom check: key exists"),
    ("expect.prefix", "Custom check: key count"),
    ("exec", "Custom check: command succeeds"),
    ("write", "Writes are accepted"),
    ("failover", "The cluster survives the loss of one member"),
    ("defragment", "The database can be defragmented"),
    ("snapshot.again", "The restored cluster can be backed up"),
    ("kubernetes", "Kubernetes objects can be decoded"),
];

fn checks_table(run: &DrillRun) -> Html {
    let mut checks: Vec<&DrillCheck> = run.checks.iter().collect();
    // The sort is stable, so checks with the same outcome keep their order.
    checks.sort_by_key(|check| std::cmp::Reverse(severity_rank(check.outcome)));

    html! {
        div.scroll { table.checks {
            caption { "Checks" }
            (table_head(&[("Check", ""), ("Result", ""), ("Details", "")]))
            tbody { @for check in checks.iter().take(MAX_CHECKS_SHOWN) { (check_row(check)) } }
        } }
        @if checks.len() > MAX_CHECKS_SHOWN {
            p.soft { "… and " (checks.len() - MAX_CHECKS_SHOWN) " more in the report" }
        }
    }
}

fn check_row(check: &DrillCheck) -> Html {
    let (class, label) = outcome_class_and_label(check.outcome);
    let known = CHECK_TITLES.iter().find(|(name, _)| *name == check.name);
    html! {
        tr {
            td.name {
                @if let Some((name, title)) = known {
                    (title) br; span.mono.soft { (name) }
                } @else {
                    (truncate_text(&check.name))
                }
            }
            td class=(class) { span.tone { (label) } }
            td {
                (truncate_text(&check.found))
                @if matches!(check.outcome, DrillOutcome::Warning | DrillOutcome::Failed) {
                    br; span.soft { "expected: " (truncate_text(&check.expected)) }
                }
                @if let Some(note) = &check.note { br; span.soft { (truncate_text(note)) } }
            }
        }
    }
}

// The recovery steps as a waterfall chart. Each bar starts where the previous one ends, so the
// longest bar shows which step is most worth optimizing.

/// The maximum number of steps shown. Each step normally occurs once per scenario.
const MAX_STEPS_SHOWN: usize = 20;

const fn stage_title(stage: DrillStage) -> &'static str {
    match stage {
        DrillStage::List => "Find the backup",
        DrillStage::Fetch => "Download and verify",
        DrillStage::Write => "Write data directories",
        DrillStage::Prove => "Verify data directories",
        DrillStage::Boot => "Start etcd",
        DrillStage::Healthy => "Wait until healthy",
        DrillStage::Checks => "Run checks",
    }
}

fn recovery_steps(run: &DrillRun) -> Html {
    let is_recovery_step = |step: &&DrillStep| step.step.is_recovery_step();
    let mut steps = Vec::new();
    let mut total_seconds = 0.0;
    for step in run.steps.iter().filter(is_recovery_step).take(MAX_STEPS_SHOWN) {
        steps.push((total_seconds, step));
        total_seconds += step.seconds;
    }
    if steps.is_empty() {
        return Html::default();
    }

    let percent = |part: f64| {
        round_coordinate((part / total_seconds.max(f64::MIN_POSITIVE) * 100.0).min(100.0))
    };
    // A cluster that serves wrong data has not recovered.
    let total =
        if run.verdict.is_proven() { "Recovery time" } else { "Time until etcd was serving" };
    html! {
        table.steps {
            caption { "Recovery steps" }
            tbody {
                @for (start, step) in steps {
                    // The minimum width keeps very short steps visible.
                    @let (x, width) = (percent(start), percent(step.seconds).max(0.4));
                    tr {
                        th scope="row" { (stage_title(step.step)) }
                        td aria-hidden="true" { svg width="100%" height="14" {
                            rect.rail width="100%" height="14" rx="3" {}
                            rect.bar height="14" rx="3" x={ (x) "%" } width={ (width) "%" } {}
                        } }
                        td.num { (seconds(step.seconds)) }
                    }
                }
            }
            @if let Some(rto) = run.rto_seconds {
                tfoot { tr { th scope="row" { (total) } td {} td.num { (seconds(rto)) } } }
            }
        }
    }
}

// The drill history: the verdict and recovery time of each drill.

/// The maximum number of drills in the history chart.
const MAX_CHART_DRILLS: usize = 60;
/// The maximum number of drills in the history table.
const MAX_TABLE_DRILLS: usize = 20;
/// The distance from the top of the SVG to the plot area, in pixels.
const PLOT_TOP: f64 = 16.0;
/// The height of the plot area, in pixels.
const PLOT_HEIGHT: f64 = 110.0;

fn drill_history(report: &DrillReport, history: &DrillHistory, now: DateTime<Utc>) -> Html {
    // This drill's report may not be in the repository yet, or may never be stored there.
    let current = report.summarised();
    let others = history.drills.iter().filter(|drill| drill.drill != current.drill);
    let mut drills: Vec<&DrillSummary> = others.chain([&current]).collect();
    drills.sort_by_key(|drill| std::cmp::Reverse(drill.drill));
    drills.truncate(MAX_CHART_DRILLS);
    if drills.len() == 1 {
        return html! { section { h2 { "Drill history" } p.soft { "This is the first drill." } } };
    }

    let passed = drills.iter().filter(|drill| drill.verdict.is_proven()).count();
    let longest = drills.iter().filter_map(|drill| recovery_time(drill)).reduce(f64::max);
    let doubtful = history.doubtful.len();
    html! {
        section {
            h2 { "Drill history" }
            p { (passed) " of the last " (drills.len()) " drills passed." }
            @if let Some(longest) = longest {
                p.soft {
                    "The chart shows the recovery time of each drill. The longest was "
                    (seconds(longest)) "."
                }
            }
            (history_chart(&drills, longest.unwrap_or_default().max(1.0)))
            (history_table(&drills, now))
            @if let Some(first) = history.doubtful.first() {
                p.soft {
                    (doubtful) " untrusted "
                    @if doubtful == 1 { "report was" } @else { "reports were" }
                    " ignored: " (first.reason) "."
                }
            }
        }
    }
}

fn recovery_time(drill: &DrillSummary) -> Option<f64> {
    Some(drill.proven.as_ref()?.rto_seconds)
}

/// Renders a chart of the recovery times up to `axis_max`, and its legend. `drills` must be sorted
/// newest first.
fn history_chart(drills: &[&DrillSummary], axis_max: f64) -> Html {
    let (Some(newest), Some(oldest)) = (drills.first(), drills.last()) else {
        return Html::default();
    };
    let from = oldest.started_at;
    let to = newest.started_at.max(oldest.started_at);
    let period_seconds = (to - from).max(TimeDelta::hours(1)).num_seconds() as f64;

    // The margin keeps the markers at the edges fully visible.
    let x = |drill: &DrillSummary| {
        let fraction = (drill.started_at - from).num_seconds() as f64 / period_seconds;
        format!("{}%", round_coordinate(1.5 + fraction * 97.0))
    };
    let y = |seconds: f64| {
        round_coordinate(PLOT_TOP + PLOT_HEIGHT * (1.0 - seconds / (axis_max * 1.1)))
    };
    let mut points = Vec::new();
    for drill in drills.iter().rev() {
        if let Some(seconds) = recovery_time(drill) {
            points.push((x(drill), y(seconds)));
        }
    }

    html! {
        svg role="img" width="100%" height="158" aria-label=(history_chart_summary(drills)) {
            @for level in [0.0, axis_max] {
                line.grid x1="0" x2="100%" y1=(y(level)) y2=(y(level)) {}
            }
            @for [(x1, y1), (x2, y2)] in points.array_windows() {
                line.saw x1=(x1) y1=(y1) x2=(x2) y2=(y2) {}
            }
            @for drill in drills.iter().rev() {
                @let seconds = recovery_time(drill).unwrap_or_default();
                svg x=(x(drill)) y=(y(seconds)) width="1" height="1" {
                    (verdict_marker(drill.verdict).shape())
                    title {
                        (moment(drill.started_at)) ": " (verdict_label(drill.verdict)) ". "
                        (truncate_text(&drill.summary))
                    }
                }
            }
            text.lab x="0" y="150" { (from.format("%b %-d")) }
            text.lab x="100%" y="150" text-anchor="end" { (to.format("%b %-d")) }
        }
        p.key aria-hidden="true" {
            @for verdict in DrillVerdict::ALL {
                @if drills.iter().any(|drill| drill.verdict == verdict) {
                    (verdict_marker(verdict).legend(verdict_label(verdict)))
                }
            }
        }
    }
}

/// Returns a text summary of the history chart for screen readers.
fn history_chart_summary(drills: &[&DrillSummary]) -> String {
    let count = |verdict| drills.iter().filter(|drill| drill.verdict == verdict).count();
    let counts =
        DrillVerdict::ALL.map(|verdict| format!("{} {}", count(verdict), verdict_label(verdict)));
    format!("{} drills: {}", drills.len(), counts.join(", "))
}

const fn verdict_marker(verdict: DrillVerdict) -> Marker {
    match verdict {
        DrillVerdict::Proven => Marker::Success,
        DrillVerdict::ProvenWithWarnings => Marker::Warning,
        DrillVerdict::NotCarriedOut => Marker::NotRun,
        DrillVerdict::BackupBad => Marker::Failure,
    }
}

fn history_table(drills: &[&DrillSummary], now: DateTime<Utc>) -> Html {
    let columns =
        [("Time", ""), ("Result", ""), ("Recovery time", "num"), ("Backup age", "num wide")];
    let rows = html! {
        @for drill in drills.iter().take(MAX_TABLE_DRILLS) {
            @let age = drill.proven.as_ref().and_then(|proven| proven.rpo?.age_seconds);
            tr {
                td.when {
                    (moment(drill.started_at)) br; span.soft { (relative(drill.started_at, now)) }
                }
                td class=(verdict_css_class(drill.verdict)) {
                    span.tone { (verdict_label(drill.verdict)) }
                    @if drill.verdict != DrillVerdict::Proven {
                        br; span.soft { (truncate_text(&drill.summary)) }
                    }
                }
                td.num { (or_dash(recovery_time(drill).map(seconds))) }
                td.num.wide { (or_dash(age.map(span))) }
            }
        }
    };
    html! { details { summary { "Show as a table" } (table(&columns, &rows)) } }
}
