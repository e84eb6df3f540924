//! Applies the inverse of an edit to a later version of the object.
//!
//! A field that the edit changed gets its earlier value if it still has the later one. If it has
//! neither, it is a conflict and stays. All other fields stay.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::owners::{ItemKeys, Owners, has_same_order};
use crate::view::{LAST_APPLIED, entries, object_items, set_field};

/// The three versions of a value. A missing value is null.
#[derive(Clone, Copy)]
pub(crate) struct Versions<'a> {
    pub(crate) before: &'a Value,
    pub(crate) after: &'a Value,
    pub(crate) live: &'a Value,
}

/// Returns the live view without the edit, and the paths of the conflicts. `owners` provides the
/// keys of lists.
pub(crate) fn undo(views: Versions<'_>, owners: &Owners<'_>) -> (Value, Vec<String>) {
    let mut conflicts = Conflicts(Vec::new());
    let undone = conflicts.undo_value("", views, owners);
    (undone, conflicts.0)
}

struct Conflicts(Vec<String>);

impl Conflicts {
    /// The JSON parser and the decoder have bounded the depth.
    fn undo_value(&mut self, path: &str, versions: Versions<'_>, owners: &Owners<'_>) -> Value {
        let Versions { before, after, live } = versions;
        if before == after || live == before {
            return live.clone();
        }
        if live == after {
            return before.clone();
        }

        let is_map = |value: &Value| value.is_object() || value.is_null();
        if live.is_object() && is_map(before) && is_map(after) {
            return self.undo_fields(path, versions, owners);
        }
        if let Some(list) = self.undo_items(path, versions, owners) {
            return list;
        }
        // Every later `kubectl apply` rewrites its copy of the manifest.
        if !path.ends_with(LAST_APPLIED) {
            self.0.push(path.to_owned());
        }
        live.clone()
    }

    fn undo_fields(&mut self, path: &str, versions: Versions<'_>, owners: &Owners<'_>) -> Value {
        let Versions { before, after, live } = versions;
        let mut fields = live.as_object().cloned().unwrap_or_default();
        let names: BTreeSet<_> =
            entries(before).chain(entries(after)).map(|(name, _)| name).collect();
        for name in names {
            let field = Versions { before: &before[name], after: &after[name], live: &live[name] };
            if field.before != field.after {
                let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
                set_field(&mut fields, name, self.undo_value(&path, field, &owners.field(name)));
            }
        }
        if fields.is_empty() && before.is_null() { Value::Null } else { Value::Object(fields) }
    }

    /// Returns `None` if the list is one value: it has scalars or duplicates, the edit has
    /// reordered it, or an added item without keys has changed since.
    fn undo_items(
        &mut self,
        path: &str,
        versions: Versions<'_>,
        owners: &Owners<'_>,
    ) -> Option<Value> {
        let keys = owners.item_keys();
        let (before, after) = (object_items(versions.before)?, object_items(versions.after)?);
        let mut items = object_items(versions.live)?.to_vec();
        let (before_ids, after_ids) = (keys.identities(before)?, keys.identities(after)?);
        let live_ids = keys.identities(&items)?;
        let lacks_added_item =
            after_ids.iter().any(|id| !before_ids.contains(id) && !live_ids.contains(id));
        if !has_same_order(&before_ids, &after_ids) || keys.is_empty() && lacks_added_item {
            return None;
        }

        for (item, id) in after.iter().zip(&after_ids) {
            let former = keys.position(before, id).map(|index| &before[index]);
            let path = item_path(path, &keys, id);
            match (former, keys.position(&items, id)) {
                (None, None) => {}
                (None, Some(index)) if items[index] == *item => drop(items.remove(index)),
                (Some(former), _) if former == item => {}
                (Some(former), Some(index)) => {
                    let versions = Versions { before: former, after: item, live: &items[index] };
                    items[index] = self.undo_value(&path, versions, &owners.item(id));
                }
                (None, Some(_)) | (Some(_), None) => self.0.push(path),
            }
        }

        for (index, id) in before_ids.iter().enumerate().rev() {
            if after_ids.contains(id) {
                continue;
            }
            match keys.position(&items, id) {
                None => keys.reinsert(&mut items, before, index),
                Some(found) if items[found] == before[index] => {}
                Some(_) => self.0.push(item_path(path, &keys, id)),
            }
        }

        if items.is_empty() && (versions.before.is_null() || versions.live.is_null()) {
            return Some(Value::Null);
        }
        Some(Value::Array(items))
    }
}

/// Returns a path such as `spec.containers[web]`. An item without keys has that of its list.
fn item_path(list: &str, keys: &ItemKeys, identity: &Value) -> String {
    if keys.is_empty() {
        return list.to_owned();
    }
    let mut parts = Vec::new();
    for (_, value) in entries(identity) {
        parts.push(value.as_str().map_or_else(|| value.to_string(), str::to_owned));
    }
    format!("{list}[{}]", parts.join(","))
}
