//! Selects the records that a rebuild keeps, and counts them for the receipt.

use etcdr_schemas::Revision;
use etcdr_schemas::report::{DropReason, DroppedKeys, History, PlannedRebuild};

use crate::error::{Error, Result};
use crate::kubernetes::ChecklistCounter;
use crate::scan::rows::Row;

/// The facts about a record that depend on the records after it.
#[derive(Debug, Clone, Copy)]
pub(super) struct RecordState {
    /// Whether it is the newest record of a live key, or `None` if the plan does not need to know.
    pub(super) is_newest: Option<bool>,
    /// Whether its key ends up attached to an expired lease.
    pub(super) is_expired: bool,
}

/// The length and the end of a sequence of records.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RecordTally {
    pub(super) records: u64,
    pub(super) last_revision: Revision,
}

impl RecordTally {
    const fn add(&mut self, row: &Row<'_>) {
        self.records += 1;
        self.last_revision = row.at.main;
    }
}

/// A filter that selects the records to keep and counts the excluded ones.
#[derive(Debug, Clone)]
pub(super) struct RebuildRecordFilter {
    pub(super) plan: PlannedRebuild,
    pub(super) read: RecordTally,
    pub(super) kept: RecordTally,
    pub(super) checklist_counter: Option<ChecklistCounter>,
    /// The counts for each excluded prefix, in the order of the plan.
    dropped_by_prefix: Vec<DroppedRecordCount>,
    /// The number of records that match each `--only-prefix` value.
    only_prefix_match_counts: Vec<u64>,
    dropped_outside_prefixes: DroppedRecordCount,
    dropped_expired: DroppedRecordCount,
    dropped_superseded: DroppedRecordCount,
}

/// The number of live keys and records that were excluded for one reason.
#[derive(Debug, Clone, Copy, Default)]
struct DroppedRecordCount {
    live_keys: u64,
    records: u64,
}

impl DroppedRecordCount {
    fn add(&mut self, is_live: bool) {
        self.records += 1;
        self.live_keys += u64::from(is_live);
    }
}

impl RebuildRecordFilter {
    pub(super) fn new(plan: PlannedRebuild) -> Self {
        Self {
            read: RecordTally::default(),
            kept: RecordTally::default(),
            checklist_counter: plan.kubernetes.then(ChecklistCounter::default),
            dropped_by_prefix: vec![DroppedRecordCount::default(); plan.exclude_prefixes.len()],
            only_prefix_match_counts: vec![0; plan.only_prefixes.len()],
            dropped_outside_prefixes: DroppedRecordCount::default(),
            dropped_expired: DroppedRecordCount::default(),
            dropped_superseded: DroppedRecordCount::default(),
            plan,
        }
    }

    /// Counts the next record, and returns `true` if it belongs in the new database.
    pub(super) fn should_keep(&mut self, row: &Row<'_>, state: RecordState) -> bool {
        self.read.add(row);
        if !self.is_selected(row.kv.key, state) {
            return false;
        }

        self.kept.add(row);
        if let Some(checklist) = &mut self.checklist_counter
            && state.is_newest == Some(true)
        {
            checklist.add_key(row.kv.key, row.kv.value);
        }
        true
    }

    /// Returns `true` if the plan selects a record of `key`. Otherwise, counts it as excluded.
    fn is_selected(
        &mut self,
        key: &[u8],
        RecordState { is_newest, is_expired }: RecordState,
    ) -> bool {
        // Clients cannot write the empty key. It is the placeholder from an earlier revision bump.
        let is_live = is_newest == Some(true) && !key.is_empty();
        let matches_key = |prefix: &String| key.starts_with(prefix.as_bytes());

        if !self.only_prefix_match_counts.is_empty() {
            match self.plan.only_prefixes.iter().position(matches_key) {
                Some(index) => {
                    if let Some(count) = self.only_prefix_match_counts.get_mut(index) {
                        *count += 1;
                    }
                }
                None => {
                    self.dropped_outside_prefixes.add(is_live);
                    return false;
                }
            }
        }

        if let Some(index) = self.plan.exclude_prefixes.iter().position(matches_key)
            && let Some(count) = self.dropped_by_prefix.get_mut(index)
        {
            count.add(is_live);
            return false;
        }
        if is_expired {
            self.dropped_expired.add(is_live);
            return false;
        }
        if self.plan.history == History::Current && is_newest == Some(false) {
            self.dropped_superseded.add(false);
            return false;
        }
        true
    }

    /// Fails if an `--only-prefix` value matched no key, which is most likely a typo that would
    /// restore nothing.
    pub(super) fn require_prefixes_matched(&self) -> Result<()> {
        let unmatched = self
            .plan
            .only_prefixes
            .iter()
            .zip(&self.only_prefix_match_counts)
            .find(|(_, rows)| **rows == 0);
        match unmatched {
            Some((prefix, _)) => Err(Error::invalid_request(format!(
                "--only-prefix {prefix:?} does not match any key in the snapshot"
            ))),
            None => Ok(()),
        }
    }

    /// Returns the exclusion counts for each reason that applies to the plan.
    pub(super) fn dropped_keys(&self) -> Vec<DroppedKeys> {
        let entry = |reason, prefix: Option<&String>, count: DroppedRecordCount| DroppedKeys {
            reason,
            prefix: prefix.cloned(),
            keys: count.live_keys,
            rows: count.records,
        };

        let mut dropped = Vec::new();
        for (prefix, count) in self.plan.exclude_prefixes.iter().zip(&self.dropped_by_prefix) {
            dropped.push(entry(DropReason::Prefix, Some(prefix), *count));
        }
        for (is_requested, reason, count) in [
            (
                !self.plan.only_prefixes.is_empty(),
                DropReason::OtherPrefix,
                self.dropped_outside_prefixes,
            ),
            (self.plan.drop_expired.is_some(), DropReason::Expired, self.dropped_expired),
            (
                self.plan.history == History::Current,
                DropReason::Superseded,
                self.dropped_superseded,
            ),
        ] {
            if is_requested {
                dropped.push(entry(reason, None, count));
            }
        }
        dropped
    }
}
