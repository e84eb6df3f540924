//! Caches the revisions of external files in this host's state directory.
//!
//! Reading a file's revision requires unpacking the file. With the cache, `status` can use the
//! revisions that a drill has read.

use std::cmp::Reverse;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use chrono::{DateTime, Utc};
use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::kubernetes::ObjectKey;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::{buckets, facts, lineage, mvcc};
use etcdr_schemas::lineage::{Fingerprint, State};
use etcdr_schemas::{MemberId, RaftIndex, Revision};
use etcdr_setup::state;
use serde::{Deserialize, Serialize};

use super::{ClusterFiles, FetchedFile, Fetcher, FoundFile};

/// The maximum size of a file or database that is fetched only to compare its revision.
const MAX_COMPARISON_FILE_BYTES: u64 = 128 << 20;
/// The maximum number of bytes that one command fetches from one repository only to compare
/// revisions.
pub const MAX_COMPARISON_TOTAL_BYTES: u64 = 512 << 20;
/// The maximum number of files per cluster whose revisions are cached.
const MAX_CACHED_REVISIONS: usize = 64;

/// The limit on the files that are fetched only to read their revisions.
#[derive(Debug)]
pub struct FileFetchBudget {
    /// The remaining number of files that may be fetched regardless of size or encryption.
    unconditional_files_left: AtomicU64,
    /// The remaining number of bytes for further small, unencrypted files.
    optional_bytes_left: AtomicU64,
}

impl FileFetchBudget {
    /// Allows `required_files` downloads of any size, and further ones up to `optional_bytes`.
    pub const fn new(required_files: u64, optional_bytes: u64) -> Self {
        Self {
            unconditional_files_left: AtomicU64::new(required_files),
            optional_bytes_left: AtomicU64::new(optional_bytes),
        }
    }

    /// Deducts a file from the budget, and returns `true` if the file may be fetched.
    pub(super) fn try_reserve(&self, FoundFile { facts, .. }: &FoundFile) -> bool {
        let try_take = |remaining: &AtomicU64, amount| {
            let subtract = |remaining: u64| remaining.checked_sub(amount);
            remaining.try_update(Ordering::Relaxed, Ordering::Relaxed, subtract).is_ok()
        };
        let size = facts.db_size.unwrap_or(0).max(facts.size);
        let is_cheap = size <= MAX_COMPARISON_FILE_BYTES && !facts.form.contains("age");
        try_take(&self.unconditional_files_left, 1)
            || is_cheap && try_take(&self.optional_bytes_left, size)
    }
}

/// The cached revision of one file, and the metadata that identifies the file and its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileRevision {
    pub(super) name: String,
    pub(super) size: u64,
    pub(super) modified: DateTime<Utc>,
    pub(super) taken_at: DateTime<Utc>,
    pub(super) revision: Revision,
    pub(super) members: Vec<MemberId>,
    /// Whether the snapshot has leases that a running Kubernetes cluster renews continuously.
    pub(super) has_heartbeats: bool,
    #[serde(default)]
    pub(super) raft_index: Option<RaftIndex>,
    #[serde(default)]
    pub(super) compact_revision: Option<Revision>,
    #[serde(default)]
    pub(super) fingerprint: Fingerprint,
}

impl FileRevision {
    /// Returns what the file shows about its lineage. Its member may have been lagging.
    pub(super) fn state(&self) -> State {
        let mut state = State::new(None, self.revision, self.raft_index);
        state.compact_revision = self.compact_revision;
        state.fingerprint = self.fingerprint.clone();
        state
    }
}

/// The known revisions of one cluster's files.
pub struct RevisionCache<'a> {
    pub(super) fetcher: Fetcher<'a>,
    path: Option<PathBuf>,
    /// The most recently modified file comes first.
    pub(super) entries: Vec<FileRevision>,
}

impl<'a> RevisionCache<'a> {
    pub(super) fn load(fetcher: Fetcher<'a>, cluster_files: &ClusterFiles) -> Self {
        let state_dir = fetcher.settings.state().ok().flatten();
        let path = state_dir.map(|state_dir| {
            state_dir.path_of(&format!("revisions/{}.json", cluster_files.cluster))
        });
        let entries = path.as_ref().and_then(|path| state::read_json(path).ok().flatten());
        Self { fetcher, path, entries: entries.unwrap_or_default() }
    }

    /// Caches the revision of a file that has already been fetched.
    pub async fn insert(&mut self, fetched: &FetchedFile) {
        if self.get(&fetched.file).is_some() {
            return;
        }

        let path = fetched.path();
        let file = fetched.file.clone();
        let read = tokio::task::spawn_blocking(move || read_revision(&path, &file)).await;
        self.entries.extend(read.ok().flatten());
        self.entries.sort_by_key(|entry| Reverse(entry.modified));

        // Only the cache file is limited. Older entries stay in memory.
        let newest: Vec<_> = self.entries.iter().take(MAX_CACHED_REVISIONS).collect();
        if let Some(Err(error)) = self.path.as_ref().map(|path| state::write_json(path, &newest)) {
            tracing::debug!(%error, "cannot cache the revisions of the files");
        }
    }

    pub(super) fn get(&self, file: &FoundFile) -> Option<&FileRevision> {
        let key = (&file.facts.name, file.facts.size, file.modified());
        self.entries.iter().find(|entry| (&entry.name, entry.size, entry.modified) == key)
    }
}

fn read_revision(path: &Path, file: &FoundFile) -> Option<FileRevision> {
    let db = Db::open(LocalFile::open(path).ok()?).ok()?;
    let facts = facts::facts(&db).ok()?;

    let mut has_heartbeats = false;
    let scanned = db.scan(&db.bucket(buckets::KEY).ok()??, &mut |_, record| {
        has_heartbeats =
            mvcc::key_of(record).and_then(ObjectKey::parse).is_some_and(is_heartbeat_lease);
        Ok(if has_heartbeats { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
    });
    scanned.ok()?;
    let state = lineage::measure(&db, &[]).ok()?.state;

    Some(FileRevision {
        name: file.facts.name.clone(),
        size: file.facts.size,
        modified: file.modified(),
        taken_at: file.facts.id.time(),
        revision: facts.revision,
        members: facts.membership.members,
        has_heartbeats,
        raft_index: state.raft_index,
        compact_revision: state.compact_revision,
        fingerprint: state.fingerprint,
    })
}

/// Returns `true` for the leases of kubelets, control plane leader elections and API servers.
fn is_heartbeat_lease(key: ObjectKey<'_>) -> bool {
    matches!(
        (key.resource, key.namespace),
        ("leases", Some("kube-node-lease" | "kube-system")) | ("masterleases", _)
    )
}
