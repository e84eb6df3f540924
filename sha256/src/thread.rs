//! Hashes a stream on another thread, while the caller does its own work with the same chunks.

use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

/// A thread that passes chunks of type `C` to a hasher of type `H`. It ends when it is dropped.
#[derive(Debug)]
pub struct HashingThread<H, C> {
    queue: SyncSender<C>,
    worker: JoinHandle<H>,
}

impl<H: Default + Send + 'static, C: AsRef<[u8]> + Send + 'static> HashingThread<H, C> {
    /// Starts a thread that calls `update` for each chunk. Up to `max_queued` chunks can wait, in
    /// addition to the one that is being hashed.
    #[must_use]
    pub fn start(update: fn(&mut H, &[u8]), max_queued: usize) -> Self {
        let (queue, chunks) = sync_channel::<C>(max_queued);
        let worker = thread::spawn(move || {
            let mut hasher = H::default();
            chunks.iter().for_each(|chunk| update(&mut hasher, chunk.as_ref()));
            hasher
        });
        Self { queue, worker }
    }

    /// Adds the next chunk. Blocks while the queue is full.
    ///
    /// # Errors
    /// Fails if the thread has panicked.
    pub fn feed(&self, chunk: C) -> io::Result<()> {
        self.queue.send(chunk).map_err(|_| stopped())
    }

    /// Waits until every chunk has been hashed, and returns the hasher.
    ///
    /// # Errors
    /// Fails if the thread has panicked.
    pub fn finish(self) -> io::Result<H> {
        drop(self.queue);
        self.worker.join().map_err(|_| stopped())
    }
}

fn stopped() -> io::Error {
    io::Error::other("the checksum thread stopped unexpectedly")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{RunningSha256, Sha256Digest};

    #[test]
    fn every_chunk_is_hashed_in_order() {
        for max_queued in [0, 2] {
            let thread = HashingThread::start(RunningSha256::update, max_queued);
            for chunk in ["a", "", "bc", "d"] {
                thread.feed(chunk).unwrap();
            }
            assert_eq!(thread.finish().unwrap().finish(), Sha256Digest::of(b"abcd"));
        }
    }

    #[test]
    fn panic_is_an_error_instead_of_a_digest() {
        let thread = HashingThread::<(), _>::start(|(), _| panic!("a planted defect"), 0);
        thread.feed("a").unwrap();
        assert!(thread.feed("b").is_err());
        assert!(thread.finish().is_err());
    }
}
