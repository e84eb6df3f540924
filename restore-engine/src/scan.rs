//! Scans the `key` bucket in revision order, and computes HashKV and the set of live keys.
//!
//! Several threads read the leaf pages in file order, and one thread consumes the results in
//! revision order (see `bolt/page_reader`). A scan keeps only a short summary of each record, and
//! one entry per key in a table of bounded size. In names, an MVCC record is called a *row*.

use std::ops::ControlFlow;

use etcdr_schemas::{ReadAt, Revision};
use hash::{KeyBucketRange, KeyBucketScan};
use keys::LiveRecordLimits;
use rows::for_each_key_record_parallel;

use crate::Result;
use crate::format::bolt::Db;
use crate::format::facts::{self, ImageFacts};

pub(crate) mod fingerprint;
pub(crate) mod hash;
pub(crate) mod key_hash;
pub(crate) mod keys;
pub(crate) mod rows;
mod select;
pub(crate) mod table;

pub use hash::{KeySpace, hash_kv, hash_kv_before_bump, key_space, live_keys};
pub use rows::{Row, VisitRow};
pub(crate) use select::RepeatedRecord;
pub use select::{Changes, Choose, Rows, Unread};

/// A read-only view of a database's key space: its records in revision order, and its state at any
/// revision that has not been compacted.
#[derive(Debug)]
pub struct View<'a, R> {
    db: &'a Db<R>,
    facts: ImageFacts,
    workers: usize,
}

impl<'a, R: ReadAt> View<'a, R> {
    /// Opens a view that reads the database on `workers` threads.
    ///
    /// # Errors
    /// Fails if the database has no `key` bucket, or if a page that must be read is corrupt.
    pub fn open(db: &'a Db<R>, workers: usize) -> Result<Self> {
        Ok(Self { db, facts: facts::facts(db)?, workers: workers.max(1) })
    }

    /// Returns the metadata of the database, including the revisions that it covers.
    #[must_use]
    pub const fn facts(&self) -> &ImageFacts {
        &self.facts
    }

    /// Calls `visit` for every record in revision order, including tombstones and superseded
    /// records.
    ///
    /// # Errors
    /// Fails if a page or a record is corrupt, or if `visit` returns an error.
    pub fn rows(&self, visit: &mut VisitRow<'_>) -> Result<()> {
        let range = KeyBucketRange::new(self.db, None)?;
        self.scan(&range, &mut |_| true, visit)
    }

    /// Calls `visit` for the newest record of every key that was live at revision `at`, in revision
    /// order. `None` selects the current revision.
    ///
    /// Like a range request for all keys, this skips the empty key. The records are read twice, and
    /// the scan needs one bit of memory per record.
    ///
    /// # Errors
    /// Returns [`Error::NotCovered`](crate::Error::NotCovered) if `at` is compacted or in the
    /// future. See also [`Self::rows`].
    pub fn state(&self, at: Option<Revision>, visit: &mut VisitRow<'_>) -> Result<()> {
        let range = KeyBucketRange::new(self.db, at)?;
        let marks = LiveRecordLimits {
            as_of_revision: range.revision.0,
            max_record_revision: range.revision.0,
        };
        let key_scan = KeyBucketScan::run_with_limits(
            self.db,
            &range.bucket,
            range.scan_bounds(),
            self.workers,
            true,
            marks,
        )?;

        let mut skip_empty_key = |row: Row<'_>| match row.kv.key {
            [] => Ok(ControlFlow::Continue(())),
            _ => visit(row),
        };
        self.scan(&range, &mut |index| key_scan.hasher.is_newest(index), &mut skip_empty_key)
    }

    /// Computes HashKV and the number of live keys at revision `at`. `None` selects the current
    /// revision.
    ///
    /// # Errors
    /// See [`Self::state`].
    pub fn key_space(&self, at: Option<Revision>) -> Result<KeySpace> {
        key_space(self.db, at, self.workers)
    }

    /// Calls `visit` for each record up to `range.revision` whose index is accepted by `is_wanted`.
    fn scan(
        &self,
        range: &KeyBucketRange,
        is_wanted: &mut dyn FnMut(u32) -> bool,
        visit: &mut VisitRow<'_>,
    ) -> Result<()> {
        for_each_key_record_parallel(self.db, &range.bucket, self.workers, &mut |row| {
            if row.at.main > range.revision {
                return Ok(ControlFlow::Break(()));
            }
            if is_wanted(row.index) { visit(row) } else { Ok(ControlFlow::Continue(())) }
        })
    }
}
