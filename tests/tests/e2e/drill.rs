//! Tests that `etcdr drill` verifies what it reports, detects injected defects, and cleans up. A
//! drill that cannot run must never report the backup as bad.

mod reports;
mod saved_files;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use etcdr_tests::backup::{BackupFixture, assert_matches_schema};
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::wait_until;
use etcdr_tests::process::{BackgroundProcess, run_long_job};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions::{self, EtcdVersion};
use etcdr_tests::wording::wording;
use etcdr_tests::{rounds, test_each_version, workload};
use serde_json::{Value, json};

/// Creates a repository with one snapshot from `version`, and makes drills use that etcd version.
fn backup_for_drills(version: &EtcdVersion) -> BackupFixture {
    let mut backup = BackupFixture::new();
    backup.set_env("ETCD_BIN_DIR", &version.dir.display().to_string());
    let source = SourceSnapshot::for_version(version);
    backup.run(&["snapshot", "import", &source.file.display().to_string()]).assert_ok();
    backup
}

/// Returns the leftovers of drills: sandbox directories, and the working directories of processes
/// that are still running in a sandbox.
fn leftovers(backup: &BackupFixture) -> Vec<String> {
    let pids = Path::new("/proc").read_dir().unwrap().flatten();
    let working_dirs = pids.filter_map(|pid| std::fs::read_link(pid.path().join("cwd")).ok());
    let is_in_sandbox = |path: &PathBuf| {
        let text = path.display().to_string();
        path.starts_with(backup.dir()) && text.contains("etcdr-drill-")
    };
    let dirs = backup.dir().read_dir().unwrap().flatten().map(|entry| entry.path());
    working_dirs.chain(dirs).filter(is_in_sandbox).map(|path| path.display().to_string()).collect()
}

#[track_caller]
fn assert_nothing_left(backup: &BackupFixture) {
    let describe = || format!("{:?}", leftovers(backup));
    wait_until("nothing is left", || leftovers(backup).is_empty(), describe);
}

/// Starts a drill with three members, and waits until it has something to clean up or has exited.
fn start_drill(backup: &BackupFixture) -> BackgroundProcess {
    let mut drill = backup.spawn(&["drill", "--members", "3"]);
    let has_started = || !leftovers(backup).is_empty() || !drill.is_running();
    wait_until("the drill has a sandbox", has_started, String::new);
    drill
}

/// Returns the name and outcome of each check in the first scenario.
fn check_outcomes(report: &Value) -> Vec<(String, String)> {
    let checks = report["scenarios"][0]["checks"].as_array().expect("checks");
    let text = |value: &Value| value.as_str().expect("text").to_owned();
    checks.iter().map(|check| (text(&check["name"]), text(&check["outcome"]))).collect()
}

fn drill_passes_with_one_and_three_members(version: &EtcdVersion) {
    let backup = backup_for_drills(version);
    for members in ["1", "3"] {
        let report = backup.run_json(&["drill", "--members", members]);
        assert_eq!(report["verdict"], "proven", "{report:#}");
        let scenario = &report["scenarios"][0];
        assert_eq!(scenario["etcd_version"], version.text());
        assert!(scenario["rto_seconds"].as_f64().unwrap() > 0.0, "{scenario}");

        let outcomes = check_outcomes(&report);
        assert!(outcomes.iter().any(|(name, _)| name == "hashkv.members"), "{outcomes:?}");
        assert_eq!(outcomes.iter().any(|(name, _)| name == "failover"), members == "3");
        assert_nothing_left(&backup);
    }
}
test_each_version!(drill_passes_with_one_and_three_members);

