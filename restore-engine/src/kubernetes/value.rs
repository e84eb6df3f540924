//! Detects how the API server encoded a value, and checks that the value is complete.

use serde::de::IgnoredAny;

use crate::format::fields::{ProtobufFields, ProtobufValue};

/// The magic bytes at the start of a protobuf envelope.
pub(super) const PROTOBUF_PREFIX: &[u8] = b"k8s\0";
/// The prefix of a value that is encrypted at rest.
const ENCRYPTED_PREFIX: &[u8] = b"k8s:enc:";
/// The self-described CBOR tag, which starts every CBOR value.
const CBOR_PREFIX: &[u8] = &[0xd9, 0xd9, 0xf7];
/// The maximum length of the provider and key name in an encrypted value. Key names are short.
const MAX_ENCRYPTION_HEADER_BYTES: usize = 512;

/// The encoding of a value that the API server stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding<'a> {
    /// An object in Kubernetes' protobuf envelope.
    Protobuf {
        /// The API version, such as `v1` or `apps/v1`. Empty if the envelope omits it.
        api_version: &'a str,
        /// The kind, such as `Pod`.
        kind: &'a str,
    },
    /// A JSON object, as used for custom resources.
    Json,
    /// A CBOR item that starts with the self-described CBOR tag.
    Cbor,
    /// A value that is encrypted at rest. The object cannot be recovered without the named key.
    Encrypted {
        /// The provider and its version, such as `aescbc:v1` or `kms:v2`.
        provider: &'a str,
        /// The name of the encryption key or KMS plugin.
        key: &'a str,
    },
    /// An unrecognized or malformed value.
    Unknown {
        /// A lowercase description of the problem, for use at the end of a sentence.
        problem: &'static str,
    },
}

/// Detects the encoding of a value. A protobuf object is validated one level deep, whereas JSON and
/// CBOR are validated completely.
#[must_use]
pub fn encoding(value: &[u8]) -> Encoding<'_> {
    let detected = if let Some(envelope) = value.strip_prefix(PROTOBUF_PREFIX) {
        parse_protobuf_envelope(envelope)
    } else if let Some(rest) = value.strip_prefix(ENCRYPTED_PREFIX) {
        parse_encryption_header(rest)
    } else if let Some(item) = value.strip_prefix(CBOR_PREFIX) {
        is_complete_cbor(item)
            .then_some(Encoding::Cbor)
            .ok_or("the value is truncated or malformed CBOR")
    } else if value.trim_ascii_start().first() == Some(&b'{') {
        validate_json(value)
    } else {
        Err("the value is not Kubernetes protobuf, JSON, CBOR or encrypted data")
    };
    detected.unwrap_or_else(|problem| Encoding::Unknown { problem })
}

fn validate_json(value: &[u8]) -> Result<Encoding<'_>, &'static str> {
    // Only the syntax matters here, so discard the contents.
    let is_valid = serde_json::from_slice::<IgnoredAny>(value).is_ok();
    is_valid.then_some(Encoding::Json).ok_or("the value is truncated or malformed JSON")
}

/// Parses a `runtime.Unknown` envelope. Its fields are 1: type (1: API version, 2: kind), 2: the
/// object, 3: content encoding and 4: content type.
fn parse_protobuf_envelope(envelope: &[u8]) -> Result<Encoding<'_>, &'static str> {
    const MALFORMED: &str = "the protobuf envelope is truncated or malformed";
    let (mut api_version, mut kind) = ("", "");
    let mut raw = None;
    let mut is_other_format = false;
    for field in ProtobufFields::new(envelope) {
        match field.ok_or(MALFORMED)? {
            (1, ProtobufValue::Bytes(meta)) => {
                (api_version, kind) = parse_type_meta(meta).ok_or(MALFORMED)?;
            }
            (2, ProtobufValue::Bytes(bytes)) => raw = Some(bytes),
            (3, value) => is_other_format |= !value.as_str().ok_or(MALFORMED)?.is_empty(),
            (4, value) => {
                let text = value.as_str().ok_or(MALFORMED)?;
                is_other_format |= !matches!(text, "" | "application/vnd.kubernetes.protobuf");
            }
            (1 | 2, _) => return Err(MALFORMED),
            _ => {}
        }
    }

    let raw = raw.ok_or("the protobuf envelope contains no object")?;
    if !is_other_format && !ProtobufFields::new(raw).all(|field| field.is_some()) {
        return Err("the object in the protobuf envelope is truncated or malformed");
    }
    Ok(Encoding::Protobuf { api_version, kind })
}

