//! Decides which removals belong to one command.
//!
//! 1. An object that is removed while its namespace or CustomResourceDefinition is terminating
//!    belongs to that deletion, however long the deletion takes.
//! 2. Other removals in one namespace belong together if each starts within a few seconds of the
//!    previous one.
//! 3. Groups that overlap or immediately follow each other are one command across namespaces.
//!
//! When in doubt, removals are grouped, because a slightly earlier revision still has every object
//! that was not created in between.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::report::KeyChange;

use super::removals::KeyRemoval;

/// The minimum number of keys in a mass deletion that does not include a namespace.
pub(super) const MASS_DELETION_THRESHOLD: usize = 10;
/// The longest pause between two deletions of a script or controller in one namespace.
pub(super) const MAX_GAP_WITHIN_NAMESPACE: TimeDelta = TimeDelta::seconds(10);
/// The longest pause between two requests of one command. client-go sends five a second.
const MAX_GAP_WITHIN_COMMAND: TimeDelta = TimeDelta::seconds(1);
/// The longest time between the deletion of a PersistentVolumeClaim and the deletion of its volume
/// by the provisioner.
const MAX_VOLUME_RECLAIM_DELAY: TimeDelta = TimeDelta::minutes(5);

/// A set of removals that are attributed to one command.
#[derive(Debug)]
pub(super) struct DeletionGroup<'h> {
    /// The first change of the earliest removal.
    pub(super) first_change: &'h KeyChange,
    /// The time of the last deletion request, excluding deletions caused by a terminating namespace
    /// or CustomResourceDefinition.
    last_delete_request_at: DateTime<Utc>,
    removals: Vec<KeyRemoval<'h>>,
}

impl<'h> DeletionGroup<'h> {
    fn new(first: KeyRemoval<'h>) -> Self {
        Self {
            first_change: first.first_change,
            last_delete_request_at: first.first_change.at,
            removals: vec![first],
        }
    }

    pub(super) fn keys(&self) -> BTreeSet<&'h str> {
        self.removals.iter().map(KeyRemoval::key).collect()
    }

    pub(super) fn is_mass_deletion(&self) -> bool {
        self.deletes_namespace() || self.keys().len() >= MASS_DELETION_THRESHOLD
    }

    /// Returns the namespace if all removals belong to the same one.
    pub(super) fn common_namespace(&self) -> Option<&'h str> {
        let first = self.removals.first()?.namespace()?;
        self.removals.iter().all(|removal| removal.namespace() == Some(first)).then_some(first)
    }

    fn deletes_namespace(&self) -> bool {
        self.removals.iter().any(KeyRemoval::is_namespace)
    }

    /// Returns `true` if the namespace or CustomResourceDefinition that started this group still
    /// existed when `removal` started.
    fn was_terminating_at(&self, removal: &KeyRemoval<'_>) -> bool {
        let end = self.removals.first().and_then(|container| container.final_change);
        end.is_none_or(|end| removal.first_change.revision <= end.revision)
    }
}

/// Groups `removals`, which must be sorted by start revision. The groups are in the same order.
pub(super) fn group_removals(removals: Vec<KeyRemoval<'_>>) -> Vec<DeletionGroup<'_>> {
    let mut commands: Vec<(DateTime<Utc>, Vec<DeletionGroup<'_>>)> = Vec::new();
    for group in group_by_scope(without_reclaimed_volumes(removals)) {
        match commands.last_mut() {
            Some((last_request, groups))
                if group.first_change.at - *last_request <= MAX_GAP_WITHIN_COMMAND =>
            {
                *last_request = group.last_delete_request_at.max(*last_request);
                groups.push(group);
            }
            _ => commands.push((group.last_delete_request_at, vec![group])),
        }
    }
    commands.into_iter().filter_map(|(_, groups)| merge_groups(groups)).collect()
}

/// Drops the PersistentVolumes that were deleted shortly after a claim. They would otherwise look
/// like a separate, later deletion.
fn without_reclaimed_volumes(mut removals: Vec<KeyRemoval<'_>>) -> Vec<KeyRemoval<'_>> {
    let mut last_claim: Option<DateTime<Utc>> = None;
    removals.retain(|removal| match removal.object.map(|object| object.resource) {
        Some("persistentvolumeclaims") => {
            last_claim =
                last_claim.max(Some(removal.final_change.unwrap_or(removal.first_change).at));
            true
        }
        Some("persistentvolumes") => last_claim
            .is_none_or(|claim| removal.first_change.at - claim > MAX_VOLUME_RECLAIM_DELAY),
        _ => true,
    });
    removals
}

/// The scope from which an open group accepts further removals.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum DeletionGroupScope<'h> {
    /// The objects in a terminating namespace.
    TerminatingNamespace(&'h str),
    /// The objects of a terminating CustomResourceDefinition, identified by the full resource name.
    TerminatingCrd(String),
    /// Individual delete requests in a namespace, or in the cluster scope if `None`.
    DeleteRequests(Option<&'h str>),
}

/// Groups removals by terminating container, or else by namespace and time (rules 1 and 2 in the
/// module documentation).
fn group_by_scope(removals: Vec<KeyRemoval<'_>>) -> Vec<DeletionGroup<'_>> {
    let mut groups: Vec<DeletionGroup<'_>> = Vec::new();
    let mut open_groups: BTreeMap<DeletionGroupScope<'_>, usize> = BTreeMap::new();
    for removal in removals {
        let containers = removal.object.into_iter().flat_map(|object| {
            let namespace = object.namespace.map(DeletionGroupScope::TerminatingNamespace);
            namespace
                .into_iter()
                .chain([DeletionGroupScope::TerminatingCrd(object.full_resource())])
        });
        let container =
            containers.filter_map(|scope| open_groups.get(&scope).copied()).find(|index| {
                groups.get(*index).is_some_and(|group| group.was_terminating_at(&removal))
            });
        if let Some(group) = container.and_then(|index| groups.get_mut(index)) {
            group.removals.push(removal);
            continue;
        }

        let scope = match removal.object {
            Some(object) if object.is_namespace() => {
                DeletionGroupScope::TerminatingNamespace(object.name)
            }
            Some(object) if object.is_definition() => {
                DeletionGroupScope::TerminatingCrd(object.name.to_owned())
            }
            _ => DeletionGroupScope::DeleteRequests(removal.namespace()),
        };
        let open_index = open_groups.get(&scope).filter(|_| !removal.cascades_to_other_objects());
        match open_index.and_then(|index| groups.get_mut(*index)) {
            Some(group)
                if removal.first_change.at - group.last_delete_request_at
                    <= MAX_GAP_WITHIN_NAMESPACE =>
            {
                group.last_delete_request_at = removal.first_change.at;
                group.removals.push(removal);
            }
            _ => {
                open_groups.insert(scope, groups.len());
                groups.push(DeletionGroup::new(removal));
            }
        }
    }
    groups
}

/// Merges the groups of one command. If the command deletes a namespace, small groups elsewhere are
/// considered unrelated and dropped.
fn merge_groups(mut groups: Vec<DeletionGroup<'_>>) -> Option<DeletionGroup<'_>> {
    if groups.iter().any(DeletionGroup::deletes_namespace) {
        groups.retain(DeletionGroup::is_mass_deletion);
    }
    groups.into_iter().reduce(|mut merged, group| {
        merged.last_delete_request_at =
            merged.last_delete_request_at.max(group.last_delete_request_at);
        merged.removals.extend(group.removals);
        merged
    })
}
