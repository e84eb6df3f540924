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

use super::finder::Finder;
use super::key_history::{ChangeFilter, HistoryQuestion, filtered_history};
use crate::Error;
use grouping::{DeletionGroup, SAME_NAMESPACE_GAP, group_removals};
use removals::{Removal, find_removals, is_relevant, is_routine};

mod grouping;
mod removals;
mod requested;
mod scope;

pub(crate) use requested::{lifecycle_history, start_of_last_deletion};

/// The maximum number of changes that [`deletion_history`] keeps. An object with a finalizer needs
/// two.
const MAX_CHANGES: usize = 100_000;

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
    /// Returns the unquoted arguments of `etcdr undelete @rBEFORE` that select what was deleted.
    #[must_use]
    pub fn undelete_arguments(&self) -> Vec<String> {
        match &self.namespace {
            Some(namespace) => vec!["-n".to_owned(), namespace.clone()],
            None => {
                scope::prefixes(&self.keys).into_iter().chain(["--prefix".to_owned()]).collect()
            }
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
    let filter = ChangeFilter { predicate: is_relevant, max_changes: MAX_CHANGES };
    filtered_history(finder, HistoryQuestion { selector, since, to: None }, filter).await
}

/// Returns the last mass deletion since the cluster was last restored. Returns `None` if the
/// history is truncated where that deletion begins, because no revision is known to precede it.
#[must_use]
pub fn last_mass_deletion(history: &KeyHistoryReport) -> Option<MassDeletion> {
    let timeline = split_timelines(history).next()?;
    let cluster_id = timeline.first()?.cluster_id;
    if history.newest.is_some_and(|newest| newest != cluster_id) {
        return None;
    }

    let deletion =
        group_non_routine(&find_removals(timeline)).into_iter().rfind(DeletionGroup::is_mass)?;
    let start = reliable_start(&deletion, history)?;
    Some(MassDeletion {
        before: preceding_revision(start),
        at: start.at,
        keys: deletion.keys().into_iter().map(str::to_owned).collect(),
        namespace: deletion.namespace().map(str::to_owned),
    })
}

/// Returns the deletion that the user most likely wants to undo: the last mass deletion, or else
/// the last smaller one. Routine deletions count only if there are no others.
#[must_use]
pub fn last_deletion(history: &KeyHistoryReport) -> Option<Deletion> {
    let mut removals =
        split_timelines(history).map(find_removals).find(|removals| !removals.is_empty())?;
    // If only one key was deleted, treat each of its deletions as separate.
    if removals.iter().map(Removal::key).collect::<BTreeSet<_>>().len() == 1 {
        removals.drain(..removals.len() - 1);
    }

    let deliberate = group_non_routine(&removals).into_iter().max_by_key(DeletionGroup::is_mass);
    let deletion = deliberate.or_else(|| group_removals(removals).pop())?;
    let start = reliable_start(&deletion, history)?;
    Some(Deletion {
        cluster_id: start.cluster_id,
        before: preceding_revision(start),
        keys: deletion.keys().len(),
    })
}

/// Splits a key history wherever the cluster was restored or replaced. The newest part comes first.
fn split_timelines(history: &KeyHistoryReport) -> impl Iterator<Item = &[KeyChange]> {
    let is_same_timeline = |earlier: &KeyChange, later: &KeyChange| {
        earlier.cluster_id == later.cluster_id && earlier.revision <= later.revision
    };
    history.changes.chunk_by(is_same_timeline).rev()
}

fn group_non_routine<'h>(removals: &[Removal<'h>]) -> Vec<DeletionGroup<'h>> {
    group_removals(removals.iter().filter(|removal| !is_routine(removal.key())).copied().collect())
}

/// Returns the first change of a deletion, unless an earlier part may have been truncated.
fn reliable_start<'h>(
    deletion: &DeletionGroup<'h>,
    history: &KeyHistoryReport,
) -> Option<&'h KeyChange> {
    let oldest = history.changes.first()?;
    let is_truncated = history.cut && deletion.start.at - oldest.at <= SAME_NAMESPACE_GAP;
    (!is_truncated).then_some(deletion.start)
}

const fn preceding_revision(change: &KeyChange) -> Revision {
    Revision(change.revision.0.saturating_sub(1))
}

#[cfg(test)]
mod tests;
