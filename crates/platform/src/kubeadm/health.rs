//! Examines the manifests, the certificates and the kubelet of a control-plane host.

use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};
use etcdr_node::ProcessFilter;

use super::kubelet::is_drop_in;
use super::obstacles::{duplicate_manifest, stopped_kubelet};
use crate::SavedFiles;
use crate::health::{HostHealth, is_expired};
use crate::kubeadm::host::{Host, StaticPod};
use crate::layout::list_paths_with_prefix;
use crate::layout::{API_SERVER, ETCD};

/// Completes the findings about this host's files and the `saved` ones.
pub(super) fn examine_files(
    health: &mut HostHealth,
    host: &Host,
    manifests: &Path,
    saved: Option<&SavedFiles>,
    now: DateTime<Utc>,
) {
    check_kubeadm_host(health, host, now);
    if let Some(saved) = saved {
        health.missing_files.retain(|path| saved.content(path).is_none());
    }

    let is_kubelet_stopped = health.stopped_manager.is_some();
    let is_named_by_flag = host.missing_files().len() > health.missing_files.len();
    health.needs_restorable_files = is_named_by_flag
        || health
            .restorable_files
            .iter()
            .any(|path| is_needed_by_kubelet(path, manifests, is_kubelet_stopped));

    health.shared_files = host.shared_files();
    let pods = read_static_pods(manifests);
    health.duplicate_manifests = find_duplicate_manifests(host, &pods);
    health.rival_definition =
        health.duplicate_manifests.first().map(|copy| duplicate_manifest(copy, manifests));

    let mut pods: Vec<_> = pods.into_iter().map(|(_, pod)| pod).collect();
    if let Some(saved) = saved {
        for file in &saved.files {
            if health.restorable_files.contains(&file.path)
                && file.path.starts_with(manifests)
                && let Some(pod) = StaticPod::from_host_file(file)
            {
                pods.push(pod);
            }
        }
    }
    health.missing_mounts = find_missing_mounts(health, &pods);
}

fn is_needed_by_kubelet(path: &Path, manifests: &Path, is_kubelet_stopped: bool) -> bool {
    path.starts_with(manifests)
        || path.ends_with("kubelet.conf")
        || path.ends_with("config.yaml")
        || (is_kubelet_stopped && is_drop_in(path))
}

/// Checks a kubeadm host for expired certificates, missing files and a stopped kubelet.
pub(crate) fn check_kubeadm_host(health: &mut HostHealth, host: &Host, now: DateTime<Utc>) {
    health.expired_certificates = host.certificates();
    health.expired_certificates.retain(|path| is_expired(path, now));

    health.missing_files = host.missing_files();
    health.missing_files.retain(|path| !health.restorable_files.contains(path));

    let is_running = ProcessFilter::in_host_network("kubelet").is_running();
    health.stopped_manager = if is_running { None } else { Some(stopped_kubelet()) };
}

/// Returns the required `hostPath` volumes of `pods` that neither exist nor can be restored.
fn find_missing_mounts(health: &HostHealth, pods: &[StaticPod]) -> Vec<PathBuf> {
    let mut missing = Vec::new();
    for path in pods.iter().flat_map(StaticPod::required_host_paths) {
        let is_restorable = health.restorable_files.iter().any(|file| file.starts_with(&path));
        if !path.exists() && !is_restorable {
            missing.push(path);
        }
    }

    missing.sort();
    missing.dedup();
    missing
}

/// Reads the static pod manifests that the kubelet runs, which are all files whose name does not
/// start with a dot.
fn read_static_pods(manifests: &Path) -> Vec<(PathBuf, StaticPod)> {
    let mut pods = Vec::new();
    for path in list_paths_with_prefix(manifests, "") {
        let is_hidden =
            path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        if path.is_file()
            && !is_hidden
            && let Ok(Some(pod)) = StaticPod::read(&path)
        {
            pods.push((path, pod));
        }
    }
    pods
}

/// Returns the paths of the extra manifests that use the pod name of etcd or the API server.
fn find_duplicate_manifests(host: &Host, pods: &[(PathBuf, StaticPod)]) -> Vec<PathBuf> {
    let names: Vec<_> = host.static_pods().filter_map(StaticPod::name).collect();

    let mut copies = Vec::new();
    for (path, pod) in pods {
        let is_original = path.ends_with(ETCD) || path.ends_with(API_SERVER);
        if !is_original && pod.name().is_some_and(|name| names.contains(&name)) {
            copies.push(path.clone());
        }
    }
    copies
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

        let host = Host::read(&[root.path()]).unwrap().unwrap();
        let mut health = HostHealth::default();
        examine_files(&mut health, &host, root.path(), None, DateTime::UNIX_EPOCH);
        assert_eq!(health.duplicate_manifests, [root.path().join("etcd.yaml.bak")]);
        assert_eq!(health.missing_mounts, [Path::new("/no/haproxy.cfg")]);
    }
}
