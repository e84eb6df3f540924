//! Finds and examines the etcd databases on this host.

use std::cmp::Reverse;
use std::fs;
use std::path::{Path, PathBuf};

use etcdr_restore_engine::check::structure;
use etcdr_restore_engine::kubernetes::Selector;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::restore::old_member;
use etcdr_restore_engine::stream::Source;
use etcdr_restore_engine::wal;
use etcdr_schemas::manifest::Member;
use etcdr_schemas::report::Severity;
use etcdr_schemas::{ClusterId, Hidden, MemberId, RaftIndex, Revision, Term};
use tokio::task::spawn_blocking;

use super::members::{KUBE_SYSTEM, uid_of};
use crate::get::{self, KeySource, Values};
use crate::resolve::DATABASE;

/// The number of entries of a directory that are searched for databases.
const MAX_ENTRIES: usize = 1000;
/// The number of copies that are listed, since each is read in full.
const MAX_COPIES: usize = 8;

/// A database on this host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct LocalDatabase {
    /// The database file.
    pub(super) path: PathBuf,
    /// Its revision, unless it cannot be opened.
    pub(super) revision: Option<Revision>,
    /// The first problem that was found in it.
    pub(super) corruption: Option<String>,
    pub(super) has_corrupt_alarm: bool,
    pub(super) members: Vec<Member>,
    pub(super) cluster_id: Option<ClusterId>,
    /// The UID of `kube-system`; set by [`LocalDatabase::check`].
    pub(super) cluster_uid: Option<String>,
    /// The last term and index in the WAL; set by [`LocalDatabase::check_with_wal`].
    pub(super) raft_position: Option<(Term, RaftIndex)>,
}

impl LocalDatabase {
    /// Reads the metadata of a database, without checking its pages.
    pub(super) fn open(path: PathBuf) -> Self {
        let source = match inspect(&path) {
            Ok(source) => source,
            Err(error) => {
                return Self { path, corruption: Some(error.to_string()), ..Self::default() };
            }
        };

        let members = source.members.into_iter().map(|member| Member {
            id: MemberId(0),
            name: member.name,
            peer_urls: member.peer_urls,
            client_urls: member.client_urls,
            learner: false,
        });
        Self {
            path,
            revision: Some(source.facts.revision),
            has_corrupt_alarm: source.alarms.iter().any(|alarm| alarm.contains("CORRUPT")),
            members: members.collect(),
            ..Self::default()
        }
    }

    /// Opens the database of this host's member, if there is one.
    pub(super) fn of_member(data_dir: &Path, wal_dir: Option<&Path>) -> Option<Self> {
        let path = data_dir.join(DATABASE).canonicalize().ok()?;
        let cluster_id = old_member(data_dir, wal_dir).and_then(|member| member.cluster_id);
        Some(Self { cluster_id, ..Self::open(path) })
    }

    /// Checks every page, and reads the cluster's UID. A database that opens may still be corrupt.
    pub(super) async fn check(&mut self) {
        if self.corruption.is_some() {
            return;
        }

        // A running etcd can reuse pages while they are read, so only a repeated finding counts.
        let path = self.path.clone();
        let check = move || first_corruption(&path).and_then(|_| first_corruption(&path));
        self.corruption = spawn_blocking(check).await.unwrap_or_else(|e| Some(e.to_string()));

        if let Ok(keys) = KeySource::file(&self.path) {
            self.cluster_uid = cluster_uid(keys).await;
        }
    }

    /// Checks the database, and reads the end of the member's WAL.
    pub(super) async fn check_with_wal(&mut self, wal_dir: PathBuf) {
        self.check().await;

        let read = move || wal::read_log(&wal_dir, &mut |_| Ok(())).ok();
        if let Ok(Some(log)) = spawn_blocking(read).await {
            let last_index = log.entries.map_or(log.state.commit, |(_, last)| last);
            self.raft_position = Some((Term(log.state.term), RaftIndex(last_index)));
        }
    }

    /// Returns the revision if the database can be restored.
    pub(super) fn intact_revision(&self) -> Option<Revision> {
        self.revision.filter(|_| self.corruption.is_none())
    }

