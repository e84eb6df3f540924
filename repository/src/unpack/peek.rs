//! What the first bytes of a file say of it, without reading the rest.

use std::io::Read;

use chrono::{DateTime, NaiveDate, NaiveDateTime, Utc};
use flate2::read::{DeflateDecoder, GzDecoder, ZlibDecoder};

use super::layer::{self, Foreign, Layer};
use super::{MAX_LAYERS, SNIFF, ZSTD_WINDOW};

/// Most bytes that are unpacked of each layer: a block of zstd gives nothing before it is whole.
pub(super) const MAX_HEAD: u64 = 160 << 10;

/// What the first bytes of a file say.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Head {
    /// Its layers, the outermost first: `gz`, `zlib`, `zst`, `zip`, `tar`, `age`.
    pub layers: Vec<&'static str>,
    /// The time that a layer records.
    pub time: Option<DateTime<Utc>>,
    /// The time that a zip records without a zone, if it has no other.
    pub local_time: Option<NaiveDateTime>,
    /// The name of the first entry of an archive.
    pub entry: Option<String>,
    /// What is below the layers; of an archive, in its first entry.
    pub content: Content,
}

/// What is below the layers of a file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Content {
    /// It begins with these bytes.
    Bytes(Vec<u8>),
    /// The first bytes do not tell: it is encrypted, or begins later.
    #[default]
    Unknown,
    /// A form that is not read here, and what to do about it. A snapshot in it may be sound.
    Unsupported(String),
    /// Something else than a snapshot, and what.
    Other(String),
}

impl Head {
    /// Of the first bytes of a file.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        let (mut head, mut bytes) = (Self::default(), bytes.to_vec());
        for _ in 0..MAX_LAYERS {
            let (name, inner) = match layer::detect(&bytes) {
                Layer::Gzip => ("gz", head.gzip(&bytes)),
                Layer::Zlib => ("zlib", beginning(ZlibDecoder::new(&bytes[..]))),
                Layer::Zstd => ("zst", zstd(&bytes).unwrap_or_default()),
                Layer::Zip => ("zip", head.zip(&bytes).unwrap_or_default()),
                Layer::Tar => ("tar", head.tar(&bytes).unwrap_or_default()),
                Layer::Age => ("age", Vec::new()),
                Layer::Foreign(known @ Foreign::Packed(..)) => {
                    return Self { content: Content::Unsupported(known.reason()), ..head };
                }
                Layer::Foreign(known) => {
                    return Self { content: Content::Other(known.reason()), ..head };
                }
                Layer::None => {
                    bytes.truncate(SNIFF);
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

    fn gzip(&mut self, bytes: &[u8]) -> Vec<u8> {
        let decoder = GzDecoder::new(bytes);
        self.note_time(decoder.header().map(|header| header.mtime().into()));
        beginning(decoder)
    }

    /// The first entry, by its local header (APPNOTE 4.3.7).
    fn zip(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        let field = |at: usize| Some(u16::from_le_bytes(*bytes.get(at..)?.first_chunk()?));
        let (name, rest) = bytes.get(30..)?.split_at_checked(field(26)?.into())?;
        let (extra, packed) = rest.split_at_checked(field(28)?.into())?;
        self.entry = Some(String::from_utf8_lossy(name).into_owned());
        match extended_timestamp(extra) {
            Some(seconds) => self.note_time(Some(seconds.into())),
            None => self.local_time = dos_time(field(12)?, field(10)?),
        }
        match field(8)? {
            _ if name.ends_with(b"/") => None,
            0 => Some(packed.to_vec()),
            8 => Some(beginning(DeflateDecoder::new(packed))),
            _ => None,
        }
    }

    /// The first entry, after PAX headers and the `./` of `tar -C DIR .`.
    fn tar(&mut self, mut bytes: &[u8]) -> Option<Vec<u8>> {
        let (header, rest) = loop {
            let (header, rest) = bytes.split_at_checked(SNIFF)?;
            let header = ::tar::Header::from_byte_slice(header);
            let kind = header.entry_type();
            let is_pax = kind.is_pax_local_extensions() || kind.is_pax_global_extensions();
            if !is_pax && *header.path_bytes() != *b"./" {
                break (header, rest);
            }
            let size = usize::try_from(header.entry_size().ok()?).ok()?;
            bytes = rest.get(size.checked_next_multiple_of(SNIFF)?..)?;
        };
        self.entry = Some(String::from_utf8_lossy(&header.path_bytes()).into_owned());
        // The time of a folder does not say when the database in it was written.
        (header.entry_type().is_file() || header.entry_type().is_gnu_sparse()).then(|| {
            self.note_time(header.mtime().ok().and_then(|time| time.try_into().ok()));
            rest.to_vec()
        })
    }

    /// An inner layer was made before the outer ones, so its time counts. 0 means none.
    fn note_time(&mut self, seconds: Option<i64>) {
        let seconds = seconds.filter(|seconds| *seconds > 0);
        self.time = seconds.and_then(|seconds| DateTime::from_timestamp(seconds, 0)).or(self.time);
    }
}

fn zstd(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut decoder = zstd::Decoder::new(bytes).ok()?;
    decoder.window_log_max(ZSTD_WINDOW).ok()?;
    Some(beginning(decoder))
}

fn beginning(decoder: impl Read) -> Vec<u8> {
    let mut bytes = Vec::new();
    // The input ends early, so an error is expected.
    let _ = decoder.take(MAX_HEAD).read_to_end(&mut bytes);
    bytes
}

/// The modification time in Unix seconds, from the extra field 0x5455 of Info-ZIP and Go.
fn extended_timestamp(mut extra: &[u8]) -> Option<u32> {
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

fn dos_time(date: u16, time: u16) -> Option<NaiveDateTime> {
    let (year, date, time) = (1980 + i32::from(date >> 9), u32::from(date), u32::from(time));
    let day = NaiveDate::from_ymd_opt(year, date >> 5 & 15, date & 31)?;
    day.and_hms_opt(time >> 11, time >> 5 & 63, (time & 31) * 2)
}
