//! Compatibility with etcdctl and etcdutl: `snapshot save FILE`, `snapshot status FILE` and
//! `snapshot restore FILE` work without a repository, and behave like etcd's own tools.

mod flags;
mod interoperability;

use std::path::{Path, PathBuf};

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::certs::Certs;
use etcdr_tests::etcd::{Cluster, ClusterSettings, TestMember, initial_cluster};
use etcdr_tests::fleet::wait_until;
use etcdr_tests::oracle::ClusterContents;
use etcdr_tests::process::{CommandOutput, command, run_to_exit};
use etcdr_tests::proxy::{Fault, Proxy};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions::{EtcdVersion, newest};
use etcdr_tests::wording::wording;
use etcdr_tests::{test_each_version, workload};

use crate::{
    assert_nothing_restored, boot_restored, one_member_layout, run_in_namespace,
    three_member_layout,
};

/// Creates a fixture with no repository, decryption key or configuration set.
fn unconfigured_fixture() -> BackupFixture {
    let mut backup = BackupFixture::without_repository();
    backup.unset_env("ETCDR_REPOSITORY");
    backup.unset_env("ETCDR_IDENTITY");
    backup
}

/// Runs the etcd tool with the given name, such as `etcdctl` or `etcdutl`.
fn run_etcd_tool(version: &EtcdVersion, tool: &str, args: &[&str]) -> CommandOutput {
    let mut tool = command(version.tool(tool));
    run_to_exit(tool.args(args), &[])
}

/// Runs `etcdctl`. Since etcd 3.6, `snapshot status` belongs to `etcdutl`, which does not accept
/// `--endpoints`, so that command runs with `etcdutl` and without the flag.
fn run_etcdctl(version: &EtcdVersion, args: &[&str]) -> CommandOutput {
    if version.number < (3, 6, 0) || !args.contains(&"status") {
        return run_etcd_tool(version, "etcdctl", args);
    }

    let endpoints_position = args.iter().position(|word| *word == "--endpoints");
    let args = endpoints_position.map_or(args, |position| &args[position + 2..]);
    run_etcd_tool(version, "etcdutl", args)
}

/// Command lines for which etcdr and etcd's tools print the same text to stdout.
const COMPATIBLE_COMMANDS: [&str; 14] = [
    "--endpoints ENDPOINT snapshot save NEW",
    "--endpoints=ENDPOINT --dial-timeout 7s --command-timeout=20s -w json snapshot save NEW",
    "snapshot save NEW --endpoints ENDPOINT --insecure-skip-tls-verify --keepalive-time 2s",
    "--debug=false --keepalive-timeout=6s --insecure-transport snapshot save NEW --endpoints \
     ENDPOINT",
    "snapshot status FILE",
    "-w simple snapshot status FILE",
    "--endpoints ENDPOINT --write-out json snapshot status FILE",
    "--write-out=fields snapshot status FILE",
    "snapshot status FILE --write-out=json",
    "snapshot status FILE -w fields",
    "snapshot status RAW -w json",
    // Both tools reject the remaining commands.
    "snapshot status FILE -w nonsense",
    "snapshot status NONE",
    "--endpoints ENDPOINT snapshot save NONE/x.db",
];

/// Returns the words in the cells of a table, ignoring both ASCII and Unicode borders.
fn table_cells(table: &str) -> Vec<String> {
    let is_separator =
        |c: char| c.is_whitespace() || "+-|".contains(c) || ('\u{2500}'..'\u{2580}').contains(&c);
    table.split(is_separator).filter(|cell| !cell.is_empty()).map(str::to_owned).collect()
}

