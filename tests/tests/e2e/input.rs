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
fn period_in_minutes_or_without_a_unit_is_refused_with_a_command_for_each_meaning() {
    let mut backup = BackupFixture::new();
    let cluster = crate::one_member_cluster(&mut backup);
    cluster.put("/a", "1");
    backup.save();
    let run = |line: &str| backup.run(&line.split(' ').collect::<Vec<_>>());
    let second = format!("file://{}", backup.path("second"));
    run(&format!("init --repository {second} --recipient keys/recipient.txt")).assert_ok();
    let copy = format!("copy --to {second} --since");

    let cases = [
        (copy.as_str(), "6m", ["6mo", "6min"]),
        ("prune --keep-within", "6m", ["6mo", "6min"]),
        ("prune --keep-within", "5m7d3h", ["5mo7d3h", "5min7d3h"]),
        ("prune --keep-within", "30", ["30d", "30s"]),
        ("snapshot hold latest --reason audit --expires", "6m", ["6mo", "6min"]),
        ("keygen --dir keys --rotate-signing-key --overlap", "7", ["7d", "7s"]),
    ];
    for (command, period, spellings) in cases {
        let before = backup.object_keys();
        let refused = run(&format!("{command} {period} -o json")).assert_code(2);
        assert_eq!(backup.object_keys(), before, "{command}");

        let lines: Vec<_> =
            refused.suggested_commands().iter().map(|args| args.join(" ")).collect();
        assert_eq!(lines, spellings.map(|spelling| format!("{command} {spelling} -o json")));
        for line in lines {
            run(&line).assert_ok();
        }
    }
    run("snapshot hold latest --reason audit --expires 0").assert_code(2);
}

#[test]
fn ambiguous_period_in_the_file_stops_only_pruning() {
    let backup = BackupFixture::new();
    let within = json!({"retention": {"keep_within": 30}});
    let changes = json!({"stream": {"keep": "30m"}});

    // The file, the spelling that it needs, and the exit code with a rule on the command line.
    for (mut config, spelling, code) in [(within, "`30d`", 0), (changes, "`30mo`", 2)] {
        config["repository"] = json!({"url": backup.repository});
        fs::write(backup.path("etcdr.yaml"), config.to_string()).unwrap();

        backup.run(&["prune"]).assert_code(2).assert_stderr(spelling);
        backup.run(&["prune", "--keep-last", "3"]).assert_code(code);
        backup.run(&["config", "check", "--offline"]).assert_code(3).assert_stderr(spelling);
        backup.run(&["repository", "show"]).assert_ok();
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
