//! Makes local files and data directories readable as plain databases.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use etcdr_repository::{Identities, unpack};
use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::check::data_dir;
use etcdr_restore_engine::outfile::OutFile;
use etcdr_restore_engine::restore::requests_after;
use etcdr_schemas::{Notice, NoticeKind};
use tokio::task::spawn_blocking;

use crate::Error;
use crate::archive::MakeFile;

/// The path of the database within a data directory.
pub const DATABASE: &str = "member/snap/db";

/// A file that supports random access: the original, or its temporary unpacked copy.
pub(super) enum PlainFile {
    Original(PathBuf),
    Unpacked(OutFile),
}

impl PlainFile {
    /// Unpacks and decrypts `path` into a new file, unless it is plain already.
    pub(super) async fn open(
        path: &Path,
        identities: &Identities,
        new_file: &MakeFile<'_>,
    ) -> Result<Self, Error> {
        if unpack::is_plain(path)? {
            return Ok(Self::Original(path.to_owned()));
        }

        let chunks = unpack::open_with(path, identities)?;
        let mut file = new_file()?;
        let write = move || {
            for chunk in chunks {
                file.write_all(&chunk.map_err(|source| EngineError::Source { source })?)?;
            }
            Ok(Self::Unpacked(file))
        };
        spawn_blocking(write).await?
    }

    /// Returns a path that is valid as long as this value exists.
    pub(super) fn path(&self) -> PathBuf {
        match self {
            Self::Original(path) => path.clone(),
            Self::Unpacked(file) => file.now_at(),
        }
    }
}

/// Returns the database of a data directory, and any other path unchanged. Fails if etcd is running
/// on the directory, because its database changes while it is read.
pub(crate) fn database_path(path: PathBuf) -> Result<PathBuf, Error> {
    if !path.is_dir() {
        return Ok(path);
    }
    if data_dir::is_in_use(&path)? {
        return Err(EngineError::Busy { path, by: "an etcd runs on it" }.into());
    }
    Ok(path.join(DATABASE))
}

/// Returns a note if the WAL beside a member's database has requests that the database lacks.
pub(crate) fn wal_notice(database: &Path) -> Option<Notice> {
    let count = if database.ends_with("snap/db") { requests_after(database) } else { 0 };
    (count > 0).then(|| {
        NoticeKind::RestoreChangesOnlyInWal.with(format!(
            "The last {count} requests are only in the log beside {}, and are not restored: etcd \
             was killed before it wrote them to its database. Start and stop etcd on a copy of the \
             whole data directory, and they are in the copy's database.",
            database.display()
        ))
    })
}
