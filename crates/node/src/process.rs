//! Starts and stops the child processes of this crate.
//!
//! Each child is killed when its handle is dropped, except for a [`crate::LastingMember`]. If this
//! process is killed with SIGKILL, only the children started through a [`ChildStarter`] exit with
//! it. The others run until their container or service stops.

use std::collections::VecDeque;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use etcdr_schemas::secrets::hide;
use rustix::process::{Pid, Signal};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::{Child, Command};

use crate::error::Error;

/// The maximum output of a tool on each of stdout and stderr.
const MAX_TOOL_OUTPUT_BYTES: u64 = 64 << 20;
/// The amount of output retained from each of a shell command's stdout and stderr.
const MAX_SHELL_OUTPUT_BYTES: usize = 64 << 10;
/// The maximum time to keep reading a shell command's output after the command has exited.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// The working directory, environment and priority of a child process.
#[derive(Debug, Clone, Default)]
pub struct SpawnOptions {
    /// The working directory, or `None` to inherit it from this process.
    pub dir: Option<PathBuf>,
    /// The child's environment variables. This process's environment is not inherited.
    pub environment: Vec<(OsString, OsString)>,
    /// A wrapper that makes the child exit with this process, even if this process is killed.
    pub starter: Option<ChildStarter>,
    /// The child's nice value, from 0 (unchanged) to 19 (lowest priority). Requires `starter`.
    pub nice: u8,
}

/// The exit code and output of a shell command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShellOutput {
    /// The exit code, or `None` if the command was terminated by a signal.
    pub code: Option<i32>,
    /// The command's output: the last 64 KiB of stdout, followed by the last 64 KiB of stderr.
    pub said: String,
}

/// Runs a user-supplied script with `/bin/sh`. The script receives only the variables in
/// `environment`.
///
/// # Errors
/// Returns [`Error::Run`] if the shell cannot be started or exceeds `timeout`.
pub async fn shell(
    script: &OsStr,
    environment: &[(OsString, OsString)],
    options: &SpawnOptions,
    timeout: Duration,
) -> Result<ShellOutput, Error> {
    let program = Path::new("/bin/sh");
    let run_error = |reason: String| Error::Run { program: program.to_owned(), reason };
    let stdout = OutputTail::new(MAX_SHELL_OUTPUT_BYTES);
    let stderr = OutputTail::new(MAX_SHELL_OUTPUT_BYTES);
    let mut child = command_with_options(options, program, [OsStr::new("-c"), script])
        .env_clear()
        .envs(environment.iter().map(|(name, value)| (name, value)))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| run_error(error.to_string()))?;

    let stdout_pipe = child.stdout.take();
    let stderr_pipe = child.stderr.take();
    let reader_task = tokio::spawn({
        let read_stdout = stdout.clone().read_from_optional_pipe(stdout_pipe);
        let read_stderr = stderr.clone().read_from_optional_pipe(stderr_pipe);
        async { tokio::join!(read_stdout, read_stderr) }
    });
    let wait_result = tokio::time::timeout(timeout, child.wait()).await;

    // A background process started by the script may keep the pipes open forever.
    let abort_handle = reader_task.abort_handle();
    let _ = tokio::time::timeout(OUTPUT_DRAIN_TIMEOUT, reader_task).await;
    abort_handle.abort();

    let status = wait_result.map_err(|_| run_error(format!("timed out after {timeout:?}")))?;
    let status = status.map_err(|error| run_error(error.to_string()))?;
    Ok(ShellOutput { code: status.code(), said: stdout.text() + &stderr.text() })
}

/// The exit status and output of an etcd tool.
#[derive(Debug, Clone)]
pub struct ToolOutput {
    /// Whether the tool exited with code 0.
    pub success: bool,
    /// The standard output, with invalid UTF-8 replaced.
    pub stdout: String,
    /// The standard error, with invalid UTF-8 replaced.
    pub stderr: String,
}

