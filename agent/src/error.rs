//! The agent's error type.

use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_backup::Error as BackupError;
use etcdr_recovery::Error as RecoveryError;
use etcdr_repository::StoreFault;
use etcdr_schemas::{ClusterId, Diagnose, Diagnosis, ExitCode, Message, Subcommand, message};
use etcdr_setup::{Error as SetupError, OperationError as _, OperationKind};
use etcdr_upkeep::Error as UpkeepError;

/// An error that prevents or aborts one of the agent's tasks.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A library failed, or the configuration or a local file cannot be used.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// A backup cannot be written, found or read.
    #[error(transparent)]
    Backup(BackupError),
    /// A prune, a copy or a maintenance task failed.
    #[error(transparent)]
    Upkeep(UpkeepError),
    /// A step of the supervisor failed.
    #[error(transparent)]
    Recovery(RecoveryError),
    /// The admin API cannot be served.
    #[error(transparent)]
    Admin(#[from] crate::admin::Error),
    /// The agent lost the lock for a run that it was performing.
    #[error(
        "lost the lock for the scheduled run at {tick} ({schedule}) because another agent took \
         over or the lock was not renewed in time"
    )]
    ClaimLost {
        /// The name of the schedule.
        schedule: String,
        /// The scheduled time of the run.
        tick: DateTime<Utc>,
        /// Whether the lock expired because the storage backend did not respond.
        unanswered: bool,
    },
    /// The lock was not acquired for the etcd cluster that the member belongs to, typically because
    /// the cluster ID was still unknown.
    #[error(
        "cannot take the scheduled snapshot because the agent does not hold the lock for etcd \
         cluster {cluster_id}"
    )]
    OtherCluster {
        /// The ID of the member's etcd cluster.
        cluster_id: ClusterId,
    },
    /// The storage backend did not confirm in time that the agent still holds the lock.
    #[error(
        "cannot confirm that this agent still holds the lock: the storage backend did not \
         respond within {limit:?}"
    )]
    ClaimUnsure {
        /// The timeout that expired.
        limit: Duration,
    },
    /// Reading the cluster-wide pause state timed out.
    #[error(
        "cannot check whether schedules are paused cluster-wide: the storage backend did not \
         respond within {limit:?}"
    )]
    PauseUnsure {
        /// The timeout that expired.
        limit: Duration,
    },
    /// The etcd cluster ID is unknown because no member has responded.
    #[error("cannot determine the etcd cluster ID: no member has responded")]
    ClusterUnknown,
    /// The cluster-wide pause state could not be updated because other agents kept changing it.
    #[error(
        "cannot pause or resume schedules cluster-wide: other agents are changing the pause state \
         at the same time"
    )]
    PauseContended,
    /// A drill did not finish before the next drill was due.
    #[error(
        "skipped the drill: the agent was busy with snapshots or defragmentation until the next \
         drill was due"
    )]
    NoTimeToDrill,
    /// A drill exited without a verdict on the backup.
    #[error("cannot complete the drill, so the backup was not tested: {reason}")]
    DrillEnded {
        /// The reason why the drill did not complete.
        reason: String,
    },
    /// The operation was aborted because the agent is shutting down.
    #[error("the agent is stopping")]
    Stopping,
}

impl Error {
    /// Returns the kind of storage failure, or `None` if the storage backend is not the cause.
    pub(crate) const fn storage_failure_kind(&self) -> Option<StoreFault> {
        match self {
            Self::Setup(SetupError::Repository(error)) => error.store_fault(),
            Self::Backup(BackupError::CommitUnsure { .. })
            | Self::ClaimLost { unanswered: true, .. }
            | Self::ClaimUnsure { .. }
            | Self::PauseUnsure { .. } => Some(StoreFault::Unanswered),
            _ => None,
        }
    }

    /// Returns `true` if the repository or its bucket does not exist.
    pub(crate) fn is_repository_missing(&self) -> bool {
        self.storage_failure_kind() == Some(StoreFault::NoBucket)
            || self.exit_code() == ExitCode::RepositoryMissing
    }

