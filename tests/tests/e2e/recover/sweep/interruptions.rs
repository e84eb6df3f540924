//! Kills a command before each of its writes, syncs and renames, or makes that one fail.

use std::fs;

use etcdr_tests::file_faults::{FileFaults, Interruption};
use etcdr_tests::process::{CommandOutput, run_to_exit};

use super::scene::Scene;
use crate::recover::host::Host;
use crate::recover::moves::{IPV4, MovingHost};

pub(super) const ROLLBACK: &str = "--to $SNAPSHOT --restore";
pub(super) const OWN_DATA: &str = "--restore";
pub(super) const UNDO: &str = "--undo";
const JOURNAL: &str = "kubernetes/etcdr-recovery/journal.json";

/// What the operator does after the interruption.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Reaction {
    Repeat,
    Undo,
    /// Starts etcd by hand, writes to it, and runs `recover --yes` later.
    Overtake,
}

const TRIALS: [(Interruption, Reaction); 4] = [
    (Interruption::Kill, Reaction::Repeat),
    (Interruption::Failure, Reaction::Repeat),
    (Interruption::Kill, Reaction::Overtake),
    (Interruption::Kill, Reaction::Undo),
];

/// Returns every `stride`th combination of the number of a change and a trial.
fn combinations(
    trials: &[(Interruption, Reaction)],
    stride: usize,
) -> impl Iterator<Item = (usize, Interruption, Reaction)> {
    let at = |number| trials.iter().map(move |(fault, reaction)| (number, *fault, *reaction));
    (1..).flat_map(at).skip(stride / 2).step_by(stride)
}

fn recover(arguments: &str) -> String {
    format!("etcdr recover --manifests $PWD/kubernetes/manifests --yes --warnings-ok {arguments}")
}

fn start_by_hand(host: &Host) {
    if !host.manifest().exists() {
        fs::rename(host.backup.path("kubernetes/etcdr-recovery/etcd.yaml"), host.manifest())
            .unwrap();
    }
    host.wait_for_etcd();
}

fn read_journal(host: &Host) -> serde_json::Value {
    fs::read(host.backup.path(JOURNAL))
        .map(|it| serde_json::from_slice(&it).unwrap())
        .unwrap_or_default()
}

/// Checks that a failed command which has left etcd stopped says so, and how to continue.
fn assert_explains_itself(host: &Host, fault: Interruption, output: &CommandOutput) {
    if fault == Interruption::Failure {
        assert!(matches!(output.code, 0..=21), "{output:?}");
        let is_explained =
            ["stopped on this host", "To continue"].map(|it| output.stderr.contains(it));
        assert!(host.manifest().exists() || is_explained == [true; 2], "{output:?}");
    }
}

/// Interrupts a recovery of a serving member.
pub(super) fn sweep_recovery(scene: &mut Scene, arguments: &str, stride: usize) {
    let (newest, saved) = (scene.last_revision(), scene.newest_snapshot().revision().0);
    let before = if arguments == UNDO { saved } else { newest };
    let after = if arguments == ROLLBACK { saved } else { newest };

    // To undo an undo is to repeat the command.
    let trials = if arguments == UNDO { &TRIALS[..3] } else { &TRIALS };
    for (number, fault, reaction) in combinations(trials, stride) {
        scene.host.power_off();
        scene.reset();
        scene.host.power_on();
        start_by_hand(&scene.host);
        if arguments == UNDO {
            scene.shell(&recover(ROLLBACK));
        }
        let earlier = read_journal(&scene.host);
        let mut command = scene.script(&recover(arguments));
        let (output, change) = scene.faults.run_interrupted(&mut command, fault, number);
        eprintln!("{arguments}: {fault:?} at {number}, {change:?}, then {reaction:?}");
        if change.is_none() {
            assert!(number > 20 && output.code == 0, "{output:?}");
            return assert_eq!(scene.served_revision(), after);
        }
        assert_explains_itself(&scene.host, fault, &output);
        assert!(arguments != UNDO || !output.stderr.contains("To go back"), "{output:?}");

        let journal = read_journal(&scene.host);
        let has_begun = journal != earlier;
        match reaction {
            // A finished command, if repeated, is a recovery of its own.
            Reaction::Repeat if has_begun && journal["done"] == "started" => {}
            Reaction::Repeat => scene.shell(&recover(arguments)),
            Reaction::Undo if has_begun => scene.shell(&recover(UNDO)),
            Reaction::Undo => {}
            Reaction::Overtake => {
                start_by_hand(&scene.host);
                scene.host.put("later");
                let served = scene.served_revision();
                assert!([before, after].contains(&served));
                scene.shell(&recover(""));
                assert_eq!((scene.served_revision(), &*scene.host.value()), (served, "later"));
                continue;
            }
        }
        assert_eq!(
            scene.served_revision(),
            if reaction == Reaction::Undo { before } else { after }
        );
    }
}

