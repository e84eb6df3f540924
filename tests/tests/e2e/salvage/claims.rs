//! Checks that what a salvage claims is true, on randomly damaged members of every origin.
//!
//! Each run executes the command that `inspect` recommends, and compares the result with what etcd
//! serves from an undamaged copy. `ETCDR_TEST_ROUNDS` sets the number of seeds, and
//! `ETCDR_TEST_SEED` sets the first seed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::fs;
use std::io::Read as _;
use std::ops::ControlFlow;
use std::path::Path;

use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::facts::facts;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::mvcc::{RowKey, key_of};
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::{Cluster, TestMember, initial_cluster};
use etcdr_tests::fleet::wait_until;
use etcdr_tests::trees::copy_tree;
use etcdr_tests::versions::{self, EtcdVersion};
use etcdr_tests::wording::wording;
use etcdr_tests::workload::Rng;
use serde_json::Value;

use super::assumptions::Assumptions;
use super::clusters::restore_with_etcd_tool;
use super::history::{PASSWORD, RandomHistory};
use super::oracle::{boot_and_log_in, lease_and_auth_records, seeds};
use super::{
    DATABASE_PATH, FIRST_WAL_SEGMENT, lagging_database, overwrite, put_keys, recommended_restore,
    zero_database,
};

/// How a member got its first data.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Origin {
    Bootstrap,
    Restore,
    CopiedFile,
    LeaderSnapshot,
    ForcedNewCluster,
}

#[derive(Debug, Clone, Copy)]
enum Damage {
    StalePage,
    StaleSector,
    StaleWalSector,
    ZeroedDatabase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Exact,
    /// The result differs, and etcdr warned.
    Partial,
    Refused,
    /// The result differs only where the WAL has no evidence, and etcdr noted its assumption.
    Assumed,
    Wrong,
}

#[test]
#[ignore = "extended: random damage to five kinds of members"]
fn claims_match_results() {
    let mut counts = BTreeMap::new();
    for seed in seeds(5) {
        let all = versions::all_releases();
        let version = &all[usize::try_from(seed).unwrap() % all.len()];
        for outcome in check_seed(version, seed) {
            *counts.entry(outcome).or_insert(0) += 1;
        }
    }
    eprintln!("{counts:?}");
    assert!(counts.contains_key(&Outcome::Exact) && !counts.contains_key(&Outcome::Wrong));
}

