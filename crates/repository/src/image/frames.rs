//! Turns stored bytes into frames of the snapshot file. A frame is the unit of work of every read:
//! one worker decrypts, decompresses and hashes it, in buffers that are reused.

use std::collections::VecDeque;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::sync::Arc;

use bytes::Bytes;
use etcdr_schemas::workers;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;

use super::opened::{OpenedSnapshotData, StoredPart};
use super::pool::{self, JobSubmitter, ResultCollector, WorkerFactory};
use super::seek_table::{FrameHashStates, SectionHashStates};
use crate::bridge;
use crate::error::{Error, Result};
use crate::hashing::Hasher;

/// The decompressor and the buffer that one thread needs to decode frames.
pub(super) struct FrameDecoder {
    decompressor: zstd::bulk::Decompressor<'static>,
    /// Starts with the compressed bytes of the last decoded frame.
    compressed: Vec<u8>,
}

impl FrameDecoder {
    pub(super) fn new() -> Result<Self> {
        let decompressor = zstd::bulk::Decompressor::new().map_err(Error::Compress)?;
        Ok(Self { decompressor, compressed: Vec::new() })
    }

    /// Decodes the frame at `index`, and fetches those of its stored bytes that `parts` lacks.
    ///
    /// Both of its sizes are bounded, because the seek table has been validated.
    pub(super) fn decode(
        &mut self,
        opened: &OpenedSnapshotData,
        index: usize,
        parts: Vec<StoredPart>,
    ) -> Result<Bytes> {
        let key = &opened.manifest_image.key;
        let (range, stored) = (opened.compressed_range(index)?, opened.stored_range(index)?);
        let len = usize::try_from(range.end - range.start).unwrap_or_default();
        self.compressed.reserve_exact(len.saturating_sub(self.compressed.len()));
        self.compressed.resize(len, 0);

        let mut reader = opened.open_compressed_reader(parts, stored.end - stored.start)?;
        // At a multiple of its chunk size, age would fetch the end of the file to learn its length.
        for offset in [range.start | 1, range.start] {
            reader.seek(SeekFrom::Start(offset)).map_err(|error| Error::from_io(key, error))?;
        }
        reader.read_exact(&mut self.compressed).map_err(|error| Error::from_io(key, error))?;
        drop(reader);

        let size = opened.seek_table.frames().get(index).map_or(0, |it| it.plain_size as usize);
        let buffers = opened.stored_object.buffers();
        // zstd never writes beyond the capacity.
        let mut frame = buffers.take(size);
        if let Err(error) = self.decompressor.decompress_to_buffer(&self.compressed, &mut frame) {
            return Err(Error::damaged(key, format!("cannot decompress a frame: {error}")));
        }
        if frame.len() != size {
            let found = frame.len();
            let reason =
                format!("a frame decompressed to {found} bytes instead of the expected {size}");
            return Err(Error::damaged(key, reason));
        }
        Ok(buffers.to_pooled_bytes(frame))
    }
}

/// What a read of all frames hashes, apart from the chunks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Hashes {
    None,
    /// Each frame, from its stored states.
    Frames,
    /// Also the whole stored object, which is compared with the manifest's SHA-256.
    FramesAndObject,
}

/// A frame of the snapshot file.
pub(super) struct Frame {
    pub(super) bytes: Bytes,
    /// The result of hashing the frame on its own, if that was wanted and possible.
    pub(super) hash_states: Option<FrameHashStates>,
}

/// The index of a frame, and its stored bytes.
type Job = (usize, Vec<StoredPart>);

/// All frames in order, which workers decode ahead of the caller.
pub(super) struct FramesInOrder {
    opened: Arc<OpenedSnapshotData>,
    /// `None` after the end or an error.
    results: Option<ResultCollector<Frame>>,
}

