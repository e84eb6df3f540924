//! Computes the SHA-256 of chunks and segments in eight lanes.
//!
//! One hash is sequential, but the lanes can be filled in two ways. A save hashes eight chunks side
//! by side. And bytes that this process has hashed before, as in a read-back or a second pass, are
//! hashed in eight sections, each from the state that the first hash had there.

use std::array::from_fn;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use etcdr_schemas::{RunningSha256, Sha256Digest, Sha256State};

use crate::buffers::BufferPool;

const LANES: usize = Sha256State::SECTIONS;
/// With fewer lanes in use, hashing them in turn is as fast.
const MIN_USEFUL_LANES: usize = 3;
const SHA256_BLOCK_BYTES: usize = 64;
/// The size below which a second hash is too cheap to remember states for.
const MIN_REMEMBERED_BYTES: usize = 256 << 10;
/// The number of digests whose states are remembered. They cover 16 GiB of chunks, and take 2 MB.
const MAX_REMEMBERED_DIGESTS: usize = 4096;

/// The state at the start of each section.
type SectionStates = [Sha256State; LANES];

/// Returns the states that led to each recent digest. They affect only speed, never a result.
fn remembered() -> MutexGuard<'static, BTreeMap<Sha256Digest, SectionStates>> {
    static STATES: Mutex<BTreeMap<Sha256Digest, SectionStates>> = Mutex::new(BTreeMap::new());
    STATES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the SHA-256 of `bytes`. This is faster if it is `expected`, and was computed before.
pub(crate) fn digest_expecting(bytes: &[u8], expected: Sha256Digest) -> Sha256Digest {
    if bytes.len() < MIN_REMEMBERED_BYTES {
        return Sha256Digest::of(bytes);
    }
    let states = remembered().get(&expected).copied();
    states.and_then(|states| digest_from_states(bytes, states)).unwrap_or_else(|| {
        let (sections, rest) = split_into_sections(bytes);
        let mut hasher = SectionHasher::default();
        sections.into_iter().for_each(|section| hasher.add(section));
        hasher.finish(rest)
    })
}

/// Returns the SHA-256 of `bytes`, or `None` if its sections do not lead from state to state.
fn digest_from_states(bytes: &[u8], states: SectionStates) -> Option<Sha256Digest> {
    let (sections, rest) = split_into_sections(bytes);
    let ends = Sha256State::advance_sections(states, sections);
    let mut hasher = RunningSha256::new();
    for ((start, end), section) in states.into_iter().zip(ends).zip(sections) {
        if hasher.state() != Some(start) {
            return None;
        }
        hasher.skip(section.len() as u64, end);
    }
    hasher.update(rest);
    Some(hasher.finish())
}

/// Returns equal sections of whole blocks, and the few bytes that follow them.
fn split_into_sections(mut bytes: &[u8]) -> ([&[u8]; LANES], &[u8]) {
    let len = bytes.len() / LANES / SHA256_BLOCK_BYTES * SHA256_BLOCK_BYTES;
    let sections = from_fn(|_| bytes.split_off(..len).unwrap_or_default());
    (sections, bytes)
}

/// A hasher that remembers the states between the sections of its input.
#[derive(Default)]
struct SectionHasher {
    hasher: RunningSha256,
    states: Vec<Sha256State>,
}

impl SectionHasher {
    fn add(&mut self, section: &[u8]) {
        self.states.extend(self.hasher.state());
        self.hasher.update(section);
    }

    /// Adds a section that has been hashed from the current state to `end`.
    fn add_hashed(&mut self, section: &[u8], end: Sha256State) {
        self.states.extend(self.hasher.state());
        self.hasher.skip(section.len() as u64, end);
    }

    fn finish(mut self, rest: &[u8]) -> Sha256Digest {
        self.hasher.update(rest);
        let digest = self.hasher.finish();
        if let Ok(states) = self.states.try_into() {
            let mut remembered = remembered();
            if remembered.len() >= MAX_REMEMBERED_DIGESTS {
                remembered.clear();
            }
            remembered.insert(digest, states);
        }
        digest
    }
}

/// A chunk, with the sections that have not been hashed yet.
#[derive(Default)]
struct Lane {
    hasher: SectionHasher,
    sections: VecDeque<Vec<u8>>,
}

/// Computes the digest of each chunk of a stream.
///
/// Each completed chunk advances itself and the seven before it by one section. The waiting
/// sections therefore add up to four and a half chunks instead of eight.
pub(crate) struct ChunkDigests {
    section_bytes: usize,
    /// Whether sections wait for other chunks. If not, each is hashed at once.
    uses_lanes: bool,
    partial_section: Vec<u8>,
    partial_chunk: Lane,
    lanes: VecDeque<Lane>,
    buffers: BufferPool,
    digests: Vec<Sha256Digest>,
}

impl ChunkDigests {
    /// Creates a hasher for chunks of `chunk_bytes`, which must be a multiple of 512.
    pub(crate) fn new(chunk_bytes: usize) -> Self {
        Self {
            section_bytes: chunk_bytes / LANES,
            uses_lanes: Sha256State::has_fast_sections(),
            partial_section: Vec::new(),
            partial_chunk: Lane::default(),
            lanes: VecDeque::new(),
            buffers: BufferPool::new(LANES),
            digests: Vec::new(),
        }
    }

