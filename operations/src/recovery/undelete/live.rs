//! Reads the live objects that the rules compare the candidates with.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use etcdr_node::{Client, Error};
use etcdr_restore_engine::kubernetes::facts::Details;
use etcdr_restore_engine::kubernetes::{DEFINITIONS, ObjectKey, ObjectKind};
use etcdr_schemas::Revision;
use etcdr_schemas::pb::etcd as pb;
use etcdr_schemas::report::undelete::PreviousVersion;
use futures_util::{StreamExt as _, stream};

use super::CONCURRENCY;
use super::candidate::{Candidate, Content};
use super::keys::{
    ACCOUNTS, CLAIMS, IP_ADDRESSES, RANGES, Root, SERVICE_CIDRS, SERVICES, VOLUMES, containers_of,
    kind_of,
};
use crate::snapshots::get::EncryptionConfig;

/// Keys in one page of a listing.
const PAGE_KEYS: i64 = 10_000;

/// The part of the live cluster that the candidates relate to.
#[derive(Default)]
pub(super) struct LiveState {
    pub(super) objects: BTreeMap<Bytes, LiveObject>,
    /// The built-in kinds, and the custom kinds of the owners' API groups.
    pub(super) kinds: Vec<ObjectKind>,
    /// For the UID of an object that would be replaced by another one: a dependent's key.
    pub(super) dependents: HashMap<String, Bytes>,
    /// The number of possible dependents that could not be decoded.
    pub(super) opaque_dependents: usize,
}

pub(super) struct LiveObject {
    pub(super) version: PreviousVersion,
    pub(super) content: Content,
}

impl LiveObject {
    pub(super) fn new(stored: &pb::KeyValue, encryption: &EncryptionConfig) -> Self {
        let version = PreviousVersion {
            create_revision: Revision(stored.create_revision),
            mod_revision: Revision(stored.mod_revision),
            version: stored.version,
        };
        Self { version, content: Content::new(&stored.key, &stored.value, encryption) }
    }
}

