//! The engine against real etcd, below the command line: volumes that cannot be renamed over, every
//! target version that a server can start, servers that are killed after a restore, and the
//! engine's readers on directories that etcd itself wrote.
#![expect(clippy::unwrap_used, reason = "a test that cannot go on panics")]

use std::fs;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use chrono::{DateTime, Utc};
use etcdr_restore_engine::durable::{Disk, Step};
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::membership::InitialCluster;
use etcdr_restore_engine::plan::{self, Bump, RestoreOptions, RestoreRequest, Selection, Target};
use etcdr_restore_engine::restore::restore_on;
use etcdr_restore_engine::{Error, check, stream};
use etcdr_schemas::report::{RestoreReceipt, Severity};
use etcdr_schemas::{Hidden, TargetVersion};
use etcdr_tests::etcd::{Cluster, Extra, MemberAt, free_port, initial_cluster};
use etcdr_tests::fleet::until;
use etcdr_tests::oracle::State;
use etcdr_tests::process::{Running, Said, command, finish};
use etcdr_tests::source::Source;
use etcdr_tests::test_each_version;
use etcdr_tests::versions::{EtcdVersion, versions};
use etcdr_tests::workload;
use tempfile::TempDir;

fn now() -> DateTime<Utc> {
    DateTime::from_timestamp(1_800_000_000, 0).unwrap()
}

/// A plan that restores a snapshot file to `written` of these members without the command line,
/// revision unchanged.
fn planned(file: &Path, members: &[MemberAt], written: &[MemberAt]) -> RestoreRequest {
    let image = LocalFile::open(file).unwrap();
    let target = |member: &MemberAt| Target {
        name: member.name.clone(),
        data_dir: member.data_dir.clone(),
        wal_dir: member.wal_dir.clone(),
        advertise: None,
    };
    let source = stream::Source::inspect("file".into(), image, None, false).unwrap();
    let options = RestoreOptions {
        command: "etcdr restore test".into(),
        initial_cluster: InitialCluster::parse(&initial_cluster(members)).unwrap(),
        token: "fresh".into(),
        targets: written.iter().map(target).collect(),
        target_version: None,
        bump: Bump::None,
        mark_compacted: false,
        replace: false,
        skip_hash_check: false,
        keep_alarms: false,
        selection: Selection::default(),
        now: now(),
    };
    RestoreRequest { source, options }
}

fn carry_out(disk: &Disk, file: &Path, request: RestoreRequest) -> Result<RestoreReceipt, Error> {
    let bytes = fs::read(file).unwrap();
    let chunks: Vec<_> = bytes.chunks(1 << 16).map(Bytes::copy_from_slice).collect();
    let chunks = chunks.into_iter().map(io::Result::Ok);
    restore_on(disk, &plan::plan(request).unwrap(), chunks, &now, &Hidden)
}

fn write(file: &Path, members: &[MemberAt], version: TargetVersion) -> RestoreReceipt {
    let mut request = planned(file, members, members);
    request.options.target_version = Some(version);
    carry_out(&Disk::default(), file, request).unwrap()
}

/// Starts an etcd on a member's directory, and does not wait for it.
fn start(version: &EtcdVersion, member: &MemberAt, all: &[MemberAt], more: &[&str]) -> Started {
    let client = format!("http://127.0.0.1:{}", free_port());
    let mut etcd = command(version.tool("etcd"));
    etcd.args(["--name", &member.name, "--initial-cluster", &initial_cluster(all)]);
    etcd.arg("--data-dir").arg(&member.data_dir).arg("--unsafe-no-fsync");
    etcd.args(["--listen-peer-urls", &member.peer, "--initial-advertise-peer-urls", &member.peer]);
    etcd.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    etcd.args(more);
    let log = member.data_dir.with_extension("log");
    Started { running: Running::start(&mut etcd, &log), client, version: version.clone() }
}

struct Started {
    running: Running,
    client: String,
    version: EtcdVersion,
}

impl Started {
    /// Asks for a key by consensus; `None` without a leader.
    fn get(&self, key: &str) -> Option<String> {
        let said = self.ctl(&["--command-timeout=1s", "get", key]);
        (said.code == 0).then(|| said.stdout_text())
    }

    fn ctl(&self, args: &[&str]) -> Said {
        let mut ctl = command(self.version.tool("etcdctl"));
        ctl.env("ETCDCTL_API", "3").args(["--endpoints", &self.client]).args(args);
        finish(&mut ctl, &[])
    }

