//! Decides which removal caused another: that of its namespace, its CRD, its owner or its release.

use std::collections::HashMap;

use chrono::TimeDelta;
use etcdr_restore_engine::kubernetes::ObjectKey;

use super::removals::{KeyFacts, Removal, recorded_release};

/// The longest time that the garbage collector or Helm takes to reach a dependent.
const MAX_DEPENDENT_DELAY: TimeDelta = TimeDelta::hours(1);

/// Something that objects belong to.
#[derive(PartialEq, Eq, Hash)]
pub enum Parent {
    /// A namespace, by its name.
    Namespace(String),
    /// A CRD, by its full resource name.
    Definition(String),
    /// An owner, by its UID.
    Owner(String),
    /// A Helm release, as `NAMESPACE/NAME`.
    Release(String),
    /// Any release in this namespace.
    ReleaseIn(String),
}

/// Returns, for each of the sorted `removals`, the index of the earlier one that caused it.
pub(super) fn find_causes(removals: &[Removal]) -> Vec<Option<usize>> {
    let mut deleted: HashMap<Parent, usize> = HashMap::new();
    let mut causes = Vec::with_capacity(removals.len());
    for (index, removal) in removals.iter().enumerate() {
        let Some(object) = removal.object() else {
            causes.push(None);
            continue;
        };
        let facts = removal.facts.as_deref();
        let mut cause = None;
        for parent in parents_of(&object, facts) {
            if let Some(earlier) = deleted.get(&parent)
                && could_cause(&parent, &removals[*earlier], removal)
            {
                cause = Some(*earlier);
                break;
            }
        }
        causes.push(cause);
        for role in roles_of(&object, facts, removal.uninstalled_release()) {
            deleted.insert(role, index);
        }
    }
    causes
}

/// Returns what an object belongs to. Without its `facts`, it may belong to any release.
pub fn parents_of(object: &ObjectKey<'_>, facts: Option<&KeyFacts>) -> Vec<Parent> {
    let mut parents = Vec::new();
    parents.extend(object.namespace.map(|name| Parent::Namespace(name.to_owned())));
    if object.group.is_some() {
        parents.push(Parent::Definition(object.full_resource()));
    }
    parents.extend(recorded_release(object).map(Parent::Release));
    match facts {
        Some(facts) => {
            parents.extend(facts.owners.iter().cloned().map(Parent::Owner));
            parents.extend(facts.release.clone().map(Parent::Release));
        }
        None => parents.extend(object.namespace.map(|name| Parent::ReleaseIn(name.to_owned()))),
    }
    parents
}

/// Returns what an object is to others. `release` is the Helm release that ends with it.
pub fn roles_of(
    object: &ObjectKey<'_>,
    facts: Option<&KeyFacts>,
    release: Option<String>,
) -> Vec<Parent> {
    let mut roles = Vec::new();
    if object.is_namespace() {
        roles.push(Parent::Namespace(object.name.to_owned()));
    }
    if object.is_definition() {
        roles.push(Parent::Definition(object.name.to_owned()));
    }
    if let Some(release) = release {
        roles.push(Parent::Release(release));
        roles.extend(object.namespace.map(|name| Parent::ReleaseIn(name.to_owned())));
    }
    if let Some(facts) = facts {
        roles.push(Parent::Owner(facts.uid.clone()));
    }
    roles
}

fn could_cause(parent: &Parent, earlier: &Removal, removal: &Removal) -> bool {
    let began_before_end = removal.start.revision <= earlier.last.revision;
    match parent {
        // A container is emptied before it is removed, however long that takes.
        Parent::Namespace(_) | Parent::Definition(_) => began_before_end || !earlier.is_finished,
        Parent::ReleaseIn(_) => began_before_end,
        // An object that is created again afterward belongs to a new owner or installation.
        Parent::Owner(_) | Parent::Release(_) => {
            removal.created < Some(earlier.last.revision)
                && removal.start.at - earlier.last.at <= MAX_DEPENDENT_DELAY
        }
    }
}
