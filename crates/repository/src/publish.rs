//! Turns uploaded data into a snapshot: upload, rename, read back, sign and commit.

use bytes::Bytes;
use chrono::{DateTime, Utc};
use etcdr_schemas::manifest::{ImageKind, MAX_MANIFEST_BYTES, Manifest};
use etcdr_schemas::{ClusterName, Diagnose as _, Sha256Digest, SnapshotId};
use futures_util::StreamExt as _;
use object_store::path::Path;
use tokio::runtime::Handle;

use crate::catalog::RecentSnapshots;
use crate::error::{Error, Result, StoreFault, WRITE_OPERATION};
use crate::image::seal::Tap;
use crate::image::stored::StoredSnapshotObject;
use crate::image::{
    ImageUpload, ProvenImage, SealOptions, SnapshotDataInfo, StagedImage, StoredImage,
};
use crate::layout;
use crate::lineages::succession;
use crate::newest::{self, Candidate, Succession};
use crate::repository::Repository;
use crate::sign::{SignatureSubject, SigningKey};

/// The result of committing a snapshot.
#[derive(Debug)]
pub struct Committed {
    /// The manifest, exactly as it was written.
    pub manifest: Manifest,
    /// The relation of the snapshot's etcd cluster to the earlier snapshots under its cluster name.
    pub succession: Succession,
}

/// The object keys of uncommitted snapshot data, for [`Repository::discard`] to delete.
pub struct Discard(Vec<Path>);

impl From<StagedImage> for Discard {
    fn from(image: StagedImage) -> Self {
        Self(vec![image.0.key])
    }
}

impl From<StoredImage> for Discard {
    fn from(image: StoredImage) -> Self {
        Self(vec![image.data_info.key])
    }
}

impl From<ProvenImage> for Discard {
    fn from(image: ProvenImage) -> Self {
        Self(vec![image.data_info.key, Path::from(image.chunk_list.key)])
    }
}

impl Repository {
    /// Tests that the storage backend accepts a part of snapshot data, without storing anything.
    ///
    /// # Errors
    /// Returns [`Error::Store`], as behind a proxy that limits the size of requests.
    pub async fn test_upload(&self, cluster: &ClusterName, now: DateTime<Utc>) -> Result<()> {
        let key = layout::staging(cluster, now, 0);
        crate::store::upload::send_test_part(&self.store, &key, &self.retry_policy).await
    }

    /// Starts uploading snapshot data.
    ///
    /// `started_at` and the random `nonce` form the staging key. The snapshot ID must use the same
    /// nonce. `tap` observes the plaintext. The parts are sized for a snapshot of up to
    /// `max_bytes`, which is 0 if the size is unknown.
    ///
    /// # Errors
    /// Returns [`Error::Encrypt`] if the recipients cannot be used.
    pub async fn begin_image<T: Tap>(
        &self,
        cluster: &ClusterName,
        options: SealOptions,
        started_at: DateTime<Utc>,
        nonce: u32,
        tap: T,
        max_bytes: u64,
    ) -> Result<ImageUpload<T>> {
        let key = layout::staging(cluster, started_at, nonce);
        ImageUpload::begin(
            self.store.clone(),
            cluster.clone(),
            key,
            options,
            tap,
            self.upload_part_channel(max_bytes),
            self.retry_policy.clone(),
        )
        .await
    }

    /// Moves uploaded snapshot data to its final key.
    ///
    /// The data stays under its staging key if the storage backend rejects the copy (as S3 does
    /// above 5 GiB), does not show the complete copy, forbids deletes, or retains deleted objects.
    /// The manifest then references the staging key.
    ///
    /// # Errors
    /// Returns [`Error::AlreadyExists`] if snapshot data with this ID already exists.
    pub async fn publish_image(&self, image: StagedImage, id: &SnapshotId) -> Result<StoredImage> {
        let data_info = image.0;
        let id = *id;
        let target = layout::image(&data_info.cluster, &id, &data_info.codec);
        let from = &data_info.key;

        // Object stores cannot rename, so this is a copy followed by a delete. If the delete is
        // forbidden or frees no space, the data would be stored twice. The staging key works just
        // as well.
        if !self.probe_delete_permission(from).await || self.retains_deleted_objects(from).await {
            tracing::debug!(
                key = %from,
                "leaving the snapshot data under its upload name to avoid storing it twice"
            );
            return Ok(StoredImage { data_info, id });
        }

        match self.copy_and_confirm(from, &target, data_info.stored_checksums.stored_size).await {
            Err(error) if error.store_fault() == Some(StoreFault::Exists) => {
                Err(Error::AlreadyExists { key: target.to_string() })
            }
            Err(error @ Error::AlreadyExists { .. }) => Err(error),
            Err(error) => {
                // On a file system without hard links, this happens on every save, so do not warn.
                if error.store_fault().is_some_and(StoreFault::lacks_conditional_writes) {
                    tracing::debug!(
                        %error,
                        key = %from,
                        "cannot rename the uploaded snapshot data; keeping its current name"
                    );
                } else {
                    tracing::warn!(
                        %error,
                        key = %from,
                        "cannot rename the uploaded snapshot data; keeping its current name"
                    );
                }
                Ok(StoredImage { data_info, id })
            }
            Ok(()) => {
                if let Err(error) = self.delete_object(from).await {
                    tracing::warn!(
                        %error,
                        key = %from,
                        "cannot delete the temporary copy of the snapshot data"
                    );
                }
                Ok(StoredImage { data_info: SnapshotDataInfo { key: target, ..data_info }, id })
            }
        }
    }

