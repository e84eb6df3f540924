//! A hash table that stores the last record of each key in 36 bytes.
//!
//! Each number is packed into only as many bits as real databases need, so that a large database
//! can be checked in one pass. A record with larger numbers, as in a malicious database, is stored
//! unpacked and counts as three entries.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::BuildHasherDefault;

use etcdr_schemas::Revision;
use prost::encoding::{decode_varint, encode_varint};

use super::fingerprint::{
    FingerprintTableKey, IdentityHasher, KeyFingerprint, KeyPartition, retain_and_rehash,
};
use crate::format::mvcc::RowKey;

/// The number of table slots that an unpacked record counts as.
const SLOTS_PER_UNPACKED_RECORD: usize = 3;

/// The width in bits of each field of a packed record.
mod bits {
    pub(crate) const MAIN_REVISION_WIDTH: u32 = 40;
    pub(crate) const CREATE_REVISION_WIDTH: u32 = 40;
    pub(crate) const VERSION_WIDTH: u32 = 24;
    pub(crate) const VALUE_SIZE_WIDTH: u32 = 24;
    pub(crate) const RECORD_INDEX_WIDTH: u32 = 32;
    pub(crate) const SUB_REVISION_WIDTH: u32 = 16;
    pub(crate) const ANALYZER_BITS_WIDTH: u32 = 46;
    /// The flag that is set if the record is stored unpacked.
    pub(crate) const UNPACKED_FLAG: u128 = 1 << 95;
}

/// The data that an analyzer needs from a record, convertible to a compact numeric form.
pub(crate) trait AnalyzerFields: Copy + Send + Sync {
    fn to_numbers(self) -> NumericAnalyzerFields;
    fn from_numbers(numbers: NumericAnalyzerFields) -> Self;
}

impl AnalyzerFields for () {
    fn to_numbers(self) -> NumericAnalyzerFields {
        NumericAnalyzerFields::default()
    }

    fn from_numbers(_: NumericAnalyzerFields) {}
}

/// The numeric form of [`AnalyzerFields`]. Most of the values are small in practice.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct NumericAnalyzerFields {
    /// The revision that created the key.
    pub(crate) create_revision: i64,
    /// The number of puts since the key was created.
    pub(crate) version: i64,
    /// The size of the value, in bytes.
    pub(crate) value_bytes: u32,
    /// Analyzer-specific data, which must fit in 46 bits.
    pub(crate) analyzer_bits: u64,
}

/// The parts of a record that are needed to track the history of its key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeyRecordSummary<F> {
    /// The fingerprint of the etcd key.
    pub(crate) fingerprint: KeyFingerprint,
    /// The main revision of the record.
    pub(crate) main_revision: i64,
    /// The sub-revision, which is the position of the change in its transaction.
    pub(crate) sub_revision: u32,
    /// Whether the record deletes the key.
    pub(crate) is_tombstone: bool,
    /// The additional data that the analyzer needs.
    pub(crate) analyzer_fields: F,
}

impl<F: AnalyzerFields> KeyRecordSummary<F> {
    pub(crate) fn row_key(&self) -> RowKey {
        let (main, sub) = (Revision(self.main_revision), self.sub_revision.into());
        RowKey { main, sub, tombstone: self.is_tombstone }
    }

    /// Appends the encoded summary, about 22 bytes, to `out`. The revision is stored as an offset
    /// from `base`.
    pub(crate) fn encode(&self, base: i64, out: &mut Vec<u8>) {
        let NumericAnalyzerFields { create_revision, version, value_bytes, analyzer_bits } =
            self.analyzer_fields.to_numbers();
        let numbers = [
            self.main_revision.wrapping_sub(base).cast_unsigned(),
            u64::from(self.sub_revision) << 1 | u64::from(self.is_tombstone),
            self.main_revision.wrapping_sub(create_revision).cast_unsigned(),
            version.cast_unsigned(),
            value_bytes.into(),
            analyzer_bits,
        ];

        numbers.into_iter().for_each(|number| encode_varint(number, out));
        out.extend_from_slice(&self.fingerprint.to_bytes());
    }

