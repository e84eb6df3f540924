//! Extracts and rewraps the file key, which is the symmetric key of an age file.
//!
//! The header contains the file key wrapped for each recipient. With the file key, a new header can
//! be written for the same encrypted payload.

use std::cell::RefCell;
use std::collections::HashSet;

use age::secrecy::ExposeSecret as _;
use age::{DecryptError, EncryptError, Identity, Recipient};
use age_core::format::{FileKey as Secret, Stanza};
use age_core::primitives::hkdf;
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;

/// The symmetric key of one age file. It is never printed or stored.
pub(crate) struct AgeFileKey(Secret);

impl AgeFileKey {
    fn from_secret(secret: &Secret) -> Self {
        Self(Secret::new(Box::new(*secret.expose_secret())))
    }

    /// Computes the base64-encoded MAC that ends an age header. `header` is the header up to and
    /// including `---` (age-encryption.org/v1, "Header MAC").
    pub(crate) fn header_mac(&self, header: &[u8]) -> String {
        let key = hkdf(&[], b"header", self.0.expose_secret());
        let key = hmac::Key::new(hmac::HMAC_SHA256, &key);
        STANDARD_NO_PAD.encode(hmac::sign(&key, header))
    }

    /// Returns an adapter that wraps this key for `recipient`, instead of the key that age
    /// generates.
    pub(super) const fn fixed_key_recipient<'a>(
        &'a self,
        recipient: &'a dyn Recipient,
    ) -> FixedKeyRecipient<'a> {
        FixedKeyRecipient { key: self, recipient }
    }
}

/// Opens the file that the key was unwrapped from, without the user's identity, which may need a
/// touch. age still checks the header's MAC.
impl Identity for AgeFileKey {
    fn unwrap_stanza(&self, _: &Stanza) -> Option<Result<Secret, DecryptError>> {
        Some(Ok(Self::from_secret(&self.0).0))
    }
}

/// An age recipient that always wraps one fixed file key.
pub(super) struct FixedKeyRecipient<'a> {
    key: &'a AgeFileKey,
    recipient: &'a dyn Recipient,
}

impl Recipient for FixedKeyRecipient<'_> {
    fn wrap_file_key(&self, _: &Secret) -> Result<(Vec<Stanza>, HashSet<String>), EncryptError> {
        self.recipient.wrap_file_key(&self.key.0)
    }
}

/// Records the file key that an identity unwraps from an age header.
#[derive(Default)]
pub(super) struct FileKeyRecorder(RefCell<Option<AgeFileKey>>);

impl FileKeyRecorder {
    /// Returns an adapter for `identity` that stores the unwrapped file key in this recorder.
    pub(super) const fn recording_identity<'a>(
        &'a self,
        identity: &'a dyn Identity,
    ) -> RecordingIdentity<'a> {
        RecordingIdentity { recorder: self, identity }
    }

    /// Returns the recorded file key, or `None` if no identity unwrapped one.
    pub(super) fn into_key(self) -> Option<AgeFileKey> {
        self.0.into_inner()
    }
}

/// An age identity that passes each file key it unwraps to a [`FileKeyRecorder`].
pub(super) struct RecordingIdentity<'a> {
    recorder: &'a FileKeyRecorder,
    identity: &'a dyn Identity,
}

impl Identity for RecordingIdentity<'_> {
    fn unwrap_stanza(&self, stanza: &Stanza) -> Option<Result<Secret, DecryptError>> {
        self.unwrap_stanzas(std::slice::from_ref(stanza))
    }

    fn unwrap_stanzas(&self, stanzas: &[Stanza]) -> Option<Result<Secret, DecryptError>> {
        let unwrapped = self.identity.unwrap_stanzas(stanzas);
        if let Some(Ok(secret)) = &unwrapped {
            self.recorder.0.replace(Some(AgeFileKey::from_secret(secret)));
        }
        unwrapped
    }
}
