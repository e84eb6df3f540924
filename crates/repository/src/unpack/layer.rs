//! Detects the format of a file or an inner layer from its first bytes, and limits decompression.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The format of a stream, as detected from its first bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LayerFormat {
    Gzip,
    Zlib,
    Zstd,
    Age,
    Zip,
    Tar,
    /// A recognized format that etcdr cannot read.
    Unsupported(UnsupportedFormat),
    /// No known format, so the stream is the content itself.
    Plain,
}

/// A recognized file format that etcdr cannot read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UnsupportedFormat {
    /// A compression, encryption or archive format that may contain an intact snapshot. Holds a
    /// description and advice on how to open it.
    Container(&'static str, &'static str),
    /// A file that is not a snapshot. Holds a description of the file.
    NotSnapshot(&'static str),
}

impl UnsupportedFormat {
    /// Returns a message that explains why the file is rejected and what to do next.
    pub(super) fn rejection_message(self) -> String {
        match self {
            Self::Container(description, advice) => format!(
                "the file is {description}, which etcdr cannot read; the file may still be \
                 intact, so {advice} and use the result"
            ),
            Self::NotSnapshot(description) => {
                format!("the file is not a snapshot; it appears to be {description}")
            }
        }
    }
}

/// Detects a format from the first bytes of a stream.
///
/// The signatures are from RFC 1952, RFC 1950, RFC 8878 (including skippable frames),
/// age-encryption.org/v1, APPNOTE 4.3.7 and POSIX ustar. A database cannot be mistaken for one of
/// these, because it starts with eight zero bytes, the ID of its first page.
pub(super) fn detect_format(head: &[u8]) -> LayerFormat {
    let is_skippable_frame = head.get(1..4) == Some(&[0x2a, 0x4d, 0x18])
        && head.first().is_some_and(|first| first & 0xf0 == 0x50);
    if head.starts_with(&[0x1f, 0x8b, 0x08]) {
        LayerFormat::Gzip
    } else if head.starts_with(&[0x28, 0xb5, 0x2f, 0xfd]) || is_skippable_frame {
        LayerFormat::Zstd
    } else if head.starts_with(b"age-encryption.org/") {
        LayerFormat::Age
    } else if head.starts_with(b"PK\x03\x04") || head.starts_with(b"PK\x05\x06") {
        LayerFormat::Zip
    } else if head.get(257..262) == Some(b"ustar") {
        LayerFormat::Tar
    } else if is_zlib(head) {
        LayerFormat::Zlib
    } else {
        detect_unsupported_format(head).map_or(LayerFormat::Plain, LayerFormat::Unsupported)
    }
}

/// Returns `true` if `head` starts with a valid zlib header for a 32 KiB window, which all common
/// tools use.
fn is_zlib(head: &[u8]) -> bool {
    let [0x78, flags, _, ..] = head else { return false };
    (0x7800 + u16::from(*flags)).is_multiple_of(31) && flags & 0x20 == 0
}

/// The unsupported formats that start with a fixed signature.
const UNSUPPORTED_MAGIC_NUMBERS: [(&[u8], UnsupportedFormat); 17] = [
    (b"\xfd7zXZ\0", UnsupportedFormat::Container("compressed with xz", "decompress it (`xz -d`)")),
    (b"\x5d\0\0", UnsupportedFormat::Container("compressed with lzma", "decompress it (`xz -d`)")),
    (b"LZIP", UnsupportedFormat::Container("compressed with lzip", "decompress it (`lzip -d`)")),
    (
        b"\x89LZO\0",
        UnsupportedFormat::Container("compressed with lzop", "decompress it (`lzop -d`)"),
    ),
    (
        b"\x04\x22\x4d\x18",
        UnsupportedFormat::Container("compressed with lz4", "decompress it (`lz4 -d`)"),
    ),
    (
        b"\x02\x21\x4c\x18",
        UnsupportedFormat::Container("compressed with lz4", "decompress it (`lz4 -d`)"),
    ),
    (
        b"\xff\x06\0\0sNaPpY",
        UnsupportedFormat::Container("compressed with snappy", "decompress it (`snzip -d`)"),
    ),
    (
        b"\x1f\x9d",
        UnsupportedFormat::Container("compressed with Unix compress", "decompress it (`gzip -d`)"),
    ),
    (b"7z\xbc\xaf\x27\x1c", UnsupportedFormat::Container("a 7z archive", "extract it (`7z x`)")),
    (b"Rar!\x1a\x07", UnsupportedFormat::Container("a RAR archive", "extract it (`unrar x`)")),
    (b"LUKS\xba\xbe", UnsupportedFormat::Container("a LUKS volume", "open it (`cryptsetup open`)")),
    (
        b"Salted__",
        UnsupportedFormat::Container("encrypted with openssl", "decrypt it (`openssl enc -d`)"),
    ),
    (
        b"-----BEGIN PGP ",
        UnsupportedFormat::Container("encrypted with gpg", "decrypt it (`gpg -d`)"),
    ),
    (
        b"-----BEGIN AGE ",
        UnsupportedFormat::Container(
            "encrypted with age in ASCII armor",
            "decrypt it (`age -d -i IDENTITY`)",
        ),
    ),
    (b"-----BEGIN ", UnsupportedFormat::NotSnapshot("a key or a certificate")),
    (
        b"SQLite format 3\0",
        UnsupportedFormat::NotSnapshot(
            "an SQLite database, which k3s uses when it runs without etcd",
        ),
    ),
    (
        b"version https://git-lfs",
        UnsupportedFormat::NotSnapshot("a Git LFS pointer; run `git lfs pull`"),
    ),
];

