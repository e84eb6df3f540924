//! Encodes and decodes segments of the change archive.
//!
//! A sealed segment is compressed, encrypted and signed. It can be buffered in a local file until
//! the storage backend accepts it.

use std::io::Write as _;
use std::ops::Range;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use chrono::{DateTime, Utc};
use etcdr_schemas::Sha256Digest;
use etcdr_schemas::checksums::ChecksumSecret;
use etcdr_schemas::manifest::Encryption;
use etcdr_schemas::stream::{
    MAX_BLOCK_BYTES, MAX_HEADER_BYTES, MAX_SEGMENT_BYTES, SegmentBody, SegmentHeader, SegmentKind,
    TimelineBeginning, TimelineRecord,
};
use object_store::path::Path;
use tokio::runtime::Handle;
use zstd::zstd_safe::CParameter;

use super::ListedSegment;
use super::in_place::decrypt_in_place;
use crate::error::{Error, Result, StoreFault};
use crate::image::age_file::{AgeHeaderError, MAX_AGE_HEADER_BYTES, age_header_len};
use crate::image::opened::{build_age_header, decrypt_file_key};
use crate::image::seek_table::{SeekTable, SeekTableEntry};
use crate::keys::{Identities, Recipients};
use crate::precedence::sent_header;
use crate::repository::Repository;
use crate::sign::{SignatureSubject, SigningKey};
use crate::{bridge, layout};

/// The first line of a segment.
const SEGMENT_MAGIC: &str = "etcdr-segment 1\n";
/// The placeholder for the signature of an unsigned segment.
const UNSIGNED_PLACEHOLDER: &str = "-";
/// The zstd compression level for blocks.
const COMPRESSION_LEVEL: i32 = 3;
/// The file name suffix of an encrypted segment.
const ENCRYPTED_SUFFIX: &str = ".age";
/// The magic number and the size of the zstd skippable frame with the secret of the checksums.
const SECRET_FRAME_HEADER: [u8; 8] = [0x52, 0x2a, 0x4d, 0x18, 32, 0, 0, 0];

/// A compressed, encrypted and signed segment that is ready to be stored.
#[derive(Debug, Clone)]
pub struct SealedSegment {
    header: SegmentHeader,
    key: Path,
    bytes: Bytes,
}

impl SealedSegment {
    /// Encrypts and signs a segment, and fills in the `body` field of its header. If the header
    /// names a secret, its checksums are encrypted too.
    ///
    /// # Errors
    /// Returns [`Error::Encrypt`] or [`Error::BadKey`], or [`Error::Worker`] if the segment exceeds
    /// a limit that readers enforce or its secret is not known.
    pub async fn seal(
        mut header: SegmentHeader,
        mut blocks: PackedBlocks,
        recipients: Option<Recipients>,
        signing_key: Option<&SigningKey>,
    ) -> Result<Self> {
        blocks.check_limits()?;
        if header.secret.is_some() {
            let unknown = || unreadable_segment_error("the secret of its checksums is not known");
            let secret = header.known_secret.ok_or_else(unknown)?;
            header.encrypt_checksums(secret);
            blocks.bytes.extend(SECRET_FRAME_HEADER.iter().chain(secret.as_bytes()));
        }

        let encrypted = recipients.is_some();
        header.body.recipients = recipients.as_ref().map(header_recipients).unwrap_or_default();
        header.body.frames = u32::try_from(blocks.seek_table.frames().len()).unwrap_or(u32::MAX);

        let encoding = bridge::spawn_blocking(&Handle::current(), move || {
            blocks.into_segment_body(recipients)
        });
        let bytes = assemble_segment(&mut header, &encoding.join().await?, signing_key)?;
        Ok(Self { key: segment_key(&header, encrypted), bytes, header })
    }

    /// Parses a segment that was buffered in a local file with the given name.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] if the bytes are not a valid segment, or do not match `name`.
    pub fn from_file(name: &str, bytes: Bytes) -> Result<Self> {
        let SegmentPreamble { header, body_offset, .. } =
            SegmentPreamble::read(&Path::from(name), &bytes)?;
        let body_size = bytes.len().saturating_sub(body_offset) as u64;
        let segment =
            Self { key: segment_key(&header, name.ends_with(ENCRYPTED_SUFFIX)), bytes, header };
        if segment.file_name() != name || segment.header.body.stored_size != body_size {
            return Err(Error::damaged(
                Path::from(name),
                "its contents do not match its file name or declared size",
            ));
        }
        let body = segment.bytes.get(body_offset..).unwrap_or_default();
        if Sha256Digest::of(body) != segment.header.body.stored_sha256 {
            return Err(Error::damaged(Path::from(name), "its body does not match its checksum"));
        }
        Ok(segment)
    }

