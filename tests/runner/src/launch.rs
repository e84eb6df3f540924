//! Starts the process of a job, and keeps its output.

use std::env;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf, absolute};
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result};
use tempfile::NamedTempFile;

use crate::job::{Job, Lane, Outcome, Work};
use crate::suites::Build;

pub(crate) struct Launcher<'a> {
    build: &'a Build<'a>,
    runner: PathBuf,
    binary: PathBuf,
    log_dir: PathBuf,
}

impl<'a> Launcher<'a> {
    pub(crate) fn new(build: &'a Build<'a>, profile_dir: &Path) -> Result<Self> {
        let log_dir = profile_dir.join("test-logs");
        fs::create_dir_all(&log_dir)?;
        let binary = env::var_os("ETCDR_BIN").map_or(Ok(build.binary()), absolute)?;
        // Unlike `current_exe`, this path remains valid if Cargo replaces the file.
        let runner = absolute(env::args_os().next().context("no program name")?)?;
        Ok(Self { build, runner, binary, log_dir })
    }

    pub(crate) fn run(&self, job: &Job) -> Result<Outcome> {
        println!("Running {}", job.name);
        let started = Instant::now();
        let log_path = self.log_dir.join(job.name.replace("::", "-").replace(' ', "-") + ".log");
        let mut log = File::create(&log_path)?;
        let skip_log = NamedTempFile::new()?;

        let (output, output_writer) = io::pipe()?;
        let mut child = self
            .command(job)?
            .env("ETCDR_TEST_SKIP_LOG", skip_log.path())
            .stdin(Stdio::null())
            .stdout(output_writer.try_clone()?)
            .stderr(output_writer)
            .spawn()
            .with_context(|| format!("cannot start {}", job.name))?;
        for line in BufReader::new(output).split(b'\n') {
            let line = String::from_utf8_lossy(&line?).into_owned();
            writeln!(log, "{line}")?;
            writeln!(io::stdout(), "{line}")?;
        }

        let exit_code = child.wait()?.code();
        let skips: Vec<_> = fs::read_to_string(skip_log)?.lines().map(String::from).collect();
        let verdict = job.verdict(exit_code, &skips);
        Ok(Outcome { name: job.name.clone(), verdict, elapsed: started.elapsed(), skips, log_path })
    }

    fn command(&self, job: &Job) -> Result<Command> {
        let mut command = Command::new("nice");
        command.args(["-n", niceness(job.lane)]);
        // In the background or under `nohup`, etcdr would ignore the signals that tests send.
        command.args(["env", "--default-signal=INT,HUP"]);
        // A compiler cache may leave its server running.
        if job.lane != Lane::Background {
            command.arg(&self.runner).arg("contain");
        }
        command.env("ETCDR", &self.binary).env("ETCDR_BIN", &self.binary);
        command.env("PROPTEST_RNG_SEED", variable_or("PROPTEST_RNG_SEED", "1"));
        command.env_remove("ETCDR_TEST_KEEP_CLUSTER");

        match &job.work {
            Work::Command(words) => _ = command.args(words),
            Work::Tests { suite, names } => {
                if job.lane != Lane::Alone && env::var_os("ETCDR_TEST_STALL_EVERY").is_some() {
                    command.arg(absolute("scripts/with-stalls")?);
                }
                command.arg(self.build.executable(suite));
                command.current_dir(self.build.package_dir(suite).context("no such suite")?);
                // libtest prints the time of each test only as an unstable feature.
                command.env("RUSTC_BOOTSTRAP", "1").args(["-Zunstable-options", "--report-time"]);
                command.arg("--test-threads").arg(thread_count(job.lane));
                command.args(["--include-ignored", "--exact"]).args(names);
            }
        }
        Ok(command)
    }
}

fn niceness(lane: Lane) -> &'static str {
    match lane {
        Lane::Background => "19",
        // Saves and drills lower their priority to this value. Beside tests at normal priority,
        // they would get so little CPU time that their requests time out.
        Lane::Unit | Lane::EndToEnd | Lane::Long => "10",
        Lane::Alone | Lane::Kube | Lane::Systemd => "0",
    }
}

fn thread_count(lane: Lane) -> OsString {
    match lane {
        // Each of these tests uses about a quarter of a core.
        Lane::EndToEnd => variable_or("RUST_TEST_THREADS", "7"),
        Lane::Unit => variable_or("RUST_TEST_THREADS", "3"),
        _ => "1".into(),
    }
}

fn variable_or(name: &str, default: &str) -> OsString {
    env::var_os(name).unwrap_or_else(|| default.into())
}
