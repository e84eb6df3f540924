//! Encodes, writes, signs, reads and lists small JSON records.
//!
//! Records include locks, pauses, holds, timelines, recovery plans, copy records and deletion log
//! pages. Each record's own module defines its meaning, and whether the record or its signature is
//! written first.

use bytes::Bytes;
use etcdr_schemas::claim::{ClaimRecord, MAX_CLAIM_BYTES};
use etcdr_schemas::hold::{Hold, MAX_HOLD_BYTES};
use etcdr_schemas::pause::{MAX_PAUSE_BYTES, PauseRecord};
use etcdr_schemas::recovery::{LossAcceptance, LossDeclaration, MAX_RECOVERY_BYTES, RecoveryPlan};
use etcdr_schemas::repository::{AgentRecipients, CopyRecord};
use etcdr_schemas::stream::TimelineRecord;
use futures_util::StreamExt as _;
use object_store::ObjectMeta;
use object_store::path::Path;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{Error, Result, StoreFault};
use crate::layout;
use crate::repository::Repository;
use crate::sign::{MAX_MINISIGN_FILE_BYTES, SignatureSubject, SigningKey};
use crate::store::objects::VerifiedWrite;
use crate::store::retry::with_retries;

/// A type that is stored in the repository as a small JSON object.
pub(crate) trait JsonRecord: Serialize + DeserializeOwned {
    /// The name of the record type in error messages.
    const NAME: &str;
    /// The maximum size of the encoded record.
    const MAX_BYTES: u64 = 64 << 10;
    /// Whether to pretty-print the JSON for human readers.
    const PRETTY: bool = true;

    /// Encodes the record as JSON. Fails if the result would be too large to read back.
    fn encode(&self, key: &Path) -> Result<Bytes> {
        let json =
            if Self::PRETTY { serde_json::to_vec_pretty(self) } else { serde_json::to_vec(self) };
        let json = json.map_err(|error| Error::Worker(format!("cannot write JSON: {error}")))?;

        if json.len() as u64 > Self::MAX_BYTES {
            let reason = format!("the {} would exceed the size limit", Self::NAME);
            return Err(Error::damaged(key, reason));
        }
        Ok(json.into())
    }

    /// Decodes a record from JSON. `key` identifies the object in errors.
    fn decode(key: &Path, json: &[u8]) -> Result<Self> {
        serde_json::from_slice(json)
            .map_err(|error| Error::damaged(key, format!("not a valid {}: {error}", Self::NAME)))
    }
}

impl JsonRecord for ClaimRecord {
    const NAME: &str = "lock record";
    const MAX_BYTES: u64 = MAX_CLAIM_BYTES;
    const PRETTY: bool = false;
}

impl JsonRecord for PauseRecord {
    const NAME: &str = "pause record";
    const MAX_BYTES: u64 = MAX_PAUSE_BYTES;
    const PRETTY: bool = false;
}

impl JsonRecord for AgentRecipients {
    const NAME: &str = "recipient list";
    const PRETTY: bool = false;
}

impl JsonRecord for Hold {
    const NAME: &str = "hold";
    const MAX_BYTES: u64 = MAX_HOLD_BYTES;
}

impl JsonRecord for TimelineRecord {
    const NAME: &str = "timeline record";
}

impl JsonRecord for CopyRecord {
    const NAME: &str = "copy record";
}

impl JsonRecord for LossAcceptance {
    const NAME: &str = "acceptance of a loss";
}

impl JsonRecord for LossDeclaration {
    const NAME: &str = "data loss declaration";
    const MAX_BYTES: u64 = MAX_RECOVERY_BYTES;
}

impl JsonRecord for RecoveryPlan {
    const NAME: &str = "recovery plan";
    const MAX_BYTES: u64 = MAX_RECOVERY_BYTES;
}

impl Repository {
    /// Reads and decodes an unsigned record.
    pub(crate) async fn read_record<T: JsonRecord>(&self, key: &Path) -> Result<T> {
        T::decode(key, &self.read_small_object(key, T::MAX_BYTES).await?)
    }

