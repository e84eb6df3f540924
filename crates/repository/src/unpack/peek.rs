//! Extracts a file's format, timestamp and first entry from its first bytes, without reading the
//! rest.

use std::io::Read;

use chrono::{DateTime, NaiveDate, NaiveDateTime, Utc};
use flate2::read::{DeflateDecoder, GzDecoder, ZlibDecoder};

use super::layer::{self, LayerFormat, UnsupportedFormat};
use super::{FORMAT_DETECTION_BYTES, MAX_FORMAT_LAYERS, MAX_ZSTD_WINDOW_LOG};

/// The maximum output that is read from each layer. It exceeds a zstd block, which can only be
/// decompressed whole.
pub(super) const MAX_PEEK_BYTES: u64 = 160 << 10;

/// The information that can be read from the first bytes of a file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Head {
    /// The file's layers, outermost first. Each is `gz`, `zlib`, `zst`, `zip`, `tar` or `age`.
    pub layers: Vec<&'static str>,
    /// The modification time from the innermost layer that records one.
    pub time: Option<DateTime<Utc>>,
    /// A zip entry's modification time without a time zone, if the entry has no UTC timestamp.
    pub local_time: Option<NaiveDateTime>,
    /// The name of the first entry, if the file is an archive.
    pub entry: Option<String>,
    /// The content inside all layers. For an archive, this is the content of the first entry.
    pub content: Content,
}

/// The innermost content of a file, as far as its first bytes reveal it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Content {
    /// The first bytes of the content.
    Bytes(Vec<u8>),
    /// The content is encrypted, or starts beyond the bytes that were read.
    #[default]
    Unknown,
    /// An unsupported format that may contain an intact snapshot. Holds a message with advice.
    Unsupported(String),
    /// The content is not a snapshot. Holds a message that describes it.
    Other(String),
}

impl Head {
    /// Inspects `bytes`, which are the first bytes of a file.
    #[must_use]
    pub(crate) fn from_first_bytes(bytes: &[u8]) -> Self {
        let mut head = Self::default();
        let mut bytes = bytes.to_vec();

        for _ in 0..MAX_FORMAT_LAYERS {
            let (name, inner) = match layer::detect_format(&bytes) {
                LayerFormat::Gzip => ("gz", head.peek_gzip(&bytes)),
                LayerFormat::Zlib => {
                    ("zlib", read_first_decoded_bytes(ZlibDecoder::new(&bytes[..])))
                }
                LayerFormat::Zstd => ("zst", peek_zstd(&bytes).unwrap_or_default()),
                LayerFormat::Zip => ("zip", head.peek_zip(&bytes).unwrap_or_default()),
                LayerFormat::Tar => ("tar", head.peek_tar(&bytes).unwrap_or_default()),
                LayerFormat::Age => ("age", Vec::new()),
                LayerFormat::Unsupported(format @ UnsupportedFormat::Container(..)) => {
                    return Self {
                        content: Content::Unsupported(format.rejection_message()),
                        ..head
                    };
                }
                LayerFormat::Unsupported(format) => {
                    return Self { content: Content::Other(format.rejection_message()), ..head };
                }
                LayerFormat::Plain => {
                    bytes.truncate(FORMAT_DETECTION_BYTES);
                    return Self { content: Content::Bytes(bytes), ..head };
                }
            };

            head.layers.push(name);
            if inner.is_empty() {
                break;
            }
            bytes = inner;
        }
        head
    }

    /// Records the time in a gzip header, and returns the first decompressed bytes.
    fn peek_gzip(&mut self, bytes: &[u8]) -> Vec<u8> {
        let decoder = GzDecoder::new(bytes);
        self.record_modification_time(decoder.header().map(|header| header.mtime().into()));
        read_first_decoded_bytes(decoder)
    }

