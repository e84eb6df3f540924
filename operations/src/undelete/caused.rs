//! Finds the objects whose deletion follows from that of a selected one: the contents of a
//! namespace, the objects of a CRD or a Helm release, and an owner's dependents.

use std::collections::{BTreeMap, HashMap, HashSet};

use bytes::Bytes;
use etcdr_node::Client;
use etcdr_restore_engine::kubernetes::ObjectKey;
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_restore_engine::scan::Rows;
use etcdr_schemas::Revision;

use super::Object;
use super::keys::namespace_and_crd_keys;
use super::reads::get_each_key;
use crate::Error;
use crate::archive::reading::incidents::removals::{
    KeyFacts, is_routinely_deleted, recorded_release,
};
use crate::lookup::key_reader::DatabaseReader;
use crate::support::at_rest::EncryptionConfig;

/// The selected object whose deletion would have deleted another one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Cause {
    pub(super) key: Bytes,
    /// The revision of the selected object's last write at the recovery point.
    pub(super) revision: Revision,
}

/// Something that objects belong to.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Parent {
    /// An owner, by its UID.
    Owner(String),
    /// A Helm release, as `NAMESPACE/NAME`.
    Release(String),
    /// A namespace or a CRD, by its key.
    Container(Bytes),
}

/// An object at the recovery point.
struct Node {
    at: RowKey,
    is_amid_deletion: bool,
    parents: Vec<Parent>,
    /// What the object is to others.
    roles: Vec<Parent>,
}

/// Returns the records of the objects that the deletion of the `selected` ones would cause, each
/// with its cause. Unless `all_kinds` is set, an owner's pods and similar objects are left out,
/// because its controller creates them again.
pub(super) fn find_caused(
    rows: &Rows<DatabaseReader>,
    selected: &BTreeMap<Bytes, Revision>,
    all_kinds: bool,
    encryption: &EncryptionConfig,
) -> Result<BTreeMap<RowKey, Cause>, Error> {
    let choose = |at: RowKey, row: &KeyValue<'_>| {
        let object = ObjectKey::parse(row.key)?;
        let is_derived = !all_kinds && is_routinely_deleted(row.key);
        let containers = namespace_and_crd_keys(row.key);
        if is_derived && !containers.iter().any(|key| selected.contains_key(key)) {
            return None;
        }

        let mut node = None;
        if !at.tombstone {
            let metadata = encryption.metadata(row.key, row.value);
            let KeyFacts { uid, owners, release, .. } = KeyFacts::new(&metadata, 0);
            let mut parents: Vec<_> = containers.into_iter().map(Parent::Container).collect();
            let mut roles = vec![Parent::Owner(uid)];
            if !is_derived {
                parents.extend(owners.into_iter().map(Parent::Owner));
                parents.extend(release.map(Parent::Release));
            }
            if object.is_namespace() || object.is_definition() {
                roles.push(Parent::Container(Bytes::copy_from_slice(row.key)));
            }
            if let Some(release) = recorded_release(&object).map(Parent::Release) {
                parents.push(release.clone());
                // Helm deletes the records of superseded revisions all the time.
                if metadata.labels().get("status").is_some_and(|status| status != "superseded") {
                    roles.push(release);
                }
            }
            node = Some(Node { at, is_amid_deletion: metadata.is_amid_deletion(), parents, roles });
        }
        Some(((Bytes::copy_from_slice(row.key), node), row.key.len()))
    };

    let mut nodes: HashMap<Bytes, Node> = HashMap::new();
    rows.select(&choose, &mut |(key, node): (Bytes, Option<Node>)| match node {
        Some(node) if node.is_amid_deletion && nodes.contains_key(&key) => {}
        Some(node) => drop(nodes.insert(key, node)),
        None => drop(nodes.remove(&key)),
    })?;

    let mut children: HashMap<&Parent, Vec<&Node>> = HashMap::new();
    for (key, node) in &nodes {
        if !selected.contains_key(key) {
            for parent in &node.parents {
                children.entry(parent).or_default().push(node);
            }
        }
    }

    // The nearest cause wins, so the namespaces and CRDs come last.
    let mut roots: Vec<_> = selected.iter().collect();
    roots.sort_by_key(|(key, _)| {
        ObjectKey::parse(key).is_some_and(|object| object.is_namespace() || object.is_definition())
    });
    let mut caused = BTreeMap::new();
    for (key, revision) in roots {
        let mut pending = Vec::from_iter(nodes.get(key));
        while let Some(node) = pending.pop() {
            for child in node.roles.iter().filter_map(|role| children.remove(role)).flatten() {
                let cause = Cause { key: key.clone(), revision: *revision };
                caused.entry(child.at).or_insert(cause);
                pending.push(child);
            }
        }
    }
    Ok(caused)
}

/// Returns the `objects` without those whose cause has not been deleted.
///
/// A cause that is back has a later create revision, so a second run completes an interrupted one.
pub(super) async fn without_uncaused<'o>(
    client: &Client,
    objects: &'o [Object],
    encryption: &EncryptionConfig,
) -> Result<Vec<&'o Object>, etcdr_node::Error> {
    let causes = objects.iter().filter_map(|object| object.cause.as_ref());
    let causes: HashMap<_, _> = causes.map(|cause| (&cause.key, cause.revision)).collect();
    let mut uids = HashMap::new();
    for object in objects.iter().filter(|object| causes.contains_key(&object.key)) {
        uids.insert(&object.key, encryption.metadata(&object.key, &object.value).uid);
    }

    let mut intact = HashSet::new();
    let keys: Vec<_> = causes.keys().copied().cloned().collect();
    get_each_key(client, keys, |live| {
        let metadata = encryption.metadata(&live.key, &live.value);
        if causes.get(&live.key).is_some_and(|revision| live.create_revision <= revision.0)
            && uids.get(&live.key) == Some(&metadata.uid)
            && !metadata.has_deletion_begun()
        {
            intact.insert(live.key.to_vec());
        }
    })
    .await?;

    let is_uncaused = |cause: &Cause| intact.contains(&cause.key[..]);
    Ok(objects.iter().filter(|object| !object.cause.as_ref().is_some_and(is_uncaused)).collect())
}
