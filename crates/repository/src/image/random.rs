//! Random access to snapshot data, which decompresses only the frames that are needed.
//!
//! Several threads can read at the same time. They decompress different frames and share one cache.

use std::collections::VecDeque;
use std::io::{self, Read, Seek, SeekFrom};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use etcdr_schemas::ReadAt;

use crate::buffers::BufferPool;
use crate::error::{Error, Result};
use crate::image::opened::{
    CompressedDataReader, FrameDecompressor, OpenedSnapshotData, SeekableObjectReader,
};
use crate::image::seek_table::SeekTableEntry;

/// The maximum number of decompressed frames in the cache, which is 24 MiB at the default frame
/// size.
const MAX_CACHED_FRAMES: usize = 6;

/// The number of evicted frames whose buffers are kept for reuse.
const MAX_SPARE_BUFFERS: usize = 1;

/// A random-access reader for the uncompressed bytes of snapshot data.
///
/// Reads block while they fetch data, so do not use this type in async code. Its I/O errors wrap a
/// [`crate::Error`].
pub struct RandomImage {
    opened_data: Arc<OpenedSnapshotData>,
    /// The offset of each frame in the compressed data.
    frame_offsets: Vec<u64>,
    cache: Mutex<FrameCache>,
    /// Signaled when a thread has finished decompressing a frame, successfully or not.
    decompression_finished: Condvar,
    /// The buffers of evicted frames. Allocating a new buffer costs half as much as decompressing a
    /// frame.
    buffer_pool: BufferPool,
}

#[derive(Default)]
struct FrameCache {
    /// The readers that are not in use, at most one per concurrent thread. A reader that has failed
    /// is discarded, because age's reader retains partially read data.
    idle_readers: Vec<FrameReader>,
    /// The cached frames with their indexes, ordered from least to most recently used.
    frames: VecDeque<(usize, Bytes)>,
    /// The indexes of the frames that are being decompressed.
    decompressing_frames: Vec<usize>,
    /// The total number of frames that have been decompressed.
    decompressed_count: usize,
}

/// The reader, decompressor and buffer that one thread needs to load frames.
struct FrameReader {
    compressed_reader: CompressedDataReader<SeekableObjectReader>,
    read_ahead_bytes: Arc<AtomicU64>,
    decompressor: FrameDecompressor,
    /// The compressed bytes of the most recently read frame.
    compressed_bytes: Vec<u8>,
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
        let mut frame_offsets = Vec::with_capacity(opened_data.seek_table.frames().len());
        let mut offset = 0u64;
        for frame in opened_data.seek_table.frames() {
            frame_offsets.push(offset);
            offset = offset.saturating_add(u64::from(frame.compressed_size));
        }

        Self {
            opened_data,
            frame_offsets,
            cache: Mutex::default(),
            decompression_finished: Condvar::new(),
            buffer_pool: BufferPool::new(MAX_SPARE_BUFFERS),
        }
    }

    /// Frees the cached frames and chunks. Call this when other work follows a pass.
    pub(crate) fn free_caches(&self) {
        let mut cache = self.lock_cache();
        cache.frames.clear();
        cache.idle_readers.clear();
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
        let idle_reader = cache.idle_readers.pop();
        drop(cache);

        let _in_progress = FrameDecompressionGuard { image: self, index };
        let (reader, frame) = self.decompress_frame(idle_reader, index)?;

        let mut cache = self.lock_cache();
        cache.idle_readers.push(reader);
        cache.decompressed_count += 1;
        if cache.frames.len() >= MAX_CACHED_FRAMES {
            cache.frames.pop_front();
        }
        cache.frames.push_back((index, frame.clone()));
        Ok(frame)
    }

    fn decompress_frame(
        &self,
        idle_reader: Option<FrameReader>,
        index: usize,
    ) -> Result<(FrameReader, Bytes)> {
        let mut reader = match idle_reader {
            Some(reader) => reader,
            None => self.open_reader()?,
        };
        let frame = self.load_frame(&mut reader, index)?;
        Ok((reader, frame))
    }

    fn open_reader(&self) -> Result<FrameReader> {
        let read_ahead_bytes = Arc::new(AtomicU64::new(64 << 10));
        let compressed_reader =
            self.opened_data.open_compressed_reader(Arc::clone(&read_ahead_bytes))?;
        Ok(FrameReader {
            compressed_reader,
            read_ahead_bytes,
            decompressor: FrameDecompressor::new()?,
            compressed_bytes: Vec::new(),
        })
    }

    fn load_frame(&self, reader: &mut FrameReader, index: usize) -> Result<Bytes> {
        let key = &self.opened_data.manifest_image.key;
        let to_error = |error| Error::from_io(key, error);
        let missing_frame = || Error::damaged(key, format!("frame {index} is missing"));
        let &SeekTableEntry { compressed_size, plain_size } =
            self.opened_data.seek_table.frames().get(index).ok_or_else(missing_frame)?;
        let &start = self.frame_offsets.get(index).ok_or_else(missing_frame)?;

        self.opened_data.prefetch_frame(start..start.saturating_add(compressed_size.into()));
        // Fetch the frame in one request, with a margin for age's chunk boundaries on both sides.
        reader
            .read_ahead_bytes
            .store(u64::from(compressed_size).saturating_add(160 << 10), Ordering::Relaxed);
        reader.compressed_reader.seek(SeekFrom::Start(start)).map_err(to_error)?;
        // The size is bounded, because the seek table was validated when the data was opened.
        reader.compressed_bytes.resize(compressed_size as usize, 0);
        reader.compressed_reader.read_exact(&mut reader.compressed_bytes).map_err(to_error)?;

        let mut frame = self.buffer_pool.take(plain_size as usize);
        reader.decompressor.decompress(key, &reader.compressed_bytes, plain_size, &mut frame)?;
        Ok(self.buffer_pool.to_pooled_bytes(frame))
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
        if self.lock_cache().decompressed_count >= self.frame_offsets.len().max(MAX_CACHED_FRAMES) {
            self.opened_data.stored_object.clear_cache();
        }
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

    fn end_pass(&self) {
        self.free_caches();
    }
}
