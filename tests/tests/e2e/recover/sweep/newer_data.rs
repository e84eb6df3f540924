//! Situations in which every read succeeds, but the obvious choice leaves newer data behind.

use etcdr_tests::backup::files_under;
use etcdr_tests::namespaces::run_isolated_within;

use super::TIMEOUT;
use super::commands::{Case, Expected, Kind, Run, Storage, case};
use super::scene::Scene;
use crate::stream::segment_keys;

const RECOVERY: Case =
    Case { is_new_host: true, ..case(Kind::Recover, "--restore", Expected::Archived, &[]) };

#[test]
#[ignore = "extended: slow"]
fn recovery_stops_and_its_commands_restore_the_newest_usable_data() {
    run_isolated_within(TIMEOUT, || {
        let mut scene = Scene::new();
        spool_is_uploaded_and_kept(&mut scene);
        spool_can_be_given_up(&mut scene);
        changes_before_a_gap_are_offered(&mut scene);
        primary_is_preferred_to_an_older_replica(&mut scene);
    });
}

/// Runs a recovery that must be refused because of `name`. Also returns the commands it prints.
fn refusal(scene: &mut Scene, case: &Case, name: &str) -> (Run, Vec<String>) {
    let run = case.run(scene, &case.command_line());
    assert_eq!((run.output.code, run.revision), (21, None), "{:?}", run.output);
    assert!(run.report["unevaluated"].to_string().contains(name), "{:?}", run.output);

    let steps = run.report["instructions"].as_array().unwrap().iter();
    let commands = steps.filter_map(|step| step["commands"][0].as_str());
    let commands = commands.map(|command| format!("{command} -o json")).collect();
    (run, commands)
}

#[track_caller]
fn assert_restores(scene: &mut Scene, case: &Case, line: &str, revision: i64) {
    let run = case.run(scene, line);
    assert_eq!(run.revision, Some(revision), "{line}: {:?}", run.output);
}

fn spool_is_uploaded_and_kept(scene: &mut Scene) {
    let case = &RECOVERY.on(Storage::Spool);
    case.prepare(scene);
    let (_, commands) = refusal(scene, case, "spooling/");

    // A second upload finds nothing to do.
    for _ in 0..2 {
        case.run(scene, &commands[0]).output.assert_ok();
    }
    assert_restores(scene, case, &case.command_line(), scene.archived);
    assert!(files_under(&scene.path("spooling")).iter().any(|file| file.contains(".seg")));
}

fn spool_can_be_given_up(scene: &mut Scene) {
    let case = &RECOVERY.on(Storage::Spool);
    case.prepare(scene);
    let (_, commands) = refusal(scene, case, "spooling/");
    assert_restores(scene, case, commands.last().unwrap(), scene.before_deletion);
}

fn changes_before_a_gap_are_offered(scene: &mut Scene) {
    RECOVERY.prepare(scene);
    let keys = segment_keys(&scene.host.backup, "live");
    let [.., missing, last] = &keys[..] else { panic!("{keys:?}") };
    let before_gap = scene.segment_header(&format!("repository/{missing}")).first.0 - 1;
    scene.shell(&format!("rm repository/{missing}"));

    let (run, commands) = refusal(scene, &RECOVERY, last);
    let offered = &run.report["moments"][0];
    assert_eq!(offered["revision"], before_gap);
    scene.shell(&format!("etcdr restore {} --data-dir out/m --name m", offered["name"]));
    assert_eq!(scene.revision_in("out/m"), before_gap);
    assert_restores(scene, &RECOVERY, commands.last().unwrap(), before_gap);
}

fn primary_is_preferred_to_an_older_replica(scene: &mut Scene) {
    let case = &RECOVERY.on(Storage::LaggingReplica);
    case.prepare(scene);
    let last = segment_keys(&scene.host.backup, "live").pop().unwrap();
    scene.faults.make_unreadable(&scene.host.backup.object_path(&last));

    let (_, commands) = refusal(scene, case, &last);
    assert_restores(scene, case, commands.last().unwrap(), scene.before_deletion);
    scene.faults.end();
}
