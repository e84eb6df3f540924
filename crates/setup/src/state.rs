//! Stores this host's local state for a repository.
//!
//! The local state records the recipients, the latest snapshots and the latest archived changes, so
//! that an attacker with write access to the storage backend cannot alter them undetected. It also
//! buffers changes that cannot be uploaded yet.
//!
//! Each repository location has its own directory, under `agent.state_dir` or the user's state
//! directory. If that directory is full, read-only or missing, tampering goes undetected, but
//! snapshots are still taken.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use chrono::{DateTime, Utc};
use etcdr_restore_engine::outfile;
use etcdr_schemas::file_watch::{self, Access};
use etcdr_schemas::stream::TimelineId;
use etcdr_schemas::{ClusterId, ClusterName, Revision, Sha256Digest, SnapshotId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

mod lookup;

pub(crate) use lookup::StateLookup;

/// The maximum size of a state file.
const MAX_STATE_FILE_BYTES: u64 = 1 << 20;

/// The `agent.state_dir` that the installer and the chart configure.
pub const STATE_DIR: &str = "/var/lib/etcdr";

/// The maximum number of etcd clusters, and of timelines, in the local state. The oldest entries
/// are dropped first.
const MAX_SEEN_CLUSTERS_OR_TIMELINES: usize = 256;

/// The maximum number of earlier recipient lists in a [`Pin`].
const MAX_EARLIER_RECIPIENT_LISTS: usize = 16;

/// The ID and the recipients of a repository, as recorded on this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pin {
    /// The repository URL, for information only.
    pub url: String,
    /// The repository ID.
    pub repository_id: String,
    /// The recipients. An empty list means that snapshots are not encrypted.
    pub recipients: Vec<String>,
    /// The time at which this recipient list was recorded.
    pub pinned_at: DateTime<Utc>,
    /// The time at which the list was signed, or `None` if no signature was verified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signed_at: Option<DateTime<Utc>>,
    /// The previously pinned recipient lists, most recent first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<Vec<String>>,
}

impl Pin {
    /// Returns `next`, with this pin's recipient lists recorded as its earlier lists.
    #[must_use]
    pub(crate) fn followed_by(&self, next: Self) -> Self {
        let earlier_lists = std::iter::once(&self.recipients).chain(&self.earlier);
        let earlier_lists =
            earlier_lists.filter(|list| **list != next.recipients && !list.is_empty());
        Self { earlier: earlier_lists.take(MAX_EARLIER_RECIPIENT_LISTS).cloned().collect(), ..next }
    }
}

/// The last recipient list that this process has encrypted to, by repository URL. It does not
/// depend on a state directory.
#[derive(Debug, Clone, Default)]
pub struct UsedRecipients(Arc<Mutex<BTreeMap<String, Pin>>>);

impl UsedRecipients {
    pub(crate) fn insert(&self, pin: Pin) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(pin.url.clone(), pin);
    }

    pub(crate) fn get(&self, url: &str) -> Option<Pin> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(url).cloned()
    }
}

/// The latest snapshot of one etcd cluster that this host has seen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenSnapshot {
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// The ID of the etcd cluster, if the manifest records one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// The snapshot ID.
    pub id: SnapshotId,
    /// The SHA-256 of the snapshot manifest.
    pub manifest_sha256: Sha256Digest,
    /// The time at which this host first saw the snapshot.
    pub seen_at: DateTime<Utc>,
}

/// The latest archived change of one timeline that this host has seen.
///
/// These records have their own file, because older etcdr versions would drop them when rewriting
/// the other state files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenChanges {
    /// The repository ID. A reinitialized repository is not expected to contain these changes.
    pub repository_id: String,
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// The ID of the timeline.
    #[serde(rename = "history")]
    pub timeline: TimelineId,
    /// The snapshot that the timeline starts from.
    pub base: SnapshotId,
    /// The revision of the latest change.
    pub last: Revision,
    /// The time at which the latest change was received.
    pub at: DateTime<Utc>,
    /// Whether the user has accepted missing changes on this host. If so, the changes immediately
    /// after the base snapshot need not exist.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accepted: bool,
}

