//! The number of threads that share one piece of work.
//!
//! A process uses two, so that an agent leaves the other cores to etcd. A command for which a user
//! is waiting calls [`use_all_cores`]. Each worker holds about 8 MiB.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

/// One worker can compute while another waits for its input, even on a single core.
const MIN_WORKERS: usize = 2;
/// More threads that read pages would be limited by memory bandwidth.
const MAX_PAGE_WORKERS: usize = 4;
/// More threads that decode would outrun the one that consumes their results.
const MAX_DECODERS: usize = 8;

static USES_ALL_CORES: AtomicBool = AtomicBool::new(false);

/// Lets the number of workers follow the cores from now on.
pub fn use_all_cores() {
    USES_ALL_CORES.store(true, Ordering::Relaxed);
}

/// Returns the number of cores that the process may use, which respects a container's CPU limit.
#[must_use]
pub fn cores() -> usize {
    static CORES: LazyLock<usize> =
        LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));
    *CORES
}

/// Returns the number of threads that read and check the pages of a database.
#[must_use]
pub fn for_pages() -> usize {
    usable_cores().clamp(MIN_WORKERS, MAX_PAGE_WORKERS)
}

/// Returns the number of threads that decode frames, segments or objects.
#[must_use]
pub fn for_decoding() -> usize {
    usable_cores().clamp(MIN_WORKERS, MAX_DECODERS)
}

fn usable_cores() -> usize {
    if USES_ALL_CORES.load(Ordering::Relaxed) { cores() } else { 1 }
}
