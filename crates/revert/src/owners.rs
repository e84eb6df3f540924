//! Reads from `managedFields` who owns a field, and which fields identify the items of a list.
//!
//! Each entry is a tree. `f:NAME` is a field, `k:{…}` a list item with those keys, and `.` marks
//! a node that is owned itself although it has children. The times of the entries are not used,
//! because scaling and removals set none.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use crate::view::entries;

/// The manager of an object that has no `managedFields`.
pub const UNKNOWN_MANAGER: &str = "unknown";

/// The entries of `managedFields` at one path of an object.
#[derive(Debug, Clone, Default)]
pub(crate) struct Owners<'a> {
    /// The managers whose trees reach this path, each with its node.
    nodes: Vec<(&'a str, &'a Value)>,
    /// The managers that own an ancestor as one value.
    inherited: Vec<&'a str>,
}

impl<'a> Owners<'a> {
    /// Returns the owners at the root, according to all of `objects`.
    pub(crate) fn of(objects: &[&'a Value]) -> Self {
        let mut nodes = Vec::new();
        for entry in objects.iter().flat_map(|object| managed_fields(object)) {
            if entries(&entry["fieldsV1"]).next().is_some() {
                nodes.push((manager_of(entry), &entry["fieldsV1"]));
            }
        }
        Self { nodes, inherited: Vec::new() }
    }

    pub(crate) fn field(&self, name: &str) -> Self {
        self.child(&format!("f:{name}"))
    }

    /// Returns the owners of the list item with this [`ItemKeys::identity`].
    pub(crate) fn item(&self, identity: &Value) -> Self {
        self.child(&format!("k:{identity}"))
    }

    fn child(&self, name: &str) -> Self {
        let mut child = Self { nodes: Vec::new(), inherited: self.inherited.clone() };
        for (manager, node) in &self.nodes {
            if let Some(next) = node.get(name) {
                child.nodes.push((manager, next));
            } else if entries(node).next().is_none() {
                child.inherited.push(manager);
            }
        }
        child
    }

    /// Returns the managers that own this path or a part of it.
    pub(crate) fn managers(&self) -> BTreeSet<&'a str> {
        if self.nodes.is_empty() {
            return self.inherited.iter().copied().collect();
        }
        self.nodes.iter().map(|(manager, _)| *manager).collect()
    }

    /// Returns the fields that identify the items of the list at this path.
    pub(crate) fn item_keys(&self) -> ItemKeys {
        let children = self.nodes.iter().flat_map(|(_, node)| entries(node));
        let first = children.filter_map(|(name, _)| name.strip_prefix("k:")).next();
        let keys = first.and_then(|text| serde_json::from_str::<Map<String, Value>>(text).ok());
        ItemKeys(keys.unwrap_or_default().into_iter().map(|(name, _)| name).collect())
    }
}

/// The names of the fields that identify the items of a list. A list may have none.
#[derive(Debug, Clone)]
pub(crate) struct ItemKeys(Vec<String>);

impl ItemKeys {
    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the key fields of an item. Without keys, an item is its own identity.
    pub(crate) fn identity(&self, item: &Value) -> Value {
        if self.is_empty() {
            return item.clone();
        }
        self.0.iter().map(|name| (name.as_str(), item[name].clone())).collect()
    }

    /// Returns the identities of `items`, or `None` if two are equal.
    pub(crate) fn identities(&self, items: &[Value]) -> Option<Vec<Value>> {
        let identities: Vec<_> = items.iter().map(|item| self.identity(item)).collect();
        let distinct: std::collections::HashSet<_> = identities.iter().collect();
        if distinct.len() < identities.len() { None } else { Some(identities) }
    }

    /// Inserts an item of `former` into `list`: before its first successor there, or else last.
    pub(crate) fn reinsert(&self, list: &mut Vec<Value>, former: &[Value], index: usize) {
        let mut position = list.len();
        for successor in &former[index + 1..] {
            if let Some(found) = self.position(list, &self.identity(successor)) {
                position = found;
                break;
            }
        }
        list.insert(position, former[index].clone());
    }

    pub(crate) fn position(&self, list: &[Value], identity: &Value) -> Option<usize> {
        if self.is_empty() {
            return list.iter().position(|item| item == identity);
        }
        list.iter().position(|item| self.0.iter().all(|name| item[name] == identity[name]))
    }
}

/// Returns `true` if the items that both lists have are in the same order.
pub(crate) fn has_same_order(first: &[Value], second: &[Value]) -> bool {
    let in_second = first.iter().filter(|identity| second.contains(identity));
    in_second.eq(second.iter().filter(|identity| first.contains(identity)))
}

/// Returns the manager that owns the most fields outside the status. The object as a whole, and
/// each field without an owner, count as that manager's.
#[must_use]
pub fn main_manager(object: &Value) -> &str {
    let mut counts = BTreeMap::new();
    for entry in managed_fields(object) {
        for (name, node) in entries(&entry["fieldsV1"]) {
            if name != "f:status" {
                *counts.entry(manager_of(entry)).or_insert(0) += count_fields(node);
            }
        }
    }
    let most = counts.into_iter().max_by_key(|(_, count)| *count);
    most.map_or(UNKNOWN_MANAGER, |(manager, _)| manager)
}

fn count_fields(node: &Value) -> usize {
    let children = entries(node).filter(|(name, _)| *name != ".");
    children.map(|(_, child)| count_fields(child)).sum::<usize>().max(1)
}

pub(crate) fn managed_fields(object: &Value) -> &[Value] {
    object["metadata"]["managedFields"].as_array().map_or(&[], Vec::as_slice)
}

pub(crate) fn manager_of(entry: &Value) -> &str {
    entry["manager"].as_str().unwrap_or(UNKNOWN_MANAGER)
}
