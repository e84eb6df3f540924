//! The SHA-256 of stored bytes: a whole object, a chunk or a segment.
//!
//! Such a digest needs no intermediate states, so it can use the assembly code of AWS-LC. On a CPU
//! without SHA instructions, that is faster than [`etcdr_schemas::RunningSha256`].

use std::sync::mpsc::{SyncSender, sync_channel};

use aws_lc_rs::digest::{Context, SHA256};
use etcdr_schemas::Sha256Digest;
use tokio::runtime::Handle;

use crate::bridge::{self, BlockingTask};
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

/// A [`Hasher`] on its own thread, for use on the runtime's blocking threads.
pub(crate) struct BackgroundHasher {
    batch: Vec<u8>,
    buffers: BufferPool,
    queue: SyncSender<Vec<u8>>,
    task: BlockingTask<Hasher>,
}

impl BackgroundHasher {
    pub(crate) fn start() -> Self {
        let (queue, batches) = sync_channel::<Vec<u8>>(MAX_QUEUED_BATCHES);
        let buffers = BufferPool::new(MAX_QUEUED_BATCHES + 2);
        let used_buffers = buffers.clone();
        let task = bridge::spawn_blocking(&Handle::current(), move || {
            let mut hasher = Hasher::default();
            for batch in batches {
                hasher.update(&batch);
                used_buffers.recycle(batch);
            }
            Ok(hasher)
        });
        Self { batch: buffers.take(BATCH_BYTES), buffers, queue, task }
    }

    /// Adds `bytes` to the hash. Blocks while the queue is full.
    pub(crate) fn update(&mut self, bytes: &[u8]) -> Result<()> {
        for part in bytes.chunks(BATCH_BYTES) {
            if self.batch.len() + part.len() > BATCH_BYTES {
                self.queue.send(std::mem::take(&mut self.batch)).map_err(|_| Error::Stopped)?;
                self.batch = self.buffers.take(BATCH_BYTES);
            }
            self.batch.extend_from_slice(part);
        }
        Ok(())
    }

    pub(crate) fn finish(self) -> Result<Sha256Digest> {
        drop(self.queue);
        let mut hasher = bridge::block_on(&Handle::current(), self.task.join())?;
        hasher.update(&self.batch);
        Ok(hasher.finish())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn background_digest_does_not_depend_on_the_size_of_the_writes() {
        for step in [1000, BATCH_BYTES, 3 * BATCH_BYTES + 1] {
            let bytes: Vec<_> = (0..=250).cycle().take(5 * BATCH_BYTES + 7).collect();
            let expected = Sha256Digest::of(&bytes);
            let task = bridge::spawn_blocking(&Handle::current(), move || {
                let mut hasher = BackgroundHasher::start();
                bytes.chunks(step).try_for_each(|bytes| hasher.update(bytes))?;
                hasher.finish()
            });
            assert_eq!(task.join().await.unwrap(), expected, "{step}");
        }
    }
}
