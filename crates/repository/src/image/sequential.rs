//! Reads and verifies snapshot data from start to end. This is the inverse of `seal`.
//!
//! ```text
//! pieces -> [sha256 xN] -> [sha256 beside age, frames] -> [zstd, sha256 of the content xN]
//!        -> [hold back the last] -> chunks
//! ```
//! The seek table has already been validated against the manifest. It specifies the size of each
//! frame, so the data cannot decompress to more than the manifest states. The last frame is
//! released only after the checksums of both the stored and the uncompressed data have matched.

use std::io::{self, BufRead, Read};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use etcdr_schemas::manifest::Image;
use etcdr_schemas::{RunningSha256, Sha256Digest};
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use tokio::runtime::Handle;

use crate::bridge;
use crate::buffers::BufferPool;
use crate::error::{Error, Result};
use crate::hashing::HashingThread;
use crate::image::age_file::copy_leading_bytes;
use crate::image::opened::{CompressedDataReader, FrameDecompressor, OpenedSnapshotData};
use crate::image::pool::{self, JobSubmitter, ResultCollector, WorkerFactory};
use crate::image::seek_table::{FrameHashStates, SectionHashStates, SeekTableEntry};

/// The number of decompression threads. Together with hashing and writing, they keep two cores
/// busy.
const DECOMPRESSION_THREADS: usize = 2;

/// Starts the threads that read `opened` from start to end, and returns their output.
pub(crate) fn start_sequential_read(opened: &Arc<OpenedSnapshotData>) -> FrameReceiver {
    // The channel is unbuffered, because each queued frame would cost 4 MiB.
    let (sender, receiver) = sync_channel(0);
    let buffers = FrameBufferPools {
        compressed: BufferPool::new(DECOMPRESSION_THREADS + 3),
        uncompressed: BufferPool::new(DECOMPRESSION_THREADS + 3),
    };
    let factory = decompression_worker_factory(&opened.manifest_image.key, &buffers);
    let (submitter, collector) = pool::start_workers(
        &opened.runtime,
        DECOMPRESSION_THREADS,
        DECOMPRESSION_THREADS - 1,
        &factory,
    );

    let image_for_split = Arc::clone(opened);
    let plain_buffers = buffers.uncompressed.clone();
    let _detached = bridge::spawn_blocking(&opened.runtime, move || {
        run_frame_splitter(&image_for_split, submitter, &buffers.compressed);
        Ok(())
    });

    let image_for_output = Arc::clone(opened);
    let _detached = bridge::spawn_blocking(&opened.runtime, move || {
        send_frames_in_order(&image_for_output, &collector, &sender, &plain_buffers);
        Ok(())
    });

    FrameReceiver { receiver: Some(receiver), bytes_left: opened.manifest_image.plain_size }
}

/// A compressed frame.
struct CompressedFrame {
    bytes: Vec<u8>,
    /// The uncompressed size in bytes, according to the seek table.
    uncompressed_size: u32,
}

/// A decompressed frame.
struct UncompressedFrame {
    bytes: Vec<u8>,
    /// The result of hashing the frame in parallel, or `None` if it must be hashed sequentially.
    hash_states: Option<FrameHashStates>,
}

/// The buffer pools for compressed and decompressed frames.
#[derive(Clone)]
struct FrameBufferPools {
    compressed: BufferPool,
    uncompressed: BufferPool,
}

/// Returns a factory for workers that decompress and hash frames.
fn decompression_worker_factory(
    key: &str,
    buffers: &FrameBufferPools,
) -> WorkerFactory<CompressedFrame, UncompressedFrame> {
    let key = key.to_owned();
    let buffers = buffers.clone();
    Arc::new(move || {
        let key = key.clone();
        let buffers = buffers.clone();
        let mut decompressor = FrameDecompressor::new()?;
        Ok(Box::new(move |frame: CompressedFrame| {
            let mut plain = buffers.uncompressed.take(frame.uncompressed_size as usize);
            decompressor.decompress(&key, &frame.bytes, frame.uncompressed_size, &mut plain)?;
            let states = SectionHashStates::parse_from_frame_start(&frame.bytes);
            let hash_states = states.and_then(|states| states.hash_frame(&plain));
            buffers.compressed.recycle(frame.bytes);
            Ok(UncompressedFrame { bytes: plain, hash_states })
        }))
    })
}

