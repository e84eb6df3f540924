//! Snapshot data (an *image*) in each of its states: uploading, staged, stored and verified.
//!
//! Each state is a separate type. Every manifest needs an [`Image`], which only a [`ProvenImage`]
//! can produce, and a `ProvenImage` exists only after the stored data has been read back intact.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use etcdr_schemas::buffers::BufferPool;
use etcdr_schemas::manifest::{ChunkList, Codec, Compression, Encryption, Image};
use etcdr_schemas::{ClusterName, Sha256Digest, SnapshotId};
use frames::Hashes;
use hashing_writer::StoredObjectChecksums;
use object_store::path::Path;
use opened::OpenedSnapshotData;
use random::RandomImage;
use seal::{EncodingPipeline, EncodingPipelineSetup, FrameBufferPools, PipelineInput, Tap};
use seek_table::FRAME_SIZE;
use sequential::VerifiedFrames;
use spool::{Spool, UploadRoute};
use stored::StoredSnapshotObject;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use crate::bridge::{self, BlockingTask, flatten_join_result};
use crate::error::{Error, Result};
use crate::keys::{Identities, Recipients};
use crate::store::Store;
use crate::store::retry::RetryPolicy;
use crate::store::upload::{self, UploadPartReceiver, UploadPartWriter};

pub(crate) mod age_file;
mod chunk_cache;
mod chunk_digests;
pub(crate) mod chunks;
mod frames;
pub(crate) mod hashing_writer;
pub(crate) mod index;
pub(crate) mod opened;
pub(crate) mod pool;
pub(crate) mod random;
mod scans;
pub(crate) mod seal;
pub(crate) mod seek_table;
pub(crate) mod sequential;
pub(crate) mod spool;
pub(crate) mod stored;

/// The default zstd level, which keeps up with etcd's snapshot stream on two cores.
pub(crate) const DEFAULT_LEVEL: i32 = 3;

/// Options for compressing and encrypting snapshot data.
#[derive(Debug, Clone)]
pub struct SealOptions {
    /// The zstd compression level, from 1 to 19.
    pub level: i32,
    /// The recipients to encrypt to, or `None` to store the data unencrypted.
    pub recipients: Option<Recipients>,
    /// The number of compression threads, from 1 to 16.
    pub workers: usize,
    /// A local disk buffer for when the backend is slower than the source, or `None` to upload
    /// directly.
    pub spool: Option<Spool>,
}

impl SealOptions {
    /// Returns the default options: level 3, and two to four threads depending on the number of
    /// cores.
    #[must_use]
    pub fn new(recipients: Option<Recipients>) -> Self {
        let cores = std::thread::available_parallelism().map_or(2, usize::from);
        Self { level: DEFAULT_LEVEL, recipients, workers: cores.clamp(2, 4), spool: None }
    }

    fn codec(&self) -> Codec {
        let encryption = self
            .recipients
            .as_ref()
            .map(|recipients| Encryption::Age { recipients: recipients.texts().to_vec() });
        Codec {
            compression: Some(Compression::Zstd { level: self.level, frame_size: FRAME_SIZE }),
            encryption,
        }
    }
}

/// An upload of snapshot data that is in progress.
///
/// Dropping the upload aborts it in the background. Use [`ImageUpload::abort`] to wait for the
/// abort.
pub struct ImageUpload<T> {
    /// The running stages, or `None` after they have stopped.
    tasks: Option<UploadTasks<T>>,
    /// The frame being filled, which has not been sent to the pipeline yet.
    pending_frame: Vec<u8>,
    buffers: BufferPool,
    cluster: ClusterName,
    key: Path,
    codec: Codec,
}

/// The background tasks of an [`ImageUpload`].
struct UploadTasks<T> {
    pipeline: EncodingPipeline<T>,
    /// The task that copies data from the spool to the upload, if a spool is used.
    spool_task: Option<BlockingTask<()>>,
    upload_task: JoinHandle<Result<()>>,
}

