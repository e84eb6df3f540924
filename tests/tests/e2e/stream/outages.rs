//! The latest changes are archived despite an outage of the agent, the member or the storage.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use etcdr_node::{Client, ConnectOptions};
use etcdr_schemas::Revision;
use etcdr_tests::backup::{BackupFixture, files_under};
use etcdr_tests::clock::wait_for_next_second;
use etcdr_tests::etcd::{Cluster, ClusterSettings};
use etcdr_tests::file_faults::{FileFault, FileFaults};
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::quirks::RejectionRule;
use etcdr_tests::s3::S3Server;
use etcdr_tests::test_each_version;
use etcdr_tests::versions::{self, EtcdVersion};
use etcdr_tests::wording::{wording, wording_with};
use etcdr_tests::workload::{Rng, enable_auth};
use hyper::Method;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::{
    archiving_agent, durable_revision, restore_despite_alarm, restore_exact, restore_with_etcdutl,
    segment_keys, start_archiving, wait_for_archive, wait_for_next_flush, write_changes,
};
use crate::reported_hash_kv;

/// An archive interval so long that only a shutdown can have written a segment.
const LONG_INTERVAL: &str = "60s";

/// Returns the number of timelines that `stream status` lists.
pub(super) fn timeline_count(backup: &BackupFixture) -> usize {
    backup.run_json(&["stream", "status"])["parts"].as_array().unwrap().len()
}

#[test]
fn last_changes_are_archived_on_shutdown() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    backup.use_cluster(&cluster);

    // First with `etcdr stream run`, without an agent.
    let config = json!({ "stream": { "interval": LONG_INTERVAL } });
    std::fs::write(backup.path("etcdr.yaml"), config.to_string()).unwrap();
    let mut running = backup.spawn(&["stream", "run"]);
    let log_contains = |part: &str| running.log().contains(part);
    wait_until("it archives", || log_contains(wording("stream.archived-up-to")), || running.log());

    let put = |value: &str| cluster.put("/a", value);
    (0..5).for_each(|n| put(&n.to_string()));
    running.signal("TERM");
    assert_eq!(running.wait(), 0, "{}", running.log());
    let last = cluster.revision();
    assert_eq!(reported_hash_kv(&restore_exact(&backup, "now", "run")), cluster.hash_kv(last)[0]);

    // Then with an agent, which continues the same timeline.
    let mut agent = archiving_agent(&backup, "one", cluster.endpoint());
    agent.config["stream"]["interval"] = LONG_INTERVAL.into();
    agent.config["agent"]["grace"] = "60s".into();
    agent.write_config();
    agent.start(&backup);
    wait_until("it archives", || durable_revision(&agent).is_some(), || agent.log());
    (0..5).for_each(|n| put(&n.to_string()));
    agent.process().signal("TERM");
    assert_eq!(agent.process().wait(), 0, "{}", agent.log());
    let last = cluster.revision();
    assert_eq!(reported_hash_kv(&restore_exact(&backup, "now", "agent")), cluster.hash_kv(last)[0]);
    assert_eq!(timeline_count(&backup), 1);

    // Finally etcd stops before the agent, as when the host shuts down.
    agent.start(&backup);
    wait_until("it archives again", || durable_revision(&agent) == Some(last), || agent.log());
    (0..5).for_each(|n| put(&n.to_string()));
    let last = cluster.revision();
    let hash = cluster.hash_kv(cluster.revision())[0];
    cluster.signal_member(0, "TERM");
    wait_until("it is archived", || durable_revision(&agent) == Some(last), || agent.log());
    agent.process().signal("TERM");
    assert_eq!(agent.process().wait(), 0, "{}", agent.log());
    assert_eq!(reported_hash_kv(&restore_exact(&backup, "now", "shutdown")), hash);
}

/// Returns the files in which the agent has spooled changes, and checks that they are encrypted and
/// in a private directory.
pub(crate) fn spooled_files(backup: &BackupFixture) -> Vec<String> {
    let state = PathBuf::from(backup.path("state"));
    let files = files_under(&state).into_iter().filter(|file| file.contains("/stream/"));
    let is_segment = |file: &String| !file.contains("partial") && !file.contains("/.positions-");
    let files: Vec<_> = files.filter(is_segment).collect();

    for file in &files {
        let Ok(bytes) = std::fs::read(state.join(file)) else { continue };
        assert!(!bytes.windows(7).any(|window| window == b"/secret"), "{file} is not sealed");
        let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(state.join(file).parent().unwrap()), 0o700);
    }
    files
}

