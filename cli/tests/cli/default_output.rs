//! Tests that commands print routine notes and internal details only with `--wide` or in a receipt.

use std::path::Path;
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

/// Runs etcdr in `dir`. Returns the exit code, and stdout followed by stderr.
#[expect(clippy::disallowed_methods, reason = "runs the binary under test")]
fn run_etcdr(dir: &Path, args: &str) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_etcdr"));
    command.env_clear().current_dir(dir).args(args.split(' '));
    let output = command.args(["--config", "/dev/null"]).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code().unwrap(), text)
}

/// Creates a temporary directory that contains a snapshot file named `seed.db`.
fn directory_with_snapshot() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let seed = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../restore-engine/tests/data/history-3.5.30.db");
    std::fs::copy(seed, dir.path().join("seed.db")).unwrap();
    dir
}

#[test]
fn restore_prints_only_warnings_and_safety_notes_by_default() {
    let two_members = "--name a --initial-cluster a=http://a:1,b=http://b:1";
    // The flags, the codes that are printed, and the codes that are only in the receipt.
    let cases: [(&str, &[&str], &[&str]); 3] = [
        (
            "--name default",
            &["restore.revision_not_bumped", "restore.wal_inside"],
            &["restore.default_token", "restore.owner"],
        ),
        ("--wide", &["restore.default_token", "restore.owner"], &[]),
        (two_members, &["restore.even_members", "restore.default_token"], &["restore.owner"]),
    ];

    for (flags, printed, hidden) in cases {
        let dir = directory_with_snapshot();
        let args = format!("snapshot restore seed.db --data-dir new {flags}");
        let (code, output) = run_etcdr(dir.path(), &args);
        assert_eq!(code, 0, "{output}");

        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        let receipt: Value = serde_json::from_str(&read("new.etcdr-receipt.json")).unwrap();
        let notices = receipt["plan"]["notices"].as_array().unwrap();

        for code in [printed, hidden].concat() {
            let notice = notices.iter().find(|notice| notice["code"] == code).expect(code);
            let text = notice["text"].as_str().unwrap();
            assert_eq!(output.contains(text), printed.contains(&code), "{code}: {output}");
            assert!(read("new.etcdr-receipt.txt").contains(text), "{code}");
        }
    }
}

#[test]
fn dry_run_lists_steps_only_with_wide() {
    let dir = directory_with_snapshot();
    let run = |flags: &str| {
        run_etcdr(dir.path(), &format!("restore --file seed.db --data-dir new --dry-run {flags}"))
    };
    let (json_code, json) = run("--output json");
    let (brief_code, brief) = run("--output table");
    let (wide_code, wide) = run("--wide");
    assert_eq!([brief_code, wide_code], [json_code; 2]);

    let mut documents = serde_json::Deserializer::from_str(&json).into_iter::<Value>();
    let plan = documents.next().unwrap().unwrap();
    let last_step = plan["steps"].as_array().unwrap().last().unwrap().as_str().unwrap();
    assert!(wide.contains(last_step), "{wide}");
    assert!(!brief.contains(last_step), "{brief}");
}

#[test]
fn inspect_shows_internals_only_with_wide() {
    let dir = directory_with_snapshot();
    let mut bytes = std::fs::read(dir.path().join("seed.db")).unwrap();
    bytes.truncate(3 * 4096);
    std::fs::write(dir.path().join("damaged.db"), bytes).unwrap();

    for (args, expected_code, has_internals) in [
        ("seed.db", 0, false),
        ("seed.db --wide", 0, true),
        ("damaged.db", 20, false),
        ("damaged.db --wide", 20, true),
    ] {
        let (code, output) = run_etcdr(dir.path(), &format!("inspect {args}"));
        assert_eq!((code, output.contains("TXID")), (expected_code, has_internals), "{output}");
    }
}

#[test]
fn restore_prints_result_first_and_stop_advice_before_start_command() {
    let dir = directory_with_snapshot();
    let restore = |source: &str| {
        let (_, output) =
            run_etcdr(dir.path(), &format!("restore --file {source} --data-dir new --replace"));
        output
    };

    let output = restore("seed.db");
    assert!(output.starts_with("restored "), "{output}");
    assert_eq!(output.matches("seed.db (revision").count(), 1, "{output}");
    let position = |text| output.find(text).expect(text);
    assert!(position("Stop every member") < position("  etcd --name"), "{output}");

    // Restoring the source of an in-place recovery again would not undo anything.
    for (source, offers_undo) in [("new", false), ("seed.db", true)] {
        let output = restore(source);
        assert!(output.contains("  etcdr restore --file"), "{output}");
        assert_eq!(output.contains("To undo"), offers_undo, "{output}");
    }
}

#[test]
fn verify_and_status_ask_for_a_key_only_where_one_is_needed() {
    let dir = directory_with_snapshot();
    let run = |args: &str| run_etcdr(dir.path(), &format!("{args} --repository ./repository"));
    assert_eq!(run_etcdr(dir.path(), "keygen --dir keys").0, 0);
    let (_, init_output) = run("init --recipient keys/recipient.txt");
    assert!(init_output.contains("encrypted to age1"), "{init_output}");
    run("snapshot import seed.db");

    let (code, output) = run("verify latest");
    assert!(code == 12 && output.contains("--level object"), "{output}");
    assert_eq!(run("verify latest --level object").0, 0);

    for (key, asks_for_key) in [("", true), (" --identity keys/identity.txt", false)] {
        let socket = dir.path().join("agent.sock");
        let (code, output) = run(&format!("status --agent unix://{}{key}", socket.display()));
        assert!(code == 1 && output.starts_with("note: no agent is running"), "{output}");
        assert_eq!(output.contains("--identity FILE"), asks_for_key, "{output}");
        // The only mention of the repository is the typed flag, repeated in the suggested command.
        let (before, after) = output.split_once("--repository ./repository").expect(&output);
        assert!(before.ends_with("`etcdr recover --config /dev/null "), "{output}");
        assert!(!before.contains("--repository") && !after.contains("--repository"), "{output}");
        assert!(!output.contains("restore now"), "{output}");
    }
}
