//! Copies files that another program has written: each becomes a snapshot, as by an import. Its
//! manifest has the time and the name of the file, so a second run knows what is there already.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use etcdr_repository::{LoadedManifest, Recipients, Repository, unpack};
use etcdr_schemas::diagnose::carry;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{CopiedSnapshot, CopyOutcome, CopyReport, CopyTotals, FileState};
use etcdr_schemas::{
    ClusterName, Diagnose as _, ExitCode, HasNotices as _, NoticeKind, SnapshotId,
};

use super::Wanted;
use crate::backup::import::{self, ImportRequest, TakenAt};
use crate::setup::settings::Settings;
use crate::snapshots::files::{self, ClusterFiles, Fetcher, FoundFile};
use crate::{Clock, Error};

/// Which files are copied where.
pub struct CopyFiles<'a> {
    /// Gets the files.
    pub fetcher: Fetcher<'a>,
    /// All files of the cluster.
    pub files: &'a ClusterFiles,
    /// Which of them.
    pub wanted: Wanted,
    /// Where to.
    pub to: &'a Repository,
    /// The settings of that repository.
    pub target: &'a Settings,
    /// The name of the cluster there.
    pub cluster: &'a ClusterName,
    /// Random: the ids of the new snapshots come from it.
    pub seed: u32,
    /// Version recorded in manifests.
    pub tool_version: &'a str,
}

impl CopyFiles<'_> {
    /// What would be copied.
    ///
    /// # Errors
    /// When the target cannot be read.
    pub async fn plan(&self) -> Result<CopyReport, Error> {
        Ok(self.report(self.rows().await?, true))
    }

    /// Copies what is not there, the newest first. Gives what ended the run early, too.
    ///
    /// # Errors
    /// When the target cannot be read.
    pub async fn run(
        &self,
        recipients: Option<&Recipients>,
        clock: &Clock,
    ) -> Result<(CopyReport, Option<std::io::Error>), Error> {
        let (mut rows, mut failure) = (self.rows().await?, None);
        for (file, row) in rows.iter_mut().filter(|(_, row)| row.outcome == CopyOutcome::Missing) {
            let fetched = match self.fetcher.fetch(file).await {
                Ok(fetched) => fetched,
                Err(error @ (Error::UnusableFile { .. } | Error::LockedFile(_))) => {
                    refuse(row, &error);
                    continue;
                }
                Err(error) => {
                    failure = Some(carry(error));
                    break;
                }
            };
            match self.import(&fetched, recipients, clock).await {
                Ok(id) => (row.id, row.outcome) = (id, CopyOutcome::Copied),
                Err(Error::Engine(error)) if error.exit_code() == ExitCode::Damaged => {
                    refuse(row, &file.unusable(FileState::Damaged, error.to_string()));
                }
                Err(error) => {
                    failure = Some(carry(error));
                    break;
                }
            }
        }
        Ok((self.report(rows, false), failure))
    }

    async fn rows(&self) -> Result<Vec<(&FoundFile, CopiedSnapshot)>, Error> {
        let deleted = match self.wanted {
            Wanted::Named(_) => BTreeSet::new(),
            _ => self.to.ledger(self.cluster).await?.deleted_ids(),
        };
        let deleted = deleted.iter().map(SnapshotId::time).collect();
        let wanted = self.files.files.iter().filter(|file| match &self.wanted {
            Wanted::All => true,
            Wanted::Since(time) => file.facts.taken_at >= Some(*time),
            Wanted::Named(ids) => ids.contains(&file.facts.id),
        });
        let times: BTreeSet<_> = wanted.clone().map(taken).collect();
        let mut ids = self.to.list(self.cluster).await?.ids;
        // A file of an unknown time has the time of its import in its id.
        ids.retain(|id| times.contains(&Some(id.time())) || times.contains(&None));
        let (there, _unusable) = self.to.manifests(self.cluster, &ids).await;
        Ok(wanted.map(|file| (file, row(file, &there, &deleted))).collect())
    }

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

    fn report(&self, rows: Vec<(&FoundFile, CopiedSnapshot)>, dry_run: bool) -> CopyReport {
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
        let named = matches!(self.wanted, Wanted::Named(_));
        snapshots.retain(|row| named || row.outcome != CopyOutcome::There);
        let older = (self.files.older > 0 && !named).then_some(self.files.older);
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

/// The time of a file, as a manifest records it.
fn taken(FoundFile { facts, .. }: &FoundFile) -> Option<DateTime<Utc>> {
    facts.taken_at.map(|_| facts.id.time())
}

fn row(
    file: &FoundFile,
    there: &[LoadedManifest],
    deleted: &BTreeSet<DateTime<Utc>>,
) -> CopiedSnapshot {
    let name = format!("/{}", file.facts.name.rsplit('/').next().unwrap_or_default());
    let mut there = there.iter().map(|loaded| &loaded.manifest);
    let copy = there.find(|it| it.taken_at == taken(file) && it.source.endpoint.ends_with(&name));
    let (id, outcome) = match copy {
        Some(copy) => (copy.id, CopyOutcome::There),
        None if deleted.contains(&file.facts.id.time()) => {
            (file.facts.id, CopyOutcome::DeletedThere)
        }
        None => (file.facts.id, CopyOutcome::Missing),
    };
    let reason = Some(file.facts.name.clone());
    let mut row = CopiedSnapshot { id, stored_size: file.facts.size, outcome, reason };
    if let (CopyOutcome::Missing, Err(error)) = (outcome, file.check()) {
        refuse(&mut row, &error);
    }
    row
}

fn refuse(row: &mut CopiedSnapshot, error: &Error) {
    row.reason = Some(error.to_string());
    row.outcome = match error {
        Error::UnusableFile { state: FileState::Damaged, .. } => CopyOutcome::Damaged,
        Error::UnusableFile { state: FileState::Incomplete, .. } => CopyOutcome::Incomplete,
        _ => CopyOutcome::Refused,
    };
}
