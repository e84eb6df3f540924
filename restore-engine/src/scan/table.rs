//! A hash table that stores the last record of each key in 36 bytes.
//!
//! Each number is packed into only as many bits as real databases need, so that a large database
//! can be checked in one pass. A record with larger numbers, as in a malicious database, is stored
//! unpacked and counts as three entries.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::BuildHasherDefault;

use prost::encoding::{decode_varint, encode_varint};

use super::fingerprint::{Fingerprint, IdentityHasher, KeyPartition, TableKey, retain_and_rehash};

/// The number of table slots that an unpacked record counts as.
const UNPACKED_ROW_SLOTS: usize = 3;

/// The width in bits of each field of a packed record.
mod bits {
    pub(crate) const MAIN: u32 = 40;
    pub(crate) const CREATE_REVISION: u32 = 40;
    pub(crate) const VERSION: u32 = 24;
    pub(crate) const VALUE_BYTES: u32 = 24;
    pub(crate) const INDEX: u32 = 32;
    pub(crate) const SUB: u32 = 16;
    pub(crate) const LABELS: u32 = 46;
    /// The flag that is set if the record is stored unpacked.
    pub(crate) const UNPACKED_FLAG: u128 = 1 << 95;
}

/// The data that an analyzer needs from a record, convertible to a compact numeric form.
pub(crate) trait RowFacts: Copy + Send + Sync {
    fn to_numbers(self) -> NumericFacts;
    fn from_numbers(numbers: NumericFacts) -> Self;
}

impl RowFacts for () {
    fn to_numbers(self) -> NumericFacts {
        NumericFacts::default()
    }

    fn from_numbers(_: NumericFacts) {}
}

/// The numeric form of [`RowFacts`]. Most of the values are small in practice.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct NumericFacts {
    /// The revision that created the key.
    pub(crate) create_revision: i64,
    /// The number of puts since the key was created.
    pub(crate) version: i64,
    /// The size of the value, in bytes.
    pub(crate) value_bytes: u32,
    /// Analyzer-specific data, which must fit in 46 bits.
    pub(crate) labels: u64,
}

/// The parts of a record that are needed to track the history of its key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RowSummary<F> {
    /// The fingerprint of the etcd key.
    pub(crate) fingerprint: Fingerprint,
    /// The main revision of the record.
    pub(crate) main: i64,
    /// The sub-revision, which is the position of the change in its transaction.
    pub(crate) sub: u32,
    /// Whether the record deletes the key.
    pub(crate) tombstone: bool,
    /// The additional data that the analyzer needs.
    pub(crate) facts: F,
}

impl<F: RowFacts> RowSummary<F> {
    /// Appends the encoded summary, about 22 bytes, to `out`. The revision is stored as an offset
    /// from `base`.
    pub(crate) fn encode(&self, base: i64, out: &mut Vec<u8>) {
        let NumericFacts { create_revision, version, value_bytes, labels } =
            self.facts.to_numbers();
        let numbers = [
            self.main.wrapping_sub(base).cast_unsigned(),
            u64::from(self.sub) << 1 | u64::from(self.tombstone),
            self.main.wrapping_sub(create_revision).cast_unsigned(),
            version.cast_unsigned(),
            value_bytes.into(),
            labels,
        ];

        numbers.into_iter().for_each(|number| encode_varint(number, out));
        out.extend_from_slice(&self.fingerprint.to_bytes());
    }

