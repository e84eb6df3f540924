//! Examines the manifests, the certificates and the kubelet of a control-plane host.

use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};
use etcdr_node::ProcessFilter;

use super::kubelet::is_drop_in;
use super::obstacles::{duplicate_manifest, stopped_kubelet};
use crate::platform::SavedFiles;
use crate::platform::health::{HostHealth, is_expired};
use crate::platform::kubeadm::host::{API_SERVER, ETCD, Host, StaticPod};
use crate::platform::layout::list_paths_with_prefix;

/// Completes the findings about this host's files and the `saved` ones.
pub(super) fn examine_files(
    health: &mut HostHealth,
    host: &Host,
    manifests: &Path,
    saved: Option<&SavedFiles>,
    now: DateTime<Utc>,
) {
    check_kubeadm_host(health, host, now);
    health.missing_files.retain(|path| saved.is_none_or(|saved| saved.content(path).is_none()));

    let is_kubelet_stopped = health.stopped_manager.is_some();
    let is_needed = |path: &PathBuf| {
        let is_kubelet_file = path.ends_with("kubelet.conf") || path.ends_with("config.yaml");
        path.starts_with(manifests) || is_kubelet_file || is_kubelet_stopped && is_drop_in(path)
    };
    let is_named_by_flag = host.missing_files().len() > health.missing_files.len();
    health.needs_restorable_files =
        is_named_by_flag || health.restorable_files.iter().any(is_needed);

    health.shared_files = host.shared_files();
    let pods = read_static_pods(manifests);
    health.duplicate_manifests = find_duplicate_manifests(host, &pods);
    health.rival_definition =
        health.duplicate_manifests.first().map(|copy| duplicate_manifest(copy, manifests));

    let files = saved.iter().flat_map(|saved| &saved.files);
    let restorable = files.filter(|file| health.restorable_files.contains(&file.path));
    let saved_pods = restorable.filter(|file| file.path.starts_with(manifests));
    let current_pods = pods.into_iter().map(|(_, pod)| pod);
    health.missing_mounts = find_missing_mounts(
        health,
        current_pods.chain(saved_pods.filter_map(StaticPod::from_host_file)),
    );
}

/// Checks a kubeadm host for expired certificates, missing files and a stopped kubelet.
pub(crate) fn check_kubeadm_host(health: &mut HostHealth, host: &Host, now: DateTime<Utc>) {
    health.expired_certificates = host.certificates();
    health.expired_certificates.retain(|path| is_expired(path, now));

    health.missing_files = host.missing_files();
    health.missing_files.retain(|path| !health.restorable_files.contains(path));
    let is_running = ProcessFilter::in_host_network("kubelet").is_running();
    health.stopped_manager = (!is_running).then(stopped_kubelet);
}

/// Returns the required `hostPath` volumes of `pods` that neither exist nor can be restored.
fn find_missing_mounts(health: &HostHealth, pods: impl Iterator<Item = StaticPod>) -> Vec<PathBuf> {
    let mut missing = Vec::new();
    for pod in pods {
        missing.extend(pod.required_host_paths().filter(|path| {
            !path.exists() && !health.restorable_files.iter().any(|file| file.starts_with(path))
        }));
    }

    missing.sort();
    missing.dedup();
    missing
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

        let host = Host::read(&[root.path()]).unwrap().unwrap();
        let mut health = HostHealth::default();
        examine_files(&mut health, &host, root.path(), None, DateTime::UNIX_EPOCH);
        assert_eq!(health.duplicate_manifests, [root.path().join("etcd.yaml.bak")]);
        assert_eq!(health.missing_mounts, [Path::new("/no/haproxy.cfg")]);
    }
}
