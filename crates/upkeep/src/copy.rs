//! Copies snapshots to another repository byte for byte, without decrypting them.
//!
//! ```text
//! survey both repositories ─▶ select (pure) ─▶ copy record, deletion log
//!     ─▶ snapshots, newest first ─▶ holds
//! ```
//!
//! Holds are copied, but deletions are not: each repository is pruned by its own rules. An
//! interrupted run leaves only complete snapshots, and the next run copies the rest. Small
//! snapshots are copied side by side, because the deletion log already explains any that is absent.

mod changes;
mod files;
mod survey;

pub use changes::{CopiedUntil, CopyChanges};
use chrono::{DateTime, Utc};
pub use etcdr_backup::archive::Wanted;
use etcdr_backup::archive::copy_hold_if_stronger;
use etcdr_repository::TransferThrottle;
use etcdr_repository::holds::holders::is_archive_hold;
use etcdr_repository::ledger::GapEntries;
use etcdr_repository::{
    Error as RepositoryError, HoldState, Origin, Repository, StoreFault, TransferError,
};
use etcdr_schemas::report::{CopiedSnapshot, CopyOutcome, CopyReport, CopyTotals};
use etcdr_schemas::repository::CopyRecord;
use etcdr_schemas::{
    ClusterName, Diagnose as _, ExitCode, HasNotices as _, Hold, Notice, NoticeKind, Progress,
    SnapshotId, Subcommand, message,
};
use etcdr_setup::Clock;
pub use files::CopyFiles;
pub use survey::Survey;

use crate::Error;

/// The parameters of a copy between two repositories.
pub struct CopyRequest<'a> {
    /// The source repository.
    pub from: &'a Repository,
    /// The destination repository. Its signing key signs the record that authorizes the copies, for
    /// hosts that verify signatures.
    pub to: &'a Repository,
    /// The name of the cluster.
    pub cluster: &'a ClusterName,
    /// The snapshots to copy.
    pub wanted: Wanted,
}

/// The clock, progress reporter and flow control for a copy.
pub struct CopyContext<'a> {
    /// The source of the current time.
    pub clock: &'a Clock,
    /// The receiver of progress updates.
    pub progress: &'a dyn Progress,
    /// A callback that is awaited before each part of the snapshot data is transferred.
    pub turn: &'a TransferThrottle,
    /// A callback that is called before each snapshot. The copy stops if it returns `false`.
    pub goes_on: &'a (dyn Fn() -> bool + Send + Sync),
}

/// The result of a copy, which may be incomplete.
#[derive(Debug)]
pub struct Copied {
    /// The outcome for each snapshot.
    pub report: CopyReport,
    /// The error that ended the copy early, if any.
    pub failure: Option<Error>,
}

