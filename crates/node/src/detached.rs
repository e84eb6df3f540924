//! Starts and adopts production etcd members, which can outlive the process that started them.
//!
//! A lock on the data directory ensures that only one member uses it. This process acquires the
//! lock and passes it to the member as standard input. The lock is therefore held from before etcd
//! starts until etcd exits, even if this process dies.
//!
//! Safe Rust cannot run code between fork and exec, so a wrapper program ([`MemberStarter`])
//! applies the final process settings and then executes etcd.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use rustix::fd::OwnedFd;
use rustix::fs::FlockOperation;
use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitOptions, pidfd_open, pidfd_send_signal, waitpid,
};
use tokio::process::Child;

use crate::error::Error;
use crate::process::spawn_detached;
use crate::procfs::{dir_entries, other_process_ids, proc_dir};

/// The number of attempts to lock a data directory. Retries are needed because checking whether the
/// lock is held acquires it briefly.
const MAX_DATA_DIR_LOCK_ATTEMPTS: u32 = 50;
const DATA_DIR_LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The time between checks for whether a member started by another process has exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The length at which a member's command line is truncated.
const MAX_COMMAND_LINE_BYTES: usize = 1 << 20;

/// A wrapper program that configures its own process and then executes etcd.
///
/// It is run as `<program> <subcommand> <parent PID> <stop|run-on> <etcd> <etcd arguments…>`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStarter {
    program: PathBuf,
    subcommand: OsString,
}

impl MemberStarter {
    /// Creates a starter. `program` must call [`become_member`] with the arguments that follow
    /// `subcommand`.
    pub fn new(program: impl Into<PathBuf>, subcommand: impl Into<OsString>) -> Self {
        Self { program: program.into(), subcommand: subcommand.into() }
    }
}

/// The command line, data directory and environment for starting a [`DetachedMember`].
#[derive(Debug, Clone)]
pub struct DetachedMemberSpec<'a> {
    /// The path of the etcd binary.
    pub etcd: &'a Path,
    /// The arguments to pass to etcd.
    pub args: &'a [String],
    /// The member's data directory, which must already exist.
    pub data_dir: &'a Path,
    /// The member's environment variables. This process's environment is not inherited.
    pub environment: &'a [(OsString, OsString)],
    /// Whether the member receives SIGTERM when this process dies.
    pub stops_with_us: bool,
}

/// A running etcd member, started by this process or an earlier one. Dropping the handle leaves the
/// member running.
#[derive(Debug)]
pub struct DetachedMember {
    pid: Pid,
    /// The process start time in clock ticks since boot, which is used to detect PID reuse.
    start_time_ticks: Option<u64>,
    pidfd: OwnedFd,
    /// The child handle, or `None` if the member was adopted rather than started.
    child: Option<Child>,
}

/// The holder of the lock on a data directory.
#[derive(Debug)]
pub enum DataDirHolder {
    /// The directory is not locked, so no [`DetachedMember`] is using it.
    Nobody,
    /// A running [`DetachedMember`] holds the lock.
    Member(Box<DetachedMember>),
    /// The lock is held by a process that cannot be inspected, because it belongs to another user,
    /// container or host.
    Unseen,
}

impl DetachedMember {
    /// Locks the data directory and starts a member on it.
    ///
    /// # Errors
    /// Returns [`Error::Run`] if the process cannot be started, and [`Error::System`] if another
    /// etcd holds the lock or the new process cannot be monitored.
    pub fn start(starter: &MemberStarter, spec: &DetachedMemberSpec<'_>) -> Result<Self, Error> {
        let on_parent_exit = if spec.stops_with_us { "stop" } else { "run-on" };
        let mut args = vec![starter.subcommand.clone(), std::process::id().to_string().into()];
        args.extend([on_parent_exit.into(), spec.etcd.into()]);
        args.extend(spec.args.iter().map(OsString::from));

        let action = "cannot lock the data directory";
        let lock =
            lock_data_dir(spec.data_dir).map_err(|source| Error::System { action, source })?;
        let child = spawn_detached(&starter.program, &args, spec.environment, lock)?;

        let pid = child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
        let pid = pid.ok_or_else(|| Error::Run {
            program: spec.etcd.to_owned(),
            reason: "the process exited immediately".to_owned(),
        })?;
        Self::from_pid(pid, Some(child))
    }