fn etcdctl_command_lines_print_the_same_output_with_etcdr(version: &EtcdVersion) {
    let mut backup = unconfigured_fixture();
    let cluster = Cluster::new(version, 1, &PathBuf::from(backup.path("live")));
    workload::write(&cluster, 7, 12);

    // Since 3.6, a save prints the storage version, which etcd sets some seconds after its start.
    let file = backup.path("file.db");
    let has_final_output = || {
        let output = cluster.ctl(&["snapshot", "save", &file]);
        version.number < (3, 6, 0) || output.contains("Server version")
    };
    wait_until("etcd has a storage version", has_final_output, || cluster.log());
    let source = SourceSnapshot::for_version(version);
    let raw = source.raw_db.display().to_string();
    let new_file = backup.path("new.db");
    let missing_path = backup.path("none");

    for line in COMPATIBLE_COMMANDS {
        let line = line
            .replace("ENDPOINT", cluster.endpoint())
            .replace("FILE", &file)
            .replace("RAW", &raw)
            .replace("NEW", &new_file)
            .replace("NONE", &missing_path);
        let args: Vec<&str> = line.split_whitespace().collect();

        let etcd_output = run_etcdctl(version, &args);
        let etcdr_output = backup.run(&args);
        assert_eq!(
            etcdr_output.code == 0,
            etcd_output.code == 0,
            "{line}\n{etcdr_output:?}\n{etcd_output:?}"
        );
        assert_eq!(etcdr_output.stdout_text(), etcd_output.stdout_text(), "{line}");
    }

    let table_args = ["-w", "table", "snapshot", "status", &file];
    let etcd_output = run_etcdctl(version, &table_args).assert_ok().stdout_text();
    assert_eq!(
        table_cells(&backup.run(&table_args).assert_ok().stdout_text()),
        table_cells(&etcd_output)
    );

    // `ETCDCTL_*` variables apply, and variables that are irrelevant to the command are ignored.
    backup.set_env("ETCDCTL_WRITE_OUT", "json");
    backup.set_env("ETCDCTL_INSECURE_SKIP_TLS_VERIFY", "true");
    backup.set_env("ETCDCTL_KEEPALIVE_TIME", "2s");
    let etcdr_output = backup.run(&["snapshot", "status", &file]).assert_ok().stdout_text();
    let etcd_output = run_etcdctl(version, &["-w", "json", "snapshot", "status", &file]);
    assert_eq!(etcdr_output, etcd_output.assert_ok().stdout_text());
}
test_each_version!(etcdctl_command_lines_print_the_same_output_with_etcdr);

/// Asserts that etcdr and etcd's own tool report the same status for a snapshot file.
fn assert_same_status(backup: &BackupFixture, version: &EtcdVersion, file: &str) {
    let tool = version.restore_tool();
    let tool = tool.file_name().unwrap().to_str().unwrap();
    let args = ["snapshot", "status", "-w", "json", file];
    let expected = run_etcd_tool(version, tool, &args).assert_ok().json();
    assert_eq!(backup.run(&args).assert_ok().json(), expected, "{}", version.text());

    let report = backup.run_json(&["snapshot", "status", file]);
    assert_eq!(report["hash"], expected["hash"], "{}", version.text());
    assert_eq!(report["revision"], expected["revision"]);
    assert_eq!(report["total_size"], expected["totalSize"]);
}

fn saved_file_has_the_same_status_as_with_etcd_tools(version: &EtcdVersion) {
    let mut backup = unconfigured_fixture();
    let cluster = Cluster::new(version, 1, &PathBuf::from(backup.path("live")));
    let load = workload::write(&cluster, 7, 12);
    backup.use_cluster(&cluster);

    let file = backup.path("backup.db");
    let report = backup.run_json(&["snapshot", "save", &file]);
    assert_eq!(report["revision"], load.revision);
    assert_eq!(report["size"], Path::new(&file).metadata().unwrap().len());
    assert_same_status(&backup, version, &file);

    // The status also matches for a file that etcdctl saved.
    let etcdctl_file = backup.path("theirs.db");
    cluster.ctl(&["snapshot", "save", &etcdctl_file]);
    assert_same_status(&backup, version, &etcdctl_file);

    // etcd's own tool restores the file that etcdr saved, and accepts its checksum.
    let live_hash = cluster.hash_kv(load.revision)[0];
    let before = ClusterContents::read(&cluster);
    drop(cluster);

    let members = one_member_layout(&backup);
    restore_with_etcd_tool(version, &file, &members, 0);
    let restored = boot_restored(version, members);
    assert_eq!(restored.hash_kv(load.revision), [live_hash]);
    before.assert_same(&ClusterContents::read(&restored));
}
test_each_version!(saved_file_has_the_same_status_as_with_etcd_tools);

/// Returns the `snapshot restore` arguments for one member. etcdr and etcdutl both accept them.
fn restore_args(file: &str, members: &[TestMember], index: usize) -> Vec<String> {
    let member = &members[index];
    let args = ["snapshot", "restore", file, "--name", &member.name, "--data-dir"];
    let mut args: Vec<String> = args.into_iter().map(str::to_owned).collect();
    args.push(member.data_dir.display().to_string());
    args.extend(["--initial-cluster".to_owned(), initial_cluster(members)]);
    args.extend(["--initial-advertise-peer-urls".to_owned(), member.peer_url.clone()]);
    args
}

