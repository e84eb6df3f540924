//! A one-member cluster whose history can be broken, with a model of the data that it must have.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use etcdr_tests::backup::{BackupFixture, assert_matches_schema};
use etcdr_tests::clock::wait_for_next_second;
use etcdr_tests::etcd::{Cluster, ClusterSettings, TestMember};
use etcdr_tests::gateway::Gateway;
use etcdr_tests::process::{self, CommandOutput};
use etcdr_tests::trees::{move_tree, replace_with_copy};
use etcdr_tests::versions::EtcdVersion;
use serde_json::json;

use crate::{boot_restored, try_restore};

/// One put or deletion of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) revision: i64,
    pub(super) key: String,
    /// A value that no other change has, or `None` for a deletion.
    pub(super) value: Option<u64>,
}

/// The changes that lead to a state, oldest first.
#[derive(Debug, Clone, Default)]
pub(super) struct Log {
    pub(super) changes: Vec<Change>,
    pub(super) compacted: i64,
}

impl Log {
    /// Returns the log as it was at `revision`.
    pub(super) fn until(&self, revision: i64) -> Self {
        let changes = self.changes.iter().filter(|change| change.revision <= revision);
        Self { changes: changes.cloned().collect(), compacted: self.compacted }
    }

    pub(super) fn keys(&self) -> BTreeMap<String, u64> {
        let last: BTreeMap<_, _> =
            self.changes.iter().map(|change| (change.key.clone(), change.value)).collect();
        last.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
    }

    /// Returns `true` if this log has every change of `other`.
    pub(super) fn includes(&self, other: &Self) -> bool {
        self.changes.starts_with(&other.changes)
    }

    /// Returns the changes whose records compaction has left.
    pub(super) fn records(&self) -> impl Iterator<Item = &Change> {
        let live = self.until(self.compacted).keys();
        self.changes.iter().filter(move |change| {
            change.revision > self.compacted
                || change.value.is_some() && live.get(&change.key) == change.value.as_ref()
        })
    }
}

pub(super) struct History {
    version: EtcdVersion,
    dir: PathBuf,
    member: TestMember,
    /// `None` while etcd is stopped.
    cluster: Option<Cluster>,
    pub(super) log: Log,
    /// The log at the time of the disk copy and the snapshot file that rollbacks return to.
    checkpoint: Option<Log>,
    /// The log of the disk that the last reset or restore replaced.
    replaced: Option<Log>,
    /// The number of keys that are written in turn. The key depends only on the revision, so that
    /// both sides of a break have the same write pattern.
    pub(super) key_count: i64,
}

impl History {
    pub(super) fn start(version: &EtcdVersion, backup: &BackupFixture) -> Self {
        let dir = backup.dir().join("live");
        let member = TestMember::new("m0", dir.join("m0"));
        let (version, log) = (version.clone(), Log::default());
        let (checkpoint, replaced) = (None, None);
        let mut history = Self {
            version,
            dir,
            member,
            cluster: None,
            log,
            checkpoint,
            replaced,
            key_count: 1000,
        };
        history.boot(&[]);
        history
    }

    pub(super) fn cluster(&self) -> &Cluster {
        self.cluster.as_ref().unwrap()
    }

    pub(super) fn boot(&mut self, flags: &[&str]) {
        let server_args = flags.iter().map(ToString::to_string).collect();
        let settings = ClusterSettings { server_args, ..ClusterSettings::default() };
        let members = vec![self.member.clone()];
        self.cluster = Some(Cluster::from_members(&self.version, members, settings));
    }

    /// Kills etcd after it has committed its last batch. Later snapshot IDs sort after earlier
    /// ones.
    pub(super) fn stop(&mut self) {
        std::thread::sleep(Duration::from_millis(250));
        self.cluster = None;
        wait_for_next_second();
    }

    pub(super) fn write(&mut self, count: usize) {
        static NEXT_VALUE: AtomicU64 = AtomicU64::new(1_000_000);
        let gateway = Gateway::new(self.cluster().endpoint());
        for revision in (self.cluster().revision() + 1..).take(count) {
            let key = format!("/k/{}", revision % self.key_count);
            let value = NEXT_VALUE.fetch_add(1, Ordering::Relaxed);
            gateway.put(&key, value.to_string());
            self.log.changes.push(Change { revision, key, value: Some(value) });
        }
    }

    pub(super) fn delete_all(&mut self) {
        self.cluster().ctl(&["del", "--prefix", "/k/"]);
        let revision = self.cluster().revision();
        let to_change = |key| Change { revision, key, value: None };
        let deletions: Vec<_> = self.log.keys().into_keys().map(to_change).collect();
        self.log.changes.extend(deletions);
    }

    /// Compacts all but the last `kept` revisions, unless that has been done.
    pub(super) fn compact(&mut self, kept: i64) {
        let revision = self.cluster().revision() - kept;
        let request = json!({"revision": revision, "physical": true});
        if revision > self.log.compacted.max(1) {
            Gateway::new(self.cluster().endpoint()).call("kv/compaction", &request);
            self.log.compacted = revision;
        }
    }

    /// Adds raft entries that do not change the revision.
    pub(super) fn grant_leases(&self, count: usize) {
        let gateway = Gateway::new(self.cluster().endpoint());
        (0..count).for_each(|_| drop(gateway.call("lease/grant", &json!({"TTL": 100_000}))));
    }

