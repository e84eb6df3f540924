//! Judges the source of a recovery by its semantic verification, for `recover` and for drills.

use etcdr_restore_engine::check::structure::is_damage_beyond_freelist;
use etcdr_schemas::SnapshotId;
use etcdr_schemas::report::{Finding, VerifyReport};

use crate::Error;

/// Fails if `report` shows that the stored data `name` is corrupt.
pub fn require_intact(name: &str, report: &VerifyReport) -> Result<(), Error> {
    match first_corruption(report) {
        Some(finding) => Err(Error::CorruptSource { name: name.to_owned(), finding }),
        None => Ok(()),
    }
}

/// Like [`require_intact`], for a database that etcdr has built from a base and later changes.
///
/// A defect in etcdr's own output is no evidence against its input, so the source is corrupt only
/// if `verify_base` finds that. Otherwise, nothing justifies falling back to older data. `snapshot`
/// is the base, if that is a snapshot.
pub async fn require_intact_output(
    name: &str,
    report: &VerifyReport,
    snapshot: Option<SnapshotId>,
    verify_base: impl Future<Output = Result<Option<VerifyReport>, Error>>,
) -> Result<(), Error> {
    let Some(finding) = first_corruption(report) else { return Ok(()) };
    if let Some(base) = verify_base.await? {
        require_intact(name, &base)?;
    }
    Err(Error::OutputRejected { name: name.to_owned(), finding, snapshot })
}

fn first_corruption(report: &VerifyReport) -> Option<String> {
    let Finding { code, place, message, .. } =
        report.findings.iter().find(|finding| is_damage_beyond_freelist(finding))?;
    Some(format!("{code}: {place}: {message}"))
}

#[cfg(test)]
mod tests {
    use etcdr_restore_engine::semantic::kinds;
    use etcdr_schemas::report::{FindingKind, Level};
    use etcdr_schemas::{Diagnose as _, ExitCode};

    use super::*;

    fn report_with(kind: FindingKind) -> VerifyReport {
        VerifyReport {
            subject: String::new(),
            level: Level::Semantic,
            passed: Vec::new(),
            findings: vec![kind.at("bucket key", "planted")],
            ok: false,
            revision: None,
            plain_size: None,
            contents: None,
        }
    }

    /// Only `Damaged` lets a recovery fall back to older data, or a drill blame the backup.
    #[tokio::test]
    async fn built_database_is_corrupt_only_if_its_base_is() {
        let defect = kinds::VERSION;
        let harmless = kinds::COMPACTION_BEYOND;
        for (output, base, expected) in [
            (harmless, Some(defect), None),
            (defect, Some(defect), Some(ExitCode::Damaged)),
            (defect, Some(harmless), Some(ExitCode::NotCovered)),
            (defect, None, Some(ExitCode::NotCovered)),
        ] {
            let verify_base = async { Ok(base.map(report_with)) };
            let result =
                require_intact_output("now", &report_with(output), None, verify_base).await;
            assert_eq!(result.err().map(|error| error.exit_code()), expected);
        }
    }
}
