//! Injects random faults into three nodes while clients write and read.
//!
//! Each key holds a counter. A read must never return less than a write that was acknowledged
//! before the read started, or less than an earlier read by any client.
//!
//! Set `ETCDR_TEST_ROUNDS=300` for a full run, and `ETCDR_TEST_SEED` to repeat a sequence of
//! faults.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use etcdr_node::Client;
use etcdr_schemas::pb::etcd::RangeRequest;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::certs::{CertKeyPair, Certs};
use etcdr_tests::fleet::wait_until;
use etcdr_tests::network::Network;
use etcdr_tests::node::Node;
use etcdr_tests::s3::S3Server;
use etcdr_tests::trees::remove_tree;
use etcdr_tests::versions::EtcdVersion;
use etcdr_tests::wording::wording;
use etcdr_tests::workload::connect_round_robin;
use etcdr_tests::{clock, rounds, versions};
use serde_json::json;

use super::{voter_ids, wait_for_member_id, wait_until_serving};

/// The number of keys. Each key has exactly one writer.
const KEY_COUNT: usize = 4;
/// The name of the S3 server in the simulated network.
const STORE_HOST: &str = "store";
/// The duration of a network partition, which is longer than etcd's election timeout.
const PARTITION_DURATION: Duration = Duration::from_secs(4);

/// The writes and reads that clients have observed for one key, whose value only increases.
#[derive(Default)]
struct KeyCounter {
    /// The highest value whose write etcd has acknowledged.
    acknowledged: AtomicU64,
    /// The highest value that a client has tried to write.
    attempted: AtomicU64,
    /// The highest value that any client has read.
    highest_read: AtomicU64,
    /// The values whose write returned an error. Such a write may still take effect at any later
    /// time.
    indeterminate: Mutex<BTreeSet<u64>>,
    /// The number of successful writes.
    writes: AtomicU64,
    /// The number of successful reads.
    reads: AtomicU64,
}

/// A small pseudorandom number generator that produces the same sequence for the same seed.
struct SeededRng(u64);

impl SeededRng {
    fn below(&mut self, limit: usize) -> usize {
        self.0 =
            self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).unwrap() % limit
    }
}

/// Reads a key, and asserts that its value is consistent with earlier reads and writes. Returns
/// `None` if the request fails.
async fn read_and_check(client: &Client, index: usize, counter: &KeyCounter) -> Option<()> {
    let lower_bounds = &[&counter.acknowledged, &counter.highest_read];
    let min = lower_bounds.iter().map(|bound| bound.load(Ordering::SeqCst)).max().unwrap();

    let request = RangeRequest { key: format!("walk-{index}").into(), ..RangeRequest::default() };
    let reply = client.range(request).await.ok()?;
    let value = reply.kvs.first().map(|kv| String::from_utf8_lossy(&kv.value).parse().unwrap());

    let actual = value.unwrap_or(0);
    let max = counter.attempted.load(Ordering::SeqCst);
    let is_delayed_write = counter.indeterminate.lock().unwrap().contains(&actual);
    let is_consistent = is_delayed_write || (min..=max).contains(&actual);
    assert!(is_consistent, "key {index}: {actual} is not in {min}..={max}");

    counter.highest_read.fetch_max(actual, Ordering::SeqCst);
    counter.reads.fetch_add(1, Ordering::Relaxed);
    Some(())
}