    pub(crate) fn update(&mut self, mut bytes: &[u8]) {
        while let Some(end) = bytes.split_off(..self.section_bytes - self.partial_section.len()) {
            self.partial_section.extend_from_slice(end);
            self.complete_section();
        }
        self.partial_section.extend_from_slice(bytes);
    }

    fn complete_section(&mut self) {
        let chunk = &mut self.partial_chunk;
        if self.uses_lanes {
            let next = self.buffers.take(self.section_bytes);
            chunk.sections.push_back(std::mem::replace(&mut self.partial_section, next));
        } else {
            chunk.hasher.add(&self.partial_section);
            self.partial_section.clear();
        }

        if chunk.hasher.states.len() + chunk.sections.len() == LANES {
            self.lanes.push_back(std::mem::take(chunk));
            self.advance_lanes();
        }
    }

    /// Hashes the next section of every lane, and finishes the first lane if it has no more.
    fn advance_lanes(&mut self) {
        let mut ends = self.hash_next_sections_together().into_iter().flatten();
        for Lane { hasher, sections } in &mut self.lanes {
            let Some(section) = sections.pop_front() else { continue };
            match ends.next() {
                Some(end) => hasher.add_hashed(&section, end),
                None => hasher.add(&section),
            }
            self.buffers.recycle(section);
        }

        if self.lanes.front().is_some_and(|lane| lane.sections.is_empty()) {
            self.digests.extend(self.lanes.pop_front().map(|lane| lane.hasher.finish(&[])));
        }
    }

    /// Returns each lane's state after its next section, unless there are too few lanes.
    fn hash_next_sections_together(&self) -> Option<[Sha256State; LANES]> {
        if self.lanes.len() < MIN_USEFUL_LANES {
            return None;
        }
        let mut starts = Vec::new();
        let mut sections = Vec::new();
        // Unused lanes repeat the work of others.
        for lane in self.lanes.iter().cycle().take(LANES) {
            starts.push(lane.hasher.hasher.state()?);
            sections.push(lane.sections.front()?.as_slice());
        }
        Some(Sha256State::advance_sections(starts.try_into().ok()?, sections.try_into().ok()?))
    }

    /// Returns the digests in order, including that of a shorter last chunk.
    pub(crate) fn finish(mut self) -> Vec<Sha256Digest> {
        while !self.lanes.is_empty() {
            self.advance_lanes();
        }
        let Lane { mut hasher, sections } = self.partial_chunk;
        sections.iter().for_each(|section| hasher.add(section));
        if !hasher.states.is_empty() || !self.partial_section.is_empty() {
            self.digests.push(hasher.finish(&self.partial_section));
        }
        self.digests
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn distinct_bytes(len: usize) -> Vec<u8> {
        (0u32..).flat_map(u32::to_le_bytes).take(len).collect()
    }

    #[test]
    fn chunk_digests_are_right_for_any_length_and_hold_few_sections() {
        const CHUNK: usize = 1024;
        let lengths = [0, 1, 2, 3, 7, 8, 9, 20]
            .into_iter()
            .flat_map(|chunks| [0, 1, 128, CHUNK - 1].map(|rest| chunks * CHUNK + rest));
        for len in lengths {
            let bytes = distinct_bytes(len);
            let expected: Vec<_> = bytes.chunks(CHUNK).map(Sha256Digest::of).collect();
            for (uses_lanes, step) in [(true, 100), (true, 5000), (false, 100), (false, 5000)] {
                let mut hasher = ChunkDigests { uses_lanes, ..ChunkDigests::new(CHUNK) };
                for part in bytes.chunks(step) {
                    hasher.update(part);
                    let waiting: usize = hasher.lanes.iter().map(|it| it.sections.len()).sum();
                    assert!(waiting <= if uses_lanes { 28 } else { 0 }, "{waiting}");
                }
                assert_eq!(hasher.finish(), expected, "{len} {uses_lanes} {step}");

                for (chunk, digest) in bytes.chunks_exact(CHUNK).zip(&expected) {
                    let states = remembered().remove(digest).unwrap();
                    assert_eq!(digest_from_states(chunk, states), Some(*digest));
                }
            }
        }
    }

    #[test]
    fn remembered_states_hide_no_change_of_the_bytes() {
        let bytes = distinct_bytes(MIN_REMEMBERED_BYTES + 77);
        let digest = Sha256Digest::of(&bytes);
        assert_eq!(digest_expecting(&bytes, digest), digest);
        let states = remembered()[&digest];
        assert_eq!(digest_from_states(&bytes, states), Some(digest));

        let flipped = (0..=LANES).map(|section| {
            let mut changed = bytes.clone();
            changed[section * MIN_REMEMBERED_BYTES / LANES] ^= 1;
            changed
        });
        let resized = [0, 78, 512].map(|extra| distinct_bytes(MIN_REMEMBERED_BYTES + extra));
        for (case, changed) in flipped.chain(resized).enumerate() {
            assert_eq!(digest_expecting(&changed, digest), Sha256Digest::of(&changed), "{case}");
        }
    }
}
