//! Storage backends with limitations: no conditional writes, required or unsupported checksums,
//! delayed listings, or no permission to delete.

use std::sync::atomic::Ordering;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::quirks::RejectionRule;
use etcdr_tests::s3::S3Server;
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use hyper::Method;
use serde_json::json;

use crate::one_member_cluster;

/// Imports the shared test snapshot.
fn import(backup: &BackupFixture) -> etcdr_tests::process::CommandOutput {
    let source = SourceSnapshot::for_version(versions::newest());
    backup.run(&["snapshot", "import", &source.file.display().to_string()])
}

/// Returns a fixture that points to the S3 server, without running `init`.
fn uninitialized_fixture(s3: &S3Server) -> BackupFixture {
    let mut backup = BackupFixture::without_repository();
    for (name, value) in s3.env(&s3.address) {
        backup.set_env(name, &value);
    }
    backup.set_env("ETCDR_REPOSITORY", &s3.url());
    backup
}

#[test]
fn second_init_fails_even_without_conditional_writes() {
    let s3 = S3Server::start();
    s3.quirks.ignores_condition.store(true, Ordering::Relaxed);
    let backup = uninitialized_fixture(&s3);
    let recipient = backup.recipient();
    backup
        .run(&["init", "--recipient", &recipient])
        .assert_code(0)
        .assert_stderr(wording("repository.unconditional"));

    let other = backup.path("other");
    backup.run(&["keygen", "--dir", &other]).assert_ok();
    let other = format!("{other}/recipient.txt");
    backup
        .run(&["init", "--recipient", &other])
        .assert_code(1)
        .assert_stderr(wording("repository.exists"));

    import(&backup).assert_ok();
    backup.run(&["verify", "latest", "--level", "content"]).assert_ok();
    let audit = backup.run(&["audit", "--dry-run"]);
    let audit = if audit.code == 2 { backup.run(&["audit"]) } else { audit };
    assert!(audit.stderr.contains("store.unconditional"), "{}", audit.stderr);
}

#[test]
fn rejected_condition_is_bypassed_only_if_the_backend_has_no_conditional_writes() {
    let s3 = S3Server::start();
    let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    import(&backup).assert_ok();
    backup.run(&["snapshot", "hold", "latest", "--reason", "litigation"]).assert_ok();

    s3.quirks.rejects_every_etag.store(true, Ordering::Relaxed);
    for is_lost in [false, true] {
        s3.quirks.ignores_condition.store(is_lost, Ordering::Relaxed);
        let release = backup.run(&["snapshot", "hold", "latest", "--release"]);
        assert_eq!(release.code == 0, is_lost, "{release:?}");
        let shown = backup.run_json(&["snapshot", "show", "latest"]).to_string();
        assert_eq!(shown.contains("litigation"), !is_lost, "{shown}");
    }
}

#[test]
fn backend_that_loses_conditional_writes_works_like_one_that_never_had_them() {
    let s3 = S3Server::start();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let cluster = one_member_cluster(&mut backup);
    let config = json!({"etcd": {"endpoint": cluster.endpoint()}, "repository": {"url": s3.url()}});
    let file = backup.path("check.yaml");
    std::fs::write(&file, config.to_string()).unwrap();

    for quirk in [&s3.quirks.ignores_condition, &s3.quirks.rejects_condition] {
        for is_lost in [true, false] {
            quirk.store(is_lost, Ordering::Relaxed);
            let report = backup.run(&["config", "check", "--config", &file, "-o", "json"]).json();
            let mut checks = report["checks"].as_array().unwrap().iter();
            let check = checks.find(|check| check["name"] == "store.create").unwrap();
            assert_eq!(check["result"], if is_lost { "warning" } else { "passed" }, "{check}");
            assert_eq!(check.to_string().contains("versioning"), is_lost, "{check}");

            let _ = backup.save();
            let audit = backup.run_json(&["audit"]).to_string();
            assert_eq!(audit.contains("store.unconditional"), is_lost, "{audit}");
        }
    }
}

#[test]
fn init_records_support_for_conditional_writes() {
    let s3 = S3Server::start();
    let backup = uninitialized_fixture(&s3);
    let recipient = backup.recipient();
    backup.run(&["init", "--recipient", &recipient]).assert_ok();

    let file = s3.bucket_dir().join("etcd/etcdr.json");
    let info: serde_json::Value = serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap();
    assert_eq!(info["conditional_writes"], true);
}

