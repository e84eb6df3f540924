//! The settings of this host's member, whether it runs as a static pod or as a systemd unit.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use etcdr_node::{ConnectOptions, ProcessFilter};
use etcdr_restore_engine::membership::parse_urls;
use etcdr_restore_engine::plan::Target;
use etcdr_schemas::manifest::Member;

use crate::kubernetes::kubeadm::{
    Host, format_initial_cluster, has_any_peer_url, parse_initial_cluster, parse_listen_address,
};
use crate::snapshots::resolve::DATABASE;
use crate::support::process_settings::is_true;
use crate::support::this_host;
use crate::systemd::Unit;

/// This host's member.
#[derive(Debug, Clone)]
pub(crate) struct LocalMember {
    pub(crate) name: String,
    pub(crate) data_dir: PathBuf,
    /// The WAL directory, if it is outside the data directory.
    pub(crate) wal_dir: Option<PathBuf>,
    /// The advertised peer URLs, separated by commas.
    pub(crate) peer_urls: String,
    /// The client URL at which other hosts can reach this member.
    pub(crate) client_url: String,
    pub(crate) connect: ConnectOptions,
    pub(crate) runner: Runner,
}

/// The definition from which etcd is started.
#[derive(Debug, Clone)]
pub(crate) enum Runner {
    StaticPod(Box<Host>),
    Systemd(Box<Unit>),
}

impl LocalMember {
    pub(crate) fn from_kubeadm(host: &Host) -> Self {
        Self {
            name: host.name.clone(),
            data_dir: host.data_dir.clone(),
            wal_dir: host.wal_dir.clone(),
            peer_urls: host.peer_urls.clone(),
            client_url: host.client_url(),
            connect: host.connect_options(),
            runner: Runner::StaticPod(Box::new(host.clone())),
        }
    }

    /// Creates the member of a unit. The `configured` credentials take precedence over the unit's
    /// peer certificate, which is valid for clients too.
    pub(crate) fn from_unit(unit: Unit, configured: &ConnectOptions) -> Self {
        let settings = &unit.settings;
        let urls = settings.client_urls();
        let client_url = urls.first().cloned().unwrap_or_default();
        let endpoint = urls.iter().find(|url| **url == configured.endpoint).unwrap_or(&client_url);

        let mut connect = configured.with_endpoint(endpoint);
        let path = |names: [&str; 2]| names.into_iter().find_map(|name| settings.path(name));
        if endpoint.starts_with("https") {
            connect.cacert = connect.cacert.or(path(["trusted-ca-file", "peer-trusted-ca-file"]));
            connect.cert = connect.cert.or(path(["peer-cert-file", "cert-file"]));
            connect.key = connect.key.or(path(["peer-key-file", "key-file"]));
        }

        Self {
            name: settings.name().to_owned(),
            data_dir: settings.data_dir(),
            wal_dir: settings.path("wal-dir"),
            peer_urls: settings.peer_urls(),
            client_url,
            connect,
            runner: Runner::Systemd(Box::new(unit)),
        }
    }

    pub(crate) fn kubeadm_host(&self) -> Option<&Host> {
        if let Runner::StaticPod(host) = &self.runner { Some(host) } else { None }
    }

    pub(crate) fn unit(&self) -> Option<&Unit> {
        if let Runner::Systemd(unit) = &self.runner { Some(unit) } else { None }
    }

    /// Returns the value of one of etcd's settings.
    pub(crate) fn setting(&self, name: &str) -> Option<&str> {
        match &self.runner {
            Runner::StaticPod(host) => host.etcd.flag(name),
            Runner::Systemd(unit) => unit.settings.get(name),
        }
    }

    /// Returns the value of a flag on etcd's command line, which may be empty.
    pub(crate) fn argument(&self, name: &str) -> Option<&str> {
        match &self.runner {
            Runner::StaticPod(host) => host.etcd.flag(&name.replace('_', "-")),
            Runner::Systemd(unit) => unit.settings.argument(name),
        }
    }

    /// Returns `true` if etcd would remove all other members when it starts.
    pub(crate) fn forces_new_cluster(&self) -> bool {
        self.setting("force-new-cluster").is_some_and(is_true)
    }

    /// Returns the path on this host that one of etcd's settings refers to.
    pub(crate) fn setting_path(&self, name: &str) -> Option<PathBuf> {
        match &self.runner {
            Runner::StaticPod(host) => host.etcd.host_path_from_flag(name),
            Runner::Systemd(unit) => unit.settings.path(name),
        }
    }

    /// Returns an address that etcd listens on for peers, and that this host does not have.
    pub(crate) fn lost_address(&self) -> Option<IpAddr> {
        let addresses =
            self.setting("listen-peer-urls")?.split(',').filter_map(parse_listen_address);
        addresses.map(|address| address.ip()).find(|address| this_host::lacks_address(*address))
    }

    /// Returns a filter that matches this member's etcd process.
    pub(crate) fn process_filter(&self) -> ProcessFilter {
        match &self.runner {
            Runner::StaticPod(host) => host.etcd_process_filter(),
            Runner::Systemd(_) => ProcessFilter {
                program: "etcd".to_owned(),
                open_file: Some(self.data_dir.join(DATABASE)),
                ..ProcessFilter::default()
            },
        }
    }

    /// Returns the data directory, and the WAL directory if it is separate.
    pub(crate) fn directories(&self) -> impl Iterator<Item = &Path> {
        [self.data_dir.as_path()].into_iter().chain(self.wal_dir.as_deref())
    }

    /// Returns the `--initial-cluster` value for a cluster of only this member.
    pub(crate) fn single_member_initial_cluster(&self) -> String {
        format_initial_cluster(&self.name, &self.peer_urls)
    }

    /// Returns `true` if `member` has this member's name or one of its peer URLs.
    pub(crate) fn is(&self, member: &Member) -> bool {
        member.name == self.name || has_any_peer_url(member, &self.peer_urls)
    }

    /// Returns the members in `--initial-cluster`.
    pub(crate) fn initial_members(&self) -> Vec<Member> {
        let pairs = self.setting("initial-cluster").unwrap_or_default();
        parse_initial_cluster(pairs, &self.connect.endpoint)
    }

    pub(crate) fn restore_target(&self) -> Result<Target, etcdr_restore_engine::Error> {
        Ok(Target {
            name: self.name.clone(),
            data_dir: self.data_dir.clone(),
            // Always set the WAL directory, because a partly deleted data directory does not show
            // whether etcd keeps its WAL elsewhere.
            wal_dir: Some(self.wal_dir.clone().unwrap_or_else(|| self.data_dir.join("member/wal"))),
            advertise: Some(parse_urls(&self.peer_urls)?),
        })
    }
}
