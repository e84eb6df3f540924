//! Chooses the objects that the printed `undelete` commands restore.

use std::collections::{BTreeMap, HashMap, HashSet};

use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::kubernetes::ObjectKey;
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_schemas::escape::is_hidden;
use etcdr_schemas::report::{ChangeKind, RevertState};
use tokio::task::spawn_blocking;

use super::content::{Content, Digest};
use super::{DiffRules, Differences};
use crate::Error;
use crate::lookup::keyspace::Keyspace;

/// The maximum length of the names in one command. Linux limits the argument of `sh -c` to 128 KiB.
const MAX_COMMAND_BYTES: usize = 64 << 10;

/// The arguments of one `undelete` command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RevertGroup {
    /// The namespace of the namespaced objects.
    pub namespace: Option<String>,
    /// The objects as `KIND/NAME`, or else etcd keys.
    pub names: Vec<String>,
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
    // A comma separates the names of objects.
    let has_comma = ObjectKey::parse(key).is_some() && key.contains(&b',');
    match str::from_utf8(key) {
        _ if change == ChangeKind::Created => RevertState::Created,
        Ok(text) if !text.contains(is_hidden) && !has_comma => RevertState::Included,
        _ => RevertState::Unprintable,
    }
}

impl Differences {
    /// Returns `true` if a command would restore at least one object.
    #[must_use]
    pub fn has_revert(&self) -> bool {
        self.listed.values().any(|listed| listed.difference.revert == RevertState::Included)
    }

    /// Takes the objects out of the revert whose content in `newest` is not that of the second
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
        let keys = self.listed.keys().cloned().collect();
        let digests = spawn_blocking(move || read_digests(&newest, &rules, &keys)).await??;

        for (key, listed) in &mut self.listed {
            let digest = digests.get(key).copied().unwrap_or_else(|| Content::Absent.digest());
            if listed.difference.revert == RevertState::Included && digest != listed.digests[1] {
                listed.difference.revert = RevertState::ChangedAgain;
            }
        }
        Ok(())
    }

    /// Returns the arguments of the commands that revert the listed objects.
    #[must_use]
    pub fn revert_groups(&self) -> Vec<RevertGroup> {
        let mut scopes = BTreeMap::<Scope, Vec<String>>::new();
        for (key, listed) in &self.listed {
            if listed.difference.revert != RevertState::Included {
                continue;
            }
            let (scope, name) = match ObjectKey::parse(key) {
                Some(object @ ObjectKey { namespace: Some(namespace), .. }) => {
                    (Scope::Namespace(namespace.to_owned()), object.to_argument())
                }
                Some(object) => (Scope::ClusterObjects, object.to_argument()),
                None if key.starts_with(b"/") => {
                    (Scope::KeysWithSlash, listed.difference.key.clone())
                }
                None => (Scope::OtherKeys, listed.difference.key.clone()),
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
            let namespace = if let Scope::Namespace(name) = scope { Some(name) } else { None };
            for names in split_by_length(names) {
                groups.push(RevertGroup { namespace: namespace.clone(), names });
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
