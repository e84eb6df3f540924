//! Snapshots in local files: plain, compressed, or inside an archive.
//!
//! The first bytes of a file decide what it is, never its name. Layers are unwrapped one by one (a
//! few at most) until the content is no known layer. That content is handed out as it is; the
//! restore engine decides whether it is a snapshot. Names inside archives choose an entry and are
//! never used as paths. Nothing is unpacked to disk.
//!
//! What a file can cost is a function of its size: all its layers together give 512 MiB and 1,000
//! bytes for each of its own, in each of at most two passes. Memory is that of the largest window
//! of a decoder (128 MiB), and of the names of 10,000 entries.

use std::fs::File;
use std::io::{self, BufReader, Chain, Cursor, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use ::tar::{EntryType, Header, PaxExtensions};
use bytes::Bytes;
use etcdr_schemas::diagnose::uncarry;
use flate2::read::{DeflateDecoder, MultiGzDecoder, ZlibDecoder};
use zip::result::ZipError;
use zip::{CompressionMethod, ZipArchive};

use crate::error::{Error, Result};
use crate::image::PlainChunks;
use crate::image::age_file::AgeFile;
use crate::keys::Identities;
use layer::{Budget, Layer, TooMuch};

mod folder;
mod layer;
mod peek;

pub use folder::{Folder, FolderListing, ListedFile};
pub use peek::{Content, Head};

/// Layers that are unwrapped: `snapshot.db.zst.age` inside a tar.gz has four.
const MAX_LAYERS: usize = 5;

/// First bytes that are enough to recognise a layer: the magic of a tar lies at byte 257.
const SNIFF: usize = 512;

/// Bytes of one chunk.
const CHUNK: usize = 1 << 20;

/// Largest zstd window, as a power of two: what the `zstd` program accepts by default (128 MiB). A
/// decoder allocates as much as the file asks for, so there must be a limit.
const ZSTD_WINDOW: u32 = 27;

type Stream = Box<dyn Read + Send>;

/// Opens a file for reading: a snapshot or raw database, or one inside `.gz`, `.zst`, `.zlib`,
/// `.zip`, `.tar` or `.tar.gz`.
///
/// # Errors
/// [`Error::File`] when it cannot be read, [`Error::Archive`] when it is packed in a form that is
/// not read here or it is not clear which entry is the snapshot, [`Error::NoIdentity`] when it is
/// an age file.
pub fn open(path: &Path) -> Result<PlainChunks> {
    open_with(path, &Identities::none())
}

/// Whether a file is not packed at all, and so can be read at random where it is.
///
/// # Errors
/// [`Error::File`] when it cannot be read.
pub fn is_plain(path: &Path) -> Result<bool> {
    let source = Input { path, identities: &Identities::none() };
    let head = sniff(&mut source.file()?).map_err(|error| source.failed(error))?;
    Ok(matches!(layer::detect(&head), Layer::None))
}

/// The identities that a file needs: those that `read` gives where it is encrypted, else none. So
/// nobody is asked for a key who needs none. A data directory needs none.
///
/// # Errors
/// Those of [`open`], but for the missing identity, and those of `read`.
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

/// Opens a file as [`open`] does, with identities for files that are encrypted with age, such as a
/// repository's images.
///
/// # Errors
/// As [`open`], and [`Error::WrongIdentity`].
pub fn open_with(path: &Path, identities: &Identities) -> Result<PlainChunks> {
    let source = Input { path, identities };
    let mut file = source.file()?;
    let head = sniff(&mut file).map_err(|error| source.failed(error))?;
    let stream: Stream = match layer::detect(&head) {
        Layer::Zip => return zip(&source, file),
        Layer::None => {
            let size = file.metadata().map(|data| data.len()).ok();
            file.rewind().map_err(|error| source.failed(error))?;
            return Ok(PlainChunks::new(size, Chunked::new(Box::new(file), path)));
        }
        _ => source.unwrap_all()?,
    };
    Ok(PlainChunks::new(None, Chunked::new(stream, path)))
}

/// What is wrong with a file that cannot be read to its end. An error that is not the system's is a
/// decoder's: the file is cut or was changed.
fn failed(path: &Path, error: io::Error) -> Error {
    let path = path.display().to_string();
    match uncarry(error) {
        Ok(ours) => ours,
        Err(source) if source.raw_os_error().is_some() => Error::File { path, source },
        Err(source) if is_too_much(&source) => {
            Error::Archive { path, reason: source.to_string(), truncated: false }
        }
        Err(source) if source.kind() == io::ErrorKind::UnexpectedEof => {
            let reason = format!("it cannot be unpacked: it ends early ({source})");
            Error::Damaged { key: path, reason, truncated: true }
        }
        Err(source) => Error::damaged(&path, format!("it cannot be unpacked: {source}")),
    }
}

/// Whether an error says that the end of a packed file is missing.
#[must_use]
pub fn ends_early(error: &Error) -> bool {
    matches!(error, Error::Damaged { truncated: true, .. } | Error::Archive { truncated: true, .. })
}

fn is_too_much(error: &io::Error) -> bool {
    error.get_ref().and_then(|inner| inner.downcast_ref::<TooMuch>()).is_some()
}

/// The file, which is opened again for every pass over it.
struct Input<'a> {
    path: &'a Path,
    identities: &'a Identities,
}

