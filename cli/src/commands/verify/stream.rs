//! `etcdr verify --stream`: verifies the change archive.

use etcdr_backup::archive::reading::check::{UNCHECKED, check};
use etcdr_repository::Identities;
use etcdr_schemas::ExitCode;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{Level, StreamVerifyReport};
use etcdr_schemas::units::format_bytes;
use etcdr_upkeep::exit_code;

use super::super::stream::{EMPTY_ARCHIVE_MESSAGE, render_archived_ranges};
use super::print_findings;
use crate::failure::Result;
use crate::options::Global;
use crate::resolve::new_recovery_point_finder;
use crate::{output, progress};

/// Verifies the cluster's change archive at `level`, and prints the report.
pub(super) async fn verify_change_archive(global: &Global, level: Level) -> Result<ExitCode> {
    let repository = global.open_repository().await?;
    let identities = match level {
        Level::Manifest | Level::Object => Identities::default(),
        _ => global.load_identities()?,
    };

    let finder = new_recovery_point_finder(global, &repository, &identities);
    let progress = progress::for_stderr(global.quiet);
    let report = check(&finder, level, &progress).await?;

    let code = exit_code::of_archive_verification(&report);
    print_findings(&report.findings);
    output::print(global.output, report, render_text)?;
    Ok(code)
}

fn render_text(report: &StreamVerifyReport) -> String {
    if report.parts.is_empty() {
        return EMPTY_ARCHIVE_MESSAGE.to_owned();
    }

    let StreamVerifyReport { segments, rows, level, .. } = report;
    let verdict = if report.ok { "valid" } else { "DAMAGED" };
    let changes = counted(rows, "change");
    let segments = counted(segments, "segment");
    let size = format_bytes(report.bytes);

    let mut text = render_archived_ranges(&report.parts);
    text.push_str(&format!("\n{changes} in {segments} ({size})"));
    for revision in &report.proven {
        text.push_str(&format!("\nrevision {revision} matches the HashKV that a member reported"));
    }
    text.push_str(&format!("\nthe change archive is {verdict} at level {level}"));
    if report.findings.iter().any(|finding| finding.code == UNCHECKED.code) {
        text.push_str(", as far as it could be read");
    }
    text
}
