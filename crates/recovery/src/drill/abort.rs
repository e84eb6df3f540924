//! Describes why a scenario ended early, and whether the backup is to blame.
//!
//! A failure of the environment makes the drill inconclusive, and gives no verdict on the backup.

use etcdr_node::Error as NodeError;
use etcdr_schemas::diagnose::describe_error;
use etcdr_schemas::report::{DrillCheck, DrillOutcome, DrillVerdict};
use etcdr_schemas::{Diagnose, ExitCode, Message, Subcommand, message};

/// The reason why a scenario ended early.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ScenarioAbort {
    /// The name of the check that could not run, or whose failure prevents the remaining checks.
    pub(super) check_name: &'static str,
    pub(super) expected: String,
    pub(super) found: String,
    pub(super) cause: AbortCause,
    /// The exit code of a drill that ends with this abort.
    pub(super) exit_code: ExitCode,
    /// Advice on what to do next.
    pub(super) advice: Message,
    /// Additional diagnostic text, such as an etcd log.
    pub(super) detail: String,
}

/// The cause of an abort.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AbortCause {
    /// The backup is bad.
    Backup,
    /// Something other than the backup failed, so there is no verdict on the backup.
    Environment,
}

impl ScenarioAbort {
    /// Creates an abort that blames the environment and gives no verdict on the backup.
    pub(super) fn inconclusive(
        check: &'static str,
        expected: impl Into<String>,
        found: impl Into<String>,
        advice: impl Into<Message>,
    ) -> Self {
        Self {
            check_name: check,
            expected: expected.into(),
            found: found.into(),
            cause: AbortCause::Environment,
            exit_code: ExitCode::Failed,
            advice: advice.into(),
            detail: String::new(),
        }
    }

    /// Creates an abort that blames the backup.
    pub(super) fn bad_backup(
        check: &'static str,
        expected: impl Into<String>,
        found: impl Into<String>,
    ) -> Self {
        let advice = message![
            "Take a new snapshot now and run the drill again. Until then, rely on an older \
             snapshot. You can test it with ",
            Subcommand::Drill.args(["latest~1"]),
            "."
        ];
        Self {
            cause: AbortCause::Backup,
            exit_code: ExitCode::Damaged,
            ..Self::inconclusive(check, expected, found, advice)
        }
    }

    /// Creates an abort from an error. Only corruption is blamed on the backup.
    pub(super) fn from_error(
        check: &'static str,
        expected: impl Into<String>,
        error: &(impl Diagnose + ?Sized),
    ) -> Self {
        let found = describe_error(error);
        let diagnosis = error.diagnosis();
        match diagnosis.code {
            ExitCode::Damaged => Self::bad_backup(check, expected, found),
            code => {
                let abort = Self::inconclusive(check, expected, found, diagnosis.next.clone());
                Self { exit_code: code, ..abort }
            }
        }
    }

    /// Converts the abort into a check result for the report.
    pub(super) fn to_drill_check(&self) -> DrillCheck {
        DrillCheck {
            name: self.check_name.to_owned(),
            outcome: match self.cause {
                AbortCause::Backup => DrillOutcome::Failed,
                AbortCause::Environment => DrillOutcome::Unchecked,
            },
            expected: self.expected.clone(),
            found: self.found.clone(),
            note: [self.advice.to_string(), self.detail.clone()]
                .into_iter()
                .filter(|text| !text.is_empty())
                .reduce(|advice, detail| format!("{advice}\n{detail}")),
            skipped: (self.cause == AbortCause::Environment).then_some(false),
        }
    }

    pub(super) const fn verdict(&self) -> DrillVerdict {
        match self.cause {
            AbortCause::Backup => DrillVerdict::BackupBad,
            AbortCause::Environment => DrillVerdict::NotCarriedOut,
        }
    }
}

/// Summarizes a member's failure in one line, using its last log line as the reason.
pub(super) fn summarize_member_failure(error: &NodeError) -> String {
    let (text, log) = match error {
        NodeError::Died { member, status, log } => {
            (format!("member {member} exited unexpectedly ({status})"), log)
        }
        NodeError::NotReady { member, after, reason, log } => {
            (format!("member {member} is not ready after {} s: {reason}", after.as_secs()), log)
        }
        other => return other.to_string(),
    };

    let last_line = log.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or_default();
    let parsed: Option<serde_json::Value> = serde_json::from_str(last_line).ok();
    let field = |name: &str| parsed.as_ref()?.get(name)?.as_str().map(str::to_owned);
    let reason = field("error").or_else(|| field("msg")).unwrap_or_else(|| last_line.to_owned());
    let reason: String = reason.chars().take(MAX_LOG_LINE_CHARS).collect();
    if reason.is_empty() { text } else { format!("{text}: {reason}") }
}

/// The maximum number of characters of a log line to include in a summary.
const MAX_LOG_LINE_CHARS: usize = 300;

/// The etcd log messages that indicate a problem with the host rather than the data.
const HOST_FAILURE_MESSAGES: [&str; 6] = [
    "no space left on device",
    "too many open files",
    "cannot allocate memory",
    "out of memory",
    "permission denied",
    "input/output error",
];

/// Returns `true` if etcd exited because of the host: a signal, exhausted resources, missing
/// permissions or an I/O error.
pub(super) fn is_host_failure(error: &NodeError) -> bool {
    let NodeError::Died { status, log, .. } = error else { return false };
    let log = log.to_lowercase();
    status.contains("signal") || HOST_FAILURE_MESSAGES.iter().any(|message| log.contains(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_uses_last_log_line_as_reason() {
        let died = |log: &str| NodeError::Died {
            member: "a".to_owned(),
            status: "exit status: 1".to_owned(),
            log: log.to_owned(),
        };
        let text = "member a exited unexpectedly (exit status: 1)";
        for (log, reason) in [
            (
                "{\"msg\":\"x\"}\n{\"msg\":\"failed\",\"error\":\"crc mismatch\"}\n",
                ": crc mismatch",
            ),
            ("{\"msg\":\"it is over\"}", ": it is over"),
            ("panic: oh", ": panic: oh"),
            ("", ""),
        ] {
            assert_eq!(summarize_member_failure(&died(log)), format!("{text}{reason}"));
        }
    }

    #[test]
    fn signals_and_full_disks_are_host_failures() {
        let died = |status: &str, log: &str| NodeError::Died {
            member: "a".to_owned(),
            status: status.to_owned(),
            log: log.to_owned(),
        };
        for (status, log, expected) in [
            ("signal: 9 (SIGKILL)", "", true),
            ("exit status: 2", "panic: write wal: No space left on device", true),
            ("exit status: 2", "panic: page 7 already freed", false),
        ] {
            assert_eq!(is_host_failure(&died(status, log)), expected, "{status} {log}");
        }
    }
}
