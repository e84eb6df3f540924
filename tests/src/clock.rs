//! The wall clock: waiting for it, and shifting it for one process and its children.
//!
//! A preloaded library does the shifting. Go programs such as etcd call the kernel directly, and so
//! keep the correct time.

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use crate::process::{command, finish};

/// What is loaded. Only the time of day is wrong; what measures how long something takes is not.
const SOURCE: &str = r"
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    long failed = syscall(SYS_clock_gettime, clock, now);
    if (!failed && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE))
        now->tv_sec += SECONDS;
    return (int)failed;
}
";

/// The environment variable of a process whose clock is so many seconds ahead; `dir` holds the
/// library. It is built with the compiler that Rust links with.
///
/// # Panics
/// When there is none.
#[must_use]
pub fn ahead(dir: &Path, seconds: i64) -> (String, String) {
    let library = dir.join(format!("clock{seconds}.so")).display().to_string();
    let mut compiler = command("cc");
    compiler.args(["-shared", "-fPIC", "-x", "c", "-", "-o", &library]);
    compiler.arg(format!("-DSECONDS=({seconds})"));
    finish(&mut compiler, SOURCE.as_bytes()).ok();
    ("LD_PRELOAD".to_owned(), library)
}

/// Waits for the next whole second of the wall clock. Snapshot IDs, signatures and reports are
/// ordered by the second, so whatever is created afterwards is newer than everything before.
pub fn next_second() {
    /// File modification times come from a coarse clock, which lags by up to one timer tick.
    const MARGIN: Duration = Duration::from_millis(20);

    let elapsed = UNIX_EPOCH.elapsed().unwrap_or_default().subsec_nanos();
    std::thread::sleep(Duration::from_secs(1) - Duration::from_nanos(elapsed.into()) + MARGIN);
}
