//! Renders the report of `etcdr diff` as text.

use chrono::{DateTime, Utc};
use etcdr_restore_engine::kubernetes::ObjectKey;
use etcdr_schemas::NoticeKind;
use etcdr_schemas::report::{
    ChangeKind, DiffReport, FieldDifference, ObjectDifference, OmittedDifferences, RevertState,
};
use serde_json::Value;

/// The length at which a value is cut.
const MAX_VALUE_CHARS: usize = 100;

pub(super) fn report(report: &DiffReport, now: DateTime<Utc>) -> String {
    // One namespace is named only in the command.
    let mut namespaces = report.objects.iter().filter_map(|object| object.namespace.as_ref());
    let first_namespace = namespaces.next();
    let shows_namespace = namespaces.any(|namespace| Some(namespace) != first_namespace)
        || !report.revert_commands.iter().any(|command| command.contains(" -n "));

    let mut lines = Vec::new();
    for object in &report.objects {
        lines.push(format!("{} {}", name(object, shows_namespace), summary(object, now)));
        lines.extend(field_lines(&object.fields, object.more_fields));
    }

    let until = report.until.map(|until| time_text(until, now));
    let has_no_match = report.notices.iter().any(|notice| notice.is(NoticeKind::DiffNoMatch));
    match until {
        _ if has_no_match => lines.push("Nothing matches the selection.".to_owned()),
        Some(until) if report.objects.is_empty() => {
            lines.push(format!("No differences up to {until}."));
        }
        Some(until) => lines.push(format!("Compared up to {until}.")),
        None if report.objects.is_empty() => {
            lines.push(format!("No differences up to {}.", report.to));
        }
        None => {}
    }

    let OmittedDifferences { routine, status_only, over_limit } = report.omitted;
    match routine + status_only {
        0 => {}
        1 => lines.push("Not shown: 1 routine object or status update (--all-kinds).".to_owned()),
        count => lines
            .push(format!("Not shown: {count} routine objects and status updates (--all-kinds).")),
    }
    if over_limit > 0 {
        lines
            .push(format!("Not shown: {over_limit} more objects. Select fewer with -n or a kind."));
    }

    let reasons = [
        (RevertState::ChangedAgain, "they have changed again"),
        (RevertState::Unprintable, "a command cannot name them"),
    ];
    for (state, reason) in reasons {
        let objects = report.objects.iter().filter(|object| object.revert == state);
        let names: Vec<_> = objects.map(|object| name(object, shows_namespace)).collect();
        if !names.is_empty() {
            lines.push(format!("Left out of the revert because {reason}: {}", names.join(", ")));
        }
    }

    if !report.revert_commands.is_empty() {
        lines.push("To preview taking this back, run:".to_owned());
    }
    lines.extend(report.revert_commands.iter().map(|command| format!("  {command}")));
    lines.join("\n")
}

pub(super) fn name(object: &ObjectDifference, shows_namespace: bool) -> String {
    let Some(key) = ObjectKey::parse(object.key.as_bytes()) else { return object.key.clone() };
    match key.namespace {
        Some(namespace) if shows_namespace => format!("{} -n {namespace}", key.to_argument()),
        _ => key.to_argument(),
    }
}

/// Returns what happened to an object, when and by whom.
fn summary(object: &ObjectDifference, now: DateTime<Utc>) -> String {
    let mut text = match object.change {
        ChangeKind::Created => "created",
        ChangeKind::Changed => "changed",
        ChangeKind::Deleted => "deleted",
    }
    .to_owned();

    // The edits of an object that was then deleted do not show who deleted it.
    let writes = match (object.change, &object.writes[..]) {
        (ChangeKind::Deleted, [.., last]) => std::slice::from_ref(last),
        (_, writes) => writes,
    };
    if let Some(last) = writes.last() {
        let time = time_text(last.at, now);
        text += if writes.len() > 1 { ", last written at " } else { " at " };
        text += &format!("{time}{}", if last.late { " or earlier" } else { "" });
    }
    if writes.iter().any(|write| write.manager.is_some()) {
        let managers = writes.iter().map(|write| write.manager.as_deref().unwrap_or("unknown"));
        let mut managers: Vec<_> = managers.collect();
        managers.dedup();
        text += &format!(" by {}", managers.join(", then "));
    }

    if object.encrypted && object.change == ChangeKind::Changed {
        text += " (cannot decrypt it, so perhaps only its encryption differs)";
    } else if object.undecoded && object.change == ChangeKind::Changed && object.fields.is_empty() {
        text += " (cannot decode it, so its fields were not checked)";
    } else if object.fields_omitted {
        text += " (too much has changed to compare its fields: select fewer objects)";
    }
    text
}

