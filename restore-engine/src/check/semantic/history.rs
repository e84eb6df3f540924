//! Checks the history of each key: versions must increase, a tombstone must end a generation, and
//! every change must follow from the previous one.

use etcdr_schemas::Revision;
use etcdr_schemas::report::Tally;

use super::kinds;
use super::row::{HistoryFacts, NO_NAMESPACE, RowFindings, encoding_label, lease_label};
use crate::format::mvcc::RowKey;
use crate::scan::keys::{LastRow, RowAnalyzer, RowSummary};

/// Checks the records of each key against each other, and counts the live keys.
pub(super) struct HistoryCheck {
    /// The revision after which no record has been removed, or -1 if there was no compaction.
    pub(super) compact_revision: i64,
    /// The revision of the last finished compaction, up to which superseded records must have been
    /// removed.
    pub(super) finished_compact_revision: i64,
}

/// The findings of a [`HistoryCheck`], and its counts of live keys.
#[derive(Debug, Default)]
pub(super) struct HistoryTally {
    pub(super) row_findings: RowFindings,
    pub(super) live: Tally,
    /// The live keys by Kubernetes resource, or by prefix for other keys.
    pub(super) classes: TallyById,
    pub(super) namespaces: TallyById,
    pub(super) encodings: TallyById,
    /// The number of live keys that are attached to an existing lease.
    pub(super) leased_keys: u64,
    /// The live keys that are attached to a lease that does not exist, by lease.
    pub(super) missing_leases: TallyById,
}

/// Key and byte counts, indexed by the small integer ID of an interned name.
#[derive(Debug, Default)]
pub(super) struct TallyById {
    pub(super) by_id: Vec<Tally>,
    /// The counts for names that have no ID.
    pub(super) other: Tally,
}

impl TallyById {
    /// An upper bound on the IDs, which exceeds all name limits in [`super::row`].
    const MAX_IDS: usize = 8192;

    fn add(&mut self, id: u16, tally: Tally) {
        let id = usize::from(id);
        if id >= Self::MAX_IDS {
            return self.other.add(tally);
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
        self.other.add(other.other);
    }
}

impl RowAnalyzer for HistoryCheck {
    type Facts = HistoryFacts;
    type Tally = HistoryTally;
    const NEEDS_ALL_ROWS: bool = true;

    fn visit_row(
        &self,
        history: &mut HistoryTally,
        previous: Option<&LastRow<HistoryFacts>>,
        row: &RowSummary<HistoryFacts>,
    ) {
        if row.facts.is_ignored {
            return;
        }

        let previous = previous.filter(|previous| !previous.facts.is_ignored);
        if let Some(previous) = previous {
            self.check_superseded(history, previous, row);
        }

        // At or below the compact revision, earlier records of the key may have been removed.
        let has_full_history = row.main > self.compact_revision;
        if row.tombstone {
            if has_full_history && previous.is_none_or(|previous| previous.tombstone) {
                let message = || "the record deletes a key that did not exist".to_owned();
                history.row_findings.add(kinds::TOMBSTONE_ORPHAN, row_key(row), message);
            }
        } else if let Some(problem) =
            check_generation(previous, &row.facts, row.main, has_full_history)
        {
            history.row_findings.add(kinds::GENERATION, row_key(row), || problem);
        }
    }

    fn has_no_findings(&self, history: &HistoryTally) -> bool {
        history.row_findings.is_empty()
    }

