//! Detects problems of this host that a restore would not fix.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};
use etcdr_node::{ProcessFilter, certificate_expires, verifies_etcd_certificates};
use etcdr_restore_engine::restore::free_space;

use super::files::SavedFiles;
use super::writable::refuses_writes;
use crate::backup::host_files::agent_config;
use crate::kubernetes::kubeadm::{API_SERVER, ETCD, Host, StaticPod};
use crate::recovery::recover::host::host_control::Recovery;
use crate::recovery::recover::host::local::list_paths_with_prefix;
use crate::recovery::recover::host::member::LocalMember;
use crate::systemd::{Unit, missing_mount, replaces_template};

/// The free space in bytes below which a disk is considered full.
pub const MIN_FREE_BYTES: u64 = 64 << 20;

/// The problems found on this host. The default value describes a healthy host.
#[derive(Debug, Clone, Default)]
pub(crate) struct HostHealth {
    /// The expired certificates of etcd and the API server.
    pub(crate) expired_certificates: Vec<PathBuf>,
    /// The files that the static pod manifests refer to, but that are neither on the host nor in a
    /// snapshot.
    pub(crate) missing_files: Vec<PathBuf>,
    /// The missing files that can be restored from a snapshot.
    pub(crate) restorable_files: Vec<PathBuf>,
    /// `true` if the control plane needs any of the restorable files. Other files may have been
    /// removed on purpose.
    pub(crate) needs_restorable_files: bool,
    /// The CA files and server tokens that differ from the saved ones.
    pub(crate) mismatched_ca_files: Vec<PathBuf>,
    /// The files of a unit that is not configured as a member, whose saved versions would be.
    pub(crate) default_settings: Vec<PathBuf>,
    /// The missing `hostPath` volumes of static pods, such as a load balancer's configuration.
    pub(crate) missing_mounts: Vec<PathBuf>,
    /// The extra manifests that define the pod of etcd or the API server, such as `etcd.yaml.bak`.
    pub(crate) duplicate_manifests: Vec<PathBuf>,
    /// The free space in bytes on the disk of the data directory, or `None` if it cannot be read.
    pub(crate) free_disk_bytes: Option<u64>,
    pub(crate) is_kubelet_stopped: bool,
    /// An address that etcd is configured to listen on, and that this host does not have.
    pub(crate) lost_address: Option<IpAddr>,
    /// The configured mount point of etcd's data, if it is not mounted.
    pub(crate) unmounted_disk: Option<PathBuf>,
    /// A directory of etcd's that is on a read-only or failed file system.
    pub(crate) read_only_directory: Option<PathBuf>,
    /// The expired certificates that the member uses, each with the flag that names it.
    pub(crate) expired_member_certificates: Vec<(&'static str, PathBuf)>,
    /// `true` if etcdr would connect to the member even with an expired certificate.
    pub(crate) accepts_any_certificate: bool,
    /// The files on this host that are identical on every control-plane host.
    pub(crate) shared_files: Vec<PathBuf>,
}

impl HostHealth {
    /// Examines this host, and compares its files with the `saved` files from a snapshot.
    pub(crate) fn read(
        manifests: &Path,
        host: Option<&Host>,
        data_dir: &Path,
        saved: Option<&SavedFiles>,
        now: DateTime<Utc>,
    ) -> Self {
        let recovery = Recovery::new(manifests);
        let files = saved.iter().flat_map(|saved| &saved.files);
        let files = files.filter(|file| !agent_config::is_restored_config(file));
        let restorable: Vec<_> = files.filter(|file| recovery.lacks(file)).collect();

        let mut health = Self {
            restorable_files: restorable.iter().map(|file| file.path.clone()).collect(),
            needs_restorable_files: !restorable.is_empty(),
            mismatched_ca_files: saved.map(SavedFiles::mismatched_ca_files).unwrap_or_default(),
            free_disk_bytes: free_disk_bytes(data_dir),
            ..Self::default()
        };

        let Some(host) = host else { return health };
        health.check_kubeadm_host(host, now);
        health.missing_files.retain(|path| saved.is_none_or(|saved| saved.content(path).is_none()));

        let is_needed = |path: &PathBuf| {
            let is_kubelet_file = path.ends_with("kubelet.conf") || path.ends_with("config.yaml");
            path.starts_with(manifests) || is_kubelet_file
        };
        let is_named_by_flag = host.missing_files().len() > health.missing_files.len();
        health.needs_restorable_files =
            is_named_by_flag || health.restorable_files.iter().any(is_needed);

        health.shared_files = host.shared_files();
        let pods = read_static_pods(manifests);
        health.duplicate_manifests = find_duplicate_manifests(host, &pods);

        let saved_pods = restorable.into_iter().filter(|file| file.path.starts_with(manifests));
        let current_pods = pods.into_iter().map(|(_, pod)| pod);
        health.missing_mounts = health.find_missing_mounts(
            current_pods.chain(saved_pods.filter_map(StaticPod::from_host_file)),
        );
        health
    }

    /// Checks a kubeadm host for expired certificates, missing files and a stopped kubelet.
    pub(crate) fn check_kubeadm_host(&mut self, host: &Host, now: DateTime<Utc>) {
        self.expired_certificates = host.certificates();
        self.expired_certificates.retain(|path| is_expired(path, now));

        self.missing_files = host.missing_files();
        self.missing_files.retain(|path| !self.restorable_files.contains(path));
        self.is_kubelet_stopped = !ProcessFilter::in_host_network("kubelet").is_running();
    }

