//! Copies snapshots into another repository, byte by byte: nothing is decrypted.
//!
//! ```text
//! survey (both repositories) ─▶ rows (pure) ─▶ record, ledger ─▶ snapshots, newest first ─▶ holds
//! ```
//! What protects is copied, what deletes is not: each repository prunes by its own rules. A run
//! that is killed leaves whole snapshots, and the next one goes on with what is missing.

mod changes;
mod files;
mod survey;

use chrono::{DateTime, Utc};
use etcdr_repository::{
    Error as RepositoryError, HoldState, Origin, Repository, StoreFault, TransferError,
};
use etcdr_schemas::report::{CopiedSnapshot, CopyOutcome, CopyReport, CopyTotals};
use etcdr_schemas::repository::CopyRecord;
use etcdr_schemas::{
    ClusterName, Diagnose as _, ExitCode, HasNotices as _, Hold, Notice, NoticeKind, Progress,
    SnapshotId,
};

pub use changes::{CopiedUntil, CopyChanges};
pub use etcdr_repository::Turn;
pub use files::CopyFiles;
pub use survey::{Survey, Wanted};

use crate::Clock;
pub use crate::Error;
use crate::archive::{copy_hold, is_of_archive};

/// What is copied, and from where to where.
pub struct CopyRequest<'a> {
    /// Where the snapshots are.
    pub from: &'a Repository,
    /// Where they are copied to. Its key signs that these are copies, for readers with a public
    /// key.
    pub to: &'a Repository,
    /// The cluster.
    pub cluster: &'a ClusterName,
    /// Which of its snapshots.
    pub wanted: Wanted,
}

/// What a run works with.
pub struct Attendants<'a> {
    /// Asks for the time.
    pub clock: &'a Clock,
    /// Hears how far it is.
    pub progress: &'a dyn Progress,
    /// Is waited for before each part of an image.
    pub turn: &'a Turn,
    /// Whether to go on with the next snapshot.
    pub goes_on: &'a (dyn Fn() -> bool + Send + Sync),
}

/// What was copied, and why not all.
#[derive(Debug)]
pub struct Copied {
    /// What became of each snapshot.
    pub report: CopyReport,
    /// What ended the run early.
    pub failure: Option<Error>,
}

impl CopyRequest<'_> {
    /// What would be copied. Nothing is written.
    ///
    /// # Errors
    /// As [`Survey::take`].
    pub async fn plan(&self, now: DateTime<Utc>) -> Result<CopyReport, Error> {
        let survey = Survey::take(self.from, self.to, self.cluster, None).await?;
        Ok(self.report(&survey, survey.rows(&self.wanted, now), Vec::new(), true))
    }

    /// Copies what `survey` shows as missing, the newest first. What is damaged where it is, is not
    /// copied, and the others are.
    pub async fn run(&self, survey: &Survey, attendants: &Attendants<'_>) -> Copied {
        let mut rows = survey.rows(&self.wanted, (attendants.clock)());
        let mut run = Copying { request: self, warnings: Vec::new() };
        let mut failure = run.all(survey, &mut rows, attendants).await.err();
        if failure.is_none() {
            failure = run.holds(survey, &rows, (attendants.clock)()).await.err();
        }
        let warnings = run.warnings;
        Copied { report: self.report(survey, rows, warnings, false), failure }
    }

    fn target(&self, error: RepositoryError) -> Error {
        Error::target(self.to, error)
    }

    fn report(
        &self,
        survey: &Survey,
        snapshots: Vec<CopiedSnapshot>,
        mut warnings: Vec<Notice>,
        dry_run: bool,
    ) -> CopyReport {
        let unusable = survey.unusable().iter();
        warnings.extend(unusable.map(|one| {
            NoticeKind::ManifestUnusable.with(format!("skipped {}: {}", one.key, one.reason))
        }));
        let mut totals = CopyTotals { there: survey.there(), ..CopyTotals::default() };
        for row in &snapshots {
            let count = match row.outcome {
                CopyOutcome::Copied => &mut totals.copied,
                CopyOutcome::Missing if dry_run => &mut totals.copied,
                CopyOutcome::Missing => &mut totals.missing,
                CopyOutcome::DeletedThere => &mut totals.deleted_there,
                CopyOutcome::Damaged | CopyOutcome::Refused => &mut totals.damaged,
                CopyOutcome::There | CopyOutcome::Gone | CopyOutcome::Incomplete => continue,
            };
            *count = count.saturating_add(1);
            if matches!(row.outcome, CopyOutcome::Copied) || dry_run {
                totals.copied_bytes = totals.copied_bytes.saturating_add(row.stored_size);
            }
        }
        CopyReport {
            from: self.from.location().to_string(),
            to: self.to.location().to_string(),
            cluster: self.cluster.clone(),
            dry_run,
            snapshots,
            totals,
            changes: None,
            warnings: Vec::new(),
            notices: Vec::new(),
        }
        .with_notices(warnings)
    }
}

