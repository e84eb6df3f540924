//! End-to-end tests that run the `etcdr` binary against real etcd.
//!
//! All modules form one test binary, so that the source snapshots are created only once and the
//! tests are linked only once.
#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "all of it is tests, helpers too")]

mod adversary;
mod agent;
mod arriving_snapshot;
mod audit;
mod chart;
mod cli;
mod compatibility;
mod config;
mod copy;
mod demo;
mod diff;
mod docs;
mod drill;
mod encodings;
mod etcdctl;
mod examples;
mod external_snapshots;
mod harness;
mod input;
mod inspect;
mod key;
mod leaks;
mod libraries;
mod lineages;
mod many_clusters;
mod node;
mod open;
mod overlap;
mod packaging;
mod prune;
mod reclaim;
mod recover;
mod repository;
mod resolver;
mod restore;
mod revert;
mod rules;
mod salvage;
mod snapshot_get;
mod snapshot_save;
mod status;
mod storage;
mod stream;
mod tidy;
mod undelete;
mod upkeep;
mod used;
mod verify;

use std::path::{Path, PathBuf};

use etcdr_tests::backup::{BackupFixture, assert_matches_schema, etcdr_binary};
use etcdr_tests::etcd::{Cluster, ClusterSettings, TestMember, initial_cluster};
use etcdr_tests::namespaces;
use etcdr_tests::process::{CommandOutput, command, run_to_exit};
use etcdr_tests::versions::{self, EtcdVersion};
use serde_json::Value;

/// Returns the layout of a single member, `m0`, with its data directory under `restored/`.
fn one_member_layout(backup: &BackupFixture) -> Vec<TestMember> {
    vec![TestMember::new("m0", Path::new(&backup.path("restored/m0")).to_owned())]
}

/// Returns the layout of three members, `m0` to `m2`, with data directories under `restored/`.
fn three_member_layout(backup: &BackupFixture) -> Vec<TestMember> {
    let dir = PathBuf::from(backup.path("restored"));
    (0..3).map(|n| TestMember::new(&format!("m{n}"), dir.join(format!("m{n}")))).collect()
}

/// Restores `source` into the data directories of all `members` and returns the receipt. Panics if
/// the restore fails, but accepts warnings.
#[track_caller]
fn restore(
    backup: &BackupFixture,
    source: &[&str],
    members: &[TestMember],
    extra_args: &[&str],
) -> Value {
    let output = try_restore(backup, source, members, extra_args);
    let output = if output.code == 3 { output } else { output.assert_ok() };

    let receipt = output.json();
    assert_matches_schema(&receipt);
    receipt
}

/// Runs `etcdr restore` for all `members` and returns its output without checking the exit code.
fn try_restore(
    backup: &BackupFixture,
    source: &[&str],
    members: &[TestMember],
    extra_args: &[&str],
) -> CommandOutput {
    let dir = members[0].data_dir.parent().expect("a parent").display().to_string();
    let cluster = initial_cluster(members);
    let common_args = ["--all-members", &dir, "--initial-cluster", &cluster, "--output", "json"];

    backup.run(&[&["restore"], source, &common_args, extra_args].concat())
}

/// Asserts that a restore of `name` is refused, and returns the pinned names that it offers. The
/// last one is what `name` resolves to.
#[track_caller]
fn offered_names(backup: &BackupFixture, name: &str) -> Vec<String> {
    let dir = backup.path("refused");
    let refusal = backup.run(&["restore", name, "--data-dir", &dir, "--output", "json"]);
    assert!(!Path::new(&dir).exists(), "{refusal:?}");
    let names = refusal.assert_code(21).offered_names();
    assert!(names.len() > 1, "{name}: {names:?}");
    names
}

/// Starts an etcd cluster on the restored data directories of `members`.
fn boot_restored(version: &EtcdVersion, members: Vec<TestMember>) -> Cluster {
    Cluster::from_members(version, members, ClusterSettings::default())
}

/// Returns the hash and the compact revision from the `hash_kv` field of a report.
#[track_caller]
fn reported_hash_kv(report: &Value) -> (u64, i64) {
    let hash_kv = &report["hash_kv"];
    let value = hash_kv["hash"].as_u64().unwrap_or_else(|| panic!("no hash in {report}"));
    (value, hash_kv["compact_revision"].as_i64().expect("a compact revision"))
}

/// Creates a repository, imports the source snapshot for `version` into it, and returns the fixture
/// and the snapshot ID.
fn backup_with_snapshot(version: &EtcdVersion) -> (BackupFixture, String) {
    let backup = BackupFixture::new();
    let source = etcdr_tests::source::SourceSnapshot::for_version(version);
    let file = source.file.display().to_string();
    let id = backup.run(&["snapshot", "import", &file]).assert_ok().stdout_text().trim().to_owned();
    (backup, id)
}

/// Starts a single-member cluster and points the commands of `backup` at it.
fn one_member_cluster(backup: &mut BackupFixture) -> Cluster {
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    backup.use_cluster(&cluster);
    cluster
}

/// Asserts that the `restored/` directory is missing or empty, so no partial restore remains.
#[track_caller]
fn assert_nothing_restored(backup: &BackupFixture) {
    let dir = PathBuf::from(backup.path("restored"));

    let leftovers: Vec<_> =
        dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    assert!(leftovers.is_empty(), "left behind: {leftovers:?}");
}

/// Runs a shell script as root in a new user and mount namespace, in the directory of `backup`.
/// `$1` is the path of the `etcdr` binary. The script must exit with code 99 if a mount fails.
///
/// Returns `None`, and records a skip, where namespaces are unavailable.
fn run_in_namespace(backup: &BackupFixture, script: &str) -> Option<CommandOutput> {
    if !namespaces::available() {
        return None;
    }

    let mut unshare = command("unshare");
    unshare
        .args(["-Urm", "/bin/sh", "-uc", script, "sh"])
        .arg(etcdr_binary())
        .current_dir(backup.dir());
    unshare.env("ETCDR_IDENTITY", backup.path("keys/identity.txt"));
    unshare.env("ETCDR_REPOSITORY", &backup.repository);

    let output = run_to_exit(&mut unshare, &[]);
    let mount_failed = output.code == 99 || output.stderr.contains("unshare");
    assert!(!mount_failed, "nothing can be mounted here: {}", output.stderr);
    Some(output)
}
