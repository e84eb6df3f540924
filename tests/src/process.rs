//! Runs child processes, either to completion with a timeout or in the background until dropped.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use crate::wording::wording;

/// The maximum time to wait for a process to exit.
pub const PROCESS_TIMEOUT: Duration = Duration::from_secs(180);
/// The same for a process that needs up to a minute of CPU time while other tests share the CPU.
const LONG_JOB_TIMEOUT: Duration = Duration::from_secs(600);

/// The exit code and output of a finished process.
#[derive(Clone)]
pub struct CommandOutput {
    /// The command line, for assertion messages.
    pub command: String,
    /// The exit code, or -1 if a signal terminated the process.
    pub code: i32,
    /// The bytes written to stdout.
    pub stdout: Vec<u8>,
    /// The text written to stderr.
    pub stderr: String,
}

/// Prints the output as text rather than as bytes.
impl fmt::Debug for CommandOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { command, code, stderr, .. } = self;
        write!(f, "{command}\nexit code {code}\n{stderr}\n{}", self.stdout_text())
    }
}

impl CommandOutput {
    /// Returns stdout as text.
    #[must_use]
    pub fn stdout_text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }

    /// Asserts that the process succeeded, and returns `self`.
    ///
    /// # Panics
    /// Panics if the exit code is not 0.
    #[track_caller]
    pub fn assert_ok(self) -> Self {
        self.assert_code(0)
    }

    /// Asserts that the process exited with `code`, and returns `self`.
    ///
    /// # Panics
    /// Panics if the exit code differs.
    #[track_caller]
    pub fn assert_code(self, code: i32) -> Self {
        assert_eq!(
            self.code,
            code,
            "`{}` ended with {}, not {code}\n{}\nstdout: {}\nstderr: {}",
            self.command,
            self.code,
            self.likely_reason(),
            self.stdout_text(),
            self.stderr
        );
        self
    }

    /// Returns the summary of a JSON report, or else the last lines of stderr. The summary of a
    /// test run repeats only the first lines of each failure.
    fn likely_reason(&self) -> String {
        let report: serde_json::Value = serde_json::from_slice(&self.stdout).unwrap_or_default();
        let lines: Vec<_> = self.stderr.lines().collect();
        let last_lines = || lines[lines.len().saturating_sub(4)..].join("\n");
        report["summary"].as_str().map_or_else(last_lines, str::to_owned)
    }

    /// Asserts that stderr contains `expected`, ignoring case and line wrapping, and returns
    /// `self`.
    ///
    /// # Panics
    /// Panics if stderr does not contain the text.
    #[track_caller]
    pub fn assert_stderr(self, expected: &str) -> Self {
        let unwrapped = self.stderr.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(
            unwrapped.to_lowercase().contains(&expected.to_lowercase()),
            "`{}` did not say {expected:?} but:\n{}",
            self.command,
            self.stderr
        );
        self
    }

    /// Asserts that the JSON report has a notice with this code, and that stderr contains its text.
    ///
    /// # Panics
    /// Panics if the report or stderr lacks the notice.
    #[track_caller]
    pub fn assert_notice(self, code: &str) -> Self {
        let report = self.json();
        self.assert_stderr(
            &notice_text(&report, code).split_whitespace().collect::<Vec<_>>().join(" "),
        )
    }

    /// Returns the arguments of each command that an error in JSON suggests, without their quotes.
    ///
    /// # Panics
    /// Panics if the last line of stderr is not such an error.
    #[must_use]
    #[track_caller]
    pub fn suggested_commands(&self) -> Vec<Vec<String>> {
        let line = self.stderr.lines().last().unwrap_or_default();
        let error: serde_json::Value = serde_json::from_str(line).expect("an error in JSON");
        let mut commands = Vec::new();
        for part in error["next_parts"].as_array().into_iter().flatten() {
            let Some(command) = part.get("command") else { continue };
            let lists = ["subcommand", "args"].map(|field| command[field].as_array());
            let words = lists.into_iter().flatten().flatten().filter_map(|word| word.as_str());
            commands.push(words.map(|word| word.trim_matches('\'').to_owned()).collect());
        }
        commands
    }

    /// Returns the names that a refused restore offers with `--output json`. The last one is what
    /// the typed name resolves to. Empty for any other result.
    #[must_use]
    pub fn offered_names(&self) -> Vec<String> {
        let mut names = Vec::new();
        if self.code == 21 && self.stderr.contains(wording("restore.choice")) {
            for command in self.suggested_commands() {
                if command[0] == "restore" {
                    names.push(command[1].clone());
                }
            }
        }
        names
    }

    /// Parses stdout as JSON.
    ///
    /// # Panics
    /// Panics if stdout is not valid JSON.
    #[must_use]
    #[track_caller]
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.stdout).unwrap_or_else(|error| {
            let stdout = self.stdout_text();
            let stderr = &self.stderr;
            panic!("`{}` did not print JSON ({error}): {stdout}{stderr}", self.command)
        })
    }
}

