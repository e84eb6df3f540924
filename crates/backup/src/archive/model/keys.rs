//! The signing key and the local state from which a simulated host gets the secrets of checksums.

use std::sync::LazyLock;

use etcdr_repository::{ChecksumKeys, RememberedSecret, SigningKey, sign};
use etcdr_schemas::checksums::ChecksumSecret;
use etcdr_schemas::stream::SegmentHeader;

/// The signing keys in the order of their rotation.
static SIGNING_KEYS: LazyLock<[SigningKey; 4]> = LazyLock::new(|| {
    [(); 4].map(|()| SigningKey::parse(&sign::generate().unwrap().secret_file, "a key").unwrap())
});

#[derive(Default)]
pub(super) struct HostKeys {
    /// The index of the host's signing key, if it has one.
    pub(super) generation: Option<usize>,
    remembered: Vec<RememberedSecret>,
}

impl HostKeys {
    pub(super) fn signing_key(&self) -> Option<&'static SigningKey> {
        self.generation.map(|index| &SIGNING_KEYS[index % SIGNING_KEYS.len()])
    }

    /// Returns the keys with which a process on the host opens the repository.
    pub(super) fn open(&self) -> ChecksumKeys {
        ChecksumKeys::new(self.signing_key(), &self.remembered)
    }

    /// Returns the secret for a new manifest or timeline, which the host then remembers.
    pub(super) fn secret_for_writing(&mut self) -> Option<ChecksumSecret> {
        let secret = self.open().secret_for_writing("", self.signing_key()?);
        self.remember(Some(secret));
        Some(secret)
    }

    pub(super) fn remember(&mut self, secret: Option<ChecksumSecret>) {
        let Some(secret) = secret else { return };
        let remembered = RememberedSecret { repository_id: String::new(), secret };
        if !self.remembered.contains(&remembered) {
            self.remembered.insert(0, remembered);
        }
    }

    pub(super) fn forget(&mut self) {
        self.remembered.clear();
    }
}

/// Returns a header as a process with `keys` reads it.
pub(super) fn read_header(header: &SegmentHeader, keys: &ChecksumKeys) -> SegmentHeader {
    let mut header = header.clone();
    keys.unlock(&mut header);
    header
}
