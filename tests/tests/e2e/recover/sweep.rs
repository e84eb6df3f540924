//! Runs each command that chooses, copies or deletes data with one fault at a time.
//!
//! A run without a fault shows which files a command opens, so a new read is covered without a new
//! test. `oracle` has the conditions that every run must meet. The gate applies each fault to the
//! newest file of each kind, and `make test-sweep` applies it to all files.

mod bucket;
mod commands;
mod faults;
mod interruptions;
mod newer_data;
mod oracle;
mod scene;

use std::collections::BTreeSet;
use std::time::Duration;

use etcdr_tests::namespaces::run_isolated_within;

use self::commands::{Case, DIAGNOSES, Kind, OTHERS, RECOVERIES, RESTORES, STORAGES};
use self::faults::{Fault, SIZES_KIB, Target};
use self::interruptions::{
    OWN_DATA, ROLLBACK, UNDO, sweep_join, sweep_moves, sweep_recovery, sweep_restore,
};
use self::oracle::Trial;
use self::scene::Scene;
use super::several_hosts::with_three_hosts;

const TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Depth {
    Sample,
    Whole,
}

fn sweep(cases: &[Case], depth: Depth) {
    run_isolated_within(TIMEOUT, || {
        let mut scene = Scene::new();
        let mut violations = Vec::new();
        for case in cases {
            let line = case.command_line();
            case.prepare(&scene);
            let baseline = case.run(&mut scene, &line);
            let expected = (case.code, Some(case.expected.revision(&scene)));
            if (baseline.output.code, baseline.revision) != expected {
                let commands::Run { revision, output, .. } = &baseline;
                violations
                    .push(format!("### `{line}` gives {revision:?} without a fault: {output:?}"));
                continue;
            }

            assert!(
                case.kind != Kind::Prune || !baseline.deleted.is_empty(),
                "{:?}",
                baseline.output
            );

            let mut trials = faults::plan(&scene, case, &baseline.opened);
            if depth == Depth::Sample {
                keep_sample(&scene, case, &mut trials);
            }
            assert!(!trials.is_empty(), "`{line}` opens no file");
            for (target, fault) in &trials {
                let trial = Trial { case, baseline: &baseline, target, fault: *fault };
                violations.extend(trial.check(&mut scene).err().map(|violation| {
                    let (storage, path) = (case.storage, &target.path);
                    format!("### `{line}`, {storage:?}, {path} {fault:?}: {violation}")
                }));
            }
            eprintln!("{} faults for `{line}`", trials.len());
        }
        assert!(
            violations.is_empty(),
            "{} violations\n{}",
            violations.len(),
            violations.join("\n")
        );
    });
}

/// Keeps each fault once for each role that the command needs, and one fault for each other role.
/// All needed directories are kept, because each listing has its own caller. A command that starts
/// etcd gets each fault and each needed role once.
fn keep_sample(scene: &Scene, case: &Case, trials: &mut Vec<(Target, Fault)>) {
    let (mut pairs, mut roles, mut faults) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    trials.retain(|(Target { role, path, .. }, fault)| {
        if matches!(fault, Fault::Size(kib) if *kib != SIZES_KIB[1]) {
            return false;
        }
        let is_new_role = roles.insert(*role);
        match (case.needs(*role), case.starts_etcd()) {
            (true, false) => {
                pairs.insert((*role, *fault))
                    || *fault == Fault::Unreadable && scene.path(path).is_dir()
            }
            (true, true) => faults.insert(*fault) || is_new_role,
            (false, starts_etcd) => is_new_role && !starts_etcd,
        }
    });
}

mod sample {
    use super::*;

    #[test]
    #[ignore = "extended: slow"]
    fn restores() {
        sweep(RESTORES, Depth::Sample);
    }

    #[test]
    #[ignore = "extended: slow"]
    fn diagnoses() {
        sweep(DIAGNOSES, Depth::Sample);
    }

    #[test]
    #[ignore = "extended: slow"]
    fn recoveries() {
        sweep(RECOVERIES, Depth::Sample);
    }

    #[test]
    #[ignore = "extended: slow"]
    fn other_commands() {
        sweep(OTHERS, Depth::Sample);
    }

    #[test]
    #[ignore = "extended: slow"]
    fn other_storage() {
        sweep(STORAGES, Depth::Sample);
    }

    #[test]
    #[ignore = "extended: slow"]
    fn interrupted_commands() {
        run_isolated_within(TIMEOUT, || {
            let mut scene = Scene::new();
            sweep_restore(&scene, "now", scene.archived, 7);
            sweep_recovery(&mut scene, ROLLBACK, 37);
        });
    }

    #[test]
    #[ignore = "extended: slow"]
    fn interrupted_moves() {
        run_isolated_within(TIMEOUT, || sweep_moves(41));
    }
}

mod whole {
    use super::*;

    #[test]
    #[ignore = "long: hundreds of commands"]
    fn restores() {
        sweep(RESTORES, Depth::Whole);
    }

    #[test]
    #[ignore = "long: hundreds of commands"]
    fn diagnoses() {
        sweep(DIAGNOSES, Depth::Whole);
    }

    #[test]
    #[ignore = "long: hundreds of commands"]
    fn recoveries() {
        sweep(RECOVERIES, Depth::Whole);
    }

    #[test]
    #[ignore = "long: hundreds of commands"]
    fn other_commands() {
        sweep(OTHERS, Depth::Whole);
    }

    #[test]
    #[ignore = "long: hundreds of commands"]
    fn other_storage() {
        sweep(STORAGES, Depth::Whole);
    }

    #[test]
    #[ignore = "long: hundreds of commands"]
    fn interrupted_restores() {
        run_isolated_within(TIMEOUT, || {
            let scene = Scene::new();
            sweep_restore(&scene, "now", scene.archived, 1);
            let rebuilt = "latest --snapshot-only --rebuild";
            sweep_restore(&scene, rebuilt, scene.newest_snapshot().revision().0, 1);
        });
    }

    #[test]
    #[ignore = "long: hundreds of commands"]
    fn interrupted_rollback() {
        run_isolated_within(TIMEOUT, || sweep_recovery(&mut Scene::new(), ROLLBACK, 1));
    }

    #[test]
    #[ignore = "long: hundreds of commands"]
    fn interrupted_recovery() {
        run_isolated_within(TIMEOUT, || sweep_recovery(&mut Scene::new(), OWN_DATA, 1));
    }

    #[test]
    #[ignore = "long: hundreds of commands"]
    fn interrupted_undo() {
        run_isolated_within(TIMEOUT, || sweep_recovery(&mut Scene::new(), UNDO, 1));
    }

    #[test]
    #[ignore = "long: hundreds of commands"]
    fn interrupted_join() {
        run_isolated_within(TIMEOUT, || with_three_hosts(|hosts, _| sweep_join(hosts, 1)));
    }

    #[test]
    #[ignore = "long: hundreds of commands"]
    fn interrupted_moves() {
        run_isolated_within(TIMEOUT, || sweep_moves(1));
    }
}
