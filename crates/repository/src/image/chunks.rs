//! Checksums for the chunks of snapshot data, which verify each chunk before it is
//! parsed.
//!
//! The checksums are stored as text in the format of `sha256sum`; see `docs/format.md`. The list
//! has 80 bytes for every 4 MiB of snapshot data.

use std::fmt::Write as _;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use etcdr_schemas::Sha256Digest;
use etcdr_schemas::manifest::{ChunkList, Image};

use crate::error::{Error, Result};
use crate::image::age_file::{AgeHeaderError, MAX_AGE_HEADER_BYTES, age_header_len};
use crate::image::chunk_digests::ChunkDigests;
use crate::known_digests::{Passes, digest_expecting};

/// The chunk size that this version writes. The header and the last chunk may be smaller.
pub(super) const DATA_CHUNK_BYTES: u32 = 4 << 20;

/// The chunk sizes that readers accept. The limits bound the memory for one chunk and for all
/// checksums.
const SUPPORTED_CHUNK_SIZES: RangeInclusive<u32> = 1 << 20..=16 << 20;

/// The maximum number of chunks after the header, which is 8 TiB at the default chunk size.
const MAX_CHUNKS: u64 = 1 << 21;

/// The division of stored snapshot data into an optional age header and chunks of a fixed size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChunkLayout {
    /// The size of the age header in bytes, or 0 if the data is not encrypted.
    age_header_size: u64,
    chunk_size: u32,
    stored_size: u64,
}

impl ChunkLayout {
    /// Returns the chunk layout that a manifest specifies, after validating it.
    pub(crate) fn from_manifest(image: &Image, list: &ChunkList) -> Result<Self> {
        let &ChunkList { header_size, chunk_size, .. } = list;
        let division =
            Self { age_header_size: header_size, chunk_size, stored_size: image.stored_size };
        let fail = |reason: &str| {
            Err(Error::damaged(&image.key, format!("invalid chunk layout: {reason}")))
        };

        if (header_size > 0) != image.codec.encryption.is_some() || header_size > image.stored_size
        {
            return fail("the header size in the manifest is inconsistent with the snapshot data");
        }
        if header_size > MAX_AGE_HEADER_BYTES as u64 {
            return fail(&format!(
                "the header size ({header_size} bytes) exceeds the limit of \
                 {MAX_AGE_HEADER_BYTES} bytes"
            ));
        }
        if !SUPPORTED_CHUNK_SIZES.contains(&chunk_size) || division.chunk_count() > MAX_CHUNKS {
            return fail("the chunk size in the manifest is not supported");
        }
        if list.size != division.checksum_list_size() {
            return fail(
                "the manifest specifies a checksum list of the wrong size for the number of chunks",
            );
        }
        Ok(division)
    }

    /// Returns the byte range of the chunk or header that contains `offset`.
    fn chunk_range_at(self, offset: u64) -> Range<u64> {
        let Some(payload_offset) = offset.checked_sub(self.age_header_size) else {
            return 0..self.age_header_size;
        };
        let size = u64::from(self.chunk_size);
        let start = self.age_header_size.saturating_add(payload_offset / size * size);
        start..start.saturating_add(size).min(self.stored_size)
    }

    /// Returns the range to fetch for `offset`, which is the chunk that contains it. The header is
    /// fetched together with the first chunk, to save a request.
    pub(crate) fn fetch_range_at(self, offset: u64) -> Range<u64> {
        let chunk = self.chunk_range_at(offset.max(self.age_header_size));
        let is_first = chunk.start <= self.age_header_size;
        if is_first { 0..chunk.end } else { chunk }
    }

    /// Returns the zero-based index of the range to fetch for `offset`.
    pub(crate) fn fetch_index_at(self, offset: u64) -> u64 {
        offset.saturating_sub(self.age_header_size) / self.chunk_bytes()
    }

    /// Returns the range to fetch with the given index, or `None` beyond the end of the object.
    pub(crate) fn fetch_range(self, index: u64) -> Option<Range<u64>> {
        let offset = self.age_header_size.saturating_add(index.saturating_mul(self.chunk_bytes()));
        (offset < self.stored_size).then(|| self.fetch_range_at(offset))
    }

    /// Returns the size of the age header in bytes.
    pub(crate) const fn age_header_size(self) -> u64 {
        self.age_header_size
    }

    /// Returns the size of a whole chunk in bytes.
    pub(crate) fn chunk_bytes(self) -> u64 {
        u64::from(self.chunk_size.max(1))
    }