impl SeenChanges {
    /// Returns the timeline ID and the base snapshot. Both are needed to identify a timeline,
    /// because the ID of a deleted timeline can be reused.
    #[must_use]
    pub(crate) const fn timeline_key(&self) -> (TimelineId, SnapshotId) {
        (self.timeline, self.base)
    }
}

/// A snapshot that is protected from pruning by a hold.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HeldSnapshot {
    /// The cluster name in the repository.
    pub cluster: ClusterName,
    /// The snapshot ID.
    pub id: SnapshotId,
}

/// The snapshots and holds that this host has seen in a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenSnapshots {
    /// The latest snapshot for each combination of cluster name and etcd cluster ID.
    pub newest: Vec<SeenSnapshot>,
    /// The snapshots that had a hold when this host last pruned the repository.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub held: BTreeSet<HeldSnapshot>,
}

impl SeenSnapshots {
    /// Records `snapshot` as the latest of its etcd cluster. Returns `false` if the same or a newer
    /// snapshot is already recorded.
    pub fn note(&mut self, snapshot: SeenSnapshot) -> bool {
        let is_same_cluster = |other: &&mut SeenSnapshot| {
            (&other.cluster, other.cluster_id) == (&snapshot.cluster, snapshot.cluster_id)
        };
        match self.newest.iter_mut().find(is_same_cluster) {
            Some(existing) if existing.id >= snapshot.id => return false,
            Some(existing) => *existing = snapshot,
            None => self.newest.push(snapshot),
        }

        if self.newest.len() > MAX_SEEN_CLUSTERS_OR_TIMELINES {
            self.newest.sort_by_key(|entry| std::cmp::Reverse(entry.seen_at));
            self.newest.truncate(MAX_SEEN_CLUSTERS_OR_TIMELINES);
        }
        true
    }

    /// Removes the given snapshots. Returns `false` if none of them was recorded.
    pub fn forget(&mut self, ids: &[SnapshotId]) -> bool {
        let old_len = self.newest.len();
        self.newest.retain(|snapshot| !ids.contains(&snapshot.id));
        self.newest.len() < old_len
    }

    /// Returns the recorded snapshots with the given cluster name.
    pub fn for_cluster<'a>(
        &'a self,
        cluster: &'a ClusterName,
    ) -> impl Iterator<Item = &'a SeenSnapshot> {
        self.newest.iter().filter(move |snapshot| snapshot.cluster == *cluster)
    }
}

/// The directory that contains this host's local state for one repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateFolder(PathBuf);

impl StateFolder {
    /// Returns the state directory, under `dir`, for the repository at `url`. `endpoints` contains
    /// the endpoint variables, which distinguish storage backends that have the same URL.
    #[must_use]
    pub fn new(dir: &Path, url: &str, endpoints: &BTreeMap<&str, &str>) -> Self {
        let mut identifier = url.to_owned();
        for (variable, value) in endpoints {
            identifier.push_str(&format!("\n{variable}={value}"));
        }

        let name = Sha256Digest::of(identifier.as_bytes()).to_string();
        Self(dir.join("repositories").join(name.get(..32).unwrap_or(&name)))
    }

    /// Returns the same repository's directory under `to`, given that this one is under `from`.
    pub(crate) fn moved(&self, from: &Path, to: &Path) -> Option<Self> {
        Some(Self(to.join(self.0.strip_prefix(from).ok()?)))
    }

    /// Returns the path of a file or subdirectory in this directory.
    pub fn path_of(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Returns the path of the file that stores the pinned recipients.
    #[must_use]
    pub fn pin_file(&self) -> PathBuf {
        self.0.join("recipients.json")
    }

    /// Reads the pinned recipients. Returns `None` if none have been recorded.
    ///
    /// # Errors
    /// Fails if the file exists but cannot be read or parsed.
    pub fn pin(&self) -> io::Result<Option<Pin>> {
        read_json(&self.pin_file())
    }

    /// Replaces the pinned recipients.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(crate) fn write_pin(&self, pin: &Pin) -> io::Result<()> {
        write_json(&self.pin_file(), pin)
    }

