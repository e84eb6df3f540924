//! Stores the host files that accompany a snapshot, as one small encrypted tarball.
//!
//! A checksum of the plaintext or a compressed size could help an attacker guess a short token. The
//! tarball is therefore not compressed, and the manifest records only the checksum of the
//! ciphertext.
//!
//! Directories are in a second tar archive that follows the first. Earlier versions reject an entry
//! for a directory, but stop reading at the end of the first archive.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Read as _, Write as _};
use std::path::{Component, PathBuf};

use bytes::Bytes;
use etcdr_schemas::manifest::{Encryption, FilesArchive, Manifest};
use etcdr_schemas::{ClusterName, Sha256Digest, SnapshotId};
use object_store::path::Path;
use tar::{EntryType, Header};
use tokio::runtime::Handle;

use crate::error::{Error, Result, StoreFault};
use crate::image::age_file::AgeFileReader;
use crate::keys::{Identities, Recipients};
use crate::repository::Repository;
use crate::{bridge, layout};

/// The maximum size of the encrypted tarball.
const MAX_TARBALL_BYTES: u64 = 16 << 20;

/// A regular file or symbolic link from a host, with its metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostFile {
    /// The absolute path, without `..` components.
    pub path: PathBuf,
    /// The permission bits, without setuid, setgid and sticky.
    pub mode: u32,
    /// The user ID of the owner.
    pub uid: u32,
    /// The ID of the owning group.
    pub gid: u32,
    /// The file's contents or the link's target.
    pub content: FileContent,
}

/// The mode and the owner of a directory that contains host files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostDirectory {
    /// The absolute path, without `..` components.
    pub path: PathBuf,
    /// The permission bits, without setuid, setgid and sticky.
    pub mode: u32,
    /// The user ID of the owner.
    pub uid: u32,
    /// The ID of the owning group.
    pub gid: u32,
}

/// Everything that a snapshot has of a host. Those of earlier versions have only files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostArchive {
    /// The files, sorted by path.
    pub files: Vec<HostFile>,
    /// The directories whose mode or owner is not the default one, sorted by path.
    pub directories: Vec<HostDirectory>,
    /// The names that the owners had on that host, by ID.
    pub users: BTreeMap<u32, String>,
    /// The names that the owning groups had on that host, by ID.
    pub groups: BTreeMap<u32, String>,
}

/// The contents of a [`HostFile`].
#[derive(Clone, PartialEq, Eq)]
pub enum FileContent {
    /// The bytes of a regular file.
    Bytes(Vec<u8>),
    /// The target of a symbolic link.
    Link(PathBuf),
}

/// Prints only the size of a file, because most host files are secret keys.
impl fmt::Debug for FileContent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bytes(bytes) => write!(f, "{} bytes", bytes.len()),
            Self::Link(target) => write!(f, "link to {}", target.display()),
        }
    }
}

impl Repository {
    /// Encrypts and stores the host files for a snapshot that is not committed yet, and reads them
    /// back.
    ///
    /// # Errors
    /// Returns [`Error::Encrypt`] or [`Error::Store`].
    pub async fn store_host_archive(
        &self,
        cluster: &ClusterName,
        id: &SnapshotId,
        archive: HostArchive,
        recipients: &Recipients,
    ) -> Result<FilesArchive> {
        let key = layout::host_files(cluster, id);
        let recipients = recipients.clone();
        let encrypting = bridge::spawn_blocking(&Handle::current(), move || {
            let io_error = |error| Error::from_io("the host files tarball", error);
            let mut writer = recipients.encryptor()?.wrap_output(Vec::new()).map_err(io_error)?;
            writer.write_all(&build_tarball(&archive).map_err(io_error)?).map_err(io_error)?;
            writer.finish().map_err(io_error)
        });
        let ciphertext = Bytes::from(encrypting.join().await?);

        let size = ciphertext.len() as u64;
        if size > MAX_TARBALL_BYTES {
            return Err(Error::damaged(&key, "the tarball would exceed the size limit"));
        }
        self.create_object(&key, &ciphertext).await?;
        let sha256 = Sha256Digest::of(&ciphertext);
        Ok(FilesArchive { key: key.to_string(), size, sha256, host: None, fingerprint: None })
    }

