//! The choice of the latest snapshot, and the related warnings, with two etcd clusters under one
//! cluster name, a restored cluster, a wrong clock, or imported files.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use etcdr_backup::save::{self, AgreementPolicy, AlwaysCommit, SaveRequest};
use etcdr_node::ConnectOptions;
use etcdr_platform::collection::FileSelection;
use etcdr_repository::{Location, Repository, SealOptions, StoreOptions};
use etcdr_schemas::config::AgreementConfig;
use etcdr_schemas::{NoProgress, Progress};
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::clock::wait_for_next_second;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions;
use etcdr_tests::wording::{wording, wording_with};
use serde_json::Value;

use crate::{boot_restored, one_member_layout, restore};

const DAY_SECONDS: i64 = 86_400;

/// Starts a single-member cluster that contains the key `/in/{name}`.
fn start_cluster(backup: &BackupFixture, name: &str) -> Cluster {
    let dir = PathBuf::from(backup.path(name));
    let cluster = Cluster::new(versions::newest(), 1, &dir);
    cluster.put(&format!("/in/{name}"), "1");
    cluster
}

/// Saves a snapshot of `cluster`, and returns the command's stderr and exit code.
fn save(backup: &mut BackupFixture, cluster: &Cluster) -> (String, i32) {
    // Snapshot IDs are ordered with a resolution of one second.
    wait_for_next_second();
    backup.use_cluster(cluster);
    let output = backup.run(&["snapshot", "save"]);
    (output.stderr.clone(), output.code)
}

/// Saves a snapshot with a clock that is `seconds` ahead (behind, if negative), and returns its ID.
#[expect(clippy::disallowed_methods, reason = "a test is at the edge, as cli is")]
fn save_with_clock_skew(backup: &BackupFixture, cluster: &Cluster, seconds: i64) -> String {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let location: Location = backup.repository.parse().unwrap();
        let repository = Repository::open(&location, &StoreOptions::default()).await.unwrap();
        let request = SaveRequest {
            cluster: Default::default(),
            endpoints: vec![ConnectOptions::new(cluster.endpoint().to_owned())],
            max_lag: 1000,
            stall_timeout: std::time::Duration::from_secs(30),
            seal: SealOptions::new(repository.default_recipients().unwrap()),
            signing_key: None,
            nonce: u32::try_from(seconds.unsigned_abs()).unwrap(),
            tool_version: "test".to_owned(),
            files: FileSelection::default(),
            trigger: None,
            pace: None,
            agreement: AgreementPolicy::new(&AgreementConfig::default(), true),
        };

        let clock = move || chrono::Utc::now() + chrono::Duration::seconds(seconds);
        let progress: Arc<dyn Progress> = Arc::new(NoProgress);
        let saved =
            save::save(&repository, request, None, &clock, &progress, &AlwaysCommit).await.unwrap();
        saved[0].manifest.id.to_string()
    })
}

/// Returns the etcd cluster ID in the manifest of the snapshot that `name` selects.
fn cluster_id_of(backup: &BackupFixture, name: &str) -> String {
    let report = backup.run_json(&["snapshot", "show", name]);
    report["manifest"]["cluster_id"].as_str().unwrap().to_owned()
}

fn snapshot_id_of(backup: &BackupFixture, name: &str) -> String {
    backup.run_json(&["snapshot", "show", name])["manifest"]["id"].as_str().unwrap().to_owned()
}

