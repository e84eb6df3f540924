//! Chooses the command that takes back each difference: `undelete` for plain keys and for deleted
//! namespaces, CRDs, claims and volumes, and `revert` for all other objects.

use std::collections::{BTreeMap, HashMap, HashSet};

use etcdr_backup::lookup::keyspace::Keyspace;
use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::kubernetes::ObjectKey;
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_revert::ObjectId;
use etcdr_schemas::escape::{is_hidden, key_text};
use etcdr_schemas::report::{ChangeKind, RevertState};
use tokio::task::spawn_blocking;

use super::content::{Content, Digest};
use super::{DiffRules, Differences};
use crate::Error;
use crate::object_keys::object_id;

/// The maximum length of the names in one command. Linux limits the argument of `sh -c` to 128 KiB.
const MAX_COMMAND_BYTES: usize = 64 << 10;

/// The arguments of one `undelete` command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UndeleteGroup {
    /// The namespace of the namespaced objects.
    pub namespace: Option<String>,
    /// The objects as `KIND/NAME`, or else etcd keys.
    pub names: Vec<String>,
    /// Whether the names are keys whose live values are overwritten.
    pub replaces: bool,
}

/// The names that one command can have together, in the order in which the commands run.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    ClusterObjects,
    Namespace(String),
    KeysWithSlash,
    OtherKeys,
}

pub(super) fn initial_state(key: &[u8], change: ChangeKind) -> RevertState {
    let object = object_id(key);
    if change == ChangeKind::Created && object.as_ref().is_none_or(ObjectId::is_container) {
        return RevertState::Created;
    }
    // A comma separates the names of objects.
    let has_comma = object.is_some() && key.contains(&b',');
    let is_printable =
        str::from_utf8(key).is_ok_and(|text| !text.contains(is_hidden)) && !has_comma;
    if is_printable || !needs_undelete(key, change) {
        RevertState::Included
    } else {
        RevertState::Unprintable
    }
}

fn needs_undelete(key: &[u8], change: ChangeKind) -> bool {
    object_id(key).is_none_or(|id| id.is_container() && change == ChangeKind::Deleted)
}

impl Differences {
    /// Returns the keys that a command covers, each with whether that command is `undelete`.
    fn included_keys(&self) -> impl Iterator<Item = (&Vec<u8>, bool)> {
        let listed = self.listed.iter().map(|(key, listed)| (key, &listed.difference));
        let included = listed.filter(|(_, object)| object.revert == RevertState::Included);
        included.map(|(key, object)| (key, needs_undelete(key, object.change)))
    }

    /// Returns `true` if `etcdr revert` could take back a difference.
    #[must_use]
    pub fn needs_revert(&self) -> bool {
        self.included_keys().any(|(_, is_undeleted)| !is_undeleted)
    }

    /// Returns the plain keys that `undelete --replace` would overwrite.
    fn replaced_keys(&self) -> HashSet<Vec<u8>> {
        let keys = self.included_keys().map(|(key, _)| key);
        keys.filter(|key| ObjectKey::parse(key).is_none()).cloned().collect()
    }

    /// Returns `true` if a command would overwrite a plain key.
    #[must_use]
    pub fn replaces_keys(&self) -> bool {
        !self.replaced_keys().is_empty()
    }

    /// Takes the plain keys out of the revert whose content in `newest` is not that of the second
    /// point, because the revert would discard that later change.
    ///
    /// # Errors
    /// Fails if `newest` is corrupt or cannot be read.
    pub async fn exclude_changed_again(
        &mut self,
        newest: &Keyspace,
        rules: &DiffRules,
    ) -> Result<(), Error> {
        let (newest, rules) = (newest.clone(), rules.clone());
        let keys = self.replaced_keys();
        let wanted = keys.clone();
        let digests = spawn_blocking(move || read_digests(&newest, &rules, &wanted)).await??;

        for (key, listed) in &mut self.listed {
            let digest = digests.get(key).copied().unwrap_or_else(|| Content::Absent.digest());
            if keys.contains(key) && digest != listed.digests[1] {
                listed.difference.revert = RevertState::ChangedAgain;
            }
        }
        Ok(())
    }

    /// Returns the arguments of the `undelete` commands.
    #[must_use]
    pub fn undelete_groups(&self) -> Vec<UndeleteGroup> {
        let mut scopes = BTreeMap::<Scope, Vec<String>>::new();
        for (key, is_undeleted) in self.included_keys() {
            if !is_undeleted {
                continue;
            }
            let (scope, name) = match ObjectKey::parse(key) {
                Some(object @ ObjectKey { namespace: Some(namespace), .. }) => {
                    (Scope::Namespace(namespace.to_owned()), object.to_argument())
                }
                Some(object) => (Scope::ClusterObjects, object.to_argument()),
                None if key.starts_with(b"/") => (Scope::KeysWithSlash, key_text(key)),
                None => (Scope::OtherKeys, key_text(key)),
            };
            scopes.entry(scope).or_default().push(name);
        }

        // With the first namespace, a volume is checked and written together with its claim.
        if scopes.keys().any(|scope| matches!(scope, Scope::Namespace(_)))
            && let Some(cluster_objects) = scopes.remove(&Scope::ClusterObjects)
            && let Some(names) = scopes.values_mut().next()
        {
            names.splice(..0, cluster_objects);
        }

        let mut groups = Vec::new();
        for (scope, names) in scopes {
            let replaces = matches!(scope, Scope::KeysWithSlash | Scope::OtherKeys);
            let namespace = if let Scope::Namespace(name) = scope { Some(name) } else { None };
            for names in split_by_length(names) {
                groups.push(UndeleteGroup { namespace: namespace.clone(), names, replaces });
            }
        }
        groups
    }
}

fn split_by_length(names: Vec<String>) -> Vec<Vec<String>> {
    let mut parts = Vec::<Vec<String>>::new();
    let mut bytes = 0;
    for name in names {
        bytes += name.len() + 1;
        match parts.last_mut() {
            Some(part) if bytes <= MAX_COMMAND_BYTES => part.push(name),
            _ => {
                bytes = name.len() + 1;
                parts.push(vec![name]);
            }
        }
    }
    parts
}

fn read_digests(
    source: &Keyspace,
    rules: &DiffRules,
    keys: &HashSet<Vec<u8>>,
) -> Result<HashMap<Vec<u8>, Digest>, EngineError> {
    let choose = |at: RowKey, record: &KeyValue<'_>| {
        let key = keys.get(record.key)?;
        let content =
            if at.tombstone { Content::Absent } else { rules.content_of_value(key, record.value) };
        Some(((key, content.digest()), 0))
    };

    let mut digests = HashMap::new();
    source.open_mvcc_records()?.select(&choose, &mut |(key, digest)| {
        digests.insert(key.clone(), digest);
    })?;
    Ok(digests)
}