impl<T: Tap> ImageUpload<T> {
    /// Starts the pipeline and the upload to the staging key `key`.
    pub(crate) async fn begin(
        store: Store,
        cluster: ClusterName,
        key: Path,
        options: SealOptions,
        tap: T,
        (writer, parts): (UploadPartWriter, UploadPartReceiver),
        retry_policy: RetryPolicy,
    ) -> Result<Self> {
        let handle = Handle::current();
        let codec = options.codec();
        let recipients = options.recipients;

        // Create the encryptor before reading from etcd, so that a missing plugin fails early.
        let encryptor = bridge::spawn_blocking(&handle, move || {
            recipients.as_ref().map(Recipients::encryptor).transpose()
        });
        let worker_count = options.workers.clamp(1, 16);
        let buffers = FrameBufferPools::new(worker_count);
        let setup = EncodingPipelineSetup {
            worker_count,
            compressor_factory: seal::zstd_worker_factory(
                options.level.clamp(1, 19),
                buffers.clone(),
            ),
            buffers: buffers.clone(),
            encryptor: encryptor.join().await?,
        };

        let spool = options.spool;
        let spool =
            bridge::spawn_blocking(&handle, move || Ok(spool.and_then(|spool| spool.open())));
        let (route, spool_task) = match spool.join().await? {
            None => (UploadRoute::Direct(writer), None),
            Some((spool_writer, spool_reader)) => {
                let drain_task =
                    bridge::spawn_blocking(&handle, move || spool_reader.drain_into(writer));
                (UploadRoute::Spooled(spool_writer), Some(drain_task))
            }
        };

        let pipeline = seal::start_pipeline(&handle, setup, tap, route);
        let upload_task =
            handle.spawn(upload::upload_parts(store, key.clone(), parts, retry_policy));
        let stages = UploadTasks { pipeline, spool_task, upload_task };
        Ok(Self {
            tasks: Some(stages),
            pending_frame: Vec::new(),
            buffers: buffers.uncompressed,
            cluster,
            key,
            codec,
        })
    }

    /// Appends `chunk` to the snapshot data. Waits while the pipeline is full.
    ///
    /// # Errors
    /// Returns the error that stopped the pipeline, which may come from the backend, a stage or the
    /// tap.
    pub async fn write(&mut self, mut chunk: Bytes) -> Result<()> {
        // Copy the chunk right away, so that the connection can reuse its memory for the next one.
        let frame_size = FRAME_SIZE as usize;
        while !chunk.is_empty() {
            if self.pending_frame.is_empty() {
                self.pending_frame = self.buffers.take(frame_size);
            }

            let bytes = chunk.split_to(chunk.len().min(frame_size - self.pending_frame.len()));
            self.pending_frame.extend_from_slice(&bytes);
            if self.pending_frame.len() == frame_size {
                self.submit_frame().await?;
            }
        }
        Ok(())
    }

    /// Sends the current frame to the pipeline. If the pipeline has stopped, returns the cause.
    async fn submit_frame(&mut self) -> Result<()> {
        let frame = std::mem::take(&mut self.pending_frame);
        let Some(stages) = &self.tasks else { return Err(Error::Stopped) };
        if frame.is_empty() || stages.pipeline.input.send(PipelineInput::Frame(frame)).await.is_ok()
        {
            return Ok(());
        }

        let stages = self.tasks.take();
        Err(stop_upload_tasks(stages).await.err().unwrap_or(Error::Stopped))
    }

    /// Finishes the tap, finalizes the encryption and completes the upload. Returns the staged data
    /// and the tap.
    ///
    /// # Errors
    /// Returns the same errors as [`ImageUpload::write`]. The upload is aborted in that case.
    pub async fn finish(mut self) -> Result<(StagedImage, T)> {
        self.submit_frame().await?;
        let Some(stages) = self.tasks.take() else { return Err(Error::Stopped) };
        // If the pipeline has already stopped, joining the stages returns the cause.
        let _ = stages.pipeline.input.send(PipelineInput::End).await;
        let (tap, plain_size, stored_checksums) = join_upload_tasks(stages).await?;

        let description = SnapshotDataInfo {
            cluster: self.cluster.clone(),
            key: self.key.clone(),
            codec: self.codec.clone(),
            plain_size,
            stored_checksums,
        };
        Ok((StagedImage(description), tap))
    }

    /// Aborts the upload and waits for its cleanup.
    pub async fn abort(mut self) {
        // The result is always an error, because the stages are stopped on purpose.
        let _ = stop_upload_tasks(self.tasks.take()).await;
    }
}

/// Stops every stage by closing the input without sending [`PipelineInput::End`].
async fn stop_upload_tasks<T>(stages: Option<UploadTasks<T>>) -> Result<()> {
    match stages {
        Some(stages) => join_upload_tasks(stages).await.map(drop),
        None => Ok(()),
    }
}

