//! Estimates the S3 cost of continuous backup for each `stream.interval`
//! (`ETCDR_BENCH_ONLY=costs`).
//!
//! One etcd receives the writes of a simulated Kubernetes cluster with 300 nodes: mostly lease
//! renewals, and some pod updates. For each interval, a separate `etcdr stream run` archives the
//! changes to its own bucket, which counts the requests. Storage is estimated from the segments
//! that exist at the end of the run.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use etcdr_node::{Client, ConnectOptions, EtcdBinary};
use etcdr_tests::backup::files_under;
use etcdr_tests::s3::S3Server;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};

use crate::{Settings, pods, start_etcd};

const INTERVALS: [&str; 3] = ["1s", "5s", "30s"];
/// The rate of lease renewals. Each node renews its lease every 10 seconds.
const LEASE_RENEWALS_PER_SECOND: u64 = 30;
const POD_UPDATES_PER_SECOND: u64 = 12;
const NODE_COUNT: u64 = 300;
/// S3 prices for 1,000 writes or lists, for 1,000 reads, and for storing 1 GB for a month.
pub(crate) const S3_PRICES_USD: [f64; 3] = [0.005, 0.0004, 0.023];
/// The number of days for which merged segments are stored with `stream.keep: 7d`. This includes
/// the older segments that the oldest recovery points depend on.
const STORED_DAYS: f64 = 9.75;
const SECONDS_PER_DAY: f64 = 86_400.0;

/// An S3 server that counts requests in the two classes that S3 bills for.
pub(crate) struct CountingBucket {
    pub(crate) server: S3Server,
    writes: Arc<AtomicU64>,
    reads: Arc<AtomicU64>,
}

impl CountingBucket {
    pub(crate) fn start() -> Self {
        let writes = Arc::<AtomicU64>::default();
        let reads = Arc::<AtomicU64>::default();

        let write_counter = Arc::clone(&writes);
        let read_counter = Arc::clone(&reads);
        let count_request = move |method: &Method, path: &str| -> Option<StatusCode> {
            // Deletions are free. The path of a list request names only the bucket.
            let is_list = path.trim_matches('/').matches('/').count() == 0;
            match *method {
                Method::DELETE => {}
                Method::GET | Method::HEAD if !is_list => {
                    read_counter.fetch_add(1, Ordering::Relaxed);
                }
                _ => {
                    write_counter.fetch_add(1, Ordering::Relaxed);
                }
            }
            None
        };
        Self { server: S3Server::start_with(Arc::new(count_request), None), writes, reads }
    }

    /// Returns the number of writes and lists, and the number of reads, since the server started.
    pub(crate) fn requests(&self) -> [u64; 2] {
        [self.writes.load(Ordering::Relaxed), self.reads.load(Ordering::Relaxed)]
    }
}

/// An `etcdr stream run` process with its interval and bucket. The process is killed on drop.
struct Archiver {
    interval: &'static str,
    bucket: CountingBucket,
    process: Child,
}

impl Drop for Archiver {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Archiver {
    fn start(
        settings: &Settings,
        dir: &Path,
        endpoint: &str,
        interval: &'static str,
    ) -> anyhow::Result<Self> {
        let bucket = CountingBucket::start();
        let config_path = dir.join(format!("{interval}.yaml"));
        let config = json!({
            "etcd": { "endpoint": endpoint },
            "repository": { "url": bucket.server.url() },
            "stream": { "interval": interval },
        });
        std::fs::write(&config_path, config.to_string())?;

        let command = |args: &[&str]| {
            let mut command = Command::new(&settings.etcdr);
            command.args(args).arg("--config").arg(&config_path).env("HOME", dir);
            command.envs(bucket.server.env(&bucket.server.address)).stdout(Stdio::null());
            command
        };

        let recipient = dir.join("keys/recipient.txt").display().to_string();
        let status = command(&["init", "--recipient", &recipient]).status()?;
        ensure!(status.success(), "no repository was made");
        let process = command(&["stream", "run"]).spawn()?;
        Ok(Self { interval, bucket, process })
    }

