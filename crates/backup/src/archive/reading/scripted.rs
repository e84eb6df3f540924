//! Builds archived changes from a script. The tests of `undelete` include this file too.

use chrono::DateTime;
use etcdr_repository::lineages::ArchivedChange;
use etcdr_restore_engine::kubernetes::Object;
use etcdr_restore_engine::kubernetes::facts::Reference;
use etcdr_schemas::stream::TimelineId;
use etcdr_schemas::{ClusterId, Revision};
use serde_json::{Value, json};

use super::{RemovalHistory, RemovalTracker, ScannedChange, ScannedPeriod, Stretch};

/// Builds a history from steps such as `5.5 mark namespaces/shop` or `9 delete secrets/shop/s*12`:
/// the second, the action and the key. `*12` stands for twelve keys, and a fourth word names an
/// owner's key, a release or a claim in the namespace `a`.
/// An action that ends in `?` was received late.
/// The step that starts with `>` is where the expected deletion begins,
/// and the revision before it is returned.
pub(crate) fn build_history(steps: &str, with_churn: bool) -> (RemovalHistory, Option<Revision>) {
    let mut changes: Vec<ScannedChange> = Vec::new();
    let mut expected = None;
    for step in steps.split(';') {
        let words: Vec<_> = step.trim().trim_start_matches('>').split(' ').collect();
        let millis = (words[0].parse::<f64>().unwrap() * 1000.0).to_string().parse().unwrap();
        if with_churn {
            for kind in ["events/shop", "leases/kube-system", "masterleases", "pods/ci", "jobs/ci"]
            {
                push_changes(&mut changes, millis, &["delete", &format!("{kind}/churn*11")]);
            }
            let tokens = "secrets/kube-system/bootstrap-token-*11";
            push_changes(&mut changes, millis, &["delete", tokens]);
        }
        if step.trim().starts_with('>') {
            expected = Some(Revision(changes.len().try_into().unwrap()));
        }
        push_changes(&mut changes, millis, &words[1..]);
    }

    let ArchivedChange { timeline, revision: last, at: to } = changes.last().unwrap().id;
    let (first, from) = (Revision(1), DateTime::UNIX_EPOCH);
    let stretch = Stretch { lineage: 0, timelines: vec![timeline], first, last, from, to };
    let mut tracker = RemovalTracker::default();
    for change in changes {
        tracker.add(change);
    }
    let period = ScannedPeriod { stretches: vec![stretch], ..ScannedPeriod::default() };
    (RemovalHistory { period, removals: vec![tracker.finish()] }, expected)
}

fn push_changes(changes: &mut Vec<ScannedChange>, millis: i64, words: &[&str]) {
    let is_late = words[0].ends_with('?');
    let words = [&[words[0].trim_end_matches('?')], &words[1..]].concat();
    let keys = match words[1].split_once('*') {
        Some((stem, count)) => {
            (0..count.parse().unwrap()).map(|n: u32| format!("{stem}{n}")).collect()
        }
        None => vec![words[1].to_owned()],
    };
    for key in keys {
        let metadata = match words[0] {
            "delete" => Value::Null,
            "encrypted" => json!("k8s:enc:kms:v2:vault:x"),
            "mark" => json!({"uid": key, "deletionTimestamp": "2026-01-01T00:00:00Z"}),
            "own" => json!({"uid": key, "ownerReferences": [{"uid": words[2]}]}),
            "install" => json!({"uid": key, "annotations": {
                "meta.helm.sh/release-namespace": "a", "meta.helm.sh/release-name": words[2]}}),
            "uninstalling" | "uninstalled" => {
                json!({"uid": key, "labels": {"owner": "helm", "status": words[0]}})
            }
            _ => json!({"uid": key}),
        };
        let revision = i64::try_from(changes.len()).unwrap() + 1;
        let mut change = change(revision, millis, &format!("/registry/{key}"), &metadata);
        change.version = if words[0] == "create" { 1 } else { 2 };
        change.lease = i64::from(words[0] == "lease");
        change.is_late = is_late;
        if words[0] == "bind" {
            let (namespace, name) = ("a".to_owned(), words[2].to_owned());
            change.claim = Some(Box::new(Reference { namespace, name, uid: String::new() }));
        }
        changes.push(change);
    }
}

/// Returns a write of an object with `metadata`, or a deletion if that is null. A string is the
/// whole value.
pub(crate) fn change(revision: i64, millis: i64, key: &str, metadata: &Value) -> ScannedChange {
    let json = json!({"metadata": metadata}).to_string();
    let object = Object::plain(key.as_bytes(), metadata.as_str().unwrap_or(&json).as_bytes());
    ScannedChange {
        id: ArchivedChange {
            timeline: TimelineId { cluster_id: ClusterId(1), number: 0 },
            revision: Revision(revision),
            at: DateTime::from_timestamp_millis(millis).unwrap(),
        },
        stretch: 0,
        is_late: false,
        key: key.into(),
        is_deletion: metadata.is_null(),
        version: 2,
        lease: 0,
        value_size: 1,
        value: Vec::new(),
        metadata: (!metadata.is_null()).then(|| Box::new(object.metadata().clone())),
        claim: None,
        writer: None,
    }
}