    /// Reads an object, and verifies its signature if a public key is configured.
    pub(crate) async fn read_signed_object(
        &self,
        key: &Path,
        limit: u64,
        subject: &SignatureSubject,
    ) -> Result<Bytes> {
        let bytes = self.read_small_object(key, limit).await?;
        self.verify_object_signature(key, subject, &bytes).await?;
        Ok(bytes)
    }

    /// Verifies the signature of the object at `key` if a public key is configured. Fails with
    /// [`Error::Damaged`] if the signature is missing or does not match `bytes`.
    pub(crate) async fn verify_object_signature(
        &self,
        key: &Path,
        subject: &SignatureSubject,
        bytes: &[u8],
    ) -> Result<()> {
        let Some(public_key) = &self.public_key else { return Ok(()) };

        let signature = none_if_missing(
            self.read_small_object(&layout::signature_of(key), MAX_MINISIGN_FILE_BYTES).await,
        )?;
        let signature = signature.ok_or_else(|| Error::damaged(key, "it is not signed"))?;
        let verified = public_key.verify(subject, bytes, &signature);
        verified.map_err(|error| Error::damaged(key, format!("invalid signature: {error}")))
    }

    /// Creates a record with a conditional write. Returns `false` if another writer created it
    /// first.
    pub(crate) async fn create_record(&self, key: &Path, record: &impl JsonRecord) -> Result<bool> {
        was_created(self.create_object(key, &record.encode(key)?).await)
    }

    /// Writes a record, overwriting any existing object.
    pub(crate) async fn put_record(&self, key: &Path, record: &impl JsonRecord) -> Result<()> {
        self.put_object(key, &record.encode(key)?).await.map(drop)
    }

    /// Writes or overwrites the signature of a record. Does nothing if `signer` is `None`.
    pub(crate) async fn sign_record(
        &self,
        key: &Path,
        record: &impl JsonRecord,
        subject: &SignatureSubject,
        signer: Option<&SigningKey>,
    ) -> Result<()> {
        let Some(signer) = signer else { return Ok(()) };
        let text = signer.sign(subject, &record.encode(key)?)?;
        self.put_object(&layout::signature_of(key), &Bytes::from(text)).await.map(drop)
    }

    /// Lists the objects under `prefix`, and returns the first `limit` values that `parse` accepts.
    pub(crate) async fn list_records<T>(
        &self,
        prefix: &Path,
        limit: usize,
        parse: impl Fn(ObjectMeta) -> Option<T>,
    ) -> Result<Vec<T>> {
        with_retries(&self.retry_policy, || async {
            let mut entries = self.list_prefix(prefix);
            let mut records = Vec::new();
            while records.len() < limit
                && let Some(entry) = entries.next().await
            {
                records.extend(parse(entry?));
            }
            Ok(records)
        })
        .await
    }

    /// Lists the objects under `prefix`, and returns the greatest value that `parse` accepts.
    pub(crate) async fn last_record<T: Ord>(
        &self,
        prefix: &Path,
        parse: impl Fn(ObjectMeta) -> Option<T>,
    ) -> Result<Option<T>> {
        with_retries(&self.retry_policy, || async {
            let mut entries = self.list_prefix(prefix);
            let mut last = None;
            while let Some(entry) = entries.next().await {
                last = last.max(parse(entry?));
            }
            Ok(last)
        })
        .await
    }
}

/// Converts a "not found" error into `Ok(None)`.
pub(crate) fn none_if_missing<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.store_fault() == Some(StoreFault::Missing) => Ok(None),
        result => result.map(Some),
    }
}

/// Converts the result of a conditional write into `true` if it created the object, or `false` if
/// the object already existed.
pub(crate) fn was_created(created: Result<VerifiedWrite>) -> Result<bool> {
    match created {
        Ok(_) => Ok(true),
        Err(Error::AlreadyExists { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}
