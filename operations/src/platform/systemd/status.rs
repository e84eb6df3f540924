//! Reads the state of etcd's unit.

use std::time::Duration;

use etcdr_node::ProcessStatus;
use etcdr_schemas::message::quote;

use super::obstacles::find_start_obstacle;
use crate::platform::etcd_log::last_error_in_journal;
use crate::platform::status::{
    ETCD_START_TIME, ProcessState, QUERY_TIMEOUT, ServiceCommands, ServiceStatus, query,
};
use crate::support::response_timeout::response_timeout;
use crate::systemd::{Unit, run_program};

/// Reads the state of a unit, and the journal of its last start if that failed.
pub(crate) async fn of_unit(unit: &Unit) -> ServiceStatus {
    let properties = "--property=LoadState,ActiveState,SubState,FreezerState,Result,NRestarts,\
                          MainPID,ExecMainPID,ExecMainStatus,ExecMainStartTimestampMonotonic";
    let shown = query("systemctl", &["show", properties, "--", &unit.name]).await;
    let get = |name: &str| shown.lines().find_map(|line| line.strip_prefix(name)).unwrap_or("");

    let mut status = ServiceStatus::default();
    if let Some(process) = get("MainPID=").parse().ok().and_then(ProcessStatus::of) {
        status = ServiceStatus::of_process(process);
    } else if get("ActiveState=") == "inactive" {
        status.process = ProcessState::Stopped;
    } else if get("SubState=") == "start-pre" {
        status.time_to_start = Some(ETCD_START_TIME);
    } else {
        let started = get("ExecMainStartTimestampMonotonic=");
        status.process = match last_unit_error(unit, get("ExecMainPID="), started).await {
            Some(error) => ProcessState::Failed(error),
            None => symptom(get("Result="), get("ExecMainStatus=")),
        };
    }
    if get("FreezerState=") == "frozen" {
        status.process = ProcessState::Frozen(format!("systemctl thaw {}", quote(&unit.name)));
    }

    ServiceStatus {
        // A process that systemd keeps restarting is always young.
        time_to_start: if get("NRestarts=") == "0" { status.time_to_start } else { None },
        has_failed_unit: get("ActiveState=") == "failed",
        masked_unit: (get("LoadState=") == "masked").then(|| unit.name.clone()),
        start_obstacle: find_start_obstacle(unit).await,
        missing_user: find_missing_user(unit).await,
        ..status
    }
}

pub(crate) fn commands(unit: &Unit, status: Option<&ServiceStatus>) -> ServiceCommands {
    let name = quote(&unit.name);
    let has_failed = status.is_some_and(|it| it.has_failed_unit);
    let reset =
        if has_failed { format!("systemctl reset-failed {name} && ") } else { String::new() };
    ServiceCommands {
        start: format!("{reset}systemctl daemon-reload && systemctl restart --no-block {name}"),
        start_delay: "",
        show_log: format!("journalctl -u {name} -n 50 --no-pager"),
        show_api_server_log: None,
        renew_certificates: None,
        create_certificates: None,
        data_dir_setting: "etcd's data-dir setting",
        settings_files: unit.definition_files.clone(),
    }
}

/// Returns the error of the unit's last process, which `started` that many microseconds after boot.
async fn last_unit_error(unit: &Unit, pid: &str, started: &str) -> Option<String> {
    let started = Duration::from_micros(started.parse().ok()?);
    // If a process exits at once, journald may record neither its unit nor its invocation ID.
    let [by_unit, by_pid] = [format!("_SYSTEMD_UNIT={}", unit.name), format!("_PID={pid}")];
    let filter = ["--boot", "--output=json", "--lines=500", &by_unit, "+", &by_pid];
    last_error_in_journal(&query("journalctl", &filter).await, started)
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
async fn find_missing_user(unit: &Unit) -> Option<String> {
    // systemd accepts a numeric ID without an entry.
    let user = unit.user.as_ref().filter(|user| user.parse::<u32>().is_err())?;
    let arguments = ["passwd", "--", user];
    response_timeout(QUERY_TIMEOUT, run_program("getent", &arguments)).await.ok()?.err()?;
    (!query("getent", &["passwd", "0"]).await.is_empty()).then(|| user.clone())
}
