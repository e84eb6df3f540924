//! Computes the SHA-256 of each chunk of a stream, so that the read-back can recognize the chunks.

use etcdr_schemas::Sha256Digest;

use crate::hashing::Hasher;
use crate::known_digests::Fingerprint;

/// The number of equal parts in which a chunk is hashed. Only one part is buffered.
const PARTS_PER_CHUNK: usize = 8;

/// The digests of the complete chunks, and the state of the next one.
#[derive(Default)]
pub(super) struct ChunkDigests {
    part_bytes: usize,
    partial_part: Vec<u8>,
    hashed_parts: usize,
    hasher: Hasher,
    fingerprint: Fingerprint,
    digests: Vec<Sha256Digest>,
}

impl ChunkDigests {
    /// Creates a hasher for chunks of `chunk_bytes`, which must be a multiple of eight.
    pub(super) fn new(chunk_bytes: usize) -> Self {
        Self { part_bytes: chunk_bytes / PARTS_PER_CHUNK, ..Self::default() }
    }

    pub(super) fn update(&mut self, mut bytes: &[u8]) {
        while let Some(end) = bytes.split_off(..self.part_bytes - self.partial_part.len()) {
            self.partial_part.extend_from_slice(end);
            self.hash_part();
            if self.hashed_parts == PARTS_PER_CHUNK {
                self.finish_chunk();
            }
        }
        self.partial_part.extend_from_slice(bytes);
    }

    /// Returns the digests in order, including that of a shorter last chunk.
    pub(super) fn finish(mut self) -> Vec<Sha256Digest> {
        if self.hashed_parts > 0 || !self.partial_part.is_empty() {
            self.hash_part();
            self.finish_chunk();
        }
        self.digests
    }

    fn hash_part(&mut self) {
        self.hasher.update(&self.partial_part);
        self.fingerprint.add(&self.partial_part);
        self.partial_part.clear();
        self.hashed_parts += 1;
    }

    fn finish_chunk(&mut self) {
        let digest = std::mem::take(&mut self.hasher).finish();
        std::mem::take(&mut self.fingerprint).remember(digest);
        self.digests.push(digest);
        self.hashed_parts = 0;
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
