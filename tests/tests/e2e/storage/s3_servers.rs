//! Behavior in which real S3 servers differ from each other.

use std::sync::atomic::Ordering;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::process::CommandOutput;
use etcdr_tests::quirks::RejectionRule;
use etcdr_tests::s3::S3Server;
use etcdr_tests::silent_faults::{SilentFault, StoredObjectKind};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use etcdr_tests::workload::Rng;
use hyper::Method;

use crate::{backup_with_snapshot, one_member_cluster};

fn bucket() -> (S3Server, BackupFixture) {
    let s3 = S3Server::start();
    let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    (s3, backup)
}

/// Imports the shared test snapshot as taken on the given day of a month.
fn import(backup: &BackupFixture, day: u8) -> CommandOutput {
    let source = SourceSnapshot::for_version(versions::newest());
    let taken_at = format!("2026-01-{day:02}T00:00:00Z");
    backup.run(&["snapshot", "import", source.file.to_str().unwrap(), "--taken-at", &taken_at])
}

fn reject_writes(s3: &S3Server, status: u16, code: &'static str) {
    let method = Some(Method::PUT);
    let rule = RejectionRule { method, uri_contains: "", status, code, extra_xml: "" };
    s3.quirks.set_rejection(Some(rule));
}

#[test]
fn upload_is_kept_until_its_copy_has_been_seen() {
    let copies = StoredObjectKind::from_key("backups/etcd/default/images/a.db.zst.age").unwrap();
    for (failing_copies, fault, suffix) in [
        (1, None, ".db.zst.age"),
        (0, Some(SilentFault::Swallow), ".part"),
        (0, Some(SilentFault::Truncate), ".part"),
    ] {
        let (s3, backup) = bucket();
        s3.quirks.failing_copies.store(failing_copies, Ordering::Relaxed);
        if let Some(fault) = fault {
            s3.quirks.silent_faults.inject(fault, &copies);
        }

        import(&backup, 1).assert_ok();
        assert_eq!(s3.quirks.failing_copies.load(Ordering::Relaxed), 0);
        let mut images = s3.object_keys();
        images.retain(|key| key.contains("/images/"));
        assert!(matches!(&images[..], [key] if key.ends_with(suffix)), "{fault:?}: {images:?}");
        backup.run(&["verify", "latest", "--level", "content"]).assert_ok();
    }
}

#[test]
fn holds_are_extended_released_and_copied_if_quoted_etags_are_rejected() {
    let hold = |backup: &BackupFixture, args: &[&str]| {
        backup.run(&[&["snapshot", "hold", "latest", "--by", "ops"], args].concat()).assert_ok();
    };
    let (s3, backup) = bucket();
    s3.quirks.rejects_quoted_etag.store(true, Ordering::Relaxed);
    import(&backup, 1).assert_ok();
    hold(&backup, &["--reason", "upgrade", "--expires", "1d"]);
    hold(&backup, &["--reason", "upgrade", "--expires", "30d"]);
    hold(&backup, &["--release"]);
    import(&backup, 2).assert_ok();
    backup.run(&["prune", "--keep-last", "1"]).assert_ok();
    assert_eq!(backup.snapshot_ids().len(), 1);

    let (mut primary, id) = backup_with_snapshot(versions::newest());
    for (name, value) in s3.env(&s3.address) {
        primary.set_env(name, &value);
    }
    let replica = "s3://backups/replica";
    primary
        .run(&["init", "--repository", replica, "--recipient", &primary.recipient()])
        .assert_ok();
    for (reason, expires) in [("upgrade", "1d"), ("litigation", "30d")] {
        hold(&primary, &["--reason", reason, "--expires", expires]);
        primary.run(&["copy", "--all", "--to", replica]).assert_ok();
        let copied = primary.run_json(&["snapshot", "show", &id, "--repository", replica]);
        assert!(copied.to_string().contains(reason), "{copied}");
    }
}

#[test]
fn multipart_upload_starts_again_if_part_checksums_are_rejected() {
    let (s3, mut backup) = bucket();
    s3.quirks.rejects_part_checksum.store(true, Ordering::Relaxed);
    let cluster = one_member_cluster(&mut backup);

    // The first upload ends among the parts that are sent again, and the second goes beyond them.
    for keys in [0..6, 6..17] {
        for key in keys {
            cluster
                .ctl_with_stdin(&["put", &format!("/large/{key}")], &Rng(key + 1).bytes(1 << 20));
        }
        backup.run(&["verify", &backup.save(), "--level", "content"]).assert_ok();
        assert_eq!(s3.unfinished_uploads(), Vec::<String>::new());
    }
}

#[test]
fn refused_write_is_not_reported_as_a_missing_repository() {
    let (s3, backup) = bucket();
    let init = ["init", "--repository", "s3://backups/new", "--recipient", "keys/recipient.txt"];
    for (status, code) in
        [(404, "NoSuchKey"), (404, "NotFound"), (403, "AccessDenied"), (400, "InvalidArgument")]
    {
        reject_writes(&s3, status, code);
        for output in [backup.run(&init), import(&backup, 1)] {
            let stderr = output.assert_code(1).assert_stderr(code).stderr;
            assert!(!stderr.contains(wording("repository.missing")), "{stderr}");
            assert!(!stderr.contains("`etcdr init"), "{stderr}");
        }
    }
}

#[test]
fn prune_in_a_full_bucket_does_not_advise_the_command_that_failed() {
    let (s3, backup) = bucket();
    import(&backup, 1).assert_ok();
    import(&backup, 2).assert_ok();
    reject_writes(&s3, 403, "QuotaExceeded");

    for (command, advised) in [
        ("prune --keep-last 1", &["etcdr prune --delete-first --keep-last 1"][..]),
        ("prune --delete-first --keep-last 1", &[]),
    ] {
        let args: Vec<_> = command.split(' ').chain(["-o", "json"]).collect();
        let stderr = backup.run(&args).assert_code(1).assert_stderr("QuotaExceeded").stderr;
        let error: serde_json::Value =
            serde_json::from_str(stderr.lines().last().unwrap()).unwrap();
        let commands = error["next"].as_str().unwrap().split('`').skip(1).step_by(2);
        assert_eq!(commands.collect::<Vec<_>>(), advised, "{command}");
    }
}

#[test]
fn kms_key_without_server_side_encryption_is_noted() {
    let (_s3, mut backup) = bucket();
    let name = "AWS_SSE_KMS_KEY_ID";
    backup.set_env(name, "alias/backups");
    import(&backup, 1).assert_ok().assert_stderr(name);

    let local = ["init", "--repository", "./local", "--recipient", "keys/recipient.txt"];
    assert!(!backup.run(&local).assert_ok().stderr.contains(name));
    backup.set_env("AWS_SERVER_SIDE_ENCRYPTION", "aws:kms");
    assert!(!import(&backup, 2).assert_ok().stderr.contains(name));
}
