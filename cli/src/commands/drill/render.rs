//! Renders drill results as text.

use std::path::Path;

use etcdr_schemas::message::quote;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    DefectOutcome, DrillCheck, DrillDefects, DrillOutcome, DrillReport, DrillRun, DrillStage,
    DrillStep, PlantedDefect,
};
use etcdr_schemas::units::format_bytes;

use crate::{details, output, text_wrap};

/// Renders the verdict of a drill, followed by the details of each scenario.
pub(super) fn render_report(report: &DrillReport) -> String {
    let mut lines = vec![text_wrap::wrap_indented_for_stdout(&report.summary, 2)];
    for run in &report.scenarios {
        lines.push(String::new());
        lines.extend(render_scenario(run));
    }
    lines.join("\n")
}

/// Renders each custom command and its output. The indent keeps them apart from etcdr's own lines.
pub(super) fn render_command_output(report: &DrillReport) -> Vec<String> {
    let checks = report.scenarios.iter().flat_map(|run| &run.checks);
    let notes = checks.filter(|check| check.name == DrillCheck::EXEC).flat_map(|check| &check.note);
    notes.flat_map(|note| note.lines()).map(|line| format!("  {line}")).collect()
}

/// Renders the inputs, measurements and checks of one scenario.
fn render_scenario(run: &DrillRun) -> Vec<String> {
    let labeled_line = |name: &str, value: &str| {
        text_wrap::wrap_indented_for_stdout(&format!("{name:<21}{value}"), 21)
    };
    let etcd = run.etcd_version.as_deref().unwrap_or("not started");
    let name = format!("{}, {}, etcd {etcd}", scenario_name(run), counted(run.members, "member"));
    let mut lines = vec![labeled_line("scenario", &name)];

    if let Some(snapshot) = &run.snapshot {
        let size = format_bytes(snapshot.db_size);
        match &snapshot.point {
            Some(point) => {
                let text = format!("{point}, revision {}, {size}", snapshot.revision);
                lines.push(labeled_line("recovery point", &text));
                lines.push(labeled_line("based on", &format!("snapshot {}", snapshot.id)));
            }
            None => {
                let name = snapshot.file.clone().unwrap_or_else(|| snapshot.id.to_string());
                lines.push(labeled_line("snapshot", &format!("{name}, {size}")));
            }
        }
    }

    if let Some(rto) = run.rto_seconds {
        let steps = run.steps.iter().filter(|step| step.step <= DrillStage::Healthy);
        let steps: Vec<_> = steps.map(format_step).collect();
        let steps =
            if details::are_enabled() { format!(": {}", steps.join(", ")) } else { String::new() };
        lines.push(labeled_line("recovery time", &format!("{rto:.1} s{steps}")));
    }
    if let Some(rpo) = run.rpo {
        let age = rpo.age_seconds.map(format_duration);
        let revisions = rpo.revisions_behind.map(|behind| counted(behind, "revision"));
        let loss = age.into_iter().chain(revisions).collect::<Vec<_>>().join(", ");
        if !loss.is_empty() {
            lines.push(labeled_line("potential data loss", &loss));
        }
    }
    lines.extend(run.commands.iter().map(|command| labeled_line("command", command)));

    let is_listed =
        |check: &&DrillCheck| details::are_enabled() || check.outcome != DrillOutcome::Passed;
    let listed: Vec<_> = run.checks.iter().filter(is_listed).collect();
    let hidden = run.checks.len() - listed.len();
    if hidden > 0 {
        lines.push(labeled_line("checks", &format!("{hidden} passed; add --wide to list them")));
    }
    if !listed.is_empty() {
        lines.push(render_checks(&listed));
    }
    lines
}

/// Returns the name of the scenario, as it is passed to `--scenario`.
fn scenario_name(run: &DrillRun) -> String {
    let name = serde_json::to_value(run.scenario).ok();
    name.and_then(|name| Some(name.as_str()?.to_owned())).unwrap_or_default()
}

/// Formats the name of a step and its duration in seconds.
fn format_step(step: &DrillStep) -> String {
    let name = match step.step {
        DrillStage::List => "list",
        DrillStage::Fetch => "fetch",
        DrillStage::Write => "write",
        DrillStage::Prove => "verify",
        DrillStage::Boot => "start",
        DrillStage::Healthy => "health check",
        DrillStage::Checks => "checks",
    };
    format!("{name} {:.1}", step.seconds)
}

/// Formats a duration in whole seconds, minutes, hours or days, depending on its length.
fn format_duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

fn render_checks(checks: &[&DrillCheck]) -> String {
    let row = |check: &DrillCheck| {
        let outcome = match check.outcome {
            DrillOutcome::Passed => "ok",
            DrillOutcome::Warning => "warning",
            DrillOutcome::Failed => "FAILED",
            DrillOutcome::Unchecked => "not checked",
        };
        // For a check that passed, the expected value would be redundant.
        let text = match check.outcome {
            DrillOutcome::Passed => check.found.clone(),
            _ if check.is_skipped() => check.note.clone().unwrap_or_default(),
            DrillOutcome::Warning => {
                let note = check.note.as_ref().map(|note| format!(". {note}")).unwrap_or_default();
                format!("{}; expected: {}{note}", check.found, check.expected)
            }
            _ => format!("{}; expected: {}", check.found, check.expected),
        };
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        [check.name.clone(), outcome.to_owned(), text]
    };
    let rows: Vec<_> = checks.iter().copied().map(row).collect();
    output::render_table([("CHECK", 0), ("RESULT", 0), ("DETAILS", 0)], &rows)
}

/// Renders a table of the injected defects, with the check that must detect each one and the
/// result.
pub(super) fn render_injected_defects(report: &DrillDefects) -> String {
    let row = |defect: &PlantedDefect| {
        let outcome = match defect.outcome {
            DefectOutcome::Found => "detected",
            DefectOutcome::Missed => "MISSED",
            DefectOutcome::NotApplicable => "not applicable",
        };
        let details = defect.said.split_whitespace().collect::<Vec<_>>().join(" ");
        [defect.name.clone(), defect.check.clone(), outcome.to_owned(), details]
    };
    let rows: Vec<_> = report.defects.iter().map(row).collect();
    output::render_table([("DEFECT", 0), ("CHECK", 0), ("RESULT", 0), ("DETAILS", 1)], &rows)
}

/// Prints instructions for starting and querying the sandbox that `--keep` preserved.
pub(super) fn print_sandbox_instructions(sandbox: &Path) {
    let dir = quote(&sandbox.display().to_string());
    output::print_stderr(format!("sandbox kept in {}", sandbox.display()));
    output::print_stderr(format!("    cd {dir} && sh start.sh   # runs the members until Ctrl-C"));
    output::print_stderr(format!(
        "    etcdctl --endpoints unix://{}/a:2379 get --prefix /",
        sandbox.display()
    ));
    output::print_stderr("    # if authentication is enabled, add --user root:drill");
    output::print_stderr(
        "    etcdr drill --clean   # removes all kept sandboxes; repeat any --sandbox",
    );
}
