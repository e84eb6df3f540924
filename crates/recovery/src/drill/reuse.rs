//! Decides whether the report of an earlier drill can replace a new drill.

use etcdr_schemas::report::{DrillReport, DrillVerdict};

use super::request::DrillRequest;

impl DrillRequest {
    /// Returns `true` if the report has a verdict on every requested scenario, with at least the
    /// requested number of members. The age of the report is not considered.
    #[must_use]
    pub fn is_covered_by(&self, report: &DrillReport) -> bool {
        let was_run = |scenario| {
            let mut runs = report.scenarios.iter();
            runs.any(|run| run.scenario == scenario && run.members >= self.members)
        };
        report.verdict != DrillVerdict::NotCarriedOut && self.scenarios.iter().copied().all(was_run)
    }
}