    /// Decodes a summary written by [`Self::encode`], and advances `bytes` past it.
    pub(crate) fn decode(base: i64, bytes: &mut &[u8]) -> Option<Self> {
        let [revision_offset, sub_and_flag, age, version, value_bytes, labels] =
            decode_varints(bytes)?;
        let main = base.wrapping_add(revision_offset.cast_signed());
        let numbers = NumericFacts {
            create_revision: main.wrapping_sub(age.cast_signed()),
            version: version.cast_signed(),
            value_bytes: value_bytes.try_into().ok()?,
            labels,
        };

        let (fingerprint, rest) = bytes.split_first_chunk()?;
        *bytes = rest;
        Some(Self {
            fingerprint: Fingerprint::from_bytes(*fingerprint),
            main,
            sub: (sub_and_flag >> 1).try_into().ok()?,
            tombstone: sub_and_flag & 1 == 1,
            facts: F::from_numbers(numbers),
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
pub(crate) struct LastRow<F> {
    pub(crate) main: i64,
    pub(crate) sub: u32,
    /// The zero-based position of the record in revision order.
    pub(crate) index: u32,
    pub(crate) tombstone: bool,
    pub(crate) facts: F,
}

/// A [`LastRow`] packed into 28 bytes.
#[derive(Debug, Clone, Copy)]
struct PackedRow {
    low: [u8; 16],
    high: [u8; 12],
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

impl PackedRow {
    /// The placeholder for a record that is stored unpacked.
    const UNPACKED: Self = Self { low: [0; 16], high: truncate_to_96_bits(bits::UNPACKED_FLAG) };

    /// Packs a record. Returns `None` if one of its numbers is too large.
    fn pack<F: RowFacts>(row: &LastRow<F>) -> Option<Self> {
        let NumericFacts { create_revision, version, value_bytes, labels } = row.facts.to_numbers();

        let mut low = BitPacker::default();
        low.push(row.main, bits::MAIN)?;
        low.push(create_revision, bits::CREATE_REVISION)?;
        low.push(version, bits::VERSION)?;
        low.push(value_bytes, bits::VALUE_BYTES)?;

        let mut high = BitPacker::default();
        high.push(row.index, bits::INDEX)?;
        high.push(row.sub, bits::SUB)?;
        high.push(labels, bits::LABELS)?;
        high.push(u8::from(row.tombstone), 1)?;

        Some(Self { low: low.packed.to_le_bytes(), high: truncate_to_96_bits(high.packed) })
    }

    /// Unpacks the record. Returns `None` for the [`Self::UNPACKED`] placeholder.
    fn unpack<F: RowFacts>(self) -> Option<LastRow<F>> {
        let mut high_bytes = [0; 16];
        high_bytes.iter_mut().zip(self.high).for_each(|(to, from)| *to = from);
        let mut high = BitPacker { packed: u128::from_le_bytes(high_bytes), used_bits: 0 };
        if high.packed & bits::UNPACKED_FLAG != 0 {
            return None;
        }

        let mut low = BitPacker { packed: u128::from_le_bytes(self.low), used_bits: 0 };
        // The conversions cannot fail, because each field was packed from the same type.
        let main = i64::try_from(low.pop(bits::MAIN)).ok()?;
        let create_revision = i64::try_from(low.pop(bits::CREATE_REVISION)).ok()?;
        let version = i64::try_from(low.pop(bits::VERSION)).ok()?;
        let value_bytes = u32::try_from(low.pop(bits::VALUE_BYTES)).ok()?;
        let index = u32::try_from(high.pop(bits::INDEX)).ok()?;
        let sub = u32::try_from(high.pop(bits::SUB)).ok()?;
        let labels = u64::try_from(high.pop(bits::LABELS)).ok()?;
        let tombstone = high.pop(1) == 1;

        let facts = F::from_numbers(NumericFacts { create_revision, version, value_bytes, labels });
        Some(LastRow { main, sub, index, tombstone, facts })
    }
}

/// Returns the low 12 bytes of `value` in little-endian order.
const fn truncate_to_96_bits(value: u128) -> [u8; 12] {
    let [a, b, c, d, e, f, g, h, i, j, k, l, ..] = value.to_le_bytes();
    [a, b, c, d, e, f, g, h, i, j, k, l]
}

/// A map from key fingerprints to the last record of each key.
pub(crate) struct LastRowTable<F> {
    packed: HashMap<TableKey, PackedRow, BuildHasherDefault<IdentityHasher>>,
    unpacked_rows: HashMap<TableKey, LastRow<F>, BuildHasherDefault<IdentityHasher>>,
}

impl<F> Default for LastRowTable<F> {
    fn default() -> Self {
        Self { packed: HashMap::default(), unpacked_rows: HashMap::default() }
    }
}

/// The memory used per key in a table, including the hash map's control byte for the slot.
pub(crate) const ENTRY_BYTES: usize = size_of::<(TableKey, PackedRow)>() + 1;

impl<F: RowFacts> LastRowTable<F> {
    /// Stores `row` as the last record of `key`, and returns the previous one.
    pub(crate) fn insert(&mut self, key: TableKey, row: LastRow<F>) -> Option<LastRow<F>> {
        let packed = PackedRow::pack(&row);
        let new_entry = packed.unwrap_or(PackedRow::UNPACKED);
        let old_entry = match self.packed.entry(key) {
            Entry::Occupied(mut entry) => Some(entry.insert(new_entry)),
            Entry::Vacant(entry) => {
                entry.insert(new_entry);
                None
            }
        };

        let previous = old_entry.and_then(PackedRow::unpack);
        // Most tables have no unpacked records, so the second map is only accessed when needed.
        if packed.is_none() {
            return self.unpacked_rows.insert(key, row).or(previous);
        }
        match (old_entry, previous) {
            (Some(_), None) => self.unpacked_rows.remove(&key),
            (_, previous) => previous,
        }
    }

    /// Returns the number of slots in use, counting each unpacked record as three.
    pub(crate) fn used_slots(&self) -> usize {
        self.packed.len() + self.unpacked_rows.len() * (UNPACKED_ROW_SLOTS - 1)
    }

    /// Removes the keys that do not belong to the partition `part`.
    pub(crate) fn retain(&mut self, part: KeyPartition) {
        retain_and_rehash(&mut self.packed, |key| part.contains(*key));
        retain_and_rehash(&mut self.unpacked_rows, |key| part.contains(*key));
    }

    /// Removes and returns all records, in no particular order.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = LastRow<F>> {
        let packed = self.packed.drain().filter_map(|(_, packed)| packed.unpack());
        packed.chain(self.unpacked_rows.drain().map(|(_, row)| row))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;

    impl RowFacts for NumericFacts {
        fn to_numbers(self) -> NumericFacts {
            self
        }

        fn from_numbers(numbers: NumericFacts) -> Self {
            numbers
        }
    }

    fn arb_number() -> impl Strategy<Value = i64> {
        let edges = [24, 40].map(|bits| (1i64 << bits) - 2..(1 << bits) + 2);
        let [version, revision] = edges;
        prop_oneof![any::<i64>(), -2i64..1000, version, revision, Just(i64::MAX), Just(i64::MIN)]
    }

    fn arb_row() -> impl Strategy<Value = LastRow<NumericFacts>> {
        let sub = prop_oneof![0u32..10, 0xfff0u32..0x1_000f, any::<u32>()];
        let value_bytes = prop_oneof![0u32..10, (1u32 << 24) - 2..(1 << 24) + 2, any::<u32>()];
        let labels = 0u64..1 << 46;
        let rest = (sub, any::<u32>(), any::<bool>(), value_bytes, labels);
        (arb_number(), arb_number(), arb_number(), rest).prop_map(
            |(main, create_revision, version, rest)| {
                let (sub, index, tombstone, value_bytes, labels) = rest;
                let facts = NumericFacts { create_revision, version, value_bytes, labels };
                LastRow { main, sub, index, tombstone, facts }
            },
        )
    }

    proptest! {
        #[test]
        fn row_summary_round_trips(row in arb_row(), base in arb_number(), key: Vec<u8>) {
            let LastRow { main, sub, tombstone, facts, .. } = row;
            let fingerprint = Fingerprint::from_key(&key);
            let mut bytes = Vec::new();
            RowSummary { fingerprint, main, sub, tombstone, facts }.encode(base, &mut bytes);

            let decoded = RowSummary::<NumericFacts>::decode(base, &mut bytes.as_slice()).unwrap();
            let fields = (decoded.main, decoded.sub, decoded.tombstone, decoded.facts);
            prop_assert_eq!(fields, (main, sub, tombstone, facts));
            prop_assert_eq!(decoded.fingerprint.table_key, fingerprint.table_key);
            prop_assert_eq!(decoded.fingerprint.shard(), fingerprint.shard());

            bytes.pop();
            let truncated = RowSummary::<NumericFacts>::decode(base, &mut bytes.as_slice());
            prop_assert!(truncated.is_none());
        }

        #[test]
        fn table_matches_hash_map_model(
            puts in proptest::collection::vec((0u8..6, arb_row()), 0..60),
            halvings in 0u32..3,
        ) {
            let mut table = LastRowTable::default();
            let mut model = HashMap::new();
            for (key, row) in &puts {
                let slot = Fingerprint::from_key(&[*key]).table_key;
                prop_assert_eq!(table.insert(slot, *row), model.insert(*key, *row));
            }
            let unpacked_count = table.unpacked_rows.len();
            prop_assert_eq!(table.used_slots(), model.len() + 2 * unpacked_count);

            let mut part = KeyPartition::ALL;
            (0..halvings).for_each(|_| assert!(part.halve().is_some()));
            table.retain(part);
            model.retain(|key, _| part.contains(Fingerprint::from_key(&[*key]).table_key));

            let sort_key =
                |row: &LastRow<NumericFacts>| (row.main, row.index, row.facts.create_revision);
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
        let row = LastRow { main: 1, sub: 0, index: 0, tombstone: false, facts: () };
        let max_capacity = 1024 / 8 * 7;
        let mut table = LastRowTable::default();
        let mut part = KeyPartition::ALL;
        let mut halvings = 0;

        for key in 0u32..60_000 {
            let slot = Fingerprint::from_key(&key.to_be_bytes()).table_key;
            if !part.contains(slot) {
                continue;
            }
            table.insert(slot, row);
            assert!(
                table.packed.capacity() <= max_capacity,
                "{halvings}: {}",
                table.packed.capacity()
            );
            if table.used_slots() == max_capacity {
                assert!(part.halve().is_some());
                table.retain(part);
                halvings += 1;
            }
        }

        assert!(halvings > 3, "{halvings}");
    }

    #[test]
    fn rows_within_bit_limits_are_packed() {
        assert_eq!(ENTRY_BYTES, 37);

        let mut table = LastRowTable::default();
        let facts = NumericFacts {
            create_revision: (1 << 40) - 1,
            version: (1 << 24) - 1,
            value_bytes: (1 << 24) - 1,
            labels: (1 << 46) - 1,
        };
        let main = (1 << 40) - 1;
        let row = LastRow { main, sub: 0xffff, index: u32::MAX, tombstone: true, facts };
        let slot = Fingerprint::from_key(b"key").table_key;

        assert_eq!(table.insert(slot, row), None);
        assert_eq!((table.used_slots(), table.unpacked_rows.len()), (1, 0));

        assert_eq!(table.insert(slot, LastRow { main: main + 1, ..row }), Some(row));
        assert_eq!((table.used_slots(), table.unpacked_rows.len()), (3, 1));
    }
}
