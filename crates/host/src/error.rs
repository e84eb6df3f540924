//! The errors of `recover` and `agent install`.

use std::path::PathBuf;

use etcdr_backup::Error as BackupError;
use etcdr_platform::Error as PlatformError;
use etcdr_platform::relocation::MoveObstacle;
use etcdr_recovery::Error as RecoveryError;
use etcdr_schemas::ExitCode::{Claimed, Failed, Key, NotCovered};
use etcdr_schemas::{Diagnose, Diagnosis, Revision, Subcommand, message};
use etcdr_setup::Error as SetupError;
use etcdr_setup::error::safe::{DATA_MOVED_ASIDE, NOTHING_STOPPED};
use etcdr_upkeep::Error as UpkeepError;

use self::recover::RecoverError;
use crate::install::InstallError;

pub(crate) mod recover;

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
    /// The upkeep of the backups or of etcd failed.
    #[error(transparent)]
    Upkeep(UpkeepError),
    /// A restore, a drill or the supervisor failed.
    #[error(transparent)]
    Recovery(RecoveryError),

    /// The agent cannot be installed.
    #[error(transparent)]
    AgentInstall(#[from] InstallError),
    /// A recovery cannot proceed.
    #[error(transparent)]
    Recover(#[from] RecoverError),
    /// A step of a recovery failed after the recovery had begun to change the host.
    #[error(transparent)]
    DuringRecovery(Box<Error>),
    /// Another recovery holds the lock.
    #[error("another `etcdr recover` is running on this host")]
    RecoveryRuns,
    /// etcd is still running on the listed members.
    #[error("refusing to create a second cluster: etcd is still running on {}", .0.join(", "))]
    OthersRun(Vec<String>),
    /// The cluster was already restored on the host with this URL.
    #[error(
        "refusing to start etcd with its old data: the cluster was restored on another host ({0})"
    )]
    RestoredAt(String),
    /// The listed members do not respond, and may still be running behind a network partition.
    #[error("cannot confirm that etcd is stopped on {}", .0.join(", "))]
    OthersUnconfirmed(Vec<String>),
    /// The API server lacks the listed encryption-at-rest keys.
    #[error(
        "this host's API server lacks the encryption-at-rest keys needed to decrypt the data: {}",
        .0.join(", ")
    )]
    UnknownKeys(Vec<String>),
    /// A file that the control plane needs is missing, and no snapshot contains it.
    #[error("the required file {} is missing, and no snapshot has a copy of it", .0.display())]
    MissingFile(PathBuf),
    /// There is not enough disk space for both the old and the restored data.
    #[error(
        "not enough disk space: the restore needs {} MiB, but only {} MiB is free",
        needed >> 20, free >> 20
    )]
    NoRoom {
        /// The required space, in bytes.
        needed: u64,
        /// The available space, in bytes.
        free: u64,
    },
    /// No earlier recovery on this host can be undone.
    #[error("nothing to undo: no recovery has moved any data aside on this host")]
    NothingToUndo,
    /// etcd is running on data other than the restored data.
    #[error(
        "etcd is serving unexpected data: its HashKV at revision {revision} is {found} \
         instead of {wanted}"
    )]
    OtherData {
        /// The revision at which the hashes were compared.
        revision: Revision,
        /// The HashKV that etcd reports.
        found: u32,
        /// The HashKV computed from the restored data.
        wanted: u32,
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

impl From<UpkeepError> for Error {
    fn from(error: UpkeepError) -> Self {
        match error {
            UpkeepError::Setup(error) => Self::Setup(error),
            UpkeepError::Platform(error) => Self::Platform(error),
            UpkeepError::Backup(error) => Self::Backup(error),
            error => Self::Upkeep(error),
        }
    }
}

impl From<RecoveryError> for Error {
    fn from(error: RecoveryError) -> Self {
        match error {
            RecoveryError::Setup(error) => Self::Setup(error),
            RecoveryError::Platform(error) => Self::Platform(error),
            RecoveryError::Backup(error) => Self::Backup(error),
            error => Self::Recovery(error),
        }
    }
}

impl From<MoveObstacle> for Error {
    fn from(obstacle: MoveObstacle) -> Self {
        Self::Platform(obstacle.into())
    }
}

impl Diagnose for Error {
    fn diagnosis(&self) -> Diagnosis {
        match self {
            Self::Setup(error) => error.diagnosis(),
            Self::Platform(error) => error.diagnosis(),
            Self::Backup(error) => error.diagnosis(),
            Self::Upkeep(error) => error.diagnosis(),
            Self::Recovery(error) => error.diagnosis(),
            Self::AgentInstall(error) => error.diagnosis(),
            Self::Recover(error) => error.diagnosis(),
            Self::DuringRecovery(error) => error.diagnosis().with_safe(DATA_MOVED_ASIDE),
            Self::RecoveryRuns => Diagnosis::permanent(
                Claimed,
                NOTHING_STOPPED,
                "Wait for the other recovery to finish.",
            ),
            Self::OthersRun(_) => Diagnosis::permanent(
                NotCovered,
                NOTHING_STOPPED,
                "Run this command again without --yes to see what to do on each host.",
            ),
            Self::RestoredAt(url) => Diagnosis::permanent(
                NotCovered,
                NOTHING_STOPPED,
                message![
                    "Join the restored cluster with ",
                    Subcommand::Recover.args(["--join"]).value(url).args(["--yes"]),
                    "."
                ],
            ),
            Self::OthersUnconfirmed(_) => Diagnosis::permanent(
                NotCovered,
                NOTHING_STOPPED,
                "Make sure that etcd is stopped on all of these hosts, because it may still be \
                 running behind a network partition. Then run the command again with \
                 --others-stopped. If a host is lost, add --give-up HOST and keep that host \
                 powered off.",
            ),
            Self::UnknownKeys(_) => Diagnosis::permanent(
                Key,
                NOTHING_STOPPED,
                message![
                    "Add these keys to the API server's --encryption-provider-config file, or \
                     choose another source to restore from. To extract the copy of that file that \
                     was saved with a snapshot, run ",
                    Subcommand::SnapshotExport.args(["NAME", "--files", "DIR"]),
                    "."
                ],
            ),
            Self::NoRoom { .. } => Diagnosis::permanent(
                Failed,
                NOTHING_STOPPED,
                "Free up space on the disk that contains the data directory.",
            ),
            Self::MissingFile(_) | Self::NothingToUndo => Diagnosis::permanent(
                NotCovered,
                NOTHING_STOPPED,
                message!["Run ", Subcommand::Recover, " to see the available options."],
            ),
            Self::OtherData { .. } => Diagnosis::permanent(
                Failed,
                DATA_MOVED_ASIDE,
                "Check that etcd.yaml mounts the restored data directory. The API server has not \
                 been started yet.",
            ),
        }
    }

    fn wrapped(&self) -> Option<&(dyn Diagnose + 'static)> {
        match self {
            Self::Setup(error) => Some(error),
            Self::Platform(error) => Some(error),
            Self::Backup(error) => Some(error),
            Self::Upkeep(error) => Some(error),
            Self::Recovery(error) => Some(error),
            _ => None,
        }
    }
}