#[test]
#[ignore = "extended: slow"]
fn two_clusters_under_one_name_keep_their_snapshots_and_are_reported() {
    let mut backup = BackupFixture::new();
    let cluster_a = start_cluster(&backup, "a");
    let cluster_b = start_cluster(&backup, "b");
    assert_eq!(save(&mut backup, &cluster_a).1, 0);
    let snapshot_a = snapshot_id_of(&backup, "latest");
    let id_a = cluster_id_of(&backup, "latest");

    let (stderr, code) = save(&mut backup, &cluster_b);
    assert_eq!(code, 0, "it may be a restored cluster: {stderr}");
    assert!(stderr.contains("note: ") && stderr.contains(&id_a), "{stderr}");
    let (stderr, code) = save(&mut backup, &cluster_b);
    assert!(code == 0 && !stderr.contains("note: "), "a switch is said once: {stderr}");
    save(&mut backup, &cluster_b);
    let id_b = cluster_id_of(&backup, "latest");
    assert_ne!(id_a, id_b);

    // The snapshots of one cluster do not cause the other cluster's only snapshot to be pruned.
    backup.run(&["prune", "--keep-last", "2"]).assert_ok();
    let ids = backup.snapshot_ids();
    assert!(ids.len() == 3 && ids.contains(&snapshot_a), "{ids:?}");

    // The first cluster turns out to be alive, so every save from either cluster warns.
    for cluster in [&cluster_a, &cluster_b, &cluster_a] {
        let (stderr, code) = save(&mut backup, cluster);
        assert_eq!(code, 3, "{stderr}");
        assert!(
            stderr.contains(&id_a) && stderr.contains(&id_b) && stderr.contains("--cluster"),
            "{stderr}"
        );
    }

    for args in [
        &["snapshot", "show", "latest"][..],
        &["verify", "latest"],
        &["snapshot", "hold", "latest", "--reason", "x"],
        &["snapshot", "delete", "latest", "--yes"],
        &["snapshot", "export", "latest~1", "x.db"],
        &["restore", "latest", "--data-dir", "r", "--name", "n"],
        &["inspect", "latest"],
        &["restore", "@2099-01-01T00:00:00Z", "--data-dir", "r", "--name", "n"],
        &["verify", "@r999999"],
    ] {
        let output = backup.run(args).assert_code(21);
        let text = output.stderr.clone();
        assert!(text.contains(&id_a) && text.contains(&id_b), "{args:?}: {text}");
        assert!(text.contains("latest@"), "{text}");
    }
    assert!(!Path::new(&backup.path("r")).exists());

    for (id, key) in [(&id_a, "/in/a"), (&id_b, "/in/b")] {
        let members = one_member_layout(&backup);
        restore(&backup, &[&format!("latest@{id}")], &members, &["--replace"]);
        let restored = boot_restored(versions::newest(), members);
        let keys = restored.ctl(&["get", "--prefix", "/in/", "--keys-only"]);
        assert_eq!(keys.trim(), key);
    }

    // Each cluster has its own intact manifest chain.
    for id in backup.snapshot_ids() {
        let output = backup.run(&["verify", &id, "--level", "manifest"]).assert_ok();
        assert!(!output.stderr.contains(wording("verify.hash-chain")), "{id}");
    }

    let audit = backup.run_json(&["audit", "--no-report", "--level", "manifest"]);
    let codes = audit["counts"].as_object().unwrap();
    assert!(codes.contains_key("snapshot.cluster.interleaved"), "{audit}");
    assert!(!codes.keys().any(|code| code.starts_with("manifest.chain")), "{audit}");
}

#[test]
fn restored_cluster_is_reported_once_and_has_its_own_latest_snapshot() {
    let mut backup = BackupFixture::new();
    let mut lost = start_cluster(&backup, "lost");
    assert_eq!(save(&mut backup, &lost).1, 0);
    let old_cluster_id = cluster_id_of(&backup, "latest");
    lost.kill();

    let members = one_member_layout(&backup);
    restore(&backup, &["latest"], &members, &[]);
    let restored = boot_restored(versions::newest(), members);
    restored.ctl(&["put", "/after", "1"]);

    let (stderr, code) = save(&mut backup, &restored);
    assert!(code == 0 && stderr.contains(wording("save.cluster-switched")), "{stderr}");
    let (stderr, code) = save(&mut backup, &restored);
    assert!(code == 0 && !stderr.contains("note: "), "{stderr}");

    assert_ne!(cluster_id_of(&backup, "latest"), old_cluster_id);
    assert_eq!(cluster_id_of(&backup, &format!("latest@{old_cluster_id}")), old_cluster_id);
    let audit = backup.run(&["audit", "--no-report", "--level", "manifest"]);
    assert_eq!(audit.code, 0, "a clean switch is a notice: {audit:?}");
}

