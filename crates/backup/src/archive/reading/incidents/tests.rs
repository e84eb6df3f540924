//! Tests the detection of incidents in scripted changes.

use super::*;
use crate::archive::reading::scripted::build_history;

fn last_of(history: &RemovalHistory, prefix: &str) -> Option<Deletion> {
    let is_prefix = prefix.ends_with('/');
    let keys = vec![format!("/registry{prefix}").into()];
    history.last_deletion(&Selector { keys, prefix: is_prefix, ..Selector::default() }, 0)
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
         49 bind persistentvolumes/v*12 c7; 50 delete persistentvolumes/v*12",
        13,
        "-n a",
    ),
    (
        "volumes of other claims",
        "0 bind persistentvolumes/v*6 other; 1 delete persistentvolumeclaims/a/c;
         >16 delete persistentvolumes/v*17",
        17,
        "/registry/persistentvolumes/ --prefix",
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
            let (history, expected) = build_history(steps, with_churn);
            let deletion = last_of(&history, "/").and_then(|deletion| deletion.mass);
            assert_eq!(deletion.as_ref().map(|deletion| deletion.before), expected, "{name}");

            if let Some(deletion) = &deletion {
                assert_eq!(deletion.keys.len(), *keys, "{name}");
                assert_eq!(deletion.undelete_arguments().join(" "), *arguments, "{name}");
            }
        }
    }
}

#[test]
fn a_deletion_has_all_that_it_caused_and_no_routine_one_hides_it() {
    let cases = [
        ("0 delete secrets/a/x; >30 delete secrets/b/y*2; 40 delete pods/b/p", 2),
        ("0 delete pods/a/p; >30 delete pods/a/q*3", 3),
        ("0 lease locks/a/l; >30 delete secrets/a/x; 90 delete locks/a/l", 1),
        ("0 own secrets/a/s u; >30 delete secrets/a/x; 90 delete secrets/a/s", 1),
        (">30 delete secrets/a/x; 90 delete secrets/a/sh.helm.release.v1.r.v1", 1),
        // An owner's dependents follow late, and in other namespaces.
        (
            "0 update a.io/mice/m; 0 own secrets/a/s a.io/mice/m; 0 own roles/b/r secrets/a/s;
             >30 delete a.io/mice/m; 90 delete secrets/a/s; 200 delete roles/b/r",
            3,
        ),
        (
            "0 install clusterroles/c r; >30 uninstalling secrets/a/sh.helm.release.v1.r.v2;
             60 delete configmaps/a/c; 90 delete clusterroles/c;
             120 delete secrets/a/sh.helm.release.v1.r.v2;
             120 delete secrets/a/sh.helm.release.v1.r.v1",
            4,
        ),
        (
            ">30 uninstalling secrets/a/sh.helm.release.v1.r.v2; 60 delete configmaps/a/c;
             90 uninstalled secrets/a/sh.helm.release.v1.r.v2",
            2,
        ),
        (
            ">30 encrypted secrets/a/sh.helm.release.v1.r.v2; 60 delete configmaps/a/c;
             90 delete secrets/a/sh.helm.release.v1.r.v2",
            2,
        ),
        (">0 mark persistentvolumeclaims/a/c; 500 mark persistentvolumeclaims/a/c", 1),
    ];
    for (steps, keys) in cases {
        let (history, expected) = build_history(steps, false);
        let deletion = last_of(&history, "/").unwrap();
        assert_eq!((deletion.before.revision(), deletion.keys), (expected, keys), "{steps}");
    }
}

#[test]
fn unreadable_update_of_a_release_is_an_uninstall_only_if_a_deletion_follows_it() {
    let cases = [
        ("30 mark namespaces/a; 35 delete RECORD", 1),
        ("5 delete pods/a/p; 30 mark namespaces/a; 35 delete RECORD", 1),
        ("5 delete secrets/b/s; 30 mark namespaces/a; 35 delete RECORD", 1),
        ("5 delete configmaps/a/c; 30 mark namespaces/a; 35 delete RECORD", 2),
        ("5 delete RECORD; 30 mark namespaces/a", 2),
    ];
    for (steps, expected) in cases {
        let steps = format!("0 encrypted RECORD; {steps}; 36 delete secrets/a/s*12");
        let steps = steps.replace("RECORD", "secrets/a/sh.helm.release.v1.r.v1");
        let (history, _) = build_history(&steps, false);
        let incidents = find_incidents(&history.removals[0], &|_| true);
        let wholes = incidents.iter().filter(|incident| !incident.wholes.is_empty());
        assert_eq!(wholes.count(), expected, "{steps}");
    }
}

#[test]
fn only_a_pause_after_a_late_request_is_unknown() {
    let cases = [
        ("0 delete secrets/a/x; 0 delete secrets/a/y", false),
        ("0 delete? secrets/a/x", false),
        ("0 delete secrets/a/x; 5 delete? secrets/a/y", false),
        ("0 mark? namespaces/a; 0 delete? secrets/a/s*12; 0 delete? namespaces/a", false),
        ("0 own? secrets/a/s secrets/a/o; 0 mark? secrets/a/o; 0 delete? secrets/a/s", false),
        ("0 delete? secrets/a/x; 0 delete? secrets/a/y", true),
        ("0 delete? secrets/a/x; 0 delete? secrets/b/y", true),
        ("0 delete? secrets/a/x; 5 delete secrets/a/y", true),
        ("0 mark? namespaces/a; 0 mark? namespaces/b", true),
        // Without a readable mark, only the times link a namespace to its contents.
        ("0 delete? secrets/a/x; 0 delete? namespaces/a", true),
    ];
    for (steps, expected) in cases {
        let (history, _) = build_history(steps, false);
        let removals = &history.removals[0];
        let incidents = find_incidents(removals, &|_| true);
        let [incident] = incidents.as_slice() else { panic!("{steps}") };
        assert_eq!(
            grouping::may_be_several_commands(&incident.members, removals),
            expected,
            "{steps}"
        );
    }
}

#[test]
fn a_named_object_has_its_own_last_deletion() {
    let cases = [
        "0 create secrets/a/x",
        "0 delete secrets/a/y; >1 delete secrets/a/x; 2 delete secrets/a/z",
        ">0 mark secrets/a/x; 70 mark secrets/a/x; 71 delete secrets/a/x",
        "0 mark secrets/a/x; 1 delete secrets/a/x; 2 create secrets/a/x; >3 delete secrets/a/x",
        ">0 delete secrets/a/x; 1 create secrets/a/x",
        ">0 mark namespaces/a; 1 delete secrets/a/y; 2 delete secrets/a/x; 3 delete namespaces/a",
        ">0 delete secrets/a/x; 1 mark namespaces/a; 2 delete namespaces/a",
        "0 mark secrets/a/x; 1 update secrets/a/x",
    ];
    for steps in cases {
        let (history, expected) = build_history(steps, true);
        let deletion = last_of(&history, "/secrets/a/x");
        assert_eq!(deletion.and_then(|deletion| deletion.before.revision()), expected, "{steps}");
    }
}

#[test]
fn a_deletion_whose_start_was_dropped_starts_at_the_first_dropped_removal() {
    let (mut history, expected) = build_history(">0 delete secrets/a/s*30", false);
    let removals = &mut history.removals[0];
    removals.dropped_since = removals.all.drain(..5).next().map(|removal| removal.start);
    assert!(find_incidents(removals, &|_| true)[0].is_cut);
    assert_eq!(last_of(&history, "/").unwrap().before.revision(), expected);
}
