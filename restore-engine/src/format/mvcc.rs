//! The MVCC records of the `key` bucket: their keys, their values and their checksum.

use std::borrow::Cow;

use etcdr_schemas::Revision;
use etcdr_schemas::stream::RowSum;

use super::fields::{ProtobufFields, ProtobufValue};

/// A callback that receives a record of the `key` bucket: its revision and its encoded `KeyValue`.
pub type TakeRow<'a> = dyn FnMut(RowKey, &[u8]) -> crate::Result<()> + 'a;

// Record keys, and the etcd key inside a record.

/// The key of an MVCC record: a revision, and whether the record is a deletion.
///
/// The encoding is `u64be main`, `_`, `u64be sub`, and `t` for a deletion (FORMATS.md 2.1), so that
/// byte order equals revision order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RowKey {
    /// The revision of the transaction.
    pub main: Revision,
    /// The position of the change within its transaction, starting at 0.
    pub sub: i64,
    /// Whether the record is a deletion.
    pub tombstone: bool,
}

impl RowKey {
    /// The encoded length in bytes of the key of a put. A deletion's key is one byte longer.
    pub const LEN: usize = 17;

    /// Creates the key of a put record.
    #[must_use]
    pub const fn put(main: Revision, sub: i64) -> Self {
        Self { main, sub, tombstone: false }
    }

    /// Parses an encoded key. Returns `None` if the bytes are not a valid revision.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let tombstone = match bytes.get(Self::LEN..)? {
            [] => false,
            [b't'] => true,
            _ => return None,
        };

        let read_number = |offset: usize| {
            let raw = bytes.get(offset..offset + 8)?.try_into().ok()?;
            i64::try_from(u64::from_be_bytes(raw)).ok()
        };
        if bytes.get(8) != Some(&b'_') {
            return None;
        }
        Some(Self { main: Revision(read_number(0)?), sub: read_number(9)?, tombstone })
    }

    /// Encodes the key. A negative number is not a valid revision, and is encoded as 0.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.with_encoded_bytes(<[u8]>::to_vec)
    }

    /// Calls `f` with the encoded key. Unlike [`Self::encode`], this does not allocate.
    pub(crate) fn with_encoded_bytes<T>(self, f: impl FnOnce(&[u8]) -> T) -> T {
        let encode_number = |n: i64| u64::try_from(n).unwrap_or_default().to_be_bytes();
        let mut bytes = *b"........_........t";
        bytes[..8].copy_from_slice(&encode_number(self.main.0));
        bytes[9..Self::LEN].copy_from_slice(&encode_number(self.sub));
        f(if self.tombstone { &bytes } else { &bytes[..Self::LEN] })
    }
}

/// Extracts the etcd key (field 1) from an encoded `mvccpb.KeyValue` without decoding the rest. An
/// absent field yields an empty key. Returns `None` if the bytes are not valid protobuf.
#[must_use]
pub fn key_of(message: &[u8]) -> Option<&[u8]> {
    let mut key: &[u8] = &[];
    for field in ProtobufFields::new(message) {
        if let (1, ProtobufValue::Bytes(bytes)) = field? {
            key = bytes;
        }
    }
    Some(key)
}

// Record values, each of which is one version of one etcd key.

/// An `mvccpb.KeyValue` that borrows from a page. etcd omits zero fields, so absent fields are
/// zero.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyValue<'a> {
    /// The etcd key.
    pub key: &'a [u8],
    /// The revision at which the key was most recently created.
    pub create_revision: Revision,
    /// The revision of this change.
    pub mod_revision: Revision,
    /// The number of puts since the key was created, starting at 1.
    pub version: i64,
    /// The value stored under the key.
    pub value: &'a [u8],
    /// The ID of the lease that the key is attached to, or 0 if there is none.
    pub lease: i64,
}

impl<'a> KeyValue<'a> {
    /// Parses a value of the `key` bucket, skipping unknown fields. Returns `None` if the bytes are
    /// not valid protobuf or a known field has the wrong type.
    #[must_use]
    pub fn parse(message: &'a [u8]) -> Option<Self> {
        let mut parsed = Self::default();
        for field in ProtobufFields::new(message) {
            let (number, value) = field?;
            match number {
                1 => parsed.key = value.as_bytes()?,
                2 => parsed.create_revision = Revision(value.as_i64()?),
                3 => parsed.mod_revision = Revision(value.as_i64()?),
                4 => parsed.version = value.as_i64()?,
                5 => parsed.value = value.as_bytes()?,
                6 => parsed.lease = value.as_i64()?,
                _ => {}
            }
        }
        Some(parsed)
    }

