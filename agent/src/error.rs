//! Why an agent does not do, or gives up, what it would do.

use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_operations::Work;
use etcdr_repository::StoreFault;
use etcdr_schemas::{ClusterId, Diagnose, Diagnosis, ExitCode, Subcommand, message};

/// Why an agent does not do, or gives up, what it would do.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The operation failed.
    #[error(transparent)]
    Operation(#[from] etcdr_operations::Error),
    /// The admin interface cannot be served.
    #[error(transparent)]
    Admin(#[from] crate::admin::Error),
    /// Another agent holds the tick that was worked on.
    #[error(
        "the claim of tick {tick} of schedule {schedule} was lost: another agent has it, or it \
         could not be renewed in time"
    )]
    ClaimLost {
        /// The schedule.
        schedule: String,
        /// The time that it named.
        tick: DateTime<Utc>,
        /// Whether the store is the cause, which did not answer.
        unanswered: bool,
    },
    /// The tick was claimed before it was known which etcd cluster it is of.
    #[error("etcd is of cluster {cluster_id}, which was not known when the tick was claimed")]
    OtherCluster {
        /// The cluster.
        cluster_id: ClusterId,
    },
    /// The store did not say in time whether the tick is still held.
    #[error("the store did not say within {limit:?} whether the claim still holds")]
    ClaimUnsure {
        /// How long it was waited for.
        limit: Duration,
    },
    /// The store did not say in time what is paused for all agents.
    #[error("the store did not say within {limit:?} what is paused for all agents")]
    PauseUnsure {
        /// How long it was waited for.
        limit: Duration,
    },
    /// No member has said which etcd cluster it is of.
    #[error(
        "no etcd member says which cluster this is, so it is not known which agents belong to it"
    )]
    ClusterUnknown,
    /// The pause for all agents changed again and again while this agent changed it.
    #[error("other agents change the pause at the same time: the change was not made")]
    PauseContended,
    /// No drill was made before the next one was due.
    #[error("snapshots and defragmentations came first until the next drill was due")]
    NoTimeToDrill,
    /// A drill ended without a verdict on the backup.
    #[error("the drill could not be carried out, which says nothing about the backup: {reason}")]
    DrillEnded {
        /// What it said.
        reason: String,
    },
    /// The agent is going, and what was under way was given up.
    #[error("the agent is stopping")]
    Stopping,
}

impl Error {
    /// The store's fault, where the store is the cause.
    pub(crate) const fn store_fault(&self) -> Option<StoreFault> {
        match self {
            Self::Operation(etcdr_operations::Error::Repository(error)) => error.store_fault(),
            Self::Operation(etcdr_operations::Error::CommitUnsure { .. })
            | Self::ClaimLost { unanswered: true, .. }
            | Self::ClaimUnsure { .. }
            | Self::PauseUnsure { .. } => Some(StoreFault::Unanswered),
            _ => None,
        }
    }

    /// Whether there is no repository where it was.
    pub(crate) fn is_repository_missing(&self) -> bool {
        self.store_fault() == Some(StoreFault::NoBucket)
            || self.exit_code() == ExitCode::RepositoryMissing
    }

    /// Whether the store takes no objects.
    pub(crate) fn is_refused_write(&self) -> bool {
        use etcdr_operations::Error::Repository;
        matches!(self, Self::Operation(Repository(error)) if error.is_refused_write())
    }
}

impl From<etcdr_node::Error> for Error {
    fn from(error: etcdr_node::Error) -> Self {
        Self::Operation(error.into())
    }
}

impl From<etcdr_repository::Error> for Error {
    fn from(error: etcdr_repository::Error) -> Self {
        Self::Operation(error.into())
    }
}

impl Diagnose for Error {
    fn diagnosis(&self) -> Diagnosis {
        const NOT_RECORDED: &str =
            "No snapshot was recorded; etcd and all earlier snapshots are as they were.";
        match self {
            Self::Operation(error) => error.diagnosis_after(Work::Save),
            Self::Admin(error) => error.diagnosis(),
            Self::ClaimLost { .. } => Diagnosis::permanent(
                ExitCode::Claimed,
                NOT_RECORDED,
                "See whether another agent takes the snapshot, and whether the store answers.",
            ),
            Self::OtherCluster { .. } => Diagnosis::permanent(
                ExitCode::Claimed,
                NOT_RECORDED,
                "Nothing needs to be done: the agent claims the tick of that cluster.",
            ),
            Self::ClaimUnsure { .. } => Diagnosis::transient(
                ExitCode::Failed,
                NOT_RECORDED,
                "See whether the store answers; the next tick tries again.",
            ),
            Self::PauseUnsure { .. } => Diagnosis::transient(
                ExitCode::Failed,
                "The agent goes on as if nothing were paused for all.",
                "See whether the store answers.",
            ),
            Self::ClusterUnknown => Diagnosis::transient(
                ExitCode::Failed,
                "Nothing was changed.",
                "Try again when a member answers. Or ask each agent alone, without --all.",
            ),
            Self::PauseContended => Diagnosis::transient(
                ExitCode::Claimed,
                "No pause of others was changed.",
                message!["See ", Subcommand::Status, " for what is paused, and try again."],
            ),
            Self::NoTimeToDrill | Self::DrillEnded { .. } => Diagnosis::transient(
                ExitCode::Failed,
                "A drill changes neither the repository nor the live cluster.",
                message![
                    "Run ",
                    Subcommand::Drill,
                    ", best on a machine that is no member of the cluster."
                ],
            ),
            Self::Stopping => Diagnosis::permanent(
                ExitCode::Interrupted,
                NOT_RECORDED,
                "Start the agent again; a tick that was missed is caught up.",
            ),
        }
    }
}
