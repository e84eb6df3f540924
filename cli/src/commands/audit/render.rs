//! Renders audit results as text.

use std::collections::BTreeMap;

use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    ArchiveAudit, AuditOutcome, AuditReader, AuditReport, AuditResult, AuditSet, AuditState,
    AuditVerdict, Finding, Severity,
};
use etcdr_schemas::units::{format_bytes, format_point_time};
use etcdr_upkeep::audit::kinds;

use crate::short_ids::ShortSnapshotIds;
use crate::{output, text_wrap};

/// The maximum number of findings with the same code that are printed to stderr.
const MAX_FINDINGS_PER_CODE: u64 = 10;

/// The maximum number of table rows. Snapshots with findings are always listed, even beyond this
/// limit.
const MAX_SNAPSHOT_ROWS: usize = 40;

/// Prints the findings to stderr, most severe first, with the advice once per finding code.
pub(super) fn print_findings(report: &AuditReport) {
    let snapshot_findings = report.results.iter().flat_map(|result| &result.findings);
    let mut findings: Vec<&Finding> = report.findings.iter().chain(snapshot_findings).collect();
    findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));

    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for finding in findings {
        let count = counts.entry(&finding.code).or_default();
        *count = count.saturating_add(1);
        let total = report.counts.get(&finding.code).copied().unwrap_or(*count);

        if *count <= MAX_FINDINGS_PER_CODE {
            let label = match finding.severity {
                Severity::Damage => "damage",
                Severity::Warning => "warning",
                Severity::Notice => "note",
            };
            output::print_stderr(format!(
                "{label}: {}: {}: {}",
                finding.code, finding.place, finding.message
            ));
        }

        if *count == MAX_FINDINGS_PER_CODE.min(total) {
            if total > MAX_FINDINGS_PER_CODE {
                let more = total.saturating_sub(MAX_FINDINGS_PER_CODE);
                output::print_stderr(format!("  … and {more} more; use --output json to see all"));
            }
            output::print_stderr(format!("  next: {}", finding.advice));
        }
    }
}

/// Renders the report of one audit as a table of snapshots followed by a summary. An audit
/// that is incomplete can be resumed only if its report `is_stored`.
pub(super) fn render_report(report: &AuditReport, is_stored: bool) -> String {
    let mut lines = Vec::new();

    let has_findings =
        |result: &&AuditResult| result.outcome != AuditOutcome::Good || !result.findings.is_empty();
    let (notable, good): (Vec<_>, Vec<_>) = report.results.iter().partition(has_findings);
    let (earlier, good): (Vec<_>, Vec<_>) =
        good.into_iter().partition(|result| result.bytes == 0 && result.at < report.started_at);
    let max_rows = notable.len().max(MAX_SNAPSHOT_ROWS);

    let ids = ShortSnapshotIds::new(report.results.iter().map(|result| &result.id));
    let rows: Vec<_> = notable
        .into_iter()
        .chain(good)
        .take(max_rows)
        .map(|result| snapshot_table_row(result, &report.findings, &ids))
        .collect();
    let hidden = report.results.len().saturating_sub(rows.len() + earlier.len());

    if !rows.is_empty() {
        let columns = [("ID", 0), ("RESULT", 0), ("PASSED", 1), ("READ", 2), ("FINDINGS", 0)];
        lines.push(output::render_table(columns, &rows));
    }
    if hidden > 0 {
        lines.push(format!("… and {hidden} more, all valid"));
    }
    if !earlier.is_empty() {
        let snapshots = counted(earlier.len(), "snapshot");
        lines.push(format!("not read again: {snapshots} that passed an earlier audit"));
    }

    lines.extend(
        summary_lines(report, is_stored)
            .iter()
            .map(|line| text_wrap::wrap_indented_for_stdout(line, 2)),
    );
    lines.join("\n")
}

/// Renders the audit reports of all clusters.
pub(super) fn render_reports(set: &AuditSet, is_stored: bool) -> String {
    let audits: Vec<_> = set.audits.iter().map(|report| render_report(report, is_stored)).collect();
    if audits.is_empty() {
        "no clusters found in this repository or shard".to_owned()
    } else {
        audits.join("\n\n")
    }
}

