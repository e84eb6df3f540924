//! Tests that a command which did nothing exits with a nonzero code, and that errors are printed in
//! the requested format.

use etcdr_tests::backup::{BackupFixture, assert_matches_schema};
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::process::CommandOutput;
use etcdr_tests::versions;
use etcdr_tests::wording::{wording, wording_with};

use crate::{backup_with_snapshot, one_member_cluster};

/// A well-formed snapshot ID that does not exist in the repository.
const MISSING_ID: &str = "20200101T000000Z-r00000000000000000001-00000000";

#[test]
#[ignore = "extended: runs every command"]
fn every_command_fails_for_a_name_that_does_not_exist() {
    let (backup, _) = backup_with_snapshot(versions::newest());
    let cases = [
        ("snapshot show NAME", 21),
        ("snapshot export NAME -", 21),
        ("snapshot hold NAME --reason x", 21),
        ("snapshot hold NAME --release", 21),
        ("snapshot delete NAME --yes", 21),
        ("snapshot status NAME", 21),
        ("snapshot status nosuch.db", 1),
        ("snapshot restore NAME", 2),
        ("snapshot restore nosuch.db", 1),
        ("help nosuch", 2),
        ("verify NAME", 21),
        ("inspect NAME", 21),
        ("stream fold latest", 2),
        ("stream fold now", 21),
        ("restore NAME --data-dir d --name m --initial-cluster m=http://h:1", 21),
        ("snapshot show latest --cluster NOSUCH", 21),
        ("verify latest --cluster NOSUCH", 21),
        ("audit --cluster NOSUCH", 21),
        ("audit --last --cluster NOSUCH", 21),
        ("prune --keep-last 1 --cluster NOSUCH", 21),
        ("prune --dry-run --keep-last 1 --cluster NOSUCH", 21),
        ("snapshot import nosuch.db", 1),
        ("verify --file nosuch.db", 1),
        ("inspect nosuch.db", 1),
        ("restore --file nosuch.db --data-dir d --name m --initial-cluster m=http://h:1", 1),
        ("completions nosuch", 2),
        ("status --agent unix:///nosuch", 1),
        ("agent pause --agent unix:///nosuch", 1),
        ("agent defragment --agent unix:///nosuch", 1),
        ("config show --config nosuch.yaml", 64),
        ("agent --config nosuch.yaml", 64),
    ];

    let objects_before = backup.object_keys();
    for (command_line, code) in cases {
        let command_line = command_line.replace("NAME", MISSING_ID).replace("NOSUCH", "nosuch");
        let output = backup.run(&command_line.split(' ').collect::<Vec<_>>());
        assert_eq!(output.code, code, "{command_line}: {output:?}");
        assert!(output.stdout.is_empty(), "{command_line}: {output:?}");
    }
    assert_eq!(backup.object_keys(), objects_before, "nothing was written");
}

#[test]
fn releasing_a_missing_hold_warns_but_an_empty_prune_succeeds() {
    let (backup, id) = backup_with_snapshot(versions::newest());
    backup
        .run(&["snapshot", "hold", &id, "--release"])
        .assert_code(3)
        .assert_stderr(wording("hold.nothing-to-release"));
    backup.run(&["snapshot", "hold", &id, "--reason", "x"]).assert_ok();
    for code in [0, 3, 3] {
        backup.run(&["snapshot", "hold", &id, "--release"]).assert_code(code);
    }

    // A prune with nothing to delete is normal for a scheduled job, so it is not a warning.
    backup.run(&["prune", "--keep-last", "5"]).assert_ok();
}

