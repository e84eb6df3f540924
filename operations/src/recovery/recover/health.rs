//! Looks for problems of this host that a restore would not fix.

use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};
use etcdr_node::{ProcessFilter, certificate_expires};
use etcdr_restore_engine::restore::free_space;

use super::files::SavedFiles;
use super::host_control::Recovery;
use super::local::entries;
use crate::kubernetes::kubeadm::{API_SERVER, ETCD, Host, StaticPod};

/// The free space in bytes below which a disk counts as full.
pub const FULL: u64 = 64 << 20;

/// The problems of this host. The default has none.
#[derive(Debug, Clone, Default)]
pub(super) struct HostHealth {
    /// Expired certificates of etcd and the API server.
    pub(super) expired: Vec<PathBuf>,
    /// Files that the manifests name, and that neither the host nor a snapshot has.
    pub(super) missing: Vec<PathBuf>,
    /// Missing files that a snapshot has.
    pub(super) restorable: Vec<PathBuf>,
    /// Whether the control plane needs any of those. Others may have been removed on purpose.
    pub(super) needs_restorable: bool,
    /// CA files and tokens that differ from the saved ones.
    pub(super) other_authorities: Vec<PathBuf>,
    /// Missing `hostPath` volumes of static pods, such as a load balancer's configuration.
    pub(super) missing_mounts: Vec<PathBuf>,
    /// Further manifests for the pod of etcd or the API server, such as `etcd.yaml.bak`.
    pub(super) duplicate_manifests: Vec<PathBuf>,
    /// The free bytes on the disk of the data directory, if known.
    pub(super) free_bytes: Option<u64>,
    pub(super) is_kubelet_stopped: bool,
}

impl HostHealth {
    pub(super) fn read(
        manifests: &Path,
        host: Option<&Host>,
        data_dir: &Path,
        saved: Option<&SavedFiles>,
        now: DateTime<Utc>,
    ) -> Self {
        let recovery = Recovery::at(manifests);
        let files = saved.iter().flat_map(|saved| &saved.files);
        let restorable: Vec<_> = files.filter(|file| recovery.lacks(file)).collect();

        let mut health = Self {
            restorable: restorable.iter().map(|file| file.path.clone()).collect(),
            needs_restorable: !restorable.is_empty(),
            other_authorities: saved.map(SavedFiles::other_authorities).unwrap_or_default(),
            free_bytes: free_bytes(data_dir),
            ..Self::default()
        };
        let Some(host) = host else { return health };
        health.add_host(host, now);
        health.missing.retain(|path| saved.is_none_or(|saved| saved.content(path).is_none()));

        let is_needed = |path: &PathBuf| {
            let is_kubelet_file = path.ends_with("kubelet.conf") || path.ends_with("config.yaml");
            path.starts_with(manifests) || is_kubelet_file
        };
        let is_named_by_flag = host.missing_files().len() > health.missing.len();
        health.needs_restorable = is_named_by_flag || health.restorable.iter().any(is_needed);

        let pods = static_pods(manifests);
        health.duplicate_manifests = duplicates(host, &pods);

        let saved_pods = restorable.into_iter().filter(|file| file.path.starts_with(manifests));
        let all_pods = pods.into_iter().map(|(_, pod)| pod);
        health.missing_mounts =
            health.missing_mounts(all_pods.chain(saved_pods.filter_map(StaticPod::saved)));
        health
    }

    /// Adds the state of the certificates, the files and the kubelet of a kubeadm host.
    pub(super) fn add_host(&mut self, host: &Host, now: DateTime<Utc>) {
        let is_expired =
            |path: &PathBuf| certificate_expires(path).is_ok_and(|end| end < now.timestamp());
        self.expired = host.certificates().into_iter().filter(is_expired).collect();

        self.missing = host.missing_files();
        self.missing.retain(|path| !self.restorable.contains(path));
        self.is_kubelet_stopped = !ProcessFilter::in_host_network("kubelet").is_running();
    }

    pub(super) fn is_disk_full(&self) -> bool {
        self.free_bytes.is_some_and(|free| free < FULL)
    }

    fn missing_mounts(&self, pods: impl Iterator<Item = StaticPod>) -> Vec<PathBuf> {
        let mut missing = Vec::new();
        for pod in pods {
            missing.extend(pod.required_host_paths().filter(|path| {
                !path.exists() && !self.restorable.iter().any(|file| file.starts_with(path))
            }));
        }
        missing.sort();
        missing.dedup();
        missing
    }
}

/// Returns the free space on the disk that holds or will hold `directory`.
pub(super) fn free_bytes(directory: &Path) -> Option<u64> {
    free_space(directory.ancestors().find(|ancestor| ancestor.is_dir())?).ok()
}

/// Reads the manifests that the kubelet runs: every file whose name does not start with a dot.
fn static_pods(manifests: &Path) -> Vec<(PathBuf, StaticPod)> {
    let is_hidden = |path: &Path| {
        path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
    };
    let files = entries(manifests, "").filter(|path| path.is_file() && !is_hidden(path));
    files.filter_map(|path| StaticPod::read(&path).ok().flatten().map(|pod| (path, pod))).collect()
}

fn duplicates(host: &Host, pods: &[(PathBuf, StaticPod)]) -> Vec<PathBuf> {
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
    fn stray_manifests_and_missing_mounts_are_found() {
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
