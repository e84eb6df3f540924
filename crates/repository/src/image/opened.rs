//! The state and readers shared by all reads of snapshot data: header, file key and seek table.

use std::io::{self, BufRead, Read, Seek, SeekFrom};
use std::ops::Range;
use std::sync::OnceLock;

use age::stream::StreamReader;
use age::{DecryptError, Decryptor, Identity};
use bytes::Bytes;
use etcdr_schemas::Sha256Digest;
use etcdr_schemas::manifest::{Compression, Encryption, Image};
use futures_util::stream::BoxStream;
use tokio::runtime::Handle;

use super::age_file::{
    AgeFileReader, AgeHeaderError, MAX_AGE_HEADER_BYTES, NONCE_BYTES, age_header_len,
    copy_leading_bytes, encrypted_range,
};
use super::chunks::ChunkChecksumList;
use super::stored::StoredSnapshotObject;
use crate::bridge;
use crate::error::{Error, Result};
use crate::image::seek_table::{ExpectedFrameLayout, FOOTER_BYTES, MAX_FRAME_SIZE, SeekTable};
use crate::keys::{AgeFileKey, Identities, Recipients};
use crate::known_digests::Passes;
use crate::store::fetch::RangeReader;

/// The size of one request at the end of the object. It fits the seek table of an 8 GiB database.
const SEEK_TABLE_READ_BYTES: u64 = 128 << 10;

/// The state that all readers of one snapshot's data share. The age header has been decrypted, and
/// the seek table has been validated against the manifest.
pub(crate) struct OpenedSnapshotData {
    pub(crate) stored_object: StoredSnapshotObject,
    /// The manifest's description of the snapshot data.
    pub(crate) manifest_image: Image,
    /// The key of the age file. It is unwrapped only once, because that may need a touch.
    file_key: Option<AgeFileKey>,
    /// The age header, which is empty if the data is not encrypted.
    age_header: Bytes,
    /// The nonce after the age header, or empty. Each new reader starts by reading it, which would
    /// otherwise take another download of the first chunk.
    age_nonce: Bytes,
    pub(crate) seek_table: SeekTable,
    /// The offset of each frame in the compressed data.
    frame_offsets: Vec<u64>,
    /// The uncompressed size of every frame except the last, in bytes.
    pub(crate) frame_size: u32,
    pub(crate) runtime: Handle,
    /// Whether the last 32 bytes are the SHA-256 of all preceding bytes. Set after a complete read.
    pub(crate) has_sha256_trailer: OnceLock<bool>,
    /// The SHA-256 of the snapshot file. Set after a complete read.
    pub(crate) read_sha256: OnceLock<Sha256Digest>,
}

impl OpenedSnapshotData {
    /// Reads the age header at the start of the object and the seek table at its end.
    pub(crate) async fn open(
        stored_object: StoredSnapshotObject,
        image: Image,
        identities: Identities,
    ) -> Result<Self> {
        let handle = Handle::current();

        // The seek table is downloaded together with the first chunk, which every reader needs.
        let size = stored_object.size();
        stored_object.prefetch_range(0..1, 0, &handle);
        stored_object.prefetch_range(size.saturating_sub(SEEK_TABLE_READ_BYTES)..size, 0, &handle);
        // Box the future, because the compiler limits how deeply futures can be nested.
        let age_header = Box::pin(read_age_header(&stored_object, &image)).await?;
        let age_nonce = Box::pin(read_age_nonce(&stored_object, &age_header)).await?;
        Self::with_header(stored_object, image, identities, age_header, age_nonce).await
    }

