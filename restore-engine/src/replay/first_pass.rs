//! Reads what a replay needs to select its records: an index of the snapshot, and the key of each
//! change. Both are read at the same time if memory allows.

use etcdr_schemas::{Progress, ReadAt, Revision};

use super::{ReplayTarget, RowSource, read_changes};
use crate::error::{Error, Result};
use crate::format::bolt::Db;
use crate::format::mvcc::{RowKey, key_of};
use crate::ordered::IndexedDb;
use crate::scan::fingerprint::KeyFingerprint;
use crate::scan::hash::TakeChangedKey;

/// The number of changes whose keys are kept in memory, where they take 24 MiB.
const MAX_KEPT_KEYS: usize = 1 << 19;

/// The keys of the changes, or `None` if they have to be read from the source.
pub(super) struct ChangedKeys(Option<Vec<(RowKey, Option<KeyFingerprint>)>>);

pub(super) fn read<'a, R: ReadAt>(
    base: &'a Db<R>,
    source: &mut dyn RowSource,
    moment: ReplayTarget,
    progress: &dyn Progress,
) -> Result<(IndexedDb<'a, R>, ChangedKeys)> {
    let index = || IndexedDb::read(base, moment.at, progress);
    let limits = moment.live_record_limits().into_iter().flatten();
    let up_to = limits.map(|limits| Revision(limits.as_of_revision)).max();
    let Some(up_to) = up_to.filter(|_| source.can_be_read_with_base()) else {
        return Ok((index()?, ChangedKeys(None)));
    };

    std::thread::scope(|scope| {
        let indexing = scope.spawn(index);
        // The source has noted which segment failed, so its error comes first.
        let keys = ChangedKeys::read(source, up_to, MAX_KEPT_KEYS, progress)?;
        Ok((indexing.join().map_err(|_| Error::Stopped)??, keys))
    })
}

impl ChangedKeys {
    fn read(
        source: &mut dyn RowSource,
        up_to: Revision,
        max_keys: usize,
        progress: &dyn Progress,
    ) -> Result<Self> {
        let mut kept = Some(Vec::new());
        source.rows(up_to, &mut |row, message| {
            kept.take_if(|keys| keys.len() == max_keys);
            if let Some(keys) = &mut kept {
                keys.push((row, fingerprint_of(message)));
            }
            progress.go_on().map_err(|source| Error::Source { source })
        })?;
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

    use etcdr_schemas::Hidden;

    use super::*;
    use crate::format::bolt::writer::Writer;
    use crate::format::mvcc::TakeRow;
    use crate::replay::replay;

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
            let keys = ChangedKeys::read(&mut source, Revision(19), max_keys, &Hidden).unwrap();
            let mut revisions = Vec::new();
            let mut visit = |row: RowKey, _| {
                revisions.push(row.main.0);
                Ok(())
            };
            keys.visit(&mut source, Revision(19), &mut visit, &Hidden).unwrap();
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
                let moment =
                    ReplayTarget { at: Revision(19), compacted, snapshot: Revision(9), hashed };
                let [in_turn, overlapped] = [false, true].map(|is_small| {
                    let mut source = Changes { is_small, ..Changes::default() };
                    let out = Cursor::new(Vec::new());
                    let replayed = replay(&base, &mut source, moment, out, &Hidden).unwrap();
                    (replayed.out.into_inner(), replayed.hash, source.passes)
                });
                assert!(in_turn == overlapped, "{moment:?}");
            }
        }
    }
}
