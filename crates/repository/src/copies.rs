//! Checks that an object was written to this repository, or deliberately copied into it.
//!
//! Manifests, segments and deletion log pages record the ID of the repository that they were
//! written to. This prevents an attacker from replaying objects from another repository.

use chrono::DateTime;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::repository::CopyRecord;
use etcdr_schemas::{ClusterName, SnapshotId};
use object_store::path::Path;

use crate::error::{Error, Result, StoreFault};
use crate::layout;
use crate::records::{JsonRecord as _, none_if_missing};
use crate::repository::Repository;
use crate::sign::{MAX_MINISIGN_FILE_BYTES, SignatureSubject, SigningKey};

impl Repository {
    /// Applies [`Repository::check_origin_repository`] to a manifest.
    ///
    /// # Errors
    /// Returns [`Error::OtherRepository`] or [`Error::Store`].
    pub(crate) async fn check_manifest_origin(
        &self,
        cluster: &ClusterName,
        id: &SnapshotId,
        manifest: &Manifest,
    ) -> Result<()> {
        let origin_id = manifest.repository_id.as_deref();
        self.check_origin_repository(cluster, origin_id, &|| {
            format!("the manifest of snapshot {id}")
        })
        .await
    }

    /// Rejects an object that was written to another repository, unless a trusted copy record
    /// exists for that repository.
    ///
    /// An `origin_id` of `None` is accepted, because earlier versions did not record it
    /// (docs/format.md, "Timelines").
    ///
    /// # Errors
    /// Returns [`Error::OtherRepository`] or [`Error::Store`].
    pub(crate) async fn check_origin_repository(
        &self,
        cluster: &ClusterName,
        origin_id: Option<&str>,
        describe_object: &(dyn Fn() -> String + Sync),
    ) -> Result<()> {
        let Some(origin_id) = origin_id else { return Ok(()) };
        if origin_id == self.id() || self.has_copy_record(cluster, origin_id).await? {
            return Ok(());
        }

        let found: String = origin_id.chars().take(64).collect();
        Err(Error::OtherRepository {
            what: describe_object(),
            found,
            expected: self.id().to_owned(),
        })
    }

    /// Records that snapshots and changes from another repository are copied into this one, unless
    /// such a record exists. Signs the record if `signer` is given, and returns whether it is
    /// signed.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] if the source repository ID is invalid, or [`Error::Store`].
    pub async fn record_copy(
        &self,
        record: &CopyRecord,
        signer: Option<&SigningKey>,
    ) -> Result<bool> {
        let Some(key) = layout::copy_record(&record.cluster, &record.copy_of) else {
            return Err(Error::damaged("the copy record", "it contains an invalid repository ID"));
        };

        if !self.create_record(&key, record).await? {
            // A record already exists, typically with an earlier timestamp.
            if let Some(signed) = self.check_existing_copy_record(&key, record, signer).await? {
                return Ok(signed);
            }
            self.put_record(&key, record).await?;
        }

        self.sign_record(&key, record, &SignatureSubject::copy_record(&record.copy_of), signer)
            .await?;
        // The new record invalidates the cached lookups.
        self.copy_record_cache.lock().await.clear();
        Ok(signer.is_some())
    }

    /// Returns whether the existing copy record is signed, or `None` if it must be rewritten.
    ///
    /// A record must be rewritten if it differs from `record`, or if `signer` has not signed it.
    /// The key signs only bytes that this process writes, never bytes that another writer has
    /// stored.
    async fn check_existing_copy_record(
        &self,
        key: &Path,
        record: &CopyRecord,
        signer: Option<&SigningKey>,
    ) -> Result<Option<bool>> {
        let read = |key, limit| async move {
            match self.read_small_object(&key, limit).await {
                Err(Error::Damaged { .. }) => Ok(None),
                read => none_if_missing(read),
            }
        };
        let Some(bytes) = read(key.clone(), CopyRecord::MAX_BYTES).await? else { return Ok(None) };
        let signature = read(layout::signature_of(key), MAX_MINISIGN_FILE_BYTES).await?;
        if !matches_copy_record(key, &bytes, record) {
            return Ok(None);
        }

        let Some(signer) = signer else { return Ok(Some(signature.is_some())) };
        let public = signer.public_key()?;
        let subject = SignatureSubject::copy_record(&record.copy_of);
        let is_valid = signature.is_some_and(|text| public.verify(&subject, &bytes, &text).is_ok());
        Ok(is_valid.then_some(true))
    }

    /// Returns `true` if a trusted record shows that backups were copied from the repository
    /// `origin_id`. If a public key is configured, the record must be signed.
    async fn has_copy_record(&self, cluster: &ClusterName, origin_id: &str) -> Result<bool> {
        let Some(key) = layout::copy_record(cluster, origin_id) else { return Ok(false) };
        let cache_key = (cluster.clone(), origin_id.to_owned());
        let mut cache = self.copy_record_cache.lock().await;
        if let Some(copied) = cache.get(&cache_key) {
            return Ok(*copied);
        }

        let expected = CopyRecord {
            copy_of: origin_id.to_owned(),
            repository_id: self.id().to_owned(),
            cluster: cluster.clone(),
            written_at: DateTime::UNIX_EPOCH,
        };
        let subject = SignatureSubject::copy_record(origin_id);
        let copied = match self.read_signed_object(&key, CopyRecord::MAX_BYTES, &subject).await {
            Ok(bytes) => matches_copy_record(&key, &bytes, &expected),
            Err(error) if error.store_fault().is_some_and(StoreFault::is_transient) => {
                return Err(error);
            }
            Err(_) => false,
        };

        // Limit the cache, because an attacker with write access can invent any number of IDs.
        if cache.len() < 64 {
            cache.insert(cache_key, copied);
        }
        Ok(copied)
    }
}

/// Returns `true` if `bytes` decode to the `expected` record, ignoring its timestamp.
fn matches_copy_record(key: &Path, bytes: &[u8], expected: &CopyRecord) -> bool {
    CopyRecord::decode(key, bytes)
        .is_ok_and(|stored| CopyRecord { written_at: expected.written_at, ..stored } == *expected)
}