fn parse_type_meta(message: &[u8]) -> Option<(&str, &str)> {
    let (mut api_version, mut kind) = ("", "");
    for field in ProtobufFields::new(message) {
        match field? {
            (1, value) => api_version = value.as_str()?,
            (2, value) => kind = value.as_str()?,
            _ => {}
        }
    }
    Some((api_version, kind))
}

/// Parses `<provider>:<version>:<key>:<ciphertext>`.
fn parse_encryption_header(rest: &[u8]) -> Result<Encoding<'_>, &'static str> {
    const MALFORMED: &str = "the encryption prefix is truncated or malformed";
    let header = rest.get(..rest.len().min(MAX_ENCRYPTION_HEADER_BYTES)).unwrap_or_default();
    let mut colons =
        header.iter().enumerate().filter(|(_, byte)| **byte == b':').map(|(index, _)| index);
    colons.next().ok_or(MALFORMED)?;
    let version_end = colons.next().ok_or(MALFORMED)?;
    let text = |from, to| header.get(from..to).and_then(|bytes| std::str::from_utf8(bytes).ok());
    let provider = text(0, version_end).ok_or(MALFORMED)?;

    let mut encoding = None;
    let mut part_start = version_end + 1;
    let mut problem = MALFORMED;
    // Both the key name and the ciphertext may contain colons. A colon can end the name only if the
    // ciphertext after it has a valid length.
    for end in colons {
        let (Some(name), Some(part)) = (text(version_end + 1, end), text(part_start, end)) else {
            break;
        };
        let is_first_part = part_start == version_end + 1;
        if part.is_empty() || (!is_first_part && !part.bytes().all(is_key_name_char)) {
            break;
        }

        part_start = end + 1;
        problem = "the encrypted data is truncated";
        if is_valid_ciphertext_len(provider, rest.len().saturating_sub(part_start)) {
            encoding = Some(Encoding::Encrypted { provider, key: name });
            // The end of the name is ambiguous only for these two providers. AES-CBC has a fixed
            // block size, and a KMS plugin name cannot contain a colon.
            if !matches!(provider, "aesgcm:v1" | "secretbox:v1") {
                break;
            }
        } else if provider.starts_with("kms:") {
            break;
        }
    }
    encoding.ok_or(problem)
}

/// Returns `true` for characters that are common in key names. Ciphertext rarely has a run of them.
const fn is_key_name_char(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'/')
}

/// Returns `true` if `provider` can produce a ciphertext of `len` bytes.
fn is_valid_ciphertext_len(provider: &str, len: usize) -> bool {
    match provider {
        // An IV followed by at least one full block.
        "aescbc:v1" => len >= 32 && len.is_multiple_of(16),
        // A nonce and an authentication tag.
        "aesgcm:v1" => len >= 28,
        "secretbox:v1" => len >= 40,
        _ => len > 0,
    }
}

/// Returns `true` if an APIService is backed by a Service rather than by the API server itself.
/// Returns `false` for a value that cannot be read, such as an encrypted one.
#[must_use]
pub fn has_service(value: &[u8]) -> bool {
    #[derive(serde::Deserialize)]
    struct ApiServiceSpec {
        service: Option<IgnoredAny>,
    }
    #[derive(serde::Deserialize)]
    struct ApiService {
        spec: Option<ApiServiceSpec>,
    }

    if let Some(envelope) = value.strip_prefix(PROTOBUF_PREFIX) {
        let object = protobuf_bytes_field(envelope, 2).unwrap_or_default();
        let spec = protobuf_bytes_field(object, 2).unwrap_or_default();
        return protobuf_bytes_field(spec, 1).is_some();
    }
    let object = serde_json::from_slice::<ApiService>(value).ok();
    object.and_then(|object| object.spec).is_some_and(|spec| spec.service.is_some())
}

