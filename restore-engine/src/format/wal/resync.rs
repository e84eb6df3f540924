//! Finds the next intact record after a corrupt part of a WAL segment.
//!
//! Each record stores the running checksum after its own data. Any record with a readable header
//! therefore provides the initial checksum for verifying the next record.

use std::path::{Path, PathBuf};

use etcdr_schemas::ReadAt as _;
use etcdr_schemas::pb::disk::WalRecord;
use prost::Message as _;

use super::{FrameLength, LENGTH_FIELD_BYTES, MAX_RECORD_BYTES, RecordKind};
use crate::disk::local::LocalFile;
use crate::error::{Error, Result};
use crate::format::fields::{ProtobufFields, ProtobufValue};

/// The size of each read during a search.
const SEARCH_CHUNK_BYTES: usize = 1 << 16;
static ZEROS: [u8; SEARCH_CHUNK_BYTES] = [0; SEARCH_CHUNK_BYTES];
/// The size of the length field plus the longest encoding of a record's type and checksum.
const FRAME_PREFIX_BYTES: usize = LENGTH_FIELD_BYTES + 8;
/// The maximum number of bytes to checksum in one segment before the search gives up.
const MAX_CHECKSUMMED_BYTES: u64 = 256 << 20;
/// The maximum number of frames to follow from a corrupt record to the end of its segment.
const MAX_COUNTED_FRAMES: usize = 10_000;

/// The position at which a WAL record starts.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecordPosition {
    pub(super) offset: u64,
    /// The running checksum before the record.
    pub(super) preceding_crc: u32,
}

/// Searches a corrupt WAL segment for intact records.
pub(super) struct IntactRecordFinder<'a> {
    file: &'a LocalFile,
    path: PathBuf,
    checksummed_bytes: u64,
}

impl<'a> IntactRecordFinder<'a> {
    pub(super) fn new(file: &'a LocalFile, path: &Path) -> Self {
        Self { file, path: path.to_owned(), checksummed_bytes: 0 }
    }

    /// Returns `true` if any byte from `offset` onward is nonzero.
    pub(super) fn has_data_after(&self, offset: u64) -> Result<bool> {
        for start in (offset..self.file.size()).step_by(SEARCH_CHUNK_BYTES) {
            if !ZEROS.starts_with(&self.read_up_to(start, SEARCH_CHUNK_BYTES as u64)?) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the first verified record that starts after `offset`.
    pub(super) fn next_record(&mut self, offset: u64) -> Result<Option<RecordPosition>> {
        for start in (offset..self.file.size()).step_by(SEARCH_CHUNK_BYTES) {
            let chunk = self.read_up_to(start, (SEARCH_CHUNK_BYTES + FRAME_PREFIX_BYTES) as u64)?;
            if ZEROS.starts_with(chunk.get(..SEARCH_CHUNK_BYTES).unwrap_or(&chunk)) {
                continue;
            }

            for chunk_offset in (0..chunk.len().min(SEARCH_CHUNK_BYTES)).step_by(LENGTH_FIELD_BYTES)
            {
                let Some((length, preceding_crc)) =
                    chunk.get(chunk_offset..).and_then(parse_frame_prefix)
                else {
                    continue;
                };
                let offset = start
                    + (chunk_offset + LENGTH_FIELD_BYTES) as u64
                    + length.record
                    + length.padding;
                if self.checksummed_bytes > MAX_CHECKSUMMED_BYTES {
                    return Ok(None);
                }
                if self.verify_record(RecordPosition { offset, preceding_crc })? {
                    return Ok(Some(RecordPosition { offset, preceding_crc }));
                }
            }
        }
        Ok(None)
    }

    /// Counts the entries from `offset` to the end of the data, without verifying their checksums.
    /// Returns `None` unless that part consists only of well-formed entries and hard states.
    pub(super) fn count_entries_after(&self, mut offset: u64) -> Result<Option<u64>> {
        let mut entries = 0;
        for _ in 0..MAX_COUNTED_FRAMES {
            let prefix = self.read_up_to(offset, FRAME_PREFIX_BYTES as u64)?;
            let Some((length, _)) = parse_frame_prefix(&prefix) else {
                return Ok((!self.has_data_after(offset)?).then_some(entries));
            };

            offset += LENGTH_FIELD_BYTES as u64;
            let record = WalRecord::decode(self.read_up_to(offset, length.record)?.as_slice());
            match record.ok().and_then(|record| RecordKind::from_number(record.r#type)) {
                Some(RecordKind::Entry) => entries += 1,
                Some(RecordKind::State) => {}
                _ => break,
            }
            offset += length.record + length.padding;
        }
        Ok(None)
    }

    /// Returns `true` if a record with data and a matching checksum starts at `position`.
    fn verify_record(&mut self, position: RecordPosition) -> Result<bool> {
        let prefix = self.read_up_to(position.offset, FRAME_PREFIX_BYTES as u64)?;
        let Some((length, crc)) = parse_frame_prefix(&prefix) else { return Ok(false) };

        let record = self.read_up_to(position.offset + LENGTH_FIELD_BYTES as u64, length.record)?;
        self.checksummed_bytes += record.len() as u64;
        Ok(match ProtobufFields::new(&record).nth(2) {
            Some(Some((3, ProtobufValue::Bytes(data)))) if !data.is_empty() => {
                crc32c::crc32c_append(position.preceding_crc, data) == crc
            }
            _ => false,
        })
    }

    /// Reads `len` bytes at `offset`, or fewer if the file ends first.
    fn read_up_to(&self, offset: u64, len: u64) -> Result<Vec<u8>> {
        let len = len.min(self.file.size().saturating_sub(offset));
        let mut bytes = vec![0; usize::try_from(len).unwrap_or_default()];
        let result = self.file.read_exact_at(&mut bytes, offset);
        result.map_err(|source| Error::io("read", &self.path, source))?;
        Ok(bytes)
    }
}

/// Returns the frame length and the stored checksum, or `None` if `bytes` does not look like the
/// start of a frame.
fn parse_frame_prefix(bytes: &[u8]) -> Option<(FrameLength, u32)> {
    let (field, record) = bytes.split_first_chunk::<LENGTH_FIELD_BYTES>()?;
    let length = FrameLength::parse(*field)?;
    if length.record > MAX_RECORD_BYTES
        || FrameLength::for_record(length.record).to_bytes() != *field
    {
        return None;
    }

    let mut fields = ProtobufFields::new(record);
    match (fields.next()??, fields.next()??) {
        ((1, ProtobufValue::Varint(1..=5)), (2, ProtobufValue::Varint(crc))) => {
            Some((length, crc.try_into().ok()?))
        }
        _ => None,
    }
}
