//! Finds the objects whose deletion follows from that of a selected one: the contents of a
//! namespace, the objects of a CRD or a Helm release, and an owner's dependents.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};

use bytes::Bytes;
use etcdr_backup::Error;
use etcdr_backup::archive::reading::incidents::causes::{Parent, parents_of, roles_of};
use etcdr_backup::archive::reading::incidents::removals::{KeyFacts, recorded_release};
use etcdr_backup::lookup::keyspace::Reader;
use etcdr_node::Client;
use etcdr_restore_engine::kubernetes::{ObjectKey, Selector};
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_schemas::Revision;
use etcdr_setup::support::at_rest::EncryptionConfig;

use super::SavedObject;
use super::reads::get_each_key;
use crate::object_keys::namespace_and_crd_keys;

/// The selected object whose deletion would have deleted another one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Cause {
    pub(super) key: Bytes,
    /// The revision of the selected object's last write at the recovery point.
    pub(super) revision: Revision,
}

/// The hash of a namespace, a CRD, an owner or a release. A large cluster has a million of them.
type ParentId = u64;

/// An object at the recovery point.
struct Node {
    at: RowKey,
    is_amid_deletion: bool,
    parents: Box<[ParentId]>,
    /// What the object is to others.
    roles: Box<[ParentId]>,
}

/// Returns the records of the objects that the deletion of the `selected` ones would cause, each
/// with its cause. Unless `all_kinds` is set, an owner's pods and similar objects are left out,
/// because its controller creates them again. So are the objects for which `is_known` is `true`.
pub(super) fn find_caused(
    reader: &Reader<'_>,
    selected: &BTreeMap<Bytes, Revision>,
    all_kinds: bool,
    is_known: &dyn Fn(&[u8]) -> bool,
) -> Result<BTreeMap<RowKey, Cause>, Error> {
    let encryption = reader.encryption();
    let hasher = RandomState::new();
    let ids = |parents: Vec<Parent>| parents.iter().map(|it| hasher.hash_one(it)).collect();
    let choose = |at: RowKey, row: &KeyValue<'_>| {
        let object = ObjectKey::parse(row.key)?;
        let is_derived = !all_kinds && object.role().is_routinely_deleted();
        if is_derived
            && !namespace_and_crd_keys(row.key).iter().any(|key| selected.contains_key(key))
        {
            return None;
        }

        let mut node = None;
        if !at.tombstone {
            let stored = encryption.object(row.key, row.value);
            let metadata = stored.metadata();
            let mut facts = KeyFacts::new(metadata, 0, None);
            if is_derived {
                (facts.owners, facts.release) = (Vec::new(), None);
            }
            // Helm deletes the records of superseded revisions all the time.
            let is_current = metadata.labels().get("status").is_some_and(|it| it != "superseded");
            let release = recorded_release(&object).filter(|_| is_current);
            node = Some(Node {
                at,
                is_amid_deletion: metadata.is_amid_deletion(),
                parents: ids(parents_of(&object, Some(&facts))),
                roles: ids(roles_of(&object, Some(&facts), release)),
            });
        }
        Some(((Bytes::copy_from_slice(row.key), node), row.key.len()))
    };

    let mut nodes: HashMap<Bytes, Node> = HashMap::new();
    let needed = [Selector::every_object()];
    reader.visit(&needed, &choose, &mut |(key, node): (Bytes, Option<Node>)| match node {
        Some(node) if node.is_amid_deletion && nodes.contains_key(&key) => {}
        Some(node) => drop(nodes.insert(key, node)),
        None => drop(nodes.remove(&key)),
    })?;

    let mut children: HashMap<&ParentId, Vec<&Node>> = HashMap::new();
    for (key, node) in &nodes {
        if !selected.contains_key(key) {
            for parent in &node.parents {
                children.entry(parent).or_default().push(node);
            }
        }
    }

    // The nearest cause wins, so the namespaces and CRDs come last.
    let mut roots: Vec<_> = selected.iter().collect();
    roots.sort_by_key(|(key, _)| ObjectKey::parse(key).is_some_and(|object| object.is_container()));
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
    for (key, node) in &nodes {
        if is_known(key) {
            caused.remove(&node.at);
        }
    }
    Ok(caused)
}

/// Returns the `objects` without those whose cause has not been deleted.
///
/// A cause that is back has a later create revision, so a second run completes an interrupted one.
pub(super) async fn without_uncaused<'o>(
    client: &Client,
    objects: &'o [SavedObject],
    encryption: &EncryptionConfig,
) -> Result<Vec<&'o SavedObject>, etcdr_node::Error> {
    let causes = objects.iter().filter_map(|object| object.cause.as_ref());
    let causes: HashMap<_, _> = causes.map(|cause| (&cause.key, cause.revision)).collect();
    let mut uids = HashMap::new();
    for object in objects.iter().filter(|object| causes.contains_key(&object.key)) {
        uids.insert(
            &object.key,
            encryption.object(&object.key, &object.value).metadata().uid.clone(),
        );
    }

    let mut intact = HashSet::new();
    let keys: Vec<_> = causes.keys().copied().cloned().collect();
    get_each_key(client, keys, |live| {
        let stored = encryption.object(&live.key, &live.value);
        let metadata = stored.metadata();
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
