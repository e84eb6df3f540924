//! Runs jobs that wait for the storage backend side by side, within a budget.
//!
//! Jobs start in order, and their results are yielded in order. A job starts if no other is
//! running, or if all of these limits leave room for it:
//!
//! - The number of jobs of its [`Overlap`].
//! - The number of jobs in the whole repository, which falls while the backend throttles requests.
//! - The bytes that the jobs transfer. They count until the job's result has been taken, so a large
//!   job runs alone.
//!
//! Jobs make progress only while their stream is polled, and may hold a lock of the repository. A
//! consumer must therefore send no request of its own between two results.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, FuturesUnordered};
use futures_util::{Stream, StreamExt as _, stream};

mod limit;

pub(crate) use limit::JobLimit;

/// The number of jobs in a bucket for a user who is waiting.
const MAX_FAST_JOBS: usize = 64;

/// The number of results that may wait for a slow job, as a multiple of the number of jobs.
const MAX_WAITING_ROUNDS: usize = 64;

/// The kind of the jobs that overlap, which determines how many run at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// Reads one object, or sends one other request.
    Request,
    /// Deletes a snapshot or an object, with the checks and records around that.
    Deletion,
    /// Copies, re-encrypts or verifies a snapshot, or copies or re-encrypts a segment.
    Transfer,
}

/// The load that a repository's user accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    /// The work shares a host and its link with etcd.
    Background,
    /// A user waits for a directory, which has no latency to hide.
    FastDirectory,
    /// A user waits for a bucket.
    FastBucket,
}

impl Pace {
    pub(crate) const fn max_jobs(self, work: Work) -> usize {
        match (self, work) {
            (Self::FastBucket, _) => MAX_FAST_JOBS,
            (_, Work::Request) => 16,
            (_, Work::Deletion) | (Self::FastDirectory, Work::Transfer) => 4,
            (Self::Background, Work::Transfer) => 1,
        }
    }
}

/// Returns the current value of a quantity that changes while jobs run.
type Gauge<'a> = Box<dyn Fn() -> u64 + Send + Sync + 'a>;

/// The budget for one series of jobs. See [`crate::Repository::overlap`].
#[must_use]
pub struct Overlap<'a> {
    shared_limit: JobLimit,
    max_jobs: usize,
    max_bytes: Gauge<'a>,
    throttled_requests: Gauge<'a>,
}

impl<'a> Overlap<'a> {
    /// Creates a budget of its own, for jobs whose requests overlap too. Fewer jobs are started
    /// after the count from `throttled_requests` has risen.
    pub fn new(max_jobs: usize, throttled_requests: impl Fn() -> u64 + Send + Sync + 'a) -> Self {
        Self::within(JobLimit::new(max_jobs), max_jobs, || u64::MAX, throttled_requests)
    }

    pub(crate) fn within(
        shared_limit: JobLimit,
        max_jobs: usize,
        max_bytes: impl Fn() -> u64 + Send + Sync + 'a,
        throttled_requests: impl Fn() -> u64 + Send + Sync + 'a,
    ) -> Self {
        Self {
            shared_limit,
            max_jobs: max_jobs.max(1),
            max_bytes: Box::new(max_bytes),
            throttled_requests: Box::new(throttled_requests),
        }
    }

    /// Returns the number of jobs that may run at once.
    #[must_use]
    pub const fn max_jobs(&self) -> usize {
        self.max_jobs
    }

    /// Lowers the number of jobs that may run at once, but not below one.
    pub fn at_most(self, jobs: usize) -> Self {
        Self { max_jobs: jobs.clamp(1, self.max_jobs), ..self }
    }

    /// Returns how many of the next jobs, which have these sizes in bytes, could start together.
    #[must_use]
    pub fn count_fitting(&self, sizes: impl IntoIterator<Item = u64>) -> usize {
        let mut count = 0;
        let mut bytes = 0_u64;
        for size in sizes.into_iter().take(self.max_jobs) {
            bytes = bytes.saturating_add(size);
            if count > 0 && bytes > (self.max_bytes)() {
                break;
            }
            count += 1;
        }
        count
    }

