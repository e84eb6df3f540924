//! The rows of bucket `key`: what a row's key and its value say, and their checksum.

use std::borrow::Cow;

use etcdr_schemas::Revision;
use etcdr_schemas::stream::RowSum;

use super::fields::{Fields, Value};

/// Takes a row of bucket `key`: its key, and the message under it.
pub type TakeRow<'a> = dyn FnMut(RowKey, &[u8]) -> crate::Result<()> + 'a;

// Keys of bucket `key`, and the user's key inside a row.

/// Key of a row: a revision, and whether the row deletes its key.
///
/// Stored as `u64be main`, `_`, `u64be sub`, and `t` for a deletion (FORMATS.md 2.1), so
/// that bytes order like revisions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RowKey {
    /// Revision of the transaction.
    pub main: Revision,
    /// Number of the change inside it, from 0.
    pub sub: i64,
    /// Whether it is a deletion.
    pub tombstone: bool,
}

impl RowKey {
    /// Bytes of the key of a row that puts; one more for one that deletes.
    pub const LEN: usize = 17;

    /// The key of a row that puts.
    #[must_use]
    pub const fn put(main: Revision, sub: i64) -> Self {
        Self { main, sub, tombstone: false }
    }

    /// Reads a key; `None` when these bytes are not a revision.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let tombstone = match bytes.get(Self::LEN..)? {
            [] => false,
            [b't'] => true,
            _ => return None,
        };
        let number = |at: usize| {
            let raw = bytes.get(at..at + 8)?.try_into().ok()?;
            i64::try_from(u64::from_be_bytes(raw)).ok()
        };
        if bytes.get(8) != Some(&b'_') {
            return None;
        }
        Some(Self { main: Revision(number(0)?), sub: number(9)?, tombstone })
    }

    /// The bytes of the key. A negative number, which is not a revision, becomes 0.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.with_bytes(<[u8]>::to_vec)
    }

    /// Lends the bytes of [`Self::encode`], for loops that must not allocate.
    pub(crate) fn with_bytes<T>(self, take: impl FnOnce(&[u8]) -> T) -> T {
        let number = |n: i64| u64::try_from(n).unwrap_or_default().to_be_bytes();
        let mut bytes = *b"........_........t";
        bytes[..8].copy_from_slice(&number(self.main.0));
        bytes[9..Self::LEN].copy_from_slice(&number(self.sub));
        take(if self.tombstone { &bytes } else { &bytes[..Self::LEN] })
    }
}

/// The user's key in the value of a row (`mvccpb.KeyValue`, field 1), without decoding the rest; an
/// absent field is the empty key. `None` when the bytes are not protobuf.
#[must_use]
pub fn key_of(message: &[u8]) -> Option<&[u8]> {
    let mut key: &[u8] = &[];
    for field in Fields::of(message) {
        if let (1, Value::Bytes(bytes)) = field? {
            key = bytes;
        }
    }
    Some(key)
}

// The value of a row: one version of one key.

/// `mvccpb.KeyValue`, borrowed from a page. Absent fields are zero, as etcd leaves them out.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyValue<'a> {
    /// The user's key.
    pub key: &'a [u8],
    /// Revision at which this generation of the key began.
    pub create_revision: Revision,
    /// Revision of this change.
    pub mod_revision: Revision,
    /// Number of this change in its generation, from 1.
    pub version: i64,
    /// The user's value.
    pub value: &'a [u8],
    /// Lease that the key is attached to; 0 for none.
    pub lease: i64,
}

impl<'a> KeyValue<'a> {
    /// Reads a value of bucket `key`. Unknown fields are passed over; `None` when the bytes are not
    /// protobuf or one of the six fields has another type.
    #[must_use]
    pub fn parse(message: &'a [u8]) -> Option<Self> {
        let mut parsed = Self::default();
        for field in Fields::of(message) {
            let (number, value) = field?;
            match number {
                1 => parsed.key = value.bytes()?,
                2 => parsed.create_revision = Revision(value.signed()?),
                3 => parsed.mod_revision = Revision(value.signed()?),
                4 => parsed.version = value.signed()?,
                5 => parsed.value = value.bytes()?,
                6 => parsed.lease = value.signed()?,
                _ => {}
            }
        }
        Some(parsed)
    }

    /// Whether only the key is there: what the row of a deletion holds.
    #[must_use]
    pub fn is_bare(&self) -> bool {
        *self == Self { key: self.key, ..Self::default() }
    }
}

// Removes the lease from the value of a row.

/// Field number of the lease in `mvccpb.KeyValue`.
const LEASE: u64 = 6;

