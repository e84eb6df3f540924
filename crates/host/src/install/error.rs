//! The error of an installation.

use etcdr_schemas::{Diagnose, Diagnosis, ExitCode, Message};

use crate::Error;

pub(super) const RETRY_ADVICE: &str = "Fix the cause, and run the same command again to finish. \
    The agent's log is in `journalctl -u etcdr-agent`.";

/// The reason why the agent cannot be installed, with advice.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action}: {reason}")]
pub struct InstallError {
    action: &'static str,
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
    new_error(reason, Diagnosis::permanent(code, "This host was not changed.", next.into()))
}

/// Returns the error for a step that failed after the first change.
pub(super) fn failure(reason: impl ToString) -> Error {
    failure_with(reason, "etcd was not touched. The changes so far are kept.", RETRY_ADVICE)
}

pub(super) fn failure_with(reason: impl ToString, safe: &'static str, next: &'static str) -> Error {
    new_error(reason, Diagnosis::permanent(ExitCode::Failed, safe, Message::from(next)))
}

/// Names the `action` that failed, if it was not the installation of the agent.
pub(super) fn during(action: &'static str, mut error: Error) -> Error {
    if let Error::AgentInstall(error) = &mut error {
        error.action = action;
    }
    error
}

fn new_error(reason: impl ToString, diagnosis: Diagnosis) -> Error {
    let (reason, diagnosis) = (reason.to_string(), diagnosis.into());
    InstallError { action: "install the agent", reason, diagnosis }.into()
}