fn check_seed(version: &EtcdVersion, seed: u64) -> Vec<Outcome> {
    use Damage::{StalePage, StaleSector, StaleWalSector, ZeroedDatabase};
    use Origin::{Bootstrap, CopiedFile, ForcedNewCluster, LeaderSnapshot, Restore};
    let origins = [Bootstrap, Restore, CopiedFile, LeaderSnapshot, ForcedNewCluster];
    let origin = origins[usize::try_from(seed % 5).unwrap()];
    let mut rng = Rng(seed);
    let backup = BackupFixture::new();
    let snapshot = backup.path("snapshot.db");
    let mut cluster = start_member(version, origin, &backup, &snapshot);
    let member = cluster.members[0].clone();
    let seeded_revision = if origin == Bootstrap { 1 } else { cluster.revision() };

    let mut history = RandomHistory::new(cluster.endpoint(), seed);
    let mut earlier_databases = Vec::new();
    for step in 0..16 {
        earlier_databases.push(fs::read(member.data_dir.join(DATABASE_PATH)).unwrap());
        history.run(if step < 10 { 12 } else { 2 });
        if step == 2 && origin != ForcedNewCluster {
            let user = format!("--user=root:{PASSWORD}");
            let login = if history.is_auth_enabled() { &[user.as_str()][..] } else { &[] };
            cluster.ctl(&[&["snapshot", "save", &snapshot], login].concat());
        }
    }
    cluster.kill();
    if rng.below(2) == 0 {
        let _ = backup.run(&["snapshot", "import", &snapshot]);
    }

    let data_dir = copy_tree(&member.data_dir, backup.path("undamaged"));
    let undamaged = TestMember { data_dir, ..member.clone() };
    let oracle = backup.path("oracle.db");
    boot_and_log_in(version, undamaged, history.is_auth_enabled())
        .ctl(&["snapshot", "save", &oracle]);
    let uncertain_keys = history.uncertain_keys();
    let oracle = Oracle { database: Path::new(&oracle), version, seeded_revision, uncertain_keys };

    let damages = [StalePage, StalePage, StaleSector, StaleWalSector, ZeroedDatabase];
    let check = |(number, damage)| {
        let dir = copy_tree(&member.data_dir, backup.path(&format!("damaged-{number}")));
        apply_damage(&dir, damage, &earlier_databases, &mut rng);
        let input = copy_tree(&dir, backup.path(&format!("input-{number}")));
        let has_lost_copied_file = origin == CopiedFile && matches!(damage, ZeroedDatabase);
        let (outcome, details) = oracle.follow_advice(&backup, &dir, has_lost_copied_file);
        eprintln!(
            "etcd {}, seed {seed}, {origin:?}, {damage:?}: {outcome:?} {details}",
            version.text()
        );
        if outcome == Outcome::Wrong {
            // The seed does not reproduce the page layout, which depends on etcd's timing.
            let kept = format!("{}/claims-{seed}-{number}", env!("CARGO_TARGET_TMPDIR"));
            eprintln!("the damaged directory is in {}", copy_tree(&input, &kept).display());
        }
        outcome
    };
    damages.into_iter().enumerate().map(check).collect()
}

/// Starts a single member. For a forced new cluster, saves `snapshot` before that start.
fn start_member(
    version: &EtcdVersion,
    origin: Origin,
    backup: &BackupFixture,
    snapshot: &str,
) -> Cluster {
    let start = |member: &TestMember, flags: &[&str]| {
        let common = ["--backend-batch-limit=5", "--strict-reconfig-check=false"];
        Cluster::from_members(
            version,
            vec![member.clone()],
            lagging_database(&[&common, flags].concat()),
        )
    };
    let first = TestMember::new("m0", backup.path("first").into());
    let cluster = start(&first, &[]);
    if origin == Origin::Bootstrap {
        return cluster;
    }

    put_keys(&cluster, "seed", 8);
    cluster.ctl(&["snapshot", "save", snapshot]);
    if origin == Origin::ForcedNewCluster {
        put_keys(&cluster, "last", 1);
        // A snapshot makes etcd commit its database, but not the commit index in the WAL.
        cluster.ctl(&["snapshot", "save", &backup.path("last.db")]);
        drop(cluster);
        return start(&first, &["--force-new-cluster"]);
    }

    drop(cluster);
    let restored = TestMember { data_dir: backup.path("restored").into(), ..first };
    restore_with_etcd_tool(version, snapshot, &restored);
    if origin == Origin::CopiedFile {
        let copied = TestMember { data_dir: backup.path("copied").into(), ..restored.clone() };
        fs::create_dir_all(copied.data_dir.join("member/snap")).unwrap();
        fs::copy(restored.data_dir.join(DATABASE_PATH), copied.data_dir.join(DATABASE_PATH))
            .unwrap();
        return start(&copied, &[]);
    }
    let leader = start(&restored, &[]);
    if origin == Origin::Restore {
        return leader;
    }

    // The log of a restored cluster starts at a raft snapshot, so a new member receives one.
    let joined = TestMember::new("m1", backup.path("joined").into());
    let status = leader.ctl_json(&["endpoint", "status"]);
    let leader_id = format!("{:x}", status[0]["Status"]["leader"].as_u64().unwrap());
    // Adding the member costs the quorum, and it cannot join a cluster that has no version yet.
    leader.wait_for_cluster_version();
    leader.ctl(&["member", "add", "m1", "--peer-urls", &joined.peer_url]);
    let members = format!("--initial-cluster={}", initial_cluster(&[restored, joined.clone()]));
    let cluster = start(&joined, &[&members, "--initial-cluster-state=existing"]);
    let is_alone = || {
        let _ = cluster.ctl_at(cluster.endpoint(), &["member", "remove", &leader_id]);
        let list = cluster.ctl_at(cluster.endpoint(), &["member", "list"]);
        list.code == 0 && list.stdout_text().lines().count() == 1
    };
    wait_until("the removal", is_alone, || cluster.log());
    let has_leader = || cluster.ctl_at(cluster.endpoint(), &["get", "key"]).code == 0;
    wait_until("a leader", has_leader, || cluster.log());
    cluster
}

