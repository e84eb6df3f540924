//! Storage errors are reported by their code, with suitable advice and without secrets. Malformed
//! environment variables are trimmed, or rejected with an error that names the variable.

use std::sync::atomic::Ordering;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::memory_bucket::{self, MemoryBucket};
use etcdr_tests::quirks::RejectionRule;
use etcdr_tests::s3::S3Server;
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions;
use etcdr_tests::wording::{wording, wording_with};
use hyper::Method;

/// Imports the shared test snapshot.
fn import(backup: &BackupFixture) -> etcdr_tests::process::CommandOutput {
    let source = SourceSnapshot::for_version(versions::newest());
    backup.run(&["snapshot", "import", &source.file.display().to_string()])
}

/// A storage error response (HTTP status, error code and XML body), followed by etcdr's expected
/// exit code, error message and advice.
type ErrorCase = (u16, &'static str, &'static str, i32, &'static str, &'static str);

/// A denial in the form of Amazon S3, whose names only resemble an object lock.
const LONG_DENIAL: &str = "<Message>User: arn:aws:sts::111122223333:assumed-role/retention/\
    i-0123456789abcdef0 is not authorized to perform: s3:GetObjectRetention on resource: \
    arn:aws:s3:::backups-with-long-retention/worm/production/etcdr.json with an explicit deny in a \
    service control policy</Message>";

fn error_cases() -> Vec<ErrorCase> {
    vec![
        (
            403,
            "RequestTimeTooSkewed",
            "<Message>The difference between the request time and the current time is too \
         large.</Message>",
            1,
            wording("storage.clock-skew"),
            "NTP",
        ),
        (
            301,
            "PermanentRedirect",
            "<Message>must be addressed using the specified endpoint</Message>",
            1,
            wording("storage.wrong-region"),
            "AWS_REGION",
        ),
        (
            400,
            "AuthorizationHeaderMalformed",
            "<Message>the region 'us-east-1' is wrong</Message><Region>eu-central-1</Region>",
            1,
            "eu-central-1",
            "AWS_REGION",
        ),
        (
            400,
            "ExpiredToken",
            "<Message>The provided token has expired.</Message><Token-0>hunter2</Token-0>",
            1,
            wording("storage.credentials-expired"),
            wording("storage.credentials-expired-advice"),
        ),
        (
            403,
            "InvalidAccessKeyId",
            "<AWSAccessKeyId>hunter2</AWSAccessKeyId>",
            1,
            wording("storage.credentials-invalid"),
            "secret",
        ),
        (
            403,
            "SignatureDoesNotMatch",
            "<StringToSign>hunter2</StringToSign>",
            1,
            wording("storage.credentials-invalid"),
            "secret",
        ),
        (
            403,
            "AccessDenied",
            "<Message>Access Denied</Message>",
            1,
            wording("storage.denied"),
            wording("storage.denied-advice"),
        ),
        (
            403,
            "InvalidObjectState",
            "",
            1,
            wording("storage.archived"),
            wording("storage.archived-advice"),
        ),
        (
            404,
            "NoSuchBucket",
            "<BucketName>b</BucketName>",
            10,
            "bucket",
            wording("storage.no-bucket-advice"),
        ),
        (
            403,
            "AccessDenied",
            LONG_DENIAL,
            1,
            "service control policy",
            wording("storage.denied-advice"),
        ),
        (501, "NotImplemented", "", 1, wording("storage.unsupported"), "save-to-s3"),
        (400, "KMS.DisabledException", "", 1, wording("storage.kms-key-unusable"), "KMS"),
        (403, "QuotaExceeded", "", 1, wording("storage.full"), wording("storage.full-advice")),
    ]
}

#[test]
fn truncated_listing_without_a_token_is_an_error() {
    let s3 = S3Server::start();
    let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    s3.quirks.omits_continuation_token.store(true, Ordering::Relaxed);

    for line in ["snapshot list", "prune --keep-last 100", "status --all-clusters"] {
        let output = backup.run(&line.split(' ').collect::<Vec<_>>());
        assert!(!matches!(output.code, 0 | 3), "{line}: {output:?}");
        let text = output.stdout_text() + &output.stderr;
        assert!(text.contains("TruncatedListing"), "{line}: {text}");
    }
}

