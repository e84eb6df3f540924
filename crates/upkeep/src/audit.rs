//! Audits all backups of a cluster in a repository, while saves and prunes continue.
//!
//! ```text
//! listing ─▶ every manifest ─▶ compare with the stored objects and with each other
//!         ─▶ verify the selected snapshots and segments, at the requested level ─▶ report
//! ```
//!
//! The steps on the first line read no snapshot data and no segment bodies, so every run performs
//! them for all snapshots and timelines.
//! Decisions are made by pure functions, in submodules such as `choose` and `compare`.
//!
//! An audit ends early only on a stop signal, when its budget is exhausted, or when the storage
//! backend stops responding. The report then lists the remaining snapshots. Self-contained reports
//! are also written as checkpoints, so a killed audit can resume from the last one. Progress is
//! therefore stored in the repository, and needs no local disk.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration as StdDuration;

use baseline::PreparedAudit;
use checkpoints::AuditCheckpointWriter;
pub use checkpoints::Destination;
pub use choose::{Budget, Selection};
use chrono::{DateTime, Duration, Utc};
use etcdr_backup::archive::Finder;
use etcdr_backup::lookup::replicas::SecondarySnapshots;
use etcdr_backup::reports::audits::{self, EarlierAudits, EarlierAuditsQuery};
use etcdr_backup::reports::{self, ReportReadError};
use etcdr_repository::{AuditReportName, Error as RepositoryError, Identities, Repository, layout};
use etcdr_schemas::report::{
    AuditReport, AuditSettings, AuditState, AuditVerdict, Finding, FindingKind, Level,
};
use etcdr_schemas::{ClusterName, Progress, SnapshotId};
use etcdr_setup::Clock;
use etcdr_setup::support::fan_out::fan_out;
use etcdr_setup::trust::TrustedRecipients;
use etcdr_setup::trust::memory::Memory;
pub use files::run_on_files;
use futures_util::Stream;
use segments::SegmentVerifier;
pub use sequence::Limits;
use sharing::Reverification;
use tokio::sync::watch;
use turns::{Turn, Turns};
use verifier::AuditVerifier;

use crate::Error;

mod baseline;
mod checkpoints;
mod choose;
mod compare;
mod files;
mod findings;
pub mod kinds;
mod manifest_facts;
mod recipients;
mod reuse;
mod secondaries;
mod segment_queue;
mod segments;
mod sequence;
mod sharing;
mod turns;
mod verifier;

/// The longest wait for the audit of another host, and the interval at which its reports are read.
const OTHER_AUDIT_TIMEOUT: Duration = Duration::hours(1);
const OTHER_AUDIT_POLL_INTERVAL: StdDuration = StdDuration::from_secs(10);

/// The maximum number of clusters that are audited concurrently.
const MAX_CONCURRENT_AUDITS: usize = 16;

/// The factor by which a batch of snapshots may grow after one that needed no checkpoint.
const BATCH_GROWTH: usize = 8;

/// The parameters of an audit.
#[derive(Debug)]
pub struct AuditRequest {
    /// The name of the cluster in the repository.
    pub cluster: ClusterName,
    /// The verification level, order and sample.
    pub selection: Selection,
    /// Whether to resume the newest audit that matches `selection`, if that audit is unfinished.
    pub resume: bool,
    /// The period in which an object that has passed is read only once. With a period, the audit
    /// takes over the results of earlier audits from any host. [`run_on_files`] ignores it.
    pub reverify: Option<StdDuration>,
    /// The age limits for snapshots and orphaned objects.
    pub limits: Limits,
    /// The recipients that snapshots are expected to be encrypted to.
    pub recipients: TrustedRecipients,
    /// This host's local state, which reveals snapshots that have disappeared.
    pub memory: Memory,
    /// The snapshots in the secondary repositories. They can satisfy `limits`, but are not
    /// verified.
    pub secondaries: Vec<SecondarySnapshots>,
    /// The decryption keys, which are needed at level `content` and deeper.
    pub identities: Identities,
    /// The directory for temporary data. See [`etcdr_backup::verify::VerifyOptions::scratch_dir`].
    pub scratch_dir: Option<PathBuf>,
    /// The location to which reports are written.
    pub destination: Destination,
    /// The minimum interval between two checkpoint reports.
    pub checkpoint: Duration,
    /// The random part of a new audit's ID.
    pub nonce: u32,
    /// The random seed for a new audit's sample, used if `selection` has no seed.
    pub seed: u64,
    /// The etcdr version to record in reports.
    pub tool_version: String,
}

/// A signal that stops a running audit.
#[derive(Debug, Clone)]
pub struct Stop(watch::Receiver<bool>);

impl Stop {
    /// Creates a signal that is raised when `true` is sent on the channel.
    #[must_use]
    pub const fn new(receiver: watch::Receiver<bool>) -> Self {
        Self(receiver)
    }