fn apply_damage(dir: &Path, damage: Damage, earlier_databases: &[Vec<u8>], rng: &mut Rng) {
    let size = match damage {
        Damage::StalePage => 4096,
        Damage::StaleSector => 512,
        Damage::ZeroedDatabase => return zero_database(dir),
        Damage::StaleWalSector => {
            // A segment is preallocated with zeros. The loss of its last sector can leave no trace.
            let path = dir.join(FIRST_WAL_SEGMENT);
            let mut wal = Vec::new();
            fs::File::open(&path).unwrap().take(2 << 20).read_to_end(&mut wal).unwrap();
            let last = wal.chunks(512).rposition(|sector| sector != [0; 512]).unwrap();
            let reach = if rng.below(2) == 0 { last } else { 4 };
            return overwrite(&path, (last - 1 - rng.below(reach)) as u64 * 512, &[0; 512]);
        }
    };

    // Each part that has changed, with its most recent earlier content.
    let current = fs::read(dir.join(DATABASE_PATH)).unwrap();
    let mut stale = BTreeMap::new();
    for earlier in earlier_databases {
        let parts = earlier.chunks(size).zip(current.chunks(size)).enumerate();
        let changed =
            parts.filter(|(_, (old, new))| old != new && old.iter().any(|byte| *byte != 0));
        stale.extend(changed.map(|(number, (old, _))| (number * size, old)));
    }
    let (offset, old) = stale.iter().nth(rng.below(stale.len())).unwrap();
    overwrite(&dir.join(DATABASE_PATH), *offset as u64, old);
}

/// The database that etcd builds from the undamaged member.
struct Oracle<'a> {
    database: &'a Path,
    version: &'a EtcdVersion,
    /// The last revision that the member may have without a WAL entry.
    seeded_revision: i64,
    uncertain_keys: &'a BTreeSet<Vec<u8>>,
}

