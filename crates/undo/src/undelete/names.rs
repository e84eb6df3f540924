//! Splits a selection into the groups of names for which a deletion is searched separately.

use etcdr_backup::archive::spans_all_kinds;
use etcdr_restore_engine::kubernetes::{ObjectKey, ObjectName, Role, Selector};

/// The requested names that share one deletion: a single object, or all wider selections.
#[derive(Debug, Clone)]
pub(super) struct NameGroup {
    pub(super) names: Vec<Selector>,
    pub(super) is_wide: bool,
}

impl NameGroup {
    /// Splits a selection into its groups. The wide one comes first.
    pub(super) fn split(selector: &Selector) -> Vec<Self> {
        let mut wide = Vec::new();
        let mut groups = Vec::new();
        for mut name in selector.split() {
            // The first word of `KIND NAME…` is the kind of the other names, or else a key.
            if name.objects.len() > 1 {
                if name.objects.iter().all(ObjectName::is_resolved) {
                    continue;
                }
                name.objects.clear();
            }
            if name.is_single() {
                groups.push(Self { names: vec![name], is_wide: false });
            } else {
                wide.push(name);
            }
        }
        if !wide.is_empty() {
            groups.insert(0, Self { names: wide, is_wide: true });
        }
        groups
    }

    pub(super) fn matches(&self, key: &[u8]) -> bool {
        self.names.iter().any(|name| name.matches(key))
    }

    /// Returns `true` if `key` is of a kind that only counts when it is requested, such as a pod.
    pub(super) fn ignores(&self, key: &[u8]) -> bool {
        self.is_wide
            && self.names.iter().any(spans_all_kinds)
            && Role::of(key).is_routinely_deleted()
    }

    /// Returns `true` if `key` is the namespace to which every name is limited.
    pub(super) fn lies_within(&self, key: &[u8]) -> bool {
        let Some(object) = ObjectKey::parse(key).filter(ObjectKey::is_namespace) else {
            return false;
        };
        let namespace = Some(object.name);
        self.names.iter().all(|name| !name.all_namespaces && name.namespace.as_deref() == namespace)
    }

    /// Returns `true` if the user has named each of the `keys`. A word such as `config` may be a
    /// kind or a key.
    pub(super) fn has_named(&self, keys: &[Vec<u8>]) -> bool {
        let is_literal =
            |key| self.names.iter().any(|name| !name.prefix && name.keys.contains(key));
        !self.is_wide || keys.len() == 1 && keys.iter().all(is_literal)
    }
}
