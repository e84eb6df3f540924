//! Derives a few key prefixes that cover a set of deleted keys.

use std::collections::BTreeSet;

use etcdr_restore_engine::kubernetes::{ObjectKey, PREFIXES};
use etcdr_setup::support::key_prefix::resource_kind_prefix;

/// The maximum number of per-namespace prefixes. Above it, one prefix per resource is used instead.
const MAX_NAMESPACED_PREFIXES: usize = 16;

/// Returns prefixes that cover all `keys`, and never the whole key space of Kubernetes.
pub(super) fn covering_key_prefixes(keys: &[String]) -> BTreeSet<String> {
    let narrow: BTreeSet<_> =
        keys.iter().map(|key| namespaced_resource_prefix(key).to_owned()).collect();
    if narrow.len() <= MAX_NAMESPACED_PREFIXES {
        return narrow;
    }
    keys.iter().map(|key| cluster_wide_resource_prefix(key).to_owned()).collect()
}

/// Returns the prefix of the key's resource within its namespace, or the key itself if the key is
/// not namespaced.
fn namespaced_resource_prefix(key: &str) -> &str {
    let namespaced = ObjectKey::parse(key.as_bytes()).filter(|object| object.namespace.is_some());
    namespaced.and_then(|object| key.strip_suffix(object.name)).unwrap_or(key)
}

/// Returns the prefix of the key's resource across all namespaces, or the key itself if it has no
/// resource prefix.
fn cluster_wide_resource_prefix(key: &str) -> &str {
    let prefix = key.get(..resource_kind_prefix(key.as_bytes()).len());
    prefix.filter(|prefix| !prefix.is_empty() && !PREFIXES.contains(prefix)).unwrap_or(key)
}
