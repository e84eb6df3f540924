//! Level `semantic`, and the view that it uses, against models and planted defects.
mod histories;
mod model;
mod planted;

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use etcdr_restore_engine::Error;
use etcdr_restore_engine::bolt::ScanBudget;
use etcdr_restore_engine::semantic::{Examined, content_and_rows, examine, examine_with};
use etcdr_restore_engine::stream::{Checked, Expected};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::{Hidden, Progress, ReadAt, Sha256Digest};

use crate::support::{etcd, many, meta, put};

/// On a disk: the directory for temporary files may be in memory.
const SCRATCH: &str = env!("CARGO_TARGET_TMPDIR");

/// So little memory that nearly all goes into scratch files.
const TIGHT: ScanBudget = ScanBudget { workers: 2, answers: 1 << 20, table: 0 };

fn in_one_pass(bytes: &[u8], manifest: Option<&Manifest>) -> Option<Examined> {
    let once = in_one_pass_with(bytes, manifest, 2.into(), None);
    let spilled = in_one_pass_with(bytes, manifest, TIGHT, Some(SCRATCH.as_ref()));
    assert_eq!(format!("{spilled:?}"), format!("{once:?}"));
    once
}

fn in_one_pass_with(
    bytes: &[u8],
    manifest: Option<&Manifest>,
    budget: ScanBudget,
    scratch_dir: Option<&Path>,
) -> Option<Examined> {
    let chunks = &mut bytes.chunks(64 << 10).map(|chunk| Ok(Bytes::copy_from_slice(chunk)));
    let (size, sha256) = (bytes.len() as u64, Sha256Digest::from_bytes([0; 32]));
    let expected = Some(Expected { size, sha256, checked: Checked::ByReader });
    content_and_rows(chunks, expected, &bytes, manifest, budget, scratch_dir, &Hidden).unwrap().1
}

/// Level `semantic`. Where one pass has a result, it is the same.
pub(crate) fn examine_both(bytes: &[u8], manifest: Option<&Manifest>, workers: usize) -> Examined {
    let examined = examine(bytes, manifest, workers, &Hidden).unwrap();
    if let Some(once) = in_one_pass(bytes, manifest) {
        assert_eq!(format!("{once:?}"), format!("{examined:?}"));
    }
    examined
}

#[test]
fn a_sound_database_takes_one_pass() {
    let db = etcd(4096, many(300, 5000), meta(9));
    assert_eq!(
        format!("{:?}", in_one_pass(&db, None).unwrap()),
        format!("{:?}", examine_both(&db, None, 1))
    );
}

/// Counts the bytes that are read.
struct Counted<'a>(&'a [u8], AtomicUsize);

impl ReadAt for Counted<'_> {
    fn size(&self) -> u64 {
        self.0.size()
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.1.fetch_add(buf.len(), Ordering::Relaxed);
        self.0.read_exact_at(buf, offset)
    }
}

#[test]
fn more_keys_than_memory_holds_are_read_once_where_there_is_a_scratch_file() {
    let first_version = |main: i64| {
        let (row, mut message) = put(main, 0, &format!("/keys/{main}"), &[b'v'; 200]);
        for (field, number) in [(2, main), (3, main), (4, 1)] {
            prost::encoding::int64::encode(field, &number, &mut message);
        }
        (row, message)
    };
    let db = etcd(4096, (2..20_000).map(first_version).collect(), meta(9));
    let wanted = format!("{:?}", examine(db.as_slice(), None, 2, &Hidden).unwrap());
    for (dir, once) in [(Some(SCRATCH), true), (Some("/no/such/directory"), false), (None, false)] {
        let image = Counted(&db, AtomicUsize::new(0));
        let examined = examine_with(&image, None, TIGHT, dir.map(Path::new), &Hidden).unwrap();
        assert_eq!(format!("{examined:?}"), wanted);
        assert_eq!(image.1.into_inner() < 2 * db.len(), once, "{dir:?}");
    }
    // Where the bytes pass, no leaf is read again because its summary went into the file.
    let read = |budget, dir: Option<&Path>| {
        let image = Counted(&db, AtomicUsize::new(0));
        let chunks = &mut db.chunks(64 << 10).map(|chunk| Ok(Bytes::copy_from_slice(chunk)));
        let (_, examined) =
            content_and_rows(chunks, None, &image, None, budget, dir, &Hidden).unwrap();
        assert_eq!(format!("{:?}", examined.unwrap()), wanted);
        image.1.into_inner()
    };
    let in_memory = read(2.into(), None);
    assert!(in_memory < db.len() / 10, "{in_memory}");
    assert_eq!(read(TIGHT, Some(SCRATCH.as_ref())), in_memory);
}

/// Ends the work when it has asked so often.
struct Patience {
    asked: AtomicUsize,
    most: usize,
}

impl Progress for Patience {
    fn begin(&self, _: &'static str, _: Option<u64>) {}
    fn advance(&self, _: u64) {}
    fn end(&self) {}
    fn go_on(&self) -> io::Result<()> {
        let asked = self.asked.fetch_add(1, Ordering::Relaxed);
        if asked < self.most { Ok(()) } else { Err(io::ErrorKind::Interrupted.into()) }
    }
}

/// Keys for which the table has no room take more passes, and a time limit holds for these, too.
#[test]
fn every_pass_asks_whether_it_may_go_on() {
    let db = etcd(4096, many(3000, 20), meta(9));
    let run = |table: usize, most: usize| {
        let patience = Patience { asked: AtomicUsize::new(0), most };
        let budget = ScanBudget { table, ..ScanBudget::from(1) };
        let examined = examine(db.as_slice(), None, budget, &patience);
        (examined, patience.asked.into_inner())
    };
    let (one_pass, few) = run(48 << 20, usize::MAX);
    let (passes, many) = run(0, usize::MAX);
    let keys = |examined: Result<_, Error>| -> u64 {
        let examined: Examined = examined.unwrap();
        examined.semantic.unwrap().contents.unwrap().live.keys
    };
    assert_eq!(keys(one_pass), keys(passes));
    assert!(many > few, "{many} {few}");
    for most in [0, few / 2, few, many - 1] {
        assert!(matches!(run(0, most).0, Err(Error::Read { .. })), "{most}");
    }
}
