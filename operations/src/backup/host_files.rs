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
use etcdr_schemas::{ClusterName, Message, Notice, NoticeKind, Sha256Digest, SnapshotId, message};
use tokio::task::spawn_blocking;

use crate::kubernetes::kubeadm::{API_SERVER, StaticPod};

pub mod coverage;

/// Upper bound of all files together, in bytes. Those of a control-plane host have 100 KiB.
const MAX_BYTES: u64 = 4 << 20;
/// Most files and folders that are looked at.
const MAX_ENTRIES: usize = 1000;

/// Files that many healthy hosts lack. kubeadm writes `super-admin.conf` on the first host only,
/// and `instance-config.yaml` only in recent versions.
const OPTIONAL_FILES: [&str; 2] = ["super-admin.conf", "instance-config.yaml"];
const HOST_NAME_FILE: &str = "/proc/sys/kernel/hostname";

/// Why a repository without recipients gets no files.
pub(crate) fn not_encrypted() -> Notice {
    NoticeKind::FilesUnencrypted.with(message![
        Message::code("files"),
        " is set, but host files are not saved, because they contain the cluster's private keys, \
         and the repository is not encrypted"
    ])
}

/// The files that could be read, and a warning for each other one.
#[derive(Debug, Default)]
pub(crate) struct Collected {
    pub(crate) files: BTreeMap<PathBuf, HostFile>,
    pub(crate) warnings: Vec<Notice>,
    /// The inode number and change time of each file, taken before it was read.
    versions: BTreeMap<PathBuf, (u64, i64, i64)>,
    bytes: u64,
    entries: usize,
}

/// Reads files, and folders with all below them. With the manifest of an API server come the files
/// that its flags name: the encryption configuration has no fixed place.
pub(crate) fn collect(paths: &[PathBuf]) -> Collected {
    let mut all = Collected::default();
    for path in paths {
        all.add_configured(&path.components().collect::<PathBuf>());
    }
    let api_server = all.files.values().find(|file| file.path.ends_with(API_SERVER));
    let api_server = api_server.and_then(StaticPod::saved);
    for path in api_server.iter().flat_map(StaticPod::files) {
        all.add(&path, fs::metadata(&path));
    }
    all.move_files_out_of_links();
    all
}

/// Returns the file or directory that a link points to, if both are in the same directory.
fn sibling_target(link: &Path, target: &Path) -> Option<PathBuf> {
    let sibling = link.with_file_name(target.file_name()?);
    (link.with_file_name(target) == sibling && link.exists()).then_some(sibling)
}

impl Collected {
    /// Returns a value that changes with the files and reveals nothing about their contents.
    fn fingerprint(&self) -> Sha256Digest {
        let mut text = Vec::new();
        for (path, (inode, seconds, nanoseconds)) in &self.versions {
            text.extend(path.as_os_str().as_encoded_bytes());
            text.extend(format!("\0{inode} {seconds} {nanoseconds}\0").bytes());
        }
        Sha256Digest::of(&text)
    }

    fn add_configured(&mut self, path: &Path) {
        // A link to a file is followed, because its target would not be saved.
        let metadata = if path.is_dir() { fs::symlink_metadata(path) } else { fs::metadata(path) };
        let is_absent =
            metadata.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        if !is_absent || !OPTIONAL_FILES.iter().any(|name| path.ends_with(name)) {
            self.add(path, metadata);
        }
    }

    /// Gives files that were named through a saved link their real path. An archive with an entry
    /// below a link is rejected when it is read.
    fn move_files_out_of_links(&mut self) {
        let is_below_link =
            |path: &&PathBuf| path.ancestors().skip(1).any(|above| self.files.contains_key(above));
        let below_links: Vec<_> = self.files.keys().filter(is_below_link).cloned().collect();

        for path in below_links {
            let Some(file) = self.files.remove(&path) else { continue };
            let directory = path.parent().and_then(|parent| fs::canonicalize(parent).ok());
            if let Some((directory, name)) = directory.zip(path.file_name()) {
                let path = directory.join(name);
                self.files.insert(path.clone(), HostFile { path, ..file });
            }
        }
    }

    fn add(&mut self, path: &Path, metadata: io::Result<fs::Metadata>) {
        self.entries += 1;
        if let Err(error) = metadata.and_then(|metadata| self.read(path, &metadata)) {
            self.warnings.push(NoticeKind::FilesSkipped.with(message![
                format!("cannot save host file {} (listed in ", path.display()),
                Message::code("files"),
                format!("): {error}")
            ]));
        }
    }

