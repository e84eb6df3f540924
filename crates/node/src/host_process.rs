//! Finds and signals the control-plane processes of this host, in a container or outside one.
//!
//! A name alone never identifies etcd or an API server, because pods may run other instances.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Read as _;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::procfs::{dir_entries, other_process_ids, proc_dir};

const MAX_COMMAND_LINE_BYTES: u64 = 64 << 10;
/// The state of a listening socket in `/proc/net/tcp`.
const TCP_STATE_LISTEN: &str = "0A";

/// A filter for the processes that run `program` and meet at least one of the other conditions.
#[derive(Debug, Clone, Default)]
pub struct ProcessFilter {
    /// The file name of the executable.
    pub program: String,
    /// A file that the process has open, under any path.
    pub open_file: Option<PathBuf>,
    /// Socket addresses, at least one of which the process listens on.
    pub listen_addresses: Vec<SocketAddr>,
    /// Arguments that must all be on the command line of a process in the host's network namespace.
    /// An empty list matches every process in that namespace.
    pub arguments: Option<Vec<String>>,
}

impl ProcessFilter {
    /// Selects every process of `program` in the host's network namespace.
    #[must_use]
    pub fn in_host_network(program: &str) -> Self {
        Self { program: program.to_owned(), arguments: Some(Vec::new()), ..Self::default() }
    }

    /// Returns whether any process matches.
    #[must_use]
    pub fn is_running(&self) -> bool {
        other_process_ids().any(|pid| self.matches(pid))
    }

    /// Returns the IDs of the matching processes.
    #[must_use]
    pub fn pids(&self) -> Vec<i32> {
        other_process_ids()
            .filter(|pid| self.matches(*pid))
            .map(|pid| pid.as_raw_nonzero().get())
            .collect()
    }

    /// Returns the ID and the age of the matching process that started last.
    #[must_use]
    pub fn youngest(&self) -> Option<(i32, Duration)> {
        let matching = other_process_ids().filter(|pid| self.matches(*pid));
        let statuses = matching.filter_map(|pid| ProcessStatus::of(pid.as_raw_nonzero().get()));
        statuses.map(|it| (it.pid, it.age)).min_by_key(|(_, age)| *age)
    }

    /// Sends SIGTERM to the matching processes.
    pub fn terminate(&self) {
        self.signal_matching_processes(Signal::TERM);
    }

    /// Sends SIGKILL to the matching processes.
    pub fn kill(&self) {
        self.signal_matching_processes(Signal::KILL);
    }

    fn signal_matching_processes(&self, signal: Signal) {
        for pid in other_process_ids().filter(|pid| self.matches(*pid)) {
            // A PID can be reused before the signal is sent, but a pidfd cannot.
            let Ok(process) = pidfd_open(pid, PidfdFlags::empty()) else { continue };
            if self.matches(pid) {
                // This only fails if the process has exited.
                let _ = pidfd_send_signal(process, signal);
            }
        }
    }

    fn matches(&self, pid: Pid) -> bool {
        let command_line = read_command_line(pid);
        if !self.has_program(pid, &command_line) {
            return false;
        }

        let has_arguments = self.arguments.as_ref().is_some_and(|arguments| {
            arguments.iter().all(|argument| command_line.contains(argument))
        });
        has_arguments && is_in_host_network(pid)
            || self.has_open_file(pid)
            || self.is_listening(pid)
    }

    fn has_program(&self, pid: Pid, command_line: &[String]) -> bool {
        let executable = fs::read_link(proc_dir(pid).join("exe")).unwrap_or_default();
        // The kernel appends " (deleted)" if the file was replaced, such as by a package upgrade.
        let executable = executable.as_os_str().as_bytes();
        let executable = executable.strip_suffix(b" (deleted)").unwrap_or(executable);

        let paths = [Some(OsStr::from_bytes(executable)), command_line.first().map(OsStr::new)];
        let mut names = paths.into_iter().flatten().filter_map(|path| Path::new(path).file_name());
        names.any(|name| *name == *self.program)
    }

    fn has_open_file(&self, pid: Pid) -> bool {
        let Some(wanted_id) = self.open_file.as_deref().and_then(device_and_inode) else {
            return false;
        };
        dir_entries(&proc_dir(pid).join("fd"))
            .any(|descriptor| device_and_inode(&descriptor) == Some(wanted_id))
    }

    fn is_listening(&self, pid: Pid) -> bool {
        if self.listen_addresses.is_empty() {
            return false;
        }

        has_any_socket(pid, &listening_sockets(&self.listen_addresses))
    }
}

/// Returns the ID of a process that listens on a TCP port of this host.
#[must_use]
pub fn find_listener(port: u16) -> Option<i32> {
    let sockets = listening_sockets(&[SocketAddr::from(([0; 4], port))]);
    let listener = other_process_ids().find(|pid| has_any_socket(*pid, &sockets));
    listener.map(|pid| pid.as_raw_nonzero().get())
}

/// Returns the sockets that listen on any of `addresses`, as the targets of descriptors.
fn listening_sockets(addresses: &[SocketAddr]) -> Vec<PathBuf> {
    let tables = ["/proc/self/net/tcp", "/proc/self/net/tcp6"].map(fs::read_to_string);
    tables
        .iter()
        .flatten()
        .flat_map(|table| table.lines().filter_map(parse_listening_socket))
        .filter(|(bound, _)| addresses.iter().any(|address| addresses_conflict(*address, *bound)))
        .map(|(_, inode)| format!("socket:[{inode}]").into())
        .collect()
}

