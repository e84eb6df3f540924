//! Checks that no host scenario can pass, or be forgotten, without running.

use std::collections::BTreeSet;
use std::fs;

use etcdr_tests::process::{command, run, run_to_exit};
use etcdr_tests::skip;

use super::workspace_root;

const SUITES: [&str; 2] = ["kube", "systemd"];

/// Copies the runner of the suite `$1`, and replaces its hosts and tools with stand-ins.
const CREATE_CHECKOUT: &str = r#"
mkdir -p bin "tests/$1" .cache/kube/1.2.3/bin .cache/systemd-hosts/base
cp "$0/tests/hosts.sh" tests; cp "$0/tests/$1/run" "tests/$1"
touch .cache/kube/1.2.3/bin/kubelet .cache/kube/1.2.3/bin/minio
stub() { printf '#!/bin/sh\n%s\n' "$2" >"$1"; chmod +x "$1"; }
for tool in unshare mmdebstrap strip ip python3; do stub bin/$tool true; done
stub bin/uname 'echo x86_64'
stub bin/findmnt 'echo .'
stub "tests/$1/cluster" 'case $1 in client) shift; "$@" ;; base | "$BROKEN") false ;; esac'
stub "tests/$1/scenarios" \
    'case $1 in --list) echo bad; echo good ;; good) echo RAN ;; *) false;; esac'
PATH=$PWD/bin:$PATH
"#;

#[test]
fn runners_continue_after_a_failure_and_never_report_a_skip_as_a_pass() {
    // Each case has a change, the scenarios, the exit code, and whether `good` runs.
    let cases = [
        ("", "good", 0, true),
        ("", "bad good", 1, true),
        ("", "good typo", 2, false),
        ("export BROKEN=up", "good", 1, false),
        ("rm -r .cache", "good", 77, false),
        ("rm -r .cache; export CI=true", "good", 1, false),
        ("stub bin/unshare false; export CI=true", "good", 77, false),
    ];
    let required = ("stub bin/unshare false; export ETCDR_TEST_REQUIRE_KUBE=1", "good", 1, false);
    let cases = SUITES.into_iter().flat_map(|suite| cases.map(|case| (suite, case)));

    for (suite, (change, scenarios, code, has_run)) in cases.chain([("kube", required)]) {
        let checkout = tempfile::tempdir().unwrap();
        let script = format!("{CREATE_CHECKOUT}{change}\ntests/$1/run {scenarios}");
        let mut shell = command("sh");
        shell.args(["-ec", &script]).arg(workspace_root()).arg(suite).current_dir(&checkout);

        let output = run_to_exit(&mut shell, &[]).assert_code(code);
        assert_eq!(output.stdout_text().contains("RAN"), has_run, "{output:?}");
    }
}

#[test]
#[ignore = "extended: needs Python"]
fn every_scenario_has_a_row_in_the_table() {
    if !skip::has_tools(&["python3"]) {
        return;
    }
    let table = fs::read_to_string(workspace_root().join("tests/last-passed.txt")).unwrap();
    for suite in SUITES {
        let rows = table.lines().filter(|line| !line.starts_with('#'));
        let rows = rows.filter_map(|line| Some(line.split_once(&format!(" {suite} "))?.1));

        let runner = workspace_root().join("tests").join(suite).join("run");
        let scenarios = run(&runner, &["--list"]).assert_ok().stdout_text();
        assert_eq!(BTreeSet::from_iter(rows), BTreeSet::from_iter(scenarios.lines()), "{suite}");
    }
}
