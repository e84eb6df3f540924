//! The change archive: a point-in-time restore yields exactly the data that the cluster had then.

mod accounts;
mod aged;
mod backlog;
mod bases;
mod checksums;
mod deletion;
pub(crate) mod etcd_load;
mod faults;
mod forks;
mod joins;
mod lineages;
mod load;
mod mass_deletion;
mod offline_start;
mod outages;
mod point_in_time;
mod raft_log;
pub(crate) mod retention;
mod rollback;
mod rotation;
pub(crate) mod stored_segments;
mod upgrade;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::Duration;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::clock::wait_for_next_second;
use etcdr_tests::etcd::{Cluster, ClusterSettings, TestMember};
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::trees::remove_tree;
use etcdr_tests::wording::{wording, wording_with};
use etcdr_tests::workload::{Rng, write};
use etcdr_tests::{process, versions};
use serde_json::{Value, json};

use crate::reported_hash_kv;

/// An etcd flag that lengthens the request timeout. etcd fails a request after 5 s plus two
/// election timeouts, which a very large write can exceed on a busy host.
pub(crate) const LONG_REQUEST_TIMEOUT: &str = "--election-timeout=25000";

/// Configures an agent that archives changes every second and has no snapshot schedule. The agent
/// is not started.
pub(crate) fn archiving_agent(backup: &BackupFixture, name: &str, endpoint: &str) -> Agent {
    let mut agent = Agent::new(backup, name, endpoint, "@daily");
    agent.config["schedules"] = json!([]);
    agent.config["stream"] = json!({ "enabled": true, "interval": "1s", "prove": "2s" });
    agent.write_config();
    agent
}

/// Starts a one-member cluster and an agent, and waits until the agent is archiving. `configure`
/// adjusts the agent's configuration.
#[track_caller]
pub(crate) fn start_archiving(
    backup: &mut BackupFixture,
    configure: impl FnOnce(&mut Value),
) -> (Cluster, [Agent; 1]) {
    start_archiving_with(backup, ClusterSettings::default(), configure)
}

/// Like [`start_archiving`], but with extra settings for etcd.
#[track_caller]
fn start_archiving_with(
    backup: &mut BackupFixture,
    extra: ClusterSettings,
    configure: impl FnOnce(&mut Value),
) -> (Cluster, [Agent; 1]) {
    let dir = PathBuf::from(backup.path("live"));
    let cluster = Cluster::with_settings(versions::newest(), 1, &dir, extra);
    cluster.ctl(&["put", "/a", "1"]);
    backup.use_cluster(&cluster);

    let mut agents = [archiving_agent(backup, "one", cluster.endpoint())];
    configure(&mut agents[0].config);
    agents[0].write_config();

    agents[0].start(backup);
    wait_until("a history", || durable_revision(&agents[0]).is_some(), || agents[0].log());
    (cluster, agents)
}

/// Returns the last revision that the agent reports as archived, or `None` if the agent is
/// unreachable or reports no revision.
pub(crate) fn durable_revision(agent: &Agent) -> Option<i64> {
    if agent.http_get("/status.json").0 != 200 {
        return None;
    }
    agent.status()["stream"]["durable"].as_i64()
}

/// Returns `true` if the agent reports that it is the agent that writes the change archive.
pub(crate) fn is_writer(agent: &Agent) -> bool {
    durable_revision(agent).is_some() && agent.status()["stream"]["writes"] == true
}

/// Waits until an agent has archived the cluster's current revision, and returns that revision.
#[track_caller]
pub(crate) fn wait_for_archive(cluster: &Cluster, agents: &[Agent]) -> i64 {
    let revision = cluster.revision();
    let has_archived = |agent| durable_revision(agent).is_some_and(|durable| durable >= revision);
    wait_until(
        &format!("revision {revision} is archived"),
        || agents.iter().any(has_archived),
        || agents.iter().map(Agent::log).collect(),
    );
    revision
}

