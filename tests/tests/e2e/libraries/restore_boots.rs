//! Tests the restore engine against real etcd, without the command line.
//!
//! The tests cover mounted volumes that cannot be replaced by a rename, every target version that a
//! server can start, servers that are killed after a restore, and reading data directories that
//! etcd itself wrote.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fs, io};

use bytes::Bytes;
use chrono::{DateTime, Utc};
use etcdr_restore_engine::durable::{Disk, Step};
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::membership::InitialCluster;
use etcdr_restore_engine::plan::{self, Bump, RestoreOptions, RestoreRequest, Selection, Target};
use etcdr_restore_engine::restore::{SourceBytes, restore};
use etcdr_restore_engine::{Error, check, stream};
use etcdr_schemas::report::{RestoreReceipt, Severity};
use etcdr_schemas::{NoProgress, TargetVersion};
use etcdr_tests::etcd::{Cluster, ClusterSettings, TestMember, free_port, initial_cluster};
use etcdr_tests::fleet::wait_until;
use etcdr_tests::oracle::ClusterContents;
use etcdr_tests::process::{BackgroundProcess, CommandOutput, command, run_to_exit};
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::trees::remove_tree;
use etcdr_tests::versions::{EtcdVersion, versions};
use etcdr_tests::{test_each_version, workload};
use tempfile::TempDir;

fn now() -> DateTime<Utc> {
    DateTime::from_timestamp(1_800_000_000, 0).unwrap()
}

/// Returns a request that restores `file` for the `targets` among `members`, without a revision
/// bump.
fn restore_request(file: &Path, members: &[TestMember], targets: &[TestMember]) -> RestoreRequest {
    let image = LocalFile::open(file).unwrap();
    let target = |member: &TestMember| Target {
        name: member.name.clone(),
        data_dir: member.data_dir.clone(),
        wal_dir: member.wal_dir.clone(),
        advertise: None,
    };

    let source = stream::RestoreSource::inspect("file".into(), image, None, false).unwrap();
    let options = RestoreOptions {
        command: "etcdr restore test".into(),
        initial_cluster: InitialCluster::parse(&initial_cluster(members)).unwrap(),
        token: "fresh".into(),
        targets: targets.iter().map(target).collect(),
        target_version: None,
        bump: Bump::None,
        mark_compacted: false,
        replace: false,
        skip_hash_check: false,
        keep_alarms: false,
        selection: Selection::default(),
        owner: None,
        has_receipt_in_volume: false,
        pinned_name: None,
        repository_flags: String::new(),
        now: now(),
    };
    RestoreRequest { source, options, notices: Vec::new(), salvage: None, discarded_period: None }
}

fn run_restore(disk: &Disk, file: &Path, request: RestoreRequest) -> Result<RestoreReceipt, Error> {
    let bytes = fs::read(file).unwrap();
    let chunks: Vec<_> = bytes.chunks(1 << 16).map(Bytes::copy_from_slice).collect();
    let chunks = chunks.into_iter().map(io::Result::Ok);
    restore(
        disk,
        &plan::plan(request).unwrap(),
        SourceBytes::Chunks(chunks),
        None,
        &now,
        &NoProgress,
    )
}

fn restore_for_version(
    file: &Path,
    members: &[TestMember],
    version: TargetVersion,
) -> RestoreReceipt {
    let mut request = restore_request(file, members, members);
    request.options.target_version = Some(version);
    run_restore(&Disk::default(), file, request).unwrap()
}