impl Oracle<'_> {
    /// Runs the recommended command, and returns its outcome and the evidence for a wrong one.
    /// `has_lost_copied_file` is `true` if nothing is left of the database that seeded the member.
    fn follow_advice(
        &self,
        backup: &BackupFixture,
        dir: &Path,
        has_lost_copied_file: bool,
    ) -> (Outcome, String) {
        let (advice, restore) = recommended_restore(backup, dir);
        let Some(restore) = restore else { return (Outcome::Refused, String::new()) };
        if !matches!(restore.code, 0 | 3) {
            return (Outcome::Wrong, format!("{advice}: {}", restore.stderr));
        }

        let receipt = restore.json();
        let revision = receipt["plan"]["revision"].as_i64().unwrap();
        let outcome = if advice.contains(&format!("revision {revision}")) {
            self.classify(&receipt, &dir.join(DATABASE_PATH), has_lost_copied_file)
        } else {
            Outcome::Wrong
        };
        let details = format!("{advice} {}", receipt["plan"]["notices"]);
        (
            outcome,
            if outcome == Outcome::Wrong {
                details
            } else {
                receipt["plan"]["salvage"]["base"].to_string()
            },
        )
    }

    fn classify(&self, receipt: &Value, restored: &Path, has_lost_copied_file: bool) -> Outcome {
        let plan = &receipt["plan"];
        let has =
            |code: &str| plan["notices"].as_array().unwrap().iter().any(|it| it["code"] == code);
        let expected = facts(&Db::open(LocalFile::open(self.database).unwrap()).unwrap()).unwrap();
        let revision = plan["revision"].as_i64().unwrap();
        let [ours, theirs] = [restored, self.database].map(|path| live_records(path, revision));
        let is_equal = revision == expected.revision.0 && ours == theirs;
        let has_same_buckets = || {
            lease_and_auth_records(restored, self.version)
                == lease_and_auth_records(self.database, self.version)
        };
        if is_equal && has_same_buckets() {
            return Outcome::Exact;
        }

        let salvage = &plan["salvage"];
        let mut rejected = salvage["rejected_bases"].as_array().into_iter().flatten();
        if rejected.any(|it| it["base"] == salvage["base"])
            || has("salvage.data_loss")
            || has("salvage.forced_new_cluster")
        {
            return Outcome::Partial;
        }

        // After a stop, and in a backup, everything up to the stated revision must be right.
        let is_comparable = expected.compact_revision.is_none_or(|it| it.0 <= revision);
        let is_prefix = revision <= expected.revision.0 && (ours == theirs || !is_comparable);
        if is_prefix && (salvage.is_null() || has("salvage.stopped")) {
            return Outcome::Partial;
        }

        let assumes = |phrase: &str| receipt["assumptions"].to_string().contains(phrase);
        let assumptions = Assumptions {
            old_records: assumes(wording("salvage.assumed-old-records")),
            outcomes: assumes(wording("salvage.assumed-outcome")),
            seeded_revision: self.seeded_revision,
            compact_revision: expected.compact_revision.map_or(0, |it| it.0),
            uncertain_keys: self.uncertain_keys,
        };
        let is_covered = |key: &Vec<u8>| {
            let [found, expected] = [&ours, &theirs].map(|records| records.get(key));
            let [found_at, expected_at] = [found, expected].map(|it| it.map(|it| it.0.main.0));
            found == expected || assumptions.cover(key, found_at, expected_at)
        };
        let lacks_copied_file = has_lost_copied_file && assumes(wording("salvage.assumed-empty"));
        if lacks_copied_file
            || revision == expected.revision.0
                && ours.keys().chain(theirs.keys()).all(is_covered)
                && has_same_buckets()
        {
            return Outcome::Assumed;
        }

        let [our_buckets, their_buckets] =
            [restored, self.database].map(|path| lease_and_auth_records(path, self.version));
        eprintln!("revision {revision}, expected {}", expected.revision);
        print_differences(&ours, &theirs);
        print_differences(&our_buckets, &their_buckets);
        Outcome::Wrong
    }
}

fn print_differences<K: Ord + Debug, V: PartialEq + Debug>(
    ours: &BTreeMap<K, V>,
    theirs: &BTreeMap<K, V>,
) {
    for key in ours.keys().chain(theirs.keys()).collect::<BTreeSet<_>>() {
        if ours.get(key) != theirs.get(key) {
            let [found, expected] = [ours, theirs].map(|records| format!("{:?}", records.get(key)));
            eprintln!("{key:?}: {found:.200}, expected {expected:.200}");
        }
    }
}

type LiveRecords = BTreeMap<Vec<u8>, (RowKey, Vec<u8>)>;

/// Returns the record of each key that exists at `revision`.
fn live_records(database: &Path, revision: i64) -> LiveRecords {
    let db = Db::open(LocalFile::open(database).unwrap()).unwrap();
    let mut records = LiveRecords::new();
    db.scan(&db.bucket(b"key").unwrap().unwrap(), &mut |row, message| {
        let row = RowKey::parse(row).unwrap();
        if row.main.0 <= revision {
            records.insert(key_of(message).unwrap().to_vec(), (row, message.to_vec()));
        }
        Ok(ControlFlow::Continue(()))
    })
    .unwrap();
    records.retain(|key, (row, _)| !key.is_empty() && !row.tombstone);
    records
}
