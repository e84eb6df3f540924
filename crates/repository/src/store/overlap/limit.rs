//! Limits the jobs that run in one repository, and adapts that limit to throttling.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The lowest load that a first reduction starts from. A throttled request among fewer jobs does
/// not show that the backend accepts only so few.
const MIN_ASSUMED_JOBS: usize = 16;

/// The number of concurrent jobs, which clones share. Throttling halves it, and each round without
/// any adds one.
#[derive(Debug, Clone)]
pub(crate) struct JobLimit(Arc<Mutex<Counts>>);

#[derive(Debug, Default)]
struct Counts {
    jobs: usize,
    max_jobs: usize,
    running: usize,
    started: u64,
    /// The first job that started after the last reduction. Earlier ones do not show its effect.
    first_reduced_job: u64,
    /// The number of jobs that have finished since the limit changed or a request was throttled.
    calm_jobs: usize,
}

/// A job that counts against the limit until this value is dropped.
pub(super) struct Slot {
    limit: JobLimit,
    number: u64,
}

impl JobLimit {
    pub(crate) fn new(max_jobs: usize) -> Self {
        let max_jobs = max_jobs.max(1);
        Self(Arc::new(Mutex::new(Counts { jobs: max_jobs, max_jobs, ..Counts::default() })))
    }

    pub(super) fn has_room(&self) -> bool {
        let counts = self.counts();
        counts.running < counts.jobs
    }

    pub(super) fn start(&self) -> Slot {
        let mut counts = self.counts();
        let number = counts.started;
        counts.started += 1;
        counts.running += 1;
        Slot { limit: self.clone(), number }
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Slot {
    /// Records that a job has finished, in a series that runs up to `max_jobs` at once.
    pub(super) fn finish(self, max_jobs: usize, was_throttled: bool) {
        let mut counts = self.limit.counts();
        if self.number < counts.first_reduced_job {
            return;
        }

        counts.calm_jobs += 1;
        if was_throttled {
            let load = counts.running.max(max_jobs).max(MIN_ASSUMED_JOBS);
            counts.jobs = counts.jobs.min(load).div_ceil(2);
            counts.first_reduced_job = counts.started;
            counts.calm_jobs = 0;
        } else if counts.calm_jobs >= counts.jobs {
            counts.jobs = counts.max_jobs.min(counts.jobs + 1);
            counts.calm_jobs = 0;
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.limit.counts().running -= 1;
    }
}
