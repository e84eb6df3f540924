//! Preflight rules for the garbage collector's cache of absent owners.
//!
//! When an object with dependents is deleted, the garbage collector caches its UID until the
//! controller manager exits or 500 newer entries evict it. Restoring the owner does not remove the
//! entry, so the collector deletes any dependent of that owner that it has a reason to examine.
//! Usually it has none. [`is_examined_when_written`] lists the reasons that an undelete itself
//! provides (`addDependentToOwners` and `isDangling` in Kubernetes'
//! pkg/controller/garbagecollector).
//!
//! On Kubernetes 1.34.3, ten trees of each shape were deleted and written back without a restart.
//! The list shows how many lost objects, and what etcdr does. An arrow points from an owner to its
//! dependent.
//!
//! - ConfigMap → custom resource whose CRD was also deleted → ConfigMap: 10, within a minute.
//!   Blocks.
//!
//! - ConfigMap → StatefulSet → PVC: 10, within seconds. Blocks.
//!
//! - Deployment → ReplicaSet → Pod, with `--all-kinds`: 8, within seconds. Blocks.
//!
//! - Other trees of three levels whose two lower levels are different kinds: 0, but they depend on
//!   the same race between two watches. Blocks.
//!
//! - Custom resource → ConfigMap that refers to a version other than the preferred one: 10, within
//!   seconds. Blocks.
//!
//! - Cluster-scoped custom resource whose CRD was also deleted → ClusterRole and ConfigMap: 10,
//!   within seconds. Blocks.
//!
//! - Deployment whose controller creates a new ReplicaSet: 0. All 10 lost their dependents when a
//!   second owner of those dependents was deleted. Prints a note.
//!
//! - ConfigMap → custom resource whose CRD was also deleted: 0. All 10 lost the custom resource
//!   when it got a new dependent right after the write. Prints a note.
//!
//! - Other trees of two levels, and trees of one built-in kind: 0. Prints a note.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use chrono::{DateTime, Utc};
use etcdr_restore_engine::kubernetes::ObjectKey;
use etcdr_restore_engine::kubernetes::Owner;
use etcdr_restore_engine::kubernetes::facts::Details;
use etcdr_schemas::escape::shortened;
use etcdr_schemas::report::undelete::{Reason, ReasonCode};

use super::UndeletePreflight;
use crate::object_keys::RegistryRoot;
use crate::undelete::candidate::ObjectContent;
use crate::undelete::restart::ControllerManager;

/// A reference from a recreated object to an owner that the collector may have cached as absent.
struct CachedOwner<'a> {
    reference: &'a Owner,
    key: Bytes,
    /// The index of the owner's write, or `None` if an earlier undelete restored the owner.
    write: Option<usize>,
}

/// The ownership relations of one object that the plan recreates.
#[derive(Default)]
struct TreeNode<'a> {
    cached_owners: Vec<CachedOwner<'a>>,
    /// The indexes of the recreated objects that this object owns.
    dependents: Vec<usize>,
}

/// The recreated objects, by candidate index.
type Forest<'a> = BTreeMap<usize, TreeNode<'a>>;

/// Returns a warning for each object of a tree that the collector may delete again, and a note for
/// each owner that could lose dependents later.
///
/// A tree is blocked as a whole, because the controller of a partly restored tree would replace the
/// missing objects with blank ones.
pub(super) fn check_ownership_trees(preflight: &UndeletePreflight<'_>) -> Vec<(usize, Reason)> {
    if preflight.options.assume_restarted {
        return Vec::new();
    }

    let forest = build_forest(preflight);
    let controller_manager = &preflight.live.controller_manager;
    let (blocked, latent) = reasons(controller_manager, preflight.options.now);

    let mut found = Vec::new();
    for tree in split_into_trees(&forest) {
        // A new collector also caches an absent owner if it finds one of its dependents.
        let owner_keys = tree.iter().flat_map(|index| &forest[index].cached_owners);
        let keys = tree.iter().map(|index| preflight.candidates[*index].key());
        let mut keys = keys.chain(owner_keys.map(|owner| &owner.key));
        if keys.all(|key| controller_manager.started_after_deletion_of(key)) {
            continue;
        }

        if tree.iter().any(|index| is_examined_when_written(preflight, &forest, *index)) {
            found.extend(tree.into_iter().map(|index| (index, blocked.clone())));
        } else {
            let may_own = |index: &usize| {
                !forest[index].dependents.is_empty()
                    || preflight.candidates[*index].is_workload_or_custom()
            };
            for index in tree.into_iter().filter(may_own) {
                let routine = forest[&index].dependents.is_empty();
                found.push((index, Reason { routine, ..latent.clone() }));
            }
        }
    }
    found
}

