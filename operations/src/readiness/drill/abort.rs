//! Why a scenario ended before its last check, and whose fault that is. A drill that could not be
//! carried out says nothing about the backup, and this is where the two part.

use etcdr_node::Error as NodeError;
use etcdr_schemas::report::{DrillCheck, DrillOutcome, DrillVerdict};
use etcdr_schemas::{Diagnose, ExitCode, Message, Subcommand, message};

/// Why a scenario ended early.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Abort {
    /// The check that could not be made, or failed so that no other can be.
    pub(super) check: &'static str,
    pub(super) expected: String,
    pub(super) found: String,
    pub(super) blame: Blame,
    /// Exit code of a drill that ends with it.
    pub(super) code: ExitCode,
    /// What to do next.
    pub(super) next: Message,
    /// What an expert wants to read besides, such as a log.
    pub(super) detail: String,
}

/// Whose fault it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Blame {
    /// The backup's.
    Backup,
    /// Something else's: there is no verdict on the backup.
    Surroundings,
}

impl Abort {
    /// The drill could not be carried out.
    pub(super) fn surroundings(
        check: &'static str,
        expected: impl Into<String>,
        found: impl Into<String>,
        next: impl Into<Message>,
    ) -> Self {
        Self {
            check,
            expected: expected.into(),
            found: found.into(),
            blame: Blame::Surroundings,
            code: ExitCode::Failed,
            next: next.into(),
            detail: String::new(),
        }
    }

    /// The backup is bad.
    pub(super) fn backup(
        check: &'static str,
        expected: impl Into<String>,
        found: impl Into<String>,
    ) -> Self {
        let next = message![
            "Take a new snapshot now and run the drill again. Until then, rely on an older \
             snapshot. You can test it with ",
            Subcommand::Drill.args(["latest~1"]),
            "."
        ];
        Self {
            blame: Blame::Backup,
            code: ExitCode::Damaged,
            ..Self::surroundings(check, expected, found, next)
        }
    }

    /// An error of ours: damage is the backup's, all else is not.
    pub(super) fn of(
        check: &'static str,
        expected: impl Into<String>,
        error: &(impl Diagnose + ?Sized),
    ) -> Self {
        let found = with_causes(error);
        let diagnosis = error.diagnosis();
        match diagnosis.code {
            ExitCode::Damaged => Self::backup(check, expected, found),
            code => {
                let abort = Self::surroundings(check, expected, found, diagnosis.advice());
                Self { code, ..abort }
            }
        }
    }

    /// The check as the report lists it.
    pub(super) fn as_check(&self) -> DrillCheck {
        DrillCheck {
            name: self.check.to_owned(),
            outcome: match self.blame {
                Blame::Backup => DrillOutcome::Failed,
                Blame::Surroundings => DrillOutcome::Unchecked,
            },
            expected: self.expected.clone(),
            found: self.found.clone(),
            note: [self.next.to_string(), self.detail.clone()]
                .into_iter()
                .filter(|text| !text.is_empty())
                .reduce(|next, detail| format!("{next}\n{detail}")),
            skipped: (self.blame == Blame::Surroundings).then_some(false),
        }
    }

    pub(super) const fn verdict(&self) -> DrillVerdict {
        match self.blame {
            Blame::Backup => DrillVerdict::BackupBad,
            Blame::Surroundings => DrillVerdict::NotCarriedOut,
        }
    }
}

fn with_causes(error: &(impl Diagnose + ?Sized)) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let more = error.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = error.source();
    }
    text
}

/// Why a member does not serve, in one line: the last thing that it logged says it best.
pub(super) fn brief(error: &NodeError) -> String {
    let (text, log) = match error {
        NodeError::Died { member, status, log } => {
            (format!("member {member} exited unexpectedly ({status})"), log)
        }
        NodeError::NotReady { member, after, reason, log } => {
            (format!("member {member} is not ready after {} s: {reason}", after.as_secs()), log)
        }
        other => return other.to_string(),
    };
    let last = log.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or_default();
    let parsed: Option<serde_json::Value> = serde_json::from_str(last).ok();
    let of = |name: &str| parsed.as_ref()?.get(name)?.as_str().map(str::to_owned);
    let last = of("error").or_else(|| of("msg")).unwrap_or_else(|| last.to_owned());
    let last: String = last.chars().take(LONGEST_REASON).collect();
    if last.is_empty() { text } else { format!("{text}: {last}") }
}

/// Characters of a log line that are shown.
const LONGEST_REASON: usize = 300;

/// What etcd writes when the machine fails it.
const OF_THE_MACHINE: [&str; 6] = [
    "no space left on device",
    "too many open files",
    "cannot allocate memory",
    "out of memory",
    "permission denied",
    "input/output error",
];

/// Whether an etcd that ended by itself was ended by the machine: killed, or short of something.
pub(super) fn is_of_the_machine(error: &NodeError) -> bool {
    let NodeError::Died { status, log, .. } = error else { return false };
    let log = log.to_lowercase();
    status.contains("signal") || OF_THE_MACHINE.iter().any(|words| log.contains(words))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_words_of_a_member_are_its_reason() {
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
            assert_eq!(brief(&died(log)), format!("{text}{reason}"));
        }
    }

    #[test]
    fn an_etcd_that_was_killed_is_no_fault_of_the_backup() {
        let died = |status: &str, log: &str| NodeError::Died {
            member: "a".to_owned(),
            status: status.to_owned(),
            log: log.to_owned(),
        };
        for (status, log, machine) in [
            ("signal: 9 (SIGKILL)", "", true),
            ("exit status: 2", "panic: write wal: No space left on device", true),
            ("exit status: 2", "panic: page 7 already freed", false),
        ] {
            assert_eq!(is_of_the_machine(&died(status, log)), machine, "{status} {log}");
        }
    }
}
