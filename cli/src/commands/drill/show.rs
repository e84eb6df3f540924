//! A drill for people.

use std::path::Path;

use etcdr_restore_engine::quote;
use etcdr_schemas::report::{
    DefectOutcome, DrillCheck, DrillDefects, DrillOutcome, DrillReport, DrillRun, DrillStage,
    DrillStep, PlantedDefect,
};

use crate::{output, prose};

/// The verdict first, then each scenario.
pub(super) fn human(report: &DrillReport) -> String {
    let mut lines = vec![prose::hanging(&report.summary, 2)];
    for run in &report.scenarios {
        lines.push(String::new());
        lines.extend(scenario(run));
    }
    lines.join("\n")
}

fn scenario(run: &DrillRun) -> Vec<String> {
    let fact = |name: &str, value: &str| prose::hanging(&format!("{name:<14}{value}"), 14);
    let etcd = run.etcd_version.as_deref().unwrap_or("none");
    let name = format!("{}, {} member(s) of etcd {etcd}", name(run), run.members);
    let mut lines = vec![fact("scenario", &name)];
    if let Some(snapshot) = &run.snapshot {
        let size = output::bytes(snapshot.db_size);
        match &snapshot.moment {
            Some(moment) => {
                let text = format!("{moment}, revision {}, {size}", snapshot.revision);
                lines.push(fact("moment", &text));
                lines.push(fact("after", &format!("snapshot {}", snapshot.id)));
            }
            None => {
                let name = snapshot.file.clone().unwrap_or_else(|| snapshot.id.to_string());
                lines.push(fact("snapshot", &format!("{name}, {size}")));
            }
        }
    }
    if let Some(rto) = run.rto_seconds {
        let steps = run.steps.iter().filter(|step| step.step <= DrillStage::Healthy);
        let steps: Vec<_> = steps.map(step).collect();
        lines.push(fact("back in", &format!("{rto:.1} s: {}", steps.join(", "))));
    }
    if let Some(lost) = run.rpo.map(|rpo| {
        let age = rpo.age_seconds.map(|age| format!("the last {}", time(age)));
        let revisions = rpo.revisions_behind.map(|behind| format!("{behind} revisions"));
        age.into_iter().chain(revisions).collect::<Vec<_>>().join(", ")
    }) && !lost.is_empty()
    {
        lines.push(fact("would be lost", &lost));
    }
    lines.extend(run.commands.iter().map(|command| fact("typed", command)));
    lines.push(table(&run.checks));
    lines
}

/// As it is typed.
fn name(run: &DrillRun) -> String {
    let name = serde_json::to_value(run.scenario).ok();
    name.and_then(|name| Some(name.as_str()?.to_owned())).unwrap_or_default()
}

fn step(step: &DrillStep) -> String {
    let name = match step.step {
        DrillStage::List => "list",
        DrillStage::Fetch => "fetch",
        DrillStage::Write => "write",
        DrillStage::Prove => "prove",
        DrillStage::Boot => "boot",
        DrillStage::Healthy => "healthy",
        DrillStage::Checks => "checks",
    };
    format!("{name} {:.1}", step.seconds)
}

fn time(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        7200..172_800 => format!("{} h", seconds / 3600),
        _ => format!("{} days", seconds / 86_400),
    }
}

fn table(checks: &[DrillCheck]) -> String {
    let row = |check: &DrillCheck| {
        let outcome = match check.outcome {
            DrillOutcome::Passed => "ok",
            DrillOutcome::Warning => "warning",
            DrillOutcome::Failed => "FAILED",
            DrillOutcome::Unchecked => "unchecked",
        };
        // What passed needs no second number.
        let text = match check.outcome {
            DrillOutcome::Passed => check.found.clone(),
            _ if check.is_skipped() => check.note.clone().unwrap_or_default(),
            _ => format!("{}; expected: {}", check.found, check.expected),
        };
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        [check.name.clone(), outcome.to_owned(), text]
    };
    let rows: Vec<_> = checks.iter().map(row).collect();
    output::table([("CHECK", 0), ("OUTCOME", 0), ("FOUND", 0)], &rows)
}

/// Defect, the check that must find it, and whether it did.
pub(super) fn defects(report: &DrillDefects) -> String {
    let row = |defect: &PlantedDefect| {
        let outcome = match defect.outcome {
            DefectOutcome::Found => "found",
            DefectOutcome::Missed => "MISSED",
            DefectOutcome::NotApplicable => "nothing to compare",
        };
        let said = defect.said.split_whitespace().collect::<Vec<_>>().join(" ");
        [defect.name.clone(), defect.check.clone(), outcome.to_owned(), said]
    };
    let rows: Vec<_> = report.defects.iter().map(row).collect();
    output::table([("DEFECT", 0), ("CHECK", 0), ("OUTCOME", 0), ("SAID", 1)], &rows)
}

/// How to start and ask what was kept.
pub(super) fn how_to_look(place: &Path) {
    let dir = quote(&place.display().to_string());
    output::say(format!("kept: {}", place.display()));
    output::say(format!("    cd {dir} && sh start.sh   # starts its members, until Ctrl-C"));
    output::say(format!(
        "    etcdctl --endpoints unix://{}/a:2379 get --prefix /",
        place.display()
    ));
    output::say("    where etcd asks for a user: --user root:drill");
    output::say("    etcdr drill --clean   # removes it");
}
