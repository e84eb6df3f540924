//! A restore accepts snapshot files, raw copies of a database, and archives of both.

use std::io::Cursor;
use std::ops::ControlFlow;
use std::path::PathBuf;

use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::bolt::writer::Writer;
use etcdr_restore_engine::local::LocalFile;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::oracle::ClusterContents;
use etcdr_tests::process::{command, notice_text, run_to_exit};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::test_each_version;
use etcdr_tests::versions::{self, EtcdVersion};
use etcdr_tests::wording::wording;
use sha2::{Digest as _, Sha256};

use crate::{
    assert_nothing_restored, boot_restored, one_member_layout, reported_hash_kv, restore,
    try_restore,
};

/// Runs a shell script in the fixture's directory, with the snapshot file as `$1` and the raw
/// database as `$2`.
fn run_script(backup: &BackupFixture, script: &str, source: &SourceSnapshot) {
    let mut shell = command("/bin/sh");
    shell
        .args(["-euc", script, "sh"])
        .arg(&source.file)
        .arg(&source.raw_db)
        .current_dir(backup.dir());
    run_to_exit(&mut shell, &[]).assert_ok();
}

fn raw_database_copy_is_restored_and_boots(version: &EtcdVersion) {
    let source = SourceSnapshot::for_version(version);
    let backup = BackupFixture::without_repository();
    let raw = backup.path("live/member/snap/db");
    std::fs::create_dir_all(PathBuf::from(&raw).parent().unwrap()).unwrap();
    std::fs::copy(&source.raw_db, &raw).unwrap();

    let members = one_member_layout(&backup);
    let receipt = restore(&backup, &["--file", &raw], &members, &["--bump-revision", "0"]);
    assert_eq!(reported_hash_kv(&receipt), source.hash_kv);
    notice_text(&receipt, "restore.raw_database");
    assert_eq!(boot_restored(version, members).hash_kv(source.workload.revision), [source.hash_kv]);
}
test_each_version!(raw_database_copy_is_restored_and_boots);

#[test]
fn compressed_files_and_tarballs_are_restored_directly() {
    let source = SourceSnapshot::for_version(versions::newest());
    let backup = BackupFixture::without_repository();
    run_script(
        &backup,
        "gzip -c \"$1\" > a.db.gz; cp \"$1\" snapshot.db; tar -czf b.tar.gz snapshot.db",
        &source,
    );
    run_script(
        &backup,
        "mkdir -p member/snap; cp \"$2\" member/snap/db; tar -czf c.tar.gz member",
        &source,
    );

    for (index, name) in ["a.db.gz", "b.tar.gz", "c.tar.gz"].iter().enumerate() {
        let mut members = one_member_layout(&backup);
        members[0].data_dir = PathBuf::from(backup.path(&format!("restored-{index}/m0")));
        let file = backup.path(name);
        let receipt = restore(&backup, &["--file", &file], &members, &["--bump-revision", "0"]);
        assert_eq!(reported_hash_kv(&receipt), source.hash_kv, "{name}");
    }
}

#[test]
fn invalid_snapshot_files_are_rejected_and_nothing_is_written() {
    let source = SourceSnapshot::for_version(versions::newest());
    let bytes = source.bytes();
    let mut flipped = bytes.clone();
    let middle = flipped.len() / 2;
    flipped[middle] ^= 1;
    let random = etcdr_tests::workload::Rng(9).bytes(100_000);
    let cases: [(&str, &[u8]); 7] = [
        ("empty", &[]),
        ("random", &random),
        ("zeros", &[0; 65_536]),
        ("truncated", &bytes[..bytes.len() - 5000]),
        ("without its last byte", &bytes[..bytes.len() - 1]),
        ("two pages only", &bytes[..8192]),
        ("one bit flipped", &flipped),
    ];

    for (description, content) in cases {
        let backup = BackupFixture::new();
        let file = backup.path("given.db");
        std::fs::write(&file, content).unwrap();
        let output = try_restore(&backup, &["--file", &file], &one_member_layout(&backup), &[])
            .assert_code(20);
        assert!(output.stderr.len() > 40, "{description}: {}", output.stderr);
        assert_nothing_restored(&backup);
        backup.run(&["verify", "--file", &file, "--level", "structure"]).assert_code(20);
        backup.run(&["snapshot", "import", &file]).assert_code(20);
        assert_eq!(backup.object_keys(), ["etcdr.json"], "{description}");
    }
}

/// Reporting an unsupported format as corrupt could make a user discard an intact backup. Instead,
/// the error names the tool that unpacks the file, or identifies the file as a web page.
#[test]
fn unsupported_formats_are_identified_and_not_reported_as_corrupt() {
    let backup = BackupFixture::new();
    let cases: [(&[u8], &str); 5] = [
        (b"\xfd7zXZ\0\0\x04", "xz -d"),
        (b"BZh91AY&SY", "bzip2 -d"),
        (b"LUKS\xba\xbe\0\x01", "cryptsetup"),
        (b"-----BEGIN PGP MESSAGE-----", "gpg -d"),
        (b"<html><body>403 Forbidden</body></html>", wording("file.web-page")),
    ];

    let file = backup.path("given.db");
    for (content, hint) in cases {
        std::fs::write(&file, content).unwrap();
        for args in [
            &["inspect", &file][..],
            &["snapshot", "status", &file],
            &["snapshot", "import", &file],
            &["verify", "--file", &file],
        ] {
            backup.run(args).assert_code(1).assert_stderr(hint);
        }
        try_restore(&backup, &["--file", &file], &one_member_layout(&backup), &[])
            .assert_code(1)
            .assert_stderr(hint);
    }
    assert_nothing_restored(&backup);
}