/// Waits until the agent has completed a round of archiving that started after this call. By then,
/// the agent has detected any earlier compaction.
#[expect(clippy::disallowed_methods, reason = "a test is at the edge, as cli is")]
#[track_caller]
pub(crate) fn wait_for_next_flush(agent: &Agent) {
    let now = chrono::Utc::now();
    let complete_until = || {
        let status = agent.status();
        status["stream"]["until"].as_str()?.parse::<chrono::DateTime<chrono::Utc>>().ok()
    };
    wait_until("the next flush", || complete_until() > Some(now), || agent.log());
}

/// Returns `true` if a cluster that is compacted up to its current revision can still hash that
/// revision, and records a skip if not. etcd 3.4.23 cannot, so its snapshots then have a warning.
fn can_hash_compacted_revision(cluster: &Cluster) -> bool {
    let revision = cluster.revision().to_string();
    let output = cluster.ctl_at(cluster.endpoint(), &["endpoint", "hashkv", "--rev", &revision]);
    if output.code != 0 {
        etcdr_tests::skip::record_unless_ci("this etcd cannot hash its compact revision");
    }
    output.code == 0
}

/// Returns a point in time, as `@<timestamp>`, that lies after all earlier changes and before all
/// later ones. Sleeps through a whole second to guarantee this. An agent must have received the
/// earlier changes, which [`wait_for_archive`] ensures.
#[expect(clippy::disallowed_methods, reason = "a test is at the edge, as cli is")]
pub(crate) fn mark_point_in_time() -> String {
    // The agent timestamps a change on receipt, slightly after etcd has acknowledged the change.
    sleep(Duration::from_millis(100));
    wait_for_next_second();
    let name = chrono::Utc::now().format("@%Y-%m-%dT%H:%M:%SZ").to_string();
    wait_for_next_second();
    name
}

/// Restores `source` to `restored/<target_name>` without a revision bump, and returns the receipt.
#[track_caller]
pub(crate) fn restore_exact(backup: &BackupFixture, source: &str, target_name: &str) -> Value {
    let dir = backup.path(&format!("restored/{target_name}"));
    let peer = "m0=http://127.0.0.1:2380";
    let flags = ["--name", "m0", "--initial-cluster", peer, "--bump-revision", "0"];
    backup.run_json(&[&["restore", source, "--data-dir", &dir], &flags[..]].concat())
}

/// Asserts that a loss alarm refuses `name`, and restores what it resolves to by its pinned name.
#[track_caller]
fn restore_despite_alarm(backup: &BackupFixture, name: &str, target_name: &str) -> Value {
    restore_exact(backup, &crate::offered_names(backup, name).pop().unwrap(), target_name)
}

/// Returns the pinned name of `revision` in the newest timeline.
#[track_caller]
pub(crate) fn pinned_name(backup: &BackupFixture, revision: i64) -> String {
    let status = backup.run_json(&["stream", "status"]);
    let newest = status["parts"].as_array().unwrap().last().unwrap();
    format!("@r{revision}@{}", newest["history"].as_str().unwrap())
}

/// Grants a 30-minute lease, and returns the `--lease` flag that attaches a key to it.
pub(crate) fn grant_lease(cluster: &Cluster) -> String {
    grant_lease_with_ttl(cluster, 1800)
}

/// Grants a lease with a TTL of `seconds`, and returns the `--lease` flag for `etcdctl put`.
pub(crate) fn grant_lease_with_ttl(cluster: &Cluster, seconds: u32) -> String {
    let output = cluster.ctl(&["lease", "grant", &seconds.to_string()]);
    format!("--lease={}", output.split_whitespace().nth(1).unwrap())
}

/// Exports the recovery point `source`, and counts its leases by their TTL in seconds.
#[track_caller]
pub(crate) fn lease_counts_by_ttl(
    backup: &BackupFixture,
    source: &str,
    target_name: &str,
) -> BTreeMap<i64, u64> {
    let file = backup.path(&format!("{target_name}.db"));
    backup.run(&["snapshot", "export", source, &file]).assert_ok();
    let inspected = backup.run_json(&["inspect", &file]);
    let leases = inspected["leases"]["by_ttl"].as_array().unwrap();
    let ttl_and_count =
        |entry: &Value| Some((entry["ttl_seconds"].as_i64()?, entry["count"].as_u64()?));
    leases.iter().filter_map(ttl_and_count).collect()
}