    /// Returns the ranges to fetch for the whole object, in order.
    pub(crate) fn fetch_ranges(self) -> impl Iterator<Item = Range<u64>> + Send + 'static {
        self.consecutive_ranges(Self::fetch_range_at)
    }

    /// Returns consecutive ranges that cover the object. `range_at` returns the range for an
    /// offset.
    fn consecutive_ranges(
        self,
        range_at: fn(Self, u64) -> Range<u64>,
    ) -> impl Iterator<Item = Range<u64>> + Send + 'static {
        let range_from = move |start| (start < self.stored_size).then(|| range_at(self, start));
        std::iter::successors(range_from(0), move |range| range_from(range.end))
    }

    /// Returns the number of chunks after the header.
    fn chunk_count(self) -> u64 {
        let payload_size = self.stored_size.saturating_sub(self.age_header_size);
        payload_size.div_ceil(u64::from(self.chunk_size.max(1)))
    }

    /// Returns the size of the stored checksum list in bytes.
    fn checksum_list_size(self) -> u64 {
        let line_size = |name: &str| (Sha256Digest::LEN * 2 + 2 + name.len() + 1) as u64;
        let header = if self.age_header_size > 0 { line_size("header") } else { 0 };
        header.saturating_add(self.chunk_count().saturating_mul(line_size("piece-0000000")))
    }

    /// Returns the position of `piece` in the checksum list.
    fn digest_index(self, chunk: &Range<u64>) -> usize {
        let Some(payload_offset) = chunk.start.checked_sub(self.age_header_size) else { return 0 };
        let number = payload_offset / u64::from(self.chunk_size.max(1));
        let number = usize::try_from(number).unwrap_or(usize::MAX);
        number.saturating_add(usize::from(self.age_header_size > 0))
    }
}

/// The chunk layout of snapshot data and the checksum of each chunk. Cloning is cheap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ChunkChecksumList {
    layout: ChunkLayout,
    digests: Arc<[Sha256Digest]>,
}

impl ChunkChecksumList {
    /// Verifies the checksum list `text` against the manifest, and parses it.
    pub(crate) fn parse(image: &Image, list: &ChunkList, text: &[u8]) -> Result<Self> {
        let layout = ChunkLayout::from_manifest(image, list)?;
        let found = Sha256Digest::of(text);
        if found != list.sha256 {
            return Err(Error::DigestMismatch {
                key: list.key.clone(),
                what: "the chunk list",
                expected: list.sha256,
                found,
            });
        }

        let lines = text.split(|byte| *byte == b'\n');
        let digests = lines.filter_map(|line| {
            std::str::from_utf8(line.get(..Sha256Digest::LEN * 2)?).ok()?.parse().ok()
        });
        let chunk_list = Self { layout, digests: digests.collect() };

        // A valid list is reproduced exactly when it is encoded again.
        if chunk_list.to_text() != text {
            return Err(Error::damaged(
                &list.key,
                "it is not a valid checksum list for these chunks",
            ));
        }
        Ok(chunk_list)
    }

    /// Encodes the checksums in the stored `sha256sum` format.
    pub(crate) fn to_text(&self) -> Vec<u8> {
        let mut text = String::new();
        for (chunk, digest) in
            self.layout.consecutive_ranges(ChunkLayout::chunk_range_at).zip(self.digests.iter())
        {
            // Writing to a string never fails.
            let _ = match chunk.start.checked_sub(self.layout.age_header_size) {
                None => writeln!(text, "{digest}  header"),
                Some(payload_offset) => {
                    let number = payload_offset / u64::from(self.layout.chunk_size.max(1));
                    writeln!(text, "{digest}  piece-{number:07}")
                }
            };
        }
        text.into_bytes()
    }

    /// Returns the manifest's reference to the checksum list `text`, which is stored at `key`.
    pub(crate) fn to_manifest_reference(&self, key: String, text: &[u8]) -> ChunkList {
        ChunkList {
            key,
            size: text.len() as u64,
            sha256: Sha256Digest::of(text),
            header_size: self.layout.age_header_size,
            chunk_size: self.layout.chunk_size,
        }
    }

    /// Returns the chunk layout.
    pub(crate) const fn layout(&self) -> ChunkLayout {
        self.layout
    }

    /// Returns `true` if both objects have identical bytes after their age headers.
    pub(crate) fn has_same_payload(&self, other: &Self) -> bool {
        let payload = |chunk_list: &Self| {
            let ChunkLayout { age_header_size: header_size, chunk_size, stored_size } =
                chunk_list.layout;
            let digests = chunk_list.digests.get(usize::from(header_size > 0)..).map(<[_]>::to_vec);
            (stored_size.saturating_sub(header_size), chunk_size, digests)
        };
        payload(self) == payload(other)
    }