impl LiveState {
    pub(super) async fn read(
        client: &Client,
        candidates: &[Candidate<'_>],
        replace: bool,
        encryption: &EncryptionConfig,
    ) -> Result<Self, Error> {
        let mut live = Self { kinds: ObjectKind::built_in().collect(), ..Self::default() };
        live.read_custom_kinds(client, candidates, encryption).await?;

        let with_values = candidates.iter().filter(|candidate| !candidate.object.is_omitted());
        let mut keys: BTreeSet<_> =
            with_values.flat_map(|candidate| related_keys(candidate, &live.kinds)).collect();
        for root in roots(candidates.iter().filter(|candidate| candidate.is("services"))) {
            for directory in [SERVICES, SERVICE_CIDRS, RANGES] {
                keys.extend(list_keys(client, root.directory(directory), |_| true).await?);
            }
        }
        get_each(client, keys, |stored| {
            // A copy, so that the key does not keep the whole response in memory.
            let key = Bytes::copy_from_slice(&stored.key);
            live.objects.insert(key, LiveObject::new(&stored, encryption));
        })
        .await?;

        if replace {
            live.read_dependents(client, candidates, encryption).await?;
        }
        Ok(live)
    }

    /// Returns the objects whose keys start with `prefix`, as far as they were read.
    pub(super) fn with_prefix(&self, prefix: Bytes) -> impl Iterator<Item = (&Bytes, &Content)> {
        let objects = self.objects.range(prefix.clone()..);
        let objects = objects.take_while(move |(key, _)| key.starts_with(&prefix));
        objects.map(|(key, object)| (key, &object.content))
    }

    async fn read_custom_kinds(
        &mut self,
        client: &Client,
        candidates: &[Candidate<'_>],
        encryption: &EncryptionConfig,
    ) -> Result<(), Error> {
        let owners = candidates.iter().flat_map(|candidate| candidate.content.owners());
        let custom = owners.filter(|owner| kind_of(owner, &self.kinds).is_none());
        let groups: BTreeSet<_> = custom.map(|owner| owner.group.as_str()).collect();
        if groups.is_empty() {
            return Ok(());
        }

        let is_of_group = |key: &[u8]| {
            let name = ObjectKey::parse(key).and_then(|object| object.name.split_once('.'));
            name.is_some_and(|(_, group)| groups.contains(group))
        };
        for root in roots(candidates.iter()) {
            let keys = list_keys(client, root.directory(DEFINITIONS), is_of_group).await?;
            get_each(client, keys, |stored| {
                let plaintext = encryption.open(&stored.key, &stored.value);
                self.kinds.extend(plaintext.and_then(|value| ObjectKind::defined_by(&value)));
            })
            .await?;
        }
        Ok(())
    }

    /// Searches for the dependents of objects whose UID a replacement would change. etcd has no
    /// index of them, so this reads their namespaces, or everything for a cluster-scoped object.
    async fn read_dependents(
        &mut self,
        client: &Client,
        candidates: &[Candidate<'_>],
        encryption: &EncryptionConfig,
    ) -> Result<(), Error> {
        let mut uids = BTreeSet::new();
        let mut scopes = BTreeSet::new();
        for candidate in candidates.iter().filter(|candidate| !candidate.is("namespaces")) {
            if let Some((_, name)) = candidate.location
                && let Some(live) = self.objects.get(candidate.key())
                && !live.content.uid().is_empty()
                && !live.content.has_same_uid(&candidate.content)
            {
                uids.insert(live.content.uid());
                scopes.insert(name.namespace);
            }
        }
        if uids.is_empty() {
            return Ok(());
        }

        let may_depend = |key: &[u8]| {
            ObjectKey::parse(key).is_some_and(|object| {
                let is_in_scope = scopes.contains(&None) || scopes.contains(&object.namespace);
                is_in_scope && object.resource != "events"
            })
        };
        for root in roots(candidates.iter()) {
            let keys = list_keys(client, root.prefix().into(), may_depend).await?;
            get_each(client, keys, |stored| {
                let content = Content::new(&stored.key, &stored.value, encryption);
                self.opaque_dependents += usize::from(content.is_opaque);
                for uid in depends_on(&content).filter(|uid| uids.contains(uid)) {
                    let key = || Bytes::copy_from_slice(&stored.key);
                    self.dependents.entry(uid.to_owned()).or_insert_with(key);
                }
            })
            .await?;
        }
        Ok(())
    }
}

/// Returns the UIDs of the objects without which a controller deletes this one.
pub(super) fn depends_on(content: &Content) -> impl Iterator<Item = &str> {
    let account = match content.details() {
        Details::Token(account) => Some(account.uid.as_str()),
        _ => None,
    };
    content.owners().iter().map(|owner| owner.uid.as_str()).chain(account)
}

fn roots<'a>(candidates: impl Iterator<Item = &'a Candidate<'a>>) -> BTreeSet<Root> {
    candidates.filter_map(|candidate| Some(candidate.location?.0)).collect()
}

/// Returns a candidate's own key, and the keys that the rules look up for it.
fn related_keys(candidate: &Candidate<'_>, kinds: &[ObjectKind]) -> Vec<Bytes> {
    let mut keys = vec![candidate.key().clone()];
    let Some((root, name)) = candidate.location else { return keys };
    keys.extend(containers_of(candidate.key()));

    for owner in candidate.content.owners() {
        keys.extend(root.owner_keys(name.namespace, owner, kinds));
        keys.push(root.api_service(owner));
    }
    if candidate.is("endpoints") {
        keys.push(root.key(SERVICES, name.namespace, name.name));
    }

    match candidate.content.details() {
        Details::Volume(volume) => {
            keys.extend(volume.claim.iter().map(|claim| root.referenced(CLAIMS, claim)));
        }
        Details::Claim { volume, .. } => keys.push(root.key(VOLUMES, None, volume)),
        Details::Token(account) => keys.push(root.referenced(ACCOUNTS, account)),
        Details::Service(service) => {
            let ips = service.cluster_ips.iter();
            keys.extend(ips.map(|ip| root.key(IP_ADDRESSES, None, &ip.to_string())));
        }
        Details::Backends(services) => {
            keys.extend(services.iter().map(|service| root.referenced(SERVICES, service)));
        }
        _ => {}
    }
    keys
}

pub(super) async fn get(client: &Client, key: Bytes) -> Result<Option<pb::KeyValue>, Error> {
    Ok(client.range(pb::RangeRequest { key, ..Default::default() }).await?.kvs.pop())
}

/// Passes each of the keys that exists to `visit`.
pub(super) async fn get_each(
    client: &Client,
    keys: impl IntoIterator<Item = Bytes>,
    mut visit: impl FnMut(pb::KeyValue),
) -> Result<(), Error> {
    let mut responses = stream::iter(keys).map(|key| get(client, key)).buffered(CONCURRENCY);
    while let Some(response) = responses.next().await {
        response?.into_iter().for_each(&mut visit);
    }
    Ok(())
}

/// `prefix` ends with a slash.
async fn list_keys(
    client: &Client,
    prefix: Bytes,
    is_wanted: impl Fn(&[u8]) -> bool,
) -> Result<Vec<Bytes>, Error> {
    let mut request = pb::RangeRequest {
        // The digit zero is the byte after the slash.
        range_end: [prefix.strip_suffix(b"/").unwrap_or(&prefix), b"0"].concat().into(),
        key: prefix,
        limit: PAGE_KEYS,
        keys_only: true,
        ..Default::default()
    };

    let mut keys = Vec::new();
    loop {
        let page = client.range(request.clone()).await?;
        let wanted = page.kvs.iter().filter(|stored| is_wanted(&stored.key));
        keys.extend(wanted.map(|stored| Bytes::copy_from_slice(&stored.key)));

        match page.kvs.last().filter(|last| page.more && last.key >= request.key) {
            Some(last) => request.key = [&last.key, &b"\0"[..]].concat().into(),
            None => return Ok(keys),
        }
    }
}