/// Waits until the agent has spooled all changes up to the cluster's current revision.
#[track_caller]
pub(super) fn wait_for_spool(backup: &BackupFixture, cluster: &Cluster, agent: &Agent) {
    let revision = cluster.revision();
    let last_revision = |file: &String| {
        let bytes = std::fs::read(backup.dir().join("state").join(file)).ok()?;
        let header = bytes.split(|byte| *byte == b'\n').nth(1)?;
        serde_json::from_slice::<Value>(header).ok()?["last"].as_i64()
    };
    let is_spooled =
        || spooled_files(backup).iter().filter_map(last_revision).max() >= Some(revision);
    wait_until(&format!("revision {revision} is spooled"), is_spooled, || agent.log());
}

#[test]
#[ignore = "extended: slow"]
fn spool_that_is_unreadable_at_startup_is_uploaded_later() {
    for (fault, is_compacted) in [(FileFault::Fail, true), (FileFault::Hang, false)] {
        let mut s3 = S3Server::start();
        let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
        let state = backup.path("state");
        let (cluster, mut agents) = start_archiving(&mut backup, |config| {
            config["agent"]["state_dir"] = state.into();
        });
        let put = || cluster.put("/secret", "1");
        put();
        wait_for_archive(&cluster, &agents);

        s3.stop();
        for count in 1..=2 {
            put();
            wait_until("it spools", || spooled_files(&backup).len() == count, || agents[0].log());
        }
        let spooled = cluster.revision();
        let hash = cluster.hash_kv(spooled)[0];
        agents[0].kill();
        s3.restart();
        (0..2).for_each(|_| put());
        if is_compacted {
            cluster.ctl(&["compaction", "--physical", &cluster.revision().to_string()]);
        }

        let faults = FileFaults::new(backup.dir(), "spool");
        let [library, control] = faults.env();
        faults.start(fault, "/stream");
        agents[0].start_wrapped(&backup, &["env", &library, &control]);
        let last = wait_for_archive(&cluster, &agents);
        let status = || agents[0].http_get("/status.json").1;
        assert!(status().contains("file.failed"), "{fault:?}: {}", status());

        faults.end();
        wait_until("an empty spool", || spooled_files(&backup).is_empty(), || agents[0].log());
        wait_until("no warning", || !status().contains("file.failed"), status);
        let receipt = restore_exact(&backup, &format!("@r{spooled}"), "spooled");
        assert_eq!(reported_hash_kv(&receipt), hash, "{fault:?}");
        assert_eq!(restore_exact(&backup, "now", "now")["plan"]["revision"], last, "{fault:?}");
    }
}

#[test]
#[ignore = "extended: slow"]
fn storage_outage_loses_no_changes_even_across_a_restart() {
    let mut s3 = S3Server::start();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let state = backup.path("state");
    let (cluster, mut agents) = start_archiving(&mut backup, |config| {
        config["agent"]["state_dir"] = state.into();
    });
    cluster.ctl(&["put", "/secret", "2"]);
    wait_for_archive(&cluster, &agents);

    s3.stop();
    let mut rng = Rng(17);
    let mut write_until_spooled = |min_files: usize| {
        let mut hashes = BTreeMap::new();
        wait_until(
            "changes wait on this machine",
            || {
                hashes.extend(write_changes(&cluster, &mut rng, 4));
                spooled_files(&backup).len() >= min_files
            },
            || agents[0].log(),
        );
        hashes
    };
    let hashes = write_until_spooled(4);
    // Otherwise the agent may hash the last revision after the compaction, and a restore of that
    // revision is then compacted too.
    wait_for_spool(&backup, &cluster, &agents[0]);
    // After this compaction, the changes exist only in the spooled files.
    cluster.ctl(&["compaction", &(cluster.revision() - 5).to_string()]);
    write_until_spooled(6);

    // Changes made after a restart are spooled too. etcd compacts them before the next restart.
    let mut hashes_after_restart = BTreeMap::new();
    for _ in 0..2 {
        agents[0].kill();
        let files_before = spooled_files(&backup).len();
        agents[0].start(&backup);
        drop(write_changes(&cluster, &mut rng, 10));
        let wait_for_more_files = |file_count| {
            wait_until(
                "it waits",
                || spooled_files(&backup).len() > file_count,
                || agents[0].log(),
            );
        };
        wait_for_more_files(files_before);
        hashes_after_restart.extend(write_changes(&cluster, &mut rng, 4));
        wait_for_spool(&backup, &cluster, &agents[0]);
        let file_count = spooled_files(&backup).len();
        cluster.put("/a", "alone");
        wait_for_more_files(file_count);
        // Keep the last revision, because a restarted agent compares its newest segment with etcd.
        cluster.ctl(&["compaction", &(cluster.revision() - 1).to_string()]);
    }

    s3.restart();
    let last = wait_for_archive(&cluster, &agents);
    assert_eq!(spooled_files(&backup), Vec::<String>::new());
    assert_eq!(timeline_count(&backup), 1, "{}", agents[0].log());

    for (revision, live_hash) in hashes.iter().rev().take(3).chain(&hashes_after_restart) {
        let receipt = restore_exact(&backup, &format!("@r{revision}"), &revision.to_string());
        assert_eq!(reported_hash_kv(&receipt), *live_hash, "at {revision}");
    }
    // The restore checks its result against the hash that the member reported after the compaction.
    assert_eq!(restore_exact(&backup, "now", "now")["plan"]["revision"], last);
}

