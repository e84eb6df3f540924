//! Selects, builds and runs the tests. `scripts/test` starts it in the workspace root.
//!
//! Unlike `cargo test`, it runs several test executables at once, fails if one leaves a process
//! behind, and records when the tests outside the gate last passed. No test is retried.
#![expect(clippy::disallowed_methods, reason = "`contain` ends the processes of each job")]

mod contain;
mod git;
mod job;
mod launch;
mod plan;
mod report;
mod schedule;
mod suites;
mod table;

use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{env, fs, io};

use anyhow::{Context as _, Result};

use crate::job::{Job, JobVerdict, Outcome};
use crate::launch::Launcher;
use crate::plan::{Inventory, Tier};
use crate::suites::Workspace;
use crate::table::{Pass, Table};

const USAGE: &str = "\
usage: scripts/test TIER [FILTER...]

  quick           the tests without #[ignore]
  extended        the rest of the gate's tests, and those that quick skipped
  all             both
  check           all and lint; packaging, promtool and hosts only if changed
  check-extended  extended and lint
  versions        the tests whose behavior depends on the etcd version
  long            the Rust tests in tests/last-passed.txt
  kube, systemd   the host scenarios in that table
  stale           the oldest rows of that table, for 30 minutes

A filter selects the tests whose path contains it, including long ones.
The full name of a host scenario selects only that scenario.";

/// The variables that change what a test covers. With one of them, a pass is not recorded.
const COVERAGE_VARIABLES: [&str; 5] = [
    "ETCDR_BIN",
    "ETCDR_TEST_HISTORIES",
    "ETCDR_TEST_ROUNDS",
    "ETCDR_TEST_SCALE",
    "ETCDR_TEST_SEED",
];

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let result = match args.split_first() {
        Some((first, command)) if first == "contain" => contain::run(command),
        Some((first, filters)) if let Some(tier) = Tier::parse(first) => run_tier(tier, filters),
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    result.unwrap_or_else(|error| {
        eprintln!("test: {error:#}");
        ExitCode::from(2)
    })
}

fn run_tier(tier: Tier, filters: &[String]) -> Result<ExitCode> {
    let started = Instant::now();
    let time_limit = (tier == Tier::Stale).then(stale_time_limit).transpose()?;
    let commit = if tier.records_passes() { recordable_commit() } else { None };
    let table = Table::read()?;
    let workspace = Workspace::read()?;
    let skipped_path = workspace.profile_dir.join("skipped-tests");

    let suites = match tier {
        Tier::Kube | Tier::Systemd => Vec::new(),
        _ => workspace.suites_for(filters),
    };
    let may_run_scenarios = suites.is_empty() || tier == Tier::Stale;
    let build = workspace.build(&suites, may_run_scenarios)?;
    let build_time = started.elapsed();

    let inventory = Inventory {
        tests: build.list_tests()?,
        rows: table.rows,
        skipped_by_quick: match fs::read_to_string(&skipped_path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            read => read.with_context(|| format!("cannot read {}", skipped_path.display()))?,
        },
    };
    let jobs = plan::plan(tier, filters, &inventory, git::has_changed)?;
    let job_count = jobs.len();

    let launcher = Launcher::new(&build, &workspace.profile_dir)?;
    let outcomes = schedule::run(
        jobs,
        time_limit,
        |job| launcher.run(job),
        |job, outcome| record_pass(job, outcome, commit.as_ref()),
    )?;

    if tier == Tier::Quick && filters.is_empty() {
        fs::write(&skipped_path, report::skips(&outcomes).join("\n"))?;
    }
    report::print(&outcomes, job_count, build_time, started.elapsed())?;
    Ok(if report::is_success(&outcomes) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the time after which the `stale` tier starts no further row.
fn stale_time_limit() -> Result<Duration> {
    let minutes = env::var("ETCDR_TEST_STALE_MINUTES").map_or(Ok(30), |text| text.parse::<u32>());
    Ok(Duration::from_secs(60) * minutes.context("cannot parse ETCDR_TEST_STALE_MINUTES")?)
}

/// Returns the commit that a pass is recorded for, or explains why there is none.
fn recordable_commit() -> Option<git::Commit> {
    if let Some(name) = COVERAGE_VARIABLES.iter().find(|name| env::var_os(name).is_some()) {
        println!("{} is not updated, because {name} is set.", table::PATH);
        return None;
    }
    let commit = git::unmodified_head(table::PATH);
    if commit.is_none() {
        println!("{} is not updated, because there are uncommitted changes.", table::PATH);
    }
    commit
}

/// Updates the table at once, so that an interrupted run keeps its results.
fn record_pass(job: &Job, outcome: &Outcome, commit: Option<&git::Commit>) -> Result<()> {
    let (Some(id), JobVerdict::Passed, Some(commit)) = (&job.row, outcome.verdict, commit) else {
        return Ok(());
    };
    let mut table = Table::read()?;
    table.record(id, Pass { commit: commit.clone(), seconds: outcome.elapsed.as_secs() });
    table.write()
}