/// Reads the stored bytes once, submits each frame for decompression, and verifies the stored
/// checksum.
fn run_frame_splitter(
    opened: &OpenedSnapshotData,
    submitter: JobSubmitter<CompressedFrame, UncompressedFrame>,
    buffers: &BufferPool,
) {
    let digest = Arc::new(OnceLock::new());
    let reader = HashingObjectReader::new(opened, Arc::clone(&digest));
    match split_frames(opened, reader, &submitter, buffers)
        .and_then(|()| verify_stored_digest(&opened.manifest_image, &digest))
    {
        // If the collector has been dropped, it does not need the end marker.
        Ok(()) => drop(submitter.finish()),
        Err(error) => submitter.fail(error),
    }
}

fn split_frames(
    opened: &OpenedSnapshotData,
    mut reader: HashingObjectReader,
    submitter: &JobSubmitter<CompressedFrame, UncompressedFrame>,
    buffers: &BufferPool,
) -> Result<()> {
    let to_error = |error| Error::from_io(&opened.manifest_image.key, error);
    // Skip the header, which was parsed when the data was opened.
    let header = opened.age_header.clone();
    io::copy(&mut (&mut reader).take(header.len() as u64), &mut io::sink()).map_err(to_error)?;
    let mut packed =
        CompressedDataReader::open(&opened.manifest_image, &opened.identities, header, reader)?;

    for &SeekTableEntry { compressed_size, plain_size } in opened.seek_table.frames() {
        let mut bytes = buffers.take(compressed_size as usize);
        let bytes_read =
            (&mut packed).take(compressed_size.into()).read_to_end(&mut bytes).map_err(to_error)?;
        if bytes_read != compressed_size as usize {
            return Err(Error::damaged(
                &opened.manifest_image.key,
                "it is truncated in the middle of a frame",
            ));
        }
        submitter.submit(CompressedFrame { bytes, uncompressed_size: plain_size })?;
    }

    // The rest is the seek table, which was parsed earlier. Reading to the end authenticates the
    // age file and completes the checksum.
    let table_size = io::copy(&mut packed, &mut io::sink()).map_err(to_error)?;
    if table_size == opened.seek_table.encode().len() as u64 {
        Ok(())
    } else {
        Err(Error::damaged(&opened.manifest_image.key, "it changed while it was being read"))
    }
}

fn verify_stored_digest(image: &Image, digest: &OnceLock<Sha256Digest>) -> Result<()> {
    let truncated = || Error::damaged(&image.key, "it could not be read to the end");
    let found = *digest.get().ok_or_else(truncated)?;
    let expected = image.stored_sha256;
    if expected == found {
        return Ok(());
    }
    Err(Error::DigestMismatch { key: image.key.clone(), what: "the stored bytes", expected, found })
}

/// Compares the SHA-256 of the content with the manifest's, if that could be decrypted. The error
/// has neither value, because reports store its text unencrypted.
fn verify_content_digest(opened: &OpenedSnapshotData, found: Sha256Digest) -> Result<()> {
    let image = &opened.manifest_image;
    if image.plain_sha256.is_some_and(|expected| expected != found) {
        return Err(Error::damaged(
            &image.key,
            "its content has another SHA-256 than its manifest",
        ));
    }
    opened.read_sha256.get_or_init(|| found);
    Ok(())
}

/// Sends the frames to `out` in order, and holds back the last one until all checksums have
/// matched.
///
/// Frames that have been sent cannot be recalled, but without the last frame, the output never
/// looks complete.
fn send_frames_in_order(
    opened: &OpenedSnapshotData,
    frames: &ResultCollector<UncompressedFrame>,
    out: &SyncSender<io::Result<Bytes>>,
    buffers: &BufferPool,
) {
    let mut hasher = RunningSha256::new();
    let mut hasher_before_last = hasher.clone();
    let mut last_frame = None;
    let mut frames_left = opened.seek_table.frames().len();

    loop {
        let next = match frames.next() {
            Ok(Some(UncompressedFrame { bytes, hash_states })) => {
                hasher_before_last.clone_from(&hasher);
                FrameHashStates::advance_hasher(hash_states, &bytes, &mut hasher);
                last_frame = Some(buffers.to_pooled_bytes(bytes));
                frames_left = frames_left.saturating_sub(1);
                last_frame.take_if(|_| frames_left > 0).map(Ok)
            }
            Ok(None) => break,
            Err(error) => {
                // If the receiver has been dropped, the error is no longer needed.
                let _ = out.send(Err(error.into_io()));
                return;
            }
        };
        if next.is_some_and(|chunk| out.send(chunk).is_err()) {
            return;
        }
    }

    if let Some((body, trailer)) = last_frame.as_deref().and_then(<[u8]>::split_last_chunk) {
        hasher_before_last.update(body);
        opened.has_sha256_trailer.get_or_init(|| hasher_before_last.finish().as_bytes() == trailer);
    }

    let verified = verify_content_digest(opened, hasher.finish());
    let last = verified.map(|()| last_frame).map_err(Error::into_io).transpose();
    if let Some(last) = last {
        let _ = out.send(last);
    }
}

