//! The seek table at the end of snapshot data, which locates each zstd frame.
//!
//! The table uses zstd's `contrib/seekable_format`, with little-endian numbers:
//!
//! - a skippable frame header: the magic number 0x184D2A5E and a length;
//! - for each frame, its compressed and its uncompressed size (4 bytes each);
//! - a footer: the frame count (4 bytes), a descriptor (1 byte, 0 for no checksums) and the magic
//!   number 0x8F92EAB1.
//!
//! The `zstd` tool skips the table. Each frame has its own content checksum, so the table needs
//! none.

use std::array::from_fn;

use etcdr_schemas::{RunningSha256, Sha256State};

use crate::error::{Error, Result};

const SKIPPABLE_FRAME_MAGIC: u32 = 0x184D_2A5E;
const SEEK_TABLE_FOOTER_MAGIC: u32 = 0x8F92_EAB1;
const HEADER_BYTES: u64 = 8;
const ENTRY_BYTES: u64 = 8;

/// The size of the seek table's footer, which a reader parses first.
pub(crate) const FOOTER_BYTES: u64 = 9;

/// The uncompressed frame size that this version writes, in bytes. The last frame may be smaller.
pub(crate) const FRAME_SIZE: u32 = 4 << 20;

/// The largest uncompressed frame size that readers accept, in bytes. It bounds the memory that
/// malicious data can request.
pub(crate) const MAX_FRAME_SIZE: u32 = 16 << 20;

/// The maximum number of frames, which is 4 TiB at the default frame size.
const MAX_FRAMES: u32 = 1 << 20;

/// A seek table entry, which has the sizes of one frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SeekTableEntry {
    /// The compressed size in bytes, including any skippable frames that precede the data.
    pub(crate) compressed_size: u32,
    /// The uncompressed size in bytes.
    pub(crate) plain_size: u32,
}

/// The sizes of all frames, in order. The table is built while writing and validated while reading.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SeekTable(Vec<SeekTableEntry>);

/// The sizes that a seek table must match, from the manifest and the stored object.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ExpectedFrameLayout<'a> {
    /// The object key of the snapshot data, for errors.
    pub(crate) object_key: &'a str,
    /// The total uncompressed size in bytes.
    pub(crate) plain_size: u64,
    /// The uncompressed size of every frame except the last, in bytes.
    pub(crate) frame_size: u32,
    /// The total size of the compressed frames and the seek table, in bytes.
    pub(crate) compressed_size: u64,
}

impl SeekTable {
    /// Appends an entry. Returns `false` if the table is full.
    #[must_use]
    pub(crate) fn push(&mut self, frame: SeekTableEntry) -> bool {
        let has_space = self.0.len() < MAX_FRAMES as usize;
        if has_space {
            self.0.push(frame);
        }
        has_space
    }

    pub(crate) fn frames(&self) -> &[SeekTableEntry] {
        &self.0
    }

    /// Encodes the table as a zstd skippable frame.
    pub(crate) fn encode(&self) -> Vec<u8> {
        // The conversions cannot overflow, because there are at most `MAX_FRAMES` entries.
        let count = u32::try_from(self.0.len()).unwrap_or(u32::MAX);
        let length = u64::from(count) * ENTRY_BYTES + FOOTER_BYTES;

        let mut bytes = Vec::with_capacity(self.0.len() * 8 + 17);
        bytes.extend(SKIPPABLE_FRAME_MAGIC.to_le_bytes());
        bytes.extend(u32::try_from(length).unwrap_or(u32::MAX).to_le_bytes());
        for frame in &self.0 {
            bytes.extend(frame.compressed_size.to_le_bytes());
            bytes.extend(frame.plain_size.to_le_bytes());
        }
        bytes.extend(count.to_le_bytes());
        bytes.push(0);
        bytes.extend(SEEK_TABLE_FOOTER_MAGIC.to_le_bytes());
        bytes
    }

