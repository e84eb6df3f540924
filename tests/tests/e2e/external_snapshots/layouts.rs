//! The archives and buckets that other tools write are read as they are.

use std::fs;

use etcdr_tests::source::Source;
use etcdr_tests::{skip, versions};

use super::{THEN, codes, gzip, now, packed, place, put, put_at, report, rows, snapshot, zip};

#[test]
#[ignore = "extended: unpacks eight archives twice"]
fn archives_are_read_from_a_folder_as_a_file_and_by_an_import() {
    if !skip::has_tools(&["tar"]) {
        return;
    }
    let ((place, folder), source) = (place(), Source::of(versions::newest()));
    let (bytes, mut raw) = (source.bytes(), fs::read(&source.raw).unwrap());
    // More extents than the four that a GNU header has room for.
    for _ in 0..30 {
        raw.extend([[0; 8192], [7; 8192]].concat());
    }
    let sparse = |format: &str| {
        let script = format!(
            "mkdir -p member/snap member/wal; cp --sparse=always db member/snap/db; \
             truncate -s 1M member/wal/0.wal; tar {format} -Sc member | gzip -1"
        );
        packed(&script, &raw)
    };
    let (state, snapshot) = ("/etc/kubernetes/x.rkestate", "/backup/x");
    let cases = [
        ("2024-04-19T03:49:23Z_etcd.zip", zip(&[(snapshot, &bytes), (state, b"{}")])),
        ("state-first.zip", zip(&[(state, b"{}"), (snapshot, &bytes)])),
        ("gnu.tgz", sparse("--format=gnu")),
        ("pax-0.0.tgz", sparse("--format=posix --sparse-version=0.0")),
        ("pax-0.1.tgz", sparse("--format=posix --sparse-version=0.1")),
        ("pax-1.0.tgz", sparse("--format=posix --sparse-version=1.0")),
        ("sum.tar", packed("mv db snapshot.db; : >snapshot.db.sha256; tar -c snapshot.*", &bytes)),
        ("dot.tgz", packed("mkdir -p d/member/snap; mv db d/member/snap; tar -C d -cz .", &raw)),
    ];
    let revision = source.load.revision;
    for (name, archive) in cases {
        let path = put(&folder, name, &archive).display().to_string();
        assert_eq!(report(&place, &format!("verify {name}"), 0)["revision"], revision, "{name}");
        assert_eq!(report(&place, &format!("verify --file {path}"), 0)["revision"], revision);
    }

    // An import unpacks as `--file` does. A raw database has no checksum, which is a warning.
    for (name, code) in [("state-first.zip", 0), ("gnu.tgz", 3)] {
        let import = format!("snapshot import theirs/{name} --repository {}", place.repository);
        assert_eq!(report(&place, &import, code)["manifest"]["revision"], revision, "{name}");
    }
}

#[test]
fn deltas_chunks_and_metadata_are_not_snapshots() {
    let ((place, folder), bytes) = (place(), snapshot());
    let (full, delta) = (gzip(&bytes), gzip(b"[{\"etcdEvent\":{}}]"));
    let time = now() - 7200;
    let name = format!("v2/Full-00000000-00000004-{time}.gz");
    put_at(&folder, &name, &full, time);
    for (other, content) in [
        (format!("Incr-00000005-00000005-{}.gz", time + 60), &delta[..]),
        (format!("Incr-00000006-00000009-{}", time + 120), b"[{\"etcdEvent\":{}}]"),
        (format!("Full-00000000-00000009-{}.gz.chunk/0000000001", time + 180), &full[..1000]),
        (format!(".metadata/etcd-snapshot-a-{THEN}.zip"), b"{\"cluster\": \"a\"}"),
    ] {
        put_at(&folder, &format!("v2/{other}"), content, time + 600);
    }

    let list = report(&place, "snapshot list", 0);
    assert_eq!(rows(&list["files"], &["name"]), [name.as_str()]);
    assert_eq!(codes(&list), ["external.deltas_ignored"]);
    assert_eq!(report(&place, "verify latest", 0)["subject"], name);
    assert_eq!(report(&place, "audit --all-clusters", 0)["audits"][0]["totals"]["good"], 1);
    let status = report(&place, "status --all-clusters", 3);
    let problems = rows(&status["clusters"], &["cluster", "problems/0/kind", "problems/1/kind"]);
    assert_eq!(problems, ["v2 unproven"]);
}

#[test]
fn links_that_are_not_followed_are_reported() {
    let (place, folder) = place();
    put(&folder, "2024-04-19/a.db", &snapshot());
    std::os::unix::fs::symlink("2024-04-19", folder.join("current")).unwrap();
    assert_eq!(codes(&report(&place, "snapshot list", 0)), [""; 0]);

    for target in ["../keys", "unmounted/b.db"] {
        std::os::unix::fs::symlink(target, folder.join("link")).unwrap();
        assert_eq!(codes(&report(&place, "snapshot list", 0)), ["external.inaccessible"]);
        fs::remove_file(folder.join("link")).unwrap();
    }
}
