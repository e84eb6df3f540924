//! Computes the checksums of a stored object while it is written. They take a thread of their own,
//! because they cost as much as the encryption, which age does on a single thread.

use std::io::{self, Write};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use etcdr_schemas::Sha256Digest;
use etcdr_schemas::buffers::BufferPool;

use crate::error::{Error, Result};
use crate::hashing::Hasher;
use crate::image::age_file::AgeHeaderError;
use crate::image::chunks::{ChunkChecksumList, ChunkHasher};
use crate::store::upload::CommitOnCloseWriter;

/// The amount of data that is handed to the hashing thread at once.
const BATCH_BYTES: usize = 512 << 10;
const MAX_QUEUED_BATCHES: usize = 2;

/// The size and checksums of a stored object, after compression and encryption.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredObjectChecksums {
    pub(crate) stored_size: u64,
    pub(crate) stored_sha256: Sha256Digest,
    pub(crate) chunk_checksums: ChunkChecksumList,
}

/// A writer that computes the [`StoredObjectChecksums`] of the data passing through it.
pub(crate) struct HashingWriter<S> {
    inner: S,
    batch: Vec<u8>,
    buffers: BufferPool,
    queue: SyncSender<Vec<u8>>,
    worker: JoinHandle<Result<StoredObjectChecksums, AgeHeaderError>>,
}

impl<S: CommitOnCloseWriter> HashingWriter<S> {
    /// Wraps `inner`. If `encrypted` is set, the data must start with an age header.
    pub(crate) fn new(inner: S, encrypted: bool) -> Self {
        let buffers = BufferPool::new(MAX_QUEUED_BATCHES + 2);
        let (queue, batches) = sync_channel(MAX_QUEUED_BATCHES);
        let hashed = buffers.clone();
        let worker = thread::spawn(move || hash_batches(&batches, encrypted, &hashed));
        Self { inner, batch: buffers.take(BATCH_BYTES), buffers, queue, worker }
    }

    /// Closes the inner sink, unless readers would reject the age header.
    pub(crate) fn close(self) -> Result<StoredObjectChecksums> {
        self.queue.send(self.batch).map_err(|_| stopped_error())?;
        drop(self.queue);
        let checksums = self.worker.join().map_err(|_| stopped_error())?;
        let checksums = checksums.map_err(|error| Error::Encrypt { reason: error.to_string() })?;
        self.inner.close()?;
        Ok(checksums)
    }
}

impl<S: Write> Write for HashingWriter<S> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if self.batch.len() == BATCH_BYTES {
            let full = std::mem::replace(&mut self.batch, self.buffers.take(BATCH_BYTES));
            self.queue.send(full).map_err(|_| stopped_error().into_io())?;
        }

        let data = data.get(..BATCH_BYTES - self.batch.len()).unwrap_or(data);
        let written = self.inner.write(data)?;
        self.batch.extend_from_slice(data.get(..written).unwrap_or(data));
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Takes every batch even after a bad header, so that closing the writer reports the cause.
fn hash_batches(
    batches: &Receiver<Vec<u8>>,
    encrypted: bool,
    buffers: &BufferPool,
) -> Result<StoredObjectChecksums, AgeHeaderError> {
    let mut whole = Hasher::default();
    let mut chunks = ChunkHasher::new(encrypted);
    let mut stored_size = 0;
    let mut result = Ok(());
    for batch in batches {
        if result.is_ok() {
            stored_size += batch.len() as u64;
            whole.update(&batch);
            result = chunks.update(&batch);
        }
        buffers.recycle(batch);
    }

    result?;
    let chunk_checksums = chunks.finish()?;
    Ok(StoredObjectChecksums { stored_size, stored_sha256: whole.finish(), chunk_checksums })
}

fn stopped_error() -> Error {
    Error::Worker("the checksum thread stopped unexpectedly".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    impl CommitOnCloseWriter for &mut Vec<u8> {
        fn close(self) -> Result<()> {
            self.extend(b"closed");
            Ok(())
        }
    }

    #[test]
    fn checksums_do_not_depend_on_the_size_of_the_writes() {
        let bytes: Vec<_> = (0..=250).cycle().take(9 * BATCH_BYTES + 7).collect();
        let mut chunks = ChunkHasher::new(false);
        chunks.update(&bytes).unwrap();
        let expected = StoredObjectChecksums {
            stored_size: bytes.len() as u64,
            stored_sha256: Sha256Digest::of(&bytes),
            chunk_checksums: chunks.finish().unwrap(),
        };

        for step in [1000, BATCH_BYTES, 3 * BATCH_BYTES + 1] {
            let mut written = Vec::new();
            let mut writer = HashingWriter::new(&mut written, false);
            bytes.chunks(step).for_each(|bytes| writer.write_all(bytes).unwrap());
            assert_eq!(writer.close().unwrap(), expected, "{step}");
            assert!(written.strip_suffix(b"closed") == Some(&bytes), "{step}");
        }
    }

    #[test]
    fn object_without_an_age_header_is_not_completed() {
        for len in [100, 9 * BATCH_BYTES] {
            let mut written = Vec::new();
            let mut writer = HashingWriter::new(&mut written, true);
            writer.write_all(&vec![b'x'; len]).unwrap();
            assert!(matches!(writer.close(), Err(Error::Encrypt { .. })), "{len}");
            assert_eq!(written.len(), len);
        }
    }
}
