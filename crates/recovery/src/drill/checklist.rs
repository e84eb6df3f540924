//! Collects the check results of one scenario.

use std::fmt::Display;

use etcdr_schemas::Revision;
use etcdr_schemas::report::{DrillCheck, DrillOutcome, DrillVerdict};

use super::abort::ScenarioAbort;

/// The results of the checks so far, in the order in which they ran.
#[derive(Debug, Clone, Default)]
pub(super) struct DrillCheckResults(Vec<DrillCheck>);

impl DrillCheckResults {
    /// Records a check that passes if `expected` and `found` format to the same text.
    pub(super) fn record_comparison(
        &mut self,
        name: &str,
        expected: impl Display,
        found: impl Display,
    ) {
        let expected = expected.to_string();
        let found = found.to_string();
        self.record(name, expected == found, expected, found);
    }

    /// Records a comparison of HashKVs. The report is stored unencrypted, so it has no hash.
    pub(super) fn record_hashes(&mut self, name: &str, revision: Revision, are_equal: bool) {
        let expected = format!("the same HashKV at revision {revision}");
        let found = if are_equal { expected.clone() } else { "another HashKV".to_owned() };
        self.record(name, are_equal, expected, found);
    }

    /// Records a check as passed or failed.
    pub(super) fn record(
        &mut self,
        name: &str,
        passed: bool,
        expected: impl Into<String>,
        found: impl Into<String>,
    ) {
        let outcome = if passed { DrillOutcome::Passed } else { DrillOutcome::Failed };
        self.add(name, outcome, expected.into(), found.into(), None);
    }

    /// Records a check that was skipped because there was nothing to compare.
    pub(super) fn record_skipped(&mut self, name: &str, expected: impl Into<String>, reason: &str) {
        let found = "not compared".to_owned();
        self.add(name, DrillOutcome::Unchecked, expected.into(), found, Some(reason.to_owned()));
    }

    /// Attaches a note to the most recently recorded check.
    pub(super) fn annotate_last_check(&mut self, note: impl Into<String>) {
        if let Some(last) = self.0.last_mut() {
            last.note = Some(note.into());
        }
    }

    /// Records a problem that needs attention but does not make the backup bad.
    pub(super) fn record_warning(&mut self, name: &str, expected: &str, found: impl Into<String>) {
        self.add(name, DrillOutcome::Warning, expected.to_owned(), found.into(), None);
    }

    /// Records the check that ended the scenario early.
    pub(super) fn record_abort(&mut self, abort: &ScenarioAbort) {
        self.0.push(abort.to_drill_check());
    }

    fn add(
        &mut self,
        name: &str,
        outcome: DrillOutcome,
        expected: String,
        found: String,
        note: Option<String>,
    ) {
        let skipped = (outcome == DrillOutcome::Unchecked).then_some(true);
        self.0.push(DrillCheck { name: name.to_owned(), outcome, expected, found, note, skipped });
    }

    /// Returns the verdict implied by the worst recorded outcome.
    pub(super) fn verdict(&self) -> DrillVerdict {
        let has_outcome = |outcome| self.0.iter().any(|check| check.outcome == outcome);
        match (has_outcome(DrillOutcome::Failed), has_outcome(DrillOutcome::Warning)) {
            (true, _) => DrillVerdict::BackupBad,
            (false, true) => DrillVerdict::ProvenWithWarnings,
            (false, false) => DrillVerdict::Proven,
        }
    }

    pub(super) fn into_checks(self) -> Vec<DrillCheck> {
        self.0
    }
}