    /// Decodes a summary written by [`Self::encode`], and advances `bytes` past it.
    pub(crate) fn decode(base: i64, bytes: &mut &[u8]) -> Option<Self> {
        let [revision_offset, sub_and_flag, age, version, value_bytes, analyzer_bits] =
            decode_varints(bytes)?;
        let main_revision = base.wrapping_add(revision_offset.cast_signed());
        let numbers = NumericAnalyzerFields {
            create_revision: main_revision.wrapping_sub(age.cast_signed()),
            version: version.cast_signed(),
            value_bytes: value_bytes.try_into().ok()?,
            analyzer_bits,
        };

        let (fingerprint, rest) = bytes.split_first_chunk()?;
        *bytes = rest;
        Some(Self {
            fingerprint: KeyFingerprint::from_bytes(*fingerprint),
            main_revision,
            sub_revision: (sub_and_flag >> 1).try_into().ok()?,
            is_tombstone: sub_and_flag & 1 == 1,
            analyzer_fields: F::from_numbers(numbers),
        })
    }
}

/// Decodes `N` varints, and advances `bytes` past them.
pub(crate) fn decode_varints<const N: usize>(bytes: &mut &[u8]) -> Option<[u64; N]> {
    let mut numbers = [0; N];
    for number in &mut numbers {
        *number = decode_varint(bytes).ok()?;
    }
    Some(numbers)
}

/// The most recent record of a key that the scan has seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LastKeyRecord<F> {
    pub(crate) main_revision: i64,
    pub(crate) sub_revision: u32,
    /// The zero-based position of the record in revision order.
    pub(crate) index: u32,
    pub(crate) is_tombstone: bool,
    pub(crate) analyzer_fields: F,
}

/// A [`LastKeyRecord`] packed into 28 bytes.
#[derive(Debug, Clone, Copy)]
struct PackedKeyRecord {
    low_bits: [u8; 16],
    high_bits: [u8; 12],
}

/// Packs bit fields into an integer and unpacks them, starting at the least significant bit.
#[derive(Default)]
struct BitPacker {
    packed: u128,
    used_bits: u32,
}

impl BitPacker {
    /// Appends a field that is `bits` wide. Returns `None` if `value` does not fit.
    fn push(&mut self, value: impl TryInto<u128>, bits: u32) -> Option<()> {
        let value = value.try_into().ok().filter(|value| value >> bits == 0)?;
        self.packed |= value << self.used_bits;
        self.used_bits += bits;
        Some(())
    }

    /// Removes and returns the lowest field, which is `bits` wide.
    fn pop(&mut self, bits: u32) -> u128 {
        let value = self.packed & ((1 << bits) - 1);
        self.packed >>= bits;
        value
    }
}

impl PackedKeyRecord {
    /// The placeholder for a record that is stored unpacked.
    const UNPACKED_PLACEHOLDER: Self =
        Self { low_bits: [0; 16], high_bits: truncate_to_96_bits(bits::UNPACKED_FLAG) };

    /// Packs a record. Returns `None` if one of its numbers is too large.
    fn pack<F: AnalyzerFields>(row: &LastKeyRecord<F>) -> Option<Self> {
        let NumericAnalyzerFields { create_revision, version, value_bytes, analyzer_bits } =
            row.analyzer_fields.to_numbers();

        let mut low = BitPacker::default();
        low.push(row.main_revision, bits::MAIN_REVISION_WIDTH)?;
        low.push(create_revision, bits::CREATE_REVISION_WIDTH)?;
        low.push(version, bits::VERSION_WIDTH)?;
        low.push(value_bytes, bits::VALUE_SIZE_WIDTH)?;

        let mut high = BitPacker::default();
        high.push(row.index, bits::RECORD_INDEX_WIDTH)?;
        high.push(row.sub_revision, bits::SUB_REVISION_WIDTH)?;
        high.push(analyzer_bits, bits::ANALYZER_BITS_WIDTH)?;
        high.push(u8::from(row.is_tombstone), 1)?;

        Some(Self {
            low_bits: low.packed.to_le_bytes(),
            high_bits: truncate_to_96_bits(high.packed),
        })
    }

