//! Tests that the restore engine's offline results match those of live servers of every version.
//!
//! Each round writes a random sequence of puts, deletes, transactions, leases, compactions and
//! defragmentations, and then saves a snapshot. The engine and etcd's own tools must agree on
//! HashKV at many revisions, on the keys at some revisions, and on `snapshot status`. Only a few
//! rounds run by default. Set `ETCDR_TEST_ROUNDS=100` to run 100 on each version.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::scan::{View, hash_kv};
use etcdr_restore_engine::semantic::examine;
use etcdr_restore_engine::status;
use etcdr_schemas::report::Severity;
use etcdr_schemas::{NoProgress, Revision};
use etcdr_tests::etcd::Cluster;
use etcdr_tests::oracle::keys_at;
use etcdr_tests::process::{command, run_to_exit};
use etcdr_tests::versions::{EtcdVersion, versions};
use etcdr_tests::workload::Rng;
use etcdr_tests::{rounds, test_each_version};
use serde_json::Value;

/// The default number of rounds for each etcd version.
const DEFAULT_ROUNDS: usize = 3;
/// The number of random operations in one round.
const OPERATIONS_PER_ROUND: usize = 30;
/// The number of random revisions to compare in one round.
const SAMPLED_REVISIONS: usize = 8;

fn offline_results_match_live_servers(version: &EtcdVersion) {
    for round in 0..rounds(DEFAULT_ROUNDS) {
        let dir = tempfile::tempdir().unwrap();
        let mut rng = Rng(0xe7cd ^ u64::try_from(round).unwrap() << 8);
        let cluster = Cluster::new(version, 1, dir.path());
        write_random_history(&cluster, &mut rng);
        let file = dir.path().join("snapshot.db");
        cluster.ctl(&["snapshot", "save", file.to_str().unwrap()]);

        let context = format!("etcd {} round {round}", version.text());
        compare_hashes(&cluster, &file, &mut rng, &context);
        compare_key_spaces(&cluster, &file, &mut rng, &context);
        compare_status(&file, &context);
        assert_no_findings(&file, &context);
    }
}
test_each_version!(offline_results_match_live_servers);

fn write_random_history(cluster: &Cluster, rng: &mut Rng) {
    let mut leases = vec![grant_lease(cluster)];
    for _ in 0..OPERATIONS_PER_ROUND {
        match rng.below(16) {
            0 => leases.push(grant_lease(cluster)),
            1 if leases.len() > 1 => {
                let lease = leases.swap_remove(rng.below(leases.len()));
                cluster.ctl(&["lease", "revoke", &lease]);
            }
            2 => compact_randomly(cluster, rng),
            3 => drop(cluster.ctl(&["defrag"])),
            4 => drop(cluster.ctl(&["del", "--prefix", &format!("/r/{}", rng.below(4))])),
            5 => {
                let size = rng.below(9000);
                cluster.ctl_with_stdin(&["put", &random_key(rng)], &rng.bytes(size));
            }
            _ => write_random_transaction(cluster, rng, &leases),
        }
    }

    if rng.below(3) == 0 {
        compact_randomly(cluster, rng);
    }
}

fn random_key(rng: &mut Rng) -> String {
    format!("/r/{}/{}", rng.below(4), rng.below(9))
}

fn grant_lease(cluster: &Cluster) -> String {
    let output = cluster.ctl(&["lease", "grant", "3600"]);
    output.split_whitespace().nth(1).unwrap().to_owned()
}

/// Compacts at a recent revision. Most compactions wait until the records are removed, while the
/// others race with later operations.
fn compact_randomly(cluster: &Cluster, rng: &mut Rng) {
    let revision = cluster.revision() - i64::try_from(rng.below(6)).unwrap();
    let revision = revision.max(1).to_string();
    let physical = if rng.below(4) == 0 { "--physical=false" } else { "--physical" };
    let output = cluster.ctl_at(cluster.endpoint(), &["compaction", physical, &revision]);
    assert!(output.code == 0 || output.stderr.contains("compacted"), "{output:?}");
}

fn write_random_transaction(cluster: &Cluster, rng: &mut Rng, leases: &[String]) {
    let mut operations = String::from("\n");
    let mut used_keys = Vec::new();
    for _ in 0..=rng.below(7) {
        let key = random_key(rng);
        if used_keys.contains(&key) {
            continue;
        }

        let is_delete = rng.below(4) == 0;
        let lease = leases.get(rng.below(8)).filter(|_| !is_delete);
        match (is_delete, lease) {
            (true, _) => writeln!(operations, "del {key}"),
            (false, Some(lease)) => writeln!(operations, "put --lease={lease} {key} l{}", rng.0),
            (false, None) => writeln!(operations, "put {key} v{}", rng.below(1000)),
        }
        .unwrap();
        used_keys.push(key);
    }

    operations.push_str("\n\n");
    cluster.ctl_with_stdin(&["txn"], operations.as_bytes());
}

fn open_db(file: &Path) -> Db<LocalFile> {
    Db::open(LocalFile::open(file).unwrap()).unwrap()
}

