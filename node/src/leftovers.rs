//! Processes of this machine: those that a run of ours left behind when it was killed, those that
//! use a database, and those that run a program.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

/// How often it is looked whether they are gone.
const POLL: Duration = Duration::from_millis(10);
/// What SIGKILL takes at most, where the disk is slow.
const PATIENCE: u32 = 1000;

/// Kills the processes that work in a directory or below it, and waits until they are gone. Those
/// of other users are left alone. Gives how many there were.
pub async fn end_processes_in(dir: &Path) -> usize {
    let mut ended = 0;
    for _ in 0..PATIENCE {
        let found: Vec<Pid> = processes().filter(|pid| works_in(*pid, dir)).collect();
        if found.is_empty() {
            break;
        }
        ended = ended.max(found.len());
        for pid in found {
            // The number may be another process's by the time of the signal; a handle is not.
            let Ok(process) = pidfd_open(pid, PidfdFlags::empty()) else { continue };
            if works_in(pid, dir) {
                let _ = pidfd_send_signal(process, Signal::KILL);
            }
        }
        tokio::time::sleep(POLL).await;
    }
    ended
}

/// Databases of members that run on this machine, as far as this process may look.
#[must_use]
pub fn databases_in_use() -> Vec<PathBuf> {
    let files = processes().flat_map(|pid| entries(&of(pid).join("fd")));
    let mut found: Vec<_> = files
        .filter_map(|file| fs::read_link(file).ok())
        .filter(|path| path.ends_with("member/snap/db"))
        .collect();
    found.sort();
    found.dedup();
    found
}

/// Whether a process runs a program of this name with this argument, in a container or outside.
#[must_use]
#[deprecated(note = "use `ProcessFilter::is_running`")]
pub fn runs(program: &str, argument: &str) -> bool {
    processes().any(|pid| has_command(pid, program, argument))
}

/// Asks the processes that run a program with this argument to end (SIGTERM). Gives how many there
/// were.
#[must_use]
#[deprecated(note = "use `ProcessFilter::terminate`")]
pub fn ask_to_end(program: &str, argument: &str) -> usize {
    let asked = |pid: &Pid| {
        // The number may be another process's by the time of the signal; a handle is not.
        let Ok(process) = pidfd_open(*pid, PidfdFlags::empty()) else { return false };
        has_command(*pid, program, argument) && pidfd_send_signal(process, Signal::TERM).is_ok()
    };
    processes().filter(asked).count()
}

fn has_command(pid: Pid, program: &str, argument: &str) -> bool {
    /// More than any command line has, in bytes.
    const MOST: u64 = 64 << 10;
    let mut bytes = Vec::new();
    let read = File::open(of(pid).join("cmdline"))
        .and_then(|file| file.take(MOST).read_to_end(&mut bytes));
    let mut words = bytes.split(|byte| *byte == 0);
    let name = words.next().map(|word| Path::new(OsStr::from_bytes(word)).file_name());
    read.is_ok()
        && name == Some(Some(program.as_ref()))
        && words.any(|word| word == argument.as_bytes())
}

fn works_in(pid: Pid, dir: &Path) -> bool {
    let Ok(place) = fs::read_link(of(pid).join("cwd")) else { return false };
    // The kernel adds this to the name of a directory that was removed.
    let name = place.as_os_str().as_bytes();
    let name = name.strip_suffix(b" (deleted)").unwrap_or(name);
    Path::new(OsStr::from_bytes(name)).starts_with(dir)
}

pub(crate) fn of(pid: Pid) -> PathBuf {
    Path::new("/proc").join(pid.as_raw_nonzero().to_string())
}

/// All others than this one.
pub(crate) fn processes() -> impl Iterator<Item = Pid> {
    let own = rustix::process::getpid();
    entries(Path::new("/proc"))
        .filter_map(|path| path.file_name()?.to_str()?.parse().ok().and_then(Pid::from_raw))
        .filter(move |pid| *pid != own)
}

pub(crate) fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}
