//! Connects to the target cluster, and provides the flags that later commands need to reach it.

use std::path::{Path, PathBuf};

use etcdr_node::{Client, ConnectOptions, Status};
use etcdr_operations::kubeadm::Host;
use etcdr_restore_engine::quote;
use etcdr_schemas::config::Config;

use crate::context;
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;

/// The path of the administrator's kubeconfig on a kubeadm host.
const ADMIN_KUBECONFIG: &str = "/etc/kubernetes/admin.conf";

/// A connection to the etcd cluster into which objects are restored.
pub(super) struct TargetEtcdConnection {
    pub(super) client: Client,
    /// etcd's status at connection time, before any comparison or write.
    pub(super) initial_status: Status,
    options: ConnectOptions,
    /// Whether the endpoint comes from this host's static pod manifest.
    is_local_member: bool,
}

impl TargetEtcdConnection {
    /// Connects to the configured endpoint, or else to the etcd member of this kubeadm host.
    pub(super) async fn open(global: &Global, host: Option<&Host>) -> Result<Self> {
        let settings = &global.settings;
        let is_configured =
            settings.config.etcd != Config::default().etcd || !settings.typed.endpoints.is_empty();
        let local_options = host.filter(|_| !is_configured).map(Host::connect_options);
        let is_local_member = local_options.is_some();

        let options = local_options.or(settings.endpoints()?.into_iter().next());
        let options = options
            .ok_or_else(|| CliError::usage("no etcd endpoint specified", "Pass --endpoints."))?;
        let client = Client::connect(&options).await?;
        let status = client.status().await?;
        Ok(Self { client, initial_status: status, options, is_local_member })
    }

    /// Returns the unquoted flags that connect to this cluster from any working directory.
    pub(super) fn command_line_flags(&self, global: &Global) -> Result<Vec<String>> {
        let ConnectOptions { endpoint, cacert, cert, key, server_name, .. } = &self.options;
        let mut flags = vec!["--endpoints".to_owned(), endpoint.clone()];
        if let Some(name) = server_name {
            flags.extend(["--tls-server-name".to_owned(), name.clone()]);
        }

        // The configuration file may hold the user and the password.
        let config = &self.options.user.as_ref().and_then(|_| global.config_path());
        let files: [(_, &Option<PathBuf>); 4] =
            [("--cacert", cacert), ("--cert", cert), ("--key", key), ("--config", config)];
        for (flag, path) in files {
            if let Some(path) = path {
                flags
                    .extend([flag.to_owned(), context::absolute_path(path)?.display().to_string()]);
            }
        }
        Ok(flags)
    }

    /// Returns the kubectl command for this cluster, with kubeadm's kubeconfig if it applies.
    pub(super) fn kubectl_command(&self) -> String {
        if self.is_local_member && Path::new(ADMIN_KUBECONFIG).exists() {
            format!("kubectl --kubeconfig {}", quote(ADMIN_KUBECONFIG))
        } else {
            "kubectl".to_owned()
        }
    }
}
