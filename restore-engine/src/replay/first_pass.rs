//! Reads what a replay needs to select its records: an index of the snapshot, and the key of each
//! change. Both are read at the same time if memory allows.

use std::io;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use etcdr_schemas::{Progress, ReadAt, Revision};

use super::{RowSource, read_changes};
use crate::error::{Error, Result};
use crate::format::bolt::Db;
use crate::format::facts::ImageFacts;
use crate::format::mvcc::{RowKey, key_of};
use crate::ordered::IndexedDb;
use crate::scan::fingerprint::KeyFingerprint;
use crate::scan::hash::TakeChangedKey;

/// The number of changes whose keys are kept in memory, where they take 24 MiB.
const MAX_KEPT_KEYS: usize = 1 << 19;

/// The keys of the changes, or `None` if they have to be read from the source.
pub(super) struct ChangedKeys(Option<Vec<(RowKey, Option<KeyFingerprint>)>>);

/// The result of a replay's first pass, which depends only on the target revision.
pub struct FirstPass<'a, R> {
    pub(super) base: IndexedDb<'a, R>,
    pub(super) keys: ChangedKeys,
}

impl<'a, R: ReadAt> FirstPass<'a, R> {
    /// Starts a replay up to revision `at`.
    ///
    /// # Errors
    /// Fails if `base` or `source` cannot be read.
    pub fn read(
        base: &'a Db<R>,
        source: &mut dyn RowSource,
        at: Revision,
        progress: &dyn Progress,
    ) -> Result<Self> {
        read(base, source, at, Some(at), progress)
    }

    /// Returns the facts of the snapshot. Before this pass, each of their pages takes a download.
    ///
    /// # Errors
    /// Fails if the snapshot is corrupt.
    pub fn facts(&self) -> Result<ImageFacts> {
        self.base.facts()
    }
}

/// `keys_up_to` is the revision up to which the keys of the changes are needed, if at all.
pub(super) fn read<'a, R: ReadAt>(
    base: &'a Db<R>,
    source: &mut dyn RowSource,
    at: Revision,
    keys_up_to: Option<Revision>,
    progress: &dyn Progress,
) -> Result<FirstPass<'a, R>> {
    let Some(up_to) = keys_up_to.filter(|_| source.can_be_read_with_base()) else {
        let index = IndexedDb::read(base, at, progress)?;
        if keys_up_to.is_some() {
            // The table of keys takes over the memory of the snapshot's caches.
            base.source().end_pass();
        }
        return Ok(FirstPass { base: index, keys: ChangedKeys(None) });
    };

    progress.begin("load", source.record_bytes().map(|bytes| bytes.saturating_add(base.size())));
    let has_failed = &AtomicBool::new(false);
    let side = || Side { progress, has_failed, was_stopped: false.into() };
    let (index, keys) = std::thread::scope(|scope| {
        let indexing = scope.spawn(|| side().run(|side| IndexedDb::read(base, at, side)));
        let keys = side().run(|side| ChangedKeys::read(source, up_to, MAX_KEPT_KEYS, side));
        (indexing.join().unwrap_or(Err(Error::Stopped)), keys)
    });
    progress.end();

    // The source has noted which segment failed, so its error comes first.
    let keys = keys?;
    let (base, keys) = index?.zip(keys).ok_or(Error::Stopped)?;
    Ok(FirstPass { base, keys })
}

/// One of two reads that report their progress as one stage, and stop if either fails.
struct Side<'a> {
    progress: &'a dyn Progress,
    has_failed: &'a AtomicBool,
    was_stopped: AtomicBool,
}

impl Side<'_> {
    /// Returns the result of `read`, or `None` if the other side has stopped it.
    fn run<T>(self, read: impl FnOnce(&dyn Progress) -> Result<T>) -> Result<Option<T>> {
        let result = read(&self).inspect_err(|_| self.has_failed.store(true, Relaxed));
        if self.was_stopped.into_inner() { Ok(None) } else { result.map(Some) }
    }
}

impl Progress for Side<'_> {
    fn begin(&self, _: &'static str, _: Option<u64>) {}

    fn advance(&self, bytes: u64) {
        self.progress.advance(bytes);
    }

    fn end(&self) {}

    fn go_on(&self) -> io::Result<()> {
        if self.has_failed.load(Relaxed) {
            self.was_stopped.store(true, Relaxed);
            return Err(io::Error::other("another read has failed"));
        }
        self.progress.go_on()
    }
}

