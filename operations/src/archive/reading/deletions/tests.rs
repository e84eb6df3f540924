//! Tests the detection of deletions in scripted key histories.

use chrono::TimeDelta;
use etcdr_schemas::ClusterName;

use super::*;

/// Builds a key history from steps such as `5.5 mark namespaces/shop` or `9 delete
/// secrets/shop/s*12`: the second, the action and the key. `*12` stands for twelve keys. The step
/// that starts with `>` is where the expected deletion begins, and the revision before it is
/// returned.
fn build_history(steps: &str, with_churn: bool) -> (KeyHistoryReport, Option<Revision>) {
    let mut changes: Vec<KeyChange> = Vec::new();
    let mut expected = None;
    for step in steps.split(';') {
        let words: Vec<_> = step.trim().trim_start_matches('>').split(' ').collect();
        let millis = words[0].parse::<f64>().unwrap() * 1000.0;
        let at =
            DateTime::UNIX_EPOCH + TimeDelta::milliseconds(millis.to_string().parse().unwrap());
        if with_churn {
            for kind in ["events/shop", "leases/kube-system", "masterleases", "pods/ci", "jobs/ci"]
            {
                push_changes(&mut changes, at, "delete", &format!("{kind}/churn*11"));
            }
            push_changes(&mut changes, at, "delete", "secrets/kube-system/bootstrap-token-*11");
        }
        if step.trim().starts_with('>') {
            expected = Some(Revision(changes.last().map_or(0, |last| last.revision.0)));
        }
        push_changes(&mut changes, at, words[1], words[2]);
    }

    let report = KeyHistoryReport {
        cluster: ClusterName::default(),
        key: "/registry/".to_owned(),
        since: DateTime::UNIX_EPOCH,
        until: None,
        to: None,
        damaged: Vec::new(),
        changes,
        cut: false,
        missing: Vec::new(),
        restored: Vec::new(),
        newest: Some(ClusterId(1)),
    };
    (report, expected)
}

fn push_changes(changes: &mut Vec<KeyChange>, at: DateTime<Utc>, action: &str, keys: &str) {
    let keys = match keys.split_once('*') {
        Some((stem, count)) => {
            (0..count.parse().unwrap()).map(|n: u32| format!("{stem}{n}")).collect()
        }
        None => vec![keys.to_owned()],
    };
    for key in keys {
        changes.push(KeyChange {
            cluster_id: ClusterId(1),
            revision: Revision(changes.last().map_or(0, |last| last.revision.0) + 1),
            at,
            late: false,
            key: format!("/registry/{key}"),
            deleted: action == "delete",
            deleting: action == "mark",
            version: match action {
                "delete" => 0,
                "create" => 1,
                _ => 2,
            },
            size: 1,
            manager: None,
            lease: None,
        });
    }
}

