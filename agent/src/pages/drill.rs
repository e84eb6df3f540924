//! Renders a drill report as a self-contained HTML page for nontechnical readers. The verdict comes
//! first, followed by the evidence.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::report::{
    DrillCheck, DrillHistory, DrillOutcome, DrillReport, DrillRun, DrillScenario, DrillStage,
    DrillStep, DrillSummary, DrillVerdict, ProvenRestore,
};
use etcdr_schemas::units::format_bytes;
use etcdr_schemas::{Subcommand, message};

use super::html::{
    CROSS_MARKER, DIAMOND_MARKER, DOT_MARKER, Html, SQUARE_MARKER, round_coordinate, write_message,
};
use crate::format::{grouped, moment, relative, seconds, span};

/// Renders a drill report as a complete HTML document. `now` is the page's generation time.
#[must_use]
pub fn render_drill(report: &DrillReport, history: &DrillHistory, now: DateTime<Utc>) -> String {
    let report = &report.without_command_output();
    let verdict = verdict_label(report.verdict);
    let mut html = Html::start_report(format!("{verdict} · {} · recovery drill", report.cluster));

    write_header(&mut html, report);
    write_verdict(&mut html, report, history, now);
    if let Some(proven) = report.proven() {
        write_headline_figures(&mut html, &proven);
    }
    for run in report.scenarios.iter().take(MAX_SCENARIOS_SHOWN) {
        write_scenario(&mut html, run, report.deciding_run() != Some(run));
    }
    write_history(&mut html, report, history, now);
    write_footer(&mut html, report, now);

    html.push_markup("</main></body></html>");
    html.finish()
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

fn write_header(html: &mut Html, report: &DrillReport) {
    html.push_text_between("<header><h1>Recovery drill · ", &report.cluster, "</h1>");
    html.push_text_between("<span>", moment(report.started_at), "</span></header>");
}

/// Writes the verdict. If the drill did not pass, adds advice and the time of the last successful
/// drill.
fn write_verdict(
    html: &mut Html,
    report: &DrillReport,
    history: &DrillHistory,
    now: DateTime<Utc>,
) {
    html.push_text_between(
        "<section class=\"head ",
        verdict_css_class(report.verdict),
        "\"><span class=\"pill\">",
    );
    html.push_text_between("", verdict_label(report.verdict), "</span><p class=\"verdict\">");
    html.push_text_between("", verdict_sentence(report.verdict), "</p>");
    html.push_text_between("<p class=\"soft\">", truncate_text(&report.summary), "</p>");

    let advice = match report.verdict {
        DrillVerdict::BackupBad => {
            message![
                "Take a new snapshot now. Then check the other snapshots with ",
                Subcommand::Audit.args(["--level", "semantic"]),
                "."
            ]
        }
        DrillVerdict::NotCarriedOut => "Fix the error above and run the drill again.".into(),
        DrillVerdict::Proven | DrillVerdict::ProvenWithWarnings => {
            html.push_markup("</section>");
            return;
        }
    };

    html.push_markup("<div class=\"state\"><p>");
    write_message(html, &advice);
    let last_passed =
        history.drills.iter().find(|drill| drill.proven.is_some() && drill.drill < report.drill);
    match last_passed {
        Some(drill) => html.push_text_between(
            " The last successful drill was ",
            relative(drill.ended_at, now),
            ".",
        ),
        None => html.push_markup(" No earlier drill has passed."),
    };
    html.push_markup("</p></div></section>");
}

/// Writes the key figures: recovery time, potential data loss, verification result and snapshot
/// time.
fn write_headline_figures(html: &mut Html, proven: &ProvenRestore) {
    html.push_markup("<div class=\"cards\">");
    write_card(
        html,
        "Recovery time",
        &seconds(proven.rto_seconds),
        "from the start of the restore to a healthy cluster",
    );

    let age = proven.rpo.and_then(|rpo| rpo.age_seconds);
    let behind = match proven.rpo.and_then(|rpo| rpo.revisions_behind) {
        Some(1) => "; 1 revision behind".to_owned(),
        Some(count @ 0..) => format!("; {} revisions behind", grouped(count.unsigned_abs())),
        _ => String::new(),
    };
    let data_loss = age.map_or_else(|| "Unknown".to_owned(), span);
    let detail = format!("age of the backup when the drill started{behind}");
    write_card(html, "Potential data loss", &data_loss, &detail);

    let value = match proven.differences {
        0 => "No differences".to_owned(),
        1 => "1 difference".to_owned(),
        count => format!("{count} differences"),
    };
    write_card(html, "Verification", &value, &format!("checks run: {}", proven.checks));

    let snapshot = &proven.snapshot;
    let taken = snapshot.taken_at.map(|time| time.format("%b %-d, %H:%M UTC").to_string());
    let taken = taken.unwrap_or_else(|| "Unknown".to_owned());
    let detail = format!("{}, revision {}", format_bytes(snapshot.db_size), snapshot.revision);
    write_card(html, "Snapshot time", &taken, &detail);
    html.push_markup("</div>");
}

pub(super) fn write_card(html: &mut Html, title: &'static str, value: &str, detail: &str) {
    html.push_text_between("<section><h2>", title, "</h2><b>")
        .push_text_between("", value, "</b><p>");
    html.push_text_between("", detail, "</p></section>");
}

/// Writes the section for one scenario: its verdict, step durations and checks.
fn write_scenario(html: &mut Html, run: &DrillRun, show_summary: bool) {
    html.push_text_between(
        "<section class=\"run ",
        verdict_css_class(run.verdict),
        "\"><div class=\"row\"><h3>",
    );
    html.push_text_between("", scenario_title(run.scenario), "</h3><span class=\"pill\">");
    html.push_text_between("", verdict_label(run.verdict), "</span></div>");
    // The scenario that decided the verdict already has its summary at the top of the page.
    if show_summary {
        html.push_text_between("<p class=\"soft\">", truncate_text(&run.summary), "</p>");
    }

    write_recovery_steps(html, run);
    write_checks_table(html, run);

    let members = match run.members {
        0 => None,
        1 => Some("1 member".to_owned()),
        count => Some(format!("{count} members")),
    };
    let etcd = run.etcd_version.as_ref().map(|version| format!("etcd {}", truncate_text(version)));
    let snapshot = run.snapshot.as_ref().map(|snapshot| snapshot.id.to_string());
    let point_in_time =
        run.snapshot.as_ref().and_then(|snapshot| snapshot.point.as_deref()).map(truncate_text);
    let details: Vec<_> = [members, etcd, point_in_time, snapshot].into_iter().flatten().collect();
    if !details.is_empty() {
        html.push_text_between("<p class=\"mono soft about\">", details.join(" · "), "</p>");
    }
    html.push_markup("</section>");
}

fn write_footer(html: &mut Html, report: &DrillReport, now: DateTime<Utc>) {
    html.push_text_between("<footer><span>drill ", report.drill, "</span><span>etcdr ");
    html.push_text_between("", truncate_text(&report.tool_version), "</span>");
    if let Some(agent) = &report.by {
        html.push_text_between("<span>by agent ", truncate_text(agent), "</span>");
    }
    html.push_text_between("<span>took ", format_drill_duration(report), "</span>");
    html.push_text_between("<span>page generated ", moment(now), "</span></footer>");
}

fn format_drill_duration(report: &DrillReport) -> String {
    span((report.ended_at - report.started_at).num_seconds().max(0).unsigned_abs())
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

fn write_checks_table(html: &mut Html, run: &DrillRun) {
    if run.checks.is_empty() {
        return;
    }

    let mut checks: Vec<&DrillCheck> = run.checks.iter().collect();
    // The sort is stable, so checks with the same outcome keep their order.
    checks.sort_by_key(|check| std::cmp::Reverse(severity_rank(check.outcome)));

    html.push_markup("<div class=\"scroll\"><table class=\"checks\"><caption>Checks</caption>");
    html.push_markup("<thead><tr><th scope=\"col\">Check</th><th scope=\"col\">Result</th>");
    html.push_markup("<th scope=\"col\">Details</th></tr></thead><tbody>");
    for check in checks.iter().take(MAX_CHECKS_SHOWN) {
        write_check_row(html, check);
    }
    html.push_markup("</tbody></table></div>");

    if checks.len() > MAX_CHECKS_SHOWN {
        let omitted = checks.len() - MAX_CHECKS_SHOWN;
        html.push_text_between("<p class=\"soft\">… and ", omitted, " more in the report</p>");
    }
}

fn write_check_row(html: &mut Html, check: &DrillCheck) {
    let (class, label) = outcome_class_and_label(check.outcome);
    let title = CHECK_TITLES.iter().find(|(name, _)| *name == check.name).map(|(_, title)| *title);
    html.push_markup("<tr><td class=\"name\">")
        .push_text(title.unwrap_or(&truncate_text(&check.name)));
    if title.is_some() {
        html.push_text_between("<br><span class=\"mono soft\">", &check.name, "</span>");
    }

    html.push_text_between("</td><td class=\"", class, "\"><span class=\"tone\">");
    html.push_text_between("", label, "</span></td><td>");
    html.push_text(truncate_text(&check.found));
    if matches!(check.outcome, DrillOutcome::Warning | DrillOutcome::Failed) {
        html.push_text_between(
            "<br><span class=\"soft\">expected: ",
            truncate_text(&check.expected),
            "</span>",
        );
    }
    if let Some(note) = &check.note {
        html.push_text_between("<br><span class=\"soft\">", truncate_text(note), "</span>");
    }
    html.push_markup("</td></tr>");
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

fn write_recovery_steps(html: &mut Html, run: &DrillRun) {
    let is_recovery_step = |step: &&DrillStep| step.step.is_recovery_step();
    let steps: Vec<_> = run.steps.iter().filter(is_recovery_step).take(MAX_STEPS_SHOWN).collect();
    let total_seconds: f64 = steps.iter().map(|step| step.seconds).sum();
    if steps.is_empty() {
        return;
    }

    html.push_markup("<table class=\"steps\"><caption>Recovery steps</caption><tbody>");
    let mut elapsed = 0.0;
    for step in steps {
        let percent = |part: f64| {
            round_coordinate((part / total_seconds.max(f64::MIN_POSITIVE) * 100.0).min(100.0))
        };
        html.push_text_between(
            "<tr><th scope=\"row\">",
            stage_title(step.step),
            "</th><td aria-hidden=\"true\">",
        );
        html.push_markup("<svg width=\"100%\" height=\"14\"><rect class=\"rail\" width=\"100%\" ");
        html.push_markup("height=\"14\" rx=\"3\"/>");
        // The minimum width keeps very short steps visible.
        html.push_text_between(
            "<rect class=\"bar\" height=\"14\" rx=\"3\" x=\"",
            percent(elapsed),
            "%\" width=\"",
        );
        html.push_text_between("", percent(step.seconds).max(0.4), "%\"/></svg></td>");
        html.push_text_between("<td class=\"num\">", seconds(step.seconds), "</td></tr>");
        elapsed += step.seconds;
    }
    html.push_markup("</tbody>");

    if let Some(rto) = run.rto_seconds {
        // A cluster that serves wrong data has not recovered.
        let label =
            if run.verdict.is_proven() { "Recovery time" } else { "Time until etcd was serving" };
        html.push_text_between(
            "<tfoot><tr><th scope=\"row\">",
            label,
            "</th><td></td><td class=\"num\">",
        );
        html.push_text_between("", seconds(rto), "</td></tr></tfoot>");
    }
    html.push_markup("</table>");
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

fn write_history(
    html: &mut Html,
    report: &DrillReport,
    history: &DrillHistory,
    now: DateTime<Utc>,
) {
    // This drill's report may not be in the repository yet, or may never be stored there.
    let current = report.summarised();
    let others = history.drills.iter().filter(|drill| drill.drill != current.drill);
    let mut drills: Vec<&DrillSummary> = others.chain([&current]).collect();
    drills.sort_by_key(|drill| std::cmp::Reverse(drill.drill));
    drills.truncate(MAX_CHART_DRILLS);

    html.push_markup("<section><h2>Drill history</h2>");
    let passed = drills.iter().filter(|drill| drill.verdict.is_proven()).count();
    match drills.as_slice() {
        [_] => {
            html.push_markup("<p class=\"soft\">This is the first drill.</p></section>");
            return;
        }
        all => {
            let line = format!("{passed} of the last {} drills passed.", all.len());
            html.push_text_between("<p>", line, "</p>");
        }
    }

    let times = drills.iter().filter_map(|drill| Some(drill.proven.as_ref()?.rto_seconds));
    if let Some(longest) = times.reduce(f64::max) {
        html.push_text_between(
            "<p class=\"soft\">The chart shows the recovery time of each drill. The longest was ",
            seconds(longest),
            "",
        );
        html.push_markup(".</p>");
    }

    write_history_chart(html, &drills);
    write_history_table(html, &drills, now);
    if !history.doubtful.is_empty() {
        let count = history.doubtful.len();
        let noun_and_verb = if count == 1 { "report was" } else { "reports were" };
        html.push_text_between(
            "<p class=\"soft\">",
            format!("{count} untrusted {noun_and_verb} ignored: "),
            "",
        );
        html.push_text_between("", &history.doubtful[0].reason, ".</p>");
    }
    html.push_markup("</section>");
}

/// Writes a chart of the recovery times. `drills` must be sorted newest first.
fn write_history_chart(html: &mut Html, drills: &[&DrillSummary]) {
    let (Some(newest), Some(oldest)) = (drills.first(), drills.last()) else { return };
    let from = oldest.started_at;
    let to = newest.started_at.max(oldest.started_at);
    let period_seconds = (to - from).max(TimeDelta::hours(1)).num_seconds() as f64;
    let recovery_time =
        |drill: &DrillSummary| drill.proven.as_ref().map(|proven| proven.rto_seconds);
    let axis_max =
        drills.iter().filter_map(|drill| recovery_time(drill)).fold(0.0, f64::max).max(1.0);

    // The margin keeps the markers at the edges fully visible.
    let x = |time: DateTime<Utc>| {
        round_coordinate(1.5 + (time - from).num_seconds() as f64 / period_seconds * 97.0)
    };
    let y = |seconds: f64| {
        round_coordinate(PLOT_TOP + PLOT_HEIGHT * (1.0 - seconds / (axis_max * 1.1)))
    };

    html.push_text_between(
        "<svg role=\"img\" width=\"100%\" height=\"158\" aria-label=\"",
        history_chart_summary(drills),
        "\">",
    );
    for level in [0.0, axis_max] {
        html.push_text_between(
            "<line class=\"grid\" x1=\"0\" x2=\"100%\" y1=\"",
            y(level),
            "\" y2=\"",
        );
        html.push_text_between("", y(level), "\"/>");
    }

    let mut previous_point = None;
    for drill in drills.iter().rev() {
        let Some(duration) = recovery_time(drill) else { continue };
        let point = (x(drill.started_at), y(duration));
        if let Some((x, y)) = previous_point.replace(point) {
            html.push_text_between("<line class=\"saw\" x1=\"", x, "%\" y1=\"")
                .push_text_between("", y, "\" x2=\"");
            html.push_text_between("", point.0, "%\" y2=\"").push_text_between("", point.1, "\"/>");
        }
    }

    for drill in drills.iter().rev() {
        html.push_text_between("<svg x=\"", x(drill.started_at), "%\" y=\"");
        html.push_text_between(
            "",
            y(recovery_time(drill).unwrap_or_default()),
            "\" width=\"1\" height=\"1\">",
        );
        html.push_markup(verdict_marker(drill.verdict)).push_text_between(
            "<title>",
            moment(drill.started_at),
            ": ",
        );
        html.push_markup(verdict_label(drill.verdict)).push_text_between(
            ". ",
            truncate_text(&drill.summary),
            "</title></svg>",
        );
    }

    let format_day = |time: DateTime<Utc>| time.format("%b %-d").to_string();
    html.push_text_between("<text class=\"lab\" x=\"0\" y=\"150\">", format_day(from), "</text>");
    html.push_text_between(
        "<text class=\"lab\" x=\"100%\" y=\"150\" text-anchor=\"end\">",
        format_day(to),
        "</text>",
    );
    html.push_markup("</svg>");
    write_history_legend(html, drills);
}

/// Returns a text summary of the history chart for screen readers.
fn history_chart_summary(drills: &[&DrillSummary]) -> String {
    let count = |verdict| drills.iter().filter(|drill| drill.verdict == verdict).count();
    let counts =
        DrillVerdict::ALL.map(|verdict| format!("{} {}", count(verdict), verdict_label(verdict)));
    format!("{} drills: {}", drills.len(), counts.join(", "))
}

const fn verdict_marker(verdict: DrillVerdict) -> &'static str {
    match verdict {
        DrillVerdict::Proven => DOT_MARKER,
        DrillVerdict::ProvenWithWarnings => DIAMOND_MARKER,
        DrillVerdict::NotCarriedOut => SQUARE_MARKER,
        DrillVerdict::BackupBad => CROSS_MARKER,
    }
}

/// Writes a legend for the verdicts that occur in `drills`.
fn write_history_legend(html: &mut Html, drills: &[&DrillSummary]) {
    html.push_markup("<p class=\"key\" aria-hidden=\"true\">");
    for verdict in DrillVerdict::ALL {
        if drills.iter().any(|drill| drill.verdict == verdict) {
            html.push_markup("<span><svg width=\"12\" height=\"12\" viewBox=\"-6 -6 12 12\">");
            html.push_markup(verdict_marker(verdict)).push_text_between(
                "</svg>",
                verdict_label(verdict),
                "</span>",
            );
        }
    }
    html.push_markup("</p>");
}

fn write_history_table(html: &mut Html, drills: &[&DrillSummary], now: DateTime<Utc>) {
    html.push_markup(
        "<details><summary>Show as a table</summary><div class=\"scroll\"><table><thead><tr>",
    );
    html.push_markup("<th scope=\"col\">Time</th><th scope=\"col\">Result</th>");
    html.push_markup("<th scope=\"col\" class=\"num\">Recovery time</th>");
    html.push_markup("<th scope=\"col\" class=\"num wide\">Backup age</th></tr></thead><tbody>");
    for drill in drills.iter().take(MAX_TABLE_DRILLS) {
        html.push_text_between("<tr><td class=\"when\">", moment(drill.started_at), "<br>");
        html.push_text_between(
            "<span class=\"soft\">",
            relative(drill.started_at, now),
            "</span></td>",
        );
        html.push_text_between(
            "<td class=\"",
            verdict_css_class(drill.verdict),
            "\"><span class=\"tone\">",
        );
        html.push_text_between("", verdict_label(drill.verdict), "</span>");
        if drill.verdict != DrillVerdict::Proven {
            html.push_text_between(
                "<br><span class=\"soft\">",
                truncate_text(&drill.summary),
                "</span>",
            );
        }

        let proven = drill.proven.as_ref();
        let recovery_time = proven.map_or("–".to_owned(), |proven| seconds(proven.rto_seconds));
        let age = proven.and_then(|proven| proven.rpo?.age_seconds);
        html.push_text_between(
            "</td><td class=\"num\">",
            recovery_time,
            "</td><td class=\"num wide\">",
        );
        html.push_text_between("", age.map_or("–".to_owned(), span), "</td></tr>");
    }
    html.push_markup("</tbody></table></div></details>");
}
