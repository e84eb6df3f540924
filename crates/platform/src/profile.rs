//! The description of a platform on one host, as data.

use std::path::PathBuf;

use etcdr_node::ProcessFilter;

use super::layout::HostLayout;
use super::server_commands::ServerCommands;
use super::server_token::TokenStore;

/// What the installers and a recovery need to know about the way that etcd runs.
#[derive(Debug, Clone)]
pub struct Profile {
    /// What runs etcd.
    pub runner: Runner,
    /// `false` if the settings are a package's defaults, which describe no member of a cluster.
    pub is_configured: bool,
    /// The directories in which a recovery keeps its own files.
    pub layout: HostLayout,
    /// The filter that matches the member's process.
    pub process: ProcessFilter,
    /// The URLs at which a client on this host can reach the member.
    pub client_urls: Vec<String>,
    /// The certificate and the key that the platform provides for such a client.
    pub client_certificate: Option<(PathBuf, PathBuf)>,
    /// The paths from which a snapshot finds all that a replacement machine needs. Some may not
    /// exist.
    pub(crate) host_files: Vec<PathBuf>,
    /// The control plane on this host, or `None` if a recovery cannot stop etcd's clients.
    pub control_plane: Option<ControlPlane>,
    /// The token that the data needs, on a platform that keeps its CAs and keys in etcd.
    pub tokens: Option<TokenStore>,
    /// `true` if each start makes a temporary copy of the database.
    pub copies_database: bool,
    /// The operator's commands, on a platform where a recovery only prints its steps.
    pub manual_commands: Option<ServerCommands>,
    /// The operator's commands, on a host where a recovery does all but stop and start etcd.
    pub manual_control: Option<ManualControl>,
    /// The words for this platform in messages.
    pub phrases: Phrases,
}

/// The commands with which an operator controls etcd. They are empty if they are unknown.
#[derive(Debug, Clone, Default)]
pub struct ManualControl {
    /// The command that stops etcd, and keeps it down.
    pub stop: String,
    /// The command that starts etcd.
    pub start: String,
    /// The command that shows etcd's log.
    pub show_log: String,
}

impl Profile {
    /// Returns those of the platform's host files that exist now.
    pub fn existing_host_files(&self) -> Vec<PathBuf> {
        self.host_files.iter().filter(|path| path.exists()).cloned().collect()
    }
}

/// The definition from which etcd is started.
#[derive(Debug, Clone)]
pub struct Runner {
    /// Its name in messages.
    pub name: String,
    /// The systemd unit that must be enabled for the member to run, if it has one of its own.
    pub(crate) unit: Option<String>,
}

/// The Kubernetes components that run next to etcd.
#[derive(Debug, Clone)]
pub struct ControlPlane {
    /// Whether an API server runs on this host.
    pub has_api_server: bool,
    /// The label of the Nodes that run a member, if the platform also has servers without one.
    pub member_label: Option<&'static str>,
    /// The API server's `EncryptionConfiguration`, if it has one.
    pub encryption_config: Option<PathBuf>,
    /// The administrator's kubeconfig.
    pub kubeconfig: PathBuf,
}

/// The platform's words for the steps of a recovery.
#[derive(Debug, Clone)]
pub struct Phrases {
    /// The step of a plan that holds etcd down.
    pub hold: &'static str,
    /// The step of a plan that ends the hold.
    pub release: &'static str,
    /// The steps of a plan that follow the start of etcd.
    pub control_plane: Vec<&'static str>,
    /// The name of the program that starts etcd.
    pub manager: &'static str,
    /// The sentences to read before a restore, if the platform's support is limited.
    pub caveat: Option<&'static str>,
}

impl Phrases {
    /// Returns the words after "waiting for" while etcd starts.
    pub fn start(&self) -> String {
        format!("{} to start etcd", self.manager)
    }
}