/// Interrupts a restore onto a disk that has no room for anything that the first run leaves.
pub(super) fn sweep_restore(scene: &Scene, source: &str, revision: i64, stride: usize) {
    let restore =
        format!("etcdr restore {source} --replace --data-dir $PWD/out/m --name m --warnings-ok");
    let mount = |kib: usize| {
        scene.shell(&format!(
            "umount out || :; mount -t tmpfs -o size={kib}k none out; cp -a etcd out/m"
        ));
    };
    scene.reset();
    let sizes: Vec<_> = (72 << 10..74 << 10).step_by(4).collect();
    let smallest = sizes[sizes.partition_point(|kib| {
        mount(*kib);
        run_to_exit(&mut scene.script(&restore), &[]).code != 0
    })];
    let old = fs::read(scene.path("etcd/member/snap/db")).unwrap();

    for (number, fault, _) in combinations(&TRIALS[..2], stride) {
        // The note about the move takes one page.
        mount(smallest + 4);
        let (output, change) =
            scene.faults.run_interrupted(&mut scene.script(&restore), fault, number);
        eprintln!("restore {source}: {fault:?} at {number}, {change:?}");
        if fs::read(scene.path("out/m/member/snap/db")).unwrap() == old {
            assert_ne!(output.code, 0);
            scene.shell(&restore);
        }
        assert_eq!(scene.revision_in("out/m"), revision);
        scene.shell("diff -r etcd/member out/m.*/member");
        if change.is_none() {
            assert!(number > 10, "{output:?}");
            return scene.shell("umount out");
        }
    }
}

/// Interrupts the replacement of a member, while the other two must keep serving.
pub(super) fn sweep_join(hosts: &[Host], stride: usize) {
    let [seed, _, host] = hosts else { panic!("not three hosts") };
    let faults = FileFaults::new(host.backup.dir(), "join");
    let join = ["--join", &seed.endpoint, "--restore", "--yes", "--warnings-ok"];
    let voters =
        || seed.ctl(&["member", "list"]).assert_ok().stdout_text().matches("false").count();

    for (number, fault, _) in combinations(&TRIALS[..2], stride) {
        let (output, change) = faults.run_interrupted(&mut host.recover(&join), fault, number);
        eprintln!("join: {fault:?} at {number}, {change:?}");
        if change.is_none() {
            return assert!(number > 10 && output.code == 0, "{output:?}");
        }
        assert_explains_itself(host, fault, &output);

        seed.wait_for_etcd();
        seed.put(&number.to_string());
        let is_told =
            output.stderr.contains("2 voting members") && !output.stderr.contains("--undo");
        assert!(fault == Interruption::Kill || voters() == 3 || is_told, "{output:?}");
        if output.code != 0 {
            host.run(&join).assert_ok();
        }
        assert_eq!((voters(), host.value()), (3, number.to_string()));
    }
}

/// Interrupts the move of a member that has its data, and then a move onto an empty machine.
pub(super) fn sweep_moves(stride: usize) {
    let mut moving = MovingHost::new(IPV4);
    let faults = FileFaults::new(moving.host.backup.dir(), "move");
    let arguments = ["--move-from", "cp0", "--yes", "--warnings-ok", "--give-up", "cp0"];
    let with_data = [TRIALS[0], TRIALS[1], TRIALS[3]];

    for has_data in [true, false] {
        let (trials, arguments) = if has_data {
            (&with_data[..], &arguments[..4])
        } else {
            (&TRIALS[..2], &arguments[..])
        };
        for (number, fault, reaction) in combinations(trials, stride) {
            let value = format!("{number} {fault:?} {reaction:?}");
            moving.host.put(&value);
            if has_data {
                moving.renumber();
            } else {
                moving.replace_machine();
            }

            let earlier = read_journal(&moving.host);
            let mut command = moving.host.recover(arguments);
            let (output, change) = faults.run_interrupted(&mut command, fault, number);
            eprintln!("move: {value}, at {change:?}");
            if change.is_none() {
                assert!(number > 10 && output.code == 0, "{output:?}");
                moving.assert_serves(&value);
                break;
            }

            let has_begun = read_journal(&moving.host) != earlier;
            if reaction == Reaction::Undo {
                moving.renumber();
                if has_begun {
                    moving.host.run(&[UNDO, "--yes", "--warnings-ok"]).assert_ok();
                }
            } else {
                moving.host.run(arguments).assert_ok();
            }
            moving.assert_serves(&value);
        }
    }
}
