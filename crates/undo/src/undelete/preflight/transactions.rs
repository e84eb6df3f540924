//! Groups the writes that must become visible together into transactions.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_schemas::report::undelete::{Reason, ReasonCode};

use super::RuleFindings;
use crate::object_keys::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, is_created_with_namespace};
use crate::undelete::batches::{MAX_REQUEST_BYTES, MAX_TXN_OPERATIONS, operation_bytes};
use crate::undelete::candidate::UndeleteCandidate;

/// A union-find structure with one set of candidates per transaction.
pub(super) struct TransactionGroups {
    /// The parent of each candidate: a candidate with a lower index, or itself if it is a root.
    parents: Vec<usize>,
}

/// Groups the writes into transactions. `findings` has one entry per write, keyed by candidate
/// index.
pub(super) fn group_into_transactions(
    candidates: &[UndeleteCandidate<'_>],
    findings: &BTreeMap<usize, RuleFindings>,
) -> TransactionGroups {
    let mut groups = TransactionGroups { parents: (0..candidates.len()).collect() };

    // Group each claim with its volume, and with the direct and indirect owners of both.
    let is_storage = |index: &usize| {
        candidates[*index].is_resource(PERSISTENT_VOLUME_CLAIMS)
            || candidates[*index].is_resource(PERSISTENT_VOLUMES)
    };
    let mut pending: Vec<_> = findings.keys().copied().filter(is_storage).collect();
    let mut seen: BTreeSet<_> = pending.iter().copied().collect();
    while let Some(index) = pending.pop() {
        let Some(object_findings) = findings.get(&index) else { continue };
        for other in
            object_findings.owner_writes.iter().chain(&object_findings.bound_pv_or_pvc_write)
        {
            groups.merge(index, *other);
            pending.extend(seen.insert(*other).then_some(*other));
        }
    }

    // Group a namespace with its default objects. Otherwise, controllers would create a blank
    // `default` ServiceAccount within milliseconds, without the pull secrets and without the UID
    // that tokens refer to.
    for (index, object_findings) in findings {
        let name = candidates[*index].parsed_key.map(|(_, name)| name);
        if name.is_some_and(|name| is_created_with_namespace(&name))
            && let [namespace] = object_findings.required_writes[..]
            && candidates[namespace].is_resource("namespaces")
        {
            groups.merge(*index, namespace);
        }
    }

    // Point every candidate directly at the root of its set.
    for index in 0..candidates.len() {
        groups.parents[index] = groups.parents[groups.parents[index]];
    }
    groups
}

impl TransactionGroups {
    /// Returns the transaction number of the candidate at `index`.
    pub(super) fn transaction_of(&self, index: usize) -> usize {
        self.parents[index]
    }

    /// Returns the index of each candidate whose transaction exceeds etcd's limits, with the
    /// reason.
    pub(super) fn find_oversized(
        &self,
        candidates: &[UndeleteCandidate<'_>],
    ) -> Vec<(usize, Reason)> {
        let mut totals = vec![(0, 0); candidates.len()];
        for (candidate, transaction) in candidates.iter().zip(&self.parents) {
            let (count, bytes) = &mut totals[*transaction];
            *count += 1;
            *bytes += operation_bytes(candidate.object);
        }

        let size_violation = |transaction: &usize| {
            let (count, bytes) = totals[*transaction];
            (count > MAX_TXN_OPERATIONS || count > 1 && bytes > MAX_REQUEST_BYTES).then(|| {
                let text = format!(
                    "it is one of {count} objects ({bytes} bytes) that must be written together, \
                     and together they exceed the limits of an etcd transaction"
                );
                Reason::warning(ReasonCode::TransactionTooLarge, text)
            })
        };

        self.parents
            .iter()
            .enumerate()
            .filter_map(|(index, transaction)| Some((index, size_violation(transaction)?)))
            .collect()
    }

    /// Merges the sets that contain the two candidates.
    fn merge(&mut self, first: usize, second: usize) {
        let first = self.find_root(first);
        let second = self.find_root(second);
        self.parents[first.max(second)] = first.min(second);
    }

    fn find_root(&mut self, mut index: usize) -> usize {
        while self.parents[index] != index {
            self.parents[index] = self.parents[self.parents[index]];
            index = self.parents[index];
        }
        index
    }
}
