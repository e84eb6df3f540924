//! Changes the recipients of snapshot data by copying it with a new age header.
//!
//! Only the file key is decrypted. The encrypted payload is copied unchanged, and the old object is
//! not modified.
//!
//! ```text
//! old data ─▶ verify each chunk ─▶ replace the header ─▶ upload ─▶ read back
//! ```
//!
//! None of the supported storage backends offers a server-side copy of part of an object, so the
//! data passes through this host in a few bounded buffers.

use std::io::Write as _;

use bytes::Bytes;
use etcdr_schemas::manifest::{Codec, Encryption, Image};
use etcdr_schemas::{ClusterName, Progress, SnapshotId};
use futures_util::StreamExt as _;
use object_store::path::Path;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::bridge::{self, flatten_join_result};
use crate::error::{Error, Result};
use crate::image::hashing_writer::{HashingWriter, StoredObjectChecksums};
use crate::image::opened::{build_age_header, decrypt_file_key, has_valid_mac, read_age_header};
use crate::image::stored::StoredSnapshotObject;
use crate::image::{ProvenImage, SnapshotDataInfo, StagedImage};
use crate::keys::{Identities, Recipients};
use crate::layout;
use crate::repository::Repository;
use crate::store::upload;

/// The inputs for writing snapshot data with a new age header.
struct HeaderReplacement {
    /// The new age header.
    new_header: Bytes,
    /// The length in bytes of the old header, which is not copied.
    old_header_len: usize,
    /// The old snapshot data.
    old_object: StoredSnapshotObject,
    /// Its size in bytes.
    size: u64,
}

impl Repository {
    /// Copies the snapshot data `old` to the snapshot `id` with a new age header for `recipients`,
    /// and reads it back. `identities` must decrypt the old data.
    ///
    /// # Errors
    /// Returns [`Error::NoIdentity`] or [`Error::WrongIdentity`] if the old data cannot be
    /// decrypted, the errors of [`Repository::verify_object`] if it is corrupt, and the errors of
    /// [`Repository::read_back`] for the new data. After an error, the new data is discarded.
    pub async fn rewrap_image(
        &self,
        cluster: &ClusterName,
        old: &Image,
        id: &SnapshotId,
        (identities, recipients): (&Identities, &Recipients),
        progress: &dyn Progress,
    ) -> Result<ProvenImage> {
        let (old_object, _) = self.open_verifying_reader(old).await?;
        let old_header = read_age_header(&old_object, old).await?;
        let key =
            decrypt_file_key(&old_header, &old.key, require_encryption(old)?, identities).await?;
        let new_recipients = recipients.clone();
        let wrapping = bridge::spawn_blocking(&Handle::current(), move || {
            build_age_header(&new_recipients, &key)
        });
        let new_header = wrapping.join().await?;

        let key = layout::staging(cluster, id.time(), id.nonce());
        let input = HeaderReplacement {
            new_header,
            old_header_len: old_header.len(),
            old_object,
            size: old.stored_size,
        };
        let stored_checksums = self.write_with_new_age_header(&key, input, progress).await?;

        let encryption = Encryption::Age { recipients: recipients.texts().to_vec() };
        let staged = StagedImage(SnapshotDataInfo {
            cluster: cluster.clone(),
            key,
            codec: Codec { encryption: Some(encryption), ..old.codec.clone() },
            plain_size: old.plain_size,
            stored_checksums,
        });

        let stored = self.publish_image(staged, id).await?;
        match self.read_back(&stored).await {
            Ok(proven) => Ok(proven),
            Err(error) => {
                // Unreferenced data is harmless, so ignore a failure to delete it.
                let _ = self.discard(stored).await;
                Err(error)
            }
        }
    }

    /// Uploads the new header followed by the old payload to `key`.
    async fn write_with_new_age_header(
        &self,
        key: &Path,
        input: HeaderReplacement,
        progress: &dyn Progress,
    ) -> Result<StoredObjectChecksums> {
        let HeaderReplacement { new_header, mut old_header_len, old_object, size } = input;
        let handle = Handle::current();
        let (writer, parts) = self.upload_part_channel(size);
        let upload =
            upload::upload_parts(self.store.clone(), key.clone(), parts, self.retry_policy.clone());
        let uploading = handle.spawn(upload);

        let (sender, mut chunks) = mpsc::channel::<Option<Bytes>>(1);
        let writing = bridge::spawn_blocking(&handle, move || {
            let mut sink = HashingWriter::new(writer, true);
            let io_error = |error| Error::from_io("the snapshot data", error);
            sink.write_all(&new_header).map_err(io_error)?;
            while let Some(chunk) = chunks.blocking_recv() {
                match chunk {
                    Some(chunk) => sink.write_all(&chunk).map_err(io_error)?,
                    None => return sink.close(),
                }
            }
            // The channel closed without the `None` end marker, so abort the upload.
            Err(Error::Stopped)
        });

        let download = async {
            let mut stream = old_object.stream(&handle);
            while let Some(chunk) = stream.next().await {
                let mut chunk = chunk?;
                progress.advance(chunk.len() as u64);
                let skipped = chunk.split_to(old_header_len.min(chunk.len()));
                old_header_len -= skipped.len();
                // Sending fails if the writer has failed, whose error is reported below.
                if sender.send(Some(chunk)).await.is_err() {
                    return Ok(());
                }
            }
            let _ = sender.send(None).await;
            Ok::<_, Error>(())
        };
        let downloaded = download.await;
        drop(sender);
        let sealed = writing.join().await;
        let uploaded = flatten_join_result(uploading.await);

        downloaded?;
        match (uploaded, sealed) {
            (Ok(()), sealed) => sealed,
            (Err(Error::Stopped), Err(error)) | (Err(error), _) => Err(error),
        }
    }

    /// Returns `true` if `new` has the same payload as `old`, and a header that was made with the
    /// file key of `old`. Reads all of `new` to verify it.
    ///
    /// # Errors
    /// Returns [`Error::Store`], or the errors of [`Repository::rewrap_image`] for the old data.
    /// Corrupt new data yields `Ok(false)`.
    pub async fn is_rewrapped(
        &self,
        old: &Image,
        new: &Image,
        identities: &Identities,
        progress: &dyn Progress,
    ) -> Result<bool> {
        let (stored, old_chunk_list) = self.open_verifying_reader(old).await?;
        let header = read_age_header(&stored, old).await?;
        let key = decrypt_file_key(&header, &old.key, require_encryption(old)?, identities).await?;

        let comparison = async {
            let (stored, new_chunk_list) = self.open_verifying_reader(new).await?;
            let header = read_age_header(&stored, new).await?;
            let is_match =
                old_chunk_list.has_same_payload(&new_chunk_list) && has_valid_mac(&header, &key);
            let hashes = new.plain_sha256.zip(old.plain_sha256);
            let is_match = is_match
                && new.plain_size == old.plain_size
                && hashes.is_none_or(|(new, old)| new == old);
            if is_match {
                self.verify_object(new, progress).await?;
            }
            Ok::<_, Error>(is_match)
        };
        match comparison.await {
            Err(error) if error.store_fault().is_some() => Err(error),
            comparison => Ok(comparison.unwrap_or(false)),
        }
    }
}

/// Returns the encryption settings of snapshot data. Fails for unencrypted data, which has no
/// header to replace.
fn require_encryption(image: &Image) -> Result<&Encryption> {
    let not_encrypted = || Error::damaged(&image.key, "it is not encrypted");
    image.codec.encryption.as_ref().ok_or_else(not_encrypted)
}
