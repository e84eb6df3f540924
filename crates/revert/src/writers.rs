//! Decides whose write a changed field is, and undoes the fields of the selected writers.
//!
//! A changed field belongs to its manager afterward, and a removed field to its manager before. A
//! field without an owner belongs to the object's [`main_manager`].

use std::collections::BTreeSet;

use serde_json::Value;

use crate::FIELD_MANAGER;
use crate::owners::{Owners, has_same_order, main_manager};
use crate::view::{entries, object_items, set_field, uid, view};

/// The field managers through which people change a cluster, each with the name of its tool. The
/// `Apply` operation proves nothing, because controllers use it too.
const TOOLS: [(&str, &str); 10] = [
    ("kubectl", "kubectl"),
    ("k9s", "k9s"),
    ("node-fetch", "Lens"),
    ("mozilla", "web console"),
    ("helm", "helm"),
    ("hashicorp", "Terraform"),
    ("terraform", "Terraform"),
    ("argocd-controller", "Argo CD"),
    ("kustomize-controller", "Flux"),
    (FIELD_MANAGER, "etcdr"),
];

/// The field managers whose writes are selected, as lowercase prefixes of their names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Writers(Vec<String>);

impl Writers {
    /// Selects the tools through which people change a cluster.
    #[must_use]
    pub fn tools() -> Self {
        Self(TOOLS.map(|(prefix, _)| prefix.to_owned()).to_vec())
    }

    /// Selects the managers that start with one of `prefixes`, or the tools if there is none.
    #[must_use]
    pub fn new(prefixes: &[String]) -> Self {
        if prefixes.is_empty() {
            return Self::tools();
        }
        Self(prefixes.iter().map(|prefix| prefix.to_lowercase()).collect())
    }

    /// Returns `true` if the writes of `manager` are selected.
    #[must_use]
    pub fn selects(&self, manager: &str) -> bool {
        let manager = manager.to_lowercase();
        self.0.iter().any(|prefix| manager.starts_with(prefix))
    }

    /// Returns the name of the tool that writes as `manager`.
    #[must_use]
    pub fn tool_of(manager: &str) -> Option<&'static str> {
        let manager = manager.to_lowercase();
        TOOLS.iter().find(|(prefix, _)| manager.starts_with(prefix)).map(|(_, tool)| *tool)
    }
}

/// The managers of the fields that one write has changed.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Attribution {
    /// The selected managers.
    pub selected: BTreeSet<String>,
    /// The other managers.
    pub left_out: BTreeSet<String>,
    /// The managers that are known to have made the write. Kubernetes records none for a removal
    /// or a scale to zero.
    pub authors: BTreeSet<String>,
    /// The view after the write, with the fields of the selected managers undone.
    pub(crate) undone: Value,
}

/// Attributes the write that turned `before` into `after`. If the object was created again, the
/// fields that never had an owner are ignored, because the API server assigns them.
#[must_use]
pub fn attribute(before: &Value, after: &Value, writers: &Writers) -> Attribution {
    attribute_fields(before, after, writers, uid(before) != uid(after))
}

pub(crate) fn attribute_fields(
    before: &Value,
    after: &Value,
    writers: &Writers,
    ignores_unowned: bool,
) -> Attribution {
    let main = main_manager(after);
    let mut write = Write { writers, main, ignores_unowned, found: Attribution::default() };
    let owners = [Owners::of(&[before]), Owners::of(&[after])];
    let undone = write.undo_selected(&view(before), &view(after), &owners);
    Attribution { undone, ..write.found }
}

struct Write<'a> {
    writers: &'a Writers,
    main: &'a str,
    ignores_unowned: bool,
    found: Attribution,
}

/// The owners of a path before and after the write.
type OwnersAround<'a> = [Owners<'a>; 2];