#[test]
fn storage_error_codes_map_to_message_and_advice() {
    let s3 = S3Server::start();
    let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));

    for (status, code, more, exit_code, message, advice) in error_cases() {
        let refusal =
            RejectionRule { method: None, uri_contains: "", status, code, extra_xml: more };
        s3.quirks.set_rejection(Some(refusal));
        s3.quirks.repository_info_requests.store(0, Ordering::Relaxed);
        let output = backup
            .run(&["snapshot", "list"])
            .assert_code(exit_code)
            .assert_stderr(message)
            .assert_stderr(advice);
        assert!(!output.stderr.contains("hunter2"), "{}", output.stderr);
        assert!(!output.stderr.contains("169.254"), "{}", output.stderr);
        let attempts = s3.quirks.repository_info_requests.load(Ordering::Relaxed);
        assert_eq!(attempts, 1, "{code} is not tried again");
    }

    // If only one kind of request is denied, the error names that request.
    s3.quirks.set_rejection(Some(RejectionRule {
        method: Some(Method::GET),
        uri_contains: "list-type",
        status: 403,
        code: "AccessDenied",
        extra_xml: "",
    }));
    backup
        .run(&["snapshot", "list"])
        .assert_code(1)
        .assert_stderr("list")
        .assert_stderr(wording("storage.denied"))
        .assert_stderr(wording("storage.denied-advice"));

    s3.quirks.set_rejection(None);
    backup.run(&["snapshot", "list"]).assert_ok();
}

#[test]
fn archive_storage_class_is_not_reported_as_corruption() {
    let s3 = S3Server::start();
    let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    import(&backup).assert_ok();
    s3.quirks.set_rejection(Some(RejectionRule {
        method: Some(Method::GET),
        uri_contains: "/images/",
        status: 403,
        code: "InvalidObjectState",
        extra_xml: "<StorageClass>GLACIER</StorageClass>",
    }));

    let output = backup.run(&["verify", "latest"]);
    assert!(output.stderr.contains(wording("storage.archived")), "{}", output.stderr);
    assert_ne!(output.code, 20, "{}", output.stderr);
}

#[test]
fn conflicting_write_is_retried() {
    let s3 = S3Server::start();
    s3.quirks.reports_conflicts.store(true, Ordering::Relaxed);
    let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    import(&backup).assert_ok();
    assert_eq!(backup.snapshot_ids().len(), 1);
}

#[test]
fn missing_credentials_error_does_not_mention_metadata_url() {
    let s3 = S3Server::start();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    backup.unset_env("AWS_ACCESS_KEY_ID");
    backup.unset_env("AWS_SECRET_ACCESS_KEY");
    backup.set_env("AWS_METADATA_ENDPOINT", "http://127.0.0.1:1");

    for (disabled, reason) in [
        ("false", wording("storage.no-instance-credentials")),
        ("true", "AWS_EC2_METADATA_DISABLED"),
    ] {
        backup.set_env("AWS_EC2_METADATA_DISABLED", disabled);
        let output = backup
            .run(&["snapshot", "list"])
            .assert_code(1)
            .assert_stderr(wording("storage.no-credentials"));
        assert!(output.stderr.contains("AWS_ACCESS_KEY_ID"), "{}", output.stderr);
        assert!(!output.stderr.contains("127.0.0.1:1/"), "{}", output.stderr);
        let _ = output.assert_stderr(reason);
    }
}

/// The environment contains unrelated credentials, over which the file must take precedence.
#[test]
fn credentials_file_formats_are_parsed_and_errors_name_the_line() {
    let s3 = S3Server::start();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    backup.set_env("AWS_ACCESS_KEY_ID", "other");
    backup.set_env("AWS_SECRET_ACCESS_KEY", "other");

    let lines: String =
        s3.env(&s3.address).iter().map(|(name, value)| format!("{name}={value}\n")).collect();
    let profile = lines.replace("AWS_REGION", "region").replace("AWS_ENDPOINT_URL", "endpoint_url");
    let profile = profile.replace("AWS_ACCESS_KEY_ID", "aws_access_key_id").replace('=', " = ");
    let syntax_error = format!("store.env: {}", wording_with("storage.credentials-syntax", &[&5]));

    for (text, code, message) in [
        (lines.clone(), 0, ""),
        (format!("[default]\n{profile}"), 0, ""),
        (format!("\u{feff}{lines}"), 0, ""),
        (lines.replace('=', ": "), 0, ""),
        (format!("{lines}secret\n"), 1, &syntax_error),
        ("access_key=x\n".to_owned(), 1, wording("storage.credentials-unknown-variables")),
    ] {
        std::fs::write(backup.path("store.env"), &text).unwrap();
        let config = format!("repository: {{credentials_file: {}}}", backup.path("store.env"));
        std::fs::write(backup.path("store.yaml"), config).unwrap();
        for (flag, file) in [("--config", "store.yaml"), ("--credentials", "store.env")] {
            let output = backup.run(&[flag, &backup.path(file), "snapshot", "list"]);
            assert_eq!(output.code, code, "{flag} {text}: {output:?}");
            let _ = output.assert_stderr(message);
        }
    }
}

