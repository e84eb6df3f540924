//! Checks the history of each key: versions must increase, a tombstone must end a generation, and
//! every change must follow from the previous one.

use etcdr_schemas::Revision;
use etcdr_schemas::report::Tally;

use super::kinds;
use super::row::{KeyRecordFacts, NO_NAMESPACE_LABEL, RecordFindings, encoding_label, lease_label};
use crate::format::mvcc::RowKey;
use crate::scan::keys::{KeyHistoryAnalyzer, KeyRecordSummary, LastKeyRecord};

/// Checks the records of each key against each other, and counts the live keys.
pub(super) struct KeyHistoryCheck {
    /// The revision after which no record has been removed, or -1 if there was no compaction.
    pub(super) compact_revision: i64,
    /// The revision of the last finished compaction, up to which superseded records must have been
    /// removed.
    pub(super) finished_compact_revision: i64,
}

/// The findings of a [`KeyHistoryCheck`], and its counts of live keys.
#[derive(Debug, Default)]
pub(super) struct KeyHistoryTally {
    pub(super) record_findings: RecordFindings,
    pub(super) live_keys: Tally,
    /// The live keys by Kubernetes resource, or by prefix for other keys.
    pub(super) by_resource_or_prefix: KeyTallyByNameId,
    pub(super) by_namespace: KeyTallyByNameId,
    pub(super) by_encoding: KeyTallyByNameId,
    /// The number of live keys that are attached to an existing lease.
    pub(super) leased_keys: u64,
    /// The live keys that are attached to a lease that does not exist, by lease.
    pub(super) by_missing_lease: KeyTallyByNameId,
}

/// Key and byte counts, indexed by the small integer ID of an interned name.
#[derive(Debug, Default)]
pub(super) struct KeyTallyByNameId {
    pub(super) by_id: Vec<Tally>,
    /// The counts for names that have no ID.
    pub(super) without_id: Tally,
}

impl KeyTallyByNameId {
    /// An upper bound on the IDs, which exceeds all name limits in [`super::row`].
    const MAX_IDS: usize = 8192;

    fn add(&mut self, id: u16, tally: Tally) {
        let id = usize::from(id);
        if id >= Self::MAX_IDS {
            return self.without_id.add(tally);
        }

        if self.by_id.len() <= id {
            self.by_id.resize(id + 1, Tally::default());
        }
        if let Some(slot) = self.by_id.get_mut(id) {
            slot.add(tally);
        }
    }

    fn merge(&mut self, other: Self) {
        for (id, tally) in (0u16..).zip(other.by_id) {
            self.add(id, tally);
        }
        self.without_id.add(other.without_id);
    }
}

impl KeyHistoryAnalyzer for KeyHistoryCheck {
    type Facts = KeyRecordFacts;
    type Tally = KeyHistoryTally;
    const NEEDS_ALL_RECORDS: bool = true;

    fn visit_row(
        &self,
        history: &mut KeyHistoryTally,
        previous: Option<&LastKeyRecord<KeyRecordFacts>>,
        row: &KeyRecordSummary<KeyRecordFacts>,
    ) {
        if row.analyzer_fields.changes_no_key {
            return;
        }

        let previous = previous.filter(|previous| !previous.analyzer_fields.changes_no_key);
        if let Some(previous) = previous {
            self.check_superseded_record(history, previous, row);
        }

        // At or below the compact revision, earlier records of the key may have been removed.
        let has_full_history = row.main_revision > self.compact_revision;
        if row.is_tombstone {
            if has_full_history && previous.is_none_or(|previous| previous.is_tombstone) {
                let message = || "the record deletes a key that did not exist".to_owned();
                history.record_findings.add(kinds::TOMBSTONE_ORPHAN, row_key(row), message);
            }
        } else if let Some(problem) = check_put_follows_previous(
            previous,
            &row.analyzer_fields,
            row.main_revision,
            has_full_history,
        ) {
            history.record_findings.add(kinds::GENERATION, row_key(row), || problem);
        }
    }

    fn has_no_findings(&self, history: &KeyHistoryTally) -> bool {
        history.record_findings.is_empty()
    }

    fn finish_key(&self, history: &mut KeyHistoryTally, last: &LastKeyRecord<KeyRecordFacts>) {
        let facts = &last.analyzer_fields;
        if facts.changes_no_key {
            return;
        }

        let row = RowKey {
            main: Revision(last.main_revision),
            sub: i64::from(last.sub_revision),
            tombstone: last.is_tombstone,
        };
        if last.is_tombstone {
            // A tombstone at exactly the compact revision is kept until the next compaction.
            if last.main_revision < self.finished_compact_revision {
                let message = || {
                    format!(
                        "this deletion should have been removed by the compaction at revision {}",
                        self.finished_compact_revision
                    )
                };
                history.record_findings.add(kinds::LEFTOVER, row, message);
            }
            return;
        }

        let tally = Tally { keys: 1, bytes: u64::from(facts.value_bytes) };
        history.live_keys.add(tally);
        history.by_resource_or_prefix.add(facts.resource_or_prefix_label, tally);
        if facts.namespace_label != NO_NAMESPACE_LABEL {
            history.by_namespace.add(facts.namespace_label, tally);
        }
        history.by_encoding.add(facts.encoding_label, tally);
        if facts.encoding_label == encoding_label::MALFORMED {
            history.record_findings.add(kinds::KUBERNETES_VALUE, row, String::new);
        } else if facts.encoding_label == encoding_label::UNKNOWN {
            history.record_findings.add(kinds::KUBERNETES_UNCHECKED, row, String::new);
        }

        match facts.lease_label {
            lease_label::NONE => {}
            lease_label::EXISTS => history.leased_keys += 1,
            label => {
                history.by_missing_lease.add(label - lease_label::FIRST_MISSING_LEASE, tally);
                let message = || "the key is attached to a lease that does not exist".to_owned();
                history.record_findings.add(kinds::LEASE_DANGLING, row, message);
            }
        }
    }