    /// Prepares a spooled segment for an upload at `now`, to the key of a `kind`. The body is
    /// unchanged. So is the header, if that avoids the loss of its signature.
    ///
    /// # Errors
    /// Returns the same errors as [`SealedSegment::seal`].
    pub fn into_sent(
        self,
        kind: SegmentKind,
        now: DateTime<Utc>,
        signing_key: Option<&SigningKey>,
    ) -> Result<Self> {
        if self.would_lose_signature(signing_key) && kind == self.header.kind {
            return Ok(self);
        }
        let header = sent_header(&self.header, kind, now);
        self.with_header(header, signing_key)
    }

    /// Returns `true` if the segment is signed, and a changed header would not be.
    #[must_use]
    pub fn would_lose_signature(&self, signing_key: Option<&SigningKey>) -> bool {
        let preamble = SegmentPreamble::read(&self.key, &self.bytes);
        signing_key.is_none()
            && preamble.is_ok_and(|it| it.signature != UNSIGNED_PLACEHOLDER.as_bytes())
    }

    /// Moves a live segment into the fork that `record` starts. The body and the position are
    /// unchanged.
    ///
    /// # Errors
    /// Returns the same errors as [`SealedSegment::seal`].
    pub fn into_fork(
        self,
        record: &TimelineRecord,
        signing_key: Option<&SigningKey>,
    ) -> Result<Self> {
        let begun = Some(TimelineBeginning { base: record.base, after: record.after.clone() });
        let header = SegmentHeader { timeline: record.timeline, begun, ..self.header.clone() };
        self.with_header(header, signing_key)
    }

    fn with_header(
        self,
        mut header: SegmentHeader,
        signing_key: Option<&SigningKey>,
    ) -> Result<Self> {
        let body_offset = SegmentPreamble::read(&self.key, &self.bytes)?.body_offset;
        let body = self.bytes.slice(body_offset..);
        let bytes = assemble_segment(&mut header, &body, signing_key)?;
        Ok(Self {
            key: segment_key(&header, self.key.as_ref().ends_with(ENCRYPTED_SUFFIX)),
            bytes,
            header,
        })
    }

    /// Returns the name of the local file that buffers this segment. Names sort by timeline, then
    /// by revision.
    #[must_use]
    pub fn file_name(&self) -> String {
        format!("{}-{}", self.header.timeline, self.key.filename().unwrap_or_default())
    }

    /// Returns the segment's header.
    #[must_use]
    pub const fn header(&self) -> &SegmentHeader {
        &self.header
    }

    /// Returns the complete encoded segment.
    #[must_use]
    pub const fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the segment's object key.
    pub(super) const fn key(&self) -> &Path {
        &self.key
    }
}

fn segment_key(header: &SegmentHeader, encrypted: bool) -> Path {
    layout::stream_segment(&header.cluster, header.timeline, header.kind, header.first, encrypted)
}

/// The four text lines before a segment's body: magic, JSON header, signature and checksum.
pub(super) struct SegmentPreamble<'a> {
    pub(super) header: SegmentHeader,
    /// The bytes that the signature covers: the magic line and the header line.
    pub(super) signed_bytes: &'a [u8],
    /// The base64-encoded signature, or [`UNSIGNED_PLACEHOLDER`].
    pub(super) signature: &'a [u8],
    /// The byte offset at which the body starts.
    pub(super) body_offset: usize,
}

