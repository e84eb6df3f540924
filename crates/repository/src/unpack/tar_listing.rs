//! Lists the files in a tar with bounded memory. Long names and sparse maps must be read into
//! memory, and a malicious header may declare gigabytes of them.

use std::io::{self, Read};

use ::tar::{EntryType, GnuExtSparseHeader, GnuSparseHeader, Header, PaxExtensions};

use super::entry::{ArchiveEntry, EntryContent, MAX_ARCHIVE_ENTRIES};
use super::sparse::SparseFileMap;

/// The tar block size. A header occupies one block, and file data is padded to whole blocks.
const TAR_BLOCK_BYTES: u64 = 512;

/// The maximum size of an extension header, such as one that carries a long name.
const MAX_EXTENSION_HEADER_BYTES: u64 = 64 << 10;

/// The maximum number of offsets and lengths in all sparse maps of one archive, which is 16 MiB.
const MAX_SPARSE_MAP_NUMBERS: usize = 2 << 20;

/// The maximum number of digits of a number in a sparse map.
const MAX_SPARSE_NUMBER_DIGITS: usize = 20;

/// The attributes that extension headers set for the next entry.
#[derive(Default)]
struct ExtensionAttributes {
    name: Option<Vec<u8>>,
    size: Option<u64>,
    /// The real name of a sparse file, which is stored under a placeholder name.
    sparse_name: Option<Vec<u8>>,
    /// The size of a sparse file in bytes, including its holes.
    sparse_size: Option<u64>,
    /// Alternating offsets and lengths, in the PAX sparse formats 0.0 and 0.1.
    sparse_map: Vec<u64>,
    /// Whether the map precedes the data, as in the PAX sparse format 1.0.
    is_sparse_map_in_data: bool,
}

/// A reader for a tar stream that tracks its position.
struct TarReader<R> {
    stream: R,
    position: u64,
    sparse_numbers_left: usize,
}

/// Lists the regular and sparse files in a tar, in order.
pub(super) fn list_tar_entries(stream: impl Read) -> io::Result<Vec<ArchiveEntry>> {
    let mut tar = TarReader { stream, position: 0, sparse_numbers_left: MAX_SPARSE_MAP_NUMBERS };
    let mut files = Vec::new();
    let mut extensions = ExtensionAttributes::default();

    for _ in 0..MAX_ARCHIVE_ENTRIES {
        let Some(header) = tar.next_header()? else { break };
        let end = match header.entry_type() {
            kind @ (EntryType::GNULongName | EntryType::XHeader) => {
                extensions.add_header(kind, &tar.read_extension_header(header.entry_size()?)?)?;
                tar.position
            }
            EntryType::GNULongLink | EntryType::XGlobalHeader => {
                tar.position_after(header.entry_size()?)?
            }
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                let file = tar.read_file_entry(&header, std::mem::take(&mut extensions), &files)?;
                let end = file.offset.saturating_add(file.stored_size);
                files.push(file);
                end
            }
            _ => tar.position_after(
                std::mem::take(&mut extensions).size.unwrap_or(header.entry_size()?),
            )?,
        };
        tar.skip_to_block_after(end)?;
    }
    Ok(files)
}

impl ExtensionAttributes {
    fn add_header(&mut self, kind: EntryType, text: &[u8]) -> io::Result<()> {
        if kind == EntryType::GNULongName {
            self.name = Some(text.strip_suffix(b"\0").unwrap_or(text).to_vec());
            return Ok(());
        }
        for record in PaxExtensions::new(text) {
            let record = record?;
            let value = record.value_bytes();
            match record.key_bytes() {
                b"path" => self.name = Some(value.to_vec()),
                b"size" => self.size = Some(parse_decimal(value)?),
                b"GNU.sparse.name" => self.sparse_name = Some(value.to_vec()),
                b"GNU.sparse.size" | b"GNU.sparse.realsize" => {
                    self.sparse_size = Some(parse_decimal(value)?);
                }
                b"GNU.sparse.major" => self.is_sparse_map_in_data = value == b"1",
                b"GNU.sparse.offset" | b"GNU.sparse.numbytes" | b"GNU.sparse.map" => {
                    for number in value.split(|byte| *byte == b',') {
                        self.sparse_map.push(parse_decimal(number)?);
                    }
                }
                _ => {}
            }
        }
        if self.sparse_map.len() > MAX_SPARSE_MAP_NUMBERS {
            return Err(sparse_map_too_long_error());
        }
        Ok(())
    }
}

