//! Runs fuzz targets on stable Rust, with a fixed number of deterministic corpus mutations, in a
//! child process with memory and time limits.
//!
//! Each crate's `fuzz` test includes this file. `ETCDR_TEST_ROUNDS=100` runs 100 times as many
//! inputs. The test fails if a target panics, hangs or exceeds the memory limit. After a panic or
//! hang, it prints how to rerun that input.
#![allow(dead_code, unused_macros, reason = "each test binary uses only part of this module")]
#![allow(
    clippy::print_stderr,
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "this module is only used in tests"
)]

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// A fuzz target and the number of inputs to run it on.
#[derive(Clone, Copy)]
pub(crate) struct Target {
    /// The name shared by the corpus directory and the libFuzzer target.
    pub(crate) name: &'static str,
    /// The function that tests one input, and panics if an invariant is violated.
    pub(crate) run: fn(&[u8]),
    /// The function that repairs an input's checksums, so that the parser reaches the mutated data.
    pub(crate) fix: fn(&mut Vec<u8>),
    /// The number of mutated inputs per round.
    pub(crate) inputs: u64,
}

/// Defines one test per fuzz target. Each entry has the form `module: checksum_fixer,
/// inputs_per_round;`.
macro_rules! targets {
    ($($(#[$attribute:meta])* $name:ident: $fix:expr, $inputs:literal;)*) => { $(
        #[test]
        $(#[$attribute])*
        fn $name() {
            let name = stringify!($name);
            let target = bounded::Target { name, run: $name::run, fix: $fix, inputs: $inputs };
            bounded::bounded(target);
        }
    )* };
}

/// Leaves an input unchanged. Use this as [`Target::fix`] for formats without checksums.
#[allow(clippy::ptr_arg, reason = "the signature must match `Target::fix`")]
pub(crate) fn nothing_to_fix(_: &mut Vec<u8>) {}

/// The environment variable that marks the child process. A numeric value selects a single input.
const CHILD_ENV_VAR: &str = "ETCDR_FUZZ_CHILD";
/// The child's address space limit, which also counts memory that is allocated but never touched.
const MAX_ADDRESS_SPACE_KIB: u64 = 3 << 20;
/// The limit on the child's peak resident memory, which is the documented bound for verification.
const MAX_MEMORY_KIB: u64 = 256 << 10;
/// The timeout for one input. It is generous because test hosts may be busy, and a real hang
/// exceeds any timeout.
const INPUT_TIMEOUT: Duration = Duration::from_secs(20);
/// The spacing of stretched inputs: one in this many is grown to the maximum size.
const STRETCH_INTERVAL: u64 = 200;
const MAX_INPUT_BYTES: usize = 1 << 20;

/// Runs a target's bounded test. The parent process starts a child, which runs the inputs.
pub(crate) fn bounded(target: Target) {
    match std::env::var(CHILD_ENV_VAR) {
        Ok(selection) => run_inputs(target, selection.parse().ok()),
        Err(_) => run_in_child(target),
    }
}

fn round_count() -> u64 {
    std::env::var("ETCDR_TEST_ROUNDS").ok().and_then(|text| text.parse().ok()).unwrap_or(1)
}

/// Reruns the current test in a child process with memory and time limits, and asserts that it
/// succeeds.
#[expect(clippy::disallowed_methods, reason = "the test reruns itself with resource limits")]
fn run_in_child(target: Target) {
    let test_binary = std::env::current_exe().expect("the path of this test");
    let thread = std::thread::current();
    let test_name = thread.name().expect("libtest names the thread after the test");
    let script = format!("ulimit -v {MAX_ADDRESS_SPACE_KIB}; exec \"$0\" \"$@\"");
    let mut child = std::process::Command::new("/bin/sh")
        .args(["-c", &script])
        .arg(test_binary)
        .args([test_name, "--exact", "--include-ignored", "--nocapture", "--test-threads", "1"])
        .env(CHILD_ENV_VAR, "all")
        .stdout(Stdio::piped())
        .spawn()
        .expect("a shell");

    // The child enforces a timeout per input. This overall timeout is a fallback.
    let timeout =
        INPUT_TIMEOUT * u32::try_from(round_count()).unwrap_or(u32::MAX).saturating_add(30);
    let started = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait().expect("the child's state") {
            break status;
        }
        if started.elapsed() > timeout {
            let _ = child.kill();
            let _ = child.wait();
            panic!("{}: still running after {timeout:?}", target.name);
        }
        std::thread::sleep(Duration::from_millis(20));
    };
    assert!(status.success(), "{}: {status}; see above", target.name);

    let summary = std::io::read_to_string(child.stdout.take().expect("stdout is piped")).unwrap();
    assert!(summary.contains(" 1 passed;"), "the test did not run: {summary}");
}

/// Runs the target on its corpus and the mutated inputs, or only on input number `only_input`.
fn run_inputs(target: Target, only_input: Option<u64>) {
    let corpus = corpus(target.name);
    assert!(!corpus.is_empty(), "{}: there is no corpus", target.name);

    let input_count = corpus.len() as u64 + target.inputs * round_count();
    let (first, end) = only_input.map_or((0, input_count), |number| (number, number + 1));
    let current_input = Arc::new(AtomicU64::new(first));
    spawn_hang_watchdog(target.name, Arc::clone(&current_input), end);

    for number in first..end {
        current_input.store(number, Ordering::Relaxed);
        let input = generate_input(target, &corpus, number);
        let outcome = std::panic::catch_unwind(|| (target.run)(&input));
        if outcome.is_err() {
            let file = std::env::temp_dir().join(format!("etcdr-fuzz-{}-{number}", target.name));
            let _ = std::fs::write(&file, &input);
            panic!(
                "{} fails at input {number}, kept in {}; {CHILD_ENV_VAR}={number} runs it again",
                target.name,
                file.display()
            );
        }
    }
    current_input.store(end, Ordering::Relaxed);

    let peak_kib = peak_memory_kib();
    assert!(peak_kib < MAX_MEMORY_KIB, "{} has used {peak_kib} KiB of memory", target.name);
}

/// Starts a thread that aborts the process if a single input exceeds [`INPUT_TIMEOUT`]. The thread
/// exits when `current_input` reaches `end`.
fn spawn_hang_watchdog(name: &'static str, current_input: Arc<AtomicU64>, end: u64) {
    std::thread::spawn(move || {
        let mut last_number = u64::MAX;
        let mut last_progress = Instant::now();
        loop {
            std::thread::sleep(Duration::from_millis(200));
            let number = current_input.load(Ordering::Relaxed);
            if number == end {
                return;
            }

            if number != last_number {
                last_number = number;
                last_progress = Instant::now();
            } else if last_progress.elapsed() > INPUT_TIMEOUT {
                eprintln!("{name} hangs at input {number}; {CHILD_ENV_VAR}={number} runs it again");
                std::process::abort();
            }
        }
    });
}

/// Returns this process's peak resident memory, or 0 if Linux's `/proc` is unavailable.
fn peak_memory_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    line.and_then(|line| line.trim().split(' ').next()?.parse().ok()).unwrap_or(0)
}

