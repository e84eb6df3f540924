//! Writes a plain snapshot file in the format of `etcdctl snapshot save`, either from a backup or,
//! with [`live()`], from a running cluster.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use etcdr_repository::{HostFile, Identities, Repository, unpack};
use etcdr_restore_engine::outfile::OutFile;
use etcdr_restore_engine::stream::as_snapshot_file;
use etcdr_schemas::manifest::FilesArchive;
use etcdr_schemas::{ClusterName, Progress, Revision, RunningSha256, Sha256Digest, SnapshotId};
use etcdr_setup::support::stop::StopFlag;
pub use live::{LiveRequest, SavedLive, live};
use tokio::task::spawn_blocking;

use crate::Error;
use crate::archive::{BuiltPoint, FoundPoint};
use crate::lookup::{Choice, Source};

mod live;

/// The file or stream that an export writes to.
pub struct Destination(ExportSink);

enum ExportSink {
    NewFile(PathBuf),
    ReplacedFile(PathBuf),
    Stream(Box<dyn Write + Send>),
}

impl Destination {
    /// Creates a destination for a new file with mode 0600. The file appears only once it is
    /// complete.
    ///
    /// # Errors
    /// Returns [`Error::Exists`] if `path` already exists.
    pub fn file(path: PathBuf) -> Result<Self, Error> {
        if path.symlink_metadata().is_ok() {
            Err(Error::Exists { path })
        } else {
            Ok(Self(ExportSink::NewFile(path)))
        }
    }

    /// Creates a destination that replaces the file at `path`. The old file remains until the new
    /// one is complete.
    #[must_use]
    pub const fn in_place_of(path: PathBuf) -> Self {
        Self(ExportSink::ReplacedFile(path))
    }

    /// Returns the path of the file, or `None` for a stream.
    pub fn path(&self) -> Option<&Path> {
        match &self.0 {
            ExportSink::NewFile(path) | ExportSink::ReplacedFile(path) => Some(path),
            ExportSink::Stream(_) => None,
        }
    }

    /// Creates a destination that writes to `out`. The output must not be used until the export has
    /// succeeded.
    #[must_use]
    pub fn stream(out: Box<dyn Write + Send>) -> Self {
        Self(ExportSink::Stream(out))
    }
}

/// The result of a successful export.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exported {
    /// The ID of the exported snapshot.
    pub id: SnapshotId,
    /// The number of bytes written.
    pub size: u64,
    /// The SHA-256 of the written bytes. For a stored snapshot, it was verified against the
    /// manifest.
    pub sha256: Sha256Digest,
}

/// The host files of a snapshot.
pub struct ExportedFiles {
    /// The ID of the snapshot.
    pub id: SnapshotId,
    /// The stored tarball and its files, or `None` if the snapshot has no host files.
    pub saved: Option<(FilesArchive, Vec<HostFile>)>,
}

/// Writes the chosen data as a plain snapshot file, and also returns the revision of a point in
/// time. Such a point must have been built at the path of `destination`, if that has one.
///
/// # Errors
/// Fails if the name is in doubt, and in the same cases as [`snapshot`].
pub async fn recovery_point(
    choice: Choice<BuiltPoint>,
    destination: Destination,
    progress: &Arc<dyn Progress>,
    stop: &StopFlag,
) -> Result<(Exported, Option<Revision>), Error> {
    match choice.confirm()? {
        Source::Snapshot(opened, stored) => {
            let (repository, cluster) = (&opened.repository, &opened.settings.config.cluster);
            let keys = opened.settings.identities()?;
            let export =
                snapshot(repository, cluster, stored.id, &keys, destination, progress, stop);
            Ok((export.await?, None))
        }
        Source::PointInTime(_, built) => {
            let revision = built.found.revision;
            Ok((point_in_time(built, destination).await?, Some(revision)))
        }
        Source::External(file) => {
            Ok((local_file(&file.path(), file.file.facts.id, destination, stop).await?, None))
        }
        Source::File(_) | Source::DataDirectory(_) => Err(not_in_repository()),
    }
}

