//! Tests of the commands' text and machine-readable output, of snapshot names, and of invalid
//! command lines.

use std::os::unix::fs::PermissionsExt as _;

use etcdr_tests::backup::{BackupFixture, assert_matches_schema, etcdr_binary};
use etcdr_tests::clock::wait_for_next_second;
use etcdr_tests::process::{command, run_to_exit};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use sha2::{Digest as _, Sha256};

use crate::backup_with_snapshot;

#[test]
fn snapshots_are_listed_newest_first_and_resolved_by_every_name_form() {
    let (backup, first) = backup_with_snapshot(versions::newest());
    // Snapshot IDs have a resolution of one second.
    wait_for_next_second();
    // Import a copy of the same snapshot file. The copy has a later modification time.
    let file = backup.path("later.db");
    let source = SourceSnapshot::for_version(versions::newest());
    std::fs::copy(&source.file, &file).unwrap();
    let second =
        backup.run(&["snapshot", "import", &file]).assert_ok().stdout_text().trim().to_owned();
    assert_eq!(backup.snapshot_ids(), [second.clone(), first.clone()]);

    let resolve = |name: &str| {
        let report = backup.run_json(&["snapshot", "show", name]);
        report["manifest"]["id"].as_str().unwrap().to_owned()
    };
    assert_eq!(resolve("latest"), second);
    assert_eq!(resolve("latest~1"), first);
    assert_eq!(resolve(&first), first);
    assert_eq!(resolve(&second[second.len() - 8..]), second);
    assert_eq!(resolve(&format!("@r{}", source.workload.revision)), second);
    assert_eq!(resolve("@2099-01-01T00:00:00Z"), second);

    backup.run(&["snapshot", "show", "latest~2"]).assert_code(21);
    backup.run(&["snapshot", "show", "@2001-01-01T00:00:00Z"]).assert_code(21);
    backup.run(&["snapshot", "show", "@r1"]).assert_code(21);
    // The prefix is ambiguous, because both IDs start with the same century.
    backup
        .run(&["snapshot", "show", "20"])
        .assert_code(21)
        .assert_stderr(&first)
        .assert_stderr(&second);
    backup.run(&["snapshot", "show", "0badcafe"]).assert_code(21).assert_stderr(&second);
    backup.run(&["snapshot", "show", "no-such-name"]).assert_code(2).assert_stderr("no-such-name");

    let table = backup.run(&["snapshot", "list"]).assert_ok();
    assert!(table.stdout_text().contains(&first), "{}", table.stdout_text());
    assert_eq!(table.stdout_text().lines().count(), 3);
}

#[test]
fn listing_a_cluster_without_snapshots_reports_that_it_is_empty() {
    let backup = BackupFixture::new();
    assert_eq!(backup.snapshot_ids(), Vec::<String>::new());
    backup.run(&["snapshot", "list"]).assert_ok().assert_stderr(wording("list.empty"));
    backup.run(&["snapshot", "show"]).assert_code(21);
    backup.run(&["--cluster", "../evil", "snapshot", "list"]).assert_code(2);
}

#[test]
fn clusters_in_one_repository_are_isolated() {
    let (backup, _) = backup_with_snapshot(versions::newest());
    backup.run(&["--cluster", "other", "snapshot", "show"]).assert_code(21);
    let file = SourceSnapshot::for_version(versions::newest()).file.display().to_string();
    backup.run(&["--cluster", "other", "snapshot", "import", &file]).assert_ok();
    assert_eq!(backup.snapshot_ids().len(), 1);
}

#[test]
fn export_streams_to_stdout_and_fails_if_the_reader_closes_the_pipe() {
    let (backup, _) = backup_with_snapshot(versions::newest());
    let source = SourceSnapshot::for_version(versions::newest());
    let output = backup.run(&["snapshot", "export", "latest", "-"]).assert_ok();
    assert!(output.stdout == source.bytes(), "exactly the file, and nothing else, on stdout");

    let run_pipeline = |script: &str| {
        let mut shell = command("/bin/sh");
        shell.args(["-c", script, "sh"]).arg(etcdr_binary()).current_dir(backup.dir());
        shell.env("ETCDR_REPOSITORY", &backup.repository);
        shell.env("ETCDR_IDENTITY", backup.path("keys/identity.txt"));
        run_to_exit(&mut shell, &[])
    };
    let checksum =
        run_pipeline("\"$1\" snapshot export latest - | sha256sum").assert_ok().stdout_text();
    let expected = Sha256::digest(source.bytes());
    let expected: String = expected.iter().map(|byte| format!("{byte:02x}")).collect();
    assert!(checksum.starts_with(&expected), "{checksum}");

    // A closed pipe is a failure for an export, but not for a listing.
    let export =
        run_pipeline("{ \"$1\" snapshot export latest -; echo $? >&2; } | head -c 10 >/dev/null");
    assert!(!export.stderr.trim().ends_with('0'), "{}", export.stderr);
    let list = run_pipeline("{ \"$1\" snapshot list; echo $? >&2; } | true");
    assert!(list.stderr.trim().ends_with('0'), "{}", list.stderr);
}

