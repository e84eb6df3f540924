//! Checks that the scripts that guard CI cannot pass by accident.

use std::fs;
use std::os::unix::fs::symlink;

use etcdr_tests::process::{command, run_to_exit};
use etcdr_tests::skip;

use super::workspace_root;

const UNQUOTED_VARIABLE: &str = "#!/bin/sh\nrm $1\n";
const UNUSED_IMPORT: &str = "import os\n";
const UNTYPED_FUNCTION: &str = "def double(number):\n    return 2 * number\n";

#[test]
fn ci_runs_the_quick_tier_before_any_other_setup() {
    let script = fs::read_to_string(workspace_root().join(".ci/run")).expect("the CI script");
    let is_step =
        |line: &&str| ["stage ", "make ", "scripts/"].iter().any(|it| line.starts_with(it));
    let steps: Vec<_> = script.lines().filter(is_step).collect();
    let expected = ["\" scripts/as-new-user make test", "\" make setup", "\" make check-extended"];
    assert_eq!(steps.len(), expected.len(), "{steps:?}");
    for (step, command) in steps.iter().zip(expected) {
        assert!(step.contains(command), "{step}");
    }
}

#[test]
fn ci_fails_if_any_stage_fails_and_prints_the_stage_times() {
    let checkout = tempfile::tempdir().expect("a temporary directory");
    // `make` fails for one target.
    let setup = r#"mkdir .ci scripts bin
        ln -s "$0/.ci/run" .ci; ln -s "$0/scripts/stage.sh" scripts
        printf '#!/bin/sh\ntest "$1" != "$FAILING"\n' >bin/make
        printf '#!/bin/sh\nexec "$@"\n' >scripts/as-new-user
        chmod +x bin/make scripts/as-new-user
        ln -s /bin/true bin/cc"#;
    let mut shell = command("sh");
    run_to_exit(shell.args(["-ec", setup]).arg(workspace_root()).current_dir(&checkout), &[])
        .assert_ok();

    for failing in ["", "test", "setup", "check-extended"] {
        let mut gate = command(checkout.path().join(".ci/run"));
        gate.env("PATH", format!("{}/bin:/usr/bin:/bin", checkout.path().display()));
        let output = run_to_exit(gate.env("HOME", checkout.path()).env("FAILING", failing), &[]);
        let output = output.assert_code(i32::from(!failing.is_empty())).stdout_text();

        let (_, times) = output.split_once("Stage times:").expect("a summary");
        let failed: Vec<_> = times.lines().filter(|line| line.ends_with("FAILED")).collect();
        assert_eq!(failed.len(), usize::from(!failing.is_empty()), "{times}");
        assert!(failed.iter().all(|line| line.contains(failing)), "{times}");
    }
}

#[test]
#[ignore = "extended: needs Debian"]
fn new_user_sees_no_cache_and_only_the_packages_that_they_install() {
    if !skip::has_tools(&["apt-cache", "zstd"]) {
        return;
    }
    let checkout = tempfile::tempdir().expect("a temporary directory");
    let cached = checkout.path().join(".cache/etcd/earlier");
    fs::create_dir_all(&cached).expect("a directory");
    let bin = checkout.path().join("bin");
    fs::create_dir(&bin).expect("a directory");
    symlink("/bin/true", bin.join("apt-get")).expect("a stand-in for apt-get");

    let script = "test ! -e .cache/etcd && test -z \"$CI\" && ! command -v zstd && command -v cc \
                  && apt-get install -y zstd && command -v zstd && mkdir .cache/etcd && exit 7";
    let mut run = command(workspace_root().join("scripts/as-new-user"));
    run.args(["sh", "-c", script]).current_dir(&checkout).env("CI", "true");
    run.env("PATH", format!("{}:/usr/bin:/bin", bin.display()));
    run_to_exit(&mut run, &[]).assert_code(7);
    assert!(cached.exists());
}

#[test]
#[ignore = "extended: needs the linters"]
fn each_linter_checks_only_its_own_files() {
    if !workspace_root().join(".cache/lint/bin/mypy").exists() {
        return skip::record_unless_ci("the linters are not installed: run scripts/lint-tools");
    }

    // Each case has a file name, the file's content, and the expected finding code.
    let cases = [
        ("scripts/new", "#!/bin/sh\nrm \"$1\"\n", None),
        ("scripts/new", UNQUOTED_VARIABLE, Some("SC2086")),
        ("tests/kube/a name.sh", "#!/usr/bin/env bash\nrm $1\n", Some("SC2086")),
        ("tests/kube/new", "#!/usr/bin/env bash\nrm $1\n", Some("SC2086")),
        ("scripts/old", UNQUOTED_VARIABLE, None),
        ("scripts/older", UNQUOTED_VARIABLE, Some("SC2086")),
        ("tests/new.py", UNUSED_IMPORT, Some("F401")),
        ("tests/new", "#!/usr/bin/env python3\nimport os\n", Some("F401")),
        ("scripts/new.py", UNTYPED_FUNCTION, Some("no-untyped-def")),
        ("tests/new.py", UNTYPED_FUNCTION, None),
        ("notes.md", UNUSED_IMPORT, None),
    ];
    for (name, content, finding) in cases {
        let repository = tempfile::tempdir().expect("a temporary directory");
        for (name, content) in [(name, content), ("scripts/lint-exempt.txt", "scripts/old\n")] {
            let path = repository.path().join(name);
            fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
            fs::write(path, content).expect("a file");
        }
        run_to_exit(command("git").arg("init").current_dir(&repository), &[]).assert_ok();

        let mut lint = command(workspace_root().join("scripts/lint-scripts"));
        let output = run_to_exit(lint.current_dir(&repository), &[]);
        assert_eq!(output.code, i32::from(finding.is_some()), "{name}: {output:?}");
        assert!(output.stdout_text().contains(finding.unwrap_or("")), "{name}: {output:?}");
    }
}

#[test]
#[ignore = "extended: needs Python and Git"]
fn count_leaves_out_tests_and_generated_code() {
    if !skip::has_tools(&["python3", "git"]) {
        return;
    }
    let script = r#"mkdir -p scripts a/src/b/model tests/src; cp "$0/scripts/count" scripts
        printf '// A comment\nmod b;\n\n#[cfg(test)]\nmod checks;\n' >a/src/lib.rs
        printf '#[cfg(test)]\nmod model;\n#[cfg(test)]\nfn f() {\n"\n}\n"\n}\nfn g() {}' >a/src/b.rs
        printf '// @generated\nfn f() {}\n' >a/src/pb.rs
        for file in a/src/checks a/src/b/model a/src/b/model/world a/src/b/models tests/src/lib; do
            echo 'fn f() {}' >$file.rs
        done
        git init -q; git add .; scripts/count "$(git write-tree)""#;

    let checkout = tempfile::tempdir().expect("a temporary directory");
    let mut shell = command("sh");
    shell.args(["-ec", script]).arg(workspace_root()).current_dir(&checkout);
    let output = run_to_exit(&mut shell, &[]).assert_ok().stdout_text();
    assert!(output.starts_with("3 files, 3 lines"), "{output}");
}
