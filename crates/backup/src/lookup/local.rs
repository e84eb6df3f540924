//! Makes local files and data directories readable as plain databases.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use etcdr_platform::layout::DATABASE;
use etcdr_repository::{Identities, unpack};
use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::check::data_dir;
use etcdr_restore_engine::outfile::OutFile;
use etcdr_restore_engine::restore::{UnappliedEntries, lacks_v3_store, unapplied_entries};
use etcdr_schemas::plural::counted;
use etcdr_schemas::{Notice, NoticeKind, Subcommand, message};
use tokio::task::spawn_blocking;

use crate::Error;
use crate::archive::MakeFile;

/// A database file that supports random access: either the original or a temporary unpacked copy.
pub enum PlainDatabaseFile {
    /// The file itself, which is neither compressed nor encrypted.
    Original(PathBuf),
    /// A temporary copy, which is deleted when this is dropped.
    Unpacked(Box<OutFile>),
}

impl PlainDatabaseFile {
    /// Decompresses and decrypts `path` into a temporary file, unless it is already a plain file.
    pub async fn open(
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
            Ok(Self::Unpacked(Box::new(file)))
        };
        spawn_blocking(write).await?
    }

    /// Returns a path that is valid as long as this value exists.
    pub fn path(&self) -> PathBuf {
        match self {
            Self::Original(path) => path.clone(),
            Self::Unpacked(file) => file.current_path(),
        }
    }
}

/// Returns the database path if `path` is a data directory, and `path` itself otherwise.
///
/// Fails if etcd is running on the directory, because the database could change while it is read.
pub fn database_path(path: PathBuf) -> Result<PathBuf, Error> {
    if !path.is_dir() {
        return Ok(path);
    }
    if data_dir::is_in_use(&path)? {
        return Err(EngineError::Busy { path, by: "etcd is running on it" }.into());
    }
    Ok(path.join(DATABASE))
}

/// Returns the `snapshot.db` in `directory`, unless a member there has v3 data of its own.
/// Kubespray saves that file beside the output of `etcdctl backup`, which looks like a data
/// directory.
pub fn snapshot_in_backup_directory(directory: &Path) -> Option<PathBuf> {
    let snapshot = Some(directory.join("snapshot.db")).filter(|path| path.is_file())?;
    // The file is no substitute for a damaged member, whose WAL may have later writes.
    let has_member =
        directory.join("member").exists() && !lacks_v3_store(&directory.join(DATABASE));
    (!has_member).then_some(snapshot)
}

/// Returns warnings if a member's WAL is corrupt or has requests that are missing from its
/// database.
///
/// `path` is a data directory or any file. A file without an adjacent WAL produces no warnings.
pub fn wal_notices(path: &Path) -> Vec<Notice> {
    let database = if path.is_dir() { path.join(DATABASE) } else { path.to_owned() };
    let member = database.ancestors().nth(2).filter(|_| database.ends_with("snap/db"));
    let Some(member) = member.filter(|member| path.is_dir() || member.join("wal").exists()) else {
        return Vec::new();
    };
    let Some(UnappliedEntries { requests, damage }) = unapplied_entries(&database) else {
        return Vec::new();
    };

    let unapplied = (requests > 0).then(|| {
        let data_dir = member.parent().filter(|_| member.ends_with("member")).unwrap_or(member);
        let data_dir = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned());
        let restore = Subcommand::Restore.args(["--file"]).value(data_dir.display());
        let text = format!(
            "The database {} does not include the last {} in its WAL. To replay the WAL, run ",
            database.display(),
            counted(requests, "request")
        );
        NoticeKind::RestoreChangesOnlyInWal.with(message![
            text,
            restore.args(["--data-dir", "NEW-DIR"]),
            "."
        ])
    });
    let damaged = damage.map(|damage| {
        NoticeKind::SalvageWalDamaged.with(format!(
            "Cannot tell which writes are missing from the database: {}.",
            damage.message
        ))
    });
    unapplied.into_iter().chain(damaged).collect()
}
