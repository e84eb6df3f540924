//! Point-in-time recovery despite corrupt or missing objects, write bursts and short-lived leases.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::Duration;

use bytes::Bytes;
use etcdr_node::{Client, ConnectOptions};
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::process::{CommandOutput, notice_text};
use etcdr_tests::proxy::{Fault, Proxy};
use etcdr_tests::s3::S3Server;
use etcdr_tests::trees::{remove_tree, swap_trees};
use etcdr_tests::wording::{wording, wording_with};
use etcdr_tests::workload::Rng;
use etcdr_tests::{rounds, versions};
use futures_util::{StreamExt as _, stream};
use serde_json::Value;

use super::outages::{spooled_files, wait_for_spool};
use super::retention::FutureClock;
use super::stored_segments::{build_merged_archive, replace_in_header};
use super::{
    archiving_agent, durable_revision, grant_lease, grant_lease_with_ttl, is_writer,
    lease_counts_by_ttl, mark_point_in_time, restore_exact, restore_with_etcdutl, segment_keys,
    start_archiving, wait_for_archive, wait_for_next_flush, write_changes,
};
use crate::reported_hash_kv;

/// Corrupts a file by flipping one bit in its middle.
fn flip_middle_bit(file: &Path) {
    let mut bytes = std::fs::read(file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(file, bytes).unwrap();
}

/// Returns the path of the snapshot data of the snapshot `id`.
fn snapshot_data_path(backup: &BackupFixture, id: &str) -> PathBuf {
    let is_snapshot_data = |key: &String| !key.contains("/manifests/") && key.contains(id);
    backup.object_path(&backup.object_keys().into_iter().find(is_snapshot_data).unwrap())
}

fn restore(backup: &BackupFixture, target_name: &str, args: &[&str]) -> CommandOutput {
    let dir = backup.path(target_name);
    backup.run(&[&["restore"], args, &["--data-dir", &dir, "--name", "m0"]].concat())
}

#[test]
#[ignore = "extended: slow"]
fn point_in_time_is_built_from_newest_intact_snapshot() {
    let (backup, cluster, last) = build_merged_archive();
    let live_hash = cluster.hash_kv(last)[0];
    let newest = backup.save();

    // A snapshot folded from the change archive is no base for a point in time.
    backup.run(&["stream", "fold", "now"]).assert_ok();
    flip_middle_bit(&snapshot_data_path(&backup, &newest));
    let receipt = restore_exact(&backup, "now", "earlier");
    assert_eq!(reported_hash_kv(&receipt), live_hash);
    assert!(notice_text(&receipt, "archive.snapshot_skipped").contains(&newest), "{receipt}");

    // The other commands that read a point in time also skip the corrupt snapshot.
    let name = format!("@r{last}");
    let skipped_warning = wording_with("pitr.snapshot-skipped", &[&newest]);
    let file = backup.path("then.db");
    for (args, code) in [
        (&["snapshot", "export", &name, &file][..], 3),
        (&["inspect", &name], 0),
        (&["snapshot", "get", &name, "/leased"], 3),
        (&["verify", &name], 3),
        (&["stream", "fold", &name], 3),
    ] {
        backup.run(args).assert_code(code).assert_stderr(&skipped_warning);
    }
    let bytes = backup.run(&["snapshot", "export", &name, "-"]).assert_code(3).stdout;
    assert!(bytes == std::fs::read(&file).unwrap(), "{} bytes", bytes.len());

    // With a corrupt segment too, the point in time cannot be built. Only a fallback succeeds.
    let pack = backup.object_path(&segment_keys(&backup, "packs")[0]);
    flip_middle_bit(&pack);
    restore(&backup, "none", &["now"]).assert_code(20).assert_stderr(&newest);
    let output = restore(&backup, "fallback", &["now", "--fallback", "-o", "json"]).assert_code(3);
    output.assert_notice("fallback.earlier_revision");
}

/// An agent that is killed while it deletes merged short segments leaves some of them behind.
#[test]
#[ignore = "extended: slow"]
fn leftover_short_segments_are_harmless_and_replace_corrupt_pack() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |config| {
        config["stream"]["pack"] = "12s".into();
    });

    // An agent merges no segments until it has determined that it is the writer.
    wait_until("it writes", || is_writer(&agents[0]), || agents[0].log());
    let mut short_segments = BTreeMap::new();
    let mut revisions = Vec::new();
    let mut put = || {
        cluster.put("/a", "2");
        let last = wait_for_archive(&cluster, &agents);
        for key in segment_keys(&backup, "live") {
            let bytes = std::fs::read(backup.object_path(&key)).unwrap();
            short_segments.insert(key, bytes);
        }
        revisions.push(last);
    };

    put();
    put();
    let point_in_time = mark_point_in_time();
    put();
    wait_until("a pack", || !segment_keys(&backup, "packs").is_empty(), || agents[0].log());
    agents[0].kill();
    for key in short_segments.keys() {
        std::fs::remove_file(backup.object_path(key)).unwrap();
    }

    let last = cluster.revision();
    let restored_revision = |target_name: &str| {
        restore_exact(&backup, &point_in_time, target_name)["plan"]["revision"].clone()
    };
    assert_eq!(restored_revision("pack"), revisions[1]);
    let put_back_short_segments = |count: usize| {
        for (key, bytes) in short_segments.iter().take(count) {
            std::fs::create_dir_all(backup.object_path(key).parent().unwrap()).unwrap();
            std::fs::write(backup.object_path(key), bytes).unwrap();
        }
    };
    put_back_short_segments(1);
    assert_eq!(restored_revision("one"), revisions[1]);
    put_back_short_segments(short_segments.len());
    assert_eq!(restored_revision("all"), revisions[1]);

    let pack = backup.object_path(&segment_keys(&backup, "packs")[0]);
    let intact = std::fs::read(&pack).unwrap();
    let mut bytes = intact.clone();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&pack, bytes).unwrap();
    let receipt = restore_exact(&backup, "now", "damaged");
    assert_eq!(reported_hash_kv(&receipt), cluster.hash_kv(last)[0]);
    notice_text(&receipt, "archive.segment_skipped");
    assert_eq!(restored_revision("damaged-then"), revisions[1]);

    // Without the short segments, the change times are unknown. The restore must fail
    // rather than pick an earlier revision.
    for key in short_segments.keys() {
        std::fs::remove_file(backup.object_path(key)).unwrap();
    }
    restore(&backup, "none", &[&point_in_time, "--dry-run"]).assert_code(20);
    put_back_short_segments(short_segments.len());

    // Corrupt a header field that cannot be checked against the segment's records.
    std::fs::write(&pack, &intact).unwrap();
    let hash_offset = intact.windows(9).position(|window| window == b"\"hash_kv\"").unwrap();
    let mut corrupt = intact;
    corrupt[hash_offset + 40] ^= 1;
    std::fs::write(&pack, corrupt).unwrap();
    assert_eq!(reported_hash_kv(&restore_exact(&backup, "now", "head")), cluster.hash_kv(last)[0]);

    // If the pack and the last short segment are both missing, the point in time is not covered.
    std::fs::remove_file(&pack).unwrap();
    std::fs::remove_file(backup.object_path(short_segments.keys().last().unwrap())).unwrap();
    restore(&backup, "none", &[&point_in_time, "--dry-run"]).assert_code(21);
}

