//! A pool of large, reusable buffers.
//!
//! Frames and upload parts are several megabytes each and move between threads. If they were
//! freed, they would linger in the allocator arena of the thread that created them, and memory use
//! would depend on scheduling. With a pool, memory use is limited to the buffers in flight.

use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;

/// A pool of reusable buffers that have the same purpose and a similar size.
#[derive(Clone)]
pub(crate) struct BufferPool {
    idle_buffers: Arc<Mutex<Vec<Vec<u8>>>>,
    max_idle_buffers: usize,
}

impl BufferPool {
    /// Creates a pool that keeps at most `max_idle_buffers` unused buffers.
    pub(crate) fn new(max_idle_buffers: usize) -> Self {
        Self { idle_buffers: Arc::default(), max_idle_buffers }
    }

    /// Returns an empty buffer with at least `capacity` bytes of capacity, reusing one if possible.
    pub(crate) fn take(&self, capacity: usize) -> Vec<u8> {
        let idle = self.idle_buffers.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let mut buffer = idle.unwrap_or_default();
        buffer.clear();
        buffer.reserve(capacity);
        buffer
    }

    /// Returns `buffer` to the pool, or frees it if the pool is full.
    pub(crate) fn recycle(&self, buffer: Vec<u8>) {
        let mut idle = self.idle_buffers.lock().unwrap_or_else(PoisonError::into_inner);
        if idle.len() < self.max_idle_buffers {
            idle.push(buffer);
        }
    }

    /// Wraps a filled buffer in `Bytes`. The buffer returns to the pool when its last reference is
    /// dropped.
    pub(crate) fn to_pooled_bytes(&self, buffer: Vec<u8>) -> Bytes {
        Bytes::from_owner(PooledBuffer { buffer, pool: self.clone() })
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
