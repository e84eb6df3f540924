//! Opens local files, data directories and external snapshots as restore sources.

use std::path::{Path, PathBuf};

use etcdr_backup::lookup::files::FetchedFile;
use etcdr_backup::lookup::{database_path, wal_notices};
use etcdr_repository::{Identities, unpack};
use etcdr_restore_engine::check::v2_store::v2_keys_beside;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::restore::SourceBytes;
use etcdr_restore_engine::stream::RestoreSource;
use etcdr_schemas::{Notice, SnapshotId};
use etcdr_setup::support::file_stamp::FileStamp;
use tokio::task::spawn_blocking;

use super::{Error, OpenedSource, SnapshotChunks};

/// Opens a snapshot file or a copy of `member/snap/db`, either of which may be compressed, or the
/// data directory of a stopped member. If `skip_hash_check` is set, the checksum at the end of the
/// file is ignored.
///
/// The file may be encrypted with age, like the snapshot data of a repository.
///
/// # Errors
/// Fails if the file cannot be read, cannot be decrypted with `identities` or is not a snapshot, or
/// if etcd is running on the directory.
pub async fn open_file(
    path: PathBuf,
    skip_hash_check: bool,
    identities: Identities,
) -> Result<OpenedSource, Error> {
    let database = database_path(path.clone())?;
    let label = database.display().to_string();
    let mut opened =
        open_labeled_file(database.clone(), label, skip_hash_check, identities).await?;

    let wal_warnings = spawn_blocking(move || wal_notices(&path)).await?;
    opened.add_notices(wal_warnings.into_iter().map(Notice::into_warning));
    opened.add_notices(v2_keys_beside(&database));
    Ok(opened)
}

/// Opens a member's database and ignores its WAL.
pub(super) async fn open_database(path: PathBuf, label: String) -> Result<OpenedSource, Error> {
    open_labeled_file(path, label, false, Identities::none()).await
}

async fn open_labeled_file(
    path: PathBuf,
    label: String,
    skip_hash_check: bool,
    identities: Identities,
) -> Result<OpenedSource, Error> {
    let stamp = FileStamp::of(&path);
    let inspect_path = path.clone();
    let inspect_identities = identities.clone();
    let inspect =
        move || inspect_snapshot_file(label, &inspect_path, skip_hash_check, &inspect_identities);
    let source = stamp.check(spawn_blocking(inspect).await?, |_| false)?;

    let chunks: SnapshotChunks = Box::new(unpack::open_with(&path, &identities)?);
    Ok(OpenedSource {
        stamp: Some(stamp),
        local_file: Some((path, identities)),
        ..OpenedSource::new(source, SourceBytes::Chunks(chunks))
    })
}

/// Opens an external snapshot, labeled with its snapshot ID. The source remains readable after
/// `fetched` is dropped.
///
/// # Errors
/// Fails in the same cases as [`open_file`].
pub async fn open_fetched(
    fetched: &FetchedFile,
    skip_hash_check: bool,
) -> Result<OpenedSource, Error> {
    let mut opened = open_file(fetched.path(), skip_hash_check, Identities::none()).await?;

    let file = &fetched.file.facts;
    let id = SnapshotId::new(file.id.time(), opened.source.facts.revision, file.id.nonce());
    opened.source.label = id.to_string();
    opened.taken_at = file.taken_at;
    Ok(opened)
}

/// Reads the metadata of a snapshot file. A plain file is read with random access. A compressed or
/// encrypted file must be read in full, both here and again during the restore.
fn inspect_snapshot_file(
    label: String,
    path: &Path,
    skip_hash_check: bool,
    identities: &Identities,
) -> Result<RestoreSource, Error> {
    if unpack::is_plain(path)? {
        Ok(RestoreSource::inspect(label, LocalFile::open(path)?, None, skip_hash_check)?)
    } else {
        Ok(RestoreSource::inspect_stream(label, unpack::open_with(path, identities)?)?)
    }
}
