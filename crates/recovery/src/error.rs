//! The errors of restores, drills and the supervisor.

use std::io;

use etcdr_backup::Error as BackupError;
use etcdr_platform::Error as PlatformError;
use etcdr_schemas::ExitCode::{Config, Damaged, Failed, NotCovered};
use etcdr_schemas::{ClusterId, Diagnose, Diagnosis, Subcommand, message};
use etcdr_setup::Error as SetupError;
use etcdr_setup::error::safe::NOTHING_CHANGED;
use etcdr_setup::support::stop;

use self::restore::RestoreRefusal;
use crate::node::survivor::Survivor;

pub(crate) mod restore;

const DRILL_CLEANED_UP: &str = "The repository and the live cluster were not modified. A drill \
    leaves no files behind unless you pass --keep.";
const ETCD_NOT_STARTED: &str = "Nothing was changed, and etcd was not started.";
const OLD_DATA_KEPT: &str = "No existing data was deleted, and etcd was not started.";

/// An error that prevented an operation from completing.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A library failed, or the configuration or a local file cannot be used.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// What runs etcd on this host cannot be read or controlled.
    #[error(transparent)]
    Platform(PlatformError),
    /// A backup cannot be written, found or read.
    #[error(transparent)]
    Backup(BackupError),

    /// The result of a restore would be harmful.
    #[error("refusing to restore: {0}")]
    Restore(RestoreRefusal),
    /// The drill could not start because the repository is missing or unreachable, so there is no
    /// report.
    #[error("cannot run the drill, so the backup was not verified: {0}")]
    NoDrill(#[source] Box<Self>),
    /// The drill was stopped by a signal.
    #[error("the drill was interrupted; its temporary resources have been cleaned up")]
    DrillInterrupted,
    /// The restored data could not be moved into the data directory.
    #[error("cannot move the restored data into place: {0}")]
    Install(io::Error),
    /// The object at the recovery plan's key is not a valid, confirmed plan.
    #[error(
        "cannot create a recovery plan: {key} already exists in the repository and is invalid: \
         {reason}"
    )]
    NoPlan {
        /// The object key of the plan.
        key: String,
        /// The reason why the object is invalid.
        reason: String,
    },
    /// The storage backend does not support conditional writes, which are needed to agree on one
    /// recovery plan.
    #[error("the storage backend does not support conditional writes (If-None-Match)")]
    NoCondition,
    /// Some voting members have not declared that they lost their data.
    #[error(
        "{}{}",
        describe_declared_losses(*declared, *voters, silent),
        survivors.iter().map(|survivor| format!("; {survivor}")).collect::<String>()
    )]
    TooFewVoters {
        /// The number of voting members that have declared their data lost.
        declared: usize,
        /// The total number of voting members.
        voters: usize,
        /// The names of the voting members that have made no declaration.
        silent: Vec<String>,
        /// The members without a declaration that still respond.
        survivors: Vec<Survivor>,
    },
    /// The restore would create a different etcd cluster than the recovery plan specifies.
    #[error(
        "the restored cluster would have ID {found}, but the recovery plan specifies \
             {planned}"
    )]
    PlanDiffers {
        /// The ID of the cluster that the restore would create.
        found: ClusterId,
        /// The cluster ID in the recovery plan.
        planned: ClusterId,
    },
}

etcdr_setup::wraps_setup_error!(Error);

impl From<PlatformError> for Error {
    fn from(error: PlatformError) -> Self {
        match error {
            PlatformError::Setup(error) => Self::Setup(error),
            error => Self::Platform(error),
        }
    }
}

impl From<BackupError> for Error {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Setup(error) => Self::Setup(error),
            BackupError::Platform(error) => Self::Platform(error),
            error => Self::Backup(error),
        }
    }
}

impl Diagnose for Error {
    fn diagnosis(&self) -> Diagnosis {
        match self {
            Self::Setup(error) => error.diagnosis(),
            Self::Platform(error) => error.diagnosis(),
            Self::Backup(error) => error.diagnosis(),
            Self::NoDrill(source) => source.diagnosis(),
            Self::Install(source) => Diagnosis::transient(
                Failed,
                OLD_DATA_KEPT,
                "Check the data directory's permissions, and make sure that its disk has enough \
                 free space.",
            )
            .caused_by(source),
            Self::DrillInterrupted => stop::Interrupted.diagnosis().with_safe(DRILL_CLEANED_UP),
            Self::Restore(refusal) => refusal.diagnosis(),
            Self::NoPlan { key, .. } => Diagnosis::transient(
                Damaged,
                ETCD_NOT_STARTED,
                message![
                    format!("Delete {key} from the repository, then run "),
                    Subcommand::NodeRecover.args(["--yes"]),
                    ". Find out who wrote that object, because anyone who can write to that \
                     location can also delete snapshots."
                ],
            ),
            Self::NoCondition => Diagnosis::permanent(
                Config,
                ETCD_NOT_STARTED,
                message![
                    "Restore manually on every host. See ",
                    Subcommand::Restore.args(["--help"]),
                    "."
                ],
            ),
            Self::TooFewVoters { voters: 0, .. } => Diagnosis::transient(
                NotCovered,
                NOTHING_CHANGED,
                message![
                    "Check with ",
                    Subcommand::NodeStatus,
                    " whether the cluster has already been recovered. A supervisor reports a loss \
                     only if node.on_data_loss is set to recover."
                ],
            ),
            Self::TooFewVoters { .. } => Diagnosis::transient(
                NotCovered,
                ETCD_NOT_STARTED,
                message![
                    "Check the listed hosts first, because their data may be newer than any \
                     snapshot. You can back up that data with ",
                    Subcommand::SnapshotImport.args(["DATA-DIR/member/snap/db"]),
                    ". Then start the supervisor on each of those hosts. Pass --give-up NAME only \
                     for a host that is permanently lost."
                ],
            ),
            Self::PlanDiffers { .. } => Diagnosis::permanent(
                Failed,
                ETCD_NOT_STARTED,
                "Use the same version of etcdr on all hosts. If the versions already match, the \
                 recovery plan may have been tampered with. In that case, delete its `plan.json` \
                 file from the repository.",
            ),
        }
    }

    fn wrapped(&self) -> Option<&(dyn Diagnose + 'static)> {
        match self {
            Self::Setup(error) => Some(error),
            Self::Platform(error) => Some(error),
            Self::Backup(error) => Some(error),
            _ => None,
        }
    }
}

/// Describes who has reported data loss. The voters are known only from those reports.
fn describe_declared_losses(declared: usize, voters: usize, silent: &[String]) -> String {
    if voters == 0 {
        return "no member of this host's current cluster has reported data loss".to_owned();
    }
    format!(
        "only {declared} of {voters} voting members have reported data loss; still waiting for {}",
        silent.join(", ")
    )
}
