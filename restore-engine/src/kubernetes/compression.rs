//! Removes the frame in which Kubernetes 1.38 and later store a compressed value (FORMATS.md 7).
//!
//! The source is `pkg/storage/value/compression` in `k8s.io/apiserver`. As there, only a wrong
//! checksum counts as damage: a later release may be able to read any frame that passes it.

use std::borrow::Cow;

use flate2::{Decompress, FlushDecompress, Status};

use super::unreadable::{MAX_OBJECT_BYTES, Unreadable};

pub(super) const COMPRESSED_PREFIX: &[u8] = b"\0k8s";
/// The algorithm of a value that did not become smaller, and follows the header unchanged.
const STORED: u8 = 0;
const DEFLATE: u8 = 1;

/// Returns the contents of a compressed value, or the value itself if it is not compressed.
///
/// # Errors
/// Fails if the frame is damaged, uses an unknown algorithm, or expands to more than 4 MiB.
pub fn decompress(value: &[u8]) -> Result<Cow<'_, [u8]>, Unreadable> {
    let Some(frame) = value.strip_prefix(COMPRESSED_PREFIX) else {
        return Ok(Cow::Borrowed(value));
    };
    let Some(([algorithm, checksum @ ..], body)) = frame.split_first_chunk::<5>() else {
        return Err(Unreadable::Malformed("the compressed value is truncated"));
    };

    let header_crc = crc32c::crc32c_append(crc32c::crc32c(COMPRESSED_PREFIX), &[*algorithm]);
    if crc32c::crc32c_append(header_crc, body) != u32::from_le_bytes(*checksum) {
        return Err(Unreadable::Malformed("the compressed value has a wrong checksum"));
    }

    match *algorithm {
        STORED => Ok(Cow::Borrowed(body)),
        DEFLATE => inflate(body).map(Cow::Owned),
        _ => Err(Unreadable::Unknown("the value is compressed with an unknown algorithm")),
    }
}

/// Expands a declared length and a raw DEFLATE stream, which must have exactly that length.
fn inflate(mut body: &[u8]) -> Result<Vec<u8>, Unreadable> {
    const UNEXPECTED: Unreadable =
        Unreadable::Unknown("the compressed value has a valid checksum, but an unknown layout");
    let length = prost::decode_length_delimiter(&mut body).map_err(|_| UNEXPECTED)?;
    if length > MAX_OBJECT_BYTES {
        return Err(Unreadable::TOO_LARGE);
    }

    // The library writes only to the spare capacity.
    let mut plain = Vec::with_capacity(length);
    let mut inflater = Decompress::new(false);
    let status = inflater.decompress_vec(body, &mut plain, FlushDecompress::Finish);
    let is_exact = plain.len() == length && inflater.total_in() == body.len() as u64;
    match status {
        Ok(Status::StreamEnd) if is_exact => Ok(plain),
        _ => Err(UNEXPECTED),
    }
}

/// Builds compressed values for tests.
#[cfg(test)]
pub(super) mod encode {
    use std::io::Read as _;

    use super::{COMPRESSED_PREFIX, DEFLATE};

    pub(in crate::kubernetes) fn frame(algorithm: u8, body: &[u8]) -> Vec<u8> {
        let checksum = crc32c::crc32c(&[COMPRESSED_PREFIX, &[algorithm], body].concat());
        [COMPRESSED_PREFIX, &[algorithm], &checksum.to_le_bytes(), body].concat()
    }

    pub(super) fn deflate_body(declared_length: usize, plain: &[u8]) -> Vec<u8> {
        let mut body = Vec::new();
        prost::encode_length_delimiter(declared_length, &mut body).unwrap();
        let mut encoder = flate2::read::DeflateEncoder::new(plain, flate2::Compression::fast());
        encoder.read_to_end(&mut body).unwrap();
        body
    }

    pub(in crate::kubernetes) fn compressed(plain: &[u8]) -> Vec<u8> {
        frame(DEFLATE, &deflate_body(plain.len(), plain))
    }
}

#[cfg(test)]
mod tests {
    use super::encode::{compressed, deflate_body, frame};
    use super::*;

    const PLAIN: &[u8] = br#"{"color": "greengreengreengreengreen"}"#;

    #[test]
    fn only_a_wrong_checksum_is_damage() {
        for value in [compressed(PLAIN), frame(STORED, PLAIN)] {
            assert_eq!(decompress(&value).unwrap(), PLAIN);
            for index in COMPRESSED_PREFIX.len()..value.len() {
                let mut flipped = value.clone();
                flipped[index] ^= 1;
                for damaged in [&flipped, &value[..index]] {
                    assert!(matches!(decompress(damaged), Err(Unreadable::Malformed(_))));
                }
            }
        }

        let body = deflate_body(PLAIN.len(), PLAIN);
        for intact in [
            frame(2, &body),
            frame(DEFLATE, b""),
            frame(DEFLATE, &body[..body.len() - 1]),
            frame(DEFLATE, &[&*body, b"x"].concat()),
            frame(DEFLATE, &deflate_body(PLAIN.len() - 1, PLAIN)),
            frame(DEFLATE, &deflate_body(PLAIN.len() + 1, PLAIN)),
        ] {
            assert!(matches!(decompress(&intact), Err(Unreadable::Unknown(_))), "{intact:02x?}");
        }
    }

    #[test]
    fn expanded_size_is_limited() {
        let zeros = vec![0; MAX_OBJECT_BYTES + 1];
        assert_eq!(decompress(&compressed(&zeros[1..])).unwrap().len(), MAX_OBJECT_BYTES);
        assert_eq!(decompress(&compressed(&zeros)).err(), Some(Unreadable::TOO_LARGE));
        assert!(decompress(&frame(DEFLATE, &deflate_body(10, &zeros))).is_err());
    }
}
