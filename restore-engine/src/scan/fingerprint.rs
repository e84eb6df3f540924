//! What stands for a key or a name where memory is bounded.
//!
//! A fingerprint of a key: the 128 bits of SipHash-1-3. One half is the key in a table, and 6 bits
//! of the other choose one of 64 tables: among ten million keys two share those 70 bits once in 20
//! million databases.
//!
//! Databases may be hostile, so keys with equal fingerprints must be hard to find. An attacker who
//! finds some only misleads the check of a file that is already his.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash};
use std::sync::{Mutex, PoisonError};

/// Both halves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fingerprint {
    /// Its key in the table of its shard.
    pub(crate) slot: Slot,
    /// Chooses the shard.
    table: u64,
}

/// A key in a table. Bytes, so that it takes no more room than it needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Slot([u8; 8]);

/// Parts of a table that grow on their own.
pub(crate) const SHARDS: usize = 64;

impl Fingerprint {
    pub(crate) fn of(key: &[u8]) -> Self {
        let [slot, table] = sip128(key);
        Self { slot: Slot(slot.to_le_bytes()), table }
    }

    /// What a table uses of it.
    pub(crate) fn to_bytes(self) -> [u8; 9] {
        let ([a, b, c, d, e, f, g, h], [top, ..]) = (self.slot.0, self.table.to_be_bytes());
        [a, b, c, d, e, f, g, h, top]
    }

    pub(crate) fn from_bytes([slot @ .., top]: [u8; 9]) -> Self {
        Self { slot: Slot(slot), table: u64::from(top) << 56 }
    }

    pub(crate) fn shard(self) -> usize {
        usize::try_from(self.table >> 58).unwrap_or_default()
    }
}

impl Hash for Fingerprint {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.slot.hash(state);
    }
}

impl Hash for Slot {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        state.write_u64(u64::from_le_bytes(self.0));
    }
}

fn sip128(bytes: &[u8]) -> [u64; 2] {
    let mut state = SipState::new();
    state.0[1] ^= 0xee;
    state.feed(bytes);
    state.0[2] ^= 0xee;
    let first = state.finish();
    state.0[1] ^= 0xdd;
    [first, state.finish()]
}

struct SipState([u64; 4]);

impl SipState {
    const fn new() -> Self {
        // The key is zero: it would have to be in this program anyway.
        Self([
            0x736f_6d65_7073_6575,
            0x646f_7261_6e64_6f6d,
            0x6c79_6765_6e65_7261,
            0x7465_6462_7974_6573,
        ])
    }

    fn round(&mut self) {
        let [a, b, c, d] = &mut self.0;
        *a = a.wrapping_add(*b);
        *b = b.rotate_left(13) ^ *a;
        *a = a.rotate_left(32);
        *c = c.wrapping_add(*d);
        *d = d.rotate_left(16) ^ *c;
        *a = a.wrapping_add(*d);
        *d = d.rotate_left(21) ^ *a;
        *c = c.wrapping_add(*b);
        *b = b.rotate_left(17) ^ *c;
        *c = c.rotate_left(32);
    }

    fn word(&mut self, word: u64) {
        self.0[3] ^= word;
        self.round();
        self.0[0] ^= word;
    }

    fn feed(&mut self, bytes: &[u8]) {
        let (words, tail) = bytes.as_chunks::<8>();
        for word in words {
            self.word(u64::from_le_bytes(*word));
        }
        let mut last = [0; 8];
        for (to, from) in last.iter_mut().zip(tail) {
            *to = *from;
        }
        self.word(u64::from_le_bytes(last) | (bytes.len() as u64) << 56);
    }

    fn finish(&mut self) -> u64 {
        self.round();
        self.round();
        self.round();
        self.0.iter().fold(0, |all, word| all ^ word)
    }
}

/// Halvings of what a table is responsible for; more would be 2^32 passes.
const MAX_HALVINGS: u32 = 32;

/// Low bits of a slot, which choose its place in a hash map. A part is chosen by the bits above, up
/// to the highest seven: if it used the low ones, the slots that stay would crowd into a fraction
/// of the map.
const OF_THE_MAP: u32 = 24;

/// The keys whose slots have these bits in the middle.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Part {
    bits: u32,
    value: u64,
}

impl Part {
    pub(crate) const ALL: Self = Self { bits: 0, value: 0 };

    /// How often it was halved.
    pub(crate) const fn halvings(self) -> u32 {
        self.bits
    }

    /// Keeps one half and gives the other; `None` when it was halved too often.
    pub(crate) const fn halve(&mut self) -> Option<Self> {
        let Self { bits, value } = *self;
        if bits == MAX_HALVINGS {
            return None;
        }
        self.bits += 1;
        Some(Self { bits: bits + 1, value: value | 1 << bits })
    }

    pub(crate) const fn holds(self, key: Slot) -> bool {
        (u64::from_le_bytes(key.0) >> OF_THE_MAP) & ((1 << self.bits) - 1) == self.value
    }
}

