//! Point-in-time restores of databases in extreme states. Each test prints the time of its restore.

use std::io::Write as _;
use std::ops::Range;
use std::time::Instant;

use bytes::Bytes;
use etcdr_node::Client;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::downloads::{StoredRepository, count_downloads};
use etcdr_tests::etcd::{Cluster, ClusterSettings, initial_cluster};
use etcdr_tests::fleet::Agent;
use etcdr_tests::gateway::Gateway;
use etcdr_tests::used::{
    self, Compression, KeyspaceState, NAMESPACES, UsedDatabase, block_on, namespace_prefix, put_all,
};
use etcdr_tests::versions;
use etcdr_tests::workload::Rng;
use futures_util::future::join_all;
use serde_json::json;

use super::{database_path, scaled, start_agent, use_bucket};
use crate::stream::{LONG_REQUEST_TIMEOUT, wait_for_archive};
use crate::{boot_restored, one_member_layout};

/// The size of the used database that each test starts from, unless it needs a larger one.
const BASE_BYTES: usize = 60_000_000;

#[test]
#[ignore = "extended: long"]
fn database_with_mostly_free_pages_is_restored() {
    let mut site = Site::start(4 * BASE_BYTES, &[]);
    for namespace in NAMESPACES / 10..NAMESPACES {
        site.cluster.ctl(&["del", "--prefix", &namespace_prefix(namespace)]);
    }
    site.cluster.ctl(&["del", "--prefix", "/app/blobs/"]);
    for _ in 0..2 {
        block_on(site.used.run_for(&site.client, 1));
        block_on(site.used.compact(&site.client));
    }
    let status = block_on(site.client.status()).unwrap();
    assert!(status.db_size_in_use <= status.db_size / 5, "{status:?}");

    let agents = start_agent(&site.backup, &site.cluster);
    block_on(site.used.run_for(&site.client, 60));
    site.restore_now("80% free pages", agents);
}

/// Half of the revisions are in the snapshot, and the others in the change archive.
#[test]
#[ignore = "extended: long"]
fn million_uncompacted_revisions_are_restored() {
    const BATCHES: usize = 10;
    const KEYS: usize = 5000;
    let site = Site::start(BASE_BYTES, &[]);
    let mut rng = Rng(3);
    let mut write_batch = || {
        let numbers = (0..scaled(1_000_000) / BATCHES).map(|number| number % KEYS);
        let updates = numbers.map(|number| (small_key(number), rng.bytes(32).into()));
        block_on(put_all(&site.client, updates, 0));
    };

    (0..BATCHES / 2).for_each(|_| write_batch());
    let agents = start_agent(&site.backup, &site.cluster);
    for _ in 0..BATCHES / 2 {
        write_batch();
        wait_for_archive(&site.cluster, &agents);
    }
    site.restore_now("a million uncompacted revisions", agents);
}

#[test]
#[ignore = "extended: long"]
fn keys_with_a_lease_each_are_restored_after_churn() {
    const ROUNDS: usize = 4;
    let site = Site::start(BASE_BYTES, &[]);
    let gateway = Gateway::new(site.cluster.endpoint());
    let count = scaled(20_000);
    let mut leases = put_leased_keys(&site.client, 0..count);

    // Each round replaces a tenth of the keys. The snapshot precedes the last two rounds.
    let mut rng = Rng(4);
    let mut churn = |round: usize| {
        for _ in 0..count / 10 {
            let lease = leases.swap_remove(rng.below(leases.len()));
            gateway.call("lease/revoke", &json!({ "ID": lease.to_string() }));
        }
        let first = count + round * (count / 10);
        leases.extend(put_leased_keys(&site.client, first..first + count / 10));
    };
    (0..ROUNDS / 2).for_each(&mut churn);
    let agents = start_agent(&site.backup, &site.cluster);
    for round in ROUNDS / 2..ROUNDS {
        churn(round);
        wait_for_archive(&site.cluster, &agents);
    }
    site.restore_now("one lease per key", agents);
}

#[test]
#[ignore = "extended: long"]
fn deletion_of_100_000_keys_is_replayed() {
    let mut site = Site::start(BASE_BYTES, &[LONG_REQUEST_TIMEOUT]);
    let count = scaled(100_000);
    let mut rng = Rng(5);
    let keys = (0..count).map(|number| (small_key(number), rng.bytes(200).into()));
    block_on(put_all(&site.client, keys, 0));

    let agents = start_agent(&site.backup, &site.cluster);
    let deleted = block_on(site.client.writer().delete_range("/small/", "/small0")).unwrap();
    assert_eq!(deleted, count as u64);
    block_on(site.used.run_for(&site.client, 10));
    site.restore_now("a deletion of 100,000 keys", agents);
}

