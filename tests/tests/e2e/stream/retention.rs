//! Retention of the change archive. Pruning never deletes a snapshot that archived changes need,
//! and a wrong clock does not make changes expire.

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::wait_until;
use etcdr_tests::process::{CommandOutput, command, run_to_exit};
use etcdr_tests::wording::wording;
use etcdr_tests::{clock, versions};

use super::{
    archiving_agent, durable_revision, mark_point_in_time, restore_exact, segment_keys,
    start_archiving, wait_for_archive,
};
use crate::reported_hash_kv;

/// Runs commands with a clock that is some days ahead.
pub(crate) struct FutureClock {
    /// The name and value of the environment variable that shifts the clock.
    clock_env: (String, String),
    days: i64,
}

impl FutureClock {
    pub(crate) fn new(backup: &BackupFixture, days: i64) -> Self {
        Self {
            clock_env: clock::shifted_clock_env(Path::new(&backup.path("")), days * 86400),
            days,
        }
    }

    pub(crate) fn run(&self, backup: &BackupFixture, args: &[&str]) -> CommandOutput {
        run_to_exit(backup.command(args).env(&self.clock_env.0, &self.clock_env.1), &[])
    }

    /// Takes a snapshot at the shifted time, and returns its ID.
    pub(crate) fn save(&self, backup: &BackupFixture) -> String {
        self.run_and_redate(backup, &["snapshot", "save"]).stdout_text().trim().to_owned()
    }

    /// Runs a command, and shifts the modification time of the objects that it creates.
    fn run_and_redate(&self, backup: &BackupFixture, args: &[&str]) -> CommandOutput {
        let before = backup.object_keys();
        let output = self.run(backup, args).assert_ok();
        for key in backup.object_keys().iter().filter(|key| !before.contains(key)) {
            let mut touch = command("touch");
            touch.args(["-d", &format!("{} days", self.days)]).arg(backup.object_path(key));
            run_to_exit(&mut touch, &[]).assert_ok();
        }
        output
    }
}

#[test]
fn folded_point_survives_pruning_until_it_is_released() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    cluster.put("/a", "evidence");
    let point = format!("@r{}", cluster.revision());
    cluster.put("/a", "later");
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let report = backup.run_json(&["stream", "fold", &point]);
    assert!(report["held"].is_string(), "{report}");
    let id = report["manifest"]["id"].as_str().unwrap().to_owned();
    FutureClock::new(&backup, 1).save(&backup);
    let survives_prune = || {
        FutureClock::new(&backup, 1).run(&backup, &["prune", "--keep-last", "1"]).assert_ok();
        backup.snapshot_ids().contains(&id)
    };

    assert!(survives_prune());
    backup.run(&["snapshot", "hold", &id, "--release"]).assert_ok();
    assert!(!survives_prune());
}

/// A function that creates a snapshot that is newer than the changes but cannot be their base.
type CreateNewerSnapshot = fn(&BackupFixture, &FutureClock);

