//! Archive formats and bucket layouts of other backup tools are read without conversion.

use std::fs;

use etcdr_tests::etcd::Cluster;
use etcdr_tests::process::{command, run_to_exit};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::{skip, versions};

use super::{
    SNAPSHOT_TIME, external_fixture, format_rows, gzip, notice_codes, pack_with_script, run_json,
    snapshot_bytes, unix_now, write_file, write_file_at, zip,
};

#[test]
#[ignore = "extended: unpacks eight archives twice"]
fn archives_are_read_from_a_directory_by_path_and_by_import() {
    if !skip::has_tools(&["tar"]) {
        return;
    }

    let (backup, dir) = external_fixture();
    let source = SourceSnapshot::for_version(versions::newest());
    let bytes = source.bytes();
    let mut raw = fs::read(&source.raw_db).unwrap();

    // Adds more sparse extents than the four that fit in a GNU tar header.
    for _ in 0..30 {
        raw.extend([[0; 8192], [7; 8192]].concat());
    }
    let sparse_tarball = |format: &str| {
        let script = format!(
            "mkdir -p member/snap member/wal; cp --sparse=always db member/snap/db; \
             truncate -s 1M member/wal/0.wal; tar {format} -Sc member | gzip -1"
        );
        pack_with_script(&script, &raw)
    };

    let state_entry = "/etc/kubernetes/x.rkestate";
    let snapshot_entry = "/backup/x";
    let cases = [
        ("2024-04-19T03:49:23Z_etcd.zip", zip(&[(snapshot_entry, &bytes), (state_entry, b"{}")])),
        ("state-first.zip", zip(&[(state_entry, b"{}"), (snapshot_entry, &bytes)])),
        ("gnu.tgz", sparse_tarball("--format=gnu")),
        ("pax-0.0.tgz", sparse_tarball("--format=posix --sparse-version=0.0")),
        ("pax-0.1.tgz", sparse_tarball("--format=posix --sparse-version=0.1")),
        ("pax-1.0.tgz", sparse_tarball("--format=posix --sparse-version=1.0")),
        (
            "sum.tar",
            pack_with_script("mv db snapshot.db; : >snapshot.db.sha256; tar -c snapshot.*", &bytes),
        ),
        (
            "dot.tgz",
            pack_with_script("mkdir -p d/member/snap; mv db d/member/snap; tar -C d -cz .", &raw),
        ),
    ];

    let revision = source.workload.revision;
    for (name, archive) in cases {
        let path = write_file(&dir, name, &archive).display().to_string();
        assert_eq!(run_json(&backup, &format!("verify {name}"), 0)["revision"], revision, "{name}");
        assert_eq!(run_json(&backup, &format!("verify --file {path}"), 0)["revision"], revision);
    }

    // An import extracts archives as `--file` does. A raw database has no checksum, so it causes a
    // warning.
    for (name, code) in [("state-first.zip", 0), ("gnu.tgz", 3)] {
        let import = format!("snapshot import theirs/{name} --repository {}", backup.repository);
        assert_eq!(run_json(&backup, &import, code)["manifest"]["revision"], revision, "{name}");
    }
}

#[test]
fn deltas_chunks_and_metadata_are_not_snapshots() {
    let (backup, dir) = external_fixture();
    let bytes = snapshot_bytes();
    let full = gzip(&bytes);
    let delta = gzip(b"[{\"etcdEvent\":{}}]");
    let time = unix_now() - 7200;
    let name = format!("v2/Full-00000000-00000004-{time}.gz");
    write_file_at(&dir, &name, &full, time);
    for (other_name, content) in [
        (format!("Incr-00000005-00000005-{}.gz", time + 60), &delta[..]),
        (format!("Incr-00000006-00000009-{}", time + 120), b"[{\"etcdEvent\":{}}]"),
        (format!("Full-00000000-00000009-{}.gz.chunk/0000000001", time + 180), &full[..1000]),
        (format!(".metadata/etcd-snapshot-a-{SNAPSHOT_TIME}.zip"), b"{\"cluster\": \"a\"}"),
    ] {
        write_file_at(&dir, &format!("v2/{other_name}"), content, time + 600);
    }

    let list = run_json(&backup, "snapshot list", 0);
    assert_eq!(format_rows(&list["files"], &["name"]), [name.as_str()]);
    assert_eq!(notice_codes(&list), ["external.deltas_ignored"]);
    assert_eq!(run_json(&backup, "verify latest", 0)["subject"], name);
    assert_eq!(run_json(&backup, "audit --all-clusters", 0)["audits"][0]["totals"]["good"], 1);
    let status = run_json(&backup, "status --all-clusters", 3);
    let problems =
        format_rows(&status["clusters"], &["cluster", "problems/0/kind", "problems/1/kind"]);
    assert_eq!(problems, ["v2 unproven"]);
}

#[test]
fn database_without_keys_beside_a_snapshot_is_ignored() {
    let (backup, dir) = external_fixture();
    let cluster = Cluster::new(versions::oldest(), 1, &backup.dir().join("live"));
    // The directories of Kubespray and KubeKey.
    let names = ["etcd-2024-04-19_03:00:00", "etcd-2024-04-19-04-00-00"];
    for name in names {
        cluster.put(name, "1");
        let mut v2 = command(versions::oldest().tool("etcdctl"));
        v2.env("ETCDCTL_API", "2").args(["backup", "--data-dir"]).arg(&cluster.members[0].data_dir);
        run_to_exit(v2.arg("--backup-dir").arg(dir.join(name)), &[]).assert_ok();
        cluster.ctl(&["snapshot", "save", &format!("{}/{name}/snapshot.db", dir.display())]);
    }

    let audit = run_json(&backup, "audit --warnings-ok", 0);
    assert_eq!([&audit["totals"]["good"], &audit["totals"]["damaged"]], [2, 0]);
    assert_eq!(run_json(&backup, "restore latest~1 --data-dir new", 0)["live_keys"], 1);

    if skip::has_tools(&["tar"]) {
        let tarball =
            pack_with_script(&format!("tar -C {} -cz ./{}", dir.display(), names[1]), b"");
        fs::write(backup.path("backup.tgz"), tarball).unwrap();
        assert_eq!(run_json(&backup, "verify --file backup.tgz", 0)["revision"], 3);
    }

    // Without its snapshot, the backup has failed. A database with keys counts in any directory.
    fs::remove_file(dir.join(names[1]).join("snapshot.db")).unwrap();
    run_json(&backup, "audit --warnings-ok", 20);
    let with_keys = &SourceSnapshot::for_version(versions::newest()).raw_db;
    fs::copy(with_keys, dir.join(names[0]).join("member/snap/db")).unwrap();
    assert_eq!(
        run_json(&backup, "snapshot list --warnings-ok", 0)["files"].as_array().unwrap().len(),
        3
    );
}

#[test]
fn symlinks_that_are_not_followed_are_reported() {
    let (backup, dir) = external_fixture();
    write_file(&dir, "2024-04-19/a.db", &snapshot_bytes());
    std::os::unix::fs::symlink("2024-04-19", dir.join("current")).unwrap();
    assert_eq!(notice_codes(&run_json(&backup, "snapshot list", 0)), [""; 0]);

    for target in ["../keys", "unmounted/b.db"] {
        std::os::unix::fs::symlink(target, dir.join("link")).unwrap();
        assert_eq!(notice_codes(&run_json(&backup, "snapshot list", 0)), ["external.inaccessible"]);
        fs::remove_file(dir.join("link")).unwrap();
    }
}
