//! The SHA-256 of stored bytes: a whole object, a chunk or a segment.
//!
//! Such a digest needs no intermediate states, so it can use the assembly code of AWS-LC. On a CPU
//! without SHA instructions, that is faster than [`etcdr_schemas::RunningSha256`].

use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use etcdr_schemas::Sha256Digest;

use crate::buffers::BufferPool;
use crate::error::{Error, Result};

/// The amount of data that is handed to the hashing thread at once.
const BATCH_BYTES: usize = 512 << 10;
const MAX_QUEUED_BATCHES: usize = 2;

/// An incremental SHA-256 hasher.
pub(crate) struct Hasher(Context);

impl Default for Hasher {
    fn default() -> Self {
        Self(Context::new(&SHA256))
    }
}

impl Hasher {
    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    pub(crate) fn finish(self) -> Sha256Digest {
        let mut bytes = [0; Sha256Digest::LEN];
        bytes.iter_mut().zip(self.0.finish().as_ref()).for_each(|(to, from)| *to = *from);
        Sha256Digest::from_bytes(bytes)
    }
}

/// A [`Hasher`] on its own thread, which ends when this is dropped.
pub(crate) struct HashingThread {
    queue: SyncSender<Bytes>,
    worker: JoinHandle<Hasher>,
}

impl HashingThread {
    /// Starts the thread. Up to `max_queued` chunks can wait while another one is hashed.
    pub(crate) fn start(max_queued: usize) -> Self {
        let (queue, chunks) = sync_channel::<Bytes>(max_queued);
        let worker = thread::spawn(move || {
            let mut hasher = Hasher::default();
            chunks.iter().for_each(|chunk| hasher.update(&chunk));
            hasher
        });
        Self { queue, worker }
    }

    /// Adds the next chunk. Blocks while the queue is full.
    pub(crate) fn feed(&self, chunk: Bytes) -> Result<()> {
        self.queue.send(chunk).map_err(|_| stopped_error())
    }

    /// Waits until every chunk has been hashed.
    pub(crate) fn finish(self) -> Result<Hasher> {
        drop(self.queue);
        self.worker.join().map_err(|_| stopped_error())
    }
}

fn stopped_error() -> Error {
    Error::Worker("the checksum thread stopped unexpectedly".to_owned())
}

/// Collects small writes into batches for a [`HashingThread`].
pub(crate) struct BackgroundHasher {
    batch: Vec<u8>,
    buffers: BufferPool,
    thread: HashingThread,
}

impl BackgroundHasher {
    pub(crate) fn start() -> Self {
        let buffers = BufferPool::new(MAX_QUEUED_BATCHES + 2);
        let thread = HashingThread::start(MAX_QUEUED_BATCHES);
        Self { batch: buffers.take(BATCH_BYTES), buffers, thread }
    }

    /// Adds `bytes` to the hash. Blocks while the queue is full.
    pub(crate) fn update(&mut self, bytes: &[u8]) -> Result<()> {
        for part in bytes.chunks(BATCH_BYTES) {
            if self.batch.len() + part.len() > BATCH_BYTES {
                self.thread.feed(self.buffers.to_pooled_bytes(std::mem::take(&mut self.batch)))?;
                self.batch = self.buffers.take(BATCH_BYTES);
            }
            self.batch.extend_from_slice(part);
        }
        Ok(())
    }

    pub(crate) fn finish(self) -> Result<Sha256Digest> {
        let mut hasher = self.thread.finish()?;
        hasher.update(&self.batch);
        Ok(hasher.finish())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn background_digest_does_not_depend_on_the_size_of_the_writes() {
        for step in [1000, BATCH_BYTES, 3 * BATCH_BYTES + 1] {
            let bytes: Vec<_> = (0..=250).cycle().take(5 * BATCH_BYTES + 7).collect();
            let mut hasher = BackgroundHasher::start();
            bytes.chunks(step).for_each(|bytes| hasher.update(bytes).unwrap());
            assert_eq!(hasher.finish().unwrap(), Sha256Digest::of(&bytes), "{step}");
        }
    }
}