/// Sends `rounds` random puts, deletes, transactions and leased puts. Returns the cluster's HashKV
/// at a random sample of the revisions.
pub(crate) fn write_changes(
    cluster: &Cluster,
    rng: &mut Rng,
    rounds: usize,
) -> BTreeMap<i64, (u64, i64)> {
    let mut hashes = BTreeMap::new();
    for round in 0..rounds {
        let key = format!("/k/{}", rng.below(20));
        match rng.below(5) {
            0 => drop(cluster.ctl(&["del", "--prefix", &key])),
            1 => {
                let puts = format!("\nput {key} {round}\nput /both {round}\ndel /gone\n\n\n");
                cluster.ctl_with_stdin(&["txn"], puts.as_bytes());
            }
            2 => drop(cluster.ctl(&["put", &grant_lease(cluster), "/leased", &key])),
            _ => drop(cluster.ctl_with_stdin(&["put", &key], &rng.bytes(200))),
        }
        if rng.below(4) == 0 {
            let revision = cluster.revision();
            hashes.insert(revision, cluster.hash_kv(revision)[0]);
        }
    }
    hashes
}

#[test]
#[ignore = "extended: slow"]
fn every_restored_revision_matches_the_original_cluster() {
    for version in versions::versions() {
        let mut backup = BackupFixture::new();
        let cluster = Cluster::new(version, 1, &PathBuf::from(backup.path("live")));
        write(&cluster, 3, 6);
        backup.use_cluster(&cluster);
        let mut agents = [archiving_agent(&backup, "one", cluster.endpoint())];
        agents[0].start(&backup);
        wait_until("a history", || durable_revision(&agents[0]).is_some(), || agents[0].log());

        let mut rng = Rng(11);
        let mut hashes = write_changes(&cluster, &mut rng, 25);
        wait_for_archive(&cluster, &agents);

        // The agent resumes where it stopped, even after it is killed.
        agents[0].kill();
        hashes.extend(write_changes(&cluster, &mut rng, 10));
        agents[0].start(&backup);
        hashes.extend(write_changes(&cluster, &mut rng, 10));

        // Once the agent has detected a compaction, restores omit the compacted revisions too.
        let last_archived = wait_for_archive(&cluster, &agents);
        hashes.remove(&last_archived);
        cluster.ctl(&["compaction", &(last_archived - 10).to_string()]);
        wait_for_next_flush(&agents[0]);
        cluster.put("/after", "it");
        wait_for_archive(&cluster, &agents);
        // Longer than `stream.prove`, so that the next segment has a hash.
        sleep(Duration::from_secs(2));
        wait_for_next_flush(&agents[0]);

        hashes.extend(write_changes(&cluster, &mut rng, 10));
        let last = wait_for_archive(&cluster, &agents);
        hashes.insert(last, cluster.hash_kv(last)[0]);

        // A restarted agent reads the existing change archive and lists it in its status.
        let lists_changes = || agents[0].status()["stream"]["periods"][0]["kind"] == "changes";
        wait_until("its page knows what is archived", lists_changes, || agents[0].log());

        for (revision, live_hash) in &hashes {
            let receipt = restore_exact(&backup, &format!("@r{revision}"), &revision.to_string());
            assert_eq!(reported_hash_kv(&receipt), *live_hash, "{} at {revision}", version.text());
        }

        let now = restore_exact(&backup, "now", "now");
        assert_eq!(reported_hash_kv(&now), hashes[&last]);
        assert!(now["dangling_leases"].is_null(), "the stream has the leases: {now}");

        let mut leases = lease_counts_by_ttl(&backup, "now", "leases");
        assert!(leases.remove(&1800).is_some());
        assert_eq!(leases, BTreeMap::from([(3600, 1), (4200, 1), (4800, 1)]));

        let status = backup.run_json(&["stream", "status"]);
        assert_eq!(status["parts"].as_array().unwrap().len(), 1, "{status}");
    }
}