/// The timeline record is the oldest object in the change archive, so a bucket lifecycle rule
/// deletes it first.
#[test]
#[ignore = "extended: slow"]
fn lost_timeline_record_loses_no_recovery_point() {
    let (mut backup, cluster, last) = build_merged_archive();
    let record = backup.object_keys().into_iter().find(|key| key.contains("/histories/")).unwrap();
    let record = backup.object_path(&record);
    let intact = std::fs::read(&record).unwrap();
    let hash_at = |revision: i64| cluster.hash_kv(revision)[0];

    let defects: [(&str, &dyn Fn()); 3] = [
        ("gone", &|| std::fs::remove_file(&record).unwrap()),
        ("empty", &|| std::fs::write(&record, "").unwrap()),
        ("changed", &|| flip_middle_bit(&record)),
    ];
    for (case, inject) in defects {
        std::fs::write(&record, &intact).unwrap();
        inject();
        assert_eq!(reported_hash_kv(&restore_exact(&backup, "now", case)), hash_at(last), "{case}");
        let name = format!("@r{}", last - 9);
        let receipt = restore_exact(&backup, &name, &format!("{case}-earlier"));
        assert_eq!(receipt["plan"]["revision"], last - 9, "{case}");
        let report = backup.run(&["verify", "--stream", "--level", "manifest"]);
        assert!(report.assert_stderr("stream.record").code != 20, "{case}");
    }

    // An agent continues the timeline and writes the record again.
    backup.use_cluster(&cluster);
    let mut agents = [archiving_agent(&backup, "two", cluster.endpoint())];
    agents[0].start(&backup);
    cluster.ctl(&["put", "/later", "1"]);
    let last = wait_for_archive(&cluster, &agents);
    assert_eq!(reported_hash_kv(&restore_exact(&backup, "now", "later")), hash_at(last));
    let timeline_count =
        || backup.object_keys().iter().filter(|key| key.contains("/histories/")).count();
    assert_eq!(timeline_count(), 1, "{}", agents[0].log());
    let report = backup.run_json(&["verify", "--stream", "--level", "content"]);
    assert_eq!(report["findings"], serde_json::json!([]), "{report:#}");
}