fn restore_with_etcd_tool(version: &EtcdVersion, file: &str, members: &[TestMember], index: usize) {
    let mut tool = command(version.restore_tool());
    tool.args(restore_args(file, members, index));
    run_to_exit(&mut tool, &[]).assert_ok();
}

/// Restores each member with its own etcdutl-style command, as if on three separate hosts.
fn separately_restored_members_form_one_cluster(version: &EtcdVersion) {
    let backup = unconfigured_fixture();
    let source = SourceSnapshot::for_version(version);
    let file = source.file.display().to_string();
    let members = three_member_layout(&backup);

    for index in 0..members.len() {
        let args = restore_args(&file, &members, index);
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        backup.run_json(&args);
    }

    let restored = boot_restored(version, members);
    assert_eq!(
        restored.hash_kv(source.workload.revision),
        [source.hash_kv; 3],
        "{}",
        version.text()
    );
    source.contents.assert_same(&ClusterContents::read(&restored));
}
test_each_version!(separately_restored_members_form_one_cluster);

#[test]
fn snapshot_restore_uses_etcdutl_defaults() {
    let backup = unconfigured_fixture();
    let source = SourceSnapshot::for_version(newest());
    let file = source.file.display().to_string();

    let receipt = backup.run_json(&["snapshot", "restore", &file]);
    assert_eq!(receipt["plan"]["cluster_token"], "etcd-cluster", "{receipt}");
    assert_eq!(receipt["plan"]["members"][0]["peer_urls"][0], "http://localhost:2380");
    assert!(Path::new(&backup.path("default.etcd/member/snap/db")).exists());
    assert_eq!(receipt["hash_kv"]["hash"], source.hash_kv.0);

    // Repeating the same restore succeeds, but a different restore into that directory fails.
    backup.run(&["snapshot", "restore", &file]).assert_ok();
    let other_token_args = ["snapshot", "restore", &file, "--initial-cluster-token", "other"];
    backup.run(&other_token_args).assert_code(1).assert_stderr(wording("file.exists"));

    backup.run(&["snapshot", "restore", "latest"]).assert_code(2).assert_stderr("etcdr restore");

    let args = ["snapshot", "restore", &file, "--data-dir", "raised", "--bump-revision", "1000"];
    backup.run(&args).assert_code(2).assert_stderr("--mark-compacted");
    let bumped_receipt = backup.run_json(&[&args[..], &["--mark-compacted"]].concat());
    assert_eq!(bumped_receipt["plan"]["bump"]["by"], 1000);
}

/// A successful restore exits with code 0 even if it prints warnings. Repeating it also succeeds,
/// until etcd has run on the data directory.
#[test]
fn snapshot_restore_exits_with_0_despite_warnings() {
    let backup = unconfigured_fixture();
    let source = SourceSnapshot::for_version(newest());
    let file = source.file.display().to_string();

    let two_members = "a=http://127.0.0.1:1,b=http://127.0.0.1:2";
    let even_cluster_args =
        ["snapshot", "restore", &file, "--name", "a", "--initial-cluster", two_members];
    for _ in 0..2 {
        backup.run(&[&even_cluster_args[..], &["--data-dir", "even"]].concat()).assert_ok();
    }

    // Simulates the user `etcd` restoring to a mounted volume. The parent directory is not
    // writable, so the receipt cannot be written next to the data directory.
    let script = format!(
        "mkdir -p root/data && mount -t tmpfs none root && mkdir root/data &&
         mount -t tmpfs none root/data && mount -o remount,bind,ro root || exit 99
         \"$1\" snapshot restore {file} --data-dir root/data || exit 98
         \"$1\" snapshot restore {file} --data-dir root/data || exit 97
         ls root/data/member/snap/db"
    );
    if let Some(output) = run_in_namespace(&backup, &script) {
        output
            .assert_ok()
            .assert_stderr(wording("restore.receipt-not-written"))
            .assert_stderr("added member");
    }

    let members = one_member_layout(&backup);
    let args = restore_args(&file, &members, 0);
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    backup.run(&args).assert_ok();
    boot_restored(newest(), members).ctl(&["put", "a", "b"]);
    backup.run(&args).assert_code(1).assert_stderr(wording("file.exists"));
}

