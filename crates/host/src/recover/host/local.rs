//! Finds and examines the etcd databases on this host.

use std::cmp::Reverse;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use etcdr_backup::lookup::keyspace::{Keyspace, Values};
use etcdr_backup::lookup::records::RecordSummary;
use etcdr_platform::layout::{DATABASE, HostLayout, list_paths_with_prefix};
use etcdr_platform::server_commands::describe_version;
use etcdr_recovery::restore::members::{KUBE_SYSTEM_KEY, object_uid};
use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::check::structure::{is_damage_beyond_freelist, structure};
use etcdr_restore_engine::kubernetes::Selector;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::restore::old_member;
use etcdr_restore_engine::stream::RestoreSource;
use etcdr_restore_engine::wal::survey::Survey;
use etcdr_restore_engine::wal::{self};
use etcdr_schemas::manifest::Member;
use etcdr_schemas::report::{SalvageBase, Severity};
use etcdr_schemas::{ClusterId, MemberId, NoProgress, RaftIndex, Revision, SnapshotId, Term};
use etcdr_setup::support::file_stamp::FileStamp;
use etcdr_setup::support::skipped::SkippedData;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

/// The maximum number of database copies to list. Each listed copy is read in full.
const MAX_DATABASE_COPIES: usize = 8;
/// The maximum number of times that a changing database is read. An etcd that keeps crashing on a
/// corrupt database writes to it only now and then.
const MAX_READS: usize = 3;

/// An etcd database on this host, with the results of examining it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LocalDatabase {
    /// The path of the database file.
    pub(crate) path: PathBuf,
    /// The result of [`directory_birth`] for this database.
    pub(crate) directory_birth: Option<u64>,
    /// The revision of the database, or `None` if the file cannot be opened.
    pub(crate) revision: Option<Revision>,
    /// The reason why the database is unusable: its first corruption, or a read error.
    pub(crate) corruption: Option<String>,
    /// Whether the file kept changing while it was read, so that its integrity is unknown.
    pub(crate) is_unchecked: bool,
    /// Whether only the stored freelist is corrupt, which does not prevent a restore.
    pub(crate) has_only_corrupt_freelist: bool,
    pub(crate) has_corrupt_alarm: bool,
    /// The members that the database lists. Their IDs are not filled in.
    pub(crate) members: Vec<Member>,
    /// The name of the member that wrote the WAL.
    pub(crate) owner: Option<String>,
    pub(crate) cluster_id: Option<ClusterId>,
    /// The UID of the `kube-system` namespace. Set by [`LocalDatabase::check_integrity`].
    pub(crate) cluster_uid: Option<String>,
    /// The WAL directory, or `None` if it does not exist.
    pub(crate) wal_dir: Option<PathBuf>,
    /// The last Raft term and index in the WAL. Set by [`LocalDatabase::read_wal_metadata`].
    pub(crate) raft_position: Option<(Term, RaftIndex)>,
    pub(crate) wal: WalReplayState,
    /// Whether etcd would apply WAL entries at which every replay stops.
    pub(crate) etcd_replays_more: bool,
    /// The records after the replay of the WAL, if the replay changed the database.
    pub(crate) replayed_records: Option<Arc<RecordSummary>>,
    /// The parts that may have writes beyond [`LocalDatabase::restorable_revision`].
    pub(crate) skipped: Vec<SkippedData>,
}

/// The result of trying to replay the WAL of a data directory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum WalReplayState {
    /// No replay has been attempted.
    #[default]
    NotExamined,
    /// A running etcd has locked the WAL.
    Locked,
    /// No replay succeeded. [`LocalDatabase::skipped`] has the error, unless no base exists.
    Unusable,
    /// The replay succeeded.
    Replayed(WalReplaySummary),
}

/// The summary of a successful WAL replay.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WalReplaySummary {
    /// The kind of database on which the WAL was replayed.
    pub(crate) base: SalvageBase,
    /// The snapshot on which the WAL was replayed, if the base is a snapshot.
    pub(crate) base_snapshot: Option<SnapshotId>,
    /// The revision that the replay reached.
    pub(crate) reached_revision: Revision,
}

/// The parameters for replaying the WAL of a data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WalReplay {
    /// The data directory.
    pub(crate) directory: PathBuf,
    /// The WAL directory.
    pub(crate) wal_dir: PathBuf,
    /// The snapshot to replay the WAL on, or `None` to use the database in the data directory.
    pub(crate) snapshot: Option<SnapshotId>,
    /// `true` if the WAL may be replayed on an empty database.
    pub(crate) allow_empty_base: bool,
}