impl Input<'_> {
    fn file(&self) -> Result<File> {
        File::open(self.path).map_err(|error| self.failed(error))
    }

    fn failed(&self, error: io::Error) -> Error {
        failed(self.path, error)
    }

    fn refused(&self, reason: impl Into<String>) -> Error {
        Error::Archive {
            path: self.path.display().to_string(),
            reason: reason.into(),
            truncated: false,
        }
    }

    /// Unwraps layers until none is left.
    fn unwrap_all(&self) -> Result<Stream> {
        let mut entry: Option<ArchiveEntry> = None;
        // A tar takes a second pass: the first finds the entry, and then the stream is past it.
        for _ in 0..2 {
            let file = self.file()?;
            let budget = self.budget(&file)?;
            match self.unwrap_until(Box::new(file), entry.take(), &budget)? {
                Unwrapped::Plain(stream) => return Ok(stream),
                Unwrapped::Tar(choice) => entry = Some(choice),
            }
        }
        Err(self.refused("an archive inside an archive is not looked into"))
    }

    fn budget(&self, file: &File) -> Result<Budget> {
        let size = file.metadata().map_err(|error| self.failed(error))?.len();
        Ok(Budget::of(size))
    }

    fn unwrap_until(
        &self,
        mut stream: Stream,
        mut entry: Option<ArchiveEntry>,
        budget: &Budget,
    ) -> Result<Unwrapped> {
        for _ in 0..MAX_LAYERS {
            let (layer, whole) = sniffed(stream).map_err(|error| self.failed(error))?;
            stream = match layer {
                Layer::None => return Ok(Unwrapped::Plain(whole)),
                Layer::Tar => match entry.take() {
                    Some(choice) => choice.cut(whole).map_err(|error| self.failed(error))?,
                    None => return self.choose(whole).map(Unwrapped::Tar),
                },
                Layer::Zip => return Err(self.refused("a zip inside another layer is not read")),
                Layer::Foreign(foreign) => return Err(self.refused(foreign.reason())),
                other => Box::new(budget.meter(self.unwrap_layer(other, whole)?)),
            };
        }
        Err(self.refused(format!("it has more than {MAX_LAYERS} layers")))
    }

    fn unwrap_layer(&self, layer: Layer, stream: Stream) -> Result<Stream> {
        match layer {
            Layer::Gzip => Ok(Box::new(MultiGzDecoder::new(BufReader::new(stream)))),
            Layer::Zlib => Ok(Box::new(ZlibDecoder::new(stream))),
            Layer::Zstd => {
                let decoder = zstd::Decoder::new(stream).and_then(|mut decoder| {
                    decoder.window_log_max(ZSTD_WINDOW)?;
                    Ok(decoder)
                });
                Ok(Box::new(decoder.map_err(|error| self.failed(error))?))
            }
            Layer::Age => {
                let name = self.path.display().to_string();
                let file = AgeFile::open(stream).map_err(|error| self.failed(error))?;
                Ok(Box::new(self.identities.decrypt(file, &name, &[])?))
            }
            Layer::Tar | Layer::Zip | Layer::Foreign(_) | Layer::None => Ok(stream),
        }
    }

    fn choose(&self, stream: Stream) -> Result<ArchiveEntry> {
        let candidates = tar_files(stream).map_err(|error| self.failed(error))?;
        choose_entry(candidates).map_err(|error| self.refused(error.to_string()))
    }
}

