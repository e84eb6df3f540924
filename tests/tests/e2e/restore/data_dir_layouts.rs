//! Restores that replace a data directory with a separate WAL directory or with mount points.
//! Afterward, etcd must start with its original command line.

use std::path::{Path, PathBuf};

use etcdr_tests::backup::{BackupFixture, files_under};
use etcdr_tests::etcd::{Cluster, ClusterSettings, TestMember};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions;
use etcdr_tests::wording::wording;

use crate::{boot_restored, run_in_namespace};

/// A key that exists only in the data directory that the restore replaces.
const OLD_KEY: &str = "/only/in/the/old/log";

fn snapshot_file() -> String {
    SourceSnapshot::for_version(versions::newest()).file.display().to_string()
}

/// Creates a stopped member whose data contains [`OLD_KEY`].
fn create_stopped_member(backup: &BackupFixture, wal_dir: Option<&str>) -> TestMember {
    let mut member = TestMember::new("m0", PathBuf::from(backup.path("d")));
    member.wal_dir = wal_dir.map(|dir| PathBuf::from(backup.path(dir)));
    let cluster =
        Cluster::from_members(versions::newest(), vec![member.clone()], ClusterSettings::default());
    cluster.put(OLD_KEY, "1");
    drop(cluster);
    member
}

fn restore_over_member(
    backup: &BackupFixture,
    member: &TestMember,
    extra_args: &[&str],
) -> etcdr_tests::process::CommandOutput {
    let file = snapshot_file();
    let data_dir = member.data_dir.display().to_string();
    let cluster = format!("m0={}", member.peer_url);
    let args = ["restore", "--file", &file, "--name", "m0", "--data-dir", &data_dir];
    backup.run(&[&args[..], &["--initial-cluster", &cluster, "--replace"], extra_args].concat())
}

/// With the old WAL left in place, etcd would replay it on the restored database and silently mix
/// the keys of both.
#[test]
fn separate_wal_directory_blocks_the_restore_until_it_is_specified() {
    let backup = BackupFixture::without_repository();
    let member = create_stopped_member(&backup, Some("ssd"));
    let before = files_under(Path::new(&backup.path("")));

    let output = restore_over_member(&backup, &member, &[]).assert_code(1);
    output
        .assert_stderr("--wal-dir")
        .assert_stderr(wording("restore.old-wal"))
        .assert_stderr(wording("restore.old-wal-safe"));
    assert_eq!(files_under(Path::new(&backup.path(""))), before);

    // After the rejected restore, the member still starts with all its data.
    let cluster = boot_restored(versions::newest(), vec![member.clone()]);
    assert!(cluster.ctl(&["get", OLD_KEY]).contains(OLD_KEY));
    drop(cluster);

    restore_over_member(&backup, &member, &["--wal-dir", &backup.path("ssd")]).assert_ok();
    let cluster = boot_restored(versions::newest(), vec![member]);
    assert_eq!(cluster.ctl(&["get", OLD_KEY]), "");
    let keys = cluster.ctl(&["get", "", "--prefix", "--keys-only"]);
    assert!(!keys.trim().is_empty(), "the snapshot's keys are there");

    let files = files_under(Path::new(&backup.path("")));
    assert!(files.iter().any(|path| path.starts_with("ssd.etcdr-moved-")), "{files:?}");
}

/// The target is a new data directory, but a running etcd uses the given WAL directory.
#[test]
fn wal_directory_in_use_is_not_moved() {
    let backup = BackupFixture::without_repository();
    let mut member = TestMember::new("m0", PathBuf::from(backup.path("d")));
    member.wal_dir = Some(PathBuf::from(backup.path("ssd")));
    let cluster =
        Cluster::from_members(versions::newest(), vec![member.clone()], ClusterSettings::default());

    let other = TestMember { data_dir: PathBuf::from(backup.path("other")), ..member };
    let output = restore_over_member(&backup, &other, &["--wal-dir", &backup.path("ssd")]);
    output.assert_code(11).assert_stderr(wording("restore.target-in-use"));
    cluster.put(OLD_KEY, "2");
}

/// A description, the shell commands that set up the mounts, and whether the restore must be
/// rejected.
type MountCase = (&'static str, &'static str, bool);

/// Mount layouts for the old data directory `d`. `disk A` moves the contents of A to a new file
/// system that is mounted at A. `bind A B` moves the contents of B to A, and bind-mounts A at B.
const MOUNT_CASES: [MountCase; 10] = [
    ("a disk for the log", "disk d/member/wal", false),
    ("a directory of one disk for the log", "bind ssd d/member/wal", false),
    ("a disk for the database", "disk d/member/snap", false),
    ("a disk for member", "disk d/member", false),
    ("a disk for all", "disk d", false),
    ("a directory of one disk for all", "bind real d", false),
    ("a disk for all and one for the log", "disk d; disk d/member/wal", false),
    ("something else mounted inside", "mkdir d/member/more; disk d/member/more", true),
    ("something else mounted beside member", "mkdir d/more; disk d/more", false),
    (
        "the database is a mount",
        "touch db; mount --bind d/member/snap/db db && \
       mount --bind db d/member/snap/db",
        true,
    ),
];

