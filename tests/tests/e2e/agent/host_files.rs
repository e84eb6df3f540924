//! Tests that agents keep every host's current files in the repository with as few snapshots as
//! possible.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, finished_runs, wait_until};
use etcdr_tests::trees::{read_objects, remove_tree};
use etcdr_tests::versions::newest;
use etcdr_tests::wording::wording;
use serde_json::{Value, json};

/// The time to wait for unwanted snapshots. It spans several checks by every agent, and exceeds the
/// minimum pause between two snapshots.
const QUIET_TIME: Duration = Duration::from_secs(3);

/// Starts an agent that has one host file and a schedule that runs only once during the test.
fn start_agent(backup: &BackupFixture, name: &str, endpoint: &str) -> Agent {
    fs::write(backup.path(&format!("{name}.key")), "first").unwrap();
    let mut agent = Agent::new(backup, name, endpoint, "@yearly");
    agent.config["files"] = json!([backup.path(&format!("{name}.key"))]);
    agent.config["agent"]["takeover"] = "1s".into();
    agent.write_config();
    agent.start(backup);
    agent
}

/// Returns the IDs of the snapshots that contain the files of `host`, newest first.
fn snapshots_with_host_files(backup: &BackupFixture, host: &str) -> Vec<String> {
    let texts = read_objects(&backup.object_path("default/manifests")).into_values();
    let manifests = texts.filter_map(|text| serde_json::from_slice::<Value>(&text).ok());
    let host_manifests = manifests.filter(|manifest| manifest["files"]["host"] == host);

    let mut ids: Vec<_> =
        host_manifests.map(|manifest| manifest["id"].as_str().unwrap().to_owned()).collect();
    ids.sort_by(|a, b| b.cmp(a));
    ids
}

/// Exports the host files of snapshot `id` and returns the contents of the file of `host`.
fn export_host_file(backup: &BackupFixture, id: &str, host: &str) -> String {
    let export_dir = backup.path(&format!("export-{id}"));
    let _ = remove_tree(&export_dir);
    backup.run(&["snapshot", "export", id, "--files", &export_dir]).assert_ok();
    fs::read_to_string(format!("{export_dir}{}", backup.path(&format!("{host}.key")))).unwrap()
}

#[test]
#[ignore = "extended: three agents"]
fn every_host_is_saved_after_start_after_a_change_and_after_a_deletion() {
    let backup = BackupFixture::new();
    let cluster = Cluster::new(newest(), 3, &backup.dir().join("live"));
    let hosts = ["cp1", "cp2", "cp3"];
    let start = |(host, endpoint): (&str, &String)| start_agent(&backup, host, endpoint);
    let mut agents: Vec<_> = hosts.into_iter().zip(&cluster.endpoints).map(start).collect();
    let counts = || hosts.map(|host| snapshots_with_host_files(&backup, host).len());
    let describe_counts = || format!("{:?}", counts());

    wait_until("every host is saved", || !counts().contains(&0), describe_counts);
    // A snapshot taken for host files can also satisfy an overdue run, so only the lock shows this.
    wait_until("the tick is done", || finished_runs(&backup, "often") > 0, describe_counts);
    sleep(QUIET_TIME);
    let initial_counts = counts();
    assert!(
        initial_counts.iter().sum::<usize>() <= 4,
        "one for each host, and the tick: {initial_counts:?}"
    );

    agents[2].start(&backup);
    fs::write(backup.path("cp2.key"), "second").unwrap();
    wait_until("the change is saved", || counts()[1] > initial_counts[1], describe_counts);
    sleep(QUIET_TIME);
    assert_eq!(
        counts(),
        [initial_counts[0], initial_counts[1] + 1, initial_counts[2]],
        "a restart causes no snapshot"
    );
    assert_eq!(
        export_host_file(&backup, &snapshots_with_host_files(&backup, "cp2")[0], "cp2"),
        "second"
    );

    // A dead host cannot save its files again.
    agents[1].kill();
    let of_dead_host = snapshots_with_host_files(&backup, "cp2").remove(0);
    for id in snapshots_with_host_files(&backup, "cp3") {
        backup.run(&["snapshot", "delete", &id, "--yes", "--force"]).assert_ok();
    }
    wait_until("the host is saved again", || counts()[2] == 1, describe_counts);

    let prune = ["prune", "--keep-last", "1", "--max-total-size", "1", "--grace", "1h"];
    backup.run(&prune).assert_ok();
    assert_eq!(counts(), [1, 1, 1]);
    backup.run(&["snapshot", "delete", &of_dead_host, "--yes"]).assert_code(1);
    assert_eq!(export_host_file(&backup, &of_dead_host, "cp2"), "second");
    assert_eq!(
        export_host_file(&backup, &snapshots_with_host_files(&backup, "cp3")[0], "cp3"),
        "first"
    );
}

#[test]
#[ignore = "extended: observes a period without snapshots"]
fn constantly_changing_or_unsavable_files_cause_no_flood_of_snapshots() {
    let changing = BackupFixture::new();
    let mut unencrypted = BackupFixture::new();
    unencrypted.repository = format!("file://{}", unencrypted.path("plain"));
    unencrypted.set_env("ETCDR_REPOSITORY", &unencrypted.repository.clone());
    unencrypted.run(&["init", "--no-encryption", "--warnings-ok"]).assert_ok();
    let cluster = Cluster::new(newest(), 1, &changing.dir().join("live"));
    let start = Instant::now();
    let agents =
        [&changing, &unencrypted].map(|backup| start_agent(backup, "cp1", cluster.endpoint()));

    while start.elapsed() < Duration::from_secs(12) {
        fs::write(changing.path("cp1.key"), format!("{:?}", start.elapsed())).unwrap();
        sleep(Duration::from_millis(50));
    }

    agents[0].wait_for_log(wording("log.snapshot-for-host-files"));
    wait_until("the tick is done", || finished_runs(&unencrypted, "often") > 0, || agents[1].log());

    let extra_snapshots = agents
        .each_ref()
        .map(|agent| agent.log().matches(wording("log.snapshot-for-host-files")).count());
    // Pauses of 2, 4 and 8 s allow three snapshots in 12 s, and more if the test was delayed.
    let max_snapshots = usize::try_from((start.elapsed().as_secs() + 2).ilog2()).unwrap();
    assert!(extra_snapshots[0] <= max_snapshots, "{}", agents[0].log());
    assert_eq!(extra_snapshots[1], 0, "{}", agents[1].log());
    assert_eq!(unencrypted.snapshot_ids().len(), 1);
}
