//! Tests for reading snapshots from compressed, encrypted and archived files.

use std::io::Write;
use std::path::PathBuf;

use etcdr_schemas::{Diagnose as _, ExitCode};
use tempfile::TempDir;

use super::*;

fn payload() -> Vec<u8> {
    let lines = (0..200_000u32).map(|n| format!("/registry/pods/default/pod-{n}\n"));
    lines.collect::<String>().into_bytes()
}

fn gzip(data: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(data).unwrap();
    encoder.finish().unwrap()
}

fn zlib(data: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(data).unwrap();
    encoder.finish().unwrap()
}

fn build_tar(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut builder = ::tar::Builder::new(Vec::new());
    for (name, data) in files {
        let mut header = ::tar::Header::new_ustar();
        header.set_size(data.len() as u64);
        header.set_mode(0o600);
        builder.append_data(&mut header, name, *data).unwrap();
    }
    builder.into_inner().unwrap()
}

fn build_zip(files: &[(&str, &[u8])]) -> Vec<u8> {
    let mut writer = ::zip::ZipWriter::new(Cursor::new(Vec::new()));
    for (name, data) in files {
        writer.start_file(*name, ::zip::write::SimpleFileOptions::default()).unwrap();
        writer.write_all(data).unwrap();
    }
    writer.finish().unwrap().into_inner()
}

struct TestDir(TempDir);

impl TestDir {
    fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    fn write_file(&self, data: &[u8]) -> PathBuf {
        let path = self.0.path().join("given");
        std::fs::write(&path, data).unwrap();
        path
    }

    fn unpack(&self, data: &[u8]) -> Result<Vec<u8>> {
        unpack_file(&self.write_file(data), &Identities::none())
    }
}

fn unpack_file(path: &Path, identities: &Identities) -> Result<Vec<u8>> {
    let mut content = Vec::new();
    for chunk in open_with(path, identities)? {
        let chunk = chunk.map_err(|error| FileToUnpack { path, identities }.read_error(error))?;
        content.extend_from_slice(&chunk);
    }
    Ok(content)
}

#[test]
fn all_supported_formats_yield_same_content() {
    let dir = TestDir::new();
    let data = payload();
    let zst = zstd::encode_all(data.as_slice(), 3).unwrap();
    let data_dir: [(&str, &[u8]); 3] = [
        ("infra0/member/wal/0000000000000000-0000000000000000.wal", b"wal"),
        ("infra0/member/snap/0000000000000002-0000000000000003.snap", b"raft"),
        ("infra0/member/snap/db", &data),
    ];
    let cases = [
        ("plain", data.clone()),
        ("gz", gzip(&data)),
        ("two gzip members", [gzip(&data[..1000]), gzip(&data[1000..])].concat()),
        ("zst", zst.clone()),
        ("zlib", zlib(&data)),
        ("tar of zlib", build_tar(&[("Full-00000000-00000012-1668000000.zlib", &zlib(&data))])),
        ("zip", build_zip(&[("snapshot.db", &data)])),
        ("zip of zst", build_zip(&[("readme.txt", b"hello"), ("etcd.db.zst", &zst)])),
        ("tar", build_tar(&[("backup/etcd.db", &data), ("backup/README", b"x")])),
        ("tar.gz of a data dir", gzip(&build_tar(&data_dir))),
        ("tar.zst", zstd::encode_all(build_tar(&data_dir).as_slice(), 1).unwrap()),
        ("tar.gz of zst", gzip(&build_tar(&[("snapshot-1.db.zst", &zst)]))),
        ("zip of a data dir", build_zip(&data_dir)),
        ("empty", Vec::new()),
        ("one byte", vec![7]),
    ];

    for (name, file) in cases {
        let expected: &[u8] = match name {
            "empty" => &[],
            "one byte" => &[7],
            _ => &data,
        };
        assert!(dir.unpack(&file).unwrap() == expected, "{name}");
    }
}

