//! Selects the archive entry that contains the snapshot, and reads only that entry.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek as _, SeekFrom};

use flate2::read::DeflateDecoder;
use zip::result::ZipError;
use zip::{CompressionMethod, ZipArchive};

use super::BoxReader;
use super::keyless::{BOLT_MAGIC, data_directory_of, is_keyless_database};
use super::layer::OutputBudget;
use super::sparse::SparseFileMap;

/// The maximum number of archive entries that are examined. A data directory has a few dozen files.
pub(super) const MAX_ARCHIVE_ENTRIES: usize = 10_000;

/// The maximum number of compressed bytes that are read to obtain the first bytes of a zip entry.
const MAX_DEFLATE_HEAD_BYTES: u64 = 4 << 10;

/// The maximum number of databases of an archive that are searched for keys. An archive with
/// several backups is ambiguous anyway.
const MAX_SEARCHED_DATABASES: usize = 16;

/// A file in a zip or tar archive.
#[derive(Debug, Clone)]
pub(super) struct ArchiveEntry {
    pub(super) name: String,
    /// The offset of the entry's data in the zip file or the decompressed tar.
    pub(super) offset: u64,
    /// The size of the entry's data in the archive, in bytes.
    pub(super) stored_size: u64,
    /// The size of the extracted file in bytes.
    pub(super) size: u64,
    /// For a zip entry, its CRC-32 and whether it is deflated.
    pub(super) zip_crc_and_is_deflated: Option<(u32, bool)>,
    /// For a sparse file in a tar, the extents that contain data.
    pub(super) sparse_map: Option<SparseFileMap>,
    pub(super) content: EntryContent,
}

/// The kind of an entry, according to its first bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EntryContent {
    /// The entry starts like a bbolt database.
    Database,
    /// The entry is the database of a data directory, and has no keys.
    KeylessDatabase,
    Other,
}

/// The offset at which bbolt's magic number ends in a database file.
const BOLT_MAGIC_END: u64 = 20;

impl EntryContent {
    /// Reads the start of the entry `name`, which follows the entries `earlier`.
    pub(super) fn detect(
        name: &str,
        earlier: &[ArchiveEntry],
        mut stream: impl Read,
    ) -> io::Result<Self> {
        let mut head = Vec::new();
        (&mut stream).take(BOLT_MAGIC_END).read_to_end(&mut head)?;
        if head.get(16..) != Some(&BOLT_MAGIC) {
            return Ok(Self::Other);
        }

        let mut searched = earlier.iter().filter(|file| data_directory_of(&file.name).is_some());
        let is_keyless = data_directory_of(name).is_some()
            && searched.nth(MAX_SEARCHED_DATABASES - 1).is_none()
            && is_keyless_database(head.as_slice().chain(stream));
        Ok(if is_keyless { Self::KeylessDatabase } else { Self::Database })
    }
}

/// Lists the regular files in a zip, except those that are encrypted or use an unsupported
/// compression method.
pub(super) fn list_zip_entries(file: &File) -> Result<Vec<ArchiveEntry>, ZipError> {
    let mut archive = ZipArchive::new(BufReader::new(file))?;
    let mut files = Vec::new();
    let mut has_unsupported_entry = false;

    for index in 0..archive.len().min(MAX_ARCHIVE_ENTRIES) {
        let entry = archive.by_index_raw(index)?;
        if !entry.is_file() {
            continue;
        }
        let deflated = match entry.compression() {
            CompressionMethod::Stored => false,
            CompressionMethod::Deflated => true,
            _ => {
                has_unsupported_entry = true;
                continue;
            }
        };
        let Some(offset) = entry.data_start().filter(|_| !entry.encrypted()) else {
            has_unsupported_entry = true;
            continue;
        };

        let listed = ArchiveEntry {
            name: entry.name()?.into_owned(),
            offset,
            stored_size: entry.compressed_size(),
            size: entry.size(),
            zip_crc_and_is_deflated: Some((entry.crc32(), deflated)),
            sparse_map: None,
            content: EntryContent::Other,
        };
        // Read errors are ignored here. A corrupt entry is reported later if it is chosen.
        let content = if deflated {
            let head = DeflateDecoder::new(entry.take(MAX_DEFLATE_HEAD_BYTES));
            EntryContent::detect(&listed.name, &files, head)
        } else {
            EntryContent::detect(&listed.name, &files, entry)
        };
        files.push(ArchiveEntry { content: content.unwrap_or(EntryContent::Other), ..listed });
    }

    if files.is_empty() && has_unsupported_entry {
        let message =
            "the files in the archive are encrypted or use an unsupported compression method";
        return Err(ZipError::UnsupportedArchive(message));
    }
    Ok(files)
}

/// The reason why no archive entry could be selected as the snapshot.
#[derive(Debug, thiserror::Error)]
pub(super) enum EntrySelectionError {
    #[error(
        "the archive contains several possible snapshots, such as {0:?} and {1:?}; extract the \
         one you need and use that file"
    )]
    Ambiguous(String, String),
    #[error("the archive contains no files")]
    Empty,
}

/// The suffixes of metadata files that backup tools archive alongside a snapshot.
const METADATA_FILE_SUFFIXES: [&str; 10] =
    [".json", ".log", ".md", ".md5", ".rkestate", ".sha256", ".sha256sum", ".txt", ".yaml", ".yml"];

