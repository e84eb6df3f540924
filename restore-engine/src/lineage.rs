//! Reads the evidence about a database's lineage, for [`etcdr_schemas::lineage::relate`].
//!
//! The MVCC records are summed in ranges of revisions, which are short near the oldest and the
//! newest revision and long in between. A database gets ranges of its own, and also measures the
//! ranges of the states that it will be compared with.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use etcdr_schemas::lineage::{RecordRange, State};
use etcdr_schemas::{ReadAt, Revision};

use self::key_count::{KeyCount, LeafKeys};
use crate::Result;
use crate::format::bolt::Db;
use crate::format::bolt::page::Node;
use crate::format::facts::{self, ImageFacts};
use crate::format::mvcc::{KeyValue, RowKey, key_of};
use crate::kubernetes::{Object, PREFIXES};

mod key_count;

/// The minimum number of records in a stored range, unless the whole database has fewer. A reader
/// of a manifest must know all but one of them to test a guess at the last.
const MIN_RANGE_RECORDS: u64 = 16;

/// The maximum number of ranges that are measured for other states.
const MAX_WANTED_RANGES: usize = 4096;

/// The key of the `kube-system` namespace, without the prefix.
const KUBE_SYSTEM_KEY: &[u8] = b"namespaces/kube-system";

/// The number of some MVCC records and the wrapping sum of their hashes, which does not depend on
/// the order in which the records are added.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RecordSum {
    pub(crate) records: u64,
    pub(crate) sum: u64,
}

impl RecordSum {
    /// Adds a record, given as its key and its encoded `KeyValue`.
    pub fn add(&mut self, key: RowKey, message: &[u8]) {
        let crc = key.with_encoded_bytes(crc32c::crc32c);
        let crc = u64::from(crc32c::crc32c_append(crc, message));
        // A CRC is linear, so without mixing, the same change to two records could cancel out.
        let mixed = (crc ^ (crc >> 15)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        self.merge(Self { records: 1, sum: mixed ^ (mixed >> 31) });
    }

    /// Returns the range from `first` to `last` that contains these records.
    #[must_use]
    pub fn to_range(self, first: Revision, last: Revision, deletions: bool) -> RecordRange {
        RecordRange::new((first, last), deletions, (self.records, self.sum))
    }

    const fn merge(&mut self, other: Self) {
        self.records = self.records.saturating_add(other.records);
        self.sum = self.sum.wrapping_add(other.sum);
    }
}

/// The evidence that was read from a database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Measured {
    /// The state with the database's own ranges. A manifest may store them.
    pub state: State,
    /// The requested ranges. They may contain a single record, so they must not be stored.
    wanted: Vec<RecordRange>,
}

impl Measured {
    /// Returns the state with the requested ranges, to relate it to the states that they came from.
    #[must_use]
    pub fn comparable(&self) -> State {
        let mut state = self.state.clone();
        state.fingerprint.ranges.extend(&self.wanted);
        state
    }
}

