//! `etcdr verify --stream`: checks what is archived between the snapshots.

use etcdr_operations::archive::check::check;
use etcdr_operations::exit_code;
use etcdr_repository::Identities;
use etcdr_schemas::ExitCode;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{Level, StreamVerifyReport};

use super::super::stream::{NONE, table};
use super::say_findings;
use crate::failure::Result;
use crate::options::Global;
use crate::resolve::finder;
use crate::{output, progress};

/// Checks the stream of the cluster at a level.
pub(super) async fn verify(global: &Global, level: Level) -> Result<ExitCode> {
    let repository = global.open().await?;
    let identities = match level {
        Level::Manifest | Level::Object => Identities::default(),
        _ => global.identities()?,
    };
    let finder = finder(global, &repository, &identities);
    let progress = progress::for_stderr(global.quiet);
    let report = check(&finder, level, &progress).await?;
    let code = exit_code::of_archive_verification(&report);
    say_findings(&report.findings);
    output::print(global.output, report, human)?;
    Ok(code)
}

fn human(report: &StreamVerifyReport) -> String {
    if report.parts.is_empty() {
        return NONE.to_owned();
    }
    let StreamVerifyReport { segments, rows, level, .. } = report;
    let verdict = if report.ok { "valid" } else { "DAMAGED" };
    let rows = counted(rows, "change");
    let segments = counted(segments, "segment");
    let size = output::bytes(report.bytes);
    let mut text = table(&report.parts);
    text.push_str(&format!("\n{rows} in {segments} ({size})"));
    for revision in &report.proven {
        text.push_str(&format!("\nrevision {revision} matches the HashKV that a member reported"));
    }
    text.push_str(&format!("\nthe change archive is {verdict} at level {level}"));
    text
}
