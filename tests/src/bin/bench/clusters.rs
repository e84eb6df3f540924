//! Measures `--all-clusters` in a distant bucket (`ETCDR_BENCH_ONLY=clusters`).

use std::path::Path;

use anyhow::Context as _;
use etcdr_tests::aged::AgedRepository;
use serde_json::{Value, json};

use crate::Settings;
use crate::aging::{measure_on_new_host, run_command};
use crate::downloading::BUCKET_DELAY;
use crate::measure::{Samples, check_goals};

const CLUSTERS: usize = 1000;
const STATUS: &str = "status --all-clusters";
const STATUS_WITHOUT_SIZES: &str = "status --all-clusters --no-size";
const AUDIT: &str = "audit --all-clusters --level=manifest";
/// An audit of a shard that does not have the first cluster.
const EMPTY_AUDIT: &str = "audit --all-clusters --level=manifest --shard=0/1000";

pub(crate) fn run(settings: &Settings) -> anyhow::Result<Value> {
    let aged = AgedRepository::start();
    aged.bucket.contents().delay = BUCKET_DELAY;
    let measure = |line, clusters, snapshots, has_archive| {
        println!("\n== {clusters} clusters of {snapshots} snapshots, in a bucket 50 ms away ==");
        aged.set_clusters(clusters, snapshots, has_archive);
        run_command(&aged, line)
    };
    let new = measure(STATUS, CLUSTERS, 3, false);
    let old = measure(STATUS, CLUSTERS, 163, true);
    let of_baseline = match &settings.baseline {
        Some(baseline) => compare(settings, &aged, STATUS, (baseline, "status, baseline"))?,
        None => f64::NAN,
    };
    let without_sizes = measure(STATUS_WITHOUT_SIZES, CLUSTERS, 163, true);
    let of_full = compare(settings, &aged, STATUS_WITHOUT_SIZES, (&settings.etcdr, STATUS))?;
    let none = measure(EMPTY_AUDIT, 1, 3, false);
    let [one, all] = [1, CLUSTERS].map(|clusters| measure(AUDIT, clusters, 3, false));

    let get = |result: &Value, name: &str| result[name].as_f64().context("a command failed");
    // The start of the command is not repeated for each cluster.
    let in_turn = (get(&one, "seconds")? - get(&none, "seconds")?) * CLUSTERS as f64;
    let ratios = check_goals(&[
        ("status, s", get(&new, "seconds")?, "<= 5"),
        ("status with archives, s", get(&old, "seconds")?, "<= 30"),
        ("status with archives / baseline", of_baseline, "<= 1.05"),
        ("status with archives, requests", get(&old, "requests")?, "<= 12000"),
        ("status with archives, MiB", get(&old, "peak_mib")?, "<= 256"),
        ("status without sizes / with sizes", of_full, "<= 0.5"),
        ("audit / one cluster at a time", get(&all, "seconds")? / in_turn, "<= 0.125"),
        ("audit, MiB", get(&all, "peak_mib")?, "<= 256"),
    ]);
    Ok(json!({ "samples": [new, old, without_sizes, none, one, all], "ratios": ratios }))
}

/// Runs `line` and the full `status` of `program` in turn, and returns the ratio of their medians.
fn compare(
    settings: &Settings,
    aged: &AgedRepository,
    line: &'static str,
    (program, name): (&Path, &'static str),
) -> anyhow::Result<f64> {
    let [mut own, mut other] = [line, name].map(Samples::new);
    let mut bytes = 0;
    for _ in 0..settings.rounds {
        let _ = aged.bucket.take_sent_bytes();
        own.push(measure_on_new_host(aged, &settings.etcdr, line)?);
        bytes = aged.bucket.take_sent_bytes();
        other.push(measure_on_new_host(aged, program, STATUS)?);
    }

    own.print(bytes);
    other.print(bytes);
    Ok(own.median() / other.median())
}