impl<'a> SegmentPreamble<'a> {
    /// Parses the preamble from the first bytes of a segment.
    pub(super) fn read(key: &Path, bytes: &'a [u8]) -> Result<Self> {
        let corrupt = |reason: &str| Error::damaged(key, reason.to_owned());

        let prefix = bytes.get(..MAX_HEADER_BYTES.min(bytes.len())).unwrap_or_default();
        let mut newlines = prefix.iter().enumerate().filter(|(_, byte)| **byte == b'\n');
        let mut next_line_end = || {
            newlines
                .next()
                .map(|(offset, _)| offset + 1)
                .ok_or_else(|| corrupt("its header is truncated"))
        };
        let magic_end = next_line_end()?;
        let header_end = next_line_end()?;
        let signature_end = next_line_end()?;
        let body_offset = next_line_end()?;

        let slice = |from: usize, to: usize| prefix.get(from..to).unwrap_or_default();
        if slice(0, magic_end) != SEGMENT_MAGIC.as_bytes() {
            return Err(corrupt("it is not in a recognized segment format"));
        }
        let header: SegmentHeader = serde_json::from_slice(slice(magic_end, header_end))
            .map_err(|error| corrupt(&format!("cannot parse its header: {error}")))?;

        // Older versions left the checksum line empty.
        let checksum = slice(signature_end, body_offset).trim_ascii();
        if !checksum.is_empty() && checksum != header_checksum(slice(0, signature_end)).as_bytes() {
            return Err(corrupt("its header checksum does not match"));
        }

        let signed_bytes = slice(0, header_end);
        let signature = slice(header_end, signature_end).trim_ascii();
        Ok(Self { header, signed_bytes, signature, body_offset })
    }
}

/// Returns the checksum for the last line of the preamble: the first 16 hex digits of the SHA-256
/// of the preceding `lines`. It detects a corrupt time or hash even in an unsigned segment.
fn header_checksum(lines: &[u8]) -> String {
    Sha256Digest::of(lines).to_string().chars().take(16).collect()
}

/// Returns the recipients to list in a segment header, or none if they would fill more than half of
/// it.
fn header_recipients(recipients: &Recipients) -> Vec<String> {
    let texts = recipients.texts();
    let fits_in_header = texts.iter().map(String::len).sum::<usize>() <= MAX_HEADER_BYTES / 2;
    if fits_in_header { texts.to_vec() } else { Vec::new() }
}

/// Builds the stored form of a segment, after recording the size and checksum of `body` in
/// `header`.
fn assemble_segment(
    header: &mut SegmentHeader,
    body: &[u8],
    signing_key: Option<&SigningKey>,
) -> Result<Bytes> {
    header.body.stored_size = body.len() as u64;
    header.body.stored_sha256 = Sha256Digest::of(body);

    let json = serde_json::to_string(header);
    let json = json.map_err(|error| Error::Worker(format!("cannot write JSON: {error}")))?;
    let signed = format!("{SEGMENT_MAGIC}{json}\n");
    let signature = match signing_key {
        Some(signing_key) => STANDARD
            .encode(signing_key.sign(&segment_signature_subject(header), signed.as_bytes())?),
        None => UNSIGNED_PLACEHOLDER.to_owned(),
    };

    let lines = format!("{signed}{signature}\n");
    let checksum = header_checksum(lines.as_bytes());
    let mut bytes = format!("{lines}{checksum}\n").into_bytes();
    if bytes.len() > MAX_HEADER_BYTES {
        return Err(Error::Worker("the segment header is too large".to_owned()));
    }

    bytes.extend_from_slice(body);
    if bytes.len() as u64 > MAX_SEGMENT_BYTES {
        return Err(unreadable_segment_error("it exceeds the segment size limit"));
    }
    Ok(bytes.into())
}

/// Returns the subject that a segment's signature is bound to.
pub(super) fn segment_signature_subject(header: &SegmentHeader) -> SignatureSubject {
    let kind = match header.kind {
        SegmentKind::Live => "live",
        SegmentKind::Pack => "pack",
    };
    let description = format!("{} {} {} {kind}", header.cluster, header.timeline, header.first);
    SignatureSubject::segment(&description, header.to)
}

/// Returns the error for a new segment that readers would reject. Such a segment is never written.
fn unreadable_segment_error(reason: &str) -> Error {
    Error::Worker(format!("the new segment would be unreadable: {reason}"))
}

fn saturating_len(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).unwrap_or(u32::MAX)
}

/// The blocks of a segment, compressed as they are added. Each block is a separate zstd frame, so
/// that it can be read on its own.
pub struct PackedBlocks {
    compressor: zstd::bulk::Compressor<'static>,
    seek_table: SeekTable,
    bytes: Vec<u8>,
}