    /// Validates the footer and returns the size of the whole seek table in bytes.
    pub(crate) fn size_from_footer(
        footer: &[u8],
        expected: ExpectedFrameLayout<'_>,
    ) -> Result<u64> {
        let fail = |reason: &str| {
            Err(Error::damaged(expected.object_key, format!("invalid seek table: {reason}")))
        };

        let (Some(count), Some(&descriptor), Some(magic)) =
            (u32_at(footer, 0), footer.get(4), u32_at(footer, 5))
        else {
            return fail("the footer is truncated");
        };
        if magic != SEEK_TABLE_FOOTER_MAGIC {
            return fail("the footer is missing from the end of the snapshot data");
        }
        if descriptor != 0 {
            return fail("the footer has an unsupported descriptor");
        }

        let expected_count = expected.plain_size.div_ceil(u64::from(expected.frame_size.max(1)));
        if count > MAX_FRAMES || u64::from(count) != expected_count {
            return fail("the frame count does not match the manifest");
        }
        let size = HEADER_BYTES + u64::from(count) * ENTRY_BYTES + FOOTER_BYTES;
        if size > expected.compressed_size {
            fail("the table is larger than the snapshot data")
        } else {
            Ok(size)
        }
    }

    /// Parses the table and validates it against the manifest. This prevents malicious data from
    /// decompressing to more than its declared size.
    pub(crate) fn parse(bytes: &[u8], expected: ExpectedFrameLayout<'_>) -> Result<Self> {
        let fail = |reason: &str| {
            Err(Error::damaged(expected.object_key, format!("invalid seek table: {reason}")))
        };

        let length = (bytes.len() as u64).checked_sub(HEADER_BYTES);
        let header = (u32_at(bytes, 0), u32_at(bytes, 4).map(u64::from));
        if length.is_none() || header != (Some(SKIPPABLE_FRAME_MAGIC), length) {
            return fail("the table does not start with a valid skippable frame header");
        }

        let entries = bytes.get(8..bytes.len().saturating_sub(9)).unwrap_or_default();
        let (entries, _) = entries.as_chunks::<8>();
        let frames: Vec<SeekTableEntry> = entries
            .iter()
            .filter_map(|entry| {
                Some(SeekTableEntry {
                    compressed_size: u32_at(entry, 0)?,
                    plain_size: u32_at(entry, 4)?,
                })
            })
            .collect();

        let packed: u64 = frames.iter().map(|frame| u64::from(frame.compressed_size)).sum();
        let plain: u64 = frames.iter().map(|frame| u64::from(frame.plain_size)).sum();
        if packed.checked_add(bytes.len() as u64) != Some(expected.compressed_size) {
            return fail("the compressed frame sizes do not add up to the stored size");
        }
        if plain != expected.plain_size {
            return fail("the uncompressed frame sizes do not add up to the size in the manifest");
        }

        let mut reversed = frames.iter().rev();
        let is_last_valid =
            reversed.next().is_none_or(|last| last.has_valid_sizes(1, expected.frame_size));
        let frame_size = expected.frame_size;
        if !is_last_valid || !reversed.all(|frame| frame.has_valid_sizes(frame_size, frame_size)) {
            return fail("a frame has an invalid size");
        }
        Ok(Self(frames))
    }
}

impl SeekTableEntry {
    /// Returns `true` if the uncompressed size is in the given range and zstd could have produced
    /// the compressed size.
    fn has_valid_sizes(self, min_plain: u32, max_plain: u32) -> bool {
        let max_packed = zstd::zstd_safe::compress_bound(self.plain_size as usize);
        (min_plain..=max_plain).contains(&self.plain_size)
            && self.compressed_size > 0
            && self.compressed_size as usize <= max_packed
    }
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    let field = bytes.get(offset..offset.checked_add(4)?)?;
    Some(u32::from_le_bytes(field.try_into().ok()?))
}

// Intermediate SHA-256 states, which let a reader hash frames in parallel.
//
// SHA-256 is sequential, and on a CPU without SHA instructions, it can take two thirds of the time
// of a restore. The writer therefore stores the state that it had reached at the start of each
// section. The states do not have to be trusted: a reader uses a state only if its own hashing has
// reached the same state, and otherwise hashes sequentially.
//
// The states are stored in a skippable frame before each full frame, so other zstd readers ignore
// them. The layout is `50 2A 4D 18`, the length 256 as a little-endian u32, and eight 32-byte
// states.