/// Runs a program until it exits or `timeout` expires, and collects its output.
pub(crate) async fn run_to_completion<I, S>(
    program: &Path,
    args: I,
    timeout: Duration,
) -> Result<ToolOutput, Error>
where
    I: IntoIterator<Item = S>,
    S: AsRef<OsStr>,
{
    let run_error = |reason: String| Error::Run { program: program.to_owned(), reason };
    let mut child = command_with_clean_env(program, args)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| run_error(error.to_string()))?;

    let stdout = child.stdout.take();
    let stderr = child.stderr.take();
    let result = tokio::time::timeout(timeout, async {
        tokio::try_join!(read_pipe_to_string(stdout), read_pipe_to_string(stderr), child.wait())
    });
    let result = result.await.map_err(|_| run_error(format!("timed out after {timeout:?}")))?;
    let (stdout, stderr, status) = result.map_err(|error| run_error(error.to_string()))?;
    Ok(ToolOutput { success: status.success(), stdout, stderr })
}

/// A long-running child process and the most recent part of its standard error.
#[derive(Debug)]
pub(crate) struct ChildProcess {
    child: Child,
    stderr_tail: OutputTail,
}

impl ChildProcess {
    pub(crate) fn spawn<I, S>(
        program: &Path,
        args: I,
        options: &SpawnOptions,
    ) -> Result<Self, Error>
    where
        I: IntoIterator<Item = S>,
        S: AsRef<OsStr>,
    {
        let mut command = command_with_options(options, program, args);
        let child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
        let mut child = child.map_err(|error| Error::Run {
            program: program.to_owned(),
            reason: error.to_string(),
        })?;

        let stderr_tail = OutputTail::default();
        if let Some(stderr) = child.stderr.take() {
            tokio::spawn(stderr_tail.clone().read_from(stderr));
        }
        Ok(Self { child, stderr_tail })
    }

    /// Returns the process ID, or `None` once the process has been reaped.
    pub(crate) fn id(&self) -> Option<u32> {
        self.child.id()
    }

    /// Returns the exit status if the process has exited, without waiting.
    pub(crate) fn try_exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Waits for the process to exit.
    pub(crate) async fn wait(&mut self) -> Result<ExitStatus, Error> {
        let wait_result = self.child.wait().await;
        wait_result
            .map_err(|source| Error::System { action: "cannot wait for the child process", source })
    }

    /// Returns the last lines of the process's standard error.
    pub(crate) fn last_stderr_lines(&self) -> String {
        self.stderr_tail.last_lines()
    }

    /// Sends SIGTERM and waits for the process to exit. Kills the process if it is still running
    /// after `grace`.
    pub(crate) async fn stop(&mut self, grace: Duration) -> Result<(), Error> {
        self.send_signal(Signal::TERM)?;
        match tokio::time::timeout(grace, self.child.wait()).await {
            Ok(wait_result) => wait_result.map(drop).map_err(|source| Error::System {
                action: "cannot wait for the child process",
                source,
            }),
            Err(_) => self.kill().await,
        }
    }

    /// Kills the process with SIGKILL, which gives it no chance to clean up.
    pub(crate) async fn kill(&mut self) -> Result<(), Error> {
        let result = self.child.kill().await;
        result.map_err(|source| Error::System { action: "cannot kill the child process", source })
    }

    /// Suspends the process with SIGSTOP.
    pub(crate) fn suspend(&mut self) -> Result<(), Error> {
        self.send_signal(Signal::STOP)
    }

    /// Sends a signal to the process. The PID cannot be reused concurrently, because reaping the
    /// child also requires `&mut self`.
    fn send_signal(&mut self, signal: Signal) -> Result<(), Error> {
        let pid = self.child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
        let Some(pid) = pid else { return Ok(()) };
        rustix::process::kill_process(pid, signal).map_err(|error| Error::System {
            action: "cannot send a signal to the child process",
            source: error.into(),
        })
    }
}

/// Builds a command with the starter, working directory and environment from `options`.
fn command_with_options<I, S>(options: &SpawnOptions, program: &Path, args: I) -> Command
where
    I: IntoIterator<Item = S>,
    S: AsRef<OsStr>,
{
    let mut command = match &options.starter {
        Some(starter) => {
            let (program, args) = starter.command_line(program, args, options.nice);
            command_with_clean_env(&program, args)
        }
        None => command_with_clean_env(program, args),
    };

    if let Some(dir) = &options.dir {
        command.current_dir(dir);
    }
    command.envs(options.environment.iter().map(|(name, value)| (name, value)));
    command
}

