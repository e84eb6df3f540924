//! Writes the receipt, which records what a restore did and how to start the members.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{MemberCommand, MovedAside, Named, RestoreReceipt, WithAssumptions};
use etcdr_schemas::{HasNotices as _, Notice, NoticeKind, escape};

use super::build::BuiltDatabase;
use super::staged_dir::undo_command_for;
use super::targets::{RECEIPT_IN_VOLUME, is_mount_point};
use crate::disk::durable::{Disk, move_aside_path, sibling_path};
use crate::error::Result;
use crate::format::facts::no_keys_note;
use crate::plan::{Plan, checklist_for, commands};

/// The results of a completed restore, which the receipt combines with the plan.
pub(super) struct RestoreOutcome {
    pub(super) database: BuiltDatabase,
    pub(super) moved_aside: Vec<MovedAside>,
    pub(super) target_notices: Vec<Notice>,
    pub(super) finished_at: DateTime<Utc>,
}

/// Returns the paths of the JSON and text receipts, which are next to the data directory.
#[must_use]
pub fn receipt_paths(data_dir: &Path) -> [PathBuf; 2] {
    [
        sibling_path(data_dir, "", ".etcdr-receipt.json"),
        sibling_path(data_dir, "", ".etcdr-receipt.txt"),
    ]
}

/// Returns the path of the text receipt inside a data directory that is a mount point. See
/// [`crate::plan::RestoreOptions::has_receipt_in_volume`].
#[must_use]
pub fn receipt_path_in_volume(data_dir: &Path) -> Option<PathBuf> {
    is_mount_point(data_dir).ok()?.then(|| data_dir.join(RECEIPT_IN_VOLUME))
}

/// Writes the receipts next to every target. The restore has already succeeded at this point, so a
/// write failure only adds a warning to the returned receipt.
pub(super) fn write_receipts(disk: &Disk, plan: &Plan, outcome: RestoreOutcome) -> RestoreReceipt {
    let mut receipt = build_receipt(plan, outcome);
    let report = WithAssumptions::new(receipt.clone(), &receipt.plan.notices).report();
    let json = serde_json::to_vec_pretty(&report).unwrap_or_default();
    let text = receipt_text(&receipt);

    let mut warnings = Vec::new();
    for target in &plan.targets {
        let [json_path, text_path] = receipt_paths(&target.data_dir);
        let in_volume = receipt_path_in_volume(&target.data_dir);
        let is_in_volume = in_volume.filter(|_| plan.has_receipt_in_volume).is_some_and(|path| {
            write_receipt_file(disk, &path, text.as_bytes(), &plan.stamp()).is_ok()
        });
        for (path, bytes) in [(json_path, json.as_slice()), (text_path, text.as_bytes())] {
            // The root file system of a container is often read-only.
            if let Err(error) = write_receipt_file(disk, &path, bytes, &plan.stamp())
                && !is_in_volume
            {
                warnings.push(NoticeKind::RestoreReceiptNotWritten.with(format!(
                    "The restore succeeded, but its receipt was not saved: {error}"
                )));
            }
        }
    }

    receipt.plan.add_notices(warnings);
    receipt
}

/// Writes a receipt file. An existing receipt documents an earlier restore, so it is renamed rather
/// than overwritten.
fn write_receipt_file(disk: &Disk, path: &Path, bytes: &[u8], stamp: &str) -> Result<()> {
    if path.exists() {
        disk.rename(path, &move_aside_path(path, stamp))?;
    }
    disk.replace_file(path, bytes)
}

fn build_receipt(plan: &Plan, outcome: RestoreOutcome) -> RestoreReceipt {
    let mut report = plan.report.clone();
    let built = outcome.database;

    let findings = built.verification.findings.iter();
    report.add_notices(findings.map(|finding| {
        NoticeKind::RestoreFinding
            .with(format!("{} at {}: {}", finding.code, finding.place, finding.message))
    }));
    report.add_notices(outcome.target_notices);
    report.add_notices(built.other_prefix_warning);
    // The plan only has this note if the source has no records. Add it if all keys were deleted.
    let all_deleted = built.verification.live_keys == 0 && plan.source.facts.last_row.is_some();
    report.add_notices((all_deleted && report.rebuild.is_none()).then(no_keys_note));

    if let Some(facts) = &built.kubernetes_facts {
        report.checklist = checklist_for(&report, Some(facts), &plan.repository_flags);
    }

    let targets = plan.targets.iter();
    let start_commands: Vec<_> =
        targets.map(|target| commands::etcd_start_command(plan, target)).collect();
    RestoreReceipt {
        plan: report,
        started_at: plan.now,
        finished_at: outcome.finished_at,
        source_sha256: built.source_sha256,
        hash_kv: built.verification.hash_kv,
        live_keys: built.verification.live_keys,
        changes: built.change_descriptions,
        undo_command: outcome.moved_aside.iter().find_map(|moved| undo_command_for(plan, moved)),
        moved_aside: outcome.moved_aside,
        placeholders: commands::find_placeholders(&start_commands),
        start_commands,
        copy_commands: commands::copy_data_dir_commands(plan),
        tool_version: env!("CARGO_PKG_VERSION").to_owned(),
        rebuilt: built.rebuild_summary,
        dangling_leases: built.dangling_leases,
        kubernetes: built.kubernetes_facts,
    }
}