    /// Returns advice that refers to the configuration, because the agent has no `--repository`
    /// flag.
    pub(crate) fn configuration_advice(&self) -> Message {
        use SetupError::Repository;
        match self {
            Self::Setup(Repository(etcdr_repository::Error::RepositoryMissing { .. })) => {
                message![
                    "Check that repository.url is correct and that the repository's disk is \
                     mounted. If the repository has never existed, create it with ",
                    Subcommand::Init.args(["--recipient", "AGE"]),
                    "."
                ]
            }
            _ => self.diagnosis().next,
        }
    }

    /// Returns `true` if the storage backend rejected a write.
    pub(crate) fn is_refused_write(&self) -> bool {
        use SetupError::Repository;
        matches!(self, Self::Setup(Repository(error)) if error.is_refused_write())
    }
}

etcdr_setup::wraps_setup_error!(Error);

impl From<etcdr_platform::Error> for Error {
    fn from(error: etcdr_platform::Error) -> Self {
        BackupError::from(error).into()
    }
}

impl From<BackupError> for Error {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Setup(error) => Self::Setup(error),
            error => Self::Backup(error),
        }
    }
}

impl From<UpkeepError> for Error {
    fn from(error: UpkeepError) -> Self {
        match error {
            UpkeepError::Setup(error) => Self::Setup(error),
            UpkeepError::Backup(error) => Self::Backup(error),
            error => Self::Upkeep(error),
        }
    }
}

impl From<RecoveryError> for Error {
    fn from(error: RecoveryError) -> Self {
        match error {
            RecoveryError::Setup(error) => Self::Setup(error),
            RecoveryError::Backup(error) => Self::Backup(error),
            error => Self::Recovery(error),
        }
    }
}

impl Diagnose for Error {
    fn diagnosis(&self) -> Diagnosis {
        const NOTHING_MODIFIED_NOTE: &str = "No etcd keys or existing snapshots were modified.";
        match self {
            Self::Setup(error) => error.diagnosis_after(OperationKind::Save),
            Self::Backup(error) => error.diagnosis(),
            Self::Upkeep(error) => error.diagnosis(),
            Self::Recovery(error) => error.diagnosis(),
            Self::Admin(error) => error.diagnosis(),
            Self::ClaimLost { .. } => Diagnosis::permanent(
                ExitCode::Claimed,
                NOTHING_MODIFIED_NOTE,
                "Check whether another agent took the snapshot. Also check that the storage \
                 backend is reachable.",
            ),
            Self::OtherCluster { .. } => Diagnosis::permanent(
                ExitCode::Claimed,
                NOTHING_MODIFIED_NOTE,
                "No action is needed: the agent will reacquire the lock with the correct cluster \
                 ID.",
            ),
            Self::ClaimUnsure { .. } => Diagnosis::transient(
                ExitCode::Failed,
                NOTHING_MODIFIED_NOTE,
                "Check that the storage backend is reachable. The agent retries at the next \
                 scheduled run.",
            ),
            Self::PauseUnsure { .. } => Diagnosis::transient(
                ExitCode::Failed,
                "The agent keeps taking snapshots, even for paused schedules, until it can check \
                 for pauses again.",
                "Check that the storage backend is reachable.",
            ),
            Self::ClusterUnknown => Diagnosis::transient(
                ExitCode::Failed,
                "Nothing was changed.",
                "Retry when an etcd member is reachable. Alternatively, omit --all and run the \
                 command once for each agent.",
            ),
            Self::PauseContended => Diagnosis::transient(
                ExitCode::Claimed,
                "No snapshots were affected. The request may or may not have taken effect.",
                message![
                    "Run ",
                    Subcommand::Status,
                    " to see which schedules are paused, then retry."
                ],
            ),
            Self::NoTimeToDrill | Self::DrillEnded { .. } => Diagnosis::transient(
                ExitCode::Failed,
                "No backups were modified, and the live cluster was not affected.",
                message![
                    "Run ",
                    Subcommand::Drill,
                    ", preferably on a host that does not run a member of the cluster."
                ],
            ),
            Self::Stopping => Diagnosis::permanent(
                ExitCode::Interrupted,
                NOTHING_MODIFIED_NOTE,
                "Start the agent again. If the agent missed a scheduled run, it catches up after \
                 it starts.",
            ),
        }
    }
}
