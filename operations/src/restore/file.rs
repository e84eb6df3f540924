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
use crate::files::FetchedFile;
use crate::resolve::{database_path, wal_notices};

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
    let given = path.clone();
    let path = database_path(path)?;
    let label = path.display().to_string();
    let (inspected, keys) = (path.clone(), identities.clone());
    let inspect = move || inspect_file(label, &inspected, skip_hash_check, &keys);
    let source = spawn_blocking(inspect).await??;
    let bytes = SourceBytes::Chunks(Box::new(unpack::open_with(&path, &identities)?) as Chunks);
    let left_out = spawn_blocking(move || wal_notices(&given)).await?;

    Ok(Opened {
        source,
        bytes,
        highest_seen: None,
        taken_at: None,
        notices: left_out
            .into_iter()
            .map(Notice::into_warning)
            .chain(v2_keys_beside(&path))
            .collect(),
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
