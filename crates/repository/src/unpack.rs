//! Reads snapshots from local files that are plain, compressed, encrypted or inside an archive.
//!
//! A file's format is detected from its first bytes, never from its name. A limited number of
//! layers are unwrapped until the content has no known format. That content is returned as is, and
//! the restore engine determines whether it is a snapshot. An archive entry is selected by its name
//! and first bytes. Names are never used as paths, and nothing is extracted to disk.
//!
//! The work for a file is bounded by its size. In each of at most two passes, all layers together
//! may produce 512 MiB plus 1,000 bytes for each byte of the file. Memory use is bounded by the
//! largest decoder window (128 MiB), the names of 10,000 entries, and the sparse maps (16 MiB).

use std::fs::File;
use std::io::{self, BufReader, Chain, Cursor, Read, Seek};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use entry::{ArchiveEntry, choose_snapshot_entry, list_zip_entries};
use etcdr_schemas::diagnose::take_wrapped_error;
use flate2::read::{MultiGzDecoder, ZlibDecoder};
use layer::{LayerFormat, OutputBudget, OutputBudgetExceeded};
use tar_listing::list_tar_entries;
use zip::result::ZipError;

use crate::error::{Error, Result};
use crate::image::PlainChunks;
use crate::image::age_file::AgeFileReader;
use crate::keys::Identities;

mod entry;
mod folder;
mod keyless;
mod layer;
mod peek;
mod sparse;
mod tar_listing;

pub use folder::{FailedPath, Folder, FolderListing, ListedFile};
pub use keyless::data_directory_of;
pub use peek::{Content, Head};

/// The maximum number of layers that are unwrapped. `snapshot.db.zst.age` inside a tar.gz has four.
const MAX_FORMAT_LAYERS: usize = 5;

/// The number of leading bytes that identify a format. The magic number of a tar is at offset 257.
const FORMAT_DETECTION_BYTES: usize = 512;

/// The size of the chunks in which the content is returned.
const OUTPUT_CHUNK_BYTES: usize = 1 << 20;

/// The base-2 logarithm of the largest accepted zstd window, which is the `zstd` tool's default of
/// 128 MiB. Without a limit, the decoder would allocate as much memory as the file requests.
const MAX_ZSTD_WINDOW_LOG: u32 = 27;

type BoxReader = Box<dyn Read + Send>;

/// Opens a snapshot or raw database file, which may be inside a `.gz`, `.zst`, `.zlib`, `.zip`,
/// `.tar` or `.tar.gz` file.
///
/// # Errors
/// Returns [`Error::File`] if the file cannot be read, [`Error::Archive`] if its format is
/// unsupported or the snapshot entry is ambiguous, and [`Error::NoIdentity`] if it is encrypted.
pub fn open(path: &Path) -> Result<PlainChunks> {
    open_with(path, &Identities::none())
}

/// Returns `true` if the file is not compressed, encrypted or archived, so that it can be read in
/// place with random access.
///
/// # Errors
/// Returns [`Error::File`] if the file cannot be read.
pub fn is_plain(path: &Path) -> Result<bool> {
    let input = FileToUnpack { path, identities: &Identities::none() };
    let head =
        read_detection_bytes(&mut input.open_file()?).map_err(|error| input.read_error(error))?;
    Ok(matches!(layer::detect_format(&head), LayerFormat::Plain))
}

/// Returns the decryption keys needed for the file at `path`.
///
/// Calls `read` only if the file is encrypted, so that the user is not asked for a key
/// unnecessarily. A data directory needs no keys.
///
/// # Errors
/// Returns the errors of `read`, and those of [`open`] except [`Error::NoIdentity`].
pub fn identities_for<E: From<Error>>(
    path: &Path,
    read: impl FnOnce() -> Result<Identities, E>,
) -> Result<Identities, E> {
    if path.is_dir() {
        return Ok(Identities::none());
    }
    match open(path) {
        Err(Error::NoIdentity { .. }) => read(),
        opened => Ok(opened.map(|_| Identities::none())?),
    }
}

/// Opens a file like [`open`], and uses `identities` to decrypt age files, such as a repository's
/// snapshot data.
///
/// # Errors
/// Returns the errors of [`open`], and [`Error::WrongIdentity`] if none of the keys match.
pub fn open_with(path: &Path, identities: &Identities) -> Result<PlainChunks> {
    let input = FileToUnpack { path, identities };
    let mut file = input.open_file()?;
    let head = read_detection_bytes(&mut file).map_err(|error| input.read_error(error))?;

    let stream: BoxReader = match layer::detect_format(&head) {
        LayerFormat::Zip => return open_zip_file(&input, file),
        LayerFormat::Plain => {
            let size = file.metadata().map(|metadata| metadata.len()).ok();
            file.rewind().map_err(|error| input.read_error(error))?;
            return Ok(PlainChunks::new(size, ChunkReader::new(Box::new(file), path)));
        }
        _ => input.open_innermost_content()?,
    };
    Ok(PlainChunks::new(None, ChunkReader::new(stream, path)))
}