/// etcd answers the save's HashKV from its cache, for the previous compact revision.
fn drill_passes_for_an_idle_cluster_that_is_compacted(version: &EtcdVersion) {
    let mut backup = BackupFixture::new();
    backup.set_env("ETCD_BIN_DIR", &version.dir.display().to_string());
    let cluster = Cluster::new(version, 1, &backup.dir().join("live"));
    backup.use_cluster(&cluster);
    for value in ["1", "2", "3"] {
        cluster.put("/a", value);
    }
    cluster.ctl(&["compaction", "--physical", "4"]);
    backup.save();

    // etcdctl warns about variables that it does not know.
    let probe = format!("test -z \"$({} get /b 2>&1)\"", version.tool("etcdctl").display());
    let report = backup.run_json(&["drill", "--exec", &probe]);
    assert_eq!(report["verdict"], "proven", "{report:#}");
}
test_each_version!(drill_passes_for_an_idle_cluster_that_is_compacted);

/// Starts a cluster with every kind of data that a drill compares (keys, a lease and
/// authentication), and saves two snapshots of it. Drills can use every installed etcd version.
fn populated_cluster_with_snapshots(version: &EtcdVersion) -> (BackupFixture, Cluster) {
    let mut backup = BackupFixture::new();
    let mut cluster = Cluster::new(version, 1, &PathBuf::from(backup.path("live")));
    for number in 0..5 {
        let key = format!("/registry/pods/default/pod-{number}");
        let value = format!("{{\"kind\":\"Pod\",\"apiVersion\":\"v1\",\"spec\":{number}}}");
        cluster.put(&key, &value);
    }
    cluster.ctl(&["lease", "grant", "3600"]);
    workload::enable_auth(&mut cluster);

    backup.use_cluster(&cluster);
    backup.save();
    cluster.ctl(&[
        "put",
        "/registry/pods/default/later",
        "{\"kind\":\"Pod\",\"apiVersion\":\"v1\"}",
    ]);
    backup.run(&["snapshot", "save", "--agreement", "full"]).assert_ok();

    let etcd_dirs: Vec<_> =
        versions::versions().iter().map(|version| version.dir.display().to_string()).collect();
    backup.set_env("ETCD_BIN_DIR", &etcd_dirs.join(":"));
    (backup, cluster)
}

#[test]
#[ignore = "extended: needs several etcd versions"]
fn each_injected_defect_is_detected_by_its_intended_check() {
    // Use the oldest version, so that there is a newer one to upgrade to.
    let (backup, _cluster) = populated_cluster_with_snapshots(&versions::versions()[0]);
    let mut drills = backup.command(&["drill", "--break", "all", "--output", "json"]);
    let report = run_long_job(&mut drills).assert_ok().json();
    assert_matches_schema(&report);

    let defects = report["defects"].as_array().expect("defects");
    let undetected: Vec<_> = defects.iter().filter(|defect| defect["outcome"] != "found").collect();
    assert!(undetected.is_empty(), "{undetected:#?}");
    assert_eq!(report["ok"], true);
    assert_nothing_left(&backup);
}

#[test]
#[ignore = "extended: slow"]
fn injected_defects_are_detected_if_etcd_starts_slowly() {
    let mut backup = backup_for_drills(versions::newest());
    let etcd = versions::newest().tool("etcd");
    let script = format!(
        "#!/bin/sh\ncase $* in *--data-dir*) sleep 3; esac\nexec '{}' \"$@\"\n",
        etcd.display()
    );
    std::fs::write(backup.path("etcd"), script).unwrap();
    std::fs::set_permissions(backup.path("etcd"), Permissions::from_mode(0o755)).unwrap();
    backup.set_env("ETCD_BIN_DIR", &backup.path(""));

    for defect in ["etcd-hangs", "log-damaged", "time-limit"] {
        let report = backup.run_json(&["drill", "--break", defect]);
        assert_eq!(report["defects"][0]["outcome"], "found", "{report:#}");
        assert_nothing_left(&backup);
    }
}