#[test]
fn exported_file_is_private_and_complete_and_never_overwritten() {
    let (backup, id) = backup_with_snapshot(versions::newest());
    let file = backup.path("out.db");
    let report = backup.run_json(&["snapshot", "export", "latest", &file]);
    assert_eq!(report["id"], id);
    let metadata = std::fs::metadata(&file).unwrap();
    assert_eq!(report["size"], metadata.len());
    assert_eq!(metadata.permissions().mode() & 0o777, 0o600);

    std::fs::write(&file, "precious").unwrap();
    backup
        .run(&["snapshot", "export", "latest", &file])
        .assert_code(1)
        .assert_stderr(wording("file.exists"));
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "precious");
}

#[test]
fn intact_snapshot_and_file_pass_every_verification_level() {
    let (backup, _) = backup_with_snapshot(versions::newest());
    let source = SourceSnapshot::for_version(versions::newest());
    for level in ["manifest", "object", "content", "structure"] {
        let report = backup.run_json(&["verify", "latest", "--level", level]);
        assert_eq!(report["ok"], true, "{report}");
        assert_eq!(report["level"], level);
        assert_eq!(report["passed"].as_array().unwrap().last().unwrap(), level);
    }

    let report = backup.run_json(&["verify", "latest", "--level", "structure"]);
    assert_eq!(report["revision"], source.workload.revision);

    let file = source.file.display().to_string();
    let report = backup.run_json(&["verify", "--file", &file, "--level", "structure"]);
    assert_eq!(report["ok"], true, "{report}");
    assert_eq!(report["revision"], source.workload.revision);

    // A level that does not apply to a plain file is not reported as failed.
    let table = backup.run(&["verify", "--file", &file]).assert_ok().stdout_text();
    assert!(
        table.contains("structure") && !table.contains(wording("verify.failed-mark")),
        "{table}"
    );
}

#[test]
fn reports_are_printed_as_json_or_yaml_and_errors_as_json() {
    let (backup, id) = backup_with_snapshot(versions::newest());
    for args in [&["snapshot", "list"][..], &["snapshot", "show"], &["verify", "latest"]] {
        backup.run_json(args);
        let yaml = backup.run(&[args, &["-o", "yaml"]].concat()).assert_ok().stdout_text();
        assert!(yaml.contains("schema: etcdr/") && yaml.contains(&id), "{yaml}");
    }

    let output = backup.run(&["snapshot", "show", "0badcafe", "-o", "json"]).assert_code(21);
    assert!(output.stdout.is_empty(), "stdout is for data");
    let error: serde_json::Value = serde_json::from_str(&output.stderr).unwrap();
    assert_matches_schema(&error);
    assert_eq!(error["exit_code"], 21);
    for field in ["error", "safe", "next"] {
        assert!(error[field].as_str().is_some_and(|text| text.len() > 10), "{error}");
    }

    // A human-readable error is printed only on stderr.
    let output = backup.run(&["snapshot", "show", "0badcafe"]).assert_code(21);
    assert!(output.stdout.is_empty());
    assert!(output.stderr.lines().count() >= 3, "{}", output.stderr);
}

#[test]
fn keys_are_private_and_never_overwritten() {
    let backup = BackupFixture::without_repository();
    let dir = backup.path("keys");
    let identity = std::fs::read(backup.path("keys/identity.txt")).unwrap();
    for name in ["identity.txt", "signing.key"] {
        let metadata = std::fs::metadata(backup.path("keys").clone() + "/" + name).unwrap();
        let mode = metadata.permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{name}");
    }

    backup.run(&["keygen", "--dir", &dir]).assert_code(1).assert_stderr(wording("file.exists"));
    assert_eq!(std::fs::read(backup.path("keys/identity.txt")).unwrap(), identity);
    backup.run_json(&["keygen", "--dir", &backup.path("more-keys")]);
}

