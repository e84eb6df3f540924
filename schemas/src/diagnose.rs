//! The trait through which every error explains itself, and the exit codes of the command line.

use std::borrow::Cow;
use std::error::Error;
use std::{fmt, io};

use crate::Message;
use crate::secrets::hide;

/// The exit codes of `etcdr`. They are a stable contract, documented in `docs/cli.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum ExitCode {
    /// The command succeeded.
    Done = 0,
    /// The command failed.
    Failed = 1,
    /// The command line is invalid.
    Usage = 2,
    /// The command succeeded, but something needs attention.
    Warnings = 3,
    /// There is no repository at the given URL.
    RepositoryMissing = 10,
    /// Another process holds the lock.
    Claimed = 11,
    /// A decryption key, recipient or signing key is wrong or missing.
    Key = 12,
    /// Stored data is corrupt.
    Damaged = 20,
    /// The repository does not contain what was requested, or etcdr refused an unsafe or ambiguous
    /// request.
    NotCovered = 21,
    /// The configuration is invalid.
    Config = 64,
    /// The command was interrupted by a signal.
    Interrupted = 130,
}

impl ExitCode {
    /// Converts the numeric exit code of a failed command or request. Zero and unknown numbers
    /// become [`Self::Failed`].
    #[must_use]
    pub fn from_failure_code(number: u32) -> Self {
        let failure_codes = [
            Self::Usage,
            Self::Warnings,
            Self::RepositoryMissing,
            Self::Claimed,
            Self::Key,
            Self::Damaged,
            Self::NotCovered,
            Self::Config,
            Self::Interrupted,
        ];
        failure_codes.into_iter().find(|code| *code as u32 == number).unwrap_or(Self::Failed)
    }
}

/// An error that can explain its consequences and the next step to an operator.
///
/// The `Display` text describes what happened, and [`Diagnose::diagnosis`] describes the
/// consequences. Each error enum implements that method as one exhaustive match, so that a new
/// variant cannot be overlooked.
pub trait Diagnose: Error {
    /// Returns the error's diagnosis: whether a retry can help, the exit code, which data is safe
    /// and what to do next.
    fn diagnosis(&self) -> Diagnosis;

    /// Returns the error of another etcdr crate, if this one only passes it on.
    fn wrapped(&self) -> Option<&(dyn Diagnose + 'static)> {
        None
    }

    /// Returns `true` if retrying cannot help.
    fn is_permanent(&self) -> bool {
        self.diagnosis().permanent
    }

    /// Returns the process exit code for this error.
    fn exit_code(&self) -> ExitCode {
        self.diagnosis().code
    }
}

/// Returns `error` if it is a `T`, also if the errors of other crates have passed it on.
pub fn find_error<'a, T: Error + 'static>(error: &'a (dyn Diagnose + 'static)) -> Option<&'a T> {
    (error as &dyn Error).downcast_ref().or_else(|| find_error(error.wrapped()?))
}

/// The consequences of an error, for the operator and for retry logic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Diagnosis {
    /// Whether the error is permanent, so that retrying cannot help.
    pub permanent: bool,
    /// The process exit code for the error.
    pub code: ExitCode,
    /// A description of the data that the error left unchanged or intact.
    pub safe: Cow<'static, str>,
    /// The recommended next step.
    pub next: Message,
}

impl Diagnosis {
    /// Creates the diagnosis of an error that would occur again on every retry.
    pub fn permanent(
        code: ExitCode,
        safe: impl Into<Cow<'static, str>>,
        next: impl Into<Message>,
    ) -> Self {
        Self { permanent: true, code, safe: safe.into(), next: next.into() }
    }

    /// Replaces the recommended next step.
    #[must_use]
    pub fn with_advice(self, advice: Message) -> Self {
        Self { next: advice, ..self }
    }

    /// Creates the diagnosis of an error for which only a message is available.
    #[must_use]
    pub fn unknown() -> Self {
        let next = "Run the command again with ETCDR_LOG=debug for more details.";
        Self::permanent(ExitCode::Failed, "Completed steps remain in effect.", next)
    }

    /// Creates the diagnosis of an error that may not occur again on a retry.
    pub fn transient(
        code: ExitCode,
        safe: impl Into<Cow<'static, str>>,
        next: impl Into<Message>,
    ) -> Self {
        Self { permanent: false, ..Self::permanent(code, safe, next) }
    }

    /// Replaces the description of the data that is safe. The code that ran the operation can
    /// describe this best.
    #[must_use]
    pub fn with_safe(self, safe: impl Into<Cow<'static, str>>) -> Self {
        Self { safe: safe.into(), ..self }
    }