    /// Opens encrypted data for a few small reads, for which whole chunks would be too much.
    ///
    /// Only the age header is checked against `checksums`. It has the file key, with which age
    /// authenticates every other byte that is read.
    pub(crate) async fn open_for_small_reads(
        object: RangeReader,
        checksums: &ChunkChecksumList,
        image: Image,
        identities: Identities,
    ) -> Result<Self> {
        let header_range = 0..checksums.layout().age_header_size();
        let end = (header_range.end + NONCE_BYTES as u64).min(object.size());
        let mut age_header = object.read_range(0..end).await?;
        let age_nonce = age_header.split_off(age_header.len().saturating_sub(NONCE_BYTES));
        checksums.verify(&image.key, &header_range, &age_header, Passes::One)?;

        let stored_object = StoredSnapshotObject::new(object, &image.key, None);
        Self::with_header(stored_object, image, identities, age_header, age_nonce).await
    }

    /// Reads the seek table of data whose age header has been read.
    async fn with_header(
        stored_object: StoredSnapshotObject,
        image: Image,
        identities: Identities,
        age_header: Bytes,
        age_nonce: Bytes,
    ) -> Result<Self> {
        let handle = Handle::current();
        let frame_size = validated_frame_size(&image)?;
        let mut file_key = None;
        if let Some(encryption) = &image.codec.encryption {
            let unwrapped = decrypt_file_key(&age_header, &image.key, encryption, &identities);
            file_key = Some(Box::pin(unwrapped).await?);
        }

        let mut opened = Self {
            stored_object,
            manifest_image: image,
            file_key,
            age_header,
            age_nonce,
            seek_table: SeekTable::default(),
            frame_offsets: Vec::new(),
            frame_size,
            runtime: handle.clone(),
            has_sha256_trailer: OnceLock::new(),
            read_sha256: OnceLock::new(),
        };
        let task = bridge::spawn_blocking(&handle, move || {
            opened.seek_table = opened.read_seek_table()?;
            let mut offset = 0u64;
            for frame in opened.seek_table.frames() {
                opened.frame_offsets.push(offset);
                offset += u64::from(frame.compressed_size);
            }
            Ok(opened)
        });
        task.join().await
    }

    /// Returns a seekable reader for the decrypted, compressed data. It takes the stored bytes from
    /// `parts`, and fetches others `read_ahead` at a time.
    pub(crate) fn open_compressed_reader(
        &self,
        mut parts: Vec<StoredPart>,
        read_ahead: u64,
    ) -> Result<CompressedDataReader<'_>> {
        let position = self.age_header.len() as u64;
        parts.push(StoredPart { offset: position, bytes: self.age_nonce.clone() });
        let stored = SeekableObjectReader { opened: self, position, parts, read_ahead };
        let Some(file_key) = &self.file_key else {
            return Ok(CompressedDataReader::Unencrypted(stored));
        };