/// Waits for all stages, and returns the tap, the uncompressed size and the stored checksums.
///
/// When one stage fails, the others end with [`Error::Stopped`]. The original error is returned.
async fn join_upload_tasks<T>(stages: UploadTasks<T>) -> Result<(T, u64, StoredObjectChecksums)> {
    let UploadTasks {
        pipeline: EncodingPipeline { input, inspect_task, write_task },
        spool_task,
        upload_task,
    } = stages;
    drop(input);

    let tap_result = inspect_task.join().await;
    let seal_result = write_task.join().await;
    let spool_result = match spool_task {
        Some(spool_task) => spool_task.join().await,
        None => Ok(()),
    };
    let upload_result = flatten_join_result(upload_task.await);

    match (upload_result, spool_result, seal_result, tap_result) {
        (Ok(()), Ok(()), Ok(sealed), Ok((tap, size))) => Ok((tap, size, sealed)),
        (upload_result, spool_result, seal_result, tap_result) => {
            let errors =
                [upload_result.err(), spool_result.err(), seal_result.err(), tap_result.err()];
            let cause = errors.into_iter().flatten().find(|error| !matches!(error, Error::Stopped));
            Err(cause.unwrap_or(Error::Stopped))
        }
    }
}

/// The location, encoding, sizes and checksums of uploaded snapshot data.
#[derive(Debug, Clone)]
pub(crate) struct SnapshotDataInfo {
    pub(crate) cluster: ClusterName,
    pub(crate) key: Path,
    pub(crate) codec: Codec,
    /// The uncompressed size in bytes.
    pub(crate) plain_size: u64,
    /// The size and checksums of the stored object.
    pub(crate) stored_checksums: StoredObjectChecksums,
}

/// Snapshot data that has been fully uploaded to its staging key.
#[derive(Debug)]
#[must_use = "publish it or discard it"]
pub struct StagedImage(pub(crate) SnapshotDataInfo);

/// Snapshot data that is stored under its final key but has not been read back yet.
#[derive(Debug)]
#[must_use = "read it back or discard it"]
pub struct StoredImage {
    pub(crate) data_info: SnapshotDataInfo,
    pub(crate) id: SnapshotId,
}

/// Snapshot data that has been read back intact, and whose chunk checksums have been stored.
#[derive(Debug)]
pub struct ProvenImage {
    pub(crate) data_info: SnapshotDataInfo,
    pub(crate) chunk_list: ChunkList,
}

impl StagedImage {
    /// Returns the uncompressed size in bytes.
    #[must_use]
    pub const fn plain_size(&self) -> u64 {
        self.0.plain_size
    }

    /// Returns the size of the stored object in bytes.
    #[must_use]
    pub const fn stored_size(&self) -> u64 {
        self.0.stored_checksums.stored_size
    }
}

impl StoredImage {
    /// Returns the object key, relative to the repository's root.
    #[must_use]
    pub fn key(&self) -> &str {
        self.data_info.key.as_ref()
    }

    /// Returns the size of the stored object in bytes.
    #[must_use]
    pub const fn stored_size(&self) -> u64 {
        self.data_info.stored_checksums.stored_size
    }
}

impl ProvenImage {
    /// Returns the description of this snapshot data for a manifest.
    ///
    /// `plain_sha256` is the SHA-256 of the uncompressed data, as computed by the caller's tap.
    /// Hashing the data a second time here would slow a save down by a third.
    #[must_use]
    pub fn describe(&self, plain_sha256: impl Into<Option<Sha256Digest>>) -> Image {
        let SnapshotDataInfo { key, codec, plain_size, stored_checksums, .. } = &self.data_info;
        Image {
            key: key.to_string(),
            plain_size: *plain_size,
            plain_sha256: plain_sha256.into(),
            stored_size: stored_checksums.stored_size,
            stored_sha256: stored_checksums.stored_sha256,
            codec: codec.clone(),
            chunk_list: Some(self.chunk_list.clone()),
        }
    }
}

// Reading snapshot data, either sequentially or with random access.

/// Stored snapshot data that is open for reading.
///
/// Its header has been decrypted, and its seek table matches the manifest. The contents are
/// verified only as they are read.
#[derive(Clone)]
pub struct SealedImage {
    opened_data: Arc<OpenedSnapshotData>,
}

impl SealedImage {
    /// Opens the snapshot data by reading its header and its seek table.
    pub(crate) async fn open(
        stored: StoredSnapshotObject,
        image: Image,
        identities: Identities,
    ) -> Result<Self> {
        let opened = OpenedSnapshotData::open(stored, image, identities).await?;
        Ok(Self { opened_data: Arc::new(opened) })
    }

    /// Returns the size of the uncompressed snapshot file in bytes.
    #[must_use]
    pub fn plain_size(&self) -> u64 {
        self.opened_data.manifest_image.plain_size
    }

    /// Returns an iterator over the uncompressed snapshot file, which verifies the data as it
    /// reads. Its downloads begin with its first item, so that they take no memory from random
    /// reads before that.
    ///
    /// The iterator blocks, so do not use it in async code. Its I/O errors wrap a [`crate::Error`].
    #[must_use]
    pub fn chunks(&self) -> PlainChunks {
        // The checksums of the chunks prove the same about each byte as that of the object.
        if self.opened_data.stored_object.verifies_chunks() {
            self.verified_chunks(Hashes::Frames)
        } else {
            self.audited_chunks()
        }
    }

