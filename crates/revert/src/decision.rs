//! Compares an intent with the live object, and decides on the request.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::history::Intent;
use crate::inverse::{Versions, undo};
use crate::object_id::ObjectId;
use crate::owners::{Owners, main_manager};
use crate::view::{entries, is_terminating, outline, uid, view, with_view};
use crate::writers::{Writers, attribute_fields};

/// A request that changes an object. It fails if the object has changed since it was read.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Write {
    /// Replaces the object with this one, which has its `resourceVersion`.
    Replace(Value),
    Create(Value),
    /// Deletes the object with this outline.
    Delete(Value),
}

/// The result of comparing an intent with the live object.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Decision {
    /// `None` if nothing is left to do, or the object is a conflict.
    pub(crate) write: Option<Write>,
    /// The fields that have changed again, and that `write` keeps.
    pub(crate) conflicts: Vec<String>,
    /// The reason why the whole object is a conflict.
    pub(crate) refusal: Option<&'static str>,
}

impl Decision {
    fn refused(reason: &'static str) -> Self {
        Self { refusal: Some(reason), ..Self::default() }
    }

    fn to_send(write: Write) -> Self {
        Self { write: Some(write), ..Self::default() }
    }
}

/// Decides what takes back a change. `first` is the object at the first point, or null.
pub(crate) fn decide(intent: &Intent, first: &Value, live: Option<&Value>) -> Decision {
    match (intent, live) {
        (Intent::Impossible(obstacle), _) => Decision::refused(obstacle.text()),

        (Intent::Create { manifest }, None) => Decision::to_send(Write::Create(manifest.clone())),
        (Intent::Create { .. } | Intent::Edit { .. }, Some(live)) if is_terminating(live) => {
            Decision::refused("it is terminating")
        }
        (Intent::Create { manifest }, Some(live)) if includes(live, manifest) => {
            Decision::default()
        }
        (Intent::Create { .. }, Some(_)) => Decision::refused("it is back with other content"),

        (Intent::Delete { after } | Intent::Edit { after, .. }, Some(live))
            if uid(live) != uid(after) =>
        {
            Decision::refused("it has been deleted and created again since")
        }

        (Intent::Delete { .. }, None) => Decision::default(),
        (Intent::Delete { .. }, Some(live)) if is_terminating(live) => Decision::default(),
        (Intent::Delete { after }, Some(live)) if is_edited_since(after, live) => {
            Decision::refused("it has been edited since its creation")
        }
        (Intent::Delete { .. }, Some(live)) => Decision::to_send(Write::Delete(outline(live))),

        (Intent::Edit { .. }, None) => Decision::refused("it has been deleted since"),
        (Intent::Edit { after, before }, Some(live)) => {
            let current = view(live);
            let views = Versions { before, after: &view(after), live: &current };
            let (undone, conflicts) = undo(views, &Owners::of(&[live, after, first]));
            let mut decision = Decision { conflicts, ..Decision::default() };
            if undone != current {
                decision.write = Some(Write::Replace(with_view(live, &undone)));
            }
            decision
        }
    }
}

/// Returns `true` if a field that a tool owns has changed.
fn is_edited_since(after: &Value, live: &Value) -> bool {
    after["metadata"]["resourceVersion"] != live["metadata"]["resourceVersion"]
        && !attribute_fields(after, live, &Writers::tools(), true).selected.is_empty()
}

/// Returns `true` if `live` has every value of `wanted`. It may have further fields.
fn includes(live: &Value, wanted: &Value) -> bool {
    match (live, wanted) {
        (_, Value::Null) => true,
        (_, Value::Object(_)) => entries(wanted).all(|(name, field)| includes(&live[name], field)),
        (Value::Array(items), Value::Array(wanted)) => {
            items.len() == wanted.len()
                && items.iter().zip(wanted).all(|(item, wanted)| includes(item, wanted))
        }
        _ => live == wanted,
    }
}

/// Returns what `write` could destroy, if it needs a selection that names the object's kind.
pub(crate) fn danger(id: &ObjectId, write: &Write, live: Option<&Value>) -> Option<&'static str> {
    match write {
        Write::Replace(_) if id.is("persistentvolumes") => {
            Some("an earlier reclaim policy or claim can erase the disk")
        }
        Write::Replace(_) if id.is("customresourcedefinitions") => {
            Some("an earlier schema can drop fields of its objects")
        }
        Write::Replace(target) if id.is("statefulsets") && deletes_claims(live?, target) => {
            Some("scaling it down deletes its claims")
        }
        Write::Delete(_) if id.is("statefulsets") => Some("deleting it can delete its claims"),
        Write::Delete(_) if id.is_custom() => {
            Some("deleting it can make its operator delete data outside the cluster")
        }
        Write::Create(_) if id.is("jobs") || id.is("pods") => Some("it would run again"),
        _ => None,
    }
}

fn deletes_claims(live: &Value, target: &Value) -> bool {
    // A StatefulSet has the pods with the ordinals in this range.
    let ordinals = |object: &Value| {
        let start = object["spec"]["ordinals"]["start"].as_u64().unwrap_or(0);
        start..start.saturating_add(object["spec"]["replicas"].as_u64().unwrap_or(1))
    };
    let (now, then) = (ordinals(live), ordinals(target));
    let policy = &target["spec"]["persistentVolumeClaimRetentionPolicy"];
    policy["whenScaled"] == "Delete" && (then.end < now.end || then.start > now.start)
}

/// Returns the managers that have undone a write, or `None` if it is still in effect.
pub(crate) fn undone_by(intent: &Intent, first: &Value, live: Option<&Value>) -> Option<String> {
    match (intent, live) {
        (Intent::Delete { .. }, Some(live)) if !is_terminating(live) => {
            Some(main_manager(live).to_owned())
        }
        (Intent::Create { .. } | Intent::Edit { .. }, None) => Some("a deletion".to_owned()),
        (Intent::Create { .. }, Some(live)) if is_terminating(live) => {
            Some("a deletion".to_owned())
        }
        (Intent::Edit { after, before }, Some(live)) => {
            let current = view(live);
            let views = Versions { before, after: &view(after), live: &current };
            let (undone, _) = undo(views, &Owners::of(&[live, after, first]));
            if undone == current {
                return None;
            }

            let write = attribute_fields(&with_view(live, &undone), live, &Writers::tools(), false);
            let mut managers: BTreeSet<_> = write.authors;
            // The API server counts the changes of an admission webhook as the client's.
            managers.remove(crate::FIELD_MANAGER);
            if managers.is_empty() {
                return Some("a controller or an admission webhook".to_owned());
            }
            Some(Vec::from_iter(managers).join(" or "))
        }
        _ => None,
    }
}
