//! Seeded workloads that fill a test cluster.
//!
//! The workloads cover puts, updates, deletes and re-created keys in transactions of many sizes, as
//! well as leases, users, roles and a compaction with later revisions.

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use etcdr_node::{Client, ConnectOptions};

use crate::etcd::Cluster;

/// A SplitMix64 random number generator, which gives the same sequence on every platform.
#[derive(Debug, Clone)]
pub struct Rng(pub u64);

impl Rng {
    /// Returns the next random number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a random number below `limit`, or 0 if `limit` is 0.
    pub fn below(&mut self, limit: usize) -> usize {
        let limit = u64::try_from(limit.max(1)).unwrap_or(1);
        usize::try_from(self.next_u64() % limit).unwrap_or(0)
    }

    /// Returns `count` random, incompressible bytes.
    pub fn bytes(&mut self, count: usize) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(count + 8);
        while bytes.len() < count {
            bytes.extend_from_slice(&self.next_u64().to_le_bytes());
        }
        bytes.truncate(count);
        bytes
    }
}

/// The revisions of a cluster after a workload has run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkloadSummary {
    /// The final revision.
    pub revision: i64,
    /// The revision at which the workload compacted the cluster.
    pub compact_revision: i64,
}

const RESOURCE_KINDS: [&str; 5] = ["pods", "configmaps", "secrets", "events", "leases"];

/// Writes a Kubernetes-like workload with about 40 keys per transaction, and compacts halfway.
///
/// # Panics
/// Panics if an etcd request fails.
pub fn write(cluster: &Cluster, seed: u64, transactions: usize) -> WorkloadSummary {
    let mut rng = Rng(seed);
    let leases: Vec<String> = (0..3).map(|n| grant_lease(cluster, 3600 + n * 600)).collect();

    let mut compacted = 0;
    for number in 0..transactions {
        write_random_transaction(cluster, &mut rng, &leases);
        if number == transactions / 2 {
            compacted = cluster.revision() - 1;
            cluster.ctl(&["compaction", &compacted.to_string()]);
        }
    }

    // Add edge cases: a binary value that spans many pages, an empty value, and a deletion as the
    // last write.
    cluster.ctl_with_stdin(&["put", "/registry/big"], &rng.bytes(300_000));
    cluster.put("/registry/empty", "");
    cluster.put("/registry/gone", "x");
    cluster.ctl(&["del", "/registry/gone"]);
    WorkloadSummary { revision: cluster.revision(), compact_revision: compacted }
}

fn grant_lease(cluster: &Cluster, ttl_seconds: u32) -> String {
    // Example output: "lease 694d81417acd4754 granted with TTL(3600s)"
    let output = cluster.ctl(&["lease", "grant", &ttl_seconds.to_string()]);
    output.split_whitespace().nth(1).expect("a lease id").to_owned()
}

/// Runs a transaction of 1 to 80 puts and deletes, on keys that overlap with other transactions.
fn write_random_transaction(cluster: &Cluster, rng: &mut Rng, leases: &[String]) {
    let mut operations = String::from("\n");
    let first = rng.below(400);
    for offset in 0..=rng.below(80) {
        let number = first + offset;
        let kind = RESOURCE_KINDS[number % RESOURCE_KINDS.len()];
        let key = format!("/registry/{kind}/ns-{}/{kind}-{number:05}", number % 13);
        if rng.below(6) == 0 {
            writeln!(operations, "del {key}").expect("writing to a string");
            continue;
        }

        let value = random_value(rng, kind, number);
        match leases.get(rng.below(12)) {
            Some(lease) => writeln!(operations, "put --lease={lease} {key} {value}"),
            None => writeln!(operations, "put {key} {value}"),
        }
        .expect("writing to a string");
    }

    operations.push_str("\n\n");
    cluster.ctl_with_stdin(&["txn"], operations.as_bytes());
}