const HASH_SECTIONS_PER_FRAME: usize = 8;

/// The uncompressed size of one section of a frame.
pub(crate) const HASH_SECTION_BYTES: usize = FRAME_SIZE as usize / HASH_SECTIONS_PER_FRAME;

pub(super) const HASH_STATES_BYTES: usize = HASH_SECTIONS_PER_FRAME * Sha256State::LEN;

/// The header of the skippable frame that holds the states: the magic number and the length.
pub(super) const HASH_STATES_HEADER: [u8; 8] = [0x50, 0x2A, 0x4D, 0x18, 0, 1, 0, 0];

/// The SHA-256 state at the start of each section of a full frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SectionHashStates([Sha256State; HASH_SECTIONS_PER_FRAME]);

/// The SHA-256 states before and after a frame. `after` is computed from `before` and the frame's
/// bytes, so it can be trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FrameHashStates {
    before: Sha256State,
    after: Sha256State,
}

impl SectionHashStates {
    /// Returns `None` unless `states` has exactly one state for each section.
    pub(crate) fn from_slice(states: &[Sha256State]) -> Option<Self> {
        states.try_into().ok().map(Self)
    }

    /// Encodes the states as a zstd skippable frame.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let states = self.0.iter().flat_map(|state| state.to_bytes());
        HASH_STATES_HEADER.into_iter().chain(states).collect()
    }

    /// Parses the states at the start of a compressed frame. Returns `None` if there are none.
    pub(crate) fn parse_from_frame_start(packed: &[u8]) -> Option<Self> {
        let (states, _) =
            packed.strip_prefix(&HASH_STATES_HEADER)?.split_first_chunk::<HASH_STATES_BYTES>()?;
        let (states, _) = states.as_chunks();
        Some(Self(from_fn(|index| Sha256State::from_bytes(&states[index]))))
    }

    /// Hashes the sections of `frame`. Returns `None` if the frame is not full, or if a
    /// section's end state differs from the stored start state of the next section.
    pub(crate) fn hash_frame(&self, frame: &[u8]) -> Option<FrameHashStates> {
        if frame.len() != HASH_SECTIONS_PER_FRAME * HASH_SECTION_BYTES {
            return None;
        }

        let mut end_states = self.0;
        let pairs = frame.as_chunks::<{ 2 * HASH_SECTION_BYTES }>().0;
        for (states, pair) in end_states.as_chunks_mut().0.iter_mut().zip(pairs) {
            *states = Sha256State::advance_pair(*states, pair.split_at(HASH_SECTION_BYTES).into());
        }
        let [before, ref stored @ ..] = self.0;
        let [ref computed @ .., after] = end_states;
        (stored == computed).then_some(FrameHashStates { before, after })
    }
}