/// Returns the contents of the first length-delimited protobuf field with the given number.
pub(super) fn protobuf_bytes_field(message: &[u8], number: u64) -> Option<&[u8]> {
    ProtobufFields::new(message).find_map(|field| match field {
        Some((field_number, ProtobufValue::Bytes(bytes))) if field_number == number => Some(bytes),
        _ => None,
    })
}

// Validates that bytes are exactly one CBOR item (RFC 8949), without decoding the item.

/// The maximum nesting depth of a CBOR item. Kubernetes' own decoder stops at 64.
const MAX_CBOR_DEPTH: usize = 128;

/// The remaining contents of an open CBOR container.
#[derive(Clone, Copy)]
enum CborContainer {
    /// A fixed number of items.
    RemainingItems(u64),
    /// Any number of items, terminated by a break code.
    IndefiniteItems,
    /// Definite-length strings of this major type, terminated by a break code.
    StringChunks(u8),
}

/// Returns `true` if `bytes` is exactly one complete CBOR item. Nesting is tracked in a vector
/// instead of by recursion.
fn is_complete_cbor(bytes: &[u8]) -> bool {
    let mut reader = CborReader { remaining: bytes };
    let mut containers = vec![CborContainer::RemainingItems(1)];
    while let Some(container) = containers.last_mut() {
        if let CborContainer::RemainingItems(remaining) = container {
            if *remaining == 0 {
                containers.pop();
                continue;
            }
            *remaining -= 1;
        }

        let parent = *container;
        let Some(token) = reader.read_token(parent) else { return false };
        match token {
            CborToken::Scalar => {}
            CborToken::Break => {
                containers.pop();
            }
            CborToken::Container(container) if containers.len() < MAX_CBOR_DEPTH => {
                containers.push(container);
            }
            CborToken::Container(_) => return false,
        }
    }
    reader.remaining.is_empty()
}

/// The kind of token that a [`CborReader`] read.
enum CborToken {
    Scalar,
    Break,
    Container(CborContainer),
}

struct CborReader<'a> {
    remaining: &'a [u8],
}

