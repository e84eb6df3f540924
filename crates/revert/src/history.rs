//! Follows one object from the first recovery point to the second, and derives what takes back the
//! selected writes.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::inverse::{Versions, undo};
use crate::object_id::ObjectId;
use crate::owners::{Owners, main_manager};
use crate::view::{is_terminating, unknown_fields, view};
use crate::writers::{Writers, attribute};

/// An object at one revision.
#[derive(Debug, Clone, PartialEq)]
pub enum Version {
    /// The object does not exist.
    Absent,
    /// The stored value cannot be decrypted or decoded.
    Unreadable,
    /// The object as an API server would return it.
    Object(Value),
}

/// The selected writes of one object.
#[derive(Debug, Clone)]
pub struct History {
    /// The object.
    pub id: ObjectId,
    /// The version at the first point.
    pub(crate) first: Version,
    /// The last version that existed and was not terminating, if that is not `first`.
    later: Option<Value>,
    /// Whether the object exists after the last write.
    pub(crate) exists: bool,
    /// The manager that has created it, if it did not exist at the first point.
    creator: Option<String>,
    /// The view before and after each run of selected edits, oldest first.
    edits: Vec<[Value; 2]>,
    /// The managers whose writes are not selected.
    pub(crate) left_out: BTreeSet<String>,
    obstacle: Option<Obstacle>,
}

/// The reason why the writes of an object cannot be taken back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Obstacle {
    Unreadable,
    ApiVersions,
    UnknownFields,
}

/// What takes back the selected writes.
#[derive(Debug, Clone)]
pub(crate) enum Intent {
    /// Changes the fields in which the object `after` differs from the view `before`.
    Edit {
        after: Value,
        before: Value,
    },
    /// Deletes the object that was created as `after`.
    Delete {
        after: Value,
    },
    /// Creates the object that was deleted.
    Create {
        manifest: Value,
    },
    Impossible(Obstacle),
}

impl History {
    /// Starts with the version at the first point.
    #[must_use]
    pub fn new(id: ObjectId, first: Version) -> Self {
        let obstacle = if first == Version::Unreadable { Some(Obstacle::Unreadable) } else { None };
        Self {
            id,
            exists: first != Version::Absent,
            first,
            later: None,
            creator: None,
            edits: Vec::new(),
            left_out: BTreeSet::new(),
            obstacle,
        }
    }

    /// Adds the next version. A terminating object counts as deleted.
    pub fn push(&mut self, version: Version, writers: &Writers) {
        let next = match version {
            Version::Object(object) if !is_terminating(&object) => object,
            Version::Unreadable => {
                (self.exists, self.obstacle) = (true, Some(Obstacle::Unreadable));
                return;
            }
            _ => {
                self.exists = false;
                return;
            }
        };

        if self.first == Version::Absent && !self.exists {
            self.creator = Some(main_manager(&next).to_owned());
            self.edits.clear();
        } else if !self.is_created_by(writers) {
            self.add_edit(&next, writers);
        }
        (self.later, self.exists) = (Some(next), true);
    }

    fn add_edit(&mut self, next: &Value, writers: &Writers) {
        let Some(previous) = self.last_object() else { return };
        let write = attribute(previous, next, writers);
        let is_converted = previous["apiVersion"] != next["apiVersion"];
        self.left_out.extend(write.left_out);
        if is_converted && !(write.selected.is_empty() && self.edits.is_empty()) {
            self.obstacle.get_or_insert(Obstacle::ApiVersions);
        }
        if write.selected.is_empty() {
            return;
        }

        // If all that differs from the previous edit's result is selected, the two are one edit.
        match self.edits.last_mut() {
            Some([_, after]) if *after == write.undone => *after = view(next),
            _ => self.edits.push([write.undone, view(next)]),
        }
    }

    fn is_created_by(&self, writers: &Writers) -> bool {
        self.creator.as_deref().is_some_and(|creator| writers.selects(creator))
    }

    /// Returns the number of edits that are kept in memory.
    #[must_use]
    pub const fn kept_edits(&self) -> usize {
        self.edits.len()
    }

    pub(crate) const fn first_object(&self) -> Option<&Value> {
        match &self.first {
            Version::Object(object) => Some(object),
            _ => None,
        }
    }

    /// Returns the last version that existed and was readable.
    pub(crate) fn last_object(&self) -> Option<&Value> {
        self.later.as_ref().or(self.first_object())
    }

    pub(crate) fn is_created(&self) -> bool {
        self.first == Version::Absent && self.exists
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.first != Version::Absent && !self.exists
    }

    /// Returns what takes back the selected writes, if there are any, and the fields that another
    /// writer has changed after them.
    pub(crate) fn intent(&mut self, writers: &Writers) -> Option<(Intent, Vec<String>)> {
        if self.first == Version::Absent && !self.exists
            || self.first_object().is_some_and(is_terminating)
        {
            return None;
        }
        if let Some(obstacle) = self.obstacle {
            return Some((Intent::Impossible(obstacle), Vec::new()));
        }

        let last = self.last_object()?.clone();
        if self.is_created_by(writers) {
            return Some((Intent::Delete { after: last }, Vec::new()));
        }
        self.left_out.extend(self.creator.clone());
        if !self.exists && !writers.selects(main_manager(&last)) {
            self.left_out.insert(main_manager(&last).to_owned());
            return None;
        }

        let after = view(&last);
        let (before, conflicts) = self.undo_edits(&last, after.clone());
        let unknown = unknown_fields(&before);
        let intent = if !self.exists && !unknown.is_empty() || unknown != unknown_fields(&after) {
            Intent::Impossible(Obstacle::UnknownFields)
        } else if !self.exists {
            Intent::Create { manifest: self.manifest(&last, before, writers) }
        } else if before == after && conflicts.is_empty() {
            return None;
        } else {
            Intent::Edit { after: last, before }
        };
        Some((intent, conflicts))
    }

    /// Undoes the selected edits in the view of `last`, newest first.
    fn undo_edits(&self, last: &Value, mut live: Value) -> (Value, Vec<String>) {
        let owners = Owners::of(&[last, self.first_object().unwrap_or(last)]);
        let mut conflicts = Vec::new();
        for [before, after] in self.edits.iter().rev() {
            let (undone, found) = undo(Versions { before, after, live: &live }, &owners);
            live = undone;
            conflicts.extend(found);
        }
        (live, conflicts)
    }

    /// Returns the manifest that creates an object with `view`. The annotations of other writers
    /// describe the deleted object, so they are omitted.
    fn manifest(&self, last: &Value, mut view: Value, writers: &Writers) -> Value {
        let owners = Owners::of(&[last, self.first_object().unwrap_or(last)]);
        let owners = owners.field("metadata").field("annotations");
        if let Some(annotations) = view["metadata"]["annotations"].as_object_mut() {
            annotations.retain(|name, _| {
                let managers = owners.field(name).managers();
                managers.is_empty() || managers.iter().any(|manager| writers.selects(manager))
            });
        }

        view["apiVersion"] = last["apiVersion"].clone();
        view["kind"] = last["kind"].clone();
        view["metadata"]["name"] = json!(self.id.name);
        if let Some(namespace) = &self.id.namespace {
            view["metadata"]["namespace"] = json!(namespace);
        }
        view
    }
}

impl Obstacle {
    pub(crate) const fn text(self) -> &'static str {
        match self {
            Self::Unreadable => "etcdr cannot decrypt or decode its stored value",
            Self::ApiVersions => "its versions were stored in different API versions",
            Self::UnknownFields => "it has fields that this version of etcdr cannot decode",
        }
    }
}
