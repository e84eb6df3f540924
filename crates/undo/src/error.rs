//! The errors of `diff`, `revert` and `undelete`.

use etcdr_backup::Error as BackupError;
use etcdr_schemas::ExitCode::NotCovered;
use etcdr_schemas::{Diagnose, Diagnosis};
use etcdr_setup::Error as SetupError;
use etcdr_setup::error::safe::DATA_UNMODIFIED;

/// An error that prevented an operation from completing.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A library failed, or the configuration or a local file cannot be used.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// A backup cannot be written, found or read.
    #[error(transparent)]
    Backup(BackupError),

    /// The objects that differ between two points exceed the memory limits of a revert.
    #[error("cannot revert: too much has changed between the two recovery points")]
    RevertTooLarge,
}

etcdr_setup::wraps_setup_error!(Error);

impl From<BackupError> for Error {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Setup(error) => Self::Setup(error),
            error => Self::Backup(error),
        }
    }
}

impl Diagnose for Error {
    fn diagnosis(&self) -> Diagnosis {
        match self {
            Self::Setup(error) => error.diagnosis(),
            Self::Backup(error) => error.diagnosis(),
            Self::RevertTooLarge => Diagnosis::permanent(
                NotCovered,
                DATA_UNMODIFIED,
                "Select fewer objects with -n or a kind, or choose closer recovery points.",
            ),
        }
    }

    fn wrapped(&self) -> Option<&(dyn Diagnose + 'static)> {
        match self {
            Self::Setup(error) => Some(error),
            Self::Backup(error) => Some(error),
            _ => None,
        }
    }
}
