//! Goal: a replay has exactly the effects that etcd has.
//!
//! Method: send a random history to etcd, kill it, and restart it on an undamaged copy. Every
//! restore of a damaged copy must equal what the restarted etcd serves. `ETCDR_TEST_ROUNDS` sets
//! the number of seeds, and `ETCDR_TEST_SEED` the first one.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;

use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::local::LocalFile;
use etcdr_tests::backup::Backup;
use etcdr_tests::etcd::{Cluster, Extra, MemberAt};
use etcdr_tests::gateway::Gateway;
use etcdr_tests::versions::{self, EtcdVersion};

use super::history::{History, PASSWORD};
use super::{
    DATABASE, Restored, copy_dir, lagging_database, position, zero_database, zero_root_page,
};

#[test]
fn replays_equal_the_newest_etcd() {
    check_seeds(versions::newest(), 1);
}

#[test]
#[ignore = "extended: older etcd versions"]
fn replays_equal_older_etcd() {
    versions::older().iter().for_each(|version| check_seeds(version, 2));
}

fn check_seeds(version: &EtcdVersion, count: usize) {
    let first = std::env::var("ETCDR_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    (first..).take(etcdr_tests::rounds(count)).for_each(|seed| check(version, seed));
}

fn check(version: &EtcdVersion, seed: u64) {
    let context = format!("etcd {}, seed {seed}", version.text());
    eprintln!("{context}");
    let place = Backup::without_repository();
    let snapshot = place.path("snapshot.db");
    let (member, has_auth) = run_history(version, seed, &place, &snapshot);

    let undamaged = copy_dir(&member.data_dir, &place.path("undamaged"));
    let oracle = boot(version, MemberAt { data_dir: undamaged, ..member.clone() }, has_auth);
    let expected = position(&oracle);
    oracle.ctl(&["snapshot", "save", &place.path("oracle.db")]);
    let expected_buckets = small_buckets(Path::new(&place.path("oracle.db")), version);
    drop(oracle);

    type Case<'a> = (&'a str, &'a dyn Fn(&Path), &'a [&'a str]);
    let use_old_database = |dir: &Path| {
        let old = std::fs::read(&snapshot).unwrap();
        std::fs::write(dir.join(DATABASE), &old[..old.len() - 32]).unwrap();
    };
    let cases: [Case<'_>; 5] = [
        ("killed", &|_| {}, &["--file"]),
        ("old database", &use_old_database, &["--file"]),
        ("zeroed database", &zero_database, &["--file"]),
        ("zeroed root page", &zero_root_page, &["--file"]),
        ("snapshot and WAL", &zero_database, &["--file", &snapshot, "--replay"]),
    ];
    for (number, (name, damage, flags)) in (0..).zip(cases) {
        let dir = place.path(&format!("damaged-{number}"));
        damage(&copy_dir(&member.data_dir, &dir));
        let restored = Restored::from(&place, &[flags, &[dir.as_str()]].concat());

        let context = format!("{context}, {name}: {}", restored.salvage());
        assert!(restored.salvage()["stop"].is_null(), "{context}");
        assert_eq!(restored.position(), expected, "{context}");
        let buckets = small_buckets(&restored.member.data_dir.join(DATABASE), version);
        assert_eq!(buckets, expected_buckets, "{context}");
        if number == (seed + 1) % 5 {
            assert_eq!(position(&boot(version, restored.member, has_auth)), expected, "{context}");
        }
    }
}

/// Returns the killed member, and whether it requires a login.
fn run_history(
    version: &EtcdVersion,
    seed: u64,
    place: &Backup,
    snapshot: &str,
) -> (MemberAt, bool) {
    let raft_snapshots =
        if seed.is_multiple_of(2) { "--snapshot-count=40" } else { "--snapshot-count=9999" };
    let mut cluster =
        Cluster::new_with(version, 1, place.dir(), lagging_database(&[raft_snapshots]));
    let mut history = History::new(cluster.endpoint(), seed);

    history.run(50);
    let user = format!("--user=root:{PASSWORD}");
    let login = if history.is_auth_enabled() { &[user.as_str()][..] } else { &[] };
    cluster.ctl(&[&["snapshot", "save", snapshot], login].concat());
    history.run(200);

    cluster.kill();
    (cluster.members.remove(0), history.is_auth_enabled())
}

/// Starts a member, and checks that the passwords work exactly if authentication is enabled.
fn boot(version: &EtcdVersion, member: MemberAt, has_auth: bool) -> Cluster {
    let mut cluster = Cluster::boot(version, vec![member], Extra::default());
    assert_eq!(Gateway::new(cluster.endpoint()).login("alice", PASSWORD).is_logged_in(), has_auth);
    if has_auth {
        cluster.login(&format!("root:{PASSWORD}"));
    }
    cluster
}

/// Returns the stored leases and auth data. etcd 3.4 salts a password anew on every replay.
fn small_buckets(database: &Path, version: &EtcdVersion) -> BTreeMap<String, String> {
    const HASH_BYTES: usize = 60;
    let db = Db::open(LocalFile::open(database).unwrap()).unwrap();
    let mut rows = BTreeMap::new();
    for name in ["lease", "auth", "authUsers", "authRoles"] {
        let bucket = db.bucket(name.as_bytes()).unwrap().unwrap();
        db.scan(&bucket, &mut |key, value| {
            let mut value = value.to_vec();
            let hash = value.windows(4).position(|bytes| bytes == b"$2a$");
            if let Some(at) = hash.filter(|_| version.number.1 == 4) {
                value[at..at + HASH_BYTES].fill(b'*');
            }
            rows.insert(format!("{name}/{}", key.escape_ascii()), value.escape_ascii().to_string());
            Ok(ControlFlow::Continue(()))
        })
        .unwrap();
    }
    rows
}