#[test]
fn encrypted_file_opens_only_with_matching_key() {
    let dir = TestDir::new();
    let data = payload();
    let pair = crate::keys::generate();
    let recipients = crate::Recipients::parse(&[&pair.recipient]).unwrap();
    let mut writer = recipients.encryptor().unwrap().wrap_output(Vec::new()).unwrap();
    writer.write_all(&zstd::encode_all(data.as_slice(), 1).unwrap()).unwrap();
    let path = dir.write_file(&writer.finish().unwrap());

    let matching_key = Identities::parse(&pair.identity_file, "x").unwrap();
    assert!(unpack_file(&path, &matching_key).unwrap() == data);
    let other_key = Identities::parse(&crate::keys::generate().identity_file, "x").unwrap();
    assert!(matches!(unpack_file(&path, &other_key), Err(Error::WrongIdentity { .. })));
    assert!(matches!(open(&path), Err(Error::NoIdentity { .. })));
}

/// These files may contain an intact snapshot, so they must not be reported as damaged.
#[test]
fn unsupported_formats_are_named_in_error() {
    let dir = TestDir::new();
    let cases: [(&[u8], &str); 24] = [
        (b"\xfd7zXZ\0\0\x04", "xz -d"),
        (b"\x5d\0\0\x80\0\xff", "xz -d"),
        (b"BZh91AY&SY\x01", "bzip2 -d"),
        (b"BZh9\x17rE8P\x90\0", "bzip2 -d"),
        (b"LZIP\x01", "lzip -d"),
        (b"\x89LZO\0\r\n\x1a\n", "lzop -d"),
        (b"\x04\x22\x4d\x18\x64", "lz4 -d"),
        (b"\x02\x21\x4c\x18", "lz4 -d"),
        (b"\xff\x06\0\0sNaPpY", "snappy"),
        (b"\x1f\x9d\x90", "gzip -d"),
        (b"7z\xbc\xaf\x27\x1c", "7z x"),
        (b"Rar!\x1a\x07\x01\0", "unrar"),
        (b"LUKS\xba\xbe\0\x02", "cryptsetup"),
        (b"Salted__12345678", "openssl"),
        (b"-----BEGIN PGP MESSAGE-----", "gpg -d"),
        (b"\x85\x01\x0c\x03abcdefgh", "gpg -d"),
        (b"\x8c\x0d\x04\x09\x03", "gpg -d"),
        (b"-----BEGIN AGE ENCRYPTED FILE-----", "age -d"),
        (b"-----BEGIN CERTIFICATE-----", "certificate"),
        (b"SQLite format 3\0", "SQLite"),
        (b"version https://git-lfs.github.com/spec/v1\n", "git lfs pull"),
        (b"\xef\xbb\xbf\n<!DOCTYPE html><html>", "HTML"),
        (b"<?xml version=\"1.0\"?><Error><Code>AccessDenied", "XML"),
        (b"{\n  \"message\": \"Not found\"}", "JSON"),
    ];
    for (head, expected_text) in cases {
        let file = [head, &[7; 600]].concat();
        for packed in [file.clone(), gzip(&file), build_tar(&[("a.db", &file)])] {
            let error = dir.unpack(&packed).unwrap_err();
            assert!(matches!(&error, Error::Archive { .. }), "{expected_text}: {error}");
            assert!(error.to_string().contains(expected_text), "{expected_text}: {error}");
            assert_eq!(error.exit_code(), ExitCode::Failed, "{error}");
        }
    }

    // A database starts with the ID of its first page, so even a corrupt one matches no format.
    for first in 0..=255 {
        let mut page = [0; 4096];
        page[10] = first;
        assert!(dir.unpack(&page).unwrap() == page);
    }
}

#[test]
fn ambiguous_archives_are_rejected() {
    let dir = TestDir::new();
    for files in [
        [("a.db", b"1".as_slice()), ("b.db", b"2")],
        [("x/member/snap/db", b"1"), ("y/member/snap/db", b"2")],
        [("notes.txt", b"1"), ("more.txt", b"2")],
    ] {
        for file in [build_tar(&files), build_zip(&files), gzip(&build_tar(&files))] {
            let error = dir.unpack(&file).unwrap_err();
            assert!(matches!(&error, Error::Archive { .. }), "{error}");
        }
    }
    assert!(matches!(dir.unpack(&build_zip(&[])), Err(Error::Archive { .. })));
}

