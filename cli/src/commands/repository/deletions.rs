//! `etcdr repository accept --deletions`: lists the deletions that are not signed, and signs them.

use etcdr_repository::Repository;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{UnsignedDeletionsReport, UnsignedPage};
use etcdr_schemas::{ExitCode, HasNotices as _, NoticeKind};

use super::no_signing_key_error;
use crate::commands::rerun::CommandLine;
use crate::failure::Result;
use crate::options::Global;
use crate::output;

pub(super) async fn run(global: &Global, repository: Repository, yes: bool) -> Result<ExitCode> {
    let repository = repository.with_signer(global.settings.signing_key()?);
    repository.require_cluster(&global.cluster).await?;
    let unsigned = repository.unsigned_deletions(&global.cluster).await?;
    if yes {
        let signer = repository.signer().ok_or_else(no_signing_key_error)?;
        repository.sign_deletions(&unsigned, signer).await?;
    }

    let warnings = unsigned.unusable.iter().map(|page| {
        NoticeKind::PruneUnsigned.with(format!("cannot sign {}: {}", page.key, page.reason))
    });
    let report = UnsignedDeletionsReport {
        cluster: global.cluster.clone(),
        dry_run: !yes,
        pages: unsigned.pages,
        warnings: Vec::new(),
        notices: Vec::new(),
    }
    .with_notices(warnings);

    output::print_notices(&report.notices, global.quiet);
    let code = if report.warnings.is_empty() { ExitCode::Done } else { ExitCode::Warnings };
    let has_key = repository.signer().is_some();
    output::print(global.output, report, |report| render_text(report, has_key))?;
    Ok(code)
}

fn render_text(report: &UnsignedDeletionsReport, has_key: bool) -> String {
    if report.pages.is_empty() {
        return format!("cluster {} has no deletions to sign", report.cluster);
    }

    let rows: Vec<_> = report.pages.iter().flat_map(page_rows).collect();
    let columns = [("DELETED", 0), ("AT", 0), ("BY", 1), ("SIGNATURE", 0), ("REASON", 2)];
    let table = output::render_table(columns, &rows);
    if !report.dry_run {
        return format!("{table}\nsigned {}", counted(rows.len(), "deletion"));
    }

    let mut command = CommandLine::current().with_flag("--yes").into_command();
    if !has_key {
        command = command.args(["--signing-key", "FILE"]);
    }
    format!("{table}\nIf all of these deletions were intended, sign them:\n  {command}")
}

fn page_rows(page: &UnsignedPage) -> Vec<[String; 5]> {
    let signature = if page.bad_signature { "INVALID" } else { "none" };
    let mut deletions = Vec::new();
    for entry in &page.contents.snapshots {
        let by = entry.by.as_deref().unwrap_or("-");
        deletions.push((entry.id.to_string(), entry.noted_at, by, entry.reason.as_str()));
    }
    for changes in &page.contents.changes {
        let what = format!("changes of {} up to revision {}", changes.timeline, changes.until);
        deletions.push((what, changes.noted_at, "-", "-"));
    }

    let rows = deletions.into_iter().map(|(what, at, by, reason)| {
        let at = at.format("%Y-%m-%d %H:%M:%S UTC").to_string();
        [what, at, by.to_owned(), signature.to_owned(), reason.to_owned()]
    });
    rows.collect()
}
