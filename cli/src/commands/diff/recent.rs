//! Renders the list of recent changes as text.

use chrono::{DateTime, Utc};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{BusyWriter, ChangeKind, RecentChangesReport};
use etcdr_schemas::units::format_bytes;

use super::render::{field_lines, name, time_text};

pub(super) fn report(report: &RecentChangesReport, now: DateTime<Utc>) -> String {
    let mut lines = Vec::new();
    for change in &report.changes {
        let mut words = vec![time_text(change.at, now)];
        words.extend(change.namespace.clone());
        words.push(change.writer.clone().unwrap_or_else(|| "writer unknown".to_owned()));
        words.push(change.summary.clone());
        lines.push(words.join("  "));

        for object in &change.objects {
            let effect = match object.change {
                ChangeKind::Changed => "",
                ChangeKind::Created => "  created",
                ChangeKind::Deleted => "  deleted",
            };
            lines.push(format!("  {}{effect}", name(object, change.namespace.is_none())));
            let fields = field_lines(&object.fields, object.more_fields);
            lines.extend(fields.iter().map(|line| format!("  {line}")));
        }
        lines.push(format!("  {}", change.command));
    }
    if report.changes.is_empty() {
        lines.push("No changes by people or their tools.".to_owned());
    }
    if report.omitted > 0 {
        lines.push(format!("Not shown: {}.", counted(report.omitted, "earlier change")));
    }

    if !report.writers.is_empty() {
        lines.push("Busiest other writers:".to_owned());
    }
    for writer in &report.writers {
        lines.push(format!("  {}", describe_writer(writer)));
        lines.extend(writer.command.iter().map(|command| format!("    {command}")));
    }

    let (since, until) = (time_text(report.since, now), time_text(report.until, now));
    lines.push(format!("Searched from {since} to {until}, where the backups end."));
    lines.extend(report.earlier_command.iter().map(|it| format!("For earlier changes: {it}")));
    lines.join("\n")
}

fn describe_writer(writer: &BusyWriter) -> String {
    let BusyWriter { manager, kind, writes, added, .. } = writer;
    let size = format_bytes(writer.bytes);
    if writer.command.is_some() {
        format!("{manager} keeps growing etcd: {added} more {kind}, {size}")
    } else {
        format!("{manager}: {} to {kind}, {size}", counted(writes, "write"))
    }
}