        let file = Decryptor::new_buffered(AgeFileReader::new(self.age_header.clone(), stored));
        let key = &self.manifest_image.key;
        match file.and_then(|file| file.decrypt([file_key as &dyn Identity].into_iter())) {
            Ok(reader) => Ok(CompressedDataReader::Encrypted(Box::new(reader))),
            Err(DecryptError::Io(error)) => Err(Error::from_io(key, error)),
            Err(error) => Err(Error::damaged(key, format!("not a valid age file: {error}"))),
        }
    }

    /// Returns the range of the frame at `index` in the compressed data.
    pub(crate) fn compressed_range(&self, index: usize) -> Result<Range<u64>> {
        let frame = self.frame_offsets.get(index).zip(self.seek_table.frames().get(index));
        let Some((start, frame)) = frame else {
            return Err(Error::damaged(
                &self.manifest_image.key,
                format!("frame {index} is missing"),
            ));
        };
        Ok(*start..start + u64::from(frame.compressed_size))
    }

    /// Returns the stored bytes that are needed to read the frame at `index`.
    pub(crate) fn stored_range(&self, index: usize) -> Result<Range<u64>> {
        let mut range = self.compressed_range(index)?;
        if self.file_key.is_some() {
            range = encrypted_range(self.age_header.len() as u64, &range);
        }
        Ok(range.start..range.end.min(self.stored_object.size()))
    }

    /// Streams all stored bytes in order.
    pub(crate) fn stream_stored_bytes(&self) -> BoxStream<'static, Result<Bytes>> {
        self.stored_object.stream_for_decoding(&self.runtime, self.manifest_image.plain_size)
    }

    fn read_seek_table(&self) -> Result<SeekTable> {
        let image = &self.manifest_image;
        let to_error = |error| Error::from_io(&image.key, error);
        let mut packed = self.open_compressed_reader(Vec::new(), SEEK_TABLE_READ_BYTES)?;

        // In an age file, this seek authenticates the last age chunk and therefore the length.
        let compressed_size = packed.seek(SeekFrom::End(0)).map_err(to_error)?;
        let expected = ExpectedFrameLayout {
            object_key: &image.key,
            plain_size: image.plain_size,
            frame_size: self.frame_size,
            compressed_size,
        };

        let mut read_last = |size: u64| -> Result<Vec<u8>> {
            let offset = compressed_size.checked_sub(size).ok_or_else(|| {
                Error::damaged(&image.key, "it is too short to contain a seek table")
            })?;
            packed.seek(SeekFrom::Start(offset)).map_err(to_error)?;
            // The size is bounded: the footer has 9 bytes, and the table's frame count is limited.
            let mut bytes = vec![0; usize::try_from(size).unwrap_or(0)];
            packed.read_exact(&mut bytes).map_err(to_error)?;
            Ok(bytes)
        };

        let size = SeekTable::size_from_footer(&read_last(FOOTER_BYTES)?, expected)?;
        SeekTable::parse(&read_last(size)?, expected)
    }
}

/// Returns the manifest's frame size after checking its range. Format 1 always uses compression.
fn validated_frame_size(image: &Image) -> Result<u32> {
    let Some(Compression::Zstd { frame_size, .. }) = image.codec.compression else {
        return Err(Error::damaged(
            &image.key,
            "its manifest does not specify a compression format",
        ));
    };
    if (1..=MAX_FRAME_SIZE).contains(&frame_size) {
        return Ok(frame_size);
    }
    let reason = format!(
        "its manifest specifies a frame size of {frame_size} bytes; the valid range is 1 to \
         {MAX_FRAME_SIZE}"
    );
    Err(Error::damaged(&image.key, reason))
}

// Readers for the layers of snapshot data, from the outside in: stored bytes, age, zstd frames.

/// A reader for the compressed frames and the seek table, which decrypts them if necessary.
pub(crate) enum CompressedDataReader<'a> {
    Encrypted(Box<StreamReader<AgeFileReader<SeekableObjectReader<'a>>>>),
    Unencrypted(SeekableObjectReader<'a>),
}

impl Read for CompressedDataReader<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Encrypted(reader) => reader.read(buf),
            Self::Unencrypted(reader) => reader.read(buf),
        }
    }
}

impl Seek for CompressedDataReader<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        match self {
            Self::Encrypted(reader) => reader.seek(to),
            Self::Unencrypted(reader) => reader.seek(to),
        }
    }
}

/// Some of the stored bytes.
#[derive(Clone)]
pub(crate) struct StoredPart {
    pub(crate) offset: u64,
    pub(crate) bytes: Bytes,
}

impl StoredPart {
    pub(crate) const fn end(&self) -> u64 {
        self.offset + self.bytes.len() as u64
    }
}

/// A blocking, seekable reader for a stored object.
pub(crate) struct SeekableObjectReader<'a> {
    opened: &'a OpenedSnapshotData,
    position: u64,
    /// The bytes that are at hand.
    parts: Vec<StoredPart>,
    /// The number of bytes to fetch when no part has the position.
    read_ahead: u64,
}