#[test]
#[ignore = "extended: slow"]
fn disaster_scenarios_pass() {
    let (backup, _cluster) = populated_cluster_with_snapshots(versions::newest());
    let scenarios = "member-loss,quorum-loss,lost-config,old-version,corrupt-latest,lost-key";
    let report = backup.run_json(&["drill", "--scenario", scenarios, "--fallback", "--kubernetes"]);
    for scenario in report["scenarios"].as_array().expect("scenarios") {
        assert_eq!(scenario["verdict"], "proven", "{scenario:#}");
    }

    let commands = report["scenarios"][0]["commands"].to_string();
    for command in ["member remove", "member add c --learner", "--initial-cluster-state=existing"] {
        assert!(commands.contains(command), "{command} is not in {commands}");
    }

    // The drill queries only the status of the live cluster, to measure how far ahead it is.
    assert!(report["scenarios"][1]["rpo"]["revisions_behind"].is_number(), "{report:#}");
    assert_nothing_left(&backup);
}

#[test]
#[ignore = "extended: needs several etcd versions"]
fn store_loss_and_upgrade_scenarios_pass() {
    let (backup, _cluster) = populated_cluster_with_snapshots(&versions::versions()[0]);
    let replica_url = format!("file://{}", backup.path("copy"));
    let config = json!({ "repositories": [{ "name": "copy", "url": replica_url }] });
    std::fs::write(backup.path("etcdr.yaml"), config.to_string()).unwrap();
    backup.run(&["init", "--repository", "copy", "--recipient", &backup.recipient()]).assert_ok();
    backup.run(&["copy", "--all", "--to", "copy"]).assert_ok();

    let report = backup.run_json(&["drill", "--scenario", "store-loss,new-version"]);
    for scenario in report["scenarios"].as_array().expect("scenarios") {
        assert_eq!(scenario["verdict"], "proven", "{scenario:#}");
    }

    let commands = report["scenarios"][0]["commands"].to_string();
    assert!(commands.contains("--repository copy"), "{commands}");

    // An upgrade cannot skip a minor version.
    let [saved, _, .., later] = versions::versions() else { return };
    if later.number.1 > saved.number.1 + 1 {
        let dirs =
            [saved, later].map(|version| format!("--etcd-bin-dir={}", version.dir.display()));
        backup.run(&["drill", "--scenario", "new-version", &dirs[0], &dirs[1]]).assert_code(1);
    }
    assert_nothing_left(&backup);
}

#[test]
#[ignore = "extended: slow"]
fn drill_passes_when_a_lease_expires_during_it() {
    let (mut backup, mut cluster) = populated_cluster_with_snapshots(versions::newest());
    let granted = cluster.ctl(&["lease", "grant", "2"]);
    let lease = granted.split_whitespace().nth(1).unwrap();
    cluster.ctl(&["put", "/short", "x", &format!("--lease={lease}")]);
    backup.save();
    cluster.kill();
    backup.unset_env("ETCDCTL_ENDPOINTS");

    let report = backup.run_json(&["drill", "--members", "3", "--exec", "sleep 5"]);
    assert_eq!(report["verdict"], "proven", "{report:#}");
}

#[test]
fn drill_that_cannot_run_is_inconclusive() {
    let mut backup = backup_for_drills(versions::newest());
    let dir_without_etcd = backup.path("keys");
    let sandbox = backup.path("other");
    std::fs::create_dir_all(format!("{sandbox}/member/snap")).unwrap();

    // Choose a version that is not in `ETCD_BIN_DIR`.
    let missing_version = if versions::newest().number.1 == 7 { "3.6" } else { "3.7" };
    let cases: [(&[&str], i32, &str); 6] = [
        (&["--etcd-bin-dir", &dir_without_etcd], 1, wording("drill.no-etcd")),
        (&["--target-version", missing_version], 1, &format!("etcd {missing_version}")),
        (&["--max-size", "1KiB"], 1, "--max-size"),
        (&["--sandbox", &sandbox], 1, wording("drill.sandbox-in-data-dir")),
        (&["@2001-01-01T00:00:00Z"], 21, wording("snapshot.none")),
        (&["--max-time", "1s"], 1, "--max-time"),
    ];

    for (flags, code, expected) in cases {
        let output = backup.run(&[&["drill"], flags].concat()).assert_code(code);
        let text = format!("{}{}", output.stdout_text(), output.stderr);
        assert!(text.contains(expected), "{flags:?}: {text}");
        assert!(text.contains(wording("drill.inconclusive")), "{flags:?}: {text}");
        assert_nothing_left(&backup);
    }

    backup.unset_env("ETCDR_IDENTITY");
    backup.run(&["drill"]).assert_code(12);
    backup.set_env("ETCDR_REPOSITORY", &format!("file://{dir_without_etcd}"));
    backup.run(&["drill"]).assert_code(10).assert_stderr(wording("drill.inconclusive"));
}