#[test]
fn restore_is_exact_or_fails_with_nearest_recovery_point() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "old"]);
    cluster.ctl(&["compaction", "2"]);
    if !can_hash_compacted_revision(&cluster) {
        return;
    }
    backup.use_cluster(&cluster);
    backup.save();

    // Without a change archive, a revision resolves to the preceding snapshot, with a notice.
    let flags = ["--data-dir", &backup.path("d"), "--name", "m0", "--dry-run"];
    let restore = |name: &str, extra_args: &[&str]| {
        backup.run(&[&["restore", name], &flags[..], extra_args].concat())
    };
    restore("@r900", &["-o", "json"]).assert_ok().assert_notice("pitr.not_archived");
    // Another etcd cluster may have one.
    let id = backup.run_json(&["snapshot", "list"])["cluster_id"].as_str().unwrap().to_owned();
    let note = format!("no changes of the etcd cluster {id} are archived");
    restore(&format!("now@{id}"), &[]).assert_ok().assert_stderr(&note);

    let mut agents = [archiving_agent(&backup, "one", cluster.endpoint())];
    agents[0].start(&backup);
    wait_until("a history", || durable_revision(&agents[0]).is_some(), || agents[0].log());
    sleep(Duration::from_secs(1));
    cluster.ctl(&["put", "/a", "good"]);
    wait_for_archive(&cluster, &agents);
    let good_time = mark_point_in_time();
    cluster.ctl(&["put", "/a", "bad"]);
    let last = wait_for_archive(&cluster, &agents);

    let output = restore(&good_time, &["-o", "json"]).assert_ok();
    output.assert_notice("pitr.next_change").assert_notice("restore.build_time");
    let plan_at =
        |name: &str| restore_exact(&backup, name, name.trim_start_matches('@'))["plan"].clone();
    assert_eq!(plan_at(&good_time)["revision"], last - 1);
    assert_eq!(plan_at(&format!("@r{last}"))["revision"], last);

    // A revision outside the change archive is rejected, and the error suggests an alternative.
    restore(&format!("@r{}", last + 5), &[]).assert_code(21).assert_stderr(&format!("@r{last}"));
    restore("@r1", &[]).assert_code(21).assert_stderr("--snapshot-only");
    restore(&format!("@r{}", last + 5), &["--snapshot-only"]).assert_ok();

    // etcd's own tools accept an exported point in time.
    let file = backup.path("then.db");
    let export = backup.run_json(&["snapshot", "export", &format!("@r{last}"), &file]);
    assert_eq!(export["revision"], last);
    let status = process::run(
        &cluster.version.restore_tool(),
        &["snapshot", "status", &file, "--write-out=json"],
    );
    assert_eq!(status.assert_ok().json()["revision"], last);

    // An idle period leaves no trace in the archive. Only a later snapshot shows that it was idle.
    let quiet_time = mark_point_in_time();
    restore(&quiet_time, &[]).assert_code(21);
    backup.save();
    assert_eq!(plan_at(&quiet_time)["revision"], last);
}

