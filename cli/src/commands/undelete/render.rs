//! Renders the reports of `undelete` as text.

use std::collections::BTreeMap;

use etcdr_schemas::escape::shortened;
use etcdr_schemas::message::quote;
use etcdr_schemas::report::UndeleteReport;
use etcdr_schemas::report::undelete::{
    ClusterRelation, ObjectVerdict, ReasonCode, UndeleteTarget, UndeleteVerdict, WriteResult,
};

use super::OTHER_CLUSTER_FLAG;
use super::layout::Layout;
use super::source::MAX_LISTED_INCIDENTS;

/// The maximum total size of the undo commands to print. Longer ones appear only in the receipt.
const MAX_PRINTED_UNDO_COMMAND_BYTES: usize = 1200;
/// The maximum number of names in a list that needs no action. JSON output has all of them.
const MAX_NAMES_IN_ABBREVIATED_LIST: usize = 10;

/// Renders a preview or the result of a restore.
///
/// A user on another host (`is_remote`) cannot open the receipt, and therefore gets all undo
/// commands. For that user, the last line is the result, which shows that the output is complete.
pub(super) fn restore_report(report: &UndeleteReport, layout: Layout, is_remote: bool) -> String {
    let mut lines = vec![format!("Source: {}", report.from)];
    lines.extend(report.target.iter().map(|target| layout.paragraph(&describe_target(target))));
    lines.extend(render_object_statuses(&report.objects, layout));
    lines.extend(render_replaced_fields(&report.objects, layout));
    lines.extend(not_found_lines(report, layout));

    let undo_bytes: usize = report.undo_commands.iter().map(String::len).sum();
    if undo_bytes > MAX_PRINTED_UNDO_COMMAND_BYTES && report.receipt.is_some() && !is_remote {
        lines.push("To undo, run the commands in the receipt's `undo_commands` field.".to_owned());
    } else {
        lines.extend(render_commands("To undo:", &report.undo_commands));
    }
    lines.extend(report.undo_limits.iter().map(|limit| layout.paragraph(limit)));

    if report.incidents.len() > 1 {
        lines.push("Earlier deletions have left objects missing too:".to_owned());
        for incident in report.incidents.iter().skip(1).take(MAX_LISTED_INCIDENTS) {
            lines.push(layout.paragraph(&incident.description));
            lines.push(format!("  {}", incident.command));
        }
    }

    let result = render_result(report, "restored");
    if is_remote {
        lines.extend(render_next_step(report));
        lines.push(result);
    } else {
        lines.push(layout.paragraph(&result));
        lines.extend(render_next_step(report));
    }
    lines.join("\n")
}

/// Renders the report of `--undo`.
pub(super) fn undo_report(report: &UndeleteReport, layout: Layout) -> String {
    let endpoints = report.target.iter().map(|target| format!("Target: {}", target.endpoint));
    let mut lines: Vec<_> =
        endpoints.chain(render_object_statuses(&report.objects, layout)).collect();
    lines.extend(render_commands("To delete the created objects too:", &report.undo_commands));
    if report.objects.iter().any(ObjectVerdict::has_warnings) {
        lines.extend(report.undo_limits.iter().map(|limit| layout.paragraph(limit)));
    }
    lines.push(render_result(report, "reverted"));
    lines.extend(render_next_step(report));
    lines.join("\n")
}

/// Renders the report of an export to a file.
pub(super) fn file_export_report(report: &UndeleteReport, layout: Layout) -> String {
    let rows = report.lost.iter().map(|group| {
        let names = group.names.iter().map(|name| shortened(name).into_owned()).collect();
        let namespace = shortened(group.namespace.as_deref().unwrap_or_default()).into_owned();
        ([namespace, shortened(&group.kind).into_owned()], abbreviate_names(names))
    });
    let mut lines = vec![layout.table(["NAMESPACE", "KIND"], rows)];
    lines.extend(not_found_lines(report, layout));

    let file = report.file.as_deref().unwrap_or_default();
    lines.push(layout.paragraph(&format!(
        "Result: {} written to {file}. Continue with `etcdr undelete --from {}` where etcd is \
         reachable.",
        format_object_count(report.lost.iter().map(|group| group.names.len()).sum()),
        quote(file)
    )));
    lines.join("\n")
}

