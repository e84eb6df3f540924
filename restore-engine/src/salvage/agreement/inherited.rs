//! Checks the values of records that a put with `ignore_value` wrote.
//!
//! Such an entry matches a record with any value. The value is in an earlier put of the same key.

use std::collections::HashMap;

use etcdr_schemas::Revision;

use super::records::{RevisionRecords, fingerprint};
use crate::format::request::{KvOperation, PutOperation};
use crate::scan::fingerprint::FingerprintTableKey;

/// The maximum number of values to search for at a time.
const MAX_PENDING_VALUES: usize = 100_000;

/// The newest inherited value of each key, until a put with that value is found.
#[derive(Default)]
pub(super) struct InheritedValues {
    pending: HashMap<FingerprintTableKey, InheritedValue>,
    /// The oldest matched revision that has a value of its own.
    oldest_put: Option<Revision>,
}

struct InheritedValue {
    revision: Revision,
    create_revision: Revision,
    digest: FingerprintTableKey,
    length: usize,
    /// Whether a put of the key has other bytes of the same length.
    has_near_match: bool,
}

impl InheritedValues {
    /// Steps back over a request. `matched` has the records that are attributed to it.
    /// `has_near_match` is `true` if a later entry differs from them only in the bytes of a value.
    pub(super) fn step_back(
        &mut self,
        request: &KvOperation<'_>,
        matched: Option<&RevisionRecords>,
        has_near_match: bool,
    ) {
        for (row, kv) in matched.iter().flat_map(|it| it.iter()).filter(|(row, _)| !row.tombstone) {
            if !keeps_value(request, kv.key) {
                self.oldest_put = Some(row.main);
            } else if self.pending.len() < MAX_PENDING_VALUES {
                self.pending.entry(fingerprint(kv.key)).or_insert_with(|| InheritedValue {
                    revision: row.main,
                    create_revision: kv.create_revision,
                    digest: fingerprint(kv.value),
                    length: kv.value.len(),
                    has_near_match,
                });
            }
        }

        if !self.pending.is_empty() {
            request.visit_recursively(&mut |operation| match operation {
                KvOperation::Put(put) if !put.ignore_value => self.compare_with(put),
                _ => {}
            });
        }
    }

    /// Returns a revision whose value no entry has, although the entries go back to the creation of
    /// its key. `starts_empty` is `true` if they go back to an empty cluster.
    pub(super) fn find_altered(&self, starts_empty: bool) -> Option<Revision> {
        let first = if starts_empty { Revision::FIRST } else { self.oldest_put? };
        let covered = self.pending.values().filter(|value| value.create_revision >= first);
        covered.filter(|value| value.has_near_match).map(|value| value.revision).max()
    }

    /// Returns `true` if no entry has some value, but one has other bytes of the same length.
    pub(super) fn has_near_match(&self) -> bool {
        self.pending.values().any(|value| value.has_near_match)
    }

    fn compare_with(&mut self, put: &PutOperation<'_>) {
        let key = fingerprint(put.key);
        let Some(value) = self.pending.get_mut(&key).filter(|it| it.length == put.value.len())
        else {
            return;
        };
        if value.digest == fingerprint(put.value) {
            self.pending.remove(&key);
        } else {
            value.has_near_match = true;
        }
    }
}

/// Returns `true` if some branch of `request` puts `key` with `ignore_value`.
pub(super) fn keeps_value(request: &KvOperation<'_>, key: &[u8]) -> bool {
    request.matches_recursively(&|operation| {
        matches!(operation, KvOperation::Put(put) if put.ignore_value && put.key == key)
    })
}
