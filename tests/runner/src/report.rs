//! Prints the summary of a run.

use std::env;
use std::fs::{self, File};
use std::io::Write as _;
use std::time::Duration;

use anyhow::Result;

use crate::contain::LEFT_BEHIND;
use crate::job::{JobVerdict, Outcome};

const LINES_PER_PANIC: usize = 7;
const MAX_EXCERPT_LINES: usize = 40;
const MAX_EXCERPT_COLUMNS: usize = 300;

/// Returns `true` if no job has failed, and not all of them were skipped.
pub(crate) fn is_success(outcomes: &[Outcome]) -> bool {
    count(outcomes, JobVerdict::Failed) == 0 && count(outcomes, JobVerdict::Passed) > 0
}

pub(crate) fn skips(outcomes: &[Outcome]) -> Vec<String> {
    let mut skips: Vec<_> = outcomes.iter().flat_map(|outcome| outcome.skips.clone()).collect();
    skips.sort();
    skips.dedup();
    skips
}

/// Prints the skipped checks, the time of each job and the failures. The failures come last,
/// because a CI service may show only the end of the output.
pub(crate) fn print(
    outcomes: &[Outcome],
    planned_jobs: usize,
    build_time: Duration,
    total_time: Duration,
) -> Result<()> {
    let skips = skips(outcomes);
    if !skips.is_empty() {
        println!("\nSkipped on this host:\n  {}", skips.join("\n  "));
    }

    let mut stages = vec![format!("{:5} s  build", build_time.as_secs())];
    stages.extend(outcomes.iter().map(describe_time));
    for outcome in outcomes.iter().filter(|outcome| outcome.verdict == JobVerdict::Failed) {
        stages.push(format!("\n{} FAILED; see {}", outcome.name, outcome.log_path.display()));
        stages.extend(excerpt(&fs::read_to_string(&outcome.log_path)?));
    }
    println!("\n{}\n", stages.join("\n"));

    println!(
        "{} after {} s. Jobs: {} passed, {} failed, {} skipped, {} not started.",
        if is_success(outcomes) { "Passed" } else { "FAILED" },
        total_time.as_secs(),
        count(outcomes, JobVerdict::Passed),
        count(outcomes, JobVerdict::Failed),
        count(outcomes, JobVerdict::Skipped),
        planned_jobs - outcomes.len(),
    );

    append_for_caller("ETCDR_TEST_SKIP_LOG", &skips)?;
    append_for_caller("ETCDR_STAGE_LOG", &stages)
}

fn count(outcomes: &[Outcome], verdict: JobVerdict) -> usize {
    outcomes.iter().filter(|outcome| outcome.verdict == verdict).count()
}

fn describe_time(outcome: &Outcome) -> String {
    let remark = match outcome.verdict {
        JobVerdict::Passed => "",
        JobVerdict::Skipped => ", SKIPPED",
        JobVerdict::Failed => ", FAILED",
    };
    format!("{:5} s  {}{remark}", outcome.elapsed.as_secs(), outcome.name)
}

/// Returns the leftover processes and the start of each panic, or else the end of the log.
fn excerpt(log: &str) -> Vec<String> {
    let lines: Vec<&str> = log.lines().collect();
    let mut selected: Vec<_> = lines.iter().filter(|line| line.starts_with(LEFT_BEHIND)).collect();
    for (index, line) in lines.iter().enumerate() {
        if line.starts_with("thread '") && line.contains(" panicked at ") {
            selected.extend(lines[index..].iter().take(LINES_PER_PANIC));
        }
    }
    if selected.is_empty() {
        selected.extend(&lines[lines.len().saturating_sub(MAX_EXCERPT_LINES)..]);
    }

    selected.truncate(MAX_EXCERPT_LINES);
    selected.iter().map(|line| line.chars().take(MAX_EXCERPT_COLUMNS).collect()).collect()
}

/// Appends lines to the file that `variable` names, if this run is part of a larger one.
fn append_for_caller(variable: &str, lines: &[String]) -> Result<()> {
    let Some(path) = env::var_os(variable) else { return Ok(()) };
    let mut file = File::options().create(true).append(true).open(path)?;
    Ok(lines.iter().try_for_each(|line| writeln!(file, "{line}"))?)
}