/// Repeatedly increments one key and reads all keys, through any reachable member, until `stop` is
/// set.
async fn run_client(
    endpoints: Vec<String>,
    index: usize,
    counters: Arc<[KeyCounter; KEY_COUNT]>,
    stop: Arc<AtomicBool>,
) {
    let mut turn = index;
    let own_counter = &counters[index];
    while !stop.load(Ordering::Relaxed) {
        turn += 1;
        let Some(client) = connect_round_robin(&endpoints, turn).await else {
            // The next member is usually reachable.
            tokio::time::sleep(Duration::from_millis(50)).await;
            continue;
        };

        for offset in 0..20 {
            let next = own_counter.attempted.fetch_add(1, Ordering::SeqCst) + 1;
            if client.writer().put(format!("walk-{index}"), next.to_string(), 0).await.is_err() {
                own_counter.indeterminate.lock().unwrap().insert(next);
                break;
            }
            own_counter.acknowledged.store(next, Ordering::SeqCst);
            own_counter.writes.fetch_add(1, Ordering::Relaxed);

            let other_index = (index + offset) % KEY_COUNT;
            if read_and_check(&client, index, own_counter).await.is_none()
                || read_and_check(&client, other_index, &counters[other_index]).await.is_none()
            {
                break;
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// A fault that the test injects into one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    EtcdKilled,
    EtcdrKilled,
    BothKilled,
    Restarted,
    DataDeleted,
    DatabaseTruncated,
    WalCorrupted,
    /// The node is cut off from the other nodes and from the repository.
    Partitioned,
    /// The node is partitioned, and its data directory is deleted during the partition.
    PartitionedAndDeleted,
    /// The node restarts with an expired peer certificate.
    CertificateExpired,
}

const FAULTS: [Fault; 10] = [
    Fault::EtcdKilled,
    Fault::EtcdrKilled,
    Fault::BothKilled,
    Fault::Restarted,
    Fault::DataDeleted,
    Fault::DatabaseTruncated,
    Fault::WalCorrupted,
    Fault::Partitioned,
    Fault::PartitionedAndDeleted,
    Fault::CertificateExpired,
];

impl Fault {
    /// Returns `true` if the member must rejoin with a new ID after this fault.
    fn replaces_member(self) -> bool {
        let destructive = [
            Self::DataDeleted,
            Self::DatabaseTruncated,
            Self::WalCorrupted,
            Self::PartitionedAndDeleted,
        ];
        destructive.contains(&self)
    }
}

/// A cluster of three nodes on a simulated network, into which faults can be injected.
struct FaultyCluster {
    backup: BackupFixture,
    version: &'static EtcdVersion,
    nodes: Vec<Node>,
    network: Network,
    certs: Certs,
    /// The S3 server that stores the repository.
    _store: S3Server,
}

fn install_certificate(pair: &CertKeyPair, file: &str) {
    fs::copy(&pair.cert, format!("{file}.pem")).unwrap();
    fs::copy(&pair.key, format!("{file}.key")).unwrap();
}

impl FaultyCluster {
    /// Starts three nodes whose peer traffic uses TLS over the simulated network. One node's clock
    /// is an hour fast and another's is an hour slow, so the S3 server rejects their requests, as
    /// real S3 would.
    #[expect(clippy::disallowed_methods, reason = "a test is at the edge, as cli is")]
    fn start() -> Self {
        let store = S3Server::start();
        let network = Network::default();
        let certs = Certs::new();
        let address = network.add_proxy(STORE_HOST, &store.address);
        let backup = BackupFixture::with_repository(&store.url(), &store.env(&address));
        let version = versions::newest();
        let mut nodes = Node::new_cluster(&backup, version, &["a", "b", "c"]);

        let proxy_address = |node: &Node, flag: &str| {
            let url = node.config["node"]["flags"][flag].as_str().unwrap().to_owned();
            network.add_proxy(&node.name, url.trim_start_matches("http://"))
        };
        let peers: Vec<_> =
            nodes.iter().map(|node| proxy_address(node, "listen-peer-urls")).collect();
        let members = nodes.iter().zip(&peers);
        let members: Vec<_> =
            members.map(|(node, peer)| format!("{}=https://{peer}", node.name)).collect();

        for ((node, peer), clock_skew_seconds) in nodes.iter_mut().zip(&peers).zip([0, 3600, -3600])
        {
            let client = format!("http://{}", proxy_address(node, "listen-client-urls"));
            let file = backup.path(&format!("{}.peer", node.name));
            install_certificate(&certs.server, &file);

            let flags = &mut node.config["node"]["flags"];
            let listen = flags["listen-peer-urls"].as_str().unwrap().replace("http:", "https:");
            for (flag, value) in [
                ("listen-peer-urls", listen),
                ("initial-advertise-peer-urls", format!("https://{peer}")),
                ("advertise-client-urls", client),
                ("initial-cluster", members.join(",")),
                ("peer-cert-file", format!("{file}.pem")),
                ("peer-key-file", format!("{file}.key")),
                ("peer-trusted-ca-file", certs.ca.display().to_string()),
                ("peer-client-cert-auth", "true".to_owned()),
            ] {
                flags[flag] = json!(value);
            }

            node.config["node"]["on_data_loss"] = json!("join");
            node.write_config();
            if clock_skew_seconds != 0 {
                node.environment.push(clock::shifted_clock_env(
                    Path::new(&backup.path("")),
                    clock_skew_seconds,
                ));
            }
            node.start_with_args(&backup, &["--bootstrap-empty"]);
        }
        nodes.iter().for_each(|node| wait_until_serving(version, node));

        let since: chrono::DateTime<chrono::Utc> =
            nodes[1].status()["since"].as_str().unwrap().parse().unwrap();
        assert!((since - chrono::Utc::now()).num_minutes() > 55, "its clock is right: {since}");
        Self { backup, version, nodes, network, certs, _store: store }
    }

    fn partition_node(&self, index: usize) {
        let name = &self.nodes[index].name;
        self.nodes.iter().for_each(|other| self.network.partition(name, &other.name));
        self.network.partition(name, STORE_HOST);
    }

    /// Waits until every node other than the one at `index` serves requests.
    fn wait_until_others_serve(&self, index: usize) {
        let others = self.nodes.iter().filter(|other| other.name != self.nodes[index].name);
        others.for_each(|other| wait_until_serving(self.version, other));
    }

    fn inject_fault(&mut self, index: usize, fault: Fault) {
        let backup = &self.backup;
        let node = &mut self.nodes[index];
        let kill_both = |node: &mut Node| {
            node.kill();
            node.kill_etcd();
        };

        match fault {
            Fault::EtcdKilled => node.kill_etcd(),
            Fault::EtcdrKilled => {
                node.kill();
                node.start(backup);
            }
            Fault::BothKilled => {
                kill_both(node);
                node.start(backup);
            }
            Fault::Restarted => {
                node.stop();
                node.start(backup);
            }
            Fault::DataDeleted => {
                kill_both(node);
                remove_tree(node.data_dir()).unwrap();
                node.start(backup);
            }
            Fault::DatabaseTruncated => {
                kill_both(node);
                let db = node.data_dir().join("member/snap/db");
                fs::OpenOptions::new().write(true).open(db).unwrap().set_len(5000).unwrap();
                node.start(backup);
            }
            Fault::WalCorrupted => {
                kill_both(node);
                corrupt_wal(&node.data_dir().join("member/wal"));
                node.start(backup);
            }
            Fault::Partitioned => {
                self.partition_node(index);
                sleep(PARTITION_DURATION);
                self.wait_until_others_serve(index);
                self.network.heal();
            }
            Fault::PartitionedAndDeleted => {
                self.partition_node(index);
                let node = &mut self.nodes[index];
                kill_both(node);
                remove_tree(node.data_dir()).unwrap();
                node.start(&self.backup);
                sleep(PARTITION_DURATION);
                self.nodes[index].wait_for_phase("joining", wording("node.cannot-join"));
                self.wait_until_others_serve(index);
                self.network.heal();
            }
            Fault::CertificateExpired => self.restart_with_expired_certificate(index),
        }
    }

    fn restart_with_expired_certificate(&mut self, index: usize) {
        let backup = &self.backup;
        let node = &mut self.nodes[index];
        let file = backup.path(&format!("{}.peer", node.name));
        node.stop();
        install_certificate(&self.certs.expired_client, &file);

        let log_offset = node.log().len();
        node.start(backup);

        let node = &self.nodes[index];
        let is_reported = || {
            let log = node.log();
            log.get(log_offset..)
                .is_some_and(|new_lines| new_lines.contains(wording("node.certificate-expired")))
        };
        wait_until("the expired certificate is said", is_reported, || node.log());

        node.wait_for_phase("running", "");
        self.wait_until_others_serve(index);
        install_certificate(&self.certs.server, &file);
    }
}

/// Flips one bit in the first WAL segment in the directory `wal`.
fn corrupt_wal(wal: &Path) {
    let segments = wal.read_dir().unwrap().flatten().map(|entry| entry.path());
    let first = segments.filter(|path| path.extension().unwrap() == "wal").min().unwrap();
    let mut bytes = fs::read(&first).unwrap();
    bytes[60] ^= 1;
    fs::write(first, bytes).unwrap();
}

#[test]
#[ignore = "extended: randomized loop"]
fn random_faults_never_lose_an_acknowledged_write() {
    let mut cluster = FaultyCluster::start();
    let seed = std::env::var("ETCDR_TEST_SEED").ok().and_then(|text| text.parse().ok());
    let seed = seed.unwrap_or_else(|| u64::from(std::process::id()));
    eprintln!("ETCDR_TEST_SEED={seed}");

    let mut random = SeededRng(seed);
    let stop = Arc::new(AtomicBool::new(false));
    let endpoints: Vec<String> = cluster.nodes.iter().map(|node| node.client_url.clone()).collect();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let counters: Arc<[KeyCounter; KEY_COUNT]> = Arc::default();
    let writers: Vec<_> = (0..KEY_COUNT)
        .map(|index| {
            let counters = Arc::clone(&counters);
            let stop = Arc::clone(&stop);
            runtime.spawn(run_client(endpoints.clone(), index, counters, stop))
        })
        .collect();

    let mut recovery_times: BTreeMap<Fault, Vec<Duration>> = BTreeMap::new();
    for step in 0..rounds(15) {
        let index = random.below(3);
        let started = Instant::now();
        let fault = FAULTS[random.below(FAULTS.len())];
        // In about a third of the rounds, no node can reach the repository during the fault.
        let is_store_unreachable = random.below(3) == 0;
        let old_id = wait_for_member_id(&cluster.nodes[index]);
        if is_store_unreachable {
            cluster.nodes.iter().for_each(|node| cluster.network.partition(&node.name, STORE_HOST));
        }
        cluster.inject_fault(index, fault);

        let has_recovered = || {
            let ids = voter_ids(cluster.version, &cluster.nodes[index]);
            let node = &cluster.nodes[index];
            ids.len() == 3
                && ids.contains(&old_id) != fault.replaces_member()
                && (wait_for_member_id(node) != old_id) == fault.replaces_member()
        };
        let description = format!(
            "{step}: {}: {fault:?}, store away: {is_store_unreachable}",
            cluster.nodes[index].name
        );
        wait_until(&format!("{description}: healed"), has_recovered, || {
            let node = &cluster.nodes[index];
            format!("seed {seed}: {}\n{}", node.status()["why"], node.log())
        });
        // Until then, the status lacks the PID with which the next fault kills etcd.
        cluster.nodes[index].wait_for_phase("running", "");
        cluster.nodes.iter().for_each(|node| wait_until_serving(cluster.version, node));
        cluster.network.heal();
        assert!(writers.iter().all(|writer| !writer.is_finished()), "a client was told a lie");

        eprintln!("{description}: {:.1} s", started.elapsed().as_secs_f32());
        recovery_times.entry(fault).or_default().push(started.elapsed());
    }

    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        runtime.block_on(writer).unwrap();
    }

    let sum = |count: fn(&KeyCounter) -> &AtomicU64| -> u64 {
        counters.iter().map(|counter| count(counter).load(Ordering::Relaxed)).sum()
    };
    for (fault, durations) in recovery_times {
        let count = durations.len();
        let longest = durations.iter().max().unwrap().as_secs_f32();
        eprintln!("{fault:?}: {count} times, healed within {longest:.1} s");
    }
    let writes = sum(|counter| &counter.writes);
    let reads = sum(|counter| &counter.reads);
    eprintln!("{writes} writes were acknowledged, and {reads} reads contradict none of them");
    assert!(writes > 100, "{writes}");
}
