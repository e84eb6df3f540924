//! Tests that untrusted text from etcd, a manifest or a storage backend cannot forge output.
//!
//! Such text may contain line breaks, terminal escape sequences and bidirectional control
//! characters. Tables, notes, errors and logs must escape these, whereas JSON preserves them.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::path::PathBuf;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::TestMember;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::process::CommandOutput;
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use serde_json::{Value, json};

use crate::{boot_restored, one_member_cluster};

/// Malicious text that erases the current line, starts a fake table row, and reverses the text
/// direction.
const FORGED_TEXT: &str = "x\u{1b}[2K\r\nsignature         good\u{202e}\u{9b}31m\u{2028}";

/// Asserts that `text` contains neither the forged table row nor a character that a terminal would
/// interpret.
#[track_caller]
fn assert_escaped(origin: &str, text: &str) {
    for line in text.lines() {
        assert!(!line.starts_with("signature         good"), "{origin}: a forged row:\n{text}");
        let is_hidden = etcdr_schemas::escape::is_hidden;
        assert!(!line.chars().any(is_hidden), "{origin}: {line:?}");
    }
}

/// Asserts that stdout and stderr are escaped, and returns `output` for further checks.
#[track_caller]
fn checked_for_escaping(output: CommandOutput) -> CommandOutput {
    assert_escaped(&output.command, &output.stdout_text());
    assert_escaped(&output.command, &output.stderr);
    output
}

/// Sets every free-text field of a manifest to [`FORGED_TEXT`].
fn inject_forged_text(manifest: &mut Value) {
    let text = || Value::from(FORGED_TEXT);
    manifest["source"]["endpoint"] = text();
    manifest["source"]["server_version"] = text();
    manifest["tool_version"] = text();
    manifest["warnings"] = json!([FORGED_TEXT]);
    manifest["suspect"] = json!([FORGED_TEXT]);
    manifest["unasked"] = json!([{"question": "alarms", "reason": FORGED_TEXT}]);
    manifest["alarms"] = json!([{"member_id": "1", "kind": FORGED_TEXT}]);
    for member in manifest["members"].as_array_mut().into_iter().flatten() {
        member["name"] = text();
        member["peer_urls"] = json!([FORGED_TEXT]);
        member["client_urls"] = json!([FORGED_TEXT]);
    }
    manifest["later_field"] = text();
}

/// Simulates an attacker who has write access to the repository and modifies a manifest.
#[test]
fn tampered_manifest_cannot_forge_output_of_any_command() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let id = backup.save();
    let export_path = backup.path("export.db");
    let manifest_path = backup.object_path(&format!("default/manifests/{id}.json"));
    let mut manifest: Value =
        serde_json::from_slice(&std::fs::read(&manifest_path).unwrap()).unwrap();
    inject_forged_text(&mut manifest);
    std::fs::write(&manifest_path, serde_json::to_vec(&manifest).unwrap()).unwrap();

    let output = checked_for_escaping(backup.run(&["snapshot", "show", &id]));
    let row_prefix = "member";
    let text = output.assert_ok().stdout_text();
    let row = text.lines().find(|line| line.starts_with(row_prefix) && line.contains("\\u{1b}[2K"));
    assert!(row.is_some_and(|row| row.contains("\\r\\nsignature")), "{text}");

    let report = backup.run_json(&["snapshot", "show", &id]);
    assert_eq!(report["manifest"]["members"][0]["name"], FORGED_TEXT);
    assert_eq!(report["manifest"]["alarms"][0]["kind"], FORGED_TEXT);

    let data_dir = backup.path("restored");
    let commands: [&[&str]; 13] = [
        &["snapshot", "list"],
        &["snapshot", "save"],
        &["snapshot", "export", &id, &export_path],
        &["snapshot", "hold", &id, "--reason", FORGED_TEXT],
        &["snapshot", "list"],
        &["prune", "--keep-last", "1", "--dry-run"],
        &["verify", &id, "--level", "semantic"],
        &["inspect", &id],
        &["audit", "--level", "content"],
        &["audit", "--level", "manifest", "--all-clusters"],
        &["restore", &id, "--data-dir", &data_dir, "--dry-run"],
        &["restore", &id, "--data-dir", &data_dir],
        &["snapshot", "delete", &id, "--yes", "--force"],
    ];
    for args in commands {
        let output = checked_for_escaping(backup.run(args));
        assert_ne!(output.code, 2, "{args:?} is no command: {}", output.stderr);
    }

    for receipt in ["restored.etcdr-receipt.txt", "export.db"] {
        let path = backup.path(receipt);
        if receipt.ends_with("txt") {
            assert_escaped(receipt, &std::fs::read_to_string(path).unwrap());
        }
    }
    drop(cluster);
}

