//! The number of threads that share one piece of work.
//!
//! A process uses two, so that an agent leaves the other cores to etcd. A command for which a user
//! is waiting calls [`use_cores`]. Each worker holds about 8 MiB.

use std::sync::atomic::{AtomicUsize, Ordering};

/// One worker can compute while another waits for its input, even on a single core.
const MIN_WORKERS: usize = 2;
/// More threads that read pages would be limited by memory bandwidth.
const MAX_PAGE_WORKERS: usize = 4;
/// More threads that decode would outrun the one that consumes their results.
const MAX_DECODERS: usize = 8;

static CORES: AtomicUsize = AtomicUsize::new(1);

/// Lets the number of workers follow this number of cores from now on.
pub fn use_cores(cores: usize) {
    CORES.store(cores, Ordering::Relaxed);
}

/// Returns the number of threads that read and check the pages of a database.
#[must_use]
pub fn for_pages() -> usize {
    CORES.load(Ordering::Relaxed).clamp(MIN_WORKERS, MAX_PAGE_WORKERS)
}

/// Returns the number of threads that decode frames, segments or objects.
#[must_use]
pub fn for_decoding() -> usize {
    CORES.load(Ordering::Relaxed).clamp(MIN_WORKERS, MAX_DECODERS)
}