#[test]
#[ignore = "extended: slow"]
fn upload_checksums_are_sent_if_required_and_omitted_if_rejected() {
    for (name, requires_checksum, rejects_checksum, has_conditional_writes) in [
        ("a bucket with a default retention", true, false, true),
        ("a store that knows no checksums", false, true, true),
        ("a retention, and no conditions of writes", true, false, false),
        ("neither checksums nor conditions", false, true, false),
    ] {
        let s3 = S3Server::start();
        s3.quirks.requires_checksum.store(requires_checksum, Ordering::Relaxed);
        s3.quirks.rejects_checksum.store(rejects_checksum, Ordering::Relaxed);
        s3.quirks.rejects_condition.store(!has_conditional_writes, Ordering::Relaxed);

        let backup = uninitialized_fixture(&s3);
        let output = backup.run(&["init", "--recipient", &backup.recipient()]);
        let has_note = output.stderr.contains(wording("repository.unconditional"));
        assert_eq!((output.code, has_note), (0, !has_conditional_writes), "{name}: {output:?}");

        import(&backup).assert_ok();
        import(&backup).assert_ok();
        backup.run(&["verify", "latest", "--level", "content"]).assert_ok();
        backup.run(&["prune", "--keep-last", "1"]).assert_ok();
        assert_eq!(backup.snapshot_ids().len(), 1, "{name}: one of two was deleted");
    }
}

#[test]
fn delayed_listing_is_not_reported_as_missing_snapshot() {
    let s3 = S3Server::start();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let _cluster = one_member_cluster(&mut backup);
    let id = backup.save();
    backup.run(&["verify", "latest", "--level", "manifest"]).assert_ok();

    s3.quirks.hides_manifests.store(true, Ordering::Relaxed);
    let output = backup
        .run(&["verify", "latest"])
        .assert_code(21)
        .assert_stderr(wording("snapshot.not-listed-yet"));
    assert!(
        output.stderr.contains(&id) && !output.stderr.contains(wording("snapshot.missing")),
        "{}",
        output.stderr
    );

    s3.quirks.hides_manifests.store(false, Ordering::Relaxed);
    backup.run(&["verify", "latest", "--level", "manifest"]).assert_ok();
}

#[test]
fn snapshot_data_is_stored_once_without_delete_permission() {
    let s3 = S3Server::start();
    let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    s3.quirks.set_rejection(Some(RejectionRule {
        method: Some(Method::DELETE),
        uri_contains: "",
        status: 403,
        code: "AccessDenied",
        extra_xml: "",
    }));

    import(&backup).assert_ok();
    let images: Vec<_> =
        s3.object_keys().into_iter().filter(|key| key.contains("/images/")).collect();
    assert!(matches!(images.as_slice(), [image] if image.ends_with(".part")), "{images:?}");
    backup.run(&["verify", "latest", "--level", "content"]).assert_ok();
    backup.run(&["audit"]).assert_ok();

    // Once deletes are permitted, garbage collection must still keep the snapshot data.
    s3.quirks.set_rejection(None);
    let _ = backup.run(&["prune", "--keep-last", "5", "--grace", "0s"]);
    backup.run(&["verify", "latest", "--level", "content"]).assert_ok();
}

/// A gateway that does not route deletions responds with "not found", and keeps the object.
#[test]
fn config_check_warns_if_its_test_object_survives_the_deletion() {
    let s3 = S3Server::start();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let cluster = one_member_cluster(&mut backup);
    let config = json!({"etcd": {"endpoint": cluster.endpoint()}, "repository": {"url": s3.url()}});
    let file = backup.path("check.yaml");
    std::fs::write(&file, config.to_string()).unwrap();
    s3.quirks.set_rejection(Some(RejectionRule {
        method: Some(Method::DELETE),
        uri_contains: "",
        status: 404,
        code: "NotFound",
        extra_xml: "",
    }));

    let report = backup.run(&["config", "check", "--config", &file, "-o", "json"]).json();

    let checks = report["checks"].as_array().unwrap();
    let delete = checks.iter().find(|check| check["name"] == "store.delete");
    assert_eq!(delete.map(|check| &check["result"]), Some(&json!("warning")), "{report}");
}

/// Ceph denies access to missing objects under the policies in `examples/s3`.
#[test]
fn denied_object_counts_as_missing_if_it_is_not_listed() {
    let s3 = S3Server::start();
    s3.quirks.denies_missing_objects.store(true, Ordering::Relaxed);
    let backup = uninitialized_fixture(&s3);

    backup.run(&["snapshot", "list"]).assert_code(10).assert_stderr(wording("repository.missing"));
    backup.run(&["init", "--recipient", &backup.recipient()]).assert_ok();
    import(&backup).assert_ok();
    backup.run(&["verify", "latest", "--level", "content"]).assert_ok();
    backup.run(&["audit"]).assert_ok();
    backup.run(&["prune", "--keep-last", "1"]).assert_ok();

    // An object that exists but cannot be read is still reported as denied.
    s3.quirks.set_rejection(Some(RejectionRule {
        method: Some(Method::GET),
        uri_contains: "etcdr.json",
        status: 403,
        code: "AccessDenied",
        extra_xml: "",
    }));
    backup.run(&["snapshot", "list"]).assert_code(1).assert_stderr(wording("storage.denied"));
}
