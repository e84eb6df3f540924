//! The settings of this host's member, on any platform.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use etcdr_node::ConnectOptions;
use etcdr_restore_engine::membership::parse_urls;
use etcdr_restore_engine::plan::Target;
use etcdr_schemas::address::socket_of;
use etcdr_schemas::manifest::Member;

use super::control::Platform;
use super::peer_urls::{format_initial_cluster, has_any_peer_url, parse_initial_cluster};
use super::profile::Profile;
use crate::process_settings::{ProcessSettings, is_true};
use crate::this_host;

/// This host's member.
#[derive(Debug, Clone)]
pub struct LocalMember {
    /// The member's name in its cluster.
    pub name: String,
    /// The data directory, as a path of this host.
    pub data_dir: PathBuf,
    /// The WAL directory, if it is outside the data directory.
    pub wal_dir: Option<PathBuf>,
    /// The advertised peer URLs, separated by commas.
    pub peer_urls: String,
    /// The client URL at which other hosts can reach this member.
    pub client_url: String,
    /// The way to reach the member from this host.
    pub connect: ConnectOptions,
    /// The facts about the way that it runs.
    pub profile: Profile,
    /// The means to stop and start it.
    pub platform: Arc<dyn Platform>,
}

impl LocalMember {
    /// Returns the value of one of etcd's settings.
    pub fn setting(&self, name: &str) -> Option<&str> {
        self.platform.setting(name)
    }

    /// Returns `true` if etcd would remove all other members when it starts.
    pub fn forces_new_cluster(&self) -> bool {
        self.setting("force-new-cluster").is_some_and(is_true)
    }

    /// Returns the path on this host that one of etcd's settings refers to.
    pub fn setting_path(&self, name: &str) -> Option<PathBuf> {
        self.platform.setting_path(name)
    }

    /// Returns an address that etcd listens on for peers, and that this host does not have.
    pub fn lost_address(&self) -> Option<IpAddr> {
        for url in self.setting("listen-peer-urls")?.split(',') {
            if let Some(address) = socket_of(url)
                && this_host::lacks_address(address.ip())
            {
                return Some(address.ip());
            }
        }
        None
    }

    /// Returns the data directory, and the WAL directory if it is separate.
    pub fn directories(&self) -> impl Iterator<Item = &Path> {
        [self.data_dir.as_path()].into_iter().chain(self.wal_dir.as_deref())
    }

    /// Returns the directory that contains the WAL files.
    pub fn wal_files_dir(&self) -> PathBuf {
        self.wal_dir.clone().unwrap_or_else(|| self.data_dir.join("member/wal"))
    }

    /// Returns the `--initial-cluster` value for a cluster of only this member.
    pub fn single_member_initial_cluster(&self) -> String {
        format_initial_cluster(&self.name, &self.peer_urls)
    }

    /// Returns `true` if `member` has this member's name or one of its peer URLs.
    pub fn is(&self, member: &Member) -> bool {
        member.name == self.name || has_any_peer_url(member, &self.peer_urls)
    }

    /// Returns the members in `--initial-cluster`.
    pub fn initial_members(&self) -> Vec<Member> {
        let pairs = self.setting("initial-cluster").unwrap_or_default();
        parse_initial_cluster(pairs, &self.connect.endpoint)
    }

    /// Returns the directories and the name with which a restore replaces this member's data.
    pub fn restore_target(&self) -> Result<Target, etcdr_restore_engine::Error> {
        Ok(Target {
            name: self.name.clone(),
            data_dir: self.data_dir.clone(),
            // Always set the WAL directory, because a partly deleted data directory does not show
            // whether etcd keeps its WAL elsewhere.
            wal_dir: Some(self.wal_files_dir()),
            advertise: Some(parse_urls(&self.peer_urls)?),
        })
    }
}

/// Returns the options for connecting to an etcd with these `settings` at `endpoint`. Without
/// `configured` credentials, they have its peer certificate, which is valid for clients too.
pub(super) fn connect_with_own_certificate(
    settings: &ProcessSettings,
    configured: &ConnectOptions,
    endpoint: &str,
) -> ConnectOptions {
    let mut connect = configured.with_endpoint(endpoint);
    if !endpoint.starts_with("https") {
        return connect;
    }

    if connect.cacert.is_none() {
        connect.cacert = settings.path("trusted-ca-file").or(settings.path("peer-trusted-ca-file"));
    }
    if connect.cert.is_none() {
        connect.cert = settings.path("peer-cert-file").or(settings.path("cert-file"));
    }
    if connect.key.is_none() {
        connect.key = settings.path("peer-key-file").or(settings.path("key-file"));
    }
    connect
}
