//! A small thread pool that returns results in the order in which the items were submitted.
//!
//! The pool compresses and decompresses frames. Submitting blocks until a worker is free, and the
//! number of pending results is limited, so memory use does not depend on the length of the stream.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};

use tokio::runtime::Handle;

use crate::bridge;
use crate::error::{Error, Result};

/// A function that processes one item on a worker thread.
pub(crate) type WorkerFn<I, O> = Box<dyn FnMut(I) -> Result<O> + Send>;

/// A function that creates a [`WorkerFn`]. It is called once on each thread.
pub(crate) type WorkerFactory<I, O> = Arc<dyn Fn() -> Result<WorkerFn<I, O>> + Send + Sync>;

/// An item, and the channel for its result.
type WorkerJob<I, O> = (I, SyncSender<Result<O>>);

/// An entry in the ordered queue of results.
enum ResultQueueEntry<O> {
    /// The channel on which a submitted item's result will arrive.
    Pending(Receiver<Result<O>>),
    /// The marker that follows the last item.
    EndOfJobs,
}

/// The sending half of a pool, which submits items to the workers.
pub(crate) struct JobSubmitter<I, O> {
    jobs: SyncSender<WorkerJob<I, O>>,
    result_queue: SyncSender<ResultQueueEntry<O>>,
}

/// The receiving half of a pool, which returns results in submission order.
pub(crate) struct ResultCollector<O>(Receiver<ResultQueueEntry<O>>);

/// Starts a pool of `workers` threads, which exit when the [`JobSubmitter`] is dropped.
///
/// Up to `max_ahead` items can be submitted beyond the one that the collector is waiting for. If
/// `max_ahead` is less than `workers - 1`, some threads stay idle.
pub(crate) fn start_workers<I: Send + 'static, O: Send + 'static>(
    handle: &Handle,
    workers: usize,
    max_ahead: usize,
    factory: &WorkerFactory<I, O>,
) -> (JobSubmitter<I, O>, ResultCollector<O>) {
    // The channel is unbuffered: a queued frame costs 4 MiB, and a queue did not speed up saves.
    let (jobs, queue) = sync_channel::<WorkerJob<I, O>>(0);
    let (result_queue, results) = sync_channel(max_ahead);
    let queue = Arc::new(Mutex::new(queue));

    for _ in 0..workers {
        let queue = Arc::clone(&queue);
        let factory = Arc::clone(factory);
        // The task is not joined. The collector detects a dead worker by its missing result.
        let _detached = bridge::spawn_blocking(handle, move || {
            run_worker(&queue, &factory);
            Ok(())
        });
    }

    (JobSubmitter { jobs, result_queue }, ResultCollector(results))
}

fn run_worker<I, O>(queue: &Mutex<Receiver<WorkerJob<I, O>>>, factory: &WorkerFactory<I, O>) {
    let mut worker = factory();
    loop {
        let next = queue.lock().unwrap_or_else(PoisonError::into_inner).recv();
        let Ok((item, reply)) = next else { return };
        let output = match &mut worker {
            Ok(worker) => worker(item),
            Err(error) => Err(Error::Worker(error.to_string())),
        };
        // If the collector has been dropped, the submitter detects that on its next call.
        let _ = reply.send(output);
    }
}

impl<I, O> JobSubmitter<I, O> {
    /// Submits one item. Blocks while too many items are in flight.
    pub(crate) fn submit(&self, item: I) -> Result<()> {
        let (reply, result) = sync_channel(1);
        self.result_queue.send(ResultQueueEntry::Pending(result)).map_err(|_| Error::Stopped)?;
        self.jobs.send((item, reply)).map_err(|_| Error::Stopped)
    }

    /// Signals that all items have been submitted.
    pub(crate) fn finish(self) -> Result<()> {
        self.result_queue.send(ResultQueueEntry::EndOfJobs).map_err(|_| Error::Stopped)
    }

    /// Ends the input with `error`, which the collector receives after all earlier results.
    pub(crate) fn fail(self, error: Error) {
        let (reply, result) = sync_channel(1);
        if reply.send(Err(error)).is_ok() {
            // If the collector has been dropped, the error is no longer needed.
            let _ = self.result_queue.send(ResultQueueEntry::Pending(result));
        }
    }
}

impl<O> ResultCollector<O> {
    /// Returns the next result, or `None` after the last one. Fails with [`Error::Stopped`] if the
    /// submitter was dropped without finishing.
    pub(crate) fn next(&self) -> Result<Option<O>> {
        match self.0.recv() {
            Ok(ResultQueueEntry::Pending(result)) => match result.recv() {
                Ok(output) => output.map(Some),
                Err(_) => Err(Error::Worker("the thread exited without a result".to_owned())),
            },
            Ok(ResultQueueEntry::EndOfJobs) => Ok(None),
            Err(_) => Err(Error::Stopped),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn doubling_worker() -> WorkerFactory<u64, u64> {
        Arc::new(|| {
            Ok(Box::new(|item| {
                // Later items finish sooner, so the results are not in order by accident.
                std::thread::sleep(std::time::Duration::from_micros(200u64.saturating_sub(item)));
                if item == 77 { Err(Error::Stopped) } else { Ok(item * 2) }
            }))
        })
    }

    #[tokio::test]
    async fn results_keep_their_order() {
        let handle = Handle::current();
        let (submitter, collector) = start_workers(&handle, 3, 3, &doubling_worker());
        let producer = bridge::spawn_blocking(&handle, move || {
            (100..300).try_for_each(|item| submitter.submit(item))?;
            submitter.finish()
        });
        let consumer = bridge::spawn_blocking(&handle, move || {
            let mut results = Vec::new();
            while let Some(item) = collector.next()? {
                results.push(item);
            }
            Ok(results)
        });

        producer.join().await.unwrap();
        let expected: Vec<u64> = (100..300).map(|item| item * 2).collect();
        assert_eq!(consumer.join().await.unwrap(), expected);
    }

    #[tokio::test]
    async fn errors_arrive_in_order_and_dropped_submitter_is_an_error() {
        let handle = Handle::current();
        let (submitter, collector) = start_workers(&handle, 2, 2, &doubling_worker());
        let producer = bridge::spawn_blocking(&handle, move || {
            submitter.submit(1)?;
            submitter.submit(77)?;
            drop(submitter);
            Ok(())
        });
        let consumer = bridge::spawn_blocking(&handle, move || {
            assert_eq!(collector.next().unwrap(), Some(2));
            assert!(collector.next().is_err());
            assert!(matches!(collector.next(), Err(Error::Stopped)));
            Ok(())
        });

        producer.join().await.unwrap();
        consumer.join().await.unwrap();
    }
}
