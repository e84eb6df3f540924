//! Commands overlap their requests, within limits and without giving up any order.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use etcdr_schemas::Sha256Digest;
use etcdr_tests::aged::{AgedRepository, REPLICA_FLAGS};
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::memory_bucket::{LoggedRequest, MemoryBucket, most_at_once, requests_in_sequence};
use etcdr_tests::namespaces::run_isolated;
use etcdr_tests::process::{CommandOutput, run_to_exit};
use etcdr_tests::workload::write_bulk;
use serde_json::{Value, json};

const ROUND_PAUSE: Option<Duration> = Some(Duration::from_millis(50));
const ROTATE: &str = "key rotate --identity=keys/identity.txt --identity=new/identity.txt";

/// Runs a command line as a new host would.
fn run(aged: &AgedRepository, line: &str) -> CommandOutput {
    let home = tempfile::tempdir().unwrap();
    let args: Vec<_> = line.split(' ').chain(["-o=json", "--warnings-ok"]).collect();
    run_to_exit(aged.backup.command(&args).env("HOME", home.path()), &[])
}

/// Runs a command line, and returns its requests to `bucket`, which answers them in rounds.
fn run_in_rounds(
    aged: &AgedRepository,
    bucket: &MemoryBucket,
    line: &str,
) -> (CommandOutput, Vec<LoggedRequest>) {
    drop(bucket.take_log());
    bucket.contents().round_pause = ROUND_PAUSE;
    let output = run(aged, line);
    bucket.contents().round_pause = None;
    (output, bucket.take_log())
}

fn select(log: &[LoggedRequest], operation: &str, text: &str) -> Vec<LoggedRequest> {
    let is_selected = |it: &&LoggedRequest| it.operation == operation && it.target.contains(text);
    log.iter().filter(is_selected).cloned().collect()
}

/// A loaded host splits some rounds, so the limits are at least twice what an idle one needs.
#[track_caller]
fn assert_overlapped(line: &str, log: &[LoggedRequest], max_in_sequence: usize) {
    let (in_sequence, at_once) = (requests_in_sequence(log), most_at_once(log));
    eprintln!("{line}: {} requests, {in_sequence} in sequence, {at_once} at once", log.len());
    let describe = |it: &LoggedRequest| {
        let arrival = it.arrived_at.saturating_duration_since(log[0].arrived_at);
        format!("{} ms: {} {}", arrival.as_millis(), it.operation, it.target)
    };
    let requests: Vec<_> = log.iter().map(describe).collect();
    assert!(in_sequence <= max_in_sequence && at_once <= 256, "{line}: {requests:#?}");
}

fn replace_key(aged: &AgedRepository) {
    if !aged.backup.dir().join("new").exists() {
        aged.backup.run(&["keygen", "--dir=new"]).assert_ok();
    }
    run(aged, "key replace new/recipient.txt").assert_ok();
}

/// Returns each manifest with its checksum, oldest first.
fn manifests(bucket: &MemoryBucket) -> Vec<(Value, Value)> {
    let contents = bucket.contents();
    let read = |key: &String| {
        let bytes = contents.get(key).unwrap().bytes;
        (serde_json::from_slice(&bytes).unwrap(), json!(Sha256Digest::of(&bytes)))
    };
    contents.keys_containing("/manifests/").iter().map(read).collect()
}

/// Makes `bucket` deny the write with this index among those whose keys contain `text`, and every
/// later write of that key.
fn deny_write(bucket: &MemoryBucket, text: &'static str, index: usize) {
    let mut keys = Vec::new();
    bucket.contents().refusal = Some(Box::new(move |operation, key| {
        if operation != "PUT" || !key.contains(text) {
            return None;
        }
        keys.push(key.to_owned());
        keys.get(index).is_some_and(|denied| denied == key).then_some((403, "AccessDenied"))
    }));
}

#[test]
fn diagnosis_on_a_new_machine_reads_manifests_once_and_no_old_segments() {
    run_isolated(|| {
        let mut aged = AgedRepository::start();
        aged.set_hours(168, true);
        fs::write(aged.backup.path("ca.key"), "secret").unwrap();
        aged.add_host_files(&aged.backup.path("ca.key"), "lost-host");
        fs::remove_file(aged.backup.path("ca.key")).unwrap();
        aged.cluster.kill();

        let (output, log) = run_in_rounds(&aged, &aged.bucket, "recover --manifests=none");

        let revision = &output.json()["moments"][0]["revision"];
        assert!(revision.as_i64() > Some(1_000_000_000), "{output:?}");
        assert_eq!(select(&log, "GET", "/files/").len(), 1);
        assert_overlapped("recover", &log, 120);
        let reads = ["/manifests/", "/packs/"].map(|text| select(&log, "GET", text).len());
        assert!(reads[0] < 190 && reads[1] < 300, "{reads:?}");
    });
}