    fn finish_key(&self, history: &mut HistoryTally, last: &LastRow<HistoryFacts>) {
        let facts = &last.facts;
        if facts.is_ignored {
            return;
        }

        let row = RowKey {
            main: Revision(last.main),
            sub: i64::from(last.sub),
            tombstone: last.tombstone,
        };
        if last.tombstone {
            // A tombstone at exactly the compact revision is kept until the next compaction.
            if last.main < self.finished_compact_revision {
                let message = || {
                    format!(
                        "this deletion should have been removed by the compaction at revision {}",
                        self.finished_compact_revision
                    )
                };
                history.row_findings.add(kinds::LEFTOVER, row, message);
            }
            return;
        }

        let tally = Tally { keys: 1, bytes: u64::from(facts.value_bytes) };
        history.live.add(tally);
        history.classes.add(facts.class, tally);
        if facts.namespace != NO_NAMESPACE {
            history.namespaces.add(facts.namespace, tally);
        }
        history.encodings.add(facts.encoding, tally);
        if facts.encoding == encoding_label::UNKNOWN {
            history.row_findings.add(kinds::KUBERNETES_VALUE, row, String::new);
        }

        match facts.lease {
            lease_label::NONE => {}
            lease_label::EXISTS => history.leased_keys += 1,
            label => {
                history.missing_leases.add(label - lease_label::FIRST_MISSING, tally);
                let message = || "the key is attached to a lease that does not exist".to_owned();
                history.row_findings.add(kinds::LEASE_DANGLING, row, message);
            }
        }
    }

    fn merge(&self, total: &mut HistoryTally, other: HistoryTally) {
        total.row_findings.merge(other.row_findings);
        total.live.add(other.live);
        total.classes.merge(other.classes);
        total.namespaces.merge(other.namespaces);
        total.encodings.merge(other.encodings);
        total.leased_keys += other.leased_keys;
        total.missing_leases.merge(other.missing_leases);
    }
}

impl HistoryCheck {
    /// Reports `previous` if a finished compaction should have removed it in favor of `row`.
    fn check_superseded(
        &self,
        history: &mut HistoryTally,
        previous: &LastRow<HistoryFacts>,
        row: &RowSummary<HistoryFacts>,
    ) {
        if row.main > self.finished_compact_revision {
            return;
        }

        let previous_key = RowKey {
            main: Revision(previous.main),
            sub: i64::from(previous.sub),
            tombstone: previous.tombstone,
        };
        let message = || {
            format!(
                "this version was overwritten at revision {} and should have been removed by the \
                 compaction at revision {}",
                row.main, self.finished_compact_revision
            )
        };
        history.row_findings.add(kinds::LEFTOVER, previous_key, message);
    }
}

fn row_key(row: &RowSummary<HistoryFacts>) -> RowKey {
    let RowSummary { main, sub, tombstone, .. } = *row;
    RowKey { main: Revision(main), sub: i64::from(sub), tombstone }
}

/// Checks that a put is consistent with the previous record of its key. Returns a description of
/// the problem, if any.
///
/// The single-record check has already verified that version 1 occurs only at the create revision.
fn check_generation(
    previous: Option<&LastRow<HistoryFacts>>,
    facts: &HistoryFacts,
    main: i64,
    has_full_history: bool,
) -> Option<String> {
    let HistoryFacts { version, create_revision, .. } = *facts;
    let problem = match previous {
        None if has_full_history && version != 1 => "the key has no earlier version".to_owned(),
        None => return None,
        Some(previous) if previous.tombstone => {
            let starts_generation =
                if has_full_history { version == 1 } else { create_revision > previous.main };
            if starts_generation {
                return None;
            }
            format!("the key was deleted at revision {}", previous.main)
        }
        Some(previous) => {
            let previous_version = previous.facts.version;
            let previous_create = previous.facts.create_revision;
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
pub(super) struct OrderCheck {
    compact_revision: i64,
    last_main: i64,
    last_sub: u32,
}

impl OrderCheck {
    /// Creates the check. `compact_revision` is -1 if the database has never been compacted.
    pub(super) fn new(compact_revision: i64) -> Self {
        // The first write to a new etcd cluster has revision 2.
        Self { compact_revision, last_main: compact_revision.max(Revision::FIRST.0), last_sub: 0 }
    }

    /// Reports any gap between the previous record and `row`.
    pub(super) fn check_row(
        &mut self,
        row: &RowSummary<HistoryFacts>,
        row_findings: &mut RowFindings,
    ) {
        let RowSummary { main, sub, tombstone, .. } = *row;
        if main <= self.compact_revision {
            return;
        }

        let row_key = || RowKey { main: Revision(main), sub: i64::from(sub), tombstone };
        let last_main = self.last_main;
        let expected_sub = if main == last_main { self.last_sub.saturating_add(1) } else { 0 };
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

        self.last_main = main;
        self.last_sub = sub;
    }
}