#[test]
#[ignore = "extended: slow"]
fn now_resolves_to_snapshot_newer_than_change_archive() {
    let (backup, cluster, last) = build_merged_archive();
    cluster.ctl(&["put", "/later", "1"]);
    backup.save();
    let now = restore_exact(&backup, "now", "now");
    assert_eq!(now["plan"]["revision"], last + 1);
    assert_eq!(reported_hash_kv(&now), cluster.hash_kv(last + 1)[0]);

    // Corrupt segments from before the newest snapshot do not affect the restore.
    for key in segment_keys(&backup, "packs") {
        std::fs::write(backup.object_path(&key), "etcdr-segment 1\nno head\n-\n\n").unwrap();
    }
    assert_eq!(restore_exact(&backup, "now", "again")["plan"]["revision"], last + 1);
}

/// A manual prune respects the agents' `stream.keep` setting without being given it.
#[test]
#[ignore = "extended: slow"]
fn manual_prune_respects_the_agents_change_retention() {
    for (keep, stays) in [("30d", true), ("1d", false)] {
        let mut backup = BackupFixture::new();
        let (cluster, mut agents) = start_archiving(&mut backup, |config| {
            config["stream"]["keep"] = keep.into();
        });
        cluster.put("/a", "2");
        wait_for_archive(&cluster, &agents);
        agents[0].kill();

        // Compacting unarchived changes starts a second timeline.
        (0..3).for_each(|n| cluster.put("/a", n.to_string()));
        cluster.ctl(&["compaction", &cluster.revision().to_string()]);
        agents[0].start(&backup);
        wait_for_archive(&cluster, &agents);
        agents[0].kill();
        let timeline_count =
            || backup.object_keys().iter().filter(|key| key.contains("/histories/")).count();
        assert_eq!(timeline_count(), 2);

        // Take snapshots 12 and 24 days later. On its own, `prune` would keep changes for 7 days.
        FutureClock::new(&backup, 12).save(&backup);
        let later = FutureClock::new(&backup, 24);
        later.save(&backup);
        // Prune twice, because a timeline's record is deleted only after its segments.
        (0..2).for_each(|_| drop(later.run(&backup, &["prune", "--keep-last", "2"]).assert_ok()));
        assert_eq!(!segment_keys(&backup, "live").is_empty(), stays, "{keep}");
        let timeline_count =
            backup.object_keys().iter().filter(|key| key.contains("/histories/")).count();
        assert_eq!(timeline_count, if stays { 2 } else { 1 }, "{keep}");
    }
}

/// Covers more deletions in one revision than a segment's index can hold, and more large values
/// than an agent may catch up on.
#[test]
#[ignore = "extended: slow"]
fn large_bursts_are_archived_or_covered_by_snapshot() {
    let mut backup = BackupFixture::new();
    let server_args = vec![super::LONG_REQUEST_TIMEOUT.to_owned()];
    let extra = etcdr_tests::etcd::ClusterSettings { server_args, ..Default::default() };
    let (cluster, mut agents) = super::start_archiving_with(&mut backup, extra, |_| ());

    put_random_keys(cluster.endpoint(), 200_000);
    cluster.ctl(&["del", "--prefix", "/many", "--command-timeout=60s"]);
    let deleted = wait_for_archive(&cluster, &agents);
    assert_eq!(
        reported_hash_kv(&restore_exact(&backup, "now", "deleted")),
        cluster.hash_kv(deleted)[0]
    );

    // A restarted agent rereads the newest segment. A large one would end the timeline by itself.
    cluster.ctl(&["put", "/small", "v"]);
    wait_for_archive(&cluster, &agents);
    agents[0].kill();
    for number in 0..60 {
        cluster
            .ctl_with_stdin(&["put", &format!("/large/{number}")], &Rng(number).bytes(1_400_000));
    }
    agents[0].start(&backup);
    let last = wait_for_archive(&cluster, &agents);
    agents[0].wait_for_log(wording("stream.too-far-behind"));
    assert_eq!(reported_hash_kv(&restore_exact(&backup, "now", "large")), cluster.hash_kv(last)[0]);
    // The snapshot after the gap contains the revisions within the gap.
    let revision_in_gap = last - 30;
    let receipt = restore_exact(&backup, &format!("@r{revision_in_gap}"), "within");
    assert_eq!(reported_hash_kv(&receipt), cluster.hash_kv(revision_in_gap)[0]);
}

