//! Finds the saved host files that apply to this host.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use etcdr_repository::{
    Error as RepositoryError, HostArchive, HostDirectory, HostFile, Identities, Repository,
};
use etcdr_schemas::manifest::{Manifest, Member};
use etcdr_schemas::{ClusterName, MemberId, SnapshotId};

use super::accounts::{Accounts, translate_owners};
use super::detect::saved_member;
use super::kubeadm::host::Host;
use super::kubeadm::{named_files, saved_host};
use super::member::LocalMember;
use super::observed::record::{Record, is_record};
use super::peer_urls::has_any_peer_url;
use super::pki::{is_authority, is_shared_across_hosts};
use super::readdress::first_address;
use super::saved::{find_saved_file, find_saved_tls_files, regular_file_content};
use super::server_token::is_k3s_or_rke2_token;
use super::systemd::search::saved_unit;
use super::{SavedFiles, agent_config};
use crate::layout::{API_SERVER, ETCD};
use crate::this_host;

/// A host that a new machine can take over.
#[derive(Debug, Clone)]
pub struct SavedHost {
    /// Its member, according to the saved files.
    pub member: LocalMember,
    /// All of its newest files.
    pub files: SavedFiles,
}

/// The host that has saved the files of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileSaver {
    /// A host with this name.
    Named(String),
    /// The snapshot names no host, so the ID of its member stands for one.
    Unnamed(Option<MemberId>),
}

/// The saver of each snapshot whose manifest has been read, or `None` if it has no host files.
pub type FileSavers = BTreeMap<SnapshotId, Option<FileSaver>>;

impl FileSaver {
    /// Returns `None` if the snapshot has no host files.
    pub fn of(manifest: &Manifest) -> Option<Self> {
        let name = manifest.files.as_ref()?.host.clone();
        Some(name.map_or(Self::Unnamed(manifest.source.member_id), Self::Named))
    }
}

/// The search for the hosts that have saved their files.
#[derive(Default)]
pub struct SavedHostSearch<'a> {
    /// The name of this host.
    pub host_name: Option<&'a str>,
    /// The member whose files are needed in addition to this host's.
    pub wanted: Option<&'a str>,
    /// Whether this host has no settings, so that only its address or name identifies it.
    pub is_blank: bool,
    /// The savers that are already known. Only one manifest of each is read again.
    pub savers: FileSavers,
    /// The members in the newest snapshot that has files.
    pub newest_members: Option<Vec<Member>>,
    /// The hosts that the search has passed.
    pub found: Vec<SavedHost>,
    /// The directories of the files in each snapshot that the search has read.
    pub directories: BTreeMap<SnapshotId, Vec<HostDirectory>>,
}

impl SavedHostSearch<'_> {
    fn add(&mut self, snapshot: SnapshotId, files: &[HostFile], member: LocalMember) {
        if member.profile.is_configured
            && member.profile.manual_commands.is_none()
            && self.found.iter().all(|known| known.member.name != member.name)
        {
            let files = SavedFiles::for_this_host(snapshot, files.to_vec(), |_| true);
            self.found.push(SavedHost { member, files });
        }
    }

    /// Returns `true` if the member has left the address of its `saved` settings, and has saved
    /// files at another one. A blank machine with the former address must take over those.
    pub fn is_superseded(&self, saved: &LocalMember) -> bool {
        if !self.is_blank {
            return false;
        }
        let Some(newest) = self.found.iter().find(|host| host.member.name == saved.name) else {
            return false;
        };
        let Some(current) = first_address(&newest.member.peer_urls) else { return false };
        let Some(former) = first_address(&saved.peer_urls) else { return false };

        // Several members can have one name.
        let listed = self.newest_members.as_deref().unwrap_or_default();
        let is_still_listed =
            listed.iter().any(|member| has_any_peer_url(member, &saved.peer_urls));
        current != former && !is_still_listed
    }

    /// Returns `true` if a host was asked for by name, and has not been found.
    pub fn lacks_wanted(&self) -> bool {
        self.wanted.is_some_and(|name| self.found.iter().all(|host| host.member.name != name))
    }
}

