//! Tests the `semantic` verification level and the MVCC view against a model and injected defects.

mod histories;
mod model;
mod planted;

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use etcdr_restore_engine::Error;
use etcdr_restore_engine::bolt::ScanBudget;
use etcdr_restore_engine::semantic::{DatabaseVerdict, examine, examine_stream, examine_with};
use etcdr_restore_engine::stream::{ExpectedChecksum, HashVerifier};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::{NoProgress, Progress, ReadAt, Sha256Digest};

use crate::support::{etcd_database, meta_rows, pod_records, put_record};

/// A directory on disk for scratch files. The system's temporary directory may be in memory.
const SCRATCH_DIR: &str = env!("CARGO_TARGET_TMPDIR");

/// A memory budget so small that nearly all data spills to scratch files.
const TINY_BUDGET: ScanBudget = ScanBudget { workers: 2, answers: 1 << 20, table: 0 };

/// Runs the single-pass check with a normal and a tiny memory budget, and asserts that both agree.
/// Returns `None` if one pass is not enough.
fn examine_streaming(bytes: &[u8], manifest: Option<&Manifest>) -> Option<DatabaseVerdict> {
    let in_memory = examine_streaming_with(bytes, manifest, 2.into(), None);
    let spilled = examine_streaming_with(bytes, manifest, TINY_BUDGET, Some(SCRATCH_DIR.as_ref()));
    assert_eq!(format!("{spilled:?}"), format!("{in_memory:?}"));
    in_memory
}

fn examine_streaming_with(
    bytes: &[u8],
    manifest: Option<&Manifest>,
    budget: ScanBudget,
    scratch_dir: Option<&Path>,
) -> Option<DatabaseVerdict> {
    let chunks = &mut bytes.chunks(64 << 10).map(|chunk| Ok(Bytes::copy_from_slice(chunk)));
    let size = bytes.len() as u64;
    let sha256 = Sha256Digest::from_bytes([0; 32]);
    let expected = Some(ExpectedChecksum { size, sha256, checked: HashVerifier::ByReader });
    examine_stream(chunks, expected, &bytes, manifest, budget, scratch_dir, &NoProgress).unwrap().1
}

/// Runs the `semantic` level with random access. Asserts that the single-pass check agrees, if it
/// has a result.
pub(crate) fn examine_both(
    bytes: &[u8],
    manifest: Option<&Manifest>,
    workers: usize,
) -> DatabaseVerdict {
    let examined = examine(bytes, manifest, workers, &NoProgress).unwrap();
    if let Some(streamed) = examine_streaming(bytes, manifest) {
        assert_eq!(format!("{streamed:?}"), format!("{examined:?}"));
    }
    examined
}

#[test]
fn valid_database_is_verified_in_one_pass() {
    let db = etcd_database(4096, pod_records(300, 5000), meta_rows(9));
    assert_eq!(
        format!("{:?}", examine_streaming(&db, None).unwrap()),
        format!("{:?}", examine_both(&db, None, 1))
    );
}

/// A reader that counts the bytes read from it.
struct CountingReader<'a> {
    bytes: &'a [u8],
    bytes_read: AtomicUsize,
}

impl ReadAt for CountingReader<'_> {
    fn size(&self) -> u64 {
        self.bytes.size()
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.bytes_read.fetch_add(buf.len(), Ordering::Relaxed);
        self.bytes.read_exact_at(buf, offset)
    }
}

#[test]
fn scratch_file_avoids_rereading_keys_that_exceed_the_memory_budget() {
    let first_version = |main: i64| {
        let (row, mut message) = put_record(main, 0, &format!("/keys/{main}"), &[b'v'; 200]);
        for (field, number) in [(2, main), (3, main), (4, 1)] {
            prost::encoding::int64::encode(field, &number, &mut message);
        }
        (row, message)
    };
    let db = etcd_database(4096, (2..20_000).map(first_version).collect(), meta_rows(9));

    let expected = format!("{:?}", examine(db.as_slice(), None, 2, &NoProgress).unwrap());
    for (dir, reads_once) in
        [(Some(SCRATCH_DIR), true), (Some("/no/such/directory"), false), (None, false)]
    {
        let image = CountingReader { bytes: &db, bytes_read: AtomicUsize::new(0) };
        let examined =
            examine_with(&image, None, TINY_BUDGET, dir.map(Path::new), &NoProgress).unwrap();
        assert_eq!(format!("{examined:?}"), expected);
        assert_eq!(image.bytes_read.into_inner() < 2 * db.len(), reads_once, "{dir:?}");
    }

    // In the streaming check, spilling a leaf's summary to the scratch file causes no extra reads.
    let count_bytes_read = |budget, dir: Option<&Path>| {
        let image = CountingReader { bytes: &db, bytes_read: AtomicUsize::new(0) };
        let chunks = &mut db.chunks(64 << 10).map(|chunk| Ok(Bytes::copy_from_slice(chunk)));
        let (_, examined) =
            examine_stream(chunks, None, &image, None, budget, dir, &NoProgress).unwrap();
        assert_eq!(format!("{:?}", examined.unwrap()), expected);
        image.bytes_read.into_inner()
    };

    let in_memory = count_bytes_read(2.into(), None);
    assert!(in_memory < db.len() / 10, "{in_memory}");
    assert_eq!(count_bytes_read(TINY_BUDGET, Some(SCRATCH_DIR.as_ref())), in_memory);
}

/// A progress reporter that interrupts the work after `max_polls` cancellation checks.
struct InterruptingProgress {
    polls: AtomicUsize,
    max_polls: usize,
}

impl Progress for InterruptingProgress {
    fn begin(&self, _: &'static str, _: Option<u64>) {}
    fn advance(&self, _: u64) {}
    fn end(&self) {}
    fn go_on(&self) -> io::Result<()> {
        let polls = self.polls.fetch_add(1, Ordering::Relaxed);
        if polls < self.max_polls { Ok(()) } else { Err(io::ErrorKind::Interrupted.into()) }
    }
}

/// Keys that do not fit in the table need extra passes, and time limits must apply to those too.
#[test]
fn every_pass_can_be_interrupted() {
    let db = etcd_database(4096, pod_records(3000, 20), meta_rows(9));
    let run = |table: usize, max_polls: usize| {
        let progress = InterruptingProgress { polls: AtomicUsize::new(0), max_polls };
        let budget = ScanBudget { table, ..ScanBudget::from(1) };
        let examined = examine(db.as_slice(), None, budget, &progress);
        (examined, progress.polls.into_inner())
    };

    let (one_pass, one_pass_polls) = run(48 << 20, usize::MAX);
    let (multi_pass, multi_pass_polls) = run(0, usize::MAX);
    let keys = |examined: Result<_, Error>| -> u64 {
        let examined: DatabaseVerdict = examined.unwrap();
        examined.semantic.unwrap().contents.unwrap().live.keys
    };
    assert_eq!(keys(one_pass), keys(multi_pass));
    assert!(multi_pass_polls > one_pass_polls, "{multi_pass_polls} {one_pass_polls}");
    for max_polls in [0, one_pass_polls / 2, one_pass_polls, multi_pass_polls - 1] {
        assert!(matches!(run(0, max_polls).0, Err(Error::Read { .. })), "{max_polls}");
    }
}
