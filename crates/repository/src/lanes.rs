//! Computes the SHA-256 of chunks in eight lanes. One hash is sequential, but eight chunks can be
//! hashed side by side.

use std::collections::VecDeque;

use etcdr_schemas::{RunningSha256, Sha256Digest, Sha256State};

use crate::buffers::BufferPool;
use crate::known_digests::Fingerprint;

pub(crate) const LANES: usize = Sha256State::SECTIONS;
/// With fewer lanes in use, hashing them in turn is as fast.
const MIN_USEFUL_LANES: usize = 3;
/// The size of a SHA-256 input block.
const BLOCK_BYTES: usize = 64;

/// Hashes up to eight `chunks` side by side, so that their verification only has to recognize them.
/// Does nothing unless they have the same size, in whole blocks.
pub(crate) fn remember_digests(chunks: &[&[u8]]) {
    let start = RunningSha256::new();
    let lanes: Vec<_> = chunks.iter().map(|chunk| (&start, *chunk)).collect();
    for (chunk, end) in chunks.iter().zip(hash_together(&lanes).into_iter().flatten()) {
        let mut hasher = SectionHasher::default();
        hasher.add_hashed(chunk, end);
        hasher.finish(&[]);
    }
}

/// Returns the state of each hasher after its section, or `None` if there are too few lanes, or if
/// the sections do not have the same number of whole blocks.
fn hash_together(lanes: &[(&RunningSha256, &[u8])]) -> Option<[Sha256State; LANES]> {
    let len = lanes.first()?.1.len();
    let is_even = len.is_multiple_of(BLOCK_BYTES) && lanes.iter().all(|lane| lane.1.len() == len);
    if lanes.len() < MIN_USEFUL_LANES || !is_even {
        return None;
    }

    let mut starts = Vec::new();
    let mut sections = Vec::new();
    // Unused lanes repeat the work of others.
    for (hasher, section) in lanes.iter().cycle().take(LANES) {
        starts.push(hasher.state()?);
        sections.push(*section);
    }
    Some(Sha256State::advance_sections(starts.try_into().ok()?, sections.try_into().ok()?))
}

/// A hasher whose digest the read-back can recognize.
#[derive(Default)]
struct SectionHasher {
    hasher: RunningSha256,
    fingerprint: Fingerprint,
    sections: usize,
}

impl SectionHasher {
    fn add(&mut self, section: &[u8]) {
        self.count(section);
        self.hasher.update(section);
    }

    /// Adds a section that has been hashed from the current state to `end`.
    fn add_hashed(&mut self, section: &[u8], end: Sha256State) {
        self.count(section);
        self.hasher.skip(section.len() as u64, end);
    }

    fn count(&mut self, section: &[u8]) {
        self.sections += 1;
        self.fingerprint.add(section);
    }

    fn finish(mut self, rest: &[u8]) -> Sha256Digest {
        self.add(rest);
        let digest = self.hasher.finish();
        self.fingerprint.remember(digest);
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

        if chunk.hasher.sections + chunk.sections.len() == LANES {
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
        let lanes = self.lanes.iter();
        let lanes = lanes.map(|it| Some((&it.hasher.hasher, it.sections.front()?.as_slice())));
        hash_together(&lanes.collect::<Option<Vec<_>>>()?)
    }

    /// Returns the digests in order, including that of a shorter last chunk.
    pub(crate) fn finish(mut self) -> Vec<Sha256Digest> {
        while !self.lanes.is_empty() {
            self.advance_lanes();
        }
        let Lane { mut hasher, sections } = self.partial_chunk;
        sections.iter().for_each(|section| hasher.add(section));
        if hasher.sections > 0 || !self.partial_section.is_empty() {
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
    fn digests_are_remembered_only_for_enough_chunks_of_equal_blocks() {
        let cases: [(&[usize], bool); 6] = [
            (&[640; 8], true),
            (&[640; 3], true),
            (&[640; 2], false),
            (&[641; 8], false),
            (&[640, 640, 704], false),
            (&[], false),
        ];
        for (case, (lengths, is_remembered)) in (0..).zip(cases) {
            let chunk = |(lane, len): (u8, &usize)| [vec![case; len - 1], vec![lane]].concat();
            let chunks: Vec<_> = (0..).zip(lengths).map(chunk).collect();
            remember_digests(&chunks.iter().map(Vec::as_slice).collect::<Vec<_>>());

            for chunk in &chunks {
                let is_known = crate::known_digests::is_known(chunk, Sha256Digest::of(chunk));
                assert_eq!(is_known, is_remembered, "{lengths:?}");
            }
        }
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

                for (chunk, digest) in bytes.as_chunks::<CHUNK>().0.iter().zip(&expected) {
                    assert!(crate::known_digests::is_known(chunk, *digest));
                }
            }
        }
    }
}