/// Generates a value that is mostly repetitive and partly random, like a Kubernetes object. The
/// value has no characters that are special to `etcdctl txn`.
fn random_value(rng: &mut Rng, kind: &str, number: usize) -> String {
    let mut text = format!("k8s:{kind}:apiVersion=v1:metadata.name={kind}-{number:05}:");
    for _ in 0..rng.below(30) {
        write!(text, "labels.app=frontend:uid={:016x}:", rng.next_u64())
            .expect("writing to a string");
    }
    text
}

/// Creates users and roles, enables authentication, and logs in as root.
///
/// # Panics
/// Panics if an etcd request fails.
pub fn enable_auth(cluster: &mut Cluster) {
    cluster.ctl(&["role", "add", "reader"]);
    cluster.ctl(&[
        "role",
        "grant-permission",
        "--prefix=true",
        "reader",
        "read",
        "/registry/pods/",
    ]);

    cluster.ctl(&["role", "add", "root"]);
    cluster.ctl(&["user", "add", "root:root-password"]);
    cluster.ctl(&["user", "grant-role", "root", "root"]);

    cluster.ctl(&["user", "add", "anna:anna-password"]);
    cluster.ctl(&["user", "grant-role", "anna", "reader"]);

    cluster.ctl(&["auth", "enable"]);
    cluster.login("root:root-password");
}

/// Writes `count` incompressible values of 1 MiB each.
///
/// # Panics
/// Panics if an etcd request fails.
pub fn write_bulk(cluster: &Cluster, seed: u64, count: usize) {
    let mut rng = Rng(seed);
    for number in 0..count {
        cluster
            .ctl_with_stdin(&["put", &format!("/registry/bulk/{number:04}")], &rng.bytes(1 << 20));
    }
}

/// Connects to the endpoint that `attempt` selects in round-robin order. Returns `None` if that
/// member does not respond.
pub async fn connect_round_robin(endpoints: &[String], attempt: usize) -> Option<Client> {
    let mut options = ConnectOptions::new(&endpoints[attempt % endpoints.len()]);
    options.command_timeout = Duration::from_secs(2);
    options.dial_timeout = Duration::from_millis(500);
    Client::connect(&options).await.ok()
}

/// A background writer that changes keys at a steady rate until dropped. It switches to another
/// member when a write fails.
#[derive(Debug)]
pub struct Churn {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Churn {
    /// Starts making one change per `interval`. Of the changes, 90% are puts of up to 1 KB over
    /// 4,000 keys, and the rest are deletes.
    ///
    /// # Panics
    /// Panics if the thread cannot be started.
    #[must_use]
    pub fn start(endpoints: &[String], interval: Duration) -> Self {
        let stop = Arc::<AtomicBool>::default();
        let endpoints = endpoints.to_vec();
        let thread_stop = Arc::clone(&stop);

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("a runtime");
        let thread = std::thread::spawn(move || {
            runtime.block_on(write_until_stopped(&endpoints, interval, &thread_stop));
        });
        Self { stop, thread: Some(thread) }
    }
}

impl Drop for Churn {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().map(JoinHandle::join);
    }
}

async fn write_until_stopped(endpoints: &[String], interval: Duration, stop: &AtomicBool) {
    let mut rng = Rng(7);
    let mut attempt = 0;
    let mut ticker = tokio::time::interval(interval);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

    while !stop.load(Ordering::Relaxed) {
        ticker.tick().await;
        attempt += 1;
        let Some(client) = connect_round_robin(endpoints, attempt).await else { continue };

        let writer = client.writer();
        let mut is_reachable = true;
        while is_reachable && !stop.load(Ordering::Relaxed) {
            ticker.tick().await;
            let key = format!("/churn/{:04}", rng.below(4000));
            let size = rng.below(1000);
            is_reachable = match rng.below(10) {
                0 => writer.delete_range(key, "").await.is_ok(),
                _ => writer.put(key, rng.bytes(size), 0).await.is_ok(),
            };
        }
    }
}
