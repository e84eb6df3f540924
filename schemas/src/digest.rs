//! SHA-256 that can resume from a saved state. This is the only kind of digest that etcdr stores.
//!
//! The compression function comes from the `sha2` crate. This module exposes the state between
//! blocks as [`Sha256State`]. Given the state at each section boundary, the sections of a stream
//! can be hashed in parallel and still produce the digest of the whole stream.
//!
//! ```
//! use etcdr_schemas::Sha256Digest;
//!
//! assert!(Sha256Digest::of(b"abc").to_string().starts_with("ba7816bf"));
//! ```

use std::array::from_fn;
use std::fmt;
use std::slice::from_ref;
use std::str::FromStr;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sha2::block_api::compress256;

/// The size of a SHA-256 input block.
const BLOCK_BYTES: usize = 64;

type Block = [u8; BLOCK_BYTES];

/// The eight 32-bit words of the SHA-256 state.
type StateWords = [u32; 8];

/// A SHA-256 digest, printed and parsed as 64 lowercase hex digits.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Sha256Digest([u8; 32]);

impl Sha256Digest {
    /// The length of a digest in bytes, which is also the length of a snapshot file's trailer.
    pub const LEN: usize = 32;

    /// Creates a digest from its raw bytes.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Computes the SHA-256 digest of `data`.
    #[must_use]
    pub fn of(data: &[u8]) -> Self {
        let mut hasher = RunningSha256::new();
        hasher.update(data);
        hasher.finish()
    }

    /// Returns the raw bytes of the digest.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Display for Sha256Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for Sha256Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The error returned when parsing a digest from text that is not 64 hex digits.
#[derive(Debug, thiserror::Error)]
#[error("invalid SHA-256 checksum {0:?}: expected 64 hex digits")]
pub struct ParseDigestError(String);

impl FromStr for Sha256Digest {
    type Err = ParseDigestError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let error = || ParseDigestError(text.chars().take(80).collect());
        if text.len() != 64 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(error());
        }

        let mut bytes = [0u8; 32];
        for (byte, pair) in bytes.iter_mut().zip(text.as_bytes().as_chunks::<2>().0) {
            let pair = std::str::from_utf8(pair).map_err(|_| error())?;
            *byte = u8::from_str_radix(pair, 16).map_err(|_| error())?;
        }
        Ok(Self(bytes))
    }
}

impl Serialize for Sha256Digest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Sha256Digest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

impl JsonSchema for Sha256Digest {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Sha256Digest".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "string", "pattern": "^[0-9a-f]{64}$" })
    }
}

/// An incremental SHA-256 hasher.
///
/// Cloning the hasher forks its state. A single pass over a snapshot can therefore produce both
/// etcd's checksum, which excludes the trailer, and the digest of the whole file.
#[derive(Clone)]
pub struct RunningSha256 {
    /// The state after the last complete block.
    state: Sha256State,
    /// The total number of input bytes so far.
    length: u64,
    /// The input after the last complete block. Only the first `buffered_len()` bytes are valid.
    buffer: [u8; BLOCK_BYTES],
}

impl RunningSha256 {
    /// Creates a hasher with no input.
    #[must_use]
    pub const fn new() -> Self {
        Self { state: Sha256State::INITIAL, length: 0, buffer: [0; BLOCK_BYTES] }
    }

    /// Returns the number of valid bytes in `buffer`.
    fn buffered_len(&self) -> usize {
        usize::from(self.length.to_le_bytes()[0]) % BLOCK_BYTES
    }

    /// Adds `data` to the hash.
    pub fn update(&mut self, mut data: &[u8]) {
        let buffered_len = self.buffered_len();
        self.length = self.length.wrapping_add(data.len() as u64);

        if buffered_len > 0 {
            let (head, tail) = data.split_at(data.len().min(BLOCK_BYTES - buffered_len));
            self.buffer[buffered_len..][..head.len()].copy_from_slice(head);
            if buffered_len + head.len() < BLOCK_BYTES {
                return;
            }
            (self.state, data) = (self.state.hash_blocks(&[self.buffer]), tail);
        }

        let (blocks, rest) = data.as_chunks();
        self.state = self.state.hash_blocks(blocks);
        self.buffer[..rest.len()].copy_from_slice(rest);
    }

    /// Returns the current state, or `None` if the input does not end on a block boundary.
    #[must_use]
    pub fn state(&self) -> Option<Sha256State> {
        (self.buffered_len() == 0).then_some(self.state)
    }

    /// Skips `bytes` of input that were hashed elsewhere, and resumes from the resulting `state`.
    /// The skipped input must be whole blocks, hashed starting from this hasher's current state.
    pub const fn skip(&mut self, bytes: u64, state: Sha256State) {
        self.state = state;
        self.length = self.length.wrapping_add(bytes);
    }

