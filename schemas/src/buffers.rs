//! A pool of large, reusable buffers.
//!
//! Frames, chunks and upload parts are several megabytes each and move between threads. Mapping
//! fresh memory for each would take a fifth of a restore's CPU time, and freed ones would linger in
//! the allocator arena of the thread that created them.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

/// A pool of reusable buffers that have the same purpose and a similar size.
#[derive(Clone)]
pub struct BufferPool {
    idle_buffers: Arc<Mutex<Vec<Vec<u8>>>>,
    max_idle_buffers: usize,
}

impl BufferPool {
    /// Creates a pool that keeps at most `max_idle_buffers` unused buffers.
    #[must_use]
    pub fn new(max_idle_buffers: usize) -> Self {
        Self { idle_buffers: Arc::default(), max_idle_buffers }
    }

    /// Returns an empty buffer with at least `capacity` bytes of capacity, reusing one if possible.
    #[must_use]
    pub fn take(&self, capacity: usize) -> Vec<u8> {
        let mut buffer = self.idle().pop().unwrap_or_default();
        buffer.clear();
        buffer.reserve_exact(capacity);
        buffer
    }

    /// Returns a buffer of `len` bytes for a read to overwrite. They may be left from earlier.
    #[must_use]
    pub fn take_filled(&self, len: usize) -> Vec<u8> {
        let Some(mut buffer) = self.idle().pop() else { return vec![0; len] };
        buffer.reserve_exact(len.saturating_sub(buffer.len()));
        buffer.resize(len, 0);
        buffer
    }

    /// Frees the buffers that are not in use.
    pub fn clear(&self) {
        self.idle().clear();
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Vec<u8>>> {
        self.idle_buffers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns `buffer` to the pool, or frees it if the pool is full.
    pub fn recycle(&self, buffer: Vec<u8>) {
        let mut idle = self.idle();
        if idle.len() < self.max_idle_buffers {
            idle.push(buffer);
        }
    }

    /// Wraps a filled buffer in `Bytes`. The buffer returns to the pool when its last reference is
    /// dropped.
    #[must_use]
    pub fn to_pooled_bytes(&self, buffer: Vec<u8>) -> Bytes {
        Bytes::from_owner(PooledBuffer { buffer, pool: self.clone() })
    }
}

/// Omits the contents, which may be secrets.
impl std::fmt::Debug for BufferPool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("BufferPool")
    }
}

/// A buffer that returns itself to its pool when dropped.
struct PooledBuffer {
    buffer: Vec<u8>,
    pool: BufferPool,
}

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        self.pool.recycle(std::mem::take(&mut self.buffer));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_buffer_is_cleared_and_reused_after_last_drop() {
        let pool = BufferPool::new(1);
        let mut buffer = pool.take(100);
        buffer.extend_from_slice(b"hello");
        let address = buffer.as_ptr();

        let shared = pool.to_pooled_bytes(buffer);
        let other = pool.take(100);
        let slice = shared.slice(1..3);
        drop(shared);
        assert_eq!(slice.as_ref(), b"el");
        drop(slice);

        let reused = pool.take(50);
        assert!(reused.is_empty() && reused.as_ptr() == address);

        pool.recycle(reused);
        pool.recycle(other);
        assert_eq!(pool.idle_buffers.lock().unwrap().len(), 1);
    }
}