    /// Returns the directory to pass to `--from`.
    pub(super) fn directory(&self) -> &Path {
        let suffixes = [DATABASE, "snap/db", "db"].map(Path::new);
        let suffix = suffixes.into_iter().find(|suffix| self.path.ends_with(suffix));
        let depth = suffix.map_or(0, |suffix| suffix.components().count());
        self.path.ancestors().nth(depth).unwrap_or(&self.path)
    }
}

fn inspect(database: &Path) -> etcdr_restore_engine::Result<Source> {
    Source::inspect(String::new(), LocalFile::open(database)?, None, true)
}

fn first_corruption(database: &Path) -> Option<String> {
    match LocalFile::open(database).and_then(|file| structure(file, &Hidden)) {
        Ok(checked) => {
            let mut findings = checked.findings.into_iter();
            findings.find(|found| found.severity == Severity::Damage).map(|found| found.message)
        }
        Err(error) => Some(error.to_string()),
    }
}

/// Returns the UID of the `kube-system` namespace in a database or a backup.
pub(super) async fn cluster_uid(keys: KeySource) -> Option<String> {
    let selector = Selector { keys: vec![KUBE_SYSTEM.into()], ..Selector::default() };
    let found = get::read(keys, selector, Values::All).await.ok()?;
    uid_of(&found.keys.get(KUBE_SYSTEM.as_bytes())?.value)
}

/// Returns the checked databases other than the member's own, highest revision first. They include
/// the backups that `kubeadm upgrade` leaves in `kubernetes_dir`.
pub(super) async fn copies(data_dir: &Path, kubernetes_dir: &Path) -> Vec<LocalDatabase> {
    let mut paths = databases(data_dir);
    for backup in entries(&kubernetes_dir.join("tmp"), "kubeadm-backup-etcd-") {
        paths.extend(database_in(&backup));
        paths.extend(entries(&backup, "").filter_map(|directory| database_in(&directory)));
    }
    paths.sort();
    paths.dedup();
    let own = data_dir.join(DATABASE).canonicalize().ok();
    paths.retain(|path| Some(path) != own.as_ref());

    let mut copies: Vec<_> = paths.into_iter().map(LocalDatabase::open).collect();
    copies.sort_by_key(|copy| Reverse(copy.revision));
    copies.truncate(MAX_COPIES);
    for copy in &mut copies {
        copy.check().await;
    }
    copies
}

/// Returns the databases in and next to a data directory: its own, those that were moved aside, and
/// copies whose name starts with the directory's name.
#[must_use]
pub fn databases(data_dir: &Path) -> Vec<PathBuf> {
    let name = data_dir.file_name().unwrap_or_default().to_string_lossy();
    let candidates = entries(&data_dir.with_file_name(""), &name)
        .chain(entries(data_dir, ""))
        .chain(entries(&data_dir.join("member"), ""));

    let mut found: Vec<_> = candidates.filter_map(|path| database_in(&path)).collect();
    found.sort();
    found.dedup();
    found
}

/// Lists the entries whose name starts with `prefix`, except for unfinished restores.
pub(super) fn entries(directory: &Path, prefix: &str) -> impl Iterator<Item = PathBuf> + use<> {
    let prefix = prefix.to_owned();
    let entries = fs::read_dir(directory).into_iter().flatten().flatten().take(MAX_ENTRIES);
    entries.filter_map(move |entry| {
        let name = entry.file_name().to_string_lossy().into_owned();
        (name.starts_with(&prefix) && !name.contains(".etcdr-partial")).then(|| entry.path())
    })
}

/// Returns the database in a data directory, or in its `member` or `snap` directory.
#[must_use]
pub fn database_in(path: &Path) -> Option<PathBuf> {
    let places = [DATABASE, "snap/db", "db"].map(|place| path.join(place));
    places.iter().find(|place| place.is_file())?.canonicalize().ok()
}

/// Returns the revision of a database, unless it cannot be read.
#[must_use]
pub fn revision_of(database: &Path) -> Option<Revision> {
    Some(inspect(database).ok()?.facts.revision)
}