/// Selects the entry that contains the snapshot. The first rule that matches any entry must match
/// exactly one.
pub(super) fn choose_snapshot_entry(
    mut files: Vec<ArchiveEntry>,
) -> Result<ArchiveEntry, EntrySelectionError> {
    let rules: [fn(&ArchiveEntry) -> bool; 6] = [
        |file| data_directory_of(&file.name).is_some(),
        |file| base_name(&file.name) == "db",
        // These share a rule, so that an intact snapshot is not silently preferred to a corrupt
        // one.
        may_be_snapshot,
        |file| {
            base_name(&file.name).to_ascii_lowercase().starts_with("snapshot")
                && !is_metadata_file(file)
        },
        |file| !is_metadata_file(file),
        |_| true,
    ];
    // macOS stores the attributes of `x` in an entry `._x`.
    files.retain(|file| !base_name(&file.name).starts_with("._"));
    let is_keyless = |file: &ArchiveEntry| file.content == EntryContent::KeylessDatabase;
    if files.iter().any(|file| !is_keyless(file) && may_be_snapshot(file)) {
        files.retain(|file| !is_keyless(file));
    }

    for rule in rules {
        let mut matching = files.iter().filter(|file| rule(file));
        match (matching.next(), matching.next()) {
            (Some(first), None) => return Ok(first.clone()),
            (Some(first), Some(second)) => {
                return Err(EntrySelectionError::Ambiguous(
                    truncate_name(&first.name),
                    truncate_name(&second.name),
                ));
            }
            (None, _) => {}
        }
    }
    Err(EntrySelectionError::Empty)
}

fn may_be_snapshot(file: &ArchiveEntry) -> bool {
    file.content != EntryContent::Other || has_snapshot_suffix(&file.name)
}

fn base_name(name: &str) -> &str {
    name.rsplit('/').next().unwrap_or(name)
}

fn is_metadata_file(file: &ArchiveEntry) -> bool {
    METADATA_FILE_SUFFIXES.iter().any(|suffix| file.name.ends_with(suffix))
}

fn has_snapshot_suffix(name: &str) -> bool {
    let file_name = base_name(name).to_ascii_lowercase();
    let layers = [".age", ".zst", ".zlib", ".gz"];
    // Strip the layer suffixes, outermost first, to get the name of the content.
    let inner = layers.iter().fold(file_name.as_str(), |name, layer| name.trim_end_matches(layer));
    // Raft snapshots also end in `.snap`, but contain no etcd keys.
    let is_raft_snapshot = name.contains("member/snap/");
    !is_raft_snapshot && [".db", ".snap", ".snapshot"].iter().any(|suffix| inner.ends_with(suffix))
}

fn truncate_name(name: &str) -> String {
    name.chars().take(100).collect()
}

impl ArchiveEntry {
    /// Returns a reader for this entry, given the decompressed tar from its start.
    pub(super) fn open_in_tar(
        self,
        mut stream: BoxReader,
        budget: &OutputBudget,
    ) -> io::Result<BoxReader> {
        let skipped = io::copy(&mut (&mut stream).take(self.offset), &mut io::sink())?;
        if skipped != self.offset {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        let stored = VerifyingEntryReader {
            inner: stream.take(self.stored_size),
            bytes_left: self.stored_size,
            crc: None,
        };
        Ok(match self.sparse_map {
            // Holes take no space in the archive, so a tiny one can declare exabytes of them.
            Some(map) => Box::new(budget.limit_reader(map.fill_holes(stored))),
            None => Box::new(stored),
        })
    }

    /// Returns a reader for this entry of the zip `file`, which verifies the size and the CRC-32.
    pub(super) fn open_in_zip(self, mut file: File) -> io::Result<BoxReader> {
        file.seek(SeekFrom::Start(self.offset))?;
        let packed = BufReader::new(file.take(self.stored_size));
        let (crc, deflated) = self.zip_crc_and_is_deflated.unwrap_or_default();
        let unpacked: BoxReader =
            if deflated { Box::new(DeflateDecoder::new(packed)) } else { Box::new(packed) };

        let crc = Some((flate2::Crc::new(), crc));
        // Allow one extra byte, so that an entry that is too long is detected.
        let inner = unpacked.take(self.size.saturating_add(1));
        Ok(Box::new(VerifyingEntryReader { inner, bytes_left: self.size, crc }))
    }
}

/// A reader that fails unless an entry has exactly its declared size and, for a zip, its CRC-32.
struct VerifyingEntryReader {
    inner: io::Take<BoxReader>,
    bytes_left: u64,
    /// The running CRC-32 and its expected value.
    crc: Option<(flate2::Crc, u32)>,
}

impl Read for VerifyingEntryReader {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let invalid = |text| Err(io::Error::new(io::ErrorKind::InvalidData, text));
        let count = self.inner.read(buf)?;
        let Some(bytes_left) = self.bytes_left.checked_sub(count as u64) else {
            return invalid("the archive entry is longer than its declared size");
        };
        self.bytes_left = bytes_left;
        if let Some((crc, _)) = &mut self.crc {
            crc.update(buf.get(..count).unwrap_or_default());
        }

        if count > 0 || buf.is_empty() {
            return Ok(count);
        }
        if bytes_left > 0 {
            return invalid("the archive entry is truncated");
        }
        match &self.crc {
            Some((crc, expected)) if crc.sum() != *expected => {
                invalid("the archive entry does not match its CRC-32")
            }
            _ => Ok(0),
        }
    }
}