#[test]
fn future_dated_snapshot_is_not_treated_as_the_latest() {
    let mut backup = BackupFixture::new();
    let cluster = start_cluster(&backup, "a");
    let future_id = save_with_clock_skew(&backup, &cluster, 30 * DAY_SECONDS);
    assert_eq!(snapshot_id_of(&backup, "latest"), future_id, "there is no other");

    cluster.ctl(&["put", "/newer", "1"]);
    assert_eq!(save(&mut backup, &cluster).1, 0);
    let current_id = snapshot_id_of(&backup, "latest");
    assert_ne!(current_id, future_id);
    let output = backup.run(&["verify", "latest", "--level", "object"]).assert_ok();
    assert!(output.stdout_text().contains(&current_id));

    let members = one_member_layout(&backup);
    restore(&backup, &["latest"], &members, &[]);
    let keys = boot_restored(versions::newest(), members).ctl(&["get", "/newer", "--keys-only"]);
    assert_eq!(keys.trim(), "/newer");
    backup
        .run(&["snapshot", "delete", "latest", "--yes"])
        .assert_code(1)
        .assert_stderr(&current_id);

    let audit = backup.run_json(&["audit", "--no-report", "--max-age", "1h"]);
    assert_eq!(audit["inventory"]["newest"], current_id);
    let codes: Vec<_> = audit["counts"].as_object().unwrap().keys().collect();
    assert!(codes.contains(&&"snapshot.clock.future".to_owned()), "{codes:?}");
    assert!(!codes.iter().any(|code| code.starts_with("manifest.chain")), "{codes:?}");

    // Later snapshots link to those with a correct time.
    assert_eq!(save(&mut backup, &cluster).1, 0);
    for id in backup.snapshot_ids() {
        let output = backup.run(&["verify", &id, "--level", "manifest"]).assert_ok();
        assert!(!output.stderr.contains(wording("verify.hash-chain")), "{id}");
    }
}

#[test]
#[ignore = "extended: slow"]
fn agents_ignore_future_snapshots_and_different_clusters_do_not_share_locks() {
    let backup = BackupFixture::new();
    let cluster_a = start_cluster(&backup, "a");
    let cluster_b = start_cluster(&backup, "b");
    let old_id = save_with_clock_skew(&backup, &cluster_a, -10 * DAY_SECONDS);
    save_with_clock_skew(&backup, &cluster_a, 30 * DAY_SECONDS);

    let mut idle_agent = Agent::new(&backup, "waiting", cluster_a.endpoint(), "@yearly");
    idle_agent.config["schedules"][0]["on_start"] = "wait".into();
    idle_agent.write_config();
    idle_agent.start(&backup);
    let has_listed =
        |agent: &Agent| agent.http_get("/").0 == 200 && !agent.status()["stored"].is_null();
    wait_until("the list was read", || has_listed(&idle_agent), || idle_agent.log());

    let status = idle_agent.status();
    assert_eq!(status["newest"]["id"], old_id.as_str(), "{status}");
    assert_eq!(status["newest"]["on_target"], false, "{status}");
    let age = status["newest"]["age_seconds"].as_i64().unwrap();
    assert!((10 * DAY_SECONDS..11 * DAY_SECONDS).contains(&age), "{status}");
    let metrics = idle_agent.http_get("/metrics").1;
    for line in ["etcdr_on_target 0", "etcdr_live_clusters 1.0"] {
        assert!(metrics.lines().any(|actual| actual == line), "no {line} in\n{metrics}");
    }
    idle_agent.kill();

    // Each cluster has its own agent, and each agent performs every scheduled run.
    let mut agents: Vec<_> = [("beside-a", &cluster_a), ("beside-b", &cluster_b)]
        .into_iter()
        .map(|(name, cluster)| Agent::new(&backup, name, cluster.endpoint(), "@every 4s"))
        .collect();
    agents.iter_mut().for_each(|agent| agent.start(&backup));

    let logs = || agents.iter().map(Agent::log).collect::<String>();
    let has_warning = |agent: &Agent| {
        let status = agent.status();
        let is_interleave_warning =
            |warning: &Value| warning["code"] == "cluster.interleaved" && warning["urgent"] == true;
        status["warnings"].as_array().unwrap().iter().any(is_interleave_warning)
    };
    for agent in &agents {
        wait_until("the agent is up", || agent.http_get("/").0 == 200, logs);
        wait_until("the other cluster is noticed", || has_warning(agent), logs);
        let metric = "etcdr_live_clusters 2.0";
        let has_metric = || agent.http_get("/metrics").1.lines().any(|line| line == metric);
        wait_until("the metric says so", has_metric, logs);
        agent.wait_for_log(wording("save.clusters-interleaved"));

        let status = agent.status();
        assert_eq!(status["live_clusters"].as_array().unwrap().len(), 2, "{status}");
        let cluster_id = status["cluster_id"].as_str().unwrap().to_owned();
        let newest = status["newest"]["id"].as_str().unwrap().to_owned();
        assert_eq!(cluster_id_of(&backup, &newest), cluster_id, "each has its own newest");
        assert_eq!(status["newest"]["on_target"], true, "{status}");
    }

    assert!(!logs().contains(wording("log.schedule-run-by-other-agent")), "{}", logs());
    let lock_keys = backup.object_keys().into_iter().filter(|key| key.contains("/claims/often."));
    let lock_groups: std::collections::BTreeSet<_> =
        lock_keys.map(|key| key.split('/').nth(2).unwrap().to_owned()).collect();
    assert_eq!(lock_groups.len(), 2, "{lock_groups:?}");
}

