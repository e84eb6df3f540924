//! Computes the SHA-256 of each chunk of a stream, so that the read-back can recognize the chunks.

use etcdr_schemas::Sha256Digest;

use crate::hashing::Hasher;
use crate::known_digests::Fingerprint;

/// The digests of the complete chunks, and the state of the next one.
#[derive(Default)]
pub(super) struct ChunkDigests {
    chunk_bytes: usize,
    hashed_bytes: usize,
    hasher: Hasher,
    fingerprint: Fingerprint,
    digests: Vec<Sha256Digest>,
}

impl ChunkDigests {
    pub(super) fn new(chunk_bytes: usize) -> Self {
        Self { chunk_bytes, ..Self::default() }
    }

    /// Hashes the next bytes. Each call adds a tag to the fingerprint, so pass large parts.
    pub(super) fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let part;
            (part, bytes) = bytes.split_at(bytes.len().min(self.chunk_bytes - self.hashed_bytes));
            self.hasher.update(part);
            self.fingerprint.add(part);
            self.hashed_bytes += part.len();
            if self.hashed_bytes == self.chunk_bytes {
                self.finish_chunk();
            }
        }
    }

    /// Returns the digests in order, including that of a shorter last chunk.
    pub(super) fn finish(mut self) -> Vec<Sha256Digest> {
        if self.hashed_bytes > 0 {
            self.finish_chunk();
        }
        self.digests
    }

    fn finish_chunk(&mut self) {
        let digest = std::mem::take(&mut self.hasher).finish();
        std::mem::take(&mut self.fingerprint).remember(digest);
        self.digests.push(digest);
        self.hashed_bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::known_digests::is_known;

    #[test]
    fn chunk_digests_are_right_and_remembered_for_any_length() {
        const CHUNK: usize = 1024;
        for chunks in [0, 1, 2, 9] {
            for rest in [0, 1, 128, CHUNK - 1] {
                let len = chunks * CHUNK + rest;
                let bytes: Vec<_> = (0u32..).flat_map(u32::to_le_bytes).take(len).collect();
                let expected: Vec<_> = bytes.chunks(CHUNK).map(Sha256Digest::of).collect();
                for step in [100, 5000] {
                    let mut hasher = ChunkDigests::new(CHUNK);
                    bytes.chunks(step).for_each(|part| hasher.update(part));
                    assert_eq!(hasher.finish(), expected, "{len} {step}");
                }

                for (chunk, digest) in bytes.chunks(CHUNK).zip(&expected) {
                    assert!(is_known(chunk, *digest), "{len}");
                }
            }
        }
    }
}
