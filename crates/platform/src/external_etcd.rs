//! Recognizes a control-plane host whose API server uses an etcd on other hosts.

use std::path::{Path, PathBuf};

use super::SavedFiles;
use super::kubeadm::host::StaticPod;
use super::kubeadm::pods::StaticPods;
use super::kubeadm::{control_plane_files, find_pod};
use super::layout::host_file_error;
use crate::Error;
use crate::layout::API_SERVER;
use crate::this_host;

/// The way in which this host's API server reaches etcd.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExternalEtcd {
    /// The URLs in the API server's `--etcd-servers`.
    pub endpoints: Vec<String>,
    /// The CA certificate with which the API server verifies etcd.
    pub cacert: Option<PathBuf>,
    /// The client certificate and its key.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// The files that a replacement of this host needs, whether or not they exist.
    pub host_files: Vec<PathBuf>,
}

impl ExternalEtcd {
    /// Reads the API server's manifest in `manifests`, or else among this host's `saved` files.
    pub fn read(
        manifests: &Path,
        host_name: &str,
        saved: Option<&SavedFiles>,
    ) -> Result<Option<Self>, Error> {
        let path = manifests.join(API_SERVER);
        let mut pod = StaticPod::read(&path).map_err(host_file_error(&path))?;
        if pod.is_none()
            && let Some(saved) = saved
        {
            pod = find_pod(&saved.files, API_SERVER);
        }

        let Some(pod) = pod else { return Ok(None) };
        Ok(Self::of_api_server(&pod, manifests, |url| this_host::has_url(host_name, url)))
    }

    fn of_api_server(
        pod: &StaticPod,
        manifests: &Path,
        is_local: impl Fn(&str) -> bool,
    ) -> Option<Self> {
        let mut endpoints = Vec::new();
        for url in pod.flag("etcd-servers")?.split(',').map(str::trim) {
            if !url.starts_with("http") || is_local(url) {
                return None;
            }
            endpoints.push(url.to_owned());
        }

        let cacert = pod.host_path_from_flag("etcd-cafile");
        let certificate = pod.host_path_from_flag("etcd-certfile");
        let key = pod.host_path_from_flag("etcd-keyfile");
        Some(Self {
            endpoints,
            cacert,
            certificate: certificate.zip(key),
            host_files: control_plane_files(&StaticPods::new(manifests)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_is_external_only_if_no_endpoint_is_on_this_host() {
        let cases = [
            ("https://e1:2379,https://e2:2379", 2),
            ("https://e1:2379,https://own:2379", 0),
            ("$(SERVERS)", 0),
            ("unix:///run/kine.sock", 0),
        ];
        for (servers, count) in cases {
            let pod = StaticPod::parse(&format!("['--etcd-servers={servers}']")).unwrap();
            let found = ExternalEtcd::of_api_server(&pod, "/m".as_ref(), |it| it.contains("own"));
            assert_eq!(found.map_or(0, |it| it.endpoints.len()), count, "{servers}");
        }
    }
}
