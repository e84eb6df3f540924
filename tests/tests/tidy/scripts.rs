//! `scripts/lint-scripts` finds defects in new scripts and leaves exempt ones alone.

use std::fs;

use etcdr_tests::process::{command, finish};
use etcdr_tests::skip;

use crate::root;

const UNQUOTED: &str = "#!/bin/sh\nrm $1\n";
const UNUSED_IMPORT: &str = "import os\n";
const UNTYPED: &str = "def double(number):\n    return 2 * number\n";

#[test]
#[ignore = "extended: needs the linters"]
fn each_linter_checks_the_files_it_is_meant_for() {
    if !root().join(".cache/lint/bin/mypy").exists() {
        return skip::record_unless_ci("the linters are not installed: run scripts/lint-tools");
    }

    // A file, its content, and the code of the finding that it must get.
    let cases = [
        ("scripts/new", "#!/bin/sh\nrm \"$1\"\n", None),
        ("scripts/new", UNQUOTED, Some("SC2086")),
        ("tests/kube/a name.sh", "#!/usr/bin/env bash\nrm $1\n", Some("SC2086")),
        ("tests/kube/new", "#!/usr/bin/env bash\nrm $1\n", Some("SC2086")),
        ("scripts/old", UNQUOTED, None),
        ("scripts/older", UNQUOTED, Some("SC2086")),
        ("tests/new.py", UNUSED_IMPORT, Some("F401")),
        ("tests/new", "#!/usr/bin/env python3\nimport os\n", Some("F401")),
        ("scripts/new.py", UNTYPED, Some("no-untyped-def")),
        ("tests/new.py", UNTYPED, None),
        ("notes.md", UNUSED_IMPORT, None),
    ];
    for (name, content, finding) in cases {
        let repository = tempfile::tempdir().expect("a temporary directory");
        for (name, content) in [(name, content), ("scripts/lint-exempt.txt", "scripts/old\n")] {
            let path = repository.path().join(name);
            fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
            fs::write(path, content).expect("a file");
        }
        finish(command("git").arg("init").current_dir(&repository), &[]).ok();

        let mut lint = command(root().join("scripts/lint-scripts"));
        let output = finish(lint.current_dir(&repository), &[]);
        assert_eq!(output.code, i32::from(finding.is_some()), "{name}: {output:?}");
        assert!(output.stdout_text().contains(finding.unwrap_or("")), "{name}: {output:?}");
    }
}
