//! Finds the last deletion in a key history, and the revision just before it began.
//!
//! Kubernetes deletes objects all the time and does not record who requested a deletion. `removals`
//! follows each key from its deletion timestamp to its removal, `grouping` decides which removals
//! belong to one command, and `scope` derives key prefixes for `undelete`.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use etcdr_restore_engine::kubernetes::{PREFIXES, Selector};
use etcdr_schemas::report::{KeyChange, KeyHistoryReport};
use etcdr_schemas::{ClusterId, Revision};
use grouping::{DeletionGroup, MASS_DELETION_THRESHOLD, MAX_GAP_WITHIN_NAMESPACE, group_removals};
use removals::{KeyRemoval, can_belong_to_mass_deletion, find_key_removals};

use super::finder::Finder;
use super::key_history::{HistoryQuestion, KeyChangeFilter, filtered_key_history};
use crate::Error;

mod grouping;
mod removals;
mod requested;
mod scope;

pub(crate) use removals::is_routinely_deleted;
pub(crate) use requested::{
    deleted_keys_created_after, read_object_lifecycle_history, start_of_last_deletion,
};

/// The maximum number of changes that [`deletion_history`] keeps. An object with a finalizer needs
/// two.
const MAX_DELETION_HISTORY_CHANGES: usize = 100_000;

/// The deletion of a namespace, or of at least ten objects, by one command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MassDeletion {
    /// The last revision before the deletion began.
    pub before: Revision,
    /// The time at which the deletion's first change was archived.
    pub at: DateTime<Utc>,
    /// The deleted keys in sorted order, without those that controllers delete routinely.
    pub keys: Vec<String>,
    /// The namespace, if all keys belong to one.
    pub namespace: Option<String>,
}

/// A deletion of any size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deletion {
    /// The etcd cluster in which the deletion happened.
    pub cluster_id: ClusterId,
    /// The last revision before the deletion began.
    pub before: Revision,
    /// The number of deleted keys.
    pub keys: usize,
}

impl MassDeletion {
    /// Returns the deletion of only the `missing` keys, unless that is not a mass deletion.
    pub(crate) fn reduced_to(&self, missing: Vec<String>) -> Option<Self> {
        let namespace = self.namespace.as_ref().map(|name| format!("/namespaces/{name}"));
        let lacks_namespace =
            missing.iter().any(|key| namespace.as_ref().is_some_and(|it| key.ends_with(it)));
        let is_mass_deletion = missing.len() == self.keys.len()
            || lacks_namespace
            || missing.len() >= MASS_DELETION_THRESHOLD;
        is_mass_deletion.then(|| Self { keys: missing, ..self.clone() })
    }

    /// Returns the unquoted arguments of `etcdr undelete @rBEFORE` that select what was deleted.
    #[must_use]
    pub fn undelete_arguments(&self) -> Vec<String> {
        match &self.namespace {
            Some(namespace) => vec!["-n".to_owned(), namespace.clone()],
            None => scope::covering_key_prefixes(&self.keys)
                .into_iter()
                .chain(["--prefix".to_owned()])
                .collect(),
        }
    }
}

/// Reads the changes of Kubernetes objects that [`last_mass_deletion`] needs. The result of
/// [`key_history`](crate::archive::key_history()) also works, but lease renewals soon fill it.
///
/// # Errors
/// See [`key_history`](crate::archive::key_history()).
pub async fn deletion_history(
    finder: &Finder<'_>,
    since: DateTime<Utc>,
) -> Result<KeyHistoryReport, Error> {
    let keys = PREFIXES.iter().map(|prefix| prefix.as_bytes().to_vec()).collect();
    let selector = Selector { keys, prefix: true, ..Selector::default() };
    let filter = KeyChangeFilter {
        predicate: can_belong_to_mass_deletion,
        max_changes: MAX_DELETION_HISTORY_CHANGES,
    };
    filtered_key_history(finder, HistoryQuestion { selector, since, to: None }, filter).await
}

/// Returns the last mass deletion since the cluster was last restored. Returns `None` if the
/// history is truncated where that deletion begins, because no revision is known to precede it.
#[must_use]
pub fn last_mass_deletion(history: &KeyHistoryReport) -> Option<MassDeletion> {
    let timeline = split_history_at_restores(history).next()?;
    let cluster_id = timeline.first()?.cluster_id;
    if history.newest.is_some_and(|newest| newest != cluster_id) {
        return None;
    }

    let deletion = group_non_routine_deletions(&find_key_removals(timeline))
        .into_iter()
        .rfind(DeletionGroup::is_mass_deletion)?;
    let start = deletion_start_if_complete(&deletion, history)?;
    Some(MassDeletion {
        before: preceding_revision(start),
        at: start.at,
        keys: deletion.keys().into_iter().map(str::to_owned).collect(),
        namespace: deletion.common_namespace().map(str::to_owned),
    })
}

/// Returns the deletion that the user most likely wants to undo: the last mass deletion, or else
/// the last smaller one. Routine deletions count only if there are no others.
#[must_use]
pub fn last_deletion(history: &KeyHistoryReport) -> Option<Deletion> {
    let mut removals = split_history_at_restores(history)
        .map(find_key_removals)
        .find(|removals| !removals.is_empty())?;
    // If only one key was deleted, treat each of its deletions as separate.
    if removals.iter().map(KeyRemoval::key).collect::<BTreeSet<_>>().len() == 1 {
        removals.drain(..removals.len() - 1);
    }

    let deliberate = group_non_routine_deletions(&removals)
        .into_iter()
        .max_by_key(DeletionGroup::is_mass_deletion);
    let deletion = deliberate.or_else(|| group_removals(removals).pop())?;
    let start = deletion_start_if_complete(&deletion, history)?;
    Some(Deletion {
        cluster_id: start.cluster_id,
        before: preceding_revision(start),
        keys: deletion.keys().len(),
    })
}

/// Splits a key history wherever the cluster was restored or replaced. The newest part comes first.
fn split_history_at_restores(history: &KeyHistoryReport) -> impl Iterator<Item = &[KeyChange]> {
    let is_same_timeline = |earlier: &KeyChange, later: &KeyChange| {
        earlier.cluster_id == later.cluster_id && earlier.revision <= later.revision
    };
    history.changes.chunk_by(is_same_timeline).rev()
}

fn group_non_routine_deletions<'h>(removals: &[KeyRemoval<'h>]) -> Vec<DeletionGroup<'h>> {
    group_removals(
        removals.iter().filter(|removal| !is_routinely_deleted(removal.key())).copied().collect(),
    )
}

/// Returns the first change of a deletion, unless an earlier part may have been truncated.
fn deletion_start_if_complete<'h>(
    deletion: &DeletionGroup<'h>,
    history: &KeyHistoryReport,
) -> Option<&'h KeyChange> {
    let oldest = history.changes.first()?;
    let is_truncated =
        history.cut && deletion.first_change.at - oldest.at <= MAX_GAP_WITHIN_NAMESPACE;
    (!is_truncated).then_some(deletion.first_change)
}

const fn preceding_revision(change: &KeyChange) -> Revision {
    Revision(change.revision.0.saturating_sub(1))
}

#[cfg(test)]
mod tests;
