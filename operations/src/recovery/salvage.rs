//! Recovers the last writes of a stopped member from its data directory, even a damaged one.
//!
//! ```text
//! choose a base ─▶ replay the WAL ─▶ compare with the backups ─▶ report
//! ```
//! [`assess`] and [`add_advice`] only read. [`crate::recovery::restore::open_with_replay`] builds the
//! database.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use etcdr_schemas::report::{
    InspectReport, RejectedBase, Salvage, SalvageAdvice, Severity, WalPosition,
};
use etcdr_schemas::{Notice, Progress, Revision};
use tokio::task::spawn_blocking;

pub use crate::Error;
use crate::snapshots::resolve::Resolver;
use backups::Backups;
use choice::Choice;
use member_dir::MemberDir;

mod advice;
pub(crate) mod backups;
pub(crate) mod choice;
pub(crate) mod member_dir;
pub(crate) mod notices;

/// How to replay a WAL. The default uses the directory's own WAL and only its own intact data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplayOptions {
    /// A WAL directory, or the data directory that contains it. A snapshot needs it; for a data
    /// directory it replaces `member/wal`.
    pub wal: Option<PathBuf>,
    /// Whether a WAL with the cluster's whole history may be replayed on an empty database.
    pub allow_empty_base: bool,
    /// Whether the readable records of a corrupt database may be used if nothing recovers more.
    pub allow_data_loss: bool,
}

/// What a data directory yields without a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assessment {
    /// The owner of the WAL and its last term and index, if any of it is readable.
    pub wal: Option<WalPosition>,
    /// The best base and the result of the replay, or `None` if no base is usable.
    pub salvage: Option<Salvage>,
    /// The bases that cannot be used.
    pub rejected_bases: Vec<RejectedBase>,
    /// The highest revision on any page of the database, if it is corrupt. Without one,
    /// [`ReplayOptions::allow_data_loss`] recovers nothing.
    pub newest_readable_revision: Option<Revision>,
    /// What a restore would report as uncertain or lost.
    pub notices: Vec<Notice>,
}

impl Assessment {
    fn of(choice: &Choice) -> Self {
        let salvage = choice.report();
        let notices = salvage.iter().flat_map(|salvage| notices::of_replay(salvage, &choice.wal));
        Self {
            wal: choice.wal.position(),
            notices: notices.collect(),
            salvage,
            rejected_bases: choice.rejected.clone(),
            newest_readable_revision: choice.newest_readable_revision,
        }
    }
}

/// Checks a data directory and replays its WAL without writing to it. It reads the whole database,
/// and may use a temporary file of about the size of the WAL in `scratch`.
///
/// # Errors
/// Fails if etcd is running on the directory, or if a file cannot be read for a reason other than
/// damage.
pub async fn assess(
    data_dir: &Path,
    options: &ReplayOptions,
    scratch: &Path,
    progress: &Arc<dyn Progress>,
) -> Result<Assessment, Error> {
    let dir = MemberDir::new(data_dir, options.wal.as_deref());
    Ok(Assessment::of(&choose(&dir, options, scratch, progress).await?))
}

/// Adds the command that recovers the most from a data directory and the configured repository to
/// the directory's report, unless etcd is running on it.
///
/// # Errors
/// Fails if a file cannot be read for a reason other than damage.
pub async fn add_advice(
    resolver: &Resolver<'_>,
    report: &mut InspectReport,
    data_dir: &Path,
    wal_dir: Option<&Path>,
) -> Result<(), Error> {
    let absolute_wal_dir = wal_dir.map(std::path::absolute).transpose()?;
    let dir = MemberDir::new(&std::path::absolute(data_dir)?, absolute_wal_dir.as_deref());
    if dir.is_in_use()? {
        return Ok(());
    }

    let options = ReplayOptions { allow_empty_base: true, ..ReplayOptions::default() };
    let choice = choose(&dir, &options, &resolver.scratch, &resolver.progress).await?;
    let assessment = Assessment::of(&choice);
    let backups = Backups::find(resolver, assessment.wal.map(|wal| wal.cluster_id)).await;

    let summary = backups.map(|backups| backups.map(|backups| backups.summary(&choice.wal)));
    let is_complete = assessment.salvage.as_ref().is_some_and(|salvage| salvage.stop.is_none());
    let next = advice::next_step(&dir, report.ok && is_complete, &assessment, &summary);

    // The standard advice for damage assumes a snapshot, and a live cluster to take another from.
    for finding in report.findings.iter_mut().filter(|found| found.severity == Severity::Damage) {
        finding.advice = next.to_string();
        finding.commands = next.commands().cloned().collect();
    }
    let (next, next_parts) = next.into_fields();
    let Assessment { wal, salvage, .. } = assessment;
    report.advice = Some(SalvageAdvice { wal, salvage, next, next_parts });
    Ok(())
}

pub(crate) async fn choose(
    dir: &MemberDir,
    options: &ReplayOptions,
    scratch: &Path,
    progress: &Arc<dyn Progress>,
) -> Result<Choice, Error> {
    let dir = dir.clone();
    let allow_empty_base = options.allow_empty_base;
    let scratch = scratch.to_owned();
    let progress = Arc::clone(progress);
    let choose = move || Choice::of_directory(&dir, allow_empty_base, &scratch, progress.as_ref());
    Ok(spawn_blocking(choose).await??)
}