impl FramesInOrder {
    pub(super) fn start(opened: &Arc<OpenedSnapshotData>, hashes: Hashes) -> Self {
        let for_workers = Arc::clone(opened);
        let factory: WorkerFactory<Job, Frame> = Arc::new(move || {
            let (opened, mut decoder) = (Arc::clone(&for_workers), FrameDecoder::new()?);
            Ok(Box::new(move |(index, parts)| {
                let bytes = decoder.decode(&opened, index, parts)?;
                if hashes == Hashes::None {
                    return Ok(Frame { bytes, hash_states: None });
                }
                let states = SectionHashStates::parse_from_frame_start(&decoder.compressed);
                let hash_states = states.and_then(|states| states.hash_frame(&bytes));
                Ok(Frame { bytes, hash_states })
            }))
        });
        let count = workers::for_decoding().min(opened.seek_table.frames().len().max(1));
        let (submitter, results) = pool::start_workers(&opened.runtime, count, count, &factory);

        let for_jobs = Arc::clone(opened);
        let _detached = bridge::spawn_blocking(&opened.runtime, move || {
            match submit_frames(&for_jobs, hashes, &submitter) {
                Ok(()) => submitter.finish()?,
                Err(error) => submitter.fail(error),
            }
            Ok(())
        });
        Self { opened: Arc::clone(opened), results: Some(results) }
    }
}

/// Ends only after all stored bytes have been checked. A thread that dies causes an error.
impl Iterator for FramesInOrder {
    type Item = Result<Frame>;

    fn next(&mut self) -> Option<Self::Item> {
        let next = self.results.as_ref()?.next().transpose();
        if !matches!(next, Some(Ok(_))) {
            self.results = None;
            self.opened.stored_object.buffers().clear();
        }
        next
    }
}

/// Reads the stored bytes once, and hands each frame's part of them to the workers.
fn submit_frames(
    opened: &OpenedSnapshotData,
    hashes: Hashes,
    submitter: &JobSubmitter<Job, Frame>,
) -> Result<()> {
    let mut stored = StoredParts {
        opened,
        chunks: Some(opened.stream_stored_bytes()),
        offset: 0,
        hasher: (hashes == Hashes::FramesAndObject).then(Hasher::default),
    };

    let mut parts = VecDeque::<StoredPart>::new();
    for index in 0..opened.seek_table.frames().len() {
        let range = opened.stored_range(index)?;
        parts.retain(|part| part.end() > range.start);
        while stored.offset < range.end {
            parts.push_back(stored.next()?);
        }
        submitter.submit((index, parts.iter().cloned().collect()))?;
    }

    drop(parts);
    while stored.offset < opened.stored_object.size() {
        stored.next()?;
    }
    let Some(hasher) = stored.hasher else { return Ok(()) };
    let image = &opened.manifest_image;
    let (expected, found) = (image.stored_sha256, hasher.finish());
    if expected == found {
        return Ok(());
    }
    Err(Error::DigestMismatch { key: image.key.clone(), what: "the stored bytes", expected, found })
}

/// A blocking reader for the stream of stored bytes.
struct StoredParts<'a> {
    opened: &'a OpenedSnapshotData,
    chunks: Option<BoxStream<'static, Result<Bytes>>>,
    offset: u64,
    hasher: Option<Hasher>,
}

impl StoredParts<'_> {
    fn next(&mut self) -> Result<StoredPart> {
        let chunks = self.chunks.take().ok_or(Error::Stopped)?;
        let (chunk, rest) =
            bridge::block_on(&self.opened.runtime, async { Ok(chunks.into_future().await) })?;
        self.chunks = Some(rest);

        let key = &self.opened.manifest_image.key;
        let bytes =
            chunk.ok_or_else(|| Error::damaged(key, "it could not be read to the end"))??;
        if let Some(hasher) = &mut self.hasher {
            hasher.update(&bytes);
        }
        let part = StoredPart { offset: self.offset, bytes };
        self.offset = part.end();
        Ok(part)
    }
}
