//! Renders a short status report that fits a terminal of 80 columns and 24 lines. The verdict and
//! the next step come last, directly above the prompt.

use etcdr_agent::format::relative;
use etcdr_schemas::report::{
    Health, HealthLevel, HealthState, MemberStatus, StatusReport, StatusWarning,
};

use super::{
    VALUE_START_COLUMN, describe_latest_snapshot, render_change_archive_state, render_notes,
    render_potential_data_loss, render_quota_usage, render_upkeep, without_agent,
};
use crate::text_wrap;

/// The height of a standard terminal, minus the prompt lines before and after the output.
const MAX_BRIEF_STATUS_LINES: usize = 22;

/// Renders the essentials of the report for a terminal that is `columns` wide.
pub(super) fn render(report: &StatusReport, health: &Health, columns: usize) -> String {
    let mut lines = summary_lines(report, health);
    let verdict = overall_health_lines(health, report);
    let warnings = warnings_not_in_health_summary(report, health);

    let height = |lines: &[String]| lines.iter().map(|line| line.lines().count()).sum::<usize>();
    // Reserve one empty line before the warnings, and one before the verdict.
    let free_lines = MAX_BRIEF_STATUS_LINES.saturating_sub(height(&lines) + height(&verdict) + 2);

    // The upkeep and its notes get only the lines that the warnings leave.
    let spare_lines = free_lines.saturating_sub(warnings.len());
    let upkeep = render_upkeep(report);
    let mut notes = render_notes(report);
    while height(&upkeep) + height(&notes) > spare_lines && notes.pop().is_some() {}
    if height(&upkeep) <= spare_lines {
        lines.extend(upkeep);
    }
    if !warnings.is_empty() || !notes.is_empty() {
        lines.push(String::new());
    }
    lines.extend(notes);

    // If the warnings do not all fit, omit the least severe ones.
    let omitted = match warnings.len().saturating_sub(free_lines) {
        0 => 0,
        excess => (excess + 1).min(warnings.len()),
    };
    if omitted > 0 {
        lines.push(format!("{omitted} more; run `etcdr status --wide` to see all"));
    }
    for warning in warnings.iter().skip(omitted) {
        lines.push(truncate_line(&warning_line(warning), columns));
    }

    lines.push(String::new());
    lines.extend(verdict);
    lines.join("\n")
}

fn summary_lines(report: &StatusReport, health: &Health) -> Vec<String> {
    let mut lines = vec![render_potential_data_loss(health)];
    lines.push(format!("cluster              {} (agent {})", report.cluster, report.agent));
    lines.push(format!("latest snapshot      {}", describe_latest_snapshot(report)));
    lines.extend(
        report.stream.as_ref().map(|stream| render_change_archive_state(stream, report.at)),
    );
    // If the agent is not ready, one of the warnings gives the reason.
    lines.push(format!("ready to save        {}", if report.ready { "yes" } else { "NO" }));

    let members = report.members.iter().map(describe_member).collect::<Vec<_>>().join(", ");
    if !members.is_empty() {
        lines.push(text_wrap::wrap_indented_for_stdout(
            &format!("members              {members}"),
            VALUE_START_COLUMN,
        ));
    }

    lines.extend(render_quota_usage(report).filter(|_| report.refuses_writes()));
    let next = report.schedules.iter().filter_map(|schedule| schedule.next).min();
    lines.extend(next.map(|next| format!("next snapshot        {}", relative(next, report.at))));
    lines
}

/// Returns a member's name, followed by its state if it is unhealthy or the leader.
fn describe_member(member: &MemberStatus) -> String {
    let name = if member.name.is_empty() { member.id.to_string() } else { member.name.clone() };
    if !member.answered {
        format!("{name} (UNREACHABLE)")
    } else if member.dissents {
        format!("{name} (HASH MISMATCH)")
    } else if member.leader {
        format!("{name} (leader)")
    } else {
        name
    }
}

/// Returns the warnings other than the one in the verdict, the least severe first.
pub(super) fn warnings_not_in_health_summary<'a>(
    report: &'a StatusReport,
    health: &Health,
) -> Vec<&'a StatusWarning> {
    report.warnings_besides(health).into_iter().rev().collect()
}

/// Formats a warning with its severity label.
pub(super) fn warning_line(warning: &StatusWarning) -> String {
    format!("{}: {}", if warning.urgent { "URGENT" } else { "warning" }, warning.text)
}

/// Renders the overall health and the first step to take.
pub(super) fn overall_health_lines(health: &Health, report: &StatusReport) -> Vec<String> {
    let Health { title, text, next, command, level, .. } = health;
    let label = match level {
        HealthLevel::Good => return vec![format!("{title}: no action needed.")],
        HealthLevel::Warning => "warning",
        HealthLevel::Urgent | HealthLevel::Lost => "URGENT",
    };

    let mut lines = vec![text_wrap::wrap_labeled_line(&format!("{label}: {text}"))];
    if !next.is_empty() {
        lines.push(text_wrap::wrap_labeled_line(&format!("  next: {next}")));
    }
    if *level == HealthLevel::Lost || health.state == HealthState::WentBack {
        let hint =
            without_agent::decryption_key_hint(report.recipients.as_deref().unwrap_or_default());
        lines.extend(hint.map(|hint| text_wrap::wrap_labeled_line(&format!("  key: {hint}"))));
    }
    lines.push(match command {
        Some(command) => format!("{title}. Start with: {command}"),
        None => format!("{title}."),
    });
    lines
}

/// Shortens `line` to `columns` characters, ending with an ellipsis if it was cut.
fn truncate_line(line: &str, columns: usize) -> String {
    if line.chars().count() > columns {
        line.chars().take(columns.saturating_sub(1)).chain(['…']).collect()
    } else {
        line.to_owned()
    }
}
