//! The life of an image before it counts: in flight, staged, stored, proven.
//!
//! Each state is a type. A [`manifest::Image`], without which no manifest can be made, comes out of
//! a [`ProvenImage`] only, and that comes out of a read-back that matched.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use etcdr_schemas::manifest::{Codec, Compression, Encryption, Image, PieceList};
use etcdr_schemas::{ClusterName, Sha256Digest, SnapshotId};
use object_store::path::Path;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use crate::bridge::{self, Blocking, joined};
use crate::buffers::Buffers;
use crate::error::{Error, Result};
use crate::keys::{Identities, Recipients};
use crate::store::Store;
use crate::store::retry::Patience;
use crate::store::upload::{self, PartSize};
use opened::{OpenedImage, StoredBytes};
use random::RandomImage;
use seal::{FrameBuffers, Input, Pipeline, PipelineSetup, Sealed, Tap};
use seek_table::FRAME_SIZE;
use spool::{Spool, UploadRoute};

pub(crate) mod age_file;
mod index;
pub(crate) mod opened;
pub(crate) mod pieces;
pub(crate) mod pool;
pub(crate) mod random;
pub(crate) mod seal;
pub(crate) mod seek_table;
pub(crate) mod sequential;
pub(crate) mod spool;

/// Compression level when none is asked for: on two cores it keeps up with etcd's stream.
pub const DEFAULT_LEVEL: i32 = 3;

/// How an image is packed.
#[derive(Debug, Clone)]
pub struct SealOptions {
    /// zstd level, 1 to 19.
    pub level: i32,
    /// Who can open the image; `None` stores it unencrypted.
    pub recipients: Option<Recipients>,
    /// Compression threads, 1 to 16.
    pub workers: usize,
    /// Where sealed bytes may wait for a store that is slower than the source.
    pub spool: Option<Spool>,
}

impl SealOptions {
    /// Level 3, and two to four threads as the machine has cores.
    #[must_use]
    pub fn new(recipients: Option<Recipients>) -> Self {
        let cores = std::thread::available_parallelism().map_or(2, usize::from);
        Self { level: DEFAULT_LEVEL, recipients, workers: cores.clamp(2, 4), spool: None }
    }

    fn codec(&self) -> Codec {
        let recipients = |list: &Recipients| list.texts().to_vec();
        Codec {
            compression: Some(Compression::Zstd { level: self.level, frame_size: FRAME_SIZE }),
            encryption: self
                .recipients
                .as_ref()
                .map(|list| Encryption::Age { recipients: recipients(list) }),
        }
    }
}

/// An image on its way into the store. Dropping it aborts the upload in the background;
/// [`ImageUpload::abort`] waits for that.
pub struct ImageUpload<T> {
    stages: Option<Stages<T>>,
    /// What was taken and not yet given to the pipeline.
    frame: Vec<u8>,
    buffers: Buffers,
    cluster: ClusterName,
    key: Path,
    codec: Codec,
}

struct Stages<T> {
    pipeline: Pipeline<T>,
    /// From the spool to the upload, where there is one.
    spooling: Option<Blocking<()>>,
    upload: JoinHandle<Result<()>>,
}

impl<T: Tap> ImageUpload<T> {
    pub(crate) async fn begin(
        store: Store,
        cluster: ClusterName,
        key: Path,
        options: SealOptions,
        tap: T,
        part_size: PartSize,
        patience: Patience,
    ) -> Result<Self> {
        let handle = Handle::current();
        let codec = options.codec();
        let recipients = options.recipients;
        // Before a byte is asked of etcd: a plugin that is missing must not cost a whole stream.
        let encryptor = bridge::blocking(&handle, move || {
            recipients.as_ref().map(Recipients::encryptor).transpose()
        });
        let workers = options.workers.clamp(1, 16);
        let buffers = FrameBuffers::new(workers);
        let setup = PipelineSetup {
            workers,
            compress: seal::zstd(options.level.clamp(1, 19), buffers.clone()),
            buffers: buffers.clone(),
            encryptor: encryptor.join().await?,
        };
        let (writer, parts) = upload::parts(part_size);
        let spool = options.spool;
        let spool = bridge::blocking(&handle, move || Ok(spool.and_then(|spool| spool.open())));
        let (route, spooling) = match spool.join().await? {
            None => (UploadRoute::Straight(writer), None),
            Some((spool, rest)) => {
                let drain = bridge::blocking(&handle, move || rest.drain(writer));
                (UploadRoute::Spooled(spool), Some(drain))
            }
        };
        let pipeline = seal::start(&handle, setup, tap, route);
        let upload = handle.spawn(upload::run(store, key.clone(), parts, patience));
        let stages = Stages { pipeline, spooling, upload };
        let (frame, buffers) = (Vec::new(), buffers.plain);
        Ok(Self { stages: Some(stages), frame, buffers, cluster, key, codec })
    }

