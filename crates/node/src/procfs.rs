//! Finds processes through `/proc`, by working directory, open database or command line.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

/// The time between checks for whether killed processes have exited.
const PROCESS_EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum number of checks for killed processes, which can take seconds to exit on a slow
/// disk.
const MAX_PROCESS_EXIT_POLLS: u32 = 1000;

/// Kills the processes whose working directory is in `dir`, waits for them to exit, and returns
/// their number.
///
/// This cleans up after an etcdr process that was killed. Other users' processes are left alone.
pub async fn end_processes_in(dir: &Path) -> usize {
    let mut killed_count = 0;
    for _ in 0..MAX_PROCESS_EXIT_POLLS {
        let pids: Vec<Pid> = other_process_ids().filter(|pid| has_cwd_in(*pid, dir)).collect();
        if pids.is_empty() {
            break;
        }
        killed_count = killed_count.max(pids.len());

        for pid in pids {
            // A PID can be reused before the signal is sent, but a pidfd cannot.
            let Ok(process) = pidfd_open(pid, PidfdFlags::empty()) else { continue };
            if has_cwd_in(pid, dir) {
                let _ = pidfd_send_signal(process, Signal::KILL);
            }
        }
        tokio::time::sleep(PROCESS_EXIT_POLL_INTERVAL).await;
    }
    killed_count
}

/// Returns the paths of the etcd databases that are open on this host. Only processes that the
/// current user may inspect are searched.
#[must_use]
pub fn databases_in_use() -> Vec<PathBuf> {
    let descriptors = other_process_ids().flat_map(|pid| dir_entries(&proc_dir(pid).join("fd")));
    let mut databases: Vec<_> = descriptors
        .filter_map(|descriptor| fs::read_link(descriptor).ok())
        .filter(|path| path.ends_with("member/snap/db"))
        .collect();

    databases.sort();
    databases.dedup();
    databases
}

/// Returns `true` if the working directory of a process is `dir` or one of its subdirectories.
fn has_cwd_in(pid: Pid, dir: &Path) -> bool {
    let Ok(cwd) = fs::read_link(proc_dir(pid).join("cwd")) else { return false };

    // The kernel appends " (deleted)" to the path of a directory that has been removed.
    let cwd = cwd.as_os_str().as_bytes();
    let cwd = cwd.strip_suffix(b" (deleted)").unwrap_or(cwd);
    Path::new(OsStr::from_bytes(cwd)).starts_with(dir)
}

/// Returns the path `/proc/<pid>`.
pub(crate) fn proc_dir(pid: Pid) -> PathBuf {
    Path::new("/proc").join(pid.as_raw_nonzero().to_string())
}

/// Returns the IDs of all visible processes except the current one.
pub(crate) fn other_process_ids() -> impl Iterator<Item = Pid> {
    let own_pid = rustix::process::getpid();
    dir_entries(Path::new("/proc"))
        .filter_map(|path| path.file_name()?.to_str()?.parse().ok().and_then(Pid::from_raw))
        .filter(move |pid| *pid != own_pid)
}

/// Returns the paths of the entries in a directory, ignoring any I/O errors.
pub(crate) fn dir_entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}
