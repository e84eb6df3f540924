//! Writes a snapshot as the plain file that `etcdctl snapshot save` writes: one of a repository, or
//! ([`live`]) one that a cluster gives now.

use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use etcdr_repository::{Identities, Repository, unpack};
use etcdr_restore_engine::outfile::OutFile;
use etcdr_restore_engine::stream::as_snapshot_file;
use etcdr_schemas::{ClusterName, Progress, RunningSha256, Sha256Digest, SnapshotId};
use tokio::task::spawn_blocking;

pub use crate::Error;
use crate::snapshots::files::FetchedFile;
use crate::support::stop::StopFlag;

pub use live::{LiveRequest, SavedLive, live};

mod live;

/// Where the file goes.
pub struct Destination(Sink);

enum Sink {
    NewFile(PathBuf),
    InPlaceOf(PathBuf),
    Stream(Box<dyn Write + Send>),
}

impl Destination {
    /// A file that must not exist, mode 0600: it is there whole or not at all.
    ///
    /// # Errors
    /// [`Error::Exists`].
    pub fn file(path: PathBuf) -> Result<Self, Error> {
        if path.symlink_metadata().is_ok() {
            Err(Error::Exists { path })
        } else {
            Ok(Self(Sink::NewFile(path)))
        }
    }

    /// The same, in the place of an earlier file, which stays until the new one is whole.
    #[must_use]
    pub const fn in_place_of(path: PathBuf) -> Self {
        Self(Sink::InPlaceOf(path))
    }

    /// Whatever takes bytes. Its reader must not use them before the export has ended well.
    #[must_use]
    pub fn stream(out: Box<dyn Write + Send>) -> Self {
        Self(Sink::Stream(out))
    }
}

/// A file that was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exported {
    /// The snapshot.
    pub id: SnapshotId,
    /// Bytes that were written.
    pub size: u64,
    /// Their digest: what the manifest says, and what they were compared with.
    pub sha256: Sha256Digest,
}

/// Writes a snapshot, decrypted and unpacked, and checked against every recorded digest. `stop`
/// ends it between two chunks.
///
/// # Errors
/// [`Error`]; no file has the name that was asked for then. A stream may have had all bytes but the
/// last ones.
pub async fn snapshot(
    repository: &Repository,
    cluster: &ClusterName,
    id: SnapshotId,
    identities: &Identities,
    destination: Destination,
    progress: &Arc<dyn Progress>,
    stop: &StopFlag,
) -> Result<Exported, Error> {
    let image = repository.manifest(cluster, &id).await?.manifest.image;
    let chunks = stop.guard(repository.open_image(&image, identities).await?.chunks());
    progress.begin("exporting", Some(image.plain_size));
    let shown = Arc::clone(progress);
    let size = spawn_blocking(move || write(chunks, destination, shown.as_ref())).await??;
    Ok(Exported { id, size, sha256: image.plain_sha256 })
}

/// Writes another tool's snapshot as a plain snapshot file, after checking its digest. A raw
/// database gets the digest that `etcdutl snapshot restore` expects.
///
/// # Errors
/// As [`snapshot`].
pub async fn external(
    file: FetchedFile,
    Destination(sink): Destination,
    stop: &StopFlag,
) -> Result<Exported, Error> {
    let id = file.file.facts.id;
    let chunks = stop.guard(unpack::open(&file.path())?);

    let export = move || {
        let mut hasher = RunningSha256::new();
        let mut size = 0;
        sink.write_with(|out| {
            as_snapshot_file(chunks, &mut |bytes| {
                hasher.update(&bytes);
                size += bytes.len() as u64;
                out.write_all(&bytes)
            })?;
            Ok(out.flush()?)
        })?;
        Ok(Exported { id, size, sha256: hasher.finish() })
    };
    spawn_blocking(export).await?
}

impl Sink {
    /// A file is written under a temporary name, synced, and renamed.
    fn write_with<T>(
        self,
        write: impl FnOnce(&mut dyn Write) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut file = match self {
            Self::Stream(mut out) => return write(&mut out),
            Self::NewFile(path) => OutFile::create(&path)?,
            Self::InPlaceOf(path) => OutFile::in_place_of(&path)?,
        };
        let result = write(&mut file)?;
        file.commit()?;
        Ok(result)
    }
}

fn write(
    chunks: impl Iterator<Item = io::Result<Bytes>>,
    Destination(sink): Destination,
    progress: &dyn Progress,
) -> Result<u64, Error> {
    sink.write_with(|out| Ok(copy(chunks, out, progress)?))
}

fn copy(
    chunks: impl Iterator<Item = io::Result<Bytes>>,
    out: &mut dyn Write,
    progress: &dyn Progress,
) -> io::Result<u64> {
    let mut size = 0;
    for chunk in chunks {
        let chunk = chunk?;
        out.write_all(&chunk)?;
        size += chunk.len() as u64;
        progress.advance(chunk.len() as u64);
    }
    out.flush()?;
    progress.end();
    Ok(size)
}