    /// Returns `true` if only the key is set, as in the record of a deletion.
    #[must_use]
    pub(crate) fn has_only_key(&self) -> bool {
        *self == Self { key: self.key, ..Self::default() }
    }
}

// Removing the lease from a record.

/// The field number of the lease in `mvccpb.KeyValue`.
const LEASE_FIELD_NUMBER: u64 = 6;

/// Returns `message` without its lease field, preserving all other bytes. Returns `None` if the
/// bytes are not valid protobuf.
pub(crate) fn strip_lease_field(message: &[u8]) -> Option<Cow<'_, [u8]>> {
    // Allocated only once a lease field is found.
    let mut stripped: Option<Vec<u8>> = None;
    let mut fields = ProtobufFields::new(message);
    loop {
        let field_start = fields.remaining();
        let Some(field) = fields.next() else { break };
        let (number, _) = field?;

        let field_len = field_start.len() - fields.remaining().len();
        if number == LEASE_FIELD_NUMBER {
            let field_offset = message.len() - field_start.len();
            stripped.get_or_insert(message.get(..field_offset)?.to_vec());
        } else if let Some(stripped) = &mut stripped {
            stripped.extend_from_slice(field_start.get(..field_len)?);
        }
    }
    Some(stripped.map_or(Cow::Borrowed(message), Cow::Owned))
}

// Combining CRC-32C values that were computed separately, for example on several threads.
//
// A CRC is linear: the CRC of A followed by B is the CRC of A, advanced by one zero byte for each
// byte of B, XORed with the CRC of B. Advancing multiplies by x to the power of B's length in bits,
// modulo the polynomial. Most parts are single pages, so the powers for lengths up to a few KiB are
// precomputed.

/// The CRC-32C (Castagnoli) polynomial in bit-reversed form.
const CRC32C_POLYNOMIAL: u32 = 0x82F6_3B78;
/// The polynomial 1 in bit-reversed form.
const POLYNOMIAL_ONE: u32 = 1 << 31;
/// The number of byte lengths, starting at 0, for which the power of x is precomputed.
const POWER_TABLE_LEN: usize = 8192;

/// A running CRC-32C, together with the number of bytes that it covers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RunningCrc {
    crc: u32,
    len: u64,
}

impl RunningCrc {
    /// Adds `bytes` to the checksum.
    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.crc = crc32c::crc32c_append(self.crc, bytes);
        self.len = self.len.saturating_add(bytes.len() as u64);
    }

    /// Adds a record to the checksum: first its encoded key, then its value.
    pub(crate) fn update_with_record(&mut self, key: RowKey, message: &[u8]) {
        key.with_encoded_bytes(|key| self.update(key));
        self.update(message);
    }

    pub(crate) const fn new(crc: u32, len: u64) -> Self {
        Self { crc, len }
    }

    pub(crate) const fn crc(self) -> u32 {
        self.crc
    }

    /// Returns the number of bytes that the checksum covers.
    pub(crate) const fn len(self) -> u64 {
        self.len
    }
}

impl From<RunningCrc> for RowSum {
    fn from(sum: RunningCrc) -> Self {
        Self { crc32c: sum.crc, bytes: sum.len }
    }
}

/// Precomputed tables for combining the checksums of adjacent byte ranges.
#[derive(Debug)]
pub(crate) struct CrcCombiner {
    /// x^(8n) for each n below [`POWER_TABLE_LEN`].
    shift_factors_by_len: Vec<u32>,
    /// x^(8 * 2^n) for each n below 64.
    shift_factors_by_log2_len: [u32; 64],
}

