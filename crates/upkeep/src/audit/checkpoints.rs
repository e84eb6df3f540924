//! Writes reports during an audit and at its end, which limits the work lost if the audit is
//! killed.

use chrono::{DateTime, Duration, Utc};
use etcdr_backup::reports;
use etcdr_repository::{AuditReportName, Error as RepositoryError, Repository, SigningKey};
use etcdr_schemas::report::AuditReport;

/// The location to which audit reports are written.
#[derive(Debug)]
pub enum Destination {
    /// Reports are not stored, so the audit only reads from the repository.
    Nowhere,
    /// Reports are stored under the cluster's `reports/` prefix, and signed if a key is given.
    Repository(Option<SigningKey>),
}

/// A writer for the sequentially numbered reports of one audit.
///
/// A checkpoint is due after the requested interval, or after a twentieth of the elapsed run time
/// if that is longer. A killed audit repeats at most that much work, and the number of reports
/// grows logarithmically with the run time.
pub(super) struct AuditCheckpointWriter<'a> {
    repository: &'a Repository,
    destination: &'a Destination,
    interval: Duration,
    started_at: DateTime<Utc>,
    last_written_at: DateTime<Utc>,
    last_report_number: u32,
    has_failed: bool,
}

impl<'a> AuditCheckpointWriter<'a> {
    /// Creates a writer. `sequence` is the number of the audit's last report, or 0 if there is
    /// none.
    pub(super) fn new(
        repository: &'a Repository,
        destination: &'a Destination,
        interval: Duration,
        started_at: DateTime<Utc>,
        sequence: u32,
    ) -> Self {
        Self {
            repository,
            destination,
            interval,
            started_at,
            last_written_at: started_at,
            last_report_number: sequence,
            has_failed: false,
        }
    }

    /// Returns `true` if a checkpoint should be written.
    pub(super) fn is_due(&self, now: DateTime<Utc>) -> bool {
        let elapsed_since = |then: DateTime<Utc>| now.signed_duration_since(then);
        let interval = self.interval.max(elapsed_since(self.started_at) / 20);
        let has_spare_sequence =
            self.last_report_number.saturating_add(1) < AuditReportName::MAX_SEQUENCE;
        matches!(self.destination, Destination::Repository(_))
            && !self.has_failed
            && has_spare_sequence
            && elapsed_since(self.last_written_at) >= interval
    }

    /// Writes a checkpoint. A failure is logged and disables further checkpoints.
    pub(super) async fn save_progress(&mut self, report: AuditReport, now: DateTime<Utc>) {
        self.last_written_at = now;
        if let Err(error) = self.write_report(report).await {
            tracing::warn!(%error, "cannot save the audit's progress");
            self.has_failed = true;
        }
    }

    /// Writes a report under the next sequence number, and returns that number.
    ///
    /// # Errors
    /// Fails if the report cannot be stored.
    pub(super) async fn write_report(
        &mut self,
        mut report: AuditReport,
    ) -> Result<u32, RepositoryError> {
        let sequence = self.last_report_number.saturating_add(1);
        let Destination::Repository(key) = self.destination else { return Ok(sequence) };

        report.sequence = sequence;
        reports::write(self.repository, report, key.as_ref()).await?;
        self.last_report_number = sequence;
        Ok(sequence)
    }
}
