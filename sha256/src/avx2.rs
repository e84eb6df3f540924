//! The rounds of SHA-256 (FIPS 180-4, 6.2.2) on vectors of eight numbers, for processors that have
//! no instructions for SHA-256. In one stream, only the message schedules of eight blocks are made
//! side by side. On a Zen 3 with these instructions switched off, `sha2` hashes 146 MiB/s, one
//! stream here 231 and eight 857; with them, `sha2` does it all, at 1,390.

#![expect(clippy::inline_always, reason = "a function that is called cannot use wider vectors")]

use std::array::from_fn;
use std::num::Wrapping;
use std::ops::{Add, BitAnd, BitXor};

use fearless_simd::{Avx2, Level, Simd, SimdBase as _, u32x8};

use super::{Block, LANES, Words};

const ROUNDS: usize = 64;

/// The first 32 bits of the fractional parts of the cube roots of the first 64 primes (FIPS 180-4,
/// 4.2.2).
const CONSTANTS: [u32; ROUNDS] = constants();

#[expect(clippy::cast_possible_truncation, reason = "the whole part is cut off")]
const fn constants() -> [u32; ROUNDS] {
    let (mut all, mut found, mut number) = ([0; ROUNDS], 0, 2u128);
    while found < ROUNDS {
        let mut divisor = 2;
        while !number.is_multiple_of(divisor) {
            divisor += 1;
        }
        if divisor == number {
            // The largest number whose cube is not above the prime, both with 32 more bits.
            let (mut root, mut bit) = (0u128, 1 << 35);
            while bit > 0 {
                let larger = root | bit;
                if larger * larger * larger <= number << 96 {
                    root = larger;
                }
                bit >>= 1;
            }
            all[found] = root as u32;
            found += 1;
        }
        number += 1;
    }
    all
}

/// A number, or one of each lane.
trait Word: Copy + Add<Output = Self> + BitAnd<Output = Self> + BitXor<Output = Self> {
    fn rotated(self, by: u32) -> Self;
}

impl Word for Wrapping<u32> {
    #[inline(always)]
    fn rotated(self, by: u32) -> Self {
        Self(self.0.rotate_right(by))
    }
}

impl<S: Simd> Word for u32x8<S> {
    #[inline(always)]
    fn rotated(self, by: u32) -> Self {
        (self >> by) | (self << (32 - by))
    }
}

/// For each round, the message schedule of each lane with the constant added.
type Schedule = [[u32; LANES]; ROUNDS];

#[inline(always)]
fn schedule<S: Simd>(simd: S, blocks: [&Block; LANES], schedule: &mut Schedule) {
    let word = |block: &Block, at: usize| u32::from_be_bytes(from_fn(|byte| block[at * 4 + byte]));
    let lanes = |at| from_fn::<_, LANES, _>(|lane| word(blocks[lane], at));
    let mut last: [u32x8<S>; 16] = from_fn(|at| u32x8::from_slice(simd, &lanes(at)));
    // Two loops, so that the inner one is unrolled.
    for (quarter, rounds) in schedule.as_chunks_mut::<16>().0.iter_mut().enumerate() {
        for (at, round) in rounds.iter_mut().enumerate() {
            if quarter > 0 {
                let (early, late) = (last[(at + 1) % 16], last[(at + 14) % 16]);
                let early = early.rotated(7) ^ early.rotated(18) ^ (early >> 3);
                let late = late.rotated(17) ^ late.rotated(19) ^ (late >> 10);
                last[at] = last[at] + early + last[(at + 9) % 16] + late;
            }
            let constant = u32x8::splat(simd, CONSTANTS[quarter * 16 + at]);
            (last[at] + constant).store_slice(round);
        }
    }
}

#[inline(always)]
#[expect(clippy::many_single_char_names, reason = "the names of the standard")]
fn rounds<W: Word>(
    state: &mut [W; 8],
    schedule: &Schedule,
    scheduled: impl Fn(&[u32; LANES]) -> W,
) {
    let [mut a, mut b, mut c, mut d, mut e, mut f, mut g, mut h] = *state;
    for eight in schedule.as_chunks::<8>().0 {
        for round in eight {
            let choice = g ^ (e & (f ^ g));
            let one =
                h + scheduled(round) + choice + (e.rotated(6) ^ e.rotated(11) ^ e.rotated(25));
            let majority = ((a ^ b) & (b ^ c)) ^ b;
            let two = majority + (a.rotated(2) ^ a.rotated(13) ^ a.rotated(22));
            (h, g, f, e, d, c, b, a) = (g, f, e, d + one, c, b, a, one + two);
        }
    }
    let after = [a, b, c, d, e, f, g, h];
    *state = from_fn(|at| state[at] + after[at]);
}

/// The vectors of this processor, where they are the quickest way.
fn vectors() -> Option<Avx2> {
    let has_instructions = std::arch::is_x86_feature_detected!("sha");
    // Tests take this way on every processor that has it.
    if has_instructions && !cfg!(test) { None } else { Level::new().as_avx2() }
}

/// The state of one stream after more blocks.
pub(super) fn one(state: Words, blocks: &[[Block; LANES]]) -> Option<Words> {
    let simd = vectors()?;
    Some(simd.vectorize(
        #[inline(always)]
        || {
            let (mut state, mut words) = (state.map(Wrapping), [[0; LANES]; ROUNDS]);
            for eight in blocks {
                schedule(simd, eight.each_ref(), &mut words);
                for lane in 0..LANES {
                    rounds(&mut state, &words, |round| Wrapping(round[lane]));
                }
            }
            state.map(|word| word.0)
        },
    ))
}

/// The states of streams after as many blocks as the shortest of them has.
pub(super) fn each(states: [Words; LANES], blocks: [&[Block]; LANES]) -> Option<[Words; LANES]> {
    let simd = vectors()?;
    Some(simd.vectorize(
        #[inline(always)]
        || {
            let of_lanes = |word: usize| u32x8::from_slice(simd, &states.map(|state| state[word]));
            let (mut state, mut words) = (from_fn(of_lanes), [[0; LANES]; ROUNDS]);
            let count = blocks.map(<[_]>::len).into_iter().min().unwrap_or(0);
            for at in 0..count {
                schedule(simd, blocks.map(|blocks| &blocks[at]), &mut words);
                rounds(&mut state, &words, |round| u32x8::from_slice(simd, round));
            }
            let mut words = [[0; LANES]; 8];
            state.iter().zip(&mut words).for_each(|(state, words)| state.store_slice(words));
            from_fn(|lane| words.map(|word| word[lane]))
        },
    ))
}