    /// Records the name and time in a zip's first local header (APPNOTE 4.3.7), and returns the
    /// entry's first bytes.
    fn peek_zip(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        let u16_at = |offset: usize| Some(u16::from_le_bytes(*bytes.get(offset..)?.first_chunk()?));
        let (name, rest) = bytes.get(30..)?.split_at_checked(u16_at(26)?.into())?;
        let (extra, packed) = rest.split_at_checked(u16_at(28)?.into())?;

        self.entry = Some(String::from_utf8_lossy(name).into_owned());
        match parse_zip_extended_timestamp(extra) {
            Some(seconds) => self.record_modification_time(Some(seconds.into())),
            None => self.local_time = parse_dos_time(u16_at(12)?, u16_at(10)?),
        }

        match u16_at(8)? {
            _ if name.ends_with(b"/") => None,
            0 => Some(packed.to_vec()),
            8 => Some(read_first_decoded_bytes(DeflateDecoder::new(packed))),
            _ => None,
        }
    }

    /// Records the name and time of a tar's first entry, and returns its first bytes. Skips PAX
    /// headers and the `./` entry of `tar -C DIR .`.
    fn peek_tar(&mut self, mut bytes: &[u8]) -> Option<Vec<u8>> {
        let (header, rest) = loop {
            let (header, rest) = bytes.split_at_checked(FORMAT_DETECTION_BYTES)?;
            let header = ::tar::Header::from_byte_slice(header);
            let kind = header.entry_type();
            let is_pax = kind.is_pax_local_extensions() || kind.is_pax_global_extensions();
            if !is_pax && *header.path_bytes() != *b"./" {
                break (header, rest);
            }
            let size = usize::try_from(header.entry_size().ok()?).ok()?;
            bytes = rest.get(size.checked_next_multiple_of(FORMAT_DETECTION_BYTES)?..)?;
        };

        self.entry = Some(String::from_utf8_lossy(&header.path_bytes()).into_owned());
        // Ignore a directory's time, which does not show when the database in it was written.
        (header.entry_type().is_file() || header.entry_type().is_gnu_sparse()).then(|| {
            self.record_modification_time(
                header.mtime().ok().and_then(|time| time.try_into().ok()),
            );
            rest.to_vec()
        })
    }

    /// Records a Unix timestamp, where 0 means none. It overrides the time of an outer layer,
    /// because inner layers were created first.
    fn record_modification_time(&mut self, seconds: Option<i64>) {
        let seconds = seconds.filter(|seconds| *seconds > 0);
        self.time = seconds.and_then(|seconds| DateTime::from_timestamp(seconds, 0)).or(self.time);
    }
}

fn peek_zstd(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut decoder = zstd::Decoder::new(bytes).ok()?;
    decoder.window_log_max(MAX_ZSTD_WINDOW_LOG).ok()?;
    Some(read_first_decoded_bytes(decoder))
}

/// Reads up to [`MAX_PEEK_BYTES`] from `decoder`.
fn read_first_decoded_bytes(decoder: impl Read) -> Vec<u8> {
    let mut bytes = Vec::new();
    // An error is expected, because the input is only the start of the file.
    let _ = decoder.take(MAX_PEEK_BYTES).read_to_end(&mut bytes);
    bytes
}

/// Returns the Unix modification time from the zip extra field 0x5455, which Info-ZIP and Go write.
fn parse_zip_extended_timestamp(mut extra: &[u8]) -> Option<u32> {
    loop {
        let (&[id_low, id_high, size_low, size_high], rest) = extra.split_first_chunk()?;
        let (data, rest) =
            rest.split_at_checked(u16::from_le_bytes([size_low, size_high]).into())?;
        if u16::from_le_bytes([id_low, id_high]) == 0x5455 {
            let (flags, times) = data.split_first()?;
            return times.first_chunk().filter(|_| flags & 1 == 1).copied().map(u32::from_le_bytes);
        }
        extra = rest;
    }
}

fn parse_dos_time(date: u16, time: u16) -> Option<NaiveDateTime> {
    let year = 1980 + i32::from(date >> 9);
    let date = u32::from(date);
    let time = u32::from(time);
    let day = NaiveDate::from_ymd_opt(year, date >> 5 & 15, date & 31)?;
    day.and_hms_opt(time >> 11, time >> 5 & 63, (time & 31) * 2)
}
