//! Locates the database and the WAL of an etcd member.

use std::path::{Path, PathBuf};

use etcdr_restore_engine::check::data_dir::is_database_locked;
use etcdr_restore_engine::wal::survey::Survey;
use etcdr_restore_engine::{Error, Result};

/// The maximum number of `*.snap.db` files to consider. There are normally few, because etcd
/// deletes each one after applying it.
const MAX_SNAP_DB_FILES: usize = 5;

/// The paths of a member's database and WAL.
#[derive(Debug, Clone)]
pub(crate) struct MemberDir {
    /// A data directory, or a `member` directory that a restore has moved aside.
    pub(crate) path: PathBuf,
    pub(crate) database: PathBuf,
    pub(crate) wal: PathBuf,
}

impl MemberDir {
    /// Locates the files under `path`. `wal` overrides the WAL's location, and is either a WAL
    /// directory or a data directory that contains one.
    pub(crate) fn new(path: &Path, wal: Option<&Path>) -> Self {
        let default_wal = |dir: &Path| member_dir_path(dir).join("wal");
        let wal = match wal {
            Some(dir) if member_dir_path(dir).exists() => default_wal(dir),
            Some(dir) => dir.to_owned(),
            None => default_wal(path),
        };
        Self { path: path.to_owned(), database: member_dir_path(path).join("snap/db"), wal }
    }

    /// Locates the member whose WAL is replayed on a snapshot. `wal` is a WAL directory or a data
    /// directory.
    pub(crate) fn around_wal(wal: &Path) -> Self {
        let dir = Self::new(wal, Some(wal));
        Self { database: dir.wal.with_file_name("snap").join("db"), ..dir }
    }

    /// Returns `true` if the WAL is outside the data directory.
    pub(crate) fn has_separate_wal(&self) -> bool {
        self.wal != member_dir_path(&self.path).join("wal")
    }

    /// Returns `true` if a process has locked the database or the WAL.
    pub(crate) fn is_in_use(&self) -> Result<bool> {
        Ok(is_database_locked(&self.database)? || Survey::is_locked(&self.wal))
    }

    /// Returns an error if etcd is running on the directory.
    pub(crate) fn require_etcd_stopped(&self) -> Result<()> {
        // etcd locks both. The WAL of a database that cannot be opened can still be replayed.
        if self.is_in_use().unwrap_or_else(|_| Survey::is_locked(&self.wal)) {
            return Err(Error::Busy { path: self.path.clone(), by: "etcd is running on it" });
        }
        Ok(())
    }

    /// Returns the `*.snap.db` files that the member has received from the leader, newest first.
    pub(crate) fn snap_db_files(&self) -> Vec<PathBuf> {
        let entries =
            member_dir_path(&self.path).join("snap").read_dir().into_iter().flatten().flatten();
        let mut paths = Vec::new();
        for entry in
            entries.filter(|entry| entry.file_name().as_encoded_bytes().ends_with(b".snap.db"))
        {
            paths.push(entry.path());
            paths.sort_by(|a, b| b.cmp(a));
            paths.truncate(MAX_SNAP_DB_FILES);
        }
        paths
    }
}

/// Returns the `member` directory of `dir`, or `dir` itself if it already is a member directory.
fn member_dir_path(dir: &Path) -> PathBuf {
    let inner = dir.join("member");
    let is_member = !inner.exists() && (dir.join("snap").is_dir() || dir.join("wal").is_dir());
    if is_member { dir.to_owned() } else { inner }
}