/// Formats the receipt as plain text.
#[must_use]
pub fn receipt_text(receipt: &RestoreReceipt) -> String {
    let plan = &receipt.plan;
    let hash = &receipt.hash_kv;
    let mut text = String::new();
    // Writing to a string cannot fail.
    let _ = write!(
        text,
        "Restored {} (sha256 {})\nstarted {}, finished {}, etcdr {}\n\ncluster {} token \
         {}\nrevision {}, {}, HashKV {} at revision {} (compact revision {})\n",
        escape(&plan.source),
        receipt.source_sha256,
        receipt.started_at.to_rfc3339(),
        receipt.finished_at.to_rfc3339(),
        receipt.tool_version,
        plan.cluster_id,
        plan.cluster_token,
        plan.bump.as_ref().map_or(plan.revision, |bump| bump.to),
        counted(receipt.live_keys, "live key"),
        hash.hash,
        hash.revision,
        hash.compact_revision,
    );

    for member in &plan.members {
        let location = member.data_dir.as_deref().unwrap_or("not restored by this command");
        let urls = member.peer_urls.join(",");
        let line = format!("member {} {} {urls} {location}", member.name, member.id);
        let _ = writeln!(text, "{}", escape(&line));
    }

    let moved =
        receipt.moved_aside.iter().map(|moved| format!("{} was moved to {}", moved.from, moved.to));
    push_section(&mut text, "Moved aside", moved);
    push_section(&mut text, UNDO_HEADING, receipt.undo_command.iter().cloned());
    push_section(&mut text, "Changes", receipt.changes.iter().cloned());
    push_section(&mut text, "Warnings", plan.warnings.iter().cloned());
    push_section(&mut text, "Notes", plan.notes.iter().cloned());
    push_section(&mut text, RESTORE_OTHERS_HEADING, member_command_lines(&plan.member_commands));
    push_section(&mut text, COPY_DATA_DIRS_HEADING, member_command_lines(&receipt.copy_commands));
    push_section(&mut text, START_ETCD_HEADING, receipt.start_commands.iter().cloned());
    let placeholders = receipt
        .placeholders
        .iter()
        .map(|placeholder| format!("{}: {}", placeholder.word, placeholder.meaning));
    push_section(&mut text, ADD_MEMBERS_HEADING, member_command_lines(&plan.join_commands));
    push_section(&mut text, "Replace these placeholders in the commands", placeholders);
    let steps = (1..).zip(&plan.checklist).flat_map(|(number, step)| {
        let heading = format!("{number}. {}: {}", step.title, step.why);
        std::iter::once(heading)
            .chain(step.commands.iter().map(|command| format!("     {command}")))
    });
    push_section(&mut text, "Post-restore checklist, in order", steps);

    text
}

const RESTORE_OTHERS_HEADING: &str =
    "Before starting any member, restore each of the other members on its own host";
const START_ETCD_HEADING: &str = "Stop every member of the old cluster, then start etcd";
const UNDO_HEADING: &str = "To undo this restore, stop etcd and run";
const ADD_MEMBERS_HEADING: &str = "Once etcd is running, add the other members one at a time. \
    Start each one with an empty data\ndirectory and the settings that `member add` prints, then \
    run `etcdctl member promote`";
const COPY_DATA_DIRS_HEADING: &str = "Copy each directory to the same path on its member's host, \
    where it must not exist yet";

/// Formats each command as a `member: command` line.
fn member_command_lines(commands: &[MemberCommand]) -> impl Iterator<Item = String> {
    commands.iter().map(|command| format!("{}: {}", command.member, command.command))
}

/// Appends a titled section of indented lines to `text`, unless `lines` is empty.
fn push_section(text: &mut String, title: &str, lines: impl Iterator<Item = String>) {
    for (number, line) in lines.enumerate() {
        let heading = if number == 0 { format!("\n{title}:\n") } else { String::new() };
        let _ = writeln!(text, "{heading}  {}", escape(&line));
    }
}