/// Writes about `count` random keys that share only a short prefix.
#[tokio::main]
async fn put_random_keys(endpoint: &str, count: usize) {
    let client = Client::connect(&ConnectOptions::new(endpoint)).await.unwrap();
    let writer = client.writer();
    let key = |number: usize| {
        let mut rng = Rng(number as u64);
        let suffix: String = rng.bytes(45).iter().map(|byte| format!("{byte:02x}")).collect();
        (Bytes::from(format!("/many/{suffix}")), Bytes::from_static(b"v"))
    };

    let batches = stream::iter(0..count.div_ceil(100));
    let puts = batches.map(|batch| writer.txn_put((batch * 100..(batch + 1) * 100).map(key), 0));
    let mut puts = std::pin::pin!(puts.buffer_unordered(16));
    while let Some(result) = puts.next().await {
        result.unwrap();
    }
}

/// A revision can be compacted between the agent's check for it and the start of the watch.
#[test]
#[ignore = "extended: randomized loop"]
fn compaction_during_agent_start_leaves_no_unreported_gap() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    backup.use_cluster(&cluster);
    let mut agents = [archiving_agent(&backup, "one", cluster.endpoint())];

    let should_stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let compactor = scope.spawn(|| {
            let mut rng = Rng(43);
            while !should_stop.load(Ordering::Relaxed) {
                drop(write_changes(&cluster, &mut rng, 2));
                cluster.put("/always", "1");
                cluster.ctl(&["compaction", &cluster.revision().to_string()]);
            }
        });
        let mut rng = Rng(47);
        for _ in 0..rounds(8) {
            agents[0].start(&backup);
            sleep(Duration::from_millis(500 + rng.below(2500) as u64));
            agents[0].kill();
        }
        should_stop.store(true, Ordering::Relaxed);
        compactor.join().unwrap();
    });

    // A write during the start can end up in the base snapshot instead of the archive.
    agents[0].start(&backup);
    wait_for_archive(&cluster, &agents);
    cluster.ctl(&["put", "/last", "1"]);
    let last = wait_for_archive(&cluster, &agents);
    assert_eq!(
        reported_hash_kv(&restore_exact(&backup, "now", "now")).0,
        cluster.hash_kv(last)[0].0
    );

    // Each timeline matches the hashes that the member reported, and `timeline` reports the gaps.
    let report = backup.run_json(&["verify", "--stream", "--level", "semantic"]);
    assert_eq!(report["ok"], true, "{report:#}");

    let periods = backup.run_json(&["timeline"])["periods"].as_array().unwrap().clone();
    let mut restorable = 0;
    for period in periods.iter().filter(|period| period["kind"] == "changes") {
        for end in ["first", "last"] {
            let name = format!("@r{}", period[end]);
            let output = restore(&backup, "none", &[&name, "--dry-run"]);
            assert!(matches!(output.code, 0 | 3), "{name}: {output:?} {periods:#?}");
            restorable += 1;
        }
    }
    assert!(restorable > 0, "{periods:#?}");
}

/// Writes `count` keys, each with its own lease. The TTLs alternate between 1800 and 5400 seconds.
#[tokio::main]
async fn put_keys_with_own_leases(endpoint: &str, count: usize) {
    let client = Client::connect(&ConnectOptions::new(endpoint)).await.unwrap();
    let writer = client.writer();
    let puts = stream::iter(0..count).map(|number| {
        let writer = &writer;
        async move {
            let lease = writer.lease_grant([1800, 5400][number % 2]).await.unwrap();
            let key = Bytes::from(format!("/leased/{number}"));
            writer.put(key, Bytes::from_static(b"v"), lease).await.unwrap();
        }
    });
    puts.buffer_unordered(32).collect::<Vec<_>>().await;
}