impl PackedBlocks {
    /// Creates an empty sequence of blocks.
    ///
    /// # Errors
    /// Returns [`Error::Compress`] if the compressor cannot be initialized.
    pub fn new() -> Result<Self> {
        let mut compressor =
            zstd::bulk::Compressor::new(COMPRESSION_LEVEL).map_err(Error::Compress)?;
        for parameter in [CParameter::ChecksumFlag(true), CParameter::ContentSizeFlag(true)] {
            compressor.set_parameter(parameter).map_err(Error::Compress)?;
        }
        Ok(Self { compressor, seek_table: SeekTable::default(), bytes: Vec::new() })
    }

    /// Compresses all of the given blocks.
    ///
    /// # Errors
    /// Returns the same errors as [`PackedBlocks::push`].
    pub fn from_blocks(blocks: &[Vec<u8>]) -> Result<Self> {
        let mut packed = Self::new()?;
        blocks.iter().try_for_each(|block| packed.push(block))?;
        Ok(packed)
    }

    /// Compresses and appends a block. This is CPU-intensive.
    ///
    /// # Errors
    /// Returns [`Error::Compress`], or [`Error::Worker`] if there are too many blocks.
    pub fn push(&mut self, block: &[u8]) -> Result<()> {
        let frame = self.compressor.compress(block).map_err(Error::Compress)?;
        if !self.seek_table.push(SeekTableEntry {
            compressed_size: saturating_len(&frame),
            plain_size: saturating_len(block),
        }) {
            return Err(Error::Worker("a segment has too many frames".to_owned()));
        }
        self.bytes.extend_from_slice(&frame);
        Ok(())
    }

    fn check_limits(&self) -> Result<()> {
        let sizes: Vec<_> = self.seek_table.frames().iter().map(|frame| frame.plain_size).collect();
        check_block_sizes(&sizes).map_err(unreadable_segment_error)
    }

    /// Appends the seek table, and encrypts the result if there are recipients. Does not check size
    /// limits.
    fn into_segment_body(mut self, recipients: Option<Recipients>) -> Result<Vec<u8>> {
        self.bytes.extend_from_slice(&self.seek_table.encode());
        let Some(recipients) = recipients else { return Ok(self.bytes) };

        let encrypt_error = |error: std::io::Error| Error::Encrypt { reason: error.to_string() };
        let mut writer = recipients.encryptor()?.wrap_output(Vec::new()).map_err(encrypt_error)?;
        writer.write_all(&self.bytes).map_err(encrypt_error)?;
        writer.finish().map_err(encrypt_error)
    }
}

// Decryption and decompression of a segment's body.

/// The maximum number of zstd frames in a segment.
const MAX_SEGMENT_FRAMES: u32 = 4096;

/// Checks the uncompressed block sizes against the segment limits. Both readers and writers apply
/// this check.
fn check_block_sizes(sizes: &[u32]) -> std::result::Result<(), &'static str> {
    if sizes.len() > MAX_SEGMENT_FRAMES as usize {
        return Err("it has too many blocks");
    }
    if sizes.iter().any(|size| *size as usize > MAX_BLOCK_BYTES) {
        return Err("a block is too large");
    }
    let total = sizes.iter().map(|size| u64::from(*size)).sum::<u64>();
    if total > MAX_SEGMENT_BYTES { Err("it exceeds the segment size limit") } else { Ok(()) }
}

/// A decrypted segment whose blocks are still compressed.
#[derive(Debug)]
pub struct OpenSegment {
    key: Path,
    compressed_body: Bytes,
    blocks: Vec<CompressedBlockInfo>,
    /// The index of the block that [`OpenSegment::next_block`] returns next.
    next_block_index: usize,
    secret: Option<ChecksumSecret>,
}

/// The location and size of one compressed block.
#[derive(Debug)]
struct CompressedBlockInfo {
    /// The byte range of the compressed frame within the decrypted body.
    range: Range<usize>,
    /// The uncompressed size of the block, in bytes.
    plain_size: u32,
}