impl LocalDatabase {
    /// Reads the metadata of a database, without checking its pages.
    pub(crate) fn open(path: PathBuf) -> Self {
        let directory_birth = directory_birth(&path);
        let wal_dir = default_wal_dir(&path);
        let mut database = Self { wal_dir, path, directory_birth, ..Self::default() };

        match read_conclusively(&database.path, inspect_database, Result::is_ok) {
            None => database.is_unchecked = true,
            Some(Ok(source)) => {
                database.revision = Some(source.facts.revision);
                database.load_members_and_alarms(&source);
            }
            Some(Err(error)) => database.record_error(&error),
        }
        database
    }

    /// Marks the database as unusable.
    fn record_error(&mut self, error: &EngineError) {
        self.corruption = Some(error.to_string());
        if error.is_io_failure() {
            self.skipped.push(SkippedData::unreadable_file(self.path.display(), error));
        } else if matches!(error, EngineError::Newer { .. } | EngineError::Stopped) {
            self.skipped.push(SkippedData::from_error(self.path.display(), error));
        }
    }

    /// Returns the member list's entry for the member that has written data to this database.
    pub(crate) fn own_member(&self) -> Option<&Member> {
        if self.revision <= Some(Revision::FIRST) {
            return None;
        }
        self.members.iter().find(|member| Some(&member.name) == self.owner.as_ref())
    }

    /// Returns `true` if a part that could not be read may have more writes.
    pub(crate) fn has_unreadable_part(&self) -> bool {
        self.skipped.iter().any(SkippedData::is_unreadable)
    }

    /// Reads the database again if it could not be opened. An etcd that starts without data creates
    /// the file before its buckets.
    pub(crate) async fn reopen_if_unreadable(&mut self) {
        if self.revision.is_none()
            && let Ok(source) = inspect_database(&self.path)
        {
            self.revision = Some(source.facts.revision);
            self.corruption = None;
            self.skipped.clear();
            self.load_members_and_alarms(&source);
            self.check_integrity().await;
        }
    }

    /// Copies the members and the CORRUPT alarm from an inspected database or a replay result.
    pub(crate) fn load_members_and_alarms(&mut self, source: &RestoreSource) {
        self.members = members_of(source);
        self.has_corrupt_alarm |= source.alarms.iter().any(|alarm| alarm.contains("CORRUPT"));
    }

    /// Opens the database in a member's data directory. Returns `None` if there is neither a
    /// database nor a WAL.
    pub(crate) fn from_data_dir(data_dir: &Path, wal_dir: Option<&Path>) -> Option<Self> {
        let path = if let Ok(path) = data_dir.join(DATABASE).canonicalize() {
            path
        } else if let Ok(directory) = data_dir.canonicalize() {
            directory.join(DATABASE)
        } else if may_exist(data_dir) {
            data_dir.join(DATABASE)
        } else {
            return None;
        };

        let default_wal_dir = data_dir.join("member/wal");
        let wal_dir = wal_dir.unwrap_or(&default_wal_dir);
        let may_have_segments = match wal::segment_names(wal_dir) {
            Ok(_) => true,
            Err(error) => error.is_io_failure(),
        };
        let has_wal = may_have_segments || may_exist(&default_wal_dir);
        let old = old_member(data_dir, Some(wal_dir));
        if !may_exist(&path) && !has_wal {
            return None;
        }

        let wal_dir = if may_exist(wal_dir) { Some(wal_dir.to_owned()) } else { None };
        let mut database = Self { wal_dir, ..Self::open(path) };
        if let Some(old) = old {
            database.cluster_id = old.cluster_id;
            database.owner = old.member.map(|member| member.name);
        }
        Some(database)
    }

    /// Checks every page of the database, and reads the Kubernetes cluster's UID. A database that
    /// opens successfully may still be corrupt.
    pub(crate) async fn check_integrity(&mut self) {
        if self.corruption.is_some() {
            return;
        }

        let path = self.path.clone();
        let check = spawn_blocking(move || {
            read_conclusively(&path, first_corruption, |result| matches!(result, Ok(None)))
        });
        self.has_only_corrupt_freelist =
            match check.await.unwrap_or(Some(Err(EngineError::Stopped))) {
                None => {
                    self.is_unchecked = true;
                    false
                }
                Some(Ok(None)) => false,
                Some(Ok(Some((message, is_only_freelist)))) => {
                    self.corruption = Some(message);
                    is_only_freelist
                }
                Some(Err(error)) => return self.record_error(&error),
            };

        if let Ok(keys) = Keyspace::file(&self.path) {
            self.cluster_uid = cluster_uid(keys).await;
        }
    }