#[test]
#[ignore = "extended: randomized loop"]
fn agents_take_over_archiving_without_losing_changes() {
    let mut backup = BackupFixture::new();
    let mut cluster = Cluster::new(versions::newest(), 3, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    backup.use_cluster(&cluster);
    let mut agents: Vec<Agent> = cluster
        .endpoints
        .iter()
        .enumerate()
        .map(|(n, endpoint)| {
            archiving_agent(&backup, &format!("a{n}"), endpoint).with_short_takeover()
        })
        .collect();
    agents.iter_mut().for_each(|agent| agent.start(&backup));
    wait_for_archive(&cluster, &agents);

    let mut rng = Rng(29);
    let mut hashes = BTreeMap::new();
    let rounds: usize = std::env::var("ETCDR_TEST_ROUNDS").map_or(3, |n| n.parse().unwrap());
    for round in 0..rounds {
        hashes.extend(write_changes(&cluster, &mut rng, 12));
        let victim = round % agents.len();
        agents[victim].kill();
        hashes.extend(write_changes(&cluster, &mut rng, 12));
        wait_for_archive(&cluster, &agents);
        agents[victim].start(&backup);
    }

    // The agents probed the storage concurrently. None may mistake another's probe for a fault.
    let logs: String = agents.iter().map(Agent::log).collect();
    assert!(!logs.contains(wording("log.conditional-writes-lost")), "{logs}");

    // Archiving continues when a member dies and its agent has nothing to read.
    cluster.kill_member(2);
    let endpoint = cluster.endpoint().to_owned();
    for n in 0..20 {
        let put = || cluster.ctl_at(&endpoint, &["put", "/without", &n.to_string()]).code == 0;
        wait_until("a write is accepted", put, String::new);
    }
    let last =
        cluster.ctl_json_at(&endpoint, &["get", "/a"])["header"]["revision"].as_i64().unwrap();
    wait_until(
        "all of it is archived",
        || agents.iter().any(|agent| durable_revision(agent) >= Some(last)),
        || agents.iter().map(Agent::log).collect(),
    );

    cluster.kill();
    for (revision, live_hash) in &hashes {
        let receipt = restore_exact(&backup, &format!("@r{revision}"), &revision.to_string());
        let status = || backup.run(&["stream", "status"]).stdout_text();
        assert_eq!(reported_hash_kv(&receipt), *live_hash, "at {revision}: {}", status());
    }
}

/// Stops a one-member cluster, restores it from the snapshot `file` with etcd's own tool, and
/// starts it again. The cluster keeps its ID, because its names, addresses and token are unchanged.
pub(crate) fn restore_with_etcdutl(cluster: Cluster, file: &str) -> Cluster {
    let members = cluster.members.clone();
    drop(cluster);
    wait_for_next_second();
    let TestMember { name, data_dir, peer_url: peer, .. } = &members[0];

    let data_path = data_dir.display().to_string();
    let initial_cluster = format!("{name}={peer}");
    remove_tree(data_dir).unwrap();

    let mut flags = vec!["snapshot", "restore", file, "--data-dir", &data_path, "--name", name];
    flags.extend(["--initial-cluster", &initial_cluster, "--initial-advertise-peer-urls", peer]);
    process::run(&versions::newest().restore_tool(), &flags).assert_ok();
    Cluster::from_members(versions::newest(), members, ClusterSettings::default())
}

#[test]
#[ignore = "extended: slow"]
fn rollback_starts_new_timeline_and_keeps_old_one() {
    let mut backup = BackupFixture::new();
    let dir = PathBuf::from(backup.path("live"));
    let cluster = Cluster::new(versions::newest(), 1, &dir);
    cluster.ctl(&["put", "/a", "1"]);
    backup.use_cluster(&cluster);
    let early = backup.save();
    let file = backup.path("early.db");
    backup.run(&["snapshot", "export", &early, &file]).assert_ok();

    let mut agents = [archiving_agent(&backup, "one", cluster.endpoint())];
    agents[0].start(&backup);
    wait_until("a history", || durable_revision(&agents[0]).is_some(), || agents[0].log());
    (0..20).for_each(|n| cluster.put("/a", n.to_string()));
    let old_revision = wait_for_archive(&cluster, &agents);
    let old_hash = cluster.hash_kv(old_revision)[0];
    let old_time = mark_point_in_time();
    cluster.ctl(&["put", "/a", "later"]);
    wait_for_archive(&cluster, &agents);

    let cluster = restore_with_etcdutl(cluster, &file);
    // When the agent reconnects, the cluster is already past its old revision, so only its records
    // reveal the rollback.
    agents[0].kill();
    (0..40).for_each(|n| cluster.put("/b", n.to_string()));
    assert!(cluster.revision() > old_revision);
    agents[0].config["etcd"]["endpoint"] = cluster.endpoint().into();
    agents[0].write_config();
    agents[0].start(&backup);

    let timeline_count =
        || backup.run_json(&["stream", "status"])["parts"].as_array().unwrap().len();
    cluster.ctl(&["put", "/b", "new"]);
    wait_until("a second history", || timeline_count() == 2, || agents[0].log());
    let new_revision = wait_for_archive(&cluster, &agents);
    let receipt = restore_exact(&backup, &format!("@r{new_revision}"), "new");
    assert_eq!(reported_hash_kv(&receipt), cluster.hash_kv(new_revision)[0]);

    // The state before the rollback can still be restored by time.
    assert_eq!(reported_hash_kv(&restore_exact(&backup, &old_time, "then")), old_hash);
}

/// Returns the object keys of the segments of one kind: `live` (short) or `packs` (merged).
pub(crate) fn segment_keys(backup: &BackupFixture, kind: &str) -> Vec<String> {
    let directory = format!("/deltas/{kind}/");
    // A segment that an agent is still writing has a different suffix.
    let is_complete_segment =
        |key: &String| key.contains(&directory) && key.trim_end_matches(".age").ends_with(".zst");
    backup.object_keys().into_iter().filter(is_complete_segment).collect()
}

#[test]
#[ignore = "extended: slow"]
fn short_segments_are_merged_and_corrupt_segments_are_not_restored() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |config| {
        config["stream"]["pack"] = "3s".into();
    });

    // Compactions run between the writes, as they do in Kubernetes.
    let mut rng = Rng(5);
    let pack_count = || segment_keys(&backup, "packs").len();
    let mut write_and_compact = || {
        drop(write_changes(&cluster, &mut rng, 8));
        cluster.ctl(&["compaction", &(cluster.revision() - 3).to_string()]);
    };
    wait_until(
        "three packs",
        || {
            write_and_compact();
            pack_count() >= 3
        },
        || agents[0].log(),
    );

    let last = wait_for_archive(&cluster, &agents);
    let first_pack = segment_keys(&backup, "packs")[0].clone();
    let is_merged_into_first =
        |key: &String| key.rsplit('/').next() == first_pack.rsplit('/').next();
    assert!(
        !segment_keys(&backup, "live").iter().any(is_merged_into_first),
        "{:?}",
        backup.object_keys()
    );

    // The restore fails unless its HashKV matches the hash that the member reported.
    let receipt = restore_exact(&backup, "now", "now");
    assert_eq!(receipt["plan"]["revision"], last);
    backup.run(&["audit", "--level", "content"]).assert_ok();
    backup.run(&["prune", "--keep-last", "1", "--dry-run"]).assert_ok();

    agents[0].kill();
    let flags = ["--data-dir", &backup.path("d"), "--name", "m0"];
    let restore = || backup.run(&[&["restore", "now"], &flags[..]].concat());

    let file = backup.object_path(&segment_keys(&backup, "packs")[1]);
    let intact = std::fs::read(&file).unwrap();
    let mut corrupt = intact.clone();
    let offset = corrupt.len() - 40;
    corrupt[offset] ^= 1;
    std::fs::write(&file, corrupt).unwrap();
    restore().assert_code(20);

    std::fs::remove_file(&file).unwrap();
    restore().assert_code(21).assert_stderr(wording("pitr.nearest"));
    assert!(!PathBuf::from(backup.path("d")).exists());

    std::fs::write(&file, intact).unwrap();
    let output = restore();
    assert!(matches!(output.code, 0 | 3), "{}", output.stderr);
}