impl<R: Read> TarReader<R> {
    /// Reads the next header. Returns `None` at a block of zeros or the end of the stream.
    fn next_header(&mut self) -> io::Result<Option<Header>> {
        let mut header = Header::new_old();
        let mut block = Vec::with_capacity(header.as_bytes().len());
        self.take(TAR_BLOCK_BYTES).read_to_end(&mut block)?;
        let is_complete = block.len() as u64 == TAR_BLOCK_BYTES;
        if block.is_empty() || is_complete && block.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        if !is_complete {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        header.as_mut_bytes().copy_from_slice(&block);
        let expected = header.cksum()?;
        header.set_cksum();
        if header.cksum()? == expected {
            Ok(Some(header))
        } else {
            Err(invalid_data_error("a tar header does not match its checksum"))
        }
    }

    fn read_extension_header(&mut self, size: u64) -> io::Result<Vec<u8>> {
        if size > MAX_EXTENSION_HEADER_BYTES {
            return Err(invalid_data_error("a name in the tar file is too long"));
        }
        let mut text = Vec::new();
        self.take(size).read_to_end(&mut text)?;
        if text.len() as u64 == size { Ok(text) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }

    /// Reads the sparse map and the first bytes of the file that follows a header.
    fn read_file_entry(
        &mut self,
        header: &Header,
        extensions: ExtensionAttributes,
        earlier: &[ArchiveEntry],
    ) -> io::Result<ArchiveEntry> {
        let ExtensionAttributes {
            name,
            size,
            sparse_name,
            mut sparse_size,
            sparse_map,
            is_sparse_map_in_data,
        } = extensions;
        let name = sparse_name.or(name).unwrap_or_else(|| header.path_bytes().into_owned());

        let mut numbers = Vec::new();
        sparse_map
            .into_iter()
            .try_for_each(|number| self.push_sparse_number(&mut numbers, number))?;
        if header.entry_type() == EntryType::GNUSparse {
            sparse_size = Some(self.read_gnu_sparse_map(header, &mut numbers)?);
        }
        let end = self.position_after(size.map_or_else(|| header.entry_size(), Ok)?)?;
        if is_sparse_map_in_data {
            self.read_pax_sparse_map(&mut numbers)?;
        }

        let offset = self.position;
        let stored_size = end.checked_sub(offset).ok_or_else(sparse_map_too_long_error)?;
        let sparse =
            sparse_size.map(|size| SparseFileMap::new(numbers, stored_size, size)).transpose()?;
        let name = String::from_utf8_lossy(&name).into_owned();
        let stored = self.take(stored_size);
        let content = match sparse.clone() {
            Some(map) => EntryContent::detect(&name, earlier, map.fill_holes(stored))?,
            None => EntryContent::detect(&name, earlier, stored)?,
        };
        Ok(ArchiveEntry {
            name,
            offset,
            stored_size,
            size: sparse_size.unwrap_or(stored_size),
            zip_crc_and_is_deflated: None,
            sparse_map: sparse,
            content,
        })
    }

    /// Reads the map in a GNU header and in the blocks that extend it. Returns the real size.
    fn read_gnu_sparse_map(&mut self, header: &Header, numbers: &mut Vec<u64>) -> io::Result<u64> {
        let gnu = header.as_gnu().ok_or_else(|| {
            invalid_data_error("a sparse file in the tar file is missing its GNU header")
        })?;
        self.push_sparse_extents(numbers, &gnu.sparse)?;

        let mut extended = gnu.is_extended();
        while extended {
            let mut block = GnuExtSparseHeader::new();
            self.read_exact(block.as_mut_bytes())?;
            self.push_sparse_extents(numbers, block.sparse())?;
            extended = block.is_extended();
        }
        gnu.real_size()
    }

    fn push_sparse_extents(
        &mut self,
        numbers: &mut Vec<u64>,
        extents: &[GnuSparseHeader],
    ) -> io::Result<()> {
        for extent in extents.iter().filter(|extent| !extent.is_empty()) {
            self.push_sparse_number(numbers, extent.offset()?)?;
            self.push_sparse_number(numbers, extent.length()?)?;
        }
        Ok(())
    }

    /// Reads a PAX 1.0 sparse map: the extent count, then each offset and length. Each number is on
    /// its own line, and the map is padded to a block.
    fn read_pax_sparse_map(&mut self, numbers: &mut Vec<u64>) -> io::Result<()> {
        for _ in 0..self.read_decimal_line()?.saturating_mul(2) {
            let number = self.read_decimal_line()?;
            self.push_sparse_number(numbers, number)?;
        }
        self.skip_to_block_after(self.position)
    }

    fn read_decimal_line(&mut self) -> io::Result<u64> {
        let mut digits = Vec::new();
        while digits.len() <= MAX_SPARSE_NUMBER_DIGITS {
            let mut byte = [0];
            self.read_exact(&mut byte)?;
            if byte == *b"\n" {
                break;
            }
            digits.extend(byte);
        }
        parse_decimal(&digits)
    }

    fn push_sparse_number(&mut self, numbers: &mut Vec<u64>, number: u64) -> io::Result<()> {
        self.sparse_numbers_left =
            self.sparse_numbers_left.checked_sub(1).ok_or_else(sparse_map_too_long_error)?;
        numbers.push(number);
        Ok(())
    }

    /// Returns the position that is `size` bytes after the current one.
    fn position_after(&self, size: u64) -> io::Result<u64> {
        self.position.checked_add(size).ok_or_else(file_too_long_error)
    }

    /// Discards bytes up to the first block boundary at or after `end`.
    fn skip_to_block_after(&mut self, end: u64) -> io::Result<()> {
        let end = end.checked_next_multiple_of(TAR_BLOCK_BYTES).ok_or_else(file_too_long_error)?;
        let count = end.saturating_sub(self.position);
        if io::copy(&mut self.take(count), &mut io::sink())? == count {
            Ok(())
        } else {
            Err(io::ErrorKind::UnexpectedEof.into())
        }
    }
}

impl<R: Read> Read for TarReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = self.stream.read(buf)?;
        self.position = self.position.saturating_add(count as u64);
        Ok(count)
    }
}

fn parse_decimal(digits: &[u8]) -> io::Result<u64> {
    let number = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok());
    number.ok_or_else(|| invalid_data_error("a size or offset in the tar file is not a number"))
}

fn sparse_map_too_long_error() -> io::Error {
    invalid_data_error("a sparse map in the tar file is too long")
}

fn file_too_long_error() -> io::Error {
    invalid_data_error("an entry in the tar file is too large")
}

fn invalid_data_error(text: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}
