//! Renders the report of `etcdr diff` as text.

use chrono::{DateTime, Utc};
use etcdr_restore_engine::kubernetes::ObjectKey;
use etcdr_schemas::report::{
    ChangeKind, DiffReport, FieldDifference, ObjectDifference, OmittedDifferences, RevertState,
};
use serde_json::Value;

/// The length at which a value is cut.
const MAX_VALUE_CHARS: usize = 100;
/// The number of equal characters that are shown around the differing part of long values.
const CONTEXT_CHARS: usize = 20;

pub(super) fn report(report: &DiffReport, now: DateTime<Utc>) -> String {
    // One namespace is named only in the command.
    let mut namespaces = report.objects.iter().filter_map(|object| object.namespace.as_ref());
    let first_namespace = namespaces.next();
    let shows_namespace = namespaces.any(|namespace| Some(namespace) != first_namespace)
        || report.revert_commands.is_empty();

    let mut lines = Vec::new();
    for object in &report.objects {
        lines.push(format!("{} {}", name(object, shows_namespace), summary(object, now)));
        lines.extend(object.fields.iter().map(|field| format!("  {}", field_line(field))));
        if object.more_fields > 0 {
            lines.push(format!("  … and {} more fields", object.more_fields));
        }
    }
    if report.objects.is_empty() {
        lines.push("No differences.".to_owned());
    }

    let OmittedDifferences { routine, status_only, over_limit } = report.omitted;
    match routine + status_only {
        0 => {}
        1 => lines.push("Not shown: 1 routine object or status update (--all-kinds).".to_owned()),
        count => lines
            .push(format!("Not shown: {count} routine objects and status updates (--all-kinds).")),
    }
    if over_limit > 0 {
        lines.push(format!(
            "Not shown and not reverted: {over_limit} more objects. Select fewer with -n or a kind."
        ));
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

    let reverted = report.objects.iter().filter(|object| object.revert == RevertState::Included);
    let intro = match reverted.count() {
        0 => return lines.join("\n"),
        1 => "To revert 1 object, run this for a preview, and add --yes to write:".to_owned(),
        count => {
            format!("To revert {count} objects, run this for a preview, and add --yes to write:")
        }
    };
    lines.push(intro);
    lines.extend(report.revert_commands.iter().map(|command| format!("  {command}")));
    lines.join("\n")
}

fn name(object: &ObjectDifference, shows_namespace: bool) -> String {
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
        let is_today = last.at.date_naive() == now.date_naive();
        let time = last.at.format(if is_today { "%H:%M:%S UTC" } else { "%Y-%m-%d %H:%M:%S UTC" });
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
    }
    text
}

fn field_line(FieldDifference { path, change, before, after }: &FieldDifference) -> String {
    let text = match (change, before, after) {
        (_, Some(before), Some(after)) => {
            let [before, after] = differing_parts(before, after);
            format!("{before} -> {after}")
        }
        (_, None, Some(value)) => format!("added {}", cut(&value_text(value))),
        (_, Some(value), None) => format!("removed {}", cut(&value_text(value))),
        (ChangeKind::Created, ..) => "added".to_owned(),
        (ChangeKind::Changed, ..) => "changed".to_owned(),
        (ChangeKind::Deleted, ..) => "removed".to_owned(),
    };
    format!("{path}: {text}")
}

/// Returns a value as JSON, but a word that looks like no other value without quotes.
fn value_text(value: &Value) -> Vec<char> {
    let text = match value {
        Value::String(text) if text.is_empty() || text.contains(' ') => format!("\"{text}\""),
        Value::String(text) if serde_json::from_str::<Value>(text).is_ok() => format!("\"{text}\""),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    text.chars().collect()
}

/// Returns both values, without most of their common start and end if one is long.
fn differing_parts(before: &Value, after: &Value) -> [String; 2] {
    let (before, after) = (value_text(before), value_text(after));
    if before.len().max(after.len()) <= MAX_VALUE_CHARS {
        return [cut(&before), cut(&after)];
    }

    let start = before.iter().zip(&after).take_while(|(old, new)| old == new).count();
    let ends = before[start..].iter().rev().zip(after[start..].iter().rev());
    let end = ends.take_while(|(old, new)| old == new).count();
    let [start, end] = [start, end].map(|count| count.saturating_sub(CONTEXT_CHARS));
    [before, after].map(|text| {
        let part = cut(&text[start..text.len() - end]);
        let prefix = if start > 0 { "…" } else { "" };
        let suffix = if end > 0 && !part.ends_with('…') { "…" } else { "" };
        format!("{prefix}{part}{suffix}")
    })
}

fn cut(text: &[char]) -> String {
    let mut shown: String = text.iter().take(MAX_VALUE_CHARS).collect();
    if text.len() > MAX_VALUE_CHARS {
        shown.push('…');
    }
    shown
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_field_shows_the_part_that_differs() {
        let long = |middle: &str| json!(format!("{0}{middle}{0}", "ü".repeat(200)));
        let context = "ü".repeat(CONTEXT_CHARS);
        let cases = [
            (json!(3), json!("3"), "3 -> \"3\"".to_owned()),
            (json!("shop:1.4"), json!(""), "shop:1.4 -> \"\"".to_owned()),
            (long("a"), long(""), format!("…{context}a{context}… -> …{context}{context}…")),
        ];
        for (before, after, expected) in cases {
            let (before, after) = (Some(before), Some(after));
            let field =
                FieldDifference { path: "p".into(), change: ChangeKind::Changed, before, after };
            assert_eq!(field_line(&field), format!("p: {expected}"));
        }
    }
}