    /// Returns the directory in which a cluster's changes are buffered until they can be uploaded.
    #[must_use]
    pub fn stream(&self, cluster: &ClusterName) -> PathBuf {
        self.0.join("stream").join(cluster.as_str())
    }

    /// Returns the file that records where the archived and spooled changes of a cluster end.
    pub fn checkpoint_file(&self, cluster: &ClusterName) -> PathBuf {
        self.0.join(format!("checkpoint-{cluster}.json"))
    }

    fn lost_condition_file(&self) -> PathBuf {
        self.0.join("unconditional.json")
    }

    /// Returns `true` if this host's last probe proved that conditional writes do not work. An
    /// unreadable record proves nothing.
    pub(crate) fn has_lost_conditional_writes(&self) -> bool {
        matches!(read_json(&self.lost_condition_file()), Ok(Some(true)))
    }

    pub(crate) fn set_lost_conditional_writes(&self, is_lost: bool) -> io::Result<()> {
        if self.has_lost_conditional_writes() == is_lost {
            return Ok(());
        }
        write_json(&self.lost_condition_file(), &is_lost)
    }

    fn seen_snapshots_file(&self) -> PathBuf {
        self.0.join("newest.json")
    }

    /// Reads the record of the latest snapshots and holds. Returns an empty record if there is
    /// none.
    ///
    /// # Errors
    /// Fails if the file exists but cannot be read or parsed.
    pub fn seen(&self) -> io::Result<SeenSnapshots> {
        Ok(read_json(&self.seen_snapshots_file())?.unwrap_or_default())
    }

    /// Returns `true` if this host has recorded any snapshot or change of the repository.
    pub fn has_seen_backups(&self) -> bool {
        self.seen_snapshots_file().exists() || self.seen_changes_file().exists()
    }

    fn seen_changes_file(&self) -> PathBuf {
        self.0.join("changes.json")
    }

    /// Reads the record of the latest archived change of each timeline.
    ///
    /// # Errors
    /// Fails if the file exists but cannot be read or parsed.
    pub fn changes(&self) -> io::Result<Vec<SeenChanges>> {
        Ok(read_json(&self.seen_changes_file())?.unwrap_or_default())
    }

    /// Replaces the record of archived changes.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write_changes(&self, mut timelines: Vec<SeenChanges>) -> io::Result<()> {
        timelines.sort_by_key(|timeline| std::cmp::Reverse(timeline.at));
        timelines.truncate(MAX_SEEN_CLUSTERS_OR_TIMELINES);
        write_json(&self.seen_changes_file(), &timelines)
    }

    /// Applies `update` to the record of snapshots, and writes the record if `update` returns
    /// `true`.
    ///
    /// A concurrent update by another process may be lost. That is harmless, because the other
    /// process will see its snapshot again.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written.
    pub(crate) fn change_seen(
        &self,
        update: impl FnOnce(&mut SeenSnapshots) -> bool,
    ) -> io::Result<()> {
        let mut seen = self.seen()?;
        if update(&mut seen) { write_json(&self.seen_snapshots_file(), &seen) } else { Ok(()) }
    }
}

/// Reads and parses a small JSON file. Returns `None` if the file does not exist.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    read_json_with_limit(path, MAX_STATE_FILE_BYTES)
}

/// Reads and parses a JSON file of at most `limit` bytes. Returns `None` if the file does not
/// exist.
pub fn read_json_with_limit<T: DeserializeOwned>(path: &Path, limit: u64) -> io::Result<Option<T>> {
    let read = move |path: &Path| {
        let mut bytes = Vec::new();
        File::open(path)?.take(limit).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let bytes = match access_file(Access::Read, path, read) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other?,
    };
    serde_json::from_slice(&bytes).map(Some).map_err(io::Error::other)
}

/// Atomically writes `value` to a JSON file, replacing any existing file.
pub fn write_json<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    let mut json = serde_json::to_vec_pretty(value)?;
    json.push(b'\n');
    write_file(path, json)
}

