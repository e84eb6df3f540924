//! Traits for long-running reads: random access to bytes, and progress reporting.

use std::io;

use bytes::Bytes;

use crate::buffers::BufferPool;

/// The size of each read of a source that is read in order.
const CHUNK_BYTES: usize = 1 << 20;

/// The bytes of a source, from its start to its end. An error ends them.
pub type Chunks<'a> = Box<dyn Iterator<Item = io::Result<Bytes>> + Send + 'a>;

// Random access, which separates the code that stores bytes from the code that interprets them.

/// A source of bytes that can be read at any offset, such as a local file, encrypted snapshot data
/// or a slice.
///
/// The `repository` crate implements this trait for encrypted snapshot data, and the restore engine
/// implements it for local files, so neither crate depends on the other.
pub trait ReadAt: Send + Sync {
    /// Returns the total size, in bytes.
    fn size(&self) -> u64;

    /// Fills `buf` with the bytes that start at `offset`.
    ///
    /// # Errors
    /// Returns `UnexpectedEof` if the range extends past the end, or any error from the underlying
    /// storage.
    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()>;

    /// Reads the whole source. This is faster than single reads, because it can work ahead.
    fn read_in_order(&self) -> Chunks<'_> {
        let buffers = BufferPool::new(2);
        let mut offset = 0;
        Box::new(std::iter::from_fn(move || {
            let remaining = usize::try_from(self.size() - offset).unwrap_or(usize::MAX);
            if remaining == 0 {
                return None;
            }

            let mut chunk = buffers.take_filled(remaining.min(CHUNK_BYTES));
            if let Err(error) = self.read_exact_at(&mut chunk, offset) {
                offset = self.size();
                return Some(Err(error));
            }
            offset += chunk.len() as u64;
            Some(Ok(buffers.to_pooled_bytes(chunk)))
        }))
    }

    /// Returns `true` if scattered reads cost no more than reads in order.
    fn has_cheap_seeks(&self) -> bool {
        false
    }

    /// Announces that a pass has ended, so that the source can free its caches.
    fn end_pass(&self) {}
}

impl ReadAt for [u8] {
    fn size(&self) -> u64 {
        self.len() as u64
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let start = usize::try_from(offset).map_err(|_| io::ErrorKind::UnexpectedEof)?;
        let end = start.checked_add(buf.len()).ok_or(io::ErrorKind::UnexpectedEof)?;

        buf.copy_from_slice(self.get(start..end).ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

impl ReadAt for Vec<u8> {
    fn size(&self) -> u64 {
        self.as_slice().size()
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.as_slice().read_exact_at(buf, offset)
    }
}

impl<T: ReadAt + ?Sized> ReadAt for &T {
    fn size(&self) -> u64 {
        (**self).size()
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        (**self).read_exact_at(buf, offset)
    }

    fn read_in_order(&self) -> Chunks<'_> {
        (**self).read_in_order()
    }

    fn has_cheap_seeks(&self) -> bool {
        (**self).has_cheap_seeks()
    }

    fn end_pass(&self) {
        (**self).end_pass();
    }
}

impl<T: ReadAt + ?Sized> ReadAt for Box<T> {
    fn size(&self) -> u64 {
        (**self).size()
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        (**self).read_exact_at(buf, offset)
    }

    fn read_in_order(&self) -> Chunks<'_> {
        (**self).read_in_order()
    }

    fn has_cheap_seeks(&self) -> bool {
        (**self).has_cheap_seeks()
    }

    fn end_pass(&self) {
        (**self).end_pass();
    }
}

// Progress reporting. The libraries report progress, and only the command line displays it.

/// A receiver of progress updates from a long-running operation. Implementations must be cheap,
/// because `advance` is called for every chunk.
pub trait Progress: Send + Sync {
    /// Starts a stage. `total` is the size of the stage in bytes, if known.
    fn begin(&self, stage: &'static str, total: Option<u64>);

    /// Records that the current stage has processed `bytes` more bytes.
    fn advance(&self, bytes: u64);

    /// Ends the current stage.
    fn end(&self);

    /// Checks whether the operation may continue. An operation calls this as often as `advance`.
    ///
    /// # Errors
    /// Returns an error if the operation must stop. The operation then fails with that error.
    fn go_on(&self) -> io::Result<()> {
        Ok(())
    }
}

/// A [`Progress`] implementation that ignores all updates.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoProgress;

impl Progress for NoProgress {
    fn begin(&self, _: &'static str, _: Option<u64>) {}
    fn advance(&self, _: u64) {}
    fn end(&self) {}
}
