//! Stores the key index inside the snapshot data, in zstd skippable frames.
//!
//! The index is therefore encrypted, verified, copied and deleted along with the data, and readers
//! that do not support it skip it. The restore engine defines the entries. See "Key index" in
//! `docs/format.md` for the layout.

use std::io::{Read, Seek as _, SeekFrom};

use super::opened::OpenedSnapshotData;
use super::seek_table::{FRAME_SIZE, HASH_STATES_BYTES, HASH_STATES_HEADER};

/// The magic number of the skippable frame that holds an index part.
const INDEX_PART_MAGIC: [u8; 4] = [0x51, 0x2A, 0x4D, 0x18];
/// The size of a part's header: the magic number, the length and the previous part's frame number.
const INDEX_PART_HEADER_BYTES: usize = 12;
/// The minimum number of full frames for an index. Smaller snapshot data is just as fast to scan.
const MIN_FRAMES_FOR_INDEX: usize = 4;
/// The amount of buffered entries at which they are compressed into a block.
const TARGET_INDEX_BLOCK_BYTES: usize = 256 << 10;
/// The maximum uncompressed size of a block.
const MAX_INDEX_BLOCK_BYTES: usize = 16 << 20;
/// The amount of compressed data at which a part is written before the last frame. Each extra part
/// costs readers a request.
const TARGET_INDEX_PART_BYTES: usize = if cfg!(test) { 100 } else { 2 << 20 };
/// The maximum amount of compressed data that may wait for a frame with enough free space.
const MAX_PENDING_INDEX_BYTES: usize = 8 << 20;
/// The maximum compressed size of an index, enough for eight million records.
const MAX_INDEX_BYTES: usize = 48 << 20;
/// The size of one request for a part, unless whole chunks are read.
const READ_AHEAD_BYTES: u64 = 512 << 10;

/// The key index of encrypted snapshot data, which can be read without the rest of the data.
pub struct KeyIndex(pub(crate) OpenedSnapshotData);

impl KeyIndex {
    /// Returns `true` if snapshot data of this size may have an index.
    pub(crate) const fn may_exist(plain_size: u64) -> bool {
        plain_size >= MIN_FRAMES_FOR_INDEX as u64 * FRAME_SIZE as u64
    }

    /// Like [`super::SealedImage::read_index`].
    pub fn read(&self, visit: &mut dyn FnMut(&[u8]) -> Option<()>) -> Option<()> {
        read_key_index(&self.0, visit)
    }
}

/// Compresses index entries and distributes them over the frames that have free space.
#[derive(Default)]
pub(super) struct KeyIndexWriter {
    /// The entries that have not been compressed yet.
    uncompressed_entries: Vec<u8>,
    /// The compressed blocks that have not been written to a part yet.
    pending_blocks: Vec<u8>,
    /// The number of full frames so far.
    frame_count: u32,
    /// The compressed size of the full frames so far.
    compressed_data_bytes: usize,
    /// The compressed size of the index so far.
    index_bytes: usize,
    /// The 1-based number of the frame that holds the latest part, or 0 if there is none.
    previous_part_frame: u32,
    is_abandoned: bool,
}

impl KeyIndexWriter {
    /// Adds the index entries of one frame. `None` abandons the index.
    pub(super) fn push(&mut self, entries: Option<Vec<u8>>) {
        match entries {
            Some(entries) if !self.is_abandoned => self.uncompressed_entries.extend(entries),
            _ => self.is_abandoned = true,
        }
    }

    /// Returns the skippable frame to store with the next full frame, whose compressed size is
    /// `frame_bytes`. The result is empty for most frames.
    pub(super) fn next_index_part(&mut self, frame_bytes: usize, is_last: bool) -> Vec<u8> {
        let part = self.try_next_index_part(frame_bytes, is_last);
        self.is_abandoned = part.is_none();
        part.unwrap_or_default()
    }