impl SavedFiles {
    /// Returns the files of a host that is moving, in their new versions.
    pub fn of_move(snapshot: SnapshotId, files: Vec<HostFile>) -> Self {
        Self::for_this_host(snapshot, files, |_| true)
    }

    /// Finds this host's newest files in `snapshots`, or else the newest files of any host. The
    /// search ignores the recovery point, because certificates may have been renewed since then.
    ///
    /// # Errors
    /// Returns an error if a snapshot manifest cannot be read, or if there are saved files but none
    /// can be opened.
    pub async fn find(
        repository: &Repository,
        cluster: &ClusterName,
        snapshots: impl Iterator<Item = SnapshotId>,
        identities: &Identities,
        is_this_host: impl Fn(&Host) -> bool,
    ) -> Result<Option<Self>, RepositoryError> {
        let search = &mut SavedHostSearch::default();
        Self::search(repository, cluster, snapshots, identities, is_this_host, search).await
    }

    /// Like [`Self::find`], but also recognizes hosts without kubeadm's manifests: by the peer URLs
    /// of their systemd unit, or else by their name.
    pub async fn find_for_host(
        repository: &Repository,
        cluster: &ClusterName,
        snapshots: impl Iterator<Item = SnapshotId>,
        identities: &Identities,
        are_own_peer_urls: impl Fn(&str) -> bool,
        search: &mut SavedHostSearch<'_>,
    ) -> Result<Option<Self>, RepositoryError> {
        Self::search(
            repository,
            cluster,
            snapshots,
            identities,
            |saved| are_own_peer_urls(&saved.peer_urls),
            search,
        )
        .await
    }

    async fn search(
        repository: &Repository,
        cluster: &ClusterName,
        snapshots: impl Iterator<Item = SnapshotId>,
        identities: &Identities,
        is_this_host: impl Fn(&Host) -> bool,
        search: &mut SavedHostSearch<'_>,
    ) -> Result<Option<Self>, RepositoryError> {
        let mut own_files = None;
        let mut shared_files = None;
        let mut last_error = None;
        let mut seen_hosts = BTreeSet::new();

        for id in snapshots {
            if own_files.is_some() && !search.lacks_wanted() {
                break;
            }

            if let Some(known) = search.savers.get(&id)
                && known.as_ref().is_none_or(|saver| seen_hosts.contains(saver))
            {
                continue;
            }

            let manifest = repository.manifest(cluster, &id).await?.manifest;
            let Some(saved_by) = FileSaver::of(&manifest) else { continue };
            if search.newest_members.is_none() {
                search.newest_members = Some(manifest.members.clone());
            }
            if seen_hosts.contains(&saved_by) {
                continue;
            }

            let saved = match repository.host_archive(&manifest, identities).await {
                Ok(saved) => saved,
                Err(error @ RepositoryError::Damaged { .. }) => {
                    last_error = Some(error);
                    continue;
                }
                Err(error) => {
                    last_error = Some(error);
                    break;
                }
            };
            if was_saved_during_recovery(&saved.files) {
                continue;
            }

            let saver = manifest.files.as_ref().and_then(|archive| archive.host.as_deref());
            let HostArchive { files, directories, .. } = with_local_owners(saved, saver);
            search.directories.insert(id, directories);
            seen_hosts.insert(saved_by);
            if let Some(member) = saved_member(&files, saver.unwrap_or_default(), None) {
                if search.is_superseded(&member) {
                    continue;
                }
                search.add(id, &files, member);
            }

            let mut saved = Self::for_this_host(id, files, &is_this_host);
            let is_own = match search.host_name {
                Some(name) => saved.belongs_to(name, saver),
                None => None,
            };
            if saved.host.is_some() || is_own == Some(true) {
                own_files.get_or_insert(saved);
                continue;
            }
            if is_own == Some(false) {
                saved.keep_only_cluster_secrets();
            }
            if saved.is_from_other_host || !saved.files.is_empty() {
                shared_files.get_or_insert(saved);
            }
        }

        let files = own_files.or(shared_files);
        if let Some(error) = last_error
            && (files.is_none() || search.lacks_wanted())
        {
            return Err(error);
        }
        Ok(files)
    }

