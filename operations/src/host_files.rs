//! What a new machine needs besides etcd's data (`files` in the configuration): read from this
//! host for a snapshot, and written back.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, chown, symlink};
use std::path::{Component, Path, PathBuf};

use etcdr_repository::{FileContent, HostFile, Recipients, Repository};
use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::manifest::FilesArchive;
use etcdr_schemas::{ClusterName, Message, Notice, NoticeKind, SnapshotId, message};
use tokio::task::spawn_blocking;

use crate::kubeadm::{API_SERVER, StaticPod};

/// Upper bound of all files together, in bytes. Those of a control-plane host have 100 KiB.
const MAX_BYTES: u64 = 4 << 20;
/// Most files and folders that are looked at.
const MAX_ENTRIES: usize = 1000;

/// Why a repository without recipients gets no files.
pub(crate) fn not_encrypted() -> Notice {
    NoticeKind::FilesUnencrypted.with(message![
        Message::code("files"),
        " are not saved: they hold the keys of the cluster, and the repository is not encrypted"
    ])
}

/// The files that could be read, and a warning for each other one.
#[derive(Debug, Default)]
pub(crate) struct Collected {
    pub(crate) files: BTreeMap<PathBuf, HostFile>,
    pub(crate) warnings: Vec<Notice>,
    bytes: u64,
    entries: usize,
}

/// Reads files, and folders with all below them. With the manifest of an API server come the files
/// that its flags name: the encryption configuration has no fixed place.
pub(crate) fn collect(paths: &[PathBuf]) -> Collected {
    let mut all = Collected::default();
    for path in paths {
        all.add(path, fs::metadata(path));
    }
    let api_server = all.files.values().find(|file| file.path.ends_with(API_SERVER));
    let api_server = api_server.and_then(StaticPod::saved);
    for path in api_server.iter().flat_map(StaticPod::files) {
        all.add(Path::new(path), fs::metadata(path));
    }
    all
}

impl Collected {
    fn add(&mut self, path: &Path, metadata: io::Result<fs::Metadata>) {
        self.entries += 1;
        if let Err(error) = metadata.and_then(|metadata| self.read(path, &metadata)) {
            self.warnings.push(NoticeKind::FilesSkipped.with(message![
                format!("{} is not saved (", path.display()),
                Message::code("files"),
                format!("): {error}")
            ]));
        }
    }

    fn read(&mut self, path: &Path, metadata: &fs::Metadata) -> io::Result<()> {
        if path.components().any(|part| part == Component::ParentDir) {
            return Err(io::Error::other("its path has `..`"));
        }
        if self.files.contains_key(path) {
            return Ok(());
        }
        if metadata.is_dir() {
            for entry in fs::read_dir(path)? {
                if self.entries >= MAX_ENTRIES {
                    return Err(io::Error::other(format!("more than {MAX_ENTRIES} files")));
                }
                let entry = entry?;
                self.add(&entry.path(), entry.metadata());
            }
            return Ok(());
        }
        let content = if metadata.is_symlink() {
            // The kubelet finds its certificate by a link beside it, and refuses a file there. What
            // a link elsewhere leads to would not come back.
            let target = fs::read_link(path)?;
            if !path.is_file() || path.with_file_name(&target).parent() != path.parent() {
                return self.read(path, &fs::metadata(path)?);
            }
            FileContent::Link(target)
        } else if metadata.is_file() {
            let (mut bytes, left) = (Vec::new(), MAX_BYTES - self.bytes);
            if File::open(path)?.take(left + 1).read_to_end(&mut bytes)? as u64 > left {
                let most = MAX_BYTES >> 20;
                return Err(io::Error::other(format!("all files together may have {most} MiB")));
            }
            self.bytes += bytes.len() as u64;
            FileContent::Bytes(bytes)
        } else {
            return Err(io::Error::other("it is neither a file nor a folder"));
        };
        let (mode, uid, gid) = (metadata.mode() & 0o777, metadata.uid(), metadata.gid());
        self.files.insert(path.into(), HostFile { path: path.into(), mode, uid, gid, content });
        Ok(())
    }
}

/// Stores the files for a snapshot. What fails is a warning: etcd's data is saved all the same.
pub(crate) async fn store(
    repository: &Repository,
    cluster: &ClusterName,
    id: &SnapshotId,
    paths: &[PathBuf],
    recipients: Option<&Recipients>,
) -> (Option<FilesArchive>, Vec<Notice>) {
    if paths.is_empty() {
        return (None, Vec::new());
    }
    let Some(recipients) = recipients else { return (None, vec![not_encrypted()]) };
    let failed = |error: &dyn std::error::Error| {
        vec![
            NoticeKind::FilesNotSaved
                .with(message![Message::code("files"), format!(" are not saved: {error}")]),
        ]
    };
    let paths = paths.to_vec();
    let Collected { files, warnings, .. } = match spawn_blocking(move || collect(&paths)).await {
        Ok(collected) if collected.files.is_empty() => return (None, collected.warnings),
        Ok(collected) => collected,
        Err(error) => return (None, failed(&error)),
    };
    match repository.store_host_files(cluster, id, files.into_values().collect(), recipients).await
    {
        Ok(archive) => (Some(archive), warnings),
        Err(error) => (None, failed(&error)),
    }
}

/// Writes files below a new folder that only its owner can enter.
///
/// # Errors
/// When the folder exists, or a file cannot be written.
pub fn export(files: &[HostFile], folder: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o700).create(folder)?;
    for file in files {
        write(file, &folder.join(file.path.strip_prefix("/").map_err(io::Error::other)?))?;
    }
    Ok(())
}

/// Writes a file whole, with its mode, and for root with its owner. Nothing is replaced.
pub(crate) fn write(file: &HostFile, to: &Path) -> io::Result<()> {
    if let Some(folder) = to.parent() {
        DirBuilder::new().recursive(true).mode(0o755).create(folder)?;
    }
    let bytes = match &file.content {
        FileContent::Link(target) => return symlink(target, to),
        FileContent::Bytes(bytes) => bytes,
    };
    let mut out = OutFile::create(to).map_err(io::Error::other)?;
    io::Write::write_all(&mut out, bytes)?;
    match chown(out.now_at(), Some(file.uid), Some(file.gid)) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
        other => other?,
    }
    out.set_mode(file.mode).and_then(|()| out.commit()).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn what_cannot_be_saved_is_named_and_the_rest_is_saved() {
        type Plant = fn(&Path);
        let rows: [(Plant, &str); 5] = [
            (|_| {}, "No such file"),
            (|path| fs::write(path, vec![0; 5 << 20]).unwrap(), "may have 4 MiB"),
            (|path| drop(UnixListener::bind(path).unwrap()), "neither a file"),
            (|path| symlink(path, path).unwrap(), "symbolic links"),
            (
                |path| {
                    fs::create_dir(path).unwrap();
                    symlink(path, path.join("a")).unwrap();
                    symlink(path, path.join("b")).unwrap();
                },
                "more than 1000 files",
            ),
        ];
        for (plant, reason) in rows {
            let folder = tempfile::tempdir().unwrap();
            let [bad, good] = ["bad", "good"].map(|name| folder.path().join(name));
            plant(&bad);
            fs::write(&good, "key").unwrap();
            let found = collect(&[bad, good.clone()]);
            assert!(found.warnings.iter().any(|warning| warning.text.contains(reason)), "{reason}");
            assert_eq!(found.files.into_keys().collect::<Vec<_>>(), [good]);
        }
    }
}
