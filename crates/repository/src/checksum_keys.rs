//! Finds and chooses the secrets that encrypt checksums (docs/format.md, "Encrypted checksums").
//!
//! Every object carries its own secret twice: for the holders of the signing key, and for its
//! recipients. No secret can therefore be lost apart from its objects, and none costs a request.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use etcdr_schemas::checksums::{ChecksumSecret, SECRET_BYTES, SecretId, WrappedSecret};
use etcdr_schemas::manifest::{EncryptedChecksums, Encryption, Manifest};
use etcdr_schemas::stream::SegmentHeader;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use crate::bridge;
use crate::error::{Error, Result};
use crate::keys::{EncryptTo, Identities, Recipients};
use crate::sign::SigningKey;

/// The name of a secret in errors.
const SECRET_NAME: &str = "the secret of the checksums";

/// A secret with which a host has encrypted the checksums in a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RememberedSecret {
    /// The ID of the repository.
    pub repository_id: String,
    /// The secret.
    pub secret: ChecksumSecret,
}

/// The secrets that a host knows, and its means to learn others. Clones share what they learn.
#[derive(Clone, Default)]
pub struct ChecksumKeys {
    /// The key that opens the secrets which were wrapped with the host's signing key.
    wrapping_key: Option<ChecksumSecret>,
    /// The secrets from the local state, newest first.
    remembered: Arc<[RememberedSecret]>,
    known: Arc<Mutex<BTreeMap<SecretId, ChecksumSecret>>>,
    /// The decryption keys, which are read only if a manifest needs them.
    identity_files: Vec<String>,
    may_run_plugins: bool,
    /// The copies that the decryption keys have been tried on. The lock is held during an attempt.
    tried: Arc<tokio::sync::Mutex<BTreeSet<SecretCopy>>>,
}

/// A secret, and the recipients that a manifest has encrypted it to.
type SecretCopy = (SecretId, Vec<String>);

impl ChecksumKeys {
    /// Creates the keys of a host that has `signing_key`, and has `remembered` these secrets,
    /// newest first.
    #[must_use]
    pub fn new(signing_key: Option<&SigningKey>, remembered: &[RememberedSecret]) -> Self {
        let wrapping_key = signing_key.map(SigningKey::wrapping_key);
        let keys = Self { wrapping_key, remembered: remembered.into(), ..Self::default() };
        for RememberedSecret { secret, .. } in remembered {
            keys.add(*secret);
        }
        keys
    }

    /// Returns the secret for a new manifest or timeline. The first one comes from the signing
    /// `key`, so all hosts choose it without asking each other. It then outlives that key, so that
    /// the hosts understand each other while only some have a new one.
    #[must_use]
    pub fn secret_for_writing(&self, repository_id: &str, key: &SigningKey) -> ChecksumSecret {
        let own = self.remembered.iter().find(|it| it.repository_id == repository_id);
        let secret = match own {
            Some(remembered) => remembered.secret,
            None => ChecksumSecret::derive(key.wrapping_key().as_bytes(), repository_id),
        };
        self.add(secret);
        secret
    }

    /// Also tries the decryption keys in `files`. A plugin may wait for a hardware key, so only a
    /// command that decrypts data anyway should allow it to run.
    #[must_use]
    pub fn with_identities(self, files: Vec<String>, may_run_plugins: bool) -> Self {
        Self { identity_files: files, may_run_plugins, ..self }
    }

    /// Adds a secret that was obtained elsewhere.
    pub fn add(&self, secret: ChecksumSecret) {
        self.known().insert(secret.id(), secret);
    }

    /// Returns a secret, if it is known or the signing key opens it.
    #[must_use]
    pub fn find(&self, wrapped: &WrappedSecret) -> Option<ChecksumSecret> {
        let known = self.known().get(&wrapped.id).copied();
        known.or_else(|| self.wrapping_key?.open(wrapped).inspect(|secret| self.add(*secret)))
    }

    /// Gives `header` its secret, if that can be found.
    pub fn unlock(&self, header: &mut SegmentHeader) {
        header.known_secret = header.secret.and_then(|wrapped| self.find(&wrapped));
    }

    /// Decrypts the checksums of `manifest`. Without their secret, they stay absent.
    pub(crate) async fn unlock_manifest(&self, manifest: &mut Manifest) {
        let Some(encrypted) = manifest.encrypted_checksums() else { return };
        if let Some(Encryption::Age { recipients }) = &manifest.image.codec.encryption
            && self.find(&encrypted.secret).is_none()
        {
            self.try_identities(&encrypted, recipients).await;
        }
        if let Some(secret) = self.find(&encrypted.secret) {
            manifest.decrypt_checksums(&encrypted, &secret);
        }
    }

    /// Encrypts the checksums of a manifest that is about to be signed with `key`, unless its
    /// snapshot data is not encrypted either.
    pub(crate) async fn encrypt_manifest(
        &self,
        manifest: &mut Manifest,
        repository_id: &str,
        key: &SigningKey,
    ) -> Result<()> {
        let Some(Encryption::Age { recipients }) = &manifest.image.codec.encryption else {
            return Ok(());
        };
        // A re-encrypted copy keeps the checksums that this host cannot decrypt.
        if manifest.has_locked_checksums() {
            return Ok(());
        }

        let secret = self.secret_for_writing(repository_id, key);
        let to = EncryptTo::Recipients(Recipients::parse_allowing_mixed_kinds(recipients)?);
        let encrypt =
            move || to.encrypt(Vec::new(), SECRET_NAME, |out| out.write_all(secret.as_bytes()));
        let for_recipients = bridge::spawn_blocking(&Handle::current(), encrypt).join().await?;

        let encrypted = manifest.encrypt_checksums(&secret, key.wrap(&secret), for_recipients);
        encrypted.map_err(|error| Error::Worker(format!("cannot write JSON: {error}")))
    }

    /// Learns a manifest's secret from the copy for its recipients, unless that has been tried.
    async fn try_identities(&self, encrypted: &EncryptedChecksums, recipients: &[String]) {
        let copy = (encrypted.secret.id, recipients.to_vec());
        let mut tried = self.tried.lock().await;
        if self.identity_files.is_empty() || tried.contains(&copy) {
            return;
        }

        let (keys, file) = (self.clone(), encrypted.for_recipients.0.clone());
        let decrypt = move || keys.decrypt_secret(&file);
        match bridge::spawn_blocking(&Handle::current(), decrypt).join().await {
            Ok(Some(secret)) => self.add(secret),
            Ok(None) => {}
            // The command reports an unusable key when it decrypts the data.
            Err(error) => tracing::debug!(%error, "cannot decrypt the checksums of a manifest"),
        }
        tried.insert(copy);
    }

    fn decrypt_secret(&self, file: &[u8]) -> Result<Option<ChecksumSecret>> {
        let identities = Identities::read(&self.identity_files)?;
        if identities.has_plugin() && !self.may_run_plugins {
            return Ok(None);
        }
        let mut bytes = [0; SECRET_BYTES];
        let read = identities.decrypt(file, SECRET_NAME, &[])?.read_exact(&mut bytes);
        read.map_err(|error| Error::from_io(SECRET_NAME, error))?;
        Ok(Some(ChecksumSecret::from_bytes(bytes)))
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<SecretId, ChecksumSecret>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SigningKey {
    /// Encrypts a secret for the other hosts that have this key.
    #[must_use]
    pub fn wrap(&self, secret: &ChecksumSecret) -> WrappedSecret {
        self.wrapping_key().wrap(secret)
    }
}