#[test]
fn points_of_a_diff_share_their_manifests() {
    let aged = AgedRepository::start();
    aged.set_hours(2, false);
    run(&aged, "snapshot save").assert_ok();

    let (output, log) = run_in_rounds(&aged, &aged.bucket, "diff latest latest");

    assert_eq!(output.assert_ok().json()["objects"], serde_json::json!([]));
    let newest = aged.bucket.contents().keys_containing("/manifests/").pop().unwrap();
    // Each point may ask before the other has its answer.
    let reads = select(&log, "GET", &newest).len();
    assert!((1..=2).contains(&reads), "{reads}");
}

#[test]
fn audit_and_prune_overlap_their_requests() {
    let aged = AgedRepository::start();
    let cases = [("audit", "good", 100), ("prune --keep-last=1 --grace=0s", "deleted", 99)];
    for (line, total, count) in cases {
        aged.set_hours(99, false);

        let (output, log) = run_in_rounds(&aged, &aged.bucket, line);

        assert_eq!(output.assert_ok().json()["totals"][total], count, "{line}");
        assert_overlapped(line, &log, 270);
    }
}

#[test]
fn search_for_a_deleted_predecessor_overlaps_its_requests() {
    let aged = AgedRepository::start();
    aged.set_hours(64, false);
    let previous = aged.bucket.contents().keys_containing("/manifests/").pop().unwrap();
    run(&aged, "snapshot save").assert_ok();
    aged.bucket.contents().delete(&previous);

    let (output, log) = run_in_rounds(&aged, &aged.bucket, "verify latest");

    assert_eq!(output.json()["findings"][0]["code"], "manifest.chain.broken");
    assert_overlapped("verify", &select(&log, "GET", "/manifests/"), 50);
}

#[test]
fn copy_overlaps_small_snapshots_but_not_large_ones() {
    let aged = AgedRepository::start();
    aged.set_hours(63, false);
    let (replica, _) = aged.start_replica();
    let line = format!("copy --all {REPLICA_FLAGS}");

    let (output, log) = run_in_rounds(&aged, &replica, &line);
    assert_eq!(output.assert_ok().json()["totals"]["copied"], 64);
    assert_overlapped("copy", &log, 380);

    // A directory is the source, so the budget stays at 8 MiB.
    write_bulk(&aged.cluster, 1, 5);
    let directory = format!("--repository=file://{}", aged.backup.path("large"));
    run(&aged, &format!("{directory} init --recipient=keys/recipient.txt")).assert_ok();
    for _ in 0..3 {
        run(&aged, &format!("{directory} snapshot save")).assert_ok();
    }
    let (output, log) = run_in_rounds(&aged, &replica, &format!("{directory} {line}"));
    assert_eq!(output.assert_ok().json()["totals"]["copied"], 3);
    assert_eq!(most_at_once(&select(&log, "HEAD", "/images/")), 1);
}

#[test]
fn hole_of_an_interrupted_copy_is_refused_until_the_next_run_fills_it() {
    let aged = AgedRepository::start();
    aged.set_hours(8, true);
    let (replica, _) = aged.start_replica();
    let line = format!("copy --all {REPLICA_FLAGS}");
    let packs = |bucket: &MemoryBucket| {
        let keys = bucket.contents().keys_containing("/packs/");
        keys.iter().map(|key| key.replace("replica/", "")).collect::<Vec<_>>()
    };

    // Nothing follows a first segment that is missing.
    deny_write(&replica, "/packs/", 0);
    assert_ne!(run(&aged, &line).code, 0);
    assert_eq!(packs(&replica), [""; 0]);

    let hole = packs(&aged.bucket).remove(10);
    let denied = hole.clone();
    replica.contents().refusal = Some(Box::new(move |operation, key| {
        (operation == "PUT" && key.ends_with(&denied)).then_some((403, "AccessDenied"))
    }));
    let (output, log) = run_in_rounds(&aged, &replica, &line);
    assert_ne!(output.code, 0);
    let copied = packs(&replica);
    assert!(!copied.contains(&hole) && copied.last() > Some(&hole), "{copied:?}");
    let writes = select(&log, "PUT", "/packs/");
    assert!(requests_in_sequence(&writes) * 3 < writes.len(), "{}", writes.len());

    let first: i64 = hole.rsplit('/').next().unwrap()[..20].parse().unwrap();
    // A later snapshot would make the hole unnecessary.
    let manifests = replica.contents().keys_containing("/manifests/");
    for later in &manifests[1..] {
        replica.contents().delete(later);
    }
    let restore = "restore now --name=m --data-dir=data";
    let refused = run(&aged, &format!("--config=replica.yaml --repository=replica {restore}"));
    assert!(refused.code != 0 && refused.stderr.contains(&(first - 1).to_string()), "{refused:?}");

    replica.contents().refusal = None;
    run(&aged, &line).assert_ok();
    assert_eq!(packs(&replica), packs(&aged.bucket));
}