/// Returns the text of the notice with this code in a report, or in the plan of a restore receipt.
///
/// # Panics
/// Panics if there is no such notice.
#[track_caller]
pub fn notice_text<'a>(report: &'a serde_json::Value, code: &str) -> &'a str {
    let notices = report.get("plan").unwrap_or(report)["notices"].as_array();
    let matching = notices.into_iter().flatten().find(|notice| notice["code"] == code);
    let Some(matching) = matching else { panic!("no notice {code} in {report:#}") };
    matching["text"].as_str().expect("a notice has a text")
}

/// Creates a command whose environment is empty except for `PATH`.
///
/// The EC2 metadata service is disabled, so that no storage configuration makes a test query it.
#[must_use]
#[expect(clippy::disallowed_methods, reason = "the tests' one place that starts processes")]
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
    command.env("AWS_EC2_METADATA_DISABLED", "true");
    // The machine's own etcd unit is not part of any test.
    command.env("SYSTEMD_OFFLINE", "1");
    command
}

/// Sends a signal, such as `TERM`, to a process. On a minimal Debian, `kill` is only a builtin.
pub fn send_signal(pid: impl fmt::Display, name: &str) -> CommandOutput {
    run(Path::new("/bin/sh"), &["-c", &format!("kill -s {name} {pid}")])
}

/// Returns the IDs of the processes whose command line contains `text`.
#[must_use]
pub fn find_processes(text: &str) -> Vec<u32> {
    let has_text = |pid: &u32| {
        let command_line = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&command_line).contains(text)
    };
    let entries = Path::new("/proc").read_dir().into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(has_text).collect()
}

/// Returns a command that runs `inner` through the command `wrapper`, with the same environment and
/// working directory.
#[must_use]
pub fn wrap_command(inner: &Command, wrapper: &[&str]) -> Command {
    let (program, wrapper_args) = wrapper.split_first().expect("a program that starts it");
    let mut outer = command(program);
    outer.args(wrapper_args).arg(inner.get_program()).args(inner.get_args());

    for (name, value) in inner.get_envs() {
        match value {
            Some(value) => outer.env(name, value),
            None => outer.env_remove(name),
        };
    }
    if let Some(dir) = inner.get_current_dir() {
        outer.current_dir(dir);
    }
    outer
}

/// Runs a program to completion.
///
/// # Panics
/// Panics if the program cannot be started or runs longer than [`PROCESS_TIMEOUT`].
pub fn run<A: AsRef<OsStr>>(program: &Path, args: &[A]) -> CommandOutput {
    let mut command = command(program);
    command.args(args);
    run_to_exit(&mut command, &[])
}

/// Runs `command` to completion with `input` on stdin.
///
/// # Panics
/// Panics if the command cannot be started or runs longer than [`PROCESS_TIMEOUT`].
pub fn run_to_exit(command: &mut Command, input: &[u8]) -> CommandOutput {
    run_with_timeout(command, input, PROCESS_TIMEOUT)
}

/// Runs a command that does the work of many, such as a build or a series of drills.
///
/// # Panics
/// Panics if the command cannot be started or hangs.
pub fn run_long_job(command: &mut Command) -> CommandOutput {
    run_with_timeout(command, &[], LONG_JOB_TIMEOUT)
}

pub(crate) fn run_with_timeout(
    command: &mut Command,
    input: &[u8],
    timeout: Duration,
) -> CommandOutput {
    let command_line = format_command_line(command);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child =
        command.spawn().unwrap_or_else(|error| panic!("cannot run `{command_line}`: {error}"));

    let mut stdin = child.stdin.take().expect("stdin is piped");
    let input = input.to_vec();
    // The process may exit without reading all of its input.
    let writer = thread::spawn(move || drop(stdin.write_all(&input)));
    let stdout = spawn_reader(child.stdout.take().expect("stdout is piped"));
    let stderr = spawn_reader(child.stderr.take().expect("stderr is piped"));

    let status = wait_with_timeout(&mut child, timeout);
    let output = CommandOutput {
        code: status.and_then(|status| status.code()).unwrap_or(-1),
        stdout: stdout.join().unwrap_or_default(),
        stderr: String::from_utf8_lossy(&stderr.join().unwrap_or_default()).into_owned(),
        command: command_line,
    };
    drop(writer.join());

    assert!(status.is_some(), "`{}` took too long; it said:\n{}", output.command, output.stderr);
    output
}