/// A blocking reader for the stored bytes that also computes their SHA-256.
struct HashingObjectReader {
    /// The remaining chunks, or `None` after the end of the stream or a runtime shutdown.
    chunks: Option<BoxStream<'static, Result<Bytes>>>,
    runtime: Handle,
    current_chunk: Bytes,
    /// The thread that hashes the current chunk while it is decrypted, or `None` after the end.
    hashing: Option<HashingThread>,
    /// The SHA-256 of all stored bytes, which is set at the end of the stream.
    digest: Arc<OnceLock<Sha256Digest>>,
}

impl HashingObjectReader {
    fn new(opened: &OpenedSnapshotData, digest: Arc<OnceLock<Sha256Digest>>) -> Self {
        let chunks = Some(opened.stream_stored_bytes());
        let runtime = opened.runtime.clone();
        // There is no queue, because the stream already reads ahead and each chunk takes 4 MiB.
        let hashing = Some(HashingThread::start(0));
        Self { chunks, runtime, current_chunk: Bytes::new(), hashing, digest }
    }

    fn next_chunk(&mut self) -> Result<Option<Bytes>> {
        self.current_chunk = Bytes::new();
        let Some(chunks) = self.chunks.take() else { return Ok(None) };
        let (chunk, rest) =
            bridge::block_on(&self.runtime, async { Ok(chunks.into_future().await) })?;
        self.chunks = chunk.is_some().then_some(rest);
        chunk.transpose()
    }

    /// Moves on to the next chunk and starts to hash it. Returns `false` at the end of the stream.
    fn advance(&mut self) -> Result<bool> {
        let Some(hashing) = self.hashing.take() else { return Ok(false) };
        // This returns once the thread has released the previous chunk.
        hashing.feed(Bytes::new())?;
        let Some(chunk) = self.next_chunk()? else {
            let digest = hashing.finish()?.finish();
            self.digest.get_or_init(|| digest);
            return Ok(false);
        };

        hashing.feed(chunk.clone())?;
        self.current_chunk = chunk;
        self.hashing = Some(hashing);
        Ok(true)
    }
}

impl BufRead for HashingObjectReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.current_chunk.is_empty() && self.advance().map_err(Error::into_io)? {}
        Ok(&self.current_chunk)
    }

    fn consume(&mut self, amount: usize) {
        drop(self.current_chunk.split_to(amount));
    }
}

impl Read for HashingObjectReader {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = copy_leading_bytes(self.fill_buf()?, buf);
        self.consume(count);
        Ok(count)
    }
}

/// The output end of the pipeline. It counts the bytes, so that a thread that dies causes an error
/// instead of an early end.
pub(crate) struct FrameReceiver {
    receiver: Option<Receiver<io::Result<Bytes>>>,
    bytes_left: u64,
}

impl Iterator for FrameReceiver {
    type Item = io::Result<Bytes>;

    fn next(&mut self) -> Option<Self::Item> {
        let next = self.receiver.as_ref()?.recv();
        if let Ok(Ok(chunk)) = &next {
            self.bytes_left = self.bytes_left.saturating_sub(chunk.len() as u64);
        } else {
            self.receiver = None;
        }

        let stopped_early = || {
            Error::Worker(
                "the thread stopped before it had read all of the snapshot data".to_owned(),
            )
            .into_io()
        };
        next.ok().or_else(|| (self.bytes_left > 0).then(|| Err(stopped_early())))
    }
}