#[test]
fn pause_and_resume_report_unknown_schedules_and_redundant_requests() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let mut agent = Agent::new(&backup, "paused", cluster.endpoint(), "@yearly");
    agent.config["schedules"][0]["on_start"] = "wait".into();
    agent.write_config();
    agent.start(&backup);

    let file = agent.config_file().display().to_string();
    let run_with_config = |command_line: &str| {
        backup
            .run(&[&["--config", &file][..], &command_line.split(' ').collect::<Vec<_>>()].concat())
    };
    wait_until("it answers", || run_with_config("status").code != 1, || agent.log());

    for verb in ["pause", "resume"] {
        let output = run_with_config(&format!("agent {verb} nosuch")).assert_code(1);
        output
            .assert_stderr(&wording_with("agent.unknown-schedule", &[&"nosuch"]))
            .assert_stderr(&wording_with("agent.known-schedules", &[&"often"]));
    }

    run_with_config("agent resume often")
        .assert_code(3)
        .assert_stderr(wording("resume.not-paused"));
    let output =
        run_with_config("agent pause often").assert_ok().assert_stderr(wording("pause.this-agent"));
    assert_eq!(output.stdout_text().trim(), "often");
    run_with_config("agent pause often")
        .assert_code(3)
        .assert_stderr(wording("pause.already-paused"));
    run_with_config("agent pause")
        .assert_code(3)
        .assert_stderr(wording("pause.every-schedule-already-paused"));
    run_with_config("agent resume").assert_ok();
    agent.kill();
}

/// Asserts that the last line of stderr is a valid JSON error that matches the exit code, and that
/// stdout is empty.
#[track_caller]
fn assert_json_error(output: &CommandOutput, command_line: &str) {
    let last_line = output.stderr.lines().last().unwrap_or_default();
    let error: serde_json::Value =
        serde_json::from_str(last_line).unwrap_or_else(|_| panic!("{command_line}: {output:?}"));
    assert_matches_schema(&error);
    assert_eq!(error["schema"], "etcdr/error/v1", "{command_line}");
    assert_eq!(error["exit_code"], output.code, "{command_line}");
    assert!(
        error["error"].as_str().is_some_and(|text| !text.is_empty()),
        "{command_line}: {error}"
    );
    assert!(output.stdout.is_empty(), "{command_line}: {output:?}");
}

/// The subcommands whose errors are checked in JSON format.
const SUBCOMMANDS: &[&str] = &[
    "init",
    "key list",
    "key test",
    "keygen",
    "snapshot save",
    "snapshot list",
    "snapshot show",
    "snapshot export",
    "snapshot import",
    "snapshot hold",
    "snapshot delete",
    "snapshot status",
    "snapshot restore",
    "stream status",
    "stream history",
    "stream fold",
    "stream upload",
    "timeline",
    "verify",
    "inspect",
    "audit",
    "prune",
    "restore",
    "agent",
    "agent pause",
    "agent resume",
    "agent defragment",
    "config check",
    "config example",
    "config schema",
    "config show",
    "status",
    "demo",
    "completions",
    "version",
    "help",
];

#[test]
#[ignore = "extended: slow"]
fn every_command_prints_errors_as_json_when_json_output_is_requested() {
    let (backup, _) = backup_with_snapshot(versions::newest());
    std::fs::write(backup.path("broken.yaml"), "repositry: {}\n").unwrap();
    let templates = [
        // Unknown flags, and an invalid value for a known flag.
        ("VERB --nosuch -o json", 2),
        ("-o json VERB --nosuch", 2),
        ("VERB --output=json --cluster not/a/name", 2),
    ];

    for subcommand in SUBCOMMANDS {
        for (template, code) in templates {
            let command_line = template.replace("VERB", subcommand);
            let output = backup.run(&command_line.split(' ').collect::<Vec<_>>());
            assert_eq!(output.code, code, "{command_line}: {output:?}");
            assert_json_error(&output, &command_line);
        }
    }

    for (command_line, code) in [
        ("verify nosuch -o json", 2),
        ("nosuch -ojson", 2),
        ("-qo json snapshot", 2),
        ("snapshot list -o json --repository file:///nosuch", 10),
        ("verify latest --level content -o json --identity keys/signing.key", 12),
        ("verify latest~9 -o json", 21),
        ("audit -o json --cluster nosuch", 21),
        ("snapshot list -o json --config broken.yaml", 64),
        ("agent -o json --config broken.yaml", 64),
        ("agent -o json --config broken.yaml --cluster x", 64),
        ("config show -o json --config broken.yaml", 64),
        ("status -o json --agent unix:///nosuch", 1),
        ("snapshot save -o json --endpoints http://127.0.0.1:1", 1),
        ("init -o json --no-encryption --recipient age1x", 2),
        ("snapshot delete latest -o json", 2),
    ] {
        let output = backup.run(&command_line.split(' ').collect::<Vec<_>>());
        assert_eq!(output.code, code, "{command_line}: {output:?}");
        assert_json_error(&output, command_line);
    }
}