impl CopyRequest<'_> {
    /// Reports what would be copied, without writing anything.
    ///
    /// # Errors
    /// Returns the errors of [`Survey::take`].
    pub async fn plan(&self, now: DateTime<Utc>) -> Result<CopyReport, Error> {
        let survey = Survey::take(self.from, self.to, self.cluster, None).await?;
        Ok(self.build_report(&survey, survey.rows(&self.wanted, now), Vec::new(), true))
    }

    /// Copies the snapshots that `survey` shows as missing, newest first. Snapshots that are
    /// corrupt in the source are skipped.
    pub async fn run(&self, survey: &Survey, context: &CopyContext<'_>) -> Copied {
        let mut rows = survey.rows(&self.wanted, (context.clock)());
        let mut run = RepositoryCopy { request: self, warnings: Vec::new() };
        let mut failure = run.copy_snapshots(survey, &mut rows, context).await.err();
        if failure.is_none() {
            failure = run.copy_holds(survey, &rows, (context.clock)()).await.err();
        }

        Copied { report: self.build_report(survey, rows, run.warnings, false), failure }
    }

    fn wrap_target_error(&self, error: RepositoryError) -> Error {
        Error::from_copy_target_error(self.to, error)
    }

    fn build_report(
        &self,
        survey: &Survey,
        snapshots: Vec<CopiedSnapshot>,
        mut warnings: Vec<Notice>,
        dry_run: bool,
    ) -> CopyReport {
        let unusable = survey.unusable().iter();
        warnings.extend(unusable.map(|manifest| {
            NoticeKind::ManifestUnusable
                .with(format!("skipped {}: {}", manifest.key, manifest.reason))
        }));

        let mut totals = CopyTotals { there: survey.count_in_target(), ..CopyTotals::default() };
        for row in &snapshots {
            let count = match row.outcome {
                CopyOutcome::Missing if !dry_run => &mut totals.missing,
                CopyOutcome::Missing | CopyOutcome::Copied => {
                    totals.copied_bytes = totals.copied_bytes.saturating_add(row.stored_size);
                    &mut totals.copied
                }
                CopyOutcome::DeletedThere => &mut totals.deleted_there,
                CopyOutcome::Damaged | CopyOutcome::Refused => &mut totals.damaged,
                CopyOutcome::There | CopyOutcome::Gone | CopyOutcome::Incomplete => continue,
            };
            *count = count.saturating_add(1);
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

/// A copy in progress, with the warnings collected so far.
struct RepositoryCopy<'a> {
    request: &'a CopyRequest<'a>,
    warnings: Vec<Notice>,
}

impl RepositoryCopy<'_> {
    /// Copies the snapshots in `rows`, and records each outcome in its row.
    async fn copy_snapshots(
        &mut self,
        survey: &Survey,
        rows: &mut [CopiedSnapshot],
        context: &CopyContext<'_>,
    ) -> Result<(), Error> {
        self.record_origin_repositories(survey, (context.clock)()).await?;
        let CopyRequest { from, to, cluster, .. } = self.request;
        // Without these records, the destination only keeps an alarm, so the copy continues.
        if let Err(error) = Box::pin(to.copy_accepted_losses(from, cluster)).await {
            tracing::warn!(%error, "cannot copy the accepted losses");
        }

        let missing = rows.iter().filter(|row| row.outcome == CopyOutcome::Missing);
        let missing_ids: Vec<SnapshotId> = missing.map(|row| row.id).collect();
        if !missing_ids.is_empty() {
            self.log_uncopied_as_deleted(survey, &missing_ids, (context.clock)()).await?;
        }

        // A snapshot selected by name is checked even if the destination has it, because its data
        // may be corrupt.
        let needs_transfer = |outcome| matches!(outcome, CopyOutcome::Missing | CopyOutcome::There);
        if !rows.iter().any(|row| needs_transfer(row.outcome)) {
            return Ok(());
        }

        let bytes =
            rows.iter().filter(|row| needs_transfer(row.outcome)).map(|row| row.stored_size);
        context.progress.begin("copying", Some(bytes.sum()));
        let run = &*self;
        let due = rows.iter_mut().filter(|row| needs_transfer(row.outcome));
        let copies = due.take_while(|_| (context.goes_on)()).map(|row| {
            let bytes = row.stored_size;
            let copy = async move {
                (row.outcome, row.reason) = run.copy_snapshot(row, context).await?;
                Ok(())
            };
            (bytes, copy)
        });
        let (_, result) = to.overlap_copies(from).complete_sized(copies).await;
        context.progress.end();
        result
    }

    /// Adds entries to the destination's deletion log for snapshots that will not be copied, so
    /// that audits accept the gaps in the manifest chain.
    async fn log_uncopied_as_deleted(
        &mut self,
        survey: &Survey,
        missing_ids: &[SnapshotId],
        now: DateTime<Utc>,
    ) -> Result<(), Error> {
        let CopyRequest { from, to, cluster, .. } = self.request;
        let ledger = from.ledger(cluster).await.map_err(Error::CopySource)?;
        let origin = Origin { inventory: survey.inventory(), ledger: &ledger };
        let in_target = survey.ids_in_target();
        let entries = to.explain_gaps(cluster, origin, (&in_target, missing_ids), now).await;
        let effect = "so audits of the destination will report the snapshots that were not copied \
                      as missing";
        let warning = match entries.map_err(|error| self.wrap_target_error(error))? {
            GapEntries::Complete => return Ok(()),
            GapEntries::Refused => {
                format!("the destination's deletion log cannot be written, {effect}").into()
            }
            GapEntries::Unsigned => {
                let accept = Subcommand::RepositoryAccept.args(["--deletions", "--repository"]);
                message![
                    format!(
                        "the destination's deletion log is not signed (pass --signing-key), \
                         {effect}. To sign it, run "
                    ),
                    accept.value(to.location())
                ]
            }
        };
        self.warnings.push(NoticeKind::CopyDeletionLogIncomplete.with(warning));
        Ok(())
    }

    /// Copies one snapshot. Returns the outcome and, if the snapshot was rejected, the reason.
    async fn copy_snapshot(
        &self,
        row: &CopiedSnapshot,
        context: &CopyContext<'_>,
    ) -> Result<(CopyOutcome, Option<String>), Error> {
        let id = &row.id;
        let CopyRequest { from, to, cluster, .. } = self.request;
        let original = match from.original(cluster, id).await {
            Err(RepositoryError::UnknownSnapshot { .. }) => return Ok((CopyOutcome::Gone, None)),
            Err(error) => return classify_source_error(error),
            Ok(original) => original,
        };

        match to.receive(from, &original, context.turn, context.progress).await {
            Ok(0) if row.outcome == CopyOutcome::There => Ok((CopyOutcome::There, None)),
            Ok(_) => Ok((CopyOutcome::Copied, None)),
            Err(TransferError::Target(error)) => Err(self.wrap_target_error(error)),
            // The snapshot was pruned during the copy if its manifest is gone too, because a prune
            // deletes the manifest first.
            Err(TransferError::Source(RepositoryError::ImageMissing { .. }))
                if !from.has_manifest(cluster, id).await.map_err(Error::CopySource)? =>
            {
                Ok((CopyOutcome::Gone, None))
            }
            Err(TransferError::Source(error)) => classify_source_error(error),
        }
    }

    /// Writes a copy record for each repository that the snapshots originate from, to show that
    /// they were copied deliberately.
    ///
    /// This includes snapshots that the destination already has, because their record may not be
    /// signed yet.
    async fn record_origin_repositories(
        &mut self,
        survey: &Survey,
        now: DateTime<Utc>,
    ) -> Result<(), Error> {
        let CopyRequest { to, cluster, .. } = self.request;
        let mut has_unsigned_record = false;
        for origin_id in
            survey.origin_repository_ids().into_iter().filter(|origin_id| *origin_id != to.id())
        {
            let record = CopyRecord {
                copy_of: origin_id.to_owned(),
                repository_id: to.id().to_owned(),
                cluster: (*cluster).clone(),
                written_at: now,
            };
            let is_signed = to.record_copy(&record, to.signer()).await;
            has_unsigned_record |= !is_signed.map_err(|error| self.wrap_target_error(error))?;
        }

        if has_unsigned_record && to.checks_signatures() {
            return Err(Error::UnsignedCopy { location: to.location().to_string() });
        }
        if has_unsigned_record && !survey.inventory().objects.signatures.is_empty() {
            self.warnings.push(NoticeKind::CopyUnsigned.with(format!(
                "the snapshots are signed, but the record of their copy to {} is not. Hosts that \
                 verify signatures will therefore reject the copies. Run this command once with \
                 --signing-key",
                to.location()
            )));
        }
        Ok(())
    }

    /// Copies the source's holds on the snapshots that the destination has. A hold that was
    /// released in the source stays in the destination.
    async fn copy_holds(
        &mut self,
        survey: &Survey,
        rows: &[CopiedSnapshot],
        now: DateTime<Utc>,
    ) -> Result<(), Error> {
        let CopyRequest { from, to, cluster, .. } = self.request;
        let mut in_target = survey.ids_in_target();
        let copied_rows = rows.iter().filter(|row| row.outcome == CopyOutcome::Copied);
        in_target.extend(copied_rows.map(|row| row.id));

        let holds = from.holds(cluster, now).await.map_err(Error::CopySource)?;
        let mut copies = Vec::new();
        for (id, state) in holds.into_iter().filter(|(id, _)| in_target.contains(id)) {
            if let HoldState::Unreadable(reason) = &state {
                self.warnings.push(NoticeKind::HoldUnreadable.with(format!(
                    "cannot copy the hold on {id}, so the destination may prune that snapshot: \
                     {reason}"
                )));
            }
            let HoldState::Holds(hold) = state else { continue };
            copies.push(copy_hold_if_stronger(to, cluster, hold, now));
        }
        let (_, result) = to.overlap_copies(from).complete(copies).await;
        result.map_err(|error| self.wrap_target_error(error))?;

        let replaced: Vec<_> =
            survey.replaced_snapshots().filter(|(_, new)| in_target.contains(new)).collect();
        if replaced.is_empty() {
            return Ok(());
        }
        let old_ids: Vec<_> = replaced.iter().map(|(old, _)| *old).collect();
        let held = to.holds_including(cluster, &old_ids, now).await;
        let held = held.map_err(|error| self.wrap_target_error(error))?;
        for (old, new) in replaced {
            if !held.contains_key(&old) {
                continue;
            }
            self.copy_hold_to_replacement(old, new, now)
                .await
                .map_err(|error| self.wrap_target_error(error))?;
        }
        Ok(())
    }

    /// Copies the destination's hold on `old` to the replacement snapshot `new`.
    ///
    /// If the change archive owns the hold, the hold on `old` is released. A user's hold stays,
    /// because only the user may release it.
    async fn copy_hold_to_replacement(
        &self,
        old: SnapshotId,
        new: SnapshotId,
        now: DateTime<Utc>,
    ) -> Result<(), RepositoryError> {
        let CopyRequest { to, cluster, .. } = self.request;
        if let Some(HoldState::Holds(hold)) = to.hold_of(cluster, &old, now).await? {
            let is_archive_hold = is_archive_hold(&hold);
            copy_hold_if_stronger(to, cluster, Hold { snapshot: new, ..hold }, now).await?;
            if is_archive_hold {
                to.release(cluster, &old).await?;
            }
        }
        Ok(())
    }

    fn wrap_target_error(&self, error: RepositoryError) -> Error {
        self.request.wrap_target_error(error)
    }
}

/// Converts a source error that affects only one snapshot into an outcome and a reason. A storage
/// backend failure is returned as an error.
fn classify_source_error(error: RepositoryError) -> Result<(CopyOutcome, Option<String>), Error> {
    match error.store_fault() {
        Some(StoreFault::Archived) | None => {
            let is_damaged = error.diagnosis().code == ExitCode::Damaged;
            let outcome = if is_damaged { CopyOutcome::Damaged } else { CopyOutcome::Refused };
            Ok((outcome, Some(error.to_string())))
        }
        Some(_) => Err(Error::CopySource(error)),
    }
}