/// Starts a program that keeps running when its handle is dropped, with `stdin` as its standard
/// input.
///
/// The program inherits stdout and stderr. With pipes, its first write after this process exited
/// would kill it.
pub(crate) fn spawn_detached(
    program: &Path,
    args: &[OsString],
    environment: &[(OsString, OsString)],
    stdin: File,
) -> Result<Child, Error> {
    let mut command = command_with_clean_env(program, args);
    command.envs(environment.iter().map(|(name, value)| (name, value)));
    command.stdin(stdin).stdout(Stdio::inherit()).stderr(Stdio::inherit()).kill_on_drop(false);
    command
        .spawn()
        .map_err(|error| Error::Run { program: program.to_owned(), reason: error.to_string() })
}

/// Builds a command that has a clean environment and is killed when its handle is dropped.
#[expect(clippy::disallowed_methods, reason = "this is the place that starts processes")]
fn command_with_clean_env<I, S>(program: &Path, args: I) -> Command
where
    I: IntoIterator<Item = S>,
    S: AsRef<OsStr>,
{
    let mut command = Command::new(program);
    // `kill_on_drop` ensures that no etcd outlives a caller that fails, panics or is canceled. The
    // environment is cleared because any etcd or etcdctl flag can be set there, and the inherited
    // values refer to the cluster that is being backed up.
    command.args(args).env_clear().stdin(Stdio::null()).kill_on_drop(true);

    if cfg!(target_arch = "aarch64") {
        // Without this variable, etcd 3.4 does not start on arm64.
        command.env("ETCD_UNSUPPORTED_ARCH", "arm64");
    }
    command
}

async fn read_pipe_to_string<R: AsyncRead + Unpin>(pipe: Option<R>) -> io::Result<String> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        let bytes_read = pipe.take(MAX_TOOL_OUTPUT_BYTES + 1).read_to_end(&mut bytes).await?;
        if bytes_read as u64 > MAX_TOOL_OUTPUT_BYTES {
            return Err(io::Error::other("its output exceeds 64 MiB"));
        }
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// A shared buffer that retains the last `max_bytes` of a process's output, regardless of line
/// length.
#[derive(Debug, Clone)]
struct OutputTail {
    buffer: Arc<Mutex<VecDeque<u8>>>,
    max_bytes: usize,
}

impl Default for OutputTail {
    fn default() -> Self {
        Self::new(Self::DEFAULT_MAX_BYTES)
    }
}

impl OutputTail {
    const DEFAULT_MAX_BYTES: usize = 32 << 10;
    const MAX_LINES: usize = 50;

    fn new(max_bytes: usize) -> Self {
        Self { buffer: Arc::default(), max_bytes }
    }

    async fn read_from_optional_pipe<R: AsyncRead + Unpin>(self, pipe: Option<R>) {
        if let Some(pipe) = pipe {
            self.read_from(pipe).await;
        }
    }

    /// Appends everything read from `pipe` until it closes or fails.
    async fn read_from<R: AsyncRead + Unpin>(self, mut pipe: R) {
        let mut chunk = vec![0; 4096];
        while let Ok(len @ 1..) = pipe.read(&mut chunk).await {
            self.push(chunk.get(..len).unwrap_or_default());
        }
    }

    fn push(&self, bytes: &[u8]) {
        let mut buffer = self.buffer.lock().unwrap_or_else(PoisonError::into_inner);
        buffer.extend(bytes);
        let excess = buffer.len().saturating_sub(self.max_bytes);
        buffer.drain(..excess);
    }

    /// Returns the output as a message, with secrets redacted.
    fn text(&self) -> String {
        let buffer = self.buffer.lock().unwrap_or_else(PoisonError::into_inner);
        let bytes: Vec<u8> = buffer.iter().copied().collect();
        hide(&String::from_utf8_lossy(&bytes)).into_owned()
    }