impl ChangedKeys {
    fn read(
        source: &mut dyn RowSource,
        up_to: Revision,
        max_keys: usize,
        progress: &dyn Progress,
    ) -> Result<Self> {
        let mut kept = Some(Vec::new());
        let mut keep = |row, message: &[u8]| {
            kept.take_if(|keys| keys.len() == max_keys);
            if let Some(keys) = &mut kept {
                keys.push((row, fingerprint_of(message)));
            }
            Ok(())
        };
        read_changes(source, up_to, &mut keep, "changes", progress)?;
        Ok(Self(kept))
    }

    /// Passes the key of every change up to revision `up_to` to `visit`, and maybe later ones.
    pub(super) fn visit(
        &self,
        source: &mut dyn RowSource,
        up_to: Revision,
        visit: &mut TakeChangedKey<'_>,
        progress: &dyn Progress,
    ) -> Result<()> {
        // An invalid record is read again, so that the source can name its segment.
        let kept = self.0.as_ref().filter(|keys| keys.iter().all(|(_, key)| key.is_some()));
        if let Some(keys) = kept {
            return keys.iter().try_for_each(|(row, key)| visit(*row, *key));
        }
        let mut visit_key = |row, message: &[u8]| visit(row, fingerprint_of(message));
        read_changes(source, up_to, &mut visit_key, "changes", progress)
    }
}