    /// Returns a snapshot's encrypted host files tarball, verified against the manifest. Returns
    /// `None` if the snapshot has no host files.
    ///
    /// # Errors
    /// Returns [`Error::Damaged`] if the tarball is missing or has been modified, or
    /// [`Error::Store`].
    pub async fn sealed_host_files(&self, manifest: &Manifest) -> Result<Option<Bytes>> {
        let Some(archive) = &manifest.files else { return Ok(None) };
        let key = Path::from(archive.key.as_str());
        if layout::parse_host_files(&manifest.cluster, &key).is_none() {
            return Err(Error::damaged(&key, "the object key is not valid for host files"));
        }

        match self.read_small_object(&key, MAX_TARBALL_BYTES).await {
            Ok(bytes) if Sha256Digest::of(&bytes) == archive.sha256 => Ok(Some(bytes)),
            Ok(_) => Err(Error::damaged(&key, "its checksum does not match the snapshot manifest")),
            Err(error) if error.store_fault() == Some(StoreFault::Missing) => {
                Err(Error::damaged(&key, "the object is missing"))
            }
            Err(error) => Err(error),
        }
    }

    /// Decrypts and returns the host files that were saved with a snapshot.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::sealed_host_files`], and [`Error::NoIdentity`] or
    /// [`Error::WrongIdentity`] if the tarball cannot be decrypted.
    pub async fn host_archive(
        &self,
        manifest: &Manifest,
        identities: &Identities,
    ) -> Result<HostArchive> {
        let (Some(ciphertext), Some(archive)) =
            (self.sealed_host_files(manifest).await?, &manifest.files)
        else {
            return Ok(HostArchive::default());
        };

        let key = archive.key.clone();
        let identities = identities.clone();
        let recipients = match &manifest.image.codec.encryption {
            Some(Encryption::Age { recipients }) => recipients.clone(),
            None => Vec::new(),
        };
        let decrypting = bridge::spawn_blocking(&Handle::current(), move || {
            let damaged = |error: io::Error| Error::damaged(&key, error.to_string());
            let file = AgeFileReader::open(io::Cursor::new(ciphertext)).map_err(damaged)?;
            let mut tarball = Vec::new();
            identities
                .decrypt(file, &key, &recipients)?
                .read_to_end(&mut tarball)
                .map_err(damaged)?;
            parse_tarball(&tarball).map_err(damaged)
        });
        decrypting.join().await
    }
}

fn build_tarball(host: &HostArchive) -> io::Result<Vec<u8>> {
    let new_header = |mode, uid: u32, gid: u32| {
        let mut header = Header::new_gnu();
        header.set_mode(mode);
        header.set_uid(uid.into());
        header.set_gid(gid.into());
        // An owner whose name does not fit is restored by its ID.
        let _ = host.users.get(&uid).map(|name| header.set_username(name));
        let _ = host.groups.get(&gid).map(|name| header.set_groupname(name));
        header
    };

    let mut archive = tar::Builder::new(Vec::new());
    for file in &host.files {
        let path = file.path.strip_prefix("/").map_err(io::Error::other)?;
        let mut header = new_header(file.mode, file.uid, file.gid);
        match &file.content {
            FileContent::Bytes(bytes) => {
                header.set_size(bytes.len() as u64);
                archive.append_data(&mut header, path, bytes.as_slice())?;
            }
            FileContent::Link(target) => {
                header.set_size(0);
                header.set_entry_type(EntryType::Symlink);
                archive.append_link(&mut header, path, target)?;
            }
        }
    }
    if host.directories.is_empty() {
        return archive.into_inner();
    }

    let mut archive = tar::Builder::new(archive.into_inner()?);
    for directory in &host.directories {
        let path = directory.path.strip_prefix("/").map_err(io::Error::other)?;
        let mut header = new_header(directory.mode, directory.uid, directory.gid);
        header.set_size(0);
        header.set_entry_type(EntryType::Directory);
        archive.append_data(&mut header, path, io::empty())?;
    }
    archive.into_inner()
}

