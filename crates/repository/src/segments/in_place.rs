//! Decrypts an age file within its own buffer, so that a segment is in memory only once.

use std::cell::RefCell;
use std::io::{self, Read};

use crate::error::{Error, Result};
use crate::image::age_file::{AgeFileReader, copy_leading_bytes};
use crate::keys::Identities;

/// The amount of plaintext that is moved at once, which is one age chunk.
const STEP_BYTES: usize = 64 << 10;

/// Replaces the age file in `bytes` with its plaintext. `key` and `recipients` appear in errors.
pub(super) fn decrypt_in_place(
    bytes: Vec<u8>,
    identities: &Identities,
    key: &str,
    recipients: &[String],
) -> Result<Vec<u8>> {
    let from_io = |error| Error::from_io(key, error);
    let buffer = RefCell::new(bytes);
    let file = AgeFileReader::open(SharedReader { buffer: &buffer, position: 0 });
    let mut plaintext = identities.decrypt(file.map_err(from_io)?, key, recipients)?;

    // Plaintext is shorter than its ciphertext, so it overwrites only bytes that have been read.
    let mut step = vec![0; STEP_BYTES];
    let mut len = 0;
    while let count @ 1.. = plaintext.read(&mut step).map_err(from_io)? {
        let decrypted = step.get(..count).unwrap_or_default();
        len +=
            copy_leading_bytes(decrypted, buffer.borrow_mut().get_mut(len..).unwrap_or_default());
    }

    let mut bytes = buffer.take();
    bytes.truncate(len);
    Ok(bytes)
}

/// Reads a buffer that may be written between two reads.
struct SharedReader<'a> {
    buffer: &'a RefCell<Vec<u8>>,
    position: usize,
}

impl Read for SharedReader<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let buffer = self.buffer.borrow();
        let count = copy_leading_bytes(buffer.get(self.position..).unwrap_or_default(), out);
        self.position += count;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::generate;

    #[test]
    #[expect(deprecated, reason = "X25519 is the default type of key")]
    fn plaintext_of_any_length_replaces_its_ciphertext_unless_that_is_corrupt() {
        let key = generate();
        let identities = Identities::parse(&key.identity_file, "key").unwrap();
        let recipient: age::x25519::Recipient = key.recipient.parse().unwrap();
        let decrypt = |bytes: &[u8]| decrypt_in_place(bytes.to_vec(), &identities, "x", &[]);

        for len in [0, 1, STEP_BYTES - 1, STEP_BYTES, STEP_BYTES + 1, 20 * STEP_BYTES + 7] {
            let plain: Vec<_> = (0u32..).flat_map(u32::to_le_bytes).take(len).collect();
            let mut file = age::encrypt(&recipient, &plain).unwrap();
            assert!(decrypt(&file).unwrap() == plain, "{len}");

            assert!(decrypt(&file[..file.len() - 1]).is_err(), "{len}");
            *file.last_mut().unwrap() ^= 1;
            assert!(decrypt(&file).is_err(), "{len}");
        }
    }
}
