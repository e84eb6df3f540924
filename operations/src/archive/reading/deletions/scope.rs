//! Names deleted keys with a few prefixes.

use std::collections::BTreeSet;

use etcdr_restore_engine::kubernetes::{ObjectKey, PREFIXES};

use crate::support::key_prefix::kind_prefix;

/// With more prefixes than this, whole resources are named instead.
const MAX_NARROW_PREFIXES: usize = 16;

/// Returns prefixes that cover all `keys`, and never the whole key space of Kubernetes.
pub(super) fn prefixes(keys: &[String]) -> BTreeSet<String> {
    let narrow: BTreeSet<_> = keys.iter().map(|key| narrow_prefix(key).to_owned()).collect();
    if narrow.len() <= MAX_NARROW_PREFIXES {
        return narrow;
    }
    keys.iter().map(|key| wide_prefix(key).to_owned()).collect()
}

/// One resource in one namespace, or else the key itself.
fn narrow_prefix(key: &str) -> &str {
    let namespaced = ObjectKey::parse(key.as_bytes()).filter(|object| object.namespace.is_some());
    namespaced.and_then(|object| key.strip_suffix(object.name)).unwrap_or(key)
}

/// One resource in all namespaces, or the key itself if it has no prefix of its own.
fn wide_prefix(key: &str) -> &str {
    let prefix = key.get(..kind_prefix(key.as_bytes()).len());
    prefix.filter(|prefix| !prefix.is_empty() && !PREFIXES.contains(prefix)).unwrap_or(key)
}