    /// Selects the files that apply to this host. Of another host's files, only the ones that all
    /// hosts share are kept.
    fn for_this_host(
        snapshot: SnapshotId,
        mut files: Vec<HostFile>,
        is_this_host: impl Fn(&Host) -> bool,
    ) -> Self {
        agent_config::prepare_for_restore(&mut files);
        let mut saved =
            Self { snapshot, host: None, files, is_from_other_host: false, etcd_credentials: None };
        let Some(host) = saved_host(&saved.files) else { return saved };

        saved.etcd_credentials = find_saved_tls_files(&host.connect_options(), &saved.files);
        if is_this_host(&host) {
            saved.host = Some(host);
        } else {
            saved.is_from_other_host = true;
            keep_only_shared_files(&mut saved.files, &host);
        }
        saved
    }

    /// Returns whether the files that the host `saver` saved belong to the host `host_name`.
    /// Returns `None` if kubeadm's manifests decide that, or if the snapshot names no host.
    fn belongs_to(&self, host_name: &str, saver: Option<&str>) -> Option<bool> {
        if self.host.is_some() || self.is_from_other_host {
            return None;
        }

        if let Ok(Some(record)) = Record::find(&self.files) {
            let has_same_name = saver.is_some_and(|saver| is_same_host_name(saver, host_name));
            // The addresses of a container's own network identify no host.
            if record.is_portable() || has_same_name {
                return Some(true);
            }
        }
        if let Some(member) = saved_member(&self.files, saver.unwrap_or_default(), None) {
            let urls = member.peer_urls;
            return Some(urls.split(',').any(|url| this_host::has_url(host_name, url)));
        }

        Some(is_same_host_name(saver?, host_name))
    }

    /// Drops the files of another host, except those that are the same on all hosts. A unit's files
    /// describe one member, so other hosts have no use for any of them.
    fn keep_only_cluster_secrets(&mut self) {
        let has_unit = self
            .files
            .iter()
            .any(|file| file.path.extension() == Some("service".as_ref()) || is_record(file));
        self.files.retain(|file| {
            is_k3s_or_rke2_token(&file.path) || (is_authority(&file.path) && !has_unit)
        });
    }

    /// Returns the data directory in the saved settings of the host `host_name`.
    pub fn data_dir(&self, host_name: &str, unit: Option<&str>) -> Option<PathBuf> {
        Some(saved_member(&self.files, host_name, unit)?.data_dir)
    }
}

/// Drops the `files` of another kubeadm host, except those that all control-plane hosts share.
fn keep_only_shared_files(files: &mut Vec<HostFile>, other_host: &Host) {
    let mut shared = Vec::new();
    if let Some(api_server) = &other_host.api_server {
        named_files::visit(api_server, |path, _| {
            let file = find_saved_file(files, path)?;
            if is_shared_across_hosts(path) {
                shared.push(file.path.clone());
            }
            Some(regular_file_content(file)?.to_vec())
        });
    }

    files.retain(|file| {
        let is_pki_link = file.path.ends_with("pki") && regular_file_content(file).is_none();
        is_authority(&file.path) || shared.contains(&file.path) || is_pki_link
    });
}