/// The agent requests each lease's TTL separately, from a member that is also serving other work.
#[test]
#[ignore = "extended: randomized loop"]
fn burst_of_leases_keeps_granted_ttls() {
    let mut backup = BackupFixture::new();
    let (cluster, agents) = start_archiving(&mut backup, |_| ());

    let count = rounds(4) * 1000;
    put_keys_with_own_leases(cluster.endpoint(), count);
    let half = count as u64 / 2;
    wait_for_archive(&cluster, &agents);

    let has_all_ttls = |target_name: &str| {
        cluster.put("/a", target_name);
        wait_for_archive(&cluster, &agents);
        lease_counts_by_ttl(&backup, "now", target_name)
            == BTreeMap::from([(1800, half), (5400, half)])
    };
    let mut attempts = (0..).map(|number| has_all_ttls(&number.to_string()));
    wait_until("all leases are known", || attempts.next() == Some(true), || agents[0].log());
}

/// The old cluster is lost, possibly after changes that were never archived. The new cluster,
/// restored with etcd's own tool, has the same ID but different changes at the same revisions.
#[test]
#[ignore = "extended: slow"]
fn revision_from_another_cluster_with_same_id_is_rejected() {
    let mut backup = BackupFixture::new();
    let dir = PathBuf::from(backup.path("live"));
    let cluster = Cluster::new(versions::newest(), 1, &dir);
    for _ in 0..20 {
        cluster.put("/a", "old");
    }
    backup.use_cluster(&cluster);
    let early = backup.save();
    let file = backup.path("early.db");
    backup.run(&["snapshot", "export", &early, &file]).assert_ok();

    let mut agents = [archiving_agent(&backup, "one", cluster.endpoint())];
    agents[0].start(&backup);
    wait_until("a history", || durable_revision(&agents[0]).is_some(), || agents[0].log());
    cluster.ctl(&["put", "/a", "old"]);
    let old_revision = wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let cluster = restore_with_etcdutl(cluster, &file);
    // Lease grants add raft log entries, but no revisions.
    for _ in 0..40 {
        cluster.put("/a", "new");
        cluster.ctl(&["lease", "grant", "600"]);
    }

    agents[0].config["etcd"]["endpoint"] = cluster.endpoint().into();
    agents[0].write_config();
    agents[0].start(&backup);
    cluster.ctl(&["put", "/a", "new"]);
    wait_for_archive(&cluster, &agents);

    for revision in [old_revision + 1, old_revision + 5] {
        restore(&backup, "none", &[&format!("@r{revision}"), "--dry-run"]).assert_code(21);
    }
    let text = backup.run(&["timeline"]).assert_ok().stdout_text();
    assert!(!text.contains(wording("timeline.by-revision-only")), "{text}");

    // Without the old timeline's base snapshot, the new cluster's data must not be used instead.
    for id in backup
        .snapshot_ids()
        .iter()
        .filter(|id| **id <= early || id.contains(&format!("{:020}", 21)))
    {
        assert!(backup.run(&["snapshot", "delete", id, "--force", "--yes"]).code != 2);
    }
    restore(&backup, "none", &[&format!("@r{old_revision}"), "--dry-run"]).assert_code(21);
}

/// The empty mount point of an unmounted disk must not be mistaken for the repository.
#[test]
#[ignore = "extended: slow"]
fn changes_are_spooled_while_repository_disk_is_unmounted() {
    let mut backup = BackupFixture::new();
    let state = backup.path("state");
    let (cluster, mut agents) = start_archiving(&mut backup, |config| {
        config["agent"]["state_dir"] = state.into();
    });

    let mount_point = backup.path("repository");
    let unmounted = backup.path("away");
    std::fs::create_dir(&unmounted).unwrap();
    swap_trees(&mount_point, &unmounted);
    let before = durable_revision(&agents[0]);
    (0..3).for_each(|n| cluster.put("/a", n.to_string()));
    wait_until("it waits", || !spooled_files(&backup).is_empty(), || agents[0].log());
    assert_eq!(durable_revision(&agents[0]), before);
    assert_eq!(std::fs::read_dir(&mount_point).unwrap().count(), 0);

    // An agent that starts during the outage resumes from the spooled changes.
    agents[0].kill();
    agents[0].start(&backup);
    cluster.ctl(&["put", "/a", "after the start"]);
    wait_for_spool(&backup, &cluster, &agents[0]);
    cluster.ctl(&["put", "/a", "later"]);
    cluster.ctl(&["compaction", &cluster.revision().to_string()]);
    wait_for_spool(&backup, &cluster, &agents[0]);

    swap_trees(&mount_point, &unmounted);
    std::fs::remove_dir(&unmounted).expect("an empty mount point");
    wait_for_archive(&cluster, &agents);
    assert_eq!(spooled_files(&backup), Vec::<String>::new());

    // The hash depends on the compaction, which the last spooled segment may precede.
    wait_for_next_flush(&agents[0]);
    cluster.ctl(&["put", "/a", "mounted"]);
    let last = wait_for_archive(&cluster, &agents);
    assert_eq!(reported_hash_kv(&restore_exact(&backup, "now", "now")), cluster.hash_kv(last)[0]);
    assert_eq!(backup.run_json(&["stream", "status"])["parts"].as_array().unwrap().len(), 1);
}