    fn last_lines(&self) -> String {
        let text = self.text();
        let lines: Vec<&str> = text.lines().collect();
        lines.get(lines.len().saturating_sub(Self::MAX_LINES)..).unwrap_or_default().join("\n")
    }
}

// Children that exit when this process dies.
//
// Dropping a handle kills its child, but destructors do not run after SIGKILL. Linux can signal a
// child when its parent dies, but the child must request this itself, normally between fork and
// exec. Safe Rust cannot run code at that point, so a wrapper program makes the request and then
// executes the target program.

/// A wrapper program that arranges to be killed when its parent dies, and then executes the target
/// program.
///
/// It is run as `<program> <subcommand> <parent PID> <nice> <target> <target arguments…>`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChildStarter {
    program: PathBuf,
    subcommand: OsString,
}

impl ChildStarter {
    /// Creates a starter. `program` must call [`become_child`] with the arguments that follow
    /// `subcommand`.
    pub fn new(program: impl Into<PathBuf>, subcommand: impl Into<OsString>) -> Self {
        Self { program: program.into(), subcommand: subcommand.into() }
    }

    /// Returns the program and arguments that run `target` through this wrapper.
    pub(crate) fn command_line<I, S>(
        &self,
        target: &Path,
        args: I,
        nice: u8,
    ) -> (PathBuf, Vec<OsString>)
    where
        I: IntoIterator<Item = S>,
        S: AsRef<OsStr>,
    {
        let mut wrapper_args = vec![self.subcommand.clone()];
        wrapper_args.extend([std::process::id().to_string(), nice.to_string()].map(OsString::from));
        wrapper_args.push(target.into());
        wrapper_args.extend(args.into_iter().map(|arg| arg.as_ref().to_owned()));
        (self.program.clone(), wrapper_args)
    }
}

/// Replaces this process with the program specified by `args` (see [`ChildStarter`]). Returns only
/// on failure.
#[must_use]
pub fn become_child(args: impl IntoIterator<Item = OsString>) -> io::Error {
    match prepare_child_command(args) {
        Ok(mut command) => command.exec(),
        Err(error) => error,
    }
}

/// Parses the wrapper's arguments, configures this process, and returns the command to execute.
#[expect(clippy::disallowed_methods, reason = "the command replaces this process through exec")]
fn prepare_child_command(
    args: impl IntoIterator<Item = OsString>,
) -> io::Result<std::process::Command> {
    let usage_error = || {
        io::Error::other(
            "invalid arguments for this internal command: expected PARENT NICE PROGRAM ARGS…",
        )
    };

    let mut args = args.into_iter();
    let mut next_number = || args.next().and_then(|text| text.to_str()?.parse::<i32>().ok());
    let parent = next_number().and_then(Pid::from_raw).ok_or_else(usage_error)?;
    let nice = next_number().ok_or_else(usage_error)?;
    let program = args.next().ok_or_else(usage_error)?;

    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    // If the parent exited before the call above, the signal will never be sent.
    if rustix::process::getppid() != Some(parent) {
        return Err(io::Error::other("the parent process has already exited"));
    }

    if nice > 0 {
        // Run the program even if its priority cannot be lowered.
        let _ = rustix::process::setpriority_process(None, nice);
    }

    let mut command = std::process::Command::new(program);
    command.args(args);
    Ok(command)
}

// Helper processes.

/// A helper program that runs in a child process, and is killed when this handle is dropped.
///
/// A separate process releases its resources when it exits, and cannot crash this process.
#[derive(Debug)]
pub struct HelperProcess(ChildProcess);

impl HelperProcess {
    /// Starts `program` with `args`.
    ///
    /// # Errors
    /// Returns [`Error::Run`] if the program cannot be started.
    pub fn start(program: &Path, args: &[String], options: &SpawnOptions) -> Result<Self, Error> {
        ChildProcess::spawn(program, args, options).map(Self)
    }

    /// Waits for the program to exit, and returns its exit status.
    ///
    /// # Errors
    /// Returns [`Error::System`] if waiting fails.
    pub async fn wait_for_exit(&mut self) -> Result<ExitStatus, Error> {
        self.0.wait().await
    }

