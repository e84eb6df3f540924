//! Finds the next intact record after damage in a WAL segment.
//!
//! Each record stores the running checksum after its own data. So any record with a readable
//! header provides the seed that verifies the record after it.

use std::path::{Path, PathBuf};

use etcdr_schemas::ReadAt as _;

use super::{FrameLength, HEADER, MAX_RECORD};
use crate::disk::local::LocalFile;
use crate::error::{Error, Result};
use crate::format::fields::{Fields, Value};

const CHUNK_BYTES: usize = 1 << 16;
static ZEROS: [u8; CHUNK_BYTES] = [0; CHUNK_BYTES];
/// The length field, and the longest encoding of a record's type and checksum.
const PREFIX_BYTES: usize = HEADER + 8;
/// The search in one segment gives up after checksumming this much.
const MAX_CHECKED_BYTES: u64 = 256 << 20;

/// The start of a record.
#[derive(Debug, Clone, Copy)]
pub(super) struct Position {
    pub(super) offset: u64,
    /// The running checksum before the record.
    pub(super) crc: u32,
}

/// Searches one segment.
pub(super) struct Resync<'a> {
    file: &'a LocalFile,
    path: PathBuf,
    checked_bytes: u64,
}

impl<'a> Resync<'a> {
    pub(super) fn new(file: &'a LocalFile, path: &Path) -> Self {
        Self { file, path: path.to_owned(), checked_bytes: 0 }
    }

    /// Returns whether any byte from `offset` on is not zero.
    pub(super) fn has_data_after(&self, offset: u64) -> Result<bool> {
        for start in (offset..self.file.size()).step_by(CHUNK_BYTES) {
            if !ZEROS.starts_with(&self.read(start, CHUNK_BYTES as u64)?) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the first verified record that starts after `offset`.
    pub(super) fn next_record(&mut self, offset: u64) -> Result<Option<Position>> {
        for start in (offset..self.file.size()).step_by(CHUNK_BYTES) {
            let chunk = self.read(start, (CHUNK_BYTES + PREFIX_BYTES) as u64)?;
            if ZEROS.starts_with(chunk.get(..CHUNK_BYTES).unwrap_or(&chunk)) {
                continue;
            }

            for at in (0..chunk.len().min(CHUNK_BYTES)).step_by(HEADER) {
                let Some((length, crc)) = chunk.get(at..).and_then(parse_prefix) else { continue };
                let offset = start + (at + HEADER) as u64 + length.record + length.padding;
                if self.checked_bytes > MAX_CHECKED_BYTES {
                    return Ok(None);
                }
                if self.is_valid(Position { offset, crc })? {
                    return Ok(Some(Position { offset, crc }));
                }
            }
        }
        Ok(None)
    }

    fn is_valid(&mut self, position: Position) -> Result<bool> {
        let prefix = self.read(position.offset, PREFIX_BYTES as u64)?;
        let Some((length, crc)) = parse_prefix(&prefix) else { return Ok(false) };

        let record = self.read(position.offset + HEADER as u64, length.record)?;
        self.checked_bytes += record.len() as u64;
        Ok(match Fields::of(&record).nth(2) {
            Some(Some((3, Value::Bytes(data)))) if !data.is_empty() => {
                crc32c::crc32c_append(position.crc, data) == crc
            }
            _ => false,
        })
    }

    /// Reads up to `len` bytes.
    fn read(&self, offset: u64, len: u64) -> Result<Vec<u8>> {
        let len = len.min(self.file.size().saturating_sub(offset));
        let mut bytes = vec![0; usize::try_from(len).unwrap_or_default()];
        let result = self.file.read_exact_at(&mut bytes, offset);
        result.map_err(|source| Error::io("read", &self.path, source))?;
        Ok(bytes)
    }
}

/// Returns the length and the stored checksum, if the bytes start like a frame.
fn parse_prefix(bytes: &[u8]) -> Option<(FrameLength, u32)> {
    let (field, record) = bytes.split_first_chunk::<HEADER>()?;
    let length = FrameLength::parse(*field)?;
    if length.record > MAX_RECORD || FrameLength::of(length.record).to_bytes() != *field {
        return None;
    }

    let mut fields = Fields::of(record);
    match (fields.next()??, fields.next()??) {
        ((1, Value::Varint(1..=5)), (2, Value::Varint(crc))) => {
            Some((length, crc.try_into().ok()?))
        }
        _ => None,
    }
}
