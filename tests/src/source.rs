//! Snapshot files written by real etcd, which are created once per run and shared between tests.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};

use crate::etcd::Cluster;
use crate::oracle::ClusterContents;
use crate::trees::remove_tree;
use crate::versions::EtcdVersion;
use crate::workload::{self, WorkloadSummary};

/// A snapshot file saved by `etcdctl snapshot save`, and the contents of its source cluster.
#[derive(Debug, Clone)]
pub struct SourceSnapshot {
    /// The path of the snapshot file.
    pub file: PathBuf,
    /// The path of a copy of `member/snap/db`, taken after the member was killed.
    pub raw_db: PathBuf,
    /// The contents of the cluster at the time of the snapshot.
    pub contents: ClusterContents,
    /// The final revision and the compact revision of the workload.
    pub workload: WorkloadSummary,
    /// The HashKV that the live member reported at the final revision, and its compact revision.
    pub hash_kv: (u64, i64),
}

impl SourceSnapshot {
    /// Returns the snapshot for an etcd version, creating it on first use. All tests in a test
    /// binary share the result.
    ///
    /// # Panics
    /// Panics if an etcd request fails.
    #[must_use]
    pub fn for_version(version: &EtcdVersion) -> Arc<Self> {
        static CACHE: OnceLock<Mutex<BTreeMap<String, Arc<SourceSnapshot>>>> = OnceLock::new();

        let cache = CACHE.get_or_init(Mutex::default);
        // Ignore poisoning, so that a test that panicked here does not fail the other tests.
        let mut cache = cache.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        Arc::clone(
            cache.entry(version.text()).or_insert_with(|| Arc::new(create_snapshot(version))),
        )
    }

    /// Returns the contents of the snapshot file.
    ///
    /// # Panics
    /// Panics if the file cannot be read.
    #[must_use]
    pub fn bytes(&self) -> Vec<u8> {
        std::fs::read(&self.file).expect("the snapshot file")
    }
}

/// Returns a directory under `.cache/tests` that no other running process uses.
///
/// The snapshots are never dropped, so they cannot use a temporary directory. A later run takes
/// over the directory instead.
///
/// # Panics
/// Panics if the directory cannot be created.
#[must_use]
pub fn process_dir() -> &'static Path {
    static LOCKED: OnceLock<(PathBuf, File)> = OnceLock::new();

    let try_lock = |number: u16| {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../.cache/tests/{number}"));
        std::fs::create_dir_all(&dir).expect("a directory");
        let lock = File::open(&dir).expect("a directory");
        lock.try_lock().is_ok().then_some((dir, lock))
    };
    &LOCKED.get_or_init(|| (0..1000).find_map(try_lock).expect("an unlocked directory")).0
}

fn create_snapshot(version: &EtcdVersion) -> SourceSnapshot {
    let dir = process_dir().join(version.text());
    drop(remove_tree(&dir));
    std::fs::create_dir_all(&dir).expect("a directory");

    let mut cluster = Cluster::new(version, 1, &dir);
    let load = workload::write(&cluster, 42, 24);
    let file = dir.join("snapshot.db");
    cluster.ctl(&["snapshot", "save", &file.display().to_string()]);
    let hash = cluster.hash_kv(load.revision)[0];
    let state = ClusterContents::read(&cluster);

    let data_dir = cluster.members[0].data_dir.clone();
    cluster.kill();
    let raw = dir.join("raw.db");
    std::fs::copy(data_dir.join("member/snap/db"), &raw).expect("a copy of the database");
    drop(remove_tree(data_dir));
    SourceSnapshot { file, raw_db: raw, contents: state, workload: load, hash_kv: hash }
}