    /// Takes the next bytes; waits while the pipeline is full.
    ///
    /// # Errors
    /// What made the pipeline fail, whichever stage it was: the store, a stage, or the tap.
    pub async fn write(&mut self, mut chunk: Bytes) -> Result<()> {
        // Copied at once: a connection whose chunk is dropped reads the next into the same memory.
        let full = FRAME_SIZE as usize;
        while !chunk.is_empty() {
            if self.frame.is_empty() {
                self.frame = self.buffers.take(full);
            }
            let piece = chunk.split_to(chunk.len().min(full - self.frame.len()));
            self.frame.extend_from_slice(&piece);
            if self.frame.len() == full {
                self.hand_over().await?;
            }
        }
        Ok(())
    }

    async fn hand_over(&mut self) -> Result<()> {
        let frame = std::mem::take(&mut self.frame);
        let Some(stages) = &self.stages else { return Err(Error::Stopped) };
        if frame.is_empty() || stages.pipeline.input.send(Input::Frame(frame)).await.is_ok() {
            return Ok(());
        }
        let stages = self.stages.take();
        Err(stop(stages).await.err().unwrap_or(Error::Stopped))
    }

    /// The stream is complete: asks the tap, ends the age file, completes the upload.
    ///
    /// # Errors
    /// As [`ImageUpload::write`]; then the upload was aborted.
    pub async fn finish(mut self) -> Result<(StagedImage, T)> {
        self.hand_over().await?;
        let Some(stages) = self.stages.take() else { return Err(Error::Stopped) };
        // A pipeline that is gone says why below.
        let _ = stages.pipeline.input.send(Input::End).await;
        let (tap, plain_size, sealed) = join(stages).await?;
        let object = Described {
            cluster: self.cluster.clone(),
            key: self.key.clone(),
            codec: self.codec.clone(),
            plain_size,
            sealed,
        };
        Ok((StagedImage(object), tap))
    }

    /// Gives the upload up, and waits until nothing of it is left.
    pub async fn abort(mut self) {
        // The outcome is known: it was stopped.
        let _ = stop(self.stages.take()).await;
    }
}

/// Closes the input without the end mark, which stops every stage.
async fn stop<T>(stages: Option<Stages<T>>) -> Result<()> {
    match stages {
        Some(stages) => join(stages).await.map(drop),
        None => Ok(()),
    }
}

/// Waits for all stages. One failure ends the others with [`Error::Stopped`]; the cause is
/// reported.
async fn join<T>(stages: Stages<T>) -> Result<(T, u64, Sealed)> {
    let Stages { pipeline: Pipeline { input, tapping, sealing }, spooling, upload } = stages;
    drop(input);
    let tapped = tapping.join().await;
    let sealed = sealing.join().await;
    let spooled = match spooling {
        Some(spooling) => spooling.join().await,
        None => Ok(()),
    };
    let uploaded = joined(upload.await);
    match (uploaded, spooled, sealed, tapped) {
        (Ok(()), Ok(()), Ok(sealed), Ok((tap, size))) => Ok((tap, size, sealed)),
        (uploaded, spooled, sealed, tapped) => {
            let errors = [uploaded.err(), spooled.err(), sealed.err(), tapped.err()];
            let cause = errors.into_iter().flatten().find(|error| !matches!(error, Error::Stopped));
            Err(cause.unwrap_or(Error::Stopped))
        }
    }
}

/// What is known of an object that was written.
#[derive(Debug, Clone)]
pub(crate) struct Described {
    pub(crate) cluster: ClusterName,
    pub(crate) key: Path,
    pub(crate) codec: Codec,
    pub(crate) plain_size: u64,
    pub(crate) sealed: Sealed,
}

