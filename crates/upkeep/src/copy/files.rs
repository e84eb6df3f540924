//! Copies external snapshots into a repository by importing each file. The manifest records the
//! time and name of the file, so that later runs can skip it.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use etcdr_backup::Error as BackupError;
use etcdr_backup::lookup::files::{self, ClusterFiles, Fetcher, FoundFile};
use etcdr_backup::save::import::{self, ImportRequest, TakenAt};
use etcdr_repository::{LoadedManifest, Recipients, Repository, unpack};
use etcdr_schemas::diagnose::wrap_in_io_error;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{CopiedSnapshot, CopyOutcome, CopyReport, CopyTotals, FileState};
use etcdr_schemas::{
    ClusterName, Diagnose as _, ExitCode, HasNotices as _, NoticeKind, SnapshotId,
};
use etcdr_setup::settings::Settings;
use etcdr_setup::{Clock, Error as SetupError};

use super::Wanted;
use crate::Error;

/// The parameters of a copy of external snapshots.
pub struct CopyFiles<'a> {
    /// The fetcher that downloads the files.
    pub fetcher: Fetcher<'a>,
    /// All snapshot files of the cluster.
    pub files: &'a ClusterFiles,
    /// The files to copy.
    pub wanted: Wanted,
    /// The destination repository.
    pub to: &'a Repository,
    /// The settings of the destination repository.
    pub target: &'a Settings,
    /// The name of the cluster in the destination.
    pub cluster: &'a ClusterName,
    /// A random seed for the IDs of the new snapshots.
    pub seed: u32,
    /// The etcdr version to record in the manifests.
    pub tool_version: &'a str,
}

impl CopyFiles<'_> {
    /// Reports what would be copied, without writing anything.
    ///
    /// # Errors
    /// Fails if the destination cannot be read.
    pub async fn plan(&self) -> Result<CopyReport, Error> {
        Ok(self.build_report(self.select_files().await?, true))
    }

    /// Copies the files that the destination lacks, newest first. Returns the report and the error
    /// that ended the copy early, if any.
    ///
    /// # Errors
    /// Fails if the destination cannot be read.
    pub async fn run(
        &self,
        recipients: Option<&Recipients>,
        clock: &Clock,
    ) -> Result<(CopyReport, Option<std::io::Error>), Error> {
        let mut rows = self.select_files().await?;
        let mut failure = None;
        for (file, row) in rows.iter_mut().filter(|(_, row)| row.outcome == CopyOutcome::Missing) {
            let fetched = match self.fetcher.fetch(file).await {
                Ok(fetched) => fetched,
                Err(error @ (BackupError::UnusableFile { .. } | BackupError::LockedFile(_))) => {
                    mark_rejected(row, &error);
                    continue;
                }
                Err(error) => {
                    failure = Some(wrap_in_io_error(error));
                    break;
                }
            };

            match self.import(&fetched, recipients, clock).await {
                Ok(id) => (row.id, row.outcome) = (id, CopyOutcome::Copied),
                Err(Error::Setup(SetupError::Engine(error)))
                    if error.exit_code() == ExitCode::Damaged =>
                {
                    mark_rejected(row, &file.unusable_error(FileState::Damaged, error.to_string()));
                }
                Err(error) => {
                    failure = Some(wrap_in_io_error(error));
                    break;
                }
            }
        }
        Ok((self.build_report(rows, false), failure))
    }

    /// Returns each selected file with its state in the destination.
    async fn select_files(&self) -> Result<Vec<(&FoundFile, CopiedSnapshot)>, Error> {
        let deleted = match self.wanted {
            Wanted::Named(_) => BTreeSet::new(),
            _ => self.to.ledger(self.cluster).await?.deleted_ids(),
        };
        let deleted_times = deleted.iter().map(SnapshotId::time).collect();

        let wanted = self.files.files.iter().filter(|file| match &self.wanted {
            Wanted::All => true,
            Wanted::Since(time) => file.facts.taken_at >= Some(*time),
            Wanted::Named(ids) => ids.contains(&file.facts.id),
        });

        let times: BTreeSet<_> = wanted.clone().map(file_time_for_manifest).collect();
        let mut ids = self.to.list(self.cluster).await?.ids;
        // If a file's time is unknown, its snapshot ID has the time of the import, so any ID may
        // match.
        ids.retain(|id| times.contains(&Some(id.time())) || times.contains(&None));
        let (manifests, _unusable) = self.to.manifests(self.cluster, &ids).await;
        Ok(wanted.map(|file| (file, file_report_entry(file, &manifests, &deleted_times))).collect())
    }

    /// Imports a downloaded file into the destination, and returns the new snapshot ID.
    async fn import(
        &self,
        fetched: &files::FetchedFile,
        recipients: Option<&Recipients>,
        clock: &Clock,
    ) -> Result<SnapshotId, Error> {
        let facts = &fetched.file.facts;
        let request = ImportRequest {
            cluster: self.cluster.clone(),
            label: format!("{}/{}", self.fetcher.repository.url(), facts.name),
            seal: self.target.seal(recipients.cloned()),
            signing_key: self.target.signing_key()?,
            nonce: facts.id.nonce() ^ self.seed,
            tool_version: self.tool_version.to_owned(),
            taken_at: facts.taken_at.map_or(TakenAt::Unknown, TakenAt::Said),
        };

        let chunks = Box::new(unpack::open(&fetched.path())?);
        let saved = import::import(self.to, request, chunks, clock, self.fetcher.progress).await?;
        Ok(saved.manifest.id)
    }

    fn build_report(&self, rows: Vec<(&FoundFile, CopiedSnapshot)>, dry_run: bool) -> CopyReport {
        let mut snapshots: Vec<_> = rows.into_iter().map(|(_, row)| row).collect();
        let mut totals = CopyTotals::default();
        for row in &snapshots {
            match row.outcome {
                CopyOutcome::Missing if !dry_run => totals.missing += 1,
                CopyOutcome::Missing | CopyOutcome::Copied => {
                    totals.copied += 1;
                    totals.copied_bytes = totals.copied_bytes.saturating_add(row.stored_size);
                }
                CopyOutcome::There => totals.there += 1,
                CopyOutcome::DeletedThere => totals.deleted_there += 1,
                CopyOutcome::Damaged | CopyOutcome::Refused => totals.damaged += 1,
                CopyOutcome::Gone | CopyOutcome::Incomplete => {}
            }
        }

        let is_named = matches!(self.wanted, Wanted::Named(_));
        snapshots.retain(|row| is_named || row.outcome != CopyOutcome::There);
        let older = (self.files.older > 0 && !is_named).then_some(self.files.older);
        CopyReport {
            from: self.fetcher.repository.url(),
            to: self.to.location().to_string(),
            cluster: self.cluster.clone(),
            dry_run,
            snapshots,
            totals,
            changes: None,
            warnings: Vec::new(),
            notices: Vec::new(),
        }
        .with_notices(older.map(|count| {
            NoticeKind::CopyOlderFiles.with(format!("skipped {}", counted(count, "older file")))
        }))
    }
}

