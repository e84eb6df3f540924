//! Opens and verifies the snapshot data that a manifest describes.
//!
//! The object size, the chunk checksums and the header size are checked in that order, before any
//! data reaches age or zstd.

use bytes::Bytes;
use etcdr_schemas::manifest::Image;
use etcdr_schemas::{ClusterName, Progress, RunningSha256, Sha256Digest};
use futures_util::StreamExt as _;
use futures_util::future::join;
use object_store::path::Path;
use tokio::runtime::Handle;

use crate::error::{Error, Result, StoreFault};
use crate::image::SealedImage;
use crate::image::chunks::{ChunkChecksumList, ChunkHasher, ChunkLayout};
use crate::image::index::KeyIndex;
use crate::image::opened::OpenedSnapshotData;
use crate::image::stored::StoredSnapshotObject;
use crate::keys::Identities;
use crate::repository::Repository;
use crate::store::fetch::RangeReader;
use crate::store::upload::RangeRequestSize;
use crate::{bridge, layout};

/// The result of loading a snapshot's chunk checksums.
enum LoadedChunkChecksums {
    /// The checksum list exists and matches the manifest.
    Valid(ChunkChecksumList),
    /// The manifest does not reference a checksum list, because version 0.1 wrote it.
    NotRecorded,
    /// The checksum list is missing or does not match the manifest.
    Unusable(Error),
}

impl Repository {
    /// Opens snapshot data for reading.
    ///
    /// Checks the size and the chunk checksum list, decrypts the header with `identities`, and
    /// checks the seek table against the manifest. If the checksum list is missing or corrupt, the
    /// whole object is read and verified first.
    ///
    /// # Errors
    /// Returns [`Error::NoIdentity`] or [`Error::WrongIdentity`], with the manifest's recipients,
    /// if the data cannot be decrypted. Also returns [`Error::ImageMissing`],
    /// [`Error::SizeMismatch`], [`Error::DigestMismatch`], [`Error::Damaged`] and [`Error::Store`].
    pub async fn open_image(&self, image: &Image, identities: &Identities) -> Result<SealedImage> {
        let object = self.open_object(parse_snapshot_data_key(image)?, image.stored_size);
        let (object, checksums) = Box::pin(join(object, self.load_chunk_checksums(image))).await;
        let (object, checksums) = (object?, checksums?);
        let lacks_checksums = matches!(checksums, LoadedChunkChecksums::NotRecorded);
        let chunk_list = match checksums {
            LoadedChunkChecksums::Valid(chunk_list) => Some(chunk_list),
            LoadedChunkChecksums::NotRecorded => None,
            LoadedChunkChecksums::Unusable(error) => {
                tracing::warn!(
                    %error,
                    "the chunk checksums are unusable, so etcdr is verifying the whole snapshot \
                     first; this takes longer"
                );
                Some(recompute_chunk_checksums(image, &object).await?)
            }
        };

        self.download_cache().inspect(|cache| cache.expect_database(image.plain_size));
        let stored = self.stored_snapshot(object.clone(), image, chunk_list);
        let opened = SealedImage::open(stored, image.clone(), identities.clone()).await;
        if lacks_checksums && matches!(opened, Err(Error::WrongIdentity { .. })) {
            // Nothing has been verified yet, so the object may have been replaced by one that is
            // encrypted to another key.
            recompute_chunk_checksums(image, &object).await?;
        }
        opened
    }

    /// Opens only the key index of snapshot data, which takes a fraction of one chunk.
    ///
    /// Returns `None` if the data is too small for an index, is not encrypted, or has no usable
    /// chunk checksums. [`SealedImage::read_index`] can still read the index of the last two.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::open_image`].
    pub async fn open_key_index(
        &self,
        image: &Image,
        identities: &Identities,
    ) -> Result<Option<KeyIndex>> {
        if image.codec.encryption.is_none() || !KeyIndex::may_exist(image.plain_size) {
            return Ok(None);
        }
        let object = self.open_object(parse_snapshot_data_key(image)?, image.stored_size);
        let (object, checksums) = Box::pin(join(object, self.load_chunk_checksums(image))).await;
        let LoadedChunkChecksums::Valid(checksums) = checksums? else { return Ok(None) };

        let (image, identities) = (image.clone(), identities.clone());
        let opened =
            OpenedSnapshotData::open_for_small_reads(object?, &checksums, image, identities);
        Ok(Some(KeyIndex(opened.await?)))
    }

    /// Returns a reader that verifies the stored bytes before yielding them, along with the chunk
    /// checksums. If there is no usable checksum list, the whole object is read first to recompute
    /// it.
    pub(crate) async fn open_verifying_reader(
        &self,
        image: &Image,
    ) -> Result<(StoredSnapshotObject, ChunkChecksumList)> {
        let object = self.open_object(parse_snapshot_data_key(image)?, image.stored_size).await?;
        let chunk_list = match self.load_chunk_checksums(image).await? {
            LoadedChunkChecksums::Valid(chunk_list) => chunk_list,
            LoadedChunkChecksums::NotRecorded | LoadedChunkChecksums::Unusable(_) => {
                recompute_chunk_checksums(image, &object).await?
            }
        };
        Ok((StoredSnapshotObject::new(object, &image.key, Some(chunk_list.clone())), chunk_list))
    }

