//! The pipeline that compresses, encrypts and hashes (*seals*) snapshot data for upload.
//!
//! ```text
//! frames -> [tap] -> [zstd xN] -> [seek table, age, parts] -> upload
//!                                               \-> [checksums]
//! ```
//! Each bracket is a thread, so that the caller's hashing, compression and encryption overlap. The
//! end of the stream is an explicit message, never a closed channel. No stage can therefore mistake
//! a failed source for a finished one.

use std::io::{self, Write};
use std::sync::Arc;

use age::Encryptor;
use age::stream::StreamWriter;
use etcdr_schemas::buffers::BufferPool;
use etcdr_schemas::{RunningSha256, Sha256State};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use zstd::zstd_safe::{CParameter, Strategy};

use crate::bridge::{self, BlockingTask};
use crate::error::{BoxError, Error, Result};
use crate::image::hashing_writer::{HashingWriter, StoredObjectChecksums};
use crate::image::index::KeyIndexWriter;
use crate::image::pool::{self, JobSubmitter, ResultCollector, WorkerFactory};
use crate::image::seek_table::{
    FRAME_SIZE, HASH_SECTION_BYTES, SectionHashStates, SeekTable, SeekTableEntry,
};
use crate::store::upload::CommitOnCloseWriter;

/// The number of frames that can be queued between the caller and the tap's thread.
const INPUT_QUEUE_CAPACITY: usize = 1;

/// An observer of the uncompressed snapshot data during an upload. It runs on its own thread, and
/// lets the caller compute checksums and validate the data.
pub trait Tap: Send + 'static {
    /// Processes the next bytes of the data.
    ///
    /// # Errors
    /// Any error stops the upload.
    fn feed(&mut self, bytes: &[u8]) -> Result<(), BoxError>;

    /// Returns the SHA-256 state after all bytes fed so far, if available. The states are stored
    /// with the data, so that readers can verify it on all cores.
    fn sha256_state(&self) -> Option<Sha256State> {
        None
    }

    /// Returns the key index entries for a whole frame that has just been fed. After one `None`,
    /// the snapshot data is stored without an index.
    fn index(&mut self, _: &[u8]) -> Option<Vec<u8>> {
        None
    }

    /// Called after the last byte. The upload is completed only if this method succeeds.
    ///
    /// # Errors
    /// Any error stops the upload.
    fn finish(&mut self) -> Result<(), BoxError>;
}

/// A tap that computes the SHA-256 of the data.
impl Tap for RunningSha256 {
    fn feed(&mut self, bytes: &[u8]) -> Result<(), BoxError> {
        self.update(bytes);
        Ok(())
    }

    fn sha256_state(&self) -> Option<Sha256State> {
        self.state()
    }

    fn finish(&mut self) -> Result<(), BoxError> {
        Ok(())
    }
}

/// A tap that ignores the data and always succeeds.
impl Tap for () {
    fn feed(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }

    fn finish(&mut self) -> Result<(), BoxError> {
        Ok(())
    }
}

/// A message to the pipeline's first stage.
pub(crate) enum PipelineInput {
    /// An uncompressed frame. Every frame except the last has [`FRAME_SIZE`] bytes.
    Frame(Vec<u8>),
    /// The end of the data.
    End,
}

/// An uncompressed frame, with the metadata that the tap produced for it.
pub(crate) struct UncompressedFrame {
    bytes: Vec<u8>,
    /// The SHA-256 states at the starts of the frame's sections, if the tap provides them.
    sha256_states: Vec<Sha256State>,
    key_index_entries: Option<Vec<u8>>,
}

/// A compressed frame, with its metadata.
pub(crate) struct CompressedFrame {
    sha256_states: Option<SectionHashStates>,
    key_index_entries: Option<Vec<u8>>,
    bytes: Vec<u8>,
    /// The uncompressed size in bytes.
    uncompressed_size: u32,
}

/// The compression workers, encryptor and buffers for a [`EncodingPipeline`].
pub(crate) struct EncodingPipelineSetup {
    pub(crate) worker_count: usize,
    pub(crate) compressor_factory: WorkerFactory<UncompressedFrame, CompressedFrame>,
    pub(crate) encryptor: Option<Encryptor>,
    pub(crate) buffers: FrameBufferPools,
}