/// Returns the reason to block a tree, and the note for a latent risk.
fn reasons(leader: &ControllerManager, now: DateTime<Utc>) -> (Reason, Reason) {
    let host = shortened(leader.host.as_deref().unwrap_or("its host"));
    let restart = format!(
        "restart kube-controller-manager on {host} (with kubeadm: \
         `kill $(pidof kube-controller-manager)`)"
    );
    let seconds = leader.takeover_seconds();
    let remedy = if leader.is_awaiting_takeover(now) {
        format!(
            "kube-controller-manager on {host} has stopped renewing its leader Lease. Do not \
             restart it again: a new leader takes over within {seconds} seconds. Then run this \
             command again"
        )
    } else {
        format!(
            "To clear that cache, {restart}, wait {seconds} seconds for a new leader, and run this \
             command again within 5 minutes"
        )
    };
    let blocked = format!(
        "the garbage collector may delete this ownership tree again, because it caches deleted \
         owners. {remedy}. If it has restarted since the deletion, add --assume-restarted"
    );
    let latent = format!(
        "if it had dependents, the garbage collector may have cached it as deleted, and can later \
         delete its dependents by mistake. To clear that cache, {restart}"
    );
    (
        Reason::warning(ReasonCode::OwnerCached, blocked),
        Reason::note(ReasonCode::OwnerCached, latent),
    )
}

/// Returns `true` if the writes can make the collector examine the object at `index` while that
/// object has a cached owner.
fn is_examined_when_written(
    preflight: &UndeletePreflight<'_>,
    forest: &Forest<'_>,
    index: usize,
) -> bool {
    let node = &forest[&index];
    let Some((root, name)) = preflight.candidates[index].parsed_key else { return false };
    let name_of = |index: &usize| Some(preflight.candidates[*index].parsed_key?.1);

    // The collector sees one of the object's dependents first. Each kind has its own watch, and the
    // watch on a recreated CRD starts with a list in name order.
    let is_listed = root.crd_key(&name).is_some_and(|key| is_recreated_key(preflight, &key));
    let may_be_seen_late = node.dependents.iter().filter_map(name_of).any(|dependent| {
        is_listed || (dependent.group, dependent.resource) != (name.group, name.resource)
    });

    node.cached_owners.iter().any(|owner| {
        // The collector has seen only a cluster-scoped dependent of the owner so far.
        let mut siblings = owner.write.iter().flat_map(|write| &forest[write].dependents);
        let mut has_cluster_scoped_sibling =
            || siblings.any(|other| name_of(other).is_some_and(|other| other.namespace.is_none()));
        let is_owner_cluster_scoped =
            ObjectKey::parse(&owner.key).is_some_and(|owner| owner.namespace.is_none());

        may_be_seen_late
            || refers_to_unwatched_version(preflight, root, owner)
            || name.namespace.is_some() && is_owner_cluster_scoped && has_cluster_scoped_sibling()
    })
}

/// Returns `true` if the reference names another version of a custom resource than the preferred
/// one, which the collector watches.
fn refers_to_unwatched_version(
    preflight: &UndeletePreflight<'_>,
    root: RegistryRoot,
    owner: &CachedOwner<'_>,
) -> bool {
    let crd_key = ObjectKey::parse(&owner.key).and_then(|name| root.crd_key(&name));
    let crd = crd_key.and_then(|key| preflight.content_after_writes(&key));
    let Some(Details::Definition(definition)) = crd.map(ObjectContent::details) else {
        return false;
    };
    let preferred = definition.versions.iter().max_by_key(|version| version_priority(version));
    preferred.is_some_and(|preferred| *preferred != owner.reference.version)
}

/// Returns a key that orders API versions as Kubernetes does: `v2`, `v1`, `v2beta1`, `v1alpha1`,
/// and then any other names alphabetically.
fn version_priority(version: &str) -> (Option<(u8, u32, u32)>, Reverse<&str>) {
    let parse = || {
        let numbers = version.strip_prefix('v')?;
        let prerelease = |(stability, word)| Some((stability, numbers.split_once(word)?));
        let (stability, (major, minor)) = [(0, "alpha"), (1, "beta")]
            .into_iter()
            .find_map(prerelease)
            .unwrap_or((2, (numbers, "0")));
        Some((stability, major.parse().ok()?, minor.parse().ok()?))
    };
    (parse(), Reverse(version))
}

