//! Tables and properties of the decisions, with a small model of the API server's field tracking.

use proptest::prelude::*;
use serde_json::{Value, json};

use crate::decision::{Decision, Write, danger, decide};
use crate::handover::hand_over;
use crate::history::Intent;
use crate::inverse::{Versions, undo};
use crate::owners::Owners;
use crate::view::view;
use crate::{History, ObjectId, Version, Writers, attribute};

mod http;

fn id(resource: &str) -> ObjectId {
    let (resource, group) =
        resource.split_once('.').map_or((resource, None), |(it, group)| (it, Some(group.into())));
    ObjectId { group, resource: resource.into(), namespace: Some("a".into()), name: "b".into() }
}

/// Returns an object with `spec`, whose fields `owners` has as trees by manager.
fn object(spec: &Value, owners: &Value) -> Value {
    let mut entries = Vec::new();
    for (manager, tree) in owners.as_object().unwrap() {
        entries
            .push(json!({"manager": manager, "operation": "Update", "fieldsV1": {"f:spec": tree}}));
    }
    json!({"apiVersion": "v1", "metadata": {"uid": "u", "managedFields": entries}, "spec": spec})
}

fn intent_of(versions: &[Version]) -> Option<(Intent, Vec<String>)> {
    let mut history = History::new(id("things"), versions[0].clone());
    for version in &versions[1..] {
        history.push(version.clone(), &Writers::tools());
    }
    history.intent(&Writers::tools())
}

#[test]
fn inverse_changes_only_the_fields_that_still_have_the_later_value() {
    let [a, b, c, d] = ["a", "b", "c", "d"].map(|name| json!({"name": name}));
    let a2 = json!({"name": "a", "v": 2});
    // Whether the list has keys; before, after and live; the result, and the conflicts.
    let cases = [
        (false, [json!(1), json!(2), json!(2)], json!(1), ""),
        (false, [json!(1), json!(2), json!(1)], json!(1), ""),
        (false, [json!(1), json!(2), json!(3)], json!(3), "s"),
        (
            false,
            [json!({"x": 1}), json!({"x": 2}), json!({"x": 2, "y": 1})],
            json!({"x": 1, "y": 1}),
            "",
        ),
        (false, [json!(null), json!({"x": 2}), json!({"x": 2, "y": 1})], json!({"y": 1}), ""),
        (false, [json!({"x": 1, "y": 1}), json!({"x": 1}), json!(null)], json!(null), "s"),
        (
            false,
            [json!(["x"]), json!(["x", "y"]), json!(["x", "y", "z"])],
            json!(["x", "y", "z"]),
            "s",
        ),
        (false, [json!([a, b]), json!([b]), json!([c, b, d])], json!([c, a, b, d]), ""),
        (false, [json!([a, b]), json!([a]), json!([c])], json!([c, b]), ""),
        (false, [json!([a]), json!([a, b]), json!([a, b, c])], json!([a, c]), ""),
        (false, [json!([a]), json!([a, b]), json!([a, c])], json!([a, c]), "s"),
        (false, [json!([a, b]), json!([b, a]), json!([b, a, c])], json!([b, a, c]), "s"),
        (false, [json!([a]), json!([a, a]), json!([a, a, c])], json!([a, a, c]), "s"),
        (true, [json!([a]), json!([a2]), json!([b, a2])], json!([b, a]), ""),
        (true, [json!([a]), json!([a, b]), json!([a2])], json!([a2]), ""),
        (true, [json!([b]), json!([b, a]), json!([b, a2])], json!([b, a2]), "s[a]"),
        (true, [json!([a, b]), json!([b]), json!([a2, b])], json!([a2, b]), "s[a]"),
        (true, [json!([a]), json!([a2]), json!([b])], json!([b]), "s[a]"),
    ];
    for (has_keys, values, expected, expected_conflicts) in cases {
        let tree = if has_keys { json!({"k:{\"name\":\"a\"}": {}}) } else { json!({}) };
        let managed = json!({"metadata": {"managedFields": [{"fieldsV1": {"f:s": tree}}]}});
        let [before, after, live] = &values.clone().map(|value| json!({"s": value}));
        let (undone, conflicts) = undo(Versions { before, after, live }, &Owners::of(&[&managed]));
        assert_eq!(
            (&undone["s"], conflicts.join(" ").as_str()),
            (&expected, expected_conflicts),
            "{values:?}"
        );
    }
}

