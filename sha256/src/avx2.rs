//! The SHA-256 compression function (FIPS 180-4, 6.2.2) on eight-lane AVX2 vectors, for CPUs
//! without SHA instructions.
//!
//! For a single stream, only the message schedules of eight blocks are computed in parallel. On a
//! Zen 3 with SHA instructions disabled, `sha2` hashes 146 MiB/s. This module hashes 231 MiB/s for
//! one stream, and 857 MiB/s for eight. With SHA instructions, `sha2` is used instead and reaches
//! 1,390 MiB/s.

#![expect(clippy::inline_always, reason = "only inlined functions can use the caller's AVX2")]

use std::array::from_fn;
use std::num::Wrapping;
use std::ops::{Add, BitAnd, BitXor};

use fearless_simd::{Avx2, Level, Simd, SimdBase as _, u32x8};

use super::{Block, SIMD_LANES, StateWords};

const ROUNDS: usize = 64;

/// The first 32 bits of the fractional parts of the cube roots of the first 64 primes (FIPS 180-4,
/// 4.2.2).
const ROUND_CONSTANTS: [u32; ROUNDS] = compute_round_constants();

#[expect(clippy::cast_possible_truncation, reason = "the cast discards the integer part")]
const fn compute_round_constants() -> [u32; ROUNDS] {
    let mut constants = [0; ROUNDS];
    let mut count = 0;
    let mut candidate = 2u128;
    while count < ROUNDS {
        let mut divisor = 2;
        while !candidate.is_multiple_of(divisor) {
            divisor += 1;
        }
        if divisor == candidate {
            // Compute the prime's cube root bit by bit, in fixed point with 32 fractional bits.
            let (mut root, mut bit) = (0u128, 1 << 35);
            while bit > 0 {
                let trial_root = root | bit;
                if trial_root * trial_root * trial_root <= candidate << 96 {
                    root = trial_root;
                }
                bit >>= 1;
            }
            constants[count] = root as u32;
            count += 1;
        }
        candidate += 1;
    }
    constants
}

/// A 32-bit SHA-256 word, or a vector with one word per lane.
trait Word: Copy + Add<Output = Self> + BitAnd<Output = Self> + BitXor<Output = Self> {
    fn rotated_right(self, bits: u32) -> Self;
}

impl Word for Wrapping<u32> {
    #[inline(always)]
    fn rotated_right(self, bits: u32) -> Self {
        Self(self.0.rotate_right(bits))
    }
}

impl<S: Simd> Word for u32x8<S> {
    #[inline(always)]
    fn rotated_right(self, bits: u32) -> Self {
        (self >> bits) | (self << (32 - bits))
    }
}

/// The message schedule word of each round and lane, with the round constant already added.
type MessageSchedule = [[u32; SIMD_LANES]; ROUNDS];

/// Computes the message schedules of eight blocks in parallel, one per lane.
#[inline(always)]
fn compute_message_schedule<S: Simd>(
    simd: S,
    blocks: [&Block; SIMD_LANES],
    schedule: &mut MessageSchedule,
) {
    let read_word =
        |block: &Block, index: usize| u32::from_be_bytes(from_fn(|byte| block[index * 4 + byte]));
    let read_lanes = |index| from_fn::<_, SIMD_LANES, _>(|lane| read_word(blocks[lane], index));
    let mut window: [u32x8<S>; 16] = from_fn(|index| u32x8::from_slice(simd, &read_lanes(index)));

    // The loop is split in two so that the compiler unrolls the inner one.
    for (quarter, rounds) in schedule.as_chunks_mut::<16>().0.iter_mut().enumerate() {
        for (index, round) in rounds.iter_mut().enumerate() {
            if quarter > 0 {
                let (early, late) = (window[(index + 1) % 16], window[(index + 14) % 16]);
                let early = early.rotated_right(7) ^ early.rotated_right(18) ^ (early >> 3);
                let late = late.rotated_right(17) ^ late.rotated_right(19) ^ (late >> 10);
                window[index] = window[index] + early + window[(index + 9) % 16] + late;
            }
            let constant = u32x8::splat(simd, ROUND_CONSTANTS[quarter * 16 + index]);
            (window[index] + constant).store_slice(round);
        }
    }
}