impl OpenSegment {
    /// Decrypts a segment body if it is encrypted, and parses its seek table.
    pub(super) fn new(
        body: Bytes,
        body_info: &SegmentBody,
        identities: &Identities,
        key: Path,
    ) -> Result<Self> {
        let frame_count = body_info.frames;
        let corrupt = |reason: &str| Error::damaged(&key, reason.to_owned());
        let compressed_body = if key.as_ref().ends_with(".age") {
            decrypt_in_place(body.into(), identities, key.as_ref(), &body_info.recipients)?.into()
        } else {
            body
        };

        // The body ends with the seek table: an 8-byte header, 8 bytes per frame and a 9-byte
        // footer.
        let count = frame_count as usize;
        let table_offset = compressed_body
            .len()
            .checked_sub(count * 8 + 17)
            .filter(|_| frame_count <= MAX_SEGMENT_FRAMES);
        let table_offset = table_offset.ok_or_else(|| corrupt("it has no seek table"))?;
        let entries =
            compressed_body.get(table_offset + 8..table_offset + 8 + count * 8).unwrap_or_default();

        let (numbers, _) = entries.as_chunks::<4>();
        let (entries, _) = numbers.as_chunks::<2>();

        let mut offset = 0usize;
        let frames = entries.iter().map(|entry| {
            let [compressed_size, plain_size] = entry.map(u32::from_le_bytes);
            let start = offset;
            offset = offset.saturating_add(compressed_size as usize);
            CompressedBlockInfo { range: start..offset, plain_size }
        });
        let frames: Vec<_> = frames.collect();
        let after_blocks = compressed_body.get(offset..table_offset).unwrap_or_default();
        let secret = after_blocks.strip_prefix(&SECRET_FRAME_HEADER);
        let secret = secret.and_then(|it| it.try_into().ok()).map(ChecksumSecret::from_bytes);
        if offset != table_offset && secret.is_none() {
            return Err(corrupt("the sizes of its frames do not add up to its total size"));
        }

        let sizes: Vec<_> = frames.iter().map(|frame| frame.plain_size).collect();
        check_block_sizes(&sizes).map_err(corrupt)?;
        Ok(Self { key, compressed_body, blocks: frames, next_block_index: 0, secret })
    }

    /// Returns the secret of the checksums in the segment's header, if they are encrypted.
    #[must_use]
    pub const fn secret(&self) -> Option<ChecksumSecret> {
        self.secret
    }

    /// Returns the number of blocks in the segment.
    #[must_use]
    pub const fn blocks(&self) -> usize {
        self.blocks.len()
    }

    /// Decompresses the next block into `block`. Returns `false` if no blocks are left.
    ///
    /// Reuse the same buffer for all blocks and segments, because allocating a new one costs as
    /// much as the decompression.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] if the block cannot be decompressed.
    pub fn next_block(&mut self, block: &mut Vec<u8>) -> Result<bool> {
        let has_next = self.next_block_index < self.blocks.len();
        if has_next {
            self.unpack(self.next_block_index, block)?;
            self.next_block_index += 1;
        }
        Ok(has_next)
    }

    /// Decompresses the block at the zero-based `index` into `block`.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] if the block does not exist or cannot be decompressed.
    pub fn unpack(&self, index: usize, block: &mut Vec<u8>) -> Result<()> {
        let corrupt = |reason: &str| Error::damaged(&self.key, reason.to_owned());
        let frame = self.blocks.get(index).ok_or_else(|| corrupt("a frame is missing"))?;
        let packed = self
            .compressed_body
            .get(frame.range.clone())
            .ok_or_else(|| corrupt("a frame is truncated"))?;

        block.clear();
        block.reserve(frame.plain_size as usize);
        let result = zstd::bulk::Decompressor::new()
            .and_then(|mut decompressor| decompressor.decompress_to_buffer(packed, block));
        result.map_err(|error| corrupt(&format!("cannot decompress a frame: {error}")))?;
        Ok(())
    }
}

// Changing the recipients of a segment. The object is overwritten with a new age header and the
// same payload, so a reader gets either the complete old segment or the complete new one.

impl ListedSegment {
    /// Returns `true` if the segment is encrypted, according to its key.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.key.as_ref().ends_with(".age")
    }
}