/// During a storage outage, the cluster is rolled back and then advances past the revisions of the
/// spooled changes.
#[test]
#[ignore = "extended: slow"]
fn restored_cluster_does_not_continue_spooled_timeline() {
    let mut s3 = S3Server::start();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let state = backup.path("state");
    let (cluster, mut agents) = start_archiving(&mut backup, |config| {
        config["agent"]["state_dir"] = state.into();
        config["stream"]["prove"] = "60m".into();
    });
    cluster.ctl(&["put", "/secret", "2"]);
    wait_for_archive(&cluster, &agents);
    let file = backup.path("old.db");
    backup.run(&["snapshot", "save", &file]).assert_ok();

    s3.stop();
    let put = |cluster: &Cluster, value: &str| cluster.put("/secret", value);
    (0..5).for_each(|_| put(&cluster, "lost"));
    wait_until("it waits", || !spooled_files(&backup).is_empty(), || agents[0].log());
    agents[0].kill();

    let cluster = restore_with_etcdutl(cluster, &file);
    cluster.ctl(&["put", "/new", "1"]);
    (0..9).for_each(|_| put(&cluster, "new"));

    agents[0].config["etcd"]["endpoint"] = cluster.endpoint().into();
    agents[0].write_config();
    agents[0].start(&backup);
    std::thread::sleep(Duration::from_secs(3));
    put(&cluster, "newest");
    std::thread::sleep(Duration::from_secs(2));

    s3.restart();
    put(&cluster, "last");
    let last = wait_for_archive(&cluster, &agents);
    assert_eq!(timeline_count(&backup), 2, "{}", agents[0].log());
    assert_eq!(
        reported_hash_kv(&restore_despite_alarm(&backup, "now", "now")),
        cluster.hash_kv(last)[0]
    );
}

/// A freshly started agent has not yet detected the cluster's compact revision.
#[test]
fn compact_revision_survives_agent_restart() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |config| {
        // Avoid hash comparisons, because a HashKV response would reveal the compact revision.
        config["stream"]["prove"] = "60m".into();
    });

    (0..5).for_each(|n| cluster.put("/a", n.to_string()));
    cluster.ctl(&["compaction", &(cluster.revision() - 1).to_string()]);
    wait_for_next_flush(&agents[0]);
    cluster.ctl(&["put", "/a", "known"]);
    wait_for_archive(&cluster, &agents);

    agents[0].kill();
    cluster.ctl(&["put", "/a", "meanwhile"]);
    agents[0].start(&backup);
    let last = wait_for_archive(&cluster, &agents);
    assert_eq!(
        reported_hash_kv(&restore_exact(&backup, &format!("@r{last}"), "d")),
        cluster.hash_kv(last)[0]
    );
}

/// The cluster is lost after a storage outage, so the spooled files on this host are the only
/// record of its last changes.
#[test]
fn spooled_changes_are_uploaded_when_no_member_responds() {
    let mut s3 = S3Server::start();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let mut cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/secret", "1"]);
    backup.use_cluster(&cluster);

    let mut agent = archiving_agent(&backup, "one", cluster.endpoint());
    agent.config["agent"]["state_dir"] = backup.path("state").into();
    agent.write_config();
    agent.start(&backup);
    wait_until("a history", || durable_revision(&agent).is_some(), || agent.log());

    s3.stop();
    cluster.ctl(&["put", "/secret", "last"]);
    let last = cluster.revision();
    let hash = cluster.hash_kv(cluster.revision())[0];
    wait_until("it waits", || !spooled_files(&backup).is_empty(), || agent.log());

    agent.kill();
    cluster.kill();
    s3.restart();
    agent.start(&backup);
    wait_until("it is sent", || spooled_files(&backup).is_empty(), || agent.log());

    let receipt = restore_exact(&backup, "now", "now");
    assert_eq!(
        (receipt["plan"]["revision"].as_i64(), reported_hash_kv(&receipt)),
        (Some(last), hash)
    );
}