#[test]
fn field_belongs_to_its_manager_afterward_or_else_before_or_else_to_the_main_one() {
    let both = json!({"f:x": {}, "f:y": {}});
    let start =
        object(&json!({"x": 1, "y": 1, "z": 1}), &json!({"Helm": both, "scaler": {"f:z": {}}}));
    // The spec and owners after the write; its selected, left-out and known managers.
    let cases = [
        (
            json!({"x": 1, "y": 1, "z": 2}),
            json!({"Helm": both, "kubectl-edit": {"f:z": {}}}),
            "kubectl-edit//kubectl-edit",
        ),
        (json!({"x": 2, "y": 1, "z": 1}), json!({"operator": {"f:x": {}}}), "/operator/operator"),
        (json!({"y": 1, "z": 1}), json!({"scaler": {"f:z": {}}}), "Helm//"),
        (json!({"x": 1, "y": 1}), json!({"Helm": both}), "/scaler/"),
        (json!({"x": 1, "y": 1, "z": 0}), json!({"Helm": both}), "Helm//"),
        (json!({"x": 1, "y": 1, "z": 0}), json!({}), "/unknown/"),
    ];
    for (spec, owners, expected) in cases {
        let write = attribute(&start, &object(&spec, &owners), &Writers::tools());
        let sets = [write.selected, write.left_out, write.authors]
            .map(|set| Vec::from_iter(set).join(","));
        assert_eq!(sets.join("/"), expected, "{spec}");
    }
}

#[test]
fn life_cycle_decides_the_request() {
    let version = |manager: &str, x: u8, uid: &str| {
        let mut object = object(&json!({"x": x, "address": uid}), &json!({manager: {"f:x": {}}}));
        object["metadata"]["uid"] = uid.into();
        object
    };
    let mut terminating = version("kubectl", 1, "u");
    terminating["metadata"]["deletionTimestamp"] = "2027-01-01T00:00:00Z".into();
    let mut converted = version("kubectl", 2, "u");
    converted["apiVersion"] = "v2".into();
    let mut newer = version("kubectl", 1, "u");
    newer["spec"]["#17"] = json!([1]);

    let (tool, controller) = (version("kubectl", 1, "u"), version("calico", 1, "u"));
    let none = Value::Null;
    let cases = [
        (vec![&none, &tool], "delete"),
        (vec![&none, &controller], ""),
        (vec![&none, &tool, &none], ""),
        (vec![&tool, &none], "create"),
        (vec![&tool, &terminating], "create"),
        (vec![&controller, &none], ""),
        (vec![&terminating, &tool], ""),
        (vec![&tool, &converted], "impossible"),
        (vec![&newer, &none], "impossible"),
        (vec![&tool, &newer], "impossible"),
    ];
    let to_version = |object: &&Value| {
        if object.is_null() { Version::Absent } else { Version::Object((*object).clone()) }
    };
    for (objects, expected) in cases {
        let found = match intent_of(&Vec::from_iter(objects.iter().map(to_version))) {
            None => "",
            Some((Intent::Delete { .. }, _)) => "delete",
            Some((Intent::Create { .. }, _)) => "create",
            Some((Intent::Edit { .. }, _)) => "edit",
            Some((Intent::Impossible(_), _)) => "impossible",
        };
        assert_eq!(found, expected, "{objects:?}");
    }

    // An object that was created again keeps the address that the API server has assigned.
    let again =
        [Version::Object(tool), Version::Absent, Version::Object(version("kubectl", 2, "v"))];
    let Some((Intent::Edit { before, .. }, _)) = intent_of(&again) else { panic!() };
    assert_eq!(before["spec"], json!({"x": 1, "address": "v"}));
    let unreadable = intent_of(&[Version::Object(controller), Version::Unreadable]);
    assert!(matches!(unreadable, Some((Intent::Impossible(_), _))));
}