/// The value without its lease; every other byte stays. `None` when the bytes are not protobuf.
pub(crate) fn without_lease(message: &[u8]) -> Option<Cow<'_, [u8]>> {
    let mut kept: Option<Vec<u8>> = None;
    let mut fields = Fields::of(message);
    loop {
        let before = fields.left();
        let Some(field) = fields.next() else { break };
        let (number, _) = field?;
        let used = before.len() - fields.left().len();
        if number == LEASE {
            let so_far = message.len() - before.len();
            kept.get_or_insert(message.get(..so_far)?.to_vec());
        } else if let Some(kept) = &mut kept {
            kept.extend_from_slice(before.get(..used)?);
        }
    }
    Some(kept.map_or(Cow::Borrowed(message), Cow::Owned))
}

// CRC-32C of bytes that were summed in pieces, on several threads.
//
// A CRC is linear: that of A and B together is that of A, advanced by as many zero bytes as B has,
// and that of B, added without carry. Advancing is a multiplication by x to the power of B's bits,
// modulo the polynomial; pieces are mostly pages, so the powers up to a few KiB are in a table.

/// Castagnoli's polynomial, bits reversed.
const POLYNOMIAL: u32 = 0x82F6_3B78;
/// 1, bits reversed.
const ONE: u32 = 1 << 31;
/// Lengths whose power is in the table.
const SHORT: usize = 8192;

/// The sum of some bytes, and how many they are.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Sum {
    crc: u32,
    len: u64,
}

impl Sum {
    pub(crate) fn feed(&mut self, bytes: &[u8]) {
        self.crc = crc32c::crc32c_append(self.crc, bytes);
        self.len = self.len.saturating_add(bytes.len() as u64);
    }

    /// Feeds the key of a row, then its value.
    pub(crate) fn feed_row(&mut self, key: RowKey, message: &[u8]) {
        key.with_bytes(|key| self.feed(key));
        self.feed(message);
    }

    pub(crate) const fn new(crc: u32, len: u64) -> Self {
        Self { crc, len }
    }

    pub(crate) const fn crc(self) -> u32 {
        self.crc
    }

    /// Bytes.
    pub(crate) const fn len(self) -> u64 {
        self.len
    }
}

impl From<Sum> for RowSum {
    fn from(sum: Sum) -> Self {
        Self { crc32c: sum.crc, bytes: sum.len }
    }
}

/// Joins sums of adjacent bytes.
#[derive(Debug)]
pub(crate) struct Combine {
    /// x^(8n) for n below [`SHORT`].
    short: Vec<u32>,
    /// x^(8 * 2^n).
    powers: [u32; 64],
}

impl Combine {
    pub(crate) fn new() -> Self {
        // x^8, from x by squaring three times.
        let byte = (0..3).fold(ONE >> 1, |power, _| multiply(power, power));
        let mut powers = [byte; 64];
        let mut power = byte;
        for slot in powers.iter_mut().skip(1) {
            power = multiply(power, power);
            *slot = power;
        }
        let short = std::iter::successors(Some(ONE), |power| Some(multiply(*power, byte)));
        Self { short: short.take(SHORT).collect(), powers }
    }

    /// The sum of the bytes of `a` followed by those of `b`.
    pub(crate) fn join(&self, a: Sum, b: Sum) -> Sum {
        let crc = multiply(self.power(b.len), a.crc) ^ b.crc;
        Sum { crc, len: a.len.saturating_add(b.len) }
    }

    fn power(&self, len: u64) -> u32 {
        if let Some(power) = usize::try_from(len).ok().and_then(|len| self.short.get(len)) {
            return *power;
        }
        let bits = (0..64).zip(self.powers).filter(|(bit, _)| len >> bit & 1 == 1);
        bits.fold(ONE, |product, (_, power)| multiply(product, power))
    }
}

