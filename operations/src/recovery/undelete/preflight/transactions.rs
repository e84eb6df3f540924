//! Groups the writes that must become visible together.
//!
//! Every other object gets a revision of its own, because a watch that resumes at a revision can
//! miss objects that share it.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_schemas::report::undelete::{Reason, ReasonCode};

use super::Findings;
use crate::recovery::undelete::candidate::Candidate;
use crate::recovery::undelete::keys::{CLAIMS, VOLUMES, is_created_with_namespace};

/// etcd's default `--max-txn-ops`.
const MAX_OPERATIONS: usize = 128;
/// etcd's default `--max-request-bytes`.
const MAX_REQUEST_BYTES: usize = 1536 << 10;
/// More than the protobuf framing of one comparison and one put.
const OPERATION_OVERHEAD: usize = 64;

/// Disjoint sets of candidates. Each candidate points to one with a lower position, or to itself.
pub(super) struct Groups {
    parents: Vec<usize>,
}

/// `findings` has an entry for each write.
pub(super) fn group(candidates: &[Candidate<'_>], findings: &BTreeMap<usize, Findings>) -> Groups {
    let mut groups = Groups { parents: (0..candidates.len()).collect() };

    // A claim, its volume, and all their direct and indirect owners.
    let is_storage =
        |index: &usize| candidates[*index].is(CLAIMS) || candidates[*index].is(VOLUMES);
    let mut pending: Vec<_> = findings.keys().copied().filter(is_storage).collect();
    let mut seen: BTreeSet<_> = pending.iter().copied().collect();
    while let Some(index) = pending.pop() {
        let Some(found) = findings.get(&index) else { continue };
        for other in found.owners.iter().chain(&found.binding) {
            groups.join(index, *other);
            pending.extend(seen.insert(*other).then_some(*other));
        }
    }

    // Within milliseconds, controllers would create a blank `default` account in a new namespace,
    // without the pull secrets and the UID that tokens refer to.
    for (index, found) in findings {
        let name = candidates[*index].location.map(|(_, name)| name);
        if name.is_some_and(|name| is_created_with_namespace(&name))
            && let [namespace] = found.requires[..]
            && candidates[namespace].is("namespaces")
        {
            groups.join(*index, namespace);
        }
    }

    for index in 0..candidates.len() {
        groups.parents[index] = groups.parents[groups.parents[index]];
    }
    groups
}

impl Groups {
    pub(super) fn transaction_of(&self, index: usize) -> usize {
        self.parents[index]
    }

    /// Returns the members of the groups that etcd would reject, each with the reason.
    pub(super) fn oversized(&self, candidates: &[Candidate<'_>]) -> Vec<(usize, Reason)> {
        let mut totals = vec![(0, 0); candidates.len()];
        for (candidate, transaction) in candidates.iter().zip(&self.parents) {
            let (count, bytes) = &mut totals[*transaction];
            *count += 1;
            *bytes += 2 * candidate.key().len() + candidate.object.value.len() + OPERATION_OVERHEAD;
        }

        let reason = |transaction: &usize| {
            let (count, bytes) = totals[*transaction];
            (count > MAX_OPERATIONS || count > 1 && bytes > MAX_REQUEST_BYTES).then(|| {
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
            .filter_map(|(index, it)| Some((index, reason(it)?)))
            .collect()
    }

    fn join(&mut self, one: usize, other: usize) {
        let one = self.find(one);
        let other = self.find(other);
        self.parents[one.max(other)] = one.min(other);
    }

    fn find(&mut self, mut index: usize) -> usize {
        while self.parents[index] != index {
            self.parents[index] = self.parents[self.parents[index]];
            index = self.parents[index];
        }
        index
    }
}
