//! Finds the saved host files that apply to this host.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use etcdr_node::ConnectOptions;
use etcdr_repository::{Error as RepositoryError, FileContent, HostFile, Identities, Repository};
use etcdr_schemas::{ClusterName, SnapshotId};

use crate::kubernetes::kubeadm::{API_SERVER, ETCD, Host, StaticPod, is_authority, is_shared};

/// The files of a snapshot that apply to this host.
#[derive(Debug, Clone)]
pub struct SavedFiles {
    /// The snapshot.
    pub snapshot: SnapshotId,
    /// The configuration in the saved manifests, if this host saved them.
    pub host: Option<Host>,
    /// All files if this host saved them, and otherwise those that all hosts share.
    pub files: Vec<HostFile>,
    /// Whether another kubeadm host saved them.
    pub is_from_other_host: bool,
    /// The CA certificate, client certificate and key with which the saving host reached etcd.
    pub etcd_credentials: Option<[HostFile; 3]>,
}

impl SavedFiles {
    /// Finds this host's newest files in `snapshots`, or else the newest files of any host. The
    /// recovery point does not matter, because certificates may have been renewed since.
    ///
    /// # Errors
    /// Fails if there are files and none can be opened.
    pub async fn find(
        repository: &Repository,
        cluster: &ClusterName,
        snapshots: impl Iterator<Item = SnapshotId>,
        identities: &Identities,
        is_this_host: impl Fn(&Host) -> bool,
    ) -> Result<Option<Self>, RepositoryError> {
        let mut shared = None;
        let mut failure = None;
        let mut other_hosts = BTreeSet::new();

        for id in snapshots {
            let manifest = repository.manifest(cluster, &id).await?.manifest;
            let Some(archive) = &manifest.files else { continue };
            let saved_by = archive.host.clone().ok_or(manifest.source.member_id);
            if other_hosts.contains(&saved_by) {
                continue;
            }

            match repository.host_files(&manifest, identities).await {
                Ok(files) if was_saved_during_recovery(&files) => {}
                Ok(files) => {
                    let found = Self::applicable(id, files, &is_this_host);
                    if found.host.is_some() {
                        return Ok(Some(found));
                    }
                    other_hosts.insert(saved_by);
                    shared.get_or_insert(found);
                }
                Err(error @ RepositoryError::Damaged { .. }) => failure = Some(error),
                Err(error) => {
                    failure = Some(error);
                    break;
                }
            }
        }
        failure.filter(|_| shared.is_none()).map_or(Ok(shared), Err)
    }

    fn applicable(
        snapshot: SnapshotId,
        mut files: Vec<HostFile>,
        is_this_host: impl Fn(&Host) -> bool,
    ) -> Self {
        let pod = |name| StaticPod::saved(files.iter().find(|file| file.path.ends_with(name))?);
        let host = pod(ETCD).and_then(|etcd| Host::new(etcd, pod(API_SERVER)).ok());
        let etcd_credentials = host.as_ref().and_then(|host| credentials(&host.connect(), &files));

        let other = host.as_ref().filter(|host| !is_this_host(host));
        if let Some(other) = other {
            let named = other.api_server.iter().flat_map(StaticPod::files);
            let shared = named.filter(|path| is_shared(path));
            let shared: Vec<_> = shared.map(|path| real_path(&files, &path)).collect();
            files.retain(|file| {
                let is_pki_link = file.path.ends_with("pki") && bytes(file).is_none();
                is_authority(&file.path) || shared.contains(&file.path) || is_pki_link
            });
        }

        let is_from_other_host = other.is_some();
        let host = host.filter(|_| !is_from_other_host);
        Self { snapshot, host, files, is_from_other_host, etcd_credentials }
    }

    /// Returns the saved content of a regular file.
    pub(super) fn content(&self, path: &Path) -> Option<&[u8]> {
        bytes(find(&self.files, path)?)
    }

    /// Returns the CA files, service account keys and server tokens that differ from the saved
    /// ones. They show that this host was set up as a new cluster.
    #[must_use]
    pub fn other_authorities(&self) -> Vec<PathBuf> {
        let differs = |file: &&HostFile| {
            let is_token = is_server_token(&file.path);
            if !(is_token || is_authority(&file.path)) || !file.path.is_file() {
                return false;
            }
            let (Some(saved), Ok(found)) = (bytes(file), fs::read(&file.path)) else {
                return false;
            };
            if is_token { token_secret(&found) != token_secret(saved) } else { found != saved }
        };
        self.files.iter().filter(differs).map(|file| file.path.clone()).collect()
    }
}

pub(super) fn bytes(file: &HostFile) -> Option<&[u8]> {
    match &file.content {
        FileContent::Bytes(bytes) => Some(bytes),
        FileContent::Link(_) => None,
    }
}

