//! The error of a command. `?` takes only errors that can say their exit code and advice, and asks
//! them at once: no list of types has to know them.

use std::error::Error;
use std::fmt::{self, Display};
use std::ops::Deref;

use etcdr_operations::Work;
use etcdr_schemas::{Diagnose, Diagnosis};

pub(crate) type Result<T, E = Failure> = std::result::Result<T, E>;

/// An error with its causes, and what it means for the user.
#[derive(Debug)]
pub(crate) struct Failure {
    error: anyhow::Error,
    pub(crate) diagnosis: Diagnosis,
}

impl Failure {
    /// An error of a library, of which nothing more is known than its text.
    pub(crate) fn other(error: impl Error + Send + Sync + 'static) -> Self {
        Self { error: error.into(), diagnosis: Diagnosis::unknown() }
    }

    /// The error that ended some work.
    pub(crate) fn after(work: Work) -> impl Fn(etcdr_operations::Error) -> Self {
        move |error| Self { diagnosis: error.diagnosis_after(work), error: error.into() }
    }

    /// Something that should not happen.
    pub(crate) fn message(text: impl Display) -> Self {
        Self { error: anyhow::Error::msg(text.to_string()), diagnosis: Diagnosis::unknown() }
    }

    /// Says what was under way; exit code and advice stay.
    pub(crate) fn context(self, what: impl Display) -> Self {
        Self { error: self.error.context(what.to_string()), ..self }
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

impl Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.error.fmt(f)
    }
}

/// Adds what was under way to an error, or makes one of `None`.
pub(crate) trait Context<T>: Sized {
    fn with_context<D: Display>(self, what: impl FnOnce() -> D) -> Result<T>;

    fn context(self, what: impl Display) -> Result<T> {
        self.with_context(|| what)
    }
}

impl<T, E: Into<Failure>> Context<T> for Result<T, E> {
    fn with_context<D: Display>(self, what: impl FnOnce() -> D) -> Result<T> {
        self.map_err(|error| error.into().context(what()))
    }
}

impl<T> Context<T> for Option<T> {
    fn with_context<D: Display>(self, what: impl FnOnce() -> D) -> Result<T> {
        self.ok_or_else(|| Failure::message(what()))
    }
}
