//! Recognizes chunks and segments whose SHA-256 this process has computed, as in a read-back or a
//! second pass, so that they need not be hashed again.
//!
//! Bytes are recognized by their GMAC tags, which are many times faster to compute. The key is
//! random, and neither it nor a tag leaves this module. Other bytes therefore have the same tags
//! with a probability below 2^-100, even if an attacker chooses them.

use std::collections::BTreeMap;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use etcdr_schemas::Sha256Digest;

use crate::hashing::Hasher;
use crate::keys::temporary_key;

/// The size below which a second hash is too cheap to avoid.
const MIN_REMEMBERED_BYTES: usize = 256 << 10;
/// The number of digests that are remembered. They cover 16 GiB of chunks, and take 2 MB.
const MAX_REMEMBERED_DIGESTS: usize = 4096;

type Tag = [u8; 16];

/// The length and the tag of each part of some bytes.
#[derive(Clone, Default)]
pub(crate) struct Fingerprint(Vec<(usize, Option<Tag>)>);

impl Fingerprint {
    pub(crate) fn add(&mut self, part: &[u8]) {
        self.0.push((part.len(), tag_of(part)));
    }

    /// Records that `digest` has been computed from the added bytes.
    pub(crate) fn remember(self, digest: Sha256Digest) {
        let mut remembered = remembered();
        if remembered.len() >= MAX_REMEMBERED_DIGESTS {
            remembered.clear();
        }
        remembered.insert(digest, self);
    }

    fn matches(&self, mut bytes: &[u8]) -> bool {
        let matches_next = |&(len, tag): &(usize, Option<Tag>)| {
            tag.is_some() && bytes.split_off(..len).and_then(tag_of) == tag
        };
        self.0.iter().all(matches_next) && bytes.is_empty()
    }
}

fn tag_of(bytes: &[u8]) -> Option<Tag> {
    static KEY: LazyLock<Option<LessSafeKey>> = LazyLock::new(|| {
        UnboundKey::new(&AES_256_GCM, &temporary_key()).ok().map(LessSafeKey::new)
    });

    // A repeated nonce helps only those who see the tags. Nothing is encrypted.
    let nonce = Nonce::assume_unique_for_key([0; NONCE_LEN]);
    let tag = KEY.as_ref()?.seal_in_place_separate_tag(nonce, Aad::from(bytes), &mut []).ok()?;
    tag.as_ref().try_into().ok()
}

fn remembered() -> MutexGuard<'static, BTreeMap<Sha256Digest, Fingerprint>> {
    static KNOWN: Mutex<BTreeMap<Sha256Digest, Fingerprint>> = Mutex::new(BTreeMap::new());
    KNOWN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns `true` if `digest` is remembered, and was computed from the same `bytes`.
pub(crate) fn is_known(bytes: &[u8], digest: Sha256Digest) -> bool {
    let fingerprint = remembered().get(&digest).cloned();
    fingerprint.is_some_and(|fingerprint| fingerprint.matches(bytes))
}

/// Whether bytes may be checked again, so that it pays to remember their digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Passes {
    One,
    Several,
}

/// Returns the SHA-256 of `bytes`. This is faster if it is `expected`, and was computed before.
pub(crate) fn digest_expecting(
    bytes: &[u8],
    expected: Sha256Digest,
    passes: Passes,
) -> Sha256Digest {
    if is_known(bytes, expected) {
        return expected;
    }

    let mut hasher = Hasher::default();
    hasher.update(bytes);
    let digest = hasher.finish();
    if passes == Passes::Several && bytes.len() >= MIN_REMEMBERED_BYTES {
        let mut fingerprint = Fingerprint::default();
        fingerprint.add(bytes);
        fingerprint.remember(digest);
    }
    digest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_digest_hides_no_change_of_the_bytes() {
        let bytes: Vec<_> = (7u32..70_000).flat_map(u32::to_le_bytes).collect();
        let digest = Sha256Digest::of(&bytes);
        assert_eq!(digest_expecting(&bytes, digest, Passes::One), digest);
        assert!(!is_known(&bytes, digest));
        assert_eq!(digest_expecting(&bytes, digest, Passes::Several), digest);
        assert!(is_known(&bytes, digest));

        let last = bytes.len() - 1;
        let flipped = [0, 150_000, last].map(|offset| {
            let mut changed = bytes.clone();
            changed[offset] ^= 1;
            changed
        });
        let resized = [bytes[..last].to_vec(), [&bytes[..], &[0]].concat(), Vec::new()];
        for part_bytes in [bytes.len(), 100_000] {
            let mut fingerprint = Fingerprint::default();
            bytes.chunks(part_bytes).for_each(|part| fingerprint.add(part));
            fingerprint.remember(digest);

            for (case, changed) in flipped.iter().chain(&resized).enumerate() {
                assert_eq!(
                    digest_expecting(changed, digest, Passes::Several),
                    Sha256Digest::of(changed),
                    "{case}"
                );
                assert!(!is_known(changed, digest) && is_known(&bytes, digest), "{case}");
            }
        }
    }
}