    /// Unpacks the record. Returns `None` for the [`Self::UNPACKED_PLACEHOLDER`] placeholder.
    fn unpack<F: AnalyzerFields>(self) -> Option<LastKeyRecord<F>> {
        let mut high_bytes = [0; 16];
        high_bytes.iter_mut().zip(self.high_bits).for_each(|(to, from)| *to = from);
        let mut high = BitPacker { packed: u128::from_le_bytes(high_bytes), used_bits: 0 };
        if high.packed & bits::UNPACKED_FLAG != 0 {
            return None;
        }

        let mut low = BitPacker { packed: u128::from_le_bytes(self.low_bits), used_bits: 0 };
        // The conversions cannot fail, because each field was packed from the same type.
        let main_revision = i64::try_from(low.pop(bits::MAIN_REVISION_WIDTH)).ok()?;
        let create_revision = i64::try_from(low.pop(bits::CREATE_REVISION_WIDTH)).ok()?;
        let version = i64::try_from(low.pop(bits::VERSION_WIDTH)).ok()?;
        let value_bytes = u32::try_from(low.pop(bits::VALUE_SIZE_WIDTH)).ok()?;
        let index = u32::try_from(high.pop(bits::RECORD_INDEX_WIDTH)).ok()?;
        let sub_revision = u32::try_from(high.pop(bits::SUB_REVISION_WIDTH)).ok()?;
        let analyzer_bits = u64::try_from(high.pop(bits::ANALYZER_BITS_WIDTH)).ok()?;
        let is_tombstone = high.pop(1) == 1;

        let analyzer_fields = F::from_numbers(NumericAnalyzerFields {
            create_revision,
            version,
            value_bytes,
            analyzer_bits,
        });
        Some(LastKeyRecord { main_revision, sub_revision, index, is_tombstone, analyzer_fields })
    }
}

/// Returns the low 12 bytes of `value` in little-endian order.
const fn truncate_to_96_bits(value: u128) -> [u8; 12] {
    let [a, b, c, d, e, f, g, h, i, j, k, l, ..] = value.to_le_bytes();
    [a, b, c, d, e, f, g, h, i, j, k, l]
}

/// A map from key fingerprints to the last record of each key.
pub(crate) struct LastKeyRecordTable<F> {
    packed_records:
        HashMap<FingerprintTableKey, PackedKeyRecord, BuildHasherDefault<IdentityHasher>>,
    unpacked_records:
        HashMap<FingerprintTableKey, LastKeyRecord<F>, BuildHasherDefault<IdentityHasher>>,
}

impl<F> Default for LastKeyRecordTable<F> {
    fn default() -> Self {
        Self { packed_records: HashMap::default(), unpacked_records: HashMap::default() }
    }
}

/// The memory used per key in a table, including the hash map's control byte for the slot.
pub(crate) const TABLE_ENTRY_BYTES: usize = size_of::<(FingerprintTableKey, PackedKeyRecord)>() + 1;