/// A lease that ended before the snapshot was taken must not keep its keys for ten years.
#[test]
fn lease_revoked_after_recovery_point_gets_short_ttl() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    backup.use_cluster(&cluster);

    let lease = grant_lease(&cluster);
    cluster.ctl(&["put", &lease, "/lock", "mine"]);
    let while_locked = cluster.revision();
    cluster.ctl(&["lease", "revoke", lease.trim_start_matches("--lease=")]);

    let mut agents = [archiving_agent(&backup, "one", cluster.endpoint())];
    agents[0].start(&backup);
    wait_until("a history", || durable_revision(&agents[0]).is_some(), || agents[0].log());
    assert!(
        lease_counts_by_ttl(&backup, &format!("@r{while_locked}"), "then").into_keys().eq([60])
    );
}

/// Restores the recovery point `name`, and returns the codes of the notes about guessed lease TTLs.
fn lease_note_codes(backup: &BackupFixture, name: &str) -> Vec<String> {
    let report =
        restore(backup, &format!("notes-{name}"), &[name, "--output", "json"]).assert_ok().json();
    let notices = report["plan"]["notices"].as_array().unwrap().iter();
    let codes = notices.filter_map(|notice| notice["code"].as_str());
    codes.filter(|code| code.starts_with("pitr.lease")).map(str::to_owned).collect()
}

#[test]
fn a_lock_whose_lease_ended_before_its_ttl_was_read_gets_a_short_ttl() {
    const MONTH: u32 = 30 * 86_400;
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());

    agents[0].kill();
    cluster.ctl(&["put", "/session", "1", &grant_lease_with_ttl(&cluster, MONTH)]);
    let expiring = grant_lease_with_ttl(&cluster, 2);
    let revoked = grant_lease(&cluster);
    cluster.ctl(&["put", "/revoked", "1", &revoked]);
    // Under load, the lease can expire before it is used, or immediately afterwards.
    let attach_args = ["put", "/expiring", "1", &expiring, "-w", "json"];
    let attach_output = cluster.ctl_at(cluster.endpoint(), &attach_args);
    let locked_revision = if attach_output.code == 0 {
        attach_output.json()["header"]["revision"].as_i64().unwrap()
    } else {
        cluster.revision()
    };
    let while_locked = format!("@r{locked_revision}");
    cluster.ctl(&["lease", "revoke", revoked.trim_start_matches("--lease=")]);
    wait_until("the lease expires", || cluster.ctl(&["get", "/expiring"]).is_empty(), String::new);
    agents[0].start(&backup);
    wait_for_archive(&cluster, &agents);

    let ended_count = if attach_output.code == 0 { 2 } else { 1 };
    let expected = BTreeMap::from([(60, ended_count), (i64::from(MONTH), 1)]);
    assert_eq!(lease_counts_by_ttl(&backup, &while_locked, "held"), expected);
    assert_eq!(lease_note_codes(&backup, &while_locked), ["pitr.lease_ended"]);
    assert_eq!(lease_note_codes(&backup, "now"), [""; 0], "no key has a guessed TTL any more");
}

