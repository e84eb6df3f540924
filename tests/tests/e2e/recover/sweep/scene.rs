//! The state that every run starts from: a stopped member whose WAL is ahead of the change archive,
//! which is ahead of the snapshots, with the test's own record of all acknowledged writes.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use etcdr_backup::lookup::keyspace::{Keyspace, Values};
use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::buckets;
use etcdr_restore_engine::kubernetes::Selector;
use etcdr_restore_engine::local::LocalFile;
use etcdr_schemas::SnapshotId;
use etcdr_schemas::stream::SegmentHeader;
use etcdr_tests::backup::files_under;
use etcdr_tests::clock::{shifted_clock_env, wait_for_next_second};
use etcdr_tests::etcd::{Cluster, ClusterSettings, TestMember};
use etcdr_tests::file_faults::FileFaults;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::process::{command, run_to_exit};
use etcdr_tests::versions::newest;
use serde_json::{Value, json};

use super::bucket::Bucket;
use crate::recover::host::Host;
use crate::stream::{
    archiving_agent, durable_revision, mark_point_in_time, pinned_name, segment_keys,
};

/// The key that each step overwrites, until the last archived step deletes it.
pub(super) const DELETED_KEY: &str = "/deleted";
/// The files and directories that are put back before each run.
const STATE: &str = "repository replica lagging spooling etcd kubernetes .local keys config.yaml \
    node tmp out files";
const FAST_ELECTION: [&str; 2] = ["--heartbeat-interval=20", "--election-timeout=200"];

/// The value and the lease of each key.
type Keys = BTreeMap<String, (String, i64)>;

pub(super) struct Scene {
    pub(super) host: Host,
    pub(super) faults: FileFaults,
    pub(super) bucket: Bucket,
    /// The library that shifts the clock of the commands, or an empty string.
    pub(super) clock_library: String,
    /// The keys after each acknowledged write, by revision.
    acknowledged: BTreeMap<i64, Keys>,
    /// The snapshots, oldest first.
    pub(super) snapshots: Vec<SnapshotId>,
    /// The last revision in the change archive.
    pub(super) archived: i64,
    /// The revision at the time `$TIME`, which is the last one that has [`DELETED_KEY`].
    pub(super) before_deletion: i64,
    /// The cluster at `$URL`, restored from the change archive, if it is running.
    pub(super) restored_cluster: Option<Cluster>,
    restored_member: TestMember,
}

impl Scene {
    pub(super) fn new() -> Self {
        let flags = FAST_ELECTION.iter().chain(&["--backend-batch-interval=1h"]);
        let host = Host::with_flags(&flags.flat_map(|it| ["    - ", it, "\n"]).collect::<String>());
        let mut scene = Self {
            faults: FileFaults::new(host.backup.dir(), "sweep"),
            restored_member: TestMember::new("m0", host.backup.path("restored/m0").into()),
            host,
            bucket: Bucket::start(),
            clock_library: String::new(),
            acknowledged: BTreeMap::from([(1, Keys::new())]),
            snapshots: Vec::new(),
            archived: 0,
            before_deletion: 0,
            restored_cluster: None,
        };
        scene.configure();
        scene.save_yesterday();
        scene.write_history();
        scene.fill_spool();
        scene.stop_member();
        scene.shell(&format!("mkdir pristine; cp -a {STATE} pristine"));

        crate::restore(&scene.host.backup, &["now"], &[scene.restored_member.clone()], &[]);
        scene.shell(
            "mv restored pristine; etcdr keygen --dir other; etcdr key replace other/recipient.txt
             etcdr key rotate --warnings-ok --identity keys/identity.txt \
             --identity other/identity.txt
             cp -a repository other",
        );
        scene
    }

    fn configure(&mut self) {
        let backup = &mut self.host.backup;
        let repository = json!({
            "signing_key": backup.path("keys/signing.key"),
            "public_key": backup.path("keys/signing.pub"),
            "retry_for": "1ms",
        });
        let config = json!({
            "repository": repository,
            "node": {"state_dir": backup.path("node")},
            // As the agent has it. Each rollback watches the archive for two intervals.
            "stream": {"interval": "1s"},
        });
        fs::write(backup.path("config.yaml"), config.to_string()).unwrap();

        let url = |name| format!("file://{}", backup.path(name));
        let mut lagging = config.clone();
        lagging["repository"]["url"] = url("repository").into();
        lagging["repositories"] = json!([{"name": "second", "url": url("lagging")}]);
        fs::write(backup.path("lagging.yaml"), lagging.to_string()).unwrap();
        let mut spooling = config;
        spooling["agent"] = json!({"state_dir": backup.path("spooling")});
        fs::write(backup.path("spooling.yaml"), spooling.to_string()).unwrap();

        backup.set_env("ETCDR_CONFIG", &backup.path("config.yaml"));
        self.shell(
            "mkdir tmp out node files; etcdr repository sign
             etcdr init --repository file://$PWD/replica --recipient keys/recipient.txt
             etcdr init --repository file://$PWD/lagging --recipient keys/recipient.txt",
        );
    }

