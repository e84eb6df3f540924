//! Opens a stored value. Every reader of Kubernetes objects gets its input from here, so that all
//! of them know the same encodings.

use std::borrow::Cow;

use serde::de::IgnoredAny;

use super::cbor::{self, CBOR_PREFIX};
use super::compression::decompress;
use super::unreadable::{MAX_OBJECT_BYTES, Unreadable};
use crate::format::fields::{ProtobufFields, ProtobufValue};

/// The magic bytes at the start of a protobuf envelope.
pub(super) const PROTOBUF_PREFIX: &[u8] = b"k8s\0";
/// The prefix of a value that is encrypted at rest.
pub const ENCRYPTED_PREFIX: &[u8] = b"k8s:enc:";
/// The providers whose keys are in the `EncryptionConfiguration`, and which etcdr can decrypt.
pub const LOCAL_PROVIDERS: [&str; 3] = ["aescbc:v1", "aesgcm:v1", "secretbox:v1"];
/// The providers whose keys only a plugin has.
pub const KMS_PROVIDERS: [&str; 2] = ["kms:v1", "kms:v2"];
/// The maximum length of the provider and key name in an encrypted value. Key names are short.
const MAX_ENCRYPTION_HEADER_BYTES: usize = 512;

const UNKNOWN_ENCODING: Unreadable = Unreadable::Unknown("the value has an unknown encoding");

/// The encoding of a value that the API server stored. The first three may be compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding<'a> {
    /// An object in Kubernetes' protobuf envelope.
    Protobuf,
    /// A JSON object, as used for custom resources.
    Json,
    /// A CBOR map that starts with the self-described CBOR tag.
    Cbor,
    /// A value that is encrypted at rest. The object cannot be recovered without the named key.
    Encrypted {
        /// The provider and its version, such as `aescbc:v1` or `kms:v2`.
        provider: &'a str,
        /// The name of the encryption key or KMS plugin.
        key: &'a str,
    },
    /// A malformed value, or one in an unknown encoding.
    Unreadable(Unreadable),
}

/// Detects the encoding of a value. A protobuf object is validated one level deep, whereas JSON and
/// CBOR are validated completely.
#[must_use]
pub fn encoding(value: &[u8]) -> Encoding<'_> {
    let detected = match value.strip_prefix(ENCRYPTED_PREFIX) {
        Some(rest) => parse_encrypted(rest),
        None => Document::open(value).and_then(|document| document.validate()),
    };
    detected.unwrap_or_else(Encoding::Unreadable)
}

/// An unencrypted object without its compression and its envelope.
pub(super) enum Document<'a> {
    /// JSON text, whose syntax is not checked yet.
    Json { text: Cow<'a, [u8]>, is_from_cbor: bool },
    Protobuf {
        /// The API version, such as `apps/v1`. Empty if the envelope omits it.
        api_version: Cow<'a, str>,
        kind: Cow<'a, str>,
        object: Cow<'a, [u8]>,
    },
}

impl<'a> Document<'a> {
    /// Opens a value whose fields are to be parsed. Returns `None` if it is encrypted, unreadable
    /// or too large.
    pub(super) fn open_for_parsing(value: &'a [u8]) -> Option<Self> {
        if value.len() > MAX_OBJECT_BYTES {
            return None;
        }
        Self::open(value).ok()
    }

    fn open(value: &'a [u8]) -> Result<Self, Unreadable> {
        match decompress(value)? {
            Cow::Borrowed(plain) => Self::parse(plain),
            Cow::Owned(plain) => Ok(Document::parse(&plain)?.into_owned()),
        }
    }

    fn parse(plain: &'a [u8]) -> Result<Self, Unreadable> {
        if let Some(envelope) = plain.strip_prefix(PROTOBUF_PREFIX) {
            return parse_protobuf_envelope(envelope);
        }

        let is_from_cbor = plain.starts_with(CBOR_PREFIX);
        let text = if is_from_cbor { cbor::to_json(plain)?.into() } else { Cow::Borrowed(plain) };
        match text.trim_ascii_start().first() {
            Some(b'{') => Ok(Self::Json { text, is_from_cbor }),
            Some(_) => Err(UNKNOWN_ENCODING),
            None => Err(Unreadable::Malformed("the value is empty")),
        }
    }

