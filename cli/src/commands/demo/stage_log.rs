//! Times the stages of the demo, and prints them to stderr.

use std::time::Instant;

use etcdr_schemas::report::DemoStage;

use crate::failure::Result;
use crate::output;

/// The demo stages that have finished.
pub(super) struct DemoStageLog {
    quiet: bool,
    stages: Vec<DemoStage>,
}

impl DemoStageLog {
    pub(super) const fn new(quiet: bool) -> Self {
        Self { quiet, stages: Vec::new() }
    }

    /// Runs and times one stage, and prints its outcome. `work` returns a value for the caller and
    /// a description of the outcome.
    pub(super) async fn run_stage<T>(
        &mut self,
        name: &str,
        work: impl Future<Output = Result<(T, String)>>,
    ) -> Result<T> {
        if !self.quiet {
            output::print_stderr_raw(&format!("\n{}. {name}", self.stages.len() + 1));
        }
        let started_at = Instant::now();
        let (value, outcome) = work.await?;
        let seconds = started_at.elapsed().as_secs_f64();

        if !self.quiet {
            output::print_stderr(format!("   {outcome} ({seconds:.1} s)"));
        }
        self.stages.push(DemoStage { name: name.to_owned(), seconds, outcome });
        Ok(value)
    }

    /// Returns the finished stages for the report.
    pub(super) fn into_stages(self) -> Vec<DemoStage> {
        self.stages
    }
}