impl<F: AnalyzerFields> LastKeyRecordTable<F> {
    /// Stores `row` as the last record of `key`, and returns the previous one.
    pub(crate) fn insert(
        &mut self,
        key: FingerprintTableKey,
        row: LastKeyRecord<F>,
    ) -> Option<LastKeyRecord<F>> {
        let packed = PackedKeyRecord::pack(&row);
        let new_entry = packed.unwrap_or(PackedKeyRecord::UNPACKED_PLACEHOLDER);
        let old_entry = match self.packed_records.entry(key) {
            Entry::Occupied(mut entry) => Some(entry.insert(new_entry)),
            Entry::Vacant(entry) => {
                entry.insert(new_entry);
                None
            }
        };

        let previous = old_entry.and_then(PackedKeyRecord::unpack);
        // Most tables have no unpacked records, so the second map is only accessed when needed.
        if packed.is_none() {
            return self.unpacked_records.insert(key, row).or(previous);
        }
        match (old_entry, previous) {
            (Some(_), None) => self.unpacked_records.remove(&key),
            (_, previous) => previous,
        }
    }

    /// Returns the number of slots in use, counting each unpacked record as three.
    pub(crate) fn used_slots(&self) -> usize {
        self.packed_records.len() + self.unpacked_records.len() * (SLOTS_PER_UNPACKED_RECORD - 1)
    }

    /// Removes the keys that do not belong to the partition `part`.
    pub(crate) fn retain(&mut self, part: KeyPartition) {
        retain_and_rehash(&mut self.packed_records, |key| part.contains(*key));
        retain_and_rehash(&mut self.unpacked_records, |key| part.contains(*key));
    }

    /// Removes and returns all records, in no particular order.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = LastKeyRecord<F>> {
        let packed = self.packed_records.drain().filter_map(|(_, packed)| packed.unpack());
        packed.chain(self.unpacked_records.drain().map(|(_, row)| row))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;

    impl AnalyzerFields for NumericAnalyzerFields {
        fn to_numbers(self) -> NumericAnalyzerFields {
            self
        }

        fn from_numbers(numbers: NumericAnalyzerFields) -> Self {
            numbers
        }
    }

    fn arb_number() -> impl Strategy<Value = i64> {
        let edges = [24, 40].map(|bits| (1i64 << bits) - 2..(1 << bits) + 2);
        let [version, revision] = edges;
        prop_oneof![any::<i64>(), -2i64..1000, version, revision, Just(i64::MAX), Just(i64::MIN)]
    }

    fn arb_row() -> impl Strategy<Value = LastKeyRecord<NumericAnalyzerFields>> {
        let sub_revision = prop_oneof![0u32..10, 0xfff0u32..0x1_000f, any::<u32>()];
        let value_bytes = prop_oneof![0u32..10, (1u32 << 24) - 2..(1 << 24) + 2, any::<u32>()];
        let analyzer_bits = 0u64..1 << 46;
        let rest = (sub_revision, any::<u32>(), any::<bool>(), value_bytes, analyzer_bits);
        (arb_number(), arb_number(), arb_number(), rest).prop_map(
            |(main_revision, create_revision, version, rest)| {
                let (sub_revision, index, is_tombstone, value_bytes, analyzer_bits) = rest;
                let analyzer_fields =
                    NumericAnalyzerFields { create_revision, version, value_bytes, analyzer_bits };
                LastKeyRecord { main_revision, sub_revision, index, is_tombstone, analyzer_fields }
            },
        )
    }