/// Converts an I/O error from reading `path` into an [`Error`]. An error without an OS error code
/// comes from a decoder, which means that the file is truncated or corrupt.
fn read_error(path: &Path, error: io::Error) -> Error {
    let path = path.display().to_string();
    match take_wrapped_error(error) {
        Ok(error) => error,
        Err(source) if source.raw_os_error().is_some() => Error::File { path, source },
        Err(source) if is_output_budget_exceeded(&source) => {
            Error::Archive { path, reason: source.to_string(), truncated: false }
        }
        Err(source) if source.kind() == io::ErrorKind::UnexpectedEof => {
            let reason =
                format!("cannot decompress or extract it: the file is truncated ({source})");
            Error::Damaged { key: path, reason, truncated: true }
        }
        Err(source) => Error::damaged(&path, format!("cannot decompress or extract it: {source}")),
    }
}

/// Returns `true` if `error` reports a truncated compressed file or archive.
#[must_use]
pub fn is_truncated(error: &Error) -> bool {
    matches!(error, Error::Damaged { truncated: true, .. } | Error::Archive { truncated: true, .. })
}

fn is_output_budget_exceeded(error: &io::Error) -> bool {
    error.get_ref().and_then(|inner| inner.downcast_ref::<OutputBudgetExceeded>()).is_some()
}

/// The path and decryption keys of a file to unpack. The file is reopened for each pass.
struct FileToUnpack<'a> {
    path: &'a Path,
    identities: &'a Identities,
}

impl FileToUnpack<'_> {
    fn open_file(&self) -> Result<File> {
        File::open(self.path).map_err(|error| self.read_error(error))
    }

    fn read_error(&self, error: io::Error) -> Error {
        read_error(self.path, error)
    }

    fn archive_error(&self, reason: impl Into<String>) -> Error {
        Error::Archive {
            path: self.path.display().to_string(),
            reason: reason.into(),
            truncated: false,
        }
    }

    /// Returns a reader for the innermost content of the file.
    fn open_innermost_content(&self) -> Result<BoxReader> {
        let mut entry: Option<ArchiveEntry> = None;
        // A tar needs two passes, because choosing the entry consumes the stream.
        for _ in 0..2 {
            let file = self.open_file()?;
            let budget = self.output_budget(&file)?;
            match self.decode_layers(Box::new(file), entry.take(), &budget)? {
                DecodePassOutcome::InnermostContent(stream) => return Ok(stream),
                DecodePassOutcome::TarEntryToExtract(chosen) => entry = Some(chosen),
            }
        }
        Err(self.archive_error("nested archives are not supported"))
    }

    fn output_budget(&self, file: &File) -> Result<OutputBudget> {
        let size = file.metadata().map_err(|error| self.read_error(error))?.len();
        Ok(OutputBudget::for_file_size(size))
    }

    /// Unwraps layers until it reaches the content, or a tar for which no `entry` has been chosen.
    fn decode_layers(
        &self,
        mut stream: BoxReader,
        mut entry: Option<ArchiveEntry>,
        budget: &OutputBudget,
    ) -> Result<DecodePassOutcome> {
        for _ in 0..MAX_FORMAT_LAYERS {
            let (layer, reader) = detect_layer(stream).map_err(|error| self.read_error(error))?;
            stream = match layer {
                LayerFormat::Plain => return Ok(DecodePassOutcome::InnermostContent(reader)),
                LayerFormat::Tar => match entry.take() {
                    Some(chosen) => chosen
                        .open_in_tar(reader, budget)
                        .map_err(|error| self.read_error(error))?,
                    None => {
                        return self
                            .choose_tar_entry(reader)
                            .map(DecodePassOutcome::TarEntryToExtract);
                    }
                },
                LayerFormat::Zip => {
                    return Err(self.archive_error(
                        "etcdr cannot read a zip file that is itself compressed, encrypted or \
                         inside another archive",
                    ));
                }
                LayerFormat::Unsupported(format) => {
                    return Err(self.archive_error(format.rejection_message()));
                }
                other => Box::new(budget.limit_reader(self.decode_layer(other, reader)?)),
            };
        }
        Err(self.archive_error(format!(
            "the file has more than {MAX_FORMAT_LAYERS} layers of compression, encryption or \
             archiving"
        )))
    }

    fn decode_layer(&self, layer: LayerFormat, stream: BoxReader) -> Result<BoxReader> {
        match layer {
            LayerFormat::Gzip => Ok(Box::new(MultiGzDecoder::new(BufReader::new(stream)))),
            LayerFormat::Zlib => Ok(Box::new(ZlibDecoder::new(stream))),
            LayerFormat::Zstd => {
                let decoder = zstd::Decoder::new(stream).and_then(|mut decoder| {
                    decoder.window_log_max(MAX_ZSTD_WINDOW_LOG)?;
                    Ok(decoder)
                });
                Ok(Box::new(decoder.map_err(|error| self.read_error(error))?))
            }
            LayerFormat::Age => {
                let name = self.path.display().to_string();
                let file = AgeFileReader::open(stream).map_err(|error| self.read_error(error))?;
                Ok(Box::new(self.identities.decrypt(file, &name, &[])?))
            }
            LayerFormat::Tar
            | LayerFormat::Zip
            | LayerFormat::Unsupported(_)
            | LayerFormat::Plain => Ok(stream),
        }
    }

    fn choose_tar_entry(&self, stream: BoxReader) -> Result<ArchiveEntry> {
        let candidates = list_tar_entries(stream).map_err(|error| self.read_error(error))?;
        choose_snapshot_entry(candidates).map_err(|error| self.archive_error(error.to_string()))
    }
}

