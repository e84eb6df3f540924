//! The error type of all commands.
//!
//! `?` accepts only errors that implement [`Diagnose`], and records their exit code and advice
//! during the conversion. As a result, no central list of error types is needed.

use std::error::Error;
use std::fmt::{self, Display};
use std::ops::Deref;

use etcdr_operations::OperationKind;
use etcdr_schemas::diagnose::describe_error;
use etcdr_schemas::{Diagnose, Diagnosis};

/// A result whose error type defaults to [`Failure`].
pub(crate) type Result<T, E = Failure> = std::result::Result<T, E>;

/// An error with its chain of causes and its diagnosis.
#[derive(Debug)]
pub(crate) struct Failure {
    error: anyhow::Error,
    /// The exit code, the statement of what is safe, and the advice for the user.
    pub(crate) diagnosis: Diagnosis,
}

impl Failure {
    /// Wraps a third-party error that has no diagnosis of its own.
    pub(crate) fn from_undiagnosed_error(error: impl Error + Send + Sync + 'static) -> Self {
        Self { error: error.into(), diagnosis: Diagnosis::unknown() }
    }

    /// Returns a function that converts an operation's error, with a diagnosis specific to the
    /// `work` that failed.
    pub(crate) fn during_operation(
        work: OperationKind,
    ) -> impl Fn(etcdr_operations::Error) -> Self {
        move |error| Self { diagnosis: error.diagnosis_after(work), error: error.into() }
    }

    /// Returns a function that converts the error of a prune, with advice that depends on whether
    /// `--delete-first` was already used.
    pub(crate) fn during_prune(delete_first: bool) -> impl Fn(etcdr_operations::Error) -> Self {
        move |error| {
            let diagnosis = if delete_first {
                error.diagnosis_after_deleting_first()
            } else {
                error.diagnosis_after(OperationKind::Delete)
            };
            Self { diagnosis, error: error.into() }
        }
    }

    /// Creates an error from a message, for an unexpected condition that has no specific diagnosis.
    pub(crate) fn from_message(text: impl Display) -> Self {
        Self { error: anyhow::Error::msg(text.to_string()), diagnosis: Diagnosis::unknown() }
    }

    /// Adds a description of the action that failed. The exit code and advice are unchanged.
    pub(crate) fn context(self, message: impl Display) -> Self {
        Self { error: self.error.context(message.to_string()), ..self }
    }
}

impl<E: Diagnose + Send + Sync + 'static> From<E> for Failure {
    fn from(error: E) -> Self {
        Self { diagnosis: error.diagnosis(), error: error.into() }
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