/// The product of two polynomials, modulo Castagnoli's.
fn multiply(a: u32, mut b: u32) -> u32 {
    let mut product = 0;
    for bit in (0..32).rev() {
        // Without branches: which bits are set is as good as random.
        product ^= b & 0u32.wrapping_sub(a >> bit & 1);
        b = (b >> 1) ^ (POLYNOMIAL & 0u32.wrapping_sub(b & 1));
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
    fn bytes_that_are_no_revision_are_refused() {
        let good = RowKey { main: Revision(6), sub: 0, tombstone: true }.encode();
        assert_eq!(RowKey::parse(&good).unwrap().encode(), good);
        let mut cases = vec![vec![], good[..16].to_vec(), [good.clone(), vec![b't']].concat()];
        for (at, byte) in [(0, 0x80), (8, b'-'), (9, 0xff), (17, b'x')] {
            let mut bytes = good.clone();
            bytes[at] = byte;
            cases.push(bytes);
        }
        for bytes in cases {
            assert_eq!(RowKey::parse(&bytes), None, "{bytes:02x?}");
        }
    }

    #[test]
    fn the_key_is_found_wherever_it_is() {
        assert_eq!(key_of(b"\x0a\x02/a\x10\x02\x18\x02\x20\x01\x2a\x011"), Some(&b"/a"[..]));
        assert_eq!(key_of(b"\x10\x02\x0a\x01k"), Some(&b"k"[..]));
        assert_eq!(key_of(b""), Some(&b""[..]));
        assert_eq!(key_of(b"\x0a\x05/a"), None);
        assert_eq!(key_of(&[0xff; 11]), None);
    }

    proptest! {
        #[test]
        fn bytes_order_like_revisions(a: (u32, u16, bool), b: (u32, u16, bool)) {
            let key = |(main, sub, tombstone): (u32, u16, bool)| RowKey {
                main: Revision(main.into()), sub: sub.into(), tombstone,
            };
            let (a, b) = (key(a), key(b));
            prop_assert_eq!(a.cmp(&b), a.encode().cmp(&b.encode()));
            prop_assert_eq!(RowKey::parse(&a.encode()), Some(a));
        }

        #[test]
        fn arbitrary_bytes_are_no_trouble(bytes: Vec<u8>) {
            let _ = key_of(&bytes);
            let _ = RowKey::parse(&bytes);
            let _ = KeyValue::parse(&bytes);
            let _ = without_lease(&bytes);
        }
    }

    #[test]
    fn a_real_row_is_read() {
        let row = b"\x0a\x02/b\x10\x07\x18\x07\x20\x01\x2a\x04bee2";
        let got = KeyValue::parse(row).unwrap();
        let want = KeyValue {
            key: b"/b",
            create_revision: Revision(7),
            mod_revision: Revision(7),
            version: 1,
            value: b"bee2",
            lease: 0,
        };
        assert_eq!(got, want);
        assert!(!got.is_bare() && KeyValue::parse(b"\x0a\x02/b").unwrap().is_bare());
        assert_eq!(KeyValue::parse(b""), Some(KeyValue::default()));
        for bad in [&b"\x0a\x05/b"[..], b"\x08\x01", b"\x12\x01x", &[0xff; 11]] {
            assert_eq!(KeyValue::parse(bad), None, "{bad:02x?}");
        }
    }

    proptest! {
        #[test]
        fn it_reads_what_prost_writes(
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
            let (key, value) = (key.unwrap_or_default(), value.unwrap_or_default());
            let want = KeyValue {
                key: &key,
                create_revision: Revision(create.unwrap_or_default()),
                mod_revision: Revision(modified.unwrap_or_default()),
                version: version.unwrap_or_default(),
                value: &value,
                lease: lease.unwrap_or_default(),
            };
            prop_assert_eq!(KeyValue::parse(&bytes), Some(want));
            prop_assert_eq!(key_of(&bytes), Some(key.as_slice()));
        }
    }

    proptest! {
        #[test]
        fn only_the_lease_goes(
            key: Vec<u8>, value: Vec<u8>, numbers: (i64, i64, i64), lease: i64,
        ) {
            let message = etcd::KeyValue {
                key: key.into(), value: value.into(),
                create_revision: numbers.0, mod_revision: numbers.1, version: numbers.2, lease,
            };
            let bytes = message.encode_to_vec();
            let without = without_lease(&bytes).unwrap();
            let unleased = etcd::KeyValue { lease: 0, ..message.clone() };
            prop_assert_eq!(&*without, unleased.encode_to_vec());
            prop_assert_eq!(matches!(without, Cow::Borrowed(_)), lease == 0);
            // A lease before the other fields, and one behind an unknown field.
            let odd = [&[0x30, 5][..], &bytes, &[0x38, 1], &[0x30, 7]].concat();
            let kept = without_lease(&odd).unwrap();
            prop_assert_eq!(&*kept, [&*without, &[0x38, 1][..]].concat());
        }
    }

    fn sum(bytes: &[u8]) -> Sum {
        let mut sum = Sum::default();
        sum.feed(bytes);
        sum
    }

    #[test]
    fn lengths_of_all_sizes_are_advanced() {
        let combine = Combine::new();
        for len in [0, 1, 2, 8191, 8192, 8193, 1 << 20, (1 << 22) + 12345] {
            let (a, b) = (b"revision".as_slice(), vec![0xa5; len]);
            let joined = combine.join(sum(a), sum(&b));
            assert_eq!(joined, sum(&[a, &b].concat()), "{len}");
            assert_eq!(joined.crc(), crc32c::crc32c_combine(sum(a).crc, sum(&b).crc, len), "{len}");
        }
    }

    proptest! {
        #[test]
        fn pieces_give_the_sum_of_the_whole(pieces: Vec<Vec<u8>>) {
            let combine = Combine::new();
            let join = |all, piece: &Vec<u8>| combine.join(all, sum(piece));
            let all = pieces.iter().fold(Sum::default(), join);
            prop_assert_eq!(all, sum(&pieces.concat()));
        }
    }
}