    /// Like [`Self::next_index_part`], but returns `None` if the index must be abandoned.
    fn try_next_index_part(&mut self, frame_bytes: usize, is_last: bool) -> Option<Vec<u8>> {
        if self.is_abandoned || self.uncompressed_entries.len() > MAX_INDEX_BLOCK_BYTES {
            return None;
        }

        self.frame_count += 1;
        self.compressed_data_bytes += frame_bytes;
        if is_last || self.uncompressed_entries.len() >= TARGET_INDEX_BLOCK_BYTES {
            let block = zstd::bulk::compress(&self.uncompressed_entries, 1).ok()?;
            self.uncompressed_entries.clear();
            self.index_bytes += block.len();
            self.pending_blocks.extend(block);
        }

        // With very small records, the index would be a large share of the snapshot data.
        let max_index_bytes =
            MAX_INDEX_BYTES.min(TARGET_INDEX_BLOCK_BYTES + self.compressed_data_bytes / 16);
        // Readers reject a frame that is larger than zstd could have produced.
        let free_bytes =
            (FRAME_SIZE as usize).saturating_sub(frame_bytes + INDEX_PART_HEADER_BYTES);
        let max_pending_bytes = if is_last { free_bytes } else { MAX_PENDING_INDEX_BYTES };
        if self.index_bytes > max_index_bytes
            || self.pending_blocks.len() > max_pending_bytes
            || is_last && (self.frame_count as usize) < MIN_FRAMES_FOR_INDEX
        {
            return None;
        }

        let size = self.pending_blocks.len().min(free_bytes);
        if !is_last
            && (self.pending_blocks.len() < TARGET_INDEX_PART_BYTES
                || size < TARGET_INDEX_PART_BYTES / 4)
        {
            return Some(Vec::new());
        }

        let mut part = [
            INDEX_PART_MAGIC,
            u32::try_from(size + 4).ok()?.to_le_bytes(),
            self.previous_part_frame.to_le_bytes(),
        ]
        .concat();
        part.extend(self.pending_blocks.drain(..size));
        self.previous_part_frame = self.frame_count;
        Some(part)
    }
}

/// Passes the index entries to `visit`, one block at a time. Blocks the current thread.
pub(super) fn read_key_index(
    opened: &OpenedSnapshotData,
    visit: &mut dyn FnMut(&[u8]) -> Option<()>,
) -> Option<()> {
    let frames = opened.seek_table.frames();
    let last_full_frame = frames.iter().rposition(|frame| frame.plain_size == FRAME_SIZE)? + 1;
    let mut reader = opened.open_compressed_reader(Vec::new(), READ_AHEAD_BYTES).ok()?;

    let packed = concat_index_parts(last_full_frame, |number| {
        let frame = opened.compressed_range(number.checked_sub(1)?).ok()?;
        reader.seek(SeekFrom::Start(frame.start)).ok()?;
        read_index_part((&mut reader).take(frame.end - frame.start))
    })?;
    decompress_blocks(&packed, opened.manifest_image.plain_size, visit)
}

/// Returns the index part at the start of a stored frame, without its magic number and its length.
/// The data that follows it is not read.
fn read_index_part(mut frame: impl Read) -> Option<Vec<u8>> {
    let mut header = [0; 8];
    frame.read_exact(&mut header).ok()?;
    if header == HASH_STATES_HEADER {
        frame.read_exact(&mut [0; HASH_STATES_BYTES]).ok()?;
        frame.read_exact(&mut header).ok()?;
    }

    let size = u32::from_le_bytes(header.strip_prefix(&INDEX_PART_MAGIC)?.try_into().ok()?);
    let mut part = Vec::new();
    frame.take(size.into()).read_to_end(&mut part).ok()?;
    (part.len() == size as usize).then_some(part)
}