impl CrcCombiner {
    pub(crate) fn new() -> Self {
        // Compute x^8 by squaring x three times.
        let byte_power =
            (0..3).fold(POLYNOMIAL_ONE >> 1, |power, _| multiply_polynomials(power, power));
        let mut powers = [byte_power; 64];
        let mut power = byte_power;
        for slot in powers.iter_mut().skip(1) {
            power = multiply_polynomials(power, power);
            *slot = power;
        }

        let small_powers = std::iter::successors(Some(POLYNOMIAL_ONE), |power| {
            Some(multiply_polynomials(*power, byte_power))
        });
        Self {
            shift_factors_by_len: small_powers.take(POWER_TABLE_LEN).collect(),
            shift_factors_by_log2_len: powers,
        }
    }

    /// Returns the checksum of the bytes of `first` followed by the bytes of `second`.
    pub(crate) fn combine(&self, first: RunningCrc, second: RunningCrc) -> RunningCrc {
        if second == RunningCrc::default() {
            return first;
        }
        let crc = multiply_polynomials(self.shift_factor(second.len), first.crc) ^ second.crc;
        RunningCrc { crc, len: first.len.saturating_add(second.len) }
    }

    /// Returns the checksum of the bytes of `whole` that follow its `prefix`.
    pub(crate) fn strip_prefix(&self, whole: RunningCrc, prefix: RunningCrc) -> RunningCrc {
        let len = whole.len.saturating_sub(prefix.len);
        RunningCrc { crc: self.combine(prefix, RunningCrc { len, ..whole }).crc, len }
    }

    /// Returns x^(8 * `len`), the factor that advances a CRC by `len` zero bytes.
    fn shift_factor(&self, len: u64) -> u32 {
        if let Some(power) =
            usize::try_from(len).ok().and_then(|len| self.shift_factors_by_len.get(len))
        {
            return *power;
        }
        let bits =
            (0..64).zip(self.shift_factors_by_log2_len).filter(|(bit, _)| len >> bit & 1 == 1);
        bits.fold(POLYNOMIAL_ONE, |product, (_, power)| multiply_polynomials(product, power))
    }
}