impl CborReader<'_> {
    /// Reads the next token inside `parent`. Returns `None` if the input is malformed or truncated.
    fn read_token(&mut self, parent: CborContainer) -> Option<CborToken> {
        let (&head, remaining) = self.remaining.split_first()?;
        self.remaining = remaining;
        let major = head >> 5;
        let info = head & 31;
        if head == 0xff {
            return (!matches!(parent, CborContainer::RemainingItems(_)))
                .then_some(CborToken::Break);
        }
        if let CborContainer::StringChunks(chunk_type) = parent
            && (chunk_type != major || info == 31)
        {
            return None;
        }
        if info == 31 {
            return match major {
                2 | 3 => Some(CborToken::Container(CborContainer::StringChunks(major))),
                4 | 5 => Some(CborToken::Container(CborContainer::IndefiniteItems)),
                _ => None,
            };
        }

        let argument = self.read_argument(info)?;
        match major {
            2 | 3 => {
                self.remaining = self.remaining.get(usize::try_from(argument).ok()?..)?;
                Some(CborToken::Scalar)
            }
            4 => Some(CborToken::Container(CborContainer::RemainingItems(argument))),
            5 => {
                Some(CborToken::Container(CborContainer::RemainingItems(argument.checked_mul(2)?)))
            }
            6 => Some(CborToken::Container(CborContainer::RemainingItems(1))),
            _ => Some(CborToken::Scalar),
        }
    }

    fn read_argument(&mut self, info: u8) -> Option<u64> {
        let len = match info {
            0..=23 => return Some(u64::from(info)),
            24..=27 => 1usize << (info - 24),
            _ => return None,
        };
        let (bytes, remaining) = self.remaining.split_at_checked(len)?;
        self.remaining = remaining;
        Some(bytes.iter().fold(0, |value, byte| value << 8 | u64::from(*byte)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const POD: &[u8] = b"k8s\0\x0a\x09\x0a\x02v1\x12\x03Pod\x12\x05\x0a\x03abc\x1a\0\x22\0";

    fn encrypted_value(prefix: &str, len: usize) -> Vec<u8> {
        [prefix.as_bytes(), &vec![b':'; len]].concat()
    }

    #[test]
    fn encodings_are_detected() {
        assert_eq!(encoding(POD), Encoding::Protobuf { api_version: "v1", kind: "Pod" });
        assert_eq!(encoding(b"{\"kind\":\"X\"}\n"), Encoding::Json);
        assert_eq!(encoding(b"\xd9\xd9\xf7\xa1\x61a\x01"), Encoding::Cbor);
        let cases = [
            ("k8s:enc:aescbc:v1:key1:", 32, "aescbc:v1", "key1"),
            ("k8s:enc:aesgcm:v1:k:", 28, "aesgcm:v1", "k"),
            ("k8s:enc:secretbox:v1:k:", 40, "secretbox:v1", "k"),
            ("k8s:enc:kms:v2:vault:", 1, "kms:v2", "vault"),
            ("k8s:enc:aescbc:v1:team:2026:", 32, "aescbc:v1", "team:2026"),
            ("k8s:enc:aesgcm:v1:team:2026:", 28, "aesgcm:v1", "team:2026"),
            ("k8s:enc:secretbox:v1:a:b:c:", 40, "secretbox:v1", "a:b:c"),
        ];
        for (prefix, len, provider, key) in cases {
            let value = encrypted_value(prefix, len);
            assert_eq!(encoding(&value), Encoding::Encrypted { provider, key });
            // Parts of a key name can be mistaken for ciphertext, which may hide the truncation.
            let truncated = encrypted_value(prefix, len.saturating_sub(8));
            let unknown = matches!(encoding(&truncated), Encoding::Unknown { .. });
            assert!(unknown || key.contains(':'), "{prefix}");
        }
    }

    #[test]
    fn malformed_values_have_unknown_encoding() {
        let cases: [&[u8]; 11] = [
            b"",
            b"plain",
            b"{\"kind\":",
            b"{} trailing",
            b"[1]",
            b"\xd9\xd9\xf7\xa1\x61a",
            b"k8s\0",
            b"k8s\0\x12\x05abc",
            b"k8s\0\x0a\x02\x0a\x09\x12\0",
            b"k8s\0\x12\x03\x0a\x05a",
            b"k8s:enc:aescbc:v1",
        ];
        for value in cases {
            let actual = encoding(value);
            assert!(
                matches!(actual, Encoding::Unknown { .. }),
                "{}: {actual:?}",
                value.escape_ascii()
            );
        }
        // An envelope can contain formats other than protobuf.
        let json = b"k8s\0\x12\x02{}\x22\x10application/json";
        assert!(matches!(encoding(json), Encoding::Protobuf { .. }));
    }

    proptest! {
        #[test]
        fn arbitrary_values_do_not_panic(kind in 0usize..4, tail: Vec<u8>) {
            let start = [PROTOBUF_PREFIX, ENCRYPTED_PREFIX, CBOR_PREFIX, b"{"][kind];
            let _ = encoding(&[start, &tail].concat());
        }
    }

    #[test]
    fn only_complete_cbor_items_are_accepted() {
        let complete: [&[u8]; 9] = [
            b"\x00",
            b"\xa1\x61a\x82\x01\x02",
            b"\xbf\x61a\x01\xff",
            b"\x5f\x41a\x42bc\xff",
            b"\x9f\xff",
            b"\xc1\x1a\x00\x00\x00\x01",
            b"\xfb\0\0\0\0\0\0\0\0",
            b"\xf6",
            b"\xd9\xd9\xf7\x80",
        ];
        for bytes in complete {
            assert!(is_complete_cbor(bytes), "{bytes:02x?}");
            assert!(!is_complete_cbor(&[bytes, b"\0"].concat()), "{bytes:02x?} and more");
            assert!(!is_complete_cbor(&bytes[..bytes.len() - 1]), "{bytes:02x?} cut");
        }

        let deep = vec![0x81; 200];
        let invalid: [&[u8]; 5] =
            [b"\xff", b"\x1c", b"\x5f\x61a\xff", b"\x9b\xff\xff\xff\xff\xff\xff\xff\xff", &deep];
        for bytes in invalid {
            assert!(!is_complete_cbor(bytes), "{bytes:02x?}");
        }
    }
}