/// Atomically replaces a file in the state directory, which may belong to a service user.
pub fn write_file(path: &Path, bytes: impl AsRef<[u8]> + Send + 'static) -> io::Result<()> {
    access_file(Access::Write, path, move |path| {
        let write = || outfile::replace(path, bytes.as_ref());
        etcdr_repository::write_as_directory_owner(path, write).map_err(io::Error::other)
    })
}

/// Runs `operation` on a file in the state directory. The files of one directory hang together, so
/// the agent waits for it only once.
pub fn access_file<T: Send + 'static>(
    kind: Access,
    path: &Path,
    operation: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let file = path.to_owned();
    file_watch::access(kind, path.parent().unwrap_or(path), move |_| operation(&file))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn pin(recipients: &[&str]) -> Pin {
        Pin {
            url: "file:///r".to_owned(),
            repository_id: "1".to_owned(),
            recipients: recipients.iter().map(|&recipient| recipient.to_owned()).collect(),
            pinned_at: DateTime::UNIX_EPOCH,
            signed_at: None,
            earlier: Vec::new(),
        }
    }

    fn seen_snapshot(cluster_id: u64, second: i64) -> SeenSnapshot {
        let time = DateTime::from_timestamp(second, 0).unwrap();
        SeenSnapshot {
            cluster: ClusterName::default(),
            cluster_id: Some(ClusterId(cluster_id)),
            id: SnapshotId::new(time, Revision(1), 1),
            manifest_sha256: Sha256Digest::of(b"x"),
            seen_at: time,
        }
    }

    #[test]
    fn pin_is_replaced_atomically_private_and_per_repository() {
        let dir = tempfile::tempdir().unwrap();
        let no_endpoints = BTreeMap::new();
        let folder_for = |url| StateFolder::new(dir.path(), url, &no_endpoints);
        let first = folder_for("s3://a");
        let second = folder_for("s3://b");

        assert_eq!(first.pin().unwrap(), None);
        first.write_pin(&pin(&["age1a"])).unwrap();
        first.write_pin(&pin(&["age1b"])).unwrap();
        assert_eq!(first.pin().unwrap(), Some(pin(&["age1b"])));
        assert_eq!(second.pin().unwrap(), None);

        let other_endpoint = BTreeMap::from([("AWS_ENDPOINT", "https://other")]);
        assert_eq!(StateFolder::new(dir.path(), "s3://a", &other_endpoint).pin().unwrap(), None);

        let file = first.pin_file();
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let parent = file.parent().unwrap();
        assert_eq!(parent.metadata().unwrap().permissions().mode() & 0o777, 0o700);
        assert_eq!(std::fs::read_dir(parent).unwrap().count(), 1, "nothing is left beside it");

        std::fs::write(&file, "{").unwrap();
        assert!(first.pin().is_err(), "one that cannot be read is not none");
    }

    #[test]
    fn only_a_newer_snapshot_replaces_the_recorded_one() {
        let mut seen = SeenSnapshots::default();
        assert!(
            seen.note(seen_snapshot(1, 10))
                && seen.note(seen_snapshot(2, 5))
                && seen.note(seen_snapshot(1, 11))
        );
        assert!(!seen.note(seen_snapshot(1, 10)) && !seen.note(seen_snapshot(1, 11)));
        assert_eq!(seen.newest, [seen_snapshot(1, 11), seen_snapshot(2, 5)]);

        assert!(
            seen.forget(&[seen_snapshot(1, 11).id]) && !seen.forget(&[seen_snapshot(1, 11).id])
        );

        for id in 0..1_000 {
            seen.note(seen_snapshot(id, i64::try_from(id).unwrap()));
        }
        assert_eq!(seen.newest.len(), MAX_SEEN_CLUSTERS_OR_TIMELINES, "bounded");
    }

    #[test]
    fn pin_keeps_earlier_recipient_lists() {
        let third = pin(&["a"]).followed_by(pin(&["b"])).followed_by(pin(&["a"]));
        assert_eq!(third.earlier, [["b".to_owned()]]);
    }
}