    /// Runs jobs that need little memory. Dropping the stream cancels those that are running.
    pub fn run<F: Future<Output: Send> + Send + 'a>(
        self,
        jobs: impl IntoIterator<Item = F, IntoIter: Send + 'a>,
    ) -> BoxStream<'a, F::Output> {
        self.run_sized(jobs.into_iter().map(|job| (0, job)))
    }

    /// Like [`Self::run`], but starts no other job until the second result is wanted.
    pub(crate) fn run_first_alone<F: Future<Output: Send> + Send + 'a>(
        self,
        mut jobs: impl Iterator<Item = F> + Send + 'a,
    ) -> BoxStream<'a, F::Output> {
        let first = stream::iter(jobs.next()).then(Box::pin);
        first.chain(self.run(jobs)).boxed()
    }

    /// Like [`Self::run`], for jobs that come with the number of bytes that they transfer.
    pub fn run_sized<F: Future<Output: Send> + Send + 'a>(
        self,
        jobs: impl IntoIterator<Item = (u64, F), IntoIter: Send + 'a>,
    ) -> BoxStream<'a, F::Output> {
        self.run_local(jobs.into_iter()).boxed()
    }

    /// Runs jobs that change the repository. After a failure, no further job starts, and the
    /// running ones finish. Returns the results of those that succeeded, and the first error.
    pub fn complete<T: Send + 'a, E: Send + 'a, F: Future<Output = Result<T, E>> + Send + 'a>(
        self,
        jobs: impl IntoIterator<Item = F, IntoIter: Send + 'a>,
    ) -> BoxFuture<'a, (Vec<T>, Result<(), E>)> {
        self.complete_sized(jobs.into_iter().map(|job| (0, job)))
    }

    /// Like [`Self::complete`], for jobs that come with the number of bytes that they transfer.
    pub fn complete_sized<T, E, F>(
        self,
        jobs: impl IntoIterator<Item = (u64, F), IntoIter: Send + 'a>,
    ) -> BoxFuture<'a, (Vec<T>, Result<(), E>)>
    where
        T: Send + 'a,
        E: Send + 'a,
        F: Future<Output = Result<T, E>> + Send + 'a,
    {
        let has_failed = Arc::new(AtomicBool::new(false));
        let mut results = self.run_sized(jobs.into_iter().map(move |(bytes, job)| {
            (bytes, run_unless_failed(Box::pin(job), Arc::clone(&has_failed)))
        }));

        Box::pin(async move {
            let mut values = Vec::new();
            let mut outcome = Ok(());
            while let Some(result) = results.next().await {
                match result {
                    Some(Ok(value)) => values.push(value),
                    Some(Err(error)) => outcome = outcome.and(Err(error)),
                    None => {}
                }
            }
            (values, outcome)
        })
    }

    /// Like [`Self::run_sized`], for jobs that cannot be sent to another thread.
    pub fn run_local<F: Future>(
        self,
        jobs: impl Iterator<Item = (u64, F)>,
    ) -> impl Stream<Item = F::Output> {
        let mut jobs = jobs.map(|(bytes, job)| (bytes, Box::pin(job))).enumerate().peekable();
        let mut running = FuturesUnordered::new();
        let mut finished = BTreeMap::new();
        let mut yielded = 0;
        let mut held_bytes = 0_u64;
        let mut throttled = (self.throttled_requests)();

        stream::poll_fn(move |context| {
            loop {
                if let Some((bytes, result)) = finished.remove(&yielded) {
                    yielded += 1;
                    held_bytes = held_bytes.saturating_sub(bytes);
                    return Some(result).into();
                }

                while self.has_room(running.len(), finished.len())
                    && let Some((index, (bytes, job))) = jobs.next_if(|(_, (bytes, _))| {
                        running.is_empty()
                            || held_bytes.saturating_add(*bytes) <= (self.max_bytes)()
                    })
                {
                    held_bytes = held_bytes.saturating_add(bytes);
                    let slot = self.shared_limit.start();
                    running.push(async move { (index, bytes, job.await, slot) });
                }

                let next = std::task::ready!(running.poll_next_unpin(context));
                let Some((index, bytes, result, slot)) = next else { return None.into() };
                let earlier = std::mem::replace(&mut throttled, (self.throttled_requests)());
                slot.finish(self.max_jobs, throttled > earlier);
                finished.insert(index, (bytes, result));
            }
        })
    }

    /// The first job needs no room, so that jobs within jobs cannot wait for each other forever.
    fn has_room(&self, running: usize, waiting_results: usize) -> bool {
        running == 0
            || running < self.max_jobs
                && waiting_results < self.max_jobs.saturating_mul(MAX_WAITING_ROUNDS)
                && self.shared_limit.has_room()
    }
}