/// Parses a tarball, and returns its entries sorted by path. Rejects any entry that could escape
/// the extraction directory, through `..` or through a symbolic link in the tarball.
fn parse_tarball(tarball: &[u8]) -> io::Result<HostArchive> {
    let reject = |what| Err(io::Error::other(format!("the tarball contains {what}")));
    let HostArchive { mut files, mut directories, mut users, mut groups } = HostArchive::default();
    let mut archive = tar::Archive::new(tarball);
    archive.set_ignore_zeros(true);
    for entry in archive.entries()? {
        let mut entry = entry?;
        let header = entry.header().clone();
        let path = entry.path()?.into_owned();
        let is_normal = |component| matches!(component, Component::Normal(_));
        if path.file_name().is_none() || !path.components().all(is_normal) {
            return reject("a path that escapes the target directory");
        }

        let (path, mode) = (PathBuf::from("/").join(path), header.mode()? & 0o777);
        let uid = header.uid()?.try_into().map_err(io::Error::other)?;
        let gid = header.gid()?.try_into().map_err(io::Error::other)?;
        let named =
            |id: u32, name: Option<&str>| Some((id, name.filter(|it| !it.is_empty())?.into()));
        users.extend(named(uid, header.username().unwrap_or_default()));
        groups.extend(named(gid, header.groupname().unwrap_or_default()));

        let content = match (header.entry_type(), entry.link_name()?.map(PathBuf::from)) {
            (EntryType::Symlink, Some(target)) => FileContent::Link(target),
            (EntryType::Directory, _) => {
                directories.push(HostDirectory { path, mode, uid, gid });
                continue;
            }
            (EntryType::Regular, _) => {
                let mut bytes = Vec::new();
                entry.read_to_end(&mut bytes)?;
                FileContent::Bytes(bytes)
            }
            _ => return reject("an entry that is neither a regular file nor a symbolic link"),
        };
        files.push(HostFile { path, mode, uid, gid, content });
    }

    directories.sort_by(|a, b| a.path.cmp(&b.path));
    files.sort_by(|a, b| a.path.cmp(&b.path));
    if files.iter().zip(files.iter().skip(1)).any(|(file, next)| next.path.starts_with(&file.path))
    {
        return reject("an entry nested under a file or symbolic link");
    }
    // A directory that contains a file cannot be under a symbolic link.
    directories.retain(|directory| {
        let next = files.partition_point(|file| file.path <= directory.path);
        files.get(next).is_some_and(|file| file.path.starts_with(&directory.path))
    });
    Ok(HostArchive { files, directories, users, groups })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a tarball without validating the entry names, as an attacker would.
    fn craft_tarball(entries: &[(&str, EntryType)]) -> Vec<u8> {
        let mut archive = tar::Builder::new(Vec::new());
        for (name, kind) in entries {
            let mut header = Header::new_gnu();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_entry_type(*kind);
            header.set_link_name("/etc").unwrap();
            header.set_mode(0o4755);
            header.set_uid(0);
            header.set_gid(0);
            header.set_size(0);
            header.set_cksum();
            archive.append(&header, io::empty()).unwrap();
        }
        archive.into_inner().unwrap()
    }

    #[test]
    fn tarball_entries_cannot_escape_or_set_setuid() {
        use EntryType::{Char, Link, Regular, Symlink};
        let cases: [(&[(&str, EntryType)], &str); 7] = [
            (&[("../a", Regular)], "escapes"),
            (&[("a/../../b", Regular)], "escapes"),
            (&[("/a", Regular)], "escapes"),
            (&[("a", Symlink), ("a.b", Regular), ("a/passwd", Regular)], "nested under"),
            (&[("a", Symlink), ("a", Regular)], "nested under"),
            (&[("a", Link)], "neither"),
            (&[("a", Char)], "neither"),
        ];
        for (entries, reason) in cases {
            let error = parse_tarball(&craft_tarball(entries)).unwrap_err().to_string();
            assert!(error.contains(reason), "{entries:?}: {error}");
        }
        let saved = parse_tarball(&craft_tarball(&[("a", Regular), ("b/c", Symlink)])).unwrap();
        assert_eq!(saved.files[0].mode, 0o755);
        assert_eq!(parse_tarball(&build_tarball(&saved).unwrap()).unwrap(), saved);
    }

    #[test]
    fn only_directories_of_files_are_kept_and_earlier_readers_see_none() {
        use EntryType::{Directory, Regular, Symlink};
        let entries = [("a/b", Regular), ("c", Symlink), ("c/d", Directory), ("a", Directory)];
        let mut saved = parse_tarball(&craft_tarball(&entries)).unwrap();
        let directory = HostDirectory { path: "/a".into(), mode: 0o755, uid: 0, gid: 0 };
        assert_eq!(saved.directories, [directory]);

        saved.users.insert(0, "user".to_owned());
        saved.groups.insert(0, "group".to_owned());
        let tarball = build_tarball(&saved).unwrap();
        assert_eq!(parse_tarball(&tarball).unwrap(), saved);
        assert_eq!(tar::Archive::new(&tarball[..]).entries().unwrap().count(), saved.files.len());
    }
}
