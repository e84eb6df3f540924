//! Renders the report of `etcdr revert` as text.

use etcdr_restore_engine::kubernetes::ObjectKey;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{RevertAction, RevertOutcome, RevertReport, RevertedObject};

use crate::commands::diff::render::field_lines;

const MAX_NAMED_WRITERS: usize = 4;

pub(super) fn report(report: &RevertReport) -> String {
    let mut lines = Vec::new();
    if let (Some(context), Some(server)) = (&report.context, &report.server) {
        lines.push(format!("Context {context}, {server}"));
    }
    for object in &report.objects {
        let reason = object.reason.as_ref().map(|text| format!(": {text}")).unwrap_or_default();
        lines.push(format!("{} {}{reason}", name(object), verdict(object)));
        lines.extend(field_lines(&object.fields, object.more_fields));
        for path in &object.conflicts {
            lines.push(format!("  {path}: conflict, because it has changed again"));
        }
    }

    let mut writers = Vec::new();
    for writer in report.left_out.iter().take(MAX_NAMED_WRITERS) {
        writers.push(format!("{} ({})", writer.manager, counted(writer.objects, "object")));
    }
    if report.left_out.len() > MAX_NAMED_WRITERS {
        writers.push(counted(report.left_out.len() - MAX_NAMED_WRITERS, "other"));
    }
    if !writers.is_empty() {
        lines.push(format!("Left out: the changes of {}.", writers.join(", ")));
        lines.push("To select other writers, pass --by MANAGER.".to_owned());
    }

    lines.push(result(report));
    for step in &report.next {
        lines.push(format!("{}:", step.why));
        lines.push(format!("  {}", step.command));
    }
    lines.join("\n")
}

fn name(object: &RevertedObject) -> String {
    let (resource, group) = match object.kind.split_once('.') {
        Some((resource, group)) => (resource, Some(group)),
        None => (object.kind.as_str(), None),
    };
    let name = ObjectKey { group, resource, namespace: None, name: &object.name }.to_argument();
    match &object.namespace {
        Some(namespace) => format!("{name} -n {namespace}"),
        None => name,
    }
}

fn verdict(object: &RevertedObject) -> String {
    let done = match object.action {
        RevertAction::Delete => "deleted",
        RevertAction::Create => "created",
        RevertAction::Edit => "edited",
    };
    match object.outcome {
        RevertOutcome::Planned => format!("would be {done}"),
        RevertOutcome::Written => done.to_owned(),
        RevertOutcome::Unchanged => "is already reverted".to_owned(),
        RevertOutcome::Conflict => "is a conflict".to_owned(),
        RevertOutcome::Refused => format!("cannot be {done}"),
        RevertOutcome::Unnamed | RevertOutcome::Skipped => format!("is not {done}"),
        RevertOutcome::Failed => "FAILED".to_owned(),
        RevertOutcome::Undone => format!("was {done}, but is NOT reverted"),
    }
}

fn result(report: &RevertReport) -> String {
    let count = |outcome| {
        let objects = report.objects.iter().filter(|object| object.outcome == outcome);
        objects.filter(|object| object.conflicts.is_empty()).count()
    };
    let all = counted(report.objects.len(), "object");
    if report.objects.is_empty() {
        "There is nothing for etcdr to revert.".to_owned()
    } else if report.dry_run {
        let clean = count(RevertOutcome::Planned) + count(RevertOutcome::Unchanged);
        format!("Nothing was written. {clean} of {all} can be fully reverted.")
    } else {
        let clean = count(RevertOutcome::Written) + count(RevertOutcome::Unchanged);
        format!("Result: {clean} of {all} fully reverted.")
    }
}