    fn from_pid(pid: Pid, child: Option<Child>) -> Result<Self, Error> {
        let system_error =
            |source| Error::System { action: "cannot monitor the etcd process", source };
        let pidfd =
            pidfd_open(pid, PidfdFlags::empty()).map_err(|error| system_error(error.into()))?;
        Ok(Self { pid, start_time_ticks: read_process_start_time(pid), pidfd, child })
    }

    /// Returns the member's process ID.
    #[must_use]
    pub fn id(&self) -> i32 {
        self.pid.as_raw_nonzero().get()
    }

    /// Returns the member's command line, which is blank if it cannot be read.
    #[must_use]
    pub fn command_line(&self) -> Vec<OsString> {
        let line = fs::read(proc_dir(self.pid).join("cmdline")).unwrap_or_default();
        let line = line.get(..line.len().min(MAX_COMMAND_LINE_BYTES)).unwrap_or_default();
        let line = line.strip_suffix(b"\0").unwrap_or(line);
        line.split(|byte| *byte == 0).map(|arg| OsString::from_vec(arg.to_vec())).collect()
    }

    /// Waits for the member to exit, and returns a description of its exit status.
    pub async fn wait_for_exit(&mut self) -> String {
        match &mut self.child {
            Some(child) => match child.wait().await {
                Ok(status) => status.to_string(),
                Err(error) => format!("exit status unavailable: {error}"),
            },
            None => {
                while read_process_start_time(self.pid)
                    .is_some_and(|time| Some(time) == self.start_time_ticks)
                {
                    tokio::time::sleep(EXIT_POLL_INTERVAL).await;
                }

                // The member is still a child if this process started it and then called exec.
                match reap_child_process(self.pid).await {
                    Some(status) => status.to_string(),
                    None => {
                        "exit status unknown because etcd was started by another process".to_owned()
                    }
                }
            }
        }
    }

    /// Sends SIGTERM to the member, which transfers leadership and finishes its requests before it
    /// exits.
    pub fn terminate(&self) {
        self.send_signal(Signal::TERM);
    }

    /// Sends SIGTERM and waits for the member to exit. Kills the member if it is still running
    /// after `grace`.
    pub async fn stop(&mut self, grace: Duration) {
        self.terminate();
        if tokio::time::timeout(grace, self.wait_for_exit()).await.is_err() {
            self.send_signal(Signal::KILL);
            self.wait_for_exit().await;
        }
    }

    fn send_signal(&self, signal: Signal) {
        // Ignore the error: a process that has already exited needs no signal.
        let _ = pidfd_send_signal(&self.pidfd, signal);
    }
}

impl DataDirHolder {
    /// Finds the holder of the lock on `data_dir`.
    ///
    /// # Errors
    /// Returns [`Error::System`] if the lock cannot be tested, typically because the file system
    /// does not support locks.
    pub fn find(data_dir: &Path) -> Result<Self, Error> {
        let system_error =
            |source| Error::System { action: "cannot lock the data directory", source };
        let dir = match File::open(data_dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::Nobody),
            other => other.map_err(system_error)?,
        };

        match rustix::fs::flock(&dir, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(Self::Nobody),
            Err(Errno::WOULDBLOCK) => {}
            Err(error) => return Err(system_error(error.into())),
        }

        let path = data_dir.canonicalize().map_err(system_error)?;
        match other_process_ids().find(|pid| holds_directory_lock(*pid, &path)) {
            Some(pid) => {
                DetachedMember::from_pid(pid, None).map(|member| Self::Member(Box::new(member)))
            }
            None => Ok(Self::Unseen),
        }
    }
}