#[test]
#[ignore = "extended: slow"]
fn malformed_aws_variables_are_trimmed_or_rejected_by_name() {
    let s3 = S3Server::start();
    let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let env: Vec<(&str, String)> = s3.env(&s3.address);
    let value = |name: &str| env.iter().find(|(variable, _)| *variable == name).unwrap().1.clone();

    for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_REGION", "AWS_ENDPOINT_URL"] {
        for (before, after) in [("", "\n"), ("", "\r\n"), (" ", " "), ("\t", ""), ("\u{feff}", "")]
        {
            let mut backup = fixture_with_env(&backup, &env);
            backup.set_env(name, &format!("{before}{}{after}", value(name)));
            backup.run(&["snapshot", "list"]).assert_ok();
        }

        let mut backup = fixture_with_env(&backup, &env);
        backup.set_env(name, "hunter2\n2");
        let output = backup.run(&["snapshot", "list"]).assert_code(2).assert_stderr(name);
        assert!(!output.stderr.contains("hunter2"), "{}", output.stderr);
    }

    let mut backup = fixture_with_env(&backup, &env);
    backup.set_env("AWS_ENDPOINT_URL", &s3.address);
    backup
        .run(&["snapshot", "list"])
        .assert_code(2)
        .assert_stderr("AWS_ENDPOINT_URL")
        .assert_stderr("https://");
}

/// A value that comes from a file or a ConfigMap often ends with a newline.
#[test]
fn whitespace_around_environment_variables_is_ignored() {
    let (mut backup, id) = crate::backup_with_snapshot(versions::newest());
    for (name, value) in [
        ("ETCDR_CLUSTER", "default\n"),
        ("ETCDR_CONFIG", "/dev/null\r\n"),
        ("ETCDR_IDENTITY", " keys/identity.txt\n"),
        ("ETCDR_PUBLIC_KEY", "\n"),
        ("ETCDCTL_ENDPOINTS", "\t127.0.0.1:1\n"),
    ] {
        backup.set_env(name, value);
        let output = backup.run(&["verify", "latest", "--level", "content"]).assert_ok();
        assert!(output.stdout_text().contains(&id), "{name}: {output:?}");
    }

    backup.run(&["snapshot", "save"]).assert_code(1).assert_stderr(" 127.0.0.1:1:");
}

/// A path that cannot be a directory gets a different error than a directory that does not exist.
#[test]
fn invalid_repository_path_is_not_reported_as_missing() {
    let backup = BackupFixture::without_repository();
    std::fs::write(backup.path("file"), "").unwrap();
    let long_path = backup.path(&"a".repeat(300));

    for path in [backup.path("file"), backup.path("file/below"), long_path] {
        for command in [&["snapshot", "list"][..], &["init", "--no-encryption"]] {
            let args = [command, &["--repository", &path]].concat();
            backup
                .run(&args)
                .assert_code(1)
                .assert_stderr(wording("storage.invalid-path"))
                .assert_stderr(wording("storage.invalid-path-advice"));
        }
    }

    let missing = backup.path("missing");
    let output = backup.run(&["snapshot", "list", "--repository", &missing]).assert_code(10);
    output.assert_stderr(wording("storage.no-directory"));
}

/// Returns a new fixture for the same S3 repository, with unmodified environment variables.
fn fixture_with_env(backup: &BackupFixture, env: &[(&str, String)]) -> BackupFixture {
    let mut fixture = BackupFixture::without_repository();
    for (name, value) in env {
        fixture.set_env(name, value);
    }
    fixture.set_env("ETCDR_REPOSITORY", &format!("s3://{}/etcd", etcdr_tests::s3::BUCKET));
    let _ = backup;
    fixture
}

#[test]
fn requests_are_signed_for_the_configured_region() {
    let bucket = MemoryBucket::start();
    let mut backup = BackupFixture::with_repository(memory_bucket::URL, &bucket.env());
    backup.unset_env("AWS_REGION");
    // Each variable overrides the one before it.
    for (variable, region) in [
        ("UNRELATED", "us-east-1"),
        ("AWS_DEFAULT_REGION", "eu-west-1"),
        ("AWS_REGION", "eu-north-1"),
    ] {
        backup.set_env(variable, region);
        backup.run(&["snapshot", "list"]).assert_ok();
        let authorization = bucket.contents().last_authorization.clone();
        assert!(authorization.contains(&format!("/{region}/s3/")), "{authorization}");
    }
}
