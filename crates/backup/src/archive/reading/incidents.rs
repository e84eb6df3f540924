//! Finds the incidents in the change archive: each request to delete, with all that it caused.
//!
//! Kubernetes deletes objects all the time and does not record who requested a deletion. `removals`
//! follows each key from its mark to its removal, `causes` links removals to each other, `grouping`
//! forms the incidents, and `scope` derives key prefixes for `undelete`.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_repository::SnapshotName;
use etcdr_repository::lineages::ArchivedChange;
use etcdr_restore_engine::kubernetes::{ObjectKey, PREFIXES, Role, Selector};
use etcdr_schemas::Revision;
use etcdr_schemas::escape::key_text;
use etcdr_setup::support::at_rest::EncryptionConfig;
use grouping::{Incident, MASS_DELETION_THRESHOLD, find_incidents};
use removals::{RemovalTracker, Removals};

use super::changes::{ChangeQuery, ScannedPeriod, scan_changes};
use super::finder::Finder;
use super::key_history::HistoryQuestion;
use crate::Error;

pub mod causes;
pub mod grouping;
pub mod removals;
mod scope;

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
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Deletion {
    /// The pinned name of the last revision before the deletion began.
    pub before: SnapshotName,
    /// The number of deleted keys.
    pub keys: usize,
    /// The details, if it is a mass deletion.
    pub mass: Option<MassDeletion>,
}

impl MassDeletion {
    /// Returns the deletion of only the `missing` keys, unless that is not a mass deletion.
    pub fn reduced_to(&self, missing: Vec<String>) -> Option<Self> {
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

/// The removals within a period of the archive.
#[derive(Debug, Default)]
pub struct RemovalHistory {
    /// The part of the archive that was scanned.
    pub period: ScannedPeriod,
    /// The removals of each of the period's stretches.
    pub removals: Vec<Removals>,
}

/// Reads the removals of the selected keys, and of the objects that may have caused them.
///
/// # Errors
/// See [`scan_changes`].
pub async fn read_removals(
    finder: &Finder<'_>,
    question: HistoryQuestion,
    encryption: &EncryptionConfig,
) -> Result<RemovalHistory, Error> {
    let HistoryQuestion { selector, since, to, hides_noise } = question;
    let labels = selector.labels.clone();
    let new_tracker = || RemovalTracker::new(labels.clone());
    let has_objects = may_select_objects(&selector);
    let selects = move |key: &[u8]| {
        let may_be_cause = ObjectKey::parse(key).is_some_and(|name| name.role() == Role::Authored);
        has_objects && may_be_cause
            || selector.matches(key) && !(hides_noise && Role::of(key).is_noise())
    };
    let query = ChangeQuery {
        selects: Arc::new(selects),
        since,
        to,
        encryption: encryption.clone(),
        loads_values: false,
    };

    let mut trackers: Vec<RemovalTracker> = Vec::new();
    let period = scan_changes(finder, query, |change| {
        if trackers.len() <= change.stretch {
            trackers.resize_with(change.stretch + 1, new_tracker);
        }
        trackers[change.stretch].add(change);
    })
    .await?;
    trackers.resize_with(period.stretches.len(), new_tracker);
    Ok(RemovalHistory {
        period,
        removals: trackers.into_iter().map(RemovalTracker::finish).collect(),
    })
}

/// Returns `true` if a selector matches objects of every kind, rather than naming specific kinds.
#[must_use]
pub fn spans_all_kinds(selector: &Selector) -> bool {
    selector.keys.is_empty() && selector.objects.is_empty()
        || PREFIXES.iter().any(|prefix| selector.matches(prefix.as_bytes()))
}

fn may_select_objects(selector: &Selector) -> bool {
    let is_in_registry = |key: &Vec<u8>| PREFIXES.iter().any(|it| key.starts_with(it.as_bytes()));
    spans_all_kinds(selector)
        || !selector.objects.is_empty()
        || selector.keys.iter().any(is_in_registry)
}

/// Returns the pinned name of the revision before a change.
const fn point_before(change: ArchivedChange) -> SnapshotName {
    SnapshotName::in_timeline(Revision(change.revision.0.saturating_sub(1)), change.timeline)
}

/// Returns the last mass deletion of Kubernetes objects since `since`, unless the cluster has been
/// restored after it.
///
/// # Errors
/// Fails if the storage backend is unavailable or no decryption key matches a segment.
pub async fn last_mass_deletion(
    finder: &Finder<'_>,
    since: DateTime<Utc>,
) -> Result<Option<Deletion>, Error> {
    let keys = PREFIXES.iter().map(|prefix| prefix.as_bytes().to_vec()).collect();
    let selector = Selector { keys, prefix: true, ..Selector::default() };
    let question =
        HistoryQuestion { selector: selector.clone(), since, to: None, hides_noise: true };
    let history = read_removals(finder, question, &EncryptionConfig::default()).await?;
    let newest = history.period.stretches.last().map_or(0, |stretch| stretch.lineage);
    Ok(history.last_deletion(&selector, newest).filter(|deletion| deletion.mass.is_some()))
}

/// Returns the deletion that the user most likely wants to undo: the last mass deletion, or else
/// the last smaller one. Routine deletions count only if there are no others.
///
/// # Errors
/// See [`last_mass_deletion`].
pub async fn last_deletion(
    finder: &Finder<'_>,
    question: HistoryQuestion,
) -> Result<Option<Deletion>, Error> {
    let selector = question.selector.clone();
    let history = read_removals(finder, question, &EncryptionConfig::default()).await?;
    let mut stretches = history.period.stretches.iter().rev();
    Ok(stretches.find_map(|stretch| history.last_deletion(&selector, stretch.lineage)))
}

impl RemovalHistory {
    fn last_deletion(&self, selector: &Selector, lineage: usize) -> Option<Deletion> {
        let mut incidents = Vec::new();
        for (stretch, removals) in self.period.stretches.iter().zip(&self.removals) {
            if stretch.lineage == lineage {
                incidents.extend(find_incidents(removals, &|key| selector.matches(key)));
            }
        }

        if selector.is_single() {
            let members = incidents.iter().flat_map(|incident| &incident.members);
            let own = members.filter(|member| selector.matches(&member.removal.key));
            let last = own.max_by_key(|member| member.removal.start.revision)?;
            return Some(Deletion { before: point_before(last.request()), keys: 1, mass: None });
        }

        // Among equals, the last one wins.
        let rank = |it: &Incident<'_>| (it.is_mass_deletion(), !it.is_routine());
        let mut incident = incidents.into_iter().max_by_key(rank)?;
        if !incident.has_routine_kinds && spans_all_kinds(selector) {
            incident.members.retain(|member| !member.removal.is_routine_kind());
        }

        let keys = incident.keys();
        let mut deletion =
            Deletion { before: point_before(incident.start), keys: keys.len(), mass: None };
        if incident.is_mass_deletion() {
            let mut keys: Vec<_> = keys.into_iter().map(key_text).collect();
            keys.sort_unstable();
            deletion.mass = Some(MassDeletion {
                before: Revision(incident.start.revision.0.saturating_sub(1)),
                at: incident.start.at,
                keys,
                namespace: incident.common_namespace().map(str::to_owned),
            });
        }
        Some(deletion)
    }
}

#[cfg(test)]
mod tests;
