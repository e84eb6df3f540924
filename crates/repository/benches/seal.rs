//! Measures the throughput and memory use of saving, reading back and decoding snapshot data.
//!
//! Run `cargo bench -p etcdr-repository --bench seal -- [MiB]`. The benchmark uses Kubernetes-like
//! data, zstd level 3, one age recipient and a local repository with fsync. It hashes the
//! plaintext, as a real save does.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    clippy::cast_possible_truncation,
    reason = "a bench prints what it measured and fails where it cannot go on"
)]

use std::time::Instant;

use bytes::Bytes;
use etcdr_repository::{
    Identities, Location, Recipients, Repository, SealOptions, StoreOptions, keys,
};
use etcdr_schemas::repository::RepositoryInfo;
use etcdr_schemas::{ClusterName, Revision, RunningSha256, SnapshotId};

/// The size of one message in etcd's snapshot stream.
const CHUNK_BYTES: usize = 64 << 10;

/// Generates at least `size` bytes of Kubernetes-like objects: repetitive text with unique IDs.
fn generate_pod_data(size: usize) -> Vec<Bytes> {
    let mut state = 0x9e37_79b9_7f4a_7c15u64;
    let mut random = move || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state
    };

    let mut chunks = Vec::new();
    let mut chunk = Vec::with_capacity(CHUNK_BYTES + 4096);
    let mut total = 0;
    while total < size {
        let (a, b, c) = (random(), random(), random());
        let namespace = a % 200;
        let text = format!(
            "/registry/pods/team-{namespace}/web-{b:016x}\x00k8s\x00\n\x09\n\x02v1\x12\x03Pod\
             {{\"metadata\":{{\"name\":\"web-{b:016x}\",\"namespace\":\"team-{namespace}\",\
             \"uid\":\"{a:016x}-{c:016x}\",\"resourceVersion\":\"{}\",\"labels\":{{\"app\":\"web\",\
             \"pod-template-hash\":\"{:08x}\"}},\"ownerReferences\":[{{\"apiVersion\":\"apps/v1\",\
             \"kind\":\"ReplicaSet\",\"controller\":true,\"blockOwnerDeletion\":true}}]}},\
             \"spec\":{{\"containers\":[{{\"image\":\
             \"registry.example.com/web@sha256:{a:016x}{b:016x}{c:016x}{a:016x}\",\
             \"resources\":{{\"limits\":{{\"cpu\":\"500m\",\"memory\":\"256Mi\"}}}},\
             \"terminationMessagePath\":\"/dev/termination-log\",\
             \"imagePullPolicy\":\"IfNotPresent\"}}],\"restartPolicy\":\"Always\",\
             \"dnsPolicy\":\"ClusterFirst\",\"nodeName\":\"node-{}\"}},\
             \"status\":{{\"phase\":\"Running\",\"podIP\":\"10.{}.{}.{}\"}}}}\x1a\x00\"\x00",
            c % 100_000_000,
            c as u32,
            a % 500,
            a % 256,
            b % 256,
            c % 256
        );

        chunk.extend_from_slice(text.as_bytes());
        if chunk.len() >= CHUNK_BYTES {
            total += chunk.len();
            chunks.push(Bytes::copy_from_slice(&chunk));
            chunk.clear();
        }
    }
    chunks
}

/// Returns the peak resident memory of this process in MiB.
fn peak_memory_mib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find(|line| line.starts_with("VmHWM:")).unwrap_or_default();
    line.split_whitespace().nth(1).and_then(|kib| kib.parse::<u64>().ok()).unwrap_or(0) / 1024
}

/// Returns the CPU time used by all threads of this process, which does not depend on host load.
fn cpu_seconds() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    let ticks: u64 = fields.skip(11).take(2).filter_map(|ticks| ticks.parse::<u64>().ok()).sum();
    ticks as f64 / 100.0
}

/// A timer that measures both wall-clock time and CPU time.
struct Stopwatch {
    started_at: Instant,
    cpu_seconds_at_start: f64,
}

impl Stopwatch {
    fn start() -> Self {
        Self { started_at: Instant::now(), cpu_seconds_at_start: cpu_seconds() }
    }

    /// Prints the elapsed time and the throughput for `size` bytes.
    fn report(&self, label: &str, size: u64) {
        let wall = self.started_at.elapsed().as_secs_f64();
        let cpu = cpu_seconds() - self.cpu_seconds_at_start;
        let rate = size as f64 / 1e6 / wall;
        println!("{label:<24} {wall:>7.2} s  {rate:>7.0} MB/s  {cpu:>7.2} s of processor");
    }
}

#[tokio::main]
async fn main() {
    let mib = std::env::args().filter_map(|text| text.parse::<usize>().ok()).next().unwrap_or(1024);

    // A small source is sent repeatedly, so that its memory is not mistaken for the pipeline's.
    let source = generate_pod_data(64 << 20);
    let rounds = mib.div_ceil(64);
    let baseline_mib = peak_memory_mib();

    let dir = tempfile::tempdir().unwrap();
    let pair = keys::generate();
    let recipients = Recipients::parse(&[pair.recipient.as_str()]).unwrap();
    let info = RepositoryInfo {
        format: 1,
        repository_id: "0".repeat(32),
        created_at: chrono::DateTime::UNIX_EPOCH,
        recipients: recipients.texts().to_vec(),
        unencrypted: false,
        conditional_writes: None,
        extra: serde_json::Map::new(),
    };
    let location = Location::directory(dir.path());
    let repository = Repository::init(&location, &StoreOptions::default(), info).await.unwrap();
    let cluster = ClusterName::default();
    let id = SnapshotId::new(chrono::DateTime::UNIX_EPOCH, Revision(1), 1);

    let save_timer = Stopwatch::start();
    let options = SealOptions::new(Some(recipients));
    let mut upload = repository
        .begin_image(&cluster, options, id.time(), 1, RunningSha256::new(), 0)
        .await
        .unwrap();
    for _ in 0..rounds {
        for chunk in &source {
            upload.write(chunk.clone()).await.unwrap();
        }
    }
    let (staged, plain_hasher) = upload.finish().await.unwrap();
    let size = staged.plain_size();
    save_timer.report("seal, upload, fsync", size);

    let read_back_timer = Stopwatch::start();
    let stored = repository.publish_image(staged, &id).await.unwrap();
    let verified = repository.read_back(&stored).await.unwrap();
    read_back_timer.report("read back", stored.stored_size());
    save_timer.report("save in all", size);
    println!("ratio {:.2}, {} MiB plain", size as f64 / stored.stored_size() as f64, size >> 20);
    println!("memory above the source: {} MiB", peak_memory_mib() - baseline_mib);

    let image = verified.describe(plain_hasher.finish());
    let identities = Identities::parse(&pair.identity_file, "bench").unwrap();
    let decode_timer = Stopwatch::start();
    let sealed = repository.open_image(&image, &identities).await.unwrap();
    let chunks = sealed.chunks();
    let bytes_read = tokio::task::spawn_blocking(move || {
        chunks.map(|chunk| chunk.unwrap().len() as u64).sum::<u64>()
    });
    assert_eq!(bytes_read.await.unwrap(), size);
    decode_timer.report("unseal, both digests", size);
    println!("memory above the source: {} MiB", peak_memory_mib() - baseline_mib);
}