    /// Returns the digest of all input.
    #[must_use]
    pub fn finish(mut self) -> Sha256Digest {
        let bit_length = self.length.wrapping_mul(8).to_be_bytes();
        let buffered_len = self.buffered_len();

        // The padding is a 1 bit, then zeros, then the length in the last 8 bytes of a block.
        let mut final_blocks = [[0; BLOCK_BYTES]; 2];
        let bytes = final_blocks.as_flattened_mut();
        bytes[..buffered_len].copy_from_slice(&self.buffer[..buffered_len]);
        bytes[buffered_len] = 0x80;
        let block_count = (buffered_len + 1 + bit_length.len()).div_ceil(BLOCK_BYTES);
        bytes[block_count * BLOCK_BYTES - bit_length.len()..][..bit_length.len()]
            .copy_from_slice(&bit_length);

        self.state = self.state.hash_blocks(&final_blocks[..block_count]);
        Sha256Digest(self.state.to_bytes())
    }
}

impl Default for RunningSha256 {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for RunningSha256 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RunningSha256")
    }
}

/// The intermediate state of SHA-256 at a 64-byte block boundary: the hash value `H(i)` in FIPS
/// 180-4. The digest of a stream can be computed from this state and the rest of the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sha256State(StateWords);

impl Sha256State {
    /// The length of a serialized state in bytes.
    pub const LEN: usize = 32;

    /// The state before the first block (FIPS 180-4, 5.3.3).
    const INITIAL: Self = Self([
        0x6a09_e667,
        0xbb67_ae85,
        0x3c6e_f372,
        0xa54f_f53a,
        0x510e_527f,
        0x9b05_688c,
        0x1f83_d9ab,
        0x5be0_cd19,
    ]);

    /// Serializes the state as eight big-endian words.
    #[must_use]
    pub fn to_bytes(self) -> [u8; Self::LEN] {
        from_fn(|index| self.0[index / 4].to_be_bytes()[index % 4])
    }

    /// Deserializes a state written by [`Self::to_bytes`].
    #[must_use]
    pub fn from_bytes(bytes: &[u8; Self::LEN]) -> Self {
        Self(from_fn(|word| u32::from_be_bytes(from_fn(|byte| bytes[word * 4 + byte]))))
    }

    /// Returns the state after hashing `blocks`.
    fn hash_blocks(mut self, blocks: &[Block]) -> Self {
        compress256(&mut self.0, blocks);
        self
    }

    /// Hashes two sections of the same length, each from its state in `before`, and returns the
    /// resulting states. A trailing partial block is ignored.
    ///
    /// Each round depends on the previous one, so interleaved blocks let the CPU overlap the two
    /// sections. This is about 25% faster on a Zen 3.
    #[must_use]
    pub fn advance_pair(before: [Self; 2], sections: [&[u8]; 2]) -> [Self; 2] {
        let [mut first, mut second] = before;
        let [mut first_blocks, mut second_blocks] = sections.map(|section| section.as_chunks().0);
        while let ([first_block, first_rest @ ..], [second_block, second_rest @ ..]) =
            (first_blocks, second_blocks)
        {
            compress256(&mut first.0, from_ref(first_block));
            compress256(&mut second.0, from_ref(second_block));
            (first_blocks, second_blocks) = (first_rest, second_rest);
        }
        [first, second]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standard_test_vector_prints_and_parses() {
        let digest = Sha256Digest::of(b"abc");
        let text = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        assert_eq!(digest.to_string(), text);
        assert_eq!(text.parse::<Sha256Digest>().unwrap(), digest);
    }

    #[test]
    fn digest_matches_sha2_for_any_length_and_chunking() {
        use sha2::Digest as _;
        let bytes: Vec<u8> = (0..2000u32).map(|index| (index * index).to_le_bytes()[0]).collect();
        for length in 0..bytes.len() {
            let mut hasher = RunningSha256::new();
            let data = &bytes[..length];
            data.chunks(length % 199 + 1).for_each(|chunk| hasher.update(chunk));
            assert_eq!(hasher.state().is_some(), length % 64 == 0);
            assert_eq!(hasher.finish().as_bytes()[..], sha2::Sha256::digest(data)[..], "{length}");
        }
    }

    #[test]
    fn invalid_hex_is_rejected() {
        let cases = ["", "00", &"g".repeat(64), &"é".repeat(32), &"+f".repeat(32), &"0".repeat(65)];
        for text in cases {
            assert!(text.parse::<Sha256Digest>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn stored_states_resume_to_the_digest_of_the_whole_stream() {
        use sha2::Digest as _;
        let bytes: Vec<u8> = (0..5000u32).map(|index| (index * index).to_le_bytes()[0]).collect();
        for blocks in [0, 1, 7, 21] {
            let (hashed, rest) = bytes.split_at(2 * blocks * BLOCK_BYTES);
            let (first, second) = hashed.split_at(blocks * BLOCK_BYTES);
            let mut writer = RunningSha256::new();
            writer.update(first);
            let middle = Sha256State::from_bytes(&writer.state().unwrap().to_bytes());

            let [after_first, end] =
                Sha256State::advance_pair([Sha256State::INITIAL, middle], [first, second]);
            assert_eq!(after_first, middle, "{blocks}");

            let mut reader = RunningSha256::new();
            reader.skip(hashed.len() as u64, end);
            reader.update(rest);
            assert_eq!(reader.finish().as_bytes()[..], sha2::Sha256::digest(&bytes)[..]);
        }
    }
}