#[test]
fn imported_file_is_ordered_by_its_own_time_and_cluster() {
    let mut backup = BackupFixture::new();
    let cluster = start_cluster(&backup, "a");
    assert_eq!(save(&mut backup, &cluster).1, 0);
    let saved_id = snapshot_id_of(&backup, "latest");
    let source = SourceSnapshot::for_version(versions::newest());
    let foreign_file = source.file.display().to_string();
    let import = |args: &[&str]| {
        let output = backup.run(&[&["snapshot", "import"], args].concat()).assert_ok();
        let note = output.stderr.clone();
        (output.stdout_text().trim().to_owned(), note)
    };

    let (id, note) = import(&[&foreign_file, "--taken-at", "2026-01-02T03:04:05Z"]);
    assert!(id.starts_with("20260102T030405Z-r"), "{id}");
    assert!(
        note.contains("2026-01-02 03:04:05") && note.contains(wording("import.other-cluster"))
            || note.contains("latest"),
        "{note}"
    );
    let report = backup.run_json(&["snapshot", "show", &id]);
    assert_eq!(report["manifest"]["kind"], "imported");
    assert_eq!(report["manifest"]["taken_at"], "2026-01-02T03:04:05Z");
    assert!(report["manifest"]["cluster_id"].is_string(), "{report}");
    assert!(report["manifest"]["previous_manifest_sha256"].is_null(), "{report}");
    assert_eq!(snapshot_id_of(&backup, "latest"), saved_id);

    // The default is the file's modification time. A file without one is undated, rather than dated
    // at the import.
    let copied = backup.path("copied.db");
    std::fs::copy(&source.file, &copied).unwrap();
    let set_file_time = |seconds: u64| {
        let time = std::time::UNIX_EPOCH + std::time::Duration::from_secs(seconds);
        std::fs::File::options().write(true).open(&copied).unwrap().set_modified(time).unwrap();
    };
    set_file_time(1_700_000_000);
    let (id, note) = import(&[&copied]);
    assert!(id.starts_with("20231114T221320Z-r"), "{id}");
    assert!(note.contains(wording("import.file-time")), "{note}");

    set_file_time(0);
    let (undated_id, note) = import(&[&copied]);
    assert!(note.contains(wording("import.time-unknown")), "{note}");
    let report = backup.run_json(&["snapshot", "show", &undated_id]);
    assert!(report["manifest"]["taken_at"].is_null(), "{report}");
    assert_eq!(snapshot_id_of(&backup, "latest"), saved_id);
    backup.run(&["snapshot", "import", &copied, "--taken-at", "2199-01-01 00:00Z"]).assert_code(2);

    // A file from the same cluster is recognized by its members. IDs have a resolution of one
    // second.
    wait_for_next_second();
    cluster.ctl(&["snapshot", "save", &backup.path("own.db")]);
    let (own_id, _) = import(&[&backup.path("own.db")]);
    assert_eq!(cluster_id_of(&backup, &own_id), cluster_id_of(&backup, &saved_id));
    assert_eq!(snapshot_id_of(&backup, "latest"), own_id, "it is newer, and of this cluster");

    // The manifest chain skips the imported snapshots, so verify and audit find no break.
    assert_eq!(save(&mut backup, &cluster).1, 0);
    for id in backup.snapshot_ids() {
        let output = backup.run(&["verify", &id, "--level", "manifest"]).assert_ok();
        assert!(!output.stderr.contains(wording("verify.hash-chain")), "{id}");
    }
    let audit = backup.run(&["audit", "--level", "manifest"]);
    assert_eq!(audit.code, 0, "{audit:?}");
}

