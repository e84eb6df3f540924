//! Tests that drill reports are stored, signed, and rendered as text, HTML and JUnit XML.

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use serde_json::json;

#[test]
fn drill_reports_are_stored_and_rendered_as_text_html_and_junit() {
    let mut backup = BackupFixture::new();
    let version = versions::newest();
    backup.set_env("ETCD_BIN_DIR", &version.dir.display().to_string());
    let no_report = backup.run(&["drill", "--last"]);
    assert_eq!(no_report.code, 21, "{no_report:?}");
    assert!(no_report.stderr.contains("`etcdr drill"), "{}", no_report.stderr);
    backup
        .run(&[
            "snapshot",
            "import",
            &SourceSnapshot::for_version(version).file.display().to_string(),
        ])
        .assert_ok();

    // Drill reports have their own signing key. The key that signs snapshots is not trusted for
    // them.
    backup.run(&["keygen", "--dir", &backup.path("drill-keys")]).assert_ok();
    let config = json!({
        "repository": {"url": backup.repository},
        "drills": {
            "signing_key": backup.path("drill-keys/signing.key"),
            "public_keys": [backup.path("drill-keys/signing.pub")],
        },
    });
    let config_file = backup.path("drill.yaml");
    std::fs::write(&config_file, config.to_string()).unwrap();

    let html_file = backup.path("drill.html");
    let junit_file = backup.path("drill.xml");
    let report_flags = ["--html", &html_file, "--junit", &junit_file];
    let first =
        backup.run_json(&[&["--config", &config_file, "drill"], &report_flags[..]].concat());
    assert_eq!(first["verdict"], "proven", "{first:#}");
    let text = std::fs::read_to_string(&html_file).unwrap();
    assert!(text.contains(wording("drill.passed")), "{text}");
    let text = std::fs::read_to_string(&junit_file).unwrap();
    assert!(text.contains("failures=\"0\" errors=\"0\""), "{text}");
    assert!(text.contains("classname=\"etcdr.drill.latest\" name=\"hashkv.members\""), "{text}");

    let second = backup.run_json(&["--config", &config_file, "drill"]);
    // This report is unsigned, so a configuration with a public key does not trust it.
    backup.run_json(&["drill"]);
    backup.run(&["--config", &config_file, "drill", "--no-report"]).assert_ok();
    assert_eq!(backup.run_json(&["--config", &config_file, "drill", "--last"]), second);

    let history = backup.run_json(&["--config", &config_file, "drill", "history"]);
    let drills: Vec<_> =
        history["drills"].as_array().unwrap().iter().map(|entry| &entry["drill"]).collect();
    assert_eq!(drills, [&second["drill"], &first["drill"]]);
    assert_eq!(history["doubtful"].as_array().unwrap().len(), 1, "{history:#}");

    let output = backup.run(&["--config", &config_file, "drill", "history"]).assert_ok();
    assert!(
        output.stdout_text().contains(wording("drill.passed-mark"))
            && output.stderr.contains(wording("drill.report-untrusted"))
    );

    // JUnit reports a drill that could not run as an error, not as a failure of the backup.
    let missing_etcd_args = ["drill", "--etcd-bin-dir", "/no/such/folder", "--junit", &junit_file];
    let output = backup.run(&missing_etcd_args);
    assert_eq!(output.code, 1, "{output:?}");
    let text = std::fs::read_to_string(&junit_file).unwrap();
    assert!(text.contains("<error ") && text.contains("failures=\"0\""), "{text}");
}