enum Unwrapped {
    Plain(Stream),
    Tar(ArchiveEntry),
}

/// The directory of a zip is at the end of its file, so a zip cannot be read from a stream. The
/// chosen entry is then read by itself, because a reader that borrows the archive could not be
/// handed out.
fn zip(source: &Input<'_>, file: File) -> Result<PlainChunks> {
    let candidates = zip_entries(&file).map_err(|error| match error {
        ZipError::InvalidArchive(_) => Error::Archive {
            path: source.path.display().to_string(),
            reason: format!("it ends early, or its directory is damaged ({error})"),
            truncated: true,
        },
        _ => source.refused(error.to_string()),
    })?;
    let choice = choose_entry(candidates).map_err(|error| source.refused(error.to_string()))?;
    let budget = source.budget(&file)?;
    let stream = choice.open_zip(file).map_err(|error| source.failed(error))?;
    match source.unwrap_until(Box::new(budget.meter(stream)), None, &budget)? {
        Unwrapped::Plain(stream) => Ok(PlainChunks::new(None, Chunked::new(stream, source.path))),
        Unwrapped::Tar(_) => Err(source.refused("an archive inside an archive is not looked into")),
    }
}

fn sniff(stream: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::with_capacity(SNIFF);
    stream.take(SNIFF as u64).read_to_end(&mut head)?;
    Ok(head)
}

fn sniffed(mut stream: Stream) -> io::Result<(Layer, Stream)> {
    let head = sniff(&mut stream)?;
    let layer = layer::detect(&head);
    let whole: Chain<Cursor<Vec<u8>>, Stream> = Cursor::new(head).chain(stream);
    Ok((layer, Box::new(whole)))
}

/// A reader as chunks; after an error it is at its end.
struct Chunked {
    stream: Option<Stream>,
    path: PathBuf,
}

impl Chunked {
    fn new(stream: Stream, path: &Path) -> Self {
        Self { stream: Some(stream), path: path.to_owned() }
    }
}

impl Iterator for Chunked {
    type Item = io::Result<Bytes>;

    fn next(&mut self) -> Option<Self::Item> {
        let stream = self.stream.as_mut()?;
        let mut chunk = Vec::with_capacity(CHUNK);
        let outcome = stream.take(CHUNK as u64).read_to_end(&mut chunk);
        if outcome.is_err() || chunk.is_empty() {
            self.stream = None;
        }
        match outcome {
            Err(error) => Some(Err(failed(&self.path, error).into_io())),
            Ok(0) => None,
            Ok(_) => Some(Ok(chunk.into())),
        }
    }
}

/// Positions a file; kept here beside the other uses of `Seek`.
fn seek_to(mut file: File, start: u64) -> io::Result<File> {
    file.seek(SeekFrom::Start(start))?;
    Ok(file)
}

// Entries of archives: which one is the snapshot, and how to read just that one.

/// Most entries that are read. A data directory has a few dozen files.
const MAX_ENTRIES: usize = 10_000;

/// A file in an archive.
#[derive(Debug, Clone)]
struct ArchiveEntry {
    name: String,
    /// Where its bytes begin: in the zip file, or in the unpacked tar.
    start: u64,
    /// Bytes as they lie there.
    packed: u64,
    /// Bytes of the file.
    size: u64,
    /// CRC-32 and whether it is deflated; zip only.
    zip: Option<(u32, bool)>,
}

/// The regular files of a zip.
fn zip_entries(file: &File) -> Result<Vec<ArchiveEntry>, ZipError> {
    let mut archive = ZipArchive::new(BufReader::new(file))?;
    let (mut files, mut unread) = (Vec::new(), false);
    for index in 0..archive.len().min(MAX_ENTRIES) {
        let entry = archive.by_index_raw(index)?;
        if !entry.is_file() {
            continue;
        }
        let deflated = match entry.compression() {
            CompressionMethod::Stored => false,
            CompressionMethod::Deflated => true,
            _ => {
                unread = true;
                continue;
            }
        };
        let Some(start) = entry.data_start().filter(|_| !entry.encrypted()) else {
            unread = true;
            continue;
        };
        files.push(ArchiveEntry {
            name: entry.name().to_owned(),
            start,
            packed: entry.compressed_size(),
            size: entry.size(),
            zip: Some((entry.crc32(), deflated)),
        });
    }
    if files.is_empty() && unread {
        let what = "its files are encrypted, or packed in a form that is not read here";
        return Err(ZipError::UnsupportedArchive(what));
    }
    Ok(files)
}