/// Starts etcd on a member's data directory, without waiting for it to become ready.
fn spawn_etcd(
    version: &EtcdVersion,
    member: &TestMember,
    members: &[TestMember],
    extra_args: &[&str],
) -> EtcdProcess {
    let client = format!("http://127.0.0.1:{}", free_port());
    let mut etcd = command(version.tool("etcd"));
    etcd.args(["--name", &member.name, "--initial-cluster", &initial_cluster(members)]);
    etcd.arg("--data-dir").arg(&member.data_dir).arg("--unsafe-no-fsync");
    etcd.args([
        "--listen-peer-urls",
        &member.peer_url,
        "--initial-advertise-peer-urls",
        &member.peer_url,
    ]);
    etcd.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    etcd.args(extra_args);
    let log = member.data_dir.with_extension("log");
    EtcdProcess {
        process: BackgroundProcess::start(&mut etcd, &log),
        client,
        version: version.clone(),
    }
}

/// An etcd process that may not be ready to serve requests.
struct EtcdProcess {
    process: BackgroundProcess,
    client: String,
    version: EtcdVersion,
}

impl EtcdProcess {
    /// Reads `key` with a linearizable read. Returns `None` if the read fails, as it does without a
    /// leader.
    fn get(&self, key: &str) -> Option<String> {
        let output = self.ctl(&["--command-timeout=1s", "get", key]);
        (output.code == 0).then(|| output.stdout_text())
    }

    fn ctl(&self, args: &[&str]) -> CommandOutput {
        let mut ctl = self.version.etcdctl();
        ctl.args(["--endpoints", &self.client]).args(args);
        run_to_exit(&mut ctl, &[])
    }

