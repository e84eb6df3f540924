//! Copies a snapshot from another repository byte for byte, without a decryption key.
//!
//! ```text
//! verify the manifest and signature ─▶ upload the data, completed only if its SHA-256 matches
//!     ─▶ read back ─▶ write the signature ─▶ write the unchanged manifest
//! ```
//!
//! An interrupted copy leaves only unreferenced objects, and the next copy reuses the intact ones.

use std::io::Write as _;

use bytes::Bytes;
use etcdr_schemas::manifest::{FilesArchive, Manifest};
use etcdr_schemas::{ClusterName, NoProgress, Progress, RunningSha256, Sha256Digest, SnapshotId};
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use object_store::path::Path;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use crate::bridge::{self, flatten_join_result};
use crate::error::{Error, Result, StoreFault};
use crate::layout;
use crate::repository::Repository;
use crate::sign::MAX_MINISIGN_FILE_BYTES;
use crate::store::upload::{self, CommitOnCloseWriter as _};

/// A snapshot in the source repository, with the exact manifest and signature bytes to copy.
#[derive(Debug, Clone)]
pub struct SourceSnapshot {
    /// The verified manifest.
    pub manifest: Manifest,
    raw_manifest: Bytes,
    signature: Option<Bytes>,
}

/// An error from copying a snapshot, attributed to the repository that caused it.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The source repository failed, or its data is invalid.
    #[error("{0}")]
    Source(#[source] Error),
    /// The target repository failed, or rejected the copy.
    #[error("{0}")]
    Target(#[source] Error),
}

/// A callback that is awaited before each chunk is copied, so that copies yield to more urgent
/// work.
pub type TransferThrottle = dyn Fn() -> BoxFuture<'static, ()> + Send + Sync;

/// The key, size and checksum of an object that a manifest references.
struct ReferencedObject {
    key: Path,
    size: u64,
    sha256: Sha256Digest,
}

impl SourceSnapshot {
    /// Returns the snapshot data and, if the manifest references one, the chunk checksum list.
    fn referenced_objects(&self) -> Result<Vec<ReferencedObject>> {
        let Manifest { cluster, image, .. } = &self.manifest;
        let invalid_key =
            || Error::damaged(&image.key, "the object key is outside the cluster's data prefix");
        let key = layout::parse_image(cluster, &image.key).ok_or_else(invalid_key)?;
        let data = ReferencedObject { key, size: image.stored_size, sha256: image.stored_sha256 };

        let Some(list) = &image.chunk_list else { return Ok(vec![data]) };
        let key = Path::from(list.key.as_str());
        if layout::parse_chunks(cluster, &key).is_none() {
            return Err(Error::damaged(
                &list.key,
                "the object key is not valid for chunk checksums",
            ));
        }
        Ok(vec![data, ReferencedObject { key, size: list.size, sha256: list.sha256 }])
    }
}

impl Repository {
    /// Reads a snapshot's manifest and signature in preparation for a copy.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::manifest`], so an untrusted snapshot is never
    /// copied.
    pub async fn original(&self, cluster: &ClusterName, id: &SnapshotId) -> Result<SourceSnapshot> {
        let loaded = self.manifest(cluster, id).await?;
        let raw_manifest = self.read_manifest_bytes(cluster, id).await?;
        if Sha256Digest::of(&raw_manifest) != loaded.sha256 {
            let key = layout::manifest(cluster, id);
            return Err(Error::damaged(key, "it changed while it was being read"));
        }

        let signature = match self
            .read_small_object(&layout::signature(cluster, id), MAX_MINISIGN_FILE_BYTES)
            .await
        {
            Ok(signature) => Some(signature),
            Err(error) if error.store_fault() == Some(StoreFault::Missing) => None,
            // The object is too large to be a valid signature.
            Err(Error::Damaged { .. }) => None,
            Err(error) => return Err(error),
        };
        Ok(SourceSnapshot { manifest: loaded.manifest, raw_manifest, signature })
    }

    /// Copies a snapshot from `source` into this repository, and returns the number of bytes
    /// uploaded.
    ///
    /// The snapshot data is copied and read back first, followed by the unchanged signature and
    /// manifest. Objects that already exist and are intact are not written again.
    ///
    /// # Errors
    /// Returns [`TransferError`] if either repository fails. The snapshot is then not listed in
    /// this repository, unless it was listed before.
    pub async fn receive(
        &self,
        source: &Repository,
        original: &SourceSnapshot,
        wait_for_turn: &TransferThrottle,
        progress: &dyn Progress,
    ) -> Result<u64, TransferError> {
        let mut objects = original.referenced_objects().map_err(TransferError::Source)?;
        if let Some(FilesArchive { key, size, sha256, .. }) = original.manifest.files.clone() {
            match source.sealed_host_files(&original.manifest).await {
                Ok(_) => objects.push(ReferencedObject { key: key.into(), size, sha256 }),
                Err(error @ Error::Damaged { .. }) => {
                    tracing::warn!(%error, "copying the snapshot without its host files");
                }
                Err(error) => return Err(TransferError::Source(error)),
            }
        }

        // Check before uploading anything, because a copy that readers would reject is useless.
        self.check_copy_is_trusted(original).await.map_err(TransferError::Target)?;

        let mut uploaded_bytes = 0u64;
        for object in &objects {
            if self.has_intact_object(object).await.map_err(TransferError::Target)? {
                progress.advance(object.size);
            } else {
                self.copy_object(source, object, wait_for_turn, progress).await?;
                uploaded_bytes = uploaded_bytes.saturating_add(object.size);
            }
        }
        self.commit_snapshot_copy(original, &objects).await.map_err(TransferError::Target)?;
        Ok(uploaded_bytes)
    }

    /// Returns `true` if the object exists with the expected contents, as after an interrupted
    /// copy.
    async fn has_intact_object(&self, object: &ReferencedObject) -> Result<bool> {
        let ReferencedObject { key, size, sha256 } = object;
        if self.head_object(key).await?.is_none_or(|metadata| metadata.size != *size) {
            return Ok(false);
        }
        match self.verify_object_checksum(key, *size, *sha256, &NoProgress).await {
            Ok(()) => Ok(true),
            Err(error) if error.store_fault().is_some() => Err(error),
            // The contents differ, so the object must be written again.
            Err(_) => Ok(false),
        }
    }

    /// Reads a whole object, and checks its size and SHA-256.
    async fn verify_object_checksum(
        &self,
        key: &Path,
        size: u64,
        expected: Sha256Digest,
        progress: &dyn Progress,
    ) -> Result<()> {
        let object = self.open_object(key.clone(), size).await?;
        let stream = object.stream(&Handle::current()).inspect(|chunk| {
            let bytes = chunk.as_ref().map_or(0, Bytes::len);
            progress.advance(bytes as u64);
        });

        let (_, actual) = bridge::hash_stream(stream).await?;
        if actual == expected {
            return Ok(());
        }
        Err(Error::DigestMismatch {
            key: key.to_string(),
            what: "the stored bytes",
            expected,
            found: actual,
        })
    }

    /// Copies an object from `source`, and reads it back. The upload is completed only if the
    /// checksum matches, so that corrupt data never appears in this repository.
    async fn copy_object(
        &self,
        source: &Repository,
        object: &ReferencedObject,
        wait_for_turn: &TransferThrottle,
        progress: &dyn Progress,
    ) -> Result<(), TransferError> {
        let ReferencedObject { ref key, size, sha256 } = *object;
        let source_object =
            source.open_object(key.clone(), size).await.map_err(TransferError::Source)?;

        let handle = Handle::current();
        let (mut writer, parts) = self.upload_part_channel(size);
        let upload =
            upload::upload_parts(self.store.clone(), key.clone(), parts, self.retry_policy.clone());
        let uploading = handle.spawn(upload);

        let (sender, mut chunks) = mpsc::channel::<Bytes>(1);
        let writing = bridge::spawn_blocking(&handle, move || {
            let mut hasher = RunningSha256::new();
            while let Some(chunk) = chunks.blocking_recv() {
                hasher.update(&chunk);
                writer.write_all(&chunk).map_err(|_| Error::Stopped)?;
            }
            // Dropping the writer without closing it aborts the upload.
            let actual = hasher.finish();
            if actual == sha256 { writer.close().map(|()| actual) } else { Ok(actual) }
        });

        let download = async {
            let mut stream = std::pin::pin!(source_object.stream(&handle));
            while let Some(chunk) = stream.next().await {
                wait_for_turn().await;
                let chunk = chunk?;
                let bytes = chunk.len() as u64;
                // Sending fails if the upload has failed, whose error is reported below.
                if sender.send(chunk).await.is_err() {
                    break;
                }
                progress.advance(bytes);
            }
            Ok::<_, Error>(())
        };
        let downloaded = download.await;
        drop(sender);
        let written = writing.join().await;
        let uploaded = flatten_join_result(uploading.await);

        downloaded.map_err(TransferError::Source)?;
        match (written, uploaded) {
            (Ok(actual), _) if actual != sha256 => {
                let error = Error::DigestMismatch {
                    key: key.to_string(),
                    what: "the stored bytes",
                    expected: sha256,
                    found: actual,
                };
                Err(TransferError::Source(error))
            }
            (_, Err(error)) | (Err(error), _) => Err(TransferError::Target(error)),
            (Ok(_), Ok(())) => {
                let read_back = self.verify_object_checksum(key, size, sha256, &NoProgress).await;
                if read_back.as_ref().is_err_and(|error| error.store_fault().is_none()) {
                    // The stored object is corrupt. It is unreferenced, so ignore a failure to
                    // delete it.
                    let _ = self.delete_object(key).await;
                }
                read_back.map_err(TransferError::Target)
            }
        }
    }

    /// Checks that the copy will pass this repository's signature and origin checks.
    async fn check_copy_is_trusted(&self, original: &SourceSnapshot) -> Result<()> {
        let SourceSnapshot { manifest, raw_manifest, signature } = original;
        if let Some(key) = &self.public_key {
            let signature = signature.as_ref().ok_or(Error::Unsigned { id: manifest.id })?;
            key.verify_manifest(&manifest.id, raw_manifest, signature)?;
        }
        self.check_manifest_origin(&manifest.cluster, &manifest.id, manifest).await
    }

    /// Commits the copy by writing its signature and manifest.
    async fn commit_snapshot_copy(
        &self,
        original: &SourceSnapshot,
        objects: &[ReferencedObject],
    ) -> Result<()> {
        let SourceSnapshot { manifest, raw_manifest, signature } = original;
        let (cluster, id) = (&manifest.cluster, &manifest.id);
        if let Some(signature) = signature {
            let key = layout::signature(cluster, id);
            match self.create_object(&key, signature).await {
                // The existing signature is invalid, or left over from a copy that was never
                // committed.
                Err(Error::AlreadyExists { .. }) => self.put_object(&key, signature).await?,
                other => other?,
            };
        }

        let manifest_key = layout::manifest(cluster, id);
        let created = self.create_object(&manifest_key, raw_manifest).await;
        if created
            .as_ref()
            .is_err_and(|error| error.store_fault() == Some(StoreFault::NotAsWritten))
        {
            self.delete_and_verify(&manifest_key).await?;
        }
        created?;

        // Garbage collection may have just deleted data that an earlier copy left behind.
        for ReferencedObject { key, size, .. } in objects {
            if self.head_object(key).await?.is_none_or(|metadata| metadata.size != *size) {
                self.delete_and_verify(&manifest_key).await?;
                return Err(Error::ImageMissing { key: key.to_string() });
            }
        }
        Ok(())
    }
}
