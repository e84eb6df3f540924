//! Reads the configuration of a kubeadm control-plane host.
//!
//! etcd and the API server run as static pods, whose manifests specify the data directory, the keys
//! and the addresses.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use etcdr_node::{ConnectOptions, ProcessFilter};
use etcdr_schemas::address::socket_of;
use etcdr_schemas::manifest::Member;

use crate::peer_urls::{format_initial_cluster, parse_initial_cluster};
use crate::pki::is_shared_across_hosts;

mod static_pod;

pub use static_pod::StaticPod;

use crate::layout::{API_SERVER, ETCD};
use crate::pki::is_authority;

/// kubeadm's directory of static pod manifests.
pub const MANIFESTS: &str = "/etc/kubernetes/manifests";

/// The configuration of a control-plane host, according to its static pod manifests.
#[derive(Debug, Clone)]
pub struct Host {
    /// The static pod manifest of etcd.
    pub etcd: StaticPod,
    /// The static pod manifest of the API server, if this host has one.
    pub api_server: Option<StaticPod>,
    /// The name of the etcd member.
    pub name: String,
    /// The data directory, as a path on the host.
    pub data_dir: PathBuf,
    /// The WAL directory on the host, if it is outside the data directory.
    pub wal_dir: Option<PathBuf>,
    /// The advertised peer URLs, separated by commas.
    pub peer_urls: String,
}

impl Host {
    /// Reads each static pod manifest from the first of `directories` that contains it. Returns
    /// `None` if there is no manifest for etcd.
    ///
    /// # Errors
    /// Fails if a manifest cannot be read, and with [`io::ErrorKind::InvalidData`] if etcd's data
    /// directory cannot be determined from it.
    pub fn read(directories: &[&Path]) -> io::Result<Option<Self>> {
        let Some(etcd) = read_manifest(directories, ETCD)? else { return Ok(None) };
        let api_server = read_manifest(directories, API_SERVER)?;

        match Self::new(etcd, api_server) {
            Ok(host) => Ok(Some(host)),
            Err(reason) => Err(io::Error::new(io::ErrorKind::InvalidData, reason)),
        }
    }

    /// Creates a host from its static pod manifests. Fails with the reason if etcd's manifest is
    /// not supported.
    pub fn new(etcd: StaticPod, api_server: Option<StaticPod>) -> Result<Self, String> {
        if etcd.flag("config-file").is_some() {
            return Err(format!("{ETCD} uses --config-file, which overrides all other flags"));
        }

        let container_dir = PathBuf::from(required_flag(&etcd, "data-dir")?);
        let data_dir = required_host_path(&etcd, &container_dir)?;

        // The WAL can also be moved by mounting a volume over its default location.
        let container_wal_dir = match etcd.flag("wal-dir") {
            None | Some("") => container_dir.join("member/wal"),
            Some(directory) => PathBuf::from(directory),
        };
        let wal_dir = required_host_path(&etcd, &container_wal_dir)?;

        Ok(Self {
            name: required_flag(&etcd, "name")?,
            peer_urls: required_flag(&etcd, "initial-advertise-peer-urls")?,
            wal_dir: if wal_dir == data_dir.join("member/wal") { None } else { Some(wal_dir) },
            data_dir,
            etcd,
            api_server,
        })
    }

    /// Returns the `--initial-cluster` value for a cluster of only this member.
    #[must_use]
    pub(crate) fn single_member_initial_cluster(&self) -> String {
        format_initial_cluster(&self.name, &self.peer_urls)
    }

    /// Returns the client URL at which other hosts can reach this member.
    pub(crate) fn client_url(&self) -> String {
        match self.etcd.flag("advertise-client-urls") {
            Some(urls) => first_url(urls).to_owned(),
            None => self.connect_options().endpoint,
        }
    }

    /// Returns the options for connecting to this member with kubeadm's health-check certificate.
    #[must_use]
    pub fn connect_options(&self) -> ConnectOptions {
        let urls = self.etcd.flag("listen-client-urls").unwrap_or_default();
        let urls = urls.replace("//0.0.0.0:", "//127.0.0.1:");
        let local = urls.split(',').find(|url| url.contains("//127.0.0.1:"));
        let endpoint = match local.unwrap_or(first_url(&urls)) {
            "" => "https://127.0.0.1:2379",
            url => url,
        };

        let cacert = self.etcd.host_path_from_flag("trusted-ca-file");
        ConnectOptions {
            cert: cacert.as_ref().map(|ca| ca.with_file_name("healthcheck-client.crt")),
            key: cacert.as_ref().map(|ca| ca.with_file_name("healthcheck-client.key")),
            cacert,
            ..ConnectOptions::new(endpoint)
        }
    }