    pub(super) fn into_owned(self) -> Document<'static> {
        match self {
            Self::Json { text, is_from_cbor } => {
                Document::Json { text: text.into_owned().into(), is_from_cbor }
            }
            Self::Protobuf { api_version, kind, object } => Document::Protobuf {
                api_version: api_version.into_owned().into(),
                kind: kind.into_owned().into(),
                object: object.into_owned().into(),
            },
        }
    }

    fn validate(&self) -> Result<Encoding<'static>, Unreadable> {
        match self {
            Self::Protobuf { .. } => Ok(Encoding::Protobuf),
            Self::Json { is_from_cbor: true, .. } => Ok(Encoding::Cbor),
            Self::Json { text, .. } => match serde_json::from_slice::<IgnoredAny>(text) {
                Ok(_) => Ok(Encoding::Json),
                Err(_) => Err(Unreadable::Malformed("the value is truncated or malformed JSON")),
            },
        }
    }
}

/// Parses a `runtime.Unknown` envelope. Its fields are 1: type (1: API version, 2: kind), 2: the
/// object, 3: content encoding and 4: content type.
fn parse_protobuf_envelope(envelope: &[u8]) -> Result<Document<'_>, Unreadable> {
    const MALFORMED: Unreadable =
        Unreadable::Malformed("the protobuf envelope is truncated or malformed");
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
    if is_other_format {
        return Err(Unreadable::Unknown("the protobuf envelope contains an unknown encoding"));
    }

    let raw = raw.ok_or(Unreadable::Malformed("the protobuf envelope contains no object"))?;
    if !ProtobufFields::new(raw).all(|field| field.is_some()) {
        let problem = "the object in the protobuf envelope is truncated or malformed";
        return Err(Unreadable::Malformed(problem));
    }
    Ok(Document::Protobuf {
        api_version: api_version.into(),
        kind: kind.into(),
        object: raw.into(),
    })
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

/// Parses what follows [`ENCRYPTED_PREFIX`]. Only the known providers have a known layout.
fn parse_encrypted(rest: &[u8]) -> Result<Encoding<'_>, Unreadable> {
    parse_encryption_header(rest).map_err(|problem| {
        let mut providers = LOCAL_PROVIDERS.iter().chain(&KMS_PROVIDERS);
        if providers.any(|provider| rest.starts_with(provider.as_bytes())) {
            Unreadable::Malformed(problem)
        } else {
            Unreadable::Unknown("the value is encrypted by an unknown provider")
        }
    })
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

/// Returns whether an APIService is backed by a Service rather than by the API server itself, or
/// `None` if the value cannot be read.
#[must_use]
pub fn has_service(value: &[u8]) -> Option<bool> {
    #[derive(serde::Deserialize)]
    struct ApiServiceSpec {
        service: Option<IgnoredAny>,
    }
    #[derive(serde::Deserialize)]
    struct ApiService {
        spec: Option<ApiServiceSpec>,
    }

    Some(match Document::open_for_parsing(value)? {
        Document::Protobuf { object, .. } => {
            let spec = protobuf_bytes_field(&object, 2).unwrap_or_default();
            protobuf_bytes_field(spec, 1).is_some()
        }
        Document::Json { text, .. } => {
            let object = serde_json::from_slice::<ApiService>(&text).ok()?;
            object.spec.is_some_and(|spec| spec.service.is_some())
        }
    })
}