    /// Saves a snapshot that even a slow clock has passed, and one for the deletion log.
    fn save_yesterday(&mut self) {
        let (variable, library) = shifted_clock_env(&self.path(""), -24 * 3600);
        self.host.backup.set_env(&variable, &library);
        for _ in 0..2 {
            self.write_step();
            self.host.save();
        }
        self.host.backup.unset_env(&variable);
        self.shell("etcdr snapshot delete latest~1 --yes");
    }

    /// Copies the last segment into the spool of `spooling.yaml`.
    fn fill_spool(&self) {
        let key = segment_keys(&self.host.backup, "live").pop().unwrap();
        let name = key.split_once("/live/").unwrap().1.replace('/', "-");
        self.shell(&format!(
            "etcdr snapshot show latest --config spooling.yaml
             spool=$(dirname $(find spooling -name newest.json))/stream/default
             find spooling -name changes.json -delete
             mkdir -p $spool; cp repository/{key} $spool/{name}"
        ));
    }

    /// Writes three snapshots with a merged segment among them, three later segments, and two
    /// revisions that only the WAL has.
    fn write_history(&mut self) {
        self.write_step();
        let mut agent = archiving_agent(&self.host.backup, "one", &self.host.endpoint);
        for key in ["signing_key", "public_key"] {
            let config: Value = crate::adversary::scenario::read_json(&self.path("config.yaml"));
            agent.config["repository"][key] = config["repository"][key].clone();
        }
        for pack in ["2s", "1h"] {
            agent.config["stream"]["pack"] = pack.into();
            agent.write_config();
            agent.kill();
            agent.start(&self.host.backup);
            self.wait_for_archive(&agent);
            self.write_step();
            self.wait_for_archive(&agent);
            let is_merged = || !segment_keys(&self.host.backup, "packs").is_empty();
            wait_until("a merged segment", is_merged, || agent.log());
            wait_for_next_second();
            self.host.save();
            self.shell("[ -d lagging/default/manifests ] || etcdr copy --all --to $PWD/lagging");
        }

        for _ in 0..2 {
            self.write_step();
            self.before_deletion = self.wait_for_archive(&agent);
        }
        self.host.backup.set_env("TIME", &mark_point_in_time());
        self.write(&["del", DELETED_KEY], |keys| drop(keys.remove(DELETED_KEY)));
        self.archived = self.wait_for_archive(&agent);
        agent.kill();
        self.put("/only/in/wal/1", 0);
        self.put("/only/in/wal/2", 0);

        let backup = &mut self.host.backup;
        self.snapshots = backup.snapshot_ids().iter().rev().map(|id| id.parse().unwrap()).collect();
        backup.set_env("SNAPSHOT", &self.snapshots.last().unwrap().to_string());
        backup.set_env("PINNED", &pinned_name(backup, self.before_deletion));
        backup.set_env("ARCHIVED", &self.archived.to_string());
        backup.run(&["snapshot", "hold", "latest~2", "--reason", "keep"]).assert_ok();
        backup.set_env("ETCD_BIN_DIR", newest().dir.to_str().unwrap());
        self.shell("etcdr snapshot export latest files/snapshot.db --snapshot-only; etcdr audit");
        self.shell("etcdr drill --members 1");
    }

    /// Cuts the power, and records the loss as `recover --stop` and a supervisor do.
    fn stop_member(&mut self) {
        self.host.power_off();
        self.host.run(&["--stop", "--yes"]).assert_ok();
        // The preallocated space would only slow down each run.
        self.shell(
            "rm -f etcd/member/wal/*.tmp */.etcdr-reserve; truncate -s 16K etcd/member/wal/*.wal
             truncate -s 128K etcd/member/snap/db",
        );

        let keys = self.host.backup.object_keys();
        let key = keys.iter().find(|it| it.contains("/recover") && it.ends_with("json")).unwrap();
        let loss = crate::adversary::scenario::read_json(&self.host.backup.object_path(key));
        let record = json!({
            "member_id": loss["member_id"], "cluster_id": loss["cluster_id"],
            "members": loss["members"], "at": loss["declared_at"],
            "disk": {"id": "", "file_system": 0}, "clean": true,
        });
        fs::write(self.path("node/member.json"), record.to_string()).unwrap();
    }

    fn write_step(&mut self) {
        let lease = self.host.ctl(&["lease", "grant", "7200", "-w", "json"]).json()["ID"].as_i64();
        self.put(&format!("/leased/{}", self.last_revision()), lease.unwrap());
        self.put(DELETED_KEY, 0);
    }

    fn put(&mut self, key: &str, lease: i64) {
        let value = format!("value-{}", self.last_revision() + 1);
        self.write(&["put", key, &value, &format!("--lease={lease:x}")], |keys| {
            keys.insert(key.to_owned(), (value.clone(), lease));
        });
    }