/// Saves from the only surviving member of a cluster of three.
#[test]
fn save_without_quorum_succeeds_with_a_warning() {
    let mut backup = unconfigured_fixture();
    let mut cluster = Cluster::new(newest(), 3, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "a", "b"]);
    backup.use_cluster(&cluster);
    cluster.kill_member(1);
    cluster.kill_member(2);

    let file = backup.path("last.db");
    let output = backup
        .run(&["snapshot", "save", &file])
        .assert_ok()
        .assert_stderr(wording("save.quorum-unchecked"));

    // Since etcd 3.6, etcdctl prints the server version on a second line, and so does etcdr.
    let first_line = output.stdout_text().lines().next().map(str::to_owned);
    assert_eq!(first_line, Some(format!("Snapshot saved at {file}")));
    backup.run(&["snapshot", "status", &file]).assert_ok();
}

/// Like etcd's own tool, `snapshot status` checks the file before it prints anything.
#[test]
fn status_reports_corruption_in_a_file() {
    let backup = unconfigured_fixture();
    let source = SourceSnapshot::for_version(newest());
    let file = backup.path("damaged.db");
    let mut bytes = source.bytes();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&file, &bytes).unwrap();

    let output = backup
        .run(&["snapshot", "status", &file])
        .assert_code(20)
        .assert_stderr(wording("verify.damaged"));
    assert_eq!(output.stdout_text(), "");
    assert_nothing_restored(&backup);
}

/// As with etcdctl, a nightly job can keep saving the latest snapshot under the same file name.
#[test]
fn existing_file_is_replaced_only_by_a_complete_snapshot() {
    let mut backup = unconfigured_fixture();
    let cluster = Cluster::new(newest(), 1, &PathBuf::from(backup.path("live")));
    workload::write_bulk(&cluster, 5, 4);
    backup.use_cluster(&cluster);
    let file = backup.path("out/backup.db");
    std::fs::create_dir(backup.path("out")).unwrap();
    std::fs::write(&file, b"the backup of yesterday").unwrap();

    let host = cluster.endpoint().trim_start_matches("http://").to_owned();
    let proxy = Proxy::start(&host, Fault::CutAfter(1_000_000));
    let proxy_url = format!("http://{}", proxy.address);
    let save_via_proxy = ["snapshot", "save", &file, "--endpoints", &proxy_url];
    assert_ne!(backup.run(&save_via_proxy).code, 0, "a stream that was cut is no snapshot");
    assert_eq!(std::fs::read(&file).unwrap(), b"the backup of yesterday");
    assert_eq!(Path::new(&backup.path("out")).read_dir().unwrap().count(), 1);

    backup.run(&["snapshot", "save", &file]).assert_ok();
    backup.run(&["snapshot", "status", &file]).assert_ok();

    let output = backup.run(&["snapshot", "save", "-"]).assert_ok();
    let streamed = backup.path("out/streamed.db");
    std::fs::write(&streamed, &output.stdout).unwrap();
    backup.run(&["snapshot", "status", &streamed]).assert_ok();
}

/// Saving to a file uses the `ETCDCTL_*` variables and ignores invalid repository settings.
#[test]
fn saving_to_a_file_needs_only_etcdctl_settings() {
    let certs = Certs::new();
    let mut backup = unconfigured_fixture();
    let dir = PathBuf::from(backup.path("live"));
    let cluster = Cluster::with_settings(newest(), 1, &dir, ClusterSettings::mutual_tls(&certs));
    backup.use_cluster(&cluster);
    for (name, path) in [
        ("ETCDCTL_CACERT", &certs.ca),
        ("ETCDCTL_CERT", &certs.client.cert),
        ("ETCDCTL_KEY", &certs.client.key),
    ] {
        backup.set_env(name, &path.display().to_string());
    }
    backup.set_env("ETCDR_REPOSITORY", "s3://no-such-bucket/etcd");
    backup.set_env("ETCDR_RECIPIENT", "no recipient");

    let file = backup.path("backup.db");
    backup.run(&["snapshot", "save", &file]).assert_ok();

    for flag in ["--repository", "--recipient", "--agent"] {
        backup.run(&["snapshot", "save", &file, flag, "x"]).assert_code(2).assert_stderr(flag);
    }
}
