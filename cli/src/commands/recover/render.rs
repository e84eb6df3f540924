//! Renders the progress and results of `etcdr recover` as text.

use etcdr_operations::recover::{Situation, Verdict};
use etcdr_schemas::escape::escape;
use etcdr_schemas::report::{RecoverCause, RecoverReport, RecoverWithCause};

use crate::commands::comparison;
use crate::commands::progress_text::{format_list_item, render_instructions};
use crate::text_wrap;

/// Renders a run that changed nothing. The next steps come last, so that they stay on the screen.
pub(super) fn render_recovery_preview(preview: &RecoverWithCause, verdict: Verdict) -> String {
    let report = &preview.report;
    let mut lines = render_findings(report, verdict);

    // Skip the data directory itself, which is already listed among the findings.
    let copies = report.survivors.iter().filter(|database| !report.found.contains(database));
    let copies: Vec<_> = copies.map(|database| format_list_item(database)).collect();
    if !copies.is_empty() {
        lines.push("Other databases on this host (use with --from DIR)".to_owned());
        lines.extend(copies);
    }

    if !report.moments.is_empty() {
        lines.push("Backups".to_owned());
    }
    for point in &report.moments {
        let revision =
            point.revision.map(|revision| format!("revision {revision}, ")).unwrap_or_default();
        let time = point.at.format("%F %T UTC");
        lines.push(format_list_item(&format!(
            "--to {}: {revision}{time}, {}",
            point.name, point.what
        )));
    }

    lines.extend(report.comparison.iter().flat_map(comparison::render_comparison));
    for (step, number) in report.plan.iter().zip(1..) {
        lines.push(text_wrap::wrap_indented_for_stdout(&format!("{number}. {step}"), 3));
    }

    lines.push(String::new());
    let advice = match verdict {
        _ if report.instead.is_none() || verdict.needs_restore() => "",
        Verdict::Situation(Situation::Behind | Situation::NoSavedFiles)
        | Verdict::AddressChanged => "",
        Verdict::Situation(Situation::Healthy) => {
            " No recovery is needed. To roll back anyway, use --restore."
        }
        _ => " A restore is not recommended; --restore overrides this.",
    };
    lines.push(format!("Nothing was changed.{advice}"));
    lines.extend(render_next_steps(preview, verdict));
    lines.join("\n")
}

/// Renders a diagnosis that ends with the fix of its cause, without the backups and the restore.
pub(super) fn render_fix(preview: &RecoverWithCause, verdict: Verdict) -> String {
    let alternative = if verdict.needs_restore() { "restore" } else { "next option" };
    let mut lines = render_findings(&preview.report, verdict);
    lines.push(format!(
        "Nothing was changed. If the fix does not help, --dry-run shows the {alternative}."
    ));
    lines.extend(preview.cause.iter().flat_map(render_cause));
    lines.join("\n")
}

fn render_findings(report: &RecoverReport, verdict: Verdict) -> Vec<String> {
    let summary = match verdict {
        Verdict::Situation(situation) => describe_cluster_situation(situation),
        Verdict::ApiServerDown => "etcd is healthy, but the API server is not ready",
        Verdict::MemberStarting => "this host's member is still starting",
        Verdict::AddressChanged => "this host no longer has its member's IP address",
        Verdict::SettingsDiffer => "etcd has default settings instead of the saved ones",
        other => other.code(),
    };
    let mut lines =
        vec![text_wrap::wrap_indented_for_stdout(&format!("Host {}: {summary}", report.host), 2)];
    lines.extend(report.found.iter().map(|finding| format_list_item(finding)));

    lines
}

fn render_cause(cause: &RecoverCause) -> Vec<String> {
    let summary = text_wrap::wrap_indented_for_stdout(&format!("Cause: {}.", cause.summary), 2);
    [summary].into_iter().chain(render_instructions(&cause.steps)).collect()
}

/// Renders the cause and the steps that replace no data, and then the other instructions.
fn render_next_steps(preview: &RecoverWithCause, verdict: Verdict) -> Vec<String> {
    let mut instructions = preview.report.instructions.clone();
    let Some(cause) = &preview.cause else { return render_instructions(&instructions) };
    let mut lines = render_cause(cause);
    instructions.retain(|step| cause.steps.iter().all(|it| it.commands != step.commands));
    if !instructions.is_empty() && !cause.steps.is_empty() {
        let has_peers = preview.report.members.len() > 1;
        let condition = if verdict.needs_restore() && has_peers {
            "Restore only if that does not help, or if the other hosts are really lost."
        } else {
            "If that does not help:"
        };
        lines.extend([String::new(), condition.to_owned()]);
    }
    lines.extend(render_instructions(&instructions));
    lines
}

/// Returns a one-line summary of the diagnosis.
const fn describe_cluster_situation(situation: Situation) -> &'static str {
    match situation {
        Situation::Healthy => "the cluster is healthy",
        Situation::ObjectsDeleted => "the cluster is healthy, but objects were deleted",
        Situation::PeerDown => "the cluster is serving, but another member has failed",
        Situation::StalePeers => "a former member is still running",
        Situation::NoSpace => "etcd has reached its quota",
        Situation::CorruptAlarm => "etcd has raised a CORRUPT alarm",
        Situation::MemberLost => "the cluster is serving without this member",
        Situation::Replaced => "another host serves a restored copy of this host's cluster",
        Situation::Stopped => "this host was stopped for a recovery",
        Situation::QuorumLost => "the cluster has no quorum",
        Situation::EmptyCluster => "a member is serving without the cluster's data",
        Situation::Behind => "a member is serving without some of the cluster's writes",
        Situation::OtherCluster => "the backups are from another cluster",
        Situation::PeerIsNewer => "another host has newer data",
        Situation::PeersUnqueryable => "etcd is running but cannot be queried",
        Situation::ArchiveAdvancing => "the cluster is serving, but not reachable from this host",
        Situation::NoSavedFiles => "the backups have only the files of other hosts",
        Situation::FilesLost | Situation::FilesMissing => "host files are missing",
        Situation::OtherAuthorities => "this host's CAs or server token differ from the saved ones",
        Situation::KubeletStopped => "the kubelet is not running",
        Situation::CertificatesExpired => "certificates have expired",
        Situation::DiskFull => "the disk is full",
    }
}

/// Renders a run that made changes.
pub(super) fn render_recovery_result(report: &RecoverReport, undo_command: Option<&str>) -> String {
    let seconds = report.milliseconds.unwrap_or_default() / 1000;
    let mut lines = vec![if report.running {
        format!("Recovered {} in {seconds} s.", report.host)
    } else if report.steps.is_empty() {
        "Nothing needed to be done.".to_owned()
    } else {
        "Done.".to_owned()
    }];
    lines.extend(undo_command.map(|command| format!("To undo it, run: {}", escape(command))));

    // `report.next` repeats each instruction as one line. Skip those, as they are printed below.
    let is_instruction = |text: &&String| {
        let mut commands = report.instructions.iter().flat_map(|step| step.commands.last());
        commands.any(|command| text.ends_with(command))
    };
    let tasks: Vec<_> = report.next.iter().filter(|text| !is_instruction(text)).collect();
    if !tasks.is_empty() {
        lines.push("Remaining steps".to_owned());
        lines.extend(tasks.into_iter().map(|task| format_list_item(task)));
    }
    lines.extend(render_instructions(&report.instructions));
    lines.join("\n")
}
