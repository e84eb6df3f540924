//! Moves writes to a second thread, because the kernel takes as long to write pages as a database
//! writer takes to build them.

use std::io::{self, Seek, SeekFrom, Write};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

const WRITE_BUFFER_BYTES: usize = 1 << 20;

/// A buffered writer that sends its buffers to another thread.
pub(crate) struct BackgroundWriter {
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
    pub(crate) fn new<W: Write + Seek>(mut file: W) -> (Self, impl FnOnce() -> io::Result<W>) {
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