fn build_forest<'a>(preflight: &UndeletePreflight<'a>) -> Forest<'a> {
    let mut forest = Forest::new();
    for index in (0..preflight.candidates.len()).filter(|index| is_recreated(preflight, *index)) {
        let references = preflight.candidates[index].content.owners().iter();
        let owners: Vec<_> =
            references.filter_map(|owner| find_cached_owner(preflight, index, owner)).collect();
        for write in owners.iter().filter_map(|owner| owner.write) {
            forest.entry(write).or_default().dependents.push(index);
        }
        forest.entry(index).or_default().cached_owners = owners;
    }
    forest
}

/// Returns the owner that `reference` names, if this undelete or an earlier one restores it.
fn find_cached_owner<'a>(
    preflight: &UndeletePreflight<'_>,
    dependent: usize,
    reference: &'a Owner,
) -> Option<CachedOwner<'a>> {
    let candidate = preflight.index_by_uid.get(reference.uid.as_str()).copied();
    if let Some(write) = candidate.filter(|index| is_recreated(preflight, *index)) {
        let key = preflight.candidates[write].key().clone();
        return Some(CachedOwner { reference, key, write: Some(write) });
    }

    let (root, name) = preflight.candidates[dependent].parsed_key?;
    let keys = root.owner_keys(name.namespace, reference, &preflight.live.kinds);
    let key = keys.into_iter().find(|key| {
        preflight.live_content(key).is_some_and(|live| live.uid() == reference.uid)
            && is_recreated_key(preflight, key)
    })?;
    Some(CachedOwner { reference, key, write: None })
}

/// Returns `true` if the candidate at `index` is written, and no live object has its UID.
fn is_recreated(preflight: &UndeletePreflight<'_>, index: usize) -> bool {
    let candidate = &preflight.candidates[index];
    let live = preflight.live_content(candidate.key());
    preflight.will_be_written(index)
        && candidate.content.decoded_fields.is_some()
        && live.is_none_or(|live| !live.has_same_uid(&candidate.content))
}

/// Returns `true` if the plan recreates `key`, or if the live key is newer than the recovery point.
fn is_recreated_key(preflight: &UndeletePreflight<'_>, key: &[u8]) -> bool {
    let live = preflight.live.objects.get(key).zip(preflight.newest_revision);
    live.is_some_and(|(live, newest)| live.version.create_revision > newest)
        || preflight.find_write_index(key).is_some_and(|index| is_recreated(preflight, index))
}

/// Returns the sets of objects that are connected by owner references.
fn split_into_trees(forest: &Forest<'_>) -> Vec<Vec<usize>> {
    let mut unvisited: BTreeMap<_, _> = forest.iter().map(|(index, node)| (*index, node)).collect();
    let mut trees = Vec::new();
    while let Some(first) = unvisited.keys().next().copied() {
        let mut tree = Vec::new();
        let mut pending = vec![first];
        while let Some(index) = pending.pop() {
            let Some(node) = unvisited.remove(&index) else { continue };
            tree.push(index);
            pending.extend(&node.dependents);
            pending.extend(node.cached_owners.iter().filter_map(|owner| owner.write));
        }
        trees.push(tree);
    }
    trees
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_is_not_advised_while_a_successor_waits_for_the_lease() {
        let at = |second: i64| DateTime::from_timestamp(1_800_000_000 + second, 0).unwrap();
        // The Lease's age and duration, whether a restart is advised, and the time to wait.
        let cases = [(2, 15, true, 30), (9, 15, false, 30), (4, 40, true, 55), (45, 40, false, 55)];
        for (age, duration, advises_restart, seconds) in
            cases.into_iter().chain([(900, 15, true, 30)])
        {
            let leader = ControllerManager { term: Some((at(0), duration)), ..Default::default() };
            let text = format!("{:?}", reasons(&leader, at(age)).0);
            assert_eq!(text.contains("kill"), advises_restart, "{text}");
            assert!(text.contains(&format!(" {seconds} seconds")), "{text}");
        }
    }
}
