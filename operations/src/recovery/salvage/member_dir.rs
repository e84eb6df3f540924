//! Finds the files of a member.

use std::path::{Path, PathBuf};

use etcdr_restore_engine::check::data_dir::is_database_locked;
use etcdr_restore_engine::wal::survey::Survey;
use etcdr_restore_engine::{Error, Result};

/// etcd deletes a database from the leader once it has applied it, so there are few.
const MAX_SNAP_DBS: usize = 5;

/// A data directory, or the `member` directory of one that a restore has moved aside.
#[derive(Debug, Clone)]
pub(crate) struct MemberDir {
    pub(crate) path: PathBuf,
    pub(crate) database: PathBuf,
    pub(crate) wal: PathBuf,
}

impl MemberDir {
    /// `wal` is a WAL directory, or a data directory that contains one.
    pub(crate) fn new(path: &Path, wal: Option<&Path>) -> Self {
        let own_wal = |dir: &Path| member(dir).join("wal");
        let wal = match wal {
            Some(dir) if member(dir).exists() => own_wal(dir),
            Some(dir) => dir.to_owned(),
            None => own_wal(path),
        };
        Self { path: path.to_owned(), database: member(path).join("snap/db"), wal }
    }

    /// Returns whether its WAL is outside the data directory.
    pub(crate) fn has_separate_wal(&self) -> bool {
        self.wal != member(&self.path).join("wal")
    }

    pub(crate) fn is_in_use(&self) -> Result<bool> {
        Ok(is_database_locked(&self.database)? || Survey::is_locked(&self.wal))
    }

    pub(crate) fn require_stopped(&self) -> Result<()> {
        if self.is_in_use()? {
            return Err(Error::Busy { path: self.path.clone(), by: "etcd is running on it" });
        }
        Ok(())
    }

    /// Returns the databases that the leader has sent, newest first.
    pub(crate) fn snap_dbs(&self) -> Vec<PathBuf> {
        let entries = member(&self.path).join("snap").read_dir().into_iter().flatten().flatten();
        let mut paths = Vec::new();
        for entry in
            entries.filter(|entry| entry.file_name().as_encoded_bytes().ends_with(b".snap.db"))
        {
            paths.push(entry.path());
            paths.sort_by(|a, b| b.cmp(a));
            paths.truncate(MAX_SNAP_DBS);
        }
        paths
    }
}

fn member(dir: &Path) -> PathBuf {
    let inner = dir.join("member");
    let is_member = !inner.exists() && (dir.join("snap").is_dir() || dir.join("wal").is_dir());
    if is_member { dir.to_owned() } else { inner }
}