impl FrameHashStates {
    /// Adds `frame` to `hasher`. If `hasher` is in the state from which the frame was hashed, it
    /// skips directly to the end state without reading the frame's bytes.
    pub(crate) fn advance_hasher(hashed: Option<Self>, frame: &[u8], hasher: &mut RunningSha256) {
        match hashed {
            Some(Self { before, after }) if hasher.state() == Some(before) => {
                hasher.skip(frame.len() as u64, after);
            }
            _ => hasher.update(frame),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FULL_FRAME: SeekTableEntry = SeekTableEntry { compressed_size: 100, plain_size: 1000 };
    const LAST_FRAME: SeekTableEntry = SeekTableEntry { compressed_size: 50, plain_size: 10 };

    fn table() -> SeekTable {
        SeekTable(vec![FULL_FRAME, FULL_FRAME, LAST_FRAME])
    }

    fn expected() -> ExpectedFrameLayout<'static> {
        ExpectedFrameLayout {
            object_key: "k",
            plain_size: 2010,
            frame_size: 1000,
            compressed_size: 250 + 41,
        }
    }

    #[test]
    fn table_round_trips() {
        let bytes = table().encode();
        assert_eq!(bytes.len(), 41);
        let footer = &bytes[bytes.len() - 9..];
        assert_eq!(SeekTable::size_from_footer(footer, expected()).unwrap(), 41);
        assert_eq!(SeekTable::parse(&bytes, expected()).unwrap(), table());
    }

    #[test]
    fn corrupt_or_truncated_table_is_rejected() {
        let valid = table().encode();
        for offset in 0..valid.len() {
            let mut corrupt = valid.clone();
            corrupt[offset] ^= 0x10;
            let footer = &corrupt[corrupt.len() - 9..];
            let result = SeekTable::size_from_footer(footer, expected())
                .and_then(|_| SeekTable::parse(&corrupt, expected()));
            assert!(result.is_err(), "byte {offset}");
        }

        for length in 0..valid.len() {
            assert!(SeekTable::parse(&valid[..length], expected()).is_err(), "length {length}");
        }
    }

    #[test]
    fn invalid_frame_sizes_are_rejected_even_if_totals_match() {
        let bomb = SeekTable(vec![
            SeekTableEntry { compressed_size: 100, plain_size: 2000 },
            SeekTableEntry { compressed_size: 100, plain_size: 0 },
            LAST_FRAME,
        ]);
        assert!(SeekTable::parse(&bomb.encode(), expected()).is_err());

        let uneven = SeekTable(vec![
            SeekTableEntry { compressed_size: 199, plain_size: 1000 },
            SeekTableEntry { compressed_size: 1, plain_size: 1000 },
            LAST_FRAME,
        ]);
        assert!(SeekTable::parse(&uneven.encode(), expected()).is_ok());

        let larger_layout = ExpectedFrameLayout { compressed_size: 5050 + 41, ..expected() };
        let oversized = SeekTable(vec![
            SeekTableEntry { compressed_size: 4900, plain_size: 1000 },
            FULL_FRAME,
            LAST_FRAME,
        ]);
        assert!(SeekTable::parse(&oversized.encode(), larger_layout).is_err());
    }

    #[test]
    fn section_states_are_used_only_if_they_match() {
        let plain: Vec<u8> =
            (0..=250).cycle().take(2 * HASH_SECTIONS_PER_FRAME * HASH_SECTION_BYTES).collect();
        let (first, second) = plain.split_at(HASH_SECTIONS_PER_FRAME * HASH_SECTION_BYTES);
        let mut whole = RunningSha256::new();
        whole.update(first);
        let mut states = Vec::new();
        for section in second.chunks(HASH_SECTION_BYTES) {
            states.push(whole.state().unwrap());
            whole.update(section);
        }
        let digest = whole.finish();

        let states = SectionHashStates::from_slice(&states).unwrap();
        let packed = states.encode();
        assert_eq!(SectionHashStates::parse_from_frame_start(&packed), Some(states));
        assert_eq!(SectionHashStates::parse_from_frame_start(&packed[..packed.len() - 1]), None);

        let hashed = states.hash_frame(second).unwrap();
        let hasher_after = |bytes: &[u8]| {
            let mut hasher = RunningSha256::new();
            hasher.update(bytes);
            hasher
        };

        // The checksum matches despite the wrong bytes, which shows that the frame was skipped.
        let mut hasher = hasher_after(first);
        FrameHashStates::advance_hasher(Some(hashed), &vec![0; second.len()], &mut hasher);
        assert_eq!(hasher.finish(), digest);

        // A hasher in a different state must hash the bytes themselves.
        let mut other = hasher_after(&first[64..]);
        FrameHashStates::advance_hasher(Some(hashed), second, &mut other);
        assert_eq!(other.finish(), hasher_after(&plain[64..]).finish());

        // A change to any state or any section is detected.
        for index in 0..HASH_SECTIONS_PER_FRAME {
            let mut forged = packed.clone();
            forged[HASH_STATES_HEADER.len() + index * Sha256State::LEN] ^= 1;
            let forged =
                SectionHashStates::parse_from_frame_start(&forged).unwrap().hash_frame(second);
            assert!(forged.is_none_or(|forged| forged.before != hashed.before), "state {index}");
            let mut changed = second.to_vec();
            changed[index * HASH_SECTION_BYTES] ^= 1;
            assert_ne!(states.hash_frame(&changed), Some(hashed), "section {index}");
        }
        assert_eq!(states.hash_frame(&second[1..]), None);
    }
}
