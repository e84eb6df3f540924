//! The encryption of temporary files.

use std::{fmt, io};

use chacha20::ChaCha20;
use chacha20::cipher::{KeyIvInit as _, StreamCipher as _, StreamCipherSeek as _};

/// The key of one temporary file, which exists only in this process's memory.
///
/// The cipher is ChaCha20, with the file offset as the position in the key stream. It hides the
/// blocks that a deleted file leaves on the disk. It does not authenticate them, and an offset that
/// is written twice reveals the XOR of the two contents.
#[derive(Clone, Copy)]
pub struct TemporaryKey {
    key: [u8; 32],
    nonce: u8,
}

impl fmt::Debug for TemporaryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TemporaryKey")
    }
}

impl TemporaryKey {
    /// Creates a key from random bytes that no other file uses.
    #[must_use]
    pub const fn new(random: [u8; 32]) -> Self {
        Self { key: random, nonce: 0 }
    }

    /// Returns the key for one more file.
    #[must_use]
    pub(crate) const fn successor(self) -> Self {
        Self { nonce: self.nonce.wrapping_add(1), ..self }
    }

    /// Encrypts or decrypts `bytes`, which belong at `offset`. Fails beyond 256 GiB.
    pub(crate) fn apply(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let mut cipher = ChaCha20::new(&self.key.into(), &[self.nonce; 12].into());
        let applied = cipher.try_seek(offset).and_then(|()| cipher.try_apply_keystream(bytes));
        applied.map_err(|_| io::ErrorKind::FileTooLarge.into())
    }
}
