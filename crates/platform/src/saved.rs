//! The host files of a snapshot, and the lookup of a path among them.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use etcdr_node::ConnectOptions;
use etcdr_repository::{FileContent, HostFile};
use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::manifest::Member;

use super::SavedFiles;
use super::pki::is_authority;
use super::server_token::{Token, is_k3s_or_rke2_token};

/// The files that describe a host.
pub enum HostView<'a> {
    /// The files that exist on this host now.
    OnDisk,
    /// Only the files that were saved with a snapshot.
    Saved(&'a [HostFile]),
    /// This host, once its missing files have been restored. The detection removes the `saved`
    /// files that must not be.
    Restored {
        /// The saved files, which the search reduces to those that apply to this host.
        saved: &'a mut Option<SavedFiles>,
        /// The files that a move is about to replace, in their new versions.
        staged: &'a [HostFile],
        /// `true` to keep files that cannot be attributed to any host.
        keeps_unknown_files: bool,
        /// `true` if there is a backup of etcd to restore.
        has_backups: bool,
        /// The members that the backups list, if any.
        members: &'a [Member],
    },
}

impl SavedFiles {
    /// Returns the saved content of the regular file at `path`, or `None` if it was not saved.
    pub fn content(&self, path: &Path) -> Option<&[u8]> {
        regular_file_content(find_saved_file(&self.files, path)?)
    }

    /// Returns the CA files, service account keys and server tokens on this host that differ from
    /// the saved ones. A difference shows that this host was set up as a new cluster.
    #[must_use]
    pub fn mismatched_ca_files(&self) -> Vec<PathBuf> {
        let mut mismatched = Vec::new();
        for file in &self.files {
            let is_token = is_k3s_or_rke2_token(&file.path);
            if !(is_token || is_authority(&file.path)) || !file.path.is_file() {
                continue;
            }
            let Some(saved) = regular_file_content(file) else { continue };
            let Ok(on_disk) = fs::read(&file.path) else { continue };

            let differs = if is_token {
                bootstrap_key_of(&on_disk) != bootstrap_key_of(saved)
            } else {
                on_disk != saved
            };
            if differs {
                mismatched.push(file.path.clone());
            }
        }
        mismatched
    }
}

fn bootstrap_key_of(token: &[u8]) -> Option<String> {
    Some(Token::parse(token)?.bootstrap_key())
}

/// Returns the content of a saved file, or `None` if it is a symbolic link.
pub fn regular_file_content(file: &HostFile) -> Option<&[u8]> {
    match &file.content {
        FileContent::Bytes(bytes) => Some(bytes),
        FileContent::Link(_) => None,
    }
}

/// Resolves `path` through a saved symbolic link to a directory, such as kubespray's link from
/// `pki` to `ssl`. Files are saved under their real paths only.
pub(super) fn resolve_saved_symlinks(files: &[HostFile], path: &Path) -> PathBuf {
    for file in files {
        if let FileContent::Link(target) = &file.content
            && let Ok(below_link) = path.strip_prefix(&file.path)
        {
            return file.path.with_file_name(target).join(below_link).components().collect();
        }
    }
    path.to_owned()
}

/// Returns the saved file at `path`, following saved symbolic links.
pub(super) fn find_saved_file<'f>(files: &'f [HostFile], path: &Path) -> Option<&'f HostFile> {
    let path = resolve_saved_symlinks(files, path);
    files.iter().find(|file| file.path == path)
}

/// Returns the saved CA certificate, client certificate and key that `connect` refers to.
pub fn find_saved_tls_files(connect: &ConnectOptions, files: &[HostFile]) -> Option<[HostFile; 3]> {
    let cacert = find_saved_file(files, connect.cacert.as_ref()?)?;
    let cert = find_saved_file(files, connect.cert.as_ref()?)?;
    let key = find_saved_file(files, connect.key.as_ref()?)?;
    Some([cacert.clone(), cert.clone(), key.clone()])
}

/// Writes the result of [`find_saved_tls_files`] to temporary files, and makes `connect` use them.
/// The files exist until the returned handles are dropped.
pub fn use_saved_tls_files<E: From<std::io::Error>>(
    connect: &mut ConnectOptions,
    files: &[HostFile; 3],
    new_file: &dyn Fn() -> Result<OutFile, E>,
) -> Result<Vec<OutFile>, E> {
    let paths = [&mut connect.cacert, &mut connect.cert, &mut connect.key];
    let mut handles = Vec::new();
    for (path, file) in paths.into_iter().zip(files) {
        let mut handle = new_file()?;
        handle.write_all(regular_file_content(file).unwrap_or_default())?;
        handle.flush()?;
        *path = Some(handle.current_path());
        handles.push(handle);
    }
    Ok(handles)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn find_file_follows_saved_links() {
        let file =
            |path: &str, content| HostFile { path: path.into(), mode: 0, uid: 0, gid: 0, content };
        let files = [
            file("/k/pki", FileContent::Link("ssl".into())),
            file("/k/ssl/ca.crt", FileContent::Bytes(Vec::new())),
        ];
        for (path, is_found) in [("/k/pki/ca.crt", true), ("/k/ssl/ca.crt", true), ("/k/a", false)]
        {
            assert_eq!(
                find_saved_file(&files, Path::new(path)),
                is_found.then_some(&files[1]),
                "{path}"
            );
        }
    }
}