    proptest! {
        #[test]
        fn row_summary_round_trips(row in arb_row(), base in arb_number(), key: Vec<u8>) {
            let LastKeyRecord { main_revision, sub_revision, is_tombstone, analyzer_fields, .. } =
                row;
            let fingerprint = KeyFingerprint::from_key(&key);
            let mut bytes = Vec::new();
            let summary = KeyRecordSummary {
                fingerprint,
                main_revision,
                sub_revision,
                is_tombstone,
                analyzer_fields,
            };
            summary.encode(base, &mut bytes);

            let decode = |mut encoded: &[u8]| {
                KeyRecordSummary::<NumericAnalyzerFields>::decode(base, &mut encoded)
            };
            let decoded = decode(&bytes).unwrap();
            let fields = (
                decoded.main_revision,
                decoded.sub_revision,
                decoded.is_tombstone,
                decoded.analyzer_fields,
            );
            prop_assert_eq!(fields, (main_revision, sub_revision, is_tombstone, analyzer_fields));
            prop_assert_eq!(decoded.fingerprint.table_key, fingerprint.table_key);
            prop_assert_eq!(decoded.fingerprint.shard(), fingerprint.shard());

            bytes.pop();
            let truncated = decode(&bytes);
            prop_assert!(truncated.is_none());
        }

        #[test]
        fn table_matches_hash_map_model(
            puts in proptest::collection::vec((0u8..6, arb_row()), 0..60),
            halvings in 0u32..3,
        ) {
            let mut table = LastKeyRecordTable::default();
            let mut model = HashMap::new();
            for (key, row) in &puts {
                let slot = KeyFingerprint::from_key(&[*key]).table_key;
                prop_assert_eq!(table.insert(slot, *row), model.insert(*key, *row));
            }
            let unpacked_count = table.unpacked_records.len();
            prop_assert_eq!(table.used_slots(), model.len() + 2 * unpacked_count);

            let mut part = KeyPartition::ALL;
            (0..halvings).for_each(|_| assert!(part.split_off_half().is_some()));
            table.retain(part);
            model.retain(|key, _| part.contains(KeyFingerprint::from_key(&[*key]).table_key));

            let sort_key = |row: &LastKeyRecord<NumericAnalyzerFields>| {
                (row.main_revision, row.index, row.analyzer_fields.create_revision)
            };
            let mut actual: Vec<_> = table.drain().collect();
            let mut expected: Vec<_> = model.into_values().collect();
            actual.sort_by_key(sort_key);
            expected.sort_by_key(sort_key);
            prop_assert_eq!(actual, expected);
            prop_assert_eq!(table.used_slots(), 0);
        }
    }

    #[test]
    fn repeated_halving_does_not_grow_table() {
        let row = LastKeyRecord {
            main_revision: 1,
            sub_revision: 0,
            index: 0,
            is_tombstone: false,
            analyzer_fields: (),
        };
        let max_capacity = 1024 / 8 * 7;
        let mut table = LastKeyRecordTable::default();
        let mut part = KeyPartition::ALL;
        let mut halvings = 0;

        for key in 0u32..60_000 {
            let slot = KeyFingerprint::from_key(&key.to_be_bytes()).table_key;
            if !part.contains(slot) {
                continue;
            }
            table.insert(slot, row);
            assert!(
                table.packed_records.capacity() <= max_capacity,
                "{halvings}: {}",
                table.packed_records.capacity()
            );
            if table.used_slots() == max_capacity {
                assert!(part.split_off_half().is_some());
                table.retain(part);
                halvings += 1;
            }
        }

        assert!(halvings > 3, "{halvings}");
    }

    #[test]
    fn rows_within_bit_limits_are_packed() {
        assert_eq!(TABLE_ENTRY_BYTES, 37);

        let mut table = LastKeyRecordTable::default();
        let analyzer_fields = NumericAnalyzerFields {
            create_revision: (1 << 40) - 1,
            version: (1 << 24) - 1,
            value_bytes: (1 << 24) - 1,
            analyzer_bits: (1 << 46) - 1,
        };
        let main = (1 << 40) - 1;
        let row = LastKeyRecord {
            main_revision: main,
            sub_revision: 0xffff,
            index: u32::MAX,
            is_tombstone: true,
            analyzer_fields,
        };
        let slot = KeyFingerprint::from_key(b"key").table_key;

        assert_eq!(table.insert(slot, row), None);
        assert_eq!((table.used_slots(), table.unpacked_records.len()), (1, 0));

        assert_eq!(table.insert(slot, LastKeyRecord { main_revision: main + 1, ..row }), Some(row));
        assert_eq!((table.used_slots(), table.unpacked_records.len()), (3, 1));
    }
}
