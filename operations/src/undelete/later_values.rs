//! Detects that keys were deleted after the end of the change archive, so that the recovery point
//! before their last archived deletion has outdated values.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use etcdr_node::{Client, Error};
use etcdr_restore_engine::mvcc::RowKey;
use etcdr_schemas::escape::key_text;
use etcdr_schemas::report::KeyChange;

use super::keys::namespace_and_crd_keys;
use super::reads::get_each_key;
use crate::archive::is_routinely_deleted;

/// The record of each key's value at a recovery point.
pub(super) type RevisionsByKey = BTreeMap<Vec<u8>, RowKey>;

/// The last archived creation or deletion of each key.
pub(super) struct LastChanges<'a>(BTreeMap<&'a str, &'a KeyChange>);

impl<'a> LastChanges<'a> {
    pub(super) fn new(changes: &'a [KeyChange]) -> Self {
        Self(changes.iter().map(|change| (change.key.as_str(), change)).collect())
    }

    /// Returns `true` if the archive gives no reason why the cluster should lack `key`.
    pub(super) fn should_exist(&self, key: &[u8]) -> bool {
        let is_deleted = |key: &[u8]| {
            let key = key_text(key);
            match self.0.get(key.as_str()) {
                Some(last) => last.deleted || last.deleting,
                // The history of a broad selection omits these.
                None => is_routinely_deleted(&key),
            }
        };
        !is_deleted(key) && !namespace_and_crd_keys(key).iter().any(|it| is_deleted(it))
    }

    /// Returns the `chosen` keys and those created since, if they should still exist.
    pub(super) fn surviving_keys(&self, chosen: &RevisionsByKey) -> BTreeSet<Bytes> {
        let keys = chosen.keys().map(Vec::as_slice).chain(self.0.keys().map(|it| it.as_bytes()));
        keys.filter(|key| self.should_exist(key)).map(Bytes::copy_from_slice).collect()
    }
}

/// Returns those of `keys` that the cluster lacks.
pub(super) async fn absent_keys(
    client: &Client,
    mut keys: BTreeSet<Bytes>,
) -> Result<BTreeSet<Bytes>, Error> {
    get_each_key(client, keys.clone(), |live| drop(keys.take(&live.key))).await?;
    Ok(keys)
}

/// Returns the `lost` keys whose value `at_end` is not among the `chosen` ones.
pub(super) fn later_values(
    lost: &BTreeSet<Bytes>,
    chosen: &RevisionsByKey,
    at_end: &RevisionsByKey,
) -> Vec<String> {
    let has_changed = |key: &&[u8]| at_end.get(*key).is_some_and(|it| Some(it) != chosen.get(*key));
    lost.iter().map(Bytes::as_ref).filter(has_changed).map(key_text).collect()
}
