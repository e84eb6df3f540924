//! Measures the time and memory that processes use, and compares the results with goals.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use serde_json::json;

/// The measurements of one run. CPU time and memory are `None` for work done in this process.
pub(crate) struct Sample {
    /// The elapsed wall-clock time.
    seconds: f64,
    /// The user and system CPU time.
    cpu_seconds: Option<f64>,
    /// The peak resident memory.
    peak_kib: Option<u64>,
}

impl Sample {
    /// Drops the CPU time and the memory, which do not include child processes.
    pub(crate) const fn without_usage(self) -> Self {
        Self { cpu_seconds: None, peak_kib: None, ..self }
    }
}

/// Measures the wall-clock time of `work`, which runs in this process.
pub(crate) fn measure_in_process(
    work: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<Sample> {
    rustix::fs::sync();
    let start = Instant::now();
    work()?;
    Ok(Sample { seconds: start.elapsed().as_secs_f64(), cpu_seconds: None, peak_kib: None })
}

/// Runs a command to completion and measures it. Exit codes 0 and 3 (warnings) count as success.
pub(crate) fn measure(command: &mut Command) -> anyhow::Result<Sample> {
    rustix::fs::sync();
    let start = Instant::now();
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::inherit()).spawn()?;
    let proc_dir = PathBuf::from(format!("/proc/{}", child.id()));
    if let Some(cgroup) = std::env::var_os("ETCDR_BENCH_CGROUP") {
        let moved = std::fs::write(Path::new(&cgroup).join("cgroup.procs"), child.id().to_string());
        moved.inspect_err(|_| drop(child.kill())).context("cannot use ETCDR_BENCH_CGROUP")?;
    }

    // Both values only grow, so the last sample is the total, except for the last milliseconds.
    let mut peak_kib = None;
    let mut cpu_seconds = None;
    let status = loop {
        peak_kib = read_peak_memory_kib(&proc_dir).max(peak_kib);
        cpu_seconds = read_cpu_seconds(&proc_dir).filter(|seconds| *seconds > 0.0).or(cpu_seconds);
        match child.try_wait()? {
            Some(status) => break status,
            None => std::thread::sleep(Duration::from_millis(5)),
        }
    };
    let seconds = start.elapsed().as_secs_f64();

    ensure!(matches!(status.code(), Some(0 | 3)), "{command:?} ended with {status}");
    Ok(Sample { seconds, cpu_seconds, peak_kib })
}

/// Returns the peak resident memory of the process whose `/proc` directory is `proc_dir`.
pub(crate) fn read_peak_memory_kib(proc_dir: &Path) -> Option<u64> {
    let text = std::fs::read_to_string(proc_dir.join("status")).ok()?;
    let line = text.lines().find(|line| line.starts_with("VmHWM:"))?;
    line.split_whitespace().nth(1)?.parse().ok()
}

/// Returns the user and system CPU time of a process. These are fields 14 and 15 of `stat` in
/// proc(5), which count hundredths of a second.
pub(crate) fn read_cpu_seconds(proc_dir: &Path) -> Option<f64> {
    let text = std::fs::read_to_string(proc_dir.join("stat")).ok()?;
    let (_, after_name) = text.rsplit_once(')')?;
    let mut ticks = after_name.split_whitespace().skip(11).take(2).map(str::parse::<f64>);
    Some((ticks.next()?.ok()? + ticks.next()?.ok()?) / 100.0)
}

/// The measurements of one command over all rounds.
pub(crate) struct Samples {
    name: &'static str,
    samples: Vec<Sample>,
}

impl Samples {
    pub(crate) const fn new(name: &'static str) -> Self {
        Self { name, samples: Vec::new() }
    }

    pub(crate) fn push(&mut self, sample: Sample) {
        self.samples.push(sample);
    }

    fn seconds(&self) -> Vec<f64> {
        self.samples.iter().map(|sample| sample.seconds).collect()
    }

    /// Returns the median wall-clock time in seconds.
    pub(crate) fn median(&self) -> f64 {
        median(self.seconds())
    }

    /// Returns the median CPU time, or `None` if it was not measured.
    pub(crate) fn cpu_seconds(&self) -> Option<f64> {
        let cpu_times: Vec<_> =
            self.samples.iter().filter_map(|sample| sample.cpu_seconds).collect();
        (!cpu_times.is_empty()).then(|| median(cpu_times))
    }

    /// Returns the highest peak memory of all rounds, or `None` if it was not measured.
    #[allow(clippy::cast_precision_loss)]
    pub(crate) fn peak_mib(&self) -> Option<f64> {
        let peak = self.samples.iter().filter_map(|sample| sample.peak_kib).max()?;
        Some(peak as f64 / 1024.0)
    }

    /// Prints a one-line summary, with the throughput for processing `bytes`.
    #[allow(clippy::cast_precision_loss)]
    pub(crate) fn print(&self, bytes: u64) {
        let mut seconds = self.seconds();
        seconds.sort_by(f64::total_cmp);
        let (Some(fastest), Some(slowest)) = (seconds.first(), seconds.last()) else { return };
        let rate = bytes as f64 / (1 << 20) as f64 / self.median();
        let cpu = self.cpu_seconds().map_or_else(String::new, |s| format!("   cpu {s:>5.2} s"));
        let peak =
            self.peak_mib().map_or_else(String::new, |mib| format!("   peak {mib:>4.0} MiB"));

        println!(
            "{:<28} {:>8.2} s   ({fastest:.2} to {slowest:.2})  {rate:>6.0} MiB/s{cpu}{peak}",
            self.name,
            self.median(),
        );
    }

    pub(crate) fn to_json(&self) -> serde_json::Value {
        json!({
            "name": self.name,
            "seconds": self.seconds(),
            "median_seconds": self.median(),
            "median_cpu_seconds": self.cpu_seconds(),
            "peak_mib": self.peak_mib(),
        })
    }
}

/// Prints each measured value next to its goal, marks missed goals, and returns the results as
/// JSON.
///
/// Each entry consists of a name, a value and a goal, such as `<= 1.5`, `< 1`, or `-` for no goal.
pub(crate) fn check_goals(goals: &[(&str, f64, &str)]) -> Vec<serde_json::Value> {
    let check_goal = |&(name, value, goal): &(&str, f64, &str)| {
        let is_met = goal.split_once(' ').and_then(|(relation, limit)| {
            let limit: f64 = limit.parse().ok().filter(|_| !value.is_nan())?;
            Some(if relation == "<" { value < limit } else { value <= limit })
        });

        if !value.is_nan() {
            let marker = if is_met == Some(false) { "   FALLS SHORT" } else { "" };
            println!("{name:<32} {value:>8.2}     wanted {goal}{marker}");
        }
        json!({ "name": name, "ratio": value, "wanted": goal, "met": is_met })
    };
    goals.iter().map(check_goal).collect()
}

/// Returns the median of `values`, or NaN if there are none.
pub(crate) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}
