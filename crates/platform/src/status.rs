//! The state of etcd's service, and the commands that control it.

use std::path::PathBuf;
use std::time::Duration;

use etcdr_node::{ProcessStatus, response_timeout};
use etcdr_schemas::message::quote;

use crate::instructions::quote_paths;
use crate::program::run_program;

/// The maximum time to wait for `systemctl`, `journalctl` or the container runtime.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// The time within which a new etcd process opens its database and finds a leader.
pub(super) const ETCD_START_TIME: Duration = Duration::from_secs(60);

/// The state of etcd's process, as far as its service shows it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ProcessState {
    /// The process exists.
    Running,
    /// etcd was stopped, or has not been started.
    Stopped,
    /// etcd has exited or cannot be started, with this error.
    Failed(String),
    /// etcd runs, but is suspended. This command resumes it.
    Frozen(String),
    /// etcd was killed in this way, and has logged no error.
    Killed(String),
    /// systemd refuses further starts, and etcd has logged no error.
    StartLimit,
    /// The last attempt to start etcd has ended at this obstacle.
    Obstructed(StartObstacle),
    /// etcd is not running, and no log has the reason.
    #[default]
    Unknown,
}

/// A reason why the service manager does not get as far as running etcd, and the way to remove it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartObstacle {
    /// The stable code of the cause.
    pub code: &'static str,
    /// The obstacle, as a clause.
    pub summary: String,
    /// The way to remove it.
    pub removal: Removal,
    /// Whether new data would remove it too.
    pub persistence: Persistence,
}

/// The way to remove a [`StartObstacle`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Removal {
    /// Starting etcd is enough. Contains the sentences that say so, without the last period.
    Start(&'static str),
    /// `command` removes it, so the start can follow on the same line.
    Command {
        /// The imperative that describes `command`.
        action: &'static str,
        /// The shell command that does it.
        command: String,
    },
    /// The operator removes it with the help of `command`, and then starts etcd.
    Manual {
        /// The sentences that introduce `command`.
        advice: &'static str,
        /// The shell command that the operator runs.
        command: String,
    },
}

/// Whether a [`StartObstacle`] would remain after a restore or a join.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Persistence {
    /// etcd would not start with new data either.
    Remains,
    /// Only the last start shows the obstacle, which lost data may have caused.
    UnlessDataIsLost,
    /// A recovery removes the obstacle itself.
    Ends,
}

/// The state of etcd's service.
#[derive(Debug, Clone, Default)]
pub struct ServiceStatus {
    /// The state of etcd's process.
    pub process: ProcessState,
    /// The obstacles to the next start, in the order to remove them.
    pub obstacles: Vec<StartObstacle>,
    /// The time that etcd, or what starts it, may still need without help.
    pub time_to_start: Option<Duration>,
    /// `true` if systemd has given up on the unit, possibly at its start limit.
    pub has_failed_unit: bool,
    /// `true` if etcd runs or is about to be started. Not every platform sets it.
    pub is_active: bool,
    /// The ID of etcd's process.
    pub pid: Option<i32>,
    /// The ID and the name of another process that has locked the database.
    pub lock_holder: Option<(i32, String)>,
    /// The peer certificate and its problem, if the other members would reject it.
    pub rejected_certificate: Option<(PathBuf, &'static str)>,
}

impl ServiceStatus {
    pub(super) fn of_process(process: ProcessStatus) -> Self {
        let ProcessStatus { pid, age, is_suspended, .. } = process;
        Self {
            process: if is_suspended {
                ProcessState::Frozen(format!("kill -CONT {pid}"))
            } else {
                ProcessState::Running
            },
            is_active: true,
            pid: Some(pid),
            time_to_start: ETCD_START_TIME.checked_sub(age),
            ..Self::default()
        }
    }
}

/// The commands and the files with which an operator controls etcd.
#[derive(Default)]
pub struct ServiceCommands {
    /// Starts etcd with its current settings, without waiting for a quorum.
    pub start: String,
    /// The text to append to an explanation of `start`, if the start is slow.
    pub start_delay: &'static str,
    /// The command that shows etcd's log.
    pub show_log: String,
    /// Shows the log of the API server, if that runs on this host.
    pub show_api_server_log: Option<String>,
    /// The advice and the command that create the missing certificates, if a tool manages them.
    pub(crate) create_certificates: Option<(&'static str, &'static str)>,
    /// The advice and the command that renew the certificates, if a tool manages them.
    pub renew_certificates: Option<(&'static str, String)>,
    /// The setting that selects the data directory.
    pub data_dir_setting: &'static str,
    /// The files that have etcd's settings.
    pub settings_files: Vec<PathBuf>,
}

/// Returns the command that finds `text` in etcd's settings, which are in `files`.
pub fn search_command(files: &[PathBuf], text: &str) -> String {
    format!("grep -Hni -e {} {}", quote(text), quote_paths(files))
}

/// Returns the output of a program, or nothing if the program fails.
pub(super) async fn query(program: &str, arguments: &[&str]) -> String {
    match response_timeout(QUERY_TIMEOUT, run_program(program, arguments)).await {
        Ok(Ok(output)) => output,
        Ok(Err(_)) | Err(_) => String::new(),
    }
}