impl SeekableObjectReader<'_> {
    /// Returns the bytes of a part from the current position onward.
    fn buffered(&self) -> &[u8] {
        for part in &self.parts {
            if (part.offset..part.end()).contains(&self.position) {
                let skip = usize::try_from(self.position - part.offset).unwrap_or(usize::MAX);
                return part.bytes.get(skip..).unwrap_or_default();
            }
        }
        &[]
    }

    fn fetch(&mut self) -> Result<()> {
        let stored = self.opened.stored_object.clone();
        let (position, read_ahead) = (self.position, self.read_ahead.max(1));
        // Free the old parts first, so that they are not in memory beside the new one.
        self.parts.clear();
        let fetch = async move { stored.fetch_range_containing(position, read_ahead).await };
        let (offset, bytes) = bridge::block_on(&self.opened.runtime, fetch)?;
        self.parts.push(StoredPart { offset, bytes });
        Ok(())
    }
}

impl BufRead for SeekableObjectReader<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.buffered().is_empty() && self.position < self.opened.stored_object.size() {
            self.fetch().map_err(Error::into_io)?;
        }
        Ok(self.buffered())
    }

    fn consume(&mut self, amount: usize) {
        self.position = self.position.saturating_add(amount as u64);
    }
}

impl Read for SeekableObjectReader<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = copy_leading_bytes(self.fill_buf()?, buf);
        self.consume(count);
        Ok(count)
    }
}

impl Seek for SeekableObjectReader<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let target = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::End(delta) => self.opened.stored_object.size().checked_add_signed(delta),
            SeekFrom::Current(delta) => self.position.checked_add_signed(delta),
        };
        self.position = target.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}

// The age header of stored snapshot data, which determines the recipients that can decrypt it. The
// header can be replaced without changing the bytes that follow it.

/// A stand-in for the nonce that follows an age header, for decrypting the header on its own.
const PLACEHOLDER_NONCE: [u8; NONCE_BYTES] = [0; NONCE_BYTES];

/// Reads the age header with a size limit, without the age library. Returns an empty header for
/// unencrypted data.
pub(crate) async fn read_age_header(stored: &StoredSnapshotObject, image: &Image) -> Result<Bytes> {
    if image.codec.encryption.is_none() {
        return Ok(Bytes::new());
    }

    let (_, bytes) = stored.fetch_range_containing(0, MAX_AGE_HEADER_BYTES as u64).await?;
    let prefix = bytes.get(..MAX_AGE_HEADER_BYTES).unwrap_or(&bytes);
    let bad_header = || Error::damaged(&image.key, AgeHeaderError.to_string());
    let end = age_header_len(prefix).ok_or_else(bad_header)?;
    // Copy the header, because a slice would keep the whole first chunk in memory.
    Ok(Bytes::copy_from_slice(prefix.get(..end).unwrap_or_default()))
}

/// Returns the nonce that follows `header`, or no bytes if the data is not encrypted or too short.
async fn read_age_nonce(stored: &StoredSnapshotObject, header: &Bytes) -> Result<Bytes> {
    if header.is_empty() {
        return Ok(Bytes::new());
    }
    let (_, start) = stored.fetch_range_containing(0, (header.len() + NONCE_BYTES) as u64).await?;
    let nonce = start.get(header.len()..).and_then(|payload| payload.get(..NONCE_BYTES));
    Ok(Bytes::copy_from_slice(nonce.unwrap_or_default()))
}

/// Decrypts the file key in an age `header` with `identities`. `name` is the object key, for
/// errors.
pub(crate) async fn decrypt_file_key(
    header: &Bytes,
    name: &str,
    encryption: &Encryption,
    identities: &Identities,
) -> Result<AgeFileKey> {
    let Encryption::Age { recipients } = encryption;
    let header = header.clone();
    let identities = identities.clone();
    let name = name.to_owned();
    let recipients = recipients.clone();

    let task = bridge::spawn_blocking(&Handle::current(), move || {
        identities.decrypt_file_key(
            AgeFileReader::new(header, PLACEHOLDER_NONCE.as_slice()),
            &name,
            &recipients,
        )
    });
    task.join().await
}