pub(super) fn time_text(time: DateTime<Utc>, now: DateTime<Utc>) -> String {
    let is_today = time.date_naive() == now.date_naive();
    time.format(if is_today { "%H:%M:%S UTC" } else { "%Y-%m-%d %H:%M:%S UTC" }).to_string()
}

/// Returns the indented lines for the fields of an object.
pub(in crate::commands) fn field_lines(fields: &[FieldDifference], more: u64) -> Vec<String> {
    let mut lines = Vec::new();
    for field in fields {
        // kubectl's copy of the manifest only repeats the other fields.
        if fields.len() > 1 && field.path.contains(etcdr_revert::LAST_APPLIED) {
            continue;
        }
        if field.lines.is_empty() {
            lines.push(format!("  {}: {}", field.path, short_difference(field)));
        } else {
            lines.push(format!("  {}:", field.path));
            lines.extend(field.lines.iter().map(|line| format!("    {line}")));
        }
    }
    if more > 0 {
        lines.push(format!("  … and {more} more fields"));
    }
    lines
}

fn short_difference(FieldDifference { change, before, after, .. }: &FieldDifference) -> String {
    match (change, before, after) {
        (_, Some(before), Some(after)) => {
            format!("{} -> {}", value_text(before), value_text(after))
        }
        (_, None, Some(value)) => format!("added {}", value_text(value)),
        (_, Some(value), None) => format!("removed {}", value_text(value)),
        (ChangeKind::Created, ..) => "added".to_owned(),
        (ChangeKind::Changed, ..) => "changed".to_owned(),
        (ChangeKind::Deleted, ..) => "removed".to_owned(),
    }
}

/// Returns the start of a value as JSON, but a word that looks like no other value without quotes.
fn value_text(value: &Value) -> String {
    let mut text = match value {
        Value::String(text) if text.is_empty() || text.contains(' ') => format!("\"{text}\""),
        Value::String(text) if serde_json::from_str::<Value>(text).is_ok() => format!("\"{text}\""),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    if let Some((end, _)) = text.char_indices().nth(MAX_VALUE_CHARS) {
        text.replace_range(end.., "…");
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn last_applied_manifest_is_shown_only_if_nothing_else_differs() {
        let field = |path: &str| FieldDifference {
            path: path.into(),
            change: ChangeKind::Changed,
            before: None,
            after: None,
            lines: vec![],
        };
        let applied = format!("metadata.annotations[{}]", etcdr_revert::LAST_APPLIED);
        assert_eq!(field_lines(&[field(&applied), field("spec")], 0), ["  spec: changed"]);
        assert_eq!(field_lines(&[field(&applied)], 0), [format!("  {applied}: changed")]);
    }

    #[test]
    fn text_is_quoted_if_it_looks_like_another_value() {
        let cases = [
            (json!(3), json!("3"), "3 -> \"3\""),
            (json!("shop:1.4"), json!(""), "shop:1.4 -> \"\""),
        ];
        for (before, after, expected) in cases {
            let (before, after, change) = (Some(before), Some(after), ChangeKind::Changed);
            let field = FieldDifference { path: "p".into(), change, before, after, lines: vec![] };
            assert_eq!(short_difference(&field), expected);
        }
    }
}