    /// Reads the cluster ID and the last Raft term and index from the WAL. Returns the error if a
    /// part of the WAL cannot be read.
    pub(crate) async fn read_wal_metadata(&mut self) -> Option<String> {
        let wal_dir = self.wal_dir.clone()?;
        let survey = match spawn_blocking(move || Survey::from_dir(&wal_dir)).await {
            Ok(survey) => survey,
            Err(error) => return Some(error.to_string()),
        };
        if let Some(position) = survey.position() {
            self.cluster_id = Some(position.cluster_id);
            self.raft_position = Some((position.last_term, position.last_index));
        }
        survey.read_failure().map(str::to_owned)
    }

    /// Returns the revision of the database, or `None` if its records are corrupt.
    pub(crate) fn intact_revision(&self) -> Option<Revision> {
        if self.corruption.is_some() && !self.has_only_corrupt_freelist {
            return None;
        }
        self.revision
    }

    /// Returns the summary of the WAL replay, or `None` if the WAL has not been replayed.
    pub(crate) const fn wal_replay_summary(&self) -> Option<&WalReplaySummary> {
        if let WalReplayState::Replayed(replayed) = &self.wal { Some(replayed) } else { None }
    }

    /// Returns the revision that a restore of this directory reaches, including its WAL.
    pub(crate) fn restorable_revision(&self) -> Option<Revision> {
        match self.wal_replay_summary() {
            Some(replayed) => Some(replayed.reached_revision),
            None => self.intact_revision(),
        }
    }

    /// Returns the highest revision of the database or its WAL, even if that cannot be restored.
    pub(crate) fn highest_revision(&self) -> Option<Revision> {
        self.revision.max(self.restorable_revision())
    }

    /// Returns `true` if the WAL can only be replayed on an empty database.
    pub(crate) fn wal_needs_empty_base(&self) -> bool {
        self.wal_replay_summary().is_some_and(|replayed| replayed.base == SalvageBase::Empty)
    }

    /// Returns the parameters for replaying the WAL, or `None` if there is no usable WAL.
    pub(crate) fn wal_replay_parameters(&self) -> Option<WalReplay> {
        if self.wal == WalReplayState::Unusable {
            return None;
        }
        Some(WalReplay {
            directory: self.directory().to_owned(),
            wal_dir: self.wal_dir.clone()?,
            snapshot: self.wal_replay_summary().and_then(|replayed| replayed.base_snapshot),
            allow_empty_base: self.wal_needs_empty_base(),
        })
    }

    /// Returns the directory that selects this database when it is passed to `--from`.
    pub(crate) fn directory(&self) -> &Path {
        for suffix in [DATABASE, "snap/db", "db"].map(Path::new) {
            if self.path.ends_with(suffix) {
                let depth = suffix.components().count();
                return self.path.ancestors().nth(depth).unwrap_or(&self.path);
            }
        }
        &self.path
    }
}

/// Returns the members that a database lists. Their IDs are not filled in.
pub(crate) fn members_of(source: &RestoreSource) -> Vec<Member> {
    let members = source.members.iter().cloned().map(|member| Member {
        id: MemberId(0),
        name: member.name,
        peer_urls: member.peer_urls,
        client_urls: member.client_urls,
        learner: false,
    });
    members.collect()
}

/// Returns the WAL directory that etcd keeps next to `database` by default, if it may exist.
fn default_wal_dir(database: &Path) -> Option<PathBuf> {
    if !database.ends_with("snap/db") {
        return None;
    }
    let wal_dir = database.ancestors().nth(2)?.join("wal");
    if may_exist(&wal_dir) { Some(wal_dir) } else { None }
}

/// Returns the creation time of the directory that contains `database`, in microseconds, if the
/// file system records it. Every restore changes it, whereas an inode number may be reused.
fn directory_birth(database: &Path) -> Option<u64> {
    let created_at = database.parent()?.metadata().ok()?.created().ok()?;
    created_at.duration_since(UNIX_EPOCH).ok()?.as_micros().try_into().ok()
}

/// Reads a database until it is found intact, or has not changed during the read. Returns `None` if
/// neither happens.
fn read_conclusively<T>(
    database: &Path,
    read: impl Fn(&Path) -> T,
    is_intact: impl Fn(&T) -> bool,
) -> Option<T> {
    for _ in 0..MAX_READS {
        let stamp = FileStamp::of(database);
        let result = read(database);
        if is_intact(&result) || !stamp.has_changed() {
            return Some(result);
        }
    }
    None
}

