//! Random access to snapshot data, which decompresses only the frames that are needed.
//!
//! Several threads can read at the same time. They decompress different frames and share one cache.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use etcdr_schemas::ReadAt;
use etcdr_schemas::io::Chunks;

use crate::error::{Error, Result};
use crate::image::frames::{FrameDecoder, FramesInOrder, Hashes};
use crate::image::opened::OpenedSnapshotData;

/// The maximum number of decompressed frames in the cache, which is 24 MiB at the default frame
/// size.
const MAX_CACHED_FRAMES: usize = 6;

/// A random-access reader for the uncompressed bytes of snapshot data.
///
/// Reads block while they fetch data, so do not use this type in async code. Its I/O errors wrap a
/// [`crate::Error`].
pub struct RandomImage {
    opened_data: Arc<OpenedSnapshotData>,
    cache: Mutex<FrameCache>,
    /// Signaled when a thread has finished decompressing a frame, successfully or not.
    decompression_finished: Condvar,
}

#[derive(Default)]
struct FrameCache {
    /// The decoders that are not in use, at most one per concurrent thread.
    idle_decoders: Vec<FrameDecoder>,
    /// The cached frames with their indexes, ordered from least to most recently used.
    frames: VecDeque<(usize, Bytes)>,
    /// The indexes of the frames that are being decompressed.
    decompressing_frames: Vec<usize>,
    /// The total number of frames that have been decompressed.
    decompressed_count: usize,
}

impl FrameCache {
    /// Returns the frame at `index` if it is cached, and marks it as most recently used.
    fn get(&mut self, index: usize) -> Option<Bytes> {
        let position = self.frames.iter().position(|(cached_index, _)| *cached_index == index)?;
        let entry = self.frames.remove(position)?;
        let frame = entry.1.clone();
        self.frames.push_back(entry);
        Some(frame)
    }
}

/// A guard that marks a frame as being decompressed, and wakes waiting threads when dropped.
struct FrameDecompressionGuard<'a> {
    image: &'a RandomImage,
    index: usize,
}

impl Drop for FrameDecompressionGuard<'_> {
    fn drop(&mut self) {
        self.image.lock_cache().decompressing_frames.retain(|index| *index != self.index);
        self.image.decompression_finished.notify_all();
    }
}

impl RandomImage {
    pub(crate) fn new(opened_data: Arc<OpenedSnapshotData>) -> Self {
        Self { opened_data, cache: Mutex::default(), decompression_finished: Condvar::new() }
    }

    /// Frees the cached frames and chunks. Call this when other work follows a pass.
    pub(crate) fn free_caches(&self) {
        let mut cache = self.lock_cache();
        cache.frames.clear();
        cache.idle_decoders.clear();
        self.opened_data.stored_object.clear_cache();
    }

    fn lock_cache(&self) -> MutexGuard<'_, FrameCache> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the decompressed frame at `index`, from the cache if possible.
    fn decompressed_frame(&self, index: usize) -> Result<Bytes> {
        let mut cache = self.lock_cache();
        loop {
            if let Some(frame) = cache.get(index) {
                return Ok(frame);
            }
            if !cache.decompressing_frames.contains(&index) {
                break;
            }
            // Another thread is decompressing this frame. If it fails, this thread takes over.
            cache = self.decompression_finished.wait(cache).unwrap_or_else(PoisonError::into_inner);
        }
        cache.decompressing_frames.push(index);
        let idle_decoder = cache.idle_decoders.pop();
        drop(cache);

        let _in_progress = FrameDecompressionGuard { image: self, index };
        let mut decoder = idle_decoder.map_or_else(FrameDecoder::new, Ok)?;
        let OpenedSnapshotData { stored_object, runtime, .. } = &*self.opened_data;
        // The decoder fetches the first chunk. A frame that spans several takes one round trip.
        stored_object.prefetch_range(self.opened_data.stored_range(index)?, 1, runtime);
        let frame = decoder.decode(&self.opened_data, index, Vec::new())?;

        let mut cache = self.lock_cache();
        cache.idle_decoders.push(decoder);
        cache.decompressed_count += 1;
        if cache.frames.len() >= MAX_CACHED_FRAMES {
            cache.frames.pop_front();
        }
        cache.frames.push_back((index, frame.clone()));
        Ok(frame)
    }

    fn read_into(&self, mut buf: &mut [u8], mut offset: u64) -> Result<()> {
        let frame_size = u64::from(self.opened_data.frame_size);
        while !buf.is_empty() {
            let index = usize::try_from(offset / frame_size).unwrap_or(usize::MAX);
            let frame = self.decompressed_frame(index)?;
            let offset_in_frame = usize::try_from(offset % frame_size).unwrap_or(usize::MAX);
            let available = frame.get(offset_in_frame..).unwrap_or_default();
            let count = available.len().min(buf.len());
            if count == 0 {
                return Err(Error::damaged(
                    &self.opened_data.manifest_image.key,
                    "a frame is shorter than its declared size",
                ));
            }

            let (destination, rest) = buf.split_at_mut(count);
            destination.copy_from_slice(available.get(..count).unwrap_or_default());
            buf = rest;
            offset = offset.saturating_add(count as u64);
        }
        Ok(())
    }
}

impl Drop for RandomImage {
    fn drop(&mut self) {
        // Chunks cached by a few reads are useful for the full pass that follows. After a full
        // pass, no other pass follows, so free them.
        let frame_count = self.opened_data.seek_table.frames().len();
        let mut cache = self.lock_cache();
        cache.frames.clear();
        if cache.decompressed_count >= frame_count.max(MAX_CACHED_FRAMES) {
            self.opened_data.stored_object.clear_cache();
        }
        self.opened_data.stored_object.buffers().clear();
    }
}

impl ReadAt for RandomImage {
    fn size(&self) -> u64 {
        self.opened_data.manifest_image.plain_size
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let end = offset.checked_add(buf.len() as u64);
        if end.is_none_or(|end| end > self.size()) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.read_into(buf, offset).map_err(Error::into_io)
    }

    fn read_in_order(&self) -> Chunks<'_> {
        let frames = FramesInOrder::start(&self.opened_data, Hashes::None);
        Box::new(frames.map(|frame| Ok(frame.map_err(Error::into_io)?.bytes)))
    }

    fn end_pass(&self) {
        self.free_caches();
    }
}