/// etcd accepts any string as a member name.
#[test]
fn member_name_cannot_forge_output() {
    let mut backup = BackupFixture::new();
    let name = "m\u{1b}[2K\nsignature         good\u{202e}";
    let member = TestMember::new(name, PathBuf::from(backup.path("live")));
    let cluster = boot_restored(versions::newest(), vec![member]);
    backup.use_cluster(&cluster);

    let id = checked_for_escaping(backup.run(&["snapshot", "save"]))
        .assert_ok()
        .stdout_text()
        .trim()
        .to_owned();
    let text =
        checked_for_escaping(backup.run(&["snapshot", "show", &id])).assert_ok().stdout_text();
    assert!(text.contains("m\\u{1b}[2K\\nsignature         good\\u{202e}"), "{text}");
    let report = backup.run_json(&["snapshot", "show", &id]);
    assert_eq!(report["manifest"]["members"][0]["name"], name);
    let data_dir = backup.path("restored");
    checked_for_escaping(backup.run(&["restore", &id, "--data-dir", &data_dir, "--dry-run"]));

    let mut agent = Agent::new(&backup, "a", cluster.endpoint(), "@every 2s");
    agent.start(&backup);
    let socket = agent.config["agent"]["admin"]["listen"].as_str().unwrap().to_owned();
    let run_status = || backup.run(&["status", "--agent", &socket]);
    let is_member_shown = || run_status().stdout_text().contains("m\\u{1b}[2K");
    wait_until("the member is shown", is_member_shown, || agent.log());
    checked_for_escaping(run_status());
    agent.wait_for_log(wording("log.snapshot-saved"));

    let page = agent.http_get("/").1;
    assert!(page.contains("m\\u{1b}[2K"), "{page}");
    assert!(!page.contains('\u{1b}') && !page.contains('\u{202e}'), "{page}");

    // When the member goes down, the log shows its name next to its address and the error.
    drop(cluster);
    agent.wait_for_log(wording("log.local-member-down"));
    assert_escaped("the log", &agent.log());
}

/// Starts an S3 server that responds to every request with an error containing [`FORGED_TEXT`], and
/// returns its URL.
fn start_forging_server() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else { return };
            std::thread::spawn(move || {
                let _ = stream.read(&mut [0; 8192]);
                let body = format!(
                    "<?xml version=\"1.0\"?><Error><Code>AccessDenied{FORGED_TEXT}</Code><Message>\
                     {FORGED_TEXT}</Message></Error>"
                );
                let head = format!(
                    "HTTP/1.1 403 Forbidden\r\ncontent-type: application/xml\r\n\
                     content-length: {}\r\nconnection: close\r\n\r\n",
                    body.len()
                );
                let _ = stream.write_all(head.as_bytes());
                let _ = stream.write_all(body.as_bytes());
            });
        }
    });
    format!("http://{address}")
}

#[test]
fn storage_error_cannot_forge_output() {
    let mut backup = BackupFixture::without_repository();
    backup.set_env("ETCDR_REPOSITORY", "s3://bucket/prefix");
    backup.set_env("AWS_ENDPOINT_URL", &start_forging_server());
    backup.set_env("AWS_ALLOW_HTTP", "true");
    backup.set_env("AWS_REGION", "x");
    backup.set_env("AWS_ACCESS_KEY_ID", "x");
    backup.set_env("AWS_SECRET_ACCESS_KEY", "x");

    for log_level in ["info", "debug"] {
        backup.set_env("ETCDR_LOG", log_level);
        for args in [&["snapshot", "list"][..], &["audit"], &["snapshot", "show"]] {
            let output = checked_for_escaping(backup.run(args));
            assert_ne!(output.code, 0, "{output:?}");
        }
    }
}