/// Multiplies two polynomials modulo the CRC-32C polynomial.
fn multiply_polynomials(a: u32, mut b: u32) -> u32 {
    let mut product = 0;
    for bit in (0..32).rev() {
        // Use masks instead of branches, because the bits are unpredictable.
        product ^= b & 0u32.wrapping_sub(a >> bit & 1);
        b = (b >> 1) ^ (CRC32C_POLYNOMIAL & 0u32.wrapping_sub(b & 1));
    }
    product
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::pb::{disk, etcd};
    use proptest::prelude::*;
    use prost::Message as _;

    use super::*;

    #[test]
    fn invalid_revisions_are_rejected() {
        let valid = RowKey { main: Revision(6), sub: 0, tombstone: true }.encode();
        assert_eq!(RowKey::parse(&valid).unwrap().encode(), valid);
        let mut cases = vec![vec![], valid[..16].to_vec(), [valid.clone(), vec![b't']].concat()];
        for (offset, byte) in [(0, 0x80), (8, b'-'), (9, 0xff), (17, b'x')] {
            let mut bytes = valid.clone();
            bytes[offset] = byte;
            cases.push(bytes);
        }
        for bytes in cases {
            assert_eq!(RowKey::parse(&bytes), None, "{bytes:02x?}");
        }
    }

    #[test]
    fn key_is_found_at_any_field_position() {
        assert_eq!(key_of(b"\x0a\x02/a\x10\x02\x18\x02\x20\x01\x2a\x011"), Some(&b"/a"[..]));
        assert_eq!(key_of(b"\x10\x02\x0a\x01k"), Some(&b"k"[..]));
        assert_eq!(key_of(b""), Some(&b""[..]));
        assert_eq!(key_of(b"\x0a\x05/a"), None);
        assert_eq!(key_of(&[0xff; 11]), None);
    }

    proptest! {
        #[test]
        fn encoded_keys_sort_in_revision_order(a: (u32, u16, bool), b: (u32, u16, bool)) {
            let key = |(main, sub, tombstone): (u32, u16, bool)| RowKey {
                main: Revision(main.into()), sub: sub.into(), tombstone,
            };
            let (a, b) = (key(a), key(b));
            prop_assert_eq!(a.cmp(&b), a.encode().cmp(&b.encode()));
            prop_assert_eq!(RowKey::parse(&a.encode()), Some(a));
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes: Vec<u8>) {
            let _ = key_of(&bytes);
            let _ = RowKey::parse(&bytes);
            let _ = KeyValue::parse(&bytes);
            let _ = strip_lease_field(&bytes);
        }
    }

    #[test]
    fn real_record_is_parsed() {
        let row = b"\x0a\x02/b\x10\x07\x18\x07\x20\x01\x2a\x04bee2";
        let parsed = KeyValue::parse(row).unwrap();
        let expected = KeyValue {
            key: b"/b",
            create_revision: Revision(7),
            mod_revision: Revision(7),
            version: 1,
            value: b"bee2",
            lease: 0,
        };
        assert_eq!(parsed, expected);
        assert!(!parsed.has_only_key() && KeyValue::parse(b"\x0a\x02/b").unwrap().has_only_key());
        assert_eq!(KeyValue::parse(b""), Some(KeyValue::default()));
        for malformed in [&b"\x0a\x05/b"[..], b"\x08\x01", b"\x12\x01x", &[0xff; 11]] {
            assert_eq!(KeyValue::parse(malformed), None, "{malformed:02x?}");
        }
    }

    proptest! {
        #[test]
        fn messages_encoded_by_prost_are_parsed(
            key: Option<Vec<u8>>, create: Option<i64>, modified: Option<i64>,
            version: Option<i64>, value: Option<Vec<u8>>, lease: Option<i64>,
        ) {
            let message = disk::KeyValue {
                key: key.clone().map(Into::into),
                create_revision: create,
                mod_revision: modified,
                version,
                value: value.clone().map(Into::into),
                lease,
            };
            let bytes = message.encode_to_vec();
            let key = key.unwrap_or_default();
            let value = value.unwrap_or_default();
            let expected = KeyValue {
                key: &key,
                create_revision: Revision(create.unwrap_or_default()),
                mod_revision: Revision(modified.unwrap_or_default()),
                version: version.unwrap_or_default(),
                value: &value,
                lease: lease.unwrap_or_default(),
            };
            prop_assert_eq!(KeyValue::parse(&bytes), Some(expected));
            prop_assert_eq!(key_of(&bytes), Some(key.as_slice()));
        }
    }

    proptest! {
        #[test]
        fn without_lease_removes_only_the_lease(
            key: Vec<u8>, value: Vec<u8>, numbers: (i64, i64, i64), lease: i64,
        ) {
            let message = etcd::KeyValue {
                key: key.into(), value: value.into(),
                create_revision: numbers.0, mod_revision: numbers.1, version: numbers.2, lease,
            };
            let bytes = message.encode_to_vec();
            let without = strip_lease_field(&bytes).unwrap();
            let unleased = etcd::KeyValue { lease: 0, ..message.clone() };
            prop_assert_eq!(&*without, unleased.encode_to_vec());
            prop_assert_eq!(matches!(without, Cow::Borrowed(_)), lease == 0);
            // One lease before all other fields, and another after an unknown field.
            let reordered = [&[0x30, 5][..], &bytes, &[0x38, 1], &[0x30, 7]].concat();
            let stripped = strip_lease_field(&reordered).unwrap();
            prop_assert_eq!(&*stripped, [&*without, &[0x38, 1][..]].concat());
        }
    }

    fn sum(bytes: &[u8]) -> RunningCrc {
        let mut sum = RunningCrc::default();
        sum.update(bytes);
        sum
    }

    #[test]
    fn checksums_are_combined_at_all_lengths() {
        let combine = CrcCombiner::new();
        for len in [0, 1, 2, 8191, 8192, 8193, 1 << 20, (1 << 22) + 12345] {
            let a = b"revision".as_slice();
            let b = vec![0xa5; len];
            let joined = combine.combine(sum(a), sum(&b));
            assert_eq!(joined, sum(&[a, &b].concat()), "{len}");
            assert_eq!(joined.crc(), crc32c::crc32c_combine(sum(a).crc, sum(&b).crc, len), "{len}");
        }
    }

    proptest! {
        #[test]
        fn combined_chunks_equal_the_checksum_of_the_whole(chunks: Vec<Vec<u8>>) {
            let combine = CrcCombiner::new();
            let join = |total, chunk: &Vec<u8>| combine.combine(total, sum(chunk));
            let total = chunks.iter().fold(RunningCrc::default(), join);
            prop_assert_eq!(total, sum(&chunks.concat()));
        }
    }
}