    /// Copies an object of `size` bytes, and checks that the copy exists and has that size. An
    /// acknowledgment alone is no reason to delete the original.
    async fn copy_and_confirm(&self, from: &Path, to: &Path, size: u64) -> Result<()> {
        self.copy_if_absent(from, to, size).await?;
        let error = match self.head_object(to).await {
            Ok(Some(copy)) if copy.size == size => return Ok(()),
            Ok(Some(copy)) => {
                Error::SizeMismatch { key: to.to_string(), expected: size, found: copy.size }
            }
            Ok(None) => Error::ImageMissing { key: to.to_string() },
            Err(error) => error,
        };

        // No manifest will refer to the copy, so garbage collection removes it if this fails.
        let _ = self.delete_object(to).await;
        Err(error)
    }

    /// Reads the uploaded snapshot data back, verifies every chunk, and stores the chunk checksums.
    ///
    /// A storage backend can acknowledge an upload and still lose or corrupt part of it. Only
    /// reading the data back shows that a restore can retrieve it.
    ///
    /// # Errors
    /// Returns [`Error::ImageMissing`], [`Error::SizeMismatch`], [`Error::DigestMismatch`] or
    /// [`Error::Store`].
    pub async fn read_back(&self, stored: &StoredImage) -> Result<ProvenImage> {
        let data_info = stored.data_info.clone();
        let chunk_list = &data_info.stored_checksums.chunk_checksums;

        let object =
            self.open_object(data_info.key.clone(), data_info.stored_checksums.stored_size).await?;
        let object =
            StoredSnapshotObject::new(object, data_info.key.as_ref(), Some(chunk_list.clone()));
        let mut stream = object.stream(&Handle::current());
        while let Some(chunk) = stream.next().await {
            chunk?;
        }

        let key = layout::chunk_list(&data_info.cluster, &stored.id);
        let text = Bytes::from(chunk_list.to_text());
        self.create_object(&key, &text).await?;
        let chunk_list = chunk_list.to_manifest_reference(key.to_string(), &text);
        Ok(ProvenImage { data_info, chunk_list })
    }

    /// Commits a snapshot by writing its signature and then its manifest, each with a conditional
    /// write.
    ///
    /// The manifest is linked to the previous manifest of the same etcd cluster. An imported
    /// snapshot is not part of that chain, because it was taken at a different time than the saves
    /// around it.
    ///
    /// # Errors
    /// Returns [`Error::AlreadyExists`] if another process has written the manifest, or
    /// [`Error::Store`]. In both cases, this snapshot was not committed. Returns
    /// [`Error::CommitUnsure`] if the outcome is unknown.
    pub async fn commit(
        &self,
        mut manifest: Manifest,
        signing_key: Option<&SigningKey>,
    ) -> Result<Committed> {
        let mut succession = Succession::Same;
        if manifest.kind == ImageKind::Full {
            let (previous, relation) = self.find_previous_snapshot(&manifest).await?;
            succession = relation;
            manifest.previous_manifest_sha256 = manifest.previous_manifest_sha256.or(previous);
        }
        Ok(Committed {
            manifest: self.commit_without_relinking(manifest, signing_key).await?,
            succession,
        })
    }