/// The buffer pools for uncompressed and compressed frames.
#[derive(Clone)]
pub(crate) struct FrameBufferPools {
    pub(crate) uncompressed: BufferPool,
    compressed: BufferPool,
}

impl FrameBufferPools {
    /// Creates pools for all frames in flight: one per worker, one queued, one being filled and one
    /// being read.
    pub(crate) fn new(workers: usize) -> Self {
        Self {
            uncompressed: BufferPool::new(workers + 3),
            compressed: BufferPool::new(workers + 3),
        }
    }
}

/// The input channel and the tasks of a running pipeline.
pub(crate) struct EncodingPipeline<T> {
    pub(crate) input: mpsc::Sender<PipelineInput>,
    /// The task that runs the tap. It returns the tap and the uncompressed size in bytes.
    pub(crate) inspect_task: BlockingTask<(T, u64)>,
    /// The task that encrypts, hashes and writes the compressed frames.
    pub(crate) write_task: BlockingTask<StoredObjectChecksums>,
}

/// Starts the pipeline, which writes its output to `sink`.
pub(crate) fn start_pipeline<T: Tap, S: CommitOnCloseWriter + Send + 'static>(
    handle: &Handle,
    setup: EncodingPipelineSetup,
    tap: T,
    sink: S,
) -> EncodingPipeline<T> {
    let (input, frames) = mpsc::channel(INPUT_QUEUE_CAPACITY);
    let (submitter, collector) = pool::start_workers(
        handle,
        setup.worker_count,
        setup.worker_count,
        &setup.compressor_factory,
    );

    let packed_buffers = setup.buffers.compressed;
    let inspect_task =
        bridge::spawn_blocking(handle, move || inspect_and_submit_frames(frames, tap, submitter));
    let write_task = bridge::spawn_blocking(handle, move || {
        encrypt_and_write_frames(&collector, setup.encryptor, sink, &packed_buffers)
    });
    EncodingPipeline { input, inspect_task, write_task }
}

/// Returns a factory for compression workers. Each worker has its own zstd context, and writes
/// frames that include a checksum and the content size.
pub(crate) fn zstd_worker_factory(
    level: i32,
    buffers: FrameBufferPools,
) -> WorkerFactory<UncompressedFrame, CompressedFrame> {
    Arc::new(move || {
        let mut compressor = zstd::bulk::Compressor::new(level).map_err(Error::Compress)?;
        for parameter in compression_parameters(level) {
            compressor.set_parameter(parameter).map_err(Error::Compress)?;
        }

        let buffers = buffers.clone();
        Ok(Box::new(move |UncompressedFrame { bytes: plain, sha256_states, key_index_entries }| {
            let sha256_states = SectionHashStates::from_slice(&sha256_states)
                .filter(|_| plain.len() == FRAME_SIZE as usize);
            let mut bytes = buffers.compressed.take(zstd::zstd_safe::compress_bound(plain.len()));
            compressor.compress_to_buffer(&plain, &mut bytes).map_err(Error::Compress)?;
            let uncompressed_size = u32::try_from(plain.len())
                .map_err(|_| Error::Worker("a frame is too large".to_owned()))?;
            buffers.uncompressed.recycle(plain);
            Ok(CompressedFrame { sha256_states, key_index_entries, bytes, uncompressed_size })
        }))
    })
}

/// Returns the zstd parameters for `level`.
///
/// Level 3 is tuned to use one 128 KiB match table, which fits in a core's cache, and matches of at
/// least seven bytes. On Kubernetes objects, this is 50% faster than zstd's defaults, and the
/// output is 6% smaller. On source code and machine code, the output is 9% larger.
fn compression_parameters(level: i32) -> Vec<CParameter> {
    let mut parameters = vec![CParameter::ChecksumFlag(true), CParameter::ContentSizeFlag(true)];
    if level == 3 {
        parameters.extend([
            CParameter::Strategy(Strategy::ZSTD_fast),
            CParameter::HashLog(15),
            CParameter::MinMatch(7),
            // zstd searches only maximum-size blocks for split points, so stay just below that
            // size.
            CParameter::MaxBlockSize(127 << 10),
        ]);
    }
    parameters
}

