//! Files and directories that people bring, as sources of a restore.

use std::path::{Path, PathBuf};

use etcdr_repository::{Identities, unpack};
use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::check::data_dir;
use etcdr_restore_engine::check::v2_store::v2_keys_beside;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::restore::{self as engine, SourceBytes};
use etcdr_restore_engine::stream::Source;
use etcdr_schemas::{Notice, NoticeKind, SnapshotId};
use tokio::task::spawn_blocking;

use super::{Chunks, Error, Opened};
use crate::files::FetchedFile;

/// Opens a snapshot file, a copy of `member/snap/db`, plain or packed, or the data directory of a
/// stopped member. With `skip_hash_check`, the digest at its end is not believed.
///
/// # Errors
/// [`Error`]: the file cannot be read, or is no snapshot; an etcd runs on the directory.
pub async fn open_file(path: PathBuf, skip_hash_check: bool) -> Result<Opened, Error> {
    open_file_with(path, skip_hash_check, Identities::none()).await
}

/// Opens a file as [`open_file`] does, also one that is encrypted with age, such as an image of a
/// repository that is gone.
///
/// # Errors
/// As [`open_file`], and when none of the identities opens it.
pub async fn open_file_with(
    path: PathBuf,
    skip_hash_check: bool,
    identities: Identities,
) -> Result<Opened, Error> {
    let path = database_of(path)?;
    let label = path.display().to_string();
    let (inspected, keys) = (path.clone(), identities.clone());
    let inspect = move || inspect_file(label, &inspected, skip_hash_check, &keys);
    let source = spawn_blocking(inspect).await??;
    let bytes = SourceBytes::Chunks(Box::new(unpack::open_with(&path, &identities)?) as Chunks);
    let note = if path.ends_with("snap/db") { only_in_log(&path) } else { None };

    Ok(Opened {
        source,
        bytes,
        highest_seen: None,
        taken_at: None,
        notices: note.into_iter().chain(v2_keys_beside(&path)).collect(),
    })
}

/// Opens a file of a repository of files, under its id. It can be read also when `fetched` is gone.
///
/// # Errors
/// As [`open_file`].
pub async fn open_fetched(fetched: &FetchedFile, skip_hash_check: bool) -> Result<Opened, Error> {
    let mut opened = open_file(fetched.path(), skip_hash_check).await?;
    let file = &fetched.file.facts;
    let id = SnapshotId::new(file.id.time(), opened.source.facts.revision, file.id.nonce());
    (opened.source.label, opened.taken_at) = (id.to_string(), file.taken_at);
    Ok(opened)
}

/// Where the database is in a data directory.
const DATABASE: &str = "member/snap/db";

/// The database of a data directory; any other path as it is.
fn database_of(path: PathBuf) -> Result<PathBuf, Error> {
    if !path.is_dir() {
        return Ok(path);
    }
    if data_dir::is_in_use(&path)? {
        return Err(EngineError::Busy { path, by: "an etcd runs on it" }.into());
    }
    Ok(path.join(DATABASE))
}

/// That the log of a member has changes which its database does not have.
fn only_in_log(database: &Path) -> Option<Notice> {
    let count = engine::requests_after(database);
    (count > 0).then(|| {
        NoticeKind::RestoreChangesOnlyInWal.with(format!(
            "The last {count} requests are only in the log beside {}, and are not restored: etcd \
             was killed before it wrote them to its database. Start and stop etcd on a copy of the \
             whole data directory, and they are in the copy's database.",
            database.display()
        ))
    })
}

/// A plain file is read at random; an archive must be read through once, here, and once more by the
/// restore.
fn inspect_file(
    label: String,
    path: &Path,
    skip_hash_check: bool,
    identities: &Identities,
) -> Result<Source, Error> {
    if unpack::is_plain(path)? {
        Ok(Source::inspect(label, LocalFile::open(path)?, None, skip_hash_check)?)
    } else {
        Ok(Source::inspect_stream(label, unpack::open_with(path, identities)?)?)
    }
}