/// Returns bytes that start like a bbolt database.
fn database() -> Vec<u8> {
    [&[0; 16][..], &0xED0C_DAED_u32.to_le_bytes(), &[7; 1004]].concat()
}

#[test]
fn entry_with_bolt_magic_is_chosen() {
    type Case<'a> = (&'a [(&'a str, &'a [u8])], Option<&'a [u8]>);
    let dir = TestDir::new();
    let db = database();
    let cases: [Case<'_>; 7] = [
        (&[("backup/x_etcd", &db), ("etc/kubernetes/x_etcd.rkestate", b"{}")], Some(&db)),
        (&[("etc/kubernetes/snapshot.rkestate", b"{}"), ("backup/snapshot", &db)], Some(&db)),
        (&[("snapshot.db", &db), ("snapshot.db.sha256", b"0"), ("._snapshot.db", b"0")], Some(&db)),
        (&[("pki/ca.crt", b"1"), ("pki/ca.key", b"2"), ("dump", &db)], Some(&db)),
        // The engine reports a corrupt snapshot.
        (&[("backup/x_etcd", b"corrupt"), ("x_etcd.rkestate", b"{}")], Some(b"corrupt")),
        (&[("new.db", b"corrupt"), ("old.db", &db)], None),
        (&[("a", &db), ("b", &db)], None),
    ];
    for (files, expected) in cases {
        for archive in [build_zip(files), gzip(&build_tar(files))] {
            assert_eq!(dir.unpack(&archive).ok().as_deref(), expected, "{}", files[0].0);
        }
    }
}

/// Returns a database whose meta pages name root pages with these buckets.
fn database_with_buckets(roots: [&[&str]; 2]) -> Vec<u8> {
    let mut pages = [[0; 512]; 4];
    let mut write = |page: usize, offset: usize, bytes: &[u8]| {
        pages[page][offset..][..bytes.len()].copy_from_slice(bytes);
    };
    let byte = |number: usize| u8::try_from(number).unwrap();
    for (meta, buckets) in roots.into_iter().enumerate() {
        let root = meta + 2;
        write(meta, 16, &0xED0C_DAED_u32.to_le_bytes());
        write(meta, 24, &512_u32.to_le_bytes());
        write(meta, 32, &[byte(root)]);
        write(root, 8, &[2, 0, byte(buckets.len())]);
        for (element, name) in (16..).step_by(16).zip(buckets) {
            write(root, element + 4, &[100, 0, 0, 0, byte(name.len())]);
            write(root, element + 100, name.as_bytes());
        }
    }
    pages.concat()
}

#[test]
fn database_of_a_member_gives_way_to_a_snapshot_only_if_it_has_no_keys() {
    let dir = TestDir::new();
    let snapshot = database();
    let keyless = database_with_buckets([&["cluster", "members", "meta"], &[]]);
    let with_keys = database_with_buckets([&["alarm", "key"], &["alarm", "key"]]);
    let with_new_keys = database_with_buckets([&[], &["key", "meta"]]);
    let zeroed_root = [&keyless[..1024], &[0; 1024]].concat();

    // The directory, its database, the name of the snapshot beside it, and the chosen bytes.
    let cases: [(&str, &[u8], &str, &[u8]); 8] = [
        ("etcd-2024-04-19_03:00:00/", &keyless, "snapshot.db", &snapshot),
        ("etcd-2024-04-19-03-00-00/", &keyless, "snapshot.db", &snapshot),
        ("", &keyless, "dump", &snapshot),
        ("etcd-2024-04-19_03:00:00/", &with_keys, "snapshot.db", &with_keys),
        ("d/", &with_new_keys, "snapshot.db", &with_new_keys),
        ("d/", &zeroed_root, "snapshot.db", &zeroed_root),
        ("d/", &keyless[..1100], "snapshot.db", &keyless[..1100]),
        ("d/", &keyless, "._snapshot.db", &keyless),
    ];
    for (index, (directory, member, name, expected)) in cases.into_iter().enumerate() {
        let names = ["member/snap/db", name].map(|name| format!("{directory}{name}"));
        let files = [(&*names[0], member), (&*names[1], &*snapshot)];
        for archive in [build_zip(&files), gzip(&build_tar(&files))] {
            assert!(dir.unpack(&archive).unwrap() == expected, "case {index}");
        }
    }
}