#[test]
#[ignore = "extended: slow"]
fn changes_over_the_memory_limit_are_covered_by_a_new_snapshot() {
    let mut backup = BackupFixture::new();
    let (cluster, agents) = start_archiving(&mut backup, |config| {
        config["stream"]["memory"] = "100KiB".into();
    });

    cluster.ctl_with_stdin(&["put", "/large"], &Rng(1).bytes(300_000));
    let last = wait_for_archive(&cluster, &agents);
    agents[0].wait_for_log(wording("stream.buffer-full"));
    assert_eq!(reported_hash_kv(&restore_exact(&backup, "now", "now")), cluster.hash_kv(last)[0]);
    let status = backup.run_json(&["stream", "status"]);
    assert_eq!(status["parts"].as_array().unwrap().len(), 2, "{status}");
}

/// An agent that catches up receives the put and the deletion in one response.
#[test]
#[ignore = "extended: slow"]
fn deletion_over_the_memory_limit_is_not_buffered_but_the_write_before_it_is_archived() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |config| {
        config["stream"]["memory"] = "100KiB".into();
    });
    for group in 0..20 {
        let puts: String =
            (0..100).map(|key| ["put /k/", &format!("{group}/{key} v\n")].concat()).collect();
        cluster.ctl_with_stdin(&["txn"], format!("\n{puts}\n\n").as_bytes());
        wait_for_archive(&cluster, &agents);
    }
    let before = wait_for_archive(&cluster, &agents) + 1;
    agents[0].kill();

    cluster.ctl(&["put", "/before", "1"]);
    cluster.ctl(&["del", "--prefix", "/k/"]);
    agents[0].start(&backup);
    let last = wait_for_archive(&cluster, &agents);

    let status = backup.run_json(&["stream", "status"]);
    let ends = status["parts"].as_array().unwrap().iter().map(|part| part["last"].as_i64());
    assert_eq!(ends.flatten().collect::<Vec<_>>(), [before, last], "{status}");
    assert_eq!(reported_hash_kv(&restore_exact(&backup, "now", "now")), cluster.hash_kv(last)[0]);
}