#[test]
fn live_object_must_be_the_changed_one() {
    let created = object(&json!({"x": 1}), &json!({"kubectl": {"f:x": {}}}));
    let later = |path: &str, value: Value, owners: Value| {
        let mut live = object(&created["spec"], &owners);
        live["metadata"]["resourceVersion"] = "2".into();
        let (parent, name) = path.split_once('.').unwrap();
        live[parent][name] = value;
        live
    };
    let same = json!({"kubectl": {"f:x": {}}});
    let edited = later("spec.x", json!(2), same.clone());
    let extended =
        later("spec.y", json!(2), json!({"kubectl": {"f:x": {}}, "operator": {"f:y": {}}}));
    let replaced = later("metadata.uid", json!("other"), same.clone());
    let terminating = later("metadata.deletionTimestamp", json!("now"), same);

    let delete = Intent::Delete { after: created.clone() };
    let create = Intent::Create { manifest: json!({"spec": {"x": 1}}) };
    let edit = Intent::Edit { after: created.clone(), before: view(&edited) };
    let cases = [
        (&delete, Some(&extended), "write"),
        (&delete, Some(&edited), "conflict"),
        (&delete, Some(&replaced), "conflict"),
        (&delete, Some(&terminating), "done"),
        (&delete, None, "done"),
        (&create, None, "write"),
        (&create, Some(&extended), "done"),
        (&create, Some(&edited), "conflict"),
        (&create, Some(&terminating), "conflict"),
        (&edit, Some(&extended), "write"),
        (&edit, Some(&edited), "done"),
        (&edit, Some(&replaced), "conflict"),
        (&edit, None, "conflict"),
    ];
    for (intent, live, expected) in cases {
        let found = match decide(intent, &Value::Null, live) {
            Decision { refusal: Some(_), write: None, .. } => "conflict",
            Decision { write: Some(_), .. } => "write",
            _ => "done",
        };
        assert_eq!(found, expected, "{intent:?} {live:?}");
    }
}

#[test]
fn steps_that_can_destroy_data_need_their_kind() {
    let set = |replicas: u8, policy: &str| {
        let policy = json!({"whenScaled": policy});
        json!({"spec": {"replicas": replicas, "persistentVolumeClaimRetentionPolicy": policy}})
    };
    let any = Value::Null;
    let cases = [
        ("persistentvolumes", Write::Replace(any.clone()), true),
        ("customresourcedefinitions.apiextensions.k8s.io", Write::Replace(any.clone()), true),
        ("statefulsets", Write::Replace(set(1, "Delete")), true),
        ("statefulsets", Write::Replace(set(1, "Retain")), false),
        ("statefulsets", Write::Replace(set(5, "Delete")), false),
        ("statefulsets", Write::Delete(any.clone()), true),
        ("databases.example.com", Write::Delete(any.clone()), true),
        ("databases.example.com", Write::Replace(any.clone()), false),
        ("deployments", Write::Delete(any.clone()), false),
        ("jobs", Write::Create(any.clone()), true),
        ("pods", Write::Create(any.clone()), true),
        ("jobs.example.com", Write::Create(any), false),
    ];
    for (resource, write, expected) in cases {
        let found = danger(&id(resource), &write, Some(&set(3, "Delete")));
        assert_eq!(found.is_some(), expected, "{resource} {write:?}");
    }
}

#[test]
fn written_fields_go_back_to_their_earlier_managers() {
    let item = json!({"k:{\"name\":\"a\"}": {".": {}, "f:image": {}}});
    let first = object(
        &Value::Null,
        &json!({"helm": {"f:list": item, "f:x": {}, "f:y": {}}, "gone": {"f:z": {}}}),
    );
    let own = json!({"f:list": item, "f:z": {}, "f:defaulted": {}});
    let live =
        object(&Value::Null, &json!({"etcdr": own, "helm": {"f:x": {}}, "scaler": {"f:y": {}}}));

    let handed = hand_over(&live, first["metadata"]["managedFields"].as_array().unwrap());
    let entries = handed["metadata"]["managedFields"].as_array().unwrap().iter();
    let found: Value = entries
        .map(|it| (it["manager"].as_str().unwrap(), it["fieldsV1"]["f:spec"].clone()))
        .collect();
    assert_eq!(
        found,
        json!({"helm": {"f:list": item, "f:x": {}}, "scaler": {"f:y": {}}, "gone": {"f:z": {}}})
    );

    let alone = hand_over(&object(&Value::Null, &json!({"etcdr": {"f:x": {}}})), &[]);
    assert_eq!(alone["metadata"]["managedFields"], json!([{}]));
}

