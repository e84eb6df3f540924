//! Reads the objects in the live cluster that the preflight compares the candidates with.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use etcdr_node::{Client, Error};
use etcdr_restore_engine::kubernetes::facts::Details;
use etcdr_restore_engine::kubernetes::{CRD_KEY_PREFIX, ObjectKey, ObjectKind};
use etcdr_schemas::Revision;
use etcdr_schemas::pb::etcd as pb;
use etcdr_schemas::report::undelete::PreviousVersion;
use etcdr_setup::support::at_rest::EncryptionConfig;

use super::candidate::{ObjectContent, UndeleteCandidate};
use super::cron_job::DueRun;
use super::options::Options;
use super::reads::{get_each_key, list_keys};
use super::restart::ControllerManager;
use crate::object_keys::{
    ALLOCATION_RANGES, IP_ADDRESSES, NODES, PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES,
    RegistryRoot, SERVICE_ACCOUNTS, SERVICE_CIDRS, SERVICES, find_owner_kind,
    namespace_and_crd_keys,
};

/// The resources that hold addresses, each with a directory that is read to check for conflicts.
const ADDRESS_DIRECTORIES: [(&str, &str); 4] = [
    ("services", SERVICES),
    ("services", SERVICE_CIDRS),
    ("services", ALLOCATION_RANGES),
    ("nodes", NODES),
];

/// The objects in the live cluster that are related to the candidates.
#[derive(Default)]
pub(super) struct LiveClusterState {
    pub(super) objects: BTreeMap<Bytes, LiveObject>,
    /// The built-in kinds, and the custom kinds of the owners' API groups.
    pub(super) kinds: Vec<ObjectKind>,
    /// Maps the UID of each live object that a replacement would remove to the key of one of its
    /// dependents.
    pub(super) dependent_key_by_uid: HashMap<String, Bytes>,
    /// The number of possible dependents that could not be decoded.
    pub(super) undecodable_dependent_count: usize,
    pub(super) controller_manager: ControllerManager,
}

/// The revisions and the decoded content of a key in the live cluster.
pub(super) struct LiveObject {
    pub(super) version: PreviousVersion,
    pub(super) content: ObjectContent,
}

impl LiveObject {
    pub(super) fn new(stored: &pb::KeyValue, encryption: &EncryptionConfig) -> Self {
        let version = PreviousVersion {
            create_revision: Revision(stored.create_revision),
            mod_revision: Revision(stored.mod_revision),
            version: stored.version,
        };
        Self { version, content: ObjectContent::new(&stored.key, &stored.value, encryption) }
    }
}