    /// Returns the members in `--initial-cluster`, assuming that they use this member's client
    /// port. The list may be outdated, and has no IDs.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        let pairs = self.etcd.flag("initial-cluster").unwrap_or_default();
        parse_initial_cluster(pairs, &self.connect_options().endpoint)
    }

    pub(super) fn static_pods(&self) -> impl Iterator<Item = &StaticPod> {
        std::iter::once(&self.etcd).chain(&self.api_server)
    }

    /// Returns the certificates that etcd and the API server present.
    #[must_use]
    pub fn certificates(&self) -> Vec<PathBuf> {
        let flags = ["cert-file", "peer-cert-file", "tls-cert-file", "etcd-certfile"];
        self.static_pods()
            .flat_map(|pod| flags.iter().filter_map(|flag| pod.host_path_from_flag(flag)))
            .collect()
    }

    /// Returns the URL of this host's API server, and the CA certificate to verify it with.
    #[must_use]
    pub(crate) fn api_url(&self) -> Option<(String, PathBuf)> {
        let pod = self.api_server.as_ref()?;
        let address = pod.flag("advertise-address").unwrap_or("127.0.0.1");
        let address =
            if address.contains(':') { format!("[{address}]") } else { address.to_owned() };
        let port = pod.flag("secure-port").unwrap_or("6443");
        Some((format!("https://{address}:{port}"), pod.host_path_from_flag("client-ca-file")?))
    }

    /// Returns the path of the API server's `EncryptionConfiguration` on the host.
    #[must_use]
    pub(crate) fn encryption_config_on_host(&self) -> Option<PathBuf> {
        self.api_server.as_ref()?.host_path_from_flag("encryption-provider-config")
    }

    /// Returns the files that etcd or the API server needs, and that are certain to be missing.
    #[must_use]
    pub(crate) fn missing_files(&self) -> Vec<PathBuf> {
        let mut missing: Vec<_> = self
            .static_pods()
            .flat_map(StaticPod::required_files)
            .filter(|file| file.try_exists().is_ok_and(|exists| !exists))
            .collect();
        missing.sort();
        missing.dedup();
        missing
    }

    /// Returns the existing files that must be identical on every control-plane host.
    pub(crate) fn shared_files(&self) -> Vec<PathBuf> {
        let mut files = BTreeSet::new();
        for file in self.static_pods().flat_map(StaticPod::referenced_files) {
            if !is_shared_across_hosts(&file) {
                continue;
            }
            if is_authority(&file) {
                files.insert(file.with_extension("key"));
            }
            files.insert(file);
        }
        files.into_iter().filter(|file| file.exists()).collect()
    }

    /// Returns a filter that matches the etcd process that uses this data directory or this
    /// member's addresses.
    pub(crate) fn etcd_process_filter(&self) -> ProcessFilter {
        let flags = ["listen-client-urls", "listen-peer-urls"];
        let urls = flags.iter().filter_map(|flag| self.etcd.flag(flag));
        ProcessFilter {
            program: "etcd".to_owned(),
            open_file: Some(self.data_dir.join("member/snap/db")),
            listen_addresses: urls.flat_map(|list| list.split(',')).filter_map(socket_of).collect(),
            arguments: arguments_to_match(&self.etcd),
        }
    }

    /// Returns a filter that matches this host's API server process. The filter also matches the
    /// arguments, because an API server that is shutting down no longer listens.
    pub(crate) fn api_server_process_filter(&self) -> Option<ProcessFilter> {
        let pod = self.api_server.as_ref()?;
        let any_address = IpAddr::V6(Ipv6Addr::UNSPECIFIED);
        let ip = pod.flag("bind-address").unwrap_or_default().parse().unwrap_or(any_address);
        let port = pod.flag("secure-port").unwrap_or_default().parse().unwrap_or(6443);

        Some(ProcessFilter {
            program: "kube-apiserver".to_owned(),
            open_file: None,
            listen_addresses: vec![SocketAddr::new(ip, port)],
            arguments: arguments_to_match(pod),
        })
    }
}

