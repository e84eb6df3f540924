//! Finds the last deletion in a key history, and the revision just before it began.
//!
//! Kubernetes deletes objects all the time and does not record who asked for it. `removals` follows
//! each key from its deletion timestamp to its removal, `grouping` decides which removals belong to
//! one command, and `scope` names them for `undelete`.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use etcdr_restore_engine::kubernetes::{PREFIXES, Selector};
use etcdr_schemas::report::{KeyChange, KeyHistoryReport};
use etcdr_schemas::{ClusterId, Revision};

use super::finder::Finder;
use super::key_history::{Filter, HistoryQuestion, filtered_history};
use crate::Error;
use grouping::{Group, SAME_NAMESPACE_GAP, group};
use removals::{Removal, is_relevant, is_routine, removals};

mod grouping;
mod removals;
mod requested;
mod scope;

pub(crate) use requested::{lifecycle_history, start_of_last_deletion};

/// Changes that [`deletion_history`] keeps: two for each object with a finalizer.
const MAX_CHANGES: usize = 100_000;

/// The deletion of a namespace, or of at least ten objects, by one command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MassDeletion {
    /// The last revision before it began.
    pub before: Revision,
    /// When its first change was archived.
    pub at: DateTime<Utc>,
    /// The deleted keys in sorted order, without those that controllers delete routinely.
    pub keys: Vec<String>,
    /// The namespace, if all keys belong to one.
    pub namespace: Option<String>,
}

/// A deletion of any size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deletion {
    /// The etcd cluster in which it happened.
    pub cluster_id: ClusterId,
    /// The last revision before it began.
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
/// [`key_history`](super::key_history()) also works, but lease renewals soon fill it.
///
/// # Errors
/// Those of [`key_history`](super::key_history()).
pub async fn deletion_history(
    finder: &Finder<'_>,
    since: DateTime<Utc>,
) -> Result<KeyHistoryReport, Error> {
    let keys = PREFIXES.iter().map(|prefix| prefix.as_bytes().to_vec()).collect();
    let selector = Selector { keys, prefix: true, ..Selector::default() };
    let filter = Filter { keeps: is_relevant, max_changes: MAX_CHANGES };
    filtered_history(finder, HistoryQuestion { selector, since, to: None }, filter).await
}

/// Returns the last mass deletion since the cluster was last restored. Returns `None` if the
/// history is truncated where that deletion begins, because no revision is known to precede it.
#[must_use]
pub fn last_mass_deletion(history: &KeyHistoryReport) -> Option<MassDeletion> {
    let timeline = timelines(history).next()?;
    let cluster_id = timeline.first()?.cluster_id;
    if history.newest.is_some_and(|newest| newest != cluster_id) {
        return None;
    }

    let deletion = without_routine(&removals(timeline)).into_iter().rfind(Group::is_mass)?;
    let start = known_start(&deletion, history)?;
    Some(MassDeletion {
        before: before(start),
        at: start.at,
        keys: deletion.keys().into_iter().map(str::to_owned).collect(),
        namespace: deletion.namespace().map(str::to_owned),
    })
}

/// Returns the deletion that a reader of this history most likely wants to undo: the last mass
/// deletion, or else the last other one. Routine deletions count only if there are no others.
#[must_use]
pub fn last_deletion(history: &KeyHistoryReport) -> Option<Deletion> {
    let mut all = timelines(history).map(removals).find(|all| !all.is_empty())?;
    // Each deletion of a single key is separate.
    if all.iter().map(Removal::key).collect::<BTreeSet<_>>().len() == 1 {
        all.drain(..all.len() - 1);
    }

    let deliberate = without_routine(&all).into_iter().max_by_key(Group::is_mass);
    let deletion = deliberate.or_else(|| group(all).pop())?;
    let start = known_start(&deletion, history)?;
    Some(Deletion {
        cluster_id: start.cluster_id,
        before: before(start),
        keys: deletion.keys().len(),
    })
}

/// Splits a history where the cluster was restored or replaced. The newest part comes first.
fn timelines(history: &KeyHistoryReport) -> impl Iterator<Item = &[KeyChange]> {
    let continues = |earlier: &KeyChange, later: &KeyChange| {
        earlier.cluster_id == later.cluster_id && earlier.revision <= later.revision
    };
    history.changes.chunk_by(continues).rev()
}

fn without_routine<'h>(all: &[Removal<'h>]) -> Vec<Group<'h>> {
    group(all.iter().filter(|removal| !is_routine(removal.key())).copied().collect())
}

/// Returns the first change of a deletion, unless an earlier part may have been truncated.
fn known_start<'h>(deletion: &Group<'h>, history: &KeyHistoryReport) -> Option<&'h KeyChange> {
    let oldest = history.changes.first()?;
    let is_truncated = history.cut && deletion.start.at - oldest.at <= SAME_NAMESPACE_GAP;
    (!is_truncated).then_some(deletion.start)
}

const fn before(change: &KeyChange) -> Revision {
    Revision(change.revision.0.saturating_sub(1))
}

#[cfg(test)]
mod tests;