#[test]
#[ignore = "extended: slow"]
fn prune_keeps_archive_base_despite_newer_unusable_snapshot() {
    let cases: [(&str, CreateNewerSnapshot); 3] = [
        ("folded", |backup, later| {
            let id = later.run_and_redate(backup, &["stream", "fold", "now"]).stdout_text();
            backup.run(&["snapshot", "hold", id.trim(), "--release"]).assert_ok();
        }),
        ("imported", |backup, later| {
            let file = backup.path("old.db");
            backup.run(&["snapshot", "export", "latest", &file, "--snapshot-only"]).assert_ok();
            later.run_and_redate(backup, &["snapshot", "import", &file]);
        }),
        ("damaged", |backup, later| {
            let id = later.save(backup);
            let is_snapshot_data = |key: &String| !key.contains("/manifests/") && key.contains(&id);
            let image = backup
                .object_path(&backup.object_keys().into_iter().find(is_snapshot_data).unwrap());
            let mut bytes = std::fs::read(&image).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            std::fs::write(&image, bytes).unwrap();
            later.run(backup, &["audit", "--level", "object"]).assert_code(20);
        }),
    ];
    for (name, create_newer_snapshot) in cases {
        let mut backup = BackupFixture::new();
        let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
        (0..5).for_each(|n| cluster.put("/a", n.to_string()));
        let last = wait_for_archive(&cluster, &agents);
        agents[0].kill();

        let live_hash = cluster.hash_kv(last)[0];
        let short_segments = segment_keys(&backup, "live");
        let later = FutureClock::new(&backup, 30);
        let prune = || later.run(&backup, &["prune", "--keep-last", "1"]);

        // Nothing has been stored since, so the changes might look old only due to a wrong clock.
        prune();
        create_newer_snapshot(&backup, &later);
        prune();
        assert_eq!(segment_keys(&backup, "live"), short_segments, "{name}");
        let receipt = restore_exact(&backup, &format!("@r{last}"), "there");
        assert_eq!(reported_hash_kv(&receipt), live_hash, "{name}");

        // A snapshot taken from a member supersedes the changes, which expire a week later.
        later.save(&backup);
        let later = FutureClock::new(&backup, 60);
        later.save(&backup);
        later.run(&backup, &["prune", "--keep-last", "1"]);
        assert_eq!(segment_keys(&backup, "live"), Vec::<String>::new(), "{name}");

        // The former base snapshot must not be reported as a hold that has gone missing.
        let later = FutureClock::new(&backup, 61);
        later.save(&backup);
        let output = later.run(&backup, &["prune", "--keep-last", "1"]);
        assert!(!output.stderr.contains(wording("prune.hold-missing")), "{}", output.stderr);
    }
}

#[test]
fn now_resolves_to_new_cluster_despite_fast_clock_of_lost_cluster() {
    let mut backup = BackupFixture::new();
    let (variable, library) = clock::shifted_clock_env(Path::new(&backup.path("")), 2 * 3600);
    backup.set_env(&variable, &library);
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    (0..5).for_each(|n| cluster.put("/a", n.to_string()));
    wait_for_archive(&cluster, &agents);
    agents[0].kill();
    drop(cluster);
    backup.unset_env(&variable);

    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("new")));
    let mut agents = [archiving_agent(&backup, "new", cluster.endpoint())];
    agents[0].start(&backup);
    wait_until("a history", || durable_revision(&agents[0]).is_some(), || agents[0].log());
    cluster.ctl(&["put", "/new", "1"]);
    let last = wait_for_archive(&cluster, &agents);

    let receipt = super::restore_despite_alarm(&backup, "now", "now");
    assert_eq!(receipt["plan"]["revision"], last);
    assert_eq!(reported_hash_kv(&receipt), cluster.hash_kv(last)[0]);
}

#[test]
fn lost_timeline_record_is_rebuilt_despite_older_and_imported_snapshots() {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    backup.use_cluster(&cluster);
    cluster.ctl(&["put", "/a", "1"]);
    backup.run(&["snapshot", "save", &backup.path("old.db")]).assert_ok();
    cluster.ctl(&["put", "/a", "2"]);

    let mut agents = [archiving_agent(&backup, "one", cluster.endpoint())];
    agents[0].start(&backup);
    wait_until("a history", || durable_revision(&agents[0]).is_some(), || agents[0].log());
    backup.run(&["snapshot", "import", &backup.path("old.db")]).assert_ok();
    (0..3).for_each(|n| cluster.put("/b", n.to_string()));
    let last = wait_for_archive(&cluster, &agents);
    let live_hash = cluster.hash_kv(last - 1)[0];
    agents[0].kill();

    let is_record = |key: &String| key.contains("/deltas/histories/");
    let record = backup.object_keys().into_iter().find(is_record).unwrap();
    let original_record = std::fs::read(backup.object_path(&record)).unwrap();
    std::fs::remove_file(backup.object_path(&record)).unwrap();
    let receipt = restore_exact(&backup, &format!("@r{}", last - 1), "without");
    assert_eq!(reported_hash_kv(&receipt), live_hash);

    // Earlier versions did not record the start of the timeline in each segment.
    super::stored_segments::remove_timeline_origins(&backup);
    let receipt = restore_exact(&backup, &format!("@r{}", last - 1), "guessed");
    assert_eq!(reported_hash_kv(&receipt), live_hash);

    // The agent writes the same record again, and continues the same timeline.
    agents[0].start(&backup);
    cluster.ctl(&["put", "/b", "last"]);
    wait_for_archive(&cluster, &agents);
    let base =
        |json: &[u8]| serde_json::from_slice::<serde_json::Value>(json).unwrap()["base"].clone();
    let records: Vec<_> = backup.object_keys().into_iter().filter(is_record).collect();
    assert_eq!(records, std::slice::from_ref(&record));
    assert_eq!(base(&std::fs::read(backup.object_path(&record)).unwrap()), base(&original_record));
}