/// A single downloaded object is enough to restore, even if the rest of the repository is lost.
#[test]
fn manually_downloaded_snapshot_data_is_readable_with_its_decryption_key() {
    let source = SourceSnapshot::for_version(versions::newest());
    let mut backup = BackupFixture::new();
    backup.run(&["snapshot", "import", &source.file.display().to_string()]).assert_ok();
    let images = backup.object_keys().into_iter().filter(|key| key.ends_with(".age"));
    let image = backup.object_path(&images.collect::<Vec<_>>()[0]);
    let file = backup.path("fetched.zst.age");
    std::fs::copy(image, &file).unwrap();

    let commands = [
        &["inspect", &file][..],
        &["snapshot", "status", &file],
        &["verify", "--file", &file],
        &["verify", "--file", &file, "--level", "semantic"],
    ];
    for args in commands {
        backup.run(args).assert_ok();
    }
    backup.run(&["snapshot", "import", &file]).assert_ok();

    let receipt = restore(
        &backup,
        &["--file", &file],
        &one_member_layout(&backup),
        &["--bump-revision", "0"],
    );
    assert_eq!(reported_hash_kv(&receipt), source.hash_kv);

    backup.unset_env("ETCDR_IDENTITY");
    backup
        .run(&["snapshot", "import", &file])
        .assert_code(12)
        .assert_stderr(wording("key.no-identity"));
    for args in commands {
        backup.run(args).assert_code(12).assert_stderr(wording("key.no-identity"));
    }
}

#[test]
fn missing_file_is_named_in_the_error() {
    let backup = BackupFixture::new();
    let file = backup.path("no-such-file.db");
    for args in [&["verify", "--file", &file][..], &["snapshot", "import", &file]] {
        backup.run(args).assert_code(1).assert_stderr("no-such-file.db");
    }
    let output = try_restore(&backup, &["--file", &file], &one_member_layout(&backup), &[]);
    output.assert_code(1).assert_stderr("no-such-file.db");
    assert_nothing_restored(&backup);
}

/// Rewrites the source's snapshot as a host with another page size would have written it, including
/// the trailing checksum.
fn with_page_size(source: &SourceSnapshot, page_size: u32) -> Vec<u8> {
    let db = Db::open(LocalFile::open(&source.file).unwrap()).unwrap();
    let mut writer = Writer::create(Cursor::new(Vec::new()), page_size).unwrap();
    for bucket in db.buckets().unwrap() {
        writer.bucket(&bucket.name).unwrap();
        db.scan(&bucket, &mut |key, value| {
            writer.row(key, value)?;
            Ok(ControlFlow::Continue(()))
        })
        .unwrap();
    }

    let mut bytes = writer.finish().unwrap().into_inner();
    let digest = Sha256::digest(&bytes);
    bytes.extend_from_slice(&digest);
    bytes
}

#[test]
#[ignore = "extended: slow"]
fn snapshot_with_a_different_page_size_boots() {
    let version = versions::newest();
    let source = SourceSnapshot::for_version(version);
    for page_size in [1024, 16_384, 65_536] {
        let backup = BackupFixture::new();
        let file = backup.path("other.db");
        std::fs::write(&file, with_page_size(&source, page_size)).unwrap();
        backup.run(&["snapshot", "import", &file]).assert_ok();
        backup.run(&["verify", "latest", "--level", "structure"]).assert_ok();

        let members = one_member_layout(&backup);
        let receipt = restore(&backup, &["latest"], &members, &["--bump-revision", "0"]);
        assert_eq!(reported_hash_kv(&receipt), source.hash_kv);

        let restored = boot_restored(version, members);
        assert_eq!(restored.hash_kv(source.workload.revision), [source.hash_kv], "{page_size}");
        source.contents.assert_same(&ClusterContents::read(&restored));
    }
}

mod timing {
    use super::*;

    /// A small file that expands to gigabytes is rejected as soon as it exceeds the size in the
    /// database's first page.
    #[test]
    #[ignore = "extended: slow"]
    fn decompression_bomb_is_rejected_early() {
        let source = SourceSnapshot::for_version(versions::newest());
        let backup = BackupFixture::new();
        // Concatenated gzip files form one stream, here with 3 GB of zeroes.
        let script = "head -c 30000000 /dev/zero | gzip -1 > zeroes.gz
            { gzip -1 < \"$1\"; for n in $(seq 100); do cat zeroes.gz; done; } > bomb.db.gz";
        run_script(&backup, script, &source);
        let file = backup.path("bomb.db.gz");

        let started = std::time::Instant::now();
        try_restore(&backup, &["--file", &file], &one_member_layout(&backup), &[]).assert_code(20);
        backup.run(&["snapshot", "import", &file]).assert_code(20);
        assert!(started.elapsed().as_secs() < 20, "it was unpacked: {:?}", started.elapsed());
        assert_nothing_restored(&backup);
        assert_eq!(backup.object_keys(), ["etcdr.json"]);
    }
}