/// Creates an age header that encrypts the file key `key` to `recipients`. May block, because it
/// runs age plugins.
pub(crate) fn build_age_header(recipients: &Recipients, key: &AgeFileKey) -> Result<Bytes> {
    let to_error = |error| Error::from_io("the age header", error);
    let bad_header = || Error::Encrypt { reason: AgeHeaderError.to_string() };

    let writer =
        recipients.encryptor_with_file_key(key)?.wrap_output(Vec::new()).map_err(to_error)?;
    let mut header = writer.finish().map_err(to_error)?;
    let end = age_header_len(&header)
        .filter(|end| *end <= MAX_AGE_HEADER_BYTES)
        .ok_or_else(bad_header)?;
    header.truncate(end);

    // Replace the MAC with one that is computed from `key`.
    header.truncate(mac_input(&header).ok_or_else(bad_header)?.len());
    let mac_suffix = format!(" {}\n", key.header_mac(&header));
    header.extend_from_slice(mac_suffix.as_bytes());
    Ok(header.into())
}

/// Returns `true` if the MAC of `header` was computed with the file key `key`.
pub(crate) fn has_valid_mac(header: &[u8], key: &AgeFileKey) -> bool {
    mac_input(header).is_some_and(|covered| {
        header.get(covered.len()..) == Some(format!(" {}\n", key.header_mac(covered)).as_bytes())
    })
}

/// Returns the part of `header` that its MAC covers: everything through the `---` of the last line.
fn mac_input(header: &[u8]) -> Option<&[u8]> {
    let last_line = header.windows(5).rposition(|window| window == b"\n--- ")?;
    header.get(..last_line + 4)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;
    use crate::keys::generate;

    /// The age library decrypts the file with the new header, and only for the new recipient.
    #[test]
    fn replaced_header_decrypts_only_for_new_recipient() {
        let old = generate();
        let new = generate();
        let recipients = |pair: &crate::keys::AgePair| Recipients::parse(&[&pair.recipient]);
        let identity = |pair: &crate::keys::AgePair| Identities::parse(&pair.identity_file, "x");
        let encryptor = recipients(&old).unwrap().encryptor().unwrap();
        let mut writer = encryptor.wrap_output(Vec::new()).unwrap();
        writer.write_all(b"the plain bytes").unwrap();
        let file = writer.finish().unwrap();
        let (header, payload) = file.split_at(age_header_len(&file).unwrap());

        let decrypt_file_key = |pair, header: &[u8]| {
            let header = Bytes::copy_from_slice(header);
            identity(pair).unwrap().decrypt_file_key(
                AgeFileReader::new(header, PLACEHOLDER_NONCE.as_slice()),
                "k",
                &[],
            )
        };
        let file_key = decrypt_file_key(&old, header).unwrap();
        assert!(has_valid_mac(header, &file_key));
        assert!(matches!(decrypt_file_key(&new, header), Err(Error::WrongIdentity { .. })));
        let new_header = build_age_header(&recipients(&new).unwrap(), &file_key).unwrap();
        assert!(has_valid_mac(&new_header, &file_key));
        assert_eq!(age_header_len(&new_header), Some(new_header.len()));

        let rewrapped = [&new_header, payload].concat();
        let open = |pair| identity(pair).unwrap().decrypt(rewrapped.as_slice(), "k", &[]);
        let mut plain = Vec::new();
        open(&new).unwrap().read_to_end(&mut plain).unwrap();
        assert_eq!(plain, b"the plain bytes");
        assert!(matches!(open(&old), Err(Error::WrongIdentity { .. })));

        let mut forged = new_header.to_vec();
        forged[30] ^= 1;
        assert!(!has_valid_mac(&forged, &file_key));
        assert!(decrypt_file_key(&new, &forged).is_err());
        assert!(!has_valid_mac(b"", &file_key) && !has_valid_mac(b"\n--- ", &file_key));
    }
}