fn detect_unsupported_format(head: &[u8]) -> Option<UnsupportedFormat> {
    if let Some((_, format)) =
        UNSUPPORTED_MAGIC_NUMBERS.iter().find(|(signature, _)| head.starts_with(signature))
    {
        return Some(*format);
    }

    // A bzip2 header is followed by a block signature, or by the end marker if the stream is empty.
    let is_bzip2 = |rest: &[u8]| rest.starts_with(b"1AY&SY") || rest.starts_with(b"\x17rE8P\x90");
    match head {
        [b'B', b'Z', b'h', b'1'..=b'9', rest @ ..] if is_bzip2(rest) => {
            return Some(UnsupportedFormat::Container(
                "compressed with bzip2",
                "decompress it (`bzip2 -d`)",
            ));
        }
        // An OpenPGP session key packet for a public key or a passphrase (RFC 9580, 5.1 and 5.3).
        [0x84, _, 3, ..]
        | [0x85, _, _, 3, ..]
        | [0x8c, _, 4 | 5, ..]
        | [0xc1, _, 3 | 6, ..]
        | [0xc1, 192..=223, _, 3 | 6, ..]
        | [0xc3, _, 4..=6, ..] => {
            return Some(UnsupportedFormat::Container(
                "encrypted with gpg",
                "decrypt it (`gpg -d`)",
            ));
        }
        _ => {}
    }

    let text = head.strip_prefix(b"\xef\xbb\xbf").unwrap_or(head).trim_ascii_start();
    match text {
        [b'<', b'!' | b'?' | b'a'..=b'z' | b'A'..=b'Z', ..] => {
            Some(UnsupportedFormat::NotSnapshot("an HTML or XML response from a failed download"))
        }
        [b'{', rest @ ..] if matches!(rest.trim_ascii_start(), [b'"' | b'}', ..]) => Some(
            UnsupportedFormat::NotSnapshot("JSON, such as the response from a failed download"),
        ),
        [b'[', b'{', b'"', ..] => Some(UnsupportedFormat::NotSnapshot(
            "a JSON array, such as a Gardener delta snapshot (Incr-…)",
        )),
        _ => None,
    }
}

// The limit on decompressed output, which protects against decompression bombs.

/// The output that is allowed for a file of any size. A small database of mostly zeros needs this
/// allowance.
const BASE_OUTPUT_BUDGET_BYTES: u64 = 512 << 20;

/// The additional output that is allowed per byte of the file. This is about gzip's maximum ratio,
/// and real databases reach about a hundredth of it.
const MAX_EXPANSION_RATIO: u64 = 1000;

/// The number of bytes that all layers of one file may still produce. Clones share the count.
#[derive(Clone)]
pub(super) struct OutputBudget(Arc<AtomicU64>);

impl OutputBudget {
    /// Returns the budget for one pass over a file of `file_size` bytes.
    pub(super) fn for_file_size(file_size: u64) -> Self {
        let bytes =
            file_size.saturating_mul(MAX_EXPANSION_RATIO).saturating_add(BASE_OUTPUT_BUDGET_BYTES);
        Self(Arc::new(AtomicU64::new(bytes)))
    }

    /// Wraps `layer`, so that its output is charged to this budget.
    pub(super) fn limit_reader<R: Read>(&self, layer: R) -> OutputLimitedReader<R> {
        OutputLimitedReader { inner: layer, budget: self.clone() }
    }
}

/// A reader that fails when its [`OutputBudget`] is exhausted.
pub(super) struct OutputLimitedReader<R> {
    inner: R,
    budget: OutputBudget,
}

impl<R: Read> Read for OutputLimitedReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buf)?;
        let subtract = |bytes_left: u64| bytes_left.checked_sub(count as u64);
        let OutputBudget(bytes_left) = &self.budget;
        match bytes_left.try_update(Ordering::Relaxed, Ordering::Relaxed, subtract) {
            Ok(_) => Ok(count),
            Err(_) => Err(io::Error::new(io::ErrorKind::InvalidData, OutputBudgetExceeded)),
        }
    }
}

/// The error for a file that decompresses to more than a plausible backup would.
#[derive(Debug, thiserror::Error)]
#[error(
    "the decompressed data is suspiciously large for a backup (over {MAX_EXPANSION_RATIO} times \
     the compressed size); if you trust the file, decompress it manually and try again"
)]
pub(super) struct OutputBudgetExceeded;