/// Feeds each frame to `tap` and submits it for compression. Returns the tap and the total size.
fn inspect_and_submit_frames<T: Tap>(
    mut frames: mpsc::Receiver<PipelineInput>,
    mut tap: T,
    submitter: JobSubmitter<UncompressedFrame, CompressedFrame>,
) -> Result<(T, u64)> {
    let mut size = 0u64;
    loop {
        let bytes = match frames.blocking_recv() {
            Some(PipelineInput::Frame(bytes)) => bytes,
            Some(PipelineInput::End) => break,
            None => return Err(Error::Stopped),
        };
        size = size.saturating_add(bytes.len() as u64);

        let mut sha256_states = Vec::new();
        for section in bytes.chunks(HASH_SECTION_BYTES) {
            sha256_states.extend(tap.sha256_state());
            tap.feed(section).map_err(Error::Tap)?;
        }
        let key_index_entries = tap.index(&bytes);
        submitter.submit(UncompressedFrame { bytes, sha256_states, key_index_entries })?;
    }

    tap.finish().map_err(Error::Tap)?;
    submitter.finish()?;
    Ok((tap, size))
}

/// Writes the compressed frames, the key index and the seek table to `sink`, encrypting them if an
/// `encryptor` is given.
fn encrypt_and_write_frames<S: CommitOnCloseWriter>(
    frames: &ResultCollector<CompressedFrame>,
    encryptor: Option<Encryptor>,
    sink: S,
    buffers: &BufferPool,
) -> Result<StoredObjectChecksums> {
    let to_error = |error| Error::from_io("the snapshot data", error);
    let sink = HashingWriter::new(sink, encryptor.is_some());
    let mut writer = EncryptionLayer::open(encryptor, sink).map_err(to_error)?;

    let mut table = SeekTable::default();
    let mut index = KeyIndexWriter::default();
    let mut next = frames.next()?;
    index.push(next.as_mut().and_then(|first| first.key_index_entries.take()));
    while let Some(packed) = next {
        // Read one frame ahead: the index ends in the last full frame, but also covers the next
        // one.
        next = frames.next()?;
        if let Some(next) = &mut next {
            index.push(next.key_index_entries.take());
        }

        let too_large = || Error::Worker("the database has too many frames".to_owned());
        let mut skippable = packed.sha256_states.map(|states| states.encode()).unwrap_or_default();
        if packed.uncompressed_size == FRAME_SIZE {
            let is_last = next.as_ref().is_none_or(|next| next.uncompressed_size < FRAME_SIZE);
            skippable.extend(index.next_index_part(skippable.len() + packed.bytes.len(), is_last));
        }

        let compressed_size =
            u32::try_from(skippable.len() + packed.bytes.len()).map_err(|_| too_large())?;
        if !table.push(SeekTableEntry { compressed_size, plain_size: packed.uncompressed_size }) {
            return Err(too_large());
        }

        writer.write_all(&skippable).map_err(to_error)?;
        writer.write_all(&packed.bytes).map_err(to_error)?;
        buffers.recycle(packed.bytes);
    }

    writer.write_all(&table.encode()).map_err(to_error)?;
    writer.finish().map_err(to_error)?.close()
}

/// A writer that encrypts with age, or passes unencrypted data through.
enum EncryptionLayer<S: CommitOnCloseWriter> {
    Age(Box<StreamWriter<HashingWriter<S>>>),
    Plain(Box<HashingWriter<S>>),
}

