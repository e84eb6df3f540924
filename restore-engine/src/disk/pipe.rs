//! Moves reads or writes to a second thread, because they take about as long as it takes to check
//! or build the pages.

use std::io::{self, Seek, SeekFrom, Write};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use crate::{Error, Result};

const WRITE_BUFFER_BYTES: usize = 1 << 20;

/// Calls `consume` with `items`, of which a second thread produces up to `max_queued` and one more
/// in advance. Nothing is produced after an error.
pub(crate) fn read_ahead<T: Send, E: Send, O>(
    items: impl Iterator<Item = Result<T, E>> + Send,
    max_queued: usize,
    consume: impl FnOnce(&mut dyn Iterator<Item = Result<T, E>>) -> O,
) -> O {
    let (sender, receiver) = sync_channel(max_queued);
    std::thread::scope(|scope| {
        scope.spawn(move || {
            for item in items {
                let has_failed = item.is_err();
                if sender.send(item).is_err() || has_failed {
                    return;
                }
            }
        });
        consume(&mut receiver.into_iter())
    })
}

/// Calls `produce` with a writer whose bytes a second thread writes to `file`.
///
/// # Errors
/// Returns [`Error::Write`] if `file` cannot be written, or else the error of `produce`.
pub fn write_in_background<W: Write + Seek + Send, T>(
    file: W,
    produce: impl FnOnce(&mut BackgroundWriter) -> Result<T>,
) -> Result<(W, T)> {
    let write_error = |source| Error::Write { page: 0, source };
    std::thread::scope(|scope| {
        let (mut pipe, write) = BackgroundWriter::new(file);
        let writer = scope.spawn(write);
        let produced = produce(&mut pipe)
            .and_then(|output| pipe.flush().map(|()| output).map_err(write_error));
        drop(pipe);

        // Report a write error first, because it also breaks the pipe.
        let file = writer.join().map_err(|_| Error::Stopped)?.map_err(write_error)?;
        Ok((file, produced?))
    })
}

/// A buffered writer that sends its buffers to another thread.
#[derive(Debug)]
pub struct BackgroundWriter {
    buffer: Vec<u8>,
    /// The file offset at which `buffer` will be written.
    offset: u64,
    /// Sends each filled buffer and its file offset to the writing thread.
    full_buffers: SyncSender<(u64, Vec<u8>)>,
    /// Receives the buffers that the writing thread has finished with, for reuse.
    empty_buffers: Receiver<Vec<u8>>,
}

impl BackgroundWriter {
    /// Creates a pipe to `file`, and a closure to run on the writing thread.
    ///
    /// The closure returns when the pipe is dropped. Flush the pipe before dropping it.
    fn new<W: Write + Seek>(mut file: W) -> (Self, impl FnOnce() -> io::Result<W>) {
        let (full_buffers, write_queue) = sync_channel::<(u64, Vec<u8>)>(2);
        let (recycle_queue, empty_buffers) = sync_channel(4);

        let write_buffers = move || {
            for (offset, mut buffer) in write_queue {
                file.seek(SeekFrom::Start(offset))?;
                file.write_all(&buffer)?;
                buffer.clear();
                let _ = recycle_queue.try_send(buffer);
            }
            Ok(file)
        };

        (Self { buffer: Vec::new(), offset: 0, full_buffers, empty_buffers }, write_buffers)
    }
}

impl Write for BackgroundWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = bytes.get(..WRITE_BUFFER_BYTES - self.buffer.len()).unwrap_or(bytes);
        self.buffer.extend_from_slice(bytes);

        if self.buffer.len() == WRITE_BUFFER_BYTES {
            self.flush()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let offset = self.offset;
        self.offset += self.buffer.len() as u64;

        let next_buffer = self.empty_buffers.try_recv().unwrap_or_default();
        let buffer = std::mem::replace(&mut self.buffer, next_buffer);
        self.full_buffers.send((offset, buffer)).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Seek for BackgroundWriter {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        let SeekFrom::Start(offset) = position else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        self.flush()?;
        self.offset = offset;
        Ok(offset)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    #[test]
    fn reading_ahead_ends_at_an_error_or_with_the_consumer() {
        let items = [Ok(1), Err("failed"), Ok(3)];
        let read: Vec<_> = read_ahead(items.into_iter(), 4, |items| items.collect());
        assert_eq!(read, items[..2]);

        let mut produced = 0;
        let many = (0..1000).inspect(|_| produced += 1).map(Ok::<_, ()>);
        assert_eq!(read_ahead(many, 2, |items| items.nth(1)), Some(Ok(1)));
        assert!(produced <= 5, "{produced}");
    }

    #[test]
    fn full_disk_is_reported_wherever_it_occurs() {
        let bytes = vec![7; 6 * WRITE_BUFFER_BYTES + 5];
        for room in [0, WRITE_BUFFER_BYTES, bytes.len() - 1, bytes.len()] {
            let mut disk = vec![0; room];
            let produce =
                |out: &mut BackgroundWriter| out.write_all(&bytes).or(Err(Error::Stopped));
            match write_in_background(Cursor::new(&mut disk[..]), produce).map(drop) {
                Ok(()) => assert!(disk == bytes, "{room}"),
                Err(Error::Write { source, .. }) if room < bytes.len() => {
                    assert_eq!(source.kind(), io::ErrorKind::WriteZero);
                }
                Err(error) => panic!("{room}: {error}"),
            }
        }
    }
}
