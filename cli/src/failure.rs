//! The error type of all commands.
//!
//! `?` accepts only errors that implement [`Diagnose`], and records their exit code and advice
//! during the conversion. As a result, no central list of error types is needed.

use std::error::Error;
use std::fmt::{self, Display};
use std::ops::Deref;

use etcdr_schemas::diagnose::{describe_error, find_error};
use etcdr_schemas::{Diagnose, Diagnosis};
use etcdr_setup::{OperationError, OperationKind};

/// A result whose error type defaults to [`Failure`].
pub(crate) type Result<T, E = Failure> = std::result::Result<T, E>;

/// An error with its chain of causes and its diagnosis.
#[derive(Debug)]
pub(crate) struct Failure {
    error: anyhow::Error,
    /// Returns the diagnosed error in `error`, whose type only the conversion knows.
    diagnosed: fn(&anyhow::Error) -> Option<&(dyn Diagnose + 'static)>,
    /// The exit code, the statement of what is safe, and the advice for the user.
    pub(crate) diagnosis: Diagnosis,
}

impl Failure {
    fn undiagnosed(error: anyhow::Error) -> Self {
        Self { error, diagnosed: |_| None, diagnosis: Diagnosis::unknown() }
    }

    /// Wraps a third-party error that has no diagnosis of its own.
    pub(crate) fn from_undiagnosed_error(error: impl Error + Send + Sync + 'static) -> Self {
        Self::undiagnosed(error.into())
    }

    /// Returns a function that converts an operation's error, with a diagnosis specific to the
    /// `work` that failed.
    pub(crate) fn during_operation<E: OperationError + Send + Sync + 'static>(
        work: OperationKind,
    ) -> impl Fn(E) -> Self {
        move |error| Self { diagnosis: error.diagnosis_after(work), ..error.into() }
    }

    /// Returns a function that converts the error of a prune, with advice that depends on whether
    /// `--delete-first` was already used.
    pub(crate) fn during_prune(delete_first: bool) -> impl Fn(etcdr_upkeep::Error) -> Self {
        move |error| {
            let diagnosis = if delete_first {
                error.diagnosis_after_deleting_first()
            } else {
                error.diagnosis_after(OperationKind::Delete)
            };
            Self { diagnosis, ..error.into() }
        }
    }

    /// Creates an error from a message, for an unexpected condition that has no specific diagnosis.
    pub(crate) fn from_message(text: impl Display) -> Self {
        Self::undiagnosed(anyhow::Error::msg(text.to_string()))
    }

    /// Returns the error if it is a `T`, also if the errors of other crates have passed it on.
    pub(crate) fn downcast_ref<T: Error + Send + Sync + 'static>(&self) -> Option<&T> {
        match (self.diagnosed)(&self.error) {
            Some(error) => find_error(error),
            None => self.error.downcast_ref(),
        }
    }

    /// Adds a description of the action that failed. The exit code and advice are unchanged.
    pub(crate) fn context(self, message: impl Display) -> Self {
        Self { error: self.error.context(message.to_string()), ..self }
    }
}

impl<E: Diagnose + Send + Sync + 'static> From<E> for Failure {
    fn from(error: E) -> Self {
        Self {
            diagnosis: error.diagnosis(),
            diagnosed: |error| Some(error.downcast_ref::<E>()?),
            error: error.into(),
        }
    }
}

impl Deref for Failure {
    type Target = anyhow::Error;

    fn deref(&self) -> &Self::Target {
        &self.error
    }
}

/// Prints the error and its causes, with secrets redacted.
impl Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&describe_error(&*self.error))
    }
}

/// An extension trait that adds context to an error, or converts `None` into an error.
pub(crate) trait FailureContext<T>: Sized {
    /// Adds a context message that is computed only on failure.
    fn with_context<D: Display>(self, message: impl FnOnce() -> D) -> Result<T>;

    /// Adds a context message.
    fn context(self, message: impl Display) -> Result<T> {
        self.with_context(|| message)
    }
}

impl<T, E: Into<Failure>> FailureContext<T> for Result<T, E> {
    fn with_context<D: Display>(self, message: impl FnOnce() -> D) -> Result<T> {
        self.map_err(|error| error.into().context(message()))
    }
}

impl<T> FailureContext<T> for Option<T> {
    fn with_context<D: Display>(self, message: impl FnOnce() -> D) -> Result<T> {
        self.ok_or_else(|| Failure::from_message(message()))
    }
}

#[cfg(test)]
mod tests {
    use etcdr_backup::Error as BackupError;
    use etcdr_setup::Error as SetupError;

    use super::*;

    #[test]
    fn cause_is_found_whichever_crates_have_passed_it_on() {
        let on_host = || BackupError::from(etcdr_platform::Error::from(SetupError::NoEtcd));
        let failures: [Failure; 6] = [
            SetupError::NoEtcd.into(),
            on_host().into(),
            etcdr_undo::Error::from(on_host()).into(),
            etcdr_upkeep::Error::from(on_host()).into(),
            etcdr_host::Error::from(etcdr_upkeep::Error::from(on_host())).into(),
            etcdr_host::Error::from(etcdr_recovery::Error::from(on_host())).into(),
        ];
        for failure in failures {
            let failure = failure.context("cannot work");
            assert!(matches!(failure.downcast_ref(), Some(SetupError::NoEtcd)), "{failure:?}");
            assert_eq!(failure.diagnosis, SetupError::NoEtcd.diagnosis());
        }

        let error = etcdr_recovery::Error::from(BackupError::NoEndpoint);
        let error = etcdr_host::Error::from(error);
        assert!(matches!(error, etcdr_host::Error::Backup(BackupError::NoEndpoint)));
        assert!(Failure::from(error).downcast_ref::<SetupError>().is_none());
    }
}