/// The previous writer stops during the outage. Its last segment has fewer changes than the segment
/// that another agent has spooled from the same revision.
#[test]
#[ignore = "extended: slow"]
fn spooled_changes_are_uploaded_despite_shorter_segment_of_another_agent() {
    let mut s3 = S3Server::start();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let state = backup.path("state");
    let (cluster, mut agents) = start_archiving(&mut backup, |config| {
        config["agent"]["state_dir"] = state.into();
        config["stream"]["interval"] = "4s".into();
    });

    // A second agent archives the same changes to a copy of the repository, in shorter segments.
    std::fs::create_dir(backup.path("second")).unwrap();
    let repository_info = s3.bucket_dir().join("etcd/etcdr.json");
    std::fs::copy(repository_info, backup.path("second/etcdr.json")).unwrap();
    let second_url = format!("file://{}", backup.path("second"));
    let mut other_agent = archiving_agent(&backup, "two", cluster.endpoint());
    other_agent.config["repository"]["url"] = second_url.into();
    other_agent.write_config();
    other_agent.start(&backup);
    wait_until("both archive", || durable_revision(&other_agent).is_some(), || other_agent.log());
    wait_for_archive(&cluster, &agents);
    wait_for_next_flush(&agents[0]);
    wait_for_next_flush(&other_agent);

    s3.stop();
    let first = cluster.revision() + 1;
    wait_until(
        "it waits",
        || {
            cluster.put("/secret", "more");
            !spooled_files(&backup).is_empty()
        },
        || agents[0].log(),
    );
    agents[0].kill();
    let has_segment = || durable_revision(&other_agent) >= Some(first);
    wait_until("a short segment", has_segment, || other_agent.log());
    other_agent.kill();

    let name = format!("{first:020}.seg.zst.age");
    let second_dir = PathBuf::from(backup.path("second"));
    let short_segment =
        files_under(&second_dir).into_iter().find(|key| key.ends_with(&name)).unwrap();
    let destination = s3.bucket_dir().join("etcd").join(&short_segment);
    std::fs::create_dir_all(destination.parent().unwrap()).unwrap();
    std::fs::copy(second_dir.join(&short_segment), destination).unwrap();

    s3.restart();
    agents[0].start(&backup);
    cluster.ctl(&["put", "/secret", "last"]);
    let last = wait_for_archive(&cluster, &agents);
    assert_eq!(timeline_count(&backup), 1, "{}", agents[0].log());

    for revision in [first, last - 1, last] {
        let receipt = restore_exact(&backup, &format!("@r{revision}"), &revision.to_string());
        assert_eq!(reported_hash_kv(&receipt), cluster.hash_kv(revision)[0], "at {revision}");
    }
}

/// These errors persist until an operator fixes them, and no change may be lost in the meantime.
#[test]
#[ignore = "extended: slow"]
fn changes_are_spooled_while_storage_rejects_writes() {
    let s3 = S3Server::start();
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let state = backup.path("state");
    let (cluster, agents) = start_archiving(&mut backup, |config| {
        config["agent"]["state_dir"] = state.into();
    });

    for (status, code) in [(403, "AccessDenied"), (400, "ExpiredToken"), (403, "QuotaExceeded")] {
        let (method, part) = (Some(Method::PUT), "/deltas/");
        s3.quirks.set_rejection(Some(RejectionRule {
            method,
            uri_contains: part,
            status,
            code,
            extra_xml: "",
        }));
        let before = cluster.revision();
        cluster.put("/secret", code);
        wait_until("it waits", || !spooled_files(&backup).is_empty(), || agents[0].log());
        assert!(durable_revision(&agents[0]) <= Some(before), "{code}");
        s3.quirks.set_rejection(None);
        wait_for_archive(&cluster, &agents);
    }
    assert_eq!(timeline_count(&backup), 1, "{}", agents[0].log());
}