impl Repository {
    /// Overwrites an encrypted segment with a new age header for `recipients`, and reads it back.
    /// `identities` must decrypt the current segment. Returns `false` if the segment has been
    /// deleted.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::read_segment`], and [`Error::BadKey`] if the
    /// segment is signed and `signer` is `None`. After [`Error::Store`], the old segment remains,
    /// provided that the storage backend writes atomically.
    pub async fn rewrap_segment(
        &self,
        segment: &ListedSegment,
        (identities, recipients): (&Identities, &Recipients),
        signer: Option<&SigningKey>,
    ) -> Result<bool> {
        let read = self.read_whole_segment(segment).await;
        if read.as_ref().is_err_and(|error| error.store_fault() == Some(StoreFault::Missing)) {
            return Ok(false);
        }
        let (mut header, old, body_offset) = read?;

        let signature = SegmentPreamble::read(&segment.key, &old)?.signature;
        if signer.is_none() && signature != UNSIGNED_PLACEHOLDER.as_bytes() {
            let origin = "the signing key";
            let reason =
                "no key is configured, but the change archive is signed and must be signed again";
            return Err(Error::BadKey { origin: origin.to_owned(), reason: reason.to_owned() });
        }

        let body = old.slice(body_offset..);
        let header_prefix = body.get(..MAX_AGE_HEADER_BYTES).unwrap_or(&body);
        let header_error = || Error::damaged(&segment.key, AgeHeaderError.to_string());
        let header_len = age_header_len(header_prefix).ok_or_else(header_error)?;
        let encryption = Encryption::Age { recipients: header.body.recipients };
        let key = decrypt_file_key(
            &body.slice(..header_len),
            segment.key.as_ref(),
            &encryption,
            identities,
        )
        .await?;

        let new_recipients = recipients.clone();
        let wrapping = bridge::spawn_blocking(&Handle::current(), move || {
            build_age_header(&new_recipients, &key)
        });
        let age_header = wrapping.join().await?;
        header.body.recipients = header_recipients(recipients);
        let payload = body.get(header_len..).unwrap_or_default();
        let new = assemble_segment(&mut header, &[&age_header, payload].concat(), signer)?;

        if self.head_object(&segment.key).await?.is_none() {
            return Ok(false);
        }
        self.overwrite_segment(segment, &new, &old).await.map(|()| true)
    }

    /// Overwrites a segment with `new`. If the bytes read back differ, writes the `old` bytes
    /// again.
    async fn overwrite_segment(
        &self,
        segment: &ListedSegment,
        new: &Bytes,
        old: &Bytes,
    ) -> Result<()> {
        let is_not_applied = |error: &Error| error.store_fault() == Some(StoreFault::NotAsWritten);
        let mut written = self.put_object(&segment.key, new).await;
        // An agent may have merged and deleted the segment before it was read back. That cannot be
        // told from a lost write, and a short segment next to its merged one is harmless.
        if written.as_ref().is_err_and(is_not_applied)
            && matches!(self.head_object(&segment.key).await, Ok(None))
        {
            written = self.put_object(&segment.key, new).await;
        }
        if written.as_ref().is_err_and(is_not_applied) {
            self.put_object(&segment.key, old).await?;
        }
        written.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::Sha256Digest;

    use super::*;

    fn encode_body(blocks: &[Vec<u8>], recipients: Option<Recipients>) -> Result<Vec<u8>> {
        PackedBlocks::from_blocks(blocks)?.into_segment_body(recipients)
    }

    fn open(body: Vec<u8>, frames: u32) -> Result<OpenSegment> {
        let body_info = SegmentBody {
            stored_size: 0,
            stored_sha256: Sha256Digest::of(b""),
            frames,
            recipients: Vec::new(),
        };
        OpenSegment::new(body.into(), &body_info, &Identities::default(), Path::from("x.seg.zst"))
    }

    #[test]
    fn decompression_bombs_are_rejected_before_decompression() {
        let zeros = |size: usize| vec![0; size];
        let mut block = Vec::new();
        let oversized_block = encode_body(&[zeros(MAX_BLOCK_BYTES + 1)], None).unwrap();
        assert!(oversized_block.len() < 10_000 && open(oversized_block, 1).is_err());
        let oversized_total = encode_body(&vec![zeros(1 << 20); 257], None).unwrap();
        assert!(open(oversized_total, 257).is_err());

        // The seek table understates the size of the frame.
        let mut understated = encode_body(&[zeros(1 << 20)], None).unwrap();
        let size_offset = understated.len() - 9 - 4;
        understated[size_offset..size_offset + 4].copy_from_slice(&10u32.to_le_bytes());
        assert!(open(understated, 1).unwrap().next_block(&mut block).is_err());
        assert!(block.capacity() < 1 << 20, "{}", block.capacity());
    }
}
