//! Checks that a WAL replay has exactly the same effects as etcd itself.
//!
//! Each test sends a random history to etcd, kills it, and restarts it on an intact copy of the
//! data directory. Every restore of a damaged copy must equal what the restarted etcd serves.
//! `ETCDR_TEST_ROUNDS` sets the number of seeds, and `ETCDR_TEST_SEED` sets the first seed.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;

use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::local::LocalFile;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::{Cluster, ClusterSettings, TestMember};
use etcdr_tests::gateway::Gateway;
use etcdr_tests::trees::copy_tree;
use etcdr_tests::versions::{self, EtcdVersion};

use super::history::{PASSWORD, RandomHistory};
use super::{
    DATABASE_PATH, RestoreOutcome, lagging_database, revision_and_hash, zero_database,
    zero_root_page,
};

#[test]
fn replay_matches_newest_etcd() {
    check_seeds(versions::newest(), 1);
}

#[test]
#[ignore = "extended: older etcd versions"]
fn replay_matches_older_etcd_versions() {
    versions::older().iter().for_each(|version| check_seeds(version, 2));
}

fn check_seeds(version: &EtcdVersion, count: usize) {
    seeds(count).for_each(|seed| check_seed(version, seed));
}

/// Returns the seeds that the environment selects, or else the first `count`.
pub(super) fn seeds(count: usize) -> impl Iterator<Item = u64> {
    let first = std::env::var("ETCDR_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    (first..).take(etcdr_tests::rounds(count))
}

fn check_seed(version: &EtcdVersion, seed: u64) {
    let context = format!("etcd {}, seed {seed}", version.text());
    eprintln!("{context}");
    let backup = BackupFixture::without_repository();
    let snapshot = backup.path("snapshot.db");
    let (member, has_auth) = run_history(version, seed, &backup, &snapshot);

    let undamaged = copy_tree(&member.data_dir, backup.path("undamaged"));
    let oracle =
        boot_and_log_in(version, TestMember { data_dir: undamaged, ..member.clone() }, has_auth);
    let expected = revision_and_hash(&oracle);
    oracle.ctl(&["snapshot", "save", &backup.path("oracle.db")]);
    let expected_buckets = lease_and_auth_records(Path::new(&backup.path("oracle.db")), version);
    drop(oracle);

    type Case<'a> = (&'a str, &'a dyn Fn(&Path), &'a [&'a str]);
    let use_old_database = |dir: &Path| {
        let old = std::fs::read(&snapshot).unwrap();
        std::fs::write(dir.join(DATABASE_PATH), &old[..old.len() - 32]).unwrap();
    };
    let cases: [Case<'_>; 5] = [
        ("killed", &|_| {}, &["--file"]),
        ("old database", &use_old_database, &["--file"]),
        ("zeroed database", &zero_database, &["--file"]),
        ("zeroed root page", &zero_root_page, &["--file"]),
        ("snapshot and WAL", &zero_database, &["--file", &snapshot, "--replay"]),
    ];

    for (number, (name, damage, flags)) in (0..).zip(cases) {
        let dir = backup.path(&format!("damaged-{number}"));
        damage(&copy_tree(&member.data_dir, &dir));
        let restored = RestoreOutcome::from_source(&backup, &[flags, &[dir.as_str()]].concat());

        let context = format!("{context}, {name}: {}", restored.salvage());
        assert!(restored.salvage()["stop"].is_null(), "{context}");
        assert_eq!(restored.revision_and_hash(), expected, "{context}");
        let buckets =
            lease_and_auth_records(&restored.member.data_dir.join(DATABASE_PATH), version);
        assert_eq!(buckets, expected_buckets, "{context}");
        if number == (seed + 1) % 5 {
            assert_eq!(
                revision_and_hash(&boot_and_log_in(version, restored.member, has_auth)),
                expected,
                "{context}"
            );
        }
    }
}

/// Runs a random history against a new member, saves `snapshot` partway through, and kills the
/// member. Returns the member, and `true` if it has authentication enabled.
fn run_history(
    version: &EtcdVersion,
    seed: u64,
    backup: &BackupFixture,
    snapshot: &str,
) -> (TestMember, bool) {
    let raft_snapshots =
        if seed.is_multiple_of(2) { "--snapshot-count=40" } else { "--snapshot-count=9999" };
    let mut cluster =
        Cluster::with_settings(version, 1, backup.dir(), lagging_database(&[raft_snapshots]));
    let mut history = RandomHistory::new(cluster.endpoint(), seed);

    history.run(50);
    let user = format!("--user=root:{PASSWORD}");
    let login = if history.is_auth_enabled() { &[user.as_str()][..] } else { &[] };
    cluster.ctl(&[&["snapshot", "save", snapshot], login].concat());
    history.run(200);

    cluster.kill();
    (cluster.members.remove(0), history.is_auth_enabled())
}

/// Starts a member, and checks that a login succeeds if and only if authentication is enabled.
pub(super) fn boot_and_log_in(
    version: &EtcdVersion,
    member: TestMember,
    has_auth: bool,
) -> Cluster {
    let mut cluster = Cluster::from_members(version, vec![member], ClusterSettings::default());
    assert_eq!(Gateway::new(cluster.endpoint()).login("alice", PASSWORD).is_logged_in(), has_auth);
    if has_auth {
        cluster.login(&format!("root:{PASSWORD}"));
    }
    cluster
}

/// Returns the records in the lease and auth buckets of a database.
///
/// Password hashes are masked for etcd 3.4, which generates a new salt on every replay.
pub(super) fn lease_and_auth_records(
    database: &Path,
    version: &EtcdVersion,
) -> BTreeMap<String, String> {
    const HASH_BYTES: usize = 60;
    let db = Db::open(LocalFile::open(database).unwrap()).unwrap();
    let mut records = BTreeMap::new();
    for name in ["lease", "auth", "authUsers", "authRoles"] {
        let bucket = db.bucket(name.as_bytes()).unwrap().unwrap();
        db.scan(&bucket, &mut |key, value| {
            let mut value = value.to_vec();
            let hash_offset = value.windows(4).position(|bytes| bytes == b"$2a$");
            if let Some(start) = hash_offset.filter(|_| version.number.1 == 4) {
                value[start..start + HASH_BYTES].fill(b'*');
            }
            records
                .insert(format!("{name}/{}", key.escape_ascii()), value.escape_ascii().to_string());
            Ok(ControlFlow::Continue(()))
        })
        .unwrap();
    }
    records
}