/// One run.
struct Copying<'a> {
    request: &'a CopyRequest<'a>,
    warnings: Vec<Notice>,
}

impl Copying<'_> {
    async fn all(
        &mut self,
        survey: &Survey,
        rows: &mut [CopiedSnapshot],
        attendants: &Attendants<'_>,
    ) -> Result<(), Error> {
        self.record(survey, (attendants.clock)()).await?;
        let missing = rows.iter().filter(|row| row.outcome == CopyOutcome::Missing);
        let coming: Vec<SnapshotId> = missing.map(|row| row.id).collect();
        if !coming.is_empty() {
            self.explain(survey, &coming, (attendants.clock)()).await?;
        }
        // One that is named and there is looked at, too: its image may be damaged.
        let due = |outcome| matches!(outcome, CopyOutcome::Missing | CopyOutcome::There);
        if !rows.iter().any(|row| due(row.outcome)) {
            return Ok(());
        }
        let bytes = rows.iter().filter(|row| due(row.outcome)).map(|row| row.stored_size);
        attendants.progress.begin("copying", Some(bytes.sum()));
        let mut done = Ok(());
        for row in rows.iter_mut().filter(|row| due(row.outcome)) {
            if !(attendants.goes_on)() {
                break;
            }
            match self.one(row, attendants).await {
                Ok((outcome, reason)) => (row.outcome, row.reason) = (outcome, reason),
                Err(error) => {
                    done = Err(error);
                    break;
                }
            }
        }
        attendants.progress.end();
        done
    }

    /// Notes in the ledger why there are gaps between the copies.
    async fn explain(
        &mut self,
        survey: &Survey,
        coming: &[SnapshotId],
        now: DateTime<Utc>,
    ) -> Result<(), Error> {
        let CopyRequest { from, to, cluster, .. } = self.request;
        let ledger = from.ledger(cluster).await.map_err(Error::CopySource)?;
        let origin = Origin { inventory: survey.inventory(), ledger: &ledger };
        let here = survey.ids_there();
        let explained = to.explain_gaps(cluster, origin, (&here, coming), now).await;
        if !explained.map_err(|error| self.target(error))? {
            let why = if to.deletes_unsigned() {
                "is not signed (pass --signing-key)"
            } else {
                "cannot be written"
            };
            self.warnings.push(NoticeKind::CopyDeletionLogIncomplete.with(format!(
                "the destination's deletion log {why}, so audits of the destination will report \
                 the snapshots that were not copied as missing"
            )));
        }
        Ok(())
    }

    async fn one(
        &mut self,
        row: &CopiedSnapshot,
        attendants: &Attendants<'_>,
    ) -> Result<(CopyOutcome, Option<String>), Error> {
        let id = &row.id;
        let CopyRequest { from, to, cluster, .. } = self.request;
        let original = match from.original(cluster, id).await {
            Err(RepositoryError::UnknownSnapshot { .. }) => return Ok((CopyOutcome::Gone, None)),
            Err(error) => return refused(error),
            Ok(original) => original,
        };
        match to.receive(from, &original, attendants.turn, attendants.progress).await {
            Ok(0) if row.outcome == CopyOutcome::There => Ok((CopyOutcome::There, None)),
            Ok(_) => Ok((CopyOutcome::Copied, None)),
            Err(TransferError::Target(error)) => Err(self.target(error)),
            // Pruned meanwhile: the manifest goes first.
            Err(TransferError::Source(RepositoryError::ImageMissing { .. }))
                if !from.has_manifest(cluster, id).await.map_err(Error::CopySource)? =>
            {
                Ok((CopyOutcome::Gone, None))
            }
            Err(TransferError::Source(error)) => refused(error),
        }
    }

    /// Records that manifests were written into other repositories and copied here on purpose: also
    /// of those that are here, whose record may have no signature yet.
    async fn record(&mut self, survey: &Survey, now: DateTime<Utc>) -> Result<(), Error> {
        let CopyRequest { to, cluster, .. } = self.request;
        let mut unsigned = false;
        for home in survey.homes().into_iter().filter(|home| *home != to.id()) {
            let record = CopyRecord {
                copy_of: home.to_owned(),
                repository_id: to.id().to_owned(),
                cluster: (*cluster).clone(),
                written_at: now,
            };
            let signed = to.record_copy(&record, to.signer()).await;
            unsigned |= !signed.map_err(|error| self.target(error))?;
        }
        if unsigned && to.checks_signatures() {
            return Err(Error::UnsignedCopy { location: to.location().to_string() });
        }
        if unsigned && !survey.inventory().objects.signatures.is_empty() {
            self.warnings.push(NoticeKind::CopyUnsigned.with(format!(
                "the snapshots are signed, but the record of their copy to {} is not. Hosts that \
                 verify signatures will therefore reject the copies. Run this command once with \
                 --signing-key",
                to.location()
            )));
        }
        Ok(())
    }

    /// Holds what is held where it comes from. Nothing is released.
    async fn holds(
        &self,
        survey: &Survey,
        rows: &[CopiedSnapshot],
        now: DateTime<Utc>,
    ) -> Result<(), Error> {
        let CopyRequest { from, to, cluster, .. } = self.request;
        let mut there = survey.ids_there();
        there
            .extend(rows.iter().filter(|row| row.outcome == CopyOutcome::Copied).map(|row| row.id));
        let held = from.holds(cluster, now).await.map_err(Error::CopySource)?;
        for (_, state) in held.into_iter().filter(|(id, _)| there.contains(id)) {
            let HoldState::Holds(held) = state else { continue };
            let copied = copy_hold(to, cluster, held, now).await;
            copied.map_err(|error| self.target(error))?;
        }
        for (old, new) in survey.replaced().filter(|(_, new)| there.contains(new)) {
            self.hold_instead(old, new, now).await.map_err(|error| self.target(error))?;
        }
        Ok(())
    }

    /// What the archive holds is the one that has taken the place of another. What people hold
    /// stays, too: nobody but they may end that.
    async fn hold_instead(
        &self,
        old: SnapshotId,
        new: SnapshotId,
        now: DateTime<Utc>,
    ) -> Result<(), RepositoryError> {
        let CopyRequest { to, cluster, .. } = self.request;
        if let Some(HoldState::Holds(held)) = to.hold_of(cluster, &old, now).await? {
            let of_archive = is_of_archive(&held);
            copy_hold(to, cluster, Hold { snapshot: new, ..held }, now).await?;
            if of_archive {
                to.release(cluster, &old).await?;
            }
        }
        Ok(())
    }

    fn target(&self, error: RepositoryError) -> Error {
        self.request.target(error)
    }
}

/// What an error of the source says of one snapshot. A store that fails is no fault of it.
fn refused(error: RepositoryError) -> Result<(CopyOutcome, Option<String>), Error> {
    match error.store_fault() {
        Some(StoreFault::Archived) | None => {
            let damaged = error.diagnosis().code == ExitCode::Damaged;
            let outcome = if damaged { CopyOutcome::Damaged } else { CopyOutcome::Refused };
            Ok((outcome, Some(error.to_string())))
        }
        Some(_) => Err(Error::CopySource(error)),
    }
}
