//! Helpers that wait for the wall clock, or shift it for one process and its children.
//!
//! The clock is shifted by a preloaded library. Go programs such as etcd call the kernel directly,
//! so they still see the correct time.

use std::cell::Cell;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use crate::process::{command, run_to_exit};

/// The C source of the preloaded library. It shifts the wall clock, but not the monotonic clocks.
const LIBRARY_SOURCE: &str = r"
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

/// Returns the environment variable that moves a process's wall clock `seconds` ahead.
///
/// The library to preload is built in `dir` with `cc`, which Rust already requires for linking.
///
/// # Panics
/// Panics if `cc` is missing or fails.
#[must_use]
pub fn shifted_clock_env(dir: &Path, seconds: i64) -> (String, String) {
    let library = dir.join(format!("clock{seconds}.so")).display().to_string();
    let mut compiler = command("cc");
    compiler.args(["-shared", "-fPIC", "-x", "c", "-", "-o", &library]);
    compiler.arg(format!("-DSECONDS=({seconds})"));
    run_to_exit(&mut compiler, LIBRARY_SOURCE.as_bytes()).assert_ok();

    ("LD_PRELOAD".to_owned(), library)
}

/// Waits for the next whole second of the wall clock.
///
/// Signatures, reports and imported snapshots have timestamps in whole seconds, and snapshot IDs
/// from one second sort by revision first. After this call, new ones sort after all existing ones.
pub fn wait_for_next_second() {
    /// File modification times come from a coarse clock, which lags by up to one timer tick.
    const MARGIN: Duration = Duration::from_millis(20);

    let subsec_nanos = UNIX_EPOCH.elapsed().unwrap_or_default().subsec_nanos();
    std::thread::sleep(Duration::from_secs(1) - Duration::from_nanos(subsec_nanos.into()) + MARGIN);
}

thread_local! {
    /// The second in which this test last saved a snapshot.
    static LAST_SAVE: Cell<Option<u64>> = const { Cell::new(None) };
}

fn current_second() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

pub(crate) fn record_save() {
    LAST_SAVE.set(Some(current_second()));
}

/// Waits until a new snapshot sorts after this test's last one, even if it has a lower revision. A
/// fast host can save, reset etcd and save again within one second.
pub(crate) fn leave_second_of_last_save() {
    if LAST_SAVE.get() == Some(current_second()) {
        wait_for_next_second();
    }
}