fn fingerprint_of(message: &[u8]) -> Option<KeyFingerprint> {
    key_of(message).map(KeyFingerprint::from_key)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io::Cursor;
    use std::sync::atomic::AtomicU64;
    use std::time::Duration;

    use etcdr_schemas::NoProgress;

    use super::*;
    use crate::format::bolt::Meta;
    use crate::format::bolt::writer::Writer;
    use crate::format::mvcc::TakeRow;
    use crate::replay::{ReplayTarget, replay};

    /// Ten changes from revision 10 onward.
    #[derive(Default)]
    struct Changes {
        is_small: bool,
        has_invalid_record: bool,
        passes: usize,
        leases: BTreeMap<i64, i64>,
    }

    fn record(revision: u8) -> (RowKey, [u8; 5]) {
        let key = b'a' + revision % 13;
        (RowKey::put(Revision(revision.into()), 0), [0x0a, 1, key, 0x18, revision])
    }

    impl RowSource for Changes {
        fn rows(&mut self, up_to: Revision, visit: &mut TakeRow<'_>) -> Result<()> {
            self.passes += 1;
            for (row, message) in (10..20).map(record).filter(|(row, _)| row.main <= up_to) {
                let is_invalid = self.has_invalid_record && row.main == Revision(15);
                visit(row, if is_invalid { &message[..2] } else { &message })?;
            }
            Ok(())
        }

        fn can_be_read_with_base(&self) -> bool {
            self.is_small
        }

        fn leases(&self) -> &BTreeMap<i64, i64> {
            &self.leases
        }
    }

    #[test]
    fn keys_are_read_again_only_if_they_are_too_many_or_invalid() {
        for (max_keys, has_invalid_record, passes) in [(10, false, 1), (9, false, 2), (10, true, 2)]
        {
            let mut source = Changes { has_invalid_record, ..Changes::default() };
            let keys = ChangedKeys::read(&mut source, Revision(19), max_keys, &NoProgress).unwrap();
            let mut revisions = Vec::new();
            let mut visit = |row: RowKey, _| {
                revisions.push(row.main.0);
                Ok(())
            };
            keys.visit(&mut source, Revision(19), &mut visit, &NoProgress).unwrap();
            assert_eq!((revisions, source.passes), ((10..20).collect(), passes), "{max_keys}");
        }
    }

    #[test]
    fn overlapping_changes_neither_the_output_nor_the_number_of_passes() {
        let mut writer = Writer::create(Cursor::new(Vec::new()), 1024).unwrap();
        writer.bucket(b"key").unwrap();
        for (row, message) in (2..10).map(record) {
            writer.row(&row.encode(), &message).unwrap();
        }
        let base = Db::open(writer.finish().unwrap().into_inner()).unwrap();

        for compacted in [None, Some(Revision(15)), Some(Revision(19))] {
            for hashed in [None, Some((Revision(18), -1)), Some((Revision(18), 17))] {
                let replay_target =
                    ReplayTarget { at: Revision(19), compacted, snapshot: Revision(9), hashed };
                let [in_turn, overlapped] = [false, true].map(|is_small| {
                    let mut source = Changes { is_small, ..Changes::default() };
                    let out = Cursor::new(Vec::new());
                    let replayed =
                        replay(&base, &mut source, replay_target, out, &NoProgress).unwrap();
                    (replayed.out.into_inner(), replayed.hash, source.passes)
                });
                assert!(in_turn == overlapped, "{replay_target:?}");
            }
        }
    }

    const SLOW_READS: u64 = 20_000;

    /// A snapshot or a change archive that fails at once, or else takes `SLOW_READS` to read.
    #[derive(Default)]
    struct SlowOrFailing {
        fails: bool,
        reads: AtomicU64,
        meta_pages: Vec<u8>,
        leases: BTreeMap<i64, i64>,
    }

    impl SlowOrFailing {
        fn read(&self, name: &str) -> io::Result<()> {
            self.reads.fetch_add(1, Relaxed);
            std::thread::sleep(Duration::from_millis(1));
            if self.fails { Err(io::Error::other(name)) } else { Ok(()) }
        }
    }

    impl ReadAt for SlowOrFailing {
        fn size(&self) -> u64 {
            SLOW_READS << 20
        }

        fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
            self.meta_pages.read_exact_at(buf, offset).or_else(|_| self.read("bad snapshot"))
        }
    }

    impl RowSource for SlowOrFailing {
        fn rows(&mut self, _: Revision, visit: &mut TakeRow<'_>) -> Result<()> {
            let (row, message) = record(10);
            (0..SLOW_READS).try_for_each(|_| {
                self.read("bad segment").map_err(|source| Error::Source { source })?;
                visit(row, &message)
            })
        }

        fn can_be_read_with_base(&self) -> bool {
            true
        }

        fn leases(&self) -> &BTreeMap<i64, i64> {
            &self.leases
        }
    }

    fn empty_database() -> Db<Vec<u8>> {
        let writer = Writer::create(Cursor::new(Vec::new()), 1024).unwrap();
        Db::open(writer.finish().unwrap().into_inner()).unwrap()
    }

    /// A file that counts the passes that have been announced as ended.
    struct CachingFile(Vec<u8>, AtomicU64);

    impl ReadAt for CachingFile {
        fn size(&self) -> u64 {
            self.0.size()
        }

        fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
            self.0.read_exact_at(buf, offset)
        }

        fn end_pass(&self) {
            self.1.fetch_add(1, Relaxed);
        }
    }

    #[test]
    fn caches_are_freed_before_the_keys_unless_memory_is_to_spare() {
        let at = Revision(19);
        for (is_small, keys_up_to, freed) in
            [(false, Some(at), 1), (false, None, 0), (true, Some(at), 0)]
        {
            let file = CachingFile(empty_database().source().clone(), AtomicU64::default());
            let mut source = Changes { is_small, ..Changes::default() };
            read(&Db::open(&file).unwrap(), &mut source, at, keys_up_to, &NoProgress).unwrap();
            assert_eq!(file.1.into_inner(), freed, "{is_small} {keys_up_to:?}");
        }
    }

    #[test]
    fn failure_of_either_side_stops_the_other_and_is_the_one_reported() {
        let meta = Meta { high_water_mark: SLOW_READS << 10, ..*empty_database().meta() };
        let mut meta_pages = [meta.encode(0), meta.encode(1)].concat();
        meta_pages.resize(1 << 20, 0);

        for (base_fails, source_fails, expected) in [
            (true, false, "bad snapshot"),
            (false, true, "bad segment"),
            (true, true, "bad segment"),
        ] {
            let meta_pages = meta_pages.clone();
            let file = SlowOrFailing { fails: base_fails, meta_pages, ..Default::default() };
            let mut source = SlowOrFailing { fails: source_fails, ..Default::default() };

            let base = Db::open(&file).unwrap();
            let error =
                FirstPass::read(&base, &mut source, Revision(19), &NoProgress).err().unwrap();

            assert!(format!("{error:?}").contains(expected), "{error:?}");
            assert!(file.reads.load(Relaxed) + source.reads.into_inner() < SLOW_READS / 2);
        }
    }
}
