//! Writes, signs and verifies `etcdr.json`.
//!
//! The signature shows that the recipients were set by the holder of the signing key, rather than
//! by an attacker with write access to the storage backend.
//!
//! The file and its signature cannot be replaced together. Before the file changes, its next
//! signature is therefore added to the untrusted comment of the current one. Whichever write is the
//! last to succeed, the signature file has a valid signature.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use chrono::{DateTime, Utc};
use etcdr_schemas::Sha256Digest;
use etcdr_schemas::repository::RepositoryInfo;
use object_store::path::Path;
use object_store::{ObjectStore, PutMode, PutOptions, PutPayload};

use super::Repository;
use crate::error::{Error, Result, StoreFault, WRITE_OPERATION};
use crate::keys::Recipients;
use crate::layout;
use crate::sign::{MAX_MINISIGN_FILE_BYTES, PublicKey, SignatureSubject, SigningKey};
use crate::store::objects::{WriteCondition, create, put, read_small_object};
use crate::store::retry::{RetryPolicy, with_retries, with_timeout};

/// The result of verifying the signature of `etcdr.json`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InfoSignature {
    /// The file is unsigned, or no trusted key is configured.
    Absent,
    /// The signature is valid.
    Good {
        /// The time of signing, according to the signer's clock.
        signed_at: DateTime<Utc>,
    },
    /// The signature was not made by a trusted key, or does not match the file.
    Bad {
        /// The reason that verification failed.
        reason: String,
    },
}

impl Repository {
    /// Verifies the signature of `etcdr.json`, as the file was when the repository was opened.
    /// Trusts the configured public key and the public key of `signer`, this host's signing key.
    ///
    /// # Errors
    /// Returns [`Error::Store`] if the signature cannot be read.
    pub async fn info_signature(&self, signer: Option<&SigningKey>) -> Result<InfoSignature> {
        let signer_public_key = signer.map(SigningKey::public_key).transpose()?;
        let keys: Vec<PublicKey> =
            self.public_key.iter().cloned().chain(signer_public_key).collect();
        self.info_signature_of(&keys).await
    }

    /// Verifies the signature of `etcdr.json`, trusting only the given `keys`.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::info_signature`].
    pub async fn info_signature_of(&self, keys: &[PublicKey]) -> Result<InfoSignature> {
        if keys.is_empty() {
            return Ok(InfoSignature::Absent);
        }

        let signature = match self.read_info_signature().await {
            Ok(Some(signature)) => signature,
            Ok(None) => return Ok(InfoSignature::Absent),
            Err(Error::Damaged { reason, .. }) => return Ok(InfoSignature::Bad { reason }),
            Err(error) => return Err(error),
        };

        let mut reason = String::new();
        for public_key in keys {
            match public_key.verify_repository_info(self.id(), &self.info_bytes, &signature) {
                Ok(seconds) => match DateTime::from_timestamp(seconds, 0) {
                    Some(signed_at) => return Ok(InfoSignature::Good { signed_at }),
                    None => "the signature has an invalid timestamp".clone_into(&mut reason),
                },
                Err(error) => reason = error.to_string(),
            }
        }
        Ok(InfoSignature::Bad { reason })
    }

    /// Returns the signature that applies to `etcdr.json` as it was opened, if the file is signed.
    async fn read_info_signature(&self) -> Result<Option<Vec<u8>>> {
        let file =
            match self.read_small_object(&info_signature_key(), MAX_MINISIGN_FILE_BYTES).await {
                Err(error) if error.store_fault() == Some(StoreFault::Missing) => return Ok(None),
                other => other?,
            };
        let (comment, _) = split_comment(&file);
        let next = comment.strip_prefix(next_signature_prefix(&self.info_bytes).as_bytes());
        let next = next.and_then(|encoded| STANDARD.decode(encoded).ok());
        Ok(Some(next.unwrap_or_else(|| file.to_vec())))
    }

    /// Replaces the recipients in `etcdr.json`, signs the file if `signer` is given, and returns
    /// the updated repository.
    ///
    /// # Errors
    /// Returns [`Error::BadKey`] if the file is signed and `signer` is `None`, or [`Error::Store`].
    pub async fn change_recipients(
        &self,
        recipients: &Recipients,
        signer: Option<&SigningKey>,
        now: DateTime<Utc>,
    ) -> Result<Self> {
        let current_signature = self.read_info_signature().await?;
        if signer.is_none() && current_signature.is_some() {
            return Err(Error::BadKey {
                origin: "the signing key".to_owned(),
                reason: "etcdr.json is signed and must be signed again, so pass --signing-key"
                    .to_owned(),
            });
        }

        let info = RepositoryInfo {
            recipients: recipients.texts().to_vec(),
            unencrypted: false,
            ..(*self.info).clone()
        };
        let info_bytes = encode_repository_info(&info)?;
        let updated = Self { info: Arc::new(info), info_bytes, ..self.clone() };

        if let (Some(signer), Some(current)) = (signer, &current_signature) {
            let next = STANDARD.encode(updated.new_info_signature(signer, now)?);
            let comment = format!("{}{next}", next_signature_prefix(&updated.info_bytes));
            let both = [comment.as_bytes(), split_comment(current).1].concat();
            self.put_object(&info_signature_key(), &Bytes::from(both)).await?;
        }
        self.put_object(&Path::from(layout::REPOSITORY), &updated.info_bytes).await?;
        if let Some(signer) = signer {
            updated.sign_info(signer, now).await?;
        }
        Ok(updated)
    }

