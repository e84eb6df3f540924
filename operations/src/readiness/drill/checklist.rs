//! The comparisons of one scenario, in the order in which they were made.

use std::fmt::Display;

use etcdr_schemas::report::{DrillCheck, DrillOutcome, DrillVerdict};

use super::abort::Abort;

/// What was compared so far.
#[derive(Debug, Clone, Default)]
pub(super) struct Checklist(Vec<DrillCheck>);

impl Checklist {
    /// Compares what was expected with what was found, by their texts.
    pub(super) fn equal(&mut self, name: &str, expected: impl Display, found: impl Display) {
        let (expected, found) = (expected.to_string(), found.to_string());
        self.holds(name, expected == found, expected, found);
    }

    /// Notes whether something is as expected.
    pub(super) fn holds(
        &mut self,
        name: &str,
        good: bool,
        expected: impl Into<String>,
        found: impl Into<String>,
    ) {
        let outcome = if good { DrillOutcome::Passed } else { DrillOutcome::Failed };
        self.add(name, outcome, expected.into(), found.into(), None);
    }

    /// Notes that there was nothing to compare with.
    pub(super) fn unchecked(&mut self, name: &str, expected: impl Into<String>, why: &str) {
        let (outcome, found) = (DrillOutcome::Unchecked, "not compared".to_owned());
        self.add(name, outcome, expected.into(), found, Some(why.to_owned()));
    }

    /// Says something of the comparison that was noted last.
    pub(super) fn remark(&mut self, note: impl Into<String>) {
        if let Some(last) = self.0.last_mut() {
            last.note = Some(note.into());
        }
    }

    /// Notes something that needs a look, and is no fault of the backup.
    pub(super) fn warning(&mut self, name: &str, expected: &str, found: impl Into<String>) {
        self.add(name, DrillOutcome::Warning, expected.to_owned(), found.into(), None);
    }

    /// Notes what ended the scenario.
    pub(super) fn abort(&mut self, abort: &Abort) {
        self.0.push(abort.as_check());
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

    pub(super) fn verdict(&self) -> DrillVerdict {
        let any = |outcome| self.0.iter().any(|check| check.outcome == outcome);
        match (any(DrillOutcome::Failed), any(DrillOutcome::Warning)) {
            (true, _) => DrillVerdict::BackupBad,
            (false, true) => DrillVerdict::ProvenWithWarnings,
            (false, false) => DrillVerdict::Proven,
        }
    }

    pub(super) fn into_checks(self) -> Vec<DrillCheck> {
        self.0
    }
}
