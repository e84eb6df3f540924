//! What this machine remembers of a repository, so that somebody who can write to the store cannot
//! change its past unnoticed: whom images are encrypted to, the newest snapshots, and the newest
//! archived changes. Changes that the store does not take for now wait there, too.
//!
//! One folder for each URL, in `agent.state_dir` or in the user's own state folder. Nothing depends
//! on it: a folder that is full, read-only or gone costs the comparison, never a snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};
use etcdr_restore_engine::outfile;
use etcdr_schemas::stream::HistoryId;
use etcdr_schemas::{ClusterId, ClusterName, Revision, Sha256Digest, SnapshotId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Upper bound of a file, in bytes.
const MAX_FILE: u64 = 1 << 20;

/// Most lineages that are remembered; the longest unseen go first.
const MAX_LINEAGES: usize = 256;

/// Most earlier lists of recipients that are remembered.
const MAX_EARLIER: usize = 16;

/// Whom images of a repository are encrypted to, as this machine knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pin {
    /// Where the repository is: for people.
    pub url: String,
    /// Its id.
    pub repository_id: String,
    /// The recipients; none: images are not encrypted.
    pub recipients: Vec<String>,
    /// Since when this list counts.
    pub pinned_at: DateTime<Utc>,
    /// When the list was signed, where that was verified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signed_at: Option<DateTime<Utc>>,
    /// Lists that counted before, the latest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<Vec<String>>,
}

impl Pin {
    /// The pin after this one, which remembers what counted before.
    #[must_use]
    pub fn followed_by(&self, next: Self) -> Self {
        let before = std::iter::once(&self.recipients).chain(&self.earlier);
        let before = before.filter(|list| **list != next.recipients && !list.is_empty());
        Self { earlier: before.take(MAX_EARLIER).cloned().collect(), ..next }
    }
}

/// The newest snapshot of a lineage that this machine has seen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenSnapshot {
    /// The name in the repository.
    pub cluster: ClusterName,
    /// The etcd cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// The snapshot.
    pub id: SnapshotId,
    /// SHA-256 of its manifest.
    pub manifest_sha256: Sha256Digest,
    /// When it was first seen.
    pub seen_at: DateTime<Utc>,
}

/// The archived changes of one history, as far as this machine has seen them. They have a file of
/// their own: earlier versions would drop them from the others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenChanges {
    /// The id of the repository: one that was made anew has none of them.
    pub repository_id: String,
    /// The name in the repository.
    pub cluster: ClusterName,
    /// The history.
    pub history: HistoryId,
    /// The snapshot that it begins with.
    pub base: SnapshotId,
    /// The last change.
    pub last: Revision,
    /// When that was received.
    pub at: DateTime<Utc>,
    /// Whether somebody has accepted here that some are missing: those that follow the snapshot
    /// need not be there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accepted: bool,
}

impl SeenChanges {
    /// The history and its beginning. One that is gone as a whole can leave its name to another.
    #[must_use]
    pub const fn line(&self) -> (HistoryId, SnapshotId) {
        (self.history, self.base)
    }
}

/// A snapshot that is held.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct HeldSnapshot {
    /// The name in the repository.
    pub cluster: ClusterName,
    /// The snapshot.
    pub id: SnapshotId,
}

/// What this machine has seen of snapshots.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seen {
    /// The newest one of each lineage.
    pub newest: Vec<SeenSnapshot>,
    /// Those that were held when it pruned last.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub held: BTreeSet<HeldSnapshot>,
}

impl Seen {
    /// Notes a snapshot; `false` when nothing newer was learned.
    pub fn note(&mut self, one: SeenSnapshot) -> bool {
        let same = |other: &&mut SeenSnapshot| {
            (&other.cluster, other.cluster_id) == (&one.cluster, one.cluster_id)
        };
        match self.newest.iter_mut().find(same) {
            Some(known) if known.id >= one.id => return false,
            Some(known) => *known = one,
            None => self.newest.push(one),
        }
        if self.newest.len() > MAX_LINEAGES {
            self.newest.sort_by_key(|one| std::cmp::Reverse(one.seen_at));
            self.newest.truncate(MAX_LINEAGES);
        }
        true
    }

    /// Forgets snapshots; `false` when none was known.
    pub fn forget(&mut self, ids: &[SnapshotId]) -> bool {
        let before = self.newest.len();
        self.newest.retain(|one| !ids.contains(&one.id));
        self.newest.len() < before
    }

    /// Those of a name.
    pub fn of<'a>(&'a self, cluster: &'a ClusterName) -> impl Iterator<Item = &'a SeenSnapshot> {
        self.newest.iter().filter(move |one| one.cluster == *cluster)
    }
}

/// The folder of one repository.
#[derive(Debug, Clone)]
pub struct StateFolder(PathBuf);

impl StateFolder {
    /// The folder of the repository at a URL. `endpoints` distinguish stores that have the same
    /// URLs.
    #[must_use]
    pub fn of(dir: &Path, url: &str, endpoints: &BTreeMap<&str, &str>) -> Self {
        let mut name = url.to_owned();
        for (variable, value) in endpoints {
            name.push_str(&format!("\n{variable}={value}"));
        }
        let name = Sha256Digest::of(name.as_bytes()).to_string();
        Self(dir.join("repositories").join(name.get(..32).unwrap_or(&name)))
    }

    /// A file or folder in it.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// The file of the pin.
    #[must_use]
    pub fn pin_file(&self) -> PathBuf {
        self.0.join("recipients.json")
    }