    /// Polls `condition`, and fails the test if etcd exits or the wait times out.
    fn wait_for(&mut self, description: &str, condition: impl Fn(&Self) -> bool) {
        let start = Instant::now();
        while !condition(self) {
            let can_keep_waiting =
                self.process.is_running() && start.elapsed() < Duration::from_secs(60);
            assert!(can_keep_waiting, "{description}:\n{}", self.process.log());
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

/// If etcd starts after the last lock check of a restore, the restore must put the old directory
/// back. That etcd waits for the lock with the old database open, and would replay the new WAL over
/// it.
fn restore_rolls_back_if_etcd_starts_during_the_swap(version: &EtcdVersion) {
    let source = SourceSnapshot::for_version(version);
    let dir = TempDir::new().unwrap();
    let member = TestMember::new("m", dir.path().join("m"));
    let old = Cluster::from_members(version, vec![member.clone()], ClusterSettings::default());
    old.ctl(&["put", "/only/here", "1"]);
    drop(old);

    let members = std::slice::from_ref(&member);
    let mut request = restore_request(&source.file, members, members);
    request.options.replace = true;

    let started = Arc::new(Mutex::new(None));
    let etcd_slot = Arc::clone(&started);
    let etcd_member = member.clone();
    let etcd_version = version.clone();
    let disk = Disk::watched(move |step| {
        // Start etcd only at the first exchange. The second exchange is the rollback.
        let mut etcd_slot = etcd_slot.lock().unwrap();
        if matches!(step, Step::Exchange(..)) && etcd_slot.is_none() {
            let mut etcd =
                spawn_etcd(&etcd_version, &etcd_member, std::slice::from_ref(&etcd_member), &[]);
            let fds = format!("/proc/{}/fd", etcd.process.id());
            etcd.wait_for("it opens the database", |_| {
                let mut fds = fs::read_dir(&fds).unwrap().flatten();
                fds.any(|fd| fs::read_link(fd.path()).is_ok_and(|file| file.ends_with("db")))
            });
            *etcd_slot = Some(etcd);
        }
        Ok(())
    });

    let error = run_restore(&disk, &source.file, request).unwrap_err();
    assert!(matches!(error, Error::Busy { .. }), "{error}");

    let mut etcd = started.lock().unwrap().take().unwrap();
    etcd.wait_for("it serves", |etcd| etcd.get("/only/here").is_some());
    let read = etcd.ctl(&["get", "/only/here"]).assert_ok().stdout_text();
    assert!(read.contains("/only/here"), "{version:?}");

    let names = fs::read_dir(dir.path()).unwrap().flatten().map(|entry| entry.file_name());
    let mut names: Vec<_> = names.collect();
    names.sort();
    assert_eq!(names, ["m", "m.log"], "{version:?}");
}
test_each_version!(restore_rolls_back_if_etcd_starts_during_the_swap);

/// The members are restored separately, with the same token and the same URLs.
#[test]
#[ignore = "extended: needs several etcd versions"]
fn members_form_a_cluster_only_if_restored_from_the_same_snapshot() {
    for version in versions() {
        let source = SourceSnapshot::for_version(version);
        let dir = TempDir::new().unwrap();
        let other_snapshot = dir.path().join("other.db");
        let bytes = fs::read(&SourceSnapshot::for_version(another_version(version)).file).unwrap();
        fs::write(&other_snapshot, bytes).unwrap();
        let members = ["a", "b"].map(|name| TestMember::new(name, dir.path().join(name)));
        let restore_member = |file: &Path, index: usize| {
            let request = restore_request(file, &members, &members[index..=index]);
            run_restore(&Disk::default(), file, request).unwrap().plan.cluster_id
        };

        let cluster_ids = [restore_member(&source.file, 0), restore_member(&other_snapshot, 1)];
        assert_ne!(cluster_ids[0], cluster_ids[1]);

        let servers = [0, 1].map(|index| spawn_etcd(version, &members[index], &members, &[]));
        // Wait until each member has tried to reach the other and has had time for an election.
        let has_rejected =
            |etcd: &EtcdProcess| etcd.process.log().to_lowercase().contains("id mismatch");
        let logs = || servers.iter().map(|etcd| etcd.process.log()).collect::<String>();
        wait_until("each rejects the other", || servers.iter().all(has_rejected), logs);

        for etcd in &servers {
            assert_eq!(etcd.get("any"), None, "{version:?} has a leader");
        }
        let logs = logs();
        assert!(logs.to_lowercase().contains("cluster id mismatch"), "{version:?}: {logs}");
        drop(servers);

        // Restore the second member again, from the same snapshot as the first.
        remove_tree(&members[1].data_dir).unwrap();
        assert_eq!(restore_member(&source.file, 1), cluster_ids[0]);
        let cluster = Cluster::from_members(version, members.to_vec(), ClusterSettings::default());
        let hashes = cluster.hash_kv(source.workload.revision);
        assert_eq!(hashes, [source.hash_kv, source.hash_kv], "{version:?}");
    }
}

fn another_version(version: &EtcdVersion) -> &'static EtcdVersion {
    versions().iter().find(|other| *other != version).unwrap()
}

/// etcdr derives IDs differently from etcd, which must not affect later membership changes.
fn restored_cluster_supports_member_add_and_force_new_cluster(version: &EtcdVersion) {
    let source = SourceSnapshot::for_version(version);
    let dir = TempDir::new().unwrap();
    let [first, second] = ["a", "b"].map(|name| TestMember::new(name, dir.path().join(name)));
    let only_first = std::slice::from_ref(&first);
    run_restore(
        &Disk::default(),
        &source.file,
        restore_request(&source.file, only_first, only_first),
    )
    .unwrap();

    let mut first_etcd = spawn_etcd(version, &first, only_first, &[]);
    first_etcd.wait_for("it serves", |etcd| etcd.get("any").is_some());

    // A member cannot join a cluster that has no version yet.
    crate::node::wait_for_cluster_version(&first_etcd.client, &version.minor());
    let added = first_etcd.ctl(&["member", "add", "b", "--peer-urls", &second.peer_url]);
    assert_eq!(added.code, 0, "{}", added.stderr);
    let both = [first.clone(), second.clone()];
    let join_flags = ["--initial-cluster-state", "existing"];
    let mut second_etcd = spawn_etcd(version, &second, &both, &join_flags);
    second_etcd.wait_for("it has joined", |etcd| etcd.get("any").is_some());

    let cluster_id = |etcd: &EtcdProcess| {
        let output = etcd.ctl(&["endpoint", "status", "-w", "json"]).json();
        output[0]["Status"]["header"]["cluster_id"].as_u64().unwrap()
    };
    let original_id = cluster_id(&first_etcd);
    assert_eq!(cluster_id(&second_etcd), original_id);
    drop((first_etcd, second_etcd));

    let mut forced = spawn_etcd(version, &first, only_first, &["--force-new-cluster"]);
    forced.wait_for("it serves alone", |etcd| etcd.get("any").is_some());
    assert_eq!(cluster_id(&forced), original_id);
}
test_each_version!(restored_cluster_supports_member_add_and_force_new_cluster);

/// Returns the corruption findings for a data directory. Notices, such as a torn WAL, are excluded.
fn corruption_findings(member: &TestMember) -> Vec<String> {
    let report = check::data_dir(&member.data_dir, member.wal_dir.as_deref(), &NoProgress).unwrap();
    let damage = report.findings.into_iter().filter(|finding| finding.severity == Severity::Damage);
    damage.map(|finding| format!("{}: {}", finding.code, finding.message)).collect()
}

fn mounted_volumes_boot_and_survive_a_kill_for_every_target_version(version: &EtcdVersion) {
    let minor = |target: &TargetVersion| u32::from(target.minor());
    for target in TargetVersion::ALL.iter().filter(|target| minor(target) <= version.number.1) {
        let source = SourceSnapshot::for_version(version);
        let dir = TempDir::new().unwrap();
        let [data_dir, wal_dir] = ["volume", "log"].map(|name| dir.path().join(name));
        // A freshly mounted file system contains only `lost+found`.
        fs::create_dir_all(data_dir.join("lost+found")).unwrap();
        fs::create_dir_all(&wal_dir).unwrap();
        let member = TestMember { wal_dir: Some(wal_dir), ..TestMember::new("m", data_dir) };

        let receipt = restore_for_version(&source.file, std::slice::from_ref(&member), *target);
        assert_eq!(u64::from(receipt.hash_kv.hash), source.hash_kv.0);
        assert_eq!(corruption_findings(&member), Vec::<String>::new());

        let mut first =
            Cluster::from_members(version, vec![member.clone()], ClusterSettings::default());
        assert_eq!(first.hash_kv(source.workload.revision), [source.hash_kv]);
        source.contents.assert_same(&ClusterContents::read(&first));

        first.ctl(&["put", "/after", "one"]);
        first.kill();
        let second = Cluster::from_members(version, vec![member], ClusterSettings::default());
        assert_eq!(second.revision(), source.workload.revision + 1, "{version:?} for {target}");
    }
}
test_each_version!(mounted_volumes_boot_and_survive_a_kill_for_every_target_version);

fn data_directory_written_by_etcd_passes_the_check(version: &EtcdVersion) {
    let dir = TempDir::new().unwrap();
    // Take Raft snapshots often, so that etcd writes `.snap` files to read.
    let server_args = vec!["--snapshot-count=20".to_owned()];
    let settings = ClusterSettings { server_args, ..ClusterSettings::default() };
    let mut cluster = Cluster::with_settings(version, 1, dir.path(), settings);
    workload::write(&cluster, 7, 60);
    // etcd commits its database every 100 ms.
    std::thread::sleep(Duration::from_millis(300));

    let member = cluster.members[0].clone();
    cluster.kill();

    assert_eq!(corruption_findings(&member), Vec::<String>::new(), "{version:?}");
    let report = check::data_dir(&member.data_dir, None, &NoProgress).unwrap();
    assert!(report.raft_snapshot.is_some_and(|snap| snap.metadata.index >= 20), "{version:?}");
    assert!(report.log.entries.is_some_and(|(_, last)| last >= 60));
}
test_each_version!(data_directory_written_by_etcd_passes_the_check);
