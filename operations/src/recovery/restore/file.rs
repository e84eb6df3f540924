//! Files and directories that people bring, as sources of a restore.

use std::path::{Path, PathBuf};

use etcdr_repository::{Identities, unpack};
use etcdr_restore_engine::check::v2_store::v2_keys_beside;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::restore::SourceBytes;
use etcdr_restore_engine::stream::Source;
use etcdr_schemas::{Notice, SnapshotId};
use tokio::task::spawn_blocking;

use super::{Chunks, Error, Opened};
use crate::snapshots::files::FetchedFile;
use crate::snapshots::resolve::{database_path, wal_notices};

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
    let database = database_path(path.clone())?;
    let label = database.display().to_string();
    let mut opened = open_as(database.clone(), label, skip_hash_check, identities).await?;

    let left_out = spawn_blocking(move || wal_notices(&path)).await?;
    opened.add_notices(left_out.into_iter().map(Notice::into_warning));
    opened.add_notices(v2_keys_beside(&database));
    Ok(opened)
}

/// Opens a member's database without looking at its WAL.
pub(super) async fn open_database(path: PathBuf, label: String) -> Result<Opened, Error> {
    open_as(path, label, false, Identities::none()).await
}

async fn open_as(
    path: PathBuf,
    label: String,
    skip_hash_check: bool,
    identities: Identities,
) -> Result<Opened, Error> {
    let (inspected, keys) = (path.clone(), identities.clone());
    let inspect = move || inspect_file(label, &inspected, skip_hash_check, &keys);
    let source = spawn_blocking(inspect).await??;
    let chunks: Chunks = Box::new(unpack::open_with(&path, &identities)?);
    Ok(Opened::new(source, SourceBytes::Chunks(chunks)))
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