    /// Returns the total records and bytes of the segments under `deltas/<kind>/`.
    fn segment_totals(&self, kind: &str) -> anyhow::Result<(u64, u64)> {
        let root = self.bucket.server.bucket_dir();
        let prefix = format!("/deltas/{kind}/");
        let mut records = 0;
        let mut bytes = 0;
        for key in files_under(&root).iter().filter(|key| key.contains(&prefix)) {
            let segment = std::fs::read(root.join(key))?;
            let header = segment.split(|byte| *byte == b'\n').nth(1).unwrap_or_default();
            let Ok(header) = serde_json::from_slice::<Value>(header) else { continue };
            records += header["rows"].as_u64().context("a head without rows")?;
            bytes += segment.len() as u64;
        }
        Ok((records, bytes))
    }
}

pub(crate) async fn run(settings: &Settings) -> anyhow::Result<Value> {
    let seconds = std::env::var("ETCDR_BENCH_SECONDS").unwrap_or("960".to_owned()).parse()?;
    let temp_dir = tempfile::tempdir()?;
    let binary = EtcdBinary::locate(Some(&settings.etcd), None).await?;
    println!("\n== what a stream costs, {seconds} s, etcd {} ==", binary.version());
    let cluster = start_etcd(&binary, &temp_dir.path().join("source")).await?;
    let endpoint = cluster.endpoints().first().context("no endpoint")?.clone();
    let client = Client::connect(&ConnectOptions::new(&endpoint)).await?;

    let keys_dir = temp_dir.path().join("keys");
    Command::new(&settings.etcdr).args(["keygen", "--quiet", "--dir"]).arg(&keys_dir).status()?;
    let archivers =
        INTERVALS.map(|interval| Archiver::start(settings, temp_dir.path(), &endpoint, interval));
    let archivers = archivers.into_iter().collect::<anyhow::Result<Vec<_>>>()?;

    write_changes(&client, Duration::from_secs(30)).await?;
    let before: Vec<_> = archivers.iter().map(|archiver| archiver.bucket.requests()).collect();
    let start = Instant::now();
    let written = write_changes(&client, Duration::from_secs(seconds)).await?;
    let days = start.elapsed().as_secs_f64() / SECONDS_PER_DAY;
    println!("{written} changes, {:.0} a second", written as f64 / days / SECONDS_PER_DAY);

    let mut results = Vec::new();
    for (archiver, before) in archivers.iter().zip(before) {
        let after = archiver.bucket.requests();
        let [writes, reads] = [0, 1].map(|index| (after[index] - before[index]) as f64 / days);
        let [live, merged] = ["live", "packs"].map(|kind| archiver.segment_totals(kind));
        let bytes_per_record = |(records, bytes): (u64, u64)| bytes as f64 / records.max(1) as f64;
        let live_bytes = bytes_per_record(live?);
        let merged_bytes = bytes_per_record(merged?);
        let gigabytes = written as f64 / days * merged_bytes * STORED_DAYS / 1e9;
        let daily_request_cost =
            writes / 1000.0 * S3_PRICES_USD[0] + reads / 1000.0 * S3_PRICES_USD[1];
        let monthly_storage_cost = gigabytes * S3_PRICES_USD[2];

        println!(
            "{:>4}: {live_bytes:.0} bytes a row, packed {merged_bytes:.0}; {writes:.0} writes and \
             {reads:.0} reads a day; a month ${:.2} and ${monthly_storage_cost:.2} for \
             {gigabytes:.2} GB",
            archiver.interval,
            daily_request_cost * 30.0,
        );
        results.push(json!({
            "interval": archiver.interval,
            "bytes_a_row": live_bytes,
            "packed_bytes_a_row": merged_bytes,
            "writes_a_day": writes,
            "reads_a_day": reads,
            "requests_dollars_a_month": daily_request_cost * 30.0,
            "gigabytes": gigabytes,
            "storage_dollars_a_month": monthly_storage_cost,
        }));
    }
    Ok(json!({ "seconds": seconds, "changes": written, "intervals": results }))
}

/// Writes lease renewals and pod updates at a steady rate for `duration`, and returns the number of
/// changes.
async fn write_changes(client: &Client, duration: Duration) -> anyhow::Result<u64> {
    let writer = client.writer();
    let start = Instant::now();
    let mut number = 0;
    let interval =
        Duration::from_secs(1) / u32::try_from(LEASE_RENEWALS_PER_SECOND + POD_UPDATES_PER_SECOND)?;

    while start.elapsed() < duration {
        let micros = start.elapsed().as_micros();
        if number % (LEASE_RENEWALS_PER_SECOND + POD_UPDATES_PER_SECOND) < LEASE_RENEWALS_PER_SECOND
        {
            let node = format!("ip-10-0-{}.internal", number * 7 % NODE_COUNT);
            let lease = format!(
                "k8s\0{{\"kind\":\"Lease\",\"apiVersion\":\"coordination.k8s.io/v1\",\"metadata\":\
                 {{\"name\":\"{node}\",\"namespace\":\"kube-node-lease\",\"ownerReferences\":\
                 [{{\"apiVersion\":\"v1\",\"kind\":\"Node\",\"name\":\"{node}\"}}]}},\"spec\":\
                 {{\"holderIdentity\":\"{node}\",\"leaseDurationSeconds\":40,\"renewTime\":\
                 \"{micros:016}Z\"}}}}"
            );
            writer.put(format!("/registry/leases/kube-node-lease/{node}"), lease, 0).await?;
        } else {
            // Take the value from another pod, so that each update changes IDs and timestamps.
            let (key, _) = pods::pod(number % 3000);
            let (_, value) = pods::pod(number);
            writer.put(key, value, 0).await?;
        }

        number += 1;
        let due = interval * u32::try_from(number)?;
        tokio::time::sleep(due.saturating_sub(start.elapsed())).await;
    }
    Ok(number)
}