/// Collects the exit status of a child that is exiting. `/proc` shows it as a zombie as soon as its
/// main thread has exited, but it can be reaped only after its other threads have too.
async fn reap_child_process(pid: Pid) -> Option<ExitStatus> {
    const MAX_ATTEMPTS: usize = 200;
    const RETRY_INTERVAL: Duration = Duration::from_millis(10);

    for _ in 0..MAX_ATTEMPTS {
        if let Some((_, status)) = waitpid(Some(pid), WaitOptions::NOHANG).ok()? {
            return Some(ExitStatus::from_raw(status.as_raw()));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    None
}

/// Returns the start time of a process in clock ticks since boot, or `None` if it has exited.
fn read_process_start_time(pid: Pid) -> Option<u64> {
    let stat = fs::read_to_string(proc_dir(pid).join("stat")).ok()?;
    let (_, after_name) = stat.rsplit_once(')')?;

    // According to proc(5), field 3 is the process state and field 22 is the start time.
    let mut fields = after_name.split_whitespace();
    let has_exited = matches!(fields.next()?, "Z" | "X");
    fields.nth(18)?.parse().ok().filter(|_| !has_exited)
}

/// Returns `true` if a process holds a lock on `dir`, according to `/proc/<pid>/fdinfo`.
fn holds_directory_lock(pid: Pid, dir: &Path) -> bool {
    dir_entries(&proc_dir(pid).join("fd")).any(|descriptor| {
        let Some(fd_number) = descriptor.file_name() else { return false };
        let fdinfo_path = proc_dir(pid).join("fdinfo").join(fd_number);
        fs::read_link(&descriptor).is_ok_and(|path| path == dir)
            && fs::read_to_string(fdinfo_path).is_ok_and(|fdinfo| fdinfo.contains("FLOCK"))
    })
}

/// Replaces this process with the etcd member specified by `args` (see [`MemberStarter`]). Returns
/// only on failure.
#[must_use]
pub fn become_member(args: impl IntoIterator<Item = OsString>) -> io::Error {
    match prepare_member_command(args) {
        Ok(mut command) => command.exec(),
        Err(error) => error,
    }
}

/// Parses the wrapper's arguments, configures this process, and returns the etcd command to
/// execute.
#[expect(clippy::disallowed_methods, reason = "the command replaces this process through exec")]
fn prepare_member_command(
    args: impl IntoIterator<Item = OsString>,
) -> io::Result<std::process::Command> {
    let usage_error = || io::Error::other("invalid arguments for this internal command");
    let mut args = args.into_iter();
    let parent = args.next().and_then(|text| text.to_str()?.parse().ok()).and_then(Pid::from_raw);
    let parent = parent.ok_or_else(usage_error)?;
    let stops_with_parent = args.next().ok_or_else(usage_error)?.as_bytes() == b"stop";
    let program = args.next().ok_or_else(usage_error)?;

    if stops_with_parent {
        rustix::process::set_parent_process_death_signal(Some(Signal::TERM))?;
        // If the parent exited before the call above, the signal will never be sent.
        if rustix::process::getppid() != Some(parent) {
            return Err(io::Error::other("the parent process has already exited"));
        }
    }

    // Start a new session, so that Ctrl-C reaches only the parent, which decides whether to stop
    // the member.
    let _ = rustix::process::setsid();

    let mut command = std::process::Command::new(program);
    command.args(args);
    Ok(command)
}

/// Locks a data directory exclusively, and returns the open file that holds the lock.
fn lock_data_dir(data_dir: &Path) -> io::Result<File> {
    let dir = File::open(data_dir)?;
    for _ in 0..MAX_DATA_DIR_LOCK_ATTEMPTS {
        match rustix::fs::flock(&dir, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => std::thread::sleep(DATA_DIR_LOCK_RETRY_INTERVAL),
            other => return other.map(|()| dir).map_err(io::Error::from),
        }
    }

    let path = data_dir.display();
    Err(io::Error::other(format!("{path} is locked by another etcd process")))
}