/// Why no entry is taken for the snapshot.
#[derive(Debug, thiserror::Error)]
enum ChoiceError {
    #[error(
        "it holds several files that could be the snapshot, such as {0:?} and {1:?}; take the \
         right one out and give that"
    )]
    Several(String, String),
    #[error("it holds no file")]
    Empty,
}

/// The entry that is the snapshot: `member/snap/db` of a data directory, else `db`, else the only
/// one that is named like a snapshot, else the only file there is.
fn choose_entry(files: Vec<ArchiveEntry>) -> Result<ArchiveEntry, ChoiceError> {
    let rules: [fn(&str) -> bool; 4] = [
        |name| name == "member/snap/db" || name.ends_with("/member/snap/db"),
        |name| base(name) == "db",
        like_a_snapshot,
        |_| true,
    ];
    for rule in rules {
        let mut fitting = files.iter().filter(|file| rule(&file.name));
        match (fitting.next(), fitting.next()) {
            (Some(one), None) => return Ok(one.clone()),
            (Some(one), Some(other)) => {
                return Err(ChoiceError::Several(short(&one.name), short(&other.name)));
            }
            (None, _) => {}
        }
    }
    Err(ChoiceError::Empty)
}

fn base(name: &str) -> &str {
    name.rsplit('/').next().unwrap_or(name)
}

fn like_a_snapshot(name: &str) -> bool {
    let base = base(name).to_ascii_lowercase();
    let layers = [".age", ".zst", ".zlib", ".gz"];
    // Each layer's suffix once, outermost first: what is left names the content.
    let inner = layers.iter().fold(base.as_str(), |name, layer| name.trim_end_matches(layer));
    // Raft's own snapshots end in .snap too, and hold no keys.
    let raft = name.contains("member/snap/");
    let named = [".db", ".snap", ".snapshot"].iter().any(|suffix| inner.ends_with(suffix));
    !raft && (named || base.starts_with("snapshot"))
}

fn short(name: &str) -> String {
    name.chars().take(100).collect()
}

impl ArchiveEntry {
    /// Cuts this entry out of the unpacked tar.
    fn cut(self, mut stream: Stream) -> io::Result<Stream> {
        let skipped = io::copy(&mut (&mut stream).take(self.start), &mut io::sink())?;
        if skipped != self.start {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(Box::new(ExactReader { inner: stream.take(self.size), left: self.size, crc: None }))
    }

    /// Reads this entry of a zip.
    fn open_zip(self, file: File) -> io::Result<Stream> {
        let packed = BufReader::new(seek_to(file, self.start)?.take(self.packed));
        let (crc, deflated) = self.zip.unwrap_or_default();
        let unpacked: Stream =
            if deflated { Box::new(DeflateDecoder::new(packed)) } else { Box::new(packed) };
        let crc = Some((flate2::Crc::new(), crc));
        // One byte more than it should have: too long is as wrong as too short.
        let inner = unpacked.take(self.size.saturating_add(1));
        Ok(Box::new(ExactReader { inner, left: self.size, crc }))
    }
}

/// Exactly so many bytes, with a CRC-32 where there is one: an entry that is cut is an error.
struct ExactReader {
    inner: io::Take<Stream>,
    left: u64,
    crc: Option<(flate2::Crc, u32)>,
}

impl Read for ExactReader {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let invalid = |text| Err(io::Error::new(io::ErrorKind::InvalidData, text));
        let count = self.inner.read(buf)?;
        let Some(left) = self.left.checked_sub(count as u64) else {
            return invalid("the archive's entry is longer than it says");
        };
        self.left = left;
        if let Some((crc, _)) = &mut self.crc {
            crc.update(buf.get(..count).unwrap_or_default());
        }
        if count > 0 || buf.is_empty() {
            return Ok(count);
        }
        if left > 0 {
            return invalid("the archive's entry is cut");
        }
        match &self.crc {
            Some((crc, expected)) if crc.sum() != *expected => {
                invalid("the archive's entry does not match its CRC-32")
            }
            _ => Ok(0),
        }
    }
}