/// Returns the chosen point in time as a complete snapshot file, or `None` for other data.
///
/// # Errors
/// Fails if the name is in doubt, or if the file cannot be written.
pub async fn temporary_snapshot(choice: Choice<BuiltPoint>) -> Result<Option<BuiltPoint>, Error> {
    let Source::PointInTime(_, mut built) = choice.confirm()? else { return Ok(None) };
    built.written.append_checksum().await?;
    Ok(Some(built))
}

/// Reads the host files of the chosen snapshot.
///
/// # Errors
/// Fails if the name is in doubt, or if the files cannot be read or decrypted.
pub async fn host_files(choice: Choice<FoundPoint>) -> Result<ExportedFiles, Error> {
    let (opened, id) = match choice.confirm()? {
        Source::Snapshot(opened, stored) => (opened, stored.id),
        Source::PointInTime(opened, point) => (opened, point.base),
        Source::External(_) => return Err(Error::NeedsManifest("--files".to_owned())),
        Source::File(_) | Source::DataDirectory(_) => return Err(not_in_repository()),
    };

    let manifest = opened.repository.manifest(&opened.settings.config.cluster, &id).await?.manifest;
    let Some(tarball) = manifest.files.clone() else {
        return Ok(ExportedFiles { id, saved: None });
    };
    let archive = opened.repository.host_archive(&manifest, &opened.settings.identities()?).await?;
    Ok(ExportedFiles { id, saved: Some((tarball, archive.files)) })
}

fn not_in_repository() -> Error {
    let what = "only backups in a repository can be exported".to_owned();
    Error::Unfit { what, next: "Pass the name of a backup.".into() }
}

/// Finalizes the database of a point in time, and keeps the file or copies it to the stream.
async fn point_in_time(built: BuiltPoint, destination: Destination) -> Result<Exported, Error> {
    let BuiltPoint { found, mut written, .. } = built;
    let sha256 = written.append_checksum().await?;
    let exported = Exported { id: found.base, size: written.size, sha256 };

    if let ExportSink::Stream(mut out) = destination.0 {
        let path = written.path();
        spawn_blocking(move || io::copy(&mut File::open(path)?, &mut out)).await??;
    } else {
        written.keep()?;
    }
    Ok(exported)
}

/// Decrypts and decompresses a snapshot into `destination`, verifying every recorded checksum.
///
/// `stop` is checked between chunks.
///
/// # Errors
/// Fails if the snapshot cannot be read, is corrupt, or cannot be written. The destination file is
/// then not created, but a stream may have received all but the last bytes.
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
    let opened = repository.open_image(&image, identities).await?;
    let chunks = stop.guard(opened.chunks());

    progress.begin("exporting", Some(image.plain_size));
    let progress = Arc::clone(progress);
    let size =
        spawn_blocking(move || write_chunks(chunks, destination, progress.as_ref())).await??;
    Ok(Exported { id, size, sha256: opened.sha256().await? })
}

/// Writes a snapshot file or a raw database that was made from the snapshot `id`.
pub async fn local_file(
    path: &Path,
    id: SnapshotId,
    Destination(sink): Destination,
    stop: &StopFlag,
) -> Result<Exported, Error> {
    let chunks = stop.guard(unpack::open(path)?);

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

impl ExportSink {
    /// Calls `write` with the output. A file is written under a temporary name, synced, and then
    /// renamed.
    fn write_with<T>(
        self,
        write: impl FnOnce(&mut dyn Write) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut file = match self {
            Self::Stream(mut out) => return write(&mut out),
            Self::NewFile(path) => OutFile::create(&path)?,
            Self::ReplacedFile(path) => OutFile::in_place_of(&path)?,
        };
        let result = write(&mut file)?;
        file.commit()?;
        Ok(result)
    }
}

fn write_chunks(
    chunks: impl Iterator<Item = io::Result<Bytes>>,
    Destination(sink): Destination,
    progress: &dyn Progress,
) -> Result<u64, Error> {
    sink.write_with(|out| Ok(copy_chunks(chunks, out, progress)?))
}

fn copy_chunks(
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
