//! Tests for input as people write it: repository paths, key files, credentials, units and flags.

mod key_files;
mod locations;
mod tls;

use std::fs;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::s3::S3Server;
use serde_json::json;

#[test]
fn session_token_from_the_shell_is_not_sent_with_the_key_from_the_file() {
    let s3 = S3Server::start();
    let variables = s3.env(&s3.address);
    let mut backup = BackupFixture::with_repository(&s3.url(), &variables);
    let lines: Vec<_> = variables.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let config = json!({"repository": {"credentials_file": backup.path("store.env")}});
    fs::write(backup.path("etcdr.yaml"), config.to_string()).unwrap();

    // The test server accepts any token, so this one is invalid wherever etcdr uses it.
    backup.set_env("AWS_SESSION_TOKEN", "shell token");
    fs::write(backup.path("store.env"), lines.join("\n")).unwrap();
    backup.run(&["repository", "show"]).assert_ok();

    fs::write(backup.path("store.env"), "AWS_REGION=us-east-1").unwrap();
    assert_ne!(backup.run(&["repository", "show"]).assert_stderr("AWS_SESSION_TOKEN").code, 0);
}

#[test]
fn retention_period_in_minutes_or_seconds_is_explained() {
    let backup = BackupFixture::new();
    let config = json!({
        "repository": {"url": backup.repository},
        "retention": {"keep_within": 30},
    });
    fs::write(backup.path("etcdr.yaml"), config.to_string()).unwrap();

    // The command line, and the spellings for months that it suggests.
    let cases: [(&str, &[&str]); 6] = [
        ("prune", &["`30mo`"]),
        ("config check --offline", &["`30mo`"]),
        ("prune --quiet --keep-within 6m", &["`6mo`"]),
        ("prune --keep-within 6mo", &[]),
        ("prune --keep-last 3", &[]),
        ("repository show", &[]),
    ];
    for (line, expected) in cases {
        let output = backup.run(&line.split(' ').collect::<Vec<_>>()).assert_ok();
        let words = output.stderr.split_whitespace().filter(|word| word.ends_with("mo`"));
        assert_eq!(words.collect::<Vec<_>>(), expected, "{output:?}");
    }
}

#[test]
fn command_without_a_subcommand_prints_its_overview_despite_variables() {
    let with_variables = BackupFixture::without_repository();
    let mut clean = BackupFixture::without_repository();
    clean.unset_env("ETCDR_REPOSITORY");
    clean.unset_env("ETCDR_IDENTITY");

    for args in [&[][..], &["snapshot"], &["config"]] {
        let expected = clean.run(args).assert_code(2).stderr;
        assert!(expected.lines().count() > 8 && !expected.starts_with("error"), "{expected}");
        assert_eq!(with_variables.run(args).assert_code(2).stderr, expected);
    }
}