/// The result of one pass over a file.
enum DecodePassOutcome {
    /// A reader for the innermost content.
    InnermostContent(BoxReader),
    /// The tar entry to extract in the next pass.
    TarEntryToExtract(ArchiveEntry),
}

/// Opens the snapshot in a zip file.
///
/// A zip cannot be read from a stream, because its central directory is at the end. The chosen
/// entry is read directly from the file, because a reader that borrows the archive could not be
/// returned.
fn open_zip_file(input: &FileToUnpack<'_>, file: File) -> Result<PlainChunks> {
    let candidates = list_zip_entries(&file).map_err(|error| match error {
        ZipError::InvalidArchive(_) => Error::Archive {
            path: input.path.display().to_string(),
            reason: format!(
                "the zip file is truncated or its central directory is corrupt ({error})"
            ),
            truncated: true,
        },
        _ => input.archive_error(error.to_string()),
    })?;
    let chosen = choose_snapshot_entry(candidates)
        .map_err(|error| input.archive_error(error.to_string()))?;

    let budget = input.output_budget(&file)?;
    let stream = chosen.open_in_zip(file).map_err(|error| input.read_error(error))?;
    match input.decode_layers(Box::new(budget.limit_reader(stream)), None, &budget)? {
        DecodePassOutcome::InnermostContent(stream) => {
            Ok(PlainChunks::new(None, ChunkReader::new(stream, input.path)))
        }
        DecodePassOutcome::TarEntryToExtract(_) => {
            Err(input.archive_error("nested archives are not supported"))
        }
    }
}

/// Reads the bytes needed to detect a format, or fewer if `stream` is shorter.
fn read_detection_bytes(stream: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::with_capacity(FORMAT_DETECTION_BYTES);
    stream.take(FORMAT_DETECTION_BYTES as u64).read_to_end(&mut head)?;
    Ok(head)
}

/// Detects the format of `stream`, and returns it with a reader that starts at the first byte
/// again.
fn detect_layer(mut stream: BoxReader) -> io::Result<(LayerFormat, BoxReader)> {
    let head = read_detection_bytes(&mut stream)?;
    let layer = layer::detect_format(&head);
    let reader: Chain<Cursor<Vec<u8>>, BoxReader> = Cursor::new(head).chain(stream);
    Ok((layer, Box::new(reader)))
}

/// An iterator over the chunks of a reader. It ends after the first error.
struct ChunkReader {
    stream: Option<BoxReader>,
    path: PathBuf,
}

impl ChunkReader {
    fn new(stream: BoxReader, path: &Path) -> Self {
        Self { stream: Some(stream), path: path.to_owned() }
    }
}

impl Iterator for ChunkReader {
    type Item = io::Result<Bytes>;

    fn next(&mut self) -> Option<Self::Item> {
        let stream = self.stream.as_mut()?;
        let mut chunk = Vec::with_capacity(OUTPUT_CHUNK_BYTES);
        let outcome = stream.take(OUTPUT_CHUNK_BYTES as u64).read_to_end(&mut chunk);
        if outcome.is_err() || chunk.is_empty() {
            self.stream = None;
        }
        match outcome {
            Err(error) => Some(Err(read_error(&self.path, error).into_io())),
            Ok(0) => None,
            Ok(_) => Some(Ok(chunk.into())),
        }
    }
}

#[cfg(test)]
mod tests;
