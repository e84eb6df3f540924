//! Runs a command, and fails if it leaves a process behind.
//!
//! This process adopts every orphan of the command, even one that has started its own session.

use std::fs;
use std::process::{Command, ExitCode};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, wait};

/// The start of the line that reports a process.
pub(crate) const LEFT_BEHIND: &str = "left behind: ";

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The number of polls that a process gets to exit after it has been signaled.
const MAX_POLLS: usize = 100;

/// Returns the command's exit code, or a failure after killing the processes that outlived it.
pub(crate) fn run(command: &[String]) -> Result<ExitCode> {
    let (program, args) = command.split_first().context("no command to run")?;
    set_child_subreaper(Some(getpid()))?;
    let child = Command::new(program).args(args).spawn();
    let child = Pid::from_child(&child.with_context(|| format!("cannot run {program}"))?);

    // Orphans are reaped at once, because tests wait for their process IDs to disappear.
    let status = loop {
        match wait(WaitOptions::empty())? {
            Some((pid, status)) if pid == child => break status,
            _ => {}
        }
    };
    if let Some(signal) = status.terminating_signal() {
        println!("{program} was terminated by signal {signal}");
    }

    let leftovers = wait_for_children(|_| {})?;
    for pid in &leftovers {
        let command_line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        println!("{LEFT_BEHIND}{pid} {}", command_line.replace('\0', " "));
    }
    wait_for_children(|pid| _ = kill_process(pid, Signal::KILL))?;

    match status.exit_status() {
        Some(code) if leftovers.is_empty() => Ok(u8::try_from(code)?.into()),
        _ => Ok(ExitCode::FAILURE),
    }
}

/// Calls `on_running` for each child until none is left. Returns those that remain at the timeout.
fn wait_for_children(on_running: impl Fn(Pid)) -> Result<Vec<Pid>> {
    let mut children = Vec::new();
    for _ in 0..MAX_POLLS {
        while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
        children = list_children()?;
        if children.is_empty() {
            break;
        }
        children.iter().copied().for_each(&on_running);
        sleep(POLL_INTERVAL);
    }
    Ok(children)
}

fn list_children() -> Result<Vec<Pid>> {
    let parent_line = format!("\nPPid:\t{}\n", getpid());
    let children = fs::read_dir("/proc")?.flatten().filter_map(|entry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let status = fs::read(entry.path().join("status")).ok()?;
        String::from_utf8_lossy(&status).contains(&parent_line).then_some(pid)
    });
    Ok(children.collect())
}