/// Returns the saved files with this host's IDs for their owners, if a unit runs their etcd. The
/// user of a container has the same number on every host.
fn with_local_owners(mut saved: HostArchive, saver: Option<&str>) -> HostArchive {
    let Some(unit) = saved_unit(&saved.files, saver.unwrap_or_default(), None) else {
        return saved;
    };
    if saved.files.iter().any(is_record) {
        return saved;
    }

    // Earlier versions saved no names, but etcd's own files can only be meant for its user.
    if let Some(user) = &unit.user {
        let own_files = unit.files();
        for file in saved.files.iter().filter(|file| own_files.contains(&file.path)) {
            if file.uid != 0 {
                saved.users.entry(file.uid).or_insert_with(|| user.clone());
            }
            if file.gid != 0 {
                saved.groups.entry(file.gid).or_insert_with(|| user.clone());
            }
        }
    }

    translate_owners(&mut saved, &Accounts::users(), &Accounts::groups());
    saved
}

/// Compares two host names without their domains.
pub fn is_same_host_name(first: &str, second: &str) -> bool {
    short_name(first) == short_name(second)
}

fn short_name(host_name: &str) -> String {
    host_name.split('.').next().unwrap_or_default().to_lowercase()
}

/// Returns `true` if the files were saved while a recovery had parked the API server's manifest.
///
/// An agent can take a snapshot after etcd has started, but before that manifest is moved back. A
/// host rebuilt from those files would have no API server.
fn was_saved_during_recovery(files: &[HostFile]) -> bool {
    has_file(files, "manifests/kube-controller-manager.yaml")
        && has_file(files, ETCD)
        && !has_file(files, API_SERVER)
}

fn has_file(files: &[HostFile], name: &str) -> bool {
    files.iter().any(|file| file.path.ends_with(name))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use chrono::DateTime;
    use etcdr_repository::FileContent;
    use etcdr_schemas::Revision;

    use super::*;

    #[test]
    fn only_shared_files_are_taken_from_another_host() {
        let etcd = "- --name=a\n- --data-dir=/d\n- --initial-advertise-peer-urls=http://a:1\n";
        let api = "- --encryption-provider-config=/e.yaml\n- --tls-cert-file=/apiserver.crt\n";
        let cases = [
            ("/etcd.yaml", etcd, false),
            ("/kube-apiserver.yaml", api, false),
            ("/apiserver.crt", "", false),
            ("/kubelet.conf", "", false),
            ("/e.yaml", "path: nested.yaml", true),
            ("/nested.yaml", "", true),
            ("/etcd/ca.key", "", true),
            ("/front-proxy-ca.crt", "", true),
            ("/sa.pub", "", true),
        ];
        let files = cases.map(|(path, text, _)| {
            let content = FileContent::Bytes(text.into());
            HostFile { path: path.into(), mode: 0o600, uid: 0, gid: 0, content }
        });
        let id = SnapshotId::new(DateTime::UNIX_EPOCH, Revision(1), 1);

        assert_eq!(SavedFiles::for_this_host(id, files.to_vec(), |_| true).files, files);
        let shared_files = SavedFiles::for_this_host(id, files.to_vec(), |_| false).files;
        for (path, _, is_shared_file) in cases {
            assert_eq!(
                shared_files.iter().any(|file| file.path == Path::new(path)),
                is_shared_file,
                "{path}"
            );
        }
    }

    #[test]
    fn server_tokens_are_compared_by_secret() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("k3s/server/token");
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let content = FileContent::Bytes("K10aa::server:first\n".into());
        let file = HostFile { path: path.clone(), mode: 0o600, uid: 0, gid: 0, content };
        let id = SnapshotId::new(DateTime::UNIX_EPOCH, Revision(1), 1);
        let saved = SavedFiles::for_this_host(id, vec![file], |_| true);

        let cases = [("first", false), ("K10bb::server:first", false), ("K10aa::server:new", true)];
        for (token, differs) in cases {
            fs::write(&path, token).unwrap();
            assert_eq!(saved.mismatched_ca_files().len(), usize::from(differs), "{token}");
        }
    }
}