/// A suspended agent reads the changes only after it resumes, so their timestamps are too late.
#[test]
#[ignore = "extended: slow"]
fn changes_made_while_agent_was_suspended_are_marked_late() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    cluster.ctl(&["put", "/a", "first"]);
    wait_for_archive(&cluster, &agents);

    agents[0].process().signal("STOP");
    cluster.ctl(&["put", "/a", "unseen"]);
    let point_in_time = mark_point_in_time();
    sleep(Duration::from_secs(6));
    agents[0].process().signal("CONT");
    let last = wait_for_archive(&cluster, &agents);

    let flags = ["--data-dir", &backup.path("d"), "--name", "m0", "--dry-run"];
    let output = backup.run(&[&["restore", &point_in_time, "-o", "json"], &flags[..]].concat());
    output.assert_notice("pitr.next_change_late");

    let history = backup.run_json(&["stream", "history", "/a"]);
    let changes = history["changes"].as_array().unwrap();
    let is_late = |revision: i64| {
        changes.iter().find(|change| change["revision"] == revision).unwrap()["late"] == true
    };
    assert!(is_late(last) && !is_late(last - 1), "{history:#}");
}

/// The restored cluster has a snapshot, but no agent archives its changes yet.
#[test]
fn now_resolves_to_snapshot_of_newer_unarchived_cluster() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    (0..5).for_each(|n| cluster.put("/a", n.to_string()));
    wait_for_archive(&cluster, &agents);
    agents[0].kill();
    drop(cluster);

    let next = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("next")));
    backup.use_cluster(&next);
    (0..9).for_each(|n| next.put("/b", n.to_string()));
    let id = backup.save();

    let receipt = restore_exact(&backup, "now", "now");
    assert_eq!(receipt["plan"]["source"], id.as_str(), "{receipt:#}");
}

#[test]
fn fallback_restores_up_to_corrupt_segment() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    cluster.ctl(&["put", "/a", "1"]);
    let intact_revision = wait_for_archive(&cluster, &agents);
    let live_hash = cluster.hash_kv(intact_revision)[0];
    cluster.ctl(&["put", "/a", "2"]);
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let file = backup.object_path(segment_keys(&backup, "live").last().unwrap());
    let mut bytes = std::fs::read(&file).unwrap();
    let offset = bytes.len() - 40;
    bytes[offset] ^= 1;
    std::fs::write(&file, bytes).unwrap();

    let flags = ["--data-dir", &backup.path("d"), "--name", "m0", "--bump-revision", "0"];
    backup.run(&[&["restore", "now"], &flags[..]].concat()).assert_code(20);
    let args = [&["restore", "now", "--fallback", "--output", "json"], &flags[..]].concat();
    let receipt = backup.run(&args).assert_code(3).json();
    assert_eq!(
        (receipt["plan"]["revision"].as_i64(), reported_hash_kv(&receipt)),
        (Some(intact_revision), live_hash)
    );
}

#[test]
fn fallback_restores_up_to_missing_segment() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    let mut hashes = Vec::new();
    for value in ["1", "2", "3"] {
        cluster.put("/a", value);
        let last = wait_for_archive(&cluster, &agents);
        hashes.push((last, cluster.hash_kv(last)[0]));
    }

    agents[0].kill();
    std::fs::remove_file(backup.object_path(&segment_keys(&backup, "live")[1])).unwrap();
    let flags = ["--data-dir", &backup.path("d"), "--name", "m0", "--bump-revision", "0"];
    backup.run(&[&["restore", "now"], &flags[..]].concat()).assert_code(21);
    backup
        .run(&["stream", "status"])
        .assert_code(3)
        .assert_stderr(wording("stream.not-restorable"));

    let args = [&["restore", "now", "--fallback", "--output", "json"], &flags[..]].concat();
    let receipt =
        backup.run(&args).assert_code(3).assert_notice("fallback.earlier_revision").json();
    let (revision, hash) = hashes[0];
    assert_eq!(
        (receipt["plan"]["revision"].as_i64(), reported_hash_kv(&receipt)),
        (Some(revision), hash)
    );
}

