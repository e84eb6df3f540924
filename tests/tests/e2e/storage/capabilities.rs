//! Storage backends with limitations: no conditional writes, required or unsupported checksums,
//! delayed listings, or no permission to delete.

use std::sync::atomic::Ordering;

use etcdr_tests::backup::Backup;
use etcdr_tests::quirks::Refusal;
use etcdr_tests::s3::S3;
use etcdr_tests::source::Source;
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use hyper::Method;

/// Imports the shared test snapshot.
fn import(backup: &Backup) -> etcdr_tests::process::Said {
    let source = Source::of(versions::newest());
    backup.run(&["snapshot", "import", &source.file.display().to_string()])
}

/// Returns a fixture that points to the S3 server, without running `init`.
fn uninitialized_fixture(s3: &S3) -> Backup {
    let mut backup = Backup::without_repository();
    for (name, value) in s3.env(&s3.address) {
        backup.set(name, &value);
    }
    backup.set("ETCDR_REPOSITORY", &s3.url());
    backup
}

#[test]
fn second_init_fails_even_without_conditional_writes() {
    let s3 = S3::start();
    s3.quirks.ignores_condition.store(true, Ordering::Relaxed);
    let backup = uninitialized_fixture(&s3);
    let recipient = backup.recipient();
    backup
        .run(&["init", "--recipient", &recipient])
        .ends_with(3)
        .saying(wording("repository.single-writer"));

    let other = backup.path("other");
    backup.run(&["keygen", "--dir", &other]).ok();
    let other = format!("{other}/recipient.txt");
    backup.run(&["init", "--recipient", &other]).ends_with(1).saying(wording("repository.exists"));

    import(&backup).ok();
    backup.run(&["verify", "latest", "--level", "content"]).ok();
    let audit = backup.run(&["audit", "--dry-run"]);
    let audit = if audit.code == 2 { backup.run(&["audit"]) } else { audit };
    assert!(audit.stderr.contains("store.unconditional"), "{}", audit.stderr);
}

#[test]
fn init_records_support_for_conditional_writes() {
    let s3 = S3::start();
    let backup = uninitialized_fixture(&s3);
    let recipient = backup.recipient();
    backup.run(&["init", "--recipient", &recipient]).ok();

    let file = s3.bucket().join("etcd/etcdr.json");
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
        let s3 = S3::start();
        s3.quirks.wants_checksum.store(requires_checksum, Ordering::Relaxed);
        s3.quirks.refuses_checksum.store(rejects_checksum, Ordering::Relaxed);
        s3.quirks.refuses_condition.store(!has_conditional_writes, Ordering::Relaxed);

        let backup = uninitialized_fixture(&s3);
        let code = if has_conditional_writes { 0 } else { 3 };
        let output = backup.run(&["init", "--recipient", &backup.recipient()]);
        assert_eq!(output.code, code, "{name}: {output:?}");

        import(&backup).ok();
        import(&backup).ok();
        backup.run(&["verify", "latest", "--level", "content"]).ok();
        backup.run(&["prune", "--keep-last", "1"]).ok();
        assert_eq!(backup.ids().len(), 1, "{name}: one of two was deleted");
    }
}

#[test]
fn delayed_listing_is_not_reported_as_missing_snapshot() {
    let s3 = S3::start();
    let mut backup = Backup::at(&s3.url(), &s3.env(&s3.address));
    let _cluster = crate::one_member_cluster(&mut backup);
    let id = backup.save();
    backup.run(&["verify", "latest", "--level", "manifest"]).ok();

    s3.quirks.lists_late.store(true, Ordering::Relaxed);
    let output =
        backup.run(&["verify", "latest"]).ends_with(21).saying(wording("snapshot.not-listed-yet"));
    assert!(
        output.stderr.contains(&id) && !output.stderr.contains(wording("snapshot.missing")),
        "{}",
        output.stderr
    );

    s3.quirks.lists_late.store(false, Ordering::Relaxed);
    backup.run(&["verify", "latest", "--level", "manifest"]).ok();
}

#[test]
fn snapshot_data_is_stored_once_without_delete_permission() {
    let s3 = S3::start();
    let backup = Backup::at(&s3.url(), &s3.env(&s3.address));
    s3.quirks.refuse(Some(Refusal {
        method: Some(Method::DELETE),
        part: "",
        status: 403,
        code: "AccessDenied",
        more: "",
    }));

    import(&backup).ok();
    let images: Vec<_> = s3.objects().into_iter().filter(|key| key.contains("/images/")).collect();
    assert!(matches!(images.as_slice(), [image] if image.ends_with(".part")), "{images:?}");
    backup.run(&["verify", "latest", "--level", "content"]).ok();
    backup.run(&["audit"]).ok();

    // Once deletes are permitted, garbage collection must still keep the snapshot data.
    s3.quirks.refuse(None);
    let _ = backup.run(&["prune", "--keep-last", "5", "--grace", "0s"]);
    backup.run(&["verify", "latest", "--level", "content"]).ok();
}

/// Ceph denies access to missing objects under the policies in `examples/s3`.
#[test]
fn denied_object_counts_as_missing_if_it_is_not_listed() {
    let s3 = S3::start();
    s3.quirks.denies_absent.store(true, Ordering::Relaxed);
    let backup = uninitialized_fixture(&s3);

    backup.run(&["snapshot", "list"]).ends_with(10).saying(wording("repository.missing"));
    backup.run(&["init", "--recipient", &backup.recipient()]).ok();
    import(&backup).ok();
    backup.run(&["verify", "latest", "--level", "content"]).ok();
    backup.run(&["audit"]).ok();
    backup.run(&["prune", "--keep-last", "1"]).ok();

    // An object that exists but cannot be read is still reported as denied.
    s3.quirks.refuse(Some(Refusal {
        method: Some(Method::GET),
        part: "etcdr.json",
        status: 403,
        code: "AccessDenied",
        more: "",
    }));
    backup.run(&["snapshot", "list"]).ends_with(1).saying(wording("storage.denied"));
}
