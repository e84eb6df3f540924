//! Selects the archive entry that contains the snapshot, and reads only that entry.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek as _, SeekFrom};

use chrono::NaiveDate;
use flate2::read::DeflateDecoder;
use zip::result::ZipError;
use zip::{CompressionMethod, ZipArchive};

use super::BoxReader;
use super::layer::OutputBudget;
use super::sparse::SparseFileMap;

/// The maximum number of archive entries that are examined. A data directory has a few dozen files.
pub(super) const MAX_ARCHIVE_ENTRIES: usize = 10_000;

/// The maximum number of compressed bytes that are read to obtain the first bytes of a zip entry.
const MAX_DEFLATE_HEAD_BYTES: u64 = 4 << 10;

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
    /// Whether the entry starts like a bbolt database.
    pub(super) is_database: bool,
}

/// The offset at which bbolt's magic number ends in a database file.
const BOLT_MAGIC_END: u64 = 20;

/// Returns `true` if `stream` has bbolt's magic number after the header of its first page.
pub(super) fn has_bolt_magic(stream: impl Read) -> io::Result<bool> {
    let mut head = Vec::new();
    stream.take(BOLT_MAGIC_END).read_to_end(&mut head)?;
    Ok(head.get(16..) == Some(&0xED0C_DAED_u32.to_le_bytes()))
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
            name: entry.name().to_owned(),
            offset,
            stored_size: entry.compressed_size(),
            size: entry.size(),
            zip_crc_and_is_deflated: Some((entry.crc32(), deflated)),
            sparse_map: None,
            is_database: false,
        };
        // Read errors are ignored here. A corrupt entry is reported later if it is chosen.
        let is_database = if deflated {
            has_bolt_magic(DeflateDecoder::new(entry.take(MAX_DEFLATE_HEAD_BYTES)))
        } else {
            has_bolt_magic(entry)
        };
        files.push(ArchiveEntry { is_database: is_database.unwrap_or(false), ..listed });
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

/// Returns the path of the database without keys that Kubespray stores beside the snapshot at
/// `path`, or `None` if `path` is not a Kubespray snapshot.
///
/// Each backup is a directory `etcd-DATE_TIME` with `snapshot.db` and the output of the v2 command
/// `etcdctl backup`. In any other directory, `member/snap/db` may have the newest data.
#[must_use]
pub fn placeholder_beside(path: &str) -> Option<String> {
    let directory = path.strip_suffix(".part").unwrap_or(path).strip_suffix("/snapshot.db")?;
    let time = base_name(directory).strip_prefix("etcd-")?;
    NaiveDate::parse_and_remainder(time, "%Y-%m-%d_").ok()?;
    Some(format!("{directory}/member/snap/db"))
}

/// Selects the entry that contains the snapshot. The first rule that matches any entry must match
/// exactly one.
pub(super) fn choose_snapshot_entry(
    mut files: Vec<ArchiveEntry>,
) -> Result<ArchiveEntry, EntrySelectionError> {
    let rules: [fn(&ArchiveEntry) -> bool; 6] = [
        |file| file.name == "member/snap/db" || file.name.ends_with("/member/snap/db"),
        |file| base_name(&file.name) == "db",
        // These share a rule, so that an intact snapshot is not silently preferred to a corrupt
        // one.
        |file| file.is_database || has_snapshot_suffix(&file.name),
        |file| {
            base_name(&file.name).to_ascii_lowercase().starts_with("snapshot")
                && !is_metadata_file(file)
        },
        |file| !is_metadata_file(file),
        |_| true,
    ];
    // macOS stores the attributes of `x` in an entry `._x`.
    files.retain(|file| !base_name(&file.name).starts_with("._"));
    let placeholders: BTreeSet<_> =
        files.iter().filter_map(|file| placeholder_beside(&file.name)).collect();
    files.retain(|file| !placeholders.contains(&file.name));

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
