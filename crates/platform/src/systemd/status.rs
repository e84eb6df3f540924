//! Reads the state of etcd's unit.

use std::path::Path;
use std::time::Duration;

use etcdr_node::{ProcessStatus, response_timeout};
use etcdr_restore_engine::LockHolder;
use etcdr_schemas::message::quote;

use super::obstacles::{find_start_obstacle, masked_unit, missing_user};
use super::properties::Properties;
use crate::etcd_log::last_error_in_journal;
use crate::layout::DATABASE;
use crate::program::run_program;
use crate::status::{
    ETCD_START_TIME, ProcessState, QUERY_TIMEOUT, ServiceCommands, ServiceStatus, query,
};
use crate::systemd::units::Unit;

const PROPERTIES: &str = "LoadState,ActiveState,SubState,FreezerState,Result,NRestarts,\
    MainPID,ExecMainPID,ExecMainStatus,ExecMainStartTimestampMonotonic";
/// The time before a restart within which an error counts as that of the previous attempt.
const MAX_RESTART_DELAY: Duration = Duration::from_secs(120);

/// Reads the state of a unit, and finds the obstacles to its start.
pub(crate) async fn of_unit(unit: &Unit) -> ServiceStatus {
    let data_dir = unit.settings.data_dir();
    let mut status = of_service(&unit.name, &data_dir).await;

    if let Some(user) = find_missing_user(unit).await {
        status.obstacles.push(missing_user(user, &data_dir));
    }
    if let Some(obstacle) = find_start_obstacle(unit).await {
        status.obstacles.push(obstacle);
    }
    status
}

/// Reads the state of any service that starts etcd, and the journal of its last start if that
/// failed.
pub(crate) async fn of_service(unit: &str, data_dir: &Path) -> ServiceStatus {
    let shown = Properties::read(unit, PROPERTIES).await;
    let active_state = shown.get("ActiveState");
    let restarts = shown.get("NRestarts");
    let last_pid = shown.get("ExecMainPID");
    let started =
        shown.get("ExecMainStartTimestampMonotonic").parse().ok().map(Duration::from_micros);

    let mut status = ServiceStatus::default();
    if let Ok(pid) = shown.get("MainPID").parse()
        && let Some(process) = ProcessStatus::of(pid)
    {
        let holder = LockHolder::of(&data_dir.join(DATABASE));
        let is_retry = is_retrying(restarts, active_state, holder.is_some());
        status = ServiceStatus::of_process(process);
        let since = started.map(|started| started.saturating_sub(MAX_RESTART_DELAY));
        if is_retry
            && status.process == ProcessState::Running
            && let Some(error) = last_unit_error(unit, last_pid, since).await
        {
            status.process = ProcessState::Failed(error);
        }
    } else if active_state == "inactive" {
        status.process = ProcessState::Stopped;
    } else if shown.get("SubState") == "start-pre" {
        status.time_to_start = Some(ETCD_START_TIME);
    } else {
        status.process = match last_unit_error(unit, last_pid, started).await {
            Some(error) => ProcessState::Failed(error),
            None => symptom(shown.get("Result"), shown.get("ExecMainStatus")),
        };
    }
    if shown.get("FreezerState") == "frozen" {
        status.process = ProcessState::Frozen(format!("systemctl thaw {}", quote(unit)));
    }

    let mut obstacles = Vec::new();
    if shown.get("LoadState") == "masked" {
        obstacles.push(masked_unit(unit));
    }

    ServiceStatus {
        // A process that systemd keeps restarting is always young.
        time_to_start: if restarts == "0" { status.time_to_start } else { None },
        has_failed_unit: active_state == "failed",
        // A unit whose state cannot be read may be running.
        is_active: !["inactive", "failed"].contains(&active_state),
        obstacles,
        ..status
    }
}

pub(crate) fn commands(unit: &Unit, status: Option<&ServiceStatus>) -> ServiceCommands {
    let name = quote(&unit.name);
    ServiceCommands {
        start: start_command(&unit.name, status),
        start_delay: "",
        show_log: format!("journalctl -u {name} -n 50 --no-pager"),
        show_api_server_log: None,
        renew_certificates: None,
        create_certificates: None,
        data_dir_setting: "etcd's data-dir setting",
        settings_files: unit.definition_files.clone(),
    }
}

pub(crate) fn start_command(unit: &str, status: Option<&ServiceStatus>) -> String {
    let name = quote(unit);
    let has_failed = status.is_some_and(|status| status.has_failed_unit);
    let reset =
        if has_failed { format!("systemctl reset-failed {name} && ") } else { String::new() };
    format!("{reset}systemctl daemon-reload && systemctl restart --no-block {name}")
}

/// Returns `true` if systemd has restarted the unit after a failure, and nothing shows yet that
/// this attempt gets further. An etcd that waits for a quorum is not ready either, but has locked
/// its database.
fn is_retrying(restarts: &str, active_state: &str, is_database_locked: bool) -> bool {
    restarts.parse::<u32>().is_ok_and(|count| count > 0)
        && active_state == "activating"
        && !is_database_locked
}

/// Returns the unit's last error, unless it was logged earlier than `since` after the boot.
async fn last_unit_error(unit: &str, pid: &str, since: Option<Duration>) -> Option<String> {
    let since = since?;
    // If a process exits at once, journald may record neither its unit nor its invocation ID.
    let by_unit = format!("_SYSTEMD_UNIT={unit}");
    let by_pid = format!("_PID={pid}");
    let filter = ["--boot", "--output=json", "--lines=500", &by_unit, "+", &by_pid];
    last_error_in_journal(&query("journalctl", &filter).await, since)
}

/// Interprets a unit's `Result` and `ExecMainStatus`.
fn symptom(result: &str, status: &str) -> ProcessState {
    match result {
        "signal" | "core-dump" => ProcessState::Killed(format!("by signal {status}")),
        "oom-kill" => ProcessState::Killed("for lack of memory".to_owned()),
        "timeout" | "watchdog" => ProcessState::Killed("by systemd after a timeout".to_owned()),
        "start-limit-hit" => ProcessState::StartLimit,
        _ => ProcessState::Unknown,
    }
}

/// Returns the unit's user if the user database responds, and does not have it.
async fn find_missing_user(unit: &Unit) -> Option<&str> {
    let user = unit.user.as_deref()?;
    // systemd accepts a numeric ID without an entry.
    if user.parse::<u32>().is_ok() {
        return None;
    }

    let arguments = ["passwd", "--", user];
    let lookup = response_timeout(QUERY_TIMEOUT, run_program("getent", &arguments)).await;
    let has_failed = matches!(lookup, Ok(Err(_)));
    if !has_failed {
        return None;
    }

    // A database that lacks even root does not work.
    if query("getent", &["passwd", "0"]).await.is_empty() {
        return None;
    }
    Some(user)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn previous_error_applies_until_a_restart_gets_further() {
        for (name, restarts, state, is_locked, expected) in [
            ("a restart loop", "3", "activating", false, true),
            ("a start by the operator", "0", "activating", false, false),
            ("waiting for a quorum", "3", "activating", true, false),
            ("ready", "3", "active", false, false),
            ("systemd does not count restarts", "", "activating", false, false),
        ] {
            assert_eq!(is_retrying(restarts, state, is_locked), expected, "{name}");
        }
    }
}