#[test]
fn snapshot_list_marks_snapshots_that_need_attention() {
    let mut backup = BackupFixture::new();
    let cluster_a = start_cluster(&backup, "a");
    let cluster_b = start_cluster(&backup, "b");
    save(&mut backup, &cluster_b);
    let foreign_id = snapshot_id_of(&backup, "latest");
    let id_b = cluster_id_of(&backup, "latest");
    save(&mut backup, &cluster_a);
    let corrupt_id = snapshot_id_of(&backup, "latest");
    save(&mut backup, &cluster_a);
    let missing_id = snapshot_id_of(&backup, "latest");
    save(&mut backup, &cluster_a);
    let intact_id = snapshot_id_of(&backup, "latest");
    let future_id = save_with_clock_skew(&backup, &cluster_a, 30 * DAY_SECONDS);
    let source = SourceSnapshot::for_version(versions::newest()).file.display().to_string();
    let output = backup.run(&["snapshot", "import", &source, "--taken-at", "unknown"]).assert_ok();
    let imported_id = output.stdout_text().trim().to_owned();

    let image_path = |id: &str| backup.object_path(&format!("default/images/{id}.db.zst.age"));
    let mut bytes = std::fs::read(image_path(&corrupt_id)).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(image_path(&corrupt_id), bytes).unwrap();
    std::fs::remove_file(image_path(&missing_id)).unwrap();
    backup.run(&["audit"]).assert_code(20);

    for columns in ["80", "200"] {
        backup.set_env("COLUMNS", columns);
        let output = backup.run(&["snapshot", "list"]).assert_ok();
        let text = output.stdout_text();

        // A narrow terminal shows short IDs, which every command accepts.
        let short_id = |id: &str| id.rsplit('-').next().unwrap().to_owned();
        let is_row =
            |line: &&str, id: &str| line.starts_with(&short_id(id)) || line.starts_with(id);
        let row = |id: &str| text.lines().find(|line| is_row(line, id)).unwrap().to_owned();
        backup.run(&["snapshot", "show", row(&intact_id).split(' ').next().unwrap()]).assert_ok();

        let expected = [
            (&corrupt_id, wording("list.damaged-mark")),
            (&missing_id, wording("list.damaged-mark")),
            (&foreign_id, &wording_with("list.other-cluster-mark", &[&id_b])),
            (&future_id, wording("list.wrong-clock-mark")),
            (&imported_id, wording("list.imported-mark")),
        ];
        for (id, mark) in expected {
            assert!(row(id).contains(mark), "{id} is not {mark} in\n{text}");
        }
        for mark in [
            wording("list.damaged-mark"),
            &wording_with("list.other-cluster-mark", &[&""]),
            wording("list.wrong-clock-mark"),
            wording("list.imported-mark"),
            wording("list.suspect-mark"),
            wording("list.unverified-mark"),
        ] {
            assert!(!row(&intact_id).contains(mark), "{text}");
        }

        let max_width = text.lines().map(|line| line.chars().count()).max().unwrap();
        assert!(max_width <= columns.parse().unwrap(), "{max_width} columns\n{text}");
        assert_eq!(text.contains(wording("list.size-heading")), columns == "200", "{text}");
        assert!(output.stderr.contains(wording("list.damaged-by-audit")), "{}", output.stderr);
        assert!(output.stderr.contains(wording("list.data-missing")), "{}", output.stderr);
    }

    let list = backup.run_json(&["snapshot", "list"]);
    let rows = list["snapshots"].as_array().unwrap();
    let row = |id: &str| rows.iter().find(|row| row["id"] == id).unwrap();
    assert_eq!(list["repository"], backup.repository.as_str());
    assert_eq!(rows[0]["id"], intact_id.as_str(), "the newest comes first");
    assert_eq!(row(&foreign_id)["other_cluster"], true);
    assert_eq!(row(&imported_id)["imported"], true);
    assert!(row(&imported_id)["taken_at"].is_null());
    assert_eq!(row(&future_id)["dated_ahead"], true);
    assert!(row(&corrupt_id)["damaged"].is_string() && row(&intact_id)["damaged"].is_null());
}

#[test]
fn unknown_cluster_name_is_an_error() {
    let mut backup = BackupFixture::new();
    backup.run(&["snapshot", "list"]).assert_ok();
    let cluster = start_cluster(&backup, "a");
    assert_eq!(save(&mut backup, &cluster).1, 0);

    for args in [
        &["snapshot", "list"][..],
        &["snapshot", "show"],
        &["verify", "latest"],
        &["audit"],
        &["prune", "--keep-last", "1"],
        &["restore", "latest", "--data-dir", "r", "--name", "n"],
    ] {
        let output = backup.run(&[args, &["--cluster", "defualt"]].concat()).assert_code(21);
        let text = output.stderr.clone();
        assert!(
            text.contains(&wording_with("repository.unknown-cluster", &[&"defualt"]))
                && text.contains("default"),
            "{args:?}: {text}"
        );
    }
}