    /// Signs `etcdr.json`, replacing any existing signature.
    ///
    /// # Errors
    /// Returns [`Error::BadKey`] or [`Error::Store`].
    pub async fn sign_info(&self, signer: &SigningKey, now: DateTime<Utc>) -> Result<()> {
        let text = self.new_info_signature(signer, now)?;
        self.put_object(&info_signature_key(), &Bytes::from(text)).await.map(drop)
    }

    fn new_info_signature(&self, signer: &SigningKey, now: DateTime<Utc>) -> Result<String> {
        let subject = SignatureSubject::repository_info(self.id(), now.timestamp());
        signer.sign(&subject, &self.info_bytes)
    }
}

/// Returns the start of the comment that carries the signature of the file with these contents.
fn next_signature_prefix(info_bytes: &[u8]) -> String {
    format!("untrusted comment: next {} ", Sha256Digest::of(info_bytes))
}

/// Splits a signature file before its first line break.
fn split_comment(file: &[u8]) -> (&[u8], &[u8]) {
    file.split_at(file.iter().position(|byte| *byte == b'\n').unwrap_or(file.len()))
}

fn info_signature_key() -> Path {
    Path::from(layout::REPOSITORY_SIGNATURE)
}

// Creation of `etcdr.json`, which also tests whether the backend supports conditional writes.

/// The maximum size of `etcdr.json`.
const MAX_REPOSITORY_INFO_BYTES: u64 = 1 << 20;

/// Creates `etcdr.json`, and returns the contents that were written, both parsed and as bytes.
///
/// Checks for an existing file first. On a backend that ignores conditional writes, a second `init`
/// would otherwise replace the recipients, and newer snapshots would need different decryption keys
/// than older ones.
///
/// # Errors
/// Returns [`Error::AlreadyExists`] if the file exists, or [`Error::Store`].
pub(super) async fn create_info_file(
    store: &dyn ObjectStore,
    key: &Path,
    patience: &RetryPolicy,
    info: RepositoryInfo,
) -> Result<(RepositoryInfo, Bytes)> {
    let already_exists = || Error::AlreadyExists { key: key.to_string() };
    match read_small_object(store, key, MAX_REPOSITORY_INFO_BYTES, patience).await {
        Ok(_) | Err(Error::Damaged { .. }) => return Err(already_exists()),
        Err(error) if error.store_fault() == Some(StoreFault::Missing) => {}
        Err(error) => return Err(error),
    }

    let (conditional_info, json) = with_conditional_writes(&info, true)?;
    let created = create(store, key, &json, patience, WriteCondition::Kept).await;
    let supports_condition = match created {
        Ok(_) => enforces_conditional_create(store, key, &json, patience).await?,
        Err(error) if is_conditional_put_unsupported(&error) => false,
        Err(error) => return Err(error),
    };

    let (written, json) = if supports_condition {
        (conditional_info, json)
    } else {
        let (unconditional_info, json) = with_conditional_writes(&info, false)?;
        put(store, key, &json, patience).await?;
        (unconditional_info, json)
    };

    // A concurrent `init` may have overwritten the file.
    match read_small_object(store, key, MAX_REPOSITORY_INFO_BYTES, patience).await? {
        stored if stored == json => Ok((written, stored)),
        _ => Err(already_exists()),
    }
}

/// Returns `true` if the storage backend rejects a second conditional write to an existing key.
async fn enforces_conditional_create(
    store: &dyn ObjectStore,
    key: &Path,
    json: &Bytes,
    patience: &RetryPolicy,
) -> Result<bool> {
    with_retries(patience, || async {
        let options = PutOptions::from(PutMode::Create);
        let second_write = store.put_opts(key, PutPayload::from(json.clone()), options);
        match with_timeout(patience, WRITE_OPERATION, key, second_write).await {
            Ok(_) => Ok(false),
            // The backend reports that the object exists, or forbids all overwrites.
            Err(error) if error.store_fault().is_some_and(StoreFault::is_protected) => Ok(true),
            Err(error) if is_conditional_put_unsupported(&error) => Ok(false),
            Err(error) => Err(error),
        }
    })
    .await
}

/// Returns `true` if the error shows that conditional writes are not implemented, such as an
/// unsupported header or a file system without hard links.
fn is_conditional_put_unsupported(error: &Error) -> bool {
    error.store_fault().is_some_and(StoreFault::lacks_conditional_writes)
}

/// Returns a copy of `info` with `conditional_writes` set, along with its JSON encoding.
fn with_conditional_writes(
    info: &RepositoryInfo,
    supported: bool,
) -> Result<(RepositoryInfo, Bytes)> {
    let info = RepositoryInfo { conditional_writes: Some(supported), ..info.clone() };
    let bytes = encode_repository_info(&info)?;
    Ok((info, bytes))
}

/// Encodes `info` as the contents of `etcdr.json`.
fn encode_repository_info(info: &RepositoryInfo) -> Result<Bytes> {
    let mut json = serde_json::to_vec_pretty(info)
        .map_err(|error| Error::Worker(format!("cannot write etcdr.json: {error}")))?;
    json.push(b'\n');
    Ok(json.into())
}