/// Reads the files of a target's corpus, sorted by name.
pub(crate) fn corpus(name: &str) -> Vec<Vec<u8>> {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut dirs = package.ancestors().map(|dir| dir.join("tests/fuzz/corpus"));
    let dir = dirs.find(|dir| dir.is_dir()).expect("the corpus").join(name);
    let entries = dir.read_dir().into_iter().flatten().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths.iter().map(|path| std::fs::read(path).expect("a file of the corpus")).collect()
}

/// Returns the input with the given number. The lowest numbers are the unmodified corpus files, and
/// the rest are deterministic mutations of them.
fn generate_input(target: Target, corpus: &[Vec<u8>], number: u64) -> Vec<u8> {
    if let Some(seed) = usize::try_from(number).ok().and_then(|number| corpus.get(number)) {
        return seed.clone();
    }

    let name_hash =
        target.name.bytes().fold(0, |hash: u64, byte| hash.rotate_left(7) ^ u64::from(byte));
    let mut rng = Rng(name_hash ^ number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let mut input = pick_seed(corpus, &mut rng).clone();

    if number.is_multiple_of(STRETCH_INTERVAL) {
        stretch(&mut input, &mut rng);
        return input;
    }

    for _ in 0..=rng.below(6) {
        mutate(&mut input, corpus, &mut rng);
    }
    input.truncate(MAX_INPUT_BYTES);
    if rng.below(2) == 0 {
        (target.fix)(&mut input);
    }
    input
}

fn pick_seed<'a>(corpus: &'a [Vec<u8>], rng: &mut Rng) -> &'a Vec<u8> {
    &corpus[rng.below(corpus.len())]
}