/// This happens when a member's host is lost and its agent runs on another host.
#[test]
#[ignore = "extended: slow"]
fn agent_reads_another_member_while_its_own_is_down() {
    let mut backup = BackupFixture::new();
    let mut cluster = Cluster::new(versions::newest(), 3, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    backup.use_cluster(&cluster);
    let mut agents = [archiving_agent(&backup, "one", &cluster.endpoints[0])];
    agents[0].start(&backup);
    wait_until("a history", || durable_revision(&agents[0]).is_some(), || agents[0].log());

    cluster.kill_member(0);
    // Requests fail until the other members have a leader.
    let put = || cluster.ctl_at(&cluster.endpoints[1], &["put", "/a", "2"]).code == 0;
    wait_until("a write is accepted", put, String::new);
    let current_revision = || {
        let output = cluster.ctl_at(&cluster.endpoints[1], &["get", "/a", "-w", "json"]);
        output.json()["header"]["revision"].as_i64()
    };
    wait_until(
        "another member is read",
        || durable_revision(&agents[0]) == current_revision(),
        || agents[0].log(),
    );

    // The agent must return to its own member, because the agents cross-check their members.
    cluster.start_member(0);
    let own_member_id = format!(
        "{:x}",
        cluster.ctl_json(&["endpoint", "status"])[0]["Status"]["header"]["member_id"]
            .as_u64()
            .unwrap()
    );
    let reads_own_member = || {
        cluster.put("/a", "3");
        wait_for_archive(&cluster, &agents);
        let newest = backup.object_path(segment_keys(&backup, "live").last().unwrap());
        String::from_utf8_lossy(&std::fs::read(newest).unwrap()).contains(&own_member_id)
    };
    wait_until("its own member is read again", reads_own_member, || agents[0].log());
    assert_eq!(timeline_count(&backup), 1);
}

#[test]
fn timeline_shows_gap_before_any_later_change() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());

    let put = || (0..5).for_each(|n| cluster.put("/a", n.to_string()));
    put();
    wait_for_archive(&cluster, &agents);
    agents[0].kill();
    put();

    // Snapshot timestamps have a resolution of one second.
    wait_for_next_second();
    cluster.ctl(&["compaction", &cluster.revision().to_string()]);
    agents[0].start(&backup);
    wait_for_archive(&cluster, &agents);

    let periods = backup.run_json(&["timeline"])["periods"].clone();
    let kinds: Vec<_> = periods.as_array().unwrap().iter().map(|period| &period["kind"]).collect();
    assert_eq!(kinds, ["changes", "gap", "snapshot"], "{periods:#}");
}

/// etcd closes an otherwise idle connection after the third keepalive ping that arrives too early.
#[test]
#[ignore = "extended: slow"]
fn configured_keepalive_interval_avoids_the_ping_limit() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    backup.use_cluster(&cluster);

    let start_stream = |keepalive_time: &str| {
        let etcd = json!({ "keepalive_time": keepalive_time });
        let config = json!({ "etcd": etcd, "stream": { "interval": "60s" } });
        std::fs::write(backup.path("etcdr.yaml"), config.to_string()).unwrap();
        backup.spawn(&["stream", "run"])
    };

    let mentions_keepalive = |log: &str| log.contains("etcd.keepalive_time");
    let fast_pings = start_stream("1s");
    wait_until("etcd hangs up", || mentions_keepalive(&fast_pings.log()), || fast_pings.log());
    drop(fast_pings);

    let slow_pings = start_stream("6s");
    std::thread::sleep(Duration::from_secs(30));
    assert!(!slow_pings.log().contains(wording("etcd.connection-lost")), "{}", slow_pings.log());
}

/// etcd reports an invalid auth token in the first response of a watch.
fn watch_refreshes_expired_auth_token(version: &EtcdVersion) {
    let backup = BackupFixture::new();
    let server_args = vec!["--auth-token-ttl=1".to_owned()];
    let dir = PathBuf::from(backup.path(&version.text()));
    let extra = ClusterSettings { server_args, ..ClusterSettings::default() };
    let mut cluster = Cluster::with_settings(version, 1, &dir, extra);
    enable_auth(&mut cluster);

    Runtime::new().unwrap().block_on(async {
        let options_for = |credentials: &str| {
            let mut options = ConnectOptions::new(cluster.endpoint());
            options.user = Some(credentials.to_owned());
            options
        };

        let root = Client::connect(&options_for("root:root-password")).await.unwrap();
        tokio::time::sleep(Duration::from_secs(4)).await;
        root.watch_all(Revision(1)).await.unwrap();

        let anna = Client::connect(&options_for("anna:anna-password")).await.unwrap();
        let error = anna.watch_all(Revision(1)).await.unwrap_err().to_string();
        assert!(
            error.contains(&wording_with("etcd.call-denied", &[&"Watch", &"anna"])),
            "{}: {error}",
            version.text()
        );
    });
}
test_each_version!(watch_refreshes_expired_auth_token);