async fn run_unless_failed<T, E>(
    job: impl Future<Output = Result<T, E>>,
    has_failed: Arc<AtomicBool>,
) -> Option<Result<T, E>> {
    if has_failed.load(Ordering::Relaxed) {
        return None;
    }
    let result = job.await;
    has_failed.fetch_or(result.is_err(), Ordering::Relaxed);
    Some(result)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    use super::*;

    fn overlap(limit: &JobLimit, max_jobs: usize) -> Overlap<'static> {
        Overlap::within(limit.clone(), max_jobs, || 100, || 0)
    }

    /// Takes `seconds`, and returns the second at which it started.
    async fn job(start: Instant, seconds: u64) -> u64 {
        let started = start.elapsed().as_secs();
        sleep(Duration::from_secs(seconds)).await;
        started
    }

    #[tokio::test(start_paused = true)]
    async fn slow_job_delays_others_only_once_many_results_wait() {
        let start = Instant::now();
        let jobs = (0..200).map(|index| job(start, if index == 0 { 1000 } else { 1 }));

        let started: Vec<_> = Overlap::new(2, || 0).run(jobs).collect().await;

        assert_eq!(started[1..=128], Vec::from_iter(0..128));
        assert_eq!((started[0], started[129], started.len()), (0, 1000, 200));
    }

    #[tokio::test(start_paused = true)]
    async fn large_jobs_run_alone() {
        let start = Instant::now();
        let sizes = [40, 40, 40, 500, 1, 1, 500, 500];
        let overlap = overlap(&JobLimit::new(64), 64);
        let fitting = [0, 2, 3, 8].map(|first| overlap.count_fitting(sizes[first..].to_vec()));

        let started = overlap.run_sized(sizes.map(|bytes| (bytes, job(start, 1))));

        assert_eq!(started.collect::<Vec<_>>().await, [0, 0, 1, 2, 3, 3, 4, 5]);
        assert_eq!(fitting, [2, 1, 1, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn jobs_within_jobs_share_the_limit_and_finish() {
        let (limit, start) = (&JobLimit::new(4), Instant::now());
        let inner = |_| overlap(limit, 4).run((0..3).map(|_| job(start, 1))).collect::<Vec<_>>();

        let started: Vec<_> = overlap(limit, 4).run((0..4).map(inner)).collect().await;

        assert!(started.iter().all(|inner| inner[..2] == [0, 1]), "{started:?}");
        overlap(limit, 4).run((0..8).map(|_| job(start, 1))).next().await.unwrap();
        let start = Instant::now();
        let again = overlap(limit, 4).run((0..4).map(|_| job(start, 1)));
        assert_eq!(again.collect::<Vec<_>>().await, [0; 4], "canceled jobs free their slots");
    }

    #[tokio::test(start_paused = true)]
    async fn failure_starts_no_further_job_and_cancels_none() {
        let start = Instant::now();
        let jobs = [3, 2, 1, 5, 1, 1].into_iter().enumerate().map(|(index, seconds)| async move {
            job(start, seconds).await;
            if matches!(index, 1 | 2) { Err(index) } else { Ok(index) }
        });

        assert_eq!(Overlap::new(4, || 0).complete(jobs).await, (vec![0, 3], Err(1)));
    }

    #[tokio::test(start_paused = true)]
    async fn concurrency_falls_while_the_backend_throttles_and_then_recovers() {
        let (running, throttled) = (&AtomicU64::new(0), &AtomicU64::new(0));
        let job = |index: u64| async move {
            let concurrency = running.fetch_add(1, Ordering::Relaxed) + 1;
            throttled.fetch_add(u64::from(index < 1000 && concurrency > 8), Ordering::Relaxed);
            sleep(Duration::from_millis(100 + index % 7)).await;
            running.fetch_sub(1, Ordering::Relaxed);
            concurrency
        };

        // A later series of jobs starts with the limit that the earlier one has found.
        let limit = JobLimit::new(256);
        let mut seen = Vec::new();
        for indexes in [0..500, 500..4000] {
            let count = || throttled.load(Ordering::Relaxed);
            let overlap = Overlap::within(limit.clone(), 64, || 0, count);
            seen.extend(overlap.run(indexes.map(job)).collect::<Vec<_>>().await);
        }

        assert_eq!(seen[300..1000].iter().max(), Some(&9));
        assert_eq!(seen[1000..].iter().max(), Some(&64));
    }
}