    /// Checks the addresses, the disks and the certificates of a member on either platform.
    pub(crate) fn check_member(&mut self, member: &LocalMember, now: DateTime<Utc>) {
        self.lost_address = member.lost_address();
        self.unmounted_disk = missing_mount(member.directories());
        self.read_only_directory =
            member.directories().find(|it| refuses_writes(it)).map(Into::into);

        self.accepts_any_certificate = !verifies_etcd_certificates();
        let uses = [
            (&member.connect.endpoint, ["cert-file", "trusted-ca-file"]),
            (&member.peer_urls, ["peer-cert-file", "peer-trusted-ca-file"]),
        ];
        let flags = uses.into_iter().filter(|(url, _)| url.starts_with("https"));
        let flags = flags.flat_map(|(_, flags)| flags);
        let files = flags.filter_map(|flag| Some((flag, member.setting_path(flag)?)));
        self.expired_member_certificates = files.filter(|(_, it)| is_expired(it, now)).collect();
    }

    /// Adapts the findings about saved files to a host whose etcd runs as `unit`.
    pub(crate) fn adapt_to_unit(&mut self, unit: &Unit, saved: Option<&SavedFiles>) {
        let templates = saved
            .iter()
            .flat_map(|saved| &saved.files)
            .filter(|file| unit.definition_files.contains(&file.path) && replaces_template(file));
        self.restorable_files.extend(templates.map(|file| file.path.clone()));
        let sets_peer_urls = |path: &&PathBuf| {
            let text = String::from_utf8_lossy(saved.and_then(|it| it.content(path))?);
            let text = text.to_lowercase().replace('_', "-");
            let mut lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
            lines.find(|line| line.contains("initial-advertise-peer-urls")).map(drop)
        };
        let files = unit.definition_files.iter().filter(|_| !unit.settings.has_peer_urls());
        self.default_settings =
            files.filter(|it| it.is_file() && sets_peer_urls(it).is_some()).cloned().collect();
        self.needs_restorable_files =
            unit.files().iter().any(|it| self.restorable_files.contains(it));
        // etcd's CA is not part of its data, so a new one does not prevent a restore.
        self.mismatched_ca_files.clear();
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.free_disk_bytes.is_some_and(|free| free < MIN_FREE_BYTES)
    }

    /// Returns the required `hostPath` volumes of `pods` that neither exist nor can be restored.
    fn find_missing_mounts(&self, pods: impl Iterator<Item = StaticPod>) -> Vec<PathBuf> {
        let mut missing = Vec::new();
        for pod in pods {
            missing.extend(pod.required_host_paths().filter(|path| {
                !path.exists() && !self.restorable_files.iter().any(|file| file.starts_with(path))
            }));
        }

        missing.sort();
        missing.dedup();
        missing
    }
}

fn is_expired(certificate: &Path, now: DateTime<Utc>) -> bool {
    certificate_expires(certificate).is_ok_and(|expires_at| expires_at < now.timestamp())
}

/// Returns the free space in bytes on the disk that contains `directory`, or that will contain it
/// once it is created.
pub(crate) fn free_disk_bytes(directory: &Path) -> Option<u64> {
    free_space(directory.ancestors().find(|ancestor| ancestor.is_dir())?).ok()
}

/// Reads the static pod manifests that the kubelet runs, which are all files whose name does not
/// start with a dot.
fn read_static_pods(manifests: &Path) -> Vec<(PathBuf, StaticPod)> {
    let is_hidden = |path: &Path| {
        path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
    };
    let files =
        list_paths_with_prefix(manifests, "").filter(|path| path.is_file() && !is_hidden(path));
    files.filter_map(|path| StaticPod::read(&path).ok().flatten().map(|pod| (path, pod))).collect()
}

/// Returns the paths of the extra manifests that use the pod name of etcd or the API server.
fn find_duplicate_manifests(host: &Host, pods: &[(PathBuf, StaticPod)]) -> Vec<PathBuf> {
    let own_pods = std::iter::once(&host.etcd).chain(&host.api_server);
    let names: Vec<_> = own_pods.filter_map(StaticPod::name).collect();

    let copies = pods.iter().filter(|(path, pod)| {
        let is_original = path.ends_with(ETCD) || path.ends_with(API_SERVER);
        !is_original && pod.name().is_some_and(|name| names.contains(&name))
    });
    copies.map(|(path, _)| path.clone()).collect()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn read_finds_duplicate_manifests_and_missing_mounts() {
        let root = tempfile::tempdir().unwrap();
        let etcd = "metadata: {name: etcd}\nspec: {containers: [{command: [etcd, --name=a, \
            --data-dir=/d, '--initial-advertise-peer-urls=http://a:1']}]}";
        let balancer = "metadata: {name: haproxy}\nspec: {volumes: [{hostPath: {path: /}}, \
            {hostPath: {path: /no/haproxy.cfg}}, {hostPath: {path: /no/x, type: FileOrCreate}}]}";
        let files =
            [(ETCD, etcd), ("etcd.yaml.bak", etcd), (".etcd.yaml.swp", etcd), ("lb", balancer)];
        for (name, text) in files {
            fs::write(root.path().join(name), text).unwrap();
        }

        let host = Host::read(&[root.path()]).unwrap();
        let health =
            HostHealth::read(root.path(), host.as_ref(), root.path(), None, DateTime::UNIX_EPOCH);
        assert_eq!(health.duplicate_manifests, [root.path().join("etcd.yaml.bak")]);
        assert_eq!(health.missing_mounts, [Path::new("/no/haproxy.cfg")]);
    }
}
