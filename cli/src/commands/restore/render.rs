//! Renders restore plans and receipts as text.

use std::path::Path;

use chrono::{DateTime, Utc};
use etcdr_agent::format::span;
use etcdr_restore_engine::restore::{receipt_path_in_volume, receipt_paths};
use etcdr_schemas::NoticeKind;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    CheckStep, MemberCommand, Placeholder, PlannedMember, RestorePlan, RestoreReceipt,
};
use etcdr_schemas::units::format_bytes;

use crate::commands::comparison;
use crate::{context, details, table, text_wrap};

/// Renders the plan that `--dry-run` prints. `replaces` is `true` with `--replace`.
pub(super) fn render_restore_plan(plan: &RestorePlan, replaces: bool) -> String {
    let mut lines = vec![render_source_line("restore", plan, context::now())];
    lines.extend(render_cluster_details(plan));
    lines.push(format!("disk space    {} per member", format_bytes(plan.bytes_per_member)));
    if plan.rebuild.is_some() {
        lines
            .push("              plus a second copy of the database during the rebuild".to_owned());
    }
    if replaces {
        lines.push(format_labeled_line("existing data", "would be moved aside (--replace)"));
    }

    if details::are_enabled() {
        lines.push("steps".to_owned());
        for (index, step) in plan.steps.iter().enumerate() {
            lines.push(text_wrap::wrap_indented_for_stdout(&format!("  {}. {step}", index + 1), 5));
        }
    }

    lines.extend(render_member_commands(&plan.member_commands));
    let is_full_output = table::max_width().is_none();
    lines.extend(if is_full_output {
        render_checklist(&plan.checklist)
    } else {
        render_checklist_summary(&plan.checklist, "--wide shows it")
    });
    lines.extend(plan.comparison.iter().flat_map(comparison::render_comparison));

    let hint = if details::are_enabled() { "" } else { " Add --wide to see every step." };
    lines.push(format!("Dry run: nothing was changed.{hint}"));
    lines.join("\n")
}

/// Renders the result of a completed restore, with the outcome first and the next step last.
///
/// On a terminal, only the information needed for the next step is shown. The receipt file has
/// everything.
pub(super) fn render_receipt(receipt: &RestoreReceipt) -> String {
    let plan = &receipt.plan;
    let is_full_output = table::max_width().is_none() || !is_receipt_saved(plan);
    let mut lines = vec![render_source_line("restored", plan, receipt.finished_at)];
    lines.extend(if is_full_output {
        render_cluster_details(plan)
    } else {
        render_cluster_summary(plan)
    });
    let hash = receipt.hash_kv;
    lines.push(format!("HashKV        {} at revision {}", hash.hash, hash.revision));
    if details::are_enabled() {
        lines.push(format!("live keys     {}", receipt.live_keys));
        lines.extend(receipt.changes.iter().map(|change| format_labeled_line("changed", change)));
    }
    for moved in &receipt.moved_aside {
        lines.push(format_labeled_line(
            "moved aside",
            &format!("{} is now {}", moved.from, moved.to),
        ));
    }

    if let Some(undo) = &receipt.undo_command {
        lines.extend([undo_command_heading(receipt).to_owned(), format!("  {undo}")]);
    }
    lines.push(String::new());
    lines.extend(render_member_commands(&plan.member_commands));
    let heading = "Copy each directory to the same path on its host, where it must not exist yet:";
    lines.extend(render_commands(heading, &receipt.copy_commands));

    let is_simple_restore = plan.members.len() == 1 && plan.checklist.is_empty();
    let shows_start = is_full_output || is_simple_restore;
    if shows_start {
        lines.push(text_wrap::wrap_indented_for_stdout(
            &format!("{} start etcd:", describe_start_prerequisites(plan)),
            0,
        ));
        lines.extend(receipt.start_commands.iter().map(|command| format!("  {command}")));
        let describe = |placeholder: &Placeholder| {
            format!("  {:<15} {}", placeholder.word, placeholder.meaning)
        };
        if !receipt.placeholders.is_empty() {
            lines.push("Replace these placeholders in the commands:".to_owned());
            lines.extend(receipt.placeholders.iter().map(describe));
        }
    }

    let heading = "Once etcd is running, add the other members one at a time, each with an empty \
                   data directory:";
    lines.extend(render_commands(heading, &plan.join_commands));
    lines.extend(if is_full_output {
        render_checklist(&plan.checklist)
    } else {
        render_checklist_summary(&plan.checklist, "see the receipt")
    });
    lines.push(render_next_step(receipt, shows_start));
    lines.join("\n")
}

/// Returns the heading above the undo command. After an in-place recovery, the moved directory is
/// the source itself, so there is no earlier state to return to.
fn undo_command_heading(receipt: &RestoreReceipt) -> &'static str {
    let canonical = |path: &str| Path::new(path).canonicalize().ok();
    let source = canonical(&receipt.plan.source);
    if source.is_some() && receipt.moved_aside.iter().any(|moved| canonical(&moved.from) == source)
    {
        "The original is kept as it was. To repeat the recovery from it, stop etcd and run:"
    } else {
        "To undo the restore, stop etcd and restore the data that was moved aside:"
    }
}

/// Returns the first half of a sentence that lists the steps required before a new member starts.
fn describe_start_prerequisites(plan: &RestorePlan) -> String {
    let has_new_owner = plan.notices.iter().any(|notice| notice.is(NoticeKind::RestoreOwner));
    let ownership =
        if has_new_owner { "make sure that etcd's user owns the new files, " } else { "" };
    format!("Stop every member of the old cluster, {ownership}then")
}