    fn merge(&self, total: &mut KeyHistoryTally, other: KeyHistoryTally) {
        total.record_findings.merge(other.record_findings);
        total.live_keys.add(other.live_keys);
        total.by_resource_or_prefix.merge(other.by_resource_or_prefix);
        total.by_namespace.merge(other.by_namespace);
        total.by_encoding.merge(other.by_encoding);
        total.leased_keys += other.leased_keys;
        total.by_missing_lease.merge(other.by_missing_lease);
    }
}

impl KeyHistoryCheck {
    /// Reports `previous` if a finished compaction should have removed it in favor of `row`.
    fn check_superseded_record(
        &self,
        history: &mut KeyHistoryTally,
        previous: &LastKeyRecord<KeyRecordFacts>,
        row: &KeyRecordSummary<KeyRecordFacts>,
    ) {
        if row.main_revision > self.finished_compact_revision {
            return;
        }

        let previous_key = RowKey {
            main: Revision(previous.main_revision),
            sub: i64::from(previous.sub_revision),
            tombstone: previous.is_tombstone,
        };
        let message = || {
            format!(
                "this version was overwritten at revision {} and should have been removed by the \
                 compaction at revision {}",
                row.main_revision, self.finished_compact_revision
            )
        };
        history.record_findings.add(kinds::LEFTOVER, previous_key, message);
    }
}

fn row_key(row: &KeyRecordSummary<KeyRecordFacts>) -> RowKey {
    let KeyRecordSummary { main_revision, sub_revision, is_tombstone: tombstone, .. } = *row;
    RowKey { main: Revision(main_revision), sub: i64::from(sub_revision), tombstone }
}

/// Checks that a put is consistent with the previous record of its key. Returns a description of
/// the problem, if any.
///
/// The single-record check has already verified that version 1 occurs only at the create revision.
fn check_put_follows_previous(
    previous: Option<&LastKeyRecord<KeyRecordFacts>>,
    facts: &KeyRecordFacts,
    main: i64,
    has_full_history: bool,
) -> Option<String> {
    let KeyRecordFacts { version, create_revision, .. } = *facts;
    let problem = match previous {
        None if has_full_history && version != 1 => "the key has no earlier version".to_owned(),
        None => return None,
        Some(previous) if previous.is_tombstone => {
            let starts_generation = if has_full_history {
                version == 1
            } else {
                create_revision > previous.main_revision
            };
            if starts_generation {
                return None;
            }
            format!("the key was deleted at revision {}", previous.main_revision)
        }
        Some(previous) => {
            let previous_version = previous.analyzer_fields.version;
            let previous_create = previous.analyzer_fields.create_revision;
            let is_consistent = if has_full_history {
                Some(version) == previous_version.checked_add(1)
                    && create_revision == previous_create
            } else {
                (create_revision == previous_create && version > previous_version)
                    || (previous_create < create_revision && create_revision <= main)
            };
            if is_consistent {
                return None;
            }
            format!(
                "the previous record has version {previous_version} and create revision \
                 {previous_create}"
            )
        }
    };
    Some(format!(
        "the record has version {version} and create revision {create_revision}, but {problem}"
    ))
}

/// Checks that no revision or sub-revision is missing after the compact revision.
pub(super) struct RevisionGapCheck {
    compact_revision: i64,
    last_main_revision: i64,
    last_sub_revision: u32,
}

impl RevisionGapCheck {
    /// Creates the check. `compact_revision` is -1 if the database has never been compacted.
    pub(super) fn new(compact_revision: i64) -> Self {
        // The first write to a new etcd cluster has revision 2.
        Self {
            compact_revision,
            last_main_revision: compact_revision.max(Revision::FIRST.0),
            last_sub_revision: 0,
        }
    }

    /// Reports any gap between the previous record and `row`.
    pub(super) fn check_record(
        &mut self,
        row: &KeyRecordSummary<KeyRecordFacts>,
        row_findings: &mut RecordFindings,
    ) {
        let KeyRecordSummary {
            main_revision: main,
            sub_revision: sub,
            is_tombstone: tombstone,
            ..
        } = *row;
        if main <= self.compact_revision {
            return;
        }

        let row_key = || RowKey { main: Revision(main), sub: i64::from(sub), tombstone };
        let last_main = self.last_main_revision;
        let expected_sub =
            if main == last_main { self.last_sub_revision.saturating_add(1) } else { 0 };
        if sub != expected_sub {
            row_findings.add(kinds::ROW_SUB, row_key(), || {
                format!(
                    "a change is missing from the transaction: expected sub-revision \
                     {expected_sub}, found {sub}"
                )
            });
        }
        if main > last_main.saturating_add(1) {
            row_findings.add(kinds::REVISION_GAP, row_key(), || {
                format!("the revisions between {last_main} and {main} are missing")
            });
        }

        self.last_main_revision = main;
        self.last_sub_revision = sub;
    }
}