    /// Verifies `bytes`, which were fetched from `range`, against the chunk checksums. `key`
    /// identifies the object in errors.
    pub(crate) fn verify(
        &self,
        key: &str,
        range: &Range<u64>,
        bytes: &[u8],
        passes: Passes,
    ) -> Result<()> {
        let missing = || Error::damaged(key, "it has more chunks than checksums");
        let mut offset = range.start;
        let mut rest = bytes;

        while offset < range.end {
            let chunk = self.layout.chunk_range_at(offset);
            let size = usize::try_from(chunk.end - chunk.start).unwrap_or(usize::MAX);
            let (chunk_bytes, remaining) = rest.split_at(size.min(rest.len()));
            let expected =
                *self.digests.get(self.layout.digest_index(&chunk)).ok_or_else(missing)?;
            let found = digest_expecting(chunk_bytes, expected, passes);
            if expected != found {
                return Err(Error::DigestMismatch {
                    key: key.to_owned(),
                    what: "a chunk",
                    expected,
                    found,
                });
            }

            offset = chunk.end;
            rest = remaining;
        }
        Ok(())
    }
}

/// Splits a stream of stored snapshot data into chunks and computes their checksums.
pub(crate) struct ChunkHasher {
    /// The bytes received while the age header is incomplete, or `None` after the header.
    partial_age_header: Option<Vec<u8>>,
    layout: ChunkLayout,
    header_digest: Option<Sha256Digest>,
    chunks: ChunkDigests,
}

impl ChunkHasher {
    /// Creates a hasher. If `encrypted` is set, the data must start with an age header.
    pub(crate) fn new(encrypted: bool) -> Self {
        Self {
            partial_age_header: encrypted.then(Vec::new),
            layout: ChunkLayout {
                age_header_size: 0,
                chunk_size: DATA_CHUNK_BYTES,
                stored_size: 0,
            },
            header_digest: None,
            chunks: ChunkDigests::new(DATA_CHUNK_BYTES as usize),
        }
    }

    /// Hashes the next bytes. Fails if the header is larger than readers accept.
    pub(crate) fn update(&mut self, bytes: &[u8]) -> Result<(), AgeHeaderError> {
        self.layout.stored_size = self.layout.stored_size.saturating_add(bytes.len() as u64);
        let Some(header) = &mut self.partial_age_header else {
            self.chunks.update(bytes);
            return Ok(());
        };

        header.extend_from_slice(bytes);
        let end = age_header_len(header);
        if end.unwrap_or(header.len()) > MAX_AGE_HEADER_BYTES {
            return Err(AgeHeaderError);
        }
        if let Some(end) = end {
            let buffered = self.partial_age_header.take().unwrap_or_default();
            let (header, rest) = buffered.split_at(end);
            self.layout.age_header_size = end as u64;
            self.header_digest = Some(Sha256Digest::of(header));
            self.chunks.update(rest);
        }
        Ok(())
    }

    /// Returns the checksums of all chunks. Fails if the header is incomplete.
    pub(crate) fn finish(self) -> Result<ChunkChecksumList, AgeHeaderError> {
        if self.partial_age_header.is_some() {
            return Err(AgeHeaderError);
        }
        let digests = self.header_digest.into_iter().chain(self.chunks.finish()).collect();
        Ok(ChunkChecksumList { layout: self.layout, digests })
    }
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::manifest::{Codec, Encryption};

    use super::*;

    const HEADER: &[u8] = b"age-encryption.org/v1\n-> X25519 a\nb\n--- mac\n";

    fn manifest_image(stored: &[u8], encrypted: bool) -> Image {
        let encryption = encrypted.then(|| Encryption::Age { recipients: Vec::new() });
        Image {
            key: "k".to_owned(),
            plain_size: 0,
            plain_sha256: None,
            stored_size: stored.len() as u64,
            stored_sha256: Sha256Digest::of(stored),
            codec: Codec { compression: None, encryption },
            chunk_list: None,
        }
    }

    fn hash_in_steps(stored: &[u8], encrypted: bool, step: usize) -> ChunkChecksumList {
        let mut hasher = ChunkHasher::new(encrypted);
        stored.chunks(step).for_each(|chunk| hasher.update(chunk).unwrap());
        hasher.finish().unwrap()
    }

    /// Returns stored snapshot data with `payload` bytes after its header.
    fn stored_bytes(encrypted: bool, payload: usize) -> Vec<u8> {
        let mut bytes = if encrypted { HEADER.to_vec() } else { Vec::new() };
        bytes.extend((0..=250u8).cycle().take(payload));
        bytes
    }

