//! Decides which removals belong to one command.
//!
//! 1. An object that is removed while its namespace or CustomResourceDefinition is terminating
//!    belongs to that deletion, however long the deletion takes.
//! 2. Other removals in one namespace belong together if each starts within a few seconds of the
//!    previous one.
//! 3. Groups that overlap or immediately follow each other are one command across namespaces.
//!
//! When in doubt, removals are grouped, because a slightly earlier revision still has every object.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::report::KeyChange;

use super::removals::Removal;

/// The minimum number of keys in a mass deletion that does not include a namespace.
const MASS_DELETION_THRESHOLD: usize = 10;
/// The longest pause between two deletions of a script or controller in one namespace.
pub(super) const SAME_NAMESPACE_GAP: TimeDelta = TimeDelta::seconds(10);
/// The longest pause between two requests of one command. client-go sends five a second.
const SAME_COMMAND_GAP: TimeDelta = TimeDelta::seconds(1);
/// The longest time between the deletion of a PersistentVolumeClaim and the deletion of its volume
/// by the provisioner.
const VOLUME_RECLAIM_GAP: TimeDelta = TimeDelta::minutes(5);

/// A set of removals that are attributed to one command.
#[derive(Debug)]
pub(super) struct DeletionGroup<'h> {
    /// The first change of the earliest removal.
    pub(super) start: &'h KeyChange,
    /// The time of the last deletion request, excluding deletions caused by a terminating namespace
    /// or CustomResourceDefinition.
    last_request: DateTime<Utc>,
    removals: Vec<Removal<'h>>,
}

impl<'h> DeletionGroup<'h> {
    fn new(first: Removal<'h>) -> Self {
        Self { start: first.start, last_request: first.start.at, removals: vec![first] }
    }

    pub(super) fn keys(&self) -> BTreeSet<&'h str> {
        self.removals.iter().map(Removal::key).collect()
    }

    pub(super) fn is_mass(&self) -> bool {
        self.has_namespace() || self.keys().len() >= MASS_DELETION_THRESHOLD
    }

    /// Returns the namespace if all removals belong to the same one.
    pub(super) fn namespace(&self) -> Option<&'h str> {
        let first = self.removals.first()?.namespace()?;
        self.removals.iter().all(|removal| removal.namespace() == Some(first)).then_some(first)
    }

    fn has_namespace(&self) -> bool {
        self.removals.iter().any(Removal::is_namespace)
    }

    /// Returns `true` if the namespace or CustomResourceDefinition that started this group still
    /// existed when `removal` started.
    fn was_terminating_at(&self, removal: &Removal<'_>) -> bool {
        let end = self.removals.first().and_then(|container| container.end);
        end.is_none_or(|end| removal.start.revision <= end.revision)
    }
}

/// Groups `removals`, which must be sorted by start revision. The groups are in the same order.
pub(super) fn group_removals(removals: Vec<Removal<'_>>) -> Vec<DeletionGroup<'_>> {
    let mut commands: Vec<(DateTime<Utc>, Vec<DeletionGroup<'_>>)> = Vec::new();
    for group in group_by_scope(without_reclaimed_volumes(removals)) {
        match commands.last_mut() {
            Some((last_request, groups)) if group.start.at - *last_request <= SAME_COMMAND_GAP => {
                *last_request = group.last_request.max(*last_request);
                groups.push(group);
            }
            _ => commands.push((group.last_request, vec![group])),
        }
    }
    commands.into_iter().filter_map(|(_, groups)| merge_groups(groups)).collect()
}

/// Drops the PersistentVolumes that were deleted shortly after a claim. They would otherwise look
/// like a separate, later deletion.
fn without_reclaimed_volumes(mut removals: Vec<Removal<'_>>) -> Vec<Removal<'_>> {
    let mut last_claim: Option<DateTime<Utc>> = None;
    removals.retain(|removal| match removal.object.map(|object| object.resource) {
        Some("persistentvolumeclaims") => {
            last_claim = last_claim.max(Some(removal.end.unwrap_or(removal.start).at));
            true
        }
        Some("persistentvolumes") => {
            last_claim.is_none_or(|claim| removal.start.at - claim > VOLUME_RECLAIM_GAP)
        }
        _ => true,
    });
    removals
}

/// The scope from which an open group accepts further removals.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum GroupScope<'h> {
    /// The objects in a terminating namespace.
    TerminatingNamespace(&'h str),
    /// The objects of a terminating CustomResourceDefinition, identified by the full resource name.
    TerminatingDefinition(String),
    /// Individual delete requests in a namespace, or in the cluster scope if `None`.
    Requests(Option<&'h str>),
}

/// Groups removals by terminating container, or else by namespace and time (rules 1 and 2 in the
/// module documentation).
fn group_by_scope(removals: Vec<Removal<'_>>) -> Vec<DeletionGroup<'_>> {
    let mut groups: Vec<DeletionGroup<'_>> = Vec::new();
    let mut open_groups: BTreeMap<GroupScope<'_>, usize> = BTreeMap::new();
    for removal in removals {
        let containers = removal.object.into_iter().flat_map(|object| {
            let namespace = object.namespace.map(GroupScope::TerminatingNamespace);
            namespace.into_iter().chain([GroupScope::TerminatingDefinition(object.full_resource())])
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
            Some(object) if object.is_namespace() => GroupScope::TerminatingNamespace(object.name),
            Some(object) if object.is_definition() => {
                GroupScope::TerminatingDefinition(object.name.to_owned())
            }
            _ => GroupScope::Requests(removal.namespace()),
        };
        let open_index = open_groups.get(&scope).filter(|_| !removal.is_container());
        match open_index.and_then(|index| groups.get_mut(*index)) {
            Some(group) if removal.start.at - group.last_request <= SAME_NAMESPACE_GAP => {
                group.last_request = removal.start.at;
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
    if groups.iter().any(DeletionGroup::has_namespace) {
        groups.retain(DeletionGroup::is_mass);
    }
    groups.into_iter().reduce(|mut merged, group| {
        merged.last_request = merged.last_request.max(group.last_request);
        merged.removals.extend(group.removals);
        merged
    })
}
