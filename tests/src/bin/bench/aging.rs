//! Measures commands on a repository with 30 days of undeleted short segments
//! (`ETCDR_BENCH_ONLY=aging`).

use std::path::Path;
use std::time::{Duration, Instant};

use etcdr_tests::aged::{AgedRepository, SEGMENTS_PER_DAY, SEGMENTS_PER_MERGE};
use etcdr_tests::backup::etcdr_binary;
use serde_json::{Value, json};

use crate::measure::{Sample, Samples, measure, read_peak_memory_kib};

const SEGMENTS: usize = 30 * SEGMENTS_PER_DAY;
const PRUNE: &str = "prune --keep-last=1000";
const COMMANDS: [&str; 9] = [
    "restore latest --snapshot-only --data-dir=latest",
    "restore now --data-dir=now",
    "snapshot list",
    "verify latest",
    "timeline",
    "stream status",
    "audit --level=manifest",
    "snapshot save",
    PRUNE,
];

pub(crate) fn run() -> anyhow::Result<Value> {
    let mut aged = AgedRepository::start();
    let mut results = Vec::new();

    println!("\n== 100,020 short segments to delete, in a bucket 50 ms away ==");
    for has_batches in [true, false] {
        aged.set_age(1668 * SEGMENTS_PER_MERGE);
        aged.bucket.contents().delay = Duration::from_millis(50);
        aged.bucket.contents().refusal = Some(Box::new(move |operation, _| {
            (operation == "BATCH" && !has_batches).then_some((501, "NotImplemented"))
        }));
        results.push(json!({ "batches": has_batches, "result": run_command(&aged, PRUNE) }));
    }

    aged.set_age(SEGMENTS);
    aged.bucket.contents().delay = Duration::ZERO;
    aged.bucket.contents().refusal = None;
    let directory = aged.backup.path("directory");
    copy_to_directory(&aged, directory.as_ref())?;

    for url in [aged.backup.repository.clone(), format!("file://{directory}")] {
        println!("\n== {SEGMENTS} short segments in {url} ==");
        aged.backup.set_env("ETCDR_REPOSITORY", &url);
        aged.backup.repository.clone_from(&url);

        let start = Instant::now();
        let mut agent = aged.start_agent(url.get(..2).unwrap_or_default(), "5s");
        agent.wait_for_status("the period", |status| status["stream"]["periods"][0].is_object());
        let peak = read_peak_memory_kib(format!("/proc/{}", agent.process().id()).as_ref());
        let (seconds, peak_mib) = (start.elapsed().as_secs_f64(), peak.unwrap_or_default() >> 10);
        println!("agent: {seconds:.1} s, {peak_mib} MiB");
        results.push(json!({ "url": url, "agent": { "seconds": seconds, "peak_mib": peak_mib } }));
        drop(agent);

        let commands = COMMANDS.map(|command| run_command(&aged, command));
        results.push(json!({ "url": url, "commands": commands }));
    }
    Ok(results.into())
}

/// Measures a command as a new host runs it. The bucket's log then has only its requests.
pub(crate) fn measure_on_new_host(
    aged: &AgedRepository,
    binary: &Path,
    line: &str,
) -> anyhow::Result<Sample> {
    let home = tempfile::tempdir()?;
    let mut command = aged.backup.command_of(binary, &line.split(' ').collect::<Vec<_>>());
    drop(aged.bucket.take_log());
    measure(command.env("HOME", home.path()).current_dir(home.path()))
}

/// Measures a command once, and prints the result.
pub(crate) fn run_command(aged: &AgedRepository, line: &'static str) -> Value {
    let mut samples = Samples::new(line);
    match measure_on_new_host(aged, etcdr_binary(), line) {
        Ok(sample) => samples.push(sample),
        Err(_) => {
            println!("{line}: failed");
            return json!({ "name": line, "failed": true });
        }
    }
    let (seconds, peak_mib) = (samples.median(), samples.peak_mib().unwrap_or_default());
    let requests = aged.bucket.take_log().len();
    println!("{line}: {seconds:.1} s, {peak_mib:.0} MiB, {requests} requests");
    json!({ "name": line, "seconds": seconds, "peak_mib": peak_mib, "requests": requests })
}

pub(crate) fn copy_to_directory(aged: &AgedRepository, directory: &Path) -> anyhow::Result<()> {
    let contents = aged.bucket.contents();
    for key in contents.keys_containing("") {
        let (object, path) = (contents.get(&key).unwrap(), directory.join(key));
        std::fs::create_dir_all(path.parent().unwrap())?;
        std::fs::write(&path, object.bytes)?;
        std::fs::File::open(path)?.set_modified(object.modified.into())?;
    }
    Ok(())
}