/// An image that is complete under its staging key.
#[derive(Debug)]
#[must_use = "publish it or discard it"]
pub struct StagedImage(pub(crate) Described);

/// An image under its final key, not yet read back.
#[derive(Debug)]
#[must_use = "read it back or discard it"]
pub struct StoredImage {
    pub(crate) image: Described,
    pub(crate) id: SnapshotId,
}

/// An image whose stored bytes were read back and matched, and the stored digests of its pieces.
#[derive(Debug)]
pub struct ProvenImage {
    pub(crate) image: Described,
    pub(crate) pieces: PieceList,
}

impl StagedImage {
    /// Bytes that went in.
    #[must_use]
    pub const fn plain_size(&self) -> u64 {
        self.0.plain_size
    }

    /// Bytes that are stored.
    #[must_use]
    pub const fn stored_size(&self) -> u64 {
        self.0.sealed.stored_size
    }
}

impl StoredImage {
    /// Key under the repository's root.
    #[must_use]
    pub fn key(&self) -> &str {
        self.image.key.as_ref()
    }

    /// Bytes that are stored.
    #[must_use]
    pub const fn stored_size(&self) -> u64 {
        self.image.sealed.stored_size
    }
}

impl ProvenImage {
    /// The image as a manifest describes it. `plain_sha256` is the digest of all bytes that went
    /// in, as the caller's tap computed it: hashing twice would cost a save a third of its speed.
    #[must_use]
    pub fn describe(&self, plain_sha256: Sha256Digest) -> Image {
        let Described { key, codec, plain_size, sealed, .. } = &self.image;
        Image {
            key: key.to_string(),
            plain_size: *plain_size,
            plain_sha256,
            stored_size: sealed.stored_size,
            stored_sha256: sealed.stored_sha256,
            codec: codec.clone(),
            pieces: Some(self.pieces.clone()),
        }
    }
}

// An image that can be read: from the first byte to the last, or at any offset.

/// An image whose header could be opened and whose seek table fits its manifest. Its content is not
/// verified yet: the readers do that.
#[derive(Clone)]
pub struct SealedImage {
    opened: Arc<OpenedImage>,
}

impl SealedImage {
    /// Reads both ends of the object.
    pub(crate) async fn open(
        stored: StoredBytes,
        image: Image,
        identities: Identities,
    ) -> Result<Self> {
        let opened = OpenedImage::open(stored, image, identities).await?;
        Ok(Self { opened: Arc::new(opened) })
    }

    /// Bytes of the snapshot file.
    #[must_use]
    pub fn plain_size(&self) -> u64 {
        self.opened.image.plain_size
    }

    /// The snapshot file from the first byte to the last, verified on the way. The iterator blocks:
    /// use it on a thread that may. Errors carry [`crate::Error`] as their inner error.
    #[must_use]
    pub fn chunks(&self) -> PlainChunks {
        sequential::read(&self.opened)
    }

    /// Whether [`SealedImage::chunks`] was read to its end, and the last 32 bytes were the SHA-256
    /// of all before them, as etcd writes it.
    #[must_use]
    pub fn ends_with_digest(&self) -> bool {
        self.opened.ends_with_digest.get() == Some(&true)
    }

    /// Gives the entries that [`Tap::index`] made to `visit`, in order. `None` where the image has
    /// no index, it cannot be read, or `visit` says so. Blocks.
    pub fn read_index(&self, visit: &mut dyn FnMut(&[u8]) -> Option<()>) -> Option<()> {
        index::read(&self.opened, visit)
    }

    /// Runs `work`, which reads a few places only. Meanwhile no reader of this image fetches ahead:
    /// a large value lies in several pieces, and would be taken for the start of a scan.
    pub fn without_prefetch<T>(&self, work: impl FnOnce() -> T) -> T {
        self.opened.stored.set_prefetch(false);
        let done = work();
        self.opened.stored.set_prefetch(true);
        done
    }

    /// The snapshot file at any offset. The stored pieces are checked against their digests, where
    /// the manifest names them; the digest of the whole is not checked.
    #[must_use]
    pub fn random(&self) -> RandomImage {
        RandomImage::new(Arc::clone(&self.opened))
    }
}

// The bytes of a snapshot file, whatever they come from.

/// The bytes of a snapshot file, in order, in chunks. After the first error it is at its end.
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

    /// Number of bytes to come in all, where it is known beforehand.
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