fn format_command_line(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    words.map(|word| word.to_string_lossy().into_owned()).collect::<Vec<_>>().join(" ")
}

fn spawn_reader(mut pipe: impl Read + Send + 'static) -> thread::JoinHandle<Vec<u8>> {
    thread::spawn(move || {
        let mut bytes = Vec::new();
        drop(pipe.read_to_end(&mut bytes));
        bytes
    })
}

/// Waits for `child` to exit. If the timeout expires, kills the child and returns `None`.
fn wait_with_timeout(child: &mut Child, timeout: Duration) -> Option<ExitStatus> {
    let start = Instant::now();
    let mut poll_interval = Duration::from_millis(1);
    while start.elapsed() < timeout {
        if let Some(status) = child.try_wait().expect("a child can be waited for") {
            return Some(status);
        }
        thread::sleep(poll_interval);
        poll_interval = (poll_interval * 2).min(Duration::from_millis(20));
    }

    drop(child.kill());
    drop(child.wait());
    None
}

/// A background process, which is killed when dropped.
#[derive(Debug)]
pub struct BackgroundProcess {
    child: Child,
    log_path: PathBuf,
}

impl BackgroundProcess {
    /// Starts `command` with stdout and stderr redirected to the file `log`.
    ///
    /// # Panics
    /// Panics if the process cannot be started.
    #[must_use]
    pub fn start(command: &mut Command, log: &Path) -> Self {
        let stdout = File::create(log).expect("a log file can be made");
        let stderr = stdout.try_clone().expect("a log file can be shared");
        command.stdin(Stdio::null()).stdout(stdout).stderr(stderr);

        let command_line = format_command_line(command);
        let child =
            command.spawn().unwrap_or_else(|error| panic!("cannot run `{command_line}`: {error}"));
        Self { child, log_path: log.to_owned() }
    }

    /// Returns `true` if the process is still running.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Returns the process ID.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the output that the process has written so far.
    #[must_use]
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log_path).unwrap_or_default()
    }

    /// Waits for the process to exit, and returns its exit code, or -1 if a signal terminated it.
    ///
    /// # Panics
    /// Panics if the process does not exit within [`PROCESS_TIMEOUT`].
    pub fn wait(&mut self) -> i32 {
        let status = wait_with_timeout(&mut self.child, PROCESS_TIMEOUT);
        status.unwrap_or_else(|| panic!("too slow; it said:\n{}", self.log())).code().unwrap_or(-1)
    }

    /// Kills the process with SIGKILL and waits for it to exit.
    pub fn kill(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }

    /// Waits until the process handles SIGINT and SIGTERM, which terminate it until then.
    ///
    /// # Panics
    /// Panics if the handlers are not installed in time.
    #[track_caller]
    pub fn wait_for_signal_handlers(&self) {
        /// The bits of both signals in the `SigCgt` mask of `/proc/<pid>/status`.
        const SIGNALS: u64 = 1 << 1 | 1 << 14;

        let caught_signals = || {
            let status = std::fs::read_to_string(format!("/proc/{}/status", self.id())).ok()?;
            let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:"))?;
            u64::from_str_radix(mask.trim(), 16).ok()
        };
        let start = Instant::now();
        while caught_signals().is_none_or(|mask| mask & SIGNALS != SIGNALS) {
            assert!(start.elapsed() < PROCESS_TIMEOUT, "no signal handlers:\n{}", self.log());
            thread::sleep(Duration::from_millis(5));
        }
    }

    /// Sends the signal `name`, such as `INT`, to the process. After `STOP`, waits until the
    /// process is suspended, because its threads run until one of them has received the signal.
    pub fn signal(&self, name: &str) {
        send_signal(self.id(), name).assert_ok();

        let start = Instant::now();
        while name == "STOP" && self.has_active_thread() {
            assert!(start.elapsed() < PROCESS_TIMEOUT, "not suspended:\n{}", self.log());
            thread::sleep(Duration::from_millis(1));
        }
    }

    fn has_active_thread(&self) -> bool {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.id()));
        threads.into_iter().flatten().flatten().any(|thread| {
            let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
            stat.rsplit_once(") ").is_some_and(|(_, state)| state.starts_with(['R', 'S', 'D']))
        })
    }
}

impl Drop for BackgroundProcess {
    fn drop(&mut self) {
        self.kill();
    }
}
