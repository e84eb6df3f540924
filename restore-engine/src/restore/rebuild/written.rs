//! Applies the selection of `--kubernetes` to the records of a database while it is written, so
//! that the restore reads that database only once, to verify it.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_schemas::report::{History, PlannedRebuild};

use super::filter::{RebuildRecordFilter, RecordState};
use super::{MAX_PATCHED_RECORDS, RecordChecksum};
use crate::format::mvcc::RowKey;
use crate::kubernetes::is_api_server_lease_key;
use crate::plan::Selection;
use crate::scan::rows::Row;

/// The maximum number of leases, which take 2 MB. An API server grants about one a minute.
const MAX_LEASES: usize = 1 << 16;

/// A summary of the `key` bucket that a replay wrote.
#[derive(Debug)]
pub struct WrittenRecords {
    pub(super) filter: RebuildRecordFilter,
    pub(super) excluded: Vec<RowKey>,
    /// The checksum of the other records.
    pub(super) checksum: RecordChecksum,
    pub(super) api_server_leases: BTreeSet<i64>,
    /// The number of live keys of each lease, without the excluded keys.
    pub(super) live_keys_by_lease: BTreeMap<i64, u64>,
}

impl WrittenRecords {
    /// Starts the summary of a database that contains the given `history`.
    pub(crate) fn new(history: History) -> Option<Self> {
        Some(Self {
            filter: RebuildRecordFilter::new(Selection::kubernetes_rebuild(history)?),
            excluded: Vec::new(),
            checksum: RecordChecksum::default(),
            api_server_leases: BTreeSet::new(),
            live_keys_by_lease: BTreeMap::new(),
        })
    }

    /// Returns the rebuild that this summary is for.
    pub(crate) const fn plan(&self) -> &PlannedRebuild {
        &self.filter.plan
    }

    /// Adds the next record. `is_live` marks the newest record of a live key. Returns `false` if
    /// the summary must be abandoned, because it is too large or the record is invalid.
    #[must_use]
    pub(crate) fn add(&mut self, raw: &[u8], message: &[u8], is_live: bool) -> bool {
        let Ok(row) = Row::parse(0, raw, message) else { return false };
        let lease = row.kv.lease;
        if lease != 0 && is_api_server_lease_key(row.kv.key) {
            self.api_server_leases.insert(lease);
        }

        let state = RecordState { is_newest: Some(is_live), is_expired: false };
        if self.filter.should_keep(&row, state) {
            self.checksum.add_key_record(raw, message);
            if lease != 0 && is_live {
                *self.live_keys_by_lease.entry(lease).or_default() += 1;
            }
        } else {
            self.excluded.push(row.at);
        }

        self.excluded.len() <= MAX_PATCHED_RECORDS
            && self.api_server_leases.len() + self.live_keys_by_lease.len() <= MAX_LEASES
    }
}