#[test]
fn concurrent_drills_do_not_interfere() {
    let backup = backup_for_drills(versions::newest());
    let mut background_drill = backup.spawn(&["drill", "--members", "3"]);
    for _ in 0..2 {
        assert_eq!(backup.run_json(&["drill"])["verdict"], "proven");
    }
    assert_eq!(background_drill.wait(), 0, "{}", background_drill.log());
    assert_nothing_left(&backup);
}

#[test]
#[ignore = "extended: slow"]
fn corrupt_newest_snapshot_is_skipped_only_with_fallback() {
    let (backup, _cluster) = populated_cluster_with_snapshots(versions::newest());
    let newest = backup.snapshot_ids().into_iter().next().unwrap();
    let image = backup
        .object_keys()
        .into_iter()
        .find(|key| key.contains(&newest) && key.contains("images"));
    let file = backup.object_path(&image.unwrap());
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&file, bytes).unwrap();

    backup.run(&["drill"]).assert_code(20);
    let report = backup.run_json(&["drill", "--fallback"]);
    assert_eq!(report["verdict"], "proven_with_warnings", "{report:#}");

    let dir = backup.path("restored");
    backup.run(&["restore", "latest", "--data-dir", &dir]).assert_code(20);
    assert!(!Path::new(&dir).exists());
    let output =
        backup.run(&["restore", "latest", "--data-dir", &dir, "--fallback"]).assert_code(3);
    assert!(
        output.stderr.contains(&newest)
            && output.stderr.contains(wording("drill.snapshot-skipped")),
        "{}",
        output.stderr
    );
    assert!(Path::new(&dir).join("member/snap/db").exists());
}

#[test]
#[ignore = "extended: randomized loop"]
fn next_drill_cleans_up_after_a_killed_drill() {
    let backup = backup_for_drills(versions::newest());
    let mut rng = workload::Rng(7);
    let mut kills_with_leftovers = 0;
    for round in 0..rounds(4) {
        let mut drill = start_drill(&backup);
        std::thread::sleep(Duration::from_millis(rng.below(4000) as u64));
        drill.kill();
        kills_with_leftovers += usize::from(!leftovers(&backup).is_empty());

        // Alternate between `--clean`, which only cleans up, and a full drill.
        match round % 2 {
            0 => drop(backup.run(&["drill", "--clean"]).assert_ok()),
            _ => drop(backup.run_json(&["drill"])),
        }
        assert_nothing_left(&backup);
    }
    assert!(kills_with_leftovers > 0, "it was never killed while it had something to clean up");
}

#[test]
fn interrupted_drill_cleans_up() {
    let backup = backup_for_drills(versions::newest());
    for delay_ms in [0, 1000] {
        let mut drill = start_drill(&backup);
        std::thread::sleep(Duration::from_millis(delay_ms));
        if drill.is_running() {
            drill.signal("INT");
        }
        let code = drill.wait();
        assert!(matches!(code, 0 | 130), "{code}: {}", drill.log());
        assert_nothing_left(&backup);
    }
}