    /// Sends SIGTERM and waits for the program to exit. Kills the program if it is still running
    /// after `grace`.
    ///
    /// # Errors
    /// Returns [`Error::System`] if signaling or waiting fails.
    pub async fn stop(&mut self, grace: Duration) -> Result<(), Error> {
        self.0.stop(grace).await
    }

    /// Returns the last lines of the program's standard error.
    #[must_use]
    pub fn last_lines(&self) -> String {
        self.0.last_stderr_lines()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHELL: &str = "/bin/sh";

    fn is_alive(id: u32) -> bool {
        Path::new(&format!("/proc/{id}")).exists()
    }

    #[tokio::test]
    async fn output_and_failure_are_reported() {
        let args = ["-c", "echo out; echo err >&2; exit 3"];
        let output =
            run_to_completion(Path::new(SHELL), args, Duration::from_secs(10)).await.unwrap();
        assert_eq!((output.stdout.as_str(), output.stderr.as_str()), ("out\n", "err\n"));
        assert!(!output.success);
    }

    #[tokio::test]
    async fn hanging_program_times_out() {
        let args = ["-c", "exec sleep 1000"];
        let error =
            run_to_completion(Path::new(SHELL), args, Duration::from_millis(50)).await.unwrap_err();
        assert!(error.to_string().contains("timed out"), "{error}");
    }

    #[tokio::test]
    async fn environment_is_not_inherited() {
        let args = ["-c", "echo $HOME$CARGO_PKG_NAME"];
        let output =
            run_to_completion(Path::new(SHELL), args, Duration::from_secs(10)).await.unwrap();
        assert_eq!(output.stdout, "\n");
    }

    #[tokio::test]
    async fn dropping_the_handle_kills_the_process() {
        let process = ChildProcess::spawn(
            Path::new(SHELL),
            ["-c", "exec sleep 1000"],
            &SpawnOptions::default(),
        )
        .unwrap();
        let id = process.id().unwrap();
        assert!(is_alive(id));

        drop(process);
        for _ in 0..4500 {
            if !is_alive(id) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("process {id} lives on");
    }

    #[tokio::test]
    async fn stop_kills_a_process_that_ignores_sigterm() {
        let args = ["-c", "trap '' TERM; echo up >&2; while :; do sleep 0.05; done"];
        let mut process =
            ChildProcess::spawn(Path::new(SHELL), args, &SpawnOptions::default()).unwrap();
        while process.last_stderr_lines().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }

        process.stop(Duration::from_millis(200)).await.unwrap();
        assert!(process.try_exit_status().is_some());
    }

    #[tokio::test]
    async fn shell_reports_output_and_exit_code() {
        let run_script = async |script: &str| {
            let environment = [("GREETING".into(), "hello".into())];
            let options = SpawnOptions { dir: Some("/".into()), ..SpawnOptions::default() };
            let timeout = Duration::from_secs(30);
            shell(OsStr::new(script), &environment, &options, timeout).await.unwrap()
        };

        let output = run_script("echo $GREETING; pwd; echo oops >&2; exit 4").await;
        assert_eq!(output, ShellOutput { code: Some(4), said: "hello\n/\noops\n".to_owned() });

        let output = run_script("yes | head -c 200000").await;
        assert_eq!((output.code, output.said.len()), (Some(0), MAX_SHELL_OUTPUT_BYTES));
        assert_eq!(run_script("kill -9 $$").await.code, None);

        // The call returns while the background process is still there to be killed.
        let output = run_script("sleep 60 & echo $!").await;
        assert_eq!(output.code, Some(0));
        assert_eq!(run_script(&format!("kill {}", output.said)).await.code, Some(0));
    }

    #[test]
    fn output_tail_limits_lines_and_bytes() {
        let tail = OutputTail::default();
        for n in 0..10_000 {
            tail.push(format!("line {n}\n").as_bytes());
        }

        let lines = tail.last_lines();
        assert_eq!(lines.lines().count(), OutputTail::MAX_LINES);
        assert!(lines.ends_with("line 9999"));

        tail.push(&[b'x'; 1 << 20]);
        assert_eq!(tail.last_lines().len(), OutputTail::DEFAULT_MAX_BYTES);
    }
}
