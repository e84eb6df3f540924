//! Runs one job for each of many clusters, as many at a time as the storage backend accepts.

use std::collections::BTreeMap;

use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt as _, stream};

/// Runs `job` on up to `max_jobs` of `items` at a time, and yields the results in order.
///
/// A slow job delays later results, which are kept in memory, but not later jobs. Fewer jobs are
/// started after the count from `throttled_requests` has risen.
pub(crate) fn fan_out<I, F: Future>(
    items: Vec<I>,
    max_jobs: usize,
    throttled_requests: impl Fn() -> u64,
    job: impl Fn(I) -> F,
) -> impl Stream<Item = F::Output> {
    let mut limit = JobLimit::new(max_jobs, throttled_requests());
    let mut items = items.into_iter().enumerate();
    let mut running = FuturesUnordered::new();
    let mut finished = BTreeMap::new();
    let mut yielded = 0;

    stream::poll_fn(move |context| {
        loop {
            if let Some(result) = finished.remove(&yielded) {
                yielded += 1;
                return Some(result).into();
            }

            for (index, item) in items.by_ref().take(limit.jobs.saturating_sub(running.len())) {
                let job = Box::pin(job(item));
                running.push(async move { (index, job.await) });
            }
            let Some((index, result)) = std::task::ready!(running.poll_next_unpin(context)) else {
                return None.into();
            };
            finished.insert(index, result);
            limit.record_job(index, yielded + finished.len() + running.len(), throttled_requests());
        }
    })
}

/// The number of concurrent jobs. Throttling halves it, and each round without any adds one.
struct JobLimit {
    jobs: usize,
    max_jobs: usize,
    throttled_requests: u64,
    /// The first job that started after the last reduction. Earlier ones do not show its effect.
    first_reduced_job: usize,
    /// The number of jobs that have finished since the limit changed or a request was throttled.
    calm_jobs: usize,
}

impl JobLimit {
    fn new(max_jobs: usize, throttled_requests: u64) -> Self {
        let max_jobs = max_jobs.max(1);
        Self { jobs: max_jobs, max_jobs, throttled_requests, first_reduced_job: 0, calm_jobs: 0 }
    }

    /// Records that the job at `index` has finished, when `started` jobs had been started.
    fn record_job(&mut self, index: usize, started: usize, throttled_requests: u64) {
        let earlier = std::mem::replace(&mut self.throttled_requests, throttled_requests);
        if index < self.first_reduced_job {
            return;
        }

        self.calm_jobs += 1;
        if throttled_requests > earlier {
            self.jobs = self.jobs.div_ceil(2);
            self.first_reduced_job = started;
            self.calm_jobs = 0;
        } else if self.calm_jobs >= self.jobs {
            self.jobs = self.max_jobs.min(self.jobs + 1);
            self.calm_jobs = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_job_delays_no_other_and_results_keep_their_order() {
        let start = Instant::now();
        let job = |index: u64| async move {
            sleep(Duration::from_secs(if index == 0 { 1000 } else { 1 })).await;
            (index, start.elapsed().as_secs())
        };

        let results: Vec<_> = fan_out((0..100).collect(), 4, || 0, job).collect().await;

        let others = (1..100_u64).map(|index| (index, index.div_ceil(3)));
        assert_eq!(results, [(0, 1000)].into_iter().chain(others).collect::<Vec<_>>());
    }

    #[tokio::test(start_paused = true)]
    async fn concurrency_falls_while_the_backend_throttles_and_then_recovers() {
        let (running, throttled) = (&Cell::new(0), &Cell::new(0));
        let job = |index: u64| async move {
            running.set(running.get() + 1);
            let concurrency = running.get();
            throttled.set(throttled.get() + u64::from(index < 1000 && concurrency > 8));
            sleep(Duration::from_millis(100 + index % 7)).await;
            running.set(running.get() - 1);
            concurrency
        };

        let seen: Vec<_> =
            fan_out((0..4000).collect(), 64, || throttled.get(), job).collect().await;

        assert_eq!(seen[300..1000].iter().max(), Some(&9));
        assert_eq!(seen[1000..].iter().max(), Some(&64));
    }
}
