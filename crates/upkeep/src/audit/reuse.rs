//! Decides whether the report of an earlier audit can replace a new audit.

use etcdr_schemas::report::{AuditReport, AuditSample, Level};

use super::choose::Selection;

impl Selection {
    /// Returns `true` if `report` comes from an audit with this selection. The age of the report is
    /// not considered. `has_files` is set for a repository of external snapshots.
    ///
    /// An unset level or sample means the default, so a shallower or sampled audit does not match.
    #[must_use]
    pub fn is_covered_by(mut self, report: &AuditReport, has_files: bool) -> bool {
        self.level.get_or_insert(if has_files { Level::Structure } else { Level::Object });
        self.sample.get_or_insert(AuditSample::All);
        self.matches(&report.settings)
    }
}