/// Returns a file's time as a manifest would record it, or `None` if the time is unknown.
fn file_time_for_manifest(FoundFile { facts, .. }: &FoundFile) -> Option<DateTime<Utc>> {
    facts.taken_at.map(|_| facts.id.time())
}

/// Builds the report row for a file, given the destination's manifests and the times of its deleted
/// snapshots.
fn file_report_entry(
    file: &FoundFile,
    manifests: &[LoadedManifest],
    deleted_times: &BTreeSet<DateTime<Utc>>,
) -> CopiedSnapshot {
    let name_suffix = format!("/{}", file.facts.name.rsplit('/').next().unwrap_or_default());
    let mut manifests = manifests.iter().map(|loaded| &loaded.manifest);
    let copy = manifests.find(|manifest| {
        manifest.taken_at == file_time_for_manifest(file)
            && manifest.source.endpoint.ends_with(&name_suffix)
    });
    let (id, outcome) = match copy {
        Some(copy) => (copy.id, CopyOutcome::There),
        None if deleted_times.contains(&file.facts.id.time()) => {
            (file.facts.id, CopyOutcome::DeletedThere)
        }
        None => (file.facts.id, CopyOutcome::Missing),
    };

    let reason = Some(file.facts.name.clone());
    let mut row = CopiedSnapshot { id, stored_size: file.facts.size, outcome, reason };
    if let (CopyOutcome::Missing, Err(error)) = (outcome, file.check()) {
        mark_rejected(&mut row, &error);
    }
    row
}

/// Marks a row as corrupt, incomplete or rejected, depending on `error`.
fn mark_rejected(row: &mut CopiedSnapshot, error: &BackupError) {
    row.reason = Some(error.to_string());
    row.outcome = match error {
        BackupError::UnusableFile { state: FileState::Damaged, .. } => CopyOutcome::Damaged,
        BackupError::UnusableFile { state: FileState::Incomplete, .. } => CopyOutcome::Incomplete,
        _ => CopyOutcome::Refused,
    };
}
