//! Describes a job, which is one process that runs tests, and its outcome.

use std::path::PathBuf;
use std::time::Duration;

use crate::table::TestId;

/// The exit code of a script whose scenario cannot run on this machine.
const CANNOT_RUN: i32 = 77;

#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) name: String,
    pub(crate) lane: Lane,
    pub(crate) work: Work,
    /// The row of the table that this job runs.
    pub(crate) row: Option<TestId>,
}

#[derive(Debug)]
pub(crate) enum Work {
    Tests { suite: String, names: Vec<String> },
    Command(Vec<String>),
}

/// The kind of a job, which determines what may run beside it. Jobs start in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lane {
    /// Work without time limits, which gets the CPU time that the tests leave idle.
    Background,
    /// A single test from the table.
    Long,
    /// The tests of one product crate, which mostly compute.
    Unit,
    /// The tests against real etcd, which mostly wait.
    EndToEnd,
    /// Work that needs the machine to itself, such as the tests in modules named `timing`.
    Alone,
    Kube,
    Systemd,
}

#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) name: String,
    pub(crate) verdict: JobVerdict,
    pub(crate) elapsed: Duration,
    /// The checks that could not run, each as `TEST: REASON`.
    pub(crate) skips: Vec<String>,
    pub(crate) log_path: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JobVerdict {
    Passed,
    /// Nothing failed, but the job's row was not checked completely.
    Skipped,
    Failed,
}

impl Job {
    /// Judges a finished job. A job of many tests passes even if some of them skip a check.
    pub(crate) fn verdict(&self, exit_code: Option<i32>, skips: &[String]) -> JobVerdict {
        match exit_code {
            Some(0 | CANNOT_RUN) if self.row.is_some() && !skips.is_empty() => JobVerdict::Skipped,
            Some(0) => JobVerdict::Passed,
            _ => JobVerdict::Failed,
        }
    }
}