/// Keeps some entries of a map. They are taken out and put back: a map counts the places of removed
/// entries as used, and would double its memory instead of reusing them.
pub(crate) fn thin<K, V, S>(map: &mut HashMap<K, V, S>, keep: impl Fn(&K) -> bool)
where
    K: Eq + Hash,
    S: BuildHasher + Default,
{
    let kept: Vec<_> = map.drain().filter(|(key, _)| keep(key)).collect();
    map.extend(kept);
}

/// Hands a fingerprint through: it is a hash already.
#[derive(Debug, Default)]
pub(crate) struct IdentityHasher(u64);

impl std::hash::Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = self.0.rotate_left(8) ^ u64::from(*byte);
        }
    }

    fn write_u64(&mut self, value: u64) {
        self.0 = value;
    }
}

// Interns names that repeat (resources, namespaces, prefixes of keys): each gets a small number.

/// Names that one thread remembers.
const REMEMBERED: usize = 4096;

/// How many names get a number; a hostile database may hold any number of them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    /// Number of names.
    pub(crate) names: usize,
    /// Bytes of one name.
    pub(crate) each: usize,
    /// Bytes of all names.
    pub(crate) bytes: usize,
}

/// Names that several threads number together. When there are more than the limits allow, which of
/// them are named can differ from run to run; what is counted does not.
#[derive(Debug)]
pub(crate) struct Names {
    limits: Limits,
    known: Mutex<Numbering>,
}

#[derive(Debug, Default)]
struct Numbering {
    numbers: HashMap<Box<[u8]>, u32>,
    bytes: usize,
}

/// The numbers that one thread has asked for already.
#[derive(Debug, Default)]
pub(crate) struct KnownNames(HashMap<Box<[u8]>, Option<u32>>);

impl Names {
    pub(crate) fn new(limits: Limits) -> Self {
        Self { limits, known: Mutex::default() }
    }

    /// The number of a name, from 0 in order of appearance; `None` for a name that there is no room
    /// for.
    pub(crate) fn number(&self, known: &mut KnownNames, name: &[u8]) -> Option<u32> {
        if let Some(number) = known.0.get(name) {
            return *number;
        }
        if name.len() > self.limits.each {
            return None;
        }
        let number = self.shared(name);
        if known.0.len() >= REMEMBERED {
            known.0.clear();
        }
        known.0.insert(name.into(), number);
        number
    }

    fn shared(&self, name: &[u8]) -> Option<u32> {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(number) = known.numbers.get(name) {
            return Some(*number);
        }
        if known.numbers.len() >= self.limits.names || known.bytes >= self.limits.bytes {
            return None;
        }
        let number = u32::try_from(known.numbers.len()).ok()?;
        known.numbers.insert(name.into(), number);
        known.bytes += name.len();
        Some(number)
    }

    /// The names in order of their numbers.
    pub(crate) fn into_names(self) -> Vec<Box<[u8]>> {
        let known = self.known.into_inner().unwrap_or_else(PoisonError::into_inner);
        let mut names: Vec<_> = known.numbers.into_iter().collect();
        names.sort_unstable_by_key(|(_, number)| *number);
        names.into_iter().map(|(name, _)| name).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::hash::{DefaultHasher, Hasher};

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The standard library has the same with 64 bits, which differ in one constant.
        #[test]
        fn it_is_siphash(bytes: Vec<u8>) {
            let mut state = SipState::new();
            state.feed(&bytes);
            state.0[2] ^= 0xff;
            let mut standard = DefaultHasher::new();
            standard.write(&bytes);
            prop_assert_eq!(state.finish(), standard.finish());
        }

        #[test]
        fn keys_differ(a: Vec<u8>, b: Vec<u8>) {
            let (one, other) = (Fingerprint::of(&a), Fingerprint::of(&b));
            prop_assert_eq!(one == other, a == b);
            prop_assert!(a == b || (one.slot != other.slot && one.table != other.table));
            prop_assert!(one.shard() < SHARDS);
        }
    }

    #[test]
    fn names_keep_their_numbers_and_there_are_limits() {
        let names = Names::new(Limits { names: 3, each: 320, bytes: 1000 });
        let (mut one, mut other) = (KnownNames::default(), KnownNames::default());
        let numbers = ["a", "b", "a", "c", "d", "a"];
        let numbers = numbers.map(|name| names.number(&mut one, name.as_bytes()));
        assert_eq!(numbers, [Some(0), Some(1), Some(0), Some(2), None, Some(0)]);
        let numbers = ["d", "c"].map(|name| names.number(&mut other, name.as_bytes()));
        assert_eq!(numbers, [None, Some(2)]);
        assert_eq!(names.number(&mut other, &[b'x'; 321]), None);
        let all: Vec<_> = names.into_names();
        assert_eq!(all, [b"a", b"b", b"c"].map(|name| Box::from(name.as_slice())));
    }

    #[test]
    fn all_names_together_are_bounded_and_a_thread_that_forgets_asks_again() {
        let names = Names::new(Limits { names: 1 << 20, each: 100, bytes: 50_000 });
        let mut known = KnownNames::default();
        let name = |number: u32| format!("{number:010}").into_bytes();
        let last = (0..6000).filter_map(|at| names.number(&mut known, &name(at))).last();
        assert_eq!(last, Some(4999));
        assert_eq!(names.number(&mut known, &name(7)), Some(7));
        assert!(known.0.len() <= REMEMBERED);
    }
}