    /// Refines the diagnosis with the I/O error that caused the failure.
    ///
    /// If `source` wraps an etcdr error, that error determines the permanence, the exit code and
    /// the next step. `safe` stays unchanged.
    #[must_use]
    pub fn caused_by(self, source: &io::Error) -> Self {
        match wrapped_error(source) {
            Some(cause) => cause.diagnosis().with_safe(self.safe),
            None => self,
        }
    }
}

/// Returns `error` and its causes on one line, without any cause that the line already contains.
/// An error may quote an argument or another program, so secrets are redacted.
pub fn describe_error(error: &(impl Error + ?Sized)) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        next = cause.source();
    }
    hide(&text).into_owned()
}

impl Diagnose for io::Error {
    fn diagnosis(&self) -> Diagnosis {
        wrapped_error(self).map_or_else(Diagnosis::unknown, Diagnose::diagnosis)
    }
}

impl Diagnose for serde_json::Error {
    fn diagnosis(&self) -> Diagnosis {
        Diagnosis::unknown()
    }
}

/// An etcdr error wrapped in an [`io::Error`], the only error type that readers and writers can
/// return. An intermediate crate can report the diagnosis without depending on the error's type.
struct DiagnosedIoError(Box<dyn Diagnose + Send + Sync>);

impl fmt::Debug for DiagnosedIoError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

impl fmt::Display for DiagnosedIoError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl Error for DiagnosedIoError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.0.source()
    }
}

/// Wraps an etcdr error in an [`io::Error`], so that a reader or writer can return it.
/// [`take_wrapped_error`] reverses this.
pub fn wrap_in_io_error(error: impl Diagnose + Send + Sync + 'static) -> io::Error {
    io::Error::other(DiagnosedIoError(Box::new(error)))
}

/// Returns the etcdr error that `error` wraps, if any.
#[must_use]
pub fn wrapped_error(error: &io::Error) -> Option<&(dyn Diagnose + Send + Sync + 'static)> {
    error.get_ref()?.downcast_ref::<DiagnosedIoError>().map(|wrapper| wrapper.0.as_ref())
}

/// Extracts the etcdr error of type `T` that `error` wraps.
///
/// # Errors
/// Returns `error` unchanged if it does not wrap an error of type `T`.
pub fn take_wrapped_error<T: Diagnose + 'static>(error: io::Error) -> Result<T, io::Error> {
    let has_expected_type =
        wrapped_error(&error).is_some_and(|inner| (inner as &(dyn Error + 'static)).is::<T>());
    if !has_expected_type {
        return Err(error);
    }

    let inner: Box<dyn Error + Send + Sync> = error.downcast::<DiagnosedIoError>()?.0;
    inner.downcast::<T>().map(|boxed| *boxed).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("the key is wrong")]
    struct WrongKey;

    #[derive(Debug, thiserror::Error)]
    #[error("the disk is full")]
    struct FullDisk;

    impl Diagnose for WrongKey {
        fn diagnosis(&self) -> Diagnosis {
            Diagnosis::permanent(ExitCode::Key, "All of it.", "Give the right one.")
        }
    }

    impl Diagnose for FullDisk {
        fn diagnosis(&self) -> Diagnosis {
            Diagnosis::transient(ExitCode::Failed, "All of it.", "Free space.")
        }
    }

    #[test]
    fn wrapped_error_overrides_all_diagnosis_fields_except_safe() {
        let outer = Diagnosis::transient(ExitCode::Failed, "The target.", "Try again.");
        let diagnosis = outer.clone().caused_by(&wrap_in_io_error(WrongKey));
        assert_eq!(
            diagnosis,
            Diagnosis::permanent(ExitCode::Key, "The target.", "Give the right one.")
        );
        assert_eq!(outer.clone().caused_by(&io::Error::other("x")), outer);
    }

    #[test]
    fn wrapped_error_is_recovered_only_as_its_own_type() {
        assert!(take_wrapped_error::<WrongKey>(wrap_in_io_error(WrongKey)).is_ok());

        let wrong_type = take_wrapped_error::<FullDisk>(wrap_in_io_error(WrongKey))
            .expect_err("it is another type");
        assert_eq!(wrong_type.to_string(), "the key is wrong");
        assert!(wrapped_error(&wrong_type).is_some_and(|error| error.exit_code() == ExitCode::Key));

        let plain =
            take_wrapped_error::<WrongKey>(io::Error::other("plain")).expect_err("it carries none");
        assert!(wrapped_error(&plain).is_none());
    }
}