#[test]
#[ignore = "extended: long"]
fn database_that_exceeded_its_quota_is_restored() {
    let quota = format!("--quota-backend-bytes={}", scaled(BASE_BYTES) * 3 / 2 + (8 << 20));
    let site = Site::start(BASE_BYTES, &[&quota]);
    let agents = start_agent(&site.backup, &site.cluster);

    let mut rng = Rng(6);
    let is_accepted = |number: &usize| {
        block_on(site.client.writer().put(small_key(number % 50), rng.bytes(100_000), 0)).is_ok()
    };
    for number in (1_usize..).take_while(is_accepted) {
        if number.is_multiple_of(100) {
            wait_for_archive(&site.cluster, &agents);
        }
    }
    assert!(site.cluster.ctl(&["alarm", "list"]).contains("NOSPACE"));

    // etcd still accepts deletions.
    site.cluster.ctl(&["del", "--prefix", &namespace_prefix(0)]);
    site.restore_now("NOSPACE", agents);
}

fn small_key(number: usize) -> Bytes {
    format!("/small/{number:07}").into()
}

/// Writes keys with one new lease each, and returns the leases.
fn put_leased_keys(client: &Client, numbers: Range<usize>) -> Vec<i64> {
    const CONCURRENT_KEYS: usize = 100;
    let put = async |number: &usize| {
        let lease = used::grant_lease(client).await;
        client.writer().put(small_key(*number), "leased", lease).await.unwrap();
        lease
    };
    let numbers: Vec<_> = numbers.collect();
    let batches = numbers.chunks(CONCURRENT_KEYS);
    batches.flat_map(|batch| block_on(join_all(batch.iter().map(put)))).collect()
}

/// A member with a used database, and its repository.
struct Site {
    cluster: Cluster,
    client: Client,
    used: UsedDatabase,
    backup: BackupFixture,
}

impl Site {
    fn start(bytes: usize, etcd_flags: &[&str]) -> Self {
        let mut backup = BackupFixture::new();
        let flags = etcd_flags.iter().map(ToString::to_string);
        let settings = ClusterSettings { server_args: flags.collect(), ..Default::default() };
        let cluster = Cluster::with_settings(versions::newest(), 1, backup.dir(), settings);
        backup.use_cluster(&cluster);

        let client = block_on(used::connect(cluster.endpoint()));
        let bytes = scaled(bytes) as u64;
        let used = block_on(UsedDatabase::create(&client, 7, bytes, Compression::None));
        used::assert_scattered(&database_path(&cluster));
        Self { cluster, client, used, backup }
    }

    /// Restores the last change from a bucket, and compares the result with the member.
    #[track_caller]
    fn restore_now(mut self, title: &str, agents: [Agent; 1]) {
        wait_for_archive(&self.cluster, &agents);
        drop(agents);
        let expected = KeyspaceState::read(&self.cluster);
        self.cluster.kill();
        let repository = StoredRepository::read(&self.backup.object_path(""));
        let bucket = use_bucket(&mut self.backup, &repository);

        let members = one_member_layout(&self.backup);
        let peers = format!("--initial-cluster={}", initial_cluster(&members));
        let args = ["restore", "now", "--all-members=restored", &peers, "--bump-revision=0"];
        let stored = repository.bytes_up_to(expected.revision);
        let max_bytes = stored * 6 / 5;
        let start = Instant::now();
        let mut restore = self.backup.spawn(&args);
        let bytes = count_downloads(&bucket, &mut restore, max_bytes, |_| false);
        let seconds = start.elapsed().as_secs_f64();
        assert!(bytes <= max_bytes, "stopped at {bytes} bytes, with {stored} stored");
        assert!(matches!(restore.wait(), 0 | 3), "{}", restore.log());

        let cluster = boot_restored(versions::newest(), members);
        let restored = KeyspaceState::read(&cluster);
        let revived = restored.leases.difference(&expected.leases).count();
        let summary =
            format!("{bytes} bytes downloaded, {stored} stored, {revived} leases revived");
        // The test runner would capture `eprintln!`.
        let mut stderr = std::io::stderr();
        writeln!(stderr, "TIME with {title}: {seconds:.1} s, {summary}").unwrap();

        expected.assert_same_keys(&restored);
        // The change archive does not record that a lease was revoked, only that its keys are gone.
        assert!(restored.leases.is_superset(&expected.leases), "leases are missing");
        cluster.put("/after", "the restore");
    }
}