    /// Waits until the signal is raised. Never returns if the sender is dropped first.
    async fn wait(&mut self) {
        if self.0.wait_for(|is_raised| *is_raised).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// The result of an audit.
#[derive(Debug)]
pub struct Audited {
    /// The final report. If it could not be stored, it has an additional finding about that
    /// failure.
    pub report: AuditReport,
    /// Whether an earlier audit was resumed.
    pub resumed: bool,
    /// The object key of the report, or `None` if it was not stored in the repository.
    pub key: Option<String>,
}

/// Audits the snapshots and the change archive of one cluster.
///
/// # Errors
/// Fails if the cluster cannot be listed. Returns [`Error::AuditInterrupted`] if the audit is
/// stopped while it reads the manifests. Problems with the backups are findings in the report, not
/// errors.
pub async fn run(
    repository: &Repository,
    request: &AuditRequest,
    budget: &mut Budget,
    clock: &Clock,
    stop: &mut Stop,
    progress: &Arc<dyn Progress>,
) -> Result<Audited, Error> {
    let prepare = Box::pin(prepare_in_turn(repository, request, budget, clock));
    let prepared = tokio::select! {
        biased;
        () = stop.wait() => return Err(Error::AuditInterrupted),
        prepared = prepare => prepared?,
    };
    let PreparedAudit { baseline, mut queue, mut segments } = prepared;
    let started_at = baseline.listed_at;

    let verifier = AuditVerifier {
        repository,
        cluster: &request.cluster,
        level: baseline.settings.level,
        identities: &request.identities,
        scratch_dir: request.scratch_dir.as_deref(),
        audited_snapshots: &baseline.facts,
        clock,
        progress,
    };
    let finder = Finder::new(repository, &request.cluster, &request.identities, started_at);
    let segment_verifier = SegmentVerifier { finder, level: verifier.level, clock, progress };
    let AuditRequest { destination, checkpoint, .. } = request;
    let sequence = baseline.last_report_number;
    let mut checkpoints =
        AuditCheckpointWriter::new(repository, destination, *checkpoint, started_at, sequence);
    if request.reverify.is_some() && !queue.pending.is_empty() {
        // This checkpoint makes the audits of other hosts wait.
        let report = baseline.build_report(&queue, &segments, AuditState::Running, clock());
        checkpoints.save_progress(report, clock()).await;
    }

    let sizes = queue.pending.iter().map(|id| verifier.bytes_to_read(id));
    progress.begin("auditing", Some(sizes.fold(segments.total_bytes(), u64::saturating_add)));
    let mut turns = Turns::new(budget);
    // A killed audit repeats its batch, so batches grow only while they fit between checkpoints.
    let mut max_batch = 1_usize;
    let state = loop {
        let used = budget.used;
        let has_ended = match turns.next(segments.is_next_urgent()) {
            Turn::End(state) => break state,
            Turn::Snapshot => {
                let end = verifier.verify_next(&mut queue, max_batch, budget, stop).await;
                max_batch = max_batch.saturating_mul(BATCH_GROWTH);
                turns.snapshots.record(end, budget.used - used)
            }
            Turn::Segments => {
                let snapshot = queue.pending.front().map(|id| verifier.bytes_to_read(id));
                let limit = (turns.segment_allowance(budget, snapshot), &mut *budget);
                let end = segment_verifier.verify_next(&mut segments, &mut queue, limit, stop);
                turns.segments.record(end.await, budget.used - used)
            }
        };
        if let Some(now) = (!has_ended).then(clock).filter(|now| checkpoints.is_due(*now)) {
            let report = baseline.build_report(&queue, &segments, AuditState::Running, now);
            checkpoints.save_progress(report, now).await;
            max_batch = 1;
        }
    };
    progress.end();

    let report = baseline.build_report(&queue, &segments, state, clock());
    let (report, key) =
        write_final_report(report, request, turns.is_budget_too_small(), checkpoints).await;
    Ok(Audited { report, resumed: sequence > 0, key })
}

/// Calls `audit` for each of `clusters`, and yields the results in that order.
///
/// Audits at level `manifest` run concurrently, because they mostly wait for small requests and use
/// no bytes of a [`Budget`]. At any other level, each starts after the previous result was taken.
pub fn for_each_cluster<F: Future>(
    repository: &Repository,
    clusters: Vec<ClusterName>,
    level: Option<Level>,
    audit: impl Fn(ClusterName) -> F,
) -> impl Stream<Item = F::Output> {
    let concurrency = if level == Some(Level::Manifest) { MAX_CONCURRENT_AUDITS } else { 1 };
    fan_out(clusters, concurrency, || repository.throttled_requests(), audit)
}

/// Prepares the audit. A new shared audit first waits for a running one, whose results it needs,
/// but keeps half of its time limit for its own work.
async fn prepare_in_turn(
    repository: &Repository,
    request: &AuditRequest,
    budget: &Budget,
    clock: &Clock,
) -> Result<PreparedAudit, Error> {
    if request.reverify.is_some() && !request.resume {
        let spare = budget.until.map_or(OTHER_AUDIT_TIMEOUT, |until| (until - clock()) / 2);
        let wait = async {
            while let Ok((other, _)) = last(repository, &request.cluster).await
                && sharing::is_running(&other, clock())
            {
                tracing::info!(audit = %other.audit, "waiting for another audit to finish");
                tokio::time::sleep(OTHER_AUDIT_POLL_INTERVAL).await;
            }
        };
        let limit = spare.min(OTHER_AUDIT_TIMEOUT).to_std().unwrap_or_default();
        let _ = tokio::time::timeout(limit, wait).await;
    }

    let now = clock();
    let schedule = request.reverify.map(|period| Reverification { period, now });
    baseline::prepare_audit(repository, request, schedule, now).await
}

/// Reads the reports in `names`, newest first, for the snapshots `ids` and for an audit to resume.
async fn read_earlier_audits(
    repository: &Repository,
    request: &AuditRequest,
    names: impl Iterator<Item = AuditReportName>,
    ids: &[SnapshotId],
    now: DateTime<Utc>,
) -> Result<EarlierAudits, RepositoryError> {
    let matches = |settings: &AuditSettings| request.selection.matches(settings);
    let mut query = EarlierAuditsQuery { snapshot_ids: ids, may_resume: None, now };
    if request.resume {
        query.may_resume = Some(&matches);
    }
    audits::read(repository, &request.cluster, names, query).await
}

/// Writes the last report of a run. Returns the report and, if it was stored, its object key.
async fn write_final_report(
    mut report: AuditReport,
    request: &AuditRequest,
    is_budget_too_small: bool,
    mut checkpoints: AuditCheckpointWriter<'_>,
) -> (AuditReport, Option<String>) {
    if is_budget_too_small {
        let message = "the audit's size or time limit is too small to check even one snapshot";
        let finding = kinds::BUDGET.at(request.cluster.to_string(), message);
        add_finding(&mut report, finding);
    }

    let written = checkpoints.write_report(report.clone()).await;
    let mut key = None;
    match written {
        Ok(sequence) => {
            report.sequence = sequence;
            let name = AuditReportName { audit: report.audit, sequence };
            let is_stored = matches!(request.destination, Destination::Repository(_));
            key = is_stored.then(|| layout::report(&request.cluster, name).to_string());
        }
        Err(error) => {
            let place = layout::reports::<AuditReportName>(&request.cluster).to_string();
            add_finding(&mut report, kinds::REPORT_UNWRITTEN.at(place, error.to_string()));
        }
    }
    (report, key)
}

/// Returns a cluster's newest audit report and its object key.
///
/// # Errors
/// Returns [`Error::NoReport`] if there is no report, and [`Error::BadReport`] if the newest report
/// is corrupt or lacks a valid signature.
pub async fn last(
    repository: &Repository,
    cluster: &ClusterName,
) -> Result<(AuditReport, String), Error> {
    for (name, _) in repository.reports(cluster).await? {
        let key = layout::report(cluster, name).to_string();
        match reports::read(repository, cluster, name, &[]).await {
            Ok(Some(report)) => return Ok((report, key)),
            Ok(None) => {}
            Err(error) => {
                let (kind, message) = classify_report_error(error)?;
                return Err(Error::BadReport { key, kind, message });
            }
        }
    }
    Err(Error::NoReport { cluster: cluster.clone() })
}

/// Converts the error for an invalid report into a finding kind and a message.
///
/// # Errors
/// Returns the storage backend's error if the report could not be read at all.
fn classify_report_error(error: ReportReadError) -> Result<(FindingKind, String), RepositoryError> {
    let text = error.to_string();
    Ok(match error {
        ReportReadError::Store(error) => return Err(error),
        ReportReadError::BadSignature(_) => (kinds::REPORT_SIGNATURE, text),
        ReportReadError::Unsigned => (kinds::REPORT_UNSIGNED, text),
        ReportReadError::Damaged(_) => (kinds::REPORT_DAMAGED, text),
    })
}

/// Adds a warning to a finished report, and updates the counts and the verdict.
fn add_finding(report: &mut AuditReport, finding: Finding) {
    let count = report.counts.entry(finding.code.clone()).or_default();
    *count = count.saturating_add(1);
    if report.verdict == AuditVerdict::Good {
        report.verdict = AuditVerdict::Warnings;
    }
    report.findings.push(finding);
}