/// Returns `to` and a random sample of the revisions above `from`. The compact revision `from` is
/// excluded, because servers may respond from memory there (restore-engine/FORMATS.md 5.2).
fn sample_revisions(from: i64, to: i64, rng: &mut Rng) -> Vec<i64> {
    let span = usize::try_from(to - from).unwrap_or(0);
    let mut sampled: Vec<i64> = (0..SAMPLED_REVISIONS)
        .map(|_| from + 1 + i64::try_from(rng.below(span)).unwrap())
        .collect();
    sampled.push(to);
    sampled.retain(|revision| *revision > from && *revision <= to);
    sampled.sort_unstable();
    sampled.dedup();
    sampled
}

fn compare_hashes(cluster: &Cluster, file: &Path, rng: &mut Rng, context: &str) {
    let db = open_db(file);
    let view = View::open(&db, 2).unwrap();
    let facts = view.facts();
    assert_eq!(facts.revision.0, cluster.revision(), "{context}");
    let oldest = facts.compact_revision.map_or(1, |revision| revision.0);

    for revision in sample_revisions(oldest, facts.revision.0, rng) {
        let offline = hash_kv(&db, Some(Revision(revision)), 2).unwrap();
        let live = cluster.hash_kv(revision);
        assert_eq!(
            [(u64::from(offline.hash), offline.compact_revision)][..],
            live,
            "{context} at {revision}"
        );
    }
}

/// The create revision, mod revision, version, value and lease of each key. Keys and values are in
/// base64, as `etcdctl` prints them.
type KeySpace = BTreeMap<String, (i64, i64, i64, String, i64)>;

fn live_key_space(cluster: &Cluster, revision: i64) -> KeySpace {
    let number = |kv: &Value, name: &str| kv[name].as_i64().unwrap_or(0);
    let entry = |(key, kv): (String, Value)| {
        let value = kv["value"].as_str().unwrap_or_default().to_owned();
        let numbers = ["create_revision", "mod_revision", "version", "lease"];
        let [create, modified, version, lease] = numbers.map(|name| number(&kv, name));
        (key, (create, modified, version, value, lease))
    };
    keys_at(cluster, Some(revision)).into_iter().map(entry).collect()
}

fn offline_key_space(file: &Path, revision: i64) -> KeySpace {
    let db = open_db(file);
    let mut key_space = KeySpace::new();

    View::open(&db, 2)
        .unwrap()
        .state(Some(Revision(revision)), &mut |record| {
            let kv = record.kv;
            let create = kv.create_revision.0;
            let modified = kv.mod_revision.0;
            let value = (create, modified, kv.version, STANDARD.encode(kv.value), kv.lease);
            assert!(key_space.insert(STANDARD.encode(kv.key), value).is_none(), "a key came twice");
            Ok(ControlFlow::Continue(()))
        })
        .unwrap();
    key_space
}

fn compare_key_spaces(cluster: &Cluster, file: &Path, rng: &mut Rng, context: &str) {
    let facts = View::open(&open_db(file), 1).unwrap().facts().clone();
    let oldest = facts.compact_revision.map_or(1, |revision| revision.0);
    for revision in sample_revisions(oldest, facts.revision.0, rng).into_iter().rev().step_by(3) {
        assert_eq!(
            offline_key_space(file, revision),
            live_key_space(cluster, revision),
            "{context} at {revision}"
        );
    }
}

/// Compares the engine's status of `file` with `snapshot status` from every installed etcd version.
fn compare_status(file: &Path, context: &str) {
    let offline = status(&open_db(file), 2).unwrap();
    for version in versions() {
        let output = status_from_etcd_tool(version, file);
        let number =
            |name: &str| output[name].as_u64().unwrap_or_else(|| panic!("{name} in {output}"));
        let keys = if version.number.1 >= 6 { offline.live_keys } else { offline.rows };
        let revision = u64::try_from(offline.revision.0).unwrap();
        let actual = (u64::from(offline.hash), revision, keys, offline.total_size);
        let expected =
            (number("hash"), number("revision"), number("totalKey"), number("totalSize"));
        assert_eq!(actual, expected, "{context}: status of {}", version.text());
    }
}

fn status_from_etcd_tool(version: &EtcdVersion, file: &Path) -> Value {
    let tool: PathBuf = version.restore_tool();
    let mut tool = command(tool);
    tool.args(["snapshot", "status", "-w", "json"]).arg(file);
    run_to_exit(&mut tool, &[]).assert_ok().json()
}

/// Asserts that the engine's checks find no problem in a snapshot of a healthy cluster.
fn assert_no_findings(file: &Path, context: &str) {
    let examined = examine(LocalFile::open(file).unwrap(), None, 2, &NoProgress).unwrap();
    assert_eq!(examined.structure.findings, [], "{context}");
    let semantic = examined.semantic.unwrap();
    let problems: Vec<_> =
        semantic.findings.iter().filter(|finding| finding.severity > Severity::Notice).collect();
    assert!(problems.is_empty(), "{context}: {problems:?}");

    let live = offline_key_space(file, examined.structure.facts.unwrap().revision.0).len();
    assert_eq!(semantic.contents.unwrap().live.keys, u64::try_from(live).unwrap(), "{context}");
}