    /// Like [`Self::chunks`], but also confirms the manifest's SHA-256 of the stored object.
    #[must_use]
    pub fn audited_chunks(&self) -> PlainChunks {
        self.verified_chunks(Hashes::FramesAndObject)
    }

    fn verified_chunks(&self, hashes: Hashes) -> PlainChunks {
        let opened = Arc::clone(&self.opened_data);
        let frames = std::iter::once_with(move || VerifiedFrames::start(opened, hashes));
        PlainChunks::new(Some(self.plain_size()), frames.flatten())
    }

    /// Announces that the data will be read only once more, so that nothing is kept for a later
    /// pass. A download cache that other readers share is still filled.
    pub fn expect_single_pass(&self) {
        self.opened_data.stored_object.expect_single_pass();
    }

    /// Returns the SHA-256 of the snapshot file. If the manifest's value could not be decrypted,
    /// this reads the whole file, unless [`SealedImage::chunks`] has done so.
    ///
    /// # Errors
    /// Fails if the data has to be read, and is unavailable or corrupt.
    pub async fn sha256(&self) -> Result<Sha256Digest> {
        let OpenedSnapshotData { manifest_image, read_sha256, runtime, .. } = &*self.opened_data;
        if let Some(sha256) = manifest_image.plain_sha256.or(read_sha256.get().copied()) {
            return Ok(sha256);
        }

        let (chunks, key) = (self.chunks(), manifest_image.key.clone());
        let read = bridge::spawn_blocking(runtime, move || {
            for chunk in chunks {
                chunk.map_err(|error| Error::from_io(&key, error))?;
            }
            Ok(())
        });
        read.join().await?;
        read_sha256.get().copied().ok_or(Error::Stopped)
    }

    /// Returns `true` if [`SealedImage::chunks`] was read to the end and the file ends with etcd's
    /// checksum, which is the 32-byte SHA-256 of all preceding bytes.
    #[must_use]
    pub fn ends_with_digest(&self) -> bool {
        self.opened_data.has_sha256_trailer.get() == Some(&true)
    }

    /// Passes the entries created by [`Tap::index`] to `visit`, in order. Blocks the
    /// current thread.
    ///
    /// Returns `None` if there is no index, the index cannot be read, or `visit` returns `None`.
    pub fn read_index(&self, visit: &mut dyn FnMut(&[u8]) -> Option<()>) -> Option<()> {
        index::read_key_index(&self.opened_data, visit)
    }

    /// Runs `work` with prefetching disabled for all readers of this snapshot data.
    ///
    /// Use this for a few scattered reads. A large value spans several chunks, so reading it would
    /// otherwise be mistaken for the start of a scan.
    pub fn without_prefetch<T>(&self, work: impl FnOnce() -> T) -> T {
        self.opened_data.stored_object.set_prefetch(false);
        let output = work();
        self.opened_data.stored_object.set_prefetch(true);
        output
    }

    /// Fills the repository's download cache for a later read, if it has a cache with room. Begins
    /// no download after `stop` is set.
    pub async fn download_ahead(&self, stop: &AtomicBool) {
        Box::pin(self.opened_data.stored_object.fill_download_cache(stop)).await;
    }

    /// Returns a random-access reader for the uncompressed snapshot file.
    ///
    /// Each chunk is verified if the manifest has chunk checksums. The checksum of the whole file
    /// is not verified.
    #[must_use]
    pub fn random(&self) -> RandomImage {
        RandomImage::new(Arc::clone(&self.opened_data))
    }
}

// The contents of a snapshot file, from a repository or a local file.

/// An iterator over the uncompressed bytes of a snapshot file. It ends after the first error.
pub struct PlainChunks {
    size: Option<u64>,
    inner: Box<dyn Iterator<Item = io::Result<Bytes>> + Send>,
}

impl PlainChunks {
    pub(crate) fn new(
        size: Option<u64>,
        inner: impl Iterator<Item = io::Result<Bytes>> + Send + 'static,
    ) -> Self {
        Self { size, inner: Box::new(inner) }
    }

    /// Returns the total number of bytes, or `None` if the size is not known in advance.
    #[must_use]
    pub const fn total(&self) -> Option<u64> {
        self.size
    }
}

impl Iterator for PlainChunks {
    type Item = io::Result<Bytes>;

    fn next(&mut self) -> Option<Self::Item> {
        self.inner.next()
    }
}

impl std::fmt::Debug for PlainChunks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PlainChunks({:?})", self.size)
    }
}
