//! Runs one job for each of many clusters, as many at a time as the storage backend accepts.

use etcdr_repository::Overlap;
use futures_util::Stream;

/// Runs `job` on up to `max_jobs` of `items` at a time, and yields the results in order.
///
/// These jobs do not count against the repository's budget, which their own requests use.
pub fn fan_out<'a, I, F: Future>(
    items: Vec<I>,
    max_jobs: usize,
    throttled_requests: impl Fn() -> u64 + Send + Sync + 'a,
    job: impl Fn(I) -> F,
) -> impl Stream<Item = F::Output> {
    let jobs = items.into_iter().map(move |item| (0, job(item)));
    Overlap::<'a>::new(max_jobs, throttled_requests).run_local(jobs)
}