/// Reads every record of a database, and measures the `wanted` ranges of other states. The cluster
/// ID is not set, because a database does not record it.
///
/// # Errors
/// Fails if a page is corrupt or unreadable, or if the `key` bucket is missing.
pub fn measure<R: ReadAt>(db: &Db<R>, wanted: &[RecordRange]) -> Result<Measured> {
    let (facts, bucket) = facts::read_facts_and_key_bucket(db)?;
    let mut sums = RangeSums::new(facts.revision, wanted, db.size() / u64::from(db.page_size()));
    db.walk_bucket(&bucket, &mut |page, node| {
        for finding in sums.examine_leaf(page, node) {
            sums.add(finding);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(sums.finish(&facts))
}

/// A contribution of one leaf to the evidence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LeafFinding {
    /// The puts or the deletions within one slot.
    Records { slot: u16, sum: RecordSum },
    /// The record that a restore writes to raise the revision, which has an empty key.
    Bump(Revision),
    /// The UID in a record of the `kube-system` namespace.
    KubeSystem(Revision, Box<str>),
    /// The keys that the leaf adds.
    Keys(LeafKeys),
}

/// The sums of a database's records between all the revisions at which some range starts or ends.
#[derive(Debug)]
pub(crate) struct RangeSums {
    /// The revisions at which a slot ends, in ascending order. The last slot has no end.
    slot_ends: Vec<Revision>,
    /// The revisions at which one of the database's own ranges may end.
    own_ends: BTreeSet<Revision>,
    wanted: Vec<RecordRange>,
    /// The puts and then the deletions of each slot.
    sums: Vec<RecordSum>,
    last_bump: Option<Revision>,
    kube_system: Option<(Revision, Box<str>)>,
    keys: KeyCount,
}

impl RangeSums {
    /// Creates empty sums for a database of `pages` at revision `expected` or slightly higher.
    pub(crate) fn new(expected: Revision, wanted: &[RecordRange], pages: u64) -> Self {
        let distances = |factor: i64| {
            std::iter::successors(Some(16_i64), move |distance| distance.checked_mul(factor))
                .take_while(|distance| *distance < expected.0)
        };
        let from_newest = distances(2).map(|distance| expected.0 - distance);
        let from_oldest = distances(4).map(|distance| distance + 1);
        let own_ends: BTreeSet<_> = from_oldest.chain(from_newest).map(Revision).collect();

        let wanted: Vec<_> = wanted.iter().take(MAX_WANTED_RANGES).copied().collect();
        let mut ends = own_ends.clone();
        for range in &wanted {
            ends.extend([Revision(range.first.0.saturating_sub(1)), range.last]);
        }

        let sums = vec![RecordSum::default(); (ends.len() + 1) * 2];
        let slot_ends = ends.into_iter().collect();
        let keys = KeyCount::new(pages);
        Self { slot_ends, own_ends, wanted, sums, last_bump: None, kube_system: None, keys }
    }

    /// Returns what a leaf of the `key` bucket contributes if it is in use.
    pub(crate) fn examine_leaf(&self, page: u64, node: &Node<'_>) -> Vec<LeafFinding> {
        let mut findings = Vec::new();
        for row in node.rows().map_while(std::result::Result::ok) {
            let Some(key) = RowKey::parse(row.key) else { continue };
            let index = self.slot_of(key.main) * 2 + usize::from(key.tombstone);
            let Ok(index) = u16::try_from(index) else { continue };

            // Records are sorted, so only the last two sums can belong to this slot.
            let open_sum = findings.iter_mut().rev().take(2).find_map(|finding| match finding {
                LeafFinding::Records { slot, sum } if *slot == index => Some(sum),
                _ => None,
            });
            if let Some(sum) = open_sum {
                sum.add(key, row.value);
            } else {
                let mut sum = RecordSum::default();
                sum.add(key, row.value);
                findings.push(LeafFinding::Records { slot: index, sum });
            }
            findings.extend(find_landmark(key, row.value));
        }
        findings.extend(self.keys.examine_leaf(page, node).map(LeafFinding::Keys));
        findings
    }

    /// Adds the contribution of a leaf that is in use.
    pub(crate) fn add(&mut self, finding: LeafFinding) {
        match finding {
            LeafFinding::Records { slot, sum } => {
                if let Some(total) = self.sums.get_mut(usize::from(slot)) {
                    total.merge(sum);
                }
            }
            LeafFinding::Keys(keys) => self.keys.add(keys),
            LeafFinding::Bump(revision) => self.last_bump = self.last_bump.max(Some(revision)),
            LeafFinding::KubeSystem(revision, uid) => {
                self.kube_system = self.kube_system.take().max(Some((revision, uid)));
            }
        }
    }

    /// Returns the evidence about the database, after all its leaves have been added.
    pub(crate) fn finish(&self, facts: &ImageFacts) -> Measured {
        let mut state = State::new(None, facts.revision, facts.raft_index);
        state.compact_revision = facts.compact_revision;
        state.fingerprint.ranges = self.own_ranges(facts);
        state.fingerprint.finished_compaction = facts.finished_compact;
        state.fingerprint.last_bump = self.last_bump;
        state.fingerprint.unleased_keys = Some(self.keys.finish(facts.finished_compact));
        if let Some((_, uid)) = &self.kube_system {
            state.fingerprint.set_kube_system_uid(uid);
        }

        let measure = |range: &RecordRange| {
            let sum = self.sum(range.first, range.last, range.deletions);
            sum.to_range(range.first, range.last, range.deletions)
        };
        Measured { state, wanted: self.wanted.iter().map(measure).collect() }
    }

    /// Divides all revisions into ranges that each have at least [`MIN_RANGE_RECORDS`] puts.
    fn own_ranges(&self, facts: &ImageFacts) -> Vec<RecordRange> {
        let has_enough = |first, last| self.sum(first, last, false).records >= MIN_RANGE_RECORDS;
        let mut bounds = Vec::new();
        let mut first = Revision::FIRST;
        for &end in self.own_ends.range(..facts.revision) {
            let next = Revision(end.0 + 1);
            if has_enough(first, end) && has_enough(next, facts.revision) {
                bounds.push((first, end));
                first = next;
            }
        }
        bounds.push((first, facts.revision));

        let to_range = |(first, last): (Revision, Revision)| {
            let deletions = facts.compact_revision < Some(first);
            self.sum(first, last, deletions).to_range(first, last, deletions)
        };
        bounds.into_iter().map(to_range).collect()
    }

    /// Returns the sum of the slots that contain the revisions from `first` to `last`.
    fn sum(&self, first: Revision, last: Revision, deletions: bool) -> RecordSum {
        let slots = self.sums.chunks(2).take(self.slot_of(last) + 1).skip(self.slot_of(first));
        let mut total = RecordSum::default();
        for sum in slots.flat_map(|sums| sums.iter().take(1 + usize::from(deletions))) {
            total.merge(*sum);
        }
        total
    }

    fn slot_of(&self, revision: Revision) -> usize {
        self.slot_ends.partition_point(|end| *end < revision)
    }
}

/// Returns the finding for a record that is evidence on its own.
fn find_landmark(row_key: RowKey, message: &[u8]) -> Option<LeafFinding> {
    let key = key_of(message).filter(|_| !row_key.tombstone)?;
    if key.is_empty() {
        return Some(LeafFinding::Bump(row_key.main));
    }

    let prefix = key.strip_suffix(KUBE_SYSTEM_KEY)?;
    PREFIXES.iter().find(|known| known.as_bytes() == prefix)?;
    let record = KeyValue::parse(message)?;
    let uid = Object::plain(record.key, record.value).metadata().uid.clone();
    // A UID has 36 characters. The limit bounds the memory for the copies on free pages.
    (1..=64).contains(&uid.len()).then(|| LeafFinding::KubeSystem(row_key.main, uid.into()))
}