/// Builds a tar with one sparse file in the PAX format 1.0, from its `map` and its `stored` bytes.
fn sparse_tar(size: u64, map: &str, stored: &[u8]) -> Vec<u8> {
    let size = size.to_string();
    let records = [("GNU.sparse.major", b"1".as_slice()), ("GNU.sparse.realsize", size.as_bytes())];
    let mut builder = ::tar::Builder::new(Vec::new());
    builder.append_pax_extensions(records).unwrap();
    let mut data = map.as_bytes().to_vec();
    data.resize(512, 0);
    data.extend(stored);
    let mut header = ::tar::Header::new_ustar();
    header.set_size(data.len() as u64);
    builder.append_data(&mut header, "db", data.as_slice()).unwrap();
    builder.into_inner().unwrap()
}

#[test]
fn holes_read_as_zeroes_and_corrupt_sparse_maps_are_errors() {
    let dir = TestDir::new();
    let cases: [(&str, Option<&[u8]>); 8] = [
        ("3\n1\n2\n5\n1\n8\n0\n", Some(b"\0ab\0\0c\0\0")),
        ("2\n0\n1\n6\n2\n", Some(b"a\0\0\0\0\0bc")),
        ("2\n4\n2\n5\n1\n", None),
        ("1\n6\n3\n", None),
        ("1\n0\n2\n", None),
        ("1\n18446744073709551615\n3\n", None),
        ("18446744073709551615\n0\n3\n", None),
        ("x\n", None),
    ];
    for (map, expected) in cases {
        assert_eq!(dir.unpack(&sparse_tar(8, map, b"abc")).ok().as_deref(), expected, "{map:?}");
    }
}

#[test]
#[ignore = "extended: reads 512 MiB of zeroes"]
fn holes_count_towards_the_unpacking_limit() {
    let dir = TestDir::new();
    let path = dir.write_file(&sparse_tar(u64::MAX, "1\n0\n3\n", b"abc"));
    let error = open(&path).unwrap().take(1024).find_map(Result::err).unwrap();
    assert!(matches!(read_error(&path, error), Error::Archive { .. }));
}

#[test]
fn only_the_extended_timestamp_of_a_zip_is_utc() {
    let mut zip = build_zip(&[("a.db", b"x")]);
    let head = Head::from_first_bytes(&zip);
    assert_eq!((head.time, head.local_time.is_some()), (None, true));

    let field = [&b"UT\x05\0\x01"[..], &1_713_498_563_u32.to_le_bytes()].concat();
    zip[28] = 9;
    zip.splice(34..34, field);
    assert_eq!(Head::from_first_bytes(&zip).time.map(|time| time.timestamp()), Some(1_713_498_563));
}

#[test]
fn path_traversal_in_entry_name_writes_nothing() {
    let dir = TestDir::new();
    let data = dir.unpack(&build_zip(&[("../../../tmp/evil.db", b"content")])).unwrap();
    assert_eq!(data, b"content");
    let entries: Vec<_> = std::fs::read_dir(dir.0.path()).unwrap().collect();
    assert_eq!(entries.len(), 1);
}

#[test]
fn truncation_is_not_inferred_from_the_text_of_an_error() {
    let dir = TestDir::new();
    let payload = payload();
    for file in [gzip(&payload), build_zip(&[("snapshot.db", &payload)])] {
        let error = dir.unpack(&file[..file.len() / 2]).unwrap_err();
        assert!(is_truncated(&error), "{error}");
    }

    assert!(!is_truncated(&Error::damaged("a.zip", "the entry `it ends early` is corrupt")));
}

#[test]
fn truncated_files_fail_at_any_length() {
    let dir = TestDir::new();
    let data = &payload()[..100_000];
    let files = [
        gzip(data),
        zstd::encode_all(data, 3).unwrap(),
        build_zip(&[("a.db", data)]),
        gzip(&build_tar(&[("a.db", data)])),
    ];
    for file in files {
        for part in 1..40 {
            let length = file.len() * part / 40;
            match dir.unpack(&file[..length]) {
                Err(_) => {}
                // A file that is too short to recognize is returned as is, for the engine to
                // reject.
                Ok(content) => assert!(content == file[..length], "{length}"),
            }
        }
    }
}