/// Kubernetes API servers register their addresses with a new lease every 10 seconds. The addresses
/// from a lost cluster must not stay for years after a restore.
#[test]
fn leases_granted_just_before_cluster_loss_keep_bounded_ttls() {
    let mut backup = BackupFixture::new();
    let long_interval = |config: &mut Value| config["stream"]["interval"] = "60s".into();
    let (mut cluster, agents) = start_archiving(&mut backup, long_interval);

    cluster.ctl(&["put", "/first", "1", &grant_lease_with_ttl(&cluster, 77)]);
    let has_requested_ttl =
        || cluster.metric(0, "grpc_server_handled_total", &["LeaseTimeToLive"]) > 0.0;
    wait_until("the agent asks for the TTL", has_requested_ttl, || agents[0].log());

    // The agent may have no time to request this lease's TTL.
    cluster.ctl(&["put", "/last", "1", &grant_lease_with_ttl(&cluster, 88)]);
    let last = cluster.revision();
    cluster.kill();
    wait_until(
        "the end is archived",
        || durable_revision(&agents[0]) == Some(last),
        || agents[0].log(),
    );

    let ttl_counts = lease_counts_by_ttl(&backup, "now", "now");
    assert_eq!(ttl_counts.len(), 2, "{ttl_counts:?}");
    assert!(ttl_counts.keys().all(|ttl| [77, 88, 3600].contains(ttl)), "{ttl_counts:?}");
    assert_eq!(ttl_counts.get(&77), Some(&1), "{ttl_counts:?}");
    let guessed = ttl_counts.contains_key(&3600).then_some("pitr.lease_ttl_unknown");
    assert_eq!(lease_note_codes(&backup, "now"), guessed.as_slice());
}

/// The storage backend is slow, reports conflicts, and returns errors for writes that succeeded.
/// The agents' connections to the members are cut at arbitrary points.
///
/// The test runs with three agents, and then with one agent on a backend that ignores conditional
/// writes, which supports only a single agent.
#[test]
#[ignore = "extended: randomized loop"]
fn agents_lose_no_changes_on_unreliable_storage() {
    for agent_count in [3, 1] {
        let s3 = S3Server::start();
        let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
        s3.quirks.ignores_condition.store(agent_count == 1, Ordering::Relaxed);
        let cluster =
            Cluster::new(versions::newest(), agent_count, &PathBuf::from(backup.path("live")));
        cluster.put("/a", "1");
        backup.use_cluster(&cluster);

        let address = |endpoint: &String| endpoint.trim_start_matches("http://").to_owned();
        let proxy = |endpoint| Proxy::start(&address(endpoint), Fault::None);
        let proxies: Vec<Proxy> = cluster.endpoints.iter().map(proxy).collect();
        let new_agent = |(n, proxy): (usize, &Proxy)| {
            let endpoint = format!("http://{}", proxy.address);
            let mut agent = archiving_agent(&backup, &format!("a{n}"), &endpoint);
            agent.config["stream"]["pack"] = "3s".into();
            agent.config["agent"]["takeover"] = "2s".into();
            agent.write_config();
            agent
        };
        let mut agents: Vec<Agent> = proxies.iter().enumerate().map(new_agent).collect();
        agents.iter_mut().for_each(|agent| agent.start(&backup));
        wait_for_archive(&cluster, &agents);

        let mut rng = Rng(31);
        let mut hashes = BTreeMap::new();
        for round in 0..rounds(3) {
            // After an idle period, several agents may each consider the others gone and merge
            // segments.
            sleep(Duration::from_secs(3));
            s3.quirks.delay_ms.store(if round % 3 == 0 { 700 } else { 0 }, Ordering::Relaxed);
            s3.quirks.reports_conflicts.store(round % 3 == 1, Ordering::Relaxed);
            s3.quirks.loses_responses.store(round % 3 == 2, Ordering::Relaxed);
            for proxy in proxies.iter().chain(&proxies) {
                hashes.extend(write_changes(&cluster, &mut rng, 4));
                proxy.cut();
                proxy.heal();
            }
            agents[round % agent_count].kill();
            hashes.extend(write_changes(&cluster, &mut rng, 15));
            agents[round % agent_count].start(&backup);
        }

        s3.quirks.delay_ms.store(0, Ordering::Relaxed);
        s3.quirks.loses_responses.store(false, Ordering::Relaxed);
        wait_for_archive(&cluster, &agents);

        for (revision, live_hash) in &hashes {
            let receipt = restore_exact(&backup, &format!("@r{revision}"), &revision.to_string());
            let status = || backup.run(&["stream", "status"]).stdout_text();
            assert_eq!(
                reported_hash_kv(&receipt),
                *live_hash,
                "at {revision}, {agent_count} agents: {}",
                status()
            );
        }
        let report = backup.run_json(&["verify", "--stream", "--level", "content"]);
        assert_eq!(report["ok"], true, "{agent_count} agents: {report:#}");
    }
}