/// Builds the table row of one snapshot. `inventory_findings` are the findings for the cluster as a
/// whole.
fn snapshot_table_row(
    result: &AuditResult,
    inventory_findings: &[Finding],
    ids: &ShortSnapshotIds,
) -> [String; 5] {
    let outcome = match result.outcome {
        AuditOutcome::Good => "valid",
        AuditOutcome::Damaged => "DAMAGED",
        AuditOutcome::Unchecked => "not checked",
    };

    // Inventory findings refer to a snapshot through object keys, which contain its ID.
    let id = result.id.to_string();
    let related = inventory_findings
        .iter()
        .filter(|finding| finding.severity > Severity::Notice && finding.place.contains(&id));
    let mut codes: Vec<&str> =
        result.findings.iter().chain(related).map(|finding| finding.code.as_str()).collect();
    codes.sort_unstable();
    codes.dedup();

    [
        ids.abbreviate(&result.id),
        outcome.to_owned(),
        result.passed.map_or_else(|| "-".to_owned(), |level| level.to_string()),
        format_bytes(result.bytes),
        codes.join(", "),
    ]
}

/// Returns the summary lines: the verdict, the totals, and notes on former recipients and deleted
/// data.
fn summary_lines(report: &AuditReport, is_stored: bool) -> Vec<String> {
    let totals = &report.totals;
    let inventory = &report.inventory;
    let verdict = match report.verdict {
        AuditVerdict::Good => "valid",
        AuditVerdict::Warnings => "needs attention",
        AuditVerdict::Damaged => "DAMAGED",
    };
    let state = describe_audit_progress(report, is_stored);
    let id_or_none = |id: Option<etcdr_schemas::SnapshotId>| {
        id.map_or_else(|| "none".to_owned(), |id| id.to_string())
    };
    let never_verified = match inventory.never_verified {
        0 => String::new(),
        count => format!(" ({count} never verified)"),
    };
    let pruned = match inventory.pruned {
        0 => String::new(),
        count => format!(" ({count} more pruned or deleted)"),
    };

    let mut lines = vec![
        format!(
            "cluster {}: {verdict} at level {}: {} valid, {} damaged, {} not checked of {} \
             selected; {state}",
            report.cluster,
            report.settings.level,
            totals.good,
            totals.damaged,
            totals.unchecked,
            totals.chosen,
        ),
        format!(
            "snapshots: {}{pruned}; objects: {} ({}); read: {}; seed: {}",
            inventory.snapshots,
            inventory.objects,
            format_bytes(inventory.bytes),
            format_bytes(totals.bytes_read),
            report.settings.seed,
        ),
        format!(
            "latest: {}; latest verified: {}{never_verified}",
            id_or_none(inventory.newest),
            id_or_none(inventory.newest_verified)
        ),
    ];

    lines.extend(report.archive.as_ref().map(describe_archive));

    let former_recipients = inventory.readers.iter().filter(|reader| !reader.current);
    lines.extend(former_recipients.map(|reader| {
        let AuditReader { recipient, snapshots, .. } = reader;
        let snapshots = counted(snapshots, "snapshot");
        format!("former recipient {recipient} can still decrypt {snapshots}, but no new ones")
    }));

    if inventory.unlisted_images > 0 {
        lines.push(format!(
            "the data of {} remains until a prune after the grace period, and can still be \
             decrypted with the same keys",
            counted(inventory.unlisted_images, "deleted snapshot")
        ));
    }
    lines
}

/// Describes the results for the segments, including those that have not been read.
fn describe_archive(archive: &ArchiveAudit) -> String {
    let ArchiveAudit { valid, damaged, unchecked, pending, pending_needed, .. } = *archive;
    let segments = counted(archive.segments, "segment");
    let mut parts = vec![format!(
        "change archive: {valid} valid, {damaged} damaged, {unchecked} not checked of {segments}"
    )];
    if pending > 0 {
        let size = format_bytes(archive.pending_bytes);
        parts.push(format!("{pending} not read yet ({size})"));
    }
    if pending_needed > 0 {
        parts.push(format!("`now` or the last point before a loss needs {pending_needed} of them"));
    }
    if let Some(damage) = archive.damaged_changes {
        let time = format_point_time(damage.restorable_until) + " UTC";
        parts.push(format!("changes after {time} cannot be restored"));
    }
    parts.join("; ")
}

/// Describes whether the audit is complete, and otherwise how much remains.
fn describe_audit_progress(report: &AuditReport, is_stored: bool) -> String {
    let state = match report.state {
        AuditState::Complete => return "audit complete".to_owned(),
        AuditState::OutOfBudget => "size or time limit reached",
        AuditState::Interrupted => "interrupted",
        AuditState::Running => "killed or still running",
    };
    let has_failed = report.findings.iter().any(|it| it.code == kinds::REPORT_UNWRITTEN.code);
    let advice = if is_stored && !has_failed { ": continue with --resume" } else { "" };
    let snapshots = report.pending.len();
    let remaining = match report.archive.as_ref().map_or(0, |archive| archive.pending) {
        0 => snapshots.to_string(),
        count => format!("{} and {}", counted(snapshots, "snapshot"), counted(count, "segment")),
    };
    format!("{state}, {remaining} remaining{advice}")
}
