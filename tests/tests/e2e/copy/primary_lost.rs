//! Tests that a restore from a lost or unreachable primary repository names the replicas that have
//! the snapshot, and prints a command that works.

use std::path::Path;

use etcdr_tests::process::CommandOutput;
use etcdr_tests::trees::remove_tree;
use etcdr_tests::wording::wording_with;

use super::ReplicaFixture;

/// Returns the arguments of the `etcdr restore` command that an error message suggests.
fn suggested_restore_args(output: &CommandOutput) -> Vec<String> {
    let text = output.stderr.split_whitespace().collect::<Vec<_>>().join(" ");
    let command = text.split('`').find(|span| span.starts_with("etcdr restore"));
    let command = command.unwrap_or_else(|| panic!("no command in {text}"));
    command.split(' ').skip(1).map(str::to_owned).collect()
}

#[test]
fn failed_restore_names_the_replicas_and_suggests_a_working_command() {
    let fixture = ReplicaFixture::new();
    let first = fixture.import(&[]);
    let second = fixture.import(&["--taken-at", "2026-01-02T03:04:05Z"]);
    fixture.copy_totals(&["--all", "--to", "bucket"]);
    fixture.copy_totals(&[&first, "--to", "usb"]);

    let target = fixture.backup.path("restored/m0");
    let restore = |name: &str| {
        let initial_cluster = "m0=http://127.0.0.1:1";
        let args = ["restore", name, "--name", "m0", "--data-dir", &target];
        fixture.backup.run(&[&args[..], &["--initial-cluster", initial_cluster]].concat())
    };

    // A non-empty target is not a repository problem, so the error suggests no replica.
    std::fs::create_dir_all(&target).unwrap();
    std::fs::write(Path::new(&target).join("x"), "x").unwrap();
    let output = restore(&second);
    assert!(
        output.code == 1 && !output.stderr.contains(&wording_with("replica.has", &[&"bucket"])),
        "{output:?}"
    );
    remove_tree(&target).unwrap();

    let primary_dir = fixture.backup.path("repository");
    std::fs::rename(&primary_dir, fixture.backup.path("gone")).unwrap();
    let output =
        restore(&second).assert_code(10).assert_stderr(&wording_with("replica.has", &[&"bucket"]));
    assert!(
        !output.stderr.contains(&wording_with("replica.has", &[&"usb"])),
        "it lacks this one: {output:?}"
    );

    let args = suggested_restore_args(&output);
    assert!(args.contains(&"--repository".to_owned()) && args.contains(&second), "{args:?}");
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let output = fixture.backup.run(&args);
    assert!(matches!(output.code, 0 | 3), "{output:?}");
    assert!(Path::new(&target).join("member/snap/db").exists());

    // If only the snapshot data is missing, the error names the replicas that have it.
    std::fs::rename(fixture.backup.path("gone"), &primary_dir).unwrap();
    remove_tree(&target).unwrap();
    remove_tree(fixture.backup.object_path("default/images")).unwrap();
    let output =
        restore(&first).assert_code(20).assert_stderr(&wording_with("replica.has", &[&"usb"]));
    assert!(output.stderr.contains(&wording_with("replica.has", &[&"bucket"])), "{output:?}");
}
