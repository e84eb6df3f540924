//! Decides which removals belong to one command.
//!
//! 1. What is removed while its namespace or definition terminates belongs to that deletion,
//!    however long it takes.
//! 2. Other removals in one namespace belong together while they start within a few seconds.
//! 3. Groups that overlap or follow each other at once are one command across namespaces.
//!
//! In doubt removals are joined: a revision that is slightly too early still has every object.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::report::KeyChange;

use super::removals::Removal;

const MASS_DELETION_THRESHOLD: usize = 10;
/// The longest pause between two deletions of a script or controller in one namespace.
pub(super) const SAME_NAMESPACE_GAP: TimeDelta = TimeDelta::seconds(10);
/// The longest pause between two requests of one command. client-go sends five a second.
const SAME_COMMAND_GAP: TimeDelta = TimeDelta::seconds(1);
/// How long after a claim its provisioner may delete the volume.
const VOLUME_RECLAIM_GAP: TimeDelta = TimeDelta::minutes(5);

/// Removals that belong together.
#[derive(Debug)]
pub(super) struct Group<'h> {
    /// The first change.
    pub(super) start: &'h KeyChange,
    /// When the last deletion was requested. Those that follow from a container's do not count.
    last_request: DateTime<Utc>,
    removals: Vec<Removal<'h>>,
}

impl<'h> Group<'h> {
    fn new(first: Removal<'h>) -> Self {
        Self { start: first.start, last_request: first.start.at, removals: vec![first] }
    }

    pub(super) fn keys(&self) -> BTreeSet<&'h str> {
        self.removals.iter().map(Removal::key).collect()
    }

    pub(super) fn is_mass(&self) -> bool {
        self.has_namespace() || self.keys().len() >= MASS_DELETION_THRESHOLD
    }

    /// The namespace that all removals belong to.
    pub(super) fn namespace(&self) -> Option<&'h str> {
        let first = self.removals.first()?.namespace()?;
        self.removals.iter().all(|removal| removal.namespace() == Some(first)).then_some(first)
    }

    fn has_namespace(&self) -> bool {
        self.removals.iter().any(Removal::is_namespace)
    }

    /// Whether the container that began this group still existed when `removal` started.
    fn was_terminating_at(&self, removal: &Removal<'_>) -> bool {
        let end = self.removals.first().and_then(|container| container.end);
        end.is_none_or(|end| removal.start.revision <= end.revision)
    }
}

/// Groups removals that are sorted by their start. The groups are in the same order.
pub(super) fn group(removals: Vec<Removal<'_>>) -> Vec<Group<'_>> {
    let mut commands: Vec<(DateTime<Utc>, Vec<Group<'_>>)> = Vec::new();
    for group in group_by_scope(without_reclaimed_volumes(removals)) {
        match commands.last_mut() {
            Some((last_request, groups)) if group.start.at - *last_request <= SAME_COMMAND_GAP => {
                *last_request = group.last_request.max(*last_request);
                groups.push(group);
            }
            _ => commands.push((group.last_request, vec![group])),
        }
    }
    commands.into_iter().filter_map(|(_, groups)| merge(groups)).collect()
}

/// Drops the volumes that follow their claims. They would otherwise look like a later deletion.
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

/// What a group is open for.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Scope<'h> {
    TerminatingNamespace(&'h str),
    /// The full name of the resource.
    TerminatingDefinition(String),
    /// A namespace, or the cluster scope.
    Requests(Option<&'h str>),
}

/// Applies the first two rules.
fn group_by_scope(removals: Vec<Removal<'_>>) -> Vec<Group<'_>> {
    let mut groups: Vec<Group<'_>> = Vec::new();
    let mut open: BTreeMap<Scope<'_>, usize> = BTreeMap::new();
    for removal in removals {
        let containers = removal.object.into_iter().flat_map(|object| {
            let namespace = object.namespace.map(Scope::TerminatingNamespace);
            namespace.into_iter().chain([Scope::TerminatingDefinition(object.full_resource())])
        });
        let container = containers.filter_map(|scope| open.get(&scope).copied()).find(|index| {
            groups.get(*index).is_some_and(|group| group.was_terminating_at(&removal))
        });
        if let Some(group) = container.and_then(|index| groups.get_mut(index)) {
            group.removals.push(removal);
            continue;
        }

        let scope = match removal.object {
            Some(object) if object.is_namespace() => Scope::TerminatingNamespace(object.name),
            Some(object) if object.is_definition() => {
                Scope::TerminatingDefinition(object.name.to_owned())
            }
            _ => Scope::Requests(removal.namespace()),
        };
        let run = open.get(&scope).filter(|_| !removal.is_container());
        match run.and_then(|index| groups.get_mut(*index)) {
            Some(run) if removal.start.at - run.last_request <= SAME_NAMESPACE_GAP => {
                run.last_request = removal.start.at;
                run.removals.push(removal);
            }
            _ => {
                open.insert(scope, groups.len());
                groups.push(Group::new(removal));
            }
        }
    }
    groups
}

/// Merges the groups of one command. Next to the deletion of a namespace, a few objects elsewhere
/// are a coincidence.
fn merge(mut groups: Vec<Group<'_>>) -> Option<Group<'_>> {
    if groups.iter().any(Group::has_namespace) {
        groups.retain(Group::is_mass);
    }
    groups.into_iter().reduce(|mut merged, group| {
        merged.last_request = merged.last_request.max(group.last_request);
        merged.removals.extend(group.removals);
        merged
    })
}