    #[test]
    fn checksums_round_trip_regardless_of_write_size() {
        let chunk_size = DATA_CHUNK_BYTES as usize;
        for encrypted in [false, true] {
            for payload in [1, chunk_size - 1, chunk_size, chunk_size + 1, 2 * chunk_size + 7] {
                let stored = stored_bytes(encrypted, payload);
                let chunk_list = hash_in_steps(&stored, encrypted, chunk_size / 3);
                assert_eq!(chunk_list, hash_in_steps(&stored, encrypted, stored.len()));

                let text = chunk_list.to_text();
                let list = chunk_list.to_manifest_reference("l".into(), &text);
                let image = manifest_image(&stored, encrypted);
                assert_eq!(ChunkChecksumList::parse(&image, &list, &text).unwrap(), chunk_list);

                let mut offset = 0;
                for range in chunk_list.layout().fetch_ranges() {
                    assert_eq!(range.start, offset);
                    offset = range.end;
                    let indices =
                        usize::try_from(range.start).unwrap()..usize::try_from(offset).unwrap();
                    let bytes = &stored[indices];
                    chunk_list.verify("k", &range, bytes, Passes::Several).unwrap();
                    for flipped_index in [0, bytes.len() / 2, bytes.len() - 1] {
                        let mut corrupt = bytes.to_vec();
                        corrupt[flipped_index] ^= 1;
                        assert!(chunk_list.verify("k", &range, &corrupt, Passes::Several).is_err());
                    }
                    assert!(chunk_list.verify("k", &range, &bytes[1..], Passes::Several).is_err());
                    for offset in [range.start, range.end - 1] {
                        assert_eq!(chunk_list.layout().fetch_range_at(offset), range);
                    }
                }
                assert_eq!(offset, stored.len() as u64);
            }
        }
    }

    #[test]
    fn invalid_checksum_lists_are_rejected() {
        let stored = stored_bytes(true, 5 << 20);
        let chunk_list = hash_in_steps(&stored, true, 1 << 20);
        let text = chunk_list.to_text();
        let valid_list = chunk_list.to_manifest_reference("l".into(), &text);
        let image = manifest_image(&stored, true);

        let corruptions: [fn(&mut ChunkList); 9] = [
            |list| list.size += 1,
            |list| list.size = u64::MAX,
            |list| list.header_size = 0,
            |list| list.header_size += 1,
            |list| list.header_size = u64::MAX,
            |list| list.header_size = MAX_AGE_HEADER_BYTES as u64 + 1,
            |list| list.chunk_size = 0,
            |list| list.chunk_size = 1,
            |list| list.chunk_size = u32::MAX,
        ];
        for (number, corrupt_list) in corruptions.into_iter().enumerate() {
            let mut list = valid_list.clone();
            corrupt_list(&mut list);
            // A header size that is off by one is detected later, when the header is verified.
            let is_rejected = ChunkChecksumList::parse(&image, &list, &text).is_err();
            assert_eq!(is_rejected, number != 3, "lie {number}");
        }

        let huge = Image { stored_size: u64::MAX, ..image.clone() };
        assert!(ChunkLayout::from_manifest(&huge, &valid_list).is_err());
        for offset in 0..text.len() {
            let mut corrupt = text.clone();
            corrupt[offset] ^= 1;
            assert!(
                ChunkChecksumList::parse(&image, &valid_list, &corrupt).is_err(),
                "byte {offset}"
            );
            // Outside the checksums, a change is detected even if the manifest's hash matches.
            let matching_list =
                ChunkList { sha256: Sha256Digest::of(&corrupt), ..valid_list.clone() };
            // The first line is for the header, and is shorter than the others.
            let is_in_checksum = offset.checked_sub(73).map_or(offset, |offset| offset % 80) < 64;
            assert!(
                is_in_checksum
                    || ChunkChecksumList::parse(&image, &matching_list, &corrupt).is_err(),
                "byte {offset}"
            );
        }
    }

    #[test]
    fn unterminated_header_is_rejected_with_bounded_memory() {
        let mut hasher = ChunkHasher::new(true);
        let accepted = (0..1000).take_while(|_| hasher.update(&[b'x'; 10_000]).is_ok()).count();
        assert!(accepted * 10_000 <= MAX_AGE_HEADER_BYTES, "{accepted}");

        let mut truncated = ChunkHasher::new(true);
        truncated.update(&HEADER[..HEADER.len() - 1]).unwrap();
        assert!(truncated.finish().is_err());
    }
}