    fn read(&mut self, path: &Path, metadata: &fs::Metadata) -> io::Result<()> {
        if path.components().any(|part| part == Component::ParentDir) {
            return Err(io::Error::other("the path contains `..`"));
        }
        if self.files.contains_key(path) {
            return Ok(());
        }
        if metadata.is_dir() {
            for entry in fs::read_dir(path)? {
                if self.entries >= MAX_ENTRIES {
                    return Err(io::Error::other(format!(
                        "there are more than {MAX_ENTRIES} files"
                    )));
                }
                let entry = entry?;
                self.add(&entry.path(), entry.metadata());
            }
            return Ok(());
        }
        let mut linked_directory = None;
        let content = if metadata.is_symlink() {
            // The kubelet finds its certificate by a link beside it, and refuses a file there.
            // kubespray links `pki` to `ssl`. What a link elsewhere leads to would not come back.
            let target = fs::read_link(path)?;
            let Some(sibling) = sibling_target(path, &target) else {
                return self.read(path, &fs::metadata(path)?);
            };
            linked_directory = Some(sibling).filter(|sibling| sibling.is_dir());
            FileContent::Link(target)
        } else if metadata.is_file() {
            let (mut bytes, left) = (Vec::new(), MAX_BYTES - self.bytes);
            if File::open(path)?.take(left + 1).read_to_end(&mut bytes)? as u64 > left {
                let most = MAX_BYTES >> 20;
                return Err(io::Error::other(format!(
                    "the host files exceed the total size limit of {most} MiB"
                )));
            }
            self.bytes += bytes.len() as u64;
            FileContent::Bytes(bytes)
        } else {
            return Err(io::Error::other("not a regular file or directory"));
        };
        let (mode, uid, gid) = (metadata.mode() & 0o777, metadata.uid(), metadata.gid());
        self.files.insert(path.into(), HostFile { path: path.into(), mode, uid, gid, content });
        self.versions
            .insert(path.into(), (metadata.ino(), metadata.ctime(), metadata.ctime_nsec()));

        if let Some(directory) = linked_directory {
            self.add(&directory, fs::symlink_metadata(&directory));
        }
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
    agent: Option<String>,
) -> (Option<FilesArchive>, Vec<Notice>) {
    if paths.is_empty() {
        return (None, Vec::new());
    }
    let Some(recipients) = recipients else { return (None, vec![not_encrypted()]) };
    let failed = |error: &dyn std::error::Error| {
        vec![NoticeKind::FilesNotSaved.with(message![
            Message::code("files"),
            format!(" is set, but the host files could not be saved: {error}")
        ])]
    };
    let paths = paths.to_vec();
    let read = spawn_blocking(move || (collect(&paths), agent.or_else(host_name)));
    let (collected, host) = match read.await {
        Ok((collected, _)) if collected.files.is_empty() => return (None, collected.warnings),
        Ok(read) => read,
        Err(error) => return (None, failed(&error)),
    };

    let fingerprint = Some(collected.fingerprint());
    let files = collected.files.into_values().collect();
    match repository.store_host_files(cluster, id, files, recipients).await {
        Ok(archive) => (Some(FilesArchive { host, fingerprint, ..archive }), collected.warnings),
        Err(error) => (None, failed(&error)),
    }
}

fn host_name() -> Option<String> {
    Some(fs::read_to_string(HOST_NAME_FILE).ok()?.trim().to_owned())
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
            (|path| fs::write(path, vec![0; 5 << 20]).unwrap(), "limit of 4 MiB"),
            (|path| drop(UnixListener::bind(path).unwrap()), "not a regular file"),
            (|path| symlink(path, path).unwrap(), "symbolic links"),
            (
                |path| {
                    fs::create_dir(path).unwrap();
                    symlink(path, path.join("a")).unwrap();
                    symlink(path, path.join("b")).unwrap();
                },
                "there are more than 1000 files",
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

    #[test]
    fn files_that_only_some_hosts_have_are_saved_or_skipped_silently() {
        let folder = tempfile::tempdir().unwrap();
        let paths = ["super-admin.conf", "instance-config.yaml", "admin.conf"]
            .map(|name| folder.path().join(name));
        let absent = collect(&paths);
        assert_eq!(absent.warnings.len(), 1);
        assert!(absent.warnings[0].text.contains("/admin.conf"));

        paths.iter().for_each(|path| fs::write(path, "x").unwrap());
        assert_eq!(collect(&paths).files.len(), 3);
    }

    #[test]
    fn a_linked_directory_is_saved_once_with_its_link() {
        let configurations: [&[&str]; 6] = [
            &["pki"],
            &["pki/"],
            &["pki", "ssl"],
            &["pki/etcd/ca.key", "pki"],
            &["pki", "pki/etcd"],
            &[""],
        ];
        for is_absolute in [false, true] {
            let folder = tempfile::tempdir().unwrap();
            let root = folder.path().canonicalize().unwrap();
            fs::create_dir_all(root.join("ssl/etcd")).unwrap();
            fs::write(root.join("ssl/etcd/ca.key"), "key").unwrap();
            let target = if is_absolute { root.join("ssl") } else { "ssl".into() };
            symlink(&target, root.join("pki")).unwrap();

            for names in configurations {
                let found = collect(&names.iter().map(|name| root.join(name)).collect::<Vec<_>>());
                let saved: Vec<_> =
                    found.files.into_values().map(|file| (file.path, file.content)).collect();
                let expected = [
                    (root.join("pki"), FileContent::Link(target.clone())),
                    (root.join("ssl/etcd/ca.key"), FileContent::Bytes("key".into())),
                ];
                assert_eq!(saved, expected, "{names:?}");
                assert!(found.warnings.is_empty(), "{names:?}");
            }
        }
    }

    #[test]
    fn the_fingerprint_follows_every_change_and_not_the_contents() {
        type Change = fn(&Path) -> io::Result<()>;
        let changes: [Change; 5] = [
            |folder| fs::write(folder.join("a"), "2"),
            // The contents are the same as at first.
            |folder| fs::write(folder.join("a"), "1"),
            |folder| fs::write(folder.join("b"), "1"),
            |folder| fs::rename(folder.join("b"), folder.join("c")),
            |folder| fs::remove_file(folder.join("a")),
        ];
        let folder = tempfile::tempdir().unwrap();
        let fingerprint = || collect(&[folder.path().into()]).fingerprint();
        fs::write(folder.path().join("a"), "1").unwrap();
        let mut seen = vec![fingerprint()];
        assert_eq!(fingerprint(), seen[0]);

        for change in changes {
            // Change times advance with the kernel's tick.
            std::thread::sleep(std::time::Duration::from_millis(20));
            change(folder.path()).unwrap();
            assert!(!seen.contains(&fingerprint()));
            seen.push(fingerprint());
        }
    }
}
