//! Renders the results of `etcdr recover` as text.

use etcdr_host::recover::{Briefing, BriefingSection};
use etcdr_schemas::escape::escape;
use etcdr_schemas::report::RecoverReport;
use etcdr_schemas::units::format_point_time;

use crate::commands::comparison;
use crate::commands::progress_text::{format_list_item, render_instructions, render_numbered};
use crate::text_wrap;

/// Renders a run that changed nothing. The cause, the risk and the next steps come last, so that
/// they stay on the screen. If the fix of the cause `is_enough`, no source is listed.
pub(super) fn render_preview(
    report: &RecoverReport,
    briefing: &Briefing,
    is_enough: bool,
) -> String {
    let mut lines = vec![wrap(&briefing.headline)];
    lines.extend(report.found.iter().map(|finding| format_list_item(finding)));
    if !is_enough {
        lines.extend(render_sources_and_plan(report, briefing));
        lines.push(String::new());
    }

    if let Some(cause) = &report.cause {
        lines.push(wrap(&format!("Cause: {}.", cause.summary)));
    }
    lines.push(wrap(&briefing.risk));
    lines.extend(render_sections(briefing, |section| render_instructions(&section.steps)));
    lines.join("\n")
}

fn render_sources_and_plan(report: &RecoverReport, briefing: &Briefing) -> Vec<String> {
    let mut lines = Vec::new();
    if !briefing.other_databases.is_empty() {
        lines.push("Other databases on this host (use with --from DIR)".to_owned());
    }
    lines.extend(briefing.other_databases.iter().map(|database| format_list_item(database)));

    if !report.points.is_empty() {
        lines.push("Backups".to_owned());
    }
    for point in &report.points {
        let revision = match point.revision {
            Some(revision) => format!("revision {revision}, "),
            None => String::new(),
        };
        let time = format_point_time(point.at) + " UTC";
        lines.push(format_list_item(&format!(
            "--to {}: {revision}{time}, {}",
            point.name, point.what
        )));
    }

    if let Some(comparison) = &report.comparison {
        lines.extend(comparison::render_comparison(comparison));
    }
    for (step, number) in report.plan.iter().zip(1..) {
        lines.push(text_wrap::wrap_indented_for_stdout(&format!("{number}. {step}"), 3));
    }
    lines
}

/// Renders a run that made changes.
pub(super) fn render_result(
    report: &RecoverReport,
    briefing: &Briefing,
    undo_command: Option<&str>,
) -> String {
    let seconds = report.milliseconds.unwrap_or_default() / 1000;
    let mut lines = vec![if report.running {
        format!("Recovered {} in {seconds} s.", report.host)
    } else if report.steps.is_empty() {
        "Nothing needed to be done.".to_owned()
    } else if undo_command.is_some() {
        "The data is restored, but etcd is not running yet.".to_owned()
    } else {
        "Done.".to_owned()
    }];
    if !briefing.risk.is_empty() {
        lines.push(wrap(&briefing.risk));
    }
    if let Some(command) = undo_command {
        lines.push(format!("To undo it, run: {}", escape(command)));
    }

    // Only an introduction makes the steps a list. Other steps are options.
    lines.extend(render_sections(briefing, |section| match section.introduction {
        Some(_) => render_numbered(&section.steps),
        None => render_instructions(&section.steps),
    }));
    lines.join("\n")
}

/// Renders the sections of a briefing, with a blank line between them.
fn render_sections(
    briefing: &Briefing,
    render_steps: impl Fn(&BriefingSection) -> Vec<String>,
) -> Vec<String> {
    let mut lines = Vec::new();
    for (index, section) in briefing.sections.iter().enumerate() {
        if index > 0 {
            lines.push(String::new());
        }
        if let Some(introduction) = &section.introduction {
            lines.push(wrap(introduction));
        }
        lines.extend(render_steps(section));
    }
    lines
}

fn wrap(text: &str) -> String {
    text_wrap::wrap_indented_for_stdout(text, 2)
}