/// One edit of a model object: the slot, and its new value or `None` for a removal.
type Edit = (usize, Option<u8>);
const SLOTS: usize = 12;

/// An object as a row of slots: plain fields, the entries of a map, and the items of a list with
/// keys. Each has a value and a manager.
#[derive(Clone, Default)]
struct Model([Option<(u8, &'static str)>; SLOTS]);

impl Model {
    fn edited(&self, edits: &[Edit], manager: &'static str) -> Self {
        let mut next = self.clone();
        for (slot, value) in edits {
            if self.0[*slot].map(|(old, _)| old) == *value {
                next.0[*slot] = self.0[*slot];
            } else {
                next.0[*slot] = value.map(|value| (value, manager));
            }
        }
        next
    }

    fn to_object(&self) -> Value {
        let (mut spec, mut owners) =
            (json!({"map": {"fixed": 0}, "list": [{"name": "z"}]}), json!({}));
        owners["kubectl"]["f:list"]["k:{\"name\":\"z\"}"] = json!({".": {}, "f:name": {}});
        for (slot, entry) in self.0.iter().enumerate().rev() {
            let Some((value, manager)) = entry else { continue };
            let (name, tree) = (format!("s{slot}"), &mut owners[manager]);
            match slot % 3 {
                0 => (spec[&name], tree[format!("f:{name}")]) = (json!(value), json!({})),
                1 => {
                    (spec["map"][&name], tree["f:map"][format!("f:{name}")]) =
                        (json!(value), json!({}));
                }
                _ => {
                    spec["list"]
                        .as_array_mut()
                        .unwrap()
                        .insert(0, json!({"name": name, "v": value}));
                    tree["f:list"][format!("k:{}", json!({"name": name}))] =
                        json!({".": {}, "f:v": {}});
                }
            }
        }
        object(&spec, &owners)
    }

    /// Returns the spec after a revert of `versions` in this live object, with a sorted list.
    fn reverted(&self, versions: &[&Self]) -> Value {
        let live = self.to_object();
        let versions = Vec::from_iter(versions.iter().map(|it| Version::Object(it.to_object())));
        let Some((intent, earlier)) = intent_of(&versions) else { return sorted_spec(&live) };
        let Decision { write, conflicts, refusal } = decide(&intent, &Value::Null, Some(&live));
        assert_eq!((earlier, conflicts, refusal), (vec![], vec![], None));
        match write {
            Some(Write::Replace(target)) => sorted_spec(&target),
            other => panic!("{other:?}"),
        }
    }
}

fn sorted_spec(object: &Value) -> Value {
    let mut spec = object["spec"].clone();
    spec["list"].as_array_mut().unwrap().sort_by_key(Value::to_string);
    spec
}

/// Returns edits of the slots that belong to one of two writers.
fn edits(half: usize) -> impl Strategy<Value = Vec<Edit>> {
    let slots = half * SLOTS / 2..(half + 1) * SLOTS / 2;
    prop::collection::vec((slots, prop::option::of(0..4_u8)), 0..6)
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: prop::test_runner::RngSeed::Fixed(142),
        ..ProptestConfig::default()
    })]

    #[test]
    fn revert_undoes_exactly_the_selected_change_and_its_revert_restores_it(
        start in (edits(0), edits(1)),
        mistakes in (edits(0), edits(0)),
        between in edits(1),
        later in edits(1),
    ) {
        let first = Model::default().edited(&start.0, "helm").edited(&start.1, "operator");
        let one = first.edited(&mistakes.0, "kubectl-edit");
        let two = one.edited(&between, "operator");
        let last = two.edited(&mistakes.1, "kubectl-patch");
        let live = last.edited(&later, "operator");

        let good = first.edited(&between, "operator").edited(&later, "operator");
        let reverted = live.reverted(&[&first, &one, &two, &last]);
        prop_assert_eq!(reverted, sorted_spec(&good.to_object()));

        let values = good.0.map(|slot| slot.map(|(value, _)| value));
        let reverted = live.edited(&Vec::from_iter(values.into_iter().enumerate()), "etcdr");
        prop_assert_eq!(reverted.reverted(&[&live, &reverted]), sorted_spec(&live.to_object()));
    }
}
