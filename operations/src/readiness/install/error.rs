//! The error of an installation.

use etcdr_schemas::{Diagnose, Diagnosis, ExitCode, Message};

use crate::Error;

/// The reason why the agent cannot be installed, with advice.
#[derive(Debug, thiserror::Error)]
#[error("cannot install the agent: {reason}")]
pub struct InstallError {
    reason: String,
    diagnosis: Box<Diagnosis>,
}

impl Diagnose for InstallError {
    fn diagnosis(&self) -> Diagnosis {
        (*self.diagnosis).clone()
    }
}

/// Returns the error for a problem that was found before the first change to the host.
pub(super) fn refusal(code: ExitCode, reason: impl ToString, next: impl Into<Message>) -> Error {
    let diagnosis = Diagnosis::permanent(code, "This host was not changed.", next.into()).into();
    InstallError { reason: reason.to_string(), diagnosis }.into()
}

/// Returns the error for a step that failed after the first change.
pub(super) fn failure(reason: impl ToString) -> Error {
    let safe = "etcd was not touched. The files that were written are kept.";
    let next = "Fix the cause, and run the same command again to finish. The agent's log is in \
                `journalctl -u etcdr-agent`.";
    let diagnosis = Diagnosis::permanent(ExitCode::Failed, safe, Message::from(next)).into();
    InstallError { reason: reason.to_string(), diagnosis }.into()
}