/// Concatenates the parts of an index by following their links backward from frame `number`.
/// `read_part` returns the part of the frame with the given 1-based number.
fn concat_index_parts(
    mut number: usize,
    mut read_part: impl FnMut(usize) -> Option<Vec<u8>>,
) -> Option<Vec<u8>> {
    if number < MIN_FRAMES_FOR_INDEX {
        return None;
    }

    let mut packed = Vec::new();
    for _ in 0..=4 * MAX_INDEX_BYTES / TARGET_INDEX_PART_BYTES {
        let linked = read_part(number)?;
        let (previous, part) = linked.split_first_chunk()?;
        let previous = u32::from_le_bytes(*previous) as usize;
        if previous >= number || packed.len() + part.len() > MAX_INDEX_BYTES {
            return None;
        }

        packed.splice(0..0, part.iter().copied());
        if previous == 0 {
            return Some(packed);
        }
        number = previous;
    }
    None
}

/// Decompresses each block and passes it to `visit`. Returns `None` if the total exceeds
/// `bytes_left`.
fn decompress_blocks(
    mut packed: &[u8],
    mut bytes_left: u64,
    visit: &mut dyn FnMut(&[u8]) -> Option<()>,
) -> Option<()> {
    let mut decompressor = zstd::bulk::Decompressor::new().ok()?;
    let mut entries = Vec::with_capacity(MAX_INDEX_BLOCK_BYTES);

    while !packed.is_empty() {
        let block_size = zstd::zstd_safe::find_frame_compressed_size(packed).ok()?;
        let (block, rest) = packed.split_at_checked(block_size)?;
        let entries_size = decompressor.decompress_to_buffer(block, &mut entries).ok()?;
        bytes_left = bytes_left.checked_sub(entries_size as u64)?;
        visit(&entries)?;
        packed = rest;
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_round_trips_or_is_omitted_entirely() {
        const FULL_FRAME: usize = FRAME_SIZE as usize;
        let entries = |frame_index: usize| {
            (0..TARGET_INDEX_BLOCK_BYTES)
                .map(|n| (n % 251 + frame_index).to_le_bytes()[0])
                .collect::<Vec<_>>()
        };
        // Each case has the compressed frame sizes, the frame without entries, and whether an index
        // is expected.
        let cases: [(&[usize], _, _); 5] = [
            (&[9, 9, 9, 9], None, true),
            (&[FULL_FRAME, FULL_FRAME - 99, 9, FULL_FRAME, 9], None, true),
            (&[9, 9, 9], None, false),
            (&[9, 9, 9, FULL_FRAME - 99], None, false),
            (&[9, 9, 9, 9, 9], Some(2), false),
        ];
        for (sizes, frame_without_entries, has_index) in cases {
            let mut writer = KeyIndexWriter::default();
            let mut frames = Vec::new();
            let mut blocks = Vec::new();
            for (frame_index, size) in sizes.iter().enumerate() {
                writer.push(
                    (frame_without_entries != Some(frame_index)).then(|| entries(frame_index)),
                );
                frames.push(writer.next_index_part(*size, frame_index + 1 == sizes.len()));
                assert!(frames[frame_index].len() + size <= FULL_FRAME);
            }

            let read_part = |number: usize| read_index_part(&frames.get(number - 1)?[..]);
            let packed = concat_index_parts(frames.len(), read_part);
            assert_eq!(packed.is_some(), has_index, "{sizes:?}");
            let Some(packed) = packed else { continue };
            assert_eq!(decompress_blocks(&packed, 1000, &mut |_| Some(())), None, "it is bounded");
            decompress_blocks(&packed, u64::MAX, &mut |block| {
                blocks.push(block.to_vec());
                Some(())
            })
            .unwrap();
            assert!(blocks.into_iter().eq((0..sizes.len()).map(entries)), "{sizes:?}");
        }

        let self_referencing_part = [INDEX_PART_MAGIC, [4, 0, 0, 0], [9, 0, 0, 0]].concat();
        assert_eq!(concat_index_parts(9, |_| read_index_part(&self_referencing_part[..])), None);
    }
}
