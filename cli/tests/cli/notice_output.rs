//! Tests that stderr and the JSON fields `warnings`, `notes` and `notices` contain the same
//! notices.

use std::path::Path;
use std::process::{Command, Output};

use serde_json::Value;

/// Runs etcdr in `dir` with JSON output, against the repository `./repo`.
#[expect(clippy::disallowed_methods, reason = "runs the binary under test")]
fn run_etcdr(dir: &Path, args: &str) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_etcdr"));
    command.env_clear().current_dir(dir).args(args.split(' '));
    command.args(["--config", "/dev/null", "--repository", "./repo", "--output", "json"]);
    command.output().unwrap()
}

#[test]
fn stderr_and_both_json_fields_have_the_same_notices() {
    let dir = tempfile::tempdir().unwrap();
    let seed = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../restore-engine/tests/data/history-3.5.30.db");
    std::fs::copy(seed, dir.path().join("seed.db")).unwrap();
    assert!(run_etcdr(dir.path(), "init --no-encryption").status.success());

    let cases: [(&str, &[&str]); 3] = [
        ("snapshot import seed.db --taken-at 2020-01-01T00:00:00Z", &["import.taken_at"]),
        (
            "restore latest --data-dir a --bump-revision 0",
            &["restore.revision_not_bumped", "restore.wal_inside"],
        ),
        (
            "restore latest --data-dir b --name a --initial-cluster a=http://a:1,b=http://b:1",
            &["restore.even_members", "restore.other_members"],
        ),
    ];
    for (args, expected) in cases {
        let output = run_etcdr(dir.path(), args);
        let stderr = String::from_utf8(output.stderr).unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).expect(&stderr);

        // On stderr, a suggested command repeats the flags that the user typed.
        let typed_flags = " --config /dev/null --repository ./repo";
        assert_eq!(stderr.contains(typed_flags), args.contains("import"), "{stderr}");
        let stderr = stderr.replace(typed_flags, "");

        // A restore receipt stores its notices in the plan.
        let report = report.get("plan").unwrap_or(&report);
        let notices = report["notices"].as_array().unwrap();

        for code in expected {
            assert!(notices.iter().any(|notice| notice["code"] == *code), "{code}: {report:#}");
        }

        for (level, field) in [("warning", "warnings"), ("note", "notes")] {
            let notice_texts = notices.iter().filter(|notice| notice["level"] == level);
            let notice_texts: Vec<_> = notice_texts.map(|notice| notice["text"].clone()).collect();
            let printed =
                stderr.lines().filter_map(|line| line.strip_prefix(&format!("{level}: ")));
            assert_eq!(
                report[field].as_array().cloned().unwrap_or_default(),
                notice_texts,
                "{args}"
            );
            assert_eq!(notice_texts, printed.collect::<Vec<_>>(), "{args}");
        }

        let has_warning = notices.iter().any(|notice| notice["level"] == "warning");
        assert_eq!(output.status.code(), Some(if has_warning { 3 } else { 0 }), "{args}");
    }
}