/// Renders a one-line report of an export to a pipe. The receiving command prints the details.
pub(super) fn piped_export_report(report: &UndeleteReport) -> String {
    let count = format_object_count(report.lost.iter().map(|group| group.names.len()).sum());
    let pinned = report
        .pinned_command
        .iter()
        .map(|command| format!("; to send the same objects again, run: {command}"));
    format!("sent {count} from {}{}", report.from, pinned.collect::<String>())
}

/// Formats a number of objects, such as "1 object" or "3 objects".
pub(super) fn format_object_count(count: usize) -> String {
    format!("{count} object{}", if count == 1 { "" } else { "s" })
}

fn describe_target(target: &UndeleteTarget) -> String {
    let UndeleteTarget { endpoint, cluster_id, relation, unrelated } = target;
    let relation = match relation {
        ClusterRelation::Source => "the source of the backup",
        ClusterRelation::SameData => "the source of the backup, or a restore of it",
        ClusterRelation::Other if *unrelated => "NOT the source of the backup",
        ClusterRelation::Other => "possibly NOT the source of the backup",
        _ => "cannot determine whether it is the source of the backup",
    };
    format!("Target: {endpoint}, etcd cluster {cluster_id} ({relation})")
}

fn not_found_lines(report: &UndeleteReport, layout: Layout) -> impl Iterator<Item = String> {
    let line = move |name| layout.paragraph(&format!("not found in {}: {name}", report.from));
    report.not_found.iter().map(line)
}

/// Renders `commands` below `heading`, or nothing if there are no commands.
fn render_commands(heading: &str, commands: &[String]) -> Vec<String> {
    let heading = (!commands.is_empty()).then(|| heading.to_owned());
    heading.into_iter().chain(commands.iter().map(|command| format!("  {command}"))).collect()
}

/// Renders a table of the objects, followed by each distinct reason.
fn render_object_statuses(objects: &[ObjectVerdict], layout: Layout) -> Vec<String> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    let mut reasons = BTreeMap::<_, Vec<_>>::new();
    for object in objects {
        let name = shortened(&object.name);
        let namespace = shortened(object.namespace.as_deref().unwrap_or_default());
        let kind = shortened(&object.kind);

        for reason in object.reasons.iter().filter(|reason| layout.is_wide() || !reason.routine) {
            let (rank, label) = match object.verdict {
                UndeleteVerdict::Blocked => (3, "blocked"),
                _ if reason.warning => (2, "warning"),
                UndeleteVerdict::Skipped => (0, "skipped"),
                _ => (1, "note"),
            };
            let scope = if namespace.is_empty() { "" } else { " -n " };
            let full_name = format!("{kind}/{name}{scope}{namespace}");
            reasons.entry((rank, label, &reason.text)).or_default().push(full_name);
        }
        // The `Result:` line and the reasons count the objects that Kubernetes manages.
        let is_managed = object.reasons.iter().any(|it| it.code == ReasonCode::ControllerManaged);
        if object.verdict == UndeleteVerdict::Skipped && is_managed && !layout.is_wide() {
            continue;
        }
        let group = (object.verdict, status_label(object), namespace, kind);
        groups.entry(group).or_default().push(name.into_owned());
    }

    let rows = groups.into_iter().map(|((verdict, status, namespace, kind), names)| {
        let is_unimportant = verdict == UndeleteVerdict::Present || kind == "events";
        let names = if is_unimportant { abbreviate_names(names) } else { names };
        ([status.to_owned(), namespace.into_owned(), kind.into_owned()], names)
    });
    let table = layout.table(["STATUS", "NAMESPACE", "KIND"], rows);
    let mut lines = vec![String::new(), table, String::new()];

    lines.extend(reasons.into_iter().map(|((_, label, text), names)| {
        let is_summary = matches!(label, "skipped" | "note") && names.len() > 3;
        let subjects = if is_summary { vec![format_object_count(names.len())] } else { names };
        layout.remark(label, &subjects, text)
    }));
    lines
}