/// Returns the contents of the first length-delimited protobuf field with the given number.
pub(super) fn protobuf_bytes_field(message: &[u8], number: u64) -> Option<&[u8]> {
    ProtobufFields::new(message).find_map(|field| match field {
        Some((field_number, ProtobufValue::Bytes(bytes))) if field_number == number => Some(bytes),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::kubernetes::compression::encode::{compressed, frame};
    use crate::kubernetes::{LabelSelector, Object, ObjectKind, UnknownFields};

    const POD: &[u8] = b"k8s\0\x0a\x09\x0a\x02v1\x12\x03Pod\x12\x05\x0a\x03abc\x1a\0\x22\0";

    fn encrypted_value(prefix: &str, len: usize) -> Vec<u8> {
        [prefix.as_bytes(), &vec![b':'; len]].concat()
    }

    fn is_malformed(value: &[u8]) -> bool {
        matches!(encoding(value), Encoding::Unreadable(Unreadable::Malformed(_)))
    }

    #[test]
    fn encodings_are_detected() {
        assert_eq!(encoding(POD), Encoding::Protobuf);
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
            assert!(is_malformed(&truncated) || key.contains(':'), "{prefix}");
        }
    }

    #[test]
    fn broken_values_of_known_encodings_are_malformed() {
        let cases: [&[u8]; 10] = [
            b"",
            b"{\"kind\":",
            b"{} trailing",
            b"\xd9\xd9\xf7\xa1\x61a",
            b"k8s\0",
            b"k8s\0\x12\x05abc",
            b"k8s\0\x0a\x02\x0a\x09\x12\0",
            b"k8s\0\x12\x03\x0a\x05a",
            b"k8s:enc:aescbc:v1",
            &compressed(b"{\"kind\":"),
        ];
        for value in cases {
            assert!(is_malformed(value), "{}", value.escape_ascii());
        }
    }

    #[test]
    fn unknown_encodings_are_neither_malformed_nor_read() {
        let cases: [&[u8]; 9] = [
            b"plain",
            b"[1]",
            b"\x01k9s\xff",
            b"\xd9\xd9\xf7\x80",
            b"k8s\0\x12\x02{}\x22\x10application/json",
            b"k8s\0\x12\x00\x1a\x04zstd",
            b"k8s:enc:invented",
            &frame(7, b"{}"),
            &compressed(&compressed(b"{}")),
        ];
        for value in cases {
            let is_unknown =
                matches!(encoding(value), Encoding::Unreadable(Unreadable::Unknown(_)));
            assert!(is_unknown, "{}", value.escape_ascii());
            assert!(Document::open_for_parsing(value).is_none(), "{}", value.escape_ascii());
        }
    }

    #[test]
    fn every_reader_sees_through_compression_and_cbor() {
        let json = br#"{"metadata": {"uid": "u", "labels": {"a": "b"}},
            "spec": {"service": {}, "group": "a.io", "names": {"plural": "mice"}}}"#;
        let cbor = b"\xd9\xd9\xf7\xa2\x48metadata\xa2\x43uid\x41u\x46labels\xa1\x41a\x41b\
            \x44spec\xa3\x47service\xa0\x45group\x44a.io\x45names\xa1\x46plural\x44mice";
        let key = b"/registry/things/a";
        let selector: LabelSelector = "a=b".parse().unwrap();

        for value in [cbor.to_vec(), compressed(cbor), compressed(json), frame(0, json)] {
            let object = Object::plain(key, &value);
            assert_eq!(object.metadata().uid, "u");
            assert_eq!(object.facts().unwrap().uid, "u");
            assert_eq!(ObjectKind::defined_by(&value).unwrap().plural, "mice");
            assert_eq!(selector.matches(object.metadata()), Some(true));
            assert_eq!(has_service(&value), Some(true));
            assert_eq!(
                object.decode(UnknownFields::Omitted),
                Object::plain(key, json).decode(UnknownFields::Omitted)
            );
        }
        assert_eq!(encoding(&compressed(POD)), Encoding::Protobuf);
        assert_eq!(encoding(&compressed(cbor)), Encoding::Cbor);
    }

    proptest! {
        #[test]
        fn arbitrary_values_do_not_panic(kind in 0usize..4, tail: Vec<u8>) {
            let start = [PROTOBUF_PREFIX, ENCRYPTED_PREFIX, CBOR_PREFIX, b"{"][kind];
            let _ = encoding(&[start, &tail].concat());
            let _ = encoding(&frame(1, &tail));
        }
    }
}
