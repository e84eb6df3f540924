//! What the error of any operation can tell about its cause, and what is safe after it.

use etcdr_repository::{Error as RepositoryError, StoreFault};
use etcdr_schemas::diagnose::wrapped_error;
use etcdr_schemas::{Diagnose, Diagnosis, Subcommand, message};

use super::safe::SNAPSHOT_NOT_SAVED;
use super::{Error, is_repository_missing};

const LISTED_SNAPSHOTS_INTACT: &str = "Some of the selected snapshots may already have been \
    deleted. All other snapshots are unchanged.";
const ROTATION_RESUMABLE: &str = "Every snapshot still exists, encrypted to either the old or the \
    new recipients. Run the command again to resume.";

/// A kind of operation that gives stronger guarantees after a failure than the underlying library
/// error states.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OperationKind {
    /// A save or an import.
    Save,
    /// A prune, or a deletion by name.
    Delete,
    /// A key rotation.
    Rotate,
}

/// An error that may be caused by an [`Error`] of this crate.
pub trait OperationError: Diagnose {
    /// Returns the error of a library, the configuration or a local file, if this is one.
    fn setup_error(&self) -> Option<&Error>;

    /// Returns `true` if the repository or its bucket does not exist.
    fn is_missing(&self) -> bool {
        match self.setup_error() {
            Some(Error::Repository(error)) => is_repository_missing(error),
            Some(Error::FurtherMissing { .. }) => true,
            _ => false,
        }
    }

    /// Returns `true` if the repository was read, and has no such snapshot or cluster.
    fn is_unknown_name(&self) -> bool {
        use RepositoryError::{UnknownCluster, UnknownSnapshot};
        let Some(Error::Repository(error)) = self.setup_error() else { return false };
        matches!(error, UnknownSnapshot { .. } | UnknownCluster { .. })
    }

    /// Returns `true` if the storage backend has no space left.
    fn is_storage_full(&self) -> bool {
        let Some(Error::Repository(error)) = self.setup_error() else { return false };
        error.store_fault() == Some(StoreFault::Full)
    }

    /// Returns the repository's error, even if it occurred while the engine was reading.
    fn repository_error(&self) -> Option<&RepositoryError> {
        use etcdr_restore_engine::Error::{Read, Source};
        match self.setup_error()? {
            Error::Repository(error) => Some(error),
            Error::Object(error) => Some(error),
            Error::Engine(Source { source } | Read { source, .. }) => {
                (wrapped_error(source)? as &(dyn std::error::Error + 'static)).downcast_ref()
            }
            _ => None,
        }
    }

    /// Returns `true` if an object was deleted after it was listed, for example a short segment
    /// that an agent has merged. A retry finds the merged segment.
    fn is_outdated(&self) -> bool {
        let fault = self.repository_error().and_then(RepositoryError::store_fault);
        fault == Some(StoreFault::Missing)
    }

    /// Returns the diagnosis for this error, with the safety guarantee of the operation that it
    /// ended.
    fn diagnosis_after(&self, work: OperationKind) -> Diagnosis {
        let safe = match work {
            OperationKind::Save => SNAPSHOT_NOT_SAVED,
            OperationKind::Delete => LISTED_SNAPSHOTS_INTACT,
            OperationKind::Rotate => ROTATION_RESUMABLE,
        };
        let Some(cause) = self.setup_error() else { return self.diagnosis() };
        match cause {
            Error::Repository(
                RepositoryError::CommitUnsure { .. } | RepositoryError::UnsignedDeletion { .. },
            ) => self.diagnosis(),
            // The usual advice is to prune, which needs the same space as the failed deletion.
            _ if work == OperationKind::Delete && self.is_storage_full() => {
                self.diagnosis().with_safe(safe).with_advice(message![
                    "Free up storage space or raise the quota, because deletions are logged \
                     before they are made. Alternatively, use ",
                    Subcommand::Prune.args(["--delete-first"]),
                    ", which logs them afterwards and ignores the grace period."
                ])
            }
            Error::Node(_) | Error::Engine(_) | Error::Repository(_) | Error::Local { .. } => {
                self.diagnosis().with_safe(safe)
            }
            _ => self.diagnosis(),
        }
    }
}

impl OperationError for Error {
    fn setup_error(&self) -> Option<&Error> {
        Some(self)
    }
}

/// Implements [`OperationError`] for an error type with the variant `Setup`, and lets `?` convert
/// the errors of the libraries into it.
#[macro_export]
macro_rules! wraps_setup_error {
    ($error:ty) => {
        impl $crate::OperationError for $error {
            fn setup_error(&self) -> Option<&$crate::Error> {
                if let Self::Setup(error) = self { Some(error) } else { None }
            }
        }

        $crate::wraps_setup_error!($error: $crate::error::NodeError, $crate::error::EngineError,
            $crate::error::RepositoryError, std::sync::Arc<$crate::error::RepositoryError>,
            std::io::Error, $crate::error::JoinError);
    };
    ($error:ty: $($cause:ty),+) => {$(
        impl From<$cause> for $error {
            fn from(error: $cause) -> Self {
                Self::Setup(error.into())
            }
        }
    )+};
}