/// Renders the fields that each replacement changes, and counts those that change only a status.
fn render_replaced_fields(objects: &[ObjectVerdict], layout: Layout) -> Vec<String> {
    let mut lines = Vec::new();
    let mut status_only = 0;
    for object in objects {
        match &object.fields {
            None => {}
            Some(paths) if paths.is_empty() => status_only += 1,
            Some(paths) => {
                let mut name = format!("{}/{}", shortened(&object.kind), shortened(&object.name));
                if let Some(namespace) = &object.namespace {
                    name += &format!(" -n {}", shortened(namespace));
                }
                let paths = abbreviate_names(paths.clone()).join(", ");
                lines.push(layout.remark("differs", &[name], &paths));
            }
        }
    }
    if status_only > 0 {
        let subject = [format_object_count(status_only)];
        lines.push(layout.remark("differs", &subject, "only in status or bookkeeping"));
    }
    lines
}

/// Returns the text of an object's STATUS column: its result, or else the planned action.
const fn status_label(object: &ObjectVerdict) -> &'static str {
    match (object.result, object.verdict) {
        (Some(WriteResult::DeletedAgain), _) => "deleted again",
        (Some(WriteResult::Conflict), _) => "conflict",
        (Some(WriteResult::NotWritten), _) => "not written",
        (Some(_), UndeleteVerdict::Create) => "created",
        (Some(_), UndeleteVerdict::Replace) => "replaced",
        (Some(_), _) => "deleted",
        (None, UndeleteVerdict::Create) => "create",
        (None, UndeleteVerdict::Replace) => "replace",
        (None, UndeleteVerdict::Delete) => "delete",
        (None, UndeleteVerdict::Present) => "present",
        (None, UndeleteVerdict::Skipped) => "skipped",
        (None, _) => "blocked",
    }
}

/// Keeps the first few names, and counts the rest.
fn abbreviate_names(mut names: Vec<String>) -> Vec<String> {
    let omitted = names.len().saturating_sub(MAX_NAMES_IN_ABBREVIATED_LIST);
    names.truncate(MAX_NAMES_IN_ABBREVIATED_LIST);
    names.extend((omitted > 0).then(|| format!("and {omitted} more")));
    names
}

/// Renders the `Result:` line, which counts the objects by status.
fn render_result(report: &UndeleteReport, past_tense_verb: &str) -> String {
    let writes = report.objects.iter().filter(|object| object.verdict.is_write()).count();
    let mut parts = vec![match report.back {
        Some(count) => format!("{count} of {} {past_tense_verb}", format_object_count(writes)),
        None => format!("{} would be {past_tense_verb}", format_object_count(writes)),
    }];

    let other_labels =
        ["deleted again", "conflict", "not written", "blocked", "present", "skipped"];
    for label in other_labels {
        let count = report.objects.iter().filter(|object| status_label(object) == label).count();
        parts.extend((count > 0).then(|| format!("{count} {label}")));
    }
    let missing = report.not_found.len();
    parts.extend((missing > 0).then(|| format!("{missing} not found")));
    format!("Result: {}.", parts.join(", "))
}

/// Renders the path of the receipt or, for a preview with writes, the way to apply them.
fn render_next_step(report: &UndeleteReport) -> Option<String> {
    if report.back.is_some() || !report.objects.iter().any(|object| object.verdict.is_write()) {
        return report.receipt.as_ref().map(|path| format!("Receipt: {path}"));
    }
    let is_unrelated = report.target.as_ref().is_some_and(|target| target.unrelated);
    Some(match &report.pinned_command {
        Some(command) if is_unrelated => {
            format!("Nothing was changed. To write into this other cluster, run:\n  {command}")
        }
        Some(command) => format!("Nothing was changed. Run:\n  {command}"),
        None if is_unrelated => {
            format!("Nothing was changed. Add --yes {OTHER_CLUSTER_FLAG} to proceed.")
        }
        None => "Nothing was changed. Add --yes to proceed.".to_owned(),
    })
}