#[test]
fn flipped_bytes_are_detected() {
    let dir = TestDir::new();
    let data = &payload()[..50_000];
    for file in [gzip(data), build_zip(&[("a.db", data)]), zstd::encode_all(data, 3).unwrap()] {
        for offset in (0..file.len()).step_by(97) {
            let mut corrupt = file.clone();
            corrupt[offset] ^= 0x20;
            if let Ok(content) = dir.unpack(&corrupt) {
                let harmless = content == data || content == corrupt;
                // `encode_all` writes zstd frames without a checksum, so corruption can go
                // unnoticed.
                assert!(harmless || corrupt.starts_with(&[0x28, 0xb5]), "byte {offset}");
            }
        }
    }
}

#[test]
fn decompression_bomb_is_read_lazily() {
    let dir = TestDir::new();
    let zeros = io::repeat(0).take(1 << 30);
    let path = dir.write_file(&zstd::encode_all(zeros, 1).unwrap());
    assert!(std::fs::metadata(&path).unwrap().len() < 200_000);
    let bytes_read: u64 =
        open(&path).unwrap().take(3).map(|chunk| chunk.unwrap().len() as u64).sum();
    assert_eq!(bytes_read, 3 << 20);
}

/// With nested compression, a 2 KB file would take 13 seconds to read without the limit.
#[test]
#[ignore = "extended: slow"]
fn output_is_bounded_by_file_size() {
    let dir = TestDir::new();
    let zeros = |size: u64| {
        let mut header = ::tar::Header::new_ustar();
        header.set_path("a.db").unwrap();
        header.set_size(size);
        header.set_cksum();
        let content = io::repeat(0).take(size);
        zstd::encode_all(Cursor::new(header.as_bytes()).chain(content), 1).unwrap()
    };

    let bomb = gzip(&gzip(&zeros(1 << 30)));
    assert!(bomb.len() < 20_000, "{}", bomb.len());
    let error = dir.unpack(&bomb).unwrap_err();
    assert!(error.to_string().contains("suspiciously large for a backup"), "{error}");

    // A plausible database that consists of zeros is still accepted.
    assert_eq!(dir.unpack(&zeros(100 << 20)).unwrap().len(), 100 << 20);
}

/// An extension header may declare a name that is gigabytes long.
#[test]
fn long_names_in_a_tar_are_read_within_a_limit() {
    let dir = TestDir::new();
    let extension = |kind, size: u64| {
        let mut header = ::tar::Header::new_gnu();
        header.set_path("././@LongLink").unwrap();
        header.set_entry_type(kind);
        header.set_size(size);
        header.set_cksum();
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(header.as_bytes()).unwrap();
        io::copy(&mut io::repeat(b'a').take(1 << 20), &mut encoder).unwrap();
        encoder.finish().unwrap()
    };
    for kind in [::tar::EntryType::GNULongName, ::tar::EntryType::XHeader] {
        for size in [1 << 20, 1 << 33] {
            let error = dir.unpack(&extension(kind, size)).unwrap_err();
            assert!(error.to_string().contains("too long"), "{error}");
        }
    }

    // A name that is too long for a plain header selects an entry like any other name.
    let long = format!("{}/member/snap/db", "d".repeat(200));
    let mut builder = ::tar::Builder::new(Vec::new());
    for (name, data) in [(long.as_str(), b"right"), ("other/db", b"wrong")] {
        let mut header = ::tar::Header::new_gnu();
        header.set_size(5);
        header.set_mode(0o600);
        builder.append_data(&mut header, name, &data[..]).unwrap();
    }
    assert_eq!(dir.unpack(&builder.into_inner().unwrap()).unwrap(), b"right");
}

#[test]
fn too_many_layers_and_missing_file_are_errors() {
    let dir = TestDir::new();
    let mut file = b"x".to_vec();
    for _ in 0..=MAX_FORMAT_LAYERS {
        file = gzip(&file);
    }
    assert!(matches!(dir.unpack(&file), Err(Error::Archive { .. })));

    let missing = open(&dir.0.path().join("nothing")).unwrap_err();
    assert!(missing.to_string().contains("nothing"), "{missing}");
}