/// Returns a shell script that sets up `mounts`, restores, starts etcd, and prints its keys.
fn mount_and_restore_script(mounts: &str, member: &TestMember, etcd_bin_dir: &str) -> String {
    let file = snapshot_file();
    let peer = &member.peer_url;
    let client = format!("http://127.0.0.1:{}", etcdr_tests::etcd::free_port());
    format!(
        "
        PATH={etcd_bin_dir}:$PATH
        put_back() {{ cp -a kept/. \"$1\"/ || exit 98; }}
        disk() {{
            rm -rf kept; cp -a \"$1\" kept; find \"$1\" -mindepth 1 -delete
            mount -t tmpfs none \"$1\" || exit 99; put_back \"$1\"
        }}
        bind() {{
            rm -rf kept; cp -a \"$2\" kept; find \"$2\" -mindepth 1 -delete; mkdir \"$1\"
            mount --bind \"$1\" \"$2\" || exit 99; put_back \"$2\"
        }}
        {mounts} || exit 99
        mounts=$(grep -c \" $PWD/d\" /proc/self/mountinfo)
        \"$1\" restore --file {file} --name m0 --data-dir d --initial-cluster m0={peer} --replace \\
            -q >receipt || exit $?
        [ $mounts = $(grep -c \" $PWD/d\" /proc/self/mountinfo) ] || exit 97
        etcd --name m0 --data-dir d --initial-cluster m0={peer} --listen-peer-urls {peer} \\
            --initial-advertise-peer-urls {peer} --listen-client-urls {client} \\
            --advertise-client-urls {client} --unsafe-no-fsync >etcd.log 2>&1 &
        trap \"kill $!\" EXIT
        for try in $(seq 300); do
            etcdctl --endpoints {client} get '' --prefix --keys-only >found 2>/dev/null && break
            sleep 0.1
        done
        [ -s found ] || {{ cat etcd.log; exit 96; }}
        cat found; find d -path '*.etcdr-moved-*.wal'"
    )
}

#[test]
#[ignore = "extended: slow"]
fn restore_keeps_mounts_and_the_original_etcd_command_works() {
    let version = versions::newest();
    for (name, mounts, is_rejected) in MOUNT_CASES {
        let backup = BackupFixture::without_repository();
        let member = create_stopped_member(&backup, None);
        let script = mount_and_restore_script(mounts, &member, &version.dir.display().to_string());
        let Some(output) = run_in_namespace(&backup, &script) else { return };

        let stdout = output.stdout_text();
        if is_rejected {
            let output = output.assert_code(1);
            output
                .assert_stderr(wording("restore.mount-point"))
                .assert_stderr(wording("restore.unmount"));
        } else {
            assert_eq!(output.code, 0, "{name}: {} {stdout}", output.stderr);
            assert!(stdout.contains("/registry/"), "{name}: {stdout}");
            assert!(!stdout.contains(OLD_KEY), "{name}: the old log was replayed:\n{stdout}");
        }
    }
}

/// A rescue shell may have no `/proc`. Files are then written under a temporary name and renamed
/// when complete.
#[test]
fn files_are_written_without_proc() {
    let backup = BackupFixture::without_repository();
    let script = "mount -t tmpfs none /proc || exit 99; \"$1\" keygen --dir made";
    let Some(output) = run_in_namespace(&backup, script) else { return };
    assert_eq!(output.code, 0, "{}", output.stderr);

    let files = files_under(Path::new(&backup.path("made")));
    assert!(files.iter().all(|path| !path.contains("partial")) && files.len() >= 4, "{files:?}");
}

/// In a container, only the volume outlives the restore.
#[test]
fn volume_keeps_its_receipt_and_can_be_restored_again() {
    let backup = BackupFixture::without_repository();
    let script = format!(
        "mkdir volume root; mount -t tmpfs none root && mkdir root/etcd &&
        mount -o remount,ro root && mount --bind volume root/etcd || exit 99
        for run in 1 2; do
            \"$1\" restore --file {} --data-dir root/etcd --replace --owner 0:0 || exit
        done
        \"$1\" restore --file {0} --data-dir other --owner 1001:1001 || test ! -e other",
        snapshot_file()
    );
    let Some(output) = run_in_namespace(&backup, &script) else { return };
    let output = output.assert_ok();
    assert!(output.stdout_text().contains("root/etcd/.etcdr-receipt.txt"), "{}", output.stderr);
    assert!(backup.dir().join("volume/.etcdr-receipt.txt").is_file());
    assert!(!backup.dir().join("other").exists(), "an owner that cannot be set is an error");
}
