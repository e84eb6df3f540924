//! Finds and examines the etcd databases on this host.

use std::cmp::Reverse;
use std::fs;
use std::path::{Path, PathBuf};

use etcdr_restore_engine::check::structure;
use etcdr_restore_engine::kubernetes::Selector;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::restore::old_member;
use etcdr_restore_engine::stream::Source;
use etcdr_restore_engine::wal::{self, survey::Survey};
use etcdr_schemas::manifest::Member;
use etcdr_schemas::report::{SalvageBase, Severity};
use etcdr_schemas::{ClusterId, Hidden, MemberId, RaftIndex, Revision, SnapshotId, Term};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use super::members::{KUBE_SYSTEM, uid_of};
use crate::snapshots::get::{self, KeySource, Values};
use crate::snapshots::resolve::DATABASE;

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
    /// Its WAL directory, if that exists.
    pub(super) wal_dir: Option<PathBuf>,
    /// The last term and index in the WAL; set by [`LocalDatabase::read_wal`].
    pub(super) raft_position: Option<(Term, RaftIndex)>,
    pub(super) wal: WalState,
}

/// What replaying the WAL of a directory yields.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum WalState {
    #[default]
    NotExamined,
    /// A running etcd holds it.
    Locked,
    /// There is no database that it can be replayed on.
    Unusable,
    Replayed(Replayed),
}

/// The result of a replay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Replayed {
    pub(super) base: SalvageBase,
    /// The snapshot, if that is the base.
    pub(super) snapshot: Option<SnapshotId>,
    pub(super) revision: Revision,
}

/// How to replay the WAL of a data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalReplay {
    /// The data directory.
    pub directory: PathBuf,
    /// The WAL directory.
    pub wal_dir: PathBuf,
    /// The snapshot to replay on, instead of a database in the directory.
    pub snapshot: Option<SnapshotId>,
    /// Whether the base may be an empty database.
    pub allow_empty_base: bool,
}

impl LocalDatabase {
    /// Reads the metadata of a database, without checking its pages.
    pub(super) fn open(path: PathBuf) -> Self {
        let own_wal = path.ancestors().nth(2).map(|member| member.join("wal"));
        let wal_dir = own_wal.filter(|wal| path.ends_with("snap/db") && wal.is_dir());
        let mut database = Self { wal_dir, path, ..Self::default() };

        match inspect(&database.path) {
            Ok(source) => {
                database.revision = Some(source.facts.revision);
                database.describe(&source);
            }
            Err(error) => database.corruption = Some(error.to_string()),
        }
        database
    }

    /// Takes the members and the alarms from the database, or from the result of a replay.
    pub(super) fn describe(&mut self, source: &Source) {
        let members = source.members.iter().cloned().map(|member| Member {
            id: MemberId(0),
            name: member.name,
            peer_urls: member.peer_urls,
            client_urls: member.client_urls,
            learner: false,
        });
        self.members = members.collect();
        self.has_corrupt_alarm |= source.alarms.iter().any(|alarm| alarm.contains("CORRUPT"));
    }

    /// Opens the database of a member, unless it has neither a database nor a WAL.
    pub(super) fn of_member(data_dir: &Path, wal_dir: Option<&Path>) -> Option<Self> {
        let path = data_dir.join(DATABASE).canonicalize();
        let path = path.or_else(|_| data_dir.canonicalize().map(|dir| dir.join(DATABASE))).ok()?;
        let wal_dir = wal_dir.map_or_else(|| data_dir.join("member/wal"), Path::to_owned);
        let has_wal = wal::segment_names(&wal_dir).is_ok() || data_dir.join("member/wal").is_dir();

        (path.exists() || has_wal).then(|| Self {
            cluster_id: old_member(data_dir, Some(&wal_dir)).and_then(|member| member.cluster_id),
            wal_dir: Some(wal_dir).filter(|directory| directory.is_dir()),
            ..Self::open(path)
        })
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

    /// Reads the owner and the end of the WAL.
    pub(super) async fn read_wal(&mut self) {
        let Some(wal_dir) = self.wal_dir.clone() else { return };
        if let Ok(Some(end)) = spawn_blocking(move || Survey::of(&wal_dir).position()).await {
            self.cluster_id = Some(end.cluster_id);
            self.raft_position = Some((end.last_term, end.last_index));
        }
    }

    /// Returns the revision if the database itself is intact.
    pub(super) fn intact_revision(&self) -> Option<Revision> {
        self.revision.filter(|_| self.corruption.is_none())
    }

    pub(super) const fn replayed(&self) -> Option<&Replayed> {
        if let WalState::Replayed(replayed) = &self.wal { Some(replayed) } else { None }
    }

    /// Returns the revision that a restore of this directory reaches, including its WAL.
    pub(super) fn restorable_revision(&self) -> Option<Revision> {
        self.replayed().map(|replayed| replayed.revision).or(self.intact_revision())
    }

    /// Returns whether the WAL can only be replayed on an empty database.
    pub(super) fn needs_empty_base(&self) -> bool {
        self.replayed().is_some_and(|replayed| replayed.base == SalvageBase::Empty)
    }

    /// Returns how a restore replays the WAL, if there is one to replay.
    pub(super) fn wal_replay(&self) -> Option<WalReplay> {
        Some(WalReplay {
            directory: self.directory().to_owned(),
            wal_dir: self.wal_dir.clone().filter(|_| self.wal != WalState::Unusable)?,
            snapshot: self.replayed().and_then(|replayed| replayed.snapshot),
            allow_empty_base: self.needs_empty_base(),
        })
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