// The files of a tar, listed within bounds: the headers that carry long names are read into
// memory, and a hostile one says that it is gigabytes long.

/// Unit of a tar: headers have one, and files fill whole ones.
const BLOCK: u64 = 512;

/// Most bytes of a header that carries a long name.
const MAX_EXTENSION: u64 = 64 << 10;

/// What headers say of the entry that follows them.
#[derive(Default)]
struct PlainMessage {
    name: Option<Vec<u8>>,
    size: Option<u64>,
}

/// The regular files, in order.
fn tar_files(mut stream: impl Read) -> io::Result<Vec<ArchiveEntry>> {
    let (mut files, mut said, mut at) = (Vec::new(), PlainMessage::default(), 0u64);
    for _ in 0..MAX_ENTRIES {
        let Some(header) = next_header(&mut stream, &mut at)? else { break };
        let kind = header.entry_type();
        let carries = matches!(kind, EntryType::GNULongName | EntryType::XHeader);
        let about_next =
            carries || matches!(kind, EntryType::GNULongLink | EntryType::XGlobalHeader);
        let own = header.entry_size()?;
        let size = if about_next { own } else { said.size.take().unwrap_or(own) };
        let start = at;
        if carries {
            said.note(kind, &read_extension(&mut stream, size)?)?;
            at = at.saturating_add(size);
        } else if !about_next {
            let name = said.name.take().unwrap_or_else(|| header.path_bytes().into_owned());
            if kind == EntryType::Regular {
                let name = String::from_utf8_lossy(&name).into_owned();
                files.push(ArchiveEntry { name, start, packed: size, size, zip: None });
            }
        }
        let end = start.checked_add(size).and_then(|end| end.checked_next_multiple_of(BLOCK));
        let end = end.ok_or_else(|| invalid("a file of it is too long"))?;
        skip(&mut stream, end - at)?;
        at = end;
    }
    Ok(files)
}

impl PlainMessage {
    fn note(&mut self, kind: EntryType, text: &[u8]) -> io::Result<()> {
        if kind == EntryType::GNULongName {
            self.name = Some(text.strip_suffix(b"\0").unwrap_or(text).to_vec());
            return Ok(());
        }
        for record in PaxExtensions::new(text) {
            let record = record?;
            match record.key_bytes() {
                b"path" => self.name = Some(record.value_bytes().to_vec()),
                b"size" => {
                    let size = record.value().ok().and_then(|size| size.parse().ok());
                    self.size = Some(size.ok_or_else(|| invalid("the size of a file is none"))?);
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// The next header; `None` at the end of the tar, which is a block of zeroes or that of the stream.
fn next_header(stream: &mut impl Read, at: &mut u64) -> io::Result<Option<Header>> {
    let mut header = Header::new_old();
    let mut block = Vec::with_capacity(header.as_bytes().len());
    stream.take(BLOCK).read_to_end(&mut block)?;
    if block.is_empty() || (block.len() as u64 == BLOCK && block.iter().all(|byte| *byte == 0)) {
        return Ok(None);
    }
    if block.len() as u64 != BLOCK {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    header.as_mut_bytes().copy_from_slice(&block);
    *at = at.saturating_add(BLOCK);
    let expected = header.cksum()?;
    header.set_cksum();
    if header.cksum()? == expected {
        Ok(Some(header))
    } else {
        Err(invalid("a header of the tar does not match its checksum"))
    }
}

fn read_extension(stream: &mut impl Read, size: u64) -> io::Result<Vec<u8>> {
    if size > MAX_EXTENSION {
        return Err(invalid("a name in the tar is too long"));
    }
    let mut text = Vec::new();
    stream.take(size).read_to_end(&mut text)?;
    Ok(text)
}

fn skip(stream: &mut impl Read, count: u64) -> io::Result<()> {
    if io::copy(&mut stream.take(count), &mut io::sink())? == count {
        Ok(())
    } else {
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

fn invalid(text: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

#[cfg(test)]
mod tests;