fn has_any_socket(pid: Pid, sockets: &[PathBuf]) -> bool {
    let mut targets =
        dir_entries(&proc_dir(pid).join("fd")).filter_map(|fd| fs::read_link(fd).ok());
    targets.any(|target| sockets.contains(&target))
}

fn read_command_line(pid: Pid) -> Vec<String> {
    let mut bytes = Vec::new();
    if let Ok(file) = File::open(proc_dir(pid).join("cmdline")) {
        // Ignore errors: a process that has just exited has no command line.
        let _ = file.take(MAX_COMMAND_LINE_BYTES).read_to_end(&mut bytes);
    }
    bytes.split(|byte| *byte == 0).map(|word| String::from_utf8_lossy(word).into_owned()).collect()
}

/// The state of a process.
#[derive(Debug, Clone, Copy)]
pub struct ProcessStatus {
    /// The ID of the process.
    pub pid: i32,
    /// The time since it started.
    pub age: Duration,
    /// `true` if a signal has suspended it.
    pub is_suspended: bool,
}

impl ProcessStatus {
    /// Returns the state of a process, or `None` if it has exited.
    #[must_use]
    pub fn of(pid: i32) -> Option<Self> {
        // proc(5) gives the state as field 3, and the start as field 22, in hundredths of a second
        // since boot.
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let (_, fields) = stat.rsplit_once(") ")?;
        let ticks: u64 = fields.split(' ').nth(19)?.parse().ok()?;
        let uptime = fs::read_to_string("/proc/uptime").ok()?;
        let uptime = Duration::try_from_secs_f64(uptime.split(' ').next()?.parse().ok()?).ok()?;
        let age = uptime.saturating_sub(Duration::from_millis(ticks.saturating_mul(10)));
        Some(Self { pid, age, is_suspended: fields.starts_with('T') })
    }
}

/// Returns the device and inode numbers of a file.
fn device_and_inode(path: &Path) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

fn is_in_host_network(pid: Pid) -> bool {
    let own_namespace = device_and_inode(Path::new("/proc/self/ns/net"));
    own_namespace.is_some() && own_namespace == device_and_inode(&proc_dir(pid).join("ns/net"))
}

/// Returns whether two servers could not listen on these addresses at the same time.
fn addresses_conflict(first: SocketAddr, second: SocketAddr) -> bool {
    let [first_ip, second_ip] = [first, second].map(|address| address.ip().to_canonical());
    first.port() == second.port()
        && (first_ip == second_ip || first_ip.is_unspecified() || second_ip.is_unspecified())
}

/// Parses a line of `/proc/net/tcp` or `tcp6` into the address and inode of a listening socket.
fn parse_listening_socket(line: &str) -> Option<(SocketAddr, &str)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [_, local, _, TCP_STATE_LISTEN, _, _, _, _, _, inode, ..] = fields[..] else { return None };
    let (address, port) = local.split_once(':')?;

    let mut bytes = Vec::new();
    for start in (0..address.len()).step_by(8) {
        let word = u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?;
        #[expect(clippy::host_endian_bytes, reason = "the kernel prints words in host order")]
        bytes.extend(word.to_ne_bytes());
    }
    let ip = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    Some((SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?), inode))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::os::fd::OwnedFd;
    use std::process::Command;

    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the test needs a process to find")]
    fn a_process_is_identified_by_more_than_its_name() {
        let [held_file, other_file] = [(); 2].map(|()| tempfile::NamedTempFile::new().unwrap());
        let [listener, unrelated] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let address = listener.local_addr().unwrap();
        let seconds = format!("600.{}", address.port());
        let mut child = Command::new("sleep")
            .arg(&seconds)
            .stdin(OwnedFd::from(listener))
            .stdout(held_file.reopen().unwrap())
            .spawn()
            .unwrap();

        // `spawn` returns during `exec`, while the child still has this process's name and files.
        // The kernel sets the arguments last.
        let command_line = format!("/proc/{}/cmdline", child.id());
        while !fs::read_to_string(&command_line).unwrap().contains(&seconds) {
            assert!(child.try_wait().unwrap().is_none());
            std::thread::yield_now();
        }

        let sleep = || ProcessFilter { program: "sleep".into(), ..ProcessFilter::default() };
        let file = |path: &Path| ProcessFilter { open_file: Some(path.into()), ..sleep() };
        let listening = |address| ProcessFilter { listen_addresses: vec![address], ..sleep() };
        let argument = |text: &str| ProcessFilter { arguments: Some(vec![text.into()]), ..sleep() };
        let with_ip = |ip: &str| SocketAddr::new(ip.parse().unwrap(), address.port());
        let cases = [
            (sleep(), false),
            (file(held_file.path()), true),
            (file(other_file.path()), false),
            (ProcessFilter { program: "etcd".into(), ..file(held_file.path()) }, false),
            (listening(address), true),
            (listening(with_ip("::")), true),
            (listening(with_ip("127.0.0.2")), false),
            (listening(unrelated.local_addr().unwrap()), false),
            (argument(&seconds), true),
            (argument("--no-such-flag"), false),
        ];
        let results = cases.each_ref().map(|(filter, _)| filter.is_running());

        file(held_file.path()).kill();
        assert!(!child.wait().unwrap().success());
        assert_eq!(results, cases.map(|(_, expected)| expected));
    }
}