#[test]
fn rotation_overlaps_everything_but_its_commits() {
    let aged = AgedRepository::start();
    aged.set_hours(31, false);
    replace_key(&aged);

    let (output, log) = run_in_rounds(&aged, &aged.bucket, ROTATE);

    let report = output.assert_ok().json();
    let rows = report["snapshots"].as_array().unwrap().iter();
    assert_eq!(rows.filter(|row| row["outcome"] == "rotated").count(), 32);
    assert_overlapped("key rotate", &log, 550);
}

#[test]
fn interrupted_rotation_keeps_the_manifest_chain_and_ends_with_the_oldest_segment() {
    let aged = AgedRepository::start();
    for number in 0..5 {
        aged.cluster.put("/new", number.to_string());
        run(&aged, "snapshot save").assert_ok();
    }
    replace_key(&aged);
    let before = manifests(&aged.bucket);

    deny_write(&aged.bucket, "/manifests/", 2);
    assert_ne!(run_in_rounds(&aged, &aged.bucket, ROTATE).0.code, 0);
    aged.bucket.contents().refusal = None;
    let (output, log) = run_in_rounds(&aged, &aged.bucket, ROTATE);
    assert_eq!(output.assert_ok().json()["current"], 2);

    // The second run links to a replaced manifest, from which the deletion log leads on.
    let after = manifests(&aged.bucket);
    let expected = [&Value::Null, &after[0].1, &before[1].1, &after[2].1, &after[3].1, &after[4].1];
    let links: Vec<_> = after.iter().map(|it| &it.0["previous_manifest_sha256"]).collect();
    assert_eq!(links, expected);
    assert!(after.iter().all(|(manifest, _)| manifest["replaces"].is_string()));

    let writes = select(&log, "PUT", "/live/");
    let (last, earlier) = writes.split_last().unwrap();
    assert_eq!(Some(&last.target), aged.bucket.contents().keys_containing("/live/").first());
    assert!(!earlier.is_empty() && earlier.iter().all(|write| write.at <= last.arrived_at));
}

#[test]
fn throttled_command_sends_fewer_requests_at_once() {
    let aged = AgedRepository::start();
    aged.set_hours(191, false);
    let mut throttled = BTreeSet::new();
    aged.bucket.contents().refusal = Some(Box::new(move |operation, key| {
        let is_first = operation == "GET" && key.contains("/images/") && throttled.len() < 64;
        (is_first && throttled.insert(key.to_owned())).then_some((503, "SlowDown"))
    }));

    let (output, log) = run_in_rounds(&aged, &aged.bucket, "audit");

    assert_eq!(output.assert_ok().json()["totals"]["good"], 192);
    let downloads = select(&log, "GET", "/images/");
    let at_once = most_at_once(&downloads[2 * 64..]);
    assert!((2..=40).contains(&at_once), "{at_once}");
}

#[test]
fn agent_copies_one_snapshot_or_segment_at_a_time() {
    let aged = AgedRepository::start();
    aged.set_hours(2, true);
    let (replica, entry) = aged.start_replica();
    replica.contents().round_pause = ROUND_PAUSE;
    let mut agent = Agent::new(&aged.backup, "copier", aged.cluster.endpoint(), "@daily");
    agent.config["schedules"] = json!([]);
    agent.config["stream"] = json!({ "enabled": true, "interval": "1s" });
    agent.config["repositories"] = json!([entry]);
    agent.write_config();
    agent.start(&aged.backup);

    let count = |text| replica.contents().keys_containing(text).len();
    let is_copied = || count("/manifests/") >= 3 && count("/packs/") >= 24;
    wait_until("the agent has copied the backups", is_copied, || agent.log());

    let log = replica.take_log();
    assert_eq!(most_at_once(&select(&log, "PUT", "/images/")), 1);
    for pair in select(&log, "PUT", "/packs/").windows(2) {
        let read_back = &select(&log, "GET", &pair[0].target)[0];
        assert!(read_back.at <= pair[1].arrived_at, "{pair:?}");
    }
}