fn inspect_database(database: &Path) -> etcdr_restore_engine::Result<RestoreSource> {
    RestoreSource::inspect(String::new(), LocalFile::open(database)?, None, true)
}

/// Returns `false` only if `path` is known not to exist, unlike [`Path::exists`].
fn may_exist(path: &Path) -> bool {
    match path.metadata() {
        Ok(_) => true,
        Err(error) => !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory),
    }
}

/// Checks the structure of a database, and describes the first corruption. The flag is `true` if
/// only the freelist is corrupt.
fn first_corruption(database: &Path) -> Result<Option<(String, bool)>, EngineError> {
    let findings = structure(LocalFile::open(database)?, 1, &NoProgress)?.findings;
    let is_only_freelist = !findings.iter().any(is_damage_beyond_freelist);
    let first = findings.into_iter().find(|finding| finding.severity == Severity::Damage);
    Ok(first.map(|first| (first.message, is_only_freelist)))
}

/// Returns the UID of the `kube-system` namespace in a database or a backup.
pub(crate) async fn cluster_uid(keys: Keyspace) -> Option<String> {
    let selector = Selector { keys: vec![KUBE_SYSTEM_KEY.into()], ..Selector::default() };
    // Every version of the namespace has the same UID.
    let (selection, _unread) = keys.search_readable(selector, Values::All).await.ok()?;
    object_uid(&selection.keys.get(KUBE_SYSTEM_KEY.as_bytes())?.value)
}

/// Returns the advice to install the version of the distribution that the Nodes in `keys` ran.
pub(crate) async fn version_advice(keys: Keyspace) -> Option<String> {
    let selector =
        Selector { keys: vec![b"/registry/minions/".into()], prefix: true, ..Selector::default() };
    let (nodes, unread) = keys.search_readable(selector, Values::All).await.ok()?;
    // An outdated Node would name the wrong version.
    unread.require_none().ok()?;
    describe_version(nodes.keys.values().map(|node| &node.value[..]))
}

/// Finds and checks the databases on this host other than the member's own, highest revision first.
/// These include the backups that `kubeadm upgrade` leaves.
pub(crate) async fn find_database_copies(
    data_dir: &Path,
    layout: &HostLayout,
) -> Vec<LocalDatabase> {
    let mut paths = databases(data_dir);
    for backup in layout.upgrade_backups() {
        if let Some(database) = database_in(&backup) {
            paths.push(database);
        }
        paths.extend(
            list_paths_with_prefix(&backup, "").filter_map(|directory| database_in(&directory)),
        );
    }

    paths.sort();
    paths.dedup();
    let own_path = data_dir.join(DATABASE).canonicalize().ok();
    paths.retain(|path| Some(path) != own_path.as_ref());

    let mut copies: Vec<_> = paths.into_iter().map(LocalDatabase::open).collect();
    copies.sort_by_key(|copy| Reverse(copy.revision));
    copies.truncate(MAX_DATABASE_COPIES);
    for copy in &mut copies {
        copy.check_integrity().await;
    }
    copies
}

/// Returns the paths of the databases in and next to a data directory: the current database, those
/// that were moved aside, and copies whose name starts with the directory's name.
pub(crate) fn databases(data_dir: &Path) -> Vec<PathBuf> {
    let name = data_dir.file_name().unwrap_or_default().to_string_lossy();
    let candidates = list_paths_with_prefix(&data_dir.with_file_name(""), &name)
        .chain(list_paths_with_prefix(data_dir, ""))
        .chain(list_paths_with_prefix(&data_dir.join("member"), ""));

    let mut paths: Vec<_> = candidates.filter_map(|path| database_in(&path)).collect();
    paths.sort();
    paths.dedup();
    paths
}

/// Returns the path of the database under `path`, which may be a data directory or its `member` or
/// `snap` subdirectory.
#[must_use]
pub fn database_in(path: &Path) -> Option<PathBuf> {
    let candidates = [DATABASE, "snap/db", "db"].map(|suffix| path.join(suffix));
    candidates.iter().find(|candidate| candidate.is_file())?.canonicalize().ok()
}

/// Returns the revision of a database file, or `None` if the file cannot be read.
pub(crate) fn revision_of(database: &Path) -> Option<Revision> {
    Some(inspect_database(database).ok()?.facts.revision)
}

/// Returns the size of the pages of a database, or `None` if it is not a plain, readable file.
pub(crate) fn used_bytes_of(database: &Path) -> Option<u64> {
    Some(inspect_database(database).ok()?.facts.db_size)
}
