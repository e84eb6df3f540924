//! Recovers the last writes of a stopped member from its data directory, even if it is corrupt.
//!
//! ```text
//! choose a base ─▶ replay the WAL ─▶ compare with the backups ─▶ report
//! ```
//! The *base* is the database on which the WAL is replayed. [`assess`] and [`advise`] only read
//! the directory. [`open_with_replay`](crate::restore::open_with_replay) builds the new database.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use base_selection::ReplayBaseSelection;
use etcdr_backup::lookup::Resolver;
use etcdr_schemas::report::{
    FindingKind, InspectReport, RejectedBase, Salvage, SalvageAdvice, Severity, WalPosition,
};
use etcdr_schemas::{Notice, Progress, Revision};
use member_dir::MemberDir;
use tokio::task::spawn_blocking;

use crate::Error;

mod advice;
pub(crate) mod backups;
pub(crate) mod base_selection;
mod forced;
pub(crate) mod member_dir;
pub mod notices;
pub mod plan;

/// The finding for a database that passes every check, but is not the result of its WAL.
const DATABASE_CONTRADICTS_WAL: FindingKind =
    FindingKind { code: "db.wal.conflict", severity: Severity::Damage, advice: "", commands: &[] };

/// Options for replaying a WAL. By default, only the directory's own WAL and intact data are used.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplayOptions {
    /// A WAL directory, or a data directory that contains one. It is required to replay on a
    /// snapshot. For a data directory, it is used instead of `member/wal`.
    pub wal: Option<PathBuf>,
    /// Whether a WAL that contains the cluster's entire history may be replayed on an empty
    /// database.
    pub allow_empty_base: bool,
    /// Whether to use the readable records of a corrupt database if no other base recovers more.
    pub allow_data_loss: bool,
}

/// A summary of the data that can be recovered from a data directory without a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assessment {
    /// The WAL's owner, last term and last index, or `None` if no part of the WAL is readable.
    pub wal: Option<WalPosition>,
    /// The best base and the result of the replay, or `None` if no base is usable.
    pub salvage: Option<Salvage>,
    /// The bases that cannot be used, with the reasons.
    pub rejected_bases: Vec<RejectedBase>,
    /// The highest revision on any page of the database, if the database is corrupt. If this is
    /// `None`, [`ReplayOptions::allow_data_loss`] recovers nothing.
    pub newest_readable_revision: Option<Revision>,
    /// The notices about uncertain or lost data that a restore would report.
    pub notices: Vec<Notice>,
}

impl Assessment {
    fn from_selection(selection: &ReplayBaseSelection) -> Self {
        let salvage = selection.salvage_report();
        let notices =
            salvage.iter().flat_map(|salvage| notices::wal_replay_notices(salvage, selection));
        Self {
            wal: selection.wal_survey.position(),
            notices: notices.collect(),
            salvage,
            rejected_bases: selection.rejected_bases.clone(),
            newest_readable_revision: selection.newest_readable_revision,
        }
    }
}

/// Determines how much can be recovered from a data directory by replaying its WAL, without writing
/// to the directory. Reads the whole database, and may create a temporary file in `scratch` that is
/// about as large as the WAL.
///
/// # Errors
/// Fails if etcd is running on the directory, or if a file cannot be read for a reason other than
/// corruption.
pub async fn assess(
    data_dir: &Path,
    options: &ReplayOptions,
    scratch: &Path,
    progress: &Arc<dyn Progress>,
) -> Result<Assessment, Error> {
    let dir = MemberDir::new(data_dir, options.wal.as_deref());
    Ok(Assessment::from_selection(&select_base_database(&dir, options, scratch, progress).await?))
}

/// Adds advice to a data directory's inspection report: the command that recovers the most data
/// from the directory and the configured repository. Returns the notices of the WAL replay that
/// this command would perform. Does nothing if etcd is running on the directory.
///
/// # Errors
/// Fails if a file cannot be read for a reason other than corruption.
pub async fn advise(
    resolver: &Resolver<'_>,
    report: &mut InspectReport,
    data_dir: &Path,
    wal_dir: Option<&Path>,
) -> Result<Vec<Notice>, Error> {
    let absolute_wal_dir = wal_dir.map(std::path::absolute).transpose()?;
    let dir = MemberDir::new(&std::path::absolute(data_dir)?, absolute_wal_dir.as_deref());
    if dir.is_in_use()? {
        return Ok(Vec::new());
    }

    let options = ReplayOptions { allow_empty_base: true, ..ReplayOptions::default() };
    let selection =
        select_base_database(&dir, &options, &resolver.scratch, &resolver.progress).await?;
    if let Some(conflict) = &selection.database_conflict {
        report.findings.insert(0, DATABASE_CONTRADICTS_WAL.at("member/snap/db", conflict));
        report.ok = false;
        report.status = None;
    }

    let sources = advice::RestoreSources::plan(resolver, &dir, selection).await?;
    let (next, notices) = sources.recommend(&dir, report.ok);

    // Replace the standard advice for corruption, which assumes that the file is a snapshot and
    // that a live cluster can provide a new one.
    for finding in report.findings.iter_mut().filter(|finding| finding.severity == Severity::Damage)
    {
        finding.advice = next.clone();
    }

    let salvage = sources.local.map(|local| local.salvage);
    report.advice = Some(SalvageAdvice { wal: sources.wal, salvage, next });
    Ok(notices)
}

/// Selects the best base in a data directory and replays the WAL on it, on a blocking thread.
pub(crate) async fn select_base_database(
    dir: &MemberDir,
    options: &ReplayOptions,
    scratch: &Path,
    progress: &Arc<dyn Progress>,
) -> Result<ReplayBaseSelection, Error> {
    let dir = dir.clone();
    let allow_empty_base = options.allow_empty_base;
    let scratch = scratch.to_owned();
    let progress = Arc::clone(progress);
    let select = move || {
        ReplayBaseSelection::from_directory(&dir, allow_empty_base, &scratch, progress.as_ref())
    };
    Ok(spawn_blocking(select).await??)
}