/// Reads the manifest `name` from the first of `directories` that contains it.
fn read_manifest(directories: &[&Path], name: &str) -> io::Result<Option<StaticPod>> {
    for directory in directories {
        let path = directory.join(name);
        match StaticPod::read(&path) {
            Ok(None) => {}
            Ok(Some(pod)) => return Ok(Some(pod)),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => return Err(error),
            Err(error) => {
                let message = format!("cannot read {}: {error}", path.display());
                return Err(io::Error::new(error.kind(), message));
            }
        }
    }
    Ok(None)
}

fn required_flag(etcd: &StaticPod, name: &str) -> Result<String, String> {
    match etcd.flag(name) {
        Some(value) if !value.contains("$(") => Ok(value.to_owned()),
        _ => Err(format!("{ETCD} has no literal value for --{name}")),
    }
}

fn required_host_path(etcd: &StaticPod, path: &Path) -> Result<PathBuf, String> {
    etcd.host_path(path)
        .ok_or_else(|| format!("in {ETCD}, {} is not on a hostPath volume", path.display()))
}

fn first_url(urls: &str) -> &str {
    urls.split(',').next().unwrap_or_default()
}

/// Returns the arguments by which the pod's process can be recognized, if it has any.
fn arguments_to_match(pod: &StaticPod) -> Option<Vec<String>> {
    let arguments = pod.arguments();
    if arguments.is_empty() { None } else { Some(arguments) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(flags: &str, mount: &str) -> Result<Host, String> {
        let etcd = format!(
            "spec:
              containers:
              - command: [etcd, --name=cp1, '--initial-advertise-peer-urls=https://h:2380', {flags}]
                volumeMounts: [{{name: data, mountPath: {mount}}}, {{name: pki, mountPath: /pki}}]
              volumes:
              - {{name: data, hostPath: {{path: /restored}}}}
              - {{name: pki, hostPath: {{path: /ssl}}}}"
        );
        Host::new(StaticPod::parse(&etcd).unwrap(), None)
    }

    #[test]
    fn data_directories_are_mapped_to_the_host_or_the_manifest_is_rejected() {
        let cases = [
            ("--data-dir=/d", "/d", Ok(("/restored", None))),
            ("--data-dir=/d/e, --wal-dir=/d/w", "/d", Ok(("/restored/e", Some("/restored/w")))),
            ("--data-dir=/d", "/other", Err("not on a hostPath")),
            ("--data-dir=/d, --wal-dir=/w", "/d", Err("not on a hostPath")),
            ("--data-dir=/d, --config-file=/pki/etcd.conf", "/d", Err("--config-file")),
            ("'--data-dir=/d/$(POD)'", "/d", Err("no literal value for --data-dir")),
            ("--debug", "/d", Err("no literal value for --data-dir")),
        ];
        for (flags, mount, expected) in cases {
            match (host(flags, mount), expected) {
                (Ok(host), Ok((data_dir, wal_dir))) => assert_eq!(
                    (host.data_dir, host.wal_dir),
                    (data_dir.into(), wal_dir.map(PathBuf::from))
                ),
                (Err(reason), Err(expected_text)) => {
                    assert!(reason.contains(expected_text), "{reason}");
                }
                (actual, _) => panic!("{flags}: {actual:?}"),
            }
        }
    }

    #[test]
    fn connection_details_are_derived_from_the_manifests() {
        let flags = "--data-dir=/d, --trusted-ca-file=/pki/etcd/ca.crt, \
            '--listen-client-urls=https://10.0.0.1:2379,https://127.0.0.1:2379'";
        let api_server = "[--advertise-address=fd00::1, --secure-port=6444, --client-ca-file=/ca]";
        let host = Host { api_server: StaticPod::parse(api_server), ..host(flags, "/d").unwrap() };

        let connect = host.connect_options();
        assert_eq!(connect.endpoint, "https://127.0.0.1:2379");
        assert_eq!(connect.cert.unwrap(), Path::new("/ssl/etcd/healthcheck-client.crt"));
        assert_eq!(host.api_url().unwrap().0, "https://[fd00::1]:6444");
        assert_eq!(host.missing_files(), ["/ca", "/ssl/etcd/ca.crt"].map(PathBuf::from));
        assert_eq!(host.etcd_process_filter().listen_addresses.len(), 2);
    }
}