/// The test cases: a name, the steps, the expected number of keys and the expected `undelete`
/// arguments.
const CASES: &[(&str, &str, usize, &str)] = &[
    ("only churn", "0 delete pods/shop/p*50; 1 delete replicasets/shop/r*20", 0, ""),
    ("nine objects", "0 delete secrets/shop/s*9", 0, ""),
    ("ten objects", ">0 delete secrets/shop/s*10", 10, "-n shop"),
    ("a few now and then", "0 delete secrets/a/s*6; 30 delete secrets/a/t*6", 0, ""),
    ("a slow script", ">0 delete secrets/a/s*6; 4 delete configmaps/a/c*6", 12, "-n a"),
    ("an empty namespace", ">0 mark namespaces/a; 5 delete namespaces/a", 1, "-n a"),
    (
        "a namespace with long pauses",
        "0 update namespaces/a; >1 mark namespaces/a; 6 delete secrets/a/s*12; 7 mark namespaces/a;
         200 delete configmaps/a/c*12; 400 delete namespaces/a",
        25,
        "-n a",
    ),
    ("a stuck namespace", ">0 mark namespaces/a; 5 delete secrets/a/s*2", 3, "-n a"),
    (
        "an encrypted namespace",
        "0 create namespaces/a; >1 update namespaces/a; 6 delete secrets/a/s*12;
         40 update namespaces/a; 40 delete namespaces/a",
        13,
        "-n a",
    ),
    (
        "a namespace that was removed with etcdctl",
        "0 update namespaces/a; >100 delete secrets/a/s*3; 100 delete namespaces/a",
        4,
        "-n a",
    ),
    (
        "unrelated deletions around a namespace",
        "0 delete secrets/a/old; 4.5 delete secrets/b/x; >5 mark namespaces/a;
         10 delete secrets/a/s; 10 delete secrets/b/y; 20 delete namespaces/a;
         21 delete secrets/b/z",
        2,
        "-n a",
    ),
    ("two namespaces in turn", "0 delete secrets/a/s*12; >3 delete secrets/b/s*11", 11, "-n b"),
    (
        "two namespace deletions that overlap",
        "0 mark namespaces/a; >3 mark namespaces/b; 5 delete secrets/a/s*12;
         8 delete secrets/b/s*2; 13 delete namespaces/b; 40 delete namespaces/a",
        3,
        "-n b",
    ),
    ("a small deletion later", ">0 delete secrets/a/s*12; 3 delete secrets/b/s", 12, "-n a"),
    (
        "two namespaces in one command",
        ">0 mark namespaces/a; 0.25 mark namespaces/b; 5 delete secrets/a/s; 5 delete secrets/b/s;
         9 delete namespaces/a; 9 delete namespaces/b",
        4,
        "/registry/namespaces/a /registry/namespaces/b /registry/secrets/a/ /registry/secrets/b/ \
         --prefix",
    ),
    (
        "one kind in all namespaces",
        ">0 delete secrets/a/s*4; 0.5 delete secrets/b/s*4; 1.25 delete secrets/c/s*4",
        12,
        "/registry/secrets/a/ /registry/secrets/b/ /registry/secrets/c/ --prefix",
    ),
    (
        "cluster-scoped objects",
        ">0 delete clusterroles/r*20; 0 delete health",
        21,
        "/registry/clusterroles/ /registry/health --prefix",
    ),
    (
        "finalizers",
        ">0 mark example.com/widgets/a/w*10; 90 delete example.com/widgets/a/w*10",
        10,
        "-n a",
    ),
    (
        "a definition",
        ">0 mark apiextensions.k8s.io/customresourcedefinitions/mice.a.io;
         3 delete a.io/mice/a/m*10; 30 delete a.io/mice/b/m*10;
         31 delete apiextensions.k8s.io/customresourcedefinitions/mice.a.io",
        21,
        "/registry/a.io/mice/a/ /registry/a.io/mice/b/ \
         /registry/apiextensions.k8s.io/customresourcedefinitions/mice.a.io --prefix",
    ),
    (
        "volumes that follow their claims",
        ">0 mark namespaces/a; 5 mark persistentvolumeclaims/a/c*12;
         36 delete persistentvolumeclaims/a/c*12; 41 delete namespaces/a;
         50 delete persistentvolumes/v*12",
        13,
        "-n a",
    ),
    (
        "a namespace that is deleted twice",
        "0 mark namespaces/a; 5 delete namespaces/a; 6 create namespaces/a; >8 mark namespaces/a;
         13 delete secrets/a/s; 14 delete namespaces/a",
        2,
        "-n a",
    ),
    (
        "objects of a namespace that was created again",
        "0 mark namespaces/a; 5 delete namespaces/a; 6 create namespaces/a;
         >9 delete secrets/a/s*10",
        10,
        "-n a",
    ),
];

#[test]
fn finds_revision_before_last_mass_deletion() {
    for (name, steps, keys, arguments) in CASES {
        for with_churn in [false, true] {
            let (mut history, expected) = build_history(steps, with_churn);
            let deletion = last_mass_deletion(&history);
            assert_eq!(deletion.as_ref().map(|deletion| deletion.before), expected, "{name}");

            if let Some(deletion) = &deletion {
                assert_eq!(deletion.keys.len(), *keys, "{name}");
                assert_eq!(deletion.undelete_arguments().join(" "), *arguments, "{name}");
                assert_eq!(last_deletion(&history).unwrap().before, deletion.before, "{name}");
            }

            history.changes.retain(can_belong_to_mass_deletion);
            assert_eq!(last_mass_deletion(&history), deletion, "{name}, filtered");
        }
    }
}

#[test]
fn truncated_or_replaced_history_has_no_mass_deletion() {
    let (complete, _) = build_history("0 update secrets/a/x; 60 delete secrets/a/s*12", false);
    assert!(last_mass_deletion(&KeyHistoryReport { cut: true, ..complete.clone() }).is_some());

    let mut truncated = KeyHistoryReport { cut: true, ..complete.clone() };
    truncated.changes.drain(..2);
    assert_eq!(last_mass_deletion(&truncated), None);

    let restored = KeyHistoryReport { newest: Some(ClusterId(2)), ..complete.clone() };
    assert_eq!(last_mass_deletion(&restored), None);
    assert_eq!(last_deletion(&restored).unwrap().cluster_id, ClusterId(1));

    let mut rolled_back = complete.clone();
    rolled_back.changes.push(complete.changes[0].clone());
    assert_eq!(last_mass_deletion(&rolled_back), None);
}

#[test]
fn last_deletion_prefers_non_routine_deletions() {
    let cases = [
        ("0 delete secrets/a/x; >30 delete secrets/b/y*2; 40 delete pods/b/p", 2),
        ("0 delete pods/a/p; >30 delete pods/a/q*3", 3),
        ("0 delete secrets/a/x; 1 create secrets/a/x; >2 delete secrets/a/x", 1),
    ];
    for (steps, keys) in cases {
        let (history, expected) = build_history(steps, false);
        let deletion = last_deletion(&history).unwrap();
        assert_eq!((Some(deletion.before), deletion.keys), (expected, keys), "{steps}");
    }
}

#[test]
fn routine_resources_are_matched_with_their_group() {
    assert!(is_routinely_deleted("/registry/services/endpoints/a/web"));
    assert!(!is_routinely_deleted("/registry/example.com/jobs/a/x"));
    assert!(!is_routinely_deleted("/registry/secrets/a/bootstrap-token-x"));
}
