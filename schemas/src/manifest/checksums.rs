//! Moves the checksums of plaintext in a manifest to one encrypted field, and back.
//!
//! All of them are optional. A reader without the secret therefore sees a valid manifest that has
//! less evidence, and still has the verdicts that the save drew from them.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{HashKv, Manifest};
use crate::checksums::{Base64, ChecksumSecret, WrappedSecret};
use crate::digest::Sha256Digest;

/// The name of the manifest field that contains the [`EncryptedChecksums`].
pub(super) const MANIFEST_FIELD: &str = "checksums";

/// The context in which they are encrypted.
const CONTEXT: &str = "manifest";

/// The context in which the SHA-256 of the snapshot file is encrypted.
const IMAGE_CONTEXT: &str = "image";

/// The multiple to which their JSON is padded, because its length counts their digits.
const PADDED_BYTES: usize = 512;

/// The checksums of a manifest, with the two ways to obtain their secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptedChecksums {
    /// The secret, for the hosts that have the signing key.
    pub secret: WrappedSecret,
    /// The secret as an age file, for the snapshot's recipients.
    pub for_recipients: Base64<Vec<u8>>,
    values: Base64<Vec<u8>>,
    /// Absent if the manifest publishes `image.plain_sha256`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    plain_sha256: Option<Base64<Vec<u8>>>,
}

/// The checksums of records, against which a guess could be tested.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct PlainChecksums {
    hash_kv: Option<HashKv>,
    compared: Option<HashKv>,
    /// The ranges of the lineage's fingerprint.
    ranges: Option<Value>,
    /// The positions in the answers about timelines, each with the index of its answer.
    positions: Vec<(usize, Value)>,
}

impl Manifest {
    /// Returns the encrypted checksums, whether or not they have been decrypted. An invalid field
    /// counts as absent, because a restore does not depend on it.
    #[must_use]
    pub fn encrypted_checksums(&self) -> Option<EncryptedChecksums> {
        EncryptedChecksums::deserialize(self.extra.get(MANIFEST_FIELD)?).ok()
    }

    /// Returns `true` if the manifest has encrypted checksums that have not been decrypted.
    #[must_use]
    pub fn has_locked_checksums(&self) -> bool {
        match self.encrypted_checksums() {
            None => false,
            Some(encrypted) if encrypted.plain_sha256.is_some() => {
                self.image.plain_sha256.is_none()
            }
            Some(_) => self.clone().take_plain_checksums() == PlainChecksums::default(),
        }
    }

    /// Makes [`Manifest::to_json`] store the checksums encrypted with `secret`. This value keeps
    /// the plain ones.
    ///
    /// # Errors
    /// Returns any error from serde_json.
    pub fn encrypt_checksums(
        &mut self,
        secret: &ChecksumSecret,
        wrapped: WrappedSecret,
        for_recipients: Vec<u8>,
    ) -> Result<(), serde_json::Error> {
        let mut json = serde_json::to_vec(&self.clone().take_plain_checksums())?;
        json.resize(json.len().next_multiple_of(PADDED_BYTES), b' ');
        let sha256 = self.image.plain_sha256;
        let encrypted = EncryptedChecksums {
            secret: wrapped,
            for_recipients: Base64(for_recipients),
            values: Base64(secret.encrypt(CONTEXT, &json)),
            plain_sha256: sha256.map(|it| Base64(secret.encrypt(IMAGE_CONTEXT, it.as_bytes()))),
        };
        self.extra.insert(MANIFEST_FIELD.to_owned(), serde_json::to_value(encrypted)?);
        Ok(())
    }

    /// Puts the checksums back in their places. They stay absent if `secret` cannot decrypt them.
    pub fn decrypt_checksums(&mut self, encrypted: &EncryptedChecksums, secret: &ChecksumSecret) {
        let Some(json) = secret.decrypt(CONTEXT, &encrypted.values.0) else { return };
        let Ok(plain) = serde_json::from_slice::<PlainChecksums>(&json) else { return };

        if let Some(Base64(bytes)) = &encrypted.plain_sha256
            && let Some(Ok(bytes)) = secret.decrypt(IMAGE_CONTEXT, bytes).map(Vec::try_into)
        {
            self.image.plain_sha256 = Some(Sha256Digest::from_bytes(bytes));
        }
        self.hash_kv = plain.hash_kv;
        if let Some(agreement) = &mut self.agreement {
            agreement.compared = plain.compared;
        }
        if let Some((fingerprint, ranges)) = self.stored_fingerprint().zip(plain.ranges) {
            fingerprint.insert("ranges".to_owned(), ranges);
        }
        for (index, position) in plain.positions {
            if let Some(Value::Object(answer)) = self.stored_answers().get_mut(index) {
                answer.insert("position".to_owned(), position);
            }
        }
    }

    /// Removes the plain value of each checksum that is stored encrypted.
    pub(super) fn remove_encrypted_checksums(&mut self) {
        let Some(encrypted) = self.encrypted_checksums() else { return };
        self.take_plain_checksums();
        if encrypted.plain_sha256.is_some() {
            self.image.plain_sha256 = None;
        }
    }

    fn take_plain_checksums(&mut self) -> PlainChecksums {
        let mut positions = Vec::new();
        for (index, answer) in self.stored_answers().iter_mut().enumerate() {
            if let Some(position) = answer.as_object_mut().and_then(|it| it.remove("position")) {
                positions.push((index, position));
            }
        }
        PlainChecksums {
            hash_kv: self.hash_kv.take(),
            compared: self.agreement.as_mut().and_then(|agreement| agreement.compared.take()),
            ranges: self.stored_fingerprint().and_then(|fingerprint| fingerprint.remove("ranges")),
            positions,
        }
    }

    fn stored_fingerprint(&mut self) -> Option<&mut serde_json::Map<String, Value>> {
        self.extra.get_mut("lineage")?.get_mut("fingerprint")?.as_object_mut()
    }

    fn stored_answers(&mut self) -> &mut [Value] {
        match self.extra.get_mut("timelines") {
            Some(Value::Array(answers)) => answers,
            _ => &mut [],
        }
    }
}