/// Another agent has written a pack that starts at the same revision but covers fewer revisions.
/// The short segments after that pack are the only copy of their changes.
#[test]
#[ignore = "extended: slow"]
fn short_segments_are_kept_if_existing_pack_covers_fewer_revisions() {
    let mut backup = BackupFixture::new();
    let (cluster, agents) = start_archiving(&mut backup, |config| {
        config["stream"]["pack"] = "5s".into();
    });

    cluster.ctl(&["put", "/a", "2"]);
    wait_until("a segment", || !segment_keys(&backup, "live").is_empty(), || agents[0].log());
    let short_segment = segment_keys(&backup, "live")[0].clone();
    let bytes = std::fs::read(backup.object_path(&short_segment)).unwrap();
    let kind = b"\"kind\":\"live\"";
    let offset = bytes.windows(kind.len()).position(|window| window == kind).unwrap();
    let pack = replace_in_header(&bytes, offset..offset + kind.len(), b"\"kind\":\"pack\"");
    let file = backup.object_path(&short_segment.replace("/live/", "/packs/"));
    std::fs::create_dir_all(file.parent().unwrap()).unwrap();
    std::fs::write(file, pack).unwrap();

    let mut rng = Rng(37);
    wait_until(
        "more packs",
        || {
            drop(write_changes(&cluster, &mut rng, 4));
            // A restore must succeed while the agent is merging and deleting segments.
            let output = restore(&backup, "none", &["now", "--dry-run"]);
            assert!(matches!(output.code, 0 | 3), "{output:?}");
            segment_keys(&backup, "packs").len() >= 4
        },
        || agents[0].log(),
    );

    let last = wait_for_archive(&cluster, &agents);
    let report = backup.run_json(&["verify", "--stream", "--level", "manifest"]);
    assert_eq!(report["findings"], serde_json::json!([]), "{report:#}");
    assert_eq!(reported_hash_kv(&restore_exact(&backup, "now", "now")), cluster.hash_kv(last)[0]);
}

/// An attacker with write access forges a timeline record that starts at an old snapshot. If
/// trusted, that record would be the newest timeline and would hide all later changes.
#[test]
fn forged_timeline_record_is_ignored_with_public_key() {
    let mut backup = BackupFixture::new();
    let key = |name: &str| backup.path(&format!("keys/signing.{name}"));
    let secret = key("key");
    let public = key("pub");
    let (cluster, agents) = start_archiving(&mut backup, |config| {
        config["repository"]["signing_key"] = secret.clone().into();
        config["repository"]["public_key"] = public.clone().into();
    });
    cluster.ctl(&["put", "/a", "new"]);
    let last = wait_for_archive(&cluster, &agents);

    let record = backup.object_keys().into_iter().find(|key| key.ends_with("-0000.json")).unwrap();
    let history = record.rsplit('/').next().unwrap().trim_end_matches(".json");
    let forge = |backup: &BackupFixture, from: &str| {
        let text = std::fs::read_to_string(backup.object_path(from)).unwrap();
        let to = backup.object_path(&from.replace("-0000.json", "-0009.json"));
        // The record must declare the real changes invalid, or `now` would still find them.
        let after = format!(r#"{{"after":{{"history":"{history}","why":"","agreed_until":1}},"#);
        std::fs::write(to, text.replace("-0000", "-0009").replacen('{', &after, 1)).unwrap();
    };
    forge(&backup, &record);
    let now = || restore_exact(&backup, "now", "now")["plan"]["revision"].as_i64().unwrap();
    assert!(now() < last, "without a public key, everybody is believed");

    remove_tree(backup.path("restored/now")).unwrap();
    backup.set_env("ETCDR_PUBLIC_KEY", &public);
    let now = || restore_exact(&backup, "now", "now")["plan"]["revision"].as_i64().unwrap();
    assert_eq!(now(), last);

    // A signature copied from another record does not make the forged record valid.
    forge(&backup, &format!("{record}.minisig"));
    remove_tree(backup.path("restored/now")).unwrap();
    assert_eq!(now(), last);

    // Earlier versions did not sign timeline records. The signed segments carry the same
    // information.
    std::fs::remove_file(backup.object_path(&format!("{record}.minisig"))).unwrap();
    remove_tree(backup.path("restored/now")).unwrap();
    assert_eq!(now(), last);
}