/// Renders the final `next:` line. `shows_start` is `true` if the start commands were printed.
fn render_next_step(receipt: &RestoreReceipt, shows_start: bool) -> String {
    let plan = &receipt.plan;
    let action = match (plan.member_commands.is_empty(), receipt.copy_commands.is_empty()) {
        (false, _) => "restore the other members with the commands above and start all members",
        (true, false) => "copy the directories as shown above and start all members",
        (true, true) if plan.members.len() > 1 => "start all members",
        (true, true) => "start etcd",
    };
    let step = if shows_start {
        "Follow the steps above".to_owned()
    } else {
        format!("{} {action}", describe_start_prerequisites(plan))
    };

    if !is_receipt_saved(plan) {
        return text_wrap::wrap_labeled_line(&format!("next: {step}. Keep a copy of this output."));
    }
    let first_data_dir = plan.members.iter().find_map(|member| member.data_dir.as_deref());
    let data_dir = Path::new(first_data_dir.unwrap_or_default());
    let [_, beside] = receipt_paths(data_dir);
    let path = receipt_path_in_volume(data_dir).filter(|path| path.exists()).unwrap_or(beside);
    text_wrap::wrap_labeled_line(&format!(
        "next: {step}. All steps, notes and commands are in {}",
        path.display()
    ))
}

fn is_receipt_saved(plan: &RestorePlan) -> bool {
    !plan.notices.iter().any(|notice| notice.is(NoticeKind::RestoreReceiptNotWritten))
}

/// Renders the first line: the source, its revision and its age.
fn render_source_line(label: &str, plan: &RestorePlan, now: DateTime<Utc>) -> String {
    let seconds = plan.taken_at.map(|time| (now - time).num_seconds().max(0).unsigned_abs());
    let age = seconds.map_or_else(String::new, |seconds| format!(", {} old", span(seconds)));
    format!("{label:<14}{} (revision {}{age})", plan.source, plan.revision)
}

/// Renders a one-line reference to the post-restore checklist, or nothing if it is empty.
fn render_checklist_summary(steps: &[CheckStep], location_hint: &str) -> Vec<String> {
    let count = counted(steps.len(), "step");
    let line = || format!("After starting etcd, follow the checklist ({count}); {location_hint}.");
    (!steps.is_empty()).then(line).into_iter().collect()
}

/// Renders the commands that restore the members not written by this run.
fn render_member_commands(commands: &[MemberCommand]) -> Vec<String> {
    let heading = "Restore the other members, each on its own host, before you start any of them:";
    render_commands(heading, commands)
}

/// Renders `commands` below `heading`, or nothing if there are no commands.
fn render_commands(heading: &str, commands: &[MemberCommand]) -> Vec<String> {
    let heading = (!commands.is_empty()).then(|| heading.to_owned());
    let lines = commands.iter().map(|entry| format!("  {}", entry.command));
    heading.into_iter().chain(lines).collect()
}

/// Renders the full checklist of steps to follow after etcd has started.
fn render_checklist(steps: &[CheckStep]) -> Vec<String> {
    let mut lines = Vec::new();
    if !steps.is_empty() {
        lines.push("After starting etcd, follow these steps in order:".to_owned());
    }
    for (number, step) in (1..).zip(steps) {
        lines.push(format!("  {number}. {}", step.title));
        lines.push(text_wrap::wrap_indented_for_stdout(&format!("     {}", step.why), 5));
        lines.extend(step.commands.iter().map(|command| format!("       {command}")));
    }
    lines
}

/// Renders the ID, token and members of the new cluster.
fn render_cluster_summary(plan: &RestorePlan) -> Vec<String> {
    let cluster = format!("new cluster   {} with token {}", plan.cluster_id, plan.cluster_token);
    std::iter::once(cluster).chain(plan.members.iter().map(render_member)).collect()
}

/// Renders the ID, token, etcd version, revision bump and members of the new cluster.
fn render_cluster_details(plan: &RestorePlan) -> Vec<String> {
    let is_untested = plan.notices.iter().any(|it| it.is(NoticeKind::RestoreUntestedVersion));
    let version = if is_untested {
        "the backup's version".to_owned()
    } else {
        plan.target_version.to_string()
    };
    let mut lines = vec![
        format!("new cluster   {} with token {}", plan.cluster_id, plan.cluster_token),
        format!("for etcd      {version} and later"),
    ];
    if let Some(bump) = &plan.bump {
        let reason =
            if details::are_enabled() { format!(" ({})", bump.reason) } else { String::new() };
        let from = plan.revision;
        let to = bump.to;
        let text = format!("{from} -> {to}, bumped so that clients do not miss updates{reason}");
        lines.push(format_labeled_line("revision", &text));
    }
    lines.extend(plan.members.iter().map(render_member));
    lines
}

/// Formats a line of a plan or receipt, with the value aligned after its label.
fn format_labeled_line(label: &str, value: &str) -> String {
    text_wrap::wrap_indented_for_stdout(&format!("{label:<14}{value}"), 14)
}

fn render_member(member: &PlannedMember) -> String {
    let destination = match (&member.data_dir, &member.wal_dir) {
        (Some(data), Some(wal)) => format!("{data}, WAL in {wal}"),
        (Some(data), None) => data.clone(),
        (None, _) => "to be restored on its own host".to_owned(),
    };
    let urls = member.peer_urls.join(",");
    format_labeled_line("member", &format!("{} {} {urls} -> {destination}", member.name, member.id))
}