    /// Reads all stored snapshot data, and checks its size, chunk checksums and SHA-256 against the
    /// manifest. This is verification level `object`, and needs no decryption key.
    ///
    /// Returns `Ok(Some(error))` if the data is intact but its chunk checksum list is unusable.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::read_back`].
    pub async fn verify_object(
        &self,
        image: &Image,
        progress: &dyn Progress,
    ) -> Result<Option<Error>> {
        let object = self.open_object(parse_snapshot_data_key(image)?, image.stored_size).await?;
        let (chunk_list, checksum_list_error) = match self.load_chunk_checksums(image).await? {
            LoadedChunkChecksums::Valid(chunk_list) => (Some(chunk_list), None),
            LoadedChunkChecksums::NotRecorded => (None, None),
            LoadedChunkChecksums::Unusable(error) => (None, Some(error)),
        };

        let stored = self.stored_snapshot(object, image, chunk_list);
        let stream = stored.stream(&Handle::current()).inspect(|chunk| {
            let bytes = chunk.as_ref().map_or(0, Bytes::len);
            progress.advance(bytes as u64);
        });
        let (_, actual) = bridge::hash_stream(stream).await?;
        check_stored_checksum(image, actual)?;
        Ok(checksum_list_error)
    }

    /// Returns the reason that a snapshot's chunk checksum list is unusable, or `None` if the list
    /// is valid or the manifest references no list.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] or [`Error::Store`].
    pub async fn lost_chunk_list(&self, image: &Image) -> Result<Option<Error>> {
        Ok(match self.load_chunk_checksums(image).await? {
            LoadedChunkChecksums::Unusable(error) => Some(error),
            LoadedChunkChecksums::Valid(_) | LoadedChunkChecksums::NotRecorded => None,
        })
    }

    /// Opens an object for reading, and checks that it has the expected size.
    pub(crate) async fn open_object(&self, key: Path, size: u64) -> Result<RangeReader> {
        let range_size = RangeRequestSize::for_location(&self.location);
        let simulate_corruption = self.simulated_damage_key.as_deref() == Some(key.as_ref());
        let object =
            RangeReader::open(self.store.clone(), key, size, self.retry_policy.clone(), range_size);
        let object = object.await?.with_window(self.download_window.clone());
        Ok(if simulate_corruption { object.with_simulated_damage() } else { object })
    }

    /// Wraps `object` for reads with this repository's cache and download settings.
    fn stored_snapshot(
        &self,
        object: RangeReader,
        image: &Image,
        checksums: Option<ChunkChecksumList>,
    ) -> StoredSnapshotObject {
        StoredSnapshotObject::new(object, &image.key, checksums)
            .with_download_cache(self.object_cache(&image.key, image.stored_size))
    }

    /// Loads the chunk checksums that the manifest references. The list is parsed only after its
    /// own checksum has matched.
    async fn load_chunk_checksums(&self, image: &Image) -> Result<LoadedChunkChecksums> {
        let Some(list) = &image.chunk_list else { return Ok(LoadedChunkChecksums::NotRecorded) };
        ChunkLayout::from_manifest(image, list)?;

        let key = Path::from(list.key.as_str());
        let cluster = parse_cluster_name(image);
        if cluster.and_then(|cluster| layout::parse_chunks(&cluster, &key)).is_none() {
            return Err(Error::damaged(
                &list.key,
                "the object key is not valid for chunk checksums",
            ));
        }

        let read = self.read_small_object(&key, list.size).await;
        match read.and_then(|text| ChunkChecksumList::parse(image, list, &text)) {
            Ok(chunk_list) => Ok(LoadedChunkChecksums::Valid(chunk_list)),
            Err(error @ (Error::DigestMismatch { .. } | Error::Damaged { .. })) => {
                Ok(LoadedChunkChecksums::Unusable(error))
            }
            Err(error) if error.store_fault() == Some(StoreFault::Missing) => {
                Ok(LoadedChunkChecksums::Unusable(error))
            }
            Err(error) => Err(error),
        }
    }
}

/// Recomputes the chunk checksums by reading the whole object, which must match the SHA-256 in the
/// manifest.
async fn recompute_chunk_checksums(
    image: &Image,
    object: &RangeReader,
) -> Result<ChunkChecksumList> {
    let handle = Handle::current();
    let header_error = |error| Error::damaged(&image.key, format!("{error}"));

    let mut chunks = std::pin::pin!(object.stream(&handle));
    let mut hashers = (RunningSha256::new(), ChunkHasher::new(image.codec.encryption.is_some()));
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk?;
        let hashing = bridge::spawn_blocking(&handle, move || {
            let (mut object_hasher, mut chunk_hasher) = hashers;
            object_hasher.update(&chunk);
            let update_result = chunk_hasher.update(&chunk);
            Ok((update_result, (object_hasher, chunk_hasher)))
        });
        let (update_result, updated_hashers) = hashing.join().await?;
        update_result.map_err(header_error)?;
        hashers = updated_hashers;
    }

    let (object_hasher, chunk_hasher) = hashers;
    check_stored_checksum(image, object_hasher.finish())?;
    chunk_hasher.finish().map_err(header_error)
}

/// Checks the SHA-256 of the stored bytes against the manifest.
fn check_stored_checksum(image: &Image, actual: Sha256Digest) -> Result<()> {
    if actual == image.stored_sha256 {
        return Ok(());
    }
    Err(Error::DigestMismatch {
        key: image.key.clone(),
        what: "the stored bytes",
        expected: image.stored_sha256,
        found: actual,
    })
}

fn parse_cluster_name(image: &Image) -> Option<ClusterName> {
    image.key.split_once('/')?.0.parse().ok()
}

/// Returns the key of the snapshot data, after checking that it is under a cluster's `images/`
/// prefix.
fn parse_snapshot_data_key(image: &Image) -> Result<Path> {
    parse_cluster_name(image)
        .and_then(|cluster| layout::parse_image(&cluster, &image.key))
        .ok_or_else(|| Error::damaged(&image.key, "the object key is not valid for snapshot data"))
}
