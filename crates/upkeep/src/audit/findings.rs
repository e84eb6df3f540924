//! Collects an audit's findings within a fixed memory limit.

use std::collections::BTreeMap;

use etcdr_schemas::report::{Finding, Severity};

/// The maximum number of findings with the same code that a report lists.
const MAX_LISTED_PER_CODE: u64 = 1_000;

/// A collection that counts all findings, but stores at most [`MAX_LISTED_PER_CODE`] for each code.
#[derive(Debug, Clone, Default)]
pub(super) struct Findings {
    list: Vec<Finding>,
    counts_by_code: BTreeMap<String, u64>,
    worst_severity: Option<Severity>,
}

impl Findings {
    pub(super) fn add(&mut self, finding: Finding) {
        self.worst_severity = self.worst_severity.max(Some(finding.severity));
        let count = self.counts_by_code.entry(finding.code.clone()).or_default();
        *count = count.saturating_add(1);
        if *count <= MAX_LISTED_PER_CODE {
            self.list.push(finding);
        }
    }

    pub(super) fn extend(&mut self, findings: impl IntoIterator<Item = Finding>) {
        findings.into_iter().for_each(|finding| self.add(finding));
    }

    /// Adds `unlisted` to the count for `code`, without storing any findings.
    pub(super) fn add_unlisted_count(&mut self, code: &str, unlisted: u64) {
        if unlisted > 0 {
            let count = self.counts_by_code.entry(code.to_owned()).or_default();
            *count = count.saturating_add(unlisted);
        }
    }

    /// Applies `edit` to the stored findings with `code`. It may change their severity.
    pub(super) fn revise(&mut self, code: &str, edit: impl FnMut(&mut Finding)) {
        self.list.iter_mut().filter(|finding| finding.code == code).for_each(edit);
        self.worst_severity = self.list.iter().map(|finding| finding.severity).max();
    }

    pub(super) fn list(&self) -> &[Finding] {
        &self.list
    }

    pub(super) const fn counts_by_code(&self) -> &BTreeMap<String, u64> {
        &self.counts_by_code
    }

    pub(super) const fn worst_severity(&self) -> Option<Severity> {
        self.worst_severity
    }
}

#[cfg(test)]
mod tests {
    use super::super::kinds;
    use super::*;

    #[test]
    fn frequent_findings_are_capped_without_displacing_rare_ones() {
        let mut findings = Findings::default();
        findings.extend((0..5_000).map(|n| kinds::IMAGE_PART.at(n.to_string(), "x")));
        findings.add(kinds::IMAGE_MISSING.at("y", "gone"));

        assert_eq!(findings.list().len(), 1_001);
        assert_eq!(findings.counts_by_code()["image.part"], 5_000);
        assert_eq!(findings.worst_severity(), Some(Severity::Damage));
    }
}