impl<S: CommitOnCloseWriter> EncryptionLayer<S> {
    fn open(encryptor: Option<Encryptor>, sink: HashingWriter<S>) -> io::Result<Self> {
        match encryptor {
            Some(encryptor) => Ok(Self::Age(Box::new(encryptor.wrap_output(sink)?))),
            None => Ok(Self::Plain(Box::new(sink))),
        }
    }

    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Age(writer) => writer.write_all(bytes),
            Self::Plain(writer) => writer.write_all(bytes),
        }
    }

    /// Writes the final age chunk, without which the file cannot be decrypted.
    fn finish(self) -> io::Result<HashingWriter<S>> {
        match self {
            Self::Age(writer) => writer.finish(),
            Self::Plain(writer) => Ok(*writer),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use bytes::Bytes;

    use super::*;

    /// An in-memory sink that fails after a given number of bytes and records whether it was
    /// closed.
    #[derive(Clone)]
    struct FailingSink {
        fail_at_byte: usize,
        state: Arc<Mutex<(Vec<u8>, bool)>>,
    }

    impl FailingSink {
        fn new(fail_at_byte: usize) -> Self {
            Self { fail_at_byte, state: Arc::default() }
        }

        fn is_closed(&self) -> bool {
            self.state.lock().unwrap().1
        }

        fn len(&self) -> usize {
            self.state.lock().unwrap().0.len()
        }
    }

    impl Write for FailingSink {
        fn write(&mut self, data: &[u8]) -> io::Result<usize> {
            let mut state = self.state.lock().unwrap();
            if state.0.len() + data.len() > self.fail_at_byte {
                return Err(io::ErrorKind::StorageFull.into());
            }
            state.0.extend_from_slice(data);
            Ok(data.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl CommitOnCloseWriter for FailingSink {
        fn close(self) -> Result<()> {
            self.state.lock().unwrap().1 = true;
            Ok(())
        }
    }

    fn encryptor() -> Encryptor {
        let pair = crate::keys::generate();
        let recipients = crate::Recipients::parse(&[pair.recipient]).unwrap();
        recipients.encryptor().unwrap()
    }

    fn random_bytes(size: usize) -> Bytes {
        let mut state = 7u32;
        let mut next = || {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (state >> 24) as u8
        };
        (0..size).map(|_| next()).collect()
    }

    /// Runs `data` through a pipeline that writes to `sink`. The compressor fails after
    /// `fail_at_frame` frames.
    async fn run_pipeline(
        data: &Bytes,
        sink: FailingSink,
        fail_at_frame: usize,
        encryptor: Option<Encryptor>,
    ) -> Result<StoredObjectChecksums> {
        let buffers = FrameBufferPools::new(2);
        let factory = zstd_worker_factory(1, buffers.clone());
        let frames = Arc::new(Mutex::new(0));
        let compressor_factory: WorkerFactory<UncompressedFrame, CompressedFrame> =
            Arc::new(move || {
                let mut worker = factory()?;
                let frames = Arc::clone(&frames);
                Ok(Box::new(move |frame| {
                    let mut frame_count = frames.lock().unwrap();
                    *frame_count += 1;
                    if *frame_count > fail_at_frame {
                        return Err(Error::Compress(io::ErrorKind::OutOfMemory.into()));
                    }
                    worker(frame)
                }))
            });

        let setup =
            EncodingPipelineSetup { worker_count: 2, compressor_factory, encryptor, buffers };
        let EncodingPipeline { input, inspect_task, write_task } =
            start_pipeline(&Handle::current(), setup, (), sink);
        for frame in data.chunks(FRAME_SIZE as usize) {
            if input.send(PipelineInput::Frame(frame.to_vec())).await.is_err() {
                break;
            }
        }

        let _ = input.send(PipelineInput::End).await;
        let sealed = write_task.join().await;
        assert!(sealed.is_err() || inspect_task.join().await.is_ok());
        sealed
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn sink_is_not_closed_after_write_failure() {
        let data = random_bytes(300_000);
        // An age header varies in length, so only unencrypted output has an exact size.
        for encrypted in [true, false] {
            let age = || encrypted.then(encryptor);
            let complete = FailingSink::new(usize::MAX);
            run_pipeline(&data, complete.clone(), usize::MAX, age()).await.unwrap();
            assert!(complete.is_closed());

            let size = complete.len();
            let last = if age().is_some() { size - 1000 } else { size - 1 };
            for offset in (0..last).step_by(size / 220).chain([last]) {
                let sink = FailingSink::new(offset);
                assert!(
                    run_pipeline(&data, sink.clone(), usize::MAX, age()).await.is_err(),
                    "byte {offset}"
                );
                assert!(!sink.is_closed(), "byte {offset}");
            }

            let large_enough = FailingSink::new(size + if age().is_some() { 1000 } else { 0 });
            assert!(run_pipeline(&data, large_enough, usize::MAX, age()).await.is_ok());
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn sink_is_not_closed_after_compression_failure() {
        let data = random_bytes(5 * FRAME_SIZE as usize + 1);
        for frame in 0..6 {
            let sink = FailingSink::new(usize::MAX);
            let error =
                run_pipeline(&data, sink.clone(), frame, Some(encryptor())).await.unwrap_err();
            assert!(matches!(error, Error::Compress(_)), "{error}");
            assert!(!sink.is_closed());
        }
    }
}