    pub(super) fn checkpoint_file(&self) -> Option<String> {
        self.checkpoint.as_ref().map(|_| self.dir.join("checkpoint.db").display().to_string())
    }

    /// Saves a snapshot file and a copy of the disk, for later rollbacks.
    pub(super) fn set_checkpoint(&mut self) {
        self.checkpoint = Some(self.log.clone());
        self.cluster().ctl(&["snapshot", "save", &self.checkpoint_file().unwrap()]);
        self.stop();
        replace_with_copy(&self.member.data_dir, self.dir.join("disk"));
        self.boot(&[]);
    }

    /// Starts a second cluster with the same ID from the checkpoint.
    pub(super) fn fork(&self) -> Self {
        let dir = tempfile::tempdir_in(&self.dir).unwrap().keep();
        let member = TestMember::new("m0", dir.join("m0"));
        replace_with_copy(self.dir.join("disk"), &member.data_dir);
        let version = self.version.clone();
        let log = self.checkpoint.clone().unwrap();
        let (checkpoint, replaced) = (None, None);
        let mut fork =
            Self { version, dir, member, cluster: None, log, checkpoint, replaced, ..*self };
        fork.boot(&["--force-new-cluster"]);
        fork
    }

    pub(super) fn reset(&mut self) {
        self.wipe();
        self.log = Log::default();
        self.boot(&[]);
    }

    /// Returns to the disk that the last reset, rollback or restore replaced, if there is one.
    pub(super) fn bring_back_disk(&mut self) {
        let Some(log) = self.replaced.take() else { return };
        self.stop();
        replace_with_copy(self.dir.join("replaced"), &self.member.data_dir);
        self.log = log;
        self.boot(&[]);
    }

    pub(super) fn revert_disk(&mut self) {
        self.wipe();
        replace_with_copy(self.dir.join("disk"), &self.member.data_dir);
        self.log = self.checkpoint.clone().unwrap();
        self.boot(&[]);
    }

    /// Restores the checkpoint with the old flags. Only recent versions can raise the revision.
    pub(super) fn restore_with_etcd_tool(&mut self, raises_revision: bool) {
        self.wipe();
        let TestMember { peer_url, data_dir, .. } = &self.member;
        let (file, dir) = (self.checkpoint_file().unwrap(), data_dir.display().to_string());
        let members = format!("m0={peer_url}");
        let mut args = vec!["snapshot", "restore", &file, "--data-dir", &dir, "--name", "m0"];
        args.extend(["--initial-cluster", &members, "--initial-advertise-peer-urls", peer_url]);
        let raises_revision = raises_revision && self.version.number >= (3, 5, 10);
        if raises_revision {
            args.extend(["--bump-revision", "1000", "--mark-compacted"]);
        }
        process::run(&self.version.restore_tool(), &args).assert_ok();

        self.log = self.checkpoint.clone().unwrap();
        self.boot(&[]);
        if raises_revision {
            self.log.compacted = self.cluster().revision();
        }
    }

    /// Restores `name` with etcdr. The caller sets the log to that of the restored data.
    pub(super) fn restore_with_etcdr(&mut self, backup: &BackupFixture, name: &str) {
        self.wipe();
        let output = restore_as_resolved(backup, name, std::slice::from_ref(&self.member));
        assert!([0, 3].contains(&output.code), "{output:?}");
        self.boot(&[]);
    }

    fn wipe(&mut self) {
        self.stop();
        move_tree(&self.member.data_dir, self.dir.join("replaced"));
        self.replaced = Some(self.log.clone());
    }

    /// Asserts that etcd serves the keys of `log` after a restore of `name`.
    #[track_caller]
    pub(super) fn assert_restores(&self, backup: &BackupFixture, name: &str, log: &Log) {
        assert_eq!(restored_keys(&self.version, backup, name), Ok(log.keys()), "{name}");
    }
}

/// Restores what `name` resolves to, under its pinned name if etcdr offers a choice.
fn restore_as_resolved(
    backup: &BackupFixture,
    name: &str,
    members: &[TestMember],
) -> CommandOutput {
    let output = try_restore(backup, &[name], members, &[]);
    match output.offered_names().pop() {
        Some(pinned) => try_restore(backup, &[&pinned], members, &[]),
        None => output,
    }
}

/// Restores `name`, and returns the keys that etcd then serves, or the error that etcdr printed.
pub(super) fn restored_keys(
    version: &EtcdVersion,
    backup: &BackupFixture,
    name: &str,
) -> Result<BTreeMap<String, u64>, String> {
    let dir = tempfile::tempdir_in(backup.dir()).unwrap();
    let members = vec![TestMember::new("m0", dir.path().join("m0"))];
    let output = restore_as_resolved(backup, name, &members);
    if ![0, 3].contains(&output.code) {
        return Err(format!("{}{}", output.stdout_text(), output.stderr));
    }
    assert_matches_schema(&output.json());

    let pairs = boot_restored(version, members).ctl(&["get", "--prefix", "/k/"]);
    let words: Vec<_> = pairs.split_whitespace().collect();
    Ok(words.chunks(2).map(|pair| (pair[0].to_owned(), pair[1].parse().unwrap())).collect())
}