#[test]
#[ignore = "extended: slow"]
fn later_snapshot_covers_gap_back_to_its_compact_revision() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    cluster.ctl(&["put", "/a", "2"]);
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let mut rng = Rng(7);
    let mut hashes = BTreeMap::new();
    drop(write_changes(&cluster, &mut rng, 10));
    let compacted = cluster.revision();
    cluster.ctl(&["compaction", &compacted.to_string()]);
    while hashes.len() < 3 {
        hashes.extend(write_changes(&cluster, &mut rng, 10));
    }
    cluster.ctl(&["put", "/last", "1"]);

    agents[0].start(&backup);
    let timeline_count =
        || backup.run_json(&["stream", "status"])["parts"].as_array().unwrap().len();
    wait_until("a second history", || timeline_count() == 2, || agents[0].log());
    cluster.ctl(&["put", "/a", "3"]);
    wait_for_archive(&cluster, &agents);

    for (revision, live_hash) in &hashes {
        let receipt = restore_exact(&backup, &format!("@r{revision}"), &revision.to_string());
        assert_eq!(reported_hash_kv(&receipt), *live_hash, "at {revision}");
    }

    restore_exact(&backup, &format!("@r{compacted}"), "compacted");
    let before = format!("@r{}", compacted - 1);
    let output = backup.run(&["restore", &before, "--data-dir", &backup.path("d"), "--name", "m0"]);
    output.assert_code(21).assert_stderr(&wording_with("pitr.nearest-two", &[&compacted]));

    let periods = backup.run_json(&["timeline"])["periods"].clone();
    let gap = periods.as_array().unwrap().iter().find(|period| period["kind"] == "gap");
    let gap = gap.unwrap_or_else(|| panic!("{periods:#}"));
    assert_eq!(gap["first"], compacted, "{periods:#}");
    assert!(gap["last"].as_i64() >= hashes.keys().next_back().copied(), "{periods:#}");
    let text = backup.run(&["timeline"]).assert_ok().stdout_text();
    assert!(text.contains(wording("timeline.by-revision-only")), "{text}");

    let name = format!("@r{}", hashes.keys().next_back().unwrap());
    let verify = |flags: &[&str]| backup.run(&[&["verify", &name], flags].concat()).assert_ok();
    verify(&["--wide"]).assert_stderr(wording("pitr.later-snapshot"));
    assert!(!verify(&[]).stderr.contains(wording("pitr.later-snapshot")));
    backup.run(&["drill", &name]).assert_ok();
}