/// etcd was started on an empty data directory, and the agent continued to archive it.
#[test]
fn an_empty_cluster_does_not_hide_the_lost_one() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    (0..5).for_each(|n| cluster.put("/a", n.to_string()));
    let last = wait_for_archive(&cluster, &agents);
    let live_hash = cluster.hash_kv(last)[0];
    agents[0].kill();
    drop(cluster);

    let empty = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("empty")));
    let mut agents = [archiving_agent(&backup, "one", empty.endpoint())];
    agents[0].start(&backup);
    wait_until("a history", || durable_revision(&agents[0]).is_some(), || agents[0].log());

    let flags = ["--data-dir", &backup.path("d"), "--name", "m0"];
    let restore = |name: &str| backup.run(&[&["restore", name, "--dry-run"], &flags[..]].concat());
    backup.run(&["verify", "now"]).assert_code(3).assert_stderr(wording("pitr.unrelated-cluster"));
    let lost_source = crate::offered_names(&backup, "now").remove(0);
    let receipt = restore_exact(&backup, &lost_source, "lost");
    assert_eq!(reported_hash_kv(&receipt), live_hash, "{lost_source}");

    let lost_id = lost_source.rsplit(['@', '-']).nth(1).unwrap().trim_start_matches('0');
    let name = format!("@r{last}@{lost_id}");
    let refusal = restore(&format!("@r{last}")).assert_code(21).assert_stderr(&name);
    // The name of a timeline has the cluster ID with its leading zeros, which etcd omits.
    refusal.assert_stderr(&format!("`@r{last}@{lost_id:0>16}-0000`"));
    assert_eq!(reported_hash_kv(&restore_exact(&backup, &name, "revision")), live_hash);
}

/// A missing segment must not make the changes after it unrestorable too.
#[test]
fn prune_keeps_snapshot_needed_after_missing_segment() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    let put = |times| (0..times).for_each(|n| cluster.put("/a", n.to_string()));

    put(2);
    wait_for_archive(&cluster, &agents);
    let before = segment_keys(&backup, "live");
    put(2);
    wait_for_archive(&cluster, &agents);
    let lost_segment =
        segment_keys(&backup, "live").into_iter().find(|key| !before.contains(key)).unwrap();

    let middle_id = backup.save();
    put(2);
    let later_revision = wait_for_archive(&cluster, &agents);
    let live_hash = cluster.hash_kv(later_revision)[0];
    put(2);
    let last = wait_for_archive(&cluster, &agents);
    agents[0].kill();

    std::fs::remove_file(backup.object_path(&lost_segment)).unwrap();
    cluster.ctl(&["compaction", &last.to_string()]);
    backup.save();
    backup.save();

    let prune_actions = |args: &[&str]| {
        let report = backup.run_json(&[&["prune", "--keep-last", "1"], args].concat());
        let snapshots = report["snapshots"].as_array().unwrap().clone();
        snapshots
            .into_iter()
            .map(|snapshot| (snapshot["id"].clone(), snapshot["action"].clone()))
            .collect::<Vec<_>>()
    };
    assert_eq!(prune_actions(&["--dry-run"]), prune_actions(&[]));
    assert!(backup.snapshot_ids().contains(&middle_id), "{:?}", backup.snapshot_ids());
    assert_eq!(
        reported_hash_kv(&restore_exact(&backup, &format!("@r{later_revision}"), "seen")),
        live_hash
    );
}

#[test]
fn release_leaves_the_hold_that_the_archive_placed() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    let base = backup.snapshot_ids().remove(0);
    let hold = backup.object_path(&format!("default/holds/{base}.json"));
    let before = std::fs::read(&hold).unwrap();
    backup.run(&["snapshot", "hold", &base, "--release"]).assert_code(3);
    assert_eq!(std::fs::read(&hold).unwrap(), before);
}