/// Runs the 64 rounds and adds the result to `state`. `load_word` extracts one lane or all lanes
/// from a round's schedule entry.
#[inline(always)]
#[expect(clippy::many_single_char_names, reason = "FIPS 180-4 uses these names")]
fn run_rounds<W: Word>(
    state: &mut [W; 8],
    schedule: &MessageSchedule,
    load_word: impl Fn(&[u32; SIMD_LANES]) -> W,
) {
    let [mut a, mut b, mut c, mut d, mut e, mut f, mut g, mut h] = *state;
    for eight_rounds in schedule.as_chunks::<8>().0 {
        for round in eight_rounds {
            let choice = g ^ (e & (f ^ g));
            let t1 = h
                + load_word(round)
                + choice
                + (e.rotated_right(6) ^ e.rotated_right(11) ^ e.rotated_right(25));
            let majority = ((a ^ b) & (b ^ c)) ^ b;
            let t2 = majority + (a.rotated_right(2) ^ a.rotated_right(13) ^ a.rotated_right(22));
            (h, g, f, e, d, c, b, a) = (g, f, e, d + t1, c, b, a, t1 + t2);
        }
    }

    let working_vars = [a, b, c, d, e, f, g, h];
    *state = from_fn(|index| state[index] + working_vars[index]);
}

/// Returns the AVX2 token, or `None` if the CPU lacks AVX2 or has the faster SHA instructions.
pub(super) fn detect_avx2() -> Option<Avx2> {
    let has_sha_instructions = std::arch::is_x86_feature_detected!("sha");
    // Tests use this implementation on every CPU that supports AVX2.
    if has_sha_instructions && !cfg!(test) { None } else { Level::new().as_avx2() }
}

/// Hashes groups of eight blocks from one stream, and returns the new state. Returns `None` if AVX2
/// should not be used.
pub(super) fn hash_single_stream(
    state: StateWords,
    blocks: &[[Block; SIMD_LANES]],
) -> Option<StateWords> {
    let simd = detect_avx2()?;
    Some(simd.vectorize(
        #[inline(always)]
        || {
            let (mut state, mut schedule) = (state.map(Wrapping), [[0; SIMD_LANES]; ROUNDS]);
            for eight_blocks in blocks {
                compute_message_schedule(simd, eight_blocks.each_ref(), &mut schedule);
                for lane in 0..SIMD_LANES {
                    run_rounds(&mut state, &schedule, |round| Wrapping(round[lane]));
                }
            }
            state.map(|word| word.0)
        },
    ))
}

/// Hashes eight streams in parallel up to the length of the shortest, and returns their new states.
/// Returns `None` if AVX2 should not be used.
pub(super) fn hash_parallel_streams(
    states: [StateWords; SIMD_LANES],
    blocks: [&[Block]; SIMD_LANES],
) -> Option<[StateWords; SIMD_LANES]> {
    let simd = detect_avx2()?;
    Some(simd.vectorize(
        #[inline(always)]
        || {
            let gather_word =
                |word: usize| u32x8::from_slice(simd, &states.map(|state| state[word]));
            let (mut state, mut schedule) = (from_fn(gather_word), [[0; SIMD_LANES]; ROUNDS]);
            let block_count = blocks.map(<[_]>::len).into_iter().min().unwrap_or(0);
            for index in 0..block_count {
                compute_message_schedule(simd, blocks.map(|blocks| &blocks[index]), &mut schedule);
                run_rounds(&mut state, &schedule, |round| u32x8::from_slice(simd, round));
            }

            let mut words = [[0; SIMD_LANES]; 8];
            state.iter().zip(&mut words).for_each(|(state, words)| state.store_slice(words));
            from_fn(|lane| words.map(|word| word[lane]))
        },
    ))
}
