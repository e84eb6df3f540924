//! Finds the resources that this host's API server stores outside its main etcd.

use std::io;
use std::path::Path;

use etcdr_restore_engine::kubernetes::ObjectKey;

use crate::kubeadm::host::StaticPod;
use crate::layout::API_SERVER;

/// Returns the resources that a restore would need, but that `--etcd-servers-overrides` keeps from
/// the etcd at `endpoint`. There are none if `manifests` has no API server.
///
/// # Errors
/// Fails if the API server's manifest is unreadable.
pub fn durable_resources_elsewhere(manifests: &Path, endpoint: &str) -> io::Result<Vec<String>> {
    let pod = StaticPod::read(&manifests.join(API_SERVER))?;
    Ok(pod.map(|pod| resources_elsewhere(&pod, endpoint)).unwrap_or_default())
}

/// The flag can be repeated, and lists entries of the form `GROUP/RESOURCE#URL;URL`.
fn resources_elsewhere(pod: &StaticPod, endpoint: &str) -> Vec<String> {
    let mut own_servers = vec![endpoint];
    own_servers.extend(pod.flag_values("etcd-servers").flat_map(|list| list.split(',')));

    let mut resources = Vec::new();
    for entry in pod.flag_values("etcd-servers-overrides").flat_map(|list| list.split(',')) {
        let Some((name, servers)) = entry.split_once('#') else { continue };
        let Some((_, resource)) = name.split_once('/') else { continue };
        // Overrides apply only to built-in resources, whose keys have no group.
        let role = ObjectKey { group: None, resource, namespace: None, name: "" }.role();
        if !role.is_noise() && !servers.split(';').any(|url| own_servers.contains(&url)) {
            resources.push(resource.to_owned());
        }
    }
    resources
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_durable_resources_in_another_etcd_are_reported() {
        let cases: [(&[&str], &[&str]); 7] = [
            (&[], &[]),
            (&["/events#https://e:1;https://f:1", "coordination.k8s.io/leases#https://e:1"], &[]),
            (&["/events#https://e:1,/secrets#https://e:1"], &["secrets"]),
            (&["/pods#https://e:1", "apps/deployments#https://e:1"], &["pods", "deployments"]),
            (&["/secrets#https://e:1;https://b:1"], &[]),
            (&["/secrets#https://own:1"], &[]),
            (&["", "secrets"], &[]),
        ];
        for (overrides, expected) in cases {
            let mut flags = vec!["--etcd-servers=https://a:1,https://b:1".to_owned()];
            flags.extend(overrides.iter().map(|list| format!("--etcd-servers-overrides={list}")));
            let pod = StaticPod::parse(&format!("{flags:?}")).unwrap();
            assert_eq!(resources_elsewhere(&pod, "https://own:1"), expected, "{overrides:?}");
        }
    }
}