    /// Commits a snapshot like [`Repository::commit`], but leaves its link to the previous manifest
    /// unchanged.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::commit`].
    pub async fn commit_without_relinking(
        &self,
        mut manifest: Manifest,
        signing_key: Option<&SigningKey>,
    ) -> Result<Manifest> {
        let cluster = manifest.cluster.clone();
        let id = manifest.id;
        if layout::parse_image(&cluster, &manifest.image.key).is_none() {
            return Err(Error::damaged(
                &manifest.image.key,
                "the object key is outside the cluster's data prefix",
            ));
        }

        manifest.repository_id = Some(self.id().to_owned());
        if let Some(signing_key) = signing_key {
            Box::pin(self.checksum_keys.encrypt_manifest(&mut manifest, self.id(), signing_key))
                .await?;
        }
        let manifest_key = layout::manifest(&cluster, &id);
        let json = manifest.to_json();
        let json = json.map_err(|error| Error::Worker(format!("cannot write JSON: {error}")))?;
        if json.len() as u64 > MAX_MANIFEST_BYTES {
            return Err(Error::damaged(&manifest_key, "the manifest would exceed the size limit"));
        }

        let signature_key = layout::signature(&cluster, &id);
        // Write the signature first. A reader with a public key rejects an unsigned manifest, and
        // the snapshot must be usable as soon as it exists.
        if let Some(signing_key) = signing_key {
            let text = Bytes::from(signing_key.sign(&SignatureSubject::manifest(&id), &json)?);
            self.create_object(&signature_key, &text).await?;
        }

        // This last write is the commit point, which makes the snapshot appear in listings. It is
        // conditional, so that neither a second writer nor a retry can replace the manifest.
        match self.create_object(&manifest_key, &Bytes::from(json)).await {
            Ok(_) => Ok(manifest),
            Err(error) => {
                let error = self.roll_back_manifest_commit(&manifest_key, id, error).await;
                if signing_key.is_some() && !matches!(error, Error::CommitUnsure { .. }) {
                    // An orphaned signature is harmless, so ignore a failure to delete it.
                    let _ = self.delete_object(&signature_key).await;
                }
                Err(error)
            }
        }
    }

    /// Deletes any manifest that a failed commit may have written, and returns the error to report.
    ///
    /// The snapshot ID has a random part, so the manifest cannot belong to another writer. If the
    /// delete also fails, `error` is wrapped in [`Error::CommitUnsure`].
    async fn roll_back_manifest_commit(
        &self,
        manifest_key: &Path,
        id: SnapshotId,
        error: Error,
    ) -> Error {
        let was_rejected = match &error {
            Error::Store { operation, .. } => *operation == WRITE_OPERATION && error.is_permanent(),
            _ => matches!(error, Error::AlreadyExists { .. }),
        };
        if was_rejected {
            return error;
        }

        match self.delete_and_verify(manifest_key).await {
            Ok(_) => error,
            Err(_) => Error::CommitUnsure { id, cause: Box::new(error) },
        }
    }

    /// Finds the newest non-imported snapshot of the same etcd cluster among the last
    /// [`WINDOW`](crate::newest::WINDOW) snapshots. Returns the checksum of its manifest, and how
    /// the new snapshot relates to the existing ones.
    async fn find_previous_snapshot(
        &self,
        manifest: &Manifest,
    ) -> Result<(Option<Sha256Digest>, Succession)> {
        let mut listing = self.list(&manifest.cluster).await?;
        listing.ids.retain(|id| *id != manifest.id);
        let mut recent =
            RecentSnapshots::new(self, &manifest.cluster, &listing, manifest.finished_at);
        recent.load_until_usable().await?;

        let candidates = recent.candidates();
        // Skip snapshots that are dated in the future, or every later snapshot would link to them.
        let can_precede = |snapshot: &Candidate| {
            !snapshot.imported
                && snapshot.cluster_id == manifest.cluster_id
                && snapshot.taken.time().is_some()
        };
        let previous_id = newest::last_dated(&candidates, can_precede).map(|snapshot| snapshot.id);

        let digest = recent.snapshots().iter().find_map(|snapshot| {
            let loaded = snapshot.loaded.as_ref()?;
            (Some(loaded.manifest.id) == previous_id).then_some(loaded.sha256)
        });
        Ok((digest, succession(&candidates, recent.states(), manifest)))
    }

    /// Deletes snapshot data that was uploaded but not committed.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if a delete fails.
    pub async fn discard(&self, image: impl Into<Discard>) -> Result<()> {
        let Discard(keys) = image.into();
        for key in &keys {
            self.delete_object(key).await?;
        }
        Ok(())
    }
}