    /// The pin; `None` when there is none.
    ///
    /// # Errors
    /// When there is one that cannot be read.
    pub fn pin(&self) -> io::Result<Option<Pin>> {
        read(&self.pin_file())
    }

    /// Writes the pin.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn write_pin(&self, pin: &Pin) -> io::Result<()> {
        write(&self.pin_file(), pin)
    }

    /// The folder in which changes of a cluster wait for the store.
    #[must_use]
    pub fn stream(&self, cluster: &ClusterName) -> PathBuf {
        self.0.join("stream").join(cluster.as_str())
    }

    fn seen_file(&self) -> PathBuf {
        self.0.join("newest.json")
    }

    /// The newest snapshots that were seen.
    ///
    /// # Errors
    /// When there is a file that cannot be read.
    pub fn seen(&self) -> io::Result<Seen> {
        Ok(read(&self.seen_file())?.unwrap_or_default())
    }

    fn changes_file(&self) -> PathBuf {
        self.0.join("changes.json")
    }

    /// The archived changes that were seen.
    ///
    /// # Errors
    /// When there is a file that cannot be read.
    pub fn changes(&self) -> io::Result<Vec<SeenChanges>> {
        Ok(read(&self.changes_file())?.unwrap_or_default())
    }

    /// Remembers these archived changes, and none of before.
    ///
    /// # Errors
    /// When they cannot be written.
    pub fn write_changes(&self, mut seen: Vec<SeenChanges>) -> io::Result<()> {
        seen.sort_by_key(|one| std::cmp::Reverse(one.at));
        seen.truncate(MAX_LINEAGES);
        write(&self.changes_file(), &seen)
    }

    /// Changes what was seen, and writes it where something has changed. Another process that does
    /// so at the same moment may be undone: it will see the snapshot again.
    ///
    /// # Errors
    /// When it cannot be read or written.
    pub fn change_seen(&self, change: impl FnOnce(&mut Seen) -> bool) -> io::Result<()> {
        let mut seen = self.seen()?;
        if change(&mut seen) { write(&self.seen_file(), &seen) } else { Ok(()) }
    }
}

/// Reads a small file of JSON; `None` when there is none.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    read_up_to(path, MAX_FILE)
}

/// The same for one of at most `limit` bytes.
pub(crate) fn read_up_to<T: DeserializeOwned>(path: &Path, limit: u64) -> io::Result<Option<T>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        other => other?,
    };
    let mut bytes = Vec::new();
    file.take(limit).read_to_end(&mut bytes)?;
    serde_json::from_slice(&bytes).map(Some).map_err(io::Error::other)
}

/// Writes a small file of JSON in the place of an earlier one.
pub(crate) fn write<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    let mut json = serde_json::to_vec_pretty(value)?;
    json.push(b'\n');
    outfile::replace(path, &json).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn pin(recipients: &[&str]) -> Pin {
        Pin {
            url: "file:///r".to_owned(),
            repository_id: "1".to_owned(),
            recipients: recipients.iter().map(|&one| one.to_owned()).collect(),
            pinned_at: DateTime::UNIX_EPOCH,
            signed_at: None,
            earlier: Vec::new(),
        }
    }

    fn seen(cluster_id: u64, second: i64) -> SeenSnapshot {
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
    fn files_are_whole_private_and_of_one_repository() {
        let dir = tempfile::tempdir().unwrap();
        let none = BTreeMap::new();
        let at = |url| StateFolder::of(dir.path(), url, &none);
        let (one, other) = (at("s3://a"), at("s3://b"));
        assert_eq!(one.pin().unwrap(), None);
        one.write_pin(&pin(&["age1a"])).unwrap();
        one.write_pin(&pin(&["age1b"])).unwrap();
        assert_eq!(one.pin().unwrap(), Some(pin(&["age1b"])));
        assert_eq!(other.pin().unwrap(), None);
        let elsewhere = BTreeMap::from([("AWS_ENDPOINT", "https://other")]);
        assert_eq!(StateFolder::of(dir.path(), "s3://a", &elsewhere).pin().unwrap(), None);
        let file = one.pin_file();
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let folder = file.parent().unwrap();
        assert_eq!(folder.metadata().unwrap().permissions().mode() & 0o777, 0o700);
        assert_eq!(std::fs::read_dir(folder).unwrap().count(), 1, "nothing is left beside it");
        std::fs::write(&file, "{").unwrap();
        assert!(one.pin().is_err(), "one that cannot be read is not none");
    }

    #[test]
    fn only_newer_snapshots_of_a_lineage_take_the_place_of_what_was_seen() {
        let mut all = Seen::default();
        assert!(all.note(seen(1, 10)) && all.note(seen(2, 5)) && all.note(seen(1, 11)));
        assert!(!all.note(seen(1, 10)) && !all.note(seen(1, 11)));
        assert_eq!(all.newest, [seen(1, 11), seen(2, 5)]);
        assert!(all.forget(&[seen(1, 11).id]) && !all.forget(&[seen(1, 11).id]));
        for id in 0..1_000 {
            all.note(seen(id, i64::try_from(id).unwrap()));
        }
        assert_eq!(all.newest.len(), MAX_LINEAGES, "bounded");
    }

    #[test]
    fn a_pin_remembers_what_counted_before() {
        let third = pin(&["a"]).followed_by(pin(&["b"])).followed_by(pin(&["a"]));
        assert_eq!(third.earlier, [["b".to_owned()]]);
    }
}
