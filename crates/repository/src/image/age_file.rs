//! Finds the end of an age header without the age library, to limit how much the library parses.

use std::io::{self, BufRead, BufReader, Chain, Cursor, Read, Seek, SeekFrom};
use std::ops::Range;

use bytes::Bytes;

use crate::Error;
use crate::keys::{Identities, MAX_RECIPIENTS};

/// The maximum header size per recipient. An X25519 key needs 100 bytes, a 4096-bit RSA key 760,
/// and a post-quantum key 1700.
const MAX_RECIPIENT_STANZA_BYTES: usize = 2 << 10;

/// The maximum size of an age header that is written or read, in bytes. It fits the maximum number
/// of recipients and the surrounding lines.
pub(crate) const MAX_AGE_HEADER_BYTES: usize = (MAX_RECIPIENTS + 1) * MAX_RECIPIENT_STANZA_BYTES;

/// The size of the nonce that follows the header (age-encryption.org/v1, "Payload").
pub(crate) const NONCE_BYTES: usize = 16;

/// The size of an age chunk before and after encryption (age-encryption.org/v1, "Payload").
const PLAIN_AGE_CHUNK_BYTES: u64 = 64 << 10;
const ENCRYPTED_AGE_CHUNK_BYTES: u64 = PLAIN_AGE_CHUNK_BYTES + 16;

/// The error for an age header that is incomplete or too large.
#[derive(Debug, thiserror::Error)]
#[error("the age encryption header is incomplete or longer than {MAX_AGE_HEADER_BYTES} bytes")]
pub(crate) struct AgeHeaderError;

/// Returns the length of the age header at the start of `file`, or `None` if it is incomplete.
/// The header ends with a line that starts with `---`.
pub(crate) fn age_header_len(file: &[u8]) -> Option<usize> {
    let newline_offset = file.windows(5).position(|window| window == b"\n--- ")?;
    let last_line = file.get(newline_offset + 1..)?;
    let line_length = last_line.iter().position(|byte| *byte == b'\n')?;
    Some(newline_offset + 1 + line_length + 1)
}

/// Returns the bytes of an age file that must be read to decrypt the range `plain`. The result may
/// extend beyond the end of the file.
pub(crate) fn encrypted_range(header_size: u64, plain: &Range<u64>) -> Range<u64> {
    let payload_start = header_size.saturating_add(NONCE_BYTES as u64);
    let start_of =
        |chunk: u64| payload_start.saturating_add(chunk.saturating_mul(ENCRYPTED_AGE_CHUNK_BYTES));
    start_of(plain.start / PLAIN_AGE_CHUNK_BYTES)
        ..start_of(plain.end.div_ceil(PLAIN_AGE_CHUNK_BYTES))
}

/// A reader for an age file whose header is held in memory.
pub(crate) struct AgeFileReader<R> {
    /// The part of the header that has not been consumed yet.
    header: Bytes,
    payload: R,
}

impl<R> AgeFileReader<R> {
    /// Creates a reader from a header that has already been read and the payload that follows it.
    pub(crate) const fn new(header: Bytes, payload: R) -> Self {
        Self { header, payload }
    }
}

/// A reader for the bytes that were read beyond the header, followed by the rest of the file.
type PayloadReader<R> = BufReader<Chain<Cursor<Vec<u8>>, R>>;

impl<R: Read> AgeFileReader<PayloadReader<R>> {
    /// Reads the header of `file`. Fails if the header is incomplete or too large.
    pub(crate) fn open(mut file: R) -> io::Result<Self> {
        let mut header = Vec::new();
        file.by_ref().take(MAX_AGE_HEADER_BYTES as u64).read_to_end(&mut header)?;

        let bad_header = || io::Error::new(io::ErrorKind::InvalidData, AgeHeaderError);
        let payload = header.split_off(age_header_len(&header).ok_or_else(bad_header)?);
        Ok(Self::new(header.into(), BufReader::new(Cursor::new(payload).chain(file))))
    }
}

impl Identities {
    /// Returns a reader for the plaintext of an age file. `name` identifies the file in errors.
    /// This call blocks.
    ///
    /// # Errors
    /// Returns [`Error::NoIdentity`] or [`Error::WrongIdentity`] if no identity matches, and
    /// [`Error::Damaged`] if the input is not an age file.
    pub fn decrypt_file<R: BufRead>(
        &self,
        input: R,
        name: &str,
    ) -> crate::Result<impl Read + use<R>> {
        // age buffers a header of any length.
        let file = AgeFileReader::open(input).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => Error::damaged(name, "not an age file"),
            _ => Error::from_io(name, error),
        })?;
        self.decrypt(file, name, &[])
    }
}

impl<R: Read> Read for AgeFileReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.header.is_empty() {
            return self.payload.read(buf);
        }
        let count = copy_leading_bytes(&self.header, buf);
        drop(self.header.split_to(count));
        Ok(count)
    }
}

impl<R: BufRead> BufRead for AgeFileReader<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.header.is_empty() { self.payload.fill_buf() } else { Ok(&self.header) }
    }

    fn consume(&mut self, amount: usize) {
        if self.header.is_empty() {
            self.payload.consume(amount);
        } else {
            drop(self.header.split_to(amount));
        }
    }

    /// Returns the whole header as a single line. age parses all its input again after each line,
    /// which would take minutes for a header with 9,000 recipients.
    fn read_until(&mut self, _: u8, buf: &mut Vec<u8>) -> io::Result<usize> {
        buf.extend_from_slice(&self.header);
        Ok(std::mem::take(&mut self.header).len())
    }
}

/// Seeks after the header has been consumed. Positions are offsets in the stored object.
impl<R: Seek> Seek for AgeFileReader<R> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.payload.seek(to)
    }
}

/// Copies as many leading bytes of `from` as fit in `to`, and returns their number.
pub(crate) fn copy_leading_bytes(from: &[u8], to: &mut [u8]) -> usize {
    let count = from.len().min(to.len());
    if let (Some(from), Some(to)) = (from.get(..count), to.get_mut(..count)) {
        to.copy_from_slice(from);
    }
    count
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;
    use crate::keys::{Recipients, generate};

    /// age parses the header once for each call of `read_until`.
    #[test]
    fn header_of_many_lines_is_passed_to_age_in_one_read() {
        let header = format!("age-encryption.org/v1\n{}--- mac\n", "-> a\n\n".repeat(21_000));
        let file = format!("{header}payload\n");
        let mut reader = AgeFileReader::open(file.as_bytes()).unwrap();

        let mut line = Vec::new();
        assert_eq!(reader.read_until(b'\n', &mut line).unwrap(), header.len());
        assert!(line == header.as_bytes());
    }

    #[test]
    fn header_ends_before_nonce() {
        let recipients: Vec<String> = (0..MAX_RECIPIENTS).map(|_| generate().recipient).collect();
        for count in [1, 2, MAX_RECIPIENTS] {
            let encryptor = Recipients::parse(&recipients[..count]).unwrap().encryptor().unwrap();
            let mut writer = encryptor.wrap_output(Vec::new()).unwrap();
            writer.write_all(b"x").unwrap();
            let file = writer.finish().unwrap();

            // The header is followed by a 16-byte nonce, one byte of data and a 16-byte tag.
            let end = file.len() - 16 - 1 - 16;
            assert_eq!(age_header_len(&file), Some(end));
            assert!(end <= MAX_AGE_HEADER_BYTES, "{end}");
            assert_eq!(age_header_len(&file[..end - 1]), None);
            assert_eq!(age_header_len(&file[..end]), Some(end));
        }
    }
}
