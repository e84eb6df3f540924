//! Gives the fields that a revert has written back to their earlier managers.
//!
//! Otherwise the next server-side apply would conflict with `etcdr`, or fail to prune a field.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::FIELD_MANAGER;
use crate::owners::{managed_fields, manager_of};
use crate::view::entries;

/// The members of a tree in `managedFields`, each as the names of the nodes that lead to it.
type FieldSet = BTreeSet<Vec<String>>;

/// Returns `true` if a revert has left its own entry in the object.
#[must_use]
pub fn has_pending_handover(object: &Value) -> bool {
    managed_fields(object).iter().any(|entry| manager_of(entry) == FIELD_MANAGER)
}

/// Returns `live` without the entry of the revert. Its fields go to the `earlier` entries that had
/// them.
pub(crate) fn hand_over(live: &Value, earlier: &[Value]) -> Value {
    let mut own = FieldSet::new();
    let mut kept = Vec::new();
    for entry in managed_fields(live) {
        if manager_of(entry) == FIELD_MANAGER {
            own.extend(fields_of(entry));
        } else {
            kept.push(entry.clone());
        }
    }

    for former in earlier.iter().filter(|entry| manager_of(entry) != FIELD_MANAGER) {
        let mut fields: FieldSet = fields_of(former).intersection(&own).cloned().collect();
        if fields.is_empty() {
            continue;
        }
        let found = kept.iter().position(|entry| is_same_entry(entry, former));
        let index = found.unwrap_or(kept.len());
        match found {
            Some(index) => fields.extend(fields_of(&kept[index])),
            None => kept.push(former.clone()),
        }
        kept[index]["fieldsV1"] = to_tree(&fields);
    }

    // The API server ignores an empty list, and takes one empty entry for it.
    if kept.is_empty() {
        kept.push(json!({}));
    }
    let mut object = live.clone();
    object["metadata"]["managedFields"] = kept.into();
    object
}

/// An applier has one entry for all API versions, and any other manager one for each.
fn is_same_entry(first: &Value, second: &Value) -> bool {
    ["manager", "operation", "subresource"].iter().all(|name| first[name] == second[name])
        && (first["operation"] == "Apply" || first["apiVersion"] == second["apiVersion"])
}

fn fields_of(entry: &Value) -> FieldSet {
    let mut fields = FieldSet::new();
    add_members(&entry["fieldsV1"], &mut Vec::new(), &mut fields);
    fields
}

fn add_members(node: &Value, path: &mut Vec<String>, fields: &mut FieldSet) {
    let is_member = entries(node).next().is_none() || node.get(".").is_some();
    if is_member && !path.is_empty() {
        fields.insert(path.clone());
    }
    for (name, child) in entries(node).filter(|(name, _)| *name != ".") {
        path.push(name.clone());
        add_members(child, path, fields);
        path.pop();
    }
}

fn to_tree(fields: &FieldSet) -> Value {
    let mut tree = json!({});
    // A parent is sorted before its children.
    for path in fields {
        let mut node = &mut tree;
        for (depth, name) in path.iter().enumerate() {
            if fields.contains(&path[..depth]) {
                node["."] = json!({});
            }
            node = &mut node[name];
        }
        *node = json!({});
    }
    tree
}