/// Follows a saved link to a directory, such as kubespray's `pki` to `ssl`. Files are saved under
/// their real paths only.
fn real_path(files: &[HostFile], path: &Path) -> PathBuf {
    let through_link = files.iter().find_map(|file| {
        let FileContent::Link(target) = &file.content else { return None };
        Some(file.path.with_file_name(target).join(path.strip_prefix(&file.path).ok()?))
    });
    through_link.map_or_else(|| path.to_owned(), |real| real.components().collect())
}

fn find<'f>(files: &'f [HostFile], path: &Path) -> Option<&'f HostFile> {
    let path = real_path(files, path);
    files.iter().find(|file| file.path == path)
}

fn credentials(connect: &ConnectOptions, files: &[HostFile]) -> Option<[HostFile; 3]> {
    let saved = |path: &Option<PathBuf>| find(files, path.as_ref()?).cloned();
    Some([saved(&connect.cacert)?, saved(&connect.cert)?, saved(&connect.key)?])
}

/// An agent can take a snapshot after etcd has started and before the API server's manifest is
/// back. A host rebuilt from those files would have no API server.
fn was_saved_during_recovery(files: &[HostFile]) -> bool {
    let has = |name: &str| files.iter().any(|file| file.path.ends_with(name));
    has("manifests/kube-controller-manager.yaml") && has(ETCD) && !has(API_SERVER)
}

/// Returns whether a file is the token with which k3s or RKE2 encrypts its bootstrap data.
pub(super) fn is_server_token(path: &Path) -> bool {
    path.ends_with("k3s/server/token") || path.ends_with("rke2/server/token")
}

/// Returns the secret part of a token. Its long form is `K10<CA hash>::<user>:<secret>`.
fn token_secret(token: &[u8]) -> String {
    let token = String::from_utf8_lossy(token);
    let token = token.trim();
    let long_form = token.strip_prefix("K10").and_then(|rest| rest.splitn(4, ':').nth(3));
    long_form.unwrap_or(token).to_owned()
}

#[cfg(test)]
mod tests {
    use chrono::DateTime;
    use etcdr_schemas::Revision;

    use super::*;

    #[test]
    fn another_host_gives_only_what_all_hosts_share() {
        let etcd = "- --name=a\n- --data-dir=/d\n- --initial-advertise-peer-urls=http://a:1\n";
        let api = "- --encryption-provider-config=/e.yaml\n- --tls-cert-file=/apiserver.crt\n";
        let rows = [
            ("/etcd.yaml", etcd, false),
            ("/kube-apiserver.yaml", api, false),
            ("/apiserver.crt", "", false),
            ("/kubelet.conf", "", false),
            ("/e.yaml", "", true),
            ("/etcd/ca.key", "", true),
            ("/front-proxy-ca.crt", "", true),
            ("/sa.pub", "", true),
        ];
        let files = rows.map(|(path, text, _)| {
            let content = FileContent::Bytes(text.into());
            HostFile { path: path.into(), mode: 0o600, uid: 0, gid: 0, content }
        });
        let id = SnapshotId::new(DateTime::UNIX_EPOCH, Revision(1), 1);
        assert_eq!(SavedFiles::applicable(id, files.to_vec(), |_| true).files, files);
        let kept = SavedFiles::applicable(id, files.to_vec(), |_| false).files;
        for (path, _, shared) in rows {
            assert_eq!(kept.iter().any(|file| file.path == Path::new(path)), shared, "{path}");
        }
    }

    #[test]
    fn a_file_is_found_through_a_saved_link() {
        let file =
            |path: &str, content| HostFile { path: path.into(), mode: 0, uid: 0, gid: 0, content };
        let files = [
            file("/k/pki", FileContent::Link("ssl".into())),
            file("/k/ssl/ca.crt", FileContent::Bytes(Vec::new())),
        ];
        for (path, is_found) in [("/k/pki/ca.crt", true), ("/k/ssl/ca.crt", true), ("/k/a", false)]
        {
            assert_eq!(find(&files, Path::new(path)), is_found.then_some(&files[1]), "{path}");
        }
    }

    #[test]
    fn a_token_is_compared_by_its_secret() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("k3s/server/token");
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let content = FileContent::Bytes("K10aa::server:first\n".into());
        let file = HostFile { path: path.clone(), mode: 0o600, uid: 0, gid: 0, content };
        let id = SnapshotId::new(DateTime::UNIX_EPOCH, Revision(1), 1);
        let saved = SavedFiles::applicable(id, vec![file], |_| true);

        let rows = [("first", false), ("K10bb::server:first", false), ("K10aa::server:new", true)];
        for (token, differs) in rows {
            fs::write(&path, token).unwrap();
            assert_eq!(saved.other_authorities().len(), usize::from(differs), "{token}");
        }
    }
}