    fn write(&mut self, args: &[&str], change: impl FnOnce(&mut Keys)) {
        let response = self.host.ctl(&[args, &["-w", "json"]].concat()).assert_ok().json();
        let mut keys = self.acknowledged[&self.last_revision()].clone();
        change(&mut keys);
        self.acknowledged.insert(response["header"]["revision"].as_i64().unwrap(), keys);
    }

    fn wait_for_archive(&self, agent: &Agent) -> i64 {
        let revision = self.last_revision();
        wait_until("the archive", || durable_revision(agent) == Some(revision), || agent.log());
        revision
    }

    pub(super) fn last_revision(&self) -> i64 {
        *self.acknowledged.keys().next_back().unwrap()
    }

    pub(super) fn newest_snapshot(&self) -> SnapshotId {
        *self.snapshots.last().unwrap()
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.host.backup.dir().join(name)
    }

    pub(super) fn segment_header(&self, path: &str) -> SegmentHeader {
        let bytes = fs::read(self.path("pristine").join(path)).unwrap();
        serde_json::from_slice(bytes.split(|byte| *byte == b'\n').nth(1).unwrap()).unwrap()
    }

    /// Builds a command that runs `script` in the scene's directory and environment.
    pub(super) fn script(&self, script: &str) -> std::process::Command {
        let mut shell = command("sh");
        let etcdr = self.host.backup.command(&[]);
        shell.envs(etcdr.get_envs().filter_map(|(name, value)| Some((name, value?))));
        shell.args(["-ec", script]).current_dir(self.path("")).env("TMPDIR", self.path("tmp"));
        shell
    }

    #[track_caller]
    pub(super) fn shell(&self, script: &str) {
        run_to_exit(&mut self.script(script), &[]).assert_ok();
    }

    pub(super) fn reset(&self) {
        self.shell(&format!("rm -rf {STATE} .cache etcd.* .etcd*; cd pristine; cp -a {STATE} .."));
    }

    /// Adds a snapshot whose data stays under its staging key. It is the same one after each reset.
    pub(super) fn add_staged_snapshot(&self) {
        if !self.path("staged").exists() {
            let mut import = self.script(
                "etcdr snapshot import files/snapshot.db --warnings-ok
                 cp -a $BUCKET staged; ls staged/default/images/*.part",
            );
            import.env("BUCKET", self.bucket.repository_dir());
            self.bucket.run_versioned(&self.path("repository"), &mut import);
            self.reset();
        }
        self.shell("rm -r repository; cp -a staged repository");
    }

    /// Returns the paths of all files and directories that a run starts with.
    pub(super) fn paths(&self) -> Vec<String> {
        let files = files_under(&self.path("pristine"));
        let paths = files.iter().flat_map(|file| Path::new(file).ancestors());
        let mut paths: Vec<_> = paths.map(|path| path.display().to_string()).collect();
        paths.retain(|path| !path.is_empty());
        paths.sort();
        paths.dedup();
        paths
    }

    pub(super) fn start_restored_cluster(&mut self) {
        if self.restored_cluster.is_none() {
            self.shell("rm -rf restored; cp -a pristine/restored .");
            let flags = FAST_ELECTION.map(String::from).to_vec();
            let settings = ClusterSettings { server_args: flags, ..ClusterSettings::default() };
            let cluster =
                Cluster::from_members(newest(), vec![self.restored_member.clone()], settings);
            self.host.backup.set_env("URL", cluster.endpoint());
            self.restored_cluster = Some(cluster);
        }
    }

    /// Like [`Self::revision_in`], for the host's member once it serves.
    pub(super) fn served_revision(&self) -> i64 {
        self.host.wait_for_etcd();
        self.shell("mkdir -p out/served/member/snap");
        self.host
            .ctl(&["snapshot", "save", &self.host.backup.path("out/served/member/snap/db")])
            .assert_ok();
        self.revision_in("out/served")
    }

    /// Returns the revision whose acknowledged keys and leases a data directory has, or -1 if it
    /// has data that the cluster never had.
    pub(super) fn revision_in(&self, data_dir: &str) -> i64 {
        let path = self.path(data_dir).join("member/snap/db");
        let selector = Selector { keys: vec!["/".into()], prefix: true, ..Selector::default() };
        let keyspace = Keyspace::file(&path).unwrap();
        let read = keyspace.search_readable(selector, Values::All);
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let (matches, unread) = runtime.block_on(read).unwrap();
        unread.require_none().unwrap();
        let found = matches.keys.into_iter();
        let keys: Keys = found.map(|(key, it)| (text(&key), (text(&it.value), it.lease))).collect();

        let db = Db::open(LocalFile::open(&path).unwrap()).unwrap();
        let leases = db.bucket(buckets::LEASE).unwrap().unwrap();
        let exists = |id: i64| id == 0 || db.get(&leases, &id.to_be_bytes()).unwrap().is_some();
        let has_leases = keys.values().all(|(_, lease)| exists(*lease));
        let state = self.acknowledged.iter().find(|(_, it)| has_leases && **it == keys);
        state.map_or(-1, |(revision, _)| *revision)
    }
}
