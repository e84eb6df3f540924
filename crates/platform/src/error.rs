//! The errors of reading and controlling this host.

use std::io;
use std::path::PathBuf;

use etcdr_schemas::ExitCode::{Failed, NotCovered};
use etcdr_schemas::{Diagnose, Diagnosis, Message, message};
use etcdr_setup::Error as SetupError;
use etcdr_setup::error::safe::{DATA_MOVED_ASIDE, NOTHING_STOPPED};
use etcdr_setup::support::wait::POD_START_STOP_TIMEOUT;

const CHECK_URL_ADVICE: &str = "Check that the URL is correct and that etcd is serving requests \
    there, then run the command again.";
const LOGIN_ADVICE: &str = "Run the command again with --user and --password-file, or with --cert \
    and --key, of a user with the root role. Restored data has the passwords of its time.";
const FIX_AND_REPEAT_ADVICE: &str = "Fix the underlying problem, then run the command again.";

/// An error that prevented an operation from completing.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A library failed, or the configuration or a local file cannot be used.
    #[error(transparent)]
    Setup(#[from] SetupError),

    /// A file on this host cannot be read or modified.
    #[error("{}: {source}", path.display())]
    HostFile {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The recovery journal or a static pod manifest cannot be written.
    #[error(transparent)]
    HostWrite(etcdr_restore_engine::Error),
    /// The flags in etcd's static pod manifest cannot be edited.
    #[error(
        "cannot set --initial-cluster in the static pod manifest etcd.yaml: etcd's flags are not \
         in a format that etcdr can edit"
    )]
    OtherManifest,
    /// The kubelet did not stop a pod in time.
    #[error(
        "{program} did not stop within {} seconds",
        POD_START_STOP_TIMEOUT.as_secs()
    )]
    StillRuns {
        /// The name of the program that is still running.
        program: &'static str,
    },
    /// A pod did not start or did not become ready in time.
    #[error(
        "{program} did not become ready within {} seconds after its static pod was enabled: \
         {reason}",
        POD_START_STOP_TIMEOUT.as_secs()
    )]
    PodSilent {
        /// The name of the program that is not ready.
        program: &'static str,
        /// The reason why the readiness check failed.
        reason: String,
    },
    /// The member cannot get its new address or new certificates.
    #[error("cannot recover this host: {reason}")]
    CannotMove {
        /// The problem that must be fixed first.
        reason: String,
        /// The way to fix it.
        advice: String,
        /// The commands that the advice refers to.
        commands: Vec<String>,
    },
    /// A unit or a container that only the operator controls is not in the state for the next step.
    #[error("cannot continue with {starter}: {reason}")]
    ManualStepNeeded {
        /// The unit or the container.
        starter: String,
        /// The problem.
        reason: String,
        /// The command that shows etcd's log. It is empty if that is unknown.
        show_log: String,
    },
    /// The systemd unit could not be stopped or started.
    #[error("cannot control {unit}: {reason}")]
    UnitFailed {
        /// The name of the unit.
        unit: String,
        /// The cause of the failure.
        reason: String,
    },
    /// The systemd unit cannot run a recovered member as it is.
    #[error("cannot recover {unit}: {reason}")]
    UnitNotReady {
        /// The name of the unit.
        unit: String,
        /// The problem that must be fixed first.
        reason: String,
    },
    /// A static pod manifest cannot be interpreted.
    #[error("cannot recover this host: {0}")]
    UnsupportedManifest(String),
    /// The cluster to join is not serving, or does not accept the member.
    #[error("cannot join the cluster at {url}: {reason}")]
    CannotJoin {
        /// The client URL of the cluster.
        url: String,
        /// The reason why the join is not possible.
        reason: String,
    },
    /// etcd serves, but rejects the login. Contains etcd's response.
    #[error("etcd is serving, but the recovery cannot log in: {0}")]
    LoginRejected(String),
    /// The result of the recovery could not be checked.
    #[error("cannot confirm that the recovery succeeded: {0}")]
    Unconfirmed(String),
}

etcdr_setup::wraps_setup_error!(Error);

impl Diagnose for Error {
    fn diagnosis(&self) -> Diagnosis {
        match self {
            Self::Setup(error) => error.diagnosis(),
            Self::HostFile { .. } | Self::HostWrite(_) => Diagnosis::permanent(
                Failed,
                DATA_MOVED_ASIDE,
                "Fix the file, then run the command again.",
            ),
            Self::OtherManifest => Diagnosis::permanent(
                Failed,
                DATA_MOVED_ASIDE,
                "Restore manually, following docs/how-to/restore-a-cluster.md#kubernetes.",
            ),
            Self::StillRuns { .. } | Self::PodSilent { .. } => Diagnosis::permanent(
                Failed,
                DATA_MOVED_ASIDE,
                "Check `journalctl -u kubelet` and the pod's log in /var/log/pods. Then run the \
                 command again to continue.",
            ),
            Self::UnsupportedManifest(_) => Diagnosis::permanent(
                NotCovered,
                NOTHING_STOPPED,
                "Fix the static pod manifest, or restore manually by following \
                 docs/how-to/restore-a-cluster.md#kubernetes.",
            ),
            Self::CannotMove { advice, commands, .. } => {
                Diagnosis::permanent(NotCovered, NOTHING_STOPPED, with_commands(advice, commands))
            }
            Self::UnitNotReady { .. } => {
                Diagnosis::permanent(NotCovered, NOTHING_STOPPED, FIX_AND_REPEAT_ADVICE)
            }
            Self::UnitFailed { unit, .. } => Diagnosis::permanent(
                Failed,
                DATA_MOVED_ASIDE,
                log_advice(&format!("journalctl -u {unit}")),
            ),
            Self::ManualStepNeeded { show_log, .. } => {
                Diagnosis::permanent(Failed, DATA_MOVED_ASIDE, log_advice(show_log))
            }
            Self::CannotJoin { .. } => {
                Diagnosis::permanent(Failed, DATA_MOVED_ASIDE, CHECK_URL_ADVICE)
            }
            Self::LoginRejected(_) => Diagnosis::permanent(Failed, DATA_MOVED_ASIDE, LOGIN_ADVICE),
            Self::Unconfirmed(_) => {
                Diagnosis::permanent(Failed, DATA_MOVED_ASIDE, FIX_AND_REPEAT_ADVICE)
            }
        }
    }

    fn wrapped(&self) -> Option<&(dyn Diagnose + 'static)> {
        match self {
            Self::Setup(error) => Some(error),
            _ => None,
        }
    }
}

/// Wraps an error that occurred after the data directory was replaced in [`Error::Unconfirmed`].
pub fn unconfirmed_recovery_error(error: impl std::fmt::Display) -> Error {
    Error::Unconfirmed(error.to_string())
}

/// Returns `advice`, followed by the shell commands that it refers to.
#[must_use]
pub fn with_commands(advice: &str, commands: &[String]) -> Message {
    if commands.is_empty() {
        return advice.to_owned().into();
    }
    message![format!("{advice} "), Message::code(commands.join(" && "))]
}

fn log_advice(show_log: &str) -> Message {
    let command = if show_log.is_empty() { "etcd's log".into() } else { Message::code(show_log) };
    message!["Check ", command, ". Then run the command again to continue."]
}