    fn waits_for(&mut self, what: &str, so: impl Fn(&Self) -> bool) {
        let began = Instant::now();
        while !so(self) {
            let alive = self.running.alive() && began.elapsed() < Duration::from_secs(60);
            assert!(alive, "{what}:\n{}", self.running.log());
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

/// An etcd that starts after the last look of a restore has its old directory back: it waits for
/// the lock with the old database open, and would replay the new log over it.
fn an_etcd_that_starts_while_its_directory_is_moved_keeps_it(version: &EtcdVersion) {
    let source = Source::of(version);
    let dir = TempDir::new().unwrap();
    let member = MemberAt::new("m", dir.path().join("m"));
    let old = Cluster::boot(version, vec![member.clone()], Extra::default());
    old.ctl(&["put", "/only/here", "1"]);
    drop(old);
    let members = std::slice::from_ref(&member);
    let mut request = planned(&source.file, members, members);
    request.options.replace = true;

    let started = Arc::new(Mutex::new(None));
    let (holder, at, which) = (Arc::clone(&started), member.clone(), version.clone());
    let disk = Disk::watched(move |step| {
        // The first one; the second one puts it back.
        let mut holder = holder.lock().unwrap();
        if matches!(step, Step::Exchange(..)) && holder.is_none() {
            let mut etcd = start(&which, &at, std::slice::from_ref(&at), &[]);
            let fds = format!("/proc/{}/fd", etcd.running.id());
            etcd.waits_for("it opens the database", |_| {
                let mut fds = fs::read_dir(&fds).unwrap().flatten();
                fds.any(|fd| fs::read_link(fd.path()).is_ok_and(|file| file.ends_with("db")))
            });
            *holder = Some(etcd);
        }
        Ok(())
    });
    let error = carry_out(&disk, &source.file, request).unwrap_err();
    assert!(matches!(error, Error::Busy { .. }), "{error}");
    let mut etcd = started.lock().unwrap().take().unwrap();
    etcd.waits_for("it serves", |etcd| etcd.get("/only/here").is_some());
    assert!(etcd.get("/only/here").unwrap().contains("/only/here"), "{version:?}");
    let names = fs::read_dir(dir.path()).unwrap().flatten().map(|entry| entry.file_name());
    let mut names: Vec<_> = names.collect();
    names.sort();
    assert_eq!(names, ["m", "m.log"], "{version:?}");
}
test_each_version!(an_etcd_that_starts_while_its_directory_is_moved_keeps_it);

/// Members that were restored one by one, with one token and the same URLs.
#[test]
#[ignore = "extended: needs several etcd versions"]
fn members_of_one_restore_meet_and_those_of_two_never_do() {
    for version in versions() {
        let (source, dir) = (Source::of(version), TempDir::new().unwrap());
        let other = dir.path().join("other.db");
        let bytes = fs::read(&Source::of(other_than(version)).file).unwrap();
        fs::write(&other, bytes).unwrap();
        let members = ["a", "b"].map(|name| MemberAt::new(name, dir.path().join(name)));
        let by_one = |file: &Path, at: usize| {
            let request = planned(file, &members, &members[at..=at]);
            carry_out(&Disk::default(), file, request).unwrap().plan.cluster_id
        };
        let mixed = [by_one(&source.file, 0), by_one(&other, 1)];
        assert_ne!(mixed[0], mixed[1]);
        let running = [0, 1].map(|at| start(version, &members[at], &members, &[]));
        // Each has tried to reach the other, and has had time for an election.
        let has_rejected =
            |etcd: &Started| etcd.running.log().to_lowercase().contains("id mismatch");
        let logs = || running.iter().map(|etcd| etcd.running.log()).collect::<String>();
        until("each rejects the other", || running.iter().all(has_rejected), logs);
        for etcd in &running {
            assert_eq!(etcd.get("any"), None, "{version:?} has a leader");
        }
        let logs = logs();
        assert!(logs.to_lowercase().contains("cluster id mismatch"), "{version:?}: {logs}");
        drop(running);
        // The other one again, from the first one's snapshot.
        fs::remove_dir_all(&members[1].data_dir).unwrap();
        assert_eq!(by_one(&source.file, 1), mixed[0]);
        let cluster = Cluster::boot(version, members.to_vec(), Extra::default());
        let hashes = cluster.hash_kv(source.load.revision);
        assert_eq!(hashes, [source.hash, source.hash], "{version:?}");
    }
}

fn other_than(version: &EtcdVersion) -> &'static EtcdVersion {
    versions().iter().find(|other| *other != version).unwrap()
}

/// Ids that etcd would not have computed are no obstacle to what comes later.
fn a_restored_cluster_takes_members_and_can_be_forced_to_be_a_new_one(version: &EtcdVersion) {
    let (source, dir) = (Source::of(version), TempDir::new().unwrap());
    let [first, second] = ["a", "b"].map(|name| MemberAt::new(name, dir.path().join(name)));
    let alone = std::slice::from_ref(&first);
    carry_out(&Disk::default(), &source.file, planned(&source.file, alone, alone)).unwrap();
    let mut one = start(version, &first, alone, &[]);
    one.waits_for("it serves", |etcd| etcd.get("any").is_some());
    let added = one.ctl(&["member", "add", "b", "--peer-urls", &second.peer]);
    assert_eq!(added.code, 0, "{}", added.stderr);
    let both = [first.clone(), second.clone()];
    let joins = ["--initial-cluster-state", "existing"];
    let mut two = start(version, &second, &both, &joins);
    two.waits_for("it has joined", |etcd| etcd.get("any").is_some());
    let id = |etcd: &Started| {
        let said = etcd.ctl(&["endpoint", "status", "-w", "json"]).json();
        said[0]["Status"]["header"]["cluster_id"].as_u64().unwrap()
    };
    let before = id(&one);
    assert_eq!(id(&two), before);
    drop((one, two));
    let mut forced = start(version, &first, alone, &["--force-new-cluster"]);
    forced.waits_for("it serves alone", |etcd| etcd.get("any").is_some());
    assert_eq!(id(&forced), before);
}
test_each_version!(a_restored_cluster_takes_members_and_can_be_forced_to_be_a_new_one);

/// Damage in a data directory; a torn log and other notices are not.
fn damage(member: &MemberAt) -> Vec<String> {
    let found = check::data_dir(&member.data_dir, member.wal_dir.as_deref(), &Hidden).unwrap();
    let damage = found.findings.into_iter().filter(|finding| finding.severity == Severity::Damage);
    damage.map(|finding| format!("{}: {}", finding.code, finding.message)).collect()
}

fn mounted_volumes_boot_and_survive_a_kill_for_every_target_version(version: &EtcdVersion) {
    let minor = |target: &TargetVersion| u32::from(target.minor());
    for target in TargetVersion::ALL.iter().filter(|t| minor(t) <= version.number.1) {
        let source = Source::of(version);
        let dir = TempDir::new().unwrap();
        let [data_dir, wal_dir] = ["volume", "log"].map(|name| dir.path().join(name));
        // What a fresh file system looks like where it is mounted.
        fs::create_dir_all(data_dir.join("lost+found")).unwrap();
        fs::create_dir_all(&wal_dir).unwrap();
        let member = MemberAt { wal_dir: Some(wal_dir), ..MemberAt::new("m", data_dir) };
        let receipt = write(&source.file, std::slice::from_ref(&member), *target);
        assert_eq!(u64::from(receipt.hash_kv.hash), source.hash.0);
        assert_eq!(damage(&member), Vec::<String>::new());

        let mut first = Cluster::boot(version, vec![member.clone()], Extra::default());
        assert_eq!(first.hash_kv(source.load.revision), [source.hash]);
        source.state.assert_same(&State::of(&first));
        first.ctl(&["put", "/after", "one"]);
        first.kill();
        let second = Cluster::boot(version, vec![member], Extra::default());
        assert_eq!(second.revision(), source.load.revision + 1, "{version:?} for {target}");
    }
}
test_each_version!(mounted_volumes_boot_and_survive_a_kill_for_every_target_version);

fn what_etcd_itself_wrote_reads_as_undamaged(version: &EtcdVersion) {
    let dir = TempDir::new().unwrap();
    // Snapshots of raft often, so that `.snap` files of etcd's own are there to be read.
    let server_args = vec!["--snapshot-count=20".to_owned()];
    let extra = Extra { server_args, ..Extra::default() };
    let mut cluster = Cluster::new_with(version, 1, dir.path(), extra);
    workload::write(&cluster, 7, 60);
    // etcd commits its database every 100 ms.
    std::thread::sleep(Duration::from_millis(300));
    let member = cluster.members[0].clone();
    cluster.kill();
    assert_eq!(damage(&member), Vec::<String>::new(), "{version:?}");
    let found = check::data_dir(&member.data_dir, None, &Hidden).unwrap();
    assert!(found.raft_snapshot.is_some_and(|snap| snap.metadata.index >= 20), "{version:?}");
    assert!(found.log.entries.is_some_and(|(_, last)| last >= 60));
}
test_each_version!(what_etcd_itself_wrote_reads_as_undamaged);
