//! Tests that drill reports are stored, signed, and rendered as text, HTML and JUnit XML.

use etcdr_tests::backup::{BackupFixture, assert_matches_schema};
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

#[test]
fn period_is_verified_with_the_flags_that_the_installer_prints() {
    let mut backup = BackupFixture::new();
    let version = versions::newest();
    backup.set_env("ETCD_BIN_DIR", &version.dir.display().to_string());
    let run = |line: &str| backup.run(&line.split(' ').collect::<Vec<_>>());
    let seed = SourceSnapshot::for_version(version).file.display().to_string();
    backup.run(&["snapshot", "import", &seed, "--signing-key", "keys/signing.key"]).assert_ok();

    let public_key = "--public-key keys/signing.pub";
    let flags = format!("--identity keys/identity.txt --signing-key keys/drill.key {public_key}");
    let drill = run(&format!("drill now {flags} -o json")).assert_ok().json();
    run(&format!("audit --signing-key keys/signing.key {public_key}")).assert_ok();
    run(&format!("drill --last {flags}")).assert_ok();

    let day = &drill["started_at"].as_str().unwrap()[..10];
    let read = |flags: &str, code| {
        let line = format!("drill history --from {day} --html period.html -o json {flags}");
        let period = run(&line).assert_code(code).json();
        assert_matches_schema(&period);
        (period, std::fs::read_to_string(backup.path("period.html")).unwrap())
    };
    for flags in [&flags, public_key] {
        let (period, page) = read(flags, 0);
        assert_eq!(period["days"][0]["drills"][0]["signature"], "valid", "{period:#}");
        assert_eq!(period["audits"][0]["signature"], "valid", "{period:#}");
        assert!(page.contains("head good") && page.contains(drill["drill"].as_str().unwrap()));
    }
    // The default period starts with the repository, which may be from before midnight.
    let default = run(&format!("drill history --html period.html -o json {flags}")).json();
    assert!((1..=2).contains(&default["days"].as_array().unwrap().len()), "{default:#}");
    run(&format!("drill history --from 5d --html period.html {flags}")).assert_code(3);

    let key = format!("default/reports/drills/{}.json", drill["drill"].as_str().unwrap());
    std::fs::write(backup.object_path(&key), drill.to_string() + " ").unwrap();
    let (period, page) = read(&flags, 3);
    assert_eq!(period["days"][0]["result"], "unknown", "{period:#}");
    assert!(!page.contains("head good") && !page.contains("day good"), "{page}");

    for period in
        ["--from yesterday", "--from 9999-01-01", "--from 1d --to 2d", "--from 1970-01-01"]
    {
        run(&format!("drill history {period}")).assert_code(2);
    }
}