impl Write<'_> {
    /// Returns `new` with the selected changes undone. A missing value is null. The JSON parser
    /// and the decoder have bounded the depth.
    fn undo_selected(&mut self, old: &Value, new: &Value, owners: &OwnersAround<'_>) -> Value {
        if old == new {
            return new.clone();
        }
        if (old.is_null() || new.is_null()) && !self.has_both_kinds_of_owner(new, owners) {
            return self.undo_whole(old, new, owners);
        }

        let is_map = |value: &Value| value.is_object() || value.is_null();
        if is_map(old) && is_map(new) {
            return self.undo_fields(old, new, owners);
        }
        self.undo_items(old, new, owners).unwrap_or_else(|| self.undo_whole(old, new, owners))
    }

    fn has_both_kinds_of_owner(&self, new: &Value, [before, after]: &OwnersAround<'_>) -> bool {
        let managers = if new.is_null() { before.managers() } else { after.managers() };
        managers.iter().any(|manager| self.writers.selects(manager))
            && managers.iter().any(|manager| !self.writers.selects(manager))
    }

    fn undo_fields(&mut self, old: &Value, new: &Value, owners: &OwnersAround<'_>) -> Value {
        let mut fields = new.as_object().cloned().unwrap_or_default();
        let names: BTreeSet<_> = entries(old).chain(entries(new)).map(|(name, _)| name).collect();
        for name in names {
            if old[name] != new[name] {
                let owners = owners.each_ref().map(|owners| owners.field(name));
                set_field(&mut fields, name, self.undo_selected(&old[name], &new[name], &owners));
            }
        }
        if fields.is_empty() && (old.is_null() || new.is_null()) {
            return Value::Null;
        }
        Value::Object(fields)
    }

    /// Returns `None` unless both values are lists whose items have keys, in the same order.
    fn undo_items(&mut self, old: &Value, new: &Value, owners: &OwnersAround<'_>) -> Option<Value> {
        let keys = owners.iter().map(Owners::item_keys).find(|keys| !keys.is_empty())?;
        let (old_items, new_items) = (object_items(old)?, object_items(new)?);
        let (old_ids, new_ids) = (keys.identities(old_items)?, keys.identities(new_items)?);
        if !has_same_order(&old_ids, &new_ids) {
            return None;
        }

        let mut items = Vec::new();
        for (item, id) in new_items.iter().zip(&new_ids) {
            let owners = owners.each_ref().map(|owners| owners.item(id));
            let undone = match keys.position(old_items, id) {
                Some(index) => self.undo_selected(&old_items[index], item, &owners),
                None => self.undo_whole(&Value::Null, item, &owners),
            };
            if !undone.is_null() {
                items.push(undone);
            }
        }
        for (index, id) in old_ids.iter().enumerate().rev() {
            let owners = owners.each_ref().map(|owners| owners.item(id));
            if !new_ids.contains(id)
                && !self.undo_whole(&old_items[index], &Value::Null, &owners).is_null()
            {
                keys.reinsert(&mut items, old_items, index);
            }
        }

        if items.is_empty() && (old.is_null() || new.is_null()) {
            return Some(Value::Null);
        }
        Some(Value::Array(items))
    }

    /// Attributes a value as a whole, and returns the one that the field gets.
    fn undo_whole(&mut self, old: &Value, new: &Value, owners: &OwnersAround<'_>) -> Value {
        let [before, after] = owners.each_ref().map(Owners::managers);
        if self.ignores_unowned && before.is_empty() && after.is_empty() {
            return new.clone();
        }

        let mut managers = before;
        if !new.is_null() {
            self.found.authors.extend(after.iter().map(|manager| (*manager).to_owned()));
            managers = after;
        }
        let mut managers: Vec<String> = managers.into_iter().map(str::to_owned).collect();
        if managers.is_empty() {
            managers.push(self.main.to_owned());
        }

        if managers.iter().any(|manager| self.writers.selects(manager)) {
            managers.retain(|manager| self.writers.selects(manager));
            self.found.selected.extend(managers);
            return old.clone();
        }
        self.found.left_out.extend(managers);
        new.clone()
    }
}