/// A SplitMix64 random number generator, which yields the same sequence for a seed on every
/// platform.
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a random number in `0..limit`, or 0 if `limit` is 0.
    pub(crate) fn below(&mut self, limit: usize) -> usize {
        usize::try_from(self.next() % (limit.max(1) as u64)).unwrap_or(0)
    }
}

/// Integer boundary values that often expose parser bugs.
const BOUNDARY_VALUES: [u64; 16] = [
    0,
    1,
    2,
    7,
    0x7f,
    0x80,
    0xff,
    0x100,
    0xfff,
    0x7fff,
    0xffff,
    0x7fff_ffff,
    0xffff_ffff,
    0x7fff_ffff_ffff_ffff,
    0xffff_ffff_ffff_ffff,
    0x00ff_ffff_ffff_ffff,
];

/// Applies one random mutation to `input`.
fn mutate(input: &mut Vec<u8>, corpus: &[Vec<u8>], rng: &mut Rng) {
    let len = input.len();
    let offset = rng.below(len);
    match rng.below(10) {
        0 | 1 => flip_bit(input, offset, rng),
        2 => overwrite(input, offset, &[(rng.next() & 0xff) as u8]),
        3 | 4 => overwrite_integer(input, offset, rng),
        5 => input.truncate(offset),
        6 => {
            let fragment = random_block(input, rng);
            let offset = rng.below(input.len() + 1);
            drop(input.splice(offset..offset, fragment));
        }
        7 => {
            let fragment = random_block(input, rng);
            overwrite(input, offset, &fragment);
        }
        8 => {
            let other = pick_seed(corpus, rng);
            let cut = rng.below(other.len());
            input.truncate(offset);
            input.extend_from_slice(&other[cut..]);
        }
        _ => {
            let end = offset.saturating_add(rng.below(64)).min(len);
            drop(input.drain(offset..end));
        }
    }
}

/// Repeats a fragment of the input until the input reaches the maximum size, which exposes
/// superlinear time or memory use. In text, fragments usually run from comma to comma, so that many
/// of them are valid.
fn stretch(input: &mut Vec<u8>, rng: &mut Rng) {
    let commas: Vec<_> = (1..input.len()).filter(|offset| input[offset - 1] == b',').collect();
    let (start, end) = match &commas[..] {
        [_, _, ..] if rng.below(4) > 0 => {
            (commas[rng.below(commas.len())], commas[rng.below(commas.len())])
        }
        _ => {
            let start = rng.below(input.len());
            (start, start + 1 + rng.below(32))
        }
    };

    let (start, end) = (start.min(end), start.max(end).min(input.len()));
    let fragment = input[start..end].to_vec();
    let rest = input.split_off(end);
    if !fragment.is_empty() {
        let repeat_count =
            MAX_INPUT_BYTES.saturating_sub(input.len() + rest.len()) / fragment.len();
        (0..repeat_count).for_each(|_| input.extend_from_slice(&fragment));
    }
    input.extend_from_slice(&rest);
}

fn flip_bit(input: &mut [u8], offset: usize, rng: &mut Rng) {
    if let Some(byte) = input.get_mut(offset) {
        *byte ^= 1 << rng.below(8);
    }
}

/// Overwrites an integer field with a value near a boundary, or with the input's length.
fn overwrite_integer(input: &mut [u8], offset: usize, rng: &mut Rng) {
    let width = [1, 2, 4, 8][rng.below(4)];
    let offset = if rng.below(2) == 0 { offset - offset % width } else { offset };
    let boundary = BOUNDARY_VALUES[rng.below(BOUNDARY_VALUES.len())]
        .wrapping_add(rng.next() % 3)
        .wrapping_sub(1);
    let value = if rng.below(4) == 0 { input.len() as u64 } else { boundary };

    let little_endian = value.to_le_bytes();
    let big_endian = value.to_be_bytes();
    let bytes = if rng.below(3) == 0 { &big_endian[8 - width..] } else { &little_endian[..width] };
    overwrite(input, offset, bytes);
}

fn overwrite(input: &mut [u8], offset: usize, bytes: &[u8]) {
    input
        .iter_mut()
        .skip(offset)
        .zip(bytes)
        .for_each(|(destination, source)| *destination = *source);
}

/// Copies a random aligned block from the input, often a whole sector or page.
fn random_block(input: &[u8], rng: &mut Rng) -> Vec<u8> {
    let size = [8, 16, 64, 512, 1024, 4096][rng.below(6)];
    let blocks = input.len() / size;
    let offset = rng.below(blocks.max(1)) * size;
    input.iter().skip(offset).take(size).copied().collect()
}