#[test]
fn init_requires_an_encryption_choice_and_runs_only_once() {
    let backup = BackupFixture::without_repository();
    backup.run(&["init"]).assert_code(2).assert_stderr("--no-encryption");
    assert!(backup.object_keys().is_empty());

    backup.run_json(&["init", "--recipient", &backup.recipient()]);
    backup
        .run(&["init", "--recipient", &backup.recipient()])
        .assert_code(1)
        .assert_stderr(wording("repository.exists"));

    for command in [&["init"][..], &["snapshot", "save"]] {
        let args = [command, &["--recipient", "/nowhere/recipient.txt"]].concat();
        let output = backup.run(&args).assert_code(2).assert_stderr("/nowhere/recipient.txt");
        output
            .assert_stderr(wording("key.not-a-recipient"))
            .assert_stderr("recipient.txt")
            .assert_stderr("`etcdr keygen");
    }
    assert_eq!(backup.object_keys(), ["etcdr.json"]);

    let missing_url = format!("file://{}", backup.path("not/there"));
    backup.run(&["--repository", &missing_url, "snapshot", "list"]).assert_code(10);
}

#[test]
fn unencrypted_repository_works_and_marks_its_snapshots() {
    let backup = BackupFixture::without_repository();
    backup.run(&["init", "--no-encryption"]).assert_ok();
    let file = SourceSnapshot::for_version(versions::newest()).file.display().to_string();
    backup.run(&["snapshot", "import", &file]).assert_ok();
    assert!(
        backup.object_keys().iter().any(|key| key.ends_with(".db.zst")),
        "{:?}",
        backup.object_keys()
    );
    let list = backup.run_json(&["snapshot", "list"]);
    assert_eq!(list["snapshots"][0]["encrypted"], false);
    backup.run(&["verify", "latest", "--level", "structure"]).assert_ok();
}

#[test]
fn invalid_command_lines_exit_with_2_and_completions_are_printed() {
    let backup = BackupFixture::without_repository();
    for args in [&["frobnicate"][..], &["restore"], &["verify", "latest", "--level", "deep"]] {
        backup.run(args).assert_code(2);
    }
    backup
        .run(&["--repository", "ftp://x/y", "snapshot", "list"])
        .assert_code(2)
        .assert_stderr("s3://");

    for shell in ["bash", "zsh", "fish"] {
        let text = backup.run(&["completions", shell]).assert_ok().stdout_text();
        assert!(text.contains("snapshot"), "{shell}");
    }
    assert!(backup.run(&["--version"]).assert_ok().stdout_text().starts_with("etcdr "));
}

/// Completions are installed where each shell loads them from. Manual pages are generated for
/// packagers.
#[test]
fn completions_and_manual_pages_are_written_to_the_expected_paths() {
    let backup = BackupFixture::without_repository();
    for (shell, file) in [
        ("bash", ".local/share/bash-completion/completions/etcdr"),
        ("zsh", ".local/share/zsh/site-functions/_etcdr"),
        ("fish", ".config/fish/completions/etcdr.fish"),
    ] {
        let printed = backup.run(&["completions", shell]).assert_ok().stdout;
        // Install twice, because an upgrade must be able to replace the file.
        for _ in 0..2 {
            let output = backup.run(&["completions", shell, "--install"]).assert_ok();
            assert_eq!(output.stdout_text().trim(), backup.path(file));
            assert!(std::fs::read(backup.path(file)).unwrap() == printed, "{shell}");
        }
    }

    backup
        .run(&["completions", "elvish", "--install"])
        .assert_code(2)
        .assert_stderr(wording("completions.load-manually"));

    backup.run(&["man", &backup.path("man1")]).assert_ok();
    let read_page = |name: &str| std::fs::read_to_string(backup.path(&format!("man1/{name}.1")));
    let save_page = read_page("etcdr-snapshot-save").unwrap();
    assert!(
        save_page.contains("ETCDCTL_ENDPOINTS")
            && save_page.contains("etcdr snapshot save backup.db")
    );
    assert!(read_page("etcdr").unwrap().contains("restore"));
    assert!(read_page("etcdr-man").is_err(), "it is for packages only");
}

#[test]
fn version_reports_supported_formats_and_etcd_versions() {
    let report = BackupFixture::without_repository().run_json(&["version"]);
    assert_eq!(report["formats"]["repository"], 1);
    assert_eq!(report["etcd"].as_array().unwrap().len(), 4);
    let commit = &report["commit"];
    let date = &report["commit_date"];
    assert_eq!(commit.is_null(), date.is_null(), "{report}");
    assert!(commit.as_str().is_none_or(|hash| hash.len() >= 40), "{report}");
}

#[test]
fn config_schema_prints_the_committed_schema() {
    let committed = include_str!("../../../../schemas/json/config.v1.json");
    let printed = BackupFixture::without_repository().run(&["config", "schema"]).assert_ok().json();
    assert_eq!(printed, serde_json::from_str::<serde_json::Value>(committed).unwrap());
}