impl LiveClusterState {
    /// Reads the live objects that are related to `candidates`. For `--replace`, also searches
    /// for the dependents of the objects that would be replaced.
    pub(super) async fn read(
        client: &Client,
        candidates: &[UndeleteCandidate<'_>],
        options: Options,
        encryption: &EncryptionConfig,
    ) -> Result<Self, Error> {
        let mut live = Self { kinds: ObjectKind::built_in().collect(), ..Self::default() };
        live.read_custom_kinds(client, candidates, encryption).await?;

        let with_values = candidates.iter().filter(|candidate| !candidate.object.is_omitted());
        let mut keys: BTreeSet<_> =
            with_values.flat_map(|candidate| related_keys(candidate, &live.kinds)).collect();
        let due_runs =
            candidates.iter().filter_map(|candidate| DueRun::find(candidate, options.now));
        keys.extend(due_runs.map(|run| run.job_key));
        for (resource, directory) in ADDRESS_DIRECTORIES {
            let holders = candidates.iter().filter(|candidate| candidate.is_resource(resource));
            for root in distinct_registry_roots(holders) {
                keys.extend(list_keys(client, root.directory_prefix(directory), |_| true).await?);
            }
        }

        get_each_key(client, keys.iter().cloned(), |stored| {
            // Copy the key, so that it does not keep the whole response in memory.
            let key = Bytes::copy_from_slice(&stored.key);
            live.objects.insert(key, LiveObject::new(&stored, encryption));
        })
        .await?;

        if options.replace {
            live.read_dependents(client, candidates, encryption).await?;
        }

        let related_by_ownership = candidates.iter().find(|candidate| {
            candidate.is_workload_or_custom() || !candidate.content.owners().is_empty()
        });
        if let Some((root, _)) = related_by_ownership.and_then(|candidate| candidate.parsed_key)
            && !options.assume_restarted
        {
            let is_relevant = |key: &[u8]| keys.contains(key);
            live.controller_manager =
                ControllerManager::read(client, root, encryption, is_relevant).await?;
        }
        Ok(live)
    }

    /// Returns the loaded objects whose keys start with `prefix`.
    pub(super) fn objects_with_prefix(
        &self,
        prefix: Bytes,
    ) -> impl Iterator<Item = (&Bytes, &ObjectContent)> {
        let objects = self.objects.range(prefix.clone()..);
        let objects = objects.take_while(move |(key, _)| key.starts_with(&prefix));
        objects.map(|(key, object)| (key, &object.content))
    }

    /// Adds the kinds that live CRDs define in the API groups of the candidates' owners.
    async fn read_custom_kinds(
        &mut self,
        client: &Client,
        candidates: &[UndeleteCandidate<'_>],
        encryption: &EncryptionConfig,
    ) -> Result<(), Error> {
        let owners = candidates.iter().flat_map(|candidate| candidate.content.owners());
        let custom_owners = owners.filter(|owner| find_owner_kind(owner, &self.kinds).is_none());
        let groups: BTreeSet<_> = custom_owners.map(|owner| owner.group.as_str()).collect();
        if groups.is_empty() {
            return Ok(());
        }

        let is_in_owner_group = |key: &[u8]| {
            let name = ObjectKey::parse(key).and_then(|object| object.name.split_once('.'));
            name.is_some_and(|(_, group)| groups.contains(group))
        };
        for root in distinct_registry_roots(candidates.iter()) {
            let keys =
                list_keys(client, root.directory_prefix(CRD_KEY_PREFIX), is_in_owner_group).await?;
            get_each_key(client, keys, |stored| {
                self.kinds.extend(encryption.object(&stored.key, &stored.value).defined_kind());
            })
            .await?;
        }
        Ok(())
    }

    /// Searches for the dependents of live objects whose UID a replacement would change.
    ///
    /// etcd has no index of dependents, so this reads each affected namespace, or the whole
    /// registry if one of the objects is cluster-scoped.
    async fn read_dependents(
        &mut self,
        client: &Client,
        candidates: &[UndeleteCandidate<'_>],
        encryption: &EncryptionConfig,
    ) -> Result<(), Error> {
        let mut replaced_uids = BTreeSet::new();
        let mut scopes = BTreeSet::new();
        for candidate in candidates.iter().filter(|candidate| !candidate.is_resource("namespaces"))
        {
            if let Some((_, name)) = candidate.parsed_key
                && let Some(live) = self.objects.get(candidate.key())
                && !live.content.uid().is_empty()
                && !live.content.has_same_uid(&candidate.content)
            {
                replaced_uids.insert(live.content.uid());
                scopes.insert(name.namespace);
            }
        }
        if replaced_uids.is_empty() {
            return Ok(());
        }

        let may_be_dependent = |key: &[u8]| {
            ObjectKey::parse(key).is_some_and(|object| {
                let is_in_scope = scopes.contains(&None) || scopes.contains(&object.namespace);
                is_in_scope && object.resource != "events"
            })
        };
        for root in distinct_registry_roots(candidates.iter()) {
            let keys = list_keys(client, root.prefix().into(), may_be_dependent).await?;
            get_each_key(client, keys, |stored| {
                let content = ObjectContent::new(&stored.key, &stored.value, encryption);
                self.undecodable_dependent_count += usize::from(content.is_undecodable());
                for uid in dependency_uids(&content).filter(|uid| replaced_uids.contains(uid)) {
                    let key = || Bytes::copy_from_slice(&stored.key);
                    self.dependent_key_by_uid.entry(uid.to_owned()).or_insert_with(key);
                }
            })
            .await?;
        }
        Ok(())
    }
}

/// Returns the UIDs of an object's owners and, for a token Secret, of its ServiceAccount. A
/// controller deletes the object when those objects are gone.
pub(super) fn dependency_uids(content: &ObjectContent) -> impl Iterator<Item = &str> {
    let account = match content.details() {
        Details::Token(account) => Some(account.uid.as_str()),
        _ => None,
    };
    content.owners().iter().map(|owner| owner.uid.as_str()).chain(account)
}

fn distinct_registry_roots<'a>(
    candidates: impl Iterator<Item = &'a UndeleteCandidate<'a>>,
) -> BTreeSet<RegistryRoot> {
    candidates.filter_map(|candidate| Some(candidate.parsed_key?.0)).collect()
}

/// Returns a candidate's own key and the keys that the preflight rules look up for the candidate.
fn related_keys(candidate: &UndeleteCandidate<'_>, kinds: &[ObjectKind]) -> Vec<Bytes> {
    let mut keys = vec![candidate.key().clone()];
    let Some((root, name)) = candidate.parsed_key else { return keys };
    keys.extend(namespace_and_crd_keys(candidate.key()));

    for owner in candidate.content.owners() {
        for owner_key in root.owner_keys(name.namespace, owner, kinds) {
            keys.extend(namespace_and_crd_keys(&owner_key));
            keys.push(owner_key);
        }
        keys.push(root.api_service_key(owner));
    }
    if candidate.is_resource("endpoints") {
        keys.push(root.key(SERVICES, name.namespace, name.name));
    }

    match candidate.content.details() {
        Details::Volume(volume) => {
            keys.extend(
                volume
                    .claim
                    .iter()
                    .map(|claim| root.reference_key(PERSISTENT_VOLUME_CLAIMS, claim)),
            );
        }
        Details::Claim { volume, .. } => keys.push(root.key(PERSISTENT_VOLUMES, None, volume)),
        Details::Token(account) => keys.push(root.reference_key(SERVICE_ACCOUNTS, account)),
        Details::Service(service) => {
            let ips = service.cluster_ips.iter();
            keys.extend(ips.map(|ip| root.key(IP_ADDRESSES, None, &ip.to_string())));
        }
        Details::Backends(services) => {
            keys.extend(services.iter().map(|service| root.reference_key(SERVICES, service)));
        }
        _ => {}
    }
    keys
}
