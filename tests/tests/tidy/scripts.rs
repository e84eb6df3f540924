//! Checks that `scripts/lint-scripts` finds defects in new scripts and skips exempt scripts.

use std::fs;

use etcdr_tests::process::{command, run_to_exit};
use etcdr_tests::skip;

use crate::workspace_root;

const UNQUOTED_VARIABLE: &str = "#!/bin/sh\nrm $1\n";
const UNUSED_IMPORT: &str = "import os\n";
const UNTYPED_FUNCTION: &str = "def double(number):\n    return 2 * number\n";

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
