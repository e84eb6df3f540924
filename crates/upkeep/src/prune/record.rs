//! Records the time and result of a prune in the repository, where every host can see them.

use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, Repository};
use etcdr_schemas::report::{PruneReport, UpkeepOutcome, UpkeepRun};
use etcdr_schemas::{ClusterName, Diagnose as _, ExitCode, NoticeKind};
use etcdr_setup::Error as SetupError;
use tokio::time::timeout;

use super::Mode;
use crate::Error;

/// The time allowed for writing the record. It is short, because the prune may just have failed
/// after waiting for the same storage backend.
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns `true` if a prune has warnings or found unusable objects.
pub(crate) const fn needs_attention(report: &PruneReport) -> bool {
    !report.unusable.is_empty() || !report.warnings.is_empty()
}

/// Records the result of a prune, and returns that result. A failure to record only adds a note.
pub(super) async fn record_result(
    repository: &Repository,
    cluster: &ClusterName,
    now: DateTime<Utc>,
    mode: Mode<'_>,
    mut result: Result<PruneReport, Error>,
) -> Result<PruneReport, Error> {
    let outcome = match (mode, &result) {
        (Mode::DryRun, _) => return result,
        // An invalid policy or a missing signing key is rejected before the prune starts.
        (_, Err(error)) if error.exit_code() == ExitCode::Usage => return result,
        (
            _,
            Err(Error::Setup(SetupError::Repository(RepositoryError::UnsignedDeletion { .. }))),
        ) => return result,
        (_, Err(_)) => UpkeepOutcome::Incomplete,
        (_, Ok(report)) if needs_attention(report) => UpkeepOutcome::Warnings,
        (_, Ok(_)) => UpkeepOutcome::Ok,
    };

    if let (Mode::Execute { by: Some(_) }, Ok(report)) = (mode, &result) {
        record_policy(repository, report).await;
    }
    let has_snapshots = result.as_ref().is_ok_and(|report| !report.snapshots.is_empty());
    let write = async {
        // Under a mistyped name, the record would make a new cluster appear.
        if has_snapshots || repository.clusters().await?.contains(cluster) {
            repository.record_prune(cluster, UpkeepRun::new(now, outcome)).await?;
        }
        Ok::<_, RepositoryError>(())
    };
    let reason = match timeout(RECORD_TIMEOUT, write).await {
        Ok(Ok(())) => return result,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the storage backend did not respond".to_owned(),
    };

    match &mut result {
        Ok(report) => report.notices.push(NoticeKind::PruneNotRecorded.with(format!(
            "cannot record this prune, so the status does not show it: {reason}. Make sure that \
             these credentials can write under claims/_check/"
        ))),
        Err(_) => tracing::debug!(reason, "cannot record the failed prune"),
    }
    result
}

/// Records the policy of a scheduled prune, so that a host that takes over can show it. A failure
/// is only logged: without the record, that host asks before it deletes what this prune has kept.
pub async fn record_policy(repository: &Repository, report: &PruneReport) {
    if report.dry_run || report.snapshots.is_empty() {
        return;
    }
    let write = repository.record_prune_policy(&report.cluster, &report.policy, report.decided_at);
    if !matches!(timeout(RECORD_TIMEOUT, write).await, Ok(Ok(()))) {
        tracing::debug!("cannot record the retention policy");
    }
}
