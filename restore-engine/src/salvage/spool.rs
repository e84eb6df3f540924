//! Stores the records that a replay produces, spilling from memory to a temporary file.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};

use etcdr_schemas::Revision;

use crate::disk::outfile::OutFile;
use crate::format::mvcc::{RowKey, RunningCrc};
use crate::{Error, Result};

/// The size of a record header, which holds the revision, sub-revision, tombstone flag and message
/// length.
const RECORD_HEADER_BYTES: usize = 32;

/// A callback that receives a record's offset, key and encoded `KeyValue` message.
type RecordVisitor<'a> = dyn FnMut(u64, RowKey, &[u8]) -> Result<()> + 'a;

/// An append-only store for the MVCC records that a replay produces.
#[derive(Debug)]
pub(super) struct ReplayedRecordSpool {
    dir: PathBuf,
    file: Option<OutFile>,
    file_bytes: u64,
    /// The newest records, which are not yet written to the file.
    buffer: Vec<u8>,
    max_buffer_bytes: usize,
    checksum: RunningCrc,
}

impl ReplayedRecordSpool {
    pub(super) fn new(dir: &Path, max_buffer_bytes: usize) -> Self {
        Self {
            dir: dir.to_owned(),
            file: None,
            file_bytes: 0,
            buffer: Vec::new(),
            max_buffer_bytes,
            checksum: RunningCrc::default(),
        }
    }

    /// Returns the checksum of all records.
    pub(super) const fn checksum(&self) -> RunningCrc {
        self.checksum
    }

    /// Appends a record and returns its offset.
    pub(super) fn push(&mut self, row: RowKey, message: &[u8]) -> Result<u64> {
        let offset = self.len();
        let length = i64::try_from(message.len()).unwrap_or_default();
        let header = [row.main.0, row.sub, row.tombstone.into(), length].map(i64::to_le_bytes);
        self.buffer.extend_from_slice(header.as_flattened());
        self.buffer.extend_from_slice(message);
        self.checksum.update_with_record(row, message);

        if self.buffer.len() > self.max_buffer_bytes {
            self.flush()?;
        }
        Ok(offset)
    }

    /// Returns the encoded `KeyValue` message of the record at `offset`.
    pub(super) fn read_key_value(&self, offset: u64) -> Result<Vec<u8>> {
        let mut message = Vec::new();
        let read = self.reader(offset).and_then(|mut input| read_record(&mut input, &mut message));
        read.map_err(|source| self.io_error("read", source))?;
        Ok(message)
    }

    /// Passes every record to `visit`, in order.
    pub(super) fn scan(&self, visit: &mut RecordVisitor<'_>) -> Result<()> {
        let input = self.reader(0).map_err(|source| self.io_error("read", source))?;
        let mut input = BufReader::with_capacity(1 << 16, input);
        let mut message = Vec::new();
        let mut offset = 0;
        while offset < self.len() {
            let row =
                read_record(&mut input, &mut message).map_err(|e| self.io_error("read", e))?;
            visit(offset, row, &message)?;
            offset += (RECORD_HEADER_BYTES + message.len()) as u64;
        }
        Ok(())
    }

    const fn len(&self) -> u64 {
        self.file_bytes + self.buffer.len() as u64
    }

    fn flush(&mut self) -> Result<()> {
        let mut file = match self.file.take() {
            Some(file) => file,
            None => OutFile::create(&self.dir.join(".etcdr-replay"))?.temporary()?,
        };
        file.write_all(&self.buffer).map_err(|source| self.io_error("write", source))?;

        self.file = Some(file);
        self.file_bytes += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    /// Returns a reader that starts at `offset` and continues from the file into the buffer.
    fn reader(&self, offset: u64) -> io::Result<Box<dyn Read + '_>> {
        let skipped = usize::try_from(offset.saturating_sub(self.file_bytes)).unwrap_or(usize::MAX);
        let buffered = self.buffer.get(skipped..).unwrap_or_default();
        let Some(file) = self.file.as_ref().filter(|_| offset < self.file_bytes) else {
            return Ok(Box::new(buffered));
        };

        let mut file = File::open(file.current_path())?;
        file.seek(SeekFrom::Start(offset))?;
        Ok(Box::new(file.chain(buffered)))
    }

    fn io_error(&self, action: &'static str, source: io::Error) -> Error {
        Error::io(action, &self.dir.join(".etcdr-replay"), source)
    }
}

fn read_record(input: &mut impl Read, message: &mut Vec<u8>) -> io::Result<RowKey> {
    let mut header = [[0; 8]; 4];
    input.read_exact(header.as_flattened_mut())?;
    let [main, sub, tombstone, length] = header.map(i64::from_le_bytes);

    message.resize(usize::try_from(length).map_err(io::Error::other)?, 0);
    input.read_exact(message)?;
    Ok(RowKey { main: Revision(main), sub, tombstone: tombstone != 0 })
}
